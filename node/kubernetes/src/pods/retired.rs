//! Pods that have lost their label and keep running. Removing their rules at once would break their open connections.

use std::sync::Arc;
use std::time::{Duration, Instant};

use starling_host::capture::PodRules;
use starling_host::netns::Netns;
use starling_proto::departure::INSTANCE_TTL;
use tokio_util::sync::DropGuard;

use super::Capture;
use super::return_path::ReturnPath;
use crate::plan::Plan;

/// Time to accept the connections that were redirected last.
const ACCEPT_PERIOD: Duration = Duration::from_secs(1);
/// Time for a last request on each HTTP connection.
const RECONNECT_PERIOD: Duration = Duration::from_secs(3);
/// Time for the kernel to deliver the rest of the last connection.
const LINGER_PERIOD: Duration = Duration::from_secs(5);

#[derive(Default)]
pub(super) struct RetiredPods(Vec<RetiredPod>);

struct RetiredPod {
    uid: String,
    /// Each open connection holds a reference.
    netns: Arc<Netns>,
    /// Dropping this guard closes the listener, and ends HTTP connections after their current response.
    serving: Option<DropGuard>,
    last_used: Instant,
    /// Until this time, calls through the mesh keep the addresses of their callers.
    called_until: Option<Instant>,
}

impl RetiredPods {
    pub(super) async fn add(&mut self, uid: String, capture: Capture, rules: PodRules) {
        let Capture { namespace, serving, return_path, .. } = capture;
        let netns = Arc::clone(namespace.netns());
        let retired = netns.run_async(move || rules.retire()).await;

        let now = Instant::now();
        let called_until = (return_path == ReturnPath::Ready).then_some(now + INSTANCE_TTL);
        let pod = RetiredPod { uid, netns, serving: Some(serving), last_used: now, called_until };
        match retired {
            Ok(Ok(())) => self.0.push(pod),
            _ => pod.remove_rules().await,
        }
    }

    /// The network namespace of a pod that may still get calls through the mesh.
    pub(super) fn still_called(&self, uid: &str) -> Option<&Arc<Netns>> {
        let pod = self.0.iter().find(|pod| pod.uid == uid)?;
        pod.called_until.is_some_and(|until| Instant::now() < until).then_some(&pod.netns)
    }

    /// Closes the listeners, and gives the HTTP clients on all nodes time to reconnect directly.
    pub(super) async fn end_http_connections(&mut self) {
        tokio::time::sleep(ACCEPT_PERIOD).await;
        for pod in &mut self.0 {
            pod.serving = None;
        }
        tokio::time::sleep(RECONNECT_PERIOD).await;
    }

    /// Removes the rules of the pods that have no connections left, or that the plan lacks.
    pub(super) async fn release(&mut self, plan: &Plan) {
        for mut pod in std::mem::take(&mut self.0) {
            let is_in_use = pod.poll_in_use();
            match plan.workloads.get(&pod.uid) {
                // The pod is labelled again, and gets new rules.
                Some(workload) if workload.account.is_some() => {}
                Some(_) if is_in_use => self.0.push(pod),
                _ => pod.remove_rules().await,
            }
        }
    }
}

impl RetiredPod {
    fn poll_in_use(&mut self) -> bool {
        if self.last_used.elapsed() >= ACCEPT_PERIOD {
            self.serving = None;
        }
        if self.serving.is_none() && Arc::strong_count(&self.netns) > 1 {
            self.last_used = Instant::now();
        }
        self.last_used.elapsed() < LINGER_PERIOD
    }

    async fn remove_rules(self) {
        if let Ok(Err(error)) = self.netns.run_async(PodRules::remove).await {
            tracing::warn!(uid = self.uid, %error, "cannot remove the rules of a pod");
        }
    }
}
