//! The time after a handover in which the new agent must prove that it works.

use std::path::PathBuf;
use std::sync::mpsc::{self, RecvTimeoutError};
use std::time::{Duration, Instant};
use std::{io, process, thread};

use super::Running;
use super::takeover::has_standby;

/// Shorter than the time for which the probes of the chart let the previous pod fail.
const TIMEOUT: Duration = Duration::from_secs(40);

/// Ends the process unless it is dropped in time, so that the previous agent serves again.
pub(crate) struct Probation {
    problems: mpsc::Sender<String>,
    had_pods: bool,
}

impl Probation {
    /// Uses a thread of its own, which also ends an agent that hangs. `had_pods`: the previous agent has captured some.
    pub(crate) fn start(state_dir: PathBuf, had_pods: bool) -> io::Result<Self> {
        let (problems, received) = mpsc::channel();
        let deadline = Instant::now() + TIMEOUT;

        thread::Builder::new().name("probation".to_owned()).spawn(move || {
            if let Some(problem) = problem_at(deadline, &received)
                && has_standby(&state_dir)
            {
                eprintln!("error: not ready after {TIMEOUT:?}, so the previous agent serves again: {problem}");
                process::exit(1);
            }
        })?;
        Ok(Self { problems, had_pods })
    }
}

/// The last problem before the deadline; `None` if the sender is dropped earlier.
fn problem_at(deadline: Instant, problems: &mpsc::Receiver<String>) -> Option<String> {
    let mut last = "it is still starting".to_owned();
    loop {
        match problems.recv_timeout(deadline.saturating_duration_since(Instant::now())) {
            Ok(problem) => last = problem,
            Err(RecvTimeoutError::Timeout) => return Some(last),
            Err(RecvTimeoutError::Disconnected) => return None,
        }
    }
}

impl Running {
    /// Returns why the agent is not ready. On probation, it must also reach other members and be able to capture pods.
    pub(super) fn review_probation(&mut self, not_ready: Option<String>) -> Option<String> {
        let Some(probation) = &self.probation else { return not_ready };

        let mut problem = not_ready.or_else(|| self.workloads.mesh_problem());
        if probation.had_pods {
            problem = problem.or_else(|| self.failure_of_all_pods());
        }

        match &problem {
            Some(problem) => drop(probation.problems.send(problem.clone())),
            None => self.probation = None,
        }
        problem
    }

    /// A single pod that cannot be captured must not block an upgrade.
    fn failure_of_all_pods(&self) -> Option<String> {
        let running = self.plan.workloads.iter().filter(|(_, pod)| pod.account.is_some() && pod.ip.is_some());
        let failures = running.map(|(uid, _)| self.pods.failure(uid)).collect::<Option<Vec<_>>>()?;
        failures.first().map(|cause| format!("no pod is captured: {cause}"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn probation_fails_with_the_last_problem_unless_it_has_ended() {
        let (problems, received) = mpsc::channel();
        problems.send("first".to_owned()).unwrap();
        problems.send("second".to_owned()).unwrap();
        assert_eq!(problem_at(Instant::now(), &received).as_deref(), Some("second"));

        problems.send("solved".to_owned()).unwrap();
        drop(problems);
        assert_eq!(problem_at(Instant::now() + TIMEOUT, &received), None);
    }
}
