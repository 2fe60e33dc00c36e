//! The document `Quota`: its format and its validation.

mod overrides;

use std::collections::HashMap;
use std::sync::Arc;

use serde::{Deserialize, Serialize};
use serde_json::{Map, Value, json};
use siphasher::sip::SipHasher13;
use starling_documents::{Document, DocumentName, read_spec, shown};
use starling_policy::{Effect, RequestSelector, read_selector};
use starling_proto::{Finding, ServiceName, Severity};

use self::overrides::OverrideSpec;
use crate::key::{self, Attribute};
use crate::window::Per;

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
    /// Random key of the hash that turns values into keys. All versions of a document have the same secret.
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
    #[serde(default)]
    headers: Headers,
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
    #[serde(default, deserialize_with = "present")]
    burst: Option<Value>,
    #[serde(default)]
    overrides: Vec<OverrideSpec>,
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

/// The responses that get the rate limit headers.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Deserialize)]
enum Headers {
    #[default]
    Refusals,
    Always,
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
    pub warnings: Vec<Finding>,
}

/// The requests that a limit allows one key.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Allotment {
    /// Number of requests in each period.
    pub requests: u64,
    /// Number of requests that a rate admits at once after a quiet time. At least `requests`.
    pub burst: u64,
}

impl Allotment {
    /// The allotment of an exempt key.
    pub const UNLIMITED: Self = Self { requests: u64::MAX, burst: u64::MAX };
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
    /// Number of requests in each period, for a key without an override.
    pub requests: u64,
    /// The burst of a key without an override.
    pub burst: u64,
    /// The period.
    pub per: Per,
    /// Sorted. Empty: all requests count together.
    pub by: Vec<Attribute>,
    /// The requests that it applies to; `None`: all.
    pub selector: Option<RequestSelector>,
    /// Audit mode: the limit refuses nothing, and counts what it would refuse.
    pub is_audited: bool,
    /// Responses of the program get the rate limit headers, too.
    pub(crate) has_headers: bool,
    pub(crate) partition: Partition,
    pub(crate) trusted_hops: u8,
    overrides: HashMap<u64, Allotment, foldhash::fast::RandomState>,
    /// The document gives the name.
    is_named: bool,
    hasher: SipHasher13,
}

impl Quota {
    /// Reads a signed document; `None` in a deletion.
    pub fn of_document(document: &Document) -> Option<Result<Self, Finding>> {
        let body =
            serde_json::from_slice(document.body()?).map_err(|error| Finding::error_at("spec", error.to_string(), ""));
        Some(body.and_then(|body| Self::read(document.name(), &body).map_err(|mut all| all.swap_remove(0))))
    }

    /// Validates a body. The error has at least one problem.
    pub fn read(name: &DocumentName, body: &QuotaBody) -> Result<Self, Vec<Finding>> {
        let spec: Spec = read_spec(&body.spec)?;
        let service = read_service(&name.namespace, &spec.service).map_err(|problem| vec![problem])?;
        if !(1..=MAX_LIMITS).contains(&spec.limits.len()) {
            let cause = format!("it has {} entries, not 1 to {MAX_LIMITS}", spec.limits.len());
            return Err(vec![Finding::error_at(
                "spec.limits",
                cause,
                "write limits: [{ requests: 100, per: second }]",
            )]);
        }

        let mut limits = Vec::<Arc<Limit>>::new();
        let mut errors = Vec::new();
        let mut warnings = Vec::new();
        for (index, written) in spec.limits.iter().enumerate() {
            let mut reader = LimitReader { index, errors: &mut errors, warnings: &mut warnings };
            let Allotment { requests, burst } =
                reader.allotment("", &written.requests, written.burst.as_ref(), written.per);
            let written_by = reader.attributes(written.by.as_ref());
            let mut by = written_by.clone();
            by.sort();
            by.dedup();

            let mut limit = Limit {
                selector: reader.selector(&name.namespace, written),
                name: written.name.clone().unwrap_or_else(|| describe(written, requests, &by)),
                id: identify(body, &service, written, &by),
                quota: format!("{}/{}", name.namespace, name.name),
                requests,
                burst,
                per: written.per,
                by,
                is_audited: spec.mode == Mode::Audit,
                partition: spec.partition,
                trusted_hops: spec.trusted_hops,
                has_headers: spec.headers == Headers::Always && spec.mode == Mode::Enforce,
                overrides: HashMap::default(),
                is_named: written.name.is_some(),
                hasher: SipHasher13::new_with_key(&body.secret),
            };
            limit.overrides = reader.overrides(&name.namespace, &limit, &written_by, &written.overrides);
            reader.check_unique(&limit, written, &limits);
            limits.push(Arc::new(limit));
        }

        if errors.is_empty() { Ok(Self { service, limits, warnings }) } else { Err(errors) }
    }
}

impl Limit {
    /// Whether the limit is an amount per window, and not a rate per second.
    pub fn is_amount(&self) -> bool {
        self.per != Per::Second
    }

    /// The override of a key, or else the numbers of the limit itself.
    #[inline]
    pub(crate) fn allotment(&self, key: u64) -> Allotment {
        self.overrides.get(&key).copied().unwrap_or(Allotment { requests: self.requests, burst: self.burst })
    }

    /// The number of requests that it allows a calling service, unless an override also depends on other values.
    pub fn requests_of(&self, caller: &ServiceName) -> u64 {
        if !self.is_by_caller() {
            return self.requests;
        }
        self.allotment(self.key(|_| caller.path().as_bytes())).requests
    }

    pub(crate) fn has_override(&self, key: u64) -> bool {
        self.overrides.contains_key(&key)
    }

    /// Whether the limit counts by the caller alone.
    pub(crate) fn is_by_caller(&self) -> bool {
        matches!(self.by[..], [Attribute::Caller])
    }

    /// Whether the limit counts by an attribute that only gateways send.
    pub fn is_for_gateways(&self) -> bool {
        self.by.iter().any(|attribute| matches!(attribute, Attribute::Descriptor(_)))
    }

    /// The name of a value in `starling usage`; `None` unless the limit counts by one attribute that is not the caller.
    pub fn key_name(&self, value: &str) -> Option<String> {
        let is_single = matches!(&self.by[..], [attribute] if *attribute != Attribute::Caller);
        is_single.then(|| key::name(self.key(|_| value.as_bytes()), ""))
    }

    /// The name in `starling usage` of the counter for a request; `None` if one of its attributes is not known.
    pub fn counter_name<'v>(
        &'v self,
        caller: Option<&'v ServiceName>,
        value: impl Fn(&Attribute) -> Option<&'v [u8]>,
    ) -> Option<String> {
        if self.is_by_caller() {
            return caller.map(ToString::to_string);
        }

        let value = |attribute: &Attribute| match attribute {
            Attribute::Caller => Some(caller?.path().as_bytes()),
            _ => value(attribute),
        };
        let is_known = self.by.iter().all(|attribute| value(attribute).is_some());
        is_known.then(|| key::name(self.key(|attribute| value(attribute).unwrap_or_default()), ""))
    }

    /// The key of a request, from its value for each attribute. A missing value is empty.
    pub(crate) fn key<'v>(&'v self, mut value: impl FnMut(&'v Attribute) -> &'v [u8]) -> u64 {
        if self.by.is_empty() {
            return key::ALL;
        }
        key::of_values(self.hasher, self.by.iter().map(|attribute| (attribute, value(attribute))))
    }
}

/// For each limit of `after`, the position of the limit in `before` whose counts it keeps. A limit whose conditions have
/// changed continues the one of its document with the same `per` and `by`, unless both have names and those differ.
pub fn predecessors(before: &[Arc<Limit>], after: &[Arc<Limit>]) -> Vec<Option<usize>> {
    fn counts_alike(old: &Limit, new: &Limit) -> bool {
        old.quota == new.quota && old.hasher.keys() == new.hasher.keys() && old.per == new.per && old.by == new.by
    }

    let rules: [fn(&Limit, &Limit) -> bool; 3] = [
        |old, new| old.id == new.id,
        |old, new| counts_alike(old, new) && old.name == new.name,
        |old, new| counts_alike(old, new) && !(old.is_named && new.is_named),
    ];

    let mut found = vec![None; after.len()];
    let mut is_taken = vec![false; before.len()];
    for continues in rules {
        for (new, found) in after.iter().zip(&mut found).filter(|(_, found)| found.is_none()) {
            *found = (0..before.len()).find(|index| !is_taken[*index] && continues(&before[*index], new));
            if let Some(index) = *found {
                is_taken[index] = true;
            }
        }
    }
    found
}

fn read_service(namespace: &str, name: &str) -> Result<ServiceName, Finding> {
    ServiceName::try_new(namespace, name).map_err(|error| match name.parse::<ServiceName>() {
        Ok(meant) if name.contains(['.', '/']) => {
            let hint = format!("write service: {}, and namespace: {} in metadata", meant.name(), meant.namespace());
            Finding::error_at("spec.service", "a quota limits a service of its own namespace", hint)
        }
        _ => Finding::error_at("spec.service", error.to_string(), "name one service"),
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
    errors: &'p mut Vec<Finding>,
    warnings: &'p mut Vec<Finding>,
}

impl LimitReader<'_> {
    fn problem(&self, key: &str, cause: impl Into<String>, hint: impl Into<String>) -> Finding {
        Finding::error_at(format!("spec.limits[{}].{key}", self.index), cause, hint)
    }

    fn error(&mut self, key: &str, cause: impl Into<String>, hint: impl Into<String>) {
        self.errors.push(self.problem(key, cause, hint));
    }

    fn warning(&mut self, key: &str, cause: impl Into<String>, hint: impl Into<String>) {
        self.warnings.push(self.problem(key, cause, hint).with_severity(Severity::Warning));
    }

    fn number(&mut self, key: &str, value: &Value) -> u64 {
        let number = value.as_u64().filter(|number| *number <= MAX_REQUESTS);
        if number.is_none() {
            let text = shown(&value.as_str().map_or_else(|| value.to_string(), str::to_owned));
            let hint = "write digits only, such as 10000; for less than one a second, use per: minute";
            self.error(key, format!("{text} is no whole number from 0 to {MAX_REQUESTS}"), hint);
        }
        number.unwrap_or_default()
    }

    /// Reads `requests` and `burst`. Findings name these two keys with `prefix` before them.
    fn allotment(&mut self, prefix: &str, requests: &Value, burst: Option<&Value>, per: Per) -> Allotment {
        let requests = self.number(&format!("{prefix}requests"), requests);
        let Some(burst) = burst else { return Allotment { requests, burst: requests } };

        let key = format!("{prefix}burst");
        let burst = self.number(&key, burst);
        if per != Per::Second {
            let cause = format!("all requests of a {per} may come at once, so only a limit per second has a burst");
            self.error(&key, cause, "to spread them, add a second limit with per: second");
        } else if burst < requests {
            let cause = format!("{burst} is less than the {requests} requests of a second, which may come at once");
            self.error(&key, cause, "a burst is the total, not an addition to requests");
        } else if requests == 0 && burst > 0 {
            self.error(&key, "a burst cannot refill at 0 requests a second", "remove it");
        }
        Allotment { requests, burst }
    }

    /// In the order of the document.
    fn attributes(&mut self, value: Option<&Value>) -> Vec<Attribute> {
        let entries = match value {
            None => return Vec::new(),
            Some(Value::Array(entries)) => &entries[..],
            Some(entry) => std::slice::from_ref(entry),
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
            self.warning("by", cause, format!("for a header, write \"header:{key}\""));
        }
        attributes
    }

    fn selector(&mut self, namespace: &str, limit: &LimitSpec) -> Option<RequestSelector> {
        let conditions = [("from", &limit.from), ("to", &limit.to)].into_iter();
        let rule: Map<_, _> = conditions.filter_map(|(key, value)| Some((key.to_owned(), value.clone()?))).collect();
        if rule.is_empty() {
            return None;
        }

        let (selector, problems) = read_selector(namespace, &rule.into());
        for found in problems {
            if found.effect == Effect::Suspicious {
                self.warning(&found.key, found.cause, found.hint);
            } else {
                self.error(&found.key, found.cause, found.hint);
            }
        }
        Some(selector)
    }

    fn check_unique(&mut self, limit: &Limit, written: &LimitSpec, earlier: &[Arc<Limit>]) {
        let is_name = |name: &String| (1..=MAX_NAME).contains(&name.len()) && !name.contains(char::is_control);
        if !written.name.as_ref().is_none_or(is_name) {
            self.error("name", format!("a name has 1 to {MAX_NAME} bytes, in one line"), "");
        } else if !self.errors.is_empty() {
            // Invalid values were replaced by defaults, so different limits may look alike. Duplicates are not reported
            // then.
        } else if let Some(other) = earlier.iter().position(|other| other.id == limit.id) {
            self.error("per", format!("limits[{other}] counts the same requests in the same period"), "remove one");
        } else if let Some(other) = earlier.iter().position(|other| other.name == limit.name) {
            self.error("name", format!("limits[{other}] has the same name"), "give each a name of its own");
        }
    }
}
