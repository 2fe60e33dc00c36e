//! State of a shard for requests from other nodes: connection pools, a cache of service names, and the pool of tasks.
//!
//! A shard is one of the proxy's threads. Each pooled task serves one stream at a time, and the pool reaches the task
//! through its `Slot`.

use std::collections::HashMap;
use std::future::{Future, poll_fn};
use std::pin::Pin;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock, Weak};
use std::task::{Poll, Waker};

use foldhash::fast::RandomState;
use parking_lot::{Mutex, MutexGuard};
use rand::SeedableRng;
use rand::rngs::SmallRng;
use starling_connection::{Connection, RecvHalf, SendHalf};
use starling_identity::PeerIdentity;
use starling_proto::{ServiceName, ServiceNameError};
use tokio_util::task::TaskTracker;

use super::application::Resolver;
use super::authorization::AdmittedStream;
use super::http1_client::Http1Pool;
use super::http2_client::Http2Pool;
use crate::state::ProxyState;

/// Maximum number of cached names.
const MAX_NAMES: usize = 1_024;

/// Maximum number of idle tasks. Each keeps its memory.
const MAX_IDLE_TASKS: usize = 256;

/// State of a shard for requests from other nodes.
pub(crate) struct Context {
    pub(crate) state: Arc<ProxyState>,
    pub(crate) http1_pool: Arc<Http1Pool>,
    pub(crate) http2_pool: Http2Pool,
    /// Resolves names of hosts outside the mesh.
    pub(crate) resolver: Resolver,
    pub(crate) service_names: NameCache,
    pub(crate) stream_tasks: StreamTaskPool,
    /// Requests that wait while the node closes. Each is tracked until it is admitted, or its peer has received the refusal.
    pub(crate) held_back: TaskTracker,
    /// The connections whose streams this shard serves, by their ID.
    pub(super) connections: Mutex<HashMap<usize, Connection>>,
    rng: Mutex<SmallRng>,
}

impl Context {
    pub(crate) fn new(state: Arc<ProxyState>) -> Self {
        Self {
            http1_pool: state.inbound.http1_pools.add_pool(),
            state,
            http2_pool: Http2Pool::default(),
            resolver: Resolver::default(),
            service_names: NameCache::default(),
            stream_tasks: StreamTaskPool::default(),
            held_back: TaskTracker::new(),
            connections: Mutex::default(),
            rng: Mutex::new(SmallRng::from_rng(&mut rand::rng())),
        }
    }

    /// A fast random number generator. Not for secrets.
    pub(crate) fn rng(&self) -> MutexGuard<'_, SmallRng> {
        self.rng.lock()
    }

    /// Closes the connections of all callers, and lets them repeat the requests that cross the close.
    pub(crate) fn close_connections(&self) {
        self.connections.lock().values().for_each(Connection::close_and_refuse_unadmitted);
    }

    /// Closes idle connections and ends idle tasks. Call it every few seconds.
    pub(crate) fn expire_idle(&self) {
        self.http1_pool.expire();
        self.http2_pool.expire();
        self.stream_tasks.expire();
    }
}

/// Caches parsed service names: each stream carries two, and they are mostly the same.
#[derive(Debug, Default)]
pub(crate) struct NameCache(Mutex<HashMap<Box<str>, ServiceName, RandomState>>);

impl NameCache {
    /// Parses `ns/<namespace>/svc/<name>`.
    pub(crate) fn parse(&self, path: &str) -> Result<ServiceName, ServiceNameError> {
        let mut names = self.0.lock();
        if let Some(name) = names.get(path) {
            return Ok(name.clone());
        }
        let name = ServiceName::from_path(path)?;

        // Peers can send any number of different names: the cache must not grow without limit.
        if names.len() >= MAX_NAMES {
            names.clear();
        }
        names.insert(path.into(), name.clone());
        Ok(name)
    }
}

pub(super) struct IncomingStream {
    pub(super) peer: Arc<PeerIdentity>,
    pub(super) send: SendHalf,
    pub(super) recv: RecvHalf,
}

/// The tasks of one shard that serve streams from other nodes. A new task for each stream would allocate, initialize and
/// move about 10 KB, a tenth of what a request costs the serving node.
#[derive(Default)]
pub(crate) struct StreamTaskPool {
    idle: Mutex<Idle>,
    /// All tasks, idle and busy.
    all: Mutex<Vec<Weak<Slot>>>,
}

#[derive(Default)]
struct Idle {
    /// Slots of idle tasks. The task that became idle last is used first.
    slots: Vec<Arc<Slot>>,
    /// Number of tasks that were idle all the time since [`StreamTaskPool::expire`].
    unneeded: usize,
}

/// State that a task shares with the pool.
#[derive(Default)]
pub(super) struct Slot {
    state: Mutex<SlotState>,
    /// Wakes the slot's task. Set once, when the task serves its first stream: a slot never moves to another task.
    waker: OnceLock<Waker>,
    /// The current stream must end: its permit has become invalid.
    is_revoked: AtomicBool,
    /// The current stream must end when its endpoint fails a strict health check.
    needs_health: AtomicBool,
}

#[derive(Default)]
struct SlotState {
    /// The next stream to serve.
    stream: Option<IncomingStream>,
    /// The task must end.
    is_closed: bool,
    /// The current stream.
    served: Option<AdmittedStream>,
}

impl StreamTaskPool {
    pub(super) fn new_slot(&self) -> Arc<Slot> {
        let slot = Arc::<Slot>::default();
        self.all.lock().push(Arc::downgrade(&slot));
        slot
    }

    /// Gives a stream to an idle task.
    ///
    /// # Errors
    /// The stream, if no task is idle.
    #[allow(clippy::result_large_err, reason = "it goes to a new task")]
    pub(super) fn assign(&self, stream: IncomingStream) -> Result<(), IncomingStream> {
        let slot = {
            let mut idle = self.idle.lock();
            let slot = idle.slots.pop();
            idle.unneeded = idle.unneeded.min(idle.slots.len());
            slot
        };
        match slot {
            Some(slot) => {
                slot.state.lock().stream = Some(stream);
                slot.wake();
                Ok(())
            }
            None => Err(stream),
        }
    }

    /// Waits for the next stream; `None`: the task must end.
    pub(super) async fn next(&self, slot: &Arc<Slot>) -> Option<IncomingStream> {
        {
            let slots = &mut self.idle.lock().slots;
            if slots.len() >= MAX_IDLE_TASKS {
                return None;
            }
            slots.push(Arc::clone(slot));
        }
        slot.next().await
    }

    /// Ends the tasks that were not needed since the last call.
    pub(super) fn expire(&self) {
        let mut idle = self.idle.lock();
        let unneeded = idle.unneeded.min(idle.slots.len());
        for slot in idle.slots.drain(..unneeded) {
            slot.state.lock().is_closed = true;
            slot.wake();
        }
        idle.unneeded = idle.slots.len();
        self.all.lock().retain(|slot| slot.strong_count() > 0);
    }

    /// Checks all current streams again, and ends those that `check` denies.
    pub(super) fn end_denied(&self, check: impl Fn(&AdmittedStream) -> Result<(), String>) {
        for slot in self.all.lock().iter().filter_map(Weak::upgrade) {
            let state = slot.state.lock();
            let Some(stream) = &state.served else { continue };
            if let Err(denied) = check(stream) {
                let peer = &stream.peer.spiffe;
                let destination = stream.permit.destination();
                tracing::info!(%peer, %destination, denied, "a stream was ended");
                slot.is_revoked.store(true, Ordering::Relaxed);
                slot.wake();
            }
        }
    }

    /// Ends the streams to endpoints that fail a strict health check.
    pub(super) fn end_unhealthy(&self) {
        for slot in self.all.lock().iter().filter_map(Weak::upgrade) {
            let state = slot.state.lock();
            let Some(stream) = &state.served else { continue };
            if slot.needs_health.load(Ordering::Relaxed) && stream.endpoint.status.fails_strict_check() {
                slot.is_revoked.store(true, Ordering::Relaxed);
                slot.wake();
            }
        }
    }
}

impl Slot {
    /// Marks the current stream, so that [`StreamTaskPool::end_unhealthy`] ends it if its endpoint fails a strict check.
    pub(super) fn end_when_unhealthy(&self) {
        self.needs_health.store(true, Ordering::Relaxed);
    }

    /// Registers the current stream for later checks.
    pub(super) fn on_admitted(&self, stream: AdmittedStream) {
        self.state.lock().served = Some(stream);
    }

    /// Serves a stream until `serving` ends or the permit is revoked.
    pub(super) async fn serve(&self, mut serving: Pin<&mut impl Future<Output = ()>>) {
        poll_fn(|cx| {
            self.waker.get_or_init(|| cx.waker().clone());
            if self.is_revoked.load(Ordering::Relaxed) { Poll::Ready(()) } else { serving.as_mut().poll(cx) }
        })
        .await;
        self.state.lock().served = None;
        self.is_revoked.store(false, Ordering::Relaxed);
        self.needs_health.store(false, Ordering::Relaxed);
    }

    fn wake(&self) {
        if let Some(waker) = self.waker.get() {
            waker.wake_by_ref();
        }
    }

    /// Waits until the pool assigns a stream to this slot. Returns `None` if the pool closes the slot instead.
    async fn next(&self) -> Option<IncomingStream> {
        // `Pending` needs no new waker: `serve` has stored this task's waker, and the pool calls `wake` after each change.
        poll_fn(|_| {
            let mut state = self.state.lock();
            if state.stream.is_some() || state.is_closed { Poll::Ready(state.stream.take()) } else { Poll::Pending }
        })
        .await
    }
}

#[cfg(test)]
mod tests {
    use std::future::pending;
    use std::pin::pin;

    use starling_policy::authorize::check_identity;
    use starling_proto::mesh::v1::StreamHeader;
    use starling_proto::{Protocol, ServiceName, ServicePatterns};
    use tokio::sync::oneshot;

    use super::*;
    use crate::inbound::application::Application;
    use crate::inbound::authorization::Stream;
    use crate::inbound::local_endpoint::LocalEndpoint;

    #[test]
    fn valid_name_is_cached_and_invalid_name_is_not() {
        let names = NameCache::default();
        for _ in 0..2 {
            assert_eq!(names.parse("ns/shop/svc/orders"), Ok("orders.shop".parse().unwrap()));
            assert!(names.parse("ns/shop/svc/No").is_err());
        }
    }

    #[test]
    fn number_of_cached_names_is_limited() {
        let names = NameCache::default();
        for n in 0..3 * MAX_NAMES {
            names.parse(&format!("ns/a/svc/s{n}")).unwrap();
        }
        assert!(names.0.lock().len() <= MAX_NAMES);
    }

    #[tokio::test]
    async fn stream_ends_when_its_permit_is_denied_and_others_go_on() {
        let pool = Arc::<StreamTaskPool>::default();
        let services: ServicePatterns = ["*/*"].iter().map(|pattern| pattern.parse().unwrap()).collect();
        let serve = |destination: &str| {
            let slot = pool.new_slot();
            let services = services.clone();
            let destination = destination.parse::<ServiceName>().unwrap();
            let (admitted, is_admitted) = oneshot::channel();
            let task = tokio::spawn(async move {
                let serving = async {
                    let permit = check_identity(&services, &services, None, &destination).unwrap();
                    let peer = PeerIdentity { services, ..PeerIdentity::anonymous(&"demo.example".parse().unwrap()) };
                    let application = Application::local("127.0.0.1:1".parse().unwrap());
                    let endpoint = LocalEndpoint::new(destination.clone(), application, Protocol::Http, 80);
                    let peer = Arc::new(peer);
                    let endpoint = Arc::new(endpoint);
                    slot.on_admitted(
                        Stream::new(&peer, &permit, &endpoint, &StreamHeader::default())
                            .to_admitted(starling_proto::Hold::None),
                    );
                    admitted.send(()).unwrap();
                    pending::<()>().await;
                };
                slot.serve(pin!(serving)).await;
            });
            (task, is_admitted)
        };
        let (orders, orders_admitted) = serve("orders");
        let (stock, stock_admitted) = serve("stock");
        orders_admitted.await.unwrap();
        stock_admitted.await.unwrap();
        let only_stock: ServicePatterns = ["stock"].iter().map(|pattern| pattern.parse().unwrap()).collect();
        pool.end_denied(|stream| {
            stream.permit.recheck(&stream.peer.services, &only_stock).map_err(|denied| denied.to_string())
        });
        orders.await.unwrap();
        assert!(!stock.is_finished());
        stock.abort();
    }
}
