//! Protocol upgrades of HTTP, mainly `WebSocket`.

use bytes::Bytes;
use http::{Request, Version};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;

use super::backend::{Backend, read_head};
use super::client::{exchange, expect_head, read_rest, send_bytes};
use super::http2::{connect, fetch, h2_backend, request};
use super::nodes::{TestNode, pair, pair_with_protocol, wait_for};

const KEY: &str = "dGhlIHNhbXBsZSBub25jZQ==";
const ACCEPT: &str = "s3pPLMBiTxaQ9kYGzzhZRbK+xOo=";

/// Echoes all bytes until the client closes.
async fn http1_service() -> Backend {
    Backend::raw(|mut stream| async move {
        accept_upgrade(&mut stream).await;
        stream.write_all(b"welcome ").await.unwrap();
        let (mut reader, mut writer) = stream.split();
        tokio::io::copy(&mut reader, &mut writer).await.unwrap();
    })
    .await
}

/// Reads a request for a `WebSocket` and accepts it.
async fn accept_upgrade(stream: &mut TcpStream) {
    let head = read_head(stream).await;
    assert!(head.contains("connection: upgrade\r\n") && head.contains("upgrade: websocket\r\n"), "{head}");
    let accept = accept(head.lines().find_map(|line| line.strip_prefix("sec-websocket-key: ")).unwrap());
    let response = format!(
        "HTTP/1.1 101 Switching Protocols\r\nConnection: Upgrade\r\nUpgrade: websocket\r\n\
         Sec-WebSocket-Accept: {accept}\r\nSec-WebSocket-Protocol: chat\r\n\r\n"
    );
    stream.write_all(response.as_bytes()).await.unwrap();
}

fn accept(key: &str) -> String {
    use base64::Engine;
    let text = format!("{key}258EAFA5-E914-47DA-95CA-C5AB0DC85B11");
    let digest = aws_lc_rs::digest::digest(&aws_lc_rs::digest::SHA1_FOR_LEGACY_USE_ONLY, text.as_bytes());
    base64::engine::general_purpose::STANDARD.encode(digest)
}

async fn http2_service() -> Backend {
    h2_backend(|request: Request<h2::RecvStream>, mut respond| async move {
        assert_eq!(request.extensions().get::<h2::ext::Protocol>().unwrap().as_str(), "websocket");
        assert!(!request.headers().contains_key("sec-websocket-key"));
        let mut body = request.into_body();
        let mut stream = respond.send_response(http::Response::new(()), false).unwrap();
        stream.send_data(Bytes::from_static(b"welcome "), false).unwrap();
        while let Some(Ok(data)) = body.data().await {
            body.flow_control().release_capacity(data.len()).unwrap();
            stream.send_data(data, false).unwrap();
        }
        stream.send_data(Bytes::new(), true).unwrap();
    })
    .await
}

async fn over_http1(web: &TestNode) {
    let request = format!(
        "GET /room?a=b HTTP/1.1\r\nHost: orders.mesh\r\nConnection: keep-alive, Upgrade\r\nUpgrade: WebSocket\r\n\
         Sec-WebSocket-Key: {KEY}\r\nSec-WebSocket-Version: 13\r\n\r\n"
    );
    let mut stream = send_bytes(web.listener("orders"), request).await;
    let head = expect_head(&mut stream, 101).await;
    assert!(head.contains("connection: upgrade\r\nupgrade: websocket\r\n"), "{head}");
    assert!(head.contains(&format!("sec-websocket-accept: {ACCEPT}\r\n")), "{head}");
    for text in ["hello", "again"] {
        stream.write_all(text.as_bytes()).await.unwrap();
    }
    stream.shutdown().await.unwrap();
    assert_eq!(read_rest(&mut stream).await, "welcome helloagain");
}

/// Opens a WebSocket on a stream of HTTP/2 (RFC 8441).
async fn open(web: &TestNode) -> (http::Response<h2::RecvStream>, h2::SendStream<Bytes>) {
    let mut sender = connect(web.listener("orders")).await;
    let connected = async {
        while !sender.is_extended_connect_protocol_enabled() {
            tokio::task::yield_now().await;
        }
    };
    wait_for("the setting for extended CONNECT", connected).await;
    let mut request =
        Request::builder().method("CONNECT").uri("http://orders.mesh/room").version(Version::HTTP_2).body(()).unwrap();
    request.headers_mut().insert("sec-websocket-version", "13".parse().unwrap());
    request.extensions_mut().insert(h2::ext::Protocol::from_static("websocket"));
    let (response, stream) = sender.send_request(request, false).unwrap();
    let response = wait_for("the upgrade", response).await.unwrap();
    assert_eq!(response.status(), 200, "{:?}", response.headers());
    assert!(!response.headers().contains_key("sec-websocket-accept"));
    (response, stream)
}

async fn over_http2(web: &TestNode) {
    let (response, mut stream) = open(web).await;
    stream.send_data(Bytes::from_static(b"hello"), true).unwrap();
    let (all, _) = wait_for("EOF", super::http2::read(response.into_body())).await.unwrap();
    assert_eq!(all, b"welcome hello");
}

#[tokio::test]
async fn websocket_opens_between_all_http_versions() {
    for (backend, protocol) in [(http1_service().await, "http"), (http2_service().await, "http2")] {
        let (_mesh, _orders, web) = pair_with_protocol(backend.address, protocol).await;
        over_http1(&web).await;
        over_http2(&web).await;
    }
}

#[tokio::test]
async fn declined_upgrade_returns_a_normal_response() {
    let backend = Backend::fixed("no").await;
    let (_mesh, _orders, web) = pair(backend.address).await;
    let request = "GET / HTTP/1.1\r\nHost: orders.mesh\r\nConnection: Upgrade, close\r\nUpgrade: websocket\r\n\r\n";
    let all = exchange(web.listener("orders"), request).await;
    assert!(all.starts_with("HTTP/1.1 200 ") && all.ends_with("\r\n\r\nno"), "{all}");
}

#[tokio::test]
async fn reset_websocket_over_http2_is_cancelled() {
    let backend = Backend::raw(|mut stream| async move {
        accept_upgrade(&mut stream).await;
        stream.read_u8().await.unwrap();
        stream.set_zero_linger().unwrap();
    })
    .await;
    let (_mesh, _orders, web) = pair(backend.address).await;
    let (response, mut stream) = open(&web).await;
    stream.send_data(Bytes::from_static(b"x"), false).unwrap();
    let broken = wait_for("EOF", super::http2::read(response.into_body())).await.unwrap_err();
    assert_eq!(broken.reason(), Some(h2::Reason::CANCEL));
}

#[tokio::test]
async fn one_protocol_of_an_upgrade_list_reaches_the_program() {
    let backend = Backend::fixed("declined").await;
    let (_mesh, _orders, web) = pair(backend.address).await;
    for (offers, expected) in [
        ("websocket,websocket", Some("websocket")),
        ("chat\r\nupgrade: WebSocket", Some("websocket")),
        ("chat/2, chat/1", Some("chat/2")),
        ("h2c, chat\r\nhttp2-settings: AA", Some("chat")),
        ("h2c, H2C\r\nhttp2-settings: AA", None),
    ] {
        let request = format!("GET / HTTP/1.1\r\nhost: a\r\nconnection: upgrade\r\nupgrade: {offers}\r\n\r\n");
        expect_head(&mut send_bytes(web.listener("orders"), request).await, 200).await;
        assert_eq!(backend.last().header("upgrade"), expected, "{offers}");
    }
}

#[tokio::test]
async fn status_426_names_its_protocols_to_http1_clients() {
    let response =
        "HTTP/1.1 426 No\r\nConnection: Upgrade, close\r\nUpgrade: websocket, chat\r\nContent-Length: 0\r\n\r\n";
    let (_mesh, _orders, web) = pair(Backend::replies(response).await.address).await;

    let head =
        expect_head(&mut send_bytes(web.listener("orders"), "GET / HTTP/1.1\r\nhost: a\r\n\r\n").await, 426).await;
    assert!(head.contains("upgrade: websocket, chat\r\n") && head.contains("connection: upgrade\r\n"), "{head}");

    let response = fetch(&mut connect(web.listener("orders")).await, request("GET", "/")).await;
    assert_eq!(response.status(), 426);
}

/// An HTTP/2 server without extended CONNECT. It passes HTTP/1.1 clients to `http1`, or else disconnects them.
async fn plain_http2_service(http1: Option<std::net::SocketAddr>) -> Backend {
    Backend::raw(move |mut stream| async move {
        let mut first = [0];
        let _ = stream.peek(&mut first).await;

        if let (b"G", Some(http1)) = (&first, http1) {
            let _ = tokio::io::copy_bidirectional(&mut stream, &mut send_bytes(http1, "").await).await;
        } else if let Ok(mut connection) = h2::server::handshake(stream).await {
            while connection.accept().await.is_some() {}
        }
    })
    .await
}

#[tokio::test]
async fn websocket_falls_back_to_http1_without_extended_connect() {
    let backend = plain_http2_service(Some(http1_service().await.address)).await;
    let (_mesh, _orders, web) = pair_with_protocol(backend.address, "http2").await;

    over_http1(&web).await;
    over_http2(&web).await;
}

#[tokio::test]
async fn upgrade_that_no_http_version_supports_is_an_error_of_the_client() {
    let (_mesh, _orders, web) = pair_with_protocol(plain_http2_service(None).await.address, "http2").await;

    let request = "GET / HTTP/1.1\r\nhost: a\r\nconnection: upgrade\r\nupgrade: websocket\r\n\r\n";
    expect_head(&mut send_bytes(web.listener("orders"), request).await, 400).await;
    assert_eq!(web.metric("starling_retries_total", &[]), 0);
}
