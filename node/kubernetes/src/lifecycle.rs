//! The process of a node agent: prepares, takes over from the previous agent, serves, and then exits or stands by.

use std::fs::File;
use std::os::unix::process::CommandExt;
use std::path::PathBuf;
use std::pin::pin;
use std::process::Command;
use std::time::Duration;

use starling_agent::Node;

use crate::cni::NodeDirs;
use crate::node_agent::{Ending, NodeAgent};

/// The kernel releases the lock of the previous agent and its ports in any order.
const PORT_RELEASE_TIME: Duration = Duration::from_millis(20);

/// Configures and starts the mesh node of a node agent.
pub trait NodeLauncher {
    /// A node that is ready to start.
    type Prepared;
    /// Kept until the node has stopped, such as the writer of its log.
    type Guard;
    /// A failure that ends the process.
    type Error: From<anyhow::Error>;

    /// Loads configuration and identity. The previous agent still runs, so this must not bind ports.
    fn prepare(&mut self, zone: Option<&str>) -> impl Future<Output = Result<Self::Prepared, Self::Error>>;

    /// Starts the node, after the previous agent has stopped.
    fn start(prepared: Self::Prepared) -> impl Future<Output = Result<(Node, Self::Guard), Self::Error>>;

    /// Replaces a certificate of an earlier run, while the node serves.
    fn refresh_identity(&self) -> impl Future<Output = ()>;
}

/// A node agent that has stopped. It holds the lock, so the next agent still waits.
#[must_use]
pub struct Stopped {
    ending: Ending,
    state_dir: PathBuf,
    _lock: Option<File>,
}

/// Serves the pods of a Kubernetes node until `terminated`, or until the next agent takes over.
pub async fn run<L: NodeLauncher>(
    mut launcher: L,
    dirs: NodeDirs,
    node_name: String,
    terminated: impl Future<Output = ()>,
) -> Result<Stopped, L::Error> {
    let mut terminated = pin!(terminated);
    let state_dir = dirs.state_dir.clone();

    // Everything that can fail early comes before the previous agent is asked to stop.
    let starting = async {
        let mut agent = NodeAgent::prepare(dirs, node_name).await?;
        let prepared = launcher.prepare(agent.zone()).await?;
        let lock = agent.take_over().await?;
        tokio::time::sleep(PORT_RELEASE_TIME).await;
        Ok::<_, L::Error>((agent, prepared, lock))
    };
    let (agent, prepared, lock) = tokio::select! {
        started = Box::pin(starting) => started?,
        () = &mut terminated => return Ok(Stopped { ending: Ending::Terminated, state_dir, _lock: None }),
    };

    let (node, _guard) = L::start(prepared).await?;
    let refresh = async {
        launcher.refresh_identity().await;
        std::future::pending().await
    };
    let ending = tokio::select! {
        ending = Box::pin(agent.serve(node, terminated)) => ending?,
        never = Box::pin(refresh) => never,
    };

    Ok(Stopped { ending, state_dir, _lock: Some(lock) })
}

impl Stopped {
    /// Removes the state after an uninstallation. A replaced agent executes itself again with `--standby`.
    pub fn finish(self) -> std::io::Result<()> {
        match self.ending {
            Ending::Terminated => Ok(()),
            Ending::Uninstalled => std::fs::remove_dir_all(&self.state_dir),
            // The kubelet would restart a container that ends. `exec` closes all ports and the lock.
            Ending::Replaced => {
                Err(Command::new("/proc/self/exe").args(std::env::args_os().skip(1)).arg("--standby").exec())
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn state_is_removed_only_after_an_uninstallation() {
        for (ending, is_kept) in [(Ending::Terminated, true), (Ending::Uninstalled, false)] {
            let dir = tempfile::tempdir().unwrap();
            Stopped { ending, state_dir: dir.path().to_owned(), _lock: None }.finish().unwrap();
            assert_eq!(dir.path().exists(), is_kept, "{ending:?}");
        }
    }
}
