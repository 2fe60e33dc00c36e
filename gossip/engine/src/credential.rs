//! The gossip key of a node, and the credential that binds it to a certificate.

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use aws_lc_rs::signature;
use aws_lc_rs::signature::{Ed25519KeyPair, KeyPair, UnparsedPublicKey};
use starling_proto::{NodeId, ServiceName, ServicePatterns, SpiffeId};
use zeroize::Zeroize;

/// Why a credential is refused.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{reason}")]
pub struct RefusedCredential {
    /// The reason, in a few words.
    pub reason: String,
    /// Whether its certificate has expired.
    pub is_expired: bool,
}

/// A refusal for another reason than expiry.
impl From<&str> for RefusedCredential {
    fn from(reason: &str) -> Self {
        Self { reason: reason.to_owned(), is_expired: false }
    }
}

/// Verifies credentials against the roots of the mesh. `node` implements it.
pub trait CredentialVerifier: Send {
    /// Verifies an encoded `mesh.v1.Credential`: certificate chain, trust domain, name and both signatures.
    ///
    /// # Errors
    /// If the credential is not valid now.
    fn verify(&self, credential: &[u8]) -> Result<VerifiedCredential, RefusedCredential>;

    /// Verifies the signature of a packet, notice or record. Only the simulator overrides it.
    fn verify_signature(&self, public_key: &[u8; 32], message: &[u8], signature: &[u8]) -> bool {
        verify(public_key, message, signature)
    }
}

/// The public half of a gossip key.
pub trait PublicKey {
    /// Whether this key has signed the message.
    fn has_signed(&self, message: &[u8], signature: &[u8]) -> bool;
}

impl PublicKey for [u8; 32] {
    fn has_signed(&self, message: &[u8], signature: &[u8]) -> bool {
        verify(self, message, signature)
    }
}

impl PublicKey for (&dyn CredentialVerifier, [u8; 32]) {
    fn has_signed(&self, message: &[u8], signature: &[u8]) -> bool {
        self.0.verify_signature(&self.1, message, signature)
    }
}

/// Contents of a valid credential.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct VerifiedCredential {
    /// Name in the certificate.
    pub spiffe: SpiffeId,
    /// Ed25519 public key that signs the node's gossip.
    pub gossip_key: [u8; 32],
    /// Id derived from [`Self::gossip_key`].
    pub node_id: NodeId,
    /// Unix seconds. A newer credential replaces an older one of the same node.
    pub issued_at: u64,
    /// Unix seconds; end of the certificate's validity.
    pub not_after: u64,
    /// Services that the certificate allows the node to run.
    pub services: ServicePatterns,
    /// Name of the authority that signed the certificate.
    pub issuer: Arc<str>,
    /// SHA-256 of that authority's certificate.
    pub authority: [u8; 32],
    /// SHA-256 of the certificate.
    pub fingerprint: [u8; 32],
    /// Set for an ephemeral node: it replaces [`Timings::forget_after`](crate::Timings::forget_after).
    pub forget_after: Option<Duration>,
}

impl VerifiedCredential {
    /// Whether the certificate allows this service.
    #[must_use]
    pub fn may_run(&self, service: &ServiceName) -> bool {
        self.services.matches(service)
    }
}

/// A peer as the certificate of its connection shows it.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct ConnectedPeer {
    /// Name in the certificate.
    pub spiffe: SpiffeId,
    /// Id of the gossip key that the certificate names. Certificates of 0.1.0 name none.
    pub key: Option<NodeId>,
    /// SHA-256 of the certificate.
    pub fingerprint: [u8; 32],
}

impl ConnectedPeer {
    /// Whether the peer owns the key of this credential. Presenting a credential proves nothing, because each member has
    /// all credentials.
    #[must_use]
    pub fn owns(&self, credential: &VerifiedCredential) -> bool {
        self.key.map_or(self.fingerprint == credential.fingerprint, |key| key == credential.node_id)
    }
}

/// The long-lived Ed25519 key (RFC 8032) that signs a node's gossip. The secret is never printed and is wiped on drop.
pub struct SigningKey {
    pair: Ed25519KeyPair,
    public: [u8; 32],
}

/// The bytes are no Ed25519 private key.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("not an Ed25519 private key")]
pub struct KeyError;

impl SigningKey {
    /// Derives the key from a seed, which is wiped.
    pub fn from_seed(mut seed: [u8; 32]) -> Result<Self, KeyError> {
        let pair = Ed25519KeyPair::from_seed_unchecked(&seed);
        seed.zeroize();
        Self::try_new(pair.map_err(|_| KeyError)?)
    }

    /// Reads a PKCS#8 document (RFC 5958).
    pub fn from_pkcs8(document: &[u8]) -> Result<Self, KeyError> {
        Self::try_new(Ed25519KeyPair::from_pkcs8_maybe_unchecked(document).map_err(|_| KeyError)?)
    }

    fn try_new(pair: Ed25519KeyPair) -> Result<Self, KeyError> {
        let public = pair.public_key().as_ref().try_into().map_err(|_| KeyError)?;
        Ok(Self { pair, public })
    }

    /// The public half.
    #[must_use]
    pub const fn public_key(&self) -> [u8; 32] {
        self.public
    }

    /// The node id derived from the public key.
    #[must_use]
    pub fn node_id(&self) -> NodeId {
        NodeId::from_public_key(&self.public)
    }

    /// Signs a message. Each kind of message starts with its own domain prefix.
    #[must_use]
    pub fn sign(&self, message: &[u8]) -> [u8; 64] {
        let mut bytes = [0; 64];
        bytes.copy_from_slice(self.pair.sign(message).as_ref());
        bytes
    }
}

impl fmt::Debug for SigningKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "SigningKey({})", self.node_id().short())
    }
}

/// Verifies an Ed25519 signature.
#[must_use]
pub fn verify(public_key: &[u8; 32], message: &[u8], signature: &[u8]) -> bool {
    UnparsedPublicKey::new(&signature::ED25519, public_key).verify(message, signature).is_ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn signature_is_valid_for_its_message_and_key_only() {
        let key = SigningKey::from_seed([1; 32]).unwrap();
        let other = SigningKey::from_seed([2; 32]).unwrap();
        let signature = key.sign(b"hello");
        assert!(verify(&key.public_key(), b"hello", &signature));
        assert!(!verify(&key.public_key(), b"hellO", &signature));
        assert!(!verify(&other.public_key(), b"hello", &signature));
        assert!(!verify(&key.public_key(), b"hello", &signature[..63]));
        assert!(!verify(&[0xff; 32], b"hello", &signature));
    }

    #[test]
    fn debug_output_has_no_secret() {
        let key = SigningKey::from_seed([1; 32]).unwrap();
        assert_eq!(format!("{key:?}"), format!("SigningKey({})", key.node_id().short()));
        assert_eq!(SigningKey::from_pkcs8(b"nonsense").unwrap_err(), KeyError);
    }
}
