//! Checks that enrollers are up, and that members have given up the services that they have lost.

use starling_admin::CheckReport;
use starling_connection::Tls;
use starling_documents::Store;
use starling_gossip::{Member, View};
use starling_membership::{CertificateHistory, Regrant};
use starling_proto::clock;
use starling_proto::mesh::v1::TokenUse;

use crate::name_list::list;

pub(super) fn enrollers(store: &Store, view: &View) -> Option<CheckReport> {
    let revoked = store.revocations();
    let listed = store.mesh()?.spec.enrollers().map(|(authority, entry)| (&authority.name, entry.gossip_key.id()));
    let is_up = |id| view.members.get(&id).is_some_and(|member| member.state.is_up());

    let valid = listed.filter(|(_, id)| !revoked.has_key(*id));
    count(&valid.map(|(name, id)| (name.as_str(), is_up(id))).collect::<Vec<_>>())
}

/// Reports how many enrollers are up, given the name of each and whether it is up. An outage is only a warning, because
/// calls keep working for days.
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

/// Members that use a certificate from before they were given fewer services.
pub(super) fn restored_rights(
    uses: &[TokenUse],
    view: &View,
    history: &CertificateHistory,
    tls: &Tls,
) -> Option<CheckReport> {
    // An enroller remembers the join, even if no member has the newer certificate any more.
    let uses: Vec<TokenUse> = uses.iter().filter(|token_use| token_use.regrant.is_some()).cloned().collect();
    let exceeds_its_join = |member: &Member| {
        let certificate = member.certificate.as_ref()?;
        let seen = history.seen(&certificate.fingerprint)?;
        Regrant::latest(&uses, member.id, &member.name)?.narrow(&certificate.services, seen)
    };

    let presents_an_earlier_one = |member: &Member| {
        let newest = member.certificate.as_ref()?;
        let (presented, at) = tls.last_presented(&member.spiffe).filter(|(peer, _)| peer.key == Some(member.id))?;
        let replaced = history.seen(&newest.fingerprint)?;

        let is_kept = |service| newest.services.iter().any(|kept| kept.covers(service));
        let is_earlier = history.seen(&presented.fingerprint.0)? <= replaced;
        Some(is_earlier && clock::since_epoch(at).as_secs() > replaced && !presented.services.iter().all(is_kept))
    };

    let is_restored = |member: &&Member| {
        member.state.is_up() && (exceeds_its_join(member).is_some() || presents_an_earlier_one(member) == Some(true))
    };
    let names: Vec<String> = view.members.values().filter(is_restored).map(|member| member.name.clone()).collect();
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
