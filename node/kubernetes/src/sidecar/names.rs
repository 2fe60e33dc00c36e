//! Answers the DNS name of a Kubernetes Service with a virtual IP, if the mesh reaches the same pods as kube-proxy, or if
//! the service is declared to live elsewhere.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr};
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use starling_agent::Workloads;
use starling_proto::{Endpoint, Home, Place, Port, ServiceName};

use super::protocol::{Query, ServiceEntry};

/// A DNS lookup waits for the query to the webhook. musl repeats its lookup after 2.5 s.
const QUERY_TIMEOUT: Duration = Duration::from_secs(2);
/// Time after a failed query in which the webhook is not asked.
const RETRY_DELAY: Duration = Duration::from_secs(10);
const ENTRY_TTL: Duration = Duration::from_secs(1);
/// A program may keep its first address for good, so that lookup waits for the catalog.
const CATALOG_TIMEOUT: Duration = Duration::from_secs(2);
const CATALOG_POLL_INTERVAL: Duration = Duration::from_millis(50);
const MAX_ENTRIES: usize = 1024;

pub(super) struct ServiceNames {
    workloads: Workloads,
    /// The webhook's DNS name, with the final dot.
    webhook: String,
    entries: Mutex<BTreeMap<ServiceName, Cached>>,
    failed_at: Mutex<Option<Instant>>,
}

/// The webhook's last response for one Service. It stays in use while the webhook is down.
struct Cached {
    entry: Option<ServiceEntry>,
    received: Instant,
    /// Ready pods that the catalog has listed. If their node fails, Kubernetes notices that later than the mesh.
    meshed_pods: BTreeSet<IpAddr>,
    is_logged: bool,
}

/// Why the calls to a Service's name stay direct.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum DirectCause {
    NotOffered,
    OtherPods,
    /// The Service's pods are held, or those that it will get.
    OtherData,
}

impl ServiceNames {
    pub(super) fn serve(workloads: &Workloads, webhook: String) {
        let names = Arc::new(Self {
            workloads: workloads.clone(),
            webhook,
            entries: Mutex::default(),
            failed_at: Mutex::default(),
        });
        workloads.set_dns_aliases(Box::new(move |host| Box::pin(Arc::clone(&names).resolve(host))));
    }

    async fn resolve(self: Arc<Self>, host: String) -> Option<Ipv4Addr> {
        let service = service_of(&host, &self.webhook)?;
        self.refresh(&service).await;
        let entry = self.entries.lock().get(&service)?.entry.clone()?;

        let deadline = Instant::now() + CATALOG_TIMEOUT;
        while !self.workloads.knows_all_services() && Instant::now() < deadline {
            tokio::time::sleep(CATALOG_POLL_INTERVAL).await;
        }

        let instances = self.workloads.instances_of(&entry.target);
        let homes = self.workloads.homes();
        let home = homes.get(&entry.target);
        let cause = direct_cause(&entry, &instances, home, &mut self.entries.lock().get_mut(&service)?.meshed_pods);
        if let Some(cause) = cause {
            match cause {
                DirectCause::NotOffered => {}
                DirectCause::OtherPods => self.log_direct(&service, "the mesh has other pods than the Service"),
                DirectCause::OtherData => self.log_direct(&service, "the service lives elsewhere; see `starling home`"),
            }
            return None;
        }

        let vip = self.workloads.open_virtual_ip(&entry.target, &entry.ports).await;
        if vip.is_none() {
            self.log_direct(&service, "this pod uses one of its ports; set starling.mesh/capture: nftables");
        }
        vip
    }

    async fn refresh(&self, service: &ServiceName) {
        let is_fresh = self.entries.lock().get(service).is_some_and(|cached| cached.received.elapsed() < ENTRY_TTL);
        let has_failed = self.failed_at.lock().is_some_and(|at| at.elapsed() < RETRY_DELAY);
        if is_fresh || has_failed {
            return;
        }

        match Query::Service(service.clone()).send(&self.webhook, QUERY_TIMEOUT).await {
            Ok(entry) => {
                *self.failed_at.lock() = None;
                self.store(service, entry);
            }
            Err(error) => {
                if self.failed_at.lock().replace(Instant::now()).is_none() {
                    tracing::warn!(webhook = self.webhook, %error, "calls to further Service names stay direct");
                }
            }
        }
    }

    fn store(&self, service: &ServiceName, entry: Option<ServiceEntry>) {
        let mut entries = self.entries.lock();
        let previous = entries.remove(service);
        if entries.len() >= MAX_ENTRIES {
            // Search domains produce many names that are no Service.
            let least_useful = entries.iter().min_by_key(|(_, cached)| (cached.entry.is_some(), cached.received));
            if let Some(name) = least_useful.map(|(name, _)| name.clone()) {
                entries.remove(&name);
            }
        }

        let received = Instant::now();
        let cached = match previous {
            Some(previous) => Cached { entry, received, ..previous },
            None => Cached { entry, received, meshed_pods: BTreeSet::new(), is_logged: false },
        };
        entries.insert(service.clone(), cached);
    }

    fn log_direct(&self, service: &ServiceName, reason: &str) {
        if let Some(cached) = self.entries.lock().get_mut(service)
            && !std::mem::replace(&mut cached.is_logged, true)
        {
            tracing::warn!(%service, reason, "calls to a Service name stay direct");
        }
    }
}

/// Reads `NAME.NAMESPACE.svc.DOMAIN.`, where the domain is that of the webhook.
fn service_of(host: &str, webhook: &str) -> Option<ServiceName> {
    let (name, rest) = host.split_once('.')?;
    let (namespace, domain) = rest.split_once('.')?;
    if host == webhook || webhook.splitn(3, '.').nth(2) != Some(domain) {
        return None;
    }
    ServiceName::try_new(namespace, name).ok()
}

/// `None` if the name leads into the mesh. `instances` and the declared `home` are those of the entry's target.
fn direct_cause(
    entry: &ServiceEntry,
    instances: &[Endpoint],
    home: Option<&Home>,
    meshed_pods: &mut BTreeSet<IpAddr>,
) -> Option<DirectCause> {
    // A sidecar does not know its cluster, so only the address tells the Service's pods from those of its namesakes.
    let own_place = Place::Pods { service: entry.target.clone(), cluster: None };
    let is_own = |instance: &&Endpoint| {
        instance.place().matches(&own_place)
            && instance.pod_address().is_some_and(|pod| entry.listed_pods.contains(&pod.ip()))
    };
    let own: Vec<_> = instances.iter().filter(is_own).collect();

    if let Some(home) = home {
        // The name must not reach the excluded pods, even while the home is down.
        let is_outside = !home.contains(&own_place) || own.iter().any(|pod| !home.contains(&pod.place()));
        if is_outside && (entry.may_have_data || !entry.ready_pods.is_empty()) {
            return None;
        }
    } else if own.iter().any(|pod| pod.is_held_for_tcp()) {
        // Otherwise the name would lead to the home once the catalog loses these pods.
        meshed_pods.clear();
        return Some(DirectCause::OtherData);
    }

    let has_port =
        |instance: &Endpoint, port: u16| instance.all_ports().any(|own| own.client_port() == Port::tcp(port));
    let offers: Vec<_> =
        instances.iter().filter(|instance| entry.ports.iter().all(|port| has_port(instance, *port))).collect();
    if offers.is_empty() {
        return Some(DirectCause::NotOffered);
    }

    let offering = offers.into_iter().filter_map(Endpoint::pod_address).map(|pod| pod.ip()).collect();
    if !has_same_pods(entry, &offering, meshed_pods) {
        return Some(DirectCause::OtherPods);
    }

    let is_other_data =
        |instance: &Endpoint| instance.place() != own_place && instance.keeps_data() && instance.has_connections();
    let has_pods = !own.is_empty() || !meshed_pods.is_empty();
    let would_be_held = home.is_none() && entry.may_have_data && !has_pods && instances.iter().any(is_other_data);
    would_be_held.then_some(DirectCause::OtherData)
}

/// Whether the mesh reaches the same pods as kube-proxy. Also updates `meshed_pods`, the ready pods that the catalog has
/// listed at some time.
fn has_same_pods(entry: &ServiceEntry, offering: &BTreeSet<IpAddr>, meshed_pods: &mut BTreeSet<IpAddr>) -> bool {
    meshed_pods.extend(offering);
    meshed_pods.retain(|pod| entry.ready_pods.contains(pod));
    *meshed_pods == entry.ready_pods && offering.is_disjoint(&entry.other_pods)
}

#[cfg(test)]
mod tests {
    use starling_proto::mesh::v1::HomeRecord;
    use starling_proto::testing::endpoint;
    use starling_proto::{HELD_TCP_LABEL, Protocol};

    use super::*;

    fn pods(hosts: &[u8]) -> BTreeSet<IpAddr> {
        hosts.iter().map(|host| IpAddr::from([10, 0, 0, *host])).collect()
    }

    fn entry(ready: &[u8]) -> ServiceEntry {
        ServiceEntry {
            target: "db.shop".parse().unwrap(),
            ports: vec![80],
            ready_pods: pods(ready),
            other_pods: pods(&[]),
            listed_pods: pods(ready),
            may_have_data: true,
        }
    }

    fn vm(protocol: Protocol) -> Endpoint {
        Endpoint { protocol, home: HomeRecord { has_storage: true, ..HomeRecord::default() }, ..endpoint("db.shop", 9) }
    }

    fn pod(host: u8, cluster: u32) -> Endpoint {
        Endpoint {
            spiffe: format!("spiffe://test.example/node/node{host}.starling.pod").parse().unwrap(),
            target: Some(([10, 0, 0, host], 80).into()),
            protocol: Protocol::Tcp,
            home: HomeRecord { has_storage: true, cluster: Some(cluster), ..HomeRecord::default() },
            ..endpoint("db.shop", host)
        }
    }

    fn cause(entry: &ServiceEntry, instances: &[Endpoint], home: Option<&str>) -> Option<DirectCause> {
        let home = home.map(|place| Home::Places([place.parse().unwrap()].into()));
        direct_cause(entry, instances, home.as_ref(), &mut BTreeSet::new())
    }

    #[test]
    fn name_stays_direct_if_its_own_pods_are_held_in_any_way() {
        let held_tcp = Endpoint { labels: [(HELD_TCP_LABEL, "true")].into_iter().collect(), ..pod(1, 1) };
        let unready = ServiceEntry { listed_pods: pods(&[1]), ..entry(&[]) };

        for held in [pod(1, 1).to_held(), held_tcp] {
            let instances = [held, vm(Protocol::Detect)];

            assert_eq!(cause(&entry(&[1]), &instances, None), Some(DirectCause::OtherData));
            assert_eq!(cause(&unready, &instances, None), Some(DirectCause::OtherData));
        }
    }

    #[test]
    fn name_stays_direct_when_the_catalog_loses_a_held_pod() {
        let mut meshed = pods(&[1]);
        direct_cause(&entry(&[1]), &[pod(1, 1).to_held(), vm(Protocol::Detect)], None, &mut meshed);

        assert_eq!(
            direct_cause(&entry(&[1]), &[vm(Protocol::Detect)], None, &mut meshed),
            Some(DirectCause::OtherPods)
        );
    }

    #[test]
    fn replaced_pods_keep_the_name_in_the_mesh_while_the_webhook_is_down() {
        assert_eq!(direct_cause(&entry(&[1]), &[pod(2, 1)], None, &mut pods(&[1])), None);
    }

    #[test]
    fn hold_in_another_cluster_keeps_the_name_in_the_mesh() {
        assert_eq!(cause(&entry(&[1]), &[pod(1, 1), pod(2, 2).to_held()], None), None);
    }

    #[test]
    fn service_without_pods_stays_direct_only_beside_a_store_with_connections() {
        for store in [vm(Protocol::Tcp), pod(2, 2)] {
            assert_eq!(cause(&entry(&[]), &[store], None), Some(DirectCause::OtherData));
        }
        assert_eq!(cause(&entry(&[]), &[vm(Protocol::Detect)], None), None);

        let replicated_or_import = ServiceEntry { may_have_data: false, ..entry(&[]) };
        assert_eq!(cause(&replicated_or_import, &[vm(Protocol::Tcp)], None), None);
    }

    #[test]
    fn name_leads_to_a_declared_home_even_if_that_is_down() {
        for home in ["n9", "shop/db@2"] {
            assert_eq!(cause(&entry(&[1]), &[pod(1, 1).to_held()], Some(home)), None, "{home}");
        }
        assert_eq!(cause(&entry(&[1]), &[], Some("n9")), None);
        assert_eq!(cause(&entry(&[]), &[vm(Protocol::Tcp)], Some("n9")), None);
    }

    #[test]
    fn service_in_its_declared_home_is_an_ordinary_one() {
        let instances = [pod(1, 1), vm(Protocol::Tcp).to_held()];

        assert_eq!(cause(&entry(&[1]), &instances, Some("shop/db@1")), None);
        assert_eq!(cause(&entry(&[1, 2]), &instances, Some("shop/db@1")), Some(DirectCause::OtherPods));
    }

    #[test]
    fn only_names_of_services_in_this_cluster_count() {
        let webhook = "starling-webhook.starling.svc.example.";
        assert_eq!(service_of("orders.shop.svc.example.", webhook), "orders.shop".parse().ok());

        for host in [webhook, "db-0.db.shop.svc.example.", "orders.svc.example.", "orders.shop.svc.example.com."] {
            assert_eq!(service_of(host, webhook), None, "{host}");
        }
    }

    #[test]
    fn partly_meshed_service_stays_direct_but_a_lost_node_changes_nothing() {
        let entry = ServiceEntry { other_pods: pods(&[9]), ..entry(&[1, 2]) };

        let mut meshed = BTreeSet::new();
        assert!(!has_same_pods(&entry, &pods(&[1]), &mut meshed));
        assert!(has_same_pods(&entry, &pods(&[1, 2, 3]), &mut meshed));
        assert!(has_same_pods(&entry, &pods(&[1]), &mut meshed));
        assert!(!has_same_pods(&entry, &pods(&[1, 2, 9]), &mut meshed), "the selector has changed");
    }
}
