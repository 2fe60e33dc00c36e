//! The history of the whole mesh, as any member may see it: asks all members, merges their reports, and shares the result.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;
use parking_lot::Mutex;
use prost::Message as _;
use starling_admin::FanOut;
use starling_dashboard::{Charts, PageQuery, RuleView, Selection, View, add_counts};
use starling_history::{
    AttemptsReport, BreakdownReport, CallersReport, Catalog, Dimension, FaultsReport, HOUR, LinkReport, MINUTE,
    MemberState, Mesh, Missing, MissingReason, Query, QuotaQuery, Report, Response, SeriesQuery, TimelineQuery,
    TimelineReport, UsageReport,
};
use tokio::sync::OnceCell;
use tokio::time::Instant;

/// Time that up to 500 members have to respond, so that a command ends within 2 s.
const DEADLINE: Duration = Duration::from_millis(1_800);
/// Maximum number of members that are asked at a time.
const MAX_CONCURRENT: usize = 64;
/// Time for which all clients share one result.
const RESULT_TTL: Duration = Duration::from_secs(2);
/// In a large mesh, dashboards share a result for this long for each member, so that their cost does not grow with it.
const PAGE_TTL_PER_MEMBER: Duration = Duration::from_millis(20);
/// Time for which the series of charts are cached. They have whole buckets only, and do not change.
const SERIES_TTL: Duration = Duration::from_secs(10);
/// Time for which the charts of a view are kept, so that its next refresh asks only for the latest points.
const SHOWN_CHARTS_TTL: Duration = Duration::from_secs(30);
/// Route counts are not cached, because commands poll them until a fault has begun or ended. Clients only share a query
/// that is still running.
const ROUTE_COUNTS_TTL: Duration = Duration::ZERO;
/// Maximum number of results of each kind that are kept.
const MAX_RESULTS: usize = 32;
/// Period of the dashboard's statistics, and the default of the commands, in seconds.
pub const LIVE_SECONDS: u64 = 30;

/// The members of a mesh, as one of them reaches them.
#[async_trait]
pub trait Members: Send + Sync {
    /// The wall clock, in Unix seconds.
    fn now(&self) -> u64;
    /// Members and services.
    fn catalog(&self) -> Catalog;
    /// The rules of the routes of a service, without counters.
    fn rules(&self, _service: &str) -> Vec<RuleView> {
        Vec::new()
    }
    /// This node, and then the members that are up and may enforce the quotas of a service; none if it has no quota.
    fn quota_nodes(&self, _service: &str) -> Vec<String> {
        Vec::new()
    }
    /// Sends an encoded [`Query`] to a member, which may be this node. The error says why it has not responded.
    async fn query(&self, node: &str, query: Bytes) -> Result<Bytes, String>;
}

type Responses = (Vec<Response>, Vec<Missing>);

/// The history of the whole mesh. Members are queried only on demand.
pub struct MeshView {
    members: Arc<dyn Members>,
    fan_out: FanOut,
    meshes: Cache<u64, Arc<Mesh>>,
    charts: Cache<Vec<u8>, Arc<Charts>>,
    shown_charts: Cache<PageQuery, [Arc<Charts>; 2]>,
    route_counts: Cache<String, Arc<Responses>>,
    /// Breakdown responses by service and period.
    breakdowns: Cache<(String, u64), Arc<Responses>>,
    usages: Cache<QuotaQuery, UsageReport>,
    /// Dashboard pages, by query and by the time of the mesh data that they show.
    pages: Cache<(PageQuery, u64), Bytes>,
    page_ttl: Mutex<Duration>,
    /// Serializes the queries that any local program can vary freely, so that they cannot crowd out the live one.
    other_periods: tokio::sync::Mutex<()>,
}

impl MeshView {
    /// A view without any result yet.
    pub fn new(members: Arc<dyn Members>) -> Self {
        Self {
            members,
            fan_out: FanOut::new(DEADLINE, MAX_CONCURRENT),
            meshes: Cache::default(),
            charts: Cache::default(),
            shown_charts: Cache::default(),
            route_counts: Cache::default(),
            breakdowns: Cache::default(),
            usages: Cache::default(),
            pages: Cache::default(),
            page_ttl: Mutex::new(RESULT_TTL),
            other_periods: tokio::sync::Mutex::default(),
        }
    }

    /// The mesh, with the traffic of the last `seconds`, at most an hour.
    pub async fn mesh(&self, seconds: u64) -> Arc<Mesh> {
        let seconds = seconds.clamp(1, HOUR);
        let ask = async {
            // Any local program can ask for any period, and must not crowd out the live one.
            let _turn = if seconds == LIVE_SECONDS { None } else { Some(self.other_periods.lock().await) };
            self.ask_all(seconds).await
        };
        self.meshes.get(seconds, RESULT_TTL, ask).await
    }

    /// The JSON of a view of the dashboard.
    pub async fn page(&self, query: PageQuery) -> Bytes {
        let ttl = *self.page_ttl.lock();
        let mesh = self.meshes.get(LIVE_SECONDS, ttl, self.ask_all(LIVE_SECONDS)).await;
        let build = async {
            let selection = Selection::new(&mesh, &query);
            let queries = selection.series_queries();
            let shown = self.shown_charts.last(&query);
            let [total, rows] =
                [0, 1].map(|at| self.charts(&mesh, &queries[at], shown.as_ref().map(|shown| &*shown[at])));
            let service = if query.view == View::Service { query.q.clone() } else { String::new() };
            let usage = self.usage(QuotaQuery { service, keys: Vec::new() });
            let (total, rows, rules, usage) = tokio::join!(total, rows, self.rules(&query), usage);

            let mut page = selection.page([&total, &rows]);
            self.shown_charts.insert(query.clone(), [total, rows]);
            page.rules = rules;
            page.limits = usage.limits;
            serde_json::to_vec(&page).expect("keys are strings").into()
        };
        self.pages.get((query.clone(), mesh.now()), ttl, Box::pin(build)).await
    }

    /// The requests to a service in the last `seconds`, by one of [`Dimension::PUBLIC`].
    pub async fn breakdown(&self, service: &str, by: Dimension, seconds: u64) -> BreakdownReport {
        let window = seconds.clamp(1, HOUR);
        let ask = async {
            // Any local program can ask for any service.
            let _turn = self.other_periods.lock().await;
            let query = Query { window, breakdowns_of: Some(service.to_owned()), ..Query::default() };
            Arc::new(self.ask_members(&self.members.catalog(), query).await)
        };

        let ttl = *self.page_ttl.lock();
        let (responses, missing) = &*self.breakdowns.get((service.to_owned(), window), ttl, ask).await;
        BreakdownReport::of_responses(by, responses, missing.clone())
    }

    /// The attempts at each endpoint of a service in the last `seconds`, at most a minute. Only its nodes are asked.
    pub async fn attempts(&self, service: &str, seconds: u64) -> AttemptsReport {
        let mut catalog = self.members.catalog();
        catalog.services.retain(|name, _| name == service);
        let nodes: BTreeSet<_> =
            catalog.services.values().flat_map(|entry| entry.endpoints.keys()).map(|id| &id.node).collect();
        let mut asked = catalog.clone();
        asked.members.retain(|name, _| nodes.contains(name));

        // Any local program can ask for any service.
        let _turn = self.other_periods.lock().await;
        let window = seconds.clamp(1, MINUTE);
        let (responses, missing) = self.ask_members(&asked, Query { window, ..Query::default() }).await;
        Mesh::new(catalog, self.members.now(), window, responses, missing).attempts(service)
    }

    /// The faults on one member, or on all.
    pub async fn faults(&self, node: Option<&str>) -> FaultsReport {
        let Some(node) = node else {
            let responses = self.route_counts("").await;
            return FaultsReport::new(&responses.0, responses.1.clone());
        };

        let mut catalog = self.members.catalog();
        catalog.members.retain(|name, _| name == node);
        let query = Query { routes_of: Some(String::new()), ..Query::default() };
        let (responses, missing) = self.ask_members(&catalog, query).await;
        FaultsReport::new(&responses, missing)
    }

    /// The links to other meshes. Only their gateways are asked. `caller`: see [`Query::links_for`].
    pub async fn links(&self, caller: &str) -> Vec<LinkReport> {
        let mut catalog = self.members.catalog();
        let gateways: BTreeSet<_> =
            catalog.links.iter().flat_map(|link| &link.gateways).map(|gateway| &gateway.node).collect();
        catalog.members.retain(|name, _| gateways.contains(name));

        let query = Query { links_for: Some(caller.to_owned()), ..Query::default() };
        let (responses, missing) = self.ask_members(&catalog, query).await;
        for link in &mut catalog.links {
            link.complete(&responses, &missing);
        }
        catalog.links
    }

    /// The calls of each second on these members, or on all if none is named.
    pub async fn timeline(&self, query: TimelineQuery, nodes: &[String]) -> TimelineReport {
        // Any local program can ask for a long period.
        let _turn = if query.since > LIVE_SECONDS { Some(self.other_periods.lock().await) } else { None };
        let mut catalog = self.members.catalog();
        catalog.members.retain(|name, _| nodes.is_empty() || nodes.contains(name));
        let (responses, missing) =
            self.ask_members(&catalog, Query { timeline: Some(query), ..Query::default() }).await;
        TimelineReport::new(responses, missing)
    }

    /// The use of the quotas of a service, on all nodes.
    pub async fn usage(&self, query: QuotaQuery) -> UsageReport {
        let nodes = self.members.quota_nodes(&query.service);
        let Some(this) = nodes.first().cloned() else { return UsageReport::default() };
        let ask = async {
            let (responses, missing) = self.ask(nodes, Query { quotas: Some(query.clone()), ..Query::default() }).await;
            UsageReport::new(&this, &responses, missing)
        };
        self.usages.get(query.clone(), Duration::ZERO, ask).await
    }

    /// The calls to a service in the last hour, by caller.
    pub async fn callers(&self, service: &str) -> CallersReport {
        let calls = self.mesh(HOUR).await.stats().calls;
        let _turn = self.other_periods.lock().await;
        let callers = calls.iter().filter(|call| call.destination == service).map(|call| &*call.source);
        let mut report = CallersReport::new(callers, self.members.now());
        let catalog = self.members.catalog();

        for query in report.queries(service) {
            let start = query.start;
            let (responses, missing) =
                self.ask_members(&catalog, Query { series: Some(query), ..Query::default() }).await;
            report.add(start, &responses, &missing);
        }
        report
    }

    async fn rules(&self, query: &PageQuery) -> Vec<RuleView> {
        let mut rules = if query.view == View::Service { self.members.rules(&query.q) } else { Vec::new() };
        if !rules.is_empty() {
            add_counts(&mut rules, &self.route_counts(&query.q).await.0);
        }
        rules
    }

    async fn route_counts(&self, service: &str) -> Arc<Responses> {
        let ask = async {
            let query = Query { routes_of: Some(service.to_owned()), ..Query::default() };
            Arc::new(self.ask_members(&self.members.catalog(), query).await)
        };
        self.route_counts.get(service.to_owned(), ROUTE_COUNTS_TTL, ask).await
    }

    /// Frees old results. Call it every few seconds.
    pub fn sweep(&self) {
        let ttl = *self.page_ttl.lock();
        self.meshes.sweep(ttl);
        self.charts.sweep(SERIES_TTL);
        self.shown_charts.sweep(SHOWN_CHARTS_TTL);
        self.route_counts.sweep(ROUTE_COUNTS_TTL);
        self.usages.sweep(Duration::ZERO);
        self.pages.sweep(ttl);
        self.breakdowns.sweep(ttl);
    }

    async fn ask_all(&self, window: u64) -> Arc<Mesh> {
        let catalog = self.members.catalog();
        self.fan_out.retain(|node| catalog.members.contains_key(node));
        *self.page_ttl.lock() = RESULT_TTL.max(PAGE_TTL_PER_MEMBER * u32::try_from(catalog.members.len()).unwrap_or(0));
        let (responses, missing) = self.ask_members(&catalog, Query { window, ..Query::default() }).await;
        Arc::new(Mesh::new(catalog, self.members.now(), window, responses, missing))
    }

    async fn ask_members(&self, catalog: &Catalog, query: Query) -> Responses {
        let members_in = |is_wanted: fn(&MemberState) -> bool| {
            catalog.members.iter().filter(move |(_, member)| is_wanted(&member.state)).map(|(name, _)| name.clone())
        };

        let (responses, mut missing) = self.ask(members_in(MemberState::is_up).collect(), query).await;
        missing.extend(
            members_in(|state| *state == MemberState::Down).map(|node| Missing { node, reason: MissingReason::Down }),
        );
        (responses, missing)
    }

    async fn charts(&self, mesh: &Mesh, query: &SeriesQuery, shown: Option<&Charts>) -> Arc<Charts> {
        let ask = async {
            let Some((shown, [new, latest])) = shown.and_then(|shown| Some((shown, shown.split(mesh, query)?))) else {
                return Arc::new(self.ask_charts(mesh, query).await);
            };
            Arc::new(shown.join(tokio::join!(self.ask_charts(mesh, &new), self.ask_charts(mesh, &latest)).into()))
        };
        self.charts.get(query.encode_to_vec(), SERIES_TTL, ask).await
    }

    async fn ask_charts(&self, mesh: &Mesh, query: &SeriesQuery) -> Charts {
        let nodes = Charts::nodes(mesh, query).into_iter().map(str::to_owned).collect();
        let (responses, missing) = self.ask(nodes, Query { series: Some(query.clone()), ..Query::default() }).await;
        Charts::new(mesh, query, &responses, missing)
    }

    async fn ask(&self, nodes: Vec<String>, query: Query) -> Responses {
        let query = Bytes::from(Query { now: self.members.now(), ..query }.encode_to_vec());
        let ask = |node: &str| {
            let members = Arc::clone(&self.members);
            let node = node.to_owned();
            let query = query.clone();
            async move {
                let report = Report::parse(members.query(&node, query).await?);
                Ok(report.unwrap_or_else(|| Report::refusal("its report is malformed")))
            }
        };
        let (responses, missing) = self.fan_out.run(nodes, ask).await;
        (responses.into_iter().map(|(node, report, elapsed)| Response { node, report, elapsed }).collect(), missing)
    }
}

/// Results with the time at which each was complete. Callers that ask for the same key share one computation.
struct Cache<K, V>(Mutex<BTreeMap<K, Slot<V>>>);

type Slot<V> = Arc<OnceCell<(Instant, V)>>;

impl<K, V> Default for Cache<K, V> {
    fn default() -> Self {
        Self(Mutex::default())
    }
}

impl<K: Ord, V: Clone> Cache<K, V> {
    /// The slot of a key. It is empty if the last result is older than `ttl`.
    fn slot(&self, key: K, ttl: Duration) -> Slot<V> {
        let mut slots = self.0.lock();
        if slots.len() >= MAX_RESULTS && !slots.contains_key(&key) {
            slots.pop_last();
        }

        let slot = slots.entry(key).or_default();
        if slot.get().is_some_and(|(at, _)| at.elapsed() >= ttl) {
            *slot = Slot::default();
        }
        Arc::clone(slot)
    }

    fn insert(&self, key: K, value: V) {
        // Fails only if another result is as new.
        let _ = self.slot(key, Duration::ZERO).set((Instant::now(), value));
    }

    async fn get(&self, key: K, ttl: Duration, compute: impl Future<Output = V>) -> V {
        let slot = self.slot(key, ttl);
        let timed = || async {
            let value = compute.await;
            (Instant::now(), value)
        };
        slot.get_or_init(timed).await.1.clone()
    }

    /// The last result, however old.
    fn last(&self, key: &K) -> Option<V> {
        Some(self.0.lock().get(key)?.get()?.1.clone())
    }

    fn sweep(&self, ttl: Duration) {
        let is_used = |slot: &Slot<V>| slot.get().map_or(Arc::strong_count(slot) > 1, |(at, _)| at.elapsed() < ttl);
        self.0.lock().retain(|_, slot| is_used(slot));
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicUsize, Ordering};

    use starling_history::Member;

    use super::*;

    /// Members that behave as their names say.
    #[derive(Default)]
    struct Named {
        queries: AtomicUsize,
    }

    #[async_trait]
    impl Members for Named {
        fn now(&self) -> u64 {
            1_800_000_000
        }

        fn catalog(&self) -> Catalog {
            let member = |name: &str| {
                let state = if ["down", "left"].contains(&name) { name } else { "alive" };
                (name.to_owned(), Member { state: state.into(), ..Member::default() })
            };
            Catalog { members: ["fine", "down", "left", "private", "garbage"].map(member).into(), ..Catalog::default() }
        }

        async fn query(&self, node: &str, _: Bytes) -> Result<Bytes, String> {
            self.queries.fetch_add(1, Ordering::Relaxed);
            tokio::time::sleep(Duration::from_millis(5)).await;
            let report =
                if node == "private" { Report::refusal("it has telemetry.share = false") } else { Report::default() };
            Ok(if node == "garbage" { vec![0xff] } else { report.encode_to_vec() }.into())
        }
    }

    #[tokio::test(start_paused = true)]
    async fn missing_members_are_named_with_the_reason() {
        let missing = MeshView::new(Arc::<Named>::default()).mesh(30).await.stats().missing;
        let missing: Vec<_> = missing.iter().map(|Missing { node, reason }| format!("{node}: {reason}")).collect();
        assert_eq!(
            missing,
            ["down: it is down", "garbage: its report is malformed", "private: it has telemetry.share = false"]
        );
    }

    #[tokio::test(start_paused = true)]
    async fn all_who_ask_within_two_seconds_share_one_query() {
        let members = Arc::<Named>::default();
        let view = MeshView::new(Arc::clone(&members) as _);
        tokio::join!(view.mesh(LIVE_SECONDS), view.page(PageQuery::default()), view.page(PageQuery::default()));
        tokio::time::sleep(RESULT_TTL / 2).await;
        view.mesh(LIVE_SECONDS).await;
        assert_eq!(members.queries.load(Ordering::Relaxed), 3);
        tokio::time::sleep(RESULT_TTL / 2).await;
        view.mesh(LIVE_SECONDS).await;
        assert_eq!(members.queries.load(Ordering::Relaxed), 6);
    }
}
