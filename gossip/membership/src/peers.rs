//! The requests and one-way messages that this node sends on control connections.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::FutureExt;
use starling_connection::{Connection, StreamError};
use starling_identity::PeerIdentity;
use starling_proto::NodeId;
use starling_proto::mesh::v1::{self, control_request, control_response};
use tokio::runtime::Handle;

use crate::command::{Command, Commands};
use crate::control_pool::{ControlPool, DialPurpose};
use crate::control_protocol::{MAX_RESPONSE, RESPONSE_TIMEOUT, RequestError, TRANSFER_TIMEOUT};
use crate::member_index::SharedMemberIndex;
use crate::remote_read::RemoteReadError;

/// A connection counts as new for this time, and a join or full pull on it may wait for a silent peer. The silence of an
/// older connection may mean that its peer has restarted.
const NEW_CONNECTION_AGE: Duration = Duration::from_secs(20);
/// Timeout of a one-way message.
const PUSH_TIMEOUT: Duration = Duration::from_secs(2);

/// The client of the control protocol.
pub(crate) struct Peers {
    pool: Arc<ControlPool>,
    member_index: SharedMemberIndex,
    commands: Commands,
    runtime: Handle,
}

impl Peers {
    pub(crate) fn new(pool: &Arc<ControlPool>, member_index: &SharedMemberIndex, commands: &Commands) -> Arc<Self> {
        Arc::new(Self {
            pool: Arc::clone(pool),
            member_index: Arc::clone(member_index),
            commands: commands.clone(),
            runtime: Handle::current(),
        })
    }

    /// Informs all connected peers that this node drains, without waiting for them.
    pub(crate) fn go_away(self: &Arc<Self>, reason: &str) {
        for at in self.pool.addresses() {
            let kind = v1::control_push::Kind::GoAway(v1::GoAway { reason: reason.to_owned() });
            self.spawn(|peers| async move { peers.push(at, &v1::ControlPush { kind: Some(kind) }).await });
        }
    }

    /// Runs a task with this client on the membership's runtime, also from other threads.
    pub(crate) fn spawn<F>(self: &Arc<Self>, task: impl FnOnce(Arc<Self>) -> F)
    where
        F: Future<Output: Send> + Send + 'static,
    {
        self.runtime.spawn(task(Arc::clone(self)).boxed());
    }

    /// Sends a result to the driver.
    pub(crate) async fn report(&self, command: Command) {
        // An error means that the driver has ended, and nobody needs the result.
        self.commands.send(command).await.ok();
    }

    /// Pings a member. Fails if the certificate of the connection belongs to another node.
    pub(crate) async fn ping(&self, at: SocketAddr, node: NodeId, ping: v1::Ping) -> Result<v1::Pong, RequestError> {
        match self.request(at, control_request::Kind::Ping(ping)).await? {
            (peer, control_response::Kind::Pong(pong)) if self.member_id(&peer) == Some(node) => Ok(pong),
            _ => Err(RequestError::UnexpectedResponse),
        }
    }

    /// Requests the credentials of nodes.
    pub(crate) async fn resolve(&self, at: SocketAddr, ids: &[NodeId]) -> Result<Vec<v1::MemberState>, RequestError> {
        let node_ids = ids.iter().map(NodeId::to_bytes).collect();
        match self.request(at, control_request::Kind::Resolve(v1::Resolve { node_ids })).await?.1 {
            control_response::Kind::Resolved(resolved) => Ok(resolved.members),
            _ => Err(RequestError::UnexpectedResponse),
        }
    }

    /// Requests values of a node from the node at a QUIC address: those with the given keys, or all.
    pub(crate) async fn pull(&self, at: SocketAddr, owner: NodeId) -> Result<Vec<v1::SignedValue>, RequestError> {
        let pull = v1::Pull { owner: owner.to_bytes() };
        match self.request(at, control_request::Kind::Pull(pull)).await?.1 {
            control_response::Kind::Pulled(pulled) => Ok(pulled.values),
            _ => Err(RequestError::UnexpectedResponse),
        }
    }

    /// Pings a member for the connectivity check.
    pub(crate) async fn probe(&self, at: SocketAddr, node: NodeId) -> Result<v1::Pong, RequestError> {
        let ping = v1::Ping { target: node.to_bytes(), nudge: true, ..v1::Ping::default() };
        match self.request(at, control_request::Kind::Ping(ping)).await?.1 {
            control_response::Kind::Pong(pong) => Ok(pong),
            _ => Err(RequestError::UnexpectedResponse),
        }
    }

    /// Exchanges group keys with a member. Returns its id and keys.
    pub(crate) async fn exchange_keys(
        &self,
        at: SocketAddr,
        state: v1::KeyringState,
    ) -> Result<(Option<NodeId>, v1::KeyringState), RequestError> {
        match self.request(at, control_request::Kind::Keyring(state)).await? {
            (peer, control_response::Kind::Keyring(state)) => Ok((self.member_id(&peer), state)),
            _ => Err(RequestError::UnexpectedResponse),
        }
    }

    /// Sends a request to the node at a QUIC address. Returns the identity in that node's certificate, and the response.
    pub(crate) async fn request(
        &self,
        at: SocketAddr,
        kind: control_request::Kind,
    ) -> Result<(Arc<PeerIdentity>, control_response::Kind), RequestError> {
        let purpose = match &kind {
            control_request::Kind::RemoteRead(_) | control_request::Kind::History(_) => DialPurpose::Read,
            control_request::Kind::Documents(_) | control_request::Kind::Keyring(_) => DialPurpose::Exchange,
            control_request::Kind::Ping(ping) if ping.suspected => DialPurpose::Suspect,
            _ => DialPurpose::Gossip,
        };

        let request = v1::ControlRequest { kind: Some(kind) };
        let connection = self.pool.connection(at, purpose).await?;
        match self.request_on(&connection, &request).await {
            Ok(response) => Ok((Arc::clone(connection.peer()), response)),
            // The peer may have restarted since the connection was last used, so retry once. All requests are idempotent.
            Err(
                RequestError::Silent
                | RequestError::CloseReason(_)
                | RequestError::Stream(StreamError::ConnectionLost(_)),
            ) => {
                let connection = self.pool.connection(at, purpose).await?;
                let response = self.request_on(&connection, &request).await?;
                Ok((Arc::clone(connection.peer()), response))
            }
            Err(error) => Err(error),
        }
    }

    /// Sends a request on a connection.
    async fn request_on(
        &self,
        connection: &Connection,
        request: &v1::ControlRequest,
    ) -> Result<control_response::Kind, RequestError> {
        let exchange = async {
            let (mut send, mut recv) = connection.open().await?;
            send.send_head(request).await?;
            send.finish()?;
            let response: v1::ControlResponse = recv.recv_head(MAX_RESPONSE).await?;
            match response.kind {
                Some(control_response::Kind::Error(error)) => Err(RequestError::Response(error)),
                Some(kind) => Ok(kind),
                None => Err(RequestError::UnexpectedResponse),
            }
        };

        let is_transfer = matches!(request.kind, Some(control_request::Kind::Join(_) | control_request::Kind::Pull(_)));
        if is_transfer && connection.age() < NEW_CONNECTION_AGE {
            return self.run_on(connection, TRANSFER_TIMEOUT, exchange).await;
        }
        self.run_on(connection, RESPONSE_TIMEOUT, unless_silent(connection, exchange)).await
    }

    /// Sends a one-way message.
    pub(crate) async fn push(&self, at: SocketAddr, push: &v1::ControlPush) -> Result<(), RequestError> {
        let purpose = match push.kind {
            Some(v1::control_push::Kind::Quotas(_)) => DialPurpose::Quotas,
            _ => DialPurpose::Gossip,
        };
        let connection = self.pool.connection(at, purpose).await?;
        let sending = async {
            let mut send = connection.open_uni().await?;
            send.send_head(push).await?;
            send.finish()?;
            // Wait until the peer has received it, so that a dead connection is noticed.
            send.stopped().await?;
            Ok(())
        };
        self.run_on(&connection, PUSH_TIMEOUT, unless_silent(&connection, sending)).await
    }

    /// Waits for an exchange on a connection. If the connection fails, it is not used again.
    async fn run_on<T>(
        &self,
        connection: &Connection,
        timeout: Duration,
        exchange: impl Future<Output = Result<T, RequestError>>,
    ) -> Result<T, RequestError> {
        let outstanding = connection.begin_request();
        let outcome = tokio::select! {
            outcome = exchange => outcome,
            () = tokio::time::sleep(timeout) => Err(RequestError::Timeout(timeout)),
            () = self.commands.stop.cancelled() => Err(RequestError::Stopped),
        };
        drop(outstanding);

        if matches!(
            outcome,
            Err(RequestError::Silent
                | RequestError::Timeout(_)
                | RequestError::CloseReason(_)
                | RequestError::Stream(_))
        ) {
            self.pool.forget(connection);
        }
        outcome
    }

    /// The id of a peer, if it is a member.
    pub(crate) fn member_id(&self, peer: &PeerIdentity) -> Option<NodeId> {
        self.member_index.load().of_peer(peer).map(|(node, _)| node)
    }

    /// Sends the request of an administrator to another node.
    pub(crate) async fn read_remote(
        &self,
        at: SocketAddr,
        read: v1::RemoteRead,
    ) -> Result<v1::RemoteResponse, RemoteReadError> {
        match self.request(at, control_request::Kind::RemoteRead(read)).await {
            Ok((_, control_response::Kind::Remote(response))) => Ok(response),
            Ok(_) => Err(RemoteReadError::Refused(RequestError::UnexpectedResponse.to_string())),
            Err(error @ RequestError::Response(_)) => Err(RemoteReadError::Refused(error.to_string())),
            Err(error) => Err(RemoteReadError::Unreachable(error.to_string())),
        }
    }

    /// Sends a query of the history to a member.
    pub(crate) async fn query_history(
        &self,
        at: SocketAddr,
        node: NodeId,
        query: Bytes,
    ) -> Result<Bytes, RemoteReadError> {
        match self.request(at, control_request::Kind::History(query)).await {
            Ok((peer, control_response::Kind::History(report))) if self.member_id(&peer) == Some(node) => Ok(report),
            Ok(_) => Err(RemoteReadError::Unreachable(RequestError::UnexpectedResponse.to_string())),
            Err(RequestError::Response(error)) => Err(RemoteReadError::Refused(error.detail)),
            Err(error) => Err(RemoteReadError::Unreachable(error.to_string())),
        }
    }
}

/// Ends an exchange early if the peer stops sending anything.
async fn unless_silent<T>(
    connection: &Connection,
    exchange: impl Future<Output = Result<T, RequestError>>,
) -> Result<T, RequestError> {
    tokio::select! {
        outcome = exchange => outcome,
        () = connection.silent() => Err(RequestError::Silent),
    }
}
