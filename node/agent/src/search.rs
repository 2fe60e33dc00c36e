//! Searches the requests and log lines of this node. Searches block.

use std::collections::BTreeSet;
use std::ops::ControlFlow;
use std::time::{Duration, Instant};

use jiff::Timestamp;
use starling_admin::{ErrorResponse, Found, LogKind, LogLine, LogsQuery, RequestsQuery, search_bounds};
use starling_history::{Span, SpanFilter, SpanKind, SpanRef};
use starling_logs::Level;
use starling_proto::clock;
use starling_store::Order;

use crate::state::State;

/// Maximum time of a search in the requests.
const SEARCH_TIMEOUT: Duration = Duration::from_millis(700);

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
    find_spans(state, &filter, |_| true, after.and_then(|after| after.parse().ok()), limit)
}

/// The lines of programs and of the access log. The cursor has a part for each.
pub(crate) fn logs(state: &State, query: &LogsQuery) -> Found<LogLine> {
    let (seconds, limit) = search_bounds(query.since, query.limit);
    let cursors = query.after.as_ref().and_then(|after| after.split_once('.'));
    let (after_request, after_line) =
        cursors.map_or((None, None), |(one, other)| (one.parse().ok(), other.parse().ok()));
    let until = query.until.map_or(u64::MAX, |until| until.as_millisecond().try_into().unwrap_or(0));
    let limit_of = |kind| query.only.is_none_or(|only| only == kind).then_some(limit);

    let filter = SpanFilter {
        service: query.service.clone(),
        kind: query.notable.then_some(SpanKind::Notable),
        ..filter(query.trace.as_deref(), query.grep.as_deref(), seconds)
    };
    // The called node has a line for each attempt that arrived. The caller adds what that node cannot know.
    let has_line = |span: &SpanRef<'_>| {
        let is_new = span.is_inbound || !span.failed_attempts.is_empty() || span.error.is_some();
        is_new
            && span.at / 1_000 <= until
            && query.level.is_none_or(|least| level(span.is_failed, span.is_slow || span.is_retried()) >= least)
    };
    let access = limit_of(LogKind::Access).map(|limit| find_spans(state, &filter, has_line, after_request, limit));

    let service = query.service.as_ref().map(ToString::to_string);
    let program = limit_of(LogKind::Program).map(|limit| {
        let (grep, trace, level) = (query.grep.clone(), query.trace.clone(), query.level);
        let since = filter.since / 1_000;
        state.recorder.logs.search(&starling_logs::Query {
            service: service.clone(),
            grep,
            trace,
            level,
            since,
            until,
            after: after_line,
            limit,
        })
    });

    let mut found = Found {
        now: Timestamp::now(),
        items: Vec::new(),
        cursor: ".".to_owned(),
        incomplete: false,
        missed: 0,
        problems: Vec::new(),
    };
    if let Some(Found { items, cursor, incomplete, missed, .. }) = access {
        found = Found {
            items: items.into_iter().map(access_line).collect(),
            cursor: cursor + ".",
            incomplete,
            missed,
            ..found
        };
    }
    if let Some(starling_logs::Found { lines, cursor, is_incomplete, stopped_at, missed }) = program {
        let node = &state.config.load().node.name;
        found.items.extend(lines.into_iter().map(|line| LogLine {
            time: timestamp(line.at),
            node: node.clone(),
            service: line.service,
            kind: LogKind::Program,
            level: line.level,
            text: line.text,
            trace_id: line.trace,
        }));
        found.cursor += &cursor.to_string();
        (found.incomplete, found.missed) = (found.incomplete || is_incomplete, found.missed + missed);
        let status = state.recorder.logs.status();
        let problems = status.problems.into_iter();
        let problems = problems.filter(|(name, _)| service.as_ref().is_none_or(|service| service == name));
        found.problems = problems
            .map(|(name, one)| ErrorResponse { error: format!("{name}: {}", one.text), hint: one.hint })
            .collect();

        if after_line.is_none() {
            let evicted_until =
                status.store.evicted_until.filter(|time| *time >= filter.since / 1_000 && !is_incomplete);
            found.problems.extend(stopped_at.map(stopped_search).or_else(|| evicted_until.map(evicted_lines)));
        }
    }
    found.items.sort_by_key(|line| line.time);
    found
}

fn timestamp(millis: u64) -> Timestamp {
    Timestamp::from_millisecond(millis.cast_signed()).unwrap_or_default()
}

fn stopped_search(at: u64) -> ErrorResponse {
    let at = timestamp(at);
    ErrorResponse {
        error: format!("the search ran out of time, and covers only the lines since {at:.3}"),
        hint: format!("continue it with `starling logs --until {at:.3}`, or search for a service or a text"),
    }
}

fn evicted_lines(until: u64) -> ErrorResponse {
    ErrorResponse {
        error: format!(
            "the lines of programs up to {:.3} were deleted to stay within the disk budget",
            timestamp(until)
        ),
        hint: "raise `telemetry.disk`, or set `log = \"off\"` for a service that writes too much".to_owned(),
    }
}

/// A trace id that is not one matches nothing.
fn filter(trace: Option<&str>, text: Option<&str>, seconds: u64) -> SpanFilter {
    SpanFilter {
        trace: trace.map(|trace| u128::from_str_radix(trace, 16).ok().filter(|id| *id != 0).unwrap_or(u128::MAX)),
        text: text.map(str::to_lowercase),
        since: clock::now_millis().saturating_sub(seconds * 1_000) * 1_000,
        ..SpanFilter::default()
    }
}

/// The newest matches: of the recent requests, and without a cursor also of the kept traces.
fn find_spans(
    state: &State,
    filter: &SpanFilter,
    is_wanted: impl Fn(&SpanRef<'_>) -> bool,
    after: Option<u64>,
    limit: usize,
) -> Found<Span> {
    let (log, node) = (state.proxy.telemetry.requests(), &state.config.load().node.name);
    let (recent, deadline) = (log.recent(after), Instant::now() + SEARCH_TIMEOUT);
    let (mut items, mut seen, mut skipped) = (Vec::new(), BTreeSet::new(), 0);
    let mut search = |block: &[u8]| {
        let matches = SpanRef::records(block).filter_map(|record| filter.select(record)).filter(&is_wanted);
        for span in matches.collect::<Vec<_>>().into_iter().rev() {
            if items.len() >= limit {
                skipped += 1;
            } else if seen.insert((span.at, span.span, span.duration)) {
                items.push(span.to_span(node));
            }
        }
        // A reader that follows gets the exact number of those that it missed.
        let is_over = after.is_none() && (skipped > 0 || Instant::now() > deadline);
        if is_over { ControlFlow::Break(()) } else { ControlFlow::Continue(()) }
    };
    let mut flow = recent.blocks.iter().rev().try_for_each(|block| search(block));
    if flow.is_continue() && after.is_none() {
        flow = search(&log.kept().records);
        state.recorder.traces.read(filter.since / 1_000..=u64::MAX, Order::NewestFirst, |block| {
            flow?;
            flow = search(block);
            flow
        });
    }
    items.sort_by_key(|span| span.time);
    let missed = if after.is_some() { recent.missed + skipped } else { 0 };
    Found {
        now: Timestamp::now(),
        items,
        cursor: recent.cursor.to_string(),
        incomplete: flow.is_break(),
        missed,
        problems: Vec::new(),
    }
}

const fn level(is_failed: bool, is_unusual: bool) -> Level {
    match (is_failed, is_unusual) {
        (true, _) => Level::Error,
        (_, true) => Level::Warning,
        _ => Level::Info,
    }
}

/// Like other access logs, it has the time of the end of the request.
fn access_line(span: Span) -> LogLine {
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
    }
}
