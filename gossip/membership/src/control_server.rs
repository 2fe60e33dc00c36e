//! Serves the requests and messages of peers. Their connections are limited in total and per peer.

use std::collections::BTreeMap;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;
use prost::Message;
use starling_connection::{Connection, RecvHalf, SendHalf, StreamError};
use starling_gossip::catalog::wire;
use starling_gossip::{Engine, Input, Refusal};
use starling_host::task::spawn;
use starling_proto::mesh::v1::{self, control_push, control_request, control_response};
use starling_proto::{ErrorCode, MEMBER_LIMIT, NodeId, SpiffeId};
use tokio::sync::{Semaphore, mpsc};

use crate::command::Command;
use crate::control_protocol::{MAX_RESPONSE, NOT_ADMITTED, RequestError, TRANSFER_TIMEOUT, UNKNOWN_REQUEST, connected};
use crate::counters::increment;
use crate::document_exchange::documents_response;
use crate::enrollment::TokenUses;
use crate::remote_read::RemoteReads;
use crate::shared::Shared;

/// Timeout of a control stream.
const STREAM_TIMEOUT: Duration = Duration::from_secs(5);
/// Maximum size of a one-way message in bytes: a message of anti-entropy and its field header.
const MAX_MESSAGE: usize = wire::MAX_MESSAGE + 16;
/// Maximum size of a response to a pull, in bytes: the limit of one node's values.
const MAX_PULL_RESPONSE: usize = 128 << 10;
/// Maximum number of nodes in a `Resolve` request.
const MAX_RESOLVE: usize = 512;
/// Maximum number of requests served at a time, in total and per connection. Each may hold a state of several MB.
const MAX_REQUESTS: usize = 16;
const MAX_REQUESTS_PER_CONNECTION: usize = 2;
/// Maximum number of joins among the requests being served. Further joins are refused: in a longer queue they would time
/// out, and waste the work.
const MAX_JOINS: usize = 6;
/// Maximum number of one-way messages received at a time, in total and per connection. Each has at most 66 KiB.
const MAX_MESSAGES: usize = 128;
const MAX_MESSAGES_PER_CONNECTION: usize = 8;
/// Maximum number of control connections: one from each side for each member, and some of nodes that are joining.
const MAX_CONNECTIONS: usize = 4 * MEMBER_LIMIT;
/// Maximum number of connections per peer. Some may be dead, which is not noticed immediately.
const MAX_CONNECTIONS_EACH: usize = 6;

/// Encodes this node's knowledge of a service's first-seen home.
pub type HomeReader = Box<dyn Fn(&str) -> Bytes + Send + Sync>;

/// Accepts an ACME challenge from the member with this name, or returns the reason for refusing it.
pub type ChallengeReceiver = Box<dyn Fn(&str, v1::AcmeChallenge) -> Result<(), &'static str> + Send + Sync>;

/// Serves the control connections, whichever side has dialed them.
pub(crate) struct ControlServer {
    connections: Mutex<InboundConnections<Connection>>,
    request_permits: Semaphore,
    join_permits: Semaphore,
    message_permits: Semaphore,
    remote_reads: RemoteReads,
    pub(crate) challenge_receiver: OnceLock<ChallengeReceiver>,
    pub(crate) home_reader: OnceLock<HomeReader>,
    /// Receives the reports of quotas, each with its sender.
    quota_reports: Mutex<Option<mpsc::Sender<(NodeId, Bytes)>>>,
    token_uses: Arc<TokenUses>,
    shared: Arc<Shared>,
}

impl ControlServer {
    pub(crate) fn new(shared: &Arc<Shared>, token_uses: &Arc<TokenUses>) -> Arc<Self> {
        Arc::new(Self {
            connections: Mutex::default(),
            request_permits: Semaphore::new(MAX_REQUESTS),
            join_permits: Semaphore::new(MAX_JOINS),
            message_permits: Semaphore::new(MAX_MESSAGES),
            remote_reads: RemoteReads::default(),
            challenge_receiver: OnceLock::new(),
            home_reader: OnceLock::new(),
            quota_reports: Mutex::default(),
            token_uses: Arc::clone(token_uses),
            shared: Arc::clone(shared),
        })
    }

    pub(crate) const fn remote_reads(&self) -> &RemoteReads {
        &self.remote_reads
    }

    pub(crate) fn subscribe_to_quota_reports(&self) -> mpsc::Receiver<(NodeId, Bytes)> {
        let (sender, receiver) = mpsc::channel(MAX_MESSAGES);
        *self.quota_reports.lock() = Some(sender);
        receiver
    }

    /// Serves the streams of a peer until the connection is closed.
    pub(crate) fn serve(self: &Arc<Self>, connection: Connection) {
        let peer = holder(&connection);
        let added = self.connections.lock().add(&peer, connection.id(), connection.clone());
        match added {
            Ok(None) => {}
            Ok(Some(replaced)) => replaced.close(ErrorCode::Cancelled, "replaced by a newer connection"),
            Err(TooManyConnections) => {
                self.shared.counters.on_rejected("control", "too-many-connections", &peer.0);
                connection.close(ErrorCode::Overloaded, "too many control connections");
                return;
            }
        }

        self.shared.pool.adopt_inbound(&connection);
        let this = Arc::clone(self);
        self.shared.peers.spawn(|_| async move {
            tokio::select! {
                () = this.accept_requests(&connection) => {}
                () = this.accept_messages(&connection) => {}
                () = this.shared.commands.stop.cancelled() => connection.close(ErrorCode::Cancelled, "gossip has ended"),
            }
            this.shared.pool.forget(&connection);
            let lost_tunnel = this.shared.pool.tunnels.on_closed(&connection);
            this.connections.lock().remove(&peer, connection.id());

            if let Some(node) = lost_tunnel {
                this.shared.peers.report(Command::TunnelClosed { node }).await;
            }
        });
    }

    /// Serves each request of a connection in its own task. At the limit of the connection, no further stream is
    /// accepted, which slows the peer down.
    async fn accept_requests(self: &Arc<Self>, connection: &Connection) {
        let connection_permits = Arc::new(Semaphore::new(MAX_REQUESTS_PER_CONNECTION));
        loop {
            let Ok(permit) = Arc::clone(&connection_permits).acquire_owned().await else { return };
            let Some((send, recv)) = connection.accept().await else { return };
            let this = Arc::clone(self);
            let from = connection.clone();
            spawn(async move {
                let Ok(_global_permit) = this.request_permits.acquire().await else { return };
                this.touch(&from);
                this.with_timeout(this.respond(&from, send, recv)).await;
                drop(permit);
            });
        }
    }

    async fn accept_messages(self: &Arc<Self>, connection: &Connection) {
        let connection_permits = Arc::new(Semaphore::new(MAX_MESSAGES_PER_CONNECTION));
        loop {
            let Ok(permit) = Arc::clone(&connection_permits).acquire_owned().await else { return };
            let Some(recv) = connection.accept_uni().await else { return };
            let this = Arc::clone(self);
            let from = connection.clone();
            spawn(async move {
                let Ok(_global_permit) = this.message_permits.acquire().await else { return };
                this.touch(&from);
                this.with_timeout(this.receive_message(&from, recv)).await;
                drop(permit);
            });
        }
    }

    /// Marks a connection as used.
    fn touch(&self, connection: &Connection) {
        self.connections.lock().touch(&holder(connection), connection.id());
        self.shared.pool.touch(connection);
    }

    async fn with_timeout(&self, stream: impl Future<Output = Result<(), RequestError>>) {
        let timeout = if self.shared.pool.is_overloaded() { TRANSFER_TIMEOUT } else { STREAM_TIMEOUT };
        let is_ok = tokio::time::timeout(timeout, stream).await.is_ok_and(|outcome| outcome.is_ok());
        increment(if is_ok { &self.shared.counters.control_requests } else { &self.shared.counters.control_failed });
    }

    async fn respond(&self, from: &Connection, mut send: SendHalf, mut recv: RecvHalf) -> Result<(), RequestError> {
        let Shared { commands, counters, documents, peers, pool, .. } = &*self.shared;
        let request: v1::ControlRequest =
            recv.recv_head(MAX_RESPONSE).await.inspect_err(|error| self.on_malformed(from, error))?;
        let member = peers.member_id(from.peer());
        let kind = match request.kind {
            Some(control_request::Kind::Join(state)) => self.respond_to_join(from, state).await?,
            Some(_) if member.is_none() => Some(error_response(NOT_ADMITTED, "join first")),
            Some(control_request::Kind::Resolve(resolve)) => {
                let ids = resolve.node_ids.iter().take(MAX_RESOLVE);
                let ids: Vec<_> = ids.filter_map(|id| NodeId::try_from(&id[..]).ok()).collect();
                Some(control_response::Kind::Resolved(commands.read(move |engine| engine.resolve(&ids)).await?))
            }
            Some(control_request::Kind::Ping(ping)) => {
                let pong = commands.ask(|reply| Command::Ping { from: member, ping, reply }).await?;
                Some(control_response::Kind::Pong(pong))
            }
            Some(control_request::Kind::Pull(pull)) => {
                let pulled = commands.read(move |engine| pull_response(engine, &pull)).await?;
                Some(control_response::Kind::Pulled(pulled))
            }
            Some(control_request::Kind::Keyring(state)) => {
                let received = |reply| Command::ExchangeKeys { from: member, state, reply: Some(reply) };
                Some(control_response::Kind::Keyring(commands.ask(received).await?))
            }
            Some(control_request::Kind::Documents(exchange)) => {
                Some(control_response::Kind::Documents(documents_response(documents, exchange).await))
            }
            Some(control_request::Kind::RemoteRead(read)) => {
                Some(self.remote_reads.respond(read, &documents.load(), counters).await)
            }
            Some(control_request::Kind::History(query)) => Some(self.remote_reads.respond_with_history(query).await),
            Some(control_request::Kind::TokenUses(uses)) => {
                let is_enroller = member.is_some_and(|node| documents.is_enroller(node));
                let view = self.shared.view.load_full();
                Some(control_response::Kind::TokenUses(self.token_uses.respond(is_enroller, uses, &view).await))
            }
            Some(control_request::Kind::AcmeChallenge(challenge)) => {
                let receive = self.challenge_receiver.get().ok_or("the node starts");
                Some(match receive.and_then(|receive| receive(from.peer().spiffe.node(), challenge)) {
                    Ok(()) => control_response::Kind::AcmeChallenge(v1::AcmeChallengeAccepted {}),
                    Err(detail) => error_response("denied", detail),
                })
            }
            Some(control_request::Kind::Home(service)) => Some(match self.home_reader.get() {
                Some(read) => control_response::Kind::Home(read(&service)),
                None => error_response("unavailable", "the node starts"),
            }),
            None => Some(error_response(UNKNOWN_REQUEST, "this version knows no such request")),
        };

        pool.tunnels.offer_if_translated(from);
        send.send_head(&v1::ControlResponse { kind }).await?;
        send.finish()?;
        Ok(())
    }

    async fn respond_to_join(
        &self,
        from: &Connection,
        state: v1::JoinState,
    ) -> Result<Option<control_response::Kind>, RequestError> {
        let Ok(_permit) = self.join_permits.try_acquire() else {
            return Ok(Some(error_response(Refusal::TooOften.code(), "too many nodes join at once")));
        };

        let peer = connected(from.peer());
        let received = |reply| Command::PeerState { peer, state: Box::new(state), wants_state: true, reply };
        let outcome = self.shared.commands.ask(received).await?;
        self.shared.pool.adopt_inbound(from);

        Ok(match outcome {
            Ok(state) => state.map(|state| control_response::Kind::Join(*state)),
            Err(refusal) => Some(control_response::Kind::Error(v1::ControlError {
                code: refusal.code().to_owned(),
                detail: refusal.to_string(),
            })),
        })
    }

    async fn receive_message(&self, from: &Connection, mut recv: RecvHalf) -> Result<(), RequestError> {
        let Shared { commands, counters, peers, pool, .. } = &*self.shared;
        let push: v1::ControlPush =
            recv.recv_head(MAX_MESSAGE).await.inspect_err(|error| self.on_malformed(from, error))?;
        match push.kind {
            Some(control_push::Kind::Chitchat(bytes)) => {
                match peers.member_id(from.peer()) {
                    Some(from) => commands.send(Command::Records(Input::AntiEntropy { from, bytes }.into())).await?,
                    // Not logged: usually the peer has admitted this node, and this node is about to admit the peer.
                    None => counters.count_rejected("chitchat", "not-admitted"),
                }
            }
            Some(control_push::Kind::GoAway(_)) => {
                increment(&counters.go_aways);
                from.on_draining();
                if let Some(node) = peers.member_id(from.peer()) {
                    commands.send(Command::PeerStopping { node }).await?;
                }
                tracing::info!(peer = %from.peer().spiffe, "peer drains");
            }
            Some(control_push::Kind::Gossip(bytes)) => {
                if let Some(packet) = pool.tunnels.on_packet(from, bytes) {
                    commands.apply(packet).await?;
                }
            }
            Some(control_push::Kind::DialBack(_)) => pool.on_dial_back(from.peer()),
            Some(control_push::Kind::Quotas(reports)) => {
                let receiver = self.quota_reports.lock().clone();
                if let (Some(node), Some(receiver)) = (peers.member_id(from.peer()), receiver) {
                    // An error means that the node stops.
                    let _ = receiver.send((node, reports)).await;
                }
            }
            None => {}
        }
        Ok(())
    }

    fn on_malformed(&self, from: &Connection, error: &StreamError) {
        if matches!(error, StreamError::MalformedStream(_)) {
            self.shared.counters.on_rejected(
                "control",
                "malformed",
                &format_args!("{error} (from {})", from.peer().spiffe),
            );
        }
    }
}

fn pull_response(engine: &Engine, pull: &v1::Pull) -> v1::Pulled {
    let Ok(owner) = NodeId::try_from(&pull.owner[..]) else { return v1::Pulled::default() };
    let mut room = MAX_PULL_RESPONSE;
    let fits = |value: &v1::SignedValue| {
        room = room.saturating_sub(value.encoded_len());
        room > 0
    };
    v1::Pulled { values: engine.records_of(owner).into_iter().take_while(fits).collect() }
}

fn error_response(code: &str, detail: &str) -> control_response::Kind {
    control_response::Kind::Error(v1::ControlError { code: code.to_owned(), detail: detail.to_owned() })
}

/// The peer whose limit a connection counts against: the name and the gossip key in the certificate.
type Holder = (SpiffeId, Option<NodeId>);

fn holder(connection: &Connection) -> Holder {
    (connection.peer().spiffe.clone(), connection.peer().key)
}

/// Connections of each peer with their ids, the least recently used first.
#[derive(Debug)]
struct InboundConnections<C>(BTreeMap<Holder, Vec<(usize, C)>>);

impl<C> InboundConnections<C> {
    /// Adds a connection. If the peer has too many, returns its least recently used one, which should be closed:
    /// connections of a killed process look alive until they time out.
    fn add(&mut self, peer: &Holder, id: usize, connection: C) -> Result<Option<C>, TooManyConnections> {
        let total: usize = self.0.values().map(Vec::len).sum();
        let is_full = |known: &Vec<_>| known.len() >= MAX_CONNECTIONS_EACH;
        let replaced = match self.0.get_mut(peer).filter(|known| is_full(known)) {
            Some(known) => Some(known.remove(0).1),
            None if total >= MAX_CONNECTIONS => return Err(TooManyConnections),
            None => None,
        };
        self.0.entry(peer.clone()).or_default().push((id, connection));
        Ok(replaced)
    }

    /// Marks a connection as recently used.
    fn touch(&mut self, peer: &Holder, id: usize) {
        if let Some(known) = self.0.get_mut(peer)
            && let Some(at) = known.iter().position(|(known, _)| *known == id)
        {
            known[at..].rotate_left(1);
        }
    }

    fn remove(&mut self, peer: &Holder, id: usize) {
        if let Some(known) = self.0.get_mut(peer) {
            known.retain(|(known, _)| *known != id);
            if known.is_empty() {
                self.0.remove(peer);
            }
        }
    }
}

impl<C> Default for InboundConnections<C> {
    fn default() -> Self {
        Self(BTreeMap::new())
    }
}

/// The limit of all connections is reached.
#[derive(Debug, PartialEq, Eq)]
struct TooManyConnections;

#[cfg(test)]
mod tests {
    use super::*;

    fn name(n: usize) -> Holder {
        (format!("spiffe://demo.example/node/n{n}").parse().unwrap(), None)
    }

    #[test]
    fn least_recently_used_connection_of_a_restarted_peer_is_replaced() {
        let mut inbound_connections = InboundConnections::default();
        for id in 0..MAX_CONNECTIONS_EACH {
            assert_eq!(inbound_connections.add(&name(1), id, id), Ok(None));
        }
        inbound_connections.touch(&name(1), 0);
        assert_eq!(inbound_connections.add(&name(1), 100, 100), Ok(Some(1)), "the one in use stays");
        assert_eq!(inbound_connections.add(&name(1), 101, 101), Ok(Some(2)));
        // Removing a connection that was already replaced changes nothing.
        inbound_connections.remove(&name(1), 1);
        assert_eq!(inbound_connections.add(&name(1), 102, 102), Ok(Some(3)));
        inbound_connections.remove(&name(1), 0);
        assert_eq!(inbound_connections.add(&name(1), 103, 103), Ok(None));
        assert_eq!(inbound_connections.add(&name(2), 0, 0), Ok(None), "each peer has places of its own");
    }

    #[test]
    fn total_number_of_connections_is_limited() {
        let mut inbound_connections = InboundConnections::default();
        for n in 0..MAX_CONNECTIONS {
            assert_eq!(inbound_connections.add(&name(n), n, ()), Ok(None));
        }
        assert_eq!(inbound_connections.add(&name(MAX_CONNECTIONS), 0, ()), Err(TooManyConnections));
        inbound_connections.remove(&name(0), 0);
        assert_eq!(inbound_connections.add(&name(MAX_CONNECTIONS), 0, ()), Ok(None));
    }
}
