//! Load shedding on the server's node: the concurrency limit of a local instance, by priority and deadline.

use std::sync::Arc;
use std::time::{Duration, Instant};

use queue::{FinishedRequest, QueueStats};
use starling_proto::Priority;

use crate::sliding_window::nanos;
use crate::sync::Ordering::Relaxed;
use crate::sync::{AtomicU32, AtomicU64};
use crate::{DEFAULT_DEADLINE, Timeline};

mod queue;

/// Minimum `retry-after`: retrying sooner only adds load.
const MIN_RETRY_AFTER: Duration = Duration::from_secs(1);
/// Maximum `retry-after`.
const MAX_RETRY_AFTER: Duration = Duration::from_secs(30);

/// Fixed-point value of 100 %.
const SCALE: u32 = 1 << 16;
/// Moving average size.
const AVERAGE_SIZE: u32 = 16;
/// Share of long requests whose callers leave from which on they are taken to have a timeout.
const MIN_LEFT_SHARE: u32 = SCALE / 4;
/// Cancelled requests that were shorter show no timeout: a user may have closed a page.
const MIN_CALLER_TIMEOUT: Duration = Duration::from_millis(500);

/// Share from which on long polls are common.
const MIN_LONG_POLL_SHARE: u32 = SCALE / 4;

/// Concurrency limit of one local instance.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ConcurrencyLimit {
    /// As many requests as it can serve in time, measured; never more than `max`.
    Adaptive {
        /// Upper bound; `u32::MAX`: none.
        max: u32,
    },
    /// This many requests.
    Fixed(u32),
    /// No limit.
    Off,
}

impl Default for ConcurrencyLimit {
    /// Adaptive, without an upper bound.
    fn default() -> Self {
        Self::Adaptive { max: u32::MAX }
    }
}

/// Load shedding: limits how many requests a local instance gets at a time. Shared by worker threads; atomics only.
///
/// The adaptive limit is based on queueing time: a request is shed only if the instance has a queue that takes longer
/// than the request can wait. By Little's law the last of `n` requests waits `n / rate`, where `rate` is the throughput
/// while there is a queue, so the limit is `rate x (a fraction of the deadline)`. It needs neither the number of
/// workers nor the service time, unless that is a large part of the deadline. See docs/decisions/0024.
///
/// - Without a queue there is no limit. A queue is detected if most responses take over a quarter of their deadline and
///   clearly longer than without queueing.
/// - The fraction of the deadline is 0.9 at first, since a burst passes, and falls to 0.3 while the queue lasts.
/// - No request is shed if requests with a similar deadline do not wait.
/// - Lower priorities get a smaller part of the limit (`limit_for_priority`).
/// - Requests whose latency does not grow with the number in flight do not wait for each other: the work itself takes
///   longer, as when a dependency is slow.
/// - Without a deadline that of the callers is learnt from those that leave, and [`DEFAULT_DEADLINE`] is assumed until then,
///   unless many such requests take longer than that.
#[derive(Debug)]
pub struct ConcurrencyLimiter {
    policy: ConcurrencyLimit,
    timeline: Timeline,
    in_flight: AtomicU32,
    shed_count: AtomicU64,
    queue: QueueStats,
    long_polls: LongPollShare,
    caller_timeout: CallerTimeout,
}

/// An admitted request. It is in flight until its response begins, or until this is dropped.
#[derive(Debug)]
#[must_use = "the request is in flight only while this lives"]
pub struct ConcurrencyPermit {
    limiter: Arc<ConcurrencyLimiter>,
    began: u64,
    timeout: u64,
    has_deadline: bool,
    /// Requests in flight when it arrived, itself included.
    position: u32,
}

/// A request was shed ([`Overloaded`](starling_proto::ErrorCode::Overloaded)) and not processed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("{in_flight} requests are in flight, and this one has room for {limit}")]
pub struct LoadShed {
    /// Value for `retry-after`, from 1 to 30 s.
    pub retry_after: Duration,
    /// Requests in flight at that moment.
    pub in_flight: u32,
    /// The limit for its priority and deadline.
    pub limit: u32,
}

impl ConcurrencyLimiter {
    /// An adaptive limit starts without a limit.
    #[must_use]
    pub fn new(policy: ConcurrencyLimit, timeline: Timeline) -> Self {
        Self {
            policy,
            timeline,
            in_flight: AtomicU32::new(0),
            shed_count: AtomicU64::new(0),
            queue: QueueStats::starting(1),
            long_polls: LongPollShare::new(),
            caller_timeout: CallerTimeout::new(),
        }
    }

    /// Admits or sheds a request. `patience` is the remaining time of its deadline, [`Duration::MAX`] without one.
    ///
    /// # Errors
    /// If it is shed. It does not count as in flight then.
    #[inline]
    pub fn try_begin(
        self: &Arc<Self>,
        priority: Priority,
        timeout: Duration,
        now: Instant,
    ) -> Result<ConcurrencyPermit, LoadShed> {
        let now = self.timeline.nanos(now);
        let has_deadline = timeout < Duration::MAX;
        // A timeout above a minute makes no difference to queueing; the bound also keeps sums small.
        let timeout = if has_deadline {
            nanos(timeout.clamp(Duration::from_millis(1), Duration::from_mins(1)))
        } else {
            self.caller_timeout.get()
        };
        // Counted first and taken back: concurrent requests for the last slot may both be shed, but are never both
        // admitted.
        let position = self.in_flight.fetch_add(1, Relaxed).saturating_add(1);
        let limit = if has_deadline || !self.long_polls.is_common() {
            self.limit_for(priority, timeout, position, now)
        } else {
            self.configured_limit(priority)
        };
        if position > limit {
            self.in_flight.fetch_sub(1, Relaxed);
            self.shed_count.fetch_add(1, Relaxed);
            self.queue.on_shed();
            return Err(LoadShed { retry_after: self.retry_after(position, limit), in_flight: position - 1, limit });
        }
        Ok(ConcurrencyPermit { limiter: Arc::clone(self), began: now, timeout, has_deadline, position })
    }

    /// Admits or sheds a connection or a UDP flow, which is in flight until it ends. Only a fixed limit applies: its
    /// duration does not indicate a queue. `None`: not counted.
    ///
    /// # Errors
    /// If it is shed.
    pub fn try_open(self: &Arc<Self>, now: Instant) -> Result<Option<ConcurrencyPermit>, LoadShed> {
        let is_fixed = matches!(self.policy, ConcurrencyLimit::Fixed(_));
        is_fixed.then(|| self.try_begin(Priority::High, DEFAULT_DEADLINE, now)).transpose()
    }

    /// Admitted requests without a response yet.
    #[must_use]
    pub fn in_flight(&self) -> u32 {
        self.in_flight.load(Relaxed)
    }

    /// Current limit for typical requests of the highest priority; 0: none. Reported to callers (`Load.limit`).
    #[must_use]
    pub fn limit(&self) -> u32 {
        let limit = match self.policy {
            ConcurrencyLimit::Adaptive { max } => self.queue.typical_limit().min(max),
            ConcurrencyLimit::Fixed(limit) => limit,
            ConcurrencyLimit::Off => return 0,
        };
        if limit == u32::MAX { 0 } else { limit }
    }

    /// Requests shed since the start.
    #[must_use]
    pub fn shed_count(&self) -> u64 {
        self.shed_count.load(Relaxed)
    }

    /// Configured limit.
    #[must_use]
    pub const fn policy(&self) -> ConcurrencyLimit {
        self.policy
    }

    fn limit_for(&self, priority: Priority, timeout: u64, position: u32, now: u64) -> u32 {
        let limit = match self.policy {
            ConcurrencyLimit::Adaptive { max } => {
                self.queue.on_arrival(position, now);
                let limit = limit_for_priority(priority, self.queue.limit(timeout).min(max));
                if position <= limit || self.queue.has_queue(timeout) {
                    return limit;
                }
                max
            }
            ConcurrencyLimit::Fixed(limit) => limit,
            ConcurrencyLimit::Off => return u32::MAX,
        };
        limit_for_priority(priority, limit)
    }

    /// The configured limit, without measurements.
    fn configured_limit(&self, priority: Priority) -> u32 {
        match self.policy {
            ConcurrencyLimit::Adaptive { max: limit } | ConcurrencyLimit::Fixed(limit) => {
                limit_for_priority(priority, limit)
            }
            ConcurrencyLimit::Off => u32::MAX,
        }
    }

    /// Time until the excess requests are served.
    fn retry_after(&self, position: u32, limit: u32) -> Duration {
        let excess = Duration::from_secs_f64(f64::from(position - limit) / self.queue.rate().max(1.0));
        excess.clamp(MIN_RETRY_AFTER, MAX_RETRY_AFTER)
    }

    fn on_end(&self) {
        self.in_flight.fetch_sub(1, Relaxed);
    }
}

impl ConcurrencyPermit {
    /// The response headers arrived. The body does not count: it may stream for hours.
    pub fn on_response(self, now: Instant) {
        self.record(true, now);
    }

    /// The caller cancelled the request. Dropping the permit instead records no waiting time.
    pub fn on_cancelled(self, now: Instant) {
        self.record(false, now);
    }

    fn record(&self, answered: bool, now: Instant) {
        if matches!(self.limiter.policy, ConcurrencyLimit::Adaptive { .. }) {
            let now = self.limiter.timeline.nanos(now);
            let waited = now.saturating_sub(self.began);
            if !self.has_deadline {
                let is_long = waited >= nanos(DEFAULT_DEADLINE);
                self.limiter.long_polls.on_end(is_long);
                if is_long {
                    return;
                }
                self.limiter.caller_timeout.on_end(answered, waited);
            }
            let finished = FinishedRequest { answered, waited, timeout: self.timeout, position: self.position };
            self.limiter.queue.on_end(&finished, now);
        }
    }
}

impl Drop for ConcurrencyPermit {
    fn drop(&mut self) {
        self.limiter.on_end();
    }
}

/// Percentage of the concurrency limit up to which requests of a priority are admitted; the rest is reserved for higher
/// priorities.
const fn limit_percent(priority: Priority) -> u32 {
    match priority {
        Priority::Background => 50,
        Priority::Low => 75,
        Priority::Normal => 90,
        Priority::High => 100,
    }
}

/// Concurrency limit for requests of this priority: at least 1 if `limit` is, and never below that of a lower priority.
pub(crate) fn limit_for_priority(priority: Priority, limit: u32) -> u32 {
    // The percentage is at most 100.
    #[allow(clippy::cast_possible_truncation)]
    let part = (u64::from(limit) * u64::from(limit_percent(priority))).div_ceil(100) as u32;
    part
}

/// Timeout of callers that declare no deadline, learnt from those that leave without a response.
///
/// Under overload most programs still process the requests of callers that have left. If the queue may take longer than
/// callers wait, nothing is served in time, and that lasts after the load has fallen (Huang et al., "Metastable Failures in
/// the Wild", OSDI '22).
#[derive(Debug)]
struct CallerTimeout {
    /// Share of the long requests whose callers left.
    left: AtomicU32,
    /// Mean time after which callers left, in nanoseconds.
    after: AtomicU64,
}

impl CallerTimeout {
    const fn new() -> Self {
        Self { left: AtomicU32::new(0), after: AtomicU64::new(0) }
    }

    /// In nanoseconds; [`DEFAULT_DEADLINE`] if callers wait for as long as it takes.
    fn get(&self) -> u64 {
        if self.left.load(Relaxed) >= MIN_LEFT_SHARE { self.after.load(Relaxed) } else { nanos(DEFAULT_DEADLINE) }
    }

    /// A request without a declared deadline ended after `waited` nanoseconds. Of two concurrent updates one may be lost.
    fn on_end(&self, is_answered: bool, waited: u64) {
        let (left, after) = (self.left.load(Relaxed), self.after.load(Relaxed));
        if !is_answered && waited >= nanos(MIN_CALLER_TIMEOUT) {
            self.left.store(left - left / AVERAGE_SIZE + SCALE / AVERAGE_SIZE, Relaxed);
            let mean = if after == 0 { waited } else { after - after / 16 + waited / 16 };
            self.after.store(mean, Relaxed);
        } else if left > 0 && is_answered && waited > after {
            // This caller has waited for longer. One that got its response sooner shows nothing.
            self.left.store(left - left.div_ceil(AVERAGE_SIZE), Relaxed);
        }
    }
}

/// Share of the requests without a deadline that take longer than [`DEFAULT_DEADLINE`](crate::DEFAULT_DEADLINE): long
/// polls, event streams and subscriptions. Their duration does not indicate a queue.
#[derive(Debug)]
struct LongPollShare(AtomicU32);

impl LongPollShare {
    fn new() -> Self {
        Self(AtomicU32::new(0))
    }

    /// Of two concurrent updates one may be lost.
    fn on_end(&self, is_long: bool) {
        let before = self.0.load(Relaxed);
        let after = before - before.div_ceil(AVERAGE_SIZE) + if is_long { SCALE / AVERAGE_SIZE } else { 0 };
        if after != before {
            self.0.store(after, Relaxed);
        }
    }

    fn is_common(&self) -> bool {
        self.0.load(Relaxed) >= MIN_LONG_POLL_SHARE
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::cast_possible_truncation, clippy::cast_sign_loss)]

    use std::collections::VecDeque;

    use proptest::prelude::*;

    use super::*;
    use crate::testing::epoch;

    proptest! {
        #[test]
        fn higher_priority_never_has_a_lower_limit(limit in any::<u32>()) {
            let parts = Priority::ALL.map(|priority| limit_for_priority(priority, limit));
            prop_assert!(parts.is_sorted(), "{:?}", parts);
            prop_assert_eq!(parts[3], limit);
            prop_assert_eq!(parts[0] > 0, limit > 0);
        }
    }

    const SECOND_NANOS: u64 = 1_000_000_000;

    #[test]
    fn timeout_is_that_of_callers_that_leave_until_others_wait_longer() {
        let timeout = CallerTimeout::new();
        let default = nanos(DEFAULT_DEADLINE);
        (0..100).for_each(|_| timeout.on_end(false, SECOND_NANOS / 10));
        (0..3).for_each(|_| timeout.on_end(false, 2 * SECOND_NANOS));
        assert_eq!(timeout.get(), default, "a few may leave for another reason");
        (0..9).for_each(|_| timeout.on_end(false, 2 * SECOND_NANOS));
        assert!(timeout.get().abs_diff(2 * SECOND_NANOS) < SECOND_NANOS / 10, "{}", timeout.get());
        (0..1_000).for_each(|_| timeout.on_end(true, SECOND_NANOS));
        assert_ne!(timeout.get(), default, "responses in time show nothing");
        (0..100).for_each(|_| timeout.on_end(true, 3 * SECOND_NANOS));
        assert_eq!(timeout.get(), default);
    }

    #[test]
    fn long_polls_are_common_from_one_in_four() {
        let waits = LongPollShare::new();
        let after = |long: usize, short: usize| {
            (0..long).for_each(|_| waits.on_end(true));
            (0..short).for_each(|_| waits.on_end(false));
            waits.is_common()
        };
        assert_eq!([after(1, 0), after(4, 0), after(0, 100), after(1, 9)], [false, true, false, false]);
        assert!(after(10_000, 0) && waits.0.load(Relaxed) <= SCALE);
    }

    const SECOND: Duration = Duration::from_secs(1);

    fn limiter(policy: ConcurrencyLimit, start: Instant) -> Arc<ConcurrencyLimiter> {
        Arc::new(ConcurrencyLimiter::new(policy, Timeline::starting(start)))
    }

    fn ms(millis: u64) -> Duration {
        Duration::from_millis(millis)
    }

    /// An adaptive limiter of an instance that serves a hundred requests a second and gets two hundred, after this many
    /// seconds. The returned permits are still in flight.
    fn overloaded(
        start: Instant,
        seconds: u64,
        timeout: Duration,
    ) -> (Arc<ConcurrencyLimiter>, VecDeque<ConcurrencyPermit>) {
        let limiter = limiter(ConcurrencyLimit::default(), start);
        let mut waiting = VecDeque::new();
        for at in (0..seconds * 1_000).step_by(5) {
            let now = start + ms(at);
            waiting.extend(limiter.try_begin(Priority::High, timeout, now));
            if at % 10 == 0
                && let Some(permit) = waiting.pop_front()
            {
                permit.on_response(now);
            }
        }
        (limiter, waiting)
    }

    #[test]
    fn each_policy_limits_as_configured() {
        let now = epoch();
        for (policy, priority, in_flight, limit) in [
            (ConcurrencyLimit::Fixed(10), Priority::High, 10, 10),
            (ConcurrencyLimit::Fixed(10), Priority::Normal, 9, 10),
            (ConcurrencyLimit::Fixed(10), Priority::Low, 8, 10),
            (ConcurrencyLimit::Fixed(10), Priority::Background, 5, 10),
            (ConcurrencyLimit::Fixed(1), Priority::Background, 1, 1),
            (ConcurrencyLimit::Fixed(0), Priority::High, 0, 0),
            (ConcurrencyLimit::Adaptive { max: 20 }, Priority::High, 20, 20),
            (ConcurrencyLimit::Adaptive { max: 20 }, Priority::Normal, 18, 20),
            (ConcurrencyLimit::default(), Priority::Background, 5_000, 0),
            (ConcurrencyLimit::Off, Priority::Background, 5_000, 0),
        ] {
            let limiter = limiter(policy, now);
            let begun: Vec<_> = (0..5_000).map_while(|_| limiter.try_begin(priority, SECOND, now).ok()).collect();
            assert_eq!((begun.len(), limiter.in_flight()), (in_flight, in_flight as u32), "{policy:?}, {priority:?}");
            assert_eq!((limiter.limit(), limiter.policy()), (limit, policy));
            assert_eq!(limiter.shed_count(), u64::from(in_flight < 5_000));
            drop(begun);
            assert_eq!(limiter.in_flight(), 0);
        }
    }

    #[test]
    fn request_is_in_flight_until_its_response_begins() {
        let now = epoch();
        let limiter = limiter(ConcurrencyLimit::Fixed(3), now);
        let begin = || limiter.try_begin(Priority::High, SECOND, now).unwrap();
        let (answered, cancelled, dropped) = (begin(), begin(), begin());
        assert_eq!(limiter.in_flight(), 3);
        answered.on_response(now + ms(5));
        assert_eq!(limiter.in_flight(), 2, "the body of an answer may stream for hours");
        cancelled.on_cancelled(now + ms(6));
        assert_eq!(limiter.in_flight(), 1);
        drop(dropped);
        assert_eq!(limiter.in_flight(), 0);
    }

    #[test]
    fn shed_request_gets_a_retry_after() {
        let now = epoch();
        let limiter = limiter(ConcurrencyLimit::Fixed(2), now);
        let _held: Vec<_> = (0..2).map(|_| limiter.try_begin(Priority::High, SECOND, now).unwrap()).collect();
        let shed = limiter.try_begin(Priority::High, SECOND, now).unwrap_err();
        assert_eq!((shed.in_flight, shed.limit, shed.retry_after), (2, 2, SECOND));
        assert!(!shed.to_string().is_empty());
    }

    #[test]
    fn limit_under_overload_is_a_third_of_the_deadline() {
        let start = epoch();
        let (limiter, waiting) = overloaded(start, 30, SECOND);
        assert!((25..=40).contains(&limiter.limit()), "{}", limiter.limit());
        assert_eq!(limiter.in_flight() as usize, waiting.len());
        let now = start + 30 * SECOND;
        let limit = |patience| limiter.try_begin(Priority::Background, patience, now).unwrap_err().limit;
        // Half of it for what matters least; less for those who wait less.
        assert!((13..=20).contains(&limit(SECOND)), "{}", limit(SECOND));
        assert!(limit(ms(600)) < limit(SECOND), "{}", limit(ms(600)));
        assert!(limiter.try_begin(Priority::High, 15 * SECOND, now).is_ok(), "it can wait");
        assert!(limiter.try_begin(Priority::High, ms(100), now).is_ok(), "of its like nothing is known");
    }

    #[test]
    fn limit_ends_when_the_instance_is_idle() {
        let start = epoch();
        let (limiter, waiting) = overloaded(start, 10, SECOND);
        assert!(limiter.limit() > 0);
        drop(waiting);
        let later = start + 11 * SECOND;
        let _first = limiter.try_begin(Priority::Normal, SECOND, later).unwrap();
        assert_eq!(limiter.limit(), 0);
    }

    #[test]
    fn hanging_instance_gets_few_requests() {
        let start = epoch();
        let limiter = limiter(ConcurrencyLimit::default(), start);
        for at in 0..200 {
            limiter
                .try_begin(Priority::High, SECOND, start + ms(at * 10))
                .unwrap()
                .on_response(start + ms(at * 10 + 5));
        }
        let hangs_from = start + 2 * SECOND;
        let mut waiting = VecDeque::new();
        for at in (0..8_000).step_by(10) {
            let now = hangs_from + ms(at);
            waiting.extend(limiter.try_begin(Priority::High, SECOND, now).map(|permit| (permit, now + SECOND)));
            while waiting.front().is_some_and(|first| first.1 <= now) {
                waiting.pop_front().unwrap().0.on_cancelled(now);
            }
        }
        assert!((1..=10).contains(&limiter.limit()), "{}", limiter.limit());
    }

    #[test]
    fn occasional_long_polls_are_no_queue() {
        let start = epoch();
        let limiter = limiter(ConcurrencyLimit::default(), start);
        let begin = |patience, at: u32| limiter.try_begin(Priority::Background, patience, start + SECOND * at);
        for round in 0..20 {
            let from = round * 40;
            let polls: Vec<_> = (0..40).map(|_| begin(40 * SECOND, from).expect("a poll")).collect();
            // Some calls are answered at once, one is given up; then there is silence, and the polls end one after the other.
            for at in 1..10 {
                let permit = begin(SECOND, from + at).expect("nothing is to be waited for");
                let end = start + SECOND * (from + at);
                if at == 5 { permit.on_cancelled(end + SECOND) } else { permit.on_response(end + ms(5)) }
            }
            for (at, poll) in (0..).zip(polls) {
                poll.on_response(start + SECOND * from + ms(31_000 + u64::from(at) * 100));
                assert!(begin(SECOND, from + 31 + at / 10).is_ok());
            }
        }
    }

    proptest! {
        /// Whatever an instance does: what is counted in goes out, and while a higher priority is shed no lower one is let in.
        #[test]
        fn a_lower_priority_never_gets_in_where_a_higher_one_is_shed(
            steps in prop::collection::vec((0u64..200, 0usize..40, 0usize..40, 0u8..4), 1..120),
            max in prop_oneof![Just(u32::MAX), 1u32..100],
        ) {
            let mut now = epoch();
            let limiter = limiter(ConcurrencyLimit::Adaptive { max }, now);
            let mut held = Vec::new();
            for (pause, begin, end, how) in steps {
                now += ms(pause);
                held.extend((0..begin).filter_map(|_| limiter.try_begin(Priority::High, SECOND, now).ok()));
                for permit in held.drain(..end.min(held.len())) {
                    match how {
                        0 => drop(permit),
                        1 => permit.on_cancelled(now),
                        _ => permit.on_response(now),
                    }
                }
                prop_assert_eq!(limiter.in_flight() as usize, held.len());
                prop_assert!(limiter.in_flight() <= max);
                // Each for itself, at the same number in flight.
                let lets = Priority::ALL.map(|priority| limiter.try_begin(priority, SECOND, now).is_ok());
                prop_assert!(lets.is_sorted(), "{:?}", lets);
            }
        }
    }

    #[test]
    fn long_polls_without_a_deadline_are_never_shed() {
        let start = epoch();
        let limiter = limiter(ConcurrencyLimit::default(), start);
        let mut polls = VecDeque::new();
        for at in (0..200_000).step_by(20) {
            let now = start + ms(at);
            while polls.front().is_some_and(|(_, until)| *until <= now) {
                let (permit, _): (ConcurrencyPermit, _) = polls.pop_front().unwrap();
                permit.on_response(now);
            }
            let poll = limiter.try_begin(Priority::Background, Duration::MAX, now);
            polls.push_back((poll.unwrap_or_else(|shed| panic!("after {at} ms: {shed}")), now + 55 * SECOND));
        }
        assert_eq!(limiter.shed_count(), 0);
    }

    #[test]
    fn overload_without_deadlines_is_shed() {
        let (limiter, waiting) = overloaded(epoch(), 120, Duration::MAX);
        assert!(limiter.shed_count() > 0 && waiting.len() < 1_500, "{} wait", waiting.len());
    }
}
