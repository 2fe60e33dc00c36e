//! Callers that reach pods around the mesh, for `plan`, `why` and the commands that change policies.
//!
//! A direct caller connects to a pod without going through the mesh. The agents in a cluster record such connections.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use starling_admin::{CallsReport, Client, ClientError, DirectCallReport, MemberReport, SharedSigner};
use starling_policy::Policies;
use starling_proto::{DirectResult, Finding, POD_SUFFIX, ServiceName, short_list};

use crate::args::Global;
use crate::members::{is_up, query_members};
use crate::output::{self, Listing, ago, column};

/// Maximum delay of a command that only mentions direct callers. An urgent policy must not wait for a node that hangs.
const QUERY_TIMEOUT: Duration = Duration::from_secs(3);
/// Maximum number of names in one warning.
const MAX_NAMES: usize = 10;

pub(crate) const LISTING: Listing<DirectCallReport> = Listing {
    columns: &[
        column("DIRECT CALLER", DirectCallReport::caller),
        column("PORT", |call| format!("{}/{}", call.port, call.protocol)),
        column("RESULT", |call| call.result.as_str().to_owned()),
        column("LAST", last_seen),
        column("HINT", |call| call.hint.clone()),
    ],
    name: DirectCallReport::caller,
    empty: "no direct callers",
};

pub(crate) fn last_seen(call: &DirectCallReport) -> String {
    if call.open { "open".to_owned() } else { ago(call.last) }
}

/// Keeps the latest report of each caller and port, and warns of nodes that may have missed some.
pub(crate) fn merge(reports: &[(String, CallsReport)]) -> Vec<DirectCallReport> {
    let mut calls = Vec::new();
    for (node, CallsReport { direct, .. }) in reports {
        calls.extend(direct.calls.iter().cloned());
        if direct.incomplete {
            output::report(&Finding::warning(format!("{node} could not record all direct callers")));
        }
    }

    let key = |call: &DirectCallReport| (call.dst.clone(), call.port, call.protocol.clone(), call.address);
    calls.sort_by_cached_key(|call| (key(call), Reverse((call.open, call.last))));
    calls.dedup_by(|next, kept| key(next) == key(kept) && next.guards == kept.guards);
    calls
}

/// Queries the members that run in a cluster for their direct callers. Without a key, queries only this node.
async fn query(global: &Global, key: Option<&SharedSigner>) -> Vec<DirectCallReport> {
    let client = global.agent_client();
    let mut members = client.members().await.unwrap_or_default();
    members.retain(|member| is_up(member) && member.name.ends_with(POD_SUFFIX) && (member.this || key.is_some()));

    let deadline = tokio::time::Instant::now() + QUERY_TIMEOUT * starling_proto::size_factor(members.len());
    let ask = |client: Client| async move { tokio::time::timeout_at(deadline, client.calls()).await.ok().transpose() };
    let responses: Vec<(MemberReport, Result<Option<CallsReport>, ClientError>)> = match key {
        Some(key) => query_members(&client, key, members, ask).await,
        None if members.is_empty() => Vec::new(),
        None => vec![(members.remove(0), ask(client).await)],
    };

    let mut reports = Vec::new();
    let mut missing = Vec::new();
    for (member, response) in responses {
        match response {
            Ok(Some(report)) => reports.push((member.name, report)),
            _ => missing.push(member.name),
        }
    }
    if !missing.is_empty() {
        let message = format!("the direct callers on {} are unknown", short_list(&missing, MAX_NAMES));
        output::report(&Finding::warning(message));
    }
    merge(&reports)
}

/// The direct callers of a service's pods.
pub(crate) async fn of_service(global: &Global, service: &ServiceName) -> Vec<DirectCallReport> {
    let mut calls = query(global, global.remote_key.as_ref().map(|key| &key.0)).await;
    calls.retain(|call| call.guards.iter().any(|guard| guard.service == *service));
    calls
}

/// Warns of the direct callers that a change of the policies blocks, or starts to audit.
pub(crate) async fn warn_of_change(global: &Global, key: &SharedSigner, before: &Policies, after: &Policies) {
    warn(&query(global, Some(key)).await, before, after);
}

/// Like [`warn_of_change`], for calls that were already queried.
pub(crate) fn warn(calls: &[DirectCallReport], before: &Policies, after: &Policies) {
    let mut groups: BTreeMap<_, BTreeSet<String>> = BTreeMap::new();
    for call in calls {
        let result = after.decide_direct(&call.guards);

        // A greater result is stricter.
        if result > before.decide_direct(&call.guards) {
            groups.entry((result, &call.hint)).or_default().insert(format!("{call} {}", last_seen(call)));
        }
    }

    for ((result, hint), calls) in groups {
        let subject = if result == DirectResult::Denied { "this change" } else { "enforcing this change" };
        let calls = short_list(&Vec::from_iter(calls), MAX_NAMES);
        output::report(&Finding::warning(format!("{subject} blocks direct connections: {calls}")).with_hint(hint));
    }
}
