//! HTTP/2 for the churn test: a client that resets streams and connections at random, and a service that behaves as each request's
//! path specifies.

use std::future::poll_fn;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use bytes::Bytes;
use h2::client::SendRequest;
use h2::server::SendResponse;
use h2::{Reason, RecvStream, SendStream};
use http::{HeaderMap, Method, Request, Response, Version};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use tokio::net::TcpStream;
use tokio::sync::Notify;
use tokio::task::JoinSet;

use super::counters::{Counters, KindCounters, Outcome, Session};
use super::http1::ReadError;
use super::spec::{Action, BodyChecker, RequestSpec};

/// Streams per connection.
const MAX_STREAMS: u32 = 24;
/// The service closes connections without streams after this time.
const IDLE_TIMEOUT: Duration = Duration::from_millis(500);
/// Only a hanging stream takes this long.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(20);

/// Time at which the client resets a stream.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Cancellation {
    Never,
    DuringUpload,
    BeforeResponse,
    DuringDownload,
}

struct ClientRequest {
    spec: RequestSpec,
    method: Method,
    cancellation: Cancellation,
    rng: StdRng,
}

impl ClientRequest {
    fn random(session: &mut Session) -> Self {
        let method = match session.rng.random_range(0..100) {
            0..50 => Method::GET,
            50..57 => Method::HEAD,
            _ => Method::POST,
        };
        let cancellation = match session.rng.random_range(0..100) {
            0..85 => Cancellation::Never,
            85..90 => Cancellation::DuringUpload,
            90..95 => Cancellation::BeforeResponse,
            _ => Cancellation::DuringDownload,
        };
        let spec = RequestSpec::random(&mut session.rng, method == Method::POST);
        Self { spec, method, cancellation, rng: StdRng::seed_from_u64(session.rng.random()) }
    }
}

pub(super) async fn run_client(session: &mut Session, stream: TcpStream) {
    let streams = session.rng.random_range(1..=MAX_STREAMS);
    let cut_after = session.percent(12).then(|| Duration::from_millis(session.rng.random_range(0..30)));
    if cut_after.is_some() && session.percent(50) {
        let _ = stream.set_zero_linger();
    }
    let Ok((sender, connection)) = h2::client::handshake(stream).await else {
        return session.counters.violation("the HTTP/2 handshake failed".to_owned());
    };
    let driver = tokio::spawn(connection);
    let mut in_flight = JoinSet::new();
    for _ in 0..streams {
        let request = ClientRequest::random(session);
        session.begin();
        let Ok(sender) = sender.clone().ready().await else {
            session.counters.count(Outcome::Broken);
            continue;
        };
        let counters = session.counters.clone();
        in_flight.spawn(async move { send_request(sender, request, &counters, cut_after.is_some()).await });
    }
    if let Some(after) = cut_after {
        tokio::time::sleep(after).await;
        driver.abort();
    }
    while let Some(ended) = in_flight.join_next().await {
        if let Err(error) = ended {
            session.counters.violation(format!("a stream of HTTP/2: {error}"));
        }
    }
    drop(sender);
    let _ = driver.await;
}

async fn send_request(
    mut sender: SendRequest<Bytes>,
    mut request: ClientRequest,
    counters: &KindCounters,
    is_cut: bool,
) {
    let ClientRequest { spec, ref method, cancellation, .. } = request;
    let uri = format!("http://churn.mesh{}", spec.path());
    let mut head = Request::builder().method(method.clone()).uri(uri).version(Version::HTTP_2);
    if spec.request_len > 0 && spec.nonce.is_multiple_of(2) {
        head = head.header("content-length", spec.request_len);
    }
    let Ok((response, mut stream)) = sender.send_request(head.body(()).expect("a head"), spec.request_len == 0) else {
        return counters.count(Outcome::Broken);
    };
    let max = if cancellation == Cancellation::DuringDownload {
        request.rng.random_range(0..spec.response_len)
    } else {
        usize::MAX
    };
    let body = spec.request_body();
    if cancellation == Cancellation::DuringUpload && spec.request_len > 0 {
        let part = request.rng.random_range(0..spec.request_len);
        let _ = send(&mut stream, body.slice(..part), false).await;
        stream.send_reset(Reason::CANCEL);
        return counters.count(Outcome::Cut);
    }
    let uploading = async {
        if spec.request_len > 0 {
            let _ = send(&mut stream, body, true).await;
        }
        if cancellation == Cancellation::BeforeResponse {
            tokio::time::sleep(Duration::from_millis(request.rng.random_range(0..4))).await;
            stream.send_reset(Reason::CANCEL);
        }
    };
    let receiving = async {
        let response = response.await.map_err(|_| ReadError::Cut)?;
        read_response(response, spec, method, max).await
    };
    let (result, ()) = tokio::join!(receiving, uploading);
    let expects_success = spec.action.expects_success() && cancellation == Cancellation::Never && !is_cut;
    match result {
        Ok(Received::Complete) => counters.count(Outcome::Completed),
        Ok(Received::Part) => counters.count(Outcome::Cut),
        Ok(Received::Refused(code)) => counters.failed(Some(&code), expects_success),
        Err(ReadError::Invalid(message)) => {
            counters.violation(format!("{} over HTTP/2, {:?}: {message}", spec.name(), spec.action));
        }
        Err(ReadError::Cut) if cancellation != Cancellation::Never => counters.count(Outcome::Cut),
        Err(ReadError::Cut) => counters.failed(None, expects_success),
    }
}

enum Received {
    Complete,
    /// The client stopped reading on purpose.
    Part,
    Refused(String),
}

async fn read_response(
    response: Response<RecvStream>,
    spec: RequestSpec,
    method: &Method,
    max: usize,
) -> Result<Received, ReadError> {
    let (parts, mut body) = response.into_parts();
    if let Some(code) = parts.headers.get("starling-error") {
        if parts.headers.contains_key("x-nonce") {
            return Err(ReadError::Invalid("an error of the mesh with a nonce".to_owned()));
        }
        return Ok(Received::Refused(String::from_utf8_lossy(code.as_bytes()).into_owned()));
    }
    if parts.headers.get("x-nonce").is_none_or(|nonce| nonce.as_bytes() != spec.name().as_bytes()) {
        return Err(ReadError::Invalid(format!("response to another request: {parts:?}")));
    }
    let mut checker = BodyChecker::new(spec.nonce);
    while let Some(data) = body.data().await {
        let data = data.map_err(|_| ReadError::Cut)?;
        if !checker.take(&data) {
            return Err(ReadError::Invalid(format!("a body with wrong content before byte {}", checker.seen)));
        }
        let _ = body.flow_control().release_capacity(data.len());
        if checker.seen > max {
            return Ok(Received::Part);
        }
    }
    body.trailers().await.map_err(|_| ReadError::Cut)?;
    let expected = if spec.action == Action::Empty || *method == Method::HEAD { 0 } else { spec.response_len };
    if checker.seen != expected {
        return Err(ReadError::Invalid(format!(
            "a body of {expected} bytes ended without an error after {}",
            checker.seen
        )));
    }
    Ok(Received::Complete)
}

/// State that the streams of a connection share.
#[derive(Debug, Default)]
struct Connection {
    streams: AtomicUsize,
    /// Triggers a GOAWAY.
    goes_away: Notify,
    is_cut: Notify,
}

pub(super) async fn serve(stream: TcpStream, counters: Arc<Counters>) {
    let mut builder = h2::server::Builder::new();
    builder.enable_connect_protocol().max_concurrent_streams(64);
    let Ok(mut connection) = builder.handshake::<_, Bytes>(stream).await else { return };
    let shared = Arc::new(Connection::default());
    let mut ends = false;
    loop {
        tokio::select! {
            biased;
            accepted = connection.accept() => match accepted {
                Some(Ok((request, respond))) => {
                    let (shared, counters) = (Arc::clone(&shared), Arc::clone(&counters));
                    shared.streams.fetch_add(1, Ordering::Relaxed);
                    tokio::spawn(async move {
                        let path = request.uri().path().to_owned();
                        let serving = serve_stream(&shared, &counters, request, respond);
                        if tokio::time::timeout(REQUEST_TIMEOUT, serving).await.is_err() {
                            counters.violation(format!("the service timed out reading a stream: {path}"));
                        }
                        shared.streams.fetch_sub(1, Ordering::Relaxed);
                    });
                }
                Some(Err(_)) | None => return,
            },
            () = shared.is_cut.notified() => return,
            () = shared.goes_away.notified(), if !ends => {
                ends = true;
                connection.graceful_shutdown();
            }
            () = tokio::time::sleep(IDLE_TIMEOUT), if !ends => {
                if shared.streams.load(Ordering::Relaxed) == 0 {
                    ends = true;
                    connection.graceful_shutdown();
                }
            }
        }
    }
}

async fn serve_stream(
    connection: &Connection,
    counters: &Counters,
    request: Request<RecvStream>,
    mut respond: SendResponse<Bytes>,
) {
    let (parts, body) = request.into_parts();
    let path = parts.uri.path();
    let Some(spec) = RequestSpec::parse(path) else {
        return counters.violation(format!("the service got an unknown request: {path}"));
    };
    if spec.action == Action::Refuse {
        return respond.send_reset(Reason::REFUSED_STREAM);
    }
    if parts.method == Method::POST {
        counters.check_unique(spec.nonce);
    }
    if parts.method == Method::CONNECT {
        return drop(echo(spec, body, respond).await);
    }
    let is_head = parts.method == Method::HEAD;
    match spec.action {
        Action::NoResponse => return respond.send_reset(Reason::CANCEL),
        Action::Early => {
            let _ = tokio::join!(send_response(spec, is_head, &mut respond), read_body(spec, counters, body));
            return;
        }
        Action::EarlyClose => {
            let _ = send_response(spec, is_head, &mut respond).await;
            return respond.send_reset(Reason::NO_ERROR);
        }
        _ => {}
    }
    if read_body(spec, counters, body).await.is_err() {
        return;
    }
    match spec.action {
        Action::Reset | Action::Cut if !is_head => return abort_response(spec, connection, respond).await,
        Action::Delayed => tokio::time::sleep(Duration::from_millis(spec.nonce % 8)).await,
        Action::Interim => {
            let _ = respond.send_informational(Response::builder().status(103).body(()).expect("a head"));
        }
        _ => {}
    }
    let _ = send_response(spec, is_head, &mut respond).await;
    if spec.action == Action::SilentClose {
        connection.goes_away.notify_one();
    }
}

/// A truncated body must never appear complete.
async fn read_body(spec: RequestSpec, counters: &Counters, mut body: RecvStream) -> Result<(), h2::Error> {
    let mut checker = BodyChecker::new(spec.nonce);
    while let Some(data) = body.data().await {
        let data = data.inspect_err(|_| counters.count(Outcome::Unserved))?;
        if !checker.take(&data) {
            counters.violation(format!("{}: the service read a body with wrong content", spec.name()));
        }
        let _ = body.flow_control().release_capacity(data.len());
    }
    if checker.seen == spec.request_len {
        counters.count(Outcome::Served);
    } else {
        counters.violation(format!(
            "{}: a body of {} bytes ended without an error after {}",
            spec.name(),
            spec.request_len,
            checker.seen
        ));
    }
    Ok(())
}

async fn send_response(spec: RequestSpec, is_head: bool, respond: &mut SendResponse<Bytes>) -> Result<(), h2::Error> {
    let head = Response::builder().header("x-nonce", spec.name());
    if spec.action == Action::Empty {
        respond.send_response(head.status(204).body(()).expect("a head"), true)?;
        return Ok(());
    }
    let with_trailers = spec.action == Action::Chunked && !is_head;
    let head = if with_trailers { head } else { head.header("content-length", spec.response_len) };
    let mut stream = respond.send_response(head.body(()).expect("a head"), is_head)?;
    if is_head {
        return Ok(());
    }
    send(&mut stream, spec.response_body(), !with_trailers).await?;
    if with_trailers {
        let mut trailers = HeaderMap::new();
        trailers.insert("x-nonce", spec.name().parse().expect("a value"));
        stream.send_trailers(trailers)?;
    }
    Ok(())
}

async fn abort_response(spec: RequestSpec, connection: &Connection, mut respond: SendResponse<Bytes>) {
    let head = Response::builder().header("x-nonce", spec.name()).header("content-length", spec.response_len);
    let Ok(mut stream) = respond.send_response(head.body(()).expect("a head"), false) else { return };
    let half = spec.response_body().slice(..spec.response_len / 2);
    if !half.is_empty() && send(&mut stream, half, false).await.is_err() {
        return;
    }
    // Close the whole connection only rarely, because other streams use it.
    if spec.action == Action::Cut && spec.nonce.is_multiple_of(8) {
        connection.is_cut.notify_one();
    }
    stream.send_reset(Reason::INTERNAL_ERROR);
}

async fn echo(spec: RequestSpec, mut body: RecvStream, mut respond: SendResponse<Bytes>) -> Result<(), h2::Error> {
    let head = Response::builder().header("x-nonce", spec.name());
    if !spec.action.expects_success() {
        // Status 200 would accept the tunnel.
        respond.send_response(head.status(403).body(()).expect("a head"), true)?;
        return Ok(());
    }
    let mut stream = respond.send_response(head.body(()).expect("a head"), false)?;
    while let Some(data) = body.data().await {
        let data = data?;
        let _ = body.flow_control().release_capacity(data.len());
        send(&mut stream, data, false).await?;
    }
    stream.send_data(Bytes::new(), true)
}

/// Sends all data, subject to flow control.
pub(super) async fn send(stream: &mut SendStream<Bytes>, mut data: Bytes, ends: bool) -> Result<(), h2::Error> {
    while !data.is_empty() {
        stream.reserve_capacity(data.len());
        let Some(room) = poll_fn(|cx| stream.poll_capacity(cx)).await.transpose()? else {
            return Err(Reason::CANCEL.into());
        };
        let piece = data.split_to(room.min(data.len()));
        stream.send_data(piece, ends && data.is_empty())?;
    }
    Ok(())
}
