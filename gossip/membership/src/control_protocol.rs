//! Limits, errors and conversions that both ends of a control connection use.

use std::time::Duration;

use starling_connection::{CloseReason, ConnectError, StreamError};
use starling_gossip::{ConnectedPeer, Engine};
use starling_identity::PeerIdentity;
use starling_proto::mesh::v1;
use starling_proto::{NodeId, clock};

use crate::command::Ended;

/// Timeout of a request. A full state has about 1.5 MB.
pub(crate) const RESPONSE_TIMEOUT: Duration = Duration::from_secs(3);
/// Timeout of a join or a pull on a new connection. A seed that many nodes join at once responds slowly. Giving up would waste
/// its work, and the next attempt would cost it another handshake.
pub(crate) const TRANSFER_TIMEOUT: Duration = Duration::from_secs(10);
/// Maximum size of a response in bytes: a full state with many records, or the history of certificates.
pub(crate) const MAX_RESPONSE: usize = 8 << 20;
/// Error code for a peer that is not a member.
pub(crate) const NOT_ADMITTED: &str = "not-admitted";
/// Error code for a request of a later version.
pub(crate) const UNKNOWN_REQUEST: &str = "unknown-request";

/// A request to a peer failed.
#[derive(Debug, Clone, thiserror::Error)]
pub(crate) enum RequestError {
    #[error(transparent)]
    Connect(#[from] ConnectError),
    #[error(transparent)]
    CloseReason(#[from] CloseReason),
    #[error(transparent)]
    Stream(#[from] StreamError),
    #[error("no answer within {} ms", .0.as_millis())]
    Timeout(Duration),
    #[error("the connection fell silent")]
    Silent,
    #[error("too many are being dialed")]
    Busy,
    #[error("{}: {}", .0.code, .0.detail)]
    Response(v1::ControlError),
    #[error("this node refuses the peer: {}: {}", .0.code, .0.detail)]
    RefusedHere(v1::ControlError),
    #[error("it answered something else")]
    UnexpectedResponse,
    #[error("this node stops")]
    Stopped,
}

impl RequestError {
    /// The peer responded, but does not know this node as a member.
    pub(crate) fn is_not_admitted(&self) -> bool {
        matches!(self, Self::Response(error) if error.code == NOT_ADMITTED)
    }
}

impl From<Ended> for RequestError {
    fn from(Ended: Ended) -> Self {
        Self::Stopped
    }
}

/// This node's state for a peer.
pub(crate) fn join_state(engine: &Engine, receiver: Option<NodeId>, is_partial: bool) -> v1::JoinState {
    v1::JoinState { clock: clock::now_millis(), ..engine.state_for(receiver, is_partial) }
}

/// The peer of a connection, as the engine's type.
pub(crate) fn connected(peer: &PeerIdentity) -> ConnectedPeer {
    ConnectedPeer { spiffe: peer.spiffe.clone(), key: peer.key, fingerprint: peer.fingerprint.0 }
}
