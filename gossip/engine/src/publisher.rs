//! Builds the [`View`] for readers and the [`Snapshot`] for the disk. Only the changed services of changed members
//! are recomputed: in a large mesh something changes all the time.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::sync::Arc;

use starling_proto::{Endpoint, MemberIdentity, NodeId, Pod, PodsByNode, ServiceName, SpiffeId};

use crate::admission::Peer;
use crate::catalog::{Content, Key, Record, RecordsByOwner};
use crate::context::Context;
use crate::failure_detector::FailureDetector;
use crate::service_health::ServiceHealth;
use crate::view::Cause;
use crate::{Certificate, Member, Output, Services, Snapshot, SnapshotMember, State, View};

/// Debug builds compare each view with one that is built from scratch, up to these numbers of records and members.
const MAX_CROSS_CHECKED: usize = 500;
const MAX_CROSS_CHECKED_MEMBERS: usize = 64;

/// The last view, and the connections that keep the endpoints of down members in it.
#[derive(Debug)]
pub(crate) struct Publisher {
    view: Arc<View>,
    /// Nodes with a live QUIC connection.
    links: BTreeSet<NodeId>,
    /// Members whose endpoints the last view avoids.
    flapping: BTreeSet<NodeId>,
    /// The records from which the last view was built.
    records: RecordsByOwner,
}

/// For each changed member, the services whose endpoints are recomputed.
type Changes = BTreeMap<NodeId, Scope>;

/// The services of one member whose endpoints are recomputed.
#[derive(Debug)]
enum Scope {
    All,
    /// Only these services, each with the key prefix of its records: the key without the instance number.
    Services(BTreeMap<ServiceName, String>),
}

impl Scope {
    fn of<'r>(records: impl Iterator<Item = &'r Record>) -> Self {
        let service = |record: &Record| {
            let Ok(Key::Service { service, .. }) = Key::parse(record.key()) else { return None };
            Some((service, record.key().trim_end_matches(char::is_numeric).to_owned()))
        };
        Self::Services(records.filter_map(service).collect())
    }

    fn has_service(&self, service: &ServiceName) -> bool {
        match self {
            Self::All => true,
            Self::Services(services) => services.contains_key(service),
        }
    }

    fn has_record(&self, record: &Record) -> bool {
        match self {
            Self::All => true,
            Self::Services(services) => services.values().any(|prefix| record.key().starts_with(prefix)),
        }
    }
}

/// The current endpoints and pods of some members.
#[derive(Default)]
struct Offers {
    endpoints: BTreeMap<ServiceName, Vec<Endpoint>>,
    /// Has an entry for each of the members.
    pods: PodsByNode,
}

impl Publisher {
    pub(crate) fn new(this: NodeId) -> Self {
        let view = View {
            version: 0,
            this,
            members: BTreeMap::new(),
            outdated: BTreeMap::new(),
            services: Arc::default(),
            pods: Arc::default(),
            is_loading: false,
            size_factor: 1,
        };
        Self { view: Arc::new(view), links: BTreeSet::new(), flapping: BTreeSet::new(), records: RecordsByOwner::new() }
    }

    pub(crate) const fn view(&self) -> &Arc<View> {
        &self.view
    }

    /// Records whether a node has a live connection. True if that changed.
    pub(crate) fn set_link(&mut self, cx: &mut Context, node: NodeId, up: bool) -> bool {
        let changed = if up { self.links.insert(node) } else { self.links.remove(&node) };
        if changed && cx.admission.get(node).is_some_and(|peer| peer.state == State::Down) {
            cx.publish.endpoints(node);
        }
        changed
    }

    /// Publishes a view if one is due and anything changed. `is_loading`: records or members of a join are still missing.
    pub(crate) fn publish(
        &mut self,
        cx: &mut Context,
        health: &mut ServiceHealth,
        detector: &FailureDetector,
        is_loading: bool,
    ) {
        if !cx.publish.take_view(cx.now) {
            return;
        }

        let mut services = Arc::clone(&self.view.services);
        let mut pods = Arc::clone(&self.view.pods);
        if let Some(mut changed) = cx.publish.take_changed(cx.now) {
            health.prune(&cx.catalog);

            // The health of a flapping member's endpoints depends on the other endpoints, so always recompute such
            // members.
            let flapping = detector.flapping(cx).collect();
            changed.extend(self.flapping.union(&flapping).map(|node| (*node, Cause::Other)));
            self.flapping = flapping;

            let changes =
                changed.into_iter().map(|(owner, cause)| (owner, self.take_scope(cx, owner, cause))).collect();
            let offers = self.offers(cx, health, &changes);
            services = self.services(offers.endpoints, &changes);
            pods = self.pods(offers.pods, &changes);

            let endpoints: usize = services.values().map(|endpoints| endpoints.len()).sum();
            cx.publish.on_services(endpoints.max(self.view.members.len()), cx.recent_stalls(), cx.now);
        }
        debug_assert!(
            cx.publish.has_changed()
                || cx.catalog.sizes().0 > MAX_CROSS_CHECKED
                || self.view.members.len() > MAX_CROSS_CHECKED_MEMBERS
                || self.rebuild(cx, health) == (Arc::clone(&services), Arc::clone(&pods)),
            "endpoints of a member changed that was not marked as changed"
        );

        let others = cx.admission.iter().map(|(node, peer)| (node, member(cx, peer, detector.is_flapping(cx, node))));
        let mut members: BTreeMap<NodeId, Member> = others.collect();
        members.insert(cx.this(), self.own_member(cx));
        cx.publish.on_members(members.len(), cx.now);

        // Loading ends with the view that has the last endpoints.
        let is_loading = is_loading || (self.view.is_loading && cx.publish.has_changed());
        let size_factor = cx.size_factor.get();
        let outdated = cx.outdated.by_id();

        // The `Arc` is the same unless a service changed: comparing thousands of endpoints would be slow.
        if members != self.view.members
            || outdated != self.view.outdated
            || is_loading != self.view.is_loading
            || size_factor != self.view.size_factor
            || !Arc::ptr_eq(&services, &self.view.services)
            || !Arc::ptr_eq(&pods, &self.view.pods)
        {
            let version = self.view.version + 1;
            self.view =
                Arc::new(View { version, this: cx.this(), members, outdated, services, pods, is_loading, size_factor });
            cx.out.push(Output::View(self.view.clone()));
        }
    }

    /// Returns the services of a member to recompute, by comparing its records with those of the last view. Keeps the
    /// current records for the next comparison.
    fn take_scope(&mut self, cx: &Context, owner: NodeId, cause: Cause) -> Scope {
        let before = self.records.remove(&owner);
        let Some(current) = cx.catalog.records_of(owner) else { return Scope::All };

        // The records of the previous generation are in use too, but are not compared, so recompute everything.
        if cx.catalog.has_previous(owner) {
            return Scope::All;
        }
        self.records.insert(owner, current.clone());

        match before {
            Some(before) if cause == Cause::Records => {
                Scope::of(current.difference(&before).chain(before.difference(current)))
            }
            _ => Scope::All,
        }
    }

    /// The services and pods, built from the records of all owners.
    fn rebuild(&self, cx: &Context, health: &ServiceHealth) -> (Arc<Services>, Arc<PodsByNode>) {
        let shown = self.view.services.values().flat_map(|endpoints| endpoints.iter());
        let members = cx.admission.iter().map(|(node, _)| node).chain([cx.this()]);
        let owners = members.chain(shown.map(|endpoint| endpoint.key.node)).chain(self.view.pods.keys().copied());
        let changes = owners.map(|owner| (owner, Scope::All)).collect();

        let offers = self.offers(cx, health, &changes);
        (self.services(offers.endpoints, &changes), self.pods(offers.pods, &changes))
    }

    fn offers(&self, cx: &Context, health: &ServiceHealth, changes: &Changes) -> Offers {
        let mut offers = Offers::default();
        for (&owner, scope) in changes {
            let pods = offers.pods.entry(owner).or_default();
            let Some((spiffe, address)) = self.visible(cx, owner) else { continue };

            for content in cx.catalog.offered_by(owner).filter(|record| scope.has_record(record)).map(Record::content) {
                let is_instance = matches!(content, Content::Service(_));
                let (Content::Service(mut entry) | Content::Pod(mut entry)) = content else { continue };
                if cx.admission.get(owner).is_some_and(|peer| !peer.verified.may_run(&entry.service)) {
                    continue;
                }

                let published = self.view.services.get(&entry.service).and_then(|endpoints| endpoints.first());
                if let Some(other) = published.or_else(|| offers.endpoints.get(&entry.service)?.first()) {
                    entry.share_with(other);
                }

                let endpoint = entry.endpoint(owner, spiffe, address);
                pods.extend(entry.pod(&endpoint).map(Arc::<Pod>::new));
                if is_instance {
                    offers.endpoints.entry(entry.service).or_default().push(health.apply(endpoint));
                }
            }
        }
        offers
    }

    /// The name and QUIC address of a member whose endpoints belong in the view. The endpoints of a down member stay while
    /// a live connection to it exists, unless it left or its certificate expired.
    fn visible<'c>(&self, cx: &'c Context, owner: NodeId) -> Option<(&'c SpiffeId, SocketAddr)> {
        if owner == cx.this() {
            return Some((&cx.local.spiffe, cx.local.identity.address.quic()));
        }

        let peer = cx.admission.get(owner)?;
        let is_linked = self.links.contains(&owner) && !cx.has_expired(&peer.verified);
        let is_visible = peer.state.is_up() || (peer.state == State::Down && is_linked);
        is_visible.then(|| (&peer.verified.spiffe, peer.identity.address.quic()))
    }

    /// The services of the last view, with the changed endpoints replaced by those `offered` now. The same `Arc` if they are equal.
    fn services(&self, mut offered: BTreeMap<ServiceName, Vec<Endpoint>>, changes: &Changes) -> Arc<Services> {
        let before = &self.view.services;
        let is_of_changed = |Endpoint { key, .. }: &Endpoint| {
            changes.get(&key.node).is_some_and(|scope| scope.has_service(&key.service))
        };

        // A service may have lost all endpoints of a member. It gets an empty entry, so that the last loop updates it
        // too.
        let mut whole_members = BTreeSet::new();
        for (owner, scope) in changes {
            let Scope::Services(services) = scope else {
                whole_members.insert(owner);
                continue;
            };
            for name in services.keys() {
                offered.entry(name.clone()).or_default();
            }
        }
        if !whole_members.is_empty() {
            for (name, endpoints) in before.iter() {
                if endpoints.iter().any(|endpoint| whole_members.contains(&endpoint.key.node)) {
                    offered.entry(name.clone()).or_default();
                }
            }
        }

        let mut services = Arc::clone(before);
        for (name, mut endpoints) in offered {
            let known = before.get(&name).map_or(&[][..], |known| known);
            endpoints.extend(known.iter().filter(|endpoint| !is_of_changed(endpoint)).cloned());
            avoid_flapping(&mut endpoints, |endpoint| self.flapping.contains(&endpoint.key.node));
            endpoints.sort_by(|a, b| a.key.cmp(&b.key));

            if endpoints.is_empty() {
                Arc::make_mut(&mut services).remove(&name);
            } else if endpoints != known {
                Arc::make_mut(&mut services).insert(name, endpoints.into());
            }
        }
        services
    }

    /// The pods of the last view, with the current ones of some members. The same `Arc` if they are equal.
    fn pods(&self, offered: PodsByNode, changes: &Changes) -> Arc<PodsByNode> {
        let mut all = Arc::clone(&self.view.pods);
        for (owner, mut pods) in offered {
            let known = self.view.pods.get(&owner).map_or(&[][..], Vec::as_slice);
            pods.extend(known.iter().filter(|pod| !changes[&owner].has_service(&pod.endpoint.key.service)).cloned());
            pods.sort_by(|a, b| a.endpoint.key.cmp(&b.endpoint.key));
            if known == pods {
                continue;
            }

            if pods.is_empty() {
                Arc::make_mut(&mut all).remove(&owner);
            } else {
                Arc::make_mut(&mut all).insert(owner, pods);
            }
        }
        all
    }

    fn own_member(&self, cx: &Context) -> Member {
        let local = &cx.local;
        let state = if local.leaving { State::Left } else { State::Alive };
        let before = self.view.members.get(&cx.this()).filter(|member| member.state == state);
        Member {
            id: cx.this(),
            name: local.spiffe.node().to_owned(),
            spiffe: local.spiffe.clone(),
            address: local.identity.address,
            state,
            generation: local.identity.generation,
            incarnation: cx.membership.incarnation().into(),
            since: before.map_or(cx.now, |member| member.since),
            zone: local.zone.clone(),
            version: local.version.clone(),
            protocol_version: starling_proto::release::PROTOCOL,
            load: local.load,
            flapping: false,
            documents: Some(local.documents),
            certificate: None,
        }
    }
}

/// The last known instances of the members that are down.
pub(crate) fn lost_endpoints(cx: &Context) -> Vec<Endpoint> {
    let mut lost = Vec::new();
    for (node, peer) in cx.admission.iter().filter(|(_, peer)| peer.state == State::Down) {
        let entries = cx.catalog.services_of(node).filter(|entry| peer.verified.may_run(&entry.service));
        lost.extend(entries.map(|entry| entry.endpoint(node, &peer.verified.spiffe, peer.identity.address.quic())));
    }
    lost
}

fn member(cx: &Context, peer: &Peer, flapping: bool) -> Member {
    let record = cx.catalog.node_record(peer.identity.node_id);
    Member {
        id: peer.identity.node_id,
        name: peer.name(),
        spiffe: peer.verified.spiffe.clone(),
        address: peer.identity.address,
        state: peer.state,
        generation: peer.identity.generation,
        incarnation: peer.incarnation.into(),
        since: peer.since,
        zone: record.map_or_else(|| "".into(), |record| record.zone.clone()),
        version: record.map_or_else(String::new, |record| record.version.clone()),
        protocol_version: record.map_or(0, |record| record.protocol_version),
        load: peer.load,
        flapping,
        documents: peer.documents,
        certificate: Some(Certificate {
            issuer: Arc::clone(&peer.verified.issuer),
            not_after: peer.verified.not_after,
            authority: peer.verified.authority,
            fingerprint: peer.verified.fingerprint,
            forget_after: peer.verified.forget_after,
            services: peer.verified.services.clone(),
        }),
    }
}

/// Marks the endpoints of flapping members as unhealthy if another endpoint of the service is usable.
fn avoid_flapping(endpoints: &mut [Endpoint], is_flapping: impl Fn(&Endpoint) -> bool) {
    if endpoints.iter().any(|endpoint| endpoint.takes_calls() && !is_flapping(endpoint)) {
        for endpoint in endpoints.iter_mut().filter(|endpoint| !endpoint.is_strict() && is_flapping(endpoint)) {
            endpoint.status = endpoint.status.with_health(false);
        }
    }
}

/// Emits a snapshot if one is due.
pub(crate) fn persist(cx: &mut Context) {
    if cx.publish.take_snapshot(cx.now) {
        cx.out.push(Output::Persist(snapshot(cx)));
    }
}

pub(crate) fn snapshot(cx: &Context) -> Snapshot {
    let members = cx.admission.iter().filter(|(_, peer)| !peer.is_gone()).map(|(id, peer)| {
        let MemberIdentity { address, generation, .. } = peer.identity;
        SnapshotMember { id, name: peer.name(), address, generation }
    });
    let generation = cx.local.identity.generation;
    let rejoin = cx.local.rejoin_reserved;
    Snapshot { generation, rejoin, members: members.collect() }
}
