//! Whole nodes in one process: each has a thread and a runtime of its own, an address of its own in 127/8, and what
//! `starling ca` would have given it.

use std::net::SocketAddr;
use std::path::Path;
use std::thread::JoinHandle;
use std::time::Duration;

use starling_gossip::{State, View};
use starling_launcher::{GOSSIP_PORT, Mesh, QUIC_PORT, loopback_address};
use starling_membership::{Backoff, Membership, MembershipConfig, MembershipError, Timings};
use starling_proto::mesh::v1::{self, control_request, control_response};
use starling_proto::{NodeAddress, Seed};
use starling_transport::{
    Alpn, Connection, Dialer, Identity, IdentityStore, Incoming, Limits, Listener, Tls, TransportMode,
};
use tokio::sync::oneshot;

/// Longer than anything here takes on a slow and busy machine.
pub(crate) const DEADLINE: Duration = Duration::from_mins(1);

/// An authority and the directories of its nodes.
pub(crate) struct Fleet {
    mesh: Mesh,
}

/// A running node.
pub(crate) struct Node {
    pub(crate) membership: Membership,
    pub(crate) address: NodeAddress,
    pub(crate) tls: Tls,
    /// The one thread of its mesh side.
    pub(crate) runtime: tokio::runtime::Handle,
    kill: oneshot::Sender<()>,
    thread: JoinHandle<()>,
}

/// An address that no other node of any test has: hosts differ, ports are the same.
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

    /// Running nodes of these names; the first one is the seed of the others.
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

    /// The files of a node; made when it is first named.
    pub(crate) fn identity(&self, name: &str) -> Identity {
        self.identity_in(name, name)
    }

    /// The same in a directory of this name: each one has keys of its own.
    pub(crate) fn identity_in(&self, dir: &str, name: &str) -> Identity {
        let out = self.path(dir);
        self.mesh.issue(name, &["*"], &out).unwrap();
        Identity::load(&out).unwrap()
    }

    pub(crate) fn config(&self, name: &str, address: NodeAddress, seeds: Vec<Seed>) -> MembershipConfig {
        config(self.identity(name), address, seeds, &self.path(&format!("{name}-data")))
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
        member_limit: MembershipConfig::MEMBER_LIMIT,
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
            // What runs ends where it stands, and tells nobody; a write to disk under way keeps the lock until it is done.
            runtime.shutdown_timeout(DEADLINE);
        });
        let (membership, runtime) = start.recv().unwrap()?;
        Ok(Self { membership, address, tls, runtime, kill, thread })
    }

    /// Ends the node as `kill -9` would.
    pub(crate) fn kill(self) {
        drop(self.membership);
        self.kill.send(()).ok();
        self.thread.join().unwrap();
    }

    pub(crate) async fn offer(&self, service: &str) {
        self.membership.register(record(service)).await.unwrap();
    }

    /// Waits until the node sees what is wanted.
    pub(crate) async fn sees(&self, what: &str, condition: impl Fn(&View) -> bool) {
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

/// What a node answers on such a connection.
pub(crate) async fn ask(tls: &Tls, to: &Node, kind: Option<control_request::Kind>) -> Option<control_response::Kind> {
    let (_dialer, connection) = dial(tls, to).await;
    let (mut send, mut recv) = connection.open().await.unwrap();
    send.send_head(&v1::ControlRequest { kind }).await.unwrap();
    send.finish().unwrap();
    recv.recv_head::<v1::ControlResponse>(1 << 20).await.unwrap().kind
}

pub(crate) fn record(service: &str) -> v1::ServiceRecord {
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

/// Waits until each of these sees what is wanted.
pub(crate) async fn see(nodes: &[&Node], what: &str, condition: impl Fn(&View) -> bool) {
    for node in nodes {
        node.sees(what, &condition).await;
    }
}

/// Waits until each of these sees all of them.
pub(crate) async fn meet(nodes: &[&Node]) {
    see(nodes, "all", |view| alive(view) == nodes.len()).await;
}

pub(crate) fn state_of(view: &View, name: &str) -> Option<State> {
    view.members.values().find(|member| member.name == name).map(|member| member.state)
}

pub(crate) fn offers(view: &View, service: &str) -> usize {
    view.services.get(&service.parse().unwrap()).map_or(0, |endpoints| endpoints.len())
}

/// Waits for something that no watch tells of.
pub(crate) async fn eventually(what: &str, condition: impl Fn() -> bool) {
    let check = async {
        let mut tick = tokio::time::interval(Duration::from_millis(10));
        while !condition() {
            tick.tick().await;
        }
    };
    assert!(tokio::time::timeout(DEADLINE, check).await.is_ok(), "not within {DEADLINE:?}: {what}");
}

pub(crate) fn refused(node: &Membership, place: &str, reason: &str) -> u64 {
    node.counts().refused.get(place).and_then(|reasons| reasons.get(reason)).copied().unwrap_or(0)
}

/// A socket on an address that a killed node leaves behind.
pub(crate) async fn take_over(address: SocketAddr) -> tokio::net::UdpSocket {
    tokio::net::UdpSocket::bind(address).await.unwrap()
}
