//! Deadline of a request, the timeouts of its attempts, and the headers that declare it.

use std::time::{Duration, Instant};

use starling_proto::RouteSettings;

/// Time for the retries of a TCP connection whose route has no timeout.
pub const DEFAULT_DEADLINE: Duration = Duration::from_secs(15);
/// Below this, an attempt gets all the remaining time: a shorter one would blame endpoints for the caller's deadline.
const MIN_TRY_TIMEOUT: Duration = Duration::from_millis(250);
/// Minimum time a request waits for a connection to its last endpoint. The dial may have to wait for its turn.
const MIN_CONNECT_TIMEOUT: Duration = Duration::from_secs(2);
/// Maximum time a request waits for a connection while another endpoint could be tried: two intercontinental round
/// trips. The dial itself continues for later requests.
pub const FAILOVER_CONNECT_TIMEOUT: Duration = Duration::from_millis(400);

/// Deadline of a request, if it has one. It is never extended.
///
/// A deadline that the caller declared covers the whole exchange. A default deadline covers the time until the response
/// headers: a body may stream for hours.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Deadline {
    /// `None`: no deadline.
    at: Option<Instant>,
    /// Deadline for the end of the response body, if the caller declared one.
    response_end: Option<Instant>,
}

impl Deadline {
    /// [`DEFAULT_DEADLINE`] from now.
    #[must_use]
    pub fn default_from(now: Instant) -> Self {
        Self::undeclared(DEFAULT_DEADLINE, now)
    }

    /// A configured timeout from now, not declared by the caller. [`RouteSettings::NO_TIMEOUT`] means no deadline.
    #[must_use]
    pub fn undeclared(timeout: Duration, now: Instant) -> Self {
        Self { at: (timeout < RouteSettings::NO_TIMEOUT).then(|| now + timeout), response_end: None }
    }

    /// A timeout that the caller declared (`starling-timeout`), from now.
    #[must_use]
    pub fn declared(timeout: Duration, now: Instant) -> Self {
        let at = Some(saturating_add(now, timeout));
        Self { at, response_end: at }
    }

    /// The remaining time that the previous hop sent in its `StreamHeader`: milliseconds, 0 for no deadline. Not
    /// declared: the previous hop enforces the deadline of the body.
    #[must_use]
    pub fn from_hop(deadline_ms: u32, now: Instant) -> Self {
        let timeout =
            if deadline_ms == 0 { RouteSettings::NO_TIMEOUT } else { Duration::from_millis(deadline_ms.into()) };
        Self::undeclared(timeout, now)
    }

    /// The deadline once the request is sent: one that the caller did not declare starts anew, since sending a body may
    /// take long.
    #[must_use]
    pub fn for_response(self, timeout: Duration, now: Instant) -> Self {
        if self.is_declared() { self } else { Self::undeclared(timeout, now) }
    }

    /// The earlier of the two.
    #[must_use]
    pub fn earliest(self, other: Self) -> Self {
        let response_end = self.response_end.into_iter().chain(other.response_end).min();
        Self { at: self.at.into_iter().chain(other.at).min(), response_end }
    }

    /// The same deadline, but the response must begin by `limit`.
    #[must_use]
    pub fn limited_to(self, limit: Option<Instant>) -> Self {
        self.earliest(Self { at: limit, response_end: None })
    }

    /// The time for a timer; `None`: no deadline.
    #[must_use]
    pub const fn at(self) -> Option<Instant> {
        self.at
    }

    /// Whether the caller declared the deadline.
    #[must_use]
    pub const fn is_declared(self) -> bool {
        self.response_end.is_some()
    }

    /// Deadline for the end of the response, body included, if a caller declared one.
    #[must_use]
    pub const fn response_end(self) -> Option<Instant> {
        self.response_end
    }

    /// Remaining time: zero after the deadline, [`Duration::MAX`] without one.
    #[must_use]
    pub fn remaining(self, now: Instant) -> Duration {
        self.at.map_or(Duration::MAX, |at| at.saturating_duration_since(now))
    }

    /// Has the deadline passed?
    #[must_use]
    pub fn is_expired(self, now: Instant) -> bool {
        self.at.is_some_and(|at| now >= at)
    }

    /// Is the remaining time shorter than the minimum latency of the service
    /// ([`Cluster::latency_min`](crate::Cluster::latency_min))? Then the request is not sent. With `None` only an
    /// expired deadline counts.
    ///
    /// The minimum is a cautious bound: few requests that could finish are held back. If all are held back, the minimum
    /// expires after ten seconds and requests are sent again.
    #[must_use]
    pub fn cannot_finish(self, fastest: Option<Duration>, now: Instant) -> bool {
        self.is_expired(now) || fastest.is_some_and(|fastest| self.remaining(now) < fastest)
    }

    /// Remaining time for the `StreamHeader`: milliseconds, rounded down so that no hop extends the deadline, but at
    /// least 1, since 0 means no deadline.
    #[must_use]
    pub fn to_hop_millis(self, now: Instant) -> u32 {
        let millis = |at: Instant| u32::try_from(at.saturating_duration_since(now).as_millis()).unwrap_or(u32::MAX);
        self.at.map_or(0, |at| millis(at).max(1))
    }

    /// When to try another endpoint if this attempt has no response: after half of the remaining time, at most `most`.
    /// `None` if half is too short to split, or if `most` is [`RouteSettings::NO_TIMEOUT`].
    ///
    /// At that time [`RetryState::on_failure`](crate::RetryState::on_failure) decides on
    /// [`TryTimeout`](starling_proto::ErrorCode::TryTimeout). Without a retry the attempt continues until the deadline.
    #[must_use]
    pub fn attempt_deadline(self, most: Duration, now: Instant) -> Option<Instant> {
        let half = self.remaining(now) / 2;
        (half >= MIN_TRY_TIMEOUT && most < RouteSettings::NO_TIMEOUT).then(|| now + half.min(most))
    }

    /// Timeout for a connection: [`FAILOVER_CONNECT_TIMEOUT`] if another endpoint could be tried, else long enough for a
    /// dial; never past the deadline.
    ///
    /// `elsewhere` is true if another endpoint could be tried.
    #[must_use]
    pub fn connect_timeout(self, elsewhere: bool, max_dial_time: Duration, now: Instant) -> Duration {
        let timeout = if elsewhere { FAILOVER_CONNECT_TIMEOUT } else { max_dial_time.max(MIN_CONNECT_TIMEOUT) };
        timeout.min(self.remaining(now))
    }
}

/// Caps at a day, since a caller may declare more than an `Instant` can hold.
fn saturating_add(now: Instant, by: Duration) -> Instant {
    const DAY: Duration = Duration::from_hours(24);
    now + by.min(DAY)
}

/// Why the value of a `starling-timeout` header is invalid.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum TimeoutError {
    /// Not a number followed by a unit.
    #[error("write a whole number of at most 8 digits and a unit (us, ms, s, m, h), such as 1500ms or 2s")]
    Shape,
    /// Zero leaves no time to respond.
    #[error("0 leaves no time to answer; leave the header out for the default")]
    Zero,
    /// Above 24 hours.
    #[error("at most 24h")]
    TooLong,
}

/// Parses the value of a `starling-timeout` header: a whole number of at most eight digits and a unit, `us`, `ms`, `s`,
/// `m` or `h`, without a space. From 1 us to 24 h.
///
/// # Errors
/// If it has another form or is out of range ([`BadRequest`](starling_proto::ErrorCode::BadRequest)).
pub fn parse_timeout(value: &[u8]) -> Result<Duration, TimeoutError> {
    let digits = value.iter().take_while(|byte| byte.is_ascii_digit()).count();
    if !(1..=8).contains(&digits) {
        return Err(TimeoutError::Shape);
    }

    let (number, unit) = value.split_at(digits);
    let number = number.iter().fold(0, |sum: u64, digit| sum * 10 + u64::from(digit - b'0'));
    let micros = number
        * match unit {
            b"us" => 1,
            b"ms" => 1_000,
            b"s" => 1_000_000,
            b"m" => 60_000_000,
            b"h" => 3_600_000_000,
            _ => return Err(TimeoutError::Shape),
        };

    match Duration::from_micros(micros) {
        Duration::ZERO => Err(TimeoutError::Zero),
        long if long > Duration::from_hours(24) => Err(TimeoutError::TooLong),
        timeout => Ok(timeout),
    }
}

/// Parses the value of a `grpc-timeout` header: at most eight digits and a unit, `H`, `M`, `S`, `m` (milliseconds), `u`
/// or `n` (gRPC over HTTP/2). Capped at a day; zero counts as one nanosecond.
#[must_use]
pub fn parse_grpc_timeout(value: &[u8]) -> Option<Duration> {
    let (unit, digits) = value.split_last()?;
    if !(1..=8).contains(&digits.len()) || !digits.iter().all(u8::is_ascii_digit) {
        return None;
    }

    let number = digits.iter().fold(0, |sum: u64, digit| sum * 10 + u64::from(digit - b'0'));
    let timeout = match unit {
        b'H' => Duration::from_secs(number * 3600),
        b'M' => Duration::from_secs(number * 60),
        b'S' => Duration::from_secs(number),
        b'm' => Duration::from_millis(number),
        b'u' => Duration::from_micros(number),
        b'n' => Duration::from_nanos(number),
        _ => return None,
    };
    Some(timeout.clamp(Duration::from_nanos(1), Duration::from_hours(24)))
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::testing::epoch;

    const fn ms(millis: u64) -> Duration {
        Duration::from_millis(millis)
    }

    const TRY_TIMEOUT: Duration = Duration::from_secs(2);

    #[test]
    fn attempt_gets_half_of_the_remaining_time_up_to_the_maximum() {
        let now = epoch();
        for (left, try_for) in [
            (15_000, Some(2_000)),
            (4_000, Some(2_000)),
            (3_000, Some(1_500)),
            (500, Some(250)),
            (499, None),
            (0, None),
        ] {
            let deadline = Deadline::declared(ms(left), now);
            assert_eq!(
                deadline.attempt_deadline(TRY_TIMEOUT, now),
                try_for.map(|millis| now + ms(millis)),
                "{left} ms left"
            );
        }
    }

    #[test]
    fn connect_timeout_is_shorter_with_an_alternative() {
        let now = epoch();
        let deadline = Deadline::default_from(now);
        assert_eq!(deadline.connect_timeout(true, ms(500), now), FAILOVER_CONNECT_TIMEOUT);
        assert_eq!(deadline.connect_timeout(false, ms(500), now), MIN_CONNECT_TIMEOUT);
        assert_eq!(Deadline::declared(ms(100), now).connect_timeout(true, ms(500), now), ms(100));
        assert_eq!(Deadline::declared(ms(100), now).connect_timeout(false, ms(500), now + ms(200)), ms(0));
    }

    #[test]
    fn request_without_an_alternative_waits_for_a_slow_dial() {
        let now = epoch();
        let deadline = Deadline::default_from(now);
        assert_eq!(deadline.connect_timeout(false, ms(6_000), now), ms(6_000));
        assert_eq!(deadline.connect_timeout(true, ms(6_000), now), FAILOVER_CONNECT_TIMEOUT);
    }

    #[test]
    fn zero_millis_means_no_deadline() {
        let now = epoch();
        let deadline = Deadline::declared(ms(1_500), now);
        assert_eq!(deadline.to_hop_millis(now + Duration::from_micros(300_900)), 1_199);
        assert_eq!(deadline.to_hop_millis(now + ms(2_000)), 1);
        let unlimited = Deadline::undeclared(RouteSettings::NO_TIMEOUT, now);
        assert_eq!((Deadline::from_hop(0, now), unlimited.to_hop_millis(now)), (unlimited, 0));
        assert_eq!(Deadline::from_hop(70, now), Deadline::undeclared(ms(70), now));
        assert!(deadline.is_declared() && !Deadline::from_hop(70, now).is_declared());
    }

    #[test]
    fn request_with_less_time_than_the_minimum_latency_cannot_finish() {
        let now = epoch();
        for (left, fastest, cannot) in [
            (0, None, true),
            (1, None, false),
            (100, None, false),
            (100, Some(99), false),
            (100, Some(100), false),
            (100, Some(101), true),
            (0, Some(0), true),
            (15_000, Some(20_000), true),
        ] {
            let deadline = Deadline::declared(ms(left), now);
            assert_eq!(deadline.cannot_finish(fastest.map(ms), now), cannot, "{left} ms left, fastest {fastest:?}");
        }
    }

    #[test]
    fn undeclared_deadline_does_not_limit_the_body() {
        let now = epoch();
        let hour = Deadline::declared(ms(3_600_000), now);
        let second = Deadline::undeclared(ms(1_000), now);
        let both = hour.earliest(second);
        assert_eq!((both.at(), both.response_end()), (second.at(), hour.at()));
        assert_eq!(second.earliest(hour), both);
        assert_eq!(second.response_end(), None);
    }

    #[test]
    fn unlimited_request_still_has_attempt_timeouts() {
        let now = epoch();
        let unlimited = Deadline::undeclared(RouteSettings::NO_TIMEOUT, now);
        let years = now + Duration::from_hours(24 * 365 * 10);
        assert_eq!(
            (unlimited.at(), unlimited.is_expired(years), unlimited.remaining(years)),
            (None, false, Duration::MAX)
        );
        assert!(!unlimited.cannot_finish(Some(Duration::from_hours(1)), years));
        assert_eq!(unlimited.attempt_deadline(TRY_TIMEOUT, now), Some(now + TRY_TIMEOUT));
        assert_eq!(unlimited.attempt_deadline(RouteSettings::NO_TIMEOUT, now), None);
        assert_eq!(unlimited.connect_timeout(false, ms(500), now), MIN_CONNECT_TIMEOUT);
        let second = Deadline::undeclared(ms(1_000), now);
        assert_eq!((unlimited.earliest(second), second.earliest(unlimited)), (second, second));
    }

    proptest! {
        #[test]
        fn request_that_can_finish_is_never_held_back(left in 1u64..100_000, fastest in 0u64..100_000, saturating_add in 0u64..1_000) {
            let start = epoch();
            let deadline = Deadline::declared(ms(left), start);
            let now = start + ms(saturating_add);
            if deadline.cannot_finish(Some(ms(fastest)), now) {
                prop_assert!(Some(now + ms(fastest)) > deadline.at() || deadline.is_expired(now));
                // Waiting does not help.
                prop_assert!(deadline.cannot_finish(Some(ms(fastest)), now + ms(1)));
            }
        }

        #[test]
        fn deadline_is_never_extended(first in 0u64..u64::MAX, steps in prop::collection::vec((0u64..5_000, 0u64..100_000), 0..20)) {
            let mut now = epoch();
            let mut deadline = Deadline::declared(ms(first), now);
            for (pause, other) in steps {
                now += ms(pause);
                let next = deadline.earliest(Deadline::declared(ms(other), now)).earliest(Deadline::default_from(now));
                prop_assert!(next.at() <= deadline.at());
                // The next hop's deadline is no later either, up to one millisecond.
                prop_assert!(Deadline::from_hop(next.to_hop_millis(now), now).at() <= next.at().max(Some(now + ms(1))));
                prop_assert!(next.attempt_deadline(TRY_TIMEOUT, now).is_none_or(|until| Some(until) <= next.at()));
                prop_assert!(Some(now + next.connect_timeout(false, ms(500), now)) <= next.at().max(Some(now)));
                deadline = next;
            }
        }
    }

    #[test]
    fn timeout_is_a_number_and_a_unit() {
        for (text, result) in [
            ("1500ms", Ok(Duration::from_millis(1_500))),
            ("2s", Ok(Duration::from_secs(2))),
            ("250us", Ok(Duration::from_micros(250))),
            ("3m", Ok(Duration::from_mins(3))),
            ("24h", Ok(Duration::from_hours(24))),
            ("99999999us", Ok(Duration::from_micros(99_999_999))),
            ("25h", Err(TimeoutError::TooLong)),
            ("99999999h", Err(TimeoutError::TooLong)),
            ("0s", Err(TimeoutError::Zero)),
            ("", Err(TimeoutError::Shape)),
            ("s", Err(TimeoutError::Shape)),
            ("15", Err(TimeoutError::Shape)),
            ("1.5s", Err(TimeoutError::Shape)),
            ("-1s", Err(TimeoutError::Shape)),
            ("1 s", Err(TimeoutError::Shape)),
            ("1S", Err(TimeoutError::Shape)),
            ("123456789ms", Err(TimeoutError::Shape)),
        ] {
            assert_eq!(parse_timeout(text.as_bytes()), result, "'{text}'");
        }
    }

    #[test]
    fn grpc_timeout_has_a_unit_of_one_letter() {
        for (text, timeout) in [
            ("1H", Some(Duration::from_hours(1))),
            ("2M", Some(Duration::from_mins(2))),
            ("3S", Some(Duration::from_secs(3))),
            ("100m", Some(Duration::from_millis(100))),
            ("99999999u", Some(Duration::from_micros(99_999_999))),
            ("5n", Some(Duration::from_nanos(5))),
            ("0S", Some(Duration::from_nanos(1))),
            ("99999999H", Some(Duration::from_hours(24))),
            ("", None),
            ("S", None),
            ("123456789S", None),
            ("1s", None),
            ("-1S", None),
            ("1.5S", None),
        ] {
            assert_eq!(parse_grpc_timeout(text.as_bytes()), timeout, "{text}");
        }
    }

    proptest! {
        #[test]
        fn any_value_is_parsed_without_panic(value in prop::collection::vec(any::<u8>(), 0..20)) {
            let _ = parse_timeout(&value);
        }
    }
}
