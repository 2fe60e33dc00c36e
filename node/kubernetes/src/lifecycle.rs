//! The process of a node agent: prepares, takes over from the previous agent, serves, and then exits or stands by.

use std::collections::BTreeSet;
use std::fs::File;
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::pin::pin;
use std::process::{Command, Stdio};
use std::time::Duration;

use anyhow::Context;
use starling_agent::{Node, Parcel};

use crate::cni::{NodeDirs, executable, install, kernel};
use crate::node_agent::{Ending, NodeAgent, Probation, Served, Takeover};
use crate::node_socket::Request;
use crate::settings::Settings;

/// Exists once an agent of this pod has been active, or has asked to be. Its volume outlives a container.
const ATTEMPTED: &str = "/run/starling/takeover-attempted";
const STANDBY_FLAG: &str = "--standby";
const CHECK_INTERVAL: Duration = Duration::from_secs(5);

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

    /// Fails if the node could not start or join in place of the previous agent, which may listen on `own_ports`.
    fn check(
        &mut self,
        prepared: &Self::Prepared,
        own_ports: &BTreeSet<u16>,
    ) -> impl Future<Output = anyhow::Result<()>>;

    /// Whether the previous agent can serve until this one is ready.
    fn can_overlap(prepared: &Self::Prepared) -> impl Future<Output = bool>;

    /// Starts the node, which takes over from the earlier agents that still run.
    fn start(
        prepared: Self::Prepared,
        parked: Option<Parcel>,
    ) -> impl Future<Output = Result<(Node, Self::Guard), Self::Error>>;

    /// Replaces a certificate of an earlier run, while the node serves.
    fn refresh_identity(&self) -> impl Future<Output = ()>;
}

/// A node agent that has stopped. If it holds the lock, the next agent still waits.
#[must_use]
pub struct Stopped {
    ending: Ending,
    state_dir: PathBuf,
    standby: Option<OwnedFd>,
    _lock: Option<File>,
}

/// Serves the pods of a Kubernetes node until `terminated`, or until the next agent takes over.
pub async fn run<L: NodeLauncher>(
    mut launcher: L,
    dirs: NodeDirs,
    node_name: String,
    settings: Settings,
    is_standby: bool,
    terminated: impl Future<Output = ()>,
) -> Result<Stopped, L::Error> {
    let mut terminated = pin!(terminated);
    let state_dir = dirs.state_dir.clone();

    let starting = async {
        let agent = NodeAgent::prepare(dirs.clone(), node_name, settings).await?;
        let prepared = launcher.prepare(agent.zone()).await?;
        let takeover = if is_standby {
            (stand_by(&state_dir).await?, None)
        } else {
            take_over(&state_dir, Path::new(ATTEMPTED), pass_checks(&mut launcher, &prepared, &agent, &dirs)).await?
        };
        Ok::<_, L::Error>((agent, prepared, takeover))
    };
    let (agent, prepared, (takeover, probation)) = tokio::select! {
        started = Box::pin(starting) => started?,
        () = &mut terminated => return Ok(Stopped { ending: Ending::Terminated, state_dir, standby: None, _lock: None }),
    };

    let (node, _guard) = L::start(prepared, takeover.inherited.parked).await?;
    // Never completes, so that a finished refresh does not end the `select!` below.
    let refresh = async {
        launcher.refresh_identity().await;
        std::future::pending().await
    };
    let Served { ending, standby, lock } = tokio::select! {
        served = Box::pin(agent.serve(node, takeover.inherited.pods, takeover.lock, probation, terminated)) => served?,
        never = Box::pin(refresh) => never,
    };

    Ok(Stopped { ending, state_dir, standby, _lock: lock })
}

async fn stand_by(state_dir: &Path) -> anyhow::Result<Takeover> {
    tracing::info!("standing by while the next agent serves");
    let takeover = Takeover::stand_by(state_dir, std::io::stdin().as_fd().try_clone_to_owned()?).await?;
    tracing::warn!("the next agent is gone: this one serves again");
    Ok(takeover)
}

/// Becomes the active agent: at once if the node has none, and otherwise with the request that `checks` returns.
/// Returns a probation in the second case.
///
/// A pod asks for the handover only once, so that a container that keeps crashing does not keep interrupting the node.
async fn take_over(
    state_dir: &Path,
    attempted: &Path,
    checks: impl Future<Output = Request>,
) -> anyhow::Result<(Takeover, Option<Probation>)> {
    let may_ask = async {
        if attempted.exists() {
            tracing::error!(
                "the previous agent keeps serving: this container has restarted, see `kubectl logs --previous`. \
                 Roll back, or delete this pod to try again"
            );
            std::future::pending::<()>().await;
        }
        checks.await
    };
    let note_attempt = || std::fs::write(attempted, "").with_context(|| attempted.display().to_string());
    let request = tokio::select! {
        biased;
        takeover = Takeover::when_vacant(state_dir) => {
            note_attempt()?;
            return Ok((takeover?, None));
        }
        request = Box::pin(may_ask) => request,
    };

    note_attempt()?;
    if matches!(request, Request::Handover) {
        tracing::info!("waiting for the previous agent to drain");
    } else {
        tracing::info!("taking over from the previous agent");
    }
    let takeover = Takeover::request(state_dir, &request).await?;
    let probation = Probation::start(state_dir.to_owned(), !takeover.inherited.pods.is_empty())?;
    Ok((takeover, Some(probation)))
}

/// Repeats the checks instead of exiting: their cause may pass, and the kubelet's backoff grows to minutes.
async fn pass_checks<L: NodeLauncher>(
    launcher: &mut L,
    prepared: &L::Prepared,
    agent: &NodeAgent,
    dirs: &NodeDirs,
) -> Request {
    loop {
        let checks = async {
            let own_ports = agent.wait_for_turn().await?;
            let dirs = dirs.clone();
            let bin_dir = tokio::task::spawn_blocking(move || install::check(&dirs)).await??;
            launcher.check(prepared, &own_ports).await?;

            tokio::task::spawn_blocking(kernel::check).await??;
            tokio::task::spawn_blocking(move || executable::try_out_copy(&bin_dir)).await?
        };
        let Err(error) = Box::pin(checks).await else {
            return if L::can_overlap(prepared).await { Request::Overlap } else { Request::Handover };
        };

        tracing::error!("the previous agent keeps serving: {}", format!("{error:#}").replace("\n  ", "; "));
        tokio::time::sleep(CHECK_INTERVAL).await;
    }
}

impl Stopped {
    /// Removes the state after an uninstallation. A replaced agent executes itself again with `--standby`.
    pub fn finish(self) -> std::io::Result<()> {
        match self.ending {
            Ending::Terminated => Ok(()),
            Ending::Uninstalled => std::fs::remove_dir_all(&self.state_dir),
            // The kubelet would restart a container that ends. `exec` closes all ports and the lock.
            Ending::Replaced => {
                let mut arguments = std::env::args_os().filter(|argument| argument != STANDBY_FLAG);
                let mut command = Command::new("/proc/self/exe");
                command.arg0(arguments.next().unwrap_or_default()).args(arguments).arg(STANDBY_FLAG);
                Err(command.stdin(self.standby.map_or_else(Stdio::null, Stdio::from)).exec())
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;
    use std::future::pending;

    use futures_util::FutureExt;

    use super::*;

    #[tokio::test]
    async fn pod_asks_for_the_handover_only_after_its_checks_and_only_once() {
        let dir = tempfile::tempdir().unwrap();
        let dir = dir.path();
        let attempted = dir.join("attempted");
        let active = Takeover::when_vacant(dir).await.unwrap();

        assert!(take_over(dir, &attempted, pending()).now_or_never().is_none());
        assert!(!attempted.exists());

        let attempts = Cell::new(0);
        for _ in 0..2 {
            let checks = async {
                attempts.set(attempts.get() + 1);
                Request::Handover
            };
            assert!(take_over(dir, &attempted, checks).now_or_never().is_none());
        }
        assert_eq!(attempts.get(), 1);

        drop(active);
        let (_, probation) = take_over(dir, &attempted, pending()).await.unwrap();
        assert!(probation.is_none(), "a node without an agent is served without conditions");
    }

    #[test]
    fn state_is_removed_only_after_an_uninstallation() {
        for (ending, is_kept) in [(Ending::Terminated, true), (Ending::Uninstalled, false)] {
            let dir = tempfile::tempdir().unwrap();
            Stopped { ending, state_dir: dir.path().to_owned(), standby: None, _lock: None }.finish().unwrap();
            assert_eq!(dir.path().exists(), is_kept, "{ending:?}");
        }
    }
}
