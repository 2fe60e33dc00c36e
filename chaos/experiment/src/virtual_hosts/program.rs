//! A program on a virtual host, the agent or a service: starts, pauses and ends all its processes.
//!
//! Each program runs below a supervisor process, which records its exits. The program counts as running while the
//! supervisor runs.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::os::unix::process::CommandExt;
use std::path::PathBuf;
use std::process::{Command, Stdio};
use std::time::Duration;

use anyhow::{bail, ensure};
use nix::sys::signal::{Signal, killpg};
use nix::unistd::Pid;
use starling_proto::duration;
use tokio::time::Instant;

use super::host::VirtualHost;
use super::internal::{InternalCommand, POLL_INTERVAL};
use super::process_tree::{self, Process};
use super::supervisor::{Exit, ExitStatus, ProgramFiles, Supervised};
use crate::hosts_file::{AGENT, ServiceSpec, text_of};

/// Time that a program has to exit after SIGTERM.
const STOP_TIMEOUT: Duration = Duration::from_secs(30);

pub(crate) struct Program<'h> {
    pub(crate) host: &'h VirtualHost,
    /// `None`: the agent.
    pub(crate) service: Option<&'h ServiceSpec>,
    files: ProgramFiles,
}

impl<'h> Program<'h> {
    pub(super) fn new(host: &'h VirtualHost, service: Option<&'h ServiceSpec>) -> Self {
        let name = service.map_or_else(|| AGENT.to_owned(), ServiceSpec::program_name);
        Self { host, service, files: ProgramFiles { directory: host.directory.clone(), name } }
    }

    pub(crate) fn name(&self) -> &str {
        &self.files.name
    }

    pub(super) fn log(&self) -> PathBuf {
        self.files.log()
    }

    pub(super) fn is_running(&self) -> bool {
        self.supervisor().is_some()
    }

    /// Whether the program runs and is not paused.
    pub(super) fn responds(&self) -> bool {
        let Some(supervisor) = self.supervisor() else { return false };
        match self.first_process().and_then(Process::read) {
            Some(first) => !first.is_paused(),
            None => !process_tree::descendants(supervisor).into_iter().all(Process::is_paused),
        }
    }

    /// The exits that no step has caused, oldest first.
    pub(crate) fn exits(&self) -> Vec<Exit> {
        self.files.exits()
    }

    /// The end of its latest start, unless it runs or a step has ended it.
    pub(crate) fn current_exit(&self) -> Option<Exit> {
        self.exits().pop().filter(|exit| Some(Pid::from_raw(exit.pid)) == self.first_process())
    }

    /// Whether this is the regular end of a client that has done its work.
    pub(crate) fn has_finished_with(&self, exit: &Exit) -> bool {
        exit.status == ExitStatus::SUCCESS && self.service.is_some_and(|service| service.address.is_none())
    }

    /// Starts the program unless it runs, and waits until it listens. `command` enters the host.
    pub(super) async fn start(&self, command: Command, timeout: Duration) -> anyhow::Result<()> {
        if self.files.stop_marker().exists() {
            self.kill().await;
        }
        if self.is_running() {
            return Ok(());
        }

        let mut supervisor = self.spawn(command)?;
        let deadline = Instant::now() + timeout;
        let problem = loop {
            let has_ended = supervisor.try_wait()?.is_some();
            if self.first_process().is_some() && self.is_ready().await {
                return Ok(());
            }

            if has_ended {
                break match self.current_exit().map(|exit| exit.status) {
                    Some(ExitStatus::SUCCESS) => "has exited; it must keep running".to_owned(),
                    Some(status) => format!("ended with {status}"),
                    None => "cannot be started".to_owned(),
                };
            }
            if Instant::now() >= deadline {
                let timeout = duration::format_compound(timeout);
                break match self.service.and_then(|service| service.address) {
                    Some(address) => format!("does not listen on {address} after {timeout}"),
                    None => format!("is not ready after {timeout}"),
                };
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        };

        let log: String = self.files.log_tail().lines().flat_map(|line| ["\n  | ", line]).collect();
        bail!("{} on {} {problem}{log}", self.name(), self.host.name)
    }

    pub(super) async fn pause(&self) -> anyhow::Result<()> {
        let Some(supervisor) = self.supervisor() else { return Ok(()) };
        ensure!(process_tree::freeze(supervisor).await, "{} on {} cannot be paused", self.name(), self.host.name);
        Ok(())
    }

    pub(super) fn resume(&self) {
        self.signal_all(Signal::SIGCONT);
    }

    /// Creates the stop marker, which tells the supervisor that the coming exit is not a crash. If the stop is cancelled
    /// midway, the next `start` finds the marker and kills the program first.
    pub(super) fn announce_end(&self) {
        let _ = File::create(self.files.stop_marker());
    }

    /// Sends SIGKILL to all its processes, and waits for their end.
    pub(super) async fn kill(&self) {
        self.announce_end();
        while self.is_running() {
            self.signal_all(Signal::SIGKILL);
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        let _ = fs::remove_file(self.files.stop_marker());
    }

    /// Sends SIGTERM to the program's process group, and later to each group that the program leaves behind. Kills whatever
    /// remains after `STOP_TIMEOUT`.
    pub(super) async fn stop(&self) {
        self.announce_end();
        let deadline = Instant::now() + STOP_TIMEOUT;
        let mut signalled = BTreeSet::new();

        while let Some(supervisor) = self.supervisor()
            && Instant::now() < deadline
        {
            for process in process_tree::descendants(supervisor) {
                if process.parent == supervisor && signalled.insert(process.group) {
                    // The group may have ended meanwhile.
                    let _ = killpg(process.group, Signal::SIGTERM);
                    self.resume();
                }
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        self.kill().await;
    }

    fn spawn(&self, mut command: Command) -> anyhow::Result<std::process::Child> {
        let config = self.host.config().display().to_string();
        let (program, arguments) = match self.service {
            Some(service) => ("sh", vec!["-ec", &service.run]),
            None => ("starling", vec!["agent", "-c", &config]),
        };
        let arguments = arguments.into_iter().map(str::to_owned).collect();
        Supervised { files: self.files.clone(), program: program.to_owned(), arguments }.pass_to(&mut command)?;

        let variables = self.service.iter().flat_map(|service| &service.env);
        command.envs(variables.filter_map(|(name, value)| Some((name, text_of(value)?))));
        InternalCommand::Supervise.append_to(&mut command)?;

        let _ = fs::remove_file(self.files.pid());
        let log = File::options().create(true).append(true).open(self.log())?;
        let child = command.process_group(0).stdin(Stdio::null()).stdout(log.try_clone()?).stderr(log).spawn()?;
        self.host.namespaces.wait_for_entry(child.id());
        fs::write(self.files.supervisor(), child.id().to_string())?;
        Ok(child)
    }

    async fn is_ready(&self) -> bool {
        match self.service {
            Some(service) => service.address.is_none_or(|address| self.host.listens_on(address.port())),
            None => self.host.client().get_raw("/ready").await.is_ok_and(|(status, _)| status.is_success()),
        }
    }

    fn signal_all(&self, signal: Signal) {
        if let Some(supervisor) = self.supervisor() {
            process_tree::signal_all(supervisor, signal);
        }
    }

    /// The id of the running supervisor. The id in the file is verified, because the kernel may have reused it.
    fn supervisor(&self) -> Option<Pid> {
        read_id(self.files.supervisor()).filter(|id| {
            self.host.namespaces.contains(id.as_raw().cast_unsigned()) && InternalCommand::Supervise.runs_as(*id)
        })
    }

    fn first_process(&self) -> Option<Pid> {
        read_id(self.files.pid())
    }
}

fn read_id(file: PathBuf) -> Option<Pid> {
    fs::read_to_string(file).ok()?.parse().ok().map(Pid::from_raw)
}
