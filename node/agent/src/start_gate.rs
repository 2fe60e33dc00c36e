//! Decides when a node that has started knows enough policies and routes to carry calls.
//!
//! The start gate holds calls until then. A node without the documents of its mesh locks the gate: after `POLICY_TIMEOUT` it
//! refuses calls, instead of serving them without policies.

mod migrate;
mod records;

use std::sync::Arc;
use std::time::Duration;

use starling_config::Config;
use starling_documents::{Document, MESH_KIND, Store};
use starling_host::task::spawn;
use starling_identity::{Identity, Participation};
use starling_membership::{DocumentStatus, Membership};
use starling_proxy::inbound::StartGate;
use tokio::sync::watch;

use crate::registry::Registry;
use crate::state::State;

/// Maximum time after the start in which calls wait for the current documents.
const POLICY_TIMEOUT: Duration = Duration::from_secs(5);

/// The situation in which a node starts.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Start {
    /// The first node of a new mesh.
    First,
    /// A node with stored documents, and no address at which to ask for newer ones.
    Alone,
    /// A node with stored documents, which may be outdated.
    Returning,
    /// A node that has not had the documents yet.
    Joining,
    /// A node that has had documents, and has lost them with its data directory.
    AfterLoss,
}

#[derive(Debug, Clone, Copy)]
struct Facts {
    has_documents: bool,
    has_other_seeds: bool,
    has_previous_members: bool,
    participation: Option<Participation>,
}

impl Start {
    /// Call it before the membership runs: until then, the node would confirm the documents of other nodes.
    /// `has_run`: a node has used the data directory before.
    pub(crate) fn begin(config: &Config, identity: &Identity, membership: &Membership, has_run: bool) -> Self {
        let participation = Participation::read(&config.identity.dir, &membership.documents().load());
        // A start that has failed early leaves a used directory too, but earlier releases leave no record in the identity.
        let has_run_unrecorded = has_run && participation.is_none();

        let facts = Facts {
            has_documents: records::has_documents(&config.node.data_dir, identity, membership, has_run_unrecorded),
            has_other_seeds: config.mesh.has_other_seeds(),
            has_previous_members: membership.has_previous_members(),
            participation,
        };
        let start = Self::decide(facts);
        tracing::debug!(?facts, ?start, "the start gate is set");

        let status = match start {
            Self::Alone | Self::Returning => return start,
            Self::First | Self::Joining => DocumentStatus::Awaited,
            Self::AfterLoss => DocumentStatus::Lost,
        };
        records::record_wait(&config.node.data_dir);
        membership.request_documents(status);
        start
    }

    const fn decide(facts: Facts) -> Self {
        let knows_others = facts.has_other_seeds || facts.has_previous_members;
        if facts.has_documents {
            return if knows_others { Self::Returning } else { Self::Alone };
        }

        match facts.participation {
            Some(Participation::HadDocuments(_)) => Self::AfterLoss,
            // All hosts may have the same list of seeds, before any other one exists.
            Some(Participation::Founder(_)) if !facts.has_previous_members => Self::First,
            None if !knows_others => Self::First,
            _ => Self::Joining,
        }
    }

    /// Opens the gate once the documents are current. A node that knows no other one serves its own programs at once, but a
    /// request from another node proves that it has peers. `in_effect`: the documents whose policies and routes are applied.
    pub(crate) fn open_when_current(
        self,
        state: &State,
        registry: Registry,
        mut in_effect: watch::Receiver<Arc<Store>>,
    ) {
        let gate = Arc::clone(&state.proxy.inbound.start_gate);
        let documents = state.membership.documents().clone();

        match self {
            Self::First | Self::Alone => gate.open_for_own(),
            Self::Joining | Self::AfterLoss => gate.lock(),
            Self::Returning => {}
        }
        spawn(records::keep_current(state.config.load_full(), state.proxy.identity.clone(), documents.clone()));

        spawn(async move {
            let is_confirmed = tokio::time::timeout(POLICY_TIMEOUT, documents.confirmed()).await.is_ok();
            if !is_confirmed && gate.is_locked() {
                tracing::warn!("this node refuses calls: {}", StartGate::LOCK_REASON);
                gate.refuse();
                documents.confirmed().await;
            }

            // An error means that the node is stopping.
            let _ = in_effect.wait_for(|store| Arc::ptr_eq(store, &documents.load())).await;
            // The home of a local database may have moved while this node was away.
            registry.review().await;
            gate.open();
        });
    }
}

/// Takes the documents for complete if the owner has applied some, because no member may be left to send them. Returns when
/// the node serves calls.
pub(crate) async fn on_applied(state: &State, applied: &[Document]) {
    let documents = state.membership.documents();
    if documents.status().is_complete() || !is_from_owner(&documents.load(), applied) {
        return;
    }

    let gate = &state.proxy.inbound.start_gate;
    if gate.is_locked() {
        tracing::warn!("the owner has applied documents, so this node no longer waits for those of a member");
    }
    documents.confirm();
    let _ = tokio::time::timeout(POLICY_TIMEOUT, gate.wait_until_open()).await;
}

/// Every change comes with the owner's `Mesh` document, which therefore counts only if it comes alone.
fn is_from_owner(store: &Store, applied: &[Document]) -> bool {
    let Some(mesh) = store.mesh() else { return false };
    let changes: Vec<_> = applied.iter().filter(|document| document.name().kind != MESH_KIND).collect();

    if changes.is_empty() {
        return !applied.is_empty();
    }
    changes.iter().any(|document| document.signer() == mesh.spec.owner)
}

#[cfg(test)]
mod tests {
    use starling_documents::Hash;

    use super::*;

    #[test]
    fn node_without_documents_serves_only_as_the_first_of_its_mesh() {
        use Start::{AfterLoss, First, Joining};
        let mesh = Hash::of(b"mesh");

        // Without other nodes, with seeds, and with previous members.
        for (participation, expected) in [
            (None, [First, Joining, Joining]),
            (Some(Participation::Founder(mesh)), [First, First, Joining]),
            (Some(Participation::Member), [Joining; 3]),
            (Some(Participation::HadDocuments(mesh)), [AfterLoss; 3]),
        ] {
            let starts = |has_documents| {
                [(false, false), (true, false), (false, true)].map(|(has_other_seeds, has_previous_members)| {
                    Start::decide(Facts { has_documents, has_other_seeds, has_previous_members, participation })
                })
            };

            assert_eq!(starts(false), expected, "{participation:?}");
            assert_eq!(starts(true), [Start::Alone, Start::Returning, Start::Returning], "{participation:?}");
        }
    }
}
