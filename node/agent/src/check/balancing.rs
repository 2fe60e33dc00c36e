//! Healthy instances that get none of this node's requests.

use std::time::Instant;

use starling_admin::{CheckReport, CheckState};
use starling_balancing::{CircuitBreakerState, Explanation};
use starling_history::EndpointId;

use crate::name_list::list;
use crate::service_reports;
use crate::state::State;

/// Warns only of instances that seem broken from this node. Tiers, zones and routes leave others out on purpose.
pub(super) fn check(state: &State) -> Vec<CheckReport> {
    let now = Instant::now();
    let clusters = state.discovery.clusters.load_full();
    let called = clusters.in_use().filter(|service| service.all_ports().any(|port| port.budget().is_used(now)));

    let mut broken = Vec::new();
    let mut spare = Vec::new();
    for explanation in called.flat_map(|service| service_reports::explanations(state, service)) {
        let Explanation { endpoint, stats, is_passed_over, is_outside_subset, chosen, .. } = &explanation;
        let is_ejected = matches!(stats.breaker, CircuitBreakerState::Open(_)) && !chosen;
        let is_flapping = service_reports::is_flapping(state, endpoint);
        let is_left_out = is_flapping || *is_passed_over || (is_ejected && endpoint.is_healthy());
        if !is_left_out || endpoint.is_draining() || *is_outside_subset {
            continue;
        }

        let seems_broken =
            is_flapping || stats.breaker != CircuitBreakerState::Closed || service_reports::is_silent(state, endpoint);
        let name = format!("{} on {}", endpoint.key.service, EndpointId::from(&**endpoint));
        let names = if seems_broken { &mut broken } else { &mut spare };
        names.push(format!("{name} ({})", service_reports::endpoint(state, explanation).why));
    }

    [(CheckState::Warning, broken), (CheckState::Ok, spare)]
        .into_iter()
        .filter(|(_, names)| !names.is_empty())
        .map(|(result, names)| {
            let found = format!("healthy instances get no requests from this node: {}", list(&names));
            CheckReport::new("balancing", result, found, "`starling why SERVICE` explains each instance")
        })
        .collect()
}
