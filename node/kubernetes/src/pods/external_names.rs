//! Resolves the `ExternalName` Services that lead to a mesh name, for captured pods.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use starling_host::dns::{AliasTarget, OutsideNames};
use starling_proto::{MeshName, ServiceName};
use tokio::sync::watch;

#[derive(Default)]
pub(super) struct ExternalNames(watch::Sender<BTreeMap<ServiceName, MeshName>>);

impl ExternalNames {
    /// Returns the names that the rules of a pod must redirect.
    pub(super) fn set(&self, targets: &BTreeMap<ServiceName, MeshName>) -> BTreeSet<String> {
        self.0.send_replace(targets.clone());
        targets.keys().map(|service| format!("{}.{}.svc", service.name(), service.namespace())).collect()
    }

    pub(super) fn lookup(&self) -> OutsideNames {
        let targets = self.0.subscribe();
        Arc::new(move |labels| {
            let [name, namespace, "svc", ..] = labels else { return None };
            targets.borrow().get(&ServiceName::try_new(namespace, name).ok()?).cloned().map(AliasTarget::Name)
        })
    }
}
