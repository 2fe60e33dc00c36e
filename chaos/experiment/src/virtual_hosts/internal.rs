//! The hidden commands with which `starling` runs parts of the virtual hosts in their namespaces.

mod run;

use std::process::Command;
use std::time::Duration;
use std::{env, fs, io};

use nix::unistd::Pid;
use starling_proto::labels;

/// Interval of checking a condition of processes or files.
pub(super) const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// Variable with the name of the host on which a command runs.
pub(super) const HOST_VARIABLE: &str = "CHAOS_HOST";

labels! {
    /// The argument of `starling chaos internal`.
    pub enum InternalCommand {
        /// Sets the hostname.
        Hostname = "hostname",
        /// Restores the programs after a run that was killed.
        Restore = "restore",
        /// Runs a program as its parent.
        Supervise = "supervise",
        /// Applies the faults of links to the network.
        Switch = "switch",
    }
}

impl InternalCommand {
    /// Adds its command line to a wrapper such as `env`.
    pub(super) fn append_to(self, wrapper: &mut Command) -> io::Result<()> {
        wrapper.arg(env::current_exe()?).args(["chaos", "internal", self.as_str()]);
        Ok(())
    }

    /// Whether the process with this id runs the command.
    pub(super) fn runs_as(self, id: Pid) -> bool {
        let line = fs::read(format!("/proc/{id}/cmdline")).unwrap_or_default();
        line.ends_with(format!("\0internal\0{}\0", self.as_str()).as_bytes())
    }
}
