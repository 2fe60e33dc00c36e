//! Graceful shutdown of a node in phases, and the work that delays it.
//!
//! ```text
//! Serving -- start --> Draining -- close --> Closing -- end --> Ended
//!                          ^-- work remains --/
//! ```
//!
//! A draining node accepts new work, since it may be the only one that offers a service. All work gets until the deadline,
//! however long it is silent. New work waits only during the closing phase, a fraction of a second. If work that began
//! meanwhile takes longer, the node reopens. If slow requests keep overlapping, it closes for good early enough for them
//! to finish by the deadline. Busy tunnels then end between a response and the next request.
//!
//! *Work* is anything that has a `DrainHold`, such as a request. A *stream* here is a response of unknown length. If a
//! stream has delayed the drain until the deadline, other requests may have only just begun. *Overtime* is extra time after
//! the deadline, in which the node keeps serving so that those requests can finish.

mod new_work;

use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering::Relaxed, Ordering::SeqCst};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::time::Instant;

use self::new_work::{MIN_SLOW_WORK, NewWork, WorkId, WorkKind};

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

/// The work that the end of a drain has cut off.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Cut {
    /// All work has finished.
    Nothing,
    /// Only responses of unknown length, which may never end.
    Streams,
    /// Other requests, or busy connections.
    Requests,
}

#[derive(Debug, Default)]
struct Work {
    /// Set when the drain starts.
    deadline: OnceLock<Instant>,
    /// Index of the counter for new work.
    current: AtomicUsize,
    /// Counters for the work from before and after the last call of [`DrainSignal::settle`].
    under_way: [AtomicUsize; 2],
    /// Number of [`Streaming`] responses among the work in progress.
    streams: AtomicUsize,
    new: Mutex<NewWork>,
    /// A kept-alive HTTP/1.1 connection has carried a further request.
    reused: AtomicBool,
    /// The last moments of the last closing phase have begun.
    is_final: AtomicBool,
    /// Work has been aborted since `is_final` was set.
    is_aborted: AtomicBool,
}

impl Work {
    fn remaining(&self) -> usize {
        self.under_way.iter().map(|count| count.load(SeqCst)).sum()
    }
}

/// Work in progress: delays the end of the drain until dropped.
#[derive(Debug)]
pub struct DrainHold {
    work: Arc<Work>,
    index: usize,
    /// Only for work that begins during the drain.
    id: Option<WorkId>,
}

/// A signal, and a watch to clone for each observer.
#[must_use]
pub fn channel() -> (DrainSignal, DrainWatch) {
    let (sender, receiver) = watch::channel(Phase::Serving);
    let work = Arc::<Work>::default();
    (DrainSignal { phase: sender, work: Arc::clone(&work) }, DrainWatch { phase: receiver, work })
}

impl DrainSignal {
    /// Starts the drain: [`DrainWatch::started`] completes. Work that remains at `deadline` is cut off.
    pub fn start(&self, deadline: Instant) {
        let _ = self.work.deadline.set(deadline);
        self.phase.send_replace(Phase::Draining);
    }

    fn time_left(&self) -> Duration {
        self.work.deadline.get().map_or(Duration::MAX, |deadline| deadline.saturating_duration_since(Instant::now()))
    }

    /// Waits until all current work has finished, and a closing phase is worth trying. Returns false if the node must close
    /// for good before that.
    pub async fn settle(&self) -> bool {
        let must_close = || self.work.new.lock().must_close(self.time_left(), Instant::now());

        loop {
            // New work goes to the other counter, so that the old one reaches zero.
            let old = self.work.current.fetch_xor(1, SeqCst) & 1;
            while self.work.under_way[old].load(SeqCst) > 0 {
                if must_close() {
                    return false;
                }
                tokio::time::sleep(CHECK_INTERVAL).await;
            }

            if self.work.under_way[old ^ 1].load(SeqCst) == 0 || !self.work.new.lock().has_long(Instant::now()) {
                return true;
            }
        }
    }

    /// Waits while clients use up their pools of HTTP/1.1 connections, each of which now ends with its next response.
    ///
    /// A request that crosses the close of an idle connection is lost (RFC 9112, section 9.5). That is likely if its client is busy.
    pub async fn exhaust_pools(&self) {
        let until = Instant::now() + self.time_left().min(POOL_MAX);
        while self.work.reused.swap(false, Relaxed) && Instant::now() + POOL_IDLE <= until {
            tokio::time::sleep(POOL_IDLE).await;
        }
    }

    /// Closes the node after the first [`Self::settle`], whose result is `is_settled`. Calls `set_paused` before each closing
    /// phase, and when the node reopens. `overtime`: how old a request may get after the deadline. The node serves on for
    /// that long at most, or for twice that long if it has waited for streams.
    pub async fn finish(&self, mut is_settled: bool, overtime: Duration, set_paused: impl AsyncFn(bool)) -> Cut {
        set_paused(true).await;

        while is_settled {
            if self.close().await {
                return Cut::Nothing;
            }
            if self.work.new.lock().is_too_late(self.time_left()) {
                break;
            }

            self.phase.send_replace(Phase::Draining);
            set_paused(false).await;
            is_settled = self.settle().await;
            set_paused(true).await;
        }

        // If slow requests overlap, the node has closed early to let them finish.
        if self.time_left() < MIN_SLOW_WORK {
            self.serve_overtime(overtime, set_paused).await;
        }
        self.close_for_good().await
    }

    /// Keeps serving until no recent request is running, or the overtime is used up. The node is paused before and after
    /// the call.
    async fn serve_overtime(&self, overtime: Duration, set_paused: impl AsyncFn(bool)) {
        let end_for_streams = Instant::now() + overtime;
        let mut end = end_for_streams;
        // Whether the overtime still lasts, and work is running whose age is between `min_age` and `overtime`.
        let mut has_requests = |min_age| {
            let now = Instant::now();
            let work = self.work.new.lock();

            // A stream may prove endless, so the wait for it must not use up the time of other requests.
            if now < end_for_streams && work.has_finite_stream(min_age..overtime, now) {
                end = now + overtime;
                return true;
            }
            now < end && work.has_aged(WorkKind::Request, min_age..overtime, now)
        };

        loop {
            // Short requests always overlap, and only a closing phase tells them from slow ones.
            if !has_requests(MIN_SLOW_WORK) {
                self.phase.send_replace(Phase::Closing);
                while has_requests(Duration::ZERO) && !has_requests(CLOSING_MAX) {
                    tokio::time::sleep(CHECK_INTERVAL).await;
                }
                if !has_requests(Duration::ZERO) {
                    return;
                }
            }

            self.phase.send_replace(Phase::Draining);
            set_paused(false).await;
            while has_requests(MIN_SLOW_WORK) {
                tokio::time::sleep(CHECK_INTERVAL).await;
            }
            set_paused(true).await;
        }
    }

    /// Holds back new work for a moment. Returns whether the current work has finished meanwhile.
    async fn close(&self) -> bool {
        self.phase.send_replace(Phase::Closing);
        let began = Instant::now();

        loop {
            tokio::time::sleep(CHECK_INTERVAL).await;
            let is_done = self.work.remaining() == 0;
            let phase_length = if is_done { CLOSING_MIN } else { CLOSING_MAX };
            if began.elapsed() >= phase_length {
                return is_done;
            }
        }
    }

    /// Holds back new work until the deadline at most. Short requests get a moment longer.
    async fn close_for_good(&self) -> Cut {
        self.phase.send_replace(Phase::Closing);
        while self.work.remaining() > 0 && !self.time_left().is_zero() {
            tokio::time::sleep(CHECK_INTERVAL).await;
        }

        self.work.is_final.store(true, Relaxed);
        self.close().await;

        let remaining = self.work.remaining();
        if self.work.is_aborted.load(Relaxed) {
            return Cut::Requests;
        }
        if remaining == 0 {
            return Cut::Nothing;
        }
        if remaining <= self.work.streams.load(SeqCst) { Cut::Streams } else { Cut::Requests }
    }

    /// Ends the drain: waiting work is refused.
    pub fn end(&self) {
        self.phase.send_replace(Phase::Ended);
    }
}

impl DrainWatch {
    async fn reached(&mut self, phase: Phase) {
        let _ = self.phase.wait_for(|current| *current >= phase).await;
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
        let decided = self.phase.wait_for(|current| *current != Phase::Closing).await;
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

        let id = work.deadline.get().map(|_| work.new.lock().begin(Instant::now()));
        Self { work: Arc::clone(work), index, id }
    }

    /// Another hold, for work that begins now.
    #[must_use]
    pub fn again(&self) -> Self {
        Self::new(&self.work)
    }

    /// Has the drain started?
    pub fn is_draining(&self) -> bool {
        self.work.deadline.get().is_some()
    }

    /// Will the node end within a second, whatever work remains?
    pub fn is_final(&self) -> bool {
        self.work.is_final.load(Relaxed)
    }

    /// Reports that this work ends unfinished, because the node [ends](Self::is_final).
    pub fn on_aborted(&self) {
        self.work.is_aborted.store(true, Relaxed);
    }

    /// Marks the work as a response of unknown length while the result lives. It delays the drain like any other.
    #[must_use]
    pub fn streaming(&self) -> Streaming {
        self.open_ended(WorkKind::Stream)
    }

    /// Like [`Self::streaming`], for a connection that waits for its last responses. It gets no overtime of its own.
    #[must_use]
    pub fn lingering(&self) -> Streaming {
        self.open_ended(WorkKind::Connection)
    }

    fn open_ended(&self, kind: WorkKind) -> Streaming {
        if let Some(id) = self.id {
            self.work.new.lock().set_kind(id, kind);
        }

        self.work.streams.fetch_add(1, SeqCst);
        Streaming(Arc::clone(&self.work))
    }

    /// Suspends this hold while the result lives. The age of its work no longer says how long requests take.
    #[must_use]
    pub fn release(&self) -> Released<'_> {
        if let Some(id) = self.id {
            self.work.new.lock().forget(id);
        }

        self.work.under_way[self.index].fetch_sub(1, SeqCst);
        Released(self)
    }
}

impl Drop for DrainHold {
    fn drop(&mut self) {
        if let (Some(id), Some(deadline)) = (self.id, self.work.deadline.get()) {
            let now = Instant::now();
            self.work.new.lock().end(id, deadline.saturating_duration_since(now), now);
        }

        self.work.under_way[self.index].fetch_sub(1, SeqCst);
    }
}

/// Marks work as open-ended until it is dropped. [`DrainHold::streaming`] and `DrainHold::lingering` return it.
#[derive(Debug)]
pub struct Streaming(Arc<Work>);

impl Drop for Streaming {
    fn drop(&mut self) {
        self.0.streams.fetch_sub(1, SeqCst);
    }
}

/// A suspended hold. Dropping this value makes the hold delay the drain again.
#[derive(Debug)]
pub struct Released<'h>(&'h DrainHold);

impl Drop for Released<'_> {
    fn drop(&mut self) {
        self.0.work.under_way[self.0.index].fetch_add(1, SeqCst);
    }
}

#[cfg(test)]
mod tests;
