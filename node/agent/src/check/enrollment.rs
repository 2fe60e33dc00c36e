//! Checks that enrollers are up, and that members have given up the services that they have lost.

use starling_admin::CheckReport;
use starling_documents::Store;
use starling_gossip::{Member, View};
use starling_membership::{CertificateHistory, Regrant};
use starling_proto::mesh::v1::TokenUse;

use crate::name_list::list;

pub(super) fn enrollers(store: &Store, view: &View) -> Option<CheckReport> {
    let revoked = store.revocations();
    let listed = store.mesh()?.spec.enrollers().map(|(authority, entry)| (&authority.name, entry.gossip_key.id()));
    let is_up = |id| view.members.get(&id).is_some_and(|member| member.state.is_up());

    let valid = listed.filter(|(_, id)| !revoked.has_key(*id));
    count(&valid.map(|(name, id)| (name.as_str(), is_up(id))).collect::<Vec<_>>())
}

/// Only a warning, because calls keep working for days. `enrollers`: names, and whether they are up.
fn count(enrollers: &[(&str, bool)]) -> Option<CheckReport> {
    let down: Vec<String> = enrollers.iter().filter(|(_, is_up)| !is_up).map(|(name, _)| (*name).to_owned()).collect();
    let up = enrollers.len() - down.len();
    let found = format!("{up} of {} enrollers up", enrollers.len());
    if down.is_empty() {
        return (up > 0).then(|| CheckReport::ok("enrollers", found));
    }

    let effect = if up == 0 { ", so no host can join or renew its certificate" } else { "" };
    let hint = "start their agents; `starling ca remove NAME --dir CA` for one that will not come back";
    Some(CheckReport::warning("enrollers", format!("{found}{effect}; not up: {}", list(&down)), hint))
}

/// Members that use a certificate from before they joined again with fewer services. Only enrollers know that.
pub(super) fn restored_rights(uses: &[TokenUse], view: &View, history: &CertificateHistory) -> Option<CheckReport> {
    let uses: Vec<TokenUse> = uses.iter().filter(|one| one.regrant.is_some()).cloned().collect();
    let narrowed = |member: &Member| {
        let certificate = member.certificate.as_ref().filter(|_| member.state.is_up())?;
        let seen = history.seen(&certificate.fingerprint)?;
        Regrant::latest(&uses, member.id, &member.name)?.narrow(&certificate.services, seen)?;
        Some(member.name.clone())
    };

    let names: Vec<String> = view.members.values().filter_map(narrowed).collect();
    let found = format!("certificates with services that a later join has taken away are in use: {}", list(&names));
    let hint = "after a restore, run `starling identity --renew` on that host; otherwise revoke it";
    (!names.is_empty()).then(|| CheckReport::warning("tokens", found, hint))
}

#[cfg(test)]
mod tests {
    use starling_admin::CheckState;

    use super::*;

    #[test]
    fn each_missing_enroller_is_a_warning() {
        let result = |enrollers| count(enrollers).map(|report| (report.state, report.found));
        let none = "0 of 2 enrollers up, so no host can join or renew its certificate; not up: a, b";

        assert_eq!(result(&[]), None);
        assert_eq!(result(&[("a", true)]), Some((CheckState::Ok, "1 of 1 enrollers up".into())));
        assert_eq!(
            result(&[("a", true), ("b", false)]),
            Some((CheckState::Warning, "1 of 2 enrollers up; not up: b".into()))
        );
        assert_eq!(result(&[("a", false), ("b", false)]), Some((CheckState::Warning, none.into())));
    }
}
