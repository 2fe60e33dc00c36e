//! Orders the problems, so that the headline is the cause of the worst one.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use super::Diagnosis;
use super::problem::{Cause, MeshProblem, Severity, Step};
use super::symptoms::ONSET_SECONDS;

/// Maximum number of steps of a problem.
const MAX_STEPS: usize = 6;
/// Maximum length of a call chain along which causes are followed.
const MAX_DEPTH: usize = 16;

impl Diagnosis<'_> {
    /// Sorts the problems, worst first. A cause ranks as high as its worst consequence, which becomes one of its steps.
    ///
    /// Failures come before all other problems. Within each class, the problem that harms the most requests comes first.
    pub(super) fn rank(&self, mut problems: Vec<MeshProblem>) -> Vec<MeshProblem> {
        let causes = direct_causes(&problems);

        let mut ranks: Vec<Severity> = problems.iter().map(|problem| problem.severity).collect();
        let mut harms: Vec<u64> = problems.iter().map(|problem| problem.harm).collect();
        // For each problem: the number of problems that it causes, directly or through others.
        let mut reach = vec![0; problems.len()];
        let mut consequences = Vec::new();
        for (index, problem) in problems.iter().enumerate() {
            let chain = std::iter::successors(causes[index], |cause| causes[*cause]).take(MAX_DEPTH);
            for (depth, cause) in chain.take_while(|cause| *cause != index).enumerate() {
                ranks[cause] = ranks[cause].max(problem.severity);
                // Each service of a chain counts the same requests.
                harms[cause] = harms[cause].max(problem.harm);
                reach[cause] += 1;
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

        for (problem, rank) in
            problems.iter_mut().zip(&ranks).filter(|(problem, _)| problem.severity == Severity::Degraded)
        {
            problem.severity = *rank;
        }

        let mut ranked: Vec<_> = problems.into_iter().enumerate().collect();
        ranked.sort_by_cached_key(|(index, problem)| {
            let rank = ranks[*index];
            let traffic = problem.service.as_ref().and_then(|service| self.mesh.traffic.get(service));
            let weight = match rank {
                Severity::Ok => Some((problem.since, 0)),
                _ => traffic.map(|traffic| (traffic.recent.losses(), traffic.recent.calls())),
            };

            // Among equal problems, other causes come before a program's own errors, and problems caused by a dependency
            // come after both. A program's errors may stem from a call that the mesh cannot assign to it.
            let tier = [Cause::ProgramErrors, Cause::Dependency].map(|kind| problem.kind >= kind);
            // A fault that callers have long stopped noticing must not hide a new problem.
            let is_settled = problem.is_masked && problem.since + ONSET_SECONDS < self.mesh.now;
            // Callers that have given up on a lost service send it few requests.
            let is_outage = rank == Severity::Failing && problem.kind.is_loss();

            let class = (rank == Severity::Failing, rank > Severity::Ok, !is_settled, is_outage);
            (Reverse((class, harms[*index], rank)), tier, Reverse(reach[*index]), Reverse(weight))
        });
        ranked.into_iter().map(|(_, problem)| problem).collect()
    }
}

/// For each problem, the index of the one that causes it.
fn direct_causes(problems: &[MeshProblem]) -> Vec<Option<usize>> {
    // By service, and for a refusal also by caller.
    let mut indexes = BTreeMap::new();
    for (index, problem) in problems.iter().enumerate().filter(|(_, problem)| problem.severity > Severity::Ok) {
        let caller = (problem.severity == Severity::Refused).then_some(&problem.subject);
        indexes.insert((problem.service.as_ref(), caller), index);
    }

    let cause = |problem: &MeshProblem| {
        let dependency = problem.dependency.as_ref()?;
        let caller = dependency.symptom.is_none().then_some(&problem.subject);
        indexes.get(&(Some(&dependency.service), caller)).copied()
    };
    problems.iter().map(cause).collect()
}
