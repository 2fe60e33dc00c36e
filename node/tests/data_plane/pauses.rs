//! HTTP requests while the node of their service is paused or dead.

use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;

use futures_util::future::join_all;
use http::Method;
use starling_admin::{EndpointReport, EndpointState};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpSocket;
use tokio::sync::Notify;

use super::backend::{Backend, closed_port, holding_backend, read_head};
use super::client::{expect, expect_head, get, post, send_bytes, with_headers};
use super::nodes::{Process, TestMesh, TestNode, eventually, wait_for};
use super::tcp::LONG_GRACE;

/// A calling node, and a process with the only instance of `orders`.
async fn only_instance(backend: &Backend, caller: &str) -> (TestMesh, TestNode, Process) {
    let mesh = TestMesh::new();
    let web = mesh.node("web-1").with_listener("orders").with(caller).start();
    let orders = mesh.node("orders-1").offers("orders", backend.address).with("labels = { version = \"v1\" }\n");
    let orders = orders.with(LONG_GRACE).spawn();
    web.wait_for_endpoints("orders", 1).await;
    (mesh, web, orders)
}

async fn wait_until_down(web: &TestNode) {
    eventually("orders-1 is down", || web.endpoints("orders").is_empty()).await;
}

#[tokio::test]
async fn running_requests_outlast_a_pause_and_run_once() {
    let (backend, release, runs) = holding_backend().await;
    let (_mesh, web, mut orders) = only_instance(&backend, LONG_GRACE).await;
    let requests = [Method::GET, Method::POST, Method::DELETE].map(|method| {
        let mut request = get("/");
        *request.method_mut() = method;
        tokio::spawn(web.call(request))
    });
    eventually("all requests run", || runs.load(Relaxed) == 3).await;

    orders.agent.stop();
    wait_until_down(&web).await;
    release.notify_waiters();
    orders.agent.cont();

    for response in join_all(requests).await {
        assert_eq!(response.unwrap().error(), (200, ""));
    }
    assert_eq!(runs.load(Relaxed), 3);
}

#[tokio::test]
async fn streamed_response_outlasts_a_pause() {
    let resume = Arc::new(Notify::new());
    let resumed = Arc::clone(&resume);
    let backend = Backend::raw(move |mut stream| {
        let resumed = Arc::clone(&resumed);
        async move {
            if !read_head(&mut stream).await.is_empty() {
                stream.write_all(b"HTTP/1.1 200 OK\r\ncontent-length: 6\r\n\r\none").await.unwrap();
                resumed.notified().await;
                stream.write_all(b"two").await.unwrap();
            }
        }
    })
    .await;
    let (_mesh, web, mut orders) = only_instance(&backend, LONG_GRACE).await;
    let mut stream = send_bytes(web.listener("orders"), "GET / HTTP/1.1\r\nHost: orders\r\n\r\n").await;
    expect_head(&mut stream, 200).await;
    expect(&mut stream, "one").await;

    orders.agent.stop();
    wait_until_down(&web).await;
    resume.notify_one();
    orders.agent.cont();
    expect(&mut stream, "two").await;
}

async fn check_new_requests(is_routed: bool) {
    let backend = Backend::echo_body().await;
    let (mesh, web, mut orders) = only_instance(&backend, LONG_GRACE).await;
    if is_routed {
        mesh.signed(&web, "split orders v1=100").await.succeeds();
    }

    orders.agent.stop();
    let first = tokio::spawn(web.call(post("/", "first")));
    eventually("the silence", || web.endpoints("orders").iter().all(|one| one.state != EndpointState::Ready)).await;
    let early = tokio::spawn(web.call(with_headers(post("/", "early"), &[("starling-retries", "0")])));

    wait_until_down(&web).await;
    let late = tokio::spawn(web.call(post("/", "late")));
    let leaving = send_bytes(web.listener("orders"), "POST / HTTP/1.1\r\nHost: a\r\nContent-Length: 1\r\n\r\nx").await;
    let hurried = web.call(with_headers(post("/", "hurried"), &[("starling-timeout", "2500ms")])).await;
    assert_eq!(hurried.error(), (504, "connect-timeout"));

    drop(leaving);
    eventually("the wait ends with its client", || web.metric("starling_request_results_total", &["outbound"]) == 2)
        .await;

    orders.agent.cont();
    for (request, body) in [(first, "first"), (early, "early"), (late, "late")] {
        assert_eq!(request.await.unwrap().body, body);
    }
    assert_eq!(backend.requests().len(), 3);
}

#[tokio::test]
async fn new_requests_wait_for_the_only_host_as_long_as_their_clients() {
    check_new_requests(false).await;
}

#[tokio::test]
async fn new_requests_wait_for_the_only_backend_of_their_route() {
    check_new_requests(true).await;
}

#[tokio::test]
async fn request_waits_for_the_working_backend_of_a_split() {
    let (mesh, web, mut orders) = only_instance(&Backend::fixed("v1").await, LONG_GRACE).await;
    let broken = mesh.node("orders-2").offers("orders", closed_port());
    let _broken = broken.with("labels = { version = \"v2\" }\nhealth = { tcp = true, interval = \"200ms\" }\n").start();
    let is_unhealthy = |endpoint: &EndpointReport| endpoint.state == EndpointState::Unhealthy;
    eventually("v2 fails", || web.endpoints("orders").iter().any(is_unhealthy)).await;
    mesh.signed(&web, "split orders v1=10 v2=90 --force").await.succeeds();

    orders.agent.stop();
    eventually("orders-1 is down", || web.endpoints("orders").len() == 1).await;
    let patient = tokio::spawn(web.call(post("/", "")));
    let hurried = web.call(with_headers(post("/", ""), &[("starling-timeout", "1s")])).await;
    assert_eq!(hurried.error(), (504, "connect-timeout"));

    orders.agent.cont();
    assert_eq!(patient.await.unwrap().body, "v1");
}

#[tokio::test]
async fn request_waits_for_the_program_of_a_rebooted_host() {
    let socket = TcpSocket::new_v4().unwrap();
    socket.bind(([127, 0, 0, 1], 0).into()).unwrap();
    let mesh = TestMesh::new();
    let web = mesh.node("web-1").with_listener("orders").with(LONG_GRACE).start();
    let mut orders = mesh.node("orders-1").offers("orders", socket.local_addr().unwrap()).spawn();
    web.wait_for_endpoints("orders", 1).await;

    orders.kill();
    wait_until_down(&web).await;
    let request = tokio::spawn(web.call(post("/", "")));
    let rebooted = TestMesh::restart(&orders.setup);
    eventually("all retries are refused", || rebooted.metric("starling_requests_total", &["inbound"]) >= 3).await;

    let listener = socket.listen(8).unwrap();
    loop {
        let (mut stream, _) = wait_for("the request", listener.accept()).await.unwrap();
        // A health check sends nothing.
        if !read_head(&mut stream).await.is_empty() {
            stream.write_all(b"HTTP/1.1 204 No Content\r\n\r\n").await.unwrap();
            break;
        }
    }
    assert_eq!(request.await.unwrap().status, 204);
}

#[tokio::test]
async fn requests_fail_after_the_grace_period() {
    let (backend, _release, runs) = holding_backend().await;
    let (_mesh, web, mut orders) = only_instance(&backend, "[mesh]\noutage_grace = \"2s\"\n").await;
    let running = tokio::spawn(web.call(post("/", "")));
    eventually("the request runs", || runs.load(Relaxed) == 1).await;

    orders.agent.stop();
    assert_eq!(running.await.unwrap().error(), (502, "connection-lost"));
    assert!(web.call(post("/", "")).await.status.is_server_error());
}

#[tokio::test]
async fn post_fails_before_the_grace_period_if_its_agent_was_killed() {
    let (backend, _release, runs) = holding_backend().await;
    let (_mesh, web, mut orders) = only_instance(&backend, LONG_GRACE).await;
    let running = tokio::spawn(web.call(post("/", "")));
    eventually("the request runs", || runs.load(Relaxed) == 1).await;

    orders.kill();
    assert_eq!(running.await.unwrap().error(), (502, "connection-lost"));
}

#[tokio::test]
async fn response_breaks_off_before_the_grace_period_if_its_agent_was_killed() {
    let backend = Backend::hangs_after("HTTP/1.1 200 OK\r\ncontent-length: 6\r\n\r\none").await;
    let (_mesh, web, mut orders) = only_instance(&backend, LONG_GRACE).await;
    let mut stream = send_bytes(web.listener("orders"), "GET / HTTP/1.1\r\nHost: orders\r\n\r\n").await;
    expect_head(&mut stream, 200).await;
    expect(&mut stream, "one").await;

    orders.kill();
    assert!(wait_for("the reset", stream.read_u8()).await.is_err());
}

async fn check_put_at_a_paused_host(is_declared_down: bool) {
    let (backend, _release, runs) = holding_backend().await;
    let (mesh, web, mut orders) = only_instance(&backend, "[mesh]\noutage_grace = \"5s\"\n").await;
    let mut put = post("/", "");
    *put.method_mut() = Method::PUT;
    let put = tokio::spawn(web.call(put));
    eventually("the request runs", || runs.load(Relaxed) == 1).await;

    let other = Backend::fixed("ok").await;
    let _other = mesh.node("orders-2").offers("orders", other.address).start();
    web.wait_for_endpoints("orders", 2).await;

    let (_unblock, blocked) = std::sync::mpsc::channel::<()>();
    if !is_declared_down {
        web.runtime.spawn(async move { blocked.recv().ok() });
    }
    orders.agent.stop();

    assert_eq!(put.await.unwrap().error(), (502, "connection-lost"));
    assert!(other.requests().is_empty());
}

#[tokio::test]
async fn put_that_a_paused_host_may_complete_runs_nowhere_else() {
    check_put_at_a_paused_host(true).await;
}

#[tokio::test]
async fn put_runs_nowhere_else_after_the_idle_timeout_of_its_connection() {
    check_put_at_a_paused_host(false).await;
}

#[tokio::test]
async fn all_gets_of_a_crashed_host_move_to_an_instance_that_started_later() {
    const BEYOND_THE_RETRY_BUDGET: usize = 40;

    let (backend, _release, runs) = holding_backend().await;
    let (mesh, web, mut orders) = only_instance(&backend, LONG_GRACE).await;
    let polls: Vec<_> = (0..BEYOND_THE_RETRY_BUDGET).map(|_| tokio::spawn(web.call(get("/")))).collect();
    eventually("all requests run", || runs.load(Relaxed) == polls.len()).await;

    let _other = mesh.node("orders-2").offers("orders", Backend::fixed("ok").await.address).start();
    web.wait_for_endpoints("orders", 2).await;
    orders.kill();

    for response in join_all(polls).await {
        assert_eq!(response.unwrap().error(), (200, ""));
    }
}

#[tokio::test]
async fn get_leaves_a_silent_host_early_unless_try_timeout_is_off() {
    for (defaults, duplicates) in [("", 1), ("[defaults]\ntry_timeout = \"off\"\n", 0)] {
        let (backend, _release, runs) = holding_backend().await;
        let (mesh, web, mut orders) = only_instance(&backend, defaults).await;
        let standby = Backend::fixed("ok").await;
        let _standby = mesh.node("orders-2").offers("orders", standby.address).with("tier = 1\n").start();
        web.wait_for_endpoints("orders", 2).await;

        let request = tokio::spawn(web.call(get("/")));
        eventually("the request runs", || runs.load(Relaxed) == 1).await;
        orders.agent.stop();

        // Without a duplicate, it is retried once the host is declared down.
        assert_eq!(request.await.unwrap().body, "ok");
        assert_eq!(web.metric("starling_hedges_total", &[]), duplicates, "{defaults}");
    }
}
