//! Reports the outcome of an abandoned attempt to load balancing.

use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Instant;

use starling_balancing::{Cluster, Deadline, Outcome, Pick};

/// The endpoint of an attempt without a result. If this is dropped, the endpoint is recorded as not having responded so far.
pub(super) struct PendingPick<'r> {
    pick: Option<Pick>,
    pub(super) cluster: Arc<Cluster>,
    pub(super) started: Instant,
    has_deadline: bool,
    /// Shared by all attempts of the request.
    has_response: &'r AtomicBool,
}

impl<'r> PendingPick<'r> {
    pub(super) fn new(
        pick: Pick,
        cluster: &Arc<Cluster>,
        started: Instant,
        deadline: Deadline,
        has_response: &'r AtomicBool,
    ) -> Self {
        let has_deadline = deadline.at().is_some();
        Self { pick: Some(pick), cluster: Arc::clone(cluster), started, has_deadline, has_response }
    }

    pub(super) const fn pick(&self) -> &Pick {
        self.pick.as_ref().expect("it has no result yet")
    }

    /// Like [`Self::take`], for an attempt that has a response.
    pub(super) fn on_response(&mut self, now: Instant) -> Pick {
        self.cluster.on_response(now - self.started, now);
        self.has_response.store(true, Relaxed);
        self.take()
    }

    /// Takes the chosen endpoint out. The caller must then record the attempt's result.
    pub(super) const fn take(&mut self) -> Pick {
        self.pick.take().expect("an attempt has one result")
    }

    #[cold]
    fn on_abandoned(&self, pick: Pick) {
        self.cluster.on_attempt_timeout(self.started.elapsed());
        pick.finish(self.abandoned_outcome(), Instant::now());
    }

    fn abandoned_outcome(&self) -> Outcome {
        match (self.has_response.load(Relaxed), self.has_deadline) {
            (true, _) => Outcome::LostHedge,
            (false, true) => Outcome::TimedOut,
            (false, false) => Outcome::Abandoned,
        }
    }
}

impl Drop for PendingPick<'_> {
    fn drop(&mut self) {
        if let Some(pick) = self.pick.take() {
            self.on_abandoned(pick);
        }
    }
}

#[cfg(test)]
mod tests {
    use starling_balancing::Clusters;
    use starling_proto::testing::endpoint;
    use starling_proto::{ServiceName, Services};

    use super::*;

    #[test]
    fn slower_of_parallel_attempts_is_not_reported_as_timed_out() {
        let now = Instant::now();
        let orders: ServiceName = "orders".parse().unwrap();
        let services = Services::from([(orders.clone(), [1, 2].map(|n| endpoint("orders", n)).into())]);
        let clusters = Clusters::new(now).rebuild(&Arc::new(services), now);
        let cluster = clusters.cluster(&orders).unwrap();

        let has_response = AtomicBool::new(false);
        let other_request = AtomicBool::new(false);
        let pick = || cluster.pick(&[], |_| false, &mut rand::rng(), now).unwrap();
        let attempt = |has_response| PendingPick::new(pick(), cluster, now, Deadline::default_from(now), has_response);
        let [first, mut second, other] = [&has_response, &has_response, &other_request].map(attempt);
        assert_eq!(first.abandoned_outcome(), Outcome::TimedOut);

        drop(second.on_response(now));
        assert_eq!([first.abandoned_outcome(), other.abandoned_outcome()], [Outcome::LostHedge, Outcome::TimedOut]);
    }
}
