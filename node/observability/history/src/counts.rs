//! The traffic of a route in a period, and compact lists of periods, in memory and in messages.
//!
//! The numbers of latency buckets are stored on disk and sent to other nodes, so they never change.
//!
//! A route is the traffic from one service to another through one node, in one direction. Histograms and errors are stored
//! as pairs in a flat list, `[key, count, key, count, ...]`, sorted by key.

use std::collections::{BTreeMap, VecDeque};
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use prost::Message as _;
use serde::{Deserialize, Serialize};
use starling_proto::ErrorCode;

/// Error numbers and latency buckets are below this. Higher keys of other nodes are ignored.
const MAX_KEY: u64 = 256;
/// Number of the plain counters of [`Counts`].
const NUMBERS: usize = 13;

/// The traffic of a route in a period. Sums saturate, since other nodes may send any number.
#[derive(Clone, PartialEq, Eq, prost::Message, Serialize, Deserialize)]
#[serde(default)]
pub struct Counts {
    /// Finished HTTP requests.
    #[prost(uint64, tag = "1")]
    pub requests: u64,
    /// Requests with status 5xx, or whose response broke off.
    #[prost(uint64, tag = "2")]
    pub failed: u64,
    /// Attempts beyond the first: sent (outbound) or received (inbound).
    #[prost(uint64, tag = "3")]
    pub retries: u64,
    /// New TCP connections and UDP flows.
    #[prost(uint64, tag = "4")]
    pub connections: u64,
    /// Connections and flows that reached no program, except those that a policy refused.
    #[prost(uint64, tag = "5")]
    pub failed_connections: u64,
    /// Requests that the client cancelled while it waited for the response.
    #[prost(uint64, tag = "6")]
    pub cancelled: u64,
    /// Requests that took much longer than usual for the route.
    #[prost(uint64, tag = "7")]
    pub slow: u64,
    /// Bytes from the client.
    #[prost(uint64, tag = "8")]
    pub bytes_in: u64,
    /// Bytes to the client.
    #[prost(uint64, tag = "9")]
    pub bytes_out: u64,
    /// Errors of the mesh, as sorted pairs of [`ErrorCode::number`] and count.
    #[prost(uint64, repeated, tag = "10")]
    pub errors: Vec<u64>,
    /// Latency histogram, as sorted pairs of bucket and count.
    #[prost(uint64, repeated, tag = "11")]
    pub latency: Vec<u64>,
    /// The part of [`Self::cancelled`] that the calling node counted. On the called node, lost hedges look the same.
    #[prost(uint64, tag = "12")]
    pub abandoned: u64,
    /// The part of [`Self::abandoned`] whose clients did not just leave early.
    #[prost(uint64, tag = "13")]
    pub timed_out: u64,
    /// Requests that were streams or long polls.
    #[prost(uint64, tag = "14")]
    pub streams: u64,
    /// Response times within TCP connections, in the format of [`Self::latency`].
    #[prost(uint64, repeated, tag = "15")]
    pub response_times: Vec<u64>,
    /// Served requests with status 4xx, or with a gRPC status that is no server error.
    #[prost(uint64, tag = "16")]
    pub client_errors: u64,
}

impl Counts {
    /// The format of [`Self::errors`] and [`Self::latency`].
    pub fn pairs(counts: impl IntoIterator<Item = (u64, u64)>) -> Vec<u64> {
        let mut pairs = Vec::new();
        for (key, count) in counts {
            add_pair(&mut pairs, key, count);
        }
        pairs
    }

    /// A single request.
    pub fn of_request(latency: Duration, has_failed: bool) -> Self {
        let mut counts = Self { requests: 1, failed: has_failed.into(), ..Self::default() };
        counts.record_latency(latency);
        counts
    }

    /// Calls that have waited for this time without a response. Messages within TCP connections do not count as requests.
    pub fn of_hanging(calls: u64, time: Duration, is_tcp: bool) -> Self {
        let times = Self::pairs([(bucket_of(time), calls)]);
        if is_tcp {
            Self { response_times: times, ..Self::default() }
        } else {
            Self { requests: calls, failed: calls, latency: times, ..Self::default() }
        }
    }

    /// Adds a sample to the latency histogram.
    #[inline]
    pub fn record_latency(&mut self, latency: Duration) {
        add_pair(&mut self.latency, bucket_of(latency), 1);
    }

    /// Counts an error of the mesh.
    pub fn record_error(&mut self, code: ErrorCode) {
        add_pair(&mut self.errors, code.number().into(), 1);
    }

    /// Counts all cancelled requests as abandoned. That is right for sent requests. The series of all calls has only `cancelled`.
    pub const fn count_cancelled_as_abandoned(&mut self) {
        self.abandoned = self.cancelled;
    }

    /// Adds another period, route or node.
    pub fn add(&mut self, other: &Self) {
        for (own, other) in self.numbers_mut().into_iter().zip(other.numbers()) {
            *own = own.saturating_add(other);
        }
        add_pairs(&mut self.errors, &other.errors);
        self.add_latency(other);
    }

    /// Adds only the histograms of `other`.
    pub fn add_latency(&mut self, other: &Self) {
        add_pairs(&mut self.latency, &other.latency);
        add_pairs(&mut self.response_times, &other.response_times);
    }

    /// The increase of running totals.
    #[must_use]
    pub fn since(&self, before: &Self) -> Self {
        let increase = |now: &[u64], before: &[u64]| {
            Self::pairs(pairs(now).map(|(key, count)| (key, count.saturating_sub(count_of(before, key)))))
        };
        let mut since = Self {
            errors: increase(&self.errors, &before.errors),
            latency: increase(&self.latency, &before.latency),
            response_times: increase(&self.response_times, &before.response_times),
            ..Self::default()
        };

        for ((since, now), before) in since.numbers_mut().into_iter().zip(self.numbers()).zip(before.numbers()) {
            *since = now.saturating_sub(before);
        }
        since
    }

    /// Splits the counts into `parts` nearly equal parts that add up to the whole, and returns the part `index`.
    pub(crate) fn part(&self, index: u64, parts: u64) -> Self {
        let share = |count: u64| count / parts + u64::from(index < count % parts);
        let shares = |all: &[u64]| Self::pairs(pairs(all).map(|(key, count)| (key, share(count))));
        let mut part = Self {
            errors: shares(&self.errors),
            latency: shares(&self.latency),
            response_times: shares(&self.response_times),
            ..Self::default()
        };
        for (part, whole) in part.numbers_mut().into_iter().zip(self.numbers()) {
            *part = share(whole);
        }
        part
    }

    /// The calls that took longer than `limit`. The counters do not say which calls failed, so the slowest are assumed to
    /// have.
    #[must_use]
    pub fn slower_than(&self, limit: Duration) -> Self {
        let slower = |times: &[u64]| Self::pairs(pairs(times).filter(|(key, _)| *key > bucket_of(limit)));
        let requests = self.latencies().slower_than(limit);

        Self {
            requests,
            failed: requests.min(self.failed.saturating_add(self.abandoned)),
            latency: slower(&self.latency),
            response_times: slower(&self.response_times),
            ..Self::default()
        }
    }

    /// Whether nothing happened.
    pub fn is_empty(&self) -> bool {
        self.numbers() == [0; NUMBERS]
            && self.errors.is_empty()
            && self.latency.is_empty()
            && self.response_times.is_empty()
    }

    /// Requests, connections and flows.
    pub const fn calls(&self) -> u64 {
        self.requests.saturating_add(self.connections)
    }

    /// Failed calls, excluding refusals by a policy.
    pub const fn failures(&self) -> u64 {
        self.failed.saturating_add(self.failed_connections)
    }

    /// Calls that failed or timed out.
    pub(crate) const fn losses(&self) -> u64 {
        self.failures().saturating_add(self.timed_out)
    }

    /// `count` as a share of all calls, 0 to 1.
    pub(crate) fn share(&self, count: u64) -> f64 {
        count as f64 / self.calls().max(count).max(1) as f64
    }

    /// Calls that a policy refused, or whose caller could not prove its name.
    pub fn refused(&self) -> u64 {
        self.error(ErrorCode::Denied).saturating_add(self.error(ErrorCode::Refused))
    }

    /// Calls that count against a version in a release: failures, and refusals by a policy.
    pub fn failed_or_refused(&self) -> u64 {
        self.failed.saturating_add(self.refused())
    }

    /// Calls that a quota refused.
    pub fn over_quota(&self) -> u64 {
        self.error(ErrorCode::Quota)
    }

    /// Calls that failed, were abandoned, or were refused by a policy or a quota.
    pub fn unsuccessful(&self) -> u64 {
        let parts = [self.failures(), self.abandoned, self.refused(), self.over_quota()];
        parts.into_iter().fold(0, u64::saturating_add).min(self.calls())
    }

    /// Share of the calls that were successful, 0 to 1.
    pub fn success(&self) -> Option<f64> {
        (self.calls() > 0).then(|| self.share(self.calls() - self.unsuccessful()))
    }

    /// Number of errors with this code.
    pub fn error(&self, code: ErrorCode) -> u64 {
        count_of(&self.errors, code.number().into())
    }

    /// Errors of the mesh that occurred.
    pub fn errors(&self) -> impl Iterator<Item = (ErrorCode, u64)> {
        pairs(&self.errors).filter_map(|(number, count)| Some((ErrorCode::from_number(number)?, count)))
    }

    /// Errors of the mesh that count as failures.
    pub(crate) fn mesh_failures(&self) -> impl Iterator<Item = (ErrorCode, u64)> {
        self.errors().filter(|(code, _)| code.status() >= 500)
    }

    /// Responses of the program with status 5xx.
    pub(crate) fn program_failures(&self) -> u64 {
        self.mesh_failures().fold(self.failed, |left, (_, count)| left.saturating_sub(count))
    }

    pub(crate) fn latencies(&self) -> Times<'_> {
        Times(&self.latency)
    }

    pub(crate) fn tcp_times(&self) -> Times<'_> {
        Times(&self.response_times)
    }

    /// Quantile `q` (0 to 1) of the latency, at most an eighth too high. `None` without requests.
    pub fn quantile(&self, q: f64) -> Option<Duration> {
        self.latencies().quantile(q)
    }

    /// Like [`Self::quantile`], but without requests it uses the response times within TCP connections.
    pub fn shown_quantile(&self, q: f64) -> Option<Duration> {
        self.quantile(q).or_else(|| self.tcp_times().quantile(q))
    }

    const fn numbers(&self) -> [u64; NUMBERS] {
        [
            self.requests,
            self.failed,
            self.retries,
            self.connections,
            self.failed_connections,
            self.cancelled,
            self.slow,
            self.bytes_in,
            self.bytes_out,
            self.abandoned,
            self.timed_out,
            self.streams,
            self.client_errors,
        ]
    }

    const fn numbers_mut(&mut self) -> [&mut u64; NUMBERS] {
        [
            &mut self.requests,
            &mut self.failed,
            &mut self.retries,
            &mut self.connections,
            &mut self.failed_connections,
            &mut self.cancelled,
            &mut self.slow,
            &mut self.bytes_in,
            &mut self.bytes_out,
            &mut self.abandoned,
            &mut self.timed_out,
            &mut self.streams,
            &mut self.client_errors,
        ]
    }
}

/// A histogram in the format of [`Counts::latency`]. Each sample stands for the upper bound of its bucket.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Times<'c>(pub(crate) &'c [u64]);

impl Times<'_> {
    pub(crate) fn samples(self) -> u64 {
        pairs(self.0).fold(0, |sum, (_, count)| sum.saturating_add(count))
    }

    /// Number of samples in higher buckets than that of `limit`.
    pub(crate) fn slower_than(self, limit: Duration) -> u64 {
        let limit = bucket_of(limit);
        pairs(self.0).filter(|(key, _)| *key > limit).fold(0, |sum, (_, count)| sum.saturating_add(count))
    }

    /// The total time by which the samples exceed `limit`.
    pub(crate) fn excess(self, limit: Duration) -> Duration {
        let excess = |(key, count)| {
            upper_bound(key).saturating_sub(limit).saturating_mul(u32::try_from(count).unwrap_or(u32::MAX))
        };
        pairs(self.0).map(excess).fold(Duration::ZERO, Duration::saturating_add)
    }

    /// `None` without samples.
    pub(crate) fn quantile(self, q: f64) -> Option<Duration> {
        #[allow(clippy::cast_possible_truncation, clippy::cast_sign_loss, reason = "the cast saturates")]
        let rank = ((self.samples() as f64 * q).ceil() as u64).max(1);

        let mut seen = 0u64;
        let (key, _) = pairs(self.0).find(|(_, count)| {
            seen = seen.saturating_add(*count);
            seen >= rank
        })?;
        Some(upper_bound(key))
    }
}

#[inline]
fn bucket_of(time: Duration) -> u64 {
    bucket(u64::try_from(time.as_nanos()).unwrap_or(u64::MAX)) as u64
}

fn upper_bound(key: u64) -> Duration {
    Duration::from_nanos(upper_edge(usize::try_from(key).unwrap_or(BUCKETS)))
}

fn pairs(pairs: &[u64]) -> impl Iterator<Item = (u64, u64)> {
    pairs.as_chunks().0.iter().map(|[key, count]| (*key, *count)).filter(|(key, _)| *key < MAX_KEY)
}

fn count_of(pairs: &[u64], key: u64) -> u64 {
    let pairs = pairs.as_chunks::<2>().0;
    pairs.binary_search_by_key(&key, |pair| pair[0]).map_or(0, |at| pairs[at][1])
}

pub(crate) fn add_pairs(sum: &mut Vec<u64>, other: &[u64]) {
    // One allocation is enough for most sums.
    if sum.capacity() == 0 {
        sum.reserve_exact(2 * pairs(other).count());
    }
    for (at, (key, count)) in pairs(other).enumerate() {
        match sum.as_chunks_mut().0.get_mut(at) {
            Some([own, total]) if *own == key => *total = total.saturating_add(count),
            _ => add_pair(sum, key, count),
        }
    }
}

fn add_pair(pairs: &mut Vec<u64>, key: u64, count: u64) {
    if count == 0 {
        return;
    }
    match pairs.as_chunks::<2>().0.binary_search_by_key(&key, |pair| pair[0]) {
        Ok(at) => pairs[2 * at + 1] = pairs[2 * at + 1].saturating_add(count),
        Err(at) => {
            pairs.extend([key, count]);
            pairs[2 * at..].rotate_right(2);
        }
    }
}

/// Period number (32 bits) and length of the encoded counts (16 bits), little-endian.
const HEAD_BYTES: usize = 6;
/// Size of a chunk, in bytes. Chunks of one size are reused; vectors that grow side by side fragment the heap.
const CHUNK_BYTES: usize = 1_024;

/// Counts by period number. Empty periods take no space, a busy one about 80 bytes. A number may occur several times.
#[derive(Debug, Clone, Default)]
pub(crate) struct Periods(VecDeque<Vec<u8>>);

impl Periods {
    pub(crate) fn push(&mut self, number: u64, counts: &Counts) {
        let length = counts.encoded_len();
        let (Ok(number), Ok(stored_length)) = (u32::try_from(number), u16::try_from(length)) else { return };

        if self.0.back().is_none_or(|chunk| chunk.capacity() - chunk.len() < HEAD_BYTES + length) {
            self.0.push_back(Vec::with_capacity(CHUNK_BYTES.max(HEAD_BYTES + length)));
        }

        let chunk = self.0.back_mut().expect("a chunk has room");
        chunk.extend_from_slice(&number.to_le_bytes());
        chunk.extend_from_slice(&stored_length.to_le_bytes());
        counts.encode(chunk).expect("a vector grows");
    }

    /// The sums of several lists, from the period `first` on.
    pub(crate) fn merge<'a>(lists: impl Iterator<Item = &'a Self>, first: u64) -> Self {
        let mut sums = BTreeMap::<u64, Counts>::new();
        for (number, counts) in lists.flat_map(|list| list.from(first)) {
            sums.entry(number).or_default().add(&counts);
        }

        let mut merged = Self::default();
        for (number, counts) in sums {
            merged.push(number, &counts);
        }
        merged
    }

    /// The periods from `first` on.
    pub(crate) fn from(&self, first: u64) -> impl Iterator<Item = (u64, Counts)> {
        self.0.iter().flat_map(move |chunk| decode_periods(chunk, first))
    }

    /// Sum of the periods from `first` on.
    pub(crate) fn sum(&self, first: u64) -> Counts {
        let mut sum = Counts::default();
        self.from(first).for_each(|(_, counts)| sum.add(&counts));
        sum
    }

    /// Removes the chunks whose periods are all before `first`.
    pub(crate) fn expire(&mut self, first: u64) {
        while self.0.front().is_some_and(|chunk| entries(chunk).all(|(number, _)| number < first)) {
            self.0.pop_front();
        }
    }

    pub(crate) fn memory(&self) -> usize {
        self.0.iter().map(Vec::capacity).sum()
    }

    pub(crate) fn into_bytes(self) -> Vec<u8> {
        Vec::from(self.0).concat()
    }
}

/// Adds the encoded periods of a series to the sums with their numbers. Malformed ones are left out.
pub fn add_to_periods(sums: &mut [Counts], bytes: &[u8]) {
    // The buffer is reused, so a period needs no allocation.
    let mut counts = Counts::default();
    for (number, encoded) in entries(bytes) {
        counts.clear();
        if let Some(sum) = usize::try_from(number).ok().and_then(|number| sums.get_mut(number))
            && counts.merge(encoded).is_ok()
        {
            sum.add(&counts);
        }
    }
}

/// The periods from `first` on in the bytes of [`Periods`]. Malformed ones are left out.
pub(crate) fn decode_periods(bytes: &[u8], first: u64) -> impl Iterator<Item = (u64, Counts)> {
    let wanted = entries(bytes).filter(move |(number, _)| *number >= first);
    wanted.filter_map(|(number, counts)| Some((number, Counts::decode(counts).ok()?)))
}

fn entries(mut bytes: &[u8]) -> impl Iterator<Item = (u64, &[u8])> {
    std::iter::from_fn(move || {
        let (&[a, b, c, d, low, high], rest) = bytes.split_first_chunk::<HEAD_BYTES>()?;
        let (counts, rest) = rest.split_at_checked(u16::from_le_bytes([low, high]).into())?;
        bytes = rest;
        Some((u32::from_le_bytes([a, b, c, d]).into(), counts))
    })
}

/// Bucket bounds within one decade: ten from 1.0 to 2.0, twelve to 5.0, ten to 10.
const PER_DECADE: usize = 32;
/// Start of each decade in nanoseconds, from 10 us to 100 s.
const DECADES: [u64; 7] = [10_000, 100_000, 1_000_000, 10_000_000, 100_000_000, 1_000_000_000, 10_000_000_000];
const LOWEST_DECADE: u32 = 4;
/// Includes one bucket below the range and one above it.
pub const BUCKETS: usize = DECADES.len() * PER_DECADE + 2;

/// Bucket bounds for Prometheus, in microseconds. Each is also a bound of our buckets, so the counts are exact.
pub const BOUNDS: [u32; 16] = [
    100, 250, 500, 1_000, 2_500, 5_000, 10_000, 25_000, 50_000, 100_000, 250_000, 500_000, 1_000_000, 2_500_000,
    5_000_000, 10_000_000,
];

/// Latency histogram from 10 us to 100 s, with buckets at most an eighth wide. Atomics only: a request costs two
/// additions.
#[derive(Debug)]
pub struct Histogram {
    buckets: [AtomicU64; BUCKETS],
    sum_nanos: AtomicU64,
}

impl Default for Histogram {
    fn default() -> Self {
        Self { buckets: std::array::from_fn(|_| AtomicU64::new(0)), sum_nanos: AtomicU64::new(0) }
    }
}

impl Histogram {
    /// Adds a sample.
    #[inline]
    pub fn record(&self, latency: Duration) {
        let nanos = u64::try_from(latency.as_nanos()).unwrap_or(u64::MAX);
        self.buckets[bucket(nanos)].fetch_add(1, Relaxed);
        self.sum_nanos.fetch_add(nanos, Relaxed);
    }

    /// Sum of all latencies in nanoseconds; changes with every sample.
    pub fn sum_nanos(&self) -> u64 {
        self.sum_nanos.load(Relaxed)
    }

    /// Number of samples in each bucket.
    pub fn counts(&self) -> [u64; BUCKETS] {
        std::array::from_fn(|at| self.buckets[at].load(Relaxed))
    }
}

/// Bucket of a latency. Upper bounds are inclusive, as in Prometheus.
#[inline]
pub(crate) fn bucket(nanos: u64) -> usize {
    let below = nanos.saturating_sub(1).max(1);
    let Some(decade) = below.ilog10().checked_sub(LOWEST_DECADE) else { return 0 };
    let decade = decade as usize;
    let Some(unit) = DECADES.get(decade) else { return BUCKETS - 1 };

    // In twentieths of the decade's unit, 20 to 199, all bounds are integers.
    #[allow(clippy::cast_possible_truncation)]
    let twentieths = (below * 20 / unit) as usize;
    let within = match twentieths {
        ..40 => (twentieths - 20) / 2,
        40..100 => 10 + (twentieths - 40) / 5,
        _ => 22 + (twentieths - 100) / 10,
    };
    1 + decade * PER_DECADE + within
}

/// Upper bound of a bucket in nanoseconds; 100 s for the last one.
pub fn upper_edge(bucket: usize) -> u64 {
    let Some(at) = bucket.checked_sub(1) else { return DECADES[0] };
    let within = at % PER_DECADE + 1;
    let Some(unit) = DECADES.get(at / PER_DECADE) else { return 100_000_000_000 };
    let twentieths = match within {
        ..=10 => 20 + within as u64 * 2,
        11..=22 => 40 + (within as u64 - 10) * 5,
        _ => 100 + (within as u64 - 22) * 10,
    };
    twentieths * unit / 20
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::testing::{errors, requests};

    #[test]
    fn percentiles_come_from_the_merged_histogram() {
        let mut merged = requests(990, 1);
        merged.add(&requests(10, 500));
        let millis = |q| merged.quantile(q).unwrap().as_millis();
        assert_eq!([0.5, 0.99, 0.991].map(millis), [1, 1, 500]);
        assert_eq!(merged.latencies().slower_than(Duration::from_millis(1)), 10);
    }

    #[test]
    fn increase_of_totals_is_what_was_added() {
        let before = requests(5, 1);
        let mut added = requests(3, 20);
        added.add(&errors(2, ErrorCode::NoEndpoint));
        let mut now = before.clone();
        now.add(&added);
        assert_eq!(now.since(&before), added);
        assert!(before.since(&now).is_empty(), "counters that begin again at 0 give no negative value");
    }

    proptest! {
        #[test]
        fn any_numbers_of_another_node_are_safe(
            numbers in prop::collection::vec(prop_oneof![0u64..300, Just(u64::MAX)], 0..900),
        ) {
            let other = Counts { requests: u64::MAX, errors: numbers.clone(), latency: numbers, ..Counts::default() };
            let mut sum = requests(1, 1);
            (0..2).for_each(|_| sum.add(&other));
            prop_assert!(sum.latency.len() as u64 <= 2 * MAX_KEY);
            let _ = (sum.quantile(0.99), other.quantile(0.5), sum.program_failures(), sum.success(), sum.refused());
        }
    }

    #[test]
    fn expired_periods_free_their_memory() {
        let mut periods = Periods::default();
        (1..=100).for_each(|number| periods.push(number, &requests(number, 5)));
        assert_eq!(periods.sum(99).requests, 199);
        periods.expire(100);
        assert_eq!(periods.from(100).collect::<Vec<_>>(), [(100, requests(100, 5))]);
        assert_eq!(periods.memory(), CHUNK_BYTES);
        periods.expire(101);
        assert_eq!(periods.memory(), 0);
    }

    #[test]
    fn truncated_list_keeps_its_whole_periods() {
        let mut periods = Periods::default();
        (1..=2).for_each(|number| periods.push(number, &requests(1, 5)));
        let bytes = periods.into_bytes();
        assert_eq!(decode_periods(&bytes[..bytes.len() - 1], 0).count(), 1);
    }

    #[test]
    fn buckets_are_contiguous() {
        for at in 0..BUCKETS - 1 {
            let edge = upper_edge(at);
            assert_eq!((bucket(edge), bucket(edge + 1)), (at, at + 1), "edge {edge} ns of bucket {at}");
        }
    }

    #[test]
    fn prometheus_bounds_are_bucket_bounds() {
        let edges: Vec<_> = (0..BUCKETS - 1).map(upper_edge).collect();
        for bound in BOUNDS {
            assert!(edges.contains(&(u64::from(bound) * 1_000)), "{bound} us");
        }
    }

    #[test]
    fn outer_buckets_include_values_out_of_range() {
        assert_eq!((bucket(0), bucket(1), bucket(10_000)), (0, 0, 0));
        assert_eq!((bucket(100_000_000_001), bucket(u64::MAX)), (BUCKETS - 1, BUCKETS - 1));
    }

    #[test]
    fn quantiles_are_at_most_an_eighth_too_high() {
        let histogram = Histogram::default();
        (1..=1_000).for_each(|n| histogram.record(Duration::from_micros(100 * n)));
        let counts = Counts { latency: Counts::pairs((0..).zip(histogram.counts())), ..Counts::default() };
        for (q, micros) in [(0.5, 50_000.0), (0.99, 99_000.0), (0.001, 100.0), (1.0, 100_000.0)] {
            let got = counts.quantile(q).unwrap().as_secs_f64() * 1e6;
            assert!((micros..micros * 1.126).contains(&got), "p{q}: {got} us");
        }
        assert_eq!(histogram.sum_nanos(), 50_050_000_000);
        assert_eq!(Counts::default().quantile(0.5), None);
    }

    proptest! {
        #[test]
        fn buckets_are_at_most_an_eighth_wide(nanos in 10_001u64..100_000_000_000) {
            let at = bucket(nanos);
            let low = upper_edge(at - 1);
            let high = upper_edge(at);
            prop_assert!(low < nanos && nanos <= high);
            prop_assert!((high - low) * 8 <= low, "{}..{}", low, high);
        }
    }
}
