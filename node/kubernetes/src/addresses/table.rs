//! The TCP ports of all cluster IPs, and their endpoints, as the API server states them. The agent stores the table, so that
//! it can restart without the API server.

use std::collections::BTreeMap;
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddrV4};
use std::path::Path;
use std::{fs, io};

use serde::{Deserialize, Serialize};
use starling_proto::{MeshName, ServiceName};

use crate::api::Objects;
use crate::objects::{IMPORT, INJECT, Metadata, Namespace, Service};

const FILE: &str = "addresses.json";
const DNS_PORT: u16 = 53;

/// Another version may read it, so fields are only ever added, with a default.
#[derive(Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct AddressTable {
    pub(super) ports: BTreeMap<SocketAddrV4, TablePort>,
    /// Services that have an IPv6 cluster IP, which is not captured.
    pub(super) with_ipv6: Vec<ServiceName>,
}

#[derive(Debug, PartialEq, Eq, Serialize, Deserialize)]
#[allow(clippy::struct_excessive_bools, reason = "independent facts")]
pub(super) struct TablePort {
    pub(super) service: ServiceName,
    /// `NAME-PORTNAME`, the only name under which older agents offer a further port.
    pub(super) alias: Option<ServiceName>,
    pub(super) import: Option<MeshName>,
    pub(super) is_first: bool,
    pub(super) has_selector: bool,
    pub(super) has_affinity: bool,
    /// `internalTrafficPolicy: Local`.
    pub(super) is_local: bool,
    /// The label of its namespace asks for the mesh.
    pub(super) is_labelled: bool,
    pub(super) backends: Vec<Backend>,
}

#[derive(Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Backend {
    pub(crate) address: SocketAddrV4,
    pub(super) pod: String,
    /// The kube-proxy of this node would send it new connections.
    pub(crate) is_active: bool,
}

#[derive(Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(default)]
pub(crate) struct EndpointSlice {
    pub(crate) metadata: Metadata,
    endpoints: Option<Vec<SliceEndpoint>>,
    ports: Option<Vec<SlicePort>>,
}

#[derive(Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct SliceEndpoint {
    addresses: Vec<String>,
    conditions: Conditions,
    node_name: String,
    target_ref: TargetRef,
}

#[derive(Debug, Default, PartialEq, Eq, Deserialize)]
struct Conditions {
    ready: Option<bool>,
    serving: Option<bool>,
    terminating: Option<bool>,
}

#[derive(Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(default)]
struct TargetRef {
    name: String,
}

#[derive(Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(default)]
struct SlicePort {
    name: String,
    port: Option<u16>,
}

#[derive(Clone, Copy)]
pub(super) struct TableSources<'s> {
    pub(super) services: &'s Objects<Service>,
    pub(super) slices: &'s Objects<EndpointSlice>,
    pub(super) namespaces: &'s Objects<Namespace>,
    pub(super) node_name: &'s str,
    /// Domain of the mesh.
    pub(super) suffix: &'s str,
}

impl AddressTable {
    pub(super) fn load(dir: &Path) -> Option<Self> {
        serde_json::from_slice(&fs::read(dir.join(FILE)).ok()?).ok()
    }

    pub(super) fn store(&self, dir: &Path) -> io::Result<()> {
        crate::replace_file(&dir.join(FILE), &serde_json::to_vec(self)?, 0o600)
    }

    pub(super) fn new(sources: TableSources<'_>) -> Self {
        let mut slices: BTreeMap<_, Vec<_>> = BTreeMap::new();
        for slice in sources.slices.values() {
            if let Some(service) = slice.metadata.label("kubernetes.io/service-name") {
                slices.entry((slice.metadata.namespace.as_str(), service)).or_default().push(slice);
            }
        }

        let mut table = Self::default();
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
        let Ok(name) = ServiceName::try_new(&metadata.namespace, &metadata.name) else { return };
        if spec.cluster_ips.iter().any(|ip| ip.parse::<Ipv6Addr>().is_ok()) {
            self.with_ipv6.push(name.clone());
        }
        let Some(ip) = spec.cluster_ips.iter().find_map(|ip| ip.parse::<Ipv4Addr>().ok()) else { return };

        let namespace = sources.namespaces.get(&(String::new(), metadata.namespace.clone()));
        let mode = namespace.and_then(|namespace| namespace.metadata.label(INJECT));
        let is_local = spec.internal_traffic_policy == "Local";

        for port in spec.ports.iter().filter(|port| port.protocol == "TCP" && port.port != DNS_PORT) {
            let entry = TablePort {
                service: name.clone(),
                alias: ServiceName::try_new(&metadata.namespace, &format!("{}-{}", metadata.name, port.name)).ok(),
                import: import(service, sources.suffix),
                is_first: spec.ports.first() == Some(port),
                has_selector: !spec.selector.is_empty(),
                has_affinity: spec.session_affinity == "ClientIP",
                is_local,
                is_labelled: matches!(mode, Some("enabled" | "sidecar")),
                backends: backends(slices, &port.name, is_local.then_some(sources.node_name)),
            };
            self.ports.insert(SocketAddrV4::new(ip, port.port), entry);
        }
    }
}

pub(crate) fn import(service: &Service, suffix: &str) -> Option<MeshName> {
    if !service.spec.selector.is_empty() {
        return None;
    }

    let text = service.metadata.annotation(IMPORT)?;
    text.strip_suffix(&format!(".{suffix}")).unwrap_or(text).parse().ok()
}

/// Like kube-proxy, falls back to terminating endpoints that still serve if none is ready.
pub(crate) fn backends(slices: &[&EndpointSlice], port_name: &str, only_node: Option<&str>) -> Vec<Backend> {
    let mut endpoints = BTreeMap::new();
    for slice in slices {
        let port = slice.ports.iter().flatten().find(|port| port.name == port_name);
        let Some(port) = port.and_then(|port| port.port) else { continue };

        for endpoint in slice.endpoints.iter().flatten() {
            if let Some(Ok(ip)) = endpoint.addresses.first().map(|address| address.parse())
                && only_node.is_none_or(|node| node == endpoint.node_name)
            {
                // A new pod may have the address of one that is still listed.
                let listed = endpoints.entry(SocketAddrV4::new(ip, port)).or_insert(endpoint);
                if endpoint.is_ready() {
                    *listed = endpoint;
                }
            }
        }
    }

    let has_ready = endpoints.values().any(|endpoint| endpoint.is_ready());
    let backend = |(address, endpoint): (SocketAddrV4, &SliceEndpoint)| Backend {
        address,
        pod: endpoint.target_ref.name.clone(),
        is_active: if has_ready { endpoint.is_ready() } else { endpoint.is_draining() },
    };
    endpoints.into_iter().map(backend).collect()
}

impl SliceEndpoint {
    fn is_ready(&self) -> bool {
        self.conditions.ready.unwrap_or(true)
    }

    fn is_draining(&self) -> bool {
        self.conditions.terminating == Some(true) && self.conditions.serving.unwrap_or(true)
    }
}
