//! The attempts to send one request. A [`Round`] decides on parallel attempts, and [`Recovery`] on what follows a failure.

use std::sync::Arc;
use std::time::Instant;

use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use starling_balancing::recovery::{AttemptFailure, FinalError, Recovery, Round, RoundEvent, RoundStep, Step, Timers};
use starling_balancing::{Cluster, Deadline, FailureCause, Pick};
use starling_http::Failure;
use starling_proto::ErrorCode;

use crate::out_of_line;
use crate::outbound::exchange::{Attempt, AttemptError, AttemptResponse, AttemptResult, Exchange, Progress};
use crate::outbound::pending_pick::PendingPick;
use crate::outbound::request::OutboundRequest;
use crate::outbound::select;
use crate::outbound::waits::{Recovering, final_failure, pick_failure};

/// The end of the attempts without a response.
pub(super) enum NoResponse {
    Failed(Failure),
    /// The request may be sent to another backend. It has the error of the last attempt, if that has ended.
    FailOver(Option<ErrorCode>),
}

impl From<Failure> for NoResponse {
    fn from(failure: Failure) -> Self {
        Self::Failed(failure)
    }
}

pub(super) struct Attempts<'r> {
    request: &'r OutboundRequest<'r>,
    cluster: Arc<Cluster>,
    recovery: Recovery,
}

impl<'r> Attempts<'r> {
    pub(super) const fn new(request: &'r OutboundRequest<'r>, cluster: Arc<Cluster>, recovery: Recovery) -> Self {
        Self { request, cluster, recovery }
    }

    /// Sends the request until a response can be returned, or nothing more can be tried.
    pub(super) async fn run(&mut self) -> Result<Box<AttemptResponse>, NoResponse> {
        if self.recovery.may_wait_first(&self.cluster) {
            let step = self.recovering().start();
            if step != Step::Attempt {
                out_of_line(|| self.carry_out(step, None)).await?;
            }
        }

        let mut round = self.start_round()?;
        match round.first.wait(round.timers.next()).await {
            Some(Ok(response)) if self.is_served(&response) => Ok(response),
            result => out_of_line(|| self.recover(round, result)).await,
        }
    }

    /// Continues after the first attempt has failed with the result `failed`. With `None`, that attempt is still running.
    async fn recover(
        &mut self,
        mut round: RoundStart<'r>,
        mut failed: Option<AttemptResult>,
    ) -> Result<Box<AttemptResponse>, NoResponse> {
        loop {
            let result = match failed.take() {
                Some(result) => result,
                None => match self.finish_round(round).await? {
                    RoundEnd::Served(response) => return Ok(response),
                    RoundEnd::Failed(result) => result,
                },
            };

            let step = self.on_failure(&result);
            let last = match result {
                Ok(response) if step == Step::GiveUp(FinalError::LastFailure) => return Ok(response),
                Ok(response) => {
                    response.discard();
                    None
                }
                Err(error) => Some(error.failure),
            };
            self.carry_out(step, last).await?;
            round = self.start_round()?;
        }
    }

    fn is_served(&self, response: &AttemptResponse) -> bool {
        !response.is_failure(self.recovery.retries().policy(), self.recovery.is_probe())
    }

    fn on_failure(&mut self, result: &AttemptResult) -> Step {
        let request = self.request;
        let (endpoint, cause) = match result {
            Ok(response) => (&response.pick.endpoint().key, FailureCause::Response),
            Err(AttemptError { endpoint, failure }) => {
                let is_cancelled = failure.code == ErrorCode::TryTimeout && request.retries_timeouts;
                (endpoint, if is_cancelled { FailureCause::Cancelled } else { failure.code.into() })
            }
        };
        let is_link_down = result.as_ref().is_err_and(|error| error.failure.is_link_down);
        let failure = AttemptFailure { endpoint, cause, can_replay: request.can_replay(), is_link_down };
        self.recovering().on_failure(failure, request.head.source())
    }

    /// Returns when the next attempt may start. `last`: the error of the last one.
    async fn carry_out(&mut self, step: Step, last: Option<Failure>) -> Result<(), NoResponse> {
        match self.recovering().wait(step).await {
            Step::GiveUp(error) => Err(final_failure(error, last).into()),
            Step::FailOver => Err(NoResponse::FailOver(last.map(|failure| failure.code))),
            Step::Attempt | Step::Wait(..) => Ok(()),
        }
    }

    fn recovering(&mut self) -> Recovering<'_, impl Fn() -> Deadline> {
        let request = self.request;
        let deadline = move || request.time_limits.deadline();
        Recovering { recovery: &mut self.recovery, cluster: &mut self.cluster, mesh: request.mesh(), deadline }
    }

    /// Starts an attempt while no other is running.
    fn start_round(&mut self) -> Result<RoundStart<'r>, Failure> {
        let request = self.request;
        let now = Instant::now();
        let deadline = request.time_limits.deadline();
        if deadline.is_expired(now) {
            return Err(Failure::new(ErrorCode::Deadline, "the deadline has passed"));
        }

        let pick = self.recovery.pick(&self.cluster, &request.mesh(), &mut *request.context.rng(), now);
        let first = self.start(pick.map_err(pick_failure)?, false, now);
        let timers = Timers::start(&self.recovery, &self.cluster, deadline, || request.facts(), now);
        Ok(RoundStart { first, timers })
    }

    /// Waits for the first attempt of a round, and for those that start beside it.
    async fn finish_round(&mut self, RoundStart { first, timers }: RoundStart<'r>) -> Result<RoundEnd, NoResponse> {
        let request = self.request;
        let mut round = Round::new(&self.recovery, first.pending.pick(), timers);
        let mut running = FuturesUnordered::from_iter([numbered_progress(Box::new(first))]);
        let mut failure: Option<AttemptResult> = None;

        loop {
            let progress = tokio::select! {
                biased;
                Some(progress) = running.next() => Some(progress),
                () = select::sleep_until(round.next_timeout()) => None,
            };

            let event = match progress {
                Some((_, Progress::Ended(Ok(response)))) if self.is_served(&response) => {
                    return Ok(RoundEnd::Served(response));
                }
                Some((number, Progress::Ended(Ok(response)))) => {
                    failure = Some(Ok(response));
                    RoundEvent::FailedWithResponse(number)
                }
                Some((number, Progress::Ended(Err(error)))) => {
                    // A response tells the client more than an error of the mesh.
                    failure = failure.filter(Result::is_ok).or(Some(Err(error)));
                    RoundEvent::Failed(number)
                }
                Some((number, Progress::Silent(exchange))) => {
                    running.push(numbered_progress(exchange));
                    RoundEvent::Silent(number)
                }
                None => RoundEvent::Timeout,
            };

            let step = self.recovering().on_round_event(&mut round, event, &request.facts(), request.head.source());
            match step {
                RoundStep::Wait => {}
                RoundStep::StartBeside(pick) => {
                    running.push(numbered_progress(Box::new(self.start(pick, true, Instant::now()))));
                }
                RoundStep::FailOver => return Err(NoResponse::FailOver(None)),
                RoundStep::End => return Ok(RoundEnd::Failed(failure.expect("a round ends only after a failure"))),
            }
        }
    }

    fn start(&self, mut pick: Pick, is_hedge: bool, started: Instant) -> Exchange<'r> {
        let Self { request, ref cluster, ref recovery } = *self;
        if request.size.is_large_upload() {
            pick.exempt_from_stall_detection();
        }

        let number = recovery.retries().attempt_number();
        let call = recovery.call();
        let has_alternative =
            (recovery.has_next_endpoint(cluster) || call.failover.is_some()) && call.session.is_none();
        let on_loss = recovery.on_loss(|| request.can_replay(), || request.facts().is_try_timeout_off(cluster));

        let pending = PendingPick::new(pick, cluster, started, request.time_limits.deadline(), &request.has_response);
        Exchange::start(request, Attempt { number, is_hedge, has_alternative, on_loss }, pending)
    }

    pub(super) fn cluster(&self) -> &Cluster {
        &self.cluster
    }

    pub(super) fn into_cluster(self) -> Arc<Cluster> {
        self.cluster
    }
}

async fn numbered_progress(exchange: Box<Exchange<'_>>) -> (u32, Progress<'_>) {
    (exchange.attempt.number, exchange.progress().await)
}

/// The first attempt of a round, and when to look at it again.
struct RoundStart<'r> {
    first: Exchange<'r>,
    timers: Timers,
}

/// The result of attempts that ran at the same time.
enum RoundEnd {
    Served(Box<AttemptResponse>),
    /// The response that reports a failure, or the error of the last attempt.
    Failed(AttemptResult),
}
