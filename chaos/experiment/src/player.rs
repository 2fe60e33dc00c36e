//! Plays a scenario: runs its steps and probes, records the calls, and always ends its faults.

use std::cell::RefCell;
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::{join_all, try_join_all};
use serde_json::Value;
use starling_history::FaultsReport;
use starling_proto::duration::whole_millis;
use starling_proto::{clock, duration};
use starling_routes::Fault;
use tokio::time::{Instant, MissedTickBehavior, sleep, timeout};

use crate::{
    Check, CheckResult, FaultInjector, FaultRun, FaultStep, Figures, HEALING_TIMEOUT, Prober, RunError, RunErrorKind,
    RunOutcome, RunRecorder, Scenario, Step, StepAction, StepRun, Subject, VirtualHosts, When, run_to_end,
};

/// Period of the live figures, and their distance from now, in which nodes deliver them. In milliseconds.
const LIVE_PERIOD: u64 = 2_000;
const LIVE_DELAY: u64 = 1_000;
const MAX_LIVE_SUBJECTS: usize = 3;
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
}

/// Plays a scenario once, and records the result.
pub struct Player<'r, I> {
    scenario: &'r Scenario,
    injector: &'r I,
    observer: &'r dyn RunObserver,
    /// Working directory of commands.
    directory: PathBuf,
    probers: Vec<Prober>,
    created: Instant,
    outcome: RefCell<RunOutcome>,
    /// For each of [`RunOutcome::faults`].
    injected: RefCell<Vec<Injected>>,
}

struct Injected {
    step: String,
    fault: Arc<Fault>,
    /// Until then, members may report the hits of an earlier fault with its name.
    is_confirmed: bool,
    /// This command deletes it, or has done so.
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
        let client = injector.client();
        let hosts = injector.hosts();
        let probers = scenario.probes.iter().map(|probe| Prober::new(probe, client.clone(), hosts, directory));

        Ok(Self {
            scenario,
            probers: probers.collect::<Result<_, _>>()?,
            injector,
            observer,
            created: Instant::now(),
            directory: directory.to_owned(),
            outcome: RefCell::default(),
            injected: RefCell::default(),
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
            result = self.play() => result,
            failure = self.watch(&mut recorder) => Err(failure),
            () = sleep(limit) => Err(timed_out("the run", limit)),
        };

        self.probers.iter().for_each(|prober| prober.set_repeating(false));
        self.end_time();
        let ended = self.end_faults().await;
        if !is_interrupted(&result) {
            tokio::select! {
                () = self.collect(&mut recorder) => {}
                signal = next_signal() => result = result.and(Err(RunError::ended_by(signal))),
            }
        }

        let mut outcome = self.outcome.take();
        recorder.finish(&mut outcome, &self.injector.absent());
        for prober in self.probers.iter().filter(|prober| prober.probe().when() == When::Continuous) {
            outcome.series.insert(Subject::Probe(prober.probe().name.clone()), prober.series().clone());
        }

        if let Err(failure) = ended {
            result = result.inspect_err(|_| self.observer.cleanup_failed(&failure)).and(Err(failure));
        }
        let result = conclude(&mut outcome, self.scenario, result);
        (outcome, result)
    }

    async fn play(&self) -> Result<(), RunError> {
        let at_start = |prober: &Prober| match prober.probe().when() {
            When::Continuous => prober.probe().during.is_empty(),
            when => matches!(when, When::Start | When::Edge),
        };
        if !self.check_probes("start", CheckResult::Error, at_start).await {
            return Err(RunError::new(
                RunErrorKind::NotTested,
                "",
                "no fault was injected: the services must work before the experiment",
            ));
        }

        for step in &self.scenario.steps {
            for prober in self.probers.iter().filter(|prober| prober.probe().when() == When::Continuous) {
                prober.set_repeating(prober.probe().during.is_empty() || prober.probe().during.contains(&step.name));
            }
            self.outcome.borrow_mut().steps.push(StepRun {
                name: step.name.clone(),
                period: clock::now_millis()..u64::MAX,
                is_complete: false,
            });
            let cause = RefCell::new(String::new());
            match timeout(step.timeout(), self.play_step(step, &cause)).await {
                Ok(result) => result?,
                Err(_) => return Err(timed_out(&format!("the step{}", cause.take()), step.timeout())),
            }
            self.change_step(|run| {
                run.period.end = clock::now_millis().max(run.period.start);
                run.is_complete = true;
            });
        }

        join_all(self.probers.iter().map(Prober::drain)).await;
        self.add_hits(self.injector.client().mesh_faults().await.ok());
        self.end_faults().await?;
        self.check_probes("end", CheckResult::Failed, |prober| matches!(prober.probe().when(), When::End | When::Edge))
            .await;
        Ok(())
    }

    /// Runs all selected probes once. Returns whether all have passed.
    async fn check_probes(&self, time: &str, on_failure: CheckResult, is_selected: impl Fn(&Prober) -> bool) -> bool {
        let check = async |prober: &Prober| {
            let (result, detail) = prober
                .attempt()
                .await
                .map_or_else(|cause| (on_failure, cause), |()| (CheckResult::Passed, String::new()));
            Check { name: format!("{time}: probe {}", prober.probe().name), result, detail, at: clock::now_millis() }
        };
        let checks = join_all(self.probers.iter().filter(|prober| is_selected(prober)).map(check)).await;
        let have_passed = checks.iter().all(|check| check.result == CheckResult::Passed);
        self.outcome.borrow_mut().checks.extend(checks);
        have_passed
    }

    /// `cause` gets the reason why the step still waits.
    async fn play_step(&self, step: &Step, cause: &RefCell<String>) -> Result<(), RunError> {
        let hosts = self.injector.hosts();
        match step.action() {
            StepAction::Wait(time) => sleep(time).await,
            StepAction::WaitFor(name) => match self.probers.iter().find(|prober| prober.probe().name == name) {
                Some(prober) => {
                    while let Err(reason) = prober.attempt().await {
                        cause.replace(format!(", whose probe fails ({reason}),"));
                        sleep(POLL_INTERVAL).await;
                    }
                }
                None => self.wait_for_end(name).await?,
            },
            StepAction::Fault(FaultStep { spec, is_background, repeat }) => {
                for round in 0..repeat {
                    self.inject(step, spec, round == 0 && !is_background).await?;
                    if !is_background {
                        self.wait_for_end(&step.name).await?;
                    }
                }
            }
            StepAction::Run(script, names) => {
                let selected: Vec<_> =
                    hosts.iter().flat_map(|hosts| hosts.select(names).map(move |host| Some((*hosts, host)))).collect();
                let targets = if selected.is_empty() { vec![None] } else { selected };
                let run =
                    targets.into_iter().map(|host| run_to_end(VirtualHosts::shell(host, &self.directory, script)));
                try_join_all(run).await.map_err(RunError::not_tested)?;
            }
            StepAction::Change(change, processes) => {
                hosts.expect("the names were checked").change(change, processes).await.map_err(RunError::not_tested)?;
            }
        }
        Ok(())
    }

    /// Returns when the fault has begun. `begins_step`: the step's figures begin with it.
    async fn inject(&self, step: &Step, spec: &Value, begins_step: bool) -> Result<(), RunError> {
        let injection = self.injector.prepare(spec).await?;
        let fault = Arc::clone(&injection.fault);
        let period = injection.period.clone();

        // Recorded first, so that it is deleted if the run ends while it is being published.
        let run = FaultRun { name: injection.id(), effect: fault.to_string(), hits: 0, period: period.clone() };
        self.observer.fault_starts(&run);
        self.outcome.borrow_mut().faults.push(run);
        self.outcome
            .borrow_mut()
            .named
            .extend(fault.services.iter().map(|service| Subject::Service(service.to_string())));
        self.injected.borrow_mut().push(Injected {
            step: step.name.clone(),
            fault,
            is_confirmed: false,
            is_deleted: false,
        });
        if begins_step {
            self.change_step(|run| run.period.start = period.start);
        }

        self.injector.start(injection).await?;
        self.injected.borrow_mut().iter_mut().for_each(|one| one.is_confirmed = true);
        sleep_until(period.start).await;
        Ok(())
    }

    /// Waits until the last fault of a step has ended.
    async fn wait_for_end(&self, step: &str) -> Result<(), RunError> {
        let index = self.injected.borrow().iter().rposition(|one| one.step == step).expect("the step has injected it");
        let FaultRun { name, period, .. } = self.outcome.borrow().faults[index].clone();
        sleep_until(period.end).await;
        // Members behind a partition cannot confirm, and the next step must see all of the healing.
        if self.injected.borrow()[index].fault.links.is_none() {
            self.add_hits(Some(self.injector.confirm_end(&name).await?));
        }
        Ok(())
    }

    /// Records calls and hits, and shows them. Returns only if the run must end.
    async fn watch(&self, recorder: &mut RunRecorder) -> RunError {
        let mut ticks = tokio::time::interval(Duration::from_secs(1));
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        loop {
            ticks.tick().await;
            let running = self.running();
            let client = self.injector.client();
            let own: Vec<&Fault> = running.iter().map(|fault| &**fault).collect();
            let confirmed = self.injected.borrow().iter().filter(|one| one.is_confirmed).count();

            // The agent may restart meanwhile, so errors do not end the run.
            let faults = async { if own.is_empty() { None } else { client.mesh_faults().await.ok() } };
            let (excess, (), faults) = tokio::join!(self.injector.excess_now(&own), recorder.poll(), faults);
            if let Ok(Some(excess)) = excess {
                return RunError::new(
                    RunErrorKind::NotTested,
                    format!("the blast radius is exceeded: {excess}"),
                    "--force lifts the limit",
                );
            }
            if let Some(name) = faults
                .as_ref()
                .filter(|all| !all.members.is_empty())
                .and_then(|all| self.stopped_elsewhere(confirmed, all))
            {
                return RunError::new(
                    RunErrorKind::NotTested,
                    format!("another command has stopped the fault {name}"),
                    "",
                );
            }

            self.add_hits(faults);
            if let Some(live) = self.live_figures(recorder) {
                self.observer.progress(&live);
            }
        }
    }

    /// The step, and the recent figures of probes, named services, and the services with the most failures.
    fn live_figures(&self, recorder: &RunRecorder) -> Option<LiveFigures> {
        let outcome = self.outcome.borrow();
        let end = clock::now_millis() - LIVE_DELAY;
        let period = end - LIVE_PERIOD..end;
        let of_probes =
            self.probers.iter().map(|one| (Subject::Probe(one.probe().name.clone()), one.series().figures(&period)));
        let of_services = recorder.series().iter().map(|(subject, series)| (subject.clone(), series.figures(&period)));
        let mut all: Vec<_> = of_probes.chain(of_services).filter(|(_, figures)| figures.calls > 0).collect();
        all.sort_by_key(
            |(subject, figures)| if outcome.is_named(subject) { 0 } else { 1 + u8::from(figures.failed == 0) },
        );
        all.truncate(MAX_LIVE_SUBJECTS);

        let step = outcome.steps.iter().rfind(|step| step.period.start < end)?;
        Some(LiveFigures { elapsed: self.created.elapsed(), step: step.name.clone(), subjects: all })
    }

    /// The faults whose time is not over.
    fn running(&self) -> Vec<Arc<Fault>> {
        let outcome = self.outcome.borrow();
        let injected = self.injected.borrow();
        let running = injected.iter().zip(&outcome.faults).filter(|(_, run)| run.period.end > clock::now_millis());
        running.map(|(one, _)| Arc::clone(&one.fault)).collect()
    }

    /// Members behind a partition are missing in a report, and counters go with their document, so the maximum counts.
    fn add_hits(&self, report: Option<FaultsReport>) {
        let mut outcome = self.outcome.borrow_mut();
        let injected = self.injected.borrow();
        for (name, state) in report.into_iter().flat_map(|report| report.faults) {
            let latest = outcome.faults.iter_mut().zip(&*injected).rfind(|(run, _)| run.name == name);
            if let Some((run, _)) = latest.filter(|(_, one)| one.is_confirmed) {
                run.hits = run.hits.max(state.hits);
            }
        }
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

    /// Deletes the faults whose time is not over.
    async fn end_faults(&self) -> Result<(), RunError> {
        let names = self.running().iter().map(|fault| fault.name.clone()).collect::<Vec<_>>();
        let now = clock::now_millis();
        self.injected.borrow_mut().iter_mut().for_each(|one| one.is_deleted = true);
        let deleted = if names.is_empty() { Ok(()) } else { self.injector.delete(names).await };
        self.outcome.borrow_mut().faults.iter_mut().for_each(|run| cut_at(&mut run.period, now));
        deleted
    }

    /// A fault that was confirmed at the start of this query, and that no member has any more. Its time ends now.
    fn stopped_elsewhere(&self, confirmed: usize, report: &FaultsReport) -> Option<String> {
        let mut outcome = self.outcome.borrow_mut();
        let injected = self.injected.borrow();
        let now = clock::now_millis();
        let mut runs = outcome.faults.iter_mut().zip(&*injected).take(confirmed);
        let (run, _) =
            runs.find(|(run, one)| run.period.end > now && !one.is_deleted && !report.faults.contains_key(&run.name))?;
        cut_at(&mut run.period, now);
        Some(run.name.clone())
    }

    /// Gets the last seconds from all nodes, and waits for those that a partition had cut off.
    async fn collect(&self, recorder: &mut RunRecorder) {
        let end = self.outcome.borrow().period.end;
        let absent = self.injector.absent();
        let has_cut = self.injected.borrow().iter().any(|one| one.fault.links.is_some());
        loop {
            recorder.poll().await;
            let is_healed = !has_cut || recorder.silent().all(|node| absent.contains(node));
            if (is_healed && recorder.has_reached(end))
                || Duration::from_millis(clock::now_millis().saturating_sub(end)) > HEALING_TIMEOUT
            {
                break;
            }
            sleep(POLL_INTERVAL).await;
        }
        if has_cut {
            self.add_hits(self.injector.client().mesh_faults().await.ok());
        }
    }

    fn change_step(&self, change: impl FnOnce(&mut StepRun)) {
        self.outcome.borrow_mut().steps.last_mut().map(change);
    }
}

/// Judges the run, and returns the result. A failure without a message has its checks already.
fn conclude(outcome: &mut RunOutcome, scenario: &Scenario, played: Result<(), RunError>) -> Result<(), RunError> {
    if let Some(failure) = played.as_ref().err().filter(|failure| !failure.message.is_empty()) {
        let step = outcome.steps.last().filter(|step| !step.is_complete).map_or("run", |step| &step.name);
        let name = step.to_owned();
        let detail = failure.message.clone();
        outcome.checks.push(Check { name, result: CheckResult::Error, detail, at: outcome.period.end });
    }

    outcome.judge(scenario);
    let Some(Check { name, detail, .. }) = outcome.first_problem() else { return Ok(()) };
    let message = format!("{name}: {detail}");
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

fn timed_out(what: &str, limit: Duration) -> RunError {
    RunError::new(
        RunErrorKind::TimedOut,
        format!("{what} takes longer than {}", duration::format_compound(limit)),
        "raise its timeout",
    )
}

async fn sleep_until(unix_ms: u64) {
    sleep(Duration::from_millis(unix_ms.saturating_sub(clock::now_millis()) + 1)).await;
}

#[cfg(test)]
mod tests;
