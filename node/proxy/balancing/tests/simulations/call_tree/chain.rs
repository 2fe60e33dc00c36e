use std::cmp::Reverse;
use std::collections::BinaryHeap;
use std::time::{Duration, Instant};

use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};
use starling_balancing::{DEFAULT_RETRY_PERCENT, DownstreamRetryRate, RetryBudget, Timeline};

/// Failures from second 15 on.
#[derive(Debug, Clone, Copy)]
pub struct Fault {
    /// The service, from 1.
    pub at: usize,
    /// The share of its requests that fail.
    pub share: f64,
}

/// Callers call service 1, which calls service 2, and so on. Each service is called by several nodes with separate
/// retry budgets.
#[derive(Debug, Clone)]
pub struct Chain {
    /// Services.
    pub tiers: usize,
    /// Nodes of each service, and of the callers.
    pub nodes: usize,
    /// Requests a second.
    pub rate: u64,
    /// Retries of one request.
    pub retries: u32,
    pub fault: Fault,
    /// Is what was spent below told?
    pub reports: bool,
    /// Is it known below that a request is a retry, so that it is not tried again there?
    pub tells_attempt: bool,
    /// Whole all `n` seconds, and failing for the next.
    pub flaps: Option<u64>,
    pub work_ms: u64,
}

impl Default for Chain {
    fn default() -> Self {
        Self {
            tiers: 5,
            nodes: 1,
            rate: 500,
            retries: 1,
            fault: Fault { at: usize::MAX, share: 1.0 },
            reports: true,
            tells_attempt: false,
            flaps: None,
            work_ms: 2,
        }
    }
}

const FAILS_FROM: u64 = 15;
/// Five times the window of a retry budget after the failure begins.
const SECONDS: u64 = 65;

#[derive(Debug)]
pub struct Report {
    /// Requests that the callers made in each second, and what the failing service got.
    seconds: Vec<(u64, u64)>,
    failed: u64,
    offered: u64,
}

impl Report {
    fn times(seconds: &[(u64, u64)]) -> f64 {
        let (offered, got) = seconds.iter().fold((0, 0), |sum, second| (sum.0 + second.0, sum.1 + second.1));
        got as f64 / offered as f64
    }

    /// Requests that the failing service got, as a multiple of the offered requests, from the fault on.
    pub fn whole(&self) -> f64 {
        Self::times(&self.seconds[FAILS_FROM as usize..])
    }

    /// The same in the worst of all spans of so many seconds.
    pub fn in_any(&self, seconds: usize) -> f64 {
        self.seconds.windows(seconds).map(Self::times).fold(0.0, f64::max)
    }

    /// The part of the requests that failed in the end, from the fault on.
    pub fn failed(&self) -> f64 {
        self.failed as f64 / self.offered as f64
    }
}

/// A call from a node of one service to the next service.
#[derive(Debug, Clone, Copy)]
struct Call {
    /// The service that is asked, from 1.
    service: usize,
    /// The node that asks.
    caller: usize,
    /// The node that is asked.
    node: usize,
    /// The call that it is part of.
    parent: Option<usize>,
    attempt: u32,
    /// Part of a retry further up.
    again: bool,
    began: u64,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Event {
    Arrive,
    /// A call reaches its service.
    Reach(usize),
    /// A call gets its response: whether it succeeded, and the reported retry rate.
    Answer(usize, bool, DownstreamRetryRate),
}

struct Run<'c> {
    chain: &'c Chain,
    start: Instant,
    rng: SmallRng,
    /// Indexed by tier of callers, then by node.
    budgets: Vec<Vec<RetryBudget>>,
    calls: Vec<Call>,
    events: BinaryHeap<Reverse<(u64, Event)>>,
    report: Report,
}

impl Chain {
    pub fn run(&self) -> Report {
        #[allow(clippy::disallowed_methods)]
        let start = Instant::now();
        let budget = || RetryBudget::new(Timeline::starting(start), DEFAULT_RETRY_PERCENT);
        let report = Report { seconds: vec![(0, 0); SECONDS as usize + 1], failed: 0, offered: 0 };
        let mut run = Run {
            chain: self,
            start,
            rng: SmallRng::seed_from_u64(3),
            budgets: (0..self.tiers).map(|_| (0..self.nodes).map(|_| budget()).collect()).collect(),
            calls: Vec::new(),
            events: BinaryHeap::from([Reverse((0, Event::Arrive))]),
            report,
        };
        while let Some(Reverse((now, event))) = run.events.pop() {
            match event {
                Event::Arrive if now < SECONDS * 1_000_000 => run.arrive(now),
                Event::Arrive => {}
                Event::Reach(call) => run.reach(call, now),
                Event::Answer(call, well, told) => run.answer(call, well, told, now),
            }
        }
        run.report.seconds.truncate(SECONDS as usize);
        run.report
    }

    fn failing(&self) -> usize {
        self.fault.at.min(self.tiers)
    }
}

impl Run<'_> {
    fn instant(&self, micros: u64) -> Instant {
        self.start + Duration::from_micros(micros)
    }

    fn at(&mut self, micros: u64, event: Event) {
        self.events.push(Reverse((micros, event)));
    }

    fn second(&mut self, micros: u64) -> &mut (u64, u64) {
        let last = self.report.seconds.len() - 1;
        &mut self.report.seconds[((micros / 1_000_000) as usize).min(last)]
    }

    fn arrive(&mut self, now: u64) {
        self.second(now).0 += 1;
        self.report.offered += u64::from(now >= FAILS_FROM * 1_000_000);
        let caller = self.rng.random_range(0..self.chain.nodes);
        self.call(1, caller, None, false, now);
        let pause = -(1.0 - self.rng.random::<f64>()).ln() * 1e6 / self.chain.rate as f64;
        self.at(now + pause as u64, Event::Arrive);
    }

    /// A first try.
    fn call(&mut self, service: usize, caller: usize, parent: Option<usize>, again: bool, now: u64) {
        let at = self.instant(now);
        self.budgets[service - 1][caller].on_request(at);
        self.send(Call { service, caller, node: 0, parent, attempt: 0, again, began: now }, now);
    }

    fn send(&mut self, call: Call, now: u64) {
        let node = self.rng.random_range(0..self.chain.nodes);
        self.calls.push(Call { node, ..call });
        self.at(now + 500, Event::Reach(self.calls.len() - 1));
    }

    fn reach(&mut self, id: usize, now: u64) {
        let Call { service, node, attempt, again, .. } = self.calls[id];
        if service == self.chain.failing() {
            self.second(now).1 += 1;
            if self.fails(now) {
                return self.reply(id, false, now);
            }
        }
        if service == self.chain.tiers {
            self.reply(id, true, now);
        } else {
            self.call(service + 1, node, Some(id), again || attempt > 0, now);
        }
    }

    fn fails(&mut self, now: u64) -> bool {
        let second = now / 1_000_000;
        let now = second >= FAILS_FROM && self.chain.flaps.is_none_or(|period| second / period % 2 == 1);
        now && self.rng.random::<f64>() < self.chain.fault.share
    }

    /// The service answers: with what its node spent on the one below.
    fn reply(&mut self, id: usize, well: bool, now: u64) {
        let Call { service, node, .. } = self.calls[id];
        let at = self.instant(now);
        let told =
            self.budgets.get(service).map_or_else(DownstreamRetryRate::default, |budgets| budgets[node].retry_load(at));
        self.at(now + 500 + self.chain.work_ms * 1_000, Event::Answer(id, well, told));
    }

    fn answer(&mut self, id: usize, well: bool, told: DownstreamRetryRate, now: u64) {
        let call = self.calls[id];
        let at = self.instant(now);
        let budget = &self.budgets[call.service - 1][call.caller];
        if self.chain.reports {
            budget.on_downstream_report(told, at);
        }
        let tries = call.attempt < self.chain.retries && !(self.chain.tells_attempt && call.again);
        if !well && tries && budget.withdraw(at) {
            let pause = if call.attempt == 0 { 0 } else { self.rng.random_range(25_000..250_000) };
            self.send(Call { attempt: call.attempt + 1, ..call }, now + pause);
            return;
        }
        match call.parent {
            Some(parent) => self.reply(parent, well, now),
            None => self.report.failed += u64::from(!well && call.began >= FAILS_FROM * 1_000_000),
        }
    }
}
