//! The current problem of each service.
//!
//! A symptom is what callers notice, and a fault is something wrong with an endpoint. A problem is masked if the service
//! has a fault but no symptom.

use std::collections::BTreeMap;
use std::time::Duration;

use super::Diagnosis;
use super::endpoints::ServiceHealth;
use super::problem::{
    Cause, Dependency, Evidence, FAILING_SHARE, Finding, MeshProblem, SLOW_REQUESTS_PER_LOSS, Severity, Step, Symptom,
};
use super::symptoms::{failing_since, slow_since, timeouts_since};
use super::versions::WorseVersion;
use crate::mesh::{Mesh, Traffic};
use crate::text::{calls_noun, latency, percent};
use crate::windows::RECENT;

/// The first half of a headline.
struct Effect {
    severity: Severity,
    text: String,
    since: u64,
    /// Recent calls that were lost, plus a fraction of the slow ones. `None` if callers do not notice the problem.
    harm: Option<u64>,
}

impl Diagnosis<'_> {
    pub(super) fn of_services(&self) -> Vec<MeshProblem> {
        let mut versions = self.worse_versions();
        let of_service = |name: &String| Some((name.clone(), self.of_service(name, versions.remove(&**name))?));
        let mut problems: BTreeMap<_, _> = self.mesh.catalog.services.keys().filter_map(of_service).collect();

        // A symptom that would be no problem by itself becomes one if a caller suffers from it.
        let mut dependencies: Vec<_> = problems.values().filter_map(|problem| problem.dependency.clone()).collect();
        while let Some(Dependency { service, symptom, since, .. }) = dependencies.pop() {
            if problems.get(&service).is_none_or(|problem| problem.is_masked)
                && let Some((health, symptom)) = self.health(&service).zip(symptom)
            {
                let problem = self.with_symptom(&health, symptom, since);
                dependencies.extend(problem.dependency.clone());
                problems.insert(service, problem);
            }
        }

        problems.into_values().collect()
    }

    fn of_service(&self, name: &str, version: Option<WorseVersion>) -> Option<MeshProblem> {
        let health = self.health(name)?;
        let traffic = health.traffic;

        let timeouts = timeouts_since(traffic);
        let is_mostly_timeouts = timeouts.is_some() && traffic.recent.timed_out > traffic.recent.failures();
        let symptoms = [
            (Symptom::Failures, if is_mostly_timeouts { None } else { failing_since(traffic) }),
            (Symptom::NoEndpoint, health.out_since()),
            (Symptom::Timeouts, timeouts),
            (Symptom::Slowness, slow_since(traffic)),
        ];

        let problem =
            symptoms.into_iter().find_map(|(symptom, since)| Some(self.with_symptom(&health, symptom, since?)));

        let problem = match (problem, version) {
            (Some(problem), Some(version)) => {
                Some(MeshProblem { cause: format!("{}; {}", problem.cause, version.cause.text), ..problem })
            }
            (None, Some(version)) => Some(self.with_worse_version(&health, version)),
            (problem, None) => problem.or_else(|| self.with_masked_fault(&health)),
        };

        match (problem, self.serving_losers(&health)) {
            (Some(problem), Some(losers)) => {
                Some(MeshProblem { cause: format!("{}; {}", problem.cause, losers.text), ..problem })
            }
            (None, Some(losers)) => Some(with_serving_losers(self.mesh, &health, losers)),
            (problem, None) => problem,
        }
    }

    /// The problem of a service with a worse version but no symptom: the version's share is too small, or retries hide it.
    fn with_worse_version(&self, health: &ServiceHealth<'_>, version: WorseVersion) -> MeshProblem {
        let WorseVersion { effect, mut cause, harm } = version;
        if let Some(fault) = health.fault(cause.kind) {
            let known = self.cause_of_fault(health, fault);
            cause = Finding { text: format!("{}; {}", known.text, cause.text), ..known };
        }

        let effect =
            Effect { severity: Severity::Degraded, text: effect.to_owned(), since: cause.at, harm: Some(harm) };
        problem(self.mesh, health, effect, cause)
    }

    fn with_symptom(&self, health: &ServiceHealth<'_>, symptom: Symptom, since: u64) -> MeshProblem {
        let traffic = health.traffic;

        // The live window gives the steadier share, unless the symptom began within it.
        let fills_window = self.mesh.seconds == 3 * RECENT && since + self.mesh.seconds <= self.mesh.now;
        let counts = if fills_window { &traffic.window } else { &traffic.recent };
        let share = counts.share(counts.losses());
        let by_share = if share >= FAILING_SHARE { Severity::Failing } else { Severity::Degraded };

        let (severity, text) = match symptom {
            Symptom::Failures => (by_share, format!("fails {} of {}", percent(share), calls_noun(&traffic.window))),
            Symptom::NoEndpoint => (Severity::Failing, health.worst_port.remainder()),
            Symptom::Timeouts => {
                (by_share, format!("lets {} of requests time out", percent(counts.share(counts.abandoned))))
            }
            Symptom::Silence => (Severity::Degraded, "keeps its callers waiting".to_owned()),
            Symptom::Slowness => (Severity::Degraded, slowness(traffic.recent.quantile(0.95), traffic.usual_p95)),
            Symptom::SlowTcp => (Severity::Degraded, tcp_slowness(traffic)),
        };

        let harm = traffic.recent.losses().saturating_add(traffic.recent.slow / SLOW_REQUESTS_PER_LOSS);
        problem(
            self.mesh,
            health,
            Effect { severity, text, since, harm: Some(harm) },
            self.cause(health, symptom, since),
        )
    }

    /// An endpoint has a fault, and callers do not notice it.
    fn with_masked_fault(&self, health: &ServiceHealth<'_>) -> Option<MeshProblem> {
        let fault = health.faults.first()?;
        let text = match fault.kind {
            Cause::Overload => "has an overloaded endpoint".to_owned(),
            Cause::ProgramErrors => "has a failing endpoint".to_owned(),
            Cause::ProgramSlow => "has a slow endpoint".to_owned(),
            Cause::Ejected => "has an ejected endpoint".to_owned(),
            _ => health.worst_port.remainder(),
        };

        let effect = Effect { severity: Severity::Degraded, text, since: fault.at, harm: None };
        Some(problem(self.mesh, health, effect, self.cause_of_fault(health, fault)))
    }
}

/// Only demoted versions serve, and callers do not notice it.
fn with_serving_losers(mesh: &Mesh, health: &ServiceHealth<'_>, losers: Finding) -> MeshProblem {
    let text = "runs on a demoted version".to_owned();
    problem(mesh, health, Effect { severity: Severity::Degraded, text, since: losers.at, harm: None }, losers)
}

fn problem(mesh: &Mesh, health: &ServiceHealth<'_>, effect: Effect, cause: Finding) -> MeshProblem {
    let ServiceHealth { name, traffic, faults, worst_port, .. } = health;
    let Effect { severity, text, since, harm } = effect;
    let is_masked = harm.is_none();
    let evidence = Evidence::Service((*name).to_owned());

    let mut steps = vec![cause.step()];
    let mut add = |at: u64, text: String| steps.push(Step { at: at.max(cause.at), text, evidence: evidence.clone() });
    if cause.kind.is_loss() && !worst_port.is_out() && !is_masked {
        add(cause.at, format!("{name} {}", worst_port.remainder()));
    }
    if let Some(overload) = faults.iter().find(|fault| fault.kind == Cause::Overload && cause.kind != fault.kind) {
        add(overload.at, overload.text.clone());
    }
    add(since, format!("{name} {text}"));
    if is_masked && traffic.recent.calls() > 0 && traffic.recent.losses() == 0 {
        // A member that does not respond may be behind a partition, where all its calls fail.
        let scope = if mesh.missing.is_empty() { "" } else { " of the members that respond" };
        add(since, format!("other endpoints serve all {}{scope}", calls_noun(&traffic.window)));
    }

    MeshProblem {
        severity,
        kind: cause.kind,
        service: Some((*name).to_owned()),
        subject: (*name).to_owned(),
        effect: text,
        since,
        cause: cause.text,
        steps,
        evidence,
        harm: harm.unwrap_or(0),
        is_masked,
        dependency: cause.dependency,
    }
}

/// Describes slowness. The numbers are left out if too few calls are slow to double the p95.
fn slowness(p95: Option<Duration>, usual_micros: u64) -> String {
    let usual = Duration::from_micros(usual_micros);
    match p95 {
        Some(p95) if p95 > 2 * usual => format!("is slow (p95 {}, usually {})", latency(p95), latency(usual)),
        _ => "keeps callers waiting".to_owned(),
    }
}

/// Describes slow TCP responses. The p95 is left out while a response has waited longer, because it would then mislead.
fn tcp_slowness(traffic: &Traffic) -> String {
    let tcp = traffic.tcp.clone().unwrap_or_default();
    let longest_wait = tcp.overdue.into_iter().max().unwrap_or(0);
    let p95 = traffic.recent.tcp_times().quantile(0.95).filter(|p95| p95.as_secs() >= longest_wait);
    slowness(p95, tcp.usual_p95)
}
