//! The faults of the goodput experiment, and their schedules.

use std::fmt;
use std::time::Duration;

use serde::Serialize;

use crate::backend::Behavior;
use crate::offer::LoadPhase;

/// A fault of the goodput experiment.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, clap::ValueEnum)]
#[serde(rename_all = "lowercase")]
pub enum Fault {
    /// No fault.
    None,
    /// Three backends are killed, and restarted at the end.
    Crash,
    /// Three backends accept requests and never respond.
    Hang,
    /// Three backends take ten times as long.
    Slow,
    /// Three backends respond immediately with 500 or 503.
    Errors,
    /// Three backends are down for five of every ten seconds.
    Flap,
    /// One backend responds to every tenth request with 500, and passes its health checks.
    Grey,
    /// The link of one backend's host drops all packets.
    Node,
    /// Each backend in turn gets SIGTERM and is restarted.
    Roll,
    /// The load is 150 % of the capacity.
    Overload,
}

/// An action on the backend with this index.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Step {
    /// Sends SIGKILL.
    Kill(usize),
    /// Restarts the backend.
    Start(usize),
    /// Injects or ends a fault.
    SetBehavior(usize, Behavior),
    /// Sends SIGTERM.
    Terminate(usize),
    /// Takes the link of its host down.
    LinkDown(usize),
    /// Brings the link up again.
    LinkUp(usize),
}

/// A step, and its time since the start of the fault.
pub type TimedStep = (Duration, Step);

/// Backends that the faults affect.
const VICTIMS: [usize; 3] = [1, 4, 7];
/// Time that a flapping backend is down, and then up.
const FLAP_INTERVAL: Duration = Duration::from_secs(5);
const OVERLOAD_FACTOR: f64 = 1.5;

impl Fault {
    /// The steps of the fault in chronological order, for ten or more backends. The last steps restore all backends.
    pub fn schedule(self, backends: usize, lasts: Duration) -> Vec<TimedStep> {
        let behaviors = |behavior: fn(usize) -> Behavior| {
            let begin =
                VICTIMS.into_iter().map(move |victim| (Duration::ZERO, Step::SetBehavior(victim, behavior(victim))));
            begin
                .chain(VICTIMS.into_iter().map(|victim| (lasts, Step::SetBehavior(victim, Behavior::Healthy))))
                .collect()
        };
        match self {
            Self::None | Self::Overload => Vec::new(),
            Self::Crash => down(Duration::ZERO, lasts),
            Self::Hang => behaviors(|_| Behavior::Hang),
            Self::Slow => behaviors(|_| Behavior::Slow(10)),
            Self::Errors => behaviors(|victim| Behavior::Fail(if victim % 2 == 0 { 500 } else { 503 })),
            Self::Flap => {
                let times =
                    u32::try_from(lasts.as_millis().div_ceil((FLAP_INTERVAL * 2).as_millis())).unwrap_or(u32::MAX);
                (0..times)
                    .flat_map(|time| down(FLAP_INTERVAL * 2 * time, lasts.min(FLAP_INTERVAL * (2 * time + 1))))
                    .collect()
            }
            Self::Grey => vec![
                (Duration::ZERO, Step::SetBehavior(VICTIMS[0], Behavior::Grey(10))),
                (lasts, Step::SetBehavior(VICTIMS[0], Behavior::Healthy)),
            ],
            Self::Node => vec![(Duration::ZERO, Step::LinkDown(VICTIMS[0])), (lasts, Step::LinkUp(VICTIMS[0]))],
            Self::Roll => {
                let slot = lasts / u32::try_from(backends).unwrap_or(u32::MAX).max(1);
                let turn = (0..).zip(0..backends).map(|(turn, backend)| (slot * turn, backend));
                turn.flat_map(|(at, backend)| [(at, Step::Terminate(backend)), (at + slot / 2, Step::Start(backend))])
                    .collect()
            }
        }
    }

    /// Minimum duration for a meaningful result.
    pub const fn min_duration(self) -> Duration {
        match self {
            // Down, up, and down again.
            Self::Flap => FLAP_INTERVAL.saturating_mul(3),
            _ => Duration::ZERO,
        }
    }

    /// The load before, during and after the fault.
    pub fn phases(self, rate: f64, capacity: f64, [before, lasts, after]: [Duration; 3]) -> [LoadPhase; 3] {
        let within = if self == Self::Overload { OVERLOAD_FACTOR * capacity } else { rate };
        [LoadPhase { lasts: before, rate }, LoadPhase { lasts, rate: within }, LoadPhase { lasts: after, rate }]
    }
}

impl fmt::Display for Fault {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::None => "none",
            Self::Crash => "3 of 10 crash",
            Self::Hang => "3 hang",
            Self::Slow => "3 slow by 10x",
            Self::Errors => "3 fail fast",
            Self::Flap => "3 flap, 5 s each",
            Self::Grey => "1 grey",
            Self::Node => "1 node lost",
            Self::Roll => "rolling restart",
            Self::Overload => "overload, 150 %",
        })
    }
}

fn down(from: Duration, until: Duration) -> Vec<TimedStep> {
    let kill = VICTIMS.map(|victim| (from, Step::Kill(victim)));
    kill.into_iter().chain(VICTIMS.map(|victim| (until, Step::Start(victim)))).collect()
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use clap::ValueEnum;

    use super::*;

    /// Backends that are still faulty after all steps.
    fn left(schedule: &[TimedStep]) -> BTreeMap<usize, String> {
        let mut left = BTreeMap::new();
        for (_, step) in schedule {
            match step {
                Step::Kill(n) | Step::Terminate(n) | Step::LinkDown(n) => drop(left.insert(*n, format!("{step:?}"))),
                Step::SetBehavior(n, behavior) if *behavior != Behavior::Healthy => {
                    left.insert(*n, format!("{step:?}"));
                }
                Step::Start(n) | Step::LinkUp(n) | Step::SetBehavior(n, _) => drop(left.remove(n)),
            }
        }
        left
    }

    #[test]
    fn schedules_are_sorted_and_restore_all_backends() {
        for seconds in [4, 10, 20, 33] {
            let lasts = Duration::from_secs(seconds);
            for fault in Fault::value_variants() {
                let schedule = fault.schedule(10, lasts);
                assert!(schedule.is_sorted_by_key(|(at, _)| *at), "{fault}: {schedule:?}");
                assert!(schedule.iter().all(|(at, _)| *at <= lasts), "{fault}: {schedule:?}");
                assert_eq!(left(&schedule), BTreeMap::new(), "{fault}");
            }
        }
    }

    #[test]
    fn flapping_backend_is_down_for_five_of_ten_seconds() {
        let schedule = Fault::Flap.schedule(10, Duration::from_secs(20));
        let of_one: Vec<(u64, Step)> = schedule
            .iter()
            .filter(|(_, step)| matches!(step, Step::Kill(1) | Step::Start(1)))
            .map(|(at, step)| (at.as_secs(), *step))
            .collect();
        assert_eq!(of_one, [(0, Step::Kill(1)), (5, Step::Start(1)), (10, Step::Kill(1)), (15, Step::Start(1))]);
    }

    #[test]
    fn rolling_restart_terminates_each_backend_once() {
        let schedule = Fault::Roll.schedule(10, Duration::from_secs(20));
        let ended: Vec<usize> = schedule
            .iter()
            .filter_map(|(_, step)| if let Step::Terminate(n) = step { Some(*n) } else { None })
            .collect();
        assert_eq!(ended, (0..10).collect::<Vec<_>>());
    }

    #[test]
    fn overload_is_150_percent_of_capacity_during_the_fault() {
        let times = [10, 20, 5].map(Duration::from_secs);
        let rates = |fault: Fault| fault.phases(600.0, 1000.0, times).map(|phase| phase.to_string());
        assert_eq!(rates(Fault::Overload), ["10:600", "20:1500", "5:600"]);
        assert_eq!(rates(Fault::Crash), ["10:600", "20:600", "5:600"]);
    }
}
