//! One attempt: sends a request to an endpoint, and waits for the head of its response.
//!
//! If the node is connected, [`Exchange::start`] sends the request at once, and [`Sent::next`] is the only wait.

use std::future::{Future, poll_fn};
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::Relaxed;
use std::task::Poll;
use std::time::{Duration, Instant};

use bytes::Bytes;
use futures_util::FutureExt;
use futures_util::future::BoxFuture;
use rand::Rng;
use starling_balancing::recovery::OnLoss;
use starling_balancing::{Outcome, Pick, RetryPolicy};
use starling_connection::{CloseReason, Connection, OutstandingRequest, RecvHalf, SendHalf, StreamError};
use starling_http::bulk_prediction::MIN_LARGE_BYTES;
use starling_http::{Failure, headers};
use starling_proto::hop_header::{Head, RequestHeaderFields};
use starling_proto::mesh::v1;
use starling_proto::{Endpoint, EndpointKey, ErrorCode, frame};

use crate::out_of_line;
use crate::outbound::pending_pick::PendingPick;
use crate::outbound::request::OutboundRequest;
use crate::outbound::request_body::{OutgoingBody, SendBodyError, send_body};
use crate::outbound::select;
use crate::relay::BodyMoves;

/// Time after which an error response may report a timeout, while the work goes on. Apache uses 502 for that, and Go 503.
const MIN_PROGRAM_TIMEOUT: Duration = Duration::from_secs(1);

pub(super) type AttemptResult = Result<Box<AttemptResponse>, AttemptError>;
type ResponseHead = Head<v1::ResponseHead>;

/// One attempt, before it starts.
pub(super) struct Attempt {
    /// 0 is the first.
    pub(super) number: u32,
    /// The attempt runs beside another one.
    pub(super) is_hedge: bool,
    /// Another endpoint can be tried if this one cannot be reached.
    pub(super) has_alternative: bool,
    pub(super) on_loss: OnLoss,
}

impl Attempt {
    /// What an importing gateway should do if its link falls silent after it has sent the request.
    const fn link_loss(&self) -> v1::LinkLoss {
        match self.on_loss {
            OnLoss::Wait => v1::LinkLoss::Wait,
            _ if self.has_alternative => v1::LinkLoss::Leave,
            _ => v1::LinkLoss::LeaveIfReplaced,
        }
    }
}

/// An attempt that has started.
pub(super) struct Exchange<'r> {
    request: &'r OutboundRequest<'r>,
    pub(super) attempt: Attempt,
    pub(super) pending: PendingPick<'r>,
    stage: Stage<'r>,
}

#[allow(clippy::large_enum_variant, reason = "nearly always the large variant")]
enum Stage<'r> {
    Connecting(BoxFuture<'r, Result<Link, Failure>>),
    Sent(Sent<'r>),
    Ended,
}

/// A new stream to the node of an endpoint.
struct Link {
    send: SendHalf,
    recv: RecvHalf,
    /// The usual connection to the node, if the stream may use another.
    primary: Option<Connection>,
    caller_pod: Bytes,
}

/// A request that waits for its response.
struct Sent<'r> {
    recv: RecvHalf,
    /// Stays open if the request may switch protocols.
    send: Option<Box<SendHalf>>,
    primary: Option<Connection>,
    outstanding: OutstandingRequest,
    at: Instant,
    /// The number by which the bodies can move to TCP; 0 if they cannot.
    relay: u64,
    /// The part of the body that did not leave with the head.
    body_transfer: Option<BodyTransfer>,
    /// When `backendRequest` of the rule expires.
    attempt_end: Option<Instant>,
    /// Set once the connection has been silent.
    lost: Option<Lost<'r>>,
}

/// Watches a connection that has been silent.
struct Lost<'r> {
    /// Completes when the attempt should give the connection up.
    end: BoxFuture<'r, CloseReason>,
    /// Set by `end` when there is silence to report.
    is_silent: Arc<AtomicBool>,
}

/// What has happened to a running attempt.
pub(super) enum Progress<'r> {
    Ended(AttemptResult),
    /// Its connection is silent, but the attempt goes on.
    Silent(Box<Exchange<'r>>),
}

/// An event that ends the wait of a request.
#[allow(clippy::large_enum_variant, reason = "nearly always the large variant")]
enum Event {
    Head(Result<ResponseHead, StreamError>),
    BodySent(Result<(), SendBodyError>),
    Silence,
    /// The silence lasts, and another attempt could help.
    LastingSilence,
    /// A time has come, or the end of the parent request has changed the deadline.
    Time,
}

impl<'r> Exchange<'r> {
    pub(super) fn start(request: &'r OutboundRequest<'r>, attempt: Attempt, pending: PendingPick<'r>) -> Self {
        let endpoint = pending.pick().endpoint();
        let stage = match Link::at_once(request, endpoint, pending.started) {
            Some(link) => Stage::Sent(Sent::new(request, link, &attempt, endpoint, pending.started)),
            None => {
                Stage::Connecting(out_of_line(|| Link::open(request, Arc::clone(endpoint), attempt.has_alternative)))
            }
        };

        Self { request, attempt, pending, stage }
    }

    /// Waits for the result, or for silence that another attempt could make up for.
    pub(super) async fn progress(mut self: Box<Self>) -> Progress<'r> {
        loop {
            if let Some(result) = self.wait(None).await {
                return Progress::Ended(result);
            }
            if let Stage::Sent(Sent { lost: Some(lost), .. }) = &self.stage
                && lost.is_silent.swap(false, Relaxed)
            {
                return Progress::Silent(self);
            }
        }
    }

    /// Waits for the result. Returns `None` at `until`, when the connection falls silent, and after connecting. Cancel-safe.
    pub(super) async fn wait(&mut self, until: Option<Instant>) -> Option<AttemptResult> {
        let request = self.request;
        let Stage::Sent(sent) = &mut self.stage else { return out_of_line(|| self.connect(until)).await };

        loop {
            let expiry = sent.expiry(request);
            match sent.next(request, earliest(expiry, until)).await {
                Event::Head(Ok(head)) if is_interim(&head) => on_interim(request, head),
                Event::Head(Ok(head)) => return Some(self.on_head(head)),
                Event::Head(Err(error)) => return Some(Err(self.cancel(error.into()))),
                Event::BodySent(Err(SendBodyError::Caller(error))) => {
                    return Some(Err(self.cancel(Failure::new(error.code, error.to_string()))));
                }
                // If the stream has failed, reading the response returns the reason.
                Event::BodySent(_) => request.on_sent(),
                Event::Silence => {
                    let on_loss = self.attempt.on_loss;
                    let cluster = Arc::clone(&self.pending.cluster);
                    let connection = sent.recv.connection().clone();
                    let is_silent = Arc::default();
                    let end = out_of_line(|| request.lost(connection, cluster, on_loss, Arc::clone(&is_silent)));
                    sent.lost = Some(Lost { end, is_silent });
                    return None;
                }
                Event::LastingSilence => return None,
                Event::Time => {
                    let now = Instant::now();
                    if let Some(failure) = sent.timeout(request, now) {
                        return Some(Err(self.cancel(failure)));
                    }
                    if until.is_some_and(|until| until <= now) {
                        return None;
                    }
                }
            }
        }
    }

    async fn connect(&mut self, until: Option<Instant>) -> Option<AttemptResult> {
        let Stage::Connecting(connecting) = &mut self.stage else { unreachable!("an attempt has one result") };
        let link = tokio::select! {
            biased;
            link = connecting => link,
            () = select::sleep_until(until) => return None,
        };

        match link {
            Ok(link) => {
                let endpoint = self.pending.pick().endpoint();
                self.stage = Stage::Sent(Sent::new(self.request, link, &self.attempt, endpoint, Instant::now()));
                None
            }
            Err(failure) => Some(Err(self.fail(failure))),
        }
    }

    fn on_head(&mut self, head: ResponseHead) -> AttemptResult {
        if !head.error.is_empty() {
            return Err(self.on_remote_failure(head));
        }

        let request = self.request;
        let is_hedge = self.attempt.is_hedge;
        let now = Instant::now();
        let pick = self.pending.on_response(now);
        let Stage::Sent(sent) = std::mem::replace(&mut self.stage, Stage::Ended) else {
            unreachable!("it has a response")
        };

        if head.over_quota {
            request.charges.on_not_charged();
        }
        // On a long path, start to open the extra connection now, so that the next large response does not have to use QUIC.
        let is_large = !head.no_body && head.content_length >= MIN_LARGE_BYTES;
        if is_large && !request.size.prefers_tcp(|| true) && sent.primary().is_long_path() {
            out_of_line(|| select::stream_connection(request.context, sent.primary(), pick.endpoint(), true))
                .now_or_never();
        }

        select::record_load(request.context, request.head.source(), &self.pending.cluster, &pick, &head, now);

        let Sent { mut recv, send, body_transfer: remaining_body, outstanding, at: sent_at, relay, .. } = sent;
        if relay != 0 && (is_large || (!head.no_body && !head.has_content_length)) {
            recv = request.context.state.body_moves.calling.adopt_receiver(relay, recv);
        }
        Ok(Box::new(AttemptResponse {
            is_hedge,
            sent_at,
            at: now,
            head,
            recv,
            send,
            remaining_body,
            pick,
            outstanding,
        }))
    }

    #[cold]
    fn on_remote_failure(&mut self, head: ResponseHead) -> AttemptError {
        let Self { request, stage: Stage::Sent(sent), .. } = &*self else { unreachable!("it has a response") };
        select::record_load(
            request.context,
            request.head.source(),
            &self.pending.cluster,
            self.pending.pick(),
            &head,
            Instant::now(),
        );

        let failure = select::remote_failure(sent.recv.connection(), head.into());
        select::note_draining(sent.primary(), &failure);
        self.fail(failure)
    }

    /// Tells the remote node that nobody waits for the response.
    #[cold]
    fn cancel(&mut self, failure: Failure) -> AttemptError {
        if let Stage::Sent(sent) = &mut self.stage {
            sent.recv.stop(ErrorCode::Cancelled);
        }
        self.fail(failure)
    }

    fn fail(&mut self, failure: Failure) -> AttemptError {
        let request = self.request;
        if let Stage::Sent(_) = std::mem::replace(&mut self.stage, Stage::Ended) {
            request.charges.on_failed(&failure);
        }
        if self.attempt.is_hedge && failure.code == ErrorCode::Overloaded {
            request.context.state.telemetry.on_hedge_rejected();
        }

        let pick = self.pending.take();
        let endpoint = Arc::clone(pick.endpoint());
        // The short timeout of one route must not open a circuit breaker for all callers.
        let outcome =
            if failure.code == ErrorCode::TryTimeout { Outcome::TimedOut } else { pick.outcome_of(failure.code) };
        pick.finish(outcome, Instant::now());

        request.observer.lock().on_attempt_failed(&endpoint, failure.code);
        AttemptError { endpoint: endpoint.key.clone(), failure }
    }
}

impl Link {
    /// Opens a stream without waiting; `None` if that is not possible.
    fn at_once(request: &OutboundRequest<'_>, endpoint: &Arc<Endpoint>, now: Instant) -> Option<Self> {
        let connection = select::ready_connection(request.context, endpoint, request.size, now)?;
        let caller_pod =
            select::check_egress(request.context, request.head.caller, request.to, &connection, endpoint).ok()?;
        let (send, recv) = connection.open().now_or_never()?.ok()?;

        request.observer.lock().on_attempt(endpoint);
        Some(Self { send, recv, primary: None, caller_pod })
    }

    async fn open(
        request: &OutboundRequest<'_>,
        endpoint: Arc<Endpoint>,
        has_alternative: bool,
    ) -> Result<Self, Failure> {
        let context = request.context;
        let timeout = || {
            request.time_limits.deadline().connect_timeout(
                has_alternative,
                context.pool.max_dial_time(),
                Instant::now(),
            )
        };

        let primary = select::connect(context, timeout, &endpoint).await?;
        let caller_pod = select::check_egress(context, request.head.caller, request.to, &primary, &endpoint)?;
        let is_bulk = request.size.prefers_tcp(|| primary.is_long_path());
        let mut connection = select::stream_connection(context, &primary, &endpoint, is_bulk).await;

        request.observer.lock().on_attempt(&endpoint);
        let (send, recv) = select::open(context, &mut connection, &endpoint, timeout).await?;
        Ok(Self { send, recv, primary: Some(primary), caller_pod })
    }
}

impl Sent<'_> {
    /// Sends the head with the available part of the body. If that fails, reading the response returns the reason.
    fn new(request: &OutboundRequest<'_>, link: Link, attempt: &Attempt, endpoint: &Endpoint, now: Instant) -> Self {
        let Link { mut send, recv, primary, caller_pod } = link;
        let outstanding = recv.connection().begin_call();
        let is_upgrade = request.head.is_upgrade();
        let is_movable = BodyMoves::applies_to(recv.connection()) && !is_upgrade;
        let relay = if is_movable { request.context.rng().next_u64() } else { 0 };
        let mut sent = Self {
            recv,
            relay,
            send: None,
            primary,
            outstanding,
            at: now,
            body_transfer: None,
            attempt_end: None,
            lost: None,
        };

        let mut body = request.body.clone().map(OutgoingBody::new);
        let (remaining, time_runs) = request.remaining_time(now);
        let (data, is_all) = match &mut body {
            Some(body) => body.take_ready(),
            None if is_upgrade => (request.head.upgrade_body(), false),
            None => (Bytes::new(), true),
        };

        let head = request.head.head(
            attempt.number,
            endpoint.key.instance,
            &caller_pod,
            remaining,
            time_runs,
            request.charges.on_sent(),
        );
        let head = RequestHeaderFields { link_loss: attempt.link_loss(), relay, ..head };
        if relay != 0 && !is_all {
            send = request.context.state.body_moves.calling.adopt_sender(relay, send, sent.recv.connection());
        }
        let written = send.send_head_and(head, data, is_all).now_or_never();
        if is_all {
            request.on_sent();
        }

        if is_upgrade {
            sent.send = Some(Box::new(send));
            return sent;
        }

        match written {
            Some(Ok(())) if is_all => {}
            Some(Err(_)) => {}
            Some(Ok(())) | None => sent.body_transfer = Some(out_of_line(|| send_body(body.unwrap_or_default(), send))),
        }
        sent
    }

    fn primary(&self) -> &Connection {
        self.primary.as_ref().unwrap_or(self.recv.connection())
    }

    /// Waits for the next event: a response head, the end of the request body, silence of the connection, or `wake_at`.
    async fn next(&mut self, request: &OutboundRequest<'_>, wake_at: Option<Instant>) -> Event {
        let Self { recv, send, outstanding, body_transfer, lost, .. } = self;
        let mut silence = pin!(outstanding.connection().silent());
        let mut timer = pin!(wake_at.map(|at| tokio::time::sleep_until(at.into())));
        let mut parent_ended = request.time_limits.running_parent().map(|parent| out_of_line(|| parent.parent_ended()));

        poll_fn(|cx| {
            if let Poll::Ready(head) = recv.poll_head(cx, frame::MAX_HEAD) {
                return Poll::Ready(Event::Head(head));
            }

            if let Some(send) = send {
                let _ = send.flush().poll_unpin(cx);
            }
            if let Some(Poll::Ready(end)) = body_transfer.as_mut().map(|transfer| transfer.poll_unpin(cx)) {
                *body_transfer = None;
                return Poll::Ready(Event::BodySent(end));
            }

            let has_parent_ended = parent_ended.as_mut().is_some_and(|ended| ended.poll_unpin(cx).is_ready());
            if has_parent_ended || timer.as_mut().as_pin_mut().is_some_and(|timer| timer.poll(cx).is_ready()) {
                return Poll::Ready(Event::Time);
            }

            match lost {
                Some(Lost { end, is_silent }) => match end.poll_unpin(cx) {
                    Poll::Ready(reason) => Poll::Ready(Event::Head(Err(reason.into()))),
                    Poll::Pending if is_silent.load(Relaxed) => Poll::Ready(Event::LastingSilence),
                    Poll::Pending => Poll::Pending,
                },
                None => silence.as_mut().poll(cx).map(|()| Event::Silence),
            }
        })
        .await
    }

    /// The deadline of the request. `None` during an upload without a declared deadline, which may take any time.
    fn deadline(&self, request: &OutboundRequest<'_>) -> Option<Instant> {
        let deadline = request.time_limits.deadline();
        let is_uploading = self.body_transfer.is_some() && !deadline.is_declared() && !request.is_fully_sent();
        if is_uploading { None } else { deadline.at() }
    }

    /// When the attempt times out. Its own timeout starts at the end of the body.
    fn expiry(&mut self, request: &OutboundRequest<'_>) -> Option<Instant> {
        if let Some(timeout) = request.time_limits.attempt_timeout
            && request.is_fully_sent()
        {
            self.attempt_end.get_or_insert_with(|| Instant::now() + timeout);
        }
        earliest(self.deadline(request), self.attempt_end)
    }

    #[cold]
    fn timeout(&self, request: &OutboundRequest<'_>, now: Instant) -> Option<Failure> {
        let has_passed = |at: Option<Instant>| at.is_some_and(|at| at <= now);
        if has_passed(self.deadline(request)) {
            return Some(Failure::new(ErrorCode::Deadline, "no response before the deadline"));
        }
        has_passed(self.attempt_end)
            .then(|| Failure::new(ErrorCode::TryTimeout, "no response within backendRequest of the route"))
    }
}

#[cold]
fn on_interim(request: &OutboundRequest<'_>, head: ResponseHead) {
    match &request.body {
        Some(body) if head.taken => body.on_accepted(),
        _ => request.interim_responses.send(head),
    }
}

/// The earlier of two times. `None` stands for never.
fn earliest(first: Option<Instant>, second: Option<Instant>) -> Option<Instant> {
    match (first, second) {
        (Some(first), Some(second)) => Some(first.min(second)),
        _ => first.or(second),
    }
}

/// An attempt that ended without a response from the application.
pub(super) struct AttemptError {
    pub(super) endpoint: EndpointKey,
    pub(super) failure: Failure,
}

/// The response head of an attempt, and the streams for the rest. It is moved often, and therefore boxed.
pub(super) struct AttemptResponse {
    /// The attempt ran beside another one.
    pub(super) is_hedge: bool,
    sent_at: Instant,
    /// When the head arrived.
    pub(super) at: Instant,
    pub(super) head: ResponseHead,
    pub(super) recv: RecvHalf,
    /// Sending direction, for a response that switches protocols.
    pub(super) send: Option<Box<SendHalf>>,
    /// Transfer of the request body, if it is still running.
    pub(super) remaining_body: Option<BodyTransfer>,
    pub(super) pick: Pick,
    pub(super) outstanding: OutstandingRequest,
}

impl AttemptResponse {
    /// Whether `policy` treats the response as a failure of the application.
    pub(super) fn is_failure(&self, policy: &RetryPolicy, is_probe: bool) -> bool {
        let status = u16::try_from(self.head.status).unwrap_or_default();
        let grpc_status = headers::grpc_status(&self.head.headers);
        let is_deferred = || policy.is_default_list && !self.pick.is_probe() && self.asks_to_wait();
        let may_still_run = || policy.is_default_list && self.at - self.sent_at >= MIN_PROGRAM_TIMEOUT;

        let is_listed = policy.is_failure(status, grpc_status) && !is_deferred();
        let fails_probe = is_probe && Outcome::from_response(status, grpc_status) == Outcome::Failure;
        (is_listed || fails_probe) && !may_still_run()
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

pub(super) type BodyTransfer = BoxFuture<'static, Result<(), SendBodyError>>;
