//! Name resolution on real hosts, and coexistence of the agent with programs that use the same ports.
//!
//! Host 0 is the client. Host 1 offers services, and runs the DNS server of host 0 outside the mesh.

use std::fs;
use std::time::Duration;

use starling_testbed::{Host, MeshOfHosts, MeshPlan, NodeConfig, wait_until};

const WAIT_TIMEOUT: Duration = Duration::from_mins(1);

/// A DNS server on port 53 of `$1` that knows one address for `outside.example`, and no other name.
pub(super) const DNS_SERVER: &str = r"
import socket, sys
server = socket.socket(socket.AF_INET, socket.SOCK_DGRAM)
server.bind((sys.argv[1], 53))
while True:
    query, client = server.recvfrom(2000)
    end = query.index(0, 12) + 5
    is_known = query[12:end - 4].lower() == b'\x07outside\x07example\0'
    is_found = is_known and query[end - 3] == 1
    record = b'\xc0\x0c\0\1\0\1\0\0\0\1\0\4\xc0\0\2\1' if is_found else b''
    head = query[:2] + (b'\x81\x80' if is_known else b'\x81\x83') + bytes([0, 1, 0, is_found]) + bytes(4)
    server.sendto(head + query[12:end] + record, client)
";

/// Greets each client of port 3306 after `$1` seconds.
const LATE_GREETER: &str = r"
import socket, sys, time
server = socket.create_server(('127.0.0.1', 3306))
while True:
    client, _ = server.accept()
    time.sleep(float(sys.argv[1]))
    client.sendall(b'hello')
    client.close()
";

/// UDP echo server on port 5353.
const ECHO: &str = r"
import socket
server = socket.socket(socket.AF_INET, socket.SOCK_DGRAM)
server.bind(('127.0.0.1', 5353))
while True: server.sendto(*server.recvfrom(2000))
";

/// Like [`ECHO`], with a delay of three seconds.
const LATE_ECHO: &str = r"
import socket, time
server = socket.socket(socket.AF_INET, socket.SOCK_DGRAM)
server.bind(('127.0.0.1', 5353))
while True:
    datagram, client = server.recvfrom(2000)
    time.sleep(3)
    server.sendto(datagram, client)
";

/// Sends datagrams to `echo.mesh` from one socket, and prints each response.
const UDP_CLIENT: &str = r"
import socket, time
client = socket.socket(socket.AF_INET, socket.SOCK_DGRAM)
client.connect(('echo.mesh', 5353))
client.settimeout(5)
while True:
    try:
        client.send(b'hello')
        print(client.recv(99).decode(), flush=True)
    except OSError: time.sleep(0.2)
";

/// Binds port `$2` with protocol `$1` on all addresses, and prints `taken`.
const BIND_PORT: &str = r"
import socket, sys, time
kind = socket.SOCK_STREAM if sys.argv[1] == 'tcp' else socket.SOCK_DGRAM
taken = socket.socket(socket.AF_INET, kind)
taken.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1 if sys.argv[1] == 'tcp' else 0)
taken.bind(('0.0.0.0', int(sys.argv[2])))
if sys.argv[1] == 'tcp': taken.listen()
print('taken', flush=True)
time.sleep(600)
";

/// Starts both agents, and waits until they know the services.
fn mesh(name: &str, resolv_conf: &str, mut configure: impl FnMut(usize, &mut NodeConfig)) -> MeshOfHosts {
    let mut mesh = MeshPlan::new(name, 2).seeds(2).prepare(|number, config| {
        if number == 1 {
            config.service("orders", "127.0.0.1:8000").port(8080);
            config.service("db", "127.0.0.1:3306").protocol("tcp");
            config.service("echo", "127.0.0.1:5353").protocol("udp");
        }
        configure(number, config);
    });
    fs::write(mesh.host(0).resolv_conf(), resolv_conf).unwrap();
    (0..2).for_each(|number| mesh.start_agent(number));
    wait_until(WAIT_TIMEOUT, "node-0 knows the services", || {
        ["orders", "db", "echo"].iter().all(|name| mesh.starling(0, &["endpoints", name]).stdout.contains("node-1"))
    });
    mesh
}

fn install(mesh: &MeshOfHosts) {
    let config = mesh.node(0).config().display().to_string();
    let output = mesh.starling(0, &["capture", "install", "-c", &config]);
    assert!(!output.expect_success("install").contains("limits"), "{output:?}");
}

fn dig(host: &Host, server: &str, name: &str) -> String {
    host.run("dig", [&format!("@{server}"), "+short", "+tries=1", "+time=5", name]).stdout.trim().to_owned()
}

#[test]
fn each_dns_server_of_a_host_finds_services_while_the_agent_runs_and_other_names_always() {
    const SERVER: &str = "10.78.0.2";
    const ORIGINAL: &str = "nameserver 10.78.0.2\nsearch corp.example\n";
    let mut mesh = mesh("resolvers", ORIGINAL, |_, _| {});
    let _server = mesh.host(1).python(DNS_SERVER, &[SERVER]);
    wait_until(WAIT_TIMEOUT, "the DNS server responds", || dig(mesh.host(0), SERVER, "outside.example") == "192.0.2.1");
    assert_eq!(dig(mesh.host(0), SERVER, "orders.mesh"), "");
    install(&mesh);
    wait_until(WAIT_TIMEOUT, "services are found there, too", || {
        dig(mesh.host(0), SERVER, "orders.mesh").starts_with("127.77.")
    });
    assert_eq!(dig(mesh.host(0), SERVER, "outside.example"), "192.0.2.1");
    // A DHCP client rewrites the file.
    fs::write(mesh.host(0).resolv_conf(), ORIGINAL).unwrap();
    let finds = |name: &str| mesh.host(0).run("getent", ["ahostsv4", name]).status.success();
    assert!(finds("orders.mesh") && finds("outside.example"));
    mesh.kill9(0);
    let host = mesh.host(0);
    wait_until(WAIT_TIMEOUT, "other names are found without the agent", || {
        dig(host, SERVER, "outside.example") == "192.0.2.1"
    });
    assert_eq!(dig(host, SERVER, "orders.mesh"), "");
    mesh.starling(0, &["capture", "uninstall"]).expect_success("uninstall");
    assert_eq!(host.run("nft", ["list", "ruleset"]).stdout, "");
}

#[test]
fn datagrams_reach_a_service_whose_port_a_program_of_the_host_has() {
    let mesh = mesh("datagrams", "nameserver 10.78.0.2\n", |_, _| {});
    install(&mesh);
    let _echo = mesh.host(1).python_server(5353, ECHO, &[]);
    let host = mesh.host(0);
    wait_until(WAIT_TIMEOUT, "the service has an address", || !dig(host, "127.77.0.53", "echo.mesh").is_empty());
    let program = host.python(BIND_PORT, &["udp", "5353"]);
    wait_until(WAIT_TIMEOUT, "the program has its port", || program.log().contains("taken"));
    let client = "import socket; s = socket.socket(socket.AF_INET, socket.SOCK_DGRAM); s.settimeout(5); \
                  s.connect(('echo.mesh', 5353)); s.send(b'hello'); print(s.recv(99).decode())";
    wait_until(WAIT_TIMEOUT, "the echo comes back", || host.run("python3", ["-c", client]).stdout == "hello\n");
}

#[test]
fn socket_gets_late_responses_of_a_udp_service_also_after_a_restart_of_the_agent() {
    let mut mesh = mesh("lasting", "nameserver 10.78.0.2\n", |_, _| {});
    install(&mesh);
    let limits =
        "cd /proc/sys/net/netfilter && echo 1 >nf_conntrack_udp_timeout && echo 1 >nf_conntrack_udp_timeout_stream";
    mesh.host(0).run("sh", ["-c", limits]).expect_success("the conntrack timeout is shortened");
    let _echo = mesh.host(1).python_server(5353, LATE_ECHO, &[]);
    wait_until(WAIT_TIMEOUT, "the service has an address", || {
        !dig(mesh.host(0), "127.77.0.53", "echo.mesh").is_empty()
    });
    let client = mesh.host(0).python(UDP_CLIENT, &[]);
    let responses = || client.log().matches("hello").count();
    wait_until(WAIT_TIMEOUT, "a response arrives", || responses() > 0);
    mesh.agent(0).kill9();
    let before = responses();
    mesh.start_agent(0);
    wait_until(WAIT_TIMEOUT, "responses arrive by the next agent", || responses() > before);
}

#[test]
fn published_port_of_a_container_does_not_take_that_of_a_service() {
    let mesh = mesh("published", "nameserver 10.78.0.2\n", |_, _| {});
    install(&mesh);
    let _orders = mesh.host(1).web_server("127.0.0.1:8000", "orders");
    let host = mesh.host(0);
    let _container = host.web_server("127.0.0.1:9000", "container");
    // Container runtimes redirect published ports at each address of the host.
    let rules = "table ip published { chain output { type nat hook output priority -100; \
                 fib daddr type local tcp dport 8080 redirect to :9000; fib daddr type local udp dport 53 redirect to :9; }; }";
    host.run("nft", [rules]).expect_success("a container publishes ports");
    let get = |url: &str| host.run("curl", ["-s", "--max-time", "5", url]).stdout;
    wait_until(WAIT_TIMEOUT, "the service has its port", || get("http://orders.mesh:8080/") == "orders");
    assert_eq!(get("http://127.0.0.1:8080/"), "container");
}

#[test]
fn service_name_does_not_resolve_while_a_program_has_its_port_without_capture() {
    let mesh = mesh("ports", "nameserver 127.0.0.1\n", |_, config| {
        config.set("dns.listen", "127.0.0.1:53");
    });
    let host = mesh.host(0);
    let program = host.python(BIND_PORT, &["tcp", "8080"]);
    wait_until(WAIT_TIMEOUT, "the program has its port", || program.log().contains("taken"));
    let finds = || dig(host, "127.0.0.1", "orders.mesh");
    assert_eq!(finds(), "", "its address would lead to the program");
    let output = mesh.starling(0, &["check"]).stdout;
    assert!(output.contains("ports") && output.contains("python3"), "{output}");
    drop(program);
    wait_until(WAIT_TIMEOUT, "the service has its address again", || finds().starts_with("127.77."));
    let responds = || host.run("curl", ["-s", "--max-time", "5", "http://orders.mesh:8080/"]).status.success();
    wait_until(WAIT_TIMEOUT, "which leads to the mesh", responds);
}

#[test]
fn captured_connection_survives_the_conntrack_idle_timeout() {
    let mut mesh = mesh("idle", "nameserver 10.78.0.2\n", |_, _| {});
    let _greeter = mesh.host(1).python_server(3306, LATE_GREETER, &["9"]);
    install(&mesh);
    let limit = "echo 3 >/proc/sys/net/netfilter/nf_conntrack_tcp_timeout_established";
    mesh.host(0).run("sh", ["-c", limit]).expect_success("the conntrack timeout is shortened");
    // The agent reads the limit at its start, and periodically.
    mesh.kill9(0);
    mesh.start_agent(0);
    let host = mesh.host(0);
    let client = "import socket; s = socket.create_connection(('db.mesh', 3306), 30); print(s.recv(99).decode())";
    wait_until(WAIT_TIMEOUT, "the message arrives", || host.run("python3", ["-c", client]).stdout == "hello\n");
}

#[test]
fn seed_in_etc_hosts_is_found_without_a_nameserver() {
    let mut mesh = MeshPlan::new("etc-hosts", 2).seeds(1).prepare(|number, config| {
        if number == 1 {
            config.set("mesh.seeds", vec!["dns:seed-1:7947"]);
        }
    });
    fs::write(mesh.host(1).hosts_file(), "10.78.0.1 seed-1\n").unwrap();
    fs::write(mesh.host(1).resolv_conf(), "# no server\n").unwrap();

    mesh.start_agent(0);
    mesh.start_agent(1);
    mesh.wait_until_converged(WAIT_TIMEOUT);
}

/// Keeps asking host 1 for `orders.mesh` from one socket, and prints who responds: only the agent knows the name.
const DNS_CLIENT: &str = r"
import socket, time
client = socket.socket(socket.AF_INET, socket.SOCK_DGRAM)
client.settimeout(1)
while True:
    try:
        client.sendto(b'\0\1\1\0\0\1\0\0\0\0\0\0\6orders\4mesh\0\0\1\0\1', ('10.78.0.2', 53))
        print('agent' if client.recv(999)[7] else 'server', flush=True)
    except OSError: pass
    time.sleep(0.1)
";

#[test]
fn long_lived_dns_socket_follows_the_agent_as_it_stops_and_starts() {
    let mut mesh = mesh("dns-socket", "nameserver 10.78.0.2\n", |_, _| {});
    let _server = mesh.host(1).python_server(53, DNS_SERVER, &["10.78.0.2"]);
    install(&mesh);
    wait_until(WAIT_TIMEOUT, "queries are redirected", || {
        dig(mesh.host(0), "10.78.0.2", "orders.mesh").starts_with("127.77.")
    });

    let client = mesh.host(0).python(DNS_CLIENT, &[]);
    let wait_for = |responder: &str| {
        wait_until(WAIT_TIMEOUT, &format!("the {responder} responds"), || {
            client.log().lines().last() == Some(responder)
        });
    };
    wait_for("agent");

    mesh.agent(0).kill9();
    wait_for("server");

    mesh.start_agent(0);
    wait_for("agent");
}
