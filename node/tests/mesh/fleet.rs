//! Nodes in one process. Each has its own thread, runtime, address in 127.0.0.0/8 and certificate.

use std::net::SocketAddr;
use std::path::Path;
use std::thread::JoinHandle;

use nix::sys::socket::{Shutdown, SockaddrStorage, connect, getsockname, shutdown};
use starling_connection::{Alpn, Connection, Dialer, Incoming, Limits, Listener, Tls};
use starling_gossip::{State, View};
use starling_identity::{Identity, IdentityStore};
use starling_launcher::{GOSSIP_PORT, Mesh, QUIC_PORT, loopback_address};
use starling_membership::{Backoff, Membership, MembershipConfig, MembershipError, Timings};
use starling_proto::mesh::v1::{self, control_request, control_response};
use starling_proto::{NodeAddress, Seed, TransportMode};
use tokio::sync::oneshot;

pub(crate) use crate::wait::{DEADLINE, eventually};

/// A CA and the directories of its nodes.
pub(crate) struct Fleet {
    mesh: Mesh,
}

/// A running node.
pub(crate) struct Node {
    pub(crate) membership: Membership,
    pub(crate) address: NodeAddress,
    pub(crate) tls: Tls,
    /// The runtime of the gossip thread.
    pub(crate) runtime: tokio::runtime::Handle,
    thread: NodeThread,
}

/// Ends the thread of a node on drop and waits for it, so that the node writes no file after its directory is removed.
struct NodeThread(Option<(oneshot::Sender<()>, JoinHandle<()>)>);

impl Drop for NodeThread {
    fn drop(&mut self) {
        let Some((kill, thread)) = self.0.take() else { return };
        drop(kill);
        assert!(thread.join().is_ok() || std::thread::panicking(), "the node panicked");
    }
}

/// A unique IP address with the default ports.
pub(crate) fn address() -> NodeAddress {
    NodeAddress { ip: loopback_address().unwrap().into(), gossip_port: GOSSIP_PORT, quic_port: QUIC_PORT }
}

pub(crate) fn seed(address: NodeAddress) -> Seed {
    Seed::Addr(address.quic())
}

impl Fleet {
    pub(crate) fn new() -> Self {
        Self { mesh: Mesh::temporary(env!("CARGO_BIN_EXE_starling"), "test").unwrap() }
    }

    /// Starts nodes with these names. The first one is the seed.
    pub(crate) fn of<const N: usize>(names: [&str; N]) -> (Self, [Node; N]) {
        let (fleet, mut seeds) = (Self::new(), Vec::new());
        let nodes = names.map(|name| {
            let node = fleet.start(name, address(), seeds.clone());
            if seeds.is_empty() {
                seeds.push(seed(node.address));
            }
            node
        });
        (fleet, nodes)
    }

    pub(crate) fn path(&self, name: &str) -> std::path::PathBuf {
        self.mesh.path(name)
    }

    /// The identity of a node. The first call issues it.
    pub(crate) fn identity(&self, name: &str) -> Identity {
        self.identity_in(name, name)
    }

    /// Like [`Self::identity`], in the directory `dir`. Each directory gets its own keys.
    pub(crate) fn identity_in(&self, dir: &str, name: &str) -> Identity {
        let out = self.path(dir);
        self.mesh.issue(name, &["*"], &out).unwrap();
        Identity::load(&out).unwrap()
    }

    pub(crate) fn config(&self, name: &str, address: NodeAddress, seeds: Vec<Seed>) -> MembershipConfig {
        config(self.identity(name), address, seeds, &self.path(&format!("{name}-data")))
    }

    /// Starts a node whose gossip socket can neither send nor receive. A firewall would need root.
    pub(crate) fn start_with_blocked_gossip(&self, name: &str, through: &Node) -> Node {
        let node = self.start(name, address(), vec![seed(through.address)]);
        let at = |port| SockaddrStorage::from(SocketAddr::new(node.address.ip, port));
        let open = std::fs::read_dir("/proc/self/fd").unwrap();
        let mut open = open.filter_map(|entry| entry.ok()?.file_name().to_str()?.parse().ok());
        let socket = open.find(|fd| getsockname(*fd) == Ok(at(node.address.gossip_port))).unwrap();
        // A connected socket receives only from its peer.
        connect(socket, &at(1)).unwrap();
        shutdown(socket, Shutdown::Write).unwrap();
        node
    }

    pub(crate) fn start(&self, name: &str, address: NodeAddress, seeds: Vec<Seed>) -> Node {
        Node::start(self.config(name, address, seeds)).unwrap_or_else(|error| panic!("{name}: {error}"))
    }
}

pub(crate) fn config(identity: Identity, address: NodeAddress, seeds: Vec<Seed>, data_dir: &Path) -> MembershipConfig {
    MembershipConfig {
        tls: Tls::try_new(&identity).unwrap(),
        identity: IdentityStore::new(identity),
        advertise: address,
        bind: address.ip,
        seeds,
        data_dir: data_dir.to_owned(),
        zone: "here".into(),
        shards: 1,
        member_limit: starling_proto::MEMBER_LIMIT,
        carriers: TransportMode::Both,
        timings: Timings { seeds: Backoff::default(), ..Timings::default() },
    }
}

impl Node {
    pub(crate) fn start(config: MembershipConfig) -> Result<Self, MembershipError> {
        let (address, tls) = (config.advertise, config.tls.clone());
        let (started, start) = std::sync::mpsc::channel();
        let (kill, killed) = oneshot::channel();
        let listening = tls.clone();
        let thread = std::thread::spawn(move || {
            let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
            runtime.block_on(async move {
                let membership = match Membership::start(config).await {
                    Ok(membership) => membership,
                    Err(error) => return started.send(Err(error)).unwrap(),
                };
                let mut listener = Listener::bind(address.quic(), &listening, &Limits::default()).unwrap();
                let control = membership.clone();
                tokio::spawn(async move {
                    while let Some(incoming) = listener.accept().await {
                        if let Incoming::Control(connection) = incoming {
                            control.serve_control(connection);
                        }
                    }
                });
                started.send(Ok((membership, tokio::runtime::Handle::current()))).unwrap();
                killed.await.ok();
            });
            // Tasks stop without notice to peers. A running write to disk holds the lock until it is complete.
            runtime.shutdown_timeout(DEADLINE);
        });
        let (membership, runtime) = start.recv().unwrap()?;
        Ok(Self { membership, address, tls, runtime, thread: NodeThread(Some((kill, thread))) })
    }

    /// Ends the node as `kill -9` would.
    pub(crate) fn kill(self) {
        drop(self.membership);
        drop(self.thread);
    }

    pub(crate) async fn offer(&self, service: &str) {
        self.membership.register(record(service)).await.unwrap();
    }

    /// Offers a service with the label `note`, which can make its record too large for a gossip packet.
    pub(crate) async fn offer_with_label(&self, service: &str, note: &str) {
        let labels = [("note".to_owned(), note.to_owned())].into();
        self.membership.register(v1::ServiceRecord { labels, ..record(service) }).await.unwrap();
    }

    /// Waits until the view of the node meets the condition.
    pub(crate) async fn wait_for_view(&self, what: &str, condition: impl Fn(&View) -> bool) {
        let mut views = self.membership.subscribe();
        let seen = tokio::time::timeout(DEADLINE, views.wait_for(|view| condition(view))).await;
        assert!(seen.is_ok(), "not seen within {DEADLINE:?}: {what}; the view: {:#?}", self.membership.view().load());
    }
}

/// A control connection to a node with the certificate of `tls`.
pub(crate) async fn dial(tls: &Tls, to: &Node) -> (Dialer, Connection) {
    let dialer = Dialer::bind("127.0.0.1".parse().unwrap(), tls, &Limits::default()).unwrap();
    let connection = dialer.connect(to.address.quic(), None, Alpn::Control, DEADLINE).await.unwrap();
    (dialer, connection)
}

/// Sends a control request and returns the response.
pub(crate) async fn send_control(
    tls: &Tls,
    to: &Node,
    kind: Option<control_request::Kind>,
) -> Option<control_response::Kind> {
    let (_dialer, connection) = dial(tls, to).await;
    let (mut send, mut recv) = connection.open().await.unwrap();
    send.send_head(&v1::ControlRequest { kind }).await.unwrap();
    send.finish().unwrap();
    recv.recv_head::<v1::ControlResponse>(1 << 20).await.unwrap().kind
}

fn record(service: &str) -> v1::ServiceRecord {
    v1::ServiceRecord {
        service: format!("ns/default/svc/{service}"),
        port: 80,
        protocol: v1::Protocol::Http.into(),
        healthy: true,
        ..Default::default()
    }
}

pub(crate) fn alive(view: &View) -> usize {
    view.members.values().filter(|member| member.state == State::Alive).count()
}

/// Waits until the view of each node meets the condition.
pub(crate) async fn wait_for_views(nodes: &[&Node], what: &str, condition: impl Fn(&View) -> bool) {
    for node in nodes {
        node.wait_for_view(what, &condition).await;
    }
}

/// Waits until all nodes list each other as alive.
pub(crate) async fn wait_for_all_alive(nodes: &[&Node]) {
    wait_for_views(nodes, "all", |view| alive(view) == nodes.len()).await;
}

pub(crate) fn state_of(view: &View, name: &str) -> Option<State> {
    view.members.values().find(|member| member.name == name).map(|member| member.state)
}

pub(crate) fn offers(view: &View, service: &str) -> usize {
    view.services.get(&service.parse().unwrap()).map_or(0, |endpoints| endpoints.len())
}

pub(crate) fn refused(node: &Membership, source: &str, reason: &str) -> u64 {
    node.counts().refused.get(source).and_then(|reasons| reasons.get(reason)).copied().unwrap_or(0)
}

/// Binds the address of a killed node. A child process that another test is starting may still hold its socket.
pub(crate) async fn take_over(address: SocketAddr) -> tokio::net::UdpSocket {
    let mut socket = None;
    eventually("the address is free", || {
        socket = std::net::UdpSocket::bind(address).ok();
        socket.is_some()
    })
    .await;

    let socket = socket.unwrap();
    socket.set_nonblocking(true).unwrap();
    tokio::net::UdpSocket::from_std(socket).unwrap()
}
