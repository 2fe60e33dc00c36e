//! Compares methods of load balancing and hedging in a simulation (decisions 22 and 7). Run it with `--release` and one argument:
//!
//! - `tables`: simulated p99 latency of each load-balancing policy
//! - `hedges`: simulated p99 latency with and without hedged requests
//! - `cost`: CPU time of one decision

#[path = "../tests/simulations/load_balancing/sim.rs"]
#[allow(dead_code, reason = "shared with the tests")]
mod sim;

use std::collections::{BTreeMap, VecDeque};
use std::process::ExitCode;
use std::time::Duration;

use rand::SeedableRng;
use rand::rngs::SmallRng;
use starling_balancing::{Clusters, Outcome};
use starling_proto::mesh::v1;
use starling_proto::testing::endpoint;
use starling_proto::{Balance, RouteSettings};

use sim::{Chooser, Discipline, Scenario, Spread, alike, cluster_in, epoch, play, service, small, with_exports};

fn main() -> ExitCode {
    match std::env::args().nth(1).as_deref() {
        Some("tables") => tables(),
        Some("hedges") => hedges(),
        Some("cost") => cost(),
        _ => {
            eprintln!("usage: load_balancing tables|hedges|cost");
            return ExitCode::from(2);
        }
    }
    ExitCode::SUCCESS
}

const HEAD: &str = "scenario                                  | round robin |    random | leastconn | P2C, EWMA |      load | gain | knows all";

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
        row(&format!("3 single workers, exports, {callers} callers"), &with_exports(3, 1, callers));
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
    let choosers = [
        Chooser::RoundRobin,
        Chooser::Random,
        Chooser::LeastConnections,
        Chooser::LeastRequest,
        Chooser::Load,
        Chooser::Oracle,
    ];
    let [turns, random, least, peak_ewma, load, best] = choosers.map(|chooser| play(scenario, chooser).p99);
    let gain = (load / peak_ewma - 1.0) * 100.0;
    println!(
        "{name:41} | {turns:11.0} | {random:9.0} | {least:9.0} | {peak_ewma:9.0} | {load:9.0} | {gain:+3.0}% | {best:9.0}"
    );
}

/// Nanoseconds for one choice and its response; run with --release on an idle host. `CHOICES` sets the number (default:
/// a million).
fn cost() {
    let choices: u32 = std::env::var("CHOICES").map_or(1_000_000, |n| n.parse().unwrap());
    let all = [(Balance::LeastRequest, 20), (Balance::Load, 3), (Balance::Load, 20), (Balance::Load, 250)];
    // One of them, to count its instructions.
    let only: Option<usize> = std::env::var("ONLY").ok().map(|n| n.parse().unwrap());
    for (balance, n) in
        all.into_iter().enumerate().filter(|(at, _)| only.is_none_or(|only| *at == only)).map(|(_, case)| case)
    {
        let start = epoch();
        let wishes =
            BTreeMap::from([(service("orders"), RouteSettings { balance: Some(balance), ..RouteSettings::default() })]);
        let endpoints = (0..n).map(|n| endpoint("orders", n)).collect();
        let cluster = cluster_in(&Clusters::new(start).with_routes(wishes), endpoints, start);
        let mut rng = SmallRng::seed_from_u64(1);
        let mut now = start;
        let mut under_way = VecDeque::new();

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
