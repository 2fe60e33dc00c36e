//! Concurrent use of shared state, under many thread interleavings (shuttle: random, and with few switches at chosen
//! points).

use std::sync::Arc;
use std::time::Duration;

use shuttle::thread;
use starling_proto::mesh::v1;
use starling_proto::{NodeId, Priority};

use crate::circuit_breaker::{CircuitBreaker, CircuitBreakerPolicy, CircuitBreakerState, RemoteTripOutcome, Trip};
use crate::retry_budget::{DownstreamReports, DownstreamRetryRate};
use crate::service_stats::{HedgeBudget, LatencyMin, ServiceBaseline};
use crate::sliding_window::Counts;
use crate::sync::AtomicU32;
use crate::sync::Ordering::{Relaxed, SeqCst};
use crate::testing::{cluster, epoch, rng};
use crate::{ClientThrottle, ConcurrencyLimit, ConcurrencyLimiter, LoadMeter, Outcome, RetryBudget, Timeline};

const S: Duration = Duration::from_secs(1);
const MS: Duration = Duration::from_millis(1);
/// Fewer interleavings, since each run first feeds many samples.
const ORDERS: usize = 500;
const SECOND_NANOS: u64 = 1_000_000_000;

fn in_many_orders(test: impl Fn() + Send + Sync + Copy + 'static) {
    in_orders(3_000, test);
}

/// Runs `n` interleavings with each scheduler.
fn in_orders(n: usize, test: impl Fn() + Send + Sync + Copy + 'static) {
    shuttle::check_random(test, n);
    shuttle::check_pct(test, n, 3);
}

/// Runs `act` on `n` threads and returns their results in order.
fn shards<S: Send + Sync + 'static, T: Send + 'static>(
    n: usize,
    shared: &Arc<S>,
    act: impl Fn(usize, &S) -> T + Copy + Send + 'static,
) -> Vec<T> {
    let shard = |at| {
        let shared = Arc::clone(shared);
        thread::spawn(move || act(at, &shared))
    };
    let running: Vec<_> = (0..n).map(shard).collect();
    running.into_iter().map(|shard| shard.join().unwrap()).collect()
}

#[test]
fn retry_budget_is_never_exceeded() {
    in_many_orders(|| {
        let now = epoch();
        let budget = Arc::new(RetryBudget::new(Timeline::starting(now), 20));
        // 19 for a hundred requests; two are left.
        (0..100).for_each(|_| budget.on_request(now));
        assert!((0..17).all(|_| budget.withdraw(now)));
        let granted = shards(3, &budget, move |_, budget| (0..2).filter(|_| budget.withdraw(now)).count());
        let granted: usize = granted.iter().sum();
        assert!(granted <= 2, "{granted} of 2");
        // A retry refused to two threads because of each other is not lost.
        assert_eq!(budget.remaining(now), 2 - granted as u64);
    });
}

#[test]
fn retry_budget_holds_across_a_second_boundary() {
    in_many_orders(|| {
        let start = epoch();
        let budget = Arc::new(RetryBudget::new(Timeline::starting(start), 20));
        assert!((0..10).all(|_| budget.withdraw(start)));
        // The first second leaves the window in between: one thread clears its slot while the other still reads it.
        let granted = shards(2, &budget, move |shard, budget| {
            let now = start + Duration::from_millis([9_999, 10_000][shard]);
            budget.on_request(now);
            (0..11).filter(|_| budget.withdraw(now)).count()
        });
        assert!(granted.iter().all(|granted| *granted <= 10), "{granted:?}, with 10 in ten seconds");
        let later = start + Duration::from_secs(10);
        assert!(!budget.withdraw(later) || budget.remaining(later) < 10);
    });
}

#[test]
fn concurrency_limit_is_never_exceeded() {
    in_many_orders(|| {
        let now = epoch();
        let limiter = Arc::new(ConcurrencyLimiter::new(ConcurrencyLimit::Fixed(2), Timeline::starting(now)));
        let inside = AtomicU32::new(0);
        shards(3, &Arc::new((limiter.clone(), inside)), move |_, (limiter, inside)| {
            for _ in 0..2 {
                if let Ok(permit) = limiter.try_begin(Priority::High, S, now) {
                    assert!(inside.fetch_add(1, Relaxed) < 2, "a third one is let in");
                    inside.fetch_sub(1, Relaxed);
                    drop(permit);
                }
            }
        });
        assert_eq!(limiter.in_flight(), 0);
    });
}

#[test]
fn published_limit_is_complete() {
    // Learning the latency and detecting a queue take many steps.
    in_orders(300, || {
        let start = epoch();
        let limiter = Arc::new(ConcurrencyLimiter::new(ConcurrencyLimit::ADAPTIVE, Timeline::starting(start)));
        let begin = |now| limiter.try_begin(Priority::High, S, now).unwrap();
        for at in 0..60 {
            let now = start + at * S / 50;
            begin(now).on_response(now + S / 100);
        }
        let now = start + 60 * S / 50;
        let slow = now + S * 7 / 10;
        // Equal latencies at all positions would be slow work instead of a queue.
        let began = |position: u32| if position == 0 { now } else { now + (18 - position) * Duration::from_millis(24) };
        let waiting: Vec<_> = (0..18).map(|position| begin(began(position))).collect();
        waiting.into_iter().for_each(|permit| permit.on_response(slow));
        // The second of these shows that there is a queue.
        let seen = shards(3, &Arc::new(limiter.clone()), move |_, limiter| {
            let before = limiter.limit();
            limiter.try_begin(Priority::High, S, now + S * 4 / 10).unwrap().on_response(slow);
            [before, limiter.limit()]
        });
        assert_eq!(limiter.in_flight(), 0);
        let limit = limiter.limit();
        assert!(limit > 10, "{limit}");
        assert!(seen.iter().flatten().all(|seen| [0, limit].contains(seen)), "{seen:?}, not {limit}");
    });
}

#[test]
fn concurrent_picks_are_all_counted_and_leave_nothing_in_flight() {
    in_many_orders(|| {
        let start = epoch();
        let cluster = Arc::new(cluster(2, start));
        shards(2, &cluster, move |shard, cluster| {
            let mut rng = rng(shard as u64);
            for at in 1..=2 {
                let now = start + Duration::from_millis(at);
                let pick = cluster.pick(&[], |_| false, &mut rng, now).unwrap();
                let load = v1::Load { in_flight: 2, latency_us: 900, ..v1::Load::default() };
                pick.on_load(&load, now + Duration::from_millis(1));
                pick.finish(Outcome::Success, now + Duration::from_millis(1));
            }
        });
        let later = start + Duration::from_secs(1);
        let picks: u64 = cluster.entries().iter().map(|entry| cluster.snapshot(entry, later).picks).sum();
        assert_eq!(picks, 4);
        for entry in cluster.entries() {
            let stats = entry.stats();
            assert_eq!((stats.in_flight(), stats.reported_load().has_waiting()), (0, false));
            assert!(!stats.is_stalled(cluster.timeline.nanos(later)));
            let latency = cluster.snapshot(entry, later).latency;
            assert!(latency.is_none_or(|latency| latency <= Duration::from_millis(1)), "{latency:?}");
        }
    });
}

#[test]
fn concurrent_refusals_are_all_counted() {
    in_many_orders(|| {
        let now = epoch();
        let throttle = Arc::new(ClientThrottle::new(Timeline::starting(now)));
        shards(3, &throttle, move |shard, throttle| {
            let mut rng = rng(shard as u64);
            for _ in 0..2 {
                if throttle.admit(&mut rng, now) {
                    throttle.on_refused(now);
                }
            }
        });
        // (6 requests - 2 x 0 accepted) / 7
        assert!(
            (throttle.rejection_probability(now) - 6.0 / 7.0).abs() < 1e-9,
            "{}",
            throttle.rejection_probability(now)
        );
    });
}

#[test]
fn hedge_budget_is_never_exceeded() {
    in_many_orders(|| {
        let pace = Arc::new(HedgeBudget::new());
        while pace.withdraw() {}
        (0..10).for_each(|_| pace.on_request());
        let hedged = shards(3, &pace, |_, pace| pace.withdraw());
        assert_eq!(hedged.iter().filter(|hedged| **hedged).count(), 1);
    });
}

#[test]
fn concurrent_responses_leave_a_plausible_latency() {
    in_orders(ORDERS, || {
        let now = epoch();
        let meter = Arc::new(LoadMeter::new(Timeline::starting(now)));
        let told = shards(3, &meter, move |_, meter| {
            let in_flight = meter.begin();
            meter.on_response(in_flight, 10 * MS, now);
            // Another thread may hold the lock and not have stored the result yet.
            let told = meter.latency_us();
            meter.end();
            told
        });
        assert!(told.iter().all(|told| (0..=30_000).contains(told)), "{told:?}");
        assert_eq!(meter.in_flight(), 0);
        // At least one sample counts.
        assert!((3_333..=10_000).contains(&meter.latency_us()), "{}", meter.latency_us());
    });
}

#[test]
fn concurrent_downstream_reports_are_all_counted() {
    in_orders(ORDERS, || {
        let start = epoch();
        let reports = Arc::new(DownstreamReports::new(Timeline::starting(start)));
        let told = shards(3, &reports, move |shard, reports| {
            // One thread is in the next second.
            let now = start + Duration::from_millis([999, 999, 1_000][shard]);
            let permille = [40, 80, 100][shard];
            reports.on_report(DownstreamRetryRate { permille, tiers: 2 }, now);
            reports.summary(now)
        });
        assert!(told.iter().all(|below| below.permille <= 100 && below.tiers <= 2), "{told:?}");
        let second = |at| reports.summary(start + Duration::from_secs(at)).permille;
        assert_eq!([0, 1, 10, 11].map(second), [60, 100, 100, 0]);
    });
}

#[test]
fn minimum_latency_is_never_lost() {
    in_orders(ORDERS, || {
        let now = epoch();
        let fastest = Arc::new(LatencyMin::new(Timeline::starting(now)));
        (0..44).for_each(|_| fastest.on_response(9 * MS, now));
        shards(3, &fastest, move |shard, fastest| {
            (0..2).for_each(|at| fastest.on_response([7, 5, 6][shard] * MS + at * MS, now));
        });
        assert_eq!(fastest.get(now), Some(5 * MS), "all fifty count");
    });
}

fn breaker() -> Arc<(CircuitBreaker, ServiceBaseline)> {
    let peers = ServiceBaseline::default();
    peers.set_policy(Some(CircuitBreakerPolicy::default()));
    Arc::new((CircuitBreaker::new(Timeline::starting(epoch())), peers))
}

#[test]
fn circuit_breaker_opens_once() {
    in_many_orders(|| {
        let shared = breaker();
        let trips = shards(3, &shared, |_, (breaker, peers)| {
            (0..3).filter_map(|_| breaker.on_failure(SECOND_NANOS, 2 * SECOND_NANOS, peers, 0)).count()
        });
        assert_eq!(trips.iter().sum::<usize>(), 1);
        assert_eq!(shared.0.state(2 * SECOND_NANOS), CircuitBreakerState::Open(Duration::from_secs(1)));
    });
}

#[test]
fn one_probe_at_a_time() {
    in_many_orders(|| {
        let shared = breaker();
        (0..5).for_each(|_| _ = shared.0.on_failure(SECOND_NANOS, SECOND_NANOS, &shared.1, 0));
        let under_way = AtomicU32::new(0);
        let both = Arc::new((shared, under_way));
        let probed = shards(3, &both, |at, (shared, under_way)| {
            let (breaker, peers) = &**shared;
            let now = 3 * SECOND_NANOS;
            let Some(probe) = breaker.try_probe(now) else { return false };
            assert_eq!(under_way.fetch_add(1, SeqCst), 0, "two probes at once");
            under_way.fetch_sub(1, SeqCst);
            if at == 0 {
                assert!(breaker.on_failure(now, now, peers, 0).is_some());
            }
            breaker.end_probe(probe);
            true
        });
        let shared = &both.0;
        assert!(probed.contains(&true));
        assert!(matches!(
            shared.0.state(3 * SECOND_NANOS),
            CircuitBreakerState::HalfOpen(false) | CircuitBreakerState::Open(_)
        ));
    });
}

#[test]
fn concurrent_results_are_counted_exactly() {
    in_many_orders(|| {
        let shared = breaker();
        let counted = shards(3, &shared, |at, (breaker, peers)| {
            let trip = if at == 0 { breaker.on_failure(SECOND_NANOS, SECOND_NANOS, peers, 0) } else { None };
            breaker.on_success(SECOND_NANOS, SECOND_NANOS);
            trip.is_some()
        });
        assert_eq!(counted, [false; 3]);
        assert_eq!(shared.0.counts(SECOND_NANOS), Counts { total: 4, marked: 1 });
        assert!(shared.0.consecutive_failures() <= 1);
    });
}

#[test]
fn stale_results_do_not_reopen_a_closed_breaker() {
    in_many_orders(|| {
        let shared = breaker();
        (0..5).for_each(|_| _ = shared.0.on_failure(SECOND_NANOS, 2 * SECOND_NANOS, &shared.1, 0));
        // One thread closes it, the others report requests that began before it opened.
        let closed = shards(3, &shared, |at, (breaker, peers)| match at {
            0 => breaker.try_probe(4 * SECOND_NANOS).is_some_and(|probe| {
                let closed = breaker.on_success(4 * SECOND_NANOS, 4 * SECOND_NANOS);
                breaker.end_probe(probe);
                closed
            }),
            1 => breaker.on_failure(SECOND_NANOS, 4 * SECOND_NANOS, peers, 0).is_some(),
            _ => breaker.on_success(SECOND_NANOS, 4 * SECOND_NANOS),
        });
        assert_eq!(closed, [true, false, false]);
        assert_eq!(shared.0.state(4 * SECOND_NANOS), CircuitBreakerState::Closed);
        assert_eq!(shared.0.counts(4 * SECOND_NANOS), Counts::default());
    });
}

#[test]
fn remote_trips_use_one_slot_for_each_node() {
    in_many_orders(|| {
        let shared = breaker();
        let node = |n: usize| NodeId::from_bytes([n as u8; 16]);
        let outcomes = shards(3, &shared, move |at, (breaker, _)| {
            let trip = Trip { failed: 5, observed: 9 };
            [at, 9].map(|by| breaker.on_remote_trip(node(by), trip, SECOND_NANOS))
        });
        assert_eq!(outcomes, [[RemoteTripOutcome::Counted; 2]; 3]);
        assert_eq!(shared.0.remote_trips(SECOND_NANOS), 4);
    });
}
