//! The head of a request, as sent to the remote node.

use std::borrow::Cow;

use bytes::Bytes;
use http::{Method, StatusCode, Version};
use starling_http::{RequestHead, headers};
use starling_proto::header_list::KnownSet;
use starling_proto::hop_header::RequestHeaderFields;
use starling_proto::mesh::v1::{LinkLoss, Protocol, StreamHeader};
use starling_proto::{Known, Priority};
use starling_telemetry::{Hop, TraceContext};

use crate::MAX_REPLAY_BYTES;
use crate::outbound::{Caller, Context, Destination};

/// Encodes the head of a request, anew for each attempt.
pub(super) struct RequestHeadBuilder<'r> {
    pub(super) caller: &'r Caller,
    source: &'r str,
    to: &'r Destination,
    /// Path of the service that the client called, if its route leads to another service or port.
    parent: &'r str,
    parent_port: u16,
    request: &'r RequestHead,
    target: Cow<'r, [u8]>,
    authority: Cow<'r, [u8]>,
    /// Trace context for the remote node.
    trace: [u8; TraceContext::SHORT],
    /// The client sent no valid `traceparent`, so neither that nor its `tracestate` is forwarded.
    is_trace_private: bool,
    options: HeadOptions,
}

/// Properties of a request that its HTTP head does not contain.
#[derive(Debug, Clone, Copy)]
pub(super) struct HeadOptions {
    pub(super) no_body: bool,
    /// The client accepts interim responses (1xx).
    pub(super) takes_interim: bool,
    pub(super) priority: Priority,
    /// Number of mesh hops above this request in its call chain.
    pub(super) depth: u32,
    /// Number of the client's connection, if the application authenticates it.
    pub(super) client_connection: u64,
    pub(super) is_mirrored: bool,
}

/// The time that a request has left, in milliseconds.
#[derive(Debug, Clone, Copy)]
pub(super) struct RemainingMillis {
    /// 0: no limit.
    pub(super) own: u32,
    /// The time of the parent request, if that is shorter.
    pub(super) inherited: Option<u32>,
}

impl<'r> RequestHeadBuilder<'r> {
    /// `hop`: position of the request in its trace.
    pub(super) fn new(
        context: &'r Context,
        caller: &'r Caller,
        to: &'r Destination,
        request: &'r RequestHead,
        hop: Hop,
        options: HeadOptions,
    ) -> Self {
        Self {
            caller,
            source: caller.source_path(),
            to,
            parent: "",
            parent_port: 0,
            request,
            target: request.target(),
            authority: authority(context, to, request),
            trace: hop.context.to_bytes_with(caller.traceparent),
            is_trace_private: hop.context.is_private(),
            options,
        }
    }

    /// Names the service that the client called, so that its policies and its quota follow the request.
    pub(super) fn called_as(self, called: &'r Destination) -> Self {
        Self { parent: called.service.path(), parent_port: called.port, ..self }
    }

    fn parent_target(&self) -> &[u8] {
        if self.parent.is_empty() {
            return &[];
        }
        self.request.original_target.as_deref().unwrap_or_default()
    }

    /// Path of the calling service; empty if unknown.
    pub(super) const fn source(&self) -> &'r str {
        self.source
    }

    /// Whether a response with this status has no body, even if it declares a length (RFC 9110, section 8.6).
    pub(super) fn is_bodiless(&self, status: StatusCode) -> bool {
        self.request.method == Method::HEAD || [StatusCode::NO_CONTENT, StatusCode::NOT_MODIFIED].contains(&status)
    }

    pub(super) fn method(&self) -> &'r str {
        self.request.method.as_str()
    }

    pub(super) fn is_http2(&self) -> bool {
        self.request.version == Version::HTTP_2
    }

    pub(super) fn is_external(&self) -> bool {
        self.request.is_external
    }

    pub(super) fn is_upgrade(&self) -> bool {
        !self.upgrade().is_empty()
    }

    fn upgrade(&self) -> &[u8] {
        self.request.upgrade.as_ref().map_or(&[], |upgrade| &upgrade.protocol)
    }

    /// Body of a request that upgrades its connection.
    pub(super) fn upgrade_body(&self) -> Bytes {
        self.request.upgrade.as_ref().map_or_else(Bytes::new, |upgrade| upgrade.body.clone())
    }

    /// Whether the target and the forwarded headers exceed [`headers::MAX_HEADER_BYTES`], as encoded in HTTP/1.1.
    pub(super) fn is_too_large(&self) -> bool {
        let exceeds = |lines: usize| self.target.len() + self.parent_target().len() + lines > headers::MAX_HEADER_BYTES;
        exceeds(self.request.headers.max_encoded_length()) && exceeds(headers::encoded_len(self.header_lines()))
    }

    /// The fields that the records of an upgraded connection need after a pause.
    pub(super) fn summary(&self) -> StreamHeader {
        StreamHeader {
            protocol: Protocol::Http.into(),
            source: self.source.to_owned(),
            method: Bytes::copy_from_slice(self.method().as_bytes()),
            target: Bytes::copy_from_slice(&self.target),
            pinned: self.to.pinned().to_owned(),
            names_instance: self.to.ignores_home(),
            ..StreamHeader::default()
        }
    }

    /// The head of one attempt. `time_runs`: the remaining time elapses while the body is still being sent.
    pub(super) fn head<'h>(
        &'h self,
        attempt: u32,
        instance: u32,
        caller_pod: &'h [u8],
        remaining: RemainingMillis,
        time_runs: bool,
        charged: bool,
    ) -> RequestHeaderFields<'h, impl Iterator<Item = (&'h [u8], &'h [u8])>> {
        let upgrade = self.upgrade();
        RequestHeaderFields {
            protocol: if self.is_http2() { Protocol::Http2 } else { Protocol::Http },
            source: self.source,
            destination: self.to.service.path(),
            destination_port: self.to.port,
            instance,
            method: self.request.method.as_str().as_bytes(),
            target: &self.target,
            authority: &self.authority,
            headers: self.header_lines(),
            deadline_ms: remaining.inherited.unwrap_or(remaining.own),
            own_deadline_ms: remaining.inherited.and(Some(remaining.own)),
            attempt,
            depth: self.options.depth,
            priority: self.options.priority.number(),
            trace: &self.trace,
            no_body: self.options.no_body
                && self.request.upgrade.as_ref().is_none_or(|upgrade| upgrade.body.is_empty()),
            content_length: self.content_length(),
            upgrade,
            resumable: !upgrade.is_empty() && self.caller.can_pause,
            closes: upgrade.is_empty() && self.request.is_last,
            takes_interim: self.options.takes_interim,
            time_runs: time_runs && !self.options.no_body,
            tells_taken: !self.options.no_body && self.may_be_large(),
            client_connection: self.options.client_connection,
            mirrored: self.options.is_mirrored,
            charged,
            parent: self.parent,
            parent_port: self.parent_port,
            parent_target: self.parent_target(),
            pinned: self.to.pinned(),
            names_instance: self.to.names_instance,
            caller_address: self.caller.address,
            caller_pod,
            link_loss: LinkLoss::Leave,
            relay: 0,
        }
    }

    /// Declared length of the body. POST, PUT and PATCH without a body declare 0, since servers expect a length (RFC
    /// 9110, section 8.6).
    fn content_length(&self) -> Option<u64> {
        let declared = self.request.content_length();
        let expects_length = || [Method::POST, Method::PUT, Method::PATCH].contains(&self.request.method);
        if self.options.no_body && !self.is_upgrade() {
            declared.map(|_| 0).or_else(|| expects_length().then_some(0))
        } else {
            declared
        }
    }

    /// Whether the body may exceed [`MAX_REPLAY_BYTES`].
    fn may_be_large(&self) -> bool {
        self.request.content_length().is_none_or(|length| length > MAX_REPLAY_BYTES as u64)
    }

    fn header_lines(&self) -> impl Iterator<Item = (&[u8], &[u8])> {
        // The hop has separate fields for these.
        let mut excluded = KnownSet::of(&[Known::Host, Known::ContentLength]);
        if self.is_trace_private {
            excluded = excluded.with(Known::Traceparent).with(Known::Tracestate);
        }
        if !self.options.takes_interim {
            // The client would never receive 100 (Continue).
            excluded = excluded.with(Known::Expect);
        }

        headers::for_hop(&self.request.headers, excluded)
    }
}

/// Host that the client requested. The authority of the target takes precedence over `Host` (RFC 9112, section 3.2.2).
/// An HTTP/1.0 request may have neither: it gets the mesh name of the service.
pub(super) fn authority<'r>(context: &Context, to: &Destination, request: &'r RequestHead) -> Cow<'r, [u8]> {
    if let Some(authority) = request.target_authority() {
        return authority.into();
    }
    match request.headers.get(Known::Host) {
        Some(host) if !host.is_empty() => host.into(),
        _ => format!("{}.{}", to.name(), context.state.suffix).into_bytes().into(),
    }
}
