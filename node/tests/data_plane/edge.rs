//! Ingress and egress: traffic from and to hosts outside the mesh.

use std::cell::Cell;
use std::fs;
use std::net::SocketAddr;
use std::path::PathBuf;

use bytes::Bytes;
use http::{Request, Response};
use http_body_util::{BodyExt, Full};
use hyper_util::rt::TokioIo;
use starling_connection::edge::{EdgeClient, EdgeProtocol, EdgeServer};
use tempfile::TempDir;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};

use super::backend::{Backend, closed_port, full};
use super::client::{FullResponse, call, get, read_rest, send_bytes, try_exchange, with_headers};
use super::http2::{h2_backend, read};
use super::nodes::{TestMesh, TestNode, eventually, wait_for};

const INGRESS: u16 = 8443;

/// Writes a self-signed certificate for these names, and its key.
pub(crate) fn certificate(dir: &TempDir, file: &str, names: &[&str]) -> (PathBuf, PathBuf) {
    let key = rcgen::KeyPair::generate().unwrap();
    let names = names.iter().map(|name| (*name).to_owned()).collect::<Vec<_>>();
    let certificate = rcgen::CertificateParams::new(names).unwrap().self_signed(&key).unwrap();
    let (chain, at) = (dir.path().join(format!("{file}.pem")), dir.path().join(format!("{file}.key")));
    fs::write(&chain, certificate.pem()).unwrap();
    fs::write(&at, key.serialize_pem()).unwrap();
    (chain, at)
}

fn ingress(node: &TestNode) -> SocketAddr {
    SocketAddr::new(node.setup().ip, INGRESS)
}

async fn http1(to: SocketAddr, client: &EdgeClient, request: Request<Full<Bytes>>) -> FullResponse {
    let stream = client.connect(TcpStream::connect(to).await.unwrap()).await.unwrap();
    assert!(!stream.is_http2());
    let (mut sender, connection) = hyper::client::conn::http1::handshake(TokioIo::new(stream)).await.unwrap();
    tokio::spawn(connection);
    let (head, body) = wait_for("a response", sender.send_request(request)).await.unwrap().into_parts();
    FullResponse { status: head.status, headers: head.headers, body: body.collect().await.unwrap().to_bytes() }
}

fn to(host: &str, path: &str) -> Request<Full<Bytes>> {
    Request::get(path).header("host", host).body(Full::default()).unwrap()
}

#[tokio::test]
async fn tls_ingress_routes_by_host_and_path() {
    let (front, api) = (Backend::fixed("front").await, Backend::fixed("api").await);
    let files = tempfile::tempdir().unwrap();
    let (shop, shop_key) = certificate(&files, "shop", &["shop.example"]);
    let (other, other_key) = certificate(&files, "other", &["*.other.example"]);
    let mesh = TestMesh::new();
    let _services = mesh.node("services-1").offers("front", front.address).offers("api", api.address).start();
    let config = format!(
        "[[ingress]]\naddress = \"<ip>:{INGRESS}\"\nsource = \"edge\"\n\
         tls = [{{ cert = {shop:?}, key = {shop_key:?} }}, {{ cert = {other:?}, key = {other_key:?} }}]\n\
         [[ingress.route]]\nhost = \"shop.example\"\nservice = \"front\"\n\
         [[ingress.route]]\nhost = \"shop.example\"\npath = \"/api\"\nservice = \"api\"\n\
         [[ingress.route]]\nhost = \"*.other.example\"\nservice = \"api\"\n"
    );
    let config = config + "[[route]]\nservice = \"front\"\ntimeout = \"15s\"\n";
    let edge = mesh.node("edge-1").may_run("edge").with(&config).start();
    edge.wait_for_endpoints("front", 1).await;
    edge.wait_for_endpoints("api", 1).await;
    let client = |host: &str, roots: &PathBuf, protocol| EdgeClient::load(host, Some(roots), protocol).unwrap();
    let shop_client = client("shop.example", &shop, EdgeProtocol::Http1);
    for (path, body) in [("/", "front"), ("/apis", "front"), ("/api/x", "api")] {
        let response = http1(ingress(&edge), &shop_client, to("shop.example", path)).await;
        assert_eq!((response.status.as_u16(), &response.body[..]), (200, body.as_bytes()), "{path}");
    }
    let forged = Request::get("/").header("host", "shop.example").header("starling-source", "ns/a/svc/b");
    let forged = forged
        .header("x-forwarded-for", "1.2.3.4")
        .header("starling-timeout", "nonsense")
        .header("grpc-timeout", "23H");
    http1(ingress(&edge), &shop_client, forged.body(Full::default()).unwrap()).await;
    let seen = front.last();
    assert_eq!(seen.header("starling-source"), Some("ns/default/svc/edge"));
    assert_eq!((seen.header("x-forwarded-for"), seen.header("x-forwarded-proto")), (Some("127.0.0.1"), Some("https")));
    let left: u32 = seen.header("grpc-timeout").unwrap().strip_suffix('m').unwrap().parse().unwrap();
    assert!(left <= 15_000, "the timeout of the route applies: {left} ms");
    assert_eq!((seen.header("host"), seen.header("x-forwarded-host")), (Some("shop.example"), Some("shop.example")));
    let other_client = client("a.other.example", &other, EdgeProtocol::Http1);
    let response = http1(ingress(&edge), &other_client, to("a.other.example:8443", "/")).await;
    assert_eq!(&response.body[..], b"api");
    let response = http1(ingress(&edge), &shop_client, to("unknown.example", "/")).await;
    assert_eq!(response.error(), (404, "no-route"));
    assert_eq!(edge.metric("starling_bad_requests_total", &["no-route"]), 1);
    // HTTP/2, if the client offers it with ALPN.
    let stream = TcpStream::connect(ingress(&edge)).await.unwrap();
    let stream = client("shop.example", &shop, EdgeProtocol::Http).connect(stream).await.unwrap();
    assert!(stream.is_http2());
    let (mut sender, connection) = h2::client::handshake(stream).await.unwrap();
    tokio::spawn(connection);
    let request = Request::get("https://shop.example/api").body(()).unwrap();
    let (response, _) = sender.send_request(request, true).unwrap();
    let response = wait_for("a response", response).await.unwrap();
    assert_eq!(wait_for("the body", read(response.into_body())).await.unwrap().0, b"api");
    // Plaintext on a TLS port is rejected.
    let mut stream = send_bytes(ingress(&edge), b"GET / HTTP/1.1\r\nhost: shop.example\r\n\r\n").await;
    let mut rest = Vec::new();
    let _ = wait_for("EOF", stream.read_to_end(&mut rest)).await;
    assert!(!rest.starts_with(b"HTTP/"));
    eventually("the failed handshake is counted", || edge.metric("starling_bad_requests_total", &["\"tls\""]) == 1)
        .await;
}

/// An ingress without TLS, with these routes.
fn routes(routes: &[(&str, &str, &str)]) -> String {
    let route = |(host, path, service): &(&str, &str, &str)| {
        format!("[[ingress.route]]\nhost = {host:?}\npath = {path:?}\nservice = {service:?}\n")
    };
    format!("[[ingress]]\naddress = \"<ip>:{INGRESS}\"\n") + &routes.iter().map(route).collect::<String>()
}

#[tokio::test]
async fn no_spelling_of_path_or_host_bypasses_a_route() {
    let (shop, login) = (Backend::fixed("shop").await, Backend::fixed("login").await);
    let mesh = TestMesh::new();
    let config = routes(&[("*", "/", "shop"), ("*", "/private", "login"), ("admin.example", "/", "login")]);
    let services = mesh.node("services-1").offers("shop", shop.address).offers("login", login.address).start();
    let edge = mesh.node("edge-1").with(&config).start();
    edge.wait_for_endpoints("shop", 1).await;
    edge.wait_for_endpoints("login", 1).await;
    let route_of = async |target: &str, host: &str| {
        let request = format!("GET {target} HTTP/1.1\r\nhost: {host}\r\nconnection: close\r\n\r\n");
        let response = try_exchange(ingress(&edge), request).await;
        let (head, body) = response.split_once("\r\n\r\n").unwrap();
        if head.starts_with("HTTP/1.1 200 ") { body.to_owned() } else { head[9..12].to_owned() }
    };
    for (target, host, expected) in [
        ("/", "shop.example", "shop"),
        ("/a//b/projects%2F1", "shop.example", "shop"),
        ("/private/key", "shop.example", "login"),
        ("/%70rivate/key", "shop.example", "login"),
        ("/x/../private/key", "shop.example", "400"),
        ("//private/key", "shop.example", "400"),
        ("/x/..%2fprivate/key", "shop.example", "400"),
        ("/private;x/key", "shop.example", "400"),
        ("http://shop.example/x/../private/key", "shop.example", "400"),
        ("/", "ADMIN.example.", "login"),
        ("/", "admin.example:8000", "login"),
        ("http://admin.example/", "shop.example", "login"),
        ("http://x@admin.example/", "admin.example", "400"),
        ("/", "admin.example:x", "400"),
        ("/", "admin.example..", "400"),
    ] {
        assert_eq!(route_of(target, host).await, expected, "{target} {host}");
    }
    // HTTP/2 has the host in `:authority`.
    let mut sender = super::http2::connect(ingress(&edge)).await;
    for (authority, path, status) in
        [("x@admin.example", "/", 400), ("admin.example:x", "/", 400), ("shop.example", "/x/../private", 400)]
    {
        let uri = http::Uri::builder().scheme("http").authority(authority).path_and_query(path).build().unwrap();
        let request = Request::get(uri).version(http::Version::HTTP_2).body(()).unwrap();
        assert_eq!(super::http2::fetch(&mut sender, request).await.status(), status, "{authority}{path}");
    }
    drop(services);
}

#[tokio::test]
async fn ingress_errors_reveal_only_their_code() {
    let broken = h2_backend(|_, mut respond| async move {
        let response = Response::builder().header("content-type", "application/grpc").body(()).unwrap();
        let mut stream = respond.send_response(response, false).unwrap();
        stream.send_reset(h2::Reason::INTERNAL_ERROR);
    })
    .await;
    let mesh = TestMesh::new();
    let config = routes(&[("*", "/", "payments"), ("*", "/billing", "billing"), ("*", "/shop.Orders", "broken")]);
    let services = mesh.node("services-1").offers("payments", closed_port());
    let _services = services.offers_protocol("broken", broken.address, "grpc").start();
    let edge = mesh.node("edge-1").with(&config).start();
    edge.wait_for_endpoints("payments", 1).await;
    edge.wait_for_endpoints("broken", 1).await;
    for (path, error) in [("/", (503, "upstream-connect")), ("/billing", (503, "no-such-service"))] {
        let response = call(ingress(&edge), get(path)).await;
        assert_eq!(response.error(), error);
        let explanation = response.explanation();
        assert_eq!((&explanation["detail"], &explanation["service"]), (&"".into(), &"".into()), "{explanation}");
    }
    let mut sender = super::http2::connect(ingress(&edge)).await;
    let response = super::grpc::buy(&mut sender, &[]).await;
    let head = response.headers().clone();
    let trailers = wait_for("EOF", read(response.into_body())).await.unwrap().1.unwrap_or(head);
    assert_eq!(
        (&trailers["grpc-status"], &trailers["grpc-message"]),
        (&"13".parse().unwrap(), &"upstream-reset".parse().unwrap())
    );
}

#[tokio::test]
async fn ingress_to_one_service_carries_any_protocol() {
    let echo = Backend::echo("welcome ").await;
    let files = tempfile::tempdir().unwrap();
    let (chain, key) = certificate(&files, "db", &["db.example"]);
    let mesh = TestMesh::new();
    let _db = mesh.node("db-1").offers_protocol("db", echo.address, "tcp").start();
    let config = format!(
        "[[ingress]]\naddress = \"<ip>:{INGRESS}\"\nservice = \"db\"\n[[ingress]]\naddress = \"<ip>:9443\"\nservice = \"db\"\n\
         tls = [{{ cert = {chain:?}, key = {key:?} }}]\n"
    );
    let edge = mesh.node("edge-1").with(&config).start();
    edge.wait_for_endpoints("db", 1).await;
    let mut plain = send_bytes(ingress(&edge), b"hello").await;
    plain.shutdown().await.unwrap();
    assert_eq!(read_rest(&mut plain).await, "welcome hello");
    let client = EdgeClient::load("db.example", Some(&chain), EdgeProtocol::Opaque).unwrap();
    let stream = TcpStream::connect((edge.setup().ip, 9443)).await.unwrap();
    let mut stream = client.connect(stream).await.unwrap();
    stream.write_all(b"hello").await.unwrap();
    stream.shutdown().await.unwrap();
    assert_eq!(read_rest(&mut stream).await, "welcome hello");
}

/// An external HTTPS server that responds with the target and some headers of the request.
async fn external_server(server: EdgeServer) -> SocketAddr {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    tokio::spawn(async move {
        while let Ok((stream, _)) = listener.accept().await {
            let server = server.clone();
            tokio::spawn(async move {
                let Ok(stream) = server.accept(stream).await else { return };
                let service = hyper::service::service_fn(|request: Request<hyper::body::Incoming>| async move {
                    let header = |name: &str| {
                        let value = request.headers().get(name).map(|value| value.to_str().unwrap());
                        format!("{name}={} ", value.unwrap_or("-"))
                    };
                    let internal = ["x-forwarded-host", "x-forwarded-proto", "starling-retries"].map(header).concat();
                    assert_eq!(internal, "x-forwarded-host=- x-forwarded-proto=- starling-retries=- ");
                    let seen = ["host", "starling-source", "x-kept"].map(header).concat();
                    Ok::<_, !>(Response::new(full(format!("{} {seen}", request.uri()))))
                });
                let _ =
                    hyper::server::conn::http1::Builder::new().serve_connection(TokioIo::new(stream), service).await;
            });
        }
    });
    address
}

#[tokio::test]
async fn egress_sends_the_external_host_name_and_no_internal_headers() {
    let files = tempfile::tempdir().unwrap();
    let (chain, key) = certificate(&files, "pay", &["localhost"]);
    let (stranger, _) = certificate(&files, "stranger", &["localhost"]);
    let address = external_server(EdgeServer::load(&[(chain.clone(), key)], EdgeProtocol::Http1).unwrap()).await;
    let mesh = TestMesh::new();
    let egress = |name: &str, roots: &PathBuf| {
        let port = address.port();
        format!("[[egress]]\nname = {name:?}\naddress = \"localhost:{port}\"\ntls = true\nca = {roots:?}\n")
    };
    let config = egress("payments", &chain) + &egress("untrusted", &stranger);
    let _out = mesh.node("out-1").may_run("payments").may_run("untrusted").with(&config).start();
    let web = mesh.node("web-1").with_listener("payments").with_listener("untrusted").start();
    web.wait_for_endpoints("payments", 1).await;
    web.wait_for_endpoints("untrusted", 1).await;
    for _ in 0..3 {
        let response = call(
            web.listener("payments"),
            with_headers(get("/pay?a=b"), &[("x-kept", "yes"), ("starling-retries", "1")]),
        )
        .await;
        let text = String::from_utf8(response.body.to_vec()).unwrap();
        let expected = format!("/pay?a=b host=localhost:{} starling-source=- x-kept=yes ", address.port());
        assert_eq!((response.status.as_u16(), text), (200, expected));
    }
    assert_eq!(call(web.listener("untrusted"), get("/")).await.error(), (503, "upstream-connect"));
}

mod needs_ipv6 {
    use super::*;

    #[tokio::test]
    #[ignore = "needs IPv6"]
    async fn dual_stack_ingress_reports_the_ipv4_address_of_a_client() {
        let front = Backend::fixed("front").await;
        let mesh = TestMesh::new();
        let trusted = "trusted = [\"127.0.0.0/8\"]\n[[ingress.route]]\nservice = \"front\"\n";
        let config = format!("[[ingress]]\naddress = \"[::ffff:<ip>]:{INGRESS}\"\n{trusted}");
        let edge = mesh.node("edge-1").offers("front", front.address).with(&config).start();
        edge.wait_for_endpoints("front", 1).await;
        call(ingress(&edge), with_headers(get("/"), &[("x-forwarded-proto", "https")])).await;
        let seen = front.last();
        assert_eq!(
            (seen.header("x-forwarded-for"), seen.header("x-forwarded-proto")),
            (Some("127.0.0.1"), Some("https"))
        );
    }
}

#[tokio::test]
async fn browser_at_an_ingress_gets_an_error_page() {
    let mesh = TestMesh::new();
    let config = format!("[[ingress]]\naddress = \"<ip>:{INGRESS}\"\n[[ingress.route]]\nservice = \"front\"\n");
    let edge = mesh.node("edge-1").offers("front", closed_port()).with(&config).start();
    edge.wait_for_endpoints("front", 1).await;

    for (accept, content_type, start) in [
        ("text/html,application/xhtml+xml,*/*;q=0.8", "text/html; charset=utf-8", "<!doctype html>"),
        ("text/html, image/gif, */*; q=.2", "application/json", "{"),
    ] {
        let response = call(ingress(&edge), with_headers(get("/"), &[("accept", accept)])).await;

        assert!(response.status.is_server_error() && response.header("starling-error").is_some(), "{response:?}");
        assert_eq!(response.header("content-type"), Some(content_type));
        assert!(response.body.starts_with(start.as_bytes()), "{response:?}");
    }
}

const SITES: &str = "[[ingress]]\naddress = \"<ip>:8443\"\nsource = \"public\"\nhealth_path = \"/.health\"\n\
                     hosts = { \"*.example.com\" = \"default\" }\n";

#[tokio::test]
async fn request_that_waits_for_a_stopped_site_goes_to_its_next_owner() {
    let backend = Backend::echo_body().await;
    let mesh = TestMesh::new();
    let edge = mesh.node("edge-1").may_run("public").may_run("web").may_run("app").with(SITES).start();
    let register = |name| format!("register {name} --address {} --public shop.example.com", backend.address);
    let order = || {
        call(
            ingress(&edge),
            Request::post("/").header("host", "shop.example.com").body(Full::new(Bytes::from("cart"))).unwrap(),
        )
    };

    edge.starling(&register("web")).await.succeeds();
    wait_for("the site", async { while order().await.status != 200 {} }).await;
    edge.starling("deregister web").await.succeeds();

    // Requests follow each other without a gap, so one waits when the claim arrives. One that fails has ended before that.
    let has_claimed = Cell::new(false);
    let load = async {
        loop {
            let response = order().await;
            if response.status == 200 || has_claimed.get() {
                return response;
            }
        }
    };
    let rename = async {
        edge.starling(&register("app")).await.succeeds();
        wait_for("the claim", async { while !edge.starling("check").await.stdout.contains("(app) is served") {} })
            .await;
        has_claimed.set(true);
    };

    let (response, ()) = tokio::join!(load, rename);
    assert_eq!((response.status.as_u16(), &response.body[..]), (200, &b"cart"[..]));
}

#[tokio::test]
async fn health_check_fails_only_while_the_ingress_reaches_the_host_of_no_service() {
    let mesh = TestMesh::new();
    let edge = mesh.node("edge-1").may_run("public").with(SITES).start();
    let health = async || call(ingress(&edge), get("/.health")).await.status;
    assert_eq!(health().await, 200);

    let web = mesh.node("web-1").offers("web", closed_port()).with("public = \"shop.example.com\"\n").start();
    wait_for("the claim", async { while call(ingress(&edge), to("shop.example.com", "/")).await.status == 404 {} })
        .await;
    assert_eq!(health().await, 200);

    web.stop().await.unwrap();
    wait_for("a failed check", async { while health().await != 503 {} }).await;
}
