//! Decides whether a new database may share the calls of its service (decision 97).

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};
use starling_proto::{DataSet, ServiceName};

/// Time for which absent data stays established. Only the agent's uptime counts, so that a power cut ends no hold.
const MAX_ABSENT_HOURS: u32 = 7 * 24;

/// The data that gets the calls of each service now, with one of its nodes.
pub(super) type Serving = BTreeMap<ServiceName, BTreeMap<DataSet, String>>;

/// What this node knows about the databases of the mesh. Other versions may read it, so fields are only ever added.
#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(transparent)]
pub(super) struct Established(BTreeMap<ServiceName, Service>);

#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(default)]
struct Service {
    established: BTreeMap<DataSet, Sighting>,
    /// The data of this node's instances that get no calls.
    held: BTreeSet<DataSet>,
}

#[derive(Debug, Serialize, Deserialize)]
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
    /// Takes the current state of the mesh. `is_up` gets the name of a node.
    pub(super) fn observe(&mut self, mut serving: Serving, is_up: &dyn Fn(&str) -> bool) {
        for name in serving.keys() {
            self.0.entry(name.clone()).or_default();
        }
        for (name, service) in &mut self.0 {
            service.observe(serving.remove(name).unwrap_or_default(), is_up);
        }
    }

    /// Whether this data has served the service.
    pub(super) fn contains(&self, name: &ServiceName, data: &DataSet) -> bool {
        self.0.get(name).is_some_and(|service| service.has(data))
    }

    /// Whether an instance of this node with storage of its own gets no calls. Without `has_catalog`, a rival may be unknown.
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

        // A node that is up has withdrawn its instance on purpose. Another one may return with it.
        let is_rival = |one: &Sighting| one.presence == Presence::Serving || !is_up(&one.node);
        if has_catalog && service.established.values().any(is_rival) {
            service.held.insert(data.clone());
        }
        !has_catalog || service.held.contains(data)
    }

    /// Forgets the holds of a service, because this node offers only instances that may serve it.
    pub(super) fn release(&mut self, name: &ServiceName) {
        if let Some(service) = self.0.get_mut(name) {
            service.held.clear();
        }
    }

    /// Call it once an hour.
    pub(super) fn age(&mut self) {
        for service in self.0.values_mut() {
            service.established.retain(|_, one| {
                one.absent_hours += u32::from(one.presence != Presence::Serving);
                one.absent_hours < MAX_ABSENT_HOURS
            });
        }
        self.0.retain(|_, service| !service.established.is_empty());
    }
}

impl Service {
    fn has(&self, data: &DataSet) -> bool {
        self.established.keys().any(|known| known.matches(data))
    }

    fn observe(&mut self, serving: BTreeMap<DataSet, String>, is_up: &dyn Fn(&str) -> bool) {
        for one in self.established.values_mut().filter(|one| one.presence == Presence::Serving) {
            one.presence = Presence::Gone;
        }

        // Data that was withdrawn and then replaced counts as new if it returns.
        if !serving.is_empty() && !serving.keys().any(|data| self.has(data)) {
            self.established.retain(|_, one| one.presence != Presence::Gone || !is_up(&one.node));
        }

        for (data, node) in serving {
            self.held.retain(|held| !held.matches(&data));
            self.established.insert(data, Sighting { node, absent_hours: 0, presence: Presence::Serving });
        }
    }
}

#[cfg(test)]
mod tests {
    use starling_proto::VOLUMES_LABEL;

    use super::*;

    /// A node of a mesh in which each host has one volume for `db`.
    #[derive(Default)]
    struct Observer {
        table: Established,
        down: Vec<&'static str>,
    }

    fn db() -> ServiceName {
        "db".parse().unwrap()
    }

    fn data(host: &str) -> DataSet {
        DataSet::of(host, |key| (key == VOLUMES_LABEL).then_some("volume"))
    }

    impl Observer {
        fn seeing(hosts: &[&str]) -> Self {
            let mut observer = Self::default();
            observer.sees(hosts);
            observer
        }

        fn sees(&mut self, hosts: &[&str]) {
            let serving = hosts.iter().map(|host| (data(host), (*host).to_owned())).collect();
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

        b.table.release(&db());
        assert!(!b.holds("b"));
    }

    #[test]
    fn established_database_serves_after_a_power_cut_even_if_another_has_appeared() {
        let mut a = Observer::seeing(&["a"]);
        a.restart();
        a.sees(&["b"]);
        assert!(!a.table.holds(&db(), &data("a"), false, &|_| true));
    }

    #[test]
    fn database_on_a_lost_node_is_a_rival_but_a_withdrawn_one_is_not() {
        for (down, is_held) in [(vec!["a"], true), (vec![], false)] {
            let mut b = Observer { down, ..Observer::seeing(&["a"]) };
            b.sees(&[]);
            assert_eq!(b.holds("b"), is_held);
        }
    }

    #[test]
    fn replaced_database_is_held_when_it_returns() {
        let mut a = Observer::seeing(&["a"]);
        a.sees(&[]);
        a.sees(&["b"]);
        assert!(a.holds("a"));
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
