//! HTTP/2 on either side of the mesh: conversion to and from HTTP/1, connection sharing, resets. Also the HTTP/2 client of all
//! tests.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::sync::LazyLock;
use std::sync::atomic::{AtomicUsize, Ordering};

use bytes::Bytes;
use h2::client::SendRequest;
use h2::server::SendResponse;
use h2::{Reason, RecvStream};
use http::{HeaderMap, Request, Response, Version};
use parking_lot::Mutex;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::sync::{Barrier, Notify};

use super::backend::Backend;
use super::client::{expect, expect_head, get, post, send_bytes, try_exchange, with_headers};
use super::frames;
use super::frames::{END_HEADERS, END_STREAM, frame};
use super::nodes::{TestMesh, eventually, pair, pair_with_protocol, wait_for};

/// An HTTP/2 server that runs `serve` for each stream.
pub(crate) async fn h2_backend<F>(
    serve: impl Fn(Request<RecvStream>, SendResponse<Bytes>) -> F + Clone + Send + 'static,
) -> Backend
where
    F: Future<Output = ()> + Send + 'static,
{
    Backend::raw(move |stream| {
        let serve = serve.clone();
        async move {
            let mut builder = h2::server::Builder::new();
            // Allows any number of small unread DATA frames.
            builder.enable_connect_protocol().data_frame_budget(64 << 20);
            let Ok(mut connection) = builder.handshake::<_, Bytes>(stream).await else { return };
            while let Some(Ok((request, respond))) = connection.accept().await {
                tokio::spawn(serve(request, respond));
            }
        }
    })
    .await
}

/// Reads a body and its trailers.
pub(crate) async fn read(mut body: RecvStream) -> Result<(Vec<u8>, Option<HeaderMap>), h2::Error> {
    let mut all = Vec::new();
    while let Some(data) = body.data().await {
        let data = data?;
        body.flow_control().release_capacity(data.len()).unwrap();
        all.extend_from_slice(&data);
    }
    Ok((all, body.trailers().await?))
}

/// Echoes body and trailers, and reports parts of the request in headers.
async fn echo(request: Request<RecvStream>, mut respond: SendResponse<Bytes>) {
    let (parts, body) = request.into_parts();
    let Ok((body, trailers)) = read(body).await else { return };
    let mut response = Response::builder().header("x-target", parts.uri.path_and_query().unwrap().as_str());
    response = response
        .header("x-version", format!("{:?}", parts.version))
        .header("x-authority", parts.uri.authority().unwrap().as_str());
    for name in ["starling-source", "x-forwarded-host", "x-kept"] {
        if let Some(value) = parts.headers.get(name) {
            response = response.header(format!("x-seen-{name}"), value);
        }
    }
    let mut stream = respond.send_response(response.body(()).unwrap(), false).unwrap();
    stream.send_data(body.into(), trailers.is_none()).unwrap();
    if let Some(trailers) = trailers {
        stream.send_trailers(trailers).unwrap();
    }
}

pub(crate) async fn connect(to: SocketAddr) -> SendRequest<Bytes> {
    let stream = TcpStream::connect(to).await.unwrap();
    let (sender, connection) = h2::client::handshake(stream).await.unwrap();
    tokio::spawn(connection);
    sender.ready().await.unwrap()
}

/// Sends a request without a body and returns the response once its headers have arrived.
pub(crate) async fn fetch(sender: &mut SendRequest<Bytes>, request: Request<()>) -> Response<RecvStream> {
    let (response, _) = sender.send_request(request, true).unwrap();
    wait_for("a response", response).await.unwrap()
}

/// Sends all requests before it reads a response. Each response must have this status.
async fn send_concurrently(sender: &mut SendRequest<Bytes>, requests: usize, status: u16) {
    let responses: Vec<_> = (0..requests).map(|_| sender.send_request(request("GET", "/"), true).unwrap().0).collect();
    for response in responses {
        assert_eq!(wait_for("a response", response).await.unwrap().status(), status);
    }
}

pub(crate) fn request(method: &str, path: &str) -> Request<()> {
    let uri = format!("http://orders.mesh{path}");
    Request::builder().method(method).uri(uri).version(Version::HTTP_2).body(()).unwrap()
}

#[tokio::test]
async fn http2_client_reaches_an_http1_service() {
    let backend = Backend::http(|request| {
        Response::builder().status(201).body(super::backend::full(request.body.clone())).unwrap()
    })
    .await;
    let (_mesh, _orders, web) = pair(backend.address).await;
    let mut sender = connect(web.listener("orders")).await;
    let (response, mut stream) = sender.send_request(request("POST", "/a?b"), false).unwrap();
    stream.send_data(Bytes::from_static(b"hello"), true).unwrap();
    let response = wait_for("the response", response).await.unwrap();
    assert_eq!(response.status(), 201);
    assert_eq!(wait_for("the body", read(response.into_body())).await.unwrap().0, b"hello");
    let seen = backend.last();
    assert_eq!((seen.head.uri.to_string(), seen.header("host")), ("/a?b".to_owned(), Some("orders.mesh")));
    // Concurrent requests on one connection.
    let mut sender = sender.ready().await.unwrap();
    send_concurrently(&mut sender, 100, 201).await;
}

#[tokio::test]
async fn http1_client_reaches_an_http2_service() {
    let backend = h2_backend(echo).await;
    let mesh = TestMesh::new();
    let _orders = mesh.node("orders-1").offers_protocol("orders", backend.address, "http2").start();
    let web = mesh.node("web-1").offers("web", backend.address).with_listener("orders").start();
    web.wait_for_endpoints("orders", 1).await;
    let response =
        web.call(with_headers(post("/a?b=c", "hello"), &[("x-kept", "yes"), ("starling-source", "forged")])).await;
    assert_eq!((response.status.as_u16(), &response.body[..]), (200, &b"hello"[..]));
    assert_eq!(response.header("x-target"), Some("/a?b=c"));
    assert_eq!(response.header("x-version"), Some("HTTP/2.0"));
    assert_eq!(response.header("x-authority"), Some("orders.mesh"));
    assert_eq!(response.header("x-seen-x-kept"), Some("yes"));
    assert_eq!(response.header("x-seen-starling-source"), Some("ns/default/svc/web"));
    assert_eq!(response.header("x-seen-x-forwarded-host"), Some("orders.mesh"));
    assert_eq!(web.call(get("/")).await.status, 200);
}

#[tokio::test]
async fn concurrent_requests_share_one_connection_to_the_service() {
    static CONNECTIONS: AtomicUsize = AtomicUsize::new(0);
    static USED: Mutex<BTreeSet<usize>> = Mutex::new(BTreeSet::new());
    static ALL: LazyLock<Barrier> = LazyLock::new(|| Barrier::new(16));
    let backend = Backend::raw(|stream| async move {
        let number = CONNECTIONS.fetch_add(1, Ordering::Relaxed);
        let Ok(mut connection) = h2::server::handshake(stream).await else { return };
        while let Some(Ok((request, respond))) = connection.accept().await {
            USED.lock().insert(number);
            tokio::spawn(async move {
                ALL.wait().await;
                echo(request, respond).await;
            });
        }
    })
    .await;
    let (_mesh, _orders, web) = pair_with_protocol(backend.address, "http2").await;
    let mut sender = connect(web.listener("orders")).await;
    let mut connections_used = async || {
        USED.lock().clear();
        send_concurrently(&mut sender, 16, 200).await;
        USED.lock().len()
    };
    // The first requests, and unusually slow ones, open several connections.
    wait_for("16 concurrent requests on one connection", async { while connections_used().await > 1 {} }).await;
}

#[tokio::test]
async fn service_that_accepts_two_connections_serves_many_concurrent_requests() {
    static CONNECTIONS: AtomicUsize = AtomicUsize::new(0);
    let backend = Backend::raw(|stream| async move {
        if CONNECTIONS.fetch_add(1, Ordering::Relaxed) >= 2 {
            // Like a server with a thread for each connection, it never serves further connections.
            return std::future::pending().await;
        }
        let mut connection = h2::server::handshake(stream).await.unwrap();
        while let Some(Ok((request, respond))) = connection.accept().await {
            tokio::spawn(echo(request, respond));
        }
    })
    .await;
    let (_mesh, _orders, web) = pair_with_protocol(backend.address, "http2").await;
    let mut sender = connect(web.listener("orders")).await;
    send_concurrently(&mut sender, 100, 200).await;
}

#[tokio::test]
async fn service_that_serves_sequentially_gets_several_connections() {
    let backend = Backend::raw(|stream| async move {
        let Ok(mut connection) = h2::server::handshake(stream).await else { return };
        while let Some(Ok((request, respond))) = connection.accept().await {
            if request.uri().path() == "/slow" {
                std::future::pending::<()>().await;
            }
            tokio::spawn(echo(request, respond));
        }
    })
    .await;
    let (_mesh, _orders, web) = pair_with_protocol(backend.address, "http2").await;
    let mut sender = connect(web.listener("orders")).await;
    let (_pending, _) = sender.send_request(request("GET", "/slow"), true).unwrap();
    assert_not_blocked(&mut sender, "/quick").await;
}

/// Sends requests until 20 in a row succeed in time. Some may fail, because they share the connection of a blocked request.
async fn assert_not_blocked(sender: &mut SendRequest<Bytes>, path: &str) {
    let (mut served, mut sent) = (0, 0);
    while served < 20 {
        sent += 1;
        assert!(sent < 60, "requests wait behind the blocked one");
        let mut other = request("POST", path);
        // Only a blocked request may time out, also on a busy machine.
        other.headers_mut().insert("starling-timeout", "2s".parse().unwrap());
        let (response, mut stream) = sender.send_request(other, false).unwrap();
        stream.send_data(vec![7; 5_000].into(), true).unwrap();
        let is_served = wait_for("a response", response).await.unwrap().status() == 200;
        served = if is_served { served + 1 } else { 0 };
    }
}

#[tokio::test]
async fn unread_uploads_do_not_block_other_requests() {
    let backend = h2_backend(|request, respond| async move {
        if request.uri().path() == "/unread" {
            std::future::pending::<()>().await;
        }
        echo(request, respond).await;
    })
    .await;
    let (_mesh, _orders, web) = pair_with_protocol(backend.address, "http2").await;
    let mut sender = connect(web.listener("orders")).await;
    let mut unread = Vec::new();
    for _ in 0..6 {
        let (response, mut stream) = sender.send_request(request("POST", "/unread"), false).unwrap();
        stream.send_data(vec![7; 1_000_000].into(), true).unwrap();
        unread.push((response, stream));
    }
    assert_not_blocked(&mut sender, "/read").await;
}

#[tokio::test]
async fn trailers_pass_both_ways_over_http2() {
    let backend = h2_backend(echo).await;
    let (_mesh, _orders, web) = pair_with_protocol(backend.address, "http2").await;
    let mut sender = connect(web.listener("orders")).await;
    let (response, mut stream) = sender.send_request(request("POST", "/"), false).unwrap();
    let large = vec![7; 3 << 20];
    let sending = async {
        let mut rest = Bytes::from(large.clone());
        while !rest.is_empty() {
            stream.reserve_capacity(rest.len());
            let capacity = std::future::poll_fn(|cx| stream.poll_capacity(cx)).await.unwrap().unwrap();
            stream.send_data(rest.split_to(capacity.min(rest.len())), false).unwrap();
        }
        stream.send_trailers(HeaderMap::from_iter([("x-sum".parse().unwrap(), "12".parse().unwrap())])).unwrap();
    };
    let receiving = async { read(response.await.unwrap().into_body()).await.unwrap() };
    let ((), (body, trailers)) = wait_for("the response", async { tokio::join!(sending, receiving) }).await;
    assert!(body == large);
    assert_eq!(trailers.unwrap()["x-sum"], "12");
}

#[tokio::test]
async fn upgrade_to_h2c_is_ignored_and_the_connection_goes_on_with_http1() {
    let backend = Backend::fixed("hello").await;
    let (_mesh, _orders, web) = pair(backend.address).await;
    let mut stream = TcpStream::connect(web.listener("orders")).await.unwrap();
    // The request of Java's client and of `curl --http2`.
    let request = "GET /up HTTP/1.1\r\nhost: orders.mesh\r\nconnection: Upgrade, HTTP2-Settings\r\nupgrade: h2c\r\n\
                   http2-settings: AAMAAABkAAQCAAAAAAIAAAAA\r\n\r\n";
    for _ in 0..2 {
        stream.write_all(request.as_bytes()).await.unwrap();
        expect_head(&mut stream, 200).await;
        expect(&mut stream, "hello").await;
    }
    assert_eq!(backend.last().head.uri, "/up");
}

#[tokio::test]
async fn head_response_keeps_its_content_length_and_has_no_body() {
    let backend = h2_backend(|_, mut respond| async move {
        let head = Response::builder().header("content-length", "44").body(()).unwrap();
        let mut stream = respond.send_response(head, false).unwrap();
        stream.send_data(Bytes::new(), true).unwrap();
    })
    .await;
    let (_mesh, _orders, web) = pair_with_protocol(backend.address, "http2").await;
    let head = "HEAD / HTTP/1.1\r\nhost: orders.mesh\r\nconnection: close\r\n\r\n";
    // The end of the stream races with the forwarding of the head.
    for _ in 0..20 {
        let response = try_exchange(web.listener("orders"), head.as_bytes()).await;
        assert!(response.starts_with("HTTP/1.1 200 ") && response.contains("content-length: 44\r\n"), "{response}");
        let response = fetch(&mut connect(web.listener("orders")).await, request("HEAD", "/")).await;
        assert_eq!((response.status().as_u16(), &response.headers()["content-length"]), (200, &"44".parse().unwrap()));
        assert!(wait_for("the end of the body", read(response.into_body())).await.unwrap().0.is_empty());
    }
}

#[tokio::test]
async fn trailers_follow_a_body_of_declared_length() {
    let backend = h2_backend(|_, mut respond| async move {
        let head = Response::builder().header("content-length", "5").body(()).unwrap();
        let mut stream = respond.send_response(head, false).unwrap();
        stream.send_data(Bytes::from_static(b"hello"), false).unwrap();
        let trailers = HeaderMap::from_iter([("grpc-status".parse().unwrap(), "7".parse().unwrap())]);
        stream.send_trailers(trailers).unwrap();
    })
    .await;
    let (_mesh, _orders, web) = pair_with_protocol(backend.address, "http2").await;
    let mut sender = connect(web.listener("orders")).await;
    for _ in 0..20 {
        let response = fetch(&mut sender, request("GET", "/")).await;
        let (body, trailers) = wait_for("the body", read(response.into_body())).await.unwrap();
        assert_eq!((&body[..], trailers.expect("trailers")["grpc-status"].to_str().unwrap()), (&b"hello"[..], "7"));
    }
}

#[tokio::test]
async fn reset_by_the_client_reaches_the_service() {
    static RECEIVED: Notify = Notify::const_new();
    static RESET: Notify = Notify::const_new();
    let backend = h2_backend(|_, mut respond| async move {
        RECEIVED.notify_one();
        let reason = std::future::poll_fn(|cx| respond.poll_reset(cx)).await.unwrap();
        assert_eq!(reason, Reason::CANCEL);
        RESET.notify_one();
    })
    .await;
    let (_mesh, _orders, web) = pair_with_protocol(backend.address, "http2").await;
    let mut sender = connect(web.listener("orders")).await;
    let (response, mut stream) = sender.send_request(request("GET", "/"), true).unwrap();
    wait_for("the request at the service", RECEIVED.notified()).await;
    stream.send_reset(Reason::CANCEL);
    drop(response);
    wait_for("the reset at the service", RESET.notified()).await;
}

#[tokio::test]
async fn reset_by_the_service_reaches_the_client() {
    let backend = h2_backend(|_, mut respond| async move {
        let mut stream = respond.send_response(Response::new(()), false).unwrap();
        stream.send_data(Bytes::from_static(b"half"), false).unwrap();
        stream.send_reset(Reason::INTERNAL_ERROR);
    })
    .await;
    let (_mesh, _orders, web) = pair_with_protocol(backend.address, "http2").await;
    let mut sender = connect(web.listener("orders")).await;
    let (response, _) = sender.send_request(request("GET", "/"), true).unwrap();
    let broken = async {
        match response.await {
            Ok(response) if response.status() == 200 => read(response.into_body()).await.is_err(),
            Ok(response) => response.headers()["starling-error"] == "upstream-reset",
            Err(error) => error.reason() == Some(Reason::INTERNAL_ERROR),
        }
    };
    assert!(wait_for("the reset", broken).await);
}

#[tokio::test]
async fn refused_stream_returns_upstream_refused() {
    let backend = h2_backend(|_, mut respond| async move { respond.send_reset(Reason::REFUSED_STREAM) }).await;
    let (_mesh, _orders, web) = pair_with_protocol(backend.address, "http2").await;
    assert_eq!(web.call(post("/", "x")).await.error(), (503, "upstream-refused"));
}

/// Refuses the first request with a GOAWAY that marks no stream as processed.
async fn send_goaway(mut stream: TcpStream) -> std::io::Result<()> {
    frames::until_request(&mut stream).await?;
    let no_stream = [0, 0, 0, 0, 0, 0, 0, 11];
    stream.write_all(&frame(7, 0, 0, &no_stream)).await?;
    stream.read_to_end(&mut Vec::new()).await.map(drop)
}

#[tokio::test]
async fn post_is_retried_after_goaway_left_it_unprocessed() {
    static CONNECTIONS: AtomicUsize = AtomicUsize::new(0);
    let backend = Backend::raw(|stream| async move {
        if CONNECTIONS.fetch_add(1, Ordering::Relaxed) == 0 {
            return drop(send_goaway(stream).await);
        }
        let mut connection = h2::server::handshake(stream).await.unwrap();
        while let Some(Ok((_, mut respond))) = connection.accept().await {
            respond.send_response(Response::new(()), true).unwrap();
        }
    })
    .await;
    let (_mesh, _orders, web) = pair_with_protocol(backend.address, "http2").await;
    assert_eq!(web.call(post("/", "x")).await.status, 200);
    assert!(CONNECTIONS.load(Ordering::Relaxed) > 1);
}

#[tokio::test]
async fn flood_of_resets_closes_the_connection_and_is_counted() {
    let backend = Backend::hangs_after("").await;
    let (_mesh, _orders, web) = pair(backend.address).await;
    // Raw frames, because no client library does this.
    let open_and_reset = |n: u32| {
        let id = 2 * n + 1;
        [frame(1, END_HEADERS | END_STREAM, id, &frames::get()), frame(3, 0, id, &8_u32.to_be_bytes())].concat()
    };
    try_exchange(web.listener("orders"), [frames::hello(), (0..5_000).flat_map(open_and_reset).collect()].concat())
        .await;
    eventually("the flood is counted", || web.metric("starling_bad_requests_total", &["http2-flood"]) == 1).await;
    assert!(connect(web.listener("orders")).await.ready().await.is_ok(), "others are served");
}

#[tokio::test]
async fn aborted_upload_never_looks_complete() {
    static BEGUN: Notify = Notify::const_new();
    static BROKEN: Notify = Notify::const_new();
    let backend = h2_backend(|request, _respond| async move {
        let mut body = request.into_body();
        body.data().await.unwrap().unwrap();
        BEGUN.notify_one();
        read(body).await.expect_err("a truncated body looks complete");
        BROKEN.notify_one();
    })
    .await;
    let (_mesh, _orders, web) = pair_with_protocol(backend.address, "http2").await;
    // HTTP/2 aborts with a reset, HTTP/1.1 with a close.
    let mut sender = connect(web.listener("orders")).await;
    let (_response, mut stream) = sender.send_request(request("POST", "/"), false).unwrap();
    stream.send_data(Bytes::from_static(b"half"), false).unwrap();
    wait_for("the service has the first half", BEGUN.notified()).await;
    stream.send_reset(Reason::CANCEL);
    wait_for("the reset at the service", BROKEN.notified()).await;
    let stream =
        send_bytes(web.listener("orders"), b"POST / HTTP/1.1\r\nhost: a\r\ncontent-length: 8\r\n\r\nhalf").await;
    wait_for("the service has the first half", BEGUN.notified()).await;
    drop(stream);
    wait_for("the reset at the service", BROKEN.notified()).await;
}

#[tokio::test]
async fn request_that_the_program_resets_as_malformed_gets_400_and_no_retry() {
    let backend = h2_backend(|_, mut respond| async move { respond.send_reset(Reason::PROTOCOL_ERROR) }).await;
    let (_mesh, _orders, web) = pair_with_protocol(backend.address, "http2").await;

    assert_eq!(web.call(get("/100%")).await.error(), (400, "bad-request"));
    assert_eq!(web.metric("starling_retries_total", &[]), 0);
}
