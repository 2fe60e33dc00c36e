//! Fault injection for TCP services: delays a client's data, so that each round trip takes longer.

use std::collections::VecDeque;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use starling_proto::ServiceName;
use starling_routes::Fault;
use tokio::time::Instant;

use crate::outbound::{Context, FAULT_CHECK_INTERVAL};
use crate::relay::Source;

/// Limits of the delayed data of a connection. Like a TCP window, they limit its throughput.
const MAX_DELAYED_BYTES: usize = 1 << 20;
const MAX_DELAYED_READS: usize = 4_096;

/// Decides on the delays of one connection.
pub(super) trait Delays: Send + Sync {
    /// Draws the delay of data that arrives now; `None` if no fault hits it.
    fn draw(&self) -> Option<Duration>;

    /// Whether any fault may delay the connection.
    fn is_active(&self) -> bool;
}

/// The faults in effect for a connection. They also reach one that was open before they began.
pub(super) struct TcpFaults {
    pub(super) context: Arc<Context>,
    pub(super) caller: Option<ServiceName>,
    pub(super) service: ServiceName,
}

impl Delays for Option<TcpFaults> {
    fn draw(&self) -> Option<Duration> {
        let TcpFaults { context, caller, service } = self.as_ref()?;
        let routes = context.state.discovery.routes.load();
        let faults = routes.faults_of(service).iter().filter(|fault| fault.acts_on_tcp());
        faults.filter_map(|fault| fault.hit(caller.as_ref(), &mut *context.rng())).reduce(Duration::saturating_add)
    }

    fn is_active(&self) -> bool {
        self.as_ref().is_some_and(|TcpFaults { context, caller, service }| {
            let applies = |fault: &Arc<Fault>| fault.acts_on_tcp() && fault.is_for(caller.as_ref());
            context.state.discovery.routes.load().faults_of(service).iter().any(applies)
        })
    }
}

/// A client whose data is delayed. It is read meanwhile, so that the delays of pipelined messages do not add up.
pub(super) struct Delayed<S, D> {
    source: S,
    delays: D,
    /// In order. The end of the connection, or its error, is last.
    reads: VecDeque<DelayedRead>,
    bytes: usize,
    /// The delay of the last read that was returned.
    last_delay: Duration,
}

struct DelayedRead {
    arrived: Instant,
    due: Instant,
    result: io::Result<Bytes>,
}

impl<S: Source, D: Delays> Delayed<S, D> {
    pub(super) const fn new(source: S, delays: D) -> Self {
        Self { source, delays, reads: VecDeque::new(), bytes: 0, last_delay: Duration::ZERO }
    }

    /// Takes data that was read from the source before. Returns it, unless it is delayed.
    pub(super) fn admit(&mut self, early: Bytes) -> Bytes {
        self.delay(Ok(early)).and_then(Result::ok).unwrap_or_default()
    }

    /// Queues the result of a read, or returns it if it may pass now.
    #[inline]
    fn delay(&mut self, read: io::Result<Bytes>) -> Option<io::Result<Bytes>> {
        let length = read.as_ref().map_or(0, Bytes::len);
        let delay = if length > 0 { self.delays.draw() } else { None };
        if delay.is_none() && self.reads.is_empty() {
            self.last_delay = Duration::ZERO;
            return Some(read);
        }

        // A copy does not keep the whole read buffer alive.
        let result = read.map(|data| Bytes::copy_from_slice(&data));
        let arrived = Instant::now();
        self.reads.push_back(DelayedRead { arrived, due: arrived + delay.unwrap_or_default(), result });
        self.bytes += length;
        None
    }

    /// Waits until the first read is due, or until the fault ends.
    async fn next_delayed(&mut self) -> io::Result<Bytes> {
        while let Some(&DelayedRead { due, .. }) = self.reads.front()
            && due > Instant::now()
            && self.delays.is_active()
        {
            let is_open = self.reads.back().is_some_and(|last| last.result.as_ref().is_ok_and(|data| !data.is_empty()));
            let has_room = self.bytes < MAX_DELAYED_BYTES && self.reads.len() < MAX_DELAYED_READS;

            tokio::select! {
                () = tokio::time::sleep_until(due.min(Instant::now() + FAULT_CHECK_INTERVAL)) => {}
                read = self.source.next(), if is_open && has_room => {
                    // Other reads are waiting, so this one is always queued.
                    let _ = self.delay(read);
                }
            }
        }

        let DelayedRead { arrived, result, .. } = self.reads.pop_front().expect("a read is delayed");
        self.bytes -= result.as_ref().map_or(0, Bytes::len);
        self.last_delay = arrived.elapsed();
        result
    }
}

impl<S: Source, D: Delays> Source for Delayed<S, D> {
    async fn next_within(&mut self, limit: usize) -> io::Result<Bytes> {
        if self.reads.is_empty() {
            let read = self.source.next_within(limit).await;
            if let Some(read) = self.delay(read) {
                return read;
            }
        }
        Box::pin(self.next_delayed()).await
    }

    fn injected_delay(&self) -> Duration {
        self.last_delay
    }

    fn take_delayed(&mut self) -> io::Result<Vec<Bytes>> {
        self.bytes = 0;
        self.reads.drain(..).map(|read| read.result).collect()
    }
}

#[cfg(test)]
mod tests {
    use tokio::sync::mpsc;

    use super::*;

    /// A delay of 10 s, until this time.
    struct Until(Instant);

    impl Delays for Until {
        fn draw(&self) -> Option<Duration> {
            self.is_active().then_some(Duration::from_secs(10))
        }

        fn is_active(&self) -> bool {
            Instant::now() < self.0
        }
    }

    impl Source for mpsc::Receiver<&'static str> {
        async fn next_within(&mut self, _: usize) -> io::Result<Bytes> {
            Ok(self.recv().await.unwrap_or_default().into())
        }
    }

    /// The seconds at which three messages, sent a second apart, and the end of the connection arrive.
    async fn arrivals(fault_time: Duration) -> Vec<(u64, Bytes)> {
        let began = Instant::now();
        let (sender, receiver) = mpsc::channel(1);
        let mut source = Delayed::new(receiver, Until(began + fault_time));
        assert!(source.admit("a".into()).is_empty());

        tokio::spawn(async move {
            for message in ["b", "c"] {
                tokio::time::sleep(Duration::from_secs(1)).await;
                sender.send(message).await.unwrap();
            }
        });

        let mut arrivals = Vec::new();
        for _ in 0..4 {
            let data = source.next().await.unwrap();
            arrivals.push((began.elapsed().as_secs(), data));
        }
        arrivals
    }

    #[tokio::test(start_paused = true)]
    async fn delays_of_pipelined_messages_do_not_add_up() {
        let expected = [(10, "a"), (11, "b"), (12, "c"), (12, "")];
        assert_eq!(arrivals(Duration::from_mins(1)).await, expected.map(|(at, data)| (at, data.into())));
    }

    #[tokio::test(start_paused = true)]
    async fn end_of_the_fault_releases_the_data() {
        let expected = [(5, "a"), (5, "b"), (5, "c"), (5, "")];
        assert_eq!(arrivals(Duration::from_secs(5)).await, expected.map(|(at, data)| (at, data.into())));
    }
}
