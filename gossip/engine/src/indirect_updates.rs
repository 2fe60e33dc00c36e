//! Filters the updates in a SWIM packet before foca, the SWIM library, processes them.
//!
//! An update says that a member is alive, suspected or down. Only the sender of the packet has signed it, not the member
//! that it is about.

use foca::{Member, Message, State};
use starling_proto::{MemberIdentity, NodeId};

use crate::admission::{Admission, rank};
use crate::swim::{SwimIdentity, SwimPacket};
use crate::{Lifeguard, State as PeerState};

/// How far a third party may raise a member's incarnation above the last one that the member signed itself. Otherwise
/// one member could use up the incarnations of another.
pub(crate) const MAX_INCARNATION_JUMP: u16 = 8;
/// Unknown nodes per packet whose credentials are requested.
const MAX_UNKNOWN_NODES: usize = 32;

/// Updates removed from a packet before foca processes it.
#[derive(Debug, Default, PartialEq)]
pub(crate) struct FilteredUpdates {
    /// Nodes that are not admitted here: their credentials are requested.
    pub(crate) unknown_nodes: Vec<NodeId>,
    /// Higher identities of admitted nodes: these are contacted directly.
    pub(crate) newer_identities: Vec<MemberIdentity>,
    /// The sender lists this node's current identity as down.
    pub(crate) reports_self_down: bool,
    /// The highest incarnation of this node's current identity that the sender suspects.
    pub(crate) reports_self_suspect: Option<u16>,
    /// Members whose reported incarnation exceeds [`MAX_INCARNATION_JUMP`]: these are pinged.
    pub(crate) incarnation_jumps: Vec<MemberIdentity>,
    /// Members that the sender lists as down.
    pub(crate) down_reports: Vec<Member<SwimIdentity>>,
    /// The packet was changed.
    pub(crate) changed: bool,
}

/// Removes from a packet the updates that its sender may not make. What is left is the liveness of admitted nodes in
/// their proven identities: a third party can not introduce, move, restart or renew a node.
///
/// Updates about this node are removed too. Refutation and renewal each use up a number, so the engine limits them;
/// foca would follow any number it is told.
///
/// With Lifeguard on, down updates are removed and returned: foca would accept them at once and for good.
pub(crate) fn filter(
    packet: &mut SwimPacket,
    this: &SwimIdentity,
    admission: &Admission,
    lifeguard: Lifeguard,
) -> FilteredUpdates {
    let mut filtered = FilteredUpdates::default();
    let is_lifeguard_on = lifeguard == Lifeguard::On;
    let sender = packet.header.src.node();
    if packet.header.message == Message::TurnUndead {
        filtered.reports_self_down = packet.header.dst == *this;
        // The packet still shows that the sender is alive.
        packet.header.message = Message::Gossip;
        filtered.changed = true;
    }

    let before = packet.updates.len();
    packet.updates.retain(|update| keep(update, sender, this, admission, is_lifeguard_on, &mut filtered));
    if is_lifeguard_on {
        filtered.down_reports = packet.updates.extract_if(.., |update| update.state() == State::Down).collect();
    }
    filtered.changed |= packet.updates.len() != before;
    filtered
}

/// Whether foca may see an update. Notes in `filtered` what the engine has to follow up on.
fn keep(
    update: &Member<SwimIdentity>,
    sender: NodeId,
    this: &SwimIdentity,
    admission: &Admission,
    is_lifeguard_on: bool,
    filtered: &mut FilteredUpdates,
) -> bool {
    let about = update.id();
    if about.node() == this.node() {
        filtered.reports_self_down |= about == this && update.state() == State::Down;
        if about == this && update.state() == State::Suspect {
            filtered.reports_self_suspect = filtered.reports_self_suspect.max(Some(update.incarnation()));
        }
        return false;
    }
    if about.node() == sender {
        // The header carries the sender's own state, so an update about the sender concerns an identity that it gave up.
        return false;
    }

    let is_alive = update.state() != State::Down;
    match admission.get(about.node()) {
        None => {
            if is_alive && filtered.unknown_nodes.len() < MAX_UNKNOWN_NODES {
                filtered.unknown_nodes.push(about.node());
            }
            false
        }
        Some(peer) if peer.identity == about.0 => {
            // A third party may neither revive a down member nor raise an incarnation too far. The member is pinged
            // instead.
            let is_revived = peer.state == PeerState::Down && update.incarnation() > peer.incarnation;
            let jumps = is_alive
                && (is_revived || update.incarnation() > peer.signed_incarnation.saturating_add(MAX_INCARNATION_JUMP));
            if jumps && !peer.has_left() && is_lifeguard_on && filtered.incarnation_jumps.len() < MAX_UNKNOWN_NODES {
                filtered.incarnation_jumps.push(about.0);
            }
            !(peer.has_left() || jumps && is_lifeguard_on)
        }
        Some(peer) => {
            if is_alive && rank(&about.0) > rank(&peer.identity) && filtered.newer_identities.len() < MAX_UNKNOWN_NODES
            {
                filtered.newer_identities.push(about.0);
            }
            false
        }
    }
}

#[cfg(test)]
#[allow(clippy::disallowed_methods)]
mod tests {
    use super::*;
    use crate::sim::{key, proof};
    use foca::Header;
    use starling_proto::Generation;
    use std::time::Instant;

    fn identity(n: usize, generation: u32, rejoin: u16) -> SwimIdentity {
        let identity = crate::sim::identity(key(n).node_id());
        SwimIdentity(MemberIdentity { generation: Generation(generation), rejoin, ..identity })
    }

    fn admission() -> Admission {
        let mut admission = Admission::new(10);
        for n in [2, 3] {
            let identity = identity(n, 5, 1).0;
            admission.admit(proof(n), identity, 0, Instant::now());
            let peer = admission.get_mut(identity.node_id).unwrap();
            (peer.state, peer.incarnation, peer.signed_incarnation) = (PeerState::Alive, 2, 1);
        }
        admission
    }

    /// Filters a packet from node 2 to node 1.
    fn said(message: Message<SwimIdentity>, updates: Vec<Member<SwimIdentity>>) -> (SwimPacket, FilteredUpdates) {
        said_to(Lifeguard::On, message, updates)
    }

    fn said_to(
        lifeguard: Lifeguard,
        message: Message<SwimIdentity>,
        updates: Vec<Member<SwimIdentity>>,
    ) -> (SwimPacket, FilteredUpdates) {
        let header = Header { src: identity(2, 5, 1), src_incarnation: 0, dst: identity(1, 5, 1), message };
        let mut packet = SwimPacket { header, updates };
        let filtered = filter(&mut packet, &identity(1, 5, 1), &admission(), lifeguard);
        (packet, filtered)
    }

    #[test]
    fn update_about_current_identity_is_kept() {
        for state in [State::Alive, State::Suspect] {
            let update = Member::new(identity(3, 5, 1), 2, state);
            let (packet, filtered) = said(Message::Gossip, vec![update.clone()]);
            assert_eq!(packet.updates, [update]);
            assert_eq!(filtered, FilteredUpdates::default());
        }
    }

    #[test]
    fn down_update_is_removed_with_lifeguard_on() {
        let down = Member::new(identity(3, 5, 1), 2, State::Down);
        let (packet, filtered) = said(Message::Gossip, vec![down.clone()]);
        assert!(packet.updates.is_empty() && filtered.changed);
        assert_eq!(filtered.down_reports, std::slice::from_ref(&down));
        let (packet, filtered) = said_to(Lifeguard::Off, Message::Gossip, vec![down.clone()]);
        assert_eq!(packet.updates, [down]);
        assert_eq!(filtered, FilteredUpdates::default());
    }

    #[test]
    fn incarnation_jump_by_a_third_party_is_removed() {
        // The member itself signed incarnation 1.
        for (incarnation, kept) in [(0, true), (2, true), (9, true), (10, false), (u16::MAX, false)] {
            for state in [State::Alive, State::Suspect] {
                let update = Member::new(identity(3, 5, 1), incarnation, state);
                let (packet, filtered) = said(Message::Gossip, vec![update]);
                assert_eq!(packet.updates.len(), usize::from(kept), "{incarnation} {state:?}");
                assert_eq!(filtered.incarnation_jumps, if kept { vec![] } else { vec![identity(3, 5, 1).0] });
            }
        }
    }

    #[test]
    fn third_party_can_not_revive_a_down_member() {
        let mut admission = admission();
        let peer = admission.get_mut(identity(3, 5, 1).node()).unwrap();
        peer.state = PeerState::Down;
        for (incarnation, asked) in [(2, false), (3, true)] {
            let update = Member::new(identity(3, 5, 1), incarnation, State::Alive);
            let header =
                Header { src: identity(2, 5, 1), src_incarnation: 0, dst: identity(1, 5, 1), message: Message::Gossip };
            let mut packet = SwimPacket { header, updates: vec![update] };
            let filtered = filter(&mut packet, &identity(1, 5, 1), &admission, Lifeguard::On);
            assert_eq!(
                (!filtered.incarnation_jumps.is_empty(), packet.updates.is_empty()),
                (asked, asked),
                "{incarnation}"
            );
        }
    }

    #[test]
    fn unknown_node_is_reported_if_alive() {
        let (packet, filtered) = said(Message::Gossip, vec![Member::alive(identity(9, 5, 0))]);
        assert_eq!((packet.updates.len(), filtered.unknown_nodes), (0, vec![key(9).node_id()]));
        let (packet, filtered) = said(Message::Gossip, vec![Member::down(identity(9, 5, 0))]);
        assert_eq!((packet.updates.len(), filtered.unknown_nodes.len()), (0, 0));
    }

    #[test]
    fn newer_identity_is_reported_and_older_one_ignored() {
        let mut moved = identity(3, 5, 1);
        moved.0.address.gossip_port = 9;
        for (about, hinted) in [
            (identity(3, 6, 0), true),
            (identity(3, 5, 2), true),
            (identity(3, 5, 0), false),
            (identity(3, 4, 9), false),
            (moved, false),
        ] {
            let (packet, filtered) = said(Message::Feed, vec![Member::alive(about)]);
            assert!(packet.updates.is_empty(), "{about:?}");
            assert_eq!(filtered.newer_identities, if hinted { vec![about.0] } else { vec![] });
        }
    }

    #[test]
    fn updates_about_this_node_are_removed() {
        let (packet, filtered) = said(Message::Gossip, vec![Member::new(identity(1, 5, 1), 9, State::Suspect)]);
        assert_eq!(
            (packet.updates.len(), filtered.reports_self_down, filtered.reports_self_suspect),
            (0, false, Some(9))
        );
        let (packet, filtered) = said(Message::Gossip, vec![Member::down(identity(1, 5, 1))]);
        assert_eq!((packet.updates.len(), filtered.reports_self_down), (0, true));
        for other in [identity(1, 5, 0), identity(1, 6, 0)] {
            let (packet, filtered) = said(Message::Gossip, vec![Member::down(other), Member::alive(other)]);
            assert_eq!(
                (packet.updates.len(), filtered.reports_self_down, filtered.reports_self_suspect),
                (0, false, None)
            );
        }
    }

    #[test]
    fn turn_undead_reaches_foca_as_gossip() {
        let (packet, filtered) = said(Message::TurnUndead, vec![]);
        assert_eq!(packet.header.message, Message::Gossip);
        assert!(filtered.reports_self_down && filtered.changed);
    }
}
