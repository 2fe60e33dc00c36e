//! One HTTP request of a local program or an ingress client: its options, its way to a cluster, and its response.

use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicU32};
use std::time::{Duration, Instant};

use http::StatusCode;
use http_body::Body;
use parking_lot::Mutex;
use starling_balancing::recovery::{CallKind, CallProfile, Failover, OtherBackend, Recovery};
use starling_balancing::{Cluster, Deadline, Outcome, RetryPolicy, RoutePolicy, parse_grpc_timeout, parse_timeout};
use starling_http::bulk_prediction::UnknownLength;
use starling_http::error_response::ErrorFormat;
use starling_http::hop_body::HopBody;
use starling_http::http1::ReasonPhrase;
use starling_http::{Failure, RequestHead, headers};
use starling_proto::{Endpoint, ErrorCode, Known, Priority, RouteSettings, ServiceName};
use starling_routes::{Backend, baggage};
use starling_telemetry::{BodyKind, Hop, InheritedContext, InheritedDeadline, RequestObserver};

use crate::departures::WaitLimits;
use crate::outbound::attempts::{Attempts, NoResponse};
use crate::outbound::charges::Charges;
use crate::outbound::exchange::AttemptResponse;
use crate::outbound::primary_watch::PrimaryWatch;
use crate::outbound::request::OutboundRequest;
use crate::outbound::request_body::{ReplayBody, RequestBody};
use crate::outbound::request_head::{HeadOptions, RequestHeadBuilder};
use crate::outbound::response::{
    ClientHead, ClientResponse, InterimResponses, ProxyResponse, ResponseBody, ResponseGuard,
};
use crate::outbound::resume;
use crate::outbound::tcp::{OpenStream, Tunnel};
use crate::outbound::time_limits::TimeLimits;
use crate::outbound::{Caller, Context, Destination, response, session};
use crate::relay;

/// The properties of a request that do not depend on where it is sent.
pub(super) struct Call<'c> {
    pub(super) context: &'c Arc<Context>,
    pub(super) caller: &'c Caller,
    /// The service that the client has called.
    pub(super) to: &'c Destination,
    pub(super) hop: Hop,
    pub(super) error_format: ErrorFormat,
    interim_responses: &'c InterimResponses,
    pub(super) started: Instant,
    inherited: Option<InheritedContext>,
    /// Time for which faults have delayed the request, in milliseconds.
    pub(super) delayed: AtomicU32,
    pub(super) has_awaited_node: AtomicBool,
    charges: Charges,
}

/// The endpoints that a request is sent to.
pub(super) struct Target<'t> {
    /// The service that they offer.
    pub(super) to: &'t Destination,
    pub(super) cluster: Arc<Cluster>,
    /// Timeouts and retries of the rule that has chosen them.
    pub(super) settings: Option<&'t RouteSettings>,
    pub(super) failover: Option<Failover>,
    /// Whether another backend of that rule can serve now.
    pub(super) other_backend: &'t (dyn Fn() -> OtherBackend + Sync),
    /// A copy for a mirror adds nothing to the retry budget, and counts in no quota.
    pub(super) is_mirrored: bool,
}

impl<'t> Target<'t> {
    /// All instances of a service.
    pub(super) const fn service(to: &'t Destination, cluster: Arc<Cluster>) -> Self {
        Self { to, cluster, settings: None, failover: None, other_backend: &|| OtherBackend::None, is_mirrored: false }
    }
}

/// The result of [`Call::forward`].
#[allow(clippy::large_enum_variant, reason = "nearly always the large variant")]
pub(super) enum Forwarded {
    Response(ProxyResponse),
    /// The request may be sent to another backend of its rule. It has the error of the last attempt, if that has ended.
    FailOver(RequestObserver, Option<ErrorCode>),
}

impl Forwarded {
    /// The response of a target without [`Failover`] and other backends.
    pub(super) fn into_response(self) -> ProxyResponse {
        match self {
            Self::Response(response) => response,
            Self::FailOver(..) => unreachable!("the target has no failover"),
        }
    }
}

/// The body for the attempts of a request; `None` if it is empty.
pub(super) fn replayable(body: RequestBody, observer: &mut RequestObserver) -> Option<ReplayBody<RequestBody>> {
    let body = (!body.is_end_stream()).then(|| ReplayBody::new(body))?;
    observer.count_request_body(body.counter());
    Some(body)
}

impl<'c> Call<'c> {
    /// Begins to observe a request, and adds the versions that it inherits to its `baggage`.
    pub(super) fn begin(
        context: &'c Arc<Context>,
        caller: &'c Caller,
        to: &'c Destination,
        head: &mut RequestHead,
        interim_responses: &'c InterimResponses,
    ) -> (Self, RequestObserver) {
        let started = Instant::now();
        let error_format = ErrorFormat::from_headers(&head.headers);
        let mut observer = caller.observe_request(&context.state.telemetry, &to.service, head, error_format, started);
        let hop = match &caller.foreign {
            None => observer.trace_from_headers(&head.headers, &mut *context.rng()),
            Some(foreign) => observer.trace_from_node(&foreign.trace, &mut *context.rng()),
        };

        let source = if hop.parent.is_some() { caller.source.as_ref() } else { None };
        let inherited = source.and_then(|source| match &caller.foreign {
            None => context.state.context_propagation.inherited(hop.context.trace_id(), source),
            Some(foreign) => Some(foreign.inherited.clone()),
        });
        if let Some(InheritedContext { versions: Some(versions), .. }) = &inherited {
            baggage::add_missing(&mut head.headers, versions);
        }

        (
            Self {
                context,
                caller,
                to,
                hop,
                error_format,
                interim_responses,
                started,
                inherited,
                delayed: AtomicU32::new(0),
                has_awaited_node: AtomicBool::new(false),
                charges: Charges::default(),
            },
            observer,
        )
    }

    /// Whether this backend would take the request across a second link.
    pub(super) fn is_transit(&self, backend: &ServiceName) -> bool {
        self.caller.foreign.is_some() && self.context.state.links.is_foreign(backend)
    }

    /// Whether a route may send the request, or a copy of it, to this backend.
    pub(super) fn may_use(&self, backend: &Backend) -> bool {
        backend.is_for(self.caller.source.as_ref()) && !self.is_transit(&backend.service)
    }

    /// An error response of the mesh.
    #[cold]
    pub(super) fn fail(&self, observer: RequestObserver, failure: &Failure) -> ProxyResponse {
        ProxyResponse::Complete(response::recorded_error(observer, self.to, failure, self.error_format))
    }

    /// The deadline that the request has at this cluster, with these settings of a rule.
    pub(super) fn deadline(
        &self,
        cluster: &Cluster,
        settings: Option<&RouteSettings>,
        head: &RequestHead,
    ) -> Option<Instant> {
        self.options(cluster, settings, head).ok()?.earliest_deadline()
    }

    /// How long the request may wait for an endpoint that has left, and is therefore in no cluster.
    pub(super) fn wait_limits_for(
        &self,
        endpoint: &Endpoint,
        settings: Option<&RouteSettings>,
        head: &RequestHead,
    ) -> WaitLimits {
        let clusters = self.context.state.discovery.clusters.load();
        let local = [&self.to.service, &endpoint.key.service].map(|service| clusters.local_route(service));
        let routes = local.into_iter().chain([settings, Some(&*endpoint.route)]).flatten();
        let policy = RoutePolicy::from(&routes.fold(RouteSettings::default(), |merged, route| merged.or(route)));

        let Ok(options) = RequestOptions::new(head, &policy, self.context, self.started) else {
            return WaitLimits::default();
        };
        let awaits_program = self.may_await_program() && options.retry.allows_retries();
        WaitLimits { awaits_program, deadline: options.inherit(self.inherited.as_ref()).earliest_deadline() }
    }

    /// The node of a caller in a linked mesh does the waiting, so that waits do not add up.
    const fn may_await_program(&self) -> bool {
        self.caller.foreign.is_none() && !self.to.has_fallback
    }

    /// The timeout, retries and priority of a request. In order of precedence, they come from its headers, `[[route]]` of
    /// this node, the rule, and the service.
    fn options(
        &self,
        cluster: &Cluster,
        settings: Option<&RouteSettings>,
        head: &RequestHead,
    ) -> Result<RequestOptions, String> {
        let mut options = if let Some(settings) = settings {
            let clusters = self.context.state.discovery.clusters.load();
            let (backend, owner) = cluster.declared_routes();
            let local =
                clusters.local_route(&self.to.service).map_or_else(|| backend.clone(), |route| route.or(backend));
            let policy = RoutePolicy::from(&local.or(settings).or(owner));
            let attempt_timeout = if local.try_timeout.is_none() { settings.try_timeout } else { None };
            RequestOptions { attempt_timeout, ..RequestOptions::new(head, &policy, self.context, self.started)? }
        } else {
            RequestOptions::new(head, cluster.policy(), self.context, self.started)?
        };

        // The timeout begins anew at the end of a request body, so subtract the delay of faults, which would otherwise not
        // count.
        if let delayed @ 1.. = self.delayed.load(Relaxed)
            && options.timeout < RouteSettings::NO_TIMEOUT
        {
            options.timeout = options.timeout.saturating_sub(Duration::from_millis(delayed.into()));
        }
        Ok(options.inherit(self.inherited.as_ref()))
    }

    /// Whether a route has chosen another service or port than the client.
    fn is_diverted_to(&self, to: &Destination, cluster: &Cluster) -> bool {
        let called_port = || self.to.pool(&self.context.state.discovery.clusters.load())?.further_port();
        to.service != self.to.service || (to.port != self.to.port && cluster.further_port() != called_port())
    }

    /// Sends the request to endpoints of the target until it has a response.
    pub(super) async fn forward(
        &self,
        Target { to, cluster, settings, failover, other_backend, is_mirrored }: Target<'_>,
        head: &RequestHead,
        body: Option<ReplayBody<RequestBody>>,
        observer: RequestObserver,
    ) -> Forwarded {
        let Self { context, caller, interim_responses, started, .. } = *self;
        let error = |observer, failure: &Failure| Forwarded::Response(self.fail(observer, failure));
        let options = match self.options(&cluster, settings, head) {
            Ok(options) => options,
            Err(detail) => return error(observer, &Failure::new(ErrorCode::BadRequest, detail)),
        };
        if options.authenticates_connection {
            caller.authenticated.begin(&mut *context.rng());
        }

        let RequestOptions { timeout, deadline, inherited_deadline, attempt_timeout, retry, priority, .. } = options;
        if !cluster.throttle(priority).admit(&mut *context.rng(), started) {
            return error(observer, &throttled(&to.service));
        }
        // Throttled requests do not add to the retry budget.
        if !is_mirrored {
            cluster.budget().on_request(started);
        }

        let head_options = HeadOptions {
            no_body: body.is_none(),
            takes_interim: interim_responses.is_enabled(),
            priority,
            depth: self.inherited.as_ref().map_or(0, |inherited| inherited.depth),
            client_connection: caller.authenticated.number(),
            is_mirrored,
        };
        let session = session::of_request(context, caller, cluster.split_by(), &head.headers);
        let mut builder = RequestHeadBuilder::new(context, caller, to, head, self.hop, head_options);
        if self.is_diverted_to(to, &cluster) {
            builder = builder.called_as(self.to);
        }
        if builder.is_too_large() {
            let detail = format!("the request head exceeds {} bytes", headers::MAX_HEADER_BYTES);
            return error(observer, &Failure::new(ErrorCode::HeaderTooLarge, detail));
        }

        let size = context.state.bulk_predictor.predict(&to.service, head, body.is_some());
        let request = OutboundRequest {
            context,
            to,
            started,
            other_backend,
            head: builder,
            body,
            time_limits: TimeLimits::new(timeout, deadline, inherited_deadline, attempt_timeout),
            retries_timeouts: settings.is_some_and(|settings| settings.retries.is_some()),
            interim_responses,
            observer: Mutex::new(observer),
            size,
            has_response: AtomicBool::new(false),
            charges: &self.charges,
        };

        let kind = CallKind::of_request(request.head.method(), &retry);
        let kind = if caller.foreign.is_some() { kind.for_foreign_caller() } else { kind };
        let awaits_program = !is_mirrored && self.may_await_program();
        let is_pinned = to.pin.is_some();
        let profile = CallProfile { kind, started, session, is_pinned, priority, failover, awaits_program };
        let mut recovery = Recovery::new(profile, retry, started);
        if self.has_awaited_node.load(Relaxed) {
            recovery.on_node_awaited();
        }
        let mut attempts = Attempts::new(&request, cluster, recovery);

        match attempts.run().await {
            Ok(response) => {
                let cluster = attempts.into_cluster();
                caller.authenticated.on_response(response.pick.endpoint());
                let session = cluster.split_by().map(|split_by| (split_by, Arc::clone(response.pick.endpoint())));

                let mut response = into_proxy_response(request, to, *response, self.error_format);
                if let (Some((split_by, endpoint)), ProxyResponse::Complete(response)) = (session, &mut response) {
                    session::set_endpoint_cookies(split_by, &endpoint, &mut response.head.headers);
                }
                Forwarded::Response(response)
            }
            Err(NoResponse::FailOver(error)) => Forwarded::FailOver(request.observer.into_inner(), error),
            Err(NoResponse::Failed(failure)) => {
                if failure.code == ErrorCode::Overloaded {
                    attempts.cluster().throttle(priority).on_refused(Instant::now());
                }
                context.state.discovery.refused_pod_ports.on_failure(to, failure.code);
                error(request.observer.into_inner(), &failure)
            }
        }
    }
}

fn throttled(service: &ServiceName) -> Failure {
    let why = format!("{service} rejects most requests of this node, so this one was not sent");
    Failure::overloaded(why, Duration::ZERO)
}

/// Options of one request. Headers set by the client take precedence over the service's route.
struct RequestOptions {
    timeout: Duration,
    deadline: Deadline,
    inherited_deadline: Option<InheritedDeadline>,
    attempt_timeout: Option<Duration>,
    retry: RetryPolicy,
    /// `None`: the client declares none.
    declared_priority: Option<Priority>,
    priority: Priority,
    /// The credentials are for the client's connection instead of the request.
    authenticates_connection: bool,
}

impl RequestOptions {
    fn new(head: &RequestHead, policy: &RoutePolicy, context: &Context, now: Instant) -> Result<Self, String> {
        let timeout = policy.timeout.unwrap_or_else(|| context.state.settings.load().defaults.timeout);

        let mut declared: Option<Deadline> = None;
        if let Some(value) = head.headers.get(Known::StarlingTimeout) {
            let requested = parse_timeout(value).map_err(|error| format!("starling-timeout: {error}"))?;
            declared = Some(Deadline::declared(requested, now));
        }
        if let Some(value) = head.headers.get(Known::GrpcTimeout) {
            let requested = parse_grpc_timeout(value).ok_or("grpc-timeout: write up to 8 digits and one of HMSmun")?;
            // Clients outside the mesh may shorten the timeout of the service, but not extend it.
            if !head.is_external || requested < timeout {
                let requested = Deadline::declared(requested, now);
                declared = Some(declared.map_or(requested, |declared| declared.earliest(requested)));
            }
        }
        let deadline = declared.unwrap_or_else(|| Deadline::undeclared(timeout, now));

        let mut retry = policy.retry;
        if let Some(value) = head.headers.get(Known::StarlingRetries) {
            let retries = RetryPolicy::parse(value).ok_or("starling-retries: write one digit")?;
            retry = retry.with_retries(retries);
        }

        let declared_priority = match head.headers.get(Known::StarlingPriority) {
            Some(value) => {
                Some(Priority::from_name(value).ok_or("starling-priority: write background, low, normal or high")?)
            }
            None => None,
        };
        let priority = declared_priority.unwrap_or(policy.priority);

        Ok(Self {
            timeout,
            deadline,
            inherited_deadline: None,
            attempt_timeout: None,
            retry,
            declared_priority,
            priority,
            authenticates_connection: head
                .headers
                .get(Known::Authorization)
                .is_some_and(headers::authenticates_connection),
        })
    }

    fn earliest_deadline(&self) -> Option<Instant> {
        self.deadline.limited_to(self.inherited_deadline.as_ref().and_then(InheritedDeadline::enforced)).at()
    }

    /// Applies the deadline and the priority of the parent request. A priority declared by the client takes precedence.
    fn inherit(self, inherited: Option<&InheritedContext>) -> Self {
        let Some(inherited) = inherited else { return self };

        // A parent of normal priority does not change the priority of the service.
        let inherited_priority = Some(inherited.priority).filter(|priority| *priority != Priority::Normal);
        Self {
            inherited_deadline: inherited.deadline.clone(),
            priority: self.declared_priority.or(inherited_priority).unwrap_or(self.priority),
            ..self
        }
    }
}

fn into_proxy_response(
    request: OutboundRequest<'_>,
    to: &Destination,
    response: AttemptResponse,
    error_format: ErrorFormat,
) -> ProxyResponse {
    let AttemptResponse { is_hedge, at: now, mut head, recv, send, remaining_body, mut pick, outstanding, .. } =
        response;
    let OutboundRequest { context, head: request_head, body, time_limits, observer, size, .. } = request;
    let mut observer = observer.into_inner();

    if observer.attempts() > 1 {
        observer.on_endpoint(pick.endpoint());
    }
    if is_hedge {
        context.state.telemetry.on_hedge();
    }

    if let Some(request_body) = &body {
        request_body.on_response(remaining_body.is_none());
    }
    if let Some(remaining_body) = remaining_body {
        tokio::spawn(remaining_body);
    }

    let status = u16::try_from(head.status).ok().and_then(|status| StatusCode::from_u16(status).ok());
    let grpc_status = headers::grpc_status(&head.headers);
    let mut headers = std::mem::take(&mut head.headers);
    headers::remove_framing(head.status, &mut headers);
    if !head.over_quota {
        // An application may copy this header from a response that it received. It says nothing about this response.
        headers.remove(Known::StarlingError);
    }
    let (Some(status), None) = (status, head.invalid_header) else {
        pick.on_outcome(Outcome::Failure, now);
        let failure = Failure::new(ErrorCode::HopProtocol, "the remote node sent an invalid HTTP response");
        return ProxyResponse::Complete(response::recorded_error(observer, to, &failure, error_format));
    };

    let outcome = Outcome::from_response(status.as_u16(), grpc_status);
    if head.over_quota {
        pick.on_outcome(Outcome::Neutral, now);
        observer.fail(ErrorCode::Quota, &"a quota refuses it");
    } else if outcome == Outcome::Success && error_format == ErrorFormat::Grpc && grpc_status.is_none() && !head.no_body
    {
        // The result of a gRPC call is in its trailers.
        pick.on_response_start(now);
    } else {
        pick.on_outcome(outcome, now);
    }

    let is_body_missing = head.no_body && head.has_content_length && head.content_length > 0;
    if is_body_missing && !request_head.is_bodiless(status) {
        pick.on_outcome(Outcome::Failure, now);
        let what = "the remote node declared a response body and sent none";
        let failure = Failure::new(ErrorCode::HopProtocol, what);
        return ProxyResponse::Complete(response::recorded_error(observer, to, &failure, error_format));
    }

    let length = if head.no_body { Some(0) } else { head.has_content_length.then_some(head.content_length) };
    observer.on_response(status, BodyKind::new(length, || headers.get(Known::ContentType)), now);
    if let Some(status) = grpc_status {
        observer.on_grpc_status(status);
    }
    if head.has_content_length && !head.no_body {
        context.state.bulk_predictor.record(size, head.content_length);
    }

    let client_head = ClientHead {
        status,
        reason: ReasonPhrase::new(std::mem::take(&mut head.reason)),
        headers,
        content_length: head.has_content_length.then_some(head.content_length),
    };
    if let Some(mut send) = send {
        if status == StatusCode::SWITCHING_PROTOCOLS {
            let drain_hold = context.state.drain_for(request_head.caller.is_outside).hold();
            let stream = OpenStream {
                hop: relay::Hop::new(*send, recv),
                primary: PrimaryWatch::new(context, to.pinned(), pick.endpoint()),
                end: resume::client_end(head.tunnel, request_head.summary(), pick.endpoint()),
                pick,
            };
            let tunnel =
                Tunnel { context: Arc::clone(context), stream, observer, drain_hold, opener: None, faults: None };
            return ProxyResponse::Tunnel(client_head, Box::new(tunnel));
        }
        // The upgrade was declined, so nothing follows the request.
        let _ = send.finish();
    }

    let has_unknown_length = !head.has_content_length && !head.no_body;
    let unknown_length =
        has_unknown_length.then(|| Box::new(UnknownLength::new(&context.state.bulk_predictor, size, now)));
    let is_external = request_head.is_external();
    let guard = ResponseGuard { pick, observer, unknown_length, is_external, outstanding, peer_gone: None };
    let body = Box::new(if head.no_body {
        HopBody::empty(guard)
    } else {
        // The end of the stream may follow the head in a separate frame.
        let no_body_length = request_head.is_bodiless(status).then_some(0);
        let declared_length = head.has_content_length.then_some(head.content_length);
        HopBody::new(recv, no_body_length.or(declared_length), guard)
    });
    let body = match time_limits.deadline().response_end() {
        Some(whole_by) => ResponseBody::Timed(body, Box::pin(tokio::time::sleep_until(whole_by.into()))),
        None => ResponseBody::Hop(body),
    };
    ProxyResponse::Complete(ClientResponse { head: client_head, body })
}
