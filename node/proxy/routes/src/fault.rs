//! The document `Fault`: delays and failures that calling nodes inject into requests, or faults of the links between hosts.

use std::fmt;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use http::StatusCode;
use rand::{Rng, RngExt};
use serde::{Deserialize, Serialize};
use serde_json::Value;
use starling_documents::{Document, DocumentName, Hash, Period, read_spec, unquote};
use starling_proto::{Delay, Finding, ServiceName, ServicePattern, duration};

use crate::links::{LinkSpec, Links, Side};
use crate::validation::Validation;

/// Kind of the document.
pub const FAULT_KIND: &str = "Fault";
/// A fault of links begins this long after it was signed, so that its document reaches both sides first.
pub const LINK_LEAD_TIME: Duration = Duration::from_secs(3);
/// Maximum value of `for`.
const MAX_DURATION: Duration = Duration::from_hours(24);
/// Maximum number of services, and of callers.
const MAX_SERVICES: usize = 64;

/// Body of a signed fault.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, rename_all = "camelCase")]
pub struct FaultBody {
    /// As in the file.
    pub api_version: String,
    /// End time by the clock of the signer, in Unix milliseconds. Set if the spec has `for`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub until: Option<u64>,
    /// As in the file.
    pub spec: Value,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default, deny_unknown_fields, rename_all = "camelCase")]
#[allow(clippy::struct_excessive_bools, reason = "keys of the document")]
struct FaultSpec {
    services: Option<Vec<String>>,
    from: Option<Vec<CallerSpec>>,
    delay: Option<DelaySpec>,
    abort: Option<AbortSpec>,
    hang: bool,
    reset: bool,
    percent: Option<f64>,
    first: Option<u64>,
    r#for: Option<String>,
    between: Option<Vec<Side>>,
    one_way: bool,
    partition: bool,
    loss: Option<f64>,
    bandwidth: Option<String>,
    latency: Option<DelaySpec>,
}

#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
struct CallerSpec {
    service: String,
}

#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
struct DelaySpec {
    by: String,
    jitter: Option<String>,
}

#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields, rename_all = "camelCase")]
struct AbortSpec {
    status: Option<u16>,
    grpc_status: Option<u16>,
}

/// The action on a request that a fault hits, after its delay.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum FaultAction {
    /// The request is forwarded.
    Forward,
    /// The request gets this HTTP status. A gRPC call gets the second value as its gRPC status.
    Abort(StatusCode, u16),
    /// The request waits until its deadline, or until the fault ends.
    Hang,
    /// The connection or HTTP/2 stream is reset.
    Reset,
}

/// A valid fault, with the number of requests that it has hit on this node.
#[derive(Debug)]
pub struct Fault {
    /// Kind, namespace and name.
    pub name: DocumentName,
    /// Services of its namespace. Empty: it acts only where a rule refers to it.
    pub services: Vec<ServiceName>,
    /// Empty: all callers.
    pub from: Vec<ServicePattern>,
    /// Action after the delay.
    pub action: FaultAction,
    /// Set if the fault concerns links instead of requests.
    pub links: Option<Links>,
    /// Time from its signature to its end: the value of `for`, and for links [`LINK_LEAD_TIME`].
    pub duration: Option<Duration>,
    /// End time by the clock of the signer, in Unix milliseconds; `None` if the fault has no end.
    pub until: Option<u64>,
    delay: Delay,
    percent: f64,
    first: Option<u64>,
    /// Requests, or packets, that it has hit on this node.
    pub hits: Arc<AtomicU64>,
    /// Calls that have used a link of this fault on this node. A busy stream counts once a second.
    pub link_calls: Arc<AtomicU64>,
    start: OnceLock<Instant>,
}

impl Fault {
    /// Removes the quotes around the numbers and booleans of a user's `spec`. Nodes accept none.
    pub fn unquote(spec: &mut Value) {
        unquote::<FaultSpec>(spec);
    }

    /// Validates a fault.
    pub fn read(name: &DocumentName, body: &FaultBody) -> Result<Self, Vec<Finding>> {
        let spec: FaultSpec = read_spec(&body.spec)?;
        let mut validation = Validation::default();
        let fault = validation.at("spec", |validation| spec.read(validation, name, body.until));
        validation.finish().map(|_| fault)
    }

    /// The time in which the fault of a document acts; `None` if it has no end, or cannot be read.
    #[must_use]
    pub fn period(document: &Document) -> Option<Period> {
        let fault = Self::read(document.name(), &serde_json::from_slice(document.body()?).ok()?).ok()?;
        let seconds = fault.duration?.as_millis().div_ceil(1_000).try_into().ok()?;
        // The ID stays the same if another administrator signs the fault again.
        let id = Hash::of(&[document.name().to_string().as_bytes(), document.body()?].concat());
        // A fault without an end time counts as over.
        Some(Period { id, until: fault.until.unwrap_or(0), seconds })
    }

    /// The time at which a fault of links begins, as its signer intended. The first call stores the result. A local
    /// clock that is behind delays the start by at most the lead time.
    pub fn start(&self, now: Instant, unix_millis: u64) -> Instant {
        *self.start.get_or_init(|| {
            let remaining = Duration::from_millis(self.until.unwrap_or(0).saturating_sub(unix_millis));
            now + (remaining + LINK_LEAD_TIME).saturating_sub(self.duration.unwrap_or_default()).min(LINK_LEAD_TIME)
        })
    }

    /// Decides whether the fault hits a request, and counts the hit. Returns the delay, which may be zero; `None` if the
    /// request is not hit.
    pub fn hit(&self, caller: Option<&ServiceName>, rng: &mut impl Rng) -> Option<Duration> {
        if !self.is_for(caller) || !rng.random_bool(self.percent / 100.0) {
            return None;
        }
        let next = |hits: u64| self.first.is_none_or(|first| hits < first).then_some(hits + 1);
        self.hits.try_update(Relaxed, Relaxed, next).ok()?;
        Some(rng.random_range(self.delay.range()))
    }

    /// Namespace and name, as commands and metrics show it.
    #[must_use]
    pub fn label(name: &DocumentName) -> String {
        if name.namespace.is_empty() { name.name.clone() } else { format!("{}/{}", name.namespace, name.name) }
    }

    /// Whether the fault may hit requests of this caller.
    #[must_use]
    pub fn is_for(&self, caller: Option<&ServiceName>) -> bool {
        self.from.is_empty() || caller.is_some_and(|caller| self.from.iter().any(|pattern| pattern.matches(caller)))
    }

    /// Whether the fault makes requests wait.
    #[must_use]
    pub fn delays(&self) -> bool {
        !self.delay.by.is_zero() || self.action == FaultAction::Hang
    }

    /// Whether the fault also acts on TCP connections, because it only delays.
    #[must_use]
    pub fn acts_on_tcp(&self) -> bool {
        self.links.is_none() && self.action == FaultAction::Forward
    }

    /// Share of the requests that it makes fail for as long as it runs, 0 to 1. A fault with `first` has none.
    #[must_use]
    pub fn failing_share(&self) -> f64 {
        if self.action == FaultAction::Forward || self.first.is_some() { 0.0 } else { self.percent / 100.0 }
    }

    /// Value of [`Self::hits`].
    #[must_use]
    pub fn hits(&self) -> u64 {
        self.hits.load(Relaxed)
    }

    /// The hits on traffic of programs. The packets that a fault of links hits include gossip.
    #[must_use]
    pub fn program_hits(&self) -> u64 {
        if self.links.is_some() { self.link_calls.load(Relaxed) } else { self.hits() }
    }
}

impl FaultSpec {
    /// Reads the keys that concern links; `None` for a fault of requests, or an invalid one. A fault of links has no
    /// namespace, so only the owner can sign it.
    fn read_links(&mut self, validation: &mut Validation, name: &DocumentName) -> Option<Links> {
        let has_effect =
            self.one_way || self.partition || self.loss.is_some() || self.bandwidth.is_some() || self.latency.is_some();
        let Some(between) = self.between.take() else {
            if has_effect || name.namespace.is_empty() {
                validation.error("", "a fault of links needs between", "write between: [{ zone: a }, { zone: b }]");
            }
            return None;
        };
        if !name.namespace.is_empty() {
            validation.error("between", "a fault of links has no namespace, and only the owner signs it", "");
        }

        let of_requests = [
            self.services.is_some(),
            self.from.is_some(),
            self.delay.is_some(),
            self.abort.is_some(),
            self.hang,
            self.reset,
            self.percent.is_some(),
            self.first.is_some(),
        ];
        if of_requests.contains(&true) {
            let hint = if self.delay.is_some() { "write latency to delay packets" } else { "write two documents" };
            validation.error("between", "a fault concerns either links or requests", hint);
        }

        let spec = LinkSpec {
            between,
            is_one_way: self.one_way,
            is_partition: self.partition,
            loss: self.loss,
            bandwidth: self.bandwidth.take(),
            latency: self.latency.take().map(|delay| validation.at("latency", |validation| delay.read(validation))),
        };
        Links::read(validation, spec)
    }

    fn read(mut self, validation: &mut Validation, name: &DocumentName, until: Option<u64>) -> Fault {
        let namespace = &name.namespace;
        let is_of_links = self.between.is_some();
        let links = self.read_links(validation, name);

        // An empty list is an error. It may come from an unset variable of a script, and must not select everything.
        for (key, length) in
            [("services", self.services.as_ref().map(Vec::len)), ("from", self.from.as_ref().map(Vec::len))]
        {
            if length == Some(0) {
                validation.error(key, "the list is empty", "name a service, or remove the key");
            }
        }
        let services =
            validation.list("services", self.services.unwrap_or_default(), MAX_SERVICES, |validation, written| {
                let service = written
                    .strip_suffix(namespace.as_str())
                    .and_then(|rest| rest.strip_suffix('.'))
                    .unwrap_or(&written);
                if service.contains(['.', '/']) {
                    let cause = format!("a fault touches only services of its own namespace, {namespace}");
                    return validation.check("", Err(cause));
                }
                validation.check("", ServiceName::try_new(namespace, service))
            });
        let from = validation.list("from", self.from.unwrap_or_default(), MAX_SERVICES, |validation, caller| {
            let pattern = if caller.service.contains('/') {
                caller.service
            } else if let Some((name, namespace)) = caller.service.split_once('.') {
                format!("{namespace}/{name}")
            } else {
                format!("{namespace}/{}", caller.service)
            };
            validation.check("service", pattern.parse())
        });

        let duration = validation.duration("for", self.r#for.as_deref());
        if duration.is_some_and(|duration| duration.is_zero() || duration > MAX_DURATION) {
            validation.error(
                "for",
                format!("it is above 0s, and at most {}", duration::format_compound(MAX_DURATION)),
                "",
            );
        } else if self.r#for.is_none() && (links.is_some() || !services.is_empty()) {
            validation.error("", "a fault with services or between needs an end", "write for: 10m");
        }

        let percent = self.percent.unwrap_or(100.0);
        if !(percent > 0.0 && percent <= 100.0) {
            validation.error("percent", "it is above 0, and at most 100", "");
        }
        if self.first == Some(0) {
            validation.error("first", "it is at least 1", "");
        }

        let action = match (self.abort, self.hang, self.reset) {
            (None, false, false) if self.delay.is_some() || is_of_links => Some(FaultAction::Forward),
            (Some(abort), false, false) => validation.at("abort", |validation| abort.read(validation)),
            (None, true, false) => Some(FaultAction::Hang),
            (None, false, true) => Some(FaultAction::Reset),
            _ => validation.check("", Err("a fault has delay, one of abort, hang and reset, or both")),
        };
        let delay = self.delay.map(|delay| validation.at("delay", |validation| delay.read(validation)));

        Fault {
            name: name.clone(),
            services,
            from,
            action: action.unwrap_or(FaultAction::Forward),
            duration: duration.map(|time| if links.is_some() { time + LINK_LEAD_TIME } else { time }),
            links,
            until,
            delay: delay.unwrap_or_default(),
            percent,
            first: self.first,
            hits: Arc::default(),
            link_calls: Arc::default(),
            start: OnceLock::new(),
        }
    }
}

impl DelaySpec {
    fn read(self, validation: &mut Validation) -> Delay {
        Delay {
            by: validation.duration("by", Some(&self.by)).unwrap_or_default(),
            jitter: validation.duration("jitter", self.jitter.as_deref()).unwrap_or_default(),
        }
    }
}

impl AbortSpec {
    fn read(self, validation: &mut Validation) -> Option<FaultAction> {
        let status = Some(self.status.unwrap_or(503)).filter(|status| (400..600).contains(status));
        let status = status.and_then(|status| StatusCode::from_u16(status).ok());
        let status = validation.check("status", status.ok_or("a status is 400 to 599"))?;

        // The default is the gRPC status that clients derive from the HTTP status (doc/http-grpc-status-mapping.md of
        // gRPC).
        let grpc_status = self.grpc_status.unwrap_or(match status.as_u16() {
            400 => 13,
            401 => 16,
            403 => 7,
            404 => 12,
            429 | 502..=504 => 14,
            _ => 2,
        });
        if !(1..=16).contains(&grpc_status) {
            validation.error("grpcStatus", "a gRPC status is 1 to 16", "");
        }
        Some(FaultAction::Abort(status, grpc_status))
    }
}

/// The effect as text.
impl fmt::Display for Fault {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if let Some(links) = &self.links {
            return links.fmt(f);
        }

        let delay = (!self.delay.by.is_zero()).then(|| format!("delay {}", self.delay));
        let action = match self.action {
            FaultAction::Forward => None,
            FaultAction::Abort(status, _) => Some(format!("abort {}", status.as_u16())),
            FaultAction::Hang => Some("hang".to_owned()),
            FaultAction::Reset => Some("reset".to_owned()),
        };
        let percent = (self.percent < 100.0).then(|| format!("{} %", self.percent));
        let first = self.first.map(|first| format!("first {first}"));
        f.write_str(&[delay, action, percent, first].into_iter().flatten().collect::<Vec<_>>().join(", "))
    }
}

#[cfg(test)]
mod tests {

    use serde_json::json;

    use super::*;
    use crate::testing::{document_name, rng, service};

    fn read(spec: Value) -> Result<Fault, String> {
        let body = FaultBody { api_version: "starling/v1".to_owned(), until: Some(1), spec };
        Fault::read(&document_name(FAULT_KIND, "shop/slow"), &body).map_err(|problems| problems[0].to_string())
    }

    #[test]
    fn share_of_hits_and_delay_are_as_stated() {
        let fault = read(json!({"delay": {"by": "200ms", "jitter": "50ms"}, "percent": 20})).unwrap();
        let mut rng = rng();
        let delays: Vec<_> =
            (0..20_000).filter_map(|_| fault.hit(None, &mut rng)).map(|delay| delay.as_millis()).collect();
        assert!((3_800..4_200).contains(&delays.len()), "{}", delays.len());
        assert_eq!((delays.iter().min(), delays.iter().max()), (Some(&150), Some(&249)));
        assert_eq!(fault.hits(), delays.len() as u64);
    }

    #[test]
    fn only_the_first_requests_of_the_named_callers_are_hit() {
        let fault =
            read(json!({"abort": {}, "first": 2, "from": [{"service": "web"}, {"service": "cron.ops"}]})).unwrap();
        let hits = |caller: Option<&str>| fault.hit(caller.map(service).as_ref(), &mut rng()).is_some();
        let callers = [None, Some("web"), Some("web.shop"), Some("cron.ops"), Some("web.shop")];
        assert_eq!(callers.map(hits), [false, false, true, true, false]);
        assert_eq!(fault.to_string(), "abort 503, first 2");
    }

    #[test]
    fn latency_is_limited_and_has_a_key_of_its_own() {
        let read = |key: &str, by: &str| {
            let spec = json!({"between": [{"zone": "a"}], key: {"by": by, "jitter": "5ms"}, "for": "1m"});
            let name = DocumentName { namespace: String::new(), ..document_name(FAULT_KIND, "shop/slow") };
            Fault::read(&name, &FaultBody { api_version: String::new(), until: None, spec })
        };

        assert_eq!(read("latency", "80ms").unwrap().to_string(), "latency 80ms ± 5ms between zone=a and all others");
        assert_eq!(read("delay", "80ms").unwrap_err()[0].hint, "write latency to delay packets");
        for by in ["0s", "11s"] {
            assert_eq!(read("latency", by).unwrap_err()[0].place, "spec.latency");
        }
    }

    #[test]
    fn invalid_faults_are_refused_with_key_and_cause() {
        for (spec, expected) in [
            (json!({"services": ["orders"], "hang": true}), "spec: a fault with services or between needs an end"),
            (json!({"services": [], "hang": true, "for": "1m"}), "spec.services: the list is empty"),
            (json!({"services": ["pay.bank"], "hang": true, "for": "1m"}), "spec.services[0]: a fault touches only"),
            (json!({"hang": true, "reset": true}), "spec: a fault has delay, one of"),
            (json!({"abort": {"status": 200}}), "spec.abort.status: a status is 400 to 599"),
            (json!({"hang": true, "percent": 0}), "spec.percent: it is above 0"),
            (json!({"hang": true, "for": "25h"}), "spec.for: it is above 0s, and at most 24h"),
            (
                json!({"between": [{"zone": "a"}], "partition": true, "for": "1m"}),
                "spec.between: a fault of links has no namespace",
            ),
            (json!({"partition": true}), "spec: a fault of links needs between"),
            (json!({"dealy": {}}), "spec.dealy: unknown key 'dealy'"),
        ] {
            let error = read(spec).unwrap_err();
            assert!(error.starts_with(expected), "{error}");
        }
    }
}
