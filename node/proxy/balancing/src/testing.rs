//! Test data.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Instant;

use rand::SeedableRng;
use rand::rngs::SmallRng;
pub(crate) use starling_proto::testing::endpoint;
use starling_proto::{Endpoint, ServiceName};

use crate::{Cluster, Clusters, Entry, Outcome, Pick, Trip};

/// Some point in time.
#[allow(clippy::disallowed_methods)]
pub(crate) fn epoch() -> Instant {
    Instant::now()
}

pub(crate) fn rng(seed: u64) -> SmallRng {
    SmallRng::seed_from_u64(seed)
}

pub(crate) fn service(name: &str) -> ServiceName {
    name.parse().unwrap()
}

/// A cluster of these endpoints, discovered at `now`.
pub(crate) fn cluster_of(endpoints: Vec<Endpoint>, now: Instant) -> Arc<Cluster> {
    cluster_in(&Clusters::new(now), endpoints, now)
}

/// Like [`cluster_of`], with the zone and routes of `clusters`.
pub(crate) fn cluster_in(clusters: &Clusters, endpoints: Vec<Endpoint>, now: Instant) -> Arc<Cluster> {
    let name = service("orders");
    let services = BTreeMap::from([(name.clone(), endpoints.into())]);
    clusters.rebuild(&services, now).cluster(&name).unwrap().clone()
}

/// A cluster of `n` healthy endpoints, on nodes 1 to n.
pub(crate) fn cluster(n: u8, now: Instant) -> Arc<Cluster> {
    cluster_of((1..=n).map(|n| endpoint("orders", n)).collect(), now)
}

/// Node number of an endpoint: 1, 2, …
pub(crate) fn node(endpoint: &Endpoint) -> usize {
    endpoint.key.node.as_bytes()[0].into()
}

/// Number of picks of each endpoint, out of `n` that end at once.
pub(crate) fn chosen(cluster: &Cluster, n: usize, now: Instant) -> Vec<usize> {
    let mut rng = rng(3);
    let mut counts = vec![0; cluster.entries().iter().map(|entry| node(entry.endpoint())).max().unwrap_or(0)];
    for _ in 0..n {
        counts[node(cluster.pick(&[], |_| false, &mut rng, now).unwrap().endpoint()) - 1] += 1;
    }
    counts
}

/// The endpoint on node `n`.
pub(crate) fn entry(cluster: &Cluster, n: usize) -> &Entry {
    cluster.entries().iter().find(|entry| node(entry.endpoint()) == n).unwrap()
}

/// A request to node `n` that begins at `now`.
pub(crate) fn pick(cluster: &Cluster, n: usize, now: Instant) -> Pick {
    Pick::new(entry(cluster, n).clone(), cluster.timeline, cluster.timeline.nanos(now), 0, None)
}

/// Records the outcome of a request to node `n` that begins and ends at `now`.
pub(crate) fn tell(cluster: &Cluster, n: usize, outcome: Outcome, now: Instant) -> Option<Trip> {
    pick(cluster, n, now).finish(outcome, now)
}
