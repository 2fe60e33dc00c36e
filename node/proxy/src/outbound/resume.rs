//! The client end of a paused tunnel. It opens the stream that continues the tunnel, whichever agent has restarted.

use std::future::pending;
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use futures_util::FutureExt;
use futures_util::future::OptionFuture;
use http::{Method, StatusCode};
use rand::Rng;
use starling_balancing::recovery::limits;
use starling_connection::drain::DrainHold;
use starling_connection::{Connection, PoolTarget};
use starling_host::half_close;
use starling_http::{Failure, Stream};
use starling_proto::mesh::v1;
use starling_proto::{Endpoint, EndpointKey, ErrorCode, LINK_LABEL, Protocol, ServiceName, frame};
use starling_telemetry::{BodyKind, Direction, Peer, RequestObserver, RequestRecord};
use tokio::sync::Mutex;

use crate::outbound::detect::guard::Guard;
use crate::outbound::primary_watch::{self, PrimaryWatch};
use crate::outbound::tcp_delay::{Delayed, TcpFaults};
use crate::outbound::waits::Changes;
use crate::outbound::{Context, select};
use crate::parking::{LocalSocket, Parked, Ticket};
use crate::relay::{Hop, LocalEnd, MAX_PAUSE_TIME, Paused, Relay, Side, Sink, Source, direct, record_end, stream_ends};

/// Maximum wait for the peer's old process to close its connection. That process would only refuse to resume the tunnel.
const EXIT_TIMEOUT: Duration = Duration::from_secs(1);
/// Interval of asking the pool whether it has reached the successor of a retired process.
const SUCCESSOR_CHECK_INTERVAL: Duration = Duration::from_millis(5);

/// Describes a tunnel that `head` has opened.
pub(super) fn client_end(tunnel: u64, head: v1::StreamHeader, to: &Endpoint) -> Box<v1::ClientEnd> {
    let destination = to.key.service.path().to_owned();
    Box::new(v1::ClientEnd {
        tunnel,
        head: Some(v1::StreamHeader { destination, instance: to.key.instance, ..head }),
        peer: to.spiffe.to_string(),
        peer_id: to.key.node.to_bytes(),
        peer_address: to.address.to_string(),
        ..v1::ClientEnd::default()
    })
}

/// Continues a connection of the previous process.
pub(super) async fn restore(context: Arc<Context>, connection: Parked, ticket: Ticket) {
    match connection {
        Parked::Client(socket, mut end) => {
            let Ok((stream, unwritten)) = socket.open() else { return };
            let guard = Guard::restore(end.guard.take());
            let paused = Paused { unwritten, is_complete: false };
            PausedClient { paused, end, ticket, previous: None }.resume(&context, stream, guard).await;
        }
        Parked::Direct(sockets) => {
            let [Ok(client), Ok(server)] = sockets.map(LocalSocket::open) else { return };
            context.state.parking.on_resumed();
            direct::relay([client, server], ticket, context.state.drain.clone()).await;
        }
        Parked::Ending(socket) => {
            let Ok((stream, unwritten)) = socket.open() else { return };
            direct::finish(stream, unwritten, ticket).await;
        }
        Parked::Server(..) | Parked::Crossing(_) => ticket.park(connection),
    }
}

pub(super) struct PausedClient {
    pub(super) paused: Paused,
    pub(super) end: Box<v1::ClientEnd>,
    pub(super) ticket: Ticket,
    /// The connection on which the tunnel has paused.
    pub(super) previous: Option<Connection>,
}

impl PausedClient {
    /// Relays `stream` over any number of pauses, until it ends or is parked.
    pub(super) async fn resume(self, context: &Arc<Context>, stream: Stream, mut guard: Guard) {
        let Self { mut paused, end, ticket, mut previous } = self;
        let Some(mut tunnel) = ResumedTunnel::new(context, end) else { return };

        while !paused.is_complete {
            let reopened = tokio::select! {
                biased;
                reopened = tunnel.reopen(previous.take(), &ticket) => reopened,
                never = half_close::watch(stream.plain()) => never,
            };
            let local = LocalEnd::of(&stream);
            let (hop, drain_hold) = match reopened {
                Some(Ok(reopened)) => reopened,
                Some(Err(failure)) => return tunnel.observe(local).fail(failure.code, &failure),
                None => return tunnel.park(stream, paused.unwritten, guard, &ticket),
            };

            previous = Some(hop.recv.connection().clone());
            let hop = Hop { unwritten: paused.unwritten, ..hop };
            let (source, sink) = stream_ends(&stream);
            let relaying = tunnel.relay((guard.watch(source), sink), local, hop, drain_hold);
            let Some(again) = Box::pin(relaying).await else { return };
            paused = again;
        }

        direct::finish(stream, paused.unwritten, ticket).await;
    }
}

/// A [`v1::ClientEnd`] with its parsed fields.
pub(super) struct ResumedTunnel<'c> {
    context: &'c Arc<Context>,
    pub(super) end: Box<v1::ClientEnd>,
    head: v1::StreamHeader,
    source: Option<ServiceName>,
    key: EndpointKey,
    peer: PoolTarget,
}

impl<'c> ResumedTunnel<'c> {
    pub(super) fn new(context: &'c Arc<Context>, end: Box<v1::ClientEnd>) -> Option<Self> {
        let head = end.head.clone()?;
        let source = ServiceName::from_path(&head.source).ok();
        let service = ServiceName::from_path(&head.destination).ok()?;
        let key = EndpointKey { node: end.peer_id[..].try_into().ok()?, service, instance: head.instance };
        let peer = PoolTarget { spiffe: end.peer.parse().ok()?, address: end.peer_address.parse().ok()? };

        Some(Self { context, end, head, source, key, peer })
    }

    fn is_upgrade(&self) -> bool {
        self.head.protocol() != v1::Protocol::Tcp
    }

    fn park(mut self, stream: Stream, unwritten: Bytes, guard: Guard, ticket: &Ticket) {
        self.end.guard = guard.save();
        if let Some(socket) = LocalSocket::new(stream, unwritten) {
            ticket.park(Parked::Client(socket, self.end));
        }
    }

    /// Opens the stream that continues the tunnel. `None` if the tunnel must be parked first. `previous` is the connection
    /// on which it has paused.
    pub(super) async fn reopen(
        &mut self,
        previous: Option<Connection>,
        ticket: &Ticket,
    ) -> Option<Result<(Hop, DrainHold), Failure>> {
        // Once the peer has the request, the tunnel cannot be parked without another pause.
        let request = Mutex::new(());
        let may_park = async {
            ticket.due().await;
            let _ = tokio::time::timeout(MAX_PAUSE_TIME, request.lock()).await;
        };

        let parking = ticket.parking();
        let reopening =
            tokio::time::timeout(parking.resume_timeout, Box::pin(self.keep_requesting(previous, &request)));
        let reopened = tokio::select! {
            biased;
            () = may_park => return None,
            reopened = reopening => reopened.unwrap_or_else(|_| Err(lost("the node has not returned from its restart"))),
        };
        Some(reopened.inspect(|_| parking.on_resumed()).inspect_err(|_| parking.on_reset()))
    }

    /// Tries until the peer accepts or refuses the tunnel. Locks `request` during each try.
    async fn keep_requesting(
        &mut self,
        previous: Option<Connection>,
        request: &Mutex<()>,
    ) -> Result<(Hop, DrainHold), Failure> {
        let Context { state, pool, .. } = &**self.context;

        // The node that restarts may be beyond a gateway, whose connection then stays open.
        let is_import =
            state.discovery.clusters.load().endpoint(&self.key).is_some_and(|to| to.labels.contains_key(LINK_LABEL));
        if let Some(previous) = previous
            && !is_import
        {
            tokio::select! {
                _ = previous.closed() => {}
                () = previous.retired() => {}
                () = tokio::time::sleep(EXIT_TIMEOUT) => {}
            }
        }

        let mut changes = Changes::new(self.context);
        loop {
            if let Some(endpoint) = state.discovery.clusters.load().endpoint(&self.key) {
                self.peer.address = endpoint.address;
            }

            match pool.connection(&self.peer).await {
                // This node is about to park the tunnel.
                Ok(_) if state.drain.is_closing() => return pending().await,
                Ok(connection) if connection.is_retired() => tokio::time::sleep(SUCCESSOR_CHECK_INTERVAL).await,
                Ok(connection) => {
                    // Without a stream, the connection is full or closed, and the pool replaces it.
                    let Some(stream) = connection.open().now_or_never() else { continue };

                    let requesting = request.lock().await;
                    let drain_hold = state.drain.hold();
                    if let Ok((send, recv)) = stream {
                        match self.request(&connection, Hop::new(send, recv)).await {
                            Err(failure) if matches!(failure.code, ErrorCode::Draining | ErrorCode::ConnectionLost) => {
                            }
                            response => return response.map(|hop| (hop, drain_hold)),
                        }
                    }
                    drop((connection, drain_hold, requesting));
                    tokio::time::sleep(limits::MIN_PAUSE).await;
                }
                Err(_) if self.end.to_primary && !primary_watch::is_alone(state, &self.key) => return Err(superseded()),
                Err(_) => changes.next(None).await,
            }
        }
    }

    async fn request(&mut self, connection: &Connection, mut hop: Hop) -> Result<Hop, Failure> {
        if !connection.peer().may_run(&self.key.service) {
            let detail = format!("the certificate of {} no longer names {}", self.peer.spiffe, self.key.service);
            return Err(Failure::new(ErrorCode::Refused, detail));
        }

        self.head.relay = self.context.rng().next_u64();
        let head = v1::StreamHeader { resumes: self.end.tunnel, relay: self.head.relay, ..Default::default() };

        let _outstanding = connection.begin_call();
        hop.send.send_head(&head).await?;
        let response = hop.recv.recv_head::<v1::ResponseHead>(frame::MAX_HEAD).await?;
        if !response.error.is_empty() {
            return Err(select::remote_failure(connection, response));
        }
        if response.tunnel == 0 {
            return Err(Failure::new(ErrorCode::NotServedHere, "the destination now uses TLS"));
        }

        self.end.tunnel = response.tunnel;
        Ok(Hop { handover: self.context.handover(connection, self.peer.address, &self.head), ..hop })
    }

    /// Relays until the connection ends or pauses, and records that.
    pub(super) async fn relay(
        &mut self,
        (source, sink): (impl Source, impl Sink),
        local: LocalEnd<'_>,
        hop: Hop,
        drain_hold: DrainHold,
    ) -> Option<Paused> {
        let mut observer = self.observe(local);
        let counts = Arc::default();
        observer.on_switched(&counts);

        let is_upgrade = self.is_upgrade();
        let faults = (!is_upgrade).then(|| TcpFaults {
            context: Arc::clone(self.context),
            caller: self.source.clone(),
            service: self.key.service.clone(),
        });
        let source = Delayed::new(source, faults);

        let pausable = self.context.state.pausable(self.end.tunnel, hop.recv.connection());
        let relay = Relay {
            side: Side::Client,
            is_upgrade,
            local,
            pausable: pausable.as_ref(),
            counts: &counts,
            drain_hold: &drain_hold,
        };

        let mut primary = None;
        let relayed = tokio::select! {
            biased;
            relayed = relay.run((source, sink), hop) => relayed,
            failure = self.follow_endpoint(&mut primary, &mut observer) => Err(failure),
        };

        self.end.to_primary = primary.map_or(self.end.to_primary, |primary| primary.was_alone);
        record_end(&mut observer, relayed.as_ref().map(drop).map_err(Failure::clone));
        relayed.ok()?
    }

    /// Counts the connection for its endpoint, once the catalog has that endpoint. Returns only if another endpoint has
    /// become the primary, or a declared home leaves this one out.
    async fn follow_endpoint(
        &self,
        primary: &mut Option<Box<PrimaryWatch>>,
        observer: &mut RequestObserver,
    ) -> Failure {
        let discovery = &self.context.state.discovery;
        let adopt = || discovery.clusters.load().cluster_of(&self.key)?.adopt(&self.key, Instant::now());

        let mut services = discovery.subscribe();
        let pick = loop {
            if let Some(pick) = adopt() {
                break pick;
            }
            // The sender lives as long as `discovery`.
            let _ = services.changed().await;
        };
        observer.on_attempt(pick.endpoint());

        *primary = PrimaryWatch::new(self.context, &self.head.pinned, pick.endpoint());
        tokio::select! {
            Some(()) = OptionFuture::from(primary.as_mut().map(|primary| primary.superseded())) => superseded(),
            failure = discovery.declared_homes.until_excluded(pick.endpoint()), if !self.head.names_instance => failure,
            else => pending().await,
        }
    }

    pub(super) fn observe(&self, local: LocalEnd<'_>) -> RequestObserver {
        let protocol = if self.is_upgrade() { Protocol::Http } else { Protocol::Tcp };
        let record = RequestRecord {
            peer: local.socket().and_then(|socket| socket.peer_addr().ok()).map_or(Peer::Unknown, Peer::Local),
            method: Method::from_bytes(&self.head.method).ok(),
            target: self.head.target.clone(),
            ..RequestRecord::new(Direction::Outbound, protocol, self.source.clone(), self.key.service.clone())
        };

        let now = Instant::now();
        let mut observer = RequestObserver::new(&self.context.state.telemetry, record, now);
        if self.is_upgrade() {
            observer.on_response(StatusCode::SWITCHING_PROTOCOLS, BodyKind::Stream, now);
        }
        observer
    }
}

fn lost(detail: &str) -> Failure {
    Failure::new(ErrorCode::ConnectionLost, detail)
}

fn superseded() -> Failure {
    lost("the node is unreachable, and another endpoint passes the strict health check")
}
