//! The text that a run keeps as evidence: the output of its commands, and the final output of programs.

use std::fmt;

use serde::Serialize;
use starling_config::without_secrets;

/// A text at one time of a run.
#[derive(Debug, Clone, Serialize)]
pub struct Note {
    /// In Unix milliseconds.
    #[serde(skip)]
    pub at: u64,
    /// The origin of the text.
    #[serde(flatten)]
    pub source: NoteSource,
    /// May have several lines, and control characters.
    pub text: String,
    /// The command has failed, or the program has crashed.
    pub failed: bool,
}

/// The step, probe or program of a [`Note`].
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize)]
pub struct NoteSource {
    /// The kind of `name`.
    pub kind: NoteKind,
    /// Name in the scenario, or in the file of the hosts.
    pub name: String,
    /// The virtual host, if the scenario names one.
    pub host: Option<String>,
}

/// The kind of a [`NoteSource`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum NoteKind {
    /// A `run` or `select` step.
    Step,
    /// A probe at the start or the end, or one that a step has waited for.
    Probe,
    /// A probe with `show`, whose output has changed.
    Shown,
    /// A program that has ended without a step.
    Program,
}

impl NoteSource {
    pub(crate) fn new(kind: NoteKind, name: &str, host: Option<&str>) -> Self {
        Self { kind, name: name.to_owned(), host: host.map(str::to_owned) }
    }

    /// Removes secrets from the text, because reports include it.
    pub(crate) fn note(self, at: u64, text: &str, failed: bool) -> Note {
        Note { at, source: self, text: without_secrets(text), failed }
    }
}

impl fmt::Display for NoteSource {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let kind = match self.kind {
            NoteKind::Step => "step",
            NoteKind::Probe | NoteKind::Shown => "probe",
            NoteKind::Program => "program",
        };
        write!(f, "{kind} {}", self.name)?;
        self.host.as_ref().map_or(Ok(()), |host| write!(f, " on {host}"))
    }
}
