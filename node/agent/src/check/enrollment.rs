//! Checks that enrollers are up, and that members have given up the services that they have lost.

use starling_admin::CheckReport;
use starling_connection::Tls;
use starling_documents::{Authority, Enroller, Store};
use starling_gossip::{Member, View};
use starling_membership::{CertificateHistory, Regrant};
use starling_proto::clock;
use starling_proto::mesh::v1::TokenUse;

use crate::certificates::RENEWAL_HINT;
use crate::name_list::list;

/// The hint for any expired node certificate in a mesh without enrollers.
pub(super) const REISSUE_HINT: &str =
    "renew it: `starling ca issue --force`, then `starling reload` on its host; if it is valid, set the clocks";

/// Adds the report on the enrollers, and adapts the hints for expired certificates to it.
pub(super) fn add_enrollers(reports: &mut Vec<CheckReport>, store: &Store, view: &View) {
    let revoked = store.revocations();
    let listed = store.mesh().into_iter().flat_map(|mesh| mesh.spec.enrollers());
    let describe = |(authority, entry): (&Authority, &Enroller)| {
        let id = entry.gossip_key.id();
        let up = || view.members.values().filter(|member| member.state.is_up());
        let is_replaced = up().any(|member| member.name == authority.name && member.id != id);
        let note = if is_replaced { " (the member with that name has another key)" } else { "" };
        (!revoked.has_key(id)).then(|| (format!("{}{note}", authority.name), up().any(|member| member.id == id)))
    };
    add(reports, &listed.filter_map(describe).collect::<Vec<_>>());
}

/// `enrollers` has the name of each, and whether it is up.
fn add(reports: &mut Vec<CheckReport>, enrollers: &[(String, bool)]) {
    let Some(report) = count(enrollers) else { return };
    let is_any_up = enrollers.iter().any(|(_, is_up)| *is_up);

    let (replaced, hint): (&[&str], _) = if is_any_up {
        (&[REISSUE_HINT], "its host renews it by itself, and `starling check` there shows why it has not")
    } else {
        (&[REISSUE_HINT, RENEWAL_HINT], "start an enroller; all hosts then renew their certificates by themselves")
    };
    for other in reports.iter_mut().filter(|other| replaced.contains(&&*other.hint)) {
        hint.clone_into(&mut other.hint);
    }

    // Without an enroller, this is the cause of the other findings.
    reports.insert(if is_any_up { reports.len() } else { 0 }, report);
}

/// Reports how many enrollers are up, given the name of each and whether it is up. An outage is only a warning, because
/// calls keep working for days.
fn count(enrollers: &[(String, bool)]) -> Option<CheckReport> {
    let down: Vec<String> = enrollers.iter().filter(|(_, is_up)| !is_up).map(|(name, _)| name.clone()).collect();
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
        let seen = history.in_use_since(&certificate.fingerprint)?;
        Regrant::latest(&uses, member.id, &member.name)?.narrow(&certificate.services, seen)
    };

    let presents_an_earlier_one = |member: &Member| {
        let newest = member.certificate.as_ref()?;
        let (presented, at) = tls.last_presented(&member.spiffe).filter(|(peer, _)| peer.key == Some(member.id))?;
        let replaced = history.in_use_since(&newest.fingerprint)?;

        let is_kept = |service| newest.services.iter().any(|kept| kept.covers(service));
        let is_earlier = history.in_use_since(&presented.fingerprint.0)? <= replaced;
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
    fn expired_certificates_point_to_the_enrollers_if_there_are_any() {
        let after = |enrollers: &[(String, bool)]| {
            let mut reports = vec![CheckReport::warning("members", "expired", REISSUE_HINT)];
            add(&mut reports, enrollers);
            reports
        };

        assert_eq!(after(&[])[0].hint, REISSUE_HINT);
        assert!(after(&[("a".to_owned(), true)])[0].hint.contains("renews it by itself"));
        let [first, second] = &after(&[("a".to_owned(), false)])[..] else { panic!("two reports") };
        assert!(first.check == "enrollers" && second.hint.starts_with("start an enroller"));
    }

    #[test]
    fn each_missing_enroller_is_a_warning() {
        let result = |enrollers: &[(&str, bool)]| {
            let enrollers: Vec<_> = enrollers.iter().map(|(name, is_up)| ((*name).to_owned(), *is_up)).collect();
            count(&enrollers).map(|report| (report.state, report.found))
        };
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
