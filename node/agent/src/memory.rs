//! Returns free memory to the system after a burst.

use std::time::Duration;

use starling_host::memory::resident_kb;
use tokio_util::sync::CancellationToken;

const MEMORY_CHECK_INTERVAL: Duration = Duration::from_secs(10);
/// Growth of the resident memory that justifies another release.
const MIN_GROWTH_KB: u64 = 32 << 10;

/// Decides when to release memory. A release locks the heaps, so it must be rare and wait for the end of a burst.
#[derive(Debug, Default)]
struct ReleaseSchedule {
    /// Minimum resident memory since the last release, in kB.
    least: Option<u64>,
    /// Resident memory at the previous check, in kB.
    last: u64,
}

impl ReleaseSchedule {
    fn is_due(&mut self, resident: u64) -> bool {
        let least = self.least.map_or(resident, |least| least.min(resident));
        let has_settled = resident <= self.last;

        self.least = Some(least);
        self.last = resident;

        has_settled && resident > least + MIN_GROWTH_KB
    }

    fn on_released(&mut self, resident: u64) {
        self.least = Some(resident);
        self.last = resident;
    }
}

/// Returns free memory to the system after a burst, such as many slow clients. Runs until `stop`.
pub(crate) async fn release_free_memory(stop: CancellationToken) {
    let mut schedule = ReleaseSchedule::default();
    while stop.run_until_cancelled(tokio::time::sleep(MEMORY_CHECK_INTERVAL)).await.is_some() {
        let Some(resident) = resident_kb() else { return };
        if schedule.is_due(resident) {
            let _ = tokio::task::spawn_blocking(starling_host::memory::release_free_memory).await;
            let after = resident_kb().unwrap_or(resident);
            tracing::debug!(before = resident, after, "returned free memory to the system, in kB");
            schedule.on_released(after);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn memory_is_released_once_after_a_burst() {
        let mut schedule = ReleaseSchedule::default();
        let due: Vec<_> = [20, 21, 300, 500, 500].map(|mib| schedule.is_due(mib << 10)).into();
        assert_eq!(due, [false, false, false, false, true]);
        schedule.on_released(400 << 10);
        // The rest is in use.
        assert!(![400, 410, 410, 405].into_iter().any(|mib| schedule.is_due(mib << 10)));
        // Usage drops, and another burst follows.
        assert!(![50, 50, 100].into_iter().any(|mib| schedule.is_due(mib << 10)));
        assert!(schedule.is_due(100 << 10));
    }
}
