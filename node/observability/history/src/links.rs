//! The links to other meshes: what each gateway reports, and the state that follows from all reports.

use std::collections::BTreeMap;

use prost::Message;
use serde::{Deserialize, Serialize};
use starling_proto::NO_HISTORY;

use crate::mesh::{Missing, MissingReason, Response};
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
        /// No node uses its document.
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
    /// Of all gateways together.
    pub state: LinkState,
    /// Why it carries no calls.
    pub problem: Option<LinkProblem>,
    /// The members that its document lists, without those that have left.
    pub gateways: Vec<GatewayReport>,
}

/// A link on one member.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub struct GatewayReport {
    /// Name of the member.
    pub node: String,
    /// Up, down or unknown.
    pub state: LinkState,
    /// Without a report, it has only the problem.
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
    /// Why it has no peer, or else why a dialed address fails.
    #[prost(message, optional, tag = "3")]
    pub problem: Option<LinkProblem>,
    /// All imports of the document.
    #[prost(message, repeated, tag = "4")]
    pub imports: Vec<LinkedService>,
    /// All exports of the document.
    #[prost(message, repeated, tag = "5")]
    pub exports: Vec<LinkedService>,
}

/// An import or an export.
#[derive(Clone, PartialEq, Eq, Message, Serialize, Deserialize)]
#[serde(default)]
pub struct LinkedService {
    /// Its name in this mesh.
    #[prost(string, tag = "1")]
    pub service: String,
    /// Why it is not ready.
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
    /// Fills in the gateways whose state is unknown.
    pub fn complete(&mut self, responses: &[Response], missing: &[Missing]) {
        for gateway in self.gateways.iter_mut().filter(|gateway| gateway.state == LinkState::Unknown) {
            *gateway = GatewayReport::of_response(&self.name, &gateway.node, responses, missing);
        }

        let find = |state| self.gateways.iter().find(|gateway| gateway.state == state);
        if find(LinkState::Up).is_some() {
            self.state = if find(LinkState::Down).is_some() { LinkState::Degraded } else { LinkState::Up };
        } else if let Some(gateway) = find(LinkState::Unknown).or(self.gateways.first()) {
            self.state = gateway.state.clone();
            self.problem.clone_from(&gateway.status.problem);
        }
    }

    /// An import on the gateway that serves it best.
    pub fn import(&self, service: &str) -> Option<&LinkedService> {
        let reported = self.gateways.iter().filter_map(|gateway| Some((gateway, gateway.import(service)?)));
        let best = reported.min_by_key(|(gateway, import)| (gateway.state != LinkState::Up, import.problem.is_some()));
        best.map(|(_, import)| import)
    }
}

impl GatewayReport {
    /// A member that has not reported the link.
    pub fn unreported(node: &str, state: LinkState, problem: Option<LinkProblem>) -> Self {
        Self { node: node.to_owned(), state, status: GatewayStatus { problem, ..GatewayStatus::default() } }
    }

    pub(crate) fn import(&self, service: &str) -> Option<&LinkedService> {
        self.status.imports.iter().find(|import| import.service == service)
    }

    fn of_response(link: &str, node: &str, responses: &[Response], missing: &[Missing]) -> Self {
        let unreported =
            |state, cause: &str, hint: &str| Self::unreported(node, state, Some(LinkProblem::new(cause, hint)));
        let hint = "run `starling check` on that node";
        let unknown =
            |reason: &str| unreported(LinkState::Unknown, &format!("the gateway has not reported: {reason}"), hint);

        let Some(Response { report, .. }) = responses.iter().find(|response| response.node == node) else {
            return match missing.iter().find(|missing| missing.node == node).map(|missing| &missing.reason) {
                Some(MissingReason::Other(reason)) => unknown(reason),
                Some(MissingReason::Down) | None => {
                    unreported(LinkState::Down, "the gateway's node is down", "start its agent")
                }
            };
        };

        match report.links.as_ref().map(|links| links.served.get(link)) {
            Some(Some(status)) => {
                let state = if status.peers.is_empty() { LinkState::Down } else { LinkState::Up };
                Self { node: node.to_owned(), state, status: status.clone() }
            }
            Some(None) => unreported(LinkState::Down, "the gateway has not applied the MeshLink", hint),
            None if report.refusal.is_empty() || report.refusal == NO_HISTORY => {
                unreported(LinkState::Down, "the gateway runs a version without links", "upgrade it")
            }
            None => unknown(&report.refusal),
        }
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;
    use crate::Report;

    #[test]
    fn released_gateway_is_down_and_a_busy_one_is_unknown() {
        let released = Report::default();
        let busy = Report::refusal("it serves too many queries");
        let status = GatewayStatus { peers: vec!["far".to_owned()], ..GatewayStatus::default() };
        let up =
            Report { links: Some(NodeLinks { served: [("west".to_owned(), status)].into() }), ..Report::default() };

        let link = |reports: [&Report; 2]| {
            let responses = [0, 1].map(|at| Response {
                node: at.to_string(),
                report: reports[at].clone(),
                elapsed: Duration::ZERO,
            });
            let gateways = ["0", "1"].map(|node| GatewayReport::unreported(node, LinkState::Unknown, None)).into();
            let mut link = LinkReport { name: "west".to_owned(), gateways, ..LinkReport::default() };
            link.complete(&responses, &[]);
            link
        };

        assert_eq!(link([&released, &released]).problem.unwrap().cause, "the gateway runs a version without links");
        assert_eq!(link([&released, &up]).state, LinkState::Degraded);
        assert_eq!(link([&released, &busy]).state, LinkState::Unknown);
        assert_eq!(link([&busy, &up]).state, LinkState::Up);
    }
}
