//! A finished split: one that only demotes the losers of a release (decision 50).
//!
//! The *winner* is the version that has all the weight. Each version with weight 0 is *demoted*, and gets requests only
//! while no other instance is in service. All other versions are *preferred*, and are balanced as if there were no split.
//! A [`DemotionLimit`] restricts the demotion of some versions to the instances that they had.

use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use starling_balancing::{Availability, Cluster, Clusters};
use starling_documents::Hash;
use starling_proto::version::{Deployment, VersionScope, has_name};
use starling_proto::{Endpoint, Port, ServiceName};

use super::{Backend, BackendCounts, Choice, ChoiceOptions, Rule};

/// Start of the name that the backend for other versions has in a finished split.
pub(super) const MARK_PREFIX: &str = "finished-";
/// Start of the name of the backend that holds a [`DemotionLimit`].
const LIMIT_PREFIX: &str = "until-";
/// Refusals that are further apart than this belong to different stops of a program.
const MAX_REFUSAL_GAP: Duration = Duration::from_secs(5);

/// The name of the backend for other versions that marks a split as finished. `backends` has the names and weights of
/// the rule's other backends.
///
/// Commands before 0.5.0 kept that name when they changed a weight, so its hash makes such a split an ordinary one again.
pub fn finished_mark<'b>(backends: impl Iterator<Item = (&'b str, u32)>) -> String {
    let weights: Vec<_> = backends.map(|(name, weight)| format!("{name}={weight}")).collect();
    let hash = Hash::of(weights.join(" ").as_bytes());
    format!("{MARK_PREFIX}{:016x}", u64::from_be_bytes(hash.prefix()))
}

/// The demoted versions whose later instances are not demoted.
///
/// A route holds it in the name of a second backend for other versions. 0.5.0 ignores that, but refuses unknown annotations.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct DemotionLimit {
    /// Unix time in milliseconds at which the split was finished.
    pub until_ms: u64,
    /// One bit for each backend, by its index.
    pub backends: u16,
}

impl DemotionLimit {
    /// The name of its backend.
    #[must_use]
    pub fn name(self) -> String {
        format!("{LIMIT_PREFIX}{}-{:x}", self.until_ms, self.backends)
    }

    pub(super) fn from_name(name: &str) -> Option<Self> {
        let (time, backends) = name.strip_prefix(LIMIT_PREFIX)?.split_once('-')?;
        Some(Self { until_ms: time.parse().ok()?, backends: u16::from_str_radix(backends, 16).ok()? })
    }
}

/// Whether an instance keeps the requests from the demoted versions. It does so even if it fails its health check, or
/// if its node restarts or is unreachable.
#[must_use]
pub fn is_in_service(endpoint: &Endpoint) -> bool {
    let is_starting = endpoint.is_starting() || endpoint.is_unchecked();
    let is_leaving = endpoint.is_draining() && !endpoint.is_restarting();
    endpoint.is_last_resort() && !is_starting && !is_leaving
}

/// The state of a rule whose split is finished.
#[derive(Debug)]
pub(super) struct Finished {
    winner: usize,
    other_versions: usize,
    limit: DemotionLimit,
    /// Counts each request for the backend of the version that has served it.
    counts: Arc<BackendCounts>,
    refusals: Mutex<Option<Refusals>>,
}

/// A time in which the programs of the preferred versions have refused requests.
#[derive(Debug, Clone, Copy)]
struct Refusals {
    first: Instant,
    last: Instant,
}

/// The endpoints that get the requests of a finished split.
#[derive(Debug)]
pub enum Serving {
    /// All endpoints, because none is demoted.
    All(Arc<Cluster>),
    /// The endpoints of the preferred versions, while a demoted one has an instance too.
    Preferred(Arc<Cluster>),
    /// All endpoints, including those of demoted versions, because no preferred one is in service.
    Demoted(Arc<Cluster>),
}

impl Serving {
    /// The endpoints.
    #[must_use]
    pub const fn cluster(&self) -> &Arc<Cluster> {
        let (Self::All(cluster) | Self::Preferred(cluster) | Self::Demoted(cluster)) = self;
        cluster
    }
}

impl Finished {
    /// The state of `rule` once it is finished. `None` unless one version has all the weight, and failover is on.
    pub(super) fn of(rule: &Rule, limit: DemotionLimit) -> Option<Self> {
        let other_versions = rule.fallback()?;
        let mut weighted = rule.backends.iter().enumerate().filter(|(_, backend)| rule.share(backend) > 0.0);
        let (Some((winner, backend)), None) = (weighted.next(), weighted.next()) else { return None };

        // The version is not known before an endpoint is picked, which is too late for its filters.
        if !backend.is_service || rule.backends.iter().any(|backend| !backend.is_standby && !backend.filters.is_empty())
        {
            return None;
        }

        let versions = rule.backends.iter().filter(|backend| backend.is_service && !backend.is_standby);
        let versions = versions.map(|backend| (backend.service.clone(), Arc::clone(&backend.counts))).collect();
        let counts = backend.counts.by_version(versions, Arc::clone(&rule.backends[other_versions].counts));
        Some(Self { winner, other_versions, limit, counts: Arc::new(counts), refusals: Mutex::default() })
    }
}

impl Rule {
    /// The backend that has all the weight, if the split is finished.
    #[inline]
    #[must_use]
    pub fn winner(&self) -> Option<&Backend> {
        self.finished.as_ref().map(|finished| &self.backends[finished.winner])
    }

    /// Whether the version of `parent` with this label is the winner.
    #[must_use]
    pub fn is_winner(&self, parent: &ServiceName, label: &str) -> bool {
        self.winner().and_then(|winner| winner.version_label(parent)).is_some_and(|name| has_name(label, name))
    }

    /// The limit of the demotions, if the split is finished.
    #[must_use]
    pub fn demotion_limit(&self) -> Option<DemotionLimit> {
        self.finished.as_ref().map(|finished| finished.limit)
    }

    /// The instances of `parent` that have weight 0. A finished split demotes them, and another one bans them.
    pub fn unweighted_versions<'r>(
        &'r self,
        parent: &'r ServiceName,
    ) -> impl Iterator<Item = VersionScope<'r>> + Clone {
        let limit = self.demotion_limit().unwrap_or_default();

        self.backends.iter().enumerate().filter_map(move |(index, backend)| {
            let is_weighted = |other: &Backend| other.weight > 0 && other.service == backend.service;
            if backend.weight > 0 || !backend.is_service || backend.is_standby || self.backends.iter().any(is_weighted)
            {
                return None;
            }

            let is_limited = u32::from(limit.backends) & (1 << index) != 0;
            let until_ms = if is_limited { limit.until_ms } else { u64::MAX };
            Some(VersionScope { name: backend.version_label(parent)?.into(), until_ms })
        })
    }

    /// The demoted instances of `parent`. There are none unless the split is finished.
    pub fn demoted_versions<'r>(&'r self, parent: &'r ServiceName) -> impl Iterator<Item = VersionScope<'r>> + Clone {
        self.finished.iter().flat_map(move |_| self.unweighted_versions(parent))
    }

    /// Whether an instance of `parent` is demoted.
    #[must_use]
    pub fn demotes(&self, parent: &ServiceName, deployment: Deployment<'_>) -> bool {
        self.demoted_versions(parent).any(|scope| scope.contains(deployment))
    }

    /// The endpoints that get the requests now. `None` if the split is not finished, or `parent` has no instance.
    #[inline]
    #[must_use]
    pub fn serving(&self, parent: Option<&Arc<Cluster>>, clusters: &Clusters, now: Instant) -> Option<Serving> {
        let service = parent?.service();
        let all = self.all_versions(parent?, clusters)?;

        let demoted = self.demoted_versions(service);
        if !demoted.clone().any(|scope| all.of_version(&scope.name, now).is_some()) {
            return Some(Serving::All(Arc::clone(all)));
        }

        let has_instance =
            |cluster: &Arc<Cluster>| cluster.entries().iter().any(|entry| is_in_service(entry.endpoint()));
        Some(match all.without_versions(demoted, now).filter(has_instance) {
            Some(preferred) if preferred.entries().len() == all.entries().len() => Serving::All(Arc::clone(all)),
            Some(preferred) => Serving::Preferred(preferred),
            None => Serving::Demoted(Arc::clone(all)),
        })
    }

    /// The endpoints of the called service at the port of the winner, or else at the called port.
    #[inline]
    fn all_versions<'c>(&self, called: &Cluster, clusters: &'c Clusters) -> Option<&'c Arc<Cluster>> {
        let winner = self.winner()?;
        let parent = called.service();

        // A backend that stands for a service of its own is no version.
        if winner.version_label(parent).is_none() || clusters.cluster(&winner.service).is_some() {
            return None;
        }
        Some(clusters.cluster(parent)?.for_port(Port::tcp(winner.port_for(called))))
    }

    /// Whether this choice leads to the demoted versions.
    #[must_use]
    pub fn is_demoted(&self, choice: &Choice) -> bool {
        self.finished.as_ref().is_some_and(|finished| finished.other_versions == choice.index)
    }

    /// Records that the programs of the preferred versions have refused a request, and returns since when they do.
    pub fn on_refusal(&self, now: Instant) -> Option<Instant> {
        let mut refusals = self.finished.as_ref()?.refusals.lock();
        let continued = refusals.filter(|earlier| now.saturating_duration_since(earlier.last) <= MAX_REFUSAL_GAP);
        let first = continued.map_or(now, |earlier| earlier.first);

        *refusals = Some(Refusals { first, last: now });
        Some(first)
    }

    /// The first demoted version of `parent` that can serve, whatever the state of the others.
    pub fn choose_demoted(
        &self,
        parent: &Cluster,
        clusters: &Clusters,
        is_unreachable: impl Fn(&Endpoint) -> bool,
        now: Instant,
    ) -> Option<Choice> {
        let index = self.finished.as_ref()?.other_versions;
        let all = self.all_versions(parent, clusters)?;

        let mut demoted = self.demoted_versions(parent.service()).filter_map(|scope| all.of_version(&scope.name, now));
        let cluster = demoted.find(|cluster| cluster.availability(&is_unreachable, now) == Availability::Usable)?;
        Some(Choice {
            index,
            cluster: Arc::clone(cluster),
            is_probe: false,
            may_fail_over: false,
            is_last_resort: false,
        })
    }

    /// The counters for a request to the backend with this index.
    #[inline]
    #[must_use]
    pub fn counts_of(&self, index: usize) -> &Arc<BackendCounts> {
        match &self.finished {
            Some(finished) if index == finished.winner || index == finished.other_versions => &finished.counts,
            _ => &self.backends[index].counts,
        }
    }

    /// The choice under a finished split; `None` if the rule is an ordinary one.
    ///
    /// The winner's index stands for the preferred versions, and that of the other versions for the demoted ones. Those
    /// are a last resort, so that the caller can wait for a preferred instance first.
    #[inline]
    pub(super) fn choose_finished(&self, standby: Option<usize>, options: &ChoiceOptions<'_>) -> Option<Choice> {
        let Finished { winner, other_versions, .. } = *self.finished.as_ref()?;
        let serving = self.serving(options.parent_cluster, options.clusters, options.now)?;

        let is_first_try = options.failed.is_none();
        let has_losers = matches!(serving, Serving::Preferred(_));
        let preferred = if let Serving::Demoted(_) = serving { None } else { Some(serving.cluster()) };

        if let Some((cluster, is_probe)) = self.backends[winner].serving_at(preferred, options)
            && options.failed != Some(winner)
        {
            // A probe leaves after any failure, but a demoted version gets no request that a program has failed.
            let is_probe = is_probe && standby.is_some();
            let may_fail_over = is_first_try && (standby.is_some() || has_losers);
            return Some(Choice { index: winner, cluster, is_probe, may_fail_over, is_last_resort: false });
        }

        if let Some(index) = standby
            && let Some((cluster, is_probe)) = self.backends[index].serving(options)
            && options.failed != Some(index)
        {
            return Some(Choice { index, cluster, is_probe, may_fail_over: is_first_try, is_last_resort: false });
        }

        let index = if preferred.is_some() { winner } else { other_versions };
        let cluster = Arc::clone(serving.cluster());
        let may_fail_over = is_first_try && has_losers;
        Some(Choice { index, cluster, is_probe: false, may_fail_over, is_last_resort: true })
    }
}
