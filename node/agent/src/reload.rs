//! Changes the running node: applies a changed configuration, and the services of `starling register`. A configuration
//! with an error changes nothing.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::io::ErrorKind;
use std::path::PathBuf;
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use starling_admin::{ChangeReport, Registration, ReloadError, ReloadReport, ServiceChange};
use starling_config::{Config, ConfigError, Egress, KeyChanges, Loaded, Service};
use starling_connection::edge::EdgeClient;
use starling_identity::{Identity, IdentityFiles};
use starling_membership::MembershipError;
use starling_proto::{Endpoint, ServiceName, atomic_file};
use starling_proxy::inbound::LocalEndpoint;
use starling_proxy::outbound::Attestor;
use starling_telemetry::AccessLog;
use tracing::level_filters::LevelFilter;

use crate::cluster_keys::ClusterKeys;
use crate::data_plane::service_instance;
use crate::identity::IdentityManager;
use crate::listeners::{self, ListenerSpec, Listeners};
use crate::state::State;
use crate::workloads::Workloads;
use crate::{catalog_limits, certificates, data_plane};

/// Maximum wait until local callers see changed services. It usually takes milliseconds, and half a second with
/// thousands of endpoints.
const APPLY_TIMEOUT: Duration = Duration::from_secs(2);

/// Reloads the configuration.
pub(crate) struct Reloader {
    state: Arc<State>,
    identity: Arc<IdentityManager>,
    workloads: Workloads,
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
    /// Also offers the registered services again.
    pub(crate) async fn start(
        workloads: &Workloads,
        identity: &Arc<IdentityManager>,
        listeners: Listeners,
        cluster_keys: Arc<ClusterKeys>,
    ) -> Self {
        let (state, identity) = (Arc::clone(&workloads.state), Arc::clone(identity));
        let registrations = Registrations::restore(&state.config.load_full(), workloads).await;
        let changeable = Changeable { listeners, registrations }.into();
        Self { state, identity, workloads: workloads.clone(), cluster_keys, changeable, source: OnceLock::new() }
    }

    pub(crate) fn set_source(&self, source: ConfigSource) {
        let _ = self.source.set(Arc::new(source));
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
            let (source, unwritten) = (Arc::clone(&source), self.identity.unwritten_files());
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
        registrations.check_catalog_limits(&loaded.config, &registrations.services)?;
        let log = open_access_log(&current, &loaded).map_err(refused)?;
        let listening = open.prepare(specs).map_err(refused)?;

        // From here on, an error means that the node is stopping.
        let config = Arc::new(loaded.config);
        let mut changes = self.identity.replace_identity(identity).await?;
        drop(identity_change);
        self.apply_settings(&current, &config, &*source.set_log_level);
        if config.log.access != current.log.access {
            self.state.proxy.telemetry.replace_access_log(log);
        }
        if config.mesh.seeds != current.mesh.seeds {
            self.state.membership.replace_seeds(config.mesh.seeds.clone()).await.map_err(stopped)?;
        }
        changes.extend(applied.into_iter().map(|key| ChangeReport::new("changed", key)));
        changes.extend(self.apply_routes(&current, &config));
        changes.extend(self.apply_services(&current, &config, egresses).await?);
        registrations.remove_configured(&config);
        if config.defaults.source_address != current.defaults.source_address {
            registrations.offer_all(&config).await;
        }
        let mut reports = self.state.listener_reports();
        changes.extend(open.apply(listening, &mut reports).await);
        self.state.set_listener_reports(reports);
        self.state.ingresses.store(Arc::new(open.certificates()));
        self.state.config.store(Arc::clone(&config));
        self.state.recorder.on_reload(&config, changes.len()).await;
        let (before, after) = (offered(&current), offered(&config));
        let expected = |(name, _): &(&ServiceName, _)| ((*name).clone(), after.iter().any(|(one, _)| one == name));
        self.wait_until_applied(&before.iter().chain(&after).map(expected).collect::<Vec<_>>()).await?;
        let warnings = loaded.warnings.iter().map(ToString::to_string).collect();
        Ok(ReloadReport { changes, restart, warnings })
    }

    fn apply_settings(&self, current: &Config, config: &Config, set_log_level: &dyn Fn(LevelFilter)) {
        let proxy = &self.state.proxy;
        self.cluster_keys.configure(config.identity.pods.as_ref());
        proxy.defaults.store(Arc::new(config.defaults.clone()));
        proxy.limits.store(Arc::new(config.limits.clone()));
        proxy.unknown.store(Arc::new(config.capture.unknown));
        proxy.expected.store(Arc::new(data_plane::expected_services(config)));
        if config.services != current.services {
            proxy.attestor.store(Arc::new(Attestor::new(config)));
        }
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
        let services = Arc::clone(&self.state.proxy.services.borrow());
        self.state.proxy.clusters.rcu(|clusters| clusters.reroute(config.routes.clone(), &services, Instant::now()));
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

    /// Registers new and changed services, and withdraws removed ones. Open requests continue.
    async fn apply_services(
        &self,
        current: &Config,
        config: &Config,
        egresses: Vec<(Egress, Option<EdgeClient>)>,
    ) -> Result<Vec<ChangeReport>, ReloadError> {
        let (before, after) = (offered(current), offered(config));
        let mut changes = Vec::new();
        for (name, kind) in before.iter().filter(|(name, _)| !after.iter().any(|(other, _)| other == name)) {
            self.workloads.withdraw(name, LocalEndpoint::FIRST).await.map_err(stopped)?;
            changes.push(ChangeReport::new("removed", format!("{kind} {name}")));
        }
        let action =
            |name: &ServiceName| if before.iter().any(|(other, _)| *other == name) { "changed" } else { "added" };
        for service in config.services.iter().filter(|service| !current.services.contains(service)) {
            self.workloads.offer(data_plane::service_instance(service)).await.map_err(stopped)?;
            changes.push(ChangeReport::new(action(&service.name), format!("service {}", service.name)));
        }
        for (egress, tls) in egresses {
            if !current.egresses.contains(&egress) {
                self.workloads.offer(data_plane::egress_instance(&egress, tls)).await.map_err(stopped)?;
                changes.push(ChangeReport::new(action(&egress.name), format!("egress {}", egress.name)));
            } else if let Some(instance) = self.state.proxy.local_services.find(&egress.name, LocalEndpoint::FIRST)
                && let (Some(current), Some(read)) = (instance.application.tls(), tls)
                && current.adopt(&read)
            {
                changes.push(ChangeReport::new("renewed", format!("roots of egress {}", egress.name)));
            }
        }
        Ok(changes)
    }

    /// Registers or deregisters a service, or drains all of them.
    pub(crate) async fn change_services(&self, change: ServiceChange) -> Result<ReloadReport, ReloadError> {
        let registrations = &mut self.changeable.lock().await.registrations;
        let config = self.state.config.load_full();
        let (changes, expected) = match change {
            ServiceChange::Register(name, keys) => {
                (registrations.register(&config, name.clone(), keys).await?, vec![(name, true)])
            }
            ServiceChange::Deregister(name) => (registrations.deregister(&config, &name).await?, vec![(name, false)]),
            ServiceChange::Drain => {
                self.state.membership.go_away("this node drains").await.map_err(stopped)?;
                let draining = |name| ChangeReport::new("draining", format!("service {name}"));
                (self.state.offered_services().iter().map(draining).collect(), Vec::new())
            }
        };
        for change in &changes {
            tracing::info!("{change}");
        }
        self.wait_until_applied(&expected).await?;
        Ok(ReloadReport { changes, restart: Vec::new(), warnings: Vec::new() })
    }

    /// Waits until local callers see for each service whether this node offers it.
    async fn wait_until_applied(&self, expected: &[(ServiceName, bool)]) -> Result<(), ReloadError> {
        // A status request returns after the membership has processed all earlier commands.
        self.state.membership.status().await.map_err(stopped)?;
        let own = self.state.proxy.identity.load().spiffe().clone();
        let is_own = |endpoint: &Endpoint| endpoint.spiffe == own && endpoint.key.instance == LocalEndpoint::FIRST;
        let mut services = self.state.proxy.services.subscribe();
        let known = services.wait_for(|services| {
            let is_known = |name| services.get(name).is_some_and(|endpoints| endpoints.iter().any(is_own));
            expected.iter().all(|(name, is_offered)| is_known(name) == *is_offered)
        });
        let _ = tokio::time::timeout(APPLY_TIMEOUT, known).await;
        Ok(())
    }
}

/// Opens the access log if its setting has changed.
fn open_access_log(current: &Config, loaded: &Loaded) -> Result<Option<AccessLog>, ConfigError> {
    let access = &loaded.config.log.access;
    let opened = access.as_ref().filter(|_| *access != current.log.access).map(AccessLog::try_open).transpose();
    opened.map_err(|error| {
        let what = format!("the access log: {error}");
        listeners::problem(&loaded.key("log.access"), what, "choose a path that the agent may write to")
    })
}

/// The offered service names, each with its configuration section.
fn offered(config: &Config) -> Vec<(&ServiceName, &'static str)> {
    let services = config.services.iter().map(|service| (&service.name, "service"));
    services.chain(config.egresses.iter().map(|egress| (&egress.name, "egress"))).collect()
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
        let (egresses, specs) = (listeners::egresses(&loaded)?, listeners::configured(&loaded)?);
        Ok(Self { loaded, identity, egresses, specs })
    }
}

fn refused(error: impl std::fmt::Display) -> ReloadError {
    ReloadError::Refused(error.to_string())
}

fn stopped(_: MembershipError) -> ReloadError {
    ReloadError::Stopped
}

const FILE: &str = "registered.json";
/// Maximum number of services of a node. Its catalog has 256 records, one of them for the node.
pub const MAX_INSTANCES: usize = 250;

/// The registered services, kept in `node.data_dir` over restarts. A service of the configuration with the same name replaces one.
pub(crate) struct Registrations {
    path: PathBuf,
    services: BTreeMap<ServiceName, Registration>,
    workloads: Workloads,
}

impl Registrations {
    /// Offers the services that were registered before this start.
    pub(crate) async fn restore(config: &Config, workloads: &Workloads) -> Self {
        let path = config.node.data_dir.join(FILE);
        let stored = fs::read(&path).and_then(|bytes| Ok(serde_json::from_slice(&bytes)?));
        let services = stored.unwrap_or_else(|error| {
            if error.kind() != ErrorKind::NotFound {
                tracing::error!(path = %path.display(), %error, "registered services are lost: register them again");
            }
            BTreeMap::new()
        });
        let mut restored = Self { path, services, workloads: workloads.clone() };
        restored.remove_configured(config);
        restored.offer_all(config).await;
        restored
    }

    /// Offers all of them, with the defaults of this configuration.
    async fn offer_all(&self, config: &Config) {
        for (name, registration) in &self.services {
            match self.validate(config, name, registration) {
                Ok(service) => _ = self.workloads.offer(service_instance(&service)).await,
                Err(error) => tracing::error!(service = %name, %error, "a registered service is not offered"),
            }
        }
    }

    /// Forgets the services that the configuration has, so that they do not return when it no longer has them.
    pub(crate) fn remove_configured(&mut self, config: &Config) {
        let mut services = self.services.clone();
        services.retain(|name, _| !is_configured(config, name));
        if services.len() < self.services.len()
            && let Err(error) = self.store(services.clone())
        {
            tracing::warn!("{error}");
            self.services = services;
        }
    }

    pub(crate) async fn register(
        &mut self,
        config: &Config,
        name: ServiceName,
        registration: Registration,
    ) -> Result<Vec<ChangeReport>, ReloadError> {
        let service = self.validate(config, &name, &registration)?;
        let mut services = self.services.clone();
        let is_offered = self.workloads.state.proxy.local_services.all().iter().any(|one| one.service == name);
        let action = match services.insert(name.clone(), registration.clone()) {
            Some(before) if before == registration && is_offered => return Ok(Vec::new()),
            Some(_) => "changed",
            None if self.workloads.state.proxy.local_services.all().len() >= MAX_INSTANCES => {
                return Err(ReloadError::Refused(format!("this node has {MAX_INSTANCES} services, the limit")));
            }
            None => "added",
        };
        self.check_catalog_limits(config, &services)?;
        self.store(services)?;
        self.workloads.offer(service_instance(&service)).await.map_err(|_| ReloadError::Stopped)?;
        Ok(vec![ChangeReport::new(action, format!("service {name}"))])
    }

    pub(crate) async fn deregister(
        &mut self,
        config: &Config,
        name: &ServiceName,
    ) -> Result<Vec<ChangeReport>, ReloadError> {
        refuse_configured(config, name)?;
        let mut services = self.services.clone();
        services.remove(name).ok_or_else(|| ReloadError::NotRegistered(name.clone()))?;
        self.store(services)?;
        self.workloads.withdraw(name, LocalEndpoint::FIRST).await.map_err(|_| ReloadError::Stopped)?;
        Ok(vec![ChangeReport::new("removed", format!("service {name}"))])
    }

    /// Checks that the node can publish the configured and the registered services together.
    fn check_catalog_limits(
        &self,
        config: &Config,
        registered: &BTreeMap<ServiceName, Registration>,
    ) -> Result<(), ReloadError> {
        let mut instances = catalog_limits::configured_instances(config);
        let valid = registered.iter().filter_map(|(name, keys)| self.validate(config, name, keys).ok());
        instances.extend(valid.map(|service| service_instance(&service)));

        catalog_limits::check(&instances, &config.node.zone)
            .map_err(|limit| refused(format!("{limit}: {}", limit.hint())))
    }

    /// Applies the rules of `[[service]]`.
    fn validate(&self, config: &Config, name: &ServiceName, new: &Registration) -> Result<Service, ReloadError> {
        refuse_configured(config, name)?;
        if !self.workloads.may_run(name) {
            return Err(ReloadError::Refused(format!(
                "the certificate does not let this node run '{name}'; `starling identity` lists its services"
            )));
        }
        let mut keys = serde_json::to_value(new).unwrap_or_default();
        keys["name"] = name.to_string().into();
        starling_config::read_service(&keys, config).map_err(ReloadError::Refused)
    }

    fn store(&mut self, services: BTreeMap<ServiceName, Registration>) -> Result<(), ReloadError> {
        let text = serde_json::to_vec_pretty(&services).unwrap_or_default();
        let failed = |error| ReloadError::Refused(format!("{} cannot be written: {error}", self.path.display()));
        atomic_file::replace(&self.path, &text, atomic_file::PUBLIC).map_err(failed)?;
        self.services = services;
        Ok(())
    }
}

fn is_configured(config: &Config, name: &ServiceName) -> bool {
    let services = config.services.iter().map(|service| &service.name);
    services.chain(config.egresses.iter().map(|egress| &egress.name)).any(|configured| configured == name)
}

fn refuse_configured(config: &Config, name: &ServiceName) -> Result<(), ReloadError> {
    if is_configured(config, name) {
        let reason = format!("'{name}' is a service of the configuration: change it there, and run `starling reload`");
        return Err(ReloadError::Refused(reason));
    }
    Ok(())
}
