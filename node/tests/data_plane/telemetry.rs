//! Logs, access logs and metrics of both nodes.

use std::collections::BTreeSet;
use std::net::SocketAddr;

use serde_json::Value;
use starling_launcher::{GOSSIP_PORT, QUIC_PORT};

use super::backend::{Backend, closed_port, full};
use super::client::{call, get, post, with_headers};
use super::nodes::{Process, TestMesh, TestNode, eventually, pair};

fn lines(node: &TestNode) -> Vec<Value> {
    let text = std::fs::read_to_string(node.setup().dir.join("access.log")).unwrap_or_default();
    // The last line may be half written.
    let whole = text.rsplit_once('\n').map_or("", |(whole, _)| whole);
    whole.lines().map(|line| serde_json::from_str(line).unwrap_or_else(|error| panic!("{error}: {line}"))).collect()
}

async fn logged(node: &TestNode, count: usize) -> Vec<Value> {
    eventually(&format!("{count} lines"), || lines(node).len() >= count).await;
    let lines = lines(node);
    assert_eq!(lines.len(), count, "{lines:#?}");
    lines
}

/// Like [`pair`], but the calling node offers `web`, which is then the source of its requests.
async fn pair_with_source(orders: SocketAddr) -> (TestMesh, TestNode, TestNode) {
    let mesh = TestMesh::new();
    let server = mesh.node("orders-1").offers("orders", orders).start();
    let web = mesh.node("web-1").offers("web", orders).with_listener("orders").start();
    web.wait_for_endpoints("orders", 1).await;
    (mesh, server, web)
}

#[tokio::test]
async fn request_is_in_both_access_logs_with_all_keys() {
    let backend = Backend::http(|_| http::Response::new(full("response body"))).await;
    let (_mesh, orders, web) = pair_with_source(backend.address).await;
    let trace = "0af7651916cd43dd8448eb211c80319c";
    let parent = format!("00-{trace}-b7ad6b7169203331-00");
    web.call(with_headers(post("/cart?token=secret", "12345"), &[("traceparent", &parent)])).await;
    let (out, into) = (logged(&web, 1).await.remove(0), logged(&orders, 1).await.remove(0));
    for (line, direction) in [(&out, "outbound"), (&into, "inbound")] {
        for (name, value) in [
            ("direction", Value::from(direction)),
            ("src", "web".into()),
            ("dst", "orders".into()),
            ("endpoint", "orders-1".into()),
            ("protocol", "http".into()),
            ("method", "POST".into()),
            ("path", "/cart".into()),
            ("status", 200.into()),
            ("bytes_in", 5.into()),
            ("bytes_out", 13.into()),
            ("attempts", 1.into()),
            ("trace_id", trace.into()),
        ] {
            assert_eq!(line[name], value, "{name} of {line}");
        }
        assert!(line.get("error").is_none() && line["duration_ms"].as_f64().unwrap() > 0.0, "{line}");
        assert!(line["time"].as_str().unwrap().ends_with('Z'), "{line}");
    }
    assert!(out["peer"].as_str().unwrap().starts_with("127."), "{out}");
    assert_eq!(into["peer"], "spiffe://demo.example/node/web-1");
}

#[tokio::test]
async fn failure_is_in_the_access_log_with_its_error_code() {
    let mesh = TestMesh::new();
    let _orders = mesh.node("orders-1").offers("orders", closed_port()).start();
    let web = mesh.node("web-1").with_listener("orders").with_listener("nothing").start();
    web.wait_for_endpoints("orders", 1).await;
    web.call(get("/")).await;
    call(web.listener("nothing"), get("/")).await;
    let lines = logged(&web, 2).await;
    let actual: Vec<_> = lines.iter().map(|line| (&line["dst"], &line["status"], &line["error"])).collect();
    let entry = |dst: &str, error: &str| (Value::from(dst), Value::from(503), Value::from(error));
    let expected = [entry("orders", "upstream-connect"), entry("nothing", "no-such-service")];
    assert_eq!(actual, expected.iter().map(|(dst, status, error)| (dst, status, error)).collect::<Vec<_>>());
    assert!(lines[0]["attempts"].as_u64().unwrap() > 1 && lines[1]["attempts"] == 0, "{lines:#?}");
}

#[tokio::test]
async fn every_metric_has_help_and_process_metrics_exist() {
    let backend = Backend::fixed("ok").await;
    let (_mesh, _orders, web) = pair(backend.address).await;
    web.call(get("/")).await;
    let metrics = web.source.metrics(false);
    let named = |kind: &str| -> BTreeSet<&str> {
        metrics.lines().filter_map(|line| line.strip_prefix(kind)?.split(' ').next()).collect()
    };
    let undescribed: Vec<_> = named("# TYPE ").difference(&named("# HELP ")).copied().collect();
    assert!(undescribed.is_empty(), "{undescribed:?}");
    for name in ["process_cpu_seconds_total", "process_open_fds", "starling_ready", "starling_clock_offset_seconds"] {
        assert!(named("# TYPE ").contains(name), "{name}");
    }
}

#[tokio::test]
async fn gauges_of_a_service_end_with_its_last_host() {
    let backend = Backend::fixed("ok").await;
    let (_mesh, orders, web) = pair(backend.address).await;
    let usable = || web.metric("starling_usable_endpoints", &["dst=\"orders\""]);
    eventually("the endpoint is usable", || usable() == 1).await;

    orders.stop().await.unwrap();
    eventually("the service is gone", || !web.source.metrics(false).contains("starling_endpoints{")).await;
    assert_eq!(usable(), 0);
}

#[tokio::test]
async fn requests_are_counted_on_both_sides_of_their_route() {
    let backend = Backend::fixed("ok").await;
    let (_mesh, orders, web) = pair_with_source(backend.address).await;
    for _ in 0..7 {
        web.call(get("/")).await;
    }
    for (node, direction) in [(&web, "outbound"), (&orders, "inbound")] {
        let direction = format!("direction=\"{direction}\"");
        let labels =
            [&direction, "src=\"web\"", "dst=\"orders\"", "method=\"GET\"", "status_class=\"2xx\"", "tls=\"true\""];
        eventually("seven requests", || node.metric("starling_requests_total", &labels) == 7).await;
        let labels = [&direction[..], "src=\"web\"", "dst=\"orders\""];
        eventually("their durations", || node.metric("starling_request_duration_seconds_count", &labels) == 7).await;
    }
}

#[tokio::test]
async fn first_log_line_names_node_mesh_addresses_and_seeds() {
    let mesh = TestMesh::new();
    let seed = mesh.node("seed").write().0;
    let Process { agent, setup } = mesh.node("web-1").spawn();
    eventually("a line", || agent.log().contains('\n')).await;
    let log = agent.log();
    let line = log.lines().next().unwrap();
    let address = setup.ip;
    let expected = format!(
        "starting node=\"web-1\" mesh=demo.example address={address}:{QUIC_PORT} gossip_port={GOSSIP_PORT} seeds=\"{}:{QUIC_PORT}\"",
        seed.ip
    );
    assert!(line.ends_with(&expected), "{line}");
}
