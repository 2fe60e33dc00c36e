//! The calls of the last hour that the policies of a sibling in another namespace would deny.

use std::collections::BTreeSet;

use starling_admin::{Client, InstancePortReport};
use starling_apply::offered_ports::served;
use starling_policy::{Call, Policies, PolicyIndex, Siblings};
use starling_proto::Finding;

use crate::failure::Failure;

pub(super) async fn check(client: &Client, node: &str, policies: Policies) -> Result<Vec<Finding>, Failure> {
    let mut ports = client.ports().await?;
    ports.retain(|port| port.node == node);

    let mut siblings = Siblings::default();
    for port in &ports {
        siblings.insert(served(port), port.target);
    }

    let index = PolicyIndex::new(policies);
    let mut causes = BTreeSet::new();
    for call in client.calls().await?.calls {
        let is_called = |port: &&InstancePortReport| {
            port.service == call.dst && call.port.map_or(port.default, |number| number == port.port)
        };

        for port in ports.iter().filter(is_called) {
            let method = call.method.as_deref().unwrap_or_default();
            let replayed =
                Call { from: call.src.as_ref(), to: &call.dst, method, target: call.path.as_bytes(), port: port.port };

            let called = served(port);
            let denial = index.denial_since_upgrade(&called, &siblings.of(&called, port.target), &replayed.request());
            causes.extend(denial.map(|denial| denial.to_string()));
        }
    }
    Ok(causes.into_iter().map(Finding::error).collect())
}
