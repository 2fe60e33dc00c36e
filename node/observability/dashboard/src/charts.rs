//! The charts of the dashboard: the series of all members, summed by pair of services.

use std::collections::{BTreeMap, BTreeSet};

use prost::Message as _;
use serde::Serialize;
use starling_history::{ALL, Counts, Mesh, Missing, Pair, Response, Series, SeriesQuery, add_unreported, counts};

/// Percentiles of a point cover at least this many seconds.
const MOMENT: u64 = 30;

/// The time axis of all series: point `n` begins at `start + n * step`.
#[derive(Debug, Clone, Copy, Serialize)]
pub(crate) struct Axis {
    pub(crate) start: u64,
    pub(crate) step: u64,
    pub(crate) points: u64,
}

/// The result of a [`SeriesQuery`]. Views with the same query share it.
#[derive(Debug)]
pub struct Charts {
    pub(crate) by_pair: BTreeMap<Pair, Chart>,
    /// Members that sent no series.
    pub(crate) missing: Vec<Missing>,
    axis: Axis,
    /// [`Mesh::reporters`] at the time of the query.
    reporters: u64,
}

impl Charts {
    /// The nodes that have data for a query.
    pub fn nodes<'m>(mesh: &'m Mesh, query: &'m SeriesQuery) -> BTreeSet<&'m str> {
        let mut nodes = BTreeSet::new();
        for pair in &query.pairs {
            if pair.destination == ALL {
                nodes.extend(mesh.calls.values().flat_map(|call| &call.callers).map(String::as_str));
            }

            let is_requested = |other: &Pair| pair.source == ALL || pair.source == other.source;
            for (_, call) in mesh.calls_to(&pair.destination).filter(|(other, _)| is_requested(other)) {
                nodes.extend(call.callers.iter().map(String::as_str));
                if mesh.is_partial {
                    nodes.extend(call.servers.iter().map(String::as_str));
                }
            }
        }
        nodes
    }

    /// Sums the responses of [`Self::nodes`].
    pub fn new(mesh: &Mesh, query: &SeriesQuery, responses: &[Response], missing: Vec<Missing>) -> Self {
        let mut by_pair: BTreeMap<&Pair, Vec<_>> = query.pairs.iter().map(|pair| (pair, Vec::new())).collect();
        let all = responses.iter().flat_map(|response| &response.report.series);
        // Received calls only stand in for callers that have not reported.
        for series in all.filter(|series| mesh.is_partial || !series.id.inbound) {
            by_pair.entry(&series.id.pair).and_modify(|of_pair| of_pair.push(series));
        }

        // The points of sent calls (index 0) and of received calls (index 1). All pairs reuse this memory, one after the
        // other.
        let mut sums = [(); 2].map(|()| (0..query.points).map(|_| Counts::default()).collect::<Vec<_>>());
        let chart = |(pair, all): (&Pair, Vec<&Series>)| {
            sums.iter_mut().flatten().for_each(Counts::clear);
            for series in all {
                counts::add_to_periods(&mut sums[usize::from(series.id.inbound)], &series.points);
            }

            let [points, received] = &mut sums;
            points.iter_mut().for_each(Counts::count_cancelled_as_abandoned);
            for (sent, received) in points.iter_mut().zip(&*received).filter(|(_, received)| !received.is_empty()) {
                add_unreported(sent, received);
            }
            (pair.clone(), Chart::new(points, query.step))
        };

        let axis = Axis { start: query.start, step: query.step, points: query.points };
        Self { by_pair: by_pair.into_iter().map(chart).collect(), missing, axis, reporters: mesh.reporters }
    }

    /// Splits a later query in two, to reuse these charts: all points of new pairs, and only the latest points of known
    /// pairs. `None` if no point can be reused.
    pub fn split(&self, mesh: &Mesh, query: &SeriesQuery) -> Option<[SeriesQuery; 2]> {
        let Axis { start, step, points } = self.axis;
        let shift = query.start.checked_sub(start).filter(|shift| shift.is_multiple_of(step))? / step;

        // The last point may have been incomplete, and the percentiles of a point need those before it.
        let latest = shift + MOMENT.div_ceil(step);
        let is_complete = self.missing.is_empty() && self.reporters == mesh.reporters;
        let can_keep_points = is_complete && query.step == step && query.points == points && latest < points;
        if !can_keep_points {
            return None;
        }

        let (known, new) = query.pairs.iter().cloned().partition(|pair| self.by_pair.contains_key(pair));
        Some([
            SeriesQuery { pairs: new, ..*query },
            SeriesQuery { start: query.start + (points - latest) * step, points: latest, pairs: known, step },
        ])
    }

    /// Joins the results of the queries of [`Self::split`] with the points that are kept.
    #[must_use]
    #[allow(clippy::cast_possible_truncation, reason = "a chart has few points")]
    pub fn join(&self, [mut charts, latest]: [Self; 2]) -> Self {
        let shift = ((charts.axis.start - self.axis.start) / self.axis.step) as usize;
        for (pair, latest) in latest.by_pair {
            let mut chart = self.by_pair[&pair].clone();
            chart.advance(shift, latest);
            charts.by_pair.insert(pair, chart);
        }
        charts.missing.extend(latest.missing);
        charts
    }
}

/// Values for each point of the axis; rates per second.
#[derive(Debug, Clone, Default, Serialize)]
pub(crate) struct Chart {
    pub(crate) rate: Vec<f32>,
    pub(crate) failed: Vec<f32>,
    refused: Vec<f32>,
    over_quota: Vec<f32>,
    abandoned: Vec<f32>,
    timed_out: Vec<f32>,
    retries: Vec<f32>,
    bytes: Vec<f32>,
    /// From the merged histogram of the [`MOMENT`] that ends with the point; 0 without requests.
    p50: Vec<f32>,
    p95: Vec<f32>,
    p99: Vec<f32>,
}

impl Chart {
    #[allow(clippy::cast_possible_truncation, reason = "charts need few digits")]
    fn new(points: &[Counts], step: u64) -> Self {
        let rates = |count: fn(&Counts) -> u64| points.iter().map(|point| count(point) as f32 / step as f32).collect();
        let mut chart = Self {
            rate: rates(Counts::calls),
            failed: rates(Counts::failures),
            refused: rates(Counts::refused),
            over_quota: rates(Counts::over_quota),
            abandoned: rates(|counts| counts.abandoned),
            timed_out: rates(|counts| counts.timed_out),
            retries: rates(|counts| counts.retries),
            bytes: rates(|counts| counts.bytes_in.saturating_add(counts.bytes_out)),
            p50: Vec::with_capacity(points.len()),
            p95: Vec::with_capacity(points.len()),
            p99: Vec::with_capacity(points.len()),
        };

        let mut moment = Counts::default();
        for index in 0..points.len() {
            moment.clear();
            for point in points[..=index].iter().rev().take(MOMENT.div_ceil(step) as usize) {
                moment.add_latency(point);
            }
            for (q, values) in [(0.5, &mut chart.p50), (0.95, &mut chart.p95), (0.99, &mut chart.p99)] {
                values.push(moment.shown_quantile(q).unwrap_or_default().as_secs_f32());
            }
        }
        chart
    }

    /// Advances by `shift` points. The new points, and the one before them, are taken from the end of `latest`.
    fn advance(&mut self, shift: usize, mut latest: Self) {
        for (values, latest) in self.columns().into_iter().zip(latest.columns()) {
            values.drain(..shift);
            values.pop();
            values.extend(&latest[latest.len() - shift - 1..]);
        }
    }

    const fn columns(&mut self) -> [&mut Vec<f32>; 11] {
        let Self { rate, failed, refused, over_quota, abandoned, timed_out, retries, bytes, p50, p95, p99 } = self;
        [rate, failed, refused, over_quota, abandoned, timed_out, retries, bytes, p50, p95, p99]
    }
}

#[cfg(test)]
pub(crate) mod tests {
    use starling_history::testing::{Simulation, errors, requests};
    use starling_proto::ErrorCode;

    use super::*;

    pub(crate) fn query_charts(simulation: &Simulation, query: &SeriesQuery) -> Charts {
        let mesh = simulation.merged();
        let mut responses = simulation.ask(Some(query.clone()));
        responses.retain(|response| Charts::nodes(&mesh, query).contains(&*response.node));

        Charts::new(&mesh, query, &responses, Vec::new())
    }

    /// Traffic that differs in each second.
    fn run(mesh: &mut Simulation, seconds: u64) {
        mesh.run(seconds, |mesh| {
            mesh.call("b", "web", "a", "db", &requests(1 + mesh.now % 17, 1 + mesh.now % 97));
            mesh.call("b", "jobs", "a", "db", &errors(mesh.now % 13, ErrorCode::Overloaded));
        });
    }

    fn query(mesh: &Simulation, sources: &[&str]) -> SeriesQuery {
        let pairs = sources.iter().map(|source| Pair::new(source, "db")).collect();
        SeriesQuery { start: mesh.now - 300, step: 10, points: 30, pairs }
    }

    #[test]
    fn kept_points_and_the_latest_ones_equal_a_whole_query() {
        let mut mesh = Simulation::new(&[("a", &["db"]), ("b", &["web"])]);
        run(&mut mesh, 300);
        let mut charts = query_charts(&mesh, &query(&mesh, &["web"]));
        for seconds in [10, 0, 40] {
            run(&mut mesh, seconds);
            let query = query(&mesh, &["web", "jobs"]);
            let parts = charts.split(&mesh.merged(), &query).unwrap();
            assert_eq!(parts[1].points, seconds / 10 + 3);
            charts = charts.join(parts.map(|part| query_charts(&mesh, &part)));
            for (pair, whole) in &mut query_charts(&mesh, &query).by_pair {
                for (joined, whole) in charts.by_pair[pair].clone().columns().into_iter().zip(whole.columns()) {
                    // The first percentiles of a whole query cover less time.
                    assert_eq!(joined[2..], whole[2..], "{pair:?} after {seconds} s");
                }
            }
        }
    }

    #[test]
    fn no_point_is_kept_from_an_incomplete_result_or_another_axis() {
        let mut mesh = Simulation::new(&[("a", &["db"]), ("b", &["web"])]);
        run(&mut mesh, 300);
        let query = query(&mesh, &["web"]);
        let mut charts = query_charts(&mesh, &query);
        let keeps =
            |charts: &Charts, mesh: &Simulation, query: &SeriesQuery| charts.split(&mesh.merged(), query).is_some();
        assert!(keeps(&charts, &mesh, &query));
        for (start, step) in [(query.start - 10, 10), (query.start + 270, 10), (query.start, 20)] {
            assert!(!keeps(&charts, &mesh, &SeriesQuery { start, step, ..query.clone() }));
        }
        charts.missing.push(Missing { node: "b".to_owned(), reason: "no response in time".into() });
        assert!(!keeps(&charts, &mesh, &query));

        mesh.set_down("b");
        let charts = query_charts(&mesh, &query);
        mesh.set_alive("b", &["web"]);
        assert!(!keeps(&charts, &mesh, &query), "the member that is back has calls of its own");
    }
}
