//! Answers the DNS name of a Kubernetes Service with a virtual IP, if the mesh reaches the same pods as kube-proxy.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr};
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use starling_agent::Workloads;
use starling_proto::ServiceName;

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

        let offering = self.workloads.pods_offering(&entry.target, &entry.ports)?;
        let is_meshed = has_same_pods(&entry, &offering, &mut self.entries.lock().get_mut(&service)?.meshed_pods);
        if !is_meshed {
            self.log_direct(&service, "the mesh has other pods than the Service");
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

/// Whether the mesh reaches the same pods as kube-proxy. Also updates `meshed_pods`, the ready pods that the catalog has
/// listed at some time.
fn has_same_pods(entry: &ServiceEntry, offering: &BTreeSet<IpAddr>, meshed_pods: &mut BTreeSet<IpAddr>) -> bool {
    meshed_pods.extend(offering);
    meshed_pods.retain(|pod| entry.ready_pods.contains(pod));
    let is_another_database = entry.is_new_database && offering.is_empty() && meshed_pods.is_empty();
    *meshed_pods == entry.ready_pods && offering.is_disjoint(&entry.other_pods) && !is_another_database
}

#[cfg(test)]
mod tests {
    use super::*;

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
        let pods = |hosts: &[u8]| hosts.iter().map(|host| IpAddr::from([10, 0, 0, *host])).collect::<BTreeSet<_>>();
        let target = "orders".parse().unwrap();
        let entry = ServiceEntry {
            target,
            ports: vec![80],
            ready_pods: pods(&[1, 2]),
            other_pods: pods(&[9]),
            is_new_database: false,
        };

        let mut meshed = BTreeSet::new();
        assert!(!has_same_pods(&entry, &pods(&[1]), &mut meshed));
        assert!(has_same_pods(&entry, &pods(&[1, 2, 3]), &mut meshed));
        assert!(has_same_pods(&entry, &pods(&[1]), &mut meshed));
        assert!(!has_same_pods(&entry, &pods(&[1, 2, 9]), &mut meshed), "the selector has changed");

        let database = ServiceEntry { ready_pods: pods(&[]), is_new_database: true, ..entry };
        assert!(!has_same_pods(&database, &pods(&[]), &mut meshed), "only VMs offer it");
    }
}
