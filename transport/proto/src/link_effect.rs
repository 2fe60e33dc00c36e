//! The effects of injected faults on links and on time.

use std::fmt;
use std::num::NonZeroU64;
use std::ops::RangeInclusive;
use std::time::Duration;

use crate::duration::format_compound;

/// An injected fault of the link from one node to another.
#[derive(Debug, Clone, Copy, PartialEq)]
pub enum LinkEffect {
    /// Nothing arrives.
    Partition,
    /// Only the other direction is cut. Datagrams arrive, but no TCP connection can be opened.
    NoTcpHandshake,
    /// This share of the packets is lost, above 0 and below 1.
    Loss(f64),
    /// At most this many bytes per second.
    Bandwidth(NonZeroU64),
    /// Each packet arrives later. Packets keep their order.
    Latency(Delay),
}

/// An injected delay.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Delay {
    /// The mean.
    pub by: Duration,
    /// Maximum deviation in both directions.
    pub jitter: Duration,
}

impl Delay {
    /// The times from which each delay is drawn.
    #[must_use]
    pub fn range(self) -> RangeInclusive<Duration> {
        self.by.saturating_sub(self.jitter)..=self.by + self.jitter
    }
}

impl fmt::Display for Delay {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&format_compound(self.by))?;
        if self.jitter.is_zero() { Ok(()) } else { write!(f, " ± {}", format_compound(self.jitter)) }
    }
}
