//! Bodies that begin on QUIC and continue over TCP, between distant nodes of one mesh.

use std::future::poll_fn;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::time::{Duration, Instant};

use bytes::Bytes;
use http::{HeaderMap, Response};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::sync::Mutex;

use super::authorization::deny_all;
use super::backend::{Backend, read_head};
use super::client::{expect_head, get, send_bytes};
use super::http2::{connect, h2_backend, request};
use super::lossy_links::slow_down;
use super::nodes::{LONG_TIMEOUTS, TestMesh, TestNode, eventually, wait_for};
use super::tcp::{CHUNK, LONG_GRACE, handovers, pattern};

/// A body moves only if it is fast, or only if it is slow, so the tests take turns at the processor.
static TURN: Mutex<()> = Mutex::const_new(());

/// A service and its caller, with this delay in each direction.
async fn distant_pair(orders: SocketAddr, protocol: &str, delay: &str) -> (TestMesh, TestNode, TestNode) {
    let mesh = TestMesh::new();
    let server =
        mesh.node("orders-1").in_zone("b").offers_protocol("orders", orders, protocol).with(LONG_GRACE).start();
    let web = mesh.node("web-1").in_zone("a").with_listener("orders").with(LONG_GRACE).with(LONG_TIMEOUTS).start();
    web.wait_for_endpoints("orders", 1).await;

    slow_down(&mesh, &web, &server, delay).await;

    // A path that was short counts as long only after a second of slow round trips.
    web.call(get("/ping")).await;
    let started = Instant::now();
    while started.elapsed() < Duration::from_millis(1_500) {
        web.call(get("/ping")).await;
    }
    web.call(get("/ping")).await;
    (mesh, server, web)
}

async fn write_chunk(to: &mut TcpStream, at: usize) -> std::io::Result<()> {
    to.write_all(&[format!("{CHUNK:x}\r\n").as_bytes(), pattern(at, CHUNK), b"\r\n"].concat()).await
}

/// Responds to `/ping`, reads an endless upload, or sends an endless response. Sets `has_ended` when a transfer fails.
async fn endless_backend(has_ended: Arc<AtomicBool>) -> Backend {
    Backend::raw(move |mut stream| {
        let has_ended = Arc::clone(&has_ended);
        async move {
            let head = read_head(&mut stream).await;
            if head.starts_with("GET /ping") {
                let _ = stream.write_all(b"HTTP/1.1 204 No Content\r\nconnection: close\r\n\r\n").await;
                return;
            }

            if head.starts_with("PUT") {
                let _ = tokio::io::copy(&mut stream, &mut tokio::io::sink()).await;
            } else {
                stream.write_all(b"HTTP/1.1 200 OK\r\ncontent-length: 1000000000000\r\n\r\n").await.unwrap();
                for at in (0..).step_by(CHUNK) {
                    if stream.write_all(pattern(at, CHUNK)).await.is_err() {
                        break;
                    }
                }
            }
            has_ended.store(true, Relaxed);
        }
    })
    .await
}

/// Downloads and checks the endless response until it has moved, and 2 MB beyond that.
async fn download_until_moved(web: &TestNode) -> TcpStream {
    let before = handovers(web);
    let mut stream = send_bytes(web.listener("orders"), "GET /file HTTP/1.1\r\nhost: a\r\n\r\n").await;
    expect_head(&mut stream, 200).await;

    let mut buffer = vec![0; CHUNK];
    let mut further_chunks = 35;
    wait_for("the move", async {
        for at in (0..).step_by(CHUNK) {
            stream.read_exact(&mut buffer).await.unwrap();
            assert!(buffer == pattern(at, CHUNK), "wrong bytes after {at}");
            further_chunks -= u8::from(handovers(web) > before);
            if further_chunks == 0 {
                break;
            }
        }
    })
    .await;
    stream
}

#[tokio::test]
async fn first_response_and_upload_that_loss_slows_down_move_to_tcp() {
    let _turn = TURN.lock().await;
    let backend = endless_backend(Arc::default()).await;
    let (mesh, _orders, web) = distant_pair(backend.address, "http", "100ms").await;
    mesh.signed(&web, "chaos loss zone=a zone=b --percent 2 --for 5m --detach").await.succeeds();

    let mut download = send_bytes(web.listener("orders"), "GET /file HTTP/1.1\r\nhost: a\r\n\r\n").await;
    tokio::spawn(async move { tokio::io::copy(&mut download, &mut tokio::io::sink()).await });
    let head = "PUT /new/file HTTP/1.1\r\nhost: a\r\ntransfer-encoding: chunked\r\n\r\n";
    let mut upload = send_bytes(web.listener("orders"), head).await;
    tokio::spawn(async move { while write_chunk(&mut upload, 0).await.is_ok() {} });

    eventually("both bodies move", || handovers(&web) == 2).await;
}

#[tokio::test]
async fn moved_response_keeps_its_bytes_and_ends_when_its_client_leaves() {
    let _turn = TURN.lock().await;
    let has_ended = Arc::<AtomicBool>::default();
    let backend = endless_backend(Arc::clone(&has_ended)).await;
    let (_mesh, _orders, web) = distant_pair(backend.address, "http", "15ms").await;

    drop(download_until_moved(&web).await);
    eventually("the program's connection closes", || has_ended.load(Relaxed)).await;
}

#[tokio::test]
async fn new_deny_ends_a_moved_response() {
    let _turn = TURN.lock().await;
    let has_ended = Arc::<AtomicBool>::default();
    let backend = endless_backend(Arc::clone(&has_ended)).await;
    let (mesh, orders, web) = distant_pair(backend.address, "http", "15ms").await;
    let mut stream = download_until_moved(&web).await;

    mesh.apply(&orders, "orders", Some(&deny_all("orders"))).await;
    let _ = wait_for("the end of the response", tokio::io::copy(&mut stream, &mut tokio::io::sink())).await;
    eventually("the program's connection closes", || has_ended.load(Relaxed)).await;
}

async fn send_all(to: &mut h2::SendStream<Bytes>, mut data: Bytes) {
    while !data.is_empty() {
        to.reserve_capacity(data.len());
        let capacity = poll_fn(|cx| to.poll_capacity(cx)).await.unwrap().unwrap();
        to.send_data(data.split_to(capacity.min(data.len())), false).unwrap();
    }
}

#[tokio::test]
async fn grpc_stream_moves_in_both_directions_and_keeps_its_bytes_and_trailers() {
    let _turn = TURN.lock().await;
    let backend = h2_backend(|request, mut respond| async move {
        let mut body = request.into_body();
        let mut echo = respond.send_response(Response::new(()), false).unwrap();
        while let Some(Ok(data)) = body.data().await {
            body.flow_control().release_capacity(data.len()).unwrap();
            send_all(&mut echo, data).await;
        }
        let _ = echo.send_trailers(HeaderMap::from_iter([("grpc-status".parse().unwrap(), 0.into())]));
    })
    .await;
    let (_mesh, _orders, web) = distant_pair(backend.address, "grpc", "15ms").await;

    let mut call = request("POST", "/shop.Orders/Sync");
    call.headers_mut().insert("content-type", "application/grpc".parse().unwrap());
    let (response, mut upload) = connect(web.listener("orders")).await.send_request(call, false).unwrap();

    let sending = async {
        let mut sent = 0;
        let mut further_chunks = 50;
        while further_chunks > 0 {
            send_all(&mut upload, Bytes::from_static(pattern(sent, CHUNK))).await;
            sent += CHUNK;
            further_chunks -= u8::from(handovers(&web) == 2);
        }
        upload.send_data(Bytes::new(), true).unwrap();
        sent
    };
    let receiving = async {
        let mut body = response.await.unwrap().into_body();
        let mut received = 0;
        while let Some(data) = body.data().await.transpose().unwrap() {
            assert!(data == pattern(received, data.len()), "wrong bytes after {received}");
            body.flow_control().release_capacity(data.len()).unwrap();
            received += data.len();
        }
        assert_eq!(body.trailers().await.unwrap().unwrap()["grpc-status"], "0");
        received
    };

    let (sent, received) = wait_for("the echo", async { tokio::join!(sending, receiving) }).await;
    assert_eq!(sent, received);
}
