//! Quotas under load: a rate on five hosts, a greedy caller, hosts that fail, and an amount over a crash of all hosts.

use std::thread::sleep;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use anyhow::ensure;
use serde_json::{Value, json};
use starling_quota::max_per_second;

use crate::backend::{Backend, Capacity};
use crate::load::{Failure, OpenLoop};
use crate::{MeshOfHosts, MeshPlan, RunningLoad, wait_until};

/// Hosts that offer the service. Each is a zone, so its own requests stay on it.
const SERVERS: usize = 5;
/// A further host without a zone, whose requests go to all of them.
const CALLER: usize = SERVERS;
const CAPACITY: Capacity = Capacity { workers: 256, mean: Duration::from_millis(1) };
const WAIT_TIMEOUT: Duration = Duration::from_secs(90);
/// Ports of the listeners of the calling services `web` and `jobs`.
const WEB: u16 = 7001;
const JOBS: u16 = 7002;
/// Seconds after a failure from which the stated part of the limit must apply.
const SETTLE_SECONDS: u64 = 8;

/// Options of `starling-testbed quotas`.
#[derive(Debug, Clone, clap::Args)]
pub struct QuotasOptions {
    /// The limit, in requests per second. Three times as many are sent.
    #[arg(long, default_value_t = 1_000, value_parser = clap::value_parser!(u32).range(100..=5_000))]
    pub limit: u32,
    /// Duration of each steady load.
    #[arg(long, default_value_t = 60, value_parser = clap::value_parser!(u64).range(10..=120))]
    pub seconds: u64,
    /// Run only these cases.
    #[arg(long)]
    pub only: Option<Case>,
}

/// A group of measurements.
#[derive(Debug, Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
pub enum Case {
    /// Loads above and below a rate.
    Rate,
    /// The same from one caller, whose load balancer spreads them.
    Balanced,
    /// A caller exceeds its own limit, and another does not.
    Greedy,
    /// Hosts crash, join, restart and are cut off.
    Failures,
    /// All hosts crash while an amount is used.
    Amount,
}

struct Testbed {
    mesh: MeshOfHosts,
    backends: Vec<Backend>,
    limit: u32,
    seconds: u64,
    misses: usize,
}

/// Prints a table. Fails if a figure misses its limit.
pub fn run(options: &QuotasOptions) -> anyhow::Result<()> {
    let mut testbed = Testbed::start(options);
    println!("| case | result | |\n| --- | --- | --- |");
    let is_chosen = |case| options.only.is_none_or(|only| only == case);
    let distributions: [(_, _, &[u32]); 4] = [
        (Case::Rate, "equal parts", &[20; 5]),
        (Case::Rate, "one host", &[100]),
        (Case::Rate, "skewed", &[44, 22, 15, 11, 8]),
        (Case::Balanced, "one caller's load balancer", &[0, 0, 0, 0, 0, 100]),
    ];
    for (_, name, percents) in distributions.into_iter().filter(|(case, ..)| is_chosen(*case)) {
        testbed.above_the_limit(name, percents);
        testbed.below_the_limit(name, percents);
    }
    if is_chosen(Case::Greedy) {
        testbed.greedy_caller();
    }
    if is_chosen(Case::Failures) {
        testbed.failures("Majority", 1.0, 1.4);
        testbed.failures("Share", 0.8, 1.0);
    }
    if is_chosen(Case::Amount) {
        testbed.amount();
    }
    ensure!(testbed.misses == 0, "{} figures miss their limit", testbed.misses);
    Ok(())
}

/// The requests of several loads.
struct Requests {
    /// Times of the responses with status 200 and of all others, in Unix seconds.
    admitted: Vec<f64>,
    refused: Vec<f64>,
    /// Requests that failed with another status than 429.
    failed: u64,
    start: f64,
}

impl Requests {
    fn of(loads: impl IntoIterator<Item = RunningLoad>) -> Self {
        let mut all = Self { admitted: Vec::new(), refused: Vec::new(), failed: 0, start: f64::MAX };
        for report in loads.into_iter().map(RunningLoad::report) {
            let start = report.started.duration_since(UNIX_EPOCH).unwrap_or_default().as_secs_f64();
            all.start = all.start.min(start);

            for request in &report.requests {
                let end = start + request.end().as_secs_f64();
                if let Some(failure) = &request.failure {
                    all.refused.push(end);
                    all.failed += u64::from(!matches!(failure, Failure::Status { status: 429, .. }));
                } else {
                    all.admitted.push(end);
                }
            }
        }
        all.admitted.sort_by(f64::total_cmp);
        all
    }

    /// Admitted requests per second in a period.
    fn rate(&self, from: f64, seconds: u64) -> f64 {
        self.admitted.iter().filter(|time| (from..from + seconds as f64).contains(time)).count() as f64 / seconds as f64
    }

    fn busiest_second(&self) -> usize {
        let from = |(index, start): (usize, &f64)| self.admitted[index..].partition_point(|time| *time < start + 1.0);
        self.admitted.iter().enumerate().map(from).max().unwrap_or_default()
    }

    /// Percent of all requests that were refused after this many seconds.
    fn refused_after(&self, seconds: f64) -> f64 {
        let refused = self.refused.iter().filter(|time| **time >= self.start + seconds).count();
        refused as f64 * 100.0 / (self.admitted.len() + self.refused.len()) as f64
    }
}

fn unix_now() -> f64 {
    SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default().as_secs_f64()
}

impl Testbed {
    fn start(options: &QuotasOptions) -> Self {
        let mesh = MeshPlan::new("quotas", SERVERS + 1).start(|number, node| {
            for (port, source) in [(WEB, "web"), (JOBS, "jobs")] {
                node.listener_of(&format!("127.0.0.1:{port}"), "orders", source);
            }
            if number != CALLER {
                node.set("node.zone", format!("zone-{number}")).service("orders", "127.0.0.1:9000").port(80);
            }
        });
        let start = |number| Backend::start_on(mesh.host(number), "127.0.0.1:9000", CAPACITY, number as u64, &[]);
        let backends = (0..SERVERS).map(start).collect();
        let testbed = Self { mesh, backends, limit: options.limit, seconds: options.seconds, misses: 0 };
        testbed.wait_until_ready();
        testbed
    }

    fn wait_until_ready(&self) {
        self.mesh.wait_until_converged(WAIT_TIMEOUT);
        wait_until(WAIT_TIMEOUT, "all hosts know all instances", || {
            (0..=CALLER).all(|host| self.mesh.instances(host, "orders") == SERVERS)
        });
    }

    /// Replaces the quota by one whose counters are new.
    fn apply(&self, partition: &str, limits: &Value) {
        let spec = json!({ "service": "orders", "partition": partition, "limits": limits });
        let document =
            json!({ "apiVersion": "starling/v1", "kind": "Quota", "metadata": { "name": "orders" }, "spec": spec });
        let (file, ca) = (self.mesh.node(0).dir.join("quota.json"), self.mesh.ca());
        std::fs::write(&file, document.to_string()).expect("the directory of the node is writable");
        self.mesh.starling(0, &["delete", "Quota", "orders", "--dir", &ca]);
        self.mesh.starling(0, &["apply", "-f", &file.display().to_string(), "--dir", &ca]).expect_success("apply");
    }

    fn apply_rate(&self, partition: &str) {
        self.apply(partition, &json!([{ "requests": self.limit, "per": "second" }]));
    }

    /// `percent`: of the limit.
    fn load(&self, host: usize, port: u16, percent: u32, seconds: u64) -> RunningLoad {
        let load = OpenLoop::new(
            &format!("http://127.0.0.1:{port}/0"),
            self.limit * percent / 100,
            Duration::from_secs(seconds),
        );
        load.keep_alive().start_on(self.mesh.host(host))
    }

    /// Sends `total` percent of the limit. Also returns the percent of the admitted requests that the first host got.
    fn distribute(&self, total: u32, percents: &[u32]) -> (Requests, f64) {
        self.apply_rate("Majority");
        let before = self.backends[0].reached();
        let loads = percents
            .iter()
            .enumerate()
            .filter(|(_, percent)| **percent > 0)
            .map(|(host, percent)| self.load(host, WEB, total * percent / 100, self.seconds));
        let requests = Requests::of(loads.collect::<Vec<_>>());
        let first = self.backends[0].reached().saturating_sub(before) as f64 * 100.0 / requests.admitted.len() as f64;
        (requests, first)
    }

    fn print(&mut self, case: &str, result: &str, holds: bool) {
        self.misses += usize::from(!holds);
        println!("| {case} | {result} | {} |", if holds { "ok" } else { "MISSED" });
    }

    fn is_near(&self, rate: f64, part: f64) -> bool {
        (rate / part / f64::from(self.limit) - 1.0).abs() <= 0.03
    }

    fn above_the_limit(&mut self, name: &str, percents: &[u32]) {
        let (requests, first) = self.distribute(300, percents);
        let (rate, peak, failed) =
            (requests.admitted.len() as f64 / self.seconds as f64, requests.busiest_second(), requests.failed);
        let result = format!(
            "{rate:.0} a second, at most {peak} in one; {first:.0} % on the first host; {failed} other failures"
        );
        let is_bounded = peak as f64 <= max_per_second(self.limit.into(), SERVERS) * 1.01;
        self.print(
            &format!("300 % of the limit, {name}"),
            &result,
            self.is_near(rate, 1.0) && is_bounded && failed == 0,
        );
    }

    fn below_the_limit(&mut self, name: &str, percents: &[u32]) {
        let (requests, _) = self.distribute(80, percents);
        let [all, later] = [0.0, 1.0].map(|seconds| requests.refused_after(seconds));
        let holds = all <= 0.5 && requests.failed == 0 && (later < 0.01 || percents[0] != 20);
        self.print(
            &format!("80 % of the limit, {name}"),
            &format!("{all:.3} % refused, {later:.3} % after the first second"),
            holds,
        );
    }

    fn greedy_caller(&mut self) {
        let each = json!({ "requests": self.limit / 5, "per": "second", "by": "caller" });
        self.apply("Majority", &json!([{ "requests": self.limit, "per": "second" }, each]));
        let loads = [(JOBS, 200), (WEB, 10)].map(|(port, percent)| self.load(CALLER, port, percent, self.seconds));
        let [greedy, modest] = loads.map(|load| Requests::of([load]));
        let (rate, lost) = (greedy.admitted.len() as f64 / self.seconds as f64, modest.refused.len());
        let result = format!("it gets {rate:.0} a second; the other loses {lost} of {}", modest.admitted.len() + lost);
        self.print("a caller sends ten times its limit", &result, lost == 0 && self.is_near(rate, 0.2));
    }

    /// The rate from 8 s after an event, while each of these hosts sends 150 % of the limit.
    fn after<T>(&mut self, case: &str, hosts: &[usize], part: f64, event: impl FnOnce(&mut MeshOfHosts) -> T) {
        let loads: Vec<_> = hosts.iter().map(|host| self.load(*host, WEB, 150, 3 + SETTLE_SECONDS + 11)).collect();
        sleep(Duration::from_secs(3));
        let (moment, _lasting) = (unix_now(), event(&mut self.mesh));
        let requests = Requests::of(loads);
        let (rate, failed) = (requests.rate(moment + SETTLE_SECONDS as f64, 10), requests.failed);
        self.print(
            case,
            &format!("{rate:.0} a second after 8 s; {failed} other failures"),
            self.is_near(rate, part) && failed == 0,
        );
    }

    /// `crashed`, `apart`: the parts of the limit that apply without one host, and on both sides of a partition together.
    fn failures(&mut self, partition: &str, crashed: f64, apart: f64) {
        self.apply_rate(partition);
        self.after(&format!("{partition}: a host crashes"), &[CALLER], crashed, |mesh| mesh.agent(4).kill9());
        self.after(&format!("{partition}: it joins again"), &[CALLER], 1.0, |mesh| mesh.start_agent(4));
        self.after(&format!("{partition}: a host restarts"), &[CALLER], 1.0, |mesh| {
            mesh.agent(3).terminate();
            mesh.agent(3).wait(WAIT_TIMEOUT);
            mesh.start_agent(3);
        });
        let cut = |mesh: &mut MeshOfHosts| mesh.net().partition(&[0, 1, 2, CALLER], &[3, 4]);
        self.after(&format!("{partition}: two hosts are cut off"), &[CALLER, 3], apart, cut);
        self.wait_until_ready();
    }

    fn amount(&mut self) {
        let (amount, sent_per_second) = (u64::from(self.limit) * 20, u64::from(self.limit));
        self.apply("Majority", &json!([{ "requests": amount, "per": "month" }]));
        let before = Requests::of([self.load(CALLER, WEB, 100, 15)]).admitted.len() as u64;
        (0..=CALLER).for_each(|host| self.mesh.agent(host).kill9());
        (0..=CALLER).filter(|host| *host != 4).for_each(|host| self.mesh.start_agent(host));
        wait_until(WAIT_TIMEOUT, "the others are back", || self.mesh.instances(CALLER, "orders") == SERVERS - 1);
        let kept =
            self.mesh.json(CALLER, &["usage", "orders"])["limits"][0]["keys"][0]["used"].as_u64().unwrap_or_default();
        let forgotten = before.saturating_sub(kept) as f64 / sent_per_second as f64;
        let case = "an amount; all hosts crash, one for good";
        self.print(
            case,
            &format!("{kept} of {before} requests still count: {forgotten:.1} s are forgotten"),
            forgotten <= 10.0,
        );
        let total = kept + Requests::of([self.load(CALLER, WEB, 300, 10)]).admitted.len() as u64;
        self.print(
            "the rest of it at 300 %",
            &format!("{total} of {amount} admitted"),
            (amount..=amount + amount / 500).contains(&total),
        );
    }
}
