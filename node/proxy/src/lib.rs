//! The data plane: traffic between local programs and the services of the mesh.
//!
//! - [`outbound`]: connections of local programs, and the requests that they send to services
//! - [`inbound`]: requests of other nodes for the services of this one
//! - [`links`]: the connections of a gateway to linked meshes
//! - [`shard`]: the threads that run both; a request never leaves its thread
//! - [`parking`]: connections that outlive a restart
//! - [`ProxyState`]: what all shards share, mainly [`Settings`], [`Discovery`] and [`inbound::InboundState`]

mod attest;
pub mod container_reach;
mod departures;
mod destination;
mod discovery;
mod downstream_retries;
mod homes;
pub mod inbound;
pub mod ingress;
pub mod links;
mod non_http_clients;
pub mod outbound;
pub mod parking;
mod pods;
mod protection;
mod public_sites;
pub mod refused_proxy_header;
mod relay;
mod settings;
pub mod shard;
mod shared_routes;
mod siblings;
mod state;
mod tcp_calls;

use std::future::Future;
use std::pin::Pin;

use futures_util::future::BoxFuture;

use crate::relay::MAX_REPLAY_BYTES;
pub use attest::Attestor;
pub use departures::Presence;
pub use discovery::Discovery;
pub use downstream_retries::DownstreamRetries;
pub use non_http_clients::NonHttpClients;
pub use pods::affinity::{Affinities, Affinity};
pub use pods::cluster_ips::{ClusterIps, ClusterPort, Upstream};
pub use pods::directory::PodDirectory;
pub use pods::filter as pod_filter;
pub use pods::networks::{PodNetwork, PodNetworkTable, PodNetworks};
pub use protection::PolicyTrial;
pub use public_sites::{PublicSites, Site};
pub use relay::Handovers;
pub use settings::Settings;
pub use shared_routes::SharedRoutes;
pub use siblings::{Sibling, SupersededSiblings};
pub use state::{PassthroughCounts, ProxyState};
pub use tcp_calls::TcpCalls;

/// Builds a future directly on the heap. `Box::pin` builds it on the stack and copies all of it, including unused
/// parts: a future of 4 KB may begin with 300 used bytes.
pub(crate) fn pin_in_place<F: Future>(make: impl FnOnce() -> F) -> Pin<Box<F>> {
    Box::into_pin(Box::write(Box::new_uninit(), make()))
}

/// Builds a future that few requests need. Its state stays out of the future that awaits it, and its code out of that function:
/// the path of a common request should fit into the instruction cache.
#[cold]
#[inline(never)]
pub(crate) fn out_of_line<'f, F: Future + Send + 'f>(make: impl FnOnce() -> F) -> BoxFuture<'f, F::Output> {
    pin_in_place(make)
}
