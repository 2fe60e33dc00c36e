//! Plays a scenario: runs its steps and probes, shows the calls live, and always ends its faults and writes its reports.

use std::cell::RefCell;
use std::fs::File;
use std::io::{IsTerminal, Write};
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use clap::Args;
use futures_util::future::{join_all, try_join_all};
use serde::Serialize;
use serde_json::{Value, json};
use starling_experiment::{
    Check, CheckResult, FaultRun, FaultStep, Figures, Prober, RunOutcome, RunRecorder, Scenario, Step, StepAction,
    StepRun, Subject, VirtualHosts, When, html, junit, now_ms, run_to_end,
};
use starling_history::FaultsReport;
use starling_routes::{Fault, format_duration};
use tokio::time::{Instant, MissedTickBehavior, sleep, timeout};

use super::faults::{HEALING_TIMEOUT, Injector};
use crate::agent::ShutdownSignals;
use crate::args::path;
use crate::failure::{Exit, Failure};
use crate::output::{Format, Listing, column, millis, percent, print_document, print_result, sanitize, write_stdout};

/// A single fault is compared with the calls of this time before it, in milliseconds.
const BASELINE_PERIOD: u64 = 10_000;
/// Period of the live figures, and their distance from now, in which nodes deliver them. In milliseconds.
const LIVE_PERIOD: u64 = 2_000;
const LIVE_DELAY: u64 = 1_000;
/// Interval of the live figures if stderr is no terminal, in seconds.
const LOG_INTERVAL: u64 = 5;
const MAX_LIVE_SUBJECTS: usize = 3;
/// Time between two tests of a condition that the run waits for.
const POLL_INTERVAL: Duration = Duration::from_millis(250);

/// The files that a run writes.
#[derive(Debug, Args)]
pub(super) struct Reports {
    /// Write a report with a timeline, as one HTML file
    #[arg(long, value_name = "FILE", value_parser = path())]
    report: Option<PathBuf>,
    /// Write the checks as JUnit XML
    #[arg(long, value_name = "FILE", value_parser = path())]
    #[allow(clippy::doc_markdown, reason = "text of --help")]
    junit: Option<PathBuf>,
}

impl Reports {
    /// Removes the reports of an earlier run, so that CI does not show them if this one is refused.
    pub(super) fn remove_old(&self, scenario: &Path) -> Result<(), Failure> {
        let real = |path: &Path| path.canonicalize().unwrap_or_else(|_| path.to_owned());
        let files: Vec<_> = self.report.iter().chain(&self.junit).map(|file| real(file)).collect();
        if files.contains(&real(scenario)) || files.len() == 2 && files[0] == files[1] {
            return Err(Failure::new(Exit::Usage, "each report needs a file of its own", ""));
        }
        files.iter().filter(|file| file.is_file()).try_for_each(std::fs::remove_file)?;
        Ok(())
    }
}

/// Plays a scenario once, and records the result.
pub(super) struct Player<'r> {
    scenario: &'r Scenario,
    injector: Injector<'r>,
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

#[derive(Debug, Serialize)]
struct FigureRow {
    #[serde(flatten)]
    subject: Subject,
    step: String,
    #[serde(flatten)]
    figures: Figures,
}

const FIGURES: Listing<FigureRow> = Listing {
    columns: &[
        column("CALLS TO", |row| row.subject.to_string()),
        column("STEP", |row| row.step.clone()),
        column("SUCCESS", |row| percent(row.figures.success)),
        column("RPS", |row| format!("{:.1}", row.figures.rate)),
        column("P99", |row| millis(row.figures.p99)),
        column("FAILED", |row| row.figures.failed.to_string()),
        column("RETRIES", |row| row.figures.retries.to_string()),
    ],
    name: |row| row.subject.to_string(),
    empty: "no calls in this time",
};

const CHECKS: Listing<Check> = Listing {
    columns: &[
        column("RESULT", |check| check.result.as_str().to_owned()),
        column("CHECK", |check| check.name.clone()),
        column("MEASURED", |check| check.detail.clone()),
    ],
    name: |check| check.name.clone(),
    empty: "no checks",
};

impl<'r> Player<'r> {
    pub(super) fn new(scenario: &'r Scenario, injector: Injector<'r>, directory: &Path) -> Result<Self, Failure> {
        let (client, hosts) = (injector.target.global().client(), injector.target.hosts.as_ref());
        let probers = scenario.probes.iter().map(|probe| Prober::new(probe, client.clone(), hosts, directory));
        Ok(Self {
            scenario,
            probers: probers.collect::<Result<_, _>>()?,
            injector,
            created: Instant::now(),
            directory: directory.to_owned(),
            outcome: RefCell::default(),
            injected: RefCell::default(),
        })
    }

    /// `starling chaos run`.
    pub(super) async fn run_scenario(self, reports: &Reports) -> Result<(), Failure> {
        let target = self.injector.target;
        let (outcome, result) = Box::pin(self.run(reports, 0)).await?;
        let (format, rows) = (target.global.output, figure_rows(&outcome));
        let printed = if let Format::Table | Format::Wide = format {
            FIGURES
                .print(format, &rows)
                .and_then(|()| Ok(write_stdout("\n")?))
                .and_then(|()| CHECKS.print(format, &outcome.checks))
        } else if format == Format::Name {
            CHECKS.print(format, &outcome.checks)
        } else {
            let RunOutcome { name, checks, faults, .. } = &outcome;
            let verdict = outcome.verdict();
            print_document(
                format,
                &json!({ "name": name, "result": verdict, "checks": checks, "faults": faults, "figures": rows }),
            )
        };
        // The next scenario finds the hosts as this one did.
        if let Some(hosts) = &target.hosts
            && let Err(error) = hosts.restore(!is_interrupted(&result)).await
        {
            eprintln!("warning: the virtual hosts are not as before: {error:#}");
        }
        result.and(printed)
    }

    /// A command with a single fault, such as `starling chaos delay`.
    pub(super) async fn watch_fault(self, reports: &Reports) -> Result<(), Failure> {
        let format = self.injector.target.global.output;
        let (outcome, result) = Box::pin(self.run(reports, BASELINE_PERIOD)).await?;
        let Some(FaultRun { name, effect, hits, .. }) = outcome.faults.first() else { return result };
        let (figures, rows) =
            (figure_rows(&outcome), [("fault", name.clone()), ("effect", effect.clone()), ("hits", hits.to_string())]);
        let mut printed =
            print_result(format, name, &json!({ "fault": name, "hits": hits, "figures": figures }), &rows);
        if let Format::Table | Format::Wide = format {
            printed = printed.and_then(|()| Ok(write_stdout("\n")?)).and_then(|()| FIGURES.print(format, &figures));
        }
        result.and(printed)
    }

    /// Fails if the scenario is refused before anything has begun. Otherwise returns the record and the command's result.
    /// `before`: milliseconds of the past that the record includes.
    async fn run(self, reports: &Reports, before: u64) -> Result<(RunOutcome, Result<(), Failure>), Failure> {
        let mut signals = ShutdownSignals::listen_with_hangup()?;
        for step in &self.scenario.steps {
            if let StepAction::Fault(FaultStep { spec, .. }) = step.action() {
                self.injector.check(spec).await?;
            }
        }
        if self.injector.target.hosts.as_ref().is_some_and(|hosts| hosts.remaining() <= self.scenario.planned_time()) {
            let hint = "start them again, or with a longer `starling chaos up --for`";
            return Err(Failure::new(Exit::NotTested, "the virtual hosts end before the experiment would", hint));
        }
        // A path that cannot be written shows before the experiment, and no report of an earlier run remains.
        let files =
            [reports.report.as_deref().map(create).transpose()?, reports.junit.as_deref().map(create).transpose()?];
        let (start, target) = (now_ms(), self.injector.target);
        {
            let mut outcome = self.outcome.borrow_mut();
            (outcome.name, outcome.period.start) = (self.scenario.name.clone(), start - before);
            outcome.steps.extend((before > 0).then(|| StepRun {
                name: "before".to_owned(),
                period: start - before..start,
                is_complete: true,
            }));
        }
        // The agents of virtual hosts are queried directly, so that no partition hides them.
        let sources = match &target.hosts {
            Some(hosts) => hosts.all().iter().map(|host| (host.client(), vec![host.name.clone()])).collect(),
            None => vec![(target.global.client(), Vec::new())],
        };
        let (mut recorder, limit) = (RunRecorder::new(sources, start - before), self.scenario.timeout());
        let mut result = tokio::select! {
            biased;
            signal = signals.next() => Err(Failure::ended_by(signal, "")),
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
                signal = signals.next() => result = result.and(Err(Failure::ended_by(signal, ""))),
            }
        }
        let mut outcome = self.outcome.take();
        recorder.finish(&mut outcome, &self.injector.absent());
        for prober in self.probers.iter().filter(|prober| prober.probe().when() == When::Continuous) {
            outcome.series.insert(Subject::Probe(prober.probe().name.clone()), prober.series().clone());
        }
        if let Err(failure) = ended {
            result = result.inspect_err(|_| eprintln!("{failure}")).and(Err(failure));
        }
        let result = conclude(&mut outcome, self.scenario, result);
        outcome.warnings.iter().for_each(|warning| eprintln!("warning: {}", sanitize(warning)));
        let write = |(file, render): (Option<File>, fn(&RunOutcome) -> String)| {
            file.map_or(Ok(()), |mut file| file.write_all(render(&outcome).as_bytes()))
        };
        let written = files.into_iter().zip([html, junit]).try_for_each(write);
        Ok((
            outcome,
            result.and(written.map_err(|error| Failure::failed(format!("the report was not written: {error}")))),
        ))
    }

    async fn play(&self) -> Result<(), Failure> {
        let at_start = |prober: &Prober| match prober.probe().when() {
            When::Continuous => prober.probe().during.is_empty(),
            when => matches!(when, When::Start | When::Edge),
        };
        if !self.check_probes("start", CheckResult::Error, at_start).await {
            return Err(Failure::new(
                Exit::NotTested,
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
                period: now_ms()..u64::MAX,
                is_complete: false,
            });
            let cause = RefCell::new(String::new());
            match timeout(step.timeout(), self.play_step(step, &cause)).await {
                Ok(result) => result.map_err(|failure| failure.with_exit(Exit::NotTested))?,
                Err(_) => return Err(timed_out(&format!("the step{}", cause.take()), step.timeout())),
            }
            self.change_step(|run| (run.period.end, run.is_complete) = (now_ms().max(run.period.start), true));
        }
        join_all(self.probers.iter().map(Prober::drain)).await;
        self.add_hits(self.injector.target.global().client().mesh_faults().await.ok());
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
            Check { name: format!("{time}: probe {}", prober.probe().name), result, detail, at: now_ms() }
        };
        let checks = join_all(self.probers.iter().filter(|prober| is_selected(prober)).map(check)).await;
        let have_passed = checks.iter().all(|check| check.result == CheckResult::Passed);
        self.outcome.borrow_mut().checks.extend(checks);
        have_passed
    }

    /// `cause` gets the reason why the step still waits.
    async fn play_step(&self, step: &Step, cause: &RefCell<String>) -> Result<(), Failure> {
        let hosts = self.injector.target.hosts.as_ref();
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
                try_join_all(run).await.map_err(Failure::failed)?;
            }
            StepAction::Change(change, processes) => {
                hosts.expect("the names were checked").change(change, processes).await?;
            }
        }
        Ok(())
    }

    /// Returns when the fault has begun. `begins_step`: the step's figures begin with it.
    async fn inject(&self, step: &Step, spec: &Value, begins_step: bool) -> Result<(), Failure> {
        let injection = self.injector.sign(spec).await?;
        let (fault, period) = (Arc::clone(&injection.fault), injection.period.clone());
        eprintln!(
            "{}: {fault}, for {}; Ctrl-C ends it",
            injection.id(),
            format_duration(Duration::from_millis(period.end - period.start))
        );
        // Recorded first, so that it is deleted if the run ends while it is being published.
        let run = FaultRun { name: injection.id(), effect: fault.to_string(), hits: 0, period: period.clone() };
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
        self.injector.publish(injection).await?;
        self.injected.borrow_mut().iter_mut().for_each(|one| one.is_confirmed = true);
        sleep_until(period.start).await;
        Ok(())
    }

    /// Waits until the last fault of a step has ended.
    async fn wait_for_end(&self, step: &str) -> Result<(), Failure> {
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
    async fn watch(&self, recorder: &mut RunRecorder) -> Failure {
        let (mut ticks, mut next_line) = (tokio::time::interval(Duration::from_secs(1)), Instant::now());
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        loop {
            ticks.tick().await;
            let (running, client) = (self.running(), self.injector.target.global().client());
            let own: Vec<&Fault> = running.iter().map(|fault| &**fault).collect();
            let confirmed = self.injected.borrow().iter().filter(|one| one.is_confirmed).count();
            // The agent may restart meanwhile, so errors do not end the run.
            let faults = async { if own.is_empty() { None } else { client.mesh_faults().await.ok() } };
            let (excess, (), faults) = tokio::join!(self.injector.excess_now(&own), recorder.poll(), faults);
            if let Ok(Some(excess)) = excess {
                return Failure::new(
                    Exit::NotTested,
                    format!("the blast radius is exceeded: {excess}"),
                    "--force lifts the limit",
                );
            }
            if let Some(name) = faults
                .as_ref()
                .filter(|all| !all.members.is_empty())
                .and_then(|all| self.stopped_elsewhere(confirmed, all))
            {
                return Failure::new(Exit::NotTested, format!("another command has stopped the fault {name}"), "");
            }
            self.add_hits(faults);
            if Instant::now() >= next_line
                && let Some(line) = self.live_line(recorder)
            {
                eprintln!("{}", sanitize(&line));
                next_line = Instant::now()
                    + Duration::from_secs(if std::io::stderr().is_terminal() { 0 } else { LOG_INTERVAL });
            }
        }
    }

    /// The step, and the recent figures of probes, named services, and the services with the most failures.
    fn live_line(&self, recorder: &RunRecorder) -> Option<String> {
        let (outcome, end) = (self.outcome.borrow(), now_ms() - LIVE_DELAY);
        let period = end - LIVE_PERIOD..end;
        let of_probes =
            self.probers.iter().map(|one| (Subject::Probe(one.probe().name.clone()), one.series().figures(&period)));
        let of_services = recorder.series().iter().map(|(subject, series)| (subject.clone(), series.figures(&period)));
        let mut all: Vec<_> = of_probes.chain(of_services).filter(|(_, figures)| figures.calls > 0).collect();
        all.sort_by_key(
            |(subject, figures)| if outcome.is_named(subject) { 0 } else { 1 + u8::from(figures.failed == 0) },
        );
        let cells = all.iter().take(MAX_LIVE_SUBJECTS).map(|(subject, Figures { success, rate, p99, .. })| {
            format!("{subject} {:>7} {rate:>4.0}/s p99 {:>8}", percent(*success), millis(*p99))
        });
        let cells = Some(cells.collect::<Vec<_>>().join(" | ")).filter(|cells| !cells.is_empty());
        let step = outcome.steps.iter().rfind(|step| step.period.start < end)?;
        let width = self.scenario.steps.iter().map(|step| step.name.chars().count()).max().unwrap_or(0);
        let seconds = self.created.elapsed().as_secs();
        Some(format!("{seconds:>4}s  {:width$}  {}", step.name, cells.as_deref().unwrap_or("no calls")))
    }

    /// The faults whose time is not over.
    fn running(&self) -> Vec<Arc<Fault>> {
        let (outcome, injected) = (self.outcome.borrow(), self.injected.borrow());
        let running = injected.iter().zip(&outcome.faults).filter(|(_, run)| run.period.end > now_ms());
        running.map(|(one, _)| Arc::clone(&one.fault)).collect()
    }

    /// Members behind a partition are missing in a report, and counters go with their document, so the maximum counts.
    fn add_hits(&self, report: Option<FaultsReport>) {
        let (mut outcome, injected) = (self.outcome.borrow_mut(), self.injected.borrow());
        for (name, state) in report.into_iter().flat_map(|report| report.faults) {
            let latest = outcome.faults.iter_mut().zip(&*injected).rfind(|(run, _)| run.name == name);
            if let Some((run, _)) = latest.filter(|(_, one)| one.is_confirmed) {
                run.hits = run.hits.max(state.hits);
            }
        }
    }

    /// Ends the time of the run and of its last step.
    fn end_time(&self) {
        let (RunOutcome { period, steps, .. }, now) = (&mut *self.outcome.borrow_mut(), now_ms());
        period.end = now;
        for step in steps {
            cut_at(&mut step.period, now);
        }
    }

    /// Deletes the faults whose time is not over.
    async fn end_faults(&self) -> Result<(), Failure> {
        let (names, now) = (self.running().iter().map(|fault| fault.name.clone()).collect::<Vec<_>>(), now_ms());
        self.injected.borrow_mut().iter_mut().for_each(|one| one.is_deleted = true);
        let deleted = if names.is_empty() { Ok(()) } else { self.injector.delete(names).await };
        self.outcome.borrow_mut().faults.iter_mut().for_each(|run| cut_at(&mut run.period, now));
        deleted.map_err(|failure| failure.with_exit(Exit::NotTested))
    }

    /// A fault that was confirmed at the start of this query, and that no member has any more. Its time ends now.
    fn stopped_elsewhere(&self, confirmed: usize, report: &FaultsReport) -> Option<String> {
        let (mut outcome, injected, now) = (self.outcome.borrow_mut(), self.injected.borrow(), now_ms());
        let mut runs = outcome.faults.iter_mut().zip(&*injected).take(confirmed);
        let (run, _) =
            runs.find(|(run, one)| run.period.end > now && !one.is_deleted && !report.faults.contains_key(&run.name))?;
        cut_at(&mut run.period, now);
        Some(run.name.clone())
    }

    /// Gets the last seconds from all nodes, and waits for those that a partition had cut off.
    async fn collect(&self, recorder: &mut RunRecorder) {
        let (end, absent) = (self.outcome.borrow().period.end, self.injector.absent());
        let has_cut = self.injected.borrow().iter().any(|one| one.fault.links.is_some());
        loop {
            recorder.poll().await;
            let is_healed = !has_cut || recorder.silent().all(|node| absent.contains(node));
            if (is_healed && recorder.has_reached(end))
                || Duration::from_millis(now_ms().saturating_sub(end)) > HEALING_TIMEOUT
            {
                break;
            }
            sleep(POLL_INTERVAL).await;
        }
        if has_cut {
            self.add_hits(self.injector.target.global().client().mesh_faults().await.ok());
        }
    }

    fn change_step(&self, change: impl FnOnce(&mut StepRun)) {
        self.outcome.borrow_mut().steps.last_mut().map(change);
    }
}

/// Judges the run, and returns the result of the command. A failure without a message has its checks already.
fn conclude(outcome: &mut RunOutcome, scenario: &Scenario, played: Result<(), Failure>) -> Result<(), Failure> {
    if let Some(failure) = played.as_ref().err().filter(|failure| !failure.message().is_empty()) {
        let step = outcome.steps.last().filter(|step| !step.is_complete).map_or("run", |step| &step.name);
        let (name, detail) = (step.to_owned(), failure.message().to_owned());
        outcome.checks.push(Check { name, result: CheckResult::Error, detail, at: outcome.period.end });
    }
    outcome.judge(scenario);
    let Some(Check { name, detail, .. }) = outcome.first_problem() else { return Ok(()) };
    let message = sanitize(&format!("{name}: {detail}"));
    let exit = if outcome.verdict() == CheckResult::Error { Exit::NotTested } else { Exit::Failed };
    Err(played.err().unwrap_or_else(|| Failure::new(exit, "", "")).with_message(message))
}

fn is_interrupted(result: &Result<(), Failure>) -> bool {
    result.as_ref().is_err_and(|failure| matches!(failure.exit(), Exit::Interrupted | Exit::Terminated | Exit::HungUp))
}

fn cut_at(period: &mut Range<u64>, end: u64) {
    *period = period.start.min(end)..period.end.min(end);
}

fn figure_rows(outcome: &RunOutcome) -> Vec<FigureRow> {
    let row = |(subject, step, figures): (&Subject, &StepRun, _)| FigureRow {
        subject: subject.clone(),
        step: step.name.clone(),
        figures,
    };
    outcome.table().into_iter().map(row).collect()
}

fn timed_out(what: &str, limit: Duration) -> Failure {
    Failure::new(Exit::TimedOut, format!("{what} takes longer than {}", format_duration(limit)), "raise its timeout")
}

fn create(file: &Path) -> Result<File, Failure> {
    File::create(file).map_err(|error| Failure::new(Exit::Usage, format!("{}: {error}", file.display()), ""))
}

async fn sleep_until(unix_ms: u64) {
    sleep(Duration::from_millis(unix_ms.saturating_sub(now_ms()) + 1)).await;
}
