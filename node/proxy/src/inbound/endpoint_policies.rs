//! Keeps the policy of each local endpoint current, as documents and siblings change.

use std::collections::BTreeMap;
use std::sync::{Arc, Weak};

use parking_lot::Mutex;
use starling_policy::{Policies, PolicyIndex, ServedPort, Siblings};
use starling_proto::Port;
use tokio::sync::watch;

use super::local_endpoint::LocalEndpoint;
use crate::protection::PolicyTrial;

/// The authorization policies in effect, and the endpoints that they apply to.
#[derive(Debug, Default)]
pub(super) struct EndpointPolicies {
    state: Mutex<State>,
    changes: watch::Sender<()>,
}

#[derive(Debug, Default)]
struct State {
    policies: Policies,
    trials: Vec<PolicyTrial>,
    /// By address in memory. Includes former endpoints as long as they have a stream.
    endpoints: BTreeMap<usize, Guarded>,
}

#[derive(Debug)]
struct Guarded {
    endpoint: Weak<LocalEndpoint>,
    siblings: Vec<ServedPort>,
}

impl Guarded {
    fn apply(&self, index: &PolicyIndex, trials: &[PolicyTrial]) {
        if let Some(endpoint) = self.endpoint.upgrade() {
            endpoint.policy.set(&endpoint.service, index.for_port(&served_port(&endpoint), &self.siblings), trials);
        }
    }
}

impl EndpointPolicies {
    /// Call it with all offered endpoints before a request can find a new one. `refused` ones count only as siblings.
    pub(super) fn set_endpoints<'e>(
        &self,
        offered: impl IntoIterator<Item = &'e Arc<LocalEndpoint>>,
        refused: &[LocalEndpoint],
    ) {
        let offered: Vec<_> = offered.into_iter().collect();
        let mut sockets = Siblings::default();
        for endpoint in offered.iter().copied().map(Arc::as_ref).chain(refused) {
            sockets.insert(served_port(endpoint), endpoint.application.address());
        }
        let siblings_of = |endpoint: &LocalEndpoint| sockets.of(&served_port(endpoint), endpoint.application.address());

        let mut state = self.state.lock();
        let State { policies, trials, endpoints } = &mut *state;
        let index = PolicyIndex::new(policies.clone());

        let mut has_changed = false;
        endpoints.retain(|_, guarded| {
            let Some(endpoint) = guarded.endpoint.upgrade() else { return false };
            let siblings = siblings_of(&endpoint);

            // A withdrawn name still serves for a while, so it keeps the siblings that were withdrawn with it.
            if siblings != guarded.siblings && siblings.iter().any(|port| port.service == endpoint.service) {
                guarded.siblings = siblings;
                guarded.apply(&index, trials);
                has_changed = true;
            }
            true
        });

        for endpoint in offered {
            endpoints.entry(Arc::as_ptr(endpoint).addr()).or_insert_with(|| {
                let guarded = Guarded { endpoint: Arc::downgrade(endpoint), siblings: siblings_of(endpoint) };
                guarded.apply(&index, trials);
                guarded
            });
        }

        if has_changed {
            self.changes.send_replace(());
        }
    }

    /// `trials`: the changes that are on trial.
    pub(super) fn set_policies(&self, policies: Policies, trials: Vec<PolicyTrial>) {
        let mut state = self.state.lock();
        let index = PolicyIndex::new(policies.clone());
        for guarded in state.endpoints.values() {
            guarded.apply(&index, &trials);
        }

        state.policies = policies;
        state.trials = trials;
        self.changes.send_replace(());
    }

    pub(super) fn policies(&self) -> Policies {
        self.state.lock().policies.clone()
    }

    /// Notifies when open streams must be checked again.
    pub(super) fn changes(&self) -> watch::Receiver<()> {
        self.changes.subscribe()
    }
}

fn served_port(endpoint: &LocalEndpoint) -> ServedPort {
    let (_, further_port) = Port::split(endpoint.number);
    ServedPort {
        service: endpoint.service.clone(),
        number: endpoint.port,
        protocol: endpoint.protocol,
        further_name: further_port.map(|_| Arc::clone(&endpoint.port_name)),
    }
}

#[cfg(test)]
mod tests {
    use starling_policy::AuthorizationPolicy;
    use starling_proto::Protocol;

    use super::*;
    use crate::inbound::application::Application;

    fn endpoint(service: &str) -> Arc<LocalEndpoint> {
        let application = Application::local(([127, 0, 0, 1], 8080).into());
        Arc::new(LocalEndpoint::new(service.parse().unwrap(), application, Protocol::Http, 80))
    }

    fn protect_db(policies: &EndpointPolicies) {
        let policy = AuthorizationPolicy::new("default", "db", "", &r#"{"services": ["db"]}"#.parse().unwrap());
        policies.set_policies(Policies::default().with(policy), Vec::new());
    }

    #[test]
    fn withdrawn_endpoint_keeps_its_siblings_and_gets_new_policies() {
        let policies = EndpointPolicies::default();
        let headless = endpoint("headless");
        policies.set_endpoints([&headless, &endpoint("db")], &[]);
        policies.set_endpoints([], &[]);

        protect_db(&policies);
        assert!(headless.policy.exists());
    }

    #[test]
    fn name_that_the_node_cannot_offer_still_guards_its_sibling() {
        let policies = EndpointPolicies::default();
        protect_db(&policies);
        let headless = endpoint("headless");

        policies.set_endpoints([&headless], &[Arc::into_inner(endpoint("db")).unwrap()]);
        assert!(headless.policy.exists());
    }

    #[test]
    fn replaced_endpoint_follows_the_siblings_of_its_successor() {
        let policies = EndpointPolicies::default();
        protect_db(&policies);
        let replaced = endpoint("headless");
        let successor = endpoint("headless");
        policies.set_endpoints([&replaced], &[]);

        policies.set_endpoints([&successor, &endpoint("db")], &[]);
        assert!(replaced.policy.exists() && successor.policy.exists());

        policies.set_endpoints([&successor], &[]);
        assert!(!replaced.policy.exists() && !successor.policy.exists());
    }
}
