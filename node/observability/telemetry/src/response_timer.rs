//! Response times within a TCP connection, whatever its protocol: from a message of the client to the next byte of the server.

use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use starling_history::counts::Histogram;

/// A response is overdue after this time.
const OVERDUE_AFTER: Duration = Duration::from_secs(1);
/// Data that follows the start of a message this much later is another message.
const MESSAGE_INTERVAL: Duration = Duration::from_millis(10);
/// Data of this size belongs to an upload, whose duration is no response time.
const UPLOAD_BYTES: usize = 4 << 10;
/// If a connection ends sooner after the client's last bytes, those were a closing message, and the client did not time
/// out.
const MIN_TIMEOUT: Duration = Duration::from_millis(250);

/// Measures the response times of one TCP connection. It does nothing until `record_in` has given it a histogram.
#[derive(Debug, Default)]
pub struct ResponseTimer(Mutex<Option<Timing>>);

#[derive(Debug)]
struct Timing {
    histogram: Arc<Histogram>,
    wait: Option<Wait>,
    /// Some messages get no response, such as acknowledgements. Silence after one message then means nothing.
    has_one_way_messages: bool,
}

#[derive(Debug, Clone, Copy)]
enum Wait {
    /// One message has no response yet.
    Single(Instant),
    /// Several messages have no response. The time is that of the second, because the first may need none.
    Several(Instant),
}

impl ResponseTimer {
    pub(crate) fn record_in(&self, histogram: Arc<Histogram>) {
        *self.0.lock() = Some(Timing { histogram, wait: None, has_one_way_messages: false });
    }

    /// The client has sent data.
    pub fn on_client_data(&self, bytes: usize, now: Instant) {
        let Some(timing) = &mut *self.0.lock() else { return };

        if bytes >= UPLOAD_BYTES {
            timing.wait = Some(Wait::Single(now));
            return;
        }

        timing.wait = Some(match timing.wait {
            Some(Wait::Single(since)) if now > since + MESSAGE_INTERVAL => Wait::Several(now),
            wait => wait.unwrap_or(Wait::Single(now)),
        });
    }

    /// The server has sent data.
    pub fn on_server_data(&self, now: Instant) {
        let Some(timing) = &mut *self.0.lock() else { return };

        timing.has_one_way_messages |= matches!(timing.wait, Some(Wait::Several(_)));
        if let Some(Wait::Single(since) | Wait::Several(since)) = timing.wait.take() {
            timing.histogram.record(now.duration_since(since));
        }
    }

    /// Records the wait of a client that has given up.
    pub(crate) fn on_end(&self, now: Instant) {
        if self.wait(now) >= Some(MIN_TIMEOUT) {
            self.on_server_data(now);
        }
    }

    /// The time for which the client has waited, if the response is overdue.
    pub(crate) fn overdue(&self, now: Instant) -> Option<Duration> {
        self.wait(now).filter(|wait| *wait >= OVERDUE_AFTER)
    }

    fn wait(&self, now: Instant) -> Option<Duration> {
        let Some(timing) = &*self.0.lock() else { return None };

        match timing.wait? {
            Wait::Single(_) if timing.has_one_way_messages => None,
            Wait::Single(since) | Wait::Several(since) => Some(now.duration_since(since)),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn timer() -> (ResponseTimer, Arc<Histogram>, impl Fn(u64) -> Instant) {
        let histogram = Arc::<Histogram>::default();
        let timer = ResponseTimer::default();
        timer.record_in(Arc::clone(&histogram));

        let start = Instant::now();
        (timer, histogram, move |millis| start + Duration::from_millis(millis))
    }

    #[test]
    fn only_the_waits_of_the_client_count() {
        let (timer, histogram, at) = timer();
        timer.on_server_data(at(50));
        timer.on_client_data(1, at(100));
        timer.on_server_data(at(107));
        timer.on_server_data(at(900));
        assert_eq!((histogram.sum_nanos(), timer.overdue(at(5_000))), (7_000_000, None));

        timer.on_client_data(1, at(5_000));
        assert_eq!(timer.overdue(at(7_000)), Some(Duration::from_secs(2)));
        timer.on_end(at(7_000));
        assert_eq!(histogram.sum_nanos(), 2_007_000_000);
    }

    #[test]
    fn message_without_a_response_makes_an_idle_connection_neither_slow_nor_overdue() {
        let (timer, histogram, at) = timer();
        timer.on_client_data(1, at(0));
        timer.on_client_data(1, at(500));
        timer.on_server_data(at(501));
        timer.on_client_data(1, at(502));

        assert_eq!(timer.overdue(at(9_000)), None);
        timer.on_end(at(9_000));
        assert_eq!(histogram.sum_nanos(), 1_000_000);
    }

    #[test]
    fn client_that_keeps_sending_commands_waits_but_one_that_uploads_does_not() {
        for (bytes, overdue) in [(30, Some(Duration::from_millis(2_900))), (UPLOAD_BYTES, None)] {
            let (timer, _, at) = timer();
            for millis in (0..3_000).step_by(100) {
                timer.on_client_data(bytes, at(millis));
            }

            assert_eq!(timer.overdue(at(3_000)), overdue);
        }
    }
}
