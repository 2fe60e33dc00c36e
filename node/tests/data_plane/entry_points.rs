//! Entry points of a node: listeners, VIPs and the HTTP proxy, which also connects to hosts outside the mesh.

use std::net::SocketAddr;

use http::Request;
use http_body_util::Full;
use tokio::io::AsyncWriteExt;
use tokio::net::TcpStream;

use super::backend::{Backend, closed_port, full, read_head};
use super::client::{call, exchange, expect, expect_head, get, post, read_rest, send_bytes, with_headers};
use super::nodes::{TestMesh, pair, wait_for};

#[tokio::test]
async fn listener_forwards_request_and_response_unchanged() {
    let backend = Backend::http(|request| {
        let response = http::Response::builder().status(201).header("x-two", "a").header("x-two", "b");
        response.body(full(format!("{} got {} bytes", request.head.uri, request.body.len()))).unwrap()
    })
    .await;
    let (_mesh, _orders, web) = pair(backend.address).await;
    let response = web.call(with_headers(post("/cart?x=1", "12345"), &[("x-kept", "yes")])).await;
    assert_eq!((response.status.as_u16(), &response.body[..]), (201, &b"/cart?x=1 got 5 bytes"[..]));
    let two: Vec<_> = response.headers.get_all("x-two").iter().collect();
    assert_eq!(two, ["a", "b"]);
    assert!(response.header("starling-error").is_none());
    let seen = backend.last();
    assert_eq!(
        (seen.head.method.as_str(), seen.header("host"), seen.header("x-kept")),
        ("POST", Some("orders.mesh"), Some("yes"))
    );
    assert_eq!((seen.header("content-length"), seen.header("transfer-encoding")), (Some("5"), None));
}

#[tokio::test]
async fn proxy_routes_by_the_target_and_ignores_the_host_header() {
    let backend = Backend::fixed("hello").await;
    let mesh = TestMesh::new();
    let _orders = mesh.node("orders-1").offers("orders", backend.address).start();
    let web = mesh.node("web-1").start();
    web.wait_for_endpoints("orders", 1).await;
    let request = |target: &str| {
        Request::get(target).header("host", "elsewhere.mesh").body(Full::<bytes::Bytes>::default()).unwrap()
    };
    for (target, path) in [
        ("http://orders.mesh/a?b=c", "/a?b=c"),
        ("http://orders.default.mesh:80", "/"),
        ("http://orders.mesh?b=c", "/?b=c"),
    ] {
        let response = call(web.proxy(), request(target)).await;
        assert_eq!((response.status.as_u16(), &response.body[..]), (200, &b"hello"[..]), "{target}");
        let seen = backend.last();
        assert_eq!(seen.head.uri, path);
        assert_eq!(seen.header("host"), target["http://".len()..].split(['/', '?']).next());
    }
}

#[tokio::test]
async fn connect_opens_a_tunnel_and_keeps_early_data() {
    let echo = Backend::echo("").await;
    let mesh = TestMesh::new();
    let _db = mesh.node("db-1").offers_protocol("db", echo.address, "tcp").start();
    let web = mesh.node("web-1").start();
    web.wait_for_endpoints("db", 1).await;
    let mut stream = send_bytes(web.proxy(), b"CONNECT db.mesh:80 HTTP/1.1\r\nhost: db.mesh:80\r\n\r\nearly ").await;
    let head = expect_head(&mut stream, 200).await;
    assert!(!head.to_lowercase().contains("content-length"), "{head}");
    stream.write_all(b"bird").await.unwrap();
    stream.shutdown().await.unwrap();
    assert_eq!(read_rest(&mut stream).await, "early bird");
}

#[tokio::test]
async fn connect_to_an_unreachable_target_returns_an_error_code() {
    let mesh = TestMesh::new();
    let _db = mesh.node("db-1").offers_protocol("db", closed_port(), "tcp").start();
    let web = mesh.node("web-1").start();
    web.wait_for_endpoints("db", 1).await;
    for (target, status, code) in [
        ("db.mesh:80", "503", "upstream-connect"),
        ("nobody.mesh:80", "503", "no-such-service"),
        ("example.com:443", "404", "not-a-mesh-name"),
    ] {
        let request = format!("CONNECT {target} HTTP/1.1\r\nhost: {target}\r\n\r\n");
        let mut stream = send_bytes(web.proxy(), request).await;
        let head = wait_for("a response", read_head(&mut stream)).await;
        assert!(head.starts_with(&format!("HTTP/1.1 {status} ")), "{head}");
        assert!(head.contains(&format!("starling-error: {code}\r\n")), "{head}");
    }
}

#[tokio::test]
async fn early_data_of_a_refused_connect_is_no_request() {
    let backend = Backend::fixed("hello").await;
    let (_mesh, _orders, web) = pair(backend.address).await;
    let connect = "CONNECT nobody.mesh:80 HTTP/1.1\r\nhost: nobody.mesh:80\r\n\r\n";
    let early_data = "POST http://orders.mesh/ HTTP/1.1\r\nhost: orders.mesh\r\nconnection: close\r\n\r\n";

    let received = exchange(web.proxy(), [connect, early_data].concat()).await;

    assert!(received.starts_with("HTTP/1.1 503 "), "{received}");
    assert_eq!(received.matches("HTTP/1.1 ").count(), 1, "{received}");
}

#[tokio::test]
async fn proxy_forwards_to_external_hosts_unchanged() {
    let backend = Backend::fixed("outside").await;
    let mesh = TestMesh::new();
    let web = mesh.node("web-1").allow_external().start();
    let host = backend.address;
    let chunked = ("2\r\nab\r\n0\r\n\r\n", "transfer-encoding: chunked\r\n");
    for (body, framing) in [("", ""), ("ab", "content-length: 2\r\n"), chunked] {
        let start = format!("POST http://{host}/a?b HTTP/1.1\r\nhost: other\r\nproxy-connection: close\r\n");
        let response = exchange(web.proxy(), format!("{start}{framing}\r\n{body}")).await;
        assert!(response.starts_with("HTTP/1.1 200 ") && response.ends_with("outside"), "{response}");
        let seen = backend.last();
        assert_eq!(seen.head.uri, "/a?b");
        assert_eq!((seen.header("host"), seen.header("proxy-connection")), (Some(&*host.to_string()), None));
        assert_eq!(seen.body, if body.is_empty() { "" } else { "ab" });
    }
    let mut tunnel = send_bytes(web.proxy(), format!("CONNECT {host} HTTP/1.1\r\nhost: {host}\r\n\r\n")).await;
    expect_head(&mut tunnel, 200).await;
    tunnel.write_all(b"GET /through HTTP/1.1\r\nhost: a\r\nconnection: close\r\n\r\n").await.unwrap();
    let response = read_rest(&mut tunnel).await;
    assert!(response.ends_with("outside"), "{response}");
    assert_eq!(backend.last().head.uri, "/through");
    let request = Request::get(format!("http://{}/", closed_port())).header("host", "a");
    let request = request.body(Full::<bytes::Bytes>::default()).unwrap();
    assert_eq!(call(web.proxy(), request).await.error(), (503, "connect-failed"));
}

#[tokio::test]
async fn vip_forwards_to_its_service() {
    let backend = Backend::fixed("by vip").await;
    let mesh = TestMesh::new();
    let service = format!("[[service]]\nname = \"orders\"\naddress = \"{}\"\nport = 18080\n", backend.address);
    let _orders = mesh.node("orders-1").may_run("orders").with(&service).start();
    let web = mesh.node("web-1").start();
    web.wait_for_endpoints("orders", 1).await;
    let services = web.source.services();
    let vip = SocketAddr::new(services[0].vip.expect("a VIP is assigned"), 18_080);
    let reachable = async {
        while TcpStream::connect(vip).await.is_err() {
            tokio::task::yield_now().await;
        }
    };
    wait_for("a listener on the VIP", reachable).await;
    let response = call(vip, get("/")).await;
    assert_eq!((response.status.as_u16(), &response.body[..]), (200, &b"by vip"[..]));
}

#[tokio::test]
async fn service_on_the_same_node_is_reachable() {
    let backend = Backend::fixed("local").await;
    let mesh = TestMesh::new();
    let both = mesh.node("both-1").offers("orders", backend.address).with_listener("orders").start();
    both.wait_for_endpoints("orders", 1).await;
    assert_eq!(both.call(get("/")).await.body, "local");
}

#[tokio::test]
async fn pipelined_requests_are_served_in_order() {
    let backend = Backend::echo_body().await;
    let (_mesh, _orders, web) = pair(backend.address).await;
    let mut stream = TcpStream::connect(web.listener("orders")).await.unwrap();
    // Both requests are sent before the first response.
    let request = |body: &str| format!("POST / HTTP/1.1\r\nhost: orders.mesh\r\ncontent-length: 3\r\n\r\n{body}");
    stream.write_all((request("one") + &request("two")).as_bytes()).await.unwrap();
    for expected in ["one", "two"] {
        let head = expect_head(&mut stream, 200).await;
        assert!(head.contains("content-length: 3\r\n"), "{head}");
        expect(&mut stream, expected).await;
    }
}

const UPGRADE: &str = "connection: upgrade\r\nupgrade: tcp\r\n";

fn request(host: &Backend, headers: &str) -> String {
    format!("POST http://{0}/ HTTP/1.1\r\nhost: {0}\r\n{headers}\r\n", host.address)
}

#[tokio::test]
async fn each_request_of_a_connection_reaches_its_own_host() {
    let mesh = TestMesh::new();
    let web = mesh.node("web-1").allow_external().start();
    let second = Backend::fixed("second").await;
    // The interim and the final response arrive together, followed by an unsolicited response.
    let first = Backend::hangs_after(
        "HTTP/1.1 103 Early Hints\r\n\r\nHTTP/1.1 200 OK\r\nConnection: close\r\nTransfer-Encoding: chunked\r\n\r\n\
         2\r\nok\r\n0\r\n\r\nHTTP/1.1 200 OK\r\nContent-Length: 6\r\n\r\nforged",
    )
    .await;
    for headers in ["", UPGRADE] {
        let mut stream = send_bytes(web.proxy(), request(&first, headers)).await;
        expect_head(&mut stream, 103).await;
        assert!(!expect_head(&mut stream, 200).await.contains("close"));
        expect(&mut stream, "2\r\nok\r\n0\r\n\r\n").await;
        stream.write_all(request(&second, "connection: close\r\n").as_bytes()).await.unwrap();
        assert!(expect_head(&mut stream, 200).await.contains("connection: close"));
        assert_eq!(read_rest(&mut stream).await, "second");
    }
}

#[tokio::test]
async fn upgrade_with_a_body_becomes_a_tunnel() {
    let mesh = TestMesh::new();
    let web = mesh.node("web-1").allow_external().start();
    let host = Backend::raw(|mut stream| async move {
        assert!(read_head(&mut stream).await.contains(UPGRADE));
        expect(&mut stream, "{}").await;
        stream.write_all(format!("HTTP/1.1 101 Switching\r\n{UPGRADE}\r\n$ ").as_bytes()).await.unwrap();
        expect(&mut stream, "exit").await;
        stream.write_all(b"bye").await.unwrap();
    })
    .await;
    let mut stream = send_bytes(web.proxy(), request(&host, &format!("{UPGRADE}content-length: 2\r\n")) + "{}").await;
    expect_head(&mut stream, 101).await;
    expect(&mut stream, "$ ").await;
    stream.write_all(b"exit").await.unwrap();
    assert_eq!(read_rest(&mut stream).await, "bye");
}

#[tokio::test]
async fn proxy_adds_via_decrements_max_forwards_and_removes_credentials() {
    let (mesh, host) = (TestMesh::new(), Backend::fixed("ok").await);
    let web = mesh.node("web-1").allow_external().offers("orders", host.address).start();
    web.wait_for_endpoints("orders", 1).await;
    let external = Backend::fixed("ok").await;
    let (service, outside) = ("orders.mesh".to_owned(), external.address.to_string());
    for (authority, host, via) in [(service, host, None), (outside, external, Some("1.1 starling"))] {
        let options = |forwards: u8| {
            let headers = format!("max-forwards: {forwards}\r\nproxy-authorization: Basic YTpi\r\nconnection: close");
            exchange(
                web.proxy(),
                format!("OPTIONS http://{authority} HTTP/1.1\r\nhost: {authority}\r\n{headers}\r\n\r\n"),
            )
        };
        assert!(options(0).await.starts_with("HTTP/1.1 200 ") && host.requests().is_empty());
        assert!(options(3).await.ends_with("ok"));
        let seen = host.last();
        assert_eq!(seen.head.uri, "*");
        let headers = ["via", "max-forwards", "proxy-authorization"].map(|name| seen.header(name));
        assert_eq!(headers, [via, Some("2"), None]);
    }
}
