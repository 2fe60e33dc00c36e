//! The parts of a service that a call can name: a port, and within it a version or one instance.

use std::collections::BTreeMap;
use std::sync::{Arc, OnceLock, PoisonError};
use std::time::Instant;

use starling_proto::version::{VersionScope, label_named, version_name};
use starling_proto::{Endpoint, IndexMap, InstanceName, InstancePin, Port, VERSION_LABEL};

use super::{Cluster, ClusterSummary};
use crate::Entry;
use crate::locality::PriorityLevels;
use crate::sync::{AtomicBool, Mutex};

/// Maximum number of cached results of [`Cluster::without_versions`]. Each rule that splits a service may need one.
const MAX_REMAINDERS: usize = 16;

/// Which endpoints of its service a cluster has. By default, the default port of each instance.
#[derive(Debug, Clone, Default)]
pub(super) struct Scope {
    port: Option<Port>,
    version: Option<Box<str>>,
    /// The versions that it leaves out.
    excluded: Option<Box<[VersionScope<'static>]>>,
    pin: Option<InstancePin>,
    /// The endpoints that are held only for TCP count as held.
    is_for_connections: bool,
}

impl Scope {
    pub(super) const fn is_whole_port(&self) -> bool {
        self.version.is_none() && self.excluded.is_none() && self.pin.is_none() && !self.is_for_connections
    }
}

/// The versions of a service that a call may use, by their [names](version_name).
#[derive(Debug, Clone, Copy)]
pub enum Versions<'v> {
    /// Every instance.
    All,
    /// The instances of one version. Its label is accepted in place of its name.
    Only(&'v str),
    /// The instances that have none of these versions.
    Except(&'v [VersionScope<'v>]),
}

impl Versions<'_> {
    /// Whether the endpoint has one of the versions.
    #[must_use]
    pub fn contains(self, endpoint: &Endpoint) -> bool {
        match self {
            Self::All => true,
            Self::Only(name) => VersionScope::whole(name).contains(endpoint.deployment()),
            Self::Except(scopes) => !scopes.iter().any(|scope| scope.contains(endpoint.deployment())),
        }
    }
}

/// The clusters below a cluster. Versions and instances are built when a call first needs them.
#[derive(Debug, Default)]
pub(super) struct Subsets {
    ports: BTreeMap<Port, Arc<Cluster>>,
    versions: OnceLock<IndexMap<Box<str>, Arc<Cluster>>>,
    /// The results of [`Cluster::without_versions`], which may be empty.
    remainders: Mutex<Vec<Arc<Cluster>>>,
    /// For each instance name, one cluster for each endpoint that has this name (an *owner* of the name).
    instances: OnceLock<IndexMap<InstanceName, Vec<Arc<Cluster>>>>,
    /// The result of [`Cluster::for_connections`], unless that is the cluster itself.
    connections: OnceLock<Option<Arc<Cluster>>>,
}

/// Why a pinned call has no endpoint.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum PinError {
    /// No instance has the name.
    #[error("no instance of that name offers this port")]
    Unknown,
    /// Several instances that do not drain have the name.
    #[error("several instances have that name")]
    Ambiguous,
}

impl Cluster {
    /// Adds a cluster for each further port. `build` gets its endpoints, and its cluster in `previous`.
    pub(crate) fn with_further_ports(
        mut self,
        previous: Option<&Self>,
        build: impl Fn(Arc<[Endpoint]>, Option<&Self>) -> Self,
    ) -> Self {
        let mut ports: BTreeMap<Port, Vec<Endpoint>> = BTreeMap::new();
        for further in self.source.iter().flat_map(|default| default.further_ports.iter()) {
            ports.entry(further.client_port()).or_default().push(further.clone());
        }
        // Instances may disagree on which of their ports is the default one.
        for default in self.source.iter() {
            if let Some(endpoints) = ports.get_mut(&default.client_port()) {
                endpoints.push(default.clone());
            }
        }

        for (port, endpoints) in ports {
            let previous = previous.and_then(|cluster| cluster.subsets.ports.get(&port));
            let mut cluster = build(endpoints.into(), previous.map(Arc::as_ref));
            cluster.scope.port = Some(port);
            self.subsets.ports.insert(port, Arc::new(cluster));
        }
        self
    }

    /// The endpoints for a call to a port: those that declare it, or else the default ones.
    #[inline]
    #[must_use]
    pub fn for_port(self: &Arc<Self>, port: Port) -> &Arc<Self> {
        self.subsets.ports.get(&port).unwrap_or(self)
    }

    /// This cluster and those of the further ports.
    pub fn all_ports(self: &Arc<Self>) -> impl Iterator<Item = &Arc<Self>> {
        std::iter::once(self).chain(self.subsets.ports.values())
    }

    /// The port of this cluster, unless it has the default ports of the instances.
    #[must_use]
    pub const fn further_port(&self) -> Option<Port> {
        self.scope.port
    }

    /// The endpoint of one instance, which counts as ready whatever its health. A draining owner of the name yields to its successor.
    ///
    /// # Errors
    /// Unless exactly one instance owns the name.
    pub fn of_instance(&self, pin: &InstancePin, now: Instant) -> Result<&Arc<Self>, PinError> {
        self.refresh_summary(now);
        let instances = self.subsets.instances.get_or_init(|| self.instances());
        let owners = instances.get(&pin.instance).into_iter().flatten();
        let mut owners = owners.filter(|owner| pin.node.is_none_or(|node| owner.source[0].key.node == node));

        let mut live = owners.clone().filter(|owner| !owner.source[0].is_draining());
        match (live.next(), live.next()) {
            (Some(_), Some(_)) => Err(PinError::Ambiguous),
            (only, _) => only.or_else(|| owners.next()).ok_or(PinError::Unknown),
        }
    }

    fn instances(&self) -> IndexMap<InstanceName, Vec<Arc<Self>>> {
        let mut instances: IndexMap<_, Vec<_>> = IndexMap::default();
        for entry in &self.entries {
            let Endpoint { instance, key, .. } = &**entry.endpoint();
            let pin = InstancePin { instance: instance.clone(), node: Some(key.node) };

            let cluster = self.subset(Scope { pin: Some(pin), ..self.scope.clone() }, Box::new([entry.pinned()]));
            instances.entry(instance.clone()).or_default().push(Arc::new(cluster));
        }
        instances
    }

    /// The endpoints for a TCP connection that is not HTTP. Those outside a first-seen home are held.
    #[must_use]
    pub fn for_connections(self: &Arc<Self>, now: Instant) -> &Arc<Self> {
        let subset = self.subsets.connections.get_or_init(|| {
            let is_held_only_for_tcp =
                |entry: &Entry| entry.endpoint().is_held_for_tcp() && !entry.endpoint().is_held();
            if self.is_pinned() || !self.entries.iter().any(is_held_only_for_tcp) {
                return None;
            }

            let entries =
                self.entries.iter().map(|entry| if is_held_only_for_tcp(entry) { entry.held() } else { entry.clone() });
            let subset = self.subset(Scope { is_for_connections: true, ..self.scope.clone() }, entries.collect());
            Some(Arc::new(Self { has_strict_endpoint: true, ..subset }))
        });

        let Some(subset) = subset else { return self };
        self.refresh_summary(now);
        subset
    }

    /// Whether this is the result of [`Self::of_instance`].
    #[must_use]
    pub const fn is_pinned(&self) -> bool {
        self.scope.pin.is_some()
    }

    /// The same port, version and instance in a later cluster of the service.
    pub(crate) fn successor_in(&self, service: &Arc<Self>, now: Instant) -> Option<Arc<Self>> {
        let cluster = match self.scope.port {
            Some(port) => Some(service.for_port(port)).filter(|cluster| cluster.has_port(port.number))?,
            None => service,
        };

        let subset = match &self.scope {
            Scope { version: Some(version), .. } => cluster.of_version(version, now).cloned(),
            Scope { excluded: Some(scopes), .. } => {
                cluster.without_versions(scopes.iter().map(VersionScope::borrowed), now)
            }
            Scope { pin: Some(pin), .. } => cluster.of_instance(pin, now).ok().cloned(),
            _ => Some(Arc::clone(cluster)),
        }?;
        Some(if self.scope.is_for_connections { Arc::clone(subset.for_connections(now)) } else { subset })
    }

    /// The endpoints whose label `version` [has this name](label_named). They share statistics, circuit breakers and retry budget with the service.
    #[must_use]
    pub fn of_version(&self, version: &str, now: Instant) -> Option<&Arc<Self>> {
        // Only the cluster of the whole port refreshes the baseline. Circuit breakers need it to compare an endpoint with
        // those of all versions.
        self.refresh_summary(now);
        let versions = self.subsets.versions.get_or_init(|| {
            let mut versions: BTreeMap<&str, Vec<Entry>> = BTreeMap::new();
            for entry in &self.entries {
                if let Some(version) = entry.endpoint().labels.get(VERSION_LABEL) {
                    versions.entry(version).or_default().push(entry.clone());
                }
            }

            let subset = |(version, entries): (&str, Vec<_>)| {
                let scope = Scope { version: Some(version.into()), ..self.scope.clone() };
                (version.into(), Arc::new(self.subset(scope, entries.into())))
            };
            let mut subsets: IndexMap<Box<str>, _> = versions.into_iter().map(subset).collect();

            // Each version can also be found by the name that is derived from its label.
            let labels: Vec<Box<str>> = subsets.keys().cloned().collect();
            for name in labels.iter().map(|label| version_name(label)) {
                if let Some(label) = label_named(&name, labels.iter().map(|label| &**label)) {
                    let cluster = Arc::clone(&subsets[label]);
                    subsets.insert(name.into(), cluster);
                }
            }
            subsets
        });
        versions.get(version)
    }

    /// The endpoints that have none of these versions, including those without a version.
    #[must_use]
    pub fn without_versions<'n>(
        &self,
        scopes: impl Iterator<Item = VersionScope<'n>> + Clone,
        now: Instant,
    ) -> Option<Arc<Self>> {
        self.refresh_summary(now);

        let mut remainders = self.subsets.remainders.lock().unwrap_or_else(PoisonError::into_inner);
        let is_wanted = |remainder: &&Arc<Self>| {
            let excluded = remainder.scope.excluded.as_deref().unwrap_or_default();
            excluded.len() == scopes.clone().count()
                && excluded.iter().zip(scopes.clone()).all(|(own, wanted)| *own == wanted)
        };
        let remainder = remainders.iter().find(is_wanted).cloned().unwrap_or_else(|| {
            let remainder = Arc::new(self.remainder(scopes.map(VersionScope::into_owned).collect()));
            remainders.truncate(MAX_REMAINDERS - 1);
            remainders.push(Arc::clone(&remainder));
            remainder
        });

        (!remainder.entries.is_empty()).then_some(remainder)
    }

    fn remainder(&self, excluded: Box<[VersionScope<'static>]>) -> Self {
        let remains = |entry: &&Entry| Versions::Except(&excluded).contains(entry.endpoint());
        let entries = self.entries.iter().filter(remains).cloned().collect();
        self.subset(Scope { excluded: Some(excluded), ..self.scope.clone() }, entries)
    }

    fn subset(&self, scope: Scope, mut entries: Box<[Entry]>) -> Self {
        let priority_levels = PriorityLevels::sort(&mut entries, &self.zone, self.caller);
        Self {
            service: self.service.clone(),
            source: entries.iter().map(|entry| Endpoint::clone(entry.endpoint())).collect(),
            ready: entries.partition_point(Entry::is_ready),
            priority_levels,
            timeline: self.timeline,
            baseline: Arc::clone(&self.baseline),
            summary: ClusterSummary::default(),
            service_stats: Arc::clone(&self.service_stats),
            zone: Arc::clone(&self.zone),
            caller: self.caller,
            local_route: self.local_route.clone(),
            owner_route: self.owner_route.clone(),
            policy: self.policy,
            split_by: self.split_by.clone(),
            healthy: self.healthy,
            has_strict_endpoint: self.has_strict_endpoint,
            is_routed: AtomicBool::default(),
            scope,
            subsets: Subsets::default(),
            entries,
        }
    }

    /// The version, if this is the result of [`Self::of_version`].
    #[must_use]
    pub fn version(&self) -> Option<&str> {
        self.scope.version.as_deref()
    }

    /// The versions to which this cluster is restricted.
    #[must_use]
    pub fn versions(&self) -> Versions<'_> {
        match (&self.scope.version, &self.scope.excluded) {
            (Some(version), _) => Versions::Only(version),
            (None, Some(excluded)) => Versions::Except(excluded),
            (None, None) => Versions::All,
        }
    }
}

#[cfg(test)]
mod tests {
    use starling_proto::Protocol;
    use starling_proto::testing::{DRAINING, UNHEALTHY, endpoint, with_port};

    use super::*;
    use crate::testing::{cluster_of, epoch};

    fn cluster(endpoints: &[Endpoint]) -> Arc<Cluster> {
        cluster_of(endpoints.to_vec(), epoch())
    }

    fn names(cluster: &Cluster) -> Vec<String> {
        cluster.source.iter().map(|endpoint| format!("{}:{}", endpoint.spiffe.node(), endpoint.port)).collect()
    }

    #[test]
    fn declared_port_has_only_the_instances_that_offer_it() {
        let db = cluster(&[
            with_port(endpoint("db", 1), "metrics", 9187, Protocol::Http),
            Endpoint { port: 9187, ..endpoint("db", 2) },
            Endpoint { port: 81, ..endpoint("db", 3) },
        ]);

        assert_eq!(names(db.for_port(Port::tcp(9187))), ["n1:9187", "n2:9187"]);
        for other in [Port::tcp(0), Port::tcp(81), Port::new(9187, Protocol::Udp)] {
            assert_eq!(names(db.for_port(other)), ["n1:80", "n2:9187", "n3:81"]);
        }
    }

    #[test]
    fn instance_that_is_held_for_tcp_gets_requests_and_pinned_connections() {
        let labels = [(starling_proto::HELD_TCP_LABEL, "true")].into_iter().collect();
        let held = Endpoint { labels, ..endpoint("db", 2) };
        let pin = InstancePin { instance: held.instance.clone(), node: None };
        let candidates = |cluster: &Cluster| -> Vec<_> {
            cluster.candidates().map(|entry| entry.endpoint().spiffe.node().to_owned()).collect()
        };

        let both = cluster(&[endpoint("db", 1), held.clone()]);
        assert_eq!(candidates(&both).len(), 2);
        assert_eq!(candidates(both.for_connections(epoch())), ["n1"]);
        assert_eq!(candidates(both.of_instance(&pin, epoch()).unwrap().for_connections(epoch())), ["n2"]);

        let without_home = both.for_connections(epoch()).successor_in(&cluster(&[held]), epoch()).unwrap();
        assert!(candidates(&without_home).is_empty());
    }

    #[test]
    fn name_needs_exactly_one_live_owner() {
        let pin = InstancePin { instance: "n1".parse().unwrap(), node: None };
        let twin = Endpoint { instance: pin.instance.clone(), status: UNHEALTHY, ..endpoint("db", 2) };
        let find = |endpoints: &[Endpoint], pin: &InstancePin| {
            cluster(endpoints).of_instance(pin, epoch()).map(|pinned| names(pinned))
        };

        assert_eq!(find(&[endpoint("db", 2)], &pin), Err(PinError::Unknown));
        assert_eq!(find(&[endpoint("db", 1), twin.clone()], &pin), Err(PinError::Ambiguous));
        assert_eq!(find(&[Endpoint { status: DRAINING, ..endpoint("db", 1) }, twin.clone()], &pin).unwrap(), ["n2:80"]);

        let by_address = InstancePin { node: Some(twin.key.node), ..pin };
        assert_eq!(find(&[endpoint("db", 1), twin], &by_address).unwrap(), ["n2:80"]);
    }
}
