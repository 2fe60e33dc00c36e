//! Joins the lines of a stack trace to the line that reports it, and removes colors.

use std::borrow::Cow;
use std::sync::LazyLock;

use regex::bytes::Regex;

use crate::line::{Level, RawLine};

static COLOR: LazyLock<Regex> = LazyLock::new(|| expression(r"\x1b\[[0-9;:]*m"));
/// Some loggers align their levels to the right.
static INDENTED_LEVEL: LazyLock<Regex> =
    LazyLock::new(|| expression(r"^\s+\[?(?:TRACE|DEBUG|INFO|NOTICE|WARN|WARNING|ERROR|FATAL)\b"));
/// Lines of a stack trace that are not indented.
static STACK_LINE: LazyLock<Regex> = LazyLock::new(|| {
    let any = r"[\w.$]*(?:Error|Exception)(?::|$)";
    let java = r"Caused by: |Suppressed: ";
    let python = r"Traceback \(most recent call last\)|During handling of the above|The above exception was";
    let go = r"goroutine \d+ \[|\[signal |created by |[\w./*()-]+\(.*\)$";
    let php = r"Stack trace:|#\d+ ";
    let rust = r"stack backtrace:|note: run with `RUST_BACKTRACE";
    expression(&format!("^(?:{any}|{java}|{python}|{go}|{php}|{rust})"))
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
    /// Whether it has the level of a warning or above; `None` until that is needed.
    is_failure: Option<bool>,
    /// The frames of a Python traceback are being read. The next line without indentation names the exception.
    is_in_traceback: bool,
}

impl Entry {
    pub(crate) fn start(&mut self, at: u64, priority: u8, line: &[u8]) {
        self.at = at;
        self.priority = priority;
        self.is_failure = None;
        self.is_in_traceback = false;
        self.text.clear();
        self.add(line);
    }

    pub(crate) fn add(&mut self, line: &[u8]) {
        if !self.text.is_empty() {
            self.text.push(b'\n');
        }
        self.text.extend_from_slice(line);
        self.is_in_traceback = line.starts_with(b"Traceback (") || (self.is_in_traceback && is_indented(line));
    }

    /// Whether `line` belongs to this entry. An exception after an ordinary line is an entry of its own: it must not take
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

        STACK_LINE.is_match(line.text) && *self.is_failure.get_or_insert_with(|| level(&self.text) >= Level::Warning)
    }
}

fn is_indented(line: &[u8]) -> bool {
    matches!(line.first(), Some(b' ' | b'\t'))
}
