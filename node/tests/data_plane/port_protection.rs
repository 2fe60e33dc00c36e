//! The policies of `db` at its further ports, and under the other names of its program.

use serde_json::{Value, json};
use tokio::io::AsyncReadExt;
use tokio::net::TcpStream;

use super::backend::Backend;
use super::client::{call, expect, expect_head, get, send_bytes};
use super::nodes::{TestMesh, TestNode, wait_for};
use super::peers::{dial, header, send_stream};
use super::quotas::quota;
use super::routes::route;

const ONLY_OPEN: &str = "rules: [{ to: [{ paths: [/open] }] }]";
const AUDITED: &str = "the further ports of db stay open";

/// A node on which `db` has the ports 80, 9090 and 5432. `headless` shares the first, and `db-metrics` the second.
async fn database() -> (TestMesh, TestNode) {
    let main = Backend::fixed("main").await.address;
    let metrics = Backend::fixed("metrics").await.address;
    let sql = Backend::echo("sql").await.address;
    let ports = format!(
        "ports.metrics = {{ address = '{metrics}', port = 9090 }}
         ports.sql = {{ address = '{sql}', port = 5432, protocol = 'tcp' }}\n"
    );

    let mesh = TestMesh::new();
    let node = mesh
        .node("db-1")
        .offers("db", main)
        .with(&ports)
        .offers("headless", main)
        .offers("db-metrics", metrics)
        .start();
    for service in ["db", "headless", "db-metrics"] {
        node.wait_for_endpoints(service, 1).await;
    }
    (mesh, node)
}

fn policy(service: &str, spec: &str) -> String {
    format!(
        "apiVersion: starling/v1\nkind: AuthorizationPolicy\nmetadata: {{ name: {service} }}\nspec: {{ services: [{service}], {spec} }}\n"
    )
}

/// The status of a request, on which `why` must agree.
async fn status(node: &TestNode, name: &str, port: u16, path: &str) -> u16 {
    let status = call(node.proxy(), get(&format!("http://{name}.mesh:{port}{path}"))).await.error().0;

    let why = node.starling(&format!("why {name}.mesh --port {port} GET {path} -o json")).await.json();
    assert_eq!(why["allowed"], status == 200, "{name}:{port}{path} has status {status}: {why}");
    status
}

async fn open_sql(node: &TestNode, authority: &str) -> TcpStream {
    let mut tunnel =
        send_bytes(node.proxy(), format!("CONNECT {authority} HTTP/1.1\r\nhost: {authority}\r\n\r\n")).await;
    expect_head(&mut tunnel, 200).await;
    expect(&mut tunnel, "sql").await;
    tunnel
}

/// Service, port and new result of each call that `plan` lists.
async fn plan(node: &TestNode, options: &str) -> Value {
    let changes = node.starling(&format!("plan -o json {options}")).await.json();
    changes.as_array().unwrap().iter().map(|change| json!([change["dst"], change["port"], change["after"]])).collect()
}

#[tokio::test]
async fn policy_covers_each_port_and_each_name_of_its_program() {
    let (mesh, node) = database().await;
    let test = "tests: [{ from: db, to: headless, request: GET /secret, expect: denied }]";
    mesh.apply_text(&node, &policy("db", &format!("{ONLY_OPEN}, {test}"))).await.succeeds();

    for (name, port) in [("db", 9090), ("headless", 80), ("db-metrics", 80), ("db-1.headless.default", 80)] {
        assert_eq!(status(&node, name, port, "/open").await, 200, "{name}");
        assert_eq!(status(&node, name, port, "/secret").await, 403, "{name}");
    }
    assert_eq!(node.starling("why headless GET / -o json").await.json()["inherited"], json!(["db"]));
    assert!(node.starling("why db-2.db.default").await.stderr.contains("no node offers port 80 of db-2.db.default"));

    mesh.apply_text(&node, &policy("db-metrics", "rules: [{}]")).await.succeeds();
    assert_eq!(status(&node, "db", 9090, "/secret").await, 200);
    assert_eq!(status(&node, "db", 1234, "/secret").await, 403);
}

#[tokio::test]
async fn policy_covers_a_name_in_another_namespace() {
    let program = Backend::fixed("main").await.address;
    let mesh = TestMesh::new();
    let node = mesh.node("db-1").offers("db", program).offers("db.shop", program).start();
    for service in ["db", "db.shop"] {
        node.wait_for_endpoints(service, 1).await;
    }
    assert_eq!(status(&node, "db.shop", 80, "/secret").await, 200);

    let only_open = policy("db", ONLY_OPEN);
    assert_eq!(plan(&node, &format!("-f {}", mesh.file(&only_open))).await, json!([["db.shop", 80, "denied"]]));
    mesh.apply_text(&node, &only_open).await.succeeds();

    assert_eq!(status(&node, "db.shop", 80, "/open").await, 200);
    assert_eq!(status(&node, "db.shop", 80, "/secret").await, 403);
    let refusal = call(node.proxy(), get("http://db.shop.mesh/secret")).await.explanation().to_string();
    assert!(refusal.contains("db.shop leads to the same port as db, whose policy"), "{refusal}");
}

#[tokio::test]
async fn alias_is_audited_until_the_operator_enforces_all_ports() {
    let (mesh, node) = database().await;
    mesh.signed(&node, "policy ports audit").await.succeeds();
    assert!(mesh.apply_text(&node, &policy("db", ONLY_OPEN)).await.succeeds().stderr.contains(AUDITED));

    assert_eq!(status(&node, "db-metrics", 80, "/secret").await, 200);
    assert_eq!(status(&node, "db", 9090, "/secret").await, 403);
    assert_eq!(node.metric("starling_audited_total", &["dst=\"db-metrics\"", "would-deny"]), 1);
    assert!(node.starling("check").await.stdout.contains(AUDITED));
    assert_eq!(plan(&node, "--ports enforce").await, json!([["db-metrics", 80, "denied"]]));

    mesh.signed(&node, "policy ports enforce").await.succeeds();
    assert_eq!(status(&node, "db-metrics", 80, "/secret").await, 403);
    assert!(!node.starling("check").await.stdout.contains(AUDITED));
}

#[tokio::test]
async fn tcp_port_skips_rules_on_paths_and_obeys_rules_on_ports() {
    let (mesh, node) = database().await;
    let deny = |to: &str| policy("db", &format!("action: Deny, rules: [{{ to: [{{ {to} }}] }}]"));
    mesh.apply_text(&node, &deny("paths: [/secret]")).await.succeeds();
    let mut session = open_sql(&node, "db.mesh:5432").await;
    assert_eq!(status(&node, "db", 80, "/").await, 200);

    let by_port = deny("ports: [5432, 5433]");
    assert_eq!(plan(&node, &format!("-f {}", mesh.file(&by_port))).await, json!([["db", 5432, "denied"]]));

    let warnings = mesh.apply_text(&node, &by_port).await.succeeds().stderr;
    assert!(warnings.contains("has port 5433") && !warnings.contains("has port 5432"), "{warnings}");
    assert!(wait_for("the end of the session", session.read_u8()).await.is_err());
}

#[tokio::test]
async fn new_protected_sibling_ends_an_open_stream() {
    let sql = Backend::echo("sql").await.address;
    let mesh = TestMesh::new();
    let node = mesh.node("db-1").offers_protocol("headless", sql, "tcp").may_run("db").start();
    node.wait_for_endpoints("headless", 1).await;
    mesh.apply_text(&node, &policy("db", ONLY_OPEN)).await.succeeds();
    let mut session = open_sql(&node, "headless.mesh:80").await;

    node.starling(&format!("register db --address {sql} --port 80 --protocol tcp")).await.succeeds();
    assert!(wait_for("the end of the session", session.read_u8()).await.is_err());

    node.starling("deregister db").await.succeeds();
    open_sql(&node, "headless.mesh:80").await;
}

#[tokio::test]
async fn call_to_a_sibling_counts_for_a_trial() {
    let (mesh, node) = database().await;
    mesh.signed(&node, &format!("apply --for 10m -f {}", mesh.file(&policy("db", ONLY_OPEN)))).await.succeeds();

    assert_eq!(status(&node, "headless", 80, "/secret").await, 403);
    mesh.signed(&node, "confirm").await.succeeds();
}

#[tokio::test]
async fn policy_of_a_parent_sees_the_called_port_on_both_nodes() {
    let (mesh, node) = database().await;
    let backend = Backend::fixed("exported").await;
    let exporter = mesh.node("exporter-1").offers("exporter", backend.address).start();
    node.wait_for_endpoints("exporter", 1).await;
    exporter.wait_for_endpoints("db", 1).await;

    let at = |port: u16| {
        route("db", "", "{ backendRefs: [{ name: exporter, port: 80 }] }")
            .replace("name: db }", &format!("name: db, port: {port} }}"))
    };
    mesh.apply_text(&node, &at(5432)).await.fails(1, "this port of db is a tcp port");
    assert!(mesh.apply_text(&node, &at(9091)).await.stderr.contains("db has the port 80 or 5432 or 9090"));
    assert!(!mesh.apply_text(&node, &at(9090)).await.succeeds().stderr.contains("warning"));

    mesh.apply_text(&node, &policy("db", "rules: [{ to: [{ ports: [9090] }] }]")).await.succeeds();
    assert_eq!(status(&node, "db", 9090, "/").await, 200);
    assert_eq!(backend.requests().len(), 1);

    mesh.apply_text(&node, &policy("exporter", ONLY_OPEN)).await.succeeds();
    assert_eq!(status(&node, "db", 9090, "/").await, 403);
    assert_eq!(status(&node, "db-1.db.default", 9090, "/").await, 200);
}

#[tokio::test]
async fn service_without_instances_has_a_route_for_each_port() {
    let (mesh, node) = database().await;
    let at = |port: u16| {
        route(&format!("to-{port}"), "", &format!("{{ backendRefs: [{{ name: db, port: {port} }}] }}"))
            .replace(&format!("name: to-{port} }}"), &format!("name: front, port: {port} }}"))
    };
    let documents = [at(80), at(9090), policy("front", "rules: [{ to: [{ ports: [9090] }] }]")];
    mesh.apply_text(&node, &documents.join("---\n")).await.succeeds();

    assert_eq!(call(node.proxy(), get("http://front.mesh:9090/")).await.body, "metrics");
    assert_eq!(status(&node, "front", 80, "/").await, 403);
    assert_eq!(status(&node, "front", 1234, "/").await, 403);
}

#[tokio::test]
async fn udp_name_does_not_lead_to_the_tcp_port_at_its_address() {
    let backend = Backend::fixed("secret").await;
    let mesh = TestMesh::new();
    let node = mesh.node("db-1").offers("db", backend.address).offers_protocol("stats", backend.address, "udp").start();
    let (_dialer, connection) = dial(&mesh.tls("web-1", &["web"]), node.quic()).await;

    let request = header("ns/default/svc/web", "ns/default/svc/stats");
    assert_eq!(send_stream(&connection.unwrap(), &request).await.error, "not-served-here");
    assert!(backend.requests().is_empty());
}

#[tokio::test]
async fn route_between_two_ports_of_a_service_keeps_the_rules_of_the_called_one() {
    let (mesh, node) = database().await;
    let to_main =
        route("db", "", "{ backendRefs: [{ name: db, port: 80 }] }").replace("name: db }", "name: db, port: 9090 }");
    let deny = policy("db", "action: Deny, rules: [{ to: [{ ports: [9090], paths: [/secret] }] }]");
    let limit = quota("{ requests: 1, per: month, to: [{ ports: [9090] }] }", "").replace("orders", "db");
    mesh.apply_text(&node, &[to_main, deny, limit].join("---\n")).await.succeeds();

    assert_eq!(status(&node, "db", 9090, "/secret").await, 403);
    assert_eq!(status(&node, "db", 80, "/secret").await, 200);

    assert_eq!(call(node.proxy(), get("http://db.mesh:9090/")).await.body, "main");
    assert_eq!(call(node.proxy(), get("http://db.mesh:9090/")).await.status, 429);
}

fn monthly(service: &str, requests: u64, rest: &str) -> String {
    quota(&format!("{{ requests: {requests}, per: month }}"), rest).replace("orders", service)
}

async fn statuses<const N: usize>(node: &TestNode, names: [&str; N]) -> Vec<u16> {
    let mut statuses = Vec::new();
    for name in names {
        statuses.push(call(node.proxy(), get(&format!("http://{name}.mesh/"))).await.error().0);
    }
    statuses
}

async fn limits_of(node: &TestNode, name: &str) -> Value {
    node.starling(&format!("why {name} GET / -o json")).await.json()["quotas"].take()
}

#[tokio::test]
async fn quota_counts_the_calls_under_each_name_of_its_program() {
    let (mesh, node) = database().await;
    mesh.apply_text(&node, &[monthly("db", 3, ""), monthly("headless", 9, ", mode: Audit")].join("---\n"))
        .await
        .succeeds();

    assert_eq!(statuses(&node, ["headless", "db-metrics", "db"]).await, [200; 3]);
    assert_eq!(statuses(&node, ["headless", "db-metrics", "db", "db-1.headless.default"]).await, [429; 4]);
    assert_eq!(limits_of(&node, "db-metrics").await, json!(["default/db: 3 per month"]));
}

#[tokio::test]
async fn name_with_its_own_quota_or_its_own_allow_policy_inherits_no_quota() {
    let (mesh, node) = database().await;
    let documents = [monthly("db", 0, ""), monthly("headless", 1, ""), policy("db-metrics", "rules: [{}]")];
    mesh.apply_text(&node, &documents.join("---\n")).await.succeeds();

    assert_eq!(statuses(&node, ["db", "headless", "headless", "db-metrics"]).await, [429, 200, 429, 200]);
    assert_eq!(limits_of(&node, "headless").await, json!(["default/headless: 1 per month"]));
    assert_eq!(limits_of(&node, "db-metrics").await, Value::Null);
}

#[tokio::test]
async fn request_counts_once_if_the_parent_of_its_route_is_also_a_sibling() {
    let (mesh, node) = database().await;
    let to_headless = route("db", "", "{ backendRefs: [{ name: headless, port: 80 }] }");
    mesh.apply_text(&node, &[to_headless, monthly("db", 2, "")].join("---\n")).await.succeeds();

    assert_eq!(statuses(&node, ["db"; 3]).await, [200, 200, 429]);
}
