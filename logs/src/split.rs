//! Splits the bytes of a file into lines, and removes the wrapping of container runtimes.

use std::borrow::Cow;
use std::mem::take;

use jiff::fmt::temporal::DateTimeParser;
use serde::{Deserialize, Serialize};

use crate::line::RawLine;
use crate::records::{Sink, extend_line};

/// The unfinished lines of one file. They are saved with its position.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub(crate) struct Splitter {
    unfinished: Vec<u8>,
    /// Time of the last bytes.
    at: u64,
    /// Time and joined parts of a container's line, for stdout and for stderr.
    parts: [(u64, Vec<u8>); 2],
    /// The start of the current line was skipped.
    is_discarding: bool,
}

/// A line, or a part of one, as a container runtime writes it.
struct Part<'a> {
    at: u64,
    is_stderr: bool,
    is_last: bool,
    text: Cow<'a, [u8]>,
}

impl Splitter {
    /// Continues in the middle of a line, and discards the rest of it.
    pub(crate) fn within_line() -> Self {
        Self { is_discarding: true, ..Self::default() }
    }

    pub(crate) fn feed(&mut self, bytes: &[u8], at: u64, sink: &mut Sink<'_>) {
        // NUL bytes are holes, left by a power cut or by truncation under a writer without O_APPEND.
        if memchr::memchr(0, bytes).is_some() {
            return self.feed(&bytes.iter().copied().filter(|&byte| byte != 0).collect::<Vec<_>>(), at, sink);
        }
        self.at = at;
        let mut start = 0;
        for end in memchr::memchr_iter(b'\n', bytes) {
            if take(&mut self.is_discarding) {
                self.unfinished.clear();
            } else if self.unfinished.is_empty() {
                self.add_line(&bytes[start..end], sink);
            } else {
                extend_line(&mut self.unfinished, &bytes[start..end]);
                self.end_line(sink);
            }
            start = end + 1;
        }
        if !self.is_discarding {
            extend_line(&mut self.unfinished, &bytes[start..]);
        }
    }

    /// Stores a last line that has no newline.
    pub(crate) fn end_line(&mut self, sink: &mut Sink<'_>) {
        if !self.unfinished.is_empty() {
            let line = take(&mut self.unfinished);
            self.add_line(&line, sink);
            sink.has_moved = true;
        }
    }

    /// Stores all unfinished lines.
    pub(crate) fn finish(&mut self, sink: &mut Sink<'_>) {
        self.end_line(sink);
        for (at, text) in take(&mut self.parts).into_iter().filter(|(_, text)| !text.is_empty()) {
            sink.push(at, RawLine::DEFAULT_PRIORITY, &text);
            sink.has_moved = true;
        }
    }

    fn add_line(&mut self, line: &[u8], sink: &mut Sink<'_>) {
        // The byte order marks of UTF-8 and UTF-16.
        let ([0xEF, 0xBB, 0xBF, line @ ..] | [0xFF, 0xFE, line @ ..] | [0xFE, 0xFF, line @ ..] | line) = line;
        let Some(part) = cri_part(line).or_else(|| docker_part(line)) else {
            return sink.push(self.at, RawLine::DEFAULT_PRIORITY, line);
        };
        let (started, joined) = &mut self.parts[usize::from(part.is_stderr)];
        if joined.is_empty() {
            // A time in the future would keep the line from expiring.
            *started = part.at.min(sink.now);
            if part.is_last {
                return sink.push(*started, RawLine::DEFAULT_PRIORITY, &part.text);
            }
        }
        extend_line(joined, &part.text);
        if part.is_last {
            sink.push(*started, RawLine::DEFAULT_PRIORITY, &take(joined));
        }
    }
}

fn parse_time(text: &[u8]) -> Option<u64> {
    DateTimeParser::new().parse_timestamp(text).ok()?.as_millisecond().try_into().ok()
}

/// `2026-01-02T10:00:00.123456789Z stdout F text`. The tag is `P` for all parts but the last.
fn cri_part(line: &[u8]) -> Option<Part<'_>> {
    if line.get(10) != Some(&b'T') {
        return None;
    }
    let (time, rest) = line.split_at(memchr::memchr(b' ', line)?);
    let stderr = rest.strip_prefix(b" stderr ");
    let mut fields = stderr.or_else(|| rest.strip_prefix(b" stdout "))?.splitn(2, |&byte| byte == b' ');
    let is_last = match fields.next()? {
        [b'F'] | [b'F', b':', ..] => true,
        [b'P'] | [b'P', b':', ..] => false,
        _ => return None,
    };
    let text = fields.next().unwrap_or_default().into();
    Some(Part { at: parse_time(time)?, is_stderr: stderr.is_some(), is_last, text })
}

/// `{"log":"text\n","stream":"stdout","time":"2026-01-02T10:00:00Z"}`. Only the last part ends with a newline.
fn docker_part(line: &[u8]) -> Option<Part<'_>> {
    #[derive(Deserialize)]
    struct Entry<'a> {
        log: String,
        stream: &'a str,
        time: &'a str,
    }
    if !line.starts_with(b"{\"log\":\"") {
        return None;
    }
    let entry: Entry<'_> = serde_json::from_slice(line).ok()?;
    let mut text = entry.log.into_bytes();
    let is_last = text.pop_if(|byte| *byte == b'\n').is_some();
    Some(Part {
        at: parse_time(entry.time.as_bytes())?,
        is_stderr: entry.stream == "stderr",
        is_last,
        text: text.into(),
    })
}
