//! Instances, ports and standbys in commands, metrics, the diagnosis and the service discovery of Prometheus.

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicU16, Ordering};
use std::time::Duration;

use http::Response;
use serde_json::{Value, json};
use starling_admin::CheckState;

use super::backend::{Backend, closed_port, full, status_backend};
use super::client::{call, get};
use super::health::admin_get;
use super::nodes::{NodeBuilder, TestMesh, TestNode, eventually, wait_for};

const STRICT: &str = "health = { http = '/', strict = true, interval = '100ms', timeout = '30s' }";

/// The node `a` with the instances `blue` and `green` of `db`, which both have these keys.
fn two_copies<'m>(mesh: &'m TestMesh, [blue, green]: [SocketAddr; 2], keys: &str) -> NodeBuilder<'m> {
    mesh.node("a")
        .offers("db", blue)
        .with(&format!("instance = 'blue'\n{keys}\n"))
        .offers("db", green)
        .with(&format!("instance = 'green'\n{keys}\n"))
}

pub(crate) async fn poll<T>(what: &str, attempt: impl AsyncFn() -> Option<T>) -> T {
    let polling = async {
        let mut ticks = tokio::time::interval(Duration::from_millis(50));
        loop {
            ticks.tick().await;
            if let Some(result) = attempt().await {
                return result;
            }
        }
    };
    wait_for(what, polling).await
}

async fn dashboard(node: &TestNode) -> Value {
    let query = serde_json::from_value(json!({ "view": "service", "q": "db" })).unwrap();
    serde_json::from_slice(&node.source.mesh_view().page(query).await).unwrap()
}

/// Waits for a complete catalog.
async fn targets(node: &TestNode, route: &str) -> Vec<Value> {
    poll("the targets", async || {
        let response = admin_get(node, &format!("/v1/prometheus/{route}")).await;
        serde_json::from_str(response.split_once("\r\n\r\n")?.1).ok()
    })
    .await
}

async fn warnings(node: &TestNode) -> Vec<String> {
    let mut reports = node.source.check().await;
    reports.retain(|one| ["endpoints", "instances", "services"].contains(&&*one.check) && one.state != CheckState::Ok);
    reports.into_iter().map(|report| report.found).collect()
}

#[tokio::test]
async fn commands_and_metrics_show_two_copies_with_two_ports() {
    let mesh = TestMesh::new();
    let copies = [Backend::fixed("blue").await.address, Backend::fixed("green").await.address];
    let keys = format!(
        "ports.metrics = {{ address = '{}', port = 9090, protocol = 'http' }}",
        Backend::fixed("").await.address
    );
    let node = two_copies(&mesh, copies, &keys).offers("db-read", copies[1]).start();
    node.wait_for_endpoints("db", 2).await;
    node.wait_for_endpoints("db-read", 1).await;

    let table = node.starling("endpoints db").await.succeeds().stdout;
    let rows: Vec<_> = table.lines().map(|line| line.split_whitespace().collect::<Vec<_>>()[6..8].join(" ")).collect();
    assert_eq!(rows, ["INSTANCE PORT", "blue 80", "blue metrics:9090", "green 80", "green metrics:9090"]);
    assert_eq!(node.starling("endpoints db -o json").await.json()[1]["further_ports"][0]["port"], 9090);

    let table = node.starling("services db -o wide").await.succeeds().stdout;
    assert!(["2/2", "metrics:9090/http", "db-read"].iter().all(|part| table.contains(part)), "{table}");
    assert_eq!(node.source.status().services.endpoints, 5);

    assert_eq!(node.metric("starling_endpoints", &["\"db\""]), 2);
    assert_eq!(node.metric("starling_breaker_state", &["\"db\""]), 4);
    assert_eq!(node.source.metrics(false).matches("starling_concurrency_limit{service=\"db\"").count(), 1);
}

#[tokio::test]
async fn closed_further_port_is_a_warning_only_after_a_refused_call() {
    let mesh = TestMesh::new();
    let keys = format!("ports.quorum = {{ address = '{}', port = 2888 }}\n", closed_port());
    let node = mesh.node("a").offers("zk", Backend::fixed("").await.address).with(&keys).start();
    node.wait_for_endpoints("zk", 1).await;
    let services = async || node.source.check().await.into_iter().find(|report| report.check == "services").unwrap();

    let report = services().await;
    assert!(report.state == CheckState::Ok && report.found.contains("closed: zk at"), "{report:?}");

    call(node.proxy(), get("http://a.zk.default.mesh:2888/")).await;
    assert_eq!(services().await.state, CheckState::Warning);
}

#[tokio::test]
async fn errors_are_blamed_on_the_copy_that_sends_them() {
    let mesh = TestMesh::new();
    let node = two_copies(&mesh, [Backend::fixed("").await.address, status_backend(500).await.0.address], "").start();
    node.wait_for_endpoints("db", 2).await;

    poll("the diagnosis", async || {
        for instance in ["blue", "green"] {
            call(node.proxy(), get(&format!("http://{instance}.db.default.mesh/"))).await;
        }
        let cause = dashboard(&node).await["problems"][0]["cause"].clone();
        (cause == "its program on host a (instance green) responds with errors").then_some(())
    })
    .await;
}

#[tokio::test]
async fn standby_is_no_problem_until_the_primary_is_demoted() {
    let role = Arc::new(AtomicU16::new(200));
    let status = Arc::clone(&role);
    let primary =
        Backend::http(move |_| Response::builder().status(status.load(Ordering::Relaxed)).body(full("")).unwrap())
            .await;

    let mesh = TestMesh::new();
    let node = two_copies(&mesh, [primary.address, status_backend(503).await.0.address], STRICT).start();
    node.wait_for_endpoints("db", 1).await;
    eventually("the standby", || node.metric("starling_standby_endpoints", &[]) == 1).await;

    let page = dashboard(&node).await;
    assert_eq!(page["problems"], json!([]));
    assert_eq!(page["services"][0]["endpoints"][1]["state"], "standby");
    assert_eq!(warnings(&node).await, [""; 0]);
    assert_eq!(targets(&node, "instances").await[1]["labels"]["__meta_starling_healthy"], "false");

    role.store(503, Ordering::Relaxed);
    let page = poll("the outage", async || {
        let page = dashboard(&node).await;
        // The cause comes from the catalog, and the event from the history.
        let has_cause = page["problems"][0]["cause"] == "no instance passes its strict health check";
        let has_event = page["events"][0]["instances"] == json!(["blue.db.default"]);
        (has_cause && has_event).then_some(page)
    })
    .await;

    assert_eq!(page["problems"][0]["severity"], "failing");
    assert!(warnings(&node).await.concat().contains("a (instance blue) is standby"));
}

#[tokio::test]
async fn targets_of_a_crashed_host_stay_until_it_is_removed() {
    let mesh = TestMesh::new();
    let _seed = mesh.node("seed").start();
    let mut crashing = mesh.node("db-1").offers("db", Backend::fixed("").await.address).spawn();
    let web = mesh.node("web").start();
    web.wait_for_endpoints("db", 1).await;

    let assert_listed = async |node: &TestNode, healthy: &str| {
        let instances = targets(node, "instances").await;
        assert_eq!(instances[0]["targets"], json!(["db-1.db.default.mesh:80"]));
        assert_eq!(instances[0]["labels"]["__meta_starling_healthy"], healthy);
        assert_eq!(targets(node, "nodes").await[0]["labels"]["__meta_starling_node"], "db-1");
    };
    assert_listed(&web, "true").await;

    crashing.kill();
    eventually("the endpoint is gone", || web.endpoints("db").is_empty()).await;
    assert_listed(&web, "false").await;

    let setup = web.setup().clone();
    web.stop().await.unwrap();
    let web = TestMesh::restart(&setup);
    assert_listed(&web, "false").await;

    poll("the removal", async || web.source.force_leave("db-1", false).await.ok()).await;
    poll("no targets", async || targets(&web, "instances").await.is_empty().then_some(())).await;
}

#[tokio::test]
async fn node_that_has_not_joined_lists_no_targets() {
    let mesh = TestMesh::new();
    let (seed, _) = mesh.node("seed").write();
    let web = mesh.node("web").start();
    mesh.signed(&web, "policy default allow").await.succeeds();
    eventually("the node serves alone", || web.source.ready().is_ok()).await;

    for route in ["nodes", "instances"] {
        let response = admin_get(&web, &format!("/v1/prometheus/{route}")).await;
        assert!(response.starts_with("HTTP/1.1 503"), "{response}");
    }

    let _seed = TestMesh::restart(&seed);
    assert_eq!(targets(&web, "nodes").await.len(), 2);
}
