//! Commands that show single requests and log lines: `tap`, `logs` and `trace`. Other hosts need `--remote-key`.

use std::collections::BTreeSet;
use std::fmt::Write as _;
use std::time::{Duration, Instant};

use clap::{ArgGroup, Args, ValueEnum};
use serde::Serialize;
use serde_json::json;
use starling_history::{Missing, Span, SpanKind, StatusPattern, Trace, TraceRow, TraceSummary};
use starling_logs::Level;
use starling_proto::ServiceName;

use super::args::{Global, service};
use super::failure::{Exit, Failure};
use super::output::{Format, Listing, column, counted, millis, print_document, sanitize, write_stdout};
use super::traffic::{since, warn_of_missing};
use starling_admin::{
    Client, ClientError, Cursors, LogKind, LogLine, LogsQuery, MAX_FOUND, MeshFound, MeshSearch, RequestsQuery,
};

/// Interval of `tap` and `logs -f`: this much, or more in a large mesh.
const POLL_INTERVAL: Duration = Duration::from_millis(250);
const POLL_INTERVAL_PER_NODE: Duration = Duration::from_millis(10);
/// Maximum number of spans and of log lines of one trace on each node.
const MAX_TRACE_ITEMS: usize = 1_000;
/// Width of the bars of a waterfall, in characters.
const BAR_WIDTH: usize = 40;
/// Maximum indentation of a waterfall, in levels.
const MAX_INDENT: usize = 12;

pub(super) fn mesh_search(global: &Global) -> MeshSearch {
    MeshSearch::new(Client::new(&global.admin, global.timeout), global.remote_key.clone().map(|key| key.0))
}

/// Prints each warning of a result once, for as long as it applies.
#[derive(Default)]
struct Warnings {
    missing: Vec<Missing>,
    printed: BTreeSet<String>,
}

impl Warnings {
    /// Fails if the key is refused everywhere, or if no node was searched.
    fn check<T>(&mut self, global: &Global, found: &MeshFound<T>) -> Result<(), Failure> {
        let refuses = |missing: &&Missing| missing.reason.starts_with("denied");
        let has_read_others = found.nodes.len() > usize::from(global.remote.is_none());
        if let Some(Missing { node, reason }) = found.missing.iter().find(refuses).filter(|_| !has_read_others) {
            let hint = "it needs the key of an auditor or the owner: `starling admin list` shows them";
            return Err(Failure::new(Exit::Denied, sanitize(&format!("{node}: {reason}")), hint));
        }
        self.print(found);
        match (&global.remote, found.nodes.is_empty(), found.missing.is_empty()) {
            (Some(node), true, true) => Err(Failure::new(
                Exit::NotFound,
                format!("no member is called '{}'", sanitize(node)),
                "`starling members` lists all",
            )),
            (_, true, _) => Err(Failure::new(Exit::Failed, "no node was searched", "`starling check` shows details")),
            _ => Ok(()),
        }
    }

    fn print<T>(&mut self, found: &MeshFound<T>) {
        let new: Vec<_> = found.missing.iter().filter(|one| !self.missing.contains(one)).cloned().collect();
        warn_of_missing(&new);
        self.missing.clone_from(&found.missing);
        let others = counted(found.need_key, "other host");
        let key = (found.need_key > 0).then(|| format!("note: only this host is searched; --remote-key adds {others}"));
        let problems = found
            .problems
            .iter()
            .map(|one| format!("warning: {}\n  hint: {}", sanitize(&one.error), sanitize(&one.hint)));
        for text in key.into_iter().chain(problems) {
            if self.printed.insert(text.clone()) {
                eprintln!("{text}");
            }
        }
        if found.missed > 0 {
            eprintln!("warning: up to {} were missed: they came faster than they were read", found.missed);
        }
    }

    /// Waits for the next poll. An agent that restarts does not end a reader that follows.
    async fn pause<T>(&mut self, result: Result<MeshFound<T>, ClientError>) {
        let nodes = match result {
            Ok(found) => u32::try_from(found.nodes.len()).unwrap_or(0),
            Err(error) if self.printed.insert(error.to_string()) => {
                eprintln!("warning: {error}");
                0
            }
            Err(_) => 0,
        };
        tokio::time::sleep(POLL_INTERVAL.max(POLL_INTERVAL_PER_NODE * nodes)).await;
    }
}

/// Prints lines of text, or one JSON object or YAML document for each item.
fn print_stream<'a, T: Serialize + 'a>(
    format: Format,
    items: impl IntoIterator<Item = &'a T>,
    line: fn(&T) -> String,
) -> Result<(), Failure> {
    let mut text = String::new();
    for item in items {
        let item = match format {
            Format::Json => escape_controls(&serde_json::to_string(item).map_err(Failure::failed)?) + "\n",
            Format::Yaml => format!("---\n{}", serde_saphyr::to_string(item).map_err(Failure::failed)?),
            _ => line(item) + "\n",
        };
        text.push_str(&item);
    }
    Ok(write_stdout(&text)?)
}

/// JSON allows DEL and the C1 controls in a string, but a terminal obeys them.
fn escape_controls(json: &str) -> String {
    let escape = |c: char| if c.is_control() { format!("\\u{:04x}", u32::from(c)) } else { c.to_string() };
    if json.contains(char::is_control) { json.chars().map(escape).collect() } else { json.to_owned() }
}

#[derive(Debug, Args)]
pub(super) struct TapArguments {
    /// Called service
    #[arg(value_parser = service)]
    service: ServiceName,
    /// Only calls of this service
    #[arg(long, value_name = "SERVICE", value_parser = service)]
    from: Option<ServiceName>,
    /// Only this HTTP method
    #[arg(long)]
    method: Option<String>,
    /// Only this path; * stands for any text, as in '/items/*'
    #[arg(long)]
    path: Option<String>,
    /// Only this status, such as 503 or 5xx
    #[arg(long)]
    status: Option<StatusPattern>,
    /// End after this many requests
    #[arg(short = 'n', long, value_name = "N")]
    count: Option<usize>,
}

pub(super) async fn tap(global: &Global, arguments: TapArguments) -> Result<(), Failure> {
    let TapArguments { service, from, method, path, status, count } = arguments;
    let (search, only, started) = (mesh_search(global), global.remote.as_deref(), Instant::now());
    warn_of_unknown(global, &service).await?;
    let query = RequestsQuery {
        service: Some(service),
        from,
        method,
        path,
        status,
        limit: Some(MAX_FOUND),
        ..RequestsQuery::default()
    };
    // A node that responds for the first time begins at the start of this command.
    let query = || RequestsQuery { since: Some(started.elapsed().as_secs()), ..query.clone() };
    let (mut cursors, mut warnings, mut left) = (Cursors::default(), Warnings::default(), count.unwrap_or(usize::MAX));
    let first = search.requests(&query(), only, Some(&mut cursors)).await?;
    warnings.check(global, &first)?;
    eprintln!("waiting for requests on {}", counted(first.nodes.len(), "host"));
    while left > 0 {
        let query = RequestsQuery { since: query().since.map(|seconds| seconds + 1), ..query() };
        let result = search.requests(&query, only, Some(&mut cursors)).await;
        if let Ok(found) = &result {
            warnings.print(found);
            let shown: Vec<_> = found.items.iter().filter(|span| is_shown(span, &found.nodes)).take(left).collect();
            left -= shown.len();
            print_stream(global.output, shown, span_line)?;
        }
        if left > 0 {
            warnings.pause(result).await;
        }
    }
    Ok(())
}

/// A service may start later, or be gone with its history still there; so a wrong name is no error.
async fn warn_of_unknown(global: &Global, service: &ServiceName) -> Result<(), Failure> {
    let client = Client::new(&global.admin, global.timeout);
    if let Err(ClientError::NotFound(_)) = client.endpoints(service).await {
        let services = client.services().await?;
        let same = services.iter().find(|other| other.name.name() == service.name());
        let hint = same.map_or_else(String::new, |other| format!("; did you mean {}?", other.name));
        eprintln!("warning: no node offers '{service}' now{hint}");
    }
    Ok(())
}

/// Both nodes record a request. The caller's record has the result after retries; only the other one names the rule that
/// denied it.
fn is_shown(span: &Span, nodes: &BTreeSet<String>) -> bool {
    let is_denied = span.reason.as_deref() == Some("denied");
    !nodes.contains(&span.peer) || span.is_inbound() == is_denied
}

fn span_line(span: &Span) -> String {
    let (caller, server) = if span.is_inbound() { (&span.peer, &span.node) } else { (&span.node, &span.peer) };
    let at = |service: &str, node: &str| if node.is_empty() { service.to_owned() } else { format!("{service}@{node}") };
    let (source, destination) = (at(&span.source, caller), at(&span.destination, server));
    let mut line = format!("{:.3} {source} -> {destination} {} ", span.time, span.request());
    _ = write!(line, "{} {} {}", span.verdict, span.result(), millis(Some(span.latency)));
    let attempts = (span.attempts > 1).then(|| format!(" attempts={}", span.attempts));
    let policy = span.policy.as_ref().map(|policy| format!(" policy={policy:?}"));
    line.extend([attempts, policy, span.trace_id.as_ref().map(|id| format!(" trace={id}"))].into_iter().flatten());
    sanitize(&line)
}

#[derive(Debug, Args)]
pub(super) struct LogsArguments {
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

fn limit(text: &str) -> Result<usize, String> {
    text.parse().ok().filter(|limit| *limit <= MAX_FOUND).ok_or_else(|| format!("write a number from 0 to {MAX_FOUND}"))
}

/// A trace id of W3C Trace Context or B3, or a whole `traceparent`.
pub(super) fn trace_id(text: &str) -> Result<String, String> {
    let id = text.trim().split('-').find(|part| part.len() != 2).unwrap_or_default();
    let is_id = matches!(id.len(), 16 | 32) && id.bytes().all(|digit| digit.is_ascii_hexdigit());
    is_id
        .then(|| format!("{:0>32}", id.to_lowercase()))
        .ok_or_else(|| "a trace id has 32 hexadecimal digits".to_owned())
}

pub(super) async fn logs(global: &Global, arguments: LogsArguments) -> Result<(), Failure> {
    let LogsArguments { service, grep, trace, level, only, since, limit, follow } = arguments;
    if let Some(service) = &service {
        warn_of_unknown(global, service).await?;
    }
    let only = only.map(|kind| if matches!(kind, Kind::Program) { LogKind::Program } else { LogKind::Access });
    let query =
        LogsQuery { service, grep, trace, level, only, since: Some(since), limit: Some(limit), ..LogsQuery::default() };
    let (search, node, started) = (mesh_search(global), global.remote.as_deref(), Instant::now());
    let (mut cursors, mut warnings) = (Cursors::default(), Warnings::default());
    let found = search.logs(&query, node, Some(&mut cursors)).await?;
    warnings.check(global, &found)?;
    let older = found.items.len().saturating_sub(limit);
    if found.items.is_empty() && !follow {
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
fn log_line(line: &LogLine) -> String {
    let kind = if line.kind == LogKind::Access { "access" } else { line.level.as_str() };
    let text: Vec<String> = line.text.lines().map(|text| sanitize(&text.replace('\t', "    "))).collect();
    let trace = line.trace_id.as_ref().filter(|id| !line.text.contains(*id)).map(|id| format!(" trace={id}"));
    let head = format!("{:.3} {} {} {kind} ", line.time, line.node, line.service);
    sanitize(&head) + &text.join("\n    ") + &sanitize(&trace.unwrap_or_default())
}

#[derive(Debug, Args)]
#[command(group(ArgGroup::new("what").required(true).multiple(false)))]
pub(super) struct TraceArguments {
    /// Trace id, as `tap`, `logs` and the header traceparent have it
    #[arg(group = "what", value_parser = trace_id)]
    id: Option<String>,
    /// List slow requests
    #[arg(long, group = "what")]
    slow: bool,
    /// List failed requests
    #[arg(long, group = "what")]
    failed: bool,
    /// List only calls of this service
    #[arg(long, conflicts_with = "id", value_parser = service)]
    service: Option<ServiceName>,
    /// Length of the period of the list, up to 1h
    #[arg(long, value_name = "DURATION", value_parser = since, default_value = "1h")]
    since: u64,
    /// Maximum length of the list, the newest
    #[arg(short = 'n', long, value_name = "N", default_value_t = 20, value_parser = limit)]
    limit: usize,
}

const TRACES: Listing<TraceSummary> = Listing {
    columns: &[
        column("TIME", |trace| format!("{:.0}", trace.time)),
        column("TRACE", |trace| trace.id.clone()),
        column("SRC", |trace| trace.source.clone()),
        column("DST", |trace| trace.service.clone()),
        column("REQUEST", |trace| trace.request.clone()),
        column("RESULT", |trace| trace.result.clone()),
        column("LATENCY", |trace| millis(Some(trace.latency))),
    ],
    name: |trace| trace.id.clone(),
    empty: "no such request in this time",
};

/// One line for each matching trace, newest first.
pub(super) async fn list_traces(
    search: &MeshSearch,
    query: RequestsQuery,
    only: Option<&str>,
    limit: usize,
) -> Result<MeshFound<TraceSummary>, ClientError> {
    // A trace has several spans.
    let found = search
        .requests(&RequestsQuery { traced: true, limit: Some((limit * 4).min(MAX_FOUND)), ..query }, only, None)
        .await?;
    let MeshFound { items, nodes, missing, need_key, incomplete, missed, problems } = found;
    let mut items = TraceSummary::list(&items);
    let incomplete = incomplete || items.len() > limit;
    items.truncate(limit);
    Ok(MeshFound { items, nodes, missing, need_key, incomplete, missed, problems })
}

/// The spans and the programs' log lines of a trace.
pub(super) async fn find_trace(
    search: &MeshSearch,
    id: &str,
    only: Option<&str>,
) -> Result<(MeshFound<Span>, Vec<LogLine>), ClientError> {
    let (trace, limit) = (Some(id.to_owned()), Some(MAX_TRACE_ITEMS));
    let requests = RequestsQuery { trace: trace.clone(), limit, ..RequestsQuery::default() };
    let logs = LogsQuery { trace, limit, only: Some(LogKind::Program), ..LogsQuery::default() };
    let (spans, lines) = tokio::try_join!(search.requests(&requests, only, None), search.logs(&logs, only, None))?;
    Ok((spans, lines.items))
}

pub(super) async fn trace(global: &Global, arguments: TraceArguments) -> Result<(), Failure> {
    let (search, only) = (mesh_search(global), global.remote.as_deref());
    let Some(id) = arguments.id else {
        let kind = Some(if arguments.slow { SpanKind::Slow } else { SpanKind::Failed });
        let query = RequestsQuery {
            service: arguments.service,
            kind,
            since: Some(arguments.since),
            ..RequestsQuery::default()
        };
        let found = list_traces(&search, query, only, arguments.limit).await?;
        Warnings::default().check(global, &found)?;
        return TRACES.print(global.output, &found.items);
    };
    let (found, lines) = find_trace(&search, &id, only).await?;
    Warnings::default().check(global, &found)?;
    let Some(trace) = Trace::new(found.items) else {
        let hint =
            "nodes keep failed, slow, retried and sampled requests for an hour, and others only while there is room";
        return Err(Failure::new(Exit::NotFound, format!("no node has the trace {id}"), hint));
    };
    match global.output {
        Format::Json | Format::Yaml => {
            print_document(global.output, &json!({ "trace": trace, "lines": lines, "missing": found.missing }))
        }
        Format::Name => Ok(write_stdout(&format!("{id}\n"))?),
        Format::Table | Format::Wide => {
            write_stdout(&(waterfall(&trace) + if lines.is_empty() { "" } else { "\n" }))?;
            print_stream(global.output, &lines, log_line)
        }
    }
}

/// `=` is time in a program, `-` a call as its client saw it, `x` a failure.
fn waterfall(trace: &Trace) -> String {
    let label =
        |row: &TraceRow| sanitize(&format!("{}{} {}", "  ".repeat(row.depth.min(MAX_INDENT)), row.service, row.name));
    let width = trace.rows.iter().map(|row| label(row).chars().count()).max().unwrap_or(0).min(60);
    let TraceSummary { id, time, source, .. } = &trace.summary;
    let mut text = sanitize(&format!("trace {id} from {source} at {time:.3}")) + "\n";
    #[allow(clippy::cast_possible_truncation, clippy::cast_sign_loss, reason = "the cast saturates")]
    let place = |seconds: f64| ((seconds / trace.duration * BAR_WIDTH as f64).round() as usize).min(BAR_WIDTH);
    for row in &trace.rows {
        let start = place(row.start).min(BAR_WIDTH - 1);
        let mark = match row.kind {
            _ if row.failed => "x",
            "program" => "=",
            _ => "-",
        };
        let bar = " ".repeat(start) + &mark.repeat(place(row.start + row.duration).saturating_sub(start).max(1));
        let (label, latency) = (label(row), millis(Some(row.duration)));
        _ = writeln!(text, "{label:width$.width$} |{bar:BAR_WIDTH$}| {latency:>9}  {}", sanitize(&row.result));
    }
    for correction in &trace.corrections {
        let (node, moved) = (sanitize(&correction.node), millis(Some(correction.seconds)));
        _ = writeln!(text, "the clock of host {node} differs: all its times are moved by {moved}");
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn trace_id_is_taken_from_any_of_its_forms() {
        let id = "0af7651916cd43dd8448eb211c80319c";
        for text in [id, &id.to_uppercase(), &format!("00-{id}-b7ad6b7169203331-01\n")] {
            assert_eq!(trace_id(text).as_deref(), Ok(id));
        }
        assert_eq!(trace_id("8448eb211c80319c").as_deref(), Ok("00000000000000008448eb211c80319c"));
        assert!(["", "0af76519", "../x"].iter().all(|text| trace_id(text).is_err()));
    }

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
