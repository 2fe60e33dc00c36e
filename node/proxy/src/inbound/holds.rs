//! Keeps calls from the local instances that are outside the home of their service (decision 97).
//!
//! The agent decides the holds of first-seen homes. Those of declared homes follow from the documents, so that they are in
//! effect together with the policies.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::sync::Arc;

use starling_proto::{CONTAINER_LABEL, Hold, Home, Homes, MeshName, Protocol, ServiceName};

use super::local_endpoint::LocalEndpoint;

/// The inputs from which the hold of each local endpoint follows.
#[derive(Debug, Default)]
pub(super) struct LocalHolds {
    pub(super) declared: Arc<Homes>,
    /// By instance. A withdrawn instance is missing, and keeps its hold.
    pub(super) first_seen: BTreeMap<MeshName, Hold>,
    /// The containers that may use a held copy. No declaration of their own service releases them.
    pub(super) callers_of_copies: BTreeSet<MeshName>,
    /// The sockets of the offered endpoints that a declared home leaves out.
    excluded_sockets: BTreeSet<(SocketAddr, bool)>,
    /// The offered services that have declared places, each with whether a container offers it, or another program.
    offered_kinds: BTreeSet<(ServiceName, bool)>,
}

impl LocalHolds {
    /// Sets the holds of all endpoints. Returns whether one has become stronger, so that open streams may have to end.
    pub(super) fn apply<'e>(
        &mut self,
        offered: impl Iterator<Item = &'e Arc<LocalEndpoint>> + Clone,
        all: &[Arc<LocalEndpoint>],
    ) -> bool {
        let with_places =
            offered.clone().filter(|endpoint| matches!(self.declared.get(&endpoint.service), Some(Home::Places(_))));
        self.offered_kinds = with_places.map(|endpoint| (endpoint.service.clone(), is_container(endpoint))).collect();

        let excluded = offered.filter(|endpoint| self.is_in_declared_home(endpoint) == Some(false));
        self.excluded_sockets = excluded.filter_map(|endpoint| socket(endpoint)).collect();

        let mut has_stronger_hold = false;
        for endpoint in all {
            has_stronger_hold |= self.apply_to(endpoint);
        }
        has_stronger_hold
    }

    /// Sets the hold of one endpoint, and returns whether it has become stronger.
    pub(super) fn apply_to(&self, endpoint: &LocalEndpoint) -> bool {
        let name = MeshName { service: endpoint.service.clone(), instance: Some(endpoint.instance.clone()) };
        if let Some(hold) = self.first_seen.get(&name)
            && endpoint.pod.is_none()
        {
            endpoint.hold.first_seen.store(*hold);
        }

        let hold = match self.is_in_declared_home(endpoint) {
            Some(true) if !self.is_replaced(endpoint) => Hold::None,
            Some(_) => Hold::Address,
            // Another name of an excluded port would lead to the same data.
            None if socket(endpoint).is_some_and(|socket| self.excluded_sockets.contains(&socket)) => Hold::Address,
            None => endpoint.hold.first_seen.load(),
        };
        let hold = if self.callers_of_copies.contains(&name) { hold.max(Hold::Service) } else { hold };

        let is_stronger = hold > endpoint.hold();
        endpoint.hold.current.store(hold);
        is_stronger
    }

    /// `None` if the endpoint's service has no declared home, or the endpoint stands for the undeclared ports of a pod.
    fn is_in_declared_home(&self, endpoint: &LocalEndpoint) -> Option<bool> {
        Some(self.declared.get(&endpoint.service)?.contains(endpoint.place.as_ref()?))
    }

    /// Whether the endpoint is a withdrawn program whose service has moved into a container on the same host, or the reverse.
    fn is_replaced(&self, endpoint: &LocalEndpoint) -> bool {
        let is_offered_by = |container| self.offered_kinds.contains(&(endpoint.service.clone(), container));
        !is_offered_by(is_container(endpoint)) && is_offered_by(!is_container(endpoint))
    }

    pub(super) fn excluded_addresses(&self) -> BTreeSet<SocketAddr> {
        self.excluded_sockets.iter().map(|(address, _)| *address).collect()
    }
}

fn is_container(endpoint: &LocalEndpoint) -> bool {
    endpoint.labels.contains_key(CONTAINER_LABEL)
}

/// The address of an endpoint's program, and whether it is a UDP port.
fn socket(endpoint: &LocalEndpoint) -> Option<(SocketAddr, bool)> {
    Some((endpoint.application.address()?, endpoint.protocol == Protocol::Udp))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::inbound::Application;

    fn endpoint(service: &str, port: u16) -> Arc<LocalEndpoint> {
        let application = Application::local(([127, 0, 0, 1], port).into());
        let mut endpoint = LocalEndpoint::new(service.parse().unwrap(), application, Protocol::Tcp, port);
        endpoint.instance = "a".parse().unwrap();
        endpoint.place = Some("a".parse().unwrap());
        Arc::new(endpoint)
    }

    fn declare(holds: &mut LocalHolds, service: &str, host: &str) {
        Arc::make_mut(&mut holds.declared)
            .insert(service.parse().unwrap(), Home::Places([host.parse().unwrap()].into()));
    }

    #[test]
    fn declaration_holds_the_other_names_of_a_port_unless_they_have_their_own() {
        let all = [endpoint("db", 5432), endpoint("reports", 5432), endpoint("replica", 5432), endpoint("web", 80)];
        let mut holds = LocalHolds::default();
        declare(&mut holds, "db", "b");
        declare(&mut holds, "replica", "a");

        assert!(holds.apply(all.iter(), &all));
        assert_eq!(
            all.each_ref().map(|endpoint| endpoint.hold()),
            [Hold::Address, Hold::Address, Hold::None, Hold::None]
        );
        assert!(!holds.apply(all.iter(), &all), "no further stream has to end");
    }

    #[test]
    fn withdrawn_endpoint_obeys_a_declaration_but_no_longer_holds_other_names() {
        let all = [endpoint("reports", 5432), endpoint("db", 5432)];
        let mut holds = LocalHolds::default();
        declare(&mut holds, "db", "b");

        holds.apply(all[..1].iter(), &all);
        assert_eq!(all.map(|endpoint| endpoint.hold()), [Hold::None, Hold::Address]);
    }

    #[test]
    fn withdrawn_program_in_the_home_is_held_once_a_container_has_replaced_it() {
        let mut container = Arc::into_inner(endpoint("db", 15432)).unwrap();
        container.labels.insert(CONTAINER_LABEL.to_owned(), "db-1".to_owned());
        let all = [Arc::new(container), endpoint("db", 5432)];
        let mut holds = LocalHolds::default();
        declare(&mut holds, "db", "a");

        for (offered, expected) in [(&all[..], Hold::None), (&[], Hold::None), (&all[..1], Hold::Address)] {
            holds.apply(offered.iter(), &all);
            assert_eq!([all[0].hold(), all[1].hold()], [Hold::None, expected]);
        }
    }

    #[test]
    fn first_seen_hold_outlasts_a_withdrawal_and_yields_to_a_declaration() {
        let all = [endpoint("db", 5432)];
        let mut holds =
            LocalHolds { first_seen: [("a.db.default".parse().unwrap(), Hold::Service)].into(), ..Default::default() };
        holds.apply(all.iter(), &all);

        holds.first_seen.clear();
        holds.apply([].iter(), &all);
        assert_eq!(all[0].hold(), Hold::Service);

        declare(&mut holds, "db", "a");
        holds.apply(all.iter(), &all);
        assert_eq!(all[0].hold(), Hold::None);
    }
}
