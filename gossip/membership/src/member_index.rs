//! Members indexed by id, name and address, for the tasks beside the engine. Replaced with every view.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::sync::Arc;

use arc_swap::ArcSwap;
use starling_gossip::{State, View};
use starling_identity::PeerIdentity;
use starling_proto::{NodeAddress, NodeId, SpiffeId};

#[derive(Debug, Default)]
pub(super) struct MemberIndex {
    by_id: BTreeMap<NodeId, NodeAddress>,
    by_name: BTreeMap<SpiffeId, NodeId>,
    /// Certificate names by QUIC address. `None` if the member at this address is not up.
    pub(super) by_address: BTreeMap<SocketAddr, Option<SpiffeId>>,
    /// QUIC addresses at which no member is alive: they are suspected, down or have left.
    pub(super) in_doubt: BTreeSet<SocketAddr>,
    /// Members by gossip address. `None` if two members that are up have the same address.
    by_gossip_address: BTreeMap<SocketAddr, Option<NodeId>>,
    /// Live members except this node, with their QUIC addresses, sorted by id.
    pub(super) alive: Vec<(NodeId, SocketAddr)>,
}

pub(super) type SharedMemberIndex = Arc<ArcSwap<MemberIndex>>;

impl MemberIndex {
    pub(super) fn new(view: &View) -> Self {
        let mut member_index = Self::default();
        for (id, member) in &view.members {
            let address = member.address.quic();
            let is_up = member.state.is_up();
            // A member that is down keeps its name and address only until another member uses them.
            if is_up || !member_index.by_name.contains_key(&member.spiffe) {
                member_index.by_name.insert(member.spiffe.clone(), *id);
            }
            if is_up || !member_index.by_address.contains_key(&address) {
                member_index.by_address.insert(address, is_up.then(|| member.spiffe.clone()));
            }
            if is_up && *id != view.this {
                member_index.alive.push((*id, address));
            }
            member_index.by_id.insert(*id, member.address);
            if is_up {
                let owner = member_index.by_gossip_address.entry(member.address.gossip());
                owner.and_modify(|owner| *owner = None).or_insert(Some(*id));
            }
        }

        for member in view.members.values().filter(|member| member.state != State::Alive) {
            let address = member.address.quic();
            if member.state == State::Suspect || member_index.expected_name_at(address).is_none() {
                member_index.in_doubt.insert(address);
            }
        }

        for (id, address) in &member_index.by_id {
            member_index.by_gossip_address.entry(address.gossip()).or_insert(Some(*id));
        }
        member_index
    }

    /// The member at the other end of a connection, with its QUIC address. It is found by the key in the certificate, or
    /// by the name for certificates of 0.1.0, which name no key.
    pub(super) fn of_peer(&self, peer: &PeerIdentity) -> Option<(NodeId, SocketAddr)> {
        let id = peer.key.or_else(|| self.by_name.get(&peer.spiffe).copied())?;
        Some((id, self.by_id.get(&id)?.quic()))
    }

    /// The QUIC address that a peer advertises.
    pub(super) fn address_of(&self, peer: &PeerIdentity) -> Option<SocketAddr> {
        self.of_peer(peer).map(|(_, address)| address)
    }

    pub(super) fn gossip_address(&self, node: NodeId) -> Option<SocketAddr> {
        self.by_id.get(&node).map(NodeAddress::gossip)
    }

    pub(super) fn at_gossip_address(&self, address: SocketAddr) -> Option<NodeId> {
        *self.by_gossip_address.get(&address)?
    }

    /// The name expected in the certificate at an address. `None` where a member is down, because another node may have
    /// its address now.
    pub(super) fn expected_name_at(&self, address: SocketAddr) -> Option<&SpiffeId> {
        self.by_address.get(&address)?.as_ref()
    }
}
