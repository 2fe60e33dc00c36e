//! A short run of `starling-testbed churn`, which covers every way in which a connection can end.

use starling_testbed::churn::{self, ChurnOptions};

fn check(requests: u64) {
    let report = churn::run(&ChurnOptions { requests, seed: 1, connections: 32, check_limits: false });
    assert!(report.passed(), "{report}");
    assert!(report.answered > report.asked / 2, "{report}");
    assert!(report.cut > 0 && report.broken > 0 && !report.refused.is_empty(), "{report}");
}

#[test]
fn churn_causes_no_mismatched_response_and_no_leak() {
    check(2_000);
}

mod system {
    use super::*;

    #[test]
    #[ignore = "system tier: needs two minutes of CPU time"]
    fn long_churn_causes_no_mismatched_response_and_no_leak() {
        check(20_000);
    }
}
