//! Compares the versions that share the requests for a service, and finds routes to versions that do not run or are demoted.

use std::collections::{BTreeMap, BTreeSet};

use super::Diagnosis;
use super::endpoints::ServiceHealth;
use super::problem::{Cause, Evidence, Finding, SLOW_REQUESTS_PER_LOSS};
use crate::Counts;
use crate::comparison::{Comparison, Criterion, Tolerance};
use crate::mesh::{Endpoint, RouteBackend, Service, Traffic};
use crate::node_history::MIN_SLOWDOWN;
use crate::windows::MINUTE;

/// Wider than the tolerance of a release, because no user has requested this comparison.
const TOLERANCE: Tolerance = Tolerance { share: 0.05, slowdown: 2.0, delay: MIN_SLOWDOWN };
/// More versions than this are not compared.
const MAX_VERSIONS: usize = 16;

/// A version that does worse than the others.
pub(super) struct WorseVersion {
    /// Such as `has a slow version`.
    pub(super) effect: &'static str,
    pub(super) cause: Finding,
    /// Recent attempts that the version has failed or rejected, or a fraction of its slow ones.
    pub(super) harm: u64,
}

/// The attempts at the ready instances of a backend.
struct Candidate<'m> {
    name: &'m str,
    service: &'m str,
    traffic: Traffic,
}

impl<'m> Diagnosis<'m> {
    /// The worse version of each service that has one, by service name.
    pub(super) fn worse_versions(&self) -> BTreeMap<&'m str, WorseVersion> {
        let catalog = &self.mesh.catalog;
        let of_backend = |backend: &'m RouteBackend| {
            let name = backend.version.as_ref().unwrap_or(&backend.name);
            Some(self.candidate(name, backend.service.as_ref()?, backend.version.as_deref()))
        };
        let splits = catalog.rules.iter().filter(|rule| rule.backends.len() > 1);
        let mut groups: Vec<Vec<_>> =
            splits.map(|rule| rule.backends.iter().filter_map(of_backend).collect()).collect();

        // Without a route, all versions get the same kind of requests.
        let routed: BTreeSet<_> = catalog.rules.iter().map(|rule| &rule.parent).collect();
        for (name, service) in catalog.services.iter().filter(|(name, _)| !routed.contains(name)) {
            let versions: BTreeSet<_> = service.versions.values().collect();
            if (2..=MAX_VERSIONS).contains(&versions.len()) {
                groups.push(versions.into_iter().map(|version| self.candidate(version, name, Some(version))).collect());
            }
        }

        let of_group = |group: &[Candidate<'m>]| {
            group.iter().find_map(|suspect| Some((suspect.service, self.compare(suspect, group)?)))
        };
        groups.iter().filter_map(|group| of_group(group)).collect()
    }

    fn candidate(&self, name: &'m str, service: &'m str, version: Option<&str>) -> Candidate<'m> {
        let mut traffic = Traffic::default();

        if let Some(offered) = self.mesh.catalog.services.get(service) {
            for (id, state) in &offered.endpoints {
                let has_version = version.is_none() || offered.versions.get(id).map(String::as_str) == version;
                if has_version
                    && id.port.is_empty()
                    && *state == Endpoint::Ready
                    && let Some(program) = self.mesh.program(service, id).filter(|program| !program.is_shared)
                {
                    traffic.add(&program.traffic);
                }
            }
        }
        Candidate { name, service, traffic }
    }

    /// Compares `suspect` with the rest of its group.
    ///
    /// A difference must be certain in the window or in the last 10 s, and must still show in the last 10 s. The window is
    /// needed for a version with few requests.
    fn compare(&self, suspect: &Candidate<'_>, group: &[Candidate<'_>]) -> Option<WorseVersion> {
        let others = || group.iter().filter(|other| other.name != suspect.name && other.traffic.window.requests > 0);
        let regressions = |period: fn(&Traffic) -> &Counts| {
            let mut rest = Counts::default();
            others().for_each(|other| rest.add(period(&other.traffic)));

            let mut comparison = Comparison::default();
            comparison.add(&[period(&suspect.traffic).clone(), rest]);
            comparison.regressions(&TOLERANCE)
        };

        let recent = regressions(|traffic| &traffic.recent);
        let of_window = if self.mesh.seconds <= MINUTE { regressions(|traffic| &traffic.window) } else { Vec::new() };
        let goes_on = |criterion| recent.iter().any(|regression| regression.criterion == criterion);
        let worst = recent
            .iter()
            .chain(&of_window)
            .find(|regression| regression.is_certain && goes_on(regression.criterion))?;

        let Traffic { recent: counts, failing, slow, .. } = &suspect.traffic;
        let (effect, kind, run, harm) = match worst.criterion {
            Criterion::Failures => ("has a failing version", Cause::ProgramErrors, *failing, counts.failed),
            Criterion::Timeouts => ("has a slow version", Cause::ProgramSlow, *slow, counts.cancelled),
            Criterion::ClientErrors => {
                ("has a version that rejects requests", Cause::ProgramErrors, None, counts.client_errors)
            }
            Criterion::Latency(_) | Criterion::Unanswered => {
                let slow_requests = counts.latencies().slower_than(MIN_SLOWDOWN);
                ("has a slow version", Cause::ProgramSlow, *slow, slow_requests / SLOW_REQUESTS_PER_LOSS)
            }
        };

        let since = run.map_or(self.mesh.now.saturating_sub(self.mesh.seconds.min(MINUTE)), |run| run.first);
        let text = worst.describe(suspect.name, &starling_proto::joined(others().map(|other| other.name)));
        let evidence = Evidence::Logs { service: suspect.service.to_owned(), node: None };
        Some(WorseVersion { effect, cause: Finding::new(kind, since, text, evidence), harm })
    }

    /// The versions of a service that have lost their release, and serve as its last resort.
    pub(super) fn serving_losers(&self, health: &ServiceHealth<'_>) -> Option<Finding> {
        let rules = self.mesh.catalog.rules.iter().filter(|rule| rule.parent == health.name);
        let demoted = rules.flat_map(|rule| &rule.backends).filter(|backend| backend.is_demoted);

        let is_ready = |version: &&String| {
            let Service { endpoints, versions, .. } = health.service;
            versions.iter().any(|(id, label)| label == *version && endpoints.get(id) == Some(&Endpoint::Ready))
        };
        let losers: BTreeSet<_> = demoted.filter_map(|backend| backend.version.as_ref()).filter(is_ready).collect();
        if losers.is_empty() {
            return None;
        }

        let last_exit = self.exits.get(health.name).and_then(|exits| exits.last());
        let since = last_exit.map_or(self.start_of_history(), |exit| exit.at / 1_000);
        let text = format!(
            "version {} is demoted, but serves because no other version is ready",
            starling_proto::joined(losers)
        );
        Some(Finding::new(Cause::Mesh, since, text, Evidence::Service(health.name.to_owned())))
    }

    /// A route of the service that leads to a backend without instances.
    pub(super) fn route_to_nowhere(&self, service: &str, since: u64) -> Option<Finding> {
        let mut rules = self.mesh.catalog.rules.iter().filter(|rule| rule.parent == service);
        let (rule, backend) =
            rules.find_map(|rule| Some((rule, rule.backends.iter().find(|backend| backend.service.is_none())?)))?;

        let text = format!("{} leads to {}, which has no instance", rule.route, backend.name);
        Some(Finding::new(Cause::Mesh, since, text, Evidence::Service(service.to_owned())))
    }
}
