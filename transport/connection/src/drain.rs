//! Graceful shutdown of a node in phases, and the work that delays it.
//!
//! ```text
//! Serving -- start --> Draining -- close --> Closing -- end --> Ended
//!                          ^-- work remains --/
//! ```
//!
//! A draining node accepts new work, since it may be the only one that offers a service. New work waits only during the
//! closing phase, a fraction of a second. If work that began meanwhile takes longer, the node reopens. After its
//! drain timeout it closes for good, and busy tunnels end between a response and the next request.

use std::future::{Future, poll_fn};
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering::Relaxed, Ordering::SeqCst};
use std::time::Duration;

use tokio::sync::watch;
use tokio::time::Instant;

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Phase {
    Serving,
    /// Serves requests, but asks others to use other nodes.
    Draining,
    /// New work waits while current work finishes.
    Closing,
    /// New work is refused.
    Ended,
}

/// Time without data after which a streamed response counts as idle.
const IDLE: Duration = Duration::from_secs(1);
/// Minimum closing phase: time for a last request on idle HTTP/1.1 connections ([`DrainSignal::close`]).
const CLOSING_MIN: Duration = Duration::from_millis(300);
/// Maximum closing phase before the node reopens.
const CLOSING_MAX: Duration = Duration::from_millis(800);
/// Time without a request on any kept-alive connection, after which their clients count as idle.
const POOL_IDLE: Duration = Duration::from_millis(250);
/// Maximum wait for busy clients to use up their kept-alive connections.
const POOL_MAX: Duration = Duration::from_secs(5);
/// Interval at which a draining node checks for remaining work.
const CHECK_INTERVAL: Duration = Duration::from_millis(10);

/// Controls the drain.
#[derive(Debug)]
pub struct DrainSignal {
    phase: watch::Sender<Phase>,
    work: Arc<Work>,
}

/// Observes the drain. Cheap to clone, and does not delay it.
#[derive(Debug, Clone)]
pub struct DrainWatch {
    phase: watch::Receiver<Phase>,
    work: Arc<Work>,
}

/// Counters of work, kept separately for work from before and after the last call of [`DrainSignal::settle`].
#[derive(Debug, Default)]
struct Work {
    /// Index for new work.
    current: AtomicUsize,
    under_way: [AtomicUsize; 2],
    /// Streamed responses without data at the moment.
    idle: [AtomicUsize; 2],
    /// An older idle response received data.
    stirred: AtomicBool,
    /// A kept-alive HTTP/1.1 connection has carried a further request.
    reused: AtomicBool,
    is_started: AtomicBool,
    /// The last closing phase has begun.
    is_final: AtomicBool,
}

/// Work in progress: delays the end of the drain until dropped.
#[derive(Debug)]
pub struct DrainHold {
    work: Arc<Work>,
    index: usize,
}

/// A signal, and a watch to clone for each observer.
#[must_use]
pub fn channel() -> (DrainSignal, DrainWatch) {
    let (sender, receiver) = watch::channel(Phase::Serving);
    let work = Arc::<Work>::default();
    (DrainSignal { phase: sender, work: Arc::clone(&work) }, DrainWatch { phase: receiver, work })
}

impl DrainSignal {
    /// Starts the drain: [`DrainWatch::started`] completes.
    pub fn start(&self) {
        self.work.is_started.store(true, Relaxed);
        self.phase.send_replace(Phase::Draining);
    }

    /// Waits until all current work is finished or idle. Returns false if that is not the case by `until`.
    pub async fn settle(&self, until: Instant) -> bool {
        let old = self.work.current.fetch_xor(1, SeqCst) & 1;
        let mut idle_since = Instant::now();
        loop {
            let now = Instant::now();
            if self.work.stirred.swap(false, Relaxed) {
                idle_since = now;
            }
            let is_idle = || self.work.idle[old].load(SeqCst) == 0 || now >= idle_since + IDLE;
            if self.work.under_way[old].load(SeqCst) == 0 && is_idle() {
                return true;
            }
            if now >= until {
                return false;
            }
            tokio::time::sleep(CHECK_INTERVAL).await;
        }
    }

    /// Waits while clients use up their pools of HTTP/1.1 connections, each of which now ends with its next response.
    ///
    /// A request that crosses the close of an idle connection is lost (RFC 9112, section 9.5). That is likely if its client is busy.
    pub async fn exhaust_pools(&self, until: Instant) {
        let until = until.min(Instant::now() + POOL_MAX);
        while self.work.reused.swap(false, Relaxed) && Instant::now() + POOL_IDLE <= until {
            tokio::time::sleep(POOL_IDLE).await;
        }
    }

    /// Holds back new work and finishes the current work. If that takes too long, the node reopens and this returns
    /// false.
    pub async fn close(&self) -> bool {
        let is_done = self.finish_work().await;
        if !is_done {
            self.phase.send_replace(Phase::Draining);
        }
        is_done
    }

    /// The same for a node that will end with unfinished work: short requests still finish, and it does not reopen.
    pub async fn close_for_good(&self) {
        self.work.is_final.store(true, Relaxed);
        self.finish_work().await;
    }

    async fn finish_work(&self) -> bool {
        self.phase.send_replace(Phase::Closing);
        let began = Instant::now();
        loop {
            tokio::time::sleep(CHECK_INTERVAL).await;
            let is_done = self.work.under_way.iter().all(|count| count.load(SeqCst) == 0);
            if is_done && began.elapsed() >= CLOSING_MIN {
                return true;
            }
            if !is_done && began.elapsed() >= CLOSING_MAX {
                return false;
            }
        }
    }

    /// Ends the drain: waiting work is refused.
    pub fn end(&self) {
        self.phase.send_replace(Phase::Ended);
    }
}

impl DrainWatch {
    async fn reached(&mut self, phase: Phase) {
        let _ = self.phase.wait_for(|now| *now >= phase).await;
    }

    /// Waits until the drain starts, or the signal is dropped.
    pub async fn started(&mut self) {
        self.reached(Phase::Draining).await;
    }

    /// Has the drain started?
    pub fn is_started(&self) -> bool {
        *self.phase.borrow() >= Phase::Draining
    }

    /// Waits for the closing phase.
    pub async fn closing(&mut self) {
        self.reached(Phase::Closing).await;
    }

    /// Must new work wait, or is it refused?
    pub fn is_closing(&self) -> bool {
        *self.phase.borrow() >= Phase::Closing
    }

    /// Waits until new work may begin; returns false if it never will.
    pub async fn reopened(&mut self) -> bool {
        let decided = self.phase.wait_for(|now| *now != Phase::Closing).await;
        decided.is_ok_and(|phase| *phase < Phase::Closing)
    }

    /// Waits for the end of the drain.
    pub async fn ended(&mut self) {
        self.reached(Phase::Ended).await;
    }

    /// Notes a further request on an HTTP/1.1 connection, for [`DrainSignal::exhaust_pools`].
    pub fn on_reuse(&self) {
        self.work.reused.store(true, Relaxed);
    }

    /// Delays the end of the drain until the value is dropped.
    pub fn hold(&self) -> DrainHold {
        DrainHold::new(&self.work)
    }
}

impl DrainHold {
    fn new(work: &Arc<Work>) -> Self {
        let index = work.current.load(SeqCst) & 1;
        work.under_way[index].fetch_add(1, SeqCst);
        Self { work: Arc::clone(work), index }
    }

    /// Another hold, for work that begins now.
    #[must_use]
    pub fn again(&self) -> Self {
        Self::new(&self.work)
    }

    /// Has the drain started?
    pub fn is_draining(&self) -> bool {
        self.work.is_started.load(Relaxed)
    }

    /// Will the node end within a second, whatever work remains?
    pub fn is_final(&self) -> bool {
        self.work.is_final.load(Relaxed)
    }

    /// Awaits more of a response. One without a known end (`is_endless`), such as an event stream, delays the drain
    /// only while it has data at least once a second.
    pub async fn wait<T>(&self, is_endless: bool, more: impl Future<Output = T>) -> T {
        let mut more = pin!(more);
        let mut idle = None;
        poll_fn(|cx| {
            let polled = more.as_mut().poll(cx);
            if is_endless && polled.is_pending() {
                match &idle {
                    None => idle = Some(Released::new(self, true)),
                    // Something else happened, such as more of the request's body.
                    Some(_) => self.stir(),
                }
            }
            polled
        })
        .await
    }

    /// An older response has data.
    fn stir(&self) {
        if self.work.current.load(Relaxed) & 1 != self.index {
            self.work.stirred.store(true, Relaxed);
        }
    }

    /// Suspends this hold while the result lives.
    #[must_use]
    pub fn release(&self) -> Released<'_> {
        Released::new(self, false)
    }
}

impl Drop for DrainHold {
    fn drop(&mut self) {
        self.work.under_way[self.index].fetch_sub(1, SeqCst);
    }
}

/// A suspended hold.
#[derive(Debug)]
pub struct Released<'h> {
    hold: &'h DrainHold,
    is_counted: bool,
}

impl<'h> Released<'h> {
    fn new(hold: &'h DrainHold, is_counted: bool) -> Self {
        if is_counted {
            hold.work.idle[hold.index].fetch_add(1, SeqCst);
        }
        hold.work.under_way[hold.index].fetch_sub(1, SeqCst);
        Self { hold, is_counted }
    }
}

impl Drop for Released<'_> {
    fn drop(&mut self) {
        let DrainHold { work, index } = self.hold;
        work.under_way[*index].fetch_add(1, SeqCst);
        if self.is_counted {
            work.idle[*index].fetch_sub(1, SeqCst);
            self.hold.stir();
        }
    }
}

#[cfg(test)]
mod tests {
    use std::future::pending;

    use super::*;

    fn in_an_hour() -> Instant {
        Instant::now() + Duration::from_hours(1)
    }

    #[tokio::test(start_paused = true)]
    async fn only_older_work_delays_the_drain() {
        let (signal, mut watch) = channel();
        let old = watch.hold();
        assert!(!watch.is_started());
        signal.start();
        watch.started().await;
        let mut settling = pin!(signal.settle(in_an_hour()));
        assert!(tokio::time::timeout(Duration::from_mins(1), &mut settling).await.is_err());
        let _new = watch.hold();
        drop(old);
        assert!(settling.await);
    }

    #[tokio::test(start_paused = true)]
    async fn drain_stops_waiting_at_its_deadline() {
        let (signal, watch) = channel();
        let _hold = watch.hold();
        assert!(!signal.settle(Instant::now() + Duration::from_secs(5)).await);
    }

    #[tokio::test(start_paused = true)]
    async fn node_reopens_while_newer_work_continues() {
        let (signal, watch) = channel();
        signal.start();
        assert!(signal.settle(in_an_hour()).await);
        let new = watch.hold();
        let mut waiting = watch.clone();
        let (closed, reopened) = tokio::join!(signal.close(), async {
            waiting.closing().await;
            waiting.reopened().await
        });
        assert!(!closed && reopened && !watch.is_closing());
        drop(new);
        assert!(signal.settle(in_an_hour()).await && signal.close().await && watch.is_closing());
        signal.end();
        assert!(!waiting.reopened().await);
    }

    #[tokio::test(start_paused = true)]
    async fn streamed_response_delays_the_drain_until_idle_for_a_second() {
        let (signal, watch) = channel();
        // A task of its own, since each wake of its task counts as an event of the response.
        let stream = tokio::spawn(async move {
            let hold = watch.hold();
            for _ in 0..10 {
                hold.wait(true, tokio::time::sleep(Duration::from_millis(500))).await;
            }
            hold.wait(true, pending::<()>()).await;
        });
        let began = Instant::now();
        tokio::time::sleep(Duration::from_millis(1)).await;
        signal.start();
        assert!(signal.settle(in_an_hour()).await);
        let took = began.elapsed();
        stream.abort();
        assert!((5_900..6_200).contains(&took.as_millis()), "{took:?}");
    }

    #[tokio::test(start_paused = true)]
    async fn released_hold_does_not_delay_the_drain() {
        let (signal, watch) = channel();
        let hold = watch.hold();
        let released = hold.release();
        signal.start();
        assert!(signal.settle(Instant::now()).await);
        drop(released);
        assert!(!signal.close().await);
    }

    #[tokio::test(start_paused = true)]
    async fn pools_delay_the_drain_only_while_they_are_used() {
        for (requests, expected) in [(0, Duration::ZERO), (1, POOL_IDLE), (9, POOL_IDLE * 5), (1000, POOL_MAX)] {
            let (signal, watch) = channel();
            tokio::spawn(async move {
                for _ in 0..requests {
                    watch.on_reuse();
                    tokio::time::sleep(Duration::from_millis(110)).await;
                }
            });
            tokio::task::yield_now().await;

            let began = Instant::now();
            signal.exhaust_pools(began + POOL_MAX * 2).await;
            assert_eq!(began.elapsed(), expected, "{requests} requests");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn last_closing_phase_does_not_reopen() {
        let (signal, watch) = channel();
        let hold = watch.hold();
        signal.start();
        assert!(hold.is_draining() && !hold.is_final());
        let began = Instant::now();
        signal.close_for_good().await;
        assert!(watch.is_closing() && hold.is_final() && began.elapsed() == CLOSING_MAX);
    }
}
