//! Merges the catalog records of other nodes, and spreads signed documents.
//!
//! The owner of a record is the node that signed it. To pull a record is to request it over QUIC. `RecordSync` handles
//! records, and `DocumentSync` handles documents.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use bytes::Bytes;
use starling_proto::{Generation, MemberIdentity, NodeId, release};

use crate::catalog::{Change, NODE_KEY, RecordError};
use crate::certificates::Certificates;
use crate::context::Context;
use crate::discovery::DiscoveredNodes;
use crate::outdated::OutdatedNode;
use crate::{Output, Pull, Violation};

/// Time for which the services of a node stay known after it took a new generation, unless their records arrive before.
const PREVIOUS_GENERATION_TTL: Duration = Duration::from_secs(10);

/// Time for the services of a restarted node to arrive by pushes. After it, they are pulled from that node.
const RESTART_PULL_DELAY: Duration = Duration::from_secs(1);

/// Records that this node waits for.
#[derive(Debug, Default)]
pub(crate) struct RecordSync {
    /// Nodes that have records of their previous generation in the catalog, and when those expire.
    previous_generations: BTreeMap<NodeId, Instant>,
    /// Restarted nodes that had services, and when to pull their records.
    restarted: BTreeMap<NodeId, Instant>,
    /// Owners whose node record has just shown an outdated release.
    outdated: Vec<OutdatedNode>,
}

impl RecordSync {
    /// A record of another node arrived, in whatever way.
    pub(crate) fn on_record(
        &mut self,
        cx: &mut Context,
        discovered: &DiscoveredNodes,
        certificates: &mut Certificates,
        (owner, key): (NodeId, &str),
        value: &Bytes,
    ) -> Result<Change, RecordError> {
        if owner == cx.this() {
            // This node's own records are never taken from others.
            return Ok(Change::Stale);
        }

        let admitted = cx.admission.get(owner).map(|peer| (peer.verified.gossip_key, peer.identity.generation));
        let candidate = || Some((discovered.get(owner)?.proof.as_ref()?.verified.gossip_key, Generation(0)));
        let Some((public_key, since)) = admitted.or_else(candidate) else {
            cx.counters.records_unknown += 1;
            return Ok(Change::Unchanged);
        };

        let was_in_sync = cx.admission.get(owner).is_some_and(|peer| peer.has_same_records(&cx.catalog));
        let result = cx.catalog.apply(owner, key, value, &certificates.key(public_key), since);
        match &result {
            Ok(Change::Changed) => {
                // The record is newer than the owner's last packet, so discard the hash from that packet. In a large
                // mesh, the next packet takes minutes.
                if was_in_sync && let Some(peer) = cx.admission.get_mut(owner) {
                    peer.catalog_hash = 0;
                }

                cx.publish.records(owner);
                self.limit_previous_generation(cx, owner);
                certificates.check_service(cx, owner, key);
                if key == NODE_KEY {
                    self.outdated.extend(outdated_owner(cx, discovered, owner));
                }
            }
            Ok(Change::Unchanged | Change::Stale) => {}
            Err(error) => {
                if error.is_owner_fault() {
                    cx.report_violation(owner, Violation::Record);
                }
                cx.reject_record(owner, error.to_string());
            }
        }
        result
    }

    pub(crate) fn take_outdated(&mut self) -> Vec<OutdatedNode> {
        std::mem::take(&mut self.outdated)
    }

    /// A node proved its identity. After a restart the records of its earlier generation are void.
    pub(crate) fn on_identity(&mut self, cx: &mut Context, identity: &MemberIdentity) {
        let node = identity.node_id;
        let had_services = has_services(cx, node);
        cx.catalog.begin_generation(node, identity.generation);
        self.limit_previous_generation(cx, node);

        if had_services && !has_services(cx, node) {
            self.restarted.insert(node, cx.now + RESTART_PULL_DELAY);
        }
    }

    fn limit_previous_generation(&mut self, cx: &Context, owner: NodeId) {
        if cx.catalog.has_previous(owner) {
            self.previous_generations.entry(owner).or_insert(cx.now + PREVIOUS_GENERATION_TTL);
        }
    }

    /// Removes the expired records of previous generations.
    pub(crate) fn end_previous_generations(&mut self, cx: &mut Context) {
        let now = cx.now;
        for (owner, _) in self.previous_generations.extract_if(.., |_, end| *end <= now) {
            cx.catalog.end_previous(owner);
            cx.publish.endpoints(owner);
        }
    }

    /// When to call [`Self::poll`] and [`Self::end_previous_generations`].
    pub(crate) fn next(&self) -> Option<Instant> {
        self.previous_generations.values().chain(self.restarted.values()).copied().min()
    }

    pub(crate) fn poll(&mut self, cx: &mut Context) {
        let now = cx.now;
        for (owner, _) in self.restarted.extract_if(.., |_, due| *due <= now) {
            if cx.admission.get(owner).is_some_and(|peer| peer.state.is_up() && !peer.has_same_records(&cx.catalog)) {
                Pull::start(cx, owner, owner);
            }
        }
    }
}

/// The owner of a node record, if that shows an outdated release. The record of an earlier generation does not count,
/// because the node may have been upgraded since.
fn outdated_owner(cx: &Context, discovered: &DiscoveredNodes, owner: NodeId) -> Option<OutdatedNode> {
    let record = cx.catalog.node_record(owner)?;
    if release::is_supported(record.protocol_version, &record.version) {
        return None;
    }

    let (identity, verified) = if let Some(peer) = cx.admission.get(owner) {
        (peer.identity, &peer.verified)
    } else {
        let candidate = discovered.get(owner)?;
        (candidate.identity, &candidate.proof.as_ref()?.verified)
    };
    let (generation, _) = cx.catalog.sequence(owner, NODE_KEY)?;
    if generation < identity.generation {
        return None;
    }

    Some(OutdatedNode::new(MemberIdentity { generation, ..identity }, verified.spiffe.node(), &record.version))
}

fn has_services(cx: &Context, node: NodeId) -> bool {
    cx.catalog.services_of(node).next().is_some()
}

/// Publishes a record that this node signed, or reports why it could not.
pub(crate) fn on_own_record(cx: &mut Context, signed: Result<Bytes, RecordError>) {
    match signed {
        Ok(_) => cx.publish.endpoints(cx.this()),
        Err(error) => cx.reject_record(cx.this(), error.to_string()),
    }
}

/// Minimum time between two exchanges of this node.
const EXCHANGE_INTERVAL: Duration = Duration::from_secs(1);

/// Schedules the exchanges of documents. Each packet carries a hash of the sender's documents, and members whose hashes differ
/// exchange them.
#[derive(Debug, Default)]
pub(crate) struct DocumentSync {
    /// Earliest time of the next exchange.
    not_before: Option<Instant>,
    /// The last member whose documents differed.
    differing: Option<NodeId>,
    /// A member has reported the same documents as this node.
    confirmed: bool,
}

impl DocumentSync {
    /// A packet or an exchange shows the hash of a peer's documents. It is 0 until a node has read its own.
    pub(crate) fn on_hash(&mut self, cx: &mut Context, node: NodeId, hash: u64) {
        if hash == 0 {
            return;
        }

        if let Some(peer) = cx.admission.get_mut(node).filter(|peer| peer.documents != Some(hash)) {
            peer.documents = Some(hash);
            cx.publish.member(node, cx.now);
        }

        let own = cx.local.documents;
        if own != 0 && hash != own {
            self.differing = Some(node);
            self.not_before.get_or_insert(cx.now);
            self.poll(cx);
        } else {
            self.confirmed |= own != 0;
            self.differing.take_if(|differing| *differing == node);
        }
    }

    pub(crate) const fn is_confirmed(&self) -> bool {
        self.confirmed
    }

    /// When to call [`Self::poll`].
    pub(crate) fn next(&self) -> Option<Instant> {
        if self.differing.is_some() { self.not_before } else { None }
    }

    pub(crate) fn poll(&mut self, cx: &mut Context) {
        if self.not_before.is_none_or(|at| at <= cx.now)
            && let Some(node) = self.differing.take()
            && let Some(at) = cx.quic_address(node)
        {
            self.not_before = Some(cx.now + EXCHANGE_INTERVAL);
            cx.out.push(Output::ExchangeDocuments { node, at });
        }
    }
}
