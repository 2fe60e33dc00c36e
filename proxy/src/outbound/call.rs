//! One HTTP request of a local program or an ingress client: its destination, its options, and its response.

use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::time::{Duration, Instant};

use bytes::Bytes;
use http::header::{ALLOW, AUTHORIZATION, CONTENT_LENGTH, HOST, MAX_FORWARDS, PROXY_AUTHORIZATION};
use http::request::Parts;
use http::{HeaderName, HeaderValue, Method, Request, Response, StatusCode};
use http_body::Body;
use parking_lot::Mutex;
use starling_http::bulk_prediction::UnknownLength;
use starling_http::error_response::ErrorFormat;
use starling_http::hop_body::HopBody;
use starling_http::{Failure, headers};
use starling_proto::Protocol;
use starling_proto::{ErrorCode, Priority, ServiceName};
use starling_routing::{Cluster, Deadline, Outcome, RetryPolicy, RetryState, parse_grpc_timeout, parse_timeout};
use starling_telemetry::InheritedContext;
use starling_telemetry::rejected::Rejected;

use crate::ingress::ExternalRequest;
use crate::outbound::attempts::{AttemptResponse, Attempts, OutboundRequest, TimeLimits};
use crate::outbound::request_body::{ReplayBody, RequestBody};
use crate::outbound::request_head::{HeadOptions, RequestHeadBuilder};
use crate::outbound::response::{InterimResponses, ProxyResponse, ResponseBody, ResponseGuard};
use crate::outbound::tcp::Tunnel;
use crate::outbound::{Caller, Context, Destination, ListenerRoute, request_head, response, select, session, tcp};

/// Sends a request to the destination that the route of its listener selects, and returns the response.
pub(super) async fn dispatch(
    context: &Arc<Context>,
    caller: &Caller,
    route: &ListenerRoute,
    mut request: Request<RequestBody>,
    interim_responses: &InterimResponses,
) -> ProxyResponse {
    let is_connect = request.method() == Method::CONNECT && request.extensions().get::<h2::ext::Protocol>().is_none();
    match route {
        ListenerRoute::Service { .. } | ListenerRoute::Ingress(_) if is_connect => {
            reject(context, &request, Rejected::Connect, None)
        }
        ListenerRoute::Service { destination, .. } => {
            send(context, caller, destination, request, interim_responses).await
        }
        ListenerRoute::Ingress(connection) => match connection.route(&request) {
            Ok(destination) => {
                let host = request.uri().authority().map(|named| HeaderValue::try_from(named.as_str()).ok());
                let host = host.unwrap_or_else(|| request.headers().get(HOST).cloned());
                connection.set_forwarded_headers(request.headers_mut(), host);
                request.extensions_mut().insert(ExternalRequest);
                send(context, caller, &destination, request, interim_responses).await.without_details()
            }
            Err(why) => reject(context, &request, why, None),
        },
        ListenerRoute::Proxy => match Destination::from_target(request.uri(), &context.state.suffix) {
            Ok(destination) if is_connect => Box::pin(connect(context, caller, &destination)).await,
            Ok(destination) => {
                let (mut parts, body) = request.into_parts();
                if let Some(response) = prepare_proxy_request(&mut parts) {
                    return ProxyResponse::Complete(response);
                }
                send(context, caller, &destination, Request::from_parts(parts, body), interim_responses).await
            }
            Err(error) => reject(context, &request, Rejected::NotAMeshName, Some(error.to_string())),
        },
    }
}

/// Returns an error response. The request has no service, so it is counted instead of written to the access log.
fn reject(context: &Context, request: &Request<RequestBody>, why: Rejected, detail: Option<String>) -> ProxyResponse {
    context.state.telemetry.on_rejected(why);
    let failure = Failure::new(why.code(), detail.unwrap_or_else(|| why.detail().to_owned()));
    ProxyResponse::Complete(response::error_response(&failure, "", ErrorFormat::from_headers(request.headers())))
}

/// Serves a CONNECT request: sends 200 once the application has accepted, and then relays bytes.
async fn connect(context: &Arc<Context>, caller: &Caller, to: &Destination) -> ProxyResponse {
    match tcp::open(context, caller, to, Protocol::Tcp).await {
        Ok(tunnel) => ProxyResponse::Tunnel(Response::new(()), Box::new(tunnel)),
        Err((observer, failure)) => {
            ProxyResponse::Complete(response::recorded_error(observer, to, &failure, ErrorFormat::Http))
        }
    }
}

/// Changes the headers of a request that the proxy forwards (RFC 9110, section 7.6). Returns the response instead if the
/// request is for the proxy itself.
///
/// Only the HTTP proxy that a client has chosen (`http_proxy`) does this. All other ways into the mesh are transparent.
pub(super) fn prepare_proxy_request(parts: &mut Parts) -> Option<Response<ResponseBody>> {
    let is_counted = [Method::OPTIONS, Method::TRACE].contains(&parts.method);
    let forwards = parts.headers.get(MAX_FORWARDS).filter(|_| is_counted);
    match forwards.and_then(|value| value.to_str().ok()?.parse::<u64>().ok()) {
        Some(0) => {
            let mut response = Response::new(ResponseBody::Generated(None));
            response.headers_mut().insert(ALLOW, HeaderValue::from_static("OPTIONS"));
            // A reflected request could show credentials to a script.
            if parts.method == Method::TRACE {
                *response.status_mut() = StatusCode::METHOD_NOT_ALLOWED;
            }
            return Some(response);
        }
        Some(forwards) => drop(parts.headers.insert(MAX_FORWARDS, (forwards - 1).into())),
        None => {}
    }
    // The credentials were for this proxy.
    parts.headers.remove(PROXY_AUTHORIZATION);
    None
}

fn throttled(service: &ServiceName) -> Failure {
    let why = format!("{service} rejects most requests of this node, so this one was not sent");
    Failure::overloaded(why, Duration::ZERO)
}

/// Sends a request to the service `to` and returns the response.
async fn send(
    context: &Context,
    caller: &Caller,
    to: &Destination,
    request: Request<RequestBody>,
    interim_responses: &InterimResponses,
) -> ProxyResponse {
    let started = Instant::now();
    let (parts, body) = request.into_parts();
    let error_format = ErrorFormat::from_headers(&parts.headers);
    let mut observer = caller.observe_request(&context.state.telemetry, &to.service, &parts, started);
    let service = &to.service;
    let error = |observer, failure: &Failure| {
        ProxyResponse::Complete(response::recorded_error(observer, to, failure, error_format))
    };
    let Some(cluster) = context.state.cluster(service).await else {
        return error(observer, &select::unknown_service(service));
    };
    let options = match RequestOptions::new(&parts, &cluster, context, started) {
        Ok(options) => options,
        Err(detail) => return error(observer, &Failure::new(ErrorCode::BadRequest, detail)),
    };
    let hop = observer.trace_from_headers(&parts.headers, &mut *context.rng());
    let request_body = (!body.is_end_stream()).then(|| ReplayBody::new(body));
    if let Some(request_body) = &request_body {
        observer.count_request_body(request_body.counter());
    }
    let source = caller.source.as_ref().filter(|_| hop.parent.is_some());
    let inherited =
        source.and_then(|source| context.state.context_propagation.inherited(hop.context.trace_id(), source));
    if options.authenticates_connection {
        caller.authenticated.begin(&mut *context.rng());
    }
    let RequestOptions { timeout, deadline, inherited_deadline, retry_state, priority, .. } =
        options.inherit(inherited, started);
    if !cluster.throttle(priority).admit(&mut *context.rng(), started) {
        return error(observer, &throttled(service));
    }
    // Throttled requests do not add to the retry budget.
    cluster.budget().on_request(started);
    let depth = inherited.map_or(0, |inherited| inherited.depth);
    let head_options = HeadOptions {
        no_body: request_body.is_none(),
        takes_interim: interim_responses.is_enabled(),
        priority,
        depth,
        client_connection: caller.authenticated.number(),
    };
    let session = session::of_request(context, caller, cluster.split_by(), &parts.headers);
    let head = RequestHeadBuilder::new(context, caller, to, &parts, hop, head_options);
    if head.size() > headers::MAX_HEADER_BYTES {
        let detail = format!("the request head exceeds {} bytes", headers::MAX_HEADER_BYTES);
        return error(observer, &Failure::new(ErrorCode::HeaderTooLarge, detail));
    }
    let size = context.state.bulk_predictor.predict(service, &parts, request_body.is_some(), head.is_upgrade());
    let request = OutboundRequest {
        context,
        head,
        body: request_body,
        time_limits: TimeLimits::new(timeout, deadline, inherited_deadline),
        interim_responses,
        observer: Mutex::new(observer),
        size,
        has_response: AtomicBool::new(false),
        is_silent: AtomicBool::new(false),
    };
    let mut attempts = Attempts::new(&request, cluster, retry_state, session, started);
    match attempts.run().await {
        Ok(response) => {
            let (cluster, endpoint) = (attempts.into_cluster(), Arc::clone(response.pick.endpoint()));
            caller.authenticated.on_response(&endpoint);
            let mut response = into_proxy_response(request, to, response, error_format);
            if let (Some(split_by), ProxyResponse::Complete(response)) = (cluster.split_by(), &mut response) {
                session::set_endpoint_cookies(split_by, &endpoint, response.headers_mut());
            }
            response
        }
        Err(failure) => {
            if failure.code == ErrorCode::Overloaded {
                attempts.cluster().throttle(priority).on_refused(Instant::now());
            }
            error(request.observer.into_inner(), &failure)
        }
    }
}

/// Options of one request. Headers set by the client take precedence over the service's route.
struct RequestOptions {
    timeout: Duration,
    deadline: Deadline,
    inherited_deadline: Option<Deadline>,
    retry_state: RetryState,
    /// `None`: the client declares none.
    declared_priority: Option<Priority>,
    priority: Priority,
    /// The credentials are for the client's connection instead of the request.
    authenticates_connection: bool,
}

impl RequestOptions {
    fn new(parts: &Parts, cluster: &Cluster, context: &Context, now: Instant) -> Result<Self, String> {
        // One pass over the headers finds all five. Most requests have none of them.
        static NAMES: [HeaderName; 5] = [
            headers::STARLING_TIMEOUT,
            headers::GRPC_TIMEOUT,
            headers::STARLING_RETRIES,
            headers::STARLING_PRIORITY,
            AUTHORIZATION,
        ];
        let mut values = [None; NAMES.len()];
        for (name, value) in &parts.headers {
            if let Some(at) = NAMES.iter().position(|known| known == name) {
                values[at].get_or_insert(value);
            }
        }
        let [timeout_header, grpc_timeout_header, retries, priority, credentials] = values;
        let policy = cluster.policy();
        let timeout = policy.timeout.unwrap_or(context.state.defaults.load().timeout);
        let mut declared: Option<Deadline> = None;
        if let Some(value) = timeout_header {
            let requested = parse_timeout(value.as_bytes()).map_err(|error| format!("starling-timeout: {error}"))?;
            declared = Some(Deadline::declared(requested, now));
        }
        if let Some(value) = grpc_timeout_header {
            let requested =
                parse_grpc_timeout(value.as_bytes()).ok_or("grpc-timeout: write up to 8 digits and one of HMSmun")?;
            // Clients outside the mesh may shorten the timeout of the service, but not extend it.
            if !request_head::is_external(parts) || requested < timeout {
                let requested = Deadline::declared(requested, now);
                declared = Some(declared.map_or(requested, |declared| declared.earliest(requested)));
            }
        }
        let deadline = declared.unwrap_or_else(|| Deadline::undeclared(timeout, now));
        let mut retry = policy.retry;
        if let Some(value) = retries {
            let retries = RetryPolicy::parse(value.as_bytes()).ok_or("starling-retries: write one digit")?;
            retry = retry.with_retries(retries);
        }
        let declared_priority = match priority {
            Some(value) => Some(
                Priority::from_name(value.as_bytes())
                    .ok_or("starling-priority: write background, low, normal or high")?,
            ),
            None => None,
        };
        let priority = declared_priority.unwrap_or(policy.priority);
        Ok(Self {
            timeout,
            deadline,
            inherited_deadline: None,
            retry_state: RetryState::new(retry),
            declared_priority,
            priority,
            authenticates_connection: credentials
                .is_some_and(|value| headers::authenticates_connection(value.as_bytes())),
        })
    }

    /// Applies the deadline and the priority of the parent request. A priority declared by the client takes precedence.
    fn inherit(self, inherited: Option<InheritedContext>, now: Instant) -> Self {
        let Some(InheritedContext { until, priority: inherited_priority, .. }) = inherited else { return self };
        let inherited_deadline = until.map(|until| Deadline::undeclared(until.saturating_duration_since(now), now));
        let deadline = inherited_deadline.map_or(self.deadline, |inherited| self.deadline.earliest(inherited));
        // A parent of normal priority does not change the priority of the service.
        let inherited_priority = Some(inherited_priority).filter(|priority| *priority != Priority::Normal);
        Self {
            deadline,
            inherited_deadline,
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
    let AttemptResponse { is_hedge, mut head, recv, send, remaining_body, mut pick, outstanding } = response;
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
    let now = Instant::now();
    let status = u16::try_from(head.status).ok().and_then(|status| StatusCode::from_u16(status).ok());
    let grpc_status = headers::grpc_status(&head.headers);
    // An application may copy this header from a response that it received. It says nothing about this response.
    head.headers.retain(|field| field.name != headers::STARLING_ERROR.as_str().as_bytes());
    let headers = headers::from_wire(head.headers, 1);
    let (Some(status), Ok(mut headers)) = (status, headers) else {
        pick.on_outcome(Outcome::Failure, now);
        let failure = Failure::new(ErrorCode::HopProtocol, "the remote node sent an invalid HTTP response");
        return ProxyResponse::Complete(response::recorded_error(observer, to, &failure, error_format));
    };
    // The result of a gRPC call is in its trailers.
    match Outcome::from_response(status.as_u16(), grpc_status) {
        Outcome::Success if error_format == ErrorFormat::Grpc && grpc_status.is_none() && !head.no_body => {
            pick.on_response_start(now);
        }
        outcome => drop(pick.on_outcome(outcome, now)),
    }
    let is_body_missing = head.no_body && head.has_content_length && head.content_length > 0;
    if is_body_missing && !request_head.is_bodiless(status) {
        pick.on_outcome(Outcome::Failure, now);
        let what = "the remote node declared a response body and sent none";
        let failure = Failure::new(ErrorCode::HopProtocol, what);
        return ProxyResponse::Complete(response::recorded_error(observer, to, &failure, error_format));
    }
    observer.on_status(status);
    if let Some(status) = grpc_status {
        observer.on_grpc_status(status);
    }
    if head.has_content_length && !head.no_body {
        context.state.bulk_predictor.record(size, head.content_length);
    }
    if head.has_content_length {
        headers.insert(CONTENT_LENGTH, HeaderValue::from(head.content_length));
    }
    if let Some(mut send) = send {
        if status == StatusCode::SWITCHING_PROTOCOLS {
            let mut response = Response::new(());
            (*response.status_mut(), *response.headers_mut()) = (status, headers);
            let drain_hold = context.state.drain.hold();
            let tunnel = Tunnel { send, recv, first_data: Bytes::new(), pick, observer, drain_hold, handover: None };
            return ProxyResponse::Tunnel(response, Box::new(tunnel));
        }
        // The upgrade was declined, so nothing follows the request.
        let _ = send.finish();
    }
    let has_unknown_length = !head.has_content_length && !head.no_body;
    let unknown_length =
        has_unknown_length.then(|| Box::new(UnknownLength::new(&context.state.bulk_predictor, size, now)));
    let is_external = request_head.is_external();
    let guard = ResponseGuard { pick, observer, unknown_length, is_external, _outstanding: outstanding };
    let body = Box::new(if head.no_body {
        HopBody::empty(guard)
    } else {
        // The end of the stream may follow the head in a separate frame.
        let no_body_length = request_head.is_bodiless(status).then_some(0);
        let declared = || head.has_content_length.then_some(head.content_length);
        HopBody::new(recv, no_body_length.or_else(declared), guard)
    });
    let body = match time_limits.deadline().response_end() {
        Some(whole_by) => ResponseBody::Timed(body, Box::pin(tokio::time::sleep_until(whole_by.into()))),
        None => ResponseBody::Hop(body),
    };
    let mut response = Response::new(body);
    (*response.status_mut(), *response.headers_mut()) = (status, headers);
    ProxyResponse::Complete(response)
}
