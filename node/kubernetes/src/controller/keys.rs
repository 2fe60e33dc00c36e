//! The controller's signing keys: one for each namespace, derived from a seed in a Secret.

use serde_json::Value;
use starling_documents::{Hash, PublicKey, Signer};
use starling_identity::SigningKey;

use crate::api::Cluster;
use crate::secret_seed;

/// The keys of one cluster.
pub struct Keys {
    seed: [u8; 32],
}

impl Keys {
    /// Name of the Secret.
    pub const SECRET: &str = "starling-controller";

    /// Reads the seed from the Secret's manifest.
    pub fn of_secret(secret: &Value) -> anyhow::Result<Self> {
        Ok(Self { seed: secret_seed::read(secret, Self::SECRET)? })
    }

    /// Creates the Secret if it is missing.
    pub(super) async fn load(cluster: &Cluster) -> anyhow::Result<Self> {
        Ok(Self { seed: secret_seed::load(cluster, Self::SECRET).await? })
    }

    /// The public key of a namespace.
    pub fn public_key(&self, namespace: &str) -> PublicKey {
        self.signing_key(namespace).public_key()
    }

    pub(super) fn signing_key(&self, namespace: &str) -> SigningKey {
        // The input has a fixed length, so no key can be extended to another one.
        let input = [self.seed, Hash::of(namespace.as_bytes()).0].concat();
        SigningKey::from_seed(&Hash::of(&input).0)
    }
}
