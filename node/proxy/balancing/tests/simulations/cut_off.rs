//! A host is partitioned under an open-loop load of 200 GETs a second: load balancing and retries combined on virtual
//! time, as a node uses them.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet, BinaryHeap};
use std::sync::Arc;
use std::time::{Duration, Instant};

use rand::SeedableRng;
use rand::rngs::SmallRng;
use starling_balancing::{
    Cluster, Clusters, Deadline, FailedAttempt, Outcome, Pick, RetryDecision, RetryPolicy, RetryState,
};
use starling_proto::testing::endpoint;
use starling_proto::{Endpoint, ErrorCode, NodeId, ServiceName};

const MS: Duration = Duration::from_millis(1);
/// The time between requests.
const INTERVAL: Duration = Duration::from_millis(5);
const ANSWER: Duration = Duration::from_millis(2);
/// Time until a broken connection counts as silent.
const SILENCE: Duration = Duration::from_millis(300);

/// Some point in time.
#[allow(clippy::disallowed_methods)]
fn epoch() -> Instant {
    Instant::now()
}

fn orders() -> ServiceName {
    "orders".parse().unwrap()
}

/// An attempt in progress; `ends` is the time of its next event.
struct Try {
    asked: Instant,
    pick: Pick,
    tries: RetryState,
}

#[derive(Default)]
struct Report {
    answered: usize,
    failed: usize,
    retried: usize,
    slowest: Duration,
    /// When the cut host was last given a request, from the cut on.
    last_to_cut_host: Option<Instant>,
}

struct Mesh {
    cluster: Arc<Cluster>,
    rng: SmallRng,
    cut: Option<Instant>,
    cut_host: NodeId,
    method_is_repeatable: bool,
    under_way: BTreeMap<usize, Try>,
    events: BinaryHeap<Reverse<(Instant, usize)>>,
    report: Report,
}

impl Mesh {
    fn new(hosts: u8, start: Instant, method_is_repeatable: bool) -> Self {
        let endpoints: Arc<[Endpoint]> = (1..=hosts).map(|n| endpoint("orders", n)).collect();
        let clusters = Clusters::new(start).rebuild(&BTreeMap::from([(orders(), endpoints)]), start);
        Self {
            cluster: clusters.cluster(&orders()).unwrap().clone(),
            rng: SmallRng::seed_from_u64(42),
            cut: None,
            cut_host: NodeId::from_bytes([1; 16]),
            method_is_repeatable,
            under_way: BTreeMap::new(),
            events: BinaryHeap::new(),
            report: Report::default(),
        }
    }

    /// Sends one try and notes when it will end.
    fn send(&mut self, id: usize, asked: Instant, tries: RetryState, now: Instant) {
        let silent = self.cut.is_some_and(|cut| now >= cut + SILENCE);
        let avoid = |endpoint: &Endpoint| silent && endpoint.key.node == self.cut_host;
        let pick = self.cluster.pick(tries.excluded(), avoid, &mut self.rng, now).unwrap();
        let to_cut_host = self.cut.is_some() && pick.endpoint().key.node == self.cut_host;
        if to_cut_host {
            self.report.last_to_cut_host = Some(now);
        }
        let ends = match self.cut {
            // The connection is known as silent for all that wait on it, at one moment.
            Some(cut) if to_cut_host => (cut + SILENCE).max(now),
            _ => now + ANSWER,
        };
        self.under_way.insert(id, Try { asked, pick, tries });
        self.events.push(Reverse((ends, id)));
    }

    fn on_end(&mut self, id: usize, now: Instant) {
        let Try { asked, pick, mut tries } = self.under_way.remove(&id).unwrap();
        let key = pick.endpoint().key.clone();
        if self.cut.is_none() || key.node != self.cut_host {
            pick.finish(Outcome::Success, now);
            self.report.answered += 1;
            self.report.slowest = self.report.slowest.max(now - asked);
            return;
        }
        let error = ErrorCode::ConnectionSilent;
        pick.finish(Outcome::from_error(error), now);
        let failure = FailedAttempt {
            endpoint: &key,
            cause: error.into(),
            repeatable: self.method_is_repeatable,
            body_replayable: true,
        };
        match tries.on_failure(failure, &self.cluster, Deadline::default_from(asked), &mut self.rng, now) {
            RetryDecision::Retry { after, .. } => {
                assert!(after.is_zero(), "the first retry elsewhere is made at once");
                self.report.retried += 1;
                self.send(id, asked, tries, now);
            }
            RetryDecision::GiveUp(_) => self.report.failed += 1,
        }
    }

    fn run(mut self, start: Instant, seconds: u32, cut_after: Duration) -> Report {
        let arrivals: BTreeSet<_> = (0..seconds * 200).map(|n| start + INTERVAL * n).collect();
        for (id, arrival) in arrivals.into_iter().enumerate() {
            while let Some(Reverse((at, ended))) = self.events.peek().copied().filter(|next| next.0.0 <= arrival) {
                self.events.pop();
                self.on_end(ended, at);
            }
            if self.cut.is_none() && arrival >= start + cut_after {
                self.cut = Some(arrival);
            }
            self.cluster.budget().on_request(arrival);
            self.send(id, arrival, RetryState::new(RetryPolicy::default()), arrival);
        }
        while let Some(Reverse((at, ended))) = self.events.pop() {
            self.on_end(ended, at);
        }
        self.report
    }
}

#[test]
fn partitioned_host_fails_no_get_at_200_per_second() {
    for hosts in [2, 3, 5] {
        let start = epoch();
        let report = Mesh::new(hosts, start, true).run(start, 10, Duration::from_secs(5));
        assert_eq!((report.failed, report.answered), (0, 2_000), "{hosts} hosts");
        assert!(report.slowest < SILENCE + 10 * MS, "{:?} with {hosts} hosts", report.slowest);
        assert!(report.retried > 0);
        let last = report.last_to_cut_host.unwrap() - (start + Duration::from_secs(5));
        assert!(last < SILENCE, "the cut host got a request {last:?} after the cut");
    }
}

#[test]
fn post_that_may_have_been_processed_is_not_retried() {
    let start = epoch();
    let report = Mesh::new(3, start, false).run(start, 6, Duration::from_secs(5));
    assert_eq!(report.retried, 0);
    assert!(report.failed > 0 && report.failed < 30, "{} of 60 in 300 ms to one host of three", report.failed);
}
