//! Resumes and starts the programs that a run has halted, also if that run is killed.

use std::io::{self, Read, Write};
use std::os::unix::process::CommandExt;
use std::process::{Child, Command, Stdio};

use super::VirtualHosts;
use super::internal::InternalCommand;

/// A process that restores the hosts if its standard input ends without a byte.
pub struct RestoreGuard(Child);

impl RestoreGuard {
    /// For the hosts that [`VirtualHosts::find`] finds.
    pub fn start() -> io::Result<Self> {
        let mut command = Command::new("env");
        InternalCommand::Restore.append_to(&mut command)?;
        command.process_group(0).stdin(Stdio::piped()).stdout(Stdio::null()).stderr(Stdio::null());
        command.spawn().map(Self)
    }

    /// The body of that process.
    pub(super) async fn serve() -> anyhow::Result<()> {
        if io::stdin().read(&mut [0])? > 0 {
            return Ok(());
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
