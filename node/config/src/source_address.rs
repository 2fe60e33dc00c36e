//! `source_address`: the address from which the agent connects to a program, so that mesh callers do not pass for local ones.

use std::net::{IpAddr, SocketAddr};

use starling_proto::Protocol;

use super::config::Config;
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

/// Checks the source address of each service, and fills in that of `[defaults]`.
pub(crate) fn resolve(config: &mut Config, diagnostics: &Diagnostics<'_>) {
    for (index, service) in config.services.iter_mut().enumerate() {
        let key = |name: &str| diagnostics.key(&format!("service[{index}].{name}"));
        let target = service.address.ip();

        match service.source_address {
            Some(source) if !reaches(source, target) => {
                let hint = "write an address of this host in the program's network, or remove the key";
                diagnostics.report(key("source_address").problem(format!("{source} cannot connect to {target}"), hint));
            }
            Some(_) => {}
            None => service.source_address = config.defaults.source_address.filter(|source| reaches(*source, target)),
        }

        if appears_local(service.protocol, service.address, service.source_address) {
            let cause = format!(
                "without source_address, {} sees all callers as localhost, and may ask for no password",
                service.name
            );
            let hint = if target.is_ipv4() {
                SOURCE_ADDRESS_HINT
            } else {
                "IPv6 has only one loopback address: use 127.0.0.1 with source_address = \"127.0.0.6\""
            };
            diagnostics.warn(key("address").problem(cause, hint));
        }
    }
}
