//! Exchanges signed documents with members. Nodes without an accepted certificate exchange only the `Mesh` document.
//!
//! A request lists the documents that its sender holds. The response has one page of the documents that the sender lacks,
//! and names those that the responder wants. The `Mesh` document names the authorities and enrollers of the mesh.

use std::net::SocketAddr;
use std::sync::{Arc, Weak};
use std::time::Duration;

use rand::seq::IndexedRandom;
use starling_connection::ConnectError;
use starling_documents::{Document, Hash, Page, Revocation, Store};
use starling_gossip::Input;
use starling_host::task::spawn;
use starling_identity::Refusal;
use starling_proto::mesh::v1::{
    self, DocumentExchange, MissingDocuments, control_request, control_response, enroll_request, enroll_response,
};
use starling_proto::{ErrorCode, release};

use crate::command::Command;
use crate::control_protocol::{MAX_RESPONSE, RESPONSE_TIMEOUT, RequestError};
use crate::documents::{DocumentStatus, Documents};
use crate::shared::Shared;

/// Maximum number of pages received in one exchange. The next exchange continues.
const MAX_PAGES: usize = 64;
/// Maximum number of `Mesh` documents in a request: one for each term, and the current one.
const MAX_MESH_DOCUMENTS: usize = 64;
/// Interval at which a node without the mesh's documents requests them from a member.
const REQUEST_INTERVAL: Duration = Duration::from_millis(500);

/// Gets the documents of a member that are missing here, and sends it those that it lacks.
pub(crate) async fn exchange_documents(shared: &Shared, at: SocketAddr) -> Result<(), RequestError> {
    let store = shared.documents.load();
    let mut received = Vec::new();
    let mut verified = Vec::new();
    let mut wanted = bytes::Bytes::new();
    let mut missing = MissingDocuments::None;
    for _ in 0..MAX_PAGES {
        let request = DocumentExchange { held: store.held(&verified), ..DocumentExchange::default() };
        let hash = verified.is_empty().then(|| store.hash());
        let response = request_documents(shared, at, request, hash).await?;
        missing = response.missing();
        wanted = response.wanted;

        // A peer that sends invalid documents, or the same ones again, gets no further request.
        let valid =
            response.documents.iter().filter_map(|document| Document::verify(document.clone(), store.domain()).ok());
        let known = verified.len();
        verified.extend(valid);
        received.extend(response.documents);
        if !response.more || verified.len() == known {
            break;
        }
    }

    if !received.is_empty() {
        shared.documents.merge(received).await;
    }
    shared.documents.on_exchange(missing);

    let Page { documents, more } = shared.documents.load().wanted(&wanted);
    // Send all documents or none: a partial set could revoke rights without the documents that replace them. The peer
    // requests the full set as soon as it notices the difference.
    if !documents.is_empty() && !more {
        let store = shared.documents.load();
        let request = DocumentExchange { held: store.held([]), documents, ..DocumentExchange::default() };
        request_documents(shared, at, request, Some(store.hash())).await?;
    }
    Ok(())
}

/// Exchanges documents with a member that still applies an injected network partition, which was deleted here.
///
/// That member responds only on a new TCP connection. An open connection may never count as silent there, because the
/// packets of this node arrive.
pub(crate) async fn exchange_across_partition(shared: &Shared, at: SocketAddr) -> Result<(), RequestError> {
    let connection = shared.pool.redial_over_tcp(at).await?;
    let exchanged = exchange_documents(shared, at).await;
    shared.pool.forget(&connection);
    connection.close(ErrorCode::Cancelled, "idle");
    exchanged
}

/// Exchanges documents with a member in the background, unless they are confirmed as current already.
///
/// This lets the node serve requests soon, even where UDP is blocked and no gossip packet carries the hash of the
/// documents.
pub(crate) fn confirm_documents(shared: &Arc<Shared>, at: SocketAddr) {
    if shared.documents.status() == DocumentStatus::Confirmed {
        return;
    }

    let shared = Arc::clone(shared);
    spawn(async move {
        if let Err(error) = exchange_documents(&shared, at).await {
            tracing::debug!(%at, %error, "signed documents not confirmed");
        }
    });
}

/// Exchanges documents with random members until this node has those of the mesh.
///
/// A node that others have joined makes no exchange of its own, and where UDP is blocked, no gossip packet prompts one.
pub(crate) async fn request_until_complete(shared: Weak<Shared>) {
    loop {
        tokio::time::sleep(REQUEST_INTERVAL).await;
        let Some(shared) = shared.upgrade() else { return };
        if shared.documents.status().is_complete() {
            return;
        }

        let member = shared.member_index.load().alive.choose(&mut rand::rng()).copied();
        if let Some((_, at)) = member
            && let Err(error) = exchange_documents(&shared, at).await
        {
            tracing::debug!(%at, %error, "signed documents not received");
        }
    }
}

/// Sends one request. `hash` is the hash of the documents that it lists as held. The engine is told if the member has the
/// same documents.
async fn request_documents(
    shared: &Shared,
    at: SocketAddr,
    request: DocumentExchange,
    hash: Option<u64>,
) -> Result<DocumentExchange, RequestError> {
    let (peer, response) = shared.peers.request(at, control_request::Kind::Documents(request)).await?;
    let control_response::Kind::Documents(response) = response else { return Err(RequestError::UnexpectedResponse) };

    let has_same = response.documents.is_empty() && response.wanted.is_empty() && !response.more;
    if has_same
        && response.missing() == MissingDocuments::None
        && let Some(hash) = hash
        && let Some(node) = shared.peers.member_id(&peer)
    {
        shared.peers.report(Command::Input(Input::MemberDocuments { node, hash }.into())).await;
    }

    Ok(response)
}

/// The response to a request of [`exchange_documents`].
pub(crate) async fn documents_response(documents: &Documents, exchange: DocumentExchange) -> DocumentExchange {
    if !exchange.documents.is_empty() {
        documents.merge(exchange.documents).await;
    }

    let missing = documents.status().missing().into();
    DocumentExchange { missing, ..documents.load().respond(&exchange.held) }
}

/// Exchanges the `Mesh` document after a dial has failed because of a certificate.
///
/// One side may have been away while the authority of the other side was added. The `Mesh` document tells it about that
/// authority.
pub(crate) fn on_refused_authority(shared: &Arc<Shared>, at: SocketAddr, error: &ConnectError) {
    let is_unknown = match error {
        ConnectError::Untrusted(refused) => refused.reason == Refusal::UnknownIssuer,
        ConnectError::CertificateRefused(_) | ConnectError::Revoked => true,
        _ => false,
    };
    let Some(fingerprint) = shared.documents.load().first_fingerprint() else { return };
    if !is_unknown {
        return;
    }

    let shared = Arc::clone(shared);
    spawn(async move {
        match exchange_mesh_documents(&shared, at, fingerprint).await {
            Ok(true) => shared.pool.reset_backoff(at),
            Ok(false) => {}
            Err(error) => tracing::debug!(%at, %error, "the Mesh document was not exchanged"),
        }
    });
}

/// Exchanges the `Mesh` document with a node that accepts no certificate of this one. Returns whether the local documents
/// changed.
async fn exchange_mesh_documents(shared: &Shared, at: SocketAddr, fingerprint: Hash) -> Result<bool, RequestError> {
    let store = shared.documents.load();
    let connection = shared.pool.connect_anonymously(at).await?;
    let request = mesh_request(fingerprint, store.mesh_documents());
    match enroll_request(&connection, enroll_request::Kind::Mesh(request)).await? {
        enroll_response::Kind::Mesh(response) => Ok(shared.documents.merge(response.documents).await.changed),
        _ => Err(RequestError::UnexpectedResponse),
    }
}

/// A request for the `Mesh` document. `own`: the versions that the sender has.
pub(crate) fn mesh_request<'d>(fingerprint: Hash, own: impl Iterator<Item = &'d Document>) -> v1::MeshRequest {
    let documents = own.take(MAX_MESH_DOCUMENTS).map(|document| document.signed().clone()).collect();
    v1::MeshRequest { fingerprint: bytes::Bytes::copy_from_slice(&fingerprint.0), documents }
}

/// The response to a [`mesh_request`]; `None` if it names no fingerprint of this mesh.
pub(crate) async fn mesh_response(documents: &Documents, request: v1::MeshRequest) -> Option<Vec<v1::SignedDocument>> {
    let fingerprint = Hash(request.fingerprint[..].try_into().ok()?);
    if !documents.load().has_fingerprint(fingerprint) {
        return None;
    }

    if !request.documents.is_empty() && request.documents.len() <= MAX_MESH_DOCUMENTS {
        documents.merge(request.documents).await;
    }

    let store = documents.load();
    let revoked = revoked_enrollers(&store);
    Some(store.mesh_documents().chain(revoked).map(|document| document.signed().clone()).collect())
}

/// The revocations of enrollers, which are sent with the `Mesh` document. No node should join at a revoked enroller, and
/// that enroller has no other source of documents.
fn revoked_enrollers(store: &Store) -> impl Iterator<Item = &Document> {
    let authorities = store.mesh().into_iter().flat_map(|mesh| &mesh.spec.authorities);
    let keys = authorities.filter_map(|authority| Some(authority.enroller.as_ref()?.gossip_key.id()));
    keys.filter_map(|key| Some(store.effective(&Revocation::name(key))?.document))
}

/// Sends a request without a certificate.
pub(crate) async fn enroll_request(
    connection: &starling_connection::Connection,
    kind: enroll_request::Kind,
) -> Result<enroll_response::Kind, RequestError> {
    let exchange = async {
        let (mut send, mut recv) = connection.open().await?;
        send.send_head(&v1::EnrollRequest { kind: Some(kind), protocol: release::PROTOCOL }).await?;
        send.finish()?;
        let response: v1::EnrollResponse = recv.recv_head(MAX_RESPONSE).await?;
        match response.kind {
            Some(enroll_response::Kind::Error(error)) => Err(RequestError::Response(error)),
            Some(kind) => Ok(kind),
            None => Err(RequestError::UnexpectedResponse),
        }
    };
    tokio::time::timeout(RESPONSE_TIMEOUT, exchange).await.unwrap_or(Err(RequestError::Timeout(RESPONSE_TIMEOUT)))
}
