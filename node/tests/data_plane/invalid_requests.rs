//! Oversized, slow and malformed requests. Ambiguous framing is rejected and never becomes two requests (RFC 9112, section 11.2).

use std::fmt::Write as _;
use std::time::Duration;

use bytes::Bytes;
use http::{HeaderName, HeaderValue, Response};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;

use super::backend::{Backend, full, read_head};
use super::client::{exchange, expect_head, get, post, send_bytes, try_exchange, with_headers};
use super::frames::{END_HEADERS, END_STREAM, frame};
use super::nodes::{LONG_TIMEOUTS, SHORT_TIMEOUTS, TestNode, eventually, pair, pair_with, wait_for};
use super::{frames, http2};

#[tokio::test]
async fn large_heads_pass_in_both_directions_up_to_the_limit() {
    let backend = Backend::http(|request| {
        let size: usize = request.header("x-response-size").map_or(0, |size| size.parse().unwrap());
        Response::builder().header("x-large", "a".repeat(size)).body(full("ok")).unwrap()
    })
    .await;
    let (_mesh, _orders, web) = pair(backend.address).await;
    let large = "b".repeat(60 << 10);
    let response = web.call(with_headers(get("/"), &[("x-large", &large), ("x-response-size", "61440")])).await;
    assert_eq!((response.status.as_u16(), response.header("x-large").unwrap().len()), (200, 60 << 10));
    assert_eq!(backend.last().header("x-large").unwrap(), large);

    let too_large = format!("GET / HTTP/1.1\r\nhost: orders.mesh\r\nx-large: {}\r\n\r\n", "c".repeat(80 << 10));
    let mut stream = TcpStream::connect(web.listener("orders")).await.unwrap();
    // The node may respond and close before it has read the whole head.
    let _ = stream.write_all(too_large.as_bytes()).await;
    expect_head(&mut stream, 431).await;
    let response =
        try_exchange(web.listener("orders"), format!("GET / HTTP/1.1\r\nx-huge: {}", "d".repeat(1 << 20))).await;
    assert!(response.starts_with("HTTP/1.1 431 ") || response.is_empty(), "{response}");

    let response = web.call(with_headers(get("/"), &[("x-response-size", "81920")])).await;
    assert_eq!(response.error(), (502, "upstream-protocol"));
    assert_eq!(web.call(get("/")).await.status, 200);
}

#[tokio::test]
async fn many_headers_pass_up_to_the_limit() {
    let backend = Backend::fixed("ok").await;
    let (_mesh, _orders, web) = pair(backend.address).await;
    let request = |headers: usize| {
        let headers = (0..headers).fold(String::new(), |headers, n| headers + &format!("x-{n}: {n}\r\n"));
        format!("GET / HTTP/1.1\r\nhost: orders.mesh\r\nconnection: close\r\n{headers}\r\n")
    };
    let response = try_exchange(web.listener("orders"), request(90).as_bytes()).await;
    assert!(response.starts_with("HTTP/1.1 200 "));
    assert_eq!(backend.last().header("x-89"), Some("89"));
    let response = try_exchange(web.listener("orders"), request(2000).as_bytes()).await;
    assert!(response.starts_with("HTTP/1.1 431 "), "{}", response);
    let mut client = http2::connect(web.listener("orders")).await;
    for (headers, size, status) in [(90, 1, 200), (1_100, 1, 431), (3, 30_000, 431)] {
        let mut request = http2::request("GET", "/");
        for n in 0..headers {
            let name = HeaderName::try_from(format!("x-{n}")).unwrap();
            request.headers_mut().insert(name, HeaderValue::try_from("v".repeat(size)).unwrap());
        }
        let response = http2::fetch(&mut client, request).await;
        let has_code = response.headers().get("starling-error").is_some_and(|code| code == "header-too-large");
        assert_eq!(
            (response.status().as_u16(), has_code),
            (status, status == 431),
            "{headers} of {size}: {response:?}"
        );
    }
    assert_eq!(web.metric("starling_bad_requests_total", &["\"head-too-large\""]), 3);
    assert_eq!(web.call(get("/")).await.status, 200);
}

/// The header timeout starts when the previous response is complete.
#[tokio::test]
async fn header_timeout_does_not_run_during_the_previous_request() {
    let backend = Backend::raw(|mut stream| async move {
        while !read_head(&mut stream).await.is_empty() {
            tokio::time::sleep(Duration::from_millis(1_300)).await;
            stream.write_all(b"HTTP/1.1 200 OK\r\ncontent-length: 2\r\n\r\nok").await.unwrap();
        }
    })
    .await;
    let (_mesh, _orders, web) = pair_with(backend.address, "", "[limits]\nheader_timeout = \"400ms\"\n").await;
    let mut stream = send_bytes(web.listener("orders"), b"GET /1 HTTP/1.1\r\nhost: a\r\n\r\nGET /2 HTTP/1.1\r\n").await;
    let mut body = [0; 2];
    for rest in [&b"host: a\r\n\r\n"[..], b""] {
        expect_head(&mut stream, 200).await;
        wait_for("the body", stream.read_exact(&mut body)).await.unwrap();
        stream.write_all(rest).await.unwrap();
    }
}

#[tokio::test]
async fn malformed_request_never_reaches_the_service() {
    let backend = Backend::fixed("ok").await;
    let (_mesh, _orders, web) = pair(backend.address).await;
    for (kind, request) in [
        ("garbage", &b"\x16\x03\x01\x02\x00\x01\x00\x01\xfc\x03\x03\r\n\r\n"[..]),
        ("no version", b"GET /\r\n\r\n"),
        ("a folded header", b"GET / HTTP/1.1\r\nhost: orders.mesh\r\nx-a: 1\r\n folded: 2\r\n\r\n"),
        ("a space before the colon", b"GET / HTTP/1.1\r\nhost : orders.mesh\r\n\r\n"),
        ("a NUL", b"GET / HTTP/1.1\r\nhost: orders.mesh\r\nx-a: 1\x002\r\n\r\n"),
        ("two lengths", b"POST / HTTP/1.1\r\nhost: a\r\ncontent-length: 3\r\ncontent-length: 4\r\n\r\nabcd"),
        ("a length with a sign", b"POST / HTTP/1.1\r\nhost: a\r\ncontent-length: +3\r\n\r\nabc"),
        ("an unknown coding last", b"POST / HTTP/1.1\r\nhost: a\r\ntransfer-encoding: chunked, gzip\r\n\r\n0\r\n\r\n"),
    ] {
        let response = try_exchange(web.listener("orders"), request).await;
        assert!(response.starts_with("HTTP/1.1 400 ") || response.is_empty(), "{kind}: {response}");
    }
    assert!(backend.requests().is_empty(), "{:?}", backend.requests());
}

#[tokio::test]
async fn content_length_and_transfer_encoding_are_never_forwarded_together() {
    let backend = Backend::echo_body().await;
    let (_mesh, _orders, web) = pair(backend.address).await;
    let request = b"POST / HTTP/1.1\r\nhost: orders.mesh\r\ncontent-length: 4\r\ntransfer-encoding: chunked\r\n\
        connection: close\r\n\r\n3\r\nabc\r\n0\r\n\r\n";
    let response = try_exchange(web.listener("orders"), request).await;
    if response.starts_with("HTTP/1.1 200 ") {
        let seen = backend.last();
        assert_eq!(&seen.body[..], b"abc");
        assert!(seen.header("content-length").is_none() || seen.header("transfer-encoding").is_none());
    } else {
        assert!(response.starts_with("HTTP/1.1 400 "), "{response}");
    }
}

#[tokio::test]
async fn client_that_does_not_read_its_response_times_out() {
    let body = Bytes::from(vec![b'x'; 16 << 20]);
    let backend = Backend::http(move |_| Response::new(full(body.clone()))).await;
    let (_mesh, _orders, web) = pair_with(backend.address, "", "[limits]\nsend_timeout = \"200ms\"\n").await;
    let slow = || web.metric("starling_bad_requests_total", &["\"slow-reader\""]);
    let mut stream = send_bytes(web.listener("orders"), b"GET / HTTP/1.1\r\nhost: a\r\n\r\n").await;
    eventually("the connection times out", || slow() == 1).await;
    wait_for("EOF", stream.read_to_end(&mut Vec::new())).await.unwrap_err();

    // The stream window is 0.
    let mut stream = send_bytes(web.listener("orders"), &frames::hello_with(&[0, 4, 0, 0, 0, 0])).await;
    stream.write_all(&frame(1, END_HEADERS | END_STREAM, 1, &frames::get())).await.unwrap();
    eventually("the stream times out", || slow() == 2).await;
    assert_eq!(web.call(get("/")).await.status, 200);
}

/// Name, bytes, and the reason in the metric.
const VECTORS: &[(&str, &str, &str)] = &[
    (
        "a length before a coding",
        "content-length: 4\r\ntransfer-encoding: chunked\r\n\r\n0\r\n\r\n",
        "length-and-coding",
    ),
    (
        "a coding before a length",
        "transfer-encoding: chunked\r\ncontent-length: 4\r\n\r\n0\r\n\r\n",
        "length-and-coding",
    ),
    ("a second length", "content-length: 0\r\ncontent-length: 44\r\n\r\n", "repeated-length"),
    ("the same length twice", "content-length: 0\r\ncontent-length: 0\r\n\r\n", "repeated-length"),
    ("a list of lengths", "content-length: 0, 0\r\n\r\n", "repeated-length"),
    ("a length with a sign", "content-length: +0\r\n\r\n", "bad-length"),
    ("a length with a minus", "content-length: -1\r\n\r\n", "bad-length"),
    ("a hexadecimal length", "content-length: 0x2c\r\n\r\n", "bad-length"),
    ("a length that overflows", "content-length: 99999999999999999999\r\n\r\n", "bad-length"),
    ("an unknown coding", "transfer-encoding: xchunked\r\n\r\n0\r\n\r\n", "bad-coding"),
    ("another coding before it", "transfer-encoding: identity, chunked\r\n\r\n0\r\n\r\n", "bad-coding"),
    ("two codings", "transfer-encoding: chunked\r\ntransfer-encoding: identity\r\n\r\n0\r\n\r\n", "bad-coding"),
    ("a tab before the coding's name", "\ttransfer-encoding: chunked\r\n\r\n0\r\n\r\n", "bad-head"),
    ("a space before the colon", "transfer-encoding : chunked\r\n\r\n0\r\n\r\n", "bad-head"),
    ("a folded coding", "transfer-encoding:\r\n chunked\r\n\r\n0\r\n\r\n", "bad-head"),
    ("a folded header", "x-a: b\r\n\tcontent-length: 3\r\n\r\n", "bad-head"),
    ("a line that LF ends", "x-a: b\ncontent-length: 3\r\n\r\n", "bare-line-feed"),
    ("a line that CR ends", "x-a: b\rcontent-length: 3\r\n\r\n", "bare-line-feed"),
    ("a NUL in a value", "x-a: b\0c\r\n\r\n", "bare-line-feed"),
    ("a NUL in a name", "x-\0a: b\r\n\r\n", "bare-line-feed"),
    ("an empty name", ": b\r\n\r\n", "bad-head"),
    ("a second host", "host: other.mesh\r\n\r\n", "bad-host"),
    ("a chunk longer than its size", "transfer-encoding: chunked\r\n\r\n1\r\nab\r\n0\r\n\r\n", "bad-body"),
    ("an invalid chunk size", "transfer-encoding: chunked\r\n\r\n0x1\r\na\r\n0\r\n\r\n", "bad-body"),
    (
        "a chunk size that overflows",
        "transfer-encoding: chunked\r\n\r\nffffffffffffffff1\r\na\r\n0\r\n\r\n",
        "bad-body",
    ),
    ("a chunk size that LF ends", "transfer-encoding: chunked\r\n\r\n1\na\r\n0\r\n\r\n", "bad-body"),
    ("an extension that hides a line", "transfer-encoding: chunked\r\n\r\n1;a\nb\r\na\r\n0\r\n\r\n", "bad-body"),
    ("a trailer that LF ends", "transfer-encoding: chunked\r\n\r\n0\r\nx: y\n\r\n\r\n", "bad-body"),
];

/// The smuggled request behind the first one.
const HIDDEN: &str = "GET /hidden HTTP/1.1\r\nhost: orders.mesh\r\n\r\n";

fn counted(node: &TestNode, reason: &str) -> u64 {
    node.metric("starling_bad_requests_total", &[&format!("\"{reason}\"")])
}

#[tokio::test]
async fn smuggling_vectors_are_rejected_and_counted_by_reason() {
    let backend = Backend::fixed("ok").await;
    let (_mesh, _orders, web) = pair(backend.address).await;
    for (name, rest, reason) in VECTORS {
        let before = counted(&web, reason);
        let bytes = format!("POST /seen HTTP/1.1\r\nhost: orders.mesh\r\n{rest}{HIDDEN}");
        let response = try_exchange(web.listener("orders"), bytes.as_bytes()).await;
        assert!(
            response.starts_with("HTTP/1.1 400 ") && response.contains("starling-error: bad-request"),
            "{name}: {response}"
        );
        assert_eq!(response.matches("HTTP/1.1 ").count(), 1, "{name}: {response}");
        eventually(name, || counted(&web, reason) == before + 1).await;
    }
    let hidden: Vec<_> = backend.requests().into_iter().filter(|seen| seen.head.uri == "/hidden").collect();
    assert!(hidden.is_empty(), "{hidden:?}");
}

#[tokio::test]
async fn pipelined_chunked_requests_get_their_responses_in_order() {
    let backend = Backend::http(|request| http::Response::new(full(request.head.uri.to_string()))).await;
    let (_mesh, _orders, web) = pair(backend.address).await;
    let mut bytes = (0..50).fold(String::new(), |mut bytes, n| {
        write!(bytes, "POST /{n} HTTP/1.1\r\nhost: a\r\ntransfer-encoding: chunked\r\n\r\n2;x=y\r\nab\r\n0\r\n\r\n")
            .unwrap();
        bytes
    });
    bytes.push_str("GET /last HTTP/1.1\r\nhost: a\r\nconnection: close\r\n\r\n");
    let response = exchange(web.listener("orders"), bytes).await;
    let bodies: Vec<&str> =
        response.split("\r\n\r\n").skip(1).map(|rest| rest.split("HTTP/1.1").next().unwrap()).collect();
    let expected: Vec<String> = (0..50).map(|n| format!("/{n}")).chain(["/last".to_owned()]).collect();
    assert_eq!(bodies, expected);
}

#[tokio::test]
async fn body_of_a_million_tiny_chunks_arrives_complete() {
    const CHUNKS: usize = 1_000_000;
    let backend = Backend::http(|request| http::Response::new(full(request.body.len().to_string()))).await;
    let (_mesh, _orders, web) = pair_with(backend.address, "", LONG_TIMEOUTS).await;
    let mut stream = TcpStream::connect(web.listener("orders")).await.unwrap();
    let (mut reader, mut writer) = stream.split();
    let sending = async {
        writer
            .write_all(b"POST / HTTP/1.1\r\nhost: a\r\nconnection: close\r\ntransfer-encoding: chunked\r\n\r\n")
            .await
            .unwrap();
        let many = b"1\r\nx\r\n".repeat(CHUNKS / 100);
        for _ in 0..100 {
            writer.write_all(&many).await.unwrap();
        }
        writer.write_all(b"0\r\n\r\n").await.unwrap();
    };
    let mut response = String::new();
    let ((), read) =
        wait_for("the response", async { tokio::join!(sending, reader.read_to_string(&mut response)) }).await;
    read.unwrap();
    assert!(response.ends_with(&format!("\r\n\r\n{CHUNKS}")), "{response}");
}

#[tokio::test]
async fn slow_head_and_slow_body_time_out() {
    let backend = Backend::fixed("ok").await;
    let (_mesh, _orders, web) = pair_with(backend.address, "", SHORT_TIMEOUTS).await;
    let mut stream = send_bytes(web.listener("orders"), b"GET / HTTP/1.1\r\nhost: a\r\n").await;
    let (mut reader, mut writer) = stream.split();
    let dripping = async {
        let mut ticks = tokio::time::interval(Duration::from_millis(20));
        while writer.write_all(b"x: y\r\n").await.is_ok() {
            ticks.tick().await;
        }
    };
    let mut response = Vec::new();
    wait_for("EOF", async {
        tokio::select! { _ = reader.read_to_end(&mut response) => {}, () = dripping => {} }
    })
    .await;
    eventually("the timeout is counted", || counted(&web, "slow-head") == 1).await;
    // A stalled body times out, too.
    let mut stream =
        send_bytes(web.listener("orders"), b"POST / HTTP/1.1\r\nhost: a\r\ncontent-length: 5\r\n\r\nab").await;
    expect_head(&mut stream, 400).await;
    eventually("the timeout is counted", || counted(&web, "slow-body") == 1).await;
    assert_eq!(web.call(post("/", "x")).await.status, 200);
}
