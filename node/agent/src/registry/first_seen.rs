//! The first-seen home of one service: the data sets that get its calls while no document declares a home
//! (decision 97).
//!
//! Each instance announces the *epoch* of the home that its node knows, and whether it is a member. A higher epoch replaces
//! the members, and within an epoch members are only added. So all nodes converge, whatever they have missed.

use std::cmp::{Ordering, Reverse};
use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};
use starling_proto::mesh::v1;
use starling_proto::{DataSet, Endpoint, Hold, Home, NodeId, Place, Protocol, ServiceName};

/// Beyond this number, the members that do not run are forgotten. Only replicas on hosts with ever new names reach it.
const MAX_MEMBERS: usize = 5_000;
/// The generation of a declared home is its revision times this factor, which leaves room for the changes in between.
const GENERATIONS_PER_REVISION: u64 = 1 << 24;
/// The founding time of a home whose members were not seen to start. Two nodes that found such a home keep the members of
/// both.
pub(super) const ALWAYS: Option<u64> = Some(0);

/// Orders the values of a home: the highest generation wins, and then the earliest founding.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Epoch {
    generation: u64,
    /// Unix time of the founding. `None` while the service has no home.
    pub(super) since_ms: Option<u64>,
}

impl Epoch {
    pub(super) fn of(endpoint: &Endpoint) -> Self {
        let record = endpoint.home;
        Self { generation: record.generation, since_ms: record.since_ms }
    }

    /// Whether no home has replaced or ended the one of `earlier`.
    pub(super) const fn continues(self, earlier: Self) -> bool {
        self.generation == earlier.generation
    }

    /// Whether both have the same members. The instances that served before an upgrade from 0.4.0 or earlier are members of
    /// the home that the upgrade founds.
    fn shares_members_with(self, other: Self) -> bool {
        self.generation == other.generation && self.since_ms.or(ALWAYS) == other.since_ms.or(ALWAYS)
    }
}

impl Ord for Epoch {
    fn cmp(&self, other: &Self) -> Ordering {
        let rank = |epoch: &Self| (epoch.generation, epoch.since_ms.map(Reverse));
        rank(self).cmp(&rank(other))
    }
}

impl PartialOrd for Epoch {
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

/// A node's knowledge of a first-seen home. Nodes store and exchange it as JSON.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct FirstSeen {
    /// While the service has no home: the data that served before an upgrade from 0.4.0 or earlier.
    #[serde(rename = "established")]
    pub(super) members: BTreeMap<DataSet, Member>,
    /// The data of the instances that are known to be outside the home.
    pub(super) held: BTreeSet<DataSet>,
    pub(super) epoch: Epoch,
    /// This node has founded the home, or has the members from a node that knows them. Otherwise it has seen only those
    /// that announce themselves.
    pub(super) knows_members: bool,
    /// The service has had TCP connections that were not HTTP.
    pub(super) has_connections: bool,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
#[allow(clippy::struct_excessive_bools, reason = "independent facts")]
pub(super) struct Member {
    /// The node on which the data was seen last. Empty for pods, which move too often.
    pub(super) node: String,
    /// The key of that node. An ephemeral host that is replaced keeps its name, but not its key.
    #[serde(skip_serializing_if = "Option::is_none")]
    node_id: Option<String>,
    pub(super) has_storage: bool,
    /// Its default port has the protocol `tcp`.
    is_tcp: bool,
    /// An instance has announced itself as this member, so its node reports a removal. False for a member that stems from a
    /// declaration, or from stored data of 0.4.0.
    #[serde(rename = "knows_homes")]
    is_announced: bool,
    /// The last configured or registered instance of its node was removed.
    is_removed: bool,
    /// All such instances were removed while one with storage was held, so the home stays.
    is_kept: bool,
}

/// An instance on this node.
#[derive(Debug, Clone)]
#[allow(clippy::struct_excessive_bools, reason = "independent facts")]
pub(super) struct Local {
    pub(super) data: DataSet,
    pub(super) has_storage: bool,
    /// The protocol of its default port.
    pub(super) protocol: Protocol,
    /// It has a `tcp` or `detect` port.
    pub(super) may_be_database: bool,
    /// It is replicated, has a strict health check, or is an egress. So it is never held.
    pub(super) is_exempt: bool,
    /// It has served until now.
    pub(super) was_serving: bool,
    /// It served before the upgrade that this start completes.
    pub(super) is_inherited: bool,
}

/// The instances of one service, without imports.
#[derive(Clone, Copy)]
pub(super) struct Offers<'o> {
    pub(super) node: &'o str,
    pub(super) node_id: NodeId,
    pub(super) local: &'o [Local],
    /// Those of other nodes, including the ones that are away because their agents restart.
    pub(super) others: &'o [&'o Endpoint],
}

impl Offers<'_> {
    fn serving_elsewhere(&self) -> impl Iterator<Item = &Endpoint> {
        self.others.iter().copied().filter(|endpoint| !endpoint.is_outside_home())
    }

    fn has_instance_in(&self, home: &FirstSeen) -> bool {
        self.local.iter().any(|local| home.contains(&local.data))
            || self.others.iter().any(|endpoint| home.contains(&endpoint.data_set()))
    }
}

impl FirstSeen {
    /// Whether the service has a home.
    pub(super) const fn exists(&self) -> bool {
        self.epoch.since_ms.is_some()
    }

    /// Whether another home has replaced the one of that epoch. A founding in the same generation is no move.
    pub(super) const fn has_moved_since(&self, epoch: Epoch) -> bool {
        epoch.since_ms.is_some() && self.exists() && self.epoch.generation > epoch.generation
    }

    pub(super) fn contains(&self, data: &DataSet) -> bool {
        self.members.contains_key(data) || (data.is_of_pods() && self.members.keys().any(|member| member.matches(data)))
    }

    pub(super) fn has_held(&self, data: &DataSet) -> bool {
        self.held.iter().any(|held| held.matches(data))
    }

    /// The hold of an instance outside the home.
    pub(super) fn hold(&self, local: &Local) -> Hold {
        let is_volume =
            |(data, member): (&DataSet, &Member)| member.has_storage && member.is_announced && !data.is_of_programs();
        if (local.has_storage && !local.data.is_of_programs()) || self.members.iter().any(is_volume) {
            return Hold::Service;
        }

        if !local.may_be_database {
            return Hold::None;
        }
        if self.takes_requests(local.protocol) { Hold::Connections } else { Hold::Service }
    }

    /// Whether a default port with this protocol is meant for HTTP.
    ///
    /// A member that declares `tcp` may be a store that speaks HTTP, so a newcomer's `detect` does not open it to requests.
    pub(super) fn takes_requests(&self, protocol: Protocol) -> bool {
        protocol.may_be_http() && !self.members.values().any(|member| member.is_tcp)
    }

    /// The places of the members.
    pub(super) fn places(&self, service: &ServiceName) -> BTreeSet<Place> {
        self.members.iter().map(|(data, member)| data.place(service, &member.node)).collect()
    }

    /// The fields of a local instance's record that describe this home.
    pub(super) fn record(&self, data: &DataSet) -> v1::HomeRecord {
        v1::HomeRecord {
            generation: self.epoch.generation,
            since_ms: self.epoch.since_ms,
            is_member: self.exists() && self.contains(data),
            knows_members: self.knows_members,
            has_connections: self.has_connections,
            ..v1::HomeRecord::default()
        }
    }

    /// Adds the knowledge of another node.
    pub(super) fn merge(&mut self, other: Self) {
        self.advance(other.epoch);
        self.has_connections |= other.has_connections;
        if !self.epoch.shares_members_with(other.epoch) {
            return;
        }

        self.knows_members |= other.knows_members && other.epoch == self.epoch;
        for (data, member) in other.members.into_iter().take(MAX_MEMBERS) {
            // The stored data of 0.4.0 may differ between nodes, and may list a held instance as a member.
            let is_disputed = self.epoch.since_ms == ALWAYS && self.has_held(&data);
            if !is_disputed {
                let Member { is_removed, is_kept, .. } = member;
                let known = self.members.entry(data).or_insert(member);
                known.is_removed |= is_removed;
                known.is_kept |= is_kept;
            }
        }
    }

    fn advance(&mut self, epoch: Epoch) {
        if epoch <= self.epoch {
            return;
        }

        if !self.epoch.shares_members_with(epoch) {
            self.members.clear();
            self.held.clear();
        }
        self.epoch = epoch;
        self.knows_members = false;
    }

    /// Begins the next generation, without members.
    fn replace(&mut self, since_ms: Option<u64>) {
        self.advance(Epoch { generation: self.epoch.generation.saturating_add(1), since_ms });
        self.knows_members = true;
    }

    /// Notes that instances with this data are outside the home.
    pub(super) fn on_held(&mut self, data: DataSet) {
        self.members.remove(&data);
        if self.held.len() < MAX_MEMBERS {
            self.held.insert(data);
        }
    }

    /// Whether the node of this instance can name all members.
    pub(super) fn is_known_at(&self, endpoint: &Endpoint) -> bool {
        endpoint.home.knows_members && Epoch::of(endpoint) == self.epoch
    }

    /// Learns from the instances of other nodes.
    pub(super) fn observe(&mut self, offers: Offers<'_>) {
        for endpoint in offers.others {
            self.advance(Epoch::of(endpoint));
            self.has_connections |= endpoint.home.has_connections;
        }

        for endpoint in offers.others {
            let record = endpoint.home;

            if !self.exists() && !endpoint.has_storage() {
                // Stored data of 0.4.0 also lists instances that need no home.
                self.members.remove(&endpoint.data_set());
            } else if self.epoch.since_ms == ALWAYS
                && self.is_known_at(endpoint)
                && endpoint.is_outside_home()
                && !record.is_member
            {
                // The member may stem from the stored data of a 0.4.0 node that did not recognize this hold.
                self.on_held(endpoint.data_set());
            }
        }

        if self.members.len() >= MAX_MEMBERS {
            self.members.retain(|data, _| offers.local.iter().any(|local| local.data == *data));
        }

        let epoch = self.epoch;
        let is_member = |endpoint: &&Endpoint| endpoint.home.is_member && Epoch::of(endpoint) == epoch;
        for endpoint in offers.serving_elsewhere().filter(is_member) {
            self.add_endpoint(endpoint);
        }
    }

    /// Copies a declared home, so that deleting its document revives no old copy. All nodes derive the same epoch from the
    /// document's revision.
    pub(super) fn declare(&mut self, service: &ServiceName, home: &Home, revision: u64) {
        self.members.clear();
        self.held.clear();
        if let Home::Places(places) = home {
            for place in places {
                let node = if let Place::Host(node) = place { node.as_str() } else { "" };
                let member = Member { has_storage: true, ..Member::default() };
                if !node.is_empty() {
                    self.add(DataSet::of_programs(node), node, member.clone());
                }
                self.add(DataSet::in_place(place, service), node, member);
            }
        }

        let since_ms = if self.members.is_empty() { None } else { ALWAYS };
        self.epoch = Epoch { generation: revision.saturating_mul(GENERATIONS_PER_REVISION), since_ms };
        self.knows_members = true;
    }

    /// Updates the members that run on this node, and adds those that have served before its upgrade.
    pub(super) fn add_own(&mut self, offers: Offers<'_>) {
        for local in offers.local {
            if !self.exists() && !local.has_storage {
                self.members.remove(&local.data);
            } else if self.contains(&local.data) || local.is_inherited {
                self.add_local(local, offers);
            }
        }
    }

    /// Removes the members whose data was on an earlier host with this node's name.
    pub(super) fn remove_predecessor(&mut self, offers: Offers<'_>) {
        let own_id = offers.node_id.to_string();

        for local in offers.local.iter().filter(|local| !local.is_exempt) {
            let member = self.members.get(&local.data).filter(|member| member.has_storage);
            if member.and_then(|member| member.node_id.as_ref()).is_some_and(|id| *id != own_id) {
                tracing::debug!(data = local.data.as_str(), "the home was on an earlier host with this name");
                self.on_held(local.data.clone());
            }
        }
    }

    /// Whether the service gets a home for this instance, once this node has asked the other members.
    pub(super) fn needs_home(&self, local: &Local) -> bool {
        let is_newcomer = !local.was_serving && !self.contains(&local.data);
        local.has_storage || (is_newcomer && self.members.values().any(|member| member.has_storage))
    }

    /// Founds the home, or adds the exempt instances to it. Call it only once this node has asked the other members.
    pub(super) fn decide(&mut self, offers: Offers<'_>, now_ms: u64) {
        if !self.exists()
            && let Some(founder) = offers.local.iter().find(|local| self.needs_home(local))
        {
            self.found(founder, offers, now_ms);
        }
        if !self.exists() {
            return;
        }

        for local in offers.local.iter().filter(|local| local.is_exempt) {
            if !offers.has_instance_in(self) {
                self.replace(Some(now_ms));
            }
            self.add_local(local, offers);
        }
    }

    fn found(&mut self, founder: &Local, offers: Offers<'_>, now_ms: u64) {
        self.epoch.since_ms = if self.members.is_empty() { Some(now_ms) } else { ALWAYS };
        self.knows_members = true;

        for endpoint in
            offers.serving_elsewhere().filter(|endpoint| !endpoint.is_draining() || endpoint.is_restarting())
        {
            self.add_endpoint(endpoint);
        }
        for local in offers.local.iter().filter(|local| local.was_serving || local.is_exempt) {
            self.add_local(local, offers);
        }
        if self.members.is_empty() {
            self.add_local(founder, offers);
        }
    }

    /// Whether the home consists of configured or registered instances that are all missing, so that it may end.
    pub(super) fn may_end(&self, offers: Offers<'_>) -> bool {
        let keeps_home =
            |(data, member): (&DataSet, &Member)| member.is_kept || (member.has_storage && !data.is_of_programs());
        let mut programs = self.members.keys().filter(|data| data.is_of_programs()).peekable();
        if programs.peek().is_none() || self.members.iter().any(keeps_home) {
            return false;
        }

        let is_offered = |data: &DataSet| {
            offers.local.iter().any(|local| local.data == *data)
                || offers.others.iter().any(|endpoint| endpoint.data_set() == *data)
        };
        !programs.any(is_offered)
    }

    /// The nodes whose configured or registered instances are not known to be removed. The flag tells whether that node
    /// reports a removal itself.
    pub(super) fn unremoved_programs(&self) -> impl Iterator<Item = (&str, bool)> {
        let programs = self.members.iter().filter(|(data, member)| data.is_of_programs() && !member.is_removed);
        programs.map(|(_, member)| (member.node.as_str(), member.is_announced))
    }

    /// Notes that this node has no configured or registered instance any more.
    pub(super) fn on_removed(&mut self, node: &str) {
        self.members.entry(DataSet::of_programs(node)).and_modify(|member| member.is_removed = true);
    }

    /// Ends the home after the removal of its last configured instance, unless that would release an instance with storage.
    pub(super) fn end(&mut self, offers: Offers<'_>) {
        let holds_storage = offers.local.iter().any(|local| local.has_storage)
            || offers.others.iter().any(|endpoint| endpoint.is_outside_home() && endpoint.has_storage());

        if holds_storage {
            self.members.values_mut().for_each(|member| member.is_kept = true);
        } else if self.exists() {
            self.replace(None);
        } else {
            self.members.retain(|data, _| !data.is_of_programs());
        }
    }

    fn add_endpoint(&mut self, endpoint: &Endpoint) {
        let member = Member {
            node_id: Some(endpoint.key.node.to_string()),
            has_storage: endpoint.has_storage(),
            is_tcp: endpoint.protocol == Protocol::Tcp,
            is_announced: true,
            ..Member::default()
        };
        self.add(endpoint.data_set(), endpoint.spiffe.node(), member);
    }

    fn add_local(&mut self, local: &Local, offers: Offers<'_>) {
        let member = Member {
            node_id: Some(offers.node_id.to_string()),
            has_storage: local.has_storage,
            is_tcp: local.protocol == Protocol::Tcp,
            is_announced: true,
            ..Member::default()
        };
        self.add(local.data.clone(), offers.node, member);
    }

    fn add(&mut self, data: DataSet, node: &str, mut member: Member) {
        // A pod of an unknown cluster must not admit the pods of all clusters to a home that names one.
        if !self.members.contains_key(&data) && self.contains(&data) {
            return;
        }

        if data.is_of_pods() {
            member.node_id = None;
        } else {
            node.clone_into(&mut member.node);
        }
        if !self.held.remove(&data) && data.is_of_pods() {
            self.held.retain(|held| !held.matches(&data));
        }
        self.members.insert(data, member);
    }
}
