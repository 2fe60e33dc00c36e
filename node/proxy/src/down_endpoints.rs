//! Endpoints that have left the view because their node was declared down, and that may return after an outage.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::Relaxed;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use starling_proto::{Endpoint, Liveness, NodeId, Port, ServiceName, Services};

use crate::destination::Destination;

/// The endpoints of nodes that went down within `mesh.outage_grace`.
#[derive(Debug)]
pub struct DownEndpoints {
    grace: Duration,
    state: Mutex<State>,
    /// Spares requests the lock while all nodes are up.
    has_any: AtomicBool,
}

#[derive(Debug, Default)]
struct State {
    listed: Arc<Services>,
    down: BTreeMap<ServiceName, Vec<DownEndpoint>>,
}

#[derive(Debug)]
struct DownEndpoint {
    endpoint: Endpoint,
    until: Instant,
}

impl DownEndpoints {
    /// Remembers each endpoint for `grace`.
    #[must_use]
    pub fn new(grace: Duration) -> Self {
        Self { grace, state: Mutex::default(), has_any: AtomicBool::new(false) }
    }

    pub(crate) const fn grace(&self) -> Duration {
        self.grace
    }

    pub(crate) fn has_any(&self) -> bool {
        self.has_any.load(Relaxed)
    }

    /// Takes the services of a view, before the proxy uses them. `liveness` is `None` for a node that will not return.
    pub fn update(&self, services: &Arc<Services>, liveness: impl Fn(NodeId) -> Option<Liveness>, now: Instant) {
        let mut state = self.state.lock();
        let before = std::mem::replace(&mut state.listed, Arc::clone(services));

        // A returning endpoint stays until the next view, so that it is never missing both here and in the clusters.
        state.down.retain(|_, endpoints| {
            endpoints.retain(|down| {
                now < down.until && liveness(down.endpoint.key.node).is_some() && !is_listed(&before, &down.endpoint)
            });
            !endpoints.is_empty()
        });
        self.has_any.store(!state.down.is_empty(), Relaxed);

        if Arc::ptr_eq(&before, services) {
            return;
        }

        for (service, endpoints) in before.iter() {
            if services.get(service).is_some_and(|current| Arc::ptr_eq(current, endpoints)) {
                continue;
            }

            for endpoint in endpoints.iter().filter(|endpoint| !endpoint.draining) {
                if liveness(endpoint.key.node) == Some(Liveness::Down) && !is_listed(services, endpoint) {
                    let down = DownEndpoint { endpoint: endpoint.clone(), until: now + self.grace };
                    state.down.entry(service.clone()).or_default().push(down);
                    self.has_any.store(true, Relaxed);
                }
            }
        }
    }

    /// An endpoint that a call to `to` could use if its node returned.
    pub(crate) fn find(
        &self,
        to: &Destination,
        is_usable: impl Fn(&Endpoint) -> bool,
        now: Instant,
    ) -> Option<Endpoint> {
        let is_meant = |endpoint: &&Endpoint| {
            to.pin.as_ref().is_none_or(|pin| {
                pin.instance == endpoint.instance && pin.node.is_none_or(|node| node == endpoint.key.node)
            })
        };

        let state = self.state.lock();
        let instances = state.down.get(&to.service)?.iter().filter(|down| now < down.until).map(|down| &down.endpoint);
        instances
            .filter(is_meant)
            .map(|default| default.all_ports().find(|port| port.client_port() == Port::tcp(to.port)).unwrap_or(default))
            .find(|endpoint| is_usable(endpoint))
            .cloned()
    }
}

fn is_listed(services: &Services, endpoint: &Endpoint) -> bool {
    services.get(&endpoint.key.service).is_some_and(|listed| listed.iter().any(|other| other.key == endpoint.key))
}
