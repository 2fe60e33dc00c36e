//! Cleans up after a run that was killed: ends its commands, and resumes and starts the programs that it has halted.

use std::fs;
use std::io::{self, Read, Write};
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

/// A child process that restores the hosts if the run is killed. A normal drop writes one byte to its standard input, so
/// end of input without that byte means a killed run.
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

    /// The main function of the guard process.
    pub(super) async fn serve() -> anyhow::Result<()> {
        let marker = format!("{RUN_VARIABLE}={}", std::env::var(GUARDED_VARIABLE)?);
        if io::stdin().read(&mut [0])? > 0 {
            return Ok(());
        }

        for id in process_ids() {
            let variables = fs::read(format!("/proc/{id}/environ")).unwrap_or_default();
            if variables.split(|byte| *byte == 0).any(|variable| variable == marker.as_bytes()) {
                // The process may have exited meanwhile.
                let _ = kill(Pid::from_raw(id.cast_signed()), Signal::SIGKILL);
            }
        }

        match VirtualHosts::find()? {
            Some(hosts) => hosts.restore(false).await,
            None => Ok(()),
        }
    }
}

impl Drop for RestoreGuard {
    fn drop(&mut self) {
        // The end of the hosts may have killed it.
        let _ = self.0.stdin.take().map(|mut stdin| stdin.write_all(b"."));
        let _ = self.0.wait();
    }
}
