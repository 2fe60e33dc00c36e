//! Checks that a change builds on the current state of the mesh.

use std::collections::BTreeSet;

use crate::{Document, DocumentName, Hash, MESH_KIND, Refusal, RefusalKind, Store};

/// Fails if the mesh has a later version than the file. `new`: the documents of the file that the mesh lacks.
/// `now`: Unix seconds.
pub fn check_age(present: &Store, file: &[Document], new: &[Document], now: u64) -> Result<(), Refusal> {
    let mut after = present.clone();
    after.merge(new.to_vec(), now);

    let in_file: BTreeSet<Hash> = file.iter().map(Document::hash).collect();
    for document in new.iter().filter(|document| document.name().kind != MESH_KIND) {
        let name = document.name();
        let in_effect = after.effective(name).map(|found| found.document);
        let Some(later) = in_effect.filter(|version| !in_file.contains(&version.hash())) else {
            continue;
        };

        let message =
            format!("{name}: the mesh has a later version, revision {} of {}", later.revision(), later.signer());
        return Err(Refusal::new(RefusalKind::Failed, message, "nothing was applied; sign the document again"));
    }
    Ok(())
}

/// Fails unless this revision of a document is in effect without conflicts. Revision 0: there is no such document.
pub fn check_revision(store: &Store, name: &DocumentName, revision: u64) -> Result<(), Refusal> {
    let found = store.ordinary(name);
    let in_effect = if found.body.is_some() { found.revision } else { 0 };
    let hint = "`starling diff -f FILE` shows what you would change; then name the revision in effect";

    if in_effect != revision {
        let message = format!("{name}: revision {in_effect} is in effect, not {revision}");
        return Err(Refusal::new(RefusalKind::Denied, message, hint));
    }
    if conflicts(store, name) > 0 {
        let message = format!("{name}: administrators contradict each other about revision {revision}");
        return Err(Refusal::new(RefusalKind::Denied, message, hint));
    }
    Ok(())
}

/// Fails unless over half of `total` hosts meet a condition. `others` names those that do not, and `what` describes it.
///
/// A change that is signed in a minority partition would take effect when the partition heals.
pub fn check_majority(total: usize, others: &[&str], what: &str) -> Result<(), Refusal> {
    let good = total.saturating_sub(others.len());
    if good * 2 > total {
        return Ok(());
    }

    let message = format!("only {good} of {total} hosts {what}, not {}", starling_proto::node_list(others));
    let hint = "this host may be partitioned: run the command on another one; `starling force-leave` removes hosts that are gone";
    Err(Refusal::new(RefusalKind::Denied, message, hint))
}

pub(crate) fn conflicts(store: &Store, name: &DocumentName) -> usize {
    match name.kind.as_str() {
        MESH_KIND => store.mesh_conflicts(),
        _ => store.effective(name).map_or(0, |found| found.conflicts.len()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn half_of_the_hosts_is_no_majority() {
        assert_eq!(check_majority(3, &["c"], "respond"), Ok(()));

        let refusal = check_majority(4, &["c", "d"], "respond").unwrap_err();
        assert_eq!(refusal.message, "only 2 of 4 hosts respond, not c, d");
    }
}
