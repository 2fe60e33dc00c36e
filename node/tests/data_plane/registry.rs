//! Several instances on one node, from the configuration and from `starling register`.

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::Relaxed;

use http::Response;
use serde_json::json;

use super::backend::{Backend, closed_port, full};
use super::client::{call, get, post};
use super::nodes::{TestMesh, TestNode, eventually, wait_for};

/// A node that has registered `orders` with these options, and a caller.
async fn registered(options: &str) -> (TestMesh, TestNode, TestNode) {
    let mesh = TestMesh::new();
    let web = mesh.node("web-1").with_listener("orders").start();
    let host = mesh.node("host-1").may_run("orders").start();

    host.starling(&format!("register orders --port 80 {options}")).await.succeeds();
    web.wait_for_endpoints("orders", 1).await;
    (mesh, host, web)
}

async fn wait_for_body(web: &TestNode, body: &str) {
    wait_for(body, async { while web.call(get("/")).await.body != body {} }).await;
}

/// Runs a deployment while two clients send requests that are not safe to retry. All must succeed.
async fn under_load(web: &TestNode, deployment: impl Future<Output = ()>) {
    let is_done = AtomicBool::new(false);
    let client = async || {
        while !is_done.load(Relaxed) {
            let response = web.call(post("/", "order")).await;
            assert_eq!(response.status, 200, "{:?}", response.body);
        }
    };
    let deployment = async {
        deployment.await;
        is_done.store(true, Relaxed);
    };
    tokio::join!(client(), client(), deployment);
}

#[tokio::test]
async fn two_configured_copies_both_serve_and_call_as_their_service() {
    let blue = Backend::fixed("blue").await;
    let green = Backend::fixed("green").await;
    let mesh = TestMesh::new();
    let host = mesh.node("host-1").offers("orders", blue.address).offers("orders", green.address);
    let host = host.with("instance = 'green'\n").with_listener("orders").start();
    host.wait_for_endpoints("orders", 2).await;

    tokio::join!(wait_for_body(&host, "blue"), wait_for_body(&host, "green"));
    assert!(green.last().header("starling-source").unwrap().contains("orders"));
    host.starling("deregister orders --instance green").await.fails(1, "a service of the configuration");
}

#[tokio::test]
async fn copy_that_takes_the_default_name_is_refused_with_file_and_line() {
    let address = closed_port();
    let mesh = TestMesh::new();
    let host = mesh.node("host-1").offers("orders", address).offers("orders", address);
    let (setup, _) = host.with("instance = 'host-1'\n").write();

    let output = setup.node.command(&["validate", "-c"]).arg(setup.node.config()).output().unwrap();
    let errors = String::from_utf8_lossy(&output.stderr);
    let (location, cause) = errors.split_once(": service[1]: ").unwrap();
    assert!(location.ends_with(|last: char| last.is_ascii_digit()), "{errors}");
    assert!(cause.contains("already has an instance 'host-1'") && !output.status.success(), "{errors}");
}

#[tokio::test]
async fn blue_serves_until_its_replacement_passes_the_check() {
    let blue = Backend::fixed("blue").await;
    let is_ready = Arc::new(AtomicBool::new(false));
    let ready = Arc::clone(&is_ready);
    let green = Backend::http(move |_| {
        Response::builder().status(if ready.load(Relaxed) { 200 } else { 500 }).body(full("green")).unwrap()
    })
    .await;
    let (_mesh, host, web) = registered(&format!("--address {} --health /", blue.address)).await;

    let command = format!("register orders --port 80 --address {} --health /", green.address);
    let start = async {
        eventually("failed checks", || green.requests().len() >= 3).await;
        is_ready.store(true, Relaxed);
    };
    under_load(&web, async {
        let (output, ()) = tokio::join!(host.starling(&command), start);
        assert_eq!(output.succeeds().stdout, "changed service orders\n");
        assert_eq!(web.call(get("/")).await.body, "green");
    })
    .await;
}

#[tokio::test]
async fn replacement_that_never_passes_changes_nothing_unless_it_is_strict() {
    let blue = Backend::fixed("blue").await;
    let (_mesh, host, web) = registered(&format!("--address {}", blue.address)).await;
    let command = format!("register orders --port 80 --address {} --health / --wait 1ms", closed_port());

    host.starling(&command).await.fails(1, "the previous instance still serves");
    assert_eq!(web.call(get("/")).await.body, "blue");

    host.starling(&format!("{command} --health-strict")).await.succeeds();
    eventually("the strict check", || web.endpoints("orders")[0].strict).await;
}

#[tokio::test]
async fn deployment_with_two_names_fails_no_request_and_survives_a_restart() {
    let blue = Backend::fixed("blue").await;
    let green = Backend::fixed("green").await;
    let (_mesh, host, web) = registered(&format!("--instance blue --address {}", blue.address)).await;

    under_load(&web, async {
        let command = format!("register orders --instance green --port 80 --address {} --health /", green.address);
        let added = host.starling(&command).await.succeeds();
        assert_eq!(added.stdout + &added.stderr, "added instance green of service orders\n");

        host.starling("deregister orders").await.fails(4, "--instance");
        host.starling("deregister orders --instance blue").await.succeeds();
        eventually("only green", || web.endpoints("orders").iter().map(|one| one.instance.as_str()).eq(["green"]))
            .await;
        assert_eq!(web.call(get("/")).await.body, "green");
    })
    .await;

    let setup = host.setup().clone();
    host.stop().await.unwrap();
    let host = TestMesh::restart(&setup);
    let number = || Some(host.membership.view().load().services.values().next()?.first()?.key.instance);
    eventually("the instance", || number().is_some()).await;
    assert_eq!(number(), Some(1));
    wait_for_body(&web, "green").await;
}

#[tokio::test]
async fn listeners_and_ingresses_reach_a_registered_further_port() {
    let orders = Backend::fixed("orders").await;
    let admin = Backend::fixed("admin").await;
    let options = format!(
        "--address {} --named-port admin,address={},port=90 --health /up --health-port {} --health-host shop --health-header a=b",
        orders.address,
        admin.address,
        admin.address.port(),
    );
    let (mesh, _host, _web) = registered(&options).await;
    eventually("a check", || !admin.requests().is_empty()).await;
    assert_eq!([admin.last().header("host"), admin.last().header("a")], [Some("shop"), Some("b")]);

    let entries = "listener = [{ address = '<ip>:9001', service = 'orders', port = 90 }]
        ingress = [
            { address = '<ip>:9002', service = 'orders', port = 90 },
            { address = '<ip>:9003', route = [{ service = 'orders', port = 90 }] },
            { address = '<ip>:9004', route = [{ service = 'orders' }] },
        ]";
    let edge = mesh.node("edge-1").with(entries).start();
    edge.wait_for_endpoints("orders", 1).await;
    for (port, body) in [(9001, "admin"), (9002, "admin"), (9003, "admin"), (9004, "orders")] {
        assert_eq!(call(SocketAddr::new(edge.setup().ip, port), get("/")).await.body, body, "{port}");
    }
}

#[tokio::test]
async fn stored_registration_of_an_old_form_is_offered_beside_an_invalid_one() {
    let orders = Backend::fixed("orders").await;
    let mesh = TestMesh::new();
    let (setup, _) = mesh.node("host-1").may_run("orders").with_listener("orders").write();
    let stored = json!({
        "orders": {"address": orders.address, "port": 80, "labels": {}, "health": {"http": "/"}},
        "not-certified.shop": {"address": orders.address, "labels": {}},
    });
    std::fs::create_dir_all(setup.dir.join("data")).unwrap();
    std::fs::write(setup.dir.join("data/registered.json"), stored.to_string()).unwrap();

    let host = TestMesh::restart(&setup);
    wait_for_body(&host, "orders").await;
    let removed = host.starling("deregister orders --instance host-1").await;
    assert_eq!(removed.succeeds().stdout, "removed service orders\n");
}
