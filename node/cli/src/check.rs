//! `starling check`: the health of host, agent and mesh.

mod failed_start;

use std::fmt::Write;
use std::time::Duration;

use clap::Args;
use starling_admin::{CheckReport, CheckState, ClientError};
use starling_admin_server::LIVE_SECONDS;
use starling_proto::node_list;
use tokio::time::Instant;

use crate::args::{Global, MainFile};
use crate::failure::{Exit, Failure};
use crate::output::{self, Format, counted, print_document, sanitize, write_stdout};
use crate::production;

/// Interval of the checks with `--wait`.
const RETRY_INTERVAL: Duration = Duration::from_millis(500);

#[derive(Debug, Args)]
pub(super) struct CheckArguments {
    /// Repeat until all checks pass, at most for --timeout
    #[arg(long)]
    wait: bool,
    /// Also list what is still to do before production, each item with its command; --key includes all hosts
    #[arg(long, conflicts_with = "remote")]
    production: bool,
    #[command(flatten)]
    configuration: MainFile,
}

pub(super) async fn check(global: &Global, arguments: &CheckArguments) -> Result<(), Failure> {
    let end = Instant::now() + global.timeout;
    let result = loop {
        let result = collect(global, arguments.production).await;
        let passed = result.as_ref().is_ok_and(|reports| count_failed(reports) == 0);
        let should_retry = arguments.wait && !passed && is_retryable(&result) && Instant::now() + RETRY_INTERVAL < end;
        if !should_retry {
            break result;
        }
        tokio::time::sleep(RETRY_INTERVAL).await;
    };

    let mut reports = match result {
        Ok(reports) => reports,
        Err(error @ ClientError::Unreachable { .. }) if !global.has_tunnel() => {
            let failure = check_failure(error, arguments.wait);
            return Err(failed_start::explain(global, &arguments.configuration, failure).await);
        }
        Err(error) => return Err(check_failure(error, arguments.wait)),
    };
    reports.extend(headline(global).await);

    match global.output {
        Format::Json | Format::Yaml => print_document(global.output, &reports)?,
        Format::Name => {
            let names = reports.iter().filter(|report| report.state != CheckState::Ok).map(|report| &report.check);
            write_stdout(&names.fold(String::new(), |text, name| text + name + "\n"))?;
        }
        Format::Table | Format::Wide => write_stdout(&check_lines(&reports))?,
    }

    let count = count_failed(&reports);
    if count == 0 {
        return Ok(());
    }
    let waiting_hint = "follow its hint above; a longer --timeout helps only while the mesh is still changing";
    let (exit, hint) = if arguments.wait { (Exit::TimedOut, waiting_hint) } else { (Exit::Failed, "") };
    Err(Failure::new(exit, counted(count, "check") + " failed", hint))
}

async fn collect(global: &Global, for_production: bool) -> Result<Vec<CheckReport>, ClientError> {
    let mut reports = global.client().check().await?;
    if for_production {
        reports.extend(production::check(global).await?);
    }
    Ok(reports)
}

/// The worst problem of the whole mesh. It is never a failure, because its cause may be on any host.
async fn headline(global: &Global) -> Option<CheckReport> {
    let stats = global.local_client().ok()?.mesh_stats(LIVE_SECONDS).await.ok()?;
    Some(match stats.headline {
        Some(headline) => {
            CheckReport::warning("mesh", headline, "`starling stat --mesh` shows the calls, and further problems")
        }
        None if stats.missing.is_empty() => CheckReport::ok("mesh", "no member reports a problem with calls"),
        None => {
            let silent = node_list(stats.missing.iter().map(|missing| &missing.node));
            CheckReport::ok("mesh", format!("no problem with calls is known; without {silent}"))
        }
    })
}

/// With `--wait`, an unreachable agent is a timeout.
fn check_failure(error: ClientError, waited: bool) -> Failure {
    match error {
        ClientError::Unreachable { .. } if waited => {
            Failure::new(Exit::TimedOut, error.to_string(), "start it, or raise --timeout")
        }
        error if waited && error.is_unreachable() => Failure::from(error).with_exit(Exit::TimedOut),
        error => error.into(),
    }
}

fn count_failed(reports: &[CheckReport]) -> usize {
    reports.iter().filter(|report| report.state == CheckState::Failed).count()
}

/// Whether a later check can succeed: the agent may still be starting.
const fn is_retryable(result: &Result<Vec<CheckReport>, ClientError>) -> bool {
    match result {
        Ok(_) | Err(ClientError::Refused { .. }) => true,
        Err(error) => error.is_unreachable(),
    }
}

/// One line per result, with its hint below.
fn check_lines(reports: &[CheckReport]) -> String {
    let width = reports.iter().map(|report| report.check.len()).max().unwrap_or(0);
    let mut text = String::new();
    for report in reports {
        let state = match report.state {
            CheckState::Ok => "ok",
            CheckState::Warning => "warning",
            CheckState::Failed => "failed",
        };
        let _ = writeln!(text, "{state:7}  {:width$}  {}", sanitize(&report.check), sanitize(&report.found));
        if !report.hint.is_empty() {
            // The hint begins below the text, after the columns of the state and the name.
            let _ = writeln!(text, "{}", output::hint_line(7 + 2 + width + 2, &report.hint));
        }
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn failed_check_has_its_hint_below() {
        let report = |check: &str, state, found: &str, hint: &str| CheckReport {
            check: check.to_owned(),
            state,
            found: found.to_owned(),
            hint: hint.to_owned(),
        };
        let reports = [
            report("loop", CheckState::Ok, "running", ""),
            report("clock", CheckState::Failed, "b is \u{1b}[2J ahead", "run ntp\nor chrony"),
        ];
        assert_eq!(
            check_lines(&reports),
            "ok       loop   running\nfailed   clock  b is \u{fffd}[2J ahead\n                hint: run ntp\n                      or chrony\n"
        );
        assert_eq!(count_failed(&reports), 1);
    }
}
