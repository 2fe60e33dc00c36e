//! Simulated members on loopback, each with a certificate, a gossip engine and its own sockets.
//!
//! They know only the real agents, and send them as many packets as the members of a whole mesh would. Each responds to pulls
//! and lookups for all, and to every request with status 200. Anti-entropy treats them as one catalog.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{Ipv4Addr, SocketAddr};
use std::ops::RangeFrom;
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use parking_lot::Mutex;
use prost::Message;
use starling_connection::{Connection, Incoming, Limits, Listener, RecvHalf, SendHalf, Tls};
use starling_documents::CERTIFICATES_PATH;
use starling_gossip::catalog::Key;
use starling_gossip::{ConnectedPeer, Engine, Input, Output, Timings};
use starling_identity::{Identity, PeerIdentity};
use starling_launcher::{GOSSIP_PORT, QUIC_PORT};
use starling_proto::mesh::v1::{self, control_push, control_request, control_response};
use starling_proto::{Generation, NodeId, POD_LABEL, ServiceName, VERSION_LABEL, clock};
use tokio::net::UdpSocket;
use tokio::runtime::Handle;

use super::anti_entropy;
use super::authority::Authority;
use crate::bare_engine;

const MAX_MESSAGE: usize = 8 << 20;
/// Bytes of records and of credentials in a join state.
const MAX_STATE_RECORDS: usize = 160 << 10;
const MAX_STATE_CREDENTIALS: usize = 1 << 20;
/// Nodes in the response to a lookup.
const MAX_RESOLVED: usize = 512;
/// Instance numbers of the pods that were replaced before the start.
const EARLIER_INSTANCES: RangeFrom<u32> = 60_000..;
/// The first request to each instance of these services is timed.
pub(super) const TRACKED_PREFIX: &str = "tracked-";
/// Timers are checked this often.
const TICK_INTERVAL: Duration = Duration::from_secs(1);

/// What one member is and offers.
pub(super) struct PeerPlan {
    pub(super) identity: Identity,
    pub(super) ip: Ipv4Addr,
    pub(super) records: Vec<v1::ServiceRecord>,
    /// Number of records that it has withdrawn.
    pub(super) withdrawn: usize,
}

/// All simulated members.
pub(super) struct Peers {
    pub(super) members: BTreeMap<NodeId, Peer>,
    authority: Authority,
    usage: Mutex<Usage>,
    /// The members that have accepted a connection for requests.
    connected: Mutex<BTreeSet<NodeId>>,
    /// When each instance of a tracked service got its first request.
    first_requests: Mutex<BTreeMap<u32, Instant>>,
    runtime: Handle,
}

#[derive(Default)]
struct Usage {
    /// Bytes of certificate histories.
    downloaded: usize,
    connections: usize,
    most_connections: usize,
}

pub(super) struct Peer {
    pub(super) engine: Mutex<Engine>,
    pub(super) tls: Tls,
    socket: UdpSocket,
}

impl Peers {
    /// Runs the members on the current runtime.
    pub(super) async fn start(plans: Vec<PeerPlan>) -> anyhow::Result<Arc<Self>> {
        let timings = timings(plans.len().try_into()?);
        let generation = Generation(clock::now_secs().try_into()?);

        let authority = Authority::new(&plans.iter().map(|plan| &plan.identity).collect::<Vec<_>>());
        let mut members = BTreeMap::new();
        let mut listeners = Vec::new();
        for PeerPlan { identity, ip, records, withdrawn } in plans {
            let mut engine = bare_engine(&identity, ip.into(), generation, timings.clone())?;
            let earlier = records.iter().cycle().zip(EARLIER_INSTANCES).take(withdrawn);
            let earlier = earlier.map(|(record, instance)| v1::ServiceRecord { instance, ..record.clone() });
            let history = earlier.flat_map(|record| [registration(&record), withdrawal(&record)]);
            engine.handle_all(history.chain(records.iter().map(registration)), Instant::now());
            engine.handle(Input::Documents { hash: authority.hash(), owners: Vec::new() }, Instant::now());

            let socket = UdpSocket::bind((ip, GOSSIP_PORT)).await?;
            let tls = Tls::try_new(&identity)?;
            let listener = Listener::bind((ip, QUIC_PORT).into(), &tls, &Limits::default())?;

            members.insert(identity.node_id(), Peer { engine: engine.into(), tls, socket });
            listeners.push((identity.node_id(), listener));
        }

        let peers = Arc::new(Self {
            members,
            authority,
            usage: Mutex::default(),
            connected: Mutex::default(),
            first_requests: Mutex::default(),
            runtime: Handle::current(),
        });
        for (node, listener) in listeners {
            tokio::spawn(Arc::clone(&peers).gossip(node));
            tokio::spawn(Arc::clone(&peers).accept(node, listener));
        }
        Ok(peers)
    }

    /// The number of members that agents have connected to for requests.
    pub(super) fn connected(&self) -> usize {
        self.connected.lock().len()
    }

    /// The bytes of certificate histories that were sent since the last call, and the most control connections in that time.
    pub(super) fn take_usage(&self) -> (usize, usize) {
        let mut usage = self.usage.lock();
        let open = usage.connections;
        (std::mem::take(&mut usage.downloaded), std::mem::replace(&mut usage.most_connections, open))
    }

    /// Sends all changes from now on to the agent at this address, until it stops.
    pub(super) fn push_changes_to(self: &Arc<Self>, agent: SocketAddr) {
        self.runtime.spawn(anti_entropy::push_changes(Arc::clone(self), anti_entropy::digest(self), agent));
    }

    pub(super) fn register(&self, node: NodeId, record: &v1::ServiceRecord) {
        self.members[&node].handle(registration(record));
    }

    pub(super) fn withdraw(&self, node: NodeId, record: &v1::ServiceRecord) {
        self.members[&node].handle(withdrawal(record));
    }

    /// When an instance of a tracked service got its first request.
    pub(super) fn first_request(&self, instance: u32) -> Option<Instant> {
        self.first_requests.lock().get(&instance).copied()
    }

    async fn gossip(self: Arc<Self>, node: NodeId) {
        let peer = &self.members[&node];
        let mut ticks = tokio::time::interval(TICK_INTERVAL);
        let mut buffer = vec![0; 2_048];
        loop {
            tokio::select! {
                Ok((len, from)) = peer.socket.recv_from(&mut buffer) => {
                    peer.handle(Input::Datagram { from, bytes: Bytes::copy_from_slice(&buffer[..len]) });
                }
                _ = ticks.tick() => {}
            }

            if peer.engine.lock().poll_timeout().is_some_and(|due| due <= Instant::now()) {
                peer.handle(Input::Tick);
            }
        }
    }

    async fn accept(self: Arc<Self>, node: NodeId, mut listener: Listener) {
        while let Some(incoming) = listener.accept().await {
            match incoming {
                Incoming::Control(connection) => drop(tokio::spawn(Arc::clone(&self).serve_control(node, connection))),
                Incoming::Data(connection) => {
                    self.connected.lock().insert(node);
                    tokio::spawn(Arc::clone(&self).serve_requests(connection));
                }
                Incoming::Enroll(_) => {}
            }
        }
    }

    pub(super) async fn serve_control(self: Arc<Self>, node: NodeId, connection: Connection) {
        {
            let mut usage = self.usage.lock();
            usage.connections += 1;
            usage.most_connections = usage.most_connections.max(usage.connections);
        }

        loop {
            tokio::select! {
                Some((mut send, mut recv)) = connection.accept() => {
                    let Ok(request) = recv.recv_head::<v1::ControlRequest>(MAX_MESSAGE).await else { continue };
                    let kind = Some(self.respond(node, connection.peer(), request));
                    if send.send_head(&v1::ControlResponse { kind }).await.is_ok() {
                        let _ = send.finish();
                    }
                }
                Some(mut recv) = connection.accept_uni() => {
                    let push = recv.recv_head::<v1::ControlPush>(MAX_MESSAGE).await;
                    if let Ok(v1::ControlPush { kind: Some(control_push::Kind::Chitchat(message)) }) = push {
                        let _ = anti_entropy::respond(&self, &connection, &message).await;
                    }
                }
                else => break,
            }
        }
        self.usage.lock().connections -= 1;
    }

    async fn serve_requests(self: Arc<Self>, connection: Connection) {
        while let Some((send, recv)) = connection.accept().await {
            tokio::spawn(Arc::clone(&self).respond_with_ok(send, recv));
        }
    }

    async fn respond_with_ok(self: Arc<Self>, mut send: SendHalf, mut recv: RecvHalf) -> anyhow::Result<()> {
        let header = recv.recv_head::<v1::StreamHeader>(MAX_MESSAGE).await?;
        if header.destination.contains(TRACKED_PREFIX) {
            self.first_requests.lock().entry(header.instance).or_insert_with(Instant::now);
        }

        let head = v1::ResponseHead { status: 200, no_body: true, has_content_length: true, ..Default::default() };
        send.send_head(&head).await?;
        Ok(send.finish()?)
    }

    fn respond(&self, node: NodeId, from: &PeerIdentity, request: v1::ControlRequest) -> control_response::Kind {
        let this = &self.members[&node];
        match request.kind {
            Some(control_request::Kind::Join(state)) => {
                let peer = ConnectedPeer { spiffe: from.spiffe.clone(), key: from.key, fingerprint: [0; 32] };
                let state = v1::JoinState { members: Vec::new(), records: Vec::new(), left_out: Vec::new(), ..state };
                let is_partial = state.is_partial;
                this.handle(Input::Joined { peer, state });
                control_response::Kind::Join(self.join_state(node, from.key, is_partial))
            }
            Some(control_request::Kind::Resolve(resolve)) => {
                let ids = resolve.node_ids.iter().take(MAX_RESOLVED).filter_map(|id| NodeId::try_from(&id[..]).ok());
                let members =
                    ids.flat_map(|id| self.members.get(&id).unwrap_or(this).engine.lock().resolve(&[id]).members);
                control_response::Kind::Resolved(v1::Resolved { members: members.collect() })
            }
            Some(control_request::Kind::Documents(request)) => {
                let response = self.authority.exchange(request);
                this.handle(Input::Documents { hash: self.authority.hash(), owners: Vec::new() });
                control_response::Kind::Documents(response)
            }
            // An empty report.
            Some(control_request::Kind::History(_)) => control_response::Kind::History(Bytes::new()),
            Some(control_request::Kind::RemoteRead(read)) if read.nonce.is_empty() => {
                control_response::Kind::Remote(v1::RemoteResponse { nonce: vec![1; 32].into(), ..Default::default() })
            }
            Some(control_request::Kind::RemoteRead(read)) if read.path == CERTIFICATES_PATH => {
                let body = self.authority.history.clone();
                self.usage.lock().downloaded += body.len();
                control_response::Kind::Remote(v1::RemoteResponse { status: 200, body, ..Default::default() })
            }
            Some(control_request::Kind::Pull(pull)) => {
                let owner = NodeId::try_from(&pull.owner[..]).ok().and_then(|id| self.members.get_key_value(&id));
                let values = owner.map(|(id, peer)| peer.engine.lock().records_of(*id));
                control_response::Kind::Pulled(v1::Pulled { values: values.unwrap_or_default() })
            }
            Some(control_request::Kind::Ping(_)) => control_response::Kind::Pong(this.engine.lock().pong(from.key)),
            _ => {
                let code = "unknown-request".to_owned();
                control_response::Kind::Error(v1::ControlError { code, detail: "this member is simulated".to_owned() })
            }
        }
    }

    /// The state that a member would have if it knew all others.
    fn join_state(&self, node: NodeId, receiver: Option<NodeId>, is_partial: bool) -> v1::JoinState {
        let mut state = self.members[&node].engine.lock().state_for(receiver, is_partial);
        let mut room = MAX_STATE_RECORDS;
        let mut credential_room = MAX_STATE_CREDENTIALS;

        for (id, peer) in self.members.iter().filter(|(id, _)| **id != node && !is_partial) {
            let engine = peer.engine.lock();
            for mut member in engine.resolve(&[*id]).members {
                match credential_room.checked_sub(member.credential.len()) {
                    Some(rest) => credential_room = rest,
                    None => member.credential.clear(),
                }
                state.members.push(member);
            }

            if let Some(rest) = room.checked_sub(engine.catalog().sizes().1) {
                room = rest;
                state.records.extend(engine.records_of(*id));
            } else {
                state.left_out.push(id.to_bytes());
            }
        }
        v1::JoinState { clock: clock::now_millis(), ..state }
    }
}

impl Peer {
    fn handle(&self, input: Input) {
        for output in self.engine.lock().handle(input, Instant::now()) {
            if let Output::Send { to, bytes } = output {
                self.send(to, &bytes);
            }
        }
    }

    fn send(&self, to: SocketAddr, bytes: &[u8]) {
        // Gossip tolerates loss.
        let _ = self.socket.try_send_to(bytes, to);
    }
}

/// The record of a pod, as a node agent writes it.
pub(super) fn pod(service: usize, ip: Ipv4Addr, ports: u8) -> v1::ServiceRecord {
    let service = format!("storefront-{service:05}");
    let name = format!("{service}-7d9f8b6c5d-{:05x}", u32::from(ip) & 0xf_ffff);
    let target = |port| Some(SocketAddr::from((ip, port)).into());

    let further = [("grpc", 9_090), ("metrics", 9_091)].map(|(name, port)| v1::PortRecord {
        name: name.to_owned(),
        port: port.into(),
        protocol: v1::Protocol::Http.into(),
        target: target(port),
        healthy: true,
        ..Default::default()
    });
    v1::ServiceRecord {
        service: format!("ns/default/svc/{service}"),
        port: 80,
        port_name: "http".to_owned(),
        protocol: v1::Protocol::Http.into(),
        target: target(8_080),
        labels: [(POD_LABEL.to_owned(), name), (VERSION_LABEL.to_owned(), "1.4.2".to_owned())].into(),
        zone: "eu-central-1a".to_owned(),
        healthy: true,
        ports: further.into_iter().take(usize::from(ports) - 1).collect(),
        pod: Some(v1::PodRecord { cluster: 1, ip: ip.into(), ..Default::default() }),
        ..Default::default()
    }
}

fn key(record: &v1::ServiceRecord) -> String {
    Key::service(&ServiceName::from_path(&record.service).expect("the name is valid"), record.instance).to_string()
}

fn registration(record: &v1::ServiceRecord) -> Input {
    Input::Register { key: key(record), body: record.encode_to_vec().into() }
}

fn withdrawal(record: &v1::ServiceRecord) -> Input {
    Input::Withdraw { key: key(record) }
}

/// A member would spread its packets over all others.
fn timings(members: u32) -> Timings {
    let usual = Timings::default();
    Timings {
        probe_period: usual.probe_period * members,
        gossip_period: usual.gossip_period * members * members,
        announce_period: usual.announce_period * members,
        transmissions: 1,
        ..usual
    }
}
