//! Rotation of the group key in a running mesh.

use std::os::unix::fs::PermissionsExt as _;

use starling_documents::{Document, DocumentName, PublicKey};
use starling_gossip::StatementError;
use starling_identity::ca::{self, Administrator};
use starling_membership::ChangeKeysError;
use starling_membership::key_rotation::{SignedStatement, Step};
use starling_proto::mesh::v1;

use super::fleet::{self, DEADLINE, Fleet, Node, address, alive, eventually, refused, seed, wait_for_all_alive};
use crate::wait::wait_for;

/// The three steps of a rotation. Each builds on the previous one.
fn rotation(fleet: &Fleet) -> [v1::KeyringState; 3] {
    let administrator = Administrator::open(&fleet.path("ca")).unwrap();
    let mut standing = SignedStatement::find(&administrator, None).unwrap();
    [Step::Install, Step::Use(None), Step::Remove(None)].map(|step| {
        standing = standing.step(&administrator, step).unwrap();
        standing.state(&administrator).unwrap()
    })
}

async fn revision(node: &Node) -> u64 {
    node.membership.keys().await.unwrap().revision
}

/// Waits until each node has this revision and knows that all others have it.
async fn wait_for_revision(nodes: &[&Node], expected: u64) {
    let has = async |node: &Node| {
        let keys = node.membership.keys().await.unwrap();
        keys.revision == expected && keys.peers.len() + 1 == nodes.len() && keys.peers.values().all(|p| p.current)
    };
    let all = async {
        // Revisions arrive with gossip packets, and have no watch channel.
        let mut tick = tokio::time::interval(std::time::Duration::from_millis(10));
        for node in nodes {
            while !has(node).await {
                tick.tick().await;
            }
        }
    };
    assert!(tokio::time::timeout(DEADLINE, all).await.is_ok(), "not all have revision {expected}");
}

/// Datagrams that a node could not decrypt.
fn undecrypted(node: &Node) -> u64 {
    refused(&node.membership, "datagram", "epoch") + refused(&node.membership, "datagram", "unsealed")
}

#[tokio::test]
async fn rotation_loses_no_packet_and_needs_no_restart() {
    let (fleet, [a, b, c]) = Fleet::of(["a", "b", "c"]);
    let nodes = [&a, &b, &c];
    wait_for_all_alive(&nodes).await;
    // Each step goes to another node, without a wait for the previous step to spread.
    for (node, state) in nodes.into_iter().zip(rotation(&fleet)) {
        node.membership.change_keys(state.clone()).await.unwrap();
        node.membership.change_keys(state).await.unwrap();
    }
    wait_for_revision(&nodes, 3).await;
    for node in nodes {
        let keys = node.membership.keys().await.unwrap();
        assert_eq!((keys.in_use, keys.keys.len()), (2, 1));
        let received = node.membership.counts().datagrams_received;
        eventually("further packets arrive", || node.membership.counts().datagrams_received > received + 10).await;
        assert_eq!(undecrypted(node), 0);
        assert_eq!(alive(&node.membership.view().load()), 3);
    }
}

#[tokio::test]
async fn keys_survive_a_kill_and_reach_a_node_that_joins_later() {
    let (fleet, [a, b]) = Fleet::of(["a", "b"]);
    let (at_a, at_b, at_c) = (a.address, b.address, address());
    // The identity of `c` is issued before the rotation.
    fleet.identity("c");
    a.wait_for_view("b", |view| alive(view) == 2).await;
    let states = rotation(&fleet);
    let last_statement = states[2].signed.as_ref().unwrap().statement.clone();
    for state in states {
        b.membership.change_keys(state).await.unwrap();
    }
    wait_for_revision(&[&a, &b], 3).await;
    let c = fleet.start("c", at_c, vec![seed(at_b)]);
    wait_for_revision(&[&a, &b, &c], 3).await;
    let nodes = [("a", a), ("b", b), ("c", c)];
    for (name, _) in &nodes {
        let file = fleet.path(&format!("{name}-data/keyring"));
        // Each revision is written in the background.
        let has_last_revision =
            |bytes: Vec<u8>| bytes.windows(last_statement.len()).any(|part| *part == last_statement);
        eventually("the last revision is written", || std::fs::read(&file).is_ok_and(has_last_revision)).await;
        assert_eq!(std::fs::metadata(&file).unwrap().permissions().mode() & 0o777, 0o600);
        let members = fleet.path(&format!("{name}-data/members"));
        eventually("members", || std::fs::read_to_string(&members).is_ok_and(|text| text.lines().count() >= 2)).await;
    }
    for (_, node) in nodes {
        node.kill();
    }
    // Restart all nodes without seeds: each uses its stored state.
    let (a, b, c) = (fleet.start("a", at_a, vec![]), fleet.start("b", at_b, vec![]), fleet.start("c", at_c, vec![]));
    for node in [&a, &b, &c] {
        assert_eq!(revision(node).await, 3);
        node.wait_for_view("all again", |view| alive(view) == 3).await;
        assert_eq!(undecrypted(node), 0);
    }
}

#[tokio::test]
async fn keyring_without_a_valid_signature_is_refused_and_counted() {
    let ((fleet, [a, b]), other) = (Fleet::of(["a", "b"]), Fleet::new());
    wait_for_all_alive(&[&b, &a]).await;
    let [forged, ..] = rotation(&other);
    let result = a.membership.change_keys(forged.clone()).await;
    assert!(matches!(result, Err(ChangeKeysError::Refused(StatementError::UnknownAdministrator))));
    // An attacker with the certificate of `b`.
    let response = fleet::send_control(&b.tls, &a, Some(v1::control_request::Kind::Keyring(forged))).await;
    assert_eq!(response, Some(v1::control_response::Kind::Keyring(v1::KeyringState::default())));
    assert_eq!(refused(&a.membership, "keys", "unknown-administrator"), 1);
    assert_eq!((revision(&a).await, revision(&b).await), (0, 0));
    // An older revision is not an offence, and the operator gets an error.
    let [installed, used, _] = rotation(&fleet);
    a.membership.change_keys(used).await.unwrap();
    assert!(matches!(a.membership.change_keys(installed).await, Err(ChangeKeysError::Stale(2))));
}

#[tokio::test]
async fn records_of_other_nodes_are_stored_and_restored_after_a_restart() {
    let fleet = Fleet::new();
    let (at_a, at_b) = (address(), address());
    let a = fleet.start("a", at_a, vec![]);
    a.offer("web").await;
    let b = fleet.start("b", at_b, vec![seed(at_a)]);
    b.wait_for_view("a", |view| alive(view) == 2).await;
    let file = fleet.path("b-data/records");
    let holds = || std::fs::read(&file).unwrap_or_default().windows(17).any(|window| window == b"svc/default/web/0");
    eventually("written", holds).await;
    b.kill();
    let b = fleet.start("b", at_b, vec![]);
    b.wait_for_view("a, without a seed", |view| alive(view) == 2 && super::fleet::offers(view, "web") == 1).await;
}

/// As in a large mesh, no gossip packet of these members arrives while a command waits.
#[tokio::test]
async fn members_confirm_keys_and_documents_without_gossip_packets() {
    let (fleet, [seed]) = Fleet::of(["seed"]);
    let others = ["a", "b", "c", "d", "e"].map(|name| fleet.start_with_blocked_gossip(name, &seed));
    seed.wait_for_view("all", |view| alive(view) == 6).await;

    for state in rotation(&fleet) {
        seed.membership.change_keys(state).await.unwrap();
    }
    wait_for("all confirm the keys", async {
        while seed.membership.query_keys().await.unwrap().peers.values().filter(|keys| keys.current).count() < 5 {
            tokio::task::yield_now().await;
        }
    })
    .await;

    let administrator = Administrator::open(&fleet.path("ca")).unwrap();
    let (store, _) = ca::open_store(&administrator, Vec::new()).unwrap();
    let name = DocumentName { kind: "Note".into(), namespace: "default".into(), name: "new".into() };
    let draft = store.draft(PublicKey(administrator.public_key()), name, Some(b"{}".to_vec()), 0);
    let document = Document::sign(draft, store.domain(), &administrator).unwrap();
    let signed = store.mesh_documents().chain([&document]).map(|document| document.signed().clone()).collect();
    assert!(seed.membership.documents().merge(signed).await.changed);

    let hash = seed.membership.documents().load().hash();
    eventually("all confirm the documents", || {
        seed.membership.query_documents();
        seed.membership.view().load().members.values().all(|member| member.documents == Some(hash))
    })
    .await;

    for node in &others {
        assert_eq!(revision(node).await, 3);
        assert_eq!(node.membership.documents().load().hash(), hash);
    }
}
