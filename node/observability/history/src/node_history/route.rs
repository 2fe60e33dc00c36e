//! The counts of one route over time, and the symptoms that they show.
//!
//! A route is the traffic from one service to another through this node, in one direction. A bucket covers 10 s, and a
//! `Run` is a series of seconds with the same symptom.

use std::time::Duration;

use starling_proto::Protocol;

use super::clock::Clock;
use super::tcp::TcpHistory;
use super::usual::{Usual, slow_after};
use crate::counts::{Counts, Periods};
use crate::message::{RouteId, RouteReport, Run};
use crate::windows::{BUCKET, MINUTE, RECENT};

/// Memory of a route beside its periods, in bytes: names, histograms, and its counters in `telemetry`.
pub(super) const ROUTE_BYTES: usize = 6 << 10;
/// Timeouts are a symptom if at least one in this many requests times out.
pub(crate) const TIMEOUTS_ONE_OF: u64 = 100;
/// Incidents that are over stay in the list for this long, in seconds.
pub(crate) const INCIDENT_SECONDS: u64 = 900;
/// Maximum number of earlier incidents: the largest.
const MAX_INCIDENTS: usize = 3;
/// A slow request takes at least this much longer than usual.
pub(crate) const MIN_SLOWDOWN: Duration = Duration::from_millis(100);
/// A program hangs if it has left several requests without a response for this long, in seconds, or one for
/// [`SINGLE_HANG_SECONDS`].
const HANG_SECONDS: u64 = 4;
const SINGLE_HANG_SECONDS: u64 = 30;
/// Callers avoid a program that hangs. It counts as hanging for this long after their last request, in seconds.
const HANG_MEMORY_SECONDS: u64 = 30;

/// The traffic of a route since the last tick.
#[derive(Debug, Clone)]
pub struct Sample<'a> {
    /// The route.
    pub id: &'a RouteId,
    /// Protocol of its last call.
    pub protocol: Protocol,
    /// Increase of its counters.
    pub counts: Counts,
    /// Abandoned requests that had waited no longer than served ones do.
    pub left_early: u64,
    /// Requests, connections and flows that are open now.
    pub open: u64,
    /// Requests that wait for the beginning of their response.
    pub waiting: u64,
    /// For TCP connections whose response is overdue: how long each has waited, in seconds.
    pub overdue: Vec<u64>,
}

/// The last hour of one route.
#[derive(Debug, Default)]
pub(super) struct RouteHistory {
    pub(super) protocol: Option<Protocol>,
    pub(super) seconds: Periods,
    pub(super) buckets: Periods,
    /// The bucket that is not complete yet.
    pub(super) bucket: Counts,
    /// Last second with traffic or something open. `open` and `waiting` are of that second; `waiting` excludes `parked`.
    pub(super) last: u64,
    open: u64,
    waiting: u64,
    pub(super) usual: Usual,
    tcp: TcpHistory,
    failing: Run,
    refused: Run,
    slow: Run,
    over_quota: Run,
    timeouts: Run,
    /// Runs of failures and timeouts. The latest one is last.
    incidents: Vec<Run>,
    pub(super) last_response: u64,
    /// The number of requests that wait although the program responds, such as long polls. One value for each of the last
    /// two seconds with a response.
    parked: [u64; 2],
    /// Seconds since the last response in which requests waited, or ended without a response after a long time.
    unanswered: Run,
}

impl RouteHistory {
    /// Returns the counts of the sample, with its slow requests and timeouts.
    pub(super) fn add_second(&mut self, second: u64, sample: Sample<'_>) -> Counts {
        let Sample { protocol, mut counts, left_early, open, waiting, overdue, .. } = sample;
        self.protocol = Some(protocol);
        self.open = open;
        self.waiting = waiting.saturating_sub(self.parked[0].min(self.parked[1]));

        // Requests that were given up belong to a hang, which may be over by now.
        let late = self.late(&counts);
        counts.slow = late.saturating_sub(counts.cancelled);

        // If a third of the clients give up, all of them count as timeouts, including those that left early.
        let is_mass = counts.abandoned >= 2 && counts.abandoned.saturating_mul(3) >= counts.requests;
        counts.timed_out = counts.abandoned.saturating_sub(if is_mass { 0 } else { left_early });

        self.add_symptoms(second, &counts);
        self.tcp.add_second(second, counts.tcp_times(), overdue);

        let lost = counts.errors().fold(counts.cancelled, |sum, (_, count)| sum + count);
        if counts.requests > lost {
            self.last_response = second;
            self.unanswered = Run::default();

            // Little's law gives the number of those that are merely in progress.
            let in_progress =
                self.usual.quantile(0.95).unwrap_or_default().as_millis() * u128::from(counts.requests) / 1_000;
            self.parked = [self.parked[1], waiting.saturating_sub(u64::try_from(in_progress).unwrap_or(u64::MAX))];
        } else if self.waiting + late > 0 {
            self.unanswered.hit(second, late);
        }

        if !counts.is_empty() {
            self.seconds.push(second, &counts);
            self.bucket.add(&counts);
        }
        counts
    }

    /// Requests that took much longer than usual, however they ended.
    fn late(&self, counts: &Counts) -> u64 {
        self.usual.slow_after(MIN_SLOWDOWN).map_or(0, |limit| counts.latencies().slower_than(limit))
    }

    /// A second counts as failing from 0.1 % of its calls, and as slow from a fifth.
    pub(super) fn add_symptoms(&mut self, second: u64, counts: &Counts) {
        self.last = second;
        // Each entry has a run, the affected calls, and `n`: the second counts if one in `n` calls is affected. With
        // `u64::MAX`, a single call is enough.
        let symptoms = [
            (&mut self.failing, counts.failures(), 1_000),
            (&mut self.refused, counts.refused(), u64::MAX),
            (&mut self.over_quota, counts.over_quota(), u64::MAX),
            (&mut self.slow, counts.slow, 5),
            (&mut self.timeouts, counts.timed_out, TIMEOUTS_ONE_OF),
        ];
        for (run, calls, one_of) in symptoms {
            if calls > 0 && calls.saturating_mul(one_of) >= counts.calls() {
                run.hit(second, calls);
            }
        }

        if counts.losses() > 0 && self.failing.last.max(self.timeouts.last) == second {
            self.add_to_incident(second, counts.losses());
        }
    }

    fn add_to_incident(&mut self, second: u64, calls: u64) {
        let mut incident = self.incidents.pop_if(|run| run.continues_at(second)).unwrap_or_default();
        incident.hit(second, calls);

        self.incidents.retain(|run| run.last + INCIDENT_SECONDS > second);
        self.incidents.sort_by_key(|run| std::cmp::Reverse(run.calls));
        self.incidents.truncate(MAX_INCIDENTS);
        self.incidents.push(incident);
    }

    /// Completes the bucket of `second`, and returns it unless it is empty.
    pub(super) fn close_bucket(&mut self, second: u64) -> Option<Counts> {
        let counts = Some(std::mem::take(&mut self.bucket)).filter(|counts| !counts.is_empty())?;
        self.buckets.push(second / BUCKET, &counts);
        self.tcp.close_bucket(second, counts.tcp_times());

        // Buckets with many failures or timeouts must not change the usual latency. A called node counts no timeouts, so
        // its late cancelled requests stand in for them.
        let timed_out = counts.timed_out.max(self.late(&counts).min(counts.cancelled));
        if counts.share(counts.unsuccessful()) < 0.5 && timed_out * TIMEOUTS_ONE_OF < counts.requests {
            let is_slow = counts.slow * 20 >= counts.requests
                || self.usual.quantile(0.5).is_some_and(|usual| has_slow_median(&counts, usual));
            self.usual.learn(second, counts.latencies(), is_slow);
        }
        Some(counts)
    }

    /// The second since which requests get no response, if that is long enough for a hang. Routes whose requests may
    /// usually take a second, such as long polls, never hang.
    pub(super) fn hangs_since(&self, now: u64) -> Option<u64> {
        let Run { first, last, hits, calls, .. } = self.unanswered;
        let waiting = if self.last == now { self.waiting } else { 0 };
        let needed = if calls + waiting >= 2 { HANG_SECONDS } else { SINGLE_HANG_SECONDS };
        let hangs = hits > 0 && calls + waiting > 0 && first + needed <= now && now < last + HANG_MEMORY_SECONDS;
        (hangs && self.usual.is_prompt()).then_some(first)
    }

    pub(super) fn window(&self, now: u64, seconds: u64) -> Counts {
        let first = (now + 1).saturating_sub(seconds);
        if seconds <= MINUTE {
            return self.seconds.sum(first);
        }
        let mut sum = self.buckets.sum(first / BUCKET);
        sum.add(&self.bucket);
        sum
    }

    pub(super) fn report(&self, window: u64, clock: Clock) -> RouteReport {
        let incidents = self.incidents.iter().filter(|run| run.last + INCIDENT_SECONDS > clock.own);

        RouteReport {
            protocol: self.protocol_name(),
            recent: self.window(clock.own, RECENT),
            window: self.window(clock.own, window),
            open: if self.last == clock.own { self.open } else { 0 },
            waiting: if self.last == clock.own { self.waiting } else { 0 },
            last: clock.to_other(self.last),
            failing: clock.run(self.failing),
            refused: clock.run(self.refused),
            slow: clock.run(self.slow),
            over_quota: clock.run(self.over_quota),
            timeouts: clock.run(self.timeouts),
            incidents: incidents.filter_map(|run| clock.run(*run)).collect(),
            tcp: self.tcp.report(clock),
            last_response: clock.to_other(self.last_response),
            usual_p95: self.usual.micros(0.95).unwrap_or(0),
            usual_p50: self.usual.micros(0.5).unwrap_or(0),
            ..RouteReport::default()
        }
    }

    pub(super) fn protocol_name(&self) -> String {
        self.protocol.unwrap_or(Protocol::Http).as_str().to_owned()
    }

    pub(super) fn memory(&self) -> usize {
        ROUTE_BYTES + self.seconds.memory() + self.buckets.memory()
    }
}

pub(crate) fn has_slow_median(counts: &Counts, usual: Duration) -> bool {
    counts.quantile(0.5) > Some(slow_after(usual, MIN_SLOWDOWN))
}
