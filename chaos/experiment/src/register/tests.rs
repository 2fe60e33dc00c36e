//! Compares the checker with an exhaustive search.

use std::collections::BTreeMap;

use super::check::find_anomaly;
use super::*;
use crate::search::SplitMix64;

fn operation(start: u64, end: u64, action: Action, outcome: Outcome) -> Operation {
    Operation { client: 0, action, outcome, start: Duration::from_secs(start), end: Duration::from_secs(end) }
}

fn ok(start: u64, end: u64, action: Action) -> Operation {
    operation(start, end, action, Outcome::Ok)
}

/// Tries every order of the operations in `open`, starting with `value` in the register.
fn has_valid_order(open: &[Operation], value: Option<u64>) -> bool {
    let must_happen = || open.iter().filter(|operation| operation.outcome == Outcome::Ok);
    if must_happen().next().is_none() {
        return true;
    }

    open.iter().enumerate().any(|(index, next)| {
        let fits = match next.action {
            Action::Read(seen) => seen == value,
            Action::Write(_) => true,
            Action::Cas { old, .. } => Some(old) == value,
        };
        if !fits || next.outcome == Outcome::Fail || must_happen().any(|other| other.end < next.start) {
            return false;
        }
        has_valid_order(&[&open[..index], &open[index + 1..]].concat(), next.action.written().or(value))
    })
}

/// The history of a register that answers one in `lies` requests at random. Few distinct times make ties common.
fn random_history(random: &mut SplitMix64, length: u64, lies: u64) -> Vec<Operation> {
    let mut value = None;
    let mut history = Vec::new();

    for step in 1..=length {
        let any_value = |random: &mut SplitMix64, limit| Some(random.within(0..=limit)).filter(|value| *value > 0);
        let is_lie = random.within(1..=lies) == 1;
        let old = if is_lie { any_value(random, step - 1) } else { value };
        let action = match (random.within(0..=3), old) {
            (0, _) => Action::Write(step),
            (1, Some(old)) => Action::Cas { old, new: step },
            _ => Action::Read(if is_lie { any_value(random, length.min(step + 1)) } else { value }),
        };

        let (outcome, takes_effect) = match random.within(0..=9) {
            0 => (Outcome::Fail, is_lie),
            1 => (Outcome::Unknown, true),
            2 => (Outcome::Unknown, false),
            _ => (Outcome::Ok, true),
        };
        if takes_effect {
            value = action.written().or(value);
        }
        history.push(operation(
            step.saturating_sub(random.within(0..=2)),
            step + random.within(0..=2),
            action,
            outcome,
        ));
    }
    history
}

#[test]
fn verdict_and_counterexample_agree_with_an_exhaustive_search() {
    let mut verdicts = BTreeMap::new();
    for seed in 0..60_000 {
        let mut random = SplitMix64::new(seed);
        let history = random_history(&mut random, 2 + seed % 9, 4);

        let found = find_anomaly(&history);
        assert_eq!(found.is_none(), has_valid_order(&history, None), "seed {seed}: {found:?} in {history:#?}");
        *verdicts.entry(found.as_ref().map(|found| found.kind.to_string())).or_insert(0) += 1;

        if let Some(found) = found {
            let alone: Vec<_> = found.operations.iter().map(|&index| history[index]).collect();
            assert!(!has_valid_order(&alone, None), "seed {seed}: {found:?} in {history:#?}");
        }
    }

    // Valid histories, and five kinds of anomalies.
    assert!(verdicts.len() == 6 && verdicts.values().all(|count| *count > 100), "{verdicts:?}");
}

#[test]
fn long_history_with_unknown_outcomes_is_acquitted_until_one_read_is_stale() {
    let mut history = random_history(&mut SplitMix64::new(1), 300_000, u64::MAX);
    assert_eq!(find_anomaly(&history), None);

    history.push(ok(400_000, 400_001, Action::Read(None)));
    assert_eq!(find_anomaly(&history).unwrap().kind, AnomalyKind::StaleRead);
}

fn describe(operations: &[Operation]) -> Anomaly {
    let history = KeyHistory { probe: "keys".to_owned(), key: "k".to_owned(), operations: operations.to_vec() };
    Anomaly::new(&history, &find_anomaly(operations).unwrap(), &["a-1/1".to_owned()], 0.0)
}

#[test]
fn stale_read_is_shown_with_only_the_writes_that_prove_it() {
    let anomaly = describe(&[
        ok(0, 1, Action::Write(7)),
        ok(2, 3, Action::Write(8)),
        ok(4, 5, Action::Cas { old: 8, new: 9 }),
        ok(10, 11, Action::Read(Some(8))),
        ok(20, 21, Action::Read(Some(9))),
    ]);

    let text = anomaly.to_string();
    assert_eq!(
        text.lines().take(4).collect::<Vec<_>>(),
        [
            "stale read of key k",
            "   2.000s to   3.000s  a-1/1  write 8     ok",
            "   4.000s to   5.000s  a-1/1  cas 8 to 9  ok",
            "  10.000s to  11.000s  a-1/1  read        8, replaced at least 5.0s earlier",
        ]
    );
    assert_eq!(anomaly.operations.len(), 3);
}

#[test]
fn outdated_read_is_blamed_although_a_correct_read_follows_it() {
    let [first, second] = [1, 2].map(Action::Write);
    let anomaly = describe(&[
        ok(0, 1, first),
        ok(2, 3, second),
        ok(4, 5, Action::Read(Some(1))),
        ok(6, 7, Action::Read(Some(2))),
    ]);
    assert_eq!(
        anomaly.summary,
        "client a-1/1 read the value 1, although a newer value was there at least 1.0s earlier"
    );
}

#[test]
fn compare_and_set_of_an_outdated_value_is_blamed_instead_of_the_reads_of_its_result() {
    let [first, second] = [1, 2].map(Action::Write);
    let anomaly = describe(&[
        ok(0, 1, first),
        ok(2, 3, second),
        ok(4, 5, Action::Cas { old: 1, new: 3 }),
        ok(6, 7, Action::Read(Some(3))),
    ]);
    assert_eq!(
        anomaly.summary,
        "client a-1/1 replaced the value 1, although a newer value was there at least 1.0s earlier"
    );
    assert_eq!(anomaly.operations.len(), 3);
}

#[test]
fn client_is_the_first_suspect_if_a_failed_write_takes_effect() {
    let anomaly = describe(&[operation(0, 1, Action::Write(1), Outcome::Fail), ok(2, 3, Action::Read(Some(1)))]);
    assert!(anomaly.kind == AnomalyKind::FailedWriteTookEffect && anomaly.caveat().starts_with("Suspect the client"));
}

#[test]
fn client_gets_a_new_process_number_after_an_unknown_outcome() {
    let operations =
        vec![operation(0, 1, Action::Cas { old: 1, new: 2 }, Outcome::Unknown), ok(2, 3, Action::Read(Some(2)))];
    let history = KeyHistory { probe: String::new(), key: String::new(), operations };

    assert_eq!(
        history.edn().to_string(),
        "{:index 0, :time 0, :process 0, :type :invoke, :f :cas, :value [1 2]}\n\
         {:index 1, :time 1000000000, :process 0, :type :info, :f :cas, :value [1 2]}\n\
         {:index 2, :time 2000000000, :process 1, :type :invoke, :f :read, :value nil}\n\
         {:index 3, :time 3000000000, :process 1, :type :ok, :f :read, :value 2}\n"
    );
}
