//! The calls of the last hour that the rules for containers would refuse.

use starling_admin::Client;
use starling_agent::ContainerCalls;
use starling_history::CallStats;
use starling_policy::Policies;
use starling_proto::{Finding, ServiceName};

use crate::failure::Failure;

/// Nodes keep no longer history.
const HISTORY_SECONDS: u64 = 3_600;
/// The source of a call without a calling service.
const UNKNOWN: &str = "unknown";

pub(super) async fn check(client: &Client, policies: &Policies) -> Result<Vec<Finding>, Failure> {
    let containers = starling_containers::known_containers()
        .map_err(|error| Failure::failed(format!("the containers of this host cannot be read: {error}")))?;
    if containers.is_empty() {
        return Ok(Vec::new());
    }

    let mut calls = ContainerCalls::new(&containers);
    let namespaces = calls.namespaces();
    for service in client.services().await? {
        if namespaces.contains(service.name.namespace()) {
            for instance in client.endpoints(&service.name).await? {
                calls.add_instance(&service.name, &instance);
            }
        }
    }

    let finding = |call: &CallStats| {
        let service: ServiceName = call.destination.parse().ok()?;
        let source: ServiceName = call.source.parse().ok()?;
        if policies.allows_caller(&service, &source) || policies.is_foreign(&source) {
            return None;
        }
        calls.refusal((call.source != UNKNOWN).then_some(&source), &service)
    };

    let history = client.mesh_stats(HISTORY_SECONDS).await?;
    Ok(history.calls.iter().filter(|call| was_admitted(call)).filter_map(finding).collect())
}

fn was_admitted(CallStats { traffic, .. }: &CallStats) -> bool {
    traffic.open > 0 || traffic.requests + traffic.connections > traffic.refused
}
