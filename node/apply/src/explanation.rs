//! The policies and quotas that one call meets.
//!
//! An `Arrival` is the call as one backend receives it. Siblings are other services of the same instance and port.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use starling_documents::Store;
use starling_policy::{Call, Decision, Reason};
use starling_proto::{InstanceName, ServiceName};
use starling_quota::{Limit, QUOTA_KIND, Quota};
use starling_routes::{Arrival, Authorizer, Rule, is_transit};

use crate::BackendReport;
use crate::links::links_of;

/// The result of a call at all backends that may serve it.
pub struct Explanation {
    /// `None` if no policy concerns the call.
    pub decision: Option<Decision>,
    /// The decision at the IP address of a pod, if no Service declares the called port.
    pub at_pod_ip: Option<Decision>,
    /// Backends without an Allow policy that the mesh's default closes.
    pub denied_by_default: BTreeSet<ServiceName>,
    /// Services of the same instance and port, whose policies apply too.
    pub inherited: BTreeSet<ServiceName>,
    /// The limits that count the call.
    pub quotas: Limits,
}

/// Limits by their displayed name, each with the service that it belongs to.
pub type Limits = BTreeMap<String, (ServiceName, Arc<Limit>)>;

impl Explanation {
    /// Explains a call. Returns `None` if no node offers the called service.
    ///
    /// The port in `dialed` is the one that the client names, or 0. `backends` has the current shares of `rule`, which show
    /// whether its standby backend serves.
    pub fn new(
        authorizer: &Authorizer,
        store: Option<&Store>,
        dialed: &Call<'_>,
        instance: Option<&InstanceName>,
        rule: Option<&Rule>,
        backends: &[BackendReport],
    ) -> Option<Self> {
        let call = Call { port: authorizer.port(dialed.to, dialed.port), ..*dialed };
        let mut at_pod_ip = authorizer.decide_undeclared(dialed, instance);

        // If no node offers the service, only the decision at the pod's IP address applies.
        let only_at_pod_ip = if authorizer.offered().contains(call.to) { None } else { at_pod_ip.take() };
        let arrivals = match (only_at_pod_ip, instance) {
            (Some(arrivals), _) => arrivals,
            (None, Some(instance)) => authorizer.decide_pinned(&call, instance),
            (None, None) => {
                let links = links_of(store, &[]);
                let serves_now =
                    |name: &ServiceName| backends.iter().any(|report| report.name == *name && report.share > 0.0);
                authorizer.decide_at_backends(&call, rule, |rule, backend| {
                    (rule.share(backend) > 0.0 || (backend.is_standby && serves_now(&backend.service)))
                        && !is_transit(&links, call.from, &backend.service)
                })
            }
        };
        if arrivals.is_empty() {
            return None;
        }

        let is_closed = |arrival: &&Arrival| {
            arrival.decision.as_ref().is_some_and(|decision| !decision.allowed && decision.reason == Reason::Default)
        };
        Some(Self {
            denied_by_default: arrivals.iter().filter(is_closed).map(|arrival| arrival.service.clone()).collect(),
            inherited: arrivals.iter().flat_map(|arrival| arrival.inherited.clone()).collect(),
            quotas: store.map_or_default(|store| limits(store, &call, &arrivals)),
            decision: combined(arrivals),
            at_pod_ip: at_pod_ip.and_then(combined),
        })
    }
}

/// Combines the decisions of all backends. A denial at any backend denies the call.
fn combined(arrivals: Vec<Arrival>) -> Option<Decision> {
    arrivals.into_iter().filter_map(|arrival| arrival.decision).reduce(Decision::and)
}

/// The limits that select a call: those of the called service, of its backends, and of their siblings.
fn limits(store: &Store, call: &Call<'_>, arrivals: &[Arrival]) -> Limits {
    let quotas: Vec<_> =
        store.effective_of(QUOTA_KIND).filter_map(|found| Quota::of_document(found.document)?.ok()).collect();
    let is_enforced = |service: &ServiceName| {
        quotas.iter().any(|quota| quota.service == *service && quota.limits.iter().any(|limit| !limit.is_audited))
    };

    let mut calls: Vec<_> = arrivals
        .iter()
        .map(|arrival| Call { to: &arrival.service, target: &arrival.target, port: arrival.port, ..*call })
        .collect();

    // If a route leads to another service or port, the quotas of the original call count too.
    if calls.iter().any(|served| served.to != call.to || served.port != call.port) {
        calls.push(*call);
    }

    // The quotas of siblings count only where the serving service enforces no quota of its own.
    for Arrival { target, quota_siblings, .. } in arrivals.iter().filter(|arrival| !is_enforced(&arrival.service)) {
        let siblings = quota_siblings.iter().filter(|sibling| sibling.service != *call.to);
        calls.extend(siblings.map(|sibling| Call { to: &sibling.service, target, port: sibling.number, ..*call }));
    }

    let mut limits = Limits::new();
    for quota in &quotas {
        for call in calls.iter().filter(|call| *call.to == quota.service) {
            let request = call.request();
            for limit in &quota.limits {
                if limit.selects(request.caller, call.target.as_ref(), || request.clone()) {
                    let mode = if limit.is_audited { " (audit)" } else { "" };
                    let name = format!("{}: {}{mode}", limit.quota, limit.name);
                    limits.insert(name, (quota.service.clone(), Arc::clone(limit)));
                }
            }
        }
    }
    limits
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};
    use starling_policy::ServedPort;
    use starling_proto::Protocol;
    use starling_routes::OfferedEndpoint;

    use super::*;
    use crate::fixture::{PORT, orders, route, rule, store};
    use crate::preview::authorizer;

    fn document(kind: &str, name: &str, spec: &Value) -> Value {
        json!({"apiVersion": "starling.mesh/v1", "kind": kind, "metadata": {"name": name}, "spec": spec})
    }

    /// Explains a request for `orders`, which shares its requests with the service `next`.
    fn explain(documents: &[Value], caller: &str) -> Explanation {
        let store = store(&[documents, &[route(&[rule("orders=1 next=1")])]].concat());
        let port = |service| ServedPort { service, number: PORT, protocol: Protocol::Http, further_name: None };
        let offered = [orders(), "next".parse().unwrap()].map(port).into_iter().map(OfferedEndpoint::from);
        let authorizer = authorizer(Some(&store), &[], offered.collect());

        let rule = authorizer.routes().routes().next().unwrap().rules.first();
        let caller = caller.parse().unwrap();
        let call = Call { from: Some(&caller), to: &orders(), method: "GET", target: b"/", port: 0 };
        Explanation::new(&authorizer, Some(&store), &call, None, rule, &[]).unwrap()
    }

    #[test]
    fn denial_at_one_backend_denies_the_call() {
        let spec = json!({"services": ["next"], "rules": [{"from": [{"service": "front"}]}]});
        let policies = [document("AuthorizationPolicy", "next", &spec)];

        assert_eq!(explain(&[], "batch").decision, None);
        assert!(explain(&policies, "front").decision.unwrap().allowed);
        assert!(!explain(&policies, "batch").decision.unwrap().allowed);
    }

    #[test]
    fn quotas_of_the_service_and_its_backends_count() {
        let quotas = ["orders", "next", "unrelated"].map(|service| {
            let spec = json!({"service": service, "limits": [{"name": "all", "requests": 5, "per": "day"}]});
            document(QUOTA_KIND, service, &spec)
        });

        assert_eq!(
            explain(&quotas, "front").quotas.into_keys().collect::<Vec<_>>(),
            ["default/next: all", "default/orders: all"]
        );
    }
}
