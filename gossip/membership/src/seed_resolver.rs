//! Resolves the DNS names of seeds.

use std::net::{IpAddr, SocketAddr};

use hickory_resolver::config::{LookupIpStrategy, ResolverOpts};
use starling_host::dns::HostResolver;
use starling_proto::Seed;

/// Maximum number of addresses per name.
const MAX_ADDRESSES: usize = 64;

/// A DNS resolver for seeds, without a cache.
pub struct Resolver {
    dns: HostResolver,
    /// Any address of the family that this node can dial.
    pub(super) family: IpAddr,
}

impl Resolver {
    /// `bind`: the local address, which determines the address family.
    pub fn new(bind: IpAddr) -> Self {
        fn adjust(options: &mut ResolverOpts, strategy: LookupIpStrategy) {
            options.ip_strategy = strategy;
            // No cache: the seeds of a fleet change.
            options.cache_size = 0;
        }
        let dns = if bind.is_ipv4() {
            HostResolver::new(|options| adjust(options, LookupIpStrategy::Ipv4Only))
        } else {
            HostResolver::new(|options| adjust(options, LookupIpStrategy::Ipv6Only))
        };
        Self { dns, family: bind }
    }

    /// The addresses of a seed. Empty if the name does not resolve.
    pub async fn addresses(&self, seed: &Seed) -> Vec<SocketAddr> {
        let (name, port) = match seed {
            Seed::Addr(address) => return vec![*address],
            Seed::Dns { name, port } => (name, *port),
        };
        match self.dns.lookup(name).await {
            Ok(found) => {
                let usable = found.into_iter().filter(|ip| ip.is_ipv4() == self.family.is_ipv4());
                usable.map(|ip| SocketAddr::new(ip, port)).take(MAX_ADDRESSES).collect()
            }
            Err(error) => {
                tracing::debug!(%seed, %error, "seed not resolved");
                Vec::new()
            }
        }
    }
}
