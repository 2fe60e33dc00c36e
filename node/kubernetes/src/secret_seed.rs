//! A random seed that the replicas of a component share in a Secret.

use anyhow::Context;
use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use kube::api::{Patch, PatchParams};
use serde_json::{Value, json};

use crate::api::{Cluster, SECRET};

/// Reads the seed from the manifest of the Secret with this name.
pub(crate) fn read(secret: &Value, name: &str) -> anyhow::Result<[u8; 32]> {
    let seed = secret["data"]["seed"].as_str().and_then(|text| BASE64_STANDARD.decode(text).ok()?.try_into().ok());
    seed.with_context(|| format!("the Secret {name} needs a `seed` of 32 bytes"))
}

/// Creates the Secret if it is missing.
pub(crate) async fn load(cluster: &Cluster, name: &str) -> anyhow::Result<[u8; 32]> {
    let secrets = cluster.api(SECRET, Some(cluster.namespace()));
    if let Some(secret) = secrets.get_opt(name).await? {
        return read(&secret.data, name);
    }

    // RBAC can limit an apply to one name, but not a create. `immutable` makes the second of two writers fail.
    let secret = json!({
        "apiVersion": "v1",
        "kind": "Secret",
        "metadata": {"name": name},
        "immutable": true,
        "data": {"seed": BASE64_STANDARD.encode(rand::random::<[u8; 32]>())},
    });
    read(&secrets.patch(name, &PatchParams::apply("starling"), &Patch::Apply(secret)).await?.data, name)
}
