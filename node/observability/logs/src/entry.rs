//! Joins the lines of a stack trace to the line that reports it, and removes colors.

use std::borrow::Cow;
use std::sync::LazyLock;

use regex::bytes::Regex;

use crate::line::{Level, RawLine};

static COLOR: LazyLock<Regex> = LazyLock::new(|| expression(r"\x1b\[[0-9;:]*m"));
/// Some loggers align their levels to the right.
static INDENTED_LEVEL: LazyLock<Regex> =
    LazyLock::new(|| expression(r"^\s+\[?(?:TRACE|DEBUG|INFO|NOTICE|WARN|WARNING|ERROR|FATAL)\b"));
/// The first line of a stack trace.
static STACK_START: LazyLock<Regex> =
    LazyLock::new(|| expression(r"^(?:[\w.$]*(?:Error|Exception)(?::|$| \[)|Traceback \(most recent call last\))"));
/// Further lines of a stack trace that are not indented.
static STACK_LINE: LazyLock<Regex> = LazyLock::new(|| {
    let details = r"\}$|DETAIL: |HINT: |LINE \d+: ";
    let java = r"Caused by: |Suppressed: ";
    let python = r"During handling of the above|The above exception was";
    let go = r"goroutine \d+ \[|\[signal |created by |[\w./*()-]+\(.*\)$";
    let php = r"Stack trace:|#\d+ ";
    let rust = r"stack backtrace:|note: run with `RUST_BACKTRACE";
    expression(&format!("^(?:{details}|{java}|{python}|{go}|{php}|{rust})"))
});

fn expression(text: &str) -> Regex {
    Regex::new(&format!("(?-u){text}")).expect("a valid expression")
}

pub(crate) fn without_colors(line: &[u8]) -> Cow<'_, [u8]> {
    if memchr::memchr(0x1b, line).is_some() { COLOR.replace_all(line, b"") } else { line.into() }
}

/// The lines of one entry so far.
#[derive(Debug, Default)]
pub(crate) struct Entry {
    pub(crate) at: u64,
    pub(crate) priority: u8,
    pub(crate) text: Vec<u8>,
    /// Whether it has the level `error`; `None` until that is needed.
    is_error: Option<bool>,
    /// It has stack frames, so another exception starts another entry. Python announces a chained one.
    has_frames: bool,
    /// The frames of a Python traceback are being read. The next line without indentation names the exception.
    is_in_traceback: bool,
}

impl Entry {
    pub(crate) fn start(&mut self, at: u64, priority: u8, line: &[u8]) {
        self.at = at;
        self.priority = priority;
        self.is_error = None;
        self.has_frames = false;
        self.is_in_traceback = false;
        self.text.clear();
        self.add(line);
    }

    pub(crate) fn add(&mut self, line: &[u8]) {
        if !self.text.is_empty() {
            self.text.push(b'\n');
        }
        self.text.extend_from_slice(line);

        let is_chain = line.starts_with(b"During handling") || line.starts_with(b"The above exception");
        self.has_frames = (self.has_frames || is_indented(line)) && !is_chain;
        self.is_in_traceback = line.starts_with(b"Traceback (") || (self.is_in_traceback && is_indented(line));
    }

    /// Whether `line` belongs to this entry. An exception after a line that is no error is an entry of its own: it must not take
    /// that line's level. `level` gives the level of a text.
    pub(crate) fn is_continued_by(&mut self, line: &RawLine<'_>, level: impl FnOnce(&[u8]) -> Level) -> bool {
        if self.text.is_empty() || self.text.starts_with(b"{") || line.priority != self.priority {
            return false;
        }
        if is_indented(line.text) {
            return !INDENTED_LEVEL.is_match(line.text);
        }
        if self.is_in_traceback {
            return line.text[0].is_ascii_alphabetic() || line.text[0] == b'_';
        }

        let is_stack = STACK_LINE.is_match(line.text) || (!self.has_frames && STACK_START.is_match(line.text));
        is_stack && *self.is_error.get_or_insert_with(|| level(&self.text) == Level::Error)
    }
}

fn is_indented(line: &[u8]) -> bool {
    matches!(line.first(), Some(b' ' | b'\t'))
}
