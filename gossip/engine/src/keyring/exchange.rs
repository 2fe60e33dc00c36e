//! Distribution of group keys.
//!
//! Every packet carries the sender's keyring version. A node that receives another version than its own exchanges keys
//! with the sender, so a change spreads with normal traffic.
//!
//! A statement is an administrator's signed list of the keys, and the version identifies a statement. An epoch is the
//! number of one key.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::time::{Duration, Instant};

use starling_proto::NodeId;
use starling_proto::mesh::v1;

use super::statement::revision_of;
use crate::admission::Peer;
use crate::context::Context;
use crate::rate_limit::{KeyedRateLimiter, RateLimit, TokenBucket};
use crate::{Event, HeldKey, KeyEntry, Output, StatementError, Violation};

/// Members that receive a key change at once. The others learn of it by packets.
const KEY_CHANGE_FANOUT: usize = 3;
/// Time between the first two exchanges with a peer whose keys differ. Doubles with each exchange.
const MIN_INTERVAL: Duration = Duration::from_secs(1);
/// Maximum time between two exchanges with a peer.
const MAX_INTERVAL: Duration = Duration::from_mins(1);
/// Rate limit for key exchanges that packets of an unknown epoch trigger. Anybody can send such packets.
const UNKNOWN_EPOCH_RATE: RateLimit = RateLimit { burst: 1, interval: Duration::from_millis(500) };
/// Statements verified per peer: each costs a signature check.
const STATEMENT_RATE: RateLimit = RateLimit { burst: 16, interval: Duration::from_millis(250) };
/// Peers whose statements are rate limited at a time.
const MAX_RATE_LIMITED_PEERS: usize = 2 * starling_proto::MEMBER_LIMIT;

/// The keyring version of each peer, and when to exchange keys with it.
#[derive(Debug)]
pub(crate) struct Exchange {
    peers: BTreeMap<NodeId, PeerVersion>,
    statement_limits: KeyedRateLimiter<NodeId>,
    unknown_epochs: TokenBucket,
}

impl Default for Exchange {
    fn default() -> Self {
        Self {
            peers: BTreeMap::new(),
            statement_limits: KeyedRateLimiter::new(STATEMENT_RATE, MAX_RATE_LIMITED_PEERS),
            unknown_epochs: TokenBucket::default(),
        }
    }
}

#[derive(Debug)]
struct PeerVersion {
    /// `None` until the peer sent one.
    version: Option<u64>,
    /// Earliest time of the next exchange; `None` allows one at once.
    next: Option<Instant>,
    interval: Duration,
}

impl PeerVersion {
    const fn new() -> Self {
        Self { version: None, next: None, interval: MIN_INTERVAL }
    }
}

impl Exchange {
    /// Last known keyring version of a peer.
    pub(crate) fn version(&self, node: NodeId) -> Option<u64> {
        self.peers.get(&node)?.version
    }

    /// An admitted peer sent its version. Returns whether to exchange keys now.
    fn on_keyring_version(&mut self, node: NodeId, version: u64, own: u64, now: Instant) -> bool {
        let known = self.peers.entry(node).or_insert_with(PeerVersion::new);
        known.version = Some(version);
        if version == own {
            known.next = None;
            known.interval = MIN_INTERVAL;
            return false;
        }
        self.start(node, now)
    }

    /// Stores the version of a peer that receives this node's statement in the same exchange.
    fn note(&mut self, node: NodeId, version: u64) {
        self.peers.entry(node).or_insert_with(PeerVersion::new).version = Some(version);
    }

    fn allow_statement(&mut self, node: NodeId, now: Instant) -> bool {
        self.statement_limits.try_take(node, now)
    }

    /// Rate limit for packets of an unknown epoch.
    fn allow_unknown_epoch(&mut self, now: Instant) -> bool {
        self.unknown_epochs.try_take(UNKNOWN_EPOCH_RATE, now)
    }

    /// This node's keys changed: resets the intervals.
    fn on_change(&mut self) {
        for known in self.peers.values_mut() {
            known.next = None;
            known.interval = MIN_INTERVAL;
        }
    }

    /// Records the start of an exchange. False if the last one was too recent.
    fn start(&mut self, node: NodeId, now: Instant) -> bool {
        let known = self.peers.entry(node).or_insert_with(PeerVersion::new);
        if known.next.is_some_and(|next| next > now) {
            return false;
        }
        known.next = Some(now + known.interval);
        known.interval = (known.interval * 2).min(MAX_INTERVAL);
        true
    }

    pub(crate) fn forget(&mut self, node: NodeId) {
        self.peers.remove(&node);
    }
}

/// A statement arrived from a member or, with `None`, from this node's operator.
pub(crate) fn on_keys(cx: &mut Context, from: Option<NodeId>, state: &v1::KeyringState) {
    if let Some(node) = from
        && !cx.key_exchange.allow_statement(node, cx.now)
    {
        cx.report_violation(node, Violation::KeyFlood);
        return;
    }

    match cx.local.keyring.adopt(state, cx.now) {
        Ok(changed) => {
            if let Some(node) = from.filter(|node| cx.admission.get(*node).is_some()) {
                // The peer receives this node's statement in the same exchange.
                cx.key_exchange.note(node, cx.local.keyring.version_of(state));
            }
            if changed {
                on_keys_changed(cx);
            }
        }
        Err(error) => {
            // An honest node forwards only statements that it accepted itself, but it may know other
            // administrators.
            if let (Some(node), StatementError::Forged | StatementError::WrongKey(_)) = (from, error) {
                cx.report_violation(node, Violation::ForgedKeys);
            }
            cx.emit(Event::KeysRefused { from, error });
        }
    }
}

/// A join state arrived. Both sides have the other's keys before the first packet.
pub(crate) fn on_join(cx: &mut Context, node: NodeId, state: &v1::JoinState) {
    on_keys(cx, Some(node), state.keyring.as_ref().unwrap_or(&v1::KeyringState::default()));

    let own = cx.local.keyring.held();
    let named = HeldKey::from_lists(&state.key_epochs, &state.key_prints);
    let conflicting = named.filter_map(|key| own.iter().any(|own| own.conflicts_with(&key)).then_some(key.epoch));
    let conflicting: Vec<u32> = conflicting.take(own.len()).collect();
    if let Some(peer) = cx.admission.get_mut(node) {
        peer.conflicting_keys = conflicting;
    }
}

fn on_keys_changed(cx: &mut Context) {
    cx.key_exchange.on_change();
    let revision = cx.local.keyring.revision();
    let in_use = cx.local.keyring.in_use();
    let accepted = cx.local.keyring.epochs().collect();
    cx.emit(Event::KeysChanged { revision, in_use, accepted });
    cx.out.push(Output::Keys(cx.local.keyring.state()));

    let own = cx.local.keyring.version();
    for node in cx.random_members(KEY_CHANGE_FANOUT) {
        if cx.key_exchange.version(node) != Some(own) && cx.key_exchange.start(node, cx.now) {
            exchange_keys(cx, node);
        }
    }
}

/// Asks some members for their keys if the signer of this node's statement is no longer valid. Waiting for their packets
/// is not enough, because those may be unreadable.
pub(crate) fn replace_superseded_keys(cx: &mut Context) {
    if !cx.local.keyring.is_superseded() {
        return;
    }
    for node in cx.random_members(KEY_CHANGE_FANOUT) {
        if cx.key_exchange.start(node, cx.now) {
            exchange_keys(cx, node);
        }
    }
}

/// A packet or statement of an admitted peer carries its keyring version.
pub(crate) fn on_keyring_version(cx: &mut Context, node: NodeId, version: u64) {
    if cx.key_exchange.on_keyring_version(node, version, cx.local.keyring.version(), cx.now) {
        exchange_keys(cx, node);
    }
}

/// A packet sealed with an unknown key arrived. If its source address is that of a member, this node may have
/// missed a key change.
pub(crate) fn on_unknown_epoch(cx: &mut Context, from: SocketAddr) {
    if !cx.key_exchange.allow_unknown_epoch(cx.now) {
        return;
    }
    let sender = cx.admission.iter().find(|(_, peer)| peer.identity.address.gossip() == from);
    if let Some(node) = sender.map(|(node, _)| node)
        && cx.key_exchange.start(node, cx.now)
    {
        exchange_keys(cx, node);
    }
}

fn exchange_keys(cx: &mut Context, node: NodeId) {
    if let Some(at) = cx.quic_address(node) {
        cx.counters.key_exchanges += 1;
        cx.out.push(Output::ExchangeKeys { node, at });
    }
}

/// Group keys of all members.
pub(crate) fn report(cx: &Context) -> KeyReport {
    let keyring = &cx.local.keyring;
    let peer = |(node, peer): (NodeId, &Peer)| {
        let version = cx.key_exchange.version(node);
        let mut accepts = version.map_or_else(Vec::new, |version| keyring.accepted_at(version));
        let mut current = version == Some(keyring.version());
        // A statement identifies keys by their digests. Before the first one, equal epochs may have different keys.
        if !current || keyring.revision() == 0 {
            accepts.retain(|epoch| !peer.conflicting_keys.contains(epoch));
            current &= peer.conflicting_keys.is_empty();
        }
        (node, PeerKeys { revision: version.map(revision_of), current, accepts })
    };

    let up = cx.admission.iter().filter(|(_, peer)| peer.state.is_up());
    KeyReport {
        revision: keyring.revision(),
        in_use: keyring.in_use(),
        keys: keyring.stated(),
        retired: keyring.retired().collect(),
        signed: keyring.signed().cloned(),
        peers: up.map(peer).collect(),
    }
}

/// Group keys of this node and, as far as known, of its peers.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct KeyReport {
    /// Revision of the current statement; 0 before the first one.
    pub revision: u64,
    /// The epoch that packets are sealed with.
    pub in_use: u32,
    /// Accepted keys, lowest epoch first.
    pub keys: Vec<KeyEntry>,
    /// Removed epochs that are still accepted for some seconds.
    pub retired: Vec<u32>,
    /// The current statement with its signature.
    pub signed: Option<v1::SignedKeyring>,
    /// All members that are up.
    pub peers: BTreeMap<NodeId, PeerKeys>,
}

/// The last known keys of a peer.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PeerKeys {
    /// The peer's revision; `None` if unknown.
    pub revision: Option<u64>,
    /// The peer has the same statement as this node.
    pub current: bool,
    /// Epochs of this node that the peer accepts too.
    pub accepts: Vec<u32>,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    #[allow(clippy::disallowed_methods)]
    fn exchange_interval_doubles_while_keys_differ() {
        let node = NodeId::from_bytes([1; 16]);
        let start = Instant::now();
        let mut exchange = Exchange::default();
        assert!(!exchange.on_keyring_version(node, 7, 7, start));
        let mut asked = Vec::new();
        for second in 0..100 {
            if exchange.on_keyring_version(node, 9, 7, start + Duration::from_secs(second)) {
                asked.push(second);
            }
        }
        assert_eq!(asked, [0, 1, 3, 7, 15, 31, 63]);
        assert!(!exchange.on_keyring_version(node, 7, 7, start + Duration::from_secs(100)));
        assert!(exchange.on_keyring_version(node, 8, 7, start + Duration::from_secs(101)));
        assert_eq!(exchange.version(node), Some(8));
        exchange.on_change();
        assert!(exchange.on_keyring_version(node, 8, 9, start + Duration::from_secs(101)));
        exchange.forget(node);
        assert_eq!(exchange.version(node), None);
    }

    #[test]
    #[allow(clippy::disallowed_methods)]
    fn reaction_to_unknown_epochs_is_rate_limited() {
        let start = Instant::now();
        let mut exchange = Exchange::default();
        let looked = (0..2_000).filter(|ms| exchange.allow_unknown_epoch(start + Duration::from_millis(*ms))).count();
        assert_eq!(looked, 4);
    }

    #[derive(Debug, Clone, Copy)]
    enum Step {
        /// A packet with this node's version, and with another.
        OwnVersion,
        OtherVersion,
        Noted,
        Started,
        OwnKeysChanged,
        Forgotten,
    }

    #[test]
    #[allow(clippy::disallowed_methods)]
    fn keyring_exchange_state_transitions() {
        const YES: bool = true;
        const NO: bool = false;
        let node = NodeId::from_bytes([1; 16]);
        let start = Instant::now();
        let at = |seconds| start + Duration::from_secs(seconds);
        // Peers in each state with the current time: unknown; same version; another version, with the last exchange
        // now, a second ago, and the seventh one now.
        let states = || {
            let asked = |times: &[u64]| {
                let mut exchange = Exchange::default();
                assert!(times.iter().all(|seconds| exchange.on_keyring_version(node, 9, 7, at(*seconds))));
                exchange
            };
            let mut agreed = Exchange::default();
            agreed.on_keyring_version(node, 7, 7, start);
            [
                ("unknown", Exchange::default(), at(0)),
                ("agreed", agreed, at(0)),
                ("asked", asked(&[0]), at(0)),
                ("asked before", asked(&[0]), at(1)),
                ("asked often", asked(&[0, 1, 3, 7, 15, 31, 63]), at(63)),
            ]
        };
        let own = Some(7);
        let other = Some(8);
        let ninth = Some(9);
        // Does an exchange start; the known version; seconds until the next exchange may start.
        let table = [
            (Step::OwnVersion, [(NO, own, 0), (NO, own, 0), (NO, own, 0), (NO, own, 0), (NO, own, 0)]),
            (Step::OtherVersion, [(YES, other, 1), (YES, other, 1), (NO, other, 1), (YES, other, 2), (NO, other, 60)]),
            (Step::Noted, [(NO, other, 0), (NO, other, 0), (NO, other, 1), (NO, other, 0), (NO, other, 60)]),
            (Step::Started, [(YES, None, 1), (YES, own, 1), (NO, ninth, 1), (YES, ninth, 2), (NO, ninth, 60)]),
            (Step::OwnKeysChanged, [(NO, None, 0), (NO, own, 0), (NO, ninth, 0), (NO, ninth, 0), (NO, ninth, 0)]),
            (Step::Forgotten, [(NO, None, 0); 5]),
        ];
        for (step, row) in table {
            for ((state, mut exchange, now), expected) in states().into_iter().zip(row) {
                let mut begins = false;
                match step {
                    Step::OwnVersion => begins = exchange.on_keyring_version(node, 7, 7, now),
                    Step::OtherVersion => begins = exchange.on_keyring_version(node, 8, 7, now),
                    Step::Noted => exchange.note(node, 8),
                    Step::Started => begins = exchange.start(node, now),
                    Step::OwnKeysChanged => exchange.on_change(),
                    Step::Forgotten => exchange.forget(node),
                }
                let next = exchange.peers.get(&node).and_then(|known| known.next).map_or(now, |next| next.max(now));
                let after = (begins, exchange.version(node), (next - now).as_secs());
                assert_eq!(after, expected, "{state}, {step:?}");
            }
        }
    }
}
