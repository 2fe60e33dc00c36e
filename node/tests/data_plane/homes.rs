//! The calls that an instance outside the home of its service gets, and those that it does not.

use std::net::SocketAddr;

use bytes::Bytes;
use futures_util::future::join_all;
use starling_connection::{Connection, RecvHalf, SendHalf};
use starling_proto::mesh::v1;
use starling_proto::{Endpoint, HELD_LABEL, HELD_TCP_LABEL, frame};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;

use super::backend::{Backend, read_head};
use super::client::{call, expect, expect_head, get, post, send_bytes};
use super::nodes::{LONG_TIMEOUTS, TestMesh, TestNode, eventually, wait_for};
use super::peers::{dial, header};

/// The labels with which a configured instance counts as a container with a volume.
const CONTAINER: &str = "labels = { container = 'db-1', 'starling.mesh/volumes' = 'data' }\n";

/// Starts a node with a container of `db`, and waits until `web` knows whether that is held.
async fn start_container(
    mesh: &TestMesh,
    web: &TestNode,
    name: &'static str,
    at: SocketAddr,
    protocol: &str,
) -> TestNode {
    wait_for_home(web, name, mesh.node(name).offers_data("db", at, protocol).with(CONTAINER).start()).await
}

/// Like [`start_container`], for a program that detects the protocol.
async fn start_program(mesh: &TestMesh, web: &TestNode, name: &'static str) -> TestNode {
    let address = two_protocols(name).await.address;
    wait_for_home(web, name, mesh.node(name).offers_data("db", address, "detect").start()).await
}

async fn wait_for_home(web: &TestNode, name: &str, node: TestNode) -> TestNode {
    wait_for("the decision", async { while !web.starling("home -o json").await.stdout.contains("first seen") {} })
        .await;
    eventually("the instance", || web.endpoints("db").iter().any(|endpoint| endpoint.node == name)).await;
    node
}

fn start_caller(mesh: &TestMesh) -> TestNode {
    mesh.node("web-1").with_listener("db").with(LONG_TIMEOUTS).start()
}

async fn wait_for_held(web: &TestNode, label: &str, expected: &[&str]) {
    eventually(&format!("{expected:?} are held"), || {
        let held = web.endpoints("db").into_iter().filter(|endpoint| endpoint.labels.contains_key(label));
        held.map(|endpoint| endpoint.node).eq(expected.iter().copied())
    })
    .await;
}

/// Two containers of a TCP service, of which `new` is held. Each program greets with its name.
async fn old_and_new(mesh: &TestMesh) -> [TestNode; 3] {
    let web = start_caller(mesh);
    let old = start_container(mesh, &web, "old", Backend::echo("old").await.address, "tcp").await;
    let new = start_container(mesh, &web, "new", Backend::echo("new").await.address, "tcp").await;
    wait_for_held(&web, HELD_LABEL, &["new"]).await;
    [web, old, new]
}

/// Responds to an HTTP request with its name, and to the line `hello` with its name and an echo.
async fn two_protocols(name: &'static str) -> Backend {
    Backend::raw(move |mut stream| async move {
        let mut start = [0; 6];
        if stream.read_exact(&mut start).await.is_err() {
            return;
        }

        if start == *b"hello\n" {
            let _ = stream.write_all(name.as_bytes()).await;
            let (mut from, mut to) = stream.split();
            let _ = tokio::io::copy(&mut from, &mut to).await;
        } else {
            read_head(&mut stream).await;
            let response = format!("HTTP/1.1 200 OK\r\nconnection: close\r\ncontent-length: 3\r\n\r\n{name}");
            let _ = stream.write_all(response.as_bytes()).await;
        }
    })
    .await
}

async fn session(web: &TestNode, greeting: &str) -> TcpStream {
    let mut stream = TcpStream::connect(web.listener("db")).await.unwrap();
    expect(&mut stream, greeting).await;
    stream
}

async fn session_with_instance(web: &TestNode, name: &str) -> TcpStream {
    let request = format!("CONNECT {name}.db.default.mesh:80 HTTP/1.1\r\nhost: db\r\n\r\n");
    let mut stream = send_bytes(web.proxy(), request).await;
    expect_head(&mut stream, 200).await;
    expect(&mut stream, name).await;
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

/// The head of a TCP connection from a caller that knows no homes.
fn tcp_head(service: &str, pinned: &str) -> v1::StreamHeader {
    let head = header("ns/default/svc/web", &format!("ns/default/svc/{service}"));
    v1::StreamHeader { protocol: v1::Protocol::Tcp.into(), method: Bytes::new(), pinned: pinned.to_owned(), ..head }
}

/// Returns the error code of the response, and the stream.
async fn open(connection: &Connection, head: &v1::StreamHeader) -> (String, (SendHalf, RecvHalf)) {
    let (mut send, mut recv) = connection.open().await.unwrap();
    send.send_head_and(head, Bytes::new(), false).await.unwrap();

    let response = wait_for("a response", recv.recv_head::<v1::ResponseHead>(frame::MAX_HEAD)).await.unwrap();
    (response.error, (send, recv))
}

#[tokio::test]
async fn second_store_with_a_volume_gets_no_request_and_fails_the_check() {
    let mesh = TestMesh::new();
    let web = start_caller(&mesh);
    let _old = start_container(&mesh, &web, "old", Backend::fixed("old").await.address, "http").await;
    let _new = start_container(&mesh, &web, "new", Backend::fixed("new").await.address, "http").await;
    wait_for_held(&web, HELD_LABEL, &["new"]).await;

    for response in join_all((0..20).map(|_| call(web.listener("db"), post("/", "page")))).await {
        assert_eq!(response.body, "old");
    }
    let check = web.starling("check -o json").await.stdout;
    let reports: Vec<serde_json::Value> = serde_json::from_str(&check).unwrap();
    assert!(reports.iter().any(|report| report["check"] == "databases" && report["state"] == "failed"), "{check}");

    mesh.signed(&web, "home db --anywhere").await.succeeds();
    wait_for("a request at the second store", async {
        while call(web.listener("db"), get("/")).await.body != "new" {}
    })
    .await;
}

#[tokio::test]
async fn second_registration_is_held_until_it_is_replicated() {
    let mesh = TestMesh::new();
    let web = start_caller(&mesh);
    let [old, new] = ["old", "new"].map(|name| mesh.node(name).may_run("db").start());
    let register = async |node: &TestNode, name, options| {
        let address = Backend::echo(name).await.address;
        node.starling(&format!("register db --port 80 --protocol tcp --address {address}{options}")).await.succeeds()
    };

    assert!(!register(&old, "old", "").await.stderr.contains("held"));
    new.wait_for_endpoints("db", 1).await;
    let second = register(&new, "new", "").await.stderr;
    assert!(
        second.contains("db lives on old (first seen); new is held") && second.contains("--replicated"),
        "{second}"
    );

    wait_for_held(&web, HELD_LABEL, &["new"]).await;
    assert!(web.starling("services").await.stderr.contains("new is held"));
    join_all((0..20).map(|_| session(&web, "old"))).await;

    register(&new, "new", " --replicated").await;
    wait_for_held(&web, HELD_LABEL, &[]).await;
    let declared = mesh.signed(&web, "home db old").await.succeeds().stderr;
    assert!(declared.contains("leaves out replicated instances: new"), "{declared}");
}

#[tokio::test]
async fn registration_reports_no_hold_of_a_home_that_has_ended() {
    let mesh = TestMesh::new();
    let [old, new] = ["old", "new"].map(|name| mesh.node(name).may_run("db").start());
    let register = format!("register db --port 80 --protocol tcp --address {}", Backend::echo("db").await.address);
    old.starling(&register).await.succeeds();
    wait_for("the home", async { while !new.starling("home").await.stdout.contains("first seen") {} }).await;

    old.starling("deregister db").await.succeeds();
    wait_for("its end", async { while old.starling("home").await.stdout.contains("first seen") {} }).await;
    new.wait_for_endpoints("db", 0).await;

    let registered = new.starling(&register).await.succeeds();
    assert!(!registered.stderr.contains("held"), "{registered:?}");
}

#[tokio::test]
async fn deleted_home_keeps_the_registered_old_copy_held() {
    let mesh = TestMesh::new();
    let web = start_caller(&mesh);
    let _old = start_program(&mesh, &web, "old").await;
    let _new = start_program(&mesh, &web, "new").await;
    mesh.signed(&web, "home db new").await.succeeds();

    mesh.signed(&web, "delete Home default/db").await.succeeds();
    wait_for_held(&web, HELD_TCP_LABEL, &["old"]).await;
    for _ in 0..20 {
        expect(&mut send_bytes(web.listener("db"), "hello\n").await, "new").await;
    }
}

#[tokio::test]
async fn move_ends_all_sessions_but_those_with_an_instance_name() {
    let mesh = TestMesh::new();
    let [web, _old, _new] = old_and_new(&mesh).await;

    for (from, to) in [("old", "new"), ("new", "old")] {
        let mut pool = join_all((0..10).map(|_| session(&web, from))).await;
        let mut with_instance = session_with_instance(&web, from).await;

        mesh.signed(&web, &format!("home db {to}")).await.succeeds();

        join_all(pool.iter_mut().map(assert_ends)).await;
        assert_echoes(&mut with_instance).await;
        session_with_instance(&web, from).await;
        join_all((0..10).map(|_| session(&web, to))).await;
    }
}

#[tokio::test]
async fn serving_node_enforces_a_home_for_callers_that_know_none() {
    let mesh = TestMesh::new();
    let [web, old, new] = old_and_new(&mesh).await;
    let (_dialer, to_new) = dial(&mesh.tls("peer-1", &["web"]), new.quic()).await;
    let (_dialer, to_old) = dial(&mesh.tls("peer-1", &["web"]), old.quic()).await;
    let to_new = to_new.unwrap();
    let to_old = to_old.unwrap();

    assert_eq!(open(&to_new, &tcp_head("db", "")).await.0, "not-served-here");
    assert_eq!(open(&to_new, &tcp_head("db", "new")).await.0, "", "a first-seen home leaves addresses alone");
    let (error, (_send, mut session)) = open(&to_old, &tcp_head("db", "old")).await;
    assert_eq!(error, "");

    mesh.signed(&web, "home db new").await.succeeds();

    let end = async { while session.read_raw(16).await.is_ok_and(|data| data.is_some()) {} };
    wait_for("the end of the session", end).await;
    for pinned in ["", "old"] {
        assert_eq!(open(&to_old, &tcp_head("db", pinned)).await.0, "not-served-here", "{pinned}");
    }
    let by_name = v1::StreamHeader { names_instance: true, ..tcp_head("db", "old") };
    assert_eq!(open(&to_old, &by_name).await.0, "");
}

#[tokio::test]
async fn declaration_ends_the_sessions_of_a_deregistered_instance() {
    let mesh = TestMesh::new();
    let web = start_caller(&mesh);
    let old = mesh.node("old").may_run("db").start();
    let address = Backend::echo("old").await.address;
    old.starling(&format!("register db --port 80 --protocol tcp --address {address}")).await.succeeds();
    web.wait_for_endpoints("db", 1).await;
    let mut open = session(&web, "old").await;

    old.starling("deregister db").await.succeeds();
    let _new = mesh.node("new").offers_data("db", Backend::echo("new").await.address, "tcp").start();
    eventually("only the new instance", || web.endpoints("db").iter().map(|endpoint| &endpoint.node).eq(["new"])).await;
    assert_echoes(&mut open).await;

    mesh.signed(&web, "home db new").await.succeeds();
    assert_ends(&mut open).await;
}

#[tokio::test]
async fn move_into_a_container_on_the_same_host_needs_one_copy_and_ends_the_old_sessions() {
    let mesh = TestMesh::new();
    let web = start_caller(&mesh);
    let host = mesh.node("host").may_run("db").start();
    let register = async |name, options: &str| {
        let address = Backend::echo(name).await.address;
        let command = format!("register db --instance {name} --port 80 --protocol tcp --address {address}{options}");
        host.starling(&command).await.succeeds();
    };
    register("old", "").await;
    web.wait_for_endpoints("db", 1).await;
    let mut open = session(&web, "old").await;

    register("new", " --label container=db-1 --label starling.mesh/volumes=data").await;
    wait_for_held(&web, HELD_LABEL, &["host"]).await;
    mesh.signed(&web, "home db host").await.fails(5, "copies with different data on host");

    host.starling("deregister db --instance old").await.succeeds();
    eventually("only the container", || web.endpoints("db").len() == 1).await;
    mesh.signed(&web, "home db host").await.succeeds();

    assert_ends(&mut open).await;
    session(&web, "new").await;
}

#[tokio::test]
async fn other_name_of_an_excluded_port_is_refused_until_it_has_its_own_home() {
    let mesh = TestMesh::new();
    let web = mesh.node("web-1").with_listener("reports").start();
    let address = Backend::echo("old").await.address;
    let old = mesh.node("old").offers_protocol("db", address, "tcp").offers_data("reports", address, "tcp").start();
    let _new = mesh.node("new").offers_protocol("db", Backend::echo("new").await.address, "tcp").start();
    web.wait_for_endpoints("db", 2).await;
    let (_dialer, connection) = dial(&mesh.tls("peer-1", &["web"]), old.quic()).await;
    let connection = connection.unwrap();

    mesh.signed(&web, "home db new").await.succeeds();
    assert_eq!(open(&connection, &tcp_head("reports", "")).await.0, "not-served-here");

    mesh.signed(&web, "home reports old").await.succeeds();
    expect(&mut TcpStream::connect(web.listener("reports")).await.unwrap(), "old").await;
    assert_eq!(open(&connection, &tcp_head("db", "")).await.0, "not-served-here");
}

#[tokio::test]
async fn old_host_learns_the_declaration_before_it_serves_its_own_callers() {
    let mesh = TestMesh::new();
    let web = start_caller(&mesh);
    let old =
        mesh.node("old").offers_protocol("db", Backend::echo("old").await.address, "tcp").with_listener("db").start();
    let _new = mesh.node("new").offers_protocol("db", Backend::echo("new").await.address, "tcp").start();
    web.wait_for_endpoints("db", 2).await;
    old.wait_for_endpoints("db", 2).await;

    let setup = old.setup().clone();
    old.stop().await.unwrap();
    mesh.signed(&web, "home db new").await.succeeds();

    let old = TestMesh::restart(&setup);
    join_all((0..20).map(|_| session(&old, "new"))).await;
}

#[tokio::test]
async fn detected_port_balances_requests_and_sends_other_connections_to_the_home() {
    let mesh = TestMesh::new();
    let web = start_caller(&mesh);
    let old = start_program(&mesh, &web, "old").await;
    let _new = start_program(&mesh, &web, "new").await;
    wait_for_held(&web, HELD_TCP_LABEL, &["new"]).await;
    let has_warning = async || web.starling("check").await.stdout.contains("db lives on old (first seen); new is held");

    let request = || call(web.listener("db"), get("/"));
    wait_for("a request at the second instance", async { while request().await.body != "new" {} }).await;
    assert!(!has_warning().await);

    for _ in 0..20 {
        expect(&mut send_bytes(web.listener("db"), "hello\n").await, "old").await;
    }
    wait_for("the warning", async { while !has_warning().await {} }).await;

    old.stop().await.unwrap();
    assert_ends(&mut send_bytes(web.listener("db"), "hello\n").await).await;
    assert_eq!(call(web.listener("db"), post("/", "")).await.body, "new");
}

#[tokio::test]
async fn home_that_declares_tcp_keeps_its_requests_from_a_newcomer_that_detects_them() {
    let mesh = TestMesh::new();
    let web = start_caller(&mesh);
    let old = mesh.node("old").offers_data("db", two_protocols("old").await.address, "tcp").start();
    let _old = wait_for_home(&web, "old", old).await;
    let new = start_program(&mesh, &web, "new").await;

    // Until its node has decided, any newcomer with storage is fully held.
    let has_decided = |endpoint: &Endpoint| endpoint.spiffe.node() == "new" && endpoint.home.knows_members;
    eventually("the decision", || {
        new.membership.view().load().services.values().any(|all| all.iter().any(has_decided))
    })
    .await;

    wait_for_held(&new, HELD_LABEL, &["new"]).await;
    for _ in 0..20 {
        assert_eq!(call(web.listener("db"), post("/", "")).await.body, "old");
    }
}

#[tokio::test]
async fn new_connection_waits_for_the_restart_of_the_home_although_another_instance_takes_requests() {
    let mesh = TestMesh::new();
    let web = start_caller(&mesh);
    let old = start_program(&mesh, &web, "old").await;
    let _new = start_program(&mesh, &web, "new").await;
    wait_for_held(&web, HELD_TCP_LABEL, &["new"]).await;

    let parked = old.park().await;
    let mut waiting = send_bytes(web.listener("db"), "hello\n").await;
    let _old = parked.resume();

    expect(&mut waiting, "old").await;
}

#[tokio::test]
async fn declared_home_gets_all_requests_and_ends_a_streamed_response_elsewhere() {
    let mesh = TestMesh::new();
    let web = start_caller(&mesh);
    let streaming = Backend::hangs_after("HTTP/1.1 200 OK\r\ntransfer-encoding: chunked\r\n\r\n3\r\nold\r\n").await;
    let _old = mesh.node("old").offers("db", streaming.address).start();
    web.wait_for_endpoints("db", 1).await;
    let mut stream = send_bytes(web.listener("db"), "GET / HTTP/1.1\r\nhost: db\r\n\r\n").await;
    expect_head(&mut stream, 200).await;

    let _new = mesh.node("new").offers("db", Backend::fixed("new").await.address).start();
    web.wait_for_endpoints("db", 2).await;
    mesh.signed(&web, "home db new").await.succeeds();

    let mut rest = Vec::new();
    let _ = wait_for("the end of the response", stream.read_to_end(&mut rest)).await;
    assert!(!rest.ends_with(b"0\r\n\r\n"), "the client must see that the response is incomplete");
    for response in join_all((0..20).map(|_| call(web.listener("db"), post("/", "row")))).await {
        assert_eq!(response.body, "new");
    }
}
