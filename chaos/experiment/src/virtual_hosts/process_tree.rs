//! The descendants of a process, by proc(5).

use std::collections::BTreeMap;
use std::fs;
use std::time::Duration;

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use starling_launcher::process_ids;
use tokio::time::Instant;

const FREEZE_POLL_INTERVAL: Duration = Duration::from_millis(2);
const FREEZE_TIMEOUT: Duration = Duration::from_secs(10);

/// A process at one moment.
#[derive(Debug, Clone, Copy)]
pub(super) struct Process {
    pub(super) id: Pid,
    pub(super) parent: Pid,
    pub(super) group: Pid,
    state: char,
}

impl Process {
    /// `None` if there is no such process.
    pub(super) fn read(id: Pid) -> Option<Self> {
        let stat = fs::read(format!("/proc/{id}/stat")).ok()?;
        let stat = String::from_utf8_lossy(&stat);

        // The name of the command is in parentheses, and may contain any character.
        let mut fields = stat.rsplit_once(')')?.1.split_whitespace();
        let state = fields.next()?.chars().next()?;
        let mut next_id = || fields.next()?.parse().ok().map(Pid::from_raw);
        Some(Self { id, parent: next_id()?, group: next_id()?, state })
    }

    pub(super) const fn is_paused(self) -> bool {
        matches!(self.state, 'T' | 't')
    }

    /// Whether the process cannot run any more after SIGSTOP.
    ///
    /// A process that waits in the kernel (`D`) counts, because it stops before it runs again. After vfork(2), it stays in
    /// that state while its child is paused.
    const fn is_frozen(self) -> bool {
        self.is_paused() || matches!(self.state, 'D' | 'Z' | 'X')
    }
}

/// All processes below `root`, parents first.
pub(super) fn descendants(root: Pid) -> Vec<Process> {
    let mut children: BTreeMap<Pid, Vec<Process>> = BTreeMap::new();
    for process in process_ids().filter_map(|id| Process::read(Pid::from_raw(id.cast_signed()))) {
        children.entry(process.parent).or_default().push(process);
    }

    let mut found = children.remove(&root).unwrap_or_default();
    let mut next = 0;
    while let Some(process) = found.get(next) {
        found.extend(children.remove(&process.id).unwrap_or_default());
        next += 1;
    }
    found
}

/// Sends a signal to all processes below `root`, and returns them as they were before.
pub(super) fn signal_all(root: Pid, signal: Signal) -> Vec<Process> {
    let all = descendants(root);
    for process in &all {
        // The process may have exited meanwhile.
        let _ = kill(process.id, signal);
    }
    all
}

/// Sends SIGSTOP until no process below `root` runs, because one may fork before the signal arrives. False on timeout.
pub(super) async fn freeze(root: Pid) -> bool {
    let deadline = Instant::now() + FREEZE_TIMEOUT;
    signal_all(root, Signal::SIGSTOP);

    while !signal_all(root, Signal::SIGSTOP).into_iter().all(Process::is_frozen) {
        if Instant::now() >= deadline {
            return false;
        }
        tokio::time::sleep(FREEZE_POLL_INTERVAL).await;
    }
    true
}
