//! Keeps the verdicts for unavailable services and instances in the rules of the host, and of all its pods and containers (decision 6).
//!
//! A SYN filter acts on the first packet of a TCP connection, so that `connect()` to an unavailable name waits or fails as it
//! would without the mesh. A verdict says whether that packet is accepted, refused or dropped at one address and port.

mod service_port;
mod services;
mod verdicts;

use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use starling_host::capture::{SynFilter, SynVerdict};
use starling_host::task::spawn;
use starling_proto::NodeId;
use starling_proxy::{Discovery, ProxyState};
use tokio_util::sync::CancellationToken;

use self::services::CalledServices;
use self::verdicts::{CalledInstances, Verdicts};

/// A verdict expires after three seconds.
const RENEWAL_INTERVAL: Duration = Duration::from_secs(1);
/// Each verdict costs one datagram a second in every network namespace.
const MAX_VERDICTS: usize = 256;

/// One filter for each network namespace that the node serves.
#[derive(Clone)]
pub(crate) struct SynFilters(Arc<Mutex<Filters>>);

struct Filters {
    instances: CalledInstances,
    services: CalledServices,
    verdicts: Verdicts,
    namespaces: Vec<Arc<SynFilter>>,
}

impl SynFilters {
    /// Follows the catalog until `stop`, while this process takes the new connections.
    pub(crate) fn start(proxy: &ProxyState, this_node: NodeId, stop: &CancellationToken) -> Self {
        let discovery = &proxy.discovery;
        let instances = CalledInstances::new(Arc::clone(discovery), this_node);
        let services = CalledServices::new(Arc::clone(discovery), this_node);
        let filters =
            Arc::new(Mutex::new(Filters { instances, services, verdicts: Verdicts::new(), namespaces: Vec::new() }));

        // A client connects right after its lookup.
        let weak = Arc::downgrade(&filters);
        discovery.vips.on_first_lookup(move || {
            if let Some(filters) = weak.upgrade() {
                filters.lock().update();
            }
        });

        let this = Self(filters);
        let follow = proxy.drain.clone().while_active(this.clone().follow(Arc::clone(discovery)));
        spawn(stop.clone().run_until_cancelled_owned(follow));
        this
    }

    /// Keeps a filter up to date until `stop`.
    pub(crate) fn add(&self, filter: SynFilter, stop: CancellationToken) {
        let filter = Arc::new(filter);
        let mut filters = self.0.lock();
        filter.apply(&filters.verdicts);
        filters.namespaces.push(Arc::clone(&filter));

        let filters = Arc::clone(&self.0);
        spawn(async move {
            stop.cancelled().await;
            filters.lock().namespaces.retain(|other| !Arc::ptr_eq(other, &filter));
        });
    }

    /// Call it when the addresses of containers have changed.
    pub(crate) fn update(&self) {
        self.0.lock().update();
    }

    async fn follow(self, discovery: Arc<Discovery>) {
        let mut services = discovery.subscribe();
        let mut renewals = crate::ticks::every(RENEWAL_INTERVAL);

        loop {
            tokio::select! {
                Ok(()) = services.changed() => self.0.lock().update(),
                () = discovery.tcp_calls.outage_changed() => self.0.lock().update(),
                _ = renewals.tick() => {
                    let mut filters = self.0.lock();
                    filters.update();
                    filters.apply(&filters.verdicts);
                }
            }
        }
    }
}

impl Filters {
    /// Applies the verdicts that have changed.
    fn update(&mut self) {
        let wanted = self.instances.verdicts().into_iter().chain(self.services.verdicts());
        let verdicts: Verdicts = wanted.take(MAX_VERDICTS).collect();

        // An address that no longer has a verdict is reset to `Accept`.
        let mut changes: Verdicts = self.verdicts.keys().map(|address| (*address, SynVerdict::Accept)).collect();
        changes.extend(&verdicts);
        changes.retain(|address, verdict| self.verdicts.get(address) != Some(&*verdict));

        self.apply(&changes);
        self.verdicts = verdicts;
    }

    fn apply(&self, verdicts: &Verdicts) {
        for filter in &self.namespaces {
            filter.apply(verdicts);
        }
    }
}
