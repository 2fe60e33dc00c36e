//! `starling identity`: the certificate of this node.

use std::time::Duration;

use clap::Args;
use starling_proto::{duration, joined};

use crate::args::Global;
use crate::failure::{Exit, Failure};
use crate::output::{print_result, time_and_remaining, write_stdout, yes_no};

#[derive(Debug, Args)]
pub(super) struct IdentityArguments {
    /// Let an enroller renew the certificate now; a certificate of `ca issue` is renewed automatically from then on
    #[arg(long)]
    renew: bool,
    /// Print only the fingerprint of the mesh, which pods join with, and which other meshes link to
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
    if let Some(seconds) = report.ephemeral_seconds {
        let time = duration::short(Duration::from_secs(seconds));
        rows.push(("ephemeral", format!("members forget this host after it has been gone for {time}")));
    }
    if let Some(problem) = &report.problem {
        rows.push(("problem", problem.clone()));
    }
    print_result(global.output, &report.spiffe, &report, &rows)
}
