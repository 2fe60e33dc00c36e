//! `starling logs`: searches the log lines of programs and requests.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use clap::{Args, ValueEnum};
use jiff::Timestamp;
use starling_admin::{Continuation, Cursors, LogKind, LogLine, LogPage, LogsQuery, MAX_FOUND};
use starling_logs::{Level, MAX_CONTEXT, Position};
use starling_proto::{Finding, ServiceName};

use crate::args::{Global, service};
use crate::failure::Failure;
use crate::observe::mesh::since;
use crate::observe::search::{Warnings, limit, mesh_search, print_stream, trace_id, warn_of_unknown};
use crate::output::{self, counted, sanitize};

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
    /// Continue a search that stopped early, with the token that it printed
    #[arg(long = "continue", value_name = "TOKEN", conflicts_with = "follow", overrides_with = "continuation")]
    continuation: Option<Continuation>,
    /// Also show N lines of the same service and host after each match; up to 100
    #[arg(short = 'A', long, value_name = "N", value_parser = context)]
    after_context: Option<usize>,
    /// Also show N lines before each match
    #[arg(short = 'B', long, value_name = "N", value_parser = context)]
    before_context: Option<usize>,
    /// Also show N lines before and after each match
    #[arg(short = 'C', long, value_name = "N", value_parser = context)]
    context_lines: Option<usize>,
    /// Maximum number of matching lines, the newest; up to 5000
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

fn context(text: &str) -> Result<usize, String> {
    text.parse()
        .ok()
        .filter(|lines| *lines <= MAX_CONTEXT)
        .ok_or_else(|| format!("write a number from 0 to {MAX_CONTEXT}"))
}

pub(crate) async fn logs(global: &Global, arguments: LogsArguments) -> Result<(), Failure> {
    let LogsArguments { service, grep, trace, level, only, since, until, limit, follow, .. } = arguments;
    let only = only.map(|kind| if matches!(kind, Kind::Program) { LogKind::Program } else { LogKind::Access });
    let query = LogsQuery {
        service,
        grep,
        trace,
        level,
        only,
        since: Some(since),
        until,
        continuation: arguments.continuation,
        before_context: arguments.before_context.or(arguments.context_lines),
        after_context: arguments.after_context.or(arguments.context_lines),
        limit: Some(limit),
        ..LogsQuery::default()
    };
    let format_line = if query.has_context() { marked_line } else { log_line };

    let search = mesh_search(global);
    let node = global.remote.as_deref();
    let started = Instant::now();
    let mut cursors = Cursors::default();
    let mut warnings = Warnings::default();
    let mut printed = Printed::default();

    let page = search.logs(&query, node, Some(&mut cursors)).await?;
    warnings.check(global, &page.found)?;
    if page.found.items.is_empty()
        && let Some(service) = &query.service
    {
        warn_of_unknown(global, service).await?;
    }

    print_stream(global.output, page.found.items.iter().filter(|line| printed.insert(line)), format_line)?;
    if !follow {
        print_coverage(&page);
        return Ok(());
    }

    loop {
        let query =
            LogsQuery { since: Some(since + started.elapsed().as_secs()), limit: Some(MAX_FOUND), ..query.clone() };
        let result = search.logs(&query, node, Some(&mut cursors)).await.map(|page| page.found);
        if let Ok(found) = &result {
            warnings.print(found);
            if found.incomplete && found.missed == 0 {
                output::report(&Finding::warning("lines may be missing: they came faster than they were searched"));
            }
            print_stream(global.output, found.items.iter().filter(|line| printed.insert(line)), format_line)?;
        }
        warnings.pause(result).await;
    }
}

fn print_coverage(LogPage { found, since, until, continuation }: &LogPage) {
    if found.items.is_empty() && found.incomplete {
        eprintln!("no line matches in the part that was searched");
    } else if found.items.is_empty() {
        eprintln!("no line matches on {}", counted(found.nodes.len(), "host"));
    }

    if let Some(token) = continuation {
        let message = format!("the search stopped early, and covers {since:.3} to {until:.3}");
        let hint = format!("for older lines, repeat it with --continue {token}");
        output::report(&Finding::note(message).with_hint(hint));
    } else if found.incomplete {
        output::report(&Finding::note("there may be older lines; narrow the search, or raise --limit"));
    }
}

/// The last printed lines of each host and service. With `--follow`, they may return as the context of a later match.
#[derive(Default)]
struct Printed(BTreeMap<(String, String), BTreeSet<Position>>);

impl Printed {
    /// Returns whether the line is new.
    fn insert(&mut self, line: &LogLine) -> bool {
        if line.kind != LogKind::Program {
            return true;
        }

        let positions = self.0.entry((line.node.clone(), line.service.clone())).or_default();
        let is_new = positions.insert(line.position);
        if positions.len() > MAX_CONTEXT {
            positions.pop_first();
        }
        is_new
    }
}

/// Sets matches apart from their context.
fn marked_line(line: &LogLine) -> String {
    format!("{} {}", if line.context { ' ' } else { '>' }, log_line(line))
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
            position: Position::end_of(0),
            context: false,
        };
        assert_eq!(log_line(&line), "1970-01-01T00:00:00.000Z a web info \u{fffd}[2J\u{fffd}x\n    forged");
        let json = escape_controls(&serde_json::to_string(&line).unwrap());
        assert!(!json.contains(char::is_control) && serde_json::from_str::<LogLine>(&json).unwrap() == line, "{json}");
    }
}
