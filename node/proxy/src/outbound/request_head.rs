//! The head of a request, as sent to the remote node.

use std::borrow::Cow;

use bytes::Bytes;
use http::header::{EXPECT, HOST, HeaderName};
use http::request::Parts;
use http::uri::PathAndQuery;
use http::{Method, StatusCode, Version};
use starling_http::headers;
use starling_http::headers::ForwardedHeaders;
use starling_http::http1::RawTarget;
use starling_proto::Priority;
use starling_proto::hop_header::RequestHeaderFields;
use starling_proto::mesh::v1::{Protocol, StreamHeader};
use starling_telemetry::{Hop, TRACEPARENT, TRACESTATE, TraceContext};

use crate::MAX_REPLAY_BYTES;
use crate::ingress::ExternalRequest;
use crate::outbound::{Caller, Context, Destination};

/// Encodes the head of a request, anew for each attempt.
pub(super) struct RequestHeadBuilder<'r> {
    pub(super) caller: &'r Caller,
    source: &'r str,
    to: &'r Destination,
    /// Path of the service that the client called, if its route leads to another service or port.
    parent: &'r str,
    parent_port: u16,
    parts: &'r Parts,
    forwarded: ForwardedHeaders<'r>,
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

/// The target that the client sent, if a route has rewritten it.
#[derive(Debug, Clone)]
pub(super) struct OriginalTarget(pub(super) Vec<u8>);

/// Marks a request whose client closes its connection after the response.
#[derive(Debug, Clone)]
pub(super) struct LastRequest;

/// Marks a request that upgrades its connection.
#[derive(Debug, Clone)]
pub(super) struct SwitchTo {
    /// The protocol, as the client wrote it; `websocket` in lower case.
    pub(super) protocol: Bytes,
    /// The whole body of the request.
    pub(super) body: Bytes,
}

impl<'r> RequestHeadBuilder<'r> {
    /// `hop`: position of the request in its trace.
    pub(super) fn new(
        context: &'r Context,
        caller: &'r Caller,
        to: &'r Destination,
        parts: &'r Parts,
        hop: Hop,
        options: HeadOptions,
    ) -> Self {
        Self {
            caller,
            source: caller.source_path(),
            to,
            parent: "",
            parent_port: 0,
            parts,
            forwarded: ForwardedHeaders::new(&parts.headers),
            target: target(parts),
            authority: authority(context, to, parts),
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
        self.parts.extensions.get::<OriginalTarget>().map_or(&[], |target| &target.0)
    }

    /// Path of the calling service; empty if unknown.
    pub(super) const fn source(&self) -> &'r str {
        self.source
    }

    /// Whether a response with this status has no body, even if it declares a length (RFC 9110, section 8.6).
    pub(super) fn is_bodiless(&self, status: StatusCode) -> bool {
        self.parts.method == Method::HEAD || [StatusCode::NO_CONTENT, StatusCode::NOT_MODIFIED].contains(&status)
    }

    pub(super) fn method(&self) -> &'r str {
        self.parts.method.as_str()
    }

    pub(super) fn is_http2(&self) -> bool {
        self.parts.version == Version::HTTP_2
    }

    pub(super) fn is_external(&self) -> bool {
        is_external(self.parts)
    }

    pub(super) fn is_upgrade(&self) -> bool {
        !self.upgrade().is_empty()
    }

    fn upgrade(&self) -> &[u8] {
        self.parts.extensions.get::<SwitchTo>().map_or(&[], |switch| &switch.protocol)
    }

    /// Body of a request that upgrades its connection.
    pub(super) fn upgrade_body(&self) -> Bytes {
        self.parts.extensions.get::<SwitchTo>().map_or_else(Bytes::new, |switch| switch.body.clone())
    }

    /// Do the target and the forwarded headers exceed [`headers::MAX_HEADER_BYTES`], as encoded in HTTP/1.1?
    pub(super) fn is_too_large(&self) -> bool {
        let exceeds = |lines: usize| self.target.len() + self.parent_target().len() + lines > headers::MAX_HEADER_BYTES;
        // Counting all headers is faster than selecting the forwarded ones.
        let all = self.parts.headers.iter().map(|(name, value)| (name.as_str().as_bytes(), value.as_bytes()));
        exceeds(headers::encoded_len(all)) && exceeds(headers::encoded_len(self.header_lines()))
    }

    /// What the records of an upgraded connection need after a pause.
    pub(super) fn summary(&self) -> StreamHeader {
        StreamHeader {
            protocol: Protocol::Http.into(),
            source: self.source.to_owned(),
            method: Bytes::copy_from_slice(self.method().as_bytes()),
            target: Bytes::copy_from_slice(&self.target),
            pinned: self.to.pinned().to_owned(),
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
            method: self.parts.method.as_str().as_bytes(),
            target: &self.target,
            authority: &self.authority,
            headers: self.header_lines(),
            deadline_ms: remaining.inherited.unwrap_or(remaining.own),
            own_deadline_ms: remaining.inherited.and(Some(remaining.own)),
            attempt,
            depth: self.options.depth,
            priority: self.options.priority.number(),
            trace: &self.trace,
            no_body: self.options.no_body && self.upgrade_body().is_empty(),
            content_length: self.content_length(),
            upgrade,
            resumable: !upgrade.is_empty() && self.caller.is_plain_tcp,
            closes: upgrade.is_empty() && self.parts.extensions.get::<LastRequest>().is_some(),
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
            caller_address: self.caller.address,
            caller_pod,
        }
    }

    /// Declared length of the body. POST, PUT and PATCH without a body declare 0, since servers expect a length (RFC
    /// 9110, section 8.6).
    fn content_length(&self) -> Option<u64> {
        let declared = headers::content_length(&self.parts.headers);
        let expects_length = || [Method::POST, Method::PUT, Method::PATCH].contains(&self.parts.method);
        if self.options.no_body && !self.is_upgrade() {
            declared.map(|_| 0).or_else(|| expects_length().then_some(0))
        } else {
            declared
        }
    }

    /// Whether the body may exceed [`MAX_REPLAY_BYTES`].
    fn may_be_large(&self) -> bool {
        headers::content_length(&self.parts.headers).is_none_or(|length| length > MAX_REPLAY_BYTES as u64)
    }

    fn header_lines(&self) -> impl Iterator<Item = (&[u8], &[u8])> {
        // `Expect` is removed for clients without interim responses: they would never receive 100 (Continue).
        let is_excluded = |name: &HeaderName| {
            is_excluded(name)
                || (self.is_trace_private && (*name == TRACEPARENT || *name == TRACESTATE))
                || (!self.options.takes_interim && *name == EXPECT)
        };
        self.forwarded.lines(is_excluded)
    }
}

/// Whether the client is outside the mesh.
pub(super) fn is_external(parts: &Parts) -> bool {
    parts.extensions.get::<ExternalRequest>().is_some()
}

/// Headers that are not forwarded: the hop protocol has separate fields for them, or only the mesh may set them.
fn is_excluded(name: &HeaderName) -> bool {
    matches!(name.as_str(), "host" | "content-length") || headers::is_source_header(name.as_ref())
}

/// Path and query. A target in absolute form may lack the path (RFC 9112, section 3.2.1).
pub(super) fn target(parts: &Parts) -> Cow<'_, [u8]> {
    if let Some(RawTarget(target)) = parts.extensions.get() {
        return target[..].into();
    }
    let target = parts.uri.path_and_query().map_or("/", PathAndQuery::as_str);
    if target.starts_with('?') { format!("/{target}").into_bytes().into() } else { target.as_bytes().into() }
}

/// Host and port in the target, without user information.
pub(super) fn target_authority(parts: &Parts) -> Option<&[u8]> {
    Some(parts.uri.authority()?.as_str().rsplit('@').next()?.as_bytes())
}

/// Host that the client requested. The authority of the target takes precedence over `Host` (RFC 9112, section 3.2.2).
/// An HTTP/1.0 request may have neither: it gets the mesh name of the service.
pub(super) fn authority<'r>(context: &Context, to: &Destination, parts: &'r Parts) -> Cow<'r, [u8]> {
    if let Some(authority) = target_authority(parts) {
        return authority.into();
    }
    match parts.headers.get(HOST) {
        Some(host) if !host.is_empty() => host.as_bytes().into(),
        _ => format!("{}.{}", to.name(), context.state.suffix).into_bytes().into(),
    }
}
