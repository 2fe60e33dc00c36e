//! Removes all that a node agent has left on its node, when no agent runs there to do it.

use std::fs::{self, File};
use std::path::Path;
use std::time::{Duration, Instant};
use std::{io, thread};

use anyhow::{Context, bail, ensure};
use starling_host::capture::{NodeRules, PodRules};
use starling_host::netns::Netns;

use crate::cni::{LOCK, NETNS_DIR, NodeDirs, RETRY_DELAY, install};

/// Time for the runtime to read the configuration without the plugin.
const RELOAD_TIME: Duration = Duration::from_secs(1);
/// Longer than the grace period of an agent's pod.
const STOP_TIMEOUT: Duration = Duration::from_mins(1);

/// Removes the rules of all pods and of the node, the plugin, and the agent's state.
pub fn clean_node(dirs: &NodeDirs) -> anyhow::Result<()> {
    let _lock = wait_for_agent(&dirs.state_dir, STOP_TIMEOUT)?;

    let mut result = NodeRules::remove().context("cannot remove the rules of the node");
    for netns in install::files(Path::new(NETNS_DIR)) {
        let removed = remove_pod_rules(&netns);
        result = result.and(removed.with_context(|| format!("cannot remove the rules in {}", netns.display())));
    }

    if install::leftover(dirs).is_some() {
        install::remove_entries(dirs);
        thread::sleep(RELOAD_TIME);
    }
    install::uninstall(dirs);
    if let Some(path) = install::leftover(dirs) {
        bail!("cannot remove the CNI plugin: see {}", path.display());
    }

    if dirs.state_dir.exists() {
        fs::remove_dir_all(&dirs.state_dir).with_context(|| dirs.state_dir.display().to_string())?;
    }
    result
}

/// A node that returns after an uninstall may still run the old agent, or already that of a new installation.
fn wait_for_agent(state_dir: &Path, timeout: Duration) -> anyhow::Result<Option<File>> {
    let Ok(lock) = File::open(state_dir.join(LOCK)) else { return Ok(None) };

    let started = Instant::now();
    while lock.try_lock().is_err() {
        ensure!(started.elapsed() < timeout, "a node agent still runs on this node");
        thread::sleep(RETRY_DELAY);
    }
    Ok(Some(lock))
}

fn remove_pod_rules(netns: &Path) -> io::Result<()> {
    match Netns::enter(netns) {
        Ok(netns) => netns.run(PodRules::remove)?,
        // The runtime is creating or deleting this namespace.
        Err(error) if matches!(error.kind(), io::ErrorKind::NotFound | io::ErrorKind::InvalidInput) => Ok(()),
        Err(error) => Err(error),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn node_with_a_running_agent_is_not_cleaned() {
        let dir = tempfile::tempdir().unwrap();
        let agent = File::create(dir.path().join(LOCK)).unwrap();
        agent.lock().unwrap();
        assert!(wait_for_agent(dir.path(), Duration::ZERO).unwrap_err().to_string().contains("still runs"));

        agent.unlock().unwrap();
        assert!(wait_for_agent(dir.path(), Duration::ZERO).unwrap().is_some());
    }
}
