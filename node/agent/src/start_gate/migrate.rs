//! Interprets the data directories of releases before 0.3.0, which did not record the arrival of documents.

use crate::state::State;

/// Whether this node has met another member, and has therefore received the documents.
pub(super) fn has_unrecorded_arrival(state: &State) -> bool {
    let membership = &state.membership;
    let identity = state.proxy.identity.load();

    // A node forgets a member that leaves, but keeps its certificate.
    membership.has_previous_members()
        || membership.certificates().all().iter().any(|certificate| certificate.name != identity.spiffe().node())
}
