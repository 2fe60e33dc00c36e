//! The direct callers of the last hour, in bounded memory.
//!
//! A direct caller connects to a pod or container without going through the mesh. The address `None` stands for all callers
//! of a port beyond `MAX_ADDRESSES_PER_TARGET`.

use std::collections::{BTreeMap, HashMap};
use std::net::IpAddr;

use jiff::{SignedDuration, Timestamp};
use starling_host::capture::{DirectTraffic, IpProtocol};
use starling_proto::{DirectResult, PortGuard, ServiceName};

const MAX_TARGETS: usize = 256;
/// Further addresses share one entry, so that the clients of a public port hide no other port.
const MAX_ADDRESSES_PER_TARGET: usize = 32;
const RETENTION: SignedDuration = SignedDuration::from_hours(1);

/// One port of all pods or containers that have the same services.
#[derive(Debug, PartialEq, Eq, Hash)]
pub struct DirectTarget {
    /// The first of these services.
    pub service: ServiceName,
    /// The port of the program.
    pub port: u16,
    /// The protocol of the port.
    pub protocol: IpProtocol,
    pub(super) guards: Vec<PortGuard>,
}

/// The connections of one address to a [`DirectTarget`].
#[derive(Debug)]
pub struct DirectCaller {
    pub(super) is_open: bool,
    /// The address is that of this host.
    pub is_masqueraded: bool,
    pub(super) result: DirectResult,
    pub(super) last: Timestamp,
}

/// The callers of each port.
#[derive(Debug, Default)]
pub struct DirectCallers {
    targets: HashMap<DirectTarget, BTreeMap<Option<IpAddr>, DirectCaller>>,
    missed: Option<Timestamp>,
}

impl DirectCallers {
    /// Forgets old callers. Connections count as closed until they are recorded again.
    pub fn start_poll(&mut self, now: Timestamp, is_obsolete: impl Fn(&DirectTarget) -> bool) {
        self.missed.take_if(|at| now.duration_since(*at) > RETENTION);
        self.targets.retain(|target, callers| {
            callers.retain(|_, caller| now.duration_since(caller.last) <= RETENTION);
            !callers.is_empty() && !is_obsolete(target)
        });

        for caller in self.targets.values_mut().flat_map(BTreeMap::values_mut) {
            caller.is_open = false;
        }
    }

    pub(super) const fn on_missed(&mut self, now: Timestamp) {
        self.missed = Some(now);
    }

    /// Records the traffic of one caller, and returns the number of connections to count. An existing connection counts
    /// again when its result changes, or an audit would miss it.
    pub(super) fn record(
        &mut self,
        target: DirectTarget,
        traffic: &DirectTraffic,
        result: DirectResult,
        now: Timestamp,
    ) -> u64 {
        if self.targets.len() >= MAX_TARGETS && !self.targets.contains_key(&target) {
            self.on_missed(now);
            return traffic.connections;
        }

        let callers = self.targets.entry(target).or_default();
        let mut address = Some(traffic.flow.source);
        if callers.len() >= MAX_ADDRESSES_PER_TARGET && !callers.contains_key(&address) {
            address = None;
        }

        let is_open =
            traffic.is_open || (!traffic.is_blocked && callers.get(&address).is_some_and(|caller| caller.is_open));
        let previous = callers
            .insert(address, DirectCaller { is_open, is_masqueraded: traffic.is_masqueraded, result, last: now });
        let has_changed = previous.is_none_or(|caller| caller.result != result);
        traffic.connections.max(u64::from(has_changed))
    }

    /// The addresses of all callers.
    pub fn addresses(&self) -> impl Iterator<Item = IpAddr> {
        self.iter().filter_map(|(_, address, _)| address)
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = (&DirectTarget, Option<IpAddr>, &DirectCaller)> {
        self.targets
            .iter()
            .flat_map(|(target, callers)| callers.iter().map(move |(address, caller)| (target, *address, caller)))
    }

    pub(super) const fn is_incomplete(&self) -> bool {
        self.missed.is_some()
    }
}

#[cfg(test)]
mod tests {
    use starling_host::capture::DirectFlow;

    use super::*;

    const START: Timestamp = Timestamp::UNIX_EPOCH;

    fn record_idle(callers: &mut DirectCallers, host: u8, port: u16, result: DirectResult) -> u64 {
        let protocol = IpProtocol::Tcp;
        let target = DirectTarget { service: "db.shop".parse().unwrap(), port, protocol, guards: Vec::new() };
        let flow = DirectFlow { source: [10, 0, 0, host].into(), protocol, port };
        let traffic = DirectTraffic { flow, connections: 0, is_open: true, is_blocked: false, is_masqueraded: false };
        callers.record(target, &traffic, result, START)
    }

    #[test]
    fn idle_connection_counts_once_more_when_an_audit_starts() {
        let mut callers = DirectCallers::default();
        let results = [DirectResult::Allowed, DirectResult::Allowed, DirectResult::WouldDeny, DirectResult::WouldDeny];

        assert_eq!(results.map(|result| record_idle(&mut callers, 1, 5432, result)), [1, 0, 1, 0]);
    }

    #[test]
    fn clients_of_a_busy_port_hide_no_other_port() {
        let mut callers = DirectCallers::default();
        for host in 0..200 {
            record_idle(&mut callers, host, 80, DirectResult::Allowed);
        }
        record_idle(&mut callers, 201, 5432, DirectResult::Allowed);

        assert_eq!(callers.iter().count(), MAX_ADDRESSES_PER_TARGET + 2);
        assert!(callers.iter().any(|(target, address, _)| target.port == 5432 && address.is_some()));
        assert!(!callers.is_incomplete());
    }

    #[test]
    fn full_table_is_incomplete_until_its_callers_expire() {
        let mut callers = DirectCallers::default();
        for port in 1..1_000 {
            record_idle(&mut callers, 1, port, DirectResult::Allowed);
        }

        callers.start_poll(START + RETENTION, |_| false);
        assert_eq!(callers.iter().filter(|(.., caller)| !caller.is_open).count(), MAX_TARGETS);
        assert!(callers.is_incomplete());

        callers.start_poll(START + RETENTION + RETENTION, |_| false);
        assert_eq!(callers.iter().count(), 0);
        assert!(!callers.is_incomplete());
    }
}
