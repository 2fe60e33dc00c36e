//! The ports of pods that have refused a call of this node. While they stay closed, `connect()` must fail there, so that a
//! client tries the next address of a headless Service (decision 6).

use std::collections::BTreeMap;
use std::net::SocketAddrV4;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use starling_proto::{ErrorCode, NodeId};

use crate::Discovery;
use crate::destination::Destination;

/// Time for the pod's node to probe the port, and for gossip to report it as closed.
const REPORT_TIMEOUT: Duration = Duration::from_secs(5);

/// The time of the last refusal at each pod port.
#[derive(Debug, Default)]
pub(crate) struct RefusedPodPorts(Mutex<BTreeMap<SocketAddrV4, Instant>>);

impl RefusedPodPorts {
    /// Notes the failure of a call, if it shows that a pod has refused the port that the client dialed.
    pub(crate) fn on_failure(&self, to: &Destination, error: ErrorCode) {
        if error == ErrorCode::UpstreamConnect
            && let Some(address) = &to.called_address
            && let Some((pod, port)) = address.pod.as_ref().zip(address.pod_port)
        {
            self.0.lock().insert(SocketAddrV4::new(pod.info.ip, port), Instant::now());
        }
    }
}

impl Discovery {
    /// The refused ports that are still closed, each with the node of its pod.
    pub fn closed_pod_ports(&self) -> BTreeMap<SocketAddrV4, NodeId> {
        let mut refused = self.refused_pod_ports.0.lock();
        let closed: BTreeMap<_, _> =
            refused.keys().filter_map(|&port| Some((port, self.node_if_closed(port)?))).collect();

        refused.retain(|port, at| closed.contains_key(port) || at.elapsed() < REPORT_TIMEOUT);
        closed
    }

    fn node_if_closed(&self, address: SocketAddrV4) -> Option<NodeId> {
        let known = self.pods.find(*address.ip())?;
        let pod = &known.pod.endpoint;

        // An earlier pod with this address may still be listed.
        let clusters = self.clusters.load();
        let mut endpoints = clusters.at_address(address.into()).into_iter();
        let is_closed = endpoints
            .any(|endpoint| endpoint.closed && endpoint.key.node == pod.key.node && endpoint.instance == pod.instance);
        is_closed.then_some(pod.key.node)
    }
}
