//! The results of the diagnosis.

use serde::Serialize;

use crate::EndpointId;

/// Share of failed calls from which a service is degraded.
pub(crate) const DEGRADED_SHARE: f64 = 0.001;
/// Share of failed calls from which a service is failing.
pub const FAILING_SHARE: f64 = 0.01;
/// This many slow requests do as much harm as one that is lost.
pub(super) const SLOW_REQUESTS_PER_LOSS: u64 = 4;

/// Something that needs attention. Its headline is "{subject} {effect} since {since}: {cause}".
#[derive(Debug, Clone, PartialEq)]
pub struct MeshProblem {
    /// Severity for the callers.
    pub severity: Severity,
    /// Kind of the cause.
    pub kind: Cause,
    /// The affected service.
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
    /// Recent calls that failed, timed out or were refused because of the problem, plus a fraction of the slowed calls.
    pub(super) harm: u64,
    /// Callers do not notice the problem.
    pub(super) is_masked: bool,
    /// The called service whose problem causes this one.
    pub(super) dependency: Option<Dependency>,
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

/// Kinds of causes, ordered by how much they explain, most first.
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
    /// `starling chaos` injects a fault.
    InjectedFault,
    /// A program responds with status 5xx.
    ProgramErrors,
    /// A program responds slowly.
    ProgramSlow,
    /// A circuit breaker keeps requests from an endpoint that has failed.
    Ejected,
    /// An error of the mesh without a known fault, or time that passes between the hosts.
    Mesh,
    /// Nothing that the agents know explains it.
    Unknown,
    /// A called service has a problem.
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

    /// Whether the fault cannot be the consequence of a service that the program calls.
    pub(super) fn is_root(self) -> bool {
        self <= Self::ProgramStopped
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
    /// A fault that no caller in this mesh notices.
    pub(super) fn without_service(subject: String, effect: &str, fault: Finding) -> Self {
        Self {
            severity: Severity::Degraded,
            kind: fault.kind,
            service: None,
            subject,
            effect: effect.to_owned(),
            since: fault.at,
            steps: vec![fault.step()],
            cause: fault.text,
            evidence: fault.evidence,
            harm: 0,
            is_masked: true,
            dependency: None,
        }
    }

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
    pub(super) evidence: Evidence,
    pub(super) dependency: Option<Dependency>,
    /// For a fault of a program: the endpoint, and a description of the program's behavior.
    pub(super) program: Option<(EndpointId, String)>,
}

impl Finding {
    /// A finding whose details are in the traces of the service.
    pub(super) fn in_traces(kind: Cause, at: u64, text: impl Into<String>, service: &str) -> Self {
        Self::new(kind, at, text.into(), Evidence::Traces(service.to_owned()))
    }

    pub(super) const fn new(kind: Cause, at: u64, text: String, evidence: Evidence) -> Self {
        Self { kind, at, text, evidence, dependency: None, program: None }
    }

    pub(super) fn step(&self) -> Step {
        Step { at: self.at, text: self.text.clone(), evidence: self.evidence.clone() }
    }
}

/// The effect that the callers of a service notice.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Symptom {
    Failures,
    NoEndpoint,
    Timeouts,
    /// Requests wait, and none ends.
    Silence,
    Slowness,
    /// Responses within TCP connections are slow or overdue.
    SlowTcp,
}

/// A called service that is the cause of its caller's problem.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Dependency {
    pub(super) service: String,
    /// `None` if the service has no problem of its own: the calls are refused, or never reach the mesh.
    pub(super) symptom: Option<Symptom>,
    pub(super) since: u64,
    /// The largest share of the caller's failures that the service explains, in percent; `None` if they cannot be counted.
    pub(super) explains: Option<u64>,
}
