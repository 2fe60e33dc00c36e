//! The reasons for which a node agent stops.

use std::time::Duration;

use super::watches::Watches;
use crate::api::{self, API_TIMEOUT, Cluster, DAEMON_SET, DAEMON_SET_NAME};

/// Time for the `DaemonSet` to create the next pod. Other nodes may already be uninstalling, so it must stay below their
/// [`CAPTURE_GRACE`](super::unlabelled::CAPTURE_GRACE).
const SUCCESSOR_TIMEOUT: Duration = Duration::from_secs(1);

/// The reason for which an agent has stopped.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Ending {
    /// The agent's pod terminates, and another pod may follow.
    Terminated,
    /// Another agent waits for this process to release its ports.
    Replaced,
    /// The chart is uninstalled.
    Uninstalled,
}

/// What the API server says about an object of the installation.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Presence {
    Gone,
    /// The agent has lost its rights or its token.
    Refused,
    PresentOrUnknown,
}

/// Tells an uninstall from the termination of only this pod.
///
/// Helm removes the agent's rights right after its `DaemonSet`. But rights also get lost by accident, and a token ends with a
/// pod that is deleted by force. So a refusal means an uninstall only if this node gets no new agent.
pub(super) async fn ending_of(cluster: &Cluster, watches: &Watches) -> Ending {
    let presence = async |kind, namespace, name| {
        let response = tokio::time::timeout(API_TIMEOUT, cluster.api(kind, namespace).get(name)).await;
        match response {
            Ok(Ok(object)) if object.metadata.deletion_timestamp.is_some() => Presence::Gone,
            Ok(Err(kube::Error::Api(status))) if status.code == 404 => Presence::Gone,
            Ok(Err(kube::Error::Api(status))) if matches!(status.code, 401 | 403) => Presence::Refused,
            _ => Presence::PresentOrUnknown,
        }
    };

    let own = cluster.namespace();
    let daemon_set = presence(DAEMON_SET, Some(own), DAEMON_SET_NAME);
    let is_uninstalled = match tokio::join!(daemon_set, presence(api::NAMESPACE, None, own)) {
        (Presence::Gone, _) | (_, Presence::Gone) => true,
        (Presence::Refused, _) => {
            tokio::time::sleep(SUCCESSOR_TIMEOUT).await;
            watches.agents_terminate(own)
        }
        (Presence::PresentOrUnknown, _) => false,
    };
    if is_uninstalled { Ending::Uninstalled } else { Ending::Terminated }
}
