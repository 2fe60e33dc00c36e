//! Messages for reading the admin API of another node through the local agent.

use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use bytes::Bytes;
use serde::{Deserialize, Serialize};
use starling_documents::{Signer, read_message};
use starling_proto::NodeId;

/// A request of an administrator to another node. Without a signature, the response is a nonce for it.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct RemoteRequest {
    /// Such as `/v1/status`.
    pub path: String,
    /// Nonce from the other node, in Base64.
    #[serde(default)]
    pub nonce: String,
    /// Public key of the administrator.
    #[serde(default)]
    pub key: String,
    /// Ed25519 signature, in Base64.
    #[serde(default)]
    pub signature: String,
}

/// Nonce that a signed request contains.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RemoteNonce {
    /// In Base64.
    pub nonce: String,
    /// Id of the other node.
    pub node: NodeId,
}

/// Response of another node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum RemoteResponse {
    /// Nonce for the signature that the node demands.
    Nonce(RemoteNonce),
    /// Status and body.
    Body(u16, Bytes),
}

/// Why another node did not respond.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum RemoteError {
    /// No member that is up has this name or id.
    #[error("no member that is up is called '{0}'")]
    Unknown(String),
    /// The node refuses the request, or lacks the route.
    #[error("{node}: {reason}")]
    Refused {
        /// Name of the node.
        node: String,
        /// The reason.
        reason: String,
    },
    /// The node does not respond.
    #[error("{node} does not respond: {reason}")]
    Unreachable {
        /// Name of the node.
        node: String,
        /// The reason.
        reason: String,
    },
}

impl RemoteRequest {
    /// Signs a request.
    #[must_use]
    pub fn sign(path: &str, nonce: &RemoteNonce, signer: &dyn Signer) -> Option<Self> {
        let message = read_message(&BASE64_STANDARD.decode(&nonce.nonce).ok()?, nonce.node, path);
        Some(Self {
            path: path.to_owned(),
            nonce: nonce.nonce.clone(),
            key: signer.public_key().to_string(),
            signature: BASE64_STANDARD.encode(signer.sign(&message)),
        })
    }
}
