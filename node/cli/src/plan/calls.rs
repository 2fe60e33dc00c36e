//! The recorded calls of the last hour, and their decisions before and after a change.

use std::collections::BTreeMap;

use jiff::Timestamp;
use serde::Serialize;
use starling_admin::{CallReport, CallsReport, DirectCallReport, MemberReport, SharedSigner};
use starling_policy::{Call, Decision, Policies, Reason};
use starling_proto::{DirectResult, Finding};
use starling_routes::{Arrival, Authorizer, LinkTerms, is_transit, origin};

use super::links::{LinkChange, ends};
use crate::args::Global;
use crate::direct;
use crate::failure::Failure;
use crate::members::{is_up, query_members};
use crate::output::{self, Listing, ago, column};

/// A call whose decision would change.
#[derive(Debug, PartialEq, Eq, Serialize)]
pub(super) struct Change {
    /// `allowed`, `denied` or `private`; for audited policies `would-deny` or `would-allow`; for routes the destination.
    pub(super) before: String,
    pub(super) after: String,
    #[serde(flatten)]
    pub(super) call: CallReport,
    pub(super) reason: String,
    /// Set if the call goes around the mesh.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) direct: Option<DirectCallReport>,
}

pub(super) const LISTING: Listing<Change> = Listing {
    columns: &[
        column("NOW", |change| change.before.clone()),
        column("THEN", |change| change.after.clone()),
        column("FROM", source),
        column("TO", |change| change.call.dst.to_string()),
        column("PORT", |change| change.call.port.map_or_else(|| "-".to_owned(), |port| port.to_string())),
        column("REQUEST", |change| request(change) + if change.call.pinned { " (one instance)" } else { "" }),
        column("LAST", |change| change.direct.as_ref().map_or_else(|| ago(change.call.last), direct::last_seen)),
        column("BECAUSE", |change| change.reason.clone()),
    ],
    name: |change| format!("{} -> {} {}", source(change), change.call.dst, request(change)),
    empty: "no call of the last hour changes",
};

impl Change {
    pub(super) fn is_denial(&self) -> bool {
        self.after == "denied"
    }
}

fn source(Change { call, direct, .. }: &Change) -> String {
    if let Some(direct) = direct {
        return direct.caller();
    }
    call.src.as_ref().map_or_else(|| "unknown".to_owned(), ToString::to_string)
}

fn request(Change { call, direct, .. }: &Change) -> String {
    if let Some(direct) = direct {
        return format!("direct {}", direct.protocol);
    }
    call.method.as_ref().map_or_else(|| "connection".to_owned(), |method| format!("{method} {}", call.path))
}

/// Calls to the services of this node, or with an administrator's key of all nodes. Also returns the nodes that did not
/// respond.
pub(super) async fn reports(
    global: &Global,
    key: Option<&SharedSigner>,
) -> Result<(Vec<(String, CallsReport)>, Vec<String>), Failure> {
    let local = global.client();
    let mut reports = vec![("this node".to_owned(), local.calls().await?)];
    let mut missing = Vec::new();
    match key {
        None => eprintln!("calls to services of this node only; --key queries all nodes"),
        Some(_) if global.remote.is_some() => {}
        Some(key) => {
            let others = local.members().await?.into_iter().filter(|member| !member.this && is_up(member));
            for (MemberReport { name, .. }, calls) in
                query_members(&local, key, others, |client| async move { client.calls().await }).await
            {
                match calls {
                    Ok(calls) => reports.push((name, calls)),
                    Err(error) => {
                        output::report_multiline(&Finding::warning(format!("calls of {name} are missing: {error}")));
                        missing.push(name);
                    }
                }
            }
        }
    }
    Ok((reports, missing))
}

/// The calls that can be read with `key`, without a word about the others.
pub(super) async fn reports_quietly(global: &Global, key: &SharedSigner) -> Vec<CallReport> {
    let local = global.client();
    let others = local.members().await.unwrap_or_default().into_iter().filter(|member| !member.this && is_up(member));
    let of_others = query_members(&local, key, others, |client| async move { client.calls().await }).await;

    let all = of_others.into_iter().map(|(_, report)| report).chain([local.calls().await]);
    all.flatten().flat_map(|report| report.calls).collect()
}

/// Deduplicates calls, and keeps the latest time of each.
pub(super) fn merge(reports: Vec<(String, CallsReport)>) -> Vec<CallReport> {
    let mut all: BTreeMap<_, CallReport> = BTreeMap::new();
    let almost_an_hour_ago = Timestamp::now().as_second() - 3_540;
    for (node, report) in reports {
        if report.since.as_second() > almost_an_hour_ago {
            eprintln!("{node} has recorded calls only since {}", ago(report.since));
        }
        // Unlike other calls, direct calls do not survive a restart.
        if let Some(since) = report.direct.since
            && since.as_second() > report.since.as_second() + 60
        {
            eprintln!("{node} has recorded direct callers only since {}", ago(since));
        }
        if report.incomplete {
            output::report(&Finding::warning(format!("{node} had more kinds of calls than it can store")));
        }

        for mut call in report.calls {
            // Nodes round the time down to the minute.
            call.last = call.last.max(report.since);
            let key =
                (call.dst.clone(), call.src.clone(), call.method.clone(), call.path.clone(), call.port, call.pinned);
            let known = all.entry(key).or_insert_with(|| call.clone());
            known.last = known.last.max(call.last);
        }
    }
    all.into_values().collect()
}

pub(super) fn compare(
    before: &Authorizer,
    after: &Authorizer,
    links: &LinkChange,
    calls: &[CallReport],
) -> Vec<Change> {
    let change = |call: &CallReport| {
        let arrivals_before = arrivals(before, call);
        let arrivals_after = arrivals(after, call);

        // A foreign call is also recorded at the backends of its export, which are not exported themselves. So only a
        // new denial counts.
        let was_carried = link_denial(&links.before, call, &arrivals_before).is_none();
        let deleted =
            links.before.deleted_link(&links.after, ends(call)).map(|link| format!("link {} is deleted", link.name));
        let by_link = deleted.or_else(|| link_denial(&links.after, call, &arrivals_after));

        let stops_being_private = is_private(&arrivals_before) && !is_private(&arrivals_after);
        let (mut before, _) = decide(arrivals_before);
        let (after, reason) = match by_link {
            Some(reason) if was_carried => ("denied", reason),
            _ => decide(arrivals_after),
        };

        // The call may work now, because a private container also serves the containers in its networks.
        if stops_being_private && after == "denied" {
            before = "private";
        }

        (before != after).then(|| Change {
            before: before.to_owned(),
            after: after.to_owned(),
            call: call.clone(),
            reason,
            direct: None,
        })
    };
    calls.iter().filter_map(change).collect()
}

fn is_private(arrivals: &[Arrival]) -> bool {
    arrivals.iter().filter_map(|arrival| arrival.decision.as_ref()).any(|decision| decision.reason == Reason::Private)
}

pub(super) fn compare_direct(before: &Policies, after: &Policies, call: &DirectCallReport) -> Option<Change> {
    let before = before.decide_direct(&call.guards);
    let after = after.decide_direct(&call.guards);
    let reason = match after {
        DirectResult::Allowed => "no policy protects the port",
        DirectResult::WouldDeny | DirectResult::Denied => "no rule can allow a connection around the mesh",
    };

    (before != after).then(|| Change {
        before: before.as_str().to_owned(),
        after: after.as_str().to_owned(),
        call: CallReport {
            dst: call.dst.clone(),
            src: None,
            method: None,
            path: String::new(),
            port: Some(call.port),
            pinned: false,
            last: call.last,
        },
        reason: reason.to_owned(),
        direct: Some(call.clone()),
    })
}

fn arrivals(authorizer: &Authorizer, call: &CallReport) -> Vec<Arrival> {
    let replayed = Call {
        from: call.src.as_ref(),
        to: &call.dst,
        method: call.method.as_deref().unwrap_or_default(),
        target: call.path.as_bytes(),
        port: authorizer.port(&call.dst, call.port.unwrap_or(0)),
    };
    if call.pinned {
        let at_pod = Call { port: call.port.unwrap_or(0), ..replayed };
        authorizer.decide_undeclared(&at_pod, None).unwrap_or_else(|| authorizer.decide_by_rule(&replayed, None))
    } else {
        authorizer.decide(&replayed)
    }
}

/// The denial of a link at the called service, or at an imported backend.
fn link_denial(terms: &LinkTerms, call: &CallReport, arrivals: &[Arrival]) -> Option<String> {
    let (caller, to) = ends(call);
    let backends = arrivals.iter().map(|arrival| &arrival.service);
    let imports = backends
        .filter(|backend| origin(terms.links(), backend).is_some() && !is_transit(terms.links(), caller, backend));
    [to].into_iter().chain(imports).find_map(|service| terms.denial((caller, service)))
}

/// The result and its reason. A denial at any backend counts.
fn decide(arrivals: Vec<Arrival>) -> (&'static str, String) {
    let Some(decision) = arrivals.into_iter().filter_map(|arrival| arrival.decision).reduce(Decision::and) else {
        return ("allowed", "no policy concerns the service".to_owned());
    };

    // `audited` is set if audited policies would decide the other way.
    match (decision.allowed, decision.audited) {
        (true, None) => ("allowed", decision.reason.to_string()),
        (false, None) => ("denied", decision.reason.to_string()),
        (true, Some(audited)) => ("would-deny", audited.to_string()),
        (false, Some(audited)) => ("would-allow", audited.to_string()),
    }
}

#[cfg(test)]
mod tests {
    use starling_documents::DefaultAction;
    use starling_policy::ServedPort;
    use starling_proto::Protocol;
    use starling_routes::{OfferedPorts, RouteTable};

    use super::*;

    fn call(src: Option<&str>, dst: &str, request: Option<(&str, &str)>) -> CallReport {
        CallReport {
            dst: dst.parse().unwrap(),
            src: src.map(|src| src.parse().unwrap()),
            method: request.map(|(method, _)| method.to_owned()),
            path: request.map_or_default(|(_, path)| path.to_owned()),
            port: None,
            pinned: false,
            last: Timestamp::UNIX_EPOCH,
        }
    }

    #[test]
    fn calls_with_another_decision_are_listed() {
        let rule = serde_json::json!({ "from": [{ "service": "web" }], "to": [{ "methods": ["GET"] }] });
        let policy = serde_json::json!({ "services": ["orders"], "rules": [rule] });
        let policy = starling_policy::AuthorizationPolicy::new("default", "orders", "", &policy);
        let before = Policies::default();
        let after = before.clone().with(policy);
        let calls = [
            call(Some("web"), "orders", Some(("GET", "/"))),
            call(Some("web"), "orders", Some(("PUT", "/"))),
            call(Some("web"), "orders", None),
            call(None, "orders", Some(("GET", "/"))),
            call(Some("web"), "db", None),
        ];
        let authorizer =
            |policies: &Policies| Authorizer::new(policies.clone(), RouteTable::default(), OfferedPorts::default());
        let denied = |after: &Policies| {
            let changes = compare(&authorizer(&before), &authorizer(after), &LinkChange::default(), &calls);
            assert!(changes.iter().all(|change| (&*change.before, &*change.after) == ("allowed", "denied")));
            changes.into_iter().map(|change| change.call).collect::<Vec<_>>()
        };
        assert_eq!(denied(&after), calls[1..4]);
        assert_eq!(denied(&after.with_default(DefaultAction::Deny)), calls[1..]);
    }

    #[test]
    fn first_policy_of_a_private_container_lists_the_callers_of_other_namespaces() {
        let port =
            ServedPort { service: "db.shop".parse().unwrap(), number: 1, protocol: Protocol::Tcp, further_name: None };
        let mut offered = OfferedPorts::from_iter([port.clone().into()]);
        offered.private.insert(port.service);
        let authorizer = |policies| Authorizer::new(policies, RouteTable::default(), offered.clone());

        let policy = serde_json::json!({ "services": ["db"], "rules": [{ "from": [{ "service": "web" }] }] });
        let after = Policies::default().with(starling_policy::AuthorizationPolicy::new("shop", "db", "", &policy));
        let calls = [call(Some("web.shop"), "db.shop", None), call(Some("proxy.edge"), "db.shop", None)];

        let changes = compare(&authorizer(Policies::default()), &authorizer(after), &LinkChange::default(), &calls);
        let changes: Vec<_> = changes.iter().map(|change| (&change.call, &*change.before, &*change.after)).collect();
        assert_eq!(changes, [(&calls[1], "private", "denied")]);
    }

    #[test]
    fn call_that_several_nodes_report_counts_once_with_its_last_time() {
        let mut late = call(Some("web"), "orders", None);
        late.last = Timestamp::now();
        let report = |call: &CallReport| {
            let report = CallsReport {
                since: Timestamp::UNIX_EPOCH,
                incomplete: false,
                calls: vec![call.clone()],
                direct: starling_admin::DirectCallsReport::default(),
            };
            ("a".to_owned(), report)
        };
        assert_eq!(merge(vec![report(&late), report(&call(Some("web"), "orders", None))]), [late]);
    }
}
