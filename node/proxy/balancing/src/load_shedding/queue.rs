//! Queue estimate of one instance: request counters by time window, and the adaptive limit that follows from them.
//!
//! A request's *position* is the number of requests in flight when it arrived, itself included. The *base* is the latency
//! without a queue. When most responses of a window are slow compared with the base and their deadline, the instance has
//! a queue, and a limit begins: throughput x the time that a request may wait. When the queue is gone, the factor
//! `release` raises the limit until it ends.

use crate::sync::Ordering::Relaxed;
use crate::sync::{AtomicBool, AtomicU32, AtomicU64, Ordering};

const MILLISECOND: u64 = 1_000_000;
/// Minimum window, with at least [`FULL_WINDOW_RESPONSES`] responses, in nanoseconds.
const MIN_WINDOW: u64 = 100_000_000;
const FULL_WINDOW_RESPONSES: u32 = 20;
/// Window with at least [`MIN_REQUESTS`] responses, in nanoseconds.
const SPARSE_WINDOW: u64 = 1_000_000_000;
/// Window with any number of responses while there is a limit, in nanoseconds.
const LIMITED_WINDOW: u64 = 4_000_000_000;
/// Window with any number of responses while there is no limit, in nanoseconds.
const MAX_WINDOW: u64 = 30_000_000_000;

/// Buckets by request timeout: powers of two of a millisecond, up to a minute.
const TIMEOUT_BUCKETS: usize = 16;
/// Size of the moving average of each bucket.
const WAIT_AVERAGE_SIZE: u32 = 64;
/// Fixed-point value of 100 %.
const WAIT_SCALE: u32 = 1 << 16;
/// Below this share of waiting requests, no request of the bucket is shed.
const MIN_WAIT_SHARE: u32 = WAIT_SCALE / 8;

/// Minimum limit: keeps a single worker busy and shows when it recovers.
const MIN_LIMIT: u32 = 3;

/// Minimum requests in a window to detect a queue.
pub(super) const MIN_REQUESTS: u32 = 5;
/// Minimum requests, in consecutive windows that all show a queue, before a limit starts.
const MIN_QUEUED_REQUESTS: f64 = 20.0;
/// Responses from which the latency without a queue is learnt; no queue is detected before.
const MIN_BASE_SAMPLES: f64 = 50.0;

/// Consecutive responses at the latency from before the queue that show that the instance has recovered.
const RECOVERY_RESPONSES: u32 = 5;

/// Fraction of its deadline that a request may wait when a queue begins: a burst passes by itself.
const INITIAL_WAIT_FRACTION: f64 = 0.9;
/// Fraction of its deadline that a request may wait once the queue has lasted. Throughput stays the same, and
/// responses come sooner.
const FINAL_WAIT_FRACTION: f64 = 0.3;
/// Time constant of the change from the initial to the final wait fraction, in deadlines.
const WAIT_FRACTION_DECAY: f64 = 4.0;
/// Fraction of the deadline below which the mean latency leaves room for more requests.
const HARMLESS_FRACTION: f64 = 0.7;
/// Fraction of the deadline below which no response counts as slow.
const SLOW_FRACTION: f64 = 0.25;
/// Fraction of the deadline above which every response counts as slow.
const MAX_SLOW_FRACTION: f64 = 0.95;
/// A response is slow above this many times the latency without a queue, plus [`SLOW_MARGIN`].
const SLOW_FACTOR: f64 = 1.25;
/// Fraction of the deadline that is added to the threshold of a slow response.
const SLOW_MARGIN: f64 = 0.125;
/// Growth of a limit that is no longer needed: exponent for each deadline.
const RELEASE_RATE: f64 = 4.0;
/// Maximum factor by which a limit grows in one window.
const MAX_RELEASE_STEP: f64 = 1.5;
/// Total growth of a limit after which the next queue counts as a new one.
const RELEASE_RESET: f64 = 20.0;
/// Total growth after which the limit ends.
const RELEASE_END: f64 = 1_000.0;
/// Moving averages cover about this many responses, since single ones may be slow by chance.
const MEAN_RESPONSES: f64 = 400.0;
/// Moving averages cover this many seconds if those have fewer than [`MEAN_RESPONSES`] responses.
const MEAN_SECONDS: f64 = 5.0;
/// Throughput before the queue counts for a quarter of a deadline, of at most this many seconds.
const MAX_PACE_SECONDS: f64 = 4.0;
/// Time constant, in seconds, with which the assumed latency without a queue decays while requests are shed: an
/// assumption that is too high would keep the limit too high, while one that is too low corrects itself.
const BASE_DECAY_SECONDS: f64 = 30.0;
/// Without a queue, that latency follows the measurements up to this fraction of a deadline, so that a queue mistaken
/// for work still leads to a limit within the deadline.
const MAX_BASE_FRACTION: f64 = 0.5;

/// Standard deviation of the number in flight, relative to its mean, from which on its effect on the latency shows.
const MIN_VARIATION: f64 = 0.2;
/// Maximum growth of the latency with each request in flight, relative to that of a queue, without which there is none.
const MAX_INDEPENDENT_GROWTH: f64 = 0.25;

/// Request counters of one instance and the estimate derived from them. Atomics, updated by all worker threads; the
/// thread that completes a window computes the next estimate.
#[derive(Debug)]
pub(super) struct QueueStats {
    began: AtomicU64,
    /// Held by the thread that updates the estimate.
    closing: AtomicBool,
    /// Time of the last response, and idle time since the window began.
    last_end: AtomicU64,
    idle: AtomicU64,
    /// High half: finished requests, low half: slow ones among them. Cancelled requests count only if slow.
    finished: AtomicU64,
    responses: AtomicU32,
    micros: AtomicU64,
    positions: AtomicU64,
    slow_responses: SlowResponses,
    timeouts_ms: AtomicU64,
    shed: AtomicU32,
    /// Consecutive responses towards [`RECOVERY_RESPONSES`].
    prompt_responses: AtomicU32,
    estimate: Published,
    /// For each timeout bucket, the moving share of slow requests, in units of 1 / `WAIT_SCALE`.
    has_queue: [AtomicU32; TIMEOUT_BUCKETS],
}

#[derive(Debug, Clone, Copy)]
pub(super) struct FinishedRequest {
    pub(super) answered: bool,
    /// Latency in nanoseconds.
    pub(super) waited: u64,
    /// Timeout in nanoseconds.
    pub(super) timeout: u64,
    /// Requests in flight when it arrived, itself included.
    pub(super) position: u32,
}

/// An [`Estimate`] that all threads can read.
#[derive(Debug)]
struct Published([AtomicU64; Estimate::WORDS]);

impl Published {
    fn load(&self) -> Estimate {
        Estimate::from_words(std::array::from_fn(|at| f64::from_bits(self.0[at].load(Relaxed))))
    }

    /// As [`Estimate::limits`], with a single read for the request path.
    fn limits(&self) -> bool {
        f64::from_bits(self.0[Estimate::SECONDS_AT].load(Ordering::Acquire)) > 0.0
    }

    fn store(&self, estimate: Estimate) {
        // The order matters: see [`Estimate::SECONDS_AT`].
        self.0.iter().zip(estimate.into_words()).for_each(|(slot, word)| slot.store(word.to_bits(), Ordering::Release));
    }
}

impl QueueStats {
    /// `now` is the start of the first window.
    pub(super) fn starting(now: u64) -> Self {
        let estimate = Published(Estimate::default().into_words().map(|word| AtomicU64::new(word.to_bits())));
        Self {
            began: AtomicU64::new(now),
            closing: AtomicBool::new(false),
            last_end: AtomicU64::new(now),
            idle: AtomicU64::new(0),
            finished: AtomicU64::new(0),
            responses: AtomicU32::new(0),
            micros: AtomicU64::new(0),
            positions: AtomicU64::new(0),
            slow_responses: SlowResponses::default(),
            timeouts_ms: AtomicU64::new(0),
            shed: AtomicU32::new(0),
            prompt_responses: AtomicU32::new(0),
            estimate,
            has_queue: std::array::from_fn(|_| AtomicU32::new(0)),
        }
    }

    /// Do requests with a similar timeout wait? Long deadlines usually belong to long work, which says little about
    /// short calls.
    pub(super) fn has_queue(&self, timeout: u64) -> bool {
        self.has_queue[timeout_bucket(timeout)].load(Relaxed) >= MIN_WAIT_SHARE
    }

    /// Limit for requests with this timeout in nanoseconds; `u32::MAX`: none.
    pub(super) fn limit(&self, timeout: u64) -> u32 {
        if self.estimate.limits() { self.estimate.load().limit(timeout) } else { u32::MAX }
    }

    /// The limit for the mean timeout of recent requests.
    pub(super) fn typical_limit(&self) -> u32 {
        if !self.estimate.limits() {
            return u32::MAX;
        }
        let estimate = self.estimate.load();
        estimate.limit(estimate.timeout_nanos())
    }

    /// Responses per second while there is a limit; 0: none.
    pub(super) fn rate(&self) -> f64 {
        self.estimate.load().rate()
    }

    /// A request arrived as number `position` in flight. The first one ends an idle period.
    pub(super) fn on_arrival(&self, position: u32, now: u64) {
        if position == 1 {
            let idle = now.saturating_sub(self.last_end.load(Relaxed).max(self.began.load(Relaxed)));
            self.idle.fetch_add(idle, Relaxed);
            if idle >= MIN_WINDOW {
                self.change(Estimate::on_idle);
            }
        } else if self.estimate.limits() {
            // Requests that never end would fill the limit, and no window would close to raise it.
            let silence = now.saturating_sub(self.last_end.load(Relaxed));
            if silence > LIMITED_WINDOW && silence > 2 * self.estimate.load().timeout_nanos() {
                self.change(Estimate::on_idle);
            }
        }
    }

    pub(super) fn on_shed(&self) {
        self.shed.fetch_add(1, Relaxed);
    }

    pub(super) fn on_end(&self, end: &FinishedRequest, now: u64) {
        self.last_end.store(now, Relaxed);
        let estimate = self.estimate.load();
        let slow = end.waited > estimate.slow_after(end.timeout);
        if !end.answered && !slow {
            // A quick cancellation says nothing about the instance.
            return;
        }

        if estimate.limits() {
            if !end.answered || !estimate.suggests_recovery(end.waited) {
                self.prompt_responses.store(0, Relaxed);
            } else if self.prompt_responses.fetch_add(1, Relaxed) + 1 >= RECOVERY_RESPONSES {
                // Discard the current window, because it still describes the time in which the instance was paused.
                self.change(|estimate| estimate.on_recovery(self.take(now).at));
            }
        }

        let has_queue = &self.has_queue[timeout_bucket(end.timeout)];
        let before = has_queue.load(Relaxed);
        // A concurrent update may be lost.
        has_queue.store(
            before - before / WAIT_AVERAGE_SIZE + if slow { WAIT_SCALE / WAIT_AVERAGE_SIZE } else { 0 },
            Relaxed,
        );

        if end.answered {
            self.responses.fetch_add(1, Relaxed);
            self.micros.fetch_add(end.waited / 1_000, Relaxed);
            self.positions.fetch_add(end.position.into(), Relaxed);
            if slow {
                self.slow_responses.add(end);
            }
            self.timeouts_ms.fetch_add(end.timeout / 1_000_000, Relaxed);
        }

        let finished = self.finished.fetch_add((1 << 32) | u64::from(slow), Relaxed) + (1 << 32);
        let length = now.saturating_sub(self.began.load(Relaxed));
        let min_length = match high(finished) {
            FULL_WINDOW_RESPONSES.. => MIN_WINDOW,
            MIN_REQUESTS.. => SPARSE_WINDOW,
            _ if estimate.limits() => LIMITED_WINDOW,
            _ => MAX_WINDOW,
        };
        if length >= min_length {
            self.close(now);
        }
    }

    /// Computes the next estimate and starts a new window.
    #[cold]
    fn close(&self, now: u64) {
        self.change(|estimate| estimate.on_window(&self.take(now)));
    }

    /// One thread at a time; others skip the update. Counting continues meanwhile.
    fn change(&self, change: impl FnOnce(&mut Estimate)) {
        if !self.closing.swap(true, Ordering::Acquire) {
            let mut estimate = self.estimate.load();
            change(&mut estimate);
            self.estimate.store(estimate);
            self.closing.store(false, Ordering::Release);
        }
    }

    /// Reads and resets the counters. Concurrent updates may fall into either window.
    fn take(&self, now: u64) -> WindowSample {
        let began = self.began.swap(now, Relaxed);
        let finished = self.finished.swap(0, Relaxed);
        let idle = self.idle.swap(0, Relaxed);
        let responses = self.responses.swap(0, Relaxed);
        let count = f64::from(responses).max(1.0);
        let mean = |sum: &AtomicU64| sum.swap(0, Relaxed) as f64 / count;
        WindowSample {
            at: now as f64 / 1e9,
            length: now.saturating_sub(began).saturating_sub(idle).max(MILLISECOND) as f64 / 1e9,
            finished: high(finished),
            slow: low(finished),
            responses,
            latency: mean(&self.micros) / 1e6,
            position: mean(&self.positions),
            correlation: self.slow_responses.take(),
            timeout: mean(&self.timeouts_ms) / 1e3,
            shed: self.shed.swap(0, Relaxed),
        }
    }
}

/// Sums over the slow responses of a window. Other responses cost nothing here.
#[derive(Debug, Default)]
struct SlowResponses {
    count: AtomicU64,
    positions: AtomicU64,
    squared_positions: AtomicU64,
    millis: AtomicU64,
    squared_millis: AtomicU64,
    products: AtomicU64,
}

impl SlowResponses {
    fn add(&self, end: &FinishedRequest) {
        let position = u64::from(end.position);
        let millis = end.waited / MILLISECOND;
        self.count.fetch_add(1, Relaxed);
        self.positions.fetch_add(position, Relaxed);
        self.squared_positions.fetch_add(position * position, Relaxed);
        self.millis.fetch_add(millis, Relaxed);
        self.squared_millis.fetch_add(millis * millis, Relaxed);
        self.products.fetch_add(position * millis, Relaxed);
    }

    fn take(&self) -> Correlation {
        let count = self.count.swap(0, Relaxed) as f64;
        let mean = |sum: &AtomicU64| sum.swap(0, Relaxed) as f64 / count.max(1.0);
        let position = mean(&self.positions);
        let latency = mean(&self.millis) / 1e3;
        Correlation {
            count,
            position,
            position_variance: mean(&self.squared_positions) - position * position,
            latency_variance: mean(&self.squared_millis) / 1e6 - latency * latency,
            covariance: mean(&self.products) / 1e3 - latency * position,
        }
    }
}

fn timeout_bucket(timeout: u64) -> usize {
    let millis = timeout / MILLISECOND;
    (millis.max(1).ilog2() as usize).min(TIMEOUT_BUCKETS - 1)
}

#[allow(clippy::cast_possible_truncation)]
const fn high(word: u64) -> u32 {
    (word >> 32) as u32
}

#[allow(clippy::cast_possible_truncation)]
const fn low(word: u64) -> u32 {
    word as u32
}

/// Estimated queue of one instance. Times are seconds.
#[derive(Debug, Clone, Copy, PartialEq)]
struct Estimate {
    /// Responses while there is a queue, weighted by age.
    responses: f64,
    /// The time that `responses` covers. 0: no queue, so no limit.
    seconds: f64,
    /// Fraction of the deadline that a request may wait now.
    wait_fraction: f64,
    /// Mean latency without a queue; 0: unknown.
    base: f64,
    /// Responses that `base` is based on, up to [`MIN_BASE_SAMPLES`].
    base_samples: f64,
    /// Requests in the last consecutive windows that all showed a queue.
    queued_requests: f64,
    /// Mean timeout of requests in the last window.
    timeout: f64,
    /// Start of the queue.
    queue_since: f64,
    /// Factor by which the limit exceeds the measured throughput; 1 while a queue endangers deadlines.
    release: f64,
    /// Responses per second, with or without a queue.
    throughput: f64,
    /// While there is a limit: mean number of requests in flight on arrival.
    position: f64,
    /// While there is a limit: mean latency.
    latency: f64,
    /// `position` and `latency` at an earlier time, to see whether fewer requests in flight are faster.
    reference: (f64, f64),
    /// Responses per second before the queue; 0: unknown.
    calm_rate: f64,
    /// Mean latency before the queue.
    calm_latency: f64,
    /// Time of a return to `calm_rate` that has not proved right yet; 0: none.
    recovered_at: f64,
}

#[derive(Debug, Clone, Copy, Default)]
struct WindowSample {
    /// End of the window.
    at: f64,
    /// Length of the window.
    length: f64,
    /// Requests that got a response, or were cancelled after a long wait.
    finished: u32,
    /// Slow requests among `finished`.
    slow: u32,
    /// Requests that got a response.
    responses: u32,
    /// Mean latency of the responses.
    latency: f64,
    /// Mean number of requests in flight when the answered requests arrived.
    position: f64,
    /// Mean timeout of the answered requests.
    timeout: f64,
    correlation: Correlation,
    /// Requests shed.
    shed: u32,
}

/// Relation of latency, in seconds, and position, the number in flight on arrival, of slow responses.
#[derive(Debug, Clone, Copy, Default)]
struct Correlation {
    count: f64,
    position: f64,
    position_variance: f64,
    latency_variance: f64,
    covariance: f64,
}

impl WindowSample {
    /// Do requests take as long with few others in flight as with many? In a queue, each further one adds the time of one
    /// response. False if their number hardly varied.
    fn is_independent_of_load(&self) -> bool {
        let Correlation { count, position, position_variance, latency_variance, covariance } = self.correlation;
        if count < MIN_REQUESTS.into() || position_variance < (position * MIN_VARIATION).powi(2) {
            return false;
        }
        let growth = covariance / position_variance;
        let unexplained = (latency_variance - growth * covariance).max(0.0);
        let error = (unexplained / position_variance / (count - 2.0)).sqrt();
        let of_queue = self.length / f64::from(self.responses);
        growth + 2.0 * error < of_queue * MAX_INDEPENDENT_GROWTH
    }
}

impl Default for Estimate {
    fn default() -> Self {
        Self {
            responses: 0.0,
            seconds: 0.0,
            wait_fraction: INITIAL_WAIT_FRACTION,
            base: 0.0,
            base_samples: 0.0,
            queued_requests: 0.0,
            timeout: 15.0,
            queue_since: 0.0,
            release: 1.0,
            throughput: 0.0,
            position: 0.0,
            latency: 0.0,
            reference: (0.0, 0.0),
            calm_rate: 0.0,
            calm_latency: 0.0,
            recovered_at: 0.0,
        }
    }
}

impl Estimate {
    const WORDS: usize = 17;
    /// Index of `seconds`: the last word, so that a reader that sees a limit sees all of its values.
    const SECONDS_AT: usize = Self::WORDS - 1;

    const fn into_words(self) -> [f64; Self::WORDS] {
        [
            self.responses,
            self.wait_fraction,
            self.base,
            self.base_samples,
            self.queued_requests,
            self.timeout,
            self.queue_since,
            self.release,
            self.throughput,
            self.position,
            self.latency,
            self.reference.0,
            self.reference.1,
            self.calm_rate,
            self.calm_latency,
            self.recovered_at,
            self.seconds,
        ]
    }

    const fn from_words(words: [f64; Self::WORDS]) -> Self {
        Self {
            responses: words[0],
            wait_fraction: words[1],
            base: words[2],
            base_samples: words[3],
            queued_requests: words[4],
            timeout: words[5],
            queue_since: words[6],
            release: words[7],
            throughput: words[8],
            position: words[9],
            latency: words[10],
            reference: (words[11], words[12]),
            calm_rate: words[13],
            calm_latency: words[14],
            recovered_at: words[15],
            seconds: words[Self::SECONDS_AT],
        }
    }

    /// Responses per second while there is a queue; 0: none.
    fn rate(&self) -> f64 {
        if self.limits() { self.responses / self.seconds } else { 0.0 }
    }

    /// Whether a limit is in force.
    const fn limits(&self) -> bool {
        self.seconds > 0.0
    }

    // Positive, and far below 2^63.
    #[allow(clippy::cast_possible_truncation, clippy::cast_sign_loss)]
    const fn timeout_nanos(&self) -> u64 {
        (self.timeout * 1e9) as u64
    }

    /// Limit for a request with this timeout in nanoseconds; `u32::MAX`: none.
    #[allow(clippy::cast_possible_truncation, clippy::cast_sign_loss)]
    fn limit(&self, timeout: u64) -> u32 {
        if !self.limits() {
            return u32::MAX;
        }
        ((self.rate() * self.release * self.max_wait(seconds(timeout))).ceil() as u32).max(MIN_LIMIT)
    }

    /// Latency above which a response counts as slow, in nanoseconds.
    #[allow(clippy::cast_possible_truncation, clippy::cast_sign_loss)]
    fn slow_after(&self, timeout: u64) -> u64 {
        let timeout = seconds(timeout);
        let slow = if self.limits() {
            // Requests at the limit wait as long as allowed; half of that shows that the queue persists.
            f64::midpoint(self.base, self.max_wait(timeout))
        } else {
            self.max_unqueued_latency(timeout).max(timeout * SLOW_FRACTION)
        };
        // Requests that are cancelled at their deadline must count.
        (slow.min(timeout * MAX_SLOW_FRACTION) * 1e9) as u64
    }

    /// Maximum time in queue and service.
    fn max_wait(&self, timeout: f64) -> f64 {
        (timeout * self.wait_fraction).max(self.max_unqueued_latency(timeout))
    }

    /// Maximum latency of a service without a queue.
    fn max_unqueued_latency(&self, timeout: f64) -> f64 {
        self.base * SLOW_FACTOR + timeout * SLOW_MARGIN
    }

    /// The instance was idle for a while: any queue is gone.
    const fn on_idle(&mut self) {
        self.seconds = 0.0;
        self.wait_fraction = INITIAL_WAIT_FRACTION;
    }

    /// Is a response as fast as before the queue, although the limit assumes a lower throughput than then?
    fn suggests_recovery(&self, latency: u64) -> bool {
        self.recovered_at == 0.0
            && self.rate() * self.release < self.calm_rate
            && seconds(latency) <= self.calm_latency * SLOW_FACTOR
    }

    /// Returns to the throughput from before a pause. That must prove right before it is repeated, because an
    /// instance that has lost workers looks the same.
    fn on_recovery(&mut self, at: f64) {
        self.responses = self.responses.max(self.calm_rate * self.seconds);
        self.release = 1.0;
        self.wait_fraction = INITIAL_WAIT_FRACTION;
        self.queue_since = at;
        self.recovered_at = at;
    }

    fn on_window(&mut self, sample: &WindowSample) {
        if sample.responses > 0 {
            self.timeout = sample.timeout;
        }
        let limits = self.limits();
        let rate = f64::from(sample.responses).max(0.5) / sample.length;
        if sample.responses * 2 < sample.finished {
            // Most requests were cancelled: the assumed latency without a queue was too high.
            self.base *= 0.5;
            self.base_samples = MIN_BASE_SAMPLES;
        }

        // Slow work is told from a queue only without a limit. With a limit, the number in flight varies too little.
        let has_queue = has_queue(sample, limits);
        let is_work = has_queue && !limits && sample.is_independent_of_load();
        if is_work {
            self.base = self.base.max(sample.latency);
        }

        let shows_queue = has_queue && !is_work && (self.base_samples >= MIN_BASE_SAMPLES || sample.responses == 0);
        self.queued_requests = if shows_queue {
            (self.queued_requests + f64::from(sample.finished)).min(MIN_QUEUED_REQUESTS)
        } else {
            0.0
        };
        let waits = shows_queue && (limits || self.queued_requests >= MIN_QUEUED_REQUESTS);
        if waits {
            self.on_queue(sample);
        } else if limits {
            self.on_no_queue(sample);
        }

        self.throughput += (rate - self.throughput) * (sample.length / MEAN_SECONDS).min(0.5);
        if sample.responses > 0 {
            self.learn_base(sample, waits || limits);
            if limits && self.limits() {
                self.compare(sample);
            }
        }

        if sample.shed == 0 && sample.slow < sample.finished.div_ceil(10) {
            self.on_calm(sample);
        } else if f64::from(sample.shed.saturating_sub(MIN_REQUESTS)) > 2.0 * self.calm_rate * sample.length {
            // The load has risen, so this is no pause.
            self.calm_rate = 0.0;
        }
    }

    /// Nothing was shed, and hardly any response was slow.
    fn on_calm(&mut self, sample: &WindowSample) {
        if sample.at > self.recovered_at + 2.0 * self.timeout {
            self.recovered_at = 0.0;
        }

        if !self.limits() {
            let weight = if self.calm_rate > 0.0 { self.weight(sample) } else { 1.0 };
            self.calm_latency += (sample.latency - self.calm_latency) * weight;
            self.calm_rate = self.throughput;
        }
    }

    fn on_queue(&mut self, sample: &WindowSample) {
        if !self.limits() || self.release > RELEASE_RESET {
            self.queue_since = sample.at - sample.length;
        }
        self.release = 1.0;
        if self.limits() {
            // Responses over time instead of a mean of rates: windows with many responses would dominate.
            let kept = 1.0 - self.weight(sample);
            self.responses = self.responses * kept + f64::from(sample.responses);
            self.seconds = self.seconds * kept + sample.length;
        } else {
            // Earlier throughput counts a little: a window may contain only slow requests by chance.
            let reference = self.timeout.min(MAX_PACE_SECONDS) / 4.0;
            self.seconds = sample.length + reference;
            self.responses = f64::from(sample.responses) + self.throughput * reference;
            self.position = sample.position;
            self.latency = sample.latency;
            self.reference = (sample.position, sample.latency);
        }

        // Slow responses that are all in time may show only the demand, not the capacity. So the limit leaves room above it.
        let has_room = sample.shed == 0 || sample.latency < self.timeout * HARMLESS_FRACTION;
        if has_room && sample.responses == sample.finished && self.wait_fraction >= INITIAL_WAIT_FRACTION {
            self.queue_since = sample.at;
            self.release = (self.max_wait(self.timeout) / sample.latency).clamp(1.0, MAX_RELEASE_STEP);
            return;
        }

        let queue_age = (sample.at - self.queue_since) / (self.timeout * WAIT_FRACTION_DECAY);
        self.wait_fraction = FINAL_WAIT_FRACTION + (INITIAL_WAIT_FRACTION - FINAL_WAIT_FRACTION) * (-queue_age).exp();
    }

    fn on_no_queue(&mut self, sample: &WindowSample) {
        // A limit that rounds to zero would take long to grow.
        let least = f64::from(MIN_LIMIT) / self.max_wait(self.timeout);
        self.responses = self.responses.max(least * self.seconds);
        self.release *= (RELEASE_RATE * sample.length / self.timeout).exp().min(MAX_RELEASE_STEP);
        if self.release > RELEASE_RESET {
            self.wait_fraction = INITIAL_WAIT_FRACTION;
        }
        if self.release > RELEASE_END {
            self.seconds = 0.0;
        }
    }

    /// Updates the latency without a queue.
    fn learn_base(&mut self, sample: &WindowSample, waits: bool) {
        if self.base_samples < MIN_BASE_SAMPLES {
            let responses = f64::from(sample.responses);
            self.base += (sample.latency - self.base) * responses / (self.base_samples + responses);
            self.base_samples = (self.base_samples + responses).min(MIN_BASE_SAMPLES);
        } else if sample.latency < self.base {
            // A queue can only add to the latency.
            self.base += (sample.latency - self.base) * self.weight(sample);
        } else if sample.position < 2.0 {
            self.base += (sample.latency - self.base) * self.weight(sample);
        } else if sample.shed > 0 {
            self.base *= (-sample.length / BASE_DECAY_SECONDS).exp();
        } else if !waits && self.base < self.timeout * MAX_BASE_FRACTION {
            // Nothing fails, so the work itself may take longer now.
            self.base += (sample.latency - self.base) * self.weight(sample) / 4.0;
        }
    }

    /// Weight of a window in a moving average.
    fn weight(&self, sample: &WindowSample) -> f64 {
        let least = sample.length / MEAN_SECONDS;
        // Workers that started together finish together, so an average covers at least one service time.
        let most = (sample.length / (self.timeout / 2.0)).min(0.5);
        (f64::from(sample.finished) / MEAN_RESPONSES).min(most).max(least).min(0.5)
    }

    /// With fewer requests in flight than before, an unchanged latency shows that there was no queue: it is the service
    /// time, and the limit is lifted.
    fn compare(&mut self, sample: &WindowSample) {
        self.position += (sample.position - self.position) * self.weight(sample);
        self.latency += (sample.latency - self.latency) * self.weight(sample);
        let (position, latency) = self.reference;
        if self.position > position * 0.7 {
            self.reference = (position.max(self.position), latency.max(self.latency));
        } else if self.latency >= latency * 0.95 {
            self.base = self.latency;
            self.seconds = 0.0;
        } else {
            self.reference = (self.position, self.latency);
        }
    }
}

/// Did most requests wait behind others, or were all cancelled?
fn has_queue(sample: &WindowSample, limits: bool) -> bool {
    // With a limit, half of the requests being slow is enough to keep it.
    let (min_position, part) = if limits { (1.0, 2) } else { (f64::from(MIN_LIMIT), 4) };
    if !limits && sample.finished < MIN_REQUESTS {
        return false;
    }
    let slow = u64::from(sample.slow) * part >= u64::from(sample.finished) * (part - 1);
    // Without responses no position is known.
    sample.responses == 0 || (sample.position >= min_position && slow)
}

fn seconds(nanos: u64) -> f64 {
    nanos as f64 / 1e9
}

#[cfg(test)]
mod tests {
    #![allow(clippy::cast_possible_truncation, clippy::cast_sign_loss)]

    use proptest::prelude::*;

    use super::*;

    proptest! {
        /// Whatever is seen: the limit is a number, and never less than what keeps the instance busy.
        #[test]
        fn no_window_breaks_the_estimate(
            windows in prop::collection::vec(
                (0.001f64..100.0, 0u32..2_000, 0.0f64..=1.0, 0.0f64..=1.0, 0.0f64..100.0, 1.0f64..3_000.0, 0.001f64..60.0, 0u32..9),
                1..60,
            ),
            patience in 1_000_000u64..60_000_000_000,
        ) {
            let mut estimate = Estimate::default();
            let mut at = 0.0;
            for (length, ended, slow, answered, latency, position, waited_for, shed) in windows {
                at += length;
                let answers = (f64::from(ended) * answered) as u32;
                let [latency, position, waited_for] = [latency, position, waited_for].map(|mean| if answers == 0 { 0.0 } else { mean });
                let slow = (f64::from(ended) * slow) as u32;
                let correlation = Correlation { count: f64::from(answers), position, position_variance: position, latency_variance: latency, covariance: latency - 1.0 };
                let seen = WindowSample { at, length, finished: ended, slow, responses: answers, latency, position, correlation, timeout: waited_for, shed };
                estimate.on_window(&seen);
                prop_assert!(estimate.into_words().iter().all(|word| word.is_finite()), "{:?}", estimate);
                prop_assert!(estimate.limit(patience) >= MIN_LIMIT);
                prop_assert!(estimate.slow_after(patience) > 0);
            }
        }
    }
}
