//! The checks of a run, and their results.

use serde::ser::SerializeStruct;
use serde::{Deserialize, Serialize, Serializer};

/// A test case of the reports.
#[derive(Debug, Clone)]
pub struct Check {
    /// The step and the requirement, such as `split: probe page: success at least 99%`.
    pub name: String,
    /// Decides the position in reports.
    pub result: CheckResult,
    /// The measured value, or the cause.
    pub detail: String,
    /// Time at which the check began to fail, in Unix milliseconds.
    pub at: u64,
    /// The check only asks whether the fault with this name has hit any traffic.
    pub fault: Option<String>,
}

/// The result of a [`Check`], worst first.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum CheckResult {
    /// The experiment could not be carried out.
    Error,
    /// The services did not meet the requirement.
    Failed,
    /// The run has no evidence either way. JSON shows it as a failure, with the field `inconclusive`.
    #[serde(rename(serialize = "failed"))]
    Inconclusive,
    /// The services met the requirement.
    Passed,
    /// The run ended before the check.
    Skipped,
}

/// The result of a run is that of its worst check.
pub type Verdict = CheckResult;

impl CheckResult {
    /// As in tables.
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Error => "error",
            Self::Failed => "failed",
            Self::Inconclusive => "inconclusive",
            Self::Passed => "passed",
            Self::Skipped => "skipped",
        }
    }
}

impl Check {
    /// A check without a name.
    pub fn new(result: CheckResult, at: u64, detail: impl Into<String>) -> Self {
        Self { name: String::new(), result, detail: detail.into(), at, fault: None }
    }

    pub(crate) fn passed(detail: impl Into<String>) -> Self {
        Self::new(CheckResult::Passed, 0, detail)
    }

    /// A check that failed at the time `at`, or a passed check if `at` is `None`.
    pub(crate) fn failed_at(at: Option<u64>, detail: String) -> Self {
        Self::new(if at.is_some() { CheckResult::Failed } else { CheckResult::Passed }, at.unwrap_or(0), detail)
    }

    pub(crate) fn skipped() -> Self {
        Self::new(CheckResult::Skipped, 0, "the run ended before")
    }

    /// Sets the name.
    #[must_use]
    pub fn named(self, name: String) -> Self {
        Self { name, ..self }
    }
}

impl Serialize for Check {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let mut check = serializer.serialize_struct("Check", 4)?;
        check.serialize_field("name", &self.name)?;
        check.serialize_field("result", &self.result)?;
        check.serialize_field("inconclusive", &(self.result == CheckResult::Inconclusive))?;
        check.serialize_field("detail", &self.detail)?;
        if let Some(fault) = &self.fault {
            check.serialize_field("fault", fault)?;
        }
        check.end()
    }
}
