//! Graceful shutdown of a node in phases, and the work that delays it.
//!
//! ```text
//! Serving -- start --> Draining -- close --> Closing -- end --> Ended
//!                          ^-- work remains --/
//! ```
//!
//! A draining node accepts new work, since it may be the only one that offers a service. New work waits only during the
//! closing phase, a fraction of a second. If work that began meanwhile takes longer, the node reopens. It closes for
//! good early enough for such work to finish by the drain timeout. Busy tunnels then end between a response and the next request.

use std::future::{Future, poll_fn};
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering::Relaxed, Ordering::SeqCst};
use std::time::Duration;

use starling_proto::duration::whole_millis;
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
/// Maximum duration of the work for which the last closing phase begins early. New work waits that long.
const MAX_SHORT_WORK: Duration = Duration::from_secs(5);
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
    /// Milliseconds of the longest work, up to [`MAX_SHORT_WORK`], that has begun and ended during the drain.
    needed_millis: AtomicU64,
    is_started: AtomicBool,
    /// The last moments of the last closing phase have begun.
    is_final: AtomicBool,
}

/// Work in progress: delays the end of the drain until dropped.
#[derive(Debug)]
pub struct DrainHold {
    work: Arc<Work>,
    index: usize,
    /// Only for work that begins during the drain.
    began: Option<Instant>,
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

    /// Waits until all current work is finished or idle. Returns false if the node must close for good before that.
    pub async fn settle(&self, deadline: Instant) -> bool {
        self.wait_for_current_work(|| self.last_admission(deadline)).await
    }

    /// The time until which work can begin, and still finish by `deadline` if it takes no longer than earlier work.
    fn last_admission(&self, deadline: Instant) -> Instant {
        let needed = Duration::from_millis(self.work.needed_millis.load(Relaxed));
        deadline.checked_sub(needed).unwrap_or(deadline)
    }

    async fn wait_for_current_work(&self, until: impl Fn() -> Instant) -> bool {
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
            if now >= until() {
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

    /// Closes the node after the first [`Self::settle`], whose result is `is_settled`. Returns whether all work has finished by
    /// `deadline`. Calls `set_paused` before each closing phase, and when the node reopens.
    pub async fn finish(&self, mut is_settled: bool, deadline: Instant, set_paused: impl AsyncFn(bool)) -> bool {
        set_paused(true).await;

        while is_settled {
            if self.close().await {
                return true;
            }

            set_paused(false).await;
            is_settled = self.settle(deadline).await && Instant::now() + CLOSING_MAX < self.last_admission(deadline);
            set_paused(true).await;
        }

        self.close_for_good(deadline).await
    }

    /// Holds back new work and finishes the current work. If that takes too long, the node reopens and this returns
    /// false.
    async fn close(&self) -> bool {
        let is_done = self.finish_work().await;
        if !is_done {
            self.phase.send_replace(Phase::Draining);
        }
        is_done
    }

    /// The same without reopening. Returns whether all work has finished by `deadline`; short requests get a moment longer.
    async fn close_for_good(&self, deadline: Instant) -> bool {
        self.phase.send_replace(Phase::Closing);
        // Each wait covers one of the two counters.
        let is_done = self.wait_for_current_work(|| deadline).await && self.wait_for_current_work(|| deadline).await;

        self.work.is_final.store(true, Relaxed);
        self.finish_work().await;
        is_done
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
        Self { work: Arc::clone(work), index, began: work.is_started.load(Relaxed).then(Instant::now) }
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
        if let Some(took) = self.began.map(|began| began.elapsed())
            && took <= MAX_SHORT_WORK
        {
            self.work.needed_millis.fetch_max(whole_millis(took), Relaxed);
        }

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
        let DrainHold { work, index, .. } = self.hold;
        work.under_way[*index].fetch_add(1, SeqCst);
        if self.is_counted {
            work.idle[*index].fetch_sub(1, SeqCst);
            self.hold.stir();
        }
    }
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;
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
        assert!(!signal.close_for_good(began).await);
        assert!(watch.is_closing() && hold.is_final() && began.elapsed() == CLOSING_MAX);
    }

    #[derive(Debug)]
    struct Drained {
        is_finished: bool,
        /// Requests in progress at the end.
        cut: usize,
        last_closing: Duration,
    }

    /// Drains a node that gets four requests a second, each of which takes `duration`.
    async fn drain_under_load(duration: Duration, has_endless_work: bool) -> Drained {
        let (signal, watch) = channel();
        let _endless = has_endless_work.then(|| watch.hold());
        let in_progress = Arc::new(());
        let request = Arc::downgrade(&in_progress);

        let load = tokio::spawn(async move {
            loop {
                let mut watch = watch.clone();
                let request = request.clone();
                tokio::spawn(async move {
                    if watch.reopened().await {
                        let _running = (watch.hold(), request.upgrade());
                        tokio::time::sleep(duration).await;
                    }
                });
                tokio::time::sleep(Duration::from_millis(250)).await;
            }
        });
        tokio::time::sleep(duration).await;

        let deadline = Instant::now() + Duration::from_secs(25);
        let paused_at = Cell::new(deadline);
        signal.start();
        let is_settled = signal.settle(deadline).await;
        let is_finished = signal.finish(is_settled, deadline, async |_| paused_at.set(Instant::now())).await;
        assert!(Instant::now() <= deadline + CLOSING_MAX + CHECK_INTERVAL);

        load.abort();
        Drained { is_finished, cut: Arc::strong_count(&in_progress) - 1, last_closing: paused_at.get().elapsed() }
    }

    #[tokio::test(start_paused = true)]
    async fn overlapping_requests_of_a_few_seconds_finish() {
        for duration in [900, 2_000, 3_300, 4_900].map(Duration::from_millis) {
            let drained = drain_under_load(duration, false).await;
            assert!(drained.is_finished && drained.cut == 0, "{duration:?}: {drained:?}");

            let drained = drain_under_load(duration, true).await;
            assert!(!drained.is_finished && drained.cut == 0, "{duration:?} beside endless work: {drained:?}");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn new_requests_do_not_wait_for_long_polls() {
        let drained = drain_under_load(Duration::from_secs(10), false).await;
        assert!(!drained.is_finished && drained.last_closing <= 2 * CLOSING_MAX, "{drained:?}");
    }
}
