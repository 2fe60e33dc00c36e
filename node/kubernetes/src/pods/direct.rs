//! Polls the captured pods for direct traffic.

use std::sync::Arc;

use futures_util::future::join_all;
use starling_host::capture::DirectReading;

use super::{Capture, Pods};

impl Pods {
    /// The direct traffic since the last call, by UID.
    pub(crate) async fn direct_traffic(&self) -> Vec<(&str, DirectReading)> {
        join_all(self.captures.values().map(Capture::poll_direct)).await;

        self.captures.iter().map(|(uid, capture)| (uid.as_str(), capture.direct.lock().take())).collect()
    }
}

impl Capture {
    pub(super) async fn poll_direct(&self) {
        let monitor = Arc::clone(&self.direct);
        // Without the thread, the comparison of the rules reports the pod.
        let _ = self.netns.run_async(move || monitor.lock().poll()).await;
    }
}
