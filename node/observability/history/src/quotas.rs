//! Quotas over the whole mesh: the use of each limit, and the past calls that a new limit is compared with.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use starling_proto::mesh::v1::LimitUsage;

use crate::counts;
use crate::mesh::{Missing, Response};
use crate::message::{MAX_PAIRS, Pair, SeriesQuery};
use crate::windows::{BUCKET, HOUR};

/// Maximum number of keys of one limit in a result.
const MAX_KEYS: usize = 100;
/// Number of points in one query of a series.
const POINTS: u64 = 60;

/// The response of `GET /v1/usage/SERVICE`.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub struct UsageReport {
    /// In the order in which the limits are evaluated.
    pub limits: Vec<LimitView>,
    /// Members that may enforce the limits, and did not respond.
    pub missing: Vec<Missing>,
}

/// A limit of a quota, on all nodes.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub struct LimitView {
    /// Namespace and name of the document.
    pub quota: String,
    /// Such as `200 per second by caller`.
    pub name: String,
    /// Number of requests in each period.
    pub requests: u64,
    /// `second`, `minute`, `hour`, `day` or `month`.
    pub per: String,
    /// Audit mode: `refused` counts the requests that the limit would refuse.
    pub audited: bool,
    /// Seconds until the window ends; missing for a rate.
    pub resets_in: Option<u64>,
    /// The busiest keys.
    pub keys: Vec<KeyView>,
    /// Number of keys, at least.
    pub all_keys: u64,
    /// The nodes that have had requests, or apply only a part of the limit.
    pub nodes: Vec<NodeView>,
}

/// The use of a limit by one caller or value.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub struct KeyView {
    /// `all`, a caller, the hash of a value, `(missing)` or `(other)`.
    pub name: String,
    /// Admitted requests per second.
    pub rate: f64,
    /// Refused requests per second.
    pub refused: f64,
    /// Requests in this window; missing for a rate.
    pub used: Option<u64>,
    /// The rest of the amount; missing for a rate, and for an unlimited key.
    pub left: Option<u64>,
    /// Number of requests in each period, if an override sets it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub requests: Option<u64>,
    /// An override exempts the key.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub unlimited: bool,
}

/// The usage of a node, as the other nodes have received it.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub struct NodeView {
    /// Name of the node; its id if it is no member any more.
    pub name: String,
    /// Requests per second, refused ones included.
    pub demand: f64,
    /// Requests in this window.
    pub used: u64,
    /// The part of the limit that its side of a partition applies, 0 to 1; missing if it did not respond.
    pub part: Option<f64>,
}

/// Limits a rate from another node to a sane range, and rounds it to one decimal. NaN becomes 0.
fn rate(rate: f32) -> f64 {
    (f64::from(rate.max(0.0)).min(1e15) * 10.0).round() / 10.0
}

impl UsageReport {
    /// Merges the responses of the members. The limits are those that the node `this` knows.
    pub fn new(this: &str, responses: &[Response], mut missing: Vec<Missing>) -> Self {
        for Response { node, report, .. } in responses.iter().filter(|response| response.report.quota_usage.is_none()) {
            missing.push(Missing { node: node.clone(), reason: report.reason_for_absence().into() });
        }

        let limits = || {
            let usages =
                responses.iter().filter_map(|response| Some((&*response.node, response.report.quota_usage.as_ref()?)));
            usages.flat_map(|(node, usage)| usage.limits.iter().map(move |limit| (node, limit)))
        };
        let merged =
            |(_, own): (_, &LimitUsage)| LimitView::new(own, limits().filter(|(_, usage)| usage.limit == own.limit));
        Self { limits: limits().filter(|(node, _)| *node == this).map(merged).collect(), missing }
    }
}

impl LimitView {
    /// Merges the usage of one limit. Rates are summed, because each node reports its own. Of the counts the highest is
    /// taken, because each node reports those of all nodes.
    fn new<'r>(own: &LimitUsage, all: impl Iterator<Item = (&'r str, &'r LimitUsage)>) -> Self {
        let resets_in = (own.resets_in > 0).then_some(own.resets_in);
        let mut keys = BTreeMap::<u64, KeyView>::new();
        let mut nodes = BTreeMap::<&str, NodeView>::new();
        let mut all_keys = 0;

        for (node, usage) in all {
            all_keys = all_keys.max(usage.all_counters);
            for counter in usage.counters.iter().take(MAX_KEYS) {
                let key = keys
                    .entry(counter.key)
                    .or_insert_with(|| KeyView { name: counter.name.clone(), ..KeyView::default() });
                key.rate += rate(counter.admitted);
                key.refused += rate(counter.refused);
                key.used = resets_in.map(|_| counter.used).max(key.used);
                key.unlimited |= counter.requests == Some(u64::MAX);
                if key.unlimited {
                    key.requests = None;
                    key.left = None;
                } else {
                    key.requests = counter.requests.or(key.requests);
                    let requests = key.requests.unwrap_or(own.requests);
                    key.left = key.used.map(|used| requests.saturating_sub(used));
                }
            }

            for reported in &usage.nodes {
                let known = nodes.entry(&reported.name).or_default();
                known.demand = known.demand.max(rate(reported.demand));
                known.used = known.used.max(reported.used);
            }
            nodes.entry(node).or_default().part = Some(rate(usage.part * 100.0).min(100.0) / 100.0);
        }

        let mut keys: Vec<_> = keys.into_values().collect();
        keys.sort_by(|a, b| b.used.cmp(&a.used).then((b.rate + b.refused).total_cmp(&(a.rate + a.refused))));
        all_keys = all_keys.max(keys.len() as u64);
        keys.truncate(MAX_KEYS);
        nodes.retain(|_, node| node.demand > 0.0 || node.used > 0 || node.part.is_some_and(|part| part < 1.0));

        Self {
            quota: own.quota.clone(),
            name: own.name.clone(),
            requests: own.requests,
            per: own.per.clone(),
            audited: own.is_audited,
            resets_in,
            keys,
            all_keys,
            nodes: nodes.into_iter().map(|(name, node)| NodeView { name: name.to_owned(), ..node }).collect(),
        }
    }
}

/// The response of `GET /v1/mesh/callers/SERVICE`: the calls of the last hour.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct CallersReport {
    /// Start of the first point, in Unix seconds; a full minute.
    pub start: u64,
    /// Seconds of each point.
    pub step: u64,
    /// Requests and connections in each point, by caller.
    pub callers: BTreeMap<String, Vec<u64>>,
    /// Members that did not respond.
    pub missing: Vec<Missing>,
}

impl CallersReport {
    /// A report without calls, for the hour that ends with the minute of `now`.
    pub fn new<'c>(callers: impl Iterator<Item = &'c str>, now: u64) -> Self {
        let points = || (0..HOUR / BUCKET).map(|_| 0).collect();
        let callers = callers.take(MAX_PAIRS).map(|caller| (caller.to_owned(), points())).collect();
        Self { start: (now + 1).next_multiple_of(60).saturating_sub(HOUR), step: BUCKET, callers, missing: Vec::new() }
    }

    /// The queries whose responses fill the report.
    pub fn queries(&self, service: &str) -> Vec<SeriesQuery> {
        let pairs: Vec<_> = self.callers.keys().map(|caller| Pair::new(caller, service)).collect();
        let starts = (0..HOUR / BUCKET / POINTS).map(|part| self.start + part * POINTS * BUCKET);
        starts.map(|start| SeriesQuery { start, step: BUCKET, points: POINTS, pairs: pairs.clone() }).collect()
    }

    /// Adds the responses to the query with this start. Both ends of a call report it, unless one of them is missing.
    pub fn add(&mut self, start: u64, responses: &[Response], missing: &[Missing]) {
        let mut sums = BTreeMap::new();
        for series in responses.iter().flat_map(|response| &response.report.series) {
            for (point, counts) in counts::decode_periods(&series.points, 0).filter(|(point, _)| *point < POINTS) {
                let sum: &mut u64 = sums.entry((&series.id, point)).or_default();
                *sum = sum.saturating_add(counts.calls());
            }
        }

        for ((id, point), sum) in sums {
            let index = usize::try_from((start - self.start) / BUCKET + point).unwrap_or(usize::MAX);
            if let Some(calls) = self.callers.get_mut(&id.pair.source).and_then(|points| points.get_mut(index)) {
                *calls = sum.max(*calls);
            }
        }

        self.missing.extend_from_slice(missing);
        self.missing.sort();
        self.missing.dedup_by(|a, b| a.node == b.node);
    }
}
