//! The service endpoints that this node offers. They can change while it runs.

use std::collections::BTreeMap;
use std::sync::Arc;

use arc_swap::ArcSwap;
use starling_policy::Policies;
use starling_proto::ServiceName;
use starling_quota::Quotas;
use starling_routes::RouteTable;
use tokio::sync::watch;

use super::local_endpoint::LocalEndpoint;
use crate::protection::{Parents, PolicyTrial};

/// The current table of local endpoints. Lookups take no lock. A change replaces the whole table: a request sees the
/// old or the new one, and keeps the endpoint that it found.
#[derive(Debug)]
pub struct LocalServices {
    current: ArcSwap<Endpoints>,
    /// The authorization policies in effect, and those of them that are on trial.
    policies: ArcSwap<(Policies, Vec<PolicyTrial>)>,
    pub(crate) parents: Parents,
    quotas: Arc<Quotas>,
    policy_changes: watch::Sender<()>,
    changes: watch::Sender<()>,
}

impl LocalServices {
    /// Creates the initial table.
    #[must_use]
    pub fn new(endpoints: impl IntoIterator<Item = LocalEndpoint>, quotas: Arc<Quotas>) -> Self {
        let offered = endpoints
            .into_iter()
            .map(|endpoint| ((endpoint.service.clone(), endpoint.number), Arc::new(endpoint.with_quota(&quotas))))
            .collect();
        Self {
            current: ArcSwap::from_pointee(Endpoints { offered, former: Vec::new() }),
            policies: ArcSwap::default(),
            parents: Parents::default(),
            quotas,
            policy_changes: watch::Sender::default(),
            changes: watch::Sender::default(),
        }
    }

    /// Finds an endpoint of a service, including a former one.
    #[must_use]
    pub fn find(&self, service: &ServiceName, number: u32) -> Option<Arc<LocalEndpoint>> {
        let endpoints = self.current.load();
        let former =
            || endpoints.former.iter().rfind(|endpoint| endpoint.service == *service && endpoint.number == number);
        endpoints.offered.get(&(service.clone(), number)).or_else(former).map(Arc::clone)
    }

    /// The endpoints that are currently offered.
    #[must_use]
    pub fn all(&self) -> Vec<Arc<LocalEndpoint>> {
        self.current.load().offered.values().map(Arc::clone).collect()
    }

    /// Number of requests in flight, including those of former endpoints.
    #[must_use]
    pub fn in_flight(&self) -> u32 {
        self.current.load().iter().map(|endpoint| endpoint.meter.in_flight()).sum()
    }

    /// Adds an endpoint. Returns the one that it replaces, of the same service and number. Requests of that one
    /// continue; call [`forget`](Self::forget) for it later.
    pub fn add(&self, endpoint: LocalEndpoint) -> Option<Arc<LocalEndpoint>> {
        let endpoint = Arc::new(endpoint.with_quota(&self.quotas));
        let set_policy = |(policies, trials): &(Policies, Vec<PolicyTrial>)| endpoint.set_policy(policies, trials);
        set_policy(&self.policies.load());
        let replaced = self.replace(&(endpoint.service.clone(), endpoint.number), Some(&endpoint));
        // The policies may have changed meanwhile.
        set_policy(&self.policies.load());
        self.changes.send_replace(());
        replaced
    }

    /// Stops offering an endpoint. It still serves clients that do not know of the change, until
    /// [`forget`](Self::forget).
    pub fn remove(&self, service: &ServiceName, number: u32) -> Option<Arc<LocalEndpoint>> {
        let removed = self.replace(&(service.clone(), number), None)?;
        self.changes.send_replace(());
        Some(removed)
    }

    /// Refuses new requests for a removed endpoint.
    pub fn forget(&self, removed: &Arc<LocalEndpoint>) {
        self.current.rcu(|endpoints| {
            let mut endpoints = Endpoints::clone(endpoints);
            endpoints.former.retain(|endpoint| !Arc::ptr_eq(endpoint, removed));
            endpoints
        });
    }

    /// Applies authorization policies to all endpoints, also to removed ones that still serve, and to the parents of `routes`.
    /// `trials`: those of their changes that are on trial.
    pub fn set_policies(&self, policies: Policies, trials: Vec<PolicyTrial>, routes: &RouteTable) {
        self.parents.update(routes, &policies, &trials, &self.quotas);
        self.policies.store(Arc::new((policies, trials)));
        let all = self.policies.load();
        self.current.load().iter().for_each(|endpoint| endpoint.set_policy(&all.0, &all.1));
        self.policy_changes.send_replace(());
    }

    /// The authorization policies in effect.
    #[must_use]
    pub fn policies(&self) -> Policies {
        self.policies.load().0.clone()
    }

    /// The quotas of all services.
    pub const fn quotas(&self) -> &Arc<Quotas> {
        &self.quotas
    }

    /// Notifies of each change of the policies.
    pub fn policy_changes(&self) -> watch::Receiver<()> {
        self.policy_changes.subscribe()
    }

    /// Notifies of each change.
    pub fn subscribe(&self) -> watch::Receiver<()> {
        self.changes.subscribe()
    }

    /// Offers `next` under a key. The endpoint that was offered becomes a former one, and is returned.
    fn replace(&self, key: &LocalKey, next: Option<&Arc<LocalEndpoint>>) -> Option<Arc<LocalEndpoint>> {
        let before = self.current.rcu(|endpoints| {
            let mut endpoints = Endpoints::clone(endpoints);
            endpoints.former.extend(endpoints.offered.remove(key));
            endpoints.offered.extend(next.map(|next| (key.clone(), Arc::clone(next))));
            endpoints
        });
        before.offered.get(key).map(Arc::clone)
    }
}

/// Service and number of an endpoint.
type LocalKey = (ServiceName, u32);

/// An immutable table of the local endpoints.
#[derive(Debug, Clone, Default)]
struct Endpoints {
    offered: BTreeMap<LocalKey, Arc<LocalEndpoint>>,
    /// Endpoints that were replaced or removed within the last seconds. They still have requests, or clients that do
    /// not know of the change.
    former: Vec<Arc<LocalEndpoint>>,
}

impl Endpoints {
    /// The offered endpoints, and former ones that still serve.
    fn iter(&self) -> impl Iterator<Item = &Arc<LocalEndpoint>> {
        self.offered.values().chain(&self.former)
    }
}

#[cfg(test)]
mod tests {
    use std::time::{Duration, Instant};

    use starling_balancing::DownstreamRetryRate;
    use starling_proto::Protocol;
    use starling_proto::mesh::v1;

    use super::*;
    use crate::inbound::application::Application;

    fn endpoint(name: &str, port: u16) -> LocalEndpoint {
        let application = Application::local(std::net::SocketAddr::from(([127, 0, 0, 1], port)));
        LocalEndpoint::new(name.parse().unwrap(), application, Protocol::Http, 80)
    }

    fn table(endpoints: impl IntoIterator<Item = LocalEndpoint>) -> LocalServices {
        let (this, saved) = (starling_proto::NodeId::from_bytes([0; 16]), v1::SavedQuotas::default());
        LocalServices::new(endpoints, Arc::new(Quotas::new(this, 0, saved, Instant::now(), Duration::ZERO)))
    }

    #[test]
    fn replaced_endpoint_is_found_and_earlier_requests_continue() {
        let (services, orders) = (table([endpoint("orders", 1), endpoint("web", 1)]), "orders".parse().unwrap());
        let (before, web) = (services.find(&orders, 0).unwrap(), services.find(&"web".parse().unwrap(), 0).unwrap());
        let in_flight = before.begin_request();
        assert!(Arc::ptr_eq(&services.add(endpoint("orders", 2)).unwrap(), &before));
        assert!(!Arc::ptr_eq(&services.find(&orders, 0).unwrap(), &before) && services.all().len() == 2);
        assert!(Arc::ptr_eq(&services.find(&"web".parse().unwrap(), 0).unwrap(), &web), "others are not touched");
        assert_eq!(services.in_flight(), 1, "the request of the one before is still served");
        drop(in_flight);
        assert_eq!(services.in_flight(), 0);
    }

    #[test]
    fn removed_endpoint_serves_until_it_is_forgotten() {
        let (services, orders) = (table([endpoint("orders", 1)]), "orders".parse().unwrap());
        let removed = services.remove(&orders, 0).unwrap();
        assert!(services.all().is_empty() && services.find(&orders, 0).is_some());
        assert!(services.remove(&orders, 0).is_none(), "it was removed already");
        assert!(services.add(endpoint("orders", 2)).is_none());
        services.forget(&removed);
        assert!(!Arc::ptr_eq(&services.find(&orders, 0).unwrap(), &removed), "what was offered again stays");
        services.forget(&services.remove(&orders, 0).unwrap());
        assert!(services.find(&orders, 0).is_none());
    }

    #[test]
    fn endpoint_is_found_by_service() {
        let services = table([endpoint("orders", 1), endpoint("stock", 2)]);
        let orders = "orders".parse().unwrap();
        assert_eq!(services.find(&orders, 0).unwrap().service, orders);
        assert!(services.find(&"web".parse().unwrap(), 0).is_none());
        assert_eq!(services.all().len(), 2);
    }

    #[test]
    fn request_is_in_flight_until_dropped() {
        let endpoints = table([endpoint("orders", 1)]);
        let orders = endpoints.find(&"orders".parse().unwrap(), 0).unwrap();
        let in_flight = orders.begin_request();
        assert_eq!((endpoints.in_flight(), orders.load(7, DownstreamRetryRate::default()).in_flight), (1, 1));
        in_flight.on_response(Duration::from_micros(800), Instant::now());
        drop(in_flight);
        let load = orders.load(7, DownstreamRetryRate::default());
        assert_eq!((load.in_flight, load.latency_us, load.epoch), (0, 800, 7));
    }
}
