//! CUBIC, with an exception for the probes of a silent connection.
//!
//! An outage fills the congestion window. quinn then sends nothing, not even acknowledgements, until its probe timeout, which
//! doubles without a limit. A connection would stay silent for up to twice the length of the outage.

use std::any::Any;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Instant;

use quinn::congestion::{Controller, ControllerFactory, CubicConfig};
use quinn_proto::RttEstimator;

/// Room beyond the bytes in flight, in packets. quinn sends one less: two, as for a probe timeout (RFC 9002, section 6.2.4).
const PROBE_ROOM: u64 = 3;

/// Lets the next transmission of this connection exceed the congestion window.
pub(crate) fn allow_probe(connection: &quinn::Connection) {
    if let Ok(controller) = connection.congestion_state().into_any().downcast::<ProbingCubic>() {
        controller.is_probe_due.store(true, Relaxed);
    }
}

pub(crate) struct ProbingCubicFactory;

impl ControllerFactory for ProbingCubicFactory {
    fn build(self: Arc<Self>, now: Instant, mtu: u16) -> Box<dyn Controller> {
        let cubic = Arc::new(CubicConfig::default()).build(now, mtu);
        Box::new(ProbingCubic { cubic, mtu, in_flight: 0, is_probe_due: Arc::default() })
    }
}

struct ProbingCubic {
    cubic: Box<dyn Controller>,
    mtu: u16,
    /// Bytes in flight at the last acknowledgement, plus those sent since.
    in_flight: u64,
    /// Shared with clones, since quinn gives out only those.
    is_probe_due: Arc<AtomicBool>,
}

impl Controller for ProbingCubic {
    fn window(&self) -> u64 {
        let window = self.cubic.window();
        if self.is_probe_due.load(Relaxed) {
            window.max(self.in_flight + PROBE_ROOM * u64::from(self.mtu))
        } else {
            window
        }
    }

    fn on_sent(&mut self, now: Instant, bytes: u64, last_packet_number: u64) {
        self.in_flight += bytes;
        self.is_probe_due.store(false, Relaxed);
        self.cubic.on_sent(now, bytes, last_packet_number);
    }

    fn on_ack(&mut self, now: Instant, sent: Instant, bytes: u64, app_limited: bool, rtt: &RttEstimator) {
        self.cubic.on_ack(now, sent, bytes, app_limited, rtt);
    }

    fn on_end_acks(&mut self, now: Instant, in_flight: u64, app_limited: bool, largest_acked: Option<u64>) {
        self.in_flight = in_flight;
        self.cubic.on_end_acks(now, in_flight, app_limited, largest_acked);
    }

    fn on_congestion_event(&mut self, now: Instant, sent: Instant, is_persistent: bool, lost_bytes: u64) {
        self.cubic.on_congestion_event(now, sent, is_persistent, lost_bytes);
    }

    fn on_mtu_update(&mut self, mtu: u16) {
        self.mtu = mtu;
        self.cubic.on_mtu_update(mtu);
    }

    fn initial_window(&self) -> u64 {
        self.cubic.initial_window()
    }

    fn clone_box(&self) -> Box<dyn Controller> {
        Box::new(Self { cubic: self.cubic.clone_box(), is_probe_due: Arc::clone(&self.is_probe_due), ..*self })
    }

    fn into_any(self: Box<Self>) -> Box<dyn Any> {
        self
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn probe_opens_a_full_window_for_one_transmission() {
        let now = Instant::now();
        let mut controller = Arc::new(ProbingCubicFactory).build(now, 1200);
        let window = controller.window();
        controller.on_sent(now, 2 * window, 0);

        let clone = controller.clone_box().into_any().downcast::<ProbingCubic>().unwrap();
        clone.is_probe_due.store(true, Relaxed);
        assert_eq!(controller.window(), 2 * window + 3600);

        controller.on_sent(now, 2400, 2);
        assert_eq!(controller.window(), window);
    }
}
