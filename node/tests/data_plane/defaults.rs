//! With its defaults, the mesh repeats no slow request, and uses every instance that works.

use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicU16, AtomicUsize};

use http::Response;
use starling_admin::EndpointState;

use super::backend::{Backend, full, holding_backend, status_backend};
use super::client::{get, post, with_headers};
use super::nodes::{TestMesh, TestNode, eventually, pair_with, trio, wait_for};

/// Sends POSTs of changing users until the condition holds.
async fn post_until(web: &TestNode, what: &str, condition: impl Fn() -> bool) {
    static USER: AtomicUsize = AtomicUsize::new(0);

    wait_for(what, async {
        while !condition() {
            let user = USER.fetch_add(1, Relaxed).to_string();
            web.call(with_headers(post("/", "order"), &[("x-user", &user)])).await;
        }
    })
    .await;
}

fn has_ejected(web: &TestNode) -> bool {
    web.endpoints("orders").iter().any(|endpoint| endpoint.state == EndpointState::Ejected)
}

async fn check_recovery(service: &str) {
    let status = Arc::new(AtomicU16::new(500));
    let current = Arc::clone(&status);
    let flaky = Backend::http(move |_| Response::builder().status(current.load(Relaxed)).body(full("")).unwrap()).await;
    let steady = Backend::fixed("ok").await;
    let (_mesh, [_one, _two, web]) = trio([flaky.address, steady.address], service, "").await;

    post_until(&web, "the circuit breaker opens", || has_ejected(&web)).await;
    status.store(200, Relaxed);

    let before = flaky.requests().len();
    post_until(&web, "the instance gets requests again", || flaky.requests().len() > before + 10).await;
}

#[tokio::test]
async fn recovered_instance_gets_posts_again() {
    check_recovery("").await;
}

#[tokio::test]
async fn recovered_instance_gets_its_sessions_again() {
    check_recovery("split_by = \"header:x-user\"\n").await;
}

#[tokio::test]
async fn check_names_a_healthy_instance_that_gets_no_requests() {
    let (failing, _) = status_backend(500).await;
    let steady = Backend::fixed("ok").await;
    let breaker = "route = { breaker = { failures = 2, open = \"10m\" } }\n";
    let (_mesh, [_one, _two, web]) = trio([failing.address, steady.address], breaker, "").await;
    post_until(&web, "the circuit breaker opens", || has_ejected(&web)).await;

    let check = tokio::select! {
        check = web.starling("check") => check,
        () = post_until(&web, "the check ends", || false) => unreachable!("the condition never holds"),
    };
    assert!(check.stdout.contains("get no requests from this node: orders on orders-1 ("), "{check:?}");
    assert!(check.stdout.contains("times in a row: left out for"), "{check:?}");
}

#[tokio::test]
async fn slow_get_runs_once() {
    let (backend, release, runs) = holding_backend().await;
    let (other, release_other, other_runs) = holding_backend().await;
    let runs = || runs.load(Relaxed) + other_runs.load(Relaxed);

    // A stall of this machine may look like a silent host, so both instances are on one.
    let mesh = TestMesh::new();
    let orders = mesh.node("orders-1").offers("orders", backend.address).with("instance = \"one\"\n");
    let _orders = orders.offers("orders", other.address).with("instance = \"two\"\n").start();
    let web = mesh.node("web-1").with_listener("orders").start();
    web.wait_for_endpoints("orders", 2).await;

    for (number, headers) in (1..).zip([&[][..], &[("starling-timeout", "5m")]]) {
        let export = tokio::spawn(web.call(with_headers(get("/export"), headers)));
        eventually("the request runs", || runs() >= number).await;
        web.wait_for_probes(7).await;

        release.notify_waiters();
        release_other.notify_waiters();
        assert_eq!(export.await.unwrap().status, 200);
        assert_eq!(runs(), number);
    }
}

#[tokio::test]
async fn response_with_retry_after_is_retried_only_if_the_user_has_listed_its_status() {
    for (service, runs) in [("", 1), ("route = { retry_on = [503] }\n", 3)] {
        let busy = || Response::builder().status(503).header("retry-after", "30").body(full("")).unwrap();
        let backend = Backend::http(move |_| busy()).await;
        let (_mesh, _orders, web) = pair_with(backend.address, service, "").await;

        assert_eq!(web.call(get("/")).await.header("retry-after"), Some("30"));
        assert_eq!(backend.requests().len(), runs);
    }
}
