//! The concurrency limit of a service, and load shedding.

use std::sync::atomic::Ordering;

use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;

use super::backend::{Backend, holding_backend};
use super::client::{call, get, send_bytes, with_headers};
use super::nodes::{eventually, pair_with, trio, wait_for};

#[tokio::test]
async fn requests_over_the_limit_are_shed_at_once_and_low_priority_first() {
    let (backend, go, held) = holding_backend().await;
    let (_mesh, orders, web) = pair_with(backend.address, "limit = 2\n", "").await;
    let listener = web.listener("orders");
    let send = |priority: &'static str| {
        call(listener, with_headers(get("/"), &[("starling-priority", priority), ("starling-retries", "0")]))
    };
    let first = tokio::spawn(send("background"));
    eventually("the first is held", || held.load(Ordering::Relaxed) == 1).await;
    // Background requests may use half of the limit.
    let shed = wait_for("an immediate response", send("background")).await;
    assert_eq!((shed.error(), shed.header("retry-after")), ((503, "overloaded"), Some("1")));
    let second = tokio::spawn(send("high"));
    eventually("the second is held", || held.load(Ordering::Relaxed) == 2).await;
    let shed = wait_for("an immediate response", send("high")).await;
    assert_eq!(shed.error(), (503, "overloaded"));
    assert_eq!(orders.metric("starling_shed_total", &["service=\"orders\""]), 2);
    go.notify_waiters();
    for held in [first, second] {
        assert_eq!(wait_for("the response", held).await.unwrap().status, 200);
    }
    assert_eq!(held.load(Ordering::Relaxed), 2, "the program gets no other request");
}

#[tokio::test]
async fn short_burst_over_the_limit_is_retried() {
    // Few requests, because each may need several retries if the host stalls.
    const REQUESTS: usize = 4;
    let (backend, go, held) = holding_backend().await;
    let (_mesh, orders, web) = pair_with(backend.address, "limit = 1\n", "").await;
    let listener = web.listener("orders");
    let requests: Vec<_> = (0..REQUESTS).map(|_| tokio::spawn(call(listener, get("/")))).collect();
    eventually("all other requests are shed", || {
        orders.metric("starling_shed_total", &["service=\"orders\""]) >= REQUESTS as u64 - 1
    })
    .await;
    for n in 1..=REQUESTS {
        eventually("one is held", || held.load(Ordering::Relaxed) == n).await;
        go.notify_waiters();
    }
    for response in requests {
        assert_eq!(wait_for("a response", response).await.unwrap().status, 200);
    }
}

#[tokio::test]
async fn request_shed_by_one_endpoint_is_served_by_another() {
    let (busy, _go, held) = holding_backend().await;
    let up = Backend::fixed("up").await;
    let (mesh, _one, web) = pair_with(busy.address, "limit = 1\n", "").await;
    let listener = web.listener("orders");
    let _held = tokio::spawn(call(listener, get("/")));
    eventually("the first is held", || held.load(Ordering::Relaxed) == 1).await;
    let _two = mesh.node("orders-2").offers("orders", up.address).start();
    web.wait_for_endpoints("orders", 2).await;
    for _ in 0..10 {
        let response = wait_for("a response", call(listener, get("/"))).await;
        assert_eq!((response.status.as_u16(), &response.body[..]), (200, &b"up"[..]), "{response:?}");
    }
    assert_eq!(held.load(Ordering::Relaxed), 1);
}

#[tokio::test]
async fn fixed_limit_applies_to_tcp_connections() {
    let greets = Backend::raw(|mut stream| async move {
        stream.write_all(b"hello").await.unwrap();
        let _ = stream.read(&mut [0]).await;
    })
    .await;
    let (_mesh, [_one, _two, web]) =
        trio([greets.address; 2], "protocol = \"tcp\"\nreplicated = true\nlimit = 1\n", "").await;
    let greeting = async || {
        let mut stream = TcpStream::connect(web.listener("orders")).await.unwrap();
        let mut bytes = [0; 5];
        wait_for("a greeting or EOF", stream.read_exact(&mut bytes)).await.is_ok().then_some(stream)
    };
    let open = [greeting().await, greeting().await];
    assert!(open.iter().all(Option::is_some), "each endpoint accepts one connection");
    assert!(greeting().await.is_none(), "the third connection is refused");
    drop(open);
    wait_for("a new connection after the others close", async { while greeting().await.is_none() {} }).await;
}

#[tokio::test]
async fn idle_connections_do_not_count_against_the_request_limit() {
    let up = Backend::fixed("up").await;
    let (_mesh, _orders, web) = pair_with(up.address, "protocol = \"detect\"\nlimit = 1\n", "").await;
    let _idle = send_bytes(web.listener("orders"), "GE").await;
    eventually("the program has its connection", || {
        web.metric("starling_tcp_open_connections", &["dst=\"orders\""]) == 1
    })
    .await;
    assert_eq!(wait_for("a response", web.call(get("/"))).await.status, 200);
}

#[tokio::test]
async fn registered_instance_has_a_limit_only_on_request() {
    let up = Backend::fixed("up").await;
    let (_mesh, orders, _web) = pair_with(up.address, "", "").await;
    let register = format!("register orders --instance blue --address {}", up.address);
    let limit = || orders.metric("starling_concurrency_limit", &["service=\"orders\""]);

    orders.starling(&format!("{register} --limit 7")).await.succeeds();
    eventually("the limit applies", || limit() == 7).await;

    orders.starling(&register).await.succeeds();
    eventually("the limit is off", || limit() == 0).await;

    orders.starling(&format!("{register} --limit 2s")).await.succeeds();
}
