//! Finds a path on which one version of a service does far worse than another one (decision 50).
//!
//! Such a path may be too rare to move the totals. A service has many paths, each with few requests, so this needs a large
//! difference, an exact test, and more evidence for each path that could have stood out by chance.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::Counts;
use crate::comparison::{Criterion, Regression, Tolerance, attempts};
use crate::message::OTHER;
use crate::text::{latency, percent};

/// Maximum number of paths that are compared.
const MAX_PATHS: usize = 5_000;
/// Evidence from which a difference on the only suspect path may be real.
const SUSPICIOUS: f64 = 3.0;
/// Evidence from which the difference is real. The totals need less, because their test is not exact but cautious.
const CONVINCING: f64 = 10.0;
/// Share of a path's attempts by which its failures must exceed those of the old version, unless the tolerance is wider.
const MIN_FAILURE_EXCESS: f64 = 0.1;
/// Like [`MIN_FAILURE_EXCESS`], for 4xx responses. A single client with an expired login causes many.
const MIN_CLIENT_ERROR_EXCESS: f64 = 0.9;
/// Fewer bad attempts on a path are ignored.
const MIN_BAD: u64 = 2;
/// Fewer slow attempts prove nothing: the first request for a path may load its code.
const MIN_CERTAIN_SLOW: u64 = 5;
/// From this share of failures on, the old version is in trouble itself. Failover then gives the new one more of the bad times.
const OUTAGE_SHARE: f64 = 0.05;

/// Counts by method and path, such as `POST /checkout`.
pub type PathCounts = BTreeMap<String, Counts>;

/// The attempts that the instances of one version have received on one node.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct VersionPaths {
    /// The `version` label of the instances.
    pub version: Option<String>,
    /// The attempts.
    pub paths: PathCounts,
}

/// The attempts of two versions at one share of the requests. In each pair, the new version comes first.
#[derive(Debug, Clone, Default)]
pub(crate) struct PathComparison(BTreeMap<String, [Counts; 2]>);

impl PathComparison {
    /// Adds what both versions have received in the same few seconds.
    pub(crate) fn add(&mut self, paths: &[PathCounts; 2]) {
        let mut old = Counts::default();
        paths[1].values().for_each(|counts| old.add(counts));
        let is_outage = old.requests == 0 || old.share(old.failed_or_refused()) >= OUTAGE_SHARE;

        // During an outage, skip the new version (index 0). The old version always counts: leaving out the seconds in which
        // it fails would make it look better than it is.
        for (version, paths) in paths.iter().enumerate().skip(usize::from(is_outage)) {
            for (path, counts) in paths.iter().filter(|(path, _)| *path != OTHER) {
                if self.0.len() < MAX_PATHS || self.0.contains_key(path) {
                    self.0.entry(path.clone()).or_default()[version].add(counts);
                }
            }
        }
    }

    /// The clearest regression of each criterion.
    pub(crate) fn regressions(&self, tolerance: &Tolerance) -> Vec<Regression> {
        let failure_excess = tolerance.share.max(MIN_FAILURE_EXCESS);
        let client_error_excess = tolerance.share.max(MIN_CLIENT_ERROR_EXCESS);

        let found = [
            self.clearest(Criterion::Failures, |both| by_share(both, failure_excess, Counts::failed_or_refused)),
            self.clearest(Criterion::ClientErrors, |both| {
                by_share(both, client_error_excess, |counts| counts.client_errors)
            }),
            self.clearest(Criterion::Latency(50), |both| by_latency(both, tolerance)),
        ];
        found.into_iter().flatten().collect()
    }

    /// The regression on the path with the strongest evidence, if that evidence is enough.
    fn clearest(&self, criterion: Criterion, inspect: impl Fn(&[Counts; 2]) -> Finding) -> Option<Regression> {
        let findings: Vec<_> = self.0.iter().map(|(path, both)| (path, both, inspect(both))).collect();
        let suspects = findings.iter().filter(|(.., finding)| finding.bad[0].saturating_add(finding.bad[1]) >= MIN_BAD);
        // The more paths are suspect, the likelier one stands out by chance (Bonferroni correction).
        let penalty = (suspects.count() as f64).ln();

        let excessive = findings.into_iter().filter(|(.., finding)| finding.bad[0] >= MIN_BAD);
        let weighed = excessive.filter_map(|(path, both, Finding { bad, figures })| {
            let figures = figures?;
            Some((evidence(bad, both.each_ref().map(attempts)) - penalty, path, bad[0], figures))
        });
        let (evidence, path, bad, figures) = weighed.max_by(|a, b| a.0.total_cmp(&b.0))?;

        let is_certain = evidence >= CONVINCING && (criterion.is_error() || bad >= MIN_CERTAIN_SLOW);
        (evidence >= SUSPICIOUS).then(|| Regression { criterion, is_certain, figures, path: Some(path.clone()) })
    }
}

/// One path by one criterion.
struct Finding {
    /// The bad attempts of each version.
    bad: [u64; 2],
    /// The values of both versions, if their difference is too large.
    figures: Option<[String; 2]>,
}

fn by_share(both: &[Counts; 2], max_excess: f64, count: impl Fn(&Counts) -> u64) -> Finding {
    let bad = both.each_ref().map(count);
    let [new, old] = [0, 1].map(|version| bad[version] as f64 / attempts(&both[version]).max(1) as f64);
    Finding { bad, figures: (new - old > max_excess).then(|| [new, old].map(percent)) }
}

fn by_latency(both: &[Counts; 2], tolerance: &Tolerance) -> Finding {
    let [new, old] = both.each_ref().map(|counts| counts.quantile(0.5));
    let Some((new, old)) = new.zip(old) else { return Finding { bad: [0, 0], figures: None } };

    let limit = tolerance.limit(old);
    let bad = both.each_ref().map(|counts| counts.latencies().slower_than(limit));
    Finding { bad, figures: (new > limit).then(|| [new, old].map(latency)) }
}

/// Fisher's exact test: like versions give the new one so many of the bad attempts with a probability of at most `exp(-evidence)`.
fn evidence(bad: [u64; 2], all: [u64; 2]) -> f64 {
    let [new_bad, old_bad] = [0, 1].map(|version| bad[version].min(all[version]) as f64);
    let [new, old] = all.map(|count| count as f64);
    let ln_choose = |n: f64, k: f64| libm::lgamma(n + 1.0) - libm::lgamma(k + 1.0) - libm::lgamma(n - k + 1.0);
    let ln_exactly = ln_choose(new, new_bad) + ln_choose(old, old_bad) - ln_choose(new + old, new_bad + old_bad);

    // The probabilities of still more bad attempts shrink at least by this ratio, so a geometric series bounds their sum.
    let ratio = (new - new_bad) * old_bad / ((new_bad + 1.0) * (old - old_bad + 1.0));
    if ratio < 1.0 { (-ratio).ln_1p() - ln_exactly } else { 0.0 }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn evidence_is_exact_or_a_little_lower() {
        // One of the 20 ways to choose three of six attempts.
        assert!((evidence([3, 0], [3, 3]) - 20_f64.ln()).abs() < 1e-9);
        // Of the 252 ways to choose five of ten, 26 have four or five of the first five.
        let exact = (252.0_f64 / 26.0).ln();
        assert!((exact - 0.01..=exact).contains(&evidence([4, 1], [5, 5])));

        assert!(evidence([1, 4], [5, 5]) <= 0.0);
        assert!(evidence([3, 0], [3, 0]).abs() < 1e-9);
    }
}
