//! The running agent. [`Node`] binds all sockets, starts the membership and the proxy, connects the two, and stops
//! them.
//!
//! A shard is one of the threads that serve requests.

mod admin_api;
mod bind;
mod certificates;
mod check;
mod cluster_keys;
mod containers;
mod control;
mod data_plane;
mod dns;
mod exposure;
mod fault_hits;
mod health;
mod home_reports;
mod identity;
mod inventory;
mod link_faults;
mod link_reports;
mod links;
mod listeners;
mod local_programs;
mod memory;
mod mesh_history;
mod name_list;
mod node_metrics;
mod preflight;
mod quotas;
mod rate_limit_service;
mod recorder;
mod registry;
mod reload;
mod reports;
mod routes;
mod search;
mod service_reports;
mod services;
mod sites;
mod start_error;
mod start_gate;
mod state;
mod state_files;
mod stop;
mod successor;
mod syn_filters;
mod takeover;
mod ticks;
mod traceparent;
mod traffic_capture;
mod updates;
mod vips;
pub mod watchdog;
mod workloads;

use std::net::IpAddr;
use std::sync::Arc;
use std::thread::JoinHandle;
use std::time::Instant;

use admin_api::{AdminApi, AdminThread};
use bind::BoundSockets;
pub use certificates::certificate_warnings;
use check::Checker;
use cluster_keys::ClusterKeys;
pub use cluster_keys::check_key_url;
use containers::Containers;
pub use containers::upgrade_check::{ContainerCalls, ContainerHomes};
use control::Control;
use data_plane::Shards;
use dns::DnsServers;
pub use dns::Programs;
use futures_util::future::LocalBoxFuture;
use identity::IdentityManager;
use listeners::Listeners;
use mesh_history::MeshHistory;
pub use preflight::{check_addresses, check_files, check_start, listener_ports};
use recorder::{HistoryClock, Recorder};
pub use registry::configured::check_catalog_limits;
use registry::registered::Registrations;
pub use registry::{ExternalHost, Instance, InstancePort, InstanceSource, Refusal, RefusalCause, Registry, Target};
use reload::Reloader;
pub use reload::{ConfigSource, ReadConfig};
use sites::Sites;
pub use starling_admin::CheckReport;
use starling_admin_server::MeshView;
pub use starling_balancing::ConcurrencyLimit;
use starling_config::{Config, Loaded};
use starling_connection::Tls;
use starling_connection::drain;
pub use starling_connection::drain::Cut;
use starling_host::dns::VirtualIpTable;
pub use starling_host::parcel::Parcel;
use starling_host::state_file::DamagedFiles;
use starling_host::task::spawn;
use starling_identity::{Identity, IdentityFiles, IdentityStore};
use starling_link::Gateway;
use starling_membership::{EnrollmentConfig, EnrollmentServer, Heartbeat, Membership, MembershipConfig};
use starling_proxy::inbound::LocalServices;
pub use starling_proxy::inbound::Readiness;
pub use starling_proxy::parking::FORMAT_VERSION as PARCEL_VERSION;
pub use starling_proxy::{Affinities, Affinity, ClusterPort, PodNetwork, PodNetworkTable, Upstream, pod_filter};
use starling_proxy::{Discovery, ProxyState};
pub use start_error::StartError;
use start_error::{membership_error, open_telemetry};
use state::{ClockOffset, Connections, Monitors, OwnAddress, State};
pub use stop::{Stopped, Unfinished};
pub use successor::Successor;
use takeover::Takeover;
pub use takeover::{Inheritance, TAKEOVER_FORMAT};
use tokio_util::sync::CancellationToken;
use traffic_capture::Redirects;
use watchdog::Watchdog;
pub use workloads::Workloads;
pub use workloads::cluster_ips::MeshSnapshot;
pub use workloads::direct::{DirectCaller, DirectCallers, DirectTarget};

/// A running node.
pub struct Node {
    state: Arc<State>,
    workloads: Workloads,
    address: OwnAddress,
    identity: Arc<IdentityManager>,
    reloader: Arc<Reloader>,
    admin_api: Arc<AdminApi>,
    admin: AdminThread,
    redirects: Arc<Redirects>,
    takeover: Arc<Takeover>,
    shards: Vec<JoinHandle<()>>,
    stop_shards: CancellationToken,
    /// Stops all background tasks except gossip.
    stop: CancellationToken,
}

impl Node {
    /// Binds all configured addresses, starts the shards and joins the mesh. Call it on a single-threaded runtime that
    /// serves no requests: the membership runs there.
    ///
    /// # Errors
    /// If a configured address or file is not available. Nothing runs then.
    pub fn start(
        programs: Programs,
        loaded: &Loaded,
        identity: Identity,
        inheritance: Inheritance,
    ) -> LocalBoxFuture<'_, Result<Self, StartError>> {
        // An `async fn` is compiled in each crate that awaits it, with all its tasks, and at that crate's optimization level.
        Box::pin(Self::assemble(programs, loaded, identity, inheritance))
    }

    async fn assemble(
        programs: Programs,
        loaded: &Loaded,
        identity: Identity,
        mut inheritance: Inheritance,
    ) -> Result<Self, StartError> {
        check_catalog_limits(loaded)?;
        let config = loaded.config.clone();
        inheritance.check_start(loaded)?;
        inheritance.stop_unless_compatible(&config, identity.node_id()).await;
        let identity = IdentityStore::new(identity);
        let tls = Tls::with_store(&identity).map_err(|error| StartError::System(error.to_string()))?;
        let mut bound = BoundSockets::bind(loaded, inheritance.take_sockets())?;
        let history_clock = HistoryClock::new();
        let (telemetry, exporter) = open_telemetry(loaded, history_clock)?;

        // An error up to here does not affect an earlier process.
        inheritance.release().await;
        let (admin_server, rate_limit_service) = bound.bind_control(loaded)?;
        let is_resolver = config.dns.listen.is_some_and(|listen| listen.address.port() == dns::DNS_PORT);
        let vips_file = config.node.data_dir.join(VirtualIpTable::FILE);
        let vips = Arc::new(VirtualIpTable::open(bound.vip_range, vips_file, is_resolver));
        let dns = DnsServers::bind(&mut bound, loaded, &vips, programs)?;
        // Close unused inherited sockets.
        drop(std::mem::take(&mut bound.inherited_fds));
        let mut containers = if programs == Programs::Host { Some(Containers::connect().await) } else { None };

        // Check this before the membership starts. Afterwards, the data directory of a new node looks used too, and the
        // registry would take the node for an upgraded one.
        let has_run = starling_membership::has_run(&config.node.data_dir);

        // Join last, so that peers never see a failed start.
        let membership = membership_config(&config, &identity, &tls);
        let membership = if inheritance.is_served() {
            Box::pin(Membership::succeed(membership)).await
        } else {
            Box::pin(Membership::start(membership)).await
        };
        let membership = membership.map_err(|error| membership_error(loaded, error))?;
        let start = start_gate::Start::begin(&config, &identity.load(), &membership, has_run);
        // Open the recorder only after the membership has locked the data directory.
        let recorder = Recorder::open(&config, &telemetry, history_clock).await;

        let (drain, watch) = drain::channel();
        let instances = registry::configured::instances(&config, listeners::egresses(loaded)?);
        let discovery = Arc::new(Discovery::new(&config, &membership.view().load().services, Arc::clone(&vips)));
        let local_services = LocalServices::new(quotas::open(&config.node.data_dir, membership.id()));
        let proxy = ProxyState::new(
            &config,
            identity.clone(),
            Arc::clone(&discovery),
            local_services,
            Arc::clone(&telemetry),
            watch,
        );
        let proxy = Arc::new(proxy);
        let is_restart = !inheritance.parked.is_empty() || inheritance.running() > 0;
        for parcel in std::mem::take(&mut inheritance.parked) {
            proxy.parking.restore(parcel);
        }

        // No instance outside a declared home may be announced as ready.
        updates::apply_homes(&proxy, &membership.documents().load());

        let damaged_files = DamagedFiles::default();
        let registry = Registry::new(&config.node, &proxy, &membership, has_run, &damaged_files);
        let mut registrations = Registrations::load(&registry, &instances, &damaged_files);
        registrations.apply_configuration(&config, instances).await;
        let local_programs = local_programs::LocalPrograms::new(&proxy, &recorder);
        local_programs.update(&config, &registrations.services(&config)).await;
        if let Some(containers) = &mut containers {
            // Offer the containers before the first request of a peer, which may still know them from the last run.
            containers.offer(&registry, &config, &identity.load_full()).await;
        }

        let sites = Sites::open(&config, &proxy, &damaged_files).await;
        let policies = updates::start_policies(&proxy, &membership).await;
        let stop = CancellationToken::new();
        let control = Control::new(&stop);
        let released = &control.stop;
        let stop_shards = CancellationToken::new();
        let clock = Arc::<ClockOffset>::default();
        let (enrollment, cluster_keys) = enrollment_server(&config, &identity, &membership, &clock);
        let gateway = Gateway::new(&config, &proxy, membership.documents());
        let gateway = Arc::new(gateway.map_err(|error| StartError::System(error.to_string()))?);
        let links = links::LinkUpdater::start(&gateway, &proxy, &membership, &registry).await;
        let shards =
            Shards::start(&config, &mut bound, &proxy, &tls, &membership, &enrollment, &gateway, &stop_shards)?;
        spawn(stop.clone().run_until_cancelled_owned(links.run()));

        let has_seeds = config.mesh.has_other_seeds();
        spawn(services::follow_services(Arc::clone(&discovery), membership.clone(), policies.clone(), has_seeds));
        spawn(node_metrics::log_tcp_fallbacks(tls.udp_reachability().subscribe()));
        spawn(link_faults::follow_link_faults(
            Arc::clone(&discovery),
            Arc::clone(tls.link_faults()),
            membership.clone(),
            policies.clone(),
            config.mesh.virtual_network,
        ));

        let quotas = Arc::clone(proxy.inbound.services.quotas());
        let serves_gateways = config.quota.listen.is_some();
        spawn(quotas::exchange(Arc::clone(&proxy), membership.clone(), policies.clone(), serves_gateways));
        if let Some(service) = rate_limit_service {
            let started = service.start(Arc::clone(&quotas), identity.clone(), control.task());
            started.map_err(|error| StartError::System(format!("the rate limit service: {error}")))?;
        }

        spawn(updates::publish_load(Arc::clone(&proxy), membership.clone()));
        spawn(updates::exchange_breaker_trips(Arc::clone(&proxy), membership.clone(), Arc::clone(&recorder)));
        spawn(health::watch(Arc::clone(&proxy), registry.clone(), Arc::clone(&recorder), is_restart, stop.clone()));
        spawn(stop.clone().run_until_cancelled_owned(registry::homes::follow(registry.clone())));
        spawn(memory::release_free_memory(stop.clone()));

        let redirects = Redirects::new(&bound, &config);
        spawn(proxy.drain.clone().while_active(Arc::clone(&redirects).keep_active()));
        let watchdog = start_watchdog(&membership, &stop)?;
        let listeners = Listeners::new(bound.listeners, shards.listener_senders.clone(), shards.udp_senders.clone());
        telemetry.with(node_metrics::describe);

        let monitors = Monitors { watchdog, clock: Arc::clone(&clock), recorder: Arc::clone(&recorder), damaged_files };
        let state = Arc::new(State::new(
            &config,
            &membership,
            &proxy,
            local_programs,
            policies.clone(),
            Connections { pools: shards.pools, tls, gateway },
            monitors,
        ));
        state.set_listeners(bound.reports, listeners.certificates());

        let identity = Arc::new(IdentityManager::new(&state));
        let dns = dns.serve(&state, shards.vip_senders, shards.udp_senders, &stop);
        let workloads = Workloads { state: Arc::clone(&state), registry, shards: shards.listener_senders, dns };
        let reloader = Arc::new(Reloader::new(&workloads, &identity, listeners, registrations, cluster_keys));
        spawn(released.clone().run_until_cancelled_owned(Arc::clone(&reloader).keep_registrations_saved()));
        start.open_when_current(&state, workloads.registry().clone(), policies);
        if let Some(containers) = containers {
            spawn(stop.clone().run_until_cancelled_owned(containers.run(workloads.clone(), control.task())));
        }

        spawn(released.clone().run_until_cancelled_owned(sites.run(Arc::clone(&state))));
        spawn(clock.measure(membership.clone(), released.clone()));
        spawn(Arc::clone(&enrollment).record_absences(released.clone()));
        spawn(enrollment.maintain_records());
        spawn(Arc::clone(&identity).run(released.clone()));
        spawn(certificates::log_warnings(Arc::clone(&state), Arc::clone(&identity), released.clone()));

        let history = MeshHistory::new(&state, &identity, workloads.registry());
        membership.serve_history(history.reader());
        let mesh_view = Arc::new(MeshView::new(history));
        let checker = Arc::new(Checker::new(&state, workloads.registry(), &identity, &reloader, &mesh_view));
        let admin_api = Arc::new(AdminApi::new(
            &state,
            &identity,
            Arc::clone(&checker),
            &reloader,
            workloads.registry(),
            &mesh_view,
        ));
        membership.serve_admin(admin_api.remote_reader());

        let keep_current = Arc::clone(&state).keep_current(released.clone());
        let record =
            recorder.run(membership.clone(), Arc::clone(&state.proxy), released.clone(), move || mesh_view.sweep());
        let save_quotas = quotas::keep_saved(quotas, config.node.data_dir.clone(), released.clone());
        let save_vips = vips.keep_persisted(released.clone());
        let hits = fault_hits::FaultHits::restore(discovery, &config.node.data_dir, &state.damaged_files);
        let save_hits = hits.keep_saved(released.clone());
        // In a large mesh a check takes long enough to stall gossip.
        let check = released.clone().run_until_cancelled_owned(checker.run_periodically());
        let background = async { _ = tokio::join!(keep_current, record, save_quotas, save_vips, save_hits, check) };
        let admin = AdminThread::start(
            admin_server,
            Arc::clone(&admin_api),
            exporter,
            background,
            control.task(),
            stop.clone(),
        );
        let admin = admin.map_err(|error| StartError::System(format!("the admin thread: {error}")))?;

        let takeover = Takeover::start(&state, inheritance, bound.ports, drain, control).await;
        let address = OwnAddress::new(loaded);
        let shards = shards.threads;
        Ok(Self {
            state,
            workloads,
            address,
            identity,
            reloader,
            admin_api,
            admin,
            redirects,
            takeover,
            shards,
            stop_shards,
            stop,
        })
    }

    /// Members, services and gossip counters.
    pub fn membership(&self) -> &Membership {
        &self.state.membership
    }

    /// Adds and removes programs.
    pub const fn workloads(&self) -> &Workloads {
        &self.workloads
    }

    /// The admin API, for calls within the process.
    pub fn source(&self) -> Arc<dyn starling_admin_server::Source> {
        Arc::clone(&self.admin_api) as _
    }

    /// Waits until the node is ready, and takes the new connections.
    pub async fn ready(&self) {
        self.state.proxy.drain.clone().opened().await;
        self.state.ready().await;
    }

    /// Waits until the host has lost the address of this node, and returns its new address. The node must then restart.
    pub fn moved(&self) -> impl Future<Output = IpAddr> + use<> {
        self.address.clone().changed()
    }

    /// Whether the node has other seeds than itself, and no other member is up.
    pub fn is_alone(&self) -> bool {
        self.state.is_alone()
    }

    /// Sets how a reload reads the configuration. Without it, a reload only reopens the access log.
    pub fn reload_with(&self, source: ConfigSource) {
        self.reloader.set_source(source);
    }

    /// Writes the identity that the node started with, in the background. Until then it overrides the files on disk.
    pub fn write_identity(&self, files: IdentityFiles) {
        let identity = Arc::clone(&self.identity);
        spawn(async move { identity.write_files(files).await });
    }

    /// Reloads the configuration in the background, and logs the result. After a release, only the next process does.
    pub fn reload(&self) {
        if self.takeover.control.stop.is_cancelled() {
            return;
        }
        let reloader = Arc::clone(&self.reloader);
        spawn(async move { reloader.reload().await });
    }

    /// Waits until the node must be stopped: a later process asks for that, or this one is retired and has finished.
    pub fn dismissed(&self) -> impl Future<Output = Successor> + use<> {
        self.takeover.dismissed()
    }

    /// Once this is cancelled, [`Self::stop`] waits only for short requests.
    pub fn urgency(&self) -> CancellationToken {
        self.takeover.is_urgent.clone()
    }
}

fn enrollment_server(
    config: &Config,
    identity: &IdentityStore,
    membership: &Membership,
    clock: &Arc<ClockOffset>,
) -> (Arc<EnrollmentServer>, Arc<ClusterKeys>) {
    let clock = Arc::clone(clock);
    let cluster_keys = Arc::<ClusterKeys>::default();
    cluster_keys.configure(config.identity.pods.as_ref());
    let config = EnrollmentConfig {
        identity: identity.clone(),
        identity_dir: config.identity.dir.clone(),
        data_dir: config.node.data_dir.clone(),
        renew_grace: config.identity.renew_grace,
        pods: Arc::clone(&cluster_keys) as _,
        clock_offset: Box::new(move || clock.certain_seconds()),
    };
    (EnrollmentServer::new(config, membership), cluster_keys)
}

/// Watches the gossip loop and the main thread that runs it.
fn start_watchdog(membership: &Membership, stop: &CancellationToken) -> Result<Watchdog, StartError> {
    let thread = Arc::new(Heartbeat::new(Instant::now()));
    spawn(watchdog::send_heartbeats(Arc::clone(&thread), stop.clone()));
    let started = Watchdog::start(membership.heartbeat(), thread);
    started.map_err(|error| StartError::System(format!("the watchdog: {error}")))
}

fn membership_config(config: &Config, identity: &IdentityStore, tls: &Tls) -> MembershipConfig {
    MembershipConfig {
        identity: identity.clone(),
        tls: tls.clone(),
        advertise: config.mesh.address(),
        bind: config.mesh.bind,
        seeds: config.mesh.seeds.clone(),
        data_dir: config.node.data_dir.clone(),
        zone: config.node.zone.clone(),
        shards: u32::try_from(config.node.shards.get()).unwrap_or(u32::MAX),
        member_limit: starling_proto::MEMBER_LIMIT,
        carriers: config.mesh.carriers,
        timings: starling_membership::Timings::default(),
    }
}
