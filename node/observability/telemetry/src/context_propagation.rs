//! Deadline, priority, call depth and release versions that requests inherit from the request for which an application sends them.
//!
//! Applications need no support for this. If they propagate the trace context, as tracing libraries do, it shows which
//! of their requests belong together; otherwise nothing is inherited. A common trace does not make one request the
//! parent of another (W3C Trace Context): only requests sent by a service inherit, and only from requests that the
//! service is processing.
//!
//! The *parent* is the request that a service is processing, and its children are the requests that the service sends for
//! it.

use std::collections::HashMap;
use std::collections::hash_map::Entry;
use std::hash::{Hash, Hasher};
use std::sync::Arc;
use std::time::{Duration, Instant};

use foldhash::fast::RandomState;
use parking_lot::{Mutex, MutexGuard};
use starling_proto::mesh::v1;
use starling_proto::{Priority, ServiceName};
use tokio::sync::SetOnce;

use crate::{TraceContext, TraceId};

/// Number of separately locked partitions of the table.
const PARTITIONS: usize = 16;

/// The requests that this node is processing, by trace and service.
#[derive(Debug, Default)]
pub struct ContextPropagation {
    partitions: [Mutex<Partition>; PARTITIONS],
}

/// Trace IDs come from clients: the hasher is seeded randomly, against collision attacks.
type Partition = HashMap<Key, ActiveRequests, RandomState>;

#[derive(Debug, Clone, PartialEq, Eq)]
struct Key {
    trace: TraceId,
    service: ServiceName,
}

/// A trace passes only a few services of one node, so hashing their names would not spread the keys.
impl Hash for Key {
    fn hash<H: Hasher>(&self, hasher: &mut H) {
        hasher.write_u128(u128::from_ne_bytes(self.trace.to_bytes()));
    }
}

/// Requests of one trace to one service.
#[derive(Debug)]
struct ActiveRequests {
    requests: u32,
    /// Shared with the running requests that have inherited a deadline.
    end: Option<Arc<SetOnce<ParentEnd>>>,
    inherited_context: InheritedContext,
}

/// The values that a request inherits from its parent.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct InheritedContext {
    /// The time at which the client stops waiting; `None` if that is unknown or the response has begun.
    pub deadline: Option<InheritedDeadline>,
    /// Priority for load shedding.
    pub priority: Priority,
    /// Number of hops from the first client.
    pub depth: u32,
    /// Members of `baggage` that keep the version of a release along the call chain.
    pub versions: Option<Arc<[u8]>>,
}

/// The deadline of a parent request. It is lifted when the parent gets its response in time, so that background calls continue.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct InheritedDeadline {
    until: Instant,
    /// The parent has inherited this deadline itself, so its calling node may have lifted it.
    ///
    /// The deadline is then not enforced while the parent runs: if it still applies, the calling node cancels the parent.
    is_provisional: bool,
    end: Arc<SetOnce<ParentEnd>>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum ParentEnd {
    Answered(Instant),
    /// The parent was cancelled, or has failed without a response.
    Unanswered,
}

impl InheritedDeadline {
    /// The deadline to pass on to the next node; `None` once it is known to be lifted.
    #[must_use]
    pub fn announced(&self) -> Option<Instant> {
        match self.end.get() {
            Some(ParentEnd::Answered(at)) if self.is_provisional || *at < self.until => None,
            _ => Some(self.until),
        }
    }

    /// The deadline to enforce. It changes only when [`Self::parent_ended`] completes.
    #[must_use]
    pub fn enforced(&self) -> Option<Instant> {
        if self.is_provisional && !self.end.initialized() { None } else { self.announced() }
    }

    /// Whether the parent has got its response or was given up.
    #[must_use]
    pub fn has_parent_ended(&self) -> bool {
        self.end.initialized()
    }

    /// Waits until [`Self::has_parent_ended`] is true.
    pub async fn parent_ended(&self) {
        self.end.wait().await;
    }

    fn join(self, other: &Self) -> Self {
        Self { until: self.until.max(other.until), is_provisional: self.is_provisional || other.is_provisional, ..self }
    }
}

/// Registers a request as being processed, until it is dropped.
#[derive(Debug)]
pub struct ServedRequest {
    context_propagation: Arc<ContextPropagation>,
    key: Key,
}

impl ContextPropagation {
    /// Registers a request for `service`. Returns `None` if it has no trace context.
    pub fn serve(
        self: &Arc<Self>,
        service: &ServiceName,
        head: &v1::StreamHeader,
        versions: Option<Arc<[u8]>>,
        now: Instant,
    ) -> Option<ServedRequest> {
        let trace = TraceContext::from_bytes(&head.trace)?.trace_id();
        // If a service calls itself, its next request may belong to this one or to the one before.
        let is_self_call = head.source == service.path();
        let mut inherited_context = InheritedContext { versions, ..InheritedContext::of_stream(head, now) };
        if is_self_call {
            inherited_context.deadline = None;
            inherited_context.priority = Priority::Normal;
        }

        let key = Key { trace, service: service.clone() };
        match self.partition(trace).entry(key.clone()) {
            Entry::Vacant(entry) => {
                let end = inherited_context.deadline.as_ref().map(|deadline| Arc::clone(&deadline.end));
                entry.insert(ActiveRequests { requests: 1, end, inherited_context });
            }
            Entry::Occupied(mut entry) => {
                entry.get_mut().requests += 1;
                entry.get_mut().inherited_context.join(inherited_context);
            }
        }
        Some(ServedRequest { context_propagation: Arc::clone(self), key })
    }

    /// The context for a request of this trace that `service` sends; `None` if the service is not processing a request of
    /// the trace.
    pub fn inherited(&self, trace: TraceId, service: &ServiceName) -> Option<InheritedContext> {
        self.partition(trace)
            .get(&Key { trace, service: service.clone() })
            .map(|active| active.inherited_context.clone())
    }

    fn partition(&self, trace: TraceId) -> MutexGuard<'_, Partition> {
        // The value is below `PARTITIONS`.
        #[allow(clippy::cast_possible_truncation)]
        let index = (trace.low() % PARTITIONS as u64) as usize;
        self.partitions[index].lock()
    }
}

impl ActiveRequests {
    fn notify_children(&self, parent_end: ParentEnd) {
        if let Some(end) = &self.end {
            // An error means that there was a response before.
            let _ = end.set(parent_end);
        }
    }
}

impl InheritedContext {
    /// The context of the requests that are made for this one, without versions.
    #[inline]
    pub fn of_stream(head: &v1::StreamHeader, now: Instant) -> Self {
        // Without a declared timeout, the time of a request with a body starts only when the body has arrived.
        let has_deadline = head.deadline_ms > 0 && (head.no_body || head.time_runs);
        Self {
            deadline: has_deadline.then(|| InheritedDeadline {
                until: now + Duration::from_millis(head.deadline_ms.into()),
                is_provisional: head.own_deadline_ms.is_some(),
                end: Arc::default(),
            }),
            priority: Priority::from_number(head.priority),
            depth: head.depth.saturating_add(1),
            versions: None,
        }
    }

    /// Merges the context of another request of the same trace and service. A child may belong to either request, so it
    /// gets the more lenient values, and the versions of the first.
    fn join(&mut self, other: Self) {
        self.deadline = self.deadline.take().zip(other.deadline).map(|(own, other)| own.join(&other));
        self.priority = self.priority.max(other.priority);
        self.depth = self.depth.max(other.depth);
        self.versions = self.versions.take().or(other.versions);
    }
}

impl ServedRequest {
    /// The response has begun: it may take longer than the deadline.
    pub fn on_response(&self, now: Instant) {
        if let Some(active) = self.context_propagation.partition(self.key.trace).get_mut(&self.key) {
            active.inherited_context.deadline = None;
            active.notify_children(ParentEnd::Answered(now));
        }
    }
}

impl Drop for ServedRequest {
    fn drop(&mut self) {
        let mut partition = self.context_propagation.partition(self.key.trace);
        if let Some(active) = partition.get_mut(&self.key) {
            active.requests -= 1;
            if active.requests == 0 {
                active.notify_children(ParentEnd::Unanswered);
                partition.remove(&self.key);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn head(trace: u8, deadline_ms: u32, priority: Priority, depth: u32) -> v1::StreamHeader {
        v1::StreamHeader {
            trace: context(trace).to_bytes().to_vec().into(),
            deadline_ms,
            priority: priority.number(),
            depth,
            no_body: true,
            ..Default::default()
        }
    }

    fn context(n: u8) -> TraceContext {
        TraceContext::parse(format!("00-{n:032x}-0000000000000001-00").as_bytes()).unwrap()
    }

    fn trace(n: u8) -> TraceId {
        context(n).trace_id()
    }

    fn orders() -> ServiceName {
        "orders".parse().unwrap()
    }

    fn running_until(until: Instant) -> InheritedDeadline {
        InheritedDeadline { until, is_provisional: false, end: Arc::default() }
    }

    #[test]
    fn running_child_keeps_its_deadline_unless_the_parent_is_answered_in_time() {
        let now = Instant::now();
        let until = now + Duration::from_millis(500);

        for (own_deadline_ms, answered, before, after) in [
            (None, Some(now), Some(until), None),
            (None, Some(until), Some(until), Some(until)),
            (None, None, Some(until), Some(until)),
            (Some(0), Some(until), None, None),
            (Some(0), None, None, Some(until)),
        ] {
            let propagation = Arc::<ContextPropagation>::default();
            let head = v1::StreamHeader { own_deadline_ms, ..head(1, 500, Priority::Low, 0) };
            let served = propagation.serve(&orders(), &head, None, now).unwrap();
            let deadline = propagation.inherited(trace(1), &orders()).unwrap().deadline.unwrap();
            assert_eq!((deadline.announced(), deadline.enforced()), (Some(until), before));

            if let Some(at) = answered {
                served.on_response(at);
            }
            drop(served);
            assert_eq!((deadline.announced(), deadline.enforced()), (after, after));
        }
    }

    #[test]
    fn other_service_of_the_trace_inherits_nothing() {
        let context_propagation = Arc::<ContextPropagation>::default();
        let _served =
            context_propagation.serve(&orders(), &head(1, 500, Priority::Low, 2), None, Instant::now()).unwrap();
        assert_eq!(context_propagation.inherited(trace(1), &"web".parse().unwrap()), None);
    }

    #[test]
    fn self_call_passes_on_neither_deadline_nor_priority() {
        let context_propagation = Arc::<ContextPropagation>::default();
        let self_call = v1::StreamHeader { source: orders().path().to_owned(), ..head(1, 500, Priority::Low, 2) };
        let _served = context_propagation.serve(&orders(), &self_call, None, Instant::now()).unwrap();
        let inherited_context =
            InheritedContext { deadline: None, priority: Priority::Normal, depth: 3, versions: None };
        assert_eq!(context_propagation.inherited(trace(1), &orders()), Some(inherited_context.clone()));
    }

    #[test]
    fn request_inherits_context_until_its_parent_ends() {
        let context_propagation = Arc::<ContextPropagation>::default();
        let now = Instant::now();
        let served = context_propagation.serve(&orders(), &head(1, 500, Priority::Low, 2), None, now).unwrap();
        let inherited_context = InheritedContext {
            deadline: Some(running_until(now + Duration::from_millis(500))),
            priority: Priority::Low,
            depth: 3,
            versions: None,
        };
        let without_deadline = InheritedContext { deadline: None, ..inherited_context.clone() };
        let inherited = |n| context_propagation.inherited(trace(n), &orders());
        assert_eq!((inherited(1), inherited(2)), (Some(inherited_context.clone()), None));
        let upload = v1::StreamHeader { no_body: false, ..head(3, 500, Priority::Low, 2) };
        let _upload = context_propagation.serve(&orders(), &upload, None, now).unwrap();
        assert_eq!(inherited(3), Some(without_deadline.clone()));
        let declared = v1::StreamHeader { no_body: false, time_runs: true, ..head(4, 500, Priority::Low, 2) };
        let _declared = context_propagation.serve(&orders(), &declared, None, now).unwrap();
        assert_eq!(inherited(4), Some(inherited_context.clone()));
        served.on_response(now);
        assert_eq!(inherited(1), Some(without_deadline.clone()));
        drop(served);
        assert_eq!(inherited(1), None);
    }

    #[test]
    fn most_lenient_context_of_a_trace_applies() {
        let context_propagation = Arc::<ContextPropagation>::default();
        let now = Instant::now();
        let first = context_propagation.serve(&orders(), &head(1, 500, Priority::Low, 0), None, now).unwrap();
        let second = context_propagation.serve(&orders(), &head(1, 900, Priority::High, 4), None, now).unwrap();
        let inherited_context = InheritedContext {
            deadline: Some(running_until(now + Duration::from_millis(900))),
            priority: Priority::High,
            depth: 5,
            versions: None,
        };
        let inherited = || context_propagation.inherited(trace(1), &orders());
        assert_eq!(inherited(), Some(inherited_context.clone()));
        let third = context_propagation.serve(&orders(), &head(1, 0, Priority::Low, 0), None, now).unwrap();
        assert_eq!(inherited().unwrap().deadline, None, "one request has no deadline");
        drop((first, second));
        assert!(inherited().is_some());
        drop(third);
        assert_eq!(inherited(), None);
    }

    #[test]
    fn request_without_trace_is_not_registered() {
        let context_propagation = Arc::<ContextPropagation>::default();
        assert!(context_propagation.serve(&orders(), &v1::StreamHeader::default(), None, Instant::now()).is_none());
    }
}
