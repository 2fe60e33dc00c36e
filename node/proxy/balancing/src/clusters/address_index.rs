//! Finds endpoints by the address of their pod or node.

use std::net::{IpAddr, SocketAddr};

use starling_proto::{Endpoint, Protocol};

/// The instances at each IP address, as positions in the list of services and in their endpoints. Sorted.
#[derive(Debug)]
pub(super) struct AddressIndex(Vec<(IpAddr, usize, usize)>);

impl AddressIndex {
    pub(super) fn new<'a>(services: impl Iterator<Item = &'a [Endpoint]>) -> Self {
        let mut index = Vec::new();
        let mut ips = Vec::new();
        for (service, instances) in services.enumerate() {
            for (instance, default) in instances.iter().enumerate() {
                ips.extend(default.all_ports().flat_map(addresses).map(|address| address.ip()));
                ips.sort_unstable();
                ips.dedup();
                index.extend(ips.drain(..).map(|ip| (ip, service, instance)));
            }
        }

        index.sort_unstable();
        Self(index)
    }

    /// The TCP endpoints at an address. `instances` returns the endpoints of the service at a position.
    pub(super) fn find<'a>(
        &self,
        address: SocketAddr,
        instances: impl Fn(usize) -> &'a [Endpoint],
    ) -> Vec<&'a Endpoint> {
        let first = self.0.partition_point(|(ip, ..)| *ip < address.ip());
        let at_ip = self.0[first..].iter().take_while(|(ip, ..)| *ip == address.ip());

        let endpoints = at_ip.flat_map(|(_, service, instance)| instances(*service)[*instance].all_ports());
        endpoints
            .filter(|endpoint| endpoint.protocol != Protocol::Udp && addresses(endpoint).any(|own| own == address))
            .collect()
    }
}

fn addresses(endpoint: &Endpoint) -> impl Iterator<Item = SocketAddr> {
    endpoint.pod_address().into_iter().chain([SocketAddr::new(endpoint.address.ip(), endpoint.port)])
}
