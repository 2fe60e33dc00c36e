//! The documents that two linked meshes share, and the trust that follows from them.

use std::collections::BTreeSet;
use std::time::SystemTime;

use bytes::Bytes;
use rustls_pki_types::CertificateDer;
use serde_json::Value;
use starling_documents::{
    Document, DocumentName, Hash, LINK_KIND, MAX_EXCHANGE, MESH_KIND, MeshLink, REVOCATION_KIND, Store, to_text,
};
use starling_identity::certificate::{Refusal, RefusedCertificate};
use starling_identity::trust::{Role, unix_time};
use starling_identity::{PeerIdentity, Trust};
use starling_proto::LinkName;

use crate::error::LinkError;

/// Maximum number of `Mesh` versions in a message: one for each term, and the current ones.
const MAX_MESH_DOCUMENTS: usize = 64;
/// Maximum number of certificates in a chain.
const MAX_CHAIN: usize = 4;

/// The documents of a linked mesh that a gateway has. All are signed, and lead back to the fingerprint.
#[derive(Debug, Clone)]
pub struct Partner {
    fingerprint: Hash,
    /// `None` until the `Mesh` version with that fingerprint has arrived.
    store: Option<Store>,
    /// The same documents as a file.
    pub(crate) text: String,
    pub(crate) trust: Option<Trust>,
    /// The partner's `MeshLink` for this mesh.
    pub(crate) link: Option<MeshLink>,
}

impl Partner {
    /// A mesh of which only the fingerprint is known.
    pub const fn new(fingerprint: Hash) -> Self {
        Self { fingerprint, store: None, text: String::new(), trust: None, link: None }
    }

    /// Adds the documents in `text` that concern the link. `None` if nothing changes. `own`: the documents of this mesh. `now`: Unix seconds.
    pub fn merged(&self, text: &str, own: &Store, now: u64) -> Result<Option<Self>, LinkError> {
        // Each connection brings the same documents, and their signatures are slow to verify.
        let known: BTreeSet<&str> = self.text.lines().collect();
        let new = text.lines().filter(|line| !known.contains(line)).collect::<Vec<_>>().join("\n");
        let empty = || Some(Store::new(starling_documents::mesh_of(&new)?, Vec::new(), Some(self.fingerprint)));
        let Some(mut store) = self.store.clone().or_else(empty) else { return Ok(None) };

        let (mut documents, _invalid) = starling_documents::parse(&new, store.domain());
        documents.retain(|document| match document.name().kind.as_str() {
            MESH_KIND | REVOCATION_KIND => true,
            LINK_KIND => linked_fingerprint(document).is_some_and(|fingerprint| own.has_fingerprint(fingerprint)),
            _ => false,
        });
        if documents.iter().filter(|document| document.name().kind == MESH_KIND).count() > MAX_MESH_DOCUMENTS {
            return Err(LinkError::Protocol("it has too many Mesh versions"));
        }
        if !store.merge(documents, now).changed {
            return Ok(None);
        }

        let text = to_text(store.documents());
        if text.len() > MAX_EXCHANGE {
            return Err(LinkError::Protocol("its documents exceed 4 MiB"));
        }

        // The other owner may have replaced the link by one with another name.
        let latest = MeshLink::all(&store).max_by_key(|(document, _)| document.signed_at());
        let link = latest.and_then(|(_, link)| link.ok());
        let trust = Trust::from_store(&store).and_then(Result::ok);
        Ok(Some(Self { fingerprint: self.fingerprint, store: Some(store), text, trust, link }))
    }

    /// Verifies a certificate chain by the authorities and revocations of this mesh alone.
    pub fn verify(&self, chain: &[Bytes], now: SystemTime) -> Result<PeerIdentity, LinkError> {
        let unknown = || RefusedCertificate::new(Refusal::UnknownIssuer, "the authorities of its mesh are unknown");
        let trust = self.trust.as_ref().ok_or_else(unknown)?;

        let chain: Vec<_> = chain.iter().take(MAX_CHAIN).map(|der| CertificateDer::from(&der[..])).collect();
        let (leaf, intermediates) = chain.split_first().ok_or(LinkError::Protocol("it sent no certificate"))?;
        Ok(trust.check(leaf, intermediates, unix_time(now), Role::Client)?)
    }

    /// Checks that the peer of a connection is a gateway now. `chain` may have been renewed since its handshake.
    pub fn admit(&self, connected: &PeerIdentity, chain: &[Bytes], now: SystemTime) -> Result<PeerIdentity, LinkError> {
        let peer = self.verify(chain, now)?;
        if peer.spiffe != connected.spiffe || peer.key != connected.key {
            return Err(LinkError::Protocol("it sent the certificate of another node"));
        }

        let link = self.link.as_ref().ok_or(LinkError::NoCounterpart)?;
        if !link.is_gateway(peer.spiffe.node(), &peer.services) {
            return Err(LinkError::NotAGateway(peer.spiffe.node().to_owned()));
        }
        Ok(peer)
    }
}

/// The fingerprint in a `MeshLink`, even if this version cannot read the rest. Such a document must still replace its
/// earlier, readable versions.
fn linked_fingerprint(document: &Document) -> Option<Hash> {
    let spec: Value = serde_json::from_slice(document.body()?).ok()?;
    spec["fingerprint"].as_str()?.trim().parse().ok()
}

/// The documents that the other mesh of this link receives: `Mesh` versions, revocations, and the link itself.
pub(crate) fn shared_documents(own: &Store, link: &LinkName) -> String {
    let link = DocumentName::cluster_wide(LINK_KIND, link.as_str());
    to_text(
        own.documents().filter(|document| {
            [MESH_KIND, REVOCATION_KIND].contains(&&*document.name().kind) || *document.name() == link
        }),
    )
}

/// The documents that another mesh needs to accept this mesh's certificates. They include undone revocations, without
/// which it would refuse a readmitted gateway.
pub(crate) fn public_documents(own: &Store) -> String {
    let undone =
        own.documents().filter(|document| document.name().kind == REVOCATION_KIND && document.body().is_none());
    to_text(own.mesh_documents().chain(undone))
}
