//! A violation of linearizability, as people and scripts read it.

use std::fmt;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use super::check::Counterexample;
use super::{Action, KeyHistory, Outcome};

/// A few operations on one key that no order explains.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Anomaly {
    /// Name of the probe.
    pub probe: String,
    /// The key in the store.
    pub key: String,
    /// The rule that the operations break.
    pub kind: AnomalyKind,
    /// The finding in one sentence.
    pub summary: String,
    /// In the order of their start.
    pub operations: Vec<AnomalyOperation>,
}

/// The rule that an [`Anomaly`] breaks.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum AnomalyKind {
    /// An operation saw a value that no client wrote to its key.
    UnwrittenValue,
    /// An operation saw the value of a write that its client had reported as failed.
    FailedWriteTookEffect,
    /// Two compare-and-sets replaced the same value.
    LostUpdate,
    /// A read returned a value that had been replaced before the read began.
    StaleRead,
    /// Real time contradicts the order that the values imply.
    ConflictingOrder,
}

/// An operation of an [`Anomaly`].
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct AnomalyOperation {
    /// The host and the number of the client, such as `a-1/2`.
    pub client: String,
    /// Such as `write 481000264`.
    pub request: String,
    /// As the client reported it.
    pub outcome: Outcome,
    /// The value of a read, or else the outcome.
    pub result: String,
    /// In seconds since the start of the run.
    pub start: f64,
    /// In seconds since the start of the run; `None` for an unknown outcome.
    pub end: Option<f64>,
    /// The result of this operation shows the anomaly.
    pub is_culprit: bool,
}

impl fmt::Display for AnomalyKind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::UnwrittenValue => "unwritten value",
            Self::FailedWriteTookEffect => "failed write took effect",
            Self::LostUpdate => "lost update",
            Self::StaleRead => "stale read",
            Self::ConflictingOrder => "conflicting order",
        })
    }
}

impl Anomaly {
    /// `clients`: the name of each client. `offset`: the time from the start of the run to the origin of the history, in
    /// seconds.
    pub(super) fn new(history: &KeyHistory, found: &Counterexample, clients: &[String], offset: f64) -> Self {
        let seconds = |time: Duration| ((offset + time.as_secs_f64()) * 1e6).round() / 1e6;
        let describe = |&index: &usize| {
            let operation = &history.operations[index];
            let mut result = match (operation.action, operation.outcome) {
                (Action::Read(Some(value)), _) => value.to_string(),
                (Action::Read(None), _) => "missing".to_owned(),
                (_, Outcome::Ok) => "ok".to_owned(),
                (_, Outcome::Fail) => "fail".to_owned(),
                (_, Outcome::Unknown) => "unknown".to_owned(),
            };
            if index == found.culprit
                && let Some(age) = found.age
            {
                let subject = if operation.action.is_read() { "" } else { "but the old value was " };
                result = format!("{result}, {subject}replaced at least {} earlier", lower_bound(age));
            }

            AnomalyOperation {
                client: clients[operation.client].clone(),
                request: operation.action.to_string(),
                outcome: operation.outcome,
                result,
                start: seconds(operation.start),
                end: (operation.outcome != Outcome::Unknown).then(|| seconds(operation.end)),
                is_culprit: index == found.culprit,
            }
        };

        let culprit = &history.operations[found.culprit];
        Self {
            probe: history.probe.clone(),
            key: history.key.clone(),
            kind: found.kind,
            summary: summary(found, &clients[culprit.client], culprit.action),
            operations: found.operations.iter().map(describe).collect(),
        }
    }

    /// Such as `stale read of key r5c1-2`.
    pub fn title(&self) -> String {
        let preposition = if self.kind == AnomalyKind::StaleRead { "of" } else { "on" };
        format!("{} {preposition} key {}", self.kind, self.key)
    }

    /// The causes to rule out before the store is blamed.
    pub fn caveat(&self) -> String {
        let client = match self.kind {
            AnomalyKind::FailedWriteTookEffect => {
                "Suspect the client first: it may answer `fail` only if the request cannot have taken effect. "
            }
            AnomalyKind::UnwrittenValue => "Check that the client prints the value of the requested key. ",
            AnomalyKind::LostUpdate => "Check that the client answers `fail` to a `cas` that the store refuses. ",
            AnomalyKind::StaleRead | AnomalyKind::ConflictingOrder => "",
        };
        format!("{client}A driver that retries automatically can apply a write twice, which also causes anomalies.")
    }

    /// The start of the operation that shows the anomaly, in seconds since the start of the run.
    pub fn seconds(&self) -> f64 {
        self.operations.iter().find(|operation| operation.is_culprit).map_or(0.0, |operation| operation.start)
    }
}

/// The title, a line for each operation, and the caveat.
impl fmt::Display for Anomaly {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let width = |text: fn(&AnomalyOperation) -> &String| {
            self.operations.iter().map(|operation| text(operation).len()).max()
        };
        let client_width = width(|operation| &operation.client).unwrap_or(0);
        let request_width = width(|operation| &operation.request).unwrap_or(0);

        writeln!(f, "{}", self.title())?;
        for AnomalyOperation { client, request, result, start, end, .. } in &self.operations {
            let end = end.map_or_else(|| "?".to_owned(), |end| format!("{end:.3}s"));
            writeln!(f, "{start:>8.3}s to {end:>8}  {client:client_width$}  {request:request_width$}  {result}")?;
        }
        writeln!(f, "{}", self.caveat())
    }
}

fn summary(found: &Counterexample, client: &str, action: Action) -> String {
    let seen = action.seen().map_or_else(|| "a missing key".to_owned(), |value| format!("the value {value}"));
    match found.kind {
        AnomalyKind::UnwrittenValue => format!("client {client} saw {seen}, which nobody wrote to this key"),
        AnomalyKind::FailedWriteTookEffect => format!("client {client} saw {seen}, whose write was reported as failed"),
        AnomalyKind::LostUpdate => format!("two compare-and-sets both replaced {seen}"),
        AnomalyKind::StaleRead | AnomalyKind::ConflictingOrder => match found.age.map(lower_bound) {
            Some(age) => {
                let verb = if action.is_read() { "read" } else { "replaced" };
                format!("client {client} {verb} {seen}, although a newer value was there at least {age} earlier")
            }
            None => format!(
                "no order of {} operations agrees with both their results and their times",
                found.operations.len()
            ),
        },
    }
}

/// Rounds a time down, so that "at least" stays true.
fn lower_bound(time: Duration) -> String {
    match time.as_millis() {
        0 => format!("{}µs", time.as_micros()),
        millis @ 1..1_000 => format!("{millis}ms"),
        millis => format!("{}.{}s", millis / 1_000, millis % 1_000 / 100),
    }
}
