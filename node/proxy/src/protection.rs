//! The policies in effect for local instances, and the policies and quotas that follow a route to other services (decision 39).
//!
//! A parent is a service with routes. Its policies and its quota still apply when a route sends a request to another
//! service.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use arc_swap::ArcSwap;
use parking_lot::{Mutex, RwLock};
use starling_balancing::Clusters;
use starling_http::Failure;
use starling_policy::{Action, Decision, InheritedDenial, Policies, PolicyIndex, PortPolicy, Reason, Request};
use starling_proto::{ErrorCode, IndexMap, Port, ServiceName};
use starling_quota::{Quotas, ServiceQuota};
use starling_routes::{RouteTable, RoutedPorts, resolve_port};
use starling_telemetry::{AuthorizationResult, DecidedBy, Telemetry};

/// Selects services.
type Selector = Arc<dyn Fn(&ServiceName) -> bool + Send + Sync>;

/// A change of the policies that is on trial at this node.
#[derive(Clone)]
pub struct PolicyTrial {
    /// Selects the services that the policy concerns. `None`: the default of the mesh is on trial.
    pub concerns: Option<Selector>,
    /// Whether it is a quota, which siblings inherit by other rules than a policy.
    pub is_quota: bool,
    /// Number of requests that the change applied to.
    pub requests: Arc<AtomicU64>,
}

impl fmt::Debug for PolicyTrial {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("PolicyTrial").field("requests", &self.requests).finish_non_exhaustive()
    }
}

/// The policies of one endpoint, or of a parent. They change in place, so that open streams can be checked again.
#[derive(Debug, Default)]
pub(crate) struct LivePolicy {
    policy: ArcSwap<PortPolicy>,
    trials: RwLock<Vec<PolicyTrial>>,
    is_on_trial: AtomicBool,
}

impl LivePolicy {
    /// Replaces the policy, and keeps those `trials` that concern it. `counted_for` are the services whose quotas may count
    /// the requests.
    pub(crate) fn set<'t>(
        &self,
        counted_for: &[&ServiceName],
        policy: PortPolicy,
        trials: impl IntoIterator<Item = &'t PolicyTrial>,
    ) {
        let is_met = |trial: &&PolicyTrial| match &trial.concerns {
            None => true,
            Some(concerns) if trial.is_quota => counted_for.iter().any(|service| concerns(service)),
            Some(concerns) => policy.sources().any(&**concerns),
        };
        let trials: Vec<_> = trials.into_iter().filter(is_met).cloned().collect();

        self.policy.store(Arc::new(policy));
        self.is_on_trial.store(!trials.is_empty(), Ordering::Relaxed);
        *self.trials.write() = trials;
    }

    pub(crate) fn exists(&self) -> bool {
        !self.policy.load().is_empty()
    }

    pub(crate) fn reads_requests(&self) -> bool {
        self.policy.load().reads_requests()
    }

    /// Evaluates the policies for a request. Returns `None` if no policy concerns the service.
    pub(crate) fn decide<'r>(&self, request: impl FnOnce() -> Request<'r>) -> Option<Decision> {
        self.policy.load().decide(request)
    }

    pub(crate) fn has_allow_policy(&self) -> bool {
        self.policy.load().has_allow_policy()
    }

    pub(crate) fn inherited_denial(&self, service: &ServiceName, request: &Request<'_>) -> Option<InheritedDenial> {
        self.policy.load().inherited_denial(service, request)
    }

    /// Counts a request that met a change on trial.
    pub(crate) fn count_for_trials(&self, decision: Option<&Decision>) {
        if self.is_on_trial.load(Ordering::Relaxed) {
            let is_by_default = decision.is_none_or(|decision| decision.reason == Reason::Default);
            for trial in self.trials.read().iter().filter(|trial| trial.concerns.is_some() || is_by_default) {
                trial.requests.fetch_add(1, Ordering::Relaxed);
            }
        }
    }
}

/// A service that has routes.
#[derive(Debug)]
pub(crate) struct Parent {
    pub(crate) service: ServiceName,
    pub(crate) policy: Arc<LivePolicy>,
    pub(crate) quota: Arc<ServiceQuota>,
    /// The services that share its quota.
    pub(crate) backends: BTreeSet<ServiceName>,
    routed_ports: RoutedPorts,
}

impl Parent {
    /// The port that the parent's policies and quota see for a call to the port `called`.
    pub(crate) fn port(&self, clusters: &Clusters, called: u16) -> u16 {
        let Some(cluster) = clusters.cluster(&self.service) else { return self.routed_ports.resolve(called) };

        let pool = cluster.for_port(Port::tcp(called));
        resolve_port(called, pool.entries().iter().map(|entry| entry.endpoint().port))
    }
}

/// All services that have routes.
#[derive(Debug, Default)]
pub(crate) struct Parents {
    current: ArcSwap<IndexMap<ServiceName, Arc<Parent>>>,
    /// Includes former parents whose streams are still open.
    policies: Mutex<BTreeMap<ServiceName, Arc<LivePolicy>>>,
}

impl Parents {
    pub(crate) fn find(&self, service: &ServiceName) -> Option<Arc<Parent>> {
        self.current.load().get(service).cloned()
    }

    pub(crate) fn update(&self, routes: &RouteTable, policies: &Policies, trials: &[PolicyTrial], quotas: &Quotas) {
        let mut live = self.policies.lock();

        let mut parents = IndexMap::default();
        for (service, routes) in routes.services().filter(|(_, routes)| !routes.routes().is_empty()) {
            let parent = Parent {
                service: service.clone(),
                policy: Arc::clone(live.entry(service.clone()).or_default()),
                quota: quotas.service(service),
                backends: routes.other_backends(service).into_iter().cloned().collect(),
                routed_ports: routes.routed_ports(),
            };
            parents.insert(service.clone(), Arc::new(parent));
        }

        live.retain(|_, policy| Arc::strong_count(policy) > 1);
        let index = PolicyIndex::new(policies.clone());
        for (service, policy) in &*live {
            policy.set(&[service], index.for_parent(service), trials.iter().filter(|trial| trial.concerns.is_some()));
        }

        self.current.store(Arc::new(parents));
    }
}

/// The error for a denied request. The caller learns no rule.
pub(crate) fn denial(service: &ServiceName) -> Failure {
    Failure::new(ErrorCode::Denied, format!("the policy of {service} does not allow this request"))
}

/// Counts a decision in the metrics.
pub(crate) fn count(telemetry: &Telemetry, decision: &Decision, source: Option<&ServiceName>, service: &ServiceName) {
    let decided_by = match &decision.reason {
        Reason::Rule(rule) if rule.action == Action::Deny => DecidedBy::Deny,
        Reason::Rule(_) | Reason::NoRule(_) => DecidedBy::Allow,
        Reason::Default | Reason::Private => DecidedBy::Default,
    };
    let result = match (decision.allowed, &decision.audited) {
        (true, None) => AuthorizationResult::Allowed,
        (false, None) => AuthorizationResult::Denied,
        (true, Some(_)) => AuthorizationResult::WouldDeny,
        (false, Some(_)) => AuthorizationResult::WouldAllow,
    };

    telemetry.authorization().count(decided_by, result);
    if decision.audited.is_some() {
        telemetry.on_audited(!decision.allowed, source, service);
    }
}
