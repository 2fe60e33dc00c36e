//! Response times within a TCP connection, whatever its protocol: from the last byte of the client to the first one of the server.

use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use starling_history::counts::Histogram;

/// A response is overdue after this time.
const OVERDUE_AFTER: Duration = Duration::from_secs(1);
/// A client that sends again after a longer pause has not waited for a response.
const MAX_PAUSE_IN_REQUEST: Duration = Duration::from_millis(10);
/// A connection that ends sooner after the client's last bytes was closed with a goodbye, not after a timeout.
const MIN_TIMEOUT: Duration = Duration::from_millis(250);

/// Does nothing until an edge follows its connection.
#[derive(Debug, Default)]
pub struct ResponseTimer(Mutex<Option<Timing>>);

#[derive(Debug)]
struct Timing {
    histogram: Arc<Histogram>,
    waiting_since: Option<Instant>,
    /// Some messages get no response, such as acknowledgements. Silence then means nothing.
    has_one_way_messages: bool,
}

impl ResponseTimer {
    pub(crate) fn record_in(&self, histogram: Arc<Histogram>) {
        *self.0.lock() = Some(Timing { histogram, waiting_since: None, has_one_way_messages: false });
    }

    /// The client has sent data.
    pub fn on_client_data(&self, now: Instant) {
        if let Some(timing) = &mut *self.0.lock() {
            let before = timing.waiting_since.replace(now);
            timing.has_one_way_messages |= before.is_some_and(|before| now > before + MAX_PAUSE_IN_REQUEST);
        }
    }

    /// The server has sent data.
    pub fn on_server_data(&self, now: Instant) {
        if let Some(timing) = &mut *self.0.lock()
            && let Some(since) = timing.waiting_since.take()
        {
            timing.histogram.record(now.duration_since(since));
        }
    }

    /// Records the wait of a client that has given up.
    pub(crate) fn on_end(&self, now: Instant) {
        if self.wait(now) >= Some(MIN_TIMEOUT) {
            self.on_server_data(now);
        }
    }

    /// For how long the client has waited, if the response is overdue.
    pub(crate) fn overdue(&self, now: Instant) -> Option<Duration> {
        self.wait(now).filter(|wait| *wait >= OVERDUE_AFTER)
    }

    fn wait(&self, now: Instant) -> Option<Duration> {
        let since = self.0.lock().as_ref().filter(|timing| !timing.has_one_way_messages)?.waiting_since?;
        Some(now.duration_since(since))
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
        timer.on_client_data(at(100));
        timer.on_server_data(at(107));
        timer.on_server_data(at(900));
        assert_eq!((histogram.sum_nanos(), timer.overdue(at(5_000))), (7_000_000, None));

        timer.on_client_data(at(5_000));
        assert_eq!(timer.overdue(at(7_000)), Some(Duration::from_secs(2)));
        timer.on_end(at(7_000));
        assert_eq!(histogram.sum_nanos(), 2_007_000_000);
    }

    #[test]
    fn message_without_a_response_makes_an_idle_connection_neither_slow_nor_overdue() {
        let (timer, histogram, at) = timer();
        timer.on_client_data(at(0));
        timer.on_client_data(at(500));
        timer.on_server_data(at(501));
        timer.on_client_data(at(502));

        assert_eq!(timer.overdue(at(9_000)), None);
        timer.on_end(at(9_000));
        assert_eq!(histogram.sum_nanos(), 1_000_000);
    }
}
