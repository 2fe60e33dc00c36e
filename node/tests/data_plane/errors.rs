//! Errors of the mesh: status, `starling-error` header and JSON body.

use std::time::{Duration, Instant};

use http::Request;
use http_body_util::Full;
use tokio::io::AsyncWriteExt;
use tokio::sync::Notify;

use super::backend::{Backend, closed_port, read_head};
use super::client::{call, get, post, send, try_call, with_headers};
use super::nodes::{LONG_TIMEOUTS, TestMesh, pair, pair_with, wait_for};

#[tokio::test]
async fn unknown_service_returns_no_such_service() {
    let mesh = TestMesh::new();
    let web = mesh.node("web-1").with_listener("orders").start();
    let response = web.call(get("/")).await;
    assert_eq!(response.error(), (503, "no-such-service"));
    assert_eq!(response.header("content-type"), Some("application/json"));
    let explanation = response.explanation();
    assert_eq!((&explanation["error"], &explanation["service"]), (&"no-such-service".into(), &"orders".into()));
    assert!(explanation["detail"].as_str().unwrap().contains("orders"), "{explanation}");
}

#[tokio::test]
async fn proxy_rejects_names_outside_the_mesh() {
    let mesh = TestMesh::new();
    let web = mesh.node("web-1").start();
    for target in ["http://example.com/", "http://127.0.0.1:1/", "http://a.b.c.d.mesh/", "/no-authority"] {
        let request = Request::get(target).header("host", "orders.mesh").body(Full::<bytes::Bytes>::default()).unwrap();
        assert_eq!(call(web.proxy(), request).await.error(), (404, "not-a-mesh-name"), "{target}");
    }
}

#[tokio::test]
async fn connect_to_a_listener_is_a_bad_request() {
    let mesh = TestMesh::new();
    let web = mesh.node("web-1").with_listener("orders").start();
    let request = Request::connect("orders.mesh:80").body(Full::<bytes::Bytes>::default()).unwrap();
    assert_eq!(web.call(request).await.error(), (400, "bad-request"));
}

#[tokio::test]
async fn stopped_program_returns_upstream_connect() {
    let (_mesh, _orders, web) = pair(closed_port()).await;
    assert_eq!(web.call(get("/")).await.error(), (503, "upstream-connect"));
    assert_eq!(web.call(post("/", "x")).await.error(), (503, "upstream-connect"));
}

#[tokio::test]
async fn close_before_the_response_returns_upstream_reset() {
    let backend = Backend::replies("").await;
    let (_mesh, _orders, web) = pair(backend.address).await;
    assert_eq!(web.call(get("/")).await.error(), (502, "upstream-reset"));
}

#[tokio::test]
async fn response_that_is_not_http_returns_upstream_protocol() {
    let backend = Backend::hangs_after("220 mail.example ESMTP\r\n\r\n").await;
    let (_mesh, _orders, web) = pair(backend.address).await;
    assert_eq!(web.call(get("/")).await.error(), (502, "upstream-protocol"));
}

#[tokio::test]
async fn truncated_response_never_looks_complete() {
    for (kind, head) in [
        ("of known length", "HTTP/1.1 200 OK\r\ncontent-length: 1000\r\n\r\nonly this"),
        ("chunked", "HTTP/1.1 200 OK\r\ntransfer-encoding: chunked\r\n\r\n9\r\nonly this\r\n"),
    ] {
        let (_mesh, _orders, web) = pair(Backend::replies(head).await.address).await;
        match try_call(web.listener("orders"), get("/")).await {
            Ok(response) => assert_eq!(response.error(), (502, "upstream-reset"), "{kind}"),
            Err(error) => assert!(
                error.is_incomplete_message() || error.is_body_write_aborted() || !error.is_user(),
                "{kind}: {error}"
            ),
        }
    }
}

#[tokio::test]
async fn deadline_expires_when_the_program_hangs() {
    let backend = Backend::hangs_after("").await;
    let (_mesh, _orders, web) = pair_with(backend.address, "", LONG_TIMEOUTS).await;
    let started = Instant::now();
    let response = web.call_when_connected(with_headers(get("/"), &[("starling-timeout", "200ms")])).await;
    let took = started.elapsed();
    assert_eq!(response.error(), (504, "deadline-exceeded"));
    // The deadline between nodes is rounded down to milliseconds.
    assert!(took >= Duration::from_millis(199), "{took:?}");
}

#[tokio::test]
async fn deadline_covers_the_response_body() {
    let backend = Backend::hangs_after("HTTP/1.1 200 OK\r\ncontent-length: 10\r\n\r\nfive.").await;
    let (_mesh, _orders, web) = pair(backend.address).await;

    // On a busy machine, a deadline can expire before the response begins.
    for timeout in ["300ms", "2s", "10s"] {
        let request = with_headers(get("/"), &[("starling-timeout", timeout)]);
        let Ok(response) = try_call(web.listener("orders"), request).await else { return };
        assert_eq!(response.status, 504);
    }
    panic!("no response was interrupted");
}

#[tokio::test]
async fn invalid_control_header_is_a_bad_request() {
    let backend = Backend::fixed("never").await;
    let (_mesh, _orders, web) = pair(backend.address).await;
    for (name, value) in [
        ("starling-timeout", "soon"),
        ("starling-timeout", "0s"),
        ("starling-timeout", "-1s"),
        ("starling-timeout", "25h"),
        ("starling-retries", "many"),
    ] {
        let response = web.call(with_headers(get("/"), &[(name, value)])).await;
        assert_eq!(response.error(), (400, "bad-request"), "{name}: {value}");
        assert!(response.explanation()["detail"].as_str().unwrap().contains(name), "{response:?}");
    }
    assert!(backend.requests().is_empty());
}

#[tokio::test]
async fn request_is_cancelled_at_the_program_when_the_client_disconnects() {
    static RECEIVED: Notify = Notify::const_new();
    let (backend, mut closed) = Backend::reporting(|mut stream| async move {
        if read_head(&mut stream).await.contains("/streaming") {
            let _ = stream.write_all(b"HTTP/1.1 200 OK\r\ntransfer-encoding: chunked\r\n\r\n1\r\nx\r\n").await;
        }
        RECEIVED.notify_one();
        // Returns when the node closes the connection.
        read_head(&mut stream).await;
    })
    .await;
    let (_mesh, _orders, web) = pair(backend.address).await;
    for path in ["/hanging", "/streaming"] {
        let calling = tokio::spawn({
            let listener = web.listener("orders");
            async move {
                let response = send(listener, get(path)).await;
                std::future::pending::<()>().await;
                drop(response);
            }
        });
        RECEIVED.notified().await;
        calling.abort();
        wait_for(path, closed.recv()).await.unwrap();
    }
}
