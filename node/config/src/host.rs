//! Properties of the host that defaults depend on.

use std::net::{IpAddr, SocketAddr};
use std::num::NonZeroUsize;

use starling_host::loopback::{default_route_addresses, source_address};
use starling_proto::Seed;

/// Name, addresses and cores of a host.
#[derive(Debug, Clone)]
pub struct Host {
    /// The host name.
    pub name: Option<String>,
    /// The source address of the default route.
    pub address: Option<IpAddr>,
    /// The source address of packets to another host, if there is a route.
    pub source_address: fn(SocketAddr) -> Option<IpAddr>,
    /// Number of cores that this process may use.
    pub cores: NonZeroUsize,
}

impl Host {
    /// The properties of this host.
    #[must_use]
    pub fn detect() -> Self {
        let name = nix::unistd::gethostname().ok().and_then(|name| name.into_string().ok());
        Self {
            name: name.filter(|name| !name.is_empty()),
            address: default_route_addresses().next(),
            source_address,
            cores: std::thread::available_parallelism().unwrap_or(NonZeroUsize::MIN),
        }
    }

    /// The address at which these seeds reach this host, or else that of the default route. Seeds
    /// come first, because the default route may belong to a VPN.
    #[must_use]
    pub fn address_for(&self, seeds: &[Seed]) -> Option<IpAddr> {
        let addresses = seeds.iter().filter_map(|seed| match seed {
            Seed::Addr(address) => Some(*address),
            Seed::Dns { .. } => None,
        });
        let mut sources = addresses.filter_map(self.source_address).filter(|source| !source.is_loopback());
        sources.next().or(self.address)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::load;
    use crate::tests::{Files, host};

    #[test]
    fn advertise_is_required_without_a_default_route() {
        let host = Host { address: None, ..host() };
        let files = Files::new("[mesh]\nseeds = []\n");
        let error = load(&files.sources(), &host).unwrap_err();
        assert!(error.to_string().contains("starling.toml: mesh.advertise: is missing, and this host"), "{error}");
    }

    #[test]
    fn default_address_comes_from_the_route_to_the_seeds() {
        // 10.0.0.9 is the address of the default route.
        let source_address = |target: SocketAddr| match target.ip().to_string().as_str() {
            "10.99.0.1" => Some(IpAddr::from([10, 99, 0, 2])),
            "127.0.0.1" => Some(target.ip()),
            _ => None,
        };
        let host = Host { source_address, ..host() };
        for (seeds, address) in [
            ("'10.99.0.1:7947'", "10.99.0.2"),
            ("'dns:seeds.example:7947', '10.77.0.1:7947', '10.99.0.1:7947'", "10.99.0.2"),
            ("'127.0.0.1:7947'", "10.0.0.9"),
            ("", "10.0.0.9"),
        ] {
            let files = Files::new(&format!("[mesh]\nseeds = [{seeds}]\n"));
            let mesh = load(&files.sources(), &host).unwrap().config.mesh;
            assert_eq!((mesh.advertise.to_string(), mesh.bind), (address.to_owned(), mesh.advertise), "{seeds}");
        }
    }

    #[test]
    fn invalid_advertise_address_causes_only_one_error() {
        let files = Files::new("[mesh]\nadvertise = '10.0.0.1:7946'\nbind = '::'\nseeds = ['10.0.0.2:7947']\n");
        let error = load(&files.sources(), &Host { address: None, ..host() }).unwrap_err();
        assert_eq!(error.problems().len(), 1, "{error}");
    }
}
