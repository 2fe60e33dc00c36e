//! `[service.route]`, `[egress.route]` and `[[route]]`: timeouts, retries and load balancing of requests to a service.

use std::collections::BTreeMap;
use std::fmt::Display;
use std::time::Duration;

use starling_balancing::{CircuitBreakerPolicy, MAX_ATTEMPTS, RoutePolicy};
use starling_proto::{Balance, Breaker, Priority, RetryOn, RouteSettings, ServiceName, duration};

use super::raw::{Raw, Value};
use super::read::{Read, invalid};
use super::schema::{Field, Keys, Row, Type, keys};
use super::{read, schema, suggest};

/// Names of the gRPC status codes, starting at code 1.
const GRPC_CODES: [&str; 16] = [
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

// Unset keys stay `None`, also in gossip. `starling_balancing` applies the defaults.
keys! {
    RouteSettings {
        /// Maximum time from the request to the headers of its response. `"off"`: unlimited.
        timeout: Option<Duration> = schema::timeout().optional("`defaults.timeout` of the calling node");
        /// A safe request without a response after this time is sent to another endpoint as well. `"off"`: not even if its host falls silent.
        try_timeout: Option<Duration> = schema::timeout().optional("`defaults.try_timeout` of the calling node");
        /// Maximum number of retries of a failed request. See [Retries](#retries).
        retries: Option<u32> = schema::integer(0..=RouteSettings::MAX_RETRIES as usize).optional(code(MAX_ATTEMPTS - 1));
        /// Responses that are retried, besides failures of the mesh. HTTP codes from 400 to 599; `[]`: none.
        retry_on: Option<RetryOn> = Type::new("list of HTTP status codes and gRPC codes", read_retry_on)
            .optional(code(status_codes(&starling_balancing::retry_on())));
        /// Allow every request to be processed twice, whatever its method.
        repeatable: Option<bool> = schema::boolean().optional(code(false));
        /// Maximum retries per 100 requests over 10 seconds. `0`: no retries.
        retry_percent: Option<u32> = Type::new("0 to 100", percent)
            .optional(code(RoutePolicy::default().retry_percent)).key("retry_budget");
        /// Send a duplicate of a slow request to a second endpoint and use the first response. See [Hedged requests](#hedged-requests).
        hedge: Option<bool> = schema::boolean().optional(code(RoutePolicy::default().hedge));
        /// Load balancing by the requests in flight of all callers, by the requests and peak latencies of the calling node, or in
        /// rotation. See [Load balancing](../internals/load-balancing.md).
        balance: Option<Balance> = schema::choice(
            &[("load", Balance::Load), ("least-request", Balance::LeastRequest), ("round-robin", Balance::RoundRobin)],
            "is not a load balancing method",
            "write \"load\", \"least-request\" or \"round-robin\"",
        ).optional(code("\"load\""));
        /// Time in which a new endpoint reaches its full share of the requests.
        slow_start: Option<Duration> = Type::new("duration up to `1h`, or `\"off\"`", read_slow_start)
            .optional(code(duration::format(RoutePolicy::default().slow_start)));
        /// Priority of requests without a `starling-priority` header. Load shedding rejects low priorities first.
        priority: Option<Priority> = schema::choice(
            &[
                ("high", Priority::High),
                ("normal", Priority::Normal),
                ("low", Priority::Low),
                ("background", Priority::Background),
            ],
            "is not a priority",
            "write \"high\", \"normal\", \"low\" or \"background\"",
        ).optional(code("\"normal\""));
        /// Circuit breaker of each endpoint. `"off"`: never eject an endpoint because of failures.
        breaker: Option<Breaker> = breaker_or_off();
    }
}

keys! {
    /// `[service.route.breaker]`
    #[derive(Debug, Clone, PartialEq)]
    struct BreakerKeys {
        /// Consecutive failures that open the circuit breaker.
        failures: Option<u32> = schema::integer(1..=1_000).optional(code(CircuitBreakerPolicy::default().failures));
        /// The circuit breaker opens if fewer than this percentage of the requests of the last 10 seconds succeed. At least 5 requests are needed.
        success: Option<u32> = schema::integer(1..=100).optional(code(CircuitBreakerPolicy::default().success_percent));
        /// Time that the circuit breaker stays open the first time. It doubles each further time.
        open: Option<Duration> = up_to_an_hour().optional(code(duration::format(CircuitBreakerPolicy::default().open_min)));
        /// Maximum time that the circuit breaker stays open.
        open_max: Option<Duration> = up_to_an_hour().optional(code(duration::format(CircuitBreakerPolicy::default().open_max)));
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
    field.with_keys(BreakerKeys::rows(), false)
}

fn breaker_off(raw: &Raw) -> Read<Breaker> {
    const HINT: &str = "write \"off\", or breaker = { failures = 5, success = 80, open = \"1s\", open_max = \"60s\" }";
    read::or_off(raw, Breaker::Off, "is not a circuit breaker setting", |raw| match &raw.value {
        Value::Text(text) if suggest::boolean(text).is_none() => {
            Err(invalid(format!("'{text}' is not a circuit breaker setting"), HINT))
        }
        _ => Err(invalid("is not a circuit breaker setting", "remove the key: the circuit breaker is on by default")),
    })
}

keys! {
    /// `[[route]]`, without the keys of [`RouteSettings`].
    #[derive(Debug, Clone, PartialEq)]
    struct RouteService {
        /// Service that the settings apply to. One `[[route]]` for each service.
        service: ServiceName = schema::service().required("write the destination service, such as service = \"orders\"");
    }
}

/// `[[route]]`: settings of this node for the requests that it sends, by service.
pub(crate) fn routes() -> Field<'static, BTreeMap<ServiceName, RouteSettings>> {
    fn with_service_default(row: Row) -> Row {
        let default = if row.default == "required" { row.default } else { "that of the service".to_owned() };
        Row { default, keys: row.keys.into_iter().map(with_service_default).collect(), ..row }
    }

    let rows = <(RouteService, RouteSettings)>::rows().into_iter().map(with_service_default).collect();
    let field = Field::new("list of tables", "none", move |section, key| {
        let mut routes = BTreeMap::new();
        let read: Vec<(RouteService, RouteSettings)> = section.tables(key);
        let keys = |index: usize| section.diagnostics.key(&format!("route[{index}].service"));
        for (index, (RouteService { service }, route)) in read.iter().enumerate() {
            if let Some(first) = read[..index].iter().position(|(other, _)| other.service == *service).map(keys) {
                let cause = format!("'{service}' already has a route, {} ({})", first.path, first.location);
                let hint = "write all settings of a service in one [[route]]";
                section.diagnostics.report(keys(index).problem(cause, hint));
            }
            routes.insert(service.clone(), route.clone());
        }
        Some(routes)
    });
    field.with_keys(rows, true)
}

/// Formats a default as Markdown code.
fn code(value: impl Display) -> String {
    format!("`{value}`")
}

/// Status codes in the syntax of `retry_on`.
#[must_use]
pub fn status_codes(set: &RetryOn) -> String {
    let http = set.http().map(|status| status.to_string());
    let grpc = set.grpc().map(|status| format!("{:?}", GRPC_CODES[usize::from(status) - 1]));
    format!("[{}]", http.chain(grpc).collect::<Vec<_>>().join(", "))
}

fn up_to_an_hour() -> Type<Duration> {
    Type::new("duration up to `1h`", read_up_to_an_hour)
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

fn read_up_to_an_hour(raw: &Raw) -> Read<Duration> {
    let duration = read::duration(raw)?;
    if duration > Duration::from_hours(1) {
        return Err(invalid(format!("{duration:?} is out of range"), "write a duration from \"1ms\" to \"1h\""));
    }
    Ok(duration)
}

fn read_slow_start(raw: &Raw) -> Read<Duration> {
    read::or_off(raw, Duration::ZERO, "is not a duration", |raw| match raw.value {
        Value::Integer(0) => Err(invalid("is not a duration", "did you mean \"off\"?")),
        _ => read_up_to_an_hour(raw),
    })
}

/// Numbers are HTTP status codes, words are gRPC codes.
fn read_retry_on(raw: &Raw) -> Read<RetryOn> {
    const HINT: &str =
        "write HTTP status codes from 400 to 599 and names of gRPC codes, such as [503, \"unavailable\"]";
    let Value::List(list) = &raw.value else {
        return Err(invalid(format!("expected a list, found {}", raw.value.kind()), HINT));
    };

    let mut http = Vec::new();
    let mut grpc = Vec::new();
    for element in list {
        match &element.value {
            Value::Integer(status) => {
                http.push(u32::try_from(*status).map_err(|_| invalid(format!("{status} is not a status code"), HINT))?);
            }
            Value::Text(word) => {
                let status = GRPC_CODES.iter().position(|known| known == word);
                let unknown = || read::unknown_word("is not a gRPC code", &word.replace('_', "-"), &GRPC_CODES, HINT);
                let status = status.ok_or_else(unknown)?;
                grpc.push(u32::try_from(status + 1).unwrap_or_default());
            }
            other => return Err(invalid(format!("expected a status, found {}", other.kind()), HINT)),
        }
    }
    RetryOn::try_new(http, grpc).map_err(|error| invalid(error.to_string(), HINT))
}

#[cfg(test)]
mod tests {
    use crate::tests::Files;

    /// Lines of a `[[service]]`, each with its error message.
    const INVALID: &[(&str, &str)] = &[
        ("weight = 0", "service[0].weight: 0 is out of range\n  hint: write a number from 1 to 10000"),
        ("tier = 256", "service[0].tier: 256 is out of range\n  hint: write a number from 0 to 255"),
        (
            "limit = 'some'",
            "service[0].limit: is not a limit\n  hint: write \"off\", \"adaptive\", a queue time from \"1ms\" to \"1h\", or the maximum number of concurrent requests",
        ),
        (
            "health = '/healthz'",
            "service[0].health: expected a table, found text\n  hint: write [service.health], or health = { http = … }",
        ),
        (
            "health = { interval = '1s' }",
            "service[0].health.http: is missing, and so are grpc and tcp\n  hint: write health = { http = \"/healthz\" }, { grpc = \
         \"\" } or { tcp = true }",
        ),
        (
            "health = { http = '/', tcp = true }",
            "service[0].health.http: cannot be combined with another kind of check\n  hint: write health = { http = \"/healthz\" }, { grpc = \
         \"\" } or { tcp = true }",
        ),
        (
            "health = { http = 'healthz' }",
            "service[0].health.http: 'healthz' is not a path\n  hint: write a path such as \"/healthz\"",
        ),
        ("route = { timeuot = '1s' }", "service[0].route.timeuot: unknown key\n  hint: did you mean 'timeout'?"),
        ("route = { retries = 3 }", "service[0].route.retries: 3 is out of range\n  hint: write a number from 0 to 2"),
        (
            "route = { retry_on = [200] }",
            "service[0].route.retry_on: retry_on.http is 200, not 400 to 599\n  hint: write HTTP status codes from 400 to 599 and names of gRPC codes, such as [503, \"unavailable\"]",
        ),
        (
            "route = { retry_on = ['gone'] }",
            "service[0].route.retry_on: 'gone' is not a gRPC code\n  hint: write HTTP status codes from 400 to 599 and names of gRPC codes, \
         such as [503, \"unavailable\"]",
        ),
        (
            "route = { balance = 'random' }",
            "service[0].route.balance: 'random' is not a load balancing method\n  hint: write \"load\", \"least-request\" or \"round-robin\"",
        ),
        (
            "route = { breaker = 'on' }",
            "service[0].route.breaker: is not a circuit breaker setting\n  hint: remove the key: the circuit breaker is on by default",
        ),
        (
            "route = { breaker = 'closed' }",
            "service[0].route.breaker: 'closed' is not a circuit breaker setting\n  hint: write \"off\", or breaker = { failures = 5, success = 80, open = \
         \"1s\", open_max = \"60s\" }",
        ),
        (
            "route = { retry_budget = 0.2 }",
            "service[0].route.retry_budget: 0.2 is not a whole number\n  hint: it is in percent: did you mean 20?",
        ),
        ("route = { slow_start = 0 }", "service[0].route.slow_start: is not a duration\n  hint: did you mean \"off\"?"),
        ("limit = '100'", "service[0].limit: is not a limit\n  hint: did you mean 100, without quotes?"),
        (
            "route = { breaker = { open = '2h' } }",
            "service[0].route.breaker.open: 7200s is out of range\n  hint: write a duration from \"1ms\" to \"1h\"",
        ),
        (
            "route = { priority = 'urgent' }",
            "service[0].route.priority: 'urgent' is not a priority\n  hint: write \"high\", \"normal\", \"low\" or \"background\"",
        ),
    ];

    #[test]
    fn invalid_route_is_reported_with_location_and_hint() {
        for (line, expected) in INVALID {
            let file = format!("[[service]]\nname = 'a'\naddress = '127.0.0.1:1'\n{line}");
            let error = Files::new(&file).load().unwrap_err().to_string();
            assert!(error.ends_with(&format!("starling.toml:4: {expected}")), "{line}\n{error}");
        }
        let twice = "[[route]]\nservice = 'a'\n[[route]]\nservice = 'a'";
        let error = Files::new(twice).load().unwrap_err().to_string();
        assert!(error.contains("route[1].service: 'a' already has a route, route[0].service"), "{error}");
    }
}
