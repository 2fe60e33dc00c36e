//! Keeps this node's identity valid in the mesh.
//!
//! A suspicion is refuted with a higher incarnation. If members keep listing this node as down, it renews its identity.
//! Both use up numbers, so both are rate limited.
//!
//! Another node may have a copy of this node's key, or its name. Members then talk to the one that started later.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use foca::State as SwimState;
use starling_proto::{Generation, MemberIdentity, NodeId};

use crate::Event;
use crate::context::Context;
use crate::indirect_updates::MAX_INCARNATION_JUMP;
use crate::lifeguard::HealthSignal;
use crate::rate_limit::{RateLimit, TokenBucket};
use crate::reports::CONTACT_SPACING;

/// From this incarnation on the identity is renewed instead of refuting again.
pub(crate) const LAST_REFUTATION: u16 = u16::MAX - 1;
/// A member that still reports this node as down after this time did not accept the refutation.
pub(crate) const REFUTATION_TIMEOUT: Duration = Duration::from_secs(2);
/// Members that do not accept the refutation before this node renews its identity ...
const MIN_UNCONVINCED: usize = 2;
/// ... in a mesh of at least this size; otherwise one is enough.
const SMALL_MESH: usize = 4;
/// Down reports expire after this time.
const DOWN_REPORT_TTL: Duration = Duration::from_secs(10);
/// Suspicions by one member raise this node's local health multiplier at most once in this time, so that a single member
/// cannot drive it up.
const SUSPICION_INTERVAL: Duration = Duration::from_secs(30);
/// Members repeat the report of a conflict with each probe of this node. Without one for this long the conflict is over.
const CONFLICT_TTL: Duration = Duration::from_secs(10);
/// State exchanges because of a conflict: a state may have some megabytes.
const CONFLICT_EXCHANGE_RATE: RateLimit = RateLimit { burst: 1, interval: Duration::from_secs(3) };
const CONFLICT_EVENT_RATE: RateLimit = RateLimit { burst: 1, interval: Duration::from_mins(1) };
/// Rate limit for taking a new generation after the conflicting node has stopped.
const RECLAIM_RATE: RateLimit = RateLimit { burst: 1, interval: Duration::from_secs(10) };

/// Refutes suspicions, and decides when the engine renews the identity.
#[derive(Debug, Default)]
pub(crate) struct Renewal {
    last: Option<Instant>,
    /// When a postponed renewal is due. A renewal is postponed if the last one was too recent.
    due: Option<Instant>,
    /// Time of the last refutation.
    refuted: Option<Instant>,
    /// Members that report this node as down, with the first and last time.
    down_reports: BTreeMap<NodeId, (Instant, Instant)>,
    /// Members whose suspicions affected the local health multiplier, and when.
    suspecting_members: BTreeMap<NodeId, Instant>,
    /// The generation was raised above the one that the mesh remembered.
    is_generation_raised: bool,
}

impl Renewal {
    /// `by` suspects this node: raises the incarnation above the suspected one. At most once in a probe period, since
    /// several members report it at once. True if no incarnation is left, and a renewal is needed instead.
    #[must_use]
    pub(crate) fn refute(&mut self, cx: &mut Context, by: NodeId, incarnation: u16) -> bool {
        if cx.local.leaving || self.refuted.is_some_and(|last| last + cx.timings.probe_period > cx.now) {
            return false;
        }

        self.refuted = Some(cx.now);
        cx.counters.liveness.refutations += 1;

        self.suspecting_members.retain(|_, last| cx.now.saturating_duration_since(*last) < SUSPICION_INTERVAL);
        self.suspecting_members.entry(by).or_insert_with(|| {
            cx.membership.observe(HealthSignal::Refuted);
            cx.now
        });

        let own = cx.membership.incarnation();
        if own >= LAST_REFUTATION {
            // foca would renew at the last number without a rate limit.
            return true;
        }

        // Other members accept a jump of at most `MAX_INCARNATION_JUMP` from third parties, so there is no need to go
        // further.
        let above = incarnation.clamp(own, own.saturating_add(MAX_INCARNATION_JUMP)).min(LAST_REFUTATION - 1);
        // Tell foca that this node is suspected. foca refutes that by raising the incarnation.
        cx.apply(cx.local.identity, above, SwimState::Suspect);
        false
    }

    /// `by` lists this node as down. True if a renewal is needed, since members did not accept the refutation.
    pub(crate) fn on_reported_down(&mut self, cx: &Context, by: NodeId) -> bool {
        if !cx.has_lifeguard() {
            return true;
        }
        let needed = if cx.membership.up() < SMALL_MESH { 1 } else { MIN_UNCONVINCED };
        let is_needed = self.unconvinced(by, cx.now) >= needed;
        if is_needed {
            self.down_reports.clear();
        }
        is_needed
    }

    /// Adds a down report of `by`. Returns the number of members that did not accept the refutation.
    pub(crate) fn unconvinced(&mut self, by: NodeId, now: Instant) -> usize {
        self.down_reports.retain(|_, (_, last)| now.saturating_duration_since(*last) < DOWN_REPORT_TTL);
        self.down_reports.entry(by).and_modify(|(_, last)| *last = now).or_insert((now, now));
        let is_unconvinced =
            |(first, last): &&(Instant, Instant)| last.saturating_duration_since(*first) >= REFUTATION_TIMEOUT;
        self.down_reports.values().filter(is_unconvinced).count()
    }

    /// A renewal is needed. True if it may happen now; otherwise it is due `interval` after the last one.
    pub(crate) fn request(&mut self, interval: Duration, now: Instant) -> bool {
        self.due = self.last.map(|last| last + interval).filter(|allowed| *allowed > now);
        if self.due.is_none() {
            self.last = Some(now);
        }
        self.due.is_none()
    }

    pub(crate) const fn next(&self) -> Option<Instant> {
        self.due
    }

    /// Whether a delayed renewal is due. A due renewal is cleared.
    pub(crate) fn take_due(&mut self, now: Instant) -> bool {
        self.due.take_if(|due| *due <= now).is_some()
    }

    /// Whether the generation may be raised above the one that the mesh remembers. Allowed only once: if the mesh then
    /// remembers a higher one again, another node has the same key, and the two must not outbid each other.
    pub(crate) const fn allow_raise(&mut self) -> bool {
        !std::mem::replace(&mut self.is_generation_raised, true)
    }

    /// Reports about the previous identity are void.
    pub(crate) fn on_new_identity(&mut self) {
        self.due = None;
        self.down_reports.clear();
    }

    #[cfg(test)]
    pub(crate) fn down_report_count(&self) -> usize {
        self.down_reports.len()
    }
}

/// Sends a renewed credential to each member, at the pace of first contacts. Members that miss it request it.
#[derive(Debug, Default)]
pub(crate) struct CredentialAnnouncements {
    members: Vec<NodeId>,
    due: Option<Instant>,
}

impl CredentialAnnouncements {
    const BATCH: u32 = 32;

    pub(crate) fn start(&mut self, cx: &mut Context) {
        self.members = cx.admission.iter().filter(|(_, peer)| !peer.has_left()).map(|(node, _)| node).collect();
        self.due = Some(cx.now);
        self.poll(cx);
    }

    /// When to call [`Self::poll`].
    pub(crate) const fn next(&self) -> Option<Instant> {
        self.due
    }

    pub(crate) fn poll(&mut self, cx: &mut Context) {
        if self.due.is_none_or(|due| due > cx.now) {
            return;
        }

        for node in self.members.split_off(self.members.len().saturating_sub(Self::BATCH as usize)) {
            if let Some(identity) = cx.admission.get(node).map(|peer| peer.identity) {
                cx.announce(identity);
            }
        }
        self.due = (!self.members.is_empty()).then(|| cx.now + CONTACT_SPACING * Self::BATCH);
    }
}

/// Another node that members treat as this one: it has a copy of this node's key, or its name.
#[derive(Debug, Default)]
pub(crate) struct IdentityConflict {
    other: Option<(MemberIdentity, Instant)>,
    exchanges: TokenBucket,
    events: TokenBucket,
    reclaims: TokenBucket,
}

impl IdentityConflict {
    pub(crate) fn other(&self, now: Instant) -> Option<MemberIdentity> {
        let (other, at) = self.other?;
        (now.saturating_duration_since(at) < CONFLICT_TTL).then_some(other)
    }

    /// `by` responded over QUIC with the identity that it lists under this node's key or name. A state exchange then
    /// shows whether the other node is still up.
    pub(crate) fn on_known_as(&mut self, cx: &mut Context, by: &MemberIdentity, known: MemberIdentity) {
        let own = cx.local.identity;
        // Another node with this name that started earlier is the predecessor of this node.
        if own.is_run_elsewhere(&known) || (known.node_id != own.node_id && known.generation > own.generation) {
            self.on_report(cx, known);
            if self.exchanges.try_take(CONFLICT_EXCHANGE_RATE, cx.now) {
                cx.dial(by);
            }
        } else if known == own {
            self.clear();
        }
    }

    /// A member treats `other` as this node.
    pub(crate) fn on_report(&mut self, cx: &mut Context, other: MemberIdentity) {
        self.other = Some((other, cx.now));
        if self.events.try_take(CONFLICT_EVENT_RATE, cx.now) {
            let MemberIdentity { node_id: node, address, generation, .. } = other;
            cx.emit(if node == cx.this() {
                Event::KeyInUse { generation, address: Some(address) }
            } else {
                Event::NameInUse { node, address }
            });
        }
    }

    pub(crate) const fn clear(&mut self) {
        self.other = None;
    }

    /// The conflicting node, whose generation was `other`, is gone. Returns the generation in which this node replaces
    /// it, or `None` if the rate limit is reached.
    pub(crate) fn reclaim(&mut self, other: Generation, now: Instant) -> Option<Generation> {
        if !self.reclaims.try_take(RECLAIM_RATE, now) {
            return None;
        }

        self.clear();
        Some(Generation(other.0.saturating_add(1)))
    }
}

#[cfg(test)]
#[allow(clippy::disallowed_methods)]
mod tests {
    use super::*;

    #[test]
    fn member_is_unconvinced_after_two_seconds_and_expires_after_ten() {
        let start = Instant::now();
        let cases: [(&[(u8, u64)], usize); 7] = [
            (&[(1, 0)], 0),
            (&[(1, 0), (1, 1)], 0),
            (&[(1, 0), (1, 2)], 1),
            (&[(1, 0), (2, 2)], 0),
            (&[(1, 0), (2, 0), (1, 2), (2, 2)], 2),
            (&[(1, 0), (1, 9), (1, 18)], 1),
            (&[(1, 0), (1, 10)], 0),
        ];
        for (reports, unconvinced) in cases {
            let mut renewal = Renewal::default();
            let counts = reports
                .iter()
                .map(|(by, at)| renewal.unconvinced(NodeId::from_bytes([*by; 16]), start + Duration::from_secs(*at)));
            assert_eq!(counts.last(), Some(unconvinced), "{reports:?}");
        }
    }
}
