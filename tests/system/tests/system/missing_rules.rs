//! Calls to virtual IPs while a firewall reload has removed the rules. The test itself is the client and the programs.

use std::io::{ErrorKind, Read, Write};
use std::net::{Ipv4Addr, SocketAddrV4, TcpListener, TcpStream, UdpSocket};
use std::sync::Arc;
use std::thread;
use std::time::Duration;

use starling_host::capture::{CapturedNamespace, NamespaceKind, PodRules};
use starling_host::dns::VirtualIpRange;
use starling_host::netns::Netns;
use starling_testbed::{Host, MeshOfHosts, MeshPlan, Net, wait_until};

use super::hosts_entry::capture;
use super::syn_filter::{connect, dig, exchange, listen, open};

const WAIT_TIMEOUT: Duration = Duration::from_mins(1);
const PORT: u16 = 5432;
const RANGES: [&str; 2] = ["240.77.0.0/16", "127.77.0.0/16"];

/// Keeps connection tracking active, so that the kernel remembers a connection that was not redirected.
const STATEFUL_FIREWALL: &str = "flush ruleset; table ip firewall {
  chain nat { type nat hook output priority 0; }
  chain output { type filter hook output priority 0; ct state invalid counter; }
}";

/// A program that listens on all addresses at the port of the service.
struct Bystander {
    tcp: TcpListener,
    udp: UdpSocket,
}

impl Bystander {
    fn start(host: &Host) -> Self {
        let tcp = host.in_network(|| TcpListener::bind((Ipv4Addr::UNSPECIFIED, PORT))).unwrap();
        let udp = host.in_network(|| UdpSocket::bind((Ipv4Addr::UNSPECIFIED, PORT))).unwrap();
        tcp.set_nonblocking(true).unwrap();
        udp.set_nonblocking(true).unwrap();
        Self { tcp, udp }
    }

    /// Calls `address` over UDP and TCP.
    #[track_caller]
    fn assert_is_not_reached(&self, client: &Host, address: SocketAddrV4) {
        send_datagram(client, address);
        assert_eq!(connect(client, address).unwrap_err().kind(), ErrorKind::TimedOut, "{address}");

        assert_eq!(self.tcp.accept().unwrap_err().kind(), ErrorKind::WouldBlock);
        assert_eq!(self.udp.recv(&mut [0]).unwrap_err().kind(), ErrorKind::WouldBlock);
    }
}

fn send_datagram(host: &Host, address: SocketAddrV4) {
    host.in_network(|| UdpSocket::bind((Ipv4Addr::UNSPECIFIED, 0))?.send_to(b"!", address)).unwrap();
}

fn nft(host: &Host, script: &str) {
    host.run("nft", [script]).expect_success("nft");
}

/// Host 1 offers `db` over TCP and UDP. Also returns the address of `db` on host 0.
fn start(name: &str, range: &str) -> (MeshOfHosts, SocketAddrV4) {
    let mesh = MeshPlan::new(name, 2).unprivileged().captured().start(|number, config| {
        if number == 0 {
            config.set("dns.vip_range", range);
        } else {
            let ports = "stats = { address = '127.0.0.1:5432', protocol = 'udp' }".parse::<toml::Table>().unwrap();
            config.service("db", "127.0.0.1:5432").protocol("tcp").set("ports", ports);
        }
    });

    let mut vip = None;
    wait_until(WAIT_TIMEOUT, "the name resolves", || {
        vip = dig(&mesh, "db.mesh", "A").trim().parse().ok();
        vip.is_some()
    });
    (mesh, SocketAddrV4::new(vip.unwrap(), PORT))
}

fn wait_for_unanswered_syn(host: &Host, address: SocketAddrV4) {
    wait_until(WAIT_TIMEOUT, "the client has sent its SYN", || {
        host.run("ss", ["-Htn", "state", "syn-sent"]).stdout.contains(&address.to_string())
    });
}

#[test]
fn call_waits_for_the_rules_and_never_reaches_a_local_program() {
    for (number, range) in RANGES.into_iter().enumerate() {
        let (mesh, address) = start(&format!("flush-{number}"), range);
        let client = mesh.host(0);
        let bystander = Bystander::start(client);
        let server = listen(mesh.host(1));
        exchange(&open(client, address, &server));

        nft(client, STATEFUL_FIREWALL);
        bystander.assert_is_not_reached(client, address);

        let mut waiting = thread::scope(|scope| {
            let connecting =
                scope.spawn(|| client.in_network(|| TcpStream::connect_timeout(&address.into(), WAIT_TIMEOUT)));
            wait_for_unanswered_syn(client, address);
            capture(&mesh, 0, &["install"]);
            connecting.join().unwrap().unwrap()
        });
        waiting.write_all(b"!").unwrap();
        wait_until(WAIT_TIMEOUT, "the connection reaches the service", || {
            server.accept().is_ok_and(|(mut stream, _)| stream.read_exact(&mut [0]).is_ok())
        });

        // The package's unit does this when it restarts.
        capture(&mesh, 0, &["uninstall", "--keep-shut"]);
        bystander.assert_is_not_reached(client, address);

        capture(&mesh, 0, &["uninstall"]);
        assert!(!client.run("tc", ["qdisc", "show", "dev", "lo"]).expect_success("tc").contains("clsact"));
        assert!(!client.run("ip", ["route", "show", "table", "local"]).stdout.contains(".77."));
    }
}

#[test]
fn first_lookup_after_the_rules_have_returned_finds_a_withheld_name() {
    let (mut mesh, address) = start("flush-lookup", RANGES[0]);
    let _bystander = Bystander::start(mesh.host(0));

    nft(mesh.host(0), "flush ruleset");
    wait_until(WAIT_TIMEOUT, "the name is withheld", || mesh.agent(0).log().contains("does not resolve here"));

    capture(&mesh, 0, &["install"]);
    assert_eq!(dig(&mesh, "db.mesh", "A").trim(), address.ip().to_string());
}

/// A container reaches its host like this neighbour.
#[test]
fn neighbour_reaches_no_program_through_the_range_or_at_loopback() {
    let (mesh, address) = start("flush-neighbour", RANGES[0]);
    let host = mesh.host(0);
    let neighbour = mesh.host(1);
    let bystander = Bystander::start(host);

    // The neighbour sends its packets for these addresses to the host.
    let gateway = host.address();
    let script = format!(
        "echo 1 >/proc/sys/net/ipv4/conf/all/route_localnet && ip route add {} via {gateway} && \
         ip route add 127.9.0.0/16 via {gateway} table local",
        RANGES[0]
    );
    neighbour.run("sh", ["-c", &script]).expect_success("the routes");
    host.run("sh", ["-c", "echo 1 >/proc/sys/net/ipv4/ip_forward"]).expect_success("forwarding");

    nft(host, "flush ruleset");
    bystander.assert_is_not_reached(neighbour, address);
    bystander.assert_is_not_reached(neighbour, SocketAddrV4::new(Ipv4Addr::new(127, 9, 0, 1), PORT));
}

/// The output hook sees the interface of the original route, also after a redirect.
#[test]
fn calls_pass_a_firewall_that_lets_programs_use_only_loopback() {
    let (mesh, address) = start("flush-confined", RANGES[0]);
    let server = listen(mesh.host(1));
    let stats = mesh.host(1).in_network(|| UdpSocket::bind((Ipv4Addr::LOCALHOST, PORT))).unwrap();
    stats.set_nonblocking(true).unwrap();

    let rules =
        "table ip firewall { chain output { type filter hook output priority 0; meta skuid 0 oif != lo drop; }; }";
    nft(mesh.host(0), rules);

    exchange(&open(mesh.host(0), address, &server));
    wait_until(WAIT_TIMEOUT, "a datagram arrives", || {
        send_datagram(mesh.host(0), address);
        stats.recv(&mut [0]).is_ok_and(|length| length == 1)
    });
}

#[test]
fn pod_or_container_never_calls_its_own_program() {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();

    for (number, (kind, range)) in
        [(NamespaceKind::Container, RANGES[0]), (NamespaceKind::Pod, RANGES[1])].into_iter().enumerate()
    {
        let net = Net::new(&format!("flush-pod-{number}"), 1);
        let pod = net.host(0);
        // Like a container on an internal network.
        pod.run("ip", ["route", "flush", "default"]).expect_success("the route");
        let bystander = Bystander::start(pod);

        let rules = PodRules::new(VirtualIpRange::try_new(range.parse().unwrap()).unwrap(), "mesh");
        let address = SocketAddrV4::new(rules.range.address_at(9), PORT);
        let netns = pod.in_network(|| Netns::enter("/proc/thread-self/ns/net".as_ref())).unwrap();
        let (_sender, redirects) = tokio::sync::watch::channel(Arc::default());
        let mut namespace = runtime.block_on(CapturedNamespace::open(netns, kind, None, redirects)).unwrap();
        runtime.block_on(namespace.apply(&rules)).unwrap();

        nft(pod, STATEFUL_FIREWALL);
        bystander.assert_is_not_reached(pod, address);

        thread::scope(|scope| {
            let connecting =
                scope.spawn(|| pod.in_network(|| TcpStream::connect_timeout(&address.into(), WAIT_TIMEOUT)));
            wait_for_unanswered_syn(pod, address);
            assert!(!runtime.block_on(namespace.verify()));
            runtime.block_on(namespace.apply(&rules)).unwrap();

            let _client = connecting.join().unwrap().unwrap();
            wait_until(WAIT_TIMEOUT, "the agent gets the connection", || namespace.sockets().capture.accept().is_ok());
        });

        // Its programs may still have the address.
        runtime.block_on(namespace.release()).unwrap();
        assert!(connect(pod, address).is_err());
    }
}
