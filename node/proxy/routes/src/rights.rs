//! The namespaces in which the signer of a route or fault may act.

use std::collections::BTreeSet;

use starling_documents::{PublicKey, Role, Store};

/// The rights of a signer.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Rights {
    /// All namespaces.
    Owner,
    /// These namespaces.
    Editor(BTreeSet<String>),
}

impl Rights {
    /// The rights of `signer` according to the `Mesh` document of the store.
    #[must_use]
    pub fn of(store: &Store, signer: PublicKey) -> Self {
        let mesh = store.mesh().map(|mesh| &mesh.spec);
        if mesh.is_some_and(|mesh| mesh.owner == signer) {
            return Self::Owner;
        }
        let editors = mesh
            .iter()
            .flat_map(|mesh| &mesh.administrators)
            .filter(|administrator| administrator.role == Role::Editor);
        Self::Editor(
            editors
                .filter(|editor| editor.key == signer)
                .flat_map(|editor| editor.namespaces.iter().cloned())
                .collect(),
        )
    }

    pub(crate) fn covers(&self, namespace: &str) -> bool {
        match self {
            Self::Owner => true,
            Self::Editor(namespaces) => namespaces.contains(namespace),
        }
    }
}
