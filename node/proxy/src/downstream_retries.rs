//! Retries further down the call chain.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Instant;

use arc_swap::ArcSwap;
use parking_lot::Mutex;
use starling_balancing::{Clusters, DownstreamRetryRate};
use starling_proto::ServiceName;

/// For each local calling service, the services that it calls and that cause retries, there or further down.
///
/// Responses report these retries to clients, so that one retry budget covers the whole call chain (decision 7). Usually
/// there are none: then a response costs one atomic load.
#[derive(Debug, Default)]
pub struct DownstreamRetries {
    has_retries: AtomicBool,
    /// Called services by the path of the calling service.
    calls: Mutex<BTreeMap<Box<str>, BTreeSet<ServiceName>>>,
}

impl DownstreamRetries {
    /// Records that the service with the path `source` retried a request to `destination`, or that `destination`
    /// reported retries. Clients without a known service (an empty path) serve nobody who needs the report.
    pub fn record(&self, source: &str, destination: &ServiceName) {
        if source.is_empty() {
            return;
        }
        let mut calls = self.calls.lock();
        if !calls.get(source).is_some_and(|destinations| destinations.contains(destination)) {
            calls.entry(source.into()).or_default().insert(destination.clone());
        }
        self.has_retries.store(true, Relaxed);
    }

    /// Retries to report to `caller` (a path) in responses of `service`. Calls to `caller` itself are left out: it
    /// would count its own retries as downstream ones.
    pub fn report(
        &self,
        clusters: &ArcSwap<Clusters>,
        service: &ServiceName,
        caller: &str,
        now: impl FnOnce() -> Instant,
    ) -> DownstreamRetryRate {
        if !self.has_retries.load(Relaxed) {
            return DownstreamRetryRate::default();
        }

        let now = now();
        let clusters = clusters.load();
        let calls = self.calls.lock();
        let destinations =
            calls.get(service.path()).into_iter().flatten().filter(|destination| destination.path() != caller);
        destinations.map(|destination| spent_on_retries(&clusters, destination, now)).max().unwrap_or_default()
    }

    /// Removes services that have no retries any more.
    pub fn remove_ended(&self, clusters: &Clusters, now: Instant) {
        let mut calls = self.calls.lock();
        calls.retain(|_, destinations| {
            destinations.retain(|destination| spent_on_retries(clusters, destination, now).permille > 0);
            !destinations.is_empty()
        });
        self.has_retries.store(!calls.is_empty(), Relaxed);
    }
}

fn spent_on_retries(clusters: &Clusters, destination: &ServiceName, now: Instant) -> DownstreamRetryRate {
    clusters.cluster(destination).map_or_default(|cluster| cluster.budget().retry_load(now))
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    fn name(name: &str) -> ServiceName {
        name.parse().unwrap()
    }

    #[test]
    fn service_reports_only_retries_of_its_own_calls() {
        let now = Instant::now();
        let services = ["stock", "pricing", "web"].map(|service| (name(service), [].into())).into();
        let clusters = ArcSwap::from_pointee(Clusters::new(now).rebuild(&services, now));
        let downstream_retries = DownstreamRetries::default();
        let reported = |service: &str, caller: &str, now| {
            downstream_retries.report(&clusters, &name(service), caller, || now).permille
        };
        for (service, retries) in [("stock", 1), ("pricing", 5), ("web", 9)] {
            let clusters = clusters.load();
            let budget = clusters.cluster(&name(service)).unwrap().budget();
            (0..100).for_each(|_| budget.on_request(now));
            assert!((0..retries).all(|_| budget.withdraw(now)));
        }
        assert_eq!(reported("orders", "", now), 0, "no calls are recorded");
        downstream_retries.record(name("orders").path(), &name("stock"));
        downstream_retries.record(name("orders").path(), &name("web"));
        downstream_retries.record(name("cart").path(), &name("pricing"));
        downstream_retries.record("", &name("web"));
        assert_eq!(reported("orders", "", now), 90);
        assert_eq!(reported("orders", name("web").path(), now), 10, "calls to the caller are left out");
        assert_eq!(reported("cart", name("web").path(), now), 50);
        assert_eq!(reported("stock", "", now), 0);
        downstream_retries.remove_ended(&clusters.load(), now);
        assert!(downstream_retries.has_retries.load(Relaxed));
        downstream_retries.remove_ended(&clusters.load(), now + Duration::from_secs(20));
        assert!(!downstream_retries.has_retries.load(Relaxed) && downstream_retries.calls.lock().is_empty());
    }
}
