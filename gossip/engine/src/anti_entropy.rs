//! Keeps the catalog equal to those of the other members, with messages over QUIC (decision 2).
//!
//! - A **push** passes new records on to a few members, which do the same.
//! - A **round** repairs what pushes have missed: two members exchange digests, and send each other what is missing.
//!
//! A digest lists, for each owner of records, the version up to which a node has them. A large mesh splits the digest
//! into pages. A delta carries the records of one owner after some version.
//!
//! A round begins with a Syn (a digest), and the response is a `SynAck` (a digest). Records travel in an Ack, in rounds
//! and in pushes.

mod digest;
pub(crate) mod push;

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use bytes::Bytes;
use prost::Message as _;
use rand::RngExt;
use rand::seq::IteratorRandom;
use starling_proto::mesh::v1;
use starling_proto::{Generation, NodeId};

use self::push::{PushQueue, SMALL_MESH};
use crate::catalog::wire::{self, Ack, Delta, Digest, ReplicaId, Value, WireError};
use crate::catalog::{Change, RecordError};
use crate::context::Context;
use crate::{Event, Output};

/// Interval of rounds while records are missing, or may be.
const ROUND_INTERVAL: Duration = Duration::from_secs(1);
/// Interval between rounds with a random member. An idle node runs no other rounds. A digest of 500 members takes 36
/// KB.
const RANDOM_ROUND_INTERVAL: Duration = Duration::from_mins(1);
/// Rounds continue for this long after the catalog changed, because a further change may have been lost. Multiplied by
/// the size factor, so that the rounds cover all digest pages.
const ACTIVE_PERIOD: Duration = Duration::from_secs(4);
/// Delay of the round with a new member, which must have admitted this node by then.
const NEW_MEMBER_DELAY: Duration = Duration::from_millis(100);

/// Verifies a record of an owner, and merges it into the catalog.
pub(crate) trait Merge: FnMut(&mut Context, NodeId, &Value) -> Result<Change, RecordError> {}

impl<F: FnMut(&mut Context, NodeId, &Value) -> Result<Change, RecordError>> Merge for F {}

/// Counters since the start.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct AntiEntropyCounts {
    /// Valid messages of members.
    pub messages: u64,
    /// New records in them.
    pub records: u64,
    /// Deltas about unknown nodes, or without new records.
    pub skipped_deltas: u64,
    /// Rounds that were skipped because no records were missing.
    pub skipped_rounds: u64,
}

#[derive(Debug)]
pub(crate) struct AntiEntropy {
    pushes: PushQueue,
    poll_at: Instant,
    last_random_round: Instant,
    /// Hash of the catalog, and when it last changed.
    last_change: (u64, Instant),
    /// Members that get the next round, because they have records that are missing here, or are new.
    candidates: BTreeSet<NodeId>,
    /// The member of the last round. Rounds with it go on while it has more records than fit into a message.
    partner: Option<NodeId>,
    /// The first id on the digest page of the last round.
    page: NodeId,
    /// The first id on the digest page of the next round.
    next_page: NodeId,
    counts: AntiEntropyCounts,
}

impl AntiEntropy {
    pub(crate) fn new(now: Instant) -> Self {
        Self {
            pushes: PushQueue::default(),
            poll_at: now + ROUND_INTERVAL,
            last_random_round: now,
            last_change: (0, now),
            candidates: BTreeSet::new(),
            partner: None,
            page: digest::FIRST_PAGE,
            next_page: digest::FIRST_PAGE,
            counts: AntiEntropyCounts::default(),
        }
    }

    pub(crate) const fn counts(&self) -> AntiEntropyCounts {
        self.counts
    }

    /// When to call [`Self::poll`].
    pub(crate) fn next(&self) -> Instant {
        self.pushes.next().map_or(self.poll_at, |due| due.min(self.poll_at))
    }

    /// Queues the records that this node has signed since the last call.
    pub(crate) fn push_own_records(&mut self, cx: &Context) {
        self.pushes.add_own(cx);
    }

    /// Queues a push of the records that a restarted member has sent in its join. That member could not push them
    /// itself, because it knew no other members when it signed them.
    pub(crate) fn on_restarted(&mut self, cx: &Context, owner: NodeId, generation: Generation) {
        self.pushes.add(owner, (generation, 0), cx.now);
    }

    /// Schedules a round with a member that has joined or returned. Above `SMALL_MESH` members, the periodic rounds must
    /// suffice, because a mass start would otherwise connect each pair of nodes.
    pub(crate) fn on_member_up(&mut self, cx: &Context, node: NodeId) {
        if cx.membership.up() <= SMALL_MESH {
            self.candidates.insert(node);
            self.poll_at = self.poll_at.min(cx.now + NEW_MEMBER_DELAY);
        }
    }

    /// Sends the pushes and starts the rounds that are due.
    pub(crate) fn poll(&mut self, cx: &mut Context) {
        self.pushes.poll(cx);
        if self.poll_at > cx.now {
            return;
        }
        self.poll_at = cx.now + ROUND_INTERVAL;

        let is_behind = compare_hashes(cx);
        let hash = cx.catalog.hash();
        if self.last_change.0 != hash {
            self.last_change = (hash, cx.now);
        }

        let mut members = std::mem::take(&mut self.candidates);
        if cx.now >= self.last_random_round + RANDOM_ROUND_INTERVAL {
            self.last_random_round = cx.now;
            members.extend(cx.random_members(1));
        } else if is_behind || cx.now < self.last_change.1 + ACTIVE_PERIOD * cx.size_factor.get() {
            // Add a round with a push receiver, to which a connection exists already. Otherwise one candidate could take
            // all rounds.
            members.extend(push::receivers(cx).into_iter().choose(&mut cx.rng));
        }

        self.counts.skipped_rounds += u64::from(members.is_empty());
        self.page = self.next_page;
        for node in members {
            self.start_round(cx, node);
        }
    }

    fn start_round(&mut self, cx: &mut Context, node: NodeId) {
        self.partner = Some(node);

        let (digest, next_page) = digest::page(cx, self.page);
        self.next_page = next_page;

        let syn = wire::syn(cx.local.spiffe.trust_domain().as_str(), &digest);
        send(cx, node, syn);
    }

    /// Handles a message of a member. Returns the nodes in its digest that this node has not admitted.
    pub(crate) fn on_message(
        &mut self,
        cx: &mut Context,
        from: NodeId,
        bytes: &[u8],
        merge: impl Merge,
    ) -> Vec<NodeId> {
        let Some(peer) = cx.admission.get(from).map(|peer| peer.verified.spiffe.clone()) else { return Vec::new() };

        match self.handle(cx, from, bytes, merge) {
            Ok(digest) => {
                self.counts.messages += 1;
                digest.iter().map(|(id, _)| id.node).filter(|node| replica(cx, *node).is_none()).collect()
            }
            Err(error) => {
                cx.emit(Event::RejectedMessage { name: peer.node().to_owned(), error });
                Vec::new()
            }
        }
    }

    fn handle(
        &mut self,
        cx: &mut Context,
        from: NodeId,
        bytes: &[u8],
        mut merge: impl Merge,
    ) -> Result<Digest, WireError> {
        let message = wire::decode(bytes, cx.local.spiffe.trust_domain().as_str())?;

        let mut has_progressed = false;
        for delta in &message.deltas {
            let before = cx.catalog.progress(delta.id.node);
            let earlier_records = self.counts.records;
            self.apply(cx, from, delta, &mut merge)?;

            has_progressed |= cx.catalog.progress(delta.id.node) > before;
            self.counts.skipped_deltas += u64::from(self.counts.records == earlier_records);
        }

        if message.is_syn {
            let start = message.digest.first().map_or(digest::FIRST_PAGE, |(id, _)| id.node);
            send(cx, from, wire::syn_ack(&digest::page(cx, start).0));
        }
        if let Some(ack) = missing_records(cx, from, &message.digest) {
            send(cx, from, ack);
        }
        if message.is_full && has_progressed && self.partner == Some(from) {
            self.start_round(cx, from);
        }
        Ok(message.digest)
    }

    fn apply(
        &mut self,
        cx: &mut Context,
        from: NodeId,
        delta: &Delta,
        merge: &mut impl Merge,
    ) -> Result<(), WireError> {
        let owner = delta.id.node;
        let Some(last) = delta.values.last().map(|value| value.version) else { return Ok(()) };
        let Some((known, version)) = replica(cx, owner) else { return Ok(()) };

        if owner == cx.this() {
            // A late response may contain records of this node, but none that it has not signed.
            return if delta.id == known && last > version { Err(WireError::AboutOurselves) } else { Ok(()) };
        }
        // Ignore earlier generations. Also ignore a node at another address until it is admitted there: it may be a copy.
        if delta.id.generation < known.generation || delta.id.address != known.address {
            return Ok(());
        }

        let generation = Generation(delta.id.generation.try_into().map_err(|_| WireError::Generation)?);
        let mut previous = delta.after;
        for value in &delta.values {
            if is_new(cx, owner, generation, value)? {
                match merge(cx, owner, value) {
                    Ok(Change::Changed) => {
                        self.counts.records += 1;
                        self.pushes.add(owner, (generation, previous), cx.now);
                    }
                    Err(error) if !error.is_owner_fault() => return Err(error.into()),
                    // An invalid record that its owner signed is not the fault of the sender, whose release may accept it.
                    Ok(_) | Err(_) => {}
                }
            }
            previous = value.version;
        }

        // If records before this delta are missing here, its sender gets the next round.
        if !cx.catalog.on_delta(owner, generation, delta.after, last) && self.candidates.is_empty() {
            self.candidates.insert(from);
        }
        Ok(())
    }
}

/// Whether a record is missing here. Most arrive several times, and are verified only once.
fn is_new(cx: &Context, owner: NodeId, generation: Generation, value: &Value) -> Result<bool, WireError> {
    if cx.catalog.sequence(owner, &value.key) >= Some((generation, value.version)) {
        return Ok(false);
    }

    let signed =
        v1::SignedValue::decode(value.encoded.clone()).map_err(|error| RecordError::Malformed(error.to_string()))?;
    if signed.version != value.version {
        return Err(WireError::Version);
    }
    if signed.generation != generation.0 {
        return Err(WireError::Generation);
    }
    Ok(true)
}

/// Compares the catalog with the hashes in the last packets of the members. Returns true if records are missing.
fn compare_hashes(cx: &mut Context) -> bool {
    let mut is_behind = false;
    for (node, peer) in cx.admission.iter().filter(|(_, peer)| peer.state.is_up()) {
        is_behind |= peer.has_other_records(&cx.catalog);
        if peer.has_same_records(&cx.catalog) {
            cx.catalog.mark_complete(node);
            if cx.catalog.end_previous(node) {
                cx.publish.endpoints(node);
            }
        }
    }
    is_behind
}

/// The id of a member or of this node, and the version up to which its records are here.
fn replica(cx: &Context, node: NodeId) -> Option<(ReplicaId, u64)> {
    let identity = if node == cx.this() { &cx.local.identity } else { &cx.admission.get(node)?.identity };
    let (generation, version) = cx.catalog.progress(node).unwrap_or((identity.generation, 0));

    Some((ReplicaId { node, generation: generation.0.into(), address: identity.address.quic() }, version))
}

/// An Ack with the records that the sender of a digest lacks. Owners that the digest does not name are left out,
/// because the sender could not verify their records.
fn missing_records(cx: &mut Context, receiver: NodeId, digest: &Digest) -> Option<Bytes> {
    let mut owners: Vec<_> = digest.iter().filter(|(id, _)| id.node != receiver).collect();
    if owners.is_empty() {
        return None;
    }

    // Start at a random owner, so that records that the receiver keeps refusing do not fill the Ack in every round.
    let first = cx.rng.random_range(0..owners.len());
    owners.rotate_left(first);

    let mut ack = Ack::default();
    for (theirs, version) in owners {
        let Some((id, _)) = replica(cx, theirs.node).filter(|(id, _)| id.generation >= theirs.generation) else {
            continue;
        };
        let after = if id.generation == theirs.generation { *version } else { 0 };

        ack.add(&id, after, &cx.catalog.records_after(id.node, after));
        if ack.is_full() {
            break;
        }
    }
    ack.encode_for(receiver)
}

fn send(cx: &mut Context, node: NodeId, bytes: Bytes) {
    if let Some(at) = cx.quic_address(node) {
        cx.out.push(Output::AntiEntropy { at, bytes });
    }
}
