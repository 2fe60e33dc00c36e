//! Where a service lives, and which of its calls an instance elsewhere does not get (decision 97).
//!
//! A service's *home* is the places whose instances serve it. A document can declare the home. Otherwise, the first place
//! with storage becomes the *first-seen* home. Instances outside the home are *held*.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::str::FromStr;

use serde::{Deserialize, Serialize};

use crate::{CONTAINER_LABEL, Endpoint, LINK_LABEL, POD_SUFFIX, Protocol, ServiceName};

/// The endpoint label of an instance that is declared to have the same data as the other instances. Also an annotation.
pub const REPLICATED_LABEL: &str = "starling.mesh/replicated";
/// The endpoint label of a held instance.
pub const HELD_LABEL: &str = "starling.mesh/held";
/// The endpoint label of a held instance that still gets the HTTP requests of its service.
pub const HELD_TCP_LABEL: &str = "starling.mesh/held-tcp";
/// The endpoint label of a container that is held only because it may use a held copy on its host. The value is the service
/// of that copy.
pub const HELD_WITH_LABEL: &str = "starling.mesh/held-with";
/// The endpoint label that identifies the volumes of a container on its host.
pub const VOLUMES_LABEL: &str = "starling.mesh/volumes";

/// The declared homes of a mesh.
pub type Homes = BTreeMap<ServiceName, Home>;

/// The declared home of a service.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Home {
    /// Every instance serves.
    Anywhere,
    /// Only the instances in these places serve. Never empty.
    Places(BTreeSet<Place>),
}

impl Home {
    /// Whether the instances in this place may serve.
    #[must_use]
    pub fn contains(&self, place: &Place) -> bool {
        match self {
            Self::Anywhere => true,
            Self::Places(places) => places.iter().any(|own| own.matches(place)),
        }
    }
}

/// A host, or the pods of one Kubernetes Service. Written as `HOST`, `NAMESPACE/SERVICE` or `NAMESPACE/SERVICE@CLUSTER`.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(into = "String", try_from = "String")]
pub enum Place {
    /// The programs and containers of the node with this name.
    Host(String),
    /// The pods of a Kubernetes Service.
    Pods {
        /// The Kubernetes Service, which may offer a mesh service of another name.
        service: ServiceName,
        /// `None` stands for every cluster. Sidecars do not know theirs.
        cluster: Option<ClusterId>,
    },
}

impl Place {
    /// Whether both may be the same place.
    #[must_use]
    pub fn matches(&self, other: &Self) -> bool {
        match (self, other) {
            (Self::Pods { service, cluster }, Self::Pods { service: other_service, cluster: other_cluster }) => {
                service == other_service && (cluster.is_none() || other_cluster.is_none() || cluster == other_cluster)
            }
            _ => self == other,
        }
    }
}

impl fmt::Display for Place {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Host(name) => f.write_str(name),
            Self::Pods { service, cluster } => {
                write!(f, "{}/{}", service.namespace(), service.name())?;
                cluster.map_or(Ok(()), |cluster| write!(f, "@{cluster}"))
            }
        }
    }
}

/// Why a text names no [`Place`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[allow(missing_docs, reason = "the error texts describe the variants")]
pub enum PlaceError {
    #[error("not the name of a host; `starling members` lists them")]
    Host,
    #[error("not a Kubernetes Service; write NAMESPACE/NAME")]
    Service,
    #[error("not the ID of a cluster, which has up to 8 hexadecimal digits")]
    Cluster,
}

impl FromStr for Place {
    type Err = PlaceError;

    fn from_str(text: &str) -> Result<Self, PlaceError> {
        let Some((namespace, rest)) = text.split_once('/') else {
            let domain = "mesh".parse().map_err(|_| PlaceError::Host)?;
            crate::SpiffeId::try_new(domain, text).map_err(|_| PlaceError::Host)?;
            return Ok(Self::Host(text.to_owned()));
        };

        let (name, cluster) = match rest.split_once('@') {
            Some((name, cluster)) => (name, Some(cluster.parse()?)),
            None => (rest, None),
        };
        let service = ServiceName::try_new(namespace, name).map_err(|_| PlaceError::Service)?;
        Ok(Self::Pods { service, cluster })
    }
}

impl From<Place> for String {
    fn from(place: Place) -> Self {
        place.to_string()
    }
}

impl TryFrom<String> for Place {
    type Error = PlaceError;

    fn try_from(text: String) -> Result<Self, PlaceError> {
        text.parse()
    }
}

/// Identifies a Kubernetes cluster. A rebuilt cluster has another ID.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct ClusterId(pub u32);

impl ClusterId {
    /// Shortens the value of [`PodInfo::cluster`](crate::PodInfo::cluster).
    #[must_use]
    pub const fn of_pods(cluster: u64) -> Self {
        Self((cluster >> 32) as u32)
    }
}

impl fmt::Display for ClusterId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:x}", self.0)
    }
}

impl FromStr for ClusterId {
    type Err = PlaceError;

    fn from_str(text: &str) -> Result<Self, PlaceError> {
        if !text.bytes().all(|byte| byte.is_ascii_hexdigit()) {
            return Err(PlaceError::Cluster);
        }
        u32::from_str_radix(text, 16).map(Self).map_err(|_| PlaceError::Cluster)
    }
}

/// The calls that an instance does not get. Each variant includes those of the previous ones.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum Hold {
    /// The instance gets all calls.
    #[default]
    None,
    /// TCP connections to the service's name. HTTP requests are still balanced.
    Connections,
    /// All calls to the service's name.
    Service,
    /// Also the calls to its address, which leaves only those to its instance name. Only a declared home goes this far.
    Address,
}

impl Hold {
    /// The endpoint label that announces this hold.
    #[must_use]
    pub const fn label(self) -> Option<&'static str> {
        match self {
            Self::None => None,
            Self::Connections => Some(HELD_TCP_LABEL),
            Self::Service | Self::Address => Some(HELD_LABEL),
        }
    }
}

impl Protocol {
    /// Whether a port is meant for connections that are not HTTP, as that of a database is.
    #[must_use]
    pub const fn may_be_opaque(self) -> bool {
        matches!(self, Self::Tcp | Self::Detect)
    }
}

impl Endpoint {
    /// Whether the instance has a port for connections that are not HTTP, and is no import.
    #[must_use]
    pub fn may_be_database(&self) -> bool {
        // All gateways of a link lead to the same instances.
        self.all_ports().any(|port| port.protocol.may_be_opaque()) && !self.labels.contains_key(LINK_LABEL)
    }

    /// Whether the instance gets no TCP connections to its service's name. It may still get HTTP requests.
    #[must_use]
    pub fn is_held_for_tcp(&self) -> bool {
        self.is_held() || self.labels.contains_key(HELD_TCP_LABEL)
    }

    /// Whether the instance is held because it is outside the home of its own service.
    #[must_use]
    pub fn is_outside_home(&self) -> bool {
        self.is_held_for_tcp() && !self.labels.contains_key(HELD_WITH_LABEL)
    }

    /// Whether the instance may have data that outlives its program.
    #[must_use]
    pub fn has_storage(&self) -> bool {
        crate::until_protocol!(6, "return the flag: only 0.5.0 sets it for programs that have only HTTP ports");
        self.has_volume() || (self.home.has_storage && self.may_be_database())
    }

    /// Whether the instance is a container with a volume, or a pod with a claim.
    #[must_use]
    pub fn has_volume(&self) -> bool {
        self.home.has_storage && (self.labels.contains_key(CONTAINER_LABEL) || self.spiffe.node().ends_with(POD_SUFFIX))
    }

    /// Whether the instance gets the TCP connections of a service that has data, so that a newcomer must not share them.
    #[must_use]
    pub fn keeps_data(&self) -> bool {
        let is_in_home = self.home.is_member;
        (is_in_home || self.has_storage()) && self.may_be_database() && !self.is_held_for_tcp()
    }

    /// Whether the service is known to get TCP connections that are not HTTP.
    #[must_use]
    pub fn has_connections(&self) -> bool {
        self.all_ports().any(|port| port.protocol == Protocol::Tcp) || self.home.has_connections
    }

    /// The place of the instance.
    #[must_use]
    pub fn place(&self) -> Place {
        self.data_set().place(&self.key.service, self.spiffe.node())
    }

    /// Whether its service has a declared home that leaves it out.
    #[must_use]
    pub fn is_outside(&self, homes: &Homes) -> bool {
        homes.get(&self.key.service).is_some_and(|home| !home.contains(&self.place()))
    }

    /// This endpoint and its further ports, as their node announces them while they are held.
    #[must_use]
    pub fn to_held(&self) -> Self {
        let labels = self.labels.iter().filter(|(key, _)| ![HELD_LABEL, HELD_TCP_LABEL, HELD_WITH_LABEL].contains(key));
        Self {
            labels: labels.chain([(HELD_LABEL, "true")]).collect(),
            status: self.status.with_health(false).with_strict(true),
            further_ports: self.further_ports.iter().map(Self::to_held).collect(),
            ..self.clone()
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Condition;
    use crate::testing::{endpoint, with_port};

    fn place(text: &str) -> Place {
        text.parse().unwrap()
    }

    #[test]
    fn place_round_trips_through_its_text() {
        for text in ["b", "db-1.example", "shop/db-rw", "default/db@3fa1c2d9"] {
            assert_eq!(place(text).to_string(), text);
        }
    }

    #[test]
    fn invalid_place_is_refused() {
        for (text, error) in [
            ("", PlaceError::Host),
            ("a b", PlaceError::Host),
            ("shop/", PlaceError::Service),
            ("shop/db/0", PlaceError::Service),
            ("shop/db@", PlaceError::Cluster),
            ("shop/db@+1", PlaceError::Cluster),
            ("shop/db@123456789", PlaceError::Cluster),
        ] {
            assert_eq!(text.parse::<Place>(), Err(error), "{text}");
        }
    }

    #[test]
    fn service_without_a_cluster_matches_that_service_in_every_cluster() {
        let home = Home::Places([place("shop/db@1"), place("shop/copy"), place("a")].into());

        for inside in ["shop/db@1", "shop/db", "shop/copy@2", "a"] {
            assert!(home.contains(&place(inside)), "{inside}");
        }
        for outside in ["shop/db@2", "bank/db@1", "b"] {
            assert!(!home.contains(&place(outside)), "{outside}");
        }
    }

    #[test]
    fn held_copy_takes_no_call_at_any_port() {
        let held = with_port(endpoint("db", 1), "metrics", 9187, Protocol::Http).to_held();

        assert!(held.all_ports().all(|port| port.condition() == Condition::Held && !port.is_last_resort()));
        assert_eq!(held.to_held(), held);
    }
}
