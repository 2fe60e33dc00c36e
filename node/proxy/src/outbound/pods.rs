//! Calls to pod IPs, cluster IPs and headless Services.

pub(super) mod cluster_ip;
pub(super) mod headless;
pub(super) mod pod_ip;
