//! The TOML format of scenarios.

use std::time::Duration;

use anyhow::ensure;
use serde::Deserialize;
use starling_gossip::sim::Plane;

/// The faults of a simulation, and the bounds for its results.
#[derive(Debug, Clone, PartialEq, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Scenario {
    /// Description, in one sentence.
    pub about: String,
    /// Number of nodes, including the seeds.
    pub nodes: usize,
    /// Number of seeds.
    #[serde(default = "one")]
    pub seeds: usize,
    /// Seeds that each node dials.
    #[serde(default)]
    pub dials: Dials,
    /// The nodes start within this time, evenly spread.
    #[serde(default = "Scenario::default_start_over")]
    pub start_over: Span,
    /// With `true`, time zero is `quiet` after all nodes list each other as alive. With `false`, it is the first start.
    #[serde(default = "Scenario::default_joined")]
    pub joined: bool,
    /// All nodes know each other from the start. This measures SWIM without a bootstrap.
    #[serde(default)]
    pub acquainted: bool,
    /// Idle time before time zero. The idle figures cover its second half.
    #[serde(default)]
    pub quiet: Span,
    /// Duration from time zero on.
    pub length: Span,
    /// Latency and loss of the network.
    #[serde(default)]
    pub network: Network,
    /// Overrides of the engine's defaults.
    #[serde(default)]
    pub engine: EngineSettings,
    /// Engine settings of a second run, for comparison.
    pub baseline: Option<EngineSettings>,
    /// Number of runs, each with its own seed. Their samples are aggregated.
    #[serde(default = "one")]
    pub runs: u64,
    /// Faults to inject.
    #[serde(default, rename = "fault")]
    pub faults: Vec<Fault>,
    /// Bounds for the figures.
    #[serde(default, rename = "bound")]
    pub bounds: Vec<Bound>,
}

/// Seeds that a node dials. Seeds always dial only the other seeds.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Dials {
    /// All seeds.
    #[default]
    All,
    /// Node n dials seed n modulo the number of seeds.
    One,
}

/// The network between any two nodes.
#[derive(Debug, Clone, PartialEq, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct Network {
    /// Range of the one-way latency. It is uniformly distributed, so packets are reordered.
    pub latency: [Span; 2],
    /// Share of lost packets.
    pub loss: f64,
    /// Share of duplicated datagrams.
    pub duplicate: f64,
    /// Share of datagrams that are delayed by up to a second.
    pub late: f64,
    /// Time to accept a connection and respond to its join. A node handles one join at a time.
    pub accept: Span,
    /// Open data connections per node.
    pub links: usize,
}

impl Default for Network {
    fn default() -> Self {
        Self {
            latency: [100, 2_000].map(|micros| Span(Duration::from_micros(micros))),
            loss: 0.0,
            duplicate: 0.0,
            late: 0.0,
            accept: Span(Duration::from_millis(2)),
            links: 0,
        }
    }
}

/// Overrides of the engine's defaults.
#[derive(Debug, Clone, PartialEq, Default, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct EngineSettings {
    /// `false`: plain SWIM.
    pub lifeguard: Option<bool>,
    /// Minimum and maximum suspicion timeout.
    pub suspicion: Option<[Span; 2]>,
    /// `false`: all signatures count as valid, which saves time.
    pub checks_signatures: Option<bool>,
    /// Maximum number of members.
    pub member_limit: Option<usize>,
}

/// A single or repeated fault of some nodes.
#[derive(Debug, Clone, PartialEq, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Fault {
    /// Kind of fault.
    pub does: FaultKind,
    /// Start, since time zero.
    #[serde(default)]
    pub at: Span,
    /// Duration; by default until the end.
    #[serde(rename = "for")]
    pub lasts: Option<Span>,
    /// Interval of repetitions. With `count` or `share`, each affects other nodes.
    pub every: Option<Span>,
    /// Number of occurrences.
    #[serde(default = "one")]
    pub times: usize,
    /// Number of randomly picked nodes. Seeds and nodes of other faults are never picked.
    pub count: Option<usize>,
    /// Like `count`, as a share of all nodes.
    pub share: Option<f64>,
    /// Indexes of the affected nodes; the seeds come first.
    pub nodes: Option<Vec<usize>>,
}

/// Kind of a fault.
#[derive(Debug, Clone, PartialEq, Deserialize)]
#[serde(deny_unknown_fields, rename_all = "kebab-case")]
pub enum FaultKind {
    /// The process is killed, and restarted at the end of the fault.
    Crash {
        /// The node restarts with an empty disk.
        #[serde(default)]
        fresh: bool,
    },
    /// SIGSTOP, and SIGCONT at the end of the fault.
    Suspend,
    /// CPU starvation: the process alternates between blocked and running.
    Starve {
        /// Range of the blocked time.
        blocked: [Span; 2],
        /// Range of the running time.
        works: [Span; 2],
    },
    /// The process runs, but its packets are held back intermittently in both directions, as in the Lifeguard paper.
    Stall {
        /// Range of the time for which packets are held back.
        blocked: [Span; 2],
        /// Range of the time for which packets pass.
        works: [Span; 2],
    },
    /// Packet loss between the node and all others.
    Loss {
        /// Share of lost incoming packets.
        #[serde(default)]
        ingress: f64,
        /// Share of lost outgoing packets.
        #[serde(default)]
        egress: f64,
    },
    /// Partition between the affected nodes and all others.
    Cut {
        /// Blocked direction.
        #[serde(default)]
        way: Direction,
        /// Blocked kind of packets.
        #[serde(default)]
        plane: Plane,
        /// Interval at which the partition toggles.
        flip: Option<Span>,
    },
    /// The wall clock jumps.
    Clock {
        /// Offset, in seconds.
        by: i64,
    },
    /// The node leaves gracefully, and exits two seconds later.
    Leave,
    /// The node registers a service. This is no fault, but a change whose spread is measured.
    Register,
}

/// Direction of packets, relative to the affected nodes.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Direction {
    /// Incoming and outgoing.
    #[default]
    Both,
    /// Incoming.
    In,
    /// Outgoing.
    Out,
}

/// Limits for a figure. A figure that could not be measured violates them.
#[derive(Debug, Clone, PartialEq, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Bound {
    /// Name of the figure in the report.
    pub figure: String,
    /// Maximum.
    pub most: Option<f64>,
    /// Minimum.
    pub least: Option<f64>,
}

impl Scenario {
    /// Parses and validates a scenario. `nodes` overrides its number of nodes.
    pub fn try_new(text: &str, nodes: Option<usize>) -> anyhow::Result<Self> {
        let mut scenario: Self = toml::from_str(text)?;
        scenario.nodes = nodes.unwrap_or(scenario.nodes);
        scenario.check()?;
        Ok(scenario)
    }

    fn check(&self) -> anyhow::Result<()> {
        let counts = (1..=60_000).contains(&self.nodes) && (1..=self.nodes).contains(&self.seeds);
        ensure!(counts, "nodes: 1 to 60000, and seeds: 1 to as many");
        ensure!(self.network.latency.is_sorted(), "network.latency: the smaller one first");
        for (n, fault) in (1..).zip(&self.faults) {
            let picks = [fault.count.is_some(), fault.share.is_some(), fault.nodes.is_some()];
            ensure!(picks.iter().filter(|given| **given).count() == 1, "fault {n}: one of count, share and nodes");
            let known = fault.nodes.iter().flatten().all(|node| *node < self.nodes);
            ensure!(known, "fault {n}: there are {} nodes", self.nodes);
            ensure!(fault.times <= 1 || fault.every.is_some(), "fault {n}: times needs every");
        }
        for bound in &self.bounds {
            ensure!(bound.most.is_some() || bound.least.is_some(), "bound on {}: most or least", bound.figure);
        }
        Ok(())
    }

    const fn default_start_over() -> Span {
        Span(Duration::from_secs(1))
    }

    const fn default_joined() -> bool {
        true
    }
}

fn one<T: From<u8>>() -> T {
    1.into()
}

/// A duration in a scenario: `200us`, `150ms`, `20s`, `5m`, `1h`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Default, Deserialize)]
#[serde(try_from = "String")]
pub struct Span(pub Duration);

impl TryFrom<String> for Span {
    type Error = String;

    fn try_from(text: String) -> Result<Self, String> {
        let wrong = || format!("'{text}' is not a duration; write a number and us, ms, s, m or h");
        let unit = text.find(|c: char| c.is_ascii_alphabetic()).ok_or_else(wrong)?;
        let (number, unit) = text.split_at(unit);
        let seconds = match unit {
            "us" => 1e-6,
            "ms" => 1e-3,
            "s" => 1.0,
            "m" => 60.0,
            "h" => 3_600.0,
            _ => return Err(wrong()),
        };
        let number: f64 = number.parse().map_err(|_| wrong())?;
        Duration::try_from_secs_f64(number * seconds).map(Self).map_err(|_| wrong())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn span_is_parsed_from_number_and_unit() {
        let span = |text: &str| Span::try_from(text.to_owned());
        for (text, micros) in [("200us", 200), ("1.5ms", 1_500), ("20s", 20_000_000), ("2m", 120_000_000)] {
            assert_eq!(span(text), Ok(Span(Duration::from_micros(micros))), "{text}");
        }
        assert_eq!(span("1h"), Ok(Span(Duration::from_hours(1))));
        for text in ["", "5", "s", "5 s", "-1s", "1d", "1e400s"] {
            assert!(span(text).is_err(), "{text}");
        }
    }
}
