//! The quotas of the serving service, of its siblings and of a route's parent, and the response to a request that they refuse.

use std::sync::Arc;

use bytes::Bytes;
use http::header::{self, HeaderMap, HeaderName, HeaderValue};
use starling_connection::SendHalf;
use starling_http::error_response::{self, ErrorFormat};
use starling_http::{Failure, headers};
use starling_policy::Caller;
use starling_proto::mesh::v1;
use starling_proto::{ErrorCode, ServiceName};
use starling_quota::{Admission, Refusal, Request, ServiceQuota, Status};
use starling_telemetry::RequestObserver;

use crate::inbound::authorization::ParentCall;
use crate::inbound::local_endpoint::SiblingQuota;
use crate::inbound::request::{ExchangeFailure, InboundRequest, report_failure};

const LIMIT: HeaderName = HeaderName::from_static("x-ratelimit-limit");
const REMAINING: HeaderName = HeaderName::from_static("x-ratelimit-remaining");
const RESET: HeaderName = HeaderName::from_static("x-ratelimit-reset");
/// The headers of a refusal that scripts in a browser may read.
const EXPOSED: &str = "retry-after, starling-error, x-ratelimit-limit, x-ratelimit-remaining, x-ratelimit-reset";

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
pub(super) fn admit<T>(
    inbound: &InboundRequest,
    observer: &mut RequestObserver,
    next: impl FnOnce() -> Result<T, Failure>,
) -> Result<T, NotAdmitted> {
    if !inbound.endpoint.has_limits() && inbound.parent_call.is_none() {
        return next().map_err(NotAdmitted::Failed);
    }
    admit_within_quotas(inbound, observer, next)
}

/// A quota, with the request as its service was called.
struct Charge<'c> {
    service: &'c ServiceName,
    quota: &'c ServiceQuota,
    target: &'c [u8],
    port: u16,
}

#[inline(never)]
fn admit_within_quotas<T>(
    inbound: &InboundRequest,
    observer: &mut RequestObserver,
    next: impl FnOnce() -> Result<T, Failure>,
) -> Result<T, NotAdmitted> {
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

    let admissions: Vec<_> = charges.iter().map(|charge| check(charge, inbound, observer)).collect::<Result<_, _>>()?;
    let admitted = next().map_err(NotAdmitted::Failed)?;

    for limit in admissions.into_iter().filter_map(Admission::commit) {
        observer.on_policy(Arc::from(format!("would be refused: Quota {}: {}", limit.quota, limit.name)));
    }
    Ok(admitted)
}

/// A service with an enforced quota of its own inherits none, and the copies for a mirror never count.
fn counts_for_siblings(InboundRequest { context, endpoint, head, .. }: &InboundRequest) -> bool {
    let is_copy = head.mirrored
        && matches!(head.protocol(), v1::Protocol::Http | v1::Protocol::Http2)
        && context.state.routes.load().is_mirror(&endpoint.service);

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
    observer: &mut RequestObserver,
) -> Result<Admission<'c>, NotAdmitted> {
    let head = &inbound.head;
    // A stream of bytes contains any request, whatever its head says.
    let is_http = !matches!(head.protocol(), v1::Protocol::Tcp | v1::Protocol::Udp);
    let within_service = inbound.parent_call.as_ref().filter(|call| call.parent.service == inbound.endpoint.service);
    let request = Request {
        caller: inbound.permit.source().map_or(Caller::AnyOf(&inbound.peer.services), Caller::Service),
        node: &inbound.peer.spiffe,
        method: if is_http { &head.method } else { &[] },
        target: if is_http { charge.target } else { &[] },
        headers: if is_http { &head.headers } else { &[] },
        port: charge.port,
        routed_from: within_service.map(|call| call.port),
        is_mirrored: is_http && head.mirrored,
    };

    charge.quota.check(&request, inbound.started).map_err(|refusal| match refusal {
        Refusal::OverLimit(status) => {
            observer.on_policy(format!("Quota {}: {}", status.limit.quota, status.limit.name).into());
            NotAdmitted::OverQuota(Box::new(status))
        }
        Refusal::RepeatedHeader(name) => {
            NotAdmitted::Failed(Failure::new(ErrorCode::BadRequest, format!("the header {name} has several values")))
        }
    })
}

/// The text names no service and no document: clients outside the mesh get it, too.
fn failure(Status { limit, resets_in, retry_after, .. }: &Status) -> Failure {
    let detail = format!("the limit of {} per {} is reached; it resets in {resets_in} s", limit.requests, limit.per);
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
    let (failure, format) = (failure(&status), ErrorFormat::from_head(&inbound.head));
    observer.fail(failure.code, &failure);
    let (mut response, body) = error_response::to_response(&failure, "", format).into_parts();
    let numbers = [(LIMIT, status.limit.requests), (REMAINING, status.remaining), (RESET, status.resets_in)];
    for (name, number) in numbers.into_iter().chain(status.retry_after.map(|seconds| (header::RETRY_AFTER, seconds))) {
        response.headers.insert(name, number.into());
    }
    allow_origin(&inbound.head, &mut response.headers);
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

/// Without these headers, a script of another origin sees a network error. The response holds nothing of the application.
fn allow_origin(request: &v1::StreamHeader, response: &mut HeaderMap) {
    let origin = request.headers.iter().find(|field| field.name == header::ORIGIN.as_str());
    if let Some(origin) = origin.and_then(|field| HeaderValue::from_bytes(&field.value).ok()) {
        response.insert(header::ACCESS_CONTROL_ALLOW_ORIGIN, origin);
        response.insert(header::ACCESS_CONTROL_ALLOW_CREDENTIALS, HeaderValue::from_static("true"));
        response.insert(header::ACCESS_CONTROL_EXPOSE_HEADERS, HeaderValue::from_static(EXPOSED));
        response.insert(header::VARY, HeaderValue::from_static("origin"));
    }
}
