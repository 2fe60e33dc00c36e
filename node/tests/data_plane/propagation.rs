//! The trace context that programs receive.

use std::net::SocketAddr;

use starling_identity::ca::{self, Administrator};
use tokio::io::AsyncWriteExt;

use super::backend::{Backend, read_head};
use super::client::{call, get};
use super::http2::h2_backend;
use super::nodes::{TestMesh, TestNode, pair, wait_for};

const TRACE: &str = "80f198ee56343ba864fe8b2a57d3eff7";
const SPAN: &str = "e457b5a2e4d86bd1";

/// An HTTP/1.1 and an HTTP/2 program that respond with the request headers.
async fn header_echoes() -> [Backend; 2] {
    let http1 = Backend::raw(|mut stream| async move {
        let head = read_head(&mut stream).await;
        let response = format!("HTTP/1.1 200 OK\r\nconnection: close\r\ncontent-length: {}\r\n\r\n{head}", head.len());
        let _ = stream.write_all(response.as_bytes()).await;
    });
    let http2 = h2_backend(|request, mut respond| async move {
        let lines = request.headers().iter().map(|(name, value)| format!("{name}: {}", value.to_str().unwrap()));
        let mut body = respond.send_response(http::Response::new(()), false).unwrap();
        body.send_data(lines.collect::<Vec<_>>().join("\n").into(), true).unwrap();
    });
    [http1.await, http2.await]
}

/// Sends these header lines, and returns those that the program received.
async fn received_head(listener: SocketAddr, lines: &[&str]) -> String {
    let mut request = get("/");
    for line in lines {
        let (name, value) = line.split_once(": ").unwrap();
        request.headers_mut().append(name.parse::<http::HeaderName>().unwrap(), value.parse().unwrap());
    }
    String::from_utf8(call(listener, request).await.body.to_vec()).unwrap()
}

fn header<'a>(head: &'a str, name: &str) -> Vec<&'a str> {
    head.lines().filter_map(|line| line.strip_prefix(name)?.strip_prefix(": ")).collect()
}

/// The mode that applies to a request without a trace.
async fn mode_at(listener: SocketAddr) -> &'static str {
    let head = received_head(listener, &["x-echo: 1"]).await;
    assert_eq!(header(&head, "x-echo"), ["1"], "{head}");

    match header(&head, "traceparent")[..] {
        [] => "off",
        [value] if value.starts_with("ff-") => "private",
        [value] if value.starts_with("00-") && matches!(&value[52..], "-00" | "-01") => "start",
        _ => panic!("{head}"),
    }
}

async fn set_mode(mesh: &TestMesh, node: &TestNode, mode: &str, listener: SocketAddr) {
    mesh.signed(node, &format!("policy traceparent {mode}")).await.succeeds();
    wait_for(mode, async { while mode_at(listener).await != mode {} }).await;
}

#[tokio::test]
async fn new_mesh_adds_no_traceparent_until_its_owner_asks() {
    for (echo, protocol) in header_echoes().await.iter().zip(["http", "http2"]) {
        let mesh = TestMesh::new();
        let node =
            mesh.node("host-1").offers_protocol("orders", echo.address, protocol).with_listener("orders").start();
        let listener = node.listener("orders");
        node.wait_for_endpoints("orders", 1).await;
        assert_eq!(mode_at(listener).await, "off");

        // The first `Mesh` document changes nothing.
        mesh.signed(&node, "policy default allow").await.succeeds();
        assert!(!node.starling("check").await.stdout.contains("traceparent"));
        assert_eq!(mode_at(listener).await, "off");

        let sent = format!("traceparent: 00-{TRACE}-{SPAN}-01");
        assert!(received_head(listener, &[&sent]).await.contains(&sent));
        let trace = format!("trace {TRACE}");
        wait_for("the hint", async { while !node.starling(&trace).await.stderr.contains("traceparent start") {} })
            .await;

        set_mode(&mesh, &node, "start", listener).await;
        assert!(!node.starling(&trace).await.succeeds().stderr.contains("traceparent"));
        set_mode(&mesh, &node, "off", listener).await;
    }
}

#[tokio::test]
async fn existing_mesh_keeps_its_traceparent_and_check_asks_for_a_choice() {
    let [echo, _] = header_echoes().await;
    let (mesh, orders, web) = pair(echo.address).await;
    let listener = web.listener("orders");

    let owner = Administrator::open(&mesh.path("ca")).unwrap();
    let as_released = ca::change_mesh(&owner, Vec::new(), |spec| {
        spec.traceparent = None;
        Ok(())
    });
    as_released.unwrap();
    drop(owner);
    mesh.signed(&orders, "policy ports enforce").await.succeeds();

    wait_for("the private header", async { while mode_at(listener).await != "private" {} }).await;
    assert!(orders.starling("check").await.stdout.contains("starling policy traceparent"));

    set_mode(&mesh, &orders, "private", listener).await;
    assert!(!orders.starling("check").await.stdout.contains("traceparent"));
}

#[tokio::test]
async fn traceparent_of_a_service_overrides_the_ingress_which_overrides_the_mesh() {
    const INGRESSES: [(u16, &str, &str, &str); 4] = [
        (8080, "orders", "start", "start"),
        (8081, "orders", "off", "off"),
        (8082, "orders", "private", "private"),
        (8083, "search", "start", "off"),
    ];

    let [echo, _] = header_echoes().await;
    let mesh = TestMesh::new();
    let server = mesh.node("server-1").offers("orders", echo.address).offers("search", echo.address);
    let server = server.with("traceparent = 'off'\n").start();

    let mut web = mesh.node("web-1").with_listener("orders").with_listener("search");
    for (port, service, mode, _) in INGRESSES {
        web =
            web.with(&format!("[[ingress]]\naddress = '<ip>:{port}'\nservice = '{service}'\ntraceparent = '{mode}'\n"));
    }
    let web = web.start();
    web.wait_for_endpoints("orders", 1).await;
    web.wait_for_endpoints("search", 1).await;

    for of_mesh in ["off", "start"] {
        set_mode(&mesh, &server, of_mesh, web.listener("orders")).await;

        assert_eq!(mode_at(web.listener("search")).await, "off");
        for (port, _, _, expected) in INGRESSES {
            assert_eq!(mode_at((web.setup().ip, port).into()).await, expected, "{port}");
        }
    }
}

#[tokio::test]
async fn trace_headers_of_the_client_arrive_unchanged() {
    let [http1, http2] = header_echoes().await;
    let mesh = TestMesh::new();
    let server =
        mesh.node("server-1").offers("orders", http1.address).offers_protocol("search", http2.address, "http2").start();
    let web = mesh.node("web-1").with_listener("orders").with_listener("search").start();
    web.wait_for_endpoints("orders", 1).await;
    web.wait_for_endpoints("search", 1).await;
    set_mode(&mesh, &server, "private", web.listener("orders")).await;

    for (service, trace) in [("orders", TRACE), ("orders", &TRACE[16..]), ("search", TRACE)] {
        let w3c = format!("traceparent: 00-{trace:0>32}-{SPAN}-03");
        let single = format!("b3: {trace}-{SPAN}-1-05e3ac9a4f6e3b90");
        let trace_id = format!("x-b3-traceid: {trace}");
        let span_id = format!("x-b3-spanid: {SPAN}");

        for (lines, version, flags) in [
            (&[&*w3c, "tracestate: a=1", &single][..], "00", "03"),
            (&[&single, "baggage: user=7"], "ff", "01"),
            (&[&trace_id, &span_id, "x-b3-parentspanid: 05e3ac9a4f6e3b90", "x-b3-sampled: 0"], "ff", "81"),
        ] {
            let head = received_head(web.listener(service), lines).await;
            assert!(lines.iter().all(|sent| head.lines().any(|line| line == *sent)), "{head}");

            let [traceparent] = header(&head, "traceparent")[..] else { panic!("{head}") };
            assert!(traceparent.starts_with(&format!("{version}-{trace:0>32}-")), "{head}");
            assert!(traceparent.ends_with(flags), "{head}");
        }
    }
}
