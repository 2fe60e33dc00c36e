//! Nodes that start without the documents of their mesh, or with outdated ones.

use std::fs;

use starling_admin::DocumentsPart;
use starling_launcher::QUIC_PORT;
use starling_membership::DocumentStatus;

use super::backend::Backend;
use super::client::{get, with_headers};
use super::nodes::{NodeSetup, ParkedNode, TestMesh, TestNode, eventually};
use super::routes::{route, text};

const TO_ITSELF: &str = "{ backendRefs: [{ name: orders, port: 80 }] }";

/// The first host of a mesh that denies all calls, and a member. The first host has no seeds, and offers and calls `orders`.
/// Both are stopped.
async fn stopped_mesh_that_denies(backend: &Backend) -> (TestMesh, [NodeSetup; 2]) {
    let mesh = TestMesh::new();
    let first = mesh.node("first").offers("orders", backend.address).with_listener("orders").start();
    let member = mesh.node("member").with_listener("orders").start();
    member.wait_for_endpoints("orders", 1).await;
    mesh.signed(&first, "policy default deny").await.succeeds();

    let setups = [stop_once_recorded(first, "documents").await, stop_once_recorded(member, "documents").await];
    (mesh, setups)
}

async fn stop_once_recorded(node: TestNode, participation: &str) -> NodeSetup {
    let setup = node.setup().clone();
    let is_recorded = || {
        let record = fs::read_to_string(setup.dir.join("identity/participation")).unwrap_or_default();
        record.starts_with(participation) && setup.dir.join("data/received-documents").exists()
    };
    eventually("the participation is recorded", is_recorded).await;

    node.stop().await.unwrap();
    setup
}

fn restart_with_empty_data(setup: &NodeSetup) -> TestNode {
    fs::remove_dir_all(setup.dir.join("data")).unwrap();
    TestMesh::restart(setup)
}

async fn assert_locked(node: &TestNode) {
    let response = node.call(get("/")).await;
    assert_eq!(response.error(), (503, "not-served-here"), "{response:?}");
    assert!(response.explanation().to_string().contains("starling apply"), "{response:?}");
    assert!(node.source.ready().unwrap_err().contains("policies"));
}

async fn wait_until_ready(node: &TestNode) {
    eventually("the node is ready", || node.source.ready().is_ok()).await;
}

#[tokio::test]
async fn first_host_that_has_lost_its_data_refuses_calls_until_a_member_returns() {
    let backend = Backend::fixed("served").await;
    let (_mesh, [first, member]) = stopped_mesh_that_denies(&backend).await;

    // A run without a member proves nothing.
    restart_with_empty_data(&first).stop().await.unwrap();
    let first = TestMesh::restart(&first);
    assert_locked(&first).await;

    let _member = TestMesh::restart(&member);
    wait_until_ready(&first).await;
    assert_eq!(first.call(get("/")).await.error(), (403, "denied"));
    assert_eq!(backend.requests().len(), 0);
}

#[tokio::test]
async fn hosts_without_the_documents_do_not_confirm_each_other_and_the_owner_unlocks_them() {
    let backend = Backend::fixed("served").await;
    let (mesh, setups) = stopped_mesh_that_denies(&backend).await;

    let [first, member] = setups.each_ref().map(restart_with_empty_data);
    let new = mesh.node("new").with_listener("orders").start();
    for node in [&first, &member, &new] {
        node.wait_for_endpoints("orders", 1).await;
        assert_locked(node).await;
    }
    eventually("the new host knows of the loss", || new.membership.documents().status() == DocumentStatus::Lost).await;

    mesh.signed(&first, "policy default deny").await.succeeds();
    assert_eq!(first.source.ready(), Ok(()));
    for node in [&first, &member, &new] {
        wait_until_ready(node).await;
        assert_eq!(node.call(get("/")).await.error(), (403, "denied"));
    }
    assert_eq!(backend.requests().len(), 0);
}

#[tokio::test]
async fn key_of_an_editor_unlocks_no_host() {
    let backend = Backend::fixed("served").await;
    let (mesh, [first, _]) = stopped_mesh_that_denies(&backend).await;
    let key = mesh.path("editor.key").display().to_string();

    let node = TestMesh::restart(&first);
    node.starling(&format!("admin key {key}")).await.succeeds();
    mesh.signed(&node, &format!("admin add editor {key}.pub --role editor --namespace default")).await.succeeds();
    let file = mesh.file(&route("orders", "", TO_ITSELF));
    node.starling(&format!("apply -f {file} --key {key}")).await.succeeds();
    let signed = node.source.documents(DocumentsPart::Signed).signed.join("\n");
    node.stop().await.unwrap();

    let node = restart_with_empty_data(&first);
    node.source.add_documents(&signed, DocumentsPart::Spread).await.unwrap();
    assert_locked(&node).await;
}

#[tokio::test]
async fn lone_host_that_has_lost_its_documents_refuses_calls_until_they_are_applied_again() {
    let backend = Backend::fixed("served").await;
    let mesh = TestMesh::new();
    let node = mesh.node("lone").offers("orders", backend.address).with_listener("orders").start();
    let file = route("orders", "", TO_ITSELF);
    mesh.apply_text(&node, &file).await.succeeds();

    let node = restart_with_empty_data(&stop_once_recorded(node, "documents").await);
    assert_locked(&node).await;

    mesh.apply_text(&node, &file).await.succeeds();
    assert_eq!(text(&node.call(get("/")).await), "served");
}

#[tokio::test]
async fn lone_host_with_seeds_keeps_serving_with_the_data_of_an_earlier_release() {
    let backend = Backend::fixed("served").await;
    let mesh = TestMesh::new();
    mesh.node("absent").write();
    let (setup, _) = mesh.node("lone").offers("orders", backend.address).with_listener("orders").write();
    TestMesh::restart(&setup).stop().await.unwrap();

    fs::remove_file(setup.dir.join("data/awaiting-documents")).unwrap();
    assert_eq!(text(&TestMesh::restart(&setup).call(get("/")).await), "served");
}

/// Without UDP, no gossip packet prompts the host that is joined to request the documents.
#[tokio::test]
async fn hosts_that_list_each_other_serve_once_they_have_met_and_again_after_emptying_a_mesh_without_documents() {
    let backend = Backend::fixed("served").await;
    let mesh = TestMesh::new();
    let (one, _) = mesh.node("one").offers("orders", backend.address).with_listener("orders").carrier("tcp").write();
    let (two, _) = mesh.node("two").with_listener("orders").carrier("tcp").write();

    let [own, other] = [&one, &two].map(|setup| format!("\"{}:{QUIC_PORT}\"", setup.ip));
    let one = ParkedNode { setup: one, connections: None }.edit(&own, &format!("{own}, {other}")).resume();
    assert_locked(&one).await;

    let two = TestMesh::restart(&two);
    let assert_both_serve = async |nodes: [&TestNode; 2]| {
        for node in nodes {
            wait_until_ready(node).await;
            node.wait_for_endpoints("orders", 1).await;
            assert_eq!(text(&node.call(get("/")).await), "served");
        }
    };
    assert_both_serve([&one, &two]).await;

    let setups = [stop_once_recorded(one, "member").await, stop_once_recorded(two, "member").await];
    assert_both_serve(setups.each_ref().map(restart_with_empty_data).each_ref()).await;
}

#[tokio::test]
async fn local_call_after_a_start_waits_for_the_current_routes() {
    let old = Backend::fixed("old").await;
    let new = Backend::fixed("new").await;
    let mesh = TestMesh::new();
    let seed = mesh.node("seed").start();
    let web =
        mesh.node("web").offers("orders", old.address).offers("next", new.address).with_listener("orders").start();
    seed.wait_for_endpoints("next", 1).await;

    let web = stop_once_recorded(web, "member").await;
    let to_next = route("orders", "", "{ backendRefs: [{ name: next, port: 80 }] }");
    mesh.signed(&seed, &format!("apply -f {} --force", mesh.file(&to_next))).await.succeeds();
    let current = seed.source.documents(DocumentsPart::Signed).signed.join("\n");
    seed.stop().await.unwrap();

    let web = TestMesh::restart(&web);
    let held = tokio::spawn(web.call(get("/")));
    let impatient = web.call(with_headers(get("/"), &[("starling-timeout", "200ms")])).await;
    assert_eq!(impatient.error(), (504, "connect-timeout"), "{impatient:?}");
    web.source.add_documents(&current, DocumentsPart::Spread).await.unwrap();

    // No member confirms the routes, and the host works alone after the wait.
    assert_eq!(text(&held.await.unwrap()), "new");
    assert_eq!(old.requests().len(), 0);
}
