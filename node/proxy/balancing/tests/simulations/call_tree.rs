//! Retries in a chain of services: the load on the last one, on virtual time.

// Simulation results need no exact conversions.
#![allow(clippy::cast_possible_truncation, clippy::cast_sign_loss, unreachable_pub)]

mod chain;

use chain::{Chain, Fault, Report};

/// Maximum load on the last service relative to the load on the first, after the failure begins. In any ten seconds it
/// may be 1 % higher, because of retries that callers had begun before the report reached them.
const MOST: f64 = 1.2;

fn failing(tiers: usize) -> Chain {
    Chain { tiers, ..Chain::default() }
}

fn check(name: &str, chain: &Chain, most: f64) -> Report {
    let report = chain.run();
    let whole = report.whole();
    let ten = report.in_any(10);
    let one = report.in_any(1);
    println!(
        "{name}: {whole:.3} in all, {ten:.3} in ten seconds, {one:.3} in one; {:.2}% failed",
        report.failed() * 100.0
    );
    assert!(whole <= most, "{name}: {whole:.3} times what was offered");
    assert!(ten <= most + 0.01, "{name}: {ten:.3} times in ten seconds");
    report
}

#[test]
fn failing_service_gets_at_most_a_fifth_more_load() {
    for tiers in 2..=6 {
        for rate in [500, 2_000] {
            check(&format!("{tiers} services, {rate}/s"), &Chain { rate, ..failing(tiers) }, MOST);
        }
    }
}

#[test]
fn retries_multiply_without_reports() {
    let report = Chain { reports: false, ..failing(5) }.run();
    println!("without reports: {:.3} in all, {:.3} in ten seconds", report.whole(), report.in_any(10));
    assert!(report.whole() > 1.9, "{:.3}: what the reports are for", report.whole());
}

#[test]
fn partial_failures_anywhere_stay_within_the_limit() {
    for at in 1..=5 {
        for share in [0.02, 0.1, 0.3, 0.6] {
            let chain = Chain { fault: Fault { at, share }, ..failing(5) };
            check(&format!("{:.0}% fail at service {at} of 5", share * 100.0), &chain, MOST);
        }
    }
}

#[test]
fn limit_holds_for_several_nodes_slow_responses_and_more_retries() {
    for (name, chain) in [
        ("ten nodes a tier", Chain { nodes: 10, rate: 2_000, ..failing(5) }),
        ("answers take a second", Chain { work_ms: 200, ..failing(5) }),
        ("two retries each", Chain { retries: 2, ..failing(5) }),
        ("faults that come and go", Chain { flaps: Some(7), ..failing(5) }),
        ("an attempt that is known below", Chain { tells_attempt: true, ..failing(5) }),
    ] {
        check(name, &chain, MOST);
    }
}

#[test]
fn retries_happen_next_to_the_failure() {
    let chain = Chain { fault: Fault { at: 5, share: 0.1 }, ..failing(5) };
    let report = check("a tenth fails at the last", &chain, MOST);
    assert!(report.failed() < 0.02, "{:.2}% of the requests failed", report.failed() * 100.0);
}
