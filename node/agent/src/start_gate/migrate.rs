//! Interprets data directories without a record of the arrival of documents: those of releases before 0.3.0, those of a lone
//! host up to 0.5.0, and those that a backup of the documents has filled.

use starling_identity::{Identity, Participation};
use starling_membership::Membership;

/// Whether this node has stored documents, or has met another member and has therefore received them.
pub(super) fn has_unrecorded_arrival(identity: &Identity, membership: &Membership) -> bool {
    let has_stored_documents =
        Participation::of_member(identity, &membership.documents().load()) != Participation::Member;

    // A node forgets a member that leaves, but keeps its certificate.
    has_stored_documents
        || membership.has_previous_members()
        || membership.certificates().all().iter().any(|certificate| certificate.name != identity.spiffe().node())
}
