//! A short run of `starling-testbed first-byte`. It checks that the measurement is valid, not its latency.

use std::time::Duration;

use starling_testbed::first_byte::{self, FirstByteOptions};

#[test]
fn all_greetings_pass_through_the_relay() {
    let report = first_byte::measure(&FirstByteOptions { round_trip: Duration::from_millis(20), connections: 5 });
    assert!(report.is_valid(), "{report}");
    assert_eq!(report.services.len(), 2, "{report}");
    for service in &report.services {
        assert_eq!((service.greetings, service.connections), (6, 6), "{report}");
        let soonest = [service.first, service.soonest].map(|figure| figure.expect("a greeting").round_trips);
        assert!(soonest.iter().all(|round_trips| *round_trips >= 1.0), "{report}");
    }
    let passed = |way: usize| report.carried.quic[way] + report.carried.tcp[way];
    assert!(passed(0) >= 12 && passed(1) >= 12, "{report}");
}
