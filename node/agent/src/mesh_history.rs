//! This node's part in queries of the whole mesh: its own report, what it knows of members and services, and searches of
//! its requests and log lines. Searches block.

use std::collections::BTreeSet;
use std::ops::ControlFlow;
use std::sync::Arc;
use std::time::{Duration, Instant};

use async_trait::async_trait;
use bytes::Bytes;
use jiff::Timestamp;
use prost::Message as _;
use starling_admin::{ErrorResponse, Found, LogKind, LogLine, LogsQuery, RequestsQuery, search_bounds};
use starling_admin_server::Members;
use starling_balancing::{CircuitBreakerState, Cluster};
use starling_config::Config;
use starling_dashboard::RuleView;
use starling_gossip::Certificate;
use starling_history::{
    Catalog, Endpoint, Member, MissingReason, Query, Report, RouteReport, Service, Span, SpanFilter, SpanKind, SpanRef,
    UNKNOWN,
};
use starling_logs::Level;
use starling_membership::{HistoryReader, RemoteReadError};
use starling_proto::{VERSION_LABEL, clock};
use starling_store::Order;
use tokio::sync::Semaphore;
use tokio::task::spawn_blocking;

use crate::identity::IdentityManager;
use crate::reports::member_state;
use crate::state::State;
use crate::{quotas, routes, service_reports};

/// Maximum number of queries of other members that are served at a time. More would hold up gossip's own requests.
const MAX_QUERIES: usize = 6;
/// The report warns of a certificate that ends within this many seconds, and that no enroller will renew.
const CERTIFICATE_WARNING: u64 = 2 * 86_400;

/// Builds this node's reports, and reaches the other members.
#[derive(Clone)]
pub(crate) struct MeshHistory {
    state: Arc<State>,
    identity: Arc<IdentityManager>,
}

impl MeshHistory {
    pub(crate) fn new(state: &Arc<State>, identity: &Arc<IdentityManager>) -> Arc<Self> {
        Arc::new(Self { state: Arc::clone(state), identity: Arc::clone(identity) })
    }

    /// Responds to other members while the node runs.
    pub(crate) fn reader(self: &Arc<Self>) -> HistoryReader {
        let (this, permits) = (Arc::downgrade(self), Arc::new(Semaphore::new(MAX_QUERIES)));
        Arc::new(move |query| {
            let (this, permit) = (this.upgrade(), Arc::clone(&permits).try_acquire_owned());
            Box::pin(async move {
                let _permit = permit.map_err(|_| "it serves too many queries")?;
                this.ok_or("it stops")?.respond(query, false).await
            })
        })
    }

    async fn respond(&self, query: Bytes, is_own: bool) -> Result<Bytes, &'static str> {
        let this = self.clone();
        let report = move || Query::parse(query).map(|query| this.report(&query, is_own).encode_to_vec().into());
        spawn_blocking(report).await.ok().flatten().ok_or("the query is malformed")
    }

    fn report(&self, query: &Query, is_own: bool) -> Report {
        let (config, proxy) = (self.state.config.load(), &self.state.proxy);
        let is_shared = is_own || config.telemetry.share;
        if let Some(service) = &query.routes_of {
            // Faults are always reported: whoever stops one must see that it has ended.
            let mut counts = routes::counts(&proxy.routes.load(), if is_shared { service } else { "" });
            counts.clock_ahead = self.now().saturating_sub(query.now);
            return Report { route_counts: Some(counts), ..Report::default() };
        }
        if !is_shared {
            return Report::refusal("it has telemetry.share = false");
        }
        if let Some(query) = &query.quotas {
            let usage = quotas::usage(proxy.local_services.quotas(), &self.state.membership.view().load(), query);
            return Report { quota_usage: Some(usage), ..Report::default() };
        }
        let mut report = proxy.telemetry.report(query, is_own);
        if query.series.is_some() || query.timeline.is_some() {
            return report;
        }
        report.routes.iter_mut().for_each(|route| mark_edges(route, &config));

        // Older nodes keep only the last entry of each service, which should be a default port.
        let endpoints = proxy.local_services.all();
        let instances = endpoints.iter().rev().map(|endpoint| self.state.recorder.report_endpoint(endpoint, query));
        Report { instances: instances.collect(), certificate_problem: self.certificate_problem(), ..report }
    }

    fn certificate_problem(&self) -> String {
        let identity = crate::reports::identity(&self.state, &self.identity);
        let ends_soon = identity.not_after.as_second() < (clock::now_secs() + CERTIFICATE_WARNING).cast_signed();
        match (identity.problem, identity.renews) {
            (Some(_), _) if ends_soon => {
                "its renewal fails; `starling identity` on that host gives the reason".to_owned()
            }
            (None, None) if ends_soon => "the mesh has no enroller that renews it".to_owned(),
            _ => String::new(),
        }
    }
}

/// Marks the calls that enter the mesh by an ingress, or leave it by an egress.
fn mark_edges(route: &mut RouteReport, config: &Config) {
    let pair = &route.id.pair;
    if route.id.inbound {
        route.is_plaintext =
            config.egresses.iter().any(|egress| !egress.tls && egress.name.to_string() == pair.destination);
        return;
    }
    for ingress in &config.ingresses {
        let mut services = ingress.service.iter().chain(ingress.routes.iter().map(|route| &route.service));
        let source = ingress.source.as_ref().map_or_else(|| UNKNOWN.to_owned(), ToString::to_string);
        if source == pair.source && services.any(|service| service.to_string() == pair.destination) {
            route.is_ingress = true;
            route.is_plaintext |= ingress.tls.is_empty();
        }
    }
}

fn service(instances: &[starling_proto::Endpoint], cluster: &Arc<Cluster>) -> Option<Service> {
    let now = Instant::now();
    let ejected: BTreeSet<_> = service_reports::entries(cluster)
        .filter(|(port, entry)| matches!(port.snapshot(entry, now).breaker, CircuitBreakerState::Open(_)))
        .map(|(_, entry)| &entry.endpoint().key)
        .collect();

    let first = instances.first()?;
    let mut service = Service { protocol: first.protocol.to_string(), port: first.port, ..Service::default() };
    for endpoint in instances.iter().flat_map(starling_proto::Endpoint::all_ports) {
        let state = match endpoint {
            _ if endpoint.is_standby() => Endpoint::Standby,
            _ if !endpoint.healthy => Endpoint::Unhealthy,
            _ if endpoint.draining => Endpoint::Draining,
            _ if ejected.contains(&endpoint.key) => Endpoint::Ejected,
            _ => Endpoint::Ready,
        };

        service.endpoints.insert(endpoint.into(), state);
        if let Some(version) = endpoint.labels.get(VERSION_LABEL) {
            service.versions.insert(endpoint.into(), version.clone());
        }
    }
    Some(service)
}

#[async_trait]
impl Members for MeshHistory {
    fn now(&self) -> u64 {
        clock::now_secs()
    }

    fn catalog(&self) -> Catalog {
        let (view, proxy, now) = (self.state.membership.view().load_full(), &self.state.proxy, self.now());
        let members = view.by_name().into_values().map(|member| {
            let own = (member.id == view.this).then(|| self.state.own_certificate());
            let report = Member {
                zone: member.zone.to_string(),
                state: member_state(member.state),
                since: now.saturating_sub(member.since.elapsed().as_secs()),
                address: member.address.quic().ip().to_string(),
                version: member.version.clone(),
                load: f64::from(member.load.cpu_permille) / 1e3,
                certificate: own
                    .as_ref()
                    .or(member.certificate.as_ref())
                    .map_or(0, |certificate| certificate.not_after),
                flapping: member.flapping,
            };
            (member.name.clone(), report)
        });
        let clusters = proxy.clusters.load();
        let services = view
            .services
            .iter()
            .filter_map(|(name, instances)| Some((name.to_string(), service(instances, clusters.cluster(name)?)?)));
        Catalog {
            mesh: proxy.identity.load().trust_domain().to_string(),
            node: self.state.config.load().node.name.clone(),
            is_captured: self.state.capture.is_resolving(),
            members: members.collect(),
            services: services.collect(),
        }
    }

    fn rules(&self, service: &str) -> Vec<RuleView> {
        routes::views(&self.state.proxy, service)
    }

    fn quota_nodes(&self, service: &str) -> Vec<String> {
        let (view, quotas) = (self.state.membership.view().load(), self.state.proxy.local_services.quotas());
        let Some(service) = service.parse().ok().filter(|service| quotas.limited(service).is_some()) else {
            return Vec::new();
        };
        let may_run = |certificate: &Certificate| certificate.services.matches(&service);
        let others =
            view.members.values().filter(|one| one.state.is_up() && one.certificate.as_ref().is_some_and(may_run));
        view.members.get(&view.this).into_iter().chain(others).map(|member| member.name.clone()).collect()
    }

    async fn query(&self, node: &str, query: Bytes) -> Result<Bytes, String> {
        let view = self.state.membership.view().load_full();
        match view.members.values().find(|member| member.name == node && member.state.is_up()) {
            Some(member) if member.id == view.this => self.respond(query, true).await.map_err(str::to_owned),
            Some(member) => match self.state.membership.query_history(member.address.quic(), member.id, query).await {
                Ok(report) => Ok(report),
                Err(RemoteReadError::Refused(reason)) => Ok(Report::refusal(&reason).encode_to_vec().into()),
                Err(RemoteReadError::Unreachable(reason)) => Err(reason),
            },
            None => Err(MissingReason::Down.into()),
        }
    }
}

/// Maximum time of a search in the requests.
const SEARCH_TIMEOUT: Duration = Duration::from_millis(700);

pub(crate) fn search_requests(state: &State, query: RequestsQuery) -> Found<Span> {
    let RequestsQuery { service, from, method, path, status, trace, traced, kind, grep, since, after, limit } = query;
    let (seconds, limit) = search_bounds(since, limit);
    let filter = SpanFilter {
        service,
        from,
        method,
        path,
        status,
        traced,
        kind,
        ..filter(trace.as_deref(), grep.as_deref(), seconds)
    };
    find_spans(state, &filter, |_| true, after.and_then(|after| after.parse().ok()), limit)
}

/// The lines of programs and of the access log. The cursor has a part for each.
pub(crate) fn search_logs(state: &State, query: &LogsQuery) -> Found<LogLine> {
    let (seconds, limit) = search_bounds(query.since, query.limit);
    let cursors = query.after.as_ref().and_then(|after| after.split_once('.'));
    let (after_request, after_line) =
        cursors.map_or((None, None), |(one, other)| (one.parse().ok(), other.parse().ok()));
    let until = query.until.map_or(u64::MAX, |until| until.as_millisecond().try_into().unwrap_or(0));
    let limit_of = |kind| query.only.is_none_or(|only| only == kind).then_some(limit);

    let filter = SpanFilter {
        service: query.service.clone(),
        kind: query.notable.then_some(SpanKind::Notable),
        ..filter(query.trace.as_deref(), query.grep.as_deref(), seconds)
    };
    // The called node has a line for each attempt that arrived. The caller adds what that node cannot know.
    let has_line = |span: &SpanRef<'_>| {
        let is_new = span.is_inbound || !span.failed_attempts.is_empty() || span.error.is_some();
        is_new
            && span.at / 1_000 <= until
            && query.level.is_none_or(|least| level(span.is_failed, span.is_slow || span.is_retried()) >= least)
    };
    let access = limit_of(LogKind::Access).map(|limit| find_spans(state, &filter, has_line, after_request, limit));

    let service = query.service.as_ref().map(ToString::to_string);
    let program = limit_of(LogKind::Program).map(|limit| {
        let (grep, trace, level) = (query.grep.clone(), query.trace.clone(), query.level);
        let since = filter.since / 1_000;
        state.recorder.logs.search(&starling_logs::Query {
            service: service.clone(),
            grep,
            trace,
            level,
            since,
            until,
            after: after_line,
            limit,
        })
    });

    let mut found = Found {
        now: Timestamp::now(),
        items: Vec::new(),
        cursor: ".".to_owned(),
        incomplete: false,
        missed: 0,
        problems: Vec::new(),
    };
    if let Some(Found { items, cursor, incomplete, missed, .. }) = access {
        found = Found {
            items: items.into_iter().map(access_line).collect(),
            cursor: cursor + ".",
            incomplete,
            missed,
            ..found
        };
    }
    if let Some(starling_logs::Found { lines, cursor, is_incomplete, stopped_at, missed }) = program {
        let node = &state.config.load().node.name;
        found.items.extend(lines.into_iter().map(|line| LogLine {
            time: timestamp(line.at),
            node: node.clone(),
            service: line.service,
            kind: LogKind::Program,
            level: line.level,
            text: line.text,
            trace_id: line.trace,
        }));
        found.cursor += &cursor.to_string();
        (found.incomplete, found.missed) = (found.incomplete || is_incomplete, found.missed + missed);
        let status = state.recorder.logs.status();
        let problems = status.problems.into_iter();
        let problems = problems.filter(|(name, _)| service.as_ref().is_none_or(|service| service == name));
        found.problems = problems
            .map(|(name, one)| ErrorResponse { error: format!("{name}: {}", one.text), hint: one.hint })
            .collect();

        if after_line.is_none() {
            let evicted_until =
                status.store.evicted_until.filter(|time| *time >= filter.since / 1_000 && !is_incomplete);
            found.problems.extend(stopped_at.map(stopped_search).or_else(|| evicted_until.map(evicted_lines)));
        }
    }
    found.items.sort_by_key(|line| line.time);
    found
}

fn timestamp(millis: u64) -> Timestamp {
    Timestamp::from_millisecond(millis.cast_signed()).unwrap_or_default()
}

fn stopped_search(at: u64) -> ErrorResponse {
    let at = timestamp(at);
    ErrorResponse {
        error: format!("the search ran out of time, and covers only the lines since {at:.3}"),
        hint: format!("continue it with `starling logs --until {at:.3}`, or search for a service or a text"),
    }
}

fn evicted_lines(until: u64) -> ErrorResponse {
    ErrorResponse {
        error: format!(
            "the lines of programs up to {:.3} were deleted to stay within the disk budget",
            timestamp(until)
        ),
        hint: "raise `telemetry.disk`, or set `log = \"off\"` for a service that writes too much".to_owned(),
    }
}

/// A trace id that is not one matches nothing.
fn filter(trace: Option<&str>, text: Option<&str>, seconds: u64) -> SpanFilter {
    SpanFilter {
        trace: trace.map(|trace| u128::from_str_radix(trace, 16).ok().filter(|id| *id != 0).unwrap_or(u128::MAX)),
        text: text.map(str::to_lowercase),
        since: clock::now_millis().saturating_sub(seconds * 1_000) * 1_000,
        ..SpanFilter::default()
    }
}

/// The newest matches: of the recent requests, and without a cursor also of the kept traces.
fn find_spans(
    state: &State,
    filter: &SpanFilter,
    is_wanted: impl Fn(&SpanRef<'_>) -> bool,
    after: Option<u64>,
    limit: usize,
) -> Found<Span> {
    let (log, node) = (state.proxy.telemetry.requests(), &state.config.load().node.name);
    let (recent, deadline) = (log.recent(after), Instant::now() + SEARCH_TIMEOUT);
    let (mut items, mut seen, mut skipped) = (Vec::new(), BTreeSet::new(), 0);
    let mut search = |block: &[u8]| {
        let matches = SpanRef::records(block).filter_map(|record| filter.select(record)).filter(&is_wanted);
        for span in matches.collect::<Vec<_>>().into_iter().rev() {
            if items.len() >= limit {
                skipped += 1;
            } else if seen.insert((span.at, span.span, span.duration)) {
                items.push(span.to_span(node));
            }
        }
        // A reader that follows gets the exact number of those that it missed.
        let is_over = after.is_none() && (skipped > 0 || Instant::now() > deadline);
        if is_over { ControlFlow::Break(()) } else { ControlFlow::Continue(()) }
    };
    let mut flow = recent.blocks.iter().rev().try_for_each(|block| search(block));
    if flow.is_continue() && after.is_none() {
        flow = search(&log.kept().records);
        state.recorder.traces.read(filter.since / 1_000..=u64::MAX, Order::NewestFirst, |block| {
            flow?;
            flow = search(block);
            flow
        });
    }
    items.sort_by_key(|span| span.time);
    let missed = if after.is_some() { recent.missed + skipped } else { 0 };
    Found {
        now: Timestamp::now(),
        items,
        cursor: recent.cursor.to_string(),
        incomplete: flow.is_break(),
        missed,
        problems: Vec::new(),
    }
}

const fn level(is_failed: bool, is_unusual: bool) -> Level {
    match (is_failed, is_unusual) {
        (true, _) => Level::Error,
        (_, true) => Level::Warning,
        _ => Level::Info,
    }
}

/// Like other access logs, it has the time of the end of the request.
fn access_line(span: Span) -> LogLine {
    let mut parts =
        vec![format!("{} {} {:.1}ms from {}", span.request(), span.result(), span.latency * 1e3, span.source)];
    parts.extend(span.failed_attempts.iter().map(|attempt| format!("{} at host {}", attempt.error, attempt.node)));
    parts.extend(span.policy.clone());
    LogLine {
        time: span.time.checked_add(Duration::from_secs_f64(span.latency)).unwrap_or(span.time),
        kind: LogKind::Access,
        level: level(span.is_failed(), span.slow || span.has_unsuccessful_attempt()),
        text: parts.join("; "),
        node: span.node,
        service: span.destination,
        trace_id: span.trace_id,
    }
}
