//! Fallback from QUIC to TCP between two hosts while UDP is blocked.

use std::time::{Duration, Instant, SystemTime};

use crate::{Host, MeshOfHosts, MeshPlan, OpenLoop, Process, Record, Report, wait_until};

const WAIT_TIMEOUT: Duration = Duration::from_secs(90);
/// Requests per second.
pub const RATE: u32 = 100;

const ECHO: &str = "import socketserver\n\
    class Echo(socketserver.BaseRequestHandler):\n    \
    def handle(self):\n        while data := self.request.recv(4096): self.request.sendall(data)\n\
    class Server(socketserver.ThreadingTCPServer):\n    allow_reuse_address = daemon_threads = True\n\
    Server(('127.0.0.1', 8081), Echo).serve_forever()";

/// Sends a message every 20 ms until its connection breaks and a new one works. Prints the time without a response, in seconds.
const ECHO_CLIENT: &str = "
import socket, sys, time
last = None
while True:
    broken = last
    try:
        with socket.create_connection(('127.0.0.1', 9002)) as connection:
            while connection.send(b'x') and connection.recv(1):
                if broken:
                    print(time.monotonic() - broken)
                    sys.exit()
                last = time.monotonic()
                print('echo', flush=True)
                time.sleep(0.02)
    except OSError:
        pass
    time.sleep(0.02)
";
const WARM_UP_ECHOES: usize = 100;

/// A running mesh in which UDP is blocked.
pub struct Fallback {
    _server: Process,
    /// The hosts of [`prepare`].
    pub mesh: MeshOfHosts,
    /// Time for which the client waited.
    pub delay: Duration,
}

/// Blocks UDP before the agents start, and measures the first request. Panics if it fails.
pub fn blocked_from_start() -> Fallback {
    let mut mesh = prepare("notudp");
    block(mesh.host(1), "meta l4proto udp");
    let server = mesh.host(1).web_server("127.0.0.1:8080", "ok");
    (0..2).for_each(|number| mesh.start_agent(number));
    mesh.wait_until_converged(WAIT_TIMEOUT);
    wait_until(WAIT_TIMEOUT, "the service is known", || {
        mesh.starling(0, &["endpoints", "orders"]).stdout.contains("node-1")
    });

    let began = Instant::now();
    assert!(get(mesh.host(0), "9001"), "{}", mesh.agent(0).log());
    let delay = began.elapsed();
    Fallback { _server: server, mesh, delay }
}

/// Blocks UDP under HTTP load, and measures for how long requests are slow or fail.
pub fn blocked_under_load() -> (Fallback, Report) {
    let mut mesh = prepare("midudp");
    let server = mesh.host(1).web_server("127.0.0.1:8080", "ok");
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
    let delay = disturbed_for(&report, blocked);
    (Fallback { _server: server, mesh, delay }, report)
}

/// Blocks UDP under an opaque TCP connection. Panics unless that connection breaks and a new one works.
pub fn blocked_under_connection() -> Fallback {
    let mut mesh = prepare("midtcp");
    let server = mesh.host(1).python_server(8081, ECHO, &[]);
    (0..2).for_each(|number| mesh.start_agent(number));
    mesh.wait_until_converged(WAIT_TIMEOUT);
    wait_until(WAIT_TIMEOUT, "QUIC is used", || !is_by_tcp(&mesh, 0, "node-1"));

    let mut client = mesh.host(0).python(ECHO_CLIENT, &[]);
    wait_until(WAIT_TIMEOUT, "the warm-up is over", || client.log().lines().count() > WARM_UP_ECHOES);
    block(mesh.host(1), "meta l4proto udp");
    assert!(client.wait(WAIT_TIMEOUT).success(), "{}", client.log());

    let seconds = client.log().lines().last().and_then(|line| line.parse().ok());
    let delay = Duration::from_secs_f64(seconds.expect("the client prints its delay"));
    Fallback { _server: server, mesh, delay }
}

/// Two hosts: the first one calls `orders` on the second.
pub fn prepare(name: &str) -> MeshOfHosts {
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

/// True if a request to this local port succeeds.
pub fn get(host: &Host, port: &str) -> bool {
    let url = format!("http://127.0.0.1:{port}/");
    host.run("curl", ["-sf", "--max-time", "5", &url]).stdout == "ok"
}

/// Drops incoming packets from other hosts that match an nftables expression, such as `udp dport 7946`.
pub fn block(host: &Host, kind: &str) {
    let rules = format!(
        "add table inet fw; add chain inet fw in {{ type filter hook input priority 0; }}; \
         add rule inet fw in iifname eth0 {kind} drop"
    );
    host.run("nft", [&rules]).expect_success("the firewall is loaded");
}

/// Removes the rules of [`block`].
pub fn unblock(host: &Host) {
    host.run("nft", ["delete table inet fw"]).expect_success("the firewall is gone");
}

/// True if host `number` reaches the node `other` only over TCP.
pub fn is_by_tcp(mesh: &MeshOfHosts, number: usize, other: &str) -> bool {
    mesh.json(number, &["status"])["hop"]["by_tcp"]
        .as_array()
        .is_some_and(|names| names.iter().any(|name| name == other))
}

/// Time from `moment` to the end of the last request that failed or took over 500 ms.
fn disturbed_for(report: &Report, moment: SystemTime) -> Duration {
    let is_disturbed = |request: &&Record| request.failure.is_some() || request.latency > Duration::from_millis(500);
    let last_end = report.requests.iter().filter(is_disturbed).map(Record::end).max();

    last_end.and_then(|end| (report.started + end).duration_since(moment).ok()).unwrap_or_default()
}
