//! Resolves the host names and addresses that clients call: to a service, an instance, or a host outside the mesh.

use std::net::{IpAddr, SocketAddr, SocketAddrV4};
use std::time::Duration;

use starling_host::capture;
use starling_proto::{Endpoint, InstancePin, MeshName, POD_SUFFIX, Protocol};

use crate::outbound::{Context, Destination};

/// Maximum time of a DNS lookup.
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(10);

/// Destination that an IP address and port belong to.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Target {
    /// A service: the address is its virtual IP, or the address and port of one of its endpoints.
    Service(Destination),
    /// The probe address, with which the node checks that traffic capture works.
    Probe,
    /// An address in the virtual IP range that DNS has never returned for a service.
    UnassignedVip,
    /// An address outside the mesh.
    External(SocketAddr),
}

impl Target {
    /// Resolves `address` by the current virtual IPs and endpoints.
    pub(super) fn resolve(context: &Context, address: SocketAddr) -> Self {
        let vips = &context.state.vips;
        match address.ip().to_canonical() {
            IpAddr::V4(ip) if vips.range().contains(ip) => {
                if capture::is_probe(vips.range(), SocketAddrV4::new(ip, address.port())) {
                    return Self::Probe;
                }
                vips.name_of(ip)
                    .map_or(Self::UnassignedVip, |name| Self::Service(Destination::new(name, address.port())))
            }
            ip if ip.is_loopback() => Self::External(address),
            ip => {
                endpoint_at(context, SocketAddr::new(ip, address.port())).map_or(Self::External(address), Self::Service)
            }
        }
    }
}

/// The destination of a call to the address of a pod or a member; `None` if it has no endpoint, or several programs.
///
/// The call is pinned, unless it is HTTP to a member.
fn endpoint_at(context: &Context, address: SocketAddr) -> Option<Destination> {
    let clusters = context.state.clusters.load();
    let endpoints =
        clusters.iter().flat_map(|cluster| cluster.entries()).flat_map(|entry| entry.endpoint().all_ports());
    let matching: Vec<_> = endpoints
        .filter(|endpoint| endpoint.protocol != Protocol::Udp)
        .filter(|endpoint| {
            is_pod_at(endpoint, address) || (endpoint.address.ip(), endpoint.port) == (address.ip(), address.port())
        })
        .collect();

    let first = matching.first()?;
    if !matching.iter().all(|other| other.key.service == first.key.service || other.shares_target_with(first)) {
        return None;
    }

    // Of several names, a default of Deny lets only those with policies pass. Of several copies, one listens on that very port.
    let policies = context.state.local_services.policies();
    let endpoint = matching.iter().min_by_key(|endpoint| {
        let listens_there = endpoint.target.is_some_and(|target| target.port() == address.port());
        (policies.for_parent(&endpoint.key.service).is_none(), endpoint.draining, !listens_there, !endpoint.responds())
    })?;

    let is_pod = is_pod_at(endpoint, address);
    let is_pinned = is_pod || !endpoint.protocol.is_http();
    let pin = is_pinned.then(|| InstancePin { instance: endpoint.instance.clone(), node: Some(endpoint.key.node) });
    Some(Destination {
        service: endpoint.key.service.clone(),
        port: endpoint.port,
        pin,
        balances_requests: !is_pod && endpoint.protocol == Protocol::Detect,
    })
}

fn is_pod_at(endpoint: &Endpoint, address: SocketAddr) -> bool {
    let Some(target) = endpoint.target.filter(|target| target.port() == address.port()) else { return false };

    // A sidecar has the address of its pod.
    let ip = if target.ip().is_loopback() { endpoint.address.ip() } else { target.ip() };
    ip == address.ip() && endpoint.spiffe.node().ends_with(POD_SUFFIX)
}

/// Destination of a request to a proxy.
pub(super) enum ProxyTarget {
    Service(Destination),
    /// A host outside the mesh, with all its addresses.
    External(Vec<SocketAddr>),
}

/// Resolves a name or an IP address that a program gave to the HTTP or SOCKS5 proxy. `None` if it does not exist.
pub(super) async fn resolve_host(context: &Context, host: &str, port: u16) -> Option<ProxyTarget> {
    match host.parse() {
        Ok(ip) => resolve_addresses(context, vec![SocketAddr::new(ip, port)]),
        Err(_) => resolve_name(context, host, port).await,
    }
}

async fn resolve_name(context: &Context, name: &str, port: u16) -> Option<ProxyTarget> {
    let suffix = &context.state.suffix;
    let host = name.trim_end_matches('.').to_ascii_lowercase();
    if host == *suffix || host.strip_suffix(suffix.as_str()).is_some_and(|rest| rest.ends_with('.')) {
        // Names under the mesh's domain exist only in the mesh: they are not looked up in DNS.
        let name: MeshName = host.strip_suffix(&format!(".{suffix}"))?.parse().ok()?;
        return Some(ProxyTarget::Service(Destination::new(name, port)));
    }
    let lookup = tokio::time::timeout(LOOKUP_TIMEOUT, tokio::net::lookup_host((host.as_str(), port)));
    resolve_addresses(context, lookup.await.ok()?.ok()?.collect())
}

fn resolve_addresses(context: &Context, addresses: Vec<SocketAddr>) -> Option<ProxyTarget> {
    for address in &addresses {
        match Target::resolve(context, *address) {
            Target::Service(destination) => return Some(ProxyTarget::Service(destination)),
            Target::Probe | Target::UnassignedVip => return None,
            Target::External(_) => {}
        }
    }
    (!addresses.is_empty()).then_some(ProxyTarget::External(addresses))
}
