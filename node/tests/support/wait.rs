//! Waits with a timeout, for the tests that run nodes in their own process.

use std::time::{Duration, Instant};

/// Timeout of each wait. Long enough for a slow machine.
pub(crate) const DEADLINE: Duration = Duration::from_mins(1);
const MIN_POLL_INTERVAL: Duration = Duration::from_millis(5);
const MAX_POLL_INTERVAL: Duration = Duration::from_millis(50);

/// Polls a condition until it holds. Panics after [`DEADLINE`].
pub(crate) async fn eventually(what: &str, mut condition: impl FnMut() -> bool) {
    let check = async {
        loop {
            let began = Instant::now();
            if condition() {
                return;
            }

            // An expensive condition, such as one that renders all metrics, would otherwise keep a core busy.
            tokio::time::sleep((10 * began.elapsed()).clamp(MIN_POLL_INTERVAL, MAX_POLL_INTERVAL)).await;
        }
    };
    wait_for(what, check).await;
}

/// Awaits `work`. Panics after [`DEADLINE`].
pub(crate) async fn wait_for<T>(what: &str, work: impl Future<Output = T>) -> T {
    let done = tokio::time::timeout(DEADLINE, work).await;
    done.unwrap_or_else(|_| panic!("not within {DEADLINE:?}: {what}"))
}
