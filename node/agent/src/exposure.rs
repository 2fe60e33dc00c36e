//! The ways around the mesh's protection on this host.

use std::path::Path;

use starling_admin::{ExposureReport, OpenPortReport};
use starling_config::{Service, default};
use starling_host::capture;
use starling_host::sock_diag::{self, Transport};
use starling_proto::{Protocol, ServicePattern};

use crate::state::State;

pub(crate) fn report(state: &State) -> ExposureReport {
    ExposureReport {
        // Only root may look inside.
        ca_directory: Path::new(default::CA_DIR).exists().then(|| default::CA_DIR.to_owned()),
        open_ports: open_ports(state.programs.all().iter()),
        may_run_any_service: state.proxy.identity.load().services().iter().any(ServicePattern::is_any),
    }
}

/// The ports of these services that other hosts can reach directly.
pub(crate) fn open_ports<'s>(services: impl Iterator<Item = &'s Service>) -> Vec<OpenPortReport> {
    let mut services = services.peekable();
    if services.peek().is_none() {
        return Vec::new();
    }

    let open_tcp = sock_diag::open_ports(Transport::Tcp);
    let open_udp = sock_diag::open_ports(Transport::Udp);
    let mut exposed = Vec::new();
    for service in services {
        for port in service.all_ports() {
            let open = if port.protocol == Protocol::Udp { &open_udp } else { &open_tcp };
            let number = port.address.port();
            if open.contains(&number) && !capture::is_shut(number) {
                exposed.push(OpenPortReport { service: service.name.clone(), port: number });
            }
        }
    }
    exposed
}
