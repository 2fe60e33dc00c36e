//! The ports of services as policies see them, and which of them lead to the same socket.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::sync::Arc;

use starling_proto::{Protocol, ServiceName};

/// One port of a service.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct ServedPort {
    /// The service.
    pub service: ServiceName,
    /// The number that clients use.
    pub number: u16,
    /// The declared protocol.
    pub protocol: Protocol,
    /// The name of a further port; `None` for the default port.
    pub further_name: Option<Arc<str>>,
}

impl ServedPort {
    /// Whether it is the default port of its instance.
    pub const fn is_default(&self) -> bool {
        self.further_name.is_none()
    }

    /// Whether it is a further port that is declared `tcp` or `udp`.
    pub(crate) const fn is_opaque(&self) -> bool {
        !self.is_default() && !self.protocol.may_be_http()
    }

    /// Whether this is the service `NAME-PORTNAME` for a further port at the same socket. Only a name in the same namespace
    /// counts, because the policies of an alias can open the port.
    pub(crate) fn is_alias_of(&self, port: &Self) -> bool {
        let suffix = self.service.name().strip_prefix(port.service.name()).and_then(|rest| rest.strip_prefix('-'));
        self.is_default()
            && self.service.namespace() == port.service.namespace()
            && suffix.is_some()
            && suffix == port.further_name.as_deref()
    }
}

/// The ports of one node, by the address of their program.
#[derive(Debug, Default)]
pub struct Siblings(BTreeMap<SocketAddr, BTreeSet<ServedPort>>);

impl Siblings {
    /// Adds a port. Without a target, it has no siblings.
    pub fn insert(&mut self, port: ServedPort, target: Option<SocketAddr>) {
        if let Some(target) = target {
            self.0.entry(target).or_default().insert(port);
        }
    }

    /// The ports that lead to the same socket, in any namespace, including `port` if it was added.
    pub fn of(&self, port: &ServedPort, target: Option<SocketAddr>) -> Vec<ServedPort> {
        let is_sibling = |other: &&ServedPort| (other.protocol == Protocol::Udp) == (port.protocol == Protocol::Udp);
        target.and_then(|target| self.0.get(&target)).into_iter().flatten().filter(is_sibling).cloned().collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn siblings_share_address_and_transport() {
        let port = |service: &str, protocol| ServedPort {
            service: service.parse().unwrap(),
            number: 80,
            protocol,
            further_name: None,
        };
        let target = "10.0.0.1:8080".parse().ok();
        let mut siblings = Siblings::default();
        siblings.insert(port("twin.shop", Protocol::Tcp), target);
        siblings.insert(port("foreign.bank", Protocol::Http), target);
        siblings.insert(port("datagrams.shop", Protocol::Udp), target);
        siblings.insert(port("neighbor.shop", Protocol::Http), "10.0.0.2:8080".parse().ok());
        siblings.insert(port("egress.shop", Protocol::Http), None);

        let found = BTreeSet::from_iter(siblings.of(&port("db.shop", Protocol::Http), target));
        assert_eq!(found, [port("foreign.bank", Protocol::Http), port("twin.shop", Protocol::Tcp)].into());
        assert!(siblings.of(&port("db.shop", Protocol::Http), None).is_empty());
    }
}
