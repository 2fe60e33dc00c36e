//! The part of a `Fault` that concerns the links between two groups of hosts, or the link to another mesh.

use std::fmt;
use std::num::NonZeroU64;
use std::time::Duration;

use serde::Deserialize;
use starling_documents::shown;
use starling_proto::{Delay, LinkEffect, LinkName, ServiceName, duration};

use crate::validation::Validation;

/// Maximum latency of a link, and maximum jitter. Packets that are under way when the fault ends keep their delay.
const MAX_LATENCY: Duration = Duration::from_secs(10);
/// Units of a bandwidth, in bits per second.
const UNITS: [(&str, u64); 3] = [("kbit", 1_000), ("mbit", 1_000_000), ("gbit", 1_000_000_000)];

/// The hosts at one end of the affected links.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Side {
    /// Hosts of a zone.
    Zone(String),
    /// Hosts with these names.
    Nodes(Vec<String>),
    /// The mesh behind this link. It is the only side of its fault.
    Link(LinkName),
}

impl Side {
    /// Whether the side includes the host with this name and zone.
    #[must_use]
    pub fn contains(&self, (name, zone): (&str, &str)) -> bool {
        match self {
            Self::Zone(own) => own == zone,
            Self::Nodes(names) => names.iter().any(|listed| listed == name),
            Self::Link(_) => false,
        }
    }
}

impl fmt::Display for Side {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Zone(zone) => write!(f, "zone={zone}"),
            Self::Nodes(names) => write!(f, "nodes={}", names.join(",")),
            Self::Link(name) => write!(f, "link={name}"),
        }
    }
}

/// The keys of a `Fault` that concern links.
pub(crate) struct LinkSpec {
    pub(crate) between: Vec<Side>,
    pub(crate) is_one_way: bool,
    pub(crate) is_partition: bool,
    pub(crate) loss: Option<f64>,
    pub(crate) bandwidth: Option<String>,
    pub(crate) latency: Option<Delay>,
}

/// A fault of the links between two groups of hosts.
#[derive(Debug)]
pub struct Links {
    /// One or two sides. If there is only one, all other hosts are the second side.
    pub sides: Vec<Side>,
    /// Only packets from the first side to the second are affected.
    is_one_way: bool,
    effect: LinkEffect,
}

impl Links {
    pub(crate) fn read(validation: &mut Validation, spec: LinkSpec) -> Option<Self> {
        let is_empty =
            |side: &Side| matches!(side, Side::Zone(zone) if zone.is_empty()) || *side == Side::Nodes(vec![]);
        if !(1..=2).contains(&spec.between.len()) || spec.between.iter().any(is_empty) {
            validation.error(
                "between",
                "it names one or two groups of hosts",
                "write [{ zone: a }, { nodes: [b-1, b-2] }]",
            );
        }

        if spec.between.iter().any(|side| matches!(side, Side::Link(_))) {
            if spec.between.len() > 1 {
                validation.error(
                    "between",
                    "a link to another mesh takes no second group",
                    "name only the link; all its gateways cut it",
                );
            } else if spec.is_one_way || !spec.is_partition {
                validation.error(
                    "between",
                    "a link to another mesh can only be partitioned, in both directions",
                    "delay, abort, hang and reset work on its imported services",
                );
            }
        }

        let effect = match (spec.is_partition, spec.loss, spec.bandwidth, spec.latency) {
            (true, None, None, None) => LinkEffect::Partition,
            (false, Some(percent), None, None) if percent > 0.0 && percent < 100.0 => LinkEffect::Loss(percent / 100.0),
            (false, Some(_), None, None) => {
                return validation.check("loss", Err("it is a percentage above 0 and below 100"));
            }
            (false, None, Some(text), None) => {
                let invalid = || format!("{} is no bandwidth: write it as 500kbit, 10mbit or 1gbit", shown(&text));
                LinkEffect::Bandwidth(validation.check("bandwidth", parse_bandwidth(&text).ok_or_else(invalid))?)
            }
            (false, None, None, Some(delay)) if !delay.by.is_zero() && delay.by.max(delay.jitter) <= MAX_LATENCY => {
                LinkEffect::Latency(delay)
            }
            (false, None, None, Some(_)) => {
                let limit = duration::format_compound(MAX_LATENCY);
                return validation
                    .check("latency", Err(format!("by is above 0s, and by and jitter are at most {limit}")));
            }
            _ => {
                let cause = "a fault with between has one of partition, loss, bandwidth and latency";
                validation.error("", cause, "to combine them, run several faults at the same time");
                return None;
            }
        };
        Some(Self { sides: spec.between, is_one_way: spec.is_one_way, effect })
    }

    /// The link to another mesh that the fault cuts. All members are then on the second side.
    #[must_use]
    pub fn mesh_link(&self) -> Option<&LinkName> {
        if let [Side::Link(name)] = &self.sides[..] { Some(name) } else { None }
    }

    /// Whether the fault cuts the link through which this service is imported.
    #[must_use]
    pub fn cuts_import(&self, service: &ServiceName) -> bool {
        self.mesh_link().is_some_and(|link| link.foreign_name(service).is_some())
    }

    /// The side of a host, 0 or 1, by its name and zone; `None` if it is on neither. A host that both sides include is on
    /// the first.
    #[must_use]
    pub fn side_of(&self, host: (&str, &str)) -> Option<usize> {
        self.sides.iter().position(|side| side.contains(host)).or((self.sides.len() == 1).then_some(1))
    }

    /// Whether the fault cuts the links, in one direction or both.
    #[must_use]
    pub fn is_partition(&self) -> bool {
        self.effect == LinkEffect::Partition
    }

    /// Whether two hosts are on different sides.
    #[must_use]
    pub fn separates(&self, first: (&str, &str), second: (&str, &str)) -> bool {
        self.side_of(first).zip(self.side_of(second)).is_some_and(|(first, second)| first != second)
    }

    /// Share of the round trips that the fault may make fail, 0 to 1. Any bandwidth may be too low for a service.
    #[must_use]
    pub fn failing_share(&self) -> f64 {
        match self.effect {
            LinkEffect::Partition | LinkEffect::NoTcpHandshake | LinkEffect::Bandwidth(_) => 1.0,
            LinkEffect::Loss(share) if self.is_one_way => share,
            LinkEffect::Loss(share) => 1.0 - (1.0 - share).powi(2),
            LinkEffect::Latency(_) => 0.0,
        }
    }

    /// The effect on the packets that one host sends to another.
    #[must_use]
    pub fn effect(&self, from: (&str, &str), to: (&str, &str)) -> Option<LinkEffect> {
        match (self.side_of(from)?, self.side_of(to)?) {
            (0, 1) => Some(self.effect),
            (1, 0) if !self.is_one_way => Some(self.effect),
            // A TCP handshake needs both directions, so it also fails against the direction of a one-way partition.
            (1, 0) if self.effect == LinkEffect::Partition => Some(LinkEffect::NoTcpHandshake),
            _ => None,
        }
    }
}

/// Parses a bandwidth such as `10mbit` into bytes per second.
fn parse_bandwidth(text: &str) -> Option<NonZeroU64> {
    let lower = text.to_ascii_lowercase();
    let (number, unit) = UNITS.iter().find_map(|(name, unit)| Some((lower.strip_suffix(name)?, unit)))?;
    NonZeroU64::new(number.parse::<u64>().ok()?.checked_mul(*unit)? / 8)
}

impl fmt::Display for Links {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.effect {
            LinkEffect::Partition | LinkEffect::NoTcpHandshake => f.write_str("partition")?,
            LinkEffect::Loss(share) => write!(f, "loss {} %", (share * 1e4).round() / 1e2)?,
            LinkEffect::Bandwidth(rate) => write!(f, "bandwidth {}kbit", rate.get() / 125)?,
            LinkEffect::Latency(delay) => write!(f, "latency {delay}")?,
        }

        let [first, second] =
            [0, 1].map(|at| self.sides.get(at).map_or_else(|| "all others".to_owned(), ToString::to_string));
        if self.mesh_link().is_some() {
            write!(f, " of {first}")
        } else if self.is_one_way {
            write!(f, " from {first} to {second}")
        } else {
            write!(f, " between {first} and {second}")
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn partition(between: Vec<Side>, is_one_way: bool) -> Links {
        let spec = LinkSpec { between, is_one_way, is_partition: true, loss: None, bandwidth: None, latency: None };
        Links::read(&mut Validation::default(), spec).unwrap()
    }

    #[test]
    fn host_of_neither_side_keeps_its_links_unless_there_is_one_side() {
        let [a, b, c] = [("a-1", "a"), ("b-1", "b"), ("c-1", "c")];
        let zone = |name: &str| Side::Zone(name.to_owned());
        let cut = |links: &Links| [(a, b), (b, a), (a, c), (c, b), (a, a)].map(|(from, to)| links.effect(from, to));
        let both = Some(LinkEffect::Partition);
        let back = Some(LinkEffect::NoTcpHandshake);
        assert_eq!(cut(&partition(vec![zone("a"), zone("b")], false)), [both, both, None, None, None]);
        assert_eq!(cut(&partition(vec![zone("a"), zone("b")], true)), [both, back, None, None, None]);
        assert_eq!(cut(&partition(vec![Side::Nodes(vec!["a-1".to_owned()])], false)), [both, both, both, None, None]);
    }

    #[test]
    fn bandwidth_is_in_bits() {
        assert_eq!(
            ["8kbit", "1Mbit", "0kbit", "1MB", "1"].map(|text| parse_bandwidth(text).map(NonZeroU64::get)),
            [Some(1_000), Some(125_000), None, None, None]
        );
    }
}
