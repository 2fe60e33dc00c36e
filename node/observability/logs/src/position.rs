//! The order of the lines of a host.

use std::fmt;
use std::str::FromStr;

use serde::{Deserialize, Serialize};

use crate::parse_error::ParseError;

/// Identifies a line of a host. A time alone does not: all lines of one read share it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct Position {
    /// Unix microseconds.
    pub micros: u64,
    /// Orders lines with the same time.
    pub number: u64,
}

impl Position {
    /// Above all lines.
    pub const MAX: Self = Self::end_of(u64::MAX);

    /// The highest position with this time.
    pub const fn end_of(micros: u64) -> Self {
        Self { micros, number: u64::MAX }
    }

    pub(crate) const fn new(millis: u64, number: u64) -> Self {
        Self { micros: millis.saturating_mul(1000), number }
    }
}

impl fmt::Display for Position {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:x}-{:x}", self.micros, self.number)
    }
}

impl FromStr for Position {
    type Err = ParseError;

    fn from_str(text: &str) -> Result<Self, ParseError> {
        let hex = |digits| u64::from_str_radix(digits, 16).ok();
        text.split_once('-')
            .and_then(|(micros, number)| Some(Self { micros: hex(micros)?, number: hex(number)? }))
            .ok_or_else(|| ParseError::new(format!("{text:?} is not a position"), "copy it from a search result"))
    }
}

impl TryFrom<String> for Position {
    type Error = ParseError;

    fn try_from(text: String) -> Result<Self, ParseError> {
        text.parse()
    }
}

impl From<Position> for String {
    fn from(position: Position) -> Self {
        position.to_string()
    }
}
