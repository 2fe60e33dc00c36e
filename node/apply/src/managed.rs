//! Recognizes the documents that a Kubernetes controller manages, by the administrator name of their signer.

use starling_documents::{DocumentName, PublicKey, Refusal, RefusalKind, Store};

const NAME_PREFIX: &str = "kubernetes:";

/// The administrator name of a controller's key. Its last part tells clusters apart.
pub fn administrator_name(namespace: &str, key: PublicKey) -> String {
    format!("{NAME_PREFIX}{namespace}:{:.8}", key.id().to_string())
}

/// The administrator name of a key, if a controller has it.
pub fn controller_name(store: &Store, key: PublicKey) -> Option<&str> {
    let rights = store.mesh()?.spec.administrators.iter().filter(|right| right.key == key);
    rights.map(|right| right.name.as_str()).find(|name| name.starts_with(NAME_PREFIX))
}

/// Fails if a controller has signed the version in effect.
pub fn check_unmanaged(store: &Store, name: &DocumentName) -> Result<(), Refusal> {
    let live = store.effective(name).filter(|found| found.document.body().is_some());
    let Some(controller) = live.and_then(|found| controller_name(store, found.document.signer())) else {
        return Ok(());
    };

    let message = format!("{name} comes from a Kubernetes resource (signed by {controller})");
    Err(Refusal::new(RefusalKind::Denied, message, "change the resource with kubectl; --force overrides it"))
}
