//! Every response gets until `drain_timeout`, and one that is cut then is reported as such.

use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;

use bytes::Bytes;
use http::{HeaderMap, HeaderName, HeaderValue, Response};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use tokio::io::AsyncWriteExt;
use tokio::sync::Semaphore;

use super::backend::{Backend, holding_backend, read_head};
use super::client::{expect, expect_head, post, send_bytes};
use super::grpc::buy;
use super::http2::{connect, h2_backend, read};
use super::nodes::{Process, SHORT_DRAIN, TestMesh, TestNode, eventually, pair_with_protocol, wait_for};

const POST: &str = "POST / HTTP/1.1\r\nhost: orders\r\ncontent-length: 0\r\n\r\n";
const FIRST_PART: &str = "HTTP/1.1 200 OK\r\ncontent-type: text/csv\r\ntransfer-encoding: chunked\r\n\r\n3\r\none\r\n";

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Side {
    Caller,
    Server,
}

/// Restarts one node, lets the program continue 3 s later, and waits for the end of the drain.
async fn restart_during_a_pause(side: Side, server: TestNode, caller: TestNode, resume: &Semaphore) -> TestNode {
    let (restarting, other) = if side == Side::Server { (server, caller) } else { (caller, server) };

    tokio::join!(restarting.park(), async {
        other.wait_for_probes(6).await;
        resume.add_permits(1);
    });
    other
}

async fn check_chunked_response(side: Side) {
    let resume = Arc::new(Semaphore::new(0));
    let resumed = Arc::clone(&resume);
    let backend = Backend::raw(move |mut stream| {
        let resumed = Arc::clone(&resumed);
        async move {
            if !read_head(&mut stream).await.is_empty() {
                stream.write_all(FIRST_PART.as_bytes()).await.unwrap();
                drop(resumed.acquire().await);
                let _ = stream.write_all(b"3\r\ntwo\r\n0\r\n\r\n").await;
            }
        }
    })
    .await;

    let (_mesh, orders, web) = pair_with_protocol(backend.address, "http").await;
    let mut client = send_bytes(web.listener("orders"), POST).await;
    expect_head(&mut client, 200).await;
    expect(&mut client, "3\r\none\r\n").await;

    let _other = restart_during_a_pause(side, orders, web, &resume).await;
    expect(&mut client, "3\r\ntwo\r\n0\r\n\r\n").await;
}

#[tokio::test]
async fn chunked_response_that_pauses_survives_a_restart_of_either_agent() {
    tokio::join!(check_chunked_response(Side::Caller), check_chunked_response(Side::Server));
}

async fn check_grpc_stream(side: Side) {
    let resume = Arc::new(Semaphore::new(0));
    let resumed = Arc::clone(&resume);
    let backend = h2_backend(move |_, mut respond| {
        let resumed = Arc::clone(&resumed);
        async move {
            let head = Response::builder().header("content-type", "application/grpc").body(()).unwrap();
            let mut stream = respond.send_response(head, false).unwrap();
            drop(resumed.acquire().await);

            let status = (HeaderName::from_static("grpc-status"), HeaderValue::from_static("0"));
            let _ = stream.send_data(Bytes::from_static(&[0; 5]), false);
            let _ = stream.send_trailers(HeaderMap::from_iter([status]));
        }
    })
    .await;

    let (_mesh, orders, web) = pair_with_protocol(backend.address, "grpc").await;
    let mut sender = connect(web.listener("orders")).await;
    let body = buy(&mut sender, &[]).await.into_body();

    let (_other, read) =
        tokio::join!(restart_during_a_pause(side, orders, web, &resume), wait_for("the end", read(body)));
    let (message, trailers) = read.unwrap();
    assert!(message.len() == 5 && trailers.unwrap()["grpc-status"] == "0", "{side:?}");
}

#[tokio::test]
async fn grpc_stream_that_pauses_survives_a_restart_of_either_agent() {
    tokio::join!(check_grpc_stream(Side::Caller), check_grpc_stream(Side::Server));
}

fn assert_reports_a_cut(node: &Process) {
    let log = node.agent.log();
    assert!(log.contains("whole=false") && log.contains("were cut"), "{log}");

    let access_log = std::fs::read_to_string(node.setup.dir.join("access.log")).unwrap();
    let line: serde_json::Value = serde_json::from_str(&access_log).unwrap();
    assert_eq!(line["error"], "connection-lost", "{line}");
}

async fn check_cut_stream(side: Side) {
    let backend = Backend::hangs_after(FIRST_PART).await;
    let mesh = TestMesh::new();
    let orders = mesh.node("orders-1").offers("orders", backend.address).with(SHORT_DRAIN).spawn();
    let web = mesh.node("web-1").with_listener("orders").with(SHORT_DRAIN).spawn();
    web.wait_for_endpoints("orders", 1).await;

    let mut client = send_bytes(web.listener("orders"), POST).await;
    expect_head(&mut client, 200).await;

    let (mut stopping, _other) = if side == Side::Server { (orders, web) } else { (web, orders) };
    stopping.terminate();
    assert_eq!(stopping.exit().await.code(), Some(0));
    assert_reports_a_cut(&stopping);
}

#[tokio::test]
async fn stream_that_is_cut_is_logged_as_failed_but_does_not_fail_the_stop() {
    tokio::join!(check_cut_stream(Side::Caller), check_cut_stream(Side::Server));
}

async fn check_cut_long_poll(signal: Signal, exit_code: i32) {
    let (backend, _release, held) = holding_backend().await;
    let mesh = TestMesh::new();
    let web = mesh.node("web-1").with_listener("orders").start();
    let systemd = format!("NOTIFY_SOCKET={}", mesh.path("notify").display());
    let mut orders =
        mesh.node("orders-1").offers("orders", backend.address).with(SHORT_DRAIN).spawn_under(&["env", &systemd]);
    web.wait_for_endpoints("orders", 1).await;

    let poll = tokio::spawn(web.call(post("/", "")));
    eventually("the request is held", || held.load(Relaxed) == 1).await;
    kill(Pid::from_raw(orders.agent.pid().cast_signed()), signal).unwrap();

    assert_eq!(orders.exit().await.code(), Some(exit_code));
    assert_eq!(poll.await.unwrap().error(), (502, "connection-lost"));
    assert_reports_a_cut(&orders);
}

#[tokio::test]
async fn long_poll_that_is_cut_fails_a_stop_but_not_a_restart() {
    tokio::join!(check_cut_long_poll(Signal::SIGTERM, 1), check_cut_long_poll(Signal::SIGINT, 0));
}
