//! The members that this node knew before its start, with their stored catalog records.

use std::collections::BTreeMap;
use std::net::SocketAddr;

use starling_gossip::catalog::{Records, RecordsByOwner};
use starling_gossip::{Snapshot, SnapshotMember, State, View};
use starling_proto::mesh::v1::{MemberState, MemberStatus};
use starling_proto::{MemberIdentity, NodeId};

/// Members of the last run that were not seen since the start. Their addresses are still dialed, and they and their
/// catalog values are still kept on disk.
#[derive(Debug, Default)]
pub(super) struct PreviousMembers {
    members: BTreeMap<NodeId, SnapshotMember>,
    records: RecordsByOwner,
}

impl PreviousMembers {
    pub(super) fn new(members: Vec<SnapshotMember>, mut records: RecordsByOwner, this: NodeId) -> Self {
        let others = members.into_iter().filter(|member| member.id != this);
        records.remove(&this);
        Self { members: others.map(|member| (member.id, member)).collect(), records }
    }

    pub(super) fn ids(&self) -> impl Iterator<Item = NodeId> {
        self.members.keys().copied()
    }

    pub(super) fn addresses(&self) -> impl Iterator<Item = SocketAddr> {
        self.members.values().map(|member| member.address.quic())
    }

    /// Members that have neither returned nor been replaced by another node with their name.
    pub(super) fn missing<'a>(&'a self, view: &'a View) -> impl Iterator<Item = &'a SnapshotMember> {
        self.members.values().filter(|member| !view.members.contains_key(&member.id) && !is_gone(member, view))
    }

    /// Members that have left or been replaced according to the view.
    pub(super) fn gone(&self, view: &View) -> Vec<NodeId> {
        self.members.values().filter(|member| is_gone(member, view)).map(|member| member.id).collect()
    }

    /// Members that have left or been pruned according to another member.
    pub(super) fn reported_gone(&self, states: &[MemberState]) -> Vec<NodeId> {
        let gone = states.iter().filter(|state| matches!(state.status(), MemberStatus::Left | MemberStatus::Pruned));
        gone.filter_map(|state| MemberIdentity::try_from(state.identity.as_ref()?).ok())
            .filter(|gone| self.members.get(&gone.node_id).is_some_and(|known| known.generation <= gone.generation))
            .map(|gone| gone.node_id)
            .collect()
    }

    pub(super) fn forget(&mut self, node: NodeId) {
        self.members.remove(&node);
        self.records.remove(&node);
    }

    /// Adds these members to a snapshot, and forgets the members that the engine knows.
    pub(super) fn add_to(&mut self, mut snapshot: Snapshot) -> Snapshot {
        for member in &snapshot.members {
            self.members.remove(&member.id);
        }
        snapshot.members.extend(self.members.values().cloned());
        snapshot
    }

    /// Removes and returns the records of one member that is up again. Records from before its restart are left out, because
    /// a restarted member registers its services again.
    pub(super) fn take_records(&mut self, view: &View) -> Option<(NodeId, Records)> {
        let member =
            self.records.keys().find_map(|owner| view.members.get(owner).filter(|member| member.state.is_up()))?;
        let records = self.records.remove(&member.id)?;

        let current = records.iter().filter(|record| record.value().generation == member.generation.0);
        Some((member.id, current.cloned().collect()))
    }

    /// Whether the records of a member are still waiting for its return.
    pub(super) fn has_records(&self, node: NodeId) -> bool {
        self.records.contains_key(&node)
    }

    /// The records to write: those of the catalog, and those of members not seen yet where the catalog has none.
    pub(super) fn merge_records(&self, known: RecordsByOwner) -> RecordsByOwner {
        let mut all = self.records.clone();
        for (owner, records) in known {
            let merged = all.get(&owner).map(|previous| previous.iter().chain(records.iter()).cloned().collect());
            all.insert(owner, merged.unwrap_or(records));
        }
        all
    }

    pub(super) fn clear(&mut self) {
        self.members.clear();
        self.records.clear();
    }
}

fn is_gone(member: &SnapshotMember, view: &View) -> bool {
    match view.members.get(&member.id) {
        Some(known) => known.state == State::Left,
        None => view.members.values().any(|other| other.name == member.name && other.state.is_up()),
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;
    use std::time::Instant;

    use starling_gossip::Member;
    use starling_proto::mesh::v1::{LoadSummary, SignedValue};
    use starling_proto::{Generation, NodeAddress};

    use super::*;
    use crate::data_dir::by_owner;

    fn member(n: u8) -> SnapshotMember {
        let address = NodeAddress { ip: [10, 0, 0, n].into(), gossip_port: 1, quic_port: 2 };
        SnapshotMember { id: NodeId::from_bytes([n; 16]), name: "a".into(), address, generation: Generation(1) }
    }

    #[test]
    fn previous_members_are_kept_until_the_engine_knows_them() {
        let this = member(9).id;
        let mut previous_members = PreviousMembers::new(vec![member(1), member(2), member(9)], by_owner(&[]), this);
        assert_eq!(previous_members.addresses().count(), 2);
        let snapshot = |members| Snapshot { members, ..Snapshot::default() };
        assert_eq!(previous_members.add_to(snapshot(vec![])).members, [member(1), member(2)]);
        assert_eq!(previous_members.add_to(snapshot(vec![member(2)])).members, [member(2), member(1)]);
        assert_eq!(previous_members.add_to(snapshot(vec![])).members, [member(1)]);
        previous_members.clear();
        assert_eq!(previous_members.add_to(snapshot(vec![])).members, []);
    }

    #[test]
    fn values_are_restored_when_their_owner_is_up_with_the_same_generation() {
        let value = |n, generation, key: &str| SignedValue {
            owner: member(n).id.to_bytes(),
            generation,
            key: key.to_owned(),
            ..SignedValue::default()
        };
        let values = vec![value(1, 7, "a"), value(1, 6, "b"), value(2, 7, "a"), value(3, 7, "a"), value(9, 7, "own")];
        let mut previous_members = PreviousMembers::new(vec![], by_owner(&values), member(9).id);
        let member_with = |n: u8, state, generation| {
            let SnapshotMember { id, name, address, .. } = member(n);
            let spiffe = "spiffe://demo.example/node/a".parse().unwrap();
            let member = Member {
                id,
                name,
                spiffe,
                address,
                state,
                generation: Generation(generation),
                incarnation: 0,
                since: Instant::now(),
                zone: "".into(),
                version: String::new(),
                load: LoadSummary::default(),
                protocol_version: 0,
                flapping: false,
                documents: None,
                certificate: None,
            };
            (id, member)
        };
        let members =
            [member_with(1, State::Alive, 7), member_with(2, State::Down, 7), member_with(3, State::Alive, 8)].into();
        let view = View {
            version: 1,
            this: member(9).id,
            members,
            services: Arc::default(),
            pods: Arc::default(),
            is_loading: false,
            size_factor: 1,
            outdated: std::collections::BTreeMap::new(),
        };
        assert_eq!(previous_members.take_records(&view), by_owner(&[value(1, 7, "a")]).pop_first());
        assert_eq!(previous_members.take_records(&view), Some((member(3).id, Records::default())));
        assert_eq!(previous_members.take_records(&view), None);

        assert_eq!(previous_members.merge_records(by_owner(&[])), by_owner(&[value(2, 7, "a")]));
        let known = by_owner(&[value(1, 7, "a"), value(2, 8, "a"), value(2, 8, "b")]);
        assert_eq!(previous_members.merge_records(known.clone()), known, "what was heard since counts");
    }
}
