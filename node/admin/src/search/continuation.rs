//! The token with which a log search goes on after it has reached a limit.

use std::collections::BTreeMap;
use std::fmt;
use std::str::FromStr;

use jiff::Timestamp;
use serde::{Deserialize, Serialize};
use starling_logs::Position;

/// The rest of a log search, written as `POSITION[,SINCE][,NODE=OFFSET]…`. The position of a line alone is also a valid
/// continuation.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct Continuation {
    /// The highest position that is left to search.
    pub position: Position,
    /// Start of the period of the first search. An age would move on between two searches.
    pub(super) since: Option<Timestamp>,
    /// Microseconds by which clocks were behind in the first search. Measuring them again would move the boundary.
    pub(super) offsets: BTreeMap<String, i64>,
}

impl Continuation {
    /// The same point on the clock of a node.
    pub(super) fn for_node(&self, node: &str) -> Self {
        let micros = self.position.micros.saturating_add_signed(self.offset(node).saturating_neg());
        Position { micros, ..self.position }.into()
    }

    /// Moves a position of a node to the clock of the search.
    pub(super) fn corrected(&self, node: &str, position: Position) -> Position {
        Position { micros: position.micros.saturating_add_signed(self.offset(node)), ..position }
    }

    fn offset(&self, node: &str) -> i64 {
        self.offsets.get(node).copied().unwrap_or(0)
    }

    fn parse(text: &str) -> Option<Self> {
        let mut parts = text.split(',');
        let mut continuation = Self::from(parts.next()?.parse::<Position>().ok()?);

        for part in parts {
            if let Some((node, offset)) = part.rsplit_once('=') {
                continuation.offsets.insert(node.to_owned(), offset.parse().ok()?);
            } else {
                continuation.since = Some(Timestamp::from_second(part.parse().ok()?).ok()?);
            }
        }
        Some(continuation)
    }
}

impl From<Position> for Continuation {
    fn from(position: Position) -> Self {
        Self { position, since: None, offsets: BTreeMap::new() }
    }
}

impl fmt::Display for Continuation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}", self.position)?;
        if let Some(since) = self.since {
            write!(f, ",{}", since.as_second())?;
        }
        self.offsets.iter().try_for_each(|(node, offset)| write!(f, ",{node}={offset}"))
    }
}

impl FromStr for Continuation {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        Self::parse(text).ok_or("copy the token from the search that stopped early")
    }
}

impl TryFrom<String> for Continuation {
    type Error = &'static str;

    fn try_from(text: String) -> Result<Self, Self::Error> {
        text.parse()
    }
}

impl From<Continuation> for String {
    fn from(continuation: Continuation) -> Self {
        continuation.to_string()
    }
}
