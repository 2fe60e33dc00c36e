//! Bounds the rows of a table: rare paths that differ in one segment become one, and what still does not fit becomes `other`.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use crate::Counts;
use crate::message::OTHER;

/// Number of rare paths from which the segment in which they differ counts as a variable.
const MIN_SIBLINGS: usize = 30;
/// A row is rare if it has at most one in this many requests.
const RARE_ONE_OF: u64 = 20;
/// An unsuccessful request weighs this much more, so that a rare path that fails keeps its row.
const UNSUCCESSFUL_WEIGHT: u64 = 100;
/// Only this many segments of a path may become a variable.
const MAX_SEGMENTS: usize = 8;

/// The priority of a row when the table is folded: heavier rows are kept.
pub(super) fn weight(counts: &Counts) -> u64 {
    counts.unsuccessful().saturating_mul(UNSUCCESSFUL_WEIGHT).saturating_add(counts.requests)
}

/// Maps the name of each target row to the rows that must be merged into it, so that at most `max_rows` remain.
pub(super) fn plan<'r>(
    weights: impl Iterator<Item = (&'r str, u64)>,
    max_rows: usize,
) -> BTreeMap<String, Vec<String>> {
    let rows: Vec<_> = weights.filter(|(name, _)| *name != OTHER).collect();
    if rows.len() < max_rows {
        return BTreeMap::new();
    }

    // Beside a very busy path, all others have a small share. So a rare row must not stand out from the median either.
    let mut sorted: Vec<_> = rows.iter().map(|(_, weight)| *weight).collect();
    sorted.sort_unstable();
    let total = sorted.iter().copied().fold(0, u64::saturating_add);
    let max_rare = (total / RARE_ONE_OF).min(sorted[sorted.len() / 2].saturating_mul(3));

    let mut siblings: BTreeMap<String, usize> = BTreeMap::new();
    for pattern in rows.iter().filter(|(_, weight)| *weight <= max_rare).flat_map(|(name, _)| patterns(name)) {
        *siblings.entry(pattern).or_default() += 1;
    }

    let mut groups: BTreeMap<String, (u64, Vec<&str>)> = BTreeMap::new();
    for (name, weight) in rows {
        let pattern = patterns(name).find(|pattern| weight <= max_rare && siblings[pattern] >= MIN_SIBLINGS);
        let (sum, names) = groups.entry(pattern.unwrap_or_else(|| name.to_owned())).or_default();
        *sum = sum.saturating_add(weight);
        names.push(name);
    }

    let mut groups = Vec::from_iter(groups);
    groups.sort_by_key(|(_, (weight, _))| Reverse(*weight));

    let mut plan: BTreeMap<String, Vec<String>> = BTreeMap::new();
    for (rank, (group, (_, names))) in groups.into_iter().enumerate() {
        let target = if rank + 1 < max_rows { &group } else { OTHER };
        for name in names.into_iter().filter(|name| *name != target) {
            plan.entry(target.to_owned()).or_default().push(name.to_owned());
        }
    }
    plan
}

/// `GET /*/b` and `GET /a/*` for `GET /a/b`.
fn patterns(name: &str) -> impl Iterator<Item = String> {
    name.match_indices('/').take(MAX_SEGMENTS).map(|(slash, _)| {
        let (before, rest) = name.split_at(slash + 1);
        let after = rest.find('/').map_or("", |end| &rest[end..]);
        format!("{before}*{after}")
    })
}
