use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::time::Instant;

use bytes::Bytes;
use starling_gossip::{ConnectedPeer, Engine, HeldKey, Input, SeedOutcome};
use starling_proto::mesh::v1;
use starling_proto::{MemberIdentity, NodeId, Seed, ServiceName};
use tokio::sync::{mpsc, oneshot};
use tokio_util::sync::CancellationToken;

use crate::error::{ChangeKeysError, MembershipError};
use crate::replication::InboundMessage;
use crate::status::Status;

/// This node's state if the peer requested it, or the error for the peer.
pub(crate) type JoinReply = Result<Option<Box<v1::JoinState>>, v1::ControlError>;

/// What this node knows about some members and itself, for the connectivity check.
pub(crate) struct Observations {
    /// Time of the last gossip datagram of each member, in the order of the request.
    pub(crate) last: Vec<Option<Instant>>,
    /// Source of each member's recent datagrams if it is not its address, in the order of the request.
    pub(crate) wrong_sources: Vec<Option<std::net::SocketAddr>>,
    /// Members that announced that they stop.
    pub(crate) stopping: BTreeSet<NodeId>,
    /// This node's group keys, the one in use first.
    pub(crate) keys: Vec<HeldKey>,
    pub(crate) own: MemberIdentity,
}

/// A request to the driver task.
pub(crate) enum Command {
    /// An input for the engine that changes nothing else.
    Input(Box<Input>),
    Read(Box<dyn FnOnce(&Engine) + Send>),
    Register(v1::ServiceRecord),
    Withdraw {
        service: ServiceName,
        instance: u32,
    },
    GoAway {
        reason: String,
        done: oneshot::Sender<()>,
    },
    Leave {
        reason: String,
        done: oneshot::Sender<()>,
    },
    /// A member announced that it stops.
    PeerStopping {
        node: NodeId,
    },
    /// A member that announced its stop has not returned.
    PeerStopped {
        node: NodeId,
    },
    Status {
        reply: oneshot::Sender<Status>,
    },
    /// The state of a peer was received. `wants_state`: the peer requests this node's state.
    PeerState {
        peer: ConnectedPeer,
        state: Box<v1::JoinState>,
        wants_state: bool,
        reply: oneshot::Sender<JoinReply>,
    },
    JoinFinished {
        at: SocketAddr,
    },
    SeedFinished {
        seed: Seed,
        outcome: SeedOutcome,
    },
    Pulled {
        owner: NodeId,
        values: Vec<v1::SignedValue>,
    },
    /// A peer checks whether this node is alive.
    Ping {
        from: Option<NodeId>,
        ping: v1::Ping,
        reply: oneshot::Sender<v1::Pong>,
    },
    /// Returns what this node knows about members, for the connectivity check.
    Observations {
        nodes: Vec<NodeId>,
        reply: oneshot::Sender<Observations>,
    },
    /// The encoded credential of the renewed certificate.
    SetCredential(Bytes),
    SetSeeds(Vec<Seed>),
    SetHealth {
        service: ServiceName,
        instance: u32,
        healthy: bool,
    },
    /// Group keys of a peer; `from`: the member that it is. `reply`: the peer requests this node's keys.
    ExchangeKeys {
        from: Option<NodeId>,
        state: v1::KeyringState,
        reply: Option<oneshot::Sender<v1::KeyringState>>,
    },
    /// Group keys signed by an administrator.
    ChangeKeys {
        state: v1::KeyringState,
        reply: oneshot::Sender<Result<(), ChangeKeysError>>,
    },
    Chitchat(InboundMessage),
    /// The signed documents changed, and with them maybe the authorities.
    DocumentsChanged {
        hash: u64,
        /// Owners of the mesh with their terms.
        owners: Vec<(u64, [u8; 32])>,
        /// An authority was added or removed, or a key revoked.
        changes_trust: bool,
    },
}

/// Sends commands to the driver.
#[derive(Clone)]
pub(crate) struct Commands {
    pub(crate) queue: mpsc::Sender<Command>,
    pub(crate) stop: CancellationToken,
}

/// The driver has ended.
#[derive(Debug)]
pub(crate) struct Ended;

impl From<Ended> for MembershipError {
    fn from(Ended: Ended) -> Self {
        Self::Stopped
    }
}

impl Commands {
    pub(crate) async fn send(&self, command: Command) -> Result<(), Ended> {
        self.queue.send(command).await.map_err(|_| Ended)
    }

    /// Sends a command and waits for the response. Also ends when the driver ends: a command that is sent at that
    /// moment is neither handled nor dropped.
    pub(crate) async fn ask<T>(&self, command: impl FnOnce(oneshot::Sender<T>) -> Command) -> Result<T, Ended> {
        let (reply, response) = oneshot::channel();
        self.send(command(reply)).await?;
        tokio::select! {
            biased;
            response = response => response.map_err(|_| Ended),
            () = self.stop.cancelled() => Err(Ended),
        }
    }

    /// Reads from the engine.
    pub(crate) async fn read<T: Send + 'static>(
        &self,
        read: impl FnOnce(&Engine) -> T + Send + 'static,
    ) -> Result<T, Ended> {
        self.ask(|reply| Command::Read(Box::new(move |engine| drop(reply.send(read(engine)))))).await
    }

    /// Passes an input to the engine. Returns when it is processed.
    pub(crate) async fn apply(&self, input: Input) -> Result<(), Ended> {
        self.send(Command::Input(input.into())).await?;
        self.read(|_| ()).await
    }
}
