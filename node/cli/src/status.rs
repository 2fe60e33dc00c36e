//! Commands that show the state of this node: `status`, `check` and `identity`.

use std::collections::BTreeMap;
use std::fmt::{Display, Write};
use std::time::Duration;

use clap::Args;
use tokio::time::Instant;

use super::args::Global;
use super::failure::{Exit, Failure};
use super::output::{
    Format, counted, joined, print_document, print_result, sanitize, short_duration, time_and_remaining, write_stdout,
    yes_no,
};
use starling_admin::{CheckReport, CheckState, ClientError, StatusReport};

/// Interval of the checks with `--wait`.
const RETRY_INTERVAL: Duration = Duration::from_millis(500);

pub(super) async fn status(global: &Global) -> Result<(), Failure> {
    let report = global.client().status().await?;
    print_result(global.output, &report.node.name, &report, &status_rows(&report, global.output == Format::Wide))
}

fn status_rows(report: &StatusReport, wide: bool) -> Vec<(&'static str, String)> {
    let node = &report.node;
    let mut rows = vec![
        ("node", format!("{} ({})", node.name, node.id)),
        ("mesh", report.mesh.clone()),
        ("ready", report.not_ready.as_ref().map_or_else(|| "yes".to_owned(), |why| format!("no: {why}"))),
        ("address", format!("{} (QUIC), port {} (gossip)", node.address, node.gossip_port)),
        ("zone", if node.zone.is_empty() { "-".to_owned() } else { node.zone.clone() }),
        ("version", node.version.clone()),
        ("generation", report.generation.to_string()),
        ("uptime", short_duration(report.uptime)),
        ("certificate", format!("until {}", time_and_remaining(report.certificate_expires))),
        ("members", counts(&report.members, wide)),
        ("services", format!("{} known, {} endpoints", report.services.known, report.services.endpoints)),
        ("offered", list(&report.services.offered)),
        ("shards", report.shards.to_string()),
    ];
    rows.extend(report.ways.iter().map(|one| ("listener", format!("{} {}: {}", one.name, one.address, one.state))));
    rows.push(("connections", counts(&report.hop.connections, wide)));
    if !report.hop.by_tcp.is_empty() {
        rows.push(("by TCP only", list(&report.hop.by_tcp)));
    }
    rows.push(("refused", counts(&report.quic, wide)));
    if wide {
        rows.push(("gossip", counts(&report.gossip, wide)));
        rows.push(("rejected", counts(&report.rejected, wide)));
    }
    rows
}

/// Formats counts with their names. Omits zeros unless `with_zeros` is set.
fn counts<N: Display + Copy + TryInto<u64>>(counts: &BTreeMap<String, N>, with_zeros: bool) -> String {
    let is_shown = |number: N| with_zeros || !matches!(number.try_into(), Ok(0));
    let shown = counts.iter().filter(|(_, number)| is_shown(**number));
    list(&shown.map(|(name, number)| format!("{number} {name}")).collect::<Vec<_>>())
}

fn list<T: Display>(items: &[T]) -> String {
    if items.is_empty() { "none".to_owned() } else { joined(items) }
}

#[derive(Debug, Args)]
pub(super) struct CheckArguments {
    /// Repeat until all checks pass, at most for --timeout
    #[arg(long)]
    wait: bool,
}

pub(super) async fn check(global: &Global, arguments: &CheckArguments) -> Result<(), Failure> {
    let client = global.client();
    let end = Instant::now() + global.timeout;
    let reports = loop {
        let result = client.check().await;
        let passed = result.as_ref().is_ok_and(|reports| count_failed(reports) == 0);
        let again = arguments.wait && !passed && is_retryable(&result) && Instant::now() + RETRY_INTERVAL < end;
        if !again {
            break result.map_err(|error| check_failure(error, arguments.wait))?;
        }
        tokio::time::sleep(RETRY_INTERVAL).await;
    };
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
    let (exit, hint) = if arguments.wait { (Exit::TimedOut, "raise --timeout") } else { (Exit::Failed, "") };
    Err(Failure::new(exit, counted(count, "check") + " failed", hint))
}

/// With `--wait`, an unreachable agent is a timeout.
fn check_failure(error: ClientError, waited: bool) -> Failure {
    match error {
        ClientError::Unreachable { .. } if waited => {
            Failure::new(Exit::TimedOut, error.to_string(), "start it, or raise --timeout")
        }
        error => error.into(),
    }
}

fn count_failed(reports: &[CheckReport]) -> usize {
    reports.iter().filter(|report| report.state == CheckState::Failed).count()
}

/// Whether a later check can succeed: the agent may still be starting.
const fn is_retryable(result: &Result<Vec<CheckReport>, ClientError>) -> bool {
    matches!(result, Ok(_) | Err(ClientError::Unreachable { .. } | ClientError::Refused { .. }))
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
            let _ = writeln!(text, "{:7}  {:width$}  hint: {}", "", "", sanitize(&report.hint));
        }
    }
    text
}

#[derive(Debug, Args)]
pub(super) struct IdentityArguments {
    /// Let an enroller renew the certificate now; a certificate of `ca issue` is renewed automatically from then on
    #[arg(long)]
    renew: bool,
    /// Print only the fingerprint of the mesh, which pods join with
    #[arg(long)]
    fingerprint: bool,
}

pub(super) async fn identity(global: &Global, arguments: &IdentityArguments) -> Result<(), Failure> {
    let client = global.client();
    let report = if arguments.renew { client.renew().await? } else { client.identity().await? };
    if arguments.fingerprint {
        let hint = "`starling ca enroller` makes a node that admits hosts and pods";
        let missing = || Failure::new(Exit::NotFound, "a mesh without an enroller has no fingerprint", hint);
        return Ok(write_stdout(&(report.fingerprint.ok_or_else(missing)? + "\n"))?);
    }
    let renews =
        report.renews.map_or_else(|| "not automatically: the mesh has no enroller".to_owned(), time_and_remaining);
    let mut rows = vec![
        ("node", report.spiffe.clone()),
        ("id", report.id.to_string()),
        ("runs", if report.services.is_empty() { "no service".to_owned() } else { joined(&report.services) }),
        ("issuer", report.issuer.clone()),
        ("until", time_and_remaining(report.not_after)),
        ("renews", renews),
        ("enroller", yes_no(report.enroller)),
        ("mesh", report.fingerprint.clone().unwrap_or_else(|| "no fingerprint yet".to_owned())),
    ];
    if let Some(problem) = &report.problem {
        rows.push(("problem", problem.clone()));
    }
    print_result(global.output, &report.spiffe, &report, &rows)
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
            report("clock", CheckState::Failed, "b is \u{1b}[2J ahead", "run ntp"),
        ];
        assert_eq!(
            check_lines(&reports),
            "ok       loop   running\nfailed   clock  b is \u{fffd}[2J ahead\n                hint: run ntp\n"
        );
        assert_eq!(count_failed(&reports), 1);
    }
}
