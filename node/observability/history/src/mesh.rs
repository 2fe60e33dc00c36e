//! The reports of all members, merged: calls by pair of services, endpoints and events.

mod catalog;
mod links;
mod traffic;

use std::collections::{BTreeMap, BTreeSet};
use std::hash::{DefaultHasher, Hash as _, Hasher as _};
use std::time::Duration;

use jiff::Timestamp;
use serde::{Deserialize, Serialize};
use starling_proto::Protocol;

pub use self::catalog::{Catalog, Endpoint, InjectedFault, Member, MemberState, RouteBackend, RouteRule, Service};
pub use self::traffic::{Traffic, add_unreported};
use crate::diagnosis::Diagnosis;
use crate::diagnosis::problem::{MeshProblem, Severity};
use crate::message::{Ejection, Event, EventKind, FailedAttempts, Instance, OTHER, Pair, Report, RouteReport, UNKNOWN};
use crate::traffic_stats::TrafficStats;
use crate::{EndpointId, states};

/// Maximum number of events of the mesh: the newest.
const MAX_EVENTS: usize = 5_000;
const MAX_OTHER_PROBLEMS: usize = 5;
/// Openings of circuit breakers for one endpoint within this time are one event, in milliseconds.
const BREAKER_EVENT_INTERVAL: u64 = 60_000;

/// The report of a member.
#[derive(Debug, Clone)]
pub struct Response {
    /// Name of the member.
    pub node: String,
    /// Decoded report.
    pub report: Report,
    /// Time from the query to the response.
    pub elapsed: Duration,
}

states! {
    /// The reason why the data of a member is missing. `Other` holds an error message.
    pub enum MissingReason {
        /// The member is down, and was not queried.
        Down = "it is down",
    }
}

/// A member whose data is not part of a result.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Missing {
    /// Name of the member.
    pub node: String,
    /// The reason why its data is missing.
    pub reason: MissingReason,
}

/// The state of the whole mesh at one moment.
#[derive(Debug)]
pub struct Mesh {
    /// Members and services, including the endpoints of members that are down.
    pub catalog: Catalog,
    pub(crate) now: u64,
    /// Seconds that the windows cover.
    pub seconds: u64,
    /// Calls by pair of services.
    pub calls: BTreeMap<Pair, Call>,
    /// All calls of each service.
    pub traffic: BTreeMap<String, Traffic>,
    /// All calls of the mesh in the window.
    pub total: Traffic,
    /// Number of pairs whose calls fail or are refused.
    pub failing_calls: usize,
    /// The members that have reported, by name.
    pub nodes: BTreeMap<String, NodeState>,
    /// Hash of the names of the members that have reported.
    pub reporters: u64,
    /// Oldest first.
    pub events: Vec<Event>,
    /// Members without a report, sorted by name.
    pub missing: Vec<Missing>,
    /// Missing members that responded, but without a report.
    pub(crate) refusing: BTreeSet<String>,
    /// Some caller may not have reported its calls.
    pub is_partial: bool,
    /// Worst first.
    pub(crate) problems: Vec<MeshProblem>,
}

/// The calls of one service to another.
#[derive(Debug, Clone, Default)]
pub struct Call {
    /// Summed over all callers.
    pub traffic: Traffic,
    pub(crate) protocol: String,
    pub(crate) refused_by: String,
    pub(crate) limited_by: String,
    pub(crate) is_ingress: bool,
    pub(crate) is_plaintext: bool,
    /// Nodes that sent the calls.
    pub callers: BTreeSet<String>,
    /// Nodes that received them.
    pub servers: BTreeSet<String>,
}

impl Call {
    pub(crate) fn is_tcp(&self) -> bool {
        self.traffic.tcp.is_some() || matches!(self.protocol.parse(), Ok(Protocol::Tcp | Protocol::Detect))
    }
}

/// The state that a member has reported about itself.
#[derive(Debug, Default)]
pub struct NodeState {
    /// Time from the query to the response.
    pub elapsed: Duration,
    /// Empty if the certificate is fine.
    pub certificate_problem: String,
    /// By service.
    pub(crate) programs: BTreeMap<String, BTreeMap<EndpointId, Program>>,
    pub(crate) attempts: Vec<FailedAttempts>,
    pub(crate) ejections: Vec<Ejection>,
    /// The TCP connections that the node has received, by service.
    pub(crate) tcp: BTreeMap<String, Traffic>,
}

/// An endpoint, as its own node sees it.
#[derive(Debug, Clone, Default)]
pub struct Program {
    /// Address, load and health.
    pub instance: Instance,
    /// All attempts that the endpoint has received.
    pub(crate) traffic: Traffic,
    pub(crate) hangs_since: Option<u64>,
    /// `traffic` includes that of other endpoints. A node counts by service until its next tick after a second endpoint appears.
    pub(crate) is_shared: bool,
}

impl Program {
    fn add(&mut self, traffic: &Traffic, hangs_since: u64) {
        self.traffic.add(traffic);
        if hangs_since > 0 {
            self.hangs_since.get_or_insert(hangs_since);
        }
    }
}

impl Mesh {
    /// Merges the responses to a query with this `window`, at the Unix second `now`.
    pub fn new(
        mut catalog: Catalog,
        now: u64,
        window: u64,
        responses: Vec<Response>,
        mut missing: Vec<Missing>,
    ) -> Self {
        for link in &mut catalog.links {
            link.complete(&responses, &missing);
        }

        let (refusals, responses): (Vec<_>, Vec<_>) =
            responses.into_iter().partition(|response| !response.report.refusal.is_empty());
        let refusing = refusals.iter().map(|response| response.node.clone()).collect();
        missing.extend(
            refusals.into_iter().map(|Response { node, report, .. }| Missing { node, reason: report.refusal.into() }),
        );
        missing.sort();

        let recorded = responses.iter().map(|response| response.report.recorded).max().unwrap_or(0);
        let mut mesh = Self {
            is_partial: responses.len() < catalog.members.len(),
            catalog,
            now,
            seconds: window.min(recorded).max(1),
            calls: BTreeMap::new(),
            traffic: BTreeMap::new(),
            total: Traffic::default(),
            failing_calls: 0,
            nodes: BTreeMap::new(),
            reporters: 0,
            events: Vec::new(),
            missing,
            refusing,
            problems: Vec::new(),
        };

        // A suspect that misses the query as well counts as down: gossip waits long if most members are lost.
        for Missing { node, .. } in mesh.missing.iter().filter(|missing| !mesh.refusing.contains(&missing.node)) {
            if let Some(member) =
                mesh.catalog.members.get_mut(node).filter(|member| member.state == MemberState::Suspect)
            {
                member.state = MemberState::Down;
            }
        }

        let mut received: BTreeMap<Pair, Traffic> = BTreeMap::new();
        for response in responses {
            mesh.add_response(response, &mut received);
        }

        for (pair, call) in &mut mesh.calls {
            if let Some(received) = received.remove(pair) {
                if mesh.is_partial {
                    call.traffic.complete(&received, call.callers.is_empty());
                }
                call.traffic.add_response_times(received);
            }
            mesh.traffic.entry(pair.destination.clone()).or_default().add(&call.traffic);
            mesh.total.window.add(&call.traffic.window);
            mesh.failing_calls += usize::from(call.traffic.severity() > Severity::Ok);
        }

        let mut hasher = DefaultHasher::new();
        mesh.nodes.keys().for_each(|node| node.hash(&mut hasher));
        mesh.reporters = hasher.finish();

        mesh.order_events();
        mesh.add_lost_endpoints();
        mesh.problems = Diagnosis::new(&mesh).problems();
        mesh
    }

    /// Time of this snapshot, in Unix seconds.
    pub const fn now(&self) -> u64 {
        self.now
    }

    /// Problems, worst first.
    pub fn problems(&self) -> &[MeshProblem] {
        &self.problems
    }

    /// The calls with traffic in the window.
    pub fn stats(&self) -> StatsReport {
        let has_traffic = |call: &Call| !call.traffic.window.is_empty() || call.traffic.open > 0;
        let calls = self.calls.iter().filter(|(_, call)| has_traffic(call));
        StatsReport {
            seconds: self.seconds,
            calls: calls.map(|(pair, call)| self.call_stats(pair, call)).collect(),
            headline: self.problems.first().and_then(MeshProblem::headline),
            other_problems: self
                .problems
                .iter()
                .skip(1)
                .filter_map(MeshProblem::headline)
                .take(MAX_OTHER_PROBLEMS)
                .collect(),
            missing: self.missing.clone(),
        }
    }

    /// The events of the last `seconds`, oldest first.
    pub fn events(&self, seconds: u64) -> EventsReport {
        let recent = self.events.iter().filter(|event| event.at / 1_000 >= self.now.saturating_sub(seconds));
        EventsReport { events: recent.map(EventReport::from).collect(), missing: self.missing.clone() }
    }

    /// Statistics and caller identity of a pair.
    pub fn call_stats(&self, pair: &Pair, call: &Call) -> CallStats {
        let domain = &self.catalog.mesh;
        let source = &pair.source;
        let identity = if source == UNKNOWN {
            let nodes = call.callers.iter().take(3).map(|node| format!("spiffe://{domain}/node/{node}"));
            nodes.collect::<Vec<_>>().join(", ") + if call.callers.len() > 3 { ", ..." } else { "" }
        } else {
            let (name, namespace) = source.split_once('.').unwrap_or((source, "default"));
            format!("spiffe://{domain}/ns/{namespace}/svc/{name}")
        };

        CallStats {
            source: pair.source.clone(),
            destination: pair.destination.clone(),
            protocol: call.protocol.clone(),
            identity,
            encrypted: !call.is_plaintext,
            ingress: call.is_ingress,
            refused_by: call.refused_by.clone(),
            limited_by: call.limited_by.clone(),
            traffic: call.traffic.stats(self.seconds),
        }
    }

    /// The calls of a service by others.
    pub fn calls_to<'a>(&'a self, service: &'a str) -> impl Iterator<Item = (&'a Pair, &'a Call)> {
        self.calls.range(Pair::new("", service)..).take_while(move |(pair, _)| pair.destination == service)
    }

    /// The program of an endpoint, if its node has reported it.
    pub fn program(&self, service: &str, id: &EndpointId) -> Option<&Program> {
        self.nodes.get(&id.node)?.programs.get(service)?.get(id)
    }

    fn add_response(&mut self, Response { node, report, elapsed }: Response, received: &mut BTreeMap<Pair, Traffic>) {
        let Report { routes, instances, events, attempts, ejections, certificate_problem, .. } = report;
        let mut by_service: BTreeMap<String, Program> = BTreeMap::new();

        for mut route in routes {
            let traffic = Traffic::take(&mut route, self.now);
            let RouteReport { id, protocol, hangs_since, .. } = route;
            let call = self.calls.entry(id.pair.clone()).or_default();
            call.is_ingress |= route.is_ingress;
            call.is_plaintext |= route.is_plaintext;
            if call.protocol.is_empty() || !id.inbound {
                call.protocol = protocol;
            }
            set_if_known(&mut call.refused_by, route.refused_by);
            set_if_known(&mut call.limited_by, route.limited_by);

            if !id.inbound {
                call.callers.insert(node.clone());
                call.traffic.add(&traffic);
                continue;
            }
            call.servers.insert(node.clone());
            by_service.entry(id.pair.destination.clone()).or_default().add(&traffic, hangs_since.min(self.now));
            received.entry(id.pair).or_default().add(&traffic);
        }

        // A node speaks only for itself; members and documents are taken from this node's own record.
        let is_own = node == self.catalog.node;
        self.events.extend(events.into_iter().filter(|event| is_own || !event.is_seen_by_all()));

        let programs = self.programs(&node, instances, &by_service);
        let received = by_service.into_iter().map(|(service, program)| (service, program.traffic));
        let tcp = received.filter(|(_, traffic)| traffic.tcp.is_some()).collect();
        self.nodes.insert(node, NodeState { elapsed, certificate_problem, programs, attempts, ejections, tcp });
    }

    /// The programs of a node, by service and endpoint. An instance without its own counts gets those in `by_service`,
    /// which are the sums for its service on this node.
    fn programs(
        &self,
        node: &str,
        instances: Vec<Instance>,
        by_service: &BTreeMap<String, Program>,
    ) -> BTreeMap<String, BTreeMap<EndpointId, Program>> {
        let mut counts: BTreeMap<String, usize> = BTreeMap::new();
        for instance in &instances {
            *counts.entry(instance.service.clone()).or_default() += 1;
        }

        let mut programs: BTreeMap<_, BTreeMap<_, _>> = BTreeMap::new();
        for mut instance in instances {
            let mut program = Program::default();
            if let Some(mut own) = instance.traffic.take() {
                program.add(&Traffic::take(&mut own, self.now), own.hangs_since.min(self.now));
            } else if let Some(all) = by_service.get(&instance.service) {
                program = Program { is_shared: counts[&instance.service] > 1, ..all.clone() };
            }

            let id = instance.id(node);
            programs.entry(instance.service.clone()).or_default().insert(id, Program { instance, ..program });
        }
        programs
    }

    /// Sorts the events by time, drops repeated openings of circuit breakers, and keeps the newest [`MAX_EVENTS`].
    fn order_events(&mut self) {
        self.events.sort_by_key(|event| event.at);

        let mut opened = BTreeMap::new();
        self.events.retain(|event| {
            if !event.is(EventKind::Breaker) {
                return true;
            }
            let next = opened.entry(event.endpoints().next()).or_insert(0);
            let is_new = event.at >= *next;
            if is_new {
                *next = event.at.saturating_add(BREAKER_EVENT_INTERVAL);
            }
            is_new
        });

        self.events.drain(..self.events.len().saturating_sub(MAX_EVENTS));
    }

    /// Adds what gossip's catalog lacks: the endpoints of members that are down, and called services without any endpoint.
    fn add_lost_endpoints(&mut self) {
        let Catalog { members, services, .. } = &mut self.catalog;
        for (pair, call) in self.calls.iter().filter(|(pair, _)| pair.destination != OTHER) {
            if !services.contains_key(&pair.destination) {
                services.insert(
                    pair.destination.clone(),
                    Service { protocol: call.protocol.clone(), ..Service::default() },
                );
            }
        }

        let is_down = |event: &&Event| members.get(&event.node).is_some_and(Member::is_down);
        let outages = self.events.iter().filter(|event| event.is(EventKind::MemberDown)).filter(is_down);
        let latest: BTreeMap<_, _> = outages.map(|event| (&event.node, event)).collect();
        for (service, id) in latest.into_values().flat_map(Event::endpoints) {
            services.entry(service).or_default().endpoints.insert(id, Endpoint::Down);
        }
    }
}

fn set_if_known(text: &mut String, reported: String) {
    if !reported.is_empty() {
        *text = reported;
    }
}

/// `starling stat --mesh`, `top` and `edges`.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub struct StatsReport {
    /// Length of the period, in seconds.
    pub seconds: u64,
    /// Sorted by destination, then source.
    pub calls: Vec<CallStats>,
    /// The worst problem now.
    pub headline: Option<String>,
    /// The next worst problems, including the consequences of the worst one.
    pub other_problems: Vec<String>,
    /// Members that are not included.
    pub missing: Vec<Missing>,
}

/// The calls of one service to another, on all nodes.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub struct CallStats {
    /// Calling service, or `unknown`.
    pub source: String,
    /// Called service.
    pub destination: String,
    /// Protocol of the last call.
    pub protocol: String,
    /// Authenticated SPIFFE id of the caller: its service, or else its nodes.
    pub identity: String,
    /// False if an ingress or egress without TLS carries the calls. Between nodes there is always mutual TLS.
    pub encrypted: bool,
    /// The callers are clients of an ingress.
    pub ingress: bool,
    /// The policies that refused the last refused call.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub refused_by: String,
    /// The quota that refused the last call over its limit.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub limited_by: String,
    /// Rates and percentiles.
    #[serde(flatten)]
    pub traffic: TrafficStats,
}

/// `starling events`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct EventsReport {
    /// Oldest first.
    pub events: Vec<EventReport>,
    /// Members whose own events are not included.
    pub missing: Vec<Missing>,
}

/// One line of `starling events`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct EventReport {
    /// On the clock of the node that received the request.
    pub time: Timestamp,
    /// Such as `member-down`.
    pub kind: String,
    /// The affected node; empty if none.
    pub node: String,
    /// The affected services.
    pub services: Vec<String>,
    /// The affected instances, as `INSTANCE.SERVICE.NAMESPACE`.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub instances: Vec<String>,
    /// The affected port, unless it is the default port.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub port: String,
    /// Description.
    pub text: String,
}

impl From<&Event> for EventReport {
    fn from(event: &Event) -> Self {
        Self {
            time: Timestamp::from_millisecond(event.at.cast_signed()).unwrap_or_default(),
            kind: event.kind.clone(),
            node: event.node.clone(),
            services: event.services.split_whitespace().map(str::to_owned).collect(),
            instances: event.instances.split_whitespace().map(str::to_owned).collect(),
            port: event.port.clone(),
            text: event.text.clone(),
        }
    }
}

#[cfg(test)]
mod tests {
    use starling_proto::ErrorCode;

    use super::*;
    use crate::Counts;
    use crate::testing::{Simulation, errors, requests};

    /// `web` on a sends 10 requests to `orders` on b, of which 2 succeed only at the second attempt.
    fn retried() -> Simulation {
        let mut mesh = Simulation::new(&[("a", &["web"]), ("b", &["orders"])]);
        mesh.run(1, |mesh| {
            mesh.sent("a", "web", "orders", Counts { retries: 2, ..requests(10, 5) });
            mesh.received("b", "web", "orders", Counts { retries: 2, ..requests(10, 5) });
            mesh.received("b", "web", "orders", errors(2, ErrorCode::Overloaded));
        });
        mesh
    }

    #[test]
    fn request_counts_once_whichever_of_its_nodes_responds() {
        for silent in [&[][..], &["a"], &["b"]] {
            let mut mesh = retried();
            mesh.silent = silent.iter().map(|node| (*node).to_owned()).collect();
            let stats = mesh.merged().stats();
            let [call] = &stats.calls[..] else { panic!("{stats:?}") };
            assert_eq!((call.traffic.requests, call.traffic.failed, call.traffic.retries), (10, 0, 2), "{silent:?}");
            assert_eq!(stats.missing.iter().map(|missing| &*missing.node).collect::<Vec<_>>(), silent);
        }
    }

    #[test]
    fn calls_of_a_missing_caller_are_added_to_those_of_the_others() {
        let mut mesh = Simulation::new(&[("a", &["web"]), ("b", &["orders"]), ("c", &["web"])]);
        mesh.run(1, |mesh| {
            for node in ["a", "c"] {
                mesh.call(node, "web", "b", "orders", &requests(7, 5));
            }
        });
        mesh.silent.insert("c".to_owned());
        assert_eq!(mesh.merged().stats().calls[0].traffic.requests, 14);
    }

    #[test]
    fn refusals_of_a_missing_caller_count_as_refused() {
        let mut mesh = Simulation::new(&[("a", &["web"]), ("b", &["orders"]), ("c", &["web"])]);
        for node in ["a", "c"] {
            mesh.run(1, |mesh| mesh.call(node, "web", "b", "orders", &errors(7, ErrorCode::Denied)));
        }
        mesh.silent.insert("c".to_owned());
        let traffic = mesh.merged().stats().calls.remove(0).traffic;
        assert_eq!((traffic.requests, traffic.refused), (14, 14));
    }

    #[test]
    fn percentiles_are_those_of_all_nodes_together() {
        let mut mesh = Simulation::new(&[("a", &["web"]), ("b", &["orders"]), ("c", &["web"])]);
        mesh.run(1, |mesh| {
            mesh.call("a", "web", "b", "orders", &requests(995, 2));
            mesh.call("c", "web", "b", "orders", &requests(5, 900));
        });
        let call = &mesh.merged().stats().calls[0];
        assert_eq!((call.traffic.p50, call.traffic.p99), (Some(0.002), Some(0.002)));
        assert_eq!(call.identity, "spiffe://shop.example/ns/default/svc/web");
    }

    #[test]
    fn breaker_that_opens_on_many_nodes_is_one_event() {
        let mut mesh = Simulation::new(&[("a", &[]), ("b", &["orders"]), ("c", &[])]);
        for node in ["a", "c"] {
            mesh.event(node, EventKind::Breaker, "b", "orders");
        }
        assert_eq!(mesh.merged().events(60).events.len(), 1);
    }
}
