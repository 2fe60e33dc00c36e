//! The reasons for which a node agent stops.

use super::API_TIMEOUT;
use super::watches::Watches;
use crate::api::{self, Cluster, DAEMON_SET, DAEMON_SET_NAME};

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

/// Tells an uninstall from the termination of only this pod. Helm removes the agent's rights right after its `DaemonSet`, so
/// a refusal also means an uninstall.
pub(super) async fn ending_of(cluster: &Cluster, watches: &Watches) -> Ending {
    let is_gone = async |kind, namespace, name| {
        let response = tokio::time::timeout(API_TIMEOUT, cluster.api(kind, namespace).get(name)).await;
        match response {
            Ok(Ok(object)) => object.metadata.deletion_timestamp.is_some(),
            // A token also ends with a pod that is deleted by force, and with the key that has signed it.
            Ok(Err(kube::Error::Api(status))) if status.code == 401 => watches.agents_terminate(cluster.namespace()),
            Ok(Err(kube::Error::Api(status))) => matches!(status.code, 403 | 404),
            _ => false,
        }
    };

    let own = cluster.namespace();
    match tokio::join!(is_gone(DAEMON_SET, Some(own), DAEMON_SET_NAME), is_gone(api::NAMESPACE, None, own)) {
        (false, false) => Ending::Terminated,
        _ => Ending::Uninstalled,
    }
}
