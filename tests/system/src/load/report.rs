//! The results of a load.

use std::fmt;
use std::time::{Duration, SystemTime};

use serde::{Deserialize, Serialize};

const MAX_PRINTED_FAILURES: usize = 20;

/// The results of a load.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Report {
    /// Start of the load.
    pub started: SystemTime,
    /// Requests scheduled.
    pub sent: u64,
    /// Requests with a [`Failure`].
    pub failed: u64,
    /// All requests, in scheduled order.
    pub requests: Vec<Record>,
}

/// The result of one request.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Record {
    /// Scheduled time, since the start of the load.
    pub at: Duration,
    /// Time from then until the response or the failure.
    pub latency: Duration,
    /// `None` after a 2xx response within the timeout.
    pub failure: Option<Failure>,
}

/// The reason why a request failed.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Failure {
    /// No response within the timeout.
    Late,
    /// An error response.
    Status {
        /// Any status but 2xx.
        status: u16,
        /// The header `starling-error`.
        error_code: Option<String>,
    },
    /// The request could not be sent, or its connection closed before the response.
    Broken(String),
    /// The response has this body, which belongs to another request.
    Mismatched(String),
}

impl Report {
    pub(crate) fn new(started: SystemTime, mut requests: Vec<Record>) -> Self {
        requests.sort_by_key(|request| request.at);
        let failed = requests.iter().filter(|request| request.failure.is_some()).count();

        Self { started, sent: requests.len() as u64, failed: failed as u64, requests }
    }

    /// A percentile of the latency by the nearest-rank method, including failed requests.
    pub fn percentile(&self, percent: usize) -> Duration {
        let mut latencies: Vec<_> = self.requests.iter().map(|request| request.latency).collect();
        latencies.sort_unstable();

        let rank = (latencies.len() * percent).div_ceil(100);
        latencies.get(rank.saturating_sub(1)).copied().unwrap_or_default()
    }

    /// The maximum latency.
    pub fn longest(&self) -> Duration {
        self.percentile(100)
    }

    /// The failed requests, in scheduled order.
    pub fn failures(&self) -> impl Iterator<Item = (&Record, &Failure)> {
        self.requests.iter().filter_map(|request| Some((request, request.failure.as_ref()?)))
    }

    /// The number of failed requests that were scheduled after `moment`.
    pub(crate) fn failed_after(&self, moment: SystemTime) -> u64 {
        self.failures().filter(|(request, _)| self.started + request.at > moment).count() as u64
    }
}

impl fmt::Display for Report {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let [p50, p99] = [50, 99].map(|percent| self.percentile(percent));
        writeln!(f, "{} requests, {} failed; p50 {p50:.1?}, p99 {p99:.1?}", self.sent, self.failed)?;

        if let Some(Record { at, latency, .. }) = self.requests.iter().max_by_key(|request| request.latency) {
            writeln!(f, "longest {latency:.1?}, due at {at:.2?}")?;
        }
        for (Record { at, latency, .. }, failure) in self.failures().take(MAX_PRINTED_FAILURES) {
            writeln!(f, "at {at:.2?}, after {latency:.1?}: {failure}")?;
        }
        Ok(())
    }
}

impl Record {
    /// Time of the response or the failure, since the start of the load.
    pub(crate) fn end(&self) -> Duration {
        self.at + self.latency
    }

    #[cfg(test)]
    pub(crate) const fn from_millis(at: u64, latency: u64, failure: Option<Failure>) -> Self {
        Self { at: Duration::from_millis(at), latency: Duration::from_millis(latency), failure }
    }
}

impl Failure {
    pub(super) fn broken(error: impl fmt::Display) -> Self {
        Self::Broken(format!("{error:#}"))
    }
}

impl fmt::Display for Failure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Late => f.write_str("no response in time"),
            Self::Status { status, error_code: Some(code) } => write!(f, "{status} {code}"),
            Self::Status { status, error_code: None } => write!(f, "{status}"),
            Self::Broken(error) => f.write_str(error),
            Self::Mismatched(body) => write!(f, "mismatched response {body}"),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn report_summarizes_records() {
        let mut records = vec![Record::from_millis(1_000, 500, Some(Failure::Late))];
        records.extend((0..100).map(|number| Record::from_millis(number * 10, number + 1, None)));
        let report = Report::new(SystemTime::now(), records);

        assert_eq!((report.sent, report.failed), (101, 1));
        assert_eq!(report.requests[100].failure, Some(Failure::Late));
        assert_eq!([50, 99, 100].map(|percent| report.percentile(percent).as_millis()), [51, 100, 500]);
        assert_eq!(report.failed_after(report.started + Duration::from_millis(900)), 1);
        assert_eq!(report.failed_after(report.started + Duration::from_millis(1_001)), 0);
    }
}
