//! The links to other meshes, as their gateways report them.

use std::collections::BTreeMap;

use prost::Message;
use serde::{Deserialize, Serialize};
use starling_proto::ServiceName;

use crate::states;

states! {
    /// The state of a link, on one gateway or on all.
    pub enum LinkState {
        /// Connected.
        Up = "up",
        /// Some gateways are connected, and others are not.
        Degraded = "degraded",
        /// Not connected.
        Down = "down",
        /// No node uses the link's document.
        Invalid = "invalid",
        /// A report is missing.
        Unknown = "unknown",
    }
}

/// One element of `GET /v1/mesh/links`.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub struct LinkReport {
    /// This mesh's name for the other one.
    pub name: String,
    /// The combined state of all gateways.
    pub state: LinkState,
    /// The reason why the link carries no calls.
    pub problem: Option<LinkProblem>,
    /// The members that the link's document lists, except those that have left.
    pub gateways: Vec<GatewayReport>,
}

/// A link on one member.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub struct GatewayReport {
    /// Name of the member.
    pub node: String,
    /// Up, down or unknown.
    pub state: LinkState,
    /// Without a report from the gateway, only the problem is set.
    #[serde(flatten)]
    pub status: GatewayStatus,
}

/// The links that a node serves.
#[derive(Clone, PartialEq, Message)]
pub struct NodeLinks {
    /// By name.
    #[prost(btree_map = "string, message", tag = "1")]
    pub served: BTreeMap<String, GatewayStatus>,
}

/// A gateway's own view of a link.
#[derive(Clone, PartialEq, Message, Serialize, Deserialize)]
#[serde(default)]
pub struct GatewayStatus {
    /// The connected gateways of the other mesh.
    #[prost(string, repeated, tag = "1")]
    pub peers: Vec<String>,
    /// The shortest round trip to a peer, in seconds.
    #[prost(double, optional, tag = "2")]
    pub rtt: Option<f64>,
    /// The reason why the gateway has no peer, or else why a dialed address fails.
    #[prost(message, optional, tag = "3")]
    pub problem: Option<LinkProblem>,
    /// All imports of the document.
    #[prost(message, repeated, tag = "4")]
    pub imports: Vec<LinkedService>,
    /// All exports of the document.
    #[prost(message, repeated, tag = "5")]
    pub exports: Vec<LinkedService>,
    /// The transports of the sessions that take new calls: `quic`, `tcp` or both.
    #[prost(string, repeated, tag = "6")]
    pub carriers: Vec<String>,
    /// `starling drain` has run on this gateway.
    #[prost(bool, tag = "7")]
    pub drained: bool,
    /// The peers on which `starling drain` has run.
    #[prost(string, repeated, tag = "8")]
    pub drained_peers: Vec<String>,
}

/// An import or an export.
#[derive(Clone, PartialEq, Eq, Message, Serialize, Deserialize)]
#[serde(default)]
pub struct LinkedService {
    /// The service's name in this mesh.
    #[prost(string, tag = "1")]
    pub service: String,
    /// The reason why the service is not ready.
    #[prost(message, optional, tag = "2")]
    pub problem: Option<LinkProblem>,
    /// For an import: whether the other mesh's export lists the caller of the query, if that is known.
    #[prost(bool, optional, tag = "3")]
    #[serde(skip_serializing_if = "Option::is_none")]
    pub lists_caller: Option<bool>,
}

/// A fault and its remedy.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Message, Serialize, Deserialize)]
pub struct LinkProblem {
    /// A clause.
    #[prost(string, tag = "1")]
    pub cause: String,
    /// May be empty.
    #[prost(string, tag = "2")]
    pub hint: String,
}

impl LinkProblem {
    /// `hint` may be empty.
    pub fn new(cause: impl Into<String>, hint: impl Into<String>) -> Self {
        Self { cause: cause.into(), hint: hint.into() }
    }
}

impl LinkReport {
    /// An import on the gateway that serves it best.
    pub fn import(&self, service: &str) -> Option<&LinkedService> {
        let reported = self.gateways.iter().filter_map(|gateway| Some((gateway, gateway.import(service)?)));
        let best = reported.min_by_key(|(gateway, import)| (gateway.state != LinkState::Up, import.problem.is_some()));
        best.map(|(_, import)| import)
    }
}

/// For each import, whether its export lists the caller that the gateways were asked about.
pub fn listed_imports(reports: &[LinkReport]) -> impl Iterator<Item = (ServiceName, bool)> {
    reports.iter().flat_map(|link| {
        let imports = link.gateways.iter().flat_map(|gateway| &gateway.status.imports);
        imports.filter_map(|import| Some((import.service.parse().ok()?, link.import(&import.service)?.lists_caller?)))
    })
}

impl GatewayReport {
    /// A member that has not reported the link.
    pub fn unreported(node: &str, state: LinkState, problem: Option<LinkProblem>) -> Self {
        Self { node: node.to_owned(), state, status: GatewayStatus { problem, ..GatewayStatus::default() } }
    }

    pub(crate) fn import(&self, service: &str) -> Option<&LinkedService> {
        self.status.imports.iter().find(|import| import.service == service)
    }
}
