//! The configuration as a source of instances.

use std::collections::BTreeMap;

use starling_config::{Config, ConfigError, Egress, Loaded};
use starling_connection::edge::EdgeClient;
use starling_proto::POD_SUFFIX;

use super::admission::Admitted;
use super::{Instance, InstanceSource, Refusal};

/// The instances of all `[[service]]` tables, and then those of the egresses.
pub(crate) fn instances(config: &Config, egresses: Vec<(Egress, Option<EdgeClient>)>) -> Vec<Instance> {
    let node = &config.node.name;
    let fallback_address = node.ends_with(POD_SUFFIX).then_some(config.mesh.advertise);
    let services =
        config.services.iter().map(|service| Instance { fallback_address, ..Instance::of_service(service, node) });
    services.chain(egresses.into_iter().map(|(egress, tls)| Instance::of_egress(&egress, tls, node))).collect()
}

/// The refusal of one of [`instances`], with file and line.
pub(crate) fn error(loaded: &Loaded, refusal: &Refusal) -> ConfigError {
    let table = match refusal.index.checked_sub(loaded.config.services.len()) {
        Some(index) => format!("egress[{index}]"),
        None => format!("service[{}]", refusal.index),
    };
    loaded.key(&table).problem(refusal.cause.to_string(), refusal.cause.hint()).into()
}

/// Checks that the node can publish all instances of a configuration.
pub fn check_catalog_limits(loaded: &Loaded) -> Result<(), ConfigError> {
    let config = &loaded.config;
    let egresses = config.egresses.iter().map(|egress| (egress.clone(), None)).collect();
    let update = [(InstanceSource::Configuration, instances(config, egresses))].into();

    let admitted = Admitted::default().updated(&update, &BTreeMap::new(), &config.node);
    admitted.refusals.first().map_or(Ok(()), |refusal| Err(error(loaded, refusal)))
}
