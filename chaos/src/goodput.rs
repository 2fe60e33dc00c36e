//! Measures goodput while backends crash, hang, slow down or fail partially, compared with `HAProxy` and Envoy.
//!
//! There are ten backends, each on its own host, and a client host. Starling has an agent on every host, with mutual TLS. The
//! other proxies run only on the client host, and use plain HTTP. The load is an open loop: latency counts from the scheduled time
//! of a request. All proxies get the same arrivals and service times from one seed, and take turns for each fault.

mod fault;
mod report;
pub(crate) mod testbed;

use std::path::PathBuf;
use std::time::{Duration, Instant, SystemTime};

use anyhow::{Context, ensure};
use clap::ValueEnum;

use crate::backend::Capacity;
use crate::offer::{OfferReport, start_offer};
use crate::usage::{Lock, Machine};
pub use fault::{Fault, Step, TimedStep};
pub use report::{Figures, Row, Table, Window, violations};
use testbed::{PROXY_ADDRESS, Testbed, TestbedConfig};
pub use testbed::{Peer, Programs, Settings};

/// Time for the load generator to start.
const START_DELAY: Duration = Duration::from_millis(700);
/// Normal load, as a share of the capacity.
const UTILIZATION: f64 = 0.6;
const BACKENDS: usize = 10;
/// Concurrent requests per backend.
const WORKERS: usize = 2;
/// A later response counts as lost.
const DEADLINE: Duration = Duration::from_secs(1);

/// Options of `starling-chaos goodput`.
#[derive(Debug, Clone, clap::Args)]
pub struct GoodputOptions {
    /// Proxies to compare.
    #[arg(long, value_enum, value_delimiter = ',', default_value = "starling,haproxy,envoy")]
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
            seed: self.seed,
            settings: self.settings.clone(),
            keep: self.keep.clone(),
        };
        let is_installed = |peer: &Peer| *peer == Peer::Starling || self.programs.find(*peer).is_some();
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

    fn config(&self) -> TestbedConfig {
        let each = self.capacity() / BACKENDS as f64;
        let capacity = Capacity { workers: WORKERS, mean: Duration::from_secs_f64(WORKERS as f64 / each) };
        TestbedConfig {
            capacities: vec![capacity; BACKENDS],
            deadline: DEADLINE,
            seed: self.seed,
            access_log: self.keep.is_some(),
            settings: self.settings.clone(),
        }
    }
}

/// Measures one fault with one proxy, on new hosts. Panics if the proxy does not reach all backends.
#[track_caller]
pub fn measure(peer: Peer, programs: &Programs, fault: Fault, plan: &Plan) -> Figures {
    let mut testbed = Testbed::start(peer, programs, &plan.config());
    let machine = Machine::now();
    let (started, begin) = (Instant::now(), SystemTime::now() + START_DELAY);
    let [before, lasts, after] = plan.times;
    let lasts = lasts.max(fault.min_duration());
    let phases = fault.phases(plan.rate, plan.capacity(), [before, lasts, after]);
    let load = start_offer(testbed.caller(), &PROXY_ADDRESS.to_string(), &phases, DEADLINE, plan.seed, Some(begin));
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
    let offered: OfferReport = load.read();
    let window = Window { from: before, lasts, deadline: DEADLINE, capacity: plan.capacity() };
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
