//! A rule of a route with its backends and their counters, and the choice of a backend: by weight, sticky key or version,
//! with failover.
//!
//! The *parent* is the service that the client called. A backend is another service, or one version of the parent. If no
//! weighted backend can serve, the request goes to the *fallback*, which is the parent's versions that the rule does not
//! name, and then to the *standby* backend. A *probe* is a request that tests whether a failed backend works again.

mod counts;
mod finished;
#[cfg(test)]
mod tests;
mod versions;

use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::Relaxed;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use rand::{Rng, RngExt};
use serde::Deserialize;
use serde::de::IgnoredAny;
use starling_balancing::{Availability, Cluster, Clusters, Entry, KeyHash};
use starling_proto::{Endpoint, LinkName, Port, RetryOn, RouteSettings, ServiceName};

pub(crate) use self::counts::Counters;
pub use self::counts::{BackendCounts, RouteResult};
pub use self::finished::{DemotionLimit, Serving, finished_mark, is_in_service};
use self::finished::{Finished, MARK_PREFIX};
pub use self::versions::{OTHER_VERSIONS, OTHER_VERSIONS_GROUP, OTHER_VERSIONS_KIND};
use crate::filter::{Filter, FilterScope, FilterSpec, Redirect, read_filters};
use crate::matching::{Match, MatchSpec};
use crate::rights::Rights;
use crate::validation::Validation;

/// Limits of Gateway API.
const MAX_MATCHES: usize = 64;
const MAX_WEIGHT: u32 = 1_000_000;
/// Maximum number of backends of a rule, as in Gateway API.
pub const MAX_BACKENDS: usize = 16;
/// Minimum interval between requests that test a backend whose circuit breakers are all open.
const PROBE_INTERVAL: Duration = Duration::from_millis(500);
/// Minimum interval between such probes for requests that cannot be repeated at another backend, and fail with the probe.
const UNREPEATABLE_PROBE_INTERVAL: Duration = Duration::from_secs(5);
/// Version of a backend that has the name of the parent.
const DEFAULT_VERSION: &str = "default";

#[derive(Debug, Default, Deserialize)]
#[serde(default, deny_unknown_fields, rename_all = "camelCase")]
pub(crate) struct RuleSpec<M: Default> {
    name: Option<String>,
    matches: Vec<M>,
    filters: Vec<FilterSpec<BackendSpec>>,
    backend_refs: Vec<BackendSpec>,
    timeouts: TimeoutsSpec,
    retry: RetrySpec,
    session_persistence: Option<IgnoredAny>,
}

#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct BackendSpec {
    group: Option<String>,
    kind: Option<String>,
    name: String,
    namespace: Option<String>,
    port: Option<i64>,
    weight: Option<u32>,
    #[serde(default)]
    filters: Vec<FilterSpec<Self>>,
}

impl BackendSpec {
    fn is_other_versions(&self) -> bool {
        self.group.as_deref() == Some(OTHER_VERSIONS_GROUP) && self.kind.as_deref() == Some(OTHER_VERSIONS_KIND)
    }
}

#[derive(Debug, Default, Deserialize)]
#[serde(default, deny_unknown_fields, rename_all = "camelCase")]
struct TimeoutsSpec {
    request: Option<String>,
    backend_request: Option<String>,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
struct RetrySpec {
    codes: Option<Vec<u32>>,
    attempts: Option<u32>,
    backoff: Option<String>,
}

/// Counters of a route. The key is the backend's name, and whether that backend is a mirror.
pub(crate) type Totals = BTreeMap<(String, bool), Arc<Counters>>;

/// Reads the rules of one route.
pub(crate) struct RuleReader<'r> {
    /// Namespace and name of the route.
    pub(crate) label: Arc<str>,
    pub(crate) namespace: &'r str,
    pub(crate) is_grpc: bool,
    pub(crate) has_failover: bool,
    pub(crate) standby: Option<ServiceName>,
    pub(crate) rights: &'r Rights,
    pub(crate) previous_totals: &'r Totals,
    pub(crate) totals: Totals,
}

impl RuleReader<'_> {
    pub(crate) fn read<M: MatchSpec>(&mut self, validation: &mut Validation, mut spec: RuleSpec<M>) -> Rule {
        if spec.session_persistence.is_some() {
            let hint = "the annotation starling.mesh/split-by keeps users at a backend, split_by at an instance";
            validation.error("sessionPersistence", "it is not supported", hint);
        }

        if spec.matches.is_empty() {
            spec.matches.push(M::default());
        }
        let matches = validation.list("matches", spec.matches, MAX_MATCHES, |validation, entry| entry.read(validation));
        let prefix_segments = if let [only] = &matches[..] { only.prefix_segments() } else { None };
        let scope = FilterScope { is_grpc: self.is_grpc, prefix_segments };
        let filters = self.filters(validation, spec.filters, scope);

        let limit = take_limit(&mut spec.backend_refs);
        let other_versions = spec.backend_refs.iter().position(BackendSpec::is_other_versions);
        let has_valid_mark = take_mark(&mut spec.backend_refs);
        let mut backends =
            validation.list("backendRefs", spec.backend_refs, MAX_BACKENDS, |validation, mut backend_spec| {
                let filters = std::mem::take(&mut backend_spec.filters);
                let weight = backend_spec.weight.take().unwrap_or(1);
                if weight > MAX_WEIGHT {
                    validation.error("weight", format!("a weight is 0 to {MAX_WEIGHT}"), "");
                }
                let weight = if backend_spec.is_other_versions() { 0 } else { weight };
                let filters = self.filters(validation, filters, scope);
                Some(Backend { weight, filters, ..self.backend(validation, &backend_spec, false)? })
            });

        let rewrites = |filters: &[Filter<Backend>]| {
            filters.iter().any(|filter| matches!(filter, Filter::Rewrite(rewrite) if rewrite.changes_path()))
        };
        if rewrites(&filters) && backends.iter().any(|backend| rewrites(&backend.filters)) {
            validation.error("filters", "both the rule and a backend rewrite the path", "keep one of them");
        }

        if !backends.is_empty()
            && let Some(standby) = self.standby.clone()
        {
            if !backends.iter().any(|backend| backend.service == standby) {
                let key = "metadata.annotations.starling.mesh/standby".to_owned();
                backends.push(self.new_backend(standby.clone(), key, false));
            }
            for backend in &mut backends {
                backend.is_standby = backend.service == standby;
            }
        }

        let settings = read_settings(validation, &spec.timeouts, spec.retry);
        let mut rule = Rule {
            name: spec.name,
            matches: matches.into_iter().map(Arc::new).collect(),
            filters,
            common_candidates: backends
                .iter()
                .all(|backend| backend.only_for.is_none() && !backend.may_be_import)
                .then(|| candidates(&backends, None)),
            backends,
            has_settings: !settings.is_empty(),
            settings,
            counts: self.counts(String::new(), false),
            has_failover: self.has_failover,
            other_versions,
            finished: None,
        };

        if has_valid_mark == Some(true) {
            rule.finished = Finished::of(&rule, limit);
        }
        if has_valid_mark.is_some() && rule.finished.is_none() {
            let cause = "the split was changed after it was finished, so versions with weight 0 get no requests";
            validation.warn("backendRefs", cause, "`starling split SERVICE VERSION=100% --finish` finishes it again");
        }

        match (rule.redirect(), rule.total_weight()) {
            (Some(_), _) if !rule.backends.is_empty() => {
                validation.error("backendRefs", "a rule with a redirect has no backendRefs", "");
            }
            (None, 0) => validation.warn("", "no backend has a weight above 0: its requests get 500 no-backend", ""),
            _ => {}
        }
        rule
    }

    fn filters(
        &mut self,
        validation: &mut Validation,
        specs: Vec<FilterSpec<BackendSpec>>,
        scope: FilterScope,
    ) -> Vec<Filter<Backend>> {
        read_filters(validation, specs, scope, |validation, mirror| {
            if mirror.weight.is_some() || !mirror.filters.is_empty() {
                validation.error("", "a mirror has neither weight nor filters", "percent sets its share");
            }
            self.backend(validation, &mirror, true)
        })
    }

    fn backend(&mut self, validation: &mut Validation, spec: &BackendSpec, is_mirror: bool) -> Option<Backend> {
        let is_service = validation.is_service(spec.group.as_deref(), spec.kind.as_deref().unwrap_or("Service"));
        if !is_service && (is_mirror || !spec.is_other_versions()) {
            validation.warn("kind", "only a Service can be a backend: this one never gets a request", "");
        } else if is_service && spec.port.is_none() {
            validation.error("", "a Service as backend needs a port", "`starling services` shows it");
        }

        let port = validation.port(spec.port);
        let service = validation.service(spec.namespace.as_deref().unwrap_or(self.namespace), &spec.name)?;
        let backend = self.new_backend(service, validation.path(""), is_mirror);
        Some(Backend { port, is_service, ..backend })
    }

    fn new_backend(&mut self, service: ServiceName, key: String, is_mirror: bool) -> Backend {
        let is_foreign = service.namespace() != self.namespace && !self.rights.covers(service.namespace());
        Backend {
            counts: self.counts(service.to_string(), is_mirror),
            only_for: is_foreign.then(|| self.namespace.to_owned()),
            may_be_import: service.namespace() != self.namespace
                && LinkName::in_namespace(service.namespace()).is_some(),
            service,
            key,
            port: None,
            weight: 1,
            filters: Vec::new(),
            is_standby: false,
            is_service: true,
            has_outage: AtomicBool::new(false),
            outage: Mutex::new(None),
        }
    }

    fn counts(&mut self, backend: String, is_mirror: bool) -> Arc<BackendCounts> {
        let total = self.totals.entry((backend.clone(), is_mirror));
        let total = total.or_insert_with_key(|key| self.previous_totals.get(key).cloned().unwrap_or_default());
        Arc::new(BackendCounts::new(Arc::clone(&self.label), backend, Arc::clone(total)))
    }
}

/// Removes the last backend if it holds a [`DemotionLimit`].
fn take_limit(backends: &mut Vec<BackendSpec>) -> DemotionLimit {
    let last = backends.last().filter(|backend| backend.is_other_versions());
    let Some(limit) = last.and_then(|backend| DemotionLimit::from_name(&backend.name)) else {
        return DemotionLimit::default();
    };

    backends.pop();
    limit
}

/// Replaces the [mark of a finished split](finished_mark) with the name that reports show. Returns whether the mark still
/// matches the other backends, or `None` if there is no mark.
fn take_mark(backends: &mut [BackendSpec]) -> Option<bool> {
    let is_marked = |backend: &BackendSpec| backend.is_other_versions() && backend.name.starts_with(MARK_PREFIX);
    let at = backends.iter().position(is_marked)?;
    let mark = std::mem::replace(&mut backends[at].name, OTHER_VERSIONS.to_owned());

    let others = backends.iter().filter(|backend| !backend.is_other_versions());
    Some(mark == finished_mark(others.map(|backend| (&*backend.name, backend.weight.unwrap_or(1)))))
}

fn read_settings(validation: &mut Validation, timeouts: &TimeoutsSpec, retry: RetrySpec) -> RouteSettings {
    let [timeout, try_timeout] =
        [("timeouts.request", &timeouts.request), ("timeouts.backendRequest", &timeouts.backend_request)]
            .map(|(key, text)| validation.duration(key, text.as_deref()));
    if timeout.zip(try_timeout).is_some_and(|(whole, attempt)| !whole.is_zero() && attempt > whole) {
        validation.error("timeouts.backendRequest", "it is longer than timeouts.request", "");
    }

    if retry.attempts.is_some_and(|attempts| attempts > RouteSettings::MAX_RETRIES) {
        let cause = format!("this counts as {}, the maximum number of retries", RouteSettings::MAX_RETRIES);
        validation.warn("retry.attempts", cause, "");
    }
    if validation.duration("retry.backoff", retry.backoff.as_deref()).is_some() {
        validation.warn("retry.backoff", "it has no effect: a retry at the same instance waits 25 to 250 ms", "");
    }
    let retry_on = retry.codes.and_then(|codes| {
        let cause = "POST, PATCH and gRPC calls that may have run are not retried, whatever their status";
        validation.warn("retry.codes", cause, "repeatable = true in [service.route] allows it");
        let grpc = starling_balancing::retry_on().grpc().map(u32::from).collect::<Vec<_>>();
        validation.check("retry.codes", RetryOn::try_new(codes, grpc).map_err(|_| "a code is 400 to 599"))
    });

    let limited =
        |time: Duration| if time.is_zero() { RouteSettings::NO_TIMEOUT } else { time.min(RouteSettings::NO_TIMEOUT) };
    RouteSettings {
        timeout: timeout.map(limited),
        try_timeout: try_timeout.map(limited),
        retries: retry.attempts.map(|attempts| attempts.min(RouteSettings::MAX_RETRIES)),
        retry_on,
        ..RouteSettings::default()
    }
}

/// A rule of a route.
#[derive(Debug)]
pub struct Rule {
    /// Optional name of the rule.
    pub name: Option<String>,
    pub(crate) matches: Vec<Arc<Match>>,
    /// In the order of the document.
    pub filters: Vec<Filter<Backend>>,
    /// In the order of the document.
    pub backends: Vec<Backend>,
    /// The [`candidates`], if they are the same for all callers.
    common_candidates: Option<(BackendSet, Option<usize>)>,
    /// Timeouts and retries. `try_timeout` ends an attempt.
    pub settings: RouteSettings,
    /// At least one of the settings is set.
    pub has_settings: bool,
    /// Counts the responses that the rule makes itself, without a backend.
    pub counts: Arc<BackendCounts>,
    /// Other backends take the share of one that cannot serve.
    pub has_failover: bool,
    /// The index of the backend of the kind [`OTHER_VERSIONS_KIND`].
    pub other_versions: Option<usize>,
    finished: Option<Finished>,
}

/// The value that keeps requests at a backend.
#[derive(Debug, Clone, Copy)]
pub enum StickyKey {
    /// A key of `split-by`.
    User(KeyHash),
    /// A trace ID, or a user of a release. Routes with the same weights choose the same version for it.
    Release(KeyHash),
}

/// The facts of one request that the choice of its backend depends on.
#[derive(Clone, Copy)]
pub struct ChoiceOptions<'o> {
    /// The called service.
    pub parent: &'o ServiceName,
    /// The calling service, if it is known.
    pub caller: Option<&'o ServiceName>,
    /// Returns true if the caller comes from a linked mesh, and this service is imported from one.
    pub is_transit: &'o dyn Fn(&ServiceName) -> bool,
    /// The services of the mesh.
    pub clusters: &'o Clusters,
    /// The called service among them; `None` if no node offers it.
    pub parent_cluster: Option<&'o Arc<Cluster>>,
    /// Returns true if the node of an endpoint is unreachable.
    pub is_unreachable: &'o dyn Fn(&Endpoint) -> bool,
    /// `None`: the choice is random.
    pub key: Option<StickyKey>,
    /// The version that an earlier split of the call chain chose.
    pub version: Option<&'o [u8]>,
    /// The method is safe, so the request may run twice.
    pub is_safe: bool,
    /// Index of the backend at which the request has failed. That backend is the last resort.
    pub failed: Option<usize>,
    /// The current time.
    pub now: Instant,
}

/// The backend for a request.
#[derive(Debug)]
pub struct Choice {
    /// Position of the backend in [`Rule::backends`].
    pub index: usize,
    /// Endpoints of the backend.
    pub cluster: Arc<Cluster>,
    /// The request tests whether the backend works again.
    pub is_probe: bool,
    /// The rule has another backend that could take the request if this one fails.
    pub may_fail_over: bool,
    /// The backend is not known to work, but the rule allows no better one.
    pub is_last_resort: bool,
}

/// Why a rule has no backend for a request.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ChoiceError {
    /// No backend has a weight above 0.
    NoBackend,
    /// All backends are in namespaces to which the signer may not send this caller.
    Forbidden,
    /// The backend with this index has no instance.
    NoInstance(usize),
}

impl Rule {
    /// Match conditions as text.
    #[must_use]
    pub fn conditions(&self) -> String {
        self.matches.iter().map(ToString::to_string).collect::<Vec<_>>().join("; or ")
    }

    /// Whether the rule matches all requests.
    #[must_use]
    pub fn matches_all(&self) -> bool {
        self.matches.iter().any(|conditions| conditions.is_empty())
    }

    /// Whether a match reads headers or the query.
    #[must_use]
    pub fn needs_more_than_path(&self) -> bool {
        self.matches.iter().any(|conditions| conditions.needs_more_than_path())
    }

    /// The redirect filter, if the rule has one.
    #[inline]
    #[must_use]
    pub fn redirect(&self) -> Option<&Redirect> {
        self.filters
            .iter()
            .find_map(|filter| if let Filter::Redirect(redirect) = filter { Some(redirect) } else { None })
    }

    /// Filters of the rule and of its backends.
    pub fn all_filters(&self) -> impl Iterator<Item = &Filter<Backend>> {
        self.filters.iter().chain(self.backends.iter().flat_map(|backend| &backend.filters))
    }

    /// The backends and mirrors that name their instances.
    pub fn destinations(&self) -> impl Iterator<Item = &Backend> {
        let mirrors = self.all_filters().filter_map(|filter| match filter {
            Filter::Mirror(mirror) => Some(&mirror.backend),
            _ => None,
        });
        let named = self.backends.iter().enumerate().filter(|(index, _)| self.other_versions != Some(*index));
        named.map(|(_, backend)| backend).chain(mirrors)
    }

    /// Whether a request or its copy may go to another service than `parent`, or to another of its ports. The calling node
    /// then applies the policies of `parent`.
    pub fn leaves(
        &self,
        parent: &ServiceName,
        is_offered: impl Fn(&ServiceName) -> bool,
        is_called_port: impl Fn(u16) -> bool,
    ) -> bool {
        self.destinations().filter(|backend| backend.weight > 0).any(|backend| {
            backend.serving_service(parent, &is_offered) != parent || !backend.port.is_none_or(&is_called_port)
        })
    }

    fn total_weight(&self) -> u32 {
        self.backends
            .iter()
            .filter(|backend| !backend.is_standby)
            .fold(0, |sum, backend| sum.saturating_add(backend.weight))
    }

    /// Share of a backend while all can serve, 0 to 1.
    #[must_use]
    pub fn share(&self, backend: &Backend) -> f64 {
        if backend.is_standby { 0.0 } else { f64::from(backend.weight) / f64::from(self.total_weight().max(1)) }
    }

    /// The shares that [`Self::choose`] gives to the backends, 0 to 1, while only those with the given indexes can serve.
    /// Without failover, the others keep their shares, and those requests fail.
    pub fn effective_shares(&self, caller: Option<&ServiceName>, can_serve: impl Fn(usize) -> bool) -> Vec<f64> {
        let (weighted, standby) = candidates(&self.backends, caller);
        let mut shares = vec![0.0; self.backends.len()];

        if let Some(substitute) = self.fallback().into_iter().chain(standby).find(|index| can_serve(*index))
            && weighted.len() > 0
            && !weighted.iter().any(&can_serve)
        {
            shares[substitute] = 1.0;
            return shares;
        }

        let used = || weighted.iter().filter(|index| !self.has_failover || can_serve(*index));
        let total: u32 = used().map(|index| self.backends[index].weight).sum();
        for index in used() {
            shares[index] = f64::from(self.backends[index].weight) / f64::from(total);
        }
        shares
    }

    /// Chooses the backend for a request.
    ///
    /// If no backend can serve, the request still goes to the first one that has instances, as in a service whose
    /// endpoints all fail. Backends with a healthy instance are preferred.
    pub fn choose(&self, options: &ChoiceOptions<'_>, rng: &mut impl Rng) -> Result<Choice, ChoiceError> {
        let (mut left, standby) = self.common_candidates.unwrap_or_else(|| self.candidates_of(options));
        let Some(first) = self.draw(left, options, rng) else {
            return Err(if self.total_weight() == 0 { ChoiceError::NoBackend } else { ChoiceError::Forbidden });
        };

        if let Some(chosen) = self.choose_finished(standby, options) {
            return Ok(chosen);
        }

        let has_alternative = self.has_failover && (left.len() > 1 || standby.is_some());
        let serving = |index: usize| {
            // `serving` records an outage, so it also runs for the backend at which the request has failed.
            let (cluster, is_probe) = self.backends[index].serving(options)?;
            if options.failed == Some(index) {
                return None;
            }

            let may_fail_over =
                options.failed.is_none() && (has_alternative || (!is_probe && self.may_fall_back(&cluster, options)));
            Some(Choice { index, cluster, is_probe, may_fail_over, is_last_resort: false })
        };

        let is_pinned =
            |index: &usize| Some(self.backends[*index].version(options.parent).as_bytes()) == options.version;
        if options.version.is_some()
            && let Some(choice) = left.iter().find(is_pinned).and_then(serving)
        {
            return Ok(choice);
        }

        let all = left;
        let mut next = Some(first);
        let mut recovering = None;
        while let Some(index) = next {
            match serving(index) {
                Some(_) if !self.has_failover && index != first => return self.last_resort([first], options),
                Some(choice) if self.has_failover && self.is_held_back(&choice, options, rng) => {
                    recovering.get_or_insert(choice);
                }
                Some(choice) => return Ok(choice),
                None => {}
            }
            left.remove(index);
            next = self.draw(left, options, rng);
        }

        let fallback = self.due_fallback(options);
        let substitute = recovering.or_else(|| self.fall_back(fallback?, options)).or_else(|| serving(standby?));
        if let Some(choice) = substitute {
            return Ok(choice);
        }

        if !self.has_failover {
            return self.last_resort([first], options);
        }
        self.last_resort([first].into_iter().chain(all.iter()).chain(fallback).chain(standby), options)
    }

    /// The [`candidates`] without those that would take a request across a second link.
    fn candidates_of(&self, options: &ChoiceOptions<'_>) -> (BackendSet, Option<usize>) {
        let is_transit = |index: &usize| (options.is_transit)(&self.backends[*index].service);
        let (mut weighted, standby) = candidates(&self.backends, options.caller);
        let mut standby = standby.filter(|index| !is_transit(index));

        for index in weighted.iter().filter(is_transit) {
            weighted.remove(index);
            if weighted.len() == 0
                && let Some(standby) = standby.take()
            {
                weighted.insert(standby);
            }
        }
        (weighted, standby)
    }

    /// The first of these backends that has a healthy instance, or else the first that has any instance.
    fn last_resort(
        &self,
        indexes: impl IntoIterator<Item = usize>,
        options: &ChoiceOptions<'_>,
    ) -> Result<Choice, ChoiceError> {
        let mut error = ChoiceError::NoBackend;
        let mut unhealthy = None;
        for index in indexes {
            if let Some(cluster) = self.cluster_of(index, options.parent_cluster, options.clusters, options.now) {
                let is_healthy = cluster.entries().iter().any(|entry| entry.endpoint().is_healthy());
                // A stopping instance can be ejected before gossip reports its stop.
                let is_first_try = options.failed.is_none() && self.other_versions != Some(index);
                let may_fail_over = is_first_try && self.may_fall_back(&cluster, options);
                let choice = Choice { index, cluster, is_probe: false, may_fail_over, is_last_resort: true };
                if is_healthy {
                    return Ok(choice);
                }
                unhealthy.get_or_insert(choice);
            } else if error == ChoiceError::NoBackend {
                error = ChoiceError::NoInstance(index);
            }
        }
        unhealthy.ok_or(error)
    }

    /// One of these backends by weight. With a key, by weighted rendezvous hashing: all nodes agree, and a change of one
    /// weight moves only keys to or from that backend.
    fn draw(&self, among: BackendSet, options: &ChoiceOptions<'_>, rng: &mut impl Rng) -> Option<usize> {
        if among.len() <= 1 {
            return among.iter().next();
        }

        let Some(key) = options.key else {
            let mut point = rng.random_range(0..among.iter().map(|index| self.backends[index].weight).sum::<u32>());
            for index in among.iter() {
                let weight = self.backends[index].weight;
                if point < weight {
                    return Some(index);
                }
                point -= weight;
            }
            return None;
        };

        let distance = |index: usize| {
            let backend = &self.backends[index];
            let (key, name) = match key {
                // A service and its import from a linked mesh have the same name, so the namespace is hashed instead.
                StickyKey::User(key) if backend.is_other_site_of(options.parent) => (key, backend.service.namespace()),
                StickyKey::User(key) => (key, backend.service.name()),
                StickyKey::Release(key) => (key, backend.version(options.parent)),
            };
            (index, key.distance(name.bytes()) / f64::from(backend.weight))
        };
        among.iter().map(distance).min_by(|a, b| a.1.total_cmp(&b.1)).map(|(index, _)| index)
    }

    /// Whether this request skips a backend that is recovering from an outage.
    ///
    /// Such a backend gets its share back step by step. A backend with most of the weight gets it back at once: the
    /// others would carry its load meanwhile.
    fn is_held_back(&self, choice: &Choice, options: &ChoiceOptions<'_>, rng: &mut impl Rng) -> bool {
        let backend = &self.backends[choice.index];
        if choice.is_probe || !backend.has_outage.load(Relaxed) {
            return false;
        }

        let slow_start = if self.share(backend) > 0.5 { Duration::ZERO } else { choice.cluster.policy().slow_start };
        let point = match options.key {
            Some(StickyKey::User(key) | StickyKey::Release(key)) => key.unit(std::iter::empty()),
            None => rng.random(),
        };
        point >= backend.recovered_fraction(slow_start, options.now)
    }
}

/// The weighted backends that share the requests of a caller, and the index of the standby backend.
fn candidates(backends: &[Backend], caller: Option<&ServiceName>) -> (BackendSet, Option<usize>) {
    let mut weighted = BackendSet::default();
    let mut standby = None;
    for (index, backend) in
        backends.iter().enumerate().filter(|(_, backend)| backend.weight > 0 && backend.is_for(caller))
    {
        if backend.is_standby {
            standby = Some(index);
        } else {
            weighted.insert(index);
        }
    }
    (weighted, standby)
}

/// Indexes of backends.
#[derive(Debug, Default, Clone, Copy)]
struct BackendSet(u32);

impl BackendSet {
    const fn insert(&mut self, index: usize) {
        self.0 |= 1 << index;
    }

    const fn remove(&mut self, index: usize) {
        self.0 &= !(1 << index);
    }

    const fn len(self) -> u32 {
        self.0.count_ones()
    }

    fn iter(mut self) -> impl Iterator<Item = usize> {
        std::iter::from_fn(move || {
            let index = (self.0 != 0).then(|| self.0.trailing_zeros() as usize)?;
            self.remove(index);
            Some(index)
        })
    }
}

/// The instances of a service, or those of one version of the parent.
#[derive(Debug)]
pub struct Backend {
    /// Backend name, such as `orders-v2.shop`.
    pub service: ServiceName,
    /// Path of its key in the document.
    pub key: String,
    /// Instances count only if their service has this port.
    pub port: Option<u16>,
    /// A backend with weight 0 is never used.
    pub weight: u32,
    /// Applied after the filters of the rule.
    pub filters: Vec<Filter<Self>>,
    /// A standby is used only while no other backend of the rule can serve.
    pub is_standby: bool,
    /// If set, only callers of this namespace are sent to the backend. The route's signer has no rights in the backend's
    /// namespace, and must not act there with the identity of other callers.
    pub only_for: Option<String>,
    /// Request counters.
    pub counts: Arc<BackendCounts>,
    /// Whether the reference is a Service. References of other kinds have no instances.
    pub is_service: bool,
    /// The namespace has the form `NAMESPACE-at-LINK`, so the backend is an import if that link exists.
    may_be_import: bool,
    /// Whether `outage` is set. Requests to a working backend read this flag and take no lock.
    has_outage: AtomicBool,
    outage: Mutex<Option<Outage>>,
}

/// A time in which requests found that a backend cannot serve.
#[derive(Debug, Clone, Copy)]
struct Outage {
    since: Instant,
    until: Instant,
    probed: Instant,
}

impl Backend {
    /// May requests of this caller be sent there?
    #[must_use]
    pub fn is_for(&self, caller: Option<&ServiceName>) -> bool {
        self.only_for.as_ref().is_none_or(|namespace| caller.is_some_and(|caller| caller.namespace() == namespace))
    }

    /// The label `version` that its name stands for: `v2` for `orders-v2` with the parent `orders`.
    #[must_use]
    pub fn version_label(&self, parent: &ServiceName) -> Option<&str> {
        self.service.path().strip_prefix(parent.path())?.strip_prefix('-')
    }

    /// Its port for a call to these endpoints; 0 stands for the default port.
    #[must_use]
    pub fn port_for(&self, called: &Cluster) -> u16 {
        self.port.or_else(|| Some(called.further_port()?.number)).unwrap_or(0)
    }

    /// The service that its instances offer: `parent` if it stands for a version.
    pub fn serving_service<'s>(
        &'s self,
        parent: &'s ServiceName,
        is_offered: impl Fn(&ServiceName) -> bool,
    ) -> &'s ServiceName {
        let is_version = self.version_label(parent).is_some() && !is_offered(&self.service) && is_offered(parent);
        if is_version { parent } else { &self.service }
    }

    fn is_other_site_of(&self, parent: &ServiceName) -> bool {
        self.may_be_import && self.service.name() == parent.name() && self.service != *parent
    }

    /// Version of the backend in `baggage`.
    #[must_use]
    pub fn version(&self, parent: &ServiceName) -> &str {
        self.version_label(parent).unwrap_or(if self.service == *parent {
            DEFAULT_VERSION
        } else if self.is_other_site_of(parent) {
            self.service.namespace()
        } else {
            self.service.name()
        })
    }

    /// Endpoints of the backend: those of the service with its name, or else those of the parent with its version.
    /// Without a port of its own, it has the port of `parent`.
    #[inline]
    #[must_use]
    pub fn cluster<'c>(
        &self,
        parent: Option<&'c Arc<Cluster>>,
        clusters: &'c Clusters,
        now: Instant,
    ) -> Option<&'c Arc<Cluster>> {
        let port = self.port.or_else(|| Some(parent?.further_port()?.number));
        let at_port = |service: &ServiceName| Some(clusters.cluster(service)?.for_port(Port::tcp(port.unwrap_or(0))));
        let of_version = || {
            let service = parent?.service();
            let all = if self.port.is_some() { at_port(service)? } else { parent? };
            all.of_version(self.version_label(service)?, now)
        };

        // As in a call to its cluster IP, a port that the imported service lacks leads to the default port.
        if self.is_service
            && let Some(imported) = clusters.imported(&self.service)
        {
            return at_port(imported);
        }

        let cluster = at_port(&self.service).or_else(of_version)?;
        (self.is_service && port.is_none_or(|port| cluster.has_port(port))).then_some(cluster)
    }

    /// Endpoints of the backend if it can take a request now, and whether that is a probe.
    #[inline]
    fn serving(&self, options: &ChoiceOptions<'_>) -> Option<(Arc<Cluster>, bool)> {
        // A container before its first passed check is healthy only so that it can be the last resort. Its tier is quicker to test than its label.
        let is_checked = |entry: &Entry| entry.endpoint().tier == 0 || !entry.endpoint().is_unchecked();

        let cluster = self.cluster(options.parent_cluster, options.clusters, options.now);
        self.serving_at(cluster.filter(|cluster| cluster.entries().iter().any(is_checked)), options)
    }

    /// Like [`Self::serving`], for a backend that stands for these endpoints.
    #[inline]
    fn serving_at(&self, cluster: Option<&Arc<Cluster>>, options: &ChoiceOptions<'_>) -> Option<(Arc<Cluster>, bool)> {
        let now = options.now;
        let availability =
            cluster.map_or(Availability::None, |cluster| cluster.availability(options.is_unreachable, now));
        if availability == Availability::Usable {
            return Some((Arc::clone(cluster?), false));
        }

        let half_open = if availability == Availability::HalfOpen { cluster } else { None };
        Some((self.on_outage(half_open, options)?, true))
    }

    /// Records that the backend cannot serve. Returns the endpoints that are half open, if a probe is due.
    #[cold]
    fn on_outage(&self, half_open: Option<&Arc<Cluster>>, options: &ChoiceOptions<'_>) -> Option<Arc<Cluster>> {
        let mut outage = self.outage.lock();
        let now = options.now;
        self.has_outage.store(true, Relaxed);
        let outage = outage.get_or_insert(Outage { since: now, until: now, probed: now });
        outage.until = now;

        let cluster = half_open?;
        let is_repeatable = options.is_safe || cluster.policy().retry.repeatable;
        let interval = if is_repeatable { PROBE_INTERVAL } else { UNREPEATABLE_PROBE_INTERVAL };
        if now < outage.probed + interval {
            return None;
        }
        outage.probed = now;
        Some(Arc::clone(cluster))
    }

    /// Fraction of its share that it gets after an outage. The return takes no longer than the outage did.
    fn recovered_fraction(&self, slow_start: Duration, now: Instant) -> f64 {
        let mut outage = self.outage.lock();
        if let Some(Outage { since, until, .. }) = *outage {
            let elapsed = now.saturating_duration_since(until);
            let length = slow_start.min(until - since);
            if elapsed < length {
                return elapsed.div_duration_f64(length);
            }
        }
        *outage = None;
        self.has_outage.store(false, Relaxed);
        1.0
    }
}

impl fmt::Display for Backend {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.service.fmt(f)
    }
}
