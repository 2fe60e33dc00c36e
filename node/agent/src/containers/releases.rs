//! Compose names during a release: they follow a split that supersedes their container (decision 85).
//!
//! A Compose name is the name of a Compose service, such as `api`, by which the containers of a project call each other. A
//! split is a route that divides requests among versions. A container is superseded if a split gives its version the weight
//! 0, or gives weight to another version that has instances. A finished split supersedes only the containers that it
//! demotes. No split supersedes a container that a declared home excludes, because the other instances have other data.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Instant;

use starling_containers::{Container, Inventory, Project, as_label};
use starling_host::dns::AliasTarget;
use starling_proto::version::Deployment;
use starling_proto::{Endpoint, MeshName, ServiceName};
use starling_proxy::{Discovery, Sibling};

use super::compose_names::compose_name;
use super::homes::Exclusions;
use super::workload::Workload;

/// The effect of the mesh's traffic splits on the containers of this host.
#[derive(Default)]
pub(super) struct Releases {
    departed: Vec<Departed>,
    /// The Compose names that follow a split, by project. Each has the service to use while none of its containers runs.
    names: BTreeMap<String, BTreeMap<String, Option<ServiceName>>>,
}

/// A superseded container that has ended. Its address keeps working, because clients such as nginx and gRPC keep it.
struct Departed {
    workload: Workload,
    /// A container with its Compose name has begun to listen since.
    is_succeeded: bool,
}

impl Releases {
    /// Updates the departed containers and the names that follow a split. `ended` have just ended, and `listening` accept
    /// connections.
    pub(super) fn update(
        &mut self,
        ended: Vec<Workload>,
        listening: &[&Container],
        inventory: &Inventory,
        discovery: &Discovery,
        exclusions: &Exclusions,
    ) {
        let services = discovery.services();

        let superseded = ended.into_iter().filter(|workload| is_superseded(&workload.container, discovery, exclusions));
        self.departed.extend(superseded.map(|workload| Departed { workload, is_succeeded: false }));
        self.departed.retain_mut(|departed| {
            let Workload { service, container, .. } = &departed.workload;
            departed.is_succeeded |= listening.iter().any(|other| has_same_name(container, other));

            // Also keep the address while the service has no instances: the only host of the new version may be restarting.
            let is_released = !services.contains_key(service) || is_superseded(container, discovery, exclusions);
            is_released && !exclusions.contains(service) && !departed.has_lost_its_address(inventory)
        });

        let names = |(project_name, project): (&String, &Project)| {
            let superseded =
                project.containers.iter().filter(|container| is_superseded(container, discovery, exclusions));
            let unsucceeded =
                self.departed.iter().filter(|ended| !ended.is_succeeded).map(|ended| &ended.workload.container);
            let unsucceeded =
                unsucceeded.filter(|container| container.compose_service().is_some_and(|(own, _)| own == project_name));

            let name = |container: &Container| {
                let service = container.own_service()?;
                let name = compose_name(container)?;
                if is_second_name(container, &service, project) {
                    return None;
                }

                // Use the mesh name only if all ports may speak HTTP. Otherwise plain TCP connections would reach another
                // instance too.
                let mut ports = services.get(&service)?.iter().flat_map(Endpoint::all_ports);
                Some((name, ports.all(|port| port.protocol.may_be_http()).then_some(service)))
            };
            (as_label(project_name), superseded.chain(unsucceeded).filter_map(name).collect())
        };
        self.names = inventory.projects.iter().map(names).collect();
    }

    pub(super) fn departed(&self) -> impl Iterator<Item = &Workload> {
        self.departed.iter().map(|departed| &departed.workload)
    }

    /// The containers whose requests the proxy may send elsewhere.
    pub(super) fn siblings<'w>(
        &'w self,
        offered: impl Iterator<Item = &'w Workload>,
        inventory: &Inventory,
        discovery: &Discovery,
        exclusions: &Exclusions,
    ) -> BTreeMap<MeshName, Arc<Sibling>> {
        let sibling = |workload: &Workload, is_gone| {
            let container = &workload.container;
            let project = container.compose_service().and_then(|(project, _)| inventory.projects.get(project))?;

            let mut own_names = vec![container.name.clone(), container.key().short_id().to_owned()];
            if let Some(name) = compose_name(container)
                && is_second_name(container, &workload.service, project)
            {
                own_names.push(name);
            }

            let version = container.label("version").map(str::to_owned);
            Some((
                workload.name(),
                Arc::new(Sibling { version, created_ms: created_ms(container), own_names, is_gone }),
            ))
        };

        // An old address leads to the successor if that has the same instance name.
        let offered: Vec<_> = offered.collect();
        let is_taken_over =
            |ended: &&Departed| ended.is_succeeded && offered.iter().any(|other| other.name() == ended.workload.name());
        let departed = self.departed.iter().filter(|ended| !is_taken_over(ended));
        let departed = departed.filter_map(|ended| sibling(&ended.workload, true));

        let running = offered.iter().filter(|workload| is_superseded(&workload.container, discovery, exclusions));
        departed.chain(running.filter_map(|workload| sibling(workload, false))).collect()
    }

    /// The targets of the Compose names in the project of `caller`, and the names that the agent must resolve.
    ///
    /// The agent resolves a name before its containers stop, because the engine forgets the name sooner than the rules
    /// could change. `running` yields each running container, and whether it listens.
    pub(super) fn names_for<'w>(
        &self,
        caller: &Workload,
        running: impl Iterator<Item = (&'w Workload, bool)>,
    ) -> (BTreeMap<String, AliasTarget>, BTreeSet<String>) {
        let Some(following) = caller.project.as_ref().and_then(|project| self.names.get(project)) else {
            return Default::default();
        };

        let mut addresses = BTreeMap::<_, Vec<_>>::new();
        for (sibling, listens) in running.filter(|(sibling, _)| sibling.project == caller.project) {
            let is_wanted = |name: &String| listens || following.get(name).is_none_or(Option::is_none);
            if let Some(name) = compose_name(&sibling.container).filter(is_wanted) {
                let shared = sibling.container.networks_shared_with(&caller.container).next();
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

fn is_superseded(container: &Container, discovery: &Discovery, exclusions: &Exclusions) -> bool {
    let Some(service) = container.own_service() else { return false };
    if exclusions.contains(&service) {
        return false;
    }

    let table = discovery.routes.load();
    let Some(routes) = table.service(&service) else { return false };

    let clusters = discovery.clusters.load();
    let Some(cluster) = clusters.cluster(&service) else { return false };
    let deployment = Deployment { label: container.label("version"), time_ms: created_ms(container) };
    routes.rules().any(|(_, _, rule)| rule.supersedes(deployment, cluster, Instant::now()))
}

pub(super) fn created_ms(container: &Container) -> u64 {
    container.created.as_millisecond().try_into().unwrap_or(0)
}

impl Departed {
    /// Whether another container has one of its addresses. Its successor takes that over only when it listens.
    fn has_lost_its_address(&self, inventory: &Inventory) -> bool {
        let ended = &self.workload.container;
        let addresses = || ended.networks.iter().map(|network| network.address.addr());

        let is_awaited = |id: &str| {
            let mut known = inventory.projects.values().flat_map(|project| &project.containers);
            !self.is_succeeded && known.any(|other| other.id == id && has_same_name(ended, other))
        };
        let takes_over = |other: &Container| {
            let has_address = other.networks.iter().any(|network| addresses().any(|own| own == network.address.addr()));
            other.key() != ended.key() && (other.id == ended.id || has_address) && !is_awaited(&other.id)
        };

        let mut holders = addresses().filter_map(|address| inventory.addresses.get(&address));
        holders.any(|id| *id != ended.id && !is_awaited(id)) || inventory.containers.values().any(takes_over)
    }
}

fn has_same_name(ended: &Container, other: &Container) -> bool {
    ended.compose_service().is_some() && other.compose_service() == ended.compose_service() && !other.is_one_off()
}

/// Whether the container runs beside the Compose service that its mesh service is named after, as `api-next` does
/// beside `api`. A test that calls such a name expects that version.
pub(super) fn is_second_name(container: &Container, service: &ServiceName, project: &Project) -> bool {
    let is_service_name = |name: &String| as_label(name) == service.name();
    !compose_name(container).is_some_and(|name| is_service_name(&name)) && project.names.iter().any(is_service_name)
}
