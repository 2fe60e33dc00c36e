//! How long the decisions of one request take, beside the instructions that `tests/bench/instructions` counts: CPU time of this machine.

use std::time::Instant;

use starling_bench::{Authorization, Resilience, Routes};

const REQUESTS: u32 = 2_000_000;

fn main() {
    for endpoints in [10, 1_000, 10_000] {
        let mut resilience = Resilience::new(endpoints, endpoints);
        let began = Instant::now();
        (0..REQUESTS).for_each(|_| resilience.request());
        println!("{endpoints} endpoints: {} ns a request", (began.elapsed() / REQUESTS).as_nanos());
    }
    for rules in [100, 10_000] {
        let authorization = Authorization::new(rules);
        let began = Instant::now();
        let allowed = (0..REQUESTS).filter(|_| authorization.decide()).count();
        println!("{rules} rules: {} ns a decision, {allowed} allowed", (began.elapsed() / REQUESTS).as_nanos());
    }
    for (count, rules) in [(1, 10), (1_000, 16)] {
        let mut routes = Routes::new(count, rules);
        let times = [Routes::read_all, Routes::rebuild].map(|build| {
            let began = Instant::now();
            let _table = build(&routes);
            began.elapsed()
        });
        let began = Instant::now();
        let chosen = (0..REQUESTS).filter(|_| routes.choose().is_some()).count();
        let each = (began.elapsed() / REQUESTS).as_nanos();
        println!(
            "{count} routes of {rules} rules: read in {:.1?}, rebuilt in {:.1?}, {each} ns a request, {chosen} routed",
            times[0], times[1]
        );
    }
}
