//! The quotas of the serving service, of its siblings and of a route's parent, and what responses say about them.
//!
//! A sibling is another service that leads to the same socket. The parent is the service that the client called, and whose
//! route chose the serving service.

use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use bytes::Bytes;
use http::header::{self, HeaderMap, HeaderValue};
use starling_balancing::Deadline;
use starling_connection::SendHalf;
use starling_http::error_response::{self, ErrorFormat};
use starling_http::{Failure, headers};
use starling_policy::Caller;
use starling_proto::mesh::v1;
use starling_proto::{ErrorCode, HeaderList, ServiceName};
use starling_quota::{Admission, Receipt, Refusal, Request, STEP, ServiceQuota, Status};
use starling_telemetry::RequestObserver;

use crate::inbound::authorization::ParentCall;
use crate::inbound::local_endpoint::SiblingQuota;
use crate::inbound::request::{ExchangeFailure, InboundRequest, report_failure};

const RATE_LIMIT_HEADERS: [&str; 3] = ["x-ratelimit-limit", "x-ratelimit-remaining", "x-ratelimit-reset"];
/// The headers of a refusal that scripts in a browser may read.
const EXPOSED: &str = "retry-after, starling-error, x-ratelimit-limit, x-ratelimit-remaining, x-ratelimit-reset";

/// Maximum time that a request waits for the quota reports of other nodes. It also waits at most half of its remaining time.
const MAX_WAIT: Duration = Duration::from_secs(2);

/// Why a request does not go to the application.
pub(super) enum NotAdmitted {
    OverQuota(Box<Status>),
    Failed(Failure),
}

impl From<NotAdmitted> for Failure {
    fn from(why: NotAdmitted) -> Self {
        match why {
            NotAdmitted::OverQuota(status) => failure(&status),
            NotAdmitted::Failed(failure) => failure,
        }
    }
}

/// Applies the quota, and then the concurrency limit `next`. A request counts only if both admit it.
#[inline]
pub(super) async fn admit<T>(
    inbound: &InboundRequest,
    observer: &mut RequestObserver,
    next: impl Fn() -> Result<T, Failure>,
) -> Result<T, NotAdmitted> {
    if !inbound.endpoint.has_limits() && inbound.parent_call.is_none() {
        return next().map_err(NotAdmitted::Failed);
    }
    if let Some(decision) = decide(inbound, observer, &next, inbound.started, true).transpose() {
        return decision;
    }
    Box::pin(wait_for_decision(inbound, observer, &next)).await
}

/// Repeats the decision until the request is admitted or refused. When a quota is nearly used up, this node may have used
/// its share while other nodes have requests left.
async fn wait_for_decision<T>(
    inbound: &InboundRequest,
    observer: &mut RequestObserver,
    next: &impl Fn() -> Result<T, Failure>,
) -> Result<T, NotAdmitted> {
    let time_left = Deadline::from_hop(inbound.head.deadline_ms, inbound.started).remaining(inbound.started);
    let until = inbound.started + MAX_WAIT.min(time_left / 2);

    loop {
        tokio::time::sleep(STEP).await;
        let now = Instant::now();
        if let Some(decision) = decide(inbound, observer, next, now, now < until).transpose() {
            return decision;
        }
    }
}

/// A quota that the request counts against, with the target and port under which the quota's service sees the request.
struct Charge<'c> {
    service: &'c ServiceName,
    quota: &'c ServiceQuota,
    target: &'c [u8],
    port: u16,
}

/// Checks all quotas that apply, then calls `next`, and counts the request if all admit it. `Ok(None)`: a quota is
/// undecided, and the request has to wait.
#[inline(never)]
fn decide<T>(
    inbound: &InboundRequest,
    observer: &mut RequestObserver,
    next: &impl Fn() -> Result<T, Failure>,
    now: Instant,
    can_wait: bool,
) -> Result<Option<T>, NotAdmitted> {
    let InboundRequest { endpoint, head, .. } = inbound;
    let own = endpoint.quota().map(|quota| Charge {
        service: &endpoint.service,
        quota,
        target: &head.target,
        port: endpoint.port,
    });

    let mut charges: Vec<_> = own.into_iter().chain(parent_charge(inbound)).collect();

    let siblings = endpoint.sibling_quotas.load();
    if counts_for_siblings(inbound) {
        let limited = siblings.iter().filter(|sibling| sibling.quota.has_limits());
        charges.extend(limited.map(|SiblingQuota { service, port, quota }| Charge {
            service,
            quota,
            target: &head.target,
            port: *port,
        }));
    }

    // An admission holds a lock, so all requests take them in one order. A parent that is also a sibling counts as the parent.
    charges.sort_by_key(|charge| charge.service);
    charges.dedup_by_key(|charge| charge.service);

    let admissions: Result<Vec<_>, _> = charges.iter().map(|charge| check(charge, inbound, now, can_wait)).collect();
    let admissions = match admissions {
        Ok(admissions) => admissions,
        Err(Refusal::Undecided) => return Ok(None),
        Err(Refusal::OverLimit(status)) => {
            observer.on_policy(format!("Quota {}: {}", status.limit.quota, status.limit.name).into());
            return Err(NotAdmitted::OverQuota(Box::new(status)));
        }
        Err(Refusal::RepeatedHeader(name)) => {
            let failure = Failure::new(ErrorCode::BadRequest, format!("the header {name} has several values"));
            return Err(NotAdmitted::Failed(failure));
        }
    };
    let admitted = next().map_err(NotAdmitted::Failed)?;

    let mut tightest: Option<Status> = None;
    for Receipt { audited, status } in admissions.into_iter().map(Admission::commit) {
        if let Some(limit) = audited {
            observer.on_policy(Arc::from(format!("would be refused: Quota {}: {}", limit.quota, limit.name)));
        }
        tightest = tightest.into_iter().chain(status).min_by_key(|status| status.remaining);
    }
    if let Some(status) = tightest {
        let _ = inbound.rate_limit_headers.0.set(Box::new(numbers(&status).map(HeaderValue::from)));
    }
    Ok(Some(admitted))
}

/// The values of [`RATE_LIMIT_HEADERS`].
const fn numbers(status: &Status) -> [u64; 3] {
    [status.requests, status.remaining, status.resets_in]
}

/// The headers for the response to an admitted request, if its quota asks for them.
#[derive(Default)]
pub(crate) struct RateLimitHeaders(OnceLock<Box<[HeaderValue; 3]>>);

impl RateLimitHeaders {
    /// The lines to add to those of the program. There are none if it sends such headers itself.
    #[inline]
    pub(super) fn beside<'h, L: Iterator<Item = (&'h [u8], &'h [u8])>>(
        &'h self,
        lines: impl FnOnce() -> L,
    ) -> impl Iterator<Item = (&'h [u8], &'h [u8])> {
        let is_rate_limit_header =
            |name: &[u8]| RATE_LIMIT_HEADERS.iter().any(|header| name.eq_ignore_ascii_case(header.as_bytes()));
        let values: &[HeaderValue] = match self.0.get() {
            Some(values) if !lines().any(|(name, _)| is_rate_limit_header(name)) => &values[..],
            _ => &[],
        };
        RATE_LIMIT_HEADERS.iter().zip(values).map(|(name, value)| (name.as_bytes(), value.as_bytes()))
    }
}

/// Whether the request counts against the quotas of siblings. A service with an enforced quota of its own inherits none, and
/// the copies for a mirror never count.
fn counts_for_siblings(InboundRequest { context, endpoint, head, .. }: &InboundRequest) -> bool {
    let is_copy = head.mirrored
        && matches!(head.protocol(), v1::Protocol::Http | v1::Protocol::Http2)
        && context.state.discovery.routes.load().is_mirror(&endpoint.service);

    !is_copy && !endpoint.quota().is_some_and(ServiceQuota::is_enforced)
}

/// The quota of the route's parent. Other nodes accept this node's counts only if its certificate names that service.
fn parent_charge(inbound: &InboundRequest) -> Option<Charge<'_>> {
    let ParentCall { parent, target, port } = inbound.parent_call.as_deref()?;
    let counts_here = parent.quota.has_limits()
        && parent.backends.contains(&inbound.endpoint.service)
        && inbound.context.state.identity.load().services().matches(&parent.service);

    counts_here.then(|| Charge { service: &parent.service, quota: &parent.quota, target, port: *port })
}

fn check<'c>(
    charge: &Charge<'c>,
    inbound: &InboundRequest,
    now: Instant,
    can_wait: bool,
) -> Result<Admission<'c>, Refusal> {
    let head = &inbound.head;
    // A TCP or UDP stream can carry any request, so quotas ignore the HTTP fields in its head.
    let is_http = !matches!(head.protocol(), v1::Protocol::Tcp | v1::Protocol::Udp);
    let within_service = inbound.parent_call.as_ref().filter(|call| call.parent.service == inbound.endpoint.service);
    let request = Request {
        caller: inbound.permit.source().map_or(Caller::AnyOf(&inbound.peer.services), Caller::Service),
        node: &inbound.peer.spiffe,
        method: if is_http { &head.method } else { &[] },
        target: if is_http { charge.target } else { &[] },
        authority: if is_http { &head.authority } else { &[] },
        headers: if is_http { &head.headers } else { HeaderList::EMPTY },
        port: charge.port,
        routed_from: within_service.map(|call| call.port),
        is_mirrored: is_http && head.mirrored,
        is_charged: head.charged,
        can_wait,
    };

    charge.quota.check(&request, now)
}

/// The failure for a request over its quota. The text names no service and no document, because clients outside the mesh get
/// it too.
fn failure(Status { limit, requests, resets_in, retry_after, is_withheld, .. }: &Status) -> Failure {
    let per = limit.per;
    let detail = if *is_withheld {
        format!("the rest of the limit of {requests} per {per} is withheld while some servers are unreachable")
    } else {
        format!("the limit of {requests} per {per} is reached; it resets in {resets_in} s")
    };
    let retry_after = retry_after.map(|seconds| u32::try_from(seconds).unwrap_or(u32::MAX));
    Failure { retry_after, ..Failure::new(ErrorCode::Quota, detail) }
}

/// Responds to an HTTP request that was not admitted. A refusal by a quota is sent like a response of the application: calling
/// nodes of all versions pass it on, and do not count it against the endpoint.
pub(super) async fn respond(
    inbound: &InboundRequest,
    why: NotAdmitted,
    mut observer: RequestObserver,
    mut send: SendHalf,
) {
    let status = match why {
        NotAdmitted::OverQuota(status) => status,
        NotAdmitted::Failed(failure) => {
            return report_failure(inbound, ExchangeFailure::BeforeResponse(failure), observer, send).await;
        }
    };

    let failure = failure(&status);
    let format = ErrorFormat::from_headers(&inbound.head.headers);
    observer.fail(failure.code, &failure);

    let (mut response, body) = error_response::to_response(&failure, "", format).into_parts();
    for (name, number) in RATE_LIMIT_HEADERS.into_iter().zip(numbers(&status)) {
        response.headers.insert(name, number.into());
    }
    if let Some(seconds) = status.retry_after {
        response.headers.insert(header::RETRY_AFTER, seconds.into());
    }
    allow_origin(&inbound.head.headers, &mut response.headers);

    let head = v1::ResponseHead {
        status: response.status.as_u16().into(),
        headers: headers::to_wire(&response.headers),
        no_body: body.is_empty() || inbound.head.method == "HEAD",
        content_length: body.len() as u64,
        has_content_length: !body.is_empty(),
        load: Some(inbound.load()),
        over_quota: true,
        ..Default::default()
    };
    let body = if head.no_body { Bytes::new() } else { body };
    // An error means that the client has disconnected.
    let _ = send.send_head_and(&head, body, true).await;
}

/// Adds CORS headers to a refusal. Without them, a script of another origin sees a network error. Any origin is allowed,
/// because the response holds nothing of the application.
fn allow_origin(request: &HeaderList, response: &mut HeaderMap) {
    if let Some(origin) = request.get("origin").and_then(|origin| HeaderValue::from_bytes(origin).ok()) {
        response.insert(header::ACCESS_CONTROL_ALLOW_ORIGIN, origin);
        response.insert(header::ACCESS_CONTROL_ALLOW_CREDENTIALS, HeaderValue::from_static("true"));
        response.insert(header::ACCESS_CONTROL_EXPOSE_HEADERS, HeaderValue::from_static(EXPOSED));
        response.insert(header::VARY, HeaderValue::from_static("origin"));
    }
}
