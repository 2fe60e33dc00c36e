//! The catalog record of an instance.

use std::collections::BTreeMap;

use prost::Message as _;
use starling_config::{Health, Node};
use starling_gossip::catalog::{Key, signed_size};
use starling_proto::mesh::v1;
use starling_proto::{CHECK_FAILS_LABEL, HELD_WITH_LABEL, Hold, STARTING_LABEL, ServiceName, VERSION_LABEL};
use starling_proxy::inbound::Readiness;

use super::instance::{Instance, InstancePort};

/// The current health of an endpoint.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum PortHealth {
    Healthy,
    /// The program responds, and says that it is unhealthy.
    CheckFails,
    Down,
}

/// The facts about an instance that the registry adds to those of its source.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct Standing {
    pub(super) home: v1::HomeRecord,
    /// By endpoint number.
    pub(super) holds: BTreeMap<u32, Hold>,
    /// The service of the held copy that is the only cause of these holds.
    pub(super) held_with: Option<ServiceName>,
    pub(super) deployed_ms: u64,
}

/// Builds the record of the instance with this `number`. `health` and `is_closed` return the state of a port, given its
/// endpoint number.
pub(super) fn build(
    instance: &Instance,
    number: u32,
    node: &Node,
    standing: &Standing,
    health: impl Fn(u32) -> PortHealth,
    is_closed: impl Fn(u32) -> bool,
) -> v1::ServiceRecord {
    let hold = |number| standing.holds.get(&number).copied().unwrap_or_default();
    let record_of = |port, number| {
        let record = port_record(port, health(number), is_closed(number));
        // Mark a held port as strict. Callers never fall back to an unhealthy endpoint that is strict.
        v1::PortRecord { strict: record.strict || hold(number) >= Hold::Service, ..record }
    };

    let mut default = record_of(&instance.default_port, number);
    if !instance.has_ports() {
        // The pod declares no port. Nodes refuse a record without a port, but forward one without a protocol and
        // do not use it. So the record gets a dummy port and no protocol.
        default.set_protocol(v1::Protocol::Unspecified);
        default.port = 1;
    }

    let further = instance.further_ports.iter().map(|port| record_of(port, port.key().endpoint_number(number)));

    let mut labels = instance.labels.clone();
    if default.check_fails {
        labels.insert(CHECK_FAILS_LABEL.to_owned(), "true".to_owned());
    }
    if let Some(label) = hold(number).label() {
        labels.insert(label.to_owned(), "true".to_owned());
    }
    if let Some(copy) = &standing.held_with {
        labels.insert(HELD_WITH_LABEL.to_owned(), copy.to_string());
    }
    if instance.readiness == Readiness::Starting {
        labels.insert(STARTING_LABEL.to_owned(), "true".to_owned());
    }

    v1::ServiceRecord {
        service: instance.service.path().to_owned(),
        instance: number,
        name: if instance.has_default_name(&node.name) { String::new() } else { instance.name.to_string() },
        labels,
        zone: node.zone.clone(),
        drain: if instance.readiness == Readiness::Terminating { v1::Drain::Leaving } else { v1::Drain::None }.into(),
        weight: instance.weight,
        tier: instance.tier.into(),
        port: default.port,
        port_name: default.name,
        protocol: default.protocol,
        target: default.target,
        healthy: default.healthy,
        closed: default.closed,
        strict: default.strict,
        check: default.check,
        route: default.route,
        ports: further.collect(),
        pod: instance.pod.as_ref().map(|pod| pod.to_record(&instance.service)),
        deployed_ms: standing.deployed_ms,
        home: Some(v1::HomeRecord {
            has_storage: instance.has_storage,
            cluster: instance.cluster.map(|cluster| cluster.0),
            ..standing.home
        }),
    }
}

fn port_record(port: &InstancePort, health: PortHealth, closed: bool) -> v1::PortRecord {
    v1::PortRecord {
        name: port.name.clone(),
        port: port.number.into(),
        protocol: v1::Protocol::from(port.protocol).into(),
        target: port.address().map(Into::into),
        healthy: health == PortHealth::Healthy,
        closed,
        strict: port.health.as_ref().is_some_and(|check| check.strict),
        check: port.health.as_ref().map_or(0, Health::fingerprint),
        check_fails: health == PortHealth::CheckFails,
        route: (!port.route.is_empty()).then(|| (&port.route).into()),
    }
}

/// Bytes of the signed record while the instance is healthy, drains and, if it has storage, is in a home.
pub(super) fn size(instance: &Instance, number: u32, node: &Node) -> usize {
    // A Unix time in milliseconds has 41 bits.
    const TIME: u64 = 1 << 41;

    let mut standing = Standing::default();
    if instance.labels.contains_key(VERSION_LABEL) {
        standing.deployed_ms = TIME;
    }
    if instance.has_storage {
        let since_ms = Some(TIME);
        standing.home =
            v1::HomeRecord { since_ms, is_member: true, knows_members: true, has_connections: true, ..standing.home };
    }

    let record = v1::ServiceRecord {
        drain: v1::Drain::Leaving.into(),
        ..build(instance, number, node, &standing, |_| PortHealth::Healthy, |_| false)
    };
    signed_size(&Key::service(&instance.service, number), record.encode_to_vec().into())
}
