//! `service.hosts_entry`: instance names that lead straight to their program on this host.

use std::net::SocketAddr;

use starling_host::hosts_file::HostsEntry;
use starling_proto::MeshName;

use super::config::Config;
use super::schema::Diagnostics;
use super::service::Service;

impl Config {
    /// The entries that the hosts file should have.
    #[must_use]
    pub fn hosts_entries(&self) -> Vec<HostsEntry> {
        let entry = |service: &Service| {
            let instance = Some(service.instance_name(&self.node.name));
            let name = MeshName { service: service.name.clone(), instance };
            HostsEntry { name: format!("{name}.{}", self.dns.suffix), ip: service.address.ip() }
        };
        self.services.iter().filter(|service| service.hosts_entry).map(entry).collect()
    }
}

/// Reports ports whose number or IP address differs between callers and program: with a hosts entry, no agent translates
/// them.
///
/// `section` is the path of the service, such as `service[2]`.
pub(crate) fn check(service: &Service, section: &str, diagnostics: &Diagnostics<'_>) {
    if !service.hosts_entry {
        return;
    }

    for port in service.all_ports() {
        let called = SocketAddr::new(service.address.ip(), port.port);
        if called != port.address {
            let cause = format!("local clients would call {called}, but the program listens on {}", port.address);
            let hint = "remove `port`, and give all ports of the instance the same IP address";
            diagnostics.report(diagnostics.key(&format!("{section}.hosts_entry")).problem(cause, hint));
        }
    }
}

#[cfg(test)]
mod tests {
    use crate::tests::Files;

    const DB: &str = "[[service]]\nname = 'db.shop'\naddress = '127.0.0.2:5432'\nhosts_entry = true\n";

    #[test]
    fn only_services_that_opt_in_have_an_entry() {
        let text = format!("dns.suffix = 'lan'\n{DB}instance = 'pg'\n{}", DB.replace("true", "false"));
        let entries = Files::new(&text).load().unwrap().config.hosts_entries();
        assert_eq!(entries, [super::HostsEntry { name: "pg.db.shop.lan".to_owned(), ip: [127, 0, 0, 2].into() }]);
    }

    #[test]
    fn mapped_port_is_refused() {
        for keys in
            ["port = 80", "ports.a = { address = '127.0.0.2:81', port = 80 }", "ports.a.address = '127.0.0.1:80'"]
        {
            let errors = Files::new(&format!("{DB}{keys}")).errors();
            assert!(errors.contains("4: service[0].hosts_entry: local clients would call 127.0.0.2:80"), "{errors}");
        }
    }
}
