//! Nodes that exchange documents in any order come to the same result.

use std::sync::LazyLock;

use bytes::Bytes;
use proptest::prelude::*;
use prost::Message;
use serde_json::json;
use starling_documents::{
    Document, DocumentName, Draft, Hash, MAX_NAMES, MESH_KIND, MeshDocument, Revocation, Signer, Store,
};
use starling_proto::mesh::v1::{DocumentSignature, SignedDocument};

use crate::signer::{Key, OWNER, domain, key, store, with};

const RECOVERY: u8 = 2;
const ALICE: u8 = 3;
const BOB: u8 = 4;
/// Signs more names than allowed.
const FLOODER: u8 = 5;
const OPERATOR: u8 = 6;
const NEW_OWNER: u8 = 7;
const STRANGER: u8 = 8;

const NODES: usize = 5;

fn sign(name: DocumentName, revision: u64, seen: Vec<Hash>, body: Option<String>, signer: u8) -> Document {
    let draft = Draft {
        name,
        revision,
        seen,
        signed_at: 0,
        body: body.map(String::into_bytes),
        fingerprint: None,
        source: None,
    };
    Document::sign(draft, &domain(), &Key::new(signer)).unwrap()
}

/// A version of the `Mesh` document in which these may sign, with fields and a role of a later version.
fn mesh(term: u64, revision: u64, administrators: &[(u8, &str)], seen: &[&Document], signer: u8) -> Document {
    let (owner, recovery) = if term == 1 { (OWNER, RECOVERY) } else { (NEW_OWNER, STRANGER) };
    let administrators = administrators.iter().map(|(seed, role)| {
        json!({ "name": role, "key": key(*seed), "role": role, "namespaces": ["shop"], "until": "later" })
    });
    let body = json!({
        "term": term, "owner": key(owner), "recovery": key(recovery), "authorities": [],
        "administrators": administrators.collect::<Vec<_>>(), "later": { "field": revision },
    });
    let seen = seen.iter().map(|document| document.hash()).collect();
    sign(MeshDocument::name(), revision, seen, Some(body.to_string()), signer)
}

fn named(kind: &str, namespace: &str, name: &str) -> DocumentName {
    DocumentName { kind: kind.into(), namespace: namespace.into(), name: name.into() }
}

fn rule(name: &str, revision: u64, signer: u8) -> Document {
    sign(named("Rule", "shop", name), revision, Vec::new(), Some(json!({ "by": signer }).to_string()), signer)
}

/// A document with a field of a later version beside the body.
fn later_version(signer: u8) -> Document {
    let known = rule("a", 4, signer);
    let document = Bytes::from([&known.signed().document[..], &[0xf2, 0x01, 2, b'h', b'i']].concat());
    let key = Key::new(signer);
    let signature = key.sign(&[b"starling/document/1\0", &document[..]].concat());
    let signature = DocumentSignature {
        key: Bytes::copy_from_slice(&key.public_key().0),
        signature: Bytes::copy_from_slice(&signature),
    };
    Document::verify(SignedDocument { document, signatures: vec![signature] }, &domain()).unwrap()
}

struct Documents {
    /// The first one begins the history of the mesh.
    all: Vec<Document>,
    /// More names of one signer than count.
    flood: Vec<Document>,
    /// Begins the second term.
    recovered: Document,
}

static DOCUMENTS: LazyLock<Documents> = LazyLock::new(|| {
    let alice = (ALICE, "editor");
    let bob = (BOB, "editor");
    let flooder = (FLOODER, "editor");
    let operator = (OPERATOR, "operator");
    let first = mesh(1, 1, &[], &[], OWNER);
    let recovered = mesh(2, 1, &[bob, alice, flooder, operator], &[&first], RECOVERY);
    let mut all = vec![
        first.clone(),
        mesh(1, 2, &[alice, bob, flooder], &[], OWNER),
        mesh(1, 3, &[bob, flooder, operator], &[], OWNER),
        mesh(1, 4, &[alice, (BOB, "deputy"), flooder], &[], OWNER),
        // By a thief of the owner's key.
        mesh(1, u64::MAX, &[(STRANGER, "editor")], &[], OWNER),
        recovered.clone(),
        mesh(2, 2, &[alice, flooder, operator], &[], NEW_OWNER),
        // Neither the owner nor the recovery key signed these.
        mesh(2, 9, &[(STRANGER, "editor")], &[], OWNER),
        mesh(1, 1, &[(STRANGER, "editor")], &[], STRANGER),
        mesh(3, 1, &[(STRANGER, "editor")], &[&recovered], RECOVERY),
        later_version(ALICE),
        later_version(BOB),
        sign(named("Quota", "", "all"), 1, Vec::new(), Some("{}".into()), NEW_OWNER),
        sign(named("Quota", "", "all"), 2, Vec::new(), Some("{}".into()), ALICE),
        sign(named("Rule", "shop", "b"), 3, Vec::new(), None, ALICE),
    ];
    for (signer, revision) in
        [(ALICE, 1), (ALICE, 2), (BOB, 2), (BOB, 1 << 40), (BOB, u64::MAX), (OWNER, 1), (NEW_OWNER, 1), (STRANGER, 9)]
    {
        all.extend(["a", "b"].map(|name| rule(name, revision, signer)));
    }
    let revocation = Some(json!({ "node": "web-1", "expires": 100 }).to_string());
    all.extend([OPERATOR, ALICE].map(|by| sign(Revocation::name(key(9).id()), 1, Vec::new(), revocation.clone(), by)));
    let flood = (0..MAX_NAMES + 50).map(|name| rule(&format!("{name:04}"), 1, FLOODER)).collect();
    Documents { all, flood, recovered }
});

fn verified(documents: &[SignedDocument]) -> Vec<Document> {
    documents.iter().filter_map(|document| Document::verify(document.clone(), &domain()).ok()).collect()
}

/// One node asks another for documents and sends what that one lacks.
fn exchange(nodes: &mut [Store], from: usize, to: usize) {
    if nodes[from].hash() == nodes[to].hash() {
        return;
    }
    let mut received = Vec::new();
    let mut wanted = Bytes::new();
    loop {
        let response = nodes[to].respond(&nodes[from].held(&received));
        let known = received.len();
        received.extend(verified(&response.documents));
        wanted.clone_from(&response.wanted);
        if !response.more || received.len() == known {
            break;
        }
    }
    nodes[from].merge(received, 0);
    let page = nodes[from].wanted(&wanted);
    nodes[to].merge(verified(&page.documents), 0);
}

/// Lets the nodes of one side exchange until they are done.
fn settle(nodes: &mut [Store], side: &[usize]) {
    for _ in 0..side.len() {
        for from in side {
            side.iter().filter(|to| *to != from).for_each(|to| exchange(nodes, *from, *to));
        }
    }
}

fn is_same(nodes: &[Store], side: &[usize]) -> bool {
    side.iter().all(|node| nodes[*node].hash() == nodes[side[0]].hash())
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(32))]

    #[test]
    fn connected_nodes_have_the_same_documents_whatever_came_first(
        deliveries in proptest::collection::vec((0..NODES, 0..DOCUMENTS.all.len()), 0..120),
        floods in proptest::option::weighted(0.1, proptest::collection::vec(0..MAX_NAMES, NODES)),
        sides in proptest::collection::vec((0..NODES, any::<bool>()), 0..6),
    ) {
        let all = &DOCUMENTS.all;
        let mut nodes = vec![with(&[&all[0]]); NODES];
        // Later deliveries arrive on both sides of a partition, which moves.
        let mut parts = deliveries.chunks(deliveries.len() / (sides.len() + 1) + 1);
        for (cut, is_settled) in sides {
            for (node, document) in parts.next().unwrap_or_default() {
                nodes[*node].merge(vec![all[*document].clone()], 0);
            }
            let (left, right): (Vec<_>, Vec<_>) = (0..NODES).partition(|node| *node < cut);
            for side in [left, right].iter().filter(|side| is_settled && !side.is_empty()) {
                settle(&mut nodes, side);
                prop_assert!(is_same(&nodes, side));
            }
        }
        for (node, document) in parts.flatten() {
            nodes[*node].merge(vec![all[*document].clone()], 0);
        }
        for (node, from) in floods.iter().flatten().enumerate() {
            nodes[node].merge(DOCUMENTS.flood[*from..].to_vec(), 0);
        }
        let everyone: Vec<_> = (0..NODES).collect();
        settle(&mut nodes, &everyone);
        prop_assert!(is_same(&nodes, &everyone));
        let mesh = &nodes[0].mesh().unwrap().spec;
        for document in nodes[0].documents().filter(|document| document.name().kind != MESH_KIND) {
            prop_assert!(mesh.may_sign(document.signer(), document.name()));
        }
        // Once everything has arrived, the order has left no trace.
        let flood = if floods.is_some() { &DOCUMENTS.flood[..] } else { &[] };
        let whole: Vec<_> = all.iter().chain(flood).cloned().collect();
        let mut expected = store();
        expected.merge(whole.clone(), 0);
        nodes[1].merge(whole.into_iter().rev().collect(), 0);
        settle(&mut nodes, &everyone);
        prop_assert!(nodes.iter().all(|node| node.hash() == expected.hash()));
    }
}

#[test]
fn everything_at_once_leaves_only_what_counts() {
    let Documents { all, flood, recovered } = &*DOCUMENTS;
    let mut nodes = [store(), Store::new(domain(), Vec::new(), Some(recovered.hash()))];
    nodes[0].merge(all.iter().chain(flood).cloned().collect(), 0);
    // A host that joined after the recovery knows nothing but the fingerprint.
    settle(&mut nodes, &[1, 0]);
    for node in &nodes {
        assert_eq!(node.hash(), nodes[0].hash());
        assert_eq!(node.mesh().unwrap().document.revision(), 2);
        let signer = |name: DocumentName| node.effective(&name).map(|found| found.document.signer());
        assert_eq!(signer(named("Rule", "shop", "a")), Some(key(ALICE)), "neither the thief nor the removed editor");
        assert_eq!(signer(named("Quota", "", "all")), Some(key(NEW_OWNER)), "an editor signs for a namespace only");
        let b = signer(named("Rule", "shop", "b"));
        assert_eq!(b, Some(key(NEW_OWNER)), "a deletion leaves a version that its signer did not know");
        assert!(node.revocations().has_key(key(9).id()));
        let of_flooder = node.documents().filter(|document| document.signer() == key(FLOODER));
        assert_eq!(of_flooder.count(), MAX_NAMES);
        let later = node.versions(&named("Rule", "shop", "a")).find(|version| version.signer() == key(ALICE)).unwrap();
        assert!(later.signed().encode_to_vec().windows(2).any(|bytes| bytes == b"hi"), "fields of later versions stay");
    }
}

#[test]
fn documents_of_a_removed_administrator_count_nowhere_and_block_no_later_ones() {
    let first = mesh(1, 1, &[], &[], OWNER);
    let with_bob = mesh(1, 2, &[(ALICE, "editor"), (BOB, "editor")], &[], OWNER);
    let without = mesh(1, 3, &[(ALICE, "editor")], &[], OWNER);
    // One node was away while Bob was removed, and got his last documents: backdated, and with the highest revision.
    let backdated = rule("new", 1, BOB);
    let highest = rule("a", 1 << 53, BOB);
    let mut nodes = [with(&[&first, &with_bob, &backdated, &highest]), with(&[&first, &without, &rule("a", 1, ALICE)])];
    assert_eq!(nodes[0].effective(highest.name()).unwrap().document.signer(), key(BOB));
    let later = nodes[1].draft(key(ALICE), highest.name().clone(), Some(b"{}".to_vec()), 0);
    let later = Document::sign(later, &domain(), &Key::new(ALICE)).unwrap();
    nodes[1].merge(vec![later.clone()], 0);
    settle(&mut nodes, &[0, 1]);
    for node in &nodes {
        assert_eq!(node.effective(backdated.name()), None);
        assert_eq!(node.effective(highest.name()).unwrap().document.hash(), later.hash());
    }
}

#[test]
fn node_that_was_away_follows_the_recovery_key_and_not_the_stolen_one() {
    let Documents { all, recovered, .. } = &*DOCUMENTS;
    let stolen = &all[4];
    let mut nodes = [with(&[&all[0], stolen, &rule("a", 9, STRANGER)]), with(&[&all[0], recovered])];
    assert_eq!(nodes[0].mesh().unwrap().document.hash(), stolen.hash());
    settle(&mut nodes, &[0, 1]);
    for node in &nodes {
        assert_eq!(node.fingerprint(), Some(recovered.hash()));
        assert_eq!(node.effective_all().count(), 0);
    }
}
