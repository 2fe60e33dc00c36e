//! The environment of a scenario's commands: its directory, the virtual hosts, and the variables of `select` steps.

use std::path::PathBuf;
use std::process::Command;

use parking_lot::Mutex;

use crate::selection::{HostFilter, Selections};
use crate::virtual_hosts::{RUN_VARIABLE, VirtualHost, VirtualHosts};

pub(crate) struct Workplace {
    pub(crate) directory: PathBuf,
    /// `None` on a live mesh.
    pub(crate) hosts: Option<VirtualHosts>,
    /// The hosts that `select` steps have chosen so far. Commands get one environment variable for each of these steps.
    pub(crate) selections: Mutex<Selections>,
}

impl Workplace {
    /// Builds the command that runs `script` on a virtual host. With `None`, it runs on the host of this process.
    pub(crate) fn shell(&self, host: Option<&VirtualHost>, script: &str) -> Command {
        let mut command = VirtualHosts::shell(self.hosts.as_ref().zip(host), &self.directory, script);
        command.envs(self.selections.lock().variables());
        // If the run is killed, `RestoreGuard` finds its remaining commands by this variable.
        command.env(RUN_VARIABLE, std::process::id().to_string());
        command
    }

    /// The virtual hosts that `filter` includes, with `$STEP` replaced by the hosts that this step has selected.
    ///
    /// Without a filter, or on a live mesh, the result is a single `None`, which stands for the host of this process.
    pub(crate) fn targets(&self, filter: HostFilter<'_>) -> Vec<Option<&VirtualHost>> {
        VirtualHosts::targets(self.hosts.as_ref(), filter, &self.selections.lock())
    }
}
