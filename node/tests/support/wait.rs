//! Waits with a timeout, for the tests that run nodes in their own process.

use std::time::Duration;

/// Timeout of each wait. Long enough for a slow machine.
pub(crate) const DEADLINE: Duration = Duration::from_mins(1);

/// Polls a condition until it holds. Panics after [`DEADLINE`].
pub(crate) async fn eventually(what: &str, mut condition: impl FnMut() -> bool) {
    let check = async {
        let mut tick = tokio::time::interval(Duration::from_millis(5));
        while !condition() {
            // Missed ticks would not let other tasks run while the condition takes longer than the interval.
            tick.reset();
            tick.tick().await;
        }
    };
    wait_for(what, check).await;
}

/// Awaits `work`. Panics after [`DEADLINE`].
pub(crate) async fn wait_for<T>(what: &str, work: impl Future<Output = T>) -> T {
    let done = tokio::time::timeout(DEADLINE, work).await;
    done.unwrap_or_else(|_| panic!("not within {DEADLINE:?}: {what}"))
}
