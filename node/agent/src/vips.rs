//! Listeners on the virtual IPs of services.
//!
//! With the redirect of `starling capture install`, TCP needs no listener. Without it, the node listens on the virtual
//! IPs that local programs use.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::{SocketAddrV4, UdpSocket};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, SystemTime};

use starling_host::capture::{self, ListenerChanges, Registrar, VirtualIpListeners};
use starling_host::dns::{ListenerRequest, OnDemandListeners};
use starling_host::fd_store::FdStore;
use starling_host::{dial, fd_limit, loopback, sock_diag};
use starling_proto::{Protocol, ServiceName};
use starling_proxy::ProxyState;
use starling_proxy::outbound::Destination;
use starling_proxy::shard::{UdpSocketConfig, VipConnection};
use tokio::net::TcpListener;
use tokio::sync::mpsc;
use tokio::task::AbortHandle;
use tokio_util::sync::CancellationToken;

use crate::traffic_capture::CaptureStatus;

/// Interval of checking whether the redirect is installed, and whether a port has become free.
const PROBE_INTERVAL: Duration = Duration::from_secs(5);
/// Each needs one file descriptor, and a second one while it is registered.
const MAX_UDP_VIPS: usize = 512;

/// Distributes connections to the shards, round robin.
struct ShardSenders {
    shards: Vec<mpsc::Sender<VipConnection>>,
    next: AtomicUsize,
}

impl ShardSenders {
    fn hand_over(&self, connection: VipConnection) {
        let shard = self.next.fetch_add(1, Ordering::Relaxed) % self.shards.len().max(1);
        if let Some(sender) = self.shards.get(shard)
            && let Err(mpsc::error::TrySendError::Full(_)) = sender.try_send(connection)
        {
            fd_limit::on_full();
        }
    }
}

/// Opens and closes listeners as services appear in the mesh and local programs use them.
pub(crate) struct Vips {
    proxy: Arc<ProxyState>,
    status: Arc<CaptureStatus>,
    on_demand: Arc<OnDemandListeners>,
    senders: Arc<ShardSenders>,
    listeners: VirtualIpListeners,
    accepting: BTreeMap<SocketAddrV4, AbortHandle>,
    udp: UdpVips,
    registrar: Option<Registrar>,
    /// Without DNS, lookups do not show which services are used, so all are opened.
    without_dns: bool,
    /// Ports of the services in use. Kept while a service has no endpoints, so that clients get an error from the mesh.
    ports: BTreeMap<ServiceName, BTreeSet<(Transport, u16)>>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Transport {
    Tcp,
    Udp,
}

impl Transport {
    const fn of(protocol: Protocol) -> Self {
        if matches!(protocol, Protocol::Udp) { Self::Udp } else { Self::Tcp }
    }
}

impl Vips {
    pub(crate) fn new(
        proxy: &Arc<ProxyState>,
        status: &Arc<CaptureStatus>,
        on_demand: &Arc<OnDemandListeners>,
        shards: Vec<mpsc::Sender<VipConnection>>,
        udp: Vec<mpsc::Sender<UdpSocketConfig>>,
        without_dns: bool,
        inherited: BTreeMap<SocketAddrV4, std::net::TcpListener>,
    ) -> Self {
        let registrar = Registrar::open(proxy.vips.range());
        let mut listeners = VirtualIpListeners::default();
        listeners.inherit(inherited);
        Self {
            proxy: Arc::clone(proxy),
            status: Arc::clone(status),
            on_demand: Arc::clone(on_demand),
            senders: Arc::new(ShardSenders { shards, next: AtomicUsize::new(0) }),
            listeners,
            accepting: BTreeMap::new(),
            udp: UdpVips::new(udp),
            registrar: registrar.inspect_err(|error| tracing::debug!(%error, "cannot open the capture rules")).ok(),
            without_dns,
            ports: BTreeMap::new(),
        }
    }

    /// Runs as long as the node.
    pub(crate) async fn serve(mut self, mut requests: mpsc::Receiver<ListenerRequest>) {
        let mut services = self.proxy.services.subscribe();
        services.mark_changed();
        let mut ticks = tokio::time::interval(PROBE_INTERVAL);
        let mut waiting = Vec::new();
        loop {
            tokio::select! {
                biased;
                _ = ticks.tick() => self.probe_redirects().await,
                changed = services.changed() => if changed.is_err() { return },
                request = requests.recv() => {
                    let Some(ListenerRequest { service, done }) = request else { return };
                    self.proxy.vips.note_use(&service, SystemTime::now());
                    waiting.push((service, done));
                    // If the redirect was just installed, this service needs no listeners.
                    if self.status.redirects() != (true, true) {
                        self.probe_redirects().await;
                    }
                }
            }
            services.mark_unchanged();
            self.reconcile().await;
            // Dropping `done` releases the DNS query. After a start, the ports of a service may still be unknown.
            waiting.retain(|(service, _)| self.on_demand.get(service).is_none());
        }
    }

    async fn probe_redirects(&self) {
        dial::read_redirect_timeout();
        let redirected = capture::redirect_works(self.proxy.vips.range()).await;
        let udp_redirected = self.registrar.as_ref().is_some_and(Registrar::takes_datagrams);
        self.status.set_redirects(redirected, udp_redirected);
    }

    async fn reconcile(&mut self) {
        let used = if self.without_dns {
            self.proxy.services.borrow().keys().chain(self.proxy.routes.load().names()).cloned().collect()
        } else {
            self.proxy.vips.in_use(SystemTime::now())
        };
        self.learn_ports(&used);
        let (redirected, udp_redirected) = self.status.redirects();
        let wanted =
            if redirected { BTreeSet::new() } else { self.addresses(Transport::Tcp).map(|(_, to)| to).collect() };
        // A reload can change the local services.
        let reserved = |transport| own_ports(&self.proxy, transport).map(|(_, port)| port).collect();
        let (tcp, udp) = (reserved(Transport::Tcp), reserved(Transport::Udp));
        self.listeners.reserve(tcp);
        self.udp.reserve(udp);
        let changes = self.update_listeners(wanted).await;
        for failure in changes.failed {
            tracing::warn!("{failure}");
        }
        if self.proxy.vips.is_complete() {
            self.listeners.close_inherited();
        }
        for closed in changes.closed {
            FdStore::release(closed.into());
            if let Some(task) = self.accepting.remove(&closed) {
                task.abort();
            }
        }
        FdStore::keep(changes.opened.iter().map(|(address, listener)| ((*address).into(), listener)));
        for (address, listener) in changes.opened {
            let task = accept(listener, address, Arc::clone(&self.senders), Arc::clone(&self.proxy));
            self.accepting.insert(address, tokio::spawn(task).abort_handle());
        }
        let destination = |(service, to): (&ServiceName, SocketAddrV4)| {
            (to, Destination { service: service.clone(), port: to.port() })
        };
        let wanted = self.addresses(Transport::Udp).map(destination).collect();
        self.udp.update(&wanted, udp_redirected);
        let known = used.into_iter().filter_map(|service| Some((service.clone(), self.leads_into_mesh(&service)?)));
        self.on_demand.set(known.collect());
        let taken = self.listeners.failures().map(ToString::to_string);
        let udp = self.udp.failures().map(|address| format!("{address} over UDP is taken by another program"));
        self.status.set_port_conflicts(taken.chain(udp).collect());
    }

    /// Uses another thread, because finding the owner of a port scans all of `/proc`.
    async fn update_listeners(&mut self, wanted: BTreeSet<SocketAddrV4>) -> ListenerChanges {
        let mut listeners = std::mem::take(&mut self.listeners);
        let updating = tokio::task::spawn_blocking(move || {
            let changes = listeners.update(&wanted);
            (listeners, changes)
        });
        let (listeners, changes) = updating.await.unwrap_or_default();
        self.listeners = listeners;
        changes
    }

    fn learn_ports(&mut self, used: &BTreeSet<ServiceName>) {
        let (services, routes) = (self.proxy.services.borrow(), self.proxy.routes.load());
        self.ports.retain(|service, _| used.contains(service));
        for service in used {
            if let Some(endpoints) = services.get(service).filter(|endpoints| !endpoints.is_empty()) {
                let ports = endpoints.iter().map(|endpoint| (Transport::of(endpoint.protocol), endpoint.port));
                self.ports.insert(service.clone(), ports.collect());
            } else if let Some(routes) = routes.service(service).filter(|routes| routes.has_own_routes()) {
                let ports = routes.ports().into_iter().map(|port| (Transport::of(Protocol::Http), port));
                self.ports.entry(service.clone()).or_default().extend(ports);
            }
        }
    }

    /// The addresses of used services, with their ports.
    fn addresses(&self, wanted: Transport) -> impl Iterator<Item = (&ServiceName, SocketAddrV4)> {
        let of_service = move |(service, ports)| {
            let vip = self.proxy.vips.address_of(service);
            let ports = move |vip| {
                let ports: &BTreeSet<(Transport, u16)> = ports;
                let wanted = ports.iter().filter(move |(transport, _)| *transport == wanted);
                wanted.map(move |(_, port)| (service, SocketAddrV4::new(vip, *port)))
            };
            vip.into_iter().flat_map(ports)
        };
        self.ports.iter().flat_map(of_service)
    }

    /// Whether all ports of this service reach the mesh. `None` if its ports are not known yet.
    fn leads_into_mesh(&self, service: &ServiceName) -> Option<bool> {
        let (redirected, udp_redirected) = self.status.redirects();
        let vip = self.proxy.vips.address_of(service)?;
        let Some(ports) = self.ports.get(service) else {
            return (redirected || self.proxy.vips.is_complete()).then_some(redirected);
        };
        let leads = ports.iter().all(|&(transport, port)| {
            let address = SocketAddrV4::new(vip, port);
            let is_open = match transport {
                Transport::Tcp => redirected || self.listeners.is_open(address),
                Transport::Udp => udp_redirected || self.udp.is_open(address),
            };
            // On the port of its own local program, a connection reaches that program or nothing.
            is_open || own_ports(&self.proxy, transport).any(|(own, taken)| own == *service && taken == port)
        });
        Some(leads)
    }
}

/// Ports of the local programs that this node offers as services.
fn own_ports(proxy: &ProxyState, transport: Transport) -> impl Iterator<Item = (ServiceName, u16)> {
    let own =
        proxy.local_services.all().into_iter().filter(move |instance| Transport::of(instance.protocol) == transport);
    own.filter_map(|instance| {
        let address = instance.application.address().filter(|_| instance.application.is_local())?;
        capture::is_own_address(address.ip()).then(|| (instance.service.clone(), address.port()))
    })
}

async fn accept(
    listener: std::net::TcpListener,
    address: SocketAddrV4,
    senders: Arc<ShardSenders>,
    proxy: Arc<ProxyState>,
) {
    let listener = match TcpListener::from_std(listener) {
        Ok(listener) => listener,
        Err(error) => return tracing::error!(%error, %address, "cannot listen on a virtual IP"),
    };
    let mut drain = proxy.drain.clone();
    while let Some((stream, _)) = starling_proxy::outbound::next_connection(&listener, &mut drain).await {
        let Ok(stream) = stream.into_std() else { continue };
        if let Some(service) = proxy.vips.service_of(*address.ip()) {
            proxy.vips.note_use(&service, SystemTime::now());
        }
        senders.hand_over((stream, address));
    }
}

/// The sockets of UDP services.
///
/// A plain redirect would hide the original destination of a datagram. So each service gets its own socket on a free
/// port, and the capture rules redirect its datagrams there. Without the rules, the node binds the virtual IP itself,
/// which occupies a port of the host.
struct UdpVips {
    shards: Vec<mpsc::Sender<UdpSocketConfig>>,
    /// Ports of this host's own services.
    reserved: BTreeSet<u16>,
    open: BTreeMap<SocketAddrV4, OpenSocket>,
    failed: BTreeSet<SocketAddrV4>,
}

struct OpenSocket {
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
    const fn new(shards: Vec<mpsc::Sender<UdpSocketConfig>>) -> Self {
        Self { shards, reserved: BTreeSet::new(), open: BTreeMap::new(), failed: BTreeSet::new() }
    }

    /// Keeps these ports free for their programs, even while those are stopped.
    fn reserve(&mut self, ports: BTreeSet<u16>) {
        self.reserved = ports;
    }

    fn is_open(&self, address: SocketAddrV4) -> bool {
        self.open.contains_key(&address)
    }

    /// Addresses that cannot be bound because another program has the port.
    fn failures(&self) -> impl Iterator<Item = &SocketAddrV4> {
        self.failed.iter()
    }

    /// Opens the wanted sockets and closes the others. Call it every few seconds: registrations expire, and ports
    /// become free. `has_rules`: the capture rules for UDP are installed.
    fn update(&mut self, wanted: &BTreeMap<SocketAddrV4, Destination>, has_rules: bool) {
        self.open.retain(|address, open| {
            if let Some(socket) = &open.registered {
                capture::register_datagrams(socket, *address);
            }
            wanted.contains_key(address) && open.registered.is_some() == has_rules
        });
        self.failed.retain(|address| wanted.contains_key(address));
        let missing: Vec<_> = wanted.iter().filter(|(address, _)| !self.open.contains_key(address)).collect();
        if missing.is_empty() {
            return;
        }
        let in_use = if has_rules { BTreeSet::new() } else { sock_diag::ports_in_use(sock_diag::Transport::Udp) };
        for (&address, destination) in missing.into_iter().take(MAX_UDP_VIPS.saturating_sub(self.open.len())) {
            let is_reserved = self.reserved.contains(&address.port()) && !in_use.contains(&address.port());
            let bound = match has_rules {
                true => register(address),
                false if is_reserved => Err(io::ErrorKind::AddrInUse.into()),
                false => bind_direct(address).map(|socket| (socket, None)),
            };
            match bound {
                Ok((socket, registered)) => self.serve(address, destination, socket, registered),
                Err(error) if self.failed.insert(address) => {
                    tracing::warn!(%address, %error, "cannot bind the UDP port of a service");
                }
                Err(_) => {}
            }
        }
    }

    fn serve(
        &mut self,
        address: SocketAddrV4,
        destination: &Destination,
        socket: UdpSocket,
        registered: Option<UdpSocket>,
    ) {
        self.failed.remove(&address);
        let stop = CancellationToken::new();
        // All flows to one address use the same shard, which holds their state.
        let shard = usize::from(address.ip().octets()[3]) % self.shards.len().max(1);
        let (dialed, destination) = (Some(address), destination.clone());
        let config = UdpSocketConfig { socket, dialed, destination, source: None, stop: stop.clone() };
        if self.shards.get(shard).is_some_and(|shard| shard.try_send(config).is_ok()) {
            self.open.insert(address, OpenSocket { stop, registered });
        }
    }
}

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
    loopback::serve_this_host(&socket, (*address.ip()).into());
    socket.set_nonblocking(true)?;
    Ok(socket)
}
