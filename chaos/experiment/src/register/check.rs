//! Decides in O(n log n) time whether the history of one key is linearizable.
//!
//! Values are unique, so each read identifies its write (Gibbons and Korach, "Testing Shared Memories", 1997). A *chain*
//! is a write, its reads, the compare-and-set that replaced its value, the reads of that one, and so on. In any valid
//! order, the operations of a chain follow each other without a gap. The history is therefore linearizable exactly if
//! real time contradicts neither the order within a chain, nor every order of the chains.
//!
//! Operations are identified by their index. One *precedes* another if it ends before the other starts.

use std::collections::{BTreeSet, HashMap};
use std::time::Duration;

use super::{Action, AnomalyKind, Operation, Outcome};

/// Operations that no order explains.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Counterexample {
    pub(super) kind: AnomalyKind,
    /// The operation whose result shows the anomaly.
    pub(super) culprit: usize,
    /// For an outdated value: the minimum time for which it had been replaced.
    pub(super) age: Option<Duration>,
    /// With the writes that connect them.
    pub(super) operations: BTreeSet<usize>,
}

/// Returns `None` if the history is linearizable. The `old` value of a compare-and-set must have been issued before it.
pub(super) fn find_anomaly(operations: &[Operation]) -> Option<Counterexample> {
    let history = History::new(operations);
    let mut found = history.unexplained_value().or_else(|| history.lost_update()).or_else(|| {
        let chains = history.chains();

        // The most outdated value leaves the least doubt.
        let within = chains.iter().filter_map(|chain| history.conflict_within(chain));
        within.chain(history.conflict_between(&chains)).max_by_key(|conflict| conflict.age)
    })?;

    found.operations = history.with_connections(&found.operations);
    Some(found)
}

struct History<'o> {
    operations: &'o [Operation],
    /// The operation that writes each value, whatever its outcome.
    writers: HashMap<u64, usize>,
    /// The operations that are known to have taken effect, in ascending order.
    kept: Vec<usize>,
    /// For each kept operation with an unknown outcome: a kept operation that saw its value.
    witnesses: HashMap<usize, usize>,
}

/// The operations of a chain, in groups that must follow each other. The reads of one value are one group.
struct Chain {
    groups: Vec<Vec<usize>>,
    /// The operation that ends first. `None` for the reads of a missing key, whose chain starts before all time.
    first_to_end: Option<usize>,
    last_to_start: usize,
}

impl<'o> History<'o> {
    fn new(operations: &'o [Operation]) -> Self {
        let indexed = || operations.iter().enumerate();
        let writers: HashMap<_, _> =
            indexed().filter_map(|(index, operation)| Some((operation.action.written()?, index))).collect();

        let mut pending: Vec<_> =
            indexed().filter(|(_, operation)| operation.outcome == Outcome::Ok).map(|(index, _)| index).collect();
        let mut kept = Vec::new();
        let mut witnesses = HashMap::new();
        while let Some(index) = pending.pop() {
            kept.push(index);
            if let Some(&writer) = operations[index].action.seen().and_then(|value| writers.get(&value))
                && operations[writer].outcome == Outcome::Unknown
                && !witnesses.contains_key(&writer)
            {
                witnesses.insert(writer, index);
                pending.push(writer);
            }
        }

        kept.sort_unstable();
        Self { operations, writers, kept, witnesses }
    }

    /// An operation that saw a value that nobody wrote, or whose write has failed.
    fn unexplained_value(&self) -> Option<Counterexample> {
        self.kept.iter().find_map(|&index| {
            let kind = match self.writers.get(&self.operations[index].action.seen()?) {
                None => AnomalyKind::UnwrittenValue,
                Some(&writer) if self.operations[writer].outcome == Outcome::Fail => AnomalyKind::FailedWriteTookEffect,
                Some(_) => return None,
            };
            Some(Counterexample { kind, culprit: index, age: None, operations: [index].into() })
        })
    }

    /// Two compare-and-sets that replaced the same value.
    fn lost_update(&self) -> Option<Counterexample> {
        let mut replacers = HashMap::new();
        self.kept.iter().find_map(|&index| {
            let Action::Cas { old, .. } = self.operations[index].action else { return None };
            let other = replacers.insert(old, index)?;
            Some(Counterexample {
                kind: AnomalyKind::LostUpdate,
                culprit: index,
                age: None,
                operations: [other, index].into(),
            })
        })
    }

    fn chains(&self) -> Vec<Chain> {
        let mut writes = Vec::new();
        let mut reads: HashMap<Option<u64>, Vec<usize>> = HashMap::new();
        let mut replacers = HashMap::new();
        for &index in &self.kept {
            match self.operations[index].action {
                Action::Read(value) => reads.entry(value).or_default().push(index),
                Action::Write(_) => writes.push(index),
                Action::Cas { old, .. } => {
                    replacers.insert(old, index);
                }
            }
        }

        let mut chains = Vec::new();
        if let Some(of_missing_key) = reads.remove(&None) {
            chains.push(Chain { first_to_end: None, ..self.chain_of(vec![of_missing_key]) });
        }
        for write in writes {
            let mut groups = Vec::new();
            let mut next = Some(write);
            while let Some(writer) = next {
                let value = self.operations[writer].action.written();
                groups.push(vec![writer]);
                groups.extend(reads.remove(&value));
                next = value.and_then(|value| replacers.remove(&value));
            }
            chains.push(self.chain_of(groups));
        }
        chains
    }

    fn chain_of(&self, groups: Vec<Vec<usize>>) -> Chain {
        let all = || groups.iter().flatten().copied();
        let first_to_end = all().min_by_key(|&index| self.end(index));
        let last_to_start = all().max_by_key(|&index| self.start(index)).expect("a chain has an operation");
        Chain { groups, first_to_end, last_to_start }
    }

    /// An operation that precedes an earlier one of its chain.
    fn conflict_within(&self, chain: &Chain) -> Option<Counterexample> {
        let mut conflicts = Vec::new();
        let mut last_to_start: Option<usize> = None;

        for group in &chain.groups {
            if let Some(earlier) = last_to_start {
                let preceding = group.iter().filter(|&&later| self.end(later) < self.start(earlier));
                conflicts.extend(preceding.map(|&later| (earlier, later)));
            }
            last_to_start = group.iter().copied().chain(last_to_start).max_by_key(|&index| self.start(index));
        }

        let (earlier, later) = conflicts.into_iter().max_by_key(|&(earlier, later)| self.gap(later, earlier))?;
        Some(if self.operations[earlier].action.is_read() {
            self.outdated(earlier, later, None)
        } else {
            // An operation saw a value before the write of that value had started.
            conflicting_order(later, [earlier, later].into())
        })
    }

    /// Two chains of which each has an operation that precedes one of the other. A longer cycle always contains such a
    /// pair: the chain that ends first, and its predecessor.
    fn conflict_between(&self, chains: &[Chain]) -> Option<Counterexample> {
        let mut chains: Vec<_> = chains.iter().collect();
        chains.sort_by_key(|chain| self.first_end(chain));

        // For each prefix of `chains`, the chain with the latest start.
        let mut latest: Vec<&Chain> = Vec::with_capacity(chains.len());
        let mut conflicts = Vec::new();
        for (position, &chain) in chains.iter().enumerate() {
            let last_start = self.start(chain.last_to_start);
            let preceding = chains[..position].partition_point(|older| self.first_end(older) < Some(last_start));

            if let Some(&older) = latest[..preceding].last()
                && let Some(gap) = chain.first_to_end.and_then(|first| self.gap(first, older.last_to_start))
            {
                conflicts.push((gap, older, chain));
            }

            let later = latest.last().filter(|other| self.start(other.last_to_start) >= last_start);
            latest.push(later.copied().unwrap_or(chain));
        }

        let (_, older, newer) = conflicts.into_iter().max_by_key(|(gap, ..)| *gap)?;
        self.return_to(older, newer).or_else(|| self.return_to(newer, older)).or_else(|| {
            let firsts = older.first_to_end.into_iter().chain(newer.first_to_end);
            let operations = firsts.chain([older.last_to_start, newer.last_to_start]).collect();
            Some(conflicting_order(older.last_to_start, operations))
        })
    }

    /// Three operations that follow each other in real time: one of `chain`, one of `other`, and again one of `chain`.
    fn return_to(&self, chain: &Chain, other: &Chain) -> Option<Counterexample> {
        let following = other.groups.iter().flatten().filter(|&&index| self.first_end(chain) < Some(self.start(index)));
        let replacement = *following.min_by_key(|&&index| self.end(index))?;

        // Later groups only follow from the first wrong result.
        let mut last_of_each =
            chain.groups.iter().filter_map(|group| group.iter().copied().max_by_key(|&index| self.start(index)));
        let culprit = last_of_each.find(|&index| self.gap(replacement, index).is_some())?;
        Some(self.outdated(culprit, replacement, chain.first_to_end))
    }

    /// `culprit` saw a value although `replacement`, which precedes it, shows a newer one.
    fn outdated(&self, culprit: usize, replacement: usize, proof_of_order: Option<usize>) -> Counterexample {
        let operations = [culprit, replacement].into_iter().chain(proof_of_order).collect();
        let kind = match self.operations[culprit].action {
            Action::Read(_) => AnomalyKind::StaleRead,
            Action::Cas { .. } => AnomalyKind::ConflictingOrder,
            Action::Write(_) => return conflicting_order(culprit, operations),
        };
        Counterexample { kind, culprit, age: self.gap(replacement, culprit), operations }
    }

    /// Adds the writer of each value that an operation saw, and the proof that an unknown operation took effect.
    fn with_connections(&self, operations: &BTreeSet<usize>) -> BTreeSet<usize> {
        let mut all = BTreeSet::new();
        let mut pending: Vec<_> = operations.iter().copied().collect();
        while let Some(index) = pending.pop() {
            if all.insert(index) && self.operations[index].outcome != Outcome::Fail {
                pending.extend(self.operations[index].action.seen().and_then(|value| self.writers.get(&value)));
            }
        }

        // An unknown operation needs a witness only if no operation of the counterexample saw its value.
        let effective =
            all.iter().map(|&index| &self.operations[index]).filter(|operation| operation.outcome != Outcome::Fail);
        let seen: BTreeSet<_> = effective.filter_map(|operation| operation.action.seen()).collect();
        for &index in operations {
            if self.operations[index].action.written().is_some_and(|value| !seen.contains(&value)) {
                all.extend(std::iter::successors(Some(index), |index| self.witnesses.get(index).copied()));
            }
        }
        all
    }

    /// The time between two operations, if `first` precedes `second`. Equal times are concurrent.
    fn gap(&self, first: usize, second: usize) -> Option<Duration> {
        self.start(second).checked_sub(self.end(first)).filter(|gap| !gap.is_zero())
    }

    /// `None`, which sorts first, is before all time.
    fn first_end(&self, chain: &Chain) -> Option<Duration> {
        chain.first_to_end.map(|index| self.end(index))
    }

    fn start(&self, index: usize) -> Duration {
        self.operations[index].start
    }

    fn end(&self, index: usize) -> Duration {
        self.operations[index].latest_effect()
    }
}

fn conflicting_order(culprit: usize, operations: BTreeSet<usize>) -> Counterexample {
    Counterexample { kind: AnomalyKind::ConflictingOrder, culprit, age: None, operations }
}
