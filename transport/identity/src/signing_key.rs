//! Private keys that sign documents, tokens and enrollment requests.

use std::fmt;
use std::path::Path;

use aws_lc_rs::error::KeyRejected;
use aws_lc_rs::signature::{Ed25519KeyPair, KeyPair};
use starling_documents::{PublicKey, Signer};
use zeroize::Zeroizing;

use crate::ca::{CaError, read};
use crate::{group_key, pem};

/// An Ed25519 private key (RFC 8032).
pub struct SigningKey(Ed25519KeyPair);

impl SigningKey {
    /// The key of a seed.
    #[must_use]
    pub fn from_seed(seed: &[u8; 32]) -> Self {
        Self(Ed25519KeyPair::from_seed_unchecked(seed).expect("any 32 bytes are a seed"))
    }

    /// A new key.
    #[must_use]
    pub fn generate() -> Self {
        Self::from_seed(&group_key::fresh())
    }

    pub(crate) fn from_pkcs8(der: &[u8]) -> Result<Self, KeyRejected> {
        Ed25519KeyPair::from_pkcs8(der).map(Self)
    }

    /// The key as a file (PKCS#8 in PEM form). Secret.
    #[must_use]
    pub fn to_pem(&self) -> Zeroizing<String> {
        let der = self.0.to_pkcs8v1().expect("an Ed25519 key in PKCS#8 form");
        pem::section("PRIVATE KEY", der.as_ref())
    }

    /// Reads a PEM file.
    ///
    /// # Errors
    /// If it cannot be read, or holds another kind of key.
    pub fn read(path: &Path) -> Result<Self, CaError> {
        let text = Zeroizing::new(read(path)?);
        let unusable = |reason: String, hint| CaError::Unusable { path: path.to_owned(), reason, hint };
        let der = pem::private_key(&text).map_err(|error| unusable(error.reason, error.hint))?;
        Self::from_pkcs8(der.secret_der())
            .map_err(|error| unusable(format!("no Ed25519 key ({error})"), "`starling admin key` makes one"))
    }
}

impl Signer for SigningKey {
    fn public_key(&self) -> PublicKey {
        let mut key = [0; 32];
        key.copy_from_slice(self.0.public_key().as_ref());
        PublicKey(key)
    }

    fn sign(&self, message: &[u8]) -> [u8; 64] {
        let mut bytes = [0; 64];
        bytes.copy_from_slice(self.0.sign(message).as_ref());
        bytes
    }
}

impl fmt::Debug for SigningKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "SigningKey({})", self.public_key())
    }
}
