//! The state for requests from other nodes that all shards share.

use std::sync::Arc;
use std::time::SystemTime;

use arc_swap::ArcSwap;
use starling_proto::{TraceparentMode, clock};

use super::http1_client::Http1Pools;
use super::local_services::LocalServices;
use super::start_gate::StartGate;
use crate::container_reach::LocalContainers;
use crate::pods::networks::PodNetworks;

/// The services of this node, and the settings with which it serves them.
pub struct InboundState {
    /// The services that this node offers.
    pub services: LocalServices,
    /// Closed until the authorization policies are current.
    pub start_gate: Arc<StartGate>,
    /// The mesh's setting for the `traceparent` header, which a service or an ingress can override.
    pub traceparent: ArcSwap<TraceparentMode>,
    /// The pods of this node that see the addresses of their callers.
    pub pod_networks: PodNetworks,
    /// The labelled containers of this host.
    pub containers: ArcSwap<LocalContainers>,
    /// The idle connections to the services.
    pub(super) http1_pools: Http1Pools,
    /// Changes with every start, so that peers discard the load that they know of this node.
    pub(super) epoch: u32,
}

impl InboundState {
    pub(crate) fn new(services: LocalServices) -> Self {
        let seconds = clock::since_epoch(SystemTime::now()).as_secs();
        Self {
            services,
            start_gate: Arc::default(),
            traceparent: ArcSwap::from_pointee(TraceparentMode::Off),
            pod_networks: PodNetworks::default(),
            containers: ArcSwap::default(),
            http1_pools: Http1Pools::default(),
            epoch: u32::try_from(seconds & u64::from(u32::MAX)).unwrap_or(0),
        }
    }
}
