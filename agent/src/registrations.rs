//! The services of `starling register`, and the file in `node.data_dir` that keeps them over restarts.

use std::collections::BTreeMap;
use std::fs;
use std::io::ErrorKind;
use std::path::PathBuf;

use starling_admin::{ChangeReport, Registration, ReloadError};
use starling_config::{Config, Service};
use starling_membership::write_atomically;
use starling_proto::ServiceName;
use starling_proxy::inbound::LocalInstance;

use crate::data_plane::service_instance;
use crate::workloads::Workloads;

const FILE: &str = "registered.json";
/// Maximum number of services of a node. Its catalog has 256 records, one of them for the node.
pub const MAX_INSTANCES: usize = 250;

/// The registered services. A service of the configuration with the same name replaces one.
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
        for (name, registration) in &restored.services {
            match restored.validate(config, name, registration) {
                Ok(service) => _ = workloads.offer(service_instance(&service)).await,
                Err(error) => tracing::error!(service = %name, %error, "a registered service is not offered"),
            }
        }
        restored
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
        self.workloads.withdraw(name, LocalInstance::FIRST).await.map_err(|_| ReloadError::Stopped)?;
        Ok(vec![ChangeReport::new("removed", format!("service {name}"))])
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
        write_atomically(&self.path, &text).map_err(failed)?;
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
