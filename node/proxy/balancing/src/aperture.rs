//! The subset of a large service that this node calls (decision 22).
//!
//! Each called node costs a connection for each worker thread. A caller ranks all nodes by a hash of both names, and uses
//! the first ones. The rank does not depend on the service, so services share connections. The subset grows with the
//! caller's load, so a few busy callers still use the whole service.

use crate::sync::AtomicU32;
use crate::sync::Ordering::Relaxed;
use crate::{Entry, KeyHash};

/// Minimum number of nodes in a subset. With 500 callers of 500 nodes, their shares have a standard deviation of 12 %.
const MIN_SUBSET_NODES: usize = 64;
/// Nodes for each request in flight, so that most requests find an idle one.
const NODES_PER_REQUEST_IN_FLIGHT: usize = 2;

/// The number of entries in use, counted from the first.
#[derive(Debug)]
pub(crate) struct Aperture(AtomicU32);

impl Aperture {
    /// Sorts the entries by the rank of their nodes, unless all of them fit into any subset.
    pub(crate) fn new(entries: &mut [Entry], caller: KeyHash) -> Self {
        if entries.len() > MIN_SUBSET_NODES {
            entries.sort_by_cached_key(|entry| caller.with(entry.endpoint().spiffe.node().bytes()));
        }

        let aperture = Self(AtomicU32::new(u32::MAX));
        aperture.resize(entries, 0);
        aperture
    }

    #[inline]
    pub(crate) fn len(&self) -> usize {
        self.0.load(Relaxed) as usize
    }

    /// Sizes the subset to at least one node for each request per second. Nodes whose endpoints all fail do not count.
    pub(crate) fn resize(&self, entries: &[Entry], requests_per_second: u64) {
        if entries.len() <= MIN_SUBSET_NODES {
            return;
        }

        let in_flight: usize = entries.iter().map(|entry| entry.stats().in_flight() as usize).sum();
        let by_rate = usize::try_from(requests_per_second).unwrap_or(usize::MAX);
        let mut missing = MIN_SUBSET_NODES.max(by_rate).max(in_flight * NODES_PER_REQUEST_IN_FLIGHT);

        let mut len = 0;
        for of_node in entries.chunk_by(|a, b| a.endpoint().key.node == b.endpoint().key.node) {
            len += of_node.len();
            missing -= usize::from(of_node.iter().any(is_working));
            if missing == 0 {
                break;
            }
        }
        self.0.store(u32::try_from(len).unwrap_or(u32::MAX), Relaxed);
    }
}

/// Whether the circuit breaker is closed and the last request has not failed. The breaker alone is not enough, because a
/// light caller sends too few requests to open it.
fn is_working(entry: &Entry) -> bool {
    let breaker = entry.stats().breaker();
    breaker.is_closed() && breaker.consecutive_failures() == 0
}

#[cfg(test)]
mod tests {
    use std::collections::{BTreeMap, BTreeSet};
    use std::sync::Arc;
    use std::time::{Duration, Instant};

    use starling_proto::{Endpoint, NodeId, SpiffeId};

    use super::*;
    use crate::testing::{cluster_in, endpoint, epoch, rng};
    use crate::{Cluster, Clusters, Outcome};

    const NODES: usize = 500;

    fn endpoints(nodes: impl Iterator<Item = usize>) -> Vec<Endpoint> {
        let on_node = |number: usize| {
            let name = format!("node-{number}");
            let mut endpoint = endpoint("orders", 1);
            endpoint.key.node = NodeId::from_public_key(name.as_bytes());
            endpoint.spiffe = format!("spiffe://demo.example/node/{name}").parse().unwrap();
            endpoint
        };
        nodes.map(on_node).collect()
    }

    fn seen_by(caller: usize, endpoints: &[Endpoint], now: Instant) -> Arc<Cluster> {
        cluster_in(&Clusters::new(now).on_node(&format!("node-{caller}")), endpoints.to_vec(), now)
    }

    fn subset(cluster: &Cluster) -> BTreeSet<SpiffeId> {
        cluster.subset_entries().map(|entry| entry.endpoint().spiffe.clone()).collect()
    }

    /// Sends requests that take a millisecond, and counts them by node.
    fn send(cluster: &Cluster, per_second: u32, seconds: u32, start: Instant, counts: &mut BTreeMap<SpiffeId, u32>) {
        let mut rng = rng(counts.values().sum::<u32>().into());
        for number in 0..per_second * seconds {
            let now = start + Duration::from_secs(number.into()) / per_second;
            cluster.budget().on_request(now);

            let pick = cluster.pick(&[], |_| false, &mut rng, now).unwrap();
            *counts.entry(pick.endpoint().spiffe.clone()).or_default() += 1;
            pick.finish(Outcome::Success, now + Duration::from_millis(1));
        }
    }

    /// The standard deviation and the maximum of the nodes' requests, relative to the mean.
    fn spread(counts: &BTreeMap<SpiffeId, u32>) -> (f64, f64) {
        assert_eq!(counts.len(), NODES, "every node gets requests");
        let mean = f64::from(counts.values().sum::<u32>()) / NODES as f64;
        let shares = || counts.values().map(|count| f64::from(*count) / mean);

        let variance = shares().map(|share| (share - 1.0).powi(2)).sum::<f64>() / NODES as f64;
        (variance.sqrt(), shares().fold(0.0, f64::max))
    }

    #[test]
    fn light_callers_use_few_nodes_each_and_all_together() {
        let now = epoch();
        let all = endpoints(0..NODES);

        let mut counts = BTreeMap::new();
        for caller in 0..NODES {
            let before = counts.clone();
            send(&seen_by(caller, &all, now), 10, 60, now, &mut counts);

            let called = counts.iter().filter(|(node, count)| before.get(*node) != Some(*count)).count();
            assert!(called <= MIN_SUBSET_NODES, "caller {caller} uses {called} nodes");
        }

        let (deviation, most) = spread(&counts);
        println!("500 callers with 10 requests/s: deviation {deviation:.3}, busiest node {most:.2}");
        assert!(deviation < 0.15 && most < 1.5, "{deviation}, {most}");
    }

    #[test]
    fn one_busy_caller_uses_all_nodes() {
        let now = epoch();
        let cluster = seen_by(0, &endpoints(0..NODES), now);
        send(&cluster, 2_000, 10, now, &mut BTreeMap::new());

        let mut counts = BTreeMap::new();
        send(&cluster, 2_000, 60, now + Duration::from_secs(10), &mut counts);

        let (deviation, most) = spread(&counts);
        println!("one caller with 2,000 requests/s: deviation {deviation:.3}, busiest node {most:.2}");
        assert!(deviation < 0.15 && most < 1.5, "{deviation}, {most}");
    }

    #[test]
    fn slow_requests_widen_the_subset() {
        let now = epoch();
        let cluster = seen_by(0, &endpoints(0..NODES), now);
        let mut rng = rng(1);

        let at = |second| now + Duration::from_secs(second);
        let _open: Vec<_> =
            (0..101).map(|second| cluster.pick(&[], |_| false, &mut rng, at(second)).unwrap()).collect();
        assert_eq!(subset(&cluster).len(), 100 * NODES_PER_REQUEST_IN_FLIGHT);
    }

    #[test]
    fn light_caller_finds_the_working_nodes_outside_a_failing_subset() {
        let start = epoch();
        let cluster = seen_by(0, &endpoints(0..MIN_SUBSET_NODES + 8), start);
        let failing = subset(&cluster);
        let mut rng = rng(1);

        for number in 0..40 {
            let now = start + Duration::from_millis(50) * number;
            let pick = cluster.pick(&[], |_| false, &mut rng, now).unwrap();
            let outcome = if failing.contains(&pick.endpoint().spiffe) { Outcome::Failure } else { Outcome::Success };
            pick.finish(outcome, now);
        }
        assert_eq!(subset(&cluster).len(), MIN_SUBSET_NODES + 8);
    }

    #[test]
    fn node_that_leaves_is_replaced_and_the_others_stay() {
        let now = epoch();
        let mut all = endpoints(0..NODES);
        let before = subset(&seen_by(0, &all, now));

        all.retain(|endpoint| Some(&endpoint.spiffe) != before.first());
        let after = subset(&seen_by(0, &all, now));
        assert_eq!([after.len(), after.intersection(&before).count()], [MIN_SUBSET_NODES, MIN_SUBSET_NODES - 1]);
    }

    #[test]
    fn other_nodes_serve_only_if_the_whole_subset_is_unreachable() {
        let now = epoch();
        let cluster = seen_by(0, &endpoints(0..NODES), now);
        let mut unreachable = subset(&cluster);
        let last = unreachable.pop_first().unwrap();

        let picked = |unreachable: &BTreeSet<_>| {
            let pick = cluster.pick(&[], |endpoint| unreachable.contains(&endpoint.spiffe), &mut rng(1), now);
            pick.unwrap().endpoint().spiffe.clone()
        };
        assert_eq!(picked(&unreachable), last);

        unreachable.insert(last);
        assert!(!unreachable.contains(&picked(&unreachable)));

        let explained = cluster.explain(|endpoint| unreachable.contains(&endpoint.spiffe), now);
        assert!(explained.iter().all(|explanation| explanation.chosen), "the report agrees");
    }

    #[test]
    fn many_instances_on_few_nodes_are_all_used() {
        let mut all = endpoints((0..NODES).map(|number| number % MIN_SUBSET_NODES));
        for (number, endpoint) in (0..).zip(&mut all) {
            endpoint.key.instance = number;
        }
        assert_eq!(seen_by(0, &all, epoch()).subset_entries().count(), NODES);
    }
}
