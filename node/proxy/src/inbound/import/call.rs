//! The stream of a call to an imported service: its admission, its errors, and the relay of opaque bytes.

use std::fmt::Display;
use std::future::pending;
use std::sync::Arc;

use starling_balancing::KeyHash;
use starling_connection::{RecvHalf, SendHalf, StreamError};
use starling_documents::LinkDenial;
use starling_http::Failure;
use starling_http::bulk_prediction::BulkPrediction;
use starling_proto::mesh::v1;
use starling_proto::{ErrorCode, frame};
use starling_telemetry::{ByteCounts, RequestObserver};

use crate::inbound::request::{InboundRequest, caller_has_left};
use crate::inbound::tunnel;
use crate::links::{CALLER_KEY, Import, Link, LinkStream, errors};
use crate::parking::Parked;
use crate::relay::{Hop, LinkEnd, LocalEnd, Relay, record_end};

/// A call that the terms of its link allow.
pub(in crate::inbound) struct ImportCall {
    pub(super) link: Arc<Link>,
    pub(super) stream: LinkStream,
    /// The number that the other gateway has given the tunnel; 0 if it cannot pause.
    pub(super) tunnel: u64,
}

impl ImportCall {
    /// Opens the call's stream, to the gateway `peer` if there is one. Nothing is sent yet.
    pub(super) async fn open(
        inbound: &InboundRequest,
        import: &Import,
        peer: Option<&str>,
        size: Option<BulkPrediction>,
        caller: &SendHalf,
    ) -> Result<Self, Failure> {
        let links = &inbound.context.state.links;
        let source = inbound.permit.source();
        if source.is_some_and(|source| links.is_foreign(source)) {
            return Err(failure(import, ErrorCode::Denied, "a call cannot cross a second link"));
        }

        let link = links.served.load().get(&import.link).cloned();
        let link = link.ok_or_else(|| failure(import, ErrorCode::NotServedHere, "this node is not its gateway"))?;

        let opened = tokio::select! {
            biased;
            _ = caller.stopped() => return Err(caller_has_left()),
            opened = link.open(&import.service, inbound.endpoint.port, peer, size) => opened,
        };
        let stream = opened.map_err(|code| Failure {
            is_link_down: peer.is_some() || link.is_interrupted(),
            ..failure(import, code, "no connection to the other mesh can take the call")
        })?;

        // The terms are checked only after the stream is open, because the terms of a gateway without a connection may be
        // outdated.
        link.terms.borrow().admit_import(source, &import.service).map_err(|denial| match denial {
            LinkDenial::NotExported(_) | LinkDenial::NotImported(_) => {
                failure(import, ErrorCode::NotServedHere, denial)
            }
            LinkDenial::Caller { .. } | LinkDenial::Name(_) => failure(import, ErrorCode::Denied, denial),
        })?;
        Ok(Self { link, stream, tunnel: 0 })
    }

    /// Sends the head of a tunnel, and waits until a program of the other mesh has the connection. Gives up when `leave`
    /// completes.
    async fn request_tunnel(
        &mut self,
        import: &Import,
        head: &v1::StreamHeader,
        caller: &SendHalf,
        leave: impl Future<Output = ()>,
    ) -> Result<(), Failure> {
        let LinkStream { send, recv, .. } = &mut self.stream;
        let exchange = async {
            let _outstanding = recv.connection().begin_call();
            send.send_head(head).await?;
            recv.recv_head::<v1::ResponseHead>(frame::MAX_HEAD).await
        };
        let response = tokio::select! {
            biased;
            response = exchange => {
                response.map_err(|error| stream_failure(import, &self.link, &error, ErrorCode::ConnectionLost))?
            }
            () = leave => return Err(lost(import, &self.link, ErrorCode::ConnectionLost)),
            _ = caller.stopped() => return Err(caller_has_left()),
        };

        if !response.error.is_empty() {
            return Err(remote_failure(import, response, ErrorCode::ConnectionLost));
        }
        self.tunnel = response.tunnel;
        Ok(())
    }

    /// The number by which the calling node can pause the tunnel, or 0.
    pub(in crate::inbound) const fn tunnel_for_caller(&self, inbound: &InboundRequest) -> u64 {
        if self.tunnel == 0 { 0 } else { inbound.tunnel }
    }

    pub(in crate::inbound) const fn ends(&mut self) -> (&mut RecvHalf, &mut SendHalf) {
        self.stream.recv.mark_as_tunnel();
        (&mut self.stream.recv, &mut self.stream.send)
    }

    /// Relays opaque bytes until the connection ends or pauses, and records that.
    pub(in crate::inbound) async fn relay(
        mut self,
        inbound: &InboundRequest,
        hop: Hop,
        counts: &ByteCounts,
        mut observer: RequestObserver,
    ) {
        let state = &inbound.context.state;
        let link = Arc::clone(&self.link);
        let pausable = state.pausable(self.tunnel_for_caller(inbound), hop.recv.connection());
        let link_end = state.pausable(self.tunnel, &self.stream.session.connection).map(|end| LinkEnd::new(end, 0));

        let local = LocalEnd::of_link(link_end.as_ref());
        let relay = Relay { local, pausable: pausable.as_ref(), ..tunnel::server_relay(inbound, counts) };
        let hop = Hop { handover: tunnel::handover(inbound), ..hop };
        let relayed = tokio::select! {
            relayed = relay.run(self.ends(), hop) => relayed,
            denial = denied(inbound, &link) => Err(denial),
        };

        match &relayed {
            Ok(Some(paused)) if !paused.is_complete => {
                let peer = self.stream.session.connection.peer().spiffe.to_string();
                let onward = v1::ClientEnd { tunnel: self.tunnel, peer, ..Default::default() };
                state.parking.park(Parked::Crossing(tunnel::server_end(inbound, Some(onward))));
            }
            Ok(None) => {
                // Wait until the other mesh has received everything, because this node may be about to stop.
                drop((pausable, link_end));
                let _ = self.stream.send.stopped().await;
            }
            Ok(Some(_)) | Err(_) => {}
        }
        record_end(&mut observer, relayed.map(drop));
    }
}

/// Opens a TCP connection, and waits until a program of the other mesh has accepted it.
pub(in crate::inbound) async fn connect(
    inbound: &InboundRequest,
    import: &Import,
    caller: &SendHalf,
) -> Result<Box<ImportCall>, Failure> {
    let mut call = ImportCall::open(inbound, import, None, None, caller).await?;
    let head = v1::StreamHeader {
        protocol: v1::Protocol::Tcp.into(),
        source: inbound.head.source.clone(),
        destination: import.service.path().to_owned(),
        destination_port: inbound.endpoint.port.into(),
        speculative: inbound.head.speculative,
        resumable: inbound.head.resumable,
        headers: vec![v1::Header { name: CALLER_KEY.into(), value: caller_key(inbound).into() }],
        ..Default::default()
    };

    let link = Arc::clone(&call.link);
    let session = Arc::clone(&call.stream.session);
    let stranded =
        link.stranded(&session, &session.connection, &import.service, inbound.endpoint.port, v1::LinkLoss::Leave);
    call.request_tunnel(import, &head, caller, stranded).await?;
    Ok(call.into())
}

/// Continues the paused tunnel `end` at the gateway that has its other part. If that may succeed later, the tunnel is parked
/// again, and the error makes the calling node try again.
pub(in crate::inbound) async fn resume(
    inbound: &InboundRequest,
    end: Box<v1::ServerEnd>,
    caller: &SendHalf,
) -> Result<Box<ImportCall>, Failure> {
    let (Some(import), Some(onward)) = (inbound.endpoint.application.import(), &end.onward) else {
        return Err(tunnel::unknown_tunnel());
    };

    let reopening = async {
        let mut call = ImportCall::open(inbound, import, Some(&onward.peer), None, caller).await?;
        let head = v1::StreamHeader { resumes: onward.tunnel, ..Default::default() };
        call.request_tunnel(import, &head, caller, pending()).await?;
        Ok::<_, Failure>(call)
    };

    match reopening.await {
        Err(failure)
            if failure.is_link_down || matches!(failure.code, ErrorCode::ConnectionLost | ErrorCode::Cancelled) =>
        {
            inbound.context.state.parking.park(Parked::Crossing(end));
            Err(Failure { code: ErrorCode::ConnectionLost, is_link_down: true, ..failure })
        }
        reopened => reopened.map(Box::new),
    }
}

/// Waits until the link's terms, which the owners of both meshes set, no longer allow this call. Returns the failure to
/// report.
pub(super) async fn denied(inbound: &InboundRequest, link: &Link) -> Failure {
    let import = inbound.endpoint.application.import().expect("only the calls of imports have a link");
    link.denied(|terms| terms.admit_import(inbound.permit.source(), &import.service)).await;
    failure(import, ErrorCode::Denied, "it no longer allows this call")
}

/// A key that identifies the calling host or pod. All gateways compute the same key.
pub(super) fn caller_key(inbound: &InboundRequest) -> String {
    let caller = format!("{} {} {}", inbound.peer.spiffe, inbound.head.source, inbound.head.caller_ip);
    format!("{:x}", KeyHash::of(caller.as_bytes()).0)
}

pub(super) fn failure(import: &Import, code: ErrorCode, cause: impl Display) -> Failure {
    Failure::new(code, format!("link {}: {cause}", import.link))
}

/// The failure of a call that was sent, and has no valid response.
pub(super) fn lost(import: &Import, link: &Link, code: ErrorCode) -> Failure {
    let cause = "the call was sent to the other mesh, and its response was lost";
    Failure { is_link_down: link.is_interrupted(), ..failure(import, code, cause) }
}

/// The failure of a call whose stream has ended before a response.
pub(super) fn stream_failure(import: &Import, link: &Link, error: &StreamError, if_lost: ErrorCode) -> Failure {
    if *error == StreamError::Reset(ErrorCode::Draining) {
        Failure { is_link_down: true, ..failure(import, ErrorCode::NotServedHere, "the other gateway stops") }
    } else {
        lost(import, link, if_lost)
    }
}

/// Translates an error response of the other mesh, without copying any of its text.
pub(super) fn remote_failure(import: &Import, head: v1::ResponseHead, if_lost: ErrorCode) -> Failure {
    let Failure { code, retry_after, grpc_status, .. } = Failure::from_head(head);
    let translated = errors::before_response(code, if_lost);
    let grpc_status = if translated == code { grpc_status } else { None };
    // The other gateway stops, so its next process or another gateway will take the call.
    let is_link_down = code == ErrorCode::Draining;
    Failure {
        retry_after,
        grpc_status,
        is_link_down,
        ..failure(import, translated, format_args!("the other mesh reports {code}"))
    }
}
