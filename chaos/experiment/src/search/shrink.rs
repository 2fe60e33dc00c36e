//! Looks for a shorter schedule that fails in the same way.
//!
//! Failures depend on timing. One failed run therefore accepts a candidate, but a pass proves little, and rejected
//! candidates get further runs while time remains.

use std::collections::HashMap;
use std::time::Duration;

use super::options::MIN_FAULT_TIME;
use super::schedule::{Episode, Schedule};

const MAX_TRIES: usize = 3;
const MAX_CONFIRMATIONS: usize = 5;

/// Plays schedules on fresh hosts.
pub trait Replayer {
    /// The evidence of a failed run.
    type Evidence;

    /// Plays a schedule once.
    fn replay(&mut self, schedule: &Schedule, purpose: Purpose) -> impl Future<Output = Replay<Self::Evidence>>;

    /// The schedule of this evidence is the shortest one so far.
    fn accept(&mut self, evidence: &Self::Evidence);

    /// Time since the shrinking began.
    fn elapsed(&self) -> Duration;
}

/// The reason for a replay.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Purpose {
    /// A failure makes the schedule a candidate for the result.
    Shorten,
    /// The run counts toward the failure rate of the result.
    Confirm,
}

/// The outcome of a replay.
#[derive(Debug)]
pub enum Replay<E> {
    /// The same check has failed.
    Reproduced(E),
    /// That check has not failed.
    NotReproduced,
    /// The user has ended the search, or no further run is possible.
    Stopped,
}

/// The shortest schedule that was found.
#[derive(Debug)]
pub struct Shrunk<E> {
    /// The original schedule, if no shorter one has failed.
    pub schedule: Schedule,
    /// The evidence of its first failure.
    pub evidence: E,
    /// Runs after the schedule was chosen. The earlier ones do not count, because they were selected for failing.
    pub replays: usize,
    /// The replays that failed.
    pub failures: usize,
    /// The time ended before each shorter candidate had been tried.
    pub is_out_of_time: bool,
}

/// A shorter version of a schedule.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Candidate {
    pub(super) schedule: Schedule,
    /// The number of runs in a row that must fail.
    required_failures: usize,
}

impl Candidate {
    /// Candidates with the same identity share their tries. All that remove every fault of `best` are one, whatever their time.
    fn identity(&self, best: &Schedule) -> Option<Schedule> {
        let removes_all_faults = self.schedule.episodes.is_empty() && !best.episodes.is_empty();
        (!removes_all_faults).then(|| self.schedule.clone())
    }
}

/// Shrinks a failed schedule. No run starts after `budget`, of which a third is reserved for the failure rate. `suspect`
/// is the number of the last episode that began before the failure.
pub async fn shrink<R: Replayer>(
    replayer: &mut R,
    schedule: Schedule,
    evidence: R::Evidence,
    suspect: usize,
    budget: Duration,
) -> Shrunk<R::Evidence> {
    let mut best = Shrunk { schedule, evidence, replays: 0, failures: 0, is_out_of_time: false };
    let mut earlier = Vec::new();
    let mut tries: HashMap<Option<Schedule>, usize> = HashMap::new();

    // Each pass takes the first of the candidates that have had the fewest runs.
    while let Some(candidate) = (candidates(&best.schedule, suspect).into_iter())
        .min_by_key(|candidate| tries.get(&candidate.identity(&best.schedule)).copied().unwrap_or(0))
    {
        let count = tries.entry(candidate.identity(&best.schedule)).or_default();
        if *count == MAX_TRIES || replayer.elapsed() >= budget / 3 * 2 {
            best.is_out_of_time = *count == 0;
            break;
        }
        *count += 1;

        match try_candidate(replayer, &candidate).await {
            Replay::Reproduced(evidence) => {
                replayer.accept(&evidence);
                let shorter = Shrunk { schedule: candidate.schedule, evidence, ..best };
                earlier.push(std::mem::replace(&mut best, shorter));
            }
            Replay::NotReproduced => {}
            Replay::Stopped => return best,
        }
    }

    loop {
        while best.replays < MAX_CONFIRMATIONS && replayer.elapsed() < budget {
            match replayer.replay(&best.schedule, Purpose::Confirm).await {
                Replay::Reproduced(_) => best.failures += 1,
                Replay::NotReproduced => {}
                Replay::Stopped => return best,
            }
            best.replays += 1;
        }

        // A schedule that never fails again was accepted by luck.
        if best.failures > 0 || best.replays == 0 {
            return best;
        }
        let Some(previous) = earlier.pop() else { return best };
        replayer.accept(&previous.evidence);
        best = Shrunk { is_out_of_time: best.is_out_of_time, ..previous };
    }
}

async fn try_candidate<R: Replayer>(replayer: &mut R, candidate: &Candidate) -> Replay<R::Evidence> {
    let mut replay = replayer.replay(&candidate.schedule, Purpose::Shorten).await;
    for _ in 1..candidate.required_failures {
        if matches!(replay, Replay::Reproduced(_)) {
            replay = replayer.replay(&candidate.schedule, Purpose::Shorten).await;
        }
    }
    replay
}

/// The shorter versions of a schedule, the most promising first. Only whole episodes and faults are removed, so that each
/// is valid.
pub(super) fn candidates(schedule: &Schedule, suspect: usize) -> Vec<Candidate> {
    let Schedule { lead_in, episodes } = schedule;
    let with = |episodes: Vec<Episode>| Schedule { lead_in: *lead_in, episodes };
    let changed = |index: usize, episode: Episode| {
        let mut changed = episodes.clone();
        changed[index] = episode;
        with(changed)
    };

    // Some stores need no fault. The time of the replaced episodes gives them the same chance to fail.
    let calm = Schedule { lead_in: schedule.time(), episodes: Vec::new() };
    let mut fewer = Vec::new();

    let (before, after): (Vec<_>, Vec<_>) = episodes.iter().partition(|episode| episode.number <= suspect);
    fewer.extend(before.into_iter().rev().chain(after).map(|episode| with(vec![episode.clone()])));

    // Delta debugging drops halves, quarters, and so on.
    let mut size = episodes.len();
    while size > 1 {
        size = size.div_ceil(2);
        for start in (0..episodes.len()).step_by(size).rev() {
            fewer.push(with([&episodes[..start], &episodes[episodes.len().min(start + size)..]].concat()));
        }
    }

    let mut faster = Vec::new();
    for (index, episode) in episodes.iter().enumerate() {
        if episode.link_fault.is_some() && episode.process_fault.is_some() {
            fewer.push(changed(index, Episode { process_fault: None, ..episode.clone() }));
            fewer.push(changed(index, Episode { link_fault: None, ..episode.clone() }));
        }
        faster.push(changed(index, Episode { time: halved(episode.time), ..episode.clone() }));
        faster.push(changed(index, Episode { calm: halved(episode.calm), ..episode.clone() }));
    }
    if episodes.is_empty() {
        faster.push(Schedule { lead_in: halved(*lead_in), episodes: Vec::new() });
    }

    // With a single failure for shorter times, shrinking would drift toward schedules that rarely fail. A single lucky
    // failure without faults would end the search for the episode that fails reliably.
    let calm = Candidate { schedule: calm, required_failures: 2 };
    let fewer = fewer.into_iter().filter(|schedule| !schedule.episodes.is_empty());
    let fewer = fewer.map(|schedule| Candidate { schedule, required_failures: 1 });
    let faster = faster.into_iter().map(|schedule| Candidate { schedule, required_failures: 2 });
    [calm].into_iter().chain(fewer).chain(faster).filter(|candidate| candidate.schedule != *schedule).collect()
}

/// Half of a time in whole seconds, down to the minimum time of a fault.
fn halved(time: Duration) -> Duration {
    Duration::from_secs(time.as_secs().div_ceil(2)).max(MIN_FAULT_TIME).min(time)
}
