//! Listeners on the virtual IPs of services and instances.
//!
//! With the redirect of `starling capture install`, TCP needs no listener. Without it, the node listens on the virtual
//! IPs that local programs use.

mod namespace;
mod ports;
mod udp;
mod withheld;

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddrV4;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, SystemTime};

use starling_host::capture::{self, ListenerChanges, MAX_LISTENERS, Registrar, VirtualIpListeners};
use starling_host::dns::{ListenerRequest, OnDemandListeners};
use starling_host::fd_store::FdStore;
use starling_host::task::spawn;
use starling_host::{dial, fd_limit};
use starling_proto::{InstanceName, MeshName, Port, Protocol, ServiceName};
use starling_proxy::ProxyState;
use starling_proxy::shard::{UdpSocketConfig, VipConnection};
use tokio::net::TcpListener;
use tokio::sync::mpsc;
use tokio::task::AbortHandle;

pub(crate) use self::namespace::NamespaceVips;
use self::ports::{Ports, Priority};
use self::udp::{MAX_UDP_VIPS, UdpVips};
use self::withheld::{TakenPorts, Withheld};
use crate::traffic_capture::CaptureStatus;

/// Interval of checking whether the redirect is installed, and whether a port has become free.
const PROBE_INTERVAL: Duration = Duration::from_secs(5);
/// After a takeover, the previous process needs a moment to close the ports that it has not passed on.
const FIRST_PROBE_DELAY: Duration = Duration::from_millis(200);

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
    /// Ports of the names in use. Kept while a name has no endpoints, so that clients get an error from the mesh.
    ports: BTreeMap<MeshName, Ports>,
    /// The names that get no address, each with a port that does not lead into the mesh.
    withheld: BTreeMap<MeshName, Withheld>,
}

/// The addresses that need a socket, for TCP or for UDP.
#[derive(Default)]
struct Wanted {
    addresses: BTreeMap<SocketAddrV4, MeshName>,
    /// Number of further addresses that exceed the limit.
    excess: usize,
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
        let registrar = Registrar::open(proxy.discovery.vips.range());
        let mut listeners = VirtualIpListeners::default();
        listeners.inherit(inherited);
        Self {
            proxy: Arc::clone(proxy),
            status: Arc::clone(status),
            on_demand: Arc::clone(on_demand),
            senders: Arc::new(ShardSenders { shards, next: AtomicUsize::new(0) }),
            listeners,
            accepting: BTreeMap::new(),
            udp: UdpVips::new(udp, None),
            registrar: registrar.inspect_err(|error| tracing::debug!(%error, "cannot open the capture rules")).ok(),
            without_dns,
            ports: BTreeMap::new(),
            withheld: BTreeMap::new(),
        }
    }

    /// Runs until it is dropped.
    pub(crate) async fn serve(mut self, mut requests: mpsc::Receiver<ListenerRequest>) {
        let mut services = self.proxy.discovery.subscribe();
        services.mark_changed();

        // An interval's first tick can lose the race against the services, and the node would bind redirected addresses.
        self.probe_redirects().await;
        let mut ticks = crate::ticks::every(PROBE_INTERVAL);
        ticks.reset_after(FIRST_PROBE_DELAY);

        let mut waiting = Vec::new();
        loop {
            tokio::select! {
                biased;
                _ = ticks.tick() => self.probe_redirects().await,
                changed = services.changed() => if changed.is_err() { return },
                count = requests.recv_many(&mut waiting, usize::MAX) => {
                    if count == 0 {
                        return;
                    }
                    for request in &waiting {
                        self.proxy.discovery.vips.note_use(&request.name, SystemTime::now());
                    }
                    // If the redirect was just installed, this service needs no listeners.
                    if self.status.redirects() != (true, true) {
                        self.probe_redirects().await;
                    }
                }
            }
            services.mark_unchanged();
            self.reconcile().await;
            // Dropping `done` releases the DNS query. After a start, the ports of a service may still be unknown.
            waiting.retain(|request| !request.done.is_closed() && self.on_demand.get(&request.name).is_none());
        }
    }

    async fn probe_redirects(&self) {
        dial::read_redirect_timeout();
        let range = self.proxy.discovery.vips.range();
        let redirected = capture::redirect_works(range).await && capture::redirect_covers(range).await;
        let udp_redirected = self.registrar.as_ref().is_some_and(Registrar::takes_datagrams);
        self.status.set_redirects(redirected, udp_redirected);
    }

    async fn reconcile(&mut self) {
        let used = if self.without_dns {
            self.proxy
                .discovery
                .services()
                .keys()
                .chain(self.proxy.discovery.routes.load().names())
                .cloned()
                .map(MeshName::from)
                .collect()
        } else {
            self.proxy.discovery.vips.in_use(SystemTime::now())
        };
        self.learn_ports(&used);

        let (redirected, udp_redirected) = self.status.redirects();
        // The first argument of `wanted` is `is_udp`.
        let tcp = if redirected { Wanted::default() } else { self.wanted(false, MAX_LISTENERS) };
        let udp = self.wanted(true, MAX_UDP_VIPS);

        // A reload can change the local services.
        let programs = local_programs(&self.proxy);
        let of_pod = self.status.pod_ports.get().into_iter().flatten();
        let of_pod = of_pod.flat_map(|port| [Protocol::Tcp, Protocol::Udp].map(|protocol| Port::new(*port, protocol)));
        let reserved: Vec<_> = programs.iter().map(|program| program.port).chain(of_pod).collect();
        self.listeners.reserve(reserved.iter().filter(|port| !port.is_udp).map(|port| port.number).collect());
        self.udp.reserve(reserved.iter().filter(|port| port.is_udp).map(|port| port.number).collect());

        let changes = self.update_listeners(tcp.addresses.into_keys().collect()).await;
        for failure in changes.failed {
            tracing::warn!("{failure}");
        }
        if self.proxy.discovery.has_all_services() {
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
            self.accepting.insert(address, spawn(task).abort_handle());
        }
        self.udp.update(&udp.addresses, udp_redirected);

        self.update_withheld(&programs, &TakenPorts::new(reserved));
        let known = used.into_iter().filter_map(|name| Some((name.clone(), self.leads_into_mesh(&name)?)));
        self.on_demand.set(known.collect());

        let mut conflicts: Vec<_> = self.listeners.failures().map(ToString::to_string).collect();
        conflicts.extend(self.udp.failures().map(|address| format!("{address} over UDP is taken by another program")));
        if let excess @ 1.. = tcp.excess + udp.excess {
            conflicts.push(format!("{excess} ports exceed the limit of {MAX_LISTENERS} sockets on virtual IPs"));
        }
        self.status.set_port_conflicts(conflicts);
        self.status.set_withheld_names(self.withheld.iter().map(|(name, cause)| self.explain(name, *cause)).collect());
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

    fn learn_ports(&mut self, used: &BTreeSet<MeshName>) {
        let services = self.proxy.discovery.services();
        let routes = self.proxy.discovery.routes.load();
        self.ports.retain(|name, _| used.contains(name));

        for name in used {
            let offered = ports::offered(&services, name);
            let known = self.ports.entry(name.clone()).or_default();
            if !offered.is_empty() {
                *known = offered;
            } else if name.instance.is_some() {
                // After a restart, only the other instances of the service show which ports this one had.
                if known.is_empty() {
                    *known = ports::offered(&services, &name.service.clone().into());
                }
                for priority in known.values_mut() {
                    *priority = Priority::MissingInstance;
                }
            } else if let Some(routes) = routes.service(&name.service).filter(|routes| routes.has_own_routes()) {
                known.extend(routes.ports().into_iter().map(|port| (Port::tcp(port), Priority::Default)));
            }
        }
    }

    fn is_open(&self, address: SocketAddrV4, is_udp: bool) -> bool {
        if is_udp { self.udp.is_open(address) } else { self.listeners.is_open(address) }
    }

    /// The default ports of the services in use, and as many other ports as the limit leaves room for.
    fn wanted(&self, is_udp: bool, limit: usize) -> Wanted {
        let mut candidates = Vec::new();
        for (name, ports) in &self.ports {
            let Some(vip) = self.proxy.discovery.vips.address_of_name(name) else { continue };
            let ports = ports.iter().filter(|(port, _)| port.is_udp == is_udp);
            candidates.extend(ports.map(|(port, priority)| (*priority, SocketAddrV4::new(vip, port.number), name)));
        }
        candidates.sort_by_key(|(priority, address, _)| (*priority, !self.is_open(*address, is_udp)));

        let mut wanted = Wanted::default();
        for (priority, address, name) in candidates {
            if priority == Priority::Default || wanted.addresses.len() < limit {
                wanted.addresses.insert(address, name.clone());
            } else if priority != Priority::MissingInstance {
                wanted.excess += 1;
            }
        }
        wanted
    }

    /// Whether the ports of this name reach the mesh. `None` if they are not known yet.
    fn leads_into_mesh(&self, name: &MeshName) -> Option<bool> {
        let (redirected, _) = self.status.redirects();
        self.proxy.discovery.vips.address_of_name(name)?;

        if self.ports.get(name).is_none_or(Ports::is_empty) {
            return (redirected || self.proxy.discovery.has_all_services()).then_some(redirected);
        }
        Some(!self.withheld.contains_key(name))
    }

    fn update_withheld(&mut self, programs: &[LocalProgram], taken: &TakenPorts) {
        let (redirected, udp_redirected) = self.status.redirects();
        let mut withheld = BTreeMap::new();

        for (name, ports) in &self.ports {
            let Some(vip) = self.proxy.discovery.vips.address_of_name(name) else { continue };
            let is_served = |port: Port| {
                let is_redirected = if port.is_udp { udp_redirected } else { redirected };
                is_redirected
                    || self.is_open(SocketAddrV4::new(vip, port.number), port.is_udp)
                    // On the port of its own local program, a connection reaches that program or nothing.
                    || programs.iter().any(|program| program.port == port && program.has_name(name))
            };

            let Some(cause) = Withheld::find(ports, is_served, |port| taken.contains(port)) else { continue };
            if self.withheld.get(name) != Some(&cause) {
                tracing::warn!("{}; {}", self.explain(name, cause), self.status.port_conflict_hint());
            }
            withheld.insert(name.clone(), cause);
        }
        self.withheld = withheld;
    }

    fn explain(&self, name: &MeshName, cause: Withheld) -> String {
        format!("{name}.{} does not resolve here: {cause}", self.proxy.suffix)
    }
}

/// A program that this node offers, and a port of this host that it listens on.
struct LocalProgram {
    service: ServiceName,
    instance: InstanceName,
    port: Port,
}

impl LocalProgram {
    fn has_name(&self, name: &MeshName) -> bool {
        self.service == name.service && name.instance.as_ref().is_none_or(|instance| *instance == self.instance)
    }
}

fn local_programs(proxy: &ProxyState) -> Vec<LocalProgram> {
    let mut programs = Vec::new();
    for endpoint in proxy.inbound.services.all() {
        if let Some(address) = endpoint.application.address()
            && endpoint.application.is_local()
            && capture::is_own_address(address.ip())
        {
            let port = Port::new(address.port(), endpoint.protocol);
            programs.push(LocalProgram {
                service: endpoint.service.clone(),
                instance: endpoint.instance.clone(),
                port,
            });
        }
    }
    programs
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
        if let Some(name) = proxy.discovery.vips.name_of(*address.ip()) {
            proxy.discovery.vips.note_use(&name, SystemTime::now());
        }
        senders.hand_over((stream, address));
    }
}
