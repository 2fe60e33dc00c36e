//! The memory budget under a flood of distinct paths.

#[path = "support/memory.rs"]
mod memory;

use starling_history::Dimension;
use starling_proto::{Protocol, ServiceName};
use starling_telemetry::{Direction, RequestRecord, Telemetry};

use crate::memory::resident_bytes;

const START: u64 = 1_800_000_000;
const PATHS: u64 = 1_000_000;
const RATE: u64 = 20_000;

/// Without digits, so that no segment looks like an id.
fn path(number: u64) -> String {
    let word: String = number.to_string().bytes().map(|digit| char::from(digit - b'0' + b'a')).collect();
    format!("/{word}/{word}")
}

#[test]
fn million_distinct_paths_stay_within_the_budget_and_are_all_counted() {
    let settings = starling_config::Telemetry::default();
    let telemetry = Telemetry::try_new(None, &settings, START).unwrap();
    let services: Vec<ServiceName> = (0..25).map(|n| format!("service-{n}").parse().unwrap()).collect();
    let before = resident_bytes();

    for (number, service) in (1..=PATHS).zip(services.iter().cycle()) {
        let direction = if number % 2 == 0 { Direction::Inbound } else { Direction::Outbound };
        telemetry.on_request(&RequestRecord {
            method: Some(http::Method::GET),
            target: path(number).into(),
            status: 404,
            ..RequestRecord::new(direction, Protocol::Http, None, service.clone())
        });

        if number % RATE == 0 {
            telemetry.tick(START + number / RATE);
        }
    }

    let used = resident_bytes() - before;
    println!("memory: {:.1} MiB", used as f64 / f64::from(1 << 20));
    assert!(used <= settings.memory);

    let breakdowns = telemetry.breakdowns();
    let tables = services.iter().flat_map(|service| {
        [false, true].map(|is_inbound| breakdowns.report(&service.to_string(), is_inbound, Dimension::Path, 60))
    });
    assert_eq!(tables.flat_map(|table| table.rows.into_values()).map(|counts| counts.requests).sum::<u64>(), PATHS);
}
