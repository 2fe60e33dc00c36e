//! `[service.ports.NAME]`: the ports of an instance besides its default port.

use std::collections::BTreeMap;
use std::net::SocketAddr;

use starling_balancing::ConcurrencyLimit;
use starling_proto::{MAX_FURTHER_PORTS, Port, Protocol, RouteSettings};

use super::health::Health;
use super::raw::Raw;
use super::read::{Read, invalid};
use super::schema::{Diagnostics, Type, keys};
use super::service::{Service, limit_type, protocol_type, read_local_address};
use super::source_address::SourceAddress;
use super::{read, schema};

pub(crate) const HINT: &str = "write ports.metrics = { address = \"127.0.0.1:9187\" }";

keys! {
    /// A port of an instance.
    #[derive(Debug, Clone, PartialEq, Eq)]
    pub struct ServicePort {
        /// Address where the program listens, such as `127.0.0.1:9187`.
        address: SocketAddr = Type::new("address", read_local_address)
            .required("write the address of the program, such as address = \"127.0.0.1:9187\"");
        /// Address from which the agent connects to this port.
        source_address: Option<SourceAddress> = SourceAddress::key_type().optional("`service.source_address`");
        /// Protocol of this port. See [Protocols](#protocols).
        protocol: Protocol = protocol_type().default("http");
        /// Port that clients use.
        port: u16 = schema::port().or_else("port of its `address`", |_| Some(address?.port()));
        /// Active health check, with the keys of [`[service.health]`](#servicehealth).
        health: Option<Health> = schema::table();
        /// Maximum number of concurrent requests to this port.
        limit: ConcurrencyLimit = limit_type().default("off");
        /// Timeouts, retries and load balancing, with the keys of [`[service.route]`](#serviceroute).
        route: RouteSettings = schema::table().map(Option::unwrap_or_default);
    }
}

impl Service {
    /// The keys that describe the service's default port.
    #[must_use]
    pub fn default_port(&self) -> ServicePort {
        ServicePort {
            address: self.address,
            source_address: self.source_address,
            protocol: self.protocol,
            port: self.port,
            health: self.health.clone(),
            limit: self.limit,
            route: self.route.clone(),
        }
    }

    /// The default port, and then the further ports.
    pub fn all_ports(&self) -> impl Iterator<Item = ServicePort> {
        std::iter::once(self.default_port()).chain(self.ports.iter().map(|(_, port)| port.clone()))
    }
}

/// Queries select a port by its name or by its number, so a name must not look like a number.
pub(crate) fn read_name(raw: &Raw) -> Read<String> {
    let name = read::label(raw)?.to_string();
    if name.bytes().all(|byte| byte.is_ascii_digit()) {
        return Err(invalid(format!("'{name}' is a number, not a name"), "write a name such as \"metrics\""));
    }
    Ok(name)
}

/// Reports ports whose name or number the instance already has. `section`: such as `service[2]`.
pub(crate) fn check(service: &Service, section: &str, diagnostics: &Diagnostics<'_>) {
    let number_key = |section: &str| {
        let port = format!("{section}.port");
        diagnostics.key(&if diagnostics.is_set(&port) { port } else { format!("{section}.address") })
    };
    let mut taken = BTreeMap::from([(Port::new(service.port, service.protocol), number_key(section))]);

    for (index, (name, port)) in service.ports.iter().enumerate() {
        let section = format!("{section}.ports.{name}");
        if index == MAX_FURTHER_PORTS {
            let cause = format!("an instance has at most {MAX_FURTHER_PORTS} further ports");
            diagnostics.report(diagnostics.key(&section).problem(cause, "offer the rest as another service"));
        }
        if service.port_name.as_ref() == Some(name) {
            let cause = format!("'{name}' is already the name of the default port");
            diagnostics.report(diagnostics.key(&section).problem(cause, "give it another name"));
        }

        let key = number_key(&section);
        if let Some(other) = taken.insert(Port::new(port.port, port.protocol), key.clone()) {
            let cause = format!("port {} is already declared by {}", port.port, other.path);
            diagnostics.report(key.problem(cause, "set `port` of one of them to another number"));
        }
    }
}

#[cfg(test)]
mod tests {
    use crate::tests::Files;

    const DB: &str = "[[service]]\nname = 'db'\naddress = '127.0.0.1:5432'\n";

    #[test]
    fn invalid_port_is_refused_with_file_and_line() {
        for (keys, expected) in [
            (
                "ports.a = { address = '127.0.0.2:5432' }",
                "4: service[0].ports.a.address: port 5432 is already declared",
            ),
            (
                "ports.b = { address = '127.0.0.1:1' }\nports.a = { address = '127.0.0.1:2', port = 1 }",
                "5: service[0].ports.a.port: port 1 is already declared by service[0].ports.b.address",
            ),
            ("port_name = 'a'\nports.a.address = '127.0.0.1:1'", "5: service[0].ports.a: 'a' is already the name"),
            ("ports.A_b.address = '127.0.0.1:1'", "4: service[0].ports.A_b: 'A_b' is not a DNS label"),
            ("ports.80.address = '127.0.0.1:1'", "4: service[0].ports.80: '80' is a number"),
            ("ports = [80]", "4: service[0].ports: expected a table, found a list"),
            ("ports.a = 80", "4: service[0].ports.a: expected a table, found a number"),
            ("ports.a.address = '127.0.0.1:4191'", "4: service[0].ports.a.address: 127.0.0.1:4191 is admin.listen"),
            ("ports.a.address = '127.77.0.9:1'", "4: service[0].ports.a.address: 127.77.0.9:1 is in dns.vip_range"),
        ] {
            let errors = Files::new(&format!("{DB}{keys}")).errors();
            assert!(errors.starts_with(&format!("starling.toml:{expected}")), "{errors}");
        }
    }

    #[test]
    fn tcp_and_udp_may_share_a_number() {
        let files = Files::new(&format!("{DB}ports.a = {{ address = '127.0.0.1:5432', protocol = 'udp' }}"));
        assert_eq!(files.load().unwrap().config.services[0].all_ports().count(), 2);
    }

    #[test]
    fn further_port_inherits_the_source_address() {
        let text = format!("{DB}ports.a = {{ address = '127.0.0.1:1', protocol = 'tcp' }}\n");

        for section in ["", "[defaults]\n"] {
            let loaded = Files::new(&format!("{text}{section}source_address = '127.0.0.1'")).load().unwrap();
            assert_eq!(loaded.config.services[0].ports[0].1.source_address, "127.0.0.1".parse().ok());
            assert!(loaded.warnings.is_empty());
        }
    }

    #[test]
    fn limit_is_off_unless_it_is_written() {
        for (key, expected) in [("", "off"), ("limit = 'adaptive'", "adaptive"), ("limit = '1m'", "60s")] {
            let text = format!("{DB}{key}\n[service.ports.a]\naddress = '127.0.0.1:81'\n{key}");
            let config = Files::new(&text).load().unwrap().config;
            assert!(config.services[0].all_ports().all(|port| Ok(port.limit) == expected.parse()), "{key}");
        }
    }
}
