//! `--fail-on-denials`, the gate for pipelines. It fails closed: calls that cannot be read count as denied.

use std::time::Duration;

use jiff::Timestamp;
use starling_admin::{CertificateReport, MemberReport, MemberState, SharedSigner};
use starling_proto::{Finding, POD_SUFFIX, node_list, short_list};

use super::calls::{Change, LISTING, compare, compare_direct, merge, reports};
use super::links::LinkChange;
use crate::args::Global;
use crate::direct;
use crate::failure::{Exit, Failure};
use crate::members::is_up;
use crate::output::{self, counted, sanitize};
use crate::protection::Proposal;

/// Maximum number of calls that the error names.
const MAX_NAMED_CALLS: usize = 5;
/// Time for which nodes remember their calls.
const RECORDED_TIME: Duration = Duration::from_hours(1);

/// Fails if the change would deny a call of the last hour. `key` reads the calls of the other nodes.
pub(crate) async fn refuse(global: &Global, key: &SharedSigner, proposal: &Proposal<'_>) -> Result<(), Failure> {
    let Proposal { before, after, .. } = proposal;
    let (reports, missing) = reports(global, Some(key)).await?;
    let direct_calls = direct::merge(&reports);

    let calls = merge(reports);
    let mut changes = compare(before, after, &LinkChange::load(global, proposal, &calls).await, &calls);
    changes.extend(direct_calls.iter().filter_map(|call| compare_direct(before.policies(), after.policies(), call)));
    check(&changes)?;
    check_complete(missing)?;
    check_absent(&proposal.members)
}

/// Fails if a host that may have served calls in the last hour is down. Warns of hosts that have stopped or are ephemeral,
/// because those may never return.
pub(super) fn check_absent(members: &[MemberReport]) -> Result<(), Failure> {
    let an_hour_ago = Timestamp::now() - RECORDED_TIME;
    let is_back = |absent: &MemberReport| members.iter().any(|member| member.name == absent.name && is_up(member));
    let absent = members
        .iter()
        .filter(|member| !is_back(member) && member.since > an_hour_ago && !member.name.ends_with(POD_SUFFIX));
    let is_expected = |member: &&MemberReport| {
        let is_lasting = |certificate: &CertificateReport| {
            certificate.ephemeral_seconds.is_none() && certificate.not_after > Timestamp::now()
        };
        member.state == MemberState::Down && member.certificate.as_ref().is_none_or(is_lasting)
    };
    let (down, gone): (Vec<_>, Vec<_>) = absent.partition(is_expected);
    let names = |members: Vec<&MemberReport>| node_list(members.into_iter().map(|member| &member.name));

    if !gone.is_empty() {
        output::report(&Finding::warning(format!("the calls to {} are not checked: no longer running", names(gone))));
    }
    if down.is_empty() {
        return Ok(());
    }
    let hint = "run it again when all are up; `starling force-leave` removes a host that is gone";
    Err(Failure::new(Exit::Failed, format!("the calls of {} are missing: down", names(down)), hint))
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

#[cfg(test)]
mod tests {
    use super::*;

    fn member(name: &str, state: &str, minutes_ago: u64) -> MemberReport {
        let since = Timestamp::now() - Duration::from_mins(minutes_ago);
        let member = serde_json::json!({
            "name": name, "id": "0".repeat(32), "address": "10.0.0.1:7946", "zone": "", "state": state, "generation": 1,
            "since": since, "version": "", "this": false, "flaky": false,
            "load": starling_admin::LoadReport::default(),
        });
        serde_json::from_value(member).unwrap()
    }

    #[test]
    fn only_a_host_that_went_down_within_the_hour_fails_the_gate() {
        assert!(check_absent(&[member("db", "down", 5)]).is_err());

        assert!(check_absent(&[member("db", "down", 61)]).is_ok());
        assert!(check_absent(&[member("db", "left", 5)]).is_ok());
        assert!(check_absent(&[member("db", "down", 5), member("db", "alive", 1)]).is_ok());
    }
}
