//! Deadline, priority, call depth and release versions that requests inherit from the request for which an application sends them.
//!
//! Applications need no support for this. If they propagate the trace context, as tracing libraries do, it shows which
//! of their requests belong together; otherwise nothing is inherited. A common trace does not make one request the
//! parent of another (W3C Trace Context): only requests sent by a service inherit, and only from requests that the
//! service is processing.

use std::collections::HashMap;
use std::collections::hash_map::Entry;
use std::sync::Arc;
use std::time::{Duration, Instant};

use foldhash::fast::RandomState;
use parking_lot::{Mutex, MutexGuard};
use starling_proto::mesh::v1;
use starling_proto::{Priority, ServiceName};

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
type Key = (TraceId, ServiceName);

/// Requests of one trace to one service.
#[derive(Debug)]
struct ActiveRequests {
    requests: u32,
    inherited_context: InheritedContext,
}

/// What a request inherits.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct InheritedContext {
    /// When the client stops waiting; `None` if that is unknown or the response has begun.
    pub until: Option<Instant>,
    /// Its importance under load.
    pub priority: Priority,
    /// Number of hops from the first client.
    pub depth: u32,
    /// Members of `baggage` that keep the version of a release along the call chain.
    pub versions: Option<Arc<[u8]>>,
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
        let inherited_context = InheritedContext {
            // Without a declared timeout, the time of a request with a body starts only when the body has arrived.
            until: (head.deadline_ms > 0 && (head.no_body || head.time_runs) && !is_self_call)
                .then(|| now + Duration::from_millis(head.deadline_ms.into())),
            priority: if is_self_call { Priority::Normal } else { Priority::from_number(head.priority) },
            depth: head.depth.saturating_add(1),
            versions,
        };
        let key = (trace, service.clone());
        match self.partition(trace).entry(key.clone()) {
            Entry::Vacant(entry) => drop(entry.insert(ActiveRequests { requests: 1, inherited_context })),
            Entry::Occupied(mut entry) => {
                entry.get_mut().requests += 1;
                entry.get_mut().inherited_context.join(inherited_context);
            }
        }
        Some(ServedRequest { context_propagation: Arc::clone(self), key })
    }

    /// Returns what a request of this trace inherits that `service` sends; `None` if the service is not processing a
    /// request of the trace.
    pub fn inherited(&self, trace: TraceId, service: &ServiceName) -> Option<InheritedContext> {
        self.partition(trace).get(&(trace, service.clone())).map(|active| active.inherited_context.clone())
    }

    fn partition(&self, trace: TraceId) -> MutexGuard<'_, Partition> {
        // The value is below `PARTITIONS`.
        #[allow(clippy::cast_possible_truncation)]
        let index = (trace.low() % PARTITIONS as u64) as usize;
        self.partitions[index].lock()
    }
}

impl InheritedContext {
    /// With two requests of one trace it is unknown which one a third belongs to: the more lenient values apply, and
    /// the versions of the first.
    fn join(&mut self, other: Self) {
        self.until = self.until.zip(other.until).map(|(one, other)| one.max(other));
        self.priority = self.priority.max(other.priority);
        self.depth = self.depth.max(other.depth);
        self.versions = self.versions.take().or(other.versions);
    }
}

impl ServedRequest {
    /// The response has begun: it may take longer than the deadline.
    pub fn on_response(&self) {
        if let Some(active) = self.context_propagation.partition(self.key.0).get_mut(&self.key) {
            active.inherited_context.until = None;
        }
    }
}

impl Drop for ServedRequest {
    fn drop(&mut self) {
        let mut partition = self.context_propagation.partition(self.key.0);
        if let Some(active) = partition.get_mut(&self.key) {
            active.requests -= 1;
            if active.requests == 0 {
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
        let inherited_context = InheritedContext { until: None, priority: Priority::Normal, depth: 3, versions: None };
        assert_eq!(context_propagation.inherited(trace(1), &orders()), Some(inherited_context.clone()));
    }

    #[test]
    fn request_inherits_context_until_its_parent_ends() {
        let (context_propagation, now) = (Arc::<ContextPropagation>::default(), Instant::now());
        let served = context_propagation.serve(&orders(), &head(1, 500, Priority::Low, 2), None, now).unwrap();
        let inherited_context = InheritedContext {
            until: Some(now + Duration::from_millis(500)),
            priority: Priority::Low,
            depth: 3,
            versions: None,
        };
        let without_deadline = InheritedContext { until: None, ..inherited_context.clone() };
        let inherited = |n| context_propagation.inherited(trace(n), &orders());
        assert_eq!((inherited(1), inherited(2)), (Some(inherited_context.clone()), None));
        let upload = v1::StreamHeader { no_body: false, ..head(3, 500, Priority::Low, 2) };
        let _upload = context_propagation.serve(&orders(), &upload, None, now).unwrap();
        assert_eq!(inherited(3), Some(without_deadline.clone()));
        let declared = v1::StreamHeader { no_body: false, time_runs: true, ..head(4, 500, Priority::Low, 2) };
        let _declared = context_propagation.serve(&orders(), &declared, None, now).unwrap();
        assert_eq!(inherited(4), Some(inherited_context.clone()));
        served.on_response();
        assert_eq!(inherited(1), Some(without_deadline.clone()));
        drop(served);
        assert_eq!(inherited(1), None);
    }

    #[test]
    fn most_lenient_context_of_a_trace_applies() {
        let (context_propagation, now) = (Arc::<ContextPropagation>::default(), Instant::now());
        let first = context_propagation.serve(&orders(), &head(1, 500, Priority::Low, 0), None, now).unwrap();
        let second = context_propagation.serve(&orders(), &head(1, 900, Priority::High, 4), None, now).unwrap();
        let inherited_context = InheritedContext {
            until: Some(now + Duration::from_millis(900)),
            priority: Priority::High,
            depth: 5,
            versions: None,
        };
        let inherited = || context_propagation.inherited(trace(1), &orders());
        assert_eq!(inherited(), Some(inherited_context.clone()));
        let third = context_propagation.serve(&orders(), &head(1, 0, Priority::Low, 0), None, now).unwrap();
        assert_eq!(inherited().unwrap().until, None, "one request has no deadline");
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
