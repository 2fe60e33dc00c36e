//! Joins the spans of all nodes to traces: one request through all services, and the list of such requests.

use std::collections::{BTreeMap, BTreeSet};

use jiff::{SignedDuration, Timestamp};
use serde::Serialize;

use crate::{Span, SpanVerdict};

/// Maximum number of spans of a trace.
const MAX_SPANS: usize = 1_000;
/// A span may begin this long before its parent, or after its end, without a correction of its clock, in seconds.
const CLOCK_TOLERANCE: f64 = 0.001;

/// One request through all services.
#[derive(Debug, Clone, PartialEq, Serialize)]
pub struct Trace {
    /// The first request.
    #[serde(flatten)]
    pub summary: TraceSummary,
    /// Time from the first start to the last end, in seconds.
    pub duration: f64,
    /// Parents before their children.
    pub rows: Vec<TraceRow>,
    /// Hosts whose times were moved.
    pub corrections: Vec<ClockCorrection>,
}

/// One line of `starling trace --failed`.
#[derive(Debug, Clone, PartialEq, Serialize)]
pub struct TraceSummary {
    /// Trace id.
    pub id: String,
    /// Start of the request.
    pub time: Timestamp,
    /// Calling service.
    pub source: String,
    /// Called service.
    pub service: String,
    /// Such as `GET /items`.
    pub request: String,
    /// Such as `503 overloaded`.
    pub result: String,
    /// `failed`, `retried`, `slow` or `ok`.
    pub kind: &'static str,
    /// In seconds.
    pub latency: f64,
}

/// One bar of the waterfall.
#[derive(Debug, Clone, PartialEq, Serialize)]
pub struct TraceRow {
    /// Number of calls above this one.
    pub depth: usize,
    /// `hop`: a call as its client's node saw it. `program`: the time in the called program. `attempt`: a failed attempt.
    pub kind: &'static str,
    /// Called service.
    pub service: String,
    /// Host of the program or attempt, or of the client.
    pub node: String,
    /// Description.
    pub name: String,
    /// Seconds from the start of the trace.
    pub start: f64,
    /// In seconds.
    pub duration: f64,
    /// Status and error code.
    pub result: String,
    /// The request or attempt failed.
    pub failed: bool,
}

/// All times of a host were moved by the same amount, so that its spans lie within those of their callers.
#[derive(Debug, Clone, PartialEq, Serialize)]
pub struct ClockCorrection {
    /// The host.
    pub node: String,
    /// The amount; negative if its clock is ahead.
    pub seconds: f64,
}

impl TraceSummary {
    /// One line for each trace, newest first. It describes the outermost call, which is the longest.
    pub fn list(spans: &[Span]) -> Vec<Self> {
        let mut outermost: BTreeMap<&str, &Span> = BTreeMap::new();
        for span in spans {
            let Some(id) = &span.trace_id else { continue };
            let known = outermost.entry(id).or_insert(span);
            if (span.is_failed(), span.latency) > (known.is_failed(), known.latency) {
                *known = span;
            }
        }

        let mut list: Vec<Self> = outermost.into_values().map(Self::of).collect();
        list.sort_by_key(|summary| std::cmp::Reverse(summary.time));
        list
    }

    fn of(span: &Span) -> Self {
        let kind = if span.is_failed() {
            "failed"
        } else if span.has_unsuccessful_attempt() {
            "retried"
        } else if span.slow {
            "slow"
        } else {
            "ok"
        };

        Self {
            id: span.trace_id.clone().unwrap_or_default(),
            time: span.time,
            source: span.source.clone(),
            service: span.destination.clone(),
            request: span.request(),
            result: span.result(),
            kind,
            latency: span.latency,
        }
    }
}

impl Trace {
    /// Builds the waterfall from the spans of one trace; `None` without spans.
    pub fn new(mut spans: Vec<Span>) -> Option<Self> {
        spans.sort_by_key(|span| span.time);
        spans.truncate(MAX_SPANS);

        let parents = parents(&spans);
        let mut children = vec![Vec::new(); spans.len()];
        for (index, parent) in parents.iter().enumerate() {
            if let Some(parent) = parent {
                children[*parent].push(index);
            }
        }

        let order = depth_first(&parents, &children);
        let corrections = correct_clocks(&mut spans, &order, &parents);
        let origin = spans.iter().map(|span| span.time).min()?;

        let mut rows = Vec::new();
        for (index, depth) in order.iter().copied() {
            let served: Vec<&Span> = children[index].iter().map(|child| &spans[*child]).collect();
            add_rows(&mut rows, &spans[index], &served, depth, seconds(origin, spans[index].time));
        }

        let duration = rows.iter().map(|row| row.start + row.duration).fold(0.0, f64::max);
        Some(Self { summary: TraceSummary::of(&spans[order.first()?.0]), duration, rows, corrections })
    }
}

/// The parent of each span. Programs do not pass on the span ids of agents, so a call belongs to a request that its program was
/// serving at that time. Among several, it is the one whose parent id the program has copied, or else one that outlasts the call.
fn parents(spans: &[Span]) -> Vec<Option<usize>> {
    let by_id: BTreeMap<&str, usize> =
        spans.iter().zip(0..).filter_map(|(span, at)| Some((span.span_id.as_deref()?, at))).collect();
    let serving = |call: &Span| {
        if call.is_inbound() || call.parent_id.is_none() {
            return None;
        }

        let is_serving = |span: &Span| {
            let may_be_program = call.source == crate::UNKNOWN && span.destination != call.destination;
            let is_program = span.destination == call.source || may_be_program;
            span.is_inbound()
                && span.node == call.node
                && is_program
                && (0.0..=span.latency).contains(&seconds(span.time, call.time))
                && span.parent_id != call.span_id
        };
        let fit = |span: &Span| {
            let sent = span.parent_id.as_deref().and_then(|id| by_id.get(id));
            let is_copied = sent.is_some_and(|sent| spans[*sent].parent_id == call.parent_id);
            (is_copied, seconds(span.time, call.time) + call.latency <= span.latency)
        };

        let candidates = spans.iter().enumerate().filter(|(_, span)| is_serving(span));
        candidates.max_by_key(|(_, span)| fit(span)).map(|(index, _)| index)
    };

    spans
        .iter()
        .map(|span| span.parent_id.as_deref().and_then(|id| by_id.get(id).copied()).or_else(|| serving(span)))
        .collect()
}

/// The index and depth of each span, in depth-first order. Each span occurs once, even if ids form a cycle.
fn depth_first(parents: &[Option<usize>], children: &[Vec<usize>]) -> Vec<(usize, usize)> {
    let mut order = Vec::new();
    let mut seen = BTreeSet::new();
    let roots = (0..parents.len()).filter(|index| parents[*index].is_none());
    for root in roots.chain(0..parents.len()) {
        let mut stack = vec![(root, 0)];
        while let Some((index, depth)) = stack.pop() {
            if seen.insert(index) {
                order.push((index, depth));
                stack.extend(children[index].iter().rev().map(|child| (*child, depth + 1)));
            }
        }
    }
    order
}

/// Moves all spans of a host by one amount, found at its first span that has a parent on another host. Durations stay.
fn correct_clocks(spans: &mut [Span], order: &[(usize, usize)], parents: &[Option<usize>]) -> Vec<ClockCorrection> {
    let mut shifts: BTreeMap<String, f64> = BTreeMap::new();
    for (index, _) in order {
        let span = &spans[*index];
        let shift = parents[*index].map(|parent| &spans[parent]).and_then(|parent| {
            let start = seconds(parent.time, span.time) - shifts.get(&parent.node)?;
            // A program may work on after its caller has given up.
            let room = if parent.verdict == SpanVerdict::Ok && span.verdict == SpanVerdict::Ok {
                parent.latency - span.latency
            } else {
                parent.latency
            };
            let fits = (-CLOCK_TOLERANCE..=room.max(0.0) + CLOCK_TOLERANCE).contains(&start);
            // Move a span that does not fit to the middle of its parent.
            (!fits).then(|| ((parent.latency - span.latency) / 2.0).max(0.0) - start)
        });
        shifts.entry(span.node.clone()).or_insert(shift.unwrap_or(0.0));
    }

    for span in spans {
        let shift = SignedDuration::try_from_secs_f64(shifts[&span.node]).unwrap_or_default();
        span.time = span.time.checked_add(shift).unwrap_or(span.time);
    }

    let moved = shifts.into_iter().filter(|(_, seconds)| *seconds != 0.0);
    moved.map(|(node, seconds)| ClockCorrection { node, seconds }).collect()
}

/// The row of a span, and those of its attempts that no node has recorded as received.
fn add_rows(rows: &mut Vec<TraceRow>, span: &Span, served: &[&Span], depth: usize, start: f64) {
    let (kind, name) =
        if span.is_inbound() { ("program", format!("on host {}", span.node)) } else { ("hop", span.request()) };
    let service = span.destination.clone();
    let node = span.node.clone();
    let result = span.result();
    let row =
        TraceRow { depth, kind, service, node, name, start, duration: span.latency, result, failed: span.is_failed() };
    rows.push(row.clone());

    let mut began = 0.0;
    for (attempt, number) in span.failed_attempts.iter().zip(1..) {
        if !served.iter().any(|other| other.node == attempt.node && other.reason.as_ref() == Some(&attempt.error)) {
            rows.push(TraceRow {
                depth: depth + 1,
                kind: "attempt",
                node: attempt.node.clone(),
                name: format!("attempt {number}: host {}", attempt.node),
                start: start + began,
                duration: (attempt.ended - began).max(0.0),
                result: attempt.error.clone(),
                failed: true,
                ..row.clone()
            });
        }
        began = attempt.ended;
    }
}

fn seconds(from: Timestamp, to: Timestamp) -> f64 {
    to.duration_since(from).as_secs_f64()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::FailedAttempt;

    /// `ids`: its own and that of its parent. Times are milliseconds.
    fn span(
        node: &str,
        direction: &str,
        (source, destination): (&str, &str),
        ids: [u8; 2],
        [at, latency]: [i32; 2],
    ) -> Span {
        let id = |id: u8| (id > 0).then(|| id.to_string());
        Span {
            time: Timestamp::from_millisecond(1_800_000_000_000 + i64::from(at)).unwrap(),
            node: node.to_owned(),
            direction: direction.into(),
            source: source.to_owned(),
            destination: destination.to_owned(),
            verdict: SpanVerdict::Ok,
            latency: f64::from(latency) / 1e3,
            trace_id: Some("abc".to_owned()),
            span_id: id(ids[0]),
            parent_id: id(ids[1]),
            ..Span::default()
        }
    }

    /// `web` on a calls `orders` on b, whose clock is `offset` ms ahead, and which calls `db` on c.
    fn chain(offset: i32) -> Vec<Span> {
        vec![
            span("c", "inbound", ("orders", "db"), [4, 3], [30, 20]),
            span("b", "outbound", ("orders", "db"), [3, 2], [offset + 20, 40]),
            span("b", "inbound", ("web", "orders"), [2, 1], [offset + 10, 80]),
            span("a", "outbound", ("web", "orders"), [1, 0], [0, 100]),
        ]
    }

    /// Depth, start and duration in milliseconds.
    fn bars(trace: &Trace) -> Vec<String> {
        trace.rows.iter().map(|row| format!("{} {:.0} {:.0}", row.depth, row.start * 1e3, row.duration * 1e3)).collect()
    }

    #[test]
    fn wrong_clock_moves_all_spans_of_its_host_and_keeps_durations() {
        for offset in [0, 5_000, -3_600_000] {
            let trace = Trace::new(chain(offset)).unwrap();
            assert_eq!(bars(&trace), ["0 0 100", "1 10 80", "2 20 40", "3 30 20"], "{offset}");
            let moved: Vec<_> = trace
                .corrections
                .iter()
                .map(|correction| format!("{} {:.0}", correction.node, correction.seconds * 1e3))
                .collect();
            assert_eq!(moved, Vec::from_iter((offset != 0).then(|| format!("b {}", -offset))));
        }
    }

    #[test]
    fn call_of_a_program_with_spans_of_its_own_stays_below_its_request() {
        let mut spans = chain(0);
        spans[1].parent_id = Some("own".to_owned());
        assert_eq!(bars(&Trace::new(spans).unwrap()), ["0 0 100", "1 10 80", "2 20 40", "3 30 20"]);
    }

    #[test]
    fn parallel_requests_keep_their_own_calls() {
        let request = |client: u8, id: u8, at: i32| {
            [
                span("a", "outbound", (crate::UNKNOWN, "front"), [id, client], [at, 100]),
                span("a", "inbound", (crate::UNKNOWN, "front"), [id + 1, id], [at + 1, 90]),
                span("a", "outbound", ("front", "cart"), [id + 2, client], [at + 20, 30]),
            ]
        };

        let trace = Trace::new([request(100, 10, 0), request(101, 20, 5)].concat()).unwrap();
        assert_eq!(bars(&trace), ["0 0 100", "1 1 90", "2 20 30", "0 5 100", "1 6 90", "2 25 30"]);
    }

    #[test]
    fn attempt_that_reached_no_node_has_a_row() {
        let mut spans = chain(0);
        spans[3].failed_attempts =
            vec![FailedAttempt { node: "d".to_owned(), error: "connect-failed".to_owned(), ended: 0.008 }];
        let trace = Trace::new(spans).unwrap();
        assert_eq!((&*trace.rows[1].name, &*trace.rows[1].result), ("attempt 1: host d", "connect-failed"));
        assert_eq!(trace.summary.kind, "retried");
    }

    #[test]
    fn ids_in_a_cycle_lose_no_span() {
        let spans = [[1, 2], [2, 1], [3, 3]].map(|ids| span("a", "inbound", ("web", "web"), ids, [0, 1]));
        assert_eq!(Trace::new(spans.to_vec()).unwrap().rows.len(), 3);
    }

    #[test]
    fn list_has_the_outermost_call_of_each_trace() {
        let list = TraceSummary::list(&chain(0));
        assert_eq!(list.iter().map(|trace| (&*trace.source, &*trace.service)).collect::<Vec<_>>(), [("web", "orders")]);
    }
}
