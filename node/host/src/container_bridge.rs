//! Keeps other machines away from listeners on container bridges. Linux accepts packets for a bridge's address on every
//! interface, so a neighbour needs only a route to reach it.
//!
//! `SO_BINDTODEVICE` does not fit: Podman recreates its bridges, and containers of all Docker networks use the address of
//! `docker0` as `host-gateway`.

use std::fs;
use std::net::IpAddr;
use std::path::Path;
use std::time::{Duration, Instant};

use ipnet::IpNet;
use nix::ifaddrs::getifaddrs;
use nix::sys::socket::SockaddrStorage;
use parking_lot::Mutex;

const INTERFACES_DIR: &str = "/sys/class/net";
/// Time for which the list of addresses is used to admit clients.
const MAX_AGE: Duration = Duration::from_secs(5);
/// Time for which the list is used to refuse clients. Short, because a container may call as soon as its network exists.
const MAX_AGE_FOR_REFUSAL: Duration = Duration::from_millis(100);

static CACHE: Mutex<Option<Addresses>> = Mutex::new(None);

/// Whether a listener at `local` may serve `client`. On a container bridge, only this host and its containers qualify.
pub fn admits(local: IpAddr, client: IpAddr) -> bool {
    let local = local.to_canonical();
    let client = client.to_canonical();
    if local.is_loopback() || local.is_unspecified() || local == client {
        return true;
    }

    ask(local, |addresses| addresses.admits(local, client))
}

/// Whether a client of a listener at `local` runs on this host, or in one of its containers.
pub fn is_on_this_host(local: IpAddr, client: IpAddr) -> bool {
    let local = local.to_canonical();
    let client = client.to_canonical();
    if local.is_loopback() || client.is_loopback() || local == client {
        return true;
    }

    ask(local, |addresses| addresses.is_on_this_host(local, client))
}

/// Evaluates a condition on the addresses of this host. False if they cannot be read.
fn ask(local: IpAddr, condition: impl Fn(&Addresses) -> bool) -> bool {
    let mut cache = CACHE.lock();
    if let Some(addresses) = &*cache {
        let is_met = condition(addresses);
        let max_age = if is_met && addresses.own.contains(&local) { MAX_AGE } else { MAX_AGE_FOR_REFUSAL };
        if addresses.read_at.elapsed() < max_age {
            return is_met;
        }
    }

    match Addresses::read() {
        Ok(addresses) => *cache = Some(addresses),
        Err(error) => tracing::debug!(%error, "cannot list the addresses of this host"),
    }
    cache.as_ref().is_some_and(condition)
}

struct Addresses {
    own: Vec<IpAddr>,
    /// This host's addresses on container bridges, with their prefix lengths.
    bridges: Vec<IpNet>,
    read_at: Instant,
}

impl Addresses {
    fn read() -> nix::Result<Self> {
        let mut own = Vec::new();
        let mut bridges = Vec::new();

        for interface in getifaddrs()? {
            let Some(address) = interface.address.as_ref().and_then(ip_address) else { continue };
            own.push(address);

            // An address may have a label, such as `docker0:1`.
            let name = interface.interface_name.split(':').next().unwrap_or_default();
            if is_container_bridge(&Path::new(INTERFACES_DIR).join(name)) {
                let netmask = interface.netmask.as_ref().and_then(ip_address);
                let network = netmask.and_then(|netmask| IpNet::with_netmask(address, netmask).ok());
                bridges.push(network.unwrap_or_else(|| address.into()));
            }
        }

        Ok(Self { own, bridges, read_at: Instant::now() })
    }

    fn admits(&self, local: IpAddr, client: IpAddr) -> bool {
        !self.is_on_bridge(local) || self.is_on_this_host(local, client)
    }

    fn is_on_bridge(&self, local: IpAddr) -> bool {
        self.bridges.iter().any(|bridge| bridge.addr() == local)
    }

    fn is_on_this_host(&self, local: IpAddr, client: IpAddr) -> bool {
        // Every link has the same link-local prefix, so it does not identify a container.
        let is_link_local = |address| matches!(address, IpAddr::V6(ip) if ip.is_unicast_link_local());
        let is_container =
            self.bridges.iter().any(|bridge| bridge.contains(&client)) && is_link_local(client) == is_link_local(local);

        (is_container && self.is_on_bridge(local)) || self.own.contains(&client)
    }
}

fn ip_address(address: &SockaddrStorage) -> Option<IpAddr> {
    match address.as_sockaddr_in() {
        Some(ipv4) => Some(ipv4.ip().into()),
        None => address.as_sockaddr_in6().map(|ipv6| ipv6.ip().into()),
    }
}

/// A bridge with a network card, as on a hypervisor, is the host's ordinary network.
fn is_container_bridge(interface: &Path) -> bool {
    interface.join("bridge").exists() && !has_network_card(interface)
}

/// Follows bridge ports, bonds and VLANs. The kernel allows no cycles among them.
fn has_network_card(interface: &Path) -> bool {
    fs::read_dir(interface).into_iter().flatten().flatten().any(|entry| {
        let name = entry.file_name();
        name == "device" || (name.as_encoded_bytes().starts_with(b"lower_") && has_network_card(&entry.path()))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn bridge_address_admits_only_the_host_and_its_containers() {
        let addresses = Addresses {
            own: vec!["10.0.0.1".parse().unwrap()],
            bridges: ["172.17.0.1/16", "172.18.0.1/16", "fd00::1/64", "fe80::1/64"]
                .map(|net| net.parse().unwrap())
                .into(),
            read_at: Instant::now(),
        };

        for (local, client, is_admitted) in [
            ("172.17.0.1", "172.17.0.2", true),
            ("172.17.0.1", "172.18.0.2", true),
            ("172.17.0.1", "10.0.0.1", true),
            ("172.17.0.1", "10.0.0.2", false),
            ("10.0.0.1", "10.0.0.2", true),
            ("fd00::1", "fd00::2", true),
            ("fd00::1", "fe80::2", false),
        ] {
            assert_eq!(
                addresses.admits(local.parse().unwrap(), client.parse().unwrap()),
                is_admitted,
                "{client} to {local}"
            );
        }
    }

    #[test]
    fn bridge_with_a_network_card_is_no_container_bridge() {
        let dir = tempfile::tempdir().unwrap();
        for path in ["docker0/bridge", "docker0/lower_veth1", "br0/bridge", "br0/lower_bond0/lower_eth0/device", "wg0"]
        {
            fs::create_dir_all(dir.path().join(path)).unwrap();
        }

        let found = ["docker0", "br0", "wg0"].map(|name| is_container_bridge(&dir.path().join(name)));
        assert_eq!(found, [true, false, false]);
    }
}
