//! Decides whether a peer is so far away that windows limit the throughput (decision 19).

use std::time::{Duration, Instant};

/// Minimum round-trip time of a long path. On a shorter one, a stream's window of 1 MiB allows over 2 Gbit/s, and one congestion
/// window over 30 Mbit/s even at 1 % loss.
pub(crate) const LONG_PATH_RTT: Duration = Duration::from_millis(4);
/// A short path counts as long while its round trips take at least this time. The limit is higher than `LONG_PATH_RTT`,
/// because a busy host adds a few milliseconds.
const REROUTED_RTT: Duration = Duration::from_millis(20);
/// Time for which round trips must stay above [`REROUTED_RTT`].
const MIN_REROUTED_TIME: Duration = Duration::from_secs(1);

/// Tracks whether a path is long. The shortest round trip gives the distance. Recent round trips reveal a later change of
/// the route, such as a failover to a backup link.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct PathLength {
    slow_since: Option<Instant>,
    is_long: bool,
}

impl PathLength {
    pub(crate) const fn is_long(self) -> bool {
        self.is_long
    }

    /// Records the `recent` round-trip time. `shortest` is the minimum round-trip time of the whole connection.
    pub(crate) fn on_rtt(&mut self, shortest: Duration, recent: Duration, now: Instant) {
        self.slow_since = (recent >= REROUTED_RTT).then(|| self.slow_since.unwrap_or(now));

        let is_rerouted = self.slow_since.is_some_and(|since| now >= since + MIN_REROUTED_TIME);
        self.is_long = shortest >= LONG_PATH_RTT || is_rerouted;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn short_path_is_long_while_its_round_trips_stay_slow() {
        let start = Instant::now();
        let mut path = PathLength::default();

        for (at_ms, recent_ms, is_long) in
            [(0, 80, false), (900, 1, false), (1_000, 80, false), (2_000, 80, true), (2_100, 19, false)]
        {
            path.on_rtt(
                Duration::from_millis(1),
                Duration::from_millis(recent_ms),
                start + Duration::from_millis(at_ms),
            );
            assert_eq!(path.is_long(), is_long, "at {at_ms} ms");
        }
    }
}
