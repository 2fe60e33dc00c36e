//! Passes the direct callers of pods and containers to the node's telemetry and reports.
//!
//! A direct caller connects to the address of a pod or container without going through the mesh.

mod callers;

use std::collections::HashMap;
use std::net::IpAddr;
use std::sync::Arc;

use jiff::Timestamp;
use starling_admin::{DirectCallReport, DirectCallsReport};
use starling_host::capture::{DirectFlow, DirectReading, IpProtocol};
use starling_proto::{DirectResult, PortGuard, Protocol, ServiceName};
use starling_telemetry::{Direction, Peer, RequestRecord};

pub use self::callers::{DirectCaller, DirectCallers, DirectTarget};
use super::Workloads;

impl Workloads {
    /// Records, counts and logs the direct traffic of one pod or container. `guards` returns the services that can block a port.
    pub fn record_direct(
        &self,
        callers: &mut DirectCallers,
        reading: &DirectReading,
        guards: impl Fn(u16) -> Vec<PortGuard>,
        now: Timestamp,
    ) {
        if reading.is_incomplete {
            callers.on_missed(now);
        }

        let mut ports = HashMap::new();
        for traffic in &reading.traffic {
            let flow = traffic.flow;
            let (guards, decided) = ports.entry(flow.port).or_insert_with(|| {
                let guards = guards(flow.port);
                let decided = self.state.proxy.inbound.services.policies().decide_direct(&guards);
                (guards, decided)
            });
            let Some(first) = guards.first() else { continue };

            // Traffic that got through may be older than the policy, so it counts as `WouldDeny` at most.
            let result = if traffic.is_blocked { DirectResult::Denied } else { DirectResult::WouldDeny.min(*decided) };
            let target = DirectTarget {
                service: first.service.clone(),
                port: flow.port,
                protocol: flow.protocol,
                guards: guards.clone(),
            };

            let count = callers.record(target, traffic, result, now);
            if count > 0 {
                self.on_direct(flow, &first.service, result, count);
            }
        }
    }

    fn on_direct(&self, flow: DirectFlow, service: &ServiceName, result: DirectResult, count: u64) {
        let protocol = if flow.protocol == IpProtocol::Udp { Protocol::Udp } else { Protocol::Tcp };
        let record = RequestRecord {
            peer: Peer::Local((flow.source, 0).into()),
            port: flow.port,
            ..RequestRecord::new(Direction::Inbound, protocol, None, service.clone())
        };
        self.state.proxy.telemetry.on_direct(record, result, count);
    }

    /// Sets the direct callers for `starling plan` and `starling check`. `describe` returns the name of a caller, and a hint.
    pub fn publish_direct(
        &self,
        callers: &DirectCallers,
        since: Timestamp,
        describe: impl Fn(&DirectTarget, Option<IpAddr>, &DirectCaller) -> (Option<String>, String),
    ) {
        let calls = callers.iter().map(|(target, address, caller)| {
            let (pod, hint) = describe(target, address, caller);
            DirectCallReport {
                dst: target.service.clone(),
                port: target.port,
                protocol: target.protocol.as_str().to_owned(),
                guards: target.guards.clone(),
                address,
                pod,
                open: caller.is_open,
                result: caller.result,
                last: caller.last,
                hint,
            }
        });

        let report =
            DirectCallsReport { since: Some(since), incomplete: callers.is_incomplete(), calls: calls.collect() };
        self.state.direct_calls.store(Arc::new(report));
    }
}
