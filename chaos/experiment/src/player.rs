//! Plays a scenario: runs its steps and probes, records the calls, and always ends its faults.

mod faults;
mod start;
mod steps;
mod warnings;
mod watch;

use std::cell::{Cell, RefCell};
use std::ops::Range;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use starling_proto::duration::whole_millis;
use starling_proto::{clock, duration};
use tokio::time::{Instant, sleep};

use crate::client::ClientFailure;
use crate::note::{NoteKind, NoteSource};
use crate::outcome::ProbeCopy;
use crate::placement::Placement;
use crate::probe::{Attempt, Prober};
use crate::register::RegisterVerdict;
use crate::scenario::{Model, StepAction};
use crate::workload::Workload;
use crate::workplace::Workplace;
use crate::writes::Store;
use crate::{
    Check, CheckResult, FaultInjector, FaultRun, Figures, RunError, RunErrorKind, RunOutcome, RunRecorder, Scenario,
    Step, StepRun, Subject, When, crashes,
};

/// Time between two tests of a condition that the run waits for.
const POLL_INTERVAL: Duration = Duration::from_millis(250);

/// Receives the progress of a run.
pub trait RunObserver {
    /// A fault is about to be published.
    fn fault_starts(&self, fault: &FaultRun);

    /// Called once a second.
    fn progress(&self, live: &LiveFigures);

    /// The faults could not be deleted, and the run returns an earlier error.
    fn cleanup_failed(&self, error: &RunError);
}

/// The calls of the last seconds.
pub struct LiveFigures {
    /// Time since the player was created.
    pub elapsed: Duration,
    /// Name of the step in which the calls were made.
    pub step: String,
    /// Probes and named services first, then services with failures.
    pub subjects: Vec<(Subject, Figures)>,
    /// Members that do not respond, so that their calls are missing.
    pub silent: Vec<String>,
}

/// Plays a scenario once, and records the result.
pub struct Player<'r, I> {
    scenario: &'r Scenario,
    injector: &'r I,
    observer: &'r dyn RunObserver,
    workplace: Arc<Workplace>,
    /// One for each probe.
    workloads: Vec<Arc<Workload>>,
    client_failure: Arc<ClientFailure>,
    /// One for each probe and each of its hosts.
    probers: Vec<Prober>,
    created: Instant,
    outcome: RefCell<RunOutcome>,
    /// The state of each fault, at the same index as in [`RunOutcome::faults`].
    injected: RefCell<Vec<Injected>>,
    /// The reason why the current step still waits.
    awaited: Cell<Option<String>>,
}

struct Injected {
    step: String,
    /// Until the fault is confirmed, members may report the hits of an earlier fault with the same name.
    is_confirmed: bool,
    /// This command is deleting the fault, or has done so.
    is_deleted: bool,
}

impl<'r, I: FaultInjector> Player<'r, I> {
    /// The commands of steps and probes run in `directory`.
    pub fn new(
        scenario: &'r Scenario,
        injector: &'r I,
        observer: &'r dyn RunObserver,
        directory: &Path,
    ) -> anyhow::Result<Self> {
        let hosts = injector.hosts();
        let workplace = Arc::new(Workplace {
            directory: directory.to_owned(),
            hosts: hosts.cloned(),
            selections: parking_lot::Mutex::default(),
        });

        let client_failure = Arc::default();
        let mut workloads = Vec::new();
        let mut probers = Vec::new();
        for probe in &scenario.probes {
            let workload = Arc::new(Workload::new(probe, &workplace, &client_failure)?);
            for host in probe.senders(hosts) {
                probers.push(Prober::new(host, injector.client(), &workplace, &workload)?);
            }
            workloads.push(workload);
        }

        Ok(Self {
            scenario,
            injector,
            observer,
            workplace,
            workloads,
            client_failure,
            probers,
            created: Instant::now(),
            outcome: RefCell::default(),
            injected: RefCell::default(),
            awaited: Cell::default(),
        })
    }

    /// Plays the scenario, ends its faults in any case, and returns the record with the result.
    ///
    /// The record includes the calls of the `baseline` time before the run. `next_signal` waits for a signal that ends
    /// the run, and returns its name.
    pub async fn run(
        self,
        baseline: Duration,
        mut next_signal: impl AsyncFnMut() -> &'static str,
    ) -> (RunOutcome, Result<(), RunError>) {
        let start = clock::now_millis();
        let before = whole_millis(baseline);
        {
            let mut outcome = self.outcome.borrow_mut();
            outcome.name.clone_from(&self.scenario.name);
            outcome.period.start = start - before;
            if before > 0 {
                outcome.steps.push(StepRun {
                    name: "before".to_owned(),
                    period: start - before..start,
                    is_complete: true,
                });
            }
        }

        // The agents of virtual hosts are queried directly, so that no partition hides them.
        let sources = match self.injector.hosts() {
            Some(hosts) => hosts.all().iter().map(|host| (host.client(), vec![host.name.clone()])).collect(),
            None => vec![(self.injector.client(), Vec::new())],
        };

        let mut recorder = RunRecorder::new(sources, start - before);
        let limit = self.scenario.timeout();

        let mut result = tokio::select! {
            biased;
            signal = next_signal() => Err(RunError::ended_by(signal)),
            cause = self.client_failure.wait() => Err(RunError::not_tested(cause)),
            result = self.play() => result,
            failure = self.watch(&mut recorder) => Err(failure),
            () = sleep(limit) => Err(timed_out(&format!("the run takes longer than {}", duration::format_compound(limit)))),
        };

        self.probers.iter().for_each(|prober| prober.set_repeating(false));
        self.end_time();
        let ended = self.delete(&self.all_faults()).await;
        if !is_interrupted(&result) {
            tokio::select! {
                () = self.collect(&mut recorder) => {}
                signal = next_signal() => result = result.and(Err(RunError::ended_by(signal))),
            }
        }

        let mut outcome = self.outcome.take();
        recorder.finish(&mut outcome, &self.injector.absent());
        self.add_records(&mut outcome);

        if let Err(failure) = ended {
            result = result.inspect_err(|_| self.observer.cleanup_failed(&failure)).and(Err(failure));
        }
        let result = conclude(&mut outcome, self.scenario, result);
        self.add_warnings(&mut outcome);
        (outcome, result)
    }

    async fn play(&self) -> Result<(), RunError> {
        if !self.check_start().await {
            let hint = "no fault was injected: the services must work before the experiment";
            return Err(RunError::new(RunErrorKind::NotTested, "", hint));
        }
        if self.scenario.steps.iter().any(Step::has_link_fault) {
            let placement = Placement::read(&self.injector.client()).await.map_err(RunError::not_tested)?;
            self.outcome.borrow_mut().placement = placement;
        }

        for step in &self.scenario.steps {
            for prober in self.probers.iter().filter(|prober| prober.probe().when() == When::Continuous) {
                prober.set_repeating(prober.probe().runs_during(&step.name));
            }
            self.play_step(step).await?;
        }

        join_all(self.probers.iter().map(Prober::drain)).await;
        self.heal(&self.all_faults()).await?;

        self.check_stores().await;
        let at_end = self.probers.iter().filter(|prober| matches!(prober.probe().when(), When::End | When::Edge));
        let checks =
            join_all(at_end.map(async |prober| self.check_of(prober, prober.attempt().await, When::End))).await;
        self.outcome.borrow_mut().checks.extend(checks);
        Ok(())
    }

    /// The check of a probe at the start or at the end. Also keeps the output of the attempt.
    fn check_of(&self, prober: &Prober, Attempt { output, failure }: Attempt, time: When) -> Check {
        if failure.is_some() || !prober.probe().show {
            self.add_note(prober.source(NoteKind::Probe), &output, failure.is_some());
        }

        let (time, on_failure) =
            if time == When::Start { ("start", CheckResult::Error) } else { ("end", CheckResult::Failed) };
        let result = if failure.is_none() { CheckResult::Passed } else { on_failure };
        Check::new(result, clock::now_millis(), failure.unwrap_or_default())
            .named(format!("{time}: {}", prober.subject()))
    }

    /// Reads the stores after the last step, and looks for lost writes.
    async fn check_stores(&self) {
        join_all(self.registers().map(Workload::read_registers)).await;

        let zero = self.outcome.borrow().period.start;
        for workload in self.workloads.iter().filter(|workload| workload.probe.checks_lost_writes()) {
            let steps = self.outcome.borrow().steps.clone().into_iter();
            let steps: Vec<_> =
                steps.filter(|step| workload.probe.runs_during(&step.name)).map(|step| step.period).collect();
            let (check, report) = Store(workload).check(&steps, zero).await;

            let mut outcome = self.outcome.borrow_mut();
            outcome.checks.push(check.named(format!("probe {}: no lost writes", workload.probe.name)));
            outcome.writes.extend(report);
        }
    }

    /// One for each probe with `check: register`.
    fn registers(&self) -> impl Iterator<Item = &Workload> {
        self.workloads
            .iter()
            .map(|workload| &**workload)
            .filter(|workload| workload.probe.check == Some(Model::Register))
    }

    /// Adds the records of the probes and of the virtual hosts to the outcome.
    fn add_records(&self, outcome: &mut RunOutcome) {
        for prober in self.probers.iter().filter(|prober| prober.probe().when() == When::Continuous) {
            outcome.series.insert(prober.subject(), prober.series().clone());
            outcome.notes.extend(prober.shown());
            if prober.probe().show {
                outcome.drawn_as_output.push(prober.subject());
            }

            if prober.probe().hosts.is_some()
                && let Some(host) = prober.host()
            {
                outcome.probe_copies.push(ProbeCopy {
                    probe: prober.probe().name.clone(),
                    host: host.name.clone(),
                    zone: host.zone.clone(),
                    subject: prober.subject(),
                });
            }
        }

        // An anomaly stands even if the run has broken off.
        let first_fault = self.first_fault(outcome);
        for workload in self.registers() {
            let RegisterVerdict { check, anomalies, histories } =
                workload.judge_registers(outcome.period.start, first_fault);
            outcome.checks.push(check.named(format!("probe {}: linearizable", workload.probe.name)));
            outcome.anomalies.extend(anomalies);
            outcome.histories.extend(histories);
        }

        outcome.selections = self.workplace.selections.lock().clone();
        match &self.workplace.hosts {
            Some(hosts) => crashes::check_during(hosts, self.scenario, outcome),
            None => outcome.is_mesh_only = !outcome.faults.is_empty(),
        }
    }

    /// The start of the first fault or process step.
    fn first_fault(&self, outcome: &RunOutcome) -> Option<u64> {
        let changes_processes = |run: &&StepRun| {
            self.scenario
                .steps
                .iter()
                .any(|step| step.name == run.name && matches!(step.action(), StepAction::Change(..)))
        };
        let of_processes = outcome.steps.iter().filter(changes_processes).map(|run| run.period.start);
        outcome.faults.iter().map(|run| run.period.start).chain(of_processes).min()
    }

    /// Ends the time of the run and of its last step.
    fn end_time(&self) {
        let RunOutcome { period, steps, .. } = &mut *self.outcome.borrow_mut();
        let now = clock::now_millis();
        period.end = now;
        for step in steps {
            cut_at(&mut step.period, now);
        }
    }
}

impl<I> Player<'_, I> {
    fn change_step(&self, change: impl FnOnce(&mut StepRun)) {
        if let Some(step) = self.outcome.borrow_mut().steps.last_mut() {
            change(step);
        }
    }

    /// Keeps an output, unless it is empty.
    fn add_note(&self, source: NoteSource, text: &str, has_failed: bool) {
        if !text.is_empty() {
            self.outcome.borrow_mut().notes.push(source.note(clock::now_millis(), text, has_failed));
        }
    }
}

/// Judges the run, and returns the result. An error with an empty message adds no check, because failed checks already
/// describe it.
fn conclude(outcome: &mut RunOutcome, scenario: &Scenario, played: Result<(), RunError>) -> Result<(), RunError> {
    if let Some(failure) = played.as_ref().err().filter(|failure| !failure.message.is_empty()) {
        let step = outcome.steps.last().filter(|step| !step.is_complete).map_or("run", |step| &step.name);
        let check = Check::new(CheckResult::Error, outcome.period.end, &failure.message).named(step.to_owned());
        outcome.checks.push(check);
    }

    outcome.judge(scenario);
    let Some(Check { name, detail, .. }) = outcome.first_problem() else { return Ok(()) };
    let prefix = if outcome.verdict() == CheckResult::Inconclusive { "the run is inconclusive: " } else { "" };
    let message = format!("{prefix}{name}: {detail}");

    Err(match played {
        Err(error) => RunError::new(error.kind, message, &error.hint),
        Ok(()) if outcome.verdict() == CheckResult::Error => RunError::not_tested(message),
        Ok(()) => RunError::new(RunErrorKind::Failed, message, ""),
    })
}

fn is_interrupted(result: &Result<(), RunError>) -> bool {
    matches!(result, Err(RunError { kind: RunErrorKind::Interrupted(_), .. }))
}

fn cut_at(period: &mut Range<u64>, end: u64) {
    *period = period.start.min(end)..period.end.min(end);
}

fn timed_out(message: &str) -> RunError {
    RunError::new(RunErrorKind::TimedOut, message, "raise its timeout")
}

#[cfg(test)]
mod tests;
