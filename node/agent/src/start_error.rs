//! Why a node did not start, and which configuration key is to blame.

use std::io::ErrorKind;
use std::sync::Arc;

use starling_config::{Config, ConfigError, Loaded};
use starling_membership::MembershipError;
use starling_proxy::shard::ShardError;
use starling_telemetry::{Exporter, Telemetry, TelemetryError};

use crate::listeners;
use crate::recorder::HistoryClock;

/// Why a node did not start. No part of it runs then.
#[derive(Debug, thiserror::Error)]
pub enum StartError {
    /// The configuration is invalid, or names something that is not available.
    #[error(transparent)]
    Config(#[from] ConfigError),
    /// Membership did not start.
    #[error(transparent)]
    Membership(#[from] MembershipError),
    /// A shard did not start.
    #[error(transparent)]
    Shard(#[from] ShardError),
    /// Another error of the system.
    #[error("{0}")]
    System(String),
}

/// Adds the configuration key and a hint to a bind error.
pub(crate) fn membership_error(loaded: &Loaded, error: MembershipError) -> StartError {
    let MembershipError::Bind { address, source } = &error else { return error.into() };
    let cause = format!("cannot listen on UDP {address}: {source}");
    listeners::problem(&loaded.key("mesh.gossip_port"), cause, gossip_port_hint(source.kind(), address.port())).into()
}

fn gossip_port_hint(error: ErrorKind, port: u16) -> String {
    match error {
        ErrorKind::AddrInUse => format!(
            "`ss -uapn 'sport = :{port}'` names the program; Docker Swarm, Serf and MetalLB use 7946 as well. \
             Set mesh.gossip_port, or the chart's nodeAgent.gossipPort, to a free port"
        ),
        _ => "mesh.bind must be an address of this host".to_owned(),
    }
}

pub(crate) fn open_telemetry(loaded: &Loaded, clock: HistoryClock) -> Result<(Arc<Telemetry>, Exporter), StartError> {
    let Config { node, log, telemetry, .. } = &loaded.config;
    let opened = Telemetry::try_new(log.access.as_ref(), telemetry, clock.now_ms() / 1_000);
    let opened = opened.and_then(|mut telemetry| Ok((telemetry.export(&loaded.otlp, &node.name)?, telemetry)));
    let (exporter, telemetry) = opened.map_err(|error| {
        let (key, hint) = match &error {
            TelemetryError::AccessLog(_) => ("log.access", "choose a path that the agent may write to"),
            TelemetryError::Collector(_) => (
                "telemetry.otlp_ca",
                "name a PEM file with the roots of the collector, here or in OTEL_EXPORTER_OTLP_CERTIFICATE",
            ),
            TelemetryError::Metrics(_) => return StartError::System(error.to_string()),
        };
        listeners::problem(&loaded.key(key), error.to_string(), hint).into()
    })?;
    Ok((Arc::new(telemetry), exporter))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn hint_for_taken_gossip_port_names_docker_swarm_and_key() {
        let hint = gossip_port_hint(ErrorKind::AddrInUse, 7946);
        assert!(
            ["Docker Swarm", "MetalLB", "mesh.gossip_port", "nodeAgent.gossipPort", "sport = :7946"]
                .iter()
                .all(|part| hint.contains(part)),
            "{hint}"
        );
        assert!(gossip_port_hint(ErrorKind::AddrNotAvailable, 7946).contains("mesh.bind"));
    }
}
