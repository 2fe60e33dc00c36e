//! The holds of services, as the commands print them.

use serde::Serialize;
use starling_admin::HomeReport;
use starling_proto::{Finding, ServiceName, Severity};

use crate::args::Global;
use crate::output;

/// A hold, or instances with different data that share their calls.
#[derive(Debug, Serialize)]
pub(crate) struct HoldNotice {
    service: ServiceName,
    message: String,
    /// One command on each line.
    hint: String,
    #[serde(skip)]
    severity: Severity,
}

/// The notices about these services. Empty if the agent does not respond.
pub(crate) async fn load(global: &Global, services: &[&ServiceName]) -> Vec<HoldNotice> {
    let mut reports = global.client().homes().await.unwrap_or_default();
    reports.retain(|report| services.iter().any(|service| report.concerns(service)));
    of_reports(&reports)
}

/// Prints the holds that keep calls from an instance of these services.
pub(crate) async fn print_effective(global: &Global, services: &[&ServiceName]) {
    let reports = global.client().homes().await.unwrap_or_default();
    let reports = reports.iter().filter(|report| services.iter().any(|service| report.concerns(service)));

    for hold in reports.filter_map(HomeReport::hold).filter(|hold| hold.severity != Severity::Note) {
        print_finding(hold);
    }
}

pub(crate) fn of_reports(reports: &[HomeReport]) -> Vec<HoldNotice> {
    let mut notices = Vec::new();
    for report in reports {
        for Finding { severity, message, hint, .. } in report.hold().into_iter().chain(report.pooling()) {
            notices.push(HoldNotice { service: report.service.clone(), message, hint, severity });
        }
    }
    notices
}

pub(crate) fn print(notices: &[HoldNotice]) {
    for HoldNotice { message, hint, severity, .. } in notices {
        print_finding(Finding::new(*severity, message).with_hint(hint));
    }
}

/// Prints at most a warning, because only `check` fails for a hold.
pub(crate) fn print_finding(finding: Finding) {
    let severity = finding.severity.min(Severity::Warning);
    output::report(&finding.with_severity(severity));
}
