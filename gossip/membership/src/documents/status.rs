//! Whether a node has the documents of its mesh, and which members can confirm that. No I/O.

use starling_proto::mesh::v1::MissingDocuments;

/// How far a node can rely on its documents.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum DocumentStatus {
    /// The node has never had the documents, and the mesh may have none.
    Awaited,
    /// The mesh has documents that this node lacks.
    Lost,
    /// The documents have arrived in an earlier run, and may be outdated.
    Stored,
    /// A member or the owner has confirmed them since the start.
    Confirmed,
}

impl DocumentStatus {
    /// Whether the node has had all documents of the mesh at some time.
    #[must_use]
    pub const fn is_complete(self) -> bool {
        matches!(self, Self::Stored | Self::Confirmed)
    }

    pub(crate) const fn missing(self) -> MissingDocuments {
        match self {
            Self::Awaited => MissingDocuments::Awaited,
            Self::Lost => MissingDocuments::Lost,
            Self::Stored | Self::Confirmed => MissingDocuments::None,
        }
    }

    /// The status after this node has received all documents of a member.
    ///
    /// New nodes confirm each other, or a mesh whose hosts start together would never serve. A loss spreads to new nodes, which
    /// would otherwise confirm each other, and then the node with the loss.
    pub(crate) const fn after_exchange(self, of_member: MissingDocuments) -> Self {
        match (self, of_member) {
            (Self::Awaited, MissingDocuments::Lost) | (Self::Lost, MissingDocuments::Awaited) => Self::Lost,
            (_, MissingDocuments::Lost) => self,
            (_, MissingDocuments::None | MissingDocuments::Awaited) => Self::Confirmed,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::DocumentStatus::{Awaited, Confirmed, Lost, Stored};

    #[test]
    fn only_a_member_with_the_documents_ends_a_loss() {
        let members = [Awaited, Lost, Stored, Confirmed];
        for (own, expected) in [
            (Awaited, [Confirmed, Lost, Confirmed, Confirmed]),
            (Lost, [Lost, Lost, Confirmed, Confirmed]),
            (Stored, [Confirmed, Stored, Confirmed, Confirmed]),
            (Confirmed, [Confirmed; 4]),
        ] {
            assert_eq!(members.map(|member| own.after_exchange(member.missing())), expected, "{own:?}");
        }
    }
}
