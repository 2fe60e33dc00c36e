//! Test data.

use std::sync::Arc;

use crate::{Drain, Endpoint, EndpointKey, EndpointStatus, NodeId, Port, Protocol};

/// The seeds or cases of a slow test: every seventh one, or with `ALL_CASES=1` all, as in `.ci/extended`.
pub fn sample<T>(cases: impl IntoIterator<Item = T>) -> impl Iterator<Item = T> {
    // A prime, so that the sample of a grid of cases has values from each of its dimensions.
    let step = if std::env::var_os("ALL_CASES").is_some() { 1 } else { 7 };
    cases.into_iter().step_by(step)
}

/// The status of an endpoint that fails its health check.
pub const UNHEALTHY: EndpointStatus = EndpointStatus::READY.with_health(false);
/// The status of a healthy endpoint that is leaving.
pub const DRAINING: EndpointStatus = EndpointStatus::READY.with_drain(Drain::Leaving);

/// A healthy HTTP endpoint of a service, on node `n`.
#[must_use]
pub fn endpoint(service: &str, n: u8) -> Endpoint {
    Endpoint {
        key: EndpointKey { node: NodeId::from_bytes([n; 16]), service: service.parse().unwrap(), instance: 0 },
        spiffe: format!("spiffe://test.example/node/n{n}").parse().unwrap(),
        address: ([127, 0, 0, n], 7947).into(),
        instance: format!("n{n}").parse().unwrap(),
        port: 80,
        port_name: "".into(),
        target: None,
        protocol: Protocol::Http,
        zone: "".into(),
        labels: crate::LabelSet::default(),
        status: EndpointStatus::READY,
        closed: false,
        check: 0,
        weight: 100,
        tier: 0,
        route: Arc::default(),
        home: crate::mesh::v1::HomeRecord::default(),
        deployed_ms: 0,
        further_ports: Arc::default(),
    }
}

/// An instance with one more port.
#[must_use]
pub fn with_port(default: Endpoint, name: &str, port: u16, protocol: Protocol) -> Endpoint {
    let mut further =
        Endpoint { port, port_name: name.into(), protocol, further_ports: Arc::default(), ..default.clone() };
    further.key.instance = Port::new(port, protocol).endpoint_number(default.key.instance);

    Endpoint { further_ports: default.further_ports.iter().cloned().chain([further]).collect(), ..default }
}
