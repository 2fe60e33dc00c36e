//! Credentials: bind a permanent gossip key to a certificate, so that anyone who trusts the mesh's roots can verify it
//! without a connection to the node (docs/decisions/0005).

use std::sync::Arc;
use std::time::{Duration, SystemTime};

use aws_lc_rs::digest::{SHA256, digest};
use aws_lc_rs::signature::{ED25519, Ed25519KeyPair, UnparsedPublicKey};
use bytes::Bytes;
use prost::Message;
use rustls::SignatureScheme;
use rustls::sign::SigningKey;
use rustls_pki_types::CertificateDer;
use starling_documents::Hash;
use starling_proto::mesh::v1;
use starling_proto::{NodeId, ServicePatterns, SpiffeId, decode};
use webpki::EndEntityCert;

use crate::certificate::{Refusal, RefusedCertificate};
use crate::trust::{Role, Trust, unix_time};

/// Maximum size of an encoded credential, in bytes.
pub const MAX_CREDENTIAL: usize = 16 * 1024;
/// Maximum number of certificates in its chain.
const MAX_CHAIN: usize = 4;
/// Maximum time of issue in the future, to tolerate clock differences.
const CLOCK_SKEW: Duration = Duration::from_mins(5);
/// Domain separation: makes these signatures useless for any other purpose.
const DOMAIN: &[u8] = b"starling credential v1\0";
/// Signature schemes of TLS 1.3 (RFC 8446, section 4.2.3).
const SCHEMES: &[SignatureScheme] = &[
    SignatureScheme::ED25519,
    SignatureScheme::ECDSA_NISTP256_SHA256,
    SignatureScheme::ECDSA_NISTP384_SHA384,
    SignatureScheme::RSA_PSS_SHA512,
    SignatureScheme::RSA_PSS_SHA384,
    SignatureScheme::RSA_PSS_SHA256,
];

/// Content of a verified credential.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct VerifiedCredential {
    /// Name in the certificate.
    pub spiffe: SpiffeId,
    /// Services that the certificate allows.
    pub services: ServicePatterns,
    /// Ed25519 public key that signs the node's gossip.
    pub gossip_key: [u8; 32],
    /// Node id of that key.
    pub node_id: NodeId,
    /// Unix seconds; a newer credential replaces an older one.
    pub issued_at: u64,
    /// Expiry of the certificate.
    pub not_after: SystemTime,
    /// Name of the authority that signed it.
    pub issuer: Arc<str>,
    /// SHA-256 of that authority's certificate.
    pub authority: Hash,
    /// SHA-256 of the certificate.
    pub fingerprint: Hash,
    /// Set for an ephemeral node: members forget it once it has not been up for this time.
    pub forget_after: Option<Duration>,
}

/// Why a credential is refused.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[allow(missing_docs, reason = "the error texts describe the variants")]
pub enum CredentialError {
    #[error(transparent)]
    Decode(#[from] decode::DecodeError),
    #[error("a credential holds 1 to {MAX_CHAIN} certificates, not {0}")]
    Chain(usize),
    #[error("a gossip key has 32 bytes, not {0}")]
    GossipKey(usize),
    /// The certificate belongs to another mesh, or is not valid now.
    #[error("its certificate: {0}")]
    Certificate(#[from] RefusedCertificate),
    #[error("its certificate is for another gossip key")]
    OtherKey,
    #[error("issued {0} s ahead of this clock")]
    Future(u64),
    #[error("signature scheme {0:#06x} is not accepted")]
    Scheme(u32),
    #[error("the signature by the gossip key is wrong")]
    GossipSignature,
    #[error("the signature by the certificate's key is wrong")]
    CertificateSignature,
}

impl CredentialError {
    /// Whether the certificate has expired.
    pub fn is_expired(&self) -> bool {
        matches!(self, Self::Certificate(refused) if refused.reason == Refusal::Expired)
    }
}

/// Content that both keys sign: the domain, the hash of the leaf certificate, the gossip key, the time of issue.
fn statement(leaf: &[u8], gossip_key: &[u8; 32], issued_at: u64) -> Vec<u8> {
    let mut bytes = Vec::with_capacity(DOMAIN.len() + 32 + 32 + 8);
    bytes.extend_from_slice(DOMAIN);
    bytes.extend_from_slice(digest(&SHA256, leaf).as_ref());
    bytes.extend_from_slice(gossip_key);
    bytes.extend_from_slice(&issued_at.to_be_bytes());
    bytes
}

/// Creates a credential. `issued` is the time when the certificate was issued, by the authority's clock, since the
/// clock of a starting node may be wrong. `None` if the certificate's key supports no scheme of TLS 1.3.
pub fn issue(
    chain: &[CertificateDer<'static>],
    certificate_key: &dyn SigningKey,
    gossip_key: &Ed25519KeyPair,
    issued: SystemTime,
) -> Option<Bytes> {
    use aws_lc_rs::signature::KeyPair as _;
    let public: [u8; 32] = gossip_key.public_key().as_ref().try_into().ok()?;
    let issued_at = unix_time(issued).as_secs();
    let statement = statement(chain.first()?, &public, issued_at);
    let signer = certificate_key.choose_scheme(SCHEMES)?;

    let credential = v1::Credential {
        certificates: chain.iter().map(|der| Bytes::copy_from_slice(der)).collect(),
        gossip_key: Bytes::copy_from_slice(&public),
        issued_at,
        by_gossip_key: Bytes::copy_from_slice(gossip_key.sign(&statement).as_ref()),
        by_certificate_key: signer.sign(&statement).ok()?.into(),
        certificate_scheme: u16::from(signer.scheme()).into(),
    };
    Some(credential.encode_to_vec().into())
}

/// Verifies an encoded credential: its certificate, its time of issue and both signatures. Implements
/// [`Trust::verify_credential`].
pub(crate) fn verify(trust: &Trust, credential: &[u8], now: SystemTime) -> Result<VerifiedCredential, CredentialError> {
    let bytes = Bytes::copy_from_slice(credential);
    let credential: v1::Credential = decode::message("Credential", bytes, MAX_CREDENTIAL)?;
    let chain: Vec<CertificateDer<'_>> =
        credential.certificates.iter().map(|der| CertificateDer::from(&der[..])).collect();
    let (leaf, intermediates) = match chain.split_first() {
        Some((leaf, intermediates)) if chain.len() <= MAX_CHAIN => (leaf, intermediates),
        _ => return Err(CredentialError::Chain(chain.len())),
    };
    let gossip_key: [u8; 32] =
        credential.gossip_key[..].try_into().map_err(|_| CredentialError::GossipKey(credential.gossip_key.len()))?;

    let now = unix_time(now);
    let ahead = credential.issued_at.saturating_sub(now.as_secs());
    if ahead > CLOCK_SKEW.as_secs() {
        return Err(CredentialError::Future(ahead));
    }

    let peer = trust.check(leaf, intermediates, now, Role::Client)?;
    let node_id = NodeId::from_public_key(&gossip_key);
    if peer.key.is_some_and(|key| key != node_id) {
        return Err(CredentialError::OtherKey);
    }
    if trust.is_key_revoked(node_id) {
        return Err(RefusedCertificate::revoked(&peer.spiffe).into());
    }

    let statement = statement(leaf, &gossip_key, credential.issued_at);
    UnparsedPublicKey::new(&ED25519, &gossip_key)
        .verify(&statement, &credential.by_gossip_key)
        .map_err(|_| CredentialError::GossipSignature)?;
    check_by_certificate(trust, leaf, &statement, &credential)?;

    Ok(VerifiedCredential {
        spiffe: peer.spiffe,
        services: peer.services,
        gossip_key,
        node_id,
        issued_at: credential.issued_at,
        not_after: peer.not_after,
        issuer: peer.issuer,
        authority: peer.authority,
        fingerprint: peer.fingerprint,
        forget_after: peer.forget_after,
    })
}

fn check_by_certificate(
    trust: &Trust,
    leaf: &CertificateDer<'_>,
    statement: &[u8],
    credential: &v1::Credential,
) -> Result<(), CredentialError> {
    let unknown = CredentialError::Scheme(credential.certificate_scheme);
    let scheme = u16::try_from(credential.certificate_scheme).map(SignatureScheme::from);
    let Ok(scheme) = scheme else { return Err(unknown) };
    if !SCHEMES.contains(&scheme) {
        return Err(unknown);
    }

    // TLS 1.3 has one algorithm for each scheme, which comes first (rustls does the same).
    let algorithm = trust
        .algorithms()
        .mapping
        .iter()
        .find(|(known, _)| *known == scheme)
        .and_then(|(_, algorithms)| algorithms.first());
    let Some(algorithm) = algorithm else { return Err(unknown) };
    EndEntityCert::try_from(leaf)
        .and_then(|leaf| leaf.verify_signature(*algorithm, statement, &credential.by_certificate_key))
        .map_err(|_| CredentialError::CertificateSignature)
}
