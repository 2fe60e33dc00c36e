//! TCP services: half-close, resets, the handover of bulk transfers to their own connection, and protocol detection.

use std::io::ErrorKind;
use std::sync::LazyLock;

use futures_util::future::join_all;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::sync::mpsc;

use super::backend::{Backend, closed_port};
use super::client::{expect, expect_reset, get, read_rest, send_bytes};
use super::http2::{connect, fetch, h2_backend, read, request};
use super::nodes::{TestMesh, TestNode, eventually, pair_with, pair_with_protocol, trio, wait_for};

pub(crate) fn reset(stream: TcpStream) {
    socket2::SockRef::from(&stream).set_linger(Some(std::time::Duration::ZERO)).unwrap();
    drop(stream);
}

#[tokio::test]
async fn client_can_read_after_half_close() {
    let backend = Backend::raw(|mut stream| async move {
        let mut all = String::new();
        stream.read_to_string(&mut all).await.unwrap();
        stream.write_all(format!("got {all}").as_bytes()).await.unwrap();
    })
    .await;
    let (_mesh, _orders, web) = pair_with_protocol(backend.address, "tcp").await;
    let mut stream = send_bytes(web.listener("orders"), b"all of it").await;
    stream.shutdown().await.unwrap();
    assert_eq!(read_rest(&mut stream).await, "got all of it");
}

#[tokio::test]
async fn service_can_read_after_half_close() {
    let (backend, mut results) = Backend::reporting(|mut stream| async move {
        stream.write_all(b"that was all").await.unwrap();
        stream.shutdown().await.unwrap();
        read_rest(&mut stream).await
    })
    .await;
    let (_mesh, _orders, web) = pair_with_protocol(backend.address, "tcp").await;
    let mut stream = TcpStream::connect(web.listener("orders")).await.unwrap();
    assert_eq!(read_rest(&mut stream).await, "that was all");
    stream.write_all(b"and yet").await.unwrap();
    stream.shutdown().await.unwrap();
    assert_eq!(wait_for("the data after the half-close", results.recv()).await.unwrap(), "and yet");
}

#[tokio::test]
async fn service_can_send_first() {
    let backend = Backend::raw(|mut stream| async move {
        stream.write_all(b"220 ready\r\n").await.unwrap();
        expect(&mut stream, "QUIT\r\n").await;
        stream.write_all(b"221 bye\r\n").await.unwrap();
    })
    .await;
    let (_mesh, _orders, web) = pair_with_protocol(backend.address, "tcp").await;
    let mut stream = TcpStream::connect(web.listener("orders")).await.unwrap();
    expect(&mut stream, "220 ready\r\n").await;
    stream.write_all(b"QUIT\r\n").await.unwrap();
    assert_eq!(read_rest(&mut stream).await, "221 bye\r\n");
}

#[tokio::test]
async fn reset_by_the_service_reaches_the_client() {
    let backend = Backend::raw(|mut stream| async move {
        stream.write_all(b"half").await.unwrap();
        stream.read_u8().await.unwrap();
        reset(stream);
    })
    .await;
    let (_mesh, _orders, web) = pair_with_protocol(backend.address, "tcp").await;
    let mut stream = TcpStream::connect(web.listener("orders")).await.unwrap();
    expect(&mut stream, "half").await;
    stream.write_all(b"!").await.unwrap();
    let error = wait_for("the reset", stream.read_u8()).await.unwrap_err();
    assert_eq!(error.kind(), ErrorKind::ConnectionReset, "EOF would hide the truncation");
}

#[tokio::test]
async fn reset_by_the_client_reaches_the_service() {
    let (backend, mut results) = Backend::reporting(|mut stream| async move {
        stream.write_all(b"?").await.unwrap();
        stream.read_u8().await
    })
    .await;
    let (_mesh, _orders, web) = pair_with_protocol(backend.address, "tcp").await;
    let mut stream = TcpStream::connect(web.listener("orders")).await.unwrap();
    wait_for("the first byte", stream.read_u8()).await.unwrap();
    reset(stream);
    let error = wait_for("the reset", results.recv()).await.unwrap().unwrap_err();
    assert_eq!(error.kind(), ErrorKind::ConnectionReset);
}

#[tokio::test]
async fn stopped_program_causes_a_reset() {
    let (_mesh, _orders, web) = pair_with_protocol(closed_port(), "tcp").await;
    let mut stream = TcpStream::connect(web.listener("orders")).await.unwrap();
    let error = wait_for("the refusal", stream.read_u8()).await.unwrap_err();
    assert_eq!(error.kind(), ErrorKind::ConnectionReset);
}

#[tokio::test]
async fn connection_is_retried_at_the_running_program() {
    let backend = Backend::raw(|mut stream| async move { stream.write_all(b"up").await.unwrap() }).await;
    let (_mesh, [_down, _up, web]) =
        trio([closed_port(), backend.address], "protocol = \"tcp\"\nreplicated = true\n", "").await;
    for _ in 0..10 {
        let mut stream = TcpStream::connect(web.listener("orders")).await.unwrap();
        assert_eq!(read_rest(&mut stream).await, "up");
    }
}

/// Longer than any wait of a test.
pub(crate) const LONG_GRACE: &str = "[mesh]\noutage_grace = \"10m\"\n";
/// No call waits for a host that is away.
pub(crate) const NO_GRACE: &str = "[mesh]\noutage_grace = \"off\"\n";
const REPEATABLE: &str = "[[route]]\nservice = \"db\"\nrepeatable = true\n";

/// Sends `request` to a program that sends `greeting` and reads the request. Its node is then killed. Another node has a
/// program that echoes.
async fn lose_node(
    route: &str,
    request: &[u8],
    greeting: &'static str,
    half_close: bool,
) -> (TcpStream, TestNode, impl Sized + use<>) {
    let size = request.len();
    let (first, mut received) = Backend::reporting(move |mut stream| async move {
        stream.write_all(greeting.as_bytes()).await.ok()?;
        stream.read_exact(&mut vec![0; size]).await.ok().map(|_| stream)
    })
    .await;
    let mesh = TestMesh::new();
    let web = mesh.node("web-1").with_listener("db").with(route).start();
    let mut process = mesh.node("db-1").offers_protocol("db", first.address, "tcp").spawn();
    web.wait_for_endpoints("db", 1).await;
    let mut client = send_bytes(web.listener("db"), request).await;
    if half_close {
        client.shutdown().await.unwrap();
    }
    expect(&mut client, greeting).await;
    let open = loop {
        if let Some(open) = wait_for("the request", received.recv()).await.unwrap() {
            break open;
        }
    };
    let second = mesh.node("db-2").offers_protocol("db", Backend::echo("").await.address, "tcp").start();
    web.wait_for_endpoints("db", 2).await;
    process.kill();
    (client, web, (open, second, mesh))
}

#[tokio::test]
async fn repeatable_connection_is_replayed_with_its_half_close_when_the_node_is_lost() {
    let (mut client, _web, _nodes) =
        lose_node(&format!("{REPEATABLE}timeout = \"2m\"\n{LONG_GRACE}"), b"ping", "", true).await;
    assert_eq!(read_rest(&mut client).await, "ping");
}

#[tokio::test]
async fn replayed_connection_continues_with_a_bulk_transfer() {
    let request = "x".repeat(64 << 10);
    let (mut client, web, _nodes) =
        lose_node(&format!("{REPEATABLE}timeout = \"2m\"\n{LONG_GRACE}"), request.as_bytes(), "", false).await;
    expect(&mut client, &request).await;
    assert_eq!(wait_for("the echo", transfer(client, 30 * MIB)).await, 30 * MIB);
    eventually("the handover is counted", || handovers(&web) == 1).await;
}

#[tokio::test]
async fn connection_is_not_replayed_by_default_nor_after_a_response_nor_beyond_the_limit() {
    let cases = [("", 4, ""), (REPEATABLE, 4, "hello"), (REPEATABLE, (64 << 10) + 1, "")];
    join_all(cases.map(|(route, size, greeting)| async move {
        let route = format!("{route}{NO_GRACE}");
        let (mut client, _web, _nodes) = lose_node(&route, &vec![0; size], greeting, false).await;
        let read = wait_for("the reset", client.read_u8()).await.map_err(|error| error.kind());
        assert_eq!(read, Err(ErrorKind::ConnectionReset), "{route:?}, {size} bytes, {greeting:?}");
    }))
    .await;
}

#[tokio::test]
async fn large_transfer_in_both_directions_is_complete_and_counted() {
    const SIZE: usize = 8 << 20;
    let echo = Backend::echo("").await;
    let (_mesh, orders, web) = pair_with_protocol(echo.address, "tcp").await;
    let (mut reader, mut writer) = TcpStream::connect(web.listener("orders")).await.unwrap().into_split();
    let sent: Vec<u8> = (0..SIZE).map(|n| (n ^ n >> 9).to_le_bytes()[0]).collect();
    let copy = sent.clone();
    let writing = tokio::spawn(async move {
        writer.write_all(&copy).await.unwrap();
        writer.shutdown().await.unwrap();
    });
    let mut back = Vec::new();
    wait_for("the complete echo", reader.read_to_end(&mut back)).await.unwrap();
    writing.await.unwrap();
    assert!(back == sent, "{} of {SIZE} bytes", back.len());
    for (node, direction) in [(&web, "direction=\"outbound\""), (&orders, "direction=\"inbound\"")] {
        eventually("the connection is closed", || node.metric("starling_tcp_open_connections", &[direction]) == 0)
            .await;
        let count = |name| node.metric(name, &[direction]);
        assert_eq!(count("starling_tcp_connections_total"), 1);
        assert_eq!(count("starling_tcp_read_bytes_total"), SIZE as u64, "{direction}");
        assert_eq!(count("starling_tcp_write_bytes_total"), SIZE as u64, "{direction}");
    }
}

const MIB: usize = 1 << 20;
pub(crate) const CHUNK: usize = 60_000;

/// Up to [`CHUNK`] bytes of the test pattern, from offset `at`.
pub(crate) fn pattern(at: usize, len: usize) -> &'static [u8] {
    /// A prime, so that no lost or repeated buffer goes unnoticed.
    const PERIOD: usize = 1_000_003;
    static PATTERN: LazyLock<Vec<u8>> = LazyLock::new(|| {
        let byte = |at: usize| ((at % PERIOD).wrapping_mul(0x9e37_79b9) >> 13).to_le_bytes()[0];
        (0..PERIOD + CHUNK).map(byte).collect()
    });

    &PATTERN[at % PERIOD..][..len]
}

pub(crate) async fn send_pattern(mut to: impl AsyncWrite + Unpin, len: usize) {
    for at in (0..len).step_by(CHUNK) {
        to.write_all(pattern(at, CHUNK.min(len - at))).await.unwrap();
    }
    to.shutdown().await.unwrap();
}

/// Reads until EOF, checks the pattern and returns the number of bytes.
pub(crate) async fn receive_pattern(mut from: impl AsyncRead + Unpin) -> usize {
    let (mut received, mut read) = (0, vec![0; CHUNK]);
    loop {
        let len = from.read(&mut read).await.unwrap();
        if len == 0 {
            return received;
        }
        assert!(&read[..len] == pattern(received, len), "wrong bytes at or after offset {received}");
        received += len;
    }
}

pub(crate) async fn transfer(mut stream: TcpStream, len: usize) -> usize {
    let (from, to) = stream.split();
    tokio::join!(receive_pattern(from), send_pattern(to, len)).0
}

/// Two nodes, and a service that sends `len` bytes and reports how many it has received.
async fn bulk_service(
    mesh: &TestMesh,
    len: usize,
    carrier: &'static str,
) -> (TestNode, TestNode, mpsc::UnboundedReceiver<usize>) {
    let (backend, results) = Backend::reporting(move |stream| transfer(stream, len)).await;
    let db = mesh.node("db-1").offers_protocol("db", backend.address, "tcp").start();
    let web = mesh.node("web-1").with_listener("db").carrier(carrier).start();
    web.wait_for_endpoints("db", 1).await;
    (db, web, results)
}

pub(crate) fn handovers(web: &TestNode) -> u64 {
    web.metric("starling_tcp_handovers_total", &[])
}

async fn check_handover(download: usize, upload: usize) {
    let mesh = TestMesh::new();
    let (_db, web, mut results) = bulk_service(&mesh, download, "auto").await;
    let stream = TcpStream::connect(web.listener("db")).await.unwrap();
    assert_eq!(wait_for("all bytes of the service", transfer(stream, upload)).await, download);
    assert_eq!(wait_for("the byte count of the service", results.recv()).await, Some(upload));
    eventually("the handover is counted", || handovers(&web) == 1).await;
}

#[tokio::test]
async fn handover_keeps_all_bytes_in_both_directions() {
    check_handover(30 * MIB, 30 * MIB).await;
}

#[tokio::test]
async fn handover_keeps_a_download_after_the_client_half_closes() {
    check_handover(40 * MIB, 1).await;
}

#[tokio::test]
async fn handover_keeps_an_upload_after_the_service_half_closes() {
    check_handover(1, 40 * MIB).await;
}

/// The handover and the half-closes race.
#[tokio::test]
async fn half_close_during_the_handover_loses_nothing() {
    let mesh = TestMesh::new();
    let (_db, web, _results) = bulk_service(&mesh, 9 * MIB, "auto").await;
    let lengths = (0..6).map(|n| 7 * MIB - 200_000 + n * 200_000);
    let listener = web.listener("db");
    let calls = lengths.map(|len| async move { transfer(TcpStream::connect(listener).await.unwrap(), len).await });
    for received in wait_for("all connections", join_all(calls)).await {
        assert_eq!(received, 9 * MIB);
    }
}

#[tokio::test]
async fn quic_carrier_prevents_the_handover() {
    let mesh = TestMesh::new();
    let (_db, web, mut results) = bulk_service(&mesh, 20 * MIB, "quic").await;
    let stream = TcpStream::connect(web.listener("db")).await.unwrap();
    assert_eq!(wait_for("all bytes of the service", transfer(stream, 1)).await, 20 * MIB);
    assert_eq!(wait_for("the byte count of the service", results.recv()).await, Some(1));
    assert_eq!(handovers(&web), 0);
}

#[tokio::test]
async fn detected_http_keeps_the_version_of_the_client() {
    let backend = Backend::fixed("hello").await;
    let (_mesh, orders, web) = pair_with_protocol(backend.address, "detect").await;
    let response = web.call(get("/")).await;
    assert_eq!((response.status.as_u16(), &response.body[..]), (200, &b"hello"[..]));
    for node in [&web, &orders] {
        eventually("the request is counted", || node.metric("starling_requests_total", &["2xx"]) == 1).await;
    }
    let backend = h2_backend(|_, mut respond| async move {
        let response = http::Response::builder().status(204).body(()).unwrap();
        respond.send_response(response, true).unwrap();
    })
    .await;
    let (_mesh, _orders, web) = pair_with_protocol(backend.address, "detect").await;
    assert_eq!(fetch(&mut connect(web.listener("orders")).await, request("GET", "/")).await.status(), 204);
}

#[tokio::test]
async fn detection_does_not_delay_a_server_greeting() {
    let backend = Backend::echo("220 mail.example ESMTP\r\n").await;
    let (_mesh, _orders, web) = pair_with_protocol(backend.address, "detect").await;
    let mut stream = TcpStream::connect(web.listener("orders")).await.unwrap();
    expect(&mut stream, "220 mail.example ESMTP\r\n").await;
    stream.write_all(b"EHLO me\r\n").await.unwrap();
    stream.shutdown().await.unwrap();
    assert_eq!(read_rest(&mut stream).await, "EHLO me\r\n");
}

#[tokio::test]
async fn reset_in_place_of_a_greeting_reaches_the_client_and_is_not_replayed() {
    for protocol in ["tcp", "detect"] {
        let (backend, mut accepted) = Backend::reporting(std::future::ready).await;
        let service = format!("protocol = \"{protocol}\"\nroute.repeatable = true\n");
        let (_mesh, _orders, web) = pair_with(backend.address, &service, "").await;
        let checks = accepted.len();
        let mut client = TcpStream::connect(web.listener("orders")).await.unwrap();
        // Lets the caller's node learn that the program has accepted: an earlier failure is always retried.
        eventually("the connection is open", || accepted.len() > checks).await;
        web.wait_for_probes(2).await;
        std::iter::from_fn(|| accepted.try_recv().ok()).for_each(reset);
        let read = wait_for("the reset", client.read_u8()).await.map_err(|error| error.kind());
        assert_eq!(read, Err(ErrorKind::ConnectionReset), "{protocol}");
    }
}

#[tokio::test]
async fn detection_forwards_other_protocols_and_incomplete_methods() {
    let backend = Backend::echo("").await;
    let (_mesh, _orders, web) = pair_with_protocol(backend.address, "detect").await;
    for bytes in ["*1\r\n$4\r\nPING\r\n", "GET", "\u{16}\u{3}\u{1}"] {
        expect(&mut send_bytes(web.listener("orders"), bytes).await, bytes).await;
    }
}

#[tokio::test]
async fn detected_http2_client_reaches_an_http1_program() {
    let backend = Backend::fixed("hello").await;
    let (_mesh, _orders, web) = pair_with_protocol(backend.address, "detect").await;
    let mut sender = connect(web.listener("orders")).await;
    for _ in 0..3 {
        let response = fetch(&mut sender, request("GET", "/")).await;
        assert_eq!(response.status(), 200, "{response:?}");
        assert_eq!(wait_for("the body", read(response.into_body())).await.unwrap().0, b"hello");
    }
}

#[tokio::test]
async fn killed_agent_resets_a_download_and_a_response_without_length() {
    let rows = Backend::echo("row").await;
    let page = Backend::hangs_after("HTTP/1.1 200 OK\r\n\r\nrow").await;
    let mesh = TestMesh::new();
    let node = mesh.node("all-1").offers_protocol("db", rows.address, "tcp").offers("site", page.address);
    let mut node = node.with_listener("db").with_listener("site").spawn();
    node.wait_for_endpoints("site", 1).await;

    let mut download = send_bytes(node.listener("db"), "").await;
    expect(&mut download, "row").await;
    let mut response = send_bytes(node.listener("site"), "GET / HTTP/1.0\r\n\r\n").await;
    super::backend::read_head(&mut response).await;
    expect(&mut response, "row").await;

    node.kill();
    expect_reset(download).await;
    expect_reset(response).await;
}
