//! Protocol detection in tunnels and at an ingress with one service: what stays TCP, and what never does.

use std::net::SocketAddr;

use starling_connection::edge::{EdgeClient, EdgeProtocol, EdgeServer};
use starling_proto::mesh::v1;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::sync::mpsc::{self, UnboundedReceiver};

use super::backend::{Backend, read_head};
use super::client::{expect, expect_head, get, read_rest, send_bytes, try_exchange};
use super::edge::certificate;
use super::nodes::{SHORT_TIMEOUTS, TestNode, pair_with, wait_for};
use super::peers::{header, peer, send_stream};
use super::quotas::{apply, monthly, results};

const INGRESS: &str = "[[ingress]]\naddress = '<ip>:8000'\nservice = 'orders'\n";
const DETECT: &str = "protocol = 'detect'\n";
const FORGED: &str = "host: a\r\nstarling-source: forged\r\nconnection: close\r\n\r\n";

fn ingress(node: &TestNode) -> SocketAddr {
    SocketAddr::new(node.setup().ip, 8000)
}

/// A connection through the ingress, and one through the HTTP proxy.
async fn tunnels(node: &TestNode) -> [TcpStream; 2] {
    let mut connect = send_bytes(node.proxy(), "CONNECT orders.mesh:80 HTTP/1.1\r\nhost: orders.mesh\r\n\r\n").await;
    expect_head(&mut connect, 200).await;
    [send_bytes(ingress(node), "").await, connect]
}

/// A server that accepts any request head, and responds with it.
async fn lenient_server() -> Backend {
    Backend::raw(|mut stream| async move {
        let head = read_head(&mut stream).await;
        if !head.is_empty() {
            let response =
                format!("HTTP/1.1 200 OK\r\nconnection: close\r\ncontent-length: {}\r\n\r\n{head}", head.len());
            let _ = stream.write_all(response.as_bytes()).await;
        }
    })
    .await
}

/// Relays to a server, and reports each connection as soon as it is accepted.
async fn watched(server: SocketAddr) -> (SocketAddr, UnboundedReceiver<()>) {
    let (sender, accepted) = mpsc::unbounded_channel();
    let relay = Backend::raw(move |mut stream| {
        let _ = sender.send(());
        async move {
            let _ = tokio::io::copy_bidirectional(&mut stream, &mut send_bytes(server, "").await).await;
        }
    });
    (relay.await.address, accepted)
}

#[tokio::test]
async fn tls_passes_through_to_an_http_port() {
    let files = tempfile::tempdir().unwrap();
    let pem = certificate(&files, "shop", &["shop.example"]);
    let client = EdgeClient::load("shop.example", Some(&pem.0), EdgeProtocol::Http).unwrap();
    let server = EdgeServer::load(&[pem], EdgeProtocol::Http).unwrap();
    let backend = Backend::raw(move |stream| {
        let server = server.clone();
        async move {
            if let Ok(mut stream) = server.accept(stream).await {
                stream.write_all(b"secret").await.unwrap();
                stream.shutdown().await.unwrap();
            }
        }
    });
    let (_mesh, _orders, web) = pair_with(backend.await.address, "", INGRESS).await;

    for tunnel in tunnels(&web).await {
        assert_eq!(read_rest(&mut client.connect(tunnel).await.unwrap()).await, "secret");
    }
}

#[tokio::test]
async fn server_that_speaks_first_works_with_the_default_protocol() {
    let (_mesh, _orders, web) = pair_with(Backend::echo("220 ready\r\n").await.address, "", INGRESS).await;

    for mut tunnel in tunnels(&web).await {
        expect(&mut tunnel, "220 ready\r\n").await;
        tunnel.write_all(b"QUIT\r\n").await.unwrap();
        expect(&mut tunnel, "QUIT\r\n").await;
    }
}

#[tokio::test]
async fn ingress_never_relays_slow_or_malformed_http() {
    for protocol in ["", DETECT] {
        let (_mesh, _orders, web) =
            pair_with(lenient_server().await.address, protocol, &[INGRESS, SHORT_TIMEOUTS].concat()).await;

        for line in [
            "\r\nGET / HTTP/1.1",
            " GET / HTTP/1.1",
            "get / HTTP/1.1",
            "GET\t/\tHTTP/1.1",
            "GET /",
            "GET http://a/ HTTP/1.1",
        ] {
            let response = try_exchange(ingress(&web), format!("{line}\r\n{FORGED}")).await;
            assert!(response.starts_with("HTTP/1.1 ") && !response.contains("forged"), "{line:?}: {response}");
        }

        expect_head(&mut send_bytes(ingress(&web), "GE").await, 400).await;
        assert_eq!(web.metric("starling_bad_requests_total", &["slow-head"]), 1);
    }
}

#[tokio::test]
async fn unusual_request_line_reaches_a_detect_service_unless_it_forges_its_caller() {
    let (_mesh, _orders, web) = pair_with(lenient_server().await.address, DETECT, "").await;

    for line in ["get / HTTP/1.1", "GET / HTTP/1.2", "GET http://a/ HTTP/1.1", "OPTIONS rtsp://a/ RTSP/1.0"] {
        let request = format!("{line}\r\nhost: a\r\n\r\n");
        assert!(try_exchange(web.listener("orders"), request.clone()).await.ends_with(&request), "{line}");

        assert_eq!(try_exchange(web.listener("orders"), format!("{line}\r\n{FORGED}")).await, "", "{line}");
    }
}

#[tokio::test]
async fn connection_is_reset_if_its_first_line_turns_into_http() {
    let (_mesh, _orders, web) = pair_with(Backend::echo("").await.address, "", INGRESS).await;
    let mut stream = send_bytes(ingress(&web), "\0").await;
    expect(&mut stream, "\0").await;

    stream.write_all(format!("GET / HTTP/1.1\r\n{FORGED}").as_bytes()).await.unwrap();
    assert!(wait_for("the reset", stream.read_u8()).await.is_err());
}

#[tokio::test]
async fn settings_of_an_http2_server_do_not_make_a_connection_opaque() {
    let (backend, mut greeted) = Backend::reporting(|mut stream| async move {
        stream.write_all(&[0, 0, 0, 4, 0, 0, 0, 0, 0]).await.map(|()| stream)
    })
    .await;
    let (_mesh, _orders, web) = pair_with(backend.address, DETECT, INGRESS).await;

    let mut client = send_bytes(ingress(&web), "").await;
    let _server = wait_for("the greeting", greeted.recv()).await;
    web.wait_for_probes(1).await;

    client.write_all(b"GET /without-host HTTP/1.1\r\n\r\n").await.unwrap();
    expect_head(&mut client, 400).await;
}

#[tokio::test]
async fn connection_for_detection_counts_in_the_quota_only_if_it_is_used() {
    let (address, mut accepted) = watched(lenient_server().await.address).await;
    let (mesh, orders, web) = pair_with(address, DETECT, "").await;
    apply(&mesh, &[&orders], &monthly(2)).await;

    for (request, is_served) in [("GET / HTTP/1.1\r\nhost: a\r\n\r\n", true), ("*\r\n\r\n", true), ("*\r\n\r\n", false)]
    {
        while accepted.try_recv().is_ok() {}
        let mut client = send_bytes(web.listener("orders"), "").await;
        wait_for("the connection for detection", accepted.recv()).await;

        client.write_all(request.as_bytes()).await.unwrap();
        assert_eq!(wait_for("the response", read_head(&mut client)).await.starts_with("HTTP/1.1 200 "), is_served);
    }
    assert_eq!((results(&orders, "allowed"), results(&orders, "refused")), (2, 1));
    assert_eq!(web.metric("starling_tcp_connections_total", &[]), 2);
    assert!(orders.starling("check").await.stdout.contains("TCP tunnels bypass the rules for requests to orders (1,"));
}

#[tokio::test]
async fn unused_connection_for_detection_ends_without_a_reset() {
    let (backend, mut first_reads) = Backend::reporting(|mut stream| async move {
        let first_read = stream.peek(&mut [0]).await;
        if !read_head(&mut stream).await.is_empty() {
            stream.write_all(b"HTTP/1.1 204 No Content\r\nconnection: close\r\n\r\n").await.unwrap();
        }
        first_read
    })
    .await;
    let (_mesh, _orders, web) = pair_with(backend.address, DETECT, "").await;

    let mut unused = 0;
    wait_for("20 unused connections", async {
        while unused < 20 {
            assert_eq!(web.call(get("/")).await.status, 204);
            while let Ok(first_read) = first_reads.try_recv() {
                unused += usize::from(first_read.unwrap() == 0);
            }
        }
    })
    .await;
}

#[tokio::test]
async fn client_that_only_half_closes_gets_the_reply_over_both_carriers() {
    let backend = Backend::raw(|mut stream| async move {
        let _ = stream.read_u8().await;
        let _ = stream.write_all(b"bye").await;
    })
    .await;

    for carrier in ["quic", "tcp"] {
        let (address, mut accepted) = watched(backend.address).await;
        let (_mesh, _orders, web) = pair_with(address, DETECT, &format!("[mesh]\ncarrier = '{carrier}'")).await;
        let mut client = send_bytes(web.listener("orders"), "").await;
        wait_for("the connection for detection", accepted.recv()).await;

        client.shutdown().await.unwrap();
        assert_eq!(read_rest(&mut client).await, "bye");
    }
}

#[tokio::test]
async fn tls_ingress_with_one_service_negotiates_http2_unless_the_service_is_tcp() {
    let files = tempfile::tempdir().unwrap();
    let (chain, key) = certificate(&files, "shop", &["shop.example"]);
    let client = EdgeClient::load("shop.example", Some(&chain), EdgeProtocol::Http).unwrap();
    let config = format!("{INGRESS}tls = [{{ cert = {chain:?}, key = {key:?} }}]\n");

    for (protocol, is_http2) in [("protocol = 'grpc'", true), ("protocol = 'tcp'", false)] {
        let (_mesh, _orders, web) = pair_with(Backend::echo("").await.address, protocol, &config).await;
        assert_eq!(client.connect(send_bytes(ingress(&web), "").await).await.unwrap().is_http2(), is_http2);
    }
}

#[tokio::test]
async fn raw_stream_to_an_http_service_is_served_and_reported() {
    let (_mesh, orders, _dialer, connection) = peer(Backend::fixed("served").await.address).await;
    let mut tunnel = header("ns/default/svc/web", "ns/default/svc/orders");
    tunnel.protocol = v1::Protocol::Tcp.into();

    assert_eq!(send_stream(&connection, &tunnel).await.error, "");
    let check = orders.starling("check").await.stdout;
    assert!(check.contains("TCP tunnels bypass the rules for requests to orders (1, the last from "), "{check}");
}

#[tokio::test]
async fn silent_client_may_still_send_a_request_that_a_path_rule_allows() {
    let (mesh, orders, web) = pair_with(lenient_server().await.address, DETECT, INGRESS).await;
    mesh.apply(&orders, "orders", Some(r#"{"services": ["orders"], "rules": [{"to": [{"paths": ["/"]}]}]}"#)).await;
    let [mut http, mut opaque] = tunnels(&web).await;
    web.wait_for_probes(4).await;

    http.write_all(b"GET / HTTP/1.1\r\nhost: a\r\n\r\n").await.unwrap();
    expect_head(&mut http, 200).await;

    opaque.write_all(b"*\r\n\r\n").await.unwrap();
    assert!(wait_for("the reset", opaque.read_u8()).await.is_err());
    assert_eq!(orders.metric("starling_authorization_total", &["\"denied\""]), 1);
}
