//! Fallback from QUIC to TCP while UDP is blocked, and the return to QUIC. The tests print their measurements.

use std::time::{Duration, Instant, SystemTime};

use starling_testbed::{Host, MeshOfHosts, MeshPlan, OpenLoop, Report, wait_until};

const WAIT_TIMEOUT: Duration = Duration::from_secs(90);
/// This limit and the next are three times the documented ones, because tests run in parallel.
const MAX_FIRST_REQUEST_TIME: Duration = Duration::from_secs(3);
const MAX_FAILOVER_TIME: Duration = Duration::from_secs(6);
/// Requests per second.
const RATE: u32 = 100;

/// Two hosts: the first one calls `orders` on the second.
fn prepare(name: &str) -> MeshOfHosts {
    MeshPlan::new(name, 2).prepare(|number, node| {
        if number == 0 {
            node.listener("127.0.0.1:9001", "orders");
            node.listener("127.0.0.1:9002", "echo");
        } else {
            node.service("orders", "127.0.0.1:8080").protocol("http");
            node.service("echo", "127.0.0.1:8081").protocol("tcp");
        }
    })
}

fn get(host: &Host, port: &str) -> bool {
    let url = format!("http://127.0.0.1:{port}/");
    host.run("curl", ["-sf", "--max-time", "5", &url]).stdout == "ok"
}

/// Drops incoming packets from other hosts that match an nftables expression, such as `udp dport 7946`.
pub(crate) fn block(host: &Host, kind: &str) {
    let rules = format!(
        "add table inet fw; add chain inet fw in {{ type filter hook input priority 0; }}; \
         add rule inet fw in iifname eth0 {kind} drop"
    );
    host.run("nft", [&rules]).expect_success("the firewall is loaded");
}

pub(crate) fn unblock(host: &Host) {
    host.run("nft", ["delete table inet fw"]).expect_success("the firewall is gone");
}

fn is_by_tcp(mesh: &MeshOfHosts, number: usize, other: &str) -> bool {
    mesh.json(number, &["status"])["hop"]["by_tcp"]
        .as_array()
        .is_some_and(|names| names.iter().any(|name| name == other))
}

/// Time from `moment` to the end of the last request that failed or took over 500 ms.
fn disturbed_for(report: &Report, moment: SystemTime) -> Duration {
    let moment = moment.duration_since(SystemTime::UNIX_EPOCH).unwrap().as_secs_f64() * 1000.0;
    let ended = report.requests.iter().filter(|(_, latency, status)| *status == 0 || *latency > 500.0);
    let ends = ended.map(|(at, latency, _)| report.unix_ms(at + latency) - moment);
    Duration::from_secs_f64(ends.fold(0.0, f64::max) / 1000.0)
}

#[test]
fn mesh_forms_over_tcp_when_udp_is_blocked_from_the_start() {
    let mut mesh = prepare("notudp");
    block(mesh.host(1), "meta l4proto udp");
    let _server = mesh.host(1).web_server("127.0.0.1:8080", "ok");
    (0..2).for_each(|number| mesh.start_agent(number));
    mesh.wait_until_converged(WAIT_TIMEOUT);
    wait_until(WAIT_TIMEOUT, "the service is known", || {
        mesh.starling(0, &["endpoints", "orders"]).stdout.contains("node-1")
    });
    let began = Instant::now();
    assert!(get(mesh.host(0), "9001"), "{}", mesh.agent(0).log());
    let took = began.elapsed();
    println!("UDP blocked at the start: first request after {took:?}");
    assert!(took <= MAX_FIRST_REQUEST_TIME, "{took:?}");
    wait_until(WAIT_TIMEOUT, "status names the peer", || is_by_tcp(&mesh, 0, "node-1"));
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
    let mut mesh = prepare("midudp");
    let _server = mesh.host(1).web_server("127.0.0.1:8080", "ok");
    (0..2).for_each(|number| mesh.start_agent(number));
    mesh.wait_until_converged(WAIT_TIMEOUT);
    wait_until(WAIT_TIMEOUT, "the first request succeeds", || get(mesh.host(0), "9001"));
    wait_until(WAIT_TIMEOUT, "QUIC is used", || !is_by_tcp(&mesh, 0, "node-1"));

    let load = OpenLoop::new("http://127.0.0.1:9001/", RATE, Duration::from_secs(10)).start_on(mesh.host(0));
    let began = Instant::now();
    wait_until(WAIT_TIMEOUT, "the warm-up is over", || began.elapsed() > Duration::from_secs(3));
    let blocked = SystemTime::now();
    block(mesh.host(1), "meta l4proto udp");
    let report = load.report();
    let disturbed = disturbed_for(&report, blocked);
    println!("UDP blocked under load: disturbed for {disturbed:?}, {} of {} failed", report.failed, report.sent);
    assert!(disturbed <= MAX_FAILOVER_TIME, "{disturbed:?}: {report}");
    assert_eq!(report.failed, 0, "idempotent requests are retried: {report}");
    assert!(is_by_tcp(&mesh, 0, "node-1"), "{}", mesh.json(0, &["status"]));

    let load = OpenLoop::new("http://127.0.0.1:9001/", RATE, Duration::from_secs(30)).start_on(mesh.host(0));
    unblock(mesh.host(1));
    let opened = Instant::now();
    wait_until(WAIT_TIMEOUT, "QUIC is back", || !is_by_tcp(&mesh, 0, "node-1"));
    let back = opened.elapsed();
    wait_until(WAIT_TIMEOUT, "nothing runs over TCP", || mesh.json(0, &["status"])["hop"]["connections"]["tcp"] == 0);
    println!("UDP open again: QUIC is back after {back:?}, the last TCP connection gone after {:?}", opened.elapsed());
    assert!(mesh.agent(0).log().contains("peer is reached over QUIC again"));
    let report = load.report();
    println!("while it moved back: {report}");
    assert_eq!(report.failed, 0, "{report}");
}

const ECHO: &str = "import socketserver\n\
    class Echo(socketserver.BaseRequestHandler):\n    \
    def handle(self):\n        while data := self.request.recv(4096): self.request.sendall(data)\n\
    class Server(socketserver.ThreadingTCPServer):\n    allow_reuse_address = daemon_threads = True\n\
    Server(('127.0.0.1', 8081), Echo).serve_forever()";

/// Sends a message every 20 ms, and reconnects after errors. Prints the longest time without a response in seconds, and the number
/// of connections.
const ECHO_CLIENT: &str = "import socket, sys, time\n\
    end, last, longest, count, line = time.time() + float(sys.argv[1]), None, 0.0, 0, None\n\
    while time.time() < end:\n    try:\n        if line is None:\n            \
    line = socket.create_connection(('127.0.0.1', 9002), 20); count += 1\n        \
    line.sendall(b'hello')\n        if not line.recv(5): raise OSError('ended')\n        \
    now = time.time(); longest = max(longest, now - (last or now)); last = now\n    \
    except OSError:\n        line = None\n    time.sleep(0.02)\n\
    print(max(longest, end - (last or 0)), count)";

#[test]
fn open_tcp_connection_breaks_quickly_when_udp_is_blocked_and_the_next_works() {
    let mut mesh = prepare("midtcp");
    let (_server, _echo) =
        (mesh.host(1).web_server("127.0.0.1:8080", "ok"), mesh.host(1).python_server(8081, ECHO, &[]));
    (0..2).for_each(|number| mesh.start_agent(number));
    mesh.wait_until_converged(WAIT_TIMEOUT);
    let run_client = |seconds: &str| {
        let output = mesh.host(0).run("python3", ["-c", ECHO_CLIENT, seconds]).stdout;
        let mut words = output.split_whitespace().map(|word| word.parse::<f64>().unwrap_or_default());
        (words.next().unwrap_or_default(), words.next().unwrap_or_default())
    };
    wait_until(WAIT_TIMEOUT, "the echo responds", || run_client("0.5").0 < 0.5);
    let (longest, connections) = std::thread::scope(|scope| {
        let client = scope.spawn(|| run_client("8"));
        let began = Instant::now();
        wait_until(WAIT_TIMEOUT, "the warm-up is over", || began.elapsed() > Duration::from_secs(3));
        block(mesh.host(1), "meta l4proto udp");
        client.join().unwrap()
    });
    println!("UDP blocked under a connection of opaque TCP: no response for {longest} s, {connections} connections");
    assert!(connections > 1.0, "the connection did not break");
    assert!(longest > 0.0 && longest <= MAX_FAILOVER_TIME.as_secs_f64(), "{longest} s");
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
