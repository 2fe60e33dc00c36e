//! The description of an exported service that a link gateway sends to the other mesh. It has no labels, addresses or load.

use std::collections::{BTreeMap, BTreeSet};

use crate::mesh::v1;
use crate::{MAX_FURTHER_PORTS, Protocol, RouteSettings, ServiceName};

/// Maximum number of exports of a link, and of imports.
pub const MAX_OFFERS: usize = 255;

/// Offers by the name that their service has in the exporting mesh.
pub type Offers = BTreeMap<ServiceName, Offer>;

/// The TCP ports of an exported service.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Offer {
    /// The default port is first. Never empty.
    pub ports: Vec<OfferedPort>,
}

/// One port of an [`Offer`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct OfferedPort {
    /// May be empty.
    pub name: String,
    /// The number that clients use.
    pub number: u16,
    /// Never UDP.
    pub protocol: Protocol,
    /// The settings that its owners publish.
    pub route: RouteSettings,
    /// The exporting mesh has a healthy instance.
    pub is_healthy: bool,
}

/// Why an offer is refused.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("an offer has an invalid {0}")]
pub struct InvalidOffer(&'static str);

impl Offer {
    /// Validates a message. `None` if it has only protocols that this version cannot carry across a link.
    pub fn read(message: v1::LinkOffer) -> Result<Option<(ServiceName, Self)>, InvalidOffer> {
        let service = ServiceName::from_path(&message.service).map_err(|_| InvalidOffer("service name"))?;

        let known = message.ports.into_iter().filter_map(|port| OfferedPort::read(port).transpose());
        let ports: Vec<_> = known.collect::<Result<_, _>>()?;
        let numbers: BTreeSet<u16> = ports.iter().map(|port| port.number).collect();
        if numbers.len() < ports.len() || ports.len() > MAX_FURTHER_PORTS + 1 {
            return Err(InvalidOffer("list of ports"));
        }

        Ok((!ports.is_empty()).then_some((service, Self { ports })))
    }

    /// The reverse of [`Self::read`].
    pub fn to_message(&self, service: &ServiceName) -> v1::LinkOffer {
        let port = |port: &OfferedPort| v1::LinkPort {
            name: port.name.clone(),
            port: port.number.into(),
            protocol: v1::Protocol::from(port.protocol).into(),
            route: (!port.route.is_empty()).then(|| (&port.route).into()),
            healthy: port.is_healthy,
        };
        v1::LinkOffer { service: service.path().to_owned(), ports: self.ports.iter().map(port).collect() }
    }

    /// Whether it has this port, with a healthy instance.
    pub fn is_healthy_at(&self, number: u16) -> bool {
        self.ports.iter().any(|port| port.number == number && port.is_healthy)
    }
}

impl OfferedPort {
    /// Whether a port may have this name in an offer.
    pub fn is_valid_name(name: &str) -> bool {
        name.len() <= 63 && name.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-_".contains(&byte))
    }

    fn read(message: v1::LinkPort) -> Result<Option<Self>, InvalidOffer> {
        let Some(protocol) = Protocol::try_from(message.protocol()).ok().filter(|known| *known != Protocol::Udp) else {
            return Ok(None);
        };
        if !Self::is_valid_name(&message.name) {
            return Err(InvalidOffer("port name"));
        }

        let number =
            u16::try_from(message.port).ok().filter(|number| *number != 0).ok_or(InvalidOffer("port number"))?;
        let route =
            RouteSettings::try_from(&message.route.unwrap_or_default()).map_err(|_| InvalidOffer("route setting"))?;
        Ok(Some(Self { name: message.name, number, protocol, route, is_healthy: message.healthy }))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn port(port: u32, protocol: v1::Protocol) -> v1::LinkPort {
        v1::LinkPort { port, protocol: protocol.into(), ..Default::default() }
    }

    fn read(ports: Vec<v1::LinkPort>) -> Result<Option<Vec<u16>>, InvalidOffer> {
        let read = Offer::read(v1::LinkOffer { service: "ns/shop/svc/orders".to_owned(), ports })?;
        Ok(read.map(|(_, offer)| offer.ports.iter().map(|port| port.number).collect()))
    }

    #[test]
    fn ports_of_other_protocols_are_ignored() {
        assert_eq!(read(vec![port(53, v1::Protocol::Udp), port(53, v1::Protocol::Tcp)]), Ok(Some(vec![53])));
        assert_eq!(read(vec![port(1, v1::Protocol::Unspecified)]), Ok(None));
    }

    #[test]
    fn offer_that_the_catalog_would_refuse_is_invalid() {
        let http = |number| port(number, v1::Protocol::Http);
        let route = Some(v1::Route { retries: Some(99), ..Default::default() });

        for ports in [
            vec![http(0)],
            vec![http(70_000)],
            vec![http(80), http(80)],
            (1..=33).map(http).collect(),
            vec![v1::LinkPort { name: "a\n".to_owned(), ..http(80) }],
            vec![v1::LinkPort { route, ..http(80) }],
        ] {
            assert!(read(ports.clone()).is_err(), "{ports:?}");
        }
    }
}
