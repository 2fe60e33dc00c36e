//! Members behind NAT, such as pods that hosts outside their cluster cannot dial. Their gossip packets would arrive from
//! another address than the advertised one, and packets to them would not arrive at all. So both travel over the control
//! connection that such a member has opened.
//!
//! The side that sees the translated address offers a tunnel with an empty packet, and the other side responds with one.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;
use rand::seq::IteratorRandom;
use starling_connection::Connection;
use starling_gossip::Input;
use starling_proto::NodeId;
use starling_proto::mesh::v1::{self, control_push};

use crate::member_index::SharedMemberIndex;

/// Timeout for sending a packet through a tunnel. A later packet is of no use to gossip.
const SEND_TIMEOUT: Duration = Duration::from_secs(1);
/// Maximum size of a packet in bytes, as for the gossip socket.
const MAX_PACKET: usize = 2_048;

/// The tunnels of this node.
pub(crate) struct Tunnels {
    members: SharedMemberIndex,
    runtime: tokio::runtime::Handle,
    open: Mutex<BTreeMap<NodeId, Tunnel>>,
    /// Members that have not offered a tunnel: they are on the same side of the NAT.
    direct: Mutex<BTreeSet<NodeId>>,
}

struct Tunnel {
    connection: Connection,
    /// The peer is the side behind NAT.
    is_translated: bool,
    /// A request has failed since the last packet arrived. The peer may have restarted, so a dial is worth trying.
    has_failed: bool,
}

impl Tunnels {
    /// Call it on the runtime of the membership.
    pub(crate) fn new(members: &SharedMemberIndex) -> Self {
        Self {
            members: Arc::clone(members),
            runtime: tokio::runtime::Handle::current(),
            open: Mutex::default(),
            direct: Mutex::default(),
        }
    }

    /// The member at the other end, and whether it connects from another IP address than it advertises.
    fn member(&self, connection: &Connection) -> Option<(NodeId, bool)> {
        let members = self.members.load();
        let (node, address) = members.of_peer(connection.peer())?;
        Some((node, connection.remote_address().ip().to_canonical() != address.ip()))
    }

    /// Offers a tunnel if the peer connects from another IP address than it advertises. Call it for each request of a
    /// peer.
    pub(crate) fn offer_if_translated(&self, connection: &Connection) {
        if self.member(connection).is_some_and(|(_, is_translated)| is_translated) && !self.uses(connection) {
            self.push(connection, control_push::Kind::Gossip(Bytes::new()));
        }
    }

    /// Handles a packet that arrived on a connection, which makes that connection a tunnel.
    ///
    /// Returns the packet as if it came from the peer's gossip port, so that the engine checks it as usual. `None` for an
    /// offer, an oversized packet, or a peer that is not a member.
    pub(crate) fn on_packet(&self, connection: &Connection, bytes: Bytes) -> Option<Input> {
        let (node, is_translated) = self.member(connection)?;
        let is_new = !self.uses(connection);

        if connection.close_reason().is_none() {
            let tunnel = Tunnel { connection: connection.clone(), is_translated, has_failed: false };
            self.open.lock().insert(node, tunnel);
            self.direct.lock().remove(&node);
        }
        if is_new && bytes.is_empty() {
            self.push(connection, control_push::Kind::Gossip(Bytes::new()));
        }

        let from = self.members.load().gossip_address(node)?;
        (1..=MAX_PACKET).contains(&bytes.len()).then_some(Input::Datagram { from, bytes })
    }

    /// Sends a gossip packet. Returns false if its destination has no tunnel.
    pub(crate) fn send(&self, to: SocketAddr, bytes: &Bytes) -> bool {
        let open = self.open.lock();
        if open.is_empty() {
            return false;
        }

        let Some(node) = self.members.load().at_gossip_address(to) else { return false };
        let Some(tunnel) = open.get(&node) else { return false };
        self.push(&tunnel.connection, control_push::Kind::Gossip(bytes.clone()));
        true
    }

    /// Asks the member with this QUIC address to open a connection for requests. Returns false unless it is behind NAT.
    pub(crate) fn request_dial_back(&self, at: SocketAddr) -> bool {
        let open = self.open.lock();
        let members = self.members.load();
        let is_at = |tunnel: &&Tunnel| members.address_of(tunnel.connection.peer()) == Some(at);
        let Some(tunnel) = open.values().filter(|tunnel| tunnel.is_translated).find(is_at) else { return false };

        self.push(&tunnel.connection, control_push::Kind::DialBack(v1::DialBack {}));
        true
    }

    pub(crate) fn count(&self) -> usize {
        self.open.lock().len()
    }

    pub(crate) fn is_behind_nat(&self, node: NodeId) -> bool {
        self.open.lock().get(&node).is_some_and(|tunnel| tunnel.is_translated)
    }

    /// Whether a connection is a tunnel. It must stay open then: only one side can dial.
    pub(crate) fn uses(&self, connection: &Connection) -> bool {
        self.open.lock().values().any(|tunnel| tunnel.connection.id() == connection.id())
    }

    /// The tunnels that can carry requests, by the QUIC address of their member.
    pub(crate) fn usable(&self) -> BTreeMap<SocketAddr, Connection> {
        let members = self.members.load();
        let mut usable = BTreeMap::new();
        for Tunnel { connection, has_failed, .. } in self.open.lock().values() {
            if !has_failed
                && !connection.is_silent()
                && connection.close_reason().is_none()
                && let Some(at) = members.address_of(connection.peer())
            {
                usable.insert(at, connection.clone());
            }
        }
        usable
    }

    pub(crate) fn on_request_failed(&self, connection: &Connection) {
        for tunnel in self.open.lock().values_mut().filter(|tunnel| tunnel.connection.id() == connection.id()) {
            tunnel.has_failed = true;
        }
    }

    /// Returns the member if the connection was a tunnel that only this node can open again.
    pub(crate) fn on_closed(&self, connection: &Connection) -> Option<NodeId> {
        let mut open = self.open.lock();
        let (node, tunnel) = open.extract_if(.., |_, tunnel| tunnel.connection.id() == connection.id()).next()?;
        (!tunnel.is_translated).then_some(node)
    }

    /// If this node is behind NAT: the members that it has to join, because they cannot dial it. A random sample, so that
    /// unreachable ones do not keep the others waiting.
    pub(crate) fn members_to_join(&self, limit: usize) -> Vec<(NodeId, SocketAddr)> {
        let open = self.open.lock();
        let mut direct = self.direct.lock();
        let members = self.members.load();
        // This node is behind NAT only if it has a tunnel whose peer is not the translated side.
        if open.values().all(|tunnel| tunnel.is_translated) {
            return Vec::new();
        }
        direct.retain(|node| members.alive.binary_search_by_key(node, |(alive, _)| *alive).is_ok());
        let missing = members.alive.iter().filter(|(node, _)| !open.contains_key(node) && !direct.contains(node));
        missing.copied().sample(&mut rand::rng(), limit)
    }

    /// A member from [`Self::members_to_join`] was joined, so it counts as direct until it opens a tunnel.
    pub(crate) fn on_joined(&self, node: NodeId) {
        if !self.open.lock().contains_key(&node) {
            self.direct.lock().insert(node);
        }
    }

    fn push(&self, connection: &Connection, kind: control_push::Kind) {
        let connection = connection.clone();
        let send = async move {
            let mut stream = connection.open_uni().await.ok()?;
            stream.send_head(&v1::ControlPush { kind: Some(kind) }).await.ok()?;
            stream.finish().ok()
        };
        self.runtime.spawn(async move { tokio::time::timeout(SEND_TIMEOUT, send).await });
    }
}

#[cfg(test)]
mod tests {
    use std::net::{IpAddr, Ipv4Addr, UdpSocket};
    use std::path::Path;

    use starling_connection::{Incoming, Limits, Listener, Tls};
    use starling_identity::{Identity, IdentityStore, ca};
    use starling_proto::{NodeAddress, Seed, TransportMode};

    use super::*;
    use crate::{Membership, MembershipConfig, Timings};

    const HOST_IP: IpAddr = IpAddr::V4(Ipv4Addr::new(127, 0, 0, 2));
    /// The pod's connections come from this address.
    const NAT_IP: IpAddr = IpAddr::V4(Ipv4Addr::new(127, 0, 0, 3));
    /// The pod advertises this address, where nothing responds.
    const POD_IP: IpAddr = IpAddr::V4(Ipv4Addr::new(127, 0, 0, 4));

    fn config(dir: &Path, name: &str, advertise: NodeAddress) -> MembershipConfig {
        let request = ca::IssueRequest {
            dir: dir.join("ca"),
            name: name.to_owned(),
            services: Vec::new(),
            ttl: Duration::from_hours(1),
            out: dir.join(name),
            force: false,
        };
        ca::issue(&request).unwrap();
        let identity = Identity::load(&request.out).unwrap();

        MembershipConfig {
            tls: Tls::try_new(&identity).unwrap(),
            identity: IdentityStore::new(identity),
            advertise,
            bind: advertise.ip,
            seeds: Vec::new(),
            data_dir: request.out.join("data"),
            zone: String::new(),
            shards: 1,
            member_limit: starling_proto::MEMBER_LIMIT,
            carriers: TransportMode::Quic,
            timings: Timings::default(),
        }
    }

    /// Starts a member that accepts connections. Also returns its QUIC address.
    async fn start_host(dir: &Path, gossip_port: u16) -> (Membership, SocketAddr) {
        let mut config = config(dir, "host", NodeAddress { ip: HOST_IP, gossip_port, quic_port: 0 });
        let mut listener = Listener::bind(config.advertise.quic(), &config.tls, &Limits::default()).unwrap();
        let address = listener.local_addr();
        config.advertise.quic_port = address.port();

        let host = Membership::start(config).await.unwrap();
        let server = host.clone();
        tokio::spawn(async move {
            while let Some(Incoming::Control(connection)) = listener.accept().await {
                server.serve_control(connection);
            }
        });
        (host, address)
    }

    async fn wait_for_tunnel(tunnels: &Tunnels, at: SocketAddr) -> Connection {
        let opened = async {
            loop {
                match tunnels.usable().remove(&at) {
                    Some(connection) => return connection,
                    None => tokio::time::sleep(Duration::from_millis(10)).await,
                }
            }
        };
        tokio::time::timeout(Duration::from_mins(1), opened).await.expect("no tunnel")
    }

    #[tokio::test]
    async fn requests_return_to_a_failed_tunnel_after_its_next_packet() {
        let dir = tempfile::tempdir().unwrap();
        ca::init(&dir.path().join("ca"), &"demo.example".parse().unwrap()).unwrap();
        let black_holes = [(); 2].map(|()| UdpSocket::bind((POD_IP, 0)).unwrap());
        let [gossip_port, quic_port] = black_holes.each_ref().map(|socket| socket.local_addr().unwrap().port());
        let advertised = NodeAddress { ip: POD_IP, gossip_port, quic_port };

        let (host, seed) = start_host(dir.path(), gossip_port).await;
        let behind_nat =
            MembershipConfig { bind: NAT_IP, seeds: vec![Seed::Addr(seed)], ..config(dir.path(), "pod", advertised) };
        let pod = Membership::start(behind_nat).await.unwrap();
        let pool = &host.shared().pool;
        let tunnel = wait_for_tunnel(&pool.tunnels, advertised.quic()).await;

        // As after timeouts on all connections. No other task runs until the next request has chosen its connection, so
        // the pod cannot help by joining again.
        pool.forget(&pool.connection(advertised.quic(), crate::control_pool::DialPurpose::Gossip).await.unwrap());
        pool.forget(&tunnel);
        assert!(pool.addresses().is_empty());

        pool.tunnels.on_packet(&tunnel, Bytes::new());
        assert!(pool.addresses().contains(&advertised.quic()));
        host.shared().peers.probe(advertised.quic(), pod.id()).await.expect("the request uses the tunnel");
    }
}
