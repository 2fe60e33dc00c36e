//! Streaming of bodies in both directions, with back-pressure.

use std::pin::Pin;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, LazyLock};
use std::task::{Context, Poll};
use std::time::Duration;

use bytes::Bytes;
use http::{Method, Request, Response};
use http_body_util::BodyExt;
use hyper::body::{Body, Frame};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpSocket, TcpStream};
use tokio::sync::{Notify, mpsc};

use super::backend::{Backend, full, read_head};
use super::client::{call, exchange, expect, expect_head, get, post, send_bytes, try_exchange, with_headers};
use super::nodes::{LONG_TIMEOUTS, eventually, pair, pair_with, wait_for};

const LARGE: usize = 64 << 20;
const CHUNK: usize = 64 << 10;
/// Maximum bytes in flight while one program does not read: the windows between nodes and the buffers of four sockets. The kernel
/// grows one of those buffers to 32 MiB.
const MAX_IN_FLIGHT: usize = 48 << 20;

/// A test pattern that reveals lost, duplicated or reordered data.
fn byte(at: usize) -> u8 {
    (at ^ at >> 8 ^ at >> 16 ^ at >> 24).to_le_bytes()[0]
}

/// The pattern, marked with its offset. Computing each byte of a large body takes seconds without optimization.
fn chunk(at: usize) -> Bytes {
    static PATTERN: LazyLock<Vec<u8>> = LazyLock::new(|| (0..CHUNK).map(byte).collect());

    let offset = at.to_le_bytes();
    [&offset[..], &PATTERN[offset.len()..]].concat().into()
}

/// Reads whole chunks up to `length`, checks the pattern and returns the number of bytes.
async fn check(mut reader: impl AsyncRead + Unpin, length: usize) -> usize {
    let (mut at, mut buffer) = (0, vec![0; CHUNK]);
    while at < length {
        let read = wait_for("more of the body", reader.read_exact(&mut buffer)).await.unwrap();
        assert!(buffer == chunk(at), "differs after {at}");
        at += read;
    }
    at
}

/// A body of [`LARGE`] bytes that counts the bytes read from it.
struct Counted {
    at: Arc<AtomicUsize>,
}

impl Body for Counted {
    type Data = Bytes;
    type Error = std::io::Error;

    fn poll_frame(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<Option<std::io::Result<Frame<Bytes>>>> {
        let at = self.at.load(Ordering::Relaxed);
        if at == LARGE {
            return Poll::Ready(None);
        }
        let chunk = chunk(at);
        self.at.fetch_add(chunk.len(), Ordering::Relaxed);
        Poll::Ready(Some(Ok(Frame::data(chunk))))
    }
}

/// Waits until the count stops growing, which means that the writer is blocked.
async fn stalled(count: &AtomicUsize) -> usize {
    let still = async {
        let (mut last, mut unchanged) = (0, 0);
        let mut tick = tokio::time::interval(Duration::from_millis(25));
        while unchanged < 16 {
            tick.reset();
            tick.tick().await;
            let now = count.load(Ordering::Relaxed);
            unchanged = if now == last && now > 0 { unchanged + 1 } else { 0 };
            last = now;
        }
        last
    };
    wait_for("a blocked writer", still).await
}

/// A connection with a small receive buffer, so that the test measures the buffers of the mesh.
async fn connect_with_small_buffer(to: std::net::SocketAddr) -> TcpStream {
    let socket = TcpSocket::new_v4().unwrap();
    socket.set_recv_buffer_size(128 << 10).unwrap();
    socket.connect(to).await.unwrap()
}

#[tokio::test]
async fn slow_reader_applies_back_pressure_to_a_download() {
    let taken = Arc::new(AtomicUsize::new(0));
    let count = Arc::clone(&taken);
    let backend = Backend::http(move |_| Response::new(Counted { at: Arc::clone(&count) }.boxed_unsync())).await;
    let (_mesh, _orders, web) = pair(backend.address).await;
    let mut stream = connect_with_small_buffer(web.listener("orders")).await;
    // With HTTP/1.0 the body is not chunked, and ends with the connection.
    stream.write_all(b"GET / HTTP/1.0\r\nhost: orders.mesh\r\n\r\n").await.unwrap();
    expect_head(&mut stream, 200).await;
    let in_flight = stalled(&taken).await;
    assert!(in_flight < MAX_IN_FLIGHT, "{in_flight} bytes");
    assert_eq!(check(stream, LARGE).await, LARGE);
}

#[tokio::test]
async fn slow_reader_applies_back_pressure_to_an_upload() {
    static BEGUN: Notify = Notify::const_new();
    static RESUME: Notify = Notify::const_new();
    let backend = Backend::raw(|mut stream| async move {
        let head = read_head(&mut stream).await;
        assert!(head.contains(&format!("content-length: {LARGE}\r\n")), "{head}");
        BEGUN.notify_one();
        RESUME.notified().await;
        let read = check(&mut stream, LARGE).await;
        let response = format!("HTTP/1.1 200 OK\r\nx-read: {read}\r\ncontent-length: 0\r\n\r\n");
        stream.write_all(response.as_bytes()).await.unwrap();
    })
    .await;
    let (_mesh, _orders, web) = pair_with(backend.address, "", LONG_TIMEOUTS).await;
    let taken = Arc::new(AtomicUsize::new(0));
    let request = Request::put("/").header("host", "orders.mesh").header("content-length", LARGE);
    let request = request.body(Counted { at: Arc::clone(&taken) }).unwrap();
    let calling = tokio::spawn(call(web.listener("orders"), request));
    BEGUN.notified().await;
    let in_flight = stalled(&taken).await;
    assert!(in_flight < MAX_IN_FLIGHT, "{in_flight} bytes");
    RESUME.notify_one();
    let response = calling.await.unwrap();
    assert_eq!((response.status.as_u16(), response.header("x-read")), (200, Some(LARGE.to_string().as_str())));
}

#[tokio::test]
async fn trailers_pass_both_ways() {
    let backend = Backend::raw(|mut stream| async move {
        let head = read_head(&mut stream).await;
        assert!(head.contains("te: trailers\r\n") && head.contains("trailer: x-sum\r\n"), "{head}");
        let body = read_head(&mut stream).await;
        assert_eq!(body, "5\r\nhello\r\n0\r\nx-sum: 12\r\n\r\n");
        let head = "HTTP/1.1 200 OK\r\ntransfer-encoding: chunked\r\ntrailer: x-sum\r\n\r\n";
        stream.write_all((head.to_owned() + &body).as_bytes()).await.unwrap();
    })
    .await;
    let (_mesh, _orders, web) = pair(backend.address).await;
    let mut stream = TcpStream::connect(web.listener("orders")).await.unwrap();
    let head = "POST / HTTP/1.1\r\nhost: orders.mesh\r\nte: trailers\r\nconnection: te\r\ntrailer: x-sum\r\n\
                transfer-encoding: chunked\r\n\r\n";
    let body = "5\r\nhello\r\n0\r\nx-sum: 12\r\n\r\n";
    stream.write_all((head.to_owned() + body).as_bytes()).await.unwrap();
    let head = expect_head(&mut stream, 200).await;
    assert!(head.contains("trailer: x-sum\r\n"), "{head}");
    assert_eq!(wait_for("the body", read_head(&mut stream)).await, body);
    let cut = web.metric("starling_requests_total", &["4xx"]) + web.metric("starling_requests_total", &["5xx"]);
    assert_eq!(cut, 0);
}

#[tokio::test]
async fn get_may_have_a_chunked_body() {
    let backend = Backend::echo_body().await;
    let (_mesh, _orders, web) = pair(backend.address).await;
    let request = "GET /search HTTP/1.1\r\nhost: orders.mesh\r\nconnection: close\r\ntransfer-encoding: chunked\r\n\r\n\
                   5\r\nquery\r\n0\r\n\r\n";
    let response = exchange(web.listener("orders"), request).await;
    assert!(response.ends_with("\r\n\r\nquery"), "{response}");
}

#[tokio::test]
async fn empty_body_has_content_length_0_where_a_body_is_expected() {
    let backend = Backend::fixed("ok").await;
    let (_mesh, _orders, web) = pair(backend.address).await;
    for (head, length) in [
        ("POST / HTTP/1.1\r\ncontent-length: 0\r\n", Some("0")),
        ("PUT / HTTP/1.1\r\n", Some("0")),
        ("GET / HTTP/1.1\r\n", None),
        ("GET / HTTP/1.1\r\ncontent-length: 0\r\n", Some("0")),
    ] {
        let request = format!("{head}host: orders.mesh\r\nconnection: close\r\n\r\n");
        let response = try_exchange(web.listener("orders"), request.as_bytes()).await;
        assert!(response.starts_with("HTTP/1.1 200 "), "{head}");
        assert_eq!(backend.last().header("content-length"), length, "{head}");
    }
}

#[tokio::test]
async fn head_204_and_304_responses_keep_their_headers_and_have_no_body() {
    let backend = Backend::http(|request| {
        let response = Response::builder();
        match request.head.uri.path() {
            "/204" => response.status(204).body(full("")),
            "/304" => response.status(304).header("etag", "\"1\"").body(full("")),
            _ => response.header("content-length", "1234").body(full(if request.head.method == Method::HEAD {
                String::new()
            } else {
                "x".repeat(1234)
            })),
        }
        .unwrap()
    })
    .await;
    let (_mesh, _orders, web) = pair(backend.address).await;
    let mut head = get("/");
    *head.method_mut() = Method::HEAD;
    for (request, status, header, value, body) in [
        (head, 200, "content-length", Some("1234"), 0),
        (get("/"), 200, "content-length", Some("1234"), 1234),
        (get("/204"), 204, "content-length", None, 0),
        (get("/304"), 304, "etag", Some("\"1\""), 0),
    ] {
        let response = web.call(request).await;
        assert_eq!((response.status.as_u16(), response.header(header), response.body.len()), (status, value, body));
    }
    // A request is counted after its response is written, so the client may read it earlier.
    eventually("all are counted", || web.metric("starling_requests_total", &["outbound"]) == 4).await;
    assert_eq!(web.metric("starling_requests_total", &["4xx"]), 0, "no request counts as aborted");
}

#[tokio::test]
async fn client_that_expects_100_continue_gets_it() {
    let backend = Backend::echo_body().await;
    let (_mesh, _orders, web) = pair(backend.address).await;
    let head = "POST / HTTP/1.1\r\nhost: orders.mesh\r\nexpect: 100-continue\r\ncontent-length: 5\r\n\r\n";
    let mut stream = send_bytes(web.listener("orders"), head).await;
    expect_head(&mut stream, 100).await;
    stream.write_all(b"hello").await.unwrap();
    expect_head(&mut stream, 200).await;
    expect(&mut stream, "hello").await;
}

#[tokio::test]
async fn aborted_upload_never_looks_complete() {
    static BEGUN: Notify = Notify::const_new();
    let (backend, mut results) = Backend::reporting(|mut stream| async move {
        read_head(&mut stream).await;
        expect(&mut stream, "4\r\nhalf\r\n").await;
        BEGUN.notify_one();
        let mut rest = Vec::new();
        let _ = stream.read_to_end(&mut rest).await;
        String::from_utf8(rest).unwrap()
    })
    .await;
    let (_mesh, _orders, web) = pair(backend.address).await;
    let request = "POST / HTTP/1.1\r\nhost: orders.mesh\r\ntransfer-encoding: chunked\r\n\r\n4\r\nhalf\r\n";
    let stream = send_bytes(web.listener("orders"), request).await;
    // Before this, the request may not have left the node.
    wait_for("the first half", BEGUN.notified()).await;
    drop(stream);
    let got = wait_for("the bytes at the program", results.recv()).await.unwrap();
    assert!(!got.ends_with("0\r\n\r\n"), "{got}");
}

#[tokio::test]
async fn bodies_of_all_sizes_arrive_unchanged() {
    let backend = Backend::echo_body().await;
    let (_mesh, _orders, web) = pair(backend.address).await;
    for size in [0, 1, 1000, 16 << 10, 64 << 10, (64 << 10) + 1, 1 << 20] {
        let body: Bytes = (0..size).map(byte).collect();
        let response = web.call(with_headers(post("/", body.clone()), &[("x-size", &size.to_string())])).await;
        assert_eq!(response.status, 200);
        assert!(response.body == body, "{size} bytes, {} came back", response.body.len());
    }
}

/// A body whose chunks come from a channel.
pub(crate) fn channel_body() -> (mpsc::Sender<Bytes>, impl Body<Data = Bytes, Error = std::io::Error> + Send + 'static)
{
    let (sender, receiver) = mpsc::channel(1);
    (sender, ChannelBody(receiver))
}

struct ChannelBody(mpsc::Receiver<Bytes>);

impl Body for ChannelBody {
    type Data = Bytes;
    type Error = std::io::Error;

    fn poll_frame(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<std::io::Result<Frame<Bytes>>>> {
        self.0.poll_recv(cx).map(|chunk| chunk.map(|chunk| Ok(Frame::data(chunk))))
    }
}

#[tokio::test]
async fn only_large_bodies_open_a_tcp_connection_between_nodes() {
    let backend = Backend::http(|request| {
        let length: usize = request.head.uri.path().rsplit('/').next().unwrap().parse().unwrap();
        Response::new(full(if length == 0 { request.body.clone() } else { vec![b'x'; length].into() }))
    })
    .await;
    let (_mesh, _orders, web) = pair(backend.address).await;
    let by_tcp = || web.metric("starling_hop_connections", &["tcp"]);
    // If the host has stalled, the node uses TCP until QUIC connects.
    eventually("all traffic uses QUIC", || by_tcp() == 0).await;
    for path in ["/small/9", "/files/60000"] {
        for _ in 0..5 {
            assert_eq!(web.call(get(path)).await.status, 200);
        }
    }
    assert_eq!(by_tcp(), 0);
    let large = vec![b'y'; 300_000];
    assert!(web.call(post("/echo/0", large.clone())).await.body == large);
    eventually("a TCP connection opens", || by_tcp() == 1).await;
    for _ in 0..9 {
        assert!(web.call(post("/echo/0", large.clone())).await.body == large);
        assert!(web.call(get("/files/200000")).await.body == vec![b'x'; 200_000]);
    }
    assert_eq!(by_tcp(), 1, "all requests share the connection");
}

#[tokio::test]
async fn large_chunked_response_opens_a_tcp_connection_for_the_next_request() {
    let backend = Backend::http(|request| {
        let length = request.head.uri.path().rsplit('/').next().unwrap().parse().unwrap();
        let (sender, chunks) = channel_body();
        tokio::spawn(async move { _ = sender.send(vec![b'x'; length].into()).await });
        Response::new(BodyExt::boxed_unsync(chunks))
    })
    .await;
    let (_mesh, _orders, web) = pair(backend.address).await;
    let by_tcp = || web.metric("starling_hop_connections", &["tcp"]);
    eventually("all traffic uses QUIC", || by_tcp() == 0).await;
    for path in ["/small/9", "/small/9", "/large/300000"] {
        assert_eq!(web.call(get(path)).await.status, 200);
    }
    assert_eq!(by_tcp(), 0);
    assert_eq!(web.call(get("/large/300000")).await.body.len(), 300_000);
    eventually("a TCP connection opens", || by_tcp() == 1).await;
}
