//! Interim responses (RFC 9110, section 15.2), responses before the end of the request (RFC 9110, section 10.1.1; RFC 9112, section
//! 9.6), and half-closed clients.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use http::{Request, Response};
use http_body_util::BodyExt;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::net::tcp::OwnedWriteHalf;
use tokio::sync::{Notify, mpsc};

use super::backend::{Backend, read_head};
use super::bodies::channel_body;
use super::client::{exchange, expect, expect_head, post, read_rest, send, send_bytes};
use super::http2::{connect, h2_backend, read, request};
use super::nodes::{LONG_TIMEOUTS, SHORT_TIMEOUTS, pair, pair_with, pair_with_protocol, wait_for};

const LARGE: usize = 64 << 20;
const CHUNK: usize = 64 << 10;

/// Rejects each upload at once and keeps reading, as nginx does.
async fn rejecting_backend() -> Backend {
    Backend::raw(|mut stream| async move {
        read_head(&mut stream).await;
        let response = b"HTTP/1.1 413 Content Too Large\r\nconnection: close\r\ncontent-length: 8\r\n\r\ntoo much";
        stream.write_all(response).await.unwrap();
        stream.shutdown().await.unwrap();
        let mut sink = vec![0; CHUNK];
        while stream.read(&mut sink).await.is_ok_and(|read| read > 0) {}
    })
    .await
}

#[tokio::test]
async fn body_after_an_early_response_reaches_the_service_despite_connection_close() {
    let (backend, mut results) = Backend::reporting(|mut stream| async move {
        read_head(&mut stream).await;
        stream.write_all(b"HTTP/1.1 200 OK\r\ncontent-length: 2\r\n\r\nok").await.unwrap();
        let mut body = [0; 10];
        stream.read_exact(&mut body).await.map(|_| body)
    })
    .await;
    let (_mesh, _orders, web) = pair(backend.address).await;
    let mut stream = send_bytes(
        web.listener("orders"),
        b"PUT / HTTP/1.1\r\nhost: a\r\nconnection: close\r\ncontent-length: 10\r\n\r\n",
    )
    .await;
    let head = expect_head(&mut stream, 200).await;
    assert!(head.contains("connection: close\r\n"), "{head}");
    stream.write_all(b"0123456789").await.unwrap();
    assert_eq!(&wait_for("the body", results.recv()).await.unwrap().unwrap(), b"0123456789");
    assert_eq!(read_rest(&mut stream).await, "ok");
}

#[tokio::test]
async fn body_after_an_early_response_reaches_an_http2_service() {
    let (sender, mut results) = mpsc::unbounded_channel();
    let backend = h2_backend(move |request, mut respond| {
        let sender = sender.clone();
        async move {
            let mut response = respond.send_response(Response::new(()), false).unwrap();
            response.send_data(Bytes::from("ok"), true).unwrap();
            sender.send(read(request.into_body()).await.map(|(body, _)| body)).unwrap();
        }
    })
    .await;
    let (_mesh, _orders, web) = pair_with_protocol(backend.address, "http2").await;
    let mut stream =
        send_bytes(web.listener("orders"), b"PUT / HTTP/1.1\r\nhost: a\r\ncontent-length: 10\r\n\r\n").await;
    expect_head(&mut stream, 200).await;
    stream.write_all(b"0123456789").await.unwrap();
    assert_eq!(wait_for("the body", results.recv()).await.unwrap().unwrap(), b"0123456789");
}

#[tokio::test]
async fn truncated_response_resets_the_connection_during_an_upload() {
    static GO: Notify = Notify::const_new();
    let backend = Backend::raw(|mut stream| async move {
        read_head(&mut stream).await;
        stream.write_all(b"HTTP/1.1 200 OK\r\ncontent-length: 100\r\n\r\nhalf").await.unwrap();
        GO.notified().await;
    })
    .await;
    let (_mesh, _orders, web) = pair(backend.address).await;
    let mut stream =
        send_bytes(web.listener("orders"), b"PUT / HTTP/1.1\r\nhost: a\r\ncontent-length: 10\r\n\r\n").await;
    expect_head(&mut stream, 200).await;
    expect(&mut stream, "half").await;
    GO.notify_one();
    wait_for("EOF", stream.read_to_end(&mut Vec::new())).await.unwrap_err();
}

#[tokio::test]
async fn response_streams_during_the_upload() {
    let backend = Backend::raw(|mut stream| async move {
        read_head(&mut stream).await;
        expect(&mut stream, "hello").await;
        let first = b"HTTP/1.1 200 OK\r\ntransfer-encoding: chunked\r\n\r\n5\r\nhello\r\n";
        stream.write_all(first).await.unwrap();
        // The response ends only after the rest of the upload.
        expect(&mut stream, " world").await;
        stream.write_all(b"6\r\n world\r\n0\r\n\r\n").await.unwrap();
    })
    .await;
    let (_mesh, _orders, web) = pair(backend.address).await;
    let (chunks, body) = channel_body();
    let request = Request::post("/").header("host", "orders.mesh").header("content-length", "11").body(body).unwrap();
    chunks.send(Bytes::from("hello")).await.unwrap();
    let mut body = wait_for("an early response", send(web.listener("orders"), request)).await.unwrap().into_body();
    let first = wait_for("its first chunk", body.frame()).await.unwrap().unwrap();
    assert_eq!(first.into_data().unwrap(), "hello");
    chunks.send(Bytes::from(" world")).await.unwrap();
    drop(chunks);
    assert_eq!(wait_for("the end of the body", body.collect()).await.unwrap().to_bytes(), " world");
}

#[tokio::test]
async fn early_rejection_of_an_upload_reaches_the_client() {
    let backend = rejecting_backend().await;
    let (_mesh, _orders, web) = pair(backend.address).await;
    let (chunks, body) = channel_body();
    let request = Request::post("/").header("host", "orders.mesh").header("content-length", LARGE).body(body).unwrap();
    chunks.send(Bytes::from(vec![0; CHUNK])).await.unwrap();
    let response = wait_for("the refusal", send(web.listener("orders"), request)).await.unwrap();
    assert_eq!(response.status(), 413);
    assert_eq!(wait_for("the body", response.into_body().collect()).await.unwrap().to_bytes(), "too much");
}

#[tokio::test]
async fn body_after_100_continue_and_the_response_reaches_the_service() {
    let (backend, mut results) = Backend::reporting(|mut stream| async move {
        read_head(&mut stream).await;
        let both = "HTTP/1.1 100 Continue\r\n\r\nHTTP/1.1 200 OK\r\ncontent-length: 2\r\n\r\nok";
        stream.write_all(both.as_bytes()).await.unwrap();
        let mut body = [0; 10];
        stream.read_exact(&mut body).await.map(|_| body)
    })
    .await;
    let (_mesh, _orders, web) = pair(backend.address).await;
    let head = "PUT / HTTP/1.1\r\nhost: a\r\nexpect: 100-continue\r\ncontent-length: 10\r\n\r\n";
    let mut stream = send_bytes(web.listener("orders"), head).await;
    expect_head(&mut stream, 100).await;
    expect_head(&mut stream, 200).await;
    stream.write_all(b"0123456789").await.unwrap();
    assert_eq!(&wait_for("the body", results.recv()).await.unwrap().unwrap(), b"0123456789");
}

#[tokio::test]
async fn http10_client_sees_the_end_of_an_early_response() {
    let response = "HTTP/1.1 200 OK\r\ntransfer-encoding: chunked\r\n\r\n2\r\nok\r\n0\r\n\r\n";
    let backend = Backend::hangs_after(response).await;
    let (_mesh, _orders, web) = pair(backend.address).await;
    let all = exchange(web.listener("orders"), b"PUT / HTTP/1.0\r\nhost: a\r\ncontent-length: 10\r\n\r\n01").await;
    assert!(all.ends_with("\r\n\r\nok"), "{all}");
}

/// Sends a request body until the connection accepts no more.
async fn fill(mut stream: OwnedWriteHalf, is_full: Arc<Notify>) -> OwnedWriteHalf {
    stream.write_all(b"PUT / HTTP/1.1\r\nhost: a\r\ncontent-length: 1000000000\r\n\r\n").await.unwrap();
    let chunk = vec![b'x'; CHUNK];
    // A write that takes this long is blocked by back-pressure.
    while tokio::time::timeout(Duration::from_millis(300), stream.write_all(&chunk))
        .await
        .is_ok_and(|sent| sent.is_ok())
    {}
    is_full.notify_one();
    stream
}

/// The service responds with `status` once all buffers are full, and reads no more. Both connections must close.
async fn check_unread_upload(status: &'static str) {
    let is_full = Arc::new(Notify::new());
    let go = Arc::clone(&is_full);
    let (backend, mut results) = Backend::reporting(move |mut stream| {
        let go = Arc::clone(&go);
        async move {
            read_head(&mut stream).await;
            go.notified().await;
            let response = format!("HTTP/1.1 {status}\r\ncontent-length: 2\r\n\r\nok");
            stream.write_all(response.as_bytes()).await.unwrap();
            // Without a read, the close shows as an error.
            while !stream.ready(tokio::io::Interest::ERROR).await.unwrap().is_error() {}
        }
    })
    .await;
    let (_mesh, _orders, web) = pair_with(backend.address, SHORT_TIMEOUTS, SHORT_TIMEOUTS).await;
    let stream = TcpStream::connect(web.listener("orders")).await.unwrap();
    let (mut reader, writer) = stream.into_split();
    let filling = tokio::spawn(fill(writer, is_full));
    let mut all = String::new();
    let _ = wait_for("the close at the client", reader.read_to_string(&mut all)).await;
    assert!(all.starts_with(&format!("HTTP/1.1 {}", &status[..3])) && all.ends_with("ok"), "{all}");
    wait_for("the close at the service", results.recv()).await.unwrap();
    drop(filling.await);
}

#[tokio::test]
async fn unread_upload_is_closed_after_a_rejection() {
    check_unread_upload("413 Content Too Large").await;
}

#[tokio::test]
async fn unread_upload_times_out_after_a_success() {
    check_unread_upload("200 OK").await;
}

#[tokio::test]
async fn client_that_reads_only_after_its_upload_gets_the_refusal() {
    let backend = rejecting_backend().await;
    let ingress = "[[ingress]]\naddress = \"<ip>:8081\"\n[[ingress.route]]\nservice = \"orders\"\n";
    let (_mesh, _orders, web) = pair_with(backend.address, "", ingress).await;
    for to in [web.listener("orders"), (web.setup().ip, 8081).into()] {
        let head = format!("POST / HTTP/1.1\r\nhost: a\r\ncontent-length: {LARGE}\r\n\r\n");
        let mut stream = send_bytes(to, head).await;
        let chunk = vec![b'x'; CHUNK];
        let sending = async {
            for _ in 0..LARGE / CHUNK {
                stream.write_all(&chunk).await.unwrap();
            }
        };
        wait_for("the upload", sending).await;
        let all = read_rest(&mut stream).await;
        assert!(all.starts_with("HTTP/1.1 413 "), "{all}");
    }
}

#[tokio::test]
async fn http2_client_gets_the_refusal_of_its_upload() {
    let backend = rejecting_backend().await;
    let (_mesh, _orders, web) = pair(backend.address).await;
    let mut sender = connect(web.listener("orders")).await;
    for _ in 0..3 {
        let (response, mut stream) = sender.send_request(request("POST", "/"), false).unwrap();
        stream.send_data(vec![b'x'; LARGE / 8].into(), true).unwrap();
        assert_eq!(wait_for("the refusal", response).await.unwrap().status(), 413);
    }
}

#[tokio::test]
async fn refusal_by_an_http2_program_arrives_complete() {
    // Like Go's server, the h2 crate resets the request once the response is complete (RFC 9113, section 8.1).
    let backend = h2_backend(|_, mut respond| async move {
        let response = Response::builder().status(413).body(()).unwrap();
        respond.send_response(response, false).unwrap().send_data(Bytes::from("too much"), true).unwrap();
    })
    .await;
    let (_mesh, _orders, web) = pair_with_protocol(backend.address, "http2").await;
    let upload = vec![b'x'; LARGE / 64];
    for n in 0..20 {
        let head =
            format!("POST / HTTP/1.1\r\nhost: a\r\nconnection: close\r\ncontent-length: {}\r\n\r\n", upload.len());
        let mut stream = send_bytes(web.listener("orders"), head).await;
        stream.write_all(&upload).await.unwrap();
        let all = read_rest(&mut stream).await;
        assert!(all.starts_with("HTTP/1.1 413 ") && all.ends_with("too much\r\n0\r\n\r\n"), "request {n}: {all}");
    }
}

#[tokio::test]
async fn interim_responses_reach_the_client_before_the_final_one() {
    let backend = Backend::raw(|mut stream| async move {
        read_head(&mut stream).await;
        let hints = "HTTP/1.1 103 Early Hints\r\nLink: </a.css>\r\n\r\nHTTP/1.1 102 Processing\r\n\r\n";
        stream.write_all(hints.as_bytes()).await.unwrap();
        stream.write_all(b"HTTP/1.1 200 OK\r\ncontent-length: 2\r\nconnection: close\r\n\r\nok").await.unwrap();
        let _ = stream.read_u8().await;
    })
    .await;
    let (_mesh, _orders, web) = pair(backend.address).await;
    let mut stream = send_bytes(web.listener("orders"), b"GET / HTTP/1.1\r\nhost: orders.mesh\r\n\r\n").await;
    let heads = [wait_for("hints", read_head(&mut stream)).await, wait_for("progress", read_head(&mut stream)).await];
    assert_eq!(heads[0], "HTTP/1.1 103 Early Hints\r\nlink: </a.css>\r\n\r\n");
    assert!(heads[1].starts_with("HTTP/1.1 102 "), "{}", heads[1]);
    expect_head(&mut stream, 200).await;
    // An HTTP/1.0 client gets no interim responses.
    let mut stream = send_bytes(web.listener("orders"), b"GET / HTTP/1.0\r\n\r\n").await;
    expect_head(&mut stream, 200).await;
}

#[tokio::test]
async fn expect_continue_is_rejected_before_the_body_is_sent() {
    let backend = Backend::raw(|mut stream| async move {
        let head = read_head(&mut stream).await;
        assert!(head.contains("expect: 100-continue\r\n"), "{head}");
        let refusal = b"HTTP/1.1 413 Content Too Large\r\ncontent-length: 0\r\nconnection: close\r\n\r\n";
        stream.write_all(refusal).await.unwrap();
    })
    .await;
    let (_mesh, _orders, web) = pair(backend.address).await;
    let head = "PUT /large HTTP/1.1\r\nhost: orders.mesh\r\nexpect: 100-continue\r\ncontent-length: 1000000\r\n\r\n";
    let mut stream = send_bytes(web.listener("orders"), head).await;
    assert!(expect_head(&mut stream, 413).await.contains("connection: close"));
}

#[tokio::test]
async fn expect_continue_reaches_an_http2_service() {
    let backend = h2_backend(|request, mut respond| async move {
        assert_eq!(request.headers()["expect"], "100-continue");
        if request.uri().path() == "/large" {
            let refusal = http::Response::builder().status(413).body(()).unwrap();
            respond.send_response(refusal, true).unwrap();
            return;
        }
        respond.send_informational(http::Response::builder().status(100).body(()).unwrap()).unwrap();
        let (body, _) = read(request.into_body()).await.unwrap();
        let mut stream = respond.send_response(http::Response::new(()), false).unwrap();
        stream.send_data(body.into(), true).unwrap();
    })
    .await;
    let (_mesh, _orders, web) = pair_with_protocol(backend.address, "http2").await;
    let head = |path: &str| {
        format!(
            "PUT {path} HTTP/1.1\r\nhost: a\r\nexpect: 100-continue\r\ncontent-length: 5\r\nconnection: close\r\n\r\n"
        )
    };
    let mut stream = send_bytes(web.listener("orders"), head("/large")).await;
    expect_head(&mut stream, 413).await;
    let mut stream = send_bytes(web.listener("orders"), head("/")).await;
    expect_head(&mut stream, 100).await;
    stream.write_all(b"hello").await.unwrap();
    let all = read_rest(&mut stream).await;
    assert!(all.contains("\r\n\r\n") && all.contains("hello"), "{all}");
}

#[tokio::test]
async fn next_request_is_not_read_as_a_body_that_was_never_sent() {
    let backend = Backend::raw(|mut stream| async move {
        read_head(&mut stream).await;
        stream.write_all(b"HTTP/1.1 200 OK\r\ncontent-length: 2\r\n\r\nok").await.unwrap();
        let _ = stream.read_u8().await;
    })
    .await;
    let (_mesh, _orders, web) = pair(backend.address).await;
    let request = "PUT / HTTP/1.1\r\nhost: a\r\nexpect: 100-continue\r\ncontent-length: 50\r\n\r\n";
    let mut stream = send_bytes(web.listener("orders"), request).await;
    let head = expect_head(&mut stream, 200).await;
    assert!(head.contains("connection: close\r\n"), "{head}");
    let _ = stream.write_all(b"GET /next HTTP/1.1\r\nhost: a\r\n\r\n").await;
    let mut rest = String::new();
    let _ = wait_for("EOF", stream.read_to_string(&mut rest)).await;
    assert_eq!(rest, "ok");
}

#[tokio::test]
async fn service_that_skips_100_continue_sees_eof() {
    let (backend, mut results) = Backend::reporting(|mut stream| async move {
        read_head(&mut stream).await;
        stream.write_all(b"HTTP/1.1 200 OK\r\ncontent-length: 2\r\n\r\nok").await.unwrap();
        let mut rest = Vec::new();
        let _ = stream.read_to_end(&mut rest).await;
        rest
    })
    .await;
    let (_mesh, _orders, web) = pair(backend.address).await;
    let request = "PUT / HTTP/1.1\r\nhost: a\r\nexpect: 100-continue\r\ncontent-length: 50\r\n\r\n";
    let mut stream = send_bytes(web.listener("orders"), request).await;
    expect_head(&mut stream, 200).await;
    assert_eq!(wait_for("the end of the request", results.recv()).await.unwrap(), b"");
}

#[tokio::test]
async fn half_closed_client_gets_its_response() {
    let backend = Backend::fixed("hello").await;
    let (_mesh, _orders, web) = pair(backend.address).await;
    let mut stream = send_bytes(web.listener("orders"), b"GET / HTTP/1.1\r\nhost: orders.mesh\r\n\r\n").await;
    stream.shutdown().await.unwrap();
    let all = read_rest(&mut stream).await;
    assert!(all.starts_with("HTTP/1.1 200 ") && all.ends_with("\r\n\r\nhello"), "{all}");
}

#[tokio::test]
async fn request_is_cancelled_when_a_half_closed_client_disconnects() {
    static RECEIVED: Notify = Notify::const_new();
    let (backend, mut closed) = Backend::reporting(|mut stream| async move {
        read_head(&mut stream).await;
        RECEIVED.notify_one();
        let _ = stream.read_u8().await;
    })
    .await;
    let (_mesh, _orders, web) = pair_with(backend.address, "", LONG_TIMEOUTS).await;
    let mut stream = send_bytes(web.listener("orders"), b"GET / HTTP/1.1\r\nhost: orders.mesh\r\n\r\n").await;
    stream.shutdown().await.unwrap();
    wait_for("the request at the service", RECEIVED.notified()).await;
    drop(stream);
    wait_for("the close at the service", closed.recv()).await.unwrap();
}

#[tokio::test]
async fn long_request_may_report_its_progress_many_times() {
    let backend = Backend::raw(|mut stream| async move {
        read_head(&mut stream).await;

        let mut reports = tokio::time::interval(Duration::from_millis(20));
        for _ in 0..110 {
            reports.tick().await;
            let _ = stream.write_all(b"HTTP/1.1 102 Processing\r\n\r\n").await;
        }
        let _ = stream.write_all(b"HTTP/1.1 204 No Content\r\n\r\n").await;
    })
    .await;

    let (_mesh, _orders, web) = pair(backend.address).await;
    assert_eq!(web.call(post("/", "")).await.status, 204);
}
