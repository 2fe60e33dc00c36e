//! Envoy's rate limit service v3 (`quota.listen`): gRPC over HTTP/2 without TLS. It has a thread of its own, because Envoy
//! waits only 20 ms for a response.

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::{BufMut as _, Bytes, BytesMut};
use h2::RecvStream;
use h2::server::SendResponse;
use http::header::CONTENT_TYPE;
use http::{HeaderMap, HeaderValue, Request, Response};
use prost::Message;
use starling_host::accept::next_connection;
use starling_host::task::spawn;
use starling_identity::IdentityStore;
use starling_proto::{ErrorCode, ServiceName};
use starling_quota::{Descriptor, Per, Quotas, Status};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::Semaphore;
use tokio::time::timeout;

use crate::control::ControlTask;

const METHOD: &str = "/envoy.service.ratelimit.v3.RateLimitService/ShouldRateLimit";
const HEALTH_METHOD: &str = "/grpc.health.v1.Health/Check";
/// A `HealthCheckResponse` with the status `SERVING`.
const SERVING: [u8; 2] = [0x08, 0x01];
/// Envoy opens one connection for each worker thread. More wait in the backlog.
const MAX_CONNECTIONS: usize = 256;
/// The default of Envoy for the concurrent requests to a cluster.
const MAX_STREAMS: u32 = 1_024;
/// Maximum number of calls whose request is being read, of all connections.
const MAX_CALLS: usize = 2_048;
const MAX_MESSAGE_BYTES: usize = 64 << 10;
const MAX_HEADER_BYTES: u32 = 16 << 10;
const MAX_DESCRIPTORS: usize = 64;
/// Timeout of the HTTP/2 handshake, and of the body of a request.
const READ_TIMEOUT: Duration = Duration::from_secs(5);
/// A connection without a call for this long is closed, so that its slot becomes free.
const IDLE_TIMEOUT: Duration = Duration::from_mins(15);

const INVALID_ARGUMENT: u16 = 3;
const PERMISSION_DENIED: u16 = 7;
const RESOURCE_EXHAUSTED: u16 = 8;
const UNIMPLEMENTED: u16 = 12;

/// Values of `RateLimitResponse.Code`.
const OK: i32 = 1;
const OVER_LIMIT: i32 = 2;

// The fields that are used of envoy/service/ratelimit/v3/rls.proto and of the messages that it imports.

#[derive(Message)]
struct RateLimitRequest {
    #[prost(string, tag = "1")]
    domain: String,
    #[prost(message, repeated, tag = "2")]
    descriptors: Vec<RateLimitDescriptor>,
    /// 0 means 1.
    #[prost(uint32, tag = "3")]
    hits_addend: u32,
}

#[derive(Message)]
struct RateLimitDescriptor {
    #[prost(message, repeated, tag = "1")]
    entries: Vec<Entry>,
    #[prost(message, optional, tag = "3")]
    hits_addend: Option<u64>,
    #[prost(bool, tag = "4")]
    is_negative_hits: bool,
}

/// An entry of a descriptor, or a header. Envoy passes on header values that are no UTF-8.
#[derive(Message)]
struct Entry {
    #[prost(string, tag = "1")]
    key: String,
    #[prost(bytes = "bytes", tag = "2")]
    value: Bytes,
}

#[derive(Message)]
struct RateLimitResponse {
    #[prost(int32, tag = "1")]
    overall_code: i32,
    #[prost(message, repeated, tag = "2")]
    statuses: Vec<DescriptorStatus>,
    #[prost(message, repeated, tag = "3")]
    response_headers_to_add: Vec<Entry>,
}

#[derive(Message)]
struct DescriptorStatus {
    #[prost(int32, tag = "1")]
    code: i32,
    #[prost(message, optional, tag = "2")]
    current_limit: Option<RateLimit>,
    #[prost(uint32, tag = "3")]
    limit_remaining: u32,
    /// A `google.protobuf.Duration` of whole seconds has the same encoding.
    #[prost(message, optional, tag = "4")]
    duration_until_reset: Option<u64>,
}

#[derive(Message)]
struct RateLimit {
    #[prost(uint32, tag = "1")]
    requests_per_unit: u32,
    #[prost(int32, tag = "2")]
    unit: i32,
}

/// A gRPC status, and its message in printable ASCII.
type CallError = (u16, String);

/// The service, bound and not serving yet.
pub(crate) struct RateLimitService(std::net::TcpListener);

struct Shared {
    quotas: Arc<Quotas>,
    identity: IdentityStore,
    calls: Arc<Semaphore>,
}

impl RateLimitService {
    pub(crate) fn bind(address: SocketAddr) -> io::Result<Self> {
        let listener = std::net::TcpListener::bind(address)?;
        listener.set_nonblocking(true)?;
        starling_host::loopback::serve_this_host(&listener, address.ip());
        Ok(Self(listener))
    }

    /// Serves until the release.
    pub(crate) fn start(self, quotas: Arc<Quotas>, identity: IdentityStore, control: ControlTask) -> io::Result<()> {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
        let listener = {
            let _context = runtime.enter();
            TcpListener::from_std(self.0)?
        };
        let shared = Arc::new(Shared { quotas, identity, calls: Arc::new(Semaphore::new(MAX_CALLS)) });
        let serve = move || {
            runtime.block_on(control.stop.run_until_cancelled(accept(listener, shared)));
            drop(control);
        };
        std::thread::Builder::new().name("rate-limit".to_owned()).spawn(serve).map(drop)
    }
}

async fn accept(listener: TcpListener, shared: Arc<Shared>) {
    let permits = Arc::new(Semaphore::new(MAX_CONNECTIONS));
    while let Ok(permit) = Arc::clone(&permits).acquire_owned().await {
        let stream = next_connection(&listener, "the rate limit service").await;
        let shared = Arc::clone(&shared);
        spawn(async move { (serve_connection(stream, shared).await, permit) });
    }
}

async fn serve_connection(stream: TcpStream, shared: Arc<Shared>) -> Option<()> {
    stream.set_nodelay(true).ok()?;
    let mut server = h2::server::Builder::new();
    let handshake = server.max_concurrent_streams(MAX_STREAMS).max_header_list_size(MAX_HEADER_BYTES).handshake(stream);
    let mut connection = timeout(READ_TIMEOUT, handshake).await.ok()?.ok()?;

    loop {
        let (request, respond) = timeout(IDLE_TIMEOUT, connection.accept()).await.ok()??.ok()?;
        let shared = Arc::clone(&shared);
        let permit = Arc::clone(&shared.calls).try_acquire_owned();
        spawn(async move {
            let result = match permit {
                Ok(_permit) => call(&shared, request).await,
                Err(_) => Err((RESOURCE_EXHAUSTED, "too many calls at once".to_owned())),
            };
            // An error means that the gateway has stopped waiting.
            let _ = write(respond, result);
        });
    }
}

/// Returns the encoded response.
async fn call(shared: &Shared, request: Request<RecvStream>) -> Result<Vec<u8>, CallError> {
    let (head, body) = request.into_parts();
    match head.uri.path() {
        METHOD => Ok(shared.should_rate_limit(&read(body).await?)?.encode_to_vec()),
        HEALTH_METHOD => read::<()>(body).await.map(|()| SERVING.to_vec()),
        _ => Err((UNIMPLEMENTED, format!("the methods are {METHOD} and {HEALTH_METHOD}"))),
    }
}

async fn read<M: Message + Default>(mut body: RecvStream) -> Result<M, CallError> {
    let mut bytes = BytesMut::new();
    let malformed = || (INVALID_ARGUMENT, "the request is malformed or incomplete".to_owned());
    let deadline = tokio::time::Instant::now() + READ_TIMEOUT;
    while let Some(data) = tokio::time::timeout_at(deadline, body.data()).await.map_err(|_| malformed())? {
        let data = data.map_err(|_| malformed())?;
        let _ = body.flow_control().release_capacity(data.len());
        bytes.put(data);
        if bytes.len() > MAX_MESSAGE_BYTES {
            return Err((RESOURCE_EXHAUSTED, format!("the request exceeds {MAX_MESSAGE_BYTES} bytes")));
        }
    }

    // A gRPC message starts with a compression flag and a four-byte length.
    match bytes.split_first_chunk::<5>() {
        Some(([0, length @ ..], message)) if u32::try_from(message.len()) == Ok(u32::from_be_bytes(*length)) => {
            M::decode(message).map_err(|_| malformed())
        }
        Some(([1, ..], _)) => Err((UNIMPLEMENTED, "compression is not supported".to_owned())),
        _ => Err(malformed()),
    }
}

fn write(mut respond: SendResponse<Bytes>, result: Result<Vec<u8>, CallError>) -> Result<(), h2::Error> {
    let mut head = Response::new(());
    let mut status = HeaderMap::new();
    head.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static("application/grpc"));
    status.insert("grpc-status", result.as_ref().map_or_else(|(code, _)| *code, |_| 0).into());

    match result {
        Ok(message) => {
            let length = u32::try_from(message.len()).unwrap_or_default().to_be_bytes();
            let mut body = respond.send_response(head, false)?;
            body.send_data([&[0], &length[..], &message].concat().into(), false)?;
            body.send_trailers(status)
        }
        Err((_, message)) => {
            head.headers_mut().extend(status);
            head.headers_mut()
                .extend(message.parse().map(|text| (http::HeaderName::from_static("grpc-message"), text)));
            respond.send_response(head, true).map(drop)
        }
    }
}

impl Shared {
    fn should_rate_limit(&self, request: &RateLimitRequest) -> Result<RateLimitResponse, CallError> {
        let invalid = |_| (INVALID_ARGUMENT, "the domain must name a service, such as orders.shop".to_owned());
        let service: ServiceName = request.domain.parse().map_err(invalid)?;
        if !self.identity.load().services().matches(&service) {
            return Err((PERMISSION_DENIED, format!("the certificate of this node does not name {service}")));
        }
        if request.descriptors.len() > MAX_DESCRIPTORS {
            return Err((RESOURCE_EXHAUSTED, format!("a request may have {MAX_DESCRIPTORS} descriptors")));
        }

        let descriptors: Vec<_> =
            request.descriptors.iter().map(|descriptor| descriptor.resolve(request.hits_addend)).collect();
        let statuses = match self.quotas.limited(&service) {
            Some(quota) => quota.check_descriptors(&descriptors, Instant::now()),
            None => vec![None; descriptors.len()],
        };

        let retry_after = statuses.iter().flatten().filter_map(|status| status.retry_after).max();
        let headers = retry_after.iter().flat_map(|seconds| {
            let headers = [("retry-after", seconds.to_string()), ("starling-error", ErrorCode::Quota.to_string())];
            headers.map(|(key, value)| Entry { key: key.to_owned(), value: value.into() })
        });
        Ok(RateLimitResponse {
            overall_code: if retry_after.is_some() { OVER_LIMIT } else { OK },
            response_headers_to_add: headers.collect(),
            statuses: statuses.into_iter().map(DescriptorStatus::from).collect(),
        })
    }
}

impl RateLimitDescriptor {
    /// Converts the descriptor for the quota. Counts only grow, so a descriptor that gives hits back counts as zero hits,
    /// and only checks the limit.
    fn resolve(&self, hits_of_request: u32) -> Descriptor<'_> {
        let hits = if self.is_negative_hits { 0 } else { self.hits_addend.unwrap_or(hits_of_request.max(1).into()) };
        Descriptor { entries: self.entries.iter().map(|entry| (&*entry.key, &entry.value[..])).collect(), hits }
    }
}

impl From<Option<Status>> for DescriptorStatus {
    fn from(status: Option<Status>) -> Self {
        let Some(Status { limit, requests, remaining, resets_in, retry_after, .. }) = status else {
            return Self { code: OK, ..Self::default() };
        };
        // The values of Envoy's `RateLimit.Unit`.
        let unit = match limit.per {
            Per::Second => 1,
            Per::Minute => 2,
            Per::Hour => 3,
            Per::Day => 4,
            Per::Month => 5,
        };
        Self {
            code: if retry_after.is_some() { OVER_LIMIT } else { OK },
            current_limit: Some(RateLimit { requests_per_unit: requests.try_into().unwrap_or(u32::MAX), unit }),
            limit_remaining: remaining.try_into().unwrap_or(u32::MAX),
            duration_until_reset: Some(resets_in),
        }
    }
}
