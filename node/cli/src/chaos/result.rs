//! Prints the result of an experiment.

use serde::Serialize;
use serde_json::{Value, json};
use starling_experiment::{
    Check, CheckResult, FaultRun, Figures, Note, RunOutcome, StepRun, Subject, Verdict, WriteRecord, WritesReport,
};

use crate::failure::Failure;
use crate::output::{Format, Listing, column, millis, percent, print_document, print_result, sanitize, write_stdout};

/// Maximum number of lines of one output, and of writes in one list, unless the format is `wide`.
const MAX_ROWS: usize = 10;

#[derive(Debug, Serialize)]
struct FigureRow {
    #[serde(flatten)]
    subject: Subject,
    step: String,
    #[serde(flatten)]
    figures: Figures,
}

const FIGURES: Listing<FigureRow> = Listing {
    columns: &[
        column("CALLS TO", |row| row.subject.to_string()),
        column("STEP", |row| row.step.clone()),
        column("SUCCESS", |row| percent(row.figures.success)),
        column("RPS", |row| format!("{:.1}", row.figures.rate)),
        column("P99", |row| millis(row.figures.p99)),
        column("FAILED", |row| row.figures.failed.to_string()),
        column("RETRIES", |row| row.figures.retries.to_string()),
    ],
    name: |row| row.subject.to_string(),
    empty: "no calls in this time",
};

const CHECKS: Listing<Check> = Listing {
    columns: &[
        column("RESULT", |check| check.result.as_str().to_owned()),
        column("CHECK", |check| check.name.clone()),
        column("MEASURED", |check| check.detail.clone()),
    ],
    name: |check| check.name.clone(),
    empty: "no checks",
};

/// One line of a note. Only the first line of each note has a time and a source.
#[derive(Debug, Serialize)]
struct OutputRow {
    time: String,
    source: String,
    line: String,
}

const OUTPUT: Listing<OutputRow> = Listing {
    columns: &[
        column("TIME", |row| row.time.clone()),
        column("FROM", |row| row.source.clone()),
        column("OUTPUT", |row| row.line.clone()),
    ],
    name: |row| row.source.clone(),
    empty: "no output",
};

const WRITES: Listing<WriteRecord> = Listing {
    columns: &[
        column("TIME", |write| format!("{:.1}s", write.seconds)),
        column("VALUE", |write| write.value.to_string()),
        column("WRITTEN ON", |write| write.host.clone().unwrap_or_default()),
        column("AT THE END", WriteRecord::whereabouts),
    ],
    name: |write| write.value.to_string(),
    empty: "none",
};

#[derive(Serialize)]
struct TimedNote<'o> {
    seconds: f64,
    #[serde(flatten)]
    note: &'o Note,
}

#[derive(Serialize)]
struct TimedCheck<'o> {
    #[serde(flatten)]
    check: &'o Check,
    /// The time at which it began to fail.
    #[serde(skip_serializing_if = "Option::is_none")]
    seconds: Option<f64>,
}

/// The result of a scenario.
pub(super) fn print_run(format: Format, outcome: &RunOutcome) -> Result<(), Failure> {
    match format {
        Format::Table | Format::Wide => print_tables(format, outcome),
        Format::Name => CHECKS.print(format, &outcome.checks),
        _ => print_document(format, &run_document(outcome)),
    }
}

/// The result of a scenario as JSON.
pub(super) fn run_document(outcome: &RunOutcome) -> Value {
    let output: Vec<_> =
        outcome.notes.iter().map(|note| TimedNote { seconds: outcome.seconds(note.at), note }).collect();
    let timed =
        |check| TimedCheck { check, seconds: (check.result < CheckResult::Passed).then(|| outcome.seconds(check.at)) };
    let steps =
        outcome.steps.iter().map(|step| json!({ "name": step.name, "seconds": outcome.seconds(step.period.start) }));

    json!({
        "name": outcome.name,
        "result": outcome.verdict(),
        "inconclusive": outcome.verdict() == Verdict::Inconclusive,
        "mesh_only": outcome.is_mesh_only,
        "checks": outcome.checks.iter().map(timed).collect::<Vec<_>>(),
        "steps": steps.collect::<Vec<_>>(),
        "faults": outcome.faults,
        "figures": figure_rows(outcome),
        "output": output,
        "writes": outcome.writes,
        "anomalies": outcome.anomalies,
        "warnings": outcome.warnings,
    })
}

/// Prints the result of a command with a single fault. Prints nothing if the fault was never published.
pub(super) fn print_fault(format: Format, outcome: &RunOutcome) -> Result<(), Failure> {
    let Some(FaultRun { name, effect, hits, program_hits, .. }) = outcome.faults.first() else { return Ok(()) };
    let figures = figure_rows(outcome);

    let of_programs =
        if hits == program_hits { String::new() } else { format!("; calls and packets of programs: {program_hits}") };
    let rows = [("fault", name.clone()), ("effect", effect.clone()), ("hits", format!("{hits}{of_programs}"))];
    let result = json!({
        "fault": name,
        "hits": hits,
        "program_hits": program_hits,
        "inconclusive": outcome.verdict() == Verdict::Inconclusive,
        "mesh_only": outcome.is_mesh_only,
        "figures": figures,
    });
    print_result(format, name, &result, &rows)?;

    if let Format::Table | Format::Wide = format {
        write_stdout("\n")?;
        FIGURES.print(format, &figures)?;
    }
    Ok(())
}

/// Prints the result as tables. The checks come last, so that they stay visible on a terminal.
fn print_tables(format: Format, outcome: &RunOutcome) -> Result<(), Failure> {
    let max_rows = if format == Format::Wide { usize::MAX } else { MAX_ROWS };
    FIGURES.print(format, &figure_rows(outcome))?;

    if !outcome.notes.is_empty() {
        let rows: Vec<_> = outcome.notes.iter().flat_map(|note| output_rows(outcome, note, max_rows)).collect();
        write_stdout("\n")?;
        OUTPUT.print(format, &rows)?;
    }

    for report @ WritesReport { probe, .. } in &outcome.writes {
        for (title, records) in report.lists() {
            if !records.is_empty() {
                let rest = if records.len() > max_rows {
                    format!("; the first {max_rows}, and -o wide lists all")
                } else {
                    String::new()
                };
                write_stdout(&format!("\n{} writes of probe {} {title}{rest}:\n", records.len(), sanitize(probe)))?;
                WRITES.print(format, &records[..records.len().min(max_rows)])?;
            }
        }
    }

    for anomaly in &outcome.anomalies {
        write_stdout(&format!("\n{anomaly}"))?;
    }

    write_stdout("\n")?;
    CHECKS.print(format, &outcome.checks)
}

/// The last lines of a note.
fn output_rows(outcome: &RunOutcome, note: &Note, max_rows: usize) -> Vec<OutputRow> {
    let mut lines: Vec<_> = note.text.lines().filter(|line| !line.trim().is_empty()).collect();
    if lines.len() > max_rows {
        lines.splice(..=lines.len() - max_rows, ["…"]);
    }

    // The cells hold a space, because an empty cell would show a dash.
    let row = |line: &str| OutputRow { time: " ".to_owned(), source: " ".to_owned(), line: line.replace('\t', " ") };
    let mut rows: Vec<_> = lines.into_iter().map(row).collect();
    if let Some(first) = rows.first_mut() {
        first.time = format!("{:.1}s", outcome.seconds(note.at));
        first.source = note.source.to_string();
    }
    rows
}

fn figure_rows(outcome: &RunOutcome) -> Vec<FigureRow> {
    let row = |(subject, step, figures): (&Subject, &StepRun, _)| FigureRow {
        subject: subject.clone(),
        step: step.name.clone(),
        figures,
    };
    outcome.table().into_iter().map(row).collect()
}
