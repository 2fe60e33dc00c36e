//! DNS: each service and instance of the mesh has a stable address on this host, its virtual IP.
//!
//! - [`VirtualIpRange`]: addresses for services, and reserved ones
//! - [`VirtualIpTable`]: mapping of names to virtual IPs, stable over restarts; lock-free for readers
//! - [`Zone`]: handles one query; no I/O
//! - [`Upstreams`]: DNS servers of the host, for names outside the mesh
//! - [`RebindingGuard`]: no name outside the mesh has an address of a service
//! - [`OnDemandListeners`]: opens listeners when a service is looked up
//! - [`DnsServer`]: the sockets

mod aliases;
mod host_resolver;
mod range;
mod rebinding;
mod server;
mod upstream;
mod virtual_ip;
mod zone;

pub use aliases::{AliasLookup, Aliases};
pub use host_resolver::HostResolver;
pub use range::{VirtualIpRange, VirtualIpRangeError};
pub use rebinding::{LeadsIntoMesh, RebindingGuard};
pub use server::{DnsCounts, DnsServer, ListenerRequest, OnDemandListeners};
pub use upstream::Upstreams;
pub use virtual_ip::{TableChanges, VirtualIpTable};
pub use zone::{AGENT_NAME, AliasTarget, OutsideNames, Zone, ZoneError, ZoneResponse};
