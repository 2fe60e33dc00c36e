//! A service on hosts that fail by a schedule, and one call to it, on virtual time. The call wakes only at the times that its
//! steps name, and when its view of the mesh changes.

mod attempts;

use std::sync::Arc;
use std::time::{Duration, Instant};

use rand::rngs::SmallRng;
use starling_proto::{Drain, EndpointStatus};
use starling_proto::{Endpoint, ErrorCode, LinkState, PeerStatus, Priority, RouteSettings, Services};

use self::attempts::RoundEnd;
use super::{
    AttemptFailure, CallKind, CallProfile, Failover, FinalError, MeshView, OtherBackend, Recovery, Situation, Step,
    WaitFor, limits,
};
use crate::testing::{endpoint, epoch, node, rng, service};
use crate::{Cluster, Clusters, Deadline, Entry, RetryPolicy, Session, Versions, endpoint_tag};

/// Times are in milliseconds since the call began.
pub(super) type Millis = i64;

pub(super) const ALWAYS: Millis = 1_000_000;
pub(super) const OUTAGE_GRACE: Millis = 30_000;
/// Time until the catalog shows a change.
pub(super) const GOSSIP: Millis = 100;
/// Time until a connection counts as silent.
const SILENCE: Millis = 200;
/// Time until a silent node is declared down, and its connection suspended.
const DECLARED_DOWN: Millis = 3_000;
/// Time until the endpoints of a restarting node leave the catalog.
const DEPARTED: Millis = 1_000;
/// Time for which a peer counts as restarting.
const RESTARTING: Millis = 5_000;
const MAX_STEPS: usize = 2_000;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Fault {
    /// The program is down, and resets the requests that it had.
    Crash,
    /// The program responds with 503.
    Unavailable,
    /// The agent sheds load.
    Overload,
    /// The agent is away, after a drain.
    Restart,
    /// The agent is in a new process without the previous one's requests, and the program is not up yet.
    Reboot,
    /// Nothing reaches the host.
    Outage,
    /// The program fails its strict health check.
    Demotion,
    /// The host has not joined yet.
    Absence,
    /// The agent keeps running, but no longer offers the program.
    Withdrawal,
    /// The host is a gateway, and its link is down.
    LinkOutage,
}

#[derive(Debug, Clone, Copy)]
pub(super) struct Host {
    pub(super) fault: Fault,
    pub(super) from: Millis,
    pub(super) until: Millis,
    /// The time that its program needs for a request.
    pub(super) latency: Millis,
}

impl Host {
    pub(super) const HEALTHY: Self = Self::with(Fault::Crash, ALWAYS, ALWAYS);

    pub(super) const fn with(fault: Fault, from: Millis, until: Millis) -> Self {
        Self { fault, from, until, latency: 10 }
    }

    pub(super) const fn taking(self, latency: Millis) -> Self {
        Self { latency, ..self }
    }

    /// Whether it has this fault, and has had it for `age`.
    fn has(self, fault: Fault, age: Millis, time: Millis) -> bool {
        self.fault == fault && (self.from + age..self.until).contains(&time)
    }
}

#[derive(Debug, Clone)]
#[allow(clippy::struct_excessive_bools, reason = "independent facts")]
pub(super) struct Scenario {
    pub(super) hosts: Vec<Host>,
    pub(super) timeout: Option<Millis>,
    pub(super) policy: RetryPolicy,
    pub(super) can_replay: bool,
    /// `defaults.try_timeout`.
    pub(super) try_timeout: Option<Millis>,
    /// The call belongs to a session at the first host.
    pub(super) has_session: bool,
    /// The call names the first host, which must be the only one.
    pub(super) is_pinned: bool,
    /// From this time on, another backend can serve.
    pub(super) other_backend_from: Option<Millis>,
    /// From this time on, the calling node shuts down.
    pub(super) stopping_from: Millis,
    /// The programs have responded to this node before.
    pub(super) has_served: bool,
    /// When the first host has refused an earlier call.
    pub(super) first_refusal: Option<Millis>,
}

impl Scenario {
    pub(super) fn new(hosts: impl Into<Vec<Host>>) -> Self {
        Self {
            hosts: hosts.into(),
            timeout: None,
            policy: RetryPolicy::default(),
            can_replay: true,
            try_timeout: None,
            has_session: false,
            is_pinned: false,
            other_backend_from: None,
            stopping_from: ALWAYS,
            has_served: false,
            first_refusal: None,
        }
    }

    pub(super) fn run(&self, kind: CallKind, seed: u64) -> Trace {
        let began = epoch() + Duration::from_mins(1);
        let trace = Trace {
            end: End::FailedOver,
            time: 0,
            attempts: 0,
            runs: Vec::new(),
            parallel_attempts: Vec::new(),
            waits: Vec::new(),
        };
        let mut world = World { scenario: self, began, clusters: Arc::new(Clusters::new(epoch())), trace };
        world.advance(0);

        world.trace.end = world.call(kind, &mut rng(seed));
        world.trace
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum End {
    /// By the host with this number, from 1.
    Served(usize),
    Failed(ErrorCode),
    /// The client gets the 503 of a program.
    Unavailable,
    FailedOver,
}

/// The history of a call.
#[derive(Debug)]
pub(super) struct Trace {
    pub(super) end: End,
    pub(super) time: Millis,
    pub(super) attempts: usize,
    /// When programs have begun and finished to process it.
    pub(super) runs: Vec<(Millis, Millis)>,
    /// For each attempt that has started beside others, whether the hosts of all those had been silent.
    pub(super) parallel_attempts: Vec<bool>,
    /// Each wait, with the time at which it would have ended without a change.
    pub(super) waits: Vec<(WaitFor, Millis)>,
}

struct World<'s> {
    scenario: &'s Scenario,
    began: Instant,
    clusters: Arc<Clusters>,
    trace: Trace,
}

impl World<'_> {
    fn call(&mut self, kind: CallKind, rng: &mut SmallRng) -> End {
        let scenario = self.scenario;
        let timeout = scenario.timeout.map_or(RouteSettings::NO_TIMEOUT, |timeout| self.at(timeout) - self.began);
        let deadline = Deadline::undeclared(timeout, self.began);
        let session = Session::Endpoint { tag: endpoint_tag(&self.endpoint(1)), key: Some(b"user".to_vec()) };
        let call = CallProfile {
            kind,
            started: self.began,
            session: scenario.has_session.then_some(session),
            is_pinned: scenario.is_pinned,
            priority: Priority::Normal,
            failover: (self.other_backend() == OtherBackend::Usable).then_some(Failover { is_probe: false }),
            awaits_program: !kind.is_stream(),
        };

        let mut cluster = Arc::clone(self.clusters.cluster(&service("orders")).expect("a host is listed at first"));
        if scenario.has_served {
            cluster.entries().iter().for_each(|entry| entry.stats().on_response_start(1, 1));
        }
        if let Some(first_refusal) = scenario.first_refusal {
            cluster.entries()[0].stats().on_refusal(cluster.timeline.nanos(self.at(first_refusal)));
        }
        let mut recovery = Recovery::new(call, scenario.policy, self.began);
        let mut step = recovery.start(&mut self.situation(&mut cluster, deadline));
        let mut last = None;

        for _ in 0..MAX_STEPS {
            step = match step {
                Step::Attempt if deadline.is_expired(self.now()) => return End::Failed(ErrorCode::Deadline),
                Step::Attempt => {
                    let pick = match recovery.pick(&cluster, self, rng, self.now()) {
                        Ok(pick) => pick,
                        Err(error) => return End::Failed(error.code()),
                    };
                    let (endpoint, cause) = match self.round(pick, &mut recovery, &mut cluster, deadline, rng) {
                        RoundEnd::Over(end) => return end,
                        RoundEnd::Failed(endpoint, failure) => (endpoint, failure),
                    };
                    last = cause.error();

                    let can_replay = scenario.can_replay || kind.is_stream();
                    let is_link_down = scenario.hosts[node(&endpoint) - 1].has(Fault::LinkOutage, 0, self.trace.time);
                    let failure = AttemptFailure { endpoint: &endpoint.key, cause, can_replay, is_link_down };
                    recovery.on_failure(failure, &mut self.situation(&mut cluster, deadline), rng)
                }
                Step::Wait(reason, until) => {
                    assert!(until > self.now(), "a driver would spin");
                    self.trace.waits.push((reason, self.millis(until)));
                    self.sleep(self.millis(until));
                    recovery.poll(&mut self.situation(&mut cluster, deadline))
                }
                Step::FailOver => return End::FailedOver,
                Step::GiveUp(FinalError::LastFailure) => return last.map_or(End::Unavailable, End::Failed),
                Step::GiveUp(FinalError::Unreachable(_)) => return End::Failed(ErrorCode::ConnectTimeout),
                Step::GiveUp(FinalError::NoPrimary) => return End::Failed(ErrorCode::NoEndpoint),
            };
        }
        panic!("the call does not end: {:?}", self.scenario);
    }

    /// Waits until `until`, or until the view changes.
    fn sleep(&mut self, until: Millis) {
        let delays = [0, GOSSIP, SILENCE, DEPARTED, DECLARED_DOWN, RESTARTING, OUTAGE_GRACE];
        let of_hosts = self.scenario.hosts.iter().flat_map(|host| [host.from, host.until]);
        let changes = of_hosts.flat_map(|time| delays.map(|delay| time + delay)).chain([self.scenario.stopping_from]);
        self.advance(changes.filter(|time| *time > self.trace.time).fold(until, Millis::min));
    }

    fn advance(&mut self, time: Millis) {
        self.trace.time = time;

        let is_missing = |host: &Host| {
            host.has(Fault::Absence, 0, time - GOSSIP)
                || host.has(Fault::Withdrawal, 0, time - GOSSIP)
                || host.has(Fault::Restart, DEPARTED - GOSSIP, time - GOSSIP)
                || host.has(Fault::Outage, DECLARED_DOWN - GOSSIP, time - GOSSIP)
        };
        let listed = self.endpoints(|host| !is_missing(host));
        let services: Services = (!listed.is_empty()).then(|| (service("orders"), listed.into())).into_iter().collect();
        self.clusters = Arc::new(self.clusters.rebuild(&services, self.now()));
    }

    fn endpoints(&self, is_wanted: impl Fn(&Host) -> bool) -> Vec<Endpoint> {
        (1..).zip(&self.scenario.hosts).filter(|(_, host)| is_wanted(host)).map(|(n, _)| self.endpoint(n)).collect()
    }

    fn endpoint(&self, n: u8) -> Endpoint {
        let hosts = &self.scenario.hosts;
        let shows = |fault| hosts[usize::from(n) - 1].has(fault, 0, self.trace.time - GOSSIP);
        let status = EndpointStatus::READY
            .with_strict(hosts.iter().any(|host| host.fault == Fault::Demotion))
            .with_health(!shows(Fault::Demotion))
            .with_drain(if shows(Fault::Restart) { Drain::Restarting } else { Drain::No });
        Endpoint { status, ..endpoint("orders", n) }
    }

    fn situation<'s>(&'s self, cluster: &'s mut Arc<Cluster>, deadline: Deadline) -> Situation<'s, Self> {
        Situation { cluster, mesh: self, deadline, now: self.now() }
    }

    fn now(&self) -> Instant {
        self.at(self.trace.time)
    }

    fn at(&self, time: Millis) -> Instant {
        let offset = Duration::from_millis(time.unsigned_abs());
        if time < 0 { self.began.checked_sub(offset).unwrap() } else { self.began + offset }
    }

    /// Rounds up, as timers do.
    fn millis(&self, at: Instant) -> Millis {
        (at - self.began).as_nanos().div_ceil(1_000_000).try_into().unwrap()
    }
}

impl MeshView for World<'_> {
    fn clusters(&self) -> Arc<Clusters> {
        Arc::clone(&self.clusters)
    }

    fn peer(&self, endpoint: &Endpoint, _: Instant) -> PeerStatus {
        let host = self.scenario.hosts[node(endpoint) - 1];
        let time = self.trace.time;
        let follows = |event: Millis| (event..event + RESTARTING).contains(&time);

        let link = match host.fault {
            Fault::Outage if host.has(Fault::Outage, SILENCE, time) => LinkState::CutOff,
            Fault::Restart if host.has(Fault::Restart, 0, time) => LinkState::Refused,
            _ => LinkState::Usable,
        };
        PeerStatus {
            link,
            unusable_since: (link != LinkState::Usable).then(|| self.at(host.from)),
            is_silent: link == LinkState::CutOff,
            is_backing_off: link == LinkState::Refused,
            is_restarting: match host.fault {
                Fault::Restart => follows(host.from) || follows(host.until),
                Fault::Reboot => follows(host.from),
                _ => false,
            },
        }
    }

    fn connect(&self, endpoint: &Endpoint) -> bool {
        self.peer(endpoint, self.now()).link == LinkState::Usable
    }

    fn any_candidate(&self, _: Versions<'_>, mut is_wanted: impl FnMut(&Endpoint) -> bool) -> bool {
        let cluster = self.clusters.cluster(&service("orders"));
        cluster.is_some_and(|cluster| cluster.candidates().map(Entry::endpoint).any(|endpoint| is_wanted(endpoint)))
    }

    fn down_endpoint(&self, _: Versions<'_>) -> Option<Endpoint> {
        self.endpoints(|host| host.has(Fault::Outage, DECLARED_DOWN - GOSSIP, self.trace.time - GOSSIP)).pop()
    }

    fn restarted_endpoints(&self, _: Versions<'_>) -> Vec<Endpoint> {
        let is_recent = |host: &Host| self.now() < self.at(host.from) + limits::RESTART;
        self.endpoints(|host| host.has(Fault::Restart, 0, self.trace.time - GOSSIP) && is_recent(host))
    }

    fn other_backend(&self) -> OtherBackend {
        match self.scenario.other_backend_from {
            None => OtherBackend::None,
            Some(from) if self.trace.time < from => OtherBackend::Unusable,
            Some(_) => OtherBackend::Usable,
        }
    }

    fn outage_grace(&self) -> Duration {
        self.at(OUTAGE_GRACE) - self.began
    }

    fn node_started(&self) -> Instant {
        self.at(-60_000)
    }

    fn is_stopping(&self) -> bool {
        self.trace.time >= self.scenario.stopping_from
    }
}
