//! The faults of one round.

use std::collections::BTreeSet;
use std::fmt;
use std::time::Duration;

use serde::Deserialize;
use starling_proto::{duration, joined};
use starling_routes::LINK_LEAD_TIME;

/// The faults of a round or of a shortened version of it. The hosts are healthy before and after each episode.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub struct Schedule {
    /// Time in which the probes run before the first episode.
    pub(super) lead_in: Duration,
    pub(super) episodes: Vec<Episode>,
}

/// One or two faults, and the calm time after them.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub(super) struct Episode {
    /// Position in the original round, from 1. It ends the names of the episode's steps.
    pub(super) number: usize,
    pub(super) link_fault: Option<LinkFault>,
    pub(super) process_fault: Option<ProcessFault>,
    pub(super) time: Duration,
    pub(super) calm: Duration,
}

#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub(super) enum LinkFault {
    Partition(Target),
    OneWay {
        target: Target,
        is_outgoing: bool,
    },
    /// Two groups that are cut from each other.
    Bridge([Vec<String>; 2]),
    /// The hosts in the order of the ring.
    Ring(Vec<String>),
    Latency(Target, Duration),
    /// With the share of the packets, in percent.
    Loss(Target, u64),
}

#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub(super) struct ProcessFault {
    /// [`FaultKind::Kill`] or [`FaultKind::Pause`].
    pub(super) kind: FaultKind,
    pub(super) target: Target,
    pub(super) programs: Vec<String>,
}

#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub(super) enum Target {
    /// The hosts that have this role when the episode starts.
    Role(String),
    Hosts(Vec<String>),
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(super) enum FaultKind {
    Partition,
    OneWay,
    Bridge,
    Ring,
    Latency,
    Loss,
    Kill,
    Pause,
}

impl FaultKind {
    pub(super) const ALL: &[Self] =
        &[Self::Partition, Self::OneWay, Self::Bridge, Self::Ring, Self::Latency, Self::Loss, Self::Kill, Self::Pause];

    pub(super) fn is_of_processes(self) -> bool {
        matches!(self, Self::Kill | Self::Pause)
    }
}

impl Schedule {
    /// Number of episodes.
    pub fn episode_count(&self) -> usize {
        self.episodes.len()
    }

    /// The kinds of its faults, such as `kill, partition`.
    pub fn kinds(&self) -> String {
        let kinds: BTreeSet<_> = self.episodes.iter().flat_map(Episode::kinds).map(|kind| kind.to_string()).collect();
        joined(kinds)
    }

    /// The time of its steps, without that which programs need to start.
    pub fn time(&self) -> Duration {
        self.lead_in + self.episodes.iter().map(Episode::whole_time).sum::<Duration>()
    }

    /// Whether it kills or pauses a program. Unlike a fault of links, that cannot miss.
    pub(super) fn has_process_fault(&self) -> bool {
        self.episodes.iter().any(|episode| episode.process_fault.is_some())
    }
}

impl Episode {
    pub(super) fn whole_time(&self) -> Duration {
        let cuts = self.link_fault.as_ref().map_or(0, LinkFault::cut_count);
        LINK_LEAD_TIME * u32::try_from(cuts).unwrap_or(u32::MAX) + self.time + self.calm
    }

    /// An upper bound of the number of its steps: two selections, the cuts with their ends, the process fault with its end,
    /// and two waits.
    pub(super) fn max_steps(&self) -> usize {
        6 + 2 * self.link_fault.as_ref().map_or(0, LinkFault::cut_count)
    }

    fn kinds(&self) -> impl Iterator<Item = FaultKind> {
        self.link_fault.iter().map(LinkFault::kind).chain(self.process_fault.iter().map(|fault| fault.kind))
    }
}

impl LinkFault {
    pub(super) fn kind(&self) -> FaultKind {
        match self {
            Self::Partition(_) => FaultKind::Partition,
            Self::OneWay { .. } => FaultKind::OneWay,
            Self::Bridge(_) => FaultKind::Bridge,
            Self::Ring(_) => FaultKind::Ring,
            Self::Latency(..) => FaultKind::Latency,
            Self::Loss(..) => FaultKind::Loss,
        }
    }

    /// The number of fault steps that it needs.
    fn cut_count(&self) -> usize {
        if let Self::Ring(hosts) = self { ring_cuts(hosts).len() } else { 1 }
    }
}

/// The partitions that leave each host of a ring only its nearest neighbors, with which it is a majority. Each separates one
/// host from some later ones.
pub(super) fn ring_cuts(hosts: &[String]) -> Vec<(&String, Vec<&String>)> {
    let count = hosts.len();
    let reach = (count / 2).div_ceil(2);

    let cut_of = |first: usize| {
        let distant = (first + 1..count).filter(|second| (second - first).min(count + first - second) > reach);
        (&hosts[first], distant.map(|second| &hosts[second]).collect::<Vec<_>>())
    };
    (0..count).map(cut_of).filter(|(_, distant)| !distant.is_empty()).collect()
}

/// Its episodes, such as `partition of the leader, 4s; kill of a-1, 9s`.
impl fmt::Display for Schedule {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.episodes.is_empty() {
            return write!(f, "no fault, {}", duration::format_compound(self.lead_in));
        }

        let describe = |episode: &Episode| {
            let of_processes = episode.process_fault.iter().map(|fault| format!("{} of {}", fault.kind, fault.target));
            let faults: Vec<_> = episode.link_fault.iter().map(ToString::to_string).chain(of_processes).collect();
            format!("{}, {}", faults.join(" with "), duration::format_compound(episode.time))
        };
        f.write_str(&self.episodes.iter().map(describe).collect::<Vec<_>>().join("; "))
    }
}

impl fmt::Display for LinkFault {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Partition(target) => write!(f, "partition of {target}"),
            Self::OneWay { target, is_outgoing: true } => write!(f, "no packets from {target}"),
            Self::OneWay { target, is_outgoing: false } => write!(f, "no packets to {target}"),
            Self::Bridge([first, second]) => write!(f, "{} cut from {}", first.join("+"), second.join("+")),
            Self::Ring(_) => f.write_str("ring"),
            Self::Latency(target, delay) => write!(f, "{} latency of {target}", duration::format_compound(*delay)),
            Self::Loss(target, percent) => write!(f, "{percent}% loss of {target}"),
        }
    }
}

impl fmt::Display for Target {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Role(role) => write!(f, "the {role}"),
            Self::Hosts(hosts) => f.write_str(&hosts.join("+")),
        }
    }
}

/// As in `random.faults`.
impl fmt::Display for FaultKind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(["partition", "oneWay", "bridge", "ring", "latency", "loss", "kill", "pause"][*self as usize])
    }
}
