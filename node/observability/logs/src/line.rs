//! Parsing of a stored line: level, trace id and message.

use std::borrow::Cow;
use std::fmt;
use std::str::FromStr;
use std::sync::LazyLock;

use regex::{Captures, Regex};
use serde::de::{MapAccess, Visitor};
use serde::{Deserialize, Deserializer, Serialize};
use serde_json::value::RawValue;

use crate::parse_error::ParseError;

/// Field names, in lower case and without punctuation.
const MESSAGE_KEYS: [&str; 5] = ["message", "msg", "body", "event", "m"];
const LEVEL_KEYS: [&str; 7] = ["level", "lvl", "severity", "severitytext", "levelname", "loglevel", "l"];
const TRACE_KEYS: [&str; 5] = ["traceid", "traceparent", "oteltraceid", "xb3traceid", "tr"];
const SPAN_KEYS: [&str; 4] = ["spanid", "otelspanid", "xb3spanid", "sp"];
/// Maximum depth of JSON objects in which fields are looked for.
const MAX_DEPTH: u8 = 3;
/// Number of bytes at the start of a line in which a plain word is taken as the level.
const MAX_LEVEL_OFFSET: usize = 160;
/// The name of an exception, before its message.
pub(crate) const EXCEPTION: &str = r"[\w.$]*(?:Error|Exception)(?::|$| \[)";

/// A level in upper case, also after a color escape; one in brackets or before a colon; or the letter of klog.
static LEVEL_WORD: LazyLock<Regex> = LazyLock::new(|| {
    let words = "TRACE|DEBUG|DBG|INFO|INF|NOTICE|WARNING|WARN|WRN|ERROR|ERRO|ERR|FATA|SEVERE|CRITICAL|CRIT|FATAL|PANIC|EMERGENCY|EMERG|ALERT";
    let any_case = format!(r"(?:\[|\[\w+:|^|\t)((?i:{words}))(?: *\]|[:\t])");
    Regex::new(&format!(r"(?-u)(?:\b|\[[0-9;]*m)({words})\b|{any_case}|^([IWEF])\d{{4}} ")).expect("a valid expression")
});
/// The messages that runtimes print when a program crashes.
static CRASH: LazyLock<Regex> = LazyLock::new(|| {
    let starts = r"Traceback \(most recent|Exception in thread |Unhandled exception|fatal error: |Fatal Python error|fail: |thread '.*panicked at ";
    Regex::new(&format!("^(?:{starts}|{EXCEPTION})|PHP (?:Fatal|Parse) error|http: panic serving"))
        .expect("a valid expression")
});
/// A pair of logfmt, also inside of other text.
static PAIR: LazyLock<Regex> = LazyLock::new(|| {
    Regex::new(r#"([A-Za-z][A-Za-z0-9_.-]*)=(?:"((?:[^"\\]|\\.)*)"|([A-Za-z0-9-]*))"#).expect("a valid expression")
});

/// Severity of a line.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Level {
    /// Includes trace.
    Debug,
    /// Includes notice, and lines without a level.
    Info,
    /// Warning.
    Warning,
    /// Includes critical and fatal.
    Error,
}

impl Level {
    /// The name in lower case.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Debug => "debug",
            Self::Info => "info",
            Self::Warning => "warning",
            Self::Error => "error",
        }
    }

    fn of_name(name: &str) -> Option<Self> {
        Some(match name.trim().to_ascii_lowercase().as_str() {
            "trace" | "debug" | "dbg" | "verbose" | "fine" | "d" => Self::Debug,
            "info" | "inf" | "information" | "notice" | "i" => Self::Info,
            "warning" | "warn" | "wrn" | "w" => Self::Warning,
            "error" | "erro" | "fata" | "err" | "eror" | "severe" | "critical" | "crit" | "alert" | "emerg"
            | "emergency" | "fatal" | "panic" | "dpanic" | "e" | "f" => Self::Error,
            _ => return None,
        })
    }

    /// Numbers below 8 are those of syslog, those from 100 on are Monolog's, and the others those of pino and bunyan.
    fn of_number(number: u16) -> Self {
        match number {
            0..=3 | 50..100 | 400.. => Self::Error,
            4 | 40..50 | 300..400 => Self::Warning,
            5 | 6 | 30..40 | 200..300 => Self::Info,
            _ => Self::Debug,
        }
    }

    fn of_field(value: &str) -> Option<Self> {
        value.parse().ok().map(Self::of_number).or_else(|| Self::of_name(value))
    }
}

impl FromStr for Level {
    type Err = ParseError;

    fn from_str(text: &str) -> Result<Self, ParseError> {
        Self::of_name(text)
            .ok_or_else(|| ParseError::new(format!("{text:?} is not a log level"), "use debug, info, warning or error"))
    }
}

/// The value of `[[service]] log_pattern`: a regular expression with the groups `trace_id`, `level` or `message`.
#[derive(Debug, Clone)]
pub struct Pattern(Regex);

impl Pattern {
    /// A pattern may span the lines of an entry, or end with `$` after the first one.
    pub(crate) fn captures<'a>(&self, entry: &'a str) -> Option<Captures<'a>> {
        self.0.captures(entry).or_else(|| self.0.captures(entry.split_once('\n')?.0))
    }
}

/// Replaces the lines that a pattern has matched by its group `message`.
fn with_message(entry: &str, groups: &Captures<'_>) -> Option<String> {
    let message = groups.name("message")?;
    let matched = groups.get(0)?;
    let matched_end = matched.start() + matched.as_str().trim_end_matches('\n').len();

    let start = entry[..matched.start()].rfind('\n').map_or(0, |newline| newline + 1);
    let end = entry[matched_end..].find('\n').map_or(entry.len(), |newline| matched_end + newline);
    Some([&entry[..start], message.as_str(), &entry[end.max(message.end())..]].concat())
}

impl PartialEq for Pattern {
    fn eq(&self, other: &Self) -> bool {
        self.0.as_str() == other.0.as_str()
    }
}

impl Eq for Pattern {}

impl FromStr for Pattern {
    type Err = ParseError;

    fn from_str(text: &str) -> Result<Self, ParseError> {
        let hint = r"use the groups trace_id, level or message, such as '^(?<level>\w+) (?<message>.*)'";
        let regex = Regex::new(text).map_err(|error| {
            let error = error.to_string();
            let cause = error.lines().last().unwrap_or_default().trim_start_matches("error: ");
            ParseError::new(format!("the pattern is not a valid regular expression: {cause}"), hint)
        })?;
        if !regex.capture_names().flatten().any(|name| ["trace_id", "level", "message"].contains(&name)) {
            return Err(ParseError::new("the pattern has no group named trace_id, level or message", hint));
        }
        Ok(Self(regex))
    }
}

/// A parsed log line.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Line {
    /// The time given by the journal or the container runtime; else the time of reading.
    pub at: u64,
    /// Name of the service.
    pub service: String,
    /// [`Level::Info`] if the line names none.
    pub level: Level,
    /// May contain terminal escapes, line breaks and HTML. Bytes that are not UTF-8 are U+FFFD.
    pub text: String,
    /// 32 hexadecimal digits in lower case.
    pub trace: Option<String>,
    /// 16 hexadecimal digits in lower case.
    pub span: Option<String>,
}

/// A line as it is stored.
#[derive(Debug, Clone, Copy)]
pub(crate) struct RawLine<'a> {
    pub(crate) at: u64,
    pub(crate) service: &'a [u8],
    /// The priority of syslog.
    pub(crate) priority: u8,
    pub(crate) text: &'a [u8],
}

impl RawLine<'_> {
    /// The priority of files, and of all that a unit writes to its standard output. It says nothing about the line.
    pub(crate) const DEFAULT_PRIORITY: u8 = 6;

    pub(crate) fn parse(&self, pattern: Option<&Pattern>) -> Line {
        let raw = String::from_utf8_lossy(self.text);
        let mut fields = Fields::default();
        let mut message = None;
        let (first_line, further_lines) = raw.split_at(raw.find('\n').unwrap_or(raw.len()));

        if let Some(groups) = pattern.and_then(|pattern| pattern.captures(&raw)) {
            for key in ["trace_id", "level"] {
                fields.add(key, groups.name(key).map_or("", |group| group.as_str()));
            }
            message = with_message(&raw, &groups);
        }

        let message = message.as_deref().unwrap_or(&raw);
        let text = if let Some(object) = Object::parse(message) {
            fields.add_object(&object, MAX_DEPTH);
            object.text()
        } else {
            fields.add_pairs(first_line);
            let level = fields.level.or_else(|| self.level_of_priority()).or_else(|| level_of_words(first_line));
            fields.add_pairs(further_lines);
            fields.level = level.or_else(|| has_stack_frames(further_lines).then_some(Level::Error));
            message.to_owned()
        };

        let level = fields.level.or_else(|| self.level_of_priority()).unwrap_or(Level::Info);
        let service = String::from_utf8_lossy(self.service).into_owned();
        Line { at: self.at, service, level, text, trace: fields.trace, span: fields.span }
    }

    fn level_of_priority(&self) -> Option<Level> {
        (self.priority != Self::DEFAULT_PRIORITY).then(|| Level::of_number(self.priority.into()))
    }
}

fn has_stack_frames(lines: &str) -> bool {
    lines.contains("\n\tat ") || lines.contains("\n    at ")
}

/// The level that a word near the start of a line names; `Error` for a crash message. Words in a URL or in quotes do not
/// count: they may come from a client.
pub(crate) fn level_of_words(text: &str) -> Option<Level> {
    let start = &text[..text.floor_char_boundary(MAX_LEVEL_OFFSET)];
    let is_in_url = |at: usize| {
        start[..at].rsplit([' ', '\t']).next().is_some_and(|word| word.starts_with('/') || word.contains('?'))
    };

    let is_quoted = |at: usize| start[..at].matches('"').count() % 2 == 1;
    let mut words = LEVEL_WORD.captures_iter(start).filter_map(|groups| groups.iter().skip(1).flatten().next());
    match words.find(|word| !is_in_url(word.start()) && !is_quoted(word.start())) {
        Some(word) => Level::of_name(word.as_str()),
        None => CRASH.is_match(start).then_some(Level::Error),
    }
}

/// A trace id as 32 hexadecimal digits. Accepts 128 bits, also as a UUID, and the 64 bits of B3.
pub(crate) fn trace_id(text: &str) -> Option<String> {
    let digits = text.replace('-', "");
    hex_id(&digits, 32).or_else(|| Some(format!("{:0>32}", hex_id(&digits, 16)?)))
}

/// An id with exactly `digits` hexadecimal digits, in lower case. All zeros is no id: programs log that outside of a trace.
fn hex_id(text: &str, digits: usize) -> Option<String> {
    (text.len() == digits && text.bytes().all(|b| b.is_ascii_hexdigit()) && text.bytes().any(|b| b != b'0'))
        .then(|| text.to_ascii_lowercase())
}

fn is_key(key: &str, names: &[&str]) -> bool {
    let letters = || key.bytes().filter(u8::is_ascii_alphanumeric).map(|b| b.to_ascii_lowercase());
    names.iter().any(|name| letters().eq(name.bytes()))
}

/// The first valid value of each field.
#[derive(Default)]
struct Fields {
    level: Option<Level>,
    trace: Option<String>,
    span: Option<String>,
}

impl Fields {
    fn add(&mut self, key: &str, value: &str) {
        if self.level.is_none() && is_key(key, &LEVEL_KEYS) {
            self.level = Level::of_field(value);
        } else if self.trace.is_none() && is_key(key, &TRACE_KEYS) {
            if let [_version, trace, span, _flags] = value.split('-').collect::<Vec<_>>()[..] {
                self.trace = hex_id(trace, 32);
                self.span = hex_id(span, 16);
            } else {
                self.trace = trace_id(value);
            }
        } else if self.span.is_none() && is_key(key, &SPAN_KEYS) {
            self.span = hex_id(value, 16);
        }
    }

    fn add_pairs(&mut self, text: &str) {
        for pair in PAIR.captures_iter(text) {
            let (whole, [key, value]) = pair.extract();
            let start = pair.get(0).map_or(0, |found| found.start());
            // Neither a parameter of a URL nor a number, such as a compression level, is the level of the line.
            let is_doubtful = text[..start].ends_with(['?', '&']) || whole.ends_with(|c: char| c.is_ascii_digit());
            if !(is_doubtful && is_key(key, &LEVEL_KEYS)) {
                self.add(key, value);
            }
        }
    }

    fn add_object(&mut self, object: &Object<'_>, depth: u8) {
        for (key, value) in &object.0 {
            // `depth` counts down, so only the outermost object can set the level.
            if depth == MAX_DEPTH || !is_key(key, &LEVEL_KEYS) {
                self.add(key, &unquote(value));
            }
        }
        if self.trace.is_none() && depth > 1 {
            for inner in object.0.iter().filter_map(|(_, value)| Object::parse(value.get())) {
                self.add_object(&inner, depth - 1);
            }
        }
    }
}

/// The fields of a JSON object as written: in order, with duplicates, and with numbers of any size.
struct Object<'a>(Vec<(String, &'a RawValue)>);

impl<'a> Object<'a> {
    fn parse(text: &'a str) -> Option<Self> {
        if !text.trim_start().starts_with('{') {
            return None;
        }
        let mut json = serde_json::Deserializer::from_str(text);
        let object = json.deserialize_map(Self(Vec::new())).ok()?;
        (json.end().is_ok() && !object.0.is_empty()).then_some(object)
    }

    /// The message, followed by the other fields as `key=value`.
    fn text(&self) -> String {
        let message = MESSAGE_KEYS.iter().find_map(|name| self.0.iter().position(|(key, _)| is_key(key, &[name])));
        let mut text = message.map_or_default(|index| unquote(self.0[index].1).trim_end().to_owned());
        for (_, (key, value)) in self.0.iter().enumerate().filter(|(index, _)| Some(*index) != message) {
            let plain = unquote(value);
            let needs_quotes = plain.is_empty() || plain.contains(char::is_whitespace);
            text.extend([
                if text.is_empty() { "" } else { " " },
                key,
                "=",
                if needs_quotes { value.get() } else { &plain },
            ]);
        }
        text
    }
}

impl<'a> Visitor<'a> for Object<'a> {
    type Value = Self;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("an object")
    }

    fn visit_map<A: MapAccess<'a>>(mut self, mut map: A) -> Result<Self, A::Error> {
        while let Some(field) = map.next_entry()? {
            self.0.push(field);
        }
        Ok(self)
    }
}

fn unquote(value: &RawValue) -> Cow<'_, str> {
    let json = value.get();
    match json.strip_prefix('"').and_then(|rest| rest.strip_suffix('"')) {
        Some(plain) if !plain.contains('\\') => plain.into(),
        Some(escaped) => serde_json::from_str::<String>(json).map_or(escaped.into(), Cow::Owned),
        None => json.into(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const TRACE: &str = "4bf92f3577b34da6a3ce929d0e0e4736";

    fn parse(text: &str, pattern: Option<&Pattern>) -> Line {
        RawLine { at: 0, service: b"a", priority: RawLine::DEFAULT_PRIORITY, text: text.as_bytes() }.parse(pattern)
    }

    #[test]
    fn level_is_read_from_common_formats() {
        for (text, level) in [
            (r#"{"level":50,"msg":"a"}"#, Level::Error),
            (r#"{"log.level":"WARN","message":"ERROR"}"#, Level::Warning),
            (r#"{"msg":"a","player":{"level":2}}"#, Level::Info),
            (r#"msg="level=error ERROR" level=debug"#, Level::Debug),
            ("2026/01/02 10:00:00 [error] 7#7: open() failed", Level::Error),
            ("10:00 \x1b[33mWARN\x1b[0m slow", Level::Warning),
            ("INFO no ERROR found", Level::Info),
            ("E0102 10:00:00.1 1 main.go:1] a", Level::Error),
            ("panic: nil map", Level::Error),
            ("fatal error: all goroutines are asleep", Level::Error),
            ("[10:00:00 UTC] PHP Fatal error:  Allowed memory size exhausted", Level::Error),
            ("Exception in thread \"main\" java.lang.StackOverflowError", Level::Error),
            ("TypeError: cart is undefined", Level::Error),
            ("AssertionError [ERR_ASSERTION]: no", Level::Error),
            ("Fatal Python error: Segmentation fault", Level::Error),
            ("ERRO[0000] no disk", Level::Error),
            ("second line of a message\n\tat Shop.pay(Shop.java:1)", Level::Error),
            ("\"TRACE / HTTP/1.1\" 405 0 \"-\" \"DEBUG bot\"", Level::Info),
            ("10:00 [warning  ] slow", Level::Warning),
            ("[10:00] app.EMERGENCY: no disk", Level::Error),
            (r#"{"message":"a","level":200,"level_name":"INFO"}"#, Level::Info),
            (r#"{"message":"a","level":300}"#, Level::Warning),
            ("\"GET /jobs?status=ERROR HTTP/1.1\" 200", Level::Info),
            (r#"{"message":"a","context":{},"level":100,"level_name":"DEBUG","channel":"app"}"#, Level::Debug),
            (r#"{"message":"a","context":{},"level":250,"level_name":"NOTICE","channel":"app"}"#, Level::Info),
            ("[2026-01-02T10:00:00.000000+00:00] app.DEBUG: a [] []", Level::Debug),
            ("[2026-01-02T10:00:00.000000+00:00] app.NOTICE: a [] []", Level::Info),
            (r#"::1 - - [02/Jan/2026:10:00:00 +0000] "GET /a?status=ERROR HTTP/1.1" 200 2 "-" "curl""#, Level::Info),
            ("started\n  options: level=error ERROR", Level::Info),
            ("GET /error?level=error 200 level=1", Level::Info),
        ] {
            assert_eq!(parse(text, None).level, level, "{text}");
        }
    }

    #[test]
    fn trace_id_is_read_from_common_formats() {
        for text in [
            format!(r#"{{"traceId":"{}"}}"#, TRACE.to_uppercase()),
            format!(r#"{{"span":{{"traceparent":"00-{TRACE}-00f067aa0ba902b7-01"}}}}"#),
            format!("INFO [trace_id={TRACE}] paid"),
        ] {
            assert_eq!(parse(&text, None).trace.as_deref(), Some(TRACE), "{text}");
        }
        assert_eq!(parse(&format!("trace_id={:032}", 0), None).trace, None);
    }

    #[test]
    fn json_text_is_message_and_all_other_fields() {
        let line = parse(r#"{"z":1.50,"msg":"caf\u00e9 <b>\u001b[1m","a":"x y","o":{"k":[1]}}"#, None);
        assert_eq!(line.text, "café <b>\x1b[1m z=1.50 a=\"x y\" o={\"k\":[1]}");
    }

    #[test]
    fn pattern_gives_fields_and_leaves_other_lines_as_written() {
        let pattern = r"^(?<level>\w)\|(?<trace_id>\w+)\|(?<message>.*)".parse().unwrap();
        let line = parse(&format!("W|{TRACE}|slow"), Some(&pattern));
        assert_eq!((line.level, line.trace.as_deref(), &*line.text), (Level::Warning, Some(TRACE), "slow"));
        assert_eq!(parse(&format!("E|{TRACE}|failed\n  at Main"), Some(&pattern)).text, "failed\n  at Main");
        assert_eq!(parse("  at Main", Some(&pattern)).text, "  at Main");
        assert!("(".parse::<Pattern>().is_err() && "(?<other>a)".parse::<Pattern>().is_err());
    }

    #[test]
    fn pattern_may_span_lines_or_end_after_the_first() {
        for (pattern, entry, text) in [
            (r"^(?<message>.*)\nseverity (?<level>\w+)", "slow\nseverity W", "slow"),
            (r"(?s)^(?<message>.*?)(?: <(?<level>\w)>)?$", "slow\nquery <W>", "slow\nquery"),
            (r"^(?<level>\w)\|(?<message>.*)$", "W|slow\n  query", "slow\n  query"),
        ] {
            let line = parse(entry, Some(&pattern.parse().unwrap()));
            assert_eq!((line.level, &*line.text), (Level::Warning, text), "{pattern}");
        }
    }
}
