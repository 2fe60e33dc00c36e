//! Removes all that a node agent has left on its node, when no agent runs there to do it.

use std::path::Path;
use std::time::Duration;
use std::{fs, io, thread};

use anyhow::{Context, bail};
use starling_host::capture::{NodeRules, PodRules};
use starling_host::netns::Netns;

use crate::cni::{NETNS_DIR, NodeDirs, install};

/// Time for the runtime to read the configuration without the plugin.
const RELOAD_TIME: Duration = Duration::from_secs(1);

/// Removes the rules of all pods and of the node, the plugin, and the agent's state.
pub fn clean_node(dirs: &NodeDirs) -> anyhow::Result<()> {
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

fn remove_pod_rules(netns: &Path) -> io::Result<()> {
    match Netns::enter(netns) {
        Ok(netns) => netns.run(PodRules::remove)?,
        // The runtime is creating or deleting this namespace.
        Err(error) if matches!(error.kind(), io::ErrorKind::NotFound | io::ErrorKind::InvalidInput) => Ok(()),
        Err(error) => Err(error),
    }
}
