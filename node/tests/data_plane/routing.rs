//! Selection of endpoints, session affinity, deadlines and the retry budget, between complete nodes.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::sync::OnceLock;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use bytes::Bytes;
use http::Response;
use starling_admin::EndpointState;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;

use super::backend::{Backend, full, holding_backend, read_head, status_backend};
use super::client::{call, get, post, with_headers};
use super::nodes::{LONG_TIMEOUTS, TestMesh, TestNode, eventually, pair, pair_with, trio, wait_for};

#[tokio::test]
async fn ejection_of_an_endpoint_is_gossiped_to_other_nodes() {
    let ((failing, _), up) = (status_backend(503).await, Backend::fixed("up").await);
    let breaker = "[service.route]\nbreaker = { failures = 1, open = \"30s\" }\n";
    let (mesh, [_one, _two, web]) = trio([failing.address, up.address], breaker, "").await;
    let other = mesh.node("web-2").start();
    other.wait_for_endpoints("orders", 2).await;
    let of_first =
        |node: &TestNode| node.endpoints("orders").into_iter().find(|endpoint| endpoint.node == "orders-1").unwrap();
    while web.metric("starling_breaker_state", &["state=\"open\""]) == 0 {
        assert_eq!(web.call(get("/")).await.status, 200);
    }
    let seen = of_first(&web);
    assert!(seen.state == EndpointState::Ejected && !seen.chosen && !seen.why.is_empty(), "{seen:?}");
    eventually("the other node gets the report", || of_first(&other).accusers == 1).await;
    assert_eq!(of_first(&other).state, EndpointState::Ready, "one report does not eject an endpoint");
}

#[tokio::test]
async fn same_zone_is_preferred_and_a_higher_tier_comes_last() {
    let mesh = TestMesh::new();
    let [near, far, spare] = [Backend::fixed("near").await, Backend::fixed("far").await, Backend::fixed("spare").await];
    let _near = mesh.node("orders-1").offers("orders", near.address).in_zone("eu-1a").start();
    let _far = mesh.node("orders-2").offers("orders", far.address).in_zone("eu-1b").start();
    let _spare = mesh.node("orders-3").offers("orders", spare.address).in_zone("eu-1a").with("tier = 1\n").start();
    for (name, zone, expected) in [("web-1", "eu-1a", "near"), ("web-2", "eu-1b", "far")] {
        let web = mesh.node(name).with_listener("orders").in_zone(zone).start();
        web.wait_for_endpoints("orders", 3).await;
        // An endpoint is avoided until the connection to its node is open.
        wait_for("the first response from its zone", async { while web.call(get("/")).await.body != expected {} })
            .await;
        let mut near = 0;
        for _ in 0..40 {
            near += usize::from(web.call(get("/")).await.body == expected);
        }
        // A request goes to another zone if the host stalls.
        assert!(near >= 35, "{near} of 40");
        assert_eq!(web.metric("starling_endpoints", &["dst=\"orders\""]), 3);
    }
}

#[tokio::test]
async fn request_with_a_deadline_below_recent_latency_is_sent() {
    const REQUESTS: usize = 60;
    let (backend, go, held) = holding_backend().await;
    let (_mesh, _orders, web) = pair(backend.address).await;
    // Enough requests to measure the minimum latency.
    let requests: Vec<_> = (0..REQUESTS).map(|_| tokio::spawn(web.call(get("/")))).collect();
    eventually("all are held", || held.load(Ordering::Relaxed) == REQUESTS).await;
    // Hold the requests for at least a second.
    web.wait_for_probes(3).await;
    go.notify_waiters();
    for response in requests {
        assert_eq!(wait_for("a response", response).await.unwrap().status, 200);
    }

    // On a busy machine, a deadline can expire before the request is sent.
    for _ in 0..10 {
        let response = web.call_when_connected(with_headers(get("/"), &[("starling-timeout", "90ms")])).await;
        assert_eq!(response.error(), (504, "deadline-exceeded"));
        if held.load(Ordering::Relaxed) > REQUESTS {
            return;
        }
    }
    panic!("no request reaches the program");
}

#[tokio::test]
async fn program_gets_the_remaining_time_of_the_deadline() {
    let backend = Backend::fixed("up").await;
    let (_mesh, _orders, web) = pair(backend.address).await;
    let request = with_headers(get("/"), &[("starling-timeout", "50s"), ("grpc-timeout", "60S")]);
    assert_eq!(web.call(request).await.status, 200);
    let seen = backend.last();
    let left = |name: &str, unit: &str| {
        let value = seen.header(name).unwrap();
        value.strip_suffix(unit).and_then(|ms| ms.parse::<u32>().ok()).unwrap_or_else(|| panic!("{name}: {value}"))
    };
    for ms in [left("starling-timeout", "ms"), left("grpc-timeout", "m")] {
        assert!((1..50_000).contains(&ms), "{ms}");
    }
}

#[tokio::test]
async fn throttling_of_low_priority_does_not_affect_high_priority() {
    let backend = Backend::raw(|mut stream| async move {
        loop {
            let head = read_head(&mut stream).await;
            if head.is_empty() {
                break;
            }
            if head.contains("/hold") {
                std::future::pending::<()>().await;
            }
            stream.write_all(b"HTTP/1.1 200 OK\r\ncontent-length: 2\r\n\r\nup").await.unwrap();
        }
    })
    .await;
    let (_mesh, orders, web) = pair_with(backend.address, "limit = 2\n", "").await;
    let listener = web.listener("orders");
    let send = |priority: &'static str, path: &'static str| {
        call(listener, with_headers(get(path), &[("starling-priority", priority), ("starling-retries", "0")]))
    };
    // Background requests may use half of the limit.
    let _held = tokio::spawn(send("background", "/hold"));
    eventually("the first is held", || orders.metric("starling_in_flight", &[]) == 1).await;
    for _ in 0..60 {
        assert_eq!(wait_for("a refusal", send("background", "/")).await.error(), (503, "overloaded"));
    }
    assert!(orders.metric("starling_shed_total", &[]) < 60, "the calling node throttles most requests");
    for _ in 0..30 {
        assert_eq!(wait_for("a response", send("high", "/")).await.status, 200);
    }
}

#[tokio::test]
async fn retries_further_down_reduce_the_budget_of_callers() {
    static ORDERS: OnceLock<SocketAddr> = OnceLock::new();
    let ((one, _), (two, _)) = (status_backend(503).await, status_backend(503).await);
    // Calls `orders` for each request and ignores the result.
    let front = Backend::raw(|mut stream| async move {
        while !read_head(&mut stream).await.is_empty() {
            call(*ORDERS.get().unwrap(), get("/")).await;
            stream.write_all(b"HTTP/1.1 200 OK\r\ncontent-length: 2\r\n\r\nup").await.unwrap();
        }
    })
    .await;
    let mesh = TestMesh::new();
    let route = "[service.route]\nbreaker = \"off\"\n";
    let _one = mesh.node("orders-1").offers("orders", one.address).with(route).start();
    let _two = mesh.node("orders-2").offers("orders", two.address).with(route).start();
    let middle = mesh.node("front-1").offers("front", front.address).with_listener("orders").start();
    let web = mesh.node("web-1").with_listener("front").start();
    middle.wait_for_endpoints("orders", 2).await;
    web.wait_for_endpoints("front", 1).await;
    ORDERS.set(middle.listener("orders")).unwrap();
    // A node without traffic may retry ten times in ten seconds, unless the services further down retry.
    assert_eq!(web.metric("starling_retry_budget_remaining", &["dst=\"front\""]), 10);
    while web.metric("starling_retry_budget_remaining", &["dst=\"front\""]) >= 10 {
        assert_eq!(call(web.listener("front"), get("/")).await.status, 200);
    }
}

#[tokio::test]
async fn timeout_of_the_service_applies() {
    let backend = Backend::hangs_after("").await;
    let route = "[service.route]\ntimeout = \"300ms\"\n";
    let (_mesh, _orders, web) = pair_with(backend.address, route, "").await;
    let began = Instant::now();
    let response = web.call_when_connected(get("/")).await;
    assert_eq!(response.error(), (504, "deadline-exceeded"));
    // The deadline between nodes is rounded down to milliseconds.
    assert!(began.elapsed() >= Duration::from_millis(299), "{:?}", began.elapsed());
}

#[tokio::test]
async fn invalid_priority_is_a_bad_request() {
    let up = Backend::fixed("up").await;
    let (_mesh, _orders, web) = pair(up.address).await;
    let response = web.call(with_headers(get("/"), &[("starling-priority", "urgent")])).await;
    assert_eq!(response.error(), (400, "bad-request"));
    let response = web.call(with_headers(get("/"), &[("starling-priority", "low")])).await;
    assert_eq!(response.status, 200);
}

/// Calls `orders` through its own node for each request, and forwards only `traceparent`. Responds with the status and the error
/// code.
async fn front(orders: &'static OnceLock<SocketAddr>) -> Backend {
    Backend::raw(move |mut stream| async move {
        let head = read_head(&mut stream).await;
        let trace = head.lines().find(|line| line.starts_with("traceparent: ")).unwrap_or_default().to_owned();
        let value = trace.trim_start_matches("traceparent: ").to_owned();
        let response = call(*orders.get().unwrap(), with_headers(get("/"), &[("traceparent", &value)])).await;
        let body = format!("{} {}", response.status.as_u16(), response.header("starling-error").unwrap_or("none"));
        let length = body.len();
        let _ = stream.write_all(format!("HTTP/1.1 200 OK\r\ncontent-length: {length}\r\n\r\n{body}").as_bytes()).await;
    })
    .await
}

#[tokio::test]
async fn deadline_propagates_through_a_program_by_its_trace_context() {
    static ORDERS: OnceLock<SocketAddr> = OnceLock::new();
    let (silent, mut results) = Backend::reporting(|mut stream| async move {
        read_head(&mut stream).await;
        // Until the request is cancelled.
        let _ = stream.read(&mut [0]).await;
    })
    .await;
    let mesh = TestMesh::new();
    let _orders = mesh.node("orders-1").offers("orders", silent.address).start();
    let middle = mesh
        .node("front-1")
        .offers("front", front(&ORDERS).await.address)
        .with("traceparent = 'start'\n")
        .with_listener("orders")
        .with(LONG_TIMEOUTS)
        .start();
    let web = mesh.node("web-1").with_listener("front").with(LONG_TIMEOUTS).start();
    middle.wait_for_endpoints("orders", 1).await;
    web.wait_for_endpoints("front", 1).await;
    ORDERS.set(middle.listener("orders")).unwrap();
    for request in [get("/"), post("/", "with a body")] {
        // The only short deadline: all other timeouts are three minutes.
        let request = with_headers(request, &[("starling-timeout", "2s")]);
        let response = wait_for("a response", call(web.listener("front"), request)).await;
        wait_for("the cancellation of the nested request", results.recv()).await.unwrap();
        assert!(response.status == 504 || response.body == "504 deadline-exceeded", "{response:?}");
    }
}

/// Two programs that respond with their name. They start a session if the request has no cookie.
async fn programs() -> [std::net::SocketAddr; 2] {
    let program = |name: &'static str| {
        Backend::http(move |request| {
            let mut response = Response::builder();
            if request.header("cookie").is_none() {
                response = response.header("set-cookie", "io=same; Path=/");
            }
            response.body(full(name)).unwrap()
        })
    };
    [program("one").await.address, program("two").await.address]
}

/// The programs that serve 20 requests with these headers.
async fn served_by(web: &TestNode, headers: &[(&'static str, &str)]) -> BTreeSet<Bytes> {
    let mut names = BTreeSet::new();
    for _ in 0..20 {
        names.insert(web.call(with_headers(get("/"), headers)).await.body);
    }
    names
}

#[tokio::test]
async fn requests_with_one_header_value_reach_one_endpoint_until_it_stops() {
    let (_mesh, [one, _two, web]) = trio(programs().await, "split_by = \"header:x-user\"\n", "").await;
    let users: Vec<String> = (0..12).map(|user| format!("user{user}")).collect();
    let mut used = BTreeSet::new();
    for user in &users {
        let names = served_by(&web, &[("x-user", user)]).await;
        assert_eq!(names.len(), 1, "{user}");
        used.extend(names);
    }
    assert_eq!(used.len(), 2, "users are spread over the endpoints");
    one.stop().await.unwrap();
    for user in &users {
        assert_eq!(web.call(with_headers(get("/"), &[("x-user", user)])).await.body, "two");
    }
}

#[tokio::test]
async fn session_stays_at_the_endpoint_that_set_its_cookie() {
    let (_mesh, [_one, _two, web]) = trio(programs().await, "split_by = \"cookie:io\"\n", "").await;
    for _ in 0..10 {
        let first = web.call(get("/")).await;
        let cookies = first.headers.get_all("set-cookie").iter().map(|cookie| cookie.to_str().unwrap());
        let cookies: Vec<&str> = cookies.filter_map(|cookie| cookie.strip_suffix("; Path=/")).collect();
        assert_eq!(cookies.len(), 2);
        assert_eq!(served_by(&web, &[("cookie", &cookies.join("; "))]).await, [first.body].into());
    }
}

#[tokio::test]
async fn tcp_connections_of_one_caller_reach_one_endpoint() {
    let programs = [Backend::echo("1").await.address, Backend::echo("2").await.address];
    let (_mesh, [_one, _two, web]) =
        trio(programs, "protocol = \"tcp\"\nreplicated = true\nsplit_by = \"caller\"\n", "").await;
    let (mut greetings, mut open) = (BTreeSet::new(), Vec::new());
    for _ in 0..20 {
        let mut stream = TcpStream::connect(web.listener("orders")).await.unwrap();
        greetings.insert(wait_for("a greeting", stream.read_u8()).await.unwrap());
        open.push(stream);
    }
    assert_eq!(greetings.len(), 1);
    let stats = web.source.routes();
    assert_eq!((stats[0].recent.connections, stats[0].open_connections), (20, 20), "`starling stat` shows them");
}
