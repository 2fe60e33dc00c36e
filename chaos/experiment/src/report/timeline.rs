//! The timeline of the HTML report. Its charts are SVG that stretches; all text is HTML.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::{self, Display, Formatter};
use std::ops::Range;

use starling_history::EventKind;

use super::anomaly::period_of;
use super::text::{Text, latency};
use crate::note::{Note, NoteKind, NoteSource};
use crate::outcome::RunOutcome;
use crate::recorder::NodeRecord;
use crate::series::{CallSeries, Figures, Subject};
use crate::writes::WritesReport;

/// Maximum number of bars of a chart.
const MAX_BARS: u64 = 240;
/// Maximum number of nodes with a row, and of marks in a row.
const MAX_NODES: usize = 40;
const MAX_MARKS: usize = 300;
/// Number of the classes `c0`, `c1`, … in the style sheet.
const OUTPUT_COLOURS: usize = 4;
/// Distances of the labels on the time axis, in milliseconds. The first that gives at most 12 labels is used.
const TICK_STEPS: [u64; 16] =
    [10, 20, 50, 100, 200, 500, 1_000, 2_000, 5_000, 10_000, 15_000, 30_000, 60_000, 120_000, 300_000, 1_800_000];
/// Ratio of the top of a latency chart to its bottom. The scale is logarithmic.
const LATENCY_RANGE: f64 = 3_000.0;

pub(super) fn write(f: &mut Formatter<'_>, outcome: &RunOutcome) -> fmt::Result {
    let timeline = Timeline { outcome, window: &outcome.period, is_zoomed: false };
    writeln!(
        f,
        "<section><h2>Timeline</h2><p class=\"legend\"><i class=\"ok\"></i>succeeded <i class=\"lost\"></i>failed or lost \
         <i class=\"retry\"></i>retries <i class=\"unknown\"></i>unknown outcome \
         <i class=\"slow\"></i>p99, logarithmic <i class=\"shade\"></i>fault</p><div class=\"timeline\">"
    )?;
    timeline.write_axis(f)?;
    timeline.write_plan(f)?;
    timeline.write_anomalies(f)?;
    timeline.write_shown_probes(f)?;
    timeline.write_outputs(f)?;
    timeline.write_writes(f)?;
    for (subject, series) in outcome.shown() {
        timeline.write_series(f, subject, series)?;
    }
    timeline.write_events(f)?;
    writeln!(f, "<h3>Members that each node lists as down</h3>")?;
    for (name, record) in outcome.nodes.iter().take(MAX_NODES) {
        timeline.row(f, "thin", (name, ""), |f| timeline.write_view(f, record))?;
    }
    timeline.write_axis(f)?;
    writeln!(f, "</div></section>")
}

/// Draws the rows of a part of a run.
#[derive(Clone, Copy)]
pub(super) struct Timeline<'o> {
    outcome: &'o RunOutcome,
    window: &'o Range<u64>,
    is_zoomed: bool,
}

impl<'o> Timeline<'o> {
    pub(super) fn zoomed(outcome: &'o RunOutcome, window: &'o Range<u64>) -> Self {
        Self { outcome, window, is_zoomed: true }
    }

    /// The position of a time, in percent of the width.
    pub(super) fn x(self, time: u64) -> f64 {
        let Range { start, end } = *self.window;
        (time.saturating_sub(start) as f64 * 100.0 / end.saturating_sub(start).max(1) as f64).min(100.0)
    }

    /// A box over a period, with a text and a tooltip.
    fn span(self, f: &mut Formatter<'_>, class: &str, period: &Range<u64>, text: &str, tooltip: &str) -> fmt::Result {
        if self.is_zoomed && !self.shows(period) {
            return Ok(());
        }

        let left = self.x(period.start);
        let width = self.x(period.end) - left;
        let text = Text(text);
        let tooltip = Text(tooltip);
        write!(
            f,
            "<span class=\"{class}\" style=\"left:{left:.2}%;width:{width:.2}%\" title=\"{tooltip}\">{text}</span>"
        )
    }

    fn shows(self, period: &Range<u64>) -> bool {
        period.start < self.window.end && self.window.start < period.end
    }

    /// A label and a plot, with the faults behind it and the first problem in front.
    pub(super) fn row(
        self,
        f: &mut Formatter<'_>,
        class: &str,
        (label, scale): (impl Display, &str),
        plot: impl FnOnce(&mut Formatter<'_>) -> fmt::Result,
    ) -> fmt::Result {
        write!(
            f,
            "<div class=\"row {class}\"><div class=\"label\" title=\"{0}\">{0}<small>{scale}</small></div><div class=\"plot\">",
            Text(label)
        )?;
        self.outcome
            .faults
            .iter()
            .take(MAX_MARKS)
            .try_for_each(|fault| self.span(f, "shade", &fault.period, "", ""))?;
        plot(f)?;
        if !self.is_zoomed
            && let Some(problem) = self.outcome.first_problem()
        {
            self.span(f, "broken", &(problem.at..problem.at), "", &problem.name)?;
        }
        writeln!(f, "</div></div>")
    }

    /// Writes the rows of the steps and the faults. Faults that overlap get separate rows.
    pub(super) fn write_plan(self, f: &mut Formatter<'_>) -> fmt::Result {
        self.row(f, "band", ("steps", ""), |f| {
            self.outcome.steps.iter().try_for_each(|step| self.span(f, "step", &step.period, &step.name, &step.name))
        })?;

        let mut remaining: Vec<_> =
            self.outcome.faults.iter().filter(|fault| !self.is_zoomed || self.shows(&fault.period)).collect();
        while !remaining.is_empty() {
            let mut end = 0;
            let row = remaining.extract_if(.., |fault| {
                let fits = fault.period.start >= end;
                if fits {
                    end = fault.period.end;
                }
                fits
            });
            let row: Vec<_> = row.collect();
            self.row(f, "band", ("faults", ""), |f| {
                row.iter().try_for_each(|fault| {
                    let tooltip = format!("{}: {}, {} hits", fault.name, fault.effect, fault.hits);
                    self.span(f, "fault", &fault.period, &fault.effect, &tooltip)
                })
            })?;
        }
        Ok(())
    }

    /// A row for each anomaly, with the window that its diagram shows.
    fn write_anomalies(self, f: &mut Formatter<'_>) -> fmt::Result {
        self.outcome.anomalies.iter().try_for_each(|anomaly| {
            self.row(f, "thin", (format_args!("{}: anomaly", anomaly.probe), ""), |f| {
                self.span(f, "down most", &period_of(self.outcome, anomaly), &anomaly.title(), &anomaly.summary)
            })
        })
    }

    /// A row for each shown probe, with its output over time.
    pub(super) fn write_shown_probes(self, f: &mut Formatter<'_>) -> fmt::Result {
        let mut shown: BTreeMap<&NoteSource, Vec<&Note>> = BTreeMap::new();
        for note in self.outcome.notes.iter().filter(|note| note.source.kind == NoteKind::Shown) {
            shown.entry(&note.source).or_default().push(note);
        }

        // The same text has the same colour in all rows.
        let mut texts = Vec::new();
        for (source, changes) in shown {
            let ends = changes.iter().skip(1).map(|note| note.at).chain([self.outcome.period.end]);
            self.row(f, "band", (source, ""), |f| {
                for (note, end) in changes.iter().zip(ends) {
                    if !note.failed && !texts.contains(&&note.text) {
                        texts.push(&note.text);
                    }
                    let colour = texts.iter().position(|text| **text == note.text).unwrap_or(0) % OUTPUT_COLOURS;
                    let class = if note.failed { "output broke".to_owned() } else { format!("output c{colour}") };
                    self.span(f, &class, &(note.at..end), &note.text, &self.tooltip(note))?;
                }
                Ok(())
            })?;
        }
        Ok(())
    }

    /// Marks for the output of steps and the ends of programs.
    fn write_outputs(self, f: &mut Formatter<'_>) -> fmt::Result {
        for (label, kind) in [("output of steps", NoteKind::Step), ("ended programs", NoteKind::Program)] {
            let notes: Vec<_> = self.outcome.notes.iter().filter(|note| note.source.kind == kind).collect();
            if !notes.is_empty() {
                self.row(f, "thin", (format_args!("{label} ({})", notes.len()), ""), |f| {
                    notes.iter().take(MAX_MARKS).try_for_each(|note| {
                        let class = if note.failed { "mark lost" } else { "mark" };
                        self.span(f, class, &(note.at..note.at), "", &self.tooltip(note))
                    })
                })?;
            }
        }
        Ok(())
    }

    fn tooltip(self, note: &Note) -> String {
        format!("{:.1} s, {}: {:.500}", self.outcome.seconds(note.at), note.source, note.text)
    }

    fn write_writes(self, f: &mut Formatter<'_>) -> fmt::Result {
        for WritesReport { probe, lost, unknown, .. } in &self.outcome.writes {
            for (label, class, records) in [("lost", "mark lost", lost), ("unknown", "mark unknown", unknown)] {
                self.row(f, "thin", (format_args!("{probe}: {label} ({})", records.len()), ""), |f| {
                    records.iter().step_by(records.len().div_ceil(MAX_MARKS).max(1)).try_for_each(|write| {
                        let tooltip = format!("{:.1} s: {}, {}", write.seconds, write.value, write.whereabouts());
                        self.span(f, class, &(write.at()..write.at()), "", &tooltip)
                    })
                })?;
            }
        }
        Ok(())
    }

    fn write_series(self, f: &mut Formatter<'_>, subject: &Subject, series: &CallSeries) -> fmt::Result {
        let Range { start, end } = self.outcome.period;
        let width = end.saturating_sub(start).div_ceil(MAX_BARS * 1_000).max(1) * 1_000;
        // The seconds of nodes begin at half seconds, and every slot of a probe fits into them.
        let periods = (0..).map(|index| start / 1_000 * 1_000 + 500 + index * width).map(|from| from..from + width);
        let bars: Vec<_> =
            periods.take_while(|bar| bar.start + width / 2 < end).map(|bar| (series.figures(&bar), bar)).collect();

        let per_second = |count: u64| count as f64 * 1e3 / width as f64;
        let top = bars.iter().map(|(bar, _)| per_second(bar.calls.max(bar.retries))).fold(0.0, f64::max);
        let height = |count: u64| per_second(count) * 100.0 / top.max(f64::MIN_POSITIVE);

        let lost_writes = self.outcome.lost_writes_of(subject);

        self.row(f, "calls", (subject, &format!("up to {top:.0} calls/s")), |f| {
            write!(f, "<svg viewBox=\"0 0 100 100\" preserveAspectRatio=\"none\" role=\"img\" aria-label=\"calls over time\">")?;
            for (Figures { calls, failed, retries, .. }, bar) in bars.iter().filter(|(bar, _)| bar.calls > 0) {
                let x = self.x(bar.start);
                let full = self.x(bar.end) - self.x(bar.start);
                let lost = lost_writes.iter().filter(|at| bar.contains(at)).count() as u64;
                let of_writes = if lost > 0 { format!(", {lost} lost") } else { String::new() };
                let at = self.outcome.seconds(bar.start);
                write!(f, "<g><title>{at:.0} s: {calls} calls, {failed} failed{of_writes}, {retries} retries</title>")?;

                let failed = &(failed + lost).min(*calls);
                // A single failure among thousands stays visible.
                let parts = [("ok", height(*calls), 0.88), ("lost", height(*failed).max(6.0), 0.88), ("retry", height(*retries).max(6.0), 0.4)];
                for ((class, height, share), _) in parts.into_iter().zip([calls, failed, retries]).filter(|(_, count)| **count > 0) {
                    let y = 100.0 - height;
                    let width = full * share;
                    write!(f, "<rect class=\"{class}\" x=\"{x:.2}\" y=\"{y:.1}\" width=\"{width:.2}\" height=\"{height:.1}\"/>")?;
                }
                write!(f, "</g>")?;
            }
            write!(f, "</svg>")
        })?;

        let Some(top) = bars.iter().filter_map(|(bar, _)| bar.p99).reduce(f64::max) else { return Ok(()) };
        self.row(f, "latency", ("", &format!("p99 up to {}", latency(top))), |f| {
            write!(f, "<svg viewBox=\"0 0 100 100\" preserveAspectRatio=\"none\" role=\"img\" aria-label=\"p99 over time\"><path d=\"")?;
            let mut is_connected = false;
            for (Figures { p99, .. }, bar) in &bars {
                if let Some(p99) = p99 {
                    let y = 6.0 + 90.0 * (top / p99).log(LATENCY_RANGE).min(1.0);
                    let command = if is_connected { 'L' } else { 'M' };
                    write!(f, "{command}{:.2} {y:.1}H{:.2}", self.x(bar.start), self.x(bar.end))?;
                }
                is_connected = p99.is_some();
            }
            write!(f, "\"/></svg>")
        })
    }

    fn write_events(self, f: &mut Formatter<'_>) -> fmt::Result {
        use EventKind::{Breaker, Healthy, LinkDown, LinkUp, Policy, Standby, Start, Stop, Unhealthy};
        let rows = [
            ("circuit breakers", &[Breaker][..]),
            ("agents, programs", &[Start, Stop, Unhealthy, Standby, Healthy]),
            ("links", &[LinkDown, LinkUp]),
            ("documents", &[Policy]),
        ];

        for (label, kinds) in rows {
            let all = self
                .outcome
                .nodes
                .iter()
                .flat_map(|(node, record)| record.events.iter().map(move |(at, event)| (node, at, event)));
            let of_kind = |kind: &str| kinds.iter().any(|known| known.as_str() == kind);
            let events: Vec<_> =
                all.filter(|(_, at, event)| self.outcome.period.contains(at) && of_kind(&event.kind)).collect();
            if events.is_empty() && kinds != [Breaker] {
                continue;
            }

            self.row(f, "thin", (format_args!("{label} ({})", events.len()), ""), |f| {
                let mut marks = events.iter().take(MAX_MARKS);
                marks.try_for_each(|(node, at, event)| {
                    self.span(f, "mark", &(**at..**at), "", &format!("{node}: {}", event.text))
                })
            })?;
        }
        Ok(())
    }

    /// The periods in which a node had lost members, and those without data.
    fn write_view(self, f: &mut Formatter<'_>, record: &NodeRecord) -> fmt::Result {
        let mut changes: Vec<(u64, BTreeSet<&str>)> = vec![(0, BTreeSet::new())];
        for (at, event) in &record.events {
            let mut down = changes[changes.len() - 1].1.clone();
            match EventKind::ALL.iter().find(|kind| kind.as_str() == event.kind) {
                Some(EventKind::MemberDown | EventKind::MemberLeft) => {
                    down.insert(&event.node);
                }
                Some(EventKind::MemberUp) => {
                    down.remove(&*event.node);
                }
                Some(EventKind::Start) => down.clear(),
                _ => continue,
            }
            changes.push((*at, down));
        }

        if changes.iter().all(|(_, down)| down.is_empty()) && record.gaps.is_empty() {
            return self.span(f, "none", &self.outcome.period, "none", "");
        }

        let ends = changes.iter().skip(1).map(|(at, _)| *at).chain([self.outcome.period.end]);
        for ((start, down), end) in changes.iter().zip(ends).filter(|((_, down), _)| !down.is_empty()).take(MAX_MARKS) {
            let names = down.iter().copied().collect::<Vec<_>>().join(" ");
            let class = if down.len() * 2 >= self.outcome.nodes.len() { "down most" } else { "down" };
            self.span(f, class, &(*start..end), &names, &format!("{} down: {names}", down.len()))?;
        }

        record
            .gaps
            .iter()
            .take(MAX_MARKS)
            .try_for_each(|gap| self.span(f, "gap", gap, "no data", "the agent did not run or respond"))
    }

    pub(super) fn write_axis(self, f: &mut Formatter<'_>) -> fmt::Result {
        let zero = self.outcome.period.start;
        let [start, end] = [self.window.start, self.window.end].map(|time| time.saturating_sub(zero));
        let step = TICK_STEPS.into_iter().find(|step| (end - start) / step < 12).unwrap_or(end - start);

        write!(f, "<div class=\"row axis\"><div></div><div class=\"plot\">")?;
        for time in (start.div_ceil(step)..=end / step).map(|index| index * step) {
            write!(f, "<span style=\"left:{:.2}%\">{} s</span>", self.x(zero + time), time as f64 / 1e3)?;
        }
        writeln!(f, "</div></div>")
    }
}
