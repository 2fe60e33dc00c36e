//! Linux integration: traffic capture, DNS and virtual IPs, network namespaces, and socket owners.
//!
//! - [`capture`]: redirects to the agent, and original destinations
//! - [`half_close`]: keep-alives that preserve the redirect of a half-closed connection
//! - [`send_queue`]: bytes that wait in a socket for a slow reader
//! - [`marks`]: packet marks, conntrack zones and TTLs
//! - [`dns`]: names and virtual IPs of services
//! - [`hosts_file`]: instance names that resolve without the agent
//! - [`sock_diag`]: user and process of a connection
//! - [`fd_passing`]: sockets that one process hands to another
//! - [`fd_store`]: listening sockets that survive a restart of the agent
//! - [`parcel`]: open connections that survive a restart of the agent
//! - [`service_manager`]: notifications to systemd
//! - [`loopback`]: this host's addresses, and listeners that only it reaches
//! - [`container_bridge`]: listeners that only this host and its containers reach
//! - [`packet_socket`]: whole Ethernet frames
//! - [`state_file`]: JSON files that keep state across a restart
//! - [`task`]: background tasks that share their code
//! - [`memory`]: the memory limit, freed memory and core files

pub mod accept;
pub mod capture;
pub mod container_bridge;
pub mod dial;
pub mod dns;
pub mod fd_limit;
pub mod fd_passing;
pub mod fd_store;
pub mod half_close;
pub mod hosts_file;
pub mod loopback;
pub mod marks;
pub mod memory;
pub mod neighbors;
mod netlink;
pub mod netns;
pub mod packet_socket;
pub mod parcel;
pub mod send_queue;
pub mod service_manager;
pub mod sock_diag;
pub mod stable_hash;
pub mod state_file;
pub mod task;
