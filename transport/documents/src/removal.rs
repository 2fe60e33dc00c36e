//! The documents and certificates that end with an administrator or an authority, and whether the removal's signer knew them.
//!
//! A removal lists what stays, from the signer's view of the mesh. The mesh may have changed before the removal arrives.

use crate::{Authority, Change, Document, Hash, MeshSpec, PublicKey, Store};

/// A consequence that the signer of a removal has accepted. It is kept among the changes of the `Mesh` document, which
/// all versions pass on.
#[derive(Debug, Clone, Copy)]
pub enum Intent<'a> {
    /// All documents that this administrator's key has signed may end.
    StolenKey(PublicKey),
    /// All certificates that this authority has issued may end.
    StolenAuthority(&'a Authority),
    /// This version of a document may end.
    Ends(Hash),
    /// This version of a stolen key's document may not end: the owner has signed its content again.
    Keeps(Hash),
}

impl Intent<'_> {
    /// The entry for [`MeshSpec::changes`]. `id`: a random number.
    pub fn to_change(self, id: u32) -> Change {
        Change { part: self.part(), id }
    }

    /// Whether a version of the `Mesh` document has it.
    pub fn is_in(self, spec: &MeshSpec) -> bool {
        let part = self.part();
        spec.changes.iter().any(|change| change.part == part)
    }

    fn part(self) -> String {
        match self {
            Self::StolenKey(key) => format!("{STOLEN} {key}"),
            Self::StolenAuthority(authority) => format!("{STOLEN} {}", authority.part()),
            Self::Ends(version) => format!("ends {version}"),
            Self::Keeps(version) => format!("keeps {version}"),
        }
    }
}

const STOLEN: &str = "stolen";

/// The effect of new documents on a mesh.
#[derive(Debug)]
pub struct Removal<'s> {
    /// Versions that end with their signer's rights, and that no new version replaces.
    pub documents: Vec<&'s Document>,
    /// The versions in `documents` that the removal's signer has signed again, but whose new versions have not arrived.
    pub unreplaced: Vec<&'s Document>,
    /// Authorities that are removed, in their new state.
    pub authorities: Vec<&'s Authority>,
    /// The removal responds to a key theft. It must then apply even to changes that its signer did not see, or the thief
    /// could block it.
    pub is_urgent: bool,
    after: &'s MeshSpec,
}

impl<'s> Removal<'s> {
    /// Compares the documents of a mesh before and after a merge. `None` if it has no `Mesh` document.
    pub fn between(before: &'s Store, after: &'s Store) -> Option<Self> {
        let old = &before.mesh()?.spec;
        let new = &after.mesh()?.spec;

        let ends = |version: &&Document| {
            let next = after.effective(version.name()).map(|found| found.document);
            !new.may_sign(version.signer(), version.name())
                && next.and_then(Document::body) != version.body()
                && !next.is_some_and(|next| next.has_seen(version.hash()))
        };
        let was_active = |authority: &Authority| {
            old.authorities.iter().any(|known| known.certificate == authority.certificate && known.removed.is_none())
        };
        let reports_theft = |change: &Change| change.part.starts_with(STOLEN) && !old.changes.contains(change);
        let lacks_replacement = |version: &&Document| {
            Intent::Keeps(version.hash()).is_in(new)
                && !after.versions(version.name()).any(|next| next.has_seen(version.hash()))
        };

        let documents: Vec<_> = before.effective_versions().filter(ends).collect();
        Some(Self {
            unreplaced: documents.iter().copied().filter(lacks_replacement).collect(),
            documents,
            authorities: new
                .authorities
                .iter()
                .filter(|authority| authority.removed.is_some() && was_active(authority))
                .collect(),
            is_urgent: new.term > old.term || new.changes.iter().any(reports_theft),
            after: new,
        })
    }

    /// The versions that end without the signer's knowledge.
    pub fn unseen_documents(&self) -> impl Iterator<Item = &'s Document> {
        self.documents.iter().copied().filter(|version| !Intent::Ends(version.hash()).is_in(self.after))
    }
}
