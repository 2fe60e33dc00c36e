//! The charts of the dashboard: the series of all members, summed by pair of services.

use std::collections::{BTreeMap, BTreeSet};

use prost::Message as _;
use serde::Serialize;

use crate::mesh::{Mesh, Missing, Response, add_unreported};
use crate::message::{ALL, Pair, Series, SeriesQuery};
use crate::{Counts, periods};

/// Percentiles of a point cover at least this many seconds.
const MOMENT: u64 = 30;

/// The result of a [`SeriesQuery`]. Views with the same query share it.
#[derive(Debug)]
pub struct Charts {
    pub(crate) by_pair: BTreeMap<Pair, Chart>,
    /// Members that gave no series.
    pub(crate) missing: Vec<Missing>,
}

impl Charts {
    /// The nodes that have data for a query.
    pub fn nodes<'m>(mesh: &'m Mesh, query: &'m SeriesQuery) -> BTreeSet<&'m str> {
        let mut nodes = BTreeSet::new();
        for pair in &query.pairs {
            if pair.destination == ALL {
                nodes.extend(mesh.calls.values().flat_map(|call| &call.callers).map(String::as_str));
            }
            let is_asked = |other: &Pair| pair.source == ALL || pair.source == other.source;
            for (_, call) in mesh.calls_to(&pair.destination).filter(|(other, _)| is_asked(other)) {
                let servers = call.servers.iter().filter(|_| mesh.is_partial);
                nodes.extend(call.callers.iter().chain(servers).map(String::as_str));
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
        // All pairs are summed in the same memory, one after the other.
        let mut sums = [(); 2].map(|()| (0..query.points).map(|_| Counts::default()).collect::<Vec<_>>());
        let chart = |(pair, all): (&Pair, Vec<&Series>)| {
            sums.iter_mut().flatten().for_each(Counts::clear);
            for series in all {
                periods::add_to(&mut sums[usize::from(series.id.inbound)], &series.points);
            }
            let [points, received] = &mut sums;
            for (sent, received) in points.iter_mut().zip(&*received).filter(|(_, received)| !received.is_empty()) {
                add_unreported(sent, received);
            }
            (pair.clone(), Chart::new(points, query.step))
        };
        Self { by_pair: by_pair.into_iter().map(chart).collect(), missing }
    }
}

/// Values for each point of the axis; rates per second.
#[derive(Debug, Clone, Default, Serialize)]
pub(crate) struct Chart {
    pub(crate) rate: Vec<f32>,
    pub(crate) failed: Vec<f32>,
    refused: Vec<f32>,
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
        let rates = |count: fn(&Counts) -> u64| points.iter().map(|one| count(one) as f32 / step as f32).collect();
        let mut chart = Self {
            rate: rates(Counts::calls),
            failed: rates(Counts::failures),
            refused: rates(Counts::refused),
            retries: rates(|counts| counts.retries),
            bytes: rates(|counts| counts.bytes_in.saturating_add(counts.bytes_out)),
            p50: Vec::with_capacity(points.len()),
            p95: Vec::with_capacity(points.len()),
            p99: Vec::with_capacity(points.len()),
        };
        let mut moment = Counts::default();
        for index in 0..points.len() {
            moment.clear();
            points[..=index].iter().rev().take(MOMENT.div_ceil(step) as usize).for_each(|one| moment.add_latency(one));
            for (q, values) in [(0.5, &mut chart.p50), (0.95, &mut chart.p95), (0.99, &mut chart.p99)] {
                values.push(moment.quantile(q).unwrap_or_default().as_secs_f32());
            }
        }
        chart
    }
}
