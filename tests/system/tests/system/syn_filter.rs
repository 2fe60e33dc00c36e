//! `connect()` to the name of an unavailable instance. Host 0 is the client, and the test itself is the program.

use std::io::{self, ErrorKind, Read, Write};
use std::net::{Ipv4Addr, SocketAddrV4, TcpListener, TcpStream};
use std::time::Duration;

use starling_host::capture::{PodRules, PodSockets, SynVerdict};
use starling_host::dns::VirtualIpRange;
use starling_testbed::{Host, MeshOfHosts, MeshPlan, Net, wait_until};

const WAIT_TIMEOUT: Duration = Duration::from_mins(1);
/// Long enough for a repeated SYN.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);
const PORT: u16 = 5432;

/// `keys` are those of `db` on both hosts. The agents are unprivileged.
pub(crate) fn start(name: &str, keys: &str) -> MeshOfHosts {
    let mesh = MeshPlan::new(name, 2).unprivileged().captured().start(|_, config| {
        let service = config.service("db", "127.0.0.1:5432").protocol("tcp");
        for (key, value) in keys.parse::<toml::Table>().unwrap() {
            service.set(&key, value);
        }
    });

    wait_until(WAIT_TIMEOUT, "node-0 knows both instances", || {
        dig(&mesh, "_default._tcp._instances.db.default.mesh", "SRV").matches(".mesh.").count() == 2
    });
    mesh
}

pub(crate) fn dig(mesh: &MeshOfHosts, name: &str, kind: &str) -> String {
    mesh.host(0).run("dig", ["+short", name, kind]).stdout
}

pub(crate) fn look_up(mesh: &MeshOfHosts, node: usize) -> SocketAddrV4 {
    let mut vip = None;
    wait_until(WAIT_TIMEOUT, "the name resolves", || {
        vip = dig(mesh, &format!("node-{node}.db.default.mesh"), "A").trim().parse().ok();
        vip.is_some()
    });
    SocketAddrV4::new(vip.unwrap(), PORT)
}

pub(crate) fn listen(host: &Host) -> TcpListener {
    host.in_network(|| TcpListener::bind((Ipv4Addr::LOCALHOST, PORT))).unwrap()
}

pub(crate) fn connect(host: &Host, address: SocketAddrV4) -> io::Result<TcpStream> {
    host.in_network(|| TcpStream::connect_timeout(&address.into(), CONNECT_TIMEOUT))
}

/// Both ends of the first new connection that reaches the server.
pub(crate) fn open(host: &Host, address: SocketAddrV4, server: &TcpListener) -> [TcpStream; 2] {
    let mut client: Option<TcpStream> = None;
    let mut accepted = None;
    server.set_nonblocking(true).unwrap();

    wait_until(WAIT_TIMEOUT, "a connection arrives", || {
        if client.as_ref().is_none_or(|client| client.peer_addr().is_err()) {
            client = connect(host, address).and_then(|mut stream| stream.write_all(b"!").map(|()| stream)).ok();
        }

        // Health checks send nothing.
        accepted = server.accept().ok().map(|(stream, _)| stream);
        accepted.as_mut().is_some_and(|stream| stream.read_exact(&mut [0]).is_ok())
    });
    [client.unwrap(), accepted.unwrap()]
}

pub(crate) fn exchange([client, server]: &[TcpStream; 2]) {
    for (mut from, mut to) in [(client, server), (server, client)] {
        let mut received = [0; 4];
        from.write_all(b"ping").unwrap();
        to.set_read_timeout(Some(WAIT_TIMEOUT)).unwrap();
        to.read_exact(&mut received).unwrap();
        assert_eq!(&received, b"ping");
    }
}

#[track_caller]
pub(crate) fn wait_for_error(host: &Host, address: SocketAddrV4, kind: ErrorKind) {
    wait_until(WAIT_TIMEOUT, &format!("connect() fails: {kind}"), || match connect(host, address) {
        Ok(mut stream) => {
            stream.set_read_timeout(Some(CONNECT_TIMEOUT)).unwrap();
            let _reset = stream.read(&mut [0]);
            false
        }
        Err(error) => error.kind() == kind,
    });
}

#[test]
fn closed_port_refuses_new_connections_until_its_program_listens() {
    let mesh = start("syn-closed", "");
    let client = mesh.host(0);

    for node in [1, 0] {
        let address = look_up(&mesh, node);
        let older = open(client, address, &listen(mesh.host(node)));

        wait_for_error(client, address, ErrorKind::ConnectionRefused);
        exchange(&older);
        exchange(&open(client, address, &listen(mesh.host(node))));
    }
}

#[test]
fn closed_port_is_known_without_a_call_after_a_restart_of_its_agent() {
    let mut mesh = MeshPlan::new("syn-restart", 2).captured().managed().start(|_, config| {
        config.service("db", "127.0.0.1:5432").protocol("tcp");
    });
    let vip = look_up(&mesh, 1).ip().to_string();

    mesh.restart_agent(1, WAIT_TIMEOUT);
    wait_until(WAIT_TIMEOUT, "the port is refused", || {
        mesh.host(0).run("nft", ["list set ip starling-optional syn_refuse"]).stdout.contains(&vip)
    });
}

#[test]
fn unhealthy_instance_is_reached_and_http_port_keeps_its_error_response() {
    let keys = "health = { http = '/primary', port = 8008, strict = true }\n\
                ports.web = { address = '127.0.0.1:8080', protocol = 'http', health = { tcp = true } }\n\
                ports.peer = { address = '127.0.0.1:2888', protocol = 'tcp', health = { tcp = true } }";
    let mesh = start("syn-unhealthy", keys);
    let client = mesh.host(0);
    let address = look_up(&mesh, 1);
    wait_for_error(client, address, ErrorKind::ConnectionRefused);

    let server = listen(mesh.host(1));
    exchange(&open(client, address, &server));
    wait_for_error(client, SocketAddrV4::new(*address.ip(), 2888), ErrorKind::ConnectionRefused);

    let response = client.run("curl", ["-si", &format!("http://{}:8080/", address.ip())]);
    assert!(response.stdout.starts_with("HTTP/1.1 50"), "{response:?}");
}

#[test]
fn connect_waits_for_a_host_that_is_down_and_fails_for_one_that_has_left() {
    let mut mesh = start("syn-down", "");
    let address = look_up(&mesh, 1);

    mesh.kill9(1);
    wait_for_error(mesh.host(0), address, ErrorKind::TimedOut);

    let server = listen(mesh.host(1));
    mesh.start_agent(1);
    exchange(&open(mesh.host(0), address, &server));

    mesh.agent(1).terminate();
    wait_for_error(mesh.host(0), address, ErrorKind::ConnectionRefused);
}

#[test]
fn verdicts_in_a_pod_expire_and_leave_open_connections_alone() {
    let net = Net::new("syn-pod", 2);
    let pod = net.host(0);
    pod.run("ip", ["route", "replace", "default", "via", "10.78.0.2"]).expect_success("the route");

    let range = VirtualIpRange::try_new("240.77.0.0/16".parse().unwrap()).unwrap();
    let rules = PodRules::new(range, "mesh");
    let installed = pod.in_network(|| rules.install()).unwrap();
    let sockets = pod.in_network(PodSockets::bind).unwrap();
    let filter = sockets.syn_filter(range).unwrap();

    let address = SocketAddrV4::new(range.address_at(9), PORT);
    let older = open(pod, address, &sockets.capture);
    for (verdict, kind) in [
        (SynVerdict::Drop, ErrorKind::TimedOut),
        (SynVerdict::RefuseRepeated, ErrorKind::ConnectionRefused),
        (SynVerdict::Refuse, ErrorKind::ConnectionRefused),
    ] {
        wait_until(WAIT_TIMEOUT, &format!("{verdict:?} applies"), || {
            filter.apply(&[(address, verdict)].into());
            exchange(&older);
            connect(pod, address).is_err_and(|error| error.kind() == kind)
        });

        filter.apply(&[(address, SynVerdict::Accept)].into());
        connect(pod, address).unwrap();
    }

    filter.apply(&[(address, SynVerdict::Refuse)].into());
    assert!(pod.in_network(|| installed.is_current()).unwrap());
    wait_until(WAIT_TIMEOUT, "the verdict expires", || connect(pod, address).is_ok());

    // The next agent replaces the rules.
    pod.in_network(|| rules.install()).unwrap();
    exchange(&older);
}
