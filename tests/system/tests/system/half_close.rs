//! Clients that half-close a captured connection, and then wait for longer than the kernel remembers its redirect.

use std::time::Duration;

use starling_testbed::{MeshPlan, wait_until};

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

#[test]
fn half_closed_connections_survive_their_shorter_conntrack_timeout() {
    const PROGRAM: &str = include_str!("half_close/cases.py");

    let mesh = MeshPlan::new("half-closed", 2).captured().start(|number, config| {
        if number == 1 {
            for (name, protocol, port) in SERVICES {
                config.service(name, &format!("127.0.0.1:{port}")).protocol(protocol);
            }
        }
    });

    let host = mesh.host(0);
    host.run("sysctl", [CONNTRACK_TIMEOUT, ORPHAN_TIMEOUT]).expect_success("the timeouts are shortened");

    let calls = SERVICES.map(|(name, _, port)| {
        let mut address = String::new();
        wait_until(WAIT_TIMEOUT, "the service has an address", || {
            address = host.run("dig", ["@127.77.0.53", "+short", &format!("{name}.mesh")]).stdout;
            address.starts_with("127.77.")
        });

        let marker = host.next_file(name).display().to_string();
        let server = mesh.host(1).python_server(port.parse().unwrap(), PROGRAM, &[name, port, &marker]);
        let client = host.python(PROGRAM, &[name, port, &marker, address.trim()]);
        (name, server, client)
    });

    let mut failures = Vec::new();
    for (name, mut server, mut client) in calls {
        client.wait(WAIT_TIMEOUT);
        server.wait(WAIT_TIMEOUT);

        // The client prints the number of bytes that it has sent, and the server the number that it has read.
        if client.log() != server.log() {
            failures.push(format!("{name}\nclient: {}server: {}", client.log(), server.log()));
        }
    }
    assert!(failures.is_empty(), "{}", failures.join("\n"));
}
