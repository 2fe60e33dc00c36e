//! Checks each fuzz target with its seeds and with edited seeds. The edits are the same in every run.

use std::cell::Cell;

use proptest::collection::vec;
use proptest::prelude::*;
use proptest::sample::{Index, select};
use proptest::test_runner::{Config, RngSeed, TestRunner};
use starling_fuzz::TARGETS;

const CASES: u32 = 500;
/// Longer seeds are slow in a debug build, and are only checked unedited. In bytes.
const MAX_EDITED_SEED: usize = 4_096;

fn edited(seeds: Vec<Vec<u8>>) -> impl Strategy<Value = Vec<u8>> {
    let byte = prop_oneof![any::<u8>(), select(&b"\0\x01\x7f\xff\r\n ,;%019"[..])];
    let edit = (any::<Index>(), 0..3_usize, vec(byte, 0..3));

    (select(seeds), vec(edit, 1..4)).prop_map(|(mut input, edits)| {
        for (position, removed, inserted) in edits {
            let start = position.index(input.len() + 1);
            let end = input.len().min(start + removed);
            input.splice(start..end, inserted);
        }
        input
    })
}

/// The only test of this process, because the targets count all its allocations.
#[test]
fn properties_hold_for_seeds_and_edited_seeds() {
    for target in TARGETS {
        let name = target.name;
        assert!(include_str!("../Cargo.toml").contains(&format!("fuzz_targets/{name}.rs")), "{name} has no binary");

        let mut seeds = (target.seeds)();
        let accepted = seeds.iter().filter(|seed| target.check(seed)).count();
        assert!(3 * accepted >= seeds.len(), "{name} accepts only {accepted} of {} seeds", seeds.len());
        seeds.retain(|seed| seed.len() <= MAX_EDITED_SEED);

        let config =
            Config { cases: CASES, rng_seed: RngSeed::Fixed(7), failure_persistence: None, ..Config::default() };
        let rejected = Cell::new(0);
        let result = TestRunner::new(config).run(&edited(seeds), |input| {
            rejected.set(rejected.get() + u32::from(!target.check(&input)));
            Ok(())
        });

        assert!(result.is_ok(), "{name}: {result:?}");
        assert!((1..CASES).contains(&rejected.get()), "{name} rejects {} of {CASES} inputs", rejected.get());
    }
}
