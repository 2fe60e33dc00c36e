//! Instances of services: their names, and the ports that they have besides their default one.

use std::fmt;
use std::str::FromStr;
use std::sync::Arc;

use serde::{Deserialize, Serialize};

use crate::macros::text_type;
use crate::service::label;
use crate::{NodeId, POD_SUFFIX, Protocol, ServiceName, ServiceNameError};

/// Label with the name of an instance's pod.
pub const POD_LABEL: &str = "pod";
/// Maximum number of ports of an instance besides its default port.
pub const MAX_FURTHER_PORTS: usize = 31;
/// Highest number of an instance on its node. The other bits of an endpoint's number name its port.
pub const MAX_INSTANCE_NUMBER: u32 = UDP_BIT - 1;

const UDP_BIT: u32 = 1 << 15;
const PORT_SHIFT: u32 = 16;
const MAX_NAME: usize = 63;

/// The name of an instance within its service: a DNS label. Cheap to clone.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(into = "String", try_from = "String")]
pub struct InstanceName(Arc<str>);

impl InstanceName {
    /// Converts any text to one DNS label. A long text loses its beginning, because the names of replicas differ at the
    /// end.
    #[must_use]
    pub fn from_lossy(text: &str) -> Self {
        let fold = |c: char| if c.is_ascii_alphanumeric() { c.to_ascii_lowercase() } else { '-' };
        let folded: String = text.chars().map(fold).collect();

        let name = folded[folded.len().saturating_sub(MAX_NAME)..].trim_matches('-');
        Self(if name.is_empty() { "unnamed" } else { name }.into())
    }

    /// The name of an instance whose record has none: the name of its pod, or else of its node. `pod_label` is the value of
    /// the instance's [`POD_LABEL`].
    #[must_use]
    pub fn default_for(node: &str, pod_label: Option<&str>) -> Self {
        let Some(pod) = node.strip_suffix(POD_SUFFIX) else { return Self::from_lossy(node) };

        let own_pod = pod.rsplit_once('.').map_or(pod, |(name, _namespace)| name);
        Self::from_lossy(pod_label.unwrap_or(own_pod))
    }

    /// The name.
    #[must_use]
    pub fn as_str(&self) -> &str {
        &self.0
    }
}

impl FromStr for InstanceName {
    type Err = ServiceNameError;

    fn from_str(text: &str) -> Result<Self, ServiceNameError> {
        Ok(Self(label(text)?.into()))
    }
}

impl fmt::Display for InstanceName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

text_type!(InstanceName, ServiceNameError);

/// A host name of the mesh without its suffix: `SERVICE`, `SERVICE.NAMESPACE` or `INSTANCE.SERVICE.NAMESPACE`.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(into = "String", try_from = "String")]
pub struct MeshName {
    /// The service.
    pub service: ServiceName,
    /// One of its instances.
    pub instance: Option<InstanceName>,
}

impl From<ServiceName> for MeshName {
    fn from(service: ServiceName) -> Self {
        Self { service, instance: None }
    }
}

impl FromStr for MeshName {
    type Err = ServiceNameError;

    fn from_str(text: &str) -> Result<Self, ServiceNameError> {
        match text.split_once('.').filter(|(_, service)| service.contains('.')) {
            Some((instance, service)) => Ok(Self { service: service.parse()?, instance: Some(instance.parse()?) }),
            None => text.parse::<ServiceName>().map(Self::from),
        }
    }
}

impl fmt::Display for MeshName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.instance {
            Some(instance) => write!(f, "{instance}.{}.{}", self.service.name(), self.service.namespace()),
            None => write!(f, "{}", self.service),
        }
    }
}

text_type!(MeshName, ServiceNameError);

/// The one instance that a call must reach.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct InstancePin {
    /// The name of the instance.
    pub instance: InstanceName,
    /// The node of the instance, if the client has called an address.
    pub node: Option<NodeId>,
}

/// A port that clients use. TCP and UDP have separate numbers.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Port {
    /// The port number.
    pub number: u16,
    /// Whether it carries datagrams.
    pub is_udp: bool,
}

impl Port {
    /// The port with this number that carries a protocol.
    #[must_use]
    pub const fn new(number: u16, protocol: Protocol) -> Self {
        Self { number, is_udp: matches!(protocol, Protocol::Udp) }
    }

    /// A TCP port.
    #[must_use]
    pub const fn tcp(number: u16) -> Self {
        Self { number, is_udp: false }
    }

    /// The number of the endpoint at this further port of an instance. The default port has the instance's own number.
    ///
    /// The port number is in the upper 16 bits, bit 15 marks UDP, and the rest is `instance`.
    #[must_use]
    pub fn endpoint_number(self, instance: u32) -> u32 {
        (u32::from(self.number) << PORT_SHIFT) | if self.is_udp { UDP_BIT } else { 0 } | instance
    }

    /// The number of the endpoint that stands for all undeclared ports of a pod. It is that of UDP port 0, which cannot exist.
    #[must_use]
    pub const fn undeclared(instance: u32) -> u32 {
        UDP_BIT | (instance & MAX_INSTANCE_NUMBER)
    }

    /// Whether this is a result of [`Self::undeclared`].
    #[must_use]
    pub const fn is_undeclared(endpoint: u32) -> bool {
        endpoint == Self::undeclared(endpoint)
    }

    /// The inverse of [`Self::endpoint_number`]: the number of the instance, and the port unless it is the default one.
    #[must_use]
    pub const fn split(endpoint: u32) -> (u32, Option<Self>) {
        match (endpoint >> PORT_SHIFT) as u16 {
            0 => (endpoint, None),
            number => (endpoint & MAX_INSTANCE_NUMBER, Some(Self { number, is_udp: endpoint & UDP_BIT != 0 })),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn default_name_is_one_label() {
        let name = |node, pod_label| InstanceName::default_for(node, pod_label).to_string();

        assert_eq!(name("DB_1.example.com", Some("db-0")), "db-1-example-com");
        assert_eq!(name("node1.starling.pod", Some("db-0")), "db-0");
        assert_eq!(name("web-5d.shop.pod", None), "web-5d");
        assert_eq!(
            InstanceName::from_lossy(&format!("{}-7", "a".repeat(99))).as_str(),
            format!("{}-7", "a".repeat(61))
        );
    }

    #[test]
    fn instance_needs_its_namespace() {
        for (text, instance) in [("db", None), ("pg-1.db", None), ("pg-1.db.default", Some("pg-1"))] {
            let name: MeshName = text.parse().unwrap();
            assert_eq!(name.instance.as_ref().map(InstanceName::as_str), instance);
            assert_eq!(name.to_string(), text);
        }
        assert!("a.b.c.d".parse::<MeshName>().is_err());
    }

    #[test]
    fn endpoint_number_holds_instance_and_port() {
        for port in [Port::tcp(1), Port::tcp(u16::MAX), Port::new(53, Protocol::Udp)] {
            for instance in [0, MAX_INSTANCE_NUMBER] {
                assert_eq!(Port::split(port.endpoint_number(instance)), (instance, Some(port)));
                assert_eq!(Port::split(instance), (instance, None));
            }
        }
    }
}
