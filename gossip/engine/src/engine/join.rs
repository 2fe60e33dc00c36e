//! Joins: the exchange of states over QUIC, and the admission of a node that has proven its identity.
//!
//! A full state lists all members, with as many credentials and records as fit. A partial state covers only the sender
//! and the receiver. `counter_floor` is a node's highest known packet counter, at which the replay window starts.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use bytes::Bytes;
use foca::State as SwimState;
use prost::Message;
use starling_proto::mesh::v1;
use starling_proto::{Generation, MemberIdentity, NodeId, SpiffeId, release};

use super::{Engine, identity_of};
use crate::admission::{Peer, Proof, rank};
use crate::catalog::{self, MAX_KEYS, NODE_KEY};
use crate::departures::Pruned;
use crate::envelope::VERSION;
use crate::keyring::exchange;
use crate::outdated::OutdatedNode;
use crate::{ConnectedPeer, Event, Output, Refusal, Violation, failure_detector};

/// Maximum size of the records in a join state, in bytes. The receiver reads at most 8 MiB in all, and later requests
/// whatever did not fit.
const MAX_STATE_RECORDS: usize = 160 << 10;
/// Maximum number of records of a state that are verified at once, which takes about 20 ms. The records of the
/// remaining owners are pulled later.
const MAX_MERGED_RECORDS: usize = 400;
/// Maximum size of the credentials in a join state, in bytes. One credential usually takes 1 KiB, and at most 16 KiB.
const MAX_STATE_CREDENTIALS: usize = 1 << 20;
/// Credentials in one response to `mesh.v1.Resolve`, in bytes.
const MAX_RESOLVED: usize = 4 << 20;
/// A member receives the credentials of all others for this long after it joined.
const SEND_CREDENTIALS_FOR: Duration = Duration::from_secs(10);
/// After this many refused records, the rest of a state is ignored. Each refusal costs a signature check, and honest
/// peers cause hardly any.
const MAX_REFUSED_RECORDS: usize = 256;

impl Engine {
    /// Whether a join with a member exchanges partial states. Joins through seeds always exchange full ones.
    pub const fn joins_with_partial_state(&self) -> bool {
        self.cx.is_large() && !self.first_state.is_awaited()
    }

    /// The full state for a join. `receiver` is the peer, if it is known. The driver sets `clock`.
    #[must_use]
    pub fn join_state(&self, receiver: Option<NodeId>) -> v1::JoinState {
        self.state_for(receiver, false)
    }

    /// Like [`Self::join_state`]. A partial state has only the entries and records of this node and the receiver. A
    /// partial request gets a partial response.
    #[must_use]
    pub fn state_for(&self, receiver: Option<NodeId>, is_partial: bool) -> v1::JoinState {
        let cx = &self.cx;
        let local = &self.cx.local;
        let known = receiver.and_then(|node| cx.admission.get(node));

        // Only new receivers get credentials, which they need to verify the records of this state. A member that has been
        // up for a while has most credentials, and requests the others.
        let is_new = |peer: &Peer| !peer.state.is_up() || cx.now.duration_since(peer.since) < SEND_CREDENTIALS_FOR;
        let mut room = if known.is_none_or(is_new) { MAX_STATE_CREDENTIALS } else { 0 };

        // The receiver's entry shows it whether it is suspected, counts as down, or has a copy.
        let peers: Vec<&Peer> =
            if is_partial { known.into_iter().collect() } else { cx.admission.iter().map(|(_, peer)| peer).collect() };
        let members = peers.into_iter().map(|peer| {
            let fits = peer.credential.len() <= room;
            room -= if fits { peer.credential.len() } else { 0 };
            member_state(peer, fits)
        });

        let (records, left_out) = self.records_for_state(receiver, is_partial);
        starling_proto::until_protocol!(6, "delete `JoinState.member_limit`, without which 0.5.0 refuses node 501");
        v1::JoinState {
            version: VERSION.into(),
            protocol: release::PROTOCOL,
            identity: Some((&local.identity).into()),
            incarnation: cx.membership.incarnation().into(),
            credential: local.credential.clone(),
            counter_floor: local.counter,
            remembered_generation: known.map_or(0, |peer| peer.identity.generation.0),
            key_epochs: local.keyring.epochs().collect(),
            key_prints: local.keyring.held().iter().map(|key| key.fingerprint).collect(),
            members: members.collect(),
            records,
            left_out,
            is_partial,
            clock: 0,
            member_limit: u32::try_from(cx.admission.limit()).unwrap_or(u32::MAX),
            keyring: Some(local.keyring.state()),
        }
    }

    /// The records for a join state, and the ids of the owners that were left out.
    ///
    /// The records of one owner are included completely or not at all. Those of the `receiver` come first, because they
    /// prove to the receiver which generation it had.
    fn records_for_state(&self, receiver: Option<NodeId>, is_partial: bool) -> (Vec<v1::SignedValue>, Vec<Bytes>) {
        let cx = &self.cx;
        let admitted = |owner: &NodeId| cx.admission.get(*owner).is_some();
        let others = cx.catalog.owners().filter(|owner| !is_partial && admitted(owner) && Some(*owner) != receiver);

        let mut room = MAX_STATE_RECORDS;
        let mut records = Vec::new();
        let mut left_out: BTreeSet<_> = if is_partial { BTreeSet::new() } else { self.load.missing().collect() };
        for owner in receiver.filter(admitted).into_iter().chain([cx.this()]).chain(others) {
            if let Some(rest) = room.checked_sub(cx.catalog.bytes_of(owner)) {
                room = rest;
                records.extend(cx.catalog.values_of(owner));
            } else {
                left_out.insert(owner);
            }
        }
        (records, left_out.iter().map(NodeId::to_bytes).collect())
    }

    /// The response to a `mesh.v1.Resolve`. Nodes that do not fit are requested again.
    #[must_use]
    pub fn resolve(&self, ids: &[NodeId]) -> v1::Resolved {
        let cx = &self.cx;
        let mut room = MAX_RESOLVED;
        let known = ids.iter().take(cx.admission.limit()).filter_map(|id| cx.admission.get(*id));
        let known = known.take_while(|peer| {
            room = room.saturating_sub(peer.credential.len());
            room > 0
        });

        let own = ids.contains(&cx.this()).then(|| v1::MemberState {
            identity: Some((&cx.local.identity).into()),
            incarnation: cx.membership.incarnation().into(),
            status: v1::MemberStatus::Alive.into(),
            credential: cx.local.credential.clone(),
            counter_floor: cx.local.counter,
        });
        let pruned = ids.iter().filter_map(|id| self.departures.pruned_state(*id));
        v1::Resolved { members: known.map(|peer| member_state(peer, true)).chain(own).chain(pruned).collect() }
    }

    pub(super) fn on_resolved(&mut self, members: &[v1::MemberState]) {
        for (identity, member) in listed(members, self.cx.admission.limit()) {
            let cx = &mut self.cx;
            let node = identity.node_id;
            if node == cx.this() {
                continue;
            }
            let Some(asked) = self.certificates.asked_about(node) else { continue };

            // `Some` means that the node is admitted here.
            match (member.status(), cx.admission.get(node)) {
                (v1::MemberStatus::Down, Some(_)) => {}
                (v1::MemberStatus::Left, Some(_)) | (v1::MemberStatus::Pruned, _) => {
                    self.reports.remove(asked, node);
                    let pruned = member.status() == v1::MemberStatus::Pruned;
                    if let Some(Pruned(node)) = self.departures.on_report(cx, asked, &identity, pruned) {
                        self.forget(node);
                    }
                }
                (_, None) if member.credential.is_empty() => self.reports.remove(asked, node),
                _ => self.reports.add(cx, asked, identity, member),
            }
        }
        self.poll_reports();
    }

    pub(super) fn on_joined(&mut self, peer: &ConnectedPeer, state: &v1::JoinState) {
        let (proof, identity, incarnation) = match self.check_join(peer, state) {
            Ok(checked) => checked,
            Err(refusal) => {
                let peer = peer.spiffe.clone();
                let at = identity_of(state.identity.as_ref()).map(|identity| identity.address);
                self.cx.count_refusal(refusal.code());
                self.cx.emit(Event::Refused { peer: peer.clone(), at, refusal: refusal.clone() });
                return self.cx.out.push(Output::Refused { peer, refusal });
            }
        };

        if let Some(owner) = self.owner_of_own_key(state) {
            return self.conflict.on_report(&mut self.cx, owner);
        }

        let node = identity.node_id;
        let before = self.cx.local.identity;
        if let Some(remembered) = self.proven_generation(state) {
            self.on_remembered_generation(remembered, state);
            if self.cx.local.identity != before {
                self.cx.dial(&identity);
            }
        }

        let known = self.cx.admission.get(node);
        if let Some(known) = known.filter(|known| known.identity.generation > identity.generation) {
            if known.state.is_up() && known.identity.address != identity.address {
                let name = known.name();
                let member = known.identity.address;
                self.cx.emit(Event::KeyShared { node, name, member, other: identity.address });
            }
            // The peer has an outdated generation, and is not admitted. The response shows it which generation to start
            // above.
            return;
        }

        let known = known.map(|peer| peer.identity);
        let name = proof.verified.spiffe.node().to_owned();
        self.admit(proof, identity, state.counter_floor);
        if self.cx.admission.get(node).is_some_and(|peer| peer.identity == identity) {
            self.on_identity_proven(known.as_ref(), identity, incarnation);
            self.detector.on_reached(&mut self.cx, identity, incarnation);
        }
        self.cx.emit(Event::Joined { node, name });
        // The driver serves the further requests of a peer only if the view lists it.
        if self.view().members.get(&node).is_none_or(|member| member.address != identity.address) {
            self.cx.publish.members_now(self.cx.now);
        }

        if state.is_partial {
            self.first_state.on_partial_state(&self.cx);
        } else {
            self.first_state.finish(&mut self.cx);
        }
        exchange::on_join(&mut self.cx, node, state);
        self.merge_members(&identity, &state.members);
        self.merge_records(node, &state.records);
        if known.is_some_and(|known| known.generation < identity.generation) {
            self.anti_entropy.on_restarted(&self.cx, node, identity.generation);
        }
        for owner in state.left_out.iter().filter_map(|owner| NodeId::try_from(&owner[..]).ok()) {
            self.load.pull(&self.cx, owner, node);
        }
        self.poll_load();
        if self.cx.local.identity != before {
            // The peer accepts a new identity only from this node itself.
            self.cx.announce(identity);
        }
    }

    /// Verifies a join. Returns the peer's credential, identity and incarnation.
    fn check_join(
        &mut self,
        peer: &ConnectedPeer,
        state: &v1::JoinState,
    ) -> Result<(Proof, MemberIdentity, u16), Refusal> {
        let cx = &mut self.cx;
        if !cx.admission.allow_join(peer, cx.now) {
            if let Some(node) = peer.key.or_else(|| cx.admission.with_name(&peer.spiffe).next().map(|(node, _)| node)) {
                cx.report_violation(node, Violation::JoinFlood);
            }
            return Err(Refusal::TooOften);
        }

        if state.version != u32::from(VERSION) {
            return Err(Refusal::Version(state.version));
        }
        let identity = state.identity.as_ref().ok_or_else(|| Refusal::Malformed("no identity".to_owned()))?;
        let identity = MemberIdentity::try_from(identity).map_err(|error| Refusal::Malformed(error.to_string()))?;
        let incarnation = u16::try_from(state.incarnation).map_err(|_| Refusal::Malformed("incarnation".to_owned()))?;
        let proof = self.certificates.verify(cx, identity.node_id, &state.credential).map_err(Refusal::Credential)?;

        if identity.node_id == cx.this() {
            // Of two nodes with one key and different names, the one that started later has the copy.
            let own = &cx.local;
            if proof.verified.spiffe == own.spiffe || !own.identity.is_run_elsewhere(&identity) {
                return Err(Refusal::Ourselves);
            }
            return Err(Refusal::KeyTaken { owner: own.spiffe.clone(), address: own.identity.address.quic() });
        }

        if proof.verified.spiffe != peer.spiffe {
            return Err(Refusal::OtherName { credential: proof.verified.spiffe, connection: peer.spiffe.clone() });
        }

        // The peer must own the credential. A certificate without a gossip key may have been replaced since the
        // connection was made, so in that case a known identity is enough.
        let is_known = || cx.admission.get(identity.node_id).is_some_and(|known| known.identity == identity);
        if !peer.owns(&proof.verified) && (peer.key.is_some() || !is_known()) {
            return Err(Refusal::OtherKey);
        }

        self.check_key(&identity, &peer.spiffe)?;
        let capacity = self.cx.check_capacity(identity.node_id, &peer.spiffe, 0);
        if let Err(Refusal::NameTaken { holder, .. }) = capacity {
            self.departures.on_name_taken(&self.cx, holder, identity);
        }
        capacity?;
        self.check_release(&identity, &peer.spiffe, state)?;
        Ok((proof, identity, incarnation))
    }

    /// Refuses a node whose release is too old.
    fn check_release(
        &mut self,
        identity: &MemberIdentity,
        name: &SpiffeId,
        state: &v1::JoinState,
    ) -> Result<(), Refusal> {
        let own_record = state.records.iter().find(|record| {
            record.key == NODE_KEY && !record.withdrawn && record.owner[..] == identity.node_id.as_bytes()[..]
        });
        let description = own_record.and_then(|record| catalog::read_node_record(record.body.clone()).ok());

        // Without a number in the state, only the node record tells. If that did not fit, it is checked when it arrives.
        starling_proto::until_protocol!(6, "refuse a state without a protocol number");
        if state.protocol == 0 && description.is_none() {
            return Ok(());
        }

        let protocol = description.as_ref().map_or(state.protocol, |record| record.protocol_version);
        let version = description.map_or_default(|record| record.version);
        if release::is_supported(protocol, &version) {
            return Ok(());
        }

        let outdated = OutdatedNode::new(*identity, name.node(), &version);
        let refusal = Refusal::Outdated { version: outdated.version.clone() };

        // A restored backup must not displace the member that was upgraded since.
        if self.cx.admission.get(identity.node_id).is_none_or(|known| known.identity.generation <= identity.generation)
        {
            self.expel(outdated);
        }
        Err(refusal)
    }

    /// Checks that the key does not belong to another node. If it seems to, that owner is pinged: its response proves
    /// that the joining node has a copy.
    pub(super) fn check_key(&mut self, identity: &MemberIdentity, name: &SpiffeId) -> Result<(), Refusal> {
        let cx = &mut self.cx;
        cx.admission.check_key(identity, name, cx.now).inspect_err(|_| {
            if let Some(owner) = cx.admission.get(identity.node_id).map(|peer| peer.identity) {
                self.detector.ping(cx, owner);
                self.detector.ping_by_stream(cx, owner.node_id);
            }
        })
    }

    /// The member that has this node's key under another name, if a peer's state lists one as up. That peer refuses this
    /// node, so this node must not list the peer as a member.
    fn owner_of_own_key(&self, state: &v1::JoinState) -> Option<MemberIdentity> {
        let own = &self.cx.local;
        let (identity, member) =
            listed(&state.members, usize::MAX).find(|(identity, _)| identity.is_run_elsewhere(&own.identity))?;
        if !is_up(member) || member.credential.is_empty() || member.credential == own.credential {
            return None;
        }
        let verified = self.certificates.read(&member.credential)?;
        (verified.node_id == own.identity.node_id && verified.spiffe != own.spiffe).then_some(identity)
    }

    /// The higher generation of this node that a peer remembers, if the state proves it by a record that this node
    /// signed. Without proof, a peer could exhaust the generations.
    fn proven_generation(&self, state: &v1::JoinState) -> Option<Generation> {
        let node = self.cx.this();
        let own = self.cx.local.identity.generation;
        if Generation(state.remembered_generation) <= own {
            return None;
        }

        let signed = |record: &&v1::SignedValue| {
            let encoded = Bytes::from(record.encode_to_vec());
            catalog::open(node, &record.key, &encoded, &self.cx.local.signing_key.public_key()).is_ok()
        };
        let ours = state.records.iter().filter(|record| record.owner[..] == node.as_bytes()[..]);
        let higher = ours.filter(|record| Generation(record.generation) > own).filter(signed);
        higher.map(|record| Generation(record.generation)).max()
    }

    /// Handles a higher generation of this node that the mesh remembers.
    ///
    /// If that generation runs at another address and is up, it stays the member, so that the two do not outbid each
    /// other.
    ///
    /// If it ran at another address and is no longer up, this node replaces it. Otherwise it was an earlier process of
    /// this node, which starts a generation above it.
    fn on_remembered_generation(&mut self, remembered: Generation, state: &v1::JoinState) {
        let own = self.cx.local.identity;
        let entry = listed(&state.members, usize::MAX).find(|(known, _)| known.node_id == own.node_id);
        match entry.filter(|(known, _)| own.is_run_elsewhere(known)) {
            Some((other, member)) if is_up(member) => self.conflict.on_report(&mut self.cx, other),
            Some(_) => {
                if let Some(generation) = self.conflict.reclaim(remembered, self.cx.now) {
                    self.take_generation(generation, false);
                }
            }
            None => self.raise_generation(remembered),
        }
    }

    /// Admits a node with an identity that it proved.
    pub(super) fn admit(&mut self, proof: Proof, identity: MemberIdentity, floor: u64) {
        for evicted in self.cx.admission.admit(proof, identity, floor, self.cx.now) {
            self.forget(evicted);
        }
        let cx = &mut self.cx;
        let node = identity.node_id;
        self.first_state.on_member_admitted(cx.now);
        self.departures.on_admitted(node);
        cx.outdated.remove(node);
        cx.membership.report_again(node);
        self.certificates.check_all_services(cx, node);
        cx.publish.member(node, cx.now);
    }

    /// A node proved an identity that is new here, or (over a connection) that it is alive.
    pub(super) fn on_identity_proven(
        &mut self,
        known: Option<&MemberIdentity>,
        identity: MemberIdentity,
        incarnation: u16,
    ) {
        let cx = &mut self.cx;
        let node = identity.node_id;
        if known != Some(&identity) {
            cx.publish.member(node, cx.now);
            cx.publish.persist(cx.now);
        }

        if known.is_some_and(|known| known.generation < identity.generation)
            && let Some(peer) = cx.admission.get(node)
        {
            self.detector.on_restarted(node);
            cx.emit(Event::MemberRestarted { node, name: peer.name(), generation: identity.generation });
        }

        if self.discovered.get(node).is_some_and(|contact| rank(&contact.identity) <= rank(&identity)) {
            self.discovered.on_reached(node);
        }
        self.records.on_identity(cx, &identity);
        failure_detector::on_signed_incarnation(cx, identity, incarnation);
        cx.apply(identity, incarnation, SwimState::Alive);
    }

    /// Merges the members that a peer lists: reacts to the state reported for this node, and contacts unknown nodes. The
    /// states of other members are ignored, because after a partition they are mostly wrong.
    fn merge_members(&mut self, peer: &MemberIdentity, members: &[v1::MemberState]) {
        let by = peer.node_id;
        let limit = 2 * self.cx.admission.limit();
        self.cx.size_factor.observe(1 + members.iter().filter(|member| is_up(member)).count(), self.cx.now);

        let mut named = Vec::new();
        for (identity, member) in listed(members, limit) {
            if identity == self.cx.local.identity {
                match member.status() {
                    // Only a new identity ends the state `left`.
                    v1::MemberStatus::Left => self.renew(),
                    v1::MemberStatus::Down => self.on_reported_down(by),
                    v1::MemberStatus::Suspect => self.refute(by, u16::try_from(member.incarnation).unwrap_or(0)),
                    _ => {}
                }
            } else if is_up(member) && identity.node_id != by && identity.node_id != self.cx.this() {
                self.load.wait_for(&self.cx, identity.node_id);
                self.reports.add(&self.cx, by, identity, member);
                named.push(identity.node_id);
            }
        }
        self.poll_reports();

        // The credentials of these nodes are not verified yet, so their records in this state are dropped. Pull them
        // later.
        for node in named.into_iter().filter(|node| self.reports.contains(*node)) {
            self.load.pull(&self.cx, node, by);
        }
    }

    fn merge_records(&mut self, from: NodeId, records: &[v1::SignedValue]) {
        let mut refused = 0;
        let mut counts_by_owner: BTreeMap<&[u8], usize> = BTreeMap::new();
        for (index, record) in records.iter().enumerate() {
            if index >= MAX_MERGED_RECORDS {
                if let Ok(owner) = NodeId::try_from(&record.owner[..]) {
                    self.load.pull(&self.cx, owner, from);
                }
                continue;
            }

            let count = counts_by_owner.entry(&record.owner).or_default();
            *count += 1;
            if *count > MAX_KEYS {
                // No owner can have so many records.
                self.cx.counters.records_rejected += 1;
                return self.cx.report_violation(from, Violation::RecordFlood);
            }
            refused += usize::from(!self.merge_record(record));
            if refused > MAX_REFUSED_RECORDS {
                return self.cx.report_violation(from, Violation::RecordFlood);
            }
        }
    }
}

/// The first `limit` members, without any whose identity is invalid.
fn listed(members: &[v1::MemberState], limit: usize) -> impl Iterator<Item = (MemberIdentity, &v1::MemberState)> {
    members.iter().take(limit).filter_map(|member| Some((identity_of(member.identity.as_ref())?, member)))
}

fn is_up(member: &v1::MemberState) -> bool {
    matches!(member.status(), v1::MemberStatus::Alive | v1::MemberStatus::Suspect)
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
