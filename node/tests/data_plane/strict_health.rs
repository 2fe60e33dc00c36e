//! Strict health checks: only the primary gets calls, whatever its callers believe.

use std::net::SocketAddr;

use bytes::Bytes;
use futures_util::future::join_all;
use starling_admin::EndpointState;
use starling_connection::{Connection, Dialer, RecvHalf, SendHalf};
use starling_launcher::QUIC_PORT;
use starling_proto::frame;
use starling_proto::mesh::v1;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::sync::watch;

use super::backend::{Backend, closed_port, read_head};
use super::client::{expect, expect_head, get, post, send_bytes, with_headers};
use super::nodes::{LONG_TIMEOUTS, NodeBuilder, Process, TestMesh, TestNode, eventually, wait_for};
use super::peers::{dial, header, send_stream};

const PRIMARY: Option<u16> = Some(200);
const REPLICA: Option<u16> = Some(503);
/// Checks wait for their response.
const UNDECIDED: Option<u16> = None;

/// A node that offers `orders`, with a strict check on another port.
struct Member<N> {
    node: N,
    role: watch::Sender<Option<u16>>,
}

impl<'m> Member<NodeBuilder<'m>> {
    async fn configure(
        mesh: &'m TestMesh,
        name: &'static str,
        address: SocketAddr,
        protocol: &str,
        role: Option<u16>,
    ) -> Self {
        let (role, status) = watch::channel(role);
        let role_server = Backend::raw(move |mut stream| {
            let mut status = status.clone();
            async move {
                read_head(&mut stream).await;
                let Ok(Some(status)) = status.wait_for(Option::is_some).await.map(|status| *status) else { return };
                let _ = stream.write_all(format!("HTTP/1.1 {status} Role\r\n\r\n").as_bytes()).await;
            }
        });

        let port = role_server.await.address.port();
        let keys = format!(
            "labels.rack = 'first-rack'
             health = {{ http = '/primary', port = {port}, strict = true, interval = '50ms', timeout = '3m' }}\n"
        );
        Self { node: mesh.node(name).offers_protocol("orders", address, protocol).with(&keys), role }
    }
}

impl Member<Process> {
    /// Starts the primary of a TCP service as a process, which can reload.
    async fn spawn(mesh: &TestMesh, address: SocketAddr) -> Self {
        let Member { node, role } = Member::configure(mesh, "db", address, "tcp", PRIMARY).await;
        let node = node.spawn();
        node.wait_for_endpoints("orders", 1).await;
        Self { node, role }
    }

    /// Replaces a text in its configuration.
    async fn reload(&self, before: &str, after: &str) {
        let path = self.node.setup.node.config();
        let config = std::fs::read_to_string(path).unwrap();
        assert!(config.contains(before), "{config}");

        std::fs::write(path, config.replace(before, after)).unwrap();
        let mut reload = self.node.setup.node.command(&["reload"]);
        let output = tokio::task::spawn_blocking(move || reload.output()).await.unwrap().unwrap();
        assert!(output.status.success(), "{output:?}");
    }
}

impl Member<TestNode> {
    async fn start(
        mesh: &TestMesh,
        name: &'static str,
        address: SocketAddr,
        protocol: &str,
        role: Option<u16>,
    ) -> Self {
        let Member { node, role } = Member::configure(mesh, name, address, protocol, role).await;
        Self { node: node.start(), role }
    }

    /// A caller that ignores the catalog. A second member joins too: a lone node holds the calls of others after its start.
    async fn peer(&self, mesh: &TestMesh) -> (TestNode, Dialer, Connection) {
        let other = mesh.node("other-1").start();
        let (dialer, connection) = dial(&mesh.tls("peer-1", &["web"]), self.node.quic()).await;
        (other, dialer, connection.unwrap())
    }
}

/// Starts a node that knows this many members, of which one is the primary.
async fn caller(mesh: &TestMesh, members: usize) -> TestNode {
    let web = mesh.node("web-1").with_listener("orders").with(LONG_TIMEOUTS).start();
    eventually("all members", || web.endpoints("orders").len() == members).await;
    web.wait_for_endpoints("orders", 1).await;
    web
}

fn request() -> v1::StreamHeader {
    header("ns/default/svc/web", "ns/default/svc/orders")
}

async fn open(connection: &Connection, head: &v1::StreamHeader) -> (SendHalf, RecvHalf) {
    let (mut send, recv) = connection.open().await.unwrap();
    send.send_head_and(head, Bytes::new(), false).await.unwrap();
    (send, recv)
}

async fn error_of(recv: &mut RecvHalf) -> String {
    wait_for("a response", recv.recv_head::<v1::ResponseHead>(frame::MAX_HEAD)).await.unwrap().error
}

async fn session(web: &TestNode, greeting: &str) -> TcpStream {
    let mut stream = TcpStream::connect(web.listener("orders")).await.unwrap();
    expect(&mut stream, greeting).await;
    stream
}

async fn assert_echoes(stream: &mut TcpStream) {
    stream.write_all(b"ping").await.unwrap();
    expect(stream, "ping").await;
}

async fn assert_ends(stream: &mut TcpStream) {
    let read = wait_for("the end of the connection", stream.read_u8()).await;
    assert!(read.is_err(), "{read:?}");
}

#[tokio::test]
async fn switchover_ends_all_sessions_but_pinned_ones_and_the_next_reaches_the_new_primary() {
    let mesh = TestMesh::new();
    let old = Member::start(&mesh, "old", Backend::echo("old").await.address, "tcp", PRIMARY).await;
    let new = Member::start(&mesh, "new", Backend::echo("new").await.address, "tcp", REPLICA).await;
    let web = caller(&mesh, 2).await;
    let pinned_session = async || {
        let mut stream =
            send_bytes(web.proxy(), "CONNECT old.orders.default.mesh:80 HTTP/1.1\r\nhost: old\r\n\r\n").await;
        expect_head(&mut stream, 200).await;
        expect(&mut stream, "old").await;
        stream
    };

    let mut pool = join_all((0..10).map(|_| session(&web, "old"))).await;
    let mut pinned = pinned_session().await;

    old.role.send_replace(REPLICA);
    join_all(pool.iter_mut().map(assert_ends)).await;
    assert_echoes(&mut pinned).await;
    assert_echoes(&mut pinned_session().await).await;

    let mut next = TcpStream::connect(web.listener("orders")).await.unwrap();
    new.role.send_replace(PRIMARY);
    expect(&mut next, "new").await;
}

#[tokio::test]
async fn writes_wait_for_the_next_primary_and_fail_without_one() {
    let mesh = TestMesh::new();
    let demoted = Backend::fixed("old").await;
    let old = Member::start(&mesh, "old", demoted.address, "http", PRIMARY).await;
    let new = Member::start(&mesh, "new", Backend::fixed("new").await.address, "http", REPLICA).await;
    let web = caller(&mesh, 2).await;

    old.role.send_replace(REPLICA);
    web.wait_for_endpoints("orders", 0).await;
    let response = web.call(with_headers(post("/", "row"), &[("starling-timeout", "100ms")])).await;
    assert_eq!(response.error(), (503, "no-endpoint"));

    // The caller's view is outdated, so the serving node has to refuse.
    old.node.membership.set_health(&"orders".parse().unwrap(), 0, true).await.unwrap();
    web.wait_for_endpoints("orders", 1).await;
    let writes = tokio::spawn(join_all((0..20).map(|_| web.call(post("/", "row")))));
    eventually("more refusals than retries", || old.node.metric("starling_refused_total", &["not-served-here"]) > 60)
        .await;

    new.role.send_replace(PRIMARY);
    for response in writes.await.unwrap() {
        assert_eq!(response.body, "new");
    }
    assert!(demoted.requests().is_empty());
    assert!(web.endpoints("orders").iter().all(|endpoint| endpoint.state != EndpointState::Ejected));
}

#[tokio::test]
async fn starting_node_offers_nothing_and_holds_calls_until_the_first_result() {
    for (role, error) in [(PRIMARY, ""), (REPLICA, "not-served-here")] {
        let mesh = TestMesh::new();
        let backend = Backend::fixed("served").await;
        let member = Member::start(&mesh, "db", backend.address, "http", UNDECIDED).await;
        eventually("the endpoint", || member.node.endpoint_state("orders").is_some()).await;
        assert_eq!(member.node.endpoint_state("orders").unwrap(), "unhealthy");

        let (_other, _dialer, connection) = member.peer(&mesh).await;
        let (_send, mut held) = open(&connection, &request()).await;
        let pinned = v1::StreamHeader { pinned: "db".to_owned(), ..request() };
        assert_eq!(send_stream(&connection, &pinned).await.status, 200);
        assert_eq!(backend.requests().len(), 1);

        member.role.send_replace(role);
        assert_eq!(error_of(&mut held).await, error);
    }
}

#[tokio::test]
async fn reload_keeps_health_and_sessions_until_a_new_check_fails() {
    let mesh = TestMesh::new();
    let member = Member::spawn(&mesh, Backend::echo("db").await.address).await;
    let web = caller(&mesh, 1).await;

    member.role.send_replace(UNDECIDED);
    member.reload("first-rack", "second-rack").await;
    let mut open = session(&web, "db").await;

    member.reload("/primary", "/leader").await;
    web.wait_for_endpoints("orders", 0).await;
    assert_echoes(&mut open).await;

    member.role.send_replace(REPLICA);
    assert_ends(&mut open).await;
}

#[tokio::test]
async fn check_that_becomes_strict_ends_earlier_sessions_at_a_replica() {
    let mesh = TestMesh::new();
    let member = Member::spawn(&mesh, Backend::echo("db").await.address).await;
    member.reload("strict = true", "strict = false").await;
    let web = caller(&mesh, 1).await;
    let mut open = session(&web, "db").await;

    member.role.send_replace(REPLICA);
    web.wait_for_endpoints("orders", 0).await;
    assert_echoes(&mut open).await;

    member.reload("strict = false", "strict = true").await;
    assert_ends(&mut open).await;
}

#[tokio::test]
async fn replaced_endpoint_is_checked_as_long_as_it_serves() {
    let mesh = TestMesh::new();
    let address = Backend::echo("db").await.address;
    let member = Member::spawn(&mesh, address).await;
    let web = caller(&mesh, 1).await;
    let mut open = session(&web, "db").await;

    // The role check passes, but the new port is dead.
    member.reload(&address.to_string(), &closed_port().to_string()).await;
    web.wait_for_endpoints("orders", 0).await;
    let (_dialer, connection) = dial(&mesh.tls("peer-1", &["web"]), (member.node.setup.ip, QUIC_PORT).into()).await;
    assert_eq!(send_stream(&connection.unwrap(), &request()).await.error, "not-served-here");
    assert_echoes(&mut open).await;

    member.role.send_replace(REPLICA);
    assert_ends(&mut open).await;
}

#[tokio::test]
async fn demotion_ends_upgrades_streams_and_waiting_requests_and_a_get_is_retried() {
    let (backend, mut connections) = Backend::reporting(|mut stream| async move {
        let response = match read_head(&mut stream).await.split(' ').nth(1) {
            Some("/upgrade") => "HTTP/1.1 101 Go\r\nconnection: upgrade\r\nupgrade: chat\r\n\r\n",
            Some("/stream") => "HTTP/1.1 200 OK\r\ncontent-length: 9\r\n\r\npart",
            Some(_) => "",
            None => std::future::pending().await,
        };
        stream.write_all(response.as_bytes()).await.unwrap();
        stream
    })
    .await;
    let mesh = TestMesh::new();
    let old = Member::start(&mesh, "old", backend.address, "http", PRIMARY).await;
    let new = Member::start(&mesh, "new", Backend::fixed("new").await.address, "http", REPLICA).await;
    let web = caller(&mesh, 2).await;

    let upgrade = "GET /upgrade HTTP/1.1\r\nhost: orders.mesh\r\nconnection: upgrade\r\nupgrade: chat\r\n\r\n";
    let mut upgraded = send_bytes(web.listener("orders"), upgrade).await;
    expect_head(&mut upgraded, 101).await;
    let mut streaming = send_bytes(web.listener("orders"), "GET /stream HTTP/1.1\r\nhost: orders.mesh\r\n\r\n").await;
    expect_head(&mut streaming, 200).await;
    expect(&mut streaming, "part").await;
    let write = tokio::spawn(web.call(post("/", "")));
    let read = tokio::spawn(web.call(get("/")));
    eventually("four requests", || connections.len() == 4).await;

    old.role.send_replace(REPLICA);
    assert_ends(&mut upgraded).await;
    assert_ends(&mut streaming).await;
    assert_eq!(write.await.unwrap().error(), (502, "upstream-reset"));
    while let Ok(mut connection) = connections.try_recv() {
        assert_ends(&mut connection).await;
    }

    new.role.send_replace(PRIMARY);
    assert_eq!(read.await.unwrap().body, "new");
}

#[tokio::test]
async fn demotion_ends_udp_flows_and_unused_speculative_connections() {
    for (address, name, protocol) in [
        (super::udp::echo().await, "udp", v1::Protocol::Udp),
        (Backend::echo("").await.address, "detect", v1::Protocol::Tcp),
    ] {
        let mesh = TestMesh::new();
        let member = Member::start(&mesh, "db", address, name, PRIMARY).await;
        let (_other, _dialer, connection) = member.peer(&mesh).await;
        let head = v1::StreamHeader { protocol: protocol.into(), speculative: true, ..request() };
        let (_send, mut recv) = open(&connection, &head).await;
        assert_eq!(error_of(&mut recv).await, "");

        member.role.send_replace(REPLICA);
        assert!(wait_for("a reset", recv.read_raw(1)).await.is_err());
        assert_eq!(send_stream(&connection, &head).await.error, "not-served-here");
    }
}

#[tokio::test]
async fn demotion_ends_a_session_that_moved_to_a_tcp_carrier() {
    let endless = Backend::raw(|mut stream| async move {
        let _ = tokio::io::copy(&mut tokio::io::repeat(0), &mut stream).await;
    });
    let mesh = TestMesh::new();
    let member = Member::start(&mesh, "db", endless.await.address, "tcp", PRIMARY).await;
    let web = caller(&mesh, 1).await;

    let mut stream = session(&web, "\0").await;
    let download = tokio::spawn(async move { tokio::io::copy(&mut stream, &mut tokio::io::sink()).await });
    eventually("the handover", || web.metric("starling_tcp_handovers_total", &[]) == 1).await;

    member.role.send_replace(REPLICA);
    assert!(wait_for("a reset", download).await.unwrap().is_err());
}

#[tokio::test]
async fn session_resumes_at_the_primary_but_not_after_a_switchover() {
    let mesh = TestMesh::new();
    let old = Member::start(&mesh, "old", Backend::echo("old").await.address, "tcp", PRIMARY).await;
    let new = Member::start(&mesh, "new", Backend::echo("new").await.address, "tcp", REPLICA).await;
    let web = caller(&mesh, 2).await;
    let mut stream = session(&web, "old").await;

    let parked = old.node.park().await;
    old.role.send_replace(UNDECIDED);
    let node = parked.resume();
    web.wait_for_probes(4).await;
    old.role.send_replace(PRIMARY);
    assert_echoes(&mut stream).await;

    let parked = node.park().await;
    old.role.send_replace(REPLICA);
    new.role.send_replace(PRIMARY);
    let _node = parked.resume();
    assert_ends(&mut stream).await;
}

#[tokio::test]
async fn paused_session_does_not_wait_for_a_former_primary() {
    let mesh = TestMesh::new();
    let old = Member::start(&mesh, "old", Backend::echo("old").await.address, "tcp", PRIMARY).await;
    let new = Member::start(&mesh, "new", Backend::echo("new").await.address, "tcp", REPLICA).await;
    let web = mesh.node("web-1").with_listener("orders").with(super::tcp::LONG_GRACE).start();
    web.wait_for_endpoints("orders", 1).await;
    let mut stream = session(&web, "old").await;

    let _parked = old.node.park().await;
    new.role.send_replace(PRIMARY);
    assert_ends(&mut stream).await;
}
