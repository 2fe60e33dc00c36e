//! The measurements of `starling-testbed reach`, without their time limits, which need an idle machine.

use std::fs;
use std::time::Duration;

use starling_testbed::reach::{self, FailoverReport, Fault};
use starling_testbed::{MeshOfHosts, MeshPlan, wait_until};

const WAIT_TIMEOUT: Duration = Duration::from_secs(30);

/// Requests per second. Each one takes about 15 ms of CPU time in a debug build, and a load that exceeds the machine never recovers.
const RATE: u32 = 20;

#[test]
fn plain_programs_on_five_hosts_call_each_other_by_name_after_capture_install() {
    reach::by_name(true);
}

#[test]
fn plain_programs_on_five_hosts_call_each_other_by_name_without_any_install() {
    reach::by_name(false);
}

#[test]
fn new_service_is_found_by_name() {
    reach::new_service();
}

#[test]
fn crashed_backend_is_avoided_under_load() {
    let crash = reach::backend_crash(RATE);
    let (_, after_failover) = crash.report.requests.split_at(crash.report.requests.len() / 2);
    assert!(after_failover.iter().all(|request| request.failure.is_none()), "{}", crash.report);
    assert!(crash.avoided.is_some(), "nothing was sent to the program that died");
}

/// Requests may fail only until the host is listed as down, and not at its return.
fn check(result: &FailoverReport) {
    // Callers do not wait for gossip: the host's whole share of these requests would fail.
    let sent_until_listed_down = result.listed_down.as_secs_f64() * f64::from(RATE);
    assert!(result.failed as f64 <= sent_until_listed_down / 10.0, "{}", result.report);
    assert!(result.last_failure.is_none_or(|after| after <= result.listed_down), "{}", result.report);
}

#[test]
fn requests_fail_over_after_a_link_failure() {
    check(&reach::under_load(Fault::Cut, RATE));
}

#[test]
fn requests_fail_over_after_a_host_crash() {
    check(&reach::under_load(Fault::Kill, RATE));
}

#[test]
fn program_on_a_service_port_is_undisturbed_and_reported_without_capture() {
    for captured in [false, true] {
        let plan = MeshPlan::new(if captured { "port1" } else { "port0" }, 2);
        let plan = if captured { plan.captured() } else { plan };
        let mut mesh = plan.start(|number, node| {
            if !captured {
                node.set("dns.listen", "127.0.0.1:53");
            }
            if number == 1 {
                node.service("orders", "127.0.0.1:8080").port(80);
            }
        });
        // Restart the agent after the port is taken. Without capture, it may have bound the port itself.
        mesh.agent(0).terminate();
        mesh.agent(0).wait(WAIT_TIMEOUT);
        let _own = mesh.host(0).web_server("0.0.0.0:80", "my own");
        let _orders = mesh.host(1).web_server("127.0.0.1:8080", "orders");
        let get = |mesh: &MeshOfHosts, url: &str| mesh.host(0).run("curl", ["-s", "--max-time", "1", url]).stdout;
        mesh.start_agent(0);
        if captured {
            wait_until(WAIT_TIMEOUT, "orders responds by name", || get(&mesh, "http://orders.mesh/") == "orders");
        } else {
            fs::write(mesh.host(0).resolv_conf(), "nameserver 127.0.0.1\n").unwrap();
            wait_until(WAIT_TIMEOUT, "the program is named", || {
                // The port is needed from the first lookup on. The name must not lead to the wrong program.
                assert_eq!(get(&mesh, "http://orders.mesh/"), "");
                let log = mesh.agent(0).log();
                log.contains(":80 is not open to callers") && log.contains("python3")
            });
        }
        assert_eq!(get(&mesh, "http://127.0.0.1/"), "my own", "the program is disturbed");
    }
}
