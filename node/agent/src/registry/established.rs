//! Decides whether a new database may share the calls of its service (decision 97).
//!
//! Two databases under one service name may have different data. A data set identifies the data of an instance, and is
//! *established* once it has served the service. A new instance with other data is *held*: it gets only the calls to its
//! own name or address.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};
use starling_proto::{DataSet, ServiceName};

/// Time for which a database stays established after it was last seen. Only the agent's uptime counts, so a long power
/// cut does not release a held instance.
const MAX_ABSENT_HOURS: u32 = 7 * 24;

/// The data that gets the calls of each service now.
pub(super) type Serving = BTreeMap<ServiceName, BTreeMap<DataSet, Server>>;

/// An instance that serves a data set.
#[derive(Clone)]
pub(super) struct Server {
    pub(super) node: String,
    pub(super) is_replicated: bool,
}

/// This node's record of the databases in the mesh. Other versions may read it, so fields are only ever added.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(transparent)]
pub(super) struct Established(BTreeMap<ServiceName, Service>);

#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(default)]
struct Service {
    established: BTreeMap<DataSet, Sighting>,
    /// The data of this node's instances that get no calls.
    held: BTreeSet<DataSet>,
}

/// Where an established data set was last seen, and for how many hours it has not served.
#[derive(Debug, Clone, Serialize, Deserialize)]
struct Sighting {
    node: String,
    absent_hours: u32,
    #[serde(skip)]
    presence: Presence,
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
enum Presence {
    /// Not seen since the agent started.
    #[default]
    Unknown,
    Serving,
    Gone,
}

impl Established {
    /// Records which data sets serve each service now. `is_up` tells whether the node with a given name is up.
    pub(super) fn observe(&mut self, mut serving: Serving, is_up: &dyn Fn(&str) -> bool) {
        for name in serving.keys() {
            self.0.entry(name.clone()).or_default();
        }
        for (name, service) in &mut self.0 {
            service.observe(serving.remove(name).unwrap_or_default(), is_up);
        }
    }

    /// Whether anything is known about the service.
    pub(super) fn knows(&self, name: &ServiceName) -> bool {
        self.0.contains_key(name)
    }

    /// The data that another node needs to [`Self::adopt`] the service.
    pub(super) fn export(&self, name: &ServiceName) -> Vec<u8> {
        serde_json::to_vec(&self.0.get(name).map(|service| &service.established)).unwrap_or_default()
    }

    /// Adds the knowledge of another node about a service. Returns false if that node does not know the service.
    pub(super) fn adopt(&mut self, name: &ServiceName, exported: &[u8]) -> bool {
        let Ok(established) = serde_json::from_slice::<BTreeMap<DataSet, Sighting>>(exported) else { return false };

        let service = self.0.entry(name.clone()).or_default();
        for (data, sighting) in established {
            service.established.entry(data).or_insert(sighting);
        }
        true
    }

    /// Whether this data has served the service.
    pub(super) fn contains(&self, name: &ServiceName, data: &DataSet) -> bool {
        self.0.get(name).is_some_and(|service| service.has(data))
    }

    /// Whether a local database instance is held, and so gets no calls to its service. While `has_catalog` is false, an
    /// established instance with other data may still be unknown.
    pub(super) fn holds(
        &mut self,
        name: &ServiceName,
        data: &DataSet,
        has_catalog: bool,
        is_up: &dyn Fn(&str) -> bool,
    ) -> bool {
        let Some(service) = self.0.get_mut(name) else { return !has_catalog };
        if service.has(data) {
            return false;
        }

        // Established data holds back the new instance, unless an operator has removed it. That is the case if a configured
        // or registered instance is missing although its node is up.
        let is_rival = |(data, sighting): (&DataSet, &Sighting)| {
            let is_deregistered = data.is_of_hosts() && sighting.presence != Presence::Serving && is_up(&sighting.node);
            !is_deregistered
        };
        if has_catalog && service.established.iter().any(is_rival) && service.held.insert(data.clone()) {
            tracing::warn!(service = %name, "a new instance with storage of its own gets no calls; see `starling check`");
        }
        !has_catalog || service.held.contains(data)
    }

    /// Forgets the held instances that this node no longer offers, but only while an established instance of their
    /// service is serving.
    pub(super) fn forget_removed(&mut self, is_offered: impl Fn(&ServiceName, &DataSet) -> bool) {
        for (name, service) in &mut self.0 {
            if service.established.values().any(|sighting| sighting.presence == Presence::Serving) {
                service.held.retain(|data| is_offered(name, data));
            }
        }
    }

    /// Counts one more hour for each data set that does not serve, and forgets it at `MAX_ABSENT_HOURS`. Call it once an
    /// hour.
    pub(super) fn age(&mut self) {
        for service in self.0.values_mut() {
            service.established.retain(|_, sighting| {
                sighting.absent_hours += u32::from(sighting.presence != Presence::Serving);
                sighting.absent_hours < MAX_ABSENT_HOURS
            });
        }
        self.0.retain(|_, service| !service.established.is_empty());
    }
}

impl Service {
    fn has(&self, data: &DataSet) -> bool {
        self.established.keys().any(|known| known.matches(data))
    }

    fn observe(&mut self, serving: BTreeMap<DataSet, Server>, is_up: &dyn Fn(&str) -> bool) {
        for sighting in self.established.values_mut().filter(|sighting| sighting.presence == Presence::Serving) {
            sighting.presence = Presence::Gone;
        }

        // Only new data serves now. Forget the old data that was withdrawn and replaced on purpose, so that it counts as
        // new if it returns.
        if !serving.is_empty() && !serving.keys().any(|data| self.has(data)) {
            let is_intended = serving.iter().any(|(data, server)| data.is_of_hosts() || server.is_replicated);
            self.established.retain(|data, sighting| {
                let is_withdrawn = sighting.presence == Presence::Gone && is_up(&sighting.node);
                !(is_withdrawn && (is_intended || data.is_of_hosts()))
            });
        }

        for (data, Server { node, .. }) in serving {
            self.held.retain(|held| !held.matches(&data));
            self.established.insert(data, Sighting { node, absent_hours: 0, presence: Presence::Serving });
        }
    }
}

#[cfg(test)]
mod tests {
    use starling_proto::CONTAINER_LABEL;

    use super::*;

    /// A node of a mesh in which `db` is registered on `vm`, declared a replica on `copy`, and a plain container elsewhere.
    #[derive(Default)]
    struct Observer {
        table: Established,
        down: Vec<&'static str>,
    }

    fn db() -> ServiceName {
        "db".parse().unwrap()
    }

    fn data(host: &str) -> DataSet {
        DataSet::of(host, |key| (key == CONTAINER_LABEL && host != "vm").then_some("db-1"))
    }

    impl Observer {
        fn seeing(hosts: &[&str]) -> Self {
            let mut observer = Self::default();
            observer.sees(hosts);
            observer
        }

        fn sees(&mut self, hosts: &[&str]) {
            let serving = hosts
                .iter()
                .map(|host| (data(host), Server { node: (*host).to_owned(), is_replicated: *host == "copy" }))
                .collect();
            self.table.observe([(db(), serving)].into(), &|node| !self.down.contains(&node));
        }

        fn holds(&mut self, host: &str) -> bool {
            self.table.holds(&db(), &data(host), true, &|node| !self.down.contains(&node))
        }

        fn restart(&mut self) {
            self.table = serde_json::from_slice(&serde_json::to_vec(&self.table).unwrap()).unwrap();
        }
    }

    #[test]
    fn first_database_serves_once_the_catalog_is_known() {
        assert!(Established::default().holds(&db(), &data("a"), false, &|_| true));
        assert!(!Observer::default().holds("a"));
    }

    #[test]
    fn hold_outlasts_a_power_cut_and_a_stop_of_the_established_database() {
        let mut b = Observer::seeing(&["a"]);
        assert!(b.holds("b"));

        b.restart();
        b.sees(&[]);
        assert!(b.holds("b"));

        b.sees(&["b"]);
        assert!(!b.holds("b"), "it has served with consent");
    }

    #[test]
    fn established_database_serves_after_a_power_cut_even_if_another_has_appeared() {
        let mut a = Observer::seeing(&["a"]);
        a.restart();
        a.sees(&["b"]);
        assert!(!a.table.holds(&db(), &data("a"), false, &|_| true));
    }

    #[test]
    fn absent_database_is_a_rival_unless_it_was_deregistered() {
        for (host, down, is_held) in [("a", vec![], true), ("vm", vec!["vm"], true), ("vm", vec![], false)] {
            let mut b = Observer { down, ..Observer::seeing(&[host]) };
            b.sees(&[]);
            assert_eq!(b.holds("b"), is_held, "{host}");
        }
    }

    #[test]
    fn stopped_database_is_held_on_its_return_only_if_it_was_replaced_on_purpose() {
        for (successor, is_held) in [("copy", true), ("vm", true), ("b", false)] {
            let mut a = Observer::seeing(&["a"]);
            a.sees(&[]);
            a.sees(&[successor]);
            assert_eq!(a.holds("a"), is_held, "{successor}");
        }
    }

    #[test]
    fn database_that_has_moved_back_to_its_vm_is_new_again() {
        let mut a = Observer::seeing(&["vm"]);
        for hosts in [&[][..], &["a"], &[], &["vm"]] {
            a.sees(hosts);
        }
        assert!(a.holds("a"));
    }

    #[test]
    fn hold_outlasts_a_deregistration() {
        let mut b = Observer::seeing(&["vm"]);
        assert!(b.holds("b"));

        b.sees(&[]);
        b.table.forget_removed(|_, _| false);
        assert!(b.holds("b"));
    }

    #[test]
    fn instance_that_was_removed_in_time_is_not_held_after_the_deregistration() {
        let mut b = Observer::seeing(&["vm"]);
        assert!(b.holds("b"));

        b.table.forget_removed(|_, _| false);
        b.sees(&[]);
        assert!(!b.holds("b"));
    }

    #[test]
    fn new_node_learns_of_a_stopped_database_from_another_one() {
        let mut enroller = Observer::seeing(&["a"]);
        enroller.sees(&[]);

        let mut b = Observer::default();
        b.table.adopt(&db(), &Established::default().export(&db()));
        assert!(!b.table.knows(&db()));

        b.table.adopt(&db(), &enroller.table.export(&db()));
        assert!(b.holds("b") && !b.holds("a"));
    }

    #[test]
    fn node_that_has_lost_its_file_learns_that_its_own_database_has_served() {
        let enroller = Observer::seeing(&["a", "b"]);
        let mut b = Observer::seeing(&["a"]);

        assert!(b.table.adopt(&db(), &enroller.table.export(&db())));
        assert!(!b.holds("b") && b.holds("c"));
    }

    #[test]
    fn pooled_databases_restart_in_any_order() {
        let mut a = Observer::seeing(&["a", "b"]);
        a.sees(&[]);
        a.sees(&["b"]);
        assert!(!a.holds("a"));
    }

    #[test]
    fn hold_ends_a_week_after_its_rival() {
        let mut b = Observer::seeing(&["a"]);
        assert!(b.holds("b"));
        (0..MAX_ABSENT_HOURS).for_each(|_| b.table.age());

        b.sees(&[]);
        (1..MAX_ABSENT_HOURS).for_each(|_| b.table.age());
        assert!(b.holds("b"));

        b.table.age();
        assert!(!b.holds("b"));
    }
}
