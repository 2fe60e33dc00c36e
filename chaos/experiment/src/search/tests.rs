//! Schedules, their scenarios, and shrinking against simulated stores.

use std::collections::{BTreeSet, HashSet};
use std::future::ready;
use std::path::Path;
use std::time::Duration;

use futures_util::FutureExt;
use serde_json::{Value, json};

use super::schedule::{Episode, FaultKind, LinkFault, Target, ring_cuts};
use super::*;
use crate::{HostsFile, Layout, Scenario};

const BUDGET: Duration = Duration::from_hours(10);

fn layout(hosts: usize) -> Layout {
    let file = json!({"zones": {"a": hosts, "client": 1}, "services": [{"name": "db", "run": "db", "hosts": ["a"]}]});
    HostsFile::read(&file).unwrap().layout()
}

fn file_with(random: &Value) -> Value {
    json!({
        "probes": [{"name": "keys", "hosts": ["a"], "client": "python3 'my client.py' # no\n", "check": "register"}],
        "steps": [{"name": "calm_1", "run": "./create-tables"}, {"wait": "1s"}],
        "random": random,
    })
}

fn search(hosts: usize) -> SearchFile {
    let random = json!({"hosts": ["a"], "roles": {"leader": {"select": "./primary"}}});
    SearchFile::read(&file_with(&random), "search", &layout(hosts)).unwrap()
}

#[test]
fn generator_gives_the_published_sequence() {
    let mut random = SplitMix64::new(1_234_567);
    assert_eq!([random.next(), random.next()], [6_457_827_717_110_365_317, 3_203_168_211_198_807_973]);
}

#[test]
fn seed_and_round_fix_the_schedule_in_every_version() {
    let file = search(3);
    let expected =
        "290ms latency of a-1, 12s; 490ms latency of the leader, 12s; 9% loss of the leader with kill of a-1, 19s";
    assert_eq!(file.schedule(7, 2).to_string(), expected);

    let schedules: HashSet<_> = (1..=10)
        .flat_map(|seed| (1..=10).map(move |round| (seed, round)))
        .map(|(seed, round)| file.schedule(seed, round))
        .collect();
    assert_eq!(schedules.len(), 100);
}

#[test]
fn every_round_and_its_candidates_are_valid_scenarios() {
    let mut kinds = BTreeSet::new();
    for hosts in [1, 2, 3, 5, 30] {
        let file = search(hosts);
        for round in 1..=20 {
            let schedule = file.schedule(1, round);
            kinds.extend(schedule.kinds().split(", ").map(str::to_owned));

            let candidates = shrink::candidates(&schedule, 1).into_iter().map(|candidate| candidate.schedule);
            for schedule in candidates.take(2).chain([schedule]) {
                let text = file.scenario_text(&schedule, Path::new("../.."), "a\ncomment").unwrap();
                let scenario = Scenario::read(&serde_saphyr::from_str(&text).unwrap(), "").expect(&text);

                assert_eq!(scenario.unknown_hosts(Some(&layout(hosts))), [], "{text}");
                assert_eq!(scenario.probes[0].client, file.base().probes[0].client);
                assert!(
                    !scenario.probes[0].runs_during("calm_1") && scenario.probes[0].runs_during("calm_0"),
                    "{text}"
                );
            }
        }
    }
    assert_eq!(kinds.len(), FaultKind::ALL.len(), "{kinds:?}");
}

#[test]
fn ring_leaves_each_host_a_majority_of_its_own() {
    for count in 5..=30 {
        let hosts: Vec<_> = (0..count).map(|number| number.to_string()).collect();
        let cuts = ring_cuts(&hosts);
        let is_cut = |first, second| cuts.iter().any(|(host, distant)| *host == first && distant.contains(&second));
        let view = |own| hosts.iter().filter(|other| !is_cut(own, *other) && !is_cut(*other, own)).collect::<Vec<_>>();

        let views: BTreeSet<_> = hosts.iter().map(view).collect();
        assert!(views.len() == count && views.iter().all(|view| view.len() > count / 2), "{count} hosts");
    }
}

#[test]
fn invalid_options_are_refused_with_key_and_cause() {
    for (random, expected) in [
        (json!({"faults": ["ring"]}), "random.faults: ring needs 5 to 30 hosts"),
        (json!({"faults": []}), "random.faults: the list is empty"),
        (json!({"fualts": []}), "random.fualts: unknown key"),
        (json!({"faults": ["kill"], "hosts": ["client"]}), "random.faults: kill needs a host with a service"),
        (json!({"hosts": ["b"]}), "random.hosts: there is no host or zone 'b'"),
        (json!({"programs": ["redis"]}), "random.programs: there is no program 'redis'"),
        (json!({"targets": ["leader"]}), "random.targets: there is no role or group 'leader'"),
        (json!({"roles": {"all": {"select": "x"}}}), "random.roles.all: 'all' is no name for a role"),
        (json!({"roles": {"leader": {"run": "x"}}}), "random.roles.leader: a role needs select"),
        (json!({"roles": {"leader": {"select": "x", "hosts": ["b"]}}}), "random.roles.leader.hosts: there is no host"),
        (json!({"for": {"min": "9s", "max": "2s"}}), "random.for: min is above max"),
        (json!({"for": {"max": "0s"}}), "random.for: it is 1s to 10m"),
        (json!({"round": "2h"}), "random.round: it is 1s to 30m"),
    ] {
        let error = SearchFile::read(&file_with(&random), "", &layout(3)).unwrap_err()[0].to_string();
        assert!(error.starts_with(expected), "{error}");
    }

    assert_eq!(SearchFile::read(&json!({}), "", &layout(3)).unwrap_err()[0].place, "probes");
    let refusal = Scenario::read(&file_with(&json!({})), "").unwrap_err();
    assert!(refusal[0].hint.contains("starling chaos search"));
}

/// Four partitions of 8 s.
fn partitions() -> Schedule {
    let episode = |number| Episode {
        number,
        link_fault: Some(LinkFault::Partition(Target::Role("leader".to_owned()))),
        process_fault: None,
        time: Duration::from_secs(8),
        calm: Duration::from_secs(1),
    };
    Schedule { lead_in: Duration::from_secs(1), episodes: (1..=4).map(episode).collect() }
}

#[test]
fn fault_that_hits_nothing_matters_only_if_no_other_fault_hits() {
    let check = |fault: &str, result: &str| json!({"name": fault, "detail": "", "fault": fault, "result": result, "inconclusive": result == "failed"});
    let problem = |checks: Value| {
        let result: RoundResult =
            serde_json::from_value(json!({"checks": checks, "steps": [], "anomalies": []})).unwrap();
        result.problem(&partitions()).map(|check| check.name.clone())
    };

    assert_eq!(problem(json!([check("loss", "failed"), check("partition", "passed")])), None);
    assert_eq!(problem(json!([check("loss", "failed")])).unwrap(), "loss");

    let [error, anomaly] = ["error", "failed"]
        .map(|result| json!({"name": result, "detail": "", "result": result, "inconclusive": false}));
    assert_eq!(problem(json!([error, anomaly])).unwrap(), "failed");
}

/// A store that fails if `fails` says so. Each run takes the time of its schedule, and its evidence is that schedule.
struct Simulation<F> {
    fails: F,
    elapsed: Duration,
    runs: Vec<Schedule>,
    max_runs: usize,
    accepted: Schedule,
}

impl<F: FnMut(&Schedule, Purpose) -> bool> Replayer for Simulation<F> {
    type Evidence = Schedule;

    fn replay(&mut self, schedule: &Schedule, purpose: Purpose) -> impl Future<Output = Replay<Schedule>> {
        self.elapsed += schedule.time();
        self.runs.push(schedule.clone());
        ready(if self.runs.len() > self.max_runs {
            Replay::Stopped
        } else if (self.fails)(schedule, purpose) {
            Replay::Reproduced(schedule.clone())
        } else {
            Replay::NotReproduced
        })
    }

    fn accept(&mut self, evidence: &Schedule) {
        self.accepted = evidence.clone();
    }

    fn elapsed(&self) -> Duration {
        self.elapsed
    }
}

/// Shrinks [`partitions`], whose third episode is the suspect. Returns the result and the schedules of all runs.
fn simulate(
    budget: Duration,
    max_runs: usize,
    fails: impl FnMut(&Schedule, Purpose) -> bool,
) -> (Shrunk<Schedule>, Vec<Schedule>) {
    let mut simulation =
        Simulation { fails, elapsed: Duration::ZERO, runs: Vec::new(), max_runs, accepted: partitions() };
    let shrunk = shrink(&mut simulation, partitions(), partitions(), 3, budget).now_or_never().unwrap();

    assert!(shrunk.schedule == shrunk.evidence && shrunk.schedule == simulation.accepted, "{shrunk:?}");
    (shrunk, simulation.runs)
}

fn numbers(schedule: &Schedule) -> Vec<usize> {
    schedule.episodes.iter().map(|episode| episode.number).collect()
}

#[test]
fn shrinking_tries_no_fault_and_then_the_suspect_and_halves_its_time() {
    let lasts = |episode: &Episode| episode.number == 3 && episode.time >= Duration::from_secs(3);
    let (shrunk, runs) = simulate(BUDGET, usize::MAX, |schedule, _| schedule.episodes.iter().any(lasts));

    assert_eq!([numbers(&runs[0]), numbers(&runs[1])], [vec![], vec![3]]);
    assert_eq!(runs.iter().filter(|schedule| schedule.episodes.is_empty()).count(), 3);
    assert_eq!(shrunk.schedule.to_string(), "partition of the leader, 4s");
    assert_eq!((shrunk.failures, shrunk.replays, shrunk.is_out_of_time), (5, 5, false));
}

#[test]
fn failure_that_needs_two_episodes_keeps_both() {
    let (shrunk, _) =
        simulate(BUDGET, usize::MAX, |schedule, _| [1, 4].iter().all(|number| numbers(schedule).contains(number)));
    assert_eq!(numbers(&shrunk.schedule), [1, 4]);
}

#[test]
fn candidate_that_failed_by_luck_gives_way_to_the_previous_one() {
    let mut is_lucky = true;
    let (shrunk, _) = simulate(BUDGET, usize::MAX, |schedule, _| {
        *schedule == partitions() || (numbers(schedule) == [3] && std::mem::take(&mut is_lucky))
    });
    assert_eq!((shrunk.schedule, shrunk.failures), (partitions(), 5));
}

#[test]
fn one_lucky_failure_without_faults_does_not_hide_the_reliable_episode() {
    let mut is_lucky = true;
    let (shrunk, _) =
        simulate(BUDGET, usize::MAX, |schedule, _| std::mem::take(&mut is_lucky) || numbers(schedule).contains(&3));
    assert_eq!(numbers(&shrunk.schedule), [3]);
}

#[test]
fn failure_that_never_recurs_has_a_rate_of_zero_after_three_tries_of_each_candidate() {
    let (shrunk, runs) = simulate(BUDGET, usize::MAX, |_, _| false);

    assert_eq!((shrunk.failures, shrunk.replays), (0, 5));
    assert_eq!(runs.iter().filter(|schedule| numbers(schedule) == [3]).count(), 3);
}

#[test]
fn shrinking_keeps_time_for_the_rate_and_stops_with_the_best_schedule() {
    let has_fault = |schedule: &Schedule, _| !schedule.episodes.is_empty();
    let (shrunk, _) = simulate(Duration::from_secs(90), usize::MAX, has_fault);
    assert!(shrunk.is_out_of_time && shrunk.replays > 0 && numbers(&shrunk.schedule) == [3], "{shrunk:?}");

    let (stopped, runs) = simulate(BUDGET, 2, has_fault);
    assert_eq!((numbers(&stopped.schedule), stopped.replays, runs.len()), (vec![3], 0, 3));
}
