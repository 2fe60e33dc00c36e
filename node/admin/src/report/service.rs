//! Reports on services, their ports and their endpoints.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};

use serde::{Deserialize, Serialize};
use starling_proto::version::Deployment;
use starling_proto::{InstanceName, Place, Protocol, ServiceName, VERSION_LABEL};

use super::state::EndpointState;

/// A service in `starling services`. All fields except `ports` describe the default ports of its instances.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ServiceReport {
    /// Name of the service.
    pub name: ServiceName,
    /// The service's virtual IP on this host, once assigned.
    pub vip: Option<IpAddr>,
    /// The port callers use.
    pub port: u16,
    /// Protocol of the service.
    pub protocol: Protocol,
    /// Number of known endpoints.
    pub endpoints: usize,
    /// Number of endpoints that can get requests now.
    pub usable: usize,
    /// All ports, the default ones first.
    pub ports: Vec<PortReport>,
    /// The backends of a service that only a route defines. The endpoints are then those of the backends.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub routed_to: Vec<ServiceName>,
}

/// A port of a service.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct PortReport {
    /// The number that clients use.
    pub port: u16,
    /// Name of the port; may be empty.
    pub name: String,
    /// Application protocol.
    pub protocol: Protocol,
    /// Whether it is the default port of its instances.
    pub default: bool,
    /// Whether any of its endpoints has a strict health check.
    pub strict: bool,
    /// Number of known endpoints.
    pub endpoints: usize,
    /// Number of endpoints that can get requests now.
    pub usable: usize,
    /// Ports of other services that lead to the same socket as one of its endpoints.
    pub siblings: Vec<SiblingReport>,
}

/// Another name for a port of an instance.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct SiblingReport {
    /// The other service.
    pub service: ServiceName,
    /// The number that its clients use.
    pub port: u16,
    /// The protocol that it declares.
    pub protocol: Protocol,
    /// Whether it is a default port of that service.
    pub default: bool,
}

/// A pod that the mesh serves at every TCP port of its address.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct PodReport {
    /// Instance name of the pod.
    pub instance: InstanceName,
    /// The node that serves it.
    pub node: String,
    /// IP address of the pod.
    pub ip: IpAddr,
    /// The services whose policies protect its undeclared ports.
    pub services: Vec<ServiceName>,
}

/// One port of one instance, without its state.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct InstancePortReport {
    /// Service of the instance.
    pub service: ServiceName,
    /// Name of the instance.
    pub instance: InstanceName,
    /// The node that offers it.
    pub node: String,
    /// The number that clients use.
    pub port: u16,
    /// Name of the port; may be empty.
    pub name: String,
    /// Application protocol.
    pub protocol: Protocol,
    /// Whether it is the default port of the instance.
    pub default: bool,
    /// Address of its program, as its node sees it.
    pub target: Option<SocketAddr>,
    /// Whether callers of other namespaces need an Allow rule.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub private: bool,
}

impl InstancePortReport {
    /// The ports of an instance of `service`.
    pub fn all_of(service: &ServiceReport, instance: &EndpointReport) -> impl Iterator<Item = Self> {
        instance.all_ports().enumerate().map(|(index, endpoint)| Self {
            service: service.name.clone(),
            instance: endpoint.instance.clone(),
            node: endpoint.node.clone(),
            port: endpoint.port,
            name: endpoint.port_name.clone(),
            protocol: endpoint.protocol,
            default: index == 0,
            target: endpoint.target,
            private: instance.labels.contains_key(starling_proto::PRIVATE_LABEL),
        })
    }
}

/// One line of `starling endpoints`.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[allow(clippy::struct_excessive_bools, reason = "independent facts")]
pub struct EndpointReport {
    /// The node that offers it.
    pub node: String,
    /// Zone of that node; empty if unset.
    pub zone: String,
    /// QUIC address of that node.
    pub address: SocketAddr,
    /// State in the view of this node.
    pub state: EndpointState,
    /// Estimated requests in flight: this node's own, and those that the endpoint last reported.
    pub load: u32,
    /// Whether this node can send it requests now.
    pub chosen: bool,
    /// The reason for `chosen`.
    pub why: String,
    /// Recent latency in seconds, once there was a request.
    pub latency: Option<f64>,
    /// The endpoint's last load report.
    pub told: Option<ReportedLoad>,
    /// Number of other nodes whose circuit breaker for it opened recently.
    pub accusers: u32,
    /// Fraction of its full share that it gets during slow start, up to 1.
    pub slow_start: f64,
    /// Failover tier; lower tiers are used first.
    pub tier: u8,
    /// Labels from its configuration.
    pub labels: BTreeMap<String, String>,
    /// Name of its instance.
    pub instance: InstanceName,
    /// The port that clients use.
    pub port: u16,
    /// Name of the port; may be empty.
    pub port_name: String,
    /// Application protocol.
    pub protocol: Protocol,
    /// Address of its program, as its node sees it.
    pub target: Option<SocketAddr>,
    /// Whether its node enforces the health check.
    pub strict: bool,
    /// The program responds, but does not pass a strict health check. `state` is then `unhealthy`.
    pub standby: bool,
    /// The place of its instance.
    pub place: Place,
    /// Unix time in milliseconds at which an instance with a version was deployed; 0 if that is unknown.
    #[serde(default)]
    pub deployed_ms: u64,
    /// Always true. Without it, commands of 0.5.0 refuse to declare a home.
    #[serde(default)]
    pub knows_homes: bool,
    /// The other endpoints of the instance, if this is its default port.
    pub further_ports: Vec<Self>,
}
starling_proto::until_protocol!(6, "delete `EndpointReport::knows_homes`");

impl EndpointReport {
    /// This endpoint and its further ports.
    pub fn all_ports(&self) -> impl Iterator<Item = &Self> {
        std::iter::once(self).chain(&self.further_ports)
    }

    /// The state as shown in tables and messages.
    pub fn state_text(&self) -> &str {
        if self.is_held() {
            "held"
        } else if self.state == EndpointState::Ready && self.labels.contains_key(starling_proto::HELD_TCP_LABEL) {
            "held-tcp"
        } else if self.standby {
            "standby"
        } else {
            self.state.as_str()
        }
    }

    /// Its version, and when that was deployed.
    pub fn deployment(&self) -> Deployment<'_> {
        Deployment { label: self.labels.get(VERSION_LABEL).map(String::as_str), time_ms: self.deployed_ms }
    }

    /// Whether it is outside the home of its service, and gets no calls to that service. `state` is then `unhealthy`.
    pub fn is_held(&self) -> bool {
        self.labels.contains_key(starling_proto::HELD_LABEL)
    }
}

/// The load that an endpoint reported.
#[derive(Debug, Clone, Copy, PartialEq, Serialize, Deserialize)]
pub struct ReportedLoad {
    /// Requests in flight, including those that this node has sent since.
    pub in_flight: u32,
    /// Latency in seconds.
    pub latency: f64,
    /// Concurrency limit; 0: unlimited.
    pub limit: u32,
    /// Age of the report in seconds.
    pub age: f64,
}
