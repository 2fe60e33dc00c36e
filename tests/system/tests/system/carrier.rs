//! Fallback from QUIC to TCP while UDP is blocked, and the return to QUIC. `starling-testbed reach` checks the times.

use std::time::Duration;

use starling_testbed::carrier::{self, RATE, block, get, is_by_tcp, prepare, unblock};
use starling_testbed::{OpenLoop, wait_until};

const WAIT_TIMEOUT: Duration = Duration::from_secs(90);

#[test]
fn mesh_forms_over_tcp_when_udp_is_blocked_from_the_start() {
    let mut fallback = carrier::blocked_from_start();
    let mesh = &mut fallback.mesh;
    wait_until(WAIT_TIMEOUT, "status names the peer", || is_by_tcp(mesh, 0, "node-1"));
    assert!(mesh.agent(0).log().contains("peer is reached over TCP only"));
    let report = OpenLoop::new("http://127.0.0.1:9001/", RATE, Duration::from_secs(20)).start_on(mesh.host(0)).report();
    assert_eq!(report.failed, 0, "{report}");
    assert!(
        [(0, 1), (1, 0)].iter().all(|(by, of)| mesh.state(*by, *of).as_deref() == Some("alive")),
        "they keep each other alive without any datagram"
    );
    let found = mesh.starling(0, &["check"]).stdout;
    assert!(found.contains("reached over TCP only: node-1"), "{found}");
}

/// The first handshake message does not fit into one packet of this size.
#[test]
fn nodes_connect_over_quic_where_packets_have_1280_bytes() {
    let mut mesh = prepare("mtu");
    for number in 0..2 {
        mesh.host(number).run("ip", ["link", "set", "eth0", "mtu", "1280"]).expect_success("the MTU is set");
    }
    let _server = mesh.host(1).web_server("127.0.0.1:8080", "ok");
    (0..2).for_each(|number| mesh.start_agent(number));
    mesh.wait_until_converged(WAIT_TIMEOUT);
    wait_until(WAIT_TIMEOUT, "the first request succeeds", || get(mesh.host(0), "9001"));
    wait_until(WAIT_TIMEOUT, "QUIC is used", || !is_by_tcp(&mesh, 0, "node-1"));
    let found = mesh.starling(0, &["check"]).stdout;
    assert!(found.lines().any(|line| line.contains("handshake") && line.ends_with("quantum computers")), "{found}");
}

#[test]
fn traffic_moves_to_tcp_and_back_without_failed_requests() {
    let (mut fallback, report) = carrier::blocked_under_load();
    let mesh = &mut fallback.mesh;
    assert_eq!(report.failed, 0, "safe requests are retried: {report}");
    assert!(is_by_tcp(mesh, 0, "node-1"), "{}", mesh.json(0, &["status"]));

    let load = OpenLoop::new("http://127.0.0.1:9001/", RATE, Duration::from_secs(30)).start_on(mesh.host(0));
    unblock(mesh.host(1));
    wait_until(WAIT_TIMEOUT, "QUIC is back", || !is_by_tcp(mesh, 0, "node-1"));
    wait_until(WAIT_TIMEOUT, "nothing runs over TCP", || mesh.json(0, &["status"])["hop"]["connections"]["tcp"] == 0);
    assert!(mesh.agent(0).log().contains("peer is reached over QUIC again"));
    let report = load.report();
    assert_eq!(report.failed, 0, "{report}");
}

#[test]
fn open_tcp_connection_breaks_when_udp_is_blocked_and_the_next_works() {
    let fallback = carrier::blocked_under_connection();
    wait_until(WAIT_TIMEOUT, "status names the peer", || is_by_tcp(&fallback.mesh, 0, "node-1"));
}

#[test]
fn blocked_quic_port_is_reported_and_the_mesh_works() {
    let mut mesh = prepare("quicport");
    (0..2).for_each(|number| block(mesh.host(number), "udp dport 7947"));
    let _server = mesh.host(1).web_server("127.0.0.1:8080", "ok");
    (0..2).for_each(|number| mesh.start_agent(number));
    mesh.wait_until_converged(WAIT_TIMEOUT);
    wait_until(WAIT_TIMEOUT, "requests succeed", || get(mesh.host(0), "9001"));
    mesh.starling(0, &["check", "--wait", "--timeout", "60s"]).expect_success("nothing fails");
    assert!(mesh.starling(0, &["check"]).stdout.contains("reached over TCP only: node-1"));
}

#[test]
fn foreign_traffic_on_the_tcp_port_is_refused_and_counted() {
    let mut mesh = prepare("tcpnoise");
    (0..2).for_each(|number| mesh.start_agent(number));
    mesh.wait_until_converged(WAIT_TIMEOUT);
    let address = mesh.host(1).address();
    let plain = mesh.host(0).run("curl", ["-s", "--max-time", "5", &format!("http://{address}:7947/")]);
    assert!(!plain.status.success(), "{plain:?}");
    let stranger = mesh.host(0).run("curl", ["-sk", "--max-time", "5", &format!("https://{address}:7947/")]);
    assert!(!stranger.status.success(), "{stranger:?}");
    let refused = |reason: &str| mesh.json(1, &["status"])["quic"][reason].as_u64().unwrap_or(0);
    wait_until(WAIT_TIMEOUT, "plaintext is counted", || refused("noise") == 1);
    wait_until(WAIT_TIMEOUT, "TLS without the mesh's protocol is counted", || refused("no-protocol") == 1);
    wait_until(WAIT_TIMEOUT, "nothing else is wrong", || mesh.starling(0, &["check"]).status.success());
}
