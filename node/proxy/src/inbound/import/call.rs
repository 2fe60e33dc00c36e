//! The stream of a call to an imported service: its admission, its errors, and the relay of opaque bytes.

use std::fmt::Display;
use std::sync::Arc;

use starling_balancing::KeyHash;
use starling_connection::{RecvHalf, SendHalf};
use starling_documents::LinkDenial;
use starling_http::Failure;
use starling_proto::mesh::v1;
use starling_proto::{ErrorCode, frame};
use starling_telemetry::{ByteCounts, RequestObserver};

use crate::inbound::request::{InboundRequest, caller_has_left};
use crate::inbound::tunnel;
use crate::links::{CALLER_KEY, Import, Link, LinkStream, errors};
use crate::relay::{Hop, record_end};

/// A call that the terms of its link allow.
pub(in crate::inbound) struct ImportCall {
    pub(super) link: Arc<Link>,
    pub(super) stream: LinkStream,
}

impl ImportCall {
    /// Opens the call's stream. Nothing is sent yet.
    pub(super) async fn open(inbound: &InboundRequest, import: &Import, caller: &SendHalf) -> Result<Self, Failure> {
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
            opened = link.open(&import.service, inbound.endpoint.port) => opened,
        };
        let stream =
            opened.map_err(|code| failure(import, code, "no connection to the other mesh can take the call"))?;

        // The terms are checked only after the stream is open, because the terms of a gateway without a connection may be
        // outdated.
        link.terms.borrow().admit_import(source, &import.service).map_err(|denial| match denial {
            LinkDenial::NotExported(_) | LinkDenial::NotImported(_) => {
                failure(import, ErrorCode::NotServedHere, denial)
            }
            LinkDenial::Caller { .. } | LinkDenial::Name(_) => failure(import, ErrorCode::Denied, denial),
        })?;
        Ok(Self { link, stream })
    }

    pub(in crate::inbound) const fn ends(&mut self) -> (&mut RecvHalf, &mut SendHalf) {
        self.stream.recv.mark_as_tunnel();
        (&mut self.stream.recv, &mut self.stream.send)
    }

    /// Relays opaque bytes until the connection ends, and records that.
    pub(in crate::inbound) async fn relay(
        mut self,
        inbound: &InboundRequest,
        hop: Hop,
        counts: &ByteCounts,
        mut observer: RequestObserver,
    ) {
        let link = Arc::clone(&self.link);
        let hop = Hop { handover: tunnel::handover(inbound), ..hop };
        let relayed = tokio::select! {
            relayed = tunnel::server_relay(inbound, counts).run(self.ends(), hop) => relayed.map(drop),
            denial = denied(inbound, &link) => Err(denial),
        };

        if relayed.is_ok() {
            // Wait until the other mesh has received everything, because this node may be about to stop.
            let _ = self.stream.send.stopped().await;
        }
        record_end(&mut observer, relayed);
    }
}

/// Opens a TCP connection, and waits until a program of the other mesh has accepted it.
pub(in crate::inbound) async fn connect(
    inbound: &InboundRequest,
    import: &Import,
    caller: &SendHalf,
) -> Result<Box<ImportCall>, Failure> {
    let mut call = ImportCall::open(inbound, import, caller).await?;
    let LinkStream { send, recv, session, .. } = &mut call.stream;
    let head = v1::StreamHeader {
        protocol: v1::Protocol::Tcp.into(),
        source: inbound.head.source.clone(),
        destination: import.service.path().to_owned(),
        destination_port: inbound.endpoint.port.into(),
        speculative: inbound.head.speculative,
        headers: vec![v1::Header { name: CALLER_KEY.into(), value: caller_key(inbound).into() }],
        ..Default::default()
    };

    let exchange = async {
        send.send_head(&head).await?;
        recv.recv_head::<v1::ResponseHead>(frame::MAX_HEAD).await
    };
    let response = tokio::select! {
        biased;
        response = exchange => response.map_err(|_| lost(import, ErrorCode::ConnectionLost))?,
        () = call.link.stranded(session, &import.service, inbound.endpoint.port) => return Err(lost(import, ErrorCode::ConnectionLost)),
        _ = caller.stopped() => return Err(caller_has_left()),
    };
    if response.error.is_empty() {
        Ok(call.into())
    } else {
        Err(remote_failure(import, response, ErrorCode::ConnectionLost))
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
pub(super) fn lost(import: &Import, code: ErrorCode) -> Failure {
    failure(import, code, "the call was sent to the other mesh, and its response was lost")
}

/// Translates an error response of the other mesh, without copying any of its text.
pub(super) fn remote_failure(import: &Import, head: v1::ResponseHead, if_lost: ErrorCode) -> Failure {
    let Failure { code, retry_after, grpc_status, .. } = Failure::from_head(head);
    let translated = errors::before_response(code, if_lost);
    let grpc_status = if translated == code { grpc_status } else { None };
    Failure { retry_after, grpc_status, ..failure(import, translated, format_args!("the other mesh reports {code}")) }
}
