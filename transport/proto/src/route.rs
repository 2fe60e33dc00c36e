//! Route settings and session affinity: how requests for a service are treated. Set by its owner or by a client's node.

use std::fmt;
use std::str::FromStr;
use std::time::Duration;

use crate::mesh::v1;

/// One day in milliseconds. `HOUR` has the same unit.
const DAY: u32 = 24 * HOUR;
const HOUR: u32 = 3_600_000;

/// The label that turns on session affinity. Its value is a [`SplitBy`]: the keys that keep the requests of one user at one
/// endpoint.
///
/// Catalog records carry the setting as a label.
pub const SPLIT_BY_LABEL: &str = "starling.mesh/split-by";

/// Label with the version of an instance, by which routes select it.
pub const VERSION_LABEL: &str = "version";

/// Maximum length of a version that follows a call chain, in bytes: that of a Kubernetes label.
pub const MAX_VERSION_LENGTH: usize = 63;

/// A catalog record allows 200 bytes for a label with its key.
const MAX_LABEL_VALUE_BYTES: usize = 128;

/// Shortens the name of a pod or container to the value of a label.
#[must_use]
pub fn label_value(name: &str) -> String {
    name[..name.floor_char_boundary(MAX_LABEL_VALUE_BYTES)].to_owned()
}

/// Route settings; `None`: not set, so that settings with lower precedence or the default apply.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct RouteSettings {
    /// Timeout of a whole request: 1 ms to 24 h, or [`RouteSettings::NO_TIMEOUT`].
    pub timeout: Option<Duration>,
    /// Timeout of one attempt: 1 ms to 24 h, or [`RouteSettings::NO_TIMEOUT`].
    pub try_timeout: Option<Duration>,
    /// Maximum number of retries: 0 to [`RouteSettings::MAX_RETRIES`].
    pub retries: Option<u32>,
    /// Response statuses that are retried.
    pub retry_on: Option<RetryOn>,
    /// All requests may be processed twice, whatever their method.
    pub repeatable: Option<bool>,
    /// Retry budget: retries per hundred requests, 0 to 100.
    pub retry_percent: Option<u32>,
    /// Send a duplicate of a slow request to a second endpoint.
    pub hedge: Option<bool>,
    /// Load-balancing policy.
    pub balance: Option<Balance>,
    /// Circuit breaker.
    pub breaker: Option<Breaker>,
    /// Duration of the slow start of a new endpoint; zero: off. Up to 1 h.
    pub slow_start: Option<Duration>,
    /// Priority of requests that do not set one.
    pub priority: Option<Priority>,
}

/// Load-balancing policy.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Balance {
    /// By the load reports of the endpoints.
    Load,
    /// By this node's requests in flight and latency.
    LeastRequest,
    /// In rotation, by weight.
    RoundRobin,
}

/// Circuit breaker settings.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Breaker {
    /// No circuit breaker.
    Off,
    /// With these settings; `None`: the default.
    On {
        /// Consecutive failures that open it: 1 to 1000.
        failures: Option<u32>,
        /// Minimum success rate over ten seconds, in percent: 1 to 100.
        success_percent: Option<u32>,
        /// Time for which the breaker stays open the first time: 1 ms to 1 h.
        open: Option<Duration>,
        /// Maximum open time: 1 ms to 1 h.
        open_max: Option<Duration>,
    },
}

/// Priority of a request under overload: the lowest is shed first.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Priority {
    /// Nobody waits for the response.
    Background,
    /// Can wait.
    Low,
    /// The default.
    #[default]
    Normal,
    /// Must work even under overload.
    High,
}

/// A set of response statuses: HTTP 400 to 599, gRPC 1 to 16.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct RetryOn {
    /// Bit n: status 400 + n.
    http: [u64; 4],
    /// Bit n: status n.
    grpc: u32,
}

/// A route setting out of range.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("{field} is {value}, not {min} to {max}")]
pub struct RouteError {
    /// Field.
    pub field: &'static str,
    /// Value.
    pub value: u32,
    /// Minimum.
    pub min: u32,
    /// Maximum.
    pub max: u32,
}

impl RouteSettings {
    /// Maximum number of retries of a request.
    pub const MAX_RETRIES: u32 = 2;
    /// No timeout. Encoded as the longest one.
    pub const NO_TIMEOUT: Duration = Duration::from_hours(24);

    /// Takes values that are not set from `other`.
    #[must_use]
    pub fn or(&self, other: &Self) -> Self {
        Self {
            timeout: self.timeout.or(other.timeout),
            try_timeout: self.try_timeout.or(other.try_timeout),
            retries: self.retries.or(other.retries),
            retry_on: self.retry_on.or(other.retry_on),
            repeatable: self.repeatable.or(other.repeatable),
            retry_percent: self.retry_percent.or(other.retry_percent),
            hedge: self.hedge.or(other.hedge),
            balance: self.balance.or(other.balance),
            breaker: match (self.breaker, other.breaker) {
                (Some(this), Some(other)) => Some(this.or(other)),
                (this, other) => this.or(other),
            },
            slow_start: self.slow_start.or(other.slow_start),
            priority: self.priority.or(other.priority),
        }
    }

    /// Are all values unset?
    #[must_use]
    pub fn is_empty(&self) -> bool {
        *self == Self::default()
    }
}

impl Breaker {
    /// Takes values that are not set from `other`.
    fn or(self, other: Self) -> Self {
        match (self, other) {
            (
                Self::On { failures, success_percent, open, open_max },
                Self::On {
                    failures: other_failures,
                    success_percent: other_percent,
                    open: other_open,
                    open_max: other_max,
                },
            ) => Self::On {
                failures: failures.or(other_failures),
                success_percent: success_percent.or(other_percent),
                open: open.or(other_open),
                open_max: open_max.or(other_max),
            },
            (this, _) => this,
        }
    }
}

impl Balance {
    /// Name in configurations and tables.
    #[must_use]
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Load => "load",
            Self::LeastRequest => "least-request",
            Self::RoundRobin => "round-robin",
        }
    }
}

impl Priority {
    /// All priorities, lowest first.
    pub const ALL: [Self; 4] = [Self::Background, Self::Low, Self::Normal, Self::High];

    /// Name in configurations, headers and tables.
    #[must_use]
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Background => "background",
            Self::Low => "low",
            Self::Normal => "normal",
            Self::High => "high",
        }
    }

    /// Priority of a name.
    #[must_use]
    pub fn from_name(word: &[u8]) -> Option<Self> {
        Self::ALL.into_iter().find(|priority| priority.as_str().as_bytes() == word)
    }

    /// Number in a `StreamHeader`.
    #[must_use]
    pub const fn number(self) -> u32 {
        let priority = match self {
            Self::Normal => v1::Priority::Normal,
            Self::High => v1::Priority::High,
            Self::Low => v1::Priority::Low,
            Self::Background => v1::Priority::Background,
        };
        priority as u32
    }

    /// Priority of a number in a `StreamHeader`; unknown ones count as normal.
    #[must_use]
    pub fn from_number(number: u32) -> Self {
        Self::ALL.into_iter().find(|priority| priority.number() == number).unwrap_or_default()
    }
}

impl RetryOn {
    /// The empty set.
    pub const NONE: Self = Self { http: [0; 4], grpc: 0 };

    /// A set of these statuses.
    ///
    /// # Errors
    /// If an HTTP status is not 400 to 599, or a gRPC status not 1 to 16.
    pub fn try_new(
        http: impl IntoIterator<Item = u32>,
        grpc: impl IntoIterator<Item = u32>,
    ) -> Result<Self, RouteError> {
        let mut set = Self::NONE;
        for status in http {
            let bit = bounded("retry_on.http", status, 400, 599)? - 400;
            set.http[(bit / 64) as usize] |= 1 << (bit % 64);
        }
        for status in grpc {
            set.grpc |= 1 << bounded("retry_on.grpc", status, 1, 16)?;
        }
        Ok(set)
    }

    /// Is this HTTP status in the set?
    #[must_use]
    pub fn has_http(&self, status: u16) -> bool {
        let bit = status.wrapping_sub(400);
        bit < 200 && self.http[usize::from(bit / 64)] & (1 << (bit % 64)) != 0
    }

    /// Is this gRPC status in the set?
    #[must_use]
    pub const fn has_grpc(&self, status: u16) -> bool {
        status <= 16 && self.grpc & (1 << status) != 0
    }

    /// HTTP statuses in ascending order.
    pub fn http(&self) -> impl Iterator<Item = u16> {
        (400..600).filter(|status| self.has_http(*status))
    }

    /// gRPC statuses in ascending order.
    pub fn grpc(&self) -> impl Iterator<Item = u16> {
        (1..=16).filter(|status| self.has_grpc(*status))
    }
}

const fn bounded(field: &'static str, value: u32, min: u32, max: u32) -> Result<u32, RouteError> {
    if value < min || value > max { Err(RouteError { field, value, min, max }) } else { Ok(value) }
}

fn number(field: &'static str, value: Option<u32>, min: u32, max: u32) -> Result<Option<u32>, RouteError> {
    value.map(|value| bounded(field, value, min, max)).transpose()
}

fn time(field: &'static str, value: Option<u32>, min: u32, max: u32) -> Result<Option<Duration>, RouteError> {
    let millis = number(field, value, min, max)?;
    Ok(millis.map(|millis| Duration::from_millis(millis.into())))
}

/// The time in milliseconds, rounded up so that a short time does not become zero.
fn millis(time: Duration) -> u32 {
    u32::try_from(time.as_nanos().div_ceil(1_000_000)).unwrap_or(u32::MAX)
}

impl From<&RouteSettings> for v1::Route {
    fn from(route: &RouteSettings) -> Self {
        Self {
            timeout_ms: route.timeout.map(millis),
            try_timeout_ms: route.try_timeout.map(millis),
            retries: route.retries,
            retry_on: route.retry_on.map(|set| v1::RetryOn {
                http: set.http().map(u32::from).collect(),
                grpc: set.grpc().map(u32::from).collect(),
            }),
            repeatable: route.repeatable,
            retry_percent: route.retry_percent,
            hedge: route.hedge,
            balance: route.balance.map(|balance| match balance {
                Balance::Load => v1::Balance::Load.into(),
                Balance::LeastRequest => v1::Balance::LeastRequest.into(),
                Balance::RoundRobin => v1::Balance::RoundRobin.into(),
            }),
            breaker: route.breaker.map(|breaker| match breaker {
                Breaker::Off => v1::Breaker { off: true, ..Default::default() },
                Breaker::On { failures, success_percent, open, open_max } => v1::Breaker {
                    off: false,
                    failures,
                    success_percent,
                    open_ms: open.map(millis),
                    open_max_ms: open_max.map(millis),
                },
            }),
            slow_start_ms: route.slow_start.map(millis),
            // A Priority is a small number.
            #[allow(clippy::cast_possible_wrap)]
            priority: route.priority.map(|priority| priority.number() as i32),
        }
    }
}

impl TryFrom<&v1::Route> for RouteSettings {
    type Error = RouteError;

    /// # Errors
    /// If a number is out of range. Values of a later version count as unset.
    fn try_from(route: &v1::Route) -> Result<Self, RouteError> {
        let breaker = |breaker: &v1::Breaker| {
            if breaker.off {
                return Ok(Breaker::Off);
            }
            Ok(Breaker::On {
                failures: number("breaker.failures", breaker.failures, 1, 1_000)?,
                success_percent: number("breaker.success_percent", breaker.success_percent, 1, 100)?,
                open: time("breaker.open_ms", breaker.open_ms, 1, HOUR)?,
                open_max: time("breaker.open_max_ms", breaker.open_max_ms, 1, HOUR)?,
            })
        };
        Ok(Self {
            timeout: time("timeout_ms", route.timeout_ms, 1, DAY)?,
            try_timeout: time("try_timeout_ms", route.try_timeout_ms, 1, DAY)?,
            retries: number("retries", route.retries, 0, Self::MAX_RETRIES)?,
            retry_on: match &route.retry_on {
                Some(set) => Some(RetryOn::try_new(set.http.iter().copied(), set.grpc.iter().copied())?),
                None => None,
            },
            repeatable: route.repeatable,
            retry_percent: number("retry_percent", route.retry_percent, 0, 100)?,
            hedge: route.hedge,
            balance: route.balance.and_then(|_| match route.balance() {
                v1::Balance::Load => Some(Balance::Load),
                v1::Balance::LeastRequest => Some(Balance::LeastRequest),
                v1::Balance::RoundRobin => Some(Balance::RoundRobin),
                v1::Balance::Unspecified => None,
            }),
            breaker: route.breaker.as_ref().map(breaker).transpose()?,
            slow_start: time("slow_start_ms", route.slow_start_ms, 0, HOUR)?,
            priority: route.priority.and_then(|number| {
                let known = v1::Priority::try_from(number).ok()?;
                #[allow(clippy::cast_sign_loss)] // Known priorities are not negative.
                Some(Priority::from_number(known as i32 as u32))
            }),
        })
    }
}

/// Property of a request that identifies its user.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum SplitKey {
    /// Value of this header.
    Header(String),
    /// The cookie with this name, which the application sets.
    Cookie(String),
    /// The client: its IP address, or the calling service and its host.
    Caller,
}

/// Keys in order of precedence: the first one that a request has counts.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SplitBy(Box<[SplitKey]>);

/// The text names no keys.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("'{0}' is no key of a request")]
pub struct SplitByError(String);

impl SplitBy {
    /// The keys.
    #[must_use]
    pub const fn keys(&self) -> &[SplitKey] {
        &self.0
    }
}

impl FromStr for SplitKey {
    type Err = SplitByError;

    fn from_str(text: &str) -> Result<Self, SplitByError> {
        let is_token = |name: &str| {
            let is_valid = |byte| u8::is_ascii_alphanumeric(&byte) || b"!#$%&'*+-.^_`|~".contains(&byte);
            !name.is_empty() && name.bytes().all(is_valid)
        };
        match text.split_once(':') {
            Some(("header", name)) if is_token(name) => Ok(Self::Header(name.to_ascii_lowercase())),
            Some(("cookie", name)) if is_token(name) => Ok(Self::Cookie(name.to_owned())),
            None if text == "caller" => Ok(Self::Caller),
            _ => Err(SplitByError(text.to_owned())),
        }
    }
}

impl FromStr for SplitBy {
    type Err = SplitByError;

    fn from_str(text: &str) -> Result<Self, SplitByError> {
        text.split(',').map(|key| key.trim().parse()).collect::<Result<_, _>>().map(Self)
    }
}

impl fmt::Display for SplitBy {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (index, key) in self.0.iter().enumerate() {
            f.write_str(if index == 0 { "" } else { ", " })?;
            match key {
                SplitKey::Header(name) => write!(f, "header:{name}")?,
                SplitKey::Cookie(name) => write!(f, "cookie:{name}")?,
                SplitKey::Caller => f.write_str("caller")?,
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn keys_are_headers_cookies_and_the_caller() {
        let parsed: SplitBy = "header:X-User-Id,cookie:io , caller".parse().unwrap();
        assert_eq!(parsed.to_string(), "header:x-user-id, cookie:io, caller");
        for invalid in ["", "io", "cookie:", "cookie:a b", "header:x,", "Caller", "query:id"] {
            assert!(invalid.parse::<SplitBy>().is_err(), "{invalid}");
        }
    }

    fn some_time(least: u64) -> impl Strategy<Value = Option<Duration>> {
        prop::option::of((least..3_600_000).prop_map(Duration::from_millis))
    }

    fn some_breaker() -> impl Strategy<Value = Breaker> {
        let on = (prop::option::of(1u32..=1_000), prop::option::of(1u32..=100), some_time(1), some_time(1));
        let on = on.prop_map(|(failures, success_percent, open, open_max)| Breaker::On {
            failures,
            success_percent,
            open,
            open_max,
        });
        prop_oneof![Just(Breaker::Off), on]
    }

    fn some_route() -> impl Strategy<Value = RouteSettings> {
        let retry_on = (prop::collection::vec(400u32..600, 0..5), prop::collection::vec(1u32..17, 0..5))
            .prop_map(|(http, grpc)| RetryOn::try_new(http, grpc).unwrap());
        let balance = prop_oneof![Just(Balance::Load), Just(Balance::LeastRequest), Just(Balance::RoundRobin)];
        (
            (some_time(1), some_time(1), prop::option::of(0u32..=2), prop::option::of(retry_on), any::<Option<bool>>()),
            (prop::option::of(0u32..=100), any::<Option<bool>>(), prop::option::of(balance)),
            (
                prop::option::of(some_breaker()),
                some_time(0),
                prop::option::of(prop::sample::select(&Priority::ALL[..])),
            ),
        )
            .prop_map(|(times, choice, rest)| RouteSettings {
                timeout: times.0,
                try_timeout: times.1,
                retries: times.2,
                retry_on: times.3,
                repeatable: times.4,
                retry_percent: choice.0,
                hedge: choice.1,
                balance: choice.2,
                breaker: rest.0,
                slow_start: rest.1,
                priority: rest.2,
            })
    }

    #[test]
    fn value_out_of_range_is_named() {
        let bad = |route: v1::Route| RouteSettings::try_from(&route).unwrap_err().to_string();
        assert_eq!(bad(v1::Route { timeout_ms: Some(0), ..Default::default() }), "timeout_ms is 0, not 1 to 86400000");
        assert_eq!(bad(v1::Route { retries: Some(3), ..Default::default() }), "retries is 3, not 0 to 2");
        let retry_on = v1::RetryOn { http: vec![200], grpc: vec![] };
        assert_eq!(
            bad(v1::Route { retry_on: Some(retry_on), ..Default::default() }),
            "retry_on.http is 200, not 400 to 599"
        );
        let breaker = v1::Breaker { success_percent: Some(101), ..Default::default() };
        assert_eq!(
            bad(v1::Route { breaker: Some(breaker), ..Default::default() }),
            "breaker.success_percent is 101, not 1 to 100"
        );
    }

    #[test]
    fn unknown_value_counts_as_unset() {
        let newer = v1::Route { balance: Some(77), priority: Some(77), ..Default::default() };
        assert!(RouteSettings::try_from(&newer).unwrap().is_empty());
        assert_eq!(Priority::from_number(77), Priority::Normal);
    }

    #[test]
    fn unset_values_come_from_the_second_route() {
        let on = |failures, success_percent| Breaker::On { failures, success_percent, open: None, open_max: None };
        let caller = RouteSettings { retries: Some(0), breaker: Some(on(Some(3), None)), ..RouteSettings::default() };
        let owner = RouteSettings {
            retries: Some(2),
            hedge: Some(true),
            breaker: Some(on(None, Some(50))),
            ..RouteSettings::default()
        };
        let both = caller.or(&owner);
        assert_eq!((both.retries, both.hedge, both.breaker), (Some(0), Some(true), Some(on(Some(3), Some(50)))));
        let off = RouteSettings { breaker: Some(Breaker::Off), ..RouteSettings::default() };
        assert_eq!(off.or(&owner).breaker, Some(Breaker::Off));
        assert_eq!(caller.or(&off).breaker, Some(on(Some(3), None)), "who says how it trips wants it");
    }

    #[test]
    fn priorities_have_unique_names_and_numbers() {
        for priority in Priority::ALL {
            assert_eq!(Priority::from_name(priority.as_str().as_bytes()), Some(priority));
            assert_eq!(Priority::from_number(priority.number()), priority);
        }
        assert_eq!((Priority::Normal.number(), Priority::from_name(b"urgent")), (0, None));
        assert!(Priority::ALL.is_sorted());
    }

    proptest! {
        #[test]
        fn route_round_trips(route in some_route()) {
            prop_assert_eq!(RouteSettings::try_from(&v1::Route::from(&route)), Ok(route));
        }

        #[test]
        fn set_contains_exactly_its_statuses(http in prop::collection::btree_set(400u32..600, 0..9), status in 0u16..700) {
            let set = RetryOn::try_new(http.iter().copied(), [14]).unwrap();
            prop_assert_eq!(set.has_http(status), http.contains(&status.into()));
            prop_assert_eq!(set.has_grpc(status), status == 14);
        }
    }
}
