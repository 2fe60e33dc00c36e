//! Decides which names get no address on a host without the redirect.

use std::cell::OnceCell;
use std::collections::BTreeSet;
use std::fmt;

use starling_host::sock_diag::{self, Transport};
use starling_proto::{Port, Protocol};

use super::ports::{Ports, Priority};

/// The reason why a name does not resolve.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Withheld {
    /// A call to this port could reach a local program instead of the service.
    Taken(Port),
    /// The agent has no socket for a port that all clients need.
    NotServed(Port),
}

impl Withheld {
    /// A further port that is neither served nor taken does not count, because calls to it are refused.
    pub(super) fn find(
        ports: &Ports,
        is_served: impl Fn(Port) -> bool,
        is_taken: impl Fn(Port) -> bool,
    ) -> Option<Self> {
        let mut missing = ports.iter().filter(|(port, _)| !is_served(**port));
        missing.find_map(|(&port, &priority)| {
            if is_taken(port) {
                return Some(Self::Taken(port));
            }
            (priority != Priority::Further).then_some(Self::NotServed(port))
        })
    }
}

impl fmt::Display for Withheld {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (port, cause) = match self {
            Self::Taken(port) => (port, "belongs to a local program, which would get the calls"),
            Self::NotServed(port) => (port, "cannot be opened by the agent"),
        };
        write!(f, "its {} port {} {cause}", if port.is_udp { "UDP" } else { "TCP" }, port.number)
    }
}

/// The ports at which a local program listens on all addresses, or may do so once it starts.
pub(super) struct TakenPorts {
    reserved: Vec<Port>,
    /// Read only if some port is not served.
    listening: OnceCell<BTreeSet<Port>>,
}

impl TakenPorts {
    pub(super) const fn new(reserved: Vec<Port>) -> Self {
        Self { reserved, listening: OnceCell::new() }
    }

    pub(super) fn contains(&self, port: Port) -> bool {
        self.reserved.contains(&port) || self.listening.get_or_init(on_all_addresses).contains(&port)
    }
}

fn on_all_addresses() -> BTreeSet<Port> {
    let mut ports = BTreeSet::new();
    for (transport, protocol) in [(Transport::Tcp, Protocol::Tcp), (Transport::Udp, Protocol::Udp)] {
        let addresses = sock_diag::receivers(transport).into_iter().map(|receiver| receiver.address);
        let wildcards = addresses.filter(|address| address.ip().to_canonical().is_unspecified());
        ports.extend(wildcards.map(|address| Port::new(address.port(), protocol)));
    }
    ports
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn further_port_withholds_the_name_only_if_it_is_taken() {
        let default = Port::tcp(5432);
        let metrics = Port::tcp(9187);
        let ports = Ports::from([(default, Priority::Default), (metrics, Priority::Further)]);

        assert_eq!(Withheld::find(&ports, |port| port == default, |_| true), Some(Withheld::Taken(metrics)));
        assert_eq!(Withheld::find(&ports, |port| port == default, |_| false), None);
        assert_eq!(Withheld::find(&ports, |port| port == metrics, |_| false), Some(Withheld::NotServed(default)));
    }
}
