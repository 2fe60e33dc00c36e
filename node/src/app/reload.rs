//! Applying a changed configuration to the running node: all of it, or, if there is an error in it, nothing.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::{Duration, Instant};

use starling_proto::ServiceName;
use starling_transport::edge::EdgeClient;
use starling_transport::{Identity, IdentityFiles};
use tracing::level_filters::LevelFilter;

use super::config_source::ConfigSource;
use super::error::StartError;
use super::listeners::{self, Wanted, change};
use super::state::State;
use super::{certificates, edge, local_services};
use crate::admin::{ChangeReport, ReloadError, ReloadReport};
use crate::config::{Config, ConfigError, Egress, KeyChanges, Loaded};
use starling_membership::MembershipError;
use starling_proxy::inbound::LocalInstance;
use starling_proxy::outbound::Attestor;
use starling_telemetry::AccessLog;

/// An instance that was removed or replaced still serves callers that have not learnt of it for so long.
const SERVES_ON: Duration = Duration::from_secs(10);
/// A change of services is usually known to this node's own callers within milliseconds; where there are thousands of
/// endpoints, within half a second.
const IN_FORCE: Duration = Duration::from_secs(2);

/// A configuration with all files that it names.
struct Read {
    loaded: Loaded,
    identity: Identity,
    egresses: Vec<(Egress, Option<EdgeClient>)>,
    wanted: Vec<Wanted>,
}

impl Read {
    /// Blocks on files.
    fn again(source: &ConfigSource, unwritten: &IdentityFiles) -> Result<Self, StartError> {
        let (mut loaded, identity) = (source.read)(unwritten)?;
        loaded.warnings.extend(certificates::warnings(&loaded, Some(&identity)));
        loaded.log_warnings();
        let (egresses, wanted) = (edge::egresses(&loaded)?, listeners::wanted(&loaded)?);
        Ok(Self { loaded, identity, egresses, wanted })
    }
}

impl From<StartError> for ReloadError {
    fn from(error: StartError) -> Self {
        Self::Refused(error.to_string())
    }
}

/// The driver has ended.
fn stopped(_: MembershipError) -> ReloadError {
    ReloadError::Stopped
}

impl State {
    /// Reads the configuration again and applies it, and says in the log what came of it. Opens the access log anew in any
    /// case: its file may have been moved away.
    ///
    /// # Errors
    /// If there is an error in the configuration or in a file that it names. Then nothing changes.
    pub(super) async fn reload_config(&self) -> Result<ReloadReport, ReloadError> {
        self.proxy.telemetry.reopen();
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
        // One reload at a time.
        let mut open = self.listeners.lock().await;
        if self.proxy.drain.is_started() {
            return Err(ReloadError::Stopped);
        }
        let source = self.config_source.get().map(Arc::clone).ok_or(ReloadError::NoFile)?;
        let reading = {
            let (source, unwritten) = (Arc::clone(&source), self.unwritten_files());
            tokio::task::spawn_blocking(move || Read::again(&source, &unwritten)).await
        };
        let read = reading.map_err(|error| ReloadError::Refused(error.to_string()))??;
        let Read { mut loaded, identity, egresses, wanted } = read;
        let current = self.config.load_full();
        if let Some(file) = loaded.emptied_file(&current) {
            let reason = format!("{}: is empty, which would remove all services: was the disk full?", file.display());
            return Err(ReloadError::Refused(reason));
        }
        let KeyChanges { applied, restart } = loaded.config.keep_restart_keys(&current);
        let other = |error: starling_transport::IdentityMismatch| {
            loaded.key("identity.dir").problem(error.to_string(), error.hint())
        };
        self.check_identity(&identity).await.map_err(other).map_err(ConfigError::from).map_err(StartError::from)?;
        let log = open_access_log(&current, &loaded)?;
        let listening = open.prepare(wanted)?;

        // Nothing below fails but by the node's end.
        let config = Arc::new(loaded.config);
        let mut changes = self.renew_identity(identity).await?;
        self.apply_settings(&current, &config, &*source.set_log_level);
        if config.log.access != current.log.access {
            self.proxy.telemetry.replace_access_log(log);
        }
        if config.mesh.seeds != current.mesh.seeds {
            self.membership.replace_seeds(config.mesh.seeds.clone()).await.map_err(stopped)?;
        }
        changes.extend(applied.into_iter().map(|key| change("changed", key)));
        changes.extend(self.apply_routes(&current, &config));
        changes.extend(self.apply_services(&current, &config, egresses).await?);
        let mut ways = self.listened_on();
        changes.extend(open.apply(listening, &mut ways).await);
        *self.ways.lock() = ways;
        self.ingresses.store(Arc::new(open.certificates()));
        self.config.store(Arc::clone(&config));
        self.wait_until_in_force(&current, &config).await?;
        let warnings = loaded.warnings.iter().map(ToString::to_string).collect();
        Ok(ReloadReport { changes, restart, warnings })
    }

    fn apply_settings(&self, current: &Config, config: &Config, set_log_level: &dyn Fn(LevelFilter)) {
        let proxy = &self.proxy;
        proxy.defaults.store(Arc::new(config.defaults.clone()));
        proxy.limits.store(Arc::new(config.limits.clone()));
        proxy.unknown.store(Arc::new(config.capture.unknown));
        proxy.expected.store(Arc::new(local_services::expected(config)));
        if config.services != current.services {
            proxy.attestor.store(Arc::new(Attestor::new(config)));
        }
        if config.log.level != current.log.level {
            set_log_level(config.log.level);
        }
        for pool in &self.pools {
            pool.set_connect_timeout(config.defaults.connect_timeout);
        }
    }

    fn apply_routes(&self, current: &Config, config: &Config) -> Vec<ChangeReport> {
        if config.routes == current.routes {
            return Vec::new();
        }
        let services = Arc::clone(&self.proxy.services.borrow());
        self.proxy.clusters.rcu(|clusters| clusters.reroute(config.routes.clone(), &services, Instant::now()));
        let all: BTreeSet<_> = current.routes.keys().chain(config.routes.keys()).collect();
        let compared =
            all.into_iter().map(|service| (service, current.routes.get(service), config.routes.get(service)));
        let changed = compared.filter(|(_, before, after)| before != after);
        let describe = |(service, before, after): (&ServiceName, Option<_>, Option<_>)| {
            let how = match (before, after) {
                (None, _) => "added",
                (_, None) => "removed",
                _ => "changed",
            };
            change(how, format!("route {service}"))
        };
        changed.map(describe).collect()
    }

    /// Offers what is new or changed, and withdraws what is gone. Requests that are served go on.
    async fn apply_services(
        &self,
        current: &Config,
        config: &Config,
        egresses: Vec<(Egress, Option<EdgeClient>)>,
    ) -> Result<Vec<ChangeReport>, ReloadError> {
        let (before, after) = (offered(current), offered(config));
        let mut changes = Vec::new();
        for (name, kind) in before.iter().filter(|(name, _)| !after.iter().any(|(other, _)| other == name)) {
            // Callers learn of it first: they go elsewhere before requests are refused here.
            self.membership.withdraw(name, 0).await.map_err(stopped)?;
            self.forget_later(self.proxy.local_services.remove(name));
            changes.push(change("removed", format!("{kind} {name}")));
        }
        let how = |name: &ServiceName| if before.iter().any(|(other, _)| *other == name) { "changed" } else { "added" };
        for service in config.services.iter().filter(|service| !current.services.contains(service)) {
            self.instance(local_services::of_service(service)).await?;
            changes.push(change(how(&service.name), format!("service {}", service.name)));
        }
        for (egress, tls) in egresses {
            if !current.egresses.contains(&egress) {
                self.instance(local_services::of_egress(&egress, tls)).await?;
                changes.push(change(how(&egress.name), format!("egress {}", egress.name)));
            } else if let Some(instance) = self.proxy.local_services.find(&egress.name)
                && let (Some(current), Some(read)) = (instance.application.tls(), tls)
                && current.adopt(&read)
            {
                changes.push(change("renewed", format!("roots of egress {}", egress.name)));
            }
        }
        Ok(changes)
    }

    async fn instance(&self, instance: LocalInstance) -> Result<(), ReloadError> {
        let record = instance.record(&self.config.load().node.zone, false);
        self.forget_later(self.proxy.local_services.add(instance));
        self.membership.register(record).await.map_err(stopped)
    }

    fn forget_later(&self, removed: Option<Arc<LocalInstance>>) {
        let Some(removed) = removed else { return };
        let proxy = Arc::clone(&self.proxy);
        tokio::spawn(async move {
            tokio::time::sleep(SERVES_ON).await;
            proxy.local_services.forget(&removed);
        });
    }

    /// Waits until this node's own callers find the services as they are offered now.
    async fn wait_until_in_force(&self, current: &Config, config: &Config) -> Result<(), ReloadError> {
        // The driver has done by then what it was told before.
        self.membership.status().await.map_err(stopped)?;
        let own = self.proxy.identity.load().spiffe().clone();
        let mut services = self.proxy.services.subscribe();
        let known = services.wait_for(|services| {
            let is_known = |name: &ServiceName| {
                services.get(name).is_some_and(|endpoints| endpoints.iter().any(|endpoint| endpoint.spiffe == own))
            };
            let (before, after) = (offered(current), offered(config));
            let is_offered = |name: &ServiceName| after.iter().any(|(offered, _)| *offered == name);
            before.iter().chain(&after).all(|(name, _)| is_known(name) == is_offered(name))
        });
        let _ = tokio::time::timeout(IN_FORCE, known).await;
        Ok(())
    }
}

/// Opens the access log, if it is another one than before.
fn open_access_log(current: &Config, loaded: &Loaded) -> Result<Option<AccessLog>, StartError> {
    let access = &loaded.config.log.access;
    let opened = access.as_ref().filter(|_| *access != current.log.access).map(AccessLog::try_open).transpose();
    opened.map_err(|error| {
        let what = format!("the access log: {error}");
        super::error::problem(&loaded.key("log.access"), what, "choose a path that the agent may write to")
    })
}

/// The names that a configuration offers, with the section of each.
fn offered(config: &Config) -> Vec<(&ServiceName, &'static str)> {
    let services = config.services.iter().map(|service| (&service.name, "service"));
    services.chain(config.egresses.iter().map(|egress| (&egress.name, "egress"))).collect()
}
