//! `--fail-on-denials`, the gate for pipelines. It fails closed: calls that cannot be read count as denied.

use starling_admin::SharedSigner;
use starling_proto::{node_list, short_list};

use super::calls::{Change, LISTING, compare, compare_direct, merge, reports};
use crate::args::Global;
use crate::direct;
use crate::failure::{Exit, Failure};
use crate::output::{counted, sanitize};
use crate::protection::Proposal;

/// Maximum number of calls that the error names.
const MAX_NAMED_CALLS: usize = 5;

/// Fails if the change would deny a call of the last hour. `key` reads the calls of the other nodes.
pub(crate) async fn refuse(global: &Global, key: &SharedSigner, proposal: &Proposal<'_>) -> Result<(), Failure> {
    let Proposal { before, after, .. } = proposal;
    let (reports, missing) = reports(global, Some(key)).await?;
    let direct_calls = direct::merge(&reports);

    let mut changes = compare(before, after, &merge(reports));
    changes.extend(direct_calls.iter().filter_map(|call| compare_direct(before.policies(), after.policies(), call)));
    check(&changes)?;
    check_complete(missing)
}

pub(super) fn check(changes: &[Change]) -> Result<(), Failure> {
    let denied = changes.iter().filter(|change| change.is_denial());
    let denied: Vec<String> = denied.map(|change| sanitize(&(LISTING.name)(change))).collect();
    if denied.is_empty() {
        return Ok(());
    }

    let message =
        format!("{} of calls would be denied: {}", counted(denied.len(), "kind"), short_list(&denied, MAX_NAMED_CALLS));
    Err(Failure::new(Exit::Failed, message, "allow them, or leave out --fail-on-denials if they are meant to end"))
}

/// Fails if some nodes have not reported their calls.
pub(super) fn check_complete(mut missing: Vec<String>) -> Result<(), Failure> {
    if missing.is_empty() {
        return Ok(());
    }

    missing.sort();
    missing.dedup();
    let hint = "`starling admin list` shows who may read other nodes; run it again when all are up";
    Err(Failure::new(Exit::Failed, format!("the calls of {} are missing", node_list(missing)), hint))
}
