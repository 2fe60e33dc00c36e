//! The instances that this node offers. Each source states all its instances; the registry finds the differences, and
//! applies them to the proxy's endpoints and to the catalog.
//!
//! A source is an origin of instances, such as the configuration. The catalog is the set of records that gossip spreads to
//! all nodes. Each port of an instance is one endpoint, whose number is derived from the number of the instance.

mod admission;
pub(crate) mod configured;
mod deployments;
mod first_seen;
mod holds;
pub(crate) mod homes;
mod instance;
mod migrate;
pub(crate) mod neighbors;
mod record;
pub(crate) mod registered;
mod saved_numbers;
mod source;

use std::collections::{BTreeMap, BTreeSet};
use std::net::Ipv4Addr;
use std::sync::Arc;

use admission::{Admitted, Entry};
pub use admission::{Refusal, RefusalCause};
use arc_swap::ArcSwap;
use deployments::Deployments;
use homes::{SavedHomes, SharedHomes};
pub use instance::{ExternalHost, Instance, InstancePort, Target};
use record::{PortHealth, Standing};
use saved_numbers::SavedNumbers;
pub use source::InstanceSource;
pub(crate) use source::Update;
use starling_admin::ChangeReport;
use starling_config::Node;
use starling_host::state_file::DamagedFiles;
use starling_host::task::spawn;
use starling_membership::Membership;
use starling_proto::departure::INSTANCE_TTL;
use starling_proto::{CONTAINER_LABEL, Endpoint, MeshName, POD_SUFFIX, Port, Protocol, ServiceName};
use starling_proxy::inbound::{EndpointChange, LocalEndpoint};
use starling_proxy::{Discovery, ProxyState};
use tokio::sync::Mutex;

/// The result of an update.
#[derive(Default)]
pub(crate) struct Applied {
    pub(crate) changes: Vec<ChangeReport>,
    /// The services of these changes.
    pub(crate) services: BTreeSet<ServiceName>,
    pub(crate) refusals: Vec<Refusal>,
}

/// The instances of this node. Use it on the node's main thread.
#[derive(Clone)]
pub struct Registry {
    proxy: Arc<ProxyState>,
    membership: Membership,
    node: Arc<Node>,
    admitted: Arc<ArcSwap<Admitted>>,
    /// Locked for a whole change, so that an outdated record never follows a newer one.
    saved: Arc<Mutex<Saved>>,
    pub(crate) homes: SharedHomes,
}

/// The part of the registry that is kept on disk, or in the catalog.
struct Saved {
    numbers: SavedNumbers,
    deployments: Deployments,
    homes: SavedHomes,
    /// The standing in the current record of each instance.
    published: BTreeMap<MeshName, Standing>,
}

impl Registry {
    /// `has_run`: an agent has used `node.data_dir` before.
    pub(crate) fn new(
        node: &Node,
        proxy: &Arc<ProxyState>,
        membership: &Membership,
        has_run: bool,
        damaged: &DamagedFiles,
    ) -> Self {
        let homes = SavedHomes::load(&node.data_dir, has_run, damaged);
        let numbers = SavedNumbers::load(&node.data_dir, damaged);
        let deployments = Deployments::load(&node.data_dir, has_run, damaged);

        Self {
            proxy: Arc::clone(proxy),
            membership: membership.clone(),
            node: node.clone().into(),
            admitted: Arc::default(),
            homes: homes.shared.clone(),
            saved: Arc::new(Saved { numbers, deployments, homes, published: BTreeMap::new() }.into()),
        }
    }

    pub(crate) fn discovery(&self) -> &Discovery {
        &self.proxy.discovery
    }

    /// Replaces all instances of a source, and returns those that are not offered. Open requests continue.
    ///
    /// A removed instance that `still_runs` serves until callers have switched. Otherwise its calls are refused at once,
    /// because another program may get its address.
    pub async fn update(
        &self,
        source: InstanceSource,
        instances: Vec<Instance>,
        still_runs: impl Fn(&Instance) -> bool,
    ) -> Vec<Refusal> {
        self.apply(&[(source, instances)].into(), still_runs).await.refusals
    }

    /// The offered instances of a source.
    pub fn instances_of(&self, source: InstanceSource) -> Vec<Instance> {
        let admitted = self.admitted.load();
        let entries = admitted.entries.values().filter(|entry| entry.source == source);
        entries.map(|entry| entry.instance.clone()).collect()
    }

    /// Tests an update without applying it. The error is the first refusal that the update would cause.
    pub(crate) async fn check(&self, update: &Update) -> Result<(), Refusal> {
        let saved = self.saved.lock().await;
        let next = self.admitted.load().updated(update, &saved.numbers.numbers, &self.node);
        next.refusals_of(update).into_iter().next().map_or(Ok(()), Err)
    }

    /// [`Self::update`] for several sources at once.
    pub(crate) async fn apply(&self, update: &Update, still_runs: impl Fn(&Instance) -> bool) -> Applied {
        let mut saved = self.saved.lock().await;
        let before = self.admitted.load_full();
        let after = Arc::new(before.updated(update, &saved.numbers.numbers, &self.node));
        saved.homes.review(self, &after).await;
        self.admitted.store(Arc::clone(&after));
        let changes = endpoint_changes(&before, &after, &self.node.name, still_runs);
        self.forget_later(self.proxy.inbound.services.apply(changes, &after.refused_endpoints()));
        saved.numbers.save(&after).await;
        saved.deployments.update(&before, &after).await;

        let mut applied = Applied { refusals: after.refusals_of(update), ..Applied::default() };
        for old in before.entries.values() {
            if after.counterpart(old).is_some() {
                continue;
            }

            // If another instance has taken the number, its record replaces the old one below.
            if after.is_free(&old.instance.service, old.number) {
                // The membership fails only if the node is stopping.
                let _ = self.membership.withdraw(&old.instance.service, old.number).await;
            }
            applied.changes.push(ChangeReport::new("removed", self.describe(&old.instance)));
            applied.services.insert(old.instance.service.clone());
        }

        for new in after.entries.values() {
            let old = before.counterpart(new).map(|old| &old.instance);
            if old == Some(&new.instance) {
                applied.changes.extend(self.renew_roots(new));
                continue;
            }

            self.register(&mut saved, new).await;
            let action = if old.is_some() { "changed" } else { "added" };
            applied.changes.push(ChangeReport::new(action, self.describe(&new.instance)));
            applied.services.insert(new.instance.service.clone());
        }

        self.publish_standings(&mut saved, &after).await;
        applied
    }

    /// Follows the changes of homes, and repeats failed writes.
    pub(crate) async fn review(&self) {
        let mut saved = self.saved.lock().await;
        let admitted = self.admitted.load_full();

        saved.homes.review(self, &admitted).await;
        saved.numbers.repair().await;
        saved.deployments.repair().await;
        self.publish_standings(&mut saved, &admitted).await;
    }

    /// Publishes the instances whose hold or home has changed.
    async fn publish_standings(&self, saved: &mut Saved, admitted: &Admitted) {
        saved.published.retain(|name, _| admitted.entries.contains_key(name));

        for (name, entry) in &admitted.entries {
            if saved.published.get(name) != Some(&self.standing(saved, entry)) {
                self.register(saved, entry).await;
            }
        }
    }

    fn standing(&self, saved: &Saved, entry: &Entry) -> Standing {
        let mut standing = Standing {
            home: self.homes.record(entry, &self.node.name),
            holds: BTreeMap::new(),
            held_with: saved.homes.held_with.get(&entry.instance.mesh_name()).cloned(),
            deployed_ms: saved.deployments.time_of(&entry.instance),
        };
        for endpoint in self.endpoints_of(entry) {
            standing.holds.insert(endpoint.number, endpoint.hold());
            standing.home.has_connections |= endpoint.protocol.may_be_opaque() && endpoint.has_connections();
            standing.home.has_local_callers |= endpoint.has_local_callers();
        }
        standing
    }

    fn endpoints_of<'e>(&'e self, entry: &'e Entry) -> impl Iterator<Item = Arc<LocalEndpoint>> + 'e {
        let find = |(number, _)| self.proxy.inbound.services.find(&entry.instance.service, number);
        entry.instance.ports(entry.number).filter_map(find)
    }

    /// Publishes the current health of the endpoint with this number.
    pub(crate) async fn publish(&self, service: &ServiceName, endpoint: u32) {
        let mut saved = self.saved.lock().await;
        let admitted = self.admitted.load_full();
        let (number, _) = Port::split(endpoint);
        let Some(entry) = admitted.by_number.get(&(service.clone(), number)) else { return };

        let is_healthy = self.health(service, endpoint) == PortHealth::Healthy;
        let _ = self.membership.set_health(service, endpoint, is_healthy).await;

        // The health notice is faster than a record, but carries less, and peers drop it if they have no record yet.
        self.register(&mut saved, entry).await;
    }

    /// The addresses of the pods that this node serves at all their ports.
    pub(crate) fn pod_ips(&self) -> BTreeSet<Ipv4Addr> {
        self.admitted.load().entries.values().filter_map(|entry| Some(entry.instance.pod.as_ref()?.ip)).collect()
    }

    /// The instances of all sources that are not offered.
    pub(crate) fn refusals(&self) -> Vec<Refusal> {
        self.admitted.load().refusals.clone()
    }

    /// The instances from which `new` would take calls.
    ///
    /// An unhealthy instance may need the new one for a quorum, so it counts only if it still responds and has the name of
    /// `new`.
    fn serving_before(&self, new: &Instance) -> Vec<Instance> {
        let serves = |entry: &&Arc<Entry>| match self.health(&new.service, entry.number) {
            PortHealth::Healthy => true,
            PortHealth::CheckFails => entry.instance.name == new.name,
            PortHealth::Down => false,
        };

        let admitted = self.admitted.load();
        let copies = admitted.entries.values().filter(|entry| entry.instance.service == new.service);
        copies.filter(serves).map(|entry| entry.instance.clone()).collect()
    }

    /// Waits until local callers see this node's current endpoints of these services.
    pub(crate) async fn wait_until_visible(&self, changed: &BTreeSet<ServiceName>) {
        let mut services = self.proxy.discovery.subscribe();
        let visible = services.wait_for(|services| {
            changed
                .iter()
                .all(|service| self.is_visible(service, services.get(service).map_or(&[][..], |known| &known[..])))
        });
        let _ = visible.await;
    }

    fn is_visible(&self, service: &ServiceName, known: &[Endpoint]) -> bool {
        let own =
            known.iter().filter(|endpoint| endpoint.key.node == self.membership.id()).flat_map(Endpoint::all_ports);
        let visible: BTreeSet<_> = own.map(|own| (own.key.instance, &own.instance, own.port, own.target)).collect();

        let admitted = self.admitted.load();
        let mut offered = BTreeSet::new();
        for entry in admitted.entries.values().filter(|entry| entry.instance.service == *service) {
            for (number, port) in entry.instance.ports(entry.number) {
                offered.insert((number, &entry.instance.name, port.number, port.address()));
            }
        }
        visible == offered
    }

    /// Whether this node tells callers when the port of this endpoint is closed.
    ///
    /// TCP clients rely on a refused connection to fail over among instance names and among pod IPs. Containers rely on it
    /// to wait until another container opens its port.
    pub(crate) fn reports_closed_port(&self, endpoint: &LocalEndpoint) -> bool {
        let has_port = endpoint.application.address().is_some_and(|address| address.port() != 0);
        match endpoint.protocol {
            Protocol::Udp => false,
            Protocol::Tcp => endpoint.application.is_local(),
            _ => {
                let is_container = endpoint.labels.contains_key(CONTAINER_LABEL);
                is_container || (endpoint.application.is_local() && has_port && self.node.name.ends_with(POD_SUFFIX))
            }
        }
    }

    async fn register(&self, saved: &mut Saved, entry: &Entry) {
        let health = |number| self.health(&entry.instance.service, number);
        let is_closed = |number| {
            let endpoint = self.proxy.inbound.services.find(&entry.instance.service, number);
            endpoint.is_some_and(|endpoint| endpoint.status.is_closed())
        };

        let standing = self.standing(saved, entry);
        let record = record::build(&entry.instance, entry.number, &self.node, &standing, health, is_closed);
        saved.published.insert(entry.instance.mesh_name(), standing);
        let _ = self.membership.register(record).await;
    }

    fn health(&self, service: &ServiceName, number: u32) -> PortHealth {
        match self.proxy.inbound.services.find(service, number) {
            Some(endpoint) if endpoint.is_healthy() => PortHealth::Healthy,
            Some(endpoint) if endpoint.fails_but_responds() => PortHealth::CheckFails,
            _ => PortHealth::Down,
        }
    }

    fn forget_later(&self, removed: Vec<Arc<LocalEndpoint>>) {
        for endpoint in removed {
            let proxy = Arc::clone(&self.proxy);
            spawn(async move {
                // Keep the removed endpoint for a while, because callers with an outdated view still send requests to it.
                tokio::time::sleep(INSTANCE_TTL).await;
                proxy.inbound.services.forget(&endpoint);
            });
        }
    }

    /// Gives an unchanged egress the TLS roots that were read last.
    fn renew_roots(&self, entry: &Entry) -> Option<ChangeReport> {
        let read = entry.instance.default_port.tls()?;
        let endpoint = self.proxy.inbound.services.find(&entry.instance.service, entry.number)?;
        let has_changed = endpoint.application.tls()?.adopt(read);
        has_changed.then(|| ChangeReport::new("renewed", format!("roots of {}", self.describe(&entry.instance))))
    }

    fn describe(&self, instance: &Instance) -> String {
        let Instance { service, name, .. } = instance;
        match instance.default_port.target {
            Target::Import(_) => format!("import {service}"),
            Target::External(_) => format!("egress {service}"),
            Target::Program { .. } if instance.has_default_name(&self.node.name) => format!("service {service}"),
            Target::Program { .. } => format!("instance {name} of service {service}"),
        }
    }
}

/// The changes that take the proxy's endpoints from `before` to `after`. Unchanged ports keep their endpoints, with their
/// connections and concurrency limits.
fn endpoint_changes(
    before: &Admitted,
    after: &Admitted,
    node: &str,
    still_runs: impl Fn(&Instance) -> bool,
) -> Vec<EndpointChange> {
    let mut changes = Vec::new();
    for old in before.entries.values().filter(|old| after.counterpart(old).is_none()) {
        let change = if still_runs(&old.instance) { EndpointChange::Remove } else { EndpointChange::Forget };
        changes.extend(old.instance.ports(old.number).map(|(number, _)| change(old.instance.service.clone(), number)));
        if old.instance.pod.is_some() {
            changes.push(change(old.instance.service.clone(), Port::undeclared(old.number)));
        }
    }

    for new in after.entries.values() {
        let old = before.counterpart(new).map(|old| &old.instance);
        if old.and_then(|old| old.pod.as_ref()) != new.instance.pod.as_ref() {
            changes.push(match new.instance.pod_endpoint(new.number) {
                Some(endpoint) => EndpointChange::Offer(endpoint.into()),
                None => EndpointChange::Remove(new.instance.service.clone(), Port::undeclared(new.number)),
            });
        }

        let may_keep = old.is_some_and(|old| old.differs_only_in_ports(&new.instance));
        let mut old_ports: BTreeMap<_, _> = old.into_iter().flat_map(|old| old.ports(new.number)).collect();

        for (number, port) in new.instance.ports(new.number) {
            if old_ports.remove(&number) != Some(port) || !may_keep {
                let mut endpoint = new.instance.endpoint(number, port);
                endpoint.place = Some(new.instance.data_set(node).place(&new.instance.service, node));
                changes.push(EndpointChange::Offer(endpoint.into()));
            }
        }
        changes
            .extend(old_ports.into_keys().map(|number| EndpointChange::Remove(new.instance.service.clone(), number)));
    }
    changes
}
