//! The sockets and rules in the network namespace of one container.

use std::fs;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::sync::Arc;

use anyhow::{Context, ensure};
use rustix::process::{Pid, PidfdFlags, pidfd_open};
use starling_host::capture::{CapturedNamespace, DirectReading, NamespaceKind, PodSockets, Redirects};
use starling_host::netns::Netns;
use tokio::sync::watch;

use crate::container::Container;
use crate::protocol::WantedCapture;

/// A container that the agent can serve. The connector keeps its sockets, so that calls wait while the agent restarts.
pub(crate) struct Capture {
    namespace: CapturedNamespace,
    process: OwnedFd,
    redirects: watch::Sender<Arc<Redirects>>,
    is_released: bool,
    is_paused: bool,
}

/// Enters the network namespace of a container, which must be its own. Also returns a pidfd of its main process.
pub(crate) async fn enter(container: &Container) -> anyhow::Result<(Netns, OwnedFd)> {
    let pid = Pid::from_raw(container.pid).context("it has no process")?;
    let process = pidfd_open(pid, PidfdFlags::empty()).context("its process cannot be opened")?;

    let path = format!("/proc/{}/ns/net", container.pid);
    let netns = Netns::enter(Path::new(&path)).context("its network namespace cannot be entered")?;

    let inode = || fs::metadata("/proc/thread-self/ns/net").map(|metadata| metadata.ino());
    ensure!(netns.run_async(inode).await?? != inode()?, "it uses the network of the host");

    // Another process may have got the pid since the last inspection.
    ensure!(container.is_running(), "it has ended");
    Ok((netns, process))
}

impl Capture {
    /// Takes the sockets out of `reused`, or else binds new ones.
    pub(crate) async fn open(container: &Container, reused: &mut Option<PodSockets>) -> anyhow::Result<Self> {
        let (netns, process) = enter(container).await?;
        let redirects = watch::Sender::default();

        let opening = CapturedNamespace::open(netns, NamespaceKind::Container, reused.take(), redirects.subscribe());
        let namespace = opening.await.context("ports 14 and 16 of its loopback are not free")?;
        Ok(Self { namespace, process, redirects, is_released: false, is_paused: false })
    }

    /// The descriptors of [`Report::Captured`](crate::Report::Captured).
    pub(crate) fn fds(&self) -> Vec<BorrowedFd<'_>> {
        [vec![self.process.as_fd()], self.namespace.sockets().fds()].concat()
    }

    pub(crate) const fn has_rules(&self) -> bool {
        self.namespace.rules().is_some()
    }

    pub(crate) async fn install(&mut self, wanted: &WantedCapture) -> anyhow::Result<()> {
        if **self.redirects.borrow() != wanted.redirects {
            self.redirects.send_replace(Arc::new(wanted.redirects.clone()));
        }

        self.is_released = false;
        self.namespace.apply(&wanted.rules).await.context("its rules cannot be installed")
    }

    pub(crate) async fn flush(&self) {
        self.namespace.flush().await;
    }

    /// Pauses or resumes the container's capture sockets. A pause also resets the connections that wait to be accepted.
    ///
    /// Without an agent, a connection that the kernel has accepted would hang for ever, whereas `connect()` has a timeout.
    pub(crate) fn set_paused(&mut self, is_paused: bool) {
        let sockets = self.namespace.sockets();
        if is_paused != self.is_paused && sockets.set_paused(is_paused).is_ok() {
            self.is_paused = is_paused;
        }
        if is_paused {
            sockets.reset_waiting();
        }
    }

    pub(crate) async fn uninstall(&mut self) -> anyhow::Result<()> {
        if !self.is_released {
            self.namespace.release().await.context("its rules cannot be removed")?;
            self.is_released = true;
        }
        Ok(())
    }

    /// Returns the traffic that has reached the container around the mesh since the last call.
    ///
    /// Also verifies the rules. If a program in the container has changed them, the next [`Self::install`] restores them.
    pub(crate) async fn poll(&mut self) -> DirectReading {
        if !self.has_rules() {
            return DirectReading::default();
        }

        self.namespace.verify().await;
        self.namespace.direct_traffic().await
    }
}
