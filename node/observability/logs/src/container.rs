//! The log line formats of container runtimes: CRI and Docker.

use std::borrow::Cow;

use jiff::fmt::temporal::DateTimeParser;
use serde::Deserialize;

/// A line, or a part of one, as a container runtime writes it.
pub(crate) struct Part<'a> {
    pub(crate) at: u64,
    pub(crate) is_stderr: bool,
    pub(crate) is_last: bool,
    pub(crate) text: Cow<'a, [u8]>,
}

/// Returns `None` for a line in neither format.
pub(crate) fn parse(line: &[u8]) -> Option<Part<'_>> {
    cri_part(line).or_else(|| docker_part(line))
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
