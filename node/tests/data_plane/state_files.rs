//! A node that restarts after one of its state files was deleted, truncated or made unreadable.

use std::fs;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};

use http::Request;
use http_body_util::Full;
use serde_json::Value;
use starling_host::state_file::testing::Accident;

use super::backend::Backend;
use super::client::{call, get};
use super::nodes::{TestMesh, TestNode, eventually, wait_for};

fn state_file(node: &TestNode, name: &str) -> PathBuf {
    node.setup().dir.join("data").join(name)
}

async fn restart_after(node: TestNode, accident: impl FnOnce()) -> TestNode {
    let setup = node.setup().clone();
    node.stop().await.unwrap();

    accident();
    TestMesh::restart(&setup)
}

async fn findings(node: &TestNode) -> Vec<Value> {
    let reports: Vec<Value> = serde_json::from_str(&node.starling("check -o json").await.stdout).unwrap();
    reports.into_iter().filter(|report| report["check"] == "state-files").collect()
}

/// Checks that `check` names only this file, until the copy that its hint names is deleted.
async fn expect_warning_and_end_it(node: &TestNode, file: &Path) {
    let copy = file.with_added_extension("damaged");
    let [finding] = &findings(node).await[..] else { panic!("expected one finding about {}", file.display()) };

    assert_eq!(finding["state"], "warning");
    assert!(finding["found"].as_str().unwrap().starts_with(file.to_str().unwrap()), "{finding}");
    assert!(finding["hint"].as_str().unwrap().ends_with(&format!("delete {}", copy.display())), "{finding}");

    fs::remove_file(copy).unwrap();
    assert_eq!(findings(node).await, [] as [Value; 0]);
}

async fn host_with_registration(mesh: &TestMesh, orders: &Backend) -> TestNode {
    let host = mesh.node("host-1").may_run("orders").with_listener("orders").start();
    host.starling(&format!("register orders --port 80 --address {}", orders.address)).await.succeeds();
    host
}

#[tokio::test]
async fn registration_survives_an_accident_to_its_file() {
    let orders = Backend::fixed("orders").await;
    let mesh = TestMesh::new();
    let mut host = host_with_registration(&mesh, &orders).await;
    let file = state_file(&host, "registered.json");

    for accident in Accident::ALL {
        host = restart_after(host, || accident.hit(&file)).await;

        host.wait_for_endpoints("orders", 1).await;
        assert_eq!(host.call(get("/")).await.body, "orders", "{accident:?}");
        expect_warning_and_end_it(&host, &file).await;
    }
}

#[tokio::test]
async fn registrations_without_a_spare_are_reported_as_lost_and_their_text_is_kept() {
    let orders = Backend::fixed("orders").await;
    let mesh = TestMesh::new();
    let host = host_with_registration(&mesh, &orders).await;
    let file = state_file(&host, "registered.json");
    let original = fs::read(&file).unwrap();

    let host = restart_after(host, || {
        Accident::Truncated.hit(&file);
        Accident::Deleted.hit(&file.with_added_extension("spare"));
    })
    .await;
    assert!(findings(&host).await[0]["found"].as_str().unwrap().ends_with("register them again"));

    host.starling(&format!("register orders --port 80 --address {}", orders.address)).await.succeeds();
    let host = restart_after(host, || {}).await;

    assert_eq!(fs::read(file.with_added_extension("damaged")).unwrap(), original[..original.len() / 2]);
    expect_warning_and_end_it(&host, &file).await;
}

#[tokio::test]
async fn failed_write_is_repeated_without_a_further_change() {
    let orders = Backend::fixed("orders").await;
    let mesh = TestMesh::new();
    let mut host = host_with_registration(&mesh, &orders).await;

    for name in ["databases.json", "registered.json"] {
        let file = state_file(&host, name);
        let draft = file.with_added_extension("new");
        eventually("the first write", || file.with_added_extension("spare").exists()).await;

        // A directory in place of the draft makes each write fail.
        host = restart_after(host, || {
            Accident::Deleted.hit(&file);
            fs::create_dir(&draft).unwrap();
        })
        .await;
        expect_warning_and_end_it(&host, &file).await;
        assert!(!file.exists());

        fs::remove_dir(&draft).unwrap();
        eventually(&format!("{name} is back"), || file.exists()).await;
    }
}

#[tokio::test]
async fn lone_host_keeps_denying_after_an_accident_to_its_documents() {
    let orders = Backend::fixed("orders").await;
    let mesh = TestMesh::new();
    let mut host = host_with_registration(&mesh, &orders).await;
    mesh.signed(&host, "policy default deny").await.succeeds();

    for accident in Accident::ALL {
        for name in ["documents", "documents.spare"] {
            let file = state_file(&host, name);
            host = restart_after(host, || accident.hit(&file)).await;

            host.wait_for_endpoints("orders", 1).await;
            assert_eq!(host.call(get("/")).await.status, 403, "{accident:?} {name}");
        }
    }
}

#[tokio::test]
async fn owner_of_a_contested_site_survives_an_accident_to_its_file() {
    const INGRESS: &str =
        "[[ingress]]\naddress = \"<ip>:8443\"\nsource = \"public\"\nhosts = { \"*.example.com\" = \"default\" }\n";

    let owner = Backend::fixed("owner").await;
    let rival = Backend::fixed("rival").await;
    let mesh = TestMesh::new();
    let mut edge = mesh.node("edge-1").may_run("public").may_run("web").may_run("app").with(INGRESS).start();
    let file = state_file(&edge, "acme/sites.json");

    let ingress = SocketAddr::new(edge.setup().ip, 8443);
    let visit = || call(ingress, Request::get("/").header("host", "shop.example.com").body(Full::default()).unwrap());
    let claim =
        |name, backend: &Backend| format!("register {name} --address {} --public shop.example.com", backend.address);

    edge.starling(&claim("web", &owner)).await.succeeds();
    wait_for("the site", async { while visit().await.body != "owner" {} }).await;
    edge.starling(&claim("app", &rival)).await.succeeds();

    for accident in Accident::ALL {
        eventually("the owner is stored", || file.with_added_extension("spare").exists()).await;
        edge = restart_after(edge, || accident.hit(&file)).await;

        wait_for("the site", async { while visit().await.body != "owner" {} }).await;
        expect_warning_and_end_it(&edge, &file).await;
    }
}

#[tokio::test]
async fn fault_goes_on_without_its_hits_after_an_accident_to_their_file() {
    let orders = Backend::fixed("orders").await;
    let mesh = TestMesh::new();
    let mut host = host_with_registration(&mesh, &orders).await;
    let file = state_file(&host, "fault-hits.json");
    mesh.signed(&host, "chaos abort orders --status 418 --for 1h --detach --force").await.succeeds();

    for accident in Accident::ALL {
        wait_for("a hit", async { while host.call(get("/")).await.status != 418 {} }).await;
        host = restart_after(host, || accident.hit(&file)).await;

        assert_eq!(host.starling("chaos list -o json").await.json()[0]["hits"], 0, "{accident:?}");
        if accident != Accident::Deleted {
            expect_warning_and_end_it(&host, &file).await;
        }
    }
}

#[tokio::test]
async fn stop_stores_the_services_of_a_member_that_has_just_joined() {
    let backend = Backend::fixed("ok").await;
    let mesh = TestMesh::new();
    let web = mesh.node("web-1").start();

    // After this write, the next regular one is some seconds away.
    let _first = mesh.node("first").start();
    let has_first = |members: Vec<u8>| String::from_utf8_lossy(&members).contains("first");
    eventually("the stored member", || fs::read(state_file(&web, "members")).is_ok_and(has_first)).await;

    let _orders = mesh.node("orders-1").offers("orders", backend.address).start();
    web.wait_for_endpoints("orders", 1).await;

    let web = restart_after(web, || {}).await;
    assert!(web.membership.previous_catalog().services.contains_key(&"orders".parse().unwrap()));
}
