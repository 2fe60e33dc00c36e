//! Searches the requests and log lines of this node. Searches block.
//!
//! A span is the record of one request. A following reader polls for new results, and passes the cursor of the previous
//! response.

use std::time::{Duration, Instant};

use jiff::Timestamp;
use starling_admin::{ErrorResponse, Found, LogKind, LogLine, LogsQuery, RequestsQuery, search_bounds};
use starling_history::{Span, SpanFilter, SpanKind, SpanRef};
use starling_logs::{Level, Newest, Position};
use starling_proto::clock;
use starling_store::Scan;

use crate::state::State;

/// Maximum time of a search in the requests.
const SEARCH_TIMEOUT: Duration = Duration::from_millis(700);
/// In stored data before 0.5.0, a block of traces has only the time of saving.
/// Its requests ended up to this many milliseconds earlier.
const MAX_SAVE_DELAY: u64 = 60_000;

pub(crate) fn requests(state: &State, query: RequestsQuery) -> Found<Span> {
    let RequestsQuery { service, from, method, path, status, trace, traced, kind, grep, since, after, limit } = query;
    let (seconds, limit) = search_bounds(since, limit);
    let filter = SpanFilter {
        service,
        from,
        method,
        path,
        status,
        traced,
        kind,
        ..filter(trace.as_deref(), grep.as_deref(), seconds)
    };
    let bounds = Bounds { after: after.and_then(|after| after.parse().ok()), until: Position::MAX, limit };

    let mut found = find_spans(state, &filter, |_| true, bounds, |_, span| span);
    found.items.sort_by_key(|span| span.time);
    found
}

#[derive(Clone, Copy)]
struct Bounds {
    /// The cursor of a following reader.
    after: Option<u64>,
    until: Position,
    limit: usize,
}

/// The lines of programs and of the access log. The cursor has a part for each.
pub(crate) fn logs(state: &State, query: &LogsQuery) -> Found<LogLine> {
    let (seconds, limit) = search_bounds(query.since, query.limit);
    let cursors = query.after.as_ref().and_then(|after| after.split_once('.')).unwrap_or_default();
    let bounds = |cursor: &str| Bounds { after: cursor.parse().ok(), until: query.highest_position(), limit };
    let includes = |kind| query.only.is_none_or(|only| only == kind);

    let parts = [
        includes(LogKind::Access).then(|| access_lines(state, query, seconds, bounds(cursors.0))),
        includes(LogKind::Program).then(|| program_lines(state, query, seconds, bounds(cursors.1))),
    ];

    let mut found = Found {
        now: Timestamp::now(),
        items: Vec::new(),
        cursor: parts.each_ref().map(|part| part.as_ref().map_or("", |part| &part.cursor)).join("."),
        incomplete: false,
        stopped_at: None,
        missed: 0,
        problems: Vec::new(),
    };
    for part in parts.into_iter().flatten() {
        found.items.extend(part.items);
        found.incomplete |= part.incomplete;
        found.stopped_at = found.stopped_at.max(part.stopped_at);
        found.missed += part.missed;
        found.problems.extend(part.problems);
    }

    found.items.sort_by_key(|line| line.position);
    found
}

fn access_lines(state: &State, query: &LogsQuery, seconds: u64, bounds: Bounds) -> Found<LogLine> {
    let filter = SpanFilter {
        service: query.service.clone(),
        kind: query.notable.then_some(SpanKind::Notable),
        ..filter(query.trace.as_deref(), query.grep.as_deref(), seconds)
    };
    // The called node has a line for each attempt that arrived. The caller adds what that node cannot know.
    let has_line = |span: &SpanRef<'_>| {
        let is_new = span.is_inbound || !span.failed_attempts.is_empty() || span.error.is_some();
        is_new && query.level.is_none_or(|least| level(span.is_failed, span.is_slow || span.is_retried()) >= least)
    };

    find_spans(state, &filter, has_line, bounds, access_line)
}

/// Warns if no log of the program is read, so that an empty result is not mistaken for a log without errors.
fn missing_source(state: &State, query: &LogsQuery) -> Option<ErrorResponse> {
    let service = query.service.as_ref()?;
    let wants_program = query.only == Some(LogKind::Program) || query.level.is_some();

    let programs = state.programs.all();
    let mut instances = programs.iter().filter(|program| program.name == *service).peekable();
    let is_unread = instances.peek().is_some() && instances.all(|program| program.log.is_none());

    (wants_program && is_unread).then(|| ErrorResponse {
        error: format!("{service}: no log of its program is read"),
        hint: "set `log` in its [[service]], or register it with --log".to_owned(),
    })
}

fn program_lines(state: &State, query: &LogsQuery, seconds: u64, bounds: Bounds) -> Found<LogLine> {
    let service = query.service.as_ref().map(ToString::to_string);
    let found = state.recorder.logs.search(&starling_logs::Query {
        service: service.clone(),
        grep: query.grep.clone(),
        trace: query.trace.clone(),
        level: query.level,
        since: clock::now_millis().saturating_sub(seconds * 1_000),
        until: bounds.until,
        after: bounds.after,
        limit: bounds.limit,
        before_context: query.before_context.unwrap_or(0),
        after_context: query.after_context.unwrap_or(0),
    });

    let node = &state.config.load().node.name;
    let mut items = Vec::new();
    for (lines, context) in [(found.lines, false), (found.context, true)] {
        items.extend(lines.into_iter().map(|(position, line)| LogLine {
            time: timestamp(line.at),
            node: node.clone(),
            service: line.service,
            kind: LogKind::Program,
            level: line.level,
            text: line.text,
            trace_id: line.trace,
            position,
            context,
        }));
    }

    let mut problems = Vec::new();
    for (name, problem) in state.recorder.logs.status().problems {
        if service.as_ref().is_none_or(|service| *service == name) {
            problems.push(ErrorResponse { error: format!("{name}: {}", problem.message), hint: problem.hint });
        }
    }
    problems.extend(missing_source(state, query));
    if bounds.after.is_none() {
        problems.extend(found.evicted_until.map(|until| evicted_lines(service.as_deref(), until)));
    }
    if found.lacks_context {
        problems.push(ErrorResponse {
            error: "the older matches lack their context, which reached the limit of size or time".to_owned(),
            hint: "lower --limit or the number of context lines".to_owned(),
        });
    }

    Found {
        now: Timestamp::now(),
        items,
        cursor: found.cursor.to_string(),
        incomplete: found.stopped_at.is_some(),
        stopped_at: found.stopped_at,
        missed: found.missed,
        problems,
    }
}

fn timestamp(millis: u64) -> Timestamp {
    Timestamp::from_millisecond(millis.cast_signed()).unwrap_or_default()
}

fn evicted_lines(service: Option<&str>, until: u64) -> ErrorResponse {
    ErrorResponse {
        error: format!(
            "the lines of {} up to {:.3} were deleted to stay within the disk budget",
            service.unwrap_or("the services that log the most"),
            timestamp(until)
        ),
        hint: "raise `telemetry.disk`, or set `log = \"off\"` for a service that writes too much".to_owned(),
    }
}

/// The filter for a trace id, a text and a maximum age. An invalid trace id becomes `u128::MAX`, so that it matches
/// nothing.
fn filter(trace: Option<&str>, text: Option<&str>, seconds: u64) -> SpanFilter {
    SpanFilter {
        trace: trace.map(|trace| u128::from_str_radix(trace, 16).ok().filter(|id| *id != 0).unwrap_or(u128::MAX)),
        text: text.map(str::to_lowercase),
        since: clock::now_millis().saturating_sub(seconds * 1_000) * 1_000,
        ..SpanFilter::default()
    }
}

/// The newest matches: of the recent requests, and without a cursor also of the kept traces.
fn find_spans<T>(
    state: &State,
    filter: &SpanFilter,
    is_wanted: impl Fn(&SpanRef<'_>) -> bool,
    Bounds { after, until, limit }: Bounds,
    to_item: impl Fn(Position, Span) -> T,
) -> Found<T> {
    let mut newest = Newest::new(limit, until, Instant::now() + SEARCH_TIMEOUT);
    let follows = after.is_some();
    let log = state.proxy.telemetry.requests();
    let recent = log.recent(after);
    let kept = if follows { Vec::new() } else { log.kept().records };

    let mut scan = Scan::new(&state.recorder.traces, |block| {
        let overlaps = block.last >= filter.since / 1_000 && block.first <= until.micros / 1_000 + MAX_SAVE_DELAY;
        (overlaps && !follows).then_some(Position::end_of(block.last * 1_000 + 999))
    });

    // Each thread fills its own blocks, so their order is not that of the requests.
    for block in recent.blocks.iter().map(|block| &**block).chain([&*kept]) {
        let highest = positions(block).filter(|position| *position <= until && position.micros >= filter.since).max();
        if let Some(highest) = highest {
            scan.include(highest, block);
        }
    }

    // For a following reader all blocks are scanned, so that its count of missed requests is exact.
    let node = &state.config.load().node.name;
    while let Some(block) =
        scan.next_if(|&highest| follows || (newest.has_room_for(highest) && newest.has_time_for(highest)))
    {
        let spans = SpanRef::records(&block).filter_map(|record| filter.select(record));
        let matches: Vec<_> = spans.filter(|span| position(span) <= until && is_wanted(span)).collect();
        for span in matches.iter().rev() {
            // Spans are small, so only their number is limited.
            newest.insert(position(span), || (span.to_span(node), 0));
        }
    }

    let stopped_at = if follows { None } else { newest.stopped_at() };
    Found {
        now: Timestamp::now(),
        cursor: recent.cursor.to_string(),
        incomplete: stopped_at.is_some(),
        stopped_at,
        missed: if follows { recent.missed + newest.dropped() } else { 0 },
        items: newest.into_matches().map(|(position, span)| to_item(position, span)).collect(),
        problems: Vec::new(),
    }
}

/// Requests are ordered by their end. A request has the same position in the ring and in a kept trace.
const fn position(span: &SpanRef<'_>) -> Position {
    Position { micros: span.end(), number: span.span ^ span.duration }
}

/// The positions of the requests in a block.
fn positions(block: &[u8]) -> impl Iterator<Item = Position> {
    SpanRef::records(block).filter_map(SpanRef::decode).map(|span| position(&span))
}

const fn level(is_failed: bool, is_unusual: bool) -> Level {
    match (is_failed, is_unusual) {
        (true, _) => Level::Error,
        (_, true) => Level::Warning,
        _ => Level::Info,
    }
}

/// Formats a request as a line of the access log. As in other access logs, the line has the time at which the request
/// ended.
fn access_line(position: Position, span: Span) -> LogLine {
    let mut parts =
        vec![format!("{} {} {:.1}ms from {}", span.request(), span.result(), span.latency * 1e3, span.source)];
    parts.extend(span.failed_attempts.iter().map(|attempt| format!("{} at host {}", attempt.error, attempt.node)));
    parts.extend(span.policy.clone());
    LogLine {
        time: span.time.checked_add(Duration::from_secs_f64(span.latency)).unwrap_or(span.time),
        kind: LogKind::Access,
        level: level(span.is_failed(), span.slow || span.has_unsuccessful_attempt()),
        text: parts.join("; "),
        node: span.node,
        service: span.destination,
        trace_id: span.trace_id,
        position,
        context: false,
    }
}
