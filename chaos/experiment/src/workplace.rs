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
    pub(crate) selections: Mutex<Selections>,
}

impl Workplace {
    /// A shell command on a virtual host, or else here.
    pub(crate) fn shell(&self, host: Option<&VirtualHost>, script: &str) -> Command {
        let mut command = VirtualHosts::shell(self.hosts.as_ref().zip(host), &self.directory, script);
        command.envs(self.selections.lock().variables());
        command.env(RUN_VARIABLE, std::process::id().to_string());
        command
    }

    /// See [`VirtualHosts::targets`].
    pub(crate) fn targets(&self, filter: HostFilter<'_>) -> Vec<Option<&VirtualHost>> {
        VirtualHosts::targets(self.hosts.as_ref(), filter, &self.selections.lock())
    }
}
