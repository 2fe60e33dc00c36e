//! The pods of this node's cluster that the mesh serves, by their address.

use std::collections::{BTreeMap, BTreeSet};
use std::net::Ipv4Addr;
use std::sync::Arc;
use std::time::Instant;

use arc_swap::ArcSwap;
use parking_lot::Mutex;
use starling_balancing::Clusters;
use starling_proto::departure::{POD_IP_TTL, PodGrace};
use starling_proto::{NodeId, POD_SUFFIX, Pod, PodsByNode, Services, SpiffeId};
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

/// The pods by address. Empty until [`PodDirectory::set_cluster`].
#[derive(Debug, Default)]
pub struct PodDirectory {
    known: ArcSwap<BTreeMap<Ipv4Addr, KnownPod>>,
    ips: watch::Sender<Arc<BTreeSet<Ipv4Addr>>>,
    state: Mutex<State>,
}

#[derive(Debug, Clone)]
pub(crate) struct KnownPod {
    pub(crate) pod: Arc<Pod>,
    /// Cancelled when the pod terminates, or is no longer served as this instance.
    pub(crate) leaving: CancellationToken,
}

/// Pods that the current view no longer lists, each with the grace period for which its address stays known.
type MissingPods = BTreeMap<Ipv4Addr, (Arc<Pod>, PodGrace)>;

#[derive(Debug, Default)]
struct State {
    cluster: Option<u64>,
    /// Namespace of the node agents. Other members must not attract the traffic for an address.
    namespace: Option<String>,
    listed: Arc<PodsByNode>,
    up_nodes: BTreeSet<NodeId>,
    missing: MissingPods,
    endpoints: Services,
    is_outdated: bool,
}

impl PodDirectory {
    /// Selects the pods of a cluster, or none. `previous`: the pods from before the start of this node.
    pub fn set_cluster(&self, cluster: Option<u64>, this_node: &SpiffeId, previous: &[Arc<Pod>], now: Instant) {
        let mut state = self.state.lock();
        if state.cluster != cluster {
            state.cluster = cluster;
            state.namespace = namespace_of(this_node).map(str::to_owned);

            let previous = previous.iter().filter(|pod| state.accepts(pod));
            state.missing =
                previous.map(|pod| (pod.info.ip, (Arc::clone(pod), PodGrace::start(POD_IP_TTL, now)))).collect();
            state.is_outdated = true;
        }
    }

    /// Stores the pods that a new view lists, and the nodes that are up. The next `refresh` puts them into effect.
    pub fn set_listed(&self, listed: &Arc<PodsByNode>, up_nodes: BTreeSet<NodeId>) {
        let mut state = self.state.lock();
        state.is_outdated |= state.cluster.is_some() && !Arc::ptr_eq(&state.listed, listed);
        state.listed = Arc::clone(listed);
        state.up_nodes = up_nodes;
    }

    /// Puts changes and expiries into effect. An address gets its endpoint in `clusters` before it is redirected.
    pub fn refresh(&self, clusters: &ArcSwap<Clusters>, now: Instant) {
        let mut state = self.state.lock();
        if !state.is_outdated && !state.has_expired_pods(now) {
            return;
        }

        let before = self.known.load_full();
        let known = state.next_pods(&before, now);
        state.endpoints = endpoints(&known, &state.missing, &state.endpoints);
        state.is_outdated = false;
        clusters.rcu(|clusters| clusters.with_pods(&state.endpoints, now));

        for (ip, old) in before.iter() {
            if known.get(ip).is_none_or(|new| !is_same_instance(&old.pod, &new.pod)) {
                old.leaving.cancel();
            }
        }

        let ips: BTreeSet<_> = known.keys().copied().collect();
        self.known.store(Arc::new(known));
        if **self.ips.borrow() != ips {
            self.ips.send_replace(Arc::new(ips));
        }
    }

    /// The addresses of the pods.
    pub fn ips(&self) -> watch::Receiver<Arc<BTreeSet<Ipv4Addr>>> {
        self.ips.subscribe()
    }

    /// The pods by address.
    pub fn all(&self) -> BTreeMap<Ipv4Addr, Arc<Pod>> {
        self.known.load().iter().map(|(ip, known)| (*ip, Arc::clone(&known.pod))).collect()
    }

    pub(crate) fn find(&self, ip: Ipv4Addr) -> Option<KnownPod> {
        self.known.load().get(&ip).cloned()
    }
}

impl State {
    fn accepts(&self, pod: &Pod) -> bool {
        self.cluster == Some(pod.info.cluster) && namespace_of(&pod.endpoint.spiffe) == self.namespace.as_deref()
    }

    fn has_expired_pods(&mut self, now: Instant) -> bool {
        self.missing
            .values_mut()
            .any(|(pod, grace)| !grace.advance(self.up_nodes.contains(&pod.endpoint.key.node), now))
    }

    fn next_pods(&mut self, before: &BTreeMap<Ipv4Addr, KnownPod>, now: Instant) -> BTreeMap<Ipv4Addr, KnownPod> {
        let mut pods: BTreeMap<Ipv4Addr, Arc<Pod>> = BTreeMap::new();
        for pod in self.listed.values().flatten().filter(|pod| self.accepts(pod)) {
            // An address may move to another node before its last pod is withdrawn, so a terminating pod gives way.
            if pods.get(&pod.info.ip).is_none_or(|other| other.info.is_terminating) {
                pods.insert(pod.info.ip, Arc::clone(pod));
            }
        }

        for (ip, old) in before {
            if !pods.contains_key(ip) && self.accepts(&old.pod) {
                self.missing.entry(*ip).or_insert_with(|| (Arc::clone(&old.pod), PodGrace::start(POD_IP_TTL, now)));
            }
        }
        self.missing.retain(|ip, (pod, grace)| {
            !pods.contains_key(ip) && grace.advance(self.up_nodes.contains(&pod.endpoint.key.node), now)
        });
        pods.extend(self.missing.iter().map(|(ip, (pod, _))| (*ip, Arc::clone(pod))));

        let known = |(ip, pod): (Ipv4Addr, Arc<Pod>)| {
            let old = before.get(&ip).filter(|old| is_same_instance(&old.pod, &pod));
            let leaving = old.map_or_default(|old| old.leaving.clone());
            if pod.info.is_terminating {
                leaving.cancel();
            }
            (ip, KnownPod { pod, leaving })
        };
        pods.into_iter().map(known).collect()
    }
}

fn is_same_instance(old: &Pod, new: &Pod) -> bool {
    old.info == new.info && old.endpoint.key == new.endpoint.key && old.endpoint.instance == new.endpoint.instance
}

pub(crate) fn namespace_of(node: &SpiffeId) -> Option<&str> {
    node.node().strip_suffix(POD_SUFFIX)?.rsplit('.').next()
}

/// The endpoints of the pods by service. An unchanged service keeps its list, and so its cluster.
fn endpoints(known: &BTreeMap<Ipv4Addr, KnownPod>, missing: &MissingPods, before: &Services) -> Services {
    // A pod of a StatefulSet takes the name of its predecessor, which may still be known. Current pods come last, so they
    // win.
    let (old, current): (Vec<_>, Vec<_>) = known.values().partition(|known| missing.contains_key(&known.pod.info.ip));
    let mut by_service: BTreeMap<_, BTreeMap<_, _>> = BTreeMap::new();
    for endpoint in old.into_iter().chain(current).map(|known| &known.pod.endpoint) {
        by_service.entry(&endpoint.key.service).or_default().insert((endpoint.key.node, &endpoint.instance), endpoint);
    }

    let mut services = Services::new();
    for (service, endpoints) in by_service {
        let unchanged = before.get(service).filter(|before| before.iter().eq(endpoints.values().copied())).cloned();
        services.insert(service.clone(), unchanged.unwrap_or_else(|| endpoints.into_values().cloned().collect()));
    }
    services
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use starling_proto::testing::endpoint;
    use starling_proto::{Endpoint, PodInfo};

    use super::*;

    const IP: Ipv4Addr = Ipv4Addr::new(10, 244, 1, 2);
    const AGENT: &str = "node1.starling.pod";

    fn pod(name: &str, node: &str, cluster: u64) -> Arc<Pod> {
        let spiffe = format!("spiffe://test.example/node/{node}").parse().unwrap();
        let endpoint = Endpoint { spiffe, instance: name.parse().unwrap(), ..endpoint("db", 1) };
        Arc::new(Pod { info: PodInfo { cluster, ip: IP, services: Box::default(), is_terminating: false }, endpoint })
    }

    fn directory(previous: &[Arc<Pod>]) -> PodDirectory {
        let directory = PodDirectory::default();
        directory.set_cluster(Some(1), &pod("own", AGENT, 1).endpoint.spiffe, previous, Instant::now());
        directory
    }

    /// The pod at [`IP`] after a view. `pods` is `None` if their node is down.
    fn after(directory: &PodDirectory, pods: Option<Vec<Arc<Pod>>>, now: Instant) -> Option<KnownPod> {
        let listed: PodsByNode = pods.map(|pods| (endpoint("db", 1).key.node, pods)).into_iter().collect();
        let up_nodes = listed.keys().copied().collect();

        directory.set_listed(&Arc::new(listed), up_nodes);
        directory.refresh(&ArcSwap::from_pointee(Clusters::new(now)), now);
        directory.find(IP)
    }

    #[test]
    fn only_node_agents_of_the_same_cluster_can_claim_an_address() {
        let claims = vec![pod("a", "vm1", 1), pod("b", "sidecar.shop.pod", 1), pod("c", AGENT, 2)];

        assert!(after(&directory(&claims), Some(claims), Instant::now()).is_none());
    }

    #[test]
    fn address_stays_known_until_its_agent_is_back_without_it() {
        let directory = directory(&[pod("db-0", AGENT, 1)]);
        let later = Instant::now() + Duration::from_mins(1);

        assert!(after(&directory, None, later).is_some());
        assert!(after(&directory, Some(Vec::new()), later).is_some());
        assert!(after(&directory, Some(Vec::new()), later + POD_IP_TTL).is_none());
        assert!(directory.ips().borrow().is_empty());
    }

    #[test]
    fn reused_address_ends_the_connections_to_its_last_pod() {
        let directory = directory(&[]);
        let old = after(&directory, Some(vec![pod("db-0", AGENT, 1)]), Instant::now()).unwrap();
        let new = after(&directory, Some(vec![pod("db-1", AGENT, 1)]), Instant::now()).unwrap();

        assert_eq!(new.pod.endpoint.instance.as_str(), "db-1");
        assert!(old.leaving.is_cancelled() && !new.leaving.is_cancelled());
    }
}
