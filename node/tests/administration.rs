//! Random sequences of administrative commands, on both sides of network partitions and with several signers. After each step,
//! every host must authorize and admit as the last successful commands specify.
//!
//! The built program talks to the admin sockets of hosts that exchange documents without a network. A failure lists its
//! commands. `SEQUENCES_SEED=7 PROPTEST_CASES=500` runs other sequences.

mod agent;
mod expected;
mod mesh;
mod play;
mod removal;
mod step;
mod world;

use play::play;
use proptest::prelude::*;
use proptest::test_runner::{Config, RngSeed, TestError, TestRunner};
use starling_proto::testing::sample;
use step::Right::Edit;
use step::Signer::{Alice, Bob, Carol, Owner};
use step::Step::{Apply, ApplyFile, Delete, Grant, Heal, Remove, Revoke, Sign, Split};
use step::{PolicyName, Signer, Step};

use crate::seed::Seed;

/// Number of sequences.
const CASES: u32 = 24;
/// Number of steps in each.
const MAX_STEPS: usize = 30;
const DEFAULT_SEED: u64 = 1;

#[test]
fn each_host_follows_the_last_successful_commands() {
    let mut config =
        Config { failure_persistence: None, max_shrink_iters: 2_000, max_shrink_time: 120_000, ..Config::default() };
    if std::env::var_os("PROPTEST_CASES").is_none() {
        config.cases = sample(0..CASES).count().try_into().unwrap();
    }

    let seed = Seed::from_environment();
    config.rng_seed = RngSeed::Fixed(seed.value.unwrap_or(DEFAULT_SEED));

    let steps = proptest::collection::vec(step::step(), 1..MAX_STEPS);
    match TestRunner::new(config).run(&steps, |steps| play(&steps).map(drop).map_err(TestCaseError::fail)) {
        Ok(()) => {}
        Err(TestError::Fail(reason, steps)) => {
            let steps: String =
                steps.iter().flat_map(|step| ["        ".to_owned(), format!("{step:?}"), ",\n".to_owned()]).collect();
            panic!("{reason}\nas a test: play(&[\n{steps}    ])");
        }
        Err(error) => panic!("{error}"),
    }
}

const POLICY: PolicyName = ("shop", "first");

/// A policy that closes the services of its namespace for all other callers.
fn only(caller: Option<&'static str>, by: Signer) -> Step {
    Apply { by, policy: POLICY, service: "*", action: "Allow", from: caller }
}

#[track_caller]
fn check(steps: &[(usize, Step)]) {
    play(steps).unwrap_or_else(|failure| panic!("{failure}"));
}

#[test]
fn removed_editor_cannot_apply_an_unchanged_policy() {
    let remove = Remove { target: Alice, namespace: None, stolen: false };
    check(&[(0, remove), (0, only(None, Owner)), (0, only(None, Alice))]);
}

#[test]
fn right_granted_across_a_partition_ends_with_its_administrator() {
    let give = Grant { to: Alice, right: Edit("bank") };
    check(&[(1, Split), (0, give), (2, Remove { target: Alice, namespace: None, stolen: false }), (0, Heal)]);
}

#[test]
fn right_granted_across_a_partition_survives_the_removal_of_another_right() {
    let remove = Remove { target: Carol, namespace: Some("bank"), stolen: false };
    check(&[(0, Split), (1, remove), (0, Grant { to: Carol, right: Edit("shop") }), (0, Heal)]);
}

#[test]
fn policy_that_was_lost_with_a_revoked_host_can_be_applied_again() {
    let lose = [(0, Split), (1, Revoke { by: Owner, host: 0 }), (0, only(None, Owner)), (0, Heal)];
    check(&[&lose[..], &[(1, only(None, Owner))]].concat());
}

#[test]
fn policy_of_a_removed_editor_stays_although_the_owner_has_signed_another_into_a_file() {
    let sign = Sign(Box::new(only(Some("web.shop"), Owner)));
    check(&[(0, only(None, Alice)), (0, sign), (0, Remove { target: Alice, namespace: None, stolen: false })]);
}

#[test]
fn file_with_an_older_version_than_that_of_the_mesh_is_refused() {
    let delete = Sign(Box::new(Delete { by: Owner, policy: POLICY }));
    check(&[(0, only(None, Owner)), (0, delete), (0, only(Some("web.shop"), Owner)), (0, ApplyFile)]);
}

#[test]
fn refused_file_from_before_a_recovery_changes_nothing() {
    let sign = Sign(Box::new(only(None, Alice)));
    check(&[(0, sign), (0, Step::Default("deny")), (0, Step::Recover), (0, ApplyFile)]);
}

#[test]
fn revocation_of_a_stolen_key_stays_if_another_command_publishes_the_removal() {
    let remove = Sign(Box::new(Remove { target: Bob, namespace: None, stolen: true }));
    check(&[(0, Revoke { by: Bob, host: 2 }), (0, remove), (0, Revoke { by: Owner, host: 2 })]);
}

#[test]
fn revocation_of_a_stolen_key_stays_if_another_file_brings_the_removal() {
    let remove = Sign(Box::new(Remove { target: Bob, namespace: None, stolen: true }));
    let later = Sign(Box::new(only(None, Owner)));
    let log = play(&[(0, Revoke { by: Bob, host: 2 }), (0, remove), (0, later), (0, ApplyFile)]).unwrap();

    // The model accepts each loss that a command warns about.
    assert!(log.contains("applied") && !log.contains(removal::LOSS_WARNING), "{log}");
}

#[test]
fn outdated_removal_ends_no_policy_in_its_file_or_with_a_later_change() {
    let remove = Sign(Box::new(Remove { target: Alice, namespace: None, stolen: false }));
    check(&[(0, remove), (0, only(None, Alice)), (0, ApplyFile), (0, Step::Default("deny"))]);
}
