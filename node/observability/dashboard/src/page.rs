//! The data of one view of the dashboard. The node filters and sorts, so that a page never loads the whole mesh.

use std::cell::LazyCell;
use std::cmp::Reverse;
use std::collections::{BTreeMap, HashSet};

use serde::{Deserialize, Serialize};
use starling_history::{
    ALL, BUCKET, Call, CallStats, Cause, Diagnosis, Endpoint, EndpointId, EventKind, EventReport, HOUR, InjectedFault,
    LimitView, LinkReport, Member, MemberState, Mesh, Missing, Pair, SeriesQuery, Severity, Traffic, TrafficStats,
};

use crate::charts::{Axis, Chart, Charts};
use crate::problem::ProblemView;
use crate::rules::RuleView;

/// Maximum number of services on the map. With more, the page offers filters.
const MAX_DRAWN: usize = 60;
/// Maximum number of calls on the map.
const MAX_DRAWN_CALLS: usize = 250;
/// Maximum number of rows of a table of calls, and of the table of services.
const MAX_CALL_ROWS: usize = 40;
const MAX_SERVICE_ROWS: usize = 100;
/// Maximum number of endpoints of a service in a list, and in its own view. Those with a fault come first.
const MAX_LISTED_ENDPOINTS: usize = 12;
const MAX_ENDPOINTS: usize = 50;
/// With more members than this, each zone shows those that need attention and [`MEMBERS_PER_ZONE`] more.
const MAX_MEMBERS: usize = 60;
const MEMBERS_PER_ZONE: usize = 10;
const MAX_SERVICES_PER_MEMBER: usize = 4;
const MAX_NAMESPACES: usize = 200;
/// Maximum number of names that a filter offers.
const MAX_CHOICES: usize = 2_000;
const MAX_PROBLEMS: usize = 30;
const MAX_EVENTS: usize = 30;
/// Number of points of a series, at most.
const POINTS: u64 = 60;

/// A view of the dashboard.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum View {
    /// Only the headline and the chart of the whole mesh.
    #[default]
    Summary,
    /// The service map.
    Map,
    /// The list of services.
    Services,
    /// One service.
    Service,
    /// The list of members.
    Members,
    /// The names that the filters of the log search offer.
    Logs,
    /// The calls that policies refused.
    Policy,
}

/// The query string of `GET /v1/mesh`.
#[derive(Debug, Clone, Default, PartialEq, Eq, PartialOrd, Ord, Deserialize)]
#[serde(default)]
pub struct PageQuery {
    /// The view.
    pub view: View,
    /// Search text; for [`View::Service`] the name.
    pub q: String,
    /// Length of the charts in seconds, 5 to 60 minutes.
    pub range: u64,
}

/// The services, calls and members that a view shows.
#[derive(Debug)]
pub struct Selection<'m> {
    mesh: &'m Mesh,
    axis: Axis,
    services: Vec<&'m str>,
    calls: Vec<&'m Pair>,
    members: Vec<&'m str>,
    /// Number of services or members that match, also those that are not shown.
    matches: usize,
    namespaces: Vec<Namespace>,
    zones: BTreeMap<String, usize>,
    choices: Choices,
    max_endpoints: usize,
    links: &'m [LinkReport],
}

impl<'m> Selection<'m> {
    /// Applies the filter of a view.
    pub fn new(mesh: &'m Mesh, query: &PageQuery) -> Self {
        let range = query.range.clamp(300, HOUR);
        let step = range.div_ceil(POINTS * BUCKET) * BUCKET;
        let points = range / step;
        let mut selection = Self {
            mesh,
            axis: Axis { start: (mesh.now() / BUCKET * BUCKET).saturating_sub(points * step), step, points },
            services: Vec::new(),
            calls: Vec::new(),
            members: Vec::new(),
            matches: 0,
            namespaces: Vec::new(),
            zones: BTreeMap::new(),
            choices: Choices::default(),
            max_endpoints: MAX_LISTED_ENDPOINTS,
            links: if query.view == View::Map { &mesh.catalog.links } else { &[] },
        };

        let calls = mesh.calls.iter().filter(|(_, call)| call.traffic.last + range >= mesh.now());
        let text = query.q.trim().to_lowercase();
        match query.view {
            View::Summary => {}
            View::Map => selection.select_map(calls, &text),
            View::Services => {
                let matching = mesh.catalog.services.keys().filter(|name| name.contains(&text));
                selection.set_services(matching.map(|name| &**name).collect(), MAX_SERVICE_ROWS);
            }
            View::Service => {
                let rows = |end: fn(&Pair) -> &str| {
                    most_urgent(calls.clone().filter(|(pair, _)| end(pair) == text).collect(), MAX_CALL_ROWS)
                };
                selection.calls.extend(rows(|pair| &pair.destination));
                selection.calls.extend(rows(|pair| &pair.source).filter(|pair| pair.destination != text));
                selection.services.extend(mesh.catalog.services.get_key_value(&text).map(|(name, _)| &**name));
                selection.max_endpoints = MAX_ENDPOINTS;
            }
            View::Members => selection.select_members(&text),
            View::Logs => {
                selection.choices = Choices {
                    service: mesh.catalog.services.keys().take(MAX_CHOICES).cloned().collect(),
                    node: mesh.catalog.members.keys().take(MAX_CHOICES).cloned().collect(),
                };
            }
            View::Policy => {
                let refused = mesh.calls.iter().filter(|(_, call)| call.traffic.refused.is_some());
                selection.calls = refused.map(|(pair, _)| pair).take(MAX_CALL_ROWS).collect();
            }
        }
        selection
    }

    /// The query for the chart of the whole mesh, which all views share, and that for the other charts.
    pub fn series_queries(&self) -> [SeriesQuery; 2] {
        let Axis { start, step, points } = self.axis;
        let services = self.services.iter().map(|service| Pair::new(ALL, service));
        let mut pairs: Vec<Pair> = services.chain(self.calls.iter().map(|pair| (*pair).clone())).collect();
        pairs.sort();
        [vec![Pair::new(ALL, ALL)], pairs].map(|pairs| SeriesQuery { start, step, points, pairs })
    }

    /// The page, with the charts of [`Self::series_queries`].
    pub fn page(self, charts: [&Charts; 2]) -> Page {
        let mesh = self.mesh;
        let mut missing: Vec<Missing> =
            mesh.missing.iter().chain(charts.iter().flat_map(|charts| &charts.missing)).cloned().collect();
        missing.sort_by(|a, b| a.node.cmp(&b.node));
        missing.dedup_by(|a, b| a.node == b.node);

        let series =
            |pair: Pair| charts.iter().find_map(|charts| charts.by_pair.get(&pair)).cloned().unwrap_or_default();
        let diagnosis = LazyCell::new(|| Diagnosis::new(mesh));
        let call = |pair: &&Pair| {
            let call = &mesh.calls[*pair];
            let refusals = call.traffic.refused.map(|run| Refusals { count: run.calls, since: run.first });
            PageCall { stats: mesh.call_stats(pair, call), refusals, series: series((*pair).clone()) }
        };
        let calls = self.calls.iter().map(call).collect();
        let services = self.services.iter().map(|name| self.service(&diagnosis, name, series(Pair::new(ALL, name))));
        let services = services.collect();

        let is_marked = |kind: &str| kind != EventKind::Breaker.as_str();
        let events = mesh.events.iter().rev().filter(|event| is_marked(&event.kind)).take(MAX_EVENTS);
        Page {
            mesh: Summary {
                name: mesh.catalog.mesh.clone(),
                node: mesh.catalog.node.clone(),
                version: env!("CARGO_PKG_VERSION"),
                captured: mesh.catalog.is_captured,
                now: mesh.now(),
                seconds: mesh.seconds,
                members: mesh.catalog.members.values().filter(|member| member.state != MemberState::Left).count(),
                missing,
                services: mesh.catalog.services.len(),
                calls: mesh.calls.len(),
                failing_calls: mesh.failing_calls,
                problems: mesh.problems().len(),
                namespace: common_namespace(mesh),
                faults: mesh.catalog.faults.iter().map(RunningFault::from).collect(),
            },
            axis: self.axis,
            problems: mesh.problems().iter().take(MAX_PROBLEMS).map(ProblemView::from).collect(),
            events: events.map(EventReport::from).collect(),
            total: Total { stats: mesh.total.stats(mesh.seconds), series: series(Pair::new(ALL, ALL)) },
            services,
            calls,
            members: self.members(),
            matches: self.matches,
            namespaces: self.namespaces,
            zones: self.zones,
            choices: self.choices,
            links: self.links.to_vec(),
            rules: Vec::new(),
            limits: Vec::new(),
        }
    }

    /// `text` is part of a name, `failing`, `host:NAME`, or `.NAMESPACE`. All but the last include direct neighbours.
    fn select_map(&mut self, all: impl Iterator<Item = (&'m Pair, &'m Call)>, text: &str) {
        let mesh = self.mesh;
        let services = &mesh.catalog.services;

        let headlines = mesh.problems().iter().filter(|problem| text == "failing" && problem.headline().is_some());
        let failing: HashSet<&str> = headlines.map(|problem| &*problem.subject).collect();
        let is_hit = |name: &str| {
            if text == "failing" {
                return failing.contains(name);
            }
            if let Some(node) = text.strip_prefix("host:") {
                return services.get(name).is_some_and(|service| service.endpoints.keys().any(|id| id.node == node));
            }
            match text.strip_prefix('.') {
                Some(wanted) => namespace(name) == wanted,
                None => name.contains(text),
            }
        };

        let mut names: HashSet<&str> = services.keys().map(|name| &**name).filter(|name| is_hit(name)).collect();
        let mut calls = Vec::new();
        for (pair, call) in all {
            let is_source_hit = is_hit(&pair.source);
            let is_destination_hit = is_hit(&pair.destination);
            if is_source_hit {
                names.insert(&pair.source);
            }
            if is_destination_hit {
                names.insert(&pair.destination);
            }

            let is_shown = if text == "failing" {
                is_destination_hit || call.traffic.severity() > Severity::Ok
            } else if text.starts_with('.') {
                is_source_hit && is_destination_hit
            } else {
                is_source_hit || is_destination_hit
            };
            if is_shown {
                calls.push((pair, call));
            }
        }

        let ends: HashSet<&str> = calls.iter().flat_map(|(pair, _)| [&*pair.source, &*pair.destination]).collect();
        names.extend(&ends);

        // Services without traffic give way to those with some.
        if names.len() > MAX_DRAWN && (1..=MAX_DRAWN).contains(&ends.len()) {
            names = ends;
        }

        let is_drawn = names.len() <= MAX_DRAWN;
        self.calls = most_urgent(calls, if is_drawn { MAX_DRAWN_CALLS } else { MAX_CALL_ROWS }).collect();
        let offered = services.keys().map(|name| &**name).filter(|name| names.contains(name));
        if is_drawn {
            self.set_services(offered.collect(), MAX_DRAWN);
        } else {
            self.namespaces = self.namespaces_of(offered);
        }
        self.matches = names.len();
    }

    fn namespaces_of(&self, names: impl Iterator<Item = &'m str>) -> Vec<Namespace> {
        let mut counts: BTreeMap<&str, (usize, usize)> = BTreeMap::new();
        for name in names {
            let (services, failing) = counts.entry(namespace(name)).or_default();
            *services += 1;
            *failing +=
                usize::from(self.mesh.traffic.get(name).is_some_and(|traffic| traffic.severity() > Severity::Ok));
        }

        let listed = |(name, (services, failing)): (&str, _)| Namespace { name: name.to_owned(), services, failing };
        let mut namespaces: Vec<_> = counts.into_iter().map(listed).collect();
        namespaces.sort_by_key(|namespace| Reverse((namespace.failing, namespace.services)));
        namespaces.truncate(MAX_NAMESPACES);
        namespaces
    }

    /// Services with a problem come first, in the order of the problems.
    fn set_services(&mut self, mut names: Vec<&'m str>, limit: usize) {
        let problems =
            self.mesh.problems().iter().enumerate().rev().filter(|(_, problem)| problem.severity > Severity::Ok);
        let ranks: BTreeMap<&str, usize> =
            problems.filter_map(|(rank, problem)| Some((problem.service.as_deref()?, rank))).collect();

        let key = |name: &&str| {
            (ranks.get(name).copied().unwrap_or(usize::MAX), Reverse(self.mesh.traffic.get(*name).map(urgency)))
        };
        names.sort_by_cached_key(key);
        self.matches = names.len();
        names.truncate(limit);
        self.services = names;
    }

    fn select_members(&mut self, text: &str) {
        let members = &self.mesh.catalog.members;
        let is_hit = |name: &str, member: &Member| {
            let is_property = [member.zone.as_str(), member.version.as_str(), member.state.as_str()]
                .iter()
                .any(|property| property.to_lowercase() == text);
            if members.contains_key(text) { name == text } else { name.contains(text) || is_property }
        };

        let mut found: Vec<_> = members.iter().filter(|(name, member)| is_hit(name, member)).collect();
        self.matches = found.len();
        for (_, member) in &found {
            *self.zones.entry(member.zone.clone()).or_default() += 1;
        }

        let is_fine = |name: &str, member: &Member| {
            member.state == MemberState::Left || self.member_reason(name, member).is_empty()
        };
        found.sort_by_key(|(name, member)| (&member.zone, is_fine(name, member)));

        let mut shown: BTreeMap<&str, usize> = BTreeMap::new();
        found.retain(|(name, member)| {
            let count = shown.entry(&member.zone).or_default();
            *count += usize::from(is_fine(name, member));
            self.matches <= MAX_MEMBERS || *count <= MEMBERS_PER_ZONE
        });
        self.members = found.into_iter().map(|(name, _)| &**name).collect();
    }

    /// The reason why a member needs attention; empty if it does not.
    fn member_reason(&self, name: &str, member: &Member) -> String {
        if member.certificate > 0 && member.certificate <= self.mesh.now() {
            return "its certificate has expired".to_owned();
        }
        if member.is_down() {
            return "it responds to no probe".to_owned();
        }
        if member.flapping {
            return "it fails and returns again and again".to_owned();
        }
        if let Ok(at) = self.mesh.missing.binary_search_by(|missing| (*missing.node).cmp(name)) {
            return self.mesh.missing[at].reason.to_string();
        }
        self.mesh.nodes.get(name).map_or_default(|state| state.certificate_problem.clone())
    }

    fn members(&self) -> Vec<PageMember> {
        if self.members.is_empty() {
            return Vec::new();
        }

        let mut offered: BTreeMap<&str, Vec<String>> = self.members.iter().map(|name| (*name, Vec::new())).collect();
        for (name, service) in &self.mesh.catalog.services {
            for id in service.endpoints.keys() {
                if let Some(services) = offered.get_mut(&*id.node)
                    && services.len() < MAX_SERVICES_PER_MEMBER
                    && !services.contains(name)
                {
                    services.push(name.clone());
                }
            }
        }

        let member = |name: &&'m str| {
            let member = self.mesh.catalog.members[*name].clone();
            PageMember {
                name: (*name).to_owned(),
                reason: self.member_reason(name, &member),
                response: self.mesh.nodes.get(*name).map(|state| state.elapsed.as_secs_f64()),
                services: offered.remove(name).unwrap_or_default(),
                member,
            }
        };
        self.members.iter().map(member).collect()
    }

    fn service(&self, diagnosis: &Diagnosis<'_>, name: &str, series: Chart) -> PageService {
        let mesh = self.mesh;
        let service = &mesh.catalog.services[name];

        let endpoint = |(id, endpoint): (&EndpointId, &Endpoint)| {
            let fault = diagnosis.of_endpoint(name, id, *endpoint);
            let (state, reason) = match (&fault, endpoint) {
                (Some(fault), _) if fault.kind.is_loss() => (EndpointHealth::Down, fault.text.clone()),
                (Some(fault), _) if fault.kind == Cause::Overload => (EndpointHealth::Limit, fault.text.clone()),
                (Some(fault), _) => (EndpointHealth::Degraded, fault.text.clone()),
                (None, Endpoint::Ready) => (EndpointHealth::Ready, String::new()),
                (None, Endpoint::Standby) => (EndpointHealth::Standby, String::new()),
                (None, Endpoint::Held) => (EndpointHealth::Down, "it is held".to_owned()),
                (None, Endpoint::Starting) => (EndpointHealth::Degraded, "it has not opened a port yet".to_owned()),
                (None, Endpoint::Unhealthy | Endpoint::Down) => (EndpointHealth::Down, "it is unhealthy".to_owned()),
                (None, Endpoint::Draining) => (EndpointHealth::Degraded, "it drains".to_owned()),
            };
            let instance = mesh.program(name, id).map_or_default(|program| program.instance.clone());

            PageEndpoint {
                node: id.node.clone(),
                instance: id.own_name().map_or_default(ToString::to_string),
                port: id.port.clone(),
                name: id.to_string(),
                version: service.versions.get(id).cloned().unwrap_or_default(),
                address: instance.address,
                state,
                since: fault.map(|fault| fault.at),
                reason,
                in_flight: instance.in_flight,
                limit: instance.limit,
            }
        };
        let mut endpoints: Vec<_> = service.endpoints.iter().map(endpoint).collect();
        endpoints.sort_by_key(|endpoint| matches!(endpoint.state, EndpointHealth::Ready | EndpointHealth::Standby));

        let all = endpoints.len();
        let is_usable = |state| !matches!(state, EndpointHealth::Down | EndpointHealth::Standby);
        let up = endpoints.iter().filter(|endpoint| is_usable(endpoint.state)).count();
        endpoints.truncate(self.max_endpoints);
        PageService {
            name: name.to_owned(),
            protocol: service.protocol.clone(),
            port: service.port,
            endpoints,
            all_endpoints: all,
            usable_endpoints: up,
            stats: mesh.traffic.get(name).map_or_default(|traffic| traffic.stats(mesh.seconds)),
            series,
        }
    }
}

fn most_urgent<'m>(mut calls: Vec<(&'m Pair, &Call)>, limit: usize) -> impl Iterator<Item = &'m Pair> {
    calls.sort_by_cached_key(|(_, call)| Reverse(urgency(&call.traffic)));
    calls.into_iter().take(limit).map(|(pair, _)| pair)
}

fn urgency(traffic: &Traffic) -> (Severity, u64, u64) {
    (traffic.severity(), traffic.window.calls(), traffic.open)
}

fn namespace(service: &str) -> &str {
    service.split_once('.').map_or("default", |(_, namespace)| namespace)
}

/// The namespace of all services, which the page need not repeat; empty if there are several.
fn common_namespace(mesh: &Mesh) -> String {
    let mut all = mesh.catalog.services.keys().map(|name| namespace(name));
    let first = all.next().unwrap_or_default();
    if all.all(|other| other == first) { first.to_owned() } else { String::new() }
}

/// The response of `GET /v1/mesh`. Times are Unix seconds, latencies seconds.
#[derive(Debug, Serialize)]
pub struct Page {
    mesh: Summary,
    axis: Axis,
    problems: Vec<ProblemView>,
    /// Newest first.
    events: Vec<EventReport>,
    total: Total,
    services: Vec<PageService>,
    calls: Vec<PageCall>,
    members: Vec<PageMember>,
    matches: usize,
    /// Only if the map has too many services.
    namespaces: Vec<Namespace>,
    /// Number of matching members by zone.
    zones: BTreeMap<String, usize>,
    choices: Choices,
    /// Only for the map.
    links: Vec<LinkReport>,
    /// The rules of the routes of the service in [`View::Service`].
    pub rules: Vec<RuleView>,
    /// The limits of that service's quotas.
    pub limits: Vec<LimitView>,
}

/// The names that the filters of the log search offer.
#[derive(Debug, Default, Serialize)]
struct Choices {
    service: Vec<String>,
    node: Vec<String>,
}

#[derive(Debug, Serialize)]
struct Summary {
    name: String,
    node: String,
    version: &'static str,
    captured: Option<bool>,
    now: u64,
    /// Length of the period of all statistics.
    seconds: u64,
    members: usize,
    missing: Vec<Missing>,
    services: usize,
    /// Pairs of services with traffic in the last hour.
    calls: usize,
    failing_calls: usize,
    problems: usize,
    namespace: String,
    faults: Vec<RunningFault>,
}

/// A fault of `starling chaos`.
#[derive(Debug, Serialize)]
struct RunningFault {
    name: String,
    effect: String,
    /// In Unix seconds.
    until: Option<u64>,
}

impl From<&InjectedFault> for RunningFault {
    fn from(fault: &InjectedFault) -> Self {
        Self { name: fault.name.clone(), effect: fault.effect.clone(), until: fault.until.map(|millis| millis / 1_000) }
    }
}

#[derive(Debug, Serialize)]
struct Total {
    #[serde(flatten)]
    stats: TrafficStats,
    series: Chart,
}

#[derive(Debug, Serialize)]
struct PageCall {
    #[serde(flatten)]
    stats: CallStats,
    /// The latest run of refusals.
    refusals: Option<Refusals>,
    series: Chart,
}

#[derive(Debug, Serialize)]
struct Refusals {
    count: u64,
    since: u64,
}

#[derive(Debug, Serialize)]
struct PageService {
    name: String,
    protocol: String,
    port: u16,
    endpoints: Vec<PageEndpoint>,
    all_endpoints: usize,
    usable_endpoints: usize,
    #[serde(flatten)]
    stats: TrafficStats,
    series: Chart,
}

#[derive(Debug, Serialize)]
struct PageEndpoint {
    node: String,
    /// Empty if the instance is named after its node.
    instance: String,
    /// Empty for the default port.
    port: String,
    /// Node, instance and port, as `reason` names them.
    name: String,
    /// Empty if the instance has no `version` label.
    version: String,
    address: String,
    state: EndpointHealth,
    since: Option<u64>,
    reason: String,
    in_flight: u32,
    limit: u32,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
#[serde(rename_all = "lowercase")]
enum EndpointHealth {
    Ready,
    Standby,
    Degraded,
    /// At its concurrency limit.
    Limit,
    Down,
}

#[derive(Debug, Serialize)]
struct PageMember {
    name: String,
    #[serde(flatten)]
    member: Member,
    reason: String,
    /// Time until the member's response to the query.
    response: Option<f64>,
    /// At most [`MAX_SERVICES_PER_MEMBER`] of the member's services.
    services: Vec<String>,
}

#[derive(Debug, Serialize)]
struct Namespace {
    name: String,
    services: usize,
    failing: usize,
}

#[cfg(test)]
mod tests {
    use starling_history::testing::{Simulation, errors, requests};
    use starling_proto::ErrorCode;

    use super::*;
    use crate::charts::tests::query_charts;

    fn page(simulation: &Simulation, view: View, q: &str) -> Page {
        let mesh = simulation.merged();
        let selection = Selection::new(&mesh, &PageQuery { view, q: q.to_owned(), range: 600 });
        let charts = selection.series_queries().map(|query| query_charts(simulation, &query));
        selection.page(charts.each_ref())
    }

    fn names(page: &Page) -> Vec<&str> {
        page.services.iter().map(|service| &*service.name).collect()
    }

    /// Ten namespaces of ten services on one node each; `s0` calls the others, and `s3.team7` fails.
    fn teams() -> Simulation {
        let services: Vec<Vec<String>> =
            (0..10).map(|team| (0..10).map(|n| format!("s{n}.team{team}")).collect()).collect();
        let names: Vec<Vec<&str>> = services.iter().map(|team| team.iter().map(|name| &**name).collect()).collect();
        let nodes: Vec<String> = (0..10).map(|team| format!("n{team}")).collect();
        let mut mesh =
            Simulation::new(&nodes.iter().zip(&names).map(|(node, names)| (&**node, &**names)).collect::<Vec<_>>());
        mesh.run(20, |mesh| {
            for (node, names) in nodes.iter().zip(&names) {
                names[1..].iter().for_each(|name| mesh.call(node, names[0], node, name, &requests(5, 3)));
            }
            mesh.call("n7", "s0.team7", "n7", "s3.team7", &errors(5, ErrorCode::Overloaded));
        });
        mesh
    }

    #[test]
    fn large_map_offers_namespaces_and_is_drawn_after_a_filter() {
        let mesh = teams();
        let all = page(&mesh, View::Map, "");
        assert_eq!((all.matches, all.services.len(), all.calls.len()), (100, 0, MAX_CALL_ROWS));
        assert_eq!((&*all.namespaces[0].name, all.namespaces[0].failing), ("team7", 1));
        assert_eq!(all.calls[0].stats.destination, "s3.team7");
        assert_eq!(names(&page(&mesh, View::Map, "failing")), ["s3.team7", "s0.team7"]);
        for filter in [".team2", "host:n2", "S0.team2"] {
            assert_eq!(page(&mesh, View::Map, filter).services.len(), 10, "{filter}");
        }
    }

    #[test]
    fn series_end_with_the_last_whole_bucket() {
        let page = page(&teams(), View::Service, "s3.team7");
        assert_eq!(page.axis.start + page.axis.points * page.axis.step, page.mesh.now);
        for chart in [&page.services[0].series, &page.calls[0].series] {
            assert_eq!((&chart.rate[57..], &chart.failed[59..]), (&[0.0, 9.0, 10.0][..], &[5.0][..]));
        }
        assert_eq!(page.total.series.rate[59..], [455.0]);
        assert_eq!(page.services[0].endpoints[0].state, EndpointHealth::Limit);
    }

    #[test]
    fn chart_keeps_the_calls_of_a_host_that_is_down() {
        let mut mesh = Simulation::new(&[("a", &["db"]), ("b", &["web"])]);
        mesh.run(20, |mesh| mesh.call("b", "web", "a", "db", &requests(5, 3)));
        mesh.set_down("b");
        assert_eq!(page(&mesh, View::Service, "db").services[0].series.rate[59..], [5.0]);
        let members = page(&mesh, View::Members, "").members;
        assert_eq!((&*members[0].name, &members[0].services[..]), ("b", &["web".to_owned()][..]));
    }
}
