//! `starling chaos` on a live mesh: figures across a partition, the blast radius, clocks, and commands that are killed.

use std::time::Duration;

use serde_json::Value;
use starling_testbed::{MeshOfHosts, MeshPlan, OpenLoop, Output, Process, Program, wait_until};

const WAIT_TIMEOUT: Duration = Duration::from_mins(1);
const URL: &str = "http://127.0.0.1:9001/";
/// Sends a byte every 50 ms to each client.
const TICKER: &str = "
import socket, threading, time
def tick(client):
    while True: client.sendall(b'.'); time.sleep(0.05)
server = socket.create_server(('127.0.0.1', 8081))
while True: threading.Thread(target=tick, args=(server.accept()[0],)).start()
";
/// Prints when no byte has arrived for 3 s.
const LISTENER: &str = "
import socket
stream = socket.create_connection(('127.0.0.1', 9002))
stream.recv(1); print('open'); stream.settimeout(3)
try:
    while stream.recv(99): pass
finally: print('silent')
";

/// Hosts in the zones `a`, `b`, `a`, …. Those from `first_server` on run `orders`; all call it.
fn mesh(name: &str, hosts: usize, first_server: usize) -> (MeshOfHosts, Vec<Process>) {
    let mesh = MeshPlan::new(name, hosts).start(|number, node| {
        node.set("node.zone", ["a", "b"][number % 2]).listener("127.0.0.1:9001", "orders");
        if number >= first_server {
            node.service("orders", "127.0.0.1:8080");
        }
    });
    let servers = (first_server..hosts).map(|number| mesh.host(number).web_server("127.0.0.1:8080", "ok")).collect();
    mesh.wait_until_converged(WAIT_TIMEOUT);
    wait_until(WAIT_TIMEOUT, "all find orders", || {
        (0..hosts).all(|number| mesh.instances(number, "orders") == hosts - first_server)
    });
    (mesh, servers)
}

fn chaos(mesh: &MeshOfHosts, line: &str) -> Output {
    mesh.starling(0, &[&["chaos"], &line.split(' ').collect::<Vec<_>>()[..], &["--dir", &mesh.ca()]].concat())
}

fn start_chaos(mesh: &MeshOfHosts, line: &str) -> Process {
    let mut program = Program::new(&mesh.node(0).program);
    program.arg("chaos").args(line.split(' ')).args(["--dir", &mesh.ca()]).env("STARLING_ADMIN", mesh.node(0).socket());
    mesh.host(0).spawn(&program)
}

#[track_caller]
fn assert_fails(output: &Output, code: i32, text: &str) {
    assert!(output.status.code() == Some(code) && output.stderr.contains(text), "{output:?}");
}

fn running_faults(mesh: &MeshOfHosts, number: usize) -> Option<u64> {
    starling_launcher::metric(&mesh.node(number).get("/metrics").unwrap_or_default(), "starling_faults_running", &[])
}

#[test]
fn table_has_the_calls_of_the_other_side_of_a_partition() {
    let (mesh, _servers) = mesh("figures", 3, 2);
    let _load = OpenLoop::new(URL, 10, Duration::from_mins(3)).start_on(mesh.host(1));
    wait_until(WAIT_TIMEOUT, "calls are recorded", || {
        mesh.json(0, &["stat", "--mesh"])["calls"][0]["requests"].as_u64() > Some(20)
    });
    let report = mesh.net().directory().join("report.html");
    let mut command = start_chaos(
        &mesh,
        &format!("partition --nodes node-1 --force --for 12s --after 1s -o json --report {}", report.display()),
    );
    assert!(command.wait(Duration::from_mins(2)).success(), "{}", command.log());
    let log = command.log();
    let result: Value = serde_json::from_str(&log[log.find("{\n").unwrap()..]).unwrap();
    let failed = |step: &str| {
        result["figures"].as_array().unwrap().iter().find(|row| row["step"] == step).unwrap()["failed"].as_u64()
    };
    assert!(failed("before") == Some(0) && failed("during") > Some(10), "{log}");
    assert!(std::fs::read_to_string(report).unwrap().contains("partition between nodes=node-1 and all others"));
    let events = mesh.starling(2, &["events"]).stdout;
    assert!(events.contains("fault partition is injected") && events.contains("fault partition ends"), "{events}");
}

#[test]
fn blast_radius_counts_other_faults_and_endpoints_that_die_meanwhile() {
    let (mut mesh, _servers) = mesh("radius", 5, 1);
    assert_fails(
        &chaos(&mesh, "abort orders --for 1m"),
        2,
        "orders loses more than half: 100% of the requests failing",
    );
    let mut half = start_chaos(&mesh, "abort orders --percent 50 --for 4m");
    wait_until(WAIT_TIMEOUT, "the fault runs", || running_faults(&mesh, 0) == Some(1));
    assert_fails(
        &chaos(&mesh, "partition nodes=node-2 --for 1m"),
        2,
        "1 of 4 endpoints cut off, 50% of the requests failing",
    );
    mesh.kill9(4);
    let status = half.wait(Duration::from_mins(2));
    assert!(status.code() == Some(6) && half.log().contains("1 of 4 endpoints dead, 50% of the"), "{}", half.log());
    wait_until(WAIT_TIMEOUT, "the fault has ended", || (0..4).all(|number| running_faults(&mesh, number) == Some(0)));
    assert_fails(&chaos(&mesh, "partition nodes=node-1,node-3 --for 1m"), 2, "1 of 4 endpoints dead");
}

#[test]
fn host_whose_clock_is_ahead_is_named_before_the_fault_and_one_that_is_behind_takes_part() {
    let (mut mesh, _servers) = mesh("clocks", 2, 0);
    mesh.set_clock(1, "+1m");
    mesh.start_agent(1);
    mesh.wait_until_converged(WAIT_TIMEOUT);
    wait_until(WAIT_TIMEOUT, "both report", || {
        mesh.node(0).get("/v1/mesh/faults").is_ok_and(|report| report.contains("\"missing\":[]"))
    });
    // Services follow their member with a delay. Without that of node-1, the blast radius would refuse the fault first.
    wait_until(WAIT_TIMEOUT, "orders is back", || mesh.instances(0, "orders") == 2);
    assert_fails(&chaos(&mesh, "partition zone=a zone=b --for 30s"), 6, "where the clock is ahead: node-1");
    mesh.set_clock(1, "-1m");
    chaos(&mesh, "partition zone=a zone=b --for 5s --detach").expect_success("the fault starts");
    let hits = |number: usize| {
        starling_launcher::metric(&mesh.node(number).get("/metrics").unwrap(), "starling_fault_hits_total", &[])
    };
    wait_until(Duration::from_secs(45), "it acts and ends on both sides", || {
        (0..2).all(|number| hits(number) > Some(0) && running_faults(&mesh, number) == Some(0))
    });
}

#[test]
fn partition_cuts_an_open_stream_and_ends_although_its_command_was_killed() {
    let mesh = MeshPlan::new("killed", 2).start(|number, node| {
        node.listener("127.0.0.1:9002", "ticks");
        if number == 1 {
            node.service("ticks", "127.0.0.1:8081").protocol("tcp");
        }
    });
    let _ticker = mesh.host(1).python_server(8081, TICKER, &[]);
    wait_until(WAIT_TIMEOUT, "the service is known", || mesh.instances(0, "ticks") == 1);
    let listener = mesh.host(0).python(LISTENER, &[]);
    wait_until(WAIT_TIMEOUT, "the stream is open", || listener.log().contains("open"));
    assert!(!listener.log().contains("silent"));
    let mut command = start_chaos(&mesh, "partition --nodes node-0 --for 10s --force");
    wait_until(WAIT_TIMEOUT, "both have the fault", || (0..2).all(|number| running_faults(&mesh, number) == Some(1)));
    command.kill9();
    wait_until(WAIT_TIMEOUT, "the stream is silent", || listener.log().contains("silent"));
    wait_until(WAIT_TIMEOUT, "the fault ends", || (0..2).all(|number| running_faults(&mesh, number) == Some(0)));
    mesh.wait_until_converged(WAIT_TIMEOUT);
}

#[test]
fn stop_succeeds_although_a_member_was_dead_before_the_fault() {
    let (mut mesh, _servers) = mesh("dead", 3, 0);
    mesh.kill9(2);
    wait_until(WAIT_TIMEOUT, "it is down", || mesh.node(0).state_of("node-2").as_deref() == Some("down"));

    chaos(&mesh, "partition nodes=node-0 --for 5m --force --detach").expect_success("the fault starts");
    wait_until(WAIT_TIMEOUT, "it acts", || mesh.node(0).state_of("node-1").as_deref() == Some("down"));
    chaos(&mesh, "stop --all").expect_success("all members that have the fault report its end");
    assert_eq!([0, 1].map(|number| running_faults(&mesh, number)), [Some(0); 2]);
}
