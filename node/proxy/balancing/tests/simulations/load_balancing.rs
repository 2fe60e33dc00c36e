//! Load balancing and hedging in a simulation. The example `load_balancing` prints the full tables.

#[allow(dead_code, reason = "shared with the example")]
mod sim;

use sim::{Chooser, Scenario, alike, play, short, small, with_exports};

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
fn few_endpoints_or_no_reports_are_no_worse_than_least_connections() {
    let few = Scenario { cores: vec![2, 4, 4], slowed: 0, ..short(20) };
    let silent = Scenario { tells: false, load: 0.7, ..short(20) };
    for scenario in [few, silent] {
        let [control, load] = [Chooser::LeastConnections, Chooser::Load].map(|chooser| play(&scenario, chooser));
        assert!(load.p99 <= control.p99, "{load:?}, not {control:?}");
    }
}

#[test]
fn cheap_requests_do_not_queue_behind_an_export() {
    let scenario = with_exports(3, 1, 1);
    let [control, load] = [Chooser::LeastConnections, Chooser::Load].map(|chooser| play(&scenario, chooser));
    assert!(load.p99 < control.p99 * 1.5, "{load:?}, not {control:?}");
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
        let near = p99(10);
        let anywhere = p99(0);
        assert!(play(&full, Chooser::Load).beyond > 0.2, "limits: {limits}");
        assert!(near < anywhere * 3.0, "limits: {limits}, {near}, {anywhere}");
    }
}

#[test]
fn hedging_lowers_the_p99_only_with_spare_capacity() {
    for (n, callers, bound) in [(10, 1, 0.95), (10, 20, 0.98), (7, 1, 1.05), (7, 20, 1.05)] {
        let p99 = |hedge| {
            let each = (1..=10).map(|seed| play(&Scenario { seed, ..alike(n, callers, hedge) }, Chooser::Load));
            each.inspect(|figures| assert!(figures.hedged < 0.1, "{figures:?}")).map(|figures| figures.p99).sum::<f64>()
        };
        let without = p99(false);
        let with = p99(true);
        assert!(with < without * bound, "{n} backends, {callers} callers: {with}, not {without}");
    }
}
