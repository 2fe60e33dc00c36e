//! HTTP/2 server for local programs, which use it without TLS by prior knowledge, and for ingress clients (RFC 9113).
//! It uses `h2`, the layer below hyper, since hyper forwards neither interim responses nor the reason of a reset
//! (decision 21).

mod body;
mod resets;
mod stream;

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering::Relaxed};
use std::time::Duration;

use bytes::Bytes;
use h2::Reason;
use h2::server::{Builder, Connection};
use http::{Response, StatusCode};
use starling_config::Limits;
use starling_http::http2_corrections::{HeaderCorrections, MalformedStreams};
use starling_http::stream::into_tls_stream;
use starling_http::{Rewind, Stream};
use starling_telemetry::rejected::Rejected;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::time::Instant;

use self::resets::{ResetAction, ResetCounter};
use self::stream::StreamReset;
use crate::outbound::context::Context;
use crate::outbound::{Caller, ListenerRoute};

pub(crate) use body::Http2Body;

/// `h2` refuses headers of more than this many times `limits.header_bytes` without an error response, because it stops
/// decoding them.
const HEADER_LIST_LIMIT_FACTOR: usize = 4;
/// Maximum data of one request that a client may send before it is read, in bytes.
const STREAM_WINDOW: u32 = 256 * 1024;
/// Maximum window of a connection, in bytes (RFC 9113, section 6.9.1).
const MAX_CONNECTION_WINDOW: u32 = (1 << 31) - 1;
/// Memory that `h2` may use for small DATA frames, in bytes. With its default, some thousand frames that a slow service
/// has not read would end the connection.
const DATA_FRAME_BUDGET: usize = 16 << 20;
/// Maximum response data that waits for a slow client, in bytes.
const MAX_SEND_BUFFER: usize = 64 * 1024;
/// Maximum number of streams that a client has reset before they were accepted. More end its connection
/// (CVE-2023-44487).
const MAX_PENDING_RESETS: usize = 32;

/// Interval of the checks when the node stops. A connection without open requests is closed if its client reads nothing
/// for two intervals.
const DRAIN_CHECK_INTERVAL: Duration = Duration::from_millis(200);

/// State of one connection, shared by its streams.
struct Shared {
    context: Arc<Context>,
    caller: Caller,
    route: ListenerRoute,
    /// Number of open streams.
    streams: AtomicUsize,
    resets: ResetCounter,
    /// Bytes that the client has accepted.
    written: Arc<AtomicU64>,
    malformed: MalformedStreams,
}

/// Serves one connection. `buffered`: bytes that were read from it before.
pub(super) async fn serve_stream(
    context: Arc<Context>,
    stream: Stream,
    buffered: Bytes,
    route: ListenerRoute,
    caller: Caller,
) {
    match stream {
        Stream::Plain(stream) => serve(context, Rewind::new(buffered, stream), route, caller).await,
        Stream::Tls(stream) => serve(context, Rewind::new(buffered, into_tls_stream(stream)), route, caller).await,
    }
}

/// Serves one connection until it ends or, when the node stops, until its current requests have their responses.
async fn serve<S>(context: Arc<Context>, stream: Rewind<S>, route: ListenerRoute, caller: Caller)
where
    S: AsyncRead + AsyncWrite + Unpin,
{
    let limits = context.state.limits.load_full();
    caller.activity.silent();
    let written = stream.written();
    let malformed = MalformedStreams::default();
    let stream = stream.with_corrections(HeaderCorrections::new(malformed.clone()));
    let handshake = builder(&limits).handshake::<_, Bytes>(stream);
    match tokio::time::timeout(limits.header_timeout, handshake).await {
        Ok(Ok(connection)) => {
            let shared = Arc::new(Shared {
                context,
                caller,
                route,
                streams: AtomicUsize::new(0),
                resets: ResetCounter::default(),
                written,
                malformed,
            });
            accept(connection, &shared, &limits).await;
        }
        Ok(Err(error)) => count(&context, &error),
        Err(_) => context.state.telemetry.on_rejected(Rejected::SlowHead),
    }
}

fn builder(limits: &Limits) -> Builder {
    let mut builder = Builder::new();
    builder
        .initial_window_size(STREAM_WINDOW)
        // As much as all streams together: uploads that applications do not read must not block others.
        .initial_connection_window_size(STREAM_WINDOW.saturating_mul(limits.streams).min(MAX_CONNECTION_WINDOW))
        .max_concurrent_streams(limits.streams)
        .max_header_list_size(u32::try_from(HEADER_LIST_LIMIT_FACTOR * limits.header_bytes).unwrap_or(u32::MAX))
        .max_pending_accept_reset_streams(MAX_PENDING_RESETS)
        .max_send_buffer_size(MAX_SEND_BUFFER)
        .data_frame_budget(DATA_FRAME_BUDGET)
        .enable_connect_protocol();
    builder
}

async fn accept<S>(mut connection: Connection<S, Bytes>, shared: &Arc<Shared>, limits: &Limits)
where
    S: AsyncRead + AsyncWrite + Unpin,
{
    let mut drain = shared.context.state.drain.clone();
    let (mut is_draining, mut idle) = (false, Duration::ZERO);
    let (mut written, mut is_flushing) = (0, false);
    let mut opened = 0;
    let period = limits.header_timeout;
    let mut check_interval = tokio::time::interval_at(Instant::now() + period, period);
    let mut _closing = None;
    loop {
        tokio::select! {
            biased;
            accepted = connection.accept() => match accepted {
                Some(Ok((request, mut respond))) => {
                    idle = Duration::ZERO;
                    opened += 1;
                    match shared.resets.action(opened) {
                        ResetAction::Close => {
                            connection.abrupt_shutdown(Reason::ENHANCE_YOUR_CALM);
                            continue;
                        }
                        ResetAction::Drain if !is_draining => {
                            is_draining = true;
                            shared.context.state.telemetry.on_rejected(Rejected::RapidReset);
                            connection.graceful_shutdown();
                        }
                        ResetAction::Drain | ResetAction::Keep => {}
                    }
                    shared.streams.fetch_add(1, Relaxed);
                    shared.caller.activity.busy();
                    if shared.malformed.take(respond.stream_id().as_u32()) {
                        shared.context.state.telemetry.on_rejected(Rejected::BadHead);
                        let mut response = Response::new(());
                        *response.status_mut() = StatusCode::BAD_REQUEST;
                        // An error means that the client has reset the stream.
                        let _ = respond.send_response(response, true);
                        shared.streams.fetch_sub(1, Relaxed);
                        continue;
                    }
                    let (shared, drain_hold) = (Arc::clone(shared), shared.context.state.drain.hold());
                    // Boxed, because the runtime copies a spawned future about ten times.
                    tokio::spawn(Box::pin(async move {
                        let Shared { context, caller, route, .. } = &*shared;
                        let started = Instant::now();
                        match stream::serve(context, caller, route, request, respond, &drain_hold).await {
                            Ok(()) => {}
                            Err(StreamReset::BeforeResponse) => shared.resets.on_reset(started.elapsed()),
                            Err(StreamReset::DuringResponse) => {
                                tracing::trace!("a local client reset a stream within its answer");
                            }
                        }
                        shared.streams.fetch_sub(1, Relaxed);
                    }));
                }
                Some(Err(error)) => return count(&shared.context, &error),
                None => return,
            },
            () = shared.route.removed(), if !is_draining => {
                is_draining = true;
                connection.graceful_shutdown();
            }
            () = drain.closing(), if !is_draining => {
                is_draining = true;
                connection.graceful_shutdown();
                // The last responses may still be in transit. The node does not wait for a client that neither reads
                // them nor disconnects.
                _closing = Some(shared.context.state.drain.hold());
                check_interval = tokio::time::interval_at(Instant::now() + DRAIN_CHECK_INTERVAL, DRAIN_CHECK_INTERVAL);
            }
            _ = check_interval.tick() => {
                // Data of finished streams may still wait to be sent: `h2` does not tell when all of it was.
                let previously_written = std::mem::replace(&mut written, shared.written.load(Relaxed));
                let is_done = is_draining && shared.streams.load(Relaxed) == 0;
                let was_flushing = std::mem::replace(&mut is_flushing, is_done);
                if was_flushing && is_flushing && written == previously_written {
                    // The client received GOAWAY and did not disconnect.
                    return;
                }
                idle = if shared.streams.load(Relaxed) == 0 { idle + period } else { Duration::ZERO };
                // Not earlier: the end of the last response may still wait for the client.
                if !idle.is_zero() {
                    shared.caller.activity.silent();
                }
                if !is_draining && idle > limits.idle_timeout {
                    is_draining = true;
                    connection.graceful_shutdown();
                }
            }
        }
    }
}

/// Counts protocol errors. A client that only disconnects made none.
fn count(context: &Context, error: &h2::Error) {
    if error.is_io() || error.is_remote() {
        return;
    }
    let why = match error.reason() {
        // `h2` does not tell which limit was exceeded.
        Some(Reason::ENHANCE_YOUR_CALM) => Rejected::Http2Flood,
        Some(Reason::NO_ERROR) | None => return,
        Some(_) => Rejected::Http2,
    };
    context.state.telemetry.on_rejected(why);
    tracing::debug!(%error, "a local client broke the rules of HTTP/2");
}
