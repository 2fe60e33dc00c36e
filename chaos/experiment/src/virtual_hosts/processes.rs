//! The steps that change processes on virtual hosts.

use anyhow::ensure;
use futures_util::future::{join_all, try_join_all};
use starling_admin::{Client, EndpointState, MemberState};
use tokio::time::Instant;

use super::internal::POLL_INTERVAL;
use super::program::Program;
use super::{VirtualHost, VirtualHosts};
use crate::hosts_file::ServiceSpec;

/// A change of processes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum ProcessChange {
    /// SIGKILL.
    Kill,
    /// SIGTERM, and after 30 s SIGKILL.
    Stop,
    /// Starts the programs that do not run, and waits until they listen.
    Start,
    /// Stops and starts the programs, one host after another.
    Restart,
    /// SIGSTOP.
    Pause,
    /// SIGCONT.
    Resume,
}

impl ProcessChange {
    /// The key in a step.
    pub(crate) fn key(self) -> &'static str {
        ["kill", "stop", "start", "restart", "pause", "resume"][self as usize]
    }
}

impl VirtualHosts {
    /// Changes the programs with these names, or all programs of the hosts, and waits for the effect.
    pub(crate) async fn change(
        &self,
        change: ProcessChange,
        hosts: &[&VirtualHost],
        names: Option<&[String]>,
    ) -> anyhow::Result<()> {
        let of_host = |host| -> Vec<_> {
            let is_named =
                |program: &Program<'_>| names.is_none_or(|names| names.iter().any(|name| name == program.name()));
            self.programs_of(host).filter(is_named).collect()
        };
        let by_host: Vec<_> = hosts.iter().copied().map(of_host).collect();
        let all = || by_host.iter().flatten();

        match change {
            ProcessChange::Pause => {
                try_join_all(all().map(Program::pause)).await?;
            }
            ProcessChange::Resume => all().for_each(Program::resume),
            ProcessChange::Kill => {
                // As in a power failure, no process sees another one end. One that cannot be paused is killed anyway.
                all().for_each(Program::announce_end);
                join_all(all().map(Program::pause)).await;
                join_all(all().map(Program::kill)).await;
            }
            ProcessChange::Stop => {
                all().for_each(Program::announce_end);
                join_all(by_host.iter().map(|programs| stop_in_order(programs))).await;
            }
            ProcessChange::Start => {
                try_join_all(by_host.iter().map(|programs| self.start_in_order(programs))).await?;
            }
            ProcessChange::Restart => {
                for programs in &by_host {
                    programs.iter().for_each(Program::announce_end);
                    stop_in_order(programs).await;
                    self.start_in_order(programs).await?;
                    self.wait_until_known(&self.services).await?;
                }
            }
        }
        Ok(())
    }

    /// Undoes all changes, so that every program runs again. `waits`: also until every agent knows that.
    pub async fn restore(&self, waits: bool) -> anyhow::Result<()> {
        let all: Vec<_> = self.hosts.iter().collect();
        self.change(ProcessChange::Resume, &all, None).await?;
        self.change(ProcessChange::Start, &all, None).await?;
        if waits { self.wait_until_known(&self.services).await } else { Ok(()) }
    }

    pub(super) async fn start(&self, program: &Program<'_>) -> anyhow::Result<()> {
        program.start(self.command(program.host, &self.base), self.start_timeout).await
    }

    async fn start_in_order(&self, programs: &[Program<'_>]) -> anyhow::Result<()> {
        for program in programs {
            self.start(program).await?;
        }
        Ok(())
    }

    /// Waits until each running agent lists the others as alive, and the running programs of these services as ready.
    pub(super) async fn wait_until_known(&self, services: &[ServiceSpec]) -> anyhow::Result<()> {
        let running: Vec<_> = self.responding().collect();
        let knows_all = async |client: &Client| {
            let members = client.members().await?;
            for VirtualHost { name, .. } in &running {
                ensure!(
                    members.iter().any(|member| member.name == *name && member.state == MemberState::Alive),
                    "{name} is not alive"
                );
            }

            for service @ ServiceSpec { name, instance, .. } in
                services.iter().filter(|service| service.address.is_some())
            {
                let mut endpoints = client.endpoints(name).await.unwrap_or_default();
                endpoints.retain(|endpoint| instance.as_ref().is_none_or(|instance| endpoint.instance == *instance));
                for host in running.iter().filter(|host| Program::new(host, Some(service)).is_running()) {
                    let is_ready = endpoints.iter().any(|endpoint| {
                        endpoint.node == host.name && (endpoint.standby || endpoint.state != EndpointState::Unhealthy)
                    });
                    ensure!(is_ready, "{name} on {} is not healthy", host.name);
                }
            }
            Ok(())
        };

        let deadline = Instant::now() + self.start_timeout;
        for host in &running {
            while let Err(error) = knows_all(&host.client()).await {
                ensure!(Instant::now() < deadline, "for the agent of {}, {error}", host.name);
                tokio::time::sleep(POLL_INTERVAL).await;
            }
        }
        Ok(())
    }
}

/// The agent stops first, so that it drains while its programs still serve.
async fn stop_in_order(programs: &[Program<'_>]) {
    for program in programs {
        program.stop().await;
    }
}
