//! The time after a handover in which the new agent must prove that it works.

use std::path::PathBuf;
use std::sync::mpsc::{self, RecvTimeoutError};
use std::time::{Duration, Instant};
use std::{io, process, thread};

use super::takeover::has_standby;

/// Shorter than the time for which the probes of the chart let the previous pod fail.
const TIMEOUT: Duration = Duration::from_secs(40);

/// Ends the process unless it is dropped in time, so that the previous agent serves again.
pub(crate) struct Probation {
    problems: mpsc::Sender<String>,
    pub(super) had_pods: bool,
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

    /// Sets the cause that is logged if the probation fails.
    pub(super) fn on_problem(&self, problem: &str) {
        let _ = self.problems.send(problem.to_owned());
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
