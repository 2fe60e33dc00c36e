//! The controller's signing keys: one for each namespace, derived from a seed in a Secret.

use anyhow::Context;
use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use kube::api::{Patch, PatchParams};
use serde_json::{Value, json};
use starling_documents::{Hash, PublicKey, Signer};
use starling_identity::SigningKey;

use crate::api::{Cluster, SECRET};

/// The keys of one cluster.
pub struct Keys {
    seed: [u8; 32],
}

impl Keys {
    /// Name of the Secret.
    pub const SECRET: &str = "starling-controller";

    /// Reads the seed from the Secret's manifest.
    pub fn of_secret(secret: &Value) -> anyhow::Result<Self> {
        let seed = secret["data"]["seed"].as_str().and_then(|text| BASE64_STANDARD.decode(text).ok()?.try_into().ok());
        Ok(Self { seed: seed.with_context(|| format!("the Secret {} needs a `seed` of 32 bytes", Self::SECRET))? })
    }

    /// Creates the Secret if it is missing.
    pub(super) async fn load(cluster: &Cluster) -> anyhow::Result<Self> {
        let secrets = cluster.api(SECRET, Some(cluster.namespace()));
        if let Some(secret) = secrets.get_opt(Self::SECRET).await? {
            return Self::of_secret(&secret.data);
        }

        // RBAC can limit an apply to one name, but not a create. `immutable` makes the second of two writers fail.
        let secret = json!({
            "apiVersion": "v1",
            "kind": "Secret",
            "metadata": {"name": Self::SECRET},
            "immutable": true,
            "data": {"seed": BASE64_STANDARD.encode(rand::random::<[u8; 32]>())},
        });
        let created = secrets.patch(Self::SECRET, &PatchParams::apply("starling"), &Patch::Apply(secret)).await?;
        Self::of_secret(&created.data)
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
