//! The calls of each second and the events, as each node saw them. `starling chaos` draws its reports from them.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::counts::decode_periods;
use crate::mesh::{EventReport, Missing, Response};
use crate::message::MAX_NODE_POINTS;
use crate::{Counts, HangingCalls, TimelineRange};

/// Maximum number of seconds of all services and nodes of a report together.
const MAX_POINTS: usize = 200_000;
/// Maximum number of groups of hanging calls in the timeline of a node.
pub const MAX_HANGING_GROUPS: usize = 1_000;

/// The response of `GET /v1/mesh/timeline`.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub struct TimelineReport {
    /// By node name.
    pub nodes: BTreeMap<String, NodeTimeline>,
    /// Members that are not included.
    pub missing: Vec<Missing>,
}

/// The recent past of one node. Times are on the clock of the node that got the request.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub struct NodeTimeline {
    /// First second, in Unix time. A second reaches from half a second before its time to half a second after it.
    pub first: u64,
    /// Last second.
    pub last: u64,
    /// The last second on the node's own clock. The offset of a clock that is off varies by a second between requests.
    pub own_last: u64,
    /// The calls that programs of the node sent, by called service and second.
    pub services: BTreeMap<String, BTreeMap<u64, Counts>>,
    /// Oldest first, including membership changes.
    pub events: Vec<EventReport>,
    /// The calls that still wait for their response.
    pub hanging: Vec<HangingCalls>,
}

impl TimelineReport {
    /// Merges the responses of the members.
    pub fn new(responses: Vec<Response>, mut missing: Vec<Missing>) -> Self {
        let mut nodes = BTreeMap::new();
        let mut points = 0;

        for Response { node, report, .. } in responses {
            let Some(TimelineRange { first, last, own_last }) = report.timeline else {
                missing.push(Missing { node, reason: report.reason_for_absence().into() });
                continue;
            };
            if points >= MAX_POINTS {
                missing.push(Missing { node, reason: "the report is full".to_owned().into() });
                continue;
            }

            let events = report.events.iter().map(EventReport::from).collect();
            let hanging = report.hanging.into_iter().take(MAX_HANGING_GROUPS).collect();
            let mut timeline = NodeTimeline { first, last, own_last, events, hanging, services: BTreeMap::new() };

            let mut left = MAX_NODE_POINTS;
            for series in report.series {
                let seconds: BTreeMap<_, _> =
                    decode_periods(&series.points, 0).zip(0..left).map(|(point, _)| point).collect();
                points += seconds.len();
                left -= seconds.len() as u64;
                timeline.services.insert(series.id.pair.destination, seconds);
            }
            nodes.insert(node, timeline);
        }

        Self { nodes, missing }
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use starling_proto::Protocol;

    use super::*;
    use crate::{Event, EventKind, History, Pair, Query, Report, RouteId, Sample, TimelineQuery};

    const START: u64 = 1_800_000_000;

    /// 200 s in which two callers send 3 requests a second to `orders`, and one of them 1 to `cart`.
    fn history() -> History {
        let mut history = History::new(START, 1 << 20);
        let id = |source, destination, inbound| RouteId { pair: Pair::new(source, destination), inbound };
        let routes = [
            (id("web", "orders", false), 1),
            (id("cron", "orders", false), 2),
            (id("web", "cart", false), 1),
            (id("web", "orders", true), 9),
        ];
        for second in START + 1..=START + 200 {
            let samples = routes.iter().map(|(id, requests)| Sample {
                id,
                protocol: Protocol::Http,
                counts: Counts { requests: *requests, ..Counts::default() },
                overdue: Vec::new(),
                left_early: 0,
                open: 0,
                waiting: 0,
            });
            history.tick(second, samples);
        }
        for second in [10, 198] {
            history.add_event(Event::new((START + second) * 1_000, EventKind::MemberDown, "b", "", String::new()));
        }
        history
    }

    fn ask(now: u64, since: u64, services: &[&str]) -> NodeTimeline {
        let services = services.iter().map(|name| (*name).to_owned()).collect();
        let query = Query { now, timeline: Some(TimelineQuery { since, services }), ..Query::default() };
        let response =
            Response { node: "a".to_owned(), report: history().report(&query, false), elapsed: Duration::ZERO };
        TimelineReport::new(vec![response], Vec::new()).nodes.remove("a").unwrap()
    }

    #[test]
    fn each_second_has_its_outbound_calls_also_beyond_the_last_minute() {
        let timeline = ask(START + 200, 155, &["orders"]);
        let seconds: Vec<_> = timeline.services["orders"].iter().map(|(at, counts)| (*at, counts.requests)).collect();
        assert_eq!(seconds, (START + 46..=START + 200).map(|at| (at, 3)).collect::<Vec<_>>());
        assert_eq!((timeline.services.len(), timeline.events.len(), timeline.last), (1, 1, START + 200));
    }

    #[test]
    fn times_are_on_the_clock_of_the_node_that_asks() {
        let timeline = ask(START + 260, 3, &[]);
        assert_eq!(timeline.services["cart"].keys().copied().collect::<Vec<_>>(), [258, 259, 260].map(|at| START + at));
        assert_eq!(timeline.events[0].time.as_second().cast_unsigned(), START + 258);
    }

    #[test]
    fn node_without_a_timeline_is_named() {
        let response = Response { node: "a".to_owned(), report: Report::default(), elapsed: Duration::ZERO };
        assert_eq!(
            TimelineReport::new(vec![response], Vec::new()).missing[0].reason.as_str(),
            "its report is incomplete"
        );
    }
}
