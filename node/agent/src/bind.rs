//! Binds the sockets of a node at startup, before anything runs.
//!
//! A shard is one of the threads that serve requests, and has its own socket for each address. Inherited sockets are those
//! that the previous process has left open for this one.

use std::collections::BTreeSet;
use std::io;
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr, TcpListener, UdpSocket};
use std::os::fd::OwnedFd;
use std::sync::Arc;

use starling_admin::ListenerReport;
use starling_admin_server::Server;
use starling_config::{ConfigError, Key, Listen, Loaded, Namespace};
use starling_connection::{BindError, Port, ShardSocket, SharedPort};
use starling_host::dns::VirtualIpRange;
use starling_host::fd_store::FdStore;
use starling_host::loopback::listen_hint;
use starling_host::netns::Netns;
use starling_host::{capture, loopback};
use starling_proto::ServiceName;
use starling_proxy::outbound::{ListenerConfig, ListenerKind, LiveListener, bind_shared};
use starling_proxy::shard::{BoundListener, UdpSocketConfig};
use tokio_util::sync::CancellationToken;

use crate::listeners::{self, BOUND, ListenerSpec, Probe, Traffic, bind_tcp, bind_udp, problem};
use crate::rate_limit_service::RateLimitService;
use crate::start_error::StartError;

/// The sockets of one shard.
pub(crate) struct ShardSockets {
    pub(crate) quic: ShardSocket,
    pub(crate) link: Option<ShardSocket>,
    pub(crate) listeners: Vec<BoundListener>,
    pub(crate) udp: Vec<UdpSocketConfig>,
}

/// Copies of the sockets of a predecessor.
pub(crate) struct OfferedSockets {
    /// The sockets of each shared port, and the `boot` bytes that are in use on it.
    pub(crate) ports: Vec<(Vec<OwnedFd>, Vec<u8>)>,
    /// The listeners and DNS sockets.
    pub(crate) of_programs: Vec<OwnedFd>,
}

/// All sockets of a node.
pub(crate) struct BoundSockets {
    shards: Vec<ShardSockets>,
    pub(crate) vip_range: VirtualIpRange,
    /// The mesh port, and the link port if there is one.
    pub(crate) ports: Vec<SharedPort>,
    pub(crate) reports: Vec<ListenerReport>,
    /// The capture port is also bound for IPv6.
    pub(crate) captures_ipv6: bool,
    /// The reserved capture port is bound.
    pub(crate) captures_reserved: bool,
    pub(crate) namespaces: Vec<CapturedNamespace>,
    /// Listeners that a reload can change.
    pub(crate) listeners: Vec<(ListenerSpec, Option<LiveListener>, CancellationToken)>,
    /// Sockets inherited from the previous process.
    pub(crate) inherited_fds: FdStore,
}

impl BoundSockets {
    /// Binds the addresses that the previous process can share, or takes its sockets for them.
    pub(crate) fn bind(loaded: &Loaded, offered: OfferedSockets) -> Result<Self, StartError> {
        let config = &loaded.config;
        let mut offered_ports = offered.ports.into_iter();
        let mut ports = Vec::new();
        let mut open_port = |address, port_key, address_key| {
            let failed = |error: io::Error| StartError::System(format!("{port_key}: {error}"));
            let mut port = match offered_ports.next() {
                Some((sockets, boots)) => Port::inherit(sockets, config.node.shards.get(), &boots).map_err(failed)?,
                None => bind_port(loaded, address, port_key, address_key)?,
            };
            ports.push(port.share().map_err(failed)?);
            Ok::<_, StartError>(port.into_sockets())
        };

        let quic = open_port(SocketAddr::new(config.mesh.bind, config.mesh.quic_port), "mesh.quic_port", "mesh.bind")?;
        let link = config.mesh.link_address().map(|address| open_port(address, "mesh.link_port", "mesh.link_bind"));
        let mut link = link.transpose()?.into_iter().flatten();

        let shards = quic
            .into_iter()
            .map(|quic| ShardSockets { quic, link: link.next(), listeners: Vec::new(), udp: Vec::new() })
            .collect();
        let mut bound = Self {
            shards,
            vip_range: config.dns.vip_range,
            ports,
            reports: Vec::new(),
            captures_ipv6: false,
            captures_reserved: false,
            namespaces: Vec::new(),
            listeners: Vec::new(),
            inherited_fds: FdStore::take_over(offered.of_programs),
        };
        bound.bind_listeners(loaded)?;

        // Sockets of other network namespaces are not stored: their addresses are ambiguous.
        let all = bound.shards.iter().flat_map(|shard| &shard.listeners);
        let own = all.filter(|(_, listener)| listener.load().netns.is_none());
        FdStore::keep(own.filter_map(|(socket, _)| Some((socket.local_addr().ok()?, socket))));
        Ok(bound)
    }

    /// Binds the addresses of the admin API and the rate limit service, which the previous process has released.
    pub(crate) fn bind_control(&mut self, loaded: &Loaded) -> Result<(Server, Option<RateLimitService>), ConfigError> {
        let admin = Server::bind(&loaded.config.admin)
            .map_err(|error| problem(&loaded.key(error.key()), error.to_string(), error.hint()))?;
        let Some(Listen { address, .. }) = loaded.config.quota.listen else { return Ok((admin, None)) };

        let service = RateLimitService::bind(address).map_err(|error| {
            let cause = format!("cannot listen on {address}: {error}");
            problem(&loaded.key("quota.listen"), cause, listen_hint(address, &error))
        })?;
        self.reports.push(ListenerReport { name: "quota.listen".to_owned(), address, state: BOUND.to_owned() });
        Ok((admin, Some(service)))
    }

    fn shard_count(&self) -> usize {
        self.shards.len()
    }

    pub(crate) fn is_bound(&self, address: SocketAddr) -> bool {
        self.reports.iter().any(|report| report.address == address && report.state == BOUND)
    }

    /// Gives each shard its UDP socket.
    fn add_udp(&mut self, name: &str, address: SocketAddr, sockets: Vec<UdpSocketConfig>) {
        self.reports.push(ListenerReport { name: name.to_owned(), address, state: BOUND.to_owned() });
        self.shards.iter_mut().zip(sockets).for_each(|(shard, listener)| shard.udp.push(listener));
    }

    /// Gives each shard its socket of a listener.
    fn add(&mut self, name: &str, address: SocketAddr, sockets: Vec<TcpListener>, listener: &LiveListener) {
        self.reports.push(ListenerReport { name: name.to_owned(), address, state: BOUND.to_owned() });
        self.shards
            .iter_mut()
            .zip(sockets)
            .for_each(|(shard, socket)| shard.listeners.push((socket, listener.clone())));
    }

    pub(crate) fn take_shards(&mut self) -> Vec<ShardSockets> {
        std::mem::take(&mut self.shards)
    }

    fn bind_listeners(&mut self, loaded: &Loaded) -> Result<(), ConfigError> {
        let config = &loaded.config;
        for spec in listeners::configured(loaded)? {
            let stop = CancellationToken::new();
            let listener = match &spec.traffic {
                Traffic::Connections(listener) => {
                    let live = LiveListener::new(listener.clone(), stop.clone());
                    // A reload retries a default address that is in use.
                    if !self.listen(&spec.name, spec.listen, &spec.key, &live)? {
                        continue;
                    }
                    Some(live)
                }
                Traffic::Datagrams { .. } => {
                    self.listen_udp(&spec, &stop)?;
                    None
                }
            };
            self.listeners.push((spec, listener, stop));
        }

        if let Some(listen) = config.capture.listen {
            let live = LiveListener::new(ListenerConfig::new(ListenerKind::Captured), CancellationToken::new());
            self.listen("capture.listen", listen, &loaded.key("capture.listen"), &live)?;
            self.bind_capture_ports(listen.address);
        }

        for (index, namespace) in config.capture.namespaces.iter().enumerate() {
            // Loading the configuration has already warned about a missing namespace.
            if namespace.is_gone() {
                continue;
            }

            let key = loaded.key(&format!("capture.namespace[{index}].path"));
            let captured = self.listen_in_namespace(loaded, namespace, &key)?;
            self.namespaces.push(captured);
        }
        Ok(())
    }

    /// Binds the further ports for captured connections: the reserved port, and `::1` if the host has IPv6.
    ///
    /// Redirects go to the reserved port, which no unprivileged program can bind. The `configured` port serves unprivileged
    /// nodes.
    fn bind_capture_ports(&mut self, configured: SocketAddr) {
        let reserved = capture::reserved_port(configured.port(), capture::CAPTURE_PORT);
        let is_configured = configured.is_ipv4() && self.is_bound(configured);
        self.captures_reserved = if reserved == configured.port() {
            is_configured
        } else {
            self.try_bind_capture(SocketAddr::new(Ipv4Addr::LOCALHOST.into(), reserved))
        };

        let ports = [(configured.port(), is_configured), (reserved, self.captures_reserved)];
        for port in ports.into_iter().filter_map(|(port, is_bound)| is_bound.then_some(port)).collect::<BTreeSet<_>>() {
            self.captures_ipv6 = self.try_bind_capture(SocketAddr::new(Ipv6Addr::LOCALHOST.into(), port));
        }
    }

    fn try_bind_capture(&mut self, address: SocketAddr) -> bool {
        match self.bind_tcp(address) {
            Ok(sockets) => {
                let live = LiveListener::new(ListenerConfig::new(ListenerKind::Captured), CancellationToken::new());
                self.add("capture.listen", address, sockets, &live);
                true
            }
            Err(error) => {
                tracing::debug!(%address, %error, "cannot bind a capture port");
                false
            }
        }
    }

    /// Binds one socket per shard. The kernel sends all datagrams of one client socket to the same shard.
    fn listen_udp(&mut self, spec: &ListenerSpec, stop: &CancellationToken) -> Result<(), ConfigError> {
        let Traffic::Datagrams { destination, source } = &spec.traffic else { return Ok(()) };
        let address = spec.listen.address;
        let mut sockets = self.inherited_fds.take_udp_sockets(address);
        if sockets.len() != self.shard_count() {
            let is_own = self.inherited_fds.close_overlapping_udp(address) || !sockets.is_empty();
            let probe = if is_own { Probe::Skipped } else { probe_at_startup(address) };
            sockets.clear();
            sockets = bind_udp(address, self.shard_count(), probe).map_err(|error| {
                let cause = format!("cannot listen on {address} over UDP: {error}");
                problem(&spec.key, cause, listen_hint(address, &error))
            })?;
        }

        FdStore::keep_udp(address, &sockets);
        let listener = |socket| UdpSocketConfig {
            socket,
            dialed: None,
            destination: destination.clone(),
            source: source.clone(),
            stop: stop.clone(),
        };
        let sockets = sockets.into_iter().map(listener).collect();
        self.add_udp(&spec.name, address, sockets);
        Ok(())
    }

    /// Uses inherited sockets if there are any, and binds the missing ones.
    fn bind_tcp(&mut self, address: SocketAddr) -> io::Result<Vec<TcpListener>> {
        let mut sockets = self.inherited_fds.take_listeners(address);
        if sockets.is_empty() {
            // The previous configuration may have used this port with another address.
            let is_own = self.inherited_fds.close_overlapping(address);
            let probe = if is_own { Probe::Skipped } else { probe_at_startup(address) };
            return bind_tcp(address, self.shard_count(), probe);
        }

        for socket in &sockets {
            loopback::serve_this_host(socket, address.ip());
        }

        sockets.truncate(self.shard_count());
        while sockets.len() < self.shard_count() {
            let Ok(another) = bind_shared(address) else {
                // The inherited socket had another purpose and lacks `SO_REUSEPORT`.
                drop(sockets);
                return bind_tcp(address, self.shard_count(), Probe::Required);
            };
            sockets.push(another);
        }
        Ok(sockets)
    }

    /// Binds one socket per shard. Returns `false` if the address is a default and is in use.
    fn listen(&mut self, name: &str, listen: Listen, key: &Key, listener: &LiveListener) -> Result<bool, ConfigError> {
        let Listen { address, explicit } = listen;
        match self.bind_tcp(address) {
            Ok(sockets) => {
                self.add(name, address, sockets, listener);
                Ok(true)
            }
            Err(error) if explicit => {
                let cause = format!("cannot listen on {address}: {error}");
                Err(problem(key, cause, listen_hint(address, &error)))
            }
            Err(error) => {
                tracing::warn!(%address, %error, "{name} is disabled: its default address is not available");
                self.reports.push(ListenerReport { name: name.to_owned(), address, state: error.to_string() });
                Ok(false)
            }
        }
    }

    /// Binds the capture and DNS ports in a network namespace.
    fn listen_in_namespace(
        &mut self,
        loaded: &Loaded,
        namespace: &Namespace,
        key: &Key,
    ) -> Result<CapturedNamespace, ConfigError> {
        let config = &loaded.config;
        let Some(capture) = config.capture.listen else {
            return Err(problem(&loaded.key("capture.listen"), "is off, and a namespace is captured", "leave it out"));
        };
        let netns = Netns::enter(&namespace.path).map(Arc::new).map_err(|error| {
            let cause = format!("'{}' cannot be entered: {error}", namespace.path.display());
            let hint =
                "it must be a network namespace, such as `ip netns add NAME` makes, and the agent needs CAP_SYS_ADMIN";
            problem(key, cause, hint)
        })?;

        let listener = ListenerConfig {
            kind: ListenerKind::Captured,
            source: Some(namespace.source.clone()),
            netns: Some(Arc::clone(&netns)),
        };
        let listener = LiveListener::new(listener, CancellationToken::new());
        let name = listener_name(namespace);
        let shards = self.shard_count();
        let dns = config.dns.listen.map(|dns| dns.address);
        let bound = netns.run(move || NamespaceSockets::bind(capture.address, dns, shards));
        let bound = bound.and_then(|bound| bound).map_err(|error| {
            let cause = format!("cannot listen on {} within '{}': {error}", capture.address, namespace.path.display());
            problem(key, cause, "is its loopback up? `ip -n NAME link set lo up`")
        })?;

        let NamespaceSockets { captured, dns, captures_ipv6, is_reserved } = bound;
        for (address, sockets) in captured {
            self.add(&name, address, sockets, &listener);
        }
        Ok(CapturedNamespace { netns, source: namespace.source.clone(), captures_ipv6, is_reserved, dns })
    }
}

fn bind_port(loaded: &Loaded, address: SocketAddr, port_key: &str, address_key: &str) -> Result<Port, ConfigError> {
    let config = &loaded.config;
    Port::bind(address, config.node.shards.get(), config.mesh.carriers).map_err(|error| {
        let hint = match &error {
            BindError::InUse(address) => format!(
                "is an agent already running here? `ss -uapn 'sport = :{}'` names the program; stop it, or set \
                 {port_key} to a free port",
                address.port()
            ),
            BindError::TcpInUse(address) => format!(
                "`ss -tapn 'sport = :{}'` names the program; stop it, set {port_key} to a port that is free for UDP and \
                 TCP, or disable TCP: mesh.carrier = \"quic\"",
                address.port()
            ),
            BindError::Io { address, source } if source.kind() == std::io::ErrorKind::PermissionDenied => {
                listen_hint(*address, source).to_owned()
            }
            _ => format!("{address_key} must be an address of this host"),
        };
        problem(&loaded.key(port_key), error.to_string(), hint)
    })
}

/// Skips the test bind if the host lacks the address. A container bridge exists only while its containers run, and must not
/// keep the node from starting.
fn probe_at_startup(address: SocketAddr) -> Probe {
    if loopback::may_have_address(address.ip()) {
        return Probe::Required;
    }

    tracing::warn!(%address, "this host does not have the address of a listener; it serves once the address exists");
    Probe::Skipped
}

/// The name of a namespace's listeners in reports.
pub(crate) fn listener_name(namespace: &Namespace) -> String {
    format!("capture of {}", namespace.path.display())
}

/// Capture and DNS sockets in a network namespace, see [`BoundSockets::bind_capture_ports`].
struct NamespaceSockets {
    captured: Vec<(SocketAddr, Vec<TcpListener>)>,
    dns: Vec<(TcpListener, UdpSocket)>,
    captures_ipv6: bool,
    is_reserved: bool,
}

impl NamespaceSockets {
    /// Call it in the namespace.
    fn bind(capture: SocketAddr, dns: Option<SocketAddr>, shards: usize) -> io::Result<Self> {
        let with_port =
            |address: SocketAddr, port| (port != address.port()).then(|| SocketAddr::new(address.ip(), port));
        let bind_dns = |address| Ok::<_, io::Error>((TcpListener::bind(address)?, UdpSocket::bind(address)?));
        let mut bound = Self {
            captured: vec![(capture, bind_tcp(capture, shards, Probe::Required)?)],
            dns: dns.map(bind_dns).transpose()?.into_iter().collect(),
            captures_ipv6: false,
            is_reserved: true,
        };

        let reserved = capture::reserved_port(capture.port(), capture::CAPTURE_PORT);
        if let Some(address) = with_port(capture, reserved) {
            let sockets = bind_tcp(address, shards, Probe::Required);
            bound.is_reserved = sockets.is_ok();
            if let Ok(sockets) = sockets {
                bound.captured.push((address, sockets));
            }
        }

        let reserved_dns = |dns: SocketAddr| with_port(dns, capture::reserved_port(dns.port(), capture::DNS_PORT));
        if let Some(address) = dns.and_then(reserved_dns) {
            let sockets = bind_dns(address);
            bound.is_reserved &= sockets.is_ok();
            bound.dns.extend(sockets);
        }

        // A namespace without IPv6 needs no IPv6 socket.
        for port in bound.captured.iter().map(|(address, _)| address.port()).collect::<Vec<_>>() {
            let address = SocketAddr::new(Ipv6Addr::LOCALHOST.into(), port);
            let sockets = bind_tcp(address, shards, Probe::Required);
            bound.captures_ipv6 = sockets.is_ok();
            if let Ok(sockets) = sockets {
                bound.captured.push((address, sockets));
            }
        }
        Ok(bound)
    }
}

/// A captured network namespace, with the sockets of its DNS server.
pub(crate) struct CapturedNamespace {
    pub(crate) netns: Arc<Netns>,
    /// Calling service of its programs.
    pub(crate) source: ServiceName,
    /// The capture port is also bound for IPv6.
    pub(crate) captures_ipv6: bool,
    /// The reserved capture and DNS ports are bound.
    pub(crate) is_reserved: bool,
    pub(crate) dns: Vec<(TcpListener, UdpSocket)>,
}
