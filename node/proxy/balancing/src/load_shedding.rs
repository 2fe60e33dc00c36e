//! Load shedding on the server's node: the concurrency limit of a local instance, by priority and deadline.

use std::str::FromStr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use queue::{FinishedRequest, QueueStats};
use starling_proto::{Priority, duration};

use crate::Timeline;
use crate::sliding_window::nanos;
use crate::sync::Ordering::Relaxed;
use crate::sync::{AtomicU32, AtomicU64};

mod queue;

/// Minimum `retry-after`: retrying sooner only adds load.
const MIN_RETRY_AFTER: Duration = Duration::from_secs(1);
/// Maximum `retry-after`.
const MAX_RETRY_AFTER: Duration = Duration::from_secs(30);

/// Shorter deadlines are raised to this time.
const MIN_QUEUE_TIME: Duration = Duration::from_millis(1);
/// Longer deadlines are capped at this time, which keeps sums small.
const MAX_QUEUE_TIME: Duration = Duration::from_hours(1);

/// Concurrency limit of one local instance.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum ConcurrencyLimit {
    /// The measured number of requests that the instance can serve in time.
    Adaptive {
        /// Time within which requests without a deadline should get their response; `None`: they are never shed.
        queue_time: Option<Duration>,
    },
    /// A fixed number of requests.
    Fixed(u32),
    /// No limit.
    #[default]
    Off,
}

/// A text is not a [`ConcurrencyLimit`]. The message is a hint.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error(r#"write "off", "adaptive", a queue time from "1ms" to "1h", or the maximum number of concurrent requests"#)]
pub struct InvalidLimit;

impl ConcurrencyLimit {
    /// Adaptive, for requests with a deadline.
    pub const ADAPTIVE: Self = Self::Adaptive { queue_time: None };
    /// Maximum of a fixed limit.
    pub const MAX_FIXED: u32 = 1_000_000;
}

impl FromStr for ConcurrencyLimit {
    type Err = InvalidLimit;

    fn from_str(text: &str) -> Result<Self, InvalidLimit> {
        match (text, text.parse()) {
            ("off", _) => Ok(Self::Off),
            ("adaptive", _) => Ok(Self::ADAPTIVE),
            (_, Ok(limit @ 1..=Self::MAX_FIXED)) => Ok(Self::Fixed(limit)),
            _ => duration::parse(text)
                .filter(|time| (MIN_QUEUE_TIME..=MAX_QUEUE_TIME).contains(time))
                .map(|time| Self::Adaptive { queue_time: Some(time) })
                .ok_or(InvalidLimit),
        }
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
/// - A request without a deadline has the configured queue time. Without that, it is neither shed nor measured.
#[derive(Debug)]
pub struct ConcurrencyLimiter {
    policy: ConcurrencyLimit,
    timeline: Timeline,
    /// Requests in flight to which the limit applies.
    limited: AtomicU32,
    /// The other requests in flight. They may last for hours, so they must not fill the limit.
    exempt: AtomicU32,
    shed_count: AtomicU64,
    queue: QueueStats,
}

/// An admitted request. It is in flight until its response begins, or until this is dropped.
#[derive(Debug)]
#[must_use = "the request is in flight only while this lives"]
pub struct ConcurrencyPermit {
    limiter: Arc<ConcurrencyLimiter>,
    began: u64,
    /// In nanoseconds; `None` if it is exempt from the limit.
    timeout: Option<u64>,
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
            limited: AtomicU32::new(0),
            exempt: AtomicU32::new(0),
            shed_count: AtomicU64::new(0),
            queue: QueueStats::starting(1),
        }
    }

    /// Admits or sheds a request. `timeout` is the remaining time of its deadline, [`Duration::MAX`] without one.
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
        let timeout = match self.policy {
            ConcurrencyLimit::Off => None,
            ConcurrencyLimit::Adaptive { queue_time } if timeout == Duration::MAX => queue_time,
            _ => Some(timeout),
        };
        let Some(timeout) = timeout else {
            self.exempt.fetch_add(1, Relaxed);
            return Ok(ConcurrencyPermit { limiter: Arc::clone(self), began: 0, timeout: None, position: 0 });
        };

        let now = self.timeline.nanos(now);
        let timeout = nanos(timeout.clamp(MIN_QUEUE_TIME, MAX_QUEUE_TIME));

        // Counted first and taken back: concurrent requests for the last slot may both be shed, but are never both
        // admitted.
        let position = self.limited.fetch_add(1, Relaxed).saturating_add(1);
        let limit = self.limit_for(priority, timeout, position, now);
        if position > limit {
            self.limited.fetch_sub(1, Relaxed);
            self.shed_count.fetch_add(1, Relaxed);
            self.queue.on_shed();
            return Err(LoadShed { retry_after: self.retry_after(position, limit), in_flight: position - 1, limit });
        }
        Ok(ConcurrencyPermit { limiter: Arc::clone(self), began: now, timeout: Some(timeout), position })
    }

    /// Admits or sheds a connection or a UDP flow, which is in flight until it ends. Only a fixed limit applies: its
    /// duration does not indicate a queue. `None`: not counted.
    ///
    /// # Errors
    /// If it is shed.
    pub fn try_open(self: &Arc<Self>, now: Instant) -> Result<Option<ConcurrencyPermit>, LoadShed> {
        let is_fixed = matches!(self.policy, ConcurrencyLimit::Fixed(_));
        is_fixed.then(|| self.try_begin(Priority::High, Duration::MAX, now)).transpose()
    }

    /// Admitted requests without a response yet.
    #[must_use]
    pub fn in_flight(&self) -> u32 {
        self.limited.load(Relaxed).saturating_add(self.exempt.load(Relaxed))
    }

    /// Current limit for typical requests of the highest priority; 0: none. Reported to callers (`Load.limit`).
    #[must_use]
    pub fn limit(&self) -> u32 {
        let limit = match self.policy {
            ConcurrencyLimit::Adaptive { .. } => self.queue.typical_limit(),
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
        if let ConcurrencyLimit::Fixed(limit) = self.policy {
            return limit_for_priority(priority, limit);
        }

        self.queue.on_arrival(position, now);
        let limit = limit_for_priority(priority, self.queue.limit(timeout));
        if position <= limit || self.queue.has_queue(timeout) { limit } else { u32::MAX }
    }

    /// Time until the excess requests are served.
    fn retry_after(&self, position: u32, limit: u32) -> Duration {
        let excess = Duration::from_secs_f64(f64::from(position - limit) / self.queue.rate().max(1.0));
        excess.clamp(MIN_RETRY_AFTER, MAX_RETRY_AFTER)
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
        if matches!(self.limiter.policy, ConcurrencyLimit::Adaptive { .. })
            && let Some(timeout) = self.timeout
        {
            let now = self.limiter.timeline.nanos(now);
            let waited = now.saturating_sub(self.began);
            let finished = FinishedRequest { answered, waited, timeout, position: self.position };
            self.limiter.queue.on_end(&finished, now);
        }
    }
}

impl Drop for ConcurrencyPermit {
    fn drop(&mut self) {
        let in_flight = if self.timeout.is_some() { &self.limiter.limited } else { &self.limiter.exempt };
        in_flight.fetch_sub(1, Relaxed);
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

    #[test]
    fn limit_is_a_word_a_number_or_a_queue_time() {
        assert_eq!("off".parse(), Ok(ConcurrencyLimit::Off));
        assert_eq!("adaptive".parse(), Ok(ConcurrencyLimit::ADAPTIVE));
        assert_eq!("8".parse(), Ok(ConcurrencyLimit::Fixed(8)));
        assert_eq!("1s".parse(), Ok(WITHIN_A_SECOND));

        for text in ["", "on", "0", "-1", "1000001", "0s", "2h"] {
            assert_eq!(text.parse::<ConcurrencyLimit>(), Err(InvalidLimit), "{text}");
        }
    }

    const WITHIN_A_SECOND: ConcurrencyLimit = ConcurrencyLimit::Adaptive { queue_time: Some(SECOND) };
    const SECOND: Duration = Duration::from_secs(1);

    fn limiter(policy: ConcurrencyLimit, start: Instant) -> Arc<ConcurrencyLimiter> {
        Arc::new(ConcurrencyLimiter::new(policy, Timeline::starting(start)))
    }

    fn ms(millis: u64) -> Duration {
        Duration::from_millis(millis)
    }

    /// The limiter of an instance that serves a hundred requests a second and gets two hundred, after this many
    /// seconds. The returned permits are still in flight.
    fn overloaded(
        policy: ConcurrencyLimit,
        start: Instant,
        seconds: u64,
        timeout: Duration,
    ) -> (Arc<ConcurrencyLimiter>, VecDeque<ConcurrencyPermit>) {
        let limiter = limiter(policy, start);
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
            (ConcurrencyLimit::ADAPTIVE, Priority::Background, 5_000, 0),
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
        let answered = begin();
        let cancelled = begin();
        let dropped = begin();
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
        let (limiter, waiting) = overloaded(ConcurrencyLimit::ADAPTIVE, start, 30, SECOND);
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
        let (limiter, waiting) = overloaded(ConcurrencyLimit::ADAPTIVE, start, 10, SECOND);
        assert!(limiter.limit() > 0);
        drop(waiting);
        let later = start + 11 * SECOND;
        let _first = limiter.try_begin(Priority::Normal, SECOND, later).unwrap();
        assert_eq!(limiter.limit(), 0);
    }

    #[test]
    fn hanging_instance_gets_few_requests() {
        let start = epoch();
        let limiter = limiter(ConcurrencyLimit::ADAPTIVE, start);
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
        let limiter = limiter(ConcurrencyLimit::ADAPTIVE, start);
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
        ) {
            let mut now = epoch();
            let limiter = limiter(ConcurrencyLimit::ADAPTIVE, now);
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
                // Each for itself, at the same number in flight.
                let lets = Priority::ALL.map(|priority| limiter.try_begin(priority, SECOND, now).is_ok());
                prop_assert!(lets.is_sorted(), "{:?}", lets);
            }
        }
    }

    #[test]
    fn long_polls_without_a_deadline_are_never_shed() {
        let start = epoch();
        let limiter = limiter(ConcurrencyLimit::ADAPTIVE, start);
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
    fn nothing_is_shed_by_default() {
        let (limiter, waiting) = overloaded(ConcurrencyLimit::default(), epoch(), 30, SECOND);
        assert_eq!((limiter.shed_count(), limiter.in_flight() as usize), (0, waiting.len()));
    }

    #[test]
    fn requests_without_a_deadline_are_shed_only_with_a_queue_time() {
        let (limiter, _) = overloaded(ConcurrencyLimit::ADAPTIVE, epoch(), 120, Duration::MAX);
        assert_eq!(limiter.shed_count(), 0);

        let (limiter, waiting) = overloaded(WITHIN_A_SECOND, epoch(), 120, Duration::MAX);
        assert!(limiter.shed_count() > 0 && waiting.len() < 100, "{} wait", waiting.len());
    }

    #[test]
    fn requests_without_a_deadline_do_not_fill_the_limit() {
        let start = epoch();
        let (limiter, mut waiting) = overloaded(ConcurrencyLimit::ADAPTIVE, start, 30, SECOND);
        let begin = |timeout| limiter.try_begin(Priority::High, timeout, start + 30 * SECOND);

        let _polls: Vec<_> = (0..100).map(|_| begin(Duration::MAX).unwrap()).collect();
        waiting.truncate(10);
        assert!(begin(SECOND).is_ok());
    }

    #[test]
    fn requests_that_never_end_do_not_keep_the_limit_full() {
        let start = epoch();
        let (limiter, _hanging) = overloaded(WITHIN_A_SECOND, start, 30, Duration::MAX);
        let begin = |second| limiter.try_begin(Priority::Normal, Duration::MAX, start + SECOND * second);

        assert!(begin(30).is_err());
        assert!(begin(40).is_ok());
    }
}
