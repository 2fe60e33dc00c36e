//! Finds out whether a TCP port refuses connections, so that callers can refuse them, too (decision 6).

use std::sync::{Arc, Weak};
use std::time::Duration;

use futures_util::future::OptionFuture;
use starling_proto::ServiceName;
use starling_proxy::inbound::HealthStatus;
use starling_proxy::inbound::health_check::HealthCheck;

use super::listeners::ListenerWatch;
use crate::registry::Registry;

/// Short, because callers are refused until a probe finds that the program listens again.
const PROBE_INTERVAL: Duration = Duration::from_millis(100);

/// Probes the port if it `is_in_doubt`, its `listener` has closed, or a call or check has failed, and then for as long as it is
/// closed. Runs while `check` is in use.
pub(super) async fn watch(
    status: Weak<HealthStatus>,
    check: Arc<HealthCheck>,
    registry: Registry,
    service: ServiceName,
    number: u32,
    mut listener: Option<ListenerWatch>,
    mut is_in_doubt: bool,
) {
    let Some(mut current) = status.upgrade().map(|status| status.subscribe()) else { return };

    while let Some(status) = status.upgrade() {
        current.mark_unchanged();
        let is_closed = (is_in_doubt || status.may_be_closed()) && check.is_port_closed().await;
        is_in_doubt = false;
        if !current.borrow().is(&check) {
            return;
        }

        if status.replace_closed(is_closed) != is_closed {
            registry.publish(&service, number).await;
        }

        // Callers no longer connect to a closed port, so only probes can make its endpoint unhealthy. A container may have
        // ports that it never opens, and that nobody calls.
        if is_closed && (listener.is_some() || status.refused_connections() > 0) {
            status.on_refused_probe();
        }
        drop(status);

        tokio::time::sleep(PROBE_INTERVAL).await;
        if is_closed {
            continue;
        }

        tokio::select! {
            changed = current.changed() => if changed.is_err() { return },
            Some(Some(())) = OptionFuture::from(listener.as_mut().map(ListenerWatch::closed)) => is_in_doubt = true,
        }
    }
}
