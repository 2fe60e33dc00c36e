//! The DNS servers for the programs of this host and of each captured network namespace.

use std::collections::{BTreeMap, BTreeSet};
use std::iter;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, SocketAddrV4, TcpListener};
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::time::Duration;

use futures_util::future::BoxFuture;
use starling_admin::ListenerReport;
use starling_config::{Config, ConfigError, Listen, Listener, Loaded};
use starling_host::capture::{self, Registrar, SynFilter};
use starling_host::dns::{
    Aliases, DnsCounts, DnsServer, LeadsIntoMesh, ListenerRequest, OnDemandListeners, RebindingGuard, Upstreams,
    VirtualIpTable, Zone,
};
use starling_host::fd_store::FdStore;
use starling_host::loopback::listen_hint;
use starling_host::task::spawn;
use starling_proto::Protocol;
use starling_proxy::shard::{UdpSocketConfig, VipConnection};
use tokio::sync::mpsc;
use tokio_util::sync::CancellationToken;

use crate::bind::BoundSockets;
use crate::listeners::{BOUND, problem};
use crate::state::State;
use crate::syn_filters::SynFilters;
use crate::traffic_capture::{self, RESOLV_CONF};
use crate::vips::{NamespaceVips, Vips};

pub(crate) const DNS_PORT: u16 = 53;
/// Time from the first response of a member until the services of all members are known.
const CATALOG_SYNC_TIME: Duration = Duration::from_secs(1);

/// DNS servers that are bound and not running yet.
#[allow(clippy::struct_excessive_bools, reason = "independent facts")]
pub(crate) struct DnsServers {
    servers: Vec<DnsServer>,
    on_demand: Arc<OnDemandListeners>,
    requests: mpsc::Receiver<ListenerRequest>,
    namespaces: Vec<NamespaceVips>,
    /// Whether queries for all DNS servers of the host are redirected here.
    intercepts: Arc<AtomicBool>,
    /// Listeners on virtual IPs, inherited from the previous process.
    inherited: BTreeMap<SocketAddrV4, TcpListener>,
    programs: Programs,
    /// `dns.listen` is off.
    is_off: bool,
    /// The server for this host's programs is bound; with `has_ipv6` also on `::1`.
    is_bound: bool,
    has_ipv6: bool,
    /// Programs use `dns.resolv_conf`, so they need the agent for all names.
    is_only_server: bool,
    /// Domains outside the mesh that may resolve to virtual IPs.
    private_domains: Vec<String>,
    /// The `starling capture install` command for this agent.
    install: String,
}

impl DnsServers {
    pub(crate) fn bind(
        bound: &mut BoundSockets,
        loaded: &Loaded,
        vips: &Arc<VirtualIpTable>,
        programs: Programs,
    ) -> Result<Self, ConfigError> {
        let (on_demand, requests) = OnDemandListeners::new();
        let intercepts = Arc::default();
        let mut dns = Self {
            servers: Vec::new(),
            on_demand,
            requests,
            namespaces: Vec::new(),
            intercepts,
            inherited: bound.inherited_fds.take_virtual_ip_listeners(bound.vip_range),
            programs,
            is_off: false,
            is_bound: false,
            has_ipv6: false,
            is_only_server: false,
            private_domains: loaded.config.dns.private_domains.clone(),
            install: traffic_capture::install_command(loaded),
        };
        if programs == Programs::Pods {
            vips.set_complete(false);
        }

        let Some(Listen { address, explicit }) = loaded.config.dns.listen else {
            return Ok(Self { is_off: true, ..dns });
        };
        let key = loaded.key("dns.listen");
        let zone = Zone::try_new(&loaded.config.dns.suffix, Arc::clone(vips))
            .map_err(|error| problem(&loaded.key("dns.suffix"), error.to_string(), "leave it out for \"mesh\""))?;
        vips.set_complete(false);

        for namespace in &mut bound.namespaces {
            let namespace_vips = NamespaceVips::new(&namespace.netns, &namespace.source);
            for (tcp, udp) in std::mem::take(&mut namespace.dns) {
                let upstreams = Upstreams::of_host(Path::new(RESOLV_CONF), bound.vip_range);
                let server = DnsServer::of_sockets(tcp, udp, zone.clone(), upstreams)
                    .map(|server| server.with_on_demand_listeners(namespace_vips.on_demand()));
                let path = namespace.netns.path().display();
                dns.servers.push(server.map_err(|error| problem(&key, format!("within '{path}': {error}"), ""))?);
            }
            dns.namespaces.push(namespace_vips);
        }

        if let Some(path) = &loaded.config.dns.resolv_conf {
            write_resolv_conf(path, address.ip()).map_err(|error| {
                let cause = format!("{} cannot be written: {error}", path.display());
                problem(&loaded.key("dns.resolv_conf"), cause, "choose a path that the agent may write to")
            })?;
            dns.is_only_server = true;
        }

        let report = |state: String| ListenerReport { name: "dns.listen".to_owned(), address, state };
        let mut ports = BTreeSet::new();
        match dns.bind_server(bound, address, &zone) {
            Ok(server) => {
                bound.reports.push(report(BOUND.to_owned()));
                dns.servers.push(server);
                ports.insert(address.port());
            }
            Err(error) if explicit => {
                let cause = format!("cannot listen on {address}: {error}");
                return Err(problem(&key, cause, listen_hint(address, &error)));
            }
            Err(error) => {
                tracing::warn!(%address, %error, "dns.listen is disabled: its default address is not available");
                bound.reports.push(report(error.to_string()));
            }
        }

        if address.is_ipv4() {
            // Like connections, queries are redirected to a port that no unprivileged program can bind.
            let reserved = capture::reserved_port(address.port(), capture::DNS_PORT);
            if !ports.contains(&reserved) {
                let server = dns.bind_server(bound, (Ipv4Addr::LOCALHOST, reserved).into(), &zone);
                if let Ok(server) = server {
                    ports.insert(reserved);
                    dns.servers.push(server);
                }
            }

            // Queries for an IPv6 server are redirected to `::1`, if the host has IPv6.
            for port in &ports {
                let ipv6 = dns.bind_server(bound, (Ipv6Addr::LOCALHOST, *port).into(), &zone);
                dns.has_ipv6 = ipv6.is_ok();
                dns.servers.extend(ipv6);
            }
            register_ports(bound, &loaded.config, ports.contains(&reserved), ports.contains(&address.port()));
        }

        dns.is_bound = !ports.is_empty();
        Ok(dns)
    }

    fn bind_server(&self, bound: &mut BoundSockets, address: SocketAddr, zone: &Zone) -> std::io::Result<DnsServer> {
        let upstreams = if self.is_only_server { Upstreams::of_host } else { Upstreams::system };
        let upstreams = upstreams(Path::new(RESOLV_CONF), bound.vip_range).with_redirect_flag(&self.intercepts);
        let zone = zone.clone();
        let server = match (
            bound.inherited_fds.take_listeners(address).pop(),
            bound.inherited_fds.take_udp_sockets(address).pop(),
        ) {
            (Some(tcp), Some(udp)) => DnsServer::of_sockets(tcp, udp, zone, upstreams),
            other => {
                // A single inherited socket had another purpose, and would block the address.
                drop(other);
                DnsServer::bind(address, zone, upstreams)
            }
        }?;

        let (tcp, udp) = server.sockets();
        FdStore::keep(iter::once((address, tcp)));
        FdStore::keep(iter::once((address, udp)));
        Ok(server.with_on_demand_listeners(Arc::clone(&self.on_demand)))
    }

    /// Starts the DNS servers and the listeners on virtual IPs.
    pub(crate) fn serve(
        self,
        state: &Arc<State>,
        tcp: Vec<mpsc::Sender<VipConnection>>,
        udp: Vec<mpsc::Sender<UdpSocketConfig>>,
        stop: &CancellationToken,
    ) -> DnsHandles {
        let proxy = &state.proxy;
        let status = &state.capture;
        status.set_install_command(self.install);
        let guard = Arc::new(RebindingGuard::new(&self.private_domains, leads_into_mesh(state)));
        let syn_filters = SynFilters::start(proxy, state.membership.id(), stop);
        let while_active = |task: BoxFuture<'static, ()>| tokio::spawn(proxy.drain.clone().while_active(task));
        let add_filter = |opened: std::io::Result<SynFilter>| match opened {
            Ok(filter) => syn_filters.add(filter, stop.clone()),
            Err(error) => tracing::warn!(%error, "connections to unavailable instances cannot be refused"),
        };

        let range = state.discovery.vips.range();
        for namespace in self.namespaces {
            add_filter(namespace.netns.run(move || SynFilter::open(range)).flatten());
            spawn(namespace.serve(Arc::clone(&state.discovery), udp.clone()));
        }
        if self.is_off {
            proxy.discovery.vips.assign_without_lookups();
        }
        if self.programs == Programs::Host {
            add_filter(SynFilter::open(range));
            let vips = Vips::new(proxy, status, &self.on_demand, tcp, udp, self.is_off, self.inherited);
            while_active(Box::pin(vips.serve(self.requests)));
        }

        spawn(mark_complete(Arc::clone(state)));
        if self.is_only_server {
            status.skip_lookups();
        }
        while_active(Box::pin(Arc::clone(status).monitor_lookups()));
        if self.is_bound {
            while_active(Box::pin(Arc::clone(status).intercept_dns(self.intercepts, self.has_ipv6)));
        }

        let pod_counts = Arc::<DnsCounts>::default();
        let counts: Vec<_> = self.servers.iter().map(DnsServer::counts).chain([Arc::clone(&pod_counts)]).collect();
        // A weak reference avoids a cycle: the state owns the telemetry.
        let state = Arc::downgrade(state);
        proxy.telemetry.with(traffic_capture::describe_capture_metrics);
        proxy.telemetry.on_render(move || {
            DnsCounts::publish(&counts.iter().map(|counts| &**counts));
            if let Some(state) = state.upgrade() {
                state.capture.publish(&state.listener_reports());
            }
        });

        let aliases = Arc::<Aliases>::default();
        for server in self.servers {
            let server = server.with_guard(Arc::clone(&guard)).with_aliases(Arc::clone(&aliases));
            while_active(Box::pin(server.run(stop.clone())));
        }
        DnsHandles { pod_counts, aliases, on_demand: self.on_demand, syn_filters }
    }
}

/// The parts of the running DNS servers that pods need.
#[derive(Clone)]
pub(crate) struct DnsHandles {
    pub(crate) pod_counts: Arc<DnsCounts>,
    pub(crate) aliases: Arc<Aliases>,
    pub(crate) on_demand: Arc<OnDemandListeners>,
    pub(crate) syn_filters: SynFilters,
}

/// The programs whose calls a node carries.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Programs {
    /// Programs of its host, and of the network namespaces in its configuration.
    Host,
    /// Only pods that are added with [`Workloads::serve_pod`](crate::Workloads::serve_pod). Programs of the host cannot call
    /// with the node's certificate.
    Pods,
}

/// Copies `/etc/resolv.conf` with `server` as the only one: musl asks all at once, and takes the first response. The file
/// is not replaced, because containers mount it.
fn write_resolv_conf(path: &Path, server: IpAddr) -> std::io::Result<()> {
    let original = std::fs::read_to_string(RESOLV_CONF).unwrap_or_default();
    let others = original.lines().filter(|line| !line.trim_start().starts_with("nameserver"));
    std::fs::write(path, others.fold(format!("nameserver {server}\n"), |text, line| text + line + "\n"))
}

/// Marks the table of names as complete once the node has joined. Until then, an unknown name may still be a service.
async fn mark_complete(state: Arc<State>) {
    state.ready().await;
    if state.has_other_seeds() {
        tokio::time::sleep(CATALOG_SYNC_TIME).await;
    }
    state.discovery.vips.set_complete(true);
}

/// Tests whether a local address leads into the mesh: a virtual IP, or the address of a `[[listener]]`.
fn leads_into_mesh(state: &Arc<State>) -> LeadsIntoMesh {
    let range = state.discovery.vips.range();
    let state = Arc::downgrade(state);
    Box::new(move |address| {
        let is_listener = |listener: &Listener| {
            let ip = listener.address.ip();
            !matches!(listener.protocol, Some(Protocol::Tcp | Protocol::Udp)) && (ip == address || ip.is_unspecified())
        };
        matches!(address, IpAddr::V4(address) if range.contains(address))
            || (address.is_loopback()
                && state.upgrade().is_some_and(|state| state.config.load().listeners.iter().any(is_listener)))
    })
}

/// Redirects traffic to the configured ports where the reserved ports are not available.
fn register_ports(bound: &BoundSockets, config: &Config, has_reserved_dns: bool, has_configured_dns: bool) {
    let Some(listen) = config.capture.listen.map(|listen| listen.address) else { return };
    let mut registrars = Vec::new();
    if !(has_reserved_dns && bound.captures_reserved) && has_configured_dns && bound.is_bound(listen) {
        registrars.push(Registrar::open(bound.vip_range));
    }
    for namespace in bound.namespaces.iter().filter(|namespace| !namespace.is_reserved) {
        let range = bound.vip_range;
        registrars.push(namespace.netns.run(move || Registrar::open(range)).and_then(|registrar| registrar));
    }

    let registrars: Vec<_> = registrars.into_iter().flatten().collect();
    if !registrars.is_empty() {
        spawn(traffic_capture::keep_configured_ports(registrars, listen.port()));
    }
}
