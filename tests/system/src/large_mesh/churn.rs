//! Replaces pods of the simulated members at a steady rate, and measures how soon an agent sends requests to new ones.

use std::collections::VecDeque;
use std::fmt;
use std::net::Ipv4Addr;
use std::time::{Duration, Instant};

use rand::rngs::StdRng;
use rand::seq::IndexedRandom;
use rand::{RngExt, SeedableRng};
use serde::Serialize;
use starling_proto::NodeId;
use starling_proto::mesh::v1::{Drain, ServiceRecord};

use super::peers::{PeerPlan, Peers, TRACKED_PREFIX, pod};
use crate::usage;

/// Services with a single pod. Each moves to another node soon after a request has reached that pod.
pub(super) const TRACKED_SERVICES: u16 = 5;
/// Minimum lifetime of the pod of a tracked service.
const TRACKED_LIFETIME: Duration = Duration::from_secs(1);
/// A new pod is ready after this time, and the old one drains as long.
const STAGE_TIME: Duration = Duration::from_secs(1);
const STEP_INTERVAL: Duration = Duration::from_millis(10);
const MEMORY_SAMPLES: u32 = 4;
const FIRST_POD_IP: Ipv4Addr = Ipv4Addr::new(10, 128, 0, 0);

pub(super) fn tracked_service(number: u16) -> String {
    format!("{TRACKED_PREFIX}{number}")
}

/// Results of one rate.
#[derive(Debug, Serialize)]
pub struct ChurnReport {
    /// Pods replaced each second. Each changes four records.
    pub rate: u32,
    /// CPU time of the agent, in percent of a core.
    pub cpu_percent: f64,
    /// Resident memory of the agent after each quarter, in bytes.
    pub resident: Vec<u64>,
    /// Times from the registration of a tracked pod to its first request, sorted. For a pod without one, the time until the end.
    pub delays: Vec<Duration>,
}

impl ChurnReport {
    pub(super) const TABLE_HEADER: &str = "| pods/s | CPU, % | resident after each quarter, MB | changes | median, ms | p99, ms |\n\
        | ---: | ---: | --- | ---: | ---: | ---: |";
}

impl fmt::Display for ChurnReport {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { rate, cpu_percent, resident, delays } = self;
        let resident: Vec<_> = resident.iter().map(|bytes| (bytes / 1_000_000).to_string()).collect();
        let [median, p99] = [50, 99].map(|percent| delays[delays.len() * percent / 100].as_millis());

        write!(f, "| {rate} | {cpu_percent:.0} | {} | {} | {median} | {p99} |", resident.join(", "), delays.len())
    }
}

#[derive(Clone)]
struct Pod {
    node: NodeId,
    record: ServiceRecord,
}

pub(super) struct Churn {
    rng: StdRng,
    nodes: Vec<NodeId>,
    /// The pods that are ready, and not being replaced.
    pods: Vec<Pod>,
    /// New pods with their predecessors, and when they are ready.
    starting: VecDeque<(Instant, Pod, Pod)>,
    /// Old pods, and when they are gone.
    draining: VecDeque<(Instant, Pod)>,
    /// The pod of each tracked service, and when it was registered.
    tracked: Vec<(Instant, Pod)>,
    created: u32,
}

impl Churn {
    pub(super) fn new(plans: &[PeerPlan]) -> Self {
        let pods = plans.iter().flat_map(|plan| {
            plan.records.iter().map(|record| Pod { node: plan.identity.node_id(), record: record.clone() })
        });

        Self {
            rng: StdRng::seed_from_u64(1),
            nodes: plans.iter().map(|plan| plan.identity.node_id()).collect(),
            pods: pods.collect(),
            starting: VecDeque::new(),
            draining: VecDeque::new(),
            tracked: Vec::new(),
            created: 0,
        }
    }

    pub(super) fn start_tracked_services(&mut self, peers: &Peers) {
        for number in 0..TRACKED_SERVICES {
            let service = format!("ns/default/svc/{}", tracked_service(number));
            let first = self.create(peers, ServiceRecord { service, ..pod(0, FIRST_POD_IP, 1) });
            self.tracked.push((Instant::now(), first));
        }
    }

    /// Replaces `rate` pods a second, and measures the agent with this process id.
    pub(super) fn run(&mut self, peers: &Peers, rate: u32, duration: Duration, pid: u32) -> ChurnReport {
        let cpu_before = usage::cpu_seconds(pid);
        let began = Instant::now();
        let mut resident = Vec::new();
        let mut delays = Vec::new();
        let mut replaced = 0;

        // No requests were sent before.
        for index in 0..self.tracked.len() {
            self.move_tracked(peers, index);
        }

        for quarter in 1..=MEMORY_SAMPLES {
            while began.elapsed() < duration * quarter / MEMORY_SAMPLES {
                // A slow machine would never catch up with a running clock.
                let elapsed = began.elapsed();
                while Duration::from_secs(replaced) / rate < elapsed {
                    self.begin_replacement(peers);
                    replaced += 1;
                }
                self.advance(peers, Instant::now());
                delays.extend(self.move_reached(peers));
                std::thread::sleep(STEP_INTERVAL);
            }
            resident.push(usage::memory(pid, "VmRSS"));
        }
        let cpu_percent = 100.0 * (usage::cpu_seconds(pid) - cpu_before) / duration.as_secs_f64();

        let delay = |(since, pod): &(Instant, Pod)| {
            peers.first_request(pod.record.instance).unwrap_or_else(Instant::now) - *since
        };
        delays.extend(self.tracked.iter().map(delay));
        delays.sort_unstable();

        self.advance(peers, Instant::now() + 2 * STAGE_TIME);
        ChurnReport { rate, cpu_percent, resident, delays }
    }

    /// Registers a pod like this one on a random node.
    fn create(&mut self, peers: &Peers, mut record: ServiceRecord) -> Pod {
        self.created += 1;
        let fresh = pod(0, (u32::from(FIRST_POD_IP) + self.created).into(), 1);
        record = ServiceRecord {
            instance: self.created,
            target: fresh.target,
            labels: fresh.labels,
            pod: fresh.pod,
            ..record
        };

        let node = *self.nodes.choose(&mut self.rng).expect("there are members");
        peers.register(node, &record);
        Pod { node, record }
    }

    fn begin_replacement(&mut self, peers: &Peers) {
        let index = self.rng.random_range(0..self.pods.len());
        let old = self.pods.swap_remove(index);

        let new = self.create(peers, ServiceRecord { healthy: false, ..old.record.clone() });
        self.starting.push_back((Instant::now() + STAGE_TIME, new, old));
    }

    /// Takes the next steps of the replacements that are due by `now`.
    fn advance(&mut self, peers: &Peers, now: Instant) {
        while let Some((due, mut new, old)) = self.starting.pop_front_if(|(due, ..)| *due <= now) {
            new.record.healthy = true;
            peers.register(new.node, &new.record);
            self.pods.push(new);
            self.drain(peers, old, due);
        }

        while let Some((_, old)) = self.draining.pop_front_if(|(due, _)| *due <= now) {
            peers.withdraw(old.node, &old.record);
        }
    }

    /// Moves the tracked services whose pods have got a request. Returns how long that took.
    fn move_reached(&mut self, peers: &Peers) -> Vec<Duration> {
        let mut delays = Vec::new();
        for index in 0..self.tracked.len() {
            let (since, pod) = &self.tracked[index];
            if let Some(reached) =
                peers.first_request(pod.record.instance).filter(|_| since.elapsed() >= TRACKED_LIFETIME)
            {
                delays.push(reached - *since);
                self.move_tracked(peers, index);
            }
        }
        delays
    }

    fn move_tracked(&mut self, peers: &Peers, index: usize) {
        let (_, old) = self.tracked[index].clone();
        self.tracked[index] = (Instant::now(), self.create(peers, old.record.clone()));
        self.drain(peers, old, Instant::now());
    }

    fn drain(&mut self, peers: &Peers, mut pod: Pod, since: Instant) {
        pod.record.set_drain(Drain::Leaving);
        peers.register(pod.node, &pod.record);
        self.draining.push_back((since + STAGE_TIME, pod));
    }
}
