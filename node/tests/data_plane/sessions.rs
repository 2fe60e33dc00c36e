//! Sessions of `split_by` during retries and splits, and while their node restarts, pauses or leaves.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::pin::pin;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::Relaxed;
use std::time::{Duration, Instant};

use bytes::Bytes;
use http::Response;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;

use super::backend::{Backend, full, read_head};
use super::client::{call, get, post, with_headers};
use super::nodes::{NodeBuilder, TestMesh, TestNode, eventually, trio, wait_for};

/// A node whose program responds with the node's name, and sets its session cookie only once, as PHP does.
async fn server<'m>(mesh: &'m TestMesh, name: &'static str) -> NodeBuilder<'m> {
    let program = Backend::http(move |request| {
        let mut response = Response::builder();
        if request.header("cookie").is_none() {
            response = response.header("set-cookie", "sid=1");
        }
        response.body(full(name)).unwrap()
    });
    mesh.node(name).offers("orders", program.await.address).with("split_by = \"cookie:sid\"\n")
}

/// The cookies of a session at this node.
async fn log_in(web: &TestNode, node: &str) -> String {
    let attempts = async {
        loop {
            let response = web.call(get("/")).await;
            if response.body == node {
                let cookies = response.headers.get_all("set-cookie").iter().map(|cookie| cookie.to_str().unwrap());
                return cookies.collect::<Vec<_>>().join("; ");
            }
        }
    };
    wait_for("a session", attempts).await
}

async fn served_by(listener: SocketAddr, cookies: String) -> Bytes {
    call(listener, with_headers(post("/", "order"), &[("cookie", &cookies)])).await.body
}

/// All results of a call that is repeated before, during and after a restart of `node`.
async fn results_across_restart<T: Ord>(node: TestNode, web: &TestNode, call: impl AsyncFn() -> T) -> BTreeSet<T> {
    let is_over = AtomicBool::new(false);
    let restart = async {
        let parked = node.park().await;
        let node = parked.resume();
        web.wait_for_probes(2).await;
        is_over.store(true, Relaxed);
        node
    };
    let calls = async {
        let mut results = BTreeSet::new();
        while !is_over.load(Relaxed) {
            results.insert(call().await);
        }
        results
    };

    tokio::join!(restart, calls).1
}

#[tokio::test]
async fn session_of_a_stopped_node_stays_at_one_replacement() {
    let mesh = TestMesh::new();
    let web = mesh.node("web-1").with_listener("orders").start();
    let own = server(&mesh, "orders-1").await.start();
    let _others = [server(&mesh, "orders-2").await.start(), server(&mesh, "orders-3").await.start()];
    web.wait_for_endpoints("orders", 3).await;
    let cookies = log_in(&web, "orders-1").await;

    own.stop().await.unwrap();
    eventually("orders-1 has left", || web.endpoints("orders").len() == 2).await;

    let mut replacements = BTreeSet::new();
    for _ in 0..40 {
        replacements.insert(served_by(web.listener("orders"), cookies.clone()).await);
    }
    assert_eq!(replacements.len(), 1, "{replacements:?}");
}

#[tokio::test]
async fn session_keeps_its_endpoint_while_the_agent_restarts() {
    let mesh = TestMesh::new();
    let web = mesh.node("web-1").with_listener("orders").start();
    let own = server(&mesh, "orders-1").await.start();
    let _other = server(&mesh, "orders-2").await.start();
    web.wait_for_endpoints("orders", 2).await;
    let cookies = log_in(&web, "orders-1").await;

    let request = async || served_by(web.listener("orders"), cookies.clone()).await;
    assert_eq!(results_across_restart(own, &web, request).await, ["orders-1".into()].into());
}

#[tokio::test]
async fn session_keeps_its_endpoint_if_all_agents_restart_together() {
    let mesh = TestMesh::new();
    let web = mesh.node("web-1").with_listener("orders").start();
    let own = server(&mesh, "orders-1").await.start();
    let other = server(&mesh, "orders-2").await.start();
    web.wait_for_endpoints("orders", 2).await;
    let cookies = log_in(&web, "orders-1").await;

    // In this order, no node hears that `own` restarts.
    let web = web.park().await;
    let other = other.park().await;
    let own = own.park().await;

    let _other = other.resume();
    let web = web.resume();
    web.wait_for_endpoints("orders", 2).await;

    // The restart outlasts the two seconds for which a session waits for a silent node.
    let mut request = pin!(served_by(web.listener("orders"), cookies));
    assert_eq!(tokio::time::timeout(Duration::from_millis(2_500), &mut request).await.ok(), None);

    let _own = own.resume();
    assert_eq!(request.await, "orders-1");
}

#[tokio::test]
async fn tcp_caller_keeps_its_endpoint_while_the_agent_restarts() {
    let programs = [Backend::echo("1").await.address, Backend::echo("2").await.address];
    let (_mesh, [one, two, web]) =
        trio(programs, "protocol = \"tcp\"\nreplicated = true\nsplit_by = \"caller\"\n", "").await;
    let greeting = async || {
        let mut stream = TcpStream::connect(web.listener("orders")).await.unwrap();
        wait_for("a greeting", stream.read_u8()).await.unwrap()
    };

    let first = greeting().await;
    let (own, _other) = if first == b'1' { (one, two) } else { (two, one) };
    assert_eq!(results_across_restart(own, &web, greeting).await, [first].into());
}

#[tokio::test]
async fn request_that_begins_in_a_pause_waits_two_seconds_for_its_endpoint() {
    let mesh = TestMesh::new();
    let web = mesh.node("web-1").with_listener("orders").start();
    let mut own = server(&mesh, "orders-1").await.spawn();
    let _other = server(&mesh, "orders-2").await.start();
    web.wait_for_endpoints("orders", 2).await;
    let cookies = log_in(&web, "orders-1").await;

    let paused_at = Instant::now();
    own.agent.stop();
    let _first = tokio::spawn(served_by(web.listener("orders"), cookies.clone()));
    // Lets the connection fall silent.
    web.wait_for_probes(2).await;

    let second = web.call(with_headers(get("/"), &[("cookie", &cookies)])).await;
    assert_eq!(second.body, "orders-2");

    // A mesh of three nodes may declare one down a little earlier.
    let waited = paused_at.elapsed();
    let is_down = web.endpoints("orders").len() == 1;
    assert!(waited >= Duration::from_secs(2) || is_down, "it moved after {waited:?}");
}

#[tokio::test]
async fn get_is_retried_at_its_own_endpoint_if_a_pooled_connection_closes() {
    let closes_at_second_request = |name: &'static str| {
        Backend::raw(move |mut stream| async move {
            read_head(&mut stream).await;
            let _ = stream.write_all(format!("HTTP/1.1 200 OK\r\ncontent-length: 1\r\n\r\n{name}").as_bytes()).await;
            read_head(&mut stream).await;
        })
    };
    let programs = [closes_at_second_request("1").await.address, closes_at_second_request("2").await.address];
    let (_mesh, [_one, _two, web]) = trio(programs, "split_by = \"header:x-user\"\n", "").await;

    let mut bodies = BTreeSet::new();
    for _ in 0..3 {
        bodies.insert(web.call(with_headers(get("/"), &[("x-user", "ann")])).await.body);
    }
    assert_eq!(bodies.len(), 1, "{bodies:?}");
}

#[tokio::test]
async fn session_keeps_its_version_in_a_split_without_a_key() {
    let mesh = TestMesh::new();
    let web = mesh.node("web-1").with_listener("orders").start();
    let _old = server(&mesh, "orders-1").await.with("labels = { version = \"v1\" }\n").start();
    let _new = server(&mesh, "orders-2").await.with("labels = { version = \"v2\" }\n").start();
    web.wait_for_endpoints("orders", 2).await;
    let cookies = log_in(&web, "orders-1").await;

    mesh.signed(&web, "split orders v1=1 v2=1000").await.succeeds();
    for _ in 0..5 {
        assert_eq!(served_by(web.listener("orders"), cookies.clone()).await, "orders-1");
    }
}
