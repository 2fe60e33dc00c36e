//! Limit of open file descriptors, and the part available to connections of local programs.

use std::fs::File;
use std::io;
use std::time::{Duration, Instant};

use nix::errno::Errno;
use nix::sys::resource::{Resource, getrlimit, setrlimit};
use parking_lot::Mutex;

/// Assumed limit if the system reports none.
const DEFAULT_LIMIT: u64 = 1_024;
/// Minimum number of connections for each worker thread.
const MIN_CONNECTIONS: usize = 16;
/// Maximum number of connections for each worker thread.
const MAX_CONNECTIONS: usize = 65_536;

/// Raises the soft limit of this process to the hard limit.
pub fn raise_fd_limit() {
    if let Ok((soft, hard)) = getrlimit(Resource::RLIMIT_NOFILE)
        && soft < hard
        && let Err(error) = setrlimit(Resource::RLIMIT_NOFILE, hard, hard)
    {
        tracing::debug!(%error, "the limit of open files stays at {soft}");
    }
}

/// Maximum number of connections of local programs for each of `shards` worker threads. Together they use half of all
/// descriptors; the rest is reserved for other nodes and for the agent itself.
pub fn connections_per_shard(shards: usize) -> usize {
    let limit = getrlimit(Resource::RLIMIT_NOFILE).map_or(DEFAULT_LIMIT, |(soft, _)| soft);
    share(limit, shards)
}

/// Maximum number of connections to virtual IPs that wait for a worker thread, in addition to
/// [`connections_per_shard`].
pub fn max_waiting(shards: usize) -> usize {
    (connections_per_shard(shards) / 8).max(1)
}

/// Interval between log messages about failed accepts.
const LOG_INTERVAL: Duration = Duration::from_mins(1);
/// Time for which `starling check` reports that the limit was reached.
const REPORT_TIME: Duration = Duration::from_mins(10);

#[derive(Debug)]
struct Failures {
    reached: Option<Instant>,
    logged: Option<Instant>,
    /// Errors since the last log message.
    count: u64,
}

static FAILURES: Mutex<Failures> = Mutex::new(Failures { reached: None, logged: None, count: 0 });

/// Records that a connection could not be accepted.
pub fn on_accept_error(error: &io::Error) {
    if is_exhausted(error) {
        on_failure(&format!("{error} (LimitNOFILE= of the unit, or `ulimit -n`, sets how many there may be)"), true);
    } else {
        on_failure(&error.to_string(), false);
    }
}

/// Records that local programs reached their connection limit; further connections wait.
pub fn on_full() {
    on_failure(
        "local programs hold as many as the limit of open files allows (LimitNOFILE= of the unit, or `ulimit -n`)",
        true,
    );
}

fn on_failure(cause: &str, is_reached: bool) {
    let mut failures = FAILURES.lock();
    let now = Instant::now();

    failures.count += 1;
    if is_reached {
        failures.reached = Some(now);
    }
    if failures.logged.is_none_or(|at| now - at >= LOG_INTERVAL) {
        failures.logged = Some(now);
        let count = std::mem::take(&mut failures.count);
        tracing::warn!(count, "cannot accept connections: {cause}");
    }
}

/// The limit of open files, if it was reached recently.
pub fn reached_limit() -> Option<u64> {
    let reached = FAILURES.lock().reached?;
    if reached.elapsed() >= REPORT_TIME {
        return None;
    }
    getrlimit(Resource::RLIMIT_NOFILE).ok().map(|(soft, _)| soft)
}

fn is_exhausted(error: &io::Error) -> bool {
    [Errno::EMFILE, Errno::ENFILE].iter().any(|errno| error.raw_os_error() == Some(*errno as i32))
}

/// File descriptors reserved for the admin interface.
#[derive(Debug, Default)]
pub struct FdReserve(Vec<File>);

impl FdReserve {
    const SIZE: usize = 4;

    /// Replaces used descriptors, if available.
    pub fn refill(&mut self) {
        while self.0.len() < Self::SIZE
            && let Ok(file) = File::open("/dev/null")
        {
            self.0.push(file);
        }
    }

    /// Releases one descriptor, if that helps against this error.
    pub fn release(&mut self, error: &io::Error) -> bool {
        is_exhausted(error) && self.0.pop().is_some()
    }
}

fn share(limit: u64, shards: usize) -> usize {
    let half = usize::try_from(limit / 2).unwrap_or(usize::MAX);
    (half / shards.max(1)).clamp(MIN_CONNECTIONS, MAX_CONNECTIONS)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn local_programs_get_half_of_the_descriptors() {
        assert_eq!(share(1_024, 2), 256);
        assert_eq!(share(65_536, 8), 4_096);
        assert_eq!(share(20, 4), MIN_CONNECTIONS);
        assert_eq!(share(u64::MAX, 1), MAX_CONNECTIONS);
    }
}
