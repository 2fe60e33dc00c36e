//! Identifies the data that an instance serves, as far as the mesh can tell. A first-seen home consists of such data sets.

use serde::{Deserialize, Serialize};

use crate::{CONTAINER_LABEL, ClusterId, Endpoint, POD_SUFFIX, Place, ServiceName, label_value};

/// The endpoint label of a pod with the text of its [`DataSet`].
pub const DATA_LABEL: &str = "starling.mesh/data";
/// The [`DATA_LABEL`] of a pod whose cluster is unknown.
pub const DATA_OF_PODS: &str = "pods";
const OF_CONTAINERS: &str = "containers/";
/// 0.5.0 takes a text with another prefix than that of containers for pods, so programs have a suffix.
const OF_PROGRAMS: &str = "/programs";

/// The instances that share their calls even without the mesh, or that run side by side on one host.
///
/// Nodes store and exchange these texts, so they must not change:
///
/// | text | instances |
/// | --- | --- |
/// | `containers/NODE` | the containers of one host |
/// | `containers/NODE/programs` | the configured and registered instances of one host |
/// | `pods`, `pods-CLUSTER` | the pods of the Kubernetes Service that has the service's name |
/// | `CLUSTER-NAME.NAMESPACE` | the pods of another Kubernetes Service, with `also-serves` |
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct DataSet(String);

impl DataSet {
    /// The data of an instance on `node`. `cluster` is that of a pod, if it is known.
    pub fn of<'l>(node: &str, cluster: Option<ClusterId>, label: impl Fn(&str) -> Option<&'l str>) -> Self {
        if node.ends_with(POD_SUFFIX) {
            return label(DATA_LABEL).map_or_else(|| Self::of_own_service(cluster), |text| Self(text.to_owned()));
        }

        if label(CONTAINER_LABEL).is_some() { Self::of_containers(node) } else { Self::of_programs(node) }
    }

    /// The data of the configured and registered instances of a host.
    #[must_use]
    pub fn of_programs(node: &str) -> Self {
        Self(format!("{OF_CONTAINERS}{node}{OF_PROGRAMS}"))
    }

    fn of_containers(node: &str) -> Self {
        Self(format!("{OF_CONTAINERS}{node}"))
    }

    fn of_own_service(cluster: Option<ClusterId>) -> Self {
        Self(cluster.map_or_else(|| DATA_OF_PODS.to_owned(), |cluster| format!("{DATA_OF_PODS}-{cluster}")))
    }

    /// The data of the containers or pods that offer `service` in a place.
    #[must_use]
    pub fn in_place(place: &Place, service: &ServiceName) -> Self {
        match place {
            Place::Host(node) => Self::of_containers(node),
            Place::Pods { service: own, cluster } if own == service => Self::of_own_service(*cluster),
            Place::Pods { service: other, cluster } => {
                let cluster = cluster.map_or_default(|cluster| cluster.to_string());
                Self(label_value(&format!("{cluster}-{}.{}", other.name(), other.namespace())))
            }
        }
    }

    /// The place of an instance of `service` on `node` that has this data.
    #[must_use]
    pub fn place(&self, service: &ServiceName, node: &str) -> Place {
        if !self.is_of_pods() {
            return Place::Host(node.to_owned());
        }

        let (cluster, other) = self.pods();
        Place::Pods { service: other.and_then(|name| name.parse().ok()).unwrap_or_else(|| service.clone()), cluster }
    }

    /// For pods: their cluster, and their Kubernetes Service unless it has the name of the service.
    fn pods(&self) -> (Option<ClusterId>, Option<&str>) {
        match self.0.split_once('-') {
            Some((DATA_OF_PODS, cluster)) => (cluster.parse().ok(), None),
            Some((cluster, other)) => (cluster.parse().ok(), Some(other)),
            None => (None, None),
        }
    }

    /// Whether these are configured or registered instances, which only an operator removes. Containers and pods also
    /// leave the catalog when they stop.
    #[must_use]
    pub fn is_of_programs(&self) -> bool {
        self.0.strip_prefix(OF_CONTAINERS).is_some_and(|rest| rest.ends_with(OF_PROGRAMS))
    }

    /// Whether these are the pods of a Kubernetes Service.
    #[must_use]
    pub fn is_of_pods(&self) -> bool {
        !self.0.starts_with(OF_CONTAINERS)
    }

    /// Whether both may be the same data. Pods of an unknown cluster match the same Service in every cluster.
    #[must_use]
    pub fn matches(&self, other: &Self) -> bool {
        if self == other || !self.is_of_pods() || !other.is_of_pods() {
            return self == other;
        }

        let (cluster, service) = self.pods();
        let (other_cluster, other_service) = other.pods();
        service == other_service && (cluster.is_none() || other_cluster.is_none())
    }

    /// The value of [`DATA_LABEL`].
    #[must_use]
    pub fn as_str(&self) -> &str {
        &self.0
    }
}

impl Endpoint {
    /// The data of its instance.
    #[must_use]
    pub fn data_set(&self) -> DataSet {
        let cluster = self.home.cluster.map(ClusterId);
        DataSet::of(self.spiffe.node(), cluster, |key| self.labels.get(key))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn data(place: &str) -> DataSet {
        DataSet::in_place(&place.parse().unwrap(), &"db".parse().unwrap())
    }

    #[test]
    fn texts_are_stable_and_name_their_place() {
        for (place, text) in [
            ("pods-host", "containers/pods-host"),
            ("default/db", "pods"),
            ("default/db@3fa1", "pods-3fa1"),
            ("shop/db-rw@3fa1", "3fa1-db-rw.shop"),
            ("default/db-rw@3fa1", "3fa1-db-rw.default"),
            ("shop/db-rw", "-db-rw.shop"),
        ] {
            assert_eq!(data(place).as_str(), text);
            assert_eq!(data(place).place(&"db".parse().unwrap(), "pods-host").to_string(), place);
        }
    }

    #[test]
    fn pod_of_an_unknown_cluster_matches_only_the_pods_of_its_service() {
        let sidecar = DataSet::of("db-0.default.pod", None, |_| None);

        assert!(sidecar.matches(&data("default/db@1")) && data("default/db@1").matches(&sidecar));
        assert!(data("shop/db-rw").matches(&data("shop/db-rw@1")));
        assert!(!data("default/db@1").matches(&data("default/db@2")));
        for other in [data("shop/db-rw@1"), data("pods-host"), DataSet::of_programs("a")] {
            assert!(!sidecar.matches(&other), "{other:?}");
        }
    }

    #[test]
    fn host_cannot_claim_the_data_of_pods() {
        assert!(DataSet::of("vm", None, |key| (key == DATA_LABEL).then_some("pods")).is_of_programs());
    }

    #[test]
    fn containers_of_a_host_named_programs_are_no_programs() {
        assert!(!data("programs").is_of_programs());
    }
}
