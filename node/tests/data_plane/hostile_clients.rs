//! Abusive clients are rejected and counted, cost bounded memory, and do not affect other clients. The node under test is a child
//! process, so that its memory can be measured.

use std::time::Duration;

use bytes::Bytes;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;

use super::backend::{Backend, full, read_head};
use super::client::{call, get, send_bytes};
use super::frames;
use super::frames::{END_HEADERS, END_STREAM, frame};
use super::nodes::{Process, SHORT_TIMEOUTS, TestMesh, TestNode, pair, wait_for};

const MIB: u64 = 1 << 20;
/// Maximum memory growth during an attack: the buffers of one connection, and slack of the allocator.
const MAX_MEMORY_GROWTH: u64 = 24 * MIB;

/// A service on one node, and the calling node as a child process.
struct Fixture {
    _orders: TestNode,
    web: Process,
    /// The memory of `web` before an attack.
    before: u64,
    _mesh: TestMesh,
}

impl Fixture {
    async fn new(body_size: usize) -> Self {
        let body = Bytes::from(vec![b'x'; body_size]);
        let backend = Backend::http(move |_| http::Response::new(full(body.clone()))).await;
        let mesh = TestMesh::new();
        let orders = mesh.node("orders-1").offers("orders", backend.address).start();
        let web = mesh.node("web-1").with(SHORT_TIMEOUTS).with_listener("orders").spawn();
        web.wait_for_endpoints("orders", 1).await;
        let mut fixture = Self { _orders: orders, web, before: 0, _mesh: mesh };
        fixture.assert_serves().await;
        fixture.before = fixture.web.memory();
        fixture
    }

    async fn connect(&self) -> TcpStream {
        TcpStream::connect(self.web.listener("orders")).await.unwrap()
    }

    async fn http2(&self) -> TcpStream {
        let mut stream = self.connect().await;
        stream.write_all(&frames::hello()).await.unwrap();
        stream
    }

    async fn assert_serves(&self) {
        assert_eq!(call(self.web.listener("orders"), get("/")).await.status, 200);
    }

    /// Others are served, and the attack has cost little memory.
    async fn assert_healthy(&self, after: &str) {
        self.assert_serves().await;
        let (before, now) = (self.before, self.web.memory());
        assert!(now < before + MAX_MEMORY_GROWTH, "after {after}: {now} and {before}");
    }

    async fn wait_for_count(&self, reason: &str, at_least: u64) {
        self.web.wait_for_count("starling_bad_requests_total", &format!("reason=\"{reason}\""), at_least).await;
    }

    /// Sends these frames and waits until the node closes the connection.
    async fn send_until_closed(&self, bytes: &[u8]) {
        let mut stream = self.http2().await;
        let (mut reader, mut writer) = stream.split();
        let sending = async {
            let _ = writer.write_all(bytes).await;
            std::future::pending::<()>().await;
        };
        let mut rest = Vec::new();
        wait_for("the end of an attack", async {
            tokio::select! { _ = reader.read_to_end(&mut rest) => {}, () = sending => {} }
        })
        .await;
    }
}

#[tokio::test]
async fn continuation_flood_closes_the_connection() {
    let fixture = Fixture::new(2).await;
    let mut bytes = frame(1, 0, 1, &frames::get());
    let header = frames::literal(b"x-a", &[b'a'; 8000]);
    bytes.extend_from_slice(&(0..2_000).flat_map(|_| frame(9, 0, 1, &header)).collect::<Vec<u8>>());
    fixture.send_until_closed(&bytes).await;
    fixture.wait_for_count("http2-flood", 1).await;
    // Empty CONTINUATION frames never reach a limit in bytes.
    let mut bytes = frame(1, 0, 1, &frames::get());
    bytes.extend_from_slice(&frame(9, 0, 1, &[]).repeat(100_000));
    fixture.send_until_closed(&bytes).await;
    fixture.wait_for_count("http2-flood", 2).await;
    fixture.assert_healthy("the attack").await;
}

#[tokio::test]
async fn hpack_bomb_is_rejected() {
    let fixture = Fixture::new(2).await;
    for round in 0..8 {
        let mut stream = fixture.http2().await;
        // One header fills the dynamic table; each further byte refers to it and expands to 4 KiB.
        let mut block = frames::get();
        block.extend_from_slice(&frames::indexed_literal(b"x-bomb", &[b'b'; 3_900]));
        block.extend_from_slice(&[0xbe; 12_000]);
        let _ = stream.write_all(&frame(1, END_HEADERS | END_STREAM, 1, &block)).await;
        let mut rest = Vec::new();
        let _ = wait_for("EOF", stream.read_to_end(&mut rest)).await;
        fixture.wait_for_count("http2-flood", round + 1).await;
    }
    fixture.assert_healthy("the attack").await;
}

#[tokio::test]
async fn floods_of_control_frames_cost_bounded_memory() {
    let fixture = Fixture::new(2).await;
    // The client reads no acknowledgement, so the node must not buffer them without a limit.
    for (name, bytes) in [
        ("settings", frame(4, 0, 0, &[0, 3, 0, 0, 0, 100]).repeat(1_000)),
        ("pings", frame(6, 0, 0, &[7; 8]).repeat(1_000)),
        ("priorities", frame(2, 0, 1, &[0, 0, 0, 0, 1]).repeat(1_000)),
        ("frames of no known kind", frame(0x5a, 0, 0, &[0; 64]).repeat(1_000)),
    ] {
        let mut stream = fixture.http2().await;
        // The node may accept all frames, close the connection or stop reading.
        let flood = async {
            for _ in 0..200 {
                if stream.write_all(&bytes).await.is_err() {
                    break;
                }
            }
        };
        let _ = tokio::time::timeout(Duration::from_millis(1_500), flood).await;
        fixture.assert_healthy(name).await;
    }
}

#[tokio::test]
async fn floods_of_tiny_data_frames_cost_bounded_memory() {
    let fixture = Fixture::new(2).await;
    for payload in [&b""[..], b"x"] {
        let mut stream = fixture.http2().await;
        let mut bytes = frame(1, END_HEADERS, 1, &frames::post());
        bytes.extend_from_slice(&frame(0, 0, 1, payload).repeat(400_000));
        let _ = tokio::time::timeout(Duration::from_secs(3), stream.write_all(&bytes)).await;
        fixture.assert_healthy("the attack").await;
    }
}

#[tokio::test]
async fn http2_protocol_errors_close_the_connection() {
    let fixture = Fixture::new(2).await;
    for (bytes, name) in [
        (frame(8, 0, 0, &0x7fff_ffff_u32.to_be_bytes()).repeat(3), "a window above 2^31"),
        (frame(8, 0, 0, &[0; 4]), "a window update of 0"),
        (frame(4, 0, 0, &[0, 4, 0xff, 0xff, 0xff, 0xff]), "a setting beyond 2^31"),
        (frame(4, 0, 0, &[0, 5, 0, 0, 0, 1]), "a frame size below the minimum"),
        (frame(0, 0, 0, b"data"), "data on stream 0"),
        (frame(1, END_HEADERS | END_STREAM, 2, &frames::get()), "an even stream ID"),
        (frame(5, END_HEADERS, 1, &[0, 0, 0, 2]), "a push"),
        (frame(0, 0, 1, &vec![0; 20_000]), "an oversized frame"),
    ] {
        let mut stream = fixture.http2().await;
        let _ = stream.write_all(&bytes).await;
        let mut rest = Vec::new();
        let _ = wait_for(name, stream.read_to_end(&mut rest)).await;
    }
    fixture.wait_for_count("http2", 8).await;
    fixture.assert_serves().await;
}

#[tokio::test]
async fn flood_of_provoked_resets_closes_the_connection() {
    let fixture = Fixture::new(2).await;
    // Each body exceeds its content-length, so the node resets the stream, which frees its slot (CVE-2025-8671).
    let head = [frames::post(), frames::literal(b"content-length", b"1")].concat();
    let mut bytes = Vec::new();
    for id in (1..10_000_u32).step_by(2) {
        bytes.extend_from_slice(&frame(1, END_HEADERS, id, &head));
        bytes.extend_from_slice(&frame(0, 0, id, b"xx"));
    }
    fixture.send_until_closed(&bytes).await;
    fixture.wait_for_count("http2-flood", 1).await;
    fixture.assert_healthy("the attack").await;
}

#[tokio::test]
async fn slow_rapid_reset_closes_the_connection() {
    let fixture = Fixture::new(2).await;
    let mut stream = fixture.http2().await;
    let attack = async {
        // Small batches, each accepted before its reset, stay below the limits of the h2 crate.
        for round in 0..2_000_u32 {
            let ids = (0..10).map(|n| 2 * (10 * round + n) + 1);
            let mut opening: Vec<u8> = ids.clone().flat_map(|id| frame(1, END_HEADERS, id, &frames::post())).collect();
            opening.extend_from_slice(&frame(6, 0, 0, &[1; 8]));
            let resets: Vec<u8> = ids.flat_map(|id| frame(3, 0, id, &8_u32.to_be_bytes())).collect();
            stream.write_all(&opening).await?;
            frames::until_pong(&mut stream).await?;
            stream.write_all(&resets).await?;
        }
        Ok::<_, std::io::Error>(())
    };
    assert!(wait_for("EOF", attack).await.is_err(), "the node accepted 20,000 resets");
    fixture.wait_for_count("rapid-reset", 1).await;
    fixture.assert_serves().await;
}

#[tokio::test]
async fn unread_responses_cost_bounded_memory_and_block_no_client() {
    let fixture = Fixture::new(512 * 1024).await;
    let before = fixture.web.memory();
    // The stream window is 0, so the node cannot send any response body.
    let mut stream = fixture.connect().await;
    stream.write_all(&frames::hello_with(&[0, 4, 0, 0, 0, 0])).await.unwrap();
    let requests: Vec<u8> =
        (0..50_u32).flat_map(|n| frame(1, END_HEADERS | END_STREAM, 2 * n + 1, &frames::get())).collect();
    stream.write_all(&requests).await.unwrap();
    let mut slow = Vec::new();
    for _ in 0..20 {
        let mut stream = fixture.connect().await;
        stream.write_all(b"GET / HTTP/1.1\r\nhost: a\r\n\r\n".repeat(50).as_slice()).await.unwrap();
        slow.push(stream);
    }
    for _ in 0..5 {
        fixture.assert_serves().await;
    }
    // The windows between nodes bound the buffered data: 64 MiB for each connection, plus overhead.
    assert!(fixture.web.memory() < before + 192 * MIB, "{} and {before}", fixture.web.memory());
}

#[tokio::test]
async fn many_slow_heads_time_out_while_others_are_served() {
    const CLIENTS: usize = 200;
    let fixture = Fixture::new(2).await;
    let mut slow = Vec::new();
    for _ in 0..CLIENTS {
        let mut stream = fixture.connect().await;
        let head = format!("GET / HTTP/1.1\r\nhost: a\r\nx-a: {}\r\n", "a".repeat(30_000));
        stream.write_all(head.as_bytes()).await.unwrap();
        slow.push(stream);
    }
    fixture.assert_serves().await;
    fixture.wait_for_count("slow-head", CLIENTS as u64).await;
    for mut stream in slow {
        let response = wait_for("a refusal", read_head(&mut stream)).await;
        assert!(response.starts_with("HTTP/1.1 400 "), "{response}");
    }
    fixture.assert_healthy("the attack").await;
}

#[tokio::test]
async fn endless_pipelining_without_reading_costs_bounded_memory() {
    let fixture = Fixture::new(2).await;
    let mut flooding = Vec::new();
    for _ in 0..8 {
        let mut stream = fixture.connect().await;
        flooding.push(tokio::spawn(async move {
            let many = b"GET / HTTP/1.1\r\nhost: a\r\n\r\n".repeat(1_000);
            while stream.write_all(&many).await.is_ok() {}
        }));
    }
    for _ in 0..20 {
        fixture.assert_serves().await;
    }
    fixture.assert_healthy("the attack").await;
    flooding.iter().for_each(tokio::task::JoinHandle::abort);
}

#[tokio::test]
async fn idle_connections_are_evicted_for_new_requests() {
    const DESCRIPTORS: u32 = 300;
    let backend = Backend::fixed("served").await;
    let mesh = TestMesh::new();
    let _orders = mesh.node("orders-1").offers("orders", backend.address).start();
    let web = mesh.node("web-1").with(SHORT_TIMEOUTS).with_listener("orders").spawn_with(DESCRIPTORS);
    web.wait_for_endpoints("orders", 1).await;
    for hello in [Vec::new(), frames::hello()] {
        let mut idle = Vec::new();
        // The connection limit is half of the file descriptors.
        for _ in 0..DESCRIPTORS / 2 + 20 {
            let stream = send_bytes(web.listener("orders"), &hello).await;
            idle.push(stream);
        }
        assert_eq!(call(web.listener("orders"), get("/")).await.status, 200);
    }
}

#[tokio::test]
async fn client_of_another_protocol_gets_400_at_once() {
    let (_mesh, _orders, web) = pair(Backend::fixed("ok").await.address).await;
    for first in
        [&b"*1\r\n$4\r\nPING\r\n"[..], b"\0\0\0\x08\x04\xd2\x16\x2f", b"SSH-2.0-OpenSSH_9.2\r\n", b"\x16\x03\x01"]
    {
        let mut client = send_bytes(web.listener("orders"), first).await;
        let mut response = Vec::new();
        let _ = wait_for("EOF", client.read_to_end(&mut response)).await;
        assert!(response.starts_with(b"HTTP/1.1 400 "), "{}", String::from_utf8_lossy(&response));
    }
}
