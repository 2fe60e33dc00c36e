//! The files that an experiment writes.

use std::fs;
use std::path::{Path, PathBuf};

use clap::Args;
use starling_experiment::{RunOutcome, html, junit};

use super::result::run_document;
use crate::args::path;
use crate::failure::{Exit, Failure};

/// The entries of the directory of `--out`.
pub(super) const REPORT_FILE: &str = "report.html";
pub(super) const JUNIT_FILE: &str = "junit.xml";
pub(super) const RESULT_FILE: &str = "result.json";
pub(super) const HISTORY_DIRECTORY: &str = "history";
pub(super) const HOSTS_DIRECTORY: &str = "hosts";
/// The reports say this until the run has ended.
pub(super) const UNFINISHED: &str = "the command was killed, or is still running";

/// The reports that the user has asked for.
#[derive(Debug, Args)]
pub(super) struct Reports {
    /// Write a report with a timeline, as one HTML file
    #[arg(long, value_name = "FILE", value_parser = path())]
    report: Option<PathBuf>,
    /// Write the checks as JUnit XML
    #[arg(long, value_name = "FILE", value_parser = path())]
    #[allow(clippy::doc_markdown, reason = "text of --help")]
    junit: Option<PathBuf>,
}

impl Reports {
    /// Removes the reports of an earlier run, so that CI does not show them if this one is refused.
    pub(super) fn remove_old(&self, scenario: &Path) -> Result<(), Failure> {
        let real = |path: &Path| path.canonicalize().unwrap_or_else(|_| path.to_owned());
        let files: Vec<_> = self.report.iter().chain(&self.junit).map(|file| real(file)).collect();
        if files.contains(&real(scenario)) || files.len() == 2 && files[0] == files[1] {
            return Err(Failure::new(Exit::Usage, "each report needs a file of its own", ""));
        }
        files.iter().filter(|file| file.is_file()).try_for_each(fs::remove_file)?;
        Ok(())
    }

    /// Writes reports that say that the run has not ended. An unwritable path thus fails before the experiment.
    pub(super) fn begin(&self, name: &str) -> Result<(), Failure> {
        // A pipe or a terminal would keep both versions.
        let replaceable = |file: &Option<PathBuf>| file.clone().filter(|file| file.is_file() || !file.exists());
        let files = Self { report: replaceable(&self.report), junit: replaceable(&self.junit) };
        files.write(&RunOutcome::of_error(name, UNFINISHED)).map_err(|failure| failure.with_exit(Exit::Usage))
    }

    pub(super) fn write(&self, outcome: &RunOutcome) -> Result<(), Failure> {
        self.report.iter().try_for_each(|file| write_file(file, html(outcome)))?;
        self.junit.iter().try_for_each(|file| write_file(file, junit(outcome)))
    }

    /// Takes the reports from a directory that [`write_evidence`] has filled.
    pub(super) fn copy_from(&self, directory: &Path) -> Result<(), Failure> {
        self.report.iter().try_for_each(|file| write_file(file, fs::read(directory.join(REPORT_FILE))?))?;
        self.junit.iter().try_for_each(|file| write_file(file, fs::read(directory.join(JUNIT_FILE))?))
    }
}

/// Creates the directory of `--out`. One that has files is refused, so that the evidence of two runs is never mixed.
pub(super) fn create_empty(directory: &Path) -> Result<(), Failure> {
    let refuse = |cause: &str, hint| Failure::new(Exit::Usage, format!("{}: {cause}", directory.display()), hint);
    let entries = fs::create_dir_all(directory).and_then(|()| fs::read_dir(directory));

    match entries.map_err(|error| refuse(&error.to_string(), ""))?.next() {
        Some(_) => Err(refuse("the directory is not empty", "remove it, or name another one with --out")),
        None => Ok(()),
    }
}

/// Writes both reports, the histories, and last the JSON result.
pub(super) fn write_evidence(directory: &Path, outcome: &RunOutcome) -> Result<(), Failure> {
    Reports { report: Some(directory.join(REPORT_FILE)), junit: Some(directory.join(JUNIT_FILE)) }.write(outcome)?;

    for history in &outcome.histories {
        fs::create_dir_all(directory.join(HISTORY_DIRECTORY))?;
        write_file(&directory.join(HISTORY_DIRECTORY).join(history.file_name()), history.edn().to_string())?;
    }
    write_file(&directory.join(RESULT_FILE), format!("{:#}\n", run_document(outcome)))
}

pub(super) fn write_file(file: &Path, content: impl AsRef<[u8]>) -> Result<(), Failure> {
    fs::write(file, content).map_err(|error| Failure::failed(format!("{} was not written: {error}", file.display())))
}
