//! A request waits while all backends that could serve it are unreachable.

use std::sync::atomic::Ordering::Relaxed;
use std::time::Instant;

use starling_balancing::recovery::MeshView;
use starling_balancing::{Availability, Versions};
use starling_http::{Failure, RequestHead};
use starling_proto::Endpoint;
use starling_routes::{Rule, Selection};

use crate::outbound::call::Call;
use crate::outbound::mesh::Mesh;
use crate::outbound::pods::headless::HeadlessCall;
use crate::outbound::{Destination, waits};

/// Waits out an outage, and returns whether it has waited. Returns at once if the request has a backend to try, or no
/// backend that may return.
pub(in crate::outbound) async fn wait_out_outage(call: &Call<'_>, head: &RequestHead) -> Result<bool, Failure> {
    if HeadlessCall::new(call, head).is_some_and(|headless| headless.any_cluster().is_some()) {
        return Ok(false);
    }

    let state = &call.context.state;
    let mesh = Mesh::new(call.context, call.to, call.started);
    let awaited = || {
        let table = state.discovery.routes.load();
        let clusters = state.discovery.clusters.load();
        let selection = super::select(call, table.service(&call.to.service), &clusters, call.to.pool(&clusters), head);

        let (endpoint, settings) = match selection {
            Selection::NoMatch => return None,
            Selection::Service => (mesh.cut_off_endpoint(Versions::All, Instant::now())?, None),
            Selection::Rule(route, index) => {
                let rule = &route.rules[index];
                (awaited_backend(call, rule)?, Some(&rule.settings))
            }
        };
        let deadline = call.wait_limits_for(&endpoint, settings, head).deadline;
        Some((endpoint, deadline))
    };
    let has_waited = waits::wait_out_outage(mesh, awaited).await?;
    call.has_awaited_node.fetch_or(has_waited, Relaxed);
    Ok(has_waited)
}

/// An endpoint of a backend that may return, unless another backend could serve.
fn awaited_backend(call: &Call<'_>, rule: &Rule) -> Option<Endpoint> {
    let demoted: Vec<_> = rule.demoted_versions(&call.to.service).collect();
    let mut awaited = None;

    for backend in rule.backends.iter().filter(|backend| backend.weight > 0 && call.may_use(backend)) {
        // The backend's name stands for a service, or for a version of the called one. The winner of a finished split
        // stands for all versions that are not demoted.
        let is_winner = rule.winner().is_some() && !backend.is_standby;
        let versions = |name| if is_winner { Versions::Except(&demoted) } else { Versions::Only(name) };
        let imported = call.context.state.discovery.clusters.load().imported(&backend.service).cloned();
        let service = Destination::new(imported.unwrap_or_else(|| backend.service.clone()), backend.port.unwrap_or(0));
        let as_version = backend.version_label(&call.to.service).map(|name| (call.to, versions(name)));

        for (to, versions) in [(&service, Versions::All)].into_iter().chain(as_version) {
            let mesh = Mesh::new(call.context, to, call.started);
            match mesh.cut_off_endpoint(versions, Instant::now()) {
                Some(endpoint) => awaited = Some(endpoint),
                None if mesh.any_candidate(versions, |_| true) => return None,
                None => {}
            }
        }
    }

    let now = Instant::now();
    let is_unreachable = |endpoint: &Endpoint| call.context.pool.status(&endpoint.spiffe, now).is_unreachable();

    // A demoted version takes the place of one that was stopped, but not of one that may only be cut off.
    let is_stopped = awaited.as_ref().is_some_and(|endpoint| endpoint.is_draining() && !endpoint.is_restarting());
    let clusters = call.context.state.discovery.clusters.load();
    let demoted = || rule.choose_demoted(call.to.pool(&clusters)?, &clusters, is_unreachable, now);
    if is_stopped && demoted().is_some() {
        return None;
    }
    if rule.fallback().is_none() || rule.winner().is_some() {
        return awaited;
    }

    match rule.fallback_cluster(call.to.pool(&clusters), now) {
        Some(others) if others.availability(is_unreachable, now) == Availability::Usable => None,
        _ => awaited.or_else(|| Mesh::new(call.context, call.to, call.started).cut_off_endpoint(Versions::All, now)),
    }
}
