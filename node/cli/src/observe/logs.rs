//! `starling logs`: searches the log lines of programs and requests.

use std::time::{Duration, Instant};

use clap::{Args, ValueEnum};
use jiff::Timestamp;
use starling_admin::{Cursors, LogKind, LogLine, LogsQuery, MAX_FOUND};
use starling_logs::Level;
use starling_proto::ServiceName;

use crate::args::{Global, service};
use crate::failure::Failure;
use crate::observe::mesh::since;
use crate::observe::search::{Warnings, limit, mesh_search, print_stream, trace_id, warn_of_unknown};
use crate::output::{counted, sanitize};

#[derive(Debug, Args)]
pub(crate) struct LogsArguments {
    /// Service; all if left out
    #[arg(value_parser = service)]
    service: Option<ServiceName>,
    /// Only lines with this text, in any case
    #[arg(long, value_name = "TEXT")]
    grep: Option<String>,
    /// Only lines of this request
    #[arg(long, value_name = "ID", value_parser = trace_id)]
    trace: Option<String>,
    /// Only lines of at least this level: debug, info, warning or error
    #[arg(long)]
    level: Option<Level>,
    /// Only lines of this kind
    #[arg(long, value_enum, value_name = "KIND")]
    only: Option<Kind>,
    /// Length of the period, up to 1h
    #[arg(long, value_name = "DURATION", value_parser = since, default_value = "1h")]
    since: u64,
    /// Only lines up to this time, such as 2026-01-02T10:00:00Z, or of at least this age, such as 10m
    #[arg(long, value_name = "TIME", value_parser = until, conflicts_with = "follow")]
    until: Option<Timestamp>,
    /// Maximum number of lines, the newest; up to 5000
    #[arg(short = 'n', long, value_name = "N", default_value_t = 200, value_parser = limit)]
    limit: usize,
    /// Go on with new lines
    #[arg(short, long)]
    follow: bool,
}

#[derive(Debug, Clone, Copy, ValueEnum)]
enum Kind {
    /// Lines that the program wrote
    Program,
    /// One line for each request
    Access,
}

fn until(text: &str) -> Result<Timestamp, String> {
    let ago = |seconds| Timestamp::now() - Duration::from_secs(seconds);
    text.parse()
        .or_else(|_| since(text).map(ago))
        .map_err(|_| "write a time such as 2026-01-02T10:00:00Z, or an age of up to 1h such as 10m".to_owned())
}

pub(crate) async fn logs(global: &Global, arguments: LogsArguments) -> Result<(), Failure> {
    let LogsArguments { service, grep, trace, level, only, since, until, limit, follow } = arguments;
    if let Some(service) = &service {
        warn_of_unknown(global, service).await?;
    }
    let only = only.map(|kind| if matches!(kind, Kind::Program) { LogKind::Program } else { LogKind::Access });
    let query = LogsQuery {
        service,
        grep,
        trace,
        level,
        only,
        since: Some(since),
        until,
        limit: Some(limit),
        ..LogsQuery::default()
    };
    let (search, node, started) = (mesh_search(global), global.remote.as_deref(), Instant::now());
    let (mut cursors, mut warnings) = (Cursors::default(), Warnings::default());
    let found = search.logs(&query, node, Some(&mut cursors)).await?;
    warnings.check(global, &found)?;
    let older = found.items.len().saturating_sub(limit);
    if found.items.is_empty() && found.incomplete && !follow {
        eprintln!("no line matches in the part that was searched; there may be older lines");
    } else if found.items.is_empty() && !follow {
        eprintln!("no line matches on {}", counted(found.nodes.len(), "host"));
    } else if (found.incomplete || older > 0) && !follow {
        eprintln!("note: there may be older lines; narrow the search, or raise --limit");
    }
    print_stream(global.output, &found.items[older..], log_line)?;
    if !follow {
        return Ok(());
    }
    loop {
        let query =
            LogsQuery { since: Some(since + started.elapsed().as_secs()), limit: Some(MAX_FOUND), ..query.clone() };
        let result = search.logs(&query, node, Some(&mut cursors)).await;
        if let Ok(found) = &result {
            warnings.print(found);
            print_stream(global.output, &found.items, log_line)?;
        }
        warnings.pause(result).await;
    }
}

/// Further lines of a message are indented, so that none can pass for a line of its own.
pub(super) fn log_line(line: &LogLine) -> String {
    let kind = if line.kind == LogKind::Access { "access" } else { line.level.as_str() };
    let text: Vec<String> = line.text.lines().map(|text| sanitize(&text.replace('\t', "    "))).collect();
    let trace = line.trace_id.as_ref().filter(|id| !line.text.contains(*id)).map(|id| format!(" trace={id}"));
    let head = format!("{:.3} {} {} {kind} ", line.time, line.node, line.service);
    sanitize(&head) + &text.join("\n    ") + &sanitize(&trace.unwrap_or_default())
}

#[cfg(test)]
mod tests {
    use super::*;

    use crate::observe::search::escape_controls;

    #[test]
    fn text_of_a_program_controls_no_terminal_and_forges_no_line() {
        let line = LogLine {
            time: jiff::Timestamp::UNIX_EPOCH,
            node: "a".to_owned(),
            service: "web".to_owned(),
            kind: LogKind::Program,
            level: Level::Info,
            text: "\u{1b}[2J\u{9b}x\r\nforged".to_owned(),
            trace_id: None,
        };
        assert_eq!(log_line(&line), "1970-01-01T00:00:00.000Z a web info \u{fffd}[2J\u{fffd}x\n    forged");
        let json = escape_controls(&serde_json::to_string(&line).unwrap());
        assert!(!json.contains(char::is_control) && serde_json::from_str::<LogLine>(&json).unwrap() == line, "{json}");
    }
}
