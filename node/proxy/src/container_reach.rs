//! Keeps the calls of a container within what its networks allow (decision 85).

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use arc_swap::ArcSwap;
use starling_host::stable_hash;
use starling_proto::{Endpoint, PRIVATE_LABEL, ServiceName};

/// The label with the networks of an instance's container, as [`ContainerNetworks::label`] writes them.
pub const NETWORKS_LABEL: &str = "starling.mesh/networks";
/// Number of networks that fit into the value of a label.
const MAX_PUBLISHED_NETWORKS: usize = 14;
const SEPARATOR: &str = ",";

/// Open connections see each change, as after `docker network connect`.
pub type SharedReach = Arc<ArcSwap<ContainerReach>>;

/// The networks of this host's containers, by the service that they call as.
pub type LocalContainers = BTreeMap<ServiceName, ContainerNetworks>;

/// The instances that a container may call without an Allow rule.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ContainerReach {
    /// The container has only internal networks, so it calls only its own namespace.
    pub is_confined: bool,
    /// The container calls a private instance of its namespace only if they share one of these.
    pub networks: ContainerNetworks,
}

/// The networks of a container. Networks with the same name count as one, also on different hosts.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ContainerNetworks(BTreeSet<String>);

/// Why the networks of a container do not let it call an instance.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Separation {
    /// The caller has only internal networks, and the instance is in another namespace.
    Confined,
    /// The instance is private, and shares no network with the caller.
    NoSharedNetwork,
}

impl ContainerNetworks {
    /// Hashes the names, which can be longer than a label.
    pub fn named<'n>(names: impl IntoIterator<Item = &'n str>) -> Self {
        let hash = |name: &str| {
            // The default networks of the two engines correspond.
            let name = if name == "podman" { "bridge" } else { name };
            format!("{:08x}", stable_hash::of(name.bytes()))
        };
        Self(names.into_iter().map(hash).collect())
    }

    /// Reads the value of [`NETWORKS_LABEL`].
    #[must_use]
    pub fn from_label(label: &str) -> Self {
        Self(label.split_terminator(SEPARATOR).map(str::to_owned).collect())
    }

    /// Adds the networks of another container.
    pub fn extend(&mut self, other: &Self) {
        self.0.extend(other.0.iter().cloned());
    }

    /// The value of [`NETWORKS_LABEL`].
    #[must_use]
    pub fn label(&self) -> String {
        self.0.iter().take(MAX_PUBLISHED_NETWORKS).map(String::as_str).collect::<Vec<_>>().join(SEPARATOR)
    }

    /// Whether one of the networks is in this value of [`NETWORKS_LABEL`].
    #[must_use]
    pub fn overlap(&self, label: &str) -> bool {
        label.split(SEPARATOR).any(|network| self.0.contains(network))
    }
}

impl ContainerReach {
    /// What separates this container, which calls as `source`, from `endpoint`.
    pub(crate) fn separation(
        &self,
        source: &ServiceName,
        endpoint: &Endpoint,
        is_on_this_node: impl FnOnce() -> bool,
    ) -> Option<Separation> {
        let shares_network = endpoint.labels.get(NETWORKS_LABEL).map(|label| self.networks.overlap(label));

        if source.namespace() == endpoint.key.service.namespace() {
            let is_separate = shares_network == Some(false) && endpoint.labels.contains_key(PRIVATE_LABEL);
            return is_separate.then_some(Separation::NoSharedNetwork);
        }

        // Between namespaces, equal names on two hosts may be a coincidence.
        let is_separate = self.is_confined && !(shares_network == Some(true) && is_on_this_node());
        is_separate.then_some(Separation::Confined)
    }
}

impl Separation {
    /// The cause of the refusal.
    #[must_use]
    pub fn cause(self, source: &ServiceName, service: &ServiceName) -> String {
        match self {
            Self::Confined => {
                format!("{source} has only internal networks, so it cannot call {service} in another namespace")
            }
            Self::NoSharedNetwork => format!("the containers of {source} and {service} share no network"),
        }
    }

    /// The change that permits the call. An Allow rule would do too, but the first one refuses all other callers.
    #[must_use]
    pub fn hint(self, source: &ServiceName, service: &ServiceName) -> String {
        match self {
            Self::Confined => format!("give the containers of {source} the label starling.private: \"false\""),
            Self::NoSharedNetwork => {
                format!("add a network of {service} to `networks` of {source}, with the same name on all hosts")
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use starling_proto::testing::endpoint;

    use super::*;

    fn separation(caller: &[&str], source: &str, labels: &[(&str, &str)]) -> Option<Separation> {
        let reach = ContainerReach { is_confined: false, networks: ContainerNetworks::named(caller.iter().copied()) };
        let db = Endpoint { labels: labels.iter().copied().collect(), ..endpoint("db.shop", 1) };
        reach.separation(&source.parse().unwrap(), &db, || false)
    }

    #[test]
    fn private_instance_needs_a_shared_network() {
        let back = ContainerNetworks::named(["shop_back", "bridge"]).label();
        let private = [(PRIVATE_LABEL, "true"), (NETWORKS_LABEL, &back)];

        assert_eq!(separation(&["shop_front"], "web.shop", &private), Some(Separation::NoSharedNetwork));
        assert_eq!(separation(&["shop_front", "shop_back"], "api.shop", &private), None);
        assert_eq!(separation(&["podman"], "api.shop", &private), None);
    }

    #[test]
    fn networks_do_not_matter_for_open_instances_and_other_programs() {
        let back = ContainerNetworks::named(["shop_back"]).label();

        assert_eq!(separation(&["shop_front"], "web.shop", &[(NETWORKS_LABEL, &back)]), None);
        assert_eq!(separation(&["shop_front"], "web.shop", &[(PRIVATE_LABEL, "true")]), None);
    }

    #[test]
    fn confined_container_calls_another_namespace_only_in_a_network_of_its_host() {
        let networks = ContainerNetworks::named(["shared"]);
        let label = networks.label();
        let db = Endpoint { labels: [(NETWORKS_LABEL, &*label)].into_iter().collect(), ..endpoint("db.shop", 1) };
        let reach = ContainerReach { is_confined: true, networks };
        let source = "web.blog".parse().unwrap();

        assert_eq!(reach.separation(&source, &db, || true), None);
        assert_eq!(reach.separation(&source, &db, || false), Some(Separation::Confined));
    }

    #[test]
    fn label_of_many_networks_is_not_cut() {
        let names: Vec<_> = (0..100).map(|number| number.to_string()).collect();
        let label = ContainerNetworks::named(names.iter().map(String::as_str)).label();
        assert_eq!(starling_proto::label_value(&label), label);
    }
}
