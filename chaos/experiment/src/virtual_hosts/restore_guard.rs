//! Cleans up after a run that was killed: ends its commands and its faults, and resumes and starts the programs that it has halted.

use std::collections::BTreeSet;
use std::fs;
use std::io::{self, Write};
use std::os::unix::process::CommandExt;
use std::process::{Child, Command, Stdio};

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use starling_launcher::process_ids;

use super::VirtualHosts;
use super::internal::InternalCommand;

/// Variable with the process id of a run, in the commands of its steps and probes.
pub(crate) const RUN_VARIABLE: &str = "CHAOS_RUN";
/// Variable with the process id of the run, for the guard. The guard's parent may be another process already, if the run is killed early.
const GUARDED_VARIABLE: &str = "CHAOS_GUARDED_RUN";

/// A child process that restores the hosts if the run is killed. Its standard input gets a line with the name of each
/// fault. A normal drop adds a dot, so end of input without it means a killed run.
pub struct RestoreGuard(Child);

impl RestoreGuard {
    /// For the hosts that [`VirtualHosts::find`] finds.
    pub fn start() -> io::Result<Self> {
        let mut command = Command::new("env");
        InternalCommand::Restore.append_to(&mut command)?;
        command.env(GUARDED_VARIABLE, std::process::id().to_string());
        command.process_group(0).stdin(Stdio::piped()).stdout(Stdio::null()).stderr(Stdio::null());
        command.spawn().map(Self)
    }

    /// Adds a fault that the guard ends if the run is killed.
    pub fn watch_fault(&self, name: &str) {
        // The end of the hosts may have killed the guard.
        let _ = self.0.stdin.as_ref().map(|mut stdin| writeln!(stdin, "{name}"));
    }

    /// The main function of the guard process.
    pub(super) async fn serve() -> anyhow::Result<()> {
        let marker = format!("{RUN_VARIABLE}={}", std::env::var(GUARDED_VARIABLE)?);
        let faults = io::read_to_string(io::stdin())?;
        if faults.ends_with('.') {
            return Ok(());
        }

        for id in process_ids() {
            let variables = fs::read(format!("/proc/{id}/environ")).unwrap_or_default();
            if variables.split(|byte| *byte == 0).any(|variable| variable == marker.as_bytes()) {
                // The process may have exited meanwhile.
                let _ = kill(Pid::from_raw(id.cast_signed()), Signal::SIGKILL);
            }
        }

        let Some(hosts) = VirtualHosts::find()? else { return Ok(()) };
        let restored = hosts.restore(false).await;

        // The command fails for a fault that is no longer there.
        for name in faults.lines().collect::<BTreeSet<_>>() {
            Command::new(std::env::current_exe()?).args(["chaos", "stop", name]).status()?;
        }
        restored
    }
}

impl Drop for RestoreGuard {
    fn drop(&mut self) {
        // The end of the hosts may have killed it.
        let _ = self.0.stdin.take().map(|mut stdin| stdin.write_all(b"."));
        let _ = self.0.wait();
    }
}
