//! Tracks the cluster IPs and pod IPs that pods call through the mesh (decision 69).
//!
//! This runs beside the agent's main loop, because the work grows with the whole cluster.

mod affinities;
mod migrate;
mod offered;
mod resolver;
pub(crate) mod slices;
mod standing;
pub(crate) mod table;
#[cfg(test)]
mod tests;

use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

use starling_agent::{CheckReport, Workloads};
use starling_host::capture::Redirects;
use starling_host::state_file::StateFile;
use tokio::sync::watch;
use tokio::task::{JoinSet, spawn_blocking};

use self::resolver::Resolver;
use self::slices::EndpointSlice;
use self::table::{AddressTable, TableSources};
use crate::api::{self, Cluster, Mirror};
use crate::objects::{Namespace, Service};
use crate::plan::Plan;

/// Changes are collected for nine times as long as the last update took, within these limits.
const MIN_UPDATE_PAUSE: Duration = Duration::from_millis(50);
const MAX_UPDATE_PAUSE: Duration = Duration::from_secs(1);
const TIMER_INTERVAL: Duration = Duration::from_millis(500);
const MIN_STORE_INTERVAL: Duration = Duration::from_secs(2);
const MAX_REPORTED_SERVICES: usize = 20;

/// `None` until the API server or the disk has provided it.
type SharedTable = Option<Arc<AddressTable>>;

/// The objects that the table is made from.
pub(crate) struct AddressWatches {
    services: watch::Receiver<Mirror<Service>>,
    namespaces: watch::Receiver<Mirror<Namespace>>,
    slices: watch::Receiver<Mirror<EndpointSlice>>,
    node_name: String,
    zone: Option<String>,
}

impl AddressWatches {
    pub(crate) fn start(
        cluster: &Cluster,
        services: watch::Receiver<Mirror<Service>>,
        namespaces: watch::Receiver<Mirror<Namespace>>,
        node_name: String,
        plan: &Plan,
    ) -> Self {
        let slices = api::mirror_with_backoff(cluster, api::ENDPOINT_SLICE, "!service.kubernetes.io/headless");
        Self { services, namespaces, slices, node_name, zone: plan.zone.clone() }
    }

    async fn changed(&mut self) {
        tokio::select! {
            Ok(()) = self.services.changed() => {}
            Ok(()) = self.namespaces.changed() => {}
            Ok(()) = self.slices.changed() => {}
        }
    }

    /// `None` if nothing has changed, and until all objects are known.
    fn next_table(&mut self, suffix: &str, has_changed: bool) -> SharedTable {
        let services = self.services.borrow_and_update();
        let namespaces = self.namespaces.borrow_and_update();
        let slices = self.slices.borrow_and_update();
        if !(has_changed || services.has_changed() || namespaces.has_changed() || slices.has_changed()) {
            return None;
        }

        Some(Arc::new(AddressTable::new(TableSources {
            services: services.objects.as_ref()?,
            slices: slices.objects.as_ref()?,
            namespaces: namespaces.objects.as_ref()?,
            node_name: &self.node_name,
            zone: self.zone.as_deref(),
            suffix,
        })))
    }
}

/// Follows the addresses until it is dropped.
pub(crate) struct Addresses {
    workloads: Workloads,
    table: watch::Receiver<SharedTable>,
    slices: watch::Receiver<Mirror<EndpointSlice>>,
    _tasks: JoinSet<()>,
}

impl Addresses {
    /// Puts the stored table into effect before it returns, if the previous agent has kept it current. `cluster` is that of
    /// the stored plan, and is `None` otherwise.
    pub(crate) async fn start(
        workloads: Workloads,
        watches: AddressWatches,
        redirects: watch::Sender<Arc<Redirects>>,
        state_dir: &Path,
        cluster: Option<u64>,
    ) -> Self {
        let mut updater = Updater {
            workloads: workloads.clone(),
            resolver: Resolver::default(),
            table: watch::Sender::new(None),
            redirects,
        };
        let (table_file, stored) = AddressTable::open(state_dir, workloads.damaged_files());
        let affinities_file = affinities::restore(workloads.affinities(), state_dir, workloads.damaged_files());
        let stored = stored.zip(cluster).map(|(table, cluster)| migrate::complete(table, cluster));
        updater.update(stored.map(Arc::new)).await;

        let table = updater.table.subscribe();
        let slices = watches.slices.clone();
        let mut tasks = JoinSet::new();
        tasks.spawn(keep_stored(table.clone(), table_file));
        tasks.spawn(affinities::keep_stored(workloads.clone(), affinities_file));
        tasks.spawn(updater.follow(watches));
        Self { workloads, table, slices, _tasks: tasks }
    }

    /// Whether the API server or the disk has provided the addresses. Until then, a new pod would call meshed Services
    /// directly.
    pub(crate) fn are_known(&self) -> bool {
        self.table.borrow().is_some()
    }

    pub(crate) fn warnings(&self) -> Vec<CheckReport> {
        let mut warnings = Vec::new();
        if let Some(error) = &self.slices.borrow().error {
            let found = format!("changes of EndpointSlices are not seen: {error}");
            warnings.push(CheckReport::warning("kubernetes", found, "known cluster IPs keep working"));
        }

        let services = Arc::clone(&self.workloads.service_changes().borrow());
        let table = self.table.borrow();
        let with_ipv6 = table.iter().flat_map(|table| &table.with_ipv6);
        for service in with_ipv6.filter(|service| services.contains_key(*service)).take(MAX_REPORTED_SERVICES) {
            let found = format!("calls to the IPv6 cluster IP of {service} do not go through the mesh");
            let hint = "give the Service `ipFamilies: [IPv4]`, or call its mesh name";
            warnings.push(CheckReport::warning("pods", found, hint));
        }
        warnings
    }
}

struct Updater {
    workloads: Workloads,
    resolver: Resolver,
    /// The table in effect.
    table: watch::Sender<SharedTable>,
    redirects: watch::Sender<Arc<Redirects>>,
}

impl Updater {
    async fn follow(mut self, mut watches: AddressWatches) {
        let suffix = self.workloads.pod_rules().suffix;
        let mut services = self.workloads.service_changes();
        let mut pod_ips = self.workloads.pod_ips();

        let mut has_new_objects = true;
        loop {
            let started = Instant::now();
            services.mark_unchanged();
            pod_ips.mark_unchanged();
            self.update(watches.next_table(&suffix, has_new_objects)).await;
            tokio::time::sleep((started.elapsed() * 9).clamp(MIN_UPDATE_PAUSE, MAX_UPDATE_PAUSE)).await;

            has_new_objects = tokio::select! {
                () = watches.changed() => true,
                Ok(()) = services.changed() => false,
                Ok(()) = pod_ips.changed() => false,
                () = tokio::time::sleep(TIMER_INTERVAL), if self.resolver.has_timers() => false,
            };
        }
    }

    async fn update(&mut self, new_table: SharedTable) {
        let table = new_table.clone().or_else(|| self.table.borrow().clone()).unwrap_or_default();
        let mesh = self.workloads.mesh_snapshot();
        let mut redirects = Redirects { pod_ips: mesh.pods.keys().copied().collect(), ..Redirects::default() };

        let mut resolver = std::mem::take(&mut self.resolver);
        let resolving = spawn_blocking(move || (resolver.resolve(&table, &mesh, Instant::now()), resolver));
        let Ok((ports, resolver)) = resolving.await else { return };
        self.resolver = resolver;

        for (address, port) in &ports {
            let set = if port.upstreams.is_empty() { &mut redirects.unready } else { &mut redirects.services };
            set.insert(*address);
        }

        // The proxy must know an address before its first connection arrives.
        self.workloads.set_cluster_ips(ports);
        if **self.redirects.borrow() != redirects {
            self.redirects.send_replace(Arc::new(redirects));
        }
        if new_table.is_some() && *self.table.borrow() != new_table {
            self.table.send_replace(new_table);
        }
    }
}

async fn keep_stored(mut tables: watch::Receiver<SharedTable>, mut file: StateFile<AddressTable>) {
    let mut has_failed = false;

    while has_failed || tables.changed().await.is_ok() {
        let table = tables.borrow_and_update().clone().unwrap_or_default();
        has_failed = file.save(&table).await.is_err();

        tokio::time::sleep(MIN_STORE_INTERVAL).await;
    }
}
