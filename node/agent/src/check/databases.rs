//! Services whose instances may have different data: those that are held, and those that share the calls.

use starling_admin::{CheckReport, HomeReport, HomeSource};
use starling_documents::{HomeDocument, Store};
use starling_proto::{Endpoint, Finding, POD_SUFFIX, Place, Services, Severity, joined};

use crate::home_reports::effective_hold;
use crate::name_list::list;

const CHECK: &str = "databases";
/// Maximum number of problems that are listed.
const MAX_LISTED: usize = 20;

pub(super) fn check(homes: &[HomeReport], services: &Services, store: &Store) -> Vec<CheckReport> {
    let mut problems: Vec<_> = homes.iter().flat_map(|home| [effective_hold(home), home.pooling()]).flatten().collect();
    problems.extend(HomeDocument::all(store).filter_map(|(document, read)| {
        let message = format!("{} is ignored: {}", document.name(), read.err()?);
        Some(Finding::warning(message).with_hint("upgrade this host, or declare the home again with `starling home`"))
    }));

    problems.sort_by_key(|problem| std::cmp::Reverse(problem.severity));
    let report = |Finding { severity, message, hint, .. }| match severity {
        Severity::Error => CheckReport::failed(CHECK, message, hint),
        Severity::Warning | Severity::Note => CheckReport::warning(CHECK, message, hint),
    };
    let mut reports: Vec<_> = problems.into_iter().take(MAX_LISTED).map(report).collect();

    let is_merged = |instances: &[Endpoint]| {
        let mut serving = instances.iter().filter(|instance| !is_withheld(instance));
        serving.clone().any(is_pod) && !serving.all(is_pod)
    };
    let merged: Vec<_> = services.iter().filter(|(_, all)| is_merged(all)).map(|(name, _)| name.to_string()).collect();
    if !merged.is_empty() {
        reports
            .push(CheckReport::ok("instances", format!("pods and other hosts share the calls to {}", list(&merged))));
    }
    reports
}

/// Declared homes whose hosts the mesh has forgotten. A held instance has its own report, with the same command.
pub(super) fn abandoned_homes(homes: &[HomeReport], is_member: impl Fn(&str) -> bool) -> Vec<CheckReport> {
    let is_forgotten = |place: &Place| matches!(place, Place::Host(name) if !is_member(name));
    let is_abandoned = |home: &&HomeReport| {
        let has_no_member = !home.places.is_empty() && home.places.iter().all(is_forgotten);
        home.source == HomeSource::Declared && home.held.is_empty() && has_no_member
    };

    let report = |HomeReport { service, places, .. }: &HomeReport| {
        let found = format!("{service} lives on {} (declared), which is no member any more", joined(places));
        let hint = format!(
            "once another host has the data:  starling home {service} HOST --dir CA\n\
             if the service is retired:       starling delete Home {}/{} --dir CA",
            service.namespace(),
            service.name()
        );
        CheckReport::warning(CHECK, found, hint)
    };
    homes.iter().filter(is_abandoned).take(MAX_LISTED).map(report).collect()
}

fn is_withheld(instance: &Endpoint) -> bool {
    instance.is_held() || (instance.is_held_for_tcp() && instance.has_connections())
}

fn is_pod(instance: &Endpoint) -> bool {
    instance.spiffe.node().ends_with(POD_SUFFIX)
}

#[cfg(test)]
mod tests {
    use starling_admin::{CheckState, HeldReport};
    use starling_proto::SpiffeId;
    use starling_proto::testing::endpoint;

    use super::*;

    fn states(homes: &[HomeReport], instances: &[Endpoint]) -> Vec<CheckState> {
        let store = Store::new("test.example".parse().unwrap(), Vec::new(), None);
        let services = [("db".parse().unwrap(), instances.into())].into();
        check(homes, &services, &store).iter().map(|report| report.state).collect()
    }

    #[test]
    fn service_of_pods_and_other_hosts_is_reported_unless_one_side_is_held() {
        let vm = endpoint("db", 1);
        let spiffe = SpiffeId::try_new(vm.spiffe.trust_domain().clone(), "db-0.default.pod").unwrap();
        let pod = Endpoint { spiffe, ..endpoint("db", 2) };

        assert_eq!(states(&[], &[vm.clone(), pod.clone()]), [CheckState::Ok]);
        assert_eq!(states(&[], &[vm, pod.to_held()]), []);
        assert_eq!(states(&[], &[pod]), []);
    }

    #[test]
    fn failing_holds_are_listed_first() {
        let held = HeldReport {
            place: "b".parse().unwrap(),
            instance: "b".to_owned(),
            container: None,
            local_callers: false,
            other_names: Vec::new(),
            all_protocols: true,
            held_with: Vec::new(),
        };
        let warning = HomeReport {
            service: "db".parse().unwrap(),
            source: HomeSource::Declared,
            places: vec!["a".parse().unwrap()],
            down: false,
            tcp: true,
            undeclared_storage: false,
            deciding: false,
            held: vec![held],
            pooled: Vec::new(),
        };
        let mut homes = vec![warning.clone(); MAX_LISTED];
        homes.push(HomeReport { down: true, ..warning });

        assert_eq!(states(&homes, &[])[..2], [CheckState::Failed, CheckState::Warning]);
    }
}
