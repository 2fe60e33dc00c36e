//! `[service.route]`, `[egress.route]` and `[[route]]`: timeouts, retries and load balancing of requests to a service.

use std::collections::BTreeMap;
use std::fmt::Display;
use std::time::Duration;

use starling_proto::{Balance, Breaker, Priority, RetryOn, Route, ServiceName};
use starling_routing::{CircuitBreakerPolicy, MAX_ATTEMPTS, RoutePolicy};

use super::keys::keys;
use super::raw::{Raw, Value};
use super::read::{self, Read, invalid};
use super::schema::Row;
use super::section::Keys;
use super::suggest::{self, format_duration};
use super::types::{self, Field, Type};

// The defaults are those of `starling_routing`: a route that is not set travels as such.
keys! {
    Route {
        /// Maximum time from the request to the headers of its response. `"off"`: unlimited.
        timeout: Option<Duration> = types::timeout().optional("`defaults.timeout` of the calling node");
        /// A safe request without a response after this time is sent to another endpoint as well. `"off"`: never.
        try_timeout: Option<Duration> = types::timeout().optional("`defaults.try_timeout` of the calling node");
        /// Maximum number of retries of a failed request. See [Retries](#retries).
        retries: Option<u32> = types::integer(0..=Route::MAX_RETRIES as usize).optional(code(MAX_ATTEMPTS - 1));
        /// Responses that are retried, besides failures of the mesh. HTTP codes from 400 to 599; `[]`: none.
        retry_on: Option<RetryOn> = Type::new("list of HTTP status codes and gRPC codes", read_retry_on)
            .optional(code(status_codes(&starling_routing::retry_on())));
        /// Allow every request to be processed twice, whatever its method.
        repeatable: Option<bool> = types::boolean().optional(code(false));
        /// Maximum retries per 100 requests over 10 seconds. `0`: no retries.
        retry_percent: Option<u32> = Type::new("0 to 100", percent)
            .optional(code(RoutePolicy::default().retry_percent)).key("retry_budget");
        /// Send a duplicate of a slow request to a second endpoint and use the first response. See [Hedged requests](#hedged-requests).
        hedge: Option<bool> = types::boolean().optional(code(RoutePolicy::default().hedge));
        /// Load balancing by the load that endpoints report with each response, or by the requests and latencies that the calling node
        /// measures itself. TCP connections always use `least-request`.
        balance: Option<Balance> = types::choice(
            &[("load", Balance::Load), ("least-request", Balance::LeastRequest)],
            "is no way to balance",
            "write \"load\" or \"least-request\"",
        ).optional(code("\"load\""));
        /// Time in which a new endpoint reaches its full share of the requests.
        slow_start: Option<Duration> = Type::new("duration up to `1h`, or `\"off\"`", read_slow_start)
            .optional(code(format_duration(RoutePolicy::default().slow_start)));
        /// Priority of requests without a `starling-priority` header. Load shedding rejects low priorities first.
        priority: Option<Priority> = types::choice(
            &[
                ("high", Priority::High),
                ("normal", Priority::Normal),
                ("low", Priority::Low),
                ("background", Priority::Background),
            ],
            "is no priority",
            "write \"high\", \"normal\", \"low\" or \"background\"",
        ).optional(code("\"normal\""));
        /// Circuit breaker of each endpoint. `"off"`: never leave an endpoint out because of failures.
        breaker: Option<Breaker> = breaker_or_off();
    }
}

keys! {
    /// `[service.route.breaker]`
    #[derive(Debug, Clone, PartialEq)]
    struct BreakerKeys {
        /// Consecutive failures that open the circuit breaker.
        failures: Option<u32> = types::integer(1..=1_000).optional(code(CircuitBreakerPolicy::default().failures));
        /// The circuit breaker opens if fewer than this percentage of the requests of the last 10 seconds succeed. At least 5 requests are needed.
        success: Option<u32> = types::integer(1..=100).optional(code(CircuitBreakerPolicy::default().success_percent));
        /// Time that the circuit breaker stays open the first time. It doubles each further time.
        open: Option<Duration> = up_to_an_hour().optional(code(format_duration(CircuitBreakerPolicy::default().open_min)));
        /// Maximum time that the circuit breaker stays open.
        open_max: Option<Duration> = up_to_an_hour().optional(code(format_duration(CircuitBreakerPolicy::default().open_max)));
    }
}

fn breaker_or_off() -> Field<'static, Option<Breaker>> {
    let kind = "`\"off\"` or table";
    let off = Type::new(kind, breaker_off);
    let field = Field::new(kind, "on", move |section, key| {
        if section.is_word(key) {
            return Some(off.read(section, key, None));
        }
        Some(section.table(key).map(|BreakerKeys { failures, success, open, open_max }| Breaker::On {
            failures,
            success_percent: success,
            open,
            open_max,
        }))
    });
    field.with(BreakerKeys::rows(), false)
}

fn breaker_off(raw: &Raw) -> Read<Breaker> {
    const HINT: &str = "write \"off\", or breaker = { failures = 5, success = 80, open = \"1s\", open_max = \"60s\" }";
    read::or_off(raw, Breaker::Off, "is no breaker", |raw| match &raw.value {
        Value::Text(text) if suggest::boolean(text).is_none() => Err(invalid(format!("'{text}' is no breaker"), HINT)),
        _ => Err(invalid("is no breaker", "leave the key out: it is on by default")),
    })
}

keys! {
    /// `[[route]]`, without the keys of [`Route`].
    #[derive(Debug, Clone, PartialEq)]
    struct RouteService {
        /// Service that the settings apply to. One `[[route]]` for each service.
        service: ServiceName = types::service().required("write whose requests are meant, such as service = \"orders\"");
    }
}

/// `[[route]]`: settings of this node for the requests that it sends, by service.
pub(crate) fn routes() -> Field<'static, BTreeMap<ServiceName, Route>> {
    fn of_the_service(row: Row) -> Row {
        let default = if row.default == "required" { row.default } else { "that of the service".to_owned() };
        Row { default, keys: row.keys.into_iter().map(of_the_service).collect(), ..row }
    }
    let rows = <(RouteService, Route)>::rows().into_iter().map(of_the_service).collect();
    let field = Field::new("list of tables", "none", move |section, key| {
        let mut routes = BTreeMap::new();
        let read: Vec<(RouteService, Route)> = section.tables(key);
        let keys = |index: usize| section.diagnostics.key(&format!("route[{index}].service"));
        for (index, (RouteService { service }, route)) in read.iter().enumerate() {
            if let Some(first) = read[..index].iter().position(|(other, _)| other.service == *service).map(keys) {
                let cause = format!("'{service}' has a route already, {} ({})", first.path, first.location);
                let hint = "write all that holds for a service in one [[route]]";
                section.diagnostics.report(keys(index).problem(cause, hint));
            }
            routes.insert(service.clone(), route.clone());
        }
        Some(routes)
    });
    field.with(rows, true)
}

/// A default in the reference.
fn code(value: impl Display) -> String {
    format!("`{value}`")
}

/// Status codes as `retry_on` has them.
#[must_use]
pub fn status_codes(set: &RetryOn) -> String {
    let http = set.http().map(|status| status.to_string());
    let grpc = set.grpc().map(|status| format!("{:?}", GRPC[usize::from(status) - 1]));
    format!("[{}]", http.chain(grpc).collect::<Vec<_>>().join(", "))
}

fn up_to_an_hour() -> Type<Duration> {
    Type::new("duration up to `1h`", hour)
}

fn percent(raw: &Raw) -> Read<u32> {
    if let Value::Float(share) = raw.value
        && share > 0.0
        && share <= 1.0
    {
        let meant = (share * 100.0).round();
        return Err(invalid(
            format!("{share:?} is not a whole number"),
            format!("it is in percent: did you mean {meant}?"),
        ));
    }
    read::integer(raw, &(0..=100)).map(|percent| u32::try_from(percent).unwrap_or(u32::MAX))
}

fn hour(raw: &Raw) -> Read<Duration> {
    let duration = read::duration(raw)?;
    if duration > Duration::from_hours(1) {
        return Err(invalid(format!("{duration:?} is out of range"), "write a duration from \"1ms\" to \"1h\""));
    }
    Ok(duration)
}

fn read_slow_start(raw: &Raw) -> Read<Duration> {
    read::or_off(raw, Duration::ZERO, "is not a duration", |raw| match raw.value {
        Value::Integer(0) => Err(invalid("is not a duration", "did you mean \"off\"?")),
        _ => hour(raw),
    })
}

/// Numbers are HTTP status codes, words are gRPC codes.
fn read_retry_on(raw: &Raw) -> Read<RetryOn> {
    const HINT: &str = "write statuses of HTTP from 400 to 599 and words of gRPC, such as [503, \"unavailable\"]";
    let Value::List(list) = &raw.value else {
        return Err(invalid(format!("expected a list, found {}", raw.value.kind()), HINT));
    };
    let (mut http, mut grpc) = (Vec::new(), Vec::new());
    for one in list {
        match &one.value {
            Value::Integer(status) => {
                http.push(u32::try_from(*status).map_err(|_| invalid(format!("{status} is no status"), HINT))?);
            }
            Value::Text(word) => {
                let status = GRPC.iter().position(|known| known == word);
                let unknown = || read::no_choice("is no status of gRPC", &word.replace('_', "-"), &GRPC, HINT);
                let status = status.ok_or_else(unknown)?;
                grpc.push(u32::try_from(status + 1).unwrap_or_default());
            }
            other => return Err(invalid(format!("expected a status, found {}", other.kind()), HINT)),
        }
    }
    RetryOn::try_new(http, grpc).map_err(|error| invalid(error.to_string(), HINT))
}

/// The gRPC codes from 1 on.
const GRPC: [&str; 16] = [
    "cancelled",
    "unknown",
    "invalid-argument",
    "deadline-exceeded",
    "not-found",
    "already-exists",
    "permission-denied",
    "resource-exhausted",
    "failed-precondition",
    "aborted",
    "out-of-range",
    "unimplemented",
    "internal",
    "unavailable",
    "data-loss",
    "unauthenticated",
];
