//! Measures goodput while backends crash, hang, slow down or fail partially, compared with `HAProxy` and Envoy.
//!
//! There are ten backends, each on its own host, and a client host. Starling has an agent on every host, with mutual TLS. The
//! other proxies run only on the client host, and use plain HTTP. The load is an open loop: latency counts from the scheduled time
//! of a request. All proxies get the same arrivals and service times from one seed, and take turns for each fault.

pub(crate) mod testbed;

use std::collections::BTreeMap;
use std::fmt;
use std::path::PathBuf;
use std::time::{Duration, Instant, SystemTime};

use anyhow::{Context, ensure};
use clap::ValueEnum;
use hdrhistogram::Histogram;
use serde::{Deserialize, Serialize};
pub use testbed::{Fault, Peer, Programs, Settings, Step, TimedStep};
use testbed::{Testbed, TestbedConfig, proxy_load};

use crate::backend::Capacity;
use crate::load::{Failure, Record, Report};
use crate::usage::{Lock, Machine};

/// Time for the load generator to start.
const START_DELAY: Duration = Duration::from_millis(700);
/// Normal load, as a share of the capacity.
const UTILIZATION: f64 = 0.6;
const BACKENDS: usize = 10;
/// Concurrent requests per backend.
const WORKERS: usize = 2;
/// A later response counts as lost.
const DEADLINE: Duration = Duration::from_secs(1);

/// Options of `starling-testbed goodput`.
#[derive(Debug, Clone, clap::Args)]
pub struct GoodputOptions {
    /// Proxies to compare.
    #[arg(long, value_enum, value_delimiter = ',', default_value = "starling,tuned,haproxy,envoy")]
    pub peers: Vec<Peer>,
    /// Faults to inject; default: all.
    #[arg(long, value_enum, value_delimiter = ',')]
    pub faults: Vec<Fault>,
    /// Requests per second, which is 60 % of the capacity of the backends. The timeouts of the other proxies assume the service
    /// time of 20 ms that results from 600; a lower rate makes the backends slower.
    #[arg(long, default_value_t = 600, value_parser = clap::value_parser!(u32).range(500..=20_000))]
    pub rate: u32,
    /// Duration of each fault, in seconds.
    #[arg(long, default_value_t = 20, value_parser = clap::value_parser!(u64).range(1..=3_600))]
    pub seconds: u64,
    /// Warm-up before each fault, in seconds.
    #[arg(long, default_value_t = 10, value_parser = clap::value_parser!(u64).range(1..=3_600))]
    pub calm: u64,
    /// Seed of arrivals and service times.
    #[arg(long, default_value_t = 1)]
    pub seed: u64,
    /// Paths of the other proxies.
    #[command(flatten)]
    pub programs: Programs,
    /// Additional configuration of Starling.
    #[command(flatten)]
    pub settings: Settings,
    /// Write all results to this file, as JSON.
    #[arg(long, value_name = "FILE")]
    pub json: Option<PathBuf>,
    /// Copy the logs and configurations of the client host to this directory.
    #[arg(long, value_name = "DIRECTORY")]
    pub keep: Option<PathBuf>,
}

/// Measures all faults and prints a Markdown table. Fails if a limit is exceeded or a proxy is not installed.
pub fn run(options: &GoodputOptions) -> anyhow::Result<()> {
    let table = options.measure_all()?;
    print!("{table}");
    ensure!(table.absent.is_empty(), "a proxy to compare with is not installed");
    ensure!(table.missed().is_empty(), "a limit is exceeded");
    Ok(())
}

impl GoodputOptions {
    /// Prints each result to standard error as soon as it is known.
    fn measure_all(&self) -> anyhow::Result<Table> {
        let plan = Plan {
            rate: f64::from(self.rate),
            times: [self.calm, self.seconds, 5].map(Duration::from_secs),
            deadline: DEADLINE,
            seed: self.seed,
            settings: self.settings.clone(),
            keep: self.keep.clone(),
        };
        let is_installed = |peer: &Peer| peer.is_starling() || self.programs.find(*peer).is_some();
        let (present, absent) = self.peers.iter().partition::<Vec<Peer>, _>(|peer| is_installed(peer));
        let faults = if self.faults.is_empty() { Fault::value_variants() } else { &self.faults };
        let mut table = Table { cells: Vec::new(), absent };
        let lock = Lock::take().context("cannot take the measurement lock")?;
        for fault in faults {
            for peer in &present {
                let figures = measure(*peer, &self.programs, *fault, &plan);
                let row = Row { fault: *fault, peer: *peer, figures };
                let Figures { said, lost_by_second, .. } = &row.figures;
                eprintln!(
                    "{fault}, {peer}: lost {} of {}, p99 {:.0} ms, load {:.3}, {:.0} % of capacity; {said:?} {lost_by_second:?}",
                    row.figures.lost(),
                    row.figures.offered,
                    row.figures.p99_ms,
                    row.figures.amplification(),
                    row.figures.of_capacity * 100.0
                );
                table.cells.push(row);
                if let Some(path) = &self.json {
                    let text = serde_json::to_vec_pretty(&table)?;
                    std::fs::write(path, text).with_context(|| path.display().to_string())?;
                }
            }
        }
        drop(lock);
        Ok(table)
    }
}

/// Parameters of one measurement.
#[derive(Debug, Clone)]
pub struct Plan {
    /// Requests per second, which is 60 % of the capacity of the backends.
    pub rate: f64,
    /// Duration of the load before, during and after the fault.
    pub times: [Duration; 3],
    /// A later response counts as lost.
    pub deadline: Duration,
    /// Seed of arrivals and service times.
    pub seed: u64,
    /// Additional configuration of Starling.
    pub settings: Settings,
    /// Directory for the logs and configurations of the client host.
    pub keep: Option<PathBuf>,
}

impl Plan {
    /// Capacity of all backends, in requests per second.
    pub fn capacity(&self) -> f64 {
        self.rate / UTILIZATION
    }

    fn config(&self, peer: Peer) -> TestbedConfig {
        let each = self.capacity() / BACKENDS as f64;
        let capacity = Capacity { workers: WORKERS, mean: Duration::from_secs_f64(WORKERS as f64 / each) };
        TestbedConfig {
            capacities: vec![capacity; BACKENDS],
            seed: self.seed,
            access_log: self.keep.is_some(),
            settings: if peer == Peer::Tuned {
                self.settings.clone().tuned(self.deadline)
            } else {
                self.settings.clone()
            },
        }
    }
}

/// Measures one fault with one proxy, on new hosts. Panics if the proxy does not reach all backends.
#[track_caller]
pub fn measure(peer: Peer, programs: &Programs, fault: Fault, plan: &Plan) -> Figures {
    let mut testbed = Testbed::start(peer, programs, &plan.config(peer));
    let machine = Machine::now();
    let (started, begin) = (Instant::now(), SystemTime::now() + START_DELAY);
    let [before, lasts, after] = plan.times;
    let lasts = lasts.max(fault.min_duration());
    let phases = fault.phases(plan.rate, plan.capacity(), [before, lasts, after]);
    let load = proxy_load(&phases, plan.deadline, plan.seed).not_before(begin).start_on(testbed.caller());
    let fault_at = started + START_DELAY + before;
    sleep_until(fault_at);
    let reached = testbed.reached();
    let mut agent_status = None;
    for (at, step) in fault.schedule(BACKENDS, lasts) {
        sleep_until(fault_at + at);
        if at == lasts && agent_status.is_none() {
            agent_status = Some(plan.keep.as_ref().and_then(|_| testbed.agent_status()));
        }
        testbed.apply(step);
    }
    let offered = load.report();
    let window = Window { from: before, lasts, deadline: plan.deadline, capacity: plan.capacity() };
    let mut figures = Figures::of(&offered, window, testbed.reached() - reached);
    figures.contended = machine.was_contended_until(&Machine::now());
    if let Some(keep) = &plan.keep {
        let fault = format!("{fault:?}").to_lowercase();
        let directory = keep.join(format!("{fault}-{peer}"));
        let kept =
            testbed.keep(&directory).and_then(|()| match agent_status.flatten().or_else(|| testbed.agent_status()) {
                Some(agent_status) => std::fs::write(directory.join("status.txt"), agent_status),
                None => Ok(()),
            });
        kept.unwrap_or_else(|error| panic!("{} was not written: {error}", directory.display()));
    }
    figures
}

pub(crate) fn sleep_until(moment: Instant) {
    std::thread::sleep(moment.saturating_duration_since(Instant::now()));
}

/// Share of requests that may always be lost.
const MIN_LOSS_LIMIT: f64 = 0.0001;
/// Variation of the goodput under overload between runs, caused by the random service times.
const TOLERANCE: f64 = 0.02;
/// Backend requests per client request.
const MAX_AMPLIFICATION: f64 = 1.2;

/// Results of one proxy, from the start of the fault to the end of the run.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub struct Figures {
    /// Requests scheduled.
    pub offered: u64,
    /// Successful responses within the deadline.
    pub good: u64,
    /// Requests without a response within the deadline.
    pub late: u64,
    /// Error responses, by status.
    pub statuses: BTreeMap<u16, u64>,
    /// Requests whose connection was refused or closed.
    pub broken: u64,
    /// Responses that belong to another request.
    pub foreign: u64,
    /// Median latency from the scheduled time, in ms. Lost requests count with the deadline.
    pub p50_ms: f64,
    /// 99th percentile of the same latencies.
    pub p99_ms: f64,
    /// 99.9th percentile of the same latencies.
    pub p999_ms: f64,
    /// 99th percentile of the successful requests, in ms.
    pub good_p99_ms: f64,
    /// Requests that reached the backends.
    pub reached: u64,
    /// Goodput during the fault, as a share of the capacity.
    pub of_capacity: f64,
    /// Lost requests in each second since the start of the fault.
    pub lost_by_second: Vec<u64>,
    /// Failures, by reason.
    pub said: BTreeMap<String, u64>,
    /// Other processes used the machine, so the results are unreliable.
    pub contended: bool,
}

/// The measured interval, and its parameters.
#[derive(Debug, Clone, Copy)]
pub struct Window {
    /// Start of the fault, since the start of the load.
    pub from: Duration,
    /// Duration of the fault.
    pub lasts: Duration,
    /// A later response counts as lost.
    pub deadline: Duration,
    /// Capacity of all backends, in requests per second.
    pub capacity: f64,
}

impl Figures {
    /// Evaluates the requests that were scheduled from the start of the fault on.
    pub fn of(offered: &Report, window: Window, reached: u64) -> Self {
        let micros = |duration: Duration| u64::try_from(duration.as_micros()).unwrap_or(u64::MAX);
        let deadline = micros(window.deadline);

        let mut figures = Self { reached, ..Self::default() };
        let mut all = Histogram::<u64>::new_with_bounds(1, deadline.max(2), 3).expect("the bounds are valid");
        let mut good = all.clone();

        for request in offered.requests.iter().filter(|request| request.at >= window.from) {
            figures.count(request, window.from);
            if request.failure.is_none() {
                all.saturating_record(micros(request.latency));
                good.saturating_record(micros(request.latency));
            } else {
                all.saturating_record(deadline);
            }
        }

        let quantile = |q: f64| all.value_at_quantile(q) as f64 / 1000.0;
        (figures.p50_ms, figures.p99_ms, figures.p999_ms) = (quantile(0.5), quantile(0.99), quantile(0.999));
        figures.good_p99_ms = good.value_at_quantile(0.99) as f64 / 1000.0;

        // Count by completion time. Otherwise a proxy could gain by queueing requests until the fault is over.
        let fault = window.from..window.from + window.lasts;
        let served =
            offered.requests.iter().filter(|request| request.failure.is_none() && fault.contains(&request.end()));
        figures.of_capacity = served.count() as f64 / (window.lasts.as_secs_f64() * window.capacity);
        figures
    }

    fn count(&mut self, request: &Record, from: Duration) {
        self.offered += 1;
        match &request.failure {
            None => self.good += 1,
            Some(Failure::Late) => self.late += 1,
            Some(Failure::Status { status, .. }) => *self.statuses.entry(*status).or_default() += 1,
            Some(Failure::Broken(_)) => self.broken += 1,
            Some(Failure::Mismatched(_)) => self.foreign += 1,
        }

        let second = usize::try_from(request.at.saturating_sub(from).as_secs()).unwrap_or(usize::MAX);
        if second >= self.lost_by_second.len() {
            self.lost_by_second.resize(second + 1, 0);
        }
        if let Some(failure) = &request.failure {
            self.lost_by_second[second] += 1;
            *self.said.entry(failure.to_string()).or_default() += 1;
        }
    }

    /// Requests without a successful response within the deadline.
    pub const fn lost(&self) -> u64 {
        self.offered - self.good
    }

    /// Lost requests, as a share of all.
    pub fn lost_share(&self) -> f64 {
        self.lost() as f64 / self.offered.max(1) as f64
    }

    /// Lost requests that did not time out.
    pub fn errors(&self) -> u64 {
        self.statuses.values().sum::<u64>() + self.broken + self.foreign
    }

    /// Backend requests per client request.
    pub fn amplification(&self) -> f64 {
        self.reached as f64 / self.offered.max(1) as f64
    }
}

/// Results of all measurements.
#[derive(Debug, Clone, Default, Serialize)]
pub struct Table {
    /// One row per fault and proxy.
    pub cells: Vec<Row>,
    /// Requested proxies that are not installed.
    pub absent: Vec<Peer>,
}

/// Results of one fault with one proxy.
#[derive(Debug, Clone, Serialize)]
pub struct Row {
    /// The injected fault.
    pub fault: Fault,
    /// The measured proxy.
    pub peer: Peer,
    /// The results.
    pub figures: Figures,
}

impl Table {
    /// The limits that Starling exceeds, by fault. The other proxies are tuned, so the defaults count only in a run without
    /// [`Peer::Tuned`], or if they mismatch responses.
    pub fn missed(&self) -> Vec<(Fault, Vec<String>)> {
        let judged = if self.cells.iter().any(|row| row.peer == Peer::Tuned) { Peer::Tuned } else { Peer::Starling };
        let ours =
            self.cells.iter().filter(|row| row.peer == judged || (row.peer.is_starling() && row.figures.foreign > 0));
        ours.map(|row| (row.fault, self.check(row))).filter(|(_, violations)| !violations.is_empty()).collect()
    }

    fn check(&self, ours: &Row) -> Vec<String> {
        let others = self.cells.iter().filter(|row| row.fault == ours.fault && !row.peer.is_starling());
        let others: Vec<&Figures> = others.map(|row| &row.figures).collect();
        violations(ours.fault, &ours.figures, &others)
    }
}

/// Formats the table in Markdown.
impl fmt::Display for Table {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(
            f,
            "| fault | peer | offered | lost | lost % | errors | late | p50 ms | p99 ms | p99.9 ms | load | verdict |"
        )?;
        writeln!(f, "| --- | --- | ---: | ---: | ---: | ---: | ---: | ---: | ---: | ---: | ---: | --- |")?;
        for row in &self.cells {
            let Row { fault, peer, figures } = row;
            let mut verdict = match peer {
                Peer::Starling | Peer::Tuned if self.check(row).is_empty() => "ok".to_owned(),
                Peer::Starling | Peer::Tuned => self.check(row).join(", "),
                Peer::Haproxy | Peer::Envoy => String::new(),
            };
            if *fault == Fault::Overload {
                let Figures { of_capacity, good_p99_ms, .. } = figures;
                let share = of_capacity * 100.0;
                verdict = format!("{share:.0} % of capacity, p99 of good {good_p99_ms:.0} ms; {verdict}");
            }
            writeln!(
                f,
                "| {fault} | {peer} | {} | {} | {:.3} | {} | {} | {:.1} | {:.1} | {:.1} | {:.3} | {}{} |",
                figures.offered,
                figures.lost(),
                figures.lost_share() * 100.0,
                figures.errors(),
                figures.late,
                figures.p50_ms,
                figures.p99_ms,
                figures.p999_ms,
                figures.amplification(),
                verdict.trim_end_matches("; "),
                if figures.contended { " (contended)" } else { "" },
            )?;
        }
        for peer in &self.absent {
            writeln!(f, "\n{peer} is not installed: it was left out.")?;
        }
        Ok(())
    }
}

/// The limits that Starling exceeds, compared with the other proxies.
///
/// Starling may lose a tenth of what the best other proxy loses, or 0.01 % if that is more. Its amplification is at most 1.2, and
/// its p99 is the lowest. Under overload, goodput replaces loss and must be within 2 % of the best; p99 then covers only
/// successful requests.
pub fn violations(fault: Fault, ours: &Figures, theirs: &[&Figures]) -> Vec<String> {
    let mut violations = Vec::new();
    let least = |of: fn(&Figures) -> f64| theirs.iter().map(|figures| of(figures)).reduce(f64::min);
    if ours.foreign > 0 {
        violations.push(format!("{} got a mismatched response", ours.foreign));
    }
    if fault == Fault::Overload {
        let best = theirs.iter().map(|figures| figures.of_capacity).fold(0.0, f64::max);
        if ours.of_capacity < best * (1.0 - TOLERANCE) {
            violations.push(format!("goodput under {:.0} %", best * 100.0));
        }
    } else {
        let limit = least(Figures::lost_share).map_or(MIN_LOSS_LIMIT, |best| (best / 10.0).max(MIN_LOSS_LIMIT));
        if ours.lost_share() > limit {
            violations.push(format!("lost over {:.3} %", limit * 100.0));
        }
    }
    if ours.amplification() > MAX_AMPLIFICATION {
        violations.push(format!("load over {MAX_AMPLIFICATION}"));
    }
    let p99 = if fault == Fault::Overload {
        |figures: &Figures| figures.good_p99_ms
    } else {
        |figures: &Figures| figures.p99_ms
    };
    if let Some(best) = least(p99)
        && p99(ours) >= best
    {
        violations.push(format!("p99 not under {best:.0} ms"));
    }
    violations
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn figures_start_at_the_fault_and_count_losses_with_the_deadline() {
        let record = Record::from_millis;
        let mut records = vec![record(500, 900, Some(Failure::Late))];
        records.extend((0..990).map(|n| record(1_000 + n, 10, None)));
        records.extend(vec![record(2_000, 1_000, Some(Failure::Late)); 4]);
        records.extend(vec![record(2_100, 5, Some(Failure::Status { status: 503, error_code: None })); 3]);
        records.extend([
            record(2_200, 1, Some(Failure::Broken("refused".into()))),
            record(2_300, 1, Some(Failure::Mismatched("/7".into()))),
            record(4_000, 20, None),
        ]);
        let window = Window {
            from: Duration::from_secs(1),
            lasts: Duration::from_secs(2),
            deadline: Duration::from_secs(1),
            capacity: 1000.0,
        };
        let figures = Figures::of(&Report::new(SystemTime::now(), records), window, 1200);
        assert_eq!((figures.offered, figures.good, figures.lost(), figures.late), (1000, 991, 9, 4));
        assert_eq!((figures.errors(), figures.broken, figures.foreign), (5, 1, 1));
        assert_eq!(figures.statuses, [(503, 3)].into());
        assert_eq!((figures.said["503"], figures.said["no response in time"]), (3, 4));
        assert_eq!(figures.lost_by_second, [0, 9, 0, 0]);
        assert!((figures.lost_share() - 0.009).abs() < 1e-9 && (figures.amplification() - 1.2).abs() < 1e-9);
        assert!((figures.of_capacity - 0.495).abs() < 1e-9, "{}", figures.of_capacity);
        assert!((figures.p50_ms - 10.0).abs() < 0.02, "{}", figures.p50_ms);
        assert!((figures.good_p99_ms - 10.0).abs() < 0.02, "{}", figures.good_p99_ms);
        assert!((figures.p99_ms - 10.0).abs() < 20.0 && figures.p999_ms > 999.0, "{figures:?}");
    }

    #[test]
    fn empty_load_gives_zero_figures() {
        let window =
            Window { from: Duration::ZERO, lasts: Duration::from_secs(1), deadline: Duration::ZERO, capacity: 1.0 };
        let figures = Figures::of(&Report::new(SystemTime::now(), Vec::new()), window, 0);
        assert_eq!((figures.offered, figures.lost()), (0, 0));
        assert!(figures.lost_share() == 0.0 && figures.amplification() == 0.0);
    }

    fn row(fault: Fault, peer: Peer, lost: u64) -> Row {
        let figures = Figures {
            offered: 10_000,
            good: 10_000 - lost,
            late: lost,
            reached: 10_500,
            p99_ms: 80.0,
            ..Figures::default()
        };
        Row { fault, peer, figures }
    }

    #[test]
    fn table_shows_losses_violations_and_missing_proxies() {
        let mut table = Table {
            cells: vec![row(Fault::Crash, Peer::Starling, 30), row(Fault::Crash, Peer::Haproxy, 200)],
            absent: vec![Peer::Envoy],
        };
        table.cells[0].figures.p99_ms = 70.0;
        let text = table.to_string();
        let row =
            "| 3 of 10 crash | Starling | 10000 | 30 | 0.300 | 0 | 30 | 0.0 | 70.0 | 0.0 | 1.050 | lost over 0.200 % |";
        assert!(text.contains(row), "{text}");
        assert!(text.contains("Envoy is not installed"), "{text}");
        assert_eq!(table.missed(), [(Fault::Crash, vec!["lost over 0.200 %".to_owned()])]);
        table.cells[0].figures.good = 9_990;
        assert!(table.missed().is_empty() && table.to_string().contains("| 1.050 | ok |"), "{table}");
    }

    #[test]
    fn overload_row_shows_share_of_capacity() {
        let mut one = row(Fault::Overload, Peer::Haproxy, 5_000);
        one.figures.of_capacity = 0.875;
        one.figures.good_p99_ms = 90.0;
        one.figures.contended = true;
        let text = Table { cells: vec![one], absent: Vec::new() }.to_string();
        assert!(text.contains("| 88 % of capacity, p99 of good 90 ms (contended) |"), "{text}");
    }

    fn figures(lost: u64, reached: u64, p99_ms: f64) -> Figures {
        Figures { offered: 100_000, good: 100_000 - lost, late: lost, reached, p99_ms, ..Figures::default() }
    }

    #[test]
    fn loss_limit_is_a_tenth_of_the_best_or_the_minimum() {
        let (haproxy, envoy) = (figures(2_000, 110_000, 90.0), figures(1_000, 110_000, 80.0));
        let check = |lost| violations(Fault::Crash, &figures(lost, 100_000, 70.0), &[&haproxy, &envoy]);
        assert_eq!(check(100), [] as [&str; 0]);
        assert_eq!(check(101), ["lost over 0.100 %"]);
        let none = figures(0, 100_000, 80.0);
        let check = |lost| violations(Fault::Crash, &figures(lost, 100_000, 70.0), &[&none]);
        assert_eq!(check(10), [] as [&str; 0]);
        assert_eq!(check(11), ["lost over 0.010 %"]);
    }

    #[test]
    fn amplification_p99_and_mismatched_responses_are_checked() {
        let theirs = figures(0, 100_000, 80.0);
        let check = |ours: Figures| violations(Fault::Hang, &ours, &[&theirs]);
        assert_eq!(check(figures(0, 120_000, 79.0)), [] as [&str; 0]);
        assert_eq!(check(figures(0, 120_001, 80.0)), ["load over 1.2", "p99 not under 80 ms"]);
        assert_eq!(check(Figures { foreign: 1, ..figures(1, 0, 1.0) }), ["1 got a mismatched response"]);
        assert_eq!(violations(Fault::Hang, &figures(0, 0, 1e6), &[]), [] as [&str; 0], "alone");
    }

    #[test]
    fn overload_is_judged_by_goodput() {
        let share = |of_capacity| Figures { of_capacity, good_p99_ms: 50.0, ..figures(40_000, 60_000, 1000.0) };
        let theirs = Figures { good_p99_ms: 60.0, ..share(0.9) };
        assert_eq!(violations(Fault::Overload, &share(0.885), &[&theirs]), [] as [&str; 0]);
        assert_eq!(violations(Fault::Overload, &share(0.88), &[&theirs]), ["goodput under 90 %"]);
        let theirs = Figures { good_p99_ms: 50.0, ..share(0.9) };
        assert_eq!(violations(Fault::Overload, &share(0.9), &[&theirs]), ["p99 not under 50 ms"]);
    }
}
