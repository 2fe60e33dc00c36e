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

/// The span of `traceparent`, which must continue the trace.
fn span<'a>(head: &'a str, trace: &str, flags: &str) -> &'a str {
    let parts: Vec<_> = header(head, "traceparent").first().expect(head).split('-').collect();
    assert_eq!((parts[1], parts[3]), (&*format!("{trace:0>32}"), flags), "{head}");
    assert_ne!(parts[2], SPAN);
    parts[2]
}

#[tokio::test]
async fn b3_continues_its_trace_and_agrees_with_traceparent() {
    let [http1, http2] = header_echoes().await;
    let mesh = TestMesh::new();
    let _server =
        mesh.node("server-1").offers("orders", http1.address).offers_protocol("search", http2.address, "http2").start();
    let web = mesh.node("web-1").with_listener("orders").with_listener("search").start();
    web.wait_for_endpoints("orders", 1).await;
    web.wait_for_endpoints("search", 1).await;

    for (service, trace) in [("orders", TRACE), ("orders", &TRACE[16..]), ("search", TRACE)] {
        let single = format!("b3: {trace}-{SPAN}-1-05e3ac9a4f6e3b90");
        let head = received_head(web.listener(service), &[&single, "tracestate: a=1", "baggage: user=7"]).await;
        assert_eq!(header(&head, "b3"), [format!("{trace}-{}-1", span(&head, trace, "01"))]);
        assert_eq!((header(&head, "tracestate"), header(&head, "baggage")), (vec![], vec!["user=7"]));

        let ids = [format!("X-B3-TraceId: {trace}"), format!("X-B3-SpanId: {SPAN}")];
        let head = received_head(
            web.listener(service),
            &[&ids[0], &ids[1], "X-B3-ParentSpanId: 05e3ac9a4f6e3b90", "X-B3-Sampled: 0"],
        )
        .await;
        let received =
            ["traceid", "spanid", "sampled", "parentspanid"].map(|name| header(&head, &format!("x-b3-{name}")));
        assert_eq!(received, [vec![trace], vec![span(&head, trace, "00")], vec!["0"], vec![]]);

        let head = received_head(
            web.listener(service),
            &[&format!("traceparent: 00-{trace:0>32}-{SPAN}-00"), "tracestate: a=1", &single],
        )
        .await;
        assert_eq!(header(&head, "b3"), [format!("{trace}-{}-0", span(&head, trace, "00"))]);
        assert_eq!(header(&head, "tracestate"), ["a=1"]);
    }
}
