use std::time::Duration;

use proptest::prelude::*;
use rand::RngExt;
use starling_proto::mesh::v1;
use starling_proto::{CHECK_FAILS_LABEL, RouteSettings};

use super::*;
use crate::testing::{chosen, cluster, cluster_in, endpoint, epoch, node, rng, service, tell};
use crate::{CircuitBreakerState, Clusters, Outcome, Pick, PickOptions};

const MS: Duration = Duration::from_millis(1);

/// Opens the circuit breaker of node `n`.
fn open(cluster: &Cluster, n: usize, now: Instant) -> Trip {
    (0..10).find_map(|_| tell(cluster, n, Outcome::Failure, now)).unwrap()
}

fn state(cluster: &Cluster, n: usize, now: Instant) -> CircuitBreakerState {
    let entry = cluster.entries().iter().find(|entry| node(entry.endpoint()) == n).unwrap();
    cluster.snapshot(entry, now).breaker
}

#[test]
fn trip_is_reported_once() {
    let now = epoch();
    let cluster = cluster(3, now);
    (0..20).for_each(|_| assert_eq!(tell(&cluster, 1, Outcome::Success, now), None));
    assert_eq!(open(&cluster, 1, now), Trip { failed: 5, observed: 25 });
    assert_eq!(tell(&cluster, 1, Outcome::Failure, now), None);
}

#[test]
fn half_open_endpoint_gets_one_request_at_a_time() {
    let start = epoch();
    for ending in [Some(Outcome::Neutral), None, Some(Outcome::Failure), Some(Outcome::Success)] {
        let cluster = cluster(4, start);
        open(&cluster, 1, start);
        let mut rng = rng(5);
        let now = start + 1_300 * MS;
        let picks: Vec<_> = (0..50).map(|_| cluster.pick(&[], |_| false, &mut rng, now).unwrap()).collect();
        let (mut trials, others): (Vec<_>, Vec<_>) = picks.into_iter().partition(|pick| node(pick.endpoint()) == 1);
        assert_eq!((trials.len(), trials[0].is_probe()), (1, true));
        assert!(others.iter().all(|pick| !pick.is_probe()));
        assert_eq!(state(&cluster, 1, now), CircuitBreakerState::HalfOpen(true));
        let trial = trials.remove(0);
        let trip = if let Some(outcome) = ending {
            trial.finish(outcome, now)
        } else {
            drop(trial);
            None
        };
        assert_eq!(trip.is_some(), ending == Some(Outcome::Failure));
        let expected = match ending {
            Some(Outcome::Success) => CircuitBreakerState::Closed,
            Some(Outcome::Failure) => CircuitBreakerState::Open(2 * Duration::from_secs(1)),
            _ => CircuitBreakerState::HalfOpen(false),
        };
        match (state(&cluster, 1, now), expected) {
            (CircuitBreakerState::Open(left), CircuitBreakerState::Open(least)) => {
                assert!(left >= least && left < least * 5 / 4);
            }
            (state, expected) => assert_eq!(state, expected, "{ending:?}"),
        }
    }
}

#[test]
fn request_that_cannot_be_retried_is_no_early_probe() {
    let start = epoch();
    let cluster = cluster(2, start);
    open(&cluster, 1, start);
    let mut rng = rng(5);
    let now = start + 1_300 * MS;
    for _ in 0..50 {
        let pick = cluster.pick(PickOptions { exclude: &[], may_probe: false }, |_| false, &mut rng, now).unwrap();
        assert_eq!(node(pick.endpoint()), 2);
    }
    let other = cluster.entries().iter().find(|entry| node(entry.endpoint()) == 2).unwrap().endpoint().key.clone();
    let last = PickOptions { exclude: &[other], may_probe: false };
    let pick = cluster.pick(last, |_| false, &mut rng, now).unwrap();
    assert_eq!((node(pick.endpoint()), pick.is_probe()), (1, true), "nothing else is left");
}

#[test]
fn any_request_is_a_probe_after_another_open_period() {
    let start = epoch();
    let cluster = cluster(3, start);
    open(&cluster, 1, start);

    let now = start + 2_100 * MS;
    let pick = cluster.pick(PickOptions { exclude: &[], may_probe: false }, |_| false, &mut rng(5), now).unwrap();
    pick.finish(Outcome::Success, now);
    assert_eq!(state(&cluster, 1, now), CircuitBreakerState::Closed);
}

#[test]
fn explanation_names_a_healthy_endpoint_without_requests() {
    let start = epoch();
    let cluster = cluster(2, start);
    let _hanging = crate::testing::pick(&cluster, 1, start);

    let now = start + 12_100 * MS;
    assert!(
        cluster.explain(|_| false, now).iter().all(|explanation| !explanation.is_passed_over),
        "the service is idle"
    );

    (0..10).for_each(|_| cluster.budget().on_request(now));
    assert_eq!(chosen(&cluster, 10, now), [0, 10]);
    let reasons: Vec<_> = cluster
        .explain(|_| false, now)
        .into_iter()
        .filter(|explanation| explanation.is_passed_over)
        .map(|explanation| explanation.reason)
        .collect();
    assert_eq!(reasons, ["no request for 12 s: busy or hanging, with 1 unanswered: others come first"]);
}

/// Simulates a thousand requests a second to `n` endpoints that fail at the given rates.
fn play(n: u8, seconds: u64, seed: u64, fails: impl Fn(usize) -> f64) -> (Arc<Cluster>, usize, Instant) {
    let start = epoch();
    let mut rng = rng(seed);
    let cluster = cluster(n, start);
    let mut trips = 0;
    let mut now = start;
    for _ in 0..seconds * 1_000 {
        now += MS;
        let pick = cluster.pick(&[], |_| false, &mut rng, now).unwrap();
        let failed = rng.random::<f64>() < fails(node(pick.endpoint()));
        let outcome = if failed { Outcome::Failure } else { Outcome::Success };
        // The first requests may open a circuit breaker by chance, since nothing is known of the other endpoints.
        trips += usize::from(pick.finish(outcome, now + 5 * MS).is_some() && now > start + 1_000 * MS);
    }
    (cluster, trips, now)
}

#[test]
fn common_failures_open_no_breaker() {
    for percent in [5, 10, 30] {
        for seed in 0..5 {
            let (_, trips, _) = play(10, 20, seed, |_| f64::from(percent) / 100.0);
            assert_eq!(trips, 0, "{percent} %, seed {seed}");
        }
    }
}

#[test]
fn outlier_is_ejected_most_of_the_time() {
    for (percent, bound) in [(10, 400), (50, 100), (100, 60)] {
        let (cluster, trips, now) = play(10, 60, 7, |n| if n == 1 { f64::from(percent) / 100.0 } else { 0.0 });
        let entry = cluster.entries().iter().find(|entry| node(entry.endpoint()) == 1).unwrap();
        let got = cluster.snapshot(entry, now).picks;
        assert!(trips > 0 && got < bound, "{percent} % failing: {trips} trips, {got} of 60000 requests");
    }
}

#[test]
fn long_wait_counts_as_a_failure_and_a_short_timeout_does_not() {
    let start = epoch();
    for (wait, opens) in [(400 * MS, true), (150 * MS, false)] {
        let cluster = cluster(4, start);
        let mut rng = rng(1);
        (1..=4).for_each(|n| (0..30).for_each(|_| _ = tell(&cluster, n, Outcome::Success, start)));
        let mut now = start + 60 * MS;
        for entry in cluster.entries() {
            entry.stats().on_outcome(
                Outcome::Success,
                false,
                false,
                cluster.timeline.nanos(start),
                cluster.timeline.nanos(start + 5 * MS),
                0,
            );
        }
        let mut opened = false;
        for _ in 0..200 {
            let pick = cluster.pick(&[], |_| false, &mut rng, now).unwrap();
            let (outcome, took) =
                if node(pick.endpoint()) == 1 { (Outcome::TimedOut, wait) } else { (Outcome::Success, 5 * MS) };
            opened |= pick.finish(outcome, now + took).is_some();
            now += wait;
        }
        assert_eq!(opened, opens, "{wait:?}");
    }
}

#[test]
fn remote_trip_lowers_the_threshold_without_opening() {
    let now = epoch();
    let cluster = cluster(3, now);
    let accused = cluster.entries()[0].endpoint().key.clone();
    let n = node(cluster.entries()[0].endpoint());
    let counts = Trip { failed: 5, observed: 6 };
    for by in 10..12 {
        let by = NodeId::from_bytes([by; 16]);
        assert_eq!(cluster.on_remote_trip(&accused, by, counts, now), RemoteTripOutcome::Counted);
        assert_eq!(
            cluster.on_remote_trip(&accused, by, Trip { failed: 9, observed: 1 }, now),
            RemoteTripOutcome::Implausible
        );
    }
    assert_eq!(state(&cluster, n, now), CircuitBreakerState::Closed);
    let stranger = endpoint("orders", 99).key;
    assert_eq!(cluster.on_remote_trip(&stranger, NodeId::from_bytes([1; 16]), counts, now), RemoteTripOutcome::Unknown);
    assert_eq!(tell(&cluster, n, Outcome::Failure, now), None);
    assert!(tell(&cluster, n, Outcome::Failure, now).is_some(), "two are enough");
}

#[test]
fn explanation_names_the_reason_for_each_endpoint() {
    let start = epoch();
    let draining = Endpoint { status: starling_proto::testing::DRAINING, tier: 2, ..endpoint("orders", 6) };
    let unhealthy = Endpoint { status: starling_proto::testing::UNHEALTHY, tier: 2, ..endpoint("orders", 7) };
    let second = Endpoint { tier: 1, ..endpoint("orders", 8) };
    let all = (1..=5).map(|n| endpoint("orders", n)).chain([draining, unhealthy, second]).collect();
    let cluster = crate::testing::cluster_of(all, start);
    let now = start + 1_300 * MS;
    open(&cluster, 1, start);
    open(&cluster, 2, now);
    for (n, in_flight, latency_us) in [(3, 2, 9_000), (4, 40, 90_000), (5, 3, 9_000)] {
        let entry = cluster.entries().iter().find(|entry| node(entry.endpoint()) == n).unwrap();
        let load = starling_proto::mesh::v1::Load { in_flight, latency_us, limit: 50, ..Default::default() };
        entry.stats().on_load(&load, cluster.timeline.nanos(now));
    }
    let told = cluster.explain(|_| false, now);
    let of = |n| told.iter().find(|explanation| node(&explanation.endpoint) == n).unwrap();
    for (n, chosen, why) in [
        (1, false, "one request will show"),
        (2, false, "failed 5 times in a row: left out for 1.0"),
        (3, true, "1 in flight: those with the fewest take turns"),
        (4, true, "39 in flight, and 9 times slower"),
        (5, true, "2 in flight"),
        (6, false, "drains"),
        (7, false, "can't serve"),
        (8, false, "of tier 1"),
    ] {
        let explanation = of(n);
        assert!(explanation.chosen == chosen && explanation.reason.contains(why), "{n}: {explanation:?}");
    }
    assert_eq!(of(3).last_report.unwrap().limit, 50);
    assert!((of(3).traffic_share - 1.0).abs() < 1e-6 && of(8).traffic_share == 0.0);
}

proptest! {
    /// Whatever breakers do, what is left out because of them is at most half.
    #[test]
    fn never_more_than_half_of_the_endpoints_are_left_out(
        n in 1u8..12, failing in prop::collection::btree_set(1usize..12, 0..12), pause in 0u32..1_000,
    ) {
        let start = epoch();
        let cluster = cluster(n, start);
        let failing: Vec<_> = failing.into_iter().filter(|at| *at <= n.into()).collect();
        for at in &failing {
            open(&cluster, *at, start);
        }
        let counts = chosen(&cluster, usize::from(n) * 200, start + MS * pause);
        let left_out = counts.iter().filter(|count| **count == 0).count();
        prop_assert!(left_out * 2 <= n.into(), "{:?}, failing: {:?}", counts, failing);
        if failing.len() * 2 > n.into() {
            prop_assert_eq!(left_out, 0, "panic uses all: {:?}", counts);
        }
    }
}

#[test]
fn busy_endpoint_gets_no_hedged_requests() {
    let mut now = epoch();
    let cluster = cluster(4, now);
    let mut rng = rng(5);
    for (latency_us, is_sent) in [(10_000, true), (90_000, false), (10_000, true)] {
        for _ in 0..100 {
            now += 5 * MS;
            let pick = cluster.pick(&[], |_| false, &mut rng, now).unwrap();
            pick.on_load(&v1::Load { in_flight: 9, latency_us, ..v1::Load::default() }, now);
            pick.finish(Outcome::Success, now);
        }
        let second = cluster.pick(&[], |_| false, &mut rng, now).unwrap();
        assert_eq!(cluster.try_hedge(second.entry(), 100 * MS, now), is_sent, "{latency_us} us");
        assert!(cluster.try_hedge(second.entry(), 2_000 * MS, now), "it has waited far longer than it would there");
    }
}

#[test]
fn slow_request_does_not_make_a_service_of_two_endpoints_busy() {
    let now = epoch();
    let cluster = cluster(2, now);
    let report = |entry: &Entry, latency_us| {
        let load = v1::Load { in_flight: 1, latency_us, ..v1::Load::default() };
        entry.stats().on_load(&load, cluster.timeline.nanos(now));
    };
    cluster.entries().iter().for_each(|entry| report(entry, 10_000));
    cluster.refresh_summary(now);

    let [first, second] = [1, 2].map(|n| crate::testing::entry(&cluster, n));
    report(first, 12_000);
    let _slow = crate::testing::pick(&cluster, 1, now);
    assert!(cluster.try_hedge(second, 30 * MS, now));
}

#[test]
fn fast_first_response_does_not_make_all_endpoints_busy() {
    let mut now = epoch();
    let mut rng = rng(5);
    let routes = [(service("orders"), RouteSettings { hedge: Some(true), ..RouteSettings::default() })];
    let clusters = Clusters::new(now).with_routes(routes.into());
    let cluster = cluster_in(&clusters, (1..=4).map(|n| endpoint("orders", n)).collect(), now);
    for number in 0..600 {
        now += if number < 3 { 100 * MS } else { 5 * MS };
        let pick = cluster.pick(&[], |_| false, &mut rng, now).unwrap();
        let latency_us = if number == 0 { 1_000 } else { 20_000 };
        pick.on_load(&v1::Load { in_flight: 1, latency_us, ..v1::Load::default() }, now);
        pick.finish(Outcome::Success, now);
        cluster.on_response(Duration::from_micros(latency_us.into()), now);
    }
    let second = cluster.pick(&[], |_| false, &mut rng, now).unwrap();
    assert!(cluster.try_hedge(second.entry(), 30 * MS, now));
}

#[test]
fn request_that_never_reached_an_endpoint_does_not_stall_it() {
    let start = epoch();
    let cluster = cluster(1, start);
    let pick = |now| cluster.pick(&[], |_| false, &mut rng(5), now).unwrap();
    cluster.baseline.set_stall_timeout(20_000_000);
    pick(start).finish(Outcome::Neutral, start + 30 * MS);
    let _next = pick(start + 1_000 * MS);
    assert!(!cluster.entries()[0].stats().is_stalled(cluster.timeline.nanos(start + 1_005 * MS)));
}

#[test]
fn response_without_a_result_is_no_success() {
    let now = epoch();
    let cluster = cluster(3, now);
    (0..100).for_each(|_| assert_eq!(tell(&cluster, 1, Outcome::Success, now), None));
    let entry = cluster.entries().iter().find(|entry| node(entry.endpoint()) == 1).unwrap();
    let trips = (0..5).filter_map(|_| {
        let mut pick = Pick::new(entry.clone(), cluster.timeline, cluster.timeline.nanos(now), 0, None);
        pick.on_response_start(now);
        pick.finish(Outcome::Failure, now)
    });
    assert_eq!(trips.collect::<Vec<_>>(), [Trip { failed: 5, observed: 105 }]);
}

/// Number of endpoints that get requests after these phases of five endpoints: seconds, and how many fail their check.
fn used_after(phases: &[(u64, u8)], responds: bool) -> usize {
    let mut now = epoch();
    let mut clusters = Clusters::new(epoch());
    for (seconds, failing) in phases {
        let with = |n: u8| {
            let label = (n <= *failing && responds).then_some((CHECK_FAILS_LABEL, "true"));
            Endpoint {
                status: starling_proto::EndpointStatus::READY.with_health(n > *failing),
                labels: label.into_iter().collect(),
                ..endpoint("orders", n)
            }
        };
        clusters = clusters.rebuild(&BTreeMap::from([(service("orders"), (1..=5).map(with).collect())]), now);
        now += Duration::from_secs(*seconds);
    }
    chosen(clusters.cluster(&service("orders")).unwrap(), 500, now).iter().filter(|count| **count > 0).count()
}

#[test]
fn failed_checks_are_ignored_once_most_endpoints_that_respond_fail() {
    for (failing, responds, used) in [(2, true, 3), (3, true, 5), (4, true, 5), (4, false, 1)] {
        assert_eq!(
            used_after(&[(60, 0), (60, failing)], responds),
            used,
            "{failing} of 5 fail, and respond: {responds}"
        );
    }
}

#[test]
fn check_that_selects_a_leader_is_followed() {
    assert_eq!(used_after(&[(1, 0), (60, 4)], true), 1, "all count as healthy until they are checked");
    assert_eq!(used_after(&[(60, 4), (10, 3), (60, 4)], true), 1, "two pass while the leader changes");
}

#[test]
fn capacity_is_spare_below_three_quarters_of_the_limit() {
    let now = epoch();
    let cluster = cluster(3, now);
    let tell = |at: usize, in_flight: u32, limit: u32| {
        // Reports include the request that carries them.
        let load = v1::Load { in_flight: in_flight + 1, latency_us: 9_000, limit, ..v1::Load::default() };
        cluster.entries()[at].stats().on_load(&load, cluster.timeline.nanos(now));
    };
    (0..3).for_each(|at| tell(at, 10, 10));
    assert!(!cluster.has_spare_capacity(&[], Priority::Normal, now));
    tell(0, 8, 10);
    assert!(!cluster.has_spare_capacity(&[], Priority::Normal, now), "that is for those who come now");
    assert!(cluster.has_spare_capacity(&[], Priority::High, now));
    tell(0, 7, 10);
    assert!(cluster.has_spare_capacity(&[], Priority::Normal, now));
    let tried = [cluster.entries()[0].endpoint().key.clone()];
    assert!(!cluster.has_spare_capacity(&tried, Priority::Normal, now), "it was tried");
    tell(1, 99, 0);
    assert!(cluster.has_spare_capacity(&tried, Priority::Normal, now), "it has no limit any more");
    tell(1, 10, 10);
    assert!(!cluster.has_spare_capacity(&tried, Priority::Normal, now));
    assert!(cluster.has_spare_capacity(&tried, Priority::Normal, now + Duration::from_secs(1)), "what was told is old");
}

#[test]
fn stale_report_leaves_only_own_requests_to_count() {
    let now = epoch();
    let cluster = cluster(2, now);
    let load = v1::Load { in_flight: 11, latency_us: 9_000, limit: 10, ..v1::Load::default() };
    cluster.entries().iter().for_each(|entry| entry.stats().on_load(&load, cluster.timeline.nanos(now)));
    let later = now + Duration::from_secs(1);
    let [first, second] = [0, 1].map(|at| [cluster.entries()[at].endpoint().key.clone()]);
    let to_first = || cluster.pick(&second, |_| false, &mut rng(1), later).unwrap();
    let waiting: Vec<_> = (0..10).map(|_| to_first()).collect();
    assert!(!cluster.has_spare_capacity(&second, Priority::Normal, later));
    drop(waiting);
    assert!(cluster.has_spare_capacity(&second, Priority::Normal, later));
    to_first().finish(Outcome::Failure, later);
    assert!(!cluster.has_spare_capacity(&second, Priority::Normal, later));
    assert!(cluster.has_spare_capacity(&first, Priority::Normal, later), "the other one has some");
}

#[test]
fn slow_endpoints_delay_the_next_attempt_but_hanging_ones_do_not() {
    let start = epoch();
    let now = start + Duration::from_secs(4);
    let try_timeout = Duration::from_secs(2);
    for (outcome, expected_seconds) in [(Outcome::Success, 12), (Outcome::LostHedge, 2)] {
        let cluster = cluster(3, start);
        cluster.baseline.set_stall_timeout(SECOND / 100);

        let pick = |index: usize| {
            Pick::new(cluster.entries[index].clone(), cluster.timeline, cluster.timeline.nanos(start), 0, None)
        };
        pick(0).finish(Outcome::Success, start + Duration::from_millis(5));
        pick(1).finish(outcome, now);
        pick(2).finish(outcome, now);
        cluster.refresh_summary(now);

        let next_attempt = cluster.attempt_deadline(Deadline::default_from(now), Some(try_timeout), now);
        let delay = next_attempt.unwrap() - now;
        assert!(delay.abs_diff(Duration::from_secs(expected_seconds)) < MS, "{outcome:?}: {delay:?}");
    }
}
