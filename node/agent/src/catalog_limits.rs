//! Checks that the services of this node fit into its share of the catalog, which drops the records beyond it.

use std::borrow::Borrow;

use prost::Message as _;
use starling_config::{Config, ConfigError, Loaded};
use starling_gossip::catalog::{Key, MAX_NODE, MAX_RECORDS, MAX_VALUE, signed_size};
use starling_proto::ServiceName;
use starling_proto::mesh::v1::ServiceRecord;
use starling_proxy::inbound::LocalEndpoint;

use crate::data_plane::{egress_instance, service_instance};

/// One record describes the node itself.
const MAX_SERVICES: usize = MAX_RECORDS - 1;
/// Bytes for all service records. The rest is for the node's record, with its name, zone and version.
const MAX_SERVICE_BYTES: usize = MAX_NODE - 512;

#[derive(Debug, thiserror::Error)]
pub(crate) enum CatalogLimit {
    #[error("{0} services on one node; the limit is {MAX_SERVICES}")]
    Count(usize),
    #[error("the catalog record of '{0}' needs {1} bytes; the limit is {MAX_VALUE}")]
    RecordSize(ServiceName, usize),
    #[error("the catalog records of this node's services need {0} bytes; the limit is {MAX_SERVICE_BYTES}")]
    TotalSize(usize),
}

impl CatalogLimit {
    pub(crate) const fn hint(&self) -> &'static str {
        match self {
            Self::Count(_) => "move some services to another node",
            Self::RecordSize(..) => "use fewer or shorter labels and route settings",
            Self::TotalSize(_) => "use fewer or shorter labels, or move some services to another node",
        }
    }
}

pub(crate) fn check(instances: &[impl Borrow<LocalEndpoint>], zone: &str) -> Result<(), CatalogLimit> {
    if instances.len() > MAX_SERVICES {
        return Err(CatalogLimit::Count(instances.len()));
    }

    let mut total = 0;
    for instance in instances {
        let instance: &LocalEndpoint = instance.borrow();
        // A record is largest while its instance is healthy and drains.
        let record = ServiceRecord { healthy: true, ..instance.record(zone, true) };
        let size = signed_size(&Key::service(&instance.service, record.instance), record.encode_to_vec().into());
        if size > MAX_VALUE {
            return Err(CatalogLimit::RecordSize(instance.service.clone(), size));
        }
        total += size;
    }

    if total > MAX_SERVICE_BYTES {
        return Err(CatalogLimit::TotalSize(total));
    }
    Ok(())
}

/// The instances of all `[[service]]` and `[[egress]]` tables.
pub(crate) fn configured_instances(config: &Config) -> Vec<LocalEndpoint> {
    let egresses = config.egresses.iter().map(|egress| egress_instance(egress, None));
    config.services.iter().map(service_instance).chain(egresses).collect()
}

/// Checks that the node can publish all services of a configuration.
pub fn check_catalog_limits(loaded: &Loaded) -> Result<(), ConfigError> {
    let config = &loaded.config;
    let table = if config.services.is_empty() { "egress" } else { "service" };

    check(&configured_instances(config), &config.node.zone)
        .map_err(|limit| loaded.key(table).problem(limit.to_string(), limit.hint()).into())
}
