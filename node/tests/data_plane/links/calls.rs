//! Requests and connections across a link.

use std::sync::atomic::Ordering::Relaxed;

use bytes::Bytes;
use http::{HeaderMap, Response};
use tokio::io::{AsyncReadExt, AsyncWriteExt};

use super::site::{IMPORT, Site, connect, linked};
use crate::data_plane::backend::{Backend, holding_backend, read_head, status_backend};
use crate::data_plane::client::{expect, expect_head, get, post, read_rest, send_bytes, with_headers};
use crate::data_plane::http2;
use crate::data_plane::nodes::{TestMesh, eventually, wait_for};

#[tokio::test]
async fn request_crosses_with_its_body_caller_trace_and_deadline() {
    let backend = Backend::echo_body().await;
    let (_west, east) = linked(1, backend.address, "http").await;

    let traceparent = "00-0123456789abcdef0123456789abcdef-0123456789abcdef-01";
    let headers =
        [("traceparent", traceparent), ("starling-timeout", "50s"), ("starling-source", "ns/default/svc/web")];
    let body: Bytes = (0..=250).cycle().take(3 << 20).collect();
    let response = east.call(with_headers(post("/a?b=c", body.clone()), &headers)).await;
    assert!(response.body == body, "{:?}", response.error());

    let received = backend.last();
    assert_eq!(received.head.uri, "/a?b=c");
    assert_eq!(received.header("starling-source"), Some("ns/default-at-east/svc/web"));
    assert_eq!(received.header("traceparent"), Some(traceparent));
    assert_eq!(received.header("starling-caller-key"), None);
    let millis: u32 = received.header("starling-timeout").unwrap().trim_end_matches("ms").parse().unwrap();
    assert!(millis < 50_000);

    let request = "PUT / HTTP/1.1\r\nhost: a\r\nexpect: 100-continue\r\ncontent-length: 2\r\n\r\n";
    let mut stream = send_bytes(east.host.listener(IMPORT), request).await;
    expect_head(&mut stream, 100).await;
    stream.write_all(b"hi").await.unwrap();
    expect_head(&mut stream, 200).await;
    expect(&mut stream, "hi").await;
}

#[tokio::test]
async fn export_admits_its_callers_to_a_private_instance() {
    let backend = Backend::fixed("orders").await;
    let west = Site::new(1, |host| {
        let private = host.offers("orders", backend.address).with("labels = { 'starling.mesh/private' = 'true' }\n");
        private.may_run("web.blog").with_listener("orders").with("source = 'web.blog'\n")
    })
    .await;
    let east = Site::calling(1).await;
    connect(&west, &east).await;

    assert_eq!(east.call(post("/", "")).await.status, 200);
    assert_eq!(west.host.call(post("/", "")).await.error(), (403, "denied"));
}

#[tokio::test]
async fn grpc_stream_crosses_in_both_directions_with_its_trailers() {
    let backend = http2::h2_backend(|request, mut respond| async move {
        let mut body = request.into_body();
        let mut stream = respond.send_response(Response::new(()), false).unwrap();
        while let Some(Ok(data)) = body.data().await {
            stream.send_data(data, false).unwrap();
        }
        stream.send_trailers(HeaderMap::from_iter([("grpc-status".parse().unwrap(), 5.into())])).unwrap();
    })
    .await;
    let (_west, east) = linked(1, backend.address, "grpc").await;

    let request = with_headers(http2::request("POST", "/shop.Orders/Watch"), &[("content-type", "application/grpc")]);
    let (response, mut stream) = http2::connect(east.host.listener(IMPORT)).await.send_request(request, false).unwrap();
    let mut body = wait_for("the response", response).await.unwrap().into_body();
    for message in ["one", "two"] {
        stream.send_data(message.into(), false).unwrap();
        assert_eq!(wait_for("the echo", body.data()).await.unwrap().unwrap(), message);
    }

    stream.send_data(Bytes::new(), true).unwrap();
    assert_eq!(http2::read(body).await.unwrap().1.unwrap()["grpc-status"], "5");
}

#[tokio::test]
async fn tcp_crosses_with_its_greeting_and_half_close() {
    for protocol in ["tcp", "detect"] {
        let (_west, east) = linked(1, Backend::echo("220 ready\n").await.address, protocol).await;

        let mut stream = send_bytes(east.host.listener(IMPORT), "").await;
        expect(&mut stream, "220 ready\n").await;

        let text = "QUIT now\n".repeat(200_000);
        let (mut reader, mut writer) = stream.split();
        let writing = async {
            writer.write_all(text.as_bytes()).await.unwrap();
            writer.shutdown().await.unwrap();
        };
        assert!(tokio::join!(read_rest(&mut reader), writing).0 == text, "{protocol}");
    }
}

#[tokio::test]
async fn websocket_crosses() {
    let backend = Backend::raw(|mut stream| async move {
        assert!(read_head(&mut stream).await.contains("upgrade: websocket"));
        stream
            .write_all(b"HTTP/1.1 101 Switching\r\nconnection: upgrade\r\nupgrade: websocket\r\n\r\nhi")
            .await
            .unwrap();
        let (mut reader, mut writer) = stream.split();
        let _ = tokio::io::copy(&mut reader, &mut writer).await;
    })
    .await;
    let (_west, east) = linked(1, backend.address, "http").await;

    let request = "GET / HTTP/1.1\r\nhost: a\r\nconnection: upgrade\r\nupgrade: websocket\r\n\r\n";
    let mut stream = send_bytes(east.host.listener(IMPORT), request).await;
    expect_head(&mut stream, 101).await;
    stream.write_all(b" there").await.unwrap();
    expect(&mut stream, "hi there").await;
}

#[tokio::test]
async fn retries_do_not_multiply_and_a_post_runs_once() {
    let (backend, served) = status_backend(503).await;
    let west = Site::new(2, |host| host.offers("orders", backend.address)).await;
    let _second = west.mesh.node("host-2").offers("orders", backend.address).start();
    let east = Site::calling(2).await;
    connect(&west, &east).await;

    assert_eq!(east.call(post("/", "order")).await.error(), (503, ""));
    assert_eq!(served.swap(0, Relaxed), 1);
    assert_eq!(east.call(get("/")).await.error(), (503, ""));
    assert_eq!(served.load(Relaxed), 3);
}

#[tokio::test]
async fn put_and_post_are_not_repeated_after_their_link_is_lost() {
    let (backend, _release, held) = holding_backend().await;
    let (west, east) = linked(2, backend.address, "http").await;

    let mut put = send_bytes(east.host.listener(IMPORT), "PUT / HTTP/1.1\r\nhost: a\r\n\r\n").await;
    let mut post = send_bytes(east.host.listener(IMPORT), "POST / HTTP/1.1\r\nhost: a\r\n\r\n").await;
    eventually("the requests arrive", || held.load(Relaxed) == 2).await;
    west.signed("delete MeshLink east").await;

    assert!(expect_head(&mut put, 504).await.contains("deadline-exceeded"));
    // For gRPC, this is UNAVAILABLE, after which clients reconnect.
    assert!(expect_head(&mut post, 502).await.contains("connection-lost"));
    assert_eq!(held.load(Relaxed), 2);
}

#[tokio::test]
async fn cancellation_reaches_the_program() {
    let (backend, mut requests) = Backend::reporting(|mut stream| async move {
        read_head(&mut stream).await;
        stream
    })
    .await;
    let (_west, east) = linked(1, backend.address, "http").await;

    let (_response, mut stream) =
        http2::connect(east.host.listener(IMPORT)).await.send_request(http2::request("GET", "/"), true).unwrap();
    let mut served = wait_for("the request", requests.recv()).await.unwrap();
    stream.send_reset(h2::Reason::CANCEL);

    assert!(wait_for("the close", served.read_u8()).await.is_err());
}

#[tokio::test]
async fn import_keeps_its_name_after_a_restart_without_the_other_mesh() {
    let (mut west, mut east) = linked(1, Backend::fixed("west").await.address, "http").await;
    let far = west.gateways[0].setup().clone();
    west.gateways.remove(0).stop().await.unwrap();

    let near = east.gateways.remove(0).park().await.resume();
    eventually("the import is known", || near.endpoint_state(IMPORT).as_deref() == Some("unhealthy")).await;
    let response = east.call(post("/", "order")).await;
    assert_eq!(response.error(), (503, "not-served-here"));
    assert!(response.explanation()["detail"].as_str().unwrap().starts_with("link west"));

    let _far = TestMesh::restart(&far);
    east.host.wait_for_endpoints(IMPORT, 1).await;
    assert_eq!(east.call(get("/")).await.body, "west");
}

#[tokio::test]
async fn link_carries_more_connections_than_one_session_has_streams() {
    let (_west, east) = linked(1, Backend::echo("hi").await.address, "tcp").await;

    let mut streams = Vec::new();
    for _ in 0..1_100 {
        let mut stream = send_bytes(east.host.listener(IMPORT), "").await;
        expect(&mut stream, "hi").await;
        streams.push(stream);
    }

    streams[0].write_all(b"still open").await.unwrap();
    expect(&mut streams[0], "still open").await;
}
