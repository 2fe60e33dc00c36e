//! A simulated instance: workers serve requests in order of arrival, callers give up at their deadline, and a limit
//! comes first.

use std::cmp::Reverse;
use std::collections::{BinaryHeap, VecDeque};
use std::time::{Duration, Instant};

use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};

use super::controls::Control;

/// Nine of ten requests take a millisecond, one takes a second.
pub const BIMODAL: Work = Work::Bimodal { fast: 0.001, slow: 1.0, percent: 10 };

/// Some point in time.
#[allow(clippy::disallowed_methods)]
pub fn epoch() -> Instant {
    Instant::now()
}

/// Distribution of the service time, in seconds.
#[derive(Debug, Clone, Copy)]
pub enum Work {
    Fixed(f64),
    Exponential(f64),
    /// Fast ones, and so many of a hundred that take long.
    Bimodal {
        fast: f64,
        slow: f64,
        percent: u32,
    },
    /// Evenly between the two.
    Even(f64, f64),
}

impl Work {
    pub fn mean(self) -> f64 {
        match self {
            Self::Fixed(mean) | Self::Exponential(mean) => mean,
            Self::Bimodal { fast, slow, percent } => {
                let slow_part = f64::from(percent) / 100.0;
                fast * (1.0 - slow_part) + slow * slow_part
            }
            Self::Even(low, high) => f64::midpoint(low, high),
        }
    }

    fn draw(self, rng: &mut SmallRng) -> f64 {
        match self {
            Self::Fixed(mean) => mean,
            Self::Exponential(mean) => exponential(rng) * mean,
            Self::Bimodal { fast, slow, percent } => {
                if rng.random_range(0..100) < percent {
                    slow
                } else {
                    fast
                }
            }
            Self::Even(low, high) => rng.random_range(low..high),
        }
    }
}

/// Repeated bursts of requests.
#[derive(Debug, Clone, Copy)]
pub struct Bursts {
    pub size: u32,
    pub every: f64,
}

/// Parameters from this second on.
#[derive(Debug, Clone, Copy)]
pub struct Phase {
    pub from: f64,
    /// Requests a second, at random moments.
    pub rate: f64,
    pub workers: usize,
    pub work: Work,
}

#[derive(Debug, Clone)]
pub struct Scenario {
    pub phases: Vec<Phase>,
    pub bursts: Option<Bursts>,
    /// Requests arrive at equal intervals instead of at random.
    pub is_even: bool,
    pub deadline: f64,
    pub seconds: f64,
    /// Start of the measurement.
    pub counted_from: f64,
    pub seed: u64,
}

impl Scenario {
    /// A number of workers, under a load that is a share of their capacity.
    pub fn steady(workers: usize, work: Work, load: f64, seconds: f64) -> Self {
        let rate = workers as f64 / work.mean() * load;
        let phases = vec![Phase { from: 0.0, rate, workers, work }];
        Self { phases, bursts: None, is_even: false, deadline: 1.0, seconds, counted_from: 0.0, seed: 1 }
    }

    fn phase(&self, at: f64) -> &Phase {
        self.phases.iter().rfind(|phase| phase.from <= at).expect("the first begins at 0")
    }
}

#[derive(Debug, Default)]
pub struct Report {
    pub offered: u64,
    pub shed: u64,
    pub in_time: u64,
    pub given_up: u64,
    /// How long those took that were answered in time, seconds, sorted.
    pub latencies: Vec<f64>,
    /// Seconds that were counted.
    pub counted: f64,
    /// Timely responses in each second, and the limit at its end.
    pub seconds: Vec<(u32, u32)>,
}

impl Report {
    /// Answered in time, a second.
    pub fn goodput(&self) -> f64 {
        self.in_time as f64 / self.counted
    }

    pub fn quantile(&self, q: f64) -> f64 {
        let last = self.latencies.len().saturating_sub(1);
        self.latencies.get((last as f64 * q).round() as usize).copied().unwrap_or(f64::NAN)
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Event {
    Done(usize),
    NoRetryReason(usize),
    Arrival,
    Burst,
    Phase,
    Second,
}

struct Request<T> {
    came: f64,
    token: Option<T>,
}

pub struct Sim<'s, C: Control> {
    scenario: &'s Scenario,
    control: C,
    start: Instant,
    rng: SmallRng,
    events: BinaryHeap<Reverse<(u64, Event)>>,
    requests: Vec<Request<C::Token>>,
    waiting: VecDeque<usize>,
    busy: usize,
    report: Report,
    in_this_second: u32,
}

impl<'s, C: Control> Sim<'s, C> {
    pub fn new(scenario: &'s Scenario, control: C, start: Instant) -> Self {
        Self {
            scenario,
            control,
            start,
            rng: SmallRng::seed_from_u64(scenario.seed),
            events: BinaryHeap::new(),
            requests: Vec::new(),
            waiting: VecDeque::new(),
            busy: 0,
            report: Report { counted: scenario.seconds - scenario.counted_from, ..Report::default() },
            in_this_second: 0,
        }
    }

    pub fn run(mut self) -> Report {
        self.next_arrival(0.0);
        self.at(1.0, Event::Second);
        if let Some(bursts) = self.scenario.bursts {
            self.at(bursts.every, Event::Burst);
        }
        for phase in &self.scenario.phases {
            self.at(phase.from, Event::Phase);
        }
        while let Some(Reverse((nanos, event))) = self.events.pop() {
            let now = nanos as f64 / 1e9;
            if now >= self.scenario.seconds {
                break;
            }
            match event {
                Event::Arrival => {
                    self.arrive(now);
                    self.next_arrival(now);
                }
                Event::Burst => {
                    let bursts = self.scenario.bursts.expect("it came from there");
                    (0..bursts.size).for_each(|_| self.arrive(now));
                    self.at(now + bursts.every, Event::Burst);
                }
                Event::Done(id) => self.done(id, now),
                Event::NoRetryReason(id) => self.give_up(id, now),
                Event::Phase => self.serve(now),
                Event::Second => {
                    self.report.seconds.push((self.in_this_second, self.control.limit()));
                    self.in_this_second = 0;
                    self.at(now + 1.0, Event::Second);
                }
            }
        }
        self.report.latencies.sort_by(f64::total_cmp);
        self.report
    }

    fn at(&mut self, at: f64, event: Event) {
        self.events.push(Reverse(((at * 1e9) as u64, event)));
    }

    fn next_arrival(&mut self, now: f64) {
        let rate = self.scenario.phase(now).rate;
        if rate > 0.0 {
            let pause = if self.scenario.is_even { 1.0 } else { exponential(&mut self.rng) } / rate;
            self.at(now + pause, Event::Arrival);
        }
    }

    fn instant(&self, now: f64) -> Instant {
        self.start + Duration::from_secs_f64(now)
    }

    fn counts(&self, now: f64) -> bool {
        now >= self.scenario.counted_from
    }

    fn arrive(&mut self, now: f64) {
        let counts = u64::from(self.counts(now));
        self.report.offered += counts;
        let Some(token) = self.control.try_begin(Duration::from_secs_f64(self.scenario.deadline), self.instant(now))
        else {
            self.report.shed += counts;
            return;
        };
        let id = self.requests.len();
        self.requests.push(Request { came: now, token: Some(token) });
        self.waiting.push_back(id);
        self.at(now + self.scenario.deadline, Event::NoRetryReason(id));
        self.serve(now);
    }

    /// Workers that are free take what waits. That its caller has gone they don't know.
    fn serve(&mut self, now: f64) {
        let phase = *self.scenario.phase(now);
        while self.busy < phase.workers {
            let Some(id) = self.waiting.pop_front() else { break };
            self.busy += 1;
            let work = phase.work.draw(&mut self.rng);
            self.at(now + work, Event::Done(id));
        }
    }

    fn done(&mut self, id: usize, now: f64) {
        self.busy -= 1;
        let at = self.instant(now);
        if let Some(token) = self.requests[id].token.take() {
            self.control.on_answer(token, at);
            self.in_this_second += 1;
            let came = self.requests[id].came;
            if self.counts(came) {
                self.report.in_time += 1;
                self.report.latencies.push(now - came);
            }
        }
        self.serve(now);
    }

    fn give_up(&mut self, id: usize, now: f64) {
        let at = self.instant(now);
        if let Some(token) = self.requests[id].token.take() {
            self.control.on_cancelled(token, at);
            self.report.given_up += u64::from(self.counts(self.requests[id].came));
        }
    }
}

fn exponential(rng: &mut SmallRng) -> f64 {
    -(1.0 - rng.random::<f64>()).ln()
}
