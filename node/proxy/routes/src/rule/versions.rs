//! The effect of an unfinished split on the versions that it does not favor (decision 50).
//!
//! The backend [`OTHER_VERSIONS_KIND`] stands for the instances whose version the rule does not name. They serve while none of the
//! weighted versions runs, so a split does not break the next deployment.

use std::sync::Arc;
use std::time::Instant;

use starling_balancing::{Availability, Cluster, Clusters, Entry};
use starling_proto::version::{Deployment, VersionScope, version_name};

use super::{Backend, Choice, ChoiceOptions, Rule};

/// The `group` of the backend for other versions.
pub const OTHER_VERSIONS_GROUP: &str = "starling.mesh";
/// The `kind` of the backend for other versions. Signed routes hold it.
pub const OTHER_VERSIONS_KIND: &str = "OtherVersions";
/// The `name` of the backend for other versions, as metrics and reports show it.
pub const OTHER_VERSIONS: &str = "other-versions";

impl Rule {
    /// The index of the backend for other versions, unless failover is off.
    #[inline]
    #[must_use]
    pub fn fallback(&self) -> Option<usize> {
        if self.has_failover { self.other_versions } else { None }
    }

    /// The endpoints of the backend for other versions, at the port of `parent`.
    #[must_use]
    pub fn fallback_cluster(&self, parent: Option<&Arc<Cluster>>, now: Instant) -> Option<Arc<Cluster>> {
        self.fallback()?;

        let parent = parent?;
        parent.without_versions(self.named_versions(parent).map(VersionScope::whole), now)
    }

    /// The endpoints of the backend with this index.
    #[must_use]
    pub fn cluster_of(
        &self,
        index: usize,
        parent: Option<&Arc<Cluster>>,
        clusters: &Clusters,
        now: Instant,
    ) -> Option<Arc<Cluster>> {
        if !self.backends[index].is_standby
            && let Some(serving) = self.serving(parent, clusters, now)
        {
            Some(Arc::clone(serving.cluster()))
        } else if self.other_versions == Some(index) {
            self.fallback_cluster(parent, now)
        } else {
            self.backends[index].cluster(parent, clusters, now).cloned()
        }
    }

    /// Whether this is a split that has retired the version of an instance, or gives weight to another one that has instances.
    /// A finished split supersedes only the instances that it demotes.
    #[must_use]
    pub fn supersedes(&self, deployment: Deployment<'_>, parent: &Arc<Cluster>, now: Instant) -> bool {
        if self.winner().is_some() {
            return self.demotes(parent.service(), deployment);
        }
        if self.other_versions.is_none() && self.named_versions(parent).count() < 2 {
            return false;
        }

        let own = deployment.label.map(version_name);
        let versions = self.backends.iter().filter_map(|backend| Some((version_of(backend, parent)?, backend.weight)));
        let own_weight = versions.clone().filter(|(name, _)| Some(*name) == own.as_deref()).map(|(_, weight)| weight);
        let mut others = versions.filter(|(name, weight)| *weight > 0 && Some(*name) != own.as_deref());

        own_weight.max() == Some(0) || others.any(|(name, _)| parent.of_version(name, now).is_some())
    }

    fn named_versions<'r>(&'r self, parent: &'r Cluster) -> impl Iterator<Item = &'r str> + Clone {
        self.backends.iter().filter_map(move |backend| version_of(backend, parent))
    }

    /// Whether a request that cannot reach the chosen backend has other versions to try.
    #[inline]
    pub(super) fn may_fall_back(&self, chosen: &Cluster, options: &ChoiceOptions<'_>) -> bool {
        self.fallback().is_some()
            && options.parent_cluster.is_some_and(|all| all.entries().len() > chosen.entries().len())
            && self.fallback_cluster(options.parent_cluster, options.now).is_some()
    }

    /// The index of the backend for other versions, if no weighted backend runs.
    ///
    /// A backend that only responds with errors still counts as running, because the other versions may not have been
    /// released yet.
    pub(super) fn due_fallback(&self, options: &ChoiceOptions<'_>) -> Option<usize> {
        let is_running = |entry: &Entry| {
            let endpoint = entry.endpoint();
            endpoint.is_running() && !(options.is_unreachable)(endpoint)
        };
        let runs = |(index, backend): (usize, &Backend)| {
            let cluster = backend.cluster(options.parent_cluster, options.clusters, options.now);
            self.share(backend) > 0.0
                && options.failed != Some(index)
                && cluster.is_some_and(|cluster| cluster.entries().iter().any(is_running))
        };

        let fallback = self.fallback()?;
        if self.backends.iter().enumerate().any(runs) { None } else { Some(fallback) }
    }

    /// The choice of the backend for other versions, if it can serve.
    pub(super) fn fall_back(&self, index: usize, options: &ChoiceOptions<'_>) -> Option<Choice> {
        let cluster = self.fallback_cluster(options.parent_cluster, options.now)?;
        if cluster.availability(options.is_unreachable, options.now) != Availability::Usable {
            return None;
        }
        Some(Choice { index, cluster, is_probe: false, may_fail_over: false, is_last_resort: false })
    }
}

fn version_of<'b>(backend: &'b Backend, parent: &Cluster) -> Option<&'b str> {
    if backend.is_service { backend.version_label(parent.service()) } else { None }
}
