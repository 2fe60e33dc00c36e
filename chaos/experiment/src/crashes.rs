//! The programs of virtual hosts that have ended although no step has stopped them.

use std::ops::Range;

use crate::check::{Check, CheckResult};
use crate::note::{NoteKind, NoteSource};
use crate::outcome::RunOutcome;
use crate::scenario::{Scenario, StepAction};
use crate::virtual_hosts::{Exit, Program, VirtualHosts};

/// A program may end this long after the command that has requested its shutdown, in milliseconds.
const SHUTDOWN_TIME: u64 = 5_000;

/// An error for each program that has crashed before the run.
pub(crate) fn check_before(hosts: &VirtualHosts, scenario: &Scenario, outcome: &mut RunOutcome) {
    for program in hosts.programs() {
        let Some(exit) = program.current_exit().filter(|exit| exit.at < outcome.period.start) else { continue };
        if program.has_finished_with(&exit) {
            continue;
        }

        let source = source_of(&program);
        if exit.status.may_be_requested() || may_crash(scenario, &program) {
            outcome.warnings.push(format!("{source} had ended before the run, with {}", exit.status));
        } else {
            let check = Check::new(CheckResult::Error, outcome.period.start, describe(&exit, "before the run"));
            outcome.checks.push(check.named(format!("start: {source}")));
        }
        outcome.notes.push(source.note(outcome.period.start, &final_output(&exit), true));
    }
}

/// A note for each program that has ended in the run, and a failed check if it has crashed.
pub(crate) fn check_during(hosts: &VirtualHosts, scenario: &Scenario, outcome: &mut RunOutcome) {
    let runs_command =
        |name: &str| scenario.steps.iter().any(|step| step.name == name && matches!(step.action(), StepAction::Run(_)));
    let commands = outcome.steps.iter().filter(|step| runs_command(&step.name));
    let commands: Vec<Range<u64>> = commands.map(|step| step.period.start..step.period.end + SHUTDOWN_TIME).collect();

    for program in hosts.programs() {
        for exit in program.exits().into_iter().filter(|exit| exit.at >= outcome.period.start) {
            let is_requested =
                exit.status.may_be_requested() && commands.iter().any(|period| period.contains(&exit.at));
            let is_crash = !is_requested && !program.has_finished_with(&exit);

            let source = source_of(&program);
            if is_crash && !may_crash(scenario, &program) {
                let detail = describe(&exit, &format!("at {:.1}s", outcome.seconds(exit.at)));
                let check = Check::new(CheckResult::Failed, exit.at, detail);
                outcome.checks.push(check.named(format!("{source}: keeps running")));
            }
            outcome.notes.push(source.note(exit.at, &final_output(&exit), is_crash));
        }
    }
}

fn may_crash(scenario: &Scenario, program: &Program<'_>) -> bool {
    scenario.may_crash.iter().any(|name| name == program.name())
}

fn source_of(program: &Program<'_>) -> NoteSource {
    NoteSource::new(NoteKind::Program, program.name(), Some(&program.host.name))
}

fn describe(exit: &Exit, time: &str) -> String {
    let last_line =
        exit.log.lines().rfind(|line| !line.trim().is_empty()).map(|line| format!(": {:.200}", line.trim()));
    starling_config::without_secrets(&format!("it ended with {} {time}{}", exit.status, last_line.unwrap_or_default()))
}

fn final_output(exit: &Exit) -> String {
    format!("{}\nended with {}", exit.log, exit.status).trim_start().to_owned()
}
