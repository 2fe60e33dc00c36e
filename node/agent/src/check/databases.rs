//! Services whose instances may have different data: those that are held, and those that are pooled.
//!
//! A held instance is a new database that gets no calls to its service. Pooled instances share the calls.

use starling_admin::CheckReport;
use starling_history::EndpointId;
use starling_proto::{CONTAINER_LABEL, Endpoint, POD_SUFFIX, REPLICATED_LABEL, ServiceName, Services};

use crate::name_list::list;

const CHECK: &str = "databases";
/// Maximum number of services with problems that are listed.
const MAX_LISTED: usize = 20;

pub(super) fn check(services: &Services) -> Vec<CheckReport> {
    let problems =
        services.iter().flat_map(|(service, instances)| [held(service, instances), pooled(service, instances)]);
    let mut reports: Vec<_> = problems.flatten().take(MAX_LISTED).collect();

    let is_merged = |instances: &[Endpoint]| {
        let mut serving = instances.iter().filter(|instance| !instance.is_held());
        serving.clone().any(is_pod) && !serving.all(is_pod)
    };
    let merged: Vec<_> = services.iter().filter(|(_, all)| is_merged(all)).map(|(name, _)| name.to_string()).collect();
    if !merged.is_empty() {
        reports
            .push(CheckReport::ok("instances", format!("pods and other hosts share the calls to {}", list(&merged))));
    }
    reports
}

fn is_pod(instance: &Endpoint) -> bool {
    instance.spiffe.node().ends_with(POD_SUFFIX)
}

fn names<'e>(instances: impl Iterator<Item = &'e Endpoint>) -> String {
    list(&instances.map(|instance| EndpointId::from(instance).to_string()).collect::<Vec<_>>())
}

fn held(service: &ServiceName, instances: &[Endpoint]) -> Option<CheckReport> {
    let held = instances.iter().filter(|instance| instance.is_held());
    let consent = if held.clone().next()?.labels.contains_key(CONTAINER_LABEL) {
        "label the container with starling.replicated=true".to_owned()
    } else {
        format!("annotate its Kubernetes Service with {REPLICATED_LABEL}=true")
    };

    let found = format!("{service}: new instances with storage of their own get no calls: {}", names(held));
    let consent = format!("if the new one has the data of {service}, {consent}");
    if instances.iter().all(Endpoint::is_held) {
        let found = format!("{found}; the established instance does not run");
        return Some(CheckReport::failed(CHECK, found, format!("start the established instance; {consent}")));
    }

    let found = format!("{found}; the calls go to {}", names(instances.iter().filter(|instance| !instance.is_held())));
    Some(CheckReport::warning(CHECK, found, format!("remove or rename the new instance; {consent}")))
}

/// Warns if a pod shares the calls with an instance that may have other data. The check `containers` reports containers
/// with separate volumes.
fn pooled(service: &ServiceName, instances: &[Endpoint]) -> Option<CheckReport> {
    let undeclared = instances.iter().filter(|instance| {
        instance.may_be_database()
            && !instance.is_strict()
            && !instance.is_draining()
            && !instance.labels.contains_key(REPLICATED_LABEL)
    });

    let pod = undeclared.clone().find(|instance| is_pod(instance))?.data_set();
    undeclared.clone().any(|instance| !instance.data_set().matches(&pod)).then(|| {
        let found = format!(
            "{service}: calls are balanced among instances that may have different data: {}",
            names(undeclared)
        );
        let hint = format!("rename the Kubernetes Service, or annotate it with {REPLICATED_LABEL}=true");
        CheckReport::warning(CHECK, found, hint)
    })
}

#[cfg(test)]
mod tests {
    use starling_admin::CheckState;
    use starling_proto::testing::endpoint;
    use starling_proto::{HELD_LABEL, Protocol, SpiffeId};

    use super::*;

    fn states(protocol: Protocol, has_vm: bool, labels: &[&str]) -> Vec<CheckState> {
        let vm = Endpoint { protocol, ..endpoint("db", 1) };
        let pod = Endpoint {
            spiffe: SpiffeId::try_new(vm.spiffe.trust_domain().clone(), "db-0.default.pod").unwrap(),
            labels: labels.iter().map(|key| (*key, "true")).collect(),
            status: starling_proto::EndpointStatus::READY.with_strict(labels.contains(&HELD_LABEL)),
            protocol,
            ..endpoint("db", 2)
        };

        let instances: Vec<_> = has_vm.then_some(vm).into_iter().chain([pod]).collect();
        check(&[("db".parse().unwrap(), instances.into())].into()).iter().map(|report| report.state).collect()
    }

    #[test]
    fn every_merge_is_reported_and_that_of_a_database_is_a_warning() {
        assert_eq!(states(Protocol::Http, true, &[]), [CheckState::Ok]);
        assert_eq!(states(Protocol::Tcp, true, &[]), [CheckState::Warning, CheckState::Ok]);
        assert_eq!(states(Protocol::Tcp, true, &[REPLICATED_LABEL]), [CheckState::Ok]);
        assert_eq!(states(Protocol::Tcp, false, &[]), []);
    }

    #[test]
    fn held_instance_fails_the_check_once_no_other_is_left() {
        assert_eq!(states(Protocol::Tcp, true, &[HELD_LABEL]), [CheckState::Warning]);
        assert_eq!(states(Protocol::Tcp, false, &[HELD_LABEL]), [CheckState::Failed]);
    }
}
