//! The check for linearizability: clients read, write and compare-and-set a few keys, and their results must fit one
//! order of all operations that agrees with real time.

mod anomaly;
mod check;
mod edn;
mod log;
#[cfg(test)]
mod tests;

use std::fmt;
use std::time::Duration;

pub use self::anomaly::{Anomaly, AnomalyKind, AnomalyOperation};
pub(crate) use self::log::{KEYS, RegisterLog, RegisterVerdict};

/// The operations on one key, in the order of their start.
#[derive(Debug, Clone)]
pub struct KeyHistory {
    /// Name of the probe.
    probe: String,
    /// The key in the store.
    key: String,
    operations: Vec<Operation>,
}

/// A request of a client, and its outcome. Times are measured with a monotonic clock, from the creation of the log.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Operation {
    /// Index of the client, which has one request in flight.
    client: usize,
    action: Action,
    outcome: Outcome,
    /// Read before the request is sent.
    start: Duration,
    /// Read after the response is received, or when the client is given up.
    end: Duration,
}

/// Each value is written only once.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Action {
    /// Has the value that it returned; `None` for a missing key, or if the read was not successful.
    Read(Option<u64>),
    Write(u64),
    Cas {
        old: u64,
        new: u64,
    },
}

/// The outcome of an operation.
#[derive(Debug, Clone, Copy, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Outcome {
    /// It took effect between its start and its end.
    Ok,
    /// It had no effect, and never will.
    Fail,
    /// It may take effect at any time after its start.
    Unknown,
}

impl Action {
    fn written(self) -> Option<u64> {
        match self {
            Self::Read(_) => None,
            Self::Write(value) | Self::Cas { new: value, .. } => Some(value),
        }
    }

    /// The value that the key had if the operation took effect.
    fn seen(self) -> Option<u64> {
        match self {
            Self::Read(value) => value,
            Self::Write(_) => None,
            Self::Cas { old, .. } => Some(old),
        }
    }

    fn is_read(self) -> bool {
        matches!(self, Self::Read(_))
    }
}

impl fmt::Display for Action {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Read(_) => f.write_str("read"),
            Self::Write(value) => write!(f, "write {value}"),
            Self::Cas { old, new } => write!(f, "cas {old} to {new}"),
        }
    }
}

impl KeyHistory {
    /// The name of the file for [`Self::edn`].
    pub fn file_name(&self) -> String {
        format!("{}-{}.edn", crate::shell::file_name(&self.probe), self.key)
    }
}

impl Operation {
    /// The time by which a kept operation has taken effect.
    fn latest_effect(&self) -> Duration {
        if self.outcome == Outcome::Ok { self.end } else { Duration::MAX }
    }
}
