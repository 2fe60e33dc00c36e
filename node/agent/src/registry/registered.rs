//! `starling register` as a source of instances.
//!
//! A registration has the keys of a `[[service]]` table. The registrations are saved in a file and in its spare, a second
//! copy that is used if the file is damaged or deleted.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use starling_admin::{Registration, ReloadError};
use starling_config::{Config, Service};
use starling_host::state_file::{DamagedFiles, Durability, Options, StateFile, Stored};
use starling_proto::{InstanceName, MeshName};
use tokio::time::Instant;

use super::{Applied, Instance, InstancePort, InstanceSource, Refusal, Registry, Update};
use crate::health;

const FILE: &str = "registered.json";
/// The file is private, because the headers of a health check may hold a token.
const OPTIONS: Options = Options {
    is_indented: true,
    ..Options::new(Durability::WithSpare, "registered services may be lost; register them again")
};
/// Time for which one request waits for a check, unless the check needs longer. The command repeats its request.
const CHECK_WAIT: Duration = Duration::from_secs(3);

/// The registered instances, kept in `node.data_dir` over restarts.
pub(crate) struct Registrations {
    file: StateFile<BTreeMap<MeshName, Registration>>,
    /// The key of an instance with the default name is its service.
    all: BTreeMap<MeshName, Registration>,
    /// The keys of `all`, and the names of the configured instances, at the start of this process.
    restored: BTreeSet<MeshName>,
    registry: Registry,
}

impl Registrations {
    /// Reads the instances that were registered before this start.
    pub(crate) fn load(registry: &Registry, configured: &[Instance], damaged: &DamagedFiles) -> Self {
        let (file, stored) = StateFile::open(registry.node.data_dir.join(FILE), OPTIONS, damaged);
        let all: BTreeMap<_, _> = match stored {
            Stored::Found(all) => all,
            Stored::Missing | Stored::Damaged(_) => BTreeMap::new(),
        };

        let restored = all.keys().cloned().chain(configured.iter().map(Instance::mesh_name)).collect();
        Self { file, restored, all, registry: registry.clone() }
    }

    /// Repeats a write that has failed.
    pub(crate) async fn repair_file(&mut self) {
        if self.file.is_outdated() {
            let _ = self.file.save(&self.all).await;
        }
    }

    /// The configured instances, and the registered ones with the defaults of this configuration.
    pub(crate) fn with_configured(&self, config: &Config, mut configured: Vec<Instance>) -> Update {
        for instance in &mut configured {
            instance.predates_agent = self.restored.contains(&instance.mesh_name());
        }

        let mut update = self.update(config, &self.all);
        update.insert(InstanceSource::Configuration, configured);
        update
    }

    /// Offers the configured and the registered instances. Deletes the registrations that the configuration replaces, so
    /// that they never return.
    pub(crate) async fn apply_configuration(&mut self, config: &Config, configured: Vec<Instance>) -> Applied {
        let count = self.all.len();
        self.all.retain(|name, _| !is_configured(config, name));
        if self.all.len() < count || self.file.is_outdated() {
            // `repair_file` repeats a failed write.
            let _ = self.file.save(&self.all).await;
        }

        for (name, keys) in &self.all {
            if let Err(error) = read(&self.registry, config, name, keys) {
                tracing::error!(service = %name, %error, "a registered service is not offered");
            }
        }

        // `|_| true`: the program of a removed instance is assumed to run on, so it serves until callers have switched.
        let applied = self.registry.apply(&self.with_configured(config, configured), |_| true).await;
        for refusal in &applied.refusals {
            tracing::error!(%refusal, "an instance is not offered");
        }
        applied
    }

    /// Adds or replaces a registration, saves it, and offers its instance.
    pub(crate) async fn register(
        &mut self,
        config: &Config,
        name: MeshName,
        keys: Registration,
    ) -> Result<Applied, ReloadError> {
        let name = without_default_instance(config, name);
        let service = read(&self.registry, config, &name, &keys)?;
        service.check_host().map_err(ReloadError::Refused)?;
        check_sources(&Instance::of_service(&service, &config.node.name))?;

        let mut all = self.all.clone();
        all.insert(name, keys);
        let update = self.update(config, &all);
        self.registry.check(&update).await?;

        if all != self.all {
            self.store(all).await?;
        }
        // `|_| true`: a removed instance counts as still running, and serves until callers have switched.
        let applied = self.registry.apply(&update, |_| true).await;
        match applied.refusals.first() {
            Some(refusal) => Err(refusal.clone().into()),
            None => Ok(applied),
        }
    }

    /// Deletes a registration. Its program counts as still running, and serves until callers have switched.
    pub(crate) async fn deregister(&mut self, config: &Config, name: MeshName) -> Result<Applied, ReloadError> {
        let name = without_default_instance(config, name);
        refuse_configured(config, &name)?;

        let mut all = self.all.clone();
        all.remove(&name).ok_or(ReloadError::NotRegistered(name))?;
        self.store(all).await?;
        Ok(self.registry.apply(&self.update(config, &self.all), |_| true).await)
    }

    /// The valid registrations, as the tables of a configuration.
    pub(crate) fn services(&self, config: &Config) -> Vec<Service> {
        self.valid(config, &self.all)
    }

    fn valid(&self, config: &Config, all: &BTreeMap<MeshName, Registration>) -> Vec<Service> {
        all.iter().filter_map(|(name, keys)| read(&self.registry, config, name, keys).ok()).collect()
    }

    /// Builds the registry update that offers the valid registrations in `all`. Changes nothing.
    fn update(&self, config: &Config, all: &BTreeMap<MeshName, Registration>) -> Update {
        let instance = |service: &Service| {
            let name = MeshName { service: service.name.clone(), instance: service.instance.clone() };
            Instance {
                predates_agent: self.restored.contains(&name),
                ..Instance::of_service(service, &config.node.name)
            }
        };
        [(InstanceSource::Registration, self.valid(config, all).iter().map(instance).collect())].into()
    }

    /// Saves `all` as the new registrations. After an error, the previous ones stay in effect.
    async fn store(&mut self, all: BTreeMap<MeshName, Registration>) -> Result<(), ReloadError> {
        if let Err(error) = self.file.save(&all).await {
            // A save writes the file and its spare copy. If only the spare failed, the file now has the refused change, so
            // write the previous registrations back.
            let _ = self.file.save(&self.all).await;
            return Err(ReloadError::Refused(format!("{} cannot be written: {error}", self.file.path().display())));
        }

        self.all = all;
        Ok(())
    }
}

impl From<Refusal> for ReloadError {
    fn from(refusal: Refusal) -> Self {
        Self::Refused(format!("{refusal}: {}", refusal.cause.hint()))
    }
}

/// Refuses an instance that the agent could not connect to.
fn check_sources(instance: &Instance) -> Result<(), ReloadError> {
    for (number, port) in instance.ports(0) {
        if let Err(cause) = instance.endpoint(number, port).application.check_source() {
            return Err(ReloadError::Refused(format!("{cause}: {}", cause.hint())));
        }
    }
    Ok(())
}

/// If a registration would take calls from a running instance, waits until its new or changed health checks pass.
pub(crate) async fn check_replacement(
    registry: &Registry,
    config: &Config,
    name: &MeshName,
    keys: &Registration,
) -> Result<(), ReloadError> {
    let new = Instance::of_service(&read(registry, config, name, keys)?, &config.node.name);
    let running = registry.serving_before(&new);
    if running.is_empty() {
        return Ok(());
    }

    // The argument of `ports` is the instance number. It only affects the endpoint numbers, which do not matter for a
    // check, so 0 will do.
    let old_ports: Vec<_> = running.iter().filter(|old| old.name == new.name).flat_map(|old| old.ports(0)).collect();
    let is_unchanged =
        |port: &InstancePort| old_ports.iter().any(|(_, old)| old.target == port.target && old.health == port.health);
    let changed: Vec<_> = new.ports(0).filter(|(_, port)| !is_unchanged(port)).collect();

    let started = Instant::now();
    for (number, port) in changed {
        // Skip ports without a check. Also skip strict checks, because the new program may be a standby, which never passes
        // one.
        let Some(check) = port.health.as_ref().filter(|check| !check.strict) else { continue };
        let remaining = Registration::MAX_CHECK_WAIT.saturating_sub(started.elapsed());
        let limit = check.timeout.max(CHECK_WAIT).min(remaining);

        let endpoint = new.endpoint(number, port);
        if let Err(reason) = health::wait_until_passing(&endpoint, limit).await {
            return Err(ReloadError::NotHealthy { address: endpoint.application.to_string(), reason });
        }
    }
    Ok(())
}

/// Validates a registration by the rules of `[[service]]`, and converts it into such a table.
fn read(registry: &Registry, config: &Config, name: &MeshName, keys: &Registration) -> Result<Service, ReloadError> {
    refuse_configured(config, name)?;
    let MeshName { service, instance } = name;
    if !registry.proxy.identity.load().services().matches(service) {
        return Err(ReloadError::Refused(format!(
            "the certificate does not let this node run '{service}'; `starling identity` lists its services"
        )));
    }

    let Registration(mut keys) = keys.clone();
    keys.retain(|_, value| !value.is_null());
    if let Some(key) = ["name", "instance", "hosts_entry"].into_iter().find(|key| keys.contains_key(*key)) {
        return Err(ReloadError::Refused(format!("{key}: only a [[service]] of the configuration has this key")));
    }

    keys.insert("name".to_owned(), service.to_string().into());
    let service = starling_config::read_service(&keys.into(), config).map_err(ReloadError::Refused)?;
    Ok(Service { instance: instance.clone(), ..service })
}

fn without_default_instance(config: &Config, mut name: MeshName) -> MeshName {
    name.instance.take_if(|instance| *instance == InstanceName::default_for(&config.node.name, None));
    name
}

/// Whether the configuration already uses this name. Beside configured instances of a service, only an instance with
/// another, explicit name may be registered.
fn is_configured(config: &Config, name: &MeshName) -> bool {
    let mut copies = config.services.iter().filter(|service| service.name == name.service);
    copies.any(|copy| name.instance.is_none() || copy.instance == name.instance)
        || config.egresses.iter().any(|egress| egress.name == name.service)
}

fn refuse_configured(config: &Config, name: &MeshName) -> Result<(), ReloadError> {
    if is_configured(config, name) {
        let reason = format!("'{name}' is a service of the configuration: change it there, and run `starling reload`");
        return Err(ReloadError::Refused(reason));
    }
    Ok(())
}
