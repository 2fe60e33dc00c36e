//! Signed documents of a peer: as an exchange carries them, and such as administrators sign who keep to no rule.

use std::sync::LazyLock;

use bytes::Bytes;
use prost::Message;
use serde_json::json;
use starling_documents::{
    Arrivals, Document, DocumentError, DocumentName, Draft, HostTime, MAX_EXCHANGE, MESH_KIND, MeshDocument, PublicKey,
    Revocation, Signer, Store, TrialDocument,
};
use starling_identity::SigningKey;
use starling_proto::mesh::v1::{DocumentExchange, DocumentSignature, SignedDocument};
use starling_proto::{TrustDomain, decode};

use super::{Run, Target, join, letter, of_answer};

/// Signers by number. The first byte of an input names one; 0: the rest is a message as a peer sent it.
pub(super) const OWNER: u8 = 1;
const EDITOR: u8 = 2;
const OPERATOR: u8 = 3;
const AUDITOR: u8 = 4;
const STRANGER: u8 = 5;
const RECOVERY: u8 = 6;
/// Unix seconds.
const NOW: u64 = 1_000;

pub(super) const TARGET: Target = Target {
    name: "documents",
    about: "signed documents, forged, and of administrators who keep to no rule",
    memory: 1 << 20,
    least_answers: 12,
    seeds,
    start,
};

pub(super) fn signer(number: u8) -> SigningKey {
    SigningKey::from_seed(&[number; 32])
}

fn key(number: u8) -> PublicKey {
    signer(number).public_key()
}

pub(super) fn domain() -> TrustDomain {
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
        let draft = Draft { name, revision, seen: Vec::new(), signed_at: 0, body, fingerprint: None };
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
pub(super) fn store() -> Store {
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
    let good = store();
    Box::new(move |input| {
        let Some((by, bytes)) = input.split_first() else { return 0 };
        let bytes = Bytes::copy_from_slice(bytes);
        let answer = match by % 6 {
            0 => decode::message("DocumentExchange", bytes, MAX_EXCHANGE)
                .map_or_else(|_| "malformed".to_owned(), |exchange| on_exchange(&good, exchange)),
            by => on_signed(&good, sign(by, bytes), by),
        };
        of_answer(&answer)
    })
}

fn sign(by: u8, document: Bytes) -> SignedDocument {
    let key = signer(by);
    let signature = Bytes::copy_from_slice(&key.sign(&[b"starling/document/1\0", &document[..]].concat()));
    let key = Bytes::copy_from_slice(&key.public_key().0);
    SignedDocument { document, signatures: vec![DocumentSignature { key, signature }] }
}

/// Whatever a peer sends that has nobody's key, the documents stay as they are.
fn on_exchange(good: &Store, exchange: DocumentExchange) -> String {
    let (response, page) = (good.respond(&exchange.held), good.wanted(&exchange.wanted));
    assert!(response.documents.len() <= GOOD.len() && page.documents.len() <= GOOD.len());
    assert!(response.wanted.len() <= exchange.held.len(), "it wants what nobody has");
    let verified = exchange.documents.into_iter().map(|signed| Document::verify(signed, good.domain()));
    let (valid, refused): (Vec<_>, Vec<_>) = verified.partition(Result::is_ok);
    let valid: Vec<Document> = valid.into_iter().flatten().collect();
    let mut store = good.clone();
    let merged = store.merge(valid.clone(), NOW);
    assert!(!merged.changed && store.hash() == good.hash(), "a forged document counts");
    let counts = [response.documents.len(), page.documents.len(), valid.len(), merged.refused.len()].map(letter);
    let refused = refused.into_iter().filter_map(Result::err).map(|error| describe(&error)).next();
    format!("{} {refused:?}", counts.iter().collect::<String>())
}

/// An administrator signs anything: it counts only within the rights, and in any order.
fn on_signed(good: &Store, signed: SignedDocument, by: u8) -> String {
    let document = match Document::verify(signed, good.domain()) {
        Ok(document) => document,
        Err(error) => return format!("{} invalid {}", letter(by.into()), describe(&error)),
    };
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
    let is_tried = held.effective_all().ne(store.effective_all());
    let mut late = Store::new(domain(), Vec::new(), good.fingerprint());
    // A node refuses what it cannot check yet, and gets it again.
    for _ in 0..3 {
        GOOD.iter().chain([&document]).rev().for_each(|one| drop(late.merge(vec![one.clone()], NOW)));
    }
    assert_eq!(late.hash(), store.hash(), "the order of arrival matters");
    let refused = merged.refused.first().map(|(_, error)| describe(error));
    let kind = if document.name().kind == MESH_KIND { "mesh" } else { "other" };
    let is_live = document.body().is_some();
    format!("{} {kind} {is_live} {is_tried} {} {refused:?}", letter(by.into()), merged.changed)
}

fn check_rights(store: &Store) {
    let Some(mesh) = store.mesh() else { return };
    for document in store.documents().filter(|document| document.name().kind != MESH_KIND) {
        assert!(mesh.spec.may_sign(document.signer(), document.name()), "{} has no right", document.signer());
    }
}

/// The error without parts of the input.
pub(super) fn describe(error: &DocumentError) -> String {
    match error {
        DocumentError::Malformed(reason) | DocumentError::History(reason) => (*reason).to_owned(),
        DocumentError::Body(reason) => join::begin(reason),
        DocumentError::Name(_) => "name".to_owned(),
        error => error.code().to_owned(),
    }
}
