//! `source_address`: the address from which the agent connects to a program, so that mesh callers do not pass for local ones.

use std::net::{IpAddr, SocketAddr};

use starling_proto::{Protocol, ServiceName};

use super::config::Config;
use super::ports::ServicePort;
use super::schema::Diagnostics;

/// The remedy for [`appears_local`].
pub const SOURCE_ADDRESS_HINT: &str = "write source_address = \"127.0.0.6\" in [defaults] or [[service]], or \"127.0.0.1\" if the program may trust all callers";

/// Whether a program that may trust localhost, such as a database, sees mesh callers as local without anyone having chosen that.
#[must_use]
pub fn appears_local(protocol: Protocol, address: SocketAddr, source: Option<IpAddr>) -> bool {
    matches!(protocol, Protocol::Tcp | Protocol::Detect)
        && address.ip().to_canonical().is_loopback()
        && source.is_none()
}

fn reaches(source: IpAddr, target: IpAddr) -> bool {
    source.is_ipv4() == target.is_ipv4() && (target.is_loopback() || !source.is_loopback())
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
}

fn resolve_port(
    service: &ServiceName,
    port: &ServicePort,
    inherited: &[IpAddr],
    section: &str,
    diagnostics: &Diagnostics<'_>,
) -> Option<IpAddr> {
    let key = |name: &str| diagnostics.key(&format!("{section}.{name}"));
    let target = port.address.ip();
    if let Some(source) = port.source_address
        && !reaches(source, target)
    {
        let hint = "write an address of this host in the program's network, or remove the key";
        diagnostics.report(key("source_address").problem(format!("{source} cannot connect to {target}"), hint));
    }

    let source = port.source_address.or_else(|| inherited.iter().copied().find(|source| reaches(*source, target)));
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
