//! Runs scenarios in a simulated mesh of hundreds of nodes, and measures them.
//!
//! A [`Scenario`] is read from a file. [`simulate`] runs it and returns a [`Report`]. The same scenario and seed give the same
//! trace. [`starling_gossip::sim`] says what is simulated.

mod changes;
mod recorder;
mod run;
mod scenario;

use std::collections::BTreeMap;
use std::time::Duration;
use std::{fmt, fs};

use recorder::{Outage, Recorder};
use run::{Run, RunEvent, plan};
use serde::Serialize;

pub use scenario::{Bound, Dials, Direction, EngineSettings, Fault, FaultKind, Network, Scenario, Span};
pub use starling_gossip::sim::Plane;

/// Time limit for the initial joins.
const JOIN_TIMEOUT: Duration = Duration::from_mins(5);
/// Outages shorter than this need not be detected.
const MIN_DETECTED_OUTAGE: Duration = Duration::from_secs(15);
/// The figures `end.*` cover the last seconds of a run.
const END_SECONDS: usize = 10;
const SECOND: Duration = Duration::from_secs(1);

struct RunResult {
    samples: Samples,
    trace: u64,
    cost: BTreeMap<String, f64>,
}

/// Runs a scenario with consecutive seeds, and checks its bounds.
#[must_use]
pub fn simulate(name: &str, scenario: &Scenario, seed: u64) -> Report {
    let runs = || (seed..).take(usize::try_from(scenario.runs).unwrap_or(usize::MAX));
    let (mut samples, mut traces, mut cost) = (Samples::default(), Vec::new(), BTreeMap::new());
    for seed in runs() {
        let result = run(scenario, &scenario.engine, seed);
        traces.push(format!("{:016x}", result.trace));
        samples.merge(result.samples);
        if cost.is_empty() {
            cost = result.cost;
        }
    }
    let mut figures = samples.figures();
    if let Some(baseline) = &scenario.baseline {
        let mut other = Samples::default();
        for seed in runs() {
            other.merge(run(scenario, baseline, seed).samples);
        }
        compare(&mut figures, &other.figures());
    }
    let mut report = Report {
        scenario: name.to_owned(),
        nodes: scenario.nodes,
        seed,
        runs: scenario.runs,
        traces,
        figures,
        cost,
        bounds: Vec::new(),
    };
    report.bounds = scenario.bounds.iter().map(|bound| report.verdict(bound)).collect();
    report
}

/// Adds the factor by which false positives are fewer than in the baseline.
fn compare(figures: &mut BTreeMap<String, Option<f64>>, baseline: &BTreeMap<String, Option<f64>>) {
    for name in ["wrong.downs", "wrong.downs_at_healthy"] {
        let (Some(Some(ours)), Some(Some(theirs))) = (figures.get(name).copied(), baseline.get(name).copied()) else {
            continue;
        };
        figures.insert(format!("{name}.times_fewer"), Some(theirs / ours.max(1.0)));
    }
    figures.extend(baseline.iter().map(|(name, value)| (format!("baseline.{name}"), *value)));
}

fn run(scenario: &Scenario, engine: &EngineSettings, seed: u64) -> RunResult {
    let mut run = Run::new(scenario, engine, seed);
    let nodes = u32::try_from(scenario.nodes).unwrap_or(u32::MAX);
    run.schedule(SECOND, RunEvent::Second);
    for n in 0..nodes {
        run.schedule(scenario.start_over.0 * n / nodes, RunEvent::Start(n as usize));
    }
    let mut samples = Samples::default();
    let mut zero = Duration::ZERO;
    if scenario.acquainted {
        run.run_to(scenario.start_over.0);
        run.join_all();
    }
    if scenario.joined {
        let joined = run.run_until_converged(JOIN_TIMEOUT);
        samples.worst("join_s", joined.map(|took| took.as_secs_f64()));
        zero = ceil(run.now()) + scenario.quiet.0;
    }
    let idle = ceil(zero.saturating_sub(scenario.quiet.0 / 2));
    run.run_to(idle);
    let before = cpu_time();
    run.run_to(zero);
    let cost = since(before, scenario.nodes, zero.saturating_sub(idle));
    run.recorder.measured_from = Some(zero);
    run.recorder.traffic.dials_dropped = 0;
    let actions = plan(scenario, seed);
    let last_end = actions.iter().map(|action| action.at).max().unwrap_or_default();
    for mut action in actions {
        action.at += zero;
        run.schedule(action.at, RunEvent::Fault(action));
    }
    let end = zero + scenario.length.0;
    run.run_to(end);
    if last_end > scenario.length.0 {
        samples.sum("faults_not_played", 1.0);
    }
    run.finish();
    measure(&run.recorder, &mut samples, [idle, zero, end]);
    measure_nodes(&run, scenario.seeds, &mut samples);
    RunResult { samples, trace: run.world.trace.hash(), cost }
}

/// Rounds up to a full second.
fn ceil(time: Duration) -> Duration {
    Duration::from_secs(time.as_secs() + u64::from(time.subsec_nanos() > 0))
}

/// Collects the figures of a run. Its idle time began at `idle`, its faults at `zero`.
fn measure(recorder: &Recorder, samples: &mut Samples, [idle, zero, end]: [Duration; 3]) {
    let converged =
        recorder.is_converged().then(|| recorder.converged_at.saturating_sub(recorder.last_fault_at).as_secs_f64());
    samples.worst("settle_s", converged);
    measure_outages(recorder, samples, end);
    measure_faulty_nodes(recorder, samples);
    let wrong = &recorder.false_positives;
    samples.sum("wrong.downs", wrong.downs as f64);
    samples.sum("wrong.downs_at_healthy", wrong.downs_at_healthy as f64);
    samples.sum("wrong.evicted", wrong.evicted.len() as f64);
    samples.sum("wrong.suspicions", wrong.suspicions as f64);
    samples.sum("wrong.risen", wrong.resurrected as f64);
    samples.sum("wrong.asides", wrong.avoided as f64);
    if let Some(first) = wrong.first {
        samples.worst("wrong.first_s", Some(first.saturating_sub(zero).as_secs_f64()));
    }
    let traffic = &recorder.traffic;
    let [idle, zero, end] = [idle, zero, end].map(|at| usize::try_from(at.as_secs()).unwrap_or(usize::MAX));
    for (name, of) in [
        ("bytes.gossip", (|second| second.gossip) as fn(&recorder::Second) -> f64),
        ("bytes.gossip_of_one", |second| second.gossip_max),
        ("bytes.control", |second| second.control),
        ("packets", |second| second.packets),
        ("dials", |second| second.dials),
    ] {
        if idle < zero {
            samples.worst(&format!("idle.{name}"), traffic.mean(idle..zero, of));
        }
        samples.worst(&format!("peak.{name}"), traffic.peak(zero, of));
        samples.worst(&format!("join_peak.{name}"), traffic.peak(0, of));
        samples.worst(&format!("mean.{name}"), traffic.mean(zero..usize::MAX, of));
        samples.worst(&format!("end.{name}"), traffic.mean(end.saturating_sub(END_SECONDS)..end, of));
    }
    samples.sum("datagrams_overrun", traffic.overrun as f64);
    samples.sum("dials_dropped", traffic.dials_dropped as f64);
    for (name, count) in &recorder.counts {
        samples.sum(name, *count as f64);
    }
}

fn measure_nodes(run: &Run<'_>, seeds: usize, samples: &mut Samples) {
    for (n, node) in run.world.nodes.iter().enumerate() {
        samples.worst("renewals_of_one", Some(node.engine.identity().rejoin.into()));
        if n >= seeds {
            samples.worst("full_states_of_one", Some(node.full_states as f64));
        }
    }

    for [all_but_one, all] in run.changes.delays() {
        samples.spread("change.all_but_one_s", [all_but_one]);
        samples.spread("change.all_s", [all]);
    }
}

fn measure_outages(recorder: &Recorder, samples: &mut Samples, end: Duration) {
    let (mut undetected, mut outages) = (0, 0);
    for outage in &recorder.outages {
        let detected = detected(outage);
        let until = outage.until.unwrap_or(end);
        outages += 1;
        let kind = if outage.left { "leave" } else { "crash" };
        if until.saturating_sub(outage.at) >= MIN_DETECTED_OUTAGE {
            let delay =
                |at: &Option<Duration>| at.map_or(f64::INFINITY, |at| at.saturating_sub(outage.at).as_secs_f64());
            samples.spread(&format!("{kind}.known_s"), detected.iter().map(delay));
            undetected += detected.iter().filter(|at| at.is_none_or(|at| at > until)).count();
        }
        let mut times: Vec<Duration> = detected.into_iter().flatten().collect();
        times.sort_unstable();
        let (Some(first), Some(last)) = (times.first().copied(), times.last().copied()) else { continue };
        samples.spread(&format!("{kind}.first_s"), [first.saturating_sub(outage.at).as_secs_f64()]);
        samples.spread(&format!("{kind}.all_s"), [last.saturating_sub(outage.at).as_secs_f64()]);
        samples.spread(&format!("{kind}.spread_s"), times.iter().map(|at| at.saturating_sub(first).as_secs_f64()));
    }
    if outages > 0 {
        samples.sum("crash.deaths", f64::from(outages));
        samples.sum("crash.unlisted", undetected as f64);
    }
}

/// Time at which each witness listed the node as down or left.
fn detected(outage: &Outage) -> Vec<Option<Duration>> {
    outage.witnesses.iter().map(|witness| outage.detected.get(witness).copied()).collect()
}

fn measure_faulty_nodes(recorder: &Recorder, samples: &mut Samples) {
    for node in recorder.faulty_nodes.values() {
        samples.worst("faulty.out_s", node.avoided_at.map(|at| at.saturating_sub(node.since).as_secs_f64()));
        if node.samples > 0 {
            samples.spread("faulty.routed_to_after_30s", [node.routed_samples as f64 / node.samples as f64]);
        }
    }
}

/// CPU time of this process; `None` if `/proc` does not have it.
fn cpu_time() -> Option<Duration> {
    let text = fs::read_to_string("/proc/self/schedstat").ok()?;
    text.split_whitespace().next()?.parse().ok().map(Duration::from_nanos)
}

/// CPU use per node since `before`, in percent of a core over `span` of virtual time, and memory per node.
fn since(before: Option<Duration>, nodes: usize, span: Duration) -> BTreeMap<String, f64> {
    let resident = starling_launcher::memory(std::process::id(), "status", "VmRSS") as f64 / f64::from(1 << 20);
    let mut cost = BTreeMap::from([("cost.mib_a_node".to_owned(), resident / nodes as f64)]);
    if let (Some(before), Some(now)) = (before, cpu_time())
        && !span.is_zero()
    {
        let share = now.saturating_sub(before).as_secs_f64() / span.as_secs_f64() / nodes as f64;
        cost.insert("cost.cpu_percent_of_a_core".to_owned(), share * 100.0);
    }
    cost
}

/// Results of a scenario.
#[derive(Debug, Clone, Serialize)]
pub struct Report {
    /// Name of the scenario.
    pub scenario: String,
    /// Number of nodes.
    pub nodes: usize,
    /// The seed of the first run.
    pub seed: u64,
    /// Number of runs.
    pub runs: u64,
    /// Hash of all packets, views and events of each run.
    pub traces: Vec<String>,
    /// Figures by name. `null` means that the event never happened.
    pub figures: BTreeMap<String, Option<f64>>,
    /// CPU time and memory of the engines and the simulator. These are not reproducible.
    pub cost: BTreeMap<String, f64>,
    /// Result of each bound.
    pub bounds: Vec<Verdict>,
}

/// Result of checking one bound.
#[derive(Debug, Clone, Serialize)]
pub struct Verdict {
    /// Name of the figure.
    pub figure: String,
    /// Measured value.
    pub value: Option<f64>,
    /// The bound as text.
    pub bound: String,
    /// True if the bound holds.
    pub good: bool,
}

impl Report {
    /// True if all bounds hold.
    #[must_use]
    pub fn passed(&self) -> bool {
        self.bounds.iter().all(|verdict| verdict.good)
    }

    fn verdict(&self, bound: &Bound) -> Verdict {
        let cost = self.cost.get(&bound.figure).copied();
        let value = self.figures.get(&bound.figure).copied().flatten().or(cost);
        let most = bound.most.map(|most| (value.is_some_and(|value| value <= most), format!("at most {most}")));
        let least = bound.least.map(|least| (value.is_some_and(|value| value >= least), format!("at least {least}")));
        let parts: Vec<_> = most.into_iter().chain(least).collect();
        Verdict {
            figure: bound.figure.clone(),
            value,
            bound: parts.iter().map(|(_, words)| words.as_str()).collect::<Vec<_>>().join(", "),
            good: parts.iter().all(|(good, _)| *good),
        }
    }
}

impl fmt::Display for Report {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { scenario, nodes, seed, runs, traces, .. } = self;
        writeln!(f, "{scenario}: {nodes} nodes, seed {seed}, {runs} runs, trace {}", traces.join(" "))?;
        for (name, value) in &self.figures {
            writeln!(f, "  {name:<44} {:>12}", Figure(*value))?;
        }
        for (name, value) in &self.cost {
            writeln!(f, "  {name:<44} {:>12}", Figure(Some(*value)))?;
        }
        for Verdict { figure, value, bound, good } in &self.bounds {
            let verdict = if *good { "ok" } else { "MISSED" };
            writeln!(f, "{figure:<46} {:>12}   {bound:<22} {verdict}", Figure(*value))?;
        }
        Ok(())
    }
}

struct Figure(Option<f64>);

impl fmt::Display for Figure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let text = match self.0 {
            None => "never".to_owned(),
            Some(value) if value.fract() == 0.0 => format!("{value:.0}"),
            Some(value) => format!("{value:.3}"),
        };
        f.pad(&text)
    }
}

/// Measurements, aggregated over runs.
#[derive(Debug, Default)]
struct Samples {
    /// Reported as percentiles.
    spreads: BTreeMap<String, Vec<f64>>,
    /// Summed over the runs.
    sums: BTreeMap<String, f64>,
    /// Maximum of the runs; `None` if any run has `None`.
    worst: BTreeMap<String, Option<f64>>,
}

impl Samples {
    fn spread(&mut self, name: &str, values: impl IntoIterator<Item = f64>) {
        self.spreads.entry(name.to_owned()).or_default().extend(values);
    }

    fn sum(&mut self, name: &str, value: f64) {
        *self.sums.entry(name.to_owned()).or_default() += value;
    }

    fn worst(&mut self, name: &str, value: Option<f64>) {
        let entry = self.worst.entry(name.to_owned()).or_insert(value);
        *entry = entry.zip(value).map(|(one, other)| one.max(other));
    }

    fn merge(&mut self, other: Self) {
        for (name, values) in other.spreads {
            self.spread(&name, values);
        }
        for (name, value) in other.sums {
            self.sum(&name, value);
        }
        for (name, value) in other.worst {
            self.worst(&name, value);
        }
    }

    fn figures(&self) -> BTreeMap<String, Option<f64>> {
        let mut figures = self.worst.clone();
        figures.extend(self.sums.iter().map(|(name, value)| (name.clone(), Some(*value))));
        for (name, values) in &self.spreads {
            let mut sorted = values.clone();
            sorted.sort_by(f64::total_cmp);
            for (what, permille) in [("p50", 500), ("p99", 990), ("p999", 999), ("max", 1_000)] {
                figures.insert(format!("{name}.{what}"), percentile(&sorted, permille));
            }
            figures.insert(format!("{name}.count"), Some(sorted.len() as f64));
        }
        figures
    }
}

/// Percentile by the nearest-rank method.
fn percentile(sorted: &[f64], permille: usize) -> Option<f64> {
    sorted.get((sorted.len() * permille).div_ceil(1_000).max(1) - 1).copied().filter(|value| value.is_finite())
}
