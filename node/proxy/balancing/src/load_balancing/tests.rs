use std::cell::Cell;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use proptest::prelude::*;
use starling_proto::RouteSettings;
use starling_proto::mesh::v1;

use super::*;
use crate::testing::{chosen, cluster, cluster_in, cluster_of, endpoint, entry, epoch, node, pick, rng, service, tell};
use crate::{Clusters, Outcome, PENALTY_DURATION};

const MS: Duration = Duration::from_millis(1);

/// As [`chosen`], with endpoints to exclude and to avoid.
fn chosen_with(
    cluster: &Cluster,
    exclude: &[EndpointKey],
    avoid: impl Fn(&Endpoint) -> bool,
    n: usize,
    now: Instant,
) -> Vec<usize> {
    let mut rng = rng(3);
    let mut counts = vec![0; cluster.len()];
    for _ in 0..n {
        let pick = cluster.pick(exclude, &avoid, &mut rng, now).unwrap();
        counts[node(pick.endpoint()) - 1] += 1;
    }
    counts
}

/// Ejects node `n` by five failures at `now`.
fn eject(cluster: &Cluster, n: usize, now: Instant) {
    (0..5).for_each(|_| _ = tell(cluster, n, Outcome::Failure, now));
    assert!(cluster.snapshot(entry(cluster, n), now).ejected_for.is_some());
}

fn answer(cluster: &Cluster, n: usize, latency: Duration, now: Instant) {
    pick(cluster, n, now).finish(Outcome::Success, now + latency);
}

fn balanced_by(balance: Balance, weights: &[u32], now: Instant) -> Arc<Cluster> {
    let route = RouteSettings { balance: Some(balance), ..RouteSettings::default() };
    let endpoints = (1..).zip(weights).map(|(n, weight)| Endpoint { weight: *weight, ..endpoint("orders", n) });
    cluster_in(&Clusters::new(now).with_routes([(service("orders"), route)].into()), endpoints.collect(), now)
}

#[test]
fn idle_endpoints_take_turns_by_weight() {
    let now = epoch();
    for balance in [Balance::Load, Balance::RoundRobin] {
        let counts = chosen(&balanced_by(balance, &[400, 100, 100], now), 600, now);
        assert_eq!(counts, [400, 100, 100], "{balance:?}");
    }
}

#[test]
fn round_robin_ignores_load_but_not_circuit_breakers() {
    let now = epoch();
    let cluster = balanced_by(Balance::RoundRobin, &[100; 30], now);
    let _busy: Vec<_> = (0..9).map(|_| pick(&cluster, 1, now)).collect();
    assert_eq!(chosen(&cluster, 60, now), [2; 30]);

    eject(&cluster, 2, now);
    assert_eq!(chosen(&cluster, 29, now)[..3], [1, 0, 1]);
}

#[test]
fn one_slow_response_costs_an_endpoint_no_share() {
    let start = epoch();
    let cluster = cluster(2, start);
    answer(&cluster, 1, 5_000 * MS, start);
    answer(&cluster, 2, 20 * MS, start + 4_980 * MS);
    assert_eq!(chosen(&cluster, 100, start + 5_000 * MS), [50, 50]);
}

#[test]
fn burst_is_spread_although_one_endpoint_has_had_cheaper_requests() {
    let now = epoch();
    let cluster = cluster(4, now);
    (1..=4).for_each(|n| report(&cluster, n, 0, if n == 1 { 20 } else { 1_000 }, now));

    let mut rng = rng(1);
    let _burst: Vec<_> = (0..200).map(|_| cluster.pick(&[], |_| false, &mut rng, now).unwrap()).collect();
    assert!(entry(&cluster, 1).stats().in_flight() < 65);
}

#[test]
fn hanging_endpoint_is_avoided_although_its_peer_holds_many_long_polls() {
    let start = epoch();
    let cluster = cluster(2, start);
    let mut rng = rng(1);
    let mut unanswered: Vec<_> = (0..30).map(|_| pick(&cluster, 1, start)).collect();

    for number in 1..=40 {
        let now = start + 500 * MS * number;
        let request = cluster.pick(&[], |_| false, &mut rng, now).unwrap();
        if node(request.endpoint()) == 1 {
            request.finish(Outcome::Success, now + MS);
        } else {
            unanswered.push(request);
        }
    }

    let lost = entry(&cluster, 2).stats().in_flight();
    assert!((4..=7).contains(&lost), "it is avoided, but tried again: {lost} of 40");
}

#[test]
fn distant_endpoint_yields_to_a_near_one_unless_that_only_rejects() {
    for (outcome, expected) in [(Outcome::Success, [10, 0]), (Outcome::ClientError, [5, 5])] {
        let start = epoch();
        let cluster = cluster(2, start);
        for _ in 0..30 {
            pick(&cluster, 1, start).finish(outcome, start + MS);
            answer(&cluster, 2, 80 * MS, start);
        }

        assert_eq!(chosen(&cluster, 10, start + 80 * MS), expected, "{outcome:?}");
    }
}

#[test]
fn equal_endpoints_share_the_load_evenly() {
    let now = epoch();
    for n in [2, 3, 7] {
        let counts = chosen_with(&cluster(n, now), &[], |_| false, 7_000, now);
        let fair = 7_000 / usize::from(n);
        assert!(counts.iter().all(|count| count.abs_diff(fair) < fair / 5), "{counts:?}");
    }
}

#[test]
fn least_request_chooses_the_faster_and_less_busy_of_two() {
    let now = epoch();
    let cluster = balanced_by(Balance::LeastRequest, &[100, 100], now);
    answer(&cluster, 1, MS, now);
    answer(&cluster, 2, 3 * MS, now);
    let now = now + 3 * MS;
    assert_eq!(chosen_with(&cluster, &[], |_| false, 100, now), [100, 0]);
    let _busy: Vec<_> = (0..4).map(|_| pick(&cluster, 1, now)).collect();
    assert_eq!(chosen_with(&cluster, &[], |_| false, 100, now), [0, 100]);
}

#[test]
fn endpoint_that_failed_once_is_probed_after_a_second() {
    let now = epoch();
    let cluster = cluster(4, now);
    for n in 1..=4 {
        answer(&cluster, n, 4 * MS, now);
    }
    let failed = now + 10 * MS;
    tell(&cluster, 4, Outcome::Failure, failed);
    assert_eq!(chosen_with(&cluster, &[], |_| false, 100, failed + PENALTY_DURATION.mul_f64(0.9))[3], 0);
    let after = chosen_with(&cluster, &[], |_| false, 100, failed + PENALTY_DURATION);
    assert_eq!(after, [25; 4]);
}

#[test]
fn least_request_divides_the_cost_by_the_weight() {
    let now = epoch();
    let cluster = balanced_by(Balance::LeastRequest, &[400, 100], now);
    answer(&cluster, 1, 3 * MS, now);
    answer(&cluster, 2, MS, now);
    assert_eq!(chosen_with(&cluster, &[], |_| false, 100, now + 3 * MS), [100, 0]);
}

/// Compares each rank with every other: the best one available is chosen.
#[test]
fn worse_rank_is_chosen_only_without_a_better_one() {
    let now = epoch();
    let draining = Endpoint { status: starling_proto::testing::DRAINING, ..endpoint("orders", 3) };
    let unhealthy = Endpoint { status: starling_proto::testing::UNHEALTHY, ..endpoint("orders", 4) };
    let both = Endpoint { status: starling_proto::testing::DRAINING.with_health(false), ..endpoint("orders", 5) };
    let all = vec![endpoint("orders", 1), endpoint("orders", 2), draining, unhealthy, both, endpoint("orders", 6)];
    let cluster = cluster_of(all, now);
    eject(&cluster, 2, now);
    let silent = |endpoint: &Endpoint| node(endpoint) == 6;
    let ranks: [&[usize]; 5] = [&[1], &[2], &[3], &[4, 5], &[6]];
    let mut tried = Vec::new();
    for rank in ranks {
        let counts = chosen_with(&cluster, &tried, silent, 100, now);
        for (n, count) in (1..).zip(counts) {
            assert_eq!(count > 0, rank.contains(&n), "node {n} was chosen {count} times of rank {rank:?}");
        }
        tried.extend(rank.iter().map(|n| entry(&cluster, *n).endpoint().key.clone()));
    }
    let none = cluster.pick(&tried, silent, &mut rng(1), now).unwrap_err();
    assert_eq!((none, none.code()), (PickError::AllTried, starling_proto::ErrorCode::NoEndpoint));
}

#[test]
fn service_without_endpoints_is_an_error() {
    let now = epoch();
    let error = cluster_of(vec![], now).pick(&[], |_| false, &mut rng(1), now).unwrap_err();
    assert_eq!(error, PickError::Empty);
}

#[test]
fn only_endpoint_is_used_in_any_state() {
    let now = epoch();
    let cluster = cluster(1, now);
    eject(&cluster, 1, now);
    assert!(cluster.is_in_panic_mode());
    assert_eq!(chosen_with(&cluster, &[], |_| true, 10, now), [10]);
}

#[test]
fn breakers_are_ignored_when_over_half_are_open() {
    let now = epoch();
    let cluster = cluster(4, now);
    eject(&cluster, 1, now);
    eject(&cluster, 2, now);
    assert!(!cluster.is_in_panic_mode());
    let counts = chosen_with(&cluster, &[], |_| false, 1_000, now);
    assert_eq!((counts[0], counts[1]), (0, 0));
    eject(&cluster, 3, now);
    assert!(cluster.is_in_panic_mode());
    let counts = chosen_with(&cluster, &[], |_| false, 1_000, now);
    assert!(counts.iter().all(|count| *count > 0), "{counts:?}");
}

#[test]
fn ejected_endpoint_returns_with_one_probe() {
    let now = epoch();
    let cluster = cluster(3, now);
    eject(&cluster, 1, now);
    for n in [2, 3] {
        answer(&cluster, n, MS, now);
    }
    let back = now + Duration::from_millis(1_300);
    let mut rng = rng(5);
    let picks: Vec<_> = (0..50).map(|_| cluster.pick(&[], |_| false, &mut rng, back).unwrap()).collect();
    let probes: Vec<_> = picks.into_iter().filter(|pick| node(pick.endpoint()) == 1).collect();
    assert_eq!(probes.len(), 1);
    for probe in probes {
        probe.finish(Outcome::Failure, back + MS);
    }
    let seen = cluster.snapshot(entry(&cluster, 1), back + MS);
    assert!(seen.ejected_for.unwrap() >= Duration::from_millis(1_999), "{seen:?}");
}

#[test]
fn failing_fast_attracts_no_load() {
    let start = epoch();
    for failing_percent in [50, 100] {
        let cluster = cluster(2, start);
        let mut rng = rng(11);
        let mut now = start;
        let mut sent_to_failing = 0;
        for n in 0..2_000 {
            now += 5 * MS;
            let pick = cluster.pick(&[], |_| false, &mut rng, now).unwrap();
            if node(pick.endpoint()) == 1 {
                sent_to_failing += 1;
                let fails = n % 100 < failing_percent;
                let outcome = if fails { Outcome::Failure } else { Outcome::Success };
                pick.finish(outcome, now + MS / 10);
            } else {
                pick.finish(Outcome::Success, now + 20 * MS);
            }
        }
        assert!(sent_to_failing < 100, "{failing_percent} % failing got {sent_to_failing} of 2000 in 10 s");
    }
}

proptest! {
    #[test]
    fn an_ejected_endpoint_is_chosen_only_in_panic_and_the_ejected_are_never_over_the_cap(
        n in 1u8..9,
        ejected in prop::collection::btree_set(1usize..9, 0..9),
        silent in prop::collection::btree_set(1usize..9, 0..3),
        tried in prop::collection::btree_set(1usize..9, 0..3),
        seed: u64,
    ) {
        let now = epoch();
        let cluster = cluster(n, now);
        let here = |set: &std::collections::BTreeSet<usize>| set.iter().copied().filter(|at| *at <= n.into()).collect::<Vec<_>>();
        let ejected = here(&ejected);
        let silent = here(&silent);
        let tried = here(&tried);
        for at in &ejected {
            eject(&cluster, *at, now);
        }
        let exclude: Vec<_> = tried.iter().map(|at| entry(&cluster, *at).endpoint().key.clone()).collect();
        let panic = cluster.is_in_panic_mode();
        prop_assert_eq!(panic, ejected.len() * 2 > n.into());
        let avoided = Cell::new(0);
        let avoid = |endpoint: &Endpoint| { avoided.set(avoided.get() + 1); silent.contains(&node(endpoint)) };
        let result = cluster.pick(&exclude, avoid, &mut rng(seed), now);
        prop_assert!(avoided.get() <= usize::from(n) * 2);
        let Ok(pick) = result else {
            prop_assert_eq!(exclude.len(), usize::from(n));
            return Ok(());
        };
        let chosen = node(pick.endpoint());
        let usable = |at: usize| !tried.contains(&at) && !silent.contains(&at) && (panic || !ejected.contains(&at));
        prop_assert!(!tried.contains(&chosen));
        if (1..=n.into()).any(usable) {
            prop_assert!(usable(chosen), "{} was chosen: ejected {:?}, silent {:?}, tried {:?}", chosen, ejected, silent, tried);
        }
        // Silence is avoided as long as anything else is left.
        if (1..=n.into()).any(|at| !tried.contains(&at) && !silent.contains(&at)) {
            prop_assert!(!silent.contains(&chosen));
        }
    }

    #[test]
    fn in_flight_returns_to_zero_whatever_becomes_of_the_picks(outcomes in prop::collection::vec(0u8..5, 0..60), seed: u64) {
        let mut now = epoch();
        let cluster = cluster(3, now);
        let mut rng = rng(seed);
        let picks: Vec<_> = outcomes.iter().map(|_| cluster.pick(&[], |_| false, &mut rng, now).unwrap()).collect();
        let in_flight = || cluster.entries().iter().map(|entry| entry.stats().in_flight()).sum::<u32>() as usize;
        prop_assert_eq!(in_flight(), outcomes.len());
        for (pick, outcome) in picks.into_iter().zip(outcomes) {
            now += MS;
            match outcome {
                0 => _ = pick.finish(Outcome::Success, now),
                1 => _ = pick.finish(Outcome::Failure, now),
                2 => _ = pick.finish(Outcome::TimedOut, now),
                3 => _ = pick.finish(Outcome::Neutral, now),
                _ => drop(pick),
            }
        }
        prop_assert_eq!(in_flight(), 0);
    }
}

fn report(cluster: &Cluster, n: usize, in_flight: u32, latency_ms: u32, now: Instant) {
    // Reports include the request that carries them.
    let load = v1::Load { in_flight: in_flight + 1, latency_us: latency_ms * 1_000, ..v1::Load::default() };
    entry(cluster, n).stats().on_load(&load, cluster.timeline.nanos(now));
}

#[test]
fn reported_requests_count_more_at_a_slow_endpoint() {
    let now = epoch();
    // With four endpoints all are compared. (in flight, latency in ms) of each -> chosen endpoint
    for (loads, best) in [
        ([(3, 9), (3, 4), (3, 8), (3, 7)], 2),
        ([(3, 9), (3, 8), (3, 7), (90, 1)], 3),
        ([(3, 9), (2, 9), (3, 9), (4, 9)], 2),
        ([(1, 90), (9, 9), (9, 11), (9, 12)], 2),
    ] {
        let cluster = cluster(4, now);
        (1..).zip(loads).for_each(|(n, (in_flight, latency))| report(&cluster, n, in_flight, latency, now));
        let counts = chosen(&cluster, 1, now);
        assert_eq!(counts[best - 1], 1, "{loads:?}: {counts:?}");
    }
}

#[test]
fn requests_sent_since_the_report_are_added() {
    let now = epoch();
    let cluster = cluster(4, now);
    (1..=4).for_each(|n| report(&cluster, n, 4, if n == 1 { 8 } else { 10 }, now));
    let mut rng = rng(1);
    let picks: Vec<_> = (0..40).map(|_| cluster.pick(&[], |_| false, &mut rng, now).unwrap()).collect();
    assert_eq!(node(picks[0].endpoint()), 1);
    let mut counts = [0usize; 4];
    for pick in &picks {
        counts[node(pick.endpoint()) - 1] += 1;
    }
    assert!(counts.iter().all(|count| (6..=16).contains(count)), "they spread as they are sent: {counts:?}");
}

#[test]
fn endpoint_that_fails_fast_attracts_no_load() {
    let start = epoch();
    let cluster = cluster(5, start);
    let mut rng = rng(4);
    let mut now = start;
    let mut sent = 0;
    for n in 0..4_000 {
        now += 2 * MS;
        let pick = cluster.pick(&[], |_| false, &mut rng, now).unwrap();
        let bad = node(pick.endpoint()) == 1;
        sent += usize::from(bad);
        let (in_flight, latency_us) = if bad { (1, 100) } else { (6, 20_000) };
        pick.on_load(&v1::Load { in_flight, latency_us, ..v1::Load::default() }, now);
        pick.finish(if bad && n % 3 > 0 { Outcome::Failure } else { Outcome::Success }, now + MS);
    }
    assert!(sent < 60, "{sent} of 4000 in 8 s");
}

#[test]
fn stalled_endpoint_is_skipped() {
    let start = epoch();
    for balance in [Balance::Load, Balance::LeastRequest] {
        let wishes =
            BTreeMap::from([(service("orders"), RouteSettings { balance: Some(balance), ..RouteSettings::default() })]);
        let endpoints = (1..=5).map(|n| endpoint("orders", n)).collect();
        let cluster = &cluster_in(&Clusters::new(start).with_routes(wishes), endpoints, start);
        // Endpoint 1 is the fastest, then stops responding.
        let answer = |n: usize, began: Instant, took: Duration| {
            let pick = pick(cluster, n, began);
            report(cluster, n, 3, u32::try_from(took.as_millis()).unwrap(), began + took);
            pick.finish(Outcome::Success, began + took);
        };
        (1..=5).for_each(|n| answer(n, start, if n == 1 { MS } else { 30 * MS }));
        let mut rng = rng(1);
        let picks = std::iter::repeat_with(|| cluster.pick(&[], |_| false, &mut rng, start + 40 * MS).unwrap());
        let _owed = picks.take(99).find(|pick| node(pick.endpoint()) == 1).unwrap();
        (2..=5).for_each(|n| answer(n, start + 100 * MS, 30 * MS));
        let counts = chosen(cluster, 4, start + 140 * MS);
        assert_eq!(counts[0], 0, "{balance:?}: {counts:?}");
        report(cluster, 1, 3, 1, start + 150 * MS);
        assert!(chosen(cluster, 4, start + 150 * MS)[0] > 0, "{balance:?}: it answers again");
    }
}

#[test]
fn backlog_after_a_pause_of_this_host_is_spread() {
    let start = epoch();
    let cluster = cluster(5, start);
    let mut rng = rng(1);
    (1..=5).for_each(|n| report(&cluster, n, 1, 10, start));
    let picks: Vec<_> = (0..20).map(|_| cluster.pick(&[], |_| false, &mut rng, start + 60 * MS).unwrap()).collect();
    let now = start + 160 * MS;
    assert!(picks.iter().all(|pick| pick.entry().stats().is_stalled(cluster.timeline.nanos(now))));
    report(&cluster, 1, 3, 10, now);
    let counts = chosen(&cluster, 50, now);
    assert!(counts[0] < 25, "{counts:?}");
}

#[test]
fn overloaded_zone_spills_over_to_a_responsive_remote_endpoint() {
    let start = epoch();
    let at = |n: u8| Endpoint { zone: if n < 5 { "here" } else { "there" }.into(), ..endpoint("orders", n) };
    let cluster = &cluster_in(&Clusters::new(start).in_zone("here"), (1..=5).map(at).collect(), start);
    let at_home = |latency, now| (1..=4).for_each(|n| report(cluster, n, 3, latency, now));
    at_home(10, start);
    chosen(cluster, 1, start);
    let now = start + 300 * MS;
    for owes in [false, true] {
        report(cluster, 5, 3, 10, start);
        let _owed = owes.then(|| pick(cluster, 5, start));
        at_home(100, now);
        let count = chosen(cluster, 20, now)[4];
        assert_eq!(count == 0, owes, "{count}");
    }
}

#[test]
fn new_endpoint_ramps_up_over_thirty_seconds() {
    let start = epoch();
    let old: Vec<_> = (1..=9).map(|n| endpoint("orders", n)).collect();
    let with_new: Vec<_> = old.iter().cloned().chain([endpoint("orders", 10)]).collect();
    let services = |endpoints: Vec<_>| BTreeMap::from([(service("orders"), endpoints.into())]);
    let first = Clusters::new(start).rebuild(&services(old), start);
    chosen(first.cluster(&service("orders")).unwrap(), 1, start);
    let began = start + 60_000 * MS;
    let cluster = first.rebuild(&services(with_new), began).cluster(&service("orders")).unwrap().clone();
    for (after, least, most) in [(0, 10, 180), (15_000, 150, 700), (30_000, 800, 1_200)] {
        let now = began + MS * after;
        (1..=10).for_each(|n| report(&cluster, n, 3, 9, now));
        let count = chosen(&cluster, 10_000, now)[9];
        assert!((least..=most).contains(&count), "{count} of 10000 after {after} ms");
    }
}

/// The age of an endpoint counts from its discovery, not from the first request to it.
#[test]
fn slow_start_begins_at_discovery() {
    let start = epoch();
    let services = |n| BTreeMap::from([(service("orders"), (1..=n).map(|n| endpoint("orders", n)).collect())]);
    let later = start + 60_000 * MS;
    let clusters = Clusters::new(start).rebuild(&services(9), start).rebuild(&services(10), later);
    let now = later + 30_000 * MS;
    let cluster = clusters.cluster(&service("orders")).unwrap();
    (1..=10).for_each(|n| report(cluster, n, 3, 9, now));
    let count = chosen(cluster, 10_000, now)[9];
    assert!((800..1_200).contains(&count), "{count} of 10000");
}

#[test]
fn slow_start_is_ignored_when_all_endpoints_are_new() {
    let start = epoch();
    for after in [0, 10_000, 40_000] {
        let cluster = cluster(5, start);
        chosen(&cluster, 1, start);
        let now = start + MS * after;
        (1..=5).for_each(|n| report(&cluster, n, 3, 9, now));
        let counts = chosen(&cluster, 5_000, now);
        assert!(counts.iter().all(|count| count.abs_diff(1_000) < 150), "{counts:?}");
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(40))]

    /// A slow endpoint is probed again eventually, at any request rate.
    #[test]
    fn no_ready_endpoint_starves(n in 2u8..24, per_second in 2u32..200, slow in 1usize..24, seed: u64) {
        let start = epoch();
        let cluster = cluster(n, start);
        let mut rng = rng(seed);
        let mut now = start;
        let mut counts = vec![0; n.into()];
        let seconds = 60 + u32::from(n) * 20 / per_second;
        for _ in 0..per_second * seconds {
            now += Duration::from_secs(1) / per_second;
            let pick = cluster.pick(&[], |_| false, &mut rng, now).unwrap();
            let at = node(pick.endpoint());
            if now > start + Duration::from_secs(5) {
                counts[at - 1] += 1;
            }
            let latency_ms = if at == slow { 300 } else { 10 };
            pick.on_load(&v1::Load { in_flight: 2, latency_us: latency_ms * 1_000, ..v1::Load::default() }, now);
            pick.finish(Outcome::Success, now + MS * latency_ms);
        }
        prop_assert!(counts.iter().all(|count| *count > 0), "{:?}", counts);
    }

    #[test]
    fn any_load_report_leaves_a_choice(
        loads in prop::collection::vec((any::<u32>(), any::<u32>(), any::<u32>(), any::<u32>()), 1..10), seed: u64, pause in 0u32..20_000,
    ) {
        let start = epoch();
        let cluster = cluster(u8::try_from(loads.len()).unwrap(), start);
        for (entry, (in_flight, latency_us, limit, epoch)) in cluster.entries().iter().zip(&loads) {
            let load = v1::Load { in_flight: *in_flight, latency_us: *latency_us, limit: *limit, epoch: *epoch, ..v1::Load::default() };
            entry.stats().on_load(&load, cluster.timeline.nanos(start));
        }
        let now = start + MS * pause;
        prop_assert!(cluster.pick(&[], |_| false, &mut rng(seed), now).is_ok());
        prop_assert_eq!(cluster.explain(|_| false, now).len(), loads.len());
    }
}

#[test]
fn remote_trip_alone_does_not_affect_the_choice() {
    let now = epoch();
    let cluster = cluster(4, now);
    (1..=4).for_each(|n| _ = tell(&cluster, n, Outcome::Success, now));
    let key = cluster.entries()[0].endpoint().key.clone();
    for by in 1..=4 {
        let by = starling_proto::NodeId::from_bytes([by; 16]);
        cluster.on_remote_trip(&key, by, crate::Trip { failed: 9, observed: 9 }, now);
    }
    assert!(chosen(&cluster, 400, now).iter().all(|count| *count > 50));
}
