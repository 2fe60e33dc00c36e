//! The record of an identity's past in its mesh. It is in the identity directory, so that it survives the loss of the data
//! directory.

use std::path::Path;

use starling_documents::{Hash, Store};

use crate::Identity;
use crate::ca::{self, FileError, Secret, name};

/// What an identity has seen of its mesh.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Participation {
    /// `starling init` has created the mesh with this fingerprint, and no other member is known yet.
    Founder(Hash),
    /// The node has been a member of a mesh whose documents are all in the identity directory.
    Member,
    /// The mesh with this fingerprint has further documents, such as policies.
    HadDocuments(Hash),
}

impl Participation {
    /// The record of a node that has the documents of its mesh.
    #[must_use]
    pub fn of_member(identity: &Identity, store: &Store) -> Self {
        let is_in_identity = |hash| identity.documents().iter().any(|document| document.hash() == hash);
        let has_further_documents = store.documents().any(|document| !is_in_identity(document.hash()));

        match store.first_fingerprint() {
            Some(fingerprint) if has_further_documents => Self::HadDocuments(fingerprint),
            _ => Self::Member,
        }
    }

    /// Reads the record. `None` if there is none, or if it is about another mesh than that of `store`.
    #[must_use]
    pub fn read(dir: &Path, store: &Store) -> Option<Self> {
        let path = dir.join(name::PARTICIPATION);
        if !path.exists() {
            return None;
        }

        // A damaged record still shows that the identity was in use.
        let record = ca::read(&path).ok().and_then(|text| Self::parse(&text)).unwrap_or(Self::Member);
        let is_of_this_mesh = match record {
            Self::Founder(fingerprint) => store.has_fingerprint(fingerprint),
            Self::Member => true,
            // An identity from the root may have no `Mesh` document.
            Self::HadDocuments(fingerprint) => store.mesh().is_none() || store.has_fingerprint(fingerprint),
        };
        is_of_this_mesh.then_some(record)
    }

    /// Replaces the record.
    pub fn write(self, dir: &Path) -> Result<(), FileError> {
        let text = match self {
            Self::Founder(fingerprint) => format!("founder {fingerprint}\n"),
            Self::Member => "member\n".to_owned(),
            Self::HadDocuments(fingerprint) => format!("documents {fingerprint}\n"),
        };
        ca::write(&dir.join(name::PARTICIPATION), &text, Secret::No)
    }

    fn parse(text: &str) -> Option<Self> {
        match text.split_whitespace().collect::<Vec<_>>()[..] {
            ["founder", fingerprint] => fingerprint.parse().ok().map(Self::Founder),
            ["member"] => Some(Self::Member),
            ["documents", fingerprint] => fingerprint.parse().ok().map(Self::HadDocuments),
            _ => None,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn new_mesh() -> Store {
        let dir = tempfile::tempdir().unwrap();
        ca::init(dir.path(), &"demo.example".parse().unwrap()).unwrap();
        ca::open_store(&ca::Administrator::open(dir.path()).unwrap(), Vec::new()).unwrap().0
    }

    #[test]
    fn record_counts_only_in_its_own_mesh() {
        let dir = tempfile::tempdir().unwrap();
        let own = new_mesh();
        let other = new_mesh();
        let unknown = Store::new(own.domain().clone(), Vec::new(), None);
        let fingerprint = own.first_fingerprint().unwrap();
        assert_eq!(Participation::read(dir.path(), &own), None);

        for (record, expected) in [
            (Participation::Founder(fingerprint), [true, false, false]),
            (Participation::Member, [true, true, true]),
            (Participation::HadDocuments(fingerprint), [true, false, true]),
        ] {
            record.write(dir.path()).unwrap();
            let found = [&own, &other, &unknown].map(|store| Participation::read(dir.path(), store));
            assert_eq!(found, expected.map(|counts| counts.then_some(record)));
        }
    }

    #[test]
    fn damaged_record_counts_as_that_of_a_member() {
        let dir = tempfile::tempdir().unwrap();
        std::fs::write(dir.path().join(name::PARTICIPATION), "found").unwrap();

        assert_eq!(Participation::read(dir.path(), &new_mesh()), Some(Participation::Member));
    }
}
