//! Records false positives, detection times and traffic of a simulation.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::time::Duration;

use starling_gossip::sim::Sent;
use starling_gossip::{Engine, Event, State, View};
use starling_proto::NodeId;

/// A false state of a member is no false positive for this long after the end of a partition between the two.
const PARTITION_GRACE_PERIOD: Duration = Duration::from_secs(30);

/// Compares the states that each node lists with the real states, and counts traffic and events.
pub(super) struct Recorder {
    /// All nodes, ordered by id.
    ids: Vec<(NodeId, usize)>,
    /// Listed states, at observer * nodes + subject.
    states: Vec<Option<State>>,
    /// The observer lists the subject as up, but sends it no requests. Indexed like `states`.
    avoided: Vec<bool>,
    status: Vec<NodeStatus>,
    /// No packet passes between the two. Indexed like `states`.
    partitioned: Vec<bool>,
    /// The end of the last partition between two nodes.
    partitioned_until: BTreeMap<(usize, usize), Duration>,
    /// Pairs of which the observer should list the subject as up, and does not.
    missing: usize,
    /// When `missing` became 0 for the last time.
    pub(super) converged_at: Duration,
    /// Begin or end of the last fault.
    pub(super) last_fault_at: Duration,
    pub(super) outages: Vec<Outage>,
    pub(super) faulty_nodes: BTreeMap<usize, FaultyNode>,
    pub(super) traffic: Traffic,
    pub(super) false_positives: FalsePositives,
    pub(super) counts: BTreeMap<&'static str, u64>,
    /// False positives count from this time on.
    pub(super) measured_from: Option<Duration>,
}

/// The real state of a node.
#[derive(Debug, Clone, Copy, Default)]
struct NodeStatus {
    /// The process runs since this time.
    pub(super) since: Option<Duration>,
    /// The node had a fault that may make it a false accuser and a justified suspect. Never reset.
    pub(super) faulty: bool,
    /// Index of the outage that has not ended.
    outage: Option<usize>,
}

/// The time in which a process did not run.
#[derive(Debug)]
pub(super) struct Outage {
    pub(super) at: Duration,
    pub(super) until: Option<Duration>,
    /// The node left gracefully.
    pub(super) left: bool,
    /// Observers that listed it as down or left, with the time.
    pub(super) detected: BTreeMap<usize, Duration>,
    /// Healthy nodes that listed it as up before.
    pub(super) witnesses: BTreeSet<usize>,
}

/// A node with a faulty network.
#[derive(Debug, Default)]
pub(super) struct FaultyNode {
    pub(super) since: Duration,
    pub(super) until: Option<Duration>,
    /// When no healthy node sent it requests for the first time, because it was down or flapping.
    pub(super) avoided_at: Option<Duration>,
    /// One sample each second for each healthy observer, after the first 30 s of the fault.
    pub(super) samples: u64,
    /// Samples in which the observer would send it requests.
    pub(super) routed_samples: u64,
}

/// Wrong states of nodes that ran and could be reached.
#[derive(Debug, Default)]
pub(super) struct FalsePositives {
    /// Healthy nodes that were listed as down by any node.
    pub(super) downs: u64,
    /// Those that were listed as down by a healthy node.
    pub(super) downs_at_healthy: u64,
    /// Healthy nodes that were suspected.
    pub(super) suspicions: u64,
    /// Healthy nodes to which a healthy node sent no requests though it listed them as up.
    pub(super) avoided: u64,
    /// The nodes of `downs_at_healthy`.
    pub(super) evicted: BTreeSet<usize>,
    /// Time of the first of them.
    pub(super) first: Option<Duration>,
    /// Nodes without a process that were listed as up again.
    pub(super) resurrected: u64,
}

impl Recorder {
    pub(super) fn new(ids: impl Iterator<Item = NodeId>) -> Self {
        let mut ids: Vec<_> = ids.enumerate().map(|(n, id)| (id, n)).collect();
        ids.sort_unstable();
        let nodes = ids.len();
        Self {
            ids,
            states: vec![None; nodes * nodes],
            avoided: vec![false; nodes * nodes],
            status: vec![NodeStatus::default(); nodes],
            partitioned: vec![false; nodes * nodes],
            partitioned_until: BTreeMap::new(),
            missing: 0,
            converged_at: Duration::ZERO,
            last_fault_at: Duration::ZERO,
            outages: Vec::new(),
            faulty_nodes: BTreeMap::new(),
            traffic: Traffic::default(),
            false_positives: FalsePositives::default(),
            counts: BTreeMap::new(),
            measured_from: None,
        }
    }

    const fn nodes(&self) -> usize {
        self.status.len()
    }

    /// Every node that runs lists all others that it can reach as up.
    pub(super) fn is_converged(&self) -> bool {
        self.missing == 0
    }

    pub(super) fn all_run(&self) -> bool {
        self.status.iter().all(|status| status.since.is_some())
    }

    pub(super) fn on_start(&mut self, n: usize, now: Duration) {
        let row = n * self.nodes();
        self.states[row..row + self.status.len()].fill(None);
        self.avoided[row..row + self.status.len()].fill(false);
        self.on_resume(n, now);
    }

    pub(super) fn on_resume(&mut self, n: usize, now: Duration) {
        self.status[n].since = Some(now);
        if let Some(outage) = self.status[n].outage.take() {
            self.outages[outage].until = Some(now);
        }
        self.recount(now);
    }

    /// A process ended or was suspended.
    pub(super) fn on_end(&mut self, n: usize, now: Duration) {
        self.status[n].since = None;
        self.remove_witness(n);
        if self.status[n].outage.is_none() {
            self.record_outage(n, false, now);
        }
        self.recount(now);
    }

    pub(super) fn on_leave(&mut self, n: usize, now: Duration) {
        self.status[n].since = None;
        self.remove_witness(n);
        self.record_outage(n, true, now);
        self.recount(now);
    }

    /// A node that does not run or is faulty need not detect current outages.
    fn remove_witness(&mut self, n: usize) {
        for outage in
            self.outages.iter_mut().filter(|outage| outage.until.is_none() && !outage.detected.contains_key(&n))
        {
            outage.witnesses.remove(&n);
        }
    }

    fn record_outage(&mut self, n: usize, left: bool, now: Duration) {
        let knew = |a: &usize| {
            let status = &self.status[*a];
            status.since.is_some() && !status.faulty && !self.partitioned[self.pair(*a, n)] && self.is_up(*a, n)
        };
        let witnesses = (0..self.nodes()).filter(|a| *a != n).filter(knew).collect();
        self.status[n].outage = Some(self.outages.len());
        self.outages.push(Outage { at: now, until: None, left, detected: BTreeMap::new(), witnesses });
    }

    /// A fault of a node's network began or ended. `avoid`: the others should send it no requests now.
    pub(super) fn on_fault(&mut self, n: usize, avoid: bool, now: Duration) {
        self.status[n].faulty = true;
        self.remove_witness(n);
        if avoid {
            self.faulty_nodes.entry(n).or_insert(FaultyNode { since: now, ..FaultyNode::default() });
        } else if let Some(node) = self.faulty_nodes.get_mut(&n) {
            node.until = Some(now);
        }
    }

    pub(super) fn set_partitions(&mut self, now: Duration, partitioned: impl Fn(usize, usize) -> bool) {
        for a in 0..self.nodes() {
            for b in 0..self.nodes() {
                let (pair, partitioned) = (self.pair(a, b), partitioned(a, b));
                if self.partitioned[pair] && !partitioned {
                    self.partitioned_until.insert((a, b), now);
                }
                self.partitioned[pair] = partitioned;
            }
        }
        self.recount(now);
    }

    pub(super) fn on_view(&mut self, n: usize, view: &View, now: Duration) {
        let mut members = view.members.iter().peekable();
        let mut changes = Vec::new();
        for (id, subject) in &self.ids {
            while members.next_if(|(member, _)| *member < id).is_some() {}
            let member = members.next_if(|(member, _)| *member == id).map(|(_, member)| member);
            let state = member.map(|member| member.state);
            let avoided = member.is_some_and(|member| member.flapping && member.state.is_up());
            let pair = n * self.ids.len() + subject;
            if self.states[pair] != state || self.avoided[pair] != avoided {
                changes.push((*subject, state, avoided));
            }
        }
        for (subject, state, avoided) in changes {
            self.set_avoided(n, subject, avoided, now);
            self.change(n, subject, state, now);
        }
    }

    fn change(&mut self, observer: usize, subject: usize, state: Option<State>, now: Duration) {
        let pair = self.pair(observer, subject);
        let before = std::mem::replace(&mut self.states[pair], state);
        if observer == subject || before == state {
            return;
        }
        let (was_up, up) = (before.is_some_and(State::is_up), state.is_some_and(State::is_up));
        if was_up != up && self.should_list(observer, subject) {
            self.missing = if up { self.missing.saturating_sub(1) } else { self.missing + 1 };
            if self.missing == 0 {
                self.converged_at = now;
            }
        }
        let gone = matches!(state, Some(State::Down | State::Left));
        match self.status[subject].outage {
            Some(outage) if gone => {
                self.outages[outage].detected.entry(observer).or_insert(now);
            }
            Some(_) if up && before.is_some_and(|before| !before.is_up()) => self.false_positives.resurrected += 1,
            None if gone && was_up => self.on_listed_down(observer, subject, now),
            None if state == Some(State::Suspect) && self.is_false_positive(observer, subject, now) => {
                self.false_positives.suspicions += 1;
            }
            _ => {}
        }
    }

    /// A node that runs was listed as down or left.
    fn on_listed_down(&mut self, observer: usize, subject: usize, now: Duration) {
        if self.is_false_positive(observer, subject, now) {
            self.false_positives.downs += 1;
            if !self.status[observer].faulty {
                self.false_positives.downs_at_healthy += 1;
                self.false_positives.evicted.insert(subject);
                self.false_positives.first.get_or_insert(now);
            }
        }
        self.update_avoided(subject, now);
    }

    fn set_avoided(&mut self, observer: usize, subject: usize, avoided: bool, now: Duration) {
        let pair = self.pair(observer, subject);
        let before = std::mem::replace(&mut self.avoided[pair], avoided);
        if avoided && !before {
            self.update_avoided(subject, now);
            if self.is_false_positive(observer, subject, now) && !self.status[observer].faulty {
                self.false_positives.avoided += 1;
            }
        }
    }

    /// Records the first time at which no healthy node sends requests to a faulty one.
    fn update_avoided(&mut self, subject: usize, now: Duration) {
        if self.faulty_nodes.get(&subject).is_none_or(|node| node.avoided_at.is_some()) {
            return;
        }
        let is_avoided = self.healthy().all(|a| !self.is_routed(a, subject));
        if let Some(node) = self.faulty_nodes.get_mut(&subject).filter(|_| is_avoided) {
            node.avoided_at = Some(now);
        }
    }

    /// The subject runs, is healthy and can be reached, so the observer should list it as alive.
    fn is_false_positive(&self, observer: usize, subject: usize, now: Duration) -> bool {
        let was_partitioned =
            self.partitioned_until.get(&(observer, subject)).is_some_and(|until| *until + PARTITION_GRACE_PERIOD > now);
        self.measured_from.is_some_and(|from| from <= now)
            && self.status[subject].since.is_some()
            && !self.status[subject].faulty
            && !was_partitioned
            && !self.partitioned[self.pair(observer, subject)]
    }

    /// Samples which nodes still send requests to faulty ones.
    pub(super) fn on_second(&mut self, now: Duration) {
        let witnesses: Vec<usize> = self.healthy().collect();
        let is_sampled = |node: &FaultyNode| node.until.is_none() && node.since + Duration::from_secs(30) <= now;
        let sampled: Vec<usize> =
            self.faulty_nodes.iter().filter(|(_, node)| is_sampled(node)).map(|(n, _)| *n).collect();
        for subject in sampled {
            let routed = witnesses.iter().filter(|a| self.is_routed(**a, subject)).count();
            if let Some(node) = self.faulty_nodes.get_mut(&subject) {
                node.samples += witnesses.len() as u64;
                node.routed_samples += routed as u64;
            }
        }
    }

    pub(super) fn on_event(&mut self, event: &Event) {
        let name = match event {
            Event::MemberSuspect { .. } => "events.suspect",
            Event::MemberDown { .. } => "events.down",
            Event::IdentityRenewed { .. } => "events.renewed",
            Event::GenerationRaised { .. } => "events.generation_raised",
            Event::Joined { .. } => "events.joined",
            Event::KeyInUse { .. } => "events.key_in_use",
            _ => return,
        };
        *self.counts.entry(name).or_default() += 1;
    }

    /// Adds the counters of an engine at its end.
    pub(super) fn count_engine(&mut self, engine: &Engine) {
        let counters = engine.counters();
        let mut add = |name, count| *self.counts.entry(name).or_default() += count;
        add("engine.rejected", counters.rejected.values().sum());
        add("engine.refused_joins", counters.refused.values().sum());
        add("engine.records_rejected", counters.records_rejected);
        add("engine.unsent", counters.unsent);
        add("engine.notices_dropped", counters.notices_dropped);
        add("engine.swim_errors", counters.swim_errors);
    }

    fn healthy(&self) -> impl Iterator<Item = usize> {
        (0..self.nodes()).filter(|a| self.status[*a].since.is_some() && !self.status[*a].faulty)
    }

    const fn pair(&self, observer: usize, subject: usize) -> usize {
        observer * self.nodes() + subject
    }

    fn is_up(&self, observer: usize, subject: usize) -> bool {
        self.states[self.pair(observer, subject)].is_some_and(State::is_up)
    }

    /// The observer would send requests to the subject.
    fn is_routed(&self, observer: usize, subject: usize) -> bool {
        self.is_up(observer, subject) && !self.avoided[self.pair(observer, subject)]
    }

    /// Both nodes run, and packets pass between them.
    fn should_list(&self, observer: usize, subject: usize) -> bool {
        observer != subject
            && self.status[observer].since.is_some()
            && self.status[subject].since.is_some()
            && !self.partitioned[self.pair(observer, subject)]
    }

    fn recount(&mut self, now: Duration) {
        let before = self.missing;
        let nodes = self.nodes();
        let pairs = (0..nodes).flat_map(|a| (0..nodes).map(move |b| (a, b)));
        self.missing = pairs.filter(|(a, b)| self.should_list(*a, *b) && !self.is_up(*a, *b)).count();
        if before > 0 && self.missing == 0 {
            self.converged_at = now;
        }
    }
}

/// Traffic of each second.
#[derive(Debug, Default)]
pub(super) struct Traffic {
    seconds: Vec<Second>,
    /// Datagrams that did not fit into the socket buffer of their receiver.
    pub(super) overrun: u64,
    /// Requests to reachable nodes that got no dial slot, since time zero.
    pub(super) dials_dropped: u64,
}

/// Means over all nodes for one second.
#[derive(Debug, Clone, Copy, PartialEq)]
pub(super) struct Second {
    /// Bytes of UDP payload.
    pub(super) gossip: f64,
    /// Maximum of all nodes.
    pub(super) gossip_max: f64,
    /// Bytes of requests and responses over QUIC.
    pub(super) control: f64,
    pub(super) packets: f64,
    /// Handshakes of each running node.
    pub(super) dials: f64,
}

impl Traffic {
    /// Adds a second, with what each node sent.
    pub(super) fn on_second(&mut self, nodes: impl ExactSizeIterator<Item = Sent>, running: usize) {
        let (count, mut most, mut sum) = (nodes.len().max(1) as f64, 0, Sent::default());
        for sent in nodes {
            most = most.max(sent.gossip_bytes);
            sum.gossip_bytes += sent.gossip_bytes;
            sum.control_bytes += sent.control_bytes;
            sum.datagrams += sent.datagrams;
            sum.dials += sent.dials;
            self.overrun += sent.overrun;
            self.dials_dropped += sent.dials_dropped;
        }
        self.seconds.push(Second {
            gossip: sum.gossip_bytes as f64 / count,
            gossip_max: most as f64,
            control: sum.control_bytes as f64 / count,
            packets: sum.datagrams as f64 / count,
            dials: sum.dials as f64 / running.max(1) as f64,
        });
    }

    /// The mean of a value over some seconds.
    pub(super) fn mean(&self, range: Range<usize>, of: impl Fn(&Second) -> f64) -> Option<f64> {
        let seconds = self.seconds.get(range.start..range.end.min(self.seconds.len()))?;
        (!seconds.is_empty()).then(|| seconds.iter().map(of).sum::<f64>() / seconds.len() as f64)
    }

    /// The maximum of a value from a second on.
    pub(super) fn peak(&self, from: usize, of: impl Fn(&Second) -> f64) -> Option<f64> {
        self.seconds.get(from..)?.iter().map(of).reduce(f64::max)
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use starling_gossip::State::{Alive, Down, Suspect};
    use starling_proto::NodeId;

    use super::Recorder;
    use super::*;

    fn at(seconds: u64) -> Duration {
        Duration::from_secs(seconds)
    }

    /// Four nodes that list each other as alive.
    fn recorder() -> Recorder {
        let mut recorder = Recorder::new((0..4).map(|n: u8| NodeId::from_bytes([n; 16])));
        (0..4).for_each(|n| recorder.on_start(n, at(0)));
        assert!(recorder.all_run() && !recorder.is_converged());
        for observer in 0..4 {
            (0..4).for_each(|subject| recorder.change(observer, subject, Some(Alive), at(1)));
        }
        assert!(recorder.is_converged());
        assert_eq!(recorder.converged_at, at(1));
        recorder.measured_from = Some(at(2));
        recorder
    }

    #[test]
    fn crash_is_recorded_per_witness_and_is_no_false_positive() {
        let mut recorder = recorder();
        recorder.on_end(3, at(10));
        recorder.change(0, 3, Some(Suspect), at(12));
        recorder.change(0, 3, Some(Down), at(14));
        recorder.change(1, 3, Some(Down), at(15));
        // Node 2 ends before it could detect the outage.
        recorder.on_end(2, at(16));
        let outage = &recorder.outages[0];
        assert_eq!(outage.detected.clone().into_iter().collect::<Vec<_>>(), [(0, at(14)), (1, at(15))]);
        assert_eq!(outage.witnesses.iter().copied().collect::<Vec<_>>(), [0, 1]);
        assert_eq!((recorder.false_positives.downs, recorder.false_positives.suspicions), (0, 0));
        recorder.change(0, 3, Some(Alive), at(17));
        assert_eq!(recorder.false_positives.resurrected, 1);
    }

    #[test]
    fn suspicion_of_healthy_node_is_a_false_positive() {
        let mut recorder = recorder();
        recorder.on_fault(3, true, at(5));
        recorder.change(3, 0, Some(Suspect), at(6));
        recorder.change(3, 0, Some(Down), at(7));
        let found = &recorder.false_positives;
        assert_eq!((found.suspicions, found.downs, found.downs_at_healthy, found.evicted.len()), (1, 1, 0, 0));
        recorder.change(1, 0, Some(Down), at(8));
        let found = &recorder.false_positives;
        assert_eq!((found.downs, found.downs_at_healthy, found.evicted.len(), found.first), (2, 1, 1, Some(at(8))));
        assert!(!recorder.is_converged());
        recorder.change(1, 0, Some(Alive), at(9));
        recorder.change(3, 0, Some(Alive), at(9));
        assert!(recorder.is_converged());
        assert_eq!(recorder.converged_at, at(9));
    }

    #[test]
    fn faulty_node_is_evicted_once_all_healthy_nodes_list_it_as_down() {
        let mut recorder = recorder();
        recorder.on_fault(3, true, at(5));
        recorder.change(0, 3, Some(Down), at(7));
        recorder.change(1, 3, Some(Down), at(8));
        assert_eq!(recorder.faulty_nodes[&3].avoided_at, None);
        recorder.change(2, 3, Some(Down), at(9));
        assert_eq!(recorder.faulty_nodes[&3].avoided_at, Some(at(9)));
        assert_eq!(recorder.false_positives.downs, 0);
        recorder.on_second(at(34));
        recorder.change(2, 3, Some(Alive), at(35));
        recorder.on_second(at(35));
        assert_eq!((recorder.faulty_nodes[&3].samples, recorder.faulty_nodes[&3].routed_samples), (3, 1));
    }

    #[test]
    fn down_across_a_partition_is_no_false_positive_until_grace_period_after_heal() {
        let mut recorder = recorder();
        recorder.set_partitions(at(5), |a, b| (a < 2) != (b < 2));
        recorder.change(0, 3, Some(Down), at(9));
        assert!(recorder.is_converged(), "partitioned nodes need not list each other");
        recorder.set_partitions(at(20), |_, _| false);
        assert!(!recorder.is_converged());
        recorder.change(0, 3, Some(Alive), at(22));
        assert_eq!((recorder.is_converged(), recorder.converged_at), (true, at(22)));
        recorder.change(0, 3, Some(Down), at(49));
        assert_eq!(recorder.false_positives.downs, 0);
        recorder.change(0, 3, Some(Alive), at(51));
        recorder.change(0, 3, Some(Down), at(52));
        assert_eq!(recorder.false_positives.downs, 1);
    }

    #[test]
    fn flapping_node_counts_as_evicted_though_it_is_up() {
        let mut recorder = recorder();
        recorder.on_fault(3, true, at(10));
        for (observer, second) in [(0, 12), (1, 13), (2, 14)] {
            assert_eq!(recorder.faulty_nodes[&3].avoided_at, None);
            recorder.set_avoided(observer, 3, true, at(second));
        }
        assert_eq!(recorder.faulty_nodes[&3].avoided_at, Some(at(14)));
        recorder.on_second(at(50));
        recorder.set_avoided(2, 3, false, at(50));
        recorder.on_second(at(51));
        assert_eq!((recorder.faulty_nodes[&3].samples, recorder.faulty_nodes[&3].routed_samples), (6, 1));
        assert_eq!(recorder.false_positives.avoided, 0);
        recorder.set_avoided(0, 1, true, at(52));
        assert_eq!(recorder.false_positives.avoided, 1, "a healthy one");
    }

    #[test]
    fn traffic_is_reported_per_second_as_mean_and_maximum() {
        let mut traffic = Traffic::default();
        let sent =
            |datagrams, gossip_bytes, control_bytes| Sent { datagrams, gossip_bytes, control_bytes, ..Sent::default() };
        traffic.on_second([sent(2, 200, 0), sent(1, 100, 0), sent(0, 0, 0), sent(0, 0, 40)].into_iter(), 4);
        traffic.on_second([Sent::default(); 4].into_iter(), 4);
        let first = Second { gossip: 75.0, gossip_max: 200.0, control: 10.0, packets: 0.75, dials: 0.0 };
        assert_eq!(traffic.seconds[0], first);
        assert_eq!(traffic.mean(0..2, |second| second.gossip), Some(37.5));
        assert_eq!(traffic.peak(1, |second| second.gossip), Some(0.0));
        assert_eq!(traffic.mean(5..9, |second| second.gossip), None);
    }
}
