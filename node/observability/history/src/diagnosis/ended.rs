//! Incidents that are over. People often look only after the alert has ended.

use std::cmp::Reverse;

use super::Diagnosis;
use super::problem::{Cause, Evidence, Finding, MeshProblem, Severity};
use crate::message::Run;
use crate::node_history::INCIDENT_SECONDS;
use crate::text::{calls_noun, duration};
use crate::windows::RECENT;

/// Maximum number of incidents of one service: the largest.
const MAX_INCIDENTS: usize = 3;

impl Diagnosis<'_> {
    pub(super) fn ended_incidents(&self) -> Vec<MeshProblem> {
        let now = self.mesh.now;
        let mut problems = Vec::new();

        for (name, traffic) in
            self.mesh.traffic.iter().filter(|(name, _)| self.mesh.catalog.services.contains_key(*name))
        {
            let mut incidents = joined(traffic.incidents.clone());
            incidents.retain(|run| !run.is_active && run.last + INCIDENT_SECONDS > now);
            incidents.sort_by_key(|run| Reverse(run.calls));

            for run in incidents.into_iter().take(MAX_INCIDENTS) {
                let text = format!("this ended {} ago", duration(now - run.last));
                let end = Finding::in_traces(Cause::Ended, run.last, text, name);
                problems.push(MeshProblem {
                    severity: Severity::Ok,
                    kind: end.kind,
                    service: Some(name.clone()),
                    subject: name.clone(),
                    effect: format!("failed {} of its {}", run.calls, calls_noun(&traffic.window)),
                    since: run.first,
                    steps: vec![end.step()],
                    cause: end.text,
                    evidence: Evidence::Service(name.clone()),
                    harm: 0,
                    is_masked: false,
                    dependency: None,
                });
            }
        }
        problems
    }
}

/// Joins the runs that several callers had at about the same time.
fn joined(mut runs: Vec<Run>) -> Vec<Run> {
    runs.sort_by_key(|run| run.first);

    let mut joined: Vec<Run> = Vec::new();
    for run in runs {
        match joined.last_mut() {
            Some(earlier) if run.first <= earlier.last + RECENT => {
                earlier.last = earlier.last.max(run.last);
                earlier.calls = earlier.calls.saturating_add(run.calls);
                earlier.is_active |= run.is_active;
            }
            _ => joined.push(run),
        }
    }
    joined
}
