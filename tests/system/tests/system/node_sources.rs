//! `source_address = "per-node"` with unprivileged agents. Host 0 offers `db`.

use std::time::Duration;

use starling_testbed::{MeshOfHosts, MeshPlan, Process, Program, wait_until};

use super::hosts_entry::capture;

const WAIT_TIMEOUT: Duration = Duration::from_mins(1);
/// Those of `node-0` to `node-2`. Users' grants name them, so they must never change.
const ADDRESSES: [&str; 3] = ["247.238.87.144", "247.238.86.67", "247.238.82.174"];

/// Responds with the client's address over TCP, HTTP/1.1, HTTP/2 and UDP.
const SERVER: &str = r"
const respond = (request, response) => {
  console.log(request.url, request.socket.remoteAddress + ';');
  response.end(request.socket.remoteAddress);
};
require('net').createServer(c => c.on('error', () => {}).on('data', () => c.write(c.remoteAddress))).listen(5432, '0.0.0.0');
require('http').createServer(respond).listen(8001, '0.0.0.0');
require('http2').createServer(respond).listen(8002, '127.0.0.1');
const udp = require('dgram').createSocket('udp4', (_, client) => udp.send(client.address, client.port, client.address));
udp.bind(8125, () => console.log('listening'));
";
const PORTS: &str = "
http1 = { address = '127.0.0.1:8001', health = { http = '/health', timeout = '30s' } }
http2 = { address = '127.0.0.1:8002', protocol = 'http2' }
stats = { address = '127.0.0.1:8125', protocol = 'udp' }
";

const CLIENT: &str = "
import http.client, socket
for kind, port in (socket.SOCK_STREAM, 5432), (socket.SOCK_DGRAM, 8125):
    client = socket.socket(type=kind)
    client.settimeout(5)
    client.connect(('db.mesh', port))
    client.send(b'?')
    print(client.recv(99).decode())
for port in 8001, 8002:
    client = http.client.HTTPConnection('db.mesh', port, timeout=5)
    client.request('GET', '/')
    response = client.getresponse()
    assert response.status == 200
    print(response.read().decode())
";

/// Uses one connection before and after a SIGHUP.
const SESSION: &str = "
import signal, socket
signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGHUP])
client = socket.create_connection(('db.mesh', 5432))
while True:
    client.send(b'?')
    print(client.recv(99).decode(), flush=True)
    signal.sigwait([signal.SIGHUP])
";

fn start(name: &str, hosts: usize) -> (MeshOfHosts, Process) {
    let mut mesh = MeshPlan::new(name, hosts).unprivileged().captured().managed().prepare(|number, config| {
        if number == 0 {
            // With one thread, all callers meet in the same connection pools.
            config.set("node.shards", 1).set("capture.shut", vec![5432, 8125]);
            let service = config.service("db", "127.0.0.1:5432").protocol("tcp");
            service.set("source_address", "per-node").set("ports", PORTS.parse::<toml::Table>().unwrap());
        }
    });

    let server = mesh.host(0).spawn(Program::new("node").args(["-e", SERVER]));
    wait_until(WAIT_TIMEOUT, "the server listens", || server.log().contains("listening"));
    (0..hosts).for_each(|number| mesh.start_agent(number));
    (mesh, server)
}

#[track_caller]
fn assert_seen_at_its_address(mesh: &MeshOfHosts, number: usize) {
    let mut seen = String::new();
    wait_until(WAIT_TIMEOUT, "all ports respond", || {
        let output = mesh.host(number).run("python3", ["-c", CLIENT]);
        seen = output.stdout;
        output.status.success()
    });
    assert_eq!(seen.lines().collect::<Vec<_>>(), [ADDRESSES[number]; 4]);
}

#[test]
fn each_node_has_its_own_address_in_all_protocols_and_after_a_restart() {
    let (mut mesh, server) = start("sources", 3);
    for number in [0, 1, 2, 1, 2] {
        assert_seen_at_its_address(&mesh, number);
    }
    wait_until(WAIT_TIMEOUT, "a health check arrives", || server.log().contains("/health 247.0.0.1;"));

    let mut session = mesh.host(1).python(SESSION, &[]);
    wait_until(WAIT_TIMEOUT, "the session is open", || session.log().contains(ADDRESSES[1]));

    capture(&mesh, 0, &["uninstall", "--keep-shut"]);
    mesh.restart_agent(0, WAIT_TIMEOUT);
    assert_seen_at_its_address(&mesh, 2);

    session.hang_up();
    wait_until(WAIT_TIMEOUT, "the session goes on", || session.log().matches(ADDRESSES[1]).count() == 2);
}

#[test]
fn calls_fail_without_the_route_until_it_is_installed() {
    let (mesh, _server) = start("sources-route", 2);
    assert_seen_at_its_address(&mesh, 1);
    assert!(!mesh.starling(0, &["check"]).stdout.contains("247.0.0.0/8"));

    capture(&mesh, 0, &["uninstall"]);
    assert_eq!(mesh.host(0).run("nft", ["list", "tables"]).stdout, "");
    assert_eq!(mesh.host(1).run("python3", ["-c", CLIENT]).stdout.trim(), "");
    assert!(mesh.starling(0, &["check"]).stdout.contains("247.0.0.0/8 has no local route"));

    capture(&mesh, 0, &["install", "--only-shut"]);
    assert_seen_at_its_address(&mesh, 1);
}

#[test]
fn range_is_routed_without_any_setting_and_reaches_loopback_beside_all_captures() {
    let mesh = MeshPlan::new("sources-default", 1).start(|_, _| {});
    capture(&mesh, 0, &["install", "--all"]);

    let script = "import socket; server = socket.create_server(('127.0.0.1', 0)); \
                  client = socket.create_connection(server.getsockname(), 30, ('247.0.0.2', 0)); print(server.accept()[1][0])";
    assert_eq!(mesh.host(0).run("python3", ["-c", script]).expect_success("the connection").trim(), "247.0.0.2");
}

#[test]
fn neighbour_cannot_reach_the_host_through_the_range() {
    let (mesh, _server) = start("sources-guard", 2);
    // With capture, the neighbour would have the range itself.
    capture(&mesh, 1, &["uninstall"]);
    let gateway = mesh.host(0).address().to_string();
    mesh.host(1).run("ip", ["route", "add", "247.0.0.0/8", "via", &gateway]).expect_success("the route");
    let connects = || mesh.host(1).run("nc", ["-nzw1", "247.0.0.1", "8001"]).status.success();
    assert!(!connects());

    mesh.host(0).run("nft", ["delete table ip starling-sources"]).expect_success("the removal");
    wait_until(WAIT_TIMEOUT, "only the rules kept it out", connects);
}
