//! Finds the errors that would fail the start of a node, while another process still runs that node.

use std::collections::BTreeSet;
use std::io::ErrorKind;
use std::net::{SocketAddr, TcpListener, UdpSocket};

use starling_admin::ListenerReport;
use starling_config::{ConfigError, Loaded};
use starling_host::loopback::{listen_hint, may_have_address};
use starling_proto::TransportMode;

use crate::listeners::{self, BOUND, Traffic};
use crate::recorder::HistoryClock;
use crate::{StartError, check_catalog_limits, check_tls_files, open_telemetry};

/// Opens the files of a configuration and binds its addresses, and closes them again. `own_ports` may be in use.
pub fn check_start(loaded: &Loaded, own_ports: &BTreeSet<u16>) -> Result<(), StartError> {
    check_catalog_limits(loaded)?;
    check_tls_files(loaded)?;
    drop(open_telemetry(loaded, HistoryClock::new())?);
    Ok(check_addresses(loaded, own_ports)?)
}

/// The ports that these listeners of a running node hold.
pub fn listener_ports(listeners: &[ListenerReport]) -> BTreeSet<u16> {
    listeners.iter().filter(|listener| listener.state == BOUND).map(|listener| listener.address.port()).collect()
}

/// The part of [`check_start`] that binds addresses.
pub fn check_addresses(loaded: &Loaded, own_ports: &BTreeSet<u16>) -> Result<(), ConfigError> {
    let config = &loaded.config;
    let gossip = SocketAddr::new(config.mesh.bind, config.mesh.gossip_port);
    let quic = SocketAddr::new(config.mesh.bind, config.mesh.quic_port);

    let mut udp = vec![(loaded.key("mesh.gossip_port"), gossip), (loaded.key("mesh.quic_port"), quic)];
    let mut tcp = Vec::new();
    if config.mesh.carriers != TransportMode::Quic {
        tcp.push((loaded.key("mesh.quic_port"), quic));
    }
    for (key, listen) in [("admin.listen", config.admin.listen), ("quota.listen", config.quota.listen)] {
        tcp.extend(listen.filter(|listen| listen.explicit).map(|listen| (loaded.key(key), listen.address)));
    }
    for spec in listeners::configured(loaded)?.into_iter().filter(|spec| spec.listen.explicit) {
        match spec.traffic {
            // It may start without its address, such as that of a container bridge.
            _ if !may_have_address(spec.listen.address.ip()) => {}
            Traffic::Connections(_) => tcp.push((spec.key, spec.listen.address)),
            Traffic::Datagrams { .. } => udp.push((spec.key, spec.listen.address)),
        }
    }

    let udp = udp.into_iter().map(|(key, address)| (key, address, UdpSocket::bind(address).err()));
    let tcp = tcp.into_iter().map(|(key, address)| (key, address, TcpListener::bind(address).err()));
    for (key, address, error) in udp.chain(tcp) {
        let Some(error) = error else { continue };
        if error.kind() != ErrorKind::AddrInUse || !own_ports.contains(&address.port()) {
            let cause = format!("cannot listen on {address}: {error}");
            return Err(listeners::problem(&key, cause, listen_hint(address, &error)));
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use starling_config::{Host, Sources};

    use super::*;

    #[test]
    fn port_in_use_is_an_error_unless_the_running_node_has_it() {
        let gossip = UdpSocket::bind("127.0.0.1:0").unwrap();
        let quic = TcpListener::bind("127.0.0.1:0").unwrap();
        let admin = TcpListener::bind("127.0.0.1:0").unwrap();
        let ports = [gossip.local_addr(), quic.local_addr(), admin.local_addr()].map(|address| address.unwrap().port());
        let set = vec![
            "node.name=a".to_owned(),
            "mesh.advertise=127.0.0.1".to_owned(),
            format!("mesh.gossip_port={}", ports[0]),
            format!("mesh.quic_port={}", ports[1]),
            format!("admin.listen=127.0.0.1:{}", ports[2]),
        ];
        let loaded = starling_config::load(&Sources { set, ..Sources::default() }, &Host::detect()).unwrap();

        check_addresses(&loaded, &ports.into()).unwrap();
        for (taken, key) in ports.into_iter().zip(["mesh.gossip_port", "mesh.quic_port", "admin.listen"]) {
            let own = ports.into_iter().filter(|port| *port != taken).collect();
            let error = check_addresses(&loaded, &own).unwrap_err().to_string();
            assert!(error.contains(key), "{error}");
        }
    }
}
