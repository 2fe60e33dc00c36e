//! One run of a scenario: schedules its faults, and applies them to the simulated mesh.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use rand::rngs::StdRng;
use rand::seq::SliceRandom;
use rand::{RngExt, SeedableRng};
use starling_gossip::sim::{Plane, Rule, Step, World, peer};
use starling_gossip::{Backoff, Input, Lifeguard, Seeds};
use starling_proto::Generation;

use super::changes::{Changes, SAMPLE_INTERVAL};
use super::recorder::Recorder;
use super::scenario::{Dials, Direction, EngineSettings, Fault, FaultKind, Scenario};

/// Unix seconds at the start of a run.
const EPOCH: i64 = 1_800_000_000;
/// Bytes of a credential: a certificate, a key and two signatures.
const CREDENTIAL_SIZE: usize = 800;
/// A process that leaves ends after this time, as `node` does by default.
const LEAVE_TIMEOUT: Duration = Duration::from_secs(2);
/// CPU time that a starved process needs for a datagram or a timer.
const STEP_TIME: Duration = Duration::from_micros(100);

/// One run of a scenario: the simulated mesh and its measurements.
pub(super) struct Run<'a> {
    scenario: &'a Scenario,
    pub(super) world: World,
    pub(super) recorder: Recorder,
    pub(super) changes: Changes,
    /// Scheduled events, at the numbers that the world returns.
    events: Vec<RunEvent>,
    throttles: BTreeMap<(usize, usize), Throttle>,
    /// Seconds by which the clock of each node is ahead.
    clock_offsets: Vec<i64>,
}

#[derive(Debug, Clone)]
pub(super) enum RunEvent {
    Start(usize),
    Fault(Action),
    /// A node with a [`Throttle`] is blocked or released.
    Throttle {
        node: usize,
        fault: usize,
        running: bool,
    },
    /// A process that left ends.
    Exit {
        node: usize,
        process: u32,
    },
    Second,
    /// Checks which nodes have the registered services.
    SampleChanges,
}

/// A process that is blocked again and again.
#[derive(Debug, Clone, Copy)]
struct Throttle {
    /// Only its packets are blocked.
    stalls: bool,
    /// Minimum and maximum of the time for which it is blocked, and for which it runs.
    spans: [(Duration, Duration); 2],
}

impl<'a> Run<'a> {
    /// The nodes of a scenario, none of them started.
    pub(super) fn new(scenario: &'a Scenario, engine: &EngineSettings, seed: u64) -> Self {
        let mut world = World::new(seed);
        let (settings, network) = (&mut world.settings, &scenario.network);
        settings.credential_size = CREDENTIAL_SIZE;
        settings.accept_time = network.accept.0;
        settings.member_limit = engine.member_limit.unwrap_or(settings.member_limit);
        settings.checks_signatures = engine.checks_signatures.unwrap_or(true);
        if let Some([least, most]) = engine.suspicion {
            (settings.timings.suspicion_min, settings.timings.suspicion_max) = (least.0, most.0);
        }
        if engine.lifeguard == Some(false) {
            settings.lifeguard = Lifeguard::Off;
        }
        world.network.latency = network.latency.map(|span| span.0);
        (world.network.loss, world.network.duplicate) = (network.loss, network.duplicate);
        world.network.late = network.late;
        for n in 0..scenario.nodes {
            world.add_stopped(&format!("n{n}"), n);
        }
        world.views = Some(Vec::new());
        let recorder = Recorder::new(world.nodes.iter().map(|node| node.id));
        let clock_offsets = vec![0; scenario.nodes];
        Self {
            scenario,
            world,
            recorder,
            changes: Changes::default(),
            events: Vec::new(),
            throttles: BTreeMap::new(),
            clock_offsets,
        }
    }

    /// Time since the start of the run.
    pub(super) fn now(&self) -> Duration {
        self.world.now - self.world.start
    }

    pub(super) fn schedule(&mut self, at: Duration, event: RunEvent) {
        self.world.schedule_driver(self.world.start + at, self.events.len());
        self.events.push(event);
    }

    /// Handles the next event. `false` if there is none until `end`.
    fn step(&mut self, end: Duration) -> bool {
        let step = self.world.step(self.world.start + end);
        if let Step::Driver(event) = step {
            self.on_event(self.events[event].clone());
        }
        self.record_views();
        step != Step::End
    }

    fn record_views(&mut self) {
        let now = self.now();
        for (n, view) in self.world.views.iter_mut().flat_map(|views| views.drain(..)) {
            self.recorder.on_view(n, &view, now);
        }
    }

    fn on_event(&mut self, event: RunEvent) {
        match event {
            RunEvent::Start(n) => self.start(n),
            RunEvent::Fault(action) => self.apply(&action),
            RunEvent::Throttle { node, fault, running } => self.on_throttle(node, fault, running),
            RunEvent::Exit { node, process } => {
                if self.world.nodes[node].process == process {
                    self.end(node);
                }
            }
            RunEvent::SampleChanges => {
                self.changes.sample(&self.world);
                if self.changes.is_spreading() {
                    self.schedule(self.now() + SAMPLE_INTERVAL, RunEvent::SampleChanges);
                }
            }
            RunEvent::Second => {
                let running = self.world.nodes.iter().filter(|node| node.up).count();
                let sent = self.world.nodes.iter_mut().map(|node| std::mem::take(&mut node.sent));
                self.recorder.traffic.on_second(sent, running);
                self.recorder.on_second(self.now());
                self.record_events();
                self.schedule(self.now() + Duration::from_secs(1), RunEvent::Second);
            }
        }
    }

    fn record_events(&mut self) {
        for node in &mut self.world.nodes {
            node.events.drain(..).for_each(|(_, event)| self.recorder.on_event(&event));
            node.refused.clear();
        }
    }

    /// Starts the process of a node as `node` does, with what is on its disk.
    pub(super) fn start(&mut self, n: usize) {
        let Scenario { seeds, dials, network, .. } = self.scenario;
        let now = self.now();
        let snapshot = self.world.nodes[n].snapshot.as_ref();
        let persisted = snapshot.map_or(0, |snapshot| snapshot.generation.0.saturating_add(1));
        let clock = EPOCH + now.as_secs().cast_signed() + self.clock_offsets[n];
        let generation = Generation(u32::try_from(clock.max(0)).unwrap_or(u32::MAX).max(persisted));
        let dialed = (0..*seeds).filter(|seed| {
            let own = *dials == Dials::All || n < *seeds || n % seeds == *seed;
            own && *seed != n
        });
        let members = snapshot.iter().flat_map(|snapshot| &snapshot.members);
        let members = members.filter_map(|member| self.world.node_at(member.address.quic()));
        let seeds = Seeds::new(dialed, members, Backoff::default(), self.world.now);
        self.world.start(n, generation, seeds);
        self.recorder.on_start(n, now);
        if network.links > 0 {
            self.world.connect_data_links(n, network.links);
            self.update_paths();
        }
    }

    /// Ends the process of a node.
    pub(super) fn end(&mut self, n: usize) {
        if self.world.nodes[n].up {
            self.recorder.count_engine(&self.world.nodes[n].engine);
        }
        self.world.kill(n);
        self.recorder.on_end(n, self.now());
    }

    pub(super) fn finish(&mut self) {
        self.record_events();
        for node in self.world.nodes.iter().filter(|node| node.up) {
            self.recorder.count_engine(&node.engine);
        }
    }

    /// Exchanges the join states of all nodes.
    pub(super) fn join_all(&mut self) {
        let nodes = 0..self.world.nodes.len();
        let states: Vec<_> = nodes.clone().map(|n| self.world.nodes[n].engine.join_state(None)).collect();
        for n in nodes {
            let others = self.world.nodes.iter().zip(&states).enumerate().filter(|(other, _)| *other != n);
            let joins: Vec<_> = others
                .map(|(_, (node, state))| Input::Joined { peer: peer(&node.name), state: state.clone() })
                .collect();

            self.world.input_all(n, joins);
            self.record_views();
        }
    }

    pub(super) fn run_to(&mut self, end: Duration) {
        while self.step(end) {}
    }

    /// Runs until all nodes list each other as up.
    pub(super) fn run_until_converged(&mut self, end: Duration) -> Option<Duration> {
        while !(self.recorder.all_run() && self.recorder.is_converged()) {
            if !self.step(end) {
                return None;
            }
        }
        Some(self.now())
    }

    fn apply(&mut self, action: &Action) {
        self.world.trace.add(self.now(), action.id, 4, &[action.phase as u8]);
        match (&action.fault, action.phase) {
            (_, Phase::Flip) => {}
            (FaultKind::Register, _) => return self.register(&action.nodes),
            (FaultKind::Loss { .. } | FaultKind::Cut { .. }, Phase::Begin) => {
                let rules = rules(action, self.world.nodes.len(), self.world.now);
                for rule in rules {
                    self.world.network.add(rule);
                }
            }
            (FaultKind::Loss { .. } | FaultKind::Cut { .. }, Phase::End) => self.world.network.remove(action.id),
            _ => action.nodes.iter().for_each(|node| self.apply_to(*node, action)),
        }
        self.mark(action);
        self.update_paths();
    }

    fn register(&mut self, nodes: &[usize]) {
        if !self.changes.is_spreading() {
            self.schedule(self.now() + SAMPLE_INTERVAL, RunEvent::SampleChanges);
        }

        for node in nodes {
            self.changes.register(&mut self.world, *node);
        }
    }

    fn apply_to(&mut self, n: usize, action: &Action) {
        let now = self.now();
        match (&action.fault, action.phase) {
            (FaultKind::Crash { .. }, Phase::Begin) => self.end(n),
            (FaultKind::Crash { fresh }, _) => {
                if *fresh {
                    self.world.nodes[n].snapshot = None;
                }
                self.start(n);
            }
            (FaultKind::Suspend, Phase::Begin) => {
                self.world.suspend(n);
                self.recorder.on_end(n, now);
            }
            (FaultKind::Suspend, _) => {
                self.recorder.on_resume(n, now);
                self.world.resume(n);
            }
            (FaultKind::Starve { blocked, works } | FaultKind::Stall { blocked, works }, Phase::Begin) => {
                let stalls = matches!(action.fault, FaultKind::Stall { .. });
                let spans = [*blocked, *works].map(|[least, most]| (least.0, most.0));
                self.throttles.insert((n, action.id), Throttle { stalls, spans });
                self.on_throttle(n, action.id, false);
            }
            (FaultKind::Starve { .. } | FaultKind::Stall { .. }, _) => _ = self.throttles.remove(&(n, action.id)),
            (FaultKind::Clock { by }, Phase::Begin) => self.clock_offsets[n] += by,
            (FaultKind::Clock { by }, _) => self.clock_offsets[n] -= by,
            (FaultKind::Leave, Phase::Begin) => {
                self.recorder.on_leave(n, now);
                self.world.input(n, Input::Leave { reason: "scenario".to_owned() });
                let process = self.world.nodes[n].process;
                self.schedule(now + LEAVE_TIMEOUT, RunEvent::Exit { node: n, process });
            }
            (FaultKind::Leave, _) => self.start(n),
            (FaultKind::Loss { .. } | FaultKind::Cut { .. } | FaultKind::Register, _) => {}
        }
    }

    /// Tells the recorder which nodes no longer count as healthy. After a plain cut both sides still do.
    fn mark(&mut self, action: &Action) {
        let faulty = match &action.fault {
            FaultKind::Cut { way, plane, flip } => *plane == Plane::All && (*way != Direction::Both || flip.is_some()),
            FaultKind::Loss { .. } | FaultKind::Starve { .. } | FaultKind::Stall { .. } | FaultKind::Suspend => true,
            FaultKind::Crash { .. } | FaultKind::Clock { .. } | FaultKind::Leave | FaultKind::Register => false,
        };
        let avoid = matches!(action.fault, FaultKind::Loss { .. } | FaultKind::Cut { .. });
        if faulty {
            for node in &action.nodes {
                self.recorder.on_fault(*node, avoid && action.phase != Phase::End, self.now());
            }
        }
        if action.phase != Phase::Flip {
            self.recorder.last_fault_at = self.now();
        }
    }

    /// Blocks or releases a node, and schedules the next change.
    fn on_throttle(&mut self, n: usize, fault: usize, running: bool) {
        let throttle = self.throttles.get(&(n, fault)).copied();
        let node = &mut self.world.nodes[n];
        let lasts = throttle.map(|Throttle { spans, .. }| {
            let (least, most) = spans[usize::from(running)];
            least + most.saturating_sub(least).mul_f64(node.rng.random_range(0.0..1.0))
        });
        if throttle.map_or(node.stalled, |throttle| throttle.stalls) {
            self.world.stall(n, throttle.is_some() && !running);
        } else if running {
            let steps = lasts.map_or(u128::MAX, |lasts| lasts.as_nanos() / STEP_TIME.as_nanos());
            self.world.unpause(n, usize::try_from(steps).unwrap_or(usize::MAX));
        } else if throttle.is_some() {
            self.world.pause(n);
        }
        if let Some(lasts) = lasts {
            self.schedule(self.now() + lasts, RunEvent::Throttle { node: n, fault, running: !running });
        }
    }

    /// After a change of paths or processes.
    fn update_paths(&mut self) {
        let (now, network) = (self.world.now, &self.world.network);
        self.recorder.set_partitions(now - self.world.start, |from, to| {
            let cut = |plane| network.is_cut(from, to, plane, now) || network.is_cut(to, from, plane, now);
            cut(Plane::Gossip) && cut(Plane::Quic)
        });
        self.world.update_data_links();
    }
}

/// The rules of a fault for the packets that enter or leave its nodes.
fn rules(action: &Action, nodes: usize, since: Instant) -> Vec<Rule> {
    let inside: Vec<bool> = (0..nodes).map(|n| action.nodes.contains(&n)).collect();
    let outside = inside.iter().map(|inside| !inside).collect();
    let rule = |from, to, loss| Rule { id: action.id, from, to, plane: Plane::All, loss, flip: None, since };
    match &action.fault {
        FaultKind::Loss { ingress, egress } => {
            vec![rule(None, Some(inside.clone()), *ingress), rule(Some(inside), None, *egress)]
        }
        FaultKind::Cut { way, plane, flip } => {
            let (inside, outside) = (Some(inside), Some(outside));
            let mut rules = Vec::new();
            if *way != Direction::Out {
                rules.push(rule(outside.clone(), inside.clone(), 1.0));
            }
            if *way != Direction::In {
                rules.push(rule(inside, outside, 1.0));
            }
            rules.into_iter().map(|rule| Rule { plane: *plane, flip: flip.map(|flip| flip.0), ..rule }).collect()
        }
        _ => Vec::new(),
    }
}

/// The begin or end of a fault.
#[derive(Debug, Clone, PartialEq)]
pub(super) struct Action {
    pub(super) at: Duration,
    /// Identifies the occurrence of the fault.
    pub(super) id: usize,
    pub(super) fault: FaultKind,
    pub(super) nodes: Vec<usize>,
    phase: Phase,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Phase {
    Begin,
    /// A cut with `flip` goes on or off.
    Flip,
    End,
}

/// The faults of a scenario, from its time zero on. The affected nodes depend on the seed alone, so that two engines can
/// be compared under the same faults.
pub(super) fn plan(scenario: &Scenario, seed: u64) -> Vec<Action> {
    let mut rng = StdRng::seed_from_u64(seed ^ 0x7761_7468_6572);
    let mut pool: Vec<usize> = (scenario.seeds..scenario.nodes).collect();
    pool.shuffle(&mut rng);
    let mut actions = Vec::new();
    for fault in &scenario.faults {
        let count = count(fault, scenario.nodes).max(1);
        // Other nodes each time, as long as there are enough.
        let wanted = if fault.nodes.is_some() { 0 } else { (count * fault.times).min(pool.len() / count * count) };
        let picked = pool.split_off(pool.len() - wanted);
        for time in 0..fault.times {
            let next = || picked.iter().cycle().skip(time * count % wanted.max(1)).take(count.min(wanted)).copied();
            let nodes = fault.nodes.clone().unwrap_or_else(|| next().collect());
            occur(fault, time, &nodes, scenario.length.0, &mut actions);
        }
    }
    actions
}

fn count(fault: &Fault, nodes: usize) -> usize {
    let share = fault.share.map(|share| (share.clamp(0.0, 1.0) * nodes as f64).ceil());
    #[allow(clippy::cast_possible_truncation, clippy::cast_sign_loss)]
    let share = share.map(|share| share as usize);
    fault.count.or(share).unwrap_or_default()
}

fn occur(fault: &Fault, time: usize, nodes: &[usize], length: Duration, actions: &mut Vec<Action>) {
    let every = fault.every.map_or(Duration::ZERO, |every| every.0);
    let begin = fault.at.0 + every * u32::try_from(time).unwrap_or(u32::MAX);
    let end = fault.lasts.map(|lasts| begin + lasts.0);
    let id = actions.len();
    let mut push = |at, phase| {
        actions.push(Action { at, id, fault: fault.does.clone(), nodes: nodes.to_vec(), phase });
    };
    push(begin, Phase::Begin);
    if let FaultKind::Cut { flip: Some(flip), .. } = &fault.does {
        let mut at = begin + flip.0;
        while at < end.unwrap_or(length) {
            push(at, Phase::Flip);
            at += flip.0;
        }
    }
    if let Some(end) = end {
        push(end, Phase::End);
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use starling_gossip::sim::Network;

    use super::*;

    #[test]
    fn cut_applies_to_its_direction_and_plane_only() {
        let now = Instant::now();
        for (way, plane, expected) in [
            (Direction::Both, Plane::All, [true, true, true, true]),
            (Direction::In, Plane::All, [false, false, true, true]),
            (Direction::Out, Plane::Gossip, [true, false, false, false]),
        ] {
            let fault = FaultKind::Cut { way, plane, flip: None };
            let action = Action { at: Duration::ZERO, id: 1, fault, nodes: vec![0, 1], phase: Phase::Begin };
            let mut network = Network::default();
            for rule in rules(&action, 4, now) {
                network.add(rule);
            }
            let cut = |from, to, plane| network.is_cut(from, to, plane, now);
            let found = [(0, 2, Plane::Gossip), (0, 2, Plane::Quic), (2, 0, Plane::Gossip), (3, 1, Plane::Quic)];
            assert_eq!(found.map(|(from, to, plane)| cut(from, to, plane)), expected, "{way:?}");
            assert!(!cut(0, 1, Plane::Gossip) && !cut(2, 3, Plane::Gossip) && !cut(0, 0, Plane::Gossip));
        }
    }

    fn planned(faults: &str, seed: u64) -> Vec<Action> {
        let text = format!("about = 'x'\nnodes = 20\nseeds = 2\nlength = '100s'\n{faults}");
        plan(&Scenario::try_new(&text, None).unwrap(), seed)
    }

    #[test]
    fn repeated_fault_picks_other_hosts_and_never_a_seed() {
        let faults = "[[fault]]\ndoes = 'suspend'\ncount = 3\nat = '1s'\nfor = '5s'\nevery = '10s'\ntimes = 4";
        let actions = planned(faults, 1);
        let begin = |action: &&Action| action.phase == Phase::Begin;
        let affected: Vec<usize> = actions.iter().filter(begin).flat_map(|action| action.nodes.clone()).collect();
        assert_eq!((affected.len(), affected.iter().collect::<BTreeSet<_>>().len()), (12, 12));
        assert!(affected.iter().all(|node| (2..20).contains(node)), "{affected:?}");
        let times: Vec<u64> = actions.iter().map(|action| action.at.as_secs()).collect();
        assert_eq!(times, [1, 6, 11, 16, 21, 26, 31, 36]);
        assert_eq!(actions, planned(faults, 1));
        assert_ne!(actions, planned(faults, 2));
    }

    #[test]
    fn repeated_fault_reuses_hosts_when_there_are_too_few() {
        let actions = planned("[[fault]]\ndoes = 'suspend'\ncount = 10\nevery = '1s'\ntimes = 3", 1);
        assert_eq!(actions.iter().map(|action| action.nodes.len()).collect::<Vec<_>>(), [10, 10, 10]);
        assert_eq!(actions[0].nodes, actions[1].nodes);
    }

    #[test]
    fn share_is_rounded_up_and_flipping_cut_toggles_until_its_end() {
        let fault = "[[fault]]\ndoes = { cut = { way = 'in', flip = '20s' } }\nshare = 0.01\nat = '5s'\nfor = '50s'";
        let found: Vec<_> = planned(fault, 1).iter().map(|action| (action.at.as_secs(), action.phase)).collect();
        assert_eq!(found, [(5, Phase::Begin), (25, Phase::Flip), (45, Phase::Flip), (55, Phase::End)]);
        assert_eq!(planned(fault, 1)[0].nodes.len(), 1);
    }
}
