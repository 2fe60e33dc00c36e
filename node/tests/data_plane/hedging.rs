//! Hedged requests and parallel attempts: a slow request is also sent to a second endpoint.

use std::collections::HashMap;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicUsize};

use futures_util::future::join_all;
use http::Method;
use parking_lot::Mutex;
use tokio::io::AsyncWriteExt;
use tokio::sync::Notify;

use super::backend::{Backend, read_head};
use super::client::{call, get, post, with_headers};
use super::nodes::{TestMesh, TestNode, eventually, trio, wait_for};

/// Number of requests for each path, at all endpoints together.
type RequestCounts = Arc<Mutex<HashMap<String, usize>>>;

/// Responds with the status that `status_of` returns for the path and the number of the request.
async fn counting_backend<F>(
    seen: &RequestCounts,
    status_of: impl Fn(String, usize) -> F + Clone + Send + Sync + 'static,
) -> Backend
where
    F: Future<Output = u16> + Send + 'static,
{
    let seen = Arc::clone(seen);
    Backend::raw(move |mut stream| {
        let (seen, status_of) = (Arc::clone(&seen), status_of.clone());
        async move {
            loop {
                let head = read_head(&mut stream).await;
                let Some(path) = head.split(' ').nth(1) else { break };
                let nth = {
                    let mut seen = seen.lock();
                    let count = seen.entry(path.to_owned()).or_default();
                    *count += 1;
                    *count
                };
                let status = status_of(path.to_owned(), nth).await;
                let response = format!("HTTP/1.1 {status} So\r\ncontent-length: 2\r\n\r\nok");
                stream.write_all(response.as_bytes()).await.unwrap();
            }
        }
    })
    .await
}

/// Never responds to the first N requests for `/N/...`, counted over all endpoints.
async fn stalling_backend(seen: &RequestCounts) -> Backend {
    counting_backend(seen, |path, nth| async move {
        let stalled = path.split('/').nth(1).and_then(|count| count.parse().ok()).unwrap_or(0);
        if nth <= stalled { std::future::pending().await } else { 200 }
    })
    .await
}

/// Two such endpoints, and a node that has sent enough requests to know their usual latency.
async fn hedging(try_timeout: &str) -> (TestMesh, [TestNode; 3]) {
    let seen = RequestCounts::default();
    let (one, two) = (stalling_backend(&seen).await, stalling_backend(&seen).await);
    hedging_between(&one, &two, try_timeout).await
}

async fn hedging_between(one: &Backend, two: &Backend, try_timeout: &str) -> (TestMesh, [TestNode; 3]) {
    // A busy machine causes many hedged requests, so the budget must be large.
    let route = format!(
        "[service.route]\nhedge = true\nretry_budget = 100\ntry_timeout = \"{try_timeout}\"\ntimeout = \"3m\"\n"
    );
    let (mesh, nodes) = trio([one.address, two.address], &route, "").await;
    for _ in 0..80 {
        assert_eq!(call(nodes[2].listener("orders"), get("/")).await.status, 200);
    }
    (mesh, nodes)
}

/// Awaits `work` while other requests are sent.
async fn with_background_load<T>(listener: SocketAddr, work: impl Future<Output = T>) -> T {
    let others = Box::pin(async {
        loop {
            call(listener, get("/")).await;
        }
    });
    tokio::select! {
        done = Box::pin(work) => done,
        () = others => unreachable!("the loop never ends"),
    }
}

#[tokio::test]
async fn slow_request_is_hedged_to_a_second_endpoint() {
    let (_mesh, [_one, _two, web]) = hedging("80s").await;
    let before = web.metric("starling_hedges_total", &[]);
    let listener = web.listener("orders");
    let hedges = || web.metric("starling_hedges_total", &[]) - before;

    // A hedge that overtakes the first attempt is the one that stalls, and only hedges that win are counted.
    let requests = async {
        let mut sent = 0;
        while sent < 5 || hedges() < 5 {
            assert_eq!(call(listener, get(&format!("/1/{sent}"))).await.status, 200);
            sent += 1;
        }
    };
    wait_for("five hedges, long before any timeout", with_background_load(listener, requests)).await;
}

#[tokio::test]
async fn request_without_hedging_budget_is_hedged_later() {
    let (_mesh, [_one, _two, web]) = hedging("80s").await;
    let listener = web.listener("orders");
    // More requests than the budget allows to hedge at once.
    let paths: Vec<_> = (0..15).map(|n| format!("/1/{n}")).collect();
    let stuck = join_all(paths.iter().map(|path| call(listener, get(path))));
    for response in wait_for("all responses, long before any timeout", with_background_load(listener, stuck)).await {
        assert_eq!(response.status, 200);
    }
}

#[tokio::test]
async fn running_hedge_replaces_a_failed_first_attempt() {
    static SECOND: Notify = Notify::const_new();
    static FAILED: Notify = Notify::const_new();
    let seen = RequestCounts::default();
    let status_of = |path: String, nth| async move {
        match nth {
            1 if path == "/late" => {
                SECOND.notified().await;
                503
            }
            2 if path == "/late" => {
                SECOND.notify_one();
                FAILED.notified().await;
                200
            }
            _ => 200,
        }
    };
    let (one, two) = (counting_backend(&seen, status_of).await, counting_backend(&seen, status_of).await);
    let (_mesh, [one, two, web]) = hedging_between(&one, &two, "80s").await;
    let listener = web.listener("orders");
    let release = async {
        let failures = |node: &TestNode| node.metric("starling_requests_total", &["inbound", "5xx"]);
        eventually("the first attempt fails", || failures(&one) + failures(&two) == 1).await;
        FAILED.notify_one();
    };
    let both = async { tokio::join!(call(listener, get("/late")), release).0 };
    assert_eq!(wait_for("the response to the second attempt", with_background_load(listener, both)).await.status, 200);
    assert_eq!(seen.lock()["/late"], 2, "no third attempt");
}

/// Two endpoints that respond to the first request for a path after `go`, and never to a second one.
async fn slow_first_attempt(go: &'static Notify, seen: &RequestCounts) -> (TestMesh, [TestNode; 3]) {
    let status_of = move |path: String, nth| async move {
        match nth {
            1 if path.starts_with("/slow") => go.notified().await,
            _ if path.starts_with("/slow") => std::future::pending().await,
            _ => {}
        }
        200
    };
    let (one, two) = (counting_backend(seen, status_of).await, counting_backend(seen, status_of).await);
    trio([one.address, two.address], "", "[defaults]\ntry_timeout = \"50ms\"\n").await
}

#[tokio::test]
async fn slow_get_continues_while_a_second_instance_gets_it_too() {
    static GO: Notify = Notify::const_new();
    let seen = RequestCounts::default();
    let (_mesh, [_one, _two, web]) = slow_first_attempt(&GO, &seen).await;
    for (path, headers) in [("/slow/poll", &[][..]), ("/slow/timed", &[("starling-timeout", "60s")])] {
        let release = async {
            eventually("a second endpoint has the request", || seen.lock().get(path) == Some(&2)).await;
            GO.notify_one();
        };
        let (response, ()) = tokio::join!(web.call(with_headers(get(path), headers)), release);
        assert_eq!(response.status, 200);
        assert_eq!(seen.lock()[path], 2, "the first attempt was not cancelled");
    }
}

#[tokio::test]
async fn slow_delete_is_sent_once() {
    static GO: Notify = Notify::const_new();
    let seen = RequestCounts::default();
    let (_mesh, [_one, _two, web]) = slow_first_attempt(&GO, &seen).await;
    let mut delete = get("/slow/record");
    *delete.method_mut() = Method::DELETE;
    let deleting = tokio::spawn(web.call(delete));
    eventually("an endpoint has the request", || seen.lock().contains_key("/slow/record")).await;
    // Wait until the time for a second attempt has passed.
    web.wait_for_probes(2).await;
    GO.notify_waiters();
    assert_eq!(wait_for("the response", deleting).await.unwrap().status, 200);
    assert_eq!(seen.lock()["/slow/record"], 1);
}

#[tokio::test]
async fn get_reaches_the_third_instance_if_the_first_hangs_and_the_second_fails() {
    static ATTEMPTS: AtomicUsize = AtomicUsize::new(0);
    let backend = Backend::raw(|mut stream| async move {
        if read_head(&mut stream).await.is_empty() {
            return;
        }
        match ATTEMPTS.fetch_add(1, Relaxed) {
            0 => std::future::pending().await,
            1 => drop(stream),
            _ => stream.write_all(b"HTTP/1.1 204 No Content\r\n\r\n").await.unwrap(),
        }
    })
    .await;

    let mesh = TestMesh::new();
    let _orders =
        ["orders-1", "orders-2", "orders-3"].map(|name| mesh.node(name).offers("orders", backend.address).start());
    let web = mesh.node("web-1").with_listener("orders").with("[defaults]\ntry_timeout = \"2s\"\n").spawn();
    web.wait_for_endpoints("orders", 3).await;

    assert_eq!(call(web.listener("orders"), get("/")).await.status, 204);
}

#[tokio::test]
async fn get_leaves_a_backend_of_a_split_only_when_its_health_check_hangs_too() {
    static IS_FROZEN: AtomicBool = AtomicBool::new(false);
    let seen = RequestCounts::default();
    let blue = counting_backend(&seen, |path, _| async move {
        if path == "/healthz" && !IS_FROZEN.load(Relaxed) { 200 } else { std::future::pending().await }
    })
    .await;
    let green = Backend::fixed("green").await;

    let mesh = TestMesh::new();
    let check = "health = { http = \"/healthz\", interval = \"1s\", timeout = \"1s\" }\n";
    let orders = mesh.node("orders-1").offers("orders-blue", blue.address).with(check);
    let _orders = orders.offers("orders-green", green.address).start();
    let web = mesh.node("web-1").with_listener("orders").start();
    web.wait_for_endpoints("orders-blue", 1).await;
    web.wait_for_endpoints("orders-green", 1).await;
    mesh.signed(&web, "split orders blue=1000000 green=1").await.succeeds();

    let reading = tokio::spawn(web.call(get("/get")));
    let _writing = tokio::spawn(web.call(post("/post", "")));
    eventually("blue has both requests", || ["/get", "/post"].iter().all(|path| seen.lock().contains_key(*path))).await;
    web.wait_for_probes(4).await;
    assert!(green.requests().is_empty(), "a long poll stays at its backend");

    IS_FROZEN.store(true, Relaxed);
    assert_eq!(reading.await.unwrap().body, "green");
    web.wait_for_probes(3).await;
    assert_eq!(green.requests().len(), 1, "the POST may have been processed");
}
