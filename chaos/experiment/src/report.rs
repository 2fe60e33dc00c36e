//! The reports of a run: `JUnit` XML for CI, and one HTML file without scripts or external resources.

mod anomaly;
mod text;
mod timeline;

use std::fmt;

use self::text::{Text, latency};
use crate::check::{Check, CheckResult};
use crate::outcome::RunOutcome;
use crate::series::Figures;
use crate::writes::WritesReport;

/// The limit of every fault on a live mesh, for commands and reports.
pub const MESH_ONLY: &str = "on a live mesh, a fault affects only traffic that passes through the agents; \
                             programs that dial each other directly, such as the members of a database cluster, do not notice it";
/// Maximum number of writes in a list of the HTML report.
const MAX_LISTED_WRITES: usize = 2_000;
/// The place of the replay command. The texts of users cannot contain it, because they are escaped.
const REPLAY_PLACEHOLDER: &str = "<!--replay-->";

/// Renders a test suite with a test case for each check.
pub fn junit(outcome: &RunOutcome) -> String {
    fmt::from_fn(|f| {
        let count = |result| outcome.checks.iter().filter(|check| check.result == result).count();
        let [errors, skipped] = [CheckResult::Error, CheckResult::Skipped].map(count);
        let failures = count(CheckResult::Failed) + count(CheckResult::Inconclusive);
        let suite = Text(&outcome.name);
        let tests = outcome.checks.len();
        let time = outcome.seconds(outcome.period.end);
        writeln!(f, "<?xml version=\"1.0\" encoding=\"UTF-8\"?>\n<testsuites>")?;
        writeln!(
            f,
            "  <testsuite name=\"{suite}\" tests=\"{tests}\" failures=\"{failures}\" errors=\"{errors}\" skipped=\"{skipped}\" \
             time=\"{time:.3}\" timestamp=\"{}\">",
            start(outcome).strftime("%Y-%m-%dT%H:%M:%S")
        )?;

        for Check { name, result, detail, .. } in &outcome.checks {
            let detail = Text(detail);
            write!(f, "    <testcase classname=\"{suite}\" name=\"{}\" time=\"0\">", Text(name))?;
            match result {
                CheckResult::Error => write!(f, "<error type=\"experiment\" message=\"{detail}\">{detail}</error>")?,
                CheckResult::Failed => write!(f, "<failure type=\"expectation\" message=\"{detail}\">{detail}</failure>")?,
                CheckResult::Inconclusive => {
                    write!(f, "<failure type=\"inconclusive\" message=\"{detail}\">{detail}</failure>")?;
                }
                CheckResult::Skipped => write!(f, "<skipped message=\"{detail}\"/>")?,
                CheckResult::Passed => write!(f, "<system-out>{detail}</system-out>")?,
            }
            writeln!(f, "</testcase>")?;
        }

        write!(f, "    <system-out>")?;
        if outcome.is_mesh_only {
            writeln!(f, "Note: {MESH_ONLY}")?;
        }
        for note in &outcome.notes {
            writeln!(f, "{:.1}s {}: {}", outcome.seconds(note.at), Text(&note.source), Text(&note.text))?;
        }
        writeln!(f, "</system-out>\n  </testsuite>\n</testsuites>")
    })
    .to_string()
}

/// The verdict, the anomalies, a timeline, the checks, the lost writes, the output of commands, and the figures of each step.
pub fn html(outcome: &RunOutcome) -> String {
    fmt::from_fn(|f| {
        let name = Text(&outcome.name);
        let verdict = outcome.verdict().as_str();
        writeln!(
            f,
            "<!doctype html>\n<html lang=\"en\">\n<meta charset=\"utf-8\">\n\
             <meta name=\"viewport\" content=\"width=device-width, initial-scale=1\">\n\
             <meta http-equiv=\"content-security-policy\" content=\"default-src 'none'; style-src 'unsafe-inline'\">\n\
             <title>{verdict}: {name}</title>\n<style>\n{}</style>\n<main>",
            include_str!("report/style.css")
        )?;
        write_verdict(f, outcome)?;
        outcome.anomalies.iter().take(1).try_for_each(|first| anomaly::write(f, outcome, first))?;
        timeline::write(f, outcome)?;
        outcome.anomalies.iter().skip(1).try_for_each(|other| anomaly::write(f, outcome, other))?;
        write_checks(f, outcome)?;
        outcome.writes.iter().try_for_each(|report| write_writes(f, report))?;
        write_notes(f, outcome)?;
        write_figures(f, outcome)?;
        writeln!(f, "</main>\n</html>")
    })
    .to_string()
}

/// Adds the command that replays a failure to a report of [`html`]. `rate` says how often that command has failed.
pub fn html_with_replay(report: &str, command: &str, rate: &str) -> String {
    let replay = format!("<p class=\"replay\">Replay: <code>{}</code><br>{}</p>", Text(command), Text(rate));
    report.replacen(REPLAY_PLACEHOLDER, &replay, 1)
}

fn write_verdict(f: &mut fmt::Formatter<'_>, outcome: &RunOutcome) -> fmt::Result {
    let verdict = outcome.verdict().as_str();
    let passed = outcome.checks.iter().filter(|check| check.result == CheckResult::Passed);
    writeln!(
        f,
        "<header><h1><span class=\"pill {verdict}\">{verdict}</span> {}</h1><p>{} UTC · {:.0} s · {} of {} checks passed</p></header>",
        Text(&outcome.name),
        start(outcome).strftime("%Y-%m-%d %H:%M:%S"),
        outcome.seconds(outcome.period.end),
        passed.count(),
        outcome.checks.len()
    )?;

    if let Some(anomaly) = outcome.anomalies.first() {
        writeln!(
            f,
            "<section class=\"problem\"><h2>Not linearizable, at {:.1} s</h2><p class=\"lead\"><b>{}</b>: {}.</p>{REPLAY_PLACEHOLDER}</section>",
            anomaly.seconds(),
            Text(anomaly.title()),
            Text(&anomaly.summary)
        )?;
    }

    // After an anomaly, only an error is news. Other failures are in the table of the checks.
    let problem =
        outcome.first_problem().filter(|check| outcome.anomalies.is_empty() || check.result == CheckResult::Error);
    if let Some(Check { name, result, detail, at, .. }) = problem {
        let title = match result {
            CheckResult::Error => "The experiment stopped",
            CheckResult::Inconclusive => "No evidence",
            _ => "First broken expectation",
        };
        let at = outcome.seconds(*at);
        let name = Text(name);
        let detail = Text(detail);
        writeln!(
            f,
            "<section class=\"problem\"><h2>{title}, at {at:.1} s</h2><p><b>{name}</b></p><p>{detail}</p>{REPLAY_PLACEHOLDER}</section>"
        )?;
    }

    if outcome.is_mesh_only {
        writeln!(f, "<p class=\"warning\">Note: {MESH_ONLY}.</p>")?;
    }
    outcome.warnings.iter().try_for_each(|warning| writeln!(f, "<p class=\"warning\">Warning: {}</p>", Text(warning)))
}

fn write_checks(f: &mut fmt::Formatter<'_>, outcome: &RunOutcome) -> fmt::Result {
    let table = |f: &mut fmt::Formatter<'_>, checks: &[&Check]| {
        writeln!(f, "<table><tr><th>result<th>check<th>measured")?;
        for Check { name, result, detail, .. } in checks {
            let result = result.as_str();
            writeln!(f, "<tr><td><span class=\"pill {result}\">{result}</span><td>{}<td>{}", Text(name), Text(detail))?;
        }
        writeln!(f, "</table>")
    };
    let (problems, others): (Vec<_>, Vec<_>) =
        outcome.checks.iter().partition(|check| check.result < CheckResult::Passed);

    writeln!(f, "<section><h2>Checks</h2>")?;
    if problems.is_empty() {
        table(f, &others)?;
    } else {
        table(f, &problems)?;
        if !others.is_empty() {
            writeln!(f, "<details><summary>Passed or skipped: {}</summary>", others.len())?;
            table(f, &others)?;
            writeln!(f, "</details>")?;
        }
    }
    writeln!(f, "</section>")
}

fn write_writes(f: &mut fmt::Formatter<'_>, report: &WritesReport) -> fmt::Result {
    let WritesReport { probe, acknowledged, lost, unknown, duplicated, .. } = report;
    writeln!(f, "<section><h2>Writes of probe {}</h2><p>{acknowledged} were acknowledged.</p>", Text(probe))?;

    let lists = [
        ("Acknowledged and missing", " open", lost),
        ("Unknown outcome", "", unknown),
        ("Stored more than once", "", duplicated),
    ];
    for (title, state, records) in lists {
        if records.is_empty() {
            writeln!(f, "<p>{title}: none</p>")?;
            continue;
        }

        writeln!(f, "<details{state}><summary>{title}: {}</summary><div class=\"list\"><table>", records.len())?;
        writeln!(f, "<tr><th>time<th>UTC<th>value<th>written on<th>at the end<th>")?;
        for write in records.iter().take(MAX_LISTED_WRITES) {
            writeln!(
                f,
                "<tr><td>{:.1} s<td>{}<td>{}<td>{}<td>{}<td>{}",
                write.seconds,
                write.time.strftime("%H:%M:%S%.3f"),
                write.value,
                Text(write.host.as_deref().unwrap_or_default()),
                Text(write.whereabouts()),
                Text(write.cause.as_deref().unwrap_or_default())
            )?;
        }
        if records.len() > MAX_LISTED_WRITES {
            writeln!(f, "<tr><td colspan=\"6\">The output of <code>-o json</code> has the rest.")?;
        }
        writeln!(f, "</table></div></details>")?;
    }
    writeln!(f, "</section>")
}

fn write_notes(f: &mut fmt::Formatter<'_>, outcome: &RunOutcome) -> fmt::Result {
    if outcome.notes.is_empty() {
        return Ok(());
    }

    writeln!(f, "<section><h2>Output</h2><div class=\"list\"><table class=\"notes\"><tr><th>time<th>from<th>output")?;
    for note in &outcome.notes {
        let tone = if note.failed { " class=\"bad\"" } else { "" };
        let at = outcome.seconds(note.at);
        writeln!(f, "<tr><td>{at:.1} s<td>{}<td><pre{tone}>{}</pre>", Text(&note.source), Text(&note.text))?;
    }
    writeln!(f, "</table></div></section>")
}

fn write_figures(f: &mut fmt::Formatter<'_>, outcome: &RunOutcome) -> fmt::Result {
    writeln!(
        f,
        "<section><h2>Figures by step</h2><table class=\"figures\">\
         <tr><th>calls to<th>step<th>success<th>calls/s<th>p99<th>failed<th>retries"
    )?;

    let mut previous = None;
    for (subject, step, Figures { failed, retries, success, rate, p99, .. }) in outcome.table() {
        let is_first = previous.replace(subject) != Some(subject);
        let (class, subject) = if is_first { (" class=\"first\"", subject.to_string()) } else { ("", String::new()) };
        let success = success.map_or_default(|success| format!("{:.2} %", success * 100.0));
        let p99 = p99.map_or_default(latency);
        let tone = if failed > 0 { " class=\"bad\"" } else { "" };
        let subject = Text(subject);
        let step = Text(&step.name);
        writeln!(
            f,
            "<tr{class}><td>{subject}<td>{step}<td{tone}>{success}<td>{rate:.1}<td>{p99}<td{tone}>{failed}<td>{retries}"
        )?;
    }
    writeln!(f, "</table></section>")
}

fn start(outcome: &RunOutcome) -> jiff::Timestamp {
    jiff::Timestamp::from_millisecond(outcome.period.start.cast_signed()).unwrap_or_default()
}

#[cfg(test)]
mod tests {

    use serde_json::json;

    use super::*;
    use crate::note::{NoteKind, NoteSource};
    use crate::outcome::tests::judged;

    #[test]
    fn text_of_users_stays_text() {
        let mut outcome = judged(&json!([{"probe": "page", "success": "99%"}]), |_| (5, true));
        let hostile = "\"><script>&\0\u{1b}]]>";
        for text in [&mut outcome.name, &mut outcome.steps[0].name, &mut outcome.checks[0].detail] {
            hostile.clone_into(text);
        }
        for kind in [NoteKind::Step, NoteKind::Shown, NoteKind::Program] {
            outcome.notes.push(NoteSource::new(kind, hostile, Some(hostile)).note(1, hostile, false));
        }

        let text = || hostile.to_owned();
        let operation = crate::AnomalyOperation {
            client: text(),
            request: text(),
            outcome: crate::OperationOutcome::Unknown,
            result: text(),
            start: 1.0,
            end: None,
            is_culprit: true,
        };
        let kind = crate::AnomalyKind::StaleRead;
        outcome.anomalies.push(crate::Anomaly {
            probe: text(),
            key: text(),
            kind,
            summary: text(),
            operations: vec![operation],
        });

        for report in [junit(&outcome), html_with_replay(&html(&outcome), hostile, hostile)] {
            assert!(report.contains("&#34;&#62;&#60;script&#62;&#38;\u{FFFD}\u{FFFD}]]&#62;"), "{report}");
            assert!(!report.contains("<script") && !report.contains(['\0', '\u{1b}']), "{report}");
        }
    }
}
