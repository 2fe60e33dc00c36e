//! Aggregates the samples of all runs, and checks the bounds.

use std::collections::BTreeMap;
use std::fmt;

use serde::Serialize;

use super::scenario::Bound;

/// Results of a scenario.
#[derive(Debug, Clone, Serialize)]
pub struct Report {
    /// Name of the scenario.
    pub scenario: String,
    /// Number of nodes.
    pub nodes: usize,
    /// The seed of the first run.
    pub seed: u64,
    /// Number of runs.
    pub runs: u64,
    /// Hash of all packets, views and events of each run.
    pub traces: Vec<String>,
    /// Figures by name. `null` means that the event never happened.
    pub figures: BTreeMap<String, Option<f64>>,
    /// CPU time and memory of the engines and the simulator. These are not reproducible.
    pub cost: BTreeMap<String, f64>,
    /// Result of each bound.
    pub bounds: Vec<Verdict>,
}

/// Result of checking one bound.
#[derive(Debug, Clone, Serialize)]
pub struct Verdict {
    /// Name of the figure.
    pub figure: String,
    /// Measured value.
    pub value: Option<f64>,
    /// The bound as text.
    pub bound: String,
    /// True if the bound holds.
    pub good: bool,
}

impl Report {
    /// True if all bounds hold.
    #[must_use]
    pub fn passed(&self) -> bool {
        self.bounds.iter().all(|verdict| verdict.good)
    }

    pub(super) fn verdict(&self, bound: &Bound) -> Verdict {
        let cost = self.cost.get(&bound.figure).copied();
        let value = self.figures.get(&bound.figure).copied().flatten().or(cost);
        let most = bound.most.map(|most| (value.is_some_and(|value| value <= most), format!("at most {most}")));
        let least = bound.least.map(|least| (value.is_some_and(|value| value >= least), format!("at least {least}")));
        let parts: Vec<_> = most.into_iter().chain(least).collect();
        Verdict {
            figure: bound.figure.clone(),
            value,
            bound: parts.iter().map(|(_, words)| words.as_str()).collect::<Vec<_>>().join(", "),
            good: parts.iter().all(|(good, _)| *good),
        }
    }
}

impl fmt::Display for Report {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { scenario, nodes, seed, runs, traces, .. } = self;
        writeln!(f, "{scenario}: {nodes} nodes, seed {seed}, {runs} runs, trace {}", traces.join(" "))?;
        for (name, value) in &self.figures {
            writeln!(f, "  {name:<44} {:>12}", Figure(*value))?;
        }
        for (name, value) in &self.cost {
            writeln!(f, "  {name:<44} {:>12}", Figure(Some(*value)))?;
        }
        for Verdict { figure, value, bound, good } in &self.bounds {
            let verdict = if *good { "ok" } else { "MISSED" };
            writeln!(f, "{figure:<46} {:>12}   {bound:<22} {verdict}", Figure(*value))?;
        }
        Ok(())
    }
}

struct Figure(Option<f64>);

impl fmt::Display for Figure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let text = match self.0 {
            None => "never".to_owned(),
            Some(value) if value.fract() == 0.0 => format!("{value:.0}"),
            Some(value) => format!("{value:.3}"),
        };
        f.pad(&text)
    }
}

/// Measurements, aggregated over runs.
#[derive(Debug, Default)]
pub(super) struct Samples {
    /// Reported as percentiles.
    spreads: BTreeMap<String, Vec<f64>>,
    /// Summed over the runs.
    sums: BTreeMap<String, f64>,
    /// Maximum of the runs; `None` if any run has `None`.
    worst: BTreeMap<String, Option<f64>>,
}

impl Samples {
    pub(super) fn spread(&mut self, name: &str, values: impl IntoIterator<Item = f64>) {
        self.spreads.entry(name.to_owned()).or_default().extend(values);
    }

    pub(super) fn sum(&mut self, name: &str, value: f64) {
        *self.sums.entry(name.to_owned()).or_default() += value;
    }

    pub(super) fn worst(&mut self, name: &str, value: Option<f64>) {
        let entry = self.worst.entry(name.to_owned()).or_insert(value);
        *entry = entry.zip(value).map(|(one, other)| one.max(other));
    }

    pub(super) fn merge(&mut self, other: Self) {
        for (name, values) in other.spreads {
            self.spread(&name, values);
        }
        for (name, value) in other.sums {
            self.sum(&name, value);
        }
        for (name, value) in other.worst {
            self.worst(&name, value);
        }
    }

    pub(super) fn figures(&self) -> BTreeMap<String, Option<f64>> {
        let mut figures = self.worst.clone();
        figures.extend(self.sums.iter().map(|(name, value)| (name.clone(), Some(*value))));
        for (name, values) in &self.spreads {
            let mut sorted = values.clone();
            sorted.sort_by(f64::total_cmp);
            for (what, percent) in [("p50", 50), ("p99", 99), ("max", 100)] {
                figures.insert(format!("{name}.{what}"), percentile(&sorted, percent));
            }
            figures.insert(format!("{name}.count"), Some(sorted.len() as f64));
        }
        figures
    }
}

/// Percentile by the nearest-rank method.
pub(crate) fn percentile(sorted: &[f64], percent: usize) -> Option<f64> {
    sorted.get((sorted.len() * percent).div_ceil(100).max(1) - 1).copied().filter(|value| value.is_finite())
}
