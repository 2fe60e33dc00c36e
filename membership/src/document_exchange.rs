//! Exchange of signed documents with members, and of the `Mesh` document with nodes that have no accepted certificate.

use std::net::SocketAddr;
use std::sync::Arc;

use starling_documents::{Document, Hash, Page, Revocation, Store};
use starling_proto::ErrorCode;
use starling_proto::mesh::v1::{
    self, DocumentExchange, control_request, control_response, enroll_request, enroll_response,
};
use starling_transport::{ConnectError, Refusal};

use crate::documents::Documents;
use crate::peers::{MAX_RESPONSE, Peers, RESPONSE_TIMEOUT, RequestError, UNKNOWN_REQUEST};

/// Maximum number of pages received in one exchange. The next exchange continues.
const MAX_PAGES: usize = 64;
/// Maximum number of `Mesh` documents in a request: one for each term, and the current one.
const MAX_MESH_DOCUMENTS: usize = 64;

/// Gets the documents of a member that are missing here, and sends it those that it lacks.
pub(crate) async fn exchange_documents(peers: &Arc<Peers>, at: SocketAddr) -> Result<(), RequestError> {
    let store = peers.documents().load();
    let (mut received, mut verified) = (Vec::new(), Vec::new());
    let mut wanted = bytes::Bytes::new();
    for _ in 0..MAX_PAGES {
        let request = DocumentExchange { held: store.held(&verified), ..DocumentExchange::default() };
        let response = request_documents(peers, at, request).await?;
        wanted = response.wanted;
        // A peer that sends invalid documents, or the same ones again, gets no further request.
        let valid = response.documents.iter().filter_map(|one| Document::verify(one.clone(), store.domain()).ok());
        let known = verified.len();
        verified.extend(valid);
        received.extend(response.documents);
        if !response.more || verified.len() == known {
            break;
        }
    }
    if !received.is_empty() {
        peers.documents().merge(received).await;
    }
    peers.documents().confirm();
    let Page { documents, more } = peers.documents().load().wanted(&wanted);
    // A part could take rights away without the documents that replace what ends with them. The peer gets all of them
    // when it asks, as soon as it notices the difference.
    if !documents.is_empty() && !more {
        let held = peers.documents().load().held([]);
        request_documents(peers, at, DocumentExchange { held, documents, ..DocumentExchange::default() }).await?;
    }
    Ok(())
}

/// Exchanges documents with a member that still applies a partition which was deleted here. It responds only on a new
/// connection over TCP. An open one may never count as silent there, because the packets of this node arrive.
pub(crate) async fn exchange_across_partition(peers: &Arc<Peers>, at: SocketAddr) -> Result<(), RequestError> {
    let connection = peers.redial_over_tcp(at).await?;
    let exchanged = exchange_documents(peers, at).await;
    peers.forget_connection(&connection);
    connection.close(ErrorCode::Cancelled, "idle");
    exchanged
}

/// Gets current documents from the first member, so that requests can be served soon: where UDP is blocked, no packet
/// carries the hash.
pub(crate) fn confirm_documents(peers: &Arc<Peers>, at: SocketAddr) {
    if peers.documents().is_confirmed() {
        return;
    }
    peers.spawn(|peers| async move {
        let exchanged = exchange_documents(&peers, at).await;
        // Versions without documents do not know the request.
        if matches!(exchanged, Err(RequestError::Response(error)) if error.code == UNKNOWN_REQUEST) {
            peers.documents().confirm();
        }
    });
}

async fn request_documents(
    peers: &Arc<Peers>,
    at: SocketAddr,
    request: DocumentExchange,
) -> Result<DocumentExchange, RequestError> {
    match peers.request(at, control_request::Kind::Documents(request)).await?.1 {
        control_response::Kind::Documents(response) => Ok(response),
        _ => Err(RequestError::UnexpectedResponse),
    }
}

/// The response to a request of [`exchange_documents`].
pub(crate) async fn documents_response(documents: &Documents, exchange: DocumentExchange) -> DocumentExchange {
    if !exchange.documents.is_empty() {
        documents.merge(exchange.documents).await;
    }
    documents.load().respond(&exchange.held)
}

/// One side does not know the authority of the other's certificate: it may have been away while the authority was
/// added. The `Mesh` document settles it.
pub(crate) fn on_refused_authority(peers: &Arc<Peers>, at: SocketAddr, error: &ConnectError) {
    let is_unknown = match error {
        ConnectError::Untrusted(refused) => refused.reason == Refusal::UnknownIssuer,
        ConnectError::CertificateRefused(_) | ConnectError::Revoked => true,
        _ => false,
    };
    let Some(fingerprint) = peers.documents().load().first_fingerprint().filter(|_| is_unknown) else { return };
    peers.spawn(|peers| async move {
        match exchange_mesh_documents(&peers, at, fingerprint).await {
            Ok(true) => peers.reset_backoff(at),
            Ok(false) => {}
            Err(error) => tracing::debug!(%at, %error, "the Mesh document was not exchanged"),
        }
    });
}

/// Exchanges the `Mesh` document with a node that accepts no certificate of this one. Returns whether it was news.
async fn exchange_mesh_documents(peers: &Peers, at: SocketAddr, fingerprint: Hash) -> Result<bool, RequestError> {
    let store = peers.documents().load();
    let connection = peers.connect_anonymously(at).await?;
    let request = mesh_request(fingerprint, store.mesh_documents());
    match enroll_request(&connection, enroll_request::Kind::Mesh(request)).await? {
        enroll_response::Kind::Mesh(response) => Ok(peers.documents().merge(response.documents).await.changed),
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
    Some(store.mesh_documents().chain(revoked).map(|one| one.signed().clone()).collect())
}

/// Revocations of enrollers: nobody should join there, and they themselves get documents in no other way any more.
fn revoked_enrollers(store: &Store) -> impl Iterator<Item = &Document> {
    let authorities = store.mesh().into_iter().flat_map(|mesh| &mesh.spec.authorities);
    let keys = authorities.filter_map(|authority| Some(authority.enroller.as_ref()?.gossip_key.id()));
    keys.filter_map(|key| Some(store.effective(&Revocation::name(key))?.document))
}

/// Sends a request without a certificate.
pub(crate) async fn enroll_request(
    connection: &starling_transport::Connection,
    kind: enroll_request::Kind,
) -> Result<enroll_response::Kind, RequestError> {
    let exchange = async {
        let (mut send, mut recv) = connection.open().await?;
        send.send_head(&v1::EnrollRequest { kind: Some(kind) }).await?;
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
