//! What a GET, a POST and a TCP connection experience in each kind of failure, over real sockets. The other cases run on virtual
//! time, in `starling_balancing::recovery`.

use std::net::SocketAddr;

use starling_admin::EndpointState;
use tokio::io::AsyncReadExt;
use tokio::net::TcpStream;

use super::backend::{Backend, closed_port};
use super::client::{get, post};
use super::nodes::{NodeBuilder, TestMesh, TestNode, eventually, wait_for};
use super::tcp::LONG_GRACE;

const STRICT: &str = "health = { tcp = true, strict = true, interval = \"200ms\" }\n";
const SERVED: [&str; 3] = ["served"; 3];

/// A node with the HTTP service `orders` and the TCP service `db`.
fn server<'m>(mesh: &'m TestMesh, name: &'static str, [orders, db]: [SocketAddr; 2], keys: &str) -> NodeBuilder<'m> {
    mesh.node(name).offers("orders", orders).with(keys).offers_protocol("db", db, "tcp").with(keys)
}

async fn programs() -> [SocketAddr; 2] {
    [Backend::fixed("served").await.address, Backend::echo("served").await.address]
}

async fn caller(mesh: &TestMesh, keys: &str) -> TestNode {
    let web = mesh.node("web-1").with_listener("orders").with_listener("db").with(keys).start();
    eventually("both services", || ["orders", "db"].iter().all(|name| !web.endpoints(name).is_empty())).await;
    web
}

/// The results of the three calls. `meanwhile` runs once they wait.
async fn results(web: &TestNode, meanwhile: Option<impl Future>) -> [String; 3] {
    let request = async |request| {
        let response = web.call(request).await;
        let body = String::from_utf8_lossy(&response.body);
        response.header("starling-error").unwrap_or(&body).to_owned()
    };
    let connection = async {
        let mut stream = TcpStream::connect(web.listener("db")).await.unwrap();
        let mut greeting = [0; 6];
        let read = wait_for("a greeting or a reset", stream.read_exact(&mut greeting)).await;
        read.map_or_else(|_| "reset".to_owned(), |_| String::from_utf8_lossy(&greeting).into_owned())
    };
    let recovery = async {
        let meanwhile = meanwhile?;
        eventually("all three wait", || web.metric("starling_local_connections", &[]) >= 3).await;
        Some(meanwhile.await)
    };

    let (get, post, tcp, _recovered) = tokio::join!(request(get("/")), request(post("/", "")), connection, recovery);
    [get, post, tcp]
}

async fn final_results(web: &TestNode) -> [String; 3] {
    results(web, None::<std::future::Ready<()>>).await
}

/// Waits until the caller has noticed that the node does not respond.
async fn wait_for_silence(web: &TestNode) {
    eventually("the silence", || web.endpoints("orders").iter().all(|one| one.state != EndpointState::Ready)).await;
}

#[tokio::test]
async fn calls_fail_if_their_only_program_has_crashed() {
    let mesh = TestMesh::new();
    let _server = server(&mesh, "orders-1", [closed_port(); 2], "").start();
    let web = caller(&mesh, "").await;

    assert_eq!(final_results(&web).await, ["upstream-connect", "upstream-connect", "reset"]);
}

#[tokio::test]
async fn calls_wait_for_a_restart() {
    let mesh = TestMesh::new();
    let node = server(&mesh, "orders-1", programs().await, "").start();
    let web = caller(&mesh, "").await;
    assert_eq!(final_results(&web).await, SERVED);

    let parked = node.park().await;
    assert_eq!(results(&web, Some(async { parked.resume() })).await, SERVED);
}

#[tokio::test]
async fn calls_wait_for_the_end_of_an_outage() {
    let mesh = TestMesh::new();
    let mut node = server(&mesh, "orders-1", programs().await, "").with(LONG_GRACE).spawn();
    let web = caller(&mesh, LONG_GRACE).await;
    assert_eq!(final_results(&web).await, SERVED);

    node.agent.stop();
    wait_for_silence(&web).await;
    let outage = async {
        eventually("orders-1 is down", || web.endpoints("orders").is_empty()).await;
        node.agent.cont();
    };
    assert_eq!(results(&web, Some(outage)).await, SERVED);
}

#[tokio::test]
async fn calls_fail_if_an_outage_outlasts_the_grace_period() {
    let mesh = TestMesh::new();
    let mut node = server(&mesh, "orders-1", programs().await, "").spawn();
    let web = caller(&mesh, "[mesh]\noutage_grace = \"4s\"\n").await;
    assert_eq!(final_results(&web).await, SERVED);

    node.agent.stop();
    eventually("orders-1 is down", || web.endpoints("orders").is_empty()).await;
    assert_eq!(final_results(&web).await, ["connect-timeout", "connect-timeout", "reset"]);
}

#[tokio::test]
async fn calls_wait_for_the_next_primary_and_fail_without_one() {
    let mesh = TestMesh::new();
    let _demoted = server(&mesh, "orders-1", [closed_port(); 2], STRICT).start();
    let web = caller(&mesh, "").await;
    assert_eq!(final_results(&web).await, ["no-endpoint", "no-endpoint", "reset"]);

    let next = server(&mesh, "orders-2", programs().await, STRICT);
    assert_eq!(results(&web, Some(async { next.start() })).await, SERVED);
}
