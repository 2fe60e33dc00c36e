//! The timer of periodic work.

use std::time::Duration;

use tokio::time::{Interval, MissedTickBehavior};

/// An interval whose first tick is immediate.
///
/// Unlike tokio's default, it does not catch up after a pause, which may have lasted days.
pub(crate) fn every(period: Duration) -> Interval {
    let mut interval = tokio::time::interval(period);
    interval.set_missed_tick_behavior(MissedTickBehavior::Delay);
    interval
}

#[cfg(test)]
mod tests {
    use tokio::time::{advance, timeout};

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn long_pause_causes_one_tick() {
        let mut ticks = every(Duration::from_secs(5));
        advance(Duration::from_hours(48)).await;

        ticks.tick().await;
        assert!(timeout(Duration::from_secs(4), ticks.tick()).await.is_err());
    }
}
