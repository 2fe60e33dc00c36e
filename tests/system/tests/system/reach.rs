//! The measurements of `starling-testbed reach`, without their time limits, which need an idle machine.

use std::fs;
use std::time::Duration;

use starling_testbed::reach::{self, FailoverReport, Fault};
use starling_testbed::{MeshOfHosts, MeshPlan, wait_until};

const WAIT_TIMEOUT: Duration = Duration::from_secs(30);

/// Requests per second; low enough for a debug build on a busy machine.
const RATE: u32 = 50;
/// Failed requests during the failure of a host.
const MAX_FAILED_REQUESTS: u64 = 3;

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
fn backend_crash_under_load_fails_at_most_three_requests() {
    let _cpu = crate::CPU.read();
    let crash = reach::backend_crash(RATE);
    assert!(crash.report.failed <= MAX_FAILED_REQUESTS, "{}", crash.report);
    assert!(crash.avoided.is_some(), "nothing was sent to the program that died");
}

fn check(result: &FailoverReport) {
    assert!(result.failed <= MAX_FAILED_REQUESTS, "{}", result.report);
    let first_second = Duration::from_secs(1);
    assert!(result.last_failure.is_none_or(|after| after <= first_second), "{}", result.report);
}

#[test]
fn link_failure_under_load_fails_at_most_three_requests() {
    let _cpu = crate::CPU.read();
    check(&reach::under_load(Fault::Cut, RATE));
}

#[test]
fn host_crash_under_load_fails_at_most_three_requests() {
    let _cpu = crate::CPU.read();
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
