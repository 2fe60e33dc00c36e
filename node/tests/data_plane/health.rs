//! Health reports of a node when a program fails or the gossip thread is blocked.

use std::sync::atomic::{AtomicBool, Ordering};

use http::Response;
use starling_admin::{CheckReport, CheckState, Client, ClientError};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::UnixStream;

use super::backend::{Backend, closed_port, full};
use super::client::{call, get, read_rest, send_bytes};
use super::nodes::{DEADLINE, TestMesh, TestNode, eventually, pair, pair_with, trio};

/// The response of the admin socket, with its head.
pub(crate) async fn admin_get(node: &TestNode, path: &str) -> String {
    let mut stream = UnixStream::connect(node.setup().dir.join("admin.sock")).await.unwrap();
    let request = format!("GET {path} HTTP/1.1\r\nhost: localhost\r\nconnection: close\r\n\r\n");
    stream.write_all(request.as_bytes()).await.unwrap();
    let mut response = String::new();
    stream.read_to_string(&mut response).await.unwrap();
    response
}

/// The result of one check of `starling check`, which must be a warning.
fn warning(reports: Vec<CheckReport>, check: &str) -> CheckReport {
    let found = reports.into_iter().find(|report| report.check == check).unwrap();
    assert_eq!(found.state, CheckState::Warning, "{found:?}");
    found
}

#[tokio::test]
async fn endpoint_is_unhealthy_while_its_program_refuses_connections() {
    let dead = closed_port();
    let backend = Backend::fixed("alive").await;
    let (_mesh, [_gone, _healthy, web]) = trio([dead, backend.address], "", "").await;
    let state = |node: &str| {
        web.endpoints("orders")
            .into_iter()
            .find(|endpoint| endpoint.node == node)
            .map(|endpoint| endpoint.state.to_string())
    };
    while state("orders-1").as_deref() != Some("unhealthy") {
        assert_eq!(web.call(get("/")).await.status, 200);
    }
    assert_eq!(state("orders-2").as_deref(), Some("ready"));
    let failing = || {
        let members = web.source.members();
        members.iter().find(|member| member.name == "orders-1").map_or(0, |member| member.load.unhealthy)
    };
    eventually("gossip carries the number of unhealthy endpoints", || failing() == 1).await;
    // The program starts.
    let _back = tokio::net::TcpListener::bind(dead).await.unwrap();
    eventually("the endpoint recovers", || state("orders-1").as_deref() == Some("ready") && failing() == 0).await;
}

#[tokio::test]
async fn admin_api_and_requests_are_served_while_the_gossip_thread_is_blocked() {
    let backend = Backend::fixed("alive").await;
    let mesh = TestMesh::new();
    let node = mesh.node("web-1").offers("web", backend.address).with_listener("web").start();
    node.wait_for_endpoints("web", 1).await;
    let client = Client::new(node.setup().dir.join("admin.sock"), DEADLINE);
    assert_eq!(client.status().await.unwrap().node.name, "web-1");
    let (unblock, blocked) = std::sync::mpsc::channel::<()>();
    node.runtime.spawn(async move { blocked.recv().ok() });
    eventually("the node is not live", || node.source.live().is_err()).await;
    let Err(ClientError::Refused { status, response }) = client.status().await else { panic!("expected an error") };
    assert_eq!(status.as_u16(), 503);
    assert!(response.error.contains("the node is not live: the gossip loop has been blocked for"), "{response:?}");
    let live = admin_get(&node, "/live").await;
    assert!(live.starts_with("HTTP/1.1 503") && live.contains("the gossip loop has been blocked for"), "{live}");
    let metrics = admin_get(&node, "/metrics").await;
    assert!(metrics.contains("\nstarling_gossip_stalled 1\n") && metrics.contains("starling_members"), "{metrics}");
    assert_eq!(call(node.listener("web"), get("/")).await.status, 200);
    // The watchdog runs every 250 ms.
    eventually("the stall is counted", || node.metric("starling_gossip_stalls_total", &[]) == 1).await;
    unblock.send(()).unwrap();
    eventually("the node is live again", || node.source.live().is_ok()).await;
    assert_eq!(client.status().await.unwrap().node.name, "web-1");
    assert_eq!(node.metric("starling_gossip_stalls_total", &[]), 1);
    assert_eq!(node.metric("starling_gossip_stalled", &[]), 0);
    warning(client.check().await.unwrap(), "loop");
}

#[tokio::test]
async fn health_check_marks_an_endpoint_without_any_request() {
    static SERVES: AtomicBool = AtomicBool::new(true);
    let backend = Backend::http(|request| {
        let is_good = request.head.uri.path() != "/healthz" || SERVES.load(Ordering::Relaxed);
        Response::builder().status(if is_good { 200 } else { 503 }).body(full("")).unwrap()
    })
    .await;
    let checks = "health = { http = \"/healthz\", interval = \"100ms\" }\n";
    let (_mesh, _orders, web) = pair_with(backend.address, checks, "").await;
    assert_eq!(web.call(get("/")).await.status, 200);
    for (healthy, state) in [(false, "unhealthy"), (true, "ready"), (false, "unhealthy")] {
        SERVES.store(healthy, Ordering::Relaxed);
        eventually(state, || web.endpoint_state("orders").as_deref() == Some(state)).await;
    }
    let requests = backend.requests().iter().filter(|request| request.head.uri.path() != "/healthz").count();
    assert_eq!(requests, 1, "no request was needed");
}

#[tokio::test]
async fn health_check_sends_its_host_and_headers() {
    let backend = Backend::fixed("").await;
    let check = "health = { http = '/', host = 'shop.mesh', headers = { User-Agent = 'probe', x-key = '7' } }\n";
    let mesh = TestMesh::new();
    let _shop = mesh.node("shop-1").offers("shop", backend.address).with(check).start();

    eventually("a check", || !backend.requests().is_empty()).await;
    for (name, value) in [("host", "shop.mesh"), ("user-agent", "probe"), ("x-key", "7")] {
        assert_eq!(backend.last().header(name), Some(value));
    }
}

#[tokio::test]
async fn service_without_a_usable_endpoint_is_reported_by_check_and_metrics() {
    let (_mesh, _serving, web) = pair(closed_port()).await;
    // The first failed request marks the endpoint.
    while web.endpoint_state("orders").as_deref() != Some("unhealthy") {
        assert_eq!(web.call(get("/")).await.status, 503);
    }
    let found = warning(web.source.check().await, "endpoints");
    assert!(found.found.contains("orders (orders-1 is unhealthy)") && !found.hint.is_empty(), "{found:?}");
    assert_eq!(web.metric("starling_check", &["\"endpoints\""]), 1);
}

#[tokio::test]
async fn service_whose_requests_all_fail_is_reported_by_check() {
    let backend = Backend::http(|_| Response::builder().status(500).body(full("")).unwrap()).await;
    let (_mesh, _orders, web) = pair(backend.address).await;
    while web.endpoint_state("orders").as_deref() != Some("ejected") {
        assert_eq!(web.call(get("/")).await.status, 500);
    }
    let found = warning(web.source.check().await, "endpoints");
    assert!(found.found.contains("orders (orders-1 failed ") && found.found.contains(" requests"), "{found:?}");
}

#[tokio::test]
async fn client_of_another_protocol_is_reported_by_check() {
    // Syslog with both of its framings (RFC 6587), and Redis.
    for message in ["<13>1 - web app - - - started\n", "29 <13>1 - web app - - - started", "PING\r\n"] {
        let (_mesh, _orders, web) = pair(closed_port()).await;
        let mut client = send_bytes(web.listener("orders"), message).await;
        client.shutdown().await.unwrap();
        read_rest(&mut client).await;

        let found = warning(web.source.check().await, "protocol");
        assert!(found.found.contains("orders") && found.hint.contains("--protocol tcp"), "{message}: {found:?}");
    }
}
