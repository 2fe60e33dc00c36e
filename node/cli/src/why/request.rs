//! The result of `starling why` for one request. Its JSON and its rows come from the same fields.

use std::collections::BTreeSet;

use serde::Serialize;
use serde_json::{Value, json};
use starling_admin::DirectCallReport;
use starling_policy::Decision;
use starling_proto::{ServiceName, joined};

use super::crossing::{Crossing, UNKNOWN_EXPORT};
use crate::holds::HoldNotice;
use crate::routes::RouteReport;

/// What happens to a request, and why.
#[derive(Default, Serialize)]
pub(super) struct RequestExplanation {
    pub(super) allowed: bool,
    pub(super) reason: String,
    /// The reason for which audited policies would decide the other way.
    pub(super) audited: Option<String>,
    /// `None` if no limit counts the request.
    #[serde(flatten)]
    pub(super) quotas: Option<Quotas>,
    /// `None` if the service has neither routes nor faults.
    #[serde(flatten)]
    pub(super) routing: Option<Routing>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) link: Option<Crossing>,
    /// The service is an import, and this agent does not know whether its export lists the caller.
    #[serde(skip)]
    pub(super) is_export_unknown: bool,
    /// Rows about the backends that are imports.
    #[serde(skip)]
    pub(super) import_rows: Vec<(&'static str, String)>,
    /// Backends without an Allow policy that the mesh's default closes.
    #[serde(skip_serializing_if = "BTreeSet::is_empty")]
    pub(super) denied_by_default: BTreeSet<ServiceName>,
    /// The default port, if it serves the request because no instance declares the called port.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) port: Option<u16>,
    /// The decision at the IP address of a pod, if no Service leads to the called port.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) undeclared_port: Option<PodIpDecision>,
    /// Services of the same instance and port, whose policies apply too.
    #[serde(skip_serializing_if = "BTreeSet::is_empty")]
    pub(super) inherited: BTreeSet<ServiceName>,
    /// Services at which a `NetworkPolicy` denies callers outside the cluster.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub(super) only_pods: Vec<ServiceName>,
    /// The holds of the service and of the request's backends.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub(super) homes: Vec<HoldNotice>,
    /// `None` if the service has no pods of a node agent.
    #[serde(flatten)]
    pub(super) pods: Option<Pods>,
}

/// The limits that count a request, by name.
#[derive(Serialize)]
pub(super) struct Quotas {
    #[serde(rename = "quotas")]
    pub(super) limits: Vec<String>,
    pub(super) used_up: Vec<String>,
}

#[derive(Serialize)]
pub(super) struct Routing {
    /// `None` if no route applies to the request.
    pub(super) route: Option<RouteReport>,
    pub(super) faults: Vec<String>,
}

#[derive(Serialize)]
pub(super) struct PodIpDecision {
    allowed: bool,
    reason: String,
}

impl From<Decision> for PodIpDecision {
    fn from(decision: Decision) -> Self {
        Self { allowed: decision.allowed, reason: decision.reason.to_string() }
    }
}

/// Connections to the pods of a service that bypass the mesh.
#[derive(Serialize)]
pub(super) struct Pods {
    #[serde(rename = "direct")]
    pub(super) direct_calls: Vec<DirectCallReport>,
    /// A policy protects the service, so its pods refuse such connections.
    #[serde(skip)]
    pub(super) is_protected: bool,
    /// Whether the direct calls are those of all nodes, which needs `--key`.
    #[serde(skip)]
    pub(super) covers_all_nodes: bool,
}

impl RequestExplanation {
    pub(super) const fn verdict(&self) -> &'static str {
        verdict(self.allowed)
    }

    /// The document for JSON and YAML. Unlike the struct, it has its keys in alphabetical order.
    pub(super) fn to_value(&self) -> Value {
        json!(self)
    }

    /// The names and values of the table.
    pub(super) fn rows(&self) -> Vec<(&'static str, String)> {
        let is_over_quota = self.quotas.as_ref().is_some_and(|quotas| !quotas.used_up.is_empty());
        let result =
            if self.allowed && is_over_quota { "allowed, but over a quota: it gets 429" } else { self.verdict() };
        let mut rows = vec![("request", result.to_owned()), ("because", self.reason.clone())];
        if let Some(audited) = &self.audited {
            rows.push(("audit", format!("would be {}: {audited}", verdict(!self.allowed))));
        }

        if self.is_export_unknown {
            rows.push(("other mesh", UNKNOWN_EXPORT.to_owned()));
        }
        rows.extend(self.link.iter().flat_map(Crossing::rows));
        rows.extend_from_slice(&self.import_rows);

        if !self.denied_by_default.is_empty() {
            rows.push(("no Allow policy", joined(&self.denied_by_default)));
        }
        if let Some(port) = self.port {
            rows.push(("port", format!("{port}, the default: no instance declares the called port")));
        }
        if let Some(PodIpDecision { allowed, reason }) = &self.undeclared_port {
            rows.push(("pod IP", format!("{} if no Service leads to that port: {reason}", verdict(*allowed))));
        }
        if !self.inherited.is_empty() {
            rows.push(("inherits", format!("the policies of {}: same instance and port", joined(&self.inherited))));
        }

        if let Some(Routing { route, faults }) = &self.routing {
            rows.extend(route.iter().flat_map(RouteReport::rows));
            rows.extend(faults.iter().map(|fault| ("fault", fault.clone())));
        }
        if let Some(Quotas { limits, used_up }) = &self.quotas {
            for limit in limits {
                let state = if used_up.contains(limit) { " (used up)" } else { "" };
                rows.push(("quota", format!("{limit}{state}")));
            }
        }

        if !self.only_pods.is_empty() {
            rows.push(("NetworkPolicy", format!("denies callers outside the cluster at {}", joined(&self.only_pods))));
        }
        if let Some(Pods { is_protected: true, covers_all_nodes, .. }) = &self.pods {
            let hint = if *covers_all_nodes { "" } else { "; --key lists those on all nodes" };
            let text = format!("captured pods refuse connections around the mesh, even from allowed callers{hint}");
            rows.push(("direct", text));
        }
        rows
    }
}

const fn verdict(is_allowed: bool) -> &'static str {
    if is_allowed { "allowed" } else { "denied" }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn allowed() -> RequestExplanation {
        RequestExplanation { allowed: true, reason: "no policy".to_owned(), ..RequestExplanation::default() }
    }

    #[test]
    fn parts_that_do_not_apply_have_no_keys_and_no_rows() {
        assert_eq!(allowed().to_value().to_string(), r#"{"allowed":true,"audited":null,"reason":"no policy"}"#);
        assert_eq!(allowed().rows(), [("request", "allowed".to_owned()), ("because", "no policy".to_owned())]);
    }

    #[test]
    fn parts_that_apply_keep_their_empty_keys() {
        let explanation = RequestExplanation {
            quotas: Some(Quotas { limits: vec!["day".to_owned()], used_up: Vec::new() }),
            routing: Some(Routing { route: None, faults: Vec::new() }),
            pods: Some(Pods { direct_calls: Vec::new(), is_protected: true, covers_all_nodes: true }),
            ..allowed()
        };

        let expected = json!({
            "allowed": true, "reason": "no policy", "audited": null,
            "quotas": ["day"], "used_up": [], "route": null, "faults": [], "direct": [],
        });
        assert_eq!(explanation.to_value(), expected);
    }

    #[test]
    fn used_up_quota_changes_the_result_but_not_the_verdict() {
        let quotas = Quotas { limits: vec!["day".to_owned()], used_up: vec!["day".to_owned()] };
        let explanation = RequestExplanation { quotas: Some(quotas), ..allowed() };

        let rows = explanation.rows();
        assert_eq!(rows[0].1, "allowed, but over a quota: it gets 429");
        assert_eq!(rows[2], ("quota", "day (used up)".to_owned()));
        assert_eq!(explanation.verdict(), "allowed");
    }
}
