//! Problems, with links to the views that show their details.

use serde::Serialize;
use starling_history::{Cause, Evidence, MeshProblem, Severity, Step};

/// The JSON form of a [`MeshProblem`].
#[derive(Debug, Serialize)]
pub(crate) struct ProblemView {
    severity: Severity,
    kind: Cause,
    service: Option<String>,
    subject: String,
    effect: String,
    since: u64,
    cause: String,
    steps: Vec<StepView>,
    to: String,
}

#[derive(Debug, Serialize)]
struct StepView {
    at: u64,
    text: String,
    to: String,
}

impl From<&MeshProblem> for ProblemView {
    fn from(problem: &MeshProblem) -> Self {
        Self {
            severity: problem.severity,
            kind: problem.kind,
            service: problem.service.clone(),
            subject: problem.subject.clone(),
            effect: problem.effect.clone(),
            since: problem.since,
            cause: problem.cause.clone(),
            steps: problem.steps.iter().map(StepView::from).collect(),
            to: url(&problem.evidence),
        }
    }
}

impl From<&Step> for StepView {
    fn from(step: &Step) -> Self {
        Self { at: step.at, text: step.text.clone(), to: url(&step.evidence) }
    }
}

fn url(evidence: &Evidence) -> String {
    match evidence {
        Evidence::Service(service) => format!("#/service/{service}"),
        Evidence::Member(node) => format!("#/members?q={node}"),
        Evidence::Traces(service) => format!("#/traces?q={service}"),
        Evidence::Logs { service, node: None } => format!("#/logs?service={service}"),
        Evidence::Logs { service, node: Some(node) } => format!("#/logs?service={service}&node={node}"),
        Evidence::Policy => "#/policy".to_owned(),
    }
}

#[cfg(test)]
mod tests {
    use starling_history::testing::Simulation;

    use super::*;

    #[test]
    fn lost_endpoint_links_to_its_member_and_its_service() {
        let mut simulation = Simulation::new(&[("a", &["web"]), ("b", &["orders"])]);
        simulation.run(20, |_| {});
        simulation.set_down("b");

        let view = ProblemView::from(&simulation.merged().problems()[0]);
        let links: Vec<_> = view.steps.iter().map(|step| step.to.as_str()).collect();

        assert_eq!(view.to, "#/service/orders");
        assert_eq!(links, ["#/members?q=b", "#/service/orders"]);
    }
}
