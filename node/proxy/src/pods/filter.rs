//! Applies a cluster's network policies to calls through the mesh, which its network plugin never sees (decision 74).

use std::net::{IpAddr, SocketAddr};
use std::path::Path;

use arc_swap::ArcSwapOption;
use bytes::Bytes;
use starling_host::netns::Netns;
use starling_http::Failure;
use starling_identity::PeerIdentity;
use starling_proto::{Endpoint, ErrorCode, ServiceName};

/// Decides on the calls from and to the pods of this node.
pub trait PodFilter: Send + Sync {
    /// Checks the egress of a pod on this node. Returns a description of that pod for the serving node.
    fn check_outbound(&self, call: &OutboundCall<'_>) -> Result<Bytes, Blocked>;

    /// Checks a call to a program on this node, before the mesh's own policies apply.
    fn check_inbound(&self, call: &InboundCall<'_>) -> Result<(), Blocked>;
}

/// A call of a pod on this node.
#[derive(Debug, Clone, Copy)]
pub struct OutboundCall<'c> {
    /// Network namespace of the pod.
    pub netns: &'c Path,
    /// The serving node.
    pub peer: &'c PeerIdentity,
    /// The chosen endpoint.
    pub endpoint: &'c Endpoint,
    /// The port that the pod has called.
    pub port: u16,
}

/// A call to a program on this node.
#[derive(Debug, Clone, Copy)]
pub struct InboundCall<'c> {
    /// The calling node.
    pub peer: &'c PeerIdentity,
    /// The address from which that node connects.
    pub peer_ip: IpAddr,
    /// The result of [`PodFilter::check_outbound`] there; empty if it has no filter.
    pub caller_pod: &'c [u8],
    /// The calling service, if it has a name.
    pub source: Option<&'c ServiceName>,
    /// The called service.
    pub service: &'c ServiceName,
    /// Where the program listens.
    pub target: SocketAddr,
    /// False for TCP.
    pub is_udp: bool,
    /// Whether the mesh serves this port only to calls that match an Allow rule.
    pub has_allow_policy: bool,
}

/// Why a call does not pass.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Blocked {
    /// The calling pod may not reach that endpoint.
    Egress,
    /// The called pod does not accept that caller.
    Ingress,
    /// The called pod has just been deleted, so its labels are unknown.
    PodIsGone,
    /// A sidecar has not received the rules of its pod yet.
    RulesUnknown,
    /// A policy of the network plugin may forbid the call, and no Allow rule of the mesh permits it. The text has the
    /// cause and the remedy.
    NoAllowRule(String),
}

impl From<Blocked> for Failure {
    fn from(blocked: Blocked) -> Self {
        match blocked {
            Blocked::Egress => Self::new(ErrorCode::Denied, "no NetworkPolicy allows this egress of the calling pod"),
            Blocked::Ingress => Self::new(ErrorCode::Denied, "no NetworkPolicy allows this ingress to the called pod"),
            Blocked::PodIsGone => Self::new(ErrorCode::NotServedHere, "the called pod is gone"),
            Blocked::RulesUnknown => Self::new(ErrorCode::NotServedHere, "the called pod lacks its NetworkPolicies"),
            Blocked::NoAllowRule(detail) => Self::new(ErrorCode::Denied, detail),
        }
    }
}

/// The filter in effect. Only node agents and sidecars have one.
#[derive(Default)]
pub struct SharedPodFilter(ArcSwapOption<Box<dyn PodFilter>>);

impl SharedPodFilter {
    /// Applies to later requests and connections.
    pub fn set(&self, filter: Box<dyn PodFilter>) {
        self.0.store(Some(filter.into()));
    }

    /// Returns the `caller_pod` of the stream header.
    #[inline]
    pub(crate) fn check_outbound(
        &self,
        netns: Option<&Netns>,
        peer: &PeerIdentity,
        endpoint: &Endpoint,
        port: u16,
    ) -> Result<Bytes, Blocked> {
        let Some(netns) = netns else { return Ok(Bytes::new()) };

        match &*self.0.load() {
            Some(filter) => filter.check_outbound(&OutboundCall { netns: netns.path(), peer, endpoint, port }),
            None => Ok(Bytes::new()),
        }
    }

    /// Checks an incoming call. `call` runs only if there is a filter; it returns `None` for a server outside this node, and
    /// the call then passes.
    #[inline]
    pub(crate) fn check_inbound<'c>(&self, call: impl FnOnce() -> Option<InboundCall<'c>>) -> Result<(), Blocked> {
        match &*self.0.load() {
            Some(filter) => call().map_or(Ok(()), |call| filter.check_inbound(&call)),
            None => Ok(()),
        }
    }
}
