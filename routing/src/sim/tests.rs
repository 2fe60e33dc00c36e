use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use starling_proto::mesh::v1;
use starling_proto::{Balance, Route};

use super::{Chooser, Discipline, Event, Figures, Ordered, Run, Scenario, Spread};
use crate::testing::{cluster_in, endpoint, epoch, rng, service};
use crate::{Clusters, Outcome};

fn play(scenario: &Scenario, chooser: Chooser) -> Figures {
    Run::new(scenario, chooser).play()
}

/// Short enough for every test run.
fn short(callers: usize) -> Scenario {
    Scenario { callers, warm_up: 2.0, seconds: 6.0, ..Scenario::default() }
}

/// Few cores, some of them slowed at any time, so that unused capacity matters.
fn small(scenario: &Scenario) -> Scenario {
    let cores = (0..20).map(|n| [2, 4][n % 2]).collect();
    Scenario { cores, discipline: Discipline::Queue, slowed: 4, work: 0.02, ..scenario.clone() }
}

#[test]
fn load_reports_halve_the_p99() {
    for callers in [1, 20, 50] {
        let [peak_ewma, load] = [Chooser::LeastRequest, Chooser::Load].map(|chooser| play(&short(callers), chooser));
        let bound = if callers == 1 { 0.6 } else { 0.4 };
        assert!(load.p99 < peak_ewma.p99 * bound, "{callers} callers: {load:?}, not {peak_ewma:?}");
        assert!(load.p50 < peak_ewma.p50, "{callers} callers: {load:?}, not {peak_ewma:?}");
    }
}

#[test]
fn caller_with_few_requests_uses_its_few_reports() {
    let [peak_ewma, load] = [Chooser::LeastRequest, Chooser::Load].map(|chooser| play(&short(200), chooser));
    assert!(load.p99 < peak_ewma.p99 * 0.4, "{load:?}, not {peak_ewma:?}");
}

#[test]
fn callers_with_equal_reports_do_not_choose_the_same_endpoint() {
    let best = play(&short(1), Chooser::Oracle);
    for (callers, bound) in [(1, 1.3), (20, 1.6), (50, 2.2)] {
        let load = play(&short(callers), Chooser::Load);
        assert!(load.p99 < best.p99 * bound, "{callers} callers: {load:?}, where the best is {best:?}");
    }
}

/// A single caller learns of a recovered backend only by sending requests there.
#[test]
fn recovered_backend_is_used_again_soon() {
    for seed in 1..=3 {
        let scenario = Scenario { seconds: 40.0, seed, ..small(&short(1)) };
        let [load, best] = [Chooser::Load, Chooser::Oracle].map(|chooser| play(&scenario, chooser));
        assert!(load.p99 < best.p99 * 1.3, "{load:?}, where the best is {best:?}");
    }
}

#[test]
fn few_endpoints_or_no_reports_fall_back_to_least_request() {
    let few = Scenario { cores: vec![2, 4, 4], slowed: 0, ..short(20) };
    let silent = Scenario { tells: false, load: 0.7, ..short(20) };
    for (scenario, bound) in [(few, 1.0), (silent, 1.2)] {
        let [peak_ewma, load] = [Chooser::LeastRequest, Chooser::Load].map(|chooser| play(&scenario, chooser));
        assert!(load.p99 <= peak_ewma.p99 * bound, "{load:?}, not {peak_ewma:?}");
    }
}

#[test]
fn equal_endpoints_at_low_load_lose_little() {
    for (n, callers, load) in [(20, 1, 0.9), (20, 20, 0.1), (5, 20, 0.5)] {
        let scenario = Scenario { cores: vec![4; n], slowed: 0, load, ..short(callers) };
        let [peak_ewma, load] = [Chooser::LeastRequest, Chooser::Load].map(|chooser| play(&scenario, chooser));
        assert!(load.p99 < peak_ewma.p99 * 1.1, "{n} alike, {callers} callers: {load:?}, not {peak_ewma:?}");
    }
}

#[test]
fn local_zone_serves_up_to_its_capacity() {
    for limits in [true, false] {
        let zoned = Scenario { cores: vec![4; 20], slowed: 0, home: 10, limits, ..short(20) };
        let calm = play(&Scenario { load: 0.35, ..zoned.clone() }, Chooser::Load);
        assert!(calm.beyond < 0.02, "limits: {limits}, {calm:?}");
        let full = Scenario { load: 0.8, ..zoned };
        // One run of six seconds says little of a 99th percentile.
        let p99 = |home| {
            let each = (1..=8).map(|seed| play(&Scenario { home, seed, ..full.clone() }, Chooser::Load));
            each.map(|figures| figures.p99).sum::<f64>() / 8.0
        };
        let (near, anywhere) = (p99(10), p99(0));
        assert!(play(&full, Chooser::Load).beyond > 0.2, "limits: {limits}");
        assert!(near < anywhere * 3.0, "limits: {limits}, {near}, {anywhere}");
    }
}

/// Backends of two cores each: the fewer there are, the higher their load.
fn alike(n: usize, callers: usize, hedge: bool) -> Scenario {
    let (cores, load) = (vec![2; n], 6.0 / n as f64);
    let queue = Scenario { cores, discipline: Discipline::Queue, slowed: 0, load, work: 0.02, ..short(callers) };
    Scenario { spread: Spread::LogNormal, seconds: 42.0, hedge, ..queue }
}

#[test]
fn hedging_lowers_the_p99_only_with_spare_capacity() {
    for (n, callers, bound) in [(10, 1, 0.95), (10, 20, 0.98), (7, 1, 1.05), (7, 20, 1.05)] {
        let p99 = |hedge| {
            let each = (1..=4).map(|seed| play(&Scenario { seed, ..alike(n, callers, hedge) }, Chooser::Load));
            each.inspect(|figures| assert!(figures.hedged < 0.1, "{figures:?}")).map(|figures| figures.p99).sum::<f64>()
        };
        let (without, with) = (p99(false), p99(true));
        assert!(with < without * bound, "{n} backends, {callers} callers: {with}, not {without}");
    }
}

const HEAD: &str =
    "scenario                                  | round robin |    random | P2C, EWMA |      load | gain | knows all";

#[test]
#[ignore = "prints tables for people, of docs/decisions/0022: run it with --release --nocapture"]
fn tables() {
    let usual = Scenario { seconds: 20.0, ..Scenario::default() };
    let with = |callers| Scenario { callers, ..usual.clone() };
    println!("{HEAD}   (p99 in ms)");
    for callers in [1, 5, 20, 50, 200, 1_000] {
        row(&format!("shared cores, {callers} callers"), &with(callers));
    }
    for callers in [1, 20] {
        let queue = Scenario { discipline: Discipline::Queue, ..with(callers) };
        row(&format!("queue, {callers} callers"), &queue);
        row(&format!("queue, 2 and 4 cores, {callers} callers"), &small(&with(callers)));
        row(&format!("work all alike, {callers} callers"), &Scenario { spread: Spread::None, ..with(callers) });
        row(&format!("work mixed, {callers} callers"), &Scenario { spread: Spread::Mixed, ..with(callers) });
        row(&format!("20 ms away, {callers} callers"), &Scenario { delay: 0.02, ..with(callers) });
        for load in [0.05, 0.5, 0.95] {
            row(&format!("load {load}, {callers} callers"), &Scenario { load, ..with(callers) });
        }
        let cores = vec![2; 10];
        let slow = Scenario { cores, load: 0.8, slowed: 3, slowed_to: 0.1, slowed_for: 1_000.0, ..with(callers) };
        row(&format!("3 of 10 slow by 10x, {callers} callers"), &slow);
        for n in [2, 4, 10, 100] {
            let cores: Vec<_> = (0..n).map(|n| [2, 4, 4, 6, 10][n % 5]).collect();
            let uneven = Scenario { cores, slowed: 0, ..with(callers) };
            row(&format!("{n} uneven backends, {callers} callers"), &uneven);
            row(&format!("{n} alike, {callers} callers"), &Scenario { cores: vec![4; n], ..uneven });
        }
    }
}

#[test]
#[ignore = "prints a table for people, of docs/decisions/0031: run it with --release --nocapture"]
fn hedges() {
    println!("backends | callers | p99 ms | with hedges | asked twice");
    for (n, callers) in [(10, 1), (10, 5), (10, 20), (7, 1), (7, 5), (7, 20)] {
        let long = |hedge| Scenario { warm_up: 5.0, seconds: 305.0, ..alike(n, callers, hedge) };
        let [without, with] = [false, true].map(|hedge| play(&long(hedge), Chooser::Load));
        let share = with.hedged * 100.0;
        println!("{n:8} | {callers:7} | {:6.1} | {:11.1} | {share:9.1} %", without.p99, with.p99);
    }
}

fn row(name: &str, scenario: &Scenario) {
    let choosers = [Chooser::RoundRobin, Chooser::Random, Chooser::LeastRequest, Chooser::Load, Chooser::Oracle];
    let [turns, random, peak_ewma, load, best] = choosers.map(|chooser| play(scenario, chooser).p99);
    let gain = (load / peak_ewma - 1.0) * 100.0;
    println!("{name:41} | {turns:11.0} | {random:9.0} | {peak_ewma:9.0} | {load:9.0} | {gain:+3.0}% | {best:9.0}");
}

/// Nanoseconds for one choice and its response; run with --release on an idle host. `CHOICES` sets the number (default:
/// a million).
#[test]
#[ignore = "measures, for docs/decisions/0022: run it with --release --nocapture"]
fn cost() {
    let choices: u32 = std::env::var("CHOICES").map_or(1_000_000, |n| n.parse().unwrap());
    let all = [(Balance::LeastRequest, 20), (Balance::Load, 3), (Balance::Load, 20), (Balance::Load, 250)];
    // One of them, to count its instructions.
    let only: Option<usize> = std::env::var("ONLY").ok().map(|n| n.parse().unwrap());
    for (balance, n) in
        all.into_iter().enumerate().filter(|(at, _)| only.is_none_or(|only| *at == only)).map(|(_, one)| one)
    {
        let start = epoch();
        let wishes = BTreeMap::from([(service("orders"), Route { balance: Some(balance), ..Route::default() })]);
        let endpoints = (0..n).map(|n| endpoint("orders", n)).collect();
        let cluster = cluster_in(&Clusters::new(start).with_routes(wishes), endpoints, start);
        let (mut rng, mut now, mut under_way) = (rng(1), start, VecDeque::new());
        let began = epoch();
        for n in 0..choices {
            now += Duration::from_micros(20);
            under_way.push_back(cluster.pick(&[], |_| false, &mut rng, now).unwrap());
            if under_way.len() > 40 {
                let pick = under_way.pop_front().unwrap();
                pick.on_load(&v1::Load { in_flight: 1 + n % 7, latency_us: 900 + n % 50, ..v1::Load::default() }, now);
                pick.finish(Outcome::Success, now);
            }
        }
        println!("{balance:?}, {n} endpoints: {:.0} ns", began.elapsed().as_nanos() as f64 / f64::from(choices));
    }
}

/// Hedged requests as a node sends them. The backend finishes abandoned work, but its node no longer counts it.
impl Run {
    /// Looks after a request again once it takes longer than nearly all.
    pub(super) fn hedge_later(&mut self, id: usize, at: f64) {
        let (now, cluster) = (self.instant(at), &self.clusters[self.requests[id].caller]);
        cluster.budget().on_request(now);
        if self.scenario.hedge
            && let Some(after) = cluster.hedge_delay()
        {
            self.push(at + after.as_secs_f64(), Event::Late { id, asked: Ordered(at) });
        }
    }

    pub(super) fn ask_elsewhere(&mut self, id: usize, asked: Ordered, at: f64) {
        let request = &self.requests[id];
        let Some(first) = request.pick.as_ref().filter(|_| Ordered(request.asked) == asked) else { return };
        let (now, waited, caller) = (self.instant(at), at - request.asked, request.caller);
        let cluster = &self.clusters[caller];
        let second = cluster.pick(&[first.endpoint().key.clone()], |_| false, &mut self.rng, now).unwrap();
        if !cluster.try_hedge(second.entry(), Duration::from_secs_f64(waited), now) {
            return self.push(at + waited / 2.0, Event::Late { id, asked });
        }
        let twin = self.send(caller, usize::from(second.endpoint().key.node.as_bytes()[0]), Some(second), at);
        let request = &mut self.requests[twin];
        (request.asked, request.twin) = (asked.0, Some(id));
        self.requests[id].twin = Some(twin);
    }

    /// It is answered: the same request elsewhere is given up.
    pub(super) fn on_first_answer(&mut self, id: usize, at: f64) {
        let now = self.instant(at);
        let cluster = &self.clusters[self.requests[id].caller];
        cluster.on_response(Duration::from_secs_f64(at - self.requests[id].sent), now);
        let Some(twin) = self.requests[id].twin.take() else { return };
        self.hedged += 1;
        let other = &mut self.requests[twin];
        other.is_given_up = true;
        if std::mem::take(&mut other.found) > 0 {
            self.meters[other.backend].end();
        }
        if let Some(pick) = other.pick.take() {
            cluster.on_attempt_timeout(Duration::from_secs_f64(at - other.sent));
            pick.finish(Outcome::LostHedge, now);
        }
    }
}
