//! The last minute of one local endpoint.

use super::clock::Clock;
use super::route::{RouteHistory, Sample};
use crate::counts::Periods;
use crate::message::{Query, RouteReport};
use crate::windows::{BUCKET, MINUTE};

/// The recent calls and the symptoms of an endpoint, for the diagnosis. It is neither charted nor stored.
#[derive(Debug, Default)]
pub struct EndpointHistory {
    calls: RouteHistory,
    second: u64,
}

impl EndpointHistory {
    /// Completes a second. Without a sample, the endpoint had no traffic and has nothing open.
    pub fn tick(&mut self, second: u64, sample: Option<Sample<'_>>) {
        if second / BUCKET != self.second / BUCKET {
            // Only the usual latency is kept of a bucket.
            self.calls.close_bucket(self.second);
            self.calls.buckets = Periods::default();
            self.calls.seconds.expire(second.saturating_sub(MINUTE));
        }

        self.second = second;
        if let Some(sample) = sample {
            self.calls.add_second(second, sample);
        }
    }

    /// The value of [`crate::Instance::traffic`].
    pub fn report(&self, query: &Query) -> RouteReport {
        let clock = Clock::new(self.second, query);
        RouteReport {
            hangs_since: self.calls.hangs_since(self.second).map_or(0, |since| clock.to_other(since)),
            ..self.calls.report(query.window.min(MINUTE), clock)
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Counts;
    use crate::testing::{START, outbound, requests, sample};

    #[test]
    fn hang_is_noticed_although_only_a_minute_is_kept() {
        let id = outbound("web", "orders");
        let mut history = EndpointHistory::default();
        for second in 0..3_000 {
            history.tick(START + second, Some(sample(&id, requests(10, 2))));
        }
        for second in 3_000..3_010 {
            history.tick(START + second, Some(Sample { open: 5, waiting: 5, ..sample(&id, Counts::default()) }));
        }

        let report = history.report(&Query { now: START + 3_009, window: 600, ..Query::default() });
        assert_eq!(report.hangs_since, START + 3_000);
        assert_eq!(report.window.requests, 500);
        assert!(history.calls.memory() < 10 << 10);
    }
}
