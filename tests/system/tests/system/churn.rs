//! A short run of `starling-testbed churn`, which covers every way in which a connection can end.
//! Only root can count the file descriptors of an agent.

use starling_testbed::churn::{self, ChurnOptions};

#[test]
#[ignore = "needs both cores; `.ci/extended hosts:alone` runs it"]
fn churn_causes_no_mismatched_response_and_no_leak() {
    let report = churn::run(&ChurnOptions { requests: 20_000, seed: 1, connections: 32, check_memory: false });
    assert!(report.passed(), "{report}");
    assert!(report.answered > report.asked / 2, "{report}");
    assert!(report.cut > 0 && report.broken > 0 && !report.refused.is_empty(), "{report}");
}
