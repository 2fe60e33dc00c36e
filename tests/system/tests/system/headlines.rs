//! The headline of the dashboard for each kind of fault, on real hosts under load. `--nocapture` prints the times.

use std::fs;
use std::time::{Duration, Instant};

use serde_json::Value;
use starling_testbed::backend::{Backend, Behavior, Capacity};
use starling_testbed::{MeshOfHosts, MeshPlan, OpenLoop, RunningLoad, wait_until};

const WAIT_TIMEOUT: Duration = Duration::from_secs(100);
/// A node shares its result for 2 s, so asking more often only costs CPU time.
const POLL_INTERVAL: Duration = Duration::from_millis(300);
const LOAD_TIME: Duration = Duration::from_mins(8);
const DENY: &str = "
apiVersion: starling/v1
kind: AuthorizationPolicy
metadata: { name: no-web }
spec: { services: [orders], action: Deny, rules: [{ from: [{ service: web }] }] }
";

/// `web` on node-0 calls `orders` on node-1 and node-2. `reports` on node-1 takes two requests at a time.
struct Shop {
    _load: RunningLoad,
    orders: [Backend; 2],
    _reports: Backend,
    mesh: MeshOfHosts,
}

/// Waits until `starling stat --mesh` on node-0 meets a condition.
#[track_caller]
fn wait_for_stats(mesh: &MeshOfHosts, what: &str, mut condition: impl FnMut(&Value) -> bool) -> Duration {
    let mut due = Instant::now();
    wait_until(WAIT_TIMEOUT, what, || {
        let is_due = Instant::now() >= due;
        if is_due {
            due = Instant::now() + POLL_INTERVAL;
        }
        is_due && condition(&mesh.node(0).json(&["stat", "--mesh"]))
    })
}

impl Shop {
    fn start(name: &str) -> Self {
        let mesh = MeshPlan::new(name, 3).start(|number, node| {
            if number == 0 {
                node.listener_of("127.0.0.1:9001", "orders", "web")
                    .listener_of("127.0.0.1:9002", "reports", "web")
                    .may_run("web");
            } else {
                node.service("orders", "127.0.0.1:8080").set("limit", 200);
            }
            if number == 1 {
                node.service("reports", "127.0.0.1:8081").set("limit", 2);
            }
        });
        let backend = |number, address, millis| {
            let capacity = Capacity { workers: 200, mean: Duration::from_millis(millis) };
            Backend::start_on(mesh.host(number), address, capacity, 1, &[])
        };
        let (orders, reports) =
            ([1, 2].map(|number| backend(number, "127.0.0.1:8080", 3)), backend(1, "127.0.0.1:8081", 400));
        mesh.wait_until_converged(WAIT_TIMEOUT);
        wait_until(WAIT_TIMEOUT, "all endpoints are ready", || {
            mesh.instances(0, "orders") + mesh.instances(0, "reports") == 3
        });
        let load = OpenLoop::new("http://127.0.0.1:9001/", 20, LOAD_TIME).start_on(mesh.host(0));
        // From some dozen requests and one whole bucket on, the usual latency is known.
        wait_for_stats(&mesh, "the mesh has run for a while", |report| {
            report["calls"][0]["requests"].as_u64() > Some(280)
        });
        let shop = Self { _load: load, orders, _reports: reports, mesh };
        shop.expect_no_headline("start");
        shop
    }

    /// Waits for a headline, and prints each one on the way.
    #[track_caller]
    fn wait_for(&self, what: &str, is_expected: impl Fn(Option<&str>) -> bool) {
        let mut last = None;
        let elapsed = wait_for_stats(&self.mesh, what, |report| {
            let headline = report["headline"].as_str().map(str::to_owned);
            if headline != last {
                println!("    {}", headline.as_deref().unwrap_or("(none)"));
            }
            last = headline;
            report.is_object() && is_expected(last.as_deref())
        });
        println!("{what}: {:.1} s", elapsed.as_secs_f64());
    }

    #[track_caller]
    fn expect(&self, fault: &str, service: &str, cause: &str) {
        self.wait_for(fault, |headline| headline.is_some_and(|text| text.contains(service) && text.contains(cause)));
    }

    #[track_caller]
    fn expect_no_headline(&self, fault: &str) {
        self.wait_for(&format!("no headline after {fault}"), |headline| headline.is_none());
    }

    fn set_behavior(&self, behavior: Behavior) {
        self.orders.iter().for_each(|backend| backend.set_behavior(behavior));
    }
}

#[test]
#[ignore = "needs both cores; `.ci/extended hosts:alone` runs it"]
fn headline_names_each_fault_of_a_program_and_ends_with_it() {
    let mut shop = Shop::start("headline-programs");
    shop.set_behavior(Behavior::Slow(100));
    shop.expect("slow", "orders is slow", "responds slowly");
    shop.set_behavior(Behavior::Healthy);
    shop.expect_no_headline("slow");

    shop.orders[1].kill9();
    shop.expect("stopped program", "orders has 1 of 2", "its program on host node-2 accepts no connections");
    shop.orders[1].restart(shop.mesh.host(2));
    shop.expect_no_headline("stopped program");

    let burst = OpenLoop::new("http://127.0.0.1:9002/", 40, LOAD_TIME).start_on(shop.mesh.host(0));
    shop.expect("overload", "reports fails", "host node-1 is at its limit of 2 requests");
    drop(burst);
    shop.expect_no_headline("overload");

    let file = shop.mesh.host(0).directory().join("policy.yaml");
    fs::write(&file, DENY).unwrap();
    let ca = shop.mesh.ca();
    shop.mesh.starling(0, &["apply", "-f", file.to_str().unwrap(), "--dir", &ca]).expect_success("apply");
    shop.expect("policy", "web cannot call orders", "refused by AuthorizationPolicy default/no-web");
    shop.mesh.starling(0, &["delete", "AuthorizationPolicy", "default/no-web", "--dir", &ca]).expect_success("delete");
    shop.expect_no_headline("policy");

    shop.set_behavior(Behavior::Hang);
    shop.expect("hang", "orders", "accepts requests but does not respond");
    shop.set_behavior(Behavior::Healthy);
    shop.expect_no_headline("hang");

    shop.set_behavior(Behavior::Fail(500));
    shop.expect("errors at once", "orders fails", "responds with errors");
    shop.set_behavior(Behavior::Healthy);
    shop.expect_no_headline("errors at once");
}

#[test]
#[ignore = "needs both cores; `.ci/extended hosts:alone` runs it"]
fn headline_names_each_fault_of_a_host_and_ends_with_it() {
    let mut shop = Shop::start("headline-hosts");
    shop.mesh.kill9(2);
    shop.expect("crash", "orders", "host node-2 does not respond");

    let (ca, identity) = (shop.mesh.ca(), shop.mesh.host(2).directory().join("identity"));
    let start_with_certificate = |mesh: &mut MeshOfHosts, ttl: &str| {
        let issue =
            ["ca", "issue", "--dir", &ca, "--name", "node-2", "--service", "orders", "--force", "--ttl", ttl, "--out"];
        mesh.starling(2, &[&issue[..], &[identity.to_str().unwrap()]].concat()).expect_success("issue");
        mesh.start_agent(2);
    };
    shop.orders[1].restart(shop.mesh.host(2));
    start_with_certificate(&mut shop.mesh, "1m");
    shop.expect("certificate that ends soon", "host node-2 has a certificate that ends in", "no enroller");
    shop.expect(
        "expired certificate (includes the rest of its minute)",
        "orders",
        "the certificate of host node-2 has expired",
    );
    start_with_certificate(&mut shop.mesh, "30d");
    shop.expect_no_headline("crash and expired certificate");

    let partition = shop.mesh.net().partition(&[0], &[1, 2]);
    shop.expect("partition", "orders", "network partition");
    drop(partition);
    shop.expect_no_headline("partition");

    let events = shop.mesh.json(0, &["events"]);
    let has = |kind: &str| {
        events["events"].as_array().unwrap().iter().any(|one| one["kind"] == kind && one["node"] == "node-2")
    };
    assert!(has("start") && has("member-down"), "{events}");
}
