//! Pods that the mesh serves at their own address, at every TCP port (decision 69).
//!
//! An *undeclared port* is a port of the pod that none of its services declares.

use std::collections::{BTreeMap, BTreeSet};
use std::net::Ipv4Addr;
use std::sync::Arc;

use crate::mesh::v1;
use crate::{Endpoint, NodeId, ServiceName};

/// Maximum number of a pod's other services that its catalog record lists. Only commands read this list; the pod's own node
/// knows all its services.
const MAX_PUBLISHED_SERVICES: usize = 8;

/// The pods of each node that has any.
pub type PodsByNode = BTreeMap<NodeId, Vec<Arc<Pod>>>;

/// A pod of the catalog.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Pod {
    /// The pod's address and services.
    pub info: PodInfo,
    /// The endpoint that stands for all undeclared ports of the pod.
    pub endpoint: Endpoint,
}

/// The address of a calling pod. It has a meaning only within its cluster.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct CallerAddress {
    /// Identifies the pod's cluster, as in [`PodInfo`].
    pub cluster: u64,
    /// The address that other pods call.
    pub ip: Ipv4Addr,
}

impl CallerAddress {
    /// Reads the caller's address from a stream header; `None` if the header has no address that a pod can have.
    #[must_use]
    pub fn of_stream(head: &v1::StreamHeader) -> Option<Self> {
        let ip = Ipv4Addr::from(head.caller_ip);
        let is_special = ip.is_unspecified() || ip.is_loopback() || ip.is_multicast() || ip.is_broadcast();
        (!is_special).then_some(Self { cluster: head.caller_cluster, ip })
    }
}

/// A pod as its node describes it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PodInfo {
    /// Identifies its cluster. Clusters may use the same addresses.
    pub cluster: u64,
    /// The address that other pods call.
    pub ip: Ipv4Addr,
    /// The services whose policies protect its undeclared ports, sorted.
    pub services: Box<[ServiceName]>,
    /// The pod is being deleted.
    pub is_terminating: bool,
}

impl PodInfo {
    /// Reads the pod from a catalog record of `service`.
    #[must_use]
    pub fn from_record(record: &v1::PodRecord, service: &ServiceName) -> Self {
        let others = record.services.iter().filter_map(|name| ServiceName::try_new(service.namespace(), name).ok());
        let services: BTreeSet<_> = others.take(MAX_PUBLISHED_SERVICES).chain([service.clone()]).collect();
        Self {
            cluster: record.cluster,
            ip: record.ip.into(),
            services: services.into_iter().collect(),
            is_terminating: record.terminating,
        }
    }

    /// The pod's part of a catalog record of `service`.
    #[must_use]
    pub fn to_record(&self, service: &ServiceName) -> v1::PodRecord {
        let others = self.services.iter().filter(|other| *other != service).take(MAX_PUBLISHED_SERVICES);
        v1::PodRecord {
            cluster: self.cluster,
            ip: self.ip.into(),
            services: others.map(|other| other.name().to_owned()).collect(),
            terminating: self.is_terminating,
        }
    }
}
