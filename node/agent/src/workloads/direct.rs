//! Passes the direct callers of pods to the node's telemetry and reports.

use std::sync::Arc;

use starling_admin::DirectCallsReport;
use starling_host::capture::{DirectFlow, IpProtocol};
use starling_proto::{DirectResult, PortGuard, Protocol, ServiceName};
use starling_telemetry::{Direction, Peer, RequestRecord};

use super::Workloads;

impl Workloads {
    /// The effect of the current policies on a direct connection.
    pub fn decide_direct(&self, guards: &[PortGuard]) -> DirectResult {
        self.state.proxy.local_services.policies().decide_direct(guards)
    }

    /// Counts and logs direct connections to a pod of `service`.
    pub fn on_direct(&self, flow: DirectFlow, service: &ServiceName, result: DirectResult, count: u64) {
        let protocol = if flow.protocol == IpProtocol::Udp { Protocol::Udp } else { Protocol::Tcp };
        let record = RequestRecord {
            peer: Peer::Local((flow.source, 0).into()),
            port: flow.port,
            ..RequestRecord::new(Direction::Inbound, protocol, None, service.clone())
        };
        self.state.proxy.telemetry.on_direct(record, result, count);
    }

    /// Sets the direct callers for `starling plan` and `starling check`.
    pub fn set_direct_calls(&self, report: DirectCallsReport) {
        self.state.direct_calls.store(Arc::new(report));
    }
}
