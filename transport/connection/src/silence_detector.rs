//! Detects within 200 ms that a connection with outstanding requests has become silent, long before its idle timeout.
//! [`SilenceDetector`] decides, without clock and I/O; [`SilenceMonitor`] drives it.

use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use tokio::sync::{Notify, watch};
use tokio::task::AbortHandle;

use crate::congestion::MAX_ACK_DELAY;
use crate::connection::ConnectionInner;
use crate::raw_connection::Observation;

/// Interval at which connections with outstanding requests are checked. Nothing runs while all are idle.
const CHECK_INTERVAL: Duration = Duration::from_millis(25);
/// Minimum time without packets that counts as silence, to tolerate busy hosts.
const MIN_SILENCE_TIMEOUT: Duration = Duration::from_millis(200);
/// Minimum number of unanswered probes, one for each check, that counts as silence. A busy thread checks late, and needs
/// as long to send a probe, and again to read and to process its acknowledgement.
const MIN_UNANSWERED_PROBES: u32 = 4;
/// Probe interval of silent connections: they recover this soon after the peer is back.
const SILENT_PROBE_INTERVAL: Duration = Duration::from_millis(200);
/// Time for which idle connections stay monitored, so that short requests do not restart it each time.
const IDLE_WATCH_TIME: Duration = Duration::from_secs(1);
/// With this many packets between two checks a connection is not silent, however late acknowledgements are: one of the
/// hosts is overloaded. A peer that does not receive our packets stops at its window, and then sends one or two packets
/// per probe timeout (RFC 9002, section 6.2.4).
const MIN_BUSY_PACKETS: u64 = 16;

#[derive(Debug, Default)]
struct SilenceDetector {
    /// `Observation::received` at the last check; `None` before the first one. Only a change of the value matters.
    received: Option<u64>,
    packets: u64,
    /// Time without packets while some were expected.
    silent_for: Duration,
    /// Probes in that time, before the connection counts as silent.
    probes: u32,
    /// Time without outstanding requests.
    idle: Duration,
    since_probe: Duration,
    silent: bool,
}

impl SilenceDetector {
    /// Checks a connection, `elapsed` after the last check.
    fn handle(&mut self, seen: Observation, elapsed: Duration) -> SilenceAction {
        // Count at most two intervals: after a late check, the peer's packets may be waiting unread in our own socket.
        let elapsed = elapsed.min(2 * CHECK_INTERVAL);
        let is_busy = seen.packets >= self.packets + MIN_BUSY_PACKETS;
        self.packets = seen.packets;
        self.idle = if seen.outstanding { Duration::ZERO } else { self.idle + elapsed };

        if self.received != Some(seen.received) || is_busy {
            self.received = Some(seen.received);
            self.restart_timeout();
            if std::mem::take(&mut self.silent) {
                return SilenceAction::Healed;
            }
        } else if seen.outstanding || self.silent {
            self.silent_for += elapsed;
        } else {
            self.restart_timeout();
        }

        self.since_probe += elapsed;
        let action = self.decide(seen);
        if matches!(action, SilenceAction::Probe | SilenceAction::FellSilent) {
            self.since_probe = Duration::ZERO;
        }
        action
    }

    const fn restart_timeout(&mut self) {
        self.silent_for = Duration::ZERO;
        self.probes = 0;
    }

    fn decide(&mut self, seen: Observation) -> SilenceAction {
        let silence_timeout = silence_timeout(seen.path_rtt());
        if self.silent {
            return if self.since_probe >= SILENT_PROBE_INTERVAL { SilenceAction::Probe } else { SilenceAction::Wait };
        }
        if seen.outstanding && self.silent_for >= silence_timeout && self.probes >= MIN_UNANSWERED_PROBES {
            self.silent = true;
            return SilenceAction::FellSilent;
        }
        // Probe repeatedly from half the timeout on, since one probe may be lost.
        if seen.outstanding && self.silent_for >= silence_timeout / 2 {
            self.probes += 1;
            return SilenceAction::Probe;
        }
        if self.idle >= IDLE_WATCH_TIME { SilenceAction::Forget } else { SilenceAction::Wait }
    }
}

/// An action for the monitor.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum SilenceAction {
    Wait,
    /// Send something that the peer must acknowledge.
    Probe,
    /// Mark the connection as silent, and probe it.
    FellSilent,
    /// Mark the connection as working again.
    Healed,
    /// Stop monitoring: the connection is idle.
    Forget,
}

/// Three probe timeouts (RFC 9002, section 6.2.1), and at least [`MIN_SILENCE_TIMEOUT`]. quinn does not expose the
/// variance of the round-trip time, so a quarter of it is assumed.
fn silence_timeout(rtt: Duration) -> Duration {
    MIN_SILENCE_TIMEOUT.max(3 * (2 * rtt + MAX_ACK_DELAY))
}

/// Monitors the connections of one worker thread that have outstanding requests. One task and one timer, both inactive
/// while there are none.
#[derive(Debug)]
pub(crate) struct SilenceMonitor {
    handle: Arc<SilenceMonitorHandle>,
    task: AbortHandle,
}

impl SilenceMonitor {
    /// Starts the task on the current runtime.
    pub(crate) fn start(outage_grace: Duration) -> Self {
        let handle = Arc::new(SilenceMonitorHandle {
            outage_grace,
            arrivals: Mutex::default(),
            wake: Notify::new(),
            changed: watch::channel(()).0,
        });
        let task = tokio::spawn(run(handle.clone())).abort_handle();
        Self { handle, task }
    }

    pub(crate) fn handle(&self) -> &Arc<SilenceMonitorHandle> {
        &self.handle
    }
}

impl Drop for SilenceMonitor {
    fn drop(&mut self) {
        self.task.abort();
    }
}

/// Registers connections with the monitor.
#[derive(Debug)]
pub(crate) struct SilenceMonitorHandle {
    pub(crate) outage_grace: Duration,
    arrivals: Mutex<Vec<Weak<ConnectionInner>>>,
    wake: Notify,
    changed: watch::Sender<()>,
}

impl SilenceMonitorHandle {
    /// Monitors this connection until it has been idle for a while.
    pub(crate) fn add(&self, connection: Weak<ConnectionInner>) {
        self.arrivals.lock().push(connection);
        self.wake.notify_one();
    }

    /// A connection became silent, recovered, or is draining.
    pub(crate) fn on_changed(&self) {
        self.changed.send_replace(());
    }

    /// Reports each call of [`Self::on_changed`].
    pub(crate) fn subscribe(&self) -> watch::Receiver<()> {
        self.changed.subscribe()
    }

    fn take_arrivals(&self, into: &mut Vec<(Weak<ConnectionInner>, SilenceDetector)>) {
        let mut arrivals = self.arrivals.lock();
        into.extend(arrivals.drain(..).map(|connection| (connection, SilenceDetector::default())));
    }
}

async fn run(handle: Arc<SilenceMonitorHandle>) {
    let mut watched: Vec<(Weak<ConnectionInner>, SilenceDetector)> = Vec::new();
    loop {
        handle.take_arrivals(&mut watched);
        if watched.is_empty() {
            handle.wake.notified().await;
            continue;
        }

        let before = Instant::now();
        tokio::time::sleep(CHECK_INTERVAL).await;
        let elapsed = before.elapsed();

        watched.retain_mut(|(connection, silence)| {
            let Some(connection) = connection.upgrade() else { return false };
            if silence.silent {
                connection.expire_outage();
            }

            let Some(seen) = connection.observe() else { return false };
            match silence.handle(seen, elapsed) {
                SilenceAction::Wait => true,
                SilenceAction::Probe => connection.probe(),
                SilenceAction::FellSilent => {
                    connection.set_silent(true);
                    handle.on_changed();
                    connection.probe()
                }
                SilenceAction::Healed => {
                    connection.set_silent(false);
                    handle.on_changed();
                    true
                }
                SilenceAction::Forget => connection.keep_watching(),
            }
        });
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const RTT: Duration = Duration::from_millis(1);

    fn seen(received: u64, outstanding: bool) -> Observation {
        Observation { received, packets: 0, outstanding, rtt: RTT }
    }

    /// Checks up to `looks` times until the action is not `Wait`; returns the time and the action.
    fn until_step(silence: &mut SilenceDetector, seen: Observation, looks: u32) -> (Duration, SilenceAction) {
        for look in 1..=looks {
            let step = silence.handle(seen, CHECK_INTERVAL);
            if step != SilenceAction::Wait {
                return (CHECK_INTERVAL * look, step);
            }
        }
        (CHECK_INTERVAL * looks, SilenceAction::Wait)
    }

    #[test]
    fn quiet_peer_is_probed_at_half_the_timeout_and_silent_after_it() {
        let mut silence = SilenceDetector::default();
        assert_eq!(silence.handle(seen(5, true), CHECK_INTERVAL), SilenceAction::Wait);
        assert_eq!(until_step(&mut silence, seen(5, true), 40), (MIN_SILENCE_TIMEOUT / 2, SilenceAction::Probe));
        let steps: Vec<SilenceAction> = (0..4).map(|_| silence.handle(seen(5, true), CHECK_INTERVAL)).collect();
        assert_eq!(
            steps,
            [SilenceAction::Probe, SilenceAction::Probe, SilenceAction::Probe, SilenceAction::FellSilent]
        );
    }

    #[test]
    fn many_packets_without_acknowledgements_are_no_silence() {
        for (packets, falls_silent) in [(MIN_BUSY_PACKETS - 1, true), (MIN_BUSY_PACKETS, false)] {
            let mut silence = SilenceDetector::default();
            let steps: Vec<SilenceAction> = (1..40_u64)
                .map(|look| silence.handle(Observation { packets: look * packets, ..seen(5, true) }, CHECK_INTERVAL))
                .collect();
            assert_eq!(steps.contains(&SilenceAction::FellSilent), falls_silent, "{packets} packets a look");
        }
    }

    #[test]
    fn response_to_a_probe_restarts_the_timeout() {
        let mut silence = SilenceDetector::default();
        silence.handle(seen(5, true), CHECK_INTERVAL);
        for received in 6..20 {
            assert_eq!(until_step(&mut silence, seen(received - 1, true), 40).1, SilenceAction::Probe);
            assert_eq!(silence.handle(seen(received, true), CHECK_INTERVAL), SilenceAction::Wait);
        }
    }

    #[test]
    fn silent_connection_is_probed_until_it_recovers() {
        let mut silence = SilenceDetector::default();
        silence.handle(seen(5, true), CHECK_INTERVAL);
        while silence.handle(seen(5, true), CHECK_INTERVAL) != SilenceAction::FellSilent {}
        for _ in 0..20 {
            assert_eq!(until_step(&mut silence, seen(5, false), 40), (SILENT_PROBE_INTERVAL, SilenceAction::Probe));
        }
        assert_eq!(silence.handle(seen(6, false), CHECK_INTERVAL), SilenceAction::Healed);
        assert_eq!(until_step(&mut silence, seen(6, false), 100).1, SilenceAction::Forget);
    }

    fn time_until_silent(rtt: Duration) -> Duration {
        let mut silence = SilenceDetector::default();
        let seen = Observation { rtt, ..seen(5, true) };

        let mut silent_for = Duration::ZERO;
        while silence.handle(seen, CHECK_INTERVAL) != SilenceAction::FellSilent {
            silent_for += CHECK_INTERVAL;
        }
        silent_for
    }

    #[test]
    fn timeout_grows_with_the_round_trip_time() {
        assert_eq!(time_until_silent(Duration::from_millis(150)), Duration::from_millis(975));
        assert_eq!(time_until_silent(Duration::from_millis(600)), Duration::from_millis(3_675));
    }

    #[test]
    fn round_trip_time_from_an_earlier_pause_does_not_hide_a_lost_peer() {
        assert_eq!(time_until_silent(Duration::from_secs(18)), Duration::from_millis(4_575));
    }

    #[test]
    fn pause_of_this_host_is_no_silence() {
        let mut silence = SilenceDetector::default();
        silence.handle(seen(5, true), CHECK_INTERVAL);
        assert_eq!(silence.handle(seen(5, true), Duration::from_secs(3)), SilenceAction::Wait);
    }

    #[test]
    fn busy_thread_sends_as_many_probes_as_an_idle_one() {
        for elapsed in [CHECK_INTERVAL, 2 * CHECK_INTERVAL, Duration::from_secs(1)] {
            let mut silence = SilenceDetector::default();

            for received in [5, 6] {
                let probes = std::iter::repeat_with(|| silence.handle(seen(received, true), elapsed))
                    .take_while(|action| *action != SilenceAction::FellSilent)
                    .filter(|action| *action == SilenceAction::Probe);
                assert_eq!(probes.count(), 4, "a check every {elapsed:?}");
            }
        }
    }

    proptest! {
        #[test]
        fn silence_needs_the_full_timeout_and_outstanding_requests(
            looks in proptest::collection::vec((any::<bool>(), any::<bool>(), 1_u64..60), 1..200),
        ) {
            let mut silence = SilenceDetector::default();
            let mut received = 0;
            let mut silent_for = Duration::ZERO;
            let mut is_silent = false;
            for (heard, outstanding, millis) in looks {
                let elapsed = Duration::from_millis(millis);
                received += u64::from(heard);
                let first = silence.received.is_none();
                silent_for = if heard || first || !(outstanding || is_silent) { Duration::ZERO } else { silent_for + elapsed.min(2 * CHECK_INTERVAL) };
                match silence.handle(seen(received, outstanding), elapsed) {
                    SilenceAction::FellSilent => {
                        prop_assert!(outstanding && !is_silent && silent_for >= MIN_SILENCE_TIMEOUT);
                        is_silent = true;
                    }
                    SilenceAction::Healed => {
                        prop_assert!(heard && is_silent);
                        is_silent = false;
                    }
                    SilenceAction::Forget => prop_assert!(!outstanding && !is_silent),
                    SilenceAction::Probe => prop_assert!(is_silent || (outstanding && silent_for >= MIN_SILENCE_TIMEOUT / 2)),
                    SilenceAction::Wait => {}
                }
            }
        }
    }
}
