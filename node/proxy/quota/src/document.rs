//! The document `Quota`: its format, its validation, and the time windows of its amounts.

use std::fmt;
use std::sync::Arc;
use std::time::{Duration, Instant};

use jiff::Timestamp;
use jiff::tz::TimeZone;
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value, json};
use siphasher::sip::SipHasher13;
use starling_documents::{Document, DocumentName, Problem, read_spec, shown};
use starling_policy::{Effect, RequestSelector, read_selector};
use starling_proto::ServiceName;

use crate::key::{self, Attribute};

/// Kind of the document.
pub const QUOTA_KIND: &str = "Quota";
/// Maximum number of limits in a document. Each request is checked against all of them.
const MAX_LIMITS: usize = 32;
const MAX_ATTRIBUTES: usize = 8;
/// Maximum of `requests`. Counts stay exact as floating-point numbers.
const MAX_REQUESTS: u64 = 1_000_000_000_000;
/// Maximum length of the name of a limit, in characters.
const MAX_NAME: usize = 120;

/// The body of a signed `Quota`.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct QuotaBody {
    /// Version of the format.
    pub api_version: String,
    /// Random key of the hash that turns values into keys. All versions of a document have the same.
    pub secret: [u8; 16],
    /// As the administrator wrote it.
    pub spec: Value,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
struct Spec {
    service: String,
    limits: Vec<LimitSpec>,
    #[serde(default)]
    mode: Mode,
    #[serde(default)]
    partition: Partition,
    #[serde(default)]
    trusted_hops: u8,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct LimitSpec {
    name: Option<String>,
    requests: Value,
    per: Per,
    #[serde(default, deserialize_with = "present")]
    by: Option<Value>,
    #[serde(default, deserialize_with = "present")]
    from: Option<Value>,
    #[serde(default, deserialize_with = "present")]
    to: Option<Value>,
}

/// A key without a value mostly comes from a template whose variable is empty. It must not mean that the key is absent.
fn present<'d, D: serde::Deserializer<'d>>(deserializer: D) -> Result<Option<Value>, D::Error> {
    Value::deserialize(deserializer).map(Some)
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Deserialize)]
enum Mode {
    #[default]
    Enforce,
    Audit,
}

/// The division of a limit between nodes that do not reach each other.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Deserialize)]
pub(crate) enum Partition {
    #[default]
    Majority,
    Share,
    Full,
}

impl Partition {
    /// The part of the limit for a side with `reachable` of `all` nodes.
    pub(crate) fn part(self, reachable: usize, all: usize) -> f64 {
        match self {
            Self::Full => 1.0,
            Self::Majority if 2 * reachable > all => 1.0,
            Self::Majority | Self::Share => reachable as f64 / all as f64,
        }
    }
}

/// A valid document.
#[derive(Debug, Clone)]
pub struct Quota {
    /// The limited service.
    pub service: ServiceName,
    /// In the order of the document.
    pub limits: Vec<Arc<Limit>>,
    /// Valid values that probably mean something else.
    pub warnings: Vec<Problem>,
}

/// A limit of a [`Quota`].
#[derive(Debug)]
pub struct Limit {
    /// Identifies its counters. The number of requests, the mode and the position in the document are no part of it.
    pub id: u64,
    /// Namespace and name of the document.
    pub quota: String,
    /// Such as `200 per second by caller`, unless the document names it.
    pub name: String,
    /// Number of requests in each period.
    pub requests: u64,
    /// The period.
    pub per: Per,
    /// Sorted. Empty: all requests count together.
    pub by: Vec<Attribute>,
    /// The requests that it applies to; `None`: all.
    pub selector: Option<RequestSelector>,
    /// Audit mode: the limit refuses nothing, and counts what it would refuse.
    pub is_audited: bool,
    pub(crate) partition: Partition,
    pub(crate) trusted_hops: u8,
    hasher: SipHasher13,
}

impl Quota {
    /// Reads a signed document; `None` in a deletion.
    pub fn of_document(document: &Document) -> Option<Result<Self, Problem>> {
        let body =
            serde_json::from_slice(document.body()?).map_err(|error| Problem::new("spec", error.to_string(), ""));
        Some(body.and_then(|body| Self::read(document.name(), &body).map_err(|mut all| all.swap_remove(0))))
    }

    /// Validates a body. The error has at least one problem.
    pub fn read(name: &DocumentName, body: &QuotaBody) -> Result<Self, Vec<Problem>> {
        let spec: Spec = read_spec(&body.spec)?;
        let service = read_service(&name.namespace, &spec.service).map_err(|problem| vec![problem])?;
        if !(1..=MAX_LIMITS).contains(&spec.limits.len()) {
            let cause = format!("it has {} entries, not 1 to {MAX_LIMITS}", spec.limits.len());
            return Err(vec![Problem::new("spec.limits", cause, "write limits: [{ requests: 100, per: second }]")]);
        }
        let (mut limits, mut errors, mut warnings) = (Vec::<Arc<Limit>>::new(), Vec::new(), Vec::new());
        for (index, written) in spec.limits.iter().enumerate() {
            let mut reader = LimitReader { index, errors: &mut errors, warnings: &mut warnings };
            let (requests, by) = (reader.requests(&written.requests), reader.attributes(written.by.as_ref()));
            let limit = Limit {
                selector: reader.selector(&name.namespace, written),
                name: written.name.clone().unwrap_or_else(|| describe(written, requests, &by)),
                id: identify(body, &service, written, &by),
                quota: format!("{}/{}", name.namespace, name.name),
                requests,
                per: written.per,
                by,
                is_audited: spec.mode == Mode::Audit,
                partition: spec.partition,
                trusted_hops: spec.trusted_hops,
                hasher: SipHasher13::new_with_key(&body.secret),
            };
            reader.check_unique(&limit, written, &limits);
            limits.push(Arc::new(limit));
        }
        if errors.is_empty() { Ok(Self { service, limits, warnings }) } else { Err(errors) }
    }
}

impl Limit {
    /// Is it no rate?
    pub fn is_amount(&self) -> bool {
        self.per != Per::Second
    }

    /// Does it count by the caller alone?
    pub(crate) fn is_by_caller(&self) -> bool {
        matches!(self.by[..], [Attribute::Caller])
    }

    /// Does it count by something that only gateways send?
    pub fn is_for_gateways(&self) -> bool {
        self.by.iter().any(|attribute| matches!(attribute, Attribute::Descriptor(_)))
    }

    /// The name of a value in `starling usage`; `None` unless the limit counts by one attribute that is not the caller.
    pub fn key_name(&self, value: &str) -> Option<String> {
        let is_single = matches!(&self.by[..], [one] if *one != Attribute::Caller);
        is_single.then(|| key::name(self.key(|_| value.as_bytes()), ""))
    }

    /// The key of a request, from its value for each attribute. A missing value is empty.
    pub(crate) fn key<'v>(&'v self, mut value: impl FnMut(&'v Attribute) -> &'v [u8]) -> u64 {
        if self.by.is_empty() {
            return key::ALL;
        }
        key::of_values(self.hasher, self.by.iter().map(|attribute| (attribute, value(attribute))))
    }
}

fn read_service(namespace: &str, name: &str) -> Result<ServiceName, Problem> {
    ServiceName::try_new(namespace, name).map_err(|error| match name.parse::<ServiceName>() {
        Ok(meant) if name.contains(['.', '/']) => {
            let hint = format!("write service: {}, and namespace: {} in metadata", meant.name(), meant.namespace());
            Problem::new("spec.service", "a quota limits a service of its own namespace", hint)
        }
        _ => Problem::new("spec.service", error.to_string(), "name one service"),
    })
}

/// A hash of what a limit counts. It must be the same in all versions of the program.
fn identify(body: &QuotaBody, service: &ServiceName, limit: &LimitSpec, by: &[Attribute]) -> u64 {
    let by: Vec<_> = by.iter().map(ToString::to_string).collect();
    let counted =
        json!([service.path(), limit.per, by, limit.from.as_ref().map(sorted), limit.to.as_ref().map(sorted)]);
    SipHasher13::new_with_key(&body.secret).hash(counted.to_string().as_bytes())
}

/// A text that does not depend on the order of lists and keys.
fn sorted(value: &Value) -> String {
    let mut parts: Vec<String> = match value {
        Value::Array(entries) => entries.iter().map(sorted).collect(),
        Value::Object(fields) => fields.iter().map(|(key, value)| format!("{key}:{}", sorted(value))).collect(),
        _ => return value.to_string(),
    };
    parts.sort();
    format!("[{}]", parts.join(","))
}

fn describe(limit: &LimitSpec, requests: u64, by: &[Attribute]) -> String {
    fn values(value: &Value) -> Vec<String> {
        match value {
            Value::Array(entries) => entries.iter().flat_map(values).collect(),
            Value::Object(fields) => fields.values().flat_map(values).collect(),
            _ => vec![value.as_str().map_or_else(|| value.to_string(), str::to_owned)],
        }
    }
    let mut name = format!("{requests} per {}", limit.per);
    let conditions = |value: &Option<Value>| value.iter().flat_map(values).collect();
    let by: Vec<String> = by.iter().map(ToString::to_string).collect();
    for (word, parts) in [(" by ", by), (" from ", conditions(&limit.from)), (" to ", conditions(&limit.to))] {
        if !parts.is_empty() {
            name.extend([word, &parts.join(",")]);
        }
    }
    name.chars().take(MAX_NAME).collect()
}

struct LimitReader<'p> {
    index: usize,
    errors: &'p mut Vec<Problem>,
    warnings: &'p mut Vec<Problem>,
}

impl LimitReader<'_> {
    fn problem(&self, key: &str, cause: impl Into<String>, hint: impl Into<String>) -> Problem {
        Problem::new(format!("spec.limits[{}].{key}", self.index), cause, hint)
    }

    fn error(&mut self, key: &str, cause: impl Into<String>, hint: impl Into<String>) {
        self.errors.push(self.problem(key, cause, hint));
    }

    fn requests(&mut self, value: &Value) -> u64 {
        let requests = value.as_u64().filter(|requests| *requests <= MAX_REQUESTS);
        if requests.is_none() {
            let text = shown(&value.as_str().map_or_else(|| value.to_string(), str::to_owned));
            let hint = "write digits only, such as 10000; for less than one a second, use per: minute";
            self.error("requests", format!("{text} is no whole number from 0 to {MAX_REQUESTS}"), hint);
        }
        requests.unwrap_or_default()
    }

    fn attributes(&mut self, value: Option<&Value>) -> Vec<Attribute> {
        let entries = match value {
            None => return Vec::new(),
            Some(Value::Array(entries)) => &entries[..],
            Some(one) => std::slice::from_ref(one),
        };
        if !(1..=MAX_ATTRIBUTES).contains(&entries.len()) {
            self.error("by", format!("it has {} entries, not 1 to {MAX_ATTRIBUTES}", entries.len()), "");
            return Vec::new();
        }
        let no_text = || ("this is no text".to_owned(), "write caller, or \"header:NAME\" in quotes".to_owned());
        let mut attributes = Vec::new();
        for entry in entries {
            match entry.as_str().ok_or_else(no_text).and_then(Attribute::parse) {
                Ok(attribute) => attributes.push(attribute),
                Err((cause, hint)) => self.error("by", cause, hint),
            }
        }
        if let Some(key) = attributes.iter().find(|attribute| matches!(attribute, Attribute::Descriptor(_))) {
            let cause = format!("only gateways send '{key}', so requests in the mesh do not count");
            self.warnings.push(self.problem("by", cause, format!("for a header, write \"header:{key}\"")));
        }
        attributes.sort();
        attributes.dedup();
        attributes
    }

    fn selector(&mut self, namespace: &str, limit: &LimitSpec) -> Option<RequestSelector> {
        let conditions = [("from", &limit.from), ("to", &limit.to)].into_iter();
        let rule: Map<_, _> = conditions.filter_map(|(key, value)| Some((key.to_owned(), value.clone()?))).collect();
        let (selector, problems) = (!rule.is_empty()).then(|| read_selector(namespace, &rule.into()))?;
        for found in problems {
            let problem = self.problem(&found.key, found.cause, found.hint);
            if found.effect == Effect::Suspicious { self.warnings.push(problem) } else { self.errors.push(problem) }
        }
        Some(selector)
    }

    fn check_unique(&mut self, limit: &Limit, written: &LimitSpec, earlier: &[Arc<Limit>]) {
        let is_name = |name: &String| (1..=MAX_NAME).contains(&name.len()) && !name.contains(char::is_control);
        if !written.name.as_ref().is_none_or(is_name) {
            self.error("name", format!("a name has 1 to {MAX_NAME} bytes, in one line"), "");
        } else if !self.errors.is_empty() {
            // Invalid limits look alike.
        } else if let Some(other) = earlier.iter().position(|other| other.id == limit.id) {
            self.error("per", format!("limits[{other}] counts the same requests in the same period"), "remove one");
        } else if let Some(other) = earlier.iter().position(|other| other.name == limit.name) {
            self.error("name", format!("limits[{other}] has the same name"), "give each a name of its own");
        }
    }
}

/// A wall clock that is set back by more than this was wrong, and the windows follow it.
const MAX_IGNORED_SETBACK: Duration = Duration::from_hours(1);

/// The period of a limit.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
#[allow(missing_docs)]
pub enum Per {
    /// A rate. All others are amounts, whose windows begin on the full unit in UTC.
    Second,
    Minute,
    Hour,
    Day,
    Month,
}

impl Per {
    /// The word in documents.
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Second => "second",
            Self::Minute => "minute",
            Self::Hour => "hour",
            Self::Day => "day",
            Self::Month => "month",
        }
    }

    /// Length of a window; that of a month is 31 days.
    pub const fn seconds(self) -> u64 {
        match self {
            Self::Second => 1,
            Self::Minute => 60,
            Self::Hour => 3_600,
            Self::Day => 86_400,
            Self::Month => 31 * 86_400,
        }
    }

    /// End of the window that contains `time`. Both are Unix seconds.
    pub(crate) fn window_end(self, time: u64) -> u64 {
        let next_month = || {
            let date = Timestamp::from_second(time.try_into().ok()?).ok()?.to_zoned(TimeZone::UTC).date();
            let first = date.last_of_month().tomorrow().ok()?.to_zoned(TimeZone::UTC).ok()?;
            first.timestamp().as_second().try_into().ok()
        };
        let month = (self == Self::Month).then(next_month).flatten();
        month.unwrap_or_else(|| (time / self.seconds()).saturating_add(1).saturating_mul(self.seconds()))
    }
}

impl fmt::Display for Per {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.as_str())
    }
}

/// Wall time that goes on when the host's clock is set back: no window opens twice, and none lasts longer.
#[derive(Debug, Clone, Copy)]
pub(crate) struct WindowClock {
    at: Instant,
    /// Since the Unix epoch.
    time: Duration,
}

impl WindowClock {
    pub(crate) const fn new(at: Instant, time: Duration) -> Self {
        Self { at, time }
    }

    pub(crate) fn time(&self, now: Instant) -> Duration {
        self.time + now.saturating_duration_since(self.at)
    }

    /// Follows a reading of the host's clock. Returns true if this clock went back.
    pub(crate) fn observe(&mut self, now: Instant, wall: Duration) -> bool {
        let own = self.time(now);
        let was_wrong = own > wall + MAX_IGNORED_SETBACK;
        if wall > own || was_wrong {
            *self = Self::new(now, wall);
        }
        was_wrong
    }

    /// Goes on from the time of the previous process, if the host's clock was set back since.
    pub(crate) fn resume(&mut self, saved: Duration) {
        if saved <= self.time + MAX_IGNORED_SETBACK {
            self.time = self.time.max(saved);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn windows_end_on_the_full_unit_in_utc() {
        let seconds = |text: &str| format!("{text}Z").parse::<Timestamp>().unwrap().as_second().cast_unsigned();
        for (per, time, end) in [
            (Per::Minute, "2027-03-31T10:00:00", "2027-03-31T10:01:00"),
            (Per::Hour, "2027-03-31T10:59:59", "2027-03-31T11:00:00"),
            (Per::Day, "2027-03-31T23:59:59", "2027-04-01T00:00:00"),
            (Per::Month, "2027-03-01T00:00:00", "2027-04-01T00:00:00"),
            (Per::Month, "2027-03-31T23:59:59", "2027-04-01T00:00:00"),
            (Per::Month, "2027-02-28T12:00:00", "2027-03-01T00:00:00"),
            (Per::Month, "2028-02-28T12:00:00", "2028-03-01T00:00:00"),
            (Per::Month, "2027-12-31T12:00:00", "2028-01-01T00:00:00"),
        ] {
            assert_eq!(per.window_end(seconds(time)), seconds(end), "{per} {time}");
        }
    }

    #[test]
    fn clock_ignores_a_small_setback_and_follows_a_large_one() {
        let (start, seconds) = (Instant::now(), Duration::from_secs);
        let mut clock = WindowClock::new(start, seconds(100_000));
        assert!(!clock.observe(start + seconds(5), seconds(99_994)));
        assert_eq!(clock.time(start + seconds(6)), seconds(100_006));
        assert!(!clock.observe(start + seconds(6), seconds(900_000)));
        assert!(clock.observe(start + seconds(7), seconds(100_007)));
        assert_eq!(clock.time(start + seconds(8)), seconds(100_008));
    }
}
