//! The last hour of one node: the last minute by second, and the hour in buckets of ten seconds.
//!
//! A route is the traffic from one service to another through this node, in one direction. A frame is a record for the
//! disk.

mod clock;
mod endpoint;
mod route;
mod tcp;
mod usual;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

use starling_proto::ErrorCode;

use self::clock::Clock;
pub use self::endpoint::EndpointHistory;
use self::route::RouteHistory;
pub use self::route::Sample;
pub(crate) use self::route::{INCIDENT_SECONDS, MIN_SLOWDOWN, TIMEOUTS_ONE_OF, has_slow_median};
use crate::Counts;
use crate::counts::Periods;
use crate::message::{
    ALL, Event, FailedAttempts, Frame, MAX_NODE_POINTS, MAX_PAIRS, OTHER, Pair, Query, Report, RouteId, RouteReport,
    Run, Series, SeriesQuery, TimelineQuery, TimelineRange, UNKNOWN,
};
use crate::windows::{BUCKET, HOUR, MINUTE};

/// Maximum number of points of a series.
const MAX_POINTS: u64 = 64;
/// Maximum number of routes, so that a report stays small.
const MAX_ROUTES: usize = 4_000;
/// Frames wait this long for a disk that hangs, in seconds.
const MAX_UNSAVED_SECONDS: u64 = 120;
const MAX_EVENTS: usize = 2_000;
/// Maximum number of events in a report: the newest.
const MAX_REPORTED_EVENTS: usize = 200;
/// Maximum number of endpoints with failed attempts.
const MAX_ENDPOINTS: usize = 1_000;

/// The last hour of one node. Its clock is that of [`History::tick`], which must not jump.
#[derive(Debug)]
pub struct History {
    routes: BTreeMap<RouteId, RouteHistory>,
    /// All outbound routes together, without latencies.
    total: RouteHistory,
    events: VecDeque<Event>,
    /// The last error and the run of failed attempts, by service and node.
    attempts: BTreeMap<(String, String), (ErrorCode, Run)>,
    second: u64,
    began: u64,
    max_bytes: usize,
    merged_routes: u64,
    dropped_events: u64,
    dropped_frames: u64,
    unsaved: Vec<Frame>,
}

impl History {
    /// An empty history at the Unix second `now`. Routes that exceed `max_bytes` are merged into [`OTHER`].
    pub fn new(now: u64, max_bytes: usize) -> Self {
        Self {
            routes: BTreeMap::new(),
            total: RouteHistory::default(),
            events: VecDeque::new(),
            attempts: BTreeMap::new(),
            second: now,
            began: now,
            max_bytes,
            merged_routes: 0,
            dropped_events: 0,
            dropped_frames: 0,
            unsaved: Vec::new(),
        }
    }

    /// Completes a second. A route without a sample had no traffic and has nothing open.
    pub fn tick<'a>(&mut self, second: u64, samples: impl IntoIterator<Item = Sample<'a>>) {
        let second = second.max(self.second);
        if second / BUCKET != self.second / BUCKET {
            self.close_bucket();
            self.second = second;
            self.expire();
            self.fit_budget();
        }
        self.second = second;

        for sample in samples {
            let id = sample.id;
            let counts = match self.routes.get_mut(id) {
                Some(route) => route.add_second(second, sample),
                None => self.routes.entry(id.clone()).or_default().add_second(second, sample),
            };

            if !id.inbound {
                self.total.bucket.add(&totals(&counts));
            }
        }
    }

    /// Records an event.
    pub fn add_event(&mut self, event: Event) {
        self.unsaved.push(Frame { second: event.at / 1_000, events: vec![event.clone()], ..Frame::default() });
        self.keep_event(event);
    }

    /// Records an attempt that failed at the endpoint of `service` on `node`.
    pub fn add_failed_attempts(&mut self, service: &str, node: &str, error: ErrorCode, count: u64) {
        let key = (service.to_owned(), node.to_owned());
        if self.attempts.len() < MAX_ENDPOINTS || self.attempts.contains_key(&key) {
            let (last_error, run) = self.attempts.entry(key).or_insert((error, Run::default()));
            *last_error = error;
            run.hit(self.second, count);
        }
    }

    /// Frames that are not on disk yet. `is_last`: the node stops, so the current bucket is complete.
    pub fn take_unsaved(&mut self, is_last: bool) -> Vec<Frame> {
        if is_last {
            self.close_bucket();
        }
        std::mem::take(&mut self.unsaved)
    }

    /// Adds a frame of an earlier run. Call it before the first tick, oldest frame first.
    pub fn restore(&mut self, frame: Frame) {
        if frame.second > self.second || frame.second + HOUR <= self.second {
            return;
        }

        self.began = self.began.min(frame.second.saturating_sub(BUCKET));
        frame.events.into_iter().for_each(|event| self.keep_event(event));

        for RouteReport { id, protocol, window, .. } in frame.routes {
            if !id.inbound {
                self.total.bucket.add(&totals(&window));
            }
            let route = self.routes.entry(id).or_default();
            route.protocol = protocol.parse().ok();
            route.add_symptoms(frame.second, &window);
            route.bucket = window;
            route.close_bucket(frame.second);
        }

        self.total.close_bucket(frame.second);
        self.fit_budget();
    }

    /// The traffic of a route in the last `seconds`. A period longer than a minute is extended back to the start of a
    /// bucket.
    pub fn window(&self, id: &RouteId, seconds: u64) -> Counts {
        self.routes.get(id).map_or_default(|route| route.window(self.second, seconds))
    }

    /// The usual 99th percentile of a route's latency; `None` while there are too few samples.
    pub fn usual_p99(&self, id: &RouteId) -> Option<Duration> {
        self.routes.get(id)?.usual.quantile(0.99)
    }

    /// Length of the recorded history, in seconds.
    pub fn recorded(&self) -> u64 {
        (self.second - self.began).min(HOUR)
    }

    /// Memory in use, in bytes.
    pub fn memory(&self) -> usize {
        self.routes.values().map(RouteHistory::memory).sum()
    }

    /// Number of routes that were merged into [`OTHER`], of dropped events, and of frames that were never saved.
    pub const fn losses(&self) -> (u64, u64, u64) {
        (self.merged_routes, self.dropped_events, self.dropped_frames)
    }

    /// Responds to a query. `is_own`: the query comes from this node, which gets all events.
    pub fn report(&self, query: &Query, is_own: bool) -> Report {
        let clock = Clock::new(self.second, query);
        if let Some(series) = &query.series {
            return Report { series: self.series(series, clock), ..Report::default() };
        }
        if let Some(timeline) = &query.timeline {
            return self.timeline(timeline, clock);
        }

        let routes = self.routes.iter().map(|(id, route)| RouteReport {
            id: id.clone(),
            hangs_since: self.hangs_since(id, route).map_or(0, |since| clock.to_other(since)),
            ..route.report(query.window.min(HOUR), clock)
        });

        let events = self.events.iter().rev().filter(|event| is_own || !event.is_seen_by_all());
        let events = events.take(if is_own { MAX_EVENTS } else { MAX_REPORTED_EVENTS }).map(|event| clock.event(event));

        let attempts = self.attempts.iter().filter_map(|((service, node), (error, run))| {
            let run = clock.run(*run).filter(|run| run.is_active)?;
            Some(FailedAttempts { service: service.clone(), node: node.clone(), error: error.number(), run })
        });

        Report {
            routes: routes.collect(),
            events: events.collect(),
            attempts: attempts.collect(),
            recorded: self.recorded(),
            ..Report::default()
        }
    }

    /// The time since which the program behind an inbound route has responded to none of its callers.
    fn hangs_since(&self, id: &RouteId, route: &RouteHistory) -> Option<u64> {
        if !id.inbound {
            return None;
        }

        let since = route.hangs_since(self.second)?;
        let mut others = self.routes_to(&id.pair.destination).filter(|(other, _)| other.inbound);
        others.all(|(_, other)| other.last_response <= since).then_some(since)
    }

    fn routes_to<'a>(&'a self, destination: &'a str) -> impl Iterator<Item = (&'a RouteId, &'a RouteHistory)> {
        let first = RouteId { pair: Pair::new("", destination), inbound: false };
        self.routes.range(first..).take_while(move |(id, _)| id.pair.destination == destination)
    }

    fn series(&self, query: &SeriesQuery, clock: Clock) -> Vec<Series> {
        let first = clock.to_own(query.start).saturating_add(BUCKET / 2) / BUCKET;
        let buckets_per_point = (query.step / BUCKET).max(1);

        let series = |id: RouteId| {
            let is_requested = |other: &RouteId| {
                other.inbound == id.inbound && (id.pair.source == ALL || id.pair.source == other.pair.source)
            };
            let routes = self.routes_to(&id.pair.destination).filter(|(other, _)| is_requested(other));
            let total = (id.pair.destination == ALL && !id.inbound).then_some(&self.total);

            let mut sums: BTreeMap<u64, Counts> = BTreeMap::new();
            for route in routes.map(|(_, route)| route).chain(total) {
                let current = (self.second / BUCKET, route.bucket.clone());
                for (number, counts) in route.buckets.from(first).chain([current]) {
                    let point = number.checked_sub(first).map(|index| index / buckets_per_point);
                    if let Some(point) =
                        point.filter(|point| *point < query.points.min(MAX_POINTS) && !counts.is_empty())
                    {
                        sums.entry(point).or_default().add(&counts);
                    }
                }
            }

            let mut points = Periods::default();
            for (point, counts) in &sums {
                points.push(*point, counts);
            }
            (!sums.is_empty()).then(|| Series { id, points: points.into_bytes().into() })
        };

        let ids = |pair: &Pair| [false, true].map(|inbound| RouteId { pair: pair.clone(), inbound });
        query.pairs.iter().take(MAX_PAIRS).flat_map(ids).filter_map(series).collect()
    }

    /// The outbound calls of each second, and the events. Before the last minute, each second gets a tenth of its bucket.
    fn timeline(&self, query: &TimelineQuery, clock: Clock) -> Report {
        let wanted: BTreeSet<&String> = query.services.iter().collect();
        let mut by_service: BTreeMap<&String, Vec<&RouteHistory>> = BTreeMap::new();
        for (RouteId { pair, .. }, route) in self.routes.iter().filter(|(id, _)| !id.inbound) {
            if wanted.is_empty() || wanted.contains(&pair.destination) {
                by_service.entry(&pair.destination).or_default().push(route);
            }
        }

        let since = query.since.min(HOUR).min(MAX_NODE_POINTS / by_service.len().max(1) as u64);
        let first = (self.second + 1).saturating_sub(since);
        let oldest_second = (self.second + 1).saturating_sub(MINUTE);
        let first_single = if first >= oldest_second { first } else { oldest_second.next_multiple_of(BUCKET) };

        let series = |(service, routes): (&String, Vec<&RouteHistory>)| {
            let mut points = Periods::default();
            if first < first_single {
                let buckets = Periods::merge(routes.iter().map(|route| &route.buckets), first / BUCKET);
                for (number, counts) in buckets.from(0) {
                    let seconds = (0..BUCKET).map(|index| (number * BUCKET + index, index));
                    for (second, index) in seconds.filter(|(second, _)| (first..first_single).contains(second)) {
                        points.push(clock.to_other(second), &counts.part(index, BUCKET));
                    }
                }
            }
            for (second, counts) in Periods::merge(routes.iter().map(|route| &route.seconds), first_single).from(0) {
                points.push(clock.to_other(second), &counts);
            }
            Series { id: RouteId { pair: Pair::new(ALL, service), inbound: false }, points: points.into_bytes().into() }
        };

        let recent = self.events.iter().filter(|event| event.at / 1_000 >= first);
        let skipped = recent.clone().count().saturating_sub(MAX_REPORTED_EVENTS);
        Report {
            series: by_service.into_iter().map(series).filter(|series| !series.points.is_empty()).collect(),
            events: recent.skip(skipped).map(|event| clock.event(event)).collect(),
            timeline: Some(TimelineRange {
                first: clock.to_other(first),
                last: clock.to_other(self.second),
                own_last: self.second,
            }),
            ..Report::default()
        }
    }

    fn keep_event(&mut self, event: Event) {
        if self.events.len() >= MAX_EVENTS {
            self.events.pop_front();
            self.dropped_events += 1;
        }
        // Events of an earlier run may be restored after the first ones of this run.
        self.events.insert(self.events.partition_point(|other| other.at <= event.at), event);
    }

    fn close_bucket(&mut self) {
        self.total.close_bucket(self.second);
        let closed = self.routes.iter_mut().filter_map(|(id, route)| {
            let window = route.close_bucket(self.second)?;
            Some(RouteReport { id: id.clone(), protocol: route.protocol_name(), window, ..RouteReport::default() })
        });
        let routes: Vec<_> = closed.collect();
        if !routes.is_empty() {
            self.unsaved.push(Frame { second: self.second, routes, ..Frame::default() });
        }
    }

    fn expire(&mut self) {
        let now = self.second;
        let oldest = self.second.saturating_sub(HOUR);
        self.routes.retain(|_, route| route.last > oldest);

        for route in self.routes.values_mut().chain([&mut self.total]) {
            route.seconds.expire(now.saturating_sub(MINUTE));
            route.buckets.expire(oldest / BUCKET);
        }

        self.attempts.retain(|_, (_, run)| run.last + MINUTE > now);
        self.events.retain(|event| event.at / 1_000 > oldest);

        let unsaved = self.unsaved.len();
        self.unsaved.retain(|frame| frame.second + MAX_UNSAVED_SECONDS > now);
        self.dropped_frames += (unsaved - self.unsaved.len()) as u64;
    }

    /// Merges the routes with the least traffic into [`OTHER`] until a tenth of the budget is free.
    fn fit_budget(&mut self) {
        let mut bytes = self.memory();
        if bytes <= self.max_bytes && self.routes.len() <= MAX_ROUTES {
            return;
        }

        let separate = self.routes.iter().filter(|(id, _)| id.pair.destination != OTHER);
        let recent_calls = |route: &RouteHistory| route.window(self.second, MINUTE).calls();
        let mut order: Vec<_> = separate.map(|(id, route)| (recent_calls(route), id.clone())).collect();
        order.sort();

        let mut merged: BTreeMap<bool, Vec<RouteHistory>> = BTreeMap::new();
        for (_, id) in order {
            if bytes <= self.max_bytes / 10 * 9 && self.routes.len() <= MAX_ROUTES / 10 * 9 {
                break;
            }
            let Some(route) = self.routes.remove(&id) else { continue };
            bytes -= route.memory();
            merged.entry(id.inbound).or_default().push(route);
            self.merged_routes += 1;
        }

        for (inbound, routes) in merged {
            let other = self.routes.entry(RouteId { pair: Pair::new(UNKNOWN, OTHER), inbound }).or_default();
            other.buckets = Periods::merge(routes.iter().chain([&*other]).map(|route| &route.buckets), 0);
            other.seconds = Periods::merge(routes.iter().chain([&*other]).map(|route| &route.seconds), 0);
            other.last = self.second;
        }
    }
}

/// Only the numbers that the chart of the whole mesh shows.
fn totals(counts: &Counts) -> Counts {
    Counts {
        requests: counts.calls(),
        failed: counts.failures(),
        cancelled: counts.cancelled,
        timed_out: counts.timed_out,
        errors: counts.errors.clone(),
        ..Counts::default()
    }
}

#[cfg(test)]
mod tests {
    use prost::Message as _;

    use super::*;
    use crate::counts;
    use crate::message::EventKind;
    use crate::testing::{START, errors, outbound, requests, sample};

    fn history() -> History {
        History::new(START, 32 << 20)
    }

    fn query(now: u64) -> Query {
        Query { now, window: 30, ..Query::default() }
    }

    /// Requests in each bucket from `start` on.
    fn points(history: &History, now: u64, start: u64, pair: Pair) -> Vec<(u64, u64)> {
        let series = Some(SeriesQuery { start, step: 10, points: 60, pairs: vec![pair] });
        let report = history.report(&Query { now, window: 0, series, ..Query::default() }, false);
        counts::decode_periods(&report.series[0].points, 0).map(|(point, counts)| (point, counts.requests)).collect()
    }

    #[test]
    fn window_contains_exactly_its_seconds() {
        let mut history = history();
        let id = outbound("web", "orders");
        history.tick(START + 1, [sample(&id, requests(90, 1))]);
        history.tick(START + 11, [sample(&id, requests(50, 2))]);
        assert_eq!([10, 11, 300].map(|seconds| history.window(&id, seconds).requests), [50, 140, 140]);
        history.tick(START + 71, []);
        assert_eq!([60, 300].map(|seconds| history.window(&id, seconds).requests), [0, 140]);
        history.tick(START + 20 + HOUR, []);
        assert_eq!(history.memory(), 0, "a route without traffic for an hour is gone");
    }

    #[test]
    fn open_connection_keeps_its_route_without_any_new_call() {
        let mut history = history();
        let id = outbound("web", "db");
        (1..=2 * HOUR).for_each(|n| history.tick(START + n, [Sample { open: 1, ..sample(&id, Counts::default()) }]));
        let route = &history.report(&query(START + 2 * HOUR), false).routes[0];
        assert_eq!((route.open, route.last), (1, START + 2 * HOUR));
    }

    #[test]
    fn restart_adds_no_peak_and_no_active_symptom() {
        let mut before = history();
        let id = outbound("web", "orders");
        (0..25).for_each(|n| before.tick(START + n, [sample(&id, errors(10, ErrorCode::NoEndpoint))]));
        before.add_event(Event::new((START + 24) * 1_000, EventKind::Stop, "a", "", "stop".to_owned()));
        let mut after = History::new(START + 26, 32 << 20);
        for frame in before.take_unsaved(true) {
            after.restore(Frame::decode(&frame.encode_to_vec()[..]).unwrap());
        }
        (27..40).for_each(|n| after.tick(START + n, [sample(&id, requests(10, 1))]));
        for pair in [id.pair.clone(), Pair::new(ALL, "orders"), Pair::new(ALL, ALL)] {
            assert_eq!(points(&after, START + 39, START, pair), [(0, 100), (1, 100), (2, 80), (3, 100)]);
        }
        let report = after.report(&query(START + 39), false);
        assert_eq!(report.routes[0].failing.map(|run| (run.calls, run.is_active)), Some((250, false)));
        assert_eq!(report.events.len(), 1);
    }

    #[test]
    fn frames_of_the_future_and_of_past_hours_are_ignored() {
        let mut before = history();
        let id = outbound("web", "orders");
        before.tick(START + 1, [sample(&id, requests(1, 1))]);
        let frame = before.take_unsaved(true).remove(0);
        for now in [START - 100, START + 2 * HOUR] {
            let mut after = History::new(now, 32 << 20);
            after.restore(frame.clone());
            assert_eq!(after.memory(), 0);
        }
    }

    #[test]
    fn times_are_on_the_clock_of_the_node_that_asks() {
        let mut history = history();
        let id = outbound("web", "orders");
        history.tick(START + 5, [sample(&id, errors(1, ErrorCode::NoEndpoint))]);
        history.add_event(Event::new((START + 5) * 1_000 + 7, EventKind::Start, "a", "", String::new()));
        let report = history.report(&query(START + 905), false);
        assert_eq!(report.routes[0].failing.unwrap().first, START + 905);
        assert_eq!(report.events[0].at, (START + 905) * 1_000 + 7);
        assert_eq!(points(&history, START + 905, START + 880, id.pair), [(2, 1)]);
    }

    #[test]
    fn routes_over_the_budget_are_merged_without_losing_a_request() {
        let budget = 100 * route::ROUTE_BYTES;
        let mut history = History::new(START, budget);
        let ids: Vec<_> = (0..300).map(|n| outbound("web", &format!("s{n}"))).collect();
        for second in 1..=100 {
            history.tick(START + second, ids.iter().map(|id| sample(id, requests(1, second))));
        }
        history.tick(START + 110, []);
        assert!(history.memory() <= budget && history.losses().0 >= 200, "{:?}", history.losses());
        for (window, expected) in [(HOUR, 30_000), (30, 6_000)] {
            let report = history.report(&Query { window, ..query(START + 110) }, false);
            assert_eq!(report.routes.iter().map(|route| route.window.requests).sum::<u64>(), expected);
        }
    }

    #[test]
    fn frames_do_not_pile_up_while_nothing_is_saved() {
        let mut history = history();
        let id = outbound("web", "orders");
        (1..=600).for_each(|second| history.tick(START + second, [sample(&id, requests(1, 1))]));
        assert_eq!((history.take_unsaved(false).len(), history.losses().2), (12, 48));
    }

    #[test]
    fn events_are_limited_and_the_excess_is_counted() {
        let mut history = history();
        for _ in 0..MAX_EVENTS + 5 {
            history.add_event(Event::new(START * 1_000, EventKind::MemberDown, "c", "", String::new()));
        }
        assert_eq!([true, false].map(|is_own| history.report(&query(START), is_own).events.len()), [MAX_EVENTS, 0]);
        assert_eq!(history.losses(), (0, 5, 0));
    }

    #[test]
    fn extreme_query_is_safe() {
        let mut history = history();
        let id = outbound("web", "orders");
        history.tick(START + 1, [sample(&id, errors(1, ErrorCode::NoEndpoint))]);
        history.add_event(Event::new(START * 1_000, EventKind::Start, "a", "", String::new()));
        for value in [0, u64::MAX] {
            let series = SeriesQuery { start: value, step: value, points: value, pairs: vec![id.pair.clone(); 5_000] };
            assert_eq!(
                history
                    .report(&Query { now: value, window: value, series: None, ..Query::default() }, false)
                    .routes
                    .len(),
                1
            );
            assert!(
                history
                    .report(&Query { now: value, window: 0, series: Some(series), ..Query::default() }, false)
                    .series
                    .len()
                    <= MAX_PAIRS
            );
        }
    }
}
