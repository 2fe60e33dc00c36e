//! Signed documents of a peer: as an exchange carries them, and such as administrators sign who keep to no rule.

use std::sync::LazyLock;

use bytes::Bytes;
use prost::Message;
use serde_json::json;
use starling_documents::{
    Arrivals, Document, DocumentName, Draft, HostTime, MAX_EXCHANGE, MESH_KIND, MeshDocument, PublicKey, Revocation,
    Signer, Store, TrialDocument,
};
use starling_identity::SigningKey;
use starling_proto::mesh::v1::{DocumentExchange, DocumentSignature, SignedDocument};
use starling_proto::{TrustDomain, decode};

use crate::target::{Run, Target};

/// Signers by number. The first byte of an input names one; 0: the rest is a message as a peer sent it.
pub(crate) const OWNER: u8 = 1;
const EDITOR: u8 = 2;
const OPERATOR: u8 = 3;
const AUDITOR: u8 = 4;
const STRANGER: u8 = 5;
const RECOVERY: u8 = 6;
/// Unix seconds.
const NOW: u64 = 1_000;

pub(crate) const TARGET: Target = Target { name: "documents", max_memory: 1 << 20, max_messages: 1, seeds, start };

pub(crate) fn signer(number: u8) -> SigningKey {
    SigningKey::from_seed(&[number; 32])
}

fn key(number: u8) -> PublicKey {
    signer(number).public_key()
}

pub(crate) fn domain() -> TrustDomain {
    "demo.example".parse().expect("a valid name")
}

/// Documents that a mesh may have. The first ones are its history.
static GOOD: LazyLock<Vec<Document>> = LazyLock::new(|| {
    let administrator =
        |number, role| json!({ "name": role, "key": key(number), "role": role, "namespaces": ["shop"] });
    let mesh = json!({
        "term": 1, "owner": key(OWNER), "recovery": key(RECOVERY), "authorities": [],
        "administrators": [administrator(EDITOR, "editor"), administrator(OPERATOR, "operator"), administrator(AUDITOR, "auditor")],
    });
    let revocation = json!({ "node": "web-1", "expires": NOW + 1 });
    let trial = json!({
        "kind": "Rule", "name": "a", "content": { "paths": [] }, "covers": { "revision": 2 }, "hosts": ["a"],
        "until": (NOW + 1) * 1_000, "seconds": 1,
    });
    let rule = |name: &str| DocumentName { kind: "Rule".into(), namespace: "shop".into(), name: name.into() };
    let of = |name, revision, body: Option<&serde_json::Value>, by| {
        let body = body.map(|body| body.to_string().into_bytes());
        let draft = Draft { name, revision, seen: Vec::new(), signed_at: 0, body, fingerprint: None, source: None };
        Document::sign(draft, &domain(), &signer(by)).expect("a valid document")
    };
    vec![
        of(MeshDocument::name(), 1, Some(&mesh), OWNER),
        of(MeshDocument::name(), 2, Some(&mesh), OWNER),
        of(rule("a"), 1, Some(&json!({ "paths": ["/a/*"], "n": [1, null] })), EDITOR),
        of(rule("a"), 2, None, OWNER),
        of(TrialDocument::name(&rule("a")), 1, Some(&trial), EDITOR),
        of(Revocation::name(key(9).id()), 1, Some(&revocation), OPERATOR),
    ]
});

/// A store that has the good documents.
pub(crate) fn store() -> Store {
    let mut store = Store::new(domain(), vec![key(OWNER)], None);
    store.merge(GOOD.clone(), NOW);
    store
}

fn seeds() -> Vec<Vec<u8>> {
    let signed = GOOD.iter().map(|document| document.signed().clone()).collect();
    let store = store();
    let exchange = DocumentExchange { documents: signed, held: store.held([]), ..DocumentExchange::default() };
    let mut seeds = vec![[&[0], &exchange.encode_to_vec()[..]].concat()];
    for by in [OWNER, EDITOR, OPERATOR, AUDITOR, STRANGER] {
        seeds.extend(GOOD.iter().map(|document| [&[by], &document.signed().document[..]].concat()));
    }
    let name = DocumentName { namespace: "shop".into(), ..Revocation::name(key(8).id()) };
    let body = GOOD.last().and_then(Document::body).map(<[u8]>::to_vec);
    let local =
        Document::sign(store.draft(key(EDITOR), name, body, 0), &domain(), &signer(EDITOR)).expect("a valid document");
    seeds.push([&[EDITOR], &local.signed().document[..]].concat());
    seeds
}

fn start() -> Run {
    static GOOD_STORE: LazyLock<Store> = LazyLock::new(store);

    Box::new(|input| {
        let Some((by, bytes)) = input.split_first() else { return false };
        let bytes = Bytes::copy_from_slice(bytes);
        match by % 6 {
            0 => decode::message("DocumentExchange", bytes, MAX_EXCHANGE)
                .is_ok_and(|exchange| on_exchange(&GOOD_STORE, exchange)),
            by => on_signed(&GOOD_STORE, sign(by, bytes), by),
        }
    })
}

pub(crate) fn sign(by: u8, document: Bytes) -> SignedDocument {
    let key = signer(by);
    let signature = Bytes::copy_from_slice(&key.sign(&[b"starling/document/1\0", &document[..]].concat()));
    let key = Bytes::copy_from_slice(&key.public_key().0);
    SignedDocument { document, signatures: vec![DocumentSignature { key, signature }] }
}

/// Whatever a peer sends that has nobody's key, the documents stay as they are.
fn on_exchange(good: &Store, exchange: DocumentExchange) -> bool {
    let (response, page) = (good.respond(&exchange.held), good.wanted(&exchange.wanted));
    assert!(response.documents.len() <= GOOD.len() && page.documents.len() <= GOOD.len());
    assert!(response.wanted.len() <= exchange.held.len(), "it wants what nobody has");
    let verified = exchange.documents.into_iter().map(|signed| Document::verify(signed, good.domain()));
    let valid: Vec<Document> = verified.flatten().collect();
    let mut store = good.clone();
    let merged = store.merge(valid.clone(), NOW);
    assert!(!merged.changed && store.hash() == good.hash(), "a forged document counts");
    !valid.is_empty()
}

/// An administrator signs anything: it counts only within the rights, and in any order.
fn on_signed(good: &Store, signed: SignedDocument, by: u8) -> bool {
    let Ok(document) = Document::verify(signed, good.domain()) else { return false };
    let mut store = good.clone();
    let merged = store.merge(vec![document.clone()], NOW);
    check_rights(&store);
    if by != OWNER {
        assert!(store.mesh() == good.mesh(), "only the owner signs for the mesh");
    }
    if matches!(by, AUDITOR | STRANGER) {
        assert!(!merged.changed, "who has no right changes something");
    }
    if by == EDITOR {
        assert!(store.revocations() == good.revocations(), "an editor revokes a key");
    }
    let mut trials = Arrivals::default();
    trials.update(&store, &[], &HostTime { unix: NOW * 1_000, uptime: 0, boot: String::new() });
    let held = store.with_trials(|one| trials.is_running(one.id));
    if by != OWNER {
        assert!(held.mesh() == good.mesh(), "only the owner tries a change for the mesh");
    }
    held.effective_all().for_each(drop);
    let mut late = Store::new(domain(), Vec::new(), good.fingerprint());
    // A node refuses what it cannot check yet, and gets it again.
    for _ in 0..3 {
        GOOD.iter().chain([&document]).rev().for_each(|one| drop(late.merge(vec![one.clone()], NOW)));
    }
    assert_eq!(late.hash(), store.hash(), "the order of arrival matters");
    true
}

fn check_rights(store: &Store) {
    let Some(mesh) = store.mesh() else { return };
    for document in store.documents().filter(|document| document.name().kind != MESH_KIND) {
        assert!(mesh.spec.may_sign(document.signer(), document.name()), "{} has no right", document.signer());
    }
}
