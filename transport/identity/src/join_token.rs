//! Join tokens: a private key, and the right to join that an administrator signed for it.

use std::str::FromStr;
use std::time::{Duration, SystemTime};

use base64::Engine as _;
use base64::prelude::BASE64_URL_SAFE_NO_PAD;
use bytes::Bytes;
use prost::Message;
use starling_documents::{Hash, PublicKey, Signer, Store};
use starling_proto::mesh::v1;
use starling_proto::{NodeId, ServicePattern, TrustDomain, decode};
use zeroize::Zeroizing;

use crate::trust::unix_time;
use crate::{SigningKey, group_key};

const PREFIX: &str = "starling-join-v1.";
/// Prefix of the signed bytes, so that the signature is valid for grants only.
const DOMAIN: &[u8] = b"starling/token/1\0";
/// Maximum size of an encoded token, in bytes.
const MAX_TOKEN: usize = 64 << 10;
/// Maximum number of enrollers that a token names: it should stay short enough to paste.
const MAX_ENROLLERS: usize = 8;

/// A join token. Secret.
#[derive(Debug, Clone)]
pub struct JoinToken {
    token: v1::JoinToken,
    grant: Grant,
}

/// The right to join.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Grant {
    /// Public key of the token.
    pub key: PublicKey,
    /// The mesh.
    pub mesh: TrustDomain,
    /// Fingerprint of the mesh.
    pub fingerprint: Hash,
    /// Term and revision of the `Mesh` document that the administrator knew.
    pub version: (u64, u64),
    /// The enrollers that this version of the `Mesh` document names. A joining node can trust them, even if they have not
    /// received that version yet.
    pub enrollers: Vec<NodeId>,
    /// Nodes to join through: `10.0.0.1:7947` or `dns:NAME:7947`.
    pub seeds: Vec<String>,
    /// Name of the node; `*` stands for any part.
    pub name: String,
    /// Services of its certificate.
    pub services: Vec<ServicePattern>,
    /// Number of nodes that may join.
    pub uses: u32,
    /// Expiry, in Unix seconds.
    pub expires: u64,
    /// Creation time, in Unix seconds; 0 in tokens of older versions.
    pub created: u64,
    /// Set for ephemeral nodes: members forget one once it has not been up for this time.
    pub forget_after: Option<Duration>,
    /// The key that signed the grant.
    pub signer: PublicKey,
}

/// Why a token or grant is refused.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[allow(missing_docs, reason = "the error texts describe the variants")]
pub enum TokenError {
    #[error("no join token: it begins with {PREFIX}, and must be whole")]
    Text,
    #[error("the token is damaged: {0}")]
    Malformed(String),
    #[error("the signature of the token is wrong")]
    Forged,
    #[error("this mesh has no enroller yet; `starling ca enroller` makes one")]
    NoMesh,
}

/// The rights that a new token grants.
#[derive(Debug, Clone, Default)]
pub struct TokenRequest {
    /// Name of the node; `*` stands for any part.
    pub name: String,
    /// Services of its certificate.
    pub services: Vec<ServicePattern>,
    /// Number of nodes that may join.
    pub uses: u32,
    /// Expiry, in Unix seconds.
    pub expires: u64,
    /// Nodes to join through.
    pub seeds: Vec<String>,
    /// Set for ephemeral nodes: members forget one once it has not been up for this time.
    pub forget_after: Option<Duration>,
}

impl JoinToken {
    /// Creates a token, signed by an administrator.
    ///
    /// # Errors
    /// If the mesh has no `Mesh` document.
    pub fn create(request: TokenRequest, store: &Store, administrator: &dyn Signer) -> Result<Self, TokenError> {
        let (Some(mesh), Some(fingerprint)) = (store.mesh(), store.fingerprint()) else {
            return Err(TokenError::NoMesh);
        };

        let seed = group_key::fresh();
        let TokenRequest { name, services, uses, expires, seeds, forget_after } = request;
        let grant = v1::Grant {
            key: Bytes::copy_from_slice(&SigningKey::from_seed(&seed).public_key().0),
            mesh: store.domain().to_string(),
            fingerprint: Bytes::copy_from_slice(&fingerprint.0),
            term: mesh.spec.term,
            revision: mesh.document.revision(),
            seeds,
            name,
            services: services.iter().map(ToString::to_string).collect(),
            uses,
            expires,
            created: unix_time(SystemTime::now()).as_secs(),
            forget_after: forget_after.map_or(0, |time| time.as_secs()),
            enrollers: mesh
                .spec
                .enrollers()
                .take(MAX_ENROLLERS)
                .map(|(_, enroller)| enroller.gossip_key.id().to_bytes())
                .collect(),
        };

        let grant = Bytes::from(grant.encode_to_vec());
        let signed = v1::SignedGrant {
            key: Bytes::copy_from_slice(&administrator.public_key().0),
            signature: Bytes::copy_from_slice(&administrator.sign(&[DOMAIN, &grant].concat())),
            grant,
        };
        let grant = Grant::verify(&signed)?;
        Ok(Self { token: v1::JoinToken { seed: Bytes::copy_from_slice(&*seed), grant: Some(signed) }, grant })
    }

    /// The rights that the token grants.
    #[must_use]
    pub const fn grant(&self) -> &Grant {
        &self.grant
    }

    /// The grant with its signature, to show to an enroller.
    #[must_use]
    pub fn signed_grant(&self) -> v1::SignedGrant {
        self.token.grant.clone().unwrap_or_default()
    }

    /// The token's private key.
    #[must_use]
    pub fn key(&self) -> SigningKey {
        let mut seed = Zeroizing::new([0; 32]);
        seed.copy_from_slice(&self.token.seed);
        SigningKey::from_seed(&seed)
    }

    /// The text that users pass on. Secret.
    #[must_use]
    pub fn to_text(&self) -> Zeroizing<String> {
        let bytes = Zeroizing::new(self.token.encode_to_vec());
        Zeroizing::new(format!("{PREFIX}{}", BASE64_URL_SAFE_NO_PAD.encode(&*bytes)))
    }
}

impl FromStr for JoinToken {
    type Err = TokenError;

    fn from_str(text: &str) -> Result<Self, TokenError> {
        // Mail programs and terminals break long lines.
        let text: String = text.split_whitespace().collect();
        let encoded = text.strip_prefix(PREFIX).ok_or(TokenError::Text)?;
        let bytes = BASE64_URL_SAFE_NO_PAD.decode(encoded).map_err(|_| TokenError::Text)?;
        let malformed = |error: &dyn std::fmt::Display| TokenError::Malformed(error.to_string());
        let token: v1::JoinToken =
            decode::message("JoinToken", bytes.into(), MAX_TOKEN).map_err(|error| malformed(&error))?;
        let grant = Grant::verify(token.grant.as_ref().ok_or_else(|| malformed(&"it grants nothing"))?)?;
        if token.seed.len() != 32 {
            return Err(malformed(&"its key has not 32 bytes"));
        }

        let this = Self { token, grant };
        if this.key().public_key() == this.grant.key { Ok(this) } else { Err(malformed(&"its key is another")) }
    }
}

impl Grant {
    /// Decodes a grant and verifies its signature; not whether the signer may sign grants.
    pub fn verify(signed: &v1::SignedGrant) -> Result<Self, TokenError> {
        let malformed = |error: &dyn std::fmt::Display| TokenError::Malformed(error.to_string());
        let key = |bytes: &[u8]| <[u8; 32]>::try_from(bytes).map_err(|_| malformed(&"a key or hash has not 32 bytes"));
        let signer = PublicKey(key(&signed.key)?);
        if !signer.verify(&[DOMAIN, &signed.grant].concat(), &signed.signature) {
            return Err(TokenError::Forged);
        }

        let grant: v1::Grant =
            decode::message("Grant", signed.grant.clone(), MAX_TOKEN).map_err(|error| malformed(&error))?;
        let services = grant.services.iter().map(|text| text.parse());
        Ok(Self {
            key: PublicKey(key(&grant.key)?),
            mesh: grant.mesh.parse().map_err(|error| malformed(&error))?,
            fingerprint: Hash(key(&grant.fingerprint)?),
            version: (grant.term, grant.revision),
            enrollers: grant.enrollers.iter().filter_map(|id| NodeId::try_from(&id[..]).ok()).collect(),
            seeds: grant.seeds,
            name: grant.name,
            services: services.collect::<Result<_, _>>().map_err(|error| malformed(&error))?,
            uses: grant.uses,
            expires: grant.expires,
            created: grant.created,
            forget_after: (grant.forget_after > 0).then(|| Duration::from_secs(grant.forget_after)),
            signer,
        })
    }

    /// Id of the token: it names the token in lists, and revokes it.
    #[must_use]
    pub fn id(&self) -> NodeId {
        self.key.id()
    }

    /// May a node of this name join with it?
    #[must_use]
    pub fn allows_name(&self, name: &str) -> bool {
        match self.name.split_once('*') {
            None => self.name == name,
            Some((start, end)) => {
                name.len() >= start.len() + end.len() && name.starts_with(start) && name.ends_with(end)
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn grant(name: &str) -> Grant {
        let key = PublicKey([1; 32]);
        Grant {
            key,
            mesh: "demo.example".parse().unwrap(),
            fingerprint: Hash([2; 32]),
            version: (1, 1),
            enrollers: Vec::new(),
            seeds: Vec::new(),
            name: name.to_owned(),
            services: Vec::new(),
            uses: 1,
            expires: 0,
            created: 0,
            forget_after: None,
            signer: key,
        }
    }

    #[test]
    fn star_in_a_name_stands_for_any_part() {
        for (pattern, name, allowed) in [
            ("web-1", "web-1", true),
            ("web-1", "web-10", false),
            ("web-*", "web-10", true),
            ("web-*", "web", false),
            ("*-eu", "web-1-eu", true),
            ("a*a", "a", false),
        ] {
            assert_eq!(grant(pattern).allows_name(name), allowed, "{pattern} {name}");
        }
    }

    #[test]
    fn text_that_is_no_token_is_refused() {
        for text in ["", "starling-join-v1.", "starling-join-v1.%%%", "starling-join-v1.AAAA", "hello"] {
            assert!(text.parse::<JoinToken>().is_err(), "{text}");
        }
    }
}
