//! The TCP ports of all cluster IPs, and their endpoints, as the API server states them. The agent stores the table, so that
//! it can restart without the API server.

use std::collections::BTreeMap;
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddrV4};
use std::path::Path;

use serde::{Deserialize, Serialize};
use starling_host::state_file::{DamagedFiles, Durability, Options, StateFile, Stored};
use starling_proto::{MeshName, ServiceName};

use super::slices::{Backend, EndpointSlice, Locality, backends, by_service};
use crate::api::Objects;
use crate::objects::{INJECT, Namespace, Service, cluster_id};

const FILE: &str = "addresses.json";
const OPTIONS: Options = Options::new(Durability::Synced, "cluster IPs are unknown until the API server responds");
pub(crate) const DNS_PORT: u16 = 53;

/// Another version may read the stored table, so fields are only ever added, with a default.
#[derive(Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct AddressTable {
    pub(super) ports: BTreeMap<SocketAddrV4, TablePort>,
    /// Services that have an IPv6 cluster IP, which is not captured.
    pub(super) with_ipv6: Vec<ServiceName>,
    /// Identifies the cluster.
    #[serde(default)]
    pub(super) cluster: u64,
}

#[derive(Debug, PartialEq, Eq, Serialize, Deserialize)]
#[allow(clippy::struct_excessive_bools, reason = "independent facts")]
pub(super) struct TablePort {
    pub(super) service: ServiceName,
    /// The mesh name that the Service imports.
    pub(super) import: Option<MeshName>,
    /// This is the first port of the Service.
    pub(super) is_first: bool,
    pub(super) has_selector: bool,
    pub(super) has_affinity: bool,
    /// Timeout of the affinity; `None` for the default of Kubernetes.
    #[serde(default)]
    pub(super) affinity_seconds: Option<u64>,
    /// `internalTrafficPolicy: Local`.
    pub(super) is_local: bool,
    /// The topology hints of the Service keep connections on this node.
    #[serde(default)]
    pub(super) prefers_node: bool,
    /// The label of the Service's namespace enables the mesh.
    pub(super) is_labelled: bool,
    /// The Service is annotated to have the same data as the instances elsewhere.
    #[serde(default)]
    pub(super) is_replicated: bool,
    /// The name in its annotation `also-serves`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) second_name: Option<ServiceName>,
    pub(super) backends: Vec<Backend>,
}

#[derive(Clone, Copy)]
pub(super) struct TableSources<'s> {
    pub(super) services: &'s Objects<Service>,
    pub(super) slices: &'s Objects<EndpointSlice>,
    pub(super) namespaces: &'s Objects<Namespace>,
    pub(super) node_name: &'s str,
    pub(super) zone: Option<&'s str>,
    /// Domain of the mesh.
    pub(super) suffix: &'s str,
}

impl AddressTable {
    pub(super) fn open(dir: &Path, damaged: &DamagedFiles) -> (StateFile<Self>, Option<Self>) {
        match StateFile::open(dir.join(FILE), OPTIONS, damaged) {
            (file, Stored::Found(table)) => (file, Some(table)),
            // Unlike an empty table, this makes new pods wait.
            (file, Stored::Missing | Stored::Damaged(_)) => (file, None),
        }
    }

    pub(super) fn new(sources: TableSources<'_>) -> Self {
        let mut slices = by_service(sources.slices);

        let mut table = Self { cluster: cluster_id(sources.namespaces), ..Self::default() };
        for ((namespace, name), service) in sources.services {
            let key = (namespace.as_str(), name.as_str());
            if key != ("default", "kubernetes") {
                table.add(service, &slices.remove(&key).unwrap_or_default(), sources);
            }
        }
        table
    }

    fn add(&mut self, service: &Service, slices: &[&EndpointSlice], sources: TableSources<'_>) {
        let Service { metadata, spec } = service;
        let Some(name) = service.name() else { return };
        if spec.cluster_ips.iter().any(|ip| ip.parse::<Ipv6Addr>().is_ok()) {
            self.with_ipv6.push(name.clone());
        }
        let Some(ip) = spec.cluster_ips.iter().find_map(|ip| ip.parse::<Ipv4Addr>().ok()) else { return };

        let namespace = sources.namespaces.get(&(String::new(), metadata.namespace.clone()));
        let mode = namespace.and_then(|namespace| namespace.metadata.label(INJECT));
        let is_local = spec.internal_traffic_policy == "Local";
        let locality = if is_local {
            Locality::OnlyNode(sources.node_name)
        } else {
            Locality::of_hints(slices, sources.node_name, sources.zone)
        };

        for port in spec.ports.iter().filter(|port| port.protocol == "TCP" && port.port != DNS_PORT) {
            let entry = TablePort {
                service: name.clone(),
                import: service.import(sources.suffix),
                is_first: spec.ports.first() == Some(port),
                has_selector: !spec.selector.is_empty(),
                has_affinity: spec.session_affinity == "ClientIP",
                affinity_seconds: service.affinity_seconds(),
                is_local,
                prefers_node: matches!(locality, Locality::ForNode(_)),
                is_labelled: matches!(mode, Some("enabled" | "sidecar")),
                is_replicated: metadata.is_replicated(),
                second_name: service.second_name(),
                backends: backends(slices, &port.name, locality),
            };
            self.ports.insert(SocketAddrV4::new(ip, port.port), entry);
        }
    }
}
