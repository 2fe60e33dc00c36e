//! Pods that have lost their label and keep running. Removing their rules at once would break their open connections.

use std::sync::Arc;
use std::time::{Duration, Instant};

use starling_host::capture::PodRules;
use starling_host::netns::Netns;

use super::{Capture, Pods};
use crate::plan::Plan;

/// Time to accept the connections that were redirected last.
const ACCEPT_PERIOD: Duration = Duration::from_secs(1);
/// Time for the kernel to deliver the rest of the last connection.
const LINGER_PERIOD: Duration = Duration::from_secs(5);

pub(super) struct RetiredPod {
    uid: String,
    /// Each open connection holds a reference.
    netns: Arc<Netns>,
    /// Dropping it closes the listener, and ends HTTP connections after their current response.
    capture: Option<Capture>,
    last_used: Instant,
}

impl Pods {
    /// Retires the pods that leave the mesh, and removes the rules of those without connections.
    pub(super) async fn retire_unlabelled(&mut self, plan: &Plan) {
        let is_unlabelled = |uid: &String| {
            plan.cluster.is_some()
                && plan.workloads.get(uid).is_some_and(|pod| pod.account.is_none())
                && self.sandboxes.contains_key(uid)
        };

        let leaving: Vec<_> = self.captures.extract_if(.., |uid, _| is_unlabelled(uid)).collect();
        for (uid, capture) in leaving {
            let rules = self.workloads.pod_rules();
            let is_retired = capture.run(move || rules.retire()).await.is_ok();

            let netns = Arc::clone(&capture.netns);
            let pod = RetiredPod { uid, netns, capture: Some(capture), last_used: Instant::now() };
            if is_retired {
                self.retired.push(pod);
            } else {
                pod.remove_rules().await;
            }
        }

        for mut pod in std::mem::take(&mut self.retired) {
            if is_unlabelled(&pod.uid) && pod.poll_in_use() {
                self.retired.push(pod);
            } else if plan.workloads.get(&pod.uid).is_none_or(|pod| pod.account.is_none()) {
                // A pod that is labelled again gets new rules instead, and keeps its connections.
                pod.remove_rules().await;
            }
        }
    }

    /// The connections of retired pods end with this agent, and the next one does not know these pods.
    pub(crate) async fn release_retired(&mut self) {
        for pod in std::mem::take(&mut self.retired) {
            pod.remove_rules().await;
        }
    }
}

impl RetiredPod {
    fn poll_in_use(&mut self) -> bool {
        if self.last_used.elapsed() >= ACCEPT_PERIOD {
            self.capture = None;
        }
        if self.capture.is_none() && Arc::strong_count(&self.netns) > 1 {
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
