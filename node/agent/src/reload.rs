//! Changes the running node: applies a changed configuration, and the services of `starling register`. A configuration
//! with an error changes nothing.

use std::collections::BTreeSet;
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use starling_admin::{ChangeReport, ReloadError, ReloadReport, ServiceChange};
use starling_config::{Config, ConfigError, Egress, KeyChanges, Loaded, Service};
use starling_connection::edge::EdgeClient;
use starling_identity::{Identity, IdentityFiles};
use starling_membership::MembershipError;
use starling_proto::ServiceName;
use starling_proto::mesh::v1::Drain;
use starling_telemetry::AccessLog;
use tracing::level_filters::LevelFilter;

use crate::cluster_keys::ClusterKeys;
use crate::identity::IdentityManager;
use crate::listeners::{self, ListenerSpec, Listeners};
use crate::registry::registered::{self, Registrations};
use crate::registry::{Applied, InstanceSource, Registry, configured};
use crate::state::State;
use crate::workloads::Workloads;
use crate::{certificates, preflight};

/// Maximum wait until local callers see changed services. It usually takes milliseconds, and half a second with
/// thousands of endpoints.
const APPLY_TIMEOUT: Duration = Duration::from_secs(2);
/// Interval at which a failed write of the registrations is repeated.
const REPAIR_INTERVAL: Duration = Duration::from_secs(2);

/// Reloads the configuration.
pub(crate) struct Reloader {
    state: Arc<State>,
    identity: Arc<IdentityManager>,
    registry: Registry,
    cluster_keys: Arc<ClusterKeys>,
    /// Locked for a whole change, so that only one runs at a time.
    changeable: tokio::sync::Mutex<Changeable>,
    source: OnceLock<Arc<ConfigSource>>,
}

struct Changeable {
    listeners: Listeners,
    registrations: Registrations,
}

impl Reloader {
    pub(crate) fn new(
        workloads: &Workloads,
        identity: &Arc<IdentityManager>,
        listeners: Listeners,
        registrations: Registrations,
        cluster_keys: Arc<ClusterKeys>,
    ) -> Self {
        Self {
            state: Arc::clone(&workloads.state),
            identity: Arc::clone(identity),
            registry: workloads.registry.clone(),
            cluster_keys,
            changeable: Changeable { listeners, registrations }.into(),
            source: OnceLock::new(),
        }
    }

    /// Writes the registrations again after a damaged file or a failed write, once the disk allows it.
    pub(crate) async fn keep_registrations_saved(self: Arc<Self>) {
        let mut ticks = crate::ticks::every(REPAIR_INTERVAL);
        loop {
            ticks.tick().await;
            self.changeable.lock().await.registrations.repair_file().await;
        }
    }

    pub(crate) fn set_source(&self, source: ConfigSource) {
        let _ = self.source.set(Arc::new(source));
    }

    /// Finds the errors in the files on disk that would fail the next start.
    pub(crate) async fn check_files(&self) -> Result<(), ConfigError> {
        let Some(source) = self.source.get().map(Arc::clone) else { return Ok(()) };
        let unwritten = self.identity.unwritten_files();

        let current = self.state.config.load_full();
        let mut own_ports = preflight::listener_ports(&self.state.listener_reports());
        own_ports.extend([current.mesh.gossip_port, current.mesh.quic_port]);
        own_ports.extend(current.mesh.link_port);
        own_ports.extend(current.admin.listen.map(|listen| listen.address.port()));

        let checking = tokio::task::spawn_blocking(move || {
            let (mut loaded, _) = (source.read)(&unwritten)?;
            configured::check_catalog_limits(&loaded)?;
            preflight::check_files(&mut loaded)?;
            preflight::check_addresses(&loaded, &own_ports)
        });
        checking.await.unwrap_or(Ok(()))
    }

    /// Reads and applies the configuration, and logs the result. Always reopens the access log, for log rotation.
    pub(crate) async fn reload(&self) -> Result<ReloadReport, ReloadError> {
        self.state.proxy.telemetry.reopen();
        let outcome = self.read_and_apply().await;
        match &outcome {
            Ok(report) => {
                let changes: Vec<_> = report.changes.iter().map(ToString::to_string).collect();
                let changes = if changes.is_empty() { "nothing changed".to_owned() } else { changes.join(", ") };
                tracing::info!("configuration reloaded: {changes}");
                if !report.restart.is_empty() {
                    tracing::warn!("these keys changed and need a restart of the agent: {}", report.restart.join(", "));
                }
            }
            Err(error) => tracing::error!("configuration not reloaded, the one in use stays: {error}"),
        }
        outcome
    }

    async fn read_and_apply(&self) -> Result<ReloadReport, ReloadError> {
        let Changeable { listeners: open, registrations } = &mut *self.changeable.lock().await;
        if self.state.proxy.drain.is_started() {
            return Err(ReloadError::Stopped);
        }

        let source = self.source.get().map(Arc::clone).ok_or(ReloadError::NoFile)?;
        let identity_change = self.identity.begin_change().await;
        let reading = {
            let source = Arc::clone(&source);
            let unwritten = self.identity.unwritten_files();
            tokio::task::spawn_blocking(move || ReloadInput::read(&source, &unwritten)).await
        };
        let read = reading.map_err(refused)?.map_err(refused)?;
        let ReloadInput { mut loaded, identity, egresses, specs } = read;

        let current = self.state.config.load_full();
        if let Some(file) = loaded.emptied_file(&current) {
            let reason = format!("{}: is empty, which would remove all services: was the disk full?", file.display());
            return Err(ReloadError::Refused(reason));
        }
        let KeyChanges { applied, restart } = loaded.config.keep_restart_keys(&current);
        self.identity.check_identity(&identity).await.map_err(|error| {
            refused(listeners::problem(&loaded.key("identity.dir"), error.to_string(), error.hint()))
        })?;

        let instances = configured::instances(&loaded.config, egresses);
        let update = registrations.with_configured(&loaded.config, instances.clone());
        self.registry.check(&update).await.map_err(|refusal| match refusal.source {
            InstanceSource::Configuration => refused(configured::error(&loaded, &refusal)),
            _ => refusal.into(),
        })?;
        let log = open_access_log(&current, &loaded).map_err(refused)?;
        let listening = open.prepare(specs).map_err(refused)?;

        // From here on, an error means that the node is stopping.
        let config = Arc::new(loaded.config);
        let mut changes = self.identity.replace_identity(identity).await?;
        drop(identity_change);

        self.apply_settings(&current, &config, &*source.set_log_level);
        self.state.programs.update(&config, &registrations.services(&config)).await;
        if config.log.access != current.log.access {
            self.state.proxy.telemetry.replace_access_log(log);
        }
        if config.mesh.seeds != current.mesh.seeds {
            self.state.membership.replace_seeds(config.mesh.seeds.clone()).await.map_err(stopped)?;
        }

        changes.extend(applied.into_iter().map(|key| ChangeReport::new("changed", key)));
        changes.extend(self.apply_routes(&current, &config));
        let offered = registrations.apply_configuration(&config, instances).await;
        changes.extend(offered.changes);
        changes.extend(other_service_changes(&current.services, &config.services, &offered.services));

        let mut reports = self.state.listener_reports();
        changes.extend(open.apply(listening, &mut reports).await);
        self.state.set_listeners(reports, open.certificates());

        self.state.config.store(Arc::clone(&config));
        self.state.reloads.send_replace(());
        if !changes.is_empty() {
            self.state.recorder.on_reload();
        }

        let mut warnings = self.wait_until_visible(&offered.services).await?;
        warnings.extend(loaded.warnings.iter().map(ToString::to_string));
        warnings.extend(offered.refusals.iter().map(ToString::to_string));
        Ok(ReloadReport { changes, restart, warnings })
    }

    fn apply_settings(&self, current: &Config, config: &Config, set_log_level: &dyn Fn(LevelFilter)) {
        self.cluster_keys.configure(config.identity.pods.as_ref());

        if config.log.level != current.log.level {
            set_log_level(config.log.level);
        }
        for pool in &self.state.pools {
            pool.set_connect_timeout(config.defaults.connect_timeout);
        }
    }

    fn apply_routes(&self, current: &Config, config: &Config) -> Vec<ChangeReport> {
        if config.routes == current.routes {
            return Vec::new();
        }

        let services = self.state.discovery.services();
        self.state
            .discovery
            .clusters
            .rcu(|clusters| clusters.reroute(config.routes.clone(), &services, Instant::now()));

        let all: BTreeSet<_> = current.routes.keys().chain(config.routes.keys()).collect();
        let compared =
            all.into_iter().map(|service| (service, current.routes.get(service), config.routes.get(service)));
        let changed = compared.filter(|(_, before, after)| before != after);
        let describe = |(service, before, after): (&ServiceName, Option<_>, Option<_>)| {
            let action = match (before, after) {
                (None, _) => "added",
                (_, None) => "removed",
                _ => "changed",
            };
            ChangeReport::new(action, format!("route {service}"))
        };
        changed.map(describe).collect()
    }

    /// Registers or deregisters an instance, or drains all of them.
    pub(crate) async fn change_services(&self, change: ServiceChange) -> Result<ReloadReport, ReloadError> {
        // Wait for the health checks before taking the lock, so that a slow program delays no other change.
        if let ServiceChange::Register(name, keys) = &change {
            registered::check_replacement(&self.registry, &self.state.config.load_full(), name, keys).await?;
        }

        let registrations = &mut self.changeable.lock().await.registrations;
        let config = self.state.config.load_full();
        let programs = &self.state.programs;
        let before = programs.all();
        let mut callers = programs.identified();

        let Applied { mut changes, services, .. } = match change {
            ServiceChange::Register(name, keys) => {
                callers.push(name.service.clone());
                registrations.register(&config, name, keys).await?
            }
            ServiceChange::Deregister(name) => registrations.deregister(&config, name).await?,
            ServiceChange::Drain => {
                self.state.membership.go_away("this node drains", Drain::Leaving).await.map_err(stopped)?;
                self.state.gateway.drain();

                let services = self.state.offered_services().into_iter().map(|name| format!("service {name}"));
                let links = self.state.gateway.links().into_iter().map(|link| format!("link {}", link.name));
                let changes = services.chain(links).map(|subject| ChangeReport::new("draining", subject)).collect();
                Applied { changes, ..Applied::default() }
            }
        };

        programs.update(&config, &registrations.services(&config)).await;
        changes.extend(other_service_changes(&before, &programs.all(), &services));
        for change in &changes {
            tracing::info!("{change}");
        }

        let mut warnings = self.wait_until_visible(&services).await?;
        warnings.extend(programs.identity_warnings(callers));
        Ok(ReloadReport { changes, restart: Vec::new(), warnings })
    }

    /// Waits until local callers see the changes of these services. Returns warnings.
    async fn wait_until_visible(&self, services: &BTreeSet<ServiceName>) -> Result<Vec<String>, ReloadError> {
        // A status request returns after the membership has processed all earlier commands.
        self.state.membership.status().await.map_err(stopped)?;

        match tokio::time::timeout(APPLY_TIMEOUT, self.registry.wait_until_visible(services)).await {
            Ok(()) => Ok(Vec::new()),
            Err(_) => Ok(vec!["the change is applied, but callers do not see it yet: run `starling check`".to_owned()]),
        }
    }
}

/// Changes of keys that the registry does not see, such as `user` and `log`.
fn other_service_changes(before: &[Service], after: &[Service], reported: &BTreeSet<ServiceName>) -> Vec<ChangeReport> {
    let changed = after.iter().filter(|service| !before.contains(service));
    let names: BTreeSet<_> = changed.map(|service| service.name.clone()).collect();
    names.difference(reported).map(|name| ChangeReport::new("changed", format!("service {name}"))).collect()
}

/// Opens the access log if its setting has changed.
fn open_access_log(current: &Config, loaded: &Loaded) -> Result<Option<AccessLog>, ConfigError> {
    let access = &loaded.config.log.access;
    if *access == current.log.access {
        return Ok(None);
    }

    let opened = access.as_ref().map(AccessLog::try_open).transpose();
    opened.map_err(|error| {
        let what = format!("the access log: {error}");
        listeners::problem(&loaded.key("log.access"), what, "choose a path that the agent may write to")
    })
}

/// Reads and validates the configuration and its identity. The given files override those on disk.
pub type ReadConfig = dyn Fn(&IdentityFiles) -> Result<(Loaded, Identity), ConfigError> + Send + Sync;

/// Callbacks for a reload: reading the configuration, and applying the log level.
pub struct ConfigSource {
    /// Reads the configuration.
    pub read: Box<ReadConfig>,
    /// Changes the level of the diagnostics on stderr.
    pub set_log_level: Box<dyn Fn(LevelFilter) + Send + Sync>,
}

/// A configuration with all files that it names.
struct ReloadInput {
    loaded: Loaded,
    identity: Identity,
    egresses: Vec<(Egress, Option<EdgeClient>)>,
    specs: Vec<ListenerSpec>,
}

impl ReloadInput {
    /// Blocks on file I/O.
    fn read(source: &ConfigSource, unwritten: &IdentityFiles) -> Result<Self, ConfigError> {
        let (mut loaded, identity) = (source.read)(unwritten)?;
        loaded.warnings.extend(certificates::certificate_warnings(&loaded, Some(&identity)));
        loaded.log_warnings();
        let egresses = listeners::egresses(&loaded)?;
        let specs = listeners::configured(&loaded)?;
        Ok(Self { loaded, identity, egresses, specs })
    }
}

fn refused(error: impl std::fmt::Display) -> ReloadError {
    ReloadError::Refused(error.to_string())
}

fn stopped(_: MembershipError) -> ReloadError {
    ReloadError::Stopped
}
