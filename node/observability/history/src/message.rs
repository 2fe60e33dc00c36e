//! Protobuf messages of the history: between nodes, and on disk. Fields are only ever added.
//!
//! Times are Unix seconds unless stated. Those of a [`Report`] are on the clock of the node that sent the [`Query`].
//! Every member may read a report, so it holds no path, trace or log line.
//!
//! A route is the traffic from one service to another through one node, in one direction; only `RouteCounts` and
//! `routes_of` mean Gateway API routes. A run is a series of seconds with the same symptom, and each such second is a hit.

use std::collections::BTreeMap;

use bytes::Bytes;
use prost::Message;
use serde::{Deserialize, Serialize};
use starling_proto::decode::has_more_fields;
use starling_proto::mesh::v1::QuotaUsage;
use starling_proto::{MeshName, ServiceName, labels};

use crate::{Counts, EndpointId, NodeLinks};

/// Name of a caller that is not known.
pub const UNKNOWN: &str = "unknown";
/// Destination of all routes that exceed a limit.
pub const OTHER: &str = "other";
/// In a [`Pair`]: all callers, or all destinations.
pub const ALL: &str = "*";

/// Maximum size of a report, in bytes.
const MAX_REPORT_BYTES: usize = 6 << 20;
/// Maximum number of routes, instances, events and series in a report together.
const MAX_REPORT_FIELDS: usize = 16_384;
/// Maximum number of pairs in a query.
pub(crate) const MAX_PAIRS: usize = 400;
/// Maximum number of seconds of all services in the timeline of one node. A longer period is cut at its start.
pub(crate) const MAX_NODE_POINTS: u64 = 20_000;
const MAX_QUERY_BYTES: usize = 128 << 10;
/// Maximum number of keys in a query of quotas. Each is compared with all counters.
const MAX_QUOTA_KEYS: usize = 64;
/// A run without a hit for this long is over, in seconds.
const MAX_QUIET_SECONDS: u64 = 10;
/// Hits further apart than this never belong to one run, in seconds.
const MAX_RUN_GAP: u64 = 60;

/// A request for the history of a node.
#[derive(Clone, PartialEq, Message)]
pub struct Query {
    /// Clock of the sender.
    #[prost(uint64, tag = "1")]
    pub now: u64,
    /// Length of [`RouteReport::window`], in seconds.
    #[prost(uint64, tag = "2")]
    pub window: u64,
    /// If set, the report has only these series.
    #[prost(message, optional, tag = "3")]
    pub series: Option<SeriesQuery>,
    /// If set, the report has only the counters of faults, and of the routes of this service.
    #[prost(string, optional, tag = "4")]
    pub routes_of: Option<String>,
    /// If set, the report has only the use of these quotas.
    #[prost(message, optional, tag = "5")]
    pub quotas: Option<QuotaQuery>,
    /// If set, the report has only a series of seconds for each called service, and the events of that time.
    #[prost(message, optional, tag = "6")]
    pub timeline: Option<TimelineQuery>,
    /// If set, the report has only the breakdowns of the requests that the node has sent to this service in `window`.
    #[prost(string, optional, tag = "7")]
    pub breakdowns_of: Option<String>,
    /// If set, the report has only the links. The value is a caller to look up in the exports of the other meshes, or empty.
    #[prost(string, optional, tag = "8")]
    pub links_for: Option<String>,
}

/// A request for the calls that a node has sent in each second.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct TimelineQuery {
    /// Length of the period, in seconds.
    #[prost(uint64, tag = "1")]
    pub since: u64,
    /// Called services; all if there is none.
    #[prost(string, repeated, tag = "2")]
    pub services: Vec<String>,
}

/// The seconds of a timeline.
#[derive(Clone, Copy, PartialEq, Eq, Message)]
pub struct TimelineRange {
    /// First second.
    #[prost(uint64, tag = "1")]
    pub first: u64,
    /// Last second.
    #[prost(uint64, tag = "2")]
    pub last: u64,
    /// The last second on the clock of the node that responds.
    #[prost(uint64, tag = "3")]
    pub own_last: u64,
}

/// A request for the use of the quotas of a service.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Message)]
pub struct QuotaQuery {
    /// The limited service.
    #[prost(string, tag = "1")]
    pub service: String,
    /// Names of the keys to report; the busiest ones if there is none.
    #[prost(string, repeated, tag = "2")]
    pub keys: Vec<String>,
}

impl Query {
    /// Decodes the query of another node; `None` if it is malformed or too large.
    pub fn parse(bytes: Bytes) -> Option<Self> {
        if bytes.len() > MAX_QUERY_BYTES {
            return None;
        }

        let query = Self::decode(bytes).ok()?;
        query.quotas.as_ref().is_none_or(|quotas| quotas.keys.len() <= MAX_QUOTA_KEYS).then_some(query)
    }
}

/// A request for counts over time.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct SeriesQuery {
    /// Start of the first point; a multiple of 10.
    #[prost(uint64, tag = "1")]
    pub start: u64,
    /// Seconds of each point; a multiple of 10.
    #[prost(uint64, tag = "2")]
    pub step: u64,
    /// Number of points.
    #[prost(uint64, tag = "3")]
    pub points: u64,
    /// One series for each pair and direction.
    #[prost(message, repeated, tag = "4")]
    pub pairs: Vec<Pair>,
}

/// A caller and the service that it calls.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Message)]
pub struct Pair {
    /// Called service.
    #[prost(string, tag = "1")]
    pub destination: String,
    /// Calling service.
    #[prost(string, tag = "2")]
    pub source: String,
}

impl Pair {
    /// Calls of `source` to `destination`.
    pub fn new(source: &str, destination: &str) -> Self {
        Self { destination: destination.to_owned(), source: source.to_owned() }
    }
}

/// The calls of a pair through one node, in one direction.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Message)]
pub struct RouteId {
    /// The services.
    #[prost(message, required, tag = "1")]
    pub pair: Pair,
    /// Received for a local program; otherwise sent for one.
    #[prost(bool, tag = "2")]
    pub inbound: bool,
}

/// The response to a [`Query`].
#[derive(Clone, PartialEq, Message)]
pub struct Report {
    /// Routes with traffic in the last hour.
    #[prost(message, repeated, tag = "1")]
    pub routes: Vec<RouteReport>,
    /// Programs of the node.
    #[prost(message, repeated, tag = "2")]
    pub instances: Vec<Instance>,
    /// Recent events that only this node knows.
    #[prost(message, repeated, tag = "3")]
    pub events: Vec<Event>,
    /// Endpoints at which attempts of this node fail now.
    #[prost(message, repeated, tag = "4")]
    pub attempts: Vec<FailedAttempts>,
    /// The requested series that have traffic.
    #[prost(message, repeated, tag = "5")]
    pub series: Vec<Series>,
    /// Length of the recorded history, in seconds.
    #[prost(uint64, tag = "6")]
    pub recorded: u64,
    /// The reason why the node's certificate needs attention; empty if it does not.
    #[prost(string, tag = "7")]
    pub certificate_problem: String,
    /// The reason why the report is empty, such as `telemetry.share = false`.
    #[prost(string, tag = "8")]
    pub refusal: String,
    /// The response to [`Query::routes_of`].
    #[prost(message, optional, tag = "9")]
    pub route_counts: Option<RouteCounts>,
    /// The response to [`Query::quotas`].
    #[prost(message, optional, tag = "10")]
    pub quota_usage: Option<QuotaUsage>,
    /// In the response to [`Query::timeline`]: the seconds that it covers.
    #[prost(message, optional, tag = "11")]
    pub timeline: Option<TimelineRange>,
    /// Endpoints that the circuit breakers of this node have ejected.
    #[prost(message, repeated, tag = "12")]
    pub ejections: Vec<Ejection>,
    /// The response to [`Query::breakdowns_of`].
    #[prost(message, repeated, tag = "13")]
    pub breakdowns: Vec<NodeBreakdown>,
    /// In the response to [`Query::timeline`]: the calls that still wait.
    #[prost(message, repeated, tag = "14")]
    pub hanging: Vec<HangingCalls>,
    /// In the response to [`Query::links_for`], and in a full report.
    #[prost(message, optional, tag = "15")]
    pub links: Option<NodeLinks>,
}

impl Report {
    /// The response of a node that runs, but reports nothing.
    pub fn refusal(reason: &str) -> Self {
        Self { refusal: reason.to_owned(), ..Self::default() }
    }

    /// The reason why the report lacks the part that was requested.
    pub(crate) fn reason_for_absence(&self) -> &str {
        if self.refusal.is_empty() { "its report is incomplete" } else { &self.refusal }
    }

    /// Decodes the report of another node; `None` if it is malformed or too large.
    pub fn parse(bytes: Bytes) -> Option<Self> {
        if bytes.len() > MAX_REPORT_BYTES || has_more_fields(&bytes, MAX_REPORT_FIELDS) {
            return None;
        }
        Self::decode(bytes).ok()
    }
}

/// The counters of the routes and faults of one node.
#[derive(Clone, PartialEq, Message)]
pub struct RouteCounts {
    /// Backends and mirrors of the service in the query.
    #[prost(message, repeated, tag = "1")]
    pub backends: Vec<BackendCount>,
    /// All faults that the node knows.
    #[prost(message, repeated, tag = "2")]
    pub faults: Vec<FaultCount>,
    /// Seconds by which the clock of the node is ahead of [`Query::now`].
    #[prost(uint64, tag = "3")]
    pub clock_ahead: u64,
    /// Always true. Without it, `starling chaos` of 0.5.0 warns of the node.
    #[prost(bool, tag = "4")]
    pub has_latency_faults: bool,
    /// Always true. Without it, `starling apply` and `starling split` of 0.5.0 need `--force` for some routes.
    #[prost(bool, tag = "5")]
    pub keeps_versions: bool,
}
starling_proto::until_protocol!(6, "delete `has_latency_faults` and `keeps_versions`, and never reuse tags 4 and 5");

/// Requests for one backend of one rule, since the last change of its route.
#[derive(Clone, PartialEq, Message)]
pub struct BackendCount {
    /// The route, and the key in it.
    #[prost(string, tag = "1")]
    pub id: String,
    /// All requests.
    #[prost(uint64, tag = "2")]
    pub requests: u64,
    /// Requests that failed at the backend, or were dropped.
    #[prost(uint64, tag = "3")]
    pub failed: u64,
}

/// A fault on one node.
#[derive(Clone, PartialEq, Message)]
pub struct FaultCount {
    /// Namespace and name.
    #[prost(string, tag = "1")]
    pub name: String,
    /// The fault has not expired.
    #[prost(bool, tag = "2")]
    pub is_running: bool,
    /// Requests or packets that the fault has hit.
    #[prost(uint64, tag = "3")]
    pub hits: u64,
    /// Calls of programs that the fault has hit.
    #[prost(uint64, tag = "4")]
    pub program_hits: u64,
}

/// Calls of local programs that have waited for their response for a second or more.
#[derive(Clone, PartialEq, Eq, Message, serde::Serialize, serde::Deserialize)]
pub struct HangingCalls {
    /// The called service.
    #[prost(string, tag = "1")]
    pub service: String,
    /// Time for which each has waited, in whole seconds.
    #[prost(uint64, tag = "2")]
    pub seconds: u64,
    /// Number of calls.
    #[prost(uint64, tag = "3")]
    pub count: u64,
    /// The calls are messages within TCP connections, which may block on purpose.
    #[prost(bool, tag = "4")]
    pub is_tcp: bool,
}

/// The state of one route.
#[derive(Clone, PartialEq, Message)]
pub struct RouteReport {
    /// The route.
    #[prost(message, required, tag = "1")]
    pub id: RouteId,
    /// Protocol of its last call.
    #[prost(string, tag = "2")]
    pub protocol: String,
    /// The last 10 s.
    #[prost(message, required, tag = "3")]
    pub recent: Counts,
    /// The period of [`Query::window`].
    #[prost(message, required, tag = "4")]
    pub window: Counts,
    /// Requests, connections and flows that are open now.
    #[prost(uint64, tag = "5")]
    pub open: u64,
    /// Time of the last traffic.
    #[prost(uint64, tag = "6")]
    pub last: u64,
    /// The latest run of failures.
    #[prost(message, optional, tag = "7")]
    pub failing: Option<Run>,
    /// The latest run of refusals.
    #[prost(message, optional, tag = "8")]
    pub refused: Option<Run>,
    /// The latest run of slow requests.
    #[prost(message, optional, tag = "9")]
    pub slow: Option<Run>,
    /// Start of the time in which the local program has left all requests without a response; 0 if it responds.
    #[prost(uint64, tag = "10")]
    pub hangs_since: u64,
    /// Usual 95th percentile of the latency in microseconds; 0 if unknown.
    #[prost(uint64, tag = "11")]
    pub usual_p95: u64,
    /// The policies that refused the last refused call.
    #[prost(string, tag = "12")]
    pub refused_by: String,
    /// The callers are clients of an ingress.
    #[prost(bool, tag = "13")]
    pub is_ingress: bool,
    /// An ingress or egress without TLS carries the calls.
    #[prost(bool, tag = "14")]
    pub is_plaintext: bool,
    /// The latest run of calls that a quota refused.
    #[prost(message, optional, tag = "15")]
    pub over_quota: Option<Run>,
    /// The latest run of requests that clients gave up after an unusually long wait.
    #[prost(message, optional, tag = "16")]
    pub timeouts: Option<Run>,
    /// The quota that refused the last call over its limit.
    #[prost(string, tag = "17")]
    pub limited_by: String,
    /// The largest recent runs of failures and timeouts, and the latest one.
    #[prost(message, repeated, tag = "18")]
    pub incidents: Vec<Run>,
    /// For TCP connections, once their usual response time is known.
    #[prost(message, optional, tag = "19")]
    pub tcp: Option<TcpReport>,
    /// Time of the last response of the program.
    #[prost(uint64, tag = "21")]
    pub last_response: u64,
    /// Requests that wait for their response now, without long polls.
    #[prost(uint64, tag = "22")]
    pub waiting: u64,
    /// Usual median of the latency in microseconds; 0 if unknown.
    #[prost(uint64, tag = "23")]
    pub usual_p50: u64,
}

/// How fast the server of TCP connections responds.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct TcpReport {
    /// Usual 95th percentile of the response time, in microseconds.
    #[prost(uint64, tag = "1")]
    pub usual_p95: u64,
    /// The latest run of slow responses.
    #[prost(message, optional, tag = "2")]
    pub slow: Option<Run>,
    /// For each TCP connection whose response is overdue: how long it has waited, in seconds.
    #[prost(uint64, repeated, tag = "3")]
    pub overdue: Vec<u64>,
    /// For how long some response has always been overdue, in seconds.
    #[prost(uint64, tag = "4")]
    pub overdue_for: u64,
}

/// An endpoint whose circuit breaker is not closed.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct Ejection {
    /// Called service.
    #[prost(string, tag = "1")]
    pub service: String,
    /// The [`EndpointId`] as text.
    #[prost(string, tag = "2")]
    pub endpoint: String,
    /// Time since the breaker was last closed, in seconds.
    #[prost(uint64, tag = "3")]
    pub seconds: u64,
}

/// The requests to a service on one node, by one [`Dimension`](crate::Dimension).
#[derive(Clone, PartialEq, Eq, Message, Serialize, Deserialize)]
#[serde(default)]
pub struct NodeBreakdown {
    /// The dimension.
    #[prost(string, tag = "1")]
    pub by: String,
    /// Length of the period, in seconds.
    #[prost(uint64, tag = "2")]
    pub seconds: u64,
    /// Counts by the value of the dimension.
    #[prost(btree_map = "string, message", tag = "3")]
    pub rows: BTreeMap<String, Counts>,
    /// Requests may be missing, for lack of memory.
    #[prost(bool, tag = "4")]
    pub is_incomplete: bool,
    /// The node has received the requests, not sent them.
    #[prost(bool, tag = "5")]
    pub is_inbound: bool,
}

/// Seconds with a symptom, such as failures, that follow each other closely.
#[derive(Clone, Copy, PartialEq, Eq, Message)]
pub struct Run {
    /// First second with the symptom.
    #[prost(uint64, tag = "1")]
    pub first: u64,
    /// Last such second.
    #[prost(uint64, tag = "2")]
    pub last: u64,
    /// Number of such seconds.
    #[prost(uint64, tag = "3")]
    pub hits: u64,
    /// Number of calls with the symptom.
    #[prost(uint64, tag = "4")]
    pub calls: u64,
    /// Whether the run was still going on at the time of the report.
    #[prost(bool, tag = "5")]
    pub is_active: bool,
}

impl Run {
    /// Records `calls` with the symptom.
    pub(crate) fn hit(&mut self, second: u64, calls: u64) {
        if !self.continues_at(second) {
            *self = Self { first: second, ..Self::default() };
        }

        self.hits += u64::from(second != self.last);
        self.last = second;
        self.calls = self.calls.saturating_add(calls);
    }

    /// Whether a hit at `second` belongs to this run. A gap that is long compared with the run's mean gap begins a new run.
    pub(crate) fn continues_at(&self, second: u64) -> bool {
        let max_gap = if self.hits < 3 {
            MAX_RUN_GAP
        } else {
            self.mean_gap().saturating_mul(5).clamp(MAX_QUIET_SECONDS, MAX_RUN_GAP)
        };
        self.hits > 0 && second.saturating_sub(self.last) <= max_gap
    }

    /// Whether the run is still active. It ends after three times its mean gap without a hit, but after 3 to 10 s.
    pub(crate) fn goes_on(&self, now: u64) -> bool {
        self.hits > 0 && now.saturating_sub(self.last) < (3 * self.mean_gap()).clamp(3, MAX_QUIET_SECONDS)
    }

    fn mean_gap(&self) -> u64 {
        self.last.saturating_sub(self.first).div_ceil(self.hits.saturating_sub(1).max(1))
    }

    /// Combines the runs of two routes or nodes. An active run replaces one that is over.
    pub(crate) fn merge(into: &mut Option<Self>, other: Option<Self>) {
        let (Some(own), Some(other)) = (*into, other) else {
            *into = into.or(other);
            return;
        };

        let overlaps = own.first <= other.last && other.first <= own.last;
        *into = Some(if own.is_active == other.is_active && (own.is_active || overlaps) {
            let first = own.first.min(other.first);
            let last = own.last.max(other.last);
            Self { first, last, hits: own.hits.max(other.hits), calls: own.calls.saturating_add(other.calls), ..own }
        } else {
            std::cmp::max_by_key(own, other, |run| (run.is_active, run.last))
        });
    }
}

/// One port of a program that a node offers.
#[derive(Clone, PartialEq, Message)]
pub struct Instance {
    /// Service name.
    #[prost(string, tag = "1")]
    pub service: String,
    /// Address of the program.
    #[prost(string, tag = "2")]
    pub address: String,
    /// Requests in flight.
    #[prost(uint32, tag = "3")]
    pub in_flight: u32,
    /// Concurrency limit; 0: none.
    #[prost(uint32, tag = "4")]
    pub limit: u32,
    /// The reason why the health check fails; empty if it passes, or if the program accepts no connections.
    #[prost(string, tag = "5")]
    pub check_failure: String,
    /// Name of the instance.
    #[prost(string, tag = "6")]
    pub name: String,
    /// See [`EndpointId::port`].
    #[prost(string, tag = "7")]
    pub port: String,
    /// The orchestrator reports the instance as not ready.
    #[prost(bool, tag = "8")]
    pub is_unready: bool,
    /// The calls received in the last minute. If absent, the inbound routes of the service describe the instance.
    #[prost(message, optional, boxed, tag = "9")]
    pub traffic: Option<Box<RouteReport>>,
    /// The node enforces the health check.
    #[prost(bool, tag = "10")]
    pub is_strict: bool,
    /// The instance is an egress, and `address` is that of the external server.
    #[prost(bool, tag = "11")]
    pub is_external: bool,
    /// Restarts of its program since the start of the agent.
    #[prost(uint64, tag = "12")]
    pub restarts: u64,
    /// For an import: the time since it was last healthy, in seconds.
    #[prost(uint64, tag = "13")]
    pub unhealthy_for: u64,
}

impl Instance {
    pub(crate) fn id(&self, node: &str) -> EndpointId {
        match self.name.parse() {
            Ok(instance) => EndpointId { node: node.to_owned(), instance, port: self.port.clone() },
            Err(_) => EndpointId::of_node(node),
        }
    }
}

/// Attempts of a node that failed at one endpoint, whether or not a retry succeeded.
#[derive(Clone, PartialEq, Message)]
pub struct FailedAttempts {
    /// Called service.
    #[prost(string, tag = "1")]
    pub service: String,
    /// Node of the endpoint.
    #[prost(string, tag = "2")]
    pub node: String,
    /// Number of the last error code.
    #[prost(uint32, tag = "3")]
    pub error: u32,
    /// The period in which the attempts failed.
    #[prost(message, required, tag = "4")]
    pub run: Run,
}

/// Counts over time.
#[derive(Clone, PartialEq, Message)]
pub struct Series {
    /// The requested pair, and the direction.
    #[prost(message, required, tag = "1")]
    pub id: RouteId,
    /// Counts by point number, in the encoding of `counts::Periods`.
    #[prost(bytes = "bytes", tag = "2")]
    pub points: Bytes,
}

labels! {
    /// Kind of an [`Event`].
    pub enum EventKind {
        /// The agent started.
        Start = "start",
        /// The agent stopped.
        Stop = "stop",
        /// The agent applied a changed configuration.
        Reload = "reload",
        /// A program no longer serves.
        Unhealthy = "unhealthy",
        /// A program serves again.
        Healthy = "healthy",
        /// A program responds, but does not pass its strict health check.
        Standby = "standby",
        /// A program has opened its port again.
        Restart = "restart",
        /// A container has opened its first port.
        Listening = "listening",
        /// A container has ended.
        Exit = "exit",
        /// An ingress does not serve a public name that a service claims.
        Claim = "claim",
        /// A circuit breaker opened.
        Breaker = "breaker",
        /// A member is down.
        MemberDown = "member-down",
        /// A member that was down is back.
        MemberUp = "member-up",
        /// A member left.
        MemberLeft = "member-left",
        /// A signed document changed.
        Policy = "policy",
        /// The weights of a route changed.
        Split = "split",
        /// An injected fault began or ended.
        Fault = "fault",
        /// A gateway has connected to a linked mesh.
        LinkUp = "link-up",
        /// A gateway has lost its last connection to a linked mesh.
        LinkDown = "link-down",
    }
}

/// Something that happened on a node or in the mesh.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct Event {
    /// Unix milliseconds.
    #[prost(uint64, tag = "1")]
    pub at: u64,
    /// An [`EventKind`], or a kind of a later version.
    #[prost(string, tag = "2")]
    pub kind: String,
    /// The affected node; empty if none.
    #[prost(string, tag = "3")]
    pub node: String,
    /// The affected services, separated by spaces.
    #[prost(string, tag = "4")]
    pub services: String,
    /// Description.
    #[prost(string, tag = "5")]
    pub text: String,
    /// The affected instances, as `INSTANCE.SERVICE.NAMESPACE`, separated by spaces. Stored events may name only services.
    #[prost(string, tag = "6")]
    pub instances: String,
    /// See [`EndpointId::port`].
    #[prost(string, tag = "7")]
    pub port: String,
}

impl Event {
    /// `at`: Unix milliseconds.
    pub fn new(at: u64, kind: EventKind, node: &str, services: &str, text: String) -> Self {
        Self {
            at,
            kind: kind.as_str().to_owned(),
            node: node.to_owned(),
            services: services.to_owned(),
            text,
            ..Self::default()
        }
    }

    /// An event of one endpoint of a service.
    pub fn of_endpoint(at: u64, kind: EventKind, service: &ServiceName, id: &EndpointId, text: String) -> Self {
        let instances = MeshName { service: service.clone(), instance: Some(id.instance.clone()) }.to_string();
        Self { instances, port: id.port.clone(), ..Self::new(at, kind, &id.node, &service.to_string(), text) }
    }

    /// The affected endpoints, with their services.
    pub(crate) fn endpoints(&self) -> impl Iterator<Item = (String, EndpointId)> {
        let named = self.instances.split_whitespace().filter_map(|name| {
            let MeshName { service, instance } = name.parse().ok()?;
            let id = EndpointId { node: self.node.clone(), instance: instance?, port: self.port.clone() };
            Some((service.to_string(), id))
        });

        let unnamed = if self.instances.is_empty() { self.services.as_str() } else { "" };
        named.chain(unnamed.split_whitespace().map(|service| (service.to_owned(), EndpointId::of_node(&self.node))))
    }

    pub(crate) fn is(&self, kind: EventKind) -> bool {
        self.kind == kind.as_str()
    }

    /// Whether every node records it, so that none needs to report it.
    pub(crate) fn is_seen_by_all(&self) -> bool {
        use EventKind::{Fault, MemberDown, MemberLeft, MemberUp, Policy, Split};
        [MemberDown, MemberUp, MemberLeft, Policy, Split, Fault].into_iter().any(|kind| self.is(kind))
    }
}

/// A record of the history on disk: ten seconds of traffic, new events, or the paths at a stop.
#[derive(Clone, PartialEq, Message)]
pub struct Frame {
    /// Last second of the traffic.
    #[prost(uint64, tag = "1")]
    pub second: u64,
    /// The routes with `id`, `protocol` and `window`.
    #[prost(message, repeated, tag = "2")]
    pub routes: Vec<RouteReport>,
    /// New events.
    #[prost(message, repeated, tag = "3")]
    pub events: Vec<Event>,
    /// The calls of the last hour, for `starling plan`.
    #[prost(message, repeated, tag = "4")]
    pub paths: Vec<RecentPath>,
    /// Start of the recording of `paths`; 0 if the frame has none.
    #[prost(uint64, tag = "5")]
    pub paths_since: u64,
    /// There were more paths than could be kept.
    #[prost(bool, tag = "6")]
    pub has_more_paths: bool,
}

/// A path that was called.
#[derive(Clone, PartialEq, Message)]
pub struct RecentPath {
    /// The services; the source is empty if unknown.
    #[prost(message, required, tag = "1")]
    pub pair: Pair,
    /// Empty for TCP and UDP.
    #[prost(string, tag = "2")]
    pub method: String,
    /// Without query.
    #[prost(string, tag = "3")]
    pub path: String,
    /// Time of the last call.
    #[prost(uint64, tag = "4")]
    pub last: u64,
    /// Port of the service; 0 if unknown.
    #[prost(uint32, tag = "5")]
    pub port: u32,
    /// The client named one instance.
    #[prost(bool, tag = "6")]
    pub is_pinned: bool,
}

#[cfg(test)]
mod tests {
    use super::*;

    fn run(seconds: impl IntoIterator<Item = u64>) -> Run {
        let mut run = Run::default();
        seconds.into_iter().for_each(|second| run.hit(second, 1));
        run
    }

    #[test]
    fn frequent_symptom_ends_sooner_than_a_rare_one() {
        assert_eq!([112, 113].map(|now| run(100..=110).goes_on(now)), [true, false]);
        assert_eq!([119, 120].map(|now| run([100, 105, 110]).goes_on(now)), [true, false]);
    }

    #[test]
    fn second_fault_has_its_own_start() {
        assert_eq!(run((100..110).chain(125..130)).first, 125);
        assert_eq!(run([100, 120, 140, 170]).first, 100);
    }

    #[test]
    fn report_of_too_many_routes_is_refused() {
        let report = |routes| Report { routes: vec![RouteReport::default(); routes], ..Report::default() };
        assert!(Report::parse(report(5_000).encode_to_vec().into()).is_some());
        assert!(Report::parse(report(MAX_REPORT_FIELDS + 1).encode_to_vec().into()).is_none());
    }
}
