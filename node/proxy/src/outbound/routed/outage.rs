//! A request waits while the nodes of all its backends are down.

use std::time::Instant;

use http::request::Parts;
use starling_http::Failure;
use starling_proto::Endpoint;
use starling_routes::{Backend, Rule, Selection};

use crate::outbound::call::Call;
use crate::outbound::headless::HeadlessCall;
use crate::outbound::{Destination, outage};

/// Returns at once if the request has a backend to try, or none that may return.
pub(in crate::outbound) async fn wait_out_outage(call: &Call<'_>, parts: &Parts) -> Result<(), Failure> {
    if HeadlessCall::new(call, parts).is_some_and(|headless| headless.any_cluster().is_some()) {
        return Ok(());
    }

    let state = &call.context.state;
    let awaited = || {
        let table = state.routes.load();
        let clusters = state.clusters.load();
        let selection = super::select(call, table.service(&call.to.service), call.to.pool(&clusters), parts);

        let (endpoint, settings) = match selection {
            Selection::NoMatch => return None,
            Selection::Service => (outage::awaited_endpoint(call.context, call.to, None)?, None),
            Selection::Rule(route, index) => {
                let rule = &route.rules[index];
                (awaited_backend(call, rule)?, Some(&rule.settings))
            }
        };
        let deadline = call.deadline_at(&endpoint, settings, parts);
        Some((endpoint, deadline))
    };
    outage::wait_while(call.context, call.started, awaited).await.map(drop)
}

/// An endpoint of a backend that may return, unless a backend has instances.
fn awaited_backend(call: &Call<'_>, rule: &Rule) -> Option<Endpoint> {
    let clusters = call.context.state.clusters.load();
    let is_used = |backend: &&Backend| backend.weight > 0 && backend.is_for(call.caller.source.as_ref());
    let backends = || rule.backends.iter().filter(is_used);
    if backends().any(|backend| backend.cluster(call.to.pool(&clusters), &clusters, Instant::now()).is_some()) {
        return None;
    }

    backends().find_map(|backend| {
        let service = Destination::new(backend.service.clone(), backend.port.unwrap_or(0));
        outage::awaited_endpoint(call.context, &service, None).or_else(|| {
            let version = backend.version_label(&call.to.service)?;
            outage::awaited_endpoint(call.context, call.to, Some(version))
        })
    })
}
