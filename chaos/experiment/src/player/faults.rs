//! Starts, watches and ends the faults of a run.

use std::sync::Arc;
use std::time::Duration;

use starling_history::FaultsReport;
use starling_proto::clock;
use starling_routes::Fault;
use tokio::time::sleep;

use super::{Injected, Player, cut_at};
use crate::check::{Check, CheckResult};
use crate::outcome::FaultRun;
use crate::probe::Prober;
use crate::scenario::{FaultStep, Step};
use crate::series::Subject;
use crate::{FaultInjector, RunError};

impl<I: FaultInjector> Player<'_, I> {
    /// Injects the fault of a step and, unless it is in the background, waits for its end. The step's period then becomes
    /// the time in which the fault acted.
    pub(super) async fn play_fault(&self, step: &Step, fault: FaultStep<'_>) -> Result<(), RunError> {
        let spec = self.workplace.selections.lock().apply_to(fault.spec);
        if step.has_selected_nodes() {
            self.injector.check(&spec).await?;
        }

        for round in 0..fault.repeat {
            let held_before = match fault.until {
                Some(probe) => Prober::attempt_all(&self.probers_of(step, probe)?).await.is_ok(),
                None => false,
            };

            let index = self.inject(step, &spec).await?;
            let start = self.outcome.borrow().faults[index].period.start;
            if round == 0 && !fault.is_background {
                self.change_step(|run| run.period.start = start);
            }
            sleep_until(start).await;
            if fault.is_background {
                return Ok(());
            }

            match fault.until {
                Some(probe) => self.heal_when_probe_passes(step, index, probe, held_before).await?,
                None => self.wait_for_end(index).await?,
            }
        }

        let end = self.outcome.borrow().faults.last().map(|run| run.period.end);
        self.change_step(|run| run.period.end = end.unwrap_or(run.period.end));
        Ok(())
    }

    /// The index of the last fault of a step; `None` if the step has none.
    pub(super) fn fault_of(&self, step: &str) -> Option<usize> {
        self.injected.borrow().iter().rposition(|injected| injected.step == step)
    }

    /// Publishes a fault, and returns its index.
    async fn inject(&self, step: &Step, spec: &serde_json::Value) -> Result<usize, RunError> {
        let injection = self.injector.prepare(spec).await?;
        let run = FaultRun::new(Arc::clone(&injection.fault), injection.period.clone());
        self.observer.fault_starts(&run);

        // Recorded first, so that it is deleted if the run ends while it is being published.
        let index = {
            let mut outcome = self.outcome.borrow_mut();
            outcome.named.extend(run.fault.services.iter().map(|service| Subject::Service(service.to_string())));
            outcome.faults.push(run);
            outcome.faults.len() - 1
        };
        self.injected.borrow_mut().push(Injected { step: step.name.clone(), is_confirmed: false, is_deleted: false });

        let start = self.injector.start(injection).await?;
        let period = &mut self.outcome.borrow_mut().faults[index].period;
        period.start = start.min(period.end);
        self.injected.borrow_mut()[index].is_confirmed = true;
        Ok(index)
    }

    /// Waits until a fault has ended.
    pub(super) async fn wait_for_end(&self, index: usize) -> Result<(), RunError> {
        let FaultRun { name, period, fault, .. } = self.outcome.borrow().faults[index].clone();
        sleep_until(period.end).await;

        // Members behind a partition cannot confirm, and the next step must see all of the healing.
        if fault.links.is_none() {
            self.add_hits(Some(self.injector.confirm_end(&name).await?));
        }
        Ok(())
    }

    /// Ends a fault as soon as `probe` passes, and adds a check that fails if the fault expires first.
    ///
    /// `held_before`: the probe passed even before the fault, which makes the check inconclusive.
    async fn heal_when_probe_passes(
        &self,
        step: &Step,
        index: usize,
        probe: &str,
        held_before: bool,
    ) -> Result<(), RunError> {
        let period = self.outcome.borrow().faults[index].period.clone();
        let has_passed = tokio::select! {
            biased;
            () = sleep_until(period.end) => false,
            result = self.wait_for_probe(step, probe) => result.map(|()| true)?,
        };

        let check = if held_before {
            Check::new(CheckResult::Inconclusive, period.start, "the probe passed already before the fault")
        } else if has_passed {
            Check::passed(format!("after {:.1}s", clock::now_millis().saturating_sub(period.start) as f64 / 1e3))
        } else {
            let cause = self.awaited.take().unwrap_or_else(|| "the probe did not respond".to_owned());
            Check::new(CheckResult::Failed, period.end, format!("the time of the fault was over first: {cause}"))
        };
        self.outcome.borrow_mut().checks.push(check.named(format!("{}: until probe {probe}", step.name)));

        if has_passed { self.heal(&[index]).await } else { self.wait_for_end(index).await }
    }

    /// Ends faults early. Deleting a fault also deletes its hit counters, so the counters are read first.
    pub(super) async fn heal(&self, indexes: &[usize]) -> Result<(), RunError> {
        self.add_hits(self.injector.faults().await.ok());
        self.delete(indexes).await
    }

    /// Deletes those of the faults whose time is not over.
    pub(super) async fn delete(&self, indexes: &[usize]) -> Result<(), RunError> {
        let now = clock::now_millis();
        let mut names = Vec::new();
        for index in indexes {
            let run = &self.outcome.borrow().faults[*index];
            if run.period.end > now {
                names.push(run.fault.name.clone());
            }
            self.injected.borrow_mut()[*index].is_deleted = true;
        }

        // If this is cancelled, the faults still count as running, and the end of the run deletes them.
        let deleted = if names.is_empty() { Ok(()) } else { self.injector.delete(names).await };
        for index in indexes {
            cut_at(&mut self.outcome.borrow_mut().faults[*index].period, now);
        }
        deleted
    }

    /// The indexes of all faults so far.
    pub(super) fn all_faults(&self) -> Vec<usize> {
        (0..self.injected.borrow().len()).collect()
    }

    /// The faults whose time is not over.
    pub(super) fn running(&self) -> Vec<Arc<Fault>> {
        let outcome = self.outcome.borrow();
        let running = outcome.faults.iter().filter(|run| run.period.end > clock::now_millis());
        running.map(|run| Arc::clone(&run.fault)).collect()
    }

    /// Records the highest hit count seen for each fault. A later report may be lower: it lacks the members behind a
    /// partition, and the counters of deleted faults.
    pub(super) fn add_hits(&self, report: Option<FaultsReport>) {
        let mut outcome = self.outcome.borrow_mut();
        let injected = self.injected.borrow();
        let Some(report) = report else { return };

        for (name, state) in report.faults {
            let latest = outcome.faults.iter_mut().zip(&*injected).rfind(|(run, _)| run.name == name);
            if let Some((run, _)) = latest.filter(|(_, injected)| injected.is_confirmed) {
                // A fault of requests hits only calls of programs.
                let program_hits = if run.fault.links.is_some() { state.program_hits } else { state.hits };
                run.hits = run.hits.max(state.hits);
                run.program_hits = run.program_hits.max(program_hits);
            }
        }
    }

    /// Finds a fault that another command has deleted, ends its period now, and returns its name.
    ///
    /// Only the first `confirmed` faults are considered: the others were not yet confirmed when `report` was requested.
    pub(super) fn stopped_elsewhere(&self, confirmed: usize, report: &FaultsReport) -> Option<String> {
        let mut outcome = self.outcome.borrow_mut();
        let injected = self.injected.borrow();
        let now = clock::now_millis();
        let mut runs = outcome.faults.iter_mut().zip(&*injected).take(confirmed);
        let (run, _) = runs
            .find(|(run, state)| run.period.end > now && !state.is_deleted && !report.faults.contains_key(&run.name))?;
        cut_at(&mut run.period, now);
        Some(run.name.clone())
    }
}

async fn sleep_until(unix_ms: u64) {
    sleep(Duration::from_millis(unix_ms.saturating_sub(clock::now_millis()) + 1)).await;
}
