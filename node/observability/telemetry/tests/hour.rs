//! The budget of memory and disk, with an hour of requests on virtual time.

#[path = "support/memory.rs"]
mod memory;

use std::time::{Duration, UNIX_EPOCH};

use prost::Message as _;
use rand::rngs::SmallRng;
use rand::{RngExt as _, SeedableRng as _};
use starling_history::{HOUR, Query};
use starling_proto::{Protocol, ServiceName};
use starling_store::Store;
use starling_telemetry::{Direction, Hop, RequestRecord, Telemetry};

use crate::memory::resident_bytes;

const START: u64 = 1_800_000_000;
const SERVICES: usize = 1_500;
const RATE: u64 = 5_000;

/// One node calls all services alike. Latencies vary by a factor of 20, 1 % of the requests fail, and 1 % are sampled.
#[test]
#[ignore = "a measurement of 18 million requests: tests/bench/README.md has its command"]
fn hour_of_1500_services_at_5000_requests_a_second_stays_within_the_budget() {
    let settings = starling_config::Telemetry::default();
    let directory = tempfile::tempdir().unwrap();
    let services: Vec<ServiceName> =
        (0..SERVICES).map(|n| format!("service-{n}.team-{}", n % 50).parse().unwrap()).collect();
    let [counts, traces] = [("counts", 1), ("traces", 2)]
        .map(|(name, eighths)| Store::open(&directory.path().join(name), settings.disk / 8 * eighths));
    let telemetry = Telemetry::try_new(None, &settings, START).unwrap();
    let mut rng = SmallRng::seed_from_u64(1);
    let mut record = RequestRecord {
        method: Some(http::Method::GET),
        target: "/v1/items/1234567".into(),
        endpoint: "spiffe://demo.example/node/node-2".parse().ok(),
        attempts: 1,
        ..RequestRecord::new(Direction::Outbound, Protocol::Http, "gateway".parse().ok(), services[0].clone())
    };
    let before = resident_bytes();
    for second in START + 1..=START + HOUR {
        record.at = UNIX_EPOCH + Duration::from_secs(second);
        for _ in 0..RATE {
            record.dst = services[rng.random_range(0..SERVICES)].clone();
            record.duration = Duration::from_secs_f64(0.002 * rng.random_range(0.0..3.0f64).exp());
            record.status = if rng.random_bool(0.01) { 500 } else { 200 };
            record.trace = Some(Hop::below(None, telemetry.sampler(), &mut rng));
            telemetry.on_request(&record);
        }
        telemetry.tick(second);
        if second.is_multiple_of(10) {
            let times = second * 1_000..=second * 1_000;
            let kept = telemetry.requests().take_kept(false);
            traces.append(times.clone(), kept.count, &kept.records);
            for frame in telemetry.take_unsaved(false) {
                counts.append(times.clone(), 1, &frame.encode_length_delimited_to_vec());
            }
        }
    }
    let memory = resident_bytes() - before;
    let stores = [counts.status(), traces.status()];
    let report = telemetry.report(&Query { now: START + HOUR, window: HOUR, ..Query::default() }, true);
    let mib = |bytes: u64| bytes as f64 / f64::from(1 << 20);
    println!(
        "memory: {:.1} MiB; pairs: {}; merged into other: {}",
        mib(memory),
        report.routes.len(),
        telemetry.history().losses().0
    );
    for (name, store) in ["counts", "traces"].iter().zip(&stores) {
        println!("disk for {name}: {:.1} MiB; records that did not fit: {}", mib(store.bytes), store.evicted_records);
    }
    assert_eq!(report.routes.iter().map(|route| route.window.requests).sum::<u64>(), RATE * HOUR);
    assert!(memory <= settings.memory && stores.iter().all(|store| store.evicted_records == 0));
}
