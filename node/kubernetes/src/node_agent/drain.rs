//! Stops the mesh node beside the agent's loop, which follows pods and serves the CNI plugin until the drain is over.

use std::time::Duration;

use starling_agent::{Node, Successor};
use tokio::sync::{mpsc, oneshot};

/// Time for connections in the backlog to be accepted, after new ones are held back.
const BACKLOG_TIME: Duration = Duration::from_millis(50);

/// Time between SIGTERM and the drain, unless the next agent asks earlier. Kubernetes replaces a deleted pod at once, so the node
/// need not be without an agent. The chart's grace period covers this time and the drain.
pub(super) const fn delay(has_next_pod: bool) -> Duration {
    Duration::from_secs(if has_next_pod { 20 } else { 2 })
}

/// Controls the drain of a node.
pub(super) struct Drain {
    start: Option<oneshot::Sender<Successor>>,
    pauses: mpsc::Receiver<Pause>,
}

/// The node is about to stop accepting connections, or accepts them again. It continues when this is dropped.
pub(super) struct Pause {
    pub(super) is_paused: bool,
    _applied: oneshot::Sender<()>,
}

/// The future stops the node after [`Drain::start`], or once the [`Drain`] is dropped.
pub(super) fn control(node: Node) -> (Drain, impl Future<Output = ()>) {
    let (start, started) = oneshot::channel();
    let (pause, pauses) = mpsc::channel(1);

    let stopping = async move {
        let successor = started.await.unwrap_or(Successor::Unknown);
        tracing::info!(?successor, "draining");

        let set_paused = async |is_paused| {
            let (sender, applied) = oneshot::channel();
            let _ = pause.send(Pause { is_paused, _applied: sender }).await;
            let _ = applied.await;
            tokio::time::sleep(BACKLOG_TIME).await;
        };
        if let Err(unfinished) = Box::pin(node.stop_with(successor, set_paused)).await {
            tracing::warn!("{unfinished}");
        }
        drop(pause);
    };
    (Drain { start: Some(start), pauses }, stopping)
}

impl Drain {
    /// Does nothing if the drain has started.
    pub(super) fn start(&mut self, successor: Successor) {
        if let Some(start) = self.start.take() {
            let _ = start.send(successor);
        }
    }

    /// `None` once the node has stopped.
    pub(super) async fn next_pause(&mut self) -> Option<Pause> {
        self.pauses.recv().await
    }

    /// Waits until the node has stopped.
    pub(super) async fn finish(mut self) {
        self.start(Successor::Unknown);
        while self.next_pause().await.is_some() {}
    }
}
