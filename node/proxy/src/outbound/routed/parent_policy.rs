//! The policies of a called service whose route leads to other services or ports.

use bytes::Bytes;
use starling_balancing::Clusters;
use starling_http::RequestHead;
use starling_policy::{Caller, Decision, Request};
use starling_proto::{Protocol, ServiceName};
use starling_routes::Rule;
use starling_telemetry::{RequestObserver, RequestRecord};

use crate::outbound::call::Call;
use crate::outbound::response::ProxyResponse;
use crate::protection;

/// The decision, if the policies deny the request. The serving node records the requests that they allow.
pub(super) fn denial(call: &Call<'_>, rule: &Rule, clusters: &Clusters, head: &RequestHead) -> Option<Decision> {
    let state = &call.context.state;
    let parent = state.inbound.services.parents.find(&call.to.service)?;
    let is_offered = |service: &ServiceName| clusters.has_backend(service);
    let is_called_port = |port| call.to.pool(clusters).is_some_and(|pool| pool.has_port(port));
    if !parent.policy.exists() || !rule.leaves(&parent.service, is_offered, is_called_port) {
        return None;
    }

    let identity = state.identity.load();
    let caller = call.caller.source.as_ref().map_or(Caller::AnyOf(identity.services()), Caller::Service);
    let target = head.target();
    let request =
        || Request::new(caller, head.method.as_str().as_bytes(), &target, parent.port(clusters, call.to.port));
    let decision = parent.policy.decide(request).filter(|decision| !decision.allowed)?;

    parent.policy.count_for_trials(Some(&decision));
    Some(decision)
}

/// Records a denial, and returns its response.
pub(in crate::outbound) fn deny(
    call: &Call<'_>,
    decision: &Decision,
    head: &RequestHead,
    mut observer: RequestObserver,
) -> ProxyResponse {
    let state = &call.context.state;
    let telemetry = &state.telemetry;
    let service = &call.to.service;
    let parent = state.inbound.services.parents.find(service);
    let record = RequestRecord {
        port: parent.map_or(0, |parent| parent.port(&state.discovery.clusters.load(), call.to.port)),
        method: Some(head.method.clone()),
        target: Bytes::copy_from_slice(&head.target()),
        ..call.caller.record(service, Protocol::Http)
    };

    protection::count(telemetry, decision, call.caller.source.as_ref(), service);
    telemetry.on_denied_by_caller(&record, &decision.reason.documents());
    telemetry.on_parent_call(&RequestRecord { src: call.caller.source.clone(), ..record });
    observer.on_policy(decision.reason.to_string().into());

    call.fail(observer, &protection::denial(service))
}
