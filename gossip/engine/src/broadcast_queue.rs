//! The queue of notices (signed broadcasts) that this node still has to send or forward.
//!
//! Notices fill the free space of other packets. In a round, packets are sent only to carry notices. An accusation is a
//! notice that says that a member has failed a probe.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use bytes::Bytes;
use prost::Message;
use starling_proto::NodeId;
use starling_proto::mesh::v1;

/// Queue limit. When it is reached, the most transmitted notice of the author with the most notices is evicted, so a
/// flood displaces only its own notices.
const MAX_BROADCASTS: usize = 256;
/// Transmissions of an accusation per node. Few are needed: the accusations of one member all say the same, so no single
/// one has to reach everyone.
const ACCUSATION_TRANSMISSIONS: u8 = 3;
/// Accusations per packet. When many members die at once, all are accused at once.
const MAX_ACCUSATIONS_PER_PACKET: usize = 2;

/// Notices to be rebroadcast, each in a number of packets (memberlist's `TransmitLimitedQueue`). Authors take turns; of
/// each author the notice with the fewest transmissions goes first.
#[derive(Debug)]
pub(crate) struct BroadcastQueue {
    pending: Vec<Broadcast>,
    transmissions: u8,
    period: Duration,
    next_round: Option<Instant>,
    /// Time of the last round of notices, or of gossip that carried notices.
    last_round: Option<Instant>,
    dropped: u64,
}

#[derive(Debug)]
struct Broadcast {
    notice: v1::Notice,
    /// Encoded size with tag and length.
    size: usize,
    /// Transmissions that are left.
    remaining: u8,
    /// The accused member, if this is an accusation.
    accused: Option<NodeId>,
    /// Number of notices of the same author that go first.
    rank: usize,
}

impl BroadcastQueue {
    pub(crate) const fn new(transmissions: u8, period: Duration) -> Self {
        Self { pending: Vec::new(), transmissions, period, next_round: None, last_round: None, dropped: 0 }
    }

    pub(crate) fn add(&mut self, notice: v1::Notice, now: Instant) {
        self.push(notice, None, now);
    }

    /// Adds an accusation. It is removed by [`Self::drop_accusations`].
    pub(crate) fn add_accusation(&mut self, notice: v1::Notice, accused: NodeId, now: Instant) {
        self.push(notice, Some(accused), now);
    }

    /// Removes the accusations of a member whose state changed.
    pub(crate) fn drop_accusations(&mut self, accused: NodeId) {
        self.pending.retain(|broadcast| broadcast.accused != Some(accused));
        self.stop_if_empty();
    }

    fn push(&mut self, notice: v1::Notice, accused: Option<NodeId>, now: Instant) {
        if self.pending.len() >= MAX_BROADCASTS {
            self.evict_one();
        }

        let len = notice.encoded_len();
        let max_transmissions = if accused.is_some() { ACCUSATION_TRANSMISSIONS } else { u8::MAX };
        let remaining = self.transmissions.clamp(1, max_transmissions);
        // One byte for the tag, two for the length.
        self.pending.push(Broadcast { notice, size: len + 3, remaining, accused, rank: 0 });

        let earliest = self.last_round.map_or(now, |last_round| now.max(last_round + self.period));
        self.next_round.get_or_insert(earliest);
    }

    fn evict_one(&mut self) {
        let mut counts: BTreeMap<&Bytes, usize> = BTreeMap::new();
        for broadcast in &self.pending {
            *counts.entry(&broadcast.notice.author).or_default() += 1;
        }

        let Some(top_author) = counts.into_iter().max_by_key(|(_, count)| *count).map(|(author, _)| author) else {
            return;
        };
        let top_author_notices =
            self.pending.iter().enumerate().filter(|(_, broadcast)| broadcast.notice.author == *top_author);
        if let Some(index) = top_author_notices.min_by_key(|(_, broadcast)| broadcast.remaining).map(|(index, _)| index)
        {
            self.pending.swap_remove(index);
            self.dropped += 1;
        }
    }

    fn sort_by_rank(&mut self) {
        self.pending.sort_by_key(|broadcast| Reverse(broadcast.remaining));
        let mut ranks: BTreeMap<Bytes, usize> = BTreeMap::new();
        for broadcast in &mut self.pending {
            let rank = ranks.entry(broadcast.notice.author.clone()).or_default();
            broadcast.rank = *rank;
            *rank += 1;
        }
        self.pending.sort_by_key(|broadcast| (broadcast.rank, Reverse(broadcast.remaining)));
    }

    /// Takes the notices that fit into `space` bytes of a packet. Each counts as transmitted once.
    pub(crate) fn take(&mut self, mut space: usize) -> Vec<v1::Notice> {
        let mut taken = Vec::new();
        if self.pending.iter().all(|broadcast| broadcast.size > space) {
            return taken;
        }

        self.sort_by_rank();
        let mut accusations = 0;
        for broadcast in &mut self.pending {
            let is_within_limit = broadcast.accused.is_none() || accusations < MAX_ACCUSATIONS_PER_PACKET;
            if broadcast.size <= space && is_within_limit {
                accusations += usize::from(broadcast.accused.is_some());
                space -= broadcast.size;
                broadcast.remaining -= 1;
                taken.push(broadcast.notice.clone());
            }
        }

        self.pending.retain(|broadcast| broadcast.remaining > 0);
        self.stop_if_empty();
        taken
    }

    fn stop_if_empty(&mut self) {
        if self.pending.is_empty() {
            self.next_round = None;
        }
    }

    /// When packets are due that carry only notices.
    pub(crate) const fn next(&self) -> Option<Instant> {
        self.next_round
    }

    /// Whether packets that carry only notices are due. Schedules the next round.
    pub(crate) fn round_due(&mut self, now: Instant) -> bool {
        let due = self.next_round.is_some_and(|at| at <= now);
        if due {
            self.postpone_round(now);
        }
        due
    }

    /// Gossip packets that carry notices were just sent, so the next round is postponed.
    pub(crate) fn postpone_round(&mut self, now: Instant) {
        self.last_round = Some(now);
        if let Some(next_round) = &mut self.next_round {
            *next_round = now + self.period;
        }
    }

    pub(crate) const fn len(&self) -> usize {
        self.pending.len()
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.pending.is_empty()
    }

    /// Notices evicted before all their transmissions.
    pub(crate) const fn dropped(&self) -> u64 {
        self.dropped
    }
}

#[cfg(test)]
#[allow(clippy::disallowed_methods)]
mod tests {
    use super::*;

    fn notice(seq: u64, body: usize) -> v1::Notice {
        v1::Notice { seq, body: vec![0; body].into(), ..Default::default() }
    }

    fn seqs(notices: &[v1::Notice]) -> Vec<u64> {
        notices.iter().map(|notice| notice.seq).collect()
    }

    #[test]
    fn notice_is_dropped_after_its_transmissions() {
        let now = Instant::now();
        let mut queue = BroadcastQueue::new(2, Duration::from_millis(200));
        queue.add(notice(1, 10), now);
        assert_eq!(seqs(&queue.take(1_000)), [1]);
        assert!(!queue.is_empty());
        assert_eq!(seqs(&queue.take(1_000)), [1]);
        assert!(queue.is_empty());
        assert_eq!(queue.next(), None);
    }

    #[test]
    fn notice_with_fewest_transmissions_goes_first() {
        let now = Instant::now();
        let mut queue = BroadcastQueue::new(3, Duration::from_millis(200));
        queue.add(notice(1, 100), now);
        assert_eq!(seqs(&queue.take(120)), [1]);
        queue.add(notice(2, 100), now);
        assert_eq!(seqs(&queue.take(120)), [2]);
        assert_eq!(seqs(&queue.take(20)), [0; 0]);
        assert_eq!(queue.take(1_000).len(), 2);
    }

    #[test]
    fn full_queue_evicts_and_counts_notices() {
        let now = Instant::now();
        let mut queue = BroadcastQueue::new(3, Duration::from_millis(200));
        for seq in 0..300 {
            queue.add(notice(seq, 1), now);
        }
        assert_eq!(queue.pending.len(), MAX_BROADCASTS);
        assert_eq!(queue.dropped(), 300 - MAX_BROADCASTS as u64);
    }

    #[test]
    fn flood_of_one_author_does_not_displace_other_notices() {
        let now = Instant::now();
        let by = |author: &'static [u8], seq| v1::Notice { author: Bytes::from_static(author), ..notice(seq, 1) };
        let mut queue = BroadcastQueue::new(3, Duration::from_millis(200));
        for seq in 1_000..1_010 {
            queue.add(by(b"honest", seq), now);
        }
        queue.add(by(b"other", 2_000), now);
        for seq in 0..10_000 {
            queue.add(by(b"flood", seq), now);
        }
        let mut taken: BTreeMap<u64, usize> = BTreeMap::new();
        for next_round in 0..60 {
            // New notices in each round, and space for three.
            queue.add(by(b"flood", 20_000 + next_round), now);
            for notice in queue.take(40) {
                *taken.entry(notice.seq).or_default() += 1;
            }
        }
        assert!(queue.pending.len() <= MAX_BROADCASTS);
        for seq in (1_000..1_010).chain([2_000]) {
            assert_eq!(taken.get(&seq), Some(&3), "{seq} was taken as often as it should be");
        }
    }

    #[test]
    fn accusation_has_fewer_transmissions_and_is_removable() {
        let now = Instant::now();
        let accused = NodeId::from_public_key(b"one");
        let other = NodeId::from_public_key(b"other");
        let mut queue = BroadcastQueue::new(12, Duration::from_millis(200));
        queue.add_accusation(notice(1, 10), accused, now);
        queue.add_accusation(notice(2, 10), other, now);
        queue.add(notice(3, 10), now);
        assert_eq!(queue.take(1_000).len(), 3);
        queue.drop_accusations(accused);
        let rest: Vec<_> = (0..12).map(|_| queue.take(1_000).len()).collect();
        assert_eq!(rest, [2, 2, 1, 1, 1, 1, 1, 1, 1, 1, 1, 0]);
        queue.add_accusation(notice(4, 10), accused, now);
        queue.drop_accusations(accused);
        assert_eq!(queue.next(), None);
        for seq in 5..10 {
            queue.add_accusation(notice(seq, 10), other, now);
        }
        assert_eq!(queue.take(1_000).len(), 2);
    }

    #[test]
    fn rounds_are_due_once_per_period_while_queue_is_not_empty() {
        let now = Instant::now();
        let period = Duration::from_millis(200);
        let mut queue = BroadcastQueue::new(1, period);
        assert!(!queue.round_due(now));
        queue.add(notice(1, 1), now);
        assert!(queue.round_due(now));
        assert!(!queue.round_due(now));
        assert_eq!(queue.next(), Some(now + period));
        let later = now + Duration::from_millis(150);
        queue.postpone_round(later);
        assert_eq!(queue.next(), Some(later + period));
        // A notice added to an empty queue does not start a round early.
        queue.take(1_000);
        queue.add(notice(2, 1), later);
        assert_eq!(queue.next(), Some(later + period));
    }
}
