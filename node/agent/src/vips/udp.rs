//! UDP sockets for virtual IPs.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::{SocketAddrV4, UdpSocket};
use std::sync::Arc;

use starling_host::netns::Netns;
use starling_host::{capture, loopback, sock_diag};
use starling_proto::{MeshName, ServiceName};
use starling_proxy::outbound::Destination;
use starling_proxy::shard::UdpSocketConfig;
use tokio::sync::mpsc;
use tokio_util::sync::CancellationToken;

/// Each socket needs one file descriptor, and a second one while it is registered.
pub(super) const MAX_UDP_VIPS: usize = 512;

/// The sockets of UDP services.
///
/// A plain redirect would hide the original destination of a datagram. So each service gets its own socket on a free
/// port, and the capture rules redirect its datagrams there. Without the rules, the node binds the virtual IP itself,
/// which occupies a port of the host.
pub(super) struct UdpVips {
    shards: Vec<mpsc::Sender<UdpSocketConfig>>,
    /// The captured namespace that it serves, and its calling service. `None` for the host.
    namespace: Option<(Arc<Netns>, ServiceName)>,
    /// Ports of this host's own services.
    reserved: BTreeSet<u16>,
    open: BTreeMap<SocketAddrV4, OpenSocket>,
    failed: BTreeSet<SocketAddrV4>,
}

struct OpenSocket {
    name: MeshName,
    stop: CancellationToken,
    /// A clone of the socket, if the capture rules redirect to it.
    registered: Option<UdpSocket>,
}

impl Drop for OpenSocket {
    fn drop(&mut self) {
        self.stop.cancel();
    }
}

impl UdpVips {
    pub(super) const fn new(
        shards: Vec<mpsc::Sender<UdpSocketConfig>>,
        namespace: Option<(Arc<Netns>, ServiceName)>,
    ) -> Self {
        Self { shards, namespace, reserved: BTreeSet::new(), open: BTreeMap::new(), failed: BTreeSet::new() }
    }

    /// Keeps these ports free for their programs, even while those are stopped.
    pub(super) fn reserve(&mut self, ports: BTreeSet<u16>) {
        self.reserved = ports;
    }

    pub(super) fn is_open(&self, address: SocketAddrV4) -> bool {
        self.open.contains_key(&address)
    }

    /// Addresses that cannot be bound because another program has the port.
    pub(super) fn failures(&self) -> impl Iterator<Item = &SocketAddrV4> {
        self.failed.iter()
    }

    /// Opens the wanted sockets and closes the others. Call it every few seconds: registrations expire, and ports
    /// become free. `has_rules`: the capture rules for UDP are installed.
    pub(super) fn update(&mut self, wanted: &BTreeMap<SocketAddrV4, MeshName>, has_rules: bool) {
        self.open.retain(|address, open| {
            if let Some(socket) = &open.registered {
                capture::register_datagrams(socket, *address);
            }
            wanted.get(address) == Some(&open.name) && open.registered.is_some() == has_rules
        });
        self.failed.retain(|address| wanted.contains_key(address));

        let missing: Vec<_> = wanted.iter().filter(|(address, _)| !self.open.contains_key(address)).collect();
        if missing.is_empty() {
            return;
        }

        let in_use = if has_rules { BTreeSet::new() } else { sock_diag::ports_in_use(sock_diag::Transport::Udp) };
        for (&address, name) in missing.into_iter().take(MAX_UDP_VIPS.saturating_sub(self.open.len())) {
            let is_reserved = self.reserved.contains(&address.port()) && !in_use.contains(&address.port());
            let bound = if has_rules {
                match &self.namespace {
                    Some((netns, _)) => netns.run(move || register(address)).flatten(),
                    None => register(address),
                }
            } else if is_reserved {
                Err(io::ErrorKind::AddrInUse.into())
            } else {
                bind_direct(address).map(|socket| (socket, None))
            };

            match bound {
                Ok((socket, registered)) => self.serve(address, name, socket, registered),
                Err(error) if self.failed.insert(address) => {
                    tracing::warn!(%address, %error, "cannot bind the UDP port of a service");
                }
                Err(_) => {}
            }
        }
    }

    fn serve(&mut self, address: SocketAddrV4, name: &MeshName, socket: UdpSocket, registered: Option<UdpSocket>) {
        self.failed.remove(&address);
        let stop = CancellationToken::new();
        // All flows to one address use the same shard, which holds their state.
        let shard = usize::from(address.ip().octets()[3]) % self.shards.len().max(1);
        let destination = Destination::new(name.clone(), address.port());
        let source = self.namespace.as_ref().map(|(_, source)| source.clone());
        let config = UdpSocketConfig { socket, dialed: Some(address), destination, source, stop: stop.clone() };
        if self.shards.get(shard).is_some_and(|shard| shard.try_send(config).is_ok()) {
            self.open.insert(address, OpenSocket { name: name.clone(), stop, registered });
        }
    }
}

/// Opens a socket on a free port, and redirects the datagrams for `address` to it. Also returns a clone, for renewing the
/// registration.
fn register(address: SocketAddrV4) -> io::Result<(UdpSocket, Option<UdpSocket>)> {
    let socket = capture::datagram_socket()?;
    // The redirect may still lead to a socket of the previous process.
    capture::withdraw_datagrams(&socket, address);
    capture::register_datagrams(&socket, address);
    let registered = socket.try_clone()?;
    Ok((socket, Some(registered)))
}

fn bind_direct(address: SocketAddrV4) -> io::Result<UdpSocket> {
    let socket = UdpSocket::bind(address)?;
    loopback::bind_to_loopback(&socket);
    socket.set_nonblocking(true)?;
    Ok(socket)
}
