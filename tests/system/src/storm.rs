//! Measures retry amplification in a chain of five services while the last one fails.
//!
//! Each service has two instances with an agent each, so that a retry always finds another endpoint. Without a budget for the
//! whole chain, three attempts at each of five callers would turn one request into 243.

use std::fmt;
use std::time::{Duration, SystemTime};

use anyhow::ensure;
use serde::Serialize;

use crate::backend::{Backend, Behavior, Capacity};
use crate::goodput::testbed::{PROXY_ADDRESS, proxy_load};
use crate::{LoadPhase, MeshOfHosts, MeshPlan, print_table, wait_until};

const TIERS: usize = 5;
/// Instances per tier.
const INSTANCES: usize = 2;
/// Large enough that requests are never queued.
const CAPACITY: Capacity = Capacity { workers: 100, mean: Duration::from_millis(1) };
const WAIT_TIMEOUT: Duration = Duration::from_secs(40);
const WARM_UP: Duration = Duration::from_secs(3);
const DEADLINE: Duration = Duration::from_secs(5);
/// Requests that may reach a tier per client request.
pub const MAX_AMPLIFICATION: f64 = 1.2;

/// Options of `starling-testbed storm`.
#[derive(Debug, Clone, clap::Args)]
pub struct StormOptions {
    /// Requests per second.
    #[arg(long, default_value_t = 200, value_parser = clap::value_parser!(u32).range(1..=5_000))]
    pub rate: u32,
    /// Duration of the fault, in seconds.
    #[arg(long, default_value_t = 30, value_parser = clap::value_parser!(u64).range(1..=3_600))]
    pub seconds: u64,
    /// Print JSON.
    #[arg(long)]
    pub json: bool,
}

/// Results of one run.
#[derive(Debug, Clone, PartialEq, Serialize)]
pub struct StormReport {
    /// Fault of the last service.
    #[serde(rename = "mood")]
    pub behavior: String,
    /// The services forwarded the trace and `starling-*` headers.
    pub forwarded: bool,
    /// Requests scheduled, including the warm-up: a retry budget covers ten seconds, so its savings are spent during the fault.
    pub offered: u64,
    /// Requests without a successful response during the fault.
    pub failed: u64,
    /// Requests at each tier, per client request.
    pub load: [f64; TIERS],
}

impl StormReport {
    /// True if no tier exceeds [`MAX_AMPLIFICATION`].
    pub fn passed(&self) -> bool {
        self.load.iter().all(|load| *load <= MAX_AMPLIFICATION)
    }
}

impl fmt::Display for StormReport {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { behavior, forwarded, offered, failed, load } = self;
        let headers = if *forwarded { "passed on" } else { "not passed on" };
        write!(f, "| {behavior} | {headers} | {offered} | {failed} |")?;
        load.iter().try_for_each(|load| write!(f, " {load:.3} |"))?;
        f.write_str(if self.passed() { " ok |" } else { " load over 1.2 |" })
    }
}

const TABLE_HEADER: &str = "| the last service | headers of the call | offered | failed | tier 1 | tier 2 | tier 3 | tier 4 | tier 5 | verdict |\n\
                        | --- | --- | ---: | ---: | ---: | ---: | ---: | ---: | ---: | --- |";

/// Measures all variants and prints a table. Fails if the amplification is too high.
pub fn run(options: &StormOptions) -> anyhow::Result<()> {
    // The last service fails all requests or a third, with and without forwarded headers.
    let behaviors = [Behavior::Fail(503), Behavior::Grey(3)];
    let each = behaviors.into_iter().flat_map(|behavior| [(behavior, false), (behavior, true)]);
    let lasts = Duration::from_secs(options.seconds);
    let storms: Vec<StormReport> =
        each.map(|(behavior, forward)| measure(behavior, forward, options.rate, lasts)).collect();
    print_table(TABLE_HEADER, &storms, options.json)?;
    ensure!(storms.iter().all(StormReport::passed), "the retry amplification exceeds its limit");
    Ok(())
}

/// Measures one variant. Panics if the chain does not start.
#[track_caller]
pub fn measure(behavior: Behavior, forward: bool, rate: u32, lasts: Duration) -> StormReport {
    let (mesh, tiers) = chain(forward);
    let phase = LoadPhase { lasts: WARM_UP + lasts, rate: rate.into() };
    let before = reached(&tiers);
    let load = proxy_load(&[phase], DEADLINE, 1).start_on(mesh.host(0));

    std::thread::sleep(WARM_UP);
    let fault_began = SystemTime::now();
    tiers.last().into_iter().flatten().for_each(|backend| backend.set_behavior(behavior));

    let report = load.report();
    let after = reached(&tiers);
    StormReport {
        behavior: behavior.to_string(),
        forwarded: forward,
        offered: report.sent,
        failed: report.failed_after(fault_began),
        load: std::array::from_fn(|tier| (after[tier] - before[tier]) as f64 / report.sent.max(1) as f64),
    }
}

fn reached(tiers: &[Vec<Backend>]) -> [u64; TIERS] {
    std::array::from_fn(|tier| tiers[tier].iter().map(Backend::reached).sum())
}

/// Tier of a host, from 0. Host 0 is the client.
fn tier(host: usize) -> Option<usize> {
    host.checked_sub(1).map(|number| number / INSTANCES)
}

/// Starts the chain, and waits until a request passes through it.
fn chain(forward: bool) -> (MeshOfHosts, Vec<Vec<Backend>>) {
    let mesh = MeshPlan::new("storm", 1 + TIERS * INSTANCES).start(|number, node| {
        let next = tier(number).map_or(0, |tier| tier + 1);
        if let Some(tier) = tier(number) {
            node.service(&format!("tier-{}", tier + 1), "127.0.0.1:9000")
                .protocol("http")
                .port(80)
                .set("traceparent", "start");
        }
        if next < TIERS {
            node.listener(&PROXY_ADDRESS.to_string(), &format!("tier-{}", next + 1));
        }
    });
    let next = format!("http://{PROXY_ADDRESS}/");
    let instances = |tier: usize| (0..INSTANCES).map(move |instance| 1 + tier * INSTANCES + instance);
    let start = |tier: usize, number: usize| {
        let more: &[&str] = match (tier + 1 < TIERS, forward) {
            (true, true) => &["--next", &next, "--forward"],
            (true, false) => &["--next", &next],
            (false, _) => &[],
        };
        Backend::start_on(mesh.host(number), "127.0.0.1:9000", CAPACITY, number as u64, more)
    };
    let tiers: Vec<Vec<Backend>> =
        (0..TIERS).map(|tier| instances(tier).map(|number| start(tier, number)).collect()).collect();
    wait_until(WAIT_TIMEOUT, "every caller knows both endpoints of the next tier", || {
        (0..=(TIERS - 1) * INSTANCES).all(|host| {
            let next = tier(host).map_or(1, |tier| tier + 2);
            mesh.instances(host, &format!("tier-{next}")) == INSTANCES
        })
    });
    wait_until(WAIT_TIMEOUT, "a request passes the whole chain", || {
        mesh.host(0).run("curl", ["-sf", "--max-time", "2", &next]).status.success()
    });
    (mesh, tiers)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_tier_has_two_hosts_after_the_client() {
        let tiers: Vec<Option<usize>> = (0..=10).map(tier).collect();
        assert_eq!(tiers[..4], [None, Some(0), Some(0), Some(1)]);
        assert_eq!(tiers[10], Some(TIERS - 1));
    }

    #[test]
    fn amplification_above_the_limit_fails() {
        let load = [1.0, 1.0, 1.1, 1.15, 1.2];
        let mut storm = StormReport { behavior: "fail 503".into(), forwarded: true, offered: 10, failed: 10, load };
        assert!(storm.passed());
        assert_eq!(
            storm.to_string(),
            "| fail 503 | passed on | 10 | 10 | 1.000 | 1.000 | 1.100 | 1.150 | 1.200 | ok |"
        );
        storm.load[3] = 1.21;
        assert!(!storm.passed() && storm.to_string().ends_with("| load over 1.2 |"));
    }
}
