//! Clients that half-close a captured connection, and then wait for longer than the kernel remembers its redirect.

use std::fs::File;
use std::path::PathBuf;
use std::time::Duration;

use starling_testbed::{MeshOfHosts, MeshPlan, Process, wait_until};

use crate::restart::during_restart;

const PROGRAM: &str = include_str!("half_close/cases.py");
const WAIT_TIMEOUT: Duration = Duration::from_mins(2);
/// In place of 60 s. It exceeds the interval of the keep-alives, and is shorter than the delay of the servers.
const CONNTRACK_TIMEOUT: &str = "net.netfilter.nf_conntrack_tcp_timeout_close_wait=24";
/// The kernel forgets a closed client early, and answers a keep-alive with a reset.
const ORPHAN_TIMEOUT: &str = "net.ipv4.tcp_fin_timeout=1";

/// Services, with their protocols and ports.
const SERVICES: [(&str, &str, &str); 6] = [
    ("late-response", "tcp", "7001"),
    ("late-accept", "tcp", "7002"),
    ("late-read", "tcp", "7003"),
    ("late-read-of-closed", "tcp", "7004"),
    ("late-head", "http", "7005"),
    ("late-body", "http", "7006"),
];

/// One case of the program, with its client on host 0 and its server on host 1.
struct Call {
    case: &'static str,
    marker: PathBuf,
    server: Process,
    client: Process,
}

impl Call {
    fn start(mesh: &MeshOfHosts, case: &'static str, address: &str, port: &str) -> Self {
        let host = mesh.host(0);
        host.run("sysctl", [CONNTRACK_TIMEOUT, ORPHAN_TIMEOUT]).expect_success("the timeouts are shortened");

        let marker = host.next_file(case);
        let path = marker.to_str().unwrap();
        let server = mesh.host(1).python_server(port.parse().unwrap(), PROGRAM, &[case, port, path]);
        let client = host.python(PROGRAM, &[case, port, path, address]);
        Self { case, marker, server, client }
    }

    /// Waits for both ends. The client prints the number of bytes that it has sent, and the server the number that it has read.
    fn failure(mut self) -> Option<String> {
        self.client.wait(WAIT_TIMEOUT);
        self.server.wait(WAIT_TIMEOUT);

        let client = self.client.log();
        let server = self.server.log();
        (client != server).then(|| format!("{}\nclient: {client}server: {server}", self.case))
    }
}

fn resolve(mesh: &MeshOfHosts, service: &str) -> String {
    let mut address = String::new();
    wait_until(WAIT_TIMEOUT, "the service has an address", || {
        address = mesh.host(0).run("dig", ["@127.77.0.53", "+short", &format!("{service}.mesh")]).stdout;
        address.starts_with("127.77.")
    });
    address.trim().to_owned()
}

#[test]
fn half_closed_connections_survive_their_shorter_conntrack_timeout() {
    let mesh = MeshPlan::new("half-closed", 2).captured().start(|number, config| {
        if number == 1 {
            for (name, protocol, port) in SERVICES {
                config.service(name, &format!("127.0.0.1:{port}")).protocol(protocol);
            }
        }
    });

    let calls = SERVICES.map(|(name, _, port)| Call::start(&mesh, name, &resolve(&mesh, name), port));

    let failures: Vec<_> = calls.into_iter().filter_map(Call::failure).collect();
    assert!(failures.is_empty(), "{}", failures.join("\n"));
}

#[test]
fn half_closed_connection_to_a_host_outside_the_mesh_survives() {
    let mut mesh = MeshPlan::new("half-out", 2).seeds(1).prepare(|_, _| {});
    let config = mesh.node(0).config().display().to_string();
    mesh.starling(0, &["capture", "install", "-c", &config, "--port", "7001"]).expect_success("install");

    mesh.start_agent(0);
    wait_until(WAIT_TIMEOUT, "capture is active", || {
        mesh.starling(0, &["capture", "status", "-o", "json"]).stdout.contains("\"active\": true")
    });

    let call = Call::start(&mesh, "late-read", &mesh.host(1).address().to_string(), "7001");
    assert_eq!(call.failure(), None);

    let metrics = mesh.host(0).run("curl", ["-s", "http://127.0.0.1:4191/metrics"]).stdout;
    assert!(metrics.contains("starling_passed_connections_total{result=\"passed\"} 1\n"), "the agent has relayed it");
}

#[test]
fn connection_that_half_closes_during_a_restart_survives() {
    let mut mesh = MeshPlan::new("half-pause", 2).captured().managed().start(|number, config| {
        config.set("mesh.outage_grace", "5m");
        if number == 1 {
            config.service("restart", "127.0.0.1:7001").protocol("tcp");
        }
    });

    let call = Call::start(&mesh, "restart", &resolve(&mesh, "restart"), "7001");
    wait_until(WAIT_TIMEOUT, "the server has the connection", || {
        !mesh.host(1).run("ss", ["-Ht", "state", "established", "sport = :7001"]).stdout.is_empty()
    });

    during_restart(&mut mesh, 1, |_| {
        File::create(&call.marker).unwrap();
        wait_until(WAIT_TIMEOUT, "the client has half-closed, and waited", || !call.marker.exists());
    });
    assert_eq!(call.failure(), None);
}
