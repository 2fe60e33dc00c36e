//! Builds the [`View`] for readers and the [`Snapshot`] for the disk. Only the endpoints of changed members are
//! recomputed: in a large mesh something changes all the time.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::sync::Arc;

use starling_proto::{Endpoint, MemberIdentity, NodeId, PodsByNode, ServiceName, SpiffeId};

use crate::admission::Peer;
use crate::catalog::ServiceEntry;
use crate::context::Context;
use crate::failure_detector::FailureDetector;
use crate::service_health::ServiceHealth;
use crate::{Certificate, Member, Output, Services, Snapshot, SnapshotMember, State, View};

/// The last view, and the connections that keep the endpoints of down members in it.
#[derive(Debug)]
pub(crate) struct Publisher {
    view: Arc<View>,
    /// Nodes with a live QUIC connection.
    links: BTreeSet<NodeId>,
}

impl Publisher {
    pub(crate) fn new(this: NodeId) -> Self {
        let view = View { version: 0, this, members: BTreeMap::new(), services: Arc::default(), pods: Arc::default() };
        Self { view: Arc::new(view), links: BTreeSet::new() }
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

    /// Publishes a view if one is due and anything changed.
    pub(crate) fn publish(&mut self, cx: &mut Context, health: &mut ServiceHealth, detector: &FailureDetector) {
        if !cx.publish.take_view(cx.now) {
            return;
        }
        let mut services = Arc::clone(&self.view.services);
        let mut pods = Arc::clone(&self.view.pods);
        if let Some(mut changed) = cx.publish.take_changed(cx.now) {
            health.prune(&cx.catalog);
            if detector.flapping_count() > 0 {
                // The health of one member's endpoints depends on the others.
                changed.extend(cx.catalog.owners());
            }
            services = self.services(cx, health, detector, &changed);
            pods = self.pods(cx, &changed);
            cx.publish.on_services(services.values().map(|endpoints| endpoints.len()).sum(), cx.now);
        }
        debug_assert!(
            cx.publish.has_changed() || self.services(cx, health, detector, &self.all_owners(cx)) == services,
            "endpoints of a member changed that was not marked as changed"
        );
        let others = cx.admission.iter().map(|(node, peer)| (node, member(cx, peer, detector.is_flapping(cx, node))));
        let mut members: BTreeMap<NodeId, Member> = others.collect();
        members.insert(cx.this(), self.own_member(cx));
        // The `Arc` is the same unless a service changed: comparing thousands of endpoints would be slow.
        if members != self.view.members
            || !Arc::ptr_eq(&services, &self.view.services)
            || !Arc::ptr_eq(&pods, &self.view.pods)
        {
            self.view = Arc::new(View { version: self.view.version + 1, this: cx.this(), members, services, pods });
            cx.out.push(Output::View(self.view.clone()));
        }
    }

    /// Owners of all records and of all endpoints in the last view.
    fn all_owners(&self, cx: &Context) -> BTreeSet<NodeId> {
        let shown = self.view.services.values().flat_map(|endpoints| endpoints.iter());
        cx.catalog.owners().chain(shown.map(|endpoint| endpoint.key.node)).collect()
    }

    /// The services of the last view, updated for these members. The same `Arc` if nothing changed.
    fn services(
        &self,
        cx: &Context,
        health: &ServiceHealth,
        detector: &FailureDetector,
        changed: &BTreeSet<NodeId>,
    ) -> Arc<Services> {
        let mut offered: BTreeMap<ServiceName, Vec<Endpoint>> = BTreeMap::new();
        for endpoint in changed.iter().flat_map(|owner| self.endpoints_of(cx, health, *owner)) {
            offered.entry(endpoint.key.service.clone()).or_default().push(endpoint);
        }
        let before = &self.view.services;
        let is_of_changed = |endpoint: &Endpoint| changed.contains(&endpoint.key.node);
        for (name, _) in before.iter().filter(|(_, endpoints)| endpoints.iter().any(is_of_changed)) {
            offered.entry(name.clone()).or_default();
        }
        offered.retain(|name, endpoints| {
            let known = before.get(name).map_or(&[][..], |known| known);
            endpoints.extend(known.iter().filter(|endpoint| !is_of_changed(endpoint)).cloned());
            avoid_flapping(endpoints, |endpoint| detector.is_flapping(cx, endpoint.key.node));
            endpoints.sort_by(|a, b| a.key.cmp(&b.key));
            *endpoints != known
        });
        if offered.is_empty() {
            return Arc::clone(before);
        }
        let mut services = Services::clone(before);
        for (name, endpoints) in offered {
            if endpoints.is_empty() {
                services.remove(&name);
            } else {
                services.insert(name, endpoints.into());
            }
        }
        Arc::new(services)
    }

    /// The pods of the last view, updated for these members. The same `Arc` if nothing changed.
    fn pods(&self, cx: &Context, changed: &BTreeSet<NodeId>) -> Arc<PodsByNode> {
        let mut all = Arc::clone(&self.view.pods);
        for &owner in changed {
            let entries = self.visible(cx, owner, cx.catalog.pod_entries_of(owner));
            let pods: Vec<_> = entries
                .filter_map(|(entry, spiffe, address)| entry.pod(owner, spiffe, address))
                .map(Arc::new)
                .collect();
            if all.get(&owner).map_or(&[][..], Vec::as_slice) == pods {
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

    fn endpoints_of(&self, cx: &Context, health: &ServiceHealth, owner: NodeId) -> impl Iterator<Item = Endpoint> {
        let entries = self.visible(cx, owner, cx.catalog.services_of(owner));
        entries.map(move |(entry, spiffe, address)| health.apply(entry.endpoint(owner, spiffe, address)))
    }

    /// The entries of a member that belong in the view, with its name and QUIC address. Those of a down member stay while
    /// a live connection to it exists, unless it left or its certificate expired.
    fn visible<'c>(
        &self,
        cx: &'c Context,
        owner: NodeId,
        entries: impl Iterator<Item = &'c ServiceEntry>,
    ) -> impl Iterator<Item = (&'c ServiceEntry, &'c SpiffeId, SocketAddr)> {
        let is_linked = |peer: &Peer| self.links.contains(&owner) && !cx.has_expired(&peer.verified);
        let counts = |peer: &&Peer| peer.state.is_up() || (peer.state == State::Down && is_linked(peer));
        let peer = cx.admission.get(owner).filter(counts);
        let from = if owner == cx.this() {
            Some((&cx.local.spiffe, cx.local.identity.address))
        } else {
            peer.map(|peer| (&peer.verified.spiffe, peer.identity.address))
        };
        entries.filter_map(move |entry| {
            let (spiffe, address) = from?;
            let may_run = peer.is_none_or(|peer| peer.verified.may_run(&entry.service));
            may_run.then(|| (entry, spiffe, address.quic()))
        })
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
            protocol_version: crate::view::PROTOCOL_VERSION,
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
            fingerprint: peer.verified.fingerprint,
            services: peer.verified.services.clone(),
        }),
    }
}

/// Marks the endpoints of flapping members as unhealthy if another endpoint of the service is usable.
fn avoid_flapping(endpoints: &mut [Endpoint], is_flapping: impl Fn(&Endpoint) -> bool) {
    if endpoints.iter().any(|endpoint| endpoint.healthy && !endpoint.draining && !is_flapping(endpoint)) {
        endpoints
            .iter_mut()
            .filter(|endpoint| !endpoint.strict && is_flapping(endpoint))
            .for_each(|endpoint| endpoint.healthy = false);
    }
}

/// Emits a snapshot if one is due.
pub(crate) fn persist(cx: &mut Context) {
    if !cx.publish.take_snapshot(cx.now) {
        return;
    }
    let members = cx.admission.iter().filter(|(_, peer)| !peer.is_gone()).map(|(id, peer)| {
        let MemberIdentity { address, generation, .. } = peer.identity;
        SnapshotMember { id, name: peer.name(), address, generation }
    });
    let (generation, rejoin) = (cx.local.identity.generation, cx.local.rejoin_reserved);
    cx.out.push(Output::Persist(Snapshot { generation, rejoin, members: members.collect() }));
}
