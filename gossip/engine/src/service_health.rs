//! Health of services, open circuit breakers, and load of nodes.
//!
//! The record of a service contains its health, but a large record travels only by anti-entropy. A change is therefore
//! broadcast as a small notice too. It applies until a newer record of the owner arrives. Each packet carries its
//! sender's load; a change of the overload state is also broadcast.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::time::{Duration, Instant};

use bytes::Bytes;
use prost::Message;
use starling_proto::mesh::v1;
use starling_proto::{Endpoint, EndpointKey, Generation, NodeId, Port, ServiceName};

use crate::catalog::{Catalog, Key};
use crate::context::Context;
use crate::notice::HealthChange;
use crate::rate_limit::{KeyedRateLimiter, RateLimit};
use crate::{BreakerEvent, Event};

/// A view that changes only the load is delayed by one `load_view_interval` per this many members: by at least one
/// interval, and by at most `MAX_LOAD_INTERVALS`.
const MEMBERS_PER_LOAD_INTERVAL: usize = 20;
const MAX_LOAD_INTERVALS: u32 = 5;
/// Minimum time between two health notices of one instance. Faster changes are only in its record.
const NOTICE_INTERVAL: Duration = Duration::from_secs(1);
/// A node is overloaded from this load on (0 to 100) ...
const OVERLOADED_FROM: u32 = 80;
/// ... until its load is below this one.
const RECOVERED_BELOW: u32 = 60;
/// Broadcasts about the circuit breakers of one endpoint: a breaker opens repeatedly while its endpoint fails.
const BREAKER_EVENT_RATE: RateLimit = RateLimit { burst: 1, interval: Duration::from_secs(10) };
/// Maximum number of endpoints with a breaker broadcast within that interval. If more fail, the network is at fault, and
/// other nodes notice that themselves.
const MAX_FAILING_ENDPOINTS: usize = 32;

/// Health changes that are newer than the records, and the limits of this node's notices.
#[derive(Debug)]
pub(crate) struct ServiceHealth {
    changes: BTreeMap<EndpointKey, ReportedHealth>,
    /// Time of the last notice for each local instance.
    last_notices: BTreeMap<(ServiceName, u32), Instant>,
    breaker_events: KeyedRateLimiter<EndpointKey>,
    /// This node broadcast that it is overloaded.
    is_overloaded: bool,
}

impl ServiceHealth {
    pub(crate) const fn new() -> Self {
        Self {
            changes: BTreeMap::new(),
            last_notices: BTreeMap::new(),
            breaker_events: KeyedRateLimiter::new(BREAKER_EVENT_RATE, MAX_FAILING_ENDPOINTS),
            is_overloaded: false,
        }
    }

    /// Replaces the health in the record of an instance with that of later notices.
    pub(crate) fn apply(&self, mut endpoint: Endpoint) -> Endpoint {
        if let Some(reported) = self.changes.get(&endpoint.key) {
            endpoint.status = endpoint.status.with_health(reported.healthy);
        }
        if endpoint.further_ports.iter().any(|port| self.changes.contains_key(&port.key)) {
            endpoint.further_ports = endpoint.further_ports.iter().map(|port| self.apply(port.clone())).collect();
        }
        endpoint
    }

    /// Drops changes that newer records contain.
    pub(crate) fn prune(&mut self, catalog: &Catalog) {
        self.changes.retain(|endpoint, reported| reported.is_newer_than_record(catalog, endpoint));
    }

    /// Writes the new health of a local instance into its record, and broadcasts a notice.
    ///
    /// If it is too early for a notice, returns the key and body of the record instead, and the caller must register it.
    /// `instance` is an endpoint number, so it may also name a further port.
    pub(crate) fn on_local_health(
        &mut self,
        cx: &mut Context,
        service: &ServiceName,
        instance: u32,
        healthy: bool,
    ) -> Option<(String, Bytes)> {
        let (number, port) = Port::split(instance);
        let key = Key::service(service, number).to_string();
        let known = cx.catalog.record(cx.this(), &key).filter(|value| !value.withdrawn)?;
        let mut record = v1::ServiceRecord::decode(known.body).ok()?;
        if std::mem::replace(health_in(&mut record, port)?, healthy) == healthy {
            return None;
        }

        let body = record.encode_to_vec().into();
        match self.last_notices.entry((service.clone(), instance)) {
            Entry::Occupied(last) if *last.get() + NOTICE_INTERVAL > cx.now => return Some((key, body)),
            last => last.insert_entry(cx.now),
        };

        cx.catalog.set(&key, body, &cx.local.signing_key).ok()?;
        let (_, sequence) = cx.catalog.sequence(cx.this(), &key)?;
        let change = v1::HealthFlip { service: service.path().to_owned(), instance, healthy, sequence };
        cx.broadcast(v1::NoticeKind::Health, &change);
        count_unhealthy(cx);
        cx.publish.endpoints(cx.this());
        None
    }

    /// A member reported the health of one of its instances. Ignored if a newer notice or record is known, or if the
    /// record is missing here.
    pub(crate) fn on_notice(&mut self, cx: &mut Context, node: NodeId, generation: Generation, change: HealthChange) {
        let HealthChange { service, instance, healthy, sequence } = change;
        let endpoint = EndpointKey { node, service: service.clone(), instance };
        let reported = ReportedHealth { generation, sequence, healthy };
        let known = self.changes.get(&endpoint).map(|known| (known.generation, known.sequence));
        if known >= Some((generation, sequence)) || !reported.is_newer_than_record(&cx.catalog, &endpoint) {
            return;
        }

        self.changes.insert(endpoint, reported);
        cx.publish.endpoints(node);
        if let Some(peer) = cx.admission.get(node) {
            cx.emit(Event::HealthChanged { node, name: peer.name(), service, instance, healthy });
        }
    }

    /// A circuit breaker of this node opened: evidence for the breakers of other nodes.
    pub(crate) fn on_breaker_tripped(&mut self, cx: &mut Context, event: &BreakerEvent) {
        let is_own = event.endpoint.node == cx.this();
        if event.failed > 0 && !is_own && self.breaker_events.try_take(event.endpoint.clone(), cx.now) {
            cx.broadcast(v1::NoticeKind::Trip, &v1::Trip::from(event));
        }
    }

    /// The load of this node changed.
    pub(crate) fn on_local_load(&mut self, cx: &mut Context, load: v1::LoadSummary) {
        cx.local.load = load;
        count_unhealthy(cx);
        publish_load_later(cx);

        let is_overloaded = load.overload >= if self.is_overloaded { RECOVERED_BELOW } else { OVERLOADED_FROM };
        if is_overloaded != self.is_overloaded {
            self.is_overloaded = is_overloaded;
            let body = v1::Overload { load: Some(cx.local.load), counter: cx.local.counter };
            cx.broadcast(v1::NoticeKind::Overload, &body);
            cx.publish.members(cx.now);
        }
    }
}

#[derive(Debug)]
struct ReportedHealth {
    generation: Generation,
    sequence: u64,
    healthy: bool,
}

impl ReportedHealth {
    fn is_newer_than_record(&self, catalog: &Catalog, endpoint: &EndpointKey) -> bool {
        let (number, port) = Port::split(endpoint.instance);
        let key = Key::service(&endpoint.service, number).to_string();
        if port.is_some()
            && !catalog.service(endpoint.node, &key).is_some_and(|entry| entry.has_endpoint(endpoint.instance))
        {
            return false;
        }

        let record = catalog.record(endpoint.node, &key);
        record.is_some_and(|value| {
            !value.withdrawn && value.generation == self.generation.0 && value.sequence < self.sequence
        })
    }
}

/// The health of a further port in a record, or of the default port.
fn health_in(record: &mut v1::ServiceRecord, port: Option<Port>) -> Option<&mut bool> {
    let Some(Port { number, is_udp }) = port else { return Some(&mut record.healthy) };

    let is_wanted =
        |port: &&mut v1::PortRecord| port.port == u32::from(number) && (port.protocol() == v1::Protocol::Udp) == is_udp;
    Some(&mut record.ports.iter_mut().find(is_wanted)?.healthy)
}

/// Updates the number of unhealthy instances in this node's load summary, which each packet carries.
fn count_unhealthy(cx: &mut Context) {
    let failing = cx.catalog.services_of(cx.this()).filter(|entry| !entry.default_port.healthy).count();
    cx.local.load.unhealthy = u32::try_from(failing).unwrap_or(u32::MAX);
}

/// Schedules a view for a changed load. The delay grows with the mesh: a view costs time for each member, and in a
/// larger mesh each member sends its load here less often.
fn publish_load_later(cx: &mut Context) {
    let intervals = u32::try_from(cx.membership.up() / MEMBERS_PER_LOAD_INTERVAL).unwrap_or(u32::MAX);
    cx.publish.members_later(cx.now + cx.timings.load_view_interval * intervals.clamp(1, MAX_LOAD_INTERVALS));
}

/// The load in a packet of a member. The view waits for `load_view_interval`, unless the overload state changed.
pub(crate) fn on_peer_load(cx: &mut Context, node: NodeId, load: v1::LoadSummary) {
    let Some(peer) = cx.admission.get_mut(node).filter(|peer| peer.load != load) else { return };
    let before = std::mem::replace(&mut peer.load, load);

    if (before.overload >= OVERLOADED_FROM) == (load.overload >= OVERLOADED_FROM) {
        publish_load_later(cx);
    } else {
        cx.publish.members(cx.now);
    }
}

/// A member broadcast its overload state. Ignored if a newer packet of the member arrived.
pub(crate) fn on_overload(cx: &mut Context, node: NodeId, generation: Generation, load: v1::LoadSummary, counter: u64) {
    let Some(peer) = cx.admission.get_mut(node) else { return };
    if peer.window.generation() == generation && peer.window.highest() <= counter {
        peer.load = load;
        let name = peer.name();
        cx.publish.members(cx.now);
        cx.emit(Event::OverloadChanged { node, name, overload: load.overload });
    }
}
