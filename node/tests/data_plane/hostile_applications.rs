//! Programs that send invalid responses. The client gets an error in time, and later requests are served.

use bytes::Bytes;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;

use super::backend::{Backend, read_head};
use super::client::{get, try_call};
use super::frames;
use super::frames::{END_HEADERS, END_STREAM, frame};
use super::nodes::{eventually, pair, pair_with_protocol};

/// Reads a request head, sends `first`, then repeats `bytes` forever.
async fn endless(first: &'static [u8], bytes: &'static [u8]) -> Backend {
    Backend::raw(move |mut stream| async move {
        read_head(&mut stream).await;
        let many = bytes.repeat(1_000);
        let _ = stream.write_all(first).await;
        while stream.write_all(&many).await.is_ok() {}
    })
    .await
}

#[tokio::test]
async fn endless_response_head_is_a_protocol_error() {
    for (first, bytes) in [
        (&b"HTTP/1.1 200 OK\r\n"[..], &b"x-a: b\r\n"[..]),
        (b"HTTP/1.1 200 OK\r\nx-a: ", b"aaaaaaaaaa"),
        (b"HTTP/1.1 200 ", b"O"),
        (b"", b"\r\n"),
    ] {
        let backend = endless(first, bytes).await;
        let (_mesh, _orders, web) = pair(backend.address).await;
        assert_eq!(web.call(get("/")).await.error(), (502, "upstream-protocol"), "{first:?}");
    }
}

#[tokio::test]
async fn endless_interim_responses_are_a_protocol_error() {
    for bytes in [&b"HTTP/1.1 103 Early Hints\r\nlink: <x>\r\n\r\n"[..], b"HTTP/1.1 100 Continue\r\n\r\n"] {
        let backend = endless(b"", bytes).await;
        let (_mesh, _orders, web) = pair(backend.address).await;
        assert_eq!(web.call(get("/")).await.error(), (502, "upstream-protocol"));
    }
}

#[tokio::test]
async fn endless_trailers_abort_the_response() {
    let backend =
        endless(b"HTTP/1.1 200 OK\r\ntransfer-encoding: chunked\r\n\r\n2\r\nok\r\n0\r\n", b"x-a: b\r\n").await;
    let (_mesh, _orders, web) = pair(backend.address).await;
    // The client gets an error response if nothing has been forwarded yet.
    let response = try_call(web.listener("orders"), get("/")).await;
    let is_error = response.as_ref().map_or(true, |response| response.error() == (502, "upstream-protocol"));
    assert!(is_error, "a truncated response looks complete: {response:?}");
}

#[tokio::test]
async fn transfer_coding_other_than_chunked_is_a_protocol_error() {
    for codings in ["gzip, chunked", "gzip\r\ntransfer-encoding: chunked", "gzip", "chunked, identity"] {
        let response = format!("HTTP/1.1 200 OK\r\ntransfer-encoding: {codings}\r\n\r\n2\r\nok\r\n0\r\n\r\n");
        let (_mesh, _orders, web) = pair(Backend::replies(response).await.address).await;

        let response = web.call(get("/")).await;
        assert_eq!(response.error(), (502, "upstream-protocol"), "{codings}");
        assert!(response.explanation()["detail"].to_string().contains("Transfer-Encoding"));
    }
}

#[tokio::test]
async fn unsolicited_response_never_reaches_another_request() {
    let backend = Backend::raw(|mut stream| async move {
        while !read_head(&mut stream).await.is_empty() {
            let responses =
                "HTTP/1.1 200 OK\r\ncontent-length: 2\r\n\r\nokHTTP/1.1 200 OK\r\ncontent-length: 4\r\n\r\nevil";
            let _ = stream.write_all(responses.as_bytes()).await;
        }
    })
    .await;
    let (_mesh, _orders, web) = pair(backend.address).await;
    for _ in 0..50 {
        assert_eq!(&web.call(get("/")).await.body[..], b"ok");
    }
}

/// An HTTP/2 server that responds to the first request with these frames.
async fn http2(frames: Vec<u8>, repeat: bool) -> Backend {
    let frames = Bytes::from(frames);
    Backend::raw(move |mut stream: TcpStream| {
        let frames = frames.clone();
        async move {
            if frames::until_request(&mut stream).await.is_err() {
                return;
            }
            let (mut reader, mut writer) = stream.split();
            let sending = async {
                while writer.write_all(&frames).await.is_ok() && repeat {}
                std::future::pending::<()>().await;
            };
            let mut buffer = [0; 4096];
            let reading = async { while matches!(reader.read(&mut buffer).await, Ok(1..)) {} };
            tokio::select! { () = sending => {}, () = reading => {} }
        }
    })
    .await
}

/// `:status: 200`, by its index.
const OK: &[u8] = &[0x88];

#[tokio::test]
async fn invalid_http2_frames_are_an_upstream_error() {
    let bomb = [OK, &frames::indexed_literal(b"x-bomb", &[b'b'; 3_900]), &[0xbe; 12_000]].concat();
    let table: [(&str, Vec<u8>, bool); 9] = [
        ("data before a head", frame(0, END_STREAM, 1, b"evil"), false),
        ("a malformed head", frame(1, END_HEADERS, 1, &[0xff; 10]), false),
        ("a head without a status", frame(1, END_HEADERS | END_STREAM, 1, &frames::literal(b"x-a", b"b")), false),
        ("a head on an idle stream", frame(1, END_HEADERS | END_STREAM, 7, OK), false),
        ("a push that was forbidden", frame(5, END_HEADERS, 1, &[0, 0, 0, 2, 0x82]), false),
        ("a window overflow", frame(8, 0, 0, &0x7fff_ffff_u32.to_be_bytes()).repeat(3), false),
        ("a frame too large", frame(0, 0, 1, &vec![0; 20_000]), false),
        ("an HPACK bomb", frame(1, END_HEADERS | END_STREAM, 1, &bomb), false),
        ("endless interim responses", frame(1, END_HEADERS, 1, &[0x08, 3, b'1', b'0', b'3']), true),
    ];
    for (name, frames, repeat) in table {
        let backend = http2(frames, repeat).await;
        let (_mesh, orders, web) = pair_with_protocol(backend.address, "http2").await;
        let response = web.call(get("/")).await;
        let (status, code) = response.error();
        assert!(status >= 502 && code.starts_with("upstream-"), "{name}: {status} {code}");
        eventually(name, || orders.metric("starling_in_flight", &[]) == 0).await;
    }
}

#[tokio::test]
async fn response_with_a_wrong_content_length_is_aborted() {
    let head = |length: &[u8]| frame(1, END_HEADERS, 1, &[OK, &frames::literal(b"content-length", length)].concat());
    for (name, frames) in [
        ("less", [head(b"9"), frame(0, END_STREAM, 1, b"ok")].concat()),
        ("more", [head(b"1"), frame(0, END_STREAM, 1, b"evil")].concat()),
    ] {
        let backend = http2(frames, false).await;
        let (_mesh, _orders, web) = pair_with_protocol(backend.address, "http2").await;
        let response = try_call(web.listener("orders"), get("/")).await;
        let is_error = response.as_ref().map_or(true, |response| response.status.as_u16() >= 500);
        assert!(is_error, "{name}: {response:?}");
    }
}
