//! Callers that reach the pods or containers of this node around the mesh.

use std::collections::{BTreeMap, BTreeSet};

use jiff::{SignedDuration, Timestamp};
use starling_admin::{CheckReport, CheckState, DirectCallsReport};
use starling_policy::Policies;
use starling_proto::DirectResult;

use crate::name_list::list;

/// Time for which a caller is reported after its last packet.
const WINDOW: SignedDuration = SignedDuration::from_mins(10);

/// Direct callers are normal while a cluster adopts the mesh, so only a policy or an audit makes them a warning.
pub(super) fn check(report: &DirectCallsReport, policies: &Policies, now: Timestamp) -> Vec<CheckReport> {
    let mut groups: BTreeMap<_, BTreeSet<String>> = BTreeMap::new();
    for call in report.calls.iter().filter(|call| now.duration_since(call.last) < WINDOW) {
        let decided = policies.decide_direct(&call.guards);
        let key = (call.result.min(decided), decided, call.hint.as_str());
        groups.entry(key).or_default().insert(call.to_string());
    }

    let mut reports = Vec::new();
    for ((result, decided, hint), calls) in groups.into_iter().rev() {
        let (state, what) = match result {
            DirectResult::Allowed => (CheckState::Ok, "any policy would refuse these recent direct connections"),
            DirectResult::WouldDeny if decided == DirectResult::Denied => {
                (CheckState::Warning, "a policy now refuses these recent direct connections")
            }
            DirectResult::WouldDeny => (CheckState::Warning, "an audited policy would refuse direct connections"),
            DirectResult::Denied => (CheckState::Warning, "a policy has refused direct connections"),
        };
        reports.push(CheckReport::new("direct", state, format!("{what}: {}", list(&Vec::from_iter(calls))), hint));
    }

    if report.incomplete {
        reports.push(CheckReport::ok("direct", "not all direct callers could be recorded"));
    }
    reports
}
