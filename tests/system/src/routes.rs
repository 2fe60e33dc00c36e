//! Routes under load: changes of weights, a version that fails, mirrors that fail, and an injected delay.

use std::thread::sleep;
use std::time::{Duration, Instant, SystemTime};

use anyhow::ensure;
use serde_json::json;

use crate::backend::{Backend, Behavior, Capacity};
use crate::goodput::testbed::PROXY_ADDRESS;
use crate::load::{OpenLoop, Report};
use crate::{MeshOfHosts, MeshPlan, RunningLoad, wait_until};

/// Versions of the hosts after the caller's.
const VERSIONS: [&str; 4] = ["v1", "v1", "v2", "v2"];
const CAPACITY: Capacity = Capacity { workers: 256, mean: Duration::from_millis(5) };
const WAIT_TIMEOUT: Duration = Duration::from_secs(90);
/// Time after a failure in which requests may fail.
const GRACE_PERIOD: Duration = Duration::from_secs(1);
/// Runs for each state of the mirror, in turns.
const MIRROR_ROUNDS: usize = 5;

/// Options of `starling-testbed routes`.
#[derive(Debug, Clone, clap::Args)]
pub struct RoutesOptions {
    /// Requests per second.
    #[arg(long, default_value_t = 1_000, value_parser = clap::value_parser!(u32).range(100..=5_000))]
    pub rate: u32,
    /// Offer each version as a service of its own, instead of by a label.
    #[arg(long)]
    pub services: bool,
}

struct Testbed {
    mesh: MeshOfHosts,
    backends: Vec<Backend>,
    rate: u32,
    misses: usize,
}

/// Prints a table. Fails if a figure misses its limit.
pub fn run(options: &RoutesOptions) -> anyhow::Result<()> {
    let mut testbed = Testbed::start(options);
    println!("| case | result | |\n| --- | --- | --- |");
    testbed.weights();
    for failure in [None, Some(Behavior::Fail(500)), Some(Behavior::Fail(503))] {
        testbed.outage(failure);
    }
    testbed.delay();
    testbed.mirrors();
    ensure!(testbed.misses == 0, "{} figures miss their limit", testbed.misses);
    Ok(())
}

impl Testbed {
    fn start(options: &RoutesOptions) -> Self {
        let mesh = MeshPlan::new("routes", 1 + VERSIONS.len()).start(|number, node| match number.checked_sub(1) {
            None => drop(node.listener(&PROXY_ADDRESS.to_string(), "orders")),
            Some(at) => {
                let name = if options.services { format!("orders-{}", VERSIONS[at]) } else { "orders".to_owned() };
                let labels = toml::Table::from_iter([("version".to_owned(), VERSIONS[at].into())]);
                node.service(&name, "127.0.0.1:9000").port(80).set("labels", labels);
            }
        });
        let start = |number| Backend::start_on(mesh.host(number), "127.0.0.1:9000", CAPACITY, number as u64, &[]);
        let backends = (1..=VERSIONS.len()).map(start).collect();
        mesh.wait_until_converged(WAIT_TIMEOUT);
        let testbed = Self { mesh, backends, rate: options.rate, misses: 0 };
        testbed.sign("split orders v1=50 v2=50 --force");
        wait_until(WAIT_TIMEOUT, "all backends get requests", || {
            testbed.load(1).report().failed == 0 && testbed.backends.iter().all(|backend| backend.reached() > 0)
        });
        testbed
    }

    /// Runs a command on another host than the caller's. It returns when all members have the change.
    fn sign(&self, command: &str) -> Duration {
        let (ca, began) = (self.mesh.ca(), Instant::now());
        self.mesh.starling(1, &command.split(' ').chain(["--dir", &ca]).collect::<Vec<_>>()).expect_success(command);
        began.elapsed()
    }

    fn load(&self, seconds: u64) -> RunningLoad {
        let url = format!("http://{PROXY_ADDRESS}/0");
        OpenLoop::new(&url, self.rate, Duration::from_secs(seconds)).keep_alive().start_on(self.mesh.host(0))
    }

    /// Percent of the requests of two seconds that reach v2.
    fn share_of_v2(&self) -> f64 {
        let reached = || self.backends[2..].iter().map(Backend::reached).sum::<u64>();
        let (before, sent) = (reached(), self.load(2).report().sent);
        reached().saturating_sub(before) as f64 * 100.0 / sent as f64
    }

    fn print(&mut self, case: &str, result: &str, holds: bool) {
        self.misses += usize::from(!holds);
        println!("| {case} | {result} | {} |", if holds { "ok" } else { "MISSED" });
    }

    fn weights(&mut self) {
        let load = self.load(12);
        let change = |weight: u32| {
            sleep(Duration::from_secs(1));
            self.sign(&format!("split orders v1={} v2={weight}", 100 - weight))
        };
        let longest = [5, 100, 0, 50, 99, 1, 100, 30].map(change).into_iter().max().unwrap_or_default();
        let Report { sent, failed, .. } = load.report();
        let result = format!("{failed} of {sent} failed; on all members after at most {longest:.2?}");
        self.print("8 changes of weights", &result, failed == 0 && longest < Duration::from_secs(2));
        let share = self.share_of_v2();
        self.print("weights 70:30", &format!("{share:.1} % reach v2"), (25.0..=35.0).contains(&share));
    }

    /// `None`: the programs are killed.
    fn outage(&mut self, failure: Option<Behavior>) {
        let load = self.load(8);
        sleep(Duration::from_secs(2));
        for backend in &mut self.backends[2..] {
            match failure {
                Some(behavior) => backend.set_behavior(behavior),
                None => backend.kill9(),
            }
        }
        let (moment, report) = (SystemTime::now(), load.report());
        for backend in &mut self.backends[2..] {
            match failure {
                Some(_) => backend.set_behavior(Behavior::Healthy),
                None => backend.restart(self.mesh.host(backend.host())),
            }
        }
        let returned = wait_until(WAIT_TIMEOUT, "v2 has its share again", || self.share_of_v2() > 27.0);
        let late = report.failed_after(moment + GRACE_PERIOD);
        let result =
            format!("{} of {} failed, {late} after 1 s; share back after {returned:.0?}", report.failed, report.sent);
        let case = failure.map_or_else(|| "killed".to_owned(), |behavior| behavior.to_string());
        self.print(&format!("all instances of v2: {case}"), &result, late == 0);
    }

    fn delay(&mut self) {
        self.sign("chaos delay orders --by 200ms --percent 20 --for 1m --detach");
        let report = self.load(4).report();
        self.sign("chaos stop --all");
        let delayed = report.requests.iter().filter(|request| request.latency >= Duration::from_millis(200)).count();
        let share = delayed as f64 * 100.0 / report.sent as f64;
        let result = format!("{share:.1} % of {} take 200 ms or more", report.sent);
        self.print("delay of 200 ms for 20 %", &result, (18.0..=22.0).contains(&share));
    }

    fn mirrors(&mut self) {
        let cases = [
            ("no mirror", None),
            ("mirror works", Some(Behavior::Healthy)),
            ("mirror hangs", Some(Behavior::Hang)),
            ("mirror responds 503", Some(Behavior::Fail(503))),
            ("mirror is dead", Some(Behavior::Healthy)),
        ];
        let mut results = cases.map(|_| (Vec::new(), 0));
        for _ in 0..MIRROR_ROUNDS {
            for (at, (_, behavior)) in cases.iter().enumerate() {
                let is_dead = at == cases.len() - 1;
                self.apply_mirror(behavior.is_some());
                for backend in &mut self.backends[2..] {
                    backend.set_behavior(behavior.unwrap_or_default());
                    is_dead.then(|| backend.kill9());
                }
                let report = self.load(3).report();
                results[at].0.push(report.percentile(99).as_secs_f64() * 1000.0);
                results[at].1 += report.failed;
            }
            self.backends[2..].iter_mut().for_each(|backend| backend.restart(self.mesh.host(backend.host())));
        }
        let results = results.map(|(mut p99, failed)| {
            p99.sort_by(f64::total_cmp);
            (p99[MIRROR_ROUNDS / 2], failed)
        });
        for ((case, _), (p99, failed)) in cases.into_iter().zip(results) {
            let change = (p99 / results[0].0 - 1.0) * 100.0;
            self.print(
                case,
                &format!("{failed} failed; p99 {p99:.1} ms ({change:+.1} %)"),
                failed == 0 && change <= 5.0,
            );
        }
    }

    fn apply_mirror(&self, has_mirror: bool) {
        let mirror =
            json!({ "type": "RequestMirror", "requestMirror": { "backendRef": { "name": "orders-v2", "port": 80 } } });
        let rule =
            json!({ "backendRefs": [{ "name": "orders-v1", "port": 80 }], "filters": has_mirror.then_some([mirror]) });
        let route = json!({
            "apiVersion": "gateway.networking.k8s.io/v1",
            "kind": "HTTPRoute",
            "metadata": { "name": "orders" },
            "spec": { "parentRefs": [{ "kind": "Service", "name": "orders" }], "rules": [rule] },
        });
        let file = self.mesh.node(1).dir.join("route.json");
        std::fs::write(&file, route.to_string()).expect("the directory of the node is writable");
        self.sign(&format!("apply -f {}", file.display()));
    }
}
