//! The conditions of a search, and their test against a stored line.

use std::collections::HashMap;

use regex::bytes::{Regex, RegexBuilder};

use crate::line::{Level, Line, Pattern, RawLine, trace_id};
use crate::position::Position;
use crate::records::RETENTION;

/// Conditions that a line must all meet.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Query {
    /// Name of the service.
    pub service: Option<String>,
    /// Plain text, in any case.
    pub grep: Option<String>,
    /// Trace id.
    pub trace: Option<String>,
    /// Minimum level.
    pub level: Option<Level>,
    /// Earliest time.
    pub since: u64,
    /// Highest position.
    pub until: Position,
    /// The cursor of an earlier result: only lines stored since then match.
    pub after: Option<u64>,
    /// Maximum number of lines; 1,000 by default.
    pub limit: usize,
    /// Number of lines of the same service to add before each match.
    pub before_context: usize,
    /// Number of lines of the same service to add after each match.
    pub after_context: usize,
}

impl Default for Query {
    fn default() -> Self {
        Self {
            service: None,
            grep: None,
            trace: None,
            level: None,
            since: 0,
            until: Position::MAX,
            after: None,
            limit: 1000,
            before_context: 0,
            after_context: 0,
        }
    }
}

/// A query, prepared so that most lines are rejected without parsing.
pub(crate) struct Filter<'a> {
    query: &'a Query,
    since: u64,
    grep: Option<Regex>,
    trace: Option<String>,
    /// Words that the raw form of each matching line contains, unless JSON escapes hide them.
    words: Vec<Regex>,
    patterns: HashMap<Vec<u8>, Pattern>,
}

impl<'a> Filter<'a> {
    /// `None` if no line can match.
    pub(crate) fn new(query: &'a Query, now: u64, patterns: HashMap<Vec<u8>, Pattern>) -> Option<Self> {
        let literal = |text: &str| RegexBuilder::new(&regex::escape(text)).case_insensitive(true).build().ok();
        let since = query.since.max(now.saturating_sub(RETENTION));
        let mut filter = Self { query, since, grep: None, trace: None, words: Vec::new(), patterns };
        if let Some(text) = &query.grep {
            filter.grep = Some(literal(text)?);
            // Parsing changes the punctuation of JSON, so the quick test looks only for the longest word.
            filter.words.push(literal(text.split(|c: char| !c.is_alphanumeric()).max_by_key(|word| word.len())?)?);
        }
        if let Some(text) = &query.trace {
            // The last 12 digits are the same in every spelling of the id.
            filter.words.push(literal(&filter.trace.insert(trace_id(text)?)[20..])?);
        }
        Some(filter)
    }

    /// A quick test of a block or a line; false if it certainly has no match. A JSON escape may hide a word, so it passes.
    pub(crate) fn may_match(&self, raw: &[u8]) -> bool {
        self.words.iter().all(|word| word.is_match(raw)) || memchr::memmem::find(raw, b"\\u").is_some()
    }

    /// Whether a line is of the period and the service.
    pub(crate) fn covers(&self, position: Position, raw: &RawLine<'_>) -> bool {
        raw.at >= self.since
            && position <= self.query.until
            && self.query.service.as_ref().is_none_or(|service| service.as_bytes() == raw.service)
    }

    /// Whether a line has the level, the trace id and the text.
    pub(crate) fn matches(&self, raw: &RawLine<'_>) -> bool {
        if self.words.is_empty() && self.query.level.is_none() {
            return true;
        }
        if !self.may_match(raw.text) {
            return false;
        }

        let line = self.parse(raw);
        self.query.level.is_none_or(|level| line.level >= level)
            && (self.trace.is_none() || self.trace == line.trace)
            && self.grep.as_ref().is_none_or(|grep| grep.is_match(line.text.as_bytes()) || grep.is_match(raw.text))
    }

    pub(crate) fn parse(&self, raw: &RawLine<'_>) -> Line {
        raw.parse(self.patterns.get(raw.service))
    }
}
