//! A shard is one thread with a single-threaded runtime, its sockets and its connections. A request never leaves its
//! shard.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr, SocketAddrV4};
use std::sync::Arc;
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use metrics::gauge;
use starling_balancing::{Clusters, Entry};
use starling_connection::{
    Companion, ConnectionPool, Dialer, Incoming, Limits, Listener, PoolTarget, ShardSocket, Tls,
};
use starling_host::container_bridge;
use starling_proto::{
    ErrorCode, Generation, Liveness, NodeId, NodeStatus, Rejected, ServiceDirectory, ServiceName, SpiffeId,
};
use tokio::net::TcpStream;
use tokio::runtime::Handle;
use tokio::sync::{mpsc, watch};
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;

use crate::outbound::udp::UdpListener;
use crate::outbound::{Destination, Exporter, LiveListener, Stage, udp};
use crate::state::ProxyState;
use crate::{inbound, outbound};

/// Interval at which idle connections and tasks are expired.
const EXPIRE_INTERVAL: Duration = Duration::from_secs(2);
/// Time for the last responses to reach peers. Each shard measures it, since its thread may get the CPU late.
const FLUSH_TIME: Duration = Duration::from_millis(50);
/// Maximum further time until peers have received the refusals of held-back requests. Unlike the close of a connection, a refusal
/// is retransmitted, and all releases understand it.
const REFUSAL_TIMEOUT: Duration = Duration::from_millis(700);
/// Time to tell peers that this node ends, before its connections close.
const CLOSE_TIMEOUT: Duration = Duration::from_millis(200);

/// Interval at which the services in use are determined.
const PREWARM_INTERVAL: Duration = Duration::from_secs(1);
/// A service counts as in use for this long after its last request.
const IN_USE_TIMEOUT: Duration = Duration::from_mins(5);
/// Maximum number of nodes that are kept connected. Other nodes of a very large service are dialed when a request
/// selects them.
const MAX_WARM_PEERS: usize = 128;
/// Maximum number of concurrent dials on the request of peers.
const MAX_REVERSE_DIALS: usize = 32;

/// A connection to a virtual IP, accepted by another thread.
pub type VipConnection = (std::net::TcpStream, SocketAddrV4);

/// A listening socket for local clients or, for an ingress, for clients outside the mesh.
pub type BoundListener = (std::net::TcpListener, LiveListener);

/// A socket that receives datagrams for a service.
pub struct UdpSocketConfig {
    /// The socket, bound to its address.
    pub socket: std::net::UdpSocket,
    /// Address that programs send to; `None`: that of the socket.
    pub dialed: Option<SocketAddrV4>,
    /// The service that receives the datagrams.
    pub destination: Destination,
    /// The service of the senders; `None`: determined by attestation.
    pub source: Option<ServiceName>,
    /// Closes the socket and ends its flows.
    pub stop: CancellationToken,
}

/// Callbacks of a shard for cluster membership.
pub struct MembershipEvents {
    /// A peer opened a connection for another purpose than requests.
    pub on_connection: Box<dyn Fn(Incoming) + Send + Sync>,
    /// A node became reachable over a working connection (true), or lost its last one (false). That is stronger
    /// evidence than gossip.
    pub on_link: Box<dyn Fn(NodeId, bool) + Send + Sync>,
}

/// Configuration of a shard. All sockets are bound already, so that a node either starts completely or not at all.
pub struct ShardConfig {
    /// Number of the shard, from 0.
    pub index: usize,
    /// Maximum number of connections from local clients.
    pub max_connections: usize,
    /// State shared by all shards.
    pub state: Arc<ProxyState>,
    /// Identity and trust for connections between nodes.
    pub tls: Tls,
    /// Limits of connections between nodes.
    pub limits: Limits,
    /// The socket of this shard on the port shared by all shards.
    pub quic: ShardSocket,
    /// Local address for connections to other nodes.
    pub local: IpAddr,
    /// Initial listeners.
    pub listeners: Vec<BoundListener>,
    /// Listeners added by a configuration reload.
    pub new_listeners: mpsc::Receiver<BoundListener>,
    /// Connections to virtual IPs.
    pub vips: mpsc::Receiver<VipConnection>,
    /// Initial UDP sockets.
    pub udp: Vec<UdpSocketConfig>,
    /// UDP sockets added later.
    pub new_udp: mpsc::Receiver<UdpSocketConfig>,
    /// The nodes of the mesh and their services.
    pub directory: watch::Receiver<Arc<ServiceDirectory>>,
    /// Receives connection events.
    pub events: MembershipEvents,
    /// Stops the shard, without waiting for requests.
    pub stop: CancellationToken,
}

/// A shard could not be started.
#[derive(Debug, thiserror::Error)]
#[error("shard {index}: {reason}")]
pub struct ShardError {
    /// Number of the shard.
    pub index: usize,
    /// The cause.
    pub reason: String,
}

/// The handles of a running shard.
pub struct Shard {
    /// The shard's connections to other nodes.
    pub pool: ConnectionPool,
    /// Starts tasks on its thread.
    pub runtime: Handle,
    /// The shard's entry point for linked meshes.
    pub exporter: Exporter,
}

/// Starts the thread of a shard, and waits until it is ready.
///
/// # Errors
/// If the thread or its runtime cannot be created, or a socket cannot be used.
pub fn start(config: ShardConfig) -> Result<(JoinHandle<()>, Shard), ShardError> {
    let index = config.index;
    let failed = |reason: String| ShardError { index, reason };
    let (ready, started) = std::sync::mpsc::channel();
    let thread = std::thread::Builder::new()
        .name(format!("shard-{index}"))
        .spawn(move || {
            let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
            match runtime {
                Ok(runtime) => runtime.block_on(run(config, &ready)),
                Err(error) => {
                    let _ = ready.send(Err(error.to_string()));
                }
            }
        })
        .map_err(|error| failed(error.to_string()))?;

    match started.recv() {
        Ok(Ok(shard)) => Ok((thread, shard)),
        Ok(Err(reason)) => Err(failed(reason)),
        Err(_) => Err(failed("its thread ended".to_owned())),
    }
}

async fn run(config: ShardConfig, ready: &std::sync::mpsc::Sender<Result<Shard, String>>) {
    let ShardConfig { index, max_connections, state, tls, limits, quic, local, events, stop, .. } = config;
    let bound = Listener::start(quic, &tls, &limits)
        .map_err(|error| error.to_string())
        .and_then(|listener| Ok((listener, Dialer::bind(local, &tls, &limits).map_err(|error| error.to_string())?)));
    let (mut peers, dialer) = match bound {
        Ok(bound) => bound,
        Err(reason) => {
            let _ = ready.send(Err(reason));
            return;
        }
    };

    let dialer = Arc::new(dialer);
    let pauses = Arc::clone(&state.pauses);
    let receive_notices: Companion = Box::new(move |connection| Box::pin(Arc::clone(&pauses).receive(connection)));
    let connect_timeout = state.settings.load().defaults.connect_timeout;
    let pool = ConnectionPool::with_companion(Arc::clone(&dialer), connect_timeout, receive_notices);
    let outbound = Arc::new(outbound::Context::new(Arc::clone(&state), pool.clone(), max_connections));
    let inbound = Arc::new(inbound::Context::new(state));
    publish_gauges(&outbound, index);

    // Serve local clients: the connections of the previous process, the listeners and the UDP sockets.
    tokio::spawn(restore_connections(Arc::clone(&outbound)));
    for listener in config.listeners {
        listen(&outbound, listener);
    }
    tokio::spawn(add_listeners(Arc::clone(&outbound), config.new_listeners));
    tokio::spawn(serve_vips(Arc::clone(&outbound), config.vips));
    for socket in config.udp {
        add_udp(&outbound, socket);
    }
    tokio::spawn(add_new_udp(Arc::clone(&outbound), config.new_udp));

    // Start the background tasks.
    tokio::spawn(dial_on_request(Arc::clone(&inbound), Arc::clone(&dialer), tls));
    tokio::spawn(Arc::clone(&inbound.state.body_moves).run(pool.clone(), Arc::clone(&inbound.state.telemetry)));
    tokio::spawn(expire_idle(Arc::clone(&inbound)));
    tokio::spawn(inbound::recheck_permits(Arc::clone(&inbound)));
    tokio::spawn(keep_connected(Arc::clone(&outbound), config.directory.clone()));
    tokio::spawn(report_links(pool.connected_peers(), config.directory, events.on_link));

    let _ = ready.send(Ok(Shard { pool, runtime: Handle::current(), exporter: Exporter(outbound) }));

    let flushed = async {
        stop.cancelled().await;
        tokio::time::sleep(FLUSH_TIME).await;
        inbound.held_back.close();
        let _ = tokio::time::timeout(REFUSAL_TIMEOUT, inbound.held_back.wait()).await;
    };
    // A handshake that ends during the flush is still served, so that the requests on its connection are refused.
    tokio::select! {
        () = serve_peers(&inbound, &mut peers, &dialer, &events.on_connection) => {}
        () = flushed => {}
    }

    // Tell peers that this node stops, so that they send no further requests on connections that no longer respond.
    inbound.close_connections();
    dialer.close(ErrorCode::Draining, "this node stops");
    peers.close(ErrorCode::Draining, "this node stops");
    let closed = async { tokio::join!(dialer.wait_idle(), peers.wait_idle()) };
    let _ = tokio::time::timeout(CLOSE_TIMEOUT, closed).await;
}

/// Accepts connections from peers until the shard ends. New connections wait once the node has closed.
async fn serve_peers(
    context: &Arc<inbound::Context>,
    listener: &mut Listener,
    dialer: &Dialer,
    on_connection: &(dyn Fn(Incoming) + Send + Sync),
) {
    let mut drain = context.state.drain.clone();
    let mut is_paused = false;
    loop {
        tokio::select! {
            incoming = listener.accept() => match incoming {
                Some(Incoming::Data(connection)) => {
                    tokio::spawn(inbound::serve(Arc::clone(context), dialer.monitor(connection)));
                }
                Some(incoming) => on_connection(incoming),
                None => return,
            },
            () = drain.closing(), if !is_paused => {
                is_paused = true;
                listener.pause();
            }
        }
    }
}

/// Dials peers that cannot dial this node because it is behind NAT, and serves their requests.
async fn dial_on_request(context: Arc<inbound::Context>, dialer: Arc<Dialer>, tls: Tls) {
    let mut dials = JoinSet::new();
    loop {
        tokio::select! {
            Some(peer) = tls.reverse_dials().next_request(), if dials.len() < MAX_REVERSE_DIALS => {
                let dialer = Arc::clone(&dialer);
                let timeout = context.state.settings.load().defaults.connect_timeout;
                let drain = context.state.outside_drain.clone();
                dials.spawn(async move { dialer.connect_reverse(&peer, timeout, drain).await });
            }
            Some(Ok(dialed)) = dials.join_next() => match dialed {
                Ok(connection) => {
                    tokio::spawn(inbound::serve(Arc::clone(&context), connection));
                }
                Err(error) => tracing::debug!(%error, "a reverse connection failed"),
            },
            else => return,
        }
    }
}

/// Accepts connections until the listener is closed or the node drains. Accepted connections continue.
fn listen(context: &Arc<outbound::Context>, (socket, live): BoundListener) {
    let stop = live.stop().clone();
    let exposed_address = socket.local_addr().ok().map(|address| address.ip()).filter(|ip| !ip.is_loopback());
    let drain = context.state.drain_for(live.load().is_ingress()).clone();
    let clients = if live.load().is_ingress() { &context.external_clients } else { &context.local_clients };
    let serve = move |context: Arc<outbound::Context>, stream: TcpStream, activity| {
        let live = live.clone();
        Stage::new(async move {
            if let Some(local) = exposed_address
                && !live.load().is_ingress()
                && !stream.peer_addr().is_ok_and(|peer| container_bridge::admits(local, peer.ip()))
            {
                context.state.telemetry.on_rejected(Rejected::OutsideBridge);
                return Stage::END;
            }

            outbound::listener::serve(context, stream, &live, activity).await
        })
    };
    tokio::spawn(outbound::listener::accept(Arc::clone(context), socket, stop, drain, clients.clone(), serve));
}

async fn restore_connections(context: Arc<outbound::Context>) {
    let Some(mut restored) = context.state.parking.take_queue() else { return };
    while let Some((connection, ticket)) = restored.recv().await {
        outbound::listener::restore(&context, connection, ticket);
    }
}

async fn add_listeners(context: Arc<outbound::Context>, mut listeners: mpsc::Receiver<BoundListener>) {
    while let Some(listener) = listeners.recv().await {
        listen(&context, listener);
    }
}

async fn serve_vips(context: Arc<outbound::Context>, mut vips: mpsc::Receiver<VipConnection>) {
    while let Some((stream, vip)) = vips.recv().await {
        match TcpStream::from_std(stream) {
            Ok(stream) => {
                // Further connections wait in the channel. When it is full, the accepting thread drops them.
                let place = context.local_clients.enter(IpAddr::V4(Ipv4Addr::LOCALHOST)).await;
                let activity = place.activity().clone();
                activity.busy();
                let serving = outbound::listener::serve_vip(Arc::clone(&context), stream, vip, activity);
                outbound::listener::serve_at(Some(place), &context, Stage::new(serving));
            }
            Err(error) => tracing::warn!(%error, "a connection to {vip} is lost"),
        }
    }
}

fn add_udp(context: &Arc<outbound::Context>, config: UdpSocketConfig) {
    match UdpListener::new(config) {
        Ok(listener) => {
            tokio::spawn(udp::serve(Arc::clone(context), Arc::new(listener)));
        }
        Err(error) => tracing::error!(%error, "a UDP socket cannot be used"),
    }
}

async fn add_new_udp(context: Arc<outbound::Context>, mut sockets: mpsc::Receiver<UdpSocketConfig>) {
    while let Some(socket) = sockets.recv().await {
        add_udp(&context, socket);
    }
}

async fn expire_idle(context: Arc<inbound::Context>) {
    let mut ticks = tokio::time::interval(EXPIRE_INTERVAL);
    loop {
        ticks.tick().await;
        context.expire_idle();
        context.state.parking.expire();
    }
}

/// Registers the gauges of the resources that a shard uses, which are updated for each metrics request. All return to
/// their idle values when the load ends. Call it on the thread of the shard.
#[allow(clippy::cast_precision_loss, reason = "far below 2^52")]
fn publish_gauges(context: &Arc<outbound::Context>, index: usize) {
    let runtime = Handle::current();
    let weak = Arc::downgrade(context);
    context.state.telemetry.on_render(move || {
        let Some(context) = weak.upgrade() else { return };
        let label = index.to_string();
        gauge!("starling_shard_tasks", "shard" => label.clone()).set(runtime.metrics().num_alive_tasks() as f64);
        let taken = context.local_clients.taken() + context.external_clients.taken();
        gauge!("starling_local_connections", "shard" => label).set(taken as f64);
        gauge!("starling_in_flight").set(f64::from(context.state.inbound.services.in_flight()));
    });
}

/// Reports each node that gets its first connection (true) or loses its last (false), until the node ends.
async fn report_links(
    mut linked: watch::Receiver<Arc<BTreeSet<SpiffeId>>>,
    mut directory: watch::Receiver<Arc<ServiceDirectory>>,
    on_link: Box<dyn Fn(NodeId, bool) + Send + Sync>,
) {
    let mut links = Links::default();
    loop {
        // A name can move to another node while a connection with this name exists.
        tokio::select! {
            changed = linked.changed() => if changed.is_err() { return },
            changed = directory.changed() => if changed.is_err() { return },
        }
        let names = Arc::clone(&linked.borrow_and_update());
        let nodes = Arc::clone(&directory.borrow_and_update());
        for (node, is_up) in links.update(&names, &nodes) {
            on_link(node, is_up);
        }
    }
}

/// Nodes that were reported as linked, by name.
#[derive(Debug, Default)]
struct Links {
    up: BTreeMap<SpiffeId, NodeId>,
}

impl Links {
    /// Updates the names of connected nodes. Returns the changes.
    fn update(&mut self, names: &BTreeSet<SpiffeId>, directory: &ServiceDirectory) -> Vec<(NodeId, bool)> {
        if names.is_empty() && self.up.is_empty() {
            return Vec::new();
        }
        let nodes = directory.by_name();
        let now = names.iter().filter_map(|name| Some((name.clone(), *nodes.get(name)?))).collect();
        let before = std::mem::replace(&mut self.up, now);
        let gone = before.iter().filter(|(name, node)| self.up.get(*name) != Some(*node));
        let new = self.up.iter().filter(|(name, node)| before.get(*name) != Some(*node));
        gone.map(|(_, node)| (*node, false)).chain(new.map(|(_, node)| (*node, true))).collect()
    }
}

/// Keeps connections open to the nodes of the services in use, so that requests do not wait for a handshake. Runs until
/// the node ends.
async fn keep_connected(context: Arc<outbound::Context>, mut directories: watch::Receiver<Arc<ServiceDirectory>>) {
    let mut used: BTreeMap<ServiceName, Instant> = BTreeMap::new();
    let mut connected: BTreeSet<PoolTarget> = BTreeSet::new();
    let mut generations = BTreeMap::new();
    let mut services = context.state.discovery.subscribe();
    let mut ticks = tokio::time::interval(PREWARM_INTERVAL);
    let mut scanned = Arc::default();
    let mut suspects = Vec::new();
    let mut down_nodes = BTreeSet::new();

    loop {
        let ticked = tokio::select! {
            _ = ticks.tick() => true,
            changed = directories.changed() => if changed.is_err() { return } else { false },
            Ok(()) = services.changed() => false,
        };
        let directory = Arc::clone(&directories.borrow_and_update());
        let now = Instant::now();
        if ticked {
            let clusters = context.state.discovery.clusters.load();
            let called =
                clusters.recently_used().filter(|cluster| cluster.all_ports().any(|port| port.budget().is_used(now)));
            used.extend(called.map(|cluster| (cluster.service().clone(), now)));
        }

        // Scan the directory only when it has changed, because this thread's requests wait during a scan.
        if !Arc::ptr_eq(&scanned, &directory) {
            let suspected = directory.nodes.values().filter(|node| node.liveness == Liveness::Suspect);
            suspects = suspected.map(|node| node.spiffe.clone()).collect();
            down_nodes = down(&directory);
            dial_restarted(&context, &directory, &mut generations);
            scanned = directory;
        }

        // Probe suspected nodes. Otherwise an idle connection to a node that is down would appear alive until its idle
        // timeout.
        for name in &suspects {
            context.pool.probe(name);
        }
        context.pool.set_down_peers(down_nodes.clone());

        used.retain(|_, last| now.duration_since(*last) < IN_USE_TIMEOUT);
        let expected = &context.state.settings.load_full().expected;
        let targets = targets(&context.state.discovery.clusters.load(), expected.iter().chain(used.keys()));
        if targets != connected {
            context.pool.set_warm_peers(&targets.iter().cloned().collect::<Vec<_>>());
            connected = targets;
        }
    }
}

/// Names of nodes that are down, where no other node has taken over the name.
fn down(directory: &ServiceDirectory) -> BTreeSet<SpiffeId> {
    let names = |up: bool| {
        let nodes = directory.nodes.values().filter(move |node| node.liveness.is_up() == up);
        nodes.map(|node: &NodeStatus| &node.spiffe)
    };
    let up: BTreeSet<_> = names(true).collect();
    names(false).filter(|name| !up.contains(name)).cloned().collect()
}

/// Dials restarted nodes at once: they may have another certificate, or be reachable again.
fn dial_restarted(
    context: &outbound::Context,
    directory: &ServiceDirectory,
    generations: &mut BTreeMap<SpiffeId, (NodeId, Generation)>,
) {
    // By name, since a node may return with a new key.
    let names = directory.by_name();
    generations.retain(|name, _| names.contains_key(name));

    for (name, id) in names {
        let node = &directory.nodes[&id];
        let process = (id, node.generation);
        if node.liveness.is_up() && generations.insert(name.clone(), process).is_some_and(|before| before != process) {
            context.pool.on_restarted(&node.spiffe);
            context.state.parking.on_restarted(&node.spiffe);
        }
    }
}

/// The nodes that this node calls for these services.
fn targets<'a>(clusters: &Clusters, services: impl Iterator<Item = &'a ServiceName>) -> BTreeSet<PoolTarget> {
    let entries = services.filter_map(|service| clusters.cluster(service)).flat_map(|cluster| cluster.subset_entries());

    let mut targets = BTreeSet::new();
    for endpoint in entries.map(Entry::endpoint) {
        targets.insert(PoolTarget { spiffe: endpoint.spiffe.clone(), address: endpoint.address });
        if targets.len() == MAX_WARM_PEERS {
            break;
        }
    }
    targets
}

#[cfg(test)]
mod tests {
    use starling_proto::{Generation, Liveness, NodeStatus};

    use super::*;

    fn name() -> SpiffeId {
        "spiffe://demo.example/node/b".parse().unwrap()
    }

    /// Nodes of one name: each with an id, a generation and its liveness.
    fn directory(nodes: &[(u8, u32, Liveness)]) -> ServiceDirectory {
        let node = |&(id, generation, liveness): &(u8, u32, Liveness)| {
            let status = NodeStatus { spiffe: name(), generation: Generation(generation), liveness };
            (NodeId::from_bytes([id; 16]), status)
        };
        ServiceDirectory { nodes: nodes.iter().map(node).collect() }
    }

    #[test]
    fn link_belongs_to_the_live_node_of_its_name_in_any_order_of_ids() {
        let names = BTreeSet::from([name()]);
        let none = BTreeSet::new();
        for [dead, live] in [[1, 2], [2, 1]] {
            let [dead_id, live_id] = [dead, live].map(|id| NodeId::from_bytes([id; 16]));
            let mut links = Links::default();
            assert_eq!(links.update(&names, &directory(&[(dead, 5, Liveness::Up)])), [(dead_id, true)]);
            // The node is down, but its connection has not been detected as lost.
            assert_eq!(links.update(&names, &directory(&[(dead, 5, Liveness::Down)])), []);
            let both = directory(&[(dead, 5, Liveness::Down), (live, 6, Liveness::Up)]);
            assert_eq!(links.update(&names, &both), [(dead_id, false), (live_id, true)]);
            // If both are down, the name belongs to the one that started last.
            let neither = directory(&[(dead, 5, Liveness::Down), (live, 6, Liveness::Down)]);
            assert_eq!(links.update(&names, &neither), []);
            assert_eq!(links.update(&none, &neither), [(live_id, false)]);
        }
    }
}
