//! The source address of each port: inherited from its service or from `[defaults]`, and checked.

use starling_host::capture::node_sources;

use super::config::Config;
use super::ports::ServicePort;
use super::schema::Diagnostics;
use super::source_address::SourceAddress;

impl Config {
    /// The source address for programs that have none. `None` if the node listens only on loopback, so that
    /// all its callers are on this host.
    fn automatic_source(&self) -> Option<SourceAddress> {
        let mesh = &self.mesh;
        let ingresses = self.ingresses.iter().map(|ingress| ingress.address);
        let listeners = self.listeners.iter().map(|listener| listener.address);
        let proxies = [self.proxy.http, self.proxy.socks5].into_iter().flatten().map(|proxy| proxy.address);
        let entry_points = ingresses.chain(listeners).chain(proxies).map(|address| address.ip());

        if entry_points.chain([mesh.bind, mesh.link_bind]).all(|ip| ip.to_canonical().is_loopback()) {
            return None;
        }

        let node = [mesh.bind, mesh.advertise].into_iter().find(|ip| !ip.is_loopback() && !ip.is_unspecified());
        Some(SourceAddress::Automatic { node })
    }
}

/// Checks the source address of each port, and fills in that of its service, that of `[defaults]`, or the automatic one.
pub(crate) fn resolve(config: &mut Config, diagnostics: &Diagnostics<'_>) {
    let defaults = [config.defaults.source_address, config.automatic_source()];

    for (index, service) in config.services.iter_mut().enumerate() {
        let inherited: Vec<_> = service.source_address.into_iter().chain(defaults.into_iter().flatten()).collect();
        let section = format!("service[{index}]");
        service.source_address = resolve_port(&service.default_port(), &inherited, &section, diagnostics);

        for (name, port) in &mut service.ports {
            let section = format!("{section}.ports.{name}");
            port.source_address = resolve_port(port, &inherited, &section, diagnostics);
        }
    }

    if node_sources::RANGE.contains(&config.dns.vip_range.net()) {
        let cause = format!("overlaps {}, the range of the agent's source addresses", node_sources::RANGE);
        diagnostics.report(diagnostics.key("dns.vip_range").problem(cause, "choose a range such as 240.77.0.0/16"));
    }
}

/// Returns the source address of a port: its own, or else the first of `inherited` that can reach the program.
fn resolve_port(
    port: &ServicePort,
    inherited: &[SourceAddress],
    section: &str,
    diagnostics: &Diagnostics<'_>,
) -> Option<SourceAddress> {
    let target = port.address.ip();
    if let Some(source) = port.source_address
        && !source.reaches(target)
    {
        let hint = "write an address of this host in the program's network, or remove the key";
        let key = diagnostics.key(&format!("{section}.source_address"));
        diagnostics.report(key.problem(format!("{source} cannot connect to {target}"), hint));
    }

    port.source_address.or_else(|| inherited.iter().copied().find(|source| source.reaches(target)))
}

#[cfg(test)]
mod tests {
    use crate::SourceAddress;
    use crate::tests::Files;

    const PER_NODE: &str = "source_address = 'per-node'\n";

    #[test]
    fn per_node_applies_only_to_ipv4_loopback() {
        for address in ["10.0.0.7:1", "[::1]:1"] {
            let service = format!("[[service]]\nname = 'db'\naddress = '{address}'\n");
            assert!(Files::new(&format!("{service}{PER_NODE}")).errors().contains("per-node cannot connect to"));

            let loaded = Files::new(&format!("{service}[defaults]\n{PER_NODE}")).load().unwrap();
            assert_ne!(loaded.config.services[0].source_address, Some(SourceAddress::PerNode));
        }
    }

    #[test]
    fn virtual_ips_may_not_overlap_source_addresses() {
        let errors = Files::new("dns.vip_range = '247.1.0.0/16'").errors();
        assert!(errors.contains("dns.vip_range: overlaps 247.0.0.0/8"), "{errors}");
    }

    #[test]
    fn program_gets_an_automatic_source_if_other_hosts_can_call_it() {
        let automatic = |node: &str| Some(SourceAddress::Automatic { node: node.parse().ok() });
        let on_loopback = "mesh.advertise = '127.0.0.1'\n";
        let with_ingress = format!("{on_loopback}[[ingress]]\naddress = '0.0.0.0:80'\nservice = 'db'\n");

        for (node, program, expected) in [
            ("mesh.advertise = '10.0.0.1'\n", "127.0.0.1:1", automatic("10.0.0.1")),
            ("mesh.advertise = '10.0.0.1'\n", "[::1]:1", automatic("10.0.0.1")),
            ("mesh = { advertise = '192.0.2.1', bind = '10.0.0.1' }\n", "127.0.0.1:1", automatic("10.0.0.1")),
            ("mesh = { advertise = '10.0.0.1', bind = '0.0.0.0' }\n", "127.0.0.1:1", automatic("10.0.0.1")),
            ("mesh.advertise = '10.0.0.1'\n", "10.0.0.7:1", automatic("10.0.0.1")),
            (on_loopback, "127.0.0.1:1", None),
            (&with_ingress, "127.0.0.1:1", automatic("")),
        ] {
            let text = format!("{node}[[service]]\nname = 'db'\naddress = '{program}'\n");
            assert_eq!(Files::new(&text).load().unwrap().config.services[0].source_address, expected, "{text}");
        }
    }
}
