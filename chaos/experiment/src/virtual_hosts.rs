//! Hosts in network namespaces, each with an agent and a user's programs.
//!
//! No server manages them. Their directory has all that a command needs to enter a host, and files with the process ids of
//! each program. They exist while their [`HostsKeeper`] keeps a pipe open, and it holds a lock on the directory for as long.

mod directory;
mod evidence;
mod host;
mod internal;
mod keeper;
mod private;
mod process_tree;
mod processes;
mod program;
mod restore_guard;
mod supervisor;
mod switch;

use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;
use std::{env, fs, io};

use anyhow::{Context, anyhow};
use futures_util::future::join_all;
use serde::{Deserialize, Serialize};
use starling_history::FaultsReport;
use starling_proto::clock;

use self::directory::{DIRECTORY_VARIABLE, STATE_FILE};
pub use self::host::VirtualHost;
use self::internal::HOST_VARIABLE;
pub use self::internal::InternalCommand;
pub use self::keeper::{HostsKeeper, HostsOptions};
pub(crate) use self::processes::ProcessChange;
pub(crate) use self::program::Program;
pub(crate) use self::restore_guard::RUN_VARIABLE;
pub use self::restore_guard::RestoreGuard;
pub(crate) use self::supervisor::Exit;
use crate::Layout;
use crate::hosts_file::ServiceSpec;
use crate::selection::{HostFilter, Selections};

/// The running hosts of one directory.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct VirtualHosts {
    directory: PathBuf,
    /// Working directory of the programs: that of their file.
    base: PathBuf,
    hosts: Vec<VirtualHost>,
    services: Vec<ServiceSpec>,
    start_timeout: Duration,
    /// Time at which the hosts end by themselves, in Unix milliseconds.
    until: u64,
}

impl VirtualHosts {
    /// The hosts that this process runs on, or else those of the working directory.
    pub fn find() -> anyhow::Result<Option<Self>> {
        let Some(directory) = directory::running()? else { return Ok(None) };

        let state = fs::read(directory.join(STATE_FILE)).context("the virtual hosts are still starting")?;
        let found: Self = serde_json::from_slice(&state).context("another version has started the virtual hosts")?;

        if let Some(lost) = found.hosts.iter().find(|host| !host.namespaces.exists()) {
            return Err(anyhow!("the virtual host {} is gone: run `starling chaos down`", lost.name));
        }
        Ok(Some(found))
    }

    /// Ends the hosts of the working directory, and removes what an earlier run has left. False if there was nothing.
    pub async fn down() -> anyhow::Result<bool> {
        directory::down().await
    }

    /// Time until the hosts end by themselves.
    pub fn remaining(&self) -> Duration {
        Duration::from_millis(self.until.saturating_sub(clock::now_millis()))
    }

    /// Time since all programs of the hosts have started.
    pub(crate) fn age(&self) -> Duration {
        let started = fs::metadata(self.directory.join(STATE_FILE)).and_then(|state| state.modified());
        started.ok().and_then(|time| time.elapsed().ok()).unwrap_or(Duration::MAX)
    }

    /// All hosts, by zone and number.
    pub fn all(&self) -> &[VirtualHost] {
        &self.hosts
    }

    /// The host with this name.
    pub fn host(&self, name: &str) -> Option<&VirtualHost> {
        self.hosts.iter().find(|host| host.name == name)
    }

    /// The host on which this process runs.
    pub fn current(&self) -> Option<&VirtualHost> {
        self.hosts.iter().find(|host| host.namespaces.contains(std::process::id()))
    }

    /// The hosts that a filter includes.
    pub(crate) fn select(&self, filter: HostFilter<'_>, selections: &Selections) -> Vec<&VirtualHost> {
        self.hosts.iter().filter(|host| filter.includes((&host.name, &host.zone), selections)).collect()
    }

    /// The hosts on which a command runs. Without a filter or virtual hosts, that is a single `None`: the host of this
    /// process.
    pub(crate) fn targets<'h>(
        hosts: Option<&'h Self>,
        filter: HostFilter<'_>,
        selections: &Selections,
    ) -> Vec<Option<&'h VirtualHost>> {
        match hosts {
            Some(hosts) if filter.is_given() => hosts.select(filter, selections).into_iter().map(Some).collect(),
            _ => vec![None],
        }
    }

    /// The hosts whose agent runs and is not paused.
    pub fn responding(&self) -> impl Iterator<Item = &VirtualHost> {
        self.hosts.iter().filter(|host| agent_responds(host))
    }

    /// The names of the hosts whose agent is stopped or paused.
    pub fn stopped(&self) -> impl Iterator<Item = String> {
        self.hosts.iter().filter(|host| !agent_responds(host)).map(|host| host.name.clone())
    }

    /// Whether a step has stopped, killed or paused a service of a host.
    pub(crate) fn has_halted_service(&self, host: &VirtualHost) -> bool {
        let mut services = self.programs_of(host).filter(|program| program.service.is_some());
        services.any(|program| !program.responds() && program.current_exit().is_none())
    }

    /// The names of the services of a host.
    pub fn services_of(&self, host: &VirtualHost) -> Vec<String> {
        let services = self.programs_of(host).filter(|program| program.service.is_some());
        services.map(|program| program.name().to_owned()).collect()
    }

    /// Admin socket of an agent that responds: `preferred`, or else the first.
    pub fn socket(&self, preferred: &Path) -> PathBuf {
        let preferred = self.hosts.iter().filter(|host| host.socket() == preferred);
        preferred.chain(&self.hosts).find(|host| agent_responds(host)).unwrap_or(&self.hosts[0]).socket()
    }

    /// Hands signed documents to the switch and to each agent directly, so that no partition holds them back.
    pub async fn deliver(&self, documents: &str) -> anyhow::Result<()> {
        switch::exchange(&self.directory, documents).await?;

        let clients: Vec<_> = self.responding().map(VirtualHost::client).collect();
        // An agent that fails gets them from the mesh.
        join_all(clients.iter().map(|client| client.add_documents(documents.to_owned()))).await;
        Ok(())
    }

    /// The faults of the switch and of each agent that responds, also behind a partition.
    pub async fn faults(&self) -> anyhow::Result<FaultsReport> {
        let mut report =
            FaultsReport { faults: switch::exchange(&self.directory, "").await?, ..FaultsReport::default() };

        let query = async |host: &VirtualHost| host.client().member_faults(&host.name).await;
        for own in join_all(self.responding().map(query)).await.into_iter().flatten() {
            report.add(own);
        }
        Ok(report)
    }

    /// Directory of the certificate authority.
    pub fn ca(&self) -> PathBuf {
        self.directory.join("ca")
    }

    /// A command line on a host, to which the caller adds a program and its arguments.
    pub fn command(&self, host: &VirtualHost, working_directory: &Path) -> Command {
        let mut command = host.namespaces.command("env");
        command.arg("-C").arg(working_directory);

        // Agents read `STARLING_*` as configuration, and no proxy of the machine can be reached.
        for (name, _) in env::vars_os().filter(|(name, _)| {
            let name = name.to_string_lossy();
            name.starts_with("STARLING_") || ["http_proxy", "https_proxy", "all_proxy"].contains(&&*name.to_lowercase())
        }) {
            command.env_remove(name);
        }

        let mut path = self.directory.join("bin:").into_os_string();
        path.push(starling_launcher::system_path());
        command.env("PATH", path).env("STARLING_ADMIN", host.socket()).env(DIRECTORY_VARIABLE, &self.directory);
        command.env(HOST_VARIABLE, &host.name).env("HOSTNAME", &host.name).env("CHAOS_ZONE", &host.zone);
        command.env("CHAOS_ADDRESS", host.address.to_string());
        command.env("CHAOS_HOST_DIR", &host.directory).env("CHAOS_CA", self.ca());
        command
    }

    /// Builds the command that runs `script` on a virtual host. With `None`, it runs on the host of this process.
    pub fn shell(host: Option<(&Self, &VirtualHost)>, working_directory: &Path, script: &str) -> Command {
        let mut command =
            host.map_or_else(|| Command::new("env"), |(hosts, host)| hosts.command(host, working_directory));
        command.current_dir(working_directory).args(["sh", "-ec", script]);
        command
    }

    /// Copies the log of each program to `HOST/PROGRAM.log` in a directory.
    pub fn copy_logs(&self, to: &Path) -> io::Result<()> {
        for program in self.programs().filter(|program| program.log().exists()) {
            let directory = to.join(&program.host.name);
            fs::create_dir_all(&directory)?;
            fs::copy(program.log(), directory.join(format!("{}.log", program.name())))?;
        }
        Ok(())
    }

    /// The hosts and their programs.
    pub fn layout(&self) -> Layout {
        Layout::new(self.hosts.iter().map(|host| (host.name.clone(), host.zone.clone())), &self.services)
    }

    /// A path that this process and the commands on the hosts can both use, and that is removed with the hosts.
    pub fn shared_path(&self, name: &str) -> PathBuf {
        self.directory.join(name)
    }

    /// The programs of all hosts.
    pub(crate) fn programs(&self) -> impl Iterator<Item = Program<'_>> {
        self.hosts.iter().flat_map(|host| self.programs_of(host))
    }

    /// The agent of a host, and then its services in the order of the file.
    pub(crate) fn programs_of<'h>(&'h self, host: &'h VirtualHost) -> impl Iterator<Item = Program<'h>> {
        let services = self.services.iter().filter(|service| service.runs_on(&host.name, &host.zone));
        [None].into_iter().chain(services.map(Some)).map(|service| Program::new(host, service))
    }
}

fn agent_responds(host: &VirtualHost) -> bool {
    Program::new(host, None).responds()
}
