//! Chaos experiments: the engine of `starling chaos`.
//!
//! A [`Scenario`] has steps, probes and expectations. A [`Player`] plays it, and starts and ends its faults through a
//! [`FaultInjector`]. Its [`Probe`]s and a [`RunRecorder`] measure the calls meanwhile. The result is a [`RunOutcome`],
//! from which [`html`] and [`junit`] write reports. [`FaultLimits`] bound the faults on a live mesh. [`VirtualHosts`]
//! run the programs of a [`HostsFile`] on one machine. A [`SearchFile`] generates scenarios with random faults.

mod blast_radius;
mod check;
mod client;
mod crashes;
mod error;
mod hosts_file;
mod injector;
mod layout;
mod limits;
mod note;
mod outcome;
mod placement;
mod player;
mod probe;
mod recorder;
mod register;
mod report;
mod requirement;
mod scenario;
mod search;
mod selection;
mod series;
mod shell;
mod virtual_hosts;
mod workload;
mod workplace;
mod writes;

use std::time::Duration;

pub use blast_radius::BlastRadius;
pub use check::{Check, CheckResult, Verdict};
pub use error::{RunError, RunErrorKind};
pub use hosts_file::HostsFile;
pub use injector::{FaultInjector, HEALING_TIMEOUT, Injection, fault_name};
pub use layout::Layout;
pub use limits::{FaultLimits, MAX_UNFORCED_DURATION, active_time};
pub use note::{Note, NoteKind, NoteSource};
pub use outcome::{FaultRun, RunOutcome, StepRun};
pub use player::{LiveFigures, Player, RunObserver};
pub use recorder::RunRecorder;
pub use register::{Anomaly, AnomalyKind, AnomalyOperation, KeyHistory, Outcome as OperationOutcome};
pub use report::{MESH_ONLY, html, html_with_replay, junit};
pub use scenario::{PlannedFault, Probe, Scenario, Step, When, namespace_of_fault};
pub use search::{Purpose, Replay, Replayer, ReportedCheck, RoundResult, Schedule, SearchFile, Shrunk, shrink};
use serde::de::{DeserializeOwned, Error as _};
use serde::{Deserialize, Deserializer};
use serde_json::Value;
pub use series::{CallSeries, Figures, Subject};
use starling_documents::{read_spec, shown, unquote};
use starling_proto::{Finding, duration, nearest};
pub use virtual_hosts::{HostsKeeper, HostsOptions, InternalCommand, RestoreGuard, VirtualHost, VirtualHosts};
pub use writes::{WriteRecord, WritesReport};

/// Deserializes a whole file. Unknown keys are errors.
pub(crate) fn read_file<T: DeserializeOwned>(file: &Value) -> Result<T, Vec<Finding>> {
    let in_file = |problem: Finding| {
        let key = problem.place.trim_start_matches("spec").trim_start_matches('.').to_owned();
        problem.at(key)
    };

    let mut file = file.clone();
    unquote::<T>(&mut file);
    read_spec(&file).map_err(|problems| problems.into_iter().map(in_file).collect())
}

/// An error for a name that is not among `known`, with a suggestion; `None` if the name is known.
pub(crate) fn unknown<'k>(
    key: String,
    what: &str,
    name: &str,
    known: impl Iterator<Item = &'k str>,
) -> Option<Finding> {
    let known: Vec<_> = known.collect();
    if known.contains(&name) {
        return None;
    }

    let hint = match nearest(name, known.iter().copied()) {
        Some(meant) => format!("did you mean {meant}?"),
        None if known.is_empty() => String::new(),
        None => format!("known: {}", known[..known.len().min(20)].join(", ")),
    };
    Some(Finding::error_at(key, format!("there is no {what} {}", shown(name)), hint))
}

/// A duration such as `1m30s`.
pub(crate) fn read_duration<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Option<Duration>, D::Error> {
    let value = Value::deserialize(deserializer)?;
    // The range of Gateway API keeps sums of durations from overflowing.
    let duration = value.as_str().and_then(duration::to_gateway_api).as_deref().and_then(duration::parse);
    duration.map(Some).ok_or_else(|| D::Error::custom("write a number and a unit, such as 500ms, 30s or 2m"))
}

/// A share such as `99.5%`, as 0 to 1. The sign is required: 0.99 could mean 99 %.
pub(crate) fn percentage<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Option<f64>, D::Error> {
    let value = Value::deserialize(deserializer)?;
    let percent = value.as_str().and_then(|text| text.strip_suffix('%')?.trim_end().parse::<f64>().ok());
    let share = percent.filter(|percent| (0.0..=100.0).contains(percent)).map(|percent| percent / 100.0);
    share.map(Some).ok_or_else(|| D::Error::custom("write a percentage from 0% to 100%, such as 99.5%"))
}
