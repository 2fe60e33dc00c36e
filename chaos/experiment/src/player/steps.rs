//! The actions of the steps.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::time::Duration;

use futures_util::future::{join_all, try_join_all};
use starling_proto::{clock, duration};
use tokio::time::{sleep, timeout};

use super::{POLL_INTERVAL, Player, timed_out};
use crate::note::{NoteKind, NoteSource};
use crate::outcome::StepRun;
use crate::probe::Prober;
use crate::scenario::{Step, StepAction};
use crate::selection::hosts_in;
use crate::shell::{Capture, within};
use crate::virtual_hosts::VirtualHost;
use crate::{FaultInjector, RunError};

/// Maximum time of one attempt of `select`. A command may hang on a host that is cut off.
const SELECT_TIMEOUT: Duration = Duration::from_secs(5);

impl<I: FaultInjector> Player<'_, I> {
    /// Plays a step, and records its time.
    pub(super) async fn play_step(&self, step: &Step) -> Result<(), RunError> {
        let start = self.start_of_next_step();
        self.outcome.borrow_mut().steps.push(StepRun {
            name: step.name.clone(),
            period: start..u64::MAX,
            is_complete: false,
        });

        let result = timeout(step.timeout(), self.act(step)).await;
        let awaited = self.awaited.take();
        result.unwrap_or_else(|_| {
            let cause = awaited.map_or_default(|cause| format!(": {cause}"));
            Err(timed_out(&format!("the step takes longer than {}{cause}", duration::format_compound(step.timeout()))))
        })?;

        self.change_step(|run| {
            run.period.end = run.period.end.min(clock::now_millis()).max(run.period.start);
            run.is_complete = true;
        });
        Ok(())
    }

    /// The start time of the next step: now, or the end of the fault of links that ended the previous step. The time in
    /// which members confirm the healing thus belongs to the next step.
    fn start_of_next_step(&self) -> u64 {
        let outcome = self.outcome.borrow();
        let end = outcome.steps.last().map(|step| step.period.end);
        let healing = outcome.faults.iter().find(|run| run.fault.links.is_some() && Some(run.period.end) == end);
        healing.map_or_else(clock::now_millis, |run| run.period.end)
    }

    async fn act(&self, step: &Step) -> Result<(), RunError> {
        match step.action() {
            StepAction::Wait(time) => sleep(time).await,
            StepAction::WaitFor(name) => match self.fault_of(name) {
                Some(index) => self.wait_for_end(index).await?,
                None => self.wait_for_probe(step, name).await?,
            },
            StepAction::Fault(fault) => self.play_fault(step, fault).await?,
            StepAction::Heal(name) => {
                let index = self.fault_of(name).expect("the step has injected it");
                self.heal(&[index]).await?;
                let end = self.outcome.borrow().faults[index].period.end;
                self.change_step(|run| run.period.end = end);
            }
            StepAction::Run(script) => self.run_command(step, script).await?,
            StepAction::Select(script, count) => self.select(step, script, count).await?,
            StepAction::Change(change, processes) => {
                let hosts = self.workplace.hosts.as_ref().expect("the names were checked");
                let targets: Vec<_> = self.targets(step)?.into_iter().flatten().collect();
                hosts.change(change, &targets, processes.programs.as_deref()).await.map_err(RunError::not_tested)?;
            }
        }
        Ok(())
    }

    /// The probers of the probe `name`: one for each of its hosts that the step includes.
    pub(super) fn probers_of(&self, step: &Step, name: &str) -> Result<Vec<&Prober>, RunError> {
        let is_included =
            |host: &VirtualHost| step.filter().includes((&host.name, &host.zone), &self.workplace.selections.lock());
        let is_awaited = |prober: &&Prober| prober.probe().name == name && prober.host().is_none_or(is_included);

        let probers: Vec<_> = self.probers.iter().filter(is_awaited).collect();
        if probers.is_empty() {
            Err(RunError::not_tested("hosts and except leave no host of the probe"))
        } else {
            Ok(probers)
        }
    }

    /// Waits until a probe passes on all its hosts that the step includes.
    pub(super) async fn wait_for_probe(&self, step: &Step, name: &str) -> Result<(), RunError> {
        let probers = self.probers_of(step, name)?;
        let outputs = loop {
            match Prober::attempt_all(&probers).await {
                Ok(outputs) => break outputs,
                Err(cause) => self.awaited.set(Some(cause)),
            }
            sleep(POLL_INTERVAL).await;
        };

        for (prober, output) in probers.iter().zip(outputs).filter(|(prober, _)| !prober.probe().show) {
            self.add_note(prober.source(NoteKind::Probe), &output, false);
        }
        Ok(())
    }

    async fn run_command(&self, step: &Step, script: &str) -> Result<(), RunError> {
        let run = async |host: Option<&VirtualHost>| {
            let source = NoteSource::new(NoteKind::Step, &step.name, host.map(|host| &*host.name));
            let mut output = StepOutput { player: self, source, capture: Capture::new()?, has_failed: true };

            output.capture.run(self.workplace.shell(host, script)).await?;
            output.has_failed = false;
            Ok::<_, String>(())
        };
        try_join_all(self.targets(step)?.into_iter().map(run)).await.map(drop).map_err(RunError::not_tested)
    }

    /// Runs the command until the outputs of all its hosts together name `count` hosts. During an election they name
    /// none or several.
    async fn select(&self, step: &Step, script: &str, count: usize) -> Result<(), RunError> {
        let known = self.known_hosts().await?;
        let targets = self.targets(step)?;
        let attempt = async |host: Option<&VirtualHost>| {
            let capture = Capture::new()?;
            within(SELECT_TIMEOUT, capture.run(self.workplace.shell(host, script))).await?;
            hosts_in(&capture.stdout()?, &known)
        };

        loop {
            let results = join_all(targets.iter().copied().map(attempt)).await;
            let chosen: BTreeSet<_> = results.iter().flatten().flatten().cloned().collect();
            let chosen = Vec::from_iter(chosen);
            if chosen.len() == count {
                self.add_note(NoteSource::new(NoteKind::Step, &step.name, None), &chosen.join(" "), false);
                self.workplace.selections.lock().insert(&step.name, chosen);
                return Ok(());
            }

            let cause = if chosen.is_empty() {
                results.into_iter().find_map(Result::err).unwrap_or_else(|| "the command prints no host".to_owned())
            } else {
                format!("the command prints {}, and count is {count}", chosen.join(", "))
            };
            self.awaited.set(Some(cause));
            sleep(POLL_INTERVAL).await;
        }
    }

    async fn known_hosts(&self) -> Result<Vec<(String, IpAddr)>, RunError> {
        if let Some(hosts) = &self.workplace.hosts {
            return Ok(hosts.all().iter().map(|host| (host.name.clone(), host.address.into())).collect());
        }
        let members = self.injector.client().members().await.map_err(RunError::not_tested)?;
        Ok(members.into_iter().map(|member| (member.name, member.address.ip())).collect())
    }

    fn targets(&self, step: &Step) -> Result<Vec<Option<&VirtualHost>>, RunError> {
        let targets = self.workplace.targets(step.filter());
        if targets.is_empty() { Err(RunError::not_tested("hosts and except leave no host")) } else { Ok(targets) }
    }
}

/// Keeps the output of a command on drop, so also if its step times out or is interrupted.
struct StepOutput<'p, 'r, I> {
    player: &'p Player<'r, I>,
    source: NoteSource,
    capture: Capture,
    has_failed: bool,
}

impl<I> Drop for StepOutput<'_, '_, I> {
    fn drop(&mut self) {
        self.player.add_note(self.source.clone(), &self.capture.output(), self.has_failed);
    }
}
