//! Destinations of connections and requests: which service an authority, a host name or an address stands for.

use std::fmt;
use std::net::{IpAddr, SocketAddr, SocketAddrV4};
use std::time::Duration;

use http::Uri;
use http::uri::Authority;
use starling_balancing::Entry;
use starling_host::capture;
use starling_proto::ServiceName;

use crate::outbound::Context;

/// Maximum time of a DNS lookup.
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(10);

/// Service and port that a request is sent to.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Destination {
    /// The service.
    pub service: ServiceName,
    /// The port that the client requested; 0 if it named none.
    pub port: u16,
}

/// The authority does not name a service of the mesh.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct NotAMeshName(String);

impl fmt::Display for NotAMeshName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "'{}' is no service of the mesh: write name.mesh or name.namespace.mesh", self.0)
    }
}

impl Destination {
    /// Parses an authority such as `orders.mesh:80`. `suffix` is the DNS suffix of the mesh.
    pub fn from_authority(authority: &Authority, suffix: &str) -> Result<Self, NotAMeshName> {
        let invalid_name = || NotAMeshName(authority.to_string());
        let host = authority.host().trim_end_matches('.').to_ascii_lowercase();
        let name = host.strip_suffix(suffix).and_then(|rest| rest.strip_suffix('.')).ok_or_else(invalid_name)?;
        let service = name.parse().map_err(|_| invalid_name())?;
        Ok(Self { service, port: authority.port_u16().unwrap_or(0) })
    }

    /// Destination of a request to the HTTP proxy: the authority of its request target.
    pub fn from_target(target: &Uri, suffix: &str) -> Result<Self, NotAMeshName> {
        let authority = target.authority().ok_or_else(|| NotAMeshName(target.to_string()))?;
        Self::from_authority(authority, suffix)
    }
}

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
                let service = vips.service_of(ip);
                service
                    .map_or(Self::UnassignedVip, |service| Self::Service(Destination { service, port: address.port() }))
            }
            ip => Self::service_at(context, ip, address.port()).unwrap_or(Self::External(address)),
        }
    }

    /// The service that has an endpoint with this address and port. `None` if there are several: the intended one is
    /// unknown.
    fn service_at(context: &Context, ip: IpAddr, port: u16) -> Option<Self> {
        if ip.is_loopback() {
            return None;
        }
        let clusters = context.state.clusters.load();
        let mut matching = clusters.iter().filter(|cluster| {
            let mut endpoints = cluster.entries().iter().map(Entry::endpoint);
            endpoints.any(|endpoint| endpoint.port == port && endpoint.address.ip() == ip)
        });
        let (first, second) = (matching.next()?, matching.next());
        let service = first.service().clone();
        second.is_none().then_some(Self::Service(Destination { service, port }))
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
        let service = host.strip_suffix(&format!(".{suffix}")).and_then(|name| name.parse().ok());
        return service.map(|service| ProxyTarget::Service(Destination { service, port }));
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn mesh_name_is_split_into_service_and_port() {
        let parse = |text: &str| Destination::from_authority(&text.parse().unwrap(), "mesh");
        let orders = |port| Destination { service: "orders".parse().unwrap(), port };
        assert_eq!(parse("orders.mesh"), Ok(orders(0)));
        assert_eq!(parse("Orders.Mesh.:8080"), Ok(orders(8080)));
        assert_eq!(parse("orders.shop.mesh").unwrap().service, "orders.shop".parse().unwrap());
        for invalid in ["orders", "example.com", "mesh", "a.b.c.mesh", "ordersmesh", "127.0.0.1:80"] {
            assert!(parse(invalid).is_err(), "{invalid}");
        }
    }

    #[test]
    fn target_without_authority_is_refused() {
        assert!(Destination::from_target(&"/path".parse().unwrap(), "mesh").is_err());
        let target = "http://orders.mesh/path".parse().unwrap();
        assert_eq!(Destination::from_target(&target, "mesh").unwrap().port, 0);
    }
}
