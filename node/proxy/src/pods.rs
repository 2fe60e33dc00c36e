//! This node's view of Kubernetes pods and cluster IPs. `outbound::pods` uses it to find the destination of a call.

pub(crate) mod affinity;
pub(crate) mod called_address;
pub(crate) mod cluster_ips;
pub(crate) mod directory;
pub mod filter;
pub(crate) mod networks;
pub(crate) mod refused_ports;
