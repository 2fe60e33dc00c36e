//! Interprets data directories without a record of the arrival of documents: those of releases before 0.3.0, those of a lone
//! host up to 0.5.0, and those that a backup of the documents has filled.

use starling_identity::{Identity, Participation};
use starling_membership::Membership;

/// Whether the stored documents are those of the mesh. `has_run`: a node has used the directory before.
pub(super) fn has_unrecorded_arrival(identity: &Identity, membership: &Membership, has_run: bool) -> bool {
    let documents = membership.documents();
    let has_stored_documents = Participation::of_member(identity, &documents.load()) != Participation::Member;

    // Up to 0.5.0, such a host has served without ever meeting its seeds. An upgrade must not stop it.
    let may_be_first = !identity.is_from_enroller() || documents.is_enroller(membership.id());

    // A node forgets a member that leaves, but keeps its certificate.
    let has_met_member = membership.has_previous_members()
        || membership.certificates().all().iter().any(|certificate| certificate.name != identity.spiffe().node());

    has_stored_documents || has_met_member || (has_run && may_be_first)
}
