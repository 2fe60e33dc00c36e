//! Passes new records on to a few members.
//!
//! In a large mesh, these are the successors of this node on four rings. Each ring sorts the members by another part of their
//! ids. So every node also hears from four others, without any agreement, and a record reaches 500 nodes in about six hops.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use starling_proto::{Generation, NodeId};

use super::{replica, send};
use crate::State;
use crate::catalog::wire::Ack;
use crate::context::Context;

/// Up to this number of members, records are pushed to all of them.
pub(super) const SMALL_MESH: usize = 8;
const RINGS: u32 = 4;
/// Delay that combines several changes into one push.
const PUSH_DELAY: Duration = Duration::from_millis(10);
/// Minimum time between two pushes.
const MIN_PUSH_INTERVAL: Duration = Duration::from_millis(100);

/// A generation of an owner, and a sequence in it.
type Position = (Generation, u64);

/// Owners with new records.
#[derive(Debug, Default)]
pub(super) struct PushQueue {
    /// The records after these positions are still to be pushed.
    owners: BTreeMap<NodeId, Position>,
    /// The owner at which the last push became full. The next push starts after it, so that no owner starves.
    resume_at: Option<NodeId>,
    /// Position of the last of this node's own records that was queued.
    own: Option<Position>,
    due: Option<Instant>,
    last_push: Option<Instant>,
}

impl PushQueue {
    pub(super) const fn next(&self) -> Option<Instant> {
        self.due
    }

    /// Queues the records of an owner after a position.
    pub(super) fn add(&mut self, owner: NodeId, after: Position, now: Instant) {
        self.owners.entry(owner).and_modify(|queued| *queued = after.min(*queued)).or_insert(after);

        let earliest = self.last_push.map_or(now, |last| last + MIN_PUSH_INTERVAL);
        self.due.get_or_insert(earliest.max(now + PUSH_DELAY));
    }

    /// Queues the records that this node has signed since the last call.
    pub(super) fn add_own(&mut self, cx: &Context) {
        let Some(current) = cx.catalog.progress(cx.this()).filter(|current| self.own != Some(*current)) else { return };

        let after = self.own.replace(current).unwrap_or((current.0, 0));
        self.add(cx.this(), after, cx.now);
    }

    /// Sends a push if one is due. Records that do not fit follow in the next one.
    pub(super) fn poll(&mut self, cx: &mut Context) {
        if self.due.take_if(|due| *due <= cx.now).is_none() {
            return;
        }
        self.last_push = Some(cx.now);

        let mut queued: Vec<_> = std::mem::take(&mut self.owners).into_iter().collect();
        let resume_at = self.resume_at.take();
        let first = queued.partition_point(|(owner, _)| Some(*owner) <= resume_at);
        queued.rotate_left(first);

        let mut ack = Ack::default();
        for (owner, (queued_generation, queued_after)) in queued {
            let Some(((id, _), (generation, _))) = replica(cx, owner).zip(cx.catalog.progress(owner)) else { continue };
            let after = if generation == queued_generation { queued_after } else { 0 };

            let records = cx.catalog.records_after(owner, after);
            let added = ack.add(&id, after, &records);
            if added < records.len() {
                let sent = records[..added].last().map_or(after, |record| record.sequence());
                self.add(owner, (generation, sent), cx.now);
            }
            if added > 0 && ack.is_full() {
                self.resume_at = Some(owner);
            }
        }

        for node in receivers(cx) {
            if let Some(message) = ack.encode_for(node) {
                send(cx, node, message);
            }
        }
    }
}

/// The members that get the pushes of this node.
pub(crate) fn receivers(cx: &Context) -> BTreeSet<NodeId> {
    let alive = || cx.admission.iter().filter(|(_, peer)| peer.state == State::Alive).map(|(node, _)| node);
    if alive().count() < SMALL_MESH {
        return alive().collect();
    }

    let successor = |ring| {
        // Each ring rotates the ids by another 32 bits. The successor has the smallest distance ahead, with wraparound.
        let position = |node: NodeId| u128::from_be_bytes(*node.as_bytes()).rotate_left(ring * u128::BITS / RINGS);
        alive().min_by_key(|node| position(*node).wrapping_sub(position(cx.this())))
    };
    (0..RINGS).filter_map(successor).collect()
}
