//! Decides whether and when a packet between two virtual hosts arrives. No I/O: time and randomness are parameters.

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use rand::{Rng, RngExt};
use starling_history::FaultState;
use starling_proto::LinkEffect;
use starling_routes::{Fault, RouteTable};
use tokio::time::Instant;

use super::packet::{Packet, Traffic};
use super::port::SwitchPort;
use crate::limits::active_time;

/// A link with limited bandwidth may send this far ahead of its rate, as in the agents of a live mesh.
const MAX_BURST: Duration = Duration::from_millis(100);
/// Beyond the burst, packets wait for up to this time. Without a queue, TCP would not reach the rate.
const MAX_QUEUE_TIME: Duration = Duration::from_millis(100);

/// One direction between two hosts, by the indexes of their ports.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Link {
    pub(super) from: usize,
    pub(super) to: usize,
}

/// The faults of all links.
pub(super) struct Impairments {
    /// Name and zone of the host of each port.
    hosts: Vec<(String, String)>,
    faults: Vec<Impairment>,
    /// The latest arrival of each link, which no later packet may precede.
    last_arrivals: BTreeMap<Link, Instant>,
}

struct Impairment {
    fault: Arc<Fault>,
    period: Range<Instant>,
    hits: FaultState,
    /// For limited bandwidth: when the packets so far have left each link.
    busy_until: BTreeMap<Link, Instant>,
}

impl Impairments {
    pub(super) fn new(ports: &[SwitchPort]) -> Self {
        Self::of_hosts(ports.iter().map(|port| (port.host.name.clone(), port.host.zone.clone())).collect())
    }

    fn of_hosts(hosts: Vec<(String, String)>) -> Self {
        Self { hosts, faults: Vec::new(), last_arrivals: BTreeMap::new() }
    }

    /// Takes the faults of links from a table, and returns whether they have changed. `unix_ms` is the same time as `now`.
    pub(super) fn set(&mut self, table: &RouteTable, now: Instant, unix_ms: u64) -> bool {
        let current: Vec<_> = table.faults().map(|(fault, _)| fault).filter(|fault| fault.links.is_some()).collect();

        let before = self.faults.len();
        self.faults.retain(|known| current.iter().any(|fault| Arc::ptr_eq(fault, &known.fault)));
        let mut has_changed = self.faults.len() != before;

        for fault in current {
            if self.faults.iter().all(|known| !Arc::ptr_eq(fault, &known.fault)) {
                self.faults.push(Impairment::new(fault, now, unix_ms));
                has_changed = true;
            }
        }
        has_changed
    }

    /// The ports whose packets a fault affects now or soon, each with the time until the last of these faults ends.
    pub(super) fn affected_senders(&self, now: Instant) -> BTreeMap<usize, Duration> {
        let ports = || 0..self.hosts.len();
        let remaining = |from: usize| {
            let affects =
                |known: &&Impairment| ports().any(|to| known.effect(&self.hosts, Link { from, to }).is_some());
            let end = self
                .faults
                .iter()
                .filter(|known| known.period.end > now)
                .filter(affects)
                .map(|known| known.period.end)
                .max()?;
            Some((from, end - now))
        };
        ports().filter_map(remaining).collect()
    }

    /// The time at which a packet arrives; `None` if it is lost.
    pub(super) fn arrival(
        &mut self,
        link: Link,
        Packet { traffic, payload }: Packet,
        now: Instant,
        rng: &mut impl Rng,
    ) -> Option<Instant> {
        if traffic == Traffic::AddressResolution {
            return Some(now);
        }

        // The delays of all active faults add up. `None` means that one of them has dropped the packet.
        let mut delay = Some(Duration::ZERO);
        for known in self.faults.iter_mut().filter(|known| known.period.contains(&now)) {
            let own_delay = match known.effect(&self.hosts, link) {
                Some(LinkEffect::Partition) => None,
                Some(LinkEffect::Loss(share)) if rng.random_bool(share) => None,
                Some(LinkEffect::Latency(latency)) => Some(rng.random_range(latency.range())),
                Some(LinkEffect::Bandwidth(rate)) => known.enqueue(link, payload, rate.get(), now),
                Some(LinkEffect::Loss(_) | LinkEffect::NoTcpHandshake) | None => continue,
            };

            known.hits.hits += 1;
            known.hits.program_hits += u64::from(traffic == Traffic::Program);
            delay = delay.zip(own_delay).map(|(sum, own)| sum + own);
        }

        let arrival = now + delay?;
        let last = self.last_arrivals.entry(link).or_insert(arrival);
        *last = arrival.max(*last);
        Some(*last)
    }

    /// The hits of each fault, by its name.
    pub(super) fn hits(&self) -> BTreeMap<String, FaultState> {
        self.faults.iter().map(|known| (Fault::label(&known.fault.name), known.hits.clone())).collect()
    }
}

impl Impairment {
    fn new(fault: &Arc<Fault>, now: Instant, unix_ms: u64) -> Self {
        let remaining = Duration::from_millis(fault.until.unwrap_or(0).saturating_sub(unix_ms));
        let remaining = remaining.min(fault.duration.unwrap_or_default());
        // The fault acts only after its lead time, in which it reaches all members.
        let period = now + remaining.saturating_sub(active_time(fault))..now + remaining;

        Self { fault: Arc::clone(fault), period, hits: FaultState::default(), busy_until: BTreeMap::new() }
    }

    fn effect(&self, hosts: &[(String, String)], link: Link) -> Option<LinkEffect> {
        let host = |index: usize| (&*hosts[index].0, &*hosts[index].1);
        let effect = self.fault.links.as_ref()?.effect(host(link.from), host(link.to));
        // On a real network, the cut direction is enough to fail a handshake.
        effect.filter(|effect| *effect != LinkEffect::NoTcpHandshake)
    }

    /// The time that a packet waits for a link with this rate, in bytes a second; `None` if the queue is full.
    fn enqueue(&mut self, link: Link, bytes: usize, rate: u64, now: Instant) -> Option<Duration> {
        let busy_until = self.busy_until.entry(link).or_insert(now);
        let ahead = busy_until.saturating_duration_since(now);
        let wait = ahead.saturating_sub(MAX_BURST);
        if wait > MAX_QUEUE_TIME {
            return None;
        }

        *busy_until = now + ahead + Duration::from_secs_f64(bytes as f64 / rate as f64);
        Some(wait)
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};
    use starling_routes::FaultBody;

    use super::*;
    use crate::fault_name;

    const A_TO_B: Link = Link { from: 0, to: 1 };
    const B_TO_A: Link = Link { from: 1, to: 0 };
    const A_TO_C: Link = Link { from: 0, to: 2 };

    /// Three hosts, with faults between the first two that act from 3 s to 13 s after `zero`.
    struct Network {
        impairments: Impairments,
        zero: Instant,
    }

    impl Network {
        fn new(effects: &[Value]) -> Self {
            let zero = Instant::now();
            let mut impairments =
                Impairments::of_hosts(["a", "b", "c"].map(|zone| (format!("{zone}-1"), zone.into())).into());

            for mut spec in effects.iter().cloned() {
                spec["between"] = json!([{"zone": "a"}, {"zone": "b"}]);
                spec["for"] = json!("10s");
                let name = fault_name(&spec, &RouteTable::default());
                let body = FaultBody { api_version: String::new(), until: Some(13_000), spec };
                impairments.faults.push(Impairment::new(&Arc::new(Fault::read(&name, &body).unwrap()), zero, 0));
            }
            Self { impairments, zero }
        }

        /// The delay of a packet of 1,000 bytes, in milliseconds.
        fn send(&mut self, link: Link, at_ms: u64, traffic: Traffic) -> Option<u128> {
            let now = self.zero + Duration::from_millis(at_ms);
            let arrival = self.impairments.arrival(link, Packet { traffic, payload: 1_000 }, now, &mut rand::rng())?;
            Some((arrival - now).as_millis())
        }
    }

    #[test]
    fn one_way_partition_cuts_one_direction_for_its_time_and_counts_programs_apart() {
        let mut network = Network::new(&[json!({"partition": true, "oneWay": true})]);

        let delays = [2_999, 3_000, 12_999, 13_000].map(|at| network.send(A_TO_B, at, Traffic::Program));
        assert_eq!(delays, [Some(0), None, None, Some(0)]);
        assert_eq!([B_TO_A, A_TO_C].map(|link| network.send(link, 5_000, Traffic::Program)), [Some(0); 2]);
        assert_eq!(network.send(A_TO_B, 5_000, Traffic::Background), None);
        assert_eq!(network.send(A_TO_B, 5_000, Traffic::AddressResolution), Some(0));

        let hits = &network.impairments.hits()["partition"];
        assert_eq!((hits.hits, hits.program_hits), (3, 2));
        assert_eq!(network.impairments.affected_senders(network.zero), [(0, Duration::from_secs(13))].into());
    }

    #[test]
    fn jitter_varies_the_latency_and_keeps_the_order() {
        let mut network = Network::new(&[json!({"latency": {"by": "80ms", "jitter": "20ms"}})]);

        let spaced: Vec<_> = (30..130).filter_map(|at| network.send(A_TO_B, at * 100, Traffic::Program)).collect();
        assert!(spaced.iter().all(|delay| (60..=100).contains(delay)), "{spaced:?}");
        assert!(spaced.iter().any(|delay| *delay < 75) && spaced.iter().any(|delay| *delay > 85));

        let burst: Vec<_> = (0..100).map(|_| network.send(B_TO_A, 5_000, Traffic::Program)).collect();
        assert!(burst.is_sorted());
    }

    #[test]
    fn bandwidth_passes_a_burst_then_queues_then_drops_and_adds_to_latency() {
        let mut network = Network::new(&[json!({"bandwidth": "400kbit"}), json!({"latency": {"by": "1s"}})]);

        let delays: Vec<_> = (0..100).filter_map(|_| network.send(A_TO_B, 5_000, Traffic::Program)).collect();
        assert_eq!(delays, [0, 0, 0, 0, 0, 0, 20, 40, 60, 80, 100].map(|wait| 1_000 + wait));
    }

    #[test]
    fn loss_has_its_share() {
        let mut network = Network::new(&[json!({"loss": 25})]);

        let lost = (0..20_000).filter(|_| network.send(A_TO_B, 5_000, Traffic::Program).is_none()).count();
        assert!((4_500..5_500).contains(&lost), "{lost}");
        assert_eq!(network.impairments.hits()["loss"].program_hits, lost as u64);
    }
}
