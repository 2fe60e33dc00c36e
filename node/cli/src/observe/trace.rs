//! `starling trace`: one request through all services, or a list of slow or failed requests.

use std::fmt::Write as _;

use clap::{ArgGroup, Args};
use serde_json::json;
use starling_admin::{ClientError, LogKind, LogLine, LogsQuery, MAX_FOUND, MeshFound, MeshSearch, RequestsQuery};
use starling_apply::store_of;
use starling_history::{Span, SpanKind, Trace, TraceRow, TraceSummary};
use starling_proto::{ServiceName, TraceparentMode};

use crate::args::{Global, service};
use crate::documents::sign::agent_documents;
use crate::failure::{Exit, Failure};
use crate::observe::logs::log_line;
use crate::observe::mesh::since;
use crate::observe::search::{Warnings, limit, mesh_search, print_stream, trace_id};
use crate::output::{self, Format, Listing, column, millis, print_document, sanitize, write_stdout};

/// Maximum number of spans and of log lines of one trace on each node.
const MAX_TRACE_ITEMS: usize = 1_000;
/// Width of the bars of a waterfall, in characters.
const BAR_WIDTH: usize = 40;
/// Maximum indentation of a waterfall, in levels.
const MAX_INDENT: usize = 12;
const START_HINT: &str = "further calls appear only if the program receives and forwards traceparent; \
                          `starling policy traceparent start` adds that header to requests without one";

#[derive(Debug, Args)]
#[command(group(ArgGroup::new("what").required(true).multiple(true)))]
pub(crate) struct TraceArguments {
    /// Trace id, as `tap`, `logs` and the header traceparent have it; with --slow or --failed, the called service
    #[arg(group = "what", value_name = "ID|SERVICE")]
    subject: Option<String>,
    /// List slow requests
    #[arg(long, group = "what", conflicts_with = "failed")]
    slow: bool,
    /// List failed requests
    #[arg(long, group = "what")]
    failed: bool,
    /// List only calls of this service
    #[arg(long, conflicts_with = "subject", value_parser = service)]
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
pub(crate) async fn list_traces(
    search: &MeshSearch,
    query: RequestsQuery,
    only: Option<&str>,
    limit: usize,
) -> Result<MeshFound<TraceSummary>, ClientError> {
    // A trace has several spans, so fetch four spans for each trace to list.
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
pub(crate) async fn find_trace(
    search: &MeshSearch,
    id: &str,
    only: Option<&str>,
) -> Result<(MeshFound<Span>, Vec<LogLine>), ClientError> {
    let trace = Some(id.to_owned());
    let limit = Some(MAX_TRACE_ITEMS);
    let requests = RequestsQuery { trace: trace.clone(), limit, ..RequestsQuery::default() };
    let logs = LogsQuery { trace, limit, only: Some(LogKind::Program), ..LogsQuery::default() };
    let (spans, lines) = tokio::try_join!(search.requests(&requests, only, None), search.logs(&logs, only, None))?;
    Ok((spans, lines.found.items))
}

pub(crate) async fn trace(global: &Global, arguments: TraceArguments) -> Result<(), Failure> {
    let search = mesh_search(global);
    let only = global.remote.as_deref();
    let usage = |cause: String| {
        Failure::new(Exit::Usage, cause, "write `trace ID`, `trace SERVICE --failed` or `trace SERVICE --slow`")
    };
    let (id, service) = match &arguments.subject {
        Some(subject) if arguments.slow || arguments.failed => match trace_id(subject) {
            Ok(_) => return Err(usage("a trace id selects one request, not a list".to_owned())),
            Err(_) => (None, Some(service(subject).map_err(usage)?)),
        },
        Some(subject) => (Some(trace_id(subject).map_err(usage)?), None),
        None => (None, arguments.service),
    };

    let Some(id) = id else {
        let kind = Some(if arguments.slow { SpanKind::Slow } else { SpanKind::Failed });
        let query = RequestsQuery { service, kind, since: Some(arguments.since), ..RequestsQuery::default() };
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
            print_stream(global.output, &lines, log_line)?;

            let is_single_call = trace.rows.iter().filter(|row| row.kind == "hop").count() <= 1;
            if is_single_call && !starts_traces(global).await {
                eprintln!("{}", output::hint_line(0, START_HINT));
            }
            Ok(())
        }
    }
}

/// Whether the mesh is known to start traces.
async fn starts_traces(global: &Global) -> bool {
    let Ok(Some(report)) = agent_documents(global).await else { return false };
    let Ok(store) = store_of(&report) else { return false };

    store.mesh().is_some_and(|mesh| mesh.spec.traceparent.as_deref() == Some(TraceparentMode::Start.as_str()))
}

/// `=` is time in a program, `-` a call as its client saw it, `x` a failure.
fn waterfall(trace: &Trace) -> String {
    let label =
        |row: &TraceRow| sanitize(&format!("{}{} {}", "  ".repeat(row.depth.min(MAX_INDENT)), row.service, row.name));
    let width = trace.rows.iter().map(|row| label(row).chars().count()).max().unwrap_or(0).min(60);

    let TraceSummary { id, time, source, .. } = &trace.summary;
    let mut text = sanitize(&format!("trace {id} from {source} at {time:.3}")) + "\n";

    #[allow(clippy::cast_possible_truncation, clippy::cast_sign_loss, reason = "the cast saturates")]
    let bar_offset = |seconds: f64| ((seconds / trace.duration * BAR_WIDTH as f64).round() as usize).min(BAR_WIDTH);
    for row in &trace.rows {
        let start = bar_offset(row.start).min(BAR_WIDTH - 1);
        let mark = if row.failed {
            "x"
        } else if row.kind == "program" {
            "="
        } else {
            "-"
        };
        let bar = " ".repeat(start) + &mark.repeat(bar_offset(row.start + row.duration).saturating_sub(start).max(1));
        let label = label(row);
        let latency = millis(Some(row.duration));
        _ = writeln!(text, "{label:width$.width$} |{bar:BAR_WIDTH$}| {latency:>9}  {}", sanitize(&row.result));
    }

    for correction in &trace.corrections {
        let node = sanitize(&correction.node);
        let moved = millis(Some(correction.seconds));
        _ = writeln!(text, "the clock of host {node} differs: all its times are moved by {moved}");
    }
    text
}
