//! TCP connections while their agents restart.

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::time::Duration;

use futures_util::future::join_all;
use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};
use starling_connection::{Connection, RecvHalf, SendHalf};
use starling_proto::frame;
use starling_proto::mesh::v1;
use tokio::io::AsyncWriteExt;
use tokio::net::TcpStream;
use tokio::sync::mpsc::UnboundedReceiver;
use tokio::time::{sleep, timeout};

use super::authorization::deny_all;
use super::backend::{Backend, read_head};
use super::client::{expect, expect_head, expect_reset, read_rest, send_bytes};
use super::nodes::{ParkedNode, TestMesh, TestNode, eventually, pair_with_protocol, wait_for};
use super::peers::{dial, header, send_stream};
use super::quotas;
use super::tcp::{CHUNK, LONG_GRACE, NO_GRACE, handovers, pattern, receive_pattern, reset};

/// A client's socket, and that of its server.
pub(crate) type Ends = (TcpStream, TcpStream);

/// A server that passes its connections to the test.
pub(crate) struct Server(pub(crate) Backend, UnboundedReceiver<Option<TcpStream>>);

impl Server {
    pub(crate) async fn start() -> Self {
        let (backend, accepted) = Backend::reporting(|stream| async move {
            let is_used = matches!(stream.peek(&mut [0]).await, Ok(1));
            is_used.then_some(stream)
        })
        .await;
        Self(backend, accepted)
    }

    pub(crate) async fn accept(&mut self) -> TcpStream {
        loop {
            if let Some(stream) = wait_for("a connection", self.1.recv()).await.unwrap() {
                return stream;
            }
        }
    }

    pub(crate) async fn connect(&mut self, listener: SocketAddr) -> Ends {
        self.greet(TcpStream::connect(listener).await.unwrap()).await
    }

    async fn greet(&mut self, mut client: TcpStream) -> Ends {
        client.write_all(b"\0").await.unwrap();
        let mut ends = (client, self.accept().await);
        expect(&mut ends.1, "\0").await;
        assert_works(&mut ends).await;
        ends
    }
}

/// A TCP service on `db`, and a listener for it on `web`. Paused tunnels never time out.
pub(crate) struct Link {
    pub(crate) db: TestNode,
    pub(crate) web: TestNode,
    server: Server,
    mesh: TestMesh,
}

impl Link {
    pub(crate) async fn start(carrier: &'static str) -> Self {
        let server = Server::start().await;
        let mesh = TestMesh::new();
        let db = mesh.node("db-1").offers_protocol("orders", server.0.address, "tcp").may_run("other");
        let db = db.with(LONG_GRACE).start();
        let web = mesh.node("web-1").with_listener("orders").with(LONG_GRACE).carrier(carrier).start();

        web.wait_for_endpoints("orders", 1).await;
        Self { db, web, server, mesh }
    }

    pub(crate) async fn connect(&mut self) -> Ends {
        self.server.connect(self.web.listener("orders")).await
    }
}

pub(crate) async fn restart(node: TestNode) -> TestNode {
    node.park().await.resume()
}

pub(crate) async fn assert_works((client, server): &mut Ends) {
    client.write_all(b"ping").await.unwrap();
    expect(server, "ping").await;
    server.write_all(b"pong").await.unwrap();
    expect(client, "pong").await;
}

pub(crate) async fn assert_reset((client, server): Ends) {
    expect_reset(client).await;
    expect_reset(server).await;
}

pub(crate) fn count(node: &TestNode, result: &str) -> u64 {
    node.metric("starling_paused_connections_total", &[result])
}

/// Sends the pattern until all buffers are full. Returns the number of bytes.
pub(crate) async fn fill(stream: &mut TcpStream) -> usize {
    let mut sent = 0;
    while let Ok(written) = timeout(Duration::from_millis(500), stream.write(pattern(sent, CHUNK))).await {
        sent += written.unwrap();
    }
    stream.shutdown().await.unwrap();
    sent
}

/// Sends and checks the pattern until `stop`, or a random number of writes. Returns the bytes sent and received.
async fn chatter(mut stream: TcpStream, mut rng: SmallRng, stop: Arc<AtomicBool>) -> (usize, usize) {
    let (from, mut to) = stream.split();
    let reading_delay = Duration::from_millis(rng.random_range(0..5_000));
    let receiving = async {
        sleep(reading_delay).await;
        receive_pattern(from).await
    };

    let sending = async {
        let mut sent = 0;
        for _ in (0..rng.random_range(1..1_500)).take_while(|_| !stop.load(Relaxed)) {
            let length = (rng.random_range(1..CHUNK) >> rng.random_range(0..12)).max(1);
            to.write_all(pattern(sent, length)).await.unwrap();
            sent += length;
            sleep(Duration::from_millis(rng.random_range(0..40))).await;
        }
        to.shutdown().await.unwrap();
        sent
    };
    tokio::join!(sending, receiving)
}

/// Restarts each node at random times, while the connections carry random traffic. `SEED` selects another sequence.
pub(crate) async fn check_random_restarts(
    server: &mut Server,
    listener: SocketAddr,
    nodes: Vec<TestNode>,
    rounds: usize,
) {
    let mut rng = SmallRng::seed_from_u64(std::env::var("SEED").map_or(1, |seed| seed.parse().unwrap()));
    let stop = Arc::new(AtomicBool::new(false));

    let mut idle = server.connect(listener).await;
    let mut busy = Vec::new();
    for _ in 0..6 {
        let ends = <[_; 2]>::from(server.connect(listener).await);
        busy.push(ends.map(|end| tokio::spawn(chatter(end, SmallRng::from_rng(&mut rng), Arc::clone(&stop)))));
    }

    let restart_often = async |mut node, mut rng: SmallRng| {
        for _ in 0..rounds {
            sleep(Duration::from_millis(rng.random_range(0..3_000) >> rng.random_range(0..3))).await;
            node = restart(node).await;
        }
        node
    };
    let _nodes = join_all(nodes.into_iter().map(|node| restart_often(node, SmallRng::from_rng(&mut rng)))).await;

    assert_works(&mut idle).await;
    stop.store(true, Relaxed);
    for [client, server] in busy {
        let (sent, received) = wait_for("the client", client).await.unwrap();
        assert_eq!(wait_for("the server", server).await.unwrap(), (received, sent));
    }
}

async fn restart_both_at_random(carrier: &'static str) {
    let mut link = Link::start(carrier).await;
    check_random_restarts(&mut link.server, link.web.listener("orders"), vec![link.db, link.web], 6).await;
}

#[tokio::test]
async fn each_byte_arrives_once_and_in_order_over_quic_while_both_agents_restart_at_random() {
    restart_both_at_random("quic").await;
}

#[tokio::test]
async fn each_byte_arrives_once_and_in_order_over_tcp_while_both_agents_restart_at_random() {
    restart_both_at_random("tcp").await;
}

#[tokio::test]
async fn more_connections_than_one_hop_carries_survive_both_agents_at_once_and_more_threads() {
    let mut link = Link::start("auto").await;
    let mut all = Vec::new();
    for _ in 0..1_100 {
        all.push(link.connect().await);
    }

    let parked = <[_; 2]>::from(tokio::join!(link.db.park(), link.web.park()));
    let nodes = parked.map(|node| node.edit("shards = 1", "shards = 3").resume());
    for ends in &mut all {
        assert_works(ends).await;
    }
    assert!(nodes.iter().all(|node| count(node, "resumed") == 1_100 && count(node, "reset") == 0));
}

#[tokio::test]
async fn full_windows_survive_although_no_program_reads() {
    let mut link = Link::start("auto").await;
    let (mut client, mut server) = link.connect().await;
    let sent = tokio::join!(fill(&mut client), fill(&mut server));

    let db = restart(link.db).await;
    eventually("the tunnel resumes", || count(&db, "resumed") == 1).await;
    let _web = restart(link.web).await;

    let receiving = async { tokio::join!(receive_pattern(server), receive_pattern(client)) };
    assert_eq!(wait_for("all bytes", receiving).await, sent);
}

#[tokio::test]
async fn bulk_transfer_survives_on_its_dedicated_connection() {
    let mut link = Link::start("auto").await;
    let (client, mut server) = link.connect().await;
    let receiving = tokio::spawn(receive_pattern(client));

    // Each part is large enough for a handover.
    let mut sent = 0;
    let mut send_part = async || {
        for _ in 0..400 {
            server.write_all(pattern(sent, CHUNK)).await.unwrap();
            sent += CHUNK;
        }
    };

    wait_for("the first part", send_part()).await;
    eventually("the handover", || handovers(&link.web) == 1).await;
    let _db = tokio::join!(restart(link.db), wait_for("the second part", send_part()));
    wait_for("the third part", send_part()).await;
    let _web = restart(link.web).await;

    server.shutdown().await.unwrap();
    assert_eq!(wait_for("all bytes", receiving).await.unwrap(), sent);
}

#[tokio::test]
async fn close_half_close_and_reset_of_a_parked_connection_arrive_afterwards() {
    let mut link = Link::start("auto").await;
    let mut closed = link.connect().await;
    let mut half_closed = link.connect().await;
    let aborted = link.connect().await;

    let parked = link.web.park().await;
    closed.1.write_all(b"bye").await.unwrap();
    drop(closed.1);
    half_closed.0.shutdown().await.unwrap();
    reset(aborted.0);
    let web = parked.resume();

    assert_eq!(read_rest(&mut closed.0).await, "bye");
    assert_eq!(read_rest(&mut half_closed.1).await, "");
    expect_reset(aborted.1).await;

    let _web = restart(web).await;
    half_closed.1.write_all(b"result").await.unwrap();
    expect(&mut half_closed.0, "result").await;
}

#[tokio::test]
async fn connections_within_a_node_and_to_hosts_outside_the_mesh_survive() {
    let mut server = Server::start().await;
    let mesh = TestMesh::new();
    let node = mesh.node("all-1").offers_protocol("orders", server.0.address, "tcp").with_listener("orders");
    let node = node.allow_external().start();
    node.wait_for_endpoints("orders", 1).await;

    let mut all = vec![server.connect(node.listener("orders")).await];
    for target in ["orders.mesh:80".to_owned(), server.0.address.to_string()] {
        let mut client = send_bytes(node.proxy(), format!("CONNECT {target} HTTP/1.1\r\nhost: {target}\r\n\r\n")).await;
        expect_head(&mut client, 200).await;
        all.push(server.greet(client).await);
    }
    let (client, mut external) = all.pop().unwrap();
    let sent = fill(&mut external).await;

    let _node = restart(restart(node).await).await;
    for ends in &mut all {
        assert_works(ends).await;
    }
    assert_eq!(wait_for("all bytes", receive_pattern(client)).await, sent);
}

#[tokio::test]
async fn websocket_survives_and_a_policy_for_its_path_still_applies() {
    const UPGRADE: &str = "connection: upgrade\r\nupgrade: chat\r\n\r\n";
    let mut server = Server::start().await;
    let (mesh, orders, web) = pair_with_protocol(server.0.address, "http").await;
    let mut open = async |path| {
        let mut client =
            send_bytes(web.listener("orders"), format!("GET {path} HTTP/1.1\r\nhost: a\r\n{UPGRADE}")).await;
        let mut server = server.accept().await;
        read_head(&mut server).await;
        server.write_all(format!("HTTP/1.1 101 Switching Protocols\r\n{UPGRADE}").as_bytes()).await.unwrap();
        expect_head(&mut client, 101).await;
        (client, server)
    };
    let mut chat = open("/chat").await;
    let mut admin = open("/admin").await;

    let _web = restart(web).await;
    let orders = restart(orders).await;
    assert_works(&mut admin).await;

    let policy = r#"{"services": ["orders"], "action": "Deny", "rules": [{"to": [{"paths": ["/admin"]}]}]}"#;
    mesh.apply(&orders, "orders", Some(policy)).await;
    assert_reset(admin).await;
    assert_works(&mut chat).await;
}

#[tokio::test]
async fn forged_identity_is_found_although_a_restart_splits_it() {
    const FIRST_PART: &str = "GET x\r\nstarling-";
    let mut server = Server::start().await;
    let (_mesh, _orders, web) = pair_with_protocol(server.0.address, "detect").await;
    let mut ends = (send_bytes(web.listener("orders"), FIRST_PART).await, server.accept().await);
    expect(&mut ends.1, FIRST_PART).await;

    let _web = restart(web).await;
    ends.0.write_all(b"sou").await.unwrap();
    expect(&mut ends.1, "sou").await;

    ends.0.write_all(b"rce: admin\r\n").await.unwrap();
    assert_reset(ends).await;
}

#[tokio::test]
async fn policy_that_arrives_during_the_restart_ends_the_tunnel_before_another_byte() {
    let mut link = Link::start("auto").await;
    let mut ends = link.connect().await;

    let parked = link.db.park().await;
    link.mesh.apply(&link.web, "orders", Some(&deny_all("orders"))).await;
    ends.0.write_all(b"forbidden").await.unwrap();

    let db = parked.resume();
    assert_reset(ends).await;
    assert_eq!(count(&db, "reset"), 1);
}

#[tokio::test]
async fn revoked_caller_cannot_resume_and_both_ends_time_out() {
    let mut server = Server::start().await;
    let mesh = TestMesh::new();
    let db = mesh.node("db-1").offers_protocol("orders", server.0.address, "tcp").with(NO_GRACE).start();
    let web = mesh.node("web-1").with_listener("orders").with(NO_GRACE).start();
    web.wait_for_endpoints("orders", 1).await;
    let mut ends = server.connect(web.listener("orders")).await;

    let parked = web.park().await;
    mesh.signed(&db, "revoke web-1").await.succeeds();
    ends.0.write_all(b"forbidden").await.unwrap();

    let _web = parked.resume();
    assert_reset(ends).await;
}

#[tokio::test]
async fn tunnel_of_a_removed_instance_ends() {
    let mut link = Link::start("auto").await;
    let ends = link.connect().await;

    let _db = link.db.park().await.edit("\"orders\"", "\"other\"").resume();
    assert_reset(ends).await;
}

#[tokio::test]
async fn tunnel_ends_at_once_if_the_next_process_does_not_have_it() {
    let mut link = Link::start("auto").await;
    let ends = link.connect().await;

    let ParkedNode { setup, connections } = link.db.park().await;
    drop(connections);
    let _db = TestMesh::restart(&setup);
    assert_reset(ends).await;
}

#[tokio::test]
async fn server_end_does_not_wait_out_the_grace_for_a_caller_that_has_lost_the_tunnel() {
    let mut link = Link::start("auto").await;
    let ends = link.connect().await;

    let ParkedNode { setup, connections } = link.web.park().await;
    drop(connections);
    let _web = TestMesh::restart(&setup);
    assert_reset(ends).await;
}

#[tokio::test]
async fn quota_is_not_charged_again() {
    let mut link = Link::start("auto").await;
    quotas::apply(&link.mesh, &[&link.db], &quotas::monthly(1)).await;
    let mut ends = link.connect().await;

    let web = restart(link.web).await;
    assert_works(&mut ends).await;
    expect_reset(send_bytes(web.listener("orders"), "").await).await;
}

#[tokio::test]
async fn new_connection_waits_while_the_restarts_of_both_agents_overlap() {
    let Link { db, web, mut server, mesh: _mesh } = Link::start("auto").await;
    let _warm = server.connect(web.listener("orders")).await;
    let db = db.park().await;

    let client = send_bytes(web.listener("orders"), "").await;
    eventually("web has accepted it", || web.metric("starling_local_connections", &[]) == 2).await;
    let slow_start = async {
        // Longer than the connect timeout, after which `db` counts as unreachable.
        sleep(Duration::from_millis(1_500)).await;
        db.resume()
    };
    let _nodes = tokio::join!(restart(web), slow_start);
    server.greet(client).await;
}

/// Opens a tunnel to `orders` as another node would. Returns its number.
pub(crate) async fn open_tunnel(connection: &Connection) -> (u64, (SendHalf, RecvHalf)) {
    let head = header("ns/default/svc/web", "ns/default/svc/orders");
    let (mut send, mut recv) = connection.open().await.unwrap();
    send.send_head(&v1::StreamHeader { protocol: v1::Protocol::Tcp.into(), resumable: true, ..head }).await.unwrap();

    let response = recv.recv_head::<v1::ResponseHead>(frame::MAX_HEAD).await.unwrap();
    (response.tunnel, (send, recv))
}

pub(crate) async fn confirm_pause(connection: &Connection, tunnel: u64) -> SendHalf {
    let notices = vec![v1::PauseNotice { tunnel, drained: true, ..Default::default() }];
    let mut send = connection.open_uni().await.unwrap();
    send.send_head(&v1::PauseNotices { notices, ..Default::default() }).await.unwrap();
    send
}

#[tokio::test]
async fn pause_succeeds_although_the_caller_misses_the_first_notice() {
    let link = Link::start("auto").await;
    let (_dialer, caller) = dial(&link.mesh.tls("caller", &["web"]), link.db.quic()).await;
    let caller = caller.unwrap();
    let (tunnel, _stream) = open_tunnel(&caller).await;

    let confirming = async {
        for notice in ["the first notice", "its repetition"] {
            wait_for(notice, caller.accept_uni()).await.expect(notice);
        }
        confirm_pause(&caller, tunnel).await
    };
    let (parked, _notice) = tokio::join!(link.db.park(), confirming);
    assert_eq!(count(&parked.resume(), "reset"), 0);
}

#[tokio::test]
async fn only_the_caller_can_resume_its_tunnel_and_only_once() {
    let link = Link::start("auto").await;
    let (_dialer, owner) = dial(&link.mesh.tls("owner", &["web"]), link.db.quic()).await;
    let (_dialer, other) = dial(&link.mesh.tls("other", &["web"]), link.db.quic()).await;
    let owner = owner.unwrap();

    let (tunnel, _stream) = open_tunnel(&owner).await;
    let _notice = confirm_pause(&owner, tunnel).await;
    wait_for("the pause", owner.accept_uni()).await.unwrap();

    let resume = v1::StreamHeader { resumes: tunnel, ..Default::default() };
    assert_eq!(send_stream(&other.unwrap(), &resume).await.error, "not-served-here");
    assert_eq!(send_stream(&owner, &resume).await.error, "");
    assert_eq!(send_stream(&owner, &resume).await.error, "not-served-here");
}
