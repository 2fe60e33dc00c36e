//! The events of a simulation: their queue, the network that delays and drops packets, and the hash by which runs are
//! compared.

use std::cmp::Ordering;
use std::collections::{BTreeSet, BinaryHeap};
use std::net::SocketAddr;
use std::time::{Duration, Instant};

use bytes::Bytes;
use prost::Message;
use rand::RngExt;
use rand::rngs::StdRng;
use serde::Deserialize;
use starling_proto::NodeId;
use starling_proto::mesh::v1;

/// An event in the queue of the simulation.
pub(super) enum SimEvent {
    Tick(usize),
    /// A node checks its seeds.
    Seeds(usize),
    Datagram {
        from: SocketAddr,
        to: usize,
        bytes: Bytes,
    },
    // Boxed: there are many events, and most are small.
    Request(Box<InFlight<Request>>),
    Response(Box<InFlight<Response>>),
    RequestTimeout {
        node: usize,
        process: u32,
        request: u64,
    },
    /// A data connection was made or broke.
    Link {
        node: usize,
        process: u32,
        peer: usize,
        up: bool,
    },
    /// An event of the driver of the simulation.
    Driver(usize),
}

impl SimEvent {
    pub(super) const fn is_packet(&self) -> bool {
        matches!(self, Self::Datagram { .. } | Self::Request(_) | Self::Response(_))
    }

    /// The node whose process handles the event.
    pub(super) const fn node(&self) -> Option<usize> {
        match self {
            Self::Datagram { to, .. } => Some(*to),
            Self::Request(message) => Some(message.to),
            Self::Response(message) => Some(message.to),
            Self::Tick(node) | Self::Seeds(node) | Self::RequestTimeout { node, .. } | Self::Link { node, .. } => {
                Some(*node)
            }
            Self::Driver(_) => None,
        }
    }
}

/// A request or response on its way.
pub(super) struct InFlight<T> {
    pub(super) from: usize,
    pub(super) to: usize,
    /// The process of the requesting node that waits for the response.
    pub(super) process: u32,
    pub(super) request: u64,
    pub(super) message: T,
    /// The receiving node has completed the handshake.
    pub(super) accepted: bool,
}

/// A request that has no response yet.
pub(super) struct PendingRequest {
    pub(super) to: usize,
    pub(super) purpose: Purpose,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Purpose {
    /// A join with a seed.
    Seed,
    /// A join that the engine wants.
    Dial,
    Resolve,
    Ping {
        node: NodeId,
        is_suspected: bool,
    },
    Keys,
    Documents,
    Pull(crate::Pull),
    /// A one-way message.
    Message,
}

pub(super) enum Request {
    Join(Box<v1::JoinState>),
    Resolve(Vec<NodeId>),
    Ping(v1::Ping),
    Keys(v1::KeyringState),
    Documents(BTreeSet<u64>),
    Pull { owner: NodeId },
    AntiEntropy(Bytes),
}

pub(super) enum Response {
    Joined(Box<v1::JoinState>),
    Refused,
    Resolved(Vec<v1::MemberState>),
    Pong(v1::Pong),
    Keys(v1::KeyringState),
    Documents(BTreeSet<u64>),
    Pulled(Vec<v1::SignedValue>),
    /// The acknowledgement of a one-way message.
    Received,
}

impl Request {
    pub(super) fn encoded_len(&self) -> usize {
        match self {
            Self::Join(state) => state.encoded_len(),
            Self::Resolve(ids) => ids.len() * 18,
            Self::Ping(ping) => ping.encoded_len(),
            Self::Keys(state) => state.encoded_len(),
            Self::Documents(held) => held.len() * 8,
            Self::Pull { .. } => 18,
            Self::AntiEntropy(bytes) => bytes.len(),
        }
    }
}

impl Response {
    pub(super) fn encoded_len(&self) -> usize {
        match self {
            Self::Joined(state) => state.encoded_len(),
            Self::Refused => 100,
            Self::Received => 0,
            Self::Resolved(members) => members.iter().map(Message::encoded_len).sum(),
            Self::Pong(pong) => pong.encoded_len(),
            Self::Keys(state) => state.encoded_len(),
            Self::Documents(held) => held.len() * 300,
            Self::Pulled(values) => values.iter().map(Message::encoded_len).sum(),
        }
    }
}

/// Events in order of time, then of insertion.
#[derive(Debug)]
pub(super) struct Queue<T> {
    heap: BinaryHeap<Entry<T>>,
    inserted: u64,
}

#[derive(Debug)]
struct Entry<T> {
    at: Instant,
    order: u64,
    event: T,
}

impl<T> Queue<T> {
    pub(super) const fn new() -> Self {
        Self { heap: BinaryHeap::new(), inserted: 0 }
    }

    pub(super) fn push(&mut self, at: Instant, event: T) {
        self.inserted += 1;
        self.heap.push(Entry { at, order: self.inserted, event });
    }

    /// The next event, if it is due by `end`.
    pub(super) fn pop(&mut self, end: Instant) -> Option<(Instant, T)> {
        if self.heap.peek()?.at > end {
            return None;
        }
        self.heap.pop().map(|entry| (entry.at, entry.event))
    }
}

impl<T> Ord for Entry<T> {
    /// The heap returns its greatest element, which has to be the earliest event.
    fn cmp(&self, other: &Self) -> Ordering {
        (other.at, other.order).cmp(&(self.at, self.order))
    }
}

impl<T> PartialOrd for Entry<T> {
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl<T> PartialEq for Entry<T> {
    fn eq(&self, other: &Self) -> bool {
        self.cmp(other) == Ordering::Equal
    }
}

impl<T> Eq for Entry<T> {}

/// A hash (FNV-1a) over all datagrams, views and events of a run, to compare runs.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Trace(u64);

impl Trace {
    pub(super) const fn new() -> Self {
        Self(0xcbf2_9ce4_8422_2325)
    }

    pub fn add(&mut self, at: Duration, host: usize, kind: u8, bytes: &[u8]) {
        self.word(u64::try_from(at.as_nanos()).unwrap_or(u64::MAX));
        self.word(host as u64);
        self.word(u64::from(kind));
        let (words, rest) = bytes.as_chunks();
        for word in words {
            self.word(u64::from_be_bytes(*word));
        }
        for byte in rest {
            self.word(u64::from(*byte));
        }
    }

    pub const fn hash(self) -> u64 {
        self.0
    }

    const fn word(&mut self, word: u64) {
        // Whole words instead of bytes: the high bits have to be mixed into the low ones, too.
        let mixed = (self.0 ^ word).wrapping_mul(0x0000_0100_0000_01b3);
        self.0 = mixed ^ (mixed >> 29);
    }
}

/// Decides whether and when a packet arrives.
#[derive(Debug)]
pub struct Network {
    /// Minimum and maximum of the time in one direction. Packets can overtake each other.
    pub latency: [Duration; 2],
    /// Share of packets that are lost.
    pub loss: f64,
    /// Share of datagrams that arrive twice.
    pub duplicate: f64,
    /// Share of datagrams that are delayed by up to a second.
    pub late: f64,
    rules: Vec<Rule>,
}

/// Loss of packets from one group of nodes to another.
#[derive(Debug, Clone)]
pub struct Rule {
    /// Rules of one fault have the same number.
    pub id: usize,
    /// The senders that the rule applies to, as a flag for each node index; `None` for all nodes. `to` selects the
    /// receivers likewise.
    pub from: Option<Vec<bool>>,
    pub to: Option<Vec<bool>>,
    pub plane: Plane,
    /// Share of packets that are lost.
    pub loss: f64,
    /// The rule is on for this time, then off for as long, and so on.
    pub flip: Option<Duration>,
    pub since: Instant,
}

/// The ports that a packet is for.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Plane {
    /// Both ports.
    #[default]
    All,
    /// The gossip port.
    Gossip,
    /// The QUIC port.
    Quic,
}

impl Default for Network {
    fn default() -> Self {
        let latency = [Duration::from_micros(100), Duration::from_millis(2)];
        Self { latency, loss: 0.0, duplicate: 0.0, late: 0.0, rules: Vec::new() }
    }
}

impl Network {
    pub fn add(&mut self, rule: Rule) {
        self.rules.push(rule);
    }

    pub fn remove(&mut self, id: usize) {
        self.rules.retain(|rule| rule.id != id);
    }

    /// When a packet that is sent now arrives. `None` if it is lost.
    pub(super) fn deliver(
        &self,
        from: usize,
        to: usize,
        plane: Plane,
        now: Instant,
        rng: &mut StdRng,
    ) -> Option<Instant> {
        let passes = self.pass_rate(from, to, plane, now);
        if passes < 1.0 && !rng.random_bool(passes) {
            return None;
        }
        Some(now + self.latency(rng))
    }

    /// Delay of a second copy of a datagram, if there is one, and the additional delay of the datagram.
    pub(super) fn reorder(&self, rng: &mut StdRng) -> (Option<Duration>, Duration) {
        let copy = (self.duplicate > 0.0 && rng.random_bool(self.duplicate)).then(|| self.latency(rng) * 2);
        let is_late = self.late > 0.0 && rng.random_bool(self.late);
        (copy, if is_late { Duration::from_secs(1).mul_f64(rng.random_range(0.0..1.0)) } else { Duration::ZERO })
    }

    /// No packet passes from one node to the other.
    pub fn is_cut(&self, from: usize, to: usize, plane: Plane, now: Instant) -> bool {
        from != to && self.rules.iter().any(|rule| rule.pass_rate(from, to, plane, now) <= 0.0)
    }

    fn pass_rate(&self, from: usize, to: usize, plane: Plane, now: Instant) -> f64 {
        if from == to {
            return 1.0;
        }
        let passes = |rule: &Rule| rule.pass_rate(from, to, plane, now);
        (1.0 - self.loss) * self.rules.iter().map(passes).product::<f64>()
    }

    fn latency(&self, rng: &mut StdRng) -> Duration {
        let [min, max] = self.latency;
        min + max.saturating_sub(min).mul_f64(rng.random_range(0.0..1.0))
    }
}

impl Rule {
    fn pass_rate(&self, from: usize, to: usize, plane: Plane, now: Instant) -> f64 {
        let has = |nodes: &Option<Vec<bool>>, n: usize| nodes.as_ref().is_none_or(|nodes| nodes.get(n) == Some(&true));
        let applies = (self.plane == Plane::All || self.plane == plane) && has(&self.from, from) && has(&self.to, to);
        if applies && self.flip.is_none_or(|period| self.flips(period, now).is_multiple_of(2)) {
            1.0 - self.loss
        } else {
            1.0
        }
    }

    fn flips(&self, period: Duration, now: Instant) -> u128 {
        now.saturating_duration_since(self.since).as_nanos() / period.as_nanos()
    }
}

#[cfg(test)]
#[allow(clippy::disallowed_methods)]
mod tests {
    use std::time::Duration;

    use rand::SeedableRng;

    use super::*;

    #[test]
    fn events_are_ordered_by_time_then_by_insertion() {
        let start = Instant::now();
        let at = |seconds| start + Duration::from_secs(seconds);
        let mut queue = Queue::new();
        for (second, name) in [(3, "d"), (1, "a"), (2, "b"), (2, "c"), (9, "e")] {
            queue.push(at(second), name);
        }
        let names: String = std::iter::from_fn(|| queue.pop(at(5)).map(|(_, name)| name)).collect();
        assert_eq!(names, "abcd");
        assert_eq!(queue.pop(at(9)), Some((at(9), "e")));
        assert_eq!(queue.pop(at(1_000)), None);
    }

    #[test]
    fn any_change_changes_the_trace_hash() {
        let hash = |at, host, kind, bytes: &[u8]| {
            let mut trace = Trace::new();
            trace.add(Duration::from_nanos(at), host, kind, bytes);
            trace.hash()
        };
        let bytes = [7; 21];
        let original = hash(1, 2, 3, &bytes);
        assert_eq!(original, hash(1, 2, 3, &bytes));
        for other in [hash(2, 2, 3, &bytes), hash(1, 3, 3, &bytes), hash(1, 2, 4, &bytes), hash(1, 2, 3, &bytes[1..])] {
            assert_ne!(original, other);
        }
        for n in 0..bytes.len() {
            let mut changed = bytes;
            changed[n] ^= 0x80;
            assert_ne!(original, hash(1, 2, 3, &changed), "byte {n}");
        }
    }

    /// Nodes 0 and 1 receive packets of nodes 2 and 3 as the rule says.
    fn network(loss: f64, flip: Option<Duration>, since: Instant) -> Network {
        let from = Some(vec![false, false, true, true]);
        let to = Some(vec![true, true]);
        let mut network = Network::default();
        network.add(Rule { id: 1, from, to, plane: Plane::All, loss, flip, since });
        network
    }

    #[test]
    fn flipping_cut_alternates_between_on_and_off() {
        let start = Instant::now();
        let network = network(1.0, Some(Duration::from_secs(20)), start);
        let cut = |at| network.is_cut(2, 0, Plane::Gossip, start + Duration::from_secs(at));
        assert_eq!([0, 19, 20, 39, 40].map(cut), [true, true, false, false, true]);
    }

    #[test]
    fn loss_drops_the_configured_share() {
        let now = Instant::now();
        let mut network = network(0.8, None, now);
        let mut rng = StdRng::seed_from_u64(1);
        let mut arrive = |network: &Network, from, to| {
            let arrives = |_: &i32| network.deliver(from, to, Plane::Gossip, now, &mut rng).is_some();
            (0..10_000).filter(arrives).count()
        };
        assert_eq!(arrive(&network, 0, 2), 10_000);
        let arrived = arrive(&network, 2, 0);
        assert!((1_800..2_200).contains(&arrived), "{arrived}");
        network.remove(1);
        assert_eq!(arrive(&network, 2, 0), 10_000);
    }
}
