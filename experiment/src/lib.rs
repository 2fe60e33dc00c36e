//! Chaos experiments: all parts of `starling chaos` except the signing of faults.
//!
//! A [`Scenario`] has steps, probes and expectations. While the command plays it, [`Prober`]s and a [`RunRecorder`] collect what
//! callers feel. The result is an [`RunOutcome`], from which [`html`] and [`junit`] write reports. [`BlastRadius`] limits the faults
//! on a live mesh. [`VirtualHosts`] run the programs of a [`HostsFile`] on one machine.

mod blast_radius;
mod hosts_file;
mod outcome;
mod probe;
mod recorder;
mod report;
mod scenario;
mod series;
mod shell;
mod values;
mod virtual_hosts;

pub use blast_radius::BlastRadius;
pub use hosts_file::HostsFile;
pub use outcome::{Check, CheckResult, FaultRun, RunOutcome, StepRun, Verdict};
pub use probe::Prober;
pub use recorder::RunRecorder;
pub use report::{html, junit};
pub use scenario::{FaultStep, Probe, Processes, Scenario, Step, StepAction, When, namespace_of_fault};
pub use series::{CallSeries, Figures, Subject};
pub use shell::run_to_end;
pub use virtual_hosts::{HostsKeeper, ProcessChange, VirtualHost, VirtualHosts};

/// The wall clock, in Unix milliseconds. All times of an experiment have this unit.
pub fn now_ms() -> u64 {
    whole_millis(std::time::UNIX_EPOCH.elapsed().unwrap_or_default())
}

/// A duration in whole milliseconds.
pub fn whole_millis(duration: std::time::Duration) -> u64 {
    u64::try_from(duration.as_millis()).unwrap_or(u64::MAX)
}
