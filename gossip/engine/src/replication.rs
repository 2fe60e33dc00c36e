//! Spreads signed documents between nodes, and catalog records by notices, which released nodes rely on.
//!
//! - A small record is broadcast in a notice.
//! - A large one is announced by its sequence, and a node that lacks it pulls it from the sender. The announcement is
//!   forwarded once the record has arrived, so that the next node can pull it from here.
//!
//! The owner of a record is the node that signed it. To pull a record is to request it over QUIC. `RecordSync` handles
//! records, and `DocumentSync` handles documents.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use bytes::Bytes;
use prost::Message;
use starling_proto::mesh::v1;
use starling_proto::{Generation, MemberIdentity, NodeId};

use crate::catalog::{Change, NODE_KEY, RecordError};
use crate::certificates::Certificates;
use crate::context::Context;
use crate::discovery::DiscoveredNodes;
use crate::notice::MAX_BODY;
use crate::{Output, Pull, Violation};

/// Records up to this size in bytes are broadcast in a notice.
const MAX_INLINE_RECORD: usize = 600;
/// Time for a pull from the sender of an announcement, then for one from the owner. After that anti-entropy delivers
/// the record.
const PULL_TIMEOUT: Duration = Duration::from_millis(500);
/// Announced records that have not arrived yet ...
const MAX_ANNOUNCED: usize = 256;
/// ... in all and per owner.
const MAX_ANNOUNCED_PER_OWNER: usize = 32;
/// Time for which the services of a node stay known after it took a new generation, unless their records arrive before.
const PREVIOUS_GENERATION_TTL: Duration = Duration::from_secs(10);

/// Time for the services of a restarted node to arrive by pushes. After it, they are pulled from that node.
const RESTART_PULL_DELAY: Duration = Duration::from_secs(1);

/// Records that this node waits for.
#[derive(Debug, Default)]
pub(crate) struct RecordSync {
    /// By owner and key.
    announced: BTreeMap<(NodeId, String), AnnouncedRecord>,
    /// Nodes that have records of their previous generation in the catalog, and when those expire.
    previous_generations: BTreeMap<NodeId, Instant>,
    /// Restarted nodes that had services, and when to pull their records.
    restarted: BTreeMap<NodeId, Instant>,
}

#[derive(Debug)]
struct AnnouncedRecord {
    notice: v1::Notice,
    version: (Generation, u64),
    timeout: Instant,
    pulled_from_owner: bool,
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
                self.forward_announcement(cx, owner, key);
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

    /// Handles the announcement of a record's new sequence, which `sender` forwarded. `entry` is the owner and key of the
    /// record. Pulls the record if it is missing here.
    pub(crate) fn on_announcement(
        &mut self,
        cx: &mut Context,
        sender: NodeId,
        notice: &v1::Notice,
        entry: (NodeId, String),
        sequence: u64,
    ) {
        let owner = entry.0;
        let version = (Generation(notice.generation), sequence);
        if cx.catalog.sequence(owner, &entry.1) >= Some(version) {
            cx.rebroadcast(owner, notice);
            return;
        }

        let of_owner = self.announced.range((owner, String::new())..).take_while(|((other, _), _)| *other == owner);
        let is_full = self.announced.len() >= MAX_ANNOUNCED || of_owner.count() >= MAX_ANNOUNCED_PER_OWNER;
        if is_full && !self.announced.contains_key(&entry) {
            return;
        }

        Pull::start(cx, sender, owner, vec![entry.1.clone()]);
        let timeout = cx.now + PULL_TIMEOUT;
        let pulled_from_owner = sender == owner;
        self.announced.insert(entry, AnnouncedRecord { notice: notice.clone(), version, timeout, pulled_from_owner });
    }

    /// After a record has arrived, forwards the waiting announcement of that version or of an older one.
    fn forward_announcement(&mut self, cx: &mut Context, owner: NodeId, key: &str) {
        let Some(version) = cx.catalog.sequence(owner, key) else { return };
        let entry = (owner, key.to_owned());
        if let Some(record) = self.announced.get(&entry).filter(|record| record.version <= version) {
            cx.rebroadcast(owner, &record.notice);
            self.announced.remove(&entry);
        }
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
        let timeouts = self.announced.values().map(|record| record.timeout);
        timeouts.chain(self.previous_generations.values().chain(self.restarted.values()).copied()).min()
    }

    pub(crate) fn poll(&mut self, cx: &mut Context) {
        // A record that the sender did not deliver in time is pulled from its owner, once.
        let now = cx.now;
        self.announced.retain(|_, record| record.timeout > now || !record.pulled_from_owner);
        for ((owner, key), record) in self.announced.iter_mut().filter(|(_, record)| record.timeout <= now) {
            record.timeout = now + PULL_TIMEOUT;
            record.pulled_from_owner = true;
            Pull::start(cx, *owner, *owner, vec![key.clone()]);
        }

        for (owner, _) in self.restarted.extract_if(.., |_, due| *due <= now) {
            if cx.admission.get(owner).is_some_and(|peer| peer.state.is_up() && !peer.has_same_records(&cx.catalog)) {
                Pull::start(cx, owner, owner, Vec::new());
            }
        }
    }
}

fn has_services(cx: &Context, node: NodeId) -> bool {
    cx.catalog.services_of(node).next().is_some()
}

/// Spreads a record that this node signed, or reports why it could not.
pub(crate) fn on_own_record(cx: &mut Context, key: &str, signed: Result<Bytes, RecordError>) {
    let encoded = match signed {
        Ok(encoded) => encoded,
        Err(error) => return cx.reject_record(cx.this(), error.to_string()),
    };
    // A node that is still alone does not broadcast its node record: the seed gets it by the join, and all others by
    // anti-entropy. Services cannot wait for that.
    if (key != NODE_KEY || cx.membership.up() > 1)
        && let Ok(value) = v1::SignedValue::decode(encoded.clone())
    {
        if encoded.len() <= MAX_INLINE_RECORD.min(MAX_BODY) {
            cx.broadcast(v1::NoticeKind::Record, &value);
        } else {
            let body = v1::RecordAnnouncement { key: value.key, version: value.sequence };
            cx.broadcast(v1::NoticeKind::RecordAnnouncement, &body);
        }
    }
    cx.publish.endpoints(cx.this());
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
    /// A member has reported the same documents as this node, or runs a version without documents.
    confirmed: bool,
}

impl DocumentSync {
    /// A packet or an exchange shows the hash of a peer's documents. It is 0 for versions without documents.
    pub(crate) fn on_hash(&mut self, cx: &mut Context, node: NodeId, hash: u64) {
        if let Some(peer) = cx.admission.get_mut(node).filter(|peer| peer.documents != Some(hash)) {
            peer.documents = Some(hash);
            cx.publish.member(node, cx.now);
        }

        let own = cx.local.documents;
        if hash != 0 && own != 0 && hash != own {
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
