//! The service endpoints that this node offers. They can change while it runs.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use arc_swap::ArcSwap;
use parking_lot::Mutex;
use starling_policy::Policies;
use starling_proto::{Hold, Homes, MeshName, ServiceName};
use starling_quota::Quotas;
use starling_routes::RouteTable;
use tokio::sync::watch;

use super::endpoint_policies::EndpointPolicies;
use super::holds::LocalHolds;
use super::local_endpoint::LocalEndpoint;
use crate::protection::{Parents, PolicyTrial};

/// The current table of local endpoints. Lookups take no lock. A change replaces the whole table: a request sees the
/// old or the new one, and keeps the endpoint that it found.
#[derive(Debug)]
pub struct LocalServices {
    current: ArcSwap<Endpoints>,
    /// Held from reading the table until its successor is stored.
    writing: Mutex<()>,
    policies: EndpointPolicies,
    holds: Mutex<LocalHolds>,
    pub(crate) parents: Parents,
    quotas: Arc<Quotas>,
    changes: watch::Sender<()>,
    pub(super) failed_checks: watch::Sender<()>,
}

/// A change of the endpoint with one service and number. Open requests continue.
#[derive(Debug)]
pub enum EndpointChange {
    /// Adds or replaces the endpoint.
    Offer(Box<LocalEndpoint>),
    /// Stops offering the endpoint. It still serves clients that do not know of the change.
    Remove(ServiceName, u32),
    /// Refuses new requests to the endpoint at once.
    Forget(ServiceName, u32),
}

impl LocalServices {
    /// Creates an empty table.
    #[must_use]
    pub fn new(quotas: Arc<Quotas>) -> Self {
        Self {
            current: ArcSwap::default(),
            writing: Mutex::default(),
            policies: EndpointPolicies::new(Arc::clone(&quotas)),
            holds: Mutex::default(),
            parents: Parents::default(),
            quotas,
            changes: watch::Sender::default(),
            failed_checks: watch::Sender::default(),
        }
    }

    /// Finds an endpoint of a service, including a former one.
    #[must_use]
    pub fn find(&self, service: &ServiceName, number: u32) -> Option<Arc<LocalEndpoint>> {
        self.current.load().find(service, number).cloned()
    }

    /// The endpoint of an undeclared port of a pod, created at its first call. `pod` is the endpoint that stands for all
    /// such ports ([`LocalEndpoint::of_pod`]).
    pub(super) fn undeclared_port(&self, pod: &LocalEndpoint, port: u16) -> Option<Arc<LocalEndpoint>> {
        pod.at_port(port, |endpoint| {
            let endpoint = Arc::new(endpoint.with_quota(&self.quotas));
            self.policies.add_undeclared(&endpoint);
            self.holds.lock().apply_to(&endpoint);
            endpoint
        })
    }

    /// The endpoints of the declared ports that are currently offered.
    #[must_use]
    pub fn all(&self) -> Vec<Arc<LocalEndpoint>> {
        self.current.load().offered.values().filter(|endpoint| endpoint.pod.is_none()).map(Arc::clone).collect()
    }

    /// Number of requests in flight, including those of former endpoints.
    #[must_use]
    pub fn in_flight(&self) -> u32 {
        self.current.load().iter().map(|endpoint| endpoint.meter.in_flight()).sum()
    }

    /// Applies all changes at once, so that no name of a port serves without its protected siblings. Returns the replaced and
    /// removed endpoints: call [`forget`](Self::forget) for them later.
    ///
    /// `refused`: all endpoints that the node cannot offer. Their policies still guard their siblings.
    pub fn apply(&self, changes: Vec<EndpointChange>, refused: &[LocalEndpoint]) -> Vec<Arc<LocalEndpoint>> {
        let _writing = self.writing.lock();
        if changes.is_empty() {
            self.policies.set_endpoints(self.current.load().offered.values(), refused);
            return Vec::new();
        }

        let mut next = Endpoints::clone(&self.current.load());
        let mut all_removed = Vec::new();
        for change in changes {
            let removed = match change {
                EndpointChange::Offer(endpoint) => {
                    let previous = next.find(&endpoint.service, endpoint.number).map(Arc::as_ref);
                    let endpoint = endpoint.with_quota(&self.quotas).with_health_of(previous);
                    next.offered.insert((endpoint.service.clone(), endpoint.number), Arc::new(endpoint))
                }
                EndpointChange::Remove(service, number) => next.offered.remove(&(service, number)),
                EndpointChange::Forget(service, number) => {
                    next.former.retain(|endpoint| endpoint.service != service || endpoint.number != number);
                    next.offered.remove(&(service, number));
                    None
                }
            };
            if let Some(removed) = removed {
                next.former.push(Arc::clone(&removed));
                all_removed.push(removed);
            }
        }

        self.policies.set_endpoints(next.offered.values(), refused);
        self.apply_holds(&next);
        self.current.store(Arc::new(next));
        self.changes.send_replace(());
        all_removed
    }

    /// Puts the declared homes into effect, and ends the calls to the instances that they leave out.
    pub fn set_homes(&self, homes: Arc<Homes>) {
        let _writing = self.writing.lock();
        self.holds.lock().declared = homes;
        self.apply_holds(&self.current.load());
        // Ports may also open again.
        self.policies.notify();
    }

    /// Sets the holds that follow from first-seen homes, by instance name. Call it before a held instance is offered.
    /// `callers_of_copies` are the containers that may use a held copy, and thus get no calls to their service.
    pub fn set_holds(&self, first_seen: BTreeMap<MeshName, Hold>, callers_of_copies: BTreeSet<MeshName>) {
        let _writing = self.writing.lock();
        let mut holds = self.holds.lock();
        if holds.first_seen == first_seen && holds.callers_of_copies == callers_of_copies {
            return;
        }

        holds.first_seen = first_seen;
        holds.callers_of_copies = callers_of_copies;
        drop(holds);
        self.apply_holds(&self.current.load());
    }

    fn apply_holds(&self, endpoints: &Endpoints) {
        let all = self.policies.endpoints();
        if self.holds.lock().apply(endpoints.offered.values(), &all) {
            self.policies.notify();
        }
    }

    /// The addresses of the local programs that a declared home leaves out.
    #[must_use]
    pub fn excluded_addresses(&self) -> BTreeSet<SocketAddr> {
        self.holds.lock().excluded_addresses()
    }

    /// Refuses new requests for a removed endpoint.
    pub fn forget(&self, removed: &Arc<LocalEndpoint>) {
        self.retain_former(|endpoint| !Arc::ptr_eq(endpoint, removed));
    }

    /// Refuses new requests for all removed endpoints at these addresses.
    pub fn forget_addresses(&self, ips: &[IpAddr]) {
        self.retain_former(|endpoint| {
            endpoint.application.address().is_none_or(|address| !ips.contains(&address.ip()))
        });
    }

    fn retain_former(&self, keep: impl Fn(&Arc<LocalEndpoint>) -> bool) {
        let _writing = self.writing.lock();
        let mut next = Endpoints::clone(&self.current.load());
        next.former.retain(keep);
        self.current.store(Arc::new(next));
    }

    /// Applies authorization policies to all endpoints, also to removed ones that still serve, and to the parents of `routes`.
    /// `trials`: the policy changes that are on trial.
    pub fn set_policies(&self, policies: Policies, trials: Vec<PolicyTrial>, routes: &RouteTable) {
        self.parents.update(routes, &policies, &trials, &self.quotas);
        self.policies.set_policies(policies, trials);
    }

    /// The authorization policies in effect.
    #[must_use]
    pub fn policies(&self) -> Policies {
        Policies::clone(&self.shared_policies())
    }

    /// Like [`Self::policies`], without a copy.
    pub(crate) fn shared_policies(&self) -> Arc<Policies> {
        self.policies.policies()
    }

    /// The quotas of all services.
    pub const fn quotas(&self) -> &Arc<Quotas> {
        &self.quotas
    }

    /// Notifies of each change of the policies or the declared homes.
    pub fn policy_changes(&self) -> watch::Receiver<()> {
        self.policies.changes()
    }

    /// Lets all shards end the calls to endpoints that fail a strict health check.
    pub fn end_unhealthy_calls(&self) {
        self.failed_checks.send_replace(());
    }

    /// Notifies of each change.
    pub fn subscribe(&self) -> watch::Receiver<()> {
        self.changes.subscribe()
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
    fn find(&self, service: &ServiceName, number: u32) -> Option<&Arc<LocalEndpoint>> {
        self.offered
            .get(&(service.clone(), number))
            .or_else(|| self.former.iter().rfind(|endpoint| endpoint.service == *service && endpoint.number == number))
    }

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
        let this = starling_proto::NodeId::from_bytes([0; 16]);
        let saved = v1::SavedQuotas::default();
        let services = LocalServices::new(Arc::new(Quotas::new(this, 0, saved, Instant::now(), Duration::ZERO)));
        services.apply(endpoints.into_iter().map(offer).collect(), &[]);
        services
    }

    fn offer(endpoint: LocalEndpoint) -> EndpointChange {
        EndpointChange::Offer(endpoint.into())
    }

    #[test]
    fn replaced_endpoint_is_found_and_earlier_requests_continue() {
        let services = table([endpoint("orders", 1), endpoint("web", 1)]);
        let orders = "orders".parse().unwrap();
        let before = services.find(&orders, 0).unwrap();
        let web = services.find(&"web".parse().unwrap(), 0).unwrap();
        let in_flight = before.begin_request();
        assert!(Arc::ptr_eq(&services.apply(vec![offer(endpoint("orders", 2))], &[]).pop().unwrap(), &before));
        assert!(!Arc::ptr_eq(&services.find(&orders, 0).unwrap(), &before) && services.all().len() == 2);
        assert!(Arc::ptr_eq(&services.find(&"web".parse().unwrap(), 0).unwrap(), &web), "others are not touched");
        assert_eq!(services.in_flight(), 1, "the request of the one before is still served");
        drop(in_flight);
        assert_eq!(services.in_flight(), 0);
    }

    #[test]
    fn removed_endpoint_serves_until_it_is_forgotten() {
        let services = table([endpoint("orders", 1)]);
        let orders = "orders".parse().unwrap();
        let remove = || services.apply(vec![EndpointChange::Remove(ServiceName::clone(&orders), 0)], &[]).pop();
        let removed = remove().unwrap();
        assert!(services.all().is_empty() && services.find(&orders, 0).is_some());
        assert!(remove().is_none(), "it was removed already");
        assert!(services.apply(vec![offer(endpoint("orders", 2))], &[]).pop().is_none());
        services.forget(&removed);
        assert!(!Arc::ptr_eq(&services.find(&orders, 0).unwrap(), &removed), "what was offered again stays");
        services.apply(vec![offer(endpoint("orders", 3)), EndpointChange::Forget(ServiceName::clone(&orders), 0)], &[]);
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
