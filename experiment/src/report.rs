//! The reports of a run: `JUnit` XML for CI, and one HTML file without scripts or external resources.

mod timeline;

use std::fmt::{self, Write as _};

use crate::outcome::{Check, CheckResult, RunOutcome};
use crate::series::Figures;

/// Text in XML or HTML, also in an attribute. XML 1.0 cannot represent most control characters at all.
struct Text<T>(T);

impl<T: fmt::Display> fmt::Display for Text<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.to_string().chars().try_for_each(|character| match character {
            '&' | '<' | '>' | '"' | '\'' | '\n' => write!(f, "&#{};", u32::from(character)),
            _ if character.is_control() || matches!(character, '\u{FFFE}' | '\u{FFFF}') => f.write_char('\u{FFFD}'),
            _ => f.write_char(character),
        })
    }
}

/// Renders a test suite with a test case for each check.
pub fn junit(outcome: &RunOutcome) -> String {
    fmt::from_fn(|f| {
        let count = |result| outcome.checks.iter().filter(|check| check.result == result).count();
        let [errors, failures, skipped] = [CheckResult::Error, CheckResult::Failed, CheckResult::Skipped].map(count);
        let (suite, tests, time) = (Text(&outcome.name), outcome.checks.len(), seconds(outcome, outcome.period.end));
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
                CheckResult::Skipped => write!(f, "<skipped message=\"{detail}\"/>")?,
                CheckResult::Passed => write!(f, "<system-out>{detail}</system-out>")?,
            }
            writeln!(f, "</testcase>")?;
        }
        writeln!(f, "  </testsuite>\n</testsuites>")
    })
    .to_string()
}

/// The verdict, a timeline, the checks, and the figures of each step.
pub fn html(outcome: &RunOutcome) -> String {
    fmt::from_fn(|f| {
        let (name, verdict) = (Text(&outcome.name), outcome.verdict().as_str());
        writeln!(
            f,
            "<!doctype html>\n<html lang=\"en\">\n<meta charset=\"utf-8\">\n\
             <meta name=\"viewport\" content=\"width=device-width, initial-scale=1\">\n\
             <meta http-equiv=\"content-security-policy\" content=\"default-src 'none'; style-src 'unsafe-inline'\">\n\
             <title>{verdict}: {name}</title>\n<style>\n{}</style>\n<main>",
            include_str!("report/style.css")
        )?;
        write_verdict(f, outcome)?;
        timeline::write(f, outcome)?;
        write_checks(f, outcome)?;
        write_figures(f, outcome)?;
        writeln!(f, "</main>\n</html>")
    })
    .to_string()
}

fn write_verdict(f: &mut fmt::Formatter<'_>, outcome: &RunOutcome) -> fmt::Result {
    let (verdict, passed) =
        (outcome.verdict().as_str(), outcome.checks.iter().filter(|one| one.result == CheckResult::Passed));
    writeln!(
        f,
        "<header><h1><span class=\"pill {verdict}\">{verdict}</span> {}</h1><p>{} UTC · {:.0} s · {} of {} checks passed</p></header>",
        Text(&outcome.name),
        start(outcome).strftime("%Y-%m-%d %H:%M:%S"),
        seconds(outcome, outcome.period.end),
        passed.count(),
        outcome.checks.len()
    )?;
    if let Some(Check { name, result, detail, at }) = outcome.first_problem() {
        let title = if *result == CheckResult::Error { "The experiment stopped" } else { "First broken expectation" };
        let (at, name, detail) = (seconds(outcome, *at), Text(name), Text(detail));
        writeln!(
            f,
            "<section class=\"problem\"><h2>{title}, at {at:.1} s</h2><p><b>{name}</b></p><p>{detail}</p></section>"
        )?;
    }
    outcome.warnings.iter().try_for_each(|warning| writeln!(f, "<p class=\"warning\">Warning: {}</p>", Text(warning)))
}

fn write_checks(f: &mut fmt::Formatter<'_>, outcome: &RunOutcome) -> fmt::Result {
    writeln!(f, "<section><h2>Checks</h2><table><tr><th>result<th>check<th>measured")?;
    for Check { name, result, detail, .. } in &outcome.checks {
        let result = result.as_str();
        writeln!(f, "<tr><td><span class=\"pill {result}\">{result}</span><td>{}<td>{}", Text(name), Text(detail))?;
    }
    writeln!(f, "</table></section>")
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
        let success = success.map(|success| format!("{:.2} %", success * 100.0)).unwrap_or_default();
        let (p99, tone) = (p99.map(latency).unwrap_or_default(), if failed > 0 { " class=\"bad\"" } else { "" });
        let (subject, step) = (Text(subject), Text(&step.name));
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

/// A time as seconds since the start of the run.
fn seconds(outcome: &RunOutcome, time: u64) -> f64 {
    time.saturating_sub(outcome.period.start) as f64 / 1e3
}

fn latency(seconds: f64) -> String {
    match seconds {
        1.0.. => format!("{seconds:.1} s"),
        0.01.. => format!("{:.0} ms", seconds * 1e3),
        _ => format!("{:.1} ms", seconds * 1e3),
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::outcome::tests::judged;

    #[test]
    fn text_of_users_stays_text() {
        let mut outcome = judged(&json!([{"probe": "page", "success": "99%"}]), |_| (5, true));
        let hostile = "\"><script>&\0\u{1b}]]>";
        for text in [&mut outcome.name, &mut outcome.steps[0].name, &mut outcome.checks[0].detail] {
            hostile.clone_into(text);
        }
        for report in [junit(&outcome), html(&outcome)] {
            assert!(report.contains("&#34;&#62;&#60;script&#62;&#38;\u{FFFD}\u{FFFD}]]&#62;"), "{report}");
            assert!(!report.contains("<script") && !report.contains(['\0', '\u{1b}']), "{report}");
        }
    }
}
