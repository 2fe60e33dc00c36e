//! What a node tells of itself when something of it stands still: the program behind a service, or its own mesh side.

use std::sync::atomic::{AtomicBool, Ordering};

use http::Response;
use starling::admin::{CheckReport, CheckState, Client, ClientError};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::UnixStream;

use crate::backend::{Backend, full, nobody};
use crate::caller::{call, get};
use crate::hosts::{DEADLINE, Running, World, eventually, pair, pair_with, trio};

/// The response of the admin socket, with its head.
async fn admin_get(node: &Running, path: &str) -> String {
    let mut stream = UnixStream::connect(node.place().dir.join("admin.sock")).await.unwrap();
    let request = format!("GET {path} HTTP/1.1\r\nhost: localhost\r\nconnection: close\r\n\r\n");
    stream.write_all(request.as_bytes()).await.unwrap();
    let mut response = String::new();
    stream.read_to_string(&mut response).await.unwrap();
    response
}

/// The line of `starling check` about this, which must be a warning.
fn warning(reports: Vec<CheckReport>, check: &str) -> CheckReport {
    let found = reports.into_iter().find(|report| report.check == check).unwrap();
    assert_eq!(found.state, CheckState::Warning, "{found:?}");
    found
}

#[tokio::test]
async fn a_program_that_accepts_no_connections_is_told_of_and_so_is_its_return() {
    let (dead, backend) = (nobody().await, Backend::says("alive").await);
    let (_world, [_gone, _well, web]) = trio([dead, backend.address], "", "").await;
    let state = |node: &str| {
        web.endpoints("orders").into_iter().find(|endpoint| endpoint.node == node).map(|endpoint| endpoint.state)
    };
    while state("orders-1").as_deref() != Some("unhealthy") {
        assert_eq!(call(web.way("orders"), get("/")).await.status, 200);
    }
    assert_eq!(state("orders-2").as_deref(), Some("ready"));
    let failing = || {
        let members = web.source.members();
        members.iter().find(|member| member.name == "orders-1").map_or(0, |member| member.load.unhealthy)
    };
    eventually("each packet says how many fail", || failing() == 1).await;
    // The program starts.
    let _back = tokio::net::TcpListener::bind(dead).await.unwrap();
    eventually("it is well again", || state("orders-1").as_deref() == Some("ready") && failing() == 0).await;
}

#[tokio::test]
async fn admin_api_and_requests_are_served_while_the_gossip_thread_is_blocked() {
    let backend = Backend::says("alive").await;
    let world = World::new();
    let node = world.node("web-1").offers("web", backend.address).reaches("web").start();
    node.finds("web", 1).await;
    let client = Client::new(node.place().dir.join("admin.sock"), DEADLINE);
    assert_eq!(client.status().await.unwrap().node.name, "web-1");
    let (unblock, blocked) = std::sync::mpsc::channel::<()>();
    node.runtime.spawn(async move { blocked.recv().ok() });
    eventually("it stands still", || node.source.live().is_err()).await;
    let Err(ClientError::Refused { status, response }) = client.status().await else { panic!("an answer") };
    assert_eq!(status.as_u16(), 503);
    assert!(response.error.contains("the node is not live: the gossip loop has been blocked for"), "{response:?}");
    let live = admin_get(&node, "/live").await;
    assert!(live.starts_with("HTTP/1.1 503") && live.contains("the gossip loop has been blocked for"), "{live}");
    let metrics = admin_get(&node, "/metrics").await;
    assert!(metrics.contains("\nstarling_gossip_stalled 1\n") && metrics.contains("starling_members"), "{metrics}");
    assert_eq!(call(node.way("web"), get("/")).await.status, 200);
    // The watchdog looks every 250 ms.
    eventually("it is counted", || node.metric("starling_gossip_stalls_total", &[]) == 1).await;
    unblock.send(()).unwrap();
    eventually("it turns again", || node.source.live().is_ok()).await;
    assert_eq!(client.status().await.unwrap().node.name, "web-1");
    assert_eq!(node.metric("starling_gossip_stalls_total", &[]), 1);
    assert_eq!(node.metric("starling_gossip_stalled", &[]), 0);
    warning(client.check().await.unwrap(), "loop");
}

#[tokio::test]
async fn a_program_that_fails_its_checks_is_told_of_before_any_request_meets_it() {
    static SERVES: AtomicBool = AtomicBool::new(true);
    let backend = Backend::http(|request| {
        let is_good = request.head.uri.path() != "/healthz" || SERVES.load(Ordering::Relaxed);
        Response::builder().status(if is_good { 200 } else { 503 }).body(full("")).unwrap()
    })
    .await;
    let checks = "health = { http = \"/healthz\", interval = \"100ms\" }\n";
    let (_world, _orders, web) = pair_with(backend.address, checks, "").await;
    assert_eq!(call(web.way("orders"), get("/")).await.status, 200);
    for (healthy, told) in [(false, "unhealthy"), (true, "ready"), (false, "unhealthy")] {
        SERVES.store(healthy, Ordering::Relaxed);
        eventually(told, || web.endpoint_state("orders").as_deref() == Some(told)).await;
    }
    let asked = backend.seen().iter().filter(|request| request.head.uri.path() != "/healthz").count();
    assert_eq!(asked, 1, "no request was needed");
}

#[tokio::test]
async fn a_service_without_a_usable_endpoint_is_named_by_check_and_by_metrics() {
    let (_world, _serving, web) = pair(nobody().await).await;
    // The first request that fails shows it.
    while web.endpoint_state("orders").as_deref() != Some("unhealthy") {
        assert_eq!(call(web.way("orders"), get("/")).await.status, 503);
    }
    let found = warning(web.source.check().await, "endpoints");
    assert!(found.found.contains("orders (orders-1 is unhealthy)") && !found.hint.is_empty(), "{found:?}");
    assert_eq!(web.metric("starling_check", &["\"endpoints\""]), 1);
}

#[tokio::test]
async fn service_whose_requests_all_fail_is_named_by_check() {
    let backend = Backend::http(|_| Response::builder().status(500).body(full("")).unwrap()).await;
    let (_world, _orders, web) = pair(backend.address).await;
    while web.endpoint_state("orders").as_deref() != Some("ejected") {
        assert_eq!(call(web.way("orders"), get("/")).await.status, 500);
    }
    let found = warning(web.source.check().await, "endpoints");
    assert!(found.found.contains("orders (orders-1 failed ") && found.found.contains(" requests"), "{found:?}");
}
