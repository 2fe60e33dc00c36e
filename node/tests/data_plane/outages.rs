//! TCP connections while their node is unreachable.

use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;

use super::backend::{Backend, read_head};
use super::client::{call, expect, expect_head, expect_reset, post, read_rest, send_bytes};
use super::nodes::{NodeBuilder, TestMesh, TestNode, eventually, wait_for};
use super::tcp::{LONG_GRACE, handovers};

const STRICT: &str = "health = { tcp = true, strict = true, interval = \"200ms\" }\n";
const UPGRADE: &str = "Connection: Upgrade\r\nUpgrade: echo\r\n\r\n";

/// A node whose program sends the node's name, and then echoes.
async fn database<'m>(mesh: &'m TestMesh, name: &'static str, keys: &str) -> NodeBuilder<'m> {
    let backend = Backend::echo(name).await;
    mesh.node(name).offers_protocol("db", backend.address, "tcp").with(keys).with(LONG_GRACE)
}

fn caller(mesh: &TestMesh) -> NodeBuilder<'_> {
    mesh.node("web-1").with_listener("db").with(LONG_GRACE)
}

async fn connect(web: &TestNode) -> TcpStream {
    TcpStream::connect(web.listener("db")).await.unwrap()
}

async fn session(web: &TestNode) -> TcpStream {
    let mut stream = connect(web).await;
    expect(&mut stream, "db-1").await;
    stream
}

async fn echo(stream: &mut TcpStream, len: usize) {
    let sent = b"0123456789".repeat(len / 10);
    let mut received = vec![0; sent.len()];

    let (mut reader, mut writer) = stream.split();
    let transfer = async { tokio::try_join!(writer.write_all(&sent), reader.read_exact(&mut received)) };
    wait_for("the echo", transfer).await.unwrap();
    assert!(received == sent, "the echo differs");
}

/// Cuts off `db-1`.
async fn cut(mesh: &TestMesh, web: &TestNode) {
    mesh.signed(web, "chaos partition nodes=db-1 --for 5m --force --detach").await.succeeds();
}

async fn wait_until_down(web: &TestNode) {
    eventually("db-1 is down", || web.endpoints("db").iter().all(|endpoint| endpoint.node != "db-1")).await;
}

async fn heal(mesh: &TestMesh, web: &TestNode) {
    mesh.signed(web, "chaos stop partition").await.succeeds();
}

async fn check_outage(carrier: &'static str) {
    let (chat, mut posts) = Backend::reporting(|mut stream| async move {
        if read_head(&mut stream).await.starts_with("GET") {
            stream.write_all(format!("HTTP/1.1 101 Switching Protocols\r\n{UPGRADE}").as_bytes()).await.unwrap();
            let (mut reader, mut writer) = stream.split();
            let _ = tokio::io::copy(&mut reader, &mut writer).await;
        }
        stream
    })
    .await;

    let mesh = TestMesh::new();
    let web = caller(&mesh).with_listener("chat").carrier(carrier).start();
    let _db = database(&mesh, "db-1", "").await.offers("chat", chat.address).start();
    web.wait_for_endpoints("db", 1).await;
    web.wait_for_endpoints("chat", 1).await;

    let mut bulk = session(&web).await;
    if carrier == "auto" {
        echo(&mut bulk, 9 << 20).await;
        eventually("the handover", || handovers(&web) == 1).await;
    }

    let mut idle = session(&web).await;
    let mut busy = session(&web).await;
    let mut upgraded = send_bytes(web.listener("chat"), format!("GET / HTTP/1.1\r\nHost: chat\r\n{UPGRADE}")).await;
    expect_head(&mut upgraded, 101).await;
    let request = tokio::spawn(call(web.listener("chat"), post("/", "order")));
    let mut unanswered = wait_for("the request", posts.recv()).await.unwrap();

    cut(&mesh, &web).await;
    eventually("the partition begins", || web.metric("starling_fault_hits_total", &[]) > 0).await;
    let outage = async {
        let mut early = connect(&web).await;
        wait_until_down(&web).await;
        let mut late = connect(&web).await;
        // Lets time pass: each probe of the silent connections is a hit.
        let before = web.metric("starling_fault_hits_total", &[]);
        eventually("probes", || web.metric("starling_fault_hits_total", &[]) > before + 20).await;

        heal(&mesh, &web).await;
        expect(&mut early, "db-1").await;
        expect(&mut late, "db-1").await;
    };
    tokio::join!(outage, echo(&mut busy, 1 << 20), echo(&mut bulk, 1 << 20));

    echo(&mut idle, 10).await;
    echo(&mut upgraded, 10).await;

    unanswered.write_all(b"HTTP/1.1 204 No Content\r\n\r\n").await.unwrap();
    assert_eq!(request.await.unwrap().status, 204);
}

#[tokio::test]
async fn connections_and_requests_outlast_an_outage_over_quic() {
    check_outage("auto").await;
}

#[tokio::test]
async fn connections_and_requests_outlast_an_outage_over_tcp() {
    check_outage("tcp").await;
}

#[tokio::test]
async fn open_and_new_connections_fail_after_the_grace_period() {
    let mesh = TestMesh::new();
    let web = mesh.node("web-1").with_listener("db").with("[mesh]\noutage_grace = \"2s\"\n").start();
    let mut db = database(&mesh, "db-1", "").await.spawn();
    web.wait_for_endpoints("db", 1).await;
    let open = session(&web).await;

    db.kill();
    expect_reset(connect(&web).await).await;
    expect_reset(open).await;
}

#[tokio::test]
async fn query_fails_before_the_grace_period_if_its_agent_was_killed() {
    let mesh = TestMesh::new();
    let web = caller(&mesh).start();
    let mut db = database(&mesh, "db-1", "").await.spawn();
    web.wait_for_endpoints("db", 1).await;
    let mut open = session(&web).await;

    db.kill();
    open.write_all(b"query").await.unwrap();
    expect_reset(open).await;
}

#[tokio::test]
async fn restart_of_the_serving_node_ends_open_connections_and_serves_waiting_ones() {
    let mesh = TestMesh::new();
    let web = caller(&mesh).start();
    let mut db = database(&mesh, "db-1", "").await.spawn();
    web.wait_for_endpoints("db", 1).await;
    let open = session(&web).await;

    db.kill();
    let mut waiting = connect(&web).await;
    wait_until_down(&web).await;

    let _db = TestMesh::restart(&db.setup);
    expect_reset(open).await;
    expect(&mut waiting, "db-1").await;
}

#[tokio::test]
async fn restart_of_the_calling_node_ends_its_sessions_at_the_program() {
    let mesh = TestMesh::new();
    let db = database(&mesh, "db-1", "").await.start();
    let mut web = caller(&mesh).spawn();
    web.wait_for_endpoints("db", 1).await;

    let sessions = || db.metric("starling_tcp_open_connections", &[]);
    let _open = send_bytes(web.listener("db"), "BEGIN").await;
    eventually("the session begins", || sessions() == 1).await;

    web.kill();
    let _web = TestMesh::restart(&web.setup);
    eventually("the session ends", || sessions() == 0).await;
}

#[tokio::test]
async fn new_primary_ends_sessions_at_the_unreachable_one_and_gets_waiting_connections() {
    let mesh = TestMesh::new();
    let web = caller(&mesh).start();
    let mut old = database(&mesh, "db-1", STRICT).await.spawn();
    web.wait_for_endpoints("db", 1).await;
    let open = session(&web).await;

    old.kill();
    let mut waiting = connect(&web).await;
    wait_until_down(&web).await;

    let _new = database(&mesh, "db-2", STRICT).await.start();
    expect_reset(open).await;
    expect(&mut waiting, "db-2").await;
}

#[tokio::test]
async fn session_at_one_of_two_strict_replicas_outlasts_an_outage() {
    let mesh = TestMesh::new();
    let web = caller(&mesh).start();
    let _first = database(&mesh, "db-1", STRICT).await.start();
    web.wait_for_endpoints("db", 1).await;
    let mut open = session(&web).await;

    let _second = database(&mesh, "db-2", STRICT).await.start();
    web.wait_for_endpoints("db", 2).await;
    echo(&mut open, 10).await;

    cut(&mesh, &web).await;
    wait_until_down(&web).await;
    expect(&mut connect(&web).await, "db-2").await;

    heal(&mesh, &web).await;
    echo(&mut open, 10).await;
}

#[tokio::test]
async fn data_that_was_accepted_in_an_outage_is_delivered_however_its_client_closes() {
    let (backend, mut messages) = Backend::reporting(|mut stream| async move { read_rest(&mut stream).await }).await;
    let mesh = TestMesh::new();
    let _db = mesh.node("db-1").offers_protocol("db", backend.address, "tcp").with(LONG_GRACE).start();
    let web = caller(&mesh).start();
    web.wait_for_endpoints("db", 1).await;
    cut(&mesh, &web).await;
    wait_until_down(&web).await;

    drop(send_bytes(web.listener("db"), "log line").await);
    let mut patient = send_bytes(web.listener("db"), "query").await;
    let mut pausing = send_bytes(web.listener("db"), "write").await;
    tokio::time::timeout(std::time::Duration::from_secs(1), pausing.read_u8()).await.expect_err("it waits");

    eventually("all three wait", || web.metric("starling_local_connections", &[]) == 3).await;
    drop(pausing);
    patient.shutdown().await.unwrap();
    tokio::time::timeout(std::time::Duration::from_secs(1), patient.read_u8()).await.expect_err("it waits");

    heal(&mesh, &web).await;
    assert_eq!(read_rest(&mut patient).await, "");

    let mut delivered = Vec::new();
    while delivered.len() < 3 {
        delivered.extend(wait_for("a message", messages.recv()).await.filter(|message| !message.is_empty()));
    }
    delivered.sort();
    assert_eq!(delivered, ["log line", "query", "write"]);
}
