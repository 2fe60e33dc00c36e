//! Finds what is wrong in the mesh, since when, and why.
//!
//! An *effect* is what callers notice: failures, refusals, slow responses. A *fault* is something wrong with an endpoint.
//! Each service has at most one problem: its effect, with the fault that fits the errors. A service that fails because one
//! that it calls fails ranks below that one.

mod endpoints;
mod refusals;

use std::cell::OnceCell;
use std::collections::BTreeMap;
use std::time::Duration;

use serde::Serialize;
use starling_proto::{ErrorCode, IndexMap};

use crate::mesh::{Call, Member, MemberState, Mesh, Service, Traffic};
use crate::message::{EventKind, FailedAttempts, Run};
use crate::node_history::{ABANDONED_ONE_OF, RECENT};
use crate::{Counts, EndpointId};

/// Share of failed calls from which a service is degraded.
pub(crate) const DEGRADED_SHARE: f64 = 0.001;
/// Share of failed calls from which a service is failing.
pub const FAILING_SHARE: f64 = 0.01;
/// Members that went down within this many seconds count as one outage.
const OUTAGE_SECONDS: u64 = 15;
/// A fault may have caused an overload if it began at most this many seconds before.
const OVERLOAD_DELAY: u64 = 120;
/// Failures that are over stay in the list for this long, in seconds.
const ENDED_SECONDS: u64 = 900;
/// Maximum number of names in a sentence, and of steps of a problem.
const MAX_NAMES: usize = 3;
const MAX_STEPS: usize = 6;
/// Maximum length of a call chain along which causes are followed.
const MAX_DEPTH: usize = 16;

/// Something that needs attention. Its headline is "{subject} {effect} since {since}: {cause}".
#[derive(Debug, Clone, PartialEq)]
pub struct MeshProblem {
    /// How bad it is.
    pub severity: Severity,
    /// Kind of the cause.
    pub kind: Cause,
    /// The service that it concerns.
    pub service: Option<String>,
    /// Such as `orders`, or `host c`.
    pub subject: String,
    /// Such as `fails 3 % of requests`.
    pub effect: String,
    /// Start, in Unix seconds.
    pub since: u64,
    /// Such as `host c does not respond`.
    pub cause: String,
    /// From cause to effect.
    pub steps: Vec<Step>,
    /// Where to look for details.
    pub evidence: Evidence,
    /// The called service whose problem causes this one.
    dependency: Option<String>,
}

/// How bad a problem is.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum Severity {
    /// The problem has ended.
    Ok,
    /// Few calls fail, they are slow, or the mesh hides a fault.
    Degraded,
    /// A policy or a quota refuses calls.
    Refused,
    /// At least 1 % of the calls fail.
    Failing,
}

/// Kinds of causes. Those that explain more come first.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "kebab-case")]
pub enum Cause {
    /// The certificate of a host has expired.
    CertificateExpired,
    /// Hosts do not reach each other.
    Partition,
    /// A host does not respond.
    HostDown,
    /// A program accepts no connections.
    ProgramStopped,
    /// A program accepts requests, and sends no responses.
    ProgramHangs,
    /// A program fails its health check.
    HealthCheck,
    /// A program is at its concurrency limit.
    Overload,
    /// A policy refuses the calls.
    Policy,
    /// A quota refuses the calls.
    Quota,
    /// A program responds with status 5xx.
    ProgramErrors,
    /// A program responds slowly.
    ProgramSlow,
    /// An error of the mesh without a known fault, or time that passes between the hosts.
    Mesh,
    /// A service that it calls has a problem.
    Dependency,
    /// A certificate ends soon.
    CertificateEnds,
    /// The failures are over.
    Ended,
}

impl Cause {
    /// Whether an endpoint with this fault serves nothing.
    pub fn is_loss(self) -> bool {
        self <= Self::HealthCheck
    }
}

/// A link in the chain from cause to effect.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Step {
    /// Unix seconds.
    pub at: u64,
    /// Description.
    pub text: String,
    /// Where to look for details.
    pub evidence: Evidence,
}

/// The data that shows the details of a problem.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Evidence {
    /// The endpoints and calls of this service.
    Service(String),
    /// The state of this member.
    Member(String),
    /// The traces of this service.
    Traces(String),
    /// Log lines.
    Logs {
        /// The service that wrote them.
        service: String,
        /// `None` for all nodes.
        node: Option<String>,
    },
    /// The authorization policies.
    Policy,
}

impl MeshProblem {
    /// One line for the terminal; `None` if the problem is over.
    pub fn headline(&self) -> Option<String> {
        (self.severity > Severity::Ok).then(|| format!("{} {}: {}", self.subject, self.effect, self.cause))
    }
}

/// Something wrong with an endpoint, or the explanation of an effect.
#[derive(Debug, Clone)]
pub struct Finding {
    /// Kind of the cause.
    pub kind: Cause,
    /// Start, in Unix seconds.
    pub at: u64,
    /// A clause about the service, such as `its program on host b accepts no connections`.
    pub text: String,
    evidence: Evidence,
    dependency: Option<String>,
    /// For a fault of a program: its endpoint, and what it does.
    program: Option<(EndpointId, String)>,
}

impl Finding {
    const fn new(kind: Cause, at: u64, text: String, evidence: Evidence) -> Self {
        Self { kind, at, text, evidence, dependency: None, program: None }
    }

    fn step(&self) -> Step {
        Step { at: self.at, text: self.text.clone(), evidence: self.evidence.clone() }
    }
}

/// All problems of the mesh, worst first.
pub(crate) fn diagnose(mesh: &Mesh) -> Vec<MeshProblem> {
    let diagnosis = Diagnosis::new(mesh);
    let services = mesh.catalog.services.iter().filter_map(|(name, service)| diagnosis.of_service(name, service));
    let refusals = mesh
        .calls
        .iter()
        .flat_map(|(pair, call)| [refusals::by_policy(pair, call), refusals::by_quota(pair, call)])
        .flatten();
    let mut problems: Vec<MeshProblem> = services.chain(refusals).collect();
    problems.extend(diagnosis.of_members());
    rank(mesh, problems)
}

/// The mesh, with the indexes that the rules need.
pub struct Diagnosis<'m> {
    mesh: &'m Mesh,
    /// The calls of each service to others. Built on first use: pages do not need it.
    calls_from: OnceCell<IndexMap<&'m str, Vec<(&'m str, &'m Call)>>>,
    /// Failed attempts by service and node of the endpoint, with the calling node.
    attempts: BTreeMap<(&'m str, &'m str), Vec<(&'m str, &'m FailedAttempts)>>,
    /// Time of the last change of health, by kind, service and endpoint.
    health_events: BTreeMap<(&'m str, String, EndpointId), u64>,
    /// Time of the last start of each agent.
    starts: BTreeMap<&'m str, u64>,
    /// Why each member that is down does not respond.
    outages: BTreeMap<&'m str, Finding>,
}

impl<'m> Diagnosis<'m> {
    /// Indexes the failed attempts, events and outages.
    pub fn new(mesh: &'m Mesh) -> Self {
        let mut attempts = BTreeMap::<_, Vec<_>>::new();
        for (caller, state) in &mesh.nodes {
            for failed in &state.attempts {
                attempts.entry((&*failed.service, &*failed.node)).or_default().push((&**caller, failed));
            }
        }

        let mut health_events = BTreeMap::new();
        let mut starts = BTreeMap::new();
        for event in &mesh.events {
            if event.is(EventKind::Start) {
                starts.insert(&*event.node, event.at / 1_000);
            } else if [EventKind::Healthy, EventKind::Unhealthy, EventKind::Standby]
                .into_iter()
                .any(|kind| event.is(kind))
                && let Some((service, id)) = event.endpoints().next()
            {
                health_events.insert((&*event.kind, service, id), event.at / 1_000);
            }
        }

        let down: Vec<_> = mesh.catalog.members.iter().filter(|(_, member)| member.is_down()).collect();
        let outages = down.iter().map(|(node, member)| (&***node, outage(mesh, node, member, &down))).collect();
        Self { mesh, calls_from: OnceCell::new(), attempts, health_events, starts, outages }
    }

    fn calls_from(&self, service: &str) -> Option<&[(&'m str, &'m Call)]> {
        let index = || {
            let mut by_source = IndexMap::<_, Vec<_>>::default();
            for (pair, call) in &self.mesh.calls {
                by_source.entry(&*pair.source).or_default().push((&*pair.destination, call));
            }
            by_source
        };
        self.calls_from.get_or_init(index).get(service).map(Vec::as_slice)
    }

    fn of_service(&self, name: &str, service: &Service) -> Option<MeshProblem> {
        let ports = self.of_ports(name, service);
        let faults: Vec<Finding> = ports.iter().flat_map(|port| port.faults.clone()).collect();
        let worst = ports.into_iter().min_by_key(|port| (!port.is_out(), port.faults.is_empty())).unwrap_or_default();

        let idle = Traffic::default();
        let traffic = self.mesh.traffic.get(name).unwrap_or(&idle);
        let calls = if traffic.window.connections > traffic.window.requests { "connections" } else { "requests" };

        // An endpoint has a fault, and callers do not notice it.
        let mut is_masked = false;
        let (severity, effect, since, cause) = if let Some(run) =
            active(traffic.failing).filter(|_| is_failing(traffic))
        {
            let share = current(traffic, run, self.mesh).failure_share();
            let severity = if share >= FAILING_SHARE { Severity::Failing } else { Severity::Degraded };
            let cause = self.cause_of_failures(name, service, traffic, run.first, &faults);
            (severity, format!("fails {} of {calls}", percent(share)), run.first, cause)
        } else if worst.is_out() {
            (Severity::Failing, worst.remainder(), worst.faults[0].at, worst.faults[0].clone())
        } else if let Some(since) = timeouts_since(traffic) {
            let text = "its responses come too late; the cause is unknown".to_owned();
            let unknown = Finding::new(Cause::ProgramSlow, since, text, Evidence::Traces(name.to_owned()));
            let loss = faults.iter().find(|fault| fault.kind.is_loss()).cloned();
            let cause = loss.or_else(|| self.dependency(name, since)).unwrap_or(unknown);

            let share = percent(traffic.recent.abandoned as f64 / traffic.recent.requests.max(1) as f64);
            (Severity::Failing, format!("lets {share} of requests time out"), since, cause)
        } else if let Some(since) = slow_since(traffic) {
            let (now, usual) =
                (traffic.recent.quantile(0.95).unwrap_or_default(), Duration::from_micros(traffic.usual_p95));
            let between = || {
                let text = "the time passes between the hosts or in retries, not in its program".to_owned();
                Finding::new(Cause::Mesh, since, text, Evidence::Traces(name.to_owned()))
            };
            let cause = self
                .dependency(name, since)
                .or_else(|| faults.iter().find(|fault| fault.kind != Cause::ProgramErrors).cloned())
                .unwrap_or_else(between);
            (Severity::Degraded, format!("is slow (p95 {}, usually {})", latency(now), latency(usual)), since, cause)
        } else if let Some(fault) = faults.first() {
            is_masked = true;
            let effect = match fault.kind {
                Cause::Overload => "has an overloaded endpoint".to_owned(),
                Cause::ProgramErrors => "has a failing endpoint".to_owned(),
                Cause::ProgramSlow => "has a slow endpoint".to_owned(),
                _ => worst.remainder(),
            };
            let dependency = self.dependency(name, fault.at).filter(|_| fault.kind >= Cause::ProgramErrors);
            (Severity::Degraded, effect, fault.at, dependency.unwrap_or_else(|| fault.clone()))
        } else {
            let run = traffic.failing.filter(|run| run.last + ENDED_SECONDS > self.mesh.now && !run.is_active)?;
            let text = format!("none has failed for {}", duration(self.mesh.now - run.last));
            let effect = format!("failed {} of its {calls}", run.calls);
            (
                Severity::Ok,
                effect,
                run.first,
                Finding::new(Cause::Ended, run.last, text, Evidence::Traces(name.to_owned())),
            )
        };

        let evidence = Evidence::Service(name.to_owned());
        let mut steps = vec![cause.step()];
        let mut add =
            |at: u64, text: String| steps.push(Step { at: at.max(cause.at), text, evidence: evidence.clone() });
        if cause.kind.is_loss() && !worst.is_out() && !is_masked {
            add(cause.at, format!("{name} {}", worst.remainder()));
        }
        if let Some(overload) = faults.iter().find(|fault| fault.kind == Cause::Overload && cause.kind != fault.kind) {
            add(overload.at, overload.text.clone());
        }
        add(since, format!("{name} {effect}"));
        if is_masked && !worst.is_out() && traffic.recent.calls() > 0 && traffic.recent.failures() == 0 {
            add(since, format!("other endpoints serve all {calls}"));
        }
        let Finding { kind, text, dependency, .. } = cause;
        let (service, subject) = (Some(name.to_owned()), name.to_owned());
        Some(MeshProblem { severity, kind, service, subject, effect, since, cause: text, steps, evidence, dependency })
    }

    /// A fault counts only if it can lead to the errors that callers get.
    fn cause_of_failures(
        &self,
        name: &str,
        service: &Service,
        traffic: &Traffic,
        since: u64,
        faults: &[Finding],
    ) -> Finding {
        let find = |fits: &dyn Fn(&Finding) -> bool| faults.iter().find(|fault| fits(fault)).cloned();
        let plain = |kind, text: &str| Finding::new(kind, since, text.to_owned(), Evidence::Traces(name.to_owned()));
        match main_error(&traffic.recent) {
            None => self.dependency(name, since).unwrap_or_else(|| {
                let failing = service.endpoints.keys().filter(|id| {
                    self.mesh.program(name, id).is_some_and(|program| program.traffic.recent.program_failures() > 0)
                });
                let place = Some(hosts(failing)).filter(|hosts| !hosts.is_empty());
                let text = format!(
                    "its program{} responds with errors",
                    place.map_or_else(String::new, |at| format!(" on {at}"))
                );
                Finding::new(Cause::ProgramErrors, since, text, Evidence::Logs { service: name.to_owned(), node: None })
            }),
            Some(ErrorCode::Overloaded) => find(&|fault| fault.kind.is_loss() && fault.at + OVERLOAD_DELAY >= since)
                .or_else(|| self.dependency(name, since))
                .or_else(|| find(&|fault| fault.kind == Cause::Overload))
                .unwrap_or_else(|| plain(Cause::Overload, "its endpoints are at their limits")),
            Some(ErrorCode::Deadline | ErrorCode::TryTimeout) => find(&|fault| fault.kind.is_loss())
                .or_else(|| self.dependency(name, since))
                .or_else(|| find(&|_| true))
                .unwrap_or_else(|| plain(Cause::ProgramSlow, "its responses come after the timeout")),
            Some(code) => find(&|_| true).unwrap_or_else(|| match code {
                ErrorCode::NoSuchService if service.endpoints.is_empty() => plain(Cause::Mesh, "no host offers it"),
                code => plain(Cause::Mesh, &format!("callers get the error {code}")),
            }),
        }
    }

    /// A service that `name` calls, and whose trouble explains that of `name`: failures before slowness.
    fn dependency(&self, name: &str, since: u64) -> Option<Finding> {
        let trouble = |(called, call): &(&str, &Call)| {
            let (traffic, endpoints) =
                (&call.traffic, self.mesh.catalog.services.get(*called).map(|one| &one.endpoints));
            let hangs = |id: &EndpointId| self.mesh.program(called, id)?.hangs_since.filter(|_| traffic.open > 0);
            let (rank, at, text) = if let Some(run) = active(traffic.failing).filter(|_| is_failing(traffic)) {
                (0, run.first, "which fails")
            } else if let Some(run) = active(traffic.refused) {
                (1, run.first, "and a policy refuses that")
            } else if let Some(run) = active(traffic.over_quota) {
                (1, run.first, "and a quota refuses that")
            } else if let Some(at) = endpoints.and_then(|endpoints| endpoints.keys().find_map(hangs)) {
                (2, at, "which does not respond")
            } else if let Some(at) = timeouts_since(traffic) {
                (2, at, "which responds too late")
            } else {
                (3, slow_since(traffic)?, "which is slow")
            };
            let fault = Finding::new(
                Cause::Dependency,
                at,
                format!("it calls {called}, {text}"),
                Evidence::Service((*called).to_owned()),
            );
            Some((rank, at.abs_diff(since), Finding { dependency: Some((*called).to_owned()), ..fault }))
        };
        let others = self.calls_from(name)?.iter().filter(|(called, _)| *called != name);
        others.filter_map(trouble).min_by_key(|(rank, distance, _)| (*rank, *distance)).map(|(.., fault)| fault)
    }

    /// Hosts that are down and have no endpoint to be named with, and certificates.
    fn of_members(&self) -> Vec<MeshProblem> {
        let problem = |node: &str, effect: &str, fault: Finding| MeshProblem {
            severity: Severity::Degraded,
            kind: fault.kind,
            service: None,
            subject: format!("host {node}"),
            effect: effect.to_owned(),
            since: fault.at,
            steps: vec![fault.step()],
            cause: fault.text,
            evidence: fault.evidence,
            dependency: None,
        };
        let mut unnamed = self.outages.clone();
        for id in self.mesh.catalog.services.values().flat_map(|service| service.endpoints.keys()) {
            unnamed.remove(&*id.node);
        }
        let down = unnamed.into_iter().map(|(node, fault)| problem(node, "is down", fault));
        let ending = self.mesh.nodes.iter().filter(|(_, state)| !state.certificate_problem.is_empty());
        let ending = ending.map(|(node, state)| {
            let end = self.mesh.catalog.members.get(node).map_or(0, |member| member.certificate);
            let (kind, effect) = match end.checked_sub(self.mesh.now) {
                Some(left) => (Cause::CertificateEnds, format!("has a certificate that ends in {}", duration(left))),
                None => (Cause::CertificateExpired, "has no valid certificate".to_owned()),
            };
            let at = end.min(self.mesh.now);
            problem(
                node,
                &effect,
                Finding::new(kind, at, state.certificate_problem.clone(), Evidence::Member(node.to_owned())),
            )
        });
        down.chain(ending).collect()
    }
}

/// Why a member is down. Seen from outside, one host that is cut off looks like one that crashed.
fn outage(mesh: &Mesh, node: &str, member: &Member, down: &[(&String, &Member)]) -> Finding {
    let (this, members) = (&*mesh.catalog.node, &mesh.catalog.members);
    let has_expired =
        |one: &Member| one.certificate > 0 && one.certificate <= mesh.now.min(member.since + OUTAGE_SECONDS);
    let expired = [this, node].into_iter().find(|name| members.get(*name).is_some_and(has_expired));
    let together: Vec<_> =
        down.iter().filter(|(_, other)| other.since.abs_diff(member.since) <= OUTAGE_SECONDS).collect();
    let is_alone =
        || members.iter().all(|(name, other)| name == this || other.is_down() || other.state == MemberState::Left);
    let is_zone = || {
        let mut zone = members.values().filter(|other| other.zone == member.zone && other.state != MemberState::Left);
        !member.zone.is_empty()
            && zone.all(Member::is_down)
            && together.iter().all(|(_, other)| other.zone == member.zone)
    };
    let (kind, text) = match expired {
        Some(name) => (Cause::CertificateExpired, format!("the certificate of host {name} has expired")),
        None if together.len() < 2 => (Cause::HostDown, format!("host {node} does not respond")),
        None if is_alone() => (Cause::Partition, format!("host {this} reaches no other member (network partition)")),
        None if is_zone() => {
            (Cause::Partition, format!("zone {} does not respond (network partition or outage)", member.zone))
        }
        None => {
            let hosts = hosts(together.iter().map(|(name, _)| &***name));
            (Cause::Partition, format!("{hosts} do not respond (network partition or outage)"))
        }
    };
    Finding::new(kind, member.since, text, Evidence::Member(expired.unwrap_or(node).to_owned()))
}

/// A cause ranks as high as its worst consequence, which becomes one of its steps.
fn rank(mesh: &Mesh, mut problems: Vec<MeshProblem>) -> Vec<MeshProblem> {
    let mut worst: BTreeMap<String, usize> = BTreeMap::new();
    for (index, problem) in problems.iter().enumerate() {
        if let Some(known) = problem.service.clone().map(|service| worst.entry(service).or_insert(index))
            && problem.severity > problems[*known].severity
        {
            *known = index;
        }
    }
    let mut ranks: Vec<Severity> = problems.iter().map(|problem| problem.severity).collect();
    let mut consequences = Vec::new();
    for (index, problem) in problems.iter().enumerate() {
        let cause_of = |index: &usize| worst.get(problems[*index].dependency.as_ref()?).copied();
        let causes = std::iter::successors(cause_of(&index), cause_of).take(MAX_DEPTH);
        for (depth, cause) in causes.take_while(|cause| *cause != index).enumerate() {
            ranks[cause] = ranks[cause].max(problem.severity);
            let text = format!("{} {}", problem.subject, problem.effect);
            consequences.push((depth, cause, Step { at: problem.since, text, evidence: problem.evidence.clone() }));
        }
    }
    consequences.sort_by_key(|(depth, ..)| *depth);
    for (_, cause, step) in consequences {
        let steps = &mut problems[cause].steps;
        if steps.len() < MAX_STEPS {
            steps.push(Step { at: step.at.max(steps.last().map_or(0, |last| last.at)), ..step });
        }
    }
    let mut ranked: Vec<_> = ranks.into_iter().zip(problems).collect();
    ranked.sort_by_cached_key(|(rank, problem)| {
        let recent =
            problem.service.as_ref().and_then(|service| mesh.traffic.get(service)).map(|traffic| &traffic.recent);
        let weight = recent.map(|recent| (recent.failures(), recent.calls()));
        // A program's own errors may come from a call that the mesh cannot assign to it.
        let tier = [Cause::ProgramErrors, Cause::Dependency].map(|kind| problem.kind >= kind);
        (std::cmp::Reverse(*rank), tier, std::cmp::Reverse(weight))
    });
    ranked.into_iter().map(|(_, problem)| problem).collect()
}

fn active(run: Option<Run>) -> Option<Run> {
    run.filter(|run| run.is_active)
}

/// A single failure among successes is no problem.
fn is_failing(traffic: &Traffic) -> bool {
    let Traffic { recent, window, .. } = traffic;
    recent.failure_share() >= DEGRADED_SHARE && (window.failures() >= 2 || window.failures() >= window.calls())
}

/// The counts that describe a run best: the window, unless the run began within it or it is a long one.
const fn current<'t>(traffic: &'t Traffic, run: Run, mesh: &Mesh) -> &'t Counts {
    if mesh.seconds != 3 * RECENT || run.first + mesh.seconds > mesh.now { &traffic.recent } else { &traffic.window }
}

/// Since when at least a fifth of the requests have been slow.
fn slow_since(traffic: &Traffic) -> Option<u64> {
    let Counts { slow, requests, .. } = traffic.recent;
    active(traffic.slow).filter(|_| slow >= 3 && slow.saturating_mul(5) >= requests).map(|run| run.first)
}

/// Since when clients have kept giving up. A client that stops cancels all its long polls at once, which does not count.
fn timeouts_since(traffic: &Traffic) -> Option<u64> {
    let Counts { abandoned, requests, .. } = traffic.recent;
    let is_common = abandoned > 0 && abandoned.saturating_mul(ABANDONED_ONE_OF) >= requests;
    active(traffic.abandoned).filter(|run| is_common && run.hits >= 3).map(|run| run.first)
}

/// The most frequent error of the mesh; `None` if the program itself fails more requests.
fn main_error(counts: &Counts) -> Option<ErrorCode> {
    let (code, count) = counts.mesh_failures().max_by_key(|(_, count)| *count)?;
    (count >= counts.program_failures()).then_some(code)
}

/// `host a`, `hosts a, b, c and 2 more`; empty without names.
fn hosts(names: impl Iterator<Item = impl ToString>) -> String {
    let names: Vec<_> = names.map(|name| name.to_string()).collect();
    match names.len() {
        0 => String::new(),
        1 => format!("host {}", names[0]),
        _ => format!("hosts {}", starling_proto::short_list(&names, MAX_NAMES)),
    }
}

fn percent(share: f64) -> String {
    format!("{:.*} %", usize::from(share < 0.0995), share * 100.0)
}

fn latency(time: Duration) -> String {
    match time.as_secs_f64() {
        seconds if seconds >= 1.0 => format!("{seconds:.1} s"),
        seconds => format!("{:.*} ms", usize::from(seconds < 0.01), seconds * 1e3),
    }
}

fn duration(seconds: u64) -> String {
    match seconds {
        ..90 => format!("{seconds} s"),
        90..5_400 => format!("{} min", seconds / 60),
        _ => format!("{} h", seconds / 3_600),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::{Simulation, errors, requests};
    use crate::{Endpoint, UNKNOWN};

    /// `front` on a calls `orders` on b and c, which calls `db` on d. It has run for a minute without a fault.
    fn shop() -> Simulation {
        let mut mesh = Simulation::new(&[("a", &["front"]), ("b", &["orders"]), ("c", &["orders"]), ("d", &["db"])]);
        mesh.run(60, healthy);
        assert_eq!(mesh.merged().problems, []);
        mesh
    }

    fn healthy(mesh: &mut Simulation) {
        mesh.call("a", UNKNOWN, "a", "front", &requests(20, 9));
        for node in ["b", "c"] {
            mesh.call("a", "front", node, "orders", &requests(10, 5));
            mesh.call(node, "orders", "d", "db", &requests(10, 2));
        }
    }

    fn only_b(mesh: &mut Simulation) {
        mesh.call("a", "front", "b", "orders", &requests(20, 5));
    }

    fn program_errors(count: u64) -> Counts {
        Counts { failed: count, ..requests(count, 1) }
    }

    /// Runs the fault for 10 s and checks the headline. After `repair`, it must be gone within 4 s and stay so.
    #[track_caller]
    fn check(
        mut mesh: Simulation,
        fault: impl FnMut(&mut Simulation),
        (kind, headline): (Cause, &str),
        repair: impl FnOnce(&mut Simulation),
    ) -> MeshProblem {
        let start = mesh.now;
        mesh.run(10, fault);
        let problem = mesh.merged().problems.remove(0);
        assert_eq!((problem.kind, problem.headline().as_deref()), (kind, Some(headline)));
        assert!((start..=start + 1).contains(&problem.since), "since {} s", problem.since - start);
        assert!(problem.steps.is_sorted_by_key(|step| step.at), "{:?}", problem.steps);
        repair(&mut mesh);
        mesh.run(3, healthy);
        for second in 4..60 {
            mesh.run(1, healthy);
            assert_eq!(mesh.merged().stats().headline, None, "{second} s after the end");
        }
        problem
    }

    #[test]
    fn crash_of_a_host_is_named_although_no_request_fails() {
        let mut mesh = shop();
        mesh.set_down("c");
        let expected = (Cause::HostDown, "orders has 1 of 2 endpoints left: host c does not respond");
        let problem = check(mesh, only_b, expected, |mesh| mesh.set_alive("c", &["orders"]));
        assert_eq!(problem.steps.last().unwrap().text, "other endpoints serve all requests");
    }

    #[test]
    fn overload_after_a_crash_has_the_crash_as_its_cause() {
        let mut mesh = shop();
        mesh.set_down("c");
        let fault = |mesh: &mut Simulation| {
            mesh.call("a", "front", "b", "orders", &requests(97, 5));
            mesh.call("a", "front", "b", "orders", &errors(3, ErrorCode::Overloaded));
        };
        let expected = (Cause::HostDown, "orders fails 3.0 % of requests: host c does not respond");
        let problem = check(mesh, fault, expected, |mesh| mesh.set_alive("c", &["orders"]));
        let steps: Vec<_> = problem.steps.iter().map(|step| &*step.text).collect();
        let overload = "host b is at its limit of 24 requests and rejects the rest";
        assert_eq!(steps[..3], ["host c does not respond", "orders has 1 of 2 endpoints left", overload]);
    }

    #[test]
    fn overload_names_the_host_and_its_limit() {
        let fault = |mesh: &mut Simulation| {
            mesh.call("b", "orders", "d", "db", &requests(50, 2));
            mesh.call("b", "orders", "d", "db", &errors(50, ErrorCode::Overloaded));
        };
        let headline = "db fails 50 % of requests: host d is at its limit of 24 requests and rejects the rest";
        check(shop(), fault, (Cause::Overload, headline), |_| ());
    }

    #[test]
    fn program_that_hangs_is_named_although_no_request_ends() {
        let fault = |mesh: &mut Simulation| {
            mesh.route("b", "orders", "db", false).1 = 7;
            mesh.route("d", "orders", "db", true).1 = 7;
        };
        let headline = "db has no endpoint left: its program on host d accepts requests but does not respond";
        check(shop(), fault, (Cause::ProgramHangs, headline), |_| ());
    }

    #[test]
    fn requests_that_are_given_up_after_a_hang_are_no_slowness() {
        let mut mesh = shop();
        mesh.run(5, |mesh| {
            healthy(mesh);
            mesh.call("b", "orders", "d", "db", &Counts { cancelled: 20, ..requests(20, 10_000) });
        });
        assert_eq!(mesh.merged().problems, []);
    }

    #[test]
    fn fault_of_several_programs_names_their_hosts() {
        let mut mesh = shop();
        for node in ["b", "c"] {
            mesh.run(3, |mesh| mesh.call("a", "front", node, "orders", &requests(20, 400)));
        }
        mesh.run(1, |mesh| mesh.call("a", "front", "b", "orders", &requests(20, 400)));
        assert_eq!(mesh.merged().problems[0].cause, "its program on hosts b, c responds slowly");
    }

    #[test]
    fn watches_beside_rare_fast_requests_are_no_hang() {
        let mut mesh = shop();
        for second in 0..120 {
            mesh.run(1, |mesh| {
                mesh.route("d", "orders", "db", true).1 = 2;
                if second < 2 || second % 50 == 0 {
                    mesh.call("b", "orders", "d", "db", &requests(1, 2));
                }
            });
            assert_eq!(mesh.merged().problems, [], "{second}");
        }
    }

    #[test]
    fn replica_is_no_problem_after_a_failover_but_a_failing_check_is() {
        let mut mesh = shop();
        mesh.check_failure = "it answers 503";
        mesh.set_endpoint("orders", "c", Endpoint::Unhealthy);
        mesh.event("c", EventKind::Unhealthy, "c", "orders");
        assert_eq!(mesh.merged().problems[0].cause, "its program on host c fails its health check (it answers 503)");
        mesh.event("b", EventKind::Healthy, "b", "orders");
        assert_eq!(mesh.merged().problems, []);
    }

    #[test]
    fn failed_connections_to_a_host_that_is_back_or_keeps_its_figures_are_no_partition_or_crash() {
        let fail = |mesh: &mut Simulation| {
            mesh.histories.get_mut("a").unwrap().add_failed_attempts("orders", "c", ErrorCode::ConnectFailed, 1);
        };
        let mut mesh = shop();
        mesh.run(9, fail);
        mesh.event("c", EventKind::Start, "c", "");
        assert_eq!(mesh.merged().problems, []);

        let mut mesh = shop();
        mesh.refusing.insert("c".to_owned());
        mesh.catalog.members.get_mut("c").unwrap().state = MemberState::Suspect;
        mesh.run(1, fail);
        assert_eq!(mesh.merged().problems, []);
    }

    #[test]
    fn long_polls_are_no_hang() {
        let mut mesh = shop();
        for _ in 0..10 {
            mesh.run(20, |mesh| mesh.route("d", "poller", "db", true).1 = 9);
            assert_eq!(mesh.merged().problems, []);
            mesh.run(1, |mesh| mesh.call("b", "poller", "d", "db", &requests(9, 20_000)));
        }
    }

    #[test]
    fn slow_program_ranks_above_the_services_that_wait_for_it() {
        let fault = |mesh: &mut Simulation| {
            mesh.call("a", UNKNOWN, "a", "front", &requests(20, 400));
            mesh.call("a", "front", "b", "orders", &requests(20, 400));
            mesh.call("b", "orders", "d", "db", &requests(20, 400));
        };
        let headline = "db is slow (p95 400 ms, usually 2.0 ms): its program on host d responds slowly";
        let problem = check(shop(), fault, (Cause::ProgramSlow, headline), |_| ());
        let last: Vec<_> = problem.steps[2..].iter().map(|step| step.evidence.clone()).collect();
        assert_eq!(last, ["orders", "front"].map(|service| Evidence::Service(service.to_owned())));
    }

    #[test]
    fn slow_network_is_not_blamed_on_the_program() {
        let fault = |mesh: &mut Simulation| {
            mesh.sent("b", "orders", "db", requests(20, 400));
            mesh.received("d", "orders", "db", requests(20, 2));
        };
        let headline = "db is slow (p95 400 ms, usually 2.0 ms): the time passes between the hosts or in retries, not in its program";
        check(shop(), fault, (Cause::Mesh, headline), |_| ());
    }

    #[test]
    fn errors_at_once_are_traced_to_the_last_service_of_the_chain() {
        let fault = |mesh: &mut Simulation| {
            mesh.call("a", UNKNOWN, "a", "front", &program_errors(90));
            mesh.call("a", "front", "b", "orders", &program_errors(40));
            mesh.call("b", "orders", "d", "db", &program_errors(20));
        };
        let headline = "db fails 100 % of requests: its program on host d responds with errors";
        check(shop(), fault, (Cause::ProgramErrors, headline), |_| ());
    }

    #[test]
    fn errors_of_a_program_are_not_blamed_on_a_host_that_is_down() {
        let mut mesh = shop();
        mesh.set_down("c");
        mesh.run(30, only_b);
        let fault = |mesh: &mut Simulation| mesh.call("a", "front", "b", "orders", &program_errors(20));
        let headline = "orders fails 100 % of requests: its program on host b responds with errors";
        check(mesh, fault, (Cause::ProgramErrors, headline), |mesh| mesh.set_alive("c", &["orders"]));
    }

    #[test]
    fn hosts_that_are_lost_together_are_a_partition() {
        let mut mesh = shop();
        for node in ["c", "d"] {
            mesh.set_down(node);
        }
        let fault = |mesh: &mut Simulation| mesh.sent("b", "orders", "db", errors(20, ErrorCode::NoSuchService));
        let headline = "db fails 100 % of requests: hosts c, d do not respond (network partition or outage)";
        check(mesh, fault, (Cause::Partition, headline), |mesh| {
            mesh.set_alive("c", &["orders"]);
            mesh.set_alive("d", &["db"]);
        });
    }

    #[test]
    fn host_that_is_cut_off_says_so() {
        let mut mesh = shop();
        for node in ["b", "c", "d"] {
            mesh.set_down(node);
        }
        assert_eq!(mesh.merged().problems[0].cause, "host a reaches no other member (network partition)");
    }

    #[test]
    fn partition_between_two_hosts_that_both_respond_is_named() {
        let fault = |mesh: &mut Simulation| {
            mesh.sent("b", "orders", "db", errors(10, ErrorCode::ConnectTimeout));
            mesh.call("c", "orders", "d", "db", &requests(10, 2));
            mesh.histories.get_mut("b").unwrap().add_failed_attempts("db", "d", ErrorCode::ConnectTimeout, 10);
        };
        let headline = "db fails 50 % of requests: host b cannot reach host d (network partition)";
        check(shop(), fault, (Cause::Partition, headline), |_| ());
    }

    #[test]
    fn expired_certificate_is_told_from_a_crash() {
        let mut mesh = shop();
        mesh.catalog.members.get_mut("c").unwrap().certificate = mesh.now;
        mesh.set_down("c");
        let headline = "orders has 1 of 2 endpoints left: the certificate of host c has expired";
        check(mesh, only_b, (Cause::CertificateExpired, headline), |mesh| mesh.set_alive("c", &["orders"]));
    }

    #[test]
    fn quota_is_named_instead_of_the_caller_that_fails_because_of_it() {
        let fault = |mesh: &mut Simulation| {
            mesh.call("a", "front", "b", "orders", &program_errors(20));
            mesh.call("b", "orders", "d", "db", &errors(17, ErrorCode::Quota));
            mesh.call("b", "orders", "d", "db", &requests(3, 2));
        };
        check(shop(), fault, (Cause::Quota, "orders loses 85 % of its calls to db: a quota refuses them"), |_| ());
    }

    /// `count` clients of `orders` give up after a second.
    fn time_out(mesh: &mut Simulation, count: u64) {
        let cancelled = Counts { cancelled: count, ..requests(count, 1_000) };
        mesh.sent("a", "front", "orders", Counts { abandoned: count, ..cancelled.clone() });
        mesh.received("b", "front", "orders", cancelled);
    }

    #[test]
    fn timeouts_of_clients_are_a_problem_for_as_long_as_they_last() {
        let fault = |mesh: &mut Simulation| {
            healthy(mesh);
            time_out(mesh, 20);
        };
        let headline = "orders lets 50 % of requests time out: its responses come too late; the cause is unknown";
        check(shop(), fault, (Cause::ProgramSlow, headline), |_| ());

        let mut mesh = shop();
        mesh.run(120, fault);
        let stats = mesh.merged().stats();
        let call = stats.calls.iter().find(|call| call.destination == "orders").unwrap();
        assert_eq!((stats.headline.as_deref(), call.traffic.success), (Some(headline), Some(0.5)));
    }

    #[test]
    fn event_streams_do_not_hide_timeouts() {
        let with_streams = |mesh: &mut Simulation| {
            healthy(mesh);
            mesh.call("a", "front", "b", "orders", &requests(4, 2_000));
        };
        let mut mesh = Simulation::new(&[("a", &["front"]), ("b", &["orders"]), ("c", &["orders"]), ("d", &["db"])]);
        mesh.run(60, with_streams);
        mesh.run(10, |mesh| {
            with_streams(mesh);
            time_out(mesh, 6);
        });

        assert!(mesh.merged().stats().headline.unwrap().starts_with("orders lets 20 % of requests time out"));
    }

    #[test]
    fn lost_hedges_and_long_polls_of_a_stopping_client_are_no_problem() {
        let mut mesh = shop();
        for second in 0..30 {
            mesh.run(1, |mesh| {
                healthy(mesh);
                mesh.received("c", "front", "orders", Counts { cancelled: 5, retries: 5, ..requests(5, 500) });
                if second == 10 {
                    time_out(mesh, 50);
                }
            });
            assert_eq!(mesh.merged().stats().headline, None, "{second}");
        }
    }

    #[test]
    fn refusal_ranks_above_the_failures_that_follow_from_it() {
        let fault = |mesh: &mut Simulation| {
            mesh.call("a", "front", "b", "orders", &program_errors(20));
            mesh.call("b", "orders", "d", "db", &errors(20, ErrorCode::Denied));
        };
        let headline = "orders cannot call db: an authorization policy refuses it";
        check(shop(), fault, (Cause::Policy, headline), |_| ());
    }

    #[test]
    fn stopped_program_is_named_with_its_host() {
        let mut mesh = shop();
        mesh.set_endpoint("orders", "c", Endpoint::Unhealthy);
        mesh.event("c", EventKind::Unhealthy, "c", "orders");
        let headline = "orders has 1 of 2 endpoints left: its program on host c accepts no connections";
        check(mesh, only_b, (Cause::ProgramStopped, headline), |mesh| {
            mesh.set_endpoint("orders", "c", Endpoint::Ready);
        });
    }

    #[test]
    fn single_failure_is_no_headline_and_stays_in_the_list() {
        let mut mesh = shop();
        mesh.run(1, |mesh| mesh.call("a", "front", "b", "orders", &program_errors(1)));
        assert_eq!(mesh.merged().stats().headline, None);
        mesh.run(30, healthy);
        let problem = mesh.merged().problems.remove(0);
        assert_eq!((&*problem.effect, &*problem.cause), ("failed 1 of its requests", "none has failed for 30 s"));
    }

    #[test]
    fn services_that_call_each_other_end_the_search() {
        let mut mesh = shop();
        mesh.run(5, |mesh| {
            mesh.call("b", "orders", "d", "db", &program_errors(20));
            mesh.call("d", "db", "b", "orders", &program_errors(20));
        });
        assert_eq!(
            mesh.merged().problems.iter().map(|problem| problem.kind).collect::<Vec<_>>(),
            [Cause::Dependency; 2]
        );
    }
}
