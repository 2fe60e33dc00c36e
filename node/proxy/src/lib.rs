//! The data plane: traffic between local programs and the services of the mesh.
//!
//! - [`outbound`]: connections of local programs, and the requests that they send to services
//! - [`inbound`]: requests of other nodes for the services of this one
//! - [`shard`]: the threads that run both; a request never leaves its thread
//! - [`ProxyState`]: what all shards share

mod called_address;
mod cluster_ips;
mod destination;
mod down_endpoints;
pub mod inbound;
pub mod ingress;
pub mod outbound;
mod pod_directory;
mod pod_networks;
mod protection;
mod relay;
pub mod shard;
mod state;
mod withdrawn;

use std::future::Future;
use std::pin::Pin;

use crate::relay::MAX_REPLAY_BYTES;
pub use cluster_ips::{ClusterIps, ClusterPort, Upstream};
pub use down_endpoints::DownEndpoints;
pub use pod_directory::PodDirectory;
pub use pod_networks::{PodNetwork, PodNetworkTable, PodNetworks};
pub use protection::PolicyTrial;
pub use relay::Handovers;
pub use state::{DownstreamRetries, NonHttpClients, ProxyState, SharedRoutes, StartGate};

/// Builds a future directly on the heap. `Box::pin` builds it on the stack and copies all of it, including unused
/// parts: a future of 4 KB may begin with 300 used bytes.
pub(crate) fn pin_in_place<F: Future>(make: impl FnOnce() -> F) -> Pin<Box<F>> {
    Box::into_pin(Box::write(Box::new_uninit(), make()))
}
