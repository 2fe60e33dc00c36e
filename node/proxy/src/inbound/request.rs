//! An admitted request from another node, and the end of its response: failures, and waiting until it was received.

use std::pin::{Pin, pin};
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use futures_util::future::poll_immediate;
use http::{HeaderMap, Method};
use starling_balancing::{ConcurrencyPermit, Deadline, Outcome};
use starling_connection::drain::DrainHold;
use starling_connection::{RecvHalf, SendHalf, StreamError};
use starling_http::error_response::{self, ErrorFormat};
use starling_http::{Failure, headers};
use starling_identity::PeerIdentity;
use starling_policy::authorize::Permit;
use starling_proto::hop_header::Head;
use starling_proto::mesh::v1;
use starling_proto::{ErrorCode, Priority, Protocol};
use starling_telemetry::{Direction, Peer, RequestObserver, RequestRecord, ServedRequest, TraceContext};

use crate::inbound::application::{Application, LocalError};
use crate::inbound::authorization::ParentCall;
use crate::inbound::context::Context;
use crate::inbound::http1_client::Exchange;
use crate::inbound::http2_client::Lease;
use crate::inbound::http2_sharing::Sharing;
use crate::inbound::local_endpoint::{InFlight, LocalEndpoint};
use crate::inbound::quota::RateLimitHeaders;
use crate::out_of_line;

/// Response size above which the request stays active until the client's node has received everything, in bytes. A slow
/// client can leave so much in the buffers of the stream for a long time, and a node that ends must not cut it off.
const MAX_UNCONFIRMED_BYTES: u64 = 64 * 1024;

/// Maximum number of interim responses (1xx) to one request, for each second that it lasts.
const MAX_INTERIM_RATE: u64 = 100;

/// A request from another node. Its head was read, and its caller authorized.
pub(crate) struct InboundRequest {
    pub(crate) context: Arc<Context>,
    pub(crate) peer: Arc<PeerIdentity>,
    pub(crate) endpoint: Arc<LocalEndpoint>,
    /// Replaces the application of the endpoint if that should see the address of the calling pod or node.
    pub(crate) application_for_caller: Option<Box<Application>>,
    /// Proof that the caller may act for its service, and that this node may serve the destination.
    pub(crate) permit: Permit,
    pub(crate) head: Head<v1::StreamHeader>,
    /// The number that identifies the request's tunnel when it is paused for a restart; 0 if it cannot be paused.
    pub(crate) tunnel: u64,
    /// Set if the route of another service led here.
    pub(crate) parent_call: Option<Arc<ParentCall>>,
    /// Makes the context of this request available to the requests that the application sends for it.
    pub(crate) served: Option<ServedRequest>,
    pub(crate) started: Instant,
    /// The denial that policies in audit mode would cause.
    pub(crate) audited: Option<Arc<str>>,
    pub(crate) rate_limit_headers: RateLimitHeaders,
    /// Keeps the node from ending before the request is complete.
    pub(crate) drain_hold: DrainHold,
}

impl InboundRequest {
    /// The application to connect to.
    pub(super) fn application(&self) -> &Application {
        self.application_for_caller.as_deref().unwrap_or(&self.endpoint.application)
    }

    /// Begins the span of this node, and returns the `traceparent` for the application.
    pub(super) fn begin_span(&self, observer: &mut RequestObserver) -> Option<[u8; TraceContext::LEN]> {
        let span = observer.trace_from_node(&self.head.trace, &mut *self.context.rng()).context;

        let overridden = self.endpoint.traceparent.or_else(|| TraceContext::ingress_mode(&self.head.trace));
        let mode = overridden.unwrap_or_else(|| **self.context.state.inbound.traceparent.load());
        span.traceparent_for(&self.head.headers, mode, !self.endpoint.application.is_local())
    }

    /// Starts recording metrics, access log and trace.
    pub(super) fn observe(&self) -> RequestObserver {
        let protocol = self.upstream_protocol();
        let source = self.permit.source().cloned();
        let destination = self.endpoint.service.clone();
        let record = RequestRecord {
            method: protocol.is_http().then(|| Method::from_bytes(&self.head.method).unwrap_or_default()),
            target: self.head.target.clone(),
            peer: Peer::Node(self.peer.spiffe.clone()),
            endpoint: Some(self.context.state.identity.load().spiffe().clone()),
            version: self.endpoint.version.clone(),
            attempts: 1,
            policy: self.audited.clone(),
            port: self.endpoint.port,
            is_pinned: !self.head.pinned.is_empty(),
            ..RequestRecord::new(Direction::Inbound, protocol, source, destination)
        };

        let mut observer = RequestObserver::new(&self.context.state.telemetry, record, self.started);
        if let Some(traffic) = self.endpoint.traffic.get() {
            observer.count_for(traffic);
        }
        if self.head.attempt > 0 {
            observer.mark_as_retry();
        }
        observer
    }

    /// Applies the concurrency limit of the endpoint.
    pub(crate) fn admit(&self) -> Result<ConcurrencyPermit, Failure> {
        let priority = Priority::from_number(self.head.priority);
        let now = Instant::now();
        let timeout = Deadline::from_hop(self.head.deadline_ms, self.started).remaining(now);
        let admitted = self.endpoint.limiter.try_begin(priority, timeout, now);
        admitted.map_err(|shed| Failure::overloaded(shed.to_string(), shed.retry_after))
    }

    /// Applies the concurrency limit to a connection or a UDP flow, until it ends. Returns `None` unless the service is
    /// declared as TCP or UDP, because connections of HTTP services can be idle.
    pub(crate) fn admit_connection(&self) -> Result<Option<ConcurrencyPermit>, Failure> {
        if !matches!(self.endpoint.protocol, Protocol::Tcp | Protocol::Udp) {
            return Ok(None);
        }
        let admitted = self.endpoint.limiter.try_open(Instant::now());
        admitted.map_err(|shed| Failure::overloaded(shed.to_string(), shed.retry_after))
    }

    /// Waits for a connection to the application, and reports the result to its passive health check.
    pub(super) async fn connected<T>(
        &self,
        send: &SendHalf,
        connecting: Pin<&mut (impl Future<Output = Result<T, LocalError>> + Send)>,
    ) -> Result<T, Failure> {
        let result = self.unless_cancelled(send, connecting).await?;
        self.endpoint.on_connect_result(!matches!(result, Err(LocalError::Connect { .. })));
        Ok(result?)
    }

    /// Awaits `connecting`. Fails if the caller has left while the application is busy.
    pub(super) async fn unless_cancelled<T>(
        &self,
        send: &SendHalf,
        mut connecting: Pin<&mut (impl Future<Output = T> + Send)>,
    ) -> Result<T, Failure> {
        match poll_immediate(connecting.as_mut()).await {
            Some(result) => Ok(result),
            None => out_of_line(|| self.wait_for_application(send, connecting)).await,
        }
    }

    async fn wait_for_application<T>(
        &self,
        send: &SendHalf,
        connecting: Pin<&mut impl Future<Output = T>>,
    ) -> Result<T, Failure> {
        let cancelled = async {
            // A dead address must be detected even if all callers leave sooner.
            let earliest = self.started + 2 * self.application().connect_timeout();
            tokio::time::sleep_until(earliest.into()).await;
            send.stopped().await
        };

        tokio::select! {
            biased;
            result = connecting => Ok(result),
            _ = cancelled => Err(caller_has_left()),
        }
    }

    /// Load report for the client: load of the endpoint, and retries further down the call chain.
    pub(crate) fn load(&self) -> v1::Load {
        let state = &self.context.state;
        let downstream_retries = state.downstream_retries.report(
            &state.discovery.clusters,
            &self.endpoint.service,
            &self.head.source,
            Instant::now,
        );
        self.endpoint.load(state.inbound.epoch, downstream_retries)
    }

    /// Records that the response has begun.
    pub(crate) fn on_response(
        &self,
        limit_permit: ConcurrencyPermit,
        in_flight: &InFlight,
        outcome: Outcome,
        now: Instant,
    ) {
        limit_permit.on_response(now);
        if outcome == Outcome::Success {
            in_flight.on_response(now - self.started, now);
        }
        if let Some(served) = &self.served {
            served.on_response(now);
        }
    }

    /// Protocol used with the application: the declared one or, for `detect` and for gRPC calls, the client's.
    pub(crate) fn upstream_protocol(&self) -> Protocol {
        match (self.head.protocol(), self.endpoint.protocol) {
            (v1::Protocol::Tcp, _) => Protocol::Tcp,
            (v1::Protocol::Udp, _) => Protocol::Udp,
            (_, declared @ (Protocol::Http2 | Protocol::Grpc)) => declared,
            (v1::Protocol::Http2, Protocol::Detect) if !self.endpoint.is_http1_only() || self.is_grpc() => {
                Protocol::Http2
            }
            (v1::Protocol::Http2, Protocol::Http) if !self.endpoint.is_http1_only() && self.is_grpc() => {
                Protocol::Http2
            }
            _ => Protocol::Http,
        }
    }

    /// Whether this is a gRPC call, which requires HTTP/2.
    fn is_grpc(&self) -> bool {
        ErrorFormat::from_headers(&self.head.headers) == ErrorFormat::Grpc
    }

    /// Detects whether an application supports HTTP/2, unless it declares that. The client's version does not show it: a client
    /// that negotiated HTTP/2 in a TLS handshake speaks both versions, and some `http` servers accept gRPC over HTTP/1.1.
    pub(super) async fn detect_http2(&self, send: &SendHalf) {
        let may_fall_back = match self.endpoint.protocol {
            Protocol::Detect => !self.is_grpc(),
            declared => declared == Protocol::Http,
        };

        if may_fall_back && self.upstream_protocol() == Protocol::Http2 && self.application().import().is_none() {
            let leasing = self.context.http2_pool.lease(self.application(), &self.context.resolver, Sharing::Shared);
            if let Ok(Err(error)) = self.unless_cancelled(send, pin!(leasing)).await
                && error.is_http2_unsupported()
            {
                self.endpoint.set_http1_only(true);
            }
        }
    }
}

/// Result of an exchange with the application that did not fail.
pub(super) enum ExchangeResult {
    /// The response was sent.
    Complete,
    /// The application switched to another protocol. The connection carries opaque bytes from now on.
    SwitchedHttp1(Box<Exchange>, RecvHalf),
    /// Like `SwitchedHttp1`, for an HTTP/2 stream.
    SwitchedHttp2(Box<(h2::RecvStream, h2::SendStream<Bytes>, RecvHalf, Lease)>),
}

pub(super) enum ExchangeFailure {
    /// No response has begun: an error response can be sent.
    BeforeResponse(Failure),
    /// The response had begun.
    DuringResponse(Failure),
}

/// Waits until a large response was received; any response, if the node drains.
pub(super) async fn wait_until_received(inbound: &InboundRequest, observer: RequestObserver, send: &SendHalf) {
    let bytes = observer.response_bytes();
    drop(observer);
    if bytes > MAX_UNCONFIRMED_BYTES || inbound.drain_hold.is_draining() {
        let _ = out_of_line(|| send.stopped()).await;
    }
}

/// Reports a failed request to the client's node.
pub(super) async fn report_failure(
    inbound: &InboundRequest,
    failure: ExchangeFailure,
    mut observer: RequestObserver,
    mut send: SendHalf,
) {
    match failure {
        // A reset of the hop stream could not carry the gRPC status.
        ExchangeFailure::DuringResponse(failure) if failure.grpc_status.is_some() => {
            let mut headers = HeaderMap::new();
            error_response::insert_grpc_headers(&failure, &mut headers);
            observer.fail(failure.code, &failure);
            // An error means that the client has disconnected.
            let _ = send.send_trailers(&v1::Trailers { headers: headers::to_wire(&headers), load: None }).await;
        }
        ExchangeFailure::DuringResponse(failure) => {
            send.reset(failure.code);
            observer.fail(failure.code, &failure);
        }
        ExchangeFailure::BeforeResponse(failure) => {
            if inbound.endpoint.is_http1_only() {
                inbound.endpoint.set_http1_only(false);
            }
            observer.fail(failure.code, &failure);
            send_error(&mut send, failure, Some(inbound.load())).await;
        }
    }
}

#[cold]
pub(super) fn before_response(limit_permit: ConcurrencyPermit, failure: Failure) -> ExchangeFailure {
    if failure.code == ErrorCode::Cancelled {
        limit_permit.on_cancelled(Instant::now());
    }
    ExchangeFailure::BeforeResponse(failure)
}

/// Converts an error in sending a response to the client's node.
pub(super) fn send_failure(error: StreamError) -> Failure {
    match error {
        // The trailers exceed the limit of the hop.
        StreamError::MalformedStream(too_large) => Failure::new(ErrorCode::UpstreamProtocol, too_large.to_string()),
        error => cancelled(error),
    }
}

#[allow(clippy::needless_pass_by_value, reason = "for `map_err`")]
pub(super) fn cancelled(error: StreamError) -> Failure {
    Failure::new(ErrorCode::Cancelled, error.to_string())
}

pub(super) fn caller_has_left() -> Failure {
    Failure::new(ErrorCode::Cancelled, "the caller went away")
}

/// Maximum number of interim responses to a request that has lasted `elapsed`. The limit ends a flood, but not the progress
/// reports of a long request.
pub(super) const fn max_interim_responses(elapsed: Duration) -> u64 {
    MAX_INTERIM_RATE * (elapsed.as_secs() + 1)
}

pub(super) fn too_many_interim_responses(inbound: &InboundRequest) -> Failure {
    let detail = format!(
        "{} sent over {MAX_INTERIM_RATE} interim responses a second to one request",
        inbound.endpoint.application
    );
    Failure::new(ErrorCode::UpstreamProtocol, detail)
}

/// Sends an error response. `load` is the load report of the endpoint, if there is one.
pub(crate) async fn send_error(send: &mut SendHalf, failure: Failure, load: Option<v1::Load>) {
    let sending = {
        let head = v1::ResponseHead {
            status: failure.code.status().into(),
            error: failure.code.as_str().to_owned(),
            over_quota: failure.code == ErrorCode::Quota,
            link_down: failure.is_link_down,
            headers: failure.headers(),
            detail: failure.detail,
            no_body: true,
            load,
            ..Default::default()
        };
        send.send_head_and(&head, Bytes::new(), true)
    };
    // An error means that the client has disconnected.
    let _ = sending.await;
}
