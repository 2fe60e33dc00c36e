//! Joins the lines of a stack trace to the line that reports it, and removes colors.
//!
//! The joined lines are an entry. A line is undecided while it may be either a part of an exception's message or the start
//! of the next entry. Later lines settle that.

use std::borrow::Cow;
use std::sync::LazyLock;

use regex::bytes::Regex;

use crate::line::{EXCEPTION, Level, Pattern, RawLine, level_of_words};
use crate::records::MAX_LINE_BYTES;

/// Maximum number of further lines in the message of an exception.
const MAX_MESSAGE_LINES: usize = 50;
/// Python announces a chained exception with these words.
const CHAIN: &str = "During handling of the above|The above exception was";

static COLOR: LazyLock<Regex> = LazyLock::new(|| expression(r"\x1b\[[0-9;:]*m"));
/// Some loggers align their levels to the right.
static INDENTED_LEVEL: LazyLock<Regex> =
    LazyLock::new(|| expression(r"^\s+\[?(?:TRACE|DEBUG|INFO|NOTICE|WARN|WARNING|ERROR|FATAL)\b"));
/// The first line of a stack trace.
static STACK_START: LazyLock<Regex> =
    LazyLock::new(|| expression(&format!(r"^(?:{EXCEPTION}|Traceback \(most recent call last\))")));
/// A line with a message that is followed by its frames, as in Java and Node.js.
static MESSAGE_START: LazyLock<Regex> =
    LazyLock::new(|| expression(&format!(r"^(?:{EXCEPTION}|Exception in thread |Caused by: |\s+Suppressed: )")));
/// Shows that the lines since the name of an exception were its message.
static MESSAGE_END: LazyLock<Regex> = LazyLock::new(|| expression(&format!(r"^(?:\s+at |\s+\.\.\. \d+ |{CHAIN})")));
/// Marks of a logger, beside a level: JSON, logfmt, a time near the start, or a request.
static LOGGER_MARK: LazyLock<Regex> = LazyLock::new(|| {
    expression(r#"^(?:\{"|\w+=\S.* \w+=|[^'"(]{0,64}\d\d:\d\d:\d\d|(?:GET|HEAD|POST|PUT|PATCH|DELETE) /)"#)
});
/// Further lines of a stack trace that are not indented.
static STACK_LINE: LazyLock<Regex> = LazyLock::new(|| {
    let details = r"\}$|DETAIL: |HINT: |CONTEXT: |LINE \d+: ";
    let java = r"Caused by: |Suppressed: ";
    let go = r"goroutine \d+ \[|\[signal |created by |[\w./*()-]+\(.*\)$";
    let php = r"Stack trace:|#\d+ ";
    let rust = r"stack backtrace:|note: run with `RUST_BACKTRACE";
    expression(&format!("^(?:{details}|{java}|{CHAIN}|{go}|{php}|{rust})"))
});

fn expression(text: &str) -> Regex {
    Regex::new(&format!("(?-u){text}")).expect("a valid expression")
}

pub(crate) fn without_colors(line: &[u8]) -> Cow<'_, [u8]> {
    if memchr::memchr(0x1b, line).is_some() { COLOR.replace_all(line, b"") } else { line.into() }
}

/// The relation of a line to the entry before it.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Relation {
    Continues,
    /// The line is part of an exception's message if the stack trace continues after it.
    Undecided,
    Unrelated,
}

/// The part of a stack trace that the last line belongs to.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
enum Part {
    #[default]
    Other,
    /// The frames of a Python traceback. The next line without indentation names the exception.
    Traceback,
    /// The message after these frames, with the number of its further lines.
    TrailingMessage(usize),
    /// A message before its frames.
    LeadingMessage,
}

/// The lines of one entry so far.
#[derive(Debug, Default)]
pub(crate) struct Entry {
    pub(crate) at: u64,
    pub(crate) priority: u8,
    pub(crate) text: Vec<u8>,
    /// Whether the entry has the level `error`; `None` until that is needed.
    is_error: Option<bool>,
    /// The entry has stack frames, so another exception starts another entry. Python announces a chained exception.
    has_frames: bool,
    part: Part,
    /// Times and texts of the lines with [`Relation::Undecided`].
    pub(crate) undecided: Vec<(u64, Vec<u8>)>,
}

impl Entry {
    pub(crate) fn start(&mut self, at: u64, priority: u8, line: &[u8]) {
        self.at = at;
        self.priority = priority;
        self.is_error = None;
        self.has_frames = false;
        self.part = Part::Other;
        self.text.clear();
        self.add(line);
    }

    /// Adds the undecided lines and `line`.
    pub(crate) fn add(&mut self, line: &[u8]) {
        for (_, text) in self.undecided.drain(..) {
            self.text.push(b'\n');
            self.text.extend(text);
        }
        if !self.text.is_empty() {
            self.text.push(b'\n');
        }
        self.text.extend_from_slice(line);

        let is_chain = line.starts_with(b"During handling") || line.starts_with(b"The above exception");
        self.has_frames = (self.has_frames || is_indented(line)) && !is_chain;
        if line.starts_with(b"Traceback (") {
            self.part = Part::Traceback;
            return;
        }

        self.part = match self.part {
            Part::Traceback if is_indented(line) => Part::Traceback,
            Part::Traceback => Part::TrailingMessage(0),
            Part::TrailingMessage(lines) if !is_chain && lines < MAX_MESSAGE_LINES => Part::TrailingMessage(lines + 1),
            Part::LeadingMessage if !MESSAGE_END.is_match(line) => Part::LeadingMessage,
            _ => {
                if MESSAGE_START.is_match(line) {
                    Part::LeadingMessage
                } else {
                    Part::Other
                }
            }
        };
    }

    pub(crate) fn relation(&mut self, line: &RawLine<'_>, pattern: Option<&Pattern>) -> Relation {
        let undecided_bytes: usize = self.undecided.iter().map(|(_, text)| text.len() + 1).sum();
        let is_full = self.text.len() + undecided_bytes + line.text.len() >= MAX_LINE_BYTES;
        if is_full || self.text.is_empty() || self.text.starts_with(b"{") || line.priority != self.priority {
            return Relation::Unrelated;
        }

        let continues = if self.undecided.is_empty() {
            self.is_continued_by(line, pattern)
        } else {
            MESSAGE_END.is_match(line.text)
        };
        if continues {
            return Relation::Continues;
        }

        if matches!(self.part, Part::Other | Part::Traceback)
            || self.undecided.len() >= MAX_MESSAGE_LINES
            || starts_entry(line.text, pattern)
        {
            return Relation::Unrelated;
        }

        // Nothing marks the end of this message. If a logger wrote it, the next entry has the marks of that logger.
        if matches!(self.part, Part::TrailingMessage(_)) && !self.text.starts_with(b"Traceback (") {
            return Relation::Continues;
        }
        Relation::Undecided
    }

    /// Whether `line` belongs to this entry. An exception after a line that is not an error starts its own entry, so that
    /// it does not take that line's level.
    fn is_continued_by(&mut self, line: &RawLine<'_>, pattern: Option<&Pattern>) -> bool {
        if is_indented(line.text) {
            return !INDENTED_LEVEL.is_match(line.text);
        }
        if self.part == Part::Traceback {
            return line.text[0].is_ascii_alphabetic() || line.text[0] == b'_';
        }

        let is_stack = STACK_LINE.is_match(line.text) || (!self.has_frames && STACK_START.is_match(line.text));
        let entry = RawLine { text: &self.text, ..*line };
        is_stack && *self.is_error.get_or_insert_with(|| entry.parse(pattern).level == Level::Error)
    }
}

/// Whether a line is from a logger, or reports a crash.
fn starts_entry(line: &[u8], pattern: Option<&Pattern>) -> bool {
    let text = String::from_utf8_lossy(line);
    LOGGER_MARK.is_match(line)
        || MESSAGE_START.is_match(line)
        || level_of_words(&text).is_some()
        || pattern.is_some_and(|pattern| pattern.captures(&text).is_some())
}

fn is_indented(line: &[u8]) -> bool {
    matches!(line.first(), Some(b' ' | b'\t'))
}
