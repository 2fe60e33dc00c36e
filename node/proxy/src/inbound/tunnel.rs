//! The server end of a TCP connection or a WebSocket: relays it, parks it when it pauses, and resumes it for its caller.
//!
//! A tunnel pauses when one of its two agents restarts. Parking keeps the socket to the application open until the caller
//! returns.

use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use http::StatusCode;
use starling_balancing::ConcurrencyPermit;
use starling_connection::{RecvHalf, SendHalf};
use starling_http::{Failure, Stream};
use starling_proto::hop_header::Head;
use starling_proto::mesh::v1;
use starling_proto::{ErrorCode, HeaderList, ServiceName, SpiffeId};
use starling_telemetry::{BodyKind, ByteCounts, RequestObserver};

use super::destination;
use super::import::{self, ImportCall};
use super::request::{InboundRequest, send_error};
use crate::out_of_line;
use crate::parking::{LocalSocket, Parked, Waiting};
use crate::relay::{Handover, Hop, LocalEnd, MAX_PAUSE_TIME, Relay, Side, direct, http2_ends, record_end, stream_ends};
use crate::state::ProxyState;

/// Time after the start in which a missing instance may still be offered: pods and containers are found later.
const OFFER_TIMEOUT: Duration = Duration::from_secs(10);
const CHECK_INTERVAL: Duration = Duration::from_millis(20);

/// The other end of a connection.
pub(super) enum Upstream {
    Program(Stream),
    Import(Box<ImportCall>),
}

impl Upstream {
    /// The number by which the caller can pause the connection, or 0.
    pub(super) fn tunnel(&self, inbound: &InboundRequest) -> u64 {
        match self {
            Self::Program(_) => inbound.tunnel,
            Self::Import(call) => call.tunnel_for_caller(inbound),
        }
    }

    /// Relays until the connection ends or pauses, and records that.
    pub(super) async fn relay(
        self,
        inbound: &InboundRequest,
        hop: Hop,
        counts: &ByteCounts,
        observer: RequestObserver,
        limit_permit: Option<ConcurrencyPermit>,
    ) {
        match self {
            Self::Program(stream) => relay(inbound, stream, hop, counts, observer, limit_permit).await,
            Self::Import(call) => out_of_line(|| call.relay(inbound, hop, counts, observer)).await,
        }
    }
}

/// Tells the caller that the application has its connection. `tunnel` is 0 if that cannot pause.
pub(super) async fn accept(inbound: &InboundRequest, tunnel: u64, send: &mut SendHalf) -> Result<(), Failure> {
    let accepted = v1::ResponseHead { load: Some(inbound.load()), tunnel, ..Default::default() };
    Ok(send.send_head(&accepted).await?)
}

async fn relay(
    inbound: &InboundRequest,
    local: Stream,
    hop: Hop,
    counts: &ByteCounts,
    mut observer: RequestObserver,
    limit_permit: Option<ConcurrencyPermit>,
) {
    let state = &inbound.context.state;
    let pausable = state.pausable(inbound.tunnel, hop.recv.connection());
    let relay = Relay { local: LocalEnd::of(&local), pausable: pausable.as_ref(), ..server_relay(inbound, counts) };
    let relayed = relay.run(stream_ends(&local), Hop { handover: handover(inbound), ..hop }).await;
    let (Ok(Some(paused)), Some(pausable)) = (&relayed, &pausable) else {
        record_end(&mut observer, relayed.map(drop));
        return;
    };
    observer.on_done();

    if paused.is_complete {
        tokio::spawn(direct::finish(local, paused.unwritten.clone(), pausable.ticket.clone()));
    } else if let Some(socket) = LocalSocket::new(local, paused.unwritten.clone()) {
        state.parking.park_with(Parked::Server(socket, server_end(inbound, None)), limit_permit);
    }
}

/// Relays a connection that has switched to another protocol.
pub(super) async fn relay_switched(inbound: &InboundRequest, local: Stream, hop: Hop, mut observer: RequestObserver) {
    let counts = Arc::default();
    observer.on_switched(&counts);
    relay(inbound, local, hop, &counts, observer, None).await;
}

/// Like [`relay_switched`], for an HTTP/2 stream, which cannot pause.
pub(super) async fn relay_http2(
    inbound: &InboundRequest,
    (incoming, outgoing): (h2::RecvStream, h2::SendStream<Bytes>),
    hop: Hop,
    mut observer: RequestObserver,
) {
    let counts = Arc::default();
    observer.on_switched(&counts);

    let relayed = server_relay(inbound, &counts).run(http2_ends(incoming, outgoing, h2::Reason::CANCEL), hop).await;
    record_end(&mut observer, relayed.map(drop));
}

pub(super) fn handover(inbound: &InboundRequest) -> Option<Handover> {
    (inbound.head.relay != 0).then(|| Handover::Server {
        handovers: Arc::clone(&inbound.context.state.handovers),
        caller: inbound.peer.spiffe.clone(),
        relay: inbound.head.relay,
    })
}

pub(super) fn server_relay<'r>(inbound: &'r InboundRequest, counts: &'r ByteCounts) -> Relay<'r> {
    let is_upgrade = inbound.head.protocol() != v1::Protocol::Tcp;
    Relay {
        side: Side::Server,
        is_upgrade,
        local: LocalEnd::Other,
        pausable: None,
        counts,
        drain_hold: &inbound.drain_hold,
    }
}

/// The state that is parked with the socket: everything needed to admit the tunnel again when it resumes.
pub(super) fn server_end(inbound: &InboundRequest, onward: Option<v1::ClientEnd>) -> Box<v1::ServerEnd> {
    let head = v1::StreamHeader {
        trace: Bytes::new(),
        deadline_ms: 0,
        own_deadline_ms: None,
        attempt: 0,
        speculative: false,
        ..inbound.head.message.clone()
    };

    Box::new(v1::ServerEnd {
        tunnel: inbound.tunnel,
        head: Some(head),
        peer: inbound.peer.spiffe.to_string(),
        instance: inbound.endpoint.instance.to_string(),
        onward,
    })
}

/// Takes the paused tunnel with this number, if it belongs to `caller`.
pub(crate) async fn claim(state: &ProxyState, caller: &str, tunnel: u64) -> Result<Waiting, Failure> {
    // The caller's next process may return before the tunnel is parked here: a busy shard may not have finished its pause,
    // or a retired process may not have passed it on.
    let until = Instant::now() + MAX_PAUSE_TIME;
    loop {
        if state.drain.is_retired() {
            return Err(Failure::new(ErrorCode::Draining, "the next process of this node has the paused connection"));
        }

        let may_arrive = state.pauses.contains(tunnel) || state.parking.has_predecessors();
        if let Some(claimed) = state.parking.claim(caller, tunnel) {
            return Ok(claimed);
        }
        if !may_arrive || Instant::now() >= until {
            return Err(unknown_tunnel());
        }
        tokio::time::sleep(CHECK_INTERVAL).await;
    }
}

pub(crate) fn unknown_tunnel() -> Failure {
    Failure::new(ErrorCode::NotServedHere, "this node does not have the paused connection")
}

/// Takes the tunnel that `head` resumes, and replaces `head` with the head that opened the tunnel. So policies check the
/// original request again, whatever the caller sends now.
pub(super) async fn claim_for_member(
    state: &ProxyState,
    caller: &SpiffeId,
    head: &mut Head<v1::StreamHeader>,
) -> Result<Box<Waiting>, Failure> {
    let claimed = claim(state, &caller.to_string(), head.resumes).await?;
    let original = claimed.end.head.clone().unwrap_or_default();
    *head = Head::new(v1::StreamHeader { resumes: head.resumes, relay: head.relay, ..original }, HeaderList::default());

    let service = ServiceName::from_path(&head.destination).map_err(|_| unknown_tunnel())?;
    let mut changes = state.inbound.services.subscribe();
    let offered =
        async { while destination::find(state, &service, head).is_err() && changes.changed().await.is_ok() {} };
    let _ = tokio::time::timeout_at((state.discovery.started + OFFER_TIMEOUT).into(), offered).await;

    Ok(Box::new(claimed))
}

/// Continues a tunnel that the policies have admitted again. Its quota was charged when it opened.
pub(super) async fn resume(inbound: &InboundRequest, claimed: Waiting, mut send: SendHalf, recv: RecvHalf) {
    let parking = &inbound.context.state.parking;
    let Waiting { socket, end, limit_permit, .. } = claimed;
    let is_upgrade = inbound.head.protocol() != v1::Protocol::Tcp;

    let opening = async {
        let is_same_kind = socket.is_some() == inbound.endpoint.application.import().is_none();
        if end.instance != inbound.endpoint.instance.as_str() || !is_same_kind {
            return Err(Failure::new(ErrorCode::NotServedHere, "the instance of the paused connection is gone"));
        }
        if is_upgrade && inbound.head.upgrade.is_empty() {
            return Err(Failure::new(ErrorCode::Denied, "a policy or a quota now forbids this upgrade"));
        }

        let (upstream, unwritten) = if let Some(socket) = socket {
            let opened = socket.open().map_err(|error| Failure::new(ErrorCode::Internal, error.to_string()))?;
            (Upstream::Program(opened.0), opened.1)
        } else {
            (Upstream::Import(import::resume(inbound, end, &send).await?), Bytes::new())
        };
        accept(inbound, upstream.tunnel(inbound), &mut send).await?;
        Ok((upstream, unwritten))
    };
    let (upstream, unwritten) = match opening.await {
        Ok(opened) => opened,
        Err(failure) => {
            if !failure.is_link_down {
                parking.on_reset();
            }
            return send_error(&mut send, failure, None).await;
        }
    };
    parking.on_resumed();

    // The tunnel counts for the connection limit, which never refuses it.
    let limit_permit = limit_permit.or_else(|| inbound.admit_connection().ok().flatten());
    let _in_flight = inbound.endpoint.begin_request();
    let mut observer = inbound.observe();
    if is_upgrade {
        observer.on_response(StatusCode::SWITCHING_PROTOCOLS, BodyKind::Stream, inbound.started);
    }

    let counts = Arc::default();
    observer.on_switched(&counts);
    upstream.relay(inbound, Hop { unwritten, ..Hop::new(send, recv) }, &counts, observer, limit_permit).await;
}
