//! Draws the schedule of a round. The order of the draws is part of what a seed means, so it must not change.

use std::collections::BTreeSet;
use std::time::Duration;

use starling_proto::duration::whole_millis;

use super::SplitMix64;
use super::options::{RandomOptions, TimeRange};
use super::schedule::{Episode, FaultKind, LinkFault, ProcessFault, Schedule, Target};

/// `max_steps`: the number of steps that the episodes may have together.
pub(super) fn generate(options: &RandomOptions, seed: u64, round: u64, max_steps: usize) -> Schedule {
    // Rounds of neighboring seeds must not share their sequences.
    let mut random = SplitMix64::new(SplitMix64::new(seed).next() ^ SplitMix64::new(!round).next());

    // Each round has only some kinds, so that one kind cannot always mask another (swarm testing).
    let mut kinds = Vec::new();
    while kinds.is_empty() {
        kinds = options.faults.iter().copied().filter(|_| random.one_in(2)).collect();
    }

    let mut generator = Generator { options, random, kinds };
    let mut schedule = Schedule { lead_in: options.calm_time.min, episodes: Vec::new() };
    let mut steps = 0;
    loop {
        let episode = generator.episode(schedule.episodes.len() + 1);
        steps += episode.max_steps();
        if !schedule.episodes.is_empty() && (schedule.time() >= options.round || steps > max_steps) {
            return schedule;
        }
        schedule.episodes.push(episode);
    }
}

struct Generator<'o> {
    options: &'o RandomOptions,
    random: SplitMix64,
    /// The kinds that this round enables.
    kinds: Vec<FaultKind>,
}

impl Generator<'_> {
    fn episode(&mut self, number: usize) -> Episode {
        let (of_processes, of_links): (Vec<FaultKind>, Vec<_>) =
            self.kinds.iter().partition(|kind| kind.is_of_processes());
        let is_combined = !of_processes.is_empty() && !of_links.is_empty() && self.random.one_in(3);
        let kinds = if is_combined {
            vec![self.random.choose(&of_links).copied(), self.random.choose(&of_processes).copied()]
        } else {
            vec![self.random.choose(&self.kinds).copied()]
        };

        let time = self.time(self.options.fault_time);
        let calm = self.time(self.options.calm_time);
        let mut episode = Episode { number, link_fault: None, process_fault: None, time, calm };
        for kind in kinds.into_iter().flatten() {
            self.add_fault(&mut episode, kind);
        }
        episode
    }

    fn add_fault(&mut self, episode: &mut Episode, kind: FaultKind) {
        episode.link_fault = Some(match kind {
            FaultKind::Kill | FaultKind::Pause => {
                episode.process_fault = Some(self.process_fault(kind));
                return;
            }
            FaultKind::Partition => LinkFault::Partition(self.side()),
            FaultKind::OneWay => LinkFault::OneWay { target: self.side(), is_outgoing: self.random.one_in(2) },
            FaultKind::Latency => {
                LinkFault::Latency(self.side(), Duration::from_millis(self.random.within(5..=50) * 10))
            }
            FaultKind::Loss => LinkFault::Loss(self.side(), self.random.within(5..=30)),
            FaultKind::Ring => LinkFault::Ring(self.random.shuffled(&self.options.hosts)),
            FaultKind::Bridge => {
                // The first host is the bridge.
                let hosts = self.random.shuffled(&self.options.hosts);
                let (first, second) = hosts[1..].split_at((hosts.len() - 1) / 2);
                LinkFault::Bridge([first, second].map(sorted))
            }
        });
    }

    fn process_fault(&mut self, kind: FaultKind) -> ProcessFault {
        let hosts: Vec<_> = self.options.programs.keys().cloned().collect();
        let target = self.target(&hosts, hosts.len());

        let is_affected = |host: &String| !matches!(&target, Target::Hosts(hosts) if !hosts.contains(host));
        let affected = self.options.programs.iter().filter(|(host, _)| is_affected(host));
        let programs: BTreeSet<_> = affected.flat_map(|(_, programs)| programs).cloned().collect();
        ProcessFault { kind, target, programs: programs.into_iter().collect() }
    }

    /// The target of a fault of links, which must leave a host for the other side.
    fn side(&mut self) -> Target {
        self.target(&self.options.hosts, self.options.all_hosts.len() - 1)
    }

    /// A role, or a group of at most `max_size` of these hosts.
    fn target(&mut self, hosts: &[String], max_size: usize) -> Target {
        let (roles, groups): (Vec<_>, Vec<_>) =
            self.options.targets.iter().partition(|target| self.options.roles.contains_key(*target));
        if (groups.is_empty() || self.random.one_in(2))
            && let Some(role) = self.random.choose(&roles)
        {
            return Target::Role((*role).clone());
        }

        let size = match self.random.choose(&groups).map(|group| group.as_str()) {
            Some("all") => hosts.len(),
            Some("majority") => hosts.len() / 2 + 1,
            Some("minority") => (hosts.len() - 1) / 2,
            _ => 1,
        };
        Target::Hosts(sorted(&self.random.shuffled(hosts)[..size.clamp(1, max_size)]))
    }

    /// A time that is a whole number of seconds above the minimum.
    fn time(&mut self, TimeRange { min, max }: TimeRange) -> Duration {
        min + Duration::from_secs(self.random.within(0..=whole_millis(max.saturating_sub(min)) / 1_000))
    }
}

fn sorted(hosts: &[String]) -> Vec<String> {
    let mut hosts = hosts.to_vec();
    hosts.sort();
    hosts
}
