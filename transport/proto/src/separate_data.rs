//! Finds instances of one service that do not have the same data, such as two databases with a volume each.

use std::collections::BTreeSet;

use crate::{CONTAINER_LABEL, Endpoint, POD_SUFFIX, Protocol};

/// The endpoint label of a pod that may be a database. Pods with the same value belong to one Kubernetes Service.
pub const DATA_LABEL: &str = "starling.mesh/data";
/// The [`DATA_LABEL`] of a pod whose cluster is unknown. Other values begin with it if such a pod may be their replica.
pub const DATA_OF_PODS: &str = "pods";
/// The endpoint label of an instance that is declared to have the same data as the other instances. Also an annotation.
pub const REPLICATED_LABEL: &str = "starling.mesh/replicated";
/// The endpoint label of a new database that serves only calls to its own name or address.
pub const HELD_LABEL: &str = "starling.mesh/held";
/// The endpoint label that identifies the volumes of an instance on its host.
pub const VOLUMES_LABEL: &str = "starling.mesh/volumes";
/// How to end the warning of [`separate_data`].
pub const SEPARATE_DATA_HINT: &str = "remove the extra container, and start others with `docker compose up --no-deps`; \
    or label replicas with starling.replicated=true, and HTTP servers with starling.protocol=http";

/// SQL Server, Oracle, MQTT, etcd, `MySQL`, `PostgreSQL`, `RabbitMQ`, Redis, Cassandra, Kafka, `CockroachDB` and `MongoDB`.
const DATABASE_PORTS: [u16; 12] = [1433, 1521, 1883, 2379, 3306, 5432, 5672, 6379, 9042, 9092, 26257, 27017];

/// Whether this is the usual port of a database or a broker.
#[must_use]
pub fn is_database_port(port: u16) -> bool {
    DATABASE_PORTS.contains(&port)
}

/// Whether an instance with this default protocol and these ports may be a database. Most detected ports are web servers.
pub fn may_be_database(protocol: Protocol, mut ports: impl Iterator<Item = u16>) -> bool {
    protocol == Protocol::Tcp || (protocol == Protocol::Detect && ports.any(is_database_port))
}

/// Identifies the data that an instance serves, as far as the mesh can tell.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, serde::Serialize, serde::Deserialize)]
pub struct DataSet(String);

impl DataSet {
    const OF_HOSTS: &str = "hosts";

    /// Identifies the data of an instance on `node`.
    ///
    /// Some instances share one data set. These are the containers of one host, which Compose pools even without the
    /// mesh, and all configured or registered instances, which an operator has pooled on purpose.
    pub fn of<'l>(node: &str, label: impl Fn(&str) -> Option<&'l str>) -> Self {
        Self(match (label(CONTAINER_LABEL), label(DATA_LABEL)) {
            (Some(_), _) => format!("containers/{node}"),
            (None, Some(data)) => data.to_owned(),
            (None, None) if node.ends_with(POD_SUFFIX) => DATA_OF_PODS.to_owned(),
            (None, None) => Self::OF_HOSTS.to_owned(),
        })
    }

    /// Whether these are configured or registered instances, which only an operator removes. Containers and pods also
    /// leave the catalog when they stop.
    #[must_use]
    pub fn is_of_hosts(&self) -> bool {
        self.0 == Self::OF_HOSTS
    }

    /// Whether both may be the same data. `DATA_OF_PODS` matches every data set whose name begins with it.
    #[must_use]
    pub fn matches(&self, other: &Self) -> bool {
        let covers =
            |general: &Self, specific: &Self| general.0 == DATA_OF_PODS && specific.0.starts_with(DATA_OF_PODS);
        self == other || covers(self, other) || covers(other, self)
    }
}

impl Endpoint {
    /// Whether the instance may be a database, judged by [`may_be_database`]. Always false for an instance that a link
    /// imports.
    #[must_use]
    pub fn may_be_database(&self) -> bool {
        // All gateways of a link lead to the same instances.
        may_be_database(self.protocol, self.all_ports().map(|endpoint| endpoint.port))
            && !self.labels.contains_key(crate::LINK_LABEL)
    }

    /// The data of its instance.
    #[must_use]
    pub fn data_set(&self) -> DataSet {
        DataSet::of(self.spiffe.node(), |key| self.labels.get(key))
    }
}

/// A warning if calls are balanced among different volumes. Takes the node, the name and the [`VOLUMES_LABEL`] of instances.
pub fn separate_data<'i>(instances: impl IntoIterator<Item = (&'i str, &'i str, &'i str)>) -> Option<String> {
    let mut copies = BTreeSet::new();
    let mut names = BTreeSet::new();
    for (node, name, volumes) in instances {
        copies.insert((node, volumes));
        names.insert(name);
    }

    let names = Vec::from_iter(names).join(", ");
    (copies.len() > 1).then(|| format!("calls are balanced among containers with separate volumes: {names}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_one_volume_on_one_host_is_the_same_data() {
        assert_eq!(separate_data([("a", "db-1", "x"), ("a", "db-2", "x")]), None);
        assert!(separate_data([("a", "db-1", "x"), ("a", "db-2", "y")]).is_some());
        assert!(separate_data([("a", "db-a", "x"), ("b", "db-b", "x")]).unwrap().ends_with("db-a, db-b"));
    }

    #[test]
    fn pod_of_an_unknown_cluster_matches_only_other_pods() {
        let data = |node, key, value| DataSet::of(node, |wanted| (wanted == key).then_some(value));
        let sidecar = data("db-0.shop.pod", "", "");
        let first = data("node1.starling.pod", DATA_LABEL, "pods-1");

        assert!(sidecar.matches(&first) && first.matches(&sidecar));
        assert!(!first.matches(&data("node2.starling.pod", DATA_LABEL, "pods-2")));
        assert!(!sidecar.matches(&data("vm", "", "")));
        assert!(!sidecar.matches(&data("pods-host", CONTAINER_LABEL, "db-1")));
    }
}
