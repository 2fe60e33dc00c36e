//! The signed documents and the certificate history, which all simulated members share.

use bytes::Bytes;
use jiff::{SignedDuration, Timestamp};
use parking_lot::Mutex;
use serde_json::json;
use starling_documents::{Document, Hash, PublicKey, Store};
use starling_identity::Identity;
use starling_proto::clock;
use starling_proto::mesh::v1::DocumentExchange;

/// Each member has renewed its certificate daily for this many days.
const HISTORY_DAYS: i64 = 8;

pub(super) struct Authority {
    store: Mutex<Store>,
    /// The response to `GET /v1/certificates`.
    pub(super) history: Bytes,
}

impl Authority {
    pub(super) fn new(identities: &[&Identity]) -> Self {
        let owners = identities[0].administrators().iter().copied().map(PublicKey).collect();
        let store = Store::new(identities[0].trust_domain().clone(), owners, None);

        let now = Timestamp::now();
        let certificate = |identity: &Identity, age: i64| {
            let seen = now - SignedDuration::from_hours(24 * age);
            json!({
                "name": identity.spiffe().node(),
                "id": identity.node_id(),
                "issuer": "root",
                "not_after": seen + SignedDuration::from_hours(7 * 24),
                "sha256": Hash::of(format!("{} {age}", identity.node_id()).as_bytes()).to_string(),
                "seen": seen,
            })
        };
        let history: Vec<_> =
            identities.iter().flat_map(|identity| (1..=HISTORY_DAYS).map(|age| certificate(identity, age))).collect();

        Self { store: store.into(), history: serde_json::to_vec(&history).expect("it is JSON").into() }
    }

    pub(super) fn hash(&self) -> u64 {
        self.store.lock().hash()
    }

    pub(super) fn exchange(&self, request: DocumentExchange) -> DocumentExchange {
        let mut store = self.store.lock();
        let valid = request.documents.into_iter().filter_map(|signed| Document::verify(signed, store.domain()).ok());
        let valid: Vec<_> = valid.collect();

        if !valid.is_empty() {
            store.merge(valid, clock::now_secs());
        }
        store.respond(&request.held)
    }
}
