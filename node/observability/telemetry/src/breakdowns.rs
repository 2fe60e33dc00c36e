//! Sums similar requests on each thread, and adds the sums to the breakdowns once a second.
//!
//! A breakdown is a table of the requests to a service by status, instance, version or path. Requests are similar if they
//! agree in all of these, and in edge and method.

use std::collections::HashMap;
use std::hash::{BuildHasher as _, Hash as _};
use std::sync::Arc;
use std::sync::atomic::AtomicUsize;
use std::sync::atomic::Ordering::Relaxed;

use foldhash::fast::RandomState;
use parking_lot::{Mutex, MutexGuard};
use starling_history::{Breakdowns, Counts, Dimension, EndpointId, OTHER};
use starling_proto::{Endpoint, VERSION_LABEL};

use crate::call_result::{self, CallResult};
use crate::record::{METHODS, method_class};
use crate::request_log::{BUFFER_INDEX, MAX_BUFFERS};
use crate::{Edge, RequestRecord, path_group};

/// Memory of a sum with its names, in bytes.
const SUM_BYTES: usize = 1 << 10;
/// Row of the requests that reached no instance, or one without a version.
const NONE: &str = "none";

/// The breakdowns of a node.
#[derive(Debug)]
pub(crate) struct BreakdownRecorder {
    /// Seeded randomly: clients choose the paths.
    hasher: RandomState,
    buffers: [Mutex<Buffer>; MAX_BUFFERS],
    /// Number of sums since the last tick. Beyond the maximum, new paths count as [`OTHER`].
    sums: AtomicUsize,
    max_sums: usize,
    tables: Mutex<Breakdowns>,
}

/// Sums by the hash of what their requests have in common. Aligned, so that threads share no cache line.
#[derive(Debug, Default)]
#[repr(align(128))]
struct Buffer(HashMap<u64, Sum, RandomState>);

#[derive(Debug)]
struct Sum {
    edge: Arc<Edge>,
    endpoint: Option<Arc<Endpoint>>,
    /// `None` for attempts whose response the client did not get.
    request: Option<RequestNames>,
    counts: Counts,
}

#[derive(Debug)]
struct RequestNames {
    status: String,
    path: String,
    /// See [`RequestRecord::version`].
    version: Option<Arc<str>>,
}

impl BreakdownRecorder {
    /// The sums and the tables share `max_bytes`.
    pub(crate) fn new(now: u64, max_bytes: usize) -> Self {
        let sum_bytes = max_bytes / 4;

        Self {
            hasher: RandomState::default(),
            buffers: Default::default(),
            sums: AtomicUsize::new(0),
            max_sums: sum_bytes / SUM_BYTES,
            tables: Mutex::new(Breakdowns::new(now, max_bytes - sum_bytes)),
        }
    }

    /// Records a finished request. `replaced`: the endpoints of its other attempts.
    pub(crate) fn record(
        &self,
        edge: &Arc<Edge>,
        record: &RequestRecord,
        result: CallResult,
        replaced: &[Arc<Endpoint>],
    ) {
        let Some(method) = record.method.as_ref().map(method_class) else { return };

        // A sum keeps its edge, its endpoint and its version alive, so their addresses are unique. A request has only one of the last two.
        let called = record.called.as_ref().map(|endpoint| Arc::as_ptr(endpoint).addr());
        let request_kind = (
            Arc::as_ptr(edge),
            called.or_else(|| record.version.as_ref().map(|version| version.as_ptr().addr())),
            record.status,
            record.grpc_status,
            record.error,
        );
        let mut hasher = self.hasher.build_hasher();
        (request_kind, method).hash(&mut hasher);
        let with_path = path_group::hash(hasher, record.path());

        let sums = &mut self.buffers[BUFFER_INDEX.with(|index| *index)].lock().0;
        if let Some(sum) = sums.get_mut(&with_path) {
            count(&mut sum.counts, record, result);
        } else {
            // A flood of paths leaves some room for those that fail.
            let max_sums = if result.is_success() { self.max_sums / 4 * 3 } else { self.max_sums };
            let has_room = self.sums.load(Relaxed) < max_sums;

            let sum = sums.entry(if has_room { with_path } else { self.hasher.hash_one(request_kind) }).or_insert_with(
                || {
                    self.sums.fetch_add(1, Relaxed);
                    let path = if has_room {
                        format!("{} {}", METHODS[method], path_group::name(record.path()))
                    } else {
                        OTHER.to_owned()
                    };
                    let names = RequestNames { status: status_name(record), path, version: record.version.clone() };
                    Sum::new(edge, record.called.as_ref(), Some(names))
                },
            );
            count(&mut sum.counts, record, result);
        }

        for endpoint in replaced {
            let key = self.hasher.hash_one((Arc::as_ptr(edge), Arc::as_ptr(endpoint)));
            sums.entry(key).or_insert_with(|| Sum::new(edge, Some(endpoint), None)).counts.retries += 1;
        }
    }

    pub(crate) fn tick(&self, second: u64) {
        let buffers = self.buffers.each_ref().map(|buffer| std::mem::take(&mut buffer.lock().0));
        self.sums.store(0, Relaxed);

        let mut tables = self.tables.lock();
        for sum in buffers.into_iter().flat_map(HashMap::into_values) {
            sum.add_to(&mut tables);
        }
        tables.tick(second);
    }

    pub(crate) fn tables(&self) -> MutexGuard<'_, Breakdowns> {
        self.tables.lock()
    }
}

impl Sum {
    fn new(edge: &Arc<Edge>, endpoint: Option<&Arc<Endpoint>>, request: Option<RequestNames>) -> Self {
        Self { edge: Arc::clone(edge), endpoint: endpoint.cloned(), request, counts: Counts::default() }
    }

    /// Adds the sum to its tables. Inbound requests are kept only by path: without a key, the administrator of this node
    /// cannot read the paths that the callers have recorded.
    fn add_to(mut self, tables: &mut Breakdowns) {
        let route = &self.edge.id;

        if let Some(RequestNames { status, path, version }) = &self.request {
            if route.inbound {
                return tables.add_received(&route.pair.destination, version.as_deref(), path, &self.counts);
            }
            tables.add(route, Dimension::Path, path, &self.counts);
            tables.add(route, Dimension::Status, status, &self.counts);

            // Retries count for the instances that made them necessary.
            self.counts.retries = 0;
        }

        let instance = self.endpoint.as_deref().map(|endpoint| EndpointId::from(endpoint).to_string());
        let version = self.endpoint.as_ref().and_then(|endpoint| endpoint.labels.get(VERSION_LABEL));
        tables.add(route, Dimension::Instance, instance.as_deref().unwrap_or(NONE), &self.counts);
        tables.add(route, Dimension::Version, version.unwrap_or(NONE), &self.counts);
    }
}

#[inline]
fn count(counts: &mut Counts, record: &RequestRecord, result: CallResult) {
    counts.requests += 1;
    counts.retries += u64::from(record.attempts.saturating_sub(1));
    counts.bytes_in += record.bytes_in;
    counts.bytes_out += record.bytes_out;
    if let Some(latency) = record.latency() {
        counts.record_latency(latency);
    }

    match result {
        CallResult::Served => counts.client_errors += u64::from(call_result::status(record) >= 400),
        CallResult::Stream => counts.streams += 1,
        CallResult::Abandoned => counts.abandoned += 1,
        CallResult::Failed | CallResult::Refused => {
            counts.failed += u64::from(result == CallResult::Failed);
            if let Some(error) = record.error {
                counts.record_error(error);
            }
        }
    }
}

/// `200`, `503 overloaded`, `grpc-status 14`.
fn status_name(record: &RequestRecord) -> String {
    let status = record.grpc_status.map_or_else(|| record.status.to_string(), |status| format!("grpc-status {status}"));
    match record.error {
        Some(error) => format!("{status} {error}"),
        None => status,
    }
}
