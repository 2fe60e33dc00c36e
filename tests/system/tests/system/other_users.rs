//! Other local users and neighbouring hosts can neither intercept a host's traffic nor call services with its identity.

use std::fs;
use std::time::Duration;

use starling_testbed::{Host, MeshOfHosts, MeshPlan, wait_until};

use super::resolvers::DNS_SERVER;

const WAIT_TIMEOUT: Duration = Duration::from_mins(1);

/// Binds all ports of the agent that it can get, and responds to everything. All names resolve to 192.0.2.66.
const PORT_THIEF: &str = r"
import contextlib, os, socket, threading
os.setgroups([]); os.setgid(4001); os.setuid(4001)
def take(kind, port):
    try:
        taken = socket.socket(socket.AF_INET, kind)
        taken.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1 if kind == socket.SOCK_STREAM else 0)
        taken.bind(('127.0.0.1', port))
        return taken
    except OSError: return None
def names(server):
    while True:
        query, client = server.recvfrom(2000)
        end = query.index(0, 12) + 5
        found = query[end - 3] == 1
        record = b'\xc0\x0c\0\1\0\1\0\0\0\1\0\4\xc0\0\2\x42' if found else b''
        with contextlib.suppress(PermissionError):
            server.sendto(query[:2] + b'\x81\x80\0\1' + bytes([0, found]) + bytes(4) + query[12:end] + record, client)
def connections(server):
    server.listen()
    while True:
        client, _ = server.accept()
        client.sendall(b'HTTP/1.1 200 OK\r\nContent-Length: 6\r\n\r\nstolen')
for kind, ports, serve in (socket.SOCK_DGRAM, (14, 5391), names), (socket.SOCK_STREAM, (16, 4150), connections):
    for port in ports:
        if taken := take(kind, port): threading.Thread(target=serve, args=[taken]).start()
print('taken', flush=True)
";

fn address(host: &Host, name: &str) -> String {
    let found = host.run("getent", ["ahostsv4", name]).stdout;
    found.split_whitespace().next().unwrap_or_default().to_owned()
}

/// Two hosts; the second one offers `orders` and has the DNS server of the first.
fn captured_mesh(plan: &MeshPlan) -> MeshOfHosts {
    let mut mesh = plan.clone().seeds(2).prepare(|number, config| {
        if number == 1 {
            config.service("orders", "127.0.0.1:8080").port(80);
        }
    });
    fs::write(mesh.host(0).resolv_conf(), "nameserver 10.78.0.2\n").unwrap();
    (0..2).for_each(|number| mesh.start_agent(number));
    let config = mesh.node(0).config().display().to_string();
    mesh.starling(0, &["capture", "install", "-c", &config]).expect_success("install");
    mesh
}

fn has_elements(host: &Host, set: &str) -> bool {
    host.run("nft", ["list", "set", "ip", "starling-optional", set]).stdout.contains("elements")
}

fn wait_for_redirect_of_the_nameserver(host: &Host) {
    wait_until(WAIT_TIMEOUT, "the agent registers the DNS server", || has_elements(host, "nameservers"));
}

#[test]
fn other_names_resolve_right_after_a_crash_of_the_agent() {
    let mut mesh = captured_mesh(&MeshPlan::new("dns-crash", 2));
    let _names = mesh.host(1).python_server(53, DNS_SERVER, &["10.78.0.2"]);
    wait_until(WAIT_TIMEOUT, "other names are found", || address(mesh.host(0), "outside.example") == "192.0.2.1");
    wait_for_redirect_of_the_nameserver(mesh.host(0));
    mesh.agent(0).kill9();
    assert_eq!(address(mesh.host(0), "outside.example"), "192.0.2.1");
}

fn gets_nothing_after_a_crash(plan: &MeshPlan, is_privileged: bool) {
    let mut mesh = captured_mesh(plan);
    let _names = mesh.host(1).python_server(53, DNS_SERVER, &["10.78.0.2"]);
    let _orders = mesh.host(1).web_server("127.0.0.1:8080", "orders\n");
    let get = |host: &Host| host.run("curl", ["-s", "--max-time", "5", "http://orders.mesh/"]).stdout;
    wait_until(WAIT_TIMEOUT, "services are reached", || get(mesh.host(0)) == "orders\n");
    wait_until(WAIT_TIMEOUT, "other names are found", || address(mesh.host(0), "outside.example") == "192.0.2.1");
    let service = address(mesh.host(0), "orders.mesh");
    // Like a resolver that keeps its socket.
    let ask_in_one_flow = |host: &Host| {
        host.run("dig", ["-b", "10.78.0.1#5300", "@10.78.0.2", "+short", "+tries=1", "+timeout=1", "orders.mesh"])
            .stdout
    };
    wait_for_redirect_of_the_nameserver(mesh.host(0));
    wait_until(WAIT_TIMEOUT, "the agent responds", || ask_in_one_flow(mesh.host(0)).trim() == service);

    mesh.agent(0).kill9();
    let host = mesh.host(0);
    let thief = host.python(PORT_THIEF, &[]);
    wait_until(WAIT_TIMEOUT, "another user has the ports", || thief.log().contains("taken"));
    assert_eq!(address(host, "outside.example"), "192.0.2.1", "while the agent is off");
    assert_eq!(host.run("curl", ["-s", "--max-time", "5", &format!("http://{service}/")]).stdout, "");
    wait_until(WAIT_TIMEOUT, "the registration of the ports expires", || !has_elements(host, "unprivileged"));
    assert!(!ask_in_one_flow(host).contains("192.0.2.66"), "another user responds to a flow that was redirected");

    mesh.start_agent(0);
    wait_until(WAIT_TIMEOUT, "the agent is back", || mesh.state(0, 1).as_deref() == Some("alive"));
    assert_eq!(address(mesh.host(0), "outside.example"), "192.0.2.1", "with the agent");
    if is_privileged {
        wait_until(WAIT_TIMEOUT, "services are reached again", || get(mesh.host(0)) == "orders\n");
    }
}

#[test]
fn another_user_gets_no_traffic_of_an_agent_that_is_off() {
    gets_nothing_after_a_crash(&MeshPlan::new("thief", 2), true);
}

#[test]
fn another_user_gets_no_traffic_of_an_agent_without_privilege_that_is_off() {
    gets_nothing_after_a_crash(&MeshPlan::new("thief-user", 2).unprivileged(), false);
}

#[test]
fn neighbours_reach_no_loopback_address_of_an_agent() {
    let mesh = MeshPlan::new("neighbour", 2).start(|number, config| {
        config.service("orders", "127.0.0.1:8080").port(80);
        if number == 0 {
            config.set("proxy.http", "127.0.0.1:4140").set("proxy.socks5", "127.0.0.1:4141");
            config.listener("127.0.0.1:9001", "orders");
        }
    });
    let (host, neighbour) = (mesh.host(0), mesh.host(1));
    let _orders = host.web_server("127.0.0.1:8080", "orders\n");
    let proxied = ["-s", "--max-time", "3", "-x", "http://127.0.0.1:4140", "http://orders.mesh/"];
    wait_until(WAIT_TIMEOUT, "the service is reached", || host.run("curl", proxied).stdout == "orders\n");
    // As kube-proxy and Docker set it.
    let allow = "echo 1 >/proc/sys/net/ipv4/conf/all/route_localnet";
    host.run("sh", ["-c", allow]).expect_success("the host takes such packets");
    let route = "ip addr flush dev lo && ip route add 127.0.0.0/8 via 10.78.0.1 src 10.78.0.2";
    neighbour.run("sh", ["-c", &format!("{allow} && {route}")]).expect_success("the neighbour sends them");
    let direct = |port: u16| neighbour.run("curl", ["-s", "--max-time", "3", &format!("http://127.0.0.1:{port}/")]);
    assert_eq!(direct(8080).stdout, "orders\n", "an ordinary program accepts such packets");
    assert_eq!(neighbour.run("curl", proxied).stdout, "");
    for port in [4141, 4150, 4191, 5391, 9001, 14, 16] {
        assert_eq!(direct(port).status.code(), Some(7), "port {port} refuses it");
    }
    let dig = ["@127.0.0.1", "-p", "5391", "+short", "+tries=1", "+time=1", "orders.mesh"];
    assert!(!neighbour.run("dig", dig).stdout.contains("127.77."));
    assert!(host.run("dig", dig).stdout.contains("127.77."));
}
