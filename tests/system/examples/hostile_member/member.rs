//! The well-behaved part of the attacker, which keeps it a member: the real gossip engine on its own socket.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::net::{IpAddr, SocketAddr};
use std::path::Path;
use std::time::{Duration, Instant};

use bytes::Bytes;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use starling_connection::{Alpn, Connection, Dialer, Limits, Tls};
use starling_gossip::{ConnectedPeer, Engine, Input, Keyring, Output, SigningKey, Timings, raw};
use starling_identity::Identity;
use starling_proto::mesh::v1::{self, control_request, control_response};
use starling_proto::{Generation, MemberIdentity, NodeId, clock};
use starling_testbed::bare_engine;
use tokio::net::UdpSocket;

use crate::GOSSIP_PORT;

const REQUEST_TIMEOUT: Duration = Duration::from_secs(2);
const MAX_RESPONSE_BYTES: usize = 8 << 20;
/// Received datagrams that are kept for replays.
const MAX_CAPTURED: usize = 500;

pub(crate) struct Member {
    pub(crate) engine: Engine,
    pub(crate) key: SigningKey,
    pub(crate) keyring: Keyring,
    pub(crate) rng: StdRng,
    pub(crate) captured: VecDeque<Bytes>,
    /// Nodes with which join states were exchanged.
    pub(crate) joined: BTreeSet<SocketAddr>,
    pub(crate) notices: u64,
    /// Datagrams for other members that arrived here, because an attack announced this address for them.
    pub(crate) misdirected: u64,
    counter: u64,
    socket: UdpSocket,
    dialer: Dialer,
    connections: BTreeMap<SocketAddr, Connection>,
}

impl Member {
    pub(crate) async fn start(directory: &Path, ip: IpAddr) -> anyhow::Result<Self> {
        let identity = Identity::load(directory)?;
        // Higher than the generation of the agent that ran here before.
        let generation = Generation(u32::try_from(clock::now_secs())? + 60);

        Ok(Self {
            engine: bare_engine(&identity, ip, generation, Timings::default())?,
            key: SigningKey::from_seed(**identity.gossip_seed())?,
            keyring: Keyring::try_new(identity.group_keys())?,
            rng: StdRng::seed_from_u64(7),
            captured: VecDeque::new(),
            joined: BTreeSet::new(),
            notices: 1 << 20,
            misdirected: 0,
            counter: 0,
            socket: UdpSocket::bind((ip, GOSSIP_PORT)).await?,
            dialer: Dialer::bind(ip, &Tls::try_new(&identity)?, &Limits::default())?,
            connections: BTreeMap::new(),
        })
    }

    pub(crate) fn at(&self, ip: IpAddr) -> Option<MemberIdentity> {
        self.others().into_iter().find(|other| other.address.ip == ip)
    }

    /// The current identities of all other members. Nodes ignore updates about older identities.
    pub(crate) fn others(&self) -> Vec<MemberIdentity> {
        let members = self.engine.join_state(None).members.into_iter();
        members.filter_map(|member| MemberIdentity::try_from(member.identity.as_ref()?).ok()).collect()
    }

    /// A valid, empty packet.
    pub(crate) fn packet(&mut self, to: NodeId) -> v1::Packet {
        self.counter += 1;
        let own = self.engine.identity();
        v1::Packet {
            version: 1,
            sender: own.node_id.to_bytes(),
            destination: to.to_bytes(),
            generation: own.generation.0,
            counter: self.counter,
            ..Default::default()
        }
    }

    pub(crate) fn seal(&mut self, packet: &v1::Packet) -> Option<Bytes> {
        raw::seal(packet, &self.key, &self.keyring, self.rng.random())
    }

    /// Returns the number of packets sent, 0 or 1.
    pub(crate) async fn send(&mut self, to: SocketAddr, packet: &v1::Packet) -> u64 {
        match self.seal(packet) {
            Some(bytes) => self.send_bytes(to, &bytes).await,
            None => 0,
        }
    }

    /// Waits for space in the socket buffer, so that no datagram is dropped locally.
    pub(crate) async fn send_bytes(&self, to: SocketAddr, bytes: &[u8]) -> u64 {
        u64::from(self.socket.send_to(bytes, to).await.is_ok())
    }

    /// Runs the gossip engine.
    pub(crate) async fn run_until(&mut self, end: Instant) {
        let mut buffer = [0; 2_048];
        loop {
            let due = self.engine.poll_timeout().unwrap_or(end).min(end);
            let received = tokio::select! {
                received = self.socket.recv_from(&mut buffer) => received.ok(),
                () = tokio::time::sleep_until(due.into()) => None,
            };
            let input = match received {
                Some((len, from)) => {
                    let bytes = Bytes::copy_from_slice(&buffer[..len]);
                    if self.captured.len() == MAX_CAPTURED {
                        self.captured.pop_front();
                    }
                    self.captured.push_back(bytes.clone());
                    self.misdirected += u64::from(self.is_for_another(&bytes));
                    Input::Datagram { from, bytes }
                }
                None => Input::Tick,
            };
            self.handle(input).await;
            if Instant::now() >= end {
                return;
            }
        }
    }

    fn is_for_another(&self, bytes: &[u8]) -> bool {
        let own = self.engine.identity().node_id.to_bytes();
        raw::open(bytes, &self.keyring).is_ok_and(|packet| packet.destination != own)
    }

    async fn handle(&mut self, input: Input) {
        for output in self.engine.handle(input, Instant::now()) {
            match output {
                Output::Send { to, bytes } => self.send_on(to, &bytes).await,
                Output::Dial { at, .. } if !self.joined.contains(&at) => Box::pin(self.join(at)).await,
                Output::Resolve { at, ids, .. } => {
                    let node_ids = ids.iter().map(NodeId::to_bytes).collect();
                    let response = self.request(at, control_request::Kind::Resolve(v1::Resolve { node_ids })).await;
                    if let Some((_, control_response::Kind::Resolved(resolved))) = response {
                        Box::pin(self.handle(Input::Resolved { members: resolved.members })).await;
                    }
                }
                _ => {}
            }
        }
    }

    /// Renumbers a packet of the engine, so that it shares one counter with the attacks.
    async fn send_on(&mut self, to: SocketAddr, bytes: &[u8]) {
        if let Ok(mut packet) = raw::open(bytes, &self.keyring) {
            self.counter += 1;
            packet.counter = self.counter;
            self.send(to, &packet).await;
        }
    }

    pub(crate) fn state(&self) -> v1::JoinState {
        v1::JoinState { counter_floor: self.counter, ..self.engine.join_state(None) }
    }

    pub(crate) async fn join(&mut self, at: SocketAddr) {
        let state = self.state();
        if let Some((peer, control_response::Kind::Join(state))) =
            self.request(at, control_request::Kind::Join(state)).await
        {
            self.joined.insert(at);
            self.handle(Input::Joined { peer, state }).await;
        }
    }

    async fn connection(&mut self, at: SocketAddr) -> Option<Connection> {
        if let Some(known) = self.connections.get(&at).filter(|known| known.close_reason().is_none()) {
            return Some(known.clone());
        }
        let made = self.dialer.connect(at, None, Alpn::Control, REQUEST_TIMEOUT).await.ok()?;
        self.connections.insert(at, made.clone());
        Some(made)
    }

    pub(crate) async fn request(
        &mut self,
        at: SocketAddr,
        kind: control_request::Kind,
    ) -> Option<(ConnectedPeer, control_response::Kind)> {
        let connection = self.connection(at).await?;
        let exchange = async {
            let (mut send, mut recv) = connection.open().await.ok()?;
            send.send_head(&v1::ControlRequest { kind: Some(kind) }).await.ok()?;
            send.finish().ok()?;
            recv.recv_head::<v1::ControlResponse>(MAX_RESPONSE_BYTES).await.ok()?.kind
        };
        let response = tokio::time::timeout(REQUEST_TIMEOUT, exchange).await.ok()??;
        let peer = connection.peer();
        let peer = ConnectedPeer { spiffe: peer.spiffe.clone(), key: peer.key, fingerprint: peer.fingerprint.0 };
        Some((peer, response))
    }

    /// Returns whether the message was sent.
    pub(crate) async fn push(&mut self, at: SocketAddr, chitchat: Vec<u8>) -> bool {
        let Some(connection) = self.connection(at).await else { return false };
        let pushing = async {
            let mut send = connection.open_uni().await.ok()?;
            let kind = v1::control_push::Kind::Chitchat(chitchat.into());
            send.send_head(&v1::ControlPush { kind: Some(kind) }).await.ok()?;
            send.finish().ok()
        };
        tokio::time::timeout(REQUEST_TIMEOUT, pushing).await.is_ok_and(|sent| sent.is_some())
    }
}
