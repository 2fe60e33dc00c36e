//! Test data.

use std::sync::Arc;

use crate::{Endpoint, EndpointKey, NodeId, Protocol};

/// A healthy HTTP endpoint of a service, on node `n`.
#[must_use]
pub fn endpoint(service: &str, n: u8) -> Endpoint {
    Endpoint {
        key: EndpointKey { node: NodeId::from_bytes([n; 16]), service: service.parse().unwrap(), instance: 0 },
        spiffe: format!("spiffe://test.example/node/n{n}").parse().unwrap(),
        address: ([127, 0, 0, n], 7947).into(),
        port: 80,
        protocol: Protocol::Http,
        zone: "".into(),
        labels: Arc::default(),
        healthy: true,
        draining: false,
        weight: 100,
        tier: 0,
        route: Arc::default(),
    }
}
