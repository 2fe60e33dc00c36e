//! Rates and percentiles, as the commands and the dashboard show them.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::Counts;

/// Statistics of a period. A request counts once, with the result that its client got.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub struct TrafficStats {
    /// Finished HTTP requests.
    pub requests: u64,
    /// New TCP connections and UDP flows.
    pub connections: u64,
    /// Requests, connections and flows that are open now.
    pub open: u64,
    /// Responses that had status 5xx or broke off, and connections that reached no program.
    pub failed: u64,
    /// Responses of the program with status 4xx, or with a gRPC status that is no server error.
    pub client_errors: u64,
    /// Calls that a policy refused.
    pub refused: u64,
    /// Requests that the client gave up while it waited for the response.
    pub abandoned: u64,
    /// The part of `abandoned` whose clients did not just leave early.
    pub timed_out: u64,
    /// Calls that a quota refused.
    pub over_quota: u64,
    /// Requests that were streams or long polls.
    pub streams: u64,
    /// Attempts beyond the first.
    pub retries: u64,
    /// Share of the calls that were served, 0 to 1; missing without calls.
    pub success: Option<f64>,
    /// Requests and new connections per second.
    pub rate: f64,
    /// Bytes of both directions per second.
    pub bytes_per_second: f64,
    /// Median latency in seconds, or for TCP the median response time; missing without either.
    pub p50: Option<f64>,
    /// 95th percentile of the latency in seconds.
    pub p95: Option<f64>,
    /// 99th percentile of the latency in seconds.
    pub p99: Option<f64>,
    /// Errors of the mesh by code.
    pub errors: BTreeMap<String, u64>,
}

impl TrafficStats {
    pub(crate) fn new(counts: &Counts, seconds: u64) -> Self {
        let seconds = seconds as f64;
        let latency = |q| counts.shown_quantile(q).map(|latency| latency.as_secs_f64());

        Self {
            requests: counts.requests,
            connections: counts.connections,
            open: 0,
            failed: counts.failures(),
            client_errors: counts.client_errors,
            refused: counts.refused(),
            abandoned: counts.abandoned,
            timed_out: counts.timed_out,
            over_quota: counts.over_quota(),
            streams: counts.streams,
            retries: counts.retries,
            success: counts.success(),
            rate: counts.calls() as f64 / seconds,
            bytes_per_second: (counts.bytes_in as f64 + counts.bytes_out as f64) / seconds,
            p50: latency(0.5),
            p95: latency(0.95),
            p99: latency(0.99),
            errors: counts.errors().map(|(code, count)| (code.as_str().to_owned(), count)).collect(),
        }
    }

    /// Calls that a policy or a quota refused.
    pub const fn all_refused(&self) -> u64 {
        self.refused.saturating_add(self.over_quota)
    }
}
