//! The report of a step, and the steps that work with any [`Agents`].

use std::time::{Duration, Instant};
use std::{fmt, thread};

use serde::Serialize;

use super::agents::Agents;
use crate::usage::{self, Machine};

pub(super) const STEP_TIMEOUT: Duration = Duration::from_mins(10);
pub(super) const TABLE_HEADER: &str = "| step | s | result |\n| --- | ---: | --- |";

const START_INTERVAL: Duration = Duration::from_millis(20);
const JOIN_POLL_INTERVAL: Duration = Duration::from_millis(100);
/// Anti-entropy goes on for some rounds after the last change.
const SETTLE_TIME: Duration = Duration::from_secs(20);
const MAX_KILLS: usize = 5;
const KILL_INTERVAL: Duration = Duration::from_secs(5);
const DETECTION_POLL_INTERVAL: Duration = Duration::from_millis(20);

#[derive(Debug, Serialize)]
pub(super) struct StepReport {
    step: String,
    seconds: f64,
    pub(super) passed: bool,
    result: String,
}

impl StepReport {
    /// `run` returns whether the step passed, and its result.
    pub(super) fn of(step: &str, run: impl FnOnce() -> (bool, String)) -> Self {
        let began = Instant::now();
        let (passed, result) = run();
        Self { step: step.to_owned(), seconds: began.elapsed().as_secs_f64(), passed, result }
    }
}

impl fmt::Display for StepReport {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let verdict = if self.passed { "" } else { "FAILED: " };
        write!(f, "| {} | {:.1} | {verdict}{} |", self.step, self.seconds, self.result)
    }
}

/// Measures convergence, idle cost and failure detection. `program` labels the steps.
pub(super) fn gossip(program: &str, mut agents: impl Agents, idle_time: Duration) -> Vec<StepReport> {
    let mut steps = vec![start_in_turn(&mut agents)];
    if steps[0].passed {
        steps.push(idle(&mut agents, idle_time));
        steps.push(kill_in_turn(&mut agents));
    }

    for report in &mut steps {
        report.step = format!("{program}: {}", report.step);
    }
    steps
}

fn start_in_turn(agents: &mut impl Agents) -> StepReport {
    let count = agents.count();

    // A Serf agent that misses the seed retries only after 30 s.
    agents.start(0);
    let has_seed = holds_in_time(JOIN_POLL_INTERVAL, || agents.listed_members(0).alive == 1);
    for number in 1..count {
        agents.start(number);
        thread::sleep(START_INTERVAL);
    }

    StepReport::of("convergence after the last start", || {
        let is_complete = || (0..count).all(|number| agents.listed_members(number).alive == count);
        let has_converged = has_seed && holds_in_time(JOIN_POLL_INTERVAL, is_complete);

        let cpu_ms = agents.mean(usage::cpu_seconds) * 1e3;
        let sent_kb = sent_bytes(agents) / 1e3;
        (has_converged, format!("{cpu_ms:.0} ms of CPU and {sent_kb:.0} KB sent for each agent"))
    })
}

pub(super) fn idle(agents: &mut impl Agents, lasts: Duration) -> StepReport {
    thread::sleep(SETTLE_TIME);

    StepReport::of("idle", || {
        let machine = Machine::now();
        let cpu_before = agents.mean(usage::cpu_seconds);
        let sent_before = sent_bytes(agents);
        thread::sleep(lasts);

        let cpu = (agents.mean(usage::cpu_seconds) - cpu_before) / lasts.as_secs_f64() * 100.0;
        let sent = (sent_bytes(agents) - sent_before) / lasts.as_secs_f64();
        let resident = agents.mean(|pid| usage::memory(pid, "VmRSS") as f64) / 1e6;
        let pss = agents.mean(|pid| usage::proportional_memory(pid) as f64) / 1e6;

        let memory = format!("{resident:.1} MB (PSS {pss:.1} MB)");
        let warning = if machine.was_contended_until(&Machine::now()) { " (contended)" } else { "" };
        (true, format!("{cpu:.2} % of a core, {sent:.0} B/s and {memory} for each agent{warning}"))
    })
}

/// Kills the last agents. Fails if a survivor misses a kill, or lists a running member as down at the end.
fn kill_in_turn(agents: &mut impl Agents) -> StepReport {
    let count = agents.count();
    let kills = MAX_KILLS.min(count / 2);
    let survivors = count - kills;

    StepReport::of(&format!("`kill -9` of {kills} agents in turn"), || {
        let mut first = Vec::new();
        let mut last = Vec::new();

        for victim in (survivors..count).rev() {
            let detections = kill(agents, victim);
            if detections.len() < victim {
                return (false, format!("{} of {victim} agents detected a kill", detections.len()));
            }

            first.push(detections[0].as_secs_f64());
            last.push(detections[victim - 1].as_secs_f64());
            thread::sleep(KILL_INTERVAL);
        }

        if (0..survivors).any(|number| agents.listed_members(number).down > kills) {
            return (false, "a running member is listed as down".to_owned());
        }

        let slowest = last.iter().copied().fold(0.0, f64::max);
        let [first, last] = [first, last].map(|times| times.iter().sum::<f64>() / kills as f64);
        (true, format!("mean detection: first {first:.1} s, by all agents {last:.1} s; slowest {slowest:.1} s"))
    })
}

/// Kills the last running agent. Returns the times until the others list it as down, in ascending order.
fn kill(agents: &mut impl Agents, victim: usize) -> Vec<Duration> {
    agents.process(victim).kill9();
    let killed = Instant::now();
    let dead = agents.count() - victim;

    let mut unaware: Vec<_> = (0..victim).collect();
    let mut detections = Vec::new();
    holds_in_time(DETECTION_POLL_INTERVAL, || {
        let aware = unaware.extract_if(.., |number| agents.listed_members(*number).down >= dead);
        detections.extend(aware.map(|_| killed.elapsed()));
        unaware.is_empty()
    });
    detections
}

fn sent_bytes(agents: &mut impl Agents) -> f64 {
    agents.mean(|pid| usage::sent_bytes(pid) as f64)
}

/// Polls a condition for up to [`STEP_TIMEOUT`].
pub(super) fn holds_in_time(interval: Duration, mut condition: impl FnMut() -> bool) -> bool {
    let deadline = Instant::now() + STEP_TIMEOUT;
    while !condition() {
        if Instant::now() >= deadline {
            return false;
        }
        thread::sleep(interval);
    }
    true
}
