//! Describes where services live, for `starling home`, `check`, the headline, the log and Kubernetes events.

use std::collections::{BTreeMap, BTreeSet};

use starling_admin::{HeldReport, HomeReport, HomeSource};
use starling_history::EndpointId;
use starling_proto::{
    CONTAINER_LABEL, Endpoint, Finding, HELD_WITH_LABEL, Home, Homes, NodeId, POD_SUFFIX, Place, REPLICATED_LABEL,
    ServiceName, Services, Severity, VOLUMES_LABEL,
};

use crate::registry::Registry;

/// The places of a service's first-seen home, and whether the service has had TCP connections.
type FirstSeen = Option<(BTreeSet<Place>, bool)>;

/// The reports of all services that have a home, held instances, or instances that may have different data.
pub(crate) fn all(registry: &Registry) -> Vec<HomeReport> {
    let discovery = registry.discovery();
    let mut services: BTreeSet<_> = registry.homes.services().into_iter().collect();
    services.extend(discovery.homes().keys().cloned());
    services.extend(discovery.services().keys().cloned());

    of_services(registry, services.iter())
}

/// Like [`all`], for some services.
pub(crate) fn of_services<'s>(registry: &Registry, names: impl Iterator<Item = &'s ServiceName>) -> Vec<HomeReport> {
    let mut names = names.peekable();
    if names.peek().is_none() {
        return Vec::new();
    }

    let services = registry.discovery().services();
    let declared = registry.discovery().homes();
    let mesh = Mesh::new(&services, &declared);
    let report = |service| {
        let report = mesh.report(service, registry.homes.places(service))?;
        Some(HomeReport { deciding: registry.homes.is_deciding(service), ..report })
    };
    names.filter_map(report).collect()
}

/// The description of a hold that keeps calls from an instance. `None` for a service that has only had HTTP requests, and
/// for an instance whose node is still asking.
pub(crate) fn effective_hold(report: &HomeReport) -> Option<Finding> {
    report
        .hold()
        .filter(|hold| hold.severity != Severity::Note && report.source != HomeSource::None && !report.deciding)
}

/// The text of a hold with its commands.
pub(crate) fn in_one_line(hold: &Finding) -> String {
    let commands = hold.hint.lines().map(|line| line.split_whitespace().collect::<Vec<_>>().join(" "));
    [hold.message.clone()].into_iter().chain(commands).collect::<Vec<_>>().join("; ")
}

struct Mesh<'m> {
    services: &'m Services,
    declared: &'m Homes,
    /// The instances that are fully held, by node. There are few.
    held: BTreeMap<NodeId, Vec<&'m Endpoint>>,
}

impl<'m> Mesh<'m> {
    fn new(services: &'m Services, declared: &'m Homes) -> Self {
        let mut held: BTreeMap<_, Vec<_>> = BTreeMap::new();
        for instance in services.values().flat_map(|instances| instances.iter()).filter(|instance| instance.is_held()) {
            held.entry(instance.key.node).or_default().push(instance);
        }
        Self { services, declared, held }
    }

    fn report(&self, service: &ServiceName, first_seen: FirstSeen) -> Option<HomeReport> {
        let instances = self.services.get(service).map_or(&[][..], |instances| instances);
        let declared = self.declared.get(service);
        let (held, serving): (Vec<_>, Vec<_>) = instances.iter().partition(|instance| instance.is_outside_home());

        // The report of the service with the declaration explains the holds of the port's other names.
        let held = held.into_iter().filter(|instance| declared.is_some() || !self.shares_excluded_port(instance));
        let held: Vec<_> = held.map(|instance| self.held_report(instance)).collect();

        let tcp = first_seen.as_ref().is_some_and(|(_, has_connections)| *has_connections)
            || instances.iter().any(Endpoint::has_connections);
        let (source, places) = match (declared, first_seen) {
            (Some(Home::Anywhere), _) => (HomeSource::Declared, BTreeSet::new()),
            (Some(Home::Places(places)), _) => (HomeSource::Declared, places.clone()),
            (None, Some((places, _))) => (HomeSource::FirstSeen, places),
            (None, None) => (HomeSource::None, BTreeSet::new()),
        };

        let pooled = match declared {
            None => pooled(&serving, tcp),
            Some(Home::Anywhere) => Vec::new(),
            // A declaration chooses among places, but one host may have two copies.
            Some(Home::Places(places)) => {
                let in_place = |place: &Place| -> Vec<_> {
                    serving.iter().copied().filter(|instance| instance.place() == *place).collect()
                };
                places.iter().flat_map(|place| pooled(&in_place(place), tcp)).collect()
            }
        };
        if source == HomeSource::None && held.is_empty() && pooled.is_empty() {
            return None;
        }

        let has_undeclared_storage = |instance: &&Endpoint| {
            let is_exempt = instance.labels.contains_key(REPLICATED_LABEL) || has_strict_check(instance);
            instance.has_volume() && !is_exempt
        };
        Some(HomeReport {
            service: service.clone(),
            down: source != HomeSource::None && instances.iter().all(Endpoint::is_outside_home),
            source,
            places: places.into_iter().collect(),
            tcp,
            undeclared_storage: declared.is_none() && tcp && serving.iter().any(has_undeclared_storage),
            deciding: false,
            held,
            pooled,
        })
    }

    fn held_report(&self, instance: &Endpoint) -> HeldReport {
        let other_names = self.other_names(instance).filter(|other| !self.declared.contains_key(&other.key.service));
        let other_names = other_names.map(|other| other.key.service.clone());

        let service = instance.key.service.to_string();
        let neighbors = self.held.get(&instance.key.node).into_iter().flatten();
        let callers = neighbors.filter(|other| other.labels.get(HELD_WITH_LABEL) == Some(&service));
        let held_with: BTreeSet<_> = callers.map(|caller| caller.key.service.clone()).collect();

        HeldReport {
            all_protocols: instance.is_held(),
            held_with: held_with.into_iter().collect(),
            place: instance.place(),
            instance: instance.instance.to_string(),
            container: instance.labels.get(CONTAINER_LABEL).map(str::to_owned),
            local_callers: instance.home.has_local_callers,
            other_names: if instance.is_outside(self.declared) { other_names.collect() } else { Vec::new() },
        }
    }

    fn shares_excluded_port(&self, instance: &Endpoint) -> bool {
        self.other_names(instance).any(|other| other.is_outside(self.declared))
    }

    /// The held instances of other services that lead to a port of this one.
    fn other_names<'i>(&'i self, instance: &'i Endpoint) -> impl Iterator<Item = &'m Endpoint> + 'i {
        let shares_port = move |other: &Endpoint| {
            other.all_ports().any(|port| instance.all_ports().any(|own| own.shares_target_with(port)))
        };

        let on_node = self.held.get(&instance.key.node).into_iter().flatten().copied();
        on_node.filter(move |other| other.key.service != instance.key.service && shares_port(other))
    }
}

/// A held instance is announced as strict too, so call this only for the others.
fn has_strict_check(instance: &Endpoint) -> bool {
    instance.all_ports().any(Endpoint::is_strict)
}

/// The instances that share the calls although they may have different data, unless all are labelled as replicated.
/// `tcp`: the service is known to get TCP connections that are not HTTP.
fn pooled(serving: &[&Endpoint], tcp: bool) -> Vec<String> {
    let may_have_data = |instance: &&Endpoint| {
        let has_volumes = instance.labels.contains_key(VOLUMES_LABEL);
        let is_stateless = !has_volumes && !instance.has_storage() && !instance.spiffe.node().ends_with(POD_SUFFIX);
        let is_database = tcp && instance.may_be_database() && !is_stateless;

        // An egress has no target, and leads to the same host from each node.
        let is_exempt = instance.is_draining() || has_strict_check(instance) || instance.target.is_none();
        (is_database || instance.has_volume()) && !is_exempt
    };
    let sharing: Vec<_> = serving.iter().copied().filter(may_have_data).collect();

    let is_replicated = |instance: &&Endpoint| instance.labels.contains_key(REPLICATED_LABEL);
    let Some(first) = sharing.iter().copied().find(|instance| !is_replicated(instance)) else { return Vec::new() };
    let has_other_data = |other: &&Endpoint| {
        !other.data_set().matches(&first.data_set())
            || (tcp && other.labels.get(VOLUMES_LABEL) != first.labels.get(VOLUMES_LABEL))
    };

    if !sharing.iter().any(has_other_data) {
        return Vec::new();
    }
    sharing.into_iter().map(|instance| EndpointId::from(instance).to_string()).collect()
}

#[cfg(test)]
mod tests {
    use starling_proto::mesh::v1;
    use starling_proto::testing::endpoint;
    use starling_proto::{HELD_TCP_LABEL, Protocol, SpiffeId};

    use super::*;

    /// A container with a volume on node `n`.
    fn container(n: u8, protocol: Protocol, labels: &[&str]) -> Endpoint {
        let volumes = (!labels.contains(&REPLICATED_LABEL)).then_some(&VOLUMES_LABEL);
        Endpoint {
            protocol,
            labels: labels.iter().chain(volumes).map(|key| (*key, "true")).chain([(CONTAINER_LABEL, "db-1")]).collect(),
            home: v1::HomeRecord { has_storage: true, ..Default::default() },
            target: Some(([10, 0, 0, n], 5432).into()),
            ..endpoint("db", n)
        }
    }

    fn catalog(instances: &[Endpoint]) -> Services {
        let mut services: BTreeMap<_, Vec<_>> = BTreeMap::new();
        for instance in instances {
            services.entry(instance.key.service.clone()).or_default().push(instance.clone());
        }
        services.into_iter().map(|(service, instances)| (service, instances.into())).collect()
    }

    fn first_seen(instances: &[Endpoint], has_connections: bool) -> HomeReport {
        let home = Some((["n1".parse().unwrap()].into(), has_connections));
        Mesh::new(&catalog(instances), &Homes::new()).report(&"db".parse().unwrap(), home).unwrap()
    }

    #[test]
    fn hold_of_a_detected_port_counts_once_the_service_has_had_a_connection() {
        let instances = [container(1, Protocol::Detect, &[]), container(2, Protocol::Detect, &[HELD_TCP_LABEL])];

        let only_http = first_seen(&instances, false);
        assert!(effective_hold(&only_http).is_none() && !only_http.undeclared_storage && only_http.pooled.is_empty());

        let database = first_seen(&instances, true);
        assert_eq!(effective_hold(&database).unwrap().message, "db lives on n1 (first seen); n2 is held");
        assert!(database.undeclared_storage);
        assert_eq!(effective_hold(&first_seen(&instances[1..], true)).unwrap().severity, Severity::Error);
    }

    #[test]
    fn shared_connections_are_a_warning_unless_all_instances_are_replicated() {
        let plain = container(1, Protocol::Tcp, &[]);
        let replica = |n| container(n, Protocol::Tcp, &[REPLICATED_LABEL]);
        let vm = Endpoint { labels: starling_proto::LabelSet::default(), ..plain.clone() };
        let spiffe = SpiffeId::try_new(vm.spiffe.trust_domain().clone(), "db-0.default.pod").unwrap();
        let pod = Endpoint { protocol: Protocol::Tcp, spiffe, target: vm.target, ..endpoint("db", 3) };

        for (instances, is_pooled) in [
            ([plain.clone(), container(2, Protocol::Tcp, &[])], true),
            ([plain, replica(2)], true),
            ([vm.clone(), pod], true),
            ([replica(1), replica(2)], false),
            ([vm.clone(), Endpoint { labels: vm.labels, ..container(2, Protocol::Tcp, &[]) }], true),
        ] {
            assert_eq!(first_seen(&instances, false).pooling().is_some(), is_pooled, "{instances:?}");
        }
    }

    #[test]
    fn declared_places_may_differ_in_their_data_but_two_copies_on_one_host_are_a_warning() {
        let first = container(1, Protocol::Tcp, &[]);
        let program = Endpoint { labels: starling_proto::LabelSet::default(), ..first.clone() };
        let declared =
            [("db".parse().unwrap(), Home::Places(["n1", "n2"].map(|host| host.parse().unwrap()).into()))].into();

        for (second, is_pooled) in [(container(2, Protocol::Tcp, &[]), false), (program, true)] {
            let report = Mesh::new(&catalog(&[first.clone(), second]), &declared).report(&first.key.service, None);
            assert_eq!(report.unwrap().pooling().is_some(), is_pooled);
        }
    }

    #[test]
    fn container_that_may_use_a_held_copy_is_reported_with_that_copy() {
        let copy = container(2, Protocol::Detect, &[]).to_held();
        let labels = [(starling_proto::HELD_LABEL, "true"), (HELD_WITH_LABEL, "db")].into_iter().collect();
        let web = Endpoint { labels, ..endpoint("web", 2) };

        let report = first_seen(&[container(1, Protocol::Detect, &[]), copy, web.clone()], false);
        let hold = effective_hold(&report).unwrap();

        assert!(hold.message.ends_with("n2 is held; the containers of web beside it get no mesh calls"), "{hold:?}");
        assert!(hold.severity == Severity::Error && report.concerns(&web.key.service));
    }

    #[test]
    fn replicated_service_needs_no_declaration() {
        assert!(!first_seen(&[container(1, Protocol::Tcp, &[REPLICATED_LABEL])], true).undeclared_storage);
    }

    #[test]
    fn other_name_of_an_excluded_port_is_explained_by_the_declaration() {
        let old = container(2, Protocol::Tcp, &[]).to_held();
        let mut alias = old.clone();
        alias.key.service = "reports".parse().unwrap();
        let services = catalog(&[container(1, Protocol::Tcp, &[]), old, alias.clone()]);
        let declared = [("db".parse().unwrap(), Home::Places(["n1".parse().unwrap()].into()))].into();
        let mesh = Mesh::new(&services, &declared);

        let db = mesh.report(&"db".parse().unwrap(), None).unwrap();
        assert_eq!(db.hold().unwrap().message, "db lives on n1 (declared); n2 is held (also as reports)");
        assert!(db.concerns(&alias.key.service) && mesh.report(&alias.key.service, None).is_none());
    }
}
