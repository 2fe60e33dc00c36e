//! Retries of failed requests at another endpoint, also with large bodies.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use bytes::Bytes;
use http::{Method, Response, StatusCode};
use tokio::io::{AsyncReadExt, AsyncWriteExt};

use super::backend::{Backend, closed_port, full, read_head, status_backend};
use super::bodies::channel_body;
use super::client::{get, post, send, with_headers};
use super::http2::{connect, h2_backend, read, request};
use super::nodes::{TestNode, pair, trio, wait_for};

/// Reads each request and closes the connection. The counter has the number of requests so far.
async fn closing_backend() -> (Backend, Arc<AtomicUsize>) {
    let read = Arc::new(AtomicUsize::new(0));
    let count = Arc::clone(&read);
    let backend = Backend::raw(move |mut stream| {
        let count = Arc::clone(&count);
        async move {
            let head = read_head(&mut stream).await;
            if head.contains("content-length: 4\r\n") {
                stream.read_exact(&mut [0; 4]).await.unwrap();
            }
            if !head.is_empty() {
                count.fetch_add(1, Ordering::Relaxed);
            }
        }
    })
    .await;
    (backend, read)
}

#[tokio::test]
async fn every_request_succeeds_with_one_of_two_programs_down() {
    let up = Backend::fixed("up").await;
    let (_mesh, [_one, _two, web]) = trio([closed_port(), up.address], "", "").await;
    for n in 0..40 {
        let request = if n % 2 == 0 { get("/") } else { post("/", "order") };
        let response = web.call(request).await;
        assert_eq!((response.status.as_u16(), &response.body[..]), (200, &b"up"[..]), "request {n}: {response:?}");
    }
    assert_eq!(up.requests().len(), 40);
    assert!(web.metric("starling_retries_total", &["dst=\"orders\""]) > 0);
}

#[tokio::test]
async fn put_and_delete_that_a_program_has_read_run_nowhere_else() {
    let (first, read_by_first) = closing_backend().await;
    let (second, read_by_second) = closing_backend().await;
    let (_mesh, [_one, _two, web]) = trio([first.address, second.address], "", "").await;

    for (count, method) in (1..).zip([Method::PUT, Method::DELETE]) {
        let mut request = post("/", "four");
        *request.method_mut() = method;

        assert_eq!(web.call(request).await.error(), (502, "upstream-reset"));
        assert_eq!(read_by_first.load(Ordering::Relaxed) + read_by_second.load(Ordering::Relaxed), count);
    }
}

#[tokio::test]
async fn post_is_not_retried_after_send() {
    let (broken, read) = closing_backend().await;
    let up = Backend::fixed("up").await;
    let (_mesh, [_one, _two, web]) = trio([broken.address, up.address], "", "").await;
    let mut failed = 0;
    for n in 0..20 {
        let response = web.call(post("/", "four")).await;
        match response.status.as_u16() {
            200 => {}
            502 => {
                assert_eq!(response.error(), (502, "upstream-reset"), "request {n}");
                failed += 1;
            }
            other => panic!("request {n}: {other}"),
        }
    }
    // Exactly one of the two programs has read each request.
    assert!(failed > 0, "no request reached the broken program");
    assert_eq!((read.load(Ordering::Relaxed), up.requests().len()), (failed, 20 - failed));
}

#[tokio::test]
async fn get_is_retried_after_a_reset() {
    let (broken, read) = closing_backend().await;
    let up = Backend::fixed("up").await;
    let (_mesh, [_one, _two, web]) = trio([broken.address, up.address], "", "").await;
    for n in 0..20 {
        assert_eq!(web.call(get("/")).await.status, 200, "request {n}");
    }
    assert!(read.load(Ordering::Relaxed) > 0 && up.requests().len() == 20);
}

#[tokio::test]
async fn header_disables_retries() {
    let up = Backend::fixed("up").await;
    let (_mesh, [_one, _two, web]) = trio([closed_port(), up.address], "", "").await;
    let mut failed = 0;
    for _ in 0..20 {
        let response = web.call(with_headers(get("/"), &[("starling-retries", "0")])).await;
        if response.status != 200 {
            assert_eq!(response.error(), (503, "upstream-connect"));
            failed += 1;
        }
    }
    assert!(failed > 0);
    assert_eq!(web.metric("starling_retries_total", &[]), 0);
}

#[tokio::test]
async fn body_above_the_retry_buffer_arrives_complete_or_fails() {
    let up = Backend::http(|request| Response::new(full(request.body.len().to_string()))).await;
    let (_mesh, [_one, _two, web]) = trio([closed_port(), up.address], "", "").await;
    let (mut complete, mut refused) = (0, 0);
    for _ in 0..10 {
        let response = web.call(post("/", vec![7; 1 << 20])).await;
        if response.status == 200 {
            assert_eq!(response.body, (1 << 20).to_string());
            complete += 1;
        } else {
            assert_eq!(response.error(), (503, "upstream-connect"));
            refused += 1;
        }
    }
    assert!(complete > 0, "{refused} refused");
}

#[tokio::test]
async fn idle_connection_closed_by_the_server_loses_no_request() {
    // Closes after one response, without `connection: close`.
    let backend = Backend::replies("HTTP/1.1 200 OK\r\ncontent-length: 2\r\n\r\nok").await;
    let (_mesh, _orders, web) = pair(backend.address).await;
    for n in 0..30 {
        assert_eq!(web.call(get("/")).await.status, 200, "request {n}");
    }
}

/// Responds once on each connection, and closes it unannounced when the next request arrives.
async fn closes_at_second_request(status: u16) -> Backend {
    Backend::raw(move |mut stream| async move {
        read_head(&mut stream).await;
        let _ = stream.write_all(format!("HTTP/1.1 {status} Once\r\ncontent-length: 0\r\n\r\n").as_bytes()).await;
        read_head(&mut stream).await;
    })
    .await
}

#[tokio::test]
async fn get_is_retried_at_the_only_endpoint_if_a_pooled_connection_closes() {
    let (_mesh, _orders, web) = pair(closes_at_second_request(200).await.address).await;
    for _ in 0..3 {
        assert_eq!(web.call(get("/")).await.error(), (200, ""));
    }
}

#[tokio::test]
async fn connection_is_not_reused_after_413() {
    let (_mesh, _orders, web) = pair(closes_at_second_request(413).await.address).await;
    assert_eq!(web.call(post("/", "too large")).await.error(), (413, ""));
    assert_eq!(web.call(with_headers(get("/"), &[("starling-retries", "0")])).await.error(), (413, ""));
}

/// The number of failures among 20 requests.
async fn failures(web: &TestNode, method: &str) -> usize {
    let mut failed = 0;
    for _ in 0..20 {
        let request = if method == "GET" { get("/") } else { post("/", "order") };
        let response = web.call(request).await;
        assert_eq!(response.header("starling-error"), None, "the error comes from the program: {response:?}");
        failed += usize::from(response.status != StatusCode::OK);
    }
    failed
}

#[tokio::test]
async fn failed_request_is_retried_if_method_service_and_caller_allow_it() {
    let never = "[[route]]\nservice = \"orders\"\nretries = 0\n";
    for (kind, status, method, service, caller, is_retried) in [
        ("a GET", 503, "GET", "", "", true),
        ("a POST may have been processed", 503, "POST", "", "", false),
        ("the service allows to repeat a POST", 503, "POST", "[service.route]\nrepeatable = true\n", "", true),
        (
            "the route of the caller overrides that of the service",
            503,
            "GET",
            "[service.route]\nretries = 2\n",
            never,
            false,
        ),
        ("the service names other statuses", 503, "GET", "[service.route]\nretry_on = [429]\n", "", false),
        ("500 is not retried by default", 500, "GET", "", "", false),
        ("the service names 500", 500, "GET", "[service.route]\nretry_on = [500]\n", "", true),
    ] {
        let ((failing, served), up) = (status_backend(status).await, Backend::fixed("up").await);
        let (_mesh, [_one, _two, web]) = trio([failing.address, up.address], service, caller).await;
        let (failed, served) = (failures(&web, method).await, served.load(Ordering::Relaxed));
        assert!(served > 0 && failed == if is_retried { 0 } else { served }, "{kind}: {failed} of {served}");
        assert_eq!(web.metric("starling_retries_total", &["dst=\"orders\""]) > 0, is_retried, "{kind}");
    }
}

#[tokio::test]
async fn only_endpoint_is_retried_after_503() {
    static REQUESTS: AtomicUsize = AtomicUsize::new(0);
    let backend = Backend::http(|_| {
        let status = if REQUESTS.fetch_add(1, Ordering::Relaxed) == 0 { 503 } else { 200 };
        Response::builder().status(status).body(full("done")).unwrap()
    })
    .await;
    let (_mesh, _orders, web) = pair(backend.address).await;
    assert_eq!(web.call(get("/")).await.status, 200);
    assert_eq!(REQUESTS.load(Ordering::Relaxed), 2);
}

/// Sizes below and above the flow control window between nodes.
const SIZES: [usize; 3] = [65_537, 300_000, 3_000_000];

#[tokio::test]
async fn large_upload_is_retried_at_the_running_program() {
    let up = Backend::fixed("ok").await;
    for size in SIZES {
        let (_mesh, [_stopped, _serving, web]) = trio([closed_port(), up.address], "", "").await;
        for n in 0..8 {
            let response = web.call(post("/", vec![b'x'; size])).await;
            assert_eq!(response.status, 200, "upload {n} of {size} bytes: {response:?}");
            assert_eq!(up.last().body.len(), size);
        }
        assert!(web.metric("starling_retries_total", &["dst=\"orders\""]) > 0);
    }
}

#[tokio::test]
async fn slow_chunked_upload_is_retried_at_the_running_program() {
    const CHUNKS: usize = 10;
    let up = Backend::fixed("ok").await;
    let (_mesh, [_stopped, _serving, web]) = trio([closed_port(), up.address], "", "").await;
    for _ in 0..8 {
        let (chunks, body) = channel_body();
        let request = http::Request::post("/").header("host", "orders.mesh").body(body).unwrap();
        let sending = async {
            for _ in 0..CHUNKS {
                chunks.send(Bytes::from(vec![b'x'; 32 << 10])).await.unwrap();
            }
            drop(chunks);
        };
        let ((), response) =
            wait_for("the response", async { tokio::join!(sending, send(web.listener("orders"), request)) }).await;
        assert_eq!(response.unwrap().status(), 200);
        assert_eq!(up.last().body.len(), CHUNKS * (32 << 10));
    }
}

#[tokio::test]
async fn large_grpc_message_is_retried_at_the_running_program() {
    let up = h2_backend(|request, mut respond| async move {
        let Ok((body, _)) = read(request.into_body()).await else { return };
        let mut stream = respond.send_response(Response::new(()), false).unwrap();
        stream.send_data(body.len().to_string().into(), true).unwrap();
    })
    .await;
    let grpc = "protocol = \"grpc\"\n";
    let (_mesh, [_stopped, _serving, web]) = trio([closed_port(), up.address], grpc, "").await;
    let mut sender = connect(web.listener("orders")).await;
    for size in SIZES {
        for _ in 0..8 {
            let mut request = request("POST", "/orders.Orders/Add");
            request.headers_mut().insert("content-type", "application/grpc".parse().unwrap());
            let (response, mut stream) = sender.send_request(request, false).unwrap();
            stream.reserve_capacity(size);
            stream.send_data(vec![b'x'; size].into(), true).unwrap();
            let response = wait_for("the response", response).await.unwrap();
            assert_eq!(response.headers().get("starling-error"), None, "{size}");
            assert_eq!(wait_for("the body", read(response.into_body())).await.unwrap().0, size.to_string().as_bytes());
        }
    }
}
