//! The trace context that programs receive.

use std::net::SocketAddr;

use tokio::io::AsyncWriteExt;

use crate::backend::{Backend, read_head};
use crate::client::{call, get};
use crate::http2::h2_backend;
use crate::nodes::TestMesh;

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

#[tokio::test]
async fn trace_headers_of_the_client_arrive_unchanged() {
    let [http1, http2] = header_echoes().await;
    let mesh = TestMesh::new();
    let _server =
        mesh.node("server-1").offers("orders", http1.address).offers_protocol("search", http2.address, "http2").start();
    let web = mesh.node("web-1").with_listener("orders").with_listener("search").start();
    web.wait_for_endpoints("orders", 1).await;
    web.wait_for_endpoints("search", 1).await;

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
