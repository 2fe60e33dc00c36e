//! Whether a stolen host may have had the CA directory, and what is left to do about that. No I/O.

use std::collections::BTreeSet;

use jiff::Timestamp;
use starling_admin::SeenCertificateReport;
use starling_documents::{Authority, Intent, MeshDocument, MeshSpec, Store};

use super::steps::Keys;
use super::verdict::Verdict;
use crate::key_origins::was_removed_before;

/// Whether the keys are those of the mesh's first enroller. `starling init` makes that host, and leaves the directory on it.
/// The mesh cannot know whether the owner has moved it since.
pub(super) fn is_first_host(mesh: &MeshSpec, keys: &Keys) -> bool {
    let first = mesh.authorities.iter().find(|authority| authority.enroller.is_some());

    // The host gets a new key if it joins again.
    first.is_some_and(|first| keys.iter().any(|(id, name)| first.node() == Some(*id) || first.name == *name))
}

/// The commands that make a copy of the mesh's first CA directory useless. Empty once they have all taken effect.
pub(super) fn remaining_commands(verdict: &Verdict, store: &Store, since: Timestamp) -> Vec<String> {
    let Some(mesh) = store.mesh().map(|mesh| &mesh.spec) else { return Vec::new() };
    let mut commands = Vec::new();
    if mesh.term == 1 {
        commands.push("starling ca init --recover --dir CA-2".to_owned());
    }

    // An ordinary removal keeps the thief's certificates valid.
    let is_ended = |root: &Authority| {
        was_removed_before(root, since) || (root.removed.is_some() && Intent::StolenAuthority(root).is_in(mesh))
    };
    let roots: Vec<_> = roots_of_first_term(store, mesh).collect();
    for root in roots.iter().filter(|root| !is_ended(root)) {
        commands.push(format!("starling ca remove {} --since {since} --dir CA-2", root.name));
    }

    // A key outlives its root once it has renewed at an enroller.
    let is_exposed = |certificate: &&SeenCertificateReport| roots.iter().any(|root| certificate.is_from(root));
    let exposed: BTreeSet<_> = verdict.trusted.iter().filter(is_exposed).map(|certificate| certificate.id).collect();
    for id in verdict.from_root.keys().filter(|id| exposed.contains(id)) {
        commands.push(format!("starling revoke {id} --dir CA-2"));
    }
    commands
}

/// Includes the roots that the thief has added with the owner's key.
fn roots_of_first_term<'m>(store: &Store, mesh: &'m MeshSpec) -> impl Iterator<Item = &'m Authority> {
    let mut versions = store.mesh_documents().filter_map(|document| MeshDocument::try_new(document.clone()).ok());
    let recovery = versions.find(|version| version.spec.term == 2 && version.is_first());

    // A recovery appends its own root.
    let mut earlier = recovery.map(|version| version.spec.authorities);
    if let Some(earlier) = &mut earlier {
        earlier.pop();
    }

    let is_of_first_term = move |root: &&Authority| {
        earlier.as_ref().is_none_or(|earlier| earlier.iter().any(|known| known.certificate == root.certificate))
    };
    mesh.authorities.iter().filter(|authority| authority.enroller.is_none()).filter(is_of_first_term)
}
