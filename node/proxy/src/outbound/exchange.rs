//! One attempt: sends a request to an endpoint, and waits for the head of its response.

use std::future::{Future, pending};
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicU32};
use std::time::{Duration, Instant};

use futures_util::FutureExt;
use parking_lot::Mutex;
use starling_balancing::recovery::{LossStep, OnLoss, OtherBackend, Silence, limits};
use starling_balancing::{Cluster, Deadline, Outcome, Pick, RetryPolicy};
use starling_connection::{CloseReason, Connection, OutstandingRequest, RecvHalf, SendHalf, StreamError};
use starling_http::bulk_prediction::{BulkPrediction, MIN_LARGE_BYTES};
use starling_http::{Failure, headers};
use starling_proto::hop_header::{EncodeHeader, Head};
use starling_proto::mesh::v1;
use starling_proto::{EndpointKey, ErrorCode, frame};
use starling_telemetry::{InheritedDeadline, RequestObserver};

use crate::outbound::charges::Charges;
use crate::outbound::mesh::Mesh;
use crate::outbound::request_body::{OutgoingBody, ReplayBody, RequestBody, SendBodyError, send_body};
use crate::outbound::request_head::{RemainingMillis, RequestHeadBuilder};
use crate::outbound::response::InterimResponses;
use crate::outbound::time_limits::TimeLimits;
use crate::outbound::waits::Changes;
use crate::outbound::{Context, Destination, select};

/// Apache reports its timeout as 502, while the work behind it goes on. One second is the least that it can be set to.
const MIN_GATEWAY_TIMEOUT: Duration = Duration::from_secs(1);

/// A request that can be sent to several endpoints.
pub(super) struct OutboundRequest<'c> {
    pub(super) context: &'c Arc<Context>,
    pub(super) to: &'c Destination,
    pub(super) started: Instant,
    pub(super) other_backend: &'c (dyn Fn() -> OtherBackend + Sync),
    pub(super) head: RequestHeadBuilder<'c>,
    /// `None`: the request has no body.
    pub(super) body: Option<ReplayBody<RequestBody>>,
    pub(super) time_limits: TimeLimits,
    /// Its rule has `retry.attempts`, so an attempt that exceeds `backendRequest` is repeated even at the same endpoint.
    pub(super) retries_timeouts: bool,
    pub(super) interim_responses: &'c InterimResponses,
    pub(super) observer: Mutex<RequestObserver>,
    pub(super) size: BulkPrediction,
    /// An attempt has received a response, so the others are cancelled.
    pub(super) has_response: AtomicBool,
    /// Bit N is set when attempt N finds its connection silent.
    pub(super) silent_attempts: AtomicU32,
    pub(super) charges: &'c Charges,
}

/// The bit of an attempt in [`OutboundRequest::silent_attempts`].
pub(super) const fn attempt_bit(number: u32) -> u32 {
    1_u32.rotate_left(number)
}

/// One attempt, before it starts.
pub(super) struct Attempt {
    pub(super) cluster: Arc<Cluster>,
    pub(super) pick: Pick,
    /// 0 is the first.
    pub(super) number: u32,
    pub(super) started: Instant,
    /// It runs beside another attempt.
    pub(super) is_hedge: bool,
    /// Another endpoint can be tried if this one cannot be reached.
    pub(super) has_alternative: bool,
    pub(super) on_loss: OnLoss,
}

/// The head of a response, with both directions of its stream.
struct ResponseStart {
    head: Head<v1::ResponseHead>,
    recv: RecvHalf,
    send: Option<SendHalf>,
    remaining_body: Option<BodyTransfer>,
}

impl<'c> OutboundRequest<'c> {
    pub(super) fn mesh(&self) -> Mesh<'c> {
        Mesh { context: self.context, to: self.to, call_started: self.started, other_backend: self.other_backend }
    }

    /// Whether all of the body that was read can be sent again.
    pub(super) fn can_replay(&self) -> bool {
        self.body.as_ref().is_none_or(ReplayBody::is_replayable)
    }

    /// Whether the client has sent the whole body, and it was forwarded.
    fn is_fully_sent(&self) -> bool {
        self.body.is_none() || self.time_limits.sent_at.get().is_some()
    }

    /// Sends the request to an endpoint, and waits for the response head.
    pub(super) async fn attempt(&self, attempt: Attempt) -> Result<Box<AttemptResponse>, AttemptError> {
        let Attempt { cluster, pick, number, started, is_hedge, has_alternative, on_loss } = attempt;
        let context = self.context;
        let endpoint = Arc::clone(pick.endpoint());
        let pending = PendingAttempt::new(pick, &cluster, started, self.time_limits.deadline(), &self.has_response);
        let connect_timeout = || {
            self.time_limits.deadline().connect_timeout(has_alternative, context.pool.max_dial_time(), Instant::now())
        };
        let error = |failure: Failure| {
            self.observer.lock().on_attempt_failed(&endpoint, failure.code);
            AttemptError { endpoint: endpoint.key.clone(), failure, may_resume: false }
        };
        let connected = select::connect(context, connect_timeout, &endpoint).await.and_then(|primary| {
            Ok((select::check_egress(context, self.head.caller, self.to, &primary, &endpoint)?, primary))
        });
        let (caller_pod, primary) = match connected {
            Ok(connected) => connected,
            Err(failure) => {
                pending.fail(&failure);
                return Err(error(failure));
            }
        };
        let is_bulk = self.size.prefers_tcp();
        let mut connection = select::stream_connection(context, &primary, &endpoint, is_bulk).await;
        self.observer.lock().on_attempt(&endpoint);
        let opened = select::open(context, &mut connection, &endpoint, connect_timeout).await;
        let outstanding = connection.begin_call();
        let was_sent = opened.is_ok();
        let lost = async {
            connection.silent().await;
            Box::pin(async {
                tokio::select! {
                    () = self.leave_lost_node(&connection, number, &cluster, on_loss), if on_loss != OnLoss::Wait => {
                        CloseReason::Suspended
                    }
                    () = connection.peer_gone() => CloseReason::PeerGone,
                }
            })
            .await
        };
        let result = match opened {
            Ok(stream) => tokio::select! {
                biased;
                result = self.exchange(stream, number, endpoint.key.instance, &caller_pod) => result,
                reason = lost => Err(StreamError::from(reason).into()),
            },
            Err(failure) => Err(failure),
        };

        let now = Instant::now();
        let failure = match result {
            Ok(ResponseStart { head, recv, send, remaining_body }) if head.error.is_empty() => {
                if head.over_quota {
                    self.charges.on_failed(ErrorCode::Quota);
                }
                // On a long path, the next large response should not have to use QUIC either.
                if !is_bulk && !head.no_body && head.content_length >= MIN_LARGE_BYTES && primary.is_long_path() {
                    select::stream_connection(context, &primary, &endpoint, true).now_or_never();
                }
                let pick = pending.responded(now);
                select::record_load(context, self.head.source(), &cluster, &pick, &head, now);
                return Ok(Box::new(AttemptResponse { is_hedge, head, recv, send, remaining_body, pick, outstanding }));
            }
            Ok(ResponseStart { head, .. }) => {
                select::record_load(context, self.head.source(), &cluster, pending.pick(), &head, now);
                let failure = select::remote_failure(&connection, head.into());
                select::note_draining(&primary, &failure);
                failure
            }
            Err(failure) => failure,
        };
        if was_sent {
            self.charges.on_failed(failure.code);
        }
        if is_hedge && failure.code == ErrorCode::Overloaded {
            context.state.telemetry.on_hedge_rejected();
        }
        pending.fail(&failure);

        // With a short grace period, the idle timeout can precede the suspension.
        let may_be_paused = connection.is_suspended() || connection.close_reason() == Some(CloseReason::TimedOut);
        Err(AttemptError { may_resume: was_sent && may_be_paused, ..error(failure) })
    }

    /// Reports the silence of an attempt's connection. Returns once the request can go elsewhere.
    async fn leave_lost_node(&self, connection: &Connection, number: u32, cluster: &Cluster, on_loss: OnLoss) {
        let mut changes = Changes::new(self.context);

        loop {
            connection.silent().await;
            if !self.can_replay() {
                break;
            }
            self.silent_attempts.fetch_or(attempt_bit(number), Relaxed);

            let changed = connection.outage_changed();
            let node = &connection.peer().spiffe;
            let silence = Silence { node, duration: connection.silent_for(), is_suspended: connection.is_suspended() };
            let until = match on_loss.step(silence, cluster, &self.mesh(), Instant::now()) {
                LossStep::Stay(until) => until,
                LossStep::LeaveUnlessResumed if connection.responds_within(limits::RESUMPTION).await => continue,
                LossStep::Leave | LossStep::LeaveUnlessResumed => return,
            };
            tokio::select! {
                () = changed => {}
                () = changes.next(until) => {}
            }
        }

        pending::<()>().await;
    }

    async fn exchange(
        &self,
        (mut send, mut recv): (SendHalf, RecvHalf),
        number: u32,
        instance: u32,
        caller_pod: &[u8],
    ) -> Result<ResponseStart, Failure> {
        let (remaining_ms, time_runs) = self.remaining_time();
        let head = self.head.head(number, instance, caller_pod, remaining_ms, time_runs, self.charges.on_sent());
        let (send, body_transfer) = if self.head.is_upgrade() {
            let body = self.head.upgrade_body();
            let sending = async {
                send.send_head(head).await?;
                if body.is_empty() { Ok(()) } else { send.send_data(body).await }
            };
            tokio::select! {
                biased;
                sent = sending => sent?,
                () = self.time_limits.expired() => {
                    let why = "the request could not be sent before the deadline";
                    return Err(Failure::new(ErrorCode::Deadline, why));
                }
            }
            (Some(send), None)
        } else {
            (None, self.send_head(head, send)?)
        };
        match self.wait_for_head(&mut recv, body_transfer).await {
            Ok((head, remaining_body)) => Ok(ResponseStart { head, recv, send, remaining_body }),
            Err(error) => {
                recv.stop(ErrorCode::Cancelled);
                Err(error)
            }
        }
    }

    /// Remaining time in milliseconds for the remote node, and whether it elapses while the body is still being sent.
    /// An undeclared timeout starts at the end of the body; the deadline of a parent request is running already.
    fn remaining_time(&self) -> (RemainingMillis, bool) {
        let now = Instant::now();
        let own = self.time_limits.own_deadline();
        let earliest = own.limited_to(self.time_limits.inherited.as_ref().and_then(InheritedDeadline::announced));
        let inherited = (earliest != own).then(|| earliest.to_hop_millis(now));

        let time_runs = self.is_fully_sent() || own.is_declared() || inherited.is_some();
        (RemainingMillis { own: own.to_hop_millis(now), inherited }, time_runs)
    }

    /// Sends the head with the available part of the body. Returns the transfer of the rest, if there is any.
    fn send_head(&self, head: impl EncodeHeader, mut send: SendHalf) -> Result<Option<BodyTransfer>, StreamError> {
        let mut body = OutgoingBody::new(self.body.clone());
        let (data, is_all) = body.take_ready();
        let sent = send.send_head_and(head, data, is_all).now_or_never().transpose()?;
        if is_all {
            self.on_sent();
        }
        Ok(if is_all && sent.is_some() { None } else { Some(Box::pin(send_body(body, send))) })
    }

    /// The request was sent. An undeclared timeout starts once the client has sent the whole body.
    fn on_sent(&self) {
        if self.body.as_ref().is_some_and(ReplayBody::has_ended) {
            let _ = self.time_limits.sent_at.set(Instant::now());
        }
    }

    /// Waits for the response head while the body is sent. If the head arrives first, the unfinished transfer is
    /// returned with it.
    async fn wait_for_head(
        &self,
        recv: &mut RecvHalf,
        mut body_transfer: Option<BodyTransfer>,
    ) -> Result<(Head<v1::ResponseHead>, Option<BodyTransfer>), Failure> {
        let request_body = if body_transfer.is_some() { self.body.as_ref() } else { None };
        let mut reading = pin!(async {
            loop {
                let head = recv.recv_head::<Head<v1::ResponseHead>>(frame::MAX_HEAD).await?;
                if !is_interim(&head) {
                    return Ok::<_, StreamError>(head);
                }
                match request_body {
                    Some(request_body) if head.taken => request_body.on_accepted(),
                    _ => self.interim_responses.send(head),
                }
            }
        });
        let mut attempt_end = None;
        loop {
            let deadline = self.time_limits.deadline();
            if let Some(timeout) = self.time_limits.attempt_timeout.filter(|_| self.is_fully_sent()) {
                attempt_end.get_or_insert_with(|| Instant::now() + timeout);
            }
            // Without a declared deadline, an upload may take any time.
            let is_uploading = body_transfer.is_some() && !deadline.is_declared() && !self.is_fully_sent();
            tokio::select! {
                biased;
                head = &mut reading => return Ok((head?, body_transfer)),
                end = async { body_transfer.as_mut().expect("guarded").await }, if body_transfer.is_some() => {
                    body_transfer = None;
                    if let Err(SendBodyError::Caller(error)) = end {
                        return Err(Failure::new(error.code, error.to_string()));
                    }
                    // If the stream failed, reading the response returns the reason.
                    self.on_sent();
                }
                () = self.time_limits.expired(), if !is_uploading => {
                    return Err(Failure::new(ErrorCode::Deadline, "no response before the deadline"));
                }
                () = select::sleep_until(attempt_end) => {
                    return Err(Failure::new(ErrorCode::TryTimeout, "no response within backendRequest of the route"));
                }
            }
        }
    }
}

/// An attempt that ended without a response from the application.
pub(super) struct AttemptError {
    pub(super) endpoint: EndpointKey,
    pub(super) failure: Failure,
    /// Its node was unreachable, and may still process the request.
    pub(super) may_resume: bool,
}

/// The response head of an attempt, and the streams for the rest. It is moved often, and therefore boxed.
pub(super) struct AttemptResponse {
    /// The attempt ran beside another one.
    pub(super) is_hedge: bool,
    pub(super) head: Head<v1::ResponseHead>,
    pub(super) recv: RecvHalf,
    /// Sending direction, for a response that switches protocols.
    pub(super) send: Option<SendHalf>,
    /// Transfer of the request body, if it is still running.
    pub(super) remaining_body: Option<BodyTransfer>,
    pub(super) pick: Pick,
    pub(super) outstanding: OutstandingRequest,
}

impl AttemptResponse {
    /// Whether `policy` treats the response as a failure of the application.
    pub(super) fn is_failure(&self, policy: &RetryPolicy, is_probe: bool, started: Instant) -> bool {
        let status = u16::try_from(self.head.status).unwrap_or_default();
        let grpc_status = headers::grpc_status(&self.head.headers);
        let may_be_timeout = || status == 502 && started.elapsed() >= MIN_GATEWAY_TIMEOUT;
        let is_exempt = || policy.is_default_list && !self.pick.is_probe() && (self.asks_to_wait() || may_be_timeout());

        (policy.is_failure(status, grpc_status) && !is_exempt())
            || (is_probe && Outcome::from_response(status, grpc_status) == Outcome::Failure)
    }

    fn asks_to_wait(&self) -> bool {
        self.head.headers.get_all("retry-after").any(|value| value != b"0")
    }

    /// Cancels the response, since another endpoint is to replace it.
    pub(super) fn discard(self) {
        let Self { mut recv, pick, .. } = self;
        recv.stop(ErrorCode::Cancelled);
        pick.finish(Outcome::Failure, Instant::now());
    }
}

/// Whether this is the head of an interim response (1xx, except 101).
fn is_interim(head: &v1::ResponseHead) -> bool {
    head.error.is_empty() && (100..200).contains(&head.status) && head.status != 101
}

pub(super) type BodyTransfer = Pin<Box<dyn Future<Output = Result<(), SendBodyError>> + Send>>;

/// A running attempt. If it is dropped, its endpoint is recorded as not having responded so far.
struct PendingAttempt<'r> {
    pick: Option<Pick>,
    cluster: &'r Cluster,
    started: Instant,
    has_deadline: bool,
    /// Whether any attempt of the request has received a response.
    has_response: &'r AtomicBool,
}

impl<'r> PendingAttempt<'r> {
    fn new(
        pick: Pick,
        cluster: &'r Cluster,
        started: Instant,
        deadline: Deadline,
        has_response: &'r AtomicBool,
    ) -> Self {
        let has_deadline = deadline.at().is_some();
        Self { pick: Some(pick), cluster, started, has_deadline, has_response }
    }

    const fn pick(&self) -> &Pick {
        self.pick.as_ref().expect("it is taken at the end")
    }

    fn responded(mut self, now: Instant) -> Pick {
        self.cluster.on_response(now - self.started, now);
        self.has_response.store(true, Relaxed);
        self.pick.take().expect("it is taken once")
    }

    /// Outcome to record if the attempt is abandoned now.
    fn abandoned_outcome(&self) -> Outcome {
        match self.has_deadline {
            _ if self.has_response.load(Relaxed) => Outcome::LostHedge,
            true => Outcome::TimedOut,
            false => Outcome::Abandoned,
        }
    }

    fn fail(mut self, failure: &Failure) {
        let pick = self.pick.take().expect("it is taken once");
        // The short timeout of one route must not open a circuit breaker for all callers.
        let is_timeout = failure.code == ErrorCode::TryTimeout;
        let outcome = if is_timeout { Outcome::TimedOut } else { pick.outcome_of(failure.code) };
        pick.finish(outcome, Instant::now());
    }
}

impl Drop for PendingAttempt<'_> {
    fn drop(&mut self) {
        let Some(pick) = self.pick.take() else { return };
        self.cluster.on_attempt_timeout(self.started.elapsed());
        pick.finish(self.abandoned_outcome(), Instant::now());
    }
}

#[cfg(test)]
mod tests {
    use starling_balancing::Clusters;
    use starling_proto::testing::endpoint;
    use starling_proto::{ServiceName, Services};

    use super::*;

    #[test]
    fn slower_of_parallel_attempts_is_not_reported_as_timed_out() {
        let now = Instant::now();
        let orders: ServiceName = "orders".parse().unwrap();
        let services = Services::from([(orders.clone(), [1, 2].map(|n| endpoint("orders", n)).into())]);
        let clusters = Clusters::new(now).rebuild(&Arc::new(services), now);
        let cluster = clusters.cluster(&orders).unwrap();
        let has_response = AtomicBool::new(false);
        let other_request = AtomicBool::new(false);
        let deadline = Deadline::default_from(now);
        let pick = || cluster.pick(&[], |_| false, &mut rand::rng(), now).unwrap();
        let attempt = |has_response| PendingAttempt::new(pick(), cluster, now, deadline, has_response);
        let [first, second, other] = [&has_response, &has_response, &other_request].map(attempt);
        assert_eq!(first.abandoned_outcome(), Outcome::TimedOut);
        drop(second.responded(now));
        assert_eq!([first.abandoned_outcome(), other.abandoned_outcome()], [Outcome::LostHedge, Outcome::TimedOut]);
    }
}
