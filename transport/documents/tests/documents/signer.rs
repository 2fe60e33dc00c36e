//! Signs documents in tests of this crate.

use aws_lc_rs::signature::{Ed25519KeyPair, KeyPair as _};

use super::{Document, PublicKey, Signer, Store, TrustDomain};

/// Owner of the mesh.
pub(crate) const OWNER: u8 = 1;

/// A key made from a number.
pub(crate) struct Key(Ed25519KeyPair);

impl Key {
    pub(crate) fn new(seed: u8) -> Self {
        Self(Ed25519KeyPair::from_seed_unchecked(&[seed; 32]).unwrap())
    }
}

impl Signer for Key {
    fn public_key(&self) -> PublicKey {
        PublicKey(self.0.public_key().as_ref().try_into().unwrap())
    }

    fn sign(&self, message: &[u8]) -> [u8; 64] {
        self.0.sign(message).as_ref().try_into().unwrap()
    }
}

pub(crate) fn key(seed: u8) -> PublicKey {
    Key::new(seed).public_key()
}

pub(crate) fn domain() -> TrustDomain {
    "demo.example".parse().unwrap()
}

pub(crate) fn store() -> Store {
    Store::new(domain(), vec![key(OWNER)], None)
}

pub(crate) fn with(documents: &[&Document]) -> Store {
    let mut store = store();
    store.merge(documents.iter().copied().cloned().collect(), 0);
    store
}
