//! The routes and faults in effect.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use arc_swap::{ArcSwap, Guard};
use starling_proto::{HeaderList, Known, ServiceName};
use starling_routes::RouteTable;

/// The routes and faults of this node.
#[derive(Debug, Default)]
pub struct SharedRoutes {
    current: ArcSwap<RoutesInEffect>,
    /// Whether any route has an affinity. If none has, inbound requests skip the search for `baggage`.
    has_affinities: AtomicBool,
}

/// A [`RouteTable`], with the trials that it includes.
#[derive(Debug, Default)]
pub struct RoutesInEffect {
    table: RouteTable,
    /// Counters of the requests that meet a trial, by called service.
    trials: BTreeMap<ServiceName, Vec<Arc<AtomicU64>>>,
}

impl SharedRoutes {
    /// The current routes and faults. Not to be held across an `.await`.
    pub fn load(&self) -> Guard<Arc<RoutesInEffect>> {
        self.current.load()
    }

    pub(crate) fn load_full(&self) -> Arc<RoutesInEffect> {
        self.current.load_full()
    }

    pub(crate) fn store(&self, table: RouteTable, trials: BTreeMap<ServiceName, Vec<Arc<AtomicU64>>>) {
        self.has_affinities.store(table.has_affinities(), Ordering::Relaxed);
        self.current.store(Arc::new(RoutesInEffect { table, trials }));
    }

    /// The members of `baggage` that requests inherit from this request of another node.
    pub(crate) fn versions_of(&self, headers: &HeaderList, service: &ServiceName) -> Option<Arc<[u8]>> {
        if !self.has_affinities.load(Ordering::Relaxed) {
            return None;
        }
        let versions = self.load().versions_in(headers.get_all(Known::Baggage), service);
        (!versions.is_empty()).then(|| versions.into())
    }
}

impl RoutesInEffect {
    /// Counts a request for the trials of the service's routes.
    pub(crate) fn count_for_trials(&self, service: &ServiceName) {
        for requests in self.trials.get(service).into_iter().flatten() {
            requests.fetch_add(1, Ordering::Relaxed);
        }
    }
}

impl std::ops::Deref for RoutesInEffect {
    type Target = RouteTable;

    fn deref(&self) -> &RouteTable {
        &self.table
    }
}
