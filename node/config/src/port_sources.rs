//! The source address of each port: inherited from its service or from `[defaults]`, and checked.

use starling_host::capture::node_sources;
use starling_proto::ServiceName;

use super::config::Config;
use super::ports::ServicePort;
use super::schema::Diagnostics;
use super::service::Service;
use super::source_address::{SOURCE_ADDRESS_HINT, SourceAddress, appears_local};

impl Config {
    /// Whether a port or `[defaults]` has `source_address = "per-node"`.
    #[must_use]
    pub fn has_per_node_sources(&self) -> bool {
        let of_ports = self.services.iter().flat_map(Service::all_ports).filter_map(|port| port.source_address);
        of_ports.chain(self.defaults.source_address).any(|source| source == SourceAddress::PerNode)
    }
}

/// Checks the source address of each port, and fills in that of its service or of `[defaults]`.
pub(crate) fn resolve(config: &mut Config, diagnostics: &Diagnostics<'_>) {
    for (index, service) in config.services.iter_mut().enumerate() {
        let inherited: Vec<_> = service.source_address.into_iter().chain(config.defaults.source_address).collect();
        let section = format!("service[{index}]");
        service.source_address =
            resolve_port(&service.name, &service.default_port(), &inherited, &section, diagnostics);

        for (name, port) in &mut service.ports {
            let section = format!("{section}.ports.{name}");
            port.source_address = resolve_port(&service.name, port, &inherited, &section, diagnostics);
        }
    }

    if config.has_per_node_sources() && node_sources::RANGE.contains(&config.dns.vip_range.net()) {
        let cause = format!("overlaps {}, the range of per-node source addresses", node_sources::RANGE);
        diagnostics.report(diagnostics.key("dns.vip_range").problem(cause, "choose a range such as 240.77.0.0/16"));
    }
}

/// Returns the source address of a port: its own, or else the first of `inherited` that can reach the program.
fn resolve_port(
    service: &ServiceName,
    port: &ServicePort,
    inherited: &[SourceAddress],
    section: &str,
    diagnostics: &Diagnostics<'_>,
) -> Option<SourceAddress> {
    let key = |name: &str| diagnostics.key(&format!("{section}.{name}"));
    let target = port.address.ip();
    if let Some(source) = port.source_address
        && !source.reaches(target)
    {
        let hint = "write an address of this host in the program's network, or remove the key";
        diagnostics.report(key("source_address").problem(format!("{source} cannot connect to {target}"), hint));
    }

    let source = port.source_address.or_else(|| inherited.iter().copied().find(|source| source.reaches(target)));
    if appears_local(port.protocol, port.address, source) {
        let cause =
            format!("without source_address, {service} sees all callers as localhost, and may ask for no password");
        let hint = if target.is_ipv4() {
            SOURCE_ADDRESS_HINT
        } else {
            "IPv6 has only one loopback address: use 127.0.0.1 with source_address = \"127.0.0.6\""
        };
        diagnostics.warn(key("address").problem(cause, hint));
    }
    source
}

#[cfg(test)]
mod tests {
    use crate::read_service;
    use crate::tests::Files;

    const PER_NODE: &str = "source_address = 'per-node'\n";

    #[test]
    fn per_node_applies_only_to_ipv4_loopback() {
        for address in ["10.0.0.7:1", "[::1]:1"] {
            let service = format!("[[service]]\nname = 'db'\naddress = '{address}'\n");
            assert!(Files::new(&format!("{service}{PER_NODE}")).errors().contains("per-node cannot connect to"));

            let loaded = Files::new(&format!("{service}[defaults]\n{PER_NODE}")).load().unwrap();
            assert_eq!(loaded.config.services[0].source_address, None);
        }
    }

    #[test]
    fn virtual_ips_may_not_overlap_per_node_addresses() {
        let errors = Files::new(&format!("dns.vip_range = '247.1.0.0/16'\ndefaults.{PER_NODE}")).errors();
        assert!(errors.contains("dns.vip_range: overlaps 247.0.0.0/8"), "{errors}");
    }

    #[test]
    fn registration_with_per_node_needs_it_in_the_configuration() {
        let keys = serde_json::json!({ "name": "db", "address": "127.0.0.1:1", "source_address": "per-node" });
        let register = |text: &str| read_service(&keys, &Files::new(text).load().unwrap().config);

        assert!(register("").unwrap_err().contains("[defaults]"));
        register(&format!("defaults.{PER_NODE}")).unwrap();
    }
}
