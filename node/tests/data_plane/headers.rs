//! Headers and trailers: which ones the mesh forwards, adds, corrects and removes.

use std::sync::atomic::{AtomicUsize, Ordering};

use bytes::Bytes;
use http::{HeaderMap, Response};
use tokio::io::{AsyncReadExt, AsyncWriteExt};

use super::backend::{Backend, full, read_head};
use super::client::{exchange, get, post, send_bytes, try_exchange, with_headers};
use super::http2::{connect, h2_backend, read, request};
use super::nodes::{TestMesh, TestNode, pair, pair_with, wait_for};

#[tokio::test]
async fn source_header_has_the_verified_caller_and_cannot_be_forged() {
    let backend = Backend::fixed("ok").await;
    let mesh = TestMesh::new();
    let _orders = mesh.node("orders-1").offers("orders", backend.address).start();
    let web = mesh.node("web-1").offers("web", backend.address).with_listener("orders").start();
    let without_service = mesh.node("cron-1").with_listener("orders").start();
    web.wait_for_endpoints("orders", 1).await;
    without_service.wait_for_endpoints("orders", 1).await;
    let forged = || with_headers(get("/"), &[("starling-source", "ns/default/svc/admin")]);
    web.call(forged()).await;
    assert_eq!(backend.last().header("starling-source"), Some("ns/default/svc/web"));
    without_service.call(forged()).await;
    assert_eq!(backend.last().header("starling-source"), None);
}

#[tokio::test]
async fn hop_by_hop_headers_are_removed_in_both_directions() {
    let backend = Backend::raw(|mut stream| async move {
        let head = read_head(&mut stream).await;
        let response = format!(
            "HTTP/1.1 200 OK\r\nconnection: close, x-mine\r\nx-mine: 1\r\nkeep-alive: timeout=5\r\nproxy-connection: x\r\n\
             upgrade: h2c\r\nx-public: 2\r\nstarling-error: forged\r\ncontent-length: {}\r\n\r\n{head}",
            head.len()
        );
        stream.write_all(response.as_bytes()).await.unwrap();
    })
    .await;
    let (_mesh, _orders, web) = pair(backend.address).await;
    let request =
        b"GET / HTTP/1.1\r\nhost: orders.mesh\r\nconnection: close, x-secret\r\nx-secret: 1\r\nkeep-alive: 3\r\n\
        proxy-connection: keep-alive\r\nte: gzip\r\nupgrade: h2c\r\nx-public: 1\r\n\r\n";
    let response = try_exchange(web.listener("orders"), request).await;
    let (head, seen) = response.split_once("\r\n\r\n").unwrap();
    assert!(head.contains("x-public: 2") && seen.contains("x-public: 1"), "{response}");
    for removed in ["x-mine", "keep-alive", "proxy-connection", "upgrade", "starling-error"] {
        assert!(!head.contains(removed), "{removed} in {head}");
    }
    for removed in ["x-secret", "keep-alive", "proxy-connection", "te:", "upgrade"] {
        assert!(!seen.contains(removed), "{removed} in {seen}");
    }
}

#[tokio::test]
async fn external_http2_host_gets_no_control_headers() {
    let host = h2_backend(|request, mut respond| async move {
        let names: Vec<_> = request.headers().keys().map(http::HeaderName::as_str).collect();
        let response = Response::builder().header("x-names", names.join(" ")).body(()).unwrap();
        respond.send_response(response, true).unwrap();
    })
    .await;
    let mesh = TestMesh::new();
    let egress = format!("[[egress]]\nname = \"orders\"\naddress = \"{}\"\nprotocol = \"http2\"\n", host.address);
    let web = mesh.node("web-1").may_run("orders").with_listener("orders").with(&egress).start();
    web.wait_for_endpoints("orders", 1).await;

    let sent = [("starling-retries", "0"), ("starling-mirrored", "1"), ("x-kept", "1")];
    let response = web.call(with_headers(get("/"), &sent)).await;

    let names = response.header("x-names").unwrap();
    assert!(names.contains("x-kept") && !names.contains("starling-"), "{names}");
}

#[tokio::test]
async fn reason_phrase_is_kept_unless_it_is_missing_or_too_long() {
    let backend = Backend::raw(|mut stream| async move {
        let head = read_head(&mut stream).await;
        let status = head.lines().find_map(|line| line.strip_prefix("x-status: ")).unwrap_or_default();
        let response = format!("HTTP/1.1 {status}\r\nconnection: close\r\ncontent-length: 0\r\n\r\n");
        let _ = stream.write_all(response.as_bytes()).await;
    })
    .await;
    let (_mesh, _orders, web) = pair(backend.address).await;

    for (sent, received) in [
        ("400 Customer unknown", "400 Customer unknown"),
        ("499 Kunde\tgelöscht", "499 Kunde\tgelöscht"),
        ("200", "200 OK"),
        (&format!("404 {}", "a".repeat(1025)), "404 Not Found"),
    ] {
        let request = format!("GET / HTTP/1.1\r\nhost: a\r\nconnection: close\r\nx-status: {sent}\r\n\r\n");
        let response = try_exchange(web.listener("orders"), request.as_bytes()).await;
        assert!(response.starts_with(&format!("HTTP/1.1 {received}\r\n")), "{response}");
    }
}

#[tokio::test]
async fn trace_context_is_forwarded_or_created() {
    let backend = Backend::fixed("ok").await;
    let (_mesh, _orders, web) = pair_with(backend.address, "traceparent = 'start'\n", "").await;
    let (trace, span) = ("0af7651916cd43dd8448eb211c80319c", "b7ad6b7169203331");
    let given = format!("00-{trace}-{span}-01");
    let headers = [("traceparent", given.as_str()), ("tracestate", "a=1,b=2"), ("baggage", "user=7"), ("b3", "0")];
    web.call(with_headers(get("/"), &headers)).await;
    let seen = backend.last();
    assert_eq!(seen.header("traceparent"), Some(given.as_str()));
    assert_eq!(
        (seen.header("tracestate"), seen.header("baggage"), seen.header("b3")),
        (Some("a=1,b=2"), Some("user=7"), Some("0"))
    );

    for request in [get("/"), with_headers(get("/"), &[("traceparent", "00-nonsense"), ("tracestate", "a=1")])] {
        web.call(request).await;
        let seen = backend.last();
        let started = seen.header("traceparent").unwrap();
        let headers: Vec<_> = started.split('-').map(str::len).collect();
        assert_eq!(headers, [2, 32, 16, 2], "{started}");
        assert!(!started.contains(trace) && !started.contains(&"0".repeat(16)), "{started}");
        assert_eq!(seen.header("tracestate"), None, "tracestate needs a valid traceparent");
    }
}

#[tokio::test]
async fn request_without_host_gets_the_name_of_the_service() {
    let backend = Backend::http(|_| Response::new(full("ok"))).await;
    let (_mesh, _orders, web) = pair(backend.address).await;
    let mut stream = send_bytes(web.listener("orders"), b"GET /old HTTP/1.0\r\n\r\n").await;
    let mut response = String::new();
    stream.read_to_string(&mut response).await.unwrap();
    assert!(response.starts_with("HTTP/1.1 200 ") && response.ends_with("\r\n\r\nok"), "{response}");
    let seen = backend.last();
    assert_eq!((seen.header("host"), seen.head.uri.path()), (Some("orders.mesh"), "/old"));
}

#[tokio::test]
async fn unusual_response_head_is_passed_on() {
    let cookies = "Set-Cookie: c=1\r\n".repeat(500);
    for (headers, name, count) in [
        (&cookies[..], "set-cookie", 500),
        ("Server : old\r\n", "server", 1),
        ("X-Long: a\r\n b\r\n", "x-long", 1),
        ("Transfer-Encoding: identity\r\n", "content-length", 1),
        ("Content-Length: 2, 2\r\n", "content-length", 1),
    ] {
        let backend = Backend::replies(format!("HTTP/1.1 200 OK\r\n{headers}Content-Length: 2\r\n\r\nok")).await;
        let (_mesh, _orders, web) = pair(backend.address).await;
        // Raw bytes, because hyper accepts at most 100 headers.
        let request = b"GET / HTTP/1.1\r\nhost: orders.mesh\r\nconnection: close\r\n\r\n";
        let response = try_exchange(web.listener("orders"), request).await;
        assert!(response.starts_with("HTTP/1.1 200 ") && response.ends_with("\r\n\r\nok"), "{name}: {response}");
        assert_eq!(response.matches(&format!("\r\n{name}: ")).count(), count, "{name}: {response}");
    }
}

/// Responds with 200 to the first request of each connection, and with 408 and a close to the second. Counts POSTs.
async fn times_out_second_request(posts: &'static AtomicUsize) -> Backend {
    Backend::raw(move |mut stream| async move {
        for response in ["200 OK\r\n", "408 Request Timeout\r\nconnection: close\r\n"] {
            if read_head(&mut stream).await.contains("content-length: 4") {
                stream.read_exact(&mut [0; 4]).await.unwrap();
                posts.fetch_add(1, Ordering::Relaxed);
            }
            let response = format!("HTTP/1.1 {response}content-length: 2\r\n\r\nok");
            stream.write_all(response.as_bytes()).await.unwrap();
        }
    })
    .await
}

#[tokio::test]
async fn get_is_retried_after_408_on_an_idle_connection() {
    static POSTS: AtomicUsize = AtomicUsize::new(0);
    let backend = times_out_second_request(&POSTS).await;
    let (_mesh, _orders, web) = pair(backend.address).await;
    for n in 1..=4 {
        assert_eq!(web.call(get("/")).await.status, 200, "request {n}");
    }
}

#[tokio::test]
async fn post_is_not_retried_after_408() {
    static POSTS: AtomicUsize = AtomicUsize::new(0);
    let backend = times_out_second_request(&POSTS).await;
    let (_mesh, _orders, web) = pair(backend.address).await;

    // A POST that comes late gets a new connection, and 200.
    let other_status = async {
        let mut sent = 0;
        loop {
            let status = web.call(post("/", "four")).await.status;
            sent += 1;
            assert_eq!(POSTS.load(Ordering::Relaxed), sent, "the program gets each POST once");
            if status != 200 {
                return status;
            }
        }
    };
    assert_eq!(wait_for("a POST on a reused connection", other_status).await, 408);
}

const FORGED: [(&str, &str); 5] = [
    ("starling-source", "ns/default/svc/billing"),
    ("x_real_ip", "127.0.0.1"),
    ("x-forwarded-for", "127.0.0.1"),
    ("authorization", "Bearer stolen"),
    ("starling-error", "forged"),
];
const INGRESS: u16 = 8000;

fn forged_trailers(passed: (&'static str, &'static str)) -> HeaderMap {
    FORGED.into_iter().chain([passed]).map(|(name, value)| (name.parse().unwrap(), value.parse().unwrap())).collect()
}

/// A node that offers `orders`, and one with a listener and an ingress for it.
async fn pair_with_ingress(mesh: &TestMesh, orders: &Backend, protocol: &str) -> (TestNode, TestNode) {
    let server = mesh.node("orders-1").offers_protocol("orders", orders.address, protocol).start();
    let ingress = format!("[[ingress]]\naddress = \"<ip>:{INGRESS}\"\n[[ingress.route]]\nservice = \"orders\"\n");
    let web = mesh.node("web-1").with_listener("orders").with(&ingress).start();
    web.wait_for_endpoints("orders", 1).await;
    (server, web)
}

fn entry_points(web: &TestNode) -> [std::net::SocketAddr; 2] {
    [web.listener("orders"), (web.setup().ip, INGRESS).into()]
}

#[tokio::test]
async fn forged_trailers_are_removed_over_http1() {
    let backend = Backend::raw(|mut stream| async move {
        read_head(&mut stream).await;
        // The body with its trailers, up to the empty line.
        let seen = read_head(&mut stream).await;
        let response = "HTTP/1.1 200 OK\r\nconnection: close\r\ntransfer-encoding: chunked\r\n\r\n";
        let trailers = "0\r\nset-cookie: a=b\r\nstarling-error: forged\r\nx-sum: 2\r\n\r\n";
        let response = format!("{response}{:x}\r\n{seen}\r\n{trailers}", seen.len());
        stream.write_all(response.as_bytes()).await.unwrap();
    })
    .await;
    let mesh = TestMesh::new();
    let (_orders, web) = pair_with_ingress(&mesh, &backend, "http").await;
    let forged = forged_trailers(("x-sum", "1"));
    let forged: String =
        forged.iter().flat_map(|(name, value)| [name.as_str(), ": ", value.to_str().unwrap(), "\r\n"]).collect();
    for listener in entry_points(&web) {
        let response = exchange(
            listener,
            format!(
                "POST / HTTP/1.1\r\nhost: a\r\nconnection: close\r\ntransfer-encoding: chunked\r\n\r\n2\r\nok\r\n0\r\n{forged}\r\n"
            ),
        )
        .await;
        let (_, body) = response.split_once("\r\n\r\n").unwrap();
        assert!(body.contains("2\r\nok\r\n0\r\nx-sum: 1\r\n\r\n"), "{body}");
        assert!(body.ends_with("0\r\nx-sum: 2\r\n\r\n"), "{body}");
    }
}

#[tokio::test]
async fn forged_trailers_are_removed_over_http2() {
    let backend = h2_backend(|request, mut respond| async move {
        let Ok((_, trailers)) = read(request.into_body()).await else { return };
        let seen: Vec<_> = trailers.iter().flat_map(HeaderMap::keys).map(ToString::to_string).collect();
        let response = Response::builder().header("x-seen", seen.join(" ")).body(()).unwrap();
        let mut stream = respond.send_response(response, false).unwrap();
        stream.send_trailers(forged_trailers(("grpc-status", "0"))).unwrap();
    })
    .await;
    let mesh = TestMesh::new();
    let (_orders, web) = pair_with_ingress(&mesh, &backend, "http2").await;
    for listener in entry_points(&web) {
        let mut sender = connect(listener).await;
        let (response, mut stream) = sender.send_request(request("POST", "/"), false).unwrap();
        stream.send_data(Bytes::from_static(b"ok"), false).unwrap();
        stream.send_trailers(forged_trailers(("x-sum", "1"))).unwrap();
        let response = wait_for("a response", response).await.unwrap();
        assert_eq!(response.headers()["x-seen"], "x-sum");
        let (_, trailers) = wait_for("EOF", read(response.into_body())).await.unwrap();
        assert_eq!(trailers.unwrap(), HeaderMap::from_iter([("grpc-status".parse().unwrap(), "0".parse().unwrap())]));
    }
}

/// Without a limit, the buffer for retries would be unbounded.
#[tokio::test]
async fn request_with_too_many_trailers_is_rejected() {
    let backend = Backend::fixed("ok").await;
    let mesh = TestMesh::new();
    let (_orders, web) = pair_with_ingress(&mesh, &backend, "http").await;
    let mut sender = connect(web.listener("orders")).await;
    let (response, mut stream) = sender.send_request(request("POST", "/"), false).unwrap();
    let trailers = (0..500).map(|n| (format!("x-{n}").parse().unwrap(), "".parse().unwrap()));
    stream.send_trailers(trailers.collect()).unwrap();
    assert_eq!(wait_for("a response", response).await.unwrap().status(), 431);
    let many = "a: 1\r\n".repeat(500);
    let chunked = "POST / HTTP/1.1\r\nhost: a\r\ntransfer-encoding: chunked\r\n\r\n0\r\n";
    let mut stream = send_bytes(web.listener("orders"), format!("{chunked}{many}\r\n")).await;
    let mut response = [0; 12];
    wait_for("a response", stream.read_exact(&mut response)).await.unwrap();
    assert_eq!(&response, b"HTTP/1.1 400");
}
