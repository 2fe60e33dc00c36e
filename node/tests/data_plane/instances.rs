//! Calls to one port of a service, and to one of its instances.

use starling_proto::Port;
use starling_proto::mesh::v1;

use super::backend::{Backend, status_backend};
use super::client::{FullResponse, call, expect, expect_head, get, send_bytes};
use super::nodes::{TestMesh, TestNode, eventually};
use super::peers::{dial, header, send_stream};
use super::quotas::{apply, monthly};
use super::routes::route;

/// A node with the version `name` of `orders`. Port 80 responds with `name`, port 9090 with `metrics`, and port 5432 greets with `name`.
async fn instance(mesh: &TestMesh, name: &'static str, metrics: &'static str) -> TestNode {
    let keys = format!(
        "labels.version = '{name}'
         ports.metrics = {{ address = '{}', port = 9090 }}
         ports.sql = {{ address = '{}', port = 5432, protocol = 'tcp' }}\n",
        Backend::fixed(metrics).await.address,
        Backend::echo(name).await.address,
    );
    mesh.node(name).offers("orders", Backend::fixed(name).await.address).with(&keys).start()
}

async fn caller(mesh: &TestMesh, instances: usize) -> TestNode {
    let web = mesh.node("web-1").start();
    eventually("the instances", || web.endpoints("orders").iter().filter(|one| one.port == 80).count() == instances)
        .await;
    web
}

async fn blue_and_green() -> (TestMesh, [TestNode; 3]) {
    let mesh = TestMesh::new();
    let blue = instance(&mesh, "blue", "metrics of blue").await;
    let green = instance(&mesh, "green", "metrics of green").await;
    let web = caller(&mesh, 2).await;
    (mesh, [blue, green, web])
}

async fn fetch(web: &TestNode, authority: &str) -> FullResponse {
    call(web.proxy(), get(&format!("http://{authority}/"))).await
}

async fn assert_always(web: &TestNode, authority: &str, body: &str) {
    for _ in 0..10 {
        assert_eq!(fetch(web, authority).await.body, body, "{authority}");
    }
}

#[tokio::test]
async fn declared_port_is_reached_only_where_it_exists_and_any_other_is_the_default() {
    let mesh = TestMesh::new();
    let _blue = instance(&mesh, "blue", "metrics").await;
    let _old = mesh.node("old").offers("orders", Backend::fixed("blue").await.address).start();
    let web = caller(&mesh, 2).await;

    assert_always(&web, "orders.mesh:9090", "metrics").await;
    assert_always(&web, "orders.mesh:1234", "blue").await;
    assert_eq!(fetch(&web, "old.orders.default.mesh:9090").await.error(), (503, "no-endpoint"));
}

#[tokio::test]
async fn instance_name_reaches_each_port_of_that_instance() {
    let (_mesh, [_blue, _green, web]) = blue_and_green().await;

    for name in ["blue", "green"] {
        let host = format!("{name}.orders.default.mesh");
        assert_always(&web, &host, name).await;
        assert_always(&web, &format!("{host}:9090"), &format!("metrics of {name}")).await;

        let mut tunnel = send_bytes(web.proxy(), format!("CONNECT {host}:5432 HTTP/1.1\r\nhost: {host}\r\n\r\n")).await;
        expect_head(&mut tunnel, 200).await;
        expect(&mut tunnel, name).await;
    }
}

#[tokio::test]
async fn route_applies_to_its_own_port_and_never_to_a_pinned_call() {
    let (mesh, [_blue, _green, web]) = blue_and_green().await;
    let to_green = route("orders", "", "{ backendRefs: [{ name: orders-green, port: 80 }] }");
    mesh.apply_text(&web, &to_green).await.succeeds();

    assert_always(&web, "orders.mesh", "green").await;
    assert_always(&web, "blue.orders.default.mesh", "blue").await;
    assert!(fetch(&web, "orders.mesh:9090").await.body.starts_with(b"metrics"));

    let of_metrics = to_green.replace("port: 80", "port: 9090").replace("name: orders }", "name: orders, port: 9090 }");
    mesh.apply_text(&web, &of_metrics).await.succeeds();

    assert_always(&web, "orders.mesh:9090", "metrics of green").await;
    assert!(!fetch(&web, "orders.mesh").await.body.starts_with(b"metrics"));
}

#[tokio::test]
async fn pinned_call_is_not_retried_elsewhere() {
    let mesh = TestMesh::new();
    let (failing, _) = status_backend(503).await;
    let working = Backend::fixed("served").await;
    let _blue = mesh.node("blue").offers("orders", failing.address).start();
    let _green = mesh.node("green").offers("orders", working.address).start();
    let web = caller(&mesh, 2).await;

    // More failures than open a circuit breaker.
    for _ in 0..20 {
        assert_eq!(fetch(&web, "blue.orders.default.mesh").await.error(), (503, ""));
    }
    assert!(working.requests().is_empty());
}

#[tokio::test]
async fn pinned_call_meets_quota_and_policy() {
    let mesh = TestMesh::new();
    let blue = instance(&mesh, "blue", "metrics").await;
    let web = caller(&mesh, 1).await;

    apply(&mesh, &[&blue], &monthly(1)).await;
    assert_eq!(fetch(&web, "blue.orders.default.mesh").await.status, 200);
    assert_eq!(fetch(&web, "blue.orders.default.mesh:9090").await.status, 429);

    mesh.apply(&blue, "orders", Some(r#"{"services": ["orders"], "rules": [{"to": [{"paths": ["/open"]}]}]}"#)).await;
    assert_eq!(fetch(&web, "blue.orders.default.mesh:9090").await.error(), (403, "denied"));
}

#[tokio::test]
async fn name_with_two_owners_fails() {
    let mesh = TestMesh::new();
    let backend = Backend::fixed("served").await;
    let _owners =
        ["a", "b"].map(|node| mesh.node(node).offers("orders", backend.address).with("instance = 'twin'\n").start());
    let web = caller(&mesh, 2).await;

    assert_eq!(fetch(&web, "twin.orders.default.mesh").await.error(), (503, "no-endpoint"));
    assert_always(&web, "orders.mesh", "served").await;
}

#[tokio::test]
async fn serving_node_trusts_name_and_port_over_the_number_of_an_endpoint() {
    let mesh = TestMesh::new();
    let blue = instance(&mesh, "blue", "metrics").await;
    let (_dialer, connection) = dial(&mesh.tls("web-1", &["web"]), blue.quic()).await;
    let connection = connection.unwrap();
    let default = || header("ns/default/svc/web", "ns/default/svc/orders");

    let by_port_only = v1::StreamHeader { destination_port: 9090, ..default() };
    assert_eq!(send_stream(&connection, &by_port_only).await.content_length, "metrics".len() as u64);

    let for_former_owner = v1::StreamHeader { pinned: "green".to_owned(), ..default() };
    let for_removed_port = v1::StreamHeader { instance: Port::tcp(9091).endpoint_number(0), ..default() };
    for outdated in [for_former_owner, for_removed_port] {
        assert_eq!(send_stream(&connection, &outdated).await.error, "not-served-here");
    }
}
