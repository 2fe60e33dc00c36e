//! Names and addresses of instances in each capture mode. Host 0 is the client.

use std::fs;
use std::time::Duration;

use starling_testbed::{Host, MeshOfHosts, MeshPlan, NodeConfig, Process, Program, wait_until};

const WAIT_TIMEOUT: Duration = Duration::from_mins(1);

/// Responds with `$1` and the port: at TCP ports 5432 and 9187, and at UDP port 8125.
const SERVER: &str = r"
import select, socket, sys
tcp = [socket.create_server(('127.0.0.1', port)) for port in (5432, 9187)]
udp = socket.socket(type=socket.SOCK_DGRAM)
udp.bind(('127.0.0.1', 8125))
while True:
    for ready in select.select(tcp + [udp], [], [])[0]:
        text = f'{sys.argv[1]}:{ready.getsockname()[1]}'.encode()
        try:
            if ready is udp: udp.sendto(text, udp.recvfrom(99)[1])
            else: ready.accept()[0].sendall(text)
        except OSError: pass
";

/// Calls each `HOST:PORT` once, right after the lookup, and prints the response.
const CLIENT: &str = r"
import socket, sys
for host, port in (argument.split(':') for argument in sys.argv[1:]):
    client = socket.socket(type=socket.SOCK_DGRAM if port == '8125' else socket.SOCK_STREAM)
    client.settimeout(30)
    client.connect((host, int(port)))
    if port == '8125': client.send(b'hello')
    print(client.recv(99).decode())
";

/// Hosts 1 and 2 offer `db`. The agent of host 0 is not started yet.
fn prepare(plan: &MeshPlan, configure_client: impl Fn(&mut NodeConfig)) -> (MeshOfHosts, [Process; 2]) {
    let mut mesh = plan.prepare(|number, config| {
        if number == 0 {
            return configure_client(config);
        }

        let ports = "metrics = { address = '127.0.0.1:9187', protocol = 'tcp' }\n\
                     stats = { address = '127.0.0.1:8125', protocol = 'udp' }";
        let service = config.service("db", "127.0.0.1:5432").protocol("tcp");
        service.set("instance", format!("pg-{number}")).set("ports", ports.parse::<toml::Table>().unwrap());
    });

    let servers = [1, 2].map(|number| mesh.host(number).python_server(8125, SERVER, &[&format!("pg-{number}")]));
    (1..3).for_each(|number| mesh.start_agent(number));
    (mesh, servers)
}

fn start_client(mesh: &mut MeshOfHosts) {
    mesh.start_agent(0);
    wait_until(WAIT_TIMEOUT, "node-0 knows both instances", || mesh.instances(0, "db") == 2);
}

fn install(mesh: &MeshOfHosts, arguments: &[&str]) {
    let config = mesh.node(0).config().display().to_string();
    let output = mesh.starling(0, &[&["capture", "install", "-c", &config], arguments].concat());
    assert!(!output.expect_success("install").contains("limits"), "{output:?}");
}

/// `wrapper` is a command that runs the client.
#[track_caller]
fn call(host: &Host, wrapper: &[&str], addresses: &[&str]) -> String {
    host.run("env", [wrapper, &["python3", "-c", CLIENT], addresses].concat()).expect_success("the calls").to_owned()
}

fn dig(host: &Host, arguments: &[&str]) -> String {
    host.run("dig", [&["+short"], arguments].concat()).stdout.trim().to_owned()
}

#[track_caller]
fn assert_each_port_is_reached(host: &Host, wrapper: &[&str]) {
    for instance in ["pg-1", "pg-2"] {
        let ports = [8125, 5432, 9187, 8125, 5432, 9187];
        let addresses = ports.map(|port| format!("{instance}.db.default.mesh:{port}"));
        let expected = ports.map(|port| format!("{instance}:{port}\n")).concat();
        assert_eq!(call(host, wrapper, &addresses.each_ref().map(String::as_str)), expected);
    }

    let balanced = call(host, wrapper, &["db.mesh:8125", "db.mesh:9187"]);
    assert_eq!(balanced.replace("pg-2", "pg-1"), "pg-1:8125\npg-1:9187\n");
}

#[test]
fn redirect_reaches_each_port_of_an_instance_also_after_a_restart() {
    let (mut mesh, _servers) = prepare(&MeshPlan::new("instance-nft", 3), |_| {});
    install(&mesh, &[]);
    start_client(&mut mesh);
    assert_each_port_is_reached(mesh.host(0), &[]);

    let vip = dig(mesh.host(0), &["pg-2.db.default.mesh"]);
    mesh.agent(0).terminate();
    mesh.agent(0).wait(WAIT_TIMEOUT);
    start_client(&mut mesh);
    assert_eq!(call(mesh.host(0), &[], &[&format!("{vip}:5432")]), "pg-2:5432\n");

    // Only a lookup waits for the socket of a UDP port, and a datagram that arrives before it is lost.
    wait_until(WAIT_TIMEOUT, "the cached address takes datagrams", || {
        let output = mesh.host(0).run("timeout", ["3", "python3", "-c", CLIENT, &format!("{vip}:8125")]);
        output.stdout == "pg-2:8125\n"
    });
}

#[test]
fn range_outside_loopback_serves_this_host_and_rejects_its_neighbours() {
    let (mut mesh, _servers) = prepare(&MeshPlan::new("instance-range", 3), |config| {
        config.set("dns.vip_range", "240.77.0.0/16");
    });
    install(&mesh, &[]);
    start_client(&mut mesh);
    assert_each_port_is_reached(mesh.host(0), &[]);

    let vip = dig(mesh.host(0), &["db.mesh"]);
    assert!(vip.starts_with("240.77."), "{vip}");
    mesh.host(1).run("ip", ["route", "add", "240.77.0.0/16", "via", "10.78.0.1"]).expect_success("the route");
    for port in [5432, 8125] {
        let call = mesh.host(1).run("python3", ["-c", CLIENT, &format!("{vip}:{port}")]);
        assert!(call.stderr.contains("Connection refused"), "{call:?}");
    }

    mesh.starling(0, &["capture", "uninstall"]).expect_success("uninstall");
    assert!(!mesh.host(0).run("ip", ["route", "show", "table", "local"]).stdout.contains("240.77."));
}

#[test]
fn listeners_of_an_instance_are_open_before_its_name_resolves() {
    let (mut mesh, _servers) = prepare(&MeshPlan::new("instance-listen", 3), |config| {
        config.set("dns.listen", "127.0.0.1:53");
    });
    fs::write(mesh.host(0).resolv_conf(), "nameserver 127.0.0.1\n").unwrap();
    start_client(&mut mesh);

    assert_each_port_is_reached(mesh.host(0), &[]);
}

#[test]
fn peer_gets_no_address_that_would_lead_to_a_local_program() {
    let (mut mesh, _servers) = prepare(&MeshPlan::new("instance-taken", 3).unprivileged(), |config| {
        config.service("db", "127.0.0.1:5432").protocol("tcp");
    });
    let _own_instance = mesh.host(0).web_server("0.0.0.0:5432", "own");
    mesh.start_agent(0);
    wait_until(WAIT_TIMEOUT, "node-0 knows all instances", || mesh.instances(0, "db") == 3);
    let look_up = |name| dig(mesh.host(0), &["@127.0.0.1", "-p", "5391", name]);

    assert!(look_up("node-0.db.default.mesh").starts_with("127.77."));
    assert_eq!(look_up("pg-1.db.default.mesh"), "");
}

#[test]
fn service_does_not_resolve_while_a_local_program_has_its_further_port() {
    let (mut mesh, _servers) = prepare(&MeshPlan::new("further-taken", 3).unprivileged(), |_| {});
    let own_metrics = mesh.host(0).web_server("0.0.0.0:9187", "own");
    start_client(&mut mesh);
    assert_eq!(dig(mesh.host(0), &["@127.0.0.1", "-p", "5391", "db.mesh"]), "");

    let cause = "db.mesh does not resolve here: its TCP port 9187 belongs to a local program";
    for text in [mesh.starling(0, &["check"]).stdout, mesh.agent(0).log()] {
        assert!(text.contains(cause) && text.contains("starling capture install"), "{text}");
    }

    drop(own_metrics);
    let mut vip = String::new();
    wait_until(WAIT_TIMEOUT, "the name resolves", || {
        vip = dig(mesh.host(0), &["@127.0.0.1", "-p", "5391", "db.mesh"]);
        !vip.is_empty()
    });
    assert!(call(mesh.host(0), &[], &[&format!("{vip}:9187")]).starts_with("pg-"));
}

#[test]
fn captured_namespace_reaches_each_port_of_an_instance() {
    let (mut mesh, _servers) = prepare(&MeshPlan::new("instance-netns", 3), |config| {
        config.may_run("api");
    });
    let script = "ip link set lo up && echo ready && exec sleep 1000";
    let container = mesh.host(0).spawn(Program::new("unshare").args(["--net", "sh", "-c", script]));
    wait_until(WAIT_TIMEOUT, "the namespace exists", || container.log().contains("ready"));

    let path = format!("/proc/{}/ns/net", container.pid());
    let config = fs::read_to_string(mesh.node(0).config()).unwrap();
    fs::write(mesh.node(0).config(), format!("{config}\n[[capture.namespace]]\npath = '{path}'\nsource = 'api'\n"))
        .unwrap();
    fs::write(mesh.host(0).resolv_conf(), "nameserver 127.77.0.53\n").unwrap();
    install(&mesh, &["--netns", &path]);
    start_client(&mut mesh);

    assert_each_port_is_reached(mesh.host(0), &["nsenter", &format!("--net={path}"), "--"]);
}

#[test]
fn captured_connections_to_a_members_address_reach_that_member() {
    let (mut mesh, _servers) = prepare(&MeshPlan::new("member-address", 3), |_| {});
    install(&mesh, &["--no-resolver", "--port", "5432", "--port", "9187"]);
    start_client(&mut mesh);
    wait_until(WAIT_TIMEOUT, "the ports are captured", || {
        mesh.host(0).run("python3", ["-c", CLIENT, "10.78.0.2:5432"]).status.success()
    });

    for (address, response) in
        [("10.78.0.2:5432", "pg-1:5432\n"), ("10.78.0.3:5432", "pg-2:5432\n"), ("10.78.0.3:9187", "pg-2:9187\n")]
    {
        assert_eq!(call(mesh.host(0), &[], &[address; 20]), response.repeat(20));
    }
}

/// musl and `options rotate` send queries for the mesh to the host's other DNS servers.
#[test]
fn truncated_query_to_another_server_is_redirected_over_tcp_too() {
    let mut mesh = MeshPlan::new("instance-srv", 2).seeds(1).prepare(|_, config| {
        for number in 0..111 {
            config.service("db", &format!("127.0.0.1:{}", 6000 + number)).set("instance", format!("pg-{number}"));
        }
    });
    fs::write(mesh.host(0).resolv_conf(), "nameserver 10.78.0.2\n").unwrap();
    let _server = mesh.host(1).python_server(53, crate::pod_dns::TCP_SERVER, &[]);
    install(&mesh, &[]);
    mesh.start_agent(0);

    let list = ["@10.78.0.2", "+tries=1", "_default._tcp._instances.db.default.mesh", "SRV"];
    wait_until(WAIT_TIMEOUT, "all instances are listed", || {
        dig(mesh.host(0), &list).matches(".db.default.mesh.").count() == 111
    });
    assert_eq!(dig(mesh.host(0), &["@10.78.0.2", "+tcp", "outside.example"]), "10.78.0.1");
}
