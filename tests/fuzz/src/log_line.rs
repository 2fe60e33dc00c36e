//! Application logs: plain text, logfmt, JSON, the formats of container runtimes, and the journal export format.

use std::iter::once;
use std::sync::LazyLock;

use starling_logs::{Level, Pattern, raw};

use crate::target::{Target, small_reads};

/// The memory includes the caches of the regular expressions.
pub(crate) const TARGET: Target =
    Target { name: "log_line", seeds, max_memory: 16 << 20, max_messages: 1, start: || Box::new(check) };

static PATTERN: LazyLock<Pattern> =
    LazyLock::new(|| r"^<(?<level>[^>]*)> (?<trace_id>[^ ]*) (?<message>.*)".parse().expect("a valid pattern"));

fn seeds() -> Vec<Vec<u8>> {
    let lines = [
        "\x1b[31mERROR\x1b[0m caf\u{e9} is closed",
        "W0102 10:00:00 main.go:7] [core:warn] slow",
        r#"level=warn msg="a \"b\"" url=/a?level=1 trace_id=0123456789ABCDEF span_id=0123456789abcdef"#,
        r#"{"level":50,"msg":"a\u00e9\n","a":{"traceparent":"00-0123456789abcdef0123456789abcdef-0123456789abcdef-01"}}"#,
        r#"<debug> 01234567-89ab-cdef-0123-456789abcdef {"event":[1,null]}"#,
        "2026-01-02T10:00:00.123456789+01:00 stderr F FATAL no disk",
        r#"{"log":"WARN slow\n","stream":"stdout","time":"2026-01-02T10:00:00Z"}"#,
        "__CURSOR=s=1;i=2\n__REALTIME_TIMESTAMP=5\nPRIORITY=3\nMESSAGE=a\n\nMESSAGE\n\x03\0\0\0\0\0\0\0a\nb\n\n",
    ];
    lines.map(Vec::from).to_vec()
}

/// Every line is valid, so a line counts as accepted if a level is found in it.
fn check(input: &[u8]) -> bool {
    assert_eq!(raw::journal_messages(once(input)), raw::journal_messages(small_reads(input)));

    let lines = [None, Some(&*PATTERN)].map(|pattern| raw::parse_line(input, pattern));
    for line in &lines {
        // U+FFFD takes three bytes.
        assert!(line.text.len() <= 3 * input.len(), "the text grows to {} bytes", line.text.len());
        assert!(line.trace.as_ref().is_none_or(|id| is_id(id, 32)), "{line:?}");
        assert!(line.span.as_ref().is_none_or(|id| is_id(id, 16)), "{line:?}");
    }

    lines.iter().any(|line| line.level != Level::Info)
}

fn is_id(id: &str, digits: usize) -> bool {
    let is_hex = id.bytes().all(|byte| matches!(byte, b'0'..=b'9' | b'a'..=b'f'));
    is_hex && id.len() == digits && id.bytes().any(|byte| byte != b'0')
}
