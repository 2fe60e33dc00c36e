//! The diagram of an anomaly: a lane for each client, in a short window of the run.

use std::collections::BTreeSet;
use std::fmt::{self, Formatter};
use std::ops::Range;
use std::time::Duration;

use starling_proto::duration::whole_millis;

use super::text::Text;
use super::timeline::Timeline;
use crate::outcome::RunOutcome;
use crate::register::{Anomaly, AnomalyOperation};

/// Minimum distance between the operations and the edges of the diagram, in milliseconds.
const MIN_MARGIN: u64 = 20;
/// A bar that starts to the right of this position, in percent, has its label on the left.
const LABEL_FLIP_POSITION: f64 = 60.0;

pub(super) fn write(f: &mut Formatter<'_>, outcome: &RunOutcome, anomaly: &Anomaly) -> fmt::Result {
    let Range { start, end } = period_of(outcome, anomaly);
    let margin = ((end - start) / 12).max(MIN_MARGIN);
    let window = start.saturating_sub(margin).max(outcome.period.start)..end + margin;
    let timeline = Timeline::zoomed(outcome, &window);

    writeln!(f, "<section><h2>Probe {}: {}</h2><div class=\"timeline\">", Text(&anomaly.probe), Text(anomaly.title()))?;
    timeline.write_plan(f)?;
    timeline.write_shown_probes(f)?;

    let numbered = || (1..).zip(&anomaly.operations);
    let clients: BTreeSet<_> = anomaly.operations.iter().map(|operation| &operation.client).collect();
    for client in clients {
        timeline.row(f, "lane", (format_args!("client {client}"), ""), |f| {
            let own = numbered().filter(|(_, operation)| operation.client == *client);
            own.enumerate().try_for_each(|(position, (number, operation))| {
                let start = timeline.x(millis(outcome, operation.start));
                let end = operation.end.map_or(100.0, |end| timeline.x(millis(outcome, end)));
                write_bar(f, operation, number, start..end, position % 2)
            })
        })?;
    }
    timeline.write_axis(f)?;

    writeln!(f, "</div><table class=\"operations\"><tr><th><th>start<th>end<th>client<th>request<th>result")?;
    for (number, AnomalyOperation { client, request, result, start, end, is_culprit, .. }) in numbered() {
        let class = if *is_culprit { " class=\"bad\"" } else { "" };
        let end = end.map_or_else(|| "open".to_owned(), |end| format!("{end:.3} s"));
        let [client, request, result] = [client, request, result].map(Text);
        writeln!(f, "<tr{class}><td>{number}<td>{start:.3} s<td>{end}<td>{client}<td>{request}<td>{result}")?;
    }
    writeln!(f, "</table><p><small>{}</small></p></section>", Text(anomaly.caveat()))
}

/// The time from the start of an anomaly's first operation to the end of its last, in Unix milliseconds.
pub(super) fn period_of(outcome: &RunOutcome, anomaly: &Anomaly) -> Range<u64> {
    let operations = anomaly.operations.iter();
    let times = operations.flat_map(|operation| [Some(operation.start), operation.end]).flatten();
    let times: BTreeSet<_> = times.map(|seconds| millis(outcome, seconds)).collect();
    times.first().copied().unwrap_or(0)..times.last().copied().unwrap_or(0)
}

/// `extent` is in percent of the width. The operations of a lane alternate between two `level`s, so that neighboring labels
/// do not overlap.
fn write_bar(
    f: &mut Formatter<'_>,
    operation: &AnomalyOperation,
    number: usize,
    extent: Range<f64>,
    level: usize,
) -> fmt::Result {
    let tone = if operation.is_culprit { " culprit" } else { "" };
    let open = if operation.end.is_none() { " open" } else { "" };
    let Range { start, end } = extent;
    write!(
        f,
        "<span class=\"bar level{level}{tone}{open}\" style=\"left:{start:.2}%;width:{:.2}%\"></span>",
        end - start
    )?;

    let place =
        if start > LABEL_FLIP_POSITION { format!("right:{:.2}%", 100.0 - end) } else { format!("left:{start:.2}%") };
    let result = operation.result.split(',').next().unwrap_or_default();
    write!(
        f,
        "<span class=\"tag level{level}{tone}\" style=\"{place}\"><b>{number}</b> {} → {}</span>",
        Text(&operation.request),
        Text(result)
    )
}

fn millis(outcome: &RunOutcome, seconds: f64) -> u64 {
    outcome.period.start + whole_millis(Duration::from_secs_f64(seconds.max(0.0)))
}
