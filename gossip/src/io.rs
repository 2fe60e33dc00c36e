//! Inputs and outputs of the engine: all that a driver has to feed and to carry out.

use std::net::SocketAddr;
use std::sync::Arc;

use bytes::Bytes;
use starling_proto::mesh::v1;
use starling_proto::{NodeId, ServiceName, SpiffeId};

use crate::{BreakerEvent, ConnectedPeer, Event, Refusal, Snapshot, View};

/// Input of [`Engine::handle`](crate::Engine::handle).
#[derive(Debug, Clone)]
#[allow(clippy::large_enum_variant, reason = "it is handed over once and never kept")]
#[allow(missing_docs, reason = "fields are documented where their names do not say enough")]
pub enum Input {
    /// The health of a local service instance changed. It is broadcast and written into the instance's record.
    Health {
        /// A registered service.
        service: ServiceName,
        instance: u32,
        healthy: bool,
    },
    /// A circuit breaker of this node opened. Broadcast at most once in ten seconds per endpoint.
    BreakerTripped(BreakerEvent),
    /// An operator removes a member that is down. Ignored if it is up.
    ForceLeave {
        node: NodeId,
        /// Do not even list it as left.
        prune: bool,
        /// For the logs of all members.
        reason: String,
    },
    /// Send a member an empty packet, so that it can tell whether it receives datagrams of this node.
    SendHeartbeat { node: NodeId },
    /// The time of [`Engine::poll_timeout`](crate::Engine::poll_timeout) has come.
    Tick,
    /// A datagram arrived on the gossip port.
    Datagram { from: SocketAddr, bytes: Bytes },
    /// The state of a peer arrived over mutual TLS. Unless the outputs contain
    /// [`Output::Refused`](crate::Output::Refused), the driver responds with
    /// [`Engine::join_state`](crate::Engine::join_state) after this input.
    Joined {
        /// By its TLS certificate.
        peer: ConnectedPeer,
        state: v1::JoinState,
    },
    /// Response to an [`Output::Resolve`](crate::Output::Resolve).
    Resolved { members: Vec<v1::MemberState> },
    /// The first live QUIC connection to a node was made, or the last one is gone.
    Link { node: NodeId, up: bool },
    /// Result of an [`Output::Ping`](crate::Output::Ping); `None` if it failed or timed out. The connection's
    /// certificate proves that `node` responded.
    Pong { node: NodeId, pong: Option<v1::Pong> },
    /// A member pings this node over mutual TLS. The driver responds with [`Engine::pong`](crate::Engine::pong) after
    /// this input.
    Pinged { from: NodeId, ping: v1::Ping },
    /// Group keys arrived: from a member over mutual TLS, or (`None`) from this node's operator.
    Keys { from: Option<NodeId>, state: v1::KeyringState },
    /// The signed documents of this node changed.
    Documents {
        /// Their hash, which members compare with theirs.
        hash: u64,
        /// Owners of the mesh with their terms, who may change the group keys.
        owners: Vec<(u64, [u8; 32])>,
    },
    /// The verifier accepts other certificates than before: an authority was added or removed, or a key revoked.
    TrustChanged {
        /// Members and reported nodes whose credentials are verified again.
        members: Vec<NodeId>,
    },
    /// The load of this node.
    Load(v1::LoadSummary),
    /// This node's certificate was renewed: the new encoded credential, with the same key and name.
    Credential(Bytes),
    /// Unix seconds. Needed every few seconds for the expiry of certificates.
    WallClock(u64),
    /// Registers a catalog record of this node, which is encoded in `body`.
    Register { key: String, body: Bytes },
    /// Withdraws a catalog record of this node.
    Withdraw { key: String },
    /// A catalog record arrived by chitchat: an encoded `mesh.v1.SignedValue`.
    Value { owner: NodeId, key: String, value: Bytes },
    /// This node leaves gracefully. The reason is for the logs of all members.
    Leave { reason: String },
}

/// An action for the driver. `at` is the QUIC address of a node.
#[derive(Debug, Clone)]
#[allow(missing_docs, reason = "fields are documented where their names do not say enough")]
pub enum Output {
    /// Send a datagram from the gossip port.
    Send { to: SocketAddr, bytes: Bytes },
    /// Request credentials of reported nodes. Feed the response as [`Input::Resolved`](crate::Input::Resolved).
    Resolve { ask: NodeId, at: SocketAddr, ids: Vec<NodeId> },
    /// Pull catalog records of `owner` from another member, all of them if `keys` is empty. Feed each as
    /// [`Input::Value`](crate::Input::Value). Failures are not reported.
    Pull { ask: NodeId, at: SocketAddr, owner: NodeId, keys: Vec<String> },
    /// Exchange join states over QUIC. `node` is the expected one, if known. Feed the peer's state as
    /// [`Input::Joined`](crate::Input::Joined). Failures are not reported: the engine dials again.
    Dial { node: Option<NodeId>, at: SocketAddr },
    /// Ping a member over QUIC: its gossip port may be blocked. Feed the result as [`Input::Pong`](crate::Input::Pong),
    /// once for each ping.
    Ping { node: NodeId, at: SocketAddr, ping: v1::Ping },
    /// Send [`Engine::keyring_state`](crate::Engine::keyring_state) to a member over QUIC, and feed its response as
    /// [`Input::Keys`](crate::Input::Keys). Failures are not reported.
    ExchangeKeys { node: NodeId, at: SocketAddr },
    /// Exchange signed documents with a member over QUIC, and report a change as
    /// [`Input::Documents`](crate::Input::Documents). Failures are not reported.
    ExchangeDocuments { node: NodeId, at: SocketAddr },
    /// The group keys changed. Persist them, readable by this node's user only.
    Keys(v1::KeyringState),
    /// The join of the peer with this name in its TLS certificate was refused: respond with this error.
    Refused { peer: SpiffeId, refusal: Refusal },
    /// Set a value of this node in chitchat: an encoded `mesh.v1.SignedValue`.
    Value { key: String, value: Bytes },
    /// A circuit breaker of another node opened.
    BreakerTripped { by: NodeId, event: BreakerEvent },
    /// A new view. At most one per call.
    View(Arc<View>),
    /// Log and count this.
    Event(Event),
    /// Persist this, outside of the hot path.
    Persist(Snapshot),
}
