//! The attempts of the simulated call: what the hosts do with them, and the [`Round`] that runs them.

use std::sync::Arc;
use std::time::Duration;

use rand::rngs::SmallRng;
use starling_proto::{Endpoint, ErrorCode};

use super::{DECLARED_DOWN, End, Fault, Host, MAX_STEPS, Millis, OUTAGE_GRACE, SILENCE, World};
use crate::recovery::{
    BodyReuse, LossStep, OnLoss, Recovery, RequestFacts, Round, RoundEvent, RoundStep, Silence, Timers,
};
use crate::testing::node;
use crate::{Cluster, Deadline, FailureCause, Outcome, Pick};

const MAX_DIAL_TIME: Duration = Duration::from_secs(3);

fn failed(error: ErrorCode) -> Result<(), FailureCause> {
    Err(error.into())
}

pub(super) enum RoundEnd {
    /// The call is over.
    Over(End),
    Failed(Arc<Endpoint>, FailureCause),
}

struct Attempt {
    number: u32,
    pick: Pick,
    host: Host,
    on_loss: OnLoss,
    /// When a program gets the request; `None` if none does.
    sent: Option<Millis>,
    /// When and how it ends, unless something intervenes.
    end: Millis,
    result: Result<(), FailureCause>,
    /// When it has last looked at its silent connection, and when it wants to again.
    watched: Option<Millis>,
    watch_at: Option<Millis>,
}

impl World<'_> {
    /// Runs an attempt at `first`, and those that start beside it.
    pub(super) fn round(
        &mut self,
        first: Pick,
        recovery: &mut Recovery,
        cluster: &mut Arc<Cluster>,
        deadline: Deadline,
        rng: &mut SmallRng,
    ) -> RoundEnd {
        let request = RequestFacts {
            is_upgrade: false,
            body: if self.scenario.can_replay { BodyReuse::InParallel } else { BodyReuse::Never },
            has_attempt_timeout: false,
            default_try_timeout: self.scenario.try_timeout.map(|timeout| self.at(timeout) - self.began),
        };
        let mut round =
            Round::new(recovery, &first, Timers::start(recovery, cluster, deadline, || request, self.now()));
        let mut running = vec![self.start(first, recovery, cluster, deadline)];
        let mut failure: Option<(Arc<Endpoint>, FailureCause)> = None;

        for _ in 0..MAX_STEPS {
            let time = self.trace.time;
            let timeout = round.next_timeout().map(|at| self.millis(at));

            let event = if let Some(index) = running.iter().position(|attempt| attempt.end <= time) {
                let Attempt { number, pick, result, .. } = running.swap_remove(index);
                let endpoint = Arc::clone(pick.endpoint());
                let Err(cause) = result else { return RoundEnd::Over(End::Served(node(&endpoint))) };

                let outcome = cause.error().map_or(Outcome::Failure, |error| pick.outcome_of(error));
                pick.finish(outcome, self.now());

                let earlier_response = failure.filter(|(_, cause)| *cause == FailureCause::Response);
                failure = earlier_response.or(Some((endpoint, cause)));
                if cause.error().is_some() {
                    RoundEvent::Failed(number)
                } else {
                    RoundEvent::FailedWithResponse(number)
                }
            } else if let Some(attempt) = running.iter_mut().find(|attempt| attempt.must_watch(time)) {
                if !self.stays(attempt, cluster) || attempt.on_loss == OnLoss::Wait {
                    continue;
                }
                RoundEvent::Silent(attempt.number)
            } else if timeout.is_some_and(|timeout| timeout <= time) {
                RoundEvent::Timeout
            } else {
                let timers = running.iter().flat_map(|attempt| [Some(attempt.end), attempt.sent, attempt.watch_at]);
                self.sleep(timers.chain([timeout]).flatten().filter(|at| *at > time).min().unwrap());
                continue;
            };

            match round.on_event(event, recovery, &request, &self.situation(cluster, deadline), rng) {
                RoundStep::Wait => {}
                RoundStep::StartBeside(pick) => {
                    self.trace.parallel_attempts.push(running.iter().all(|attempt| attempt.watched.is_some()));
                    running.push(self.start(pick, recovery, cluster, deadline));
                }
                RoundStep::FailOver => return RoundEnd::Over(End::FailedOver),
                RoundStep::End => {
                    let (endpoint, failure) = failure.expect("a round ends only after a failure");
                    return RoundEnd::Failed(endpoint, failure);
                }
            }
        }
        panic!("the round does not end: {:?}", self.scenario);
    }

    fn start(&mut self, pick: Pick, recovery: &Recovery, cluster: &Cluster, declared: Deadline) -> Attempt {
        let to = pick.endpoint();
        let host = self.scenario.hosts[node(to) - 1];
        let deadline = recovery.deadline(declared);
        self.trace.attempts += 1;

        let mut time = self.trace.time;
        if host.has(Fault::Outage, SILENCE, time) {
            let has_alternative = !self.scenario.has_session && recovery.retries().has_alternative(&to.key, cluster);
            let timeout = deadline.connect_timeout(has_alternative, MAX_DIAL_TIME, self.now());
            time = self.millis(self.now() + timeout).min(host.until);
        }

        let is_stream = recovery.call().kind.is_stream();
        let mut sent = None;
        let (end, result) = match Some(host.fault).filter(|fault| host.has(*fault, 0, time)) {
            Some(Fault::Crash | Fault::Reboot) => (time, failed(ErrorCode::UpstreamConnect)),
            Some(Fault::Overload) => (time, failed(ErrorCode::Overloaded)),
            Some(Fault::Demotion | Fault::Withdrawal | Fault::LinkOutage) => (time, failed(ErrorCode::NotServedHere)),
            Some(Fault::Restart) if time < host.from + SILENCE => (time, failed(ErrorCode::Draining)),
            Some(Fault::Restart | Fault::Absence) => (time, failed(ErrorCode::ConnectFailed)),
            Some(Fault::Outage) if time >= host.from + SILENCE => (time, failed(ErrorCode::ConnectTimeout)),
            Some(Fault::Outage) if is_stream => (host.from + SILENCE, failed(ErrorCode::ConnectionSilent)),
            _ if is_stream => (time, Ok(())),
            Some(Fault::Unavailable) => {
                self.trace.runs.push((time, time));
                (time, Err(FailureCause::Response))
            }
            Some(Fault::Outage) | None => {
                sent = Some(time);
                self.process(host, time, deadline)
            }
        };

        let number = recovery.retries().attempt_number();
        let on_loss = recovery.on_loss(|| self.scenario.can_replay, || false);
        Attempt { number, pick, host, on_loss, sent, end, result, watched: None, watch_at: None }
    }

    /// The end of a request that a program gets at the time `sent`.
    fn process(&mut self, host: Host, sent: Millis, deadline: Deadline) -> (Millis, Result<(), FailureCause>) {
        let is_hit = host.from < sent + host.latency && sent < host.until;
        let (end, result) = match host.fault {
            Fault::Crash if is_hit => (host.from, failed(ErrorCode::UpstreamReset)),
            Fault::Reboot if is_hit => (host.from, failed(ErrorCode::ConnectionLost)),
            Fault::Outage | Fault::LinkOutage if is_hit => (host.until.max(sent + host.latency), Ok(())),
            _ => (sent + host.latency, Ok(())),
        };
        self.trace.runs.push((sent, end));

        match deadline.at().map(|at| self.millis(at)) {
            Some(expiry) if expiry < end => (expiry, failed(ErrorCode::Deadline)),
            _ => (end, result),
        }
    }

    /// Lets an attempt look at its silent connection. Returns false if the attempt ends for that reason.
    fn stays(&self, attempt: &mut Attempt, cluster: &Cluster) -> bool {
        let time = self.trace.time;
        let from = attempt.host.from;
        let is_suspended = time >= from + DECLARED_DOWN;
        let duration = self.now() - self.at(from + SILENCE);
        let silence = Silence { node: &attempt.pick.endpoint().spiffe, duration, is_suspended };

        attempt.watched = Some(time);
        match attempt.on_loss.step(silence, cluster, self, self.now()) {
            LossStep::Stay(until) if time < from + OUTAGE_GRACE => {
                attempt.watch_at = until.map(|until| self.millis(until));
                true
            }
            _ => {
                attempt.end = time;
                attempt.result = failed(ErrorCode::ConnectionLost);
                false
            }
        }
    }
}

impl Attempt {
    /// Whether its connection is silent, and it has not looked at that since the last change.
    fn must_watch(&self, time: Millis) -> bool {
        self.sent.is_some_and(|sent| sent <= time)
            && self.host.has(Fault::Outage, SILENCE, time)
            && self.watched != Some(time)
    }
}
