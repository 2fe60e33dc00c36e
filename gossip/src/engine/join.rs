use std::net::SocketAddr;
use std::time::{Duration, Instant};

use bytes::Bytes;
use prost::Message;
use starling_proto::mesh::v1;
use starling_proto::{Generation, MemberIdentity, NodeId, SpiffeId};

use super::{Engine, Output};
use crate::admission::{Peer, Proof, rank};
use crate::envelope::VERSION;
use crate::{ConnectedPeer, Event, Refusal, catalog};

/// Time between first contacts with the nodes that one state reports.
const CONTACT_SPACING: Duration = Duration::from_millis(2);

/// Limits of a join state, whose receiver reads up to 8 MiB. What does not fit is requested later. Records, in bytes;
/// 500 members may have 49 MiB.
const MAX_STATE_RECORDS: usize = if cfg!(test) { 150 << 10 } else { 5 << 20 };
/// Credentials in bytes; 1 KiB each as a rule, at most 16 KiB.
const MAX_STATE_CREDENTIALS: usize = 1 << 20;
/// Credentials in one response to `mesh.v1.Resolve`, in bytes.
const MAX_RESOLVED: usize = 4 << 20;

/// A member receives the credentials of all others for this long after it joined.
const SEND_CREDENTIALS_FOR: Duration = Duration::from_secs(10);

/// Refused members per state after which the rest is ignored.
const MAX_REFUSED_MEMBERS: usize = 16;

/// Result of a report about another node.
pub(super) enum DiscoveryResult {
    /// Known already, or it will be contacted.
    Accepted,
    NeedsCredential,
    Refused,
}

/// A verified join state.
struct VerifiedJoin {
    proof: Proof,
    identity: MemberIdentity,
    incarnation: u16,
}

impl Engine {
    /// The state that both sides of a join send. `receiver` is the peer, if it is known. The driver sets `clock`.
    #[must_use]
    pub fn join_state(&self, receiver: Option<NodeId>) -> v1::JoinState {
        let known = receiver.and_then(|node| self.admission.get(node));
        // Members that have been up for a while have most credentials, and request the others. New ones need them to
        // verify the records of this state.
        let known_for = |peer: &Peer| self.now.saturating_duration_since(peer.since);
        let with_credentials = known.is_none_or(|peer| !peer.state.is_up() || known_for(peer) < SEND_CREDENTIALS_FOR);
        let (records, left_out) = self.records_for_state(receiver);
        v1::JoinState {
            version: VERSION.into(),
            identity: Some((&self.local.identity).into()),
            incarnation: self.membership.incarnation().into(),
            credential: self.local.credential.clone(),
            counter_floor: self.local.counter,
            remembered_generation: known.map_or(0, |peer| peer.identity.generation.0),
            key_epochs: self.local.keyring.epochs().collect(),
            key_prints: self.local.keyring.held().iter().filter_map(|key| key.fingerprint).collect(),
            members: self.member_states(with_credentials),
            records,
            left_out: left_out.iter().map(NodeId::to_bytes).collect(),
            clock: 0,
            member_limit: u32::try_from(self.admission.limit()).unwrap_or(u32::MAX),
            keyring: Some(self.local.keyring.state()),
        }
    }

    /// All peers. Credentials that do not fit are left out.
    fn member_states(&self, with_credentials: bool) -> Vec<v1::MemberState> {
        let mut room = MAX_STATE_CREDENTIALS;
        let state = |(_, peer): (NodeId, &Peer)| {
            let fits = with_credentials && peer.credential.len() <= room;
            room -= if fits { peer.credential.len() } else { 0 };
            member_state(peer, fits)
        };
        self.admission.iter().map(state).collect()
    }

    /// Records of this node and of admitted ones, all or none of each owner, and the owners that did not fit. Those of
    /// the `receiver` come first: they prove to it which generation it had.
    fn records_for_state(&self, receiver: Option<NodeId>) -> (Vec<v1::SignedValue>, Vec<NodeId>) {
        let this = self.local.node();
        let admitted = |owner: &NodeId| self.admission.get(*owner).is_some();
        let others = self.catalog.owners().filter(|owner| admitted(owner) && Some(*owner) != receiver);
        let (mut records, mut left_out, mut room) = (Vec::new(), Vec::new(), MAX_STATE_RECORDS);
        for owner in receiver.filter(admitted).into_iter().chain([this]).chain(others) {
            let bytes = self.catalog.bytes_of(owner);
            if bytes <= room {
                room -= bytes;
                records.extend(self.catalog.values_of(owner).cloned());
            } else {
                left_out.push(owner);
            }
        }
        (records, left_out)
    }

    /// The response to a `mesh.v1.Resolve`. Nodes that do not fit are requested again.
    #[must_use]
    pub fn resolve(&self, ids: &[NodeId]) -> v1::Resolved {
        let mut room = MAX_RESOLVED;
        let known = ids.iter().take(self.admission.limit()).filter_map(|id| self.admission.get(*id));
        let known = known.take_while(|peer| {
            room = room.saturating_sub(peer.credential.len());
            room > 0
        });
        let own = ids.contains(&self.local.node()).then(|| self.own_state());
        let pruned = ids.iter().filter_map(|id| self.departures.pruned(*id)).map(|identity| v1::MemberState {
            identity: Some(identity.into()),
            status: v1::MemberStatus::Pruned.into(),
            ..v1::MemberState::default()
        });
        v1::Resolved { members: known.map(|peer| member_state(peer, true)).chain(own).chain(pruned).collect() }
    }

    pub(super) fn on_joined(&mut self, peer: &ConnectedPeer, state: v1::JoinState, now: Instant) {
        let checked = match self.check_join_rate(peer, now).and_then(|()| self.check_join(peer, &state)) {
            Ok(checked) => checked,
            Err(refusal) => {
                *self.counters.refused.entry(refusal.code()).or_default() += 1;
                let at = state.identity.as_ref().and_then(|wire| MemberIdentity::try_from(wire).ok());
                let (peer, at) = (peer.spiffe.clone(), at.map(|identity| identity.address));
                self.emit(Event::Refused { peer: peer.clone(), at, refusal: refusal.clone() });
                self.out.push(Output::Refused { peer, refusal });
                return;
            }
        };
        if let Some(owner) = self.owner_of_own_key(&state) {
            return self.on_identity_conflict(owner, now);
        }
        let before = self.local.identity;
        if let Some(remembered) = self.proven_generation(&state) {
            self.on_remembered_generation(remembered, self.own_entry_in(&state), now);
            if self.local.identity != before {
                self.dial(&checked.identity);
            }
        }
        let known = self.admission.get(checked.identity.node_id).map(|peer| peer.identity);
        if let Some(known) = known.filter(|known| known.generation > checked.identity.generation) {
            // The response shows the peer which generation to start above; then it joins again.
            return self.on_older_generation(&known, &checked.identity);
        }
        self.admit_by_join(&checked, state.counter_floor, now);
        self.on_keys_of_join(checked.identity.node_id, &state, now);
        self.merge_members(&checked.identity, state.members, now);
        self.merge_records(checked.identity.node_id, &state.records, now);
        self.queue_pulls(checked.identity.node_id, &state.left_out, now);
        if self.local.identity != before {
            // The peer accepts a new identity only from this node itself.
            self.membership.announce(checked.identity, now);
        }
    }

    /// This node's identity as the peer lists it, and whether it is up.
    fn own_entry_in(&self, state: &v1::JoinState) -> Option<(MemberIdentity, bool)> {
        let this = self.local.node();
        state.members.iter().find_map(|member| {
            let identity = MemberIdentity::try_from(member.identity.as_ref()?).ok().filter(|it| it.node_id == this)?;
            let up = matches!(member.status(), v1::MemberStatus::Alive | v1::MemberStatus::Suspect);
            Some((identity, up))
        })
    }

    /// A node joins with the key of a member that started later at another address.
    fn on_older_generation(&mut self, known: &MemberIdentity, joins: &MemberIdentity) {
        let node = known.node_id;
        let member = self.admission.get(node).filter(|peer| peer.state.is_up() && known.address != joins.address);
        if let Some(name) = member.map(Peer::name) {
            self.emit(Event::KeyShared { node, name, member: known.address, other: joins.address });
        }
    }

    /// The peer remembers a higher generation of this node and proves it by a record that this node signed. Without
    /// proof a peer could exhaust the generations.
    fn proven_generation(&self, state: &v1::JoinState) -> Option<Generation> {
        let (node, own) = (self.local.node(), self.local.identity.generation);
        if Generation(state.remembered_generation) <= own {
            return None;
        }
        let signed = |record: &&v1::SignedValue| {
            let encoded = Bytes::from(record.encode_to_vec());
            catalog::open(node, &record.key, &encoded, &self.local.signing_key.public_key()).is_ok()
        };
        let ours = state.records.iter().filter(|record| record.owner[..] == node.as_bytes()[..]);
        let higher = ours.filter(|record| Generation(record.generation) > own).filter(signed);
        higher.map(|record| Generation(record.generation)).max()
    }

    fn check_join(&mut self, peer: &ConnectedPeer, state: &v1::JoinState) -> Result<VerifiedJoin, Refusal> {
        if state.version != u32::from(VERSION) {
            return Err(Refusal::Version(state.version));
        }
        let identity = state.identity.as_ref().ok_or_else(|| Refusal::Malformed("no identity".to_owned()))?;
        let identity = MemberIdentity::try_from(identity).map_err(|error| Refusal::Malformed(error.to_string()))?;
        let incarnation = u16::try_from(state.incarnation).map_err(|_| Refusal::Malformed("incarnation".to_owned()))?;
        let proof = self.verify_credential(identity.node_id, &state.credential).map_err(Refusal::Credential)?;
        if identity.node_id == self.local.node() {
            return Err(self.refuse_own_key(&identity, &proof.verified.spiffe));
        }
        if proof.verified.spiffe != peer.spiffe {
            let credential = proof.verified.spiffe;
            return Err(Refusal::OtherName { credential, connection: peer.spiffe.clone() });
        }
        // A certificate without a gossip key may have been replaced since the connection was made.
        let is_known = || self.admission.get(identity.node_id).is_some_and(|known| known.identity == identity);
        if !peer.owns(&proof.verified) && (peer.key.is_some() || !is_known()) {
            return Err(Refusal::OtherKey);
        }
        self.check_key(&identity, &peer.spiffe, self.now)?;
        self.check_capacity(&identity, &peer.spiffe, 0)?;
        Ok(VerifiedJoin { proof, identity, incarnation })
    }

    /// Checks that the key does not belong to another node. If it seems to, that node is pinged: its response shows that
    /// the other one has a copy.
    pub(super) fn check_key(
        &mut self,
        identity: &MemberIdentity,
        name: &SpiffeId,
        now: Instant,
    ) -> Result<(), Refusal> {
        let checked = self.admission.check_key(identity, name, now);
        if checked.is_err()
            && let Some(owner) = self.admission.get(identity.node_id).map(|peer| peer.identity)
        {
            self.ping_rate_limited(owner, now);
            self.ping_by_stream(owner.node_id, now);
        }
        checked
    }

    pub(super) fn check_capacity(
        &self,
        identity: &MemberIdentity,
        name: &SpiffeId,
        waiting: usize,
    ) -> Result<(), Refusal> {
        if *name == self.local.spiffe {
            let (name, address) = (name.clone(), self.local.identity.address.quic());
            return Err(Refusal::NameTaken { name, holder: self.local.node(), address });
        }
        self.admission.check_capacity(identity.node_id, name, waiting)
    }

    /// Verifies a credential, unless it is the known one.
    pub(super) fn verify_credential(&self, node: NodeId, credential: &Bytes) -> Result<Proof, String> {
        if let Some(known) = self.admission.get(node).filter(|peer| peer.credential == *credential) {
            if self.has_expired(&known.verified) {
                return Err("its certificate has ended".to_owned());
            }
            return Ok(Proof { credential: known.credential.clone(), verified: known.verified.clone() });
        }
        let verified = self.verifier.verify(credential)?;
        if verified.node_id != node || NodeId::from_public_key(&verified.gossip_key) != node {
            return Err("it is another node's".to_owned());
        }
        // Copied, so that it does not keep the whole message alive.
        Ok(Proof { credential: Bytes::copy_from_slice(credential), verified })
    }

    fn admit_by_join(&mut self, checked: &VerifiedJoin, floor: u64, now: Instant) {
        let VerifiedJoin { proof, identity, incarnation } = checked;
        let name = proof.verified.spiffe.node().to_owned();
        let known = self.admission.get(identity.node_id).map(|peer| peer.identity);
        self.admit(proof.clone(), *identity, floor, now);
        let current = self.admission.get(identity.node_id).map(|peer| peer.identity);
        if current == Some(*identity) {
            self.on_identity_proven(known.as_ref(), *identity, *incarnation, now);
            self.on_reached(*identity, *incarnation, now);
        }
        self.emit(Event::Joined { node: identity.node_id, name });
    }

    /// Admits a node with an identity that it proved.
    pub(super) fn admit(&mut self, proof: Proof, identity: MemberIdentity, floor: u64, now: Instant) {
        for gone in self.admission.admit(proof, identity, floor, now) {
            self.on_forgotten(gone, now);
        }
        self.departures.on_admitted(identity.node_id);
        self.membership.report_again(identity.node_id);
        self.check_all_authorized(identity.node_id, now);
        self.publish.member(identity.node_id, now);
    }

    /// The members that a peer lists. For this node the reported state is handled; unknown nodes are contacted. The
    /// states of other members are ignored: after a partition they are mostly wrong.
    fn merge_members(&mut self, peer: &MemberIdentity, members: Vec<v1::MemberState>, now: Instant) {
        let (mut unknown_nodes, mut at, mut refused) = (Vec::new(), now, 0);
        let limit = self.admission.limit();
        for member in members.into_iter().take(2 * limit) {
            let Some(identity) = member.identity.as_ref().and_then(|wire| MemberIdentity::try_from(wire).ok()) else {
                continue;
            };
            if identity.node_id == self.local.node() {
                self.on_own_status(peer.node_id, &identity, &member, now);
            } else if matches!(member.status(), v1::MemberStatus::Alive | v1::MemberStatus::Suspect)
                && identity.node_id != peer.node_id
            {
                at += CONTACT_SPACING;
                match self.on_reported_node(peer.node_id, identity, &member, at) {
                    DiscoveryResult::Accepted => {}
                    DiscoveryResult::NeedsCredential => unknown_nodes.push(identity.node_id),
                    DiscoveryResult::Refused if refused < MAX_REFUSED_MEMBERS => refused += 1,
                    // Each costs a certificate check; honest peers have hardly any.
                    DiscoveryResult::Refused => break,
                }
            }
        }
        unknown_nodes.truncate(limit);
        self.request_credentials(peer.node_id, peer.address.quic(), unknown_nodes, now);
    }

    fn on_own_status(&mut self, by: NodeId, identity: &MemberIdentity, member: &v1::MemberState, now: Instant) {
        if *identity != self.local.identity {
            return;
        }
        match member.status() {
            // It is listed as left: only a new identity ends that.
            v1::MemberStatus::Left => self.want_renewal(now),
            v1::MemberStatus::Down => self.on_reported_down(by, now),
            v1::MemberStatus::Suspect => {
                let incarnation = u16::try_from(member.incarnation).unwrap_or(0);
                self.refute(by, incarnation, now);
            }
            _ => {}
        }
    }

    /// A third party reported a node: it is contacted and admitted once it responds.
    fn on_reported_node(
        &mut self,
        by: NodeId,
        identity: MemberIdentity,
        member: &v1::MemberState,
        at: Instant,
    ) -> DiscoveryResult {
        let node = identity.node_id;
        if let Some(peer) = self.admission.get(node) {
            if rank(&identity) > rank(&peer.identity) {
                self.discover(by, identity, None, 0, at);
            }
            return self.on_credential(node, &member.credential);
        }
        if self.discovered.get(node).is_some_and(|contact| rank(&contact.identity) >= rank(&identity)) {
            return DiscoveryResult::Accepted;
        }
        if member.credential.is_empty() {
            return DiscoveryResult::NeedsCredential;
        }
        let named = self.verify_credential(node, &member.credential).map_err(Refusal::Credential).and_then(|proof| {
            self.check_candidate(&identity, &proof.verified.spiffe)?;
            Ok(proof)
        });
        match named {
            Ok(proof) => {
                self.discover(by, identity, Some(proof), member.counter_floor, at);
                DiscoveryResult::Accepted
            }
            Err(refusal) => {
                *self.counters.refused.entry(refusal.code()).or_default() += 1;
                self.emit(Event::RejectedRecord { owner: node, reason: refusal.to_string() });
                DiscoveryResult::Refused
            }
        }
    }

    pub(super) fn on_resolved(&mut self, members: Vec<v1::MemberState>, now: Instant) {
        for member in members.into_iter().take(self.admission.limit()) {
            let identity = member.identity.as_ref().and_then(|wire| MemberIdentity::try_from(wire).ok());
            if let Some(identity) = identity.filter(|identity| identity.node_id != self.local.node())
                && let Some(asked) = self.credential_lookups.reporter_of(identity.node_id)
            {
                let is_admitted = self.admission.get(identity.node_id).is_some();
                match member.status() {
                    v1::MemberStatus::Pruned => self.on_reported_departure(asked, identity, true, now),
                    v1::MemberStatus::Left if is_admitted => self.on_reported_departure(asked, identity, false, now),
                    v1::MemberStatus::Down if is_admitted => {}
                    _ => _ = self.on_reported_node(asked, identity, &member, now),
                }
            }
        }
    }

    /// The address at which a member accepts QUIC.
    #[must_use]
    pub fn quic_address(&self, node: NodeId) -> Option<SocketAddr> {
        self.admission.get(node).map(|peer| peer.identity.address.quic())
    }
}

fn member_state(peer: &Peer, with_credential: bool) -> v1::MemberState {
    let floor = (peer.window.generation() == peer.identity.generation).then(|| peer.window.highest());
    let credential = if with_credential && peer.state.is_up() { peer.credential.clone() } else { Bytes::new() };
    v1::MemberState {
        identity: Some((&peer.identity).into()),
        incarnation: peer.incarnation.into(),
        status: v1::MemberStatus::from(peer.state).into(),
        credential,
        counter_floor: floor.unwrap_or(0),
    }
}
