//! Opaque TCP of local programs, and the streams for their UDP flows.

use std::sync::Arc;
use std::time::Instant;

use bytes::Bytes;
use http::{HeaderMap, Response};
use rand::Rng;
use starling_http::error_response::ErrorFormat;
use starling_http::{Failure, Stream};
use starling_proto::mesh::v1;
use starling_proto::{Endpoint, ErrorCode, Protocol, Route, frame};
use starling_routing::{Cluster, DEFAULT_DEADLINE, Deadline, Outcome, Pick, RetryDecision, RetryState};
use starling_telemetry::{RequestObserver, RequestRecord};
use starling_transport::{Connection, OutstandingRequest, PoolTarget, RecvHalf, SendHalf, TransportProtocol};

use crate::outbound::context::Context;
use crate::outbound::reconnect_wait::ReconnectWait;
use crate::outbound::response::ProxyResponse;
use crate::outbound::tunnel::Tunnel;
use crate::outbound::{Caller, Destination, observe, response, select, session};
use crate::relay::{Handover, HandoverClient};

/// Serves one connection. If the service cannot be reached the connection is reset, since TCP has no other way to
/// report an error.
pub(super) async fn serve(context: Arc<Context>, stream: Stream, buffered: Bytes, to: Destination, caller: Caller) {
    match open(&context, &caller, &to, Protocol::Tcp).await {
        Ok(tunnel) => tunnel.relay(stream, buffered).await,
        Err((mut observer, failure)) => {
            observer.fail(failure.code, &failure);
            stream.abort();
        }
    }
}

/// Serves a CONNECT request: sends 200 once the application has accepted, and then relays bytes.
pub(super) async fn connect(context: &Arc<Context>, caller: &Caller, to: &Destination) -> ProxyResponse {
    match open(context, caller, to, Protocol::Tcp).await {
        Ok(tunnel) => ProxyResponse::Tunnel(Response::new(()), Box::new(tunnel)),
        Err((observer, failure)) => {
            ProxyResponse::Complete(response::recorded_error(observer, to, &failure, ErrorFormat::Http))
        }
    }
}

/// Opens a TCP stream or a UDP flow to an application of the service `to`.
pub(super) async fn open(
    context: &Arc<Context>,
    caller: &Caller,
    to: &Destination,
    protocol: Protocol,
) -> Result<Tunnel, (RequestObserver, Failure)> {
    let drain_hold = context.state.drain.hold();
    let (started, telemetry) = (Instant::now(), &context.state.telemetry);
    let record = observe::record(&to.service, caller, protocol);
    let Some(cluster) = context.state.cluster(&to.service).await else {
        let failure = select::unknown_service(&to.service);
        let record = RequestRecord { error: Some(failure.code), ..record };
        return Err((RequestObserver::new(telemetry, record, started), failure));
    };
    let mut observer = RequestObserver::new(telemetry, record, started);
    match open_with_retries(context, caller, to, cluster, protocol, &mut observer).await {
        // Only the opening counts as an outstanding request, since a connection may be idle for hours.
        Ok(OpenStream { send, recv, pick, handover, .. }) => {
            Ok(Tunnel { send, recv, first_data: Bytes::new(), pick, observer, drain_hold, handover })
        }
        Err(failure) => Err((observer, failure)),
    }
}

struct OpenStream {
    send: SendHalf,
    recv: RecvHalf,
    pick: Pick,
    handover: Option<Handover>,
    _outstanding: OutstandingRequest,
}

/// Tries one endpoint after the other until one accepts. No data has been sent yet, so none is lost.
async fn open_with_retries(
    context: &Arc<Context>,
    caller: &Caller,
    to: &Destination,
    mut cluster: Arc<Cluster>,
    protocol: Protocol,
    observer: &mut RequestObserver,
) -> Result<OpenStream, Failure> {
    let now = Instant::now();
    let session = session::of_request(context, caller, cluster.split_by(), &HeaderMap::new());
    cluster.budget().on_request(now);
    let policy = cluster.policy();
    // Opening a connection is always limited in time, even if requests are not.
    let timeout = policy.timeout.unwrap_or(context.state.defaults.load().timeout);
    let timeout = if timeout == Route::NO_TIMEOUT { DEFAULT_DEADLINE } else { timeout };
    let deadline = Deadline::undeclared(timeout, now);
    let retry = policy.retry;
    let (mut retry_state, mut reconnect_wait) = (RetryState::new(retry), ReconnectWait::default());
    loop {
        let mut pick = select::pick(context, &cluster, session.as_ref(), retry_state.excluded(), true)?;
        let endpoint = Arc::clone(pick.endpoint());
        let has_alternative = session.is_none() && retry_state.has_alternative(&endpoint.key, &cluster);
        let connect_timeout = || deadline.connect_timeout(has_alternative, Instant::now());
        let connected = select::connect(context, connect_timeout, &endpoint).await;
        let opened = match connected {
            Ok(mut connection) => {
                observer.on_attempt(&endpoint);
                let try_timeout = context.state.defaults.load().try_timeout;
                let attempt_deadline =
                    retry_state.attempt_deadline(&endpoint.key, &cluster, deadline, try_timeout, Instant::now());
                let attempt_deadline = attempt_deadline.or(deadline.at());
                let head = stream_head(caller, to, protocol, &endpoint, &retry_state, context.rng().next_u64());
                let stream = match select::open(context, &mut connection, &endpoint, connect_timeout).await {
                    Ok(stream) => {
                        open_stream(&head, &connection, stream, &endpoint, attempt_deadline, session.is_some()).await
                    }
                    Err(failure) => Err(failure),
                };
                stream.map(|stream| (stream, handover(context, &connection, &endpoint, head)))
            }
            Err(failure) => Err(failure),
        };
        let failure = match opened {
            Ok(((send, recv, outstanding), handover)) => {
                pick.on_outcome(Outcome::Success, Instant::now());
                return Ok(OpenStream { send, recv, pick, handover, _outstanding: outstanding });
            }
            Err(failure) => failure,
        };
        select::record_failure(pick, &failure);
        // The application received no data that it could process twice.
        let failed = starling_routing::FailedAttempt {
            endpoint: &endpoint.key,
            cause: failure.code.into(),
            idempotent: true,
            body_replayable: true,
        };
        let decision = retry_state.on_failure(failed, &cluster, deadline, &mut context.rng(), Instant::now());
        match decision {
            RetryDecision::Retry { after, .. } => {
                context.state.downstream_retries.record(caller.source_path(), &to.service);
                if !after.is_zero() {
                    tokio::time::sleep(after).await;
                }
            }
            RetryDecision::GiveUp(_) => {
                cluster = Box::pin(reconnect_wait.wait(context, &endpoint.key, failure, deadline.at())).await?;
                retry_state = RetryState::new(retry);
            }
        }
    }
}

fn stream_head(
    caller: &Caller,
    to: &Destination,
    protocol: Protocol,
    endpoint: &Endpoint,
    retry_state: &RetryState,
    relay: u64,
) -> v1::StreamHeader {
    v1::StreamHeader {
        protocol: v1::Protocol::from(protocol).into(),
        source: caller.source_path().to_owned(),
        destination: to.service.path().to_owned(),
        destination_port: to.port.into(),
        attempt: retry_state.attempt_number(),
        instance: endpoint.key.instance,
        relay,
        ..Default::default()
    }
}

/// How a stream moves to a TCP connection of its own; `None`: it uses TCP already, or carries datagrams.
fn handover(
    context: &Arc<Context>,
    connection: &Connection,
    to: &Endpoint,
    head: v1::StreamHeader,
) -> Option<Handover> {
    (connection.protocol() == TransportProtocol::Quic && head.protocol() == v1::Protocol::Tcp).then(|| {
        Handover::Client(Box::new(HandoverClient {
            handovers: Arc::clone(&context.state.handovers),
            pool: context.pool.clone(),
            telemetry: Arc::clone(&context.state.telemetry),
            target: PoolTarget { spiffe: to.spiffe.clone(), address: to.address },
            head,
        }))
    })
}

/// Waits until the remote application has accepted.
async fn open_stream(
    head: &v1::StreamHeader,
    connection: &Connection,
    (mut send, mut recv): (SendHalf, RecvHalf),
    endpoint: &Endpoint,
    attempt_deadline: Option<Instant>,
    has_session: bool,
) -> Result<(SendHalf, RecvHalf, OutstandingRequest), Failure> {
    let outstanding = connection.begin_request();
    let exchange = async {
        send.send_head_and(head, Bytes::new(), false).await?;
        let head = recv.recv_head::<v1::ResponseHead>(frame::MAX_HEAD).await?;
        if head.error.is_empty() { Ok((send, recv)) } else { Err(select::remote_failure(connection, head)) }
    };
    tokio::select! {
        biased;
        opened = exchange => opened.map(|(send, recv)| (send, recv, outstanding)),
        () = connection.silent(), if !has_session => {
            Err(Failure::new(ErrorCode::ConnectionSilent, format!("{} fell silent", endpoint.address)))
        }
        () = select::sleep_until(attempt_deadline) => {
            Err(Failure::new(ErrorCode::TryTimeout, format!("{} did not accept in time", endpoint.address)))
        }
    }
}
