//! Which of the agents on a Kubernetes node is the active one.

use std::fs::{self, File, TryLockError};
use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::Context;

use super::{NodeAgent, TICK};
use crate::cni::{NodeDirs, STOPPED};
use crate::node_socket;

/// File that the active agent has locked.
const LOCK: &str = "agent.lock";
const LOCK_INTERVAL: Duration = Duration::from_millis(10);
/// Time without an active agent after which the previous one starts again.
const STANDBY_TIMEOUT: Duration = Duration::from_secs(10);

impl NodeAgent {
    /// Takes the sockets of a running agent, and waits until it has stopped. This process is the active agent until it
    /// closes the returned file.
    pub(crate) async fn take_over(&mut self) -> anyhow::Result<File> {
        let dir = &self.dirs.state_dir;
        loop {
            if let Some(lock) = try_lock(dir)? {
                let _ = fs::remove_file(dir.join(STOPPED));
                return Ok(lock);
            }
            // An agent that is starting or stopping does not respond.
            if let Ok(sockets) = node_socket::take_over(dir) {
                self.inherited.extend(sockets);
            }
            tokio::time::sleep(LOCK_INTERVAL).await;
        }
    }
}

fn try_lock(dir: &Path) -> anyhow::Result<Option<File>> {
    let file = File::create(dir.join(LOCK)).with_context(|| dir.display().to_string())?;
    match file.try_lock() {
        Ok(()) => Ok(Some(file)),
        Err(TryLockError::WouldBlock) => Ok(None),
        Err(TryLockError::Error(error)) => Err(error.into()),
    }
}

/// For a replaced agent, whose pod stays until the new one is ready: returns if the new one has failed.
pub async fn stand_by(dirs: &NodeDirs) {
    let mut seen = Instant::now();
    while seen.elapsed() < STANDBY_TIMEOUT {
        tokio::time::sleep(TICK).await;
        if !matches!(try_lock(&dirs.state_dir), Ok(Some(_))) {
            seen = Instant::now();
        }
    }
}
