//! Resolves the host names and addresses that clients call: to a service, an instance, or a host outside the mesh.

use std::net::{IpAddr, SocketAddr, SocketAddrV4};
use std::time::Duration;

use starling_host::capture;
use starling_proto::{MeshName, ServiceName};

use crate::outbound::pods::pod_ip::endpoint_at;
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
    pub(super) fn resolve(context: &Context, address: SocketAddr, source: Option<&ServiceName>) -> Self {
        let vips = &context.state.discovery.vips;
        match address.ip().to_canonical() {
            IpAddr::V4(ip) if vips.range().contains(ip) => {
                if capture::is_probe(vips.range(), SocketAddrV4::new(ip, address.port())) {
                    return Self::Probe;
                }
                vips.name_of(ip)
                    .map_or(Self::UnassignedVip, |name| Self::Service(Destination::new(name, address.port())))
            }
            ip if ip.is_loopback() => Self::External(address),
            ip => endpoint_at(&context.state, SocketAddr::new(ip, address.port()), source)
                .map_or(Self::External(address), Self::Service),
        }
    }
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
        match Target::resolve(context, *address, None) {
            Target::Service(destination) => return Some(ProxyTarget::Service(destination)),
            Target::Probe | Target::UnassignedVip => return None,
            Target::External(_) => {}
        }
    }
    (!addresses.is_empty()).then_some(ProxyTarget::External(addresses))
}
