//! Restarts of agents while programs hold idle connections: a database pool, event streams and `WebSocket` connections.

use std::fs::{self, File};
use std::io::Write;
use std::time::Duration;

use starling_testbed::{Host, MeshOfHosts, MeshPlan, NodeConfig, OpenLoop, Process, wait_until};

const WAIT_TIMEOUT: Duration = Duration::from_secs(40);

/// An HTTP service on port 9000 with an event stream and a WebSocket, and an echo server on port 5432.
const SERVER: &str = r#"
import http.server, socket, threading, time
class Web(http.server.BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"
    def do_GET(self):
        if self.path == "/events":
            self.send_response(200); self.send_header("Content-Type", "text/event-stream"); self.send_header("Transfer-Encoding", "chunked")
            self.end_headers(); self.wfile.write(b"9\r\ndata: x\n\n\r\n"); self.wfile.flush(); self.connection.recv(1); self.close_connection = True
        elif self.headers.get("Upgrade"):
            self.send_response(101); self.send_header("Connection", "Upgrade"); self.send_header("Upgrade", "websocket"); self.end_headers()
            self.wfile.flush(); self.connection.recv(1); self.close_connection = True
        else:
            self.send_response(200); self.send_header("Content-Length", "2"); self.end_headers(); self.wfile.write(b"ok")
    def log_message(self, *a): pass
def echo(c):
    try:
        while data := c.recv(4096): c.sendall(data)
    except OSError: pass
def database():
    s = socket.create_server(("127.0.0.1", 5432))
    while True: threading.Thread(target=echo, args=(s.accept()[0],), daemon=True).start()
threading.Thread(target=database, daemon=True).start()
http.server.ThreadingHTTPServer(("127.0.0.1", 9000), Web).serve_forever()
"#;

/// Keeps five idle connections of each kind open, and opens them again when they end.
const IDLE: &str = r#"
import socket, threading, time
GET = "GET %s HTTP/1.1\r\nHost: web\r\n%s\r\n"
UPGRADE = "Connection: Upgrade\r\nUpgrade: websocket\r\nSec-WebSocket-Version: 13\r\nSec-WebSocket-Key: dGhlIHNhbXBsZSBub25jZQ==\r\n"
def hold(port, first):
    while True:
        try:
            s = socket.create_connection(("127.0.0.1", port)); s.sendall(first); s.recv(4096); print("open", flush=True)
            while s.recv(4096): pass
        except OSError: pass
        time.sleep(0.1)
for port, first in (5432, "x"), (8080, GET % ("/events", "")), (8080, GET % ("/socket", UPGRADE)):
    for _ in range(5): threading.Thread(target=hold, args=(port, first.encode()), daemon=True).start()
time.sleep(600)
"#;

fn configure_web_and_db(number: usize, node: &mut NodeConfig) {
    if number == 0 {
        node.listener("127.0.0.1:8080", "web");
        node.listener("127.0.0.1:5432", "db");
    } else {
        node.service("web", "127.0.0.1:9000").protocol("http").port(80);
        node.service("db", "127.0.0.1:5432").protocol("tcp").port(5432);
    }
}

/// Starts [`SERVER`] and [`IDLE`], and returns both processes once all connections are open.
fn open_idle_connections(mesh: &MeshOfHosts, url: &str) -> (Process, Process) {
    let server = mesh.host(1).python_server(9000, SERVER, &[]);
    wait_until(WAIT_TIMEOUT, "the service is reached", || {
        mesh.host(0).run("curl", ["-sf", "-m", "2", url]).status.success()
    });

    let idle = mesh.host(0).python(IDLE, &[]);
    wait_until(WAIT_TIMEOUT, "all idle connections are open", || idle.log().matches("open").count() >= 15);
    (server, idle)
}

#[test]
fn no_request_is_lost_when_either_agent_restarts_beside_idle_connections() {
    let mut mesh = MeshPlan::new("restart", 2).managed().start(configure_web_and_db);
    mesh.wait_until_converged(WAIT_TIMEOUT);
    let url = "http://127.0.0.1:8080/";
    let _programs = open_idle_connections(&mesh, url);

    let load = OpenLoop::new(url, 20, Duration::from_secs(20)).start_on(mesh.host(0));
    for number in [1, 0] {
        mesh.restart_agent(number, WAIT_TIMEOUT);
        mesh.wait_until_converged(WAIT_TIMEOUT);
    }
    let report = load.report();
    assert_eq!(report.failed, 0, "{report}");
}

#[test]
fn no_request_by_name_is_lost_when_the_agent_restarts_without_capture() {
    let mut mesh = MeshPlan::new("vips", 2).managed().start(|number, node| {
        node.set("dns.listen", "127.0.0.1:53");
        if number == 1 {
            node.service("web", "127.0.0.1:9000").protocol("http").port(80);
        }
    });
    let _server = mesh.host(1).python_server(9000, SERVER, &[]);
    std::fs::write(mesh.host(0).resolv_conf(), "nameserver 127.0.0.1\n").expect("a host's resolv.conf can be written");
    mesh.wait_until_converged(WAIT_TIMEOUT);
    let url = "http://web.mesh/";
    wait_until(WAIT_TIMEOUT, "the service is reached", || {
        mesh.host(0).run("curl", ["-sf", "-m", "2", url]).status.success()
    });
    let load = OpenLoop::new(url, 20, Duration::from_secs(8)).start_on(mesh.host(0));
    mesh.restart_agent(0, WAIT_TIMEOUT);
    let report = load.report();
    assert_eq!(report.failed, 0, "{report}");
}

/// Takes over from each agent twice, under load and beside idle connections and streams.
fn check_takeovers(mesh: &mut MeshOfHosts, url: &str) {
    let (_server, idle) = open_idle_connections(mesh, url);

    let load = OpenLoop::new(url, 20, Duration::from_secs(15)).start_on(mesh.host(0));
    let mut retired = [1, 0, 0, 1].map(|number| {
        let retired = mesh.take_over(number, WAIT_TIMEOUT);
        // A retired agent gets no first connection to a host behind NAT (docs/limits.md).
        mesh.host(0).run("curl", ["-sf", url]).expect_success("a call after the takeover");
        retired
    });
    for without_streams in &mut retired[2..] {
        assert!(without_streams.wait(WAIT_TIMEOUT).success());
    }

    let report = load.report();
    assert_eq!(report.failed, 0, "{report}");
    assert_eq!(idle.log().matches("open").count(), 15, "no connection was opened again");
}

#[test]
fn calls_by_name_continue_during_takeovers_without_capture() {
    let mut mesh = MeshPlan::new("overlap", 2).start(|number, node| {
        configure_web_and_db(number, node);
        node.set("dns.listen", "127.0.0.1:53");
    });
    fs::write(mesh.host(0).resolv_conf(), "nameserver 127.0.0.1\n").unwrap();
    check_takeovers(&mut mesh, "http://web.mesh/");
}

#[test]
fn calls_to_a_host_behind_nat_continue_during_takeovers() {
    let mut mesh = MeshPlan::new("overnat", 2).seeds(1).prepare(|number, node| {
        configure_web_and_db(number, node);
        if number == 1 {
            node.set("mesh.advertise", "10.99.0.3");
        }
    });
    mesh.host(1).run("sh", ["-ec", crate::nat::BEHIND_NAT]).expect_success("the NAT");
    (0..2).for_each(|number| mesh.start_agent(number));
    check_takeovers(&mut mesh, "http://127.0.0.1:8080/");
}

/// Prints a line for each echo on one connection.
const SESSION: &str = r#"
import socket, time
s = socket.create_connection(("127.0.0.1", 5432))
while s.send(b"x") and s.recv(1) == b"x": print("echo", flush=True); time.sleep(0.05)
"#;

#[test]
fn connection_to_a_host_behind_nat_survives_a_restart_of_either_agent() {
    let mut mesh = MeshPlan::new("resume", 2).seeds(1).managed().prepare(|number, node| {
        if number == 0 {
            node.listener("127.0.0.1:8080", "web");
            node.listener("127.0.0.1:5432", "db");
        } else {
            node.set("mesh.advertise", "10.99.0.3").service("web", "127.0.0.1:9000");
            node.service("db", "127.0.0.1:5432").protocol("tcp").port(5432);
        }
    });
    mesh.host(1).run("sh", ["-ec", crate::nat::BEHIND_NAT]).expect_success("the NAT");
    let _server = mesh.host(1).python_server(9000, SERVER, &[]);
    (0..2).for_each(|number| mesh.start_agent(number));
    wait_until(WAIT_TIMEOUT, "the host is reached", || {
        mesh.host(0).run("curl", ["-sf", "-m", "2", "http://127.0.0.1:8080/"]).status.success()
    });

    let session = mesh.host(0).python(SESSION, &[]);
    let wait_for_echoes = || {
        let echoes = || session.log().lines().filter(|line| *line == "echo").count();
        let before = echoes();
        wait_until(WAIT_TIMEOUT, "the connection works", || echoes() > before + 1);
    };

    wait_for_echoes();
    for number in [1, 0] {
        mesh.restart_agent(number, WAIT_TIMEOUT);
        wait_for_echoes();
    }

    restart_again_during_the_start(&mut mesh);
    wait_for_echoes();
}

/// The second restart comes while the new process reads its configuration.
fn restart_again_during_the_start(mesh: &mut MeshOfHosts) {
    let manager = mesh.agent(0).pid();
    during_restart(mesh, 0, |mesh| {
        request_restart(mesh.host(0), manager);
        wait_until(WAIT_TIMEOUT, "the new process holds the signal back", || has_pending_signal(manager));
    });
}

/// Restarts a managed agent. During `action`, the new process waits for its configuration, which is a pipe for that moment.
pub(crate) fn during_restart(mesh: &mut MeshOfHosts, number: usize, action: impl FnOnce(&MeshOfHosts)) {
    let manager = mesh.agent(number).pid();
    let host = mesh.host(number);
    let config = mesh.node(number).config();
    let saved = config.with_extension("saved");
    fs::rename(config, &saved).unwrap();
    host.run("mkfifo", [config.to_str().unwrap()]).expect_success("mkfifo");

    request_restart(host, manager);
    let mut pipe = File::options().write(true).open(config).unwrap();
    fs::rename(&saved, config).unwrap();

    action(mesh);
    pipe.write_all(&fs::read(config).unwrap()).unwrap();
}

/// Signals only the service manager: a reload of the agent would read the pipe.
fn request_restart(host: &Host, manager: u32) {
    host.run("sh", ["-c", &format!("kill -HUP {manager}")]).expect_success("the signal");
}

/// Whether the child of this process has blocked a signal that was sent to it.
fn has_pending_signal(parent: u32) -> bool {
    let child = fs::read_to_string(format!("/proc/{parent}/task/{parent}/children")).unwrap();
    let status = fs::read_to_string(format!("/proc/{}/status", child.trim())).unwrap_or_default();
    status.lines().any(|line| line.starts_with("ShdPnd:") && !line.ends_with("0000000000000000"))
}
