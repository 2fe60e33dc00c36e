//! gRPC: streaming, deadlines, cancellation, and errors as gRPC status codes.

use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use bytes::Bytes;
use h2::client::{ResponseFuture, SendRequest};
use h2::{Reason, RecvStream, SendStream};
use http::{HeaderMap, HeaderName, Request, Response};
use tokio::sync::Semaphore;

use super::backend::{Backend, closed_port};
use super::http2::{connect, h2_backend, read, request};
use super::nodes::{TestMesh, eventually, pair_with, pair_with_protocol, wait_for};

fn begin(sender: &mut SendRequest<Bytes>, extra: &[(&'static str, &str)]) -> (ResponseFuture, SendStream<Bytes>) {
    let mut request: Request<()> = request("POST", "/shop.Orders/Buy");
    let headers = request.headers_mut();
    headers.insert("content-type", "application/grpc".parse().unwrap());
    headers.insert("te", "trailers".parse().unwrap());
    for (name, value) in extra {
        headers.insert(*name, value.parse().unwrap());
    }
    sender.send_request(request, false).unwrap()
}

/// Sends one message and returns the response once its headers have arrived.
pub(crate) async fn buy(sender: &mut SendRequest<Bytes>, headers: &[(&'static str, &str)]) -> Response<RecvStream> {
    let (response, mut stream) = begin(sender, headers);
    // The service may have reset the stream already.
    let _ = stream.send_data(message("x"), true);
    wait_for("a response", response).await.unwrap()
}

/// A message with gRPC framing.
fn message(text: &str) -> Bytes {
    let len = u32::try_from(text.len()).unwrap().to_be_bytes();
    [&[0][..], &len, text.as_bytes()].concat().into()
}

fn trailers(status: &str) -> HeaderMap {
    HeaderMap::from_iter([(HeaderName::from_static("grpc-status"), status.parse().unwrap())])
}

fn grpc() -> Response<()> {
    Response::builder().header("content-type", "application/grpc").body(()).unwrap()
}

#[tokio::test]
async fn messages_stream_in_both_directions_before_the_status() {
    let backend = h2_backend(|request, mut respond| async move {
        assert_eq!(request.headers()["te"], "trailers");
        let mut body = request.into_body();
        let mut stream = respond.send_response(grpc(), false).unwrap();
        while let Some(Ok(data)) = body.data().await {
            body.flow_control().release_capacity(data.len()).unwrap();
            stream.send_data(data, false).unwrap();
        }
        stream.send_trailers(trailers("0")).unwrap();
    })
    .await;
    let (_mesh, _orders, web) = pair_with_protocol(backend.address, "grpc").await;
    let mut sender = connect(web.listener("orders")).await;
    let (response, mut stream) = begin(&mut sender, &[]);
    let mut body = wait_for("the head, before any message", response).await.unwrap().into_body();
    for text in ["one", "two", "three"] {
        stream.send_data(message(text), false).unwrap();
        assert_eq!(wait_for(text, body.data()).await.unwrap().unwrap(), message(text));
    }
    stream.send_data(Bytes::new(), true).unwrap();
    let (rest, trailers) = wait_for("EOF", read(body)).await.unwrap();
    assert!(rest.is_empty() && trailers.unwrap()["grpc-status"] == "0");
}

#[tokio::test]
async fn unread_small_messages_do_not_close_the_shared_connection() {
    static READS: Semaphore = Semaphore::const_new(0);
    let backend = h2_backend(|request, mut respond| async move {
        if request.method() == "POST" {
            drop(READS.acquire().await);
        }
        let Ok((all, _)) = read(request.into_body()).await else { return };
        respond.send_response(Response::builder().header("x-read", all.len()).body(()).unwrap(), true).unwrap();
    })
    .await;
    let (_mesh, _orders, web) = pair_with_protocol(backend.address, "grpc").await;
    let mut sender = connect(web.listener("orders")).await;
    let (response, mut stream) = begin(&mut sender, &[]);
    let small = Bytes::from_static(&[7; 80]);
    let (mut sent, mut idle_rounds) = (0, 0);
    // Send until the window stays closed. Other requests on the connection must succeed meanwhile.
    while idle_rounds < 20 {
        idle_rounds += 1;
        stream.reserve_capacity(small.len());
        while stream.capacity() >= small.len() {
            stream.send_data(small.clone(), false).unwrap();
            stream.reserve_capacity(small.len());
            (sent, idle_rounds) = (sent + small.len(), 0);
        }
        let (other, _) = sender.send_request(request("GET", "/"), true).unwrap();
        assert_eq!(wait_for("a response", other).await.unwrap().status(), 200);
    }
    READS.add_permits(1);
    stream.send_data(Bytes::new(), true).unwrap();
    let response = wait_for("the response", response).await.unwrap();
    assert_eq!(response.headers()["x-read"], sent.to_string());
}

#[tokio::test]
async fn mesh_error_is_a_grpc_status() {
    let mesh = TestMesh::new();
    let _orders = mesh.node("orders-1").offers_protocol("orders", closed_port(), "grpc").start();
    let web = mesh.node("web-1").with_listener("orders").with_listener("nobody").start();
    web.wait_for_endpoints("orders", 1).await;
    for (service, error) in [("orders", "upstream-connect"), ("nobody", "no-such-service")] {
        let response = buy(&mut connect(web.listener(service)).await, &[]).await;
        assert_eq!(response.status(), 200);
        assert_eq!(response.headers()["starling-error"], error);
        assert_eq!(response.headers()["grpc-status"], "14");
        assert!(response.headers()["grpc-message"].to_str().unwrap().starts_with(error));
    }
}

#[tokio::test]
async fn deadline_cancels_the_call_at_client_and_service() {
    static CALLS: AtomicUsize = AtomicUsize::new(0);
    static RESETS: AtomicUsize = AtomicUsize::new(0);
    let backend = h2_backend(|_, mut respond| async move {
        CALLS.fetch_add(1, Ordering::Relaxed);
        let _ = std::future::poll_fn(|cx| respond.poll_reset(cx)).await;
        RESETS.fetch_add(1, Ordering::Relaxed);
    })
    .await;
    let (_mesh, _orders, web) = pair_with_protocol(backend.address, "grpc").await;
    let mut sender = connect(web.listener("orders")).await;

    // On a busy machine, a deadline can expire before the call is sent.
    for millis in [200, 2_000, 10_000] {
        let started = Instant::now();
        let response = buy(&mut sender, &[("grpc-timeout", &format!("{millis}m"))]).await;
        if response.headers()["starling-error"] == "connect-timeout" {
            continue;
        }

        assert_eq!(response.status(), 200);
        assert_eq!(response.headers()["grpc-status"], "4");
        assert_eq!(response.headers()["starling-error"], "deadline-exceeded");
        // The deadline between nodes is rounded down to milliseconds.
        assert!(started.elapsed() >= Duration::from_millis(millis - 1));
        if CALLS.load(Ordering::Relaxed) > 0 {
            break;
        }
    }
    eventually("the service gets a reset", || RESETS.load(Ordering::Relaxed) > 0).await;
}

#[tokio::test]
async fn interrupted_call_ends_with_a_status() {
    let backend = h2_backend(|_, mut respond| async move {
        let mut stream = respond.send_response(grpc(), false).unwrap();
        stream.send_data(message("one"), false).unwrap();
        // Let the message go out before the reset.
        tokio::task::yield_now().await;
        stream.send_reset(Reason::INTERNAL_ERROR);
    })
    .await;
    let (_mesh, _orders, web) = pair_with_protocol(backend.address, "grpc").await;
    let response = buy(&mut connect(web.listener("orders")).await, &[]).await;
    let headers = if response.headers().contains_key("grpc-status") {
        response.headers().clone()
    } else {
        wait_for("the end of the body", read(response.into_body())).await.unwrap().1.unwrap()
    };
    assert_eq!(headers["grpc-status"], "13");
    assert_eq!(headers["starling-error"], "upstream-reset");
    eventually("the error is counted", || web.metric("starling_errors_total", &["upstream-reset"]) == 1).await;
}

#[tokio::test]
async fn reset_by_the_service_maps_to_a_grpc_status() {
    let backend = h2_backend(|request, mut respond| async move {
        let reason: u32 = request.headers()["x-reason"].to_str().unwrap().parse().unwrap();
        respond.send_reset(reason.into());
    })
    .await;
    let (_mesh, _orders, web) = pair_with_protocol(backend.address, "grpc").await;
    let mut sender = connect(web.listener("orders")).await;
    for (reason, status) in [
        (Reason::CANCEL, "1"),
        (Reason::INTERNAL_ERROR, "13"),
        (Reason::ENHANCE_YOUR_CALM, "8"),
        (Reason::NO_ERROR, "13"),
    ] {
        let response = buy(&mut sender, &[("x-reason", &u32::from(reason).to_string())]).await;
        assert_eq!(response.headers()["grpc-status"], status, "{reason:?}");
    }
}

#[tokio::test]
async fn call_without_a_deadline_does_not_time_out() {
    static GO: Semaphore = Semaphore::const_new(0);
    let backend = h2_backend(|request, mut respond| async move {
        // A deadline would appear in this header.
        assert_eq!(request.headers().get("grpc-timeout"), None);
        drop(GO.acquire().await);
        let mut stream = respond.send_response(grpc(), false).unwrap();
        stream.send_trailers(trailers("0")).unwrap();
    })
    .await;
    let (_mesh, orders, web) =
        pair_with(backend.address, "protocol = \"grpc\"\n", "[defaults]\ntry_timeout = \"20ms\"\n").await;
    let mut sender = connect(web.listener("orders")).await;
    let (response, mut stream) = begin(&mut sender, &[]);
    stream.send_data(message("x"), true).unwrap();
    orders.wait_for_probes(2).await;
    GO.add_permits(1);
    let response = wait_for("the response", response).await.unwrap();
    assert_eq!(
        wait_for("the end of the body", read(response.into_body())).await.unwrap().1.unwrap()["grpc-status"],
        "0"
    );
    let timeout = web.source.why(&"orders".parse().unwrap()).unwrap().settings.remove(0);
    assert_eq!((timeout.setting.as_str(), timeout.value.as_str()), ("timeout", "off"));
}

#[tokio::test]
async fn error_status_in_trailers_counts_as_a_failure() {
    let backend = h2_backend(|_, mut respond| async move {
        let mut stream = respond.send_response(grpc(), false).unwrap();
        stream.send_data(message("one"), false).unwrap();
        stream.send_trailers(trailers("14")).unwrap();
    })
    .await;
    let (_mesh, _orders, web) = pair_with_protocol(backend.address, "grpc").await;
    let mut sender = connect(web.listener("orders")).await;
    for _ in 0..5 {
        let response = buy(&mut sender, &[]).await;
        wait_for("the end of the body", read(response.into_body())).await.unwrap();
    }
    let why = || web.source.endpoints(&"orders".parse().unwrap()).unwrap()[0].why.clone();
    eventually("all five failed", || why().contains("failed 5 times in a row")).await;
}

#[tokio::test]
async fn call_reaches_a_service_declared_as_http_in_the_version_that_it_speaks() {
    let only_http2 = h2_backend(|_, mut respond| async move {
        respond.send_response(grpc(), false).unwrap().send_trailers(trailers("0")).unwrap();
    })
    .await;
    let only_http1 = Backend::replies("HTTP/1.1 200 OK\r\ncontent-length: 0\r\n\r\n").await;

    for backend in [only_http2.address, only_http1.address] {
        let (_mesh, _orders, web) = pair_with_protocol(backend, "http").await;
        let response = buy(&mut connect(web.listener("orders")).await, &[]).await;

        assert_eq!(response.headers().get("starling-error"), None);
    }
}
