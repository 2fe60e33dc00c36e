//! Compose names during a release: they follow a split that supersedes their container (decision 85).

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Instant;

use starling_containers::{Container, Inventory, Project};
use starling_host::dns::AliasTarget;
use starling_proto::{Endpoint, MeshName, ServiceName};
use starling_proxy::{Discovery, Sibling};

use super::labels::{self, as_label};
use super::workload::Workload;

/// What the splits of the mesh mean for the containers of this host.
#[derive(Default)]
pub(super) struct Releases {
    /// Superseded containers that have ended. Their addresses keep working, because clients such as nginx and gRPC keep them.
    departed: Vec<Workload>,
    /// The Compose names that follow a split, by project. Each has the service to use while none of its containers runs.
    names: BTreeMap<String, BTreeMap<String, Option<ServiceName>>>,
}

impl Releases {
    /// Takes the containers that have just ended.
    pub(super) fn update(&mut self, ended: Vec<Workload>, inventory: &Inventory, discovery: &Discovery) {
        let services = discovery.services();

        self.departed.extend(ended.into_iter().filter(|workload| is_superseded(&workload.container, discovery)));
        self.departed.retain(|workload| {
            // The only host of the new version may just restart.
            let is_released =
                !services.contains_key(&workload.service) || is_superseded(&workload.container, discovery);
            is_released && !is_replaced(&workload.container, inventory)
        });

        let names = |project: &Project| {
            let superseded = project.containers.iter().filter(|container| is_superseded(container, discovery));
            let name = |container: &Container| {
                let (service, _) = labels::identity(container)?;
                let name = compose_name(container).filter(|_| !is_second_name(container, &service, project))?;

                // At a mesh name, TCP would reach another instance too.
                let mut ports = services.get(&service)?.iter().flat_map(Endpoint::all_ports);
                Some((name, ports.all(|port| port.protocol.may_be_http()).then_some(service)))
            };
            superseded.filter_map(name).collect()
        };
        self.names = inventory.projects.iter().map(|(name, project)| (as_label(name), names(project))).collect();
    }

    pub(super) fn departed(&self) -> impl Iterator<Item = &Workload> {
        self.departed.iter()
    }

    /// The containers whose requests the proxy may send elsewhere.
    pub(super) fn siblings<'w>(
        &'w self,
        offered: impl Iterator<Item = &'w Workload>,
        inventory: &Inventory,
        discovery: &Discovery,
    ) -> BTreeMap<MeshName, Arc<Sibling>> {
        let sibling = |workload: &Workload, is_gone| {
            let container = &workload.container;
            let project = container.compose_service().and_then(|(project, _)| inventory.projects.get(project))?;

            let mut own_names = vec![container.name.clone(), container.key().short_id().to_owned()];
            own_names.extend(compose_name(container).filter(|_| is_second_name(container, &workload.service, project)));

            let version = labels::identity(container)?.1.map(str::to_owned);
            Some((workload.name(), Arc::new(Sibling { version, own_names, is_gone })))
        };

        let running = offered.filter(|workload| is_superseded(&workload.container, discovery));
        let departed = self.departed().filter_map(|workload| sibling(workload, true));
        departed.chain(running.filter_map(|workload| sibling(workload, false))).collect()
    }

    /// What the Compose names of its project lead to for `caller`, and which of them the agent must answer. It does so before their
    /// containers stop, because the engine forgets a name sooner than the rules could change.
    pub(super) fn names_for<'w>(
        &self,
        caller: &Workload,
        running: impl Iterator<Item = &'w Workload>,
    ) -> (BTreeMap<String, AliasTarget>, BTreeSet<String>) {
        let Some(following) = caller.project.as_ref().and_then(|project| self.names.get(project)) else {
            return Default::default();
        };

        let mut addresses = BTreeMap::<_, Vec<_>>::new();
        for sibling in running.filter(|sibling| sibling.project == caller.project) {
            if let Some(name) = compose_name(&sibling.container) {
                let shared = sibling.networks_shared_with(caller).next();
                addresses.entry(name).or_default().extend(shared.map(|network| network.address.addr()));
            }
        }

        let stopped = following.iter().filter(|(name, _)| !addresses.contains_key(*name));
        let mut targets: BTreeMap<_, _> = stopped
            .filter_map(|(name, service)| Some((name.clone(), AliasTarget::Name(service.clone()?.into()))))
            .collect();
        addresses.retain(|_, reachable| !reachable.is_empty());
        targets.extend(addresses.into_iter().map(|(name, reachable)| (name, AliasTarget::Addresses(reachable))));

        let answered = following.keys().filter(|name| targets.contains_key(*name)).map(|name| format!("{name}."));
        let answered = answered.collect();
        (targets, answered)
    }
}

fn is_superseded(container: &Container, discovery: &Discovery) -> bool {
    let Some((service, version)) = labels::identity(container) else { return false };
    let table = discovery.routes.load();
    let Some(routes) = table.service(&service) else { return false };

    let clusters = discovery.clusters.load();
    let Some(cluster) = clusters.cluster(&service) else { return false };
    routes.rules().any(|(_, _, rule)| rule.supersedes(version, cluster, Instant::now()))
}

/// Whether a container that has ended runs again, or another one has one of its addresses.
fn is_replaced(ended: &Container, inventory: &Inventory) -> bool {
    let addresses = || ended.networks.iter().map(|network| network.address.addr());
    let takes_over = |other: &Container| {
        other.id == ended.id
            || other.networks.iter().any(|network| addresses().any(|own| own == network.address.addr()))
    };

    addresses().any(|address| inventory.addresses.get(&address).is_some_and(|id| *id != ended.id))
        || inventory.containers.values().any(|other| other.key() != ended.key() && takes_over(other))
}

fn compose_name(container: &Container) -> Option<String> {
    let (_, name) = container.compose_service().filter(|_| !container.is_one_off())?;
    Some(name.to_ascii_lowercase())
}

/// Whether it runs beside the Compose service that its service is named after, as `api-next` does beside `api`. A test that calls
/// such a name expects that version.
fn is_second_name(container: &Container, service: &ServiceName, project: &Project) -> bool {
    let is_service_name = |name: &String| as_label(name) == service.name();
    !compose_name(container).is_some_and(|name| is_service_name(&name)) && project.names.iter().any(is_service_name)
}
