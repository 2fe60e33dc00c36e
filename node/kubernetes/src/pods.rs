//! The pods of a node as they are: their network namespaces, capture rules and service instances. Follows a [`Plan`].

use std::collections::BTreeMap;
use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, UdpSocket};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use futures_util::{StreamExt, stream};
use starling_agent::{Application, LocalEndpoint, MAX_INSTANCES, Readiness, Workloads};
use starling_host::capture::{PodRules, PodSockets};
use starling_host::netns::Netns;
use starling_proto::{Protocol, ServiceName};
use tokio_util::sync::DropGuard;

use crate::cni::{self, NodeDirs};
use crate::node_socket::Sandbox;
use crate::objects::Offer;
use crate::plan::{Plan, Workload};

/// Mount of the host's `/var/run/netns`.
const NETNS_DIR: &str = "/run/netns";
/// Maximum number of `nft` processes at a time.
const MAX_CONCURRENT_NFT: usize = 4;
/// Minimum time between two comparisons of the rules of one pod.
const VERIFY_INTERVAL: Duration = Duration::from_secs(5);
/// Maximum length of a label's value. A record of the catalog allows 200 bytes with the key.
const MAX_LABEL: usize = 128;

/// The pods of this node.
pub(crate) struct Pods {
    workloads: Workloads,
    dirs: NodeDirs,
    /// By UID.
    sandboxes: BTreeMap<String, Sandbox>,
    /// By UID.
    captures: BTreeMap<String, Capture>,
    /// By service and number.
    instances: BTreeMap<(ServiceName, u32), Instance>,
    /// Sockets of the previous agent, by the name of their network namespace.
    inherited: BTreeMap<String, PodSockets>,
    /// Why a pod cannot be captured, by UID.
    failures: BTreeMap<String, String>,
    /// Why a service of a pod is not offered, by UID.
    refusals: BTreeMap<String, String>,
}

/// A pod whose traffic this agent serves.
struct Capture {
    netns_name: String,
    netns: Arc<Netns>,
    sockets: PodSockets,
    source: ServiceName,
    /// The installed rules, and their listing.
    rules: Option<(PodRules, Vec<u8>)>,
    verified: Instant,
    _serving: DropGuard,
}

#[derive(Debug, Clone, PartialEq, Eq)]
struct Instance {
    uid: String,
    address: SocketAddr,
    port: u16,
    protocol: Protocol,
    readiness: Readiness,
    labels: BTreeMap<String, String>,
}

impl Pods {
    pub(crate) fn new(workloads: Workloads, dirs: NodeDirs, inherited: BTreeMap<String, PodSockets>) -> Self {
        let (sandboxes, captures, instances, failures, refusals) = Default::default();
        Self { workloads, dirs, sandboxes, captures, instances, inherited, failures, refusals }
    }

    pub(crate) fn on_added(&mut self, uid: String, sandbox: Sandbox) {
        self.sandboxes.insert(uid, sandbox);
    }

    pub(crate) fn on_deleted(&mut self, netns: &str) {
        self.sandboxes.retain(|_, sandbox| sandbox.netns != netns);
    }

    /// Finds the network namespaces that the CNI plugin has not reported, and forgets those that are gone.
    pub(crate) fn find_sandboxes(&mut self, plan: &Plan) {
        self.sandboxes.retain(|_, sandbox| exists(sandbox));
        let is_missing = |(uid, pod): (&String, &Workload)| {
            pod.has_sandbox && (pod.account.is_some() || pod.ip.is_some()) && !self.sandboxes.contains_key(uid)
        };
        if plan.workloads.iter().any(is_missing) {
            for (uid, sandbox) in cni::sandboxes(&self.dirs, exists) {
                self.sandboxes.entry(uid).or_insert(sandbox);
            }
        }
    }

    /// Offers, captures and releases pods as the plan says. A step that fails is tried again by the next call.
    pub(crate) async fn apply(&mut self, plan: &Plan) {
        self.update_instances(plan).await;
        self.release_unwanted(plan).await;
        self.failures.clear();
        for (uid, pod) in &plan.workloads {
            let Some(account) = pod.account.as_ref().filter(|_| !self.captures.contains_key(uid)) else { continue };
            let captured = match self.sandboxes.get(uid).cloned() {
                Some(sandbox) => self.capture(&pod.namespace, account, sandbox.netns).await,
                None if pod.is_ready && !pod.is_terminating => Err(format!(
                    "it runs outside the mesh, or has not started since a boot: {} does not name its network \
                     namespace. If this lasts, replace the pod",
                    self.dirs.results_dir().display()
                )),
                None => continue,
            };
            match captured {
                Ok(capture) => drop(self.captures.insert(uid.clone(), capture)),
                Err(cause) => drop(self.failures.insert(uid.clone(), cause)),
            }
        }
        self.update_rules(plan).await;
    }

    /// Closes the sockets of the previous agent that no pod needs. Call it once the plan is current.
    pub(crate) fn drop_inherited(&mut self) {
        self.inherited.clear();
    }

    /// The first step of [`Pods::apply`]: offers and withdraws services.
    pub(crate) async fn update_instances(&mut self, plan: &Plan) {
        let mut wanted = BTreeMap::new();
        self.refusals.clear();
        for (uid, pod) in &plan.workloads {
            let is_current = |ip: &IpAddr| self.sandboxes.get(uid).is_some_and(|sandbox| sandbox.ips.contains(ip));
            let Some(ip) = pod.ip.filter(|ip| !pod.has_sandbox || is_current(ip)) else { continue };
            for offer in &pod.offers {
                match self.allowed(&pod.namespace, &offer.name) {
                    Ok(_) if wanted.len() >= MAX_INSTANCES => {
                        self.refusals.insert(uid.clone(), format!("the node has {MAX_INSTANCES} endpoints, the limit"));
                    }
                    Ok(service) => drop(wanted.insert((service, pod.number), Instance::new(uid, pod, ip, offer))),
                    Err(cause) => drop(self.refusals.insert(uid.clone(), cause)),
                }
            }
        }
        // An error of the membership means that the node is stopping.
        for (key, old) in &self.instances {
            if wanted.get(key).is_none_or(|new| new.uid != old.uid) {
                let is_running = self.sandboxes.get(&old.uid).is_some_and(|one| one.ips.contains(&old.address.ip()));
                let _ = if is_running {
                    self.workloads.withdraw(&key.0, key.1).await
                } else {
                    self.workloads.withdraw_now(&key.0, key.1).await
                };
            }
        }
        for (key, new) in wanted.iter().filter(|(key, new)| self.instances.get(key) != Some(new)) {
            let mut instance =
                LocalEndpoint::new(key.0.clone(), Application::local(new.address), new.protocol, new.port);
            (instance.number, instance.readiness, instance.labels) = (key.1, new.readiness, new.labels.clone());
            let _ = self.workloads.offer(instance.with_default_limit()).await;
        }
        self.instances = wanted;
    }

    /// The name of a service, if the certificate of this node has it.
    fn allowed(&self, namespace: &str, name: &str) -> Result<ServiceName, String> {
        let service = ServiceName::try_new(namespace, name).map_err(|error| error.to_string())?;
        if self.workloads.may_run(&service) {
            return Ok(service);
        }
        Err(format!(
            "the certificate of the node agent does not name {service}: add \"{namespace}/*\" to its \
             [[identity.pods.account]] on the enrollers, then restart the DaemonSet"
        ))
    }

    async fn release_unwanted(&mut self, plan: &Plan) {
        let is_unwanted = |uid: &String, capture: &mut Capture| {
            plan.workloads.get(uid).is_none_or(|pod| pod.account.is_none())
                || self.sandboxes.get(uid).is_none_or(|sandbox| sandbox.netns != capture.netns_name)
        };
        let unwanted: Vec<_> = self.captures.extract_if(.., is_unwanted).collect();
        let remove = |(_, capture): (String, Capture)| async move {
            if let Err(error) = capture.run(PodRules::remove).await {
                tracing::warn!(source = %capture.source, %error, "cannot remove the rules of a pod");
            }
        };
        stream::iter(unwanted).for_each_concurrent(MAX_CONCURRENT_NFT, remove).await;
    }

    async fn capture(&mut self, namespace: &str, account: &str, netns_name: String) -> Result<Capture, String> {
        let source = self.allowed(namespace, account).map_err(|cause| format!("service account {account}: {cause}"))?;
        let path = netns_path(&netns_name);
        let failed = |error: io::Error| format!("network namespace {}: {error}", path.display());
        let netns = Arc::new(Netns::enter(&path).map_err(failed)?);
        let sockets = match self.inherited.remove(&netns_name) {
            Some(sockets) => sockets,
            None => netns.run_async(PodSockets::bind).await.flatten().map_err(failed)?,
        };
        let serving = self.workloads.serve_pod(&sockets, &netns, &source).await.map_err(failed)?;
        Ok(Capture { netns_name, netns, sockets, source, rules: None, verified: Instant::now(), _serving: serving })
    }

    async fn update_rules(&mut self, plan: &Plan) {
        let mut protected = BTreeMap::new();
        let mut is_protected = |service: ServiceName| {
            *protected.entry(service).or_insert_with_key(|service| self.workloads.is_protected(service))
        };
        let mut outdated = Vec::new();
        for (uid, capture) in &mut self.captures {
            let (Some(pod), Some(sandbox)) = (plan.workloads.get(uid), self.sandboxes.get(uid)) else { continue };
            let mut rules = self.workloads.pod_rules();
            for Offer { name, target, .. } in pod.offers.iter().filter(|offer| !pod.open_ports.contains(&offer.target))
            {
                if ServiceName::try_new(&pod.namespace, name).is_ok_and(&mut is_protected) {
                    rules.shut_ports.insert(*target);
                }
            }
            if !rules.shut_ports.is_empty() {
                rules.node = sandbox.ips.iter().filter(|ip| !ip.is_loopback()).filter_map(source_address).collect();
            }
            if capture.rules.as_ref().is_none_or(|(installed, _)| *installed != rules) {
                outdated.push(async move { Some((uid.clone(), capture.install(rules).await.err()?)) });
            }
        }
        let results: Vec<_> = stream::iter(outdated).buffer_unordered(MAX_CONCURRENT_NFT).collect().await;
        self.failures.extend(results.into_iter().flatten());
    }

    /// Compares the rules of the pod that is due with the installed ones. Returns its UID if they differ; the next
    /// [`Pods::apply`] installs them again.
    pub(crate) async fn verify_next(&mut self) -> Option<String> {
        let due = self.captures.iter_mut().filter(|(_, capture)| capture.verified.elapsed() >= VERIFY_INTERVAL);
        let (uid, capture) = due.min_by_key(|(_, capture)| capture.verified)?;
        capture.verified = Instant::now();
        let listed = capture.run(PodRules::list).await.ok();
        capture.rules.take_if(|(_, installed)| listed.as_ref() != Some(installed)).map(|_| uid.clone())
    }

    /// Why a pod is not captured.
    pub(crate) fn failure(&self, uid: &str) -> Option<&String> {
        self.failures.get(uid)
    }

    /// Why a pod is not captured, or does not offer all its services.
    pub(crate) fn problem(&self, uid: &str) -> Option<&String> {
        self.failure(uid).or_else(|| self.refusals.get(uid))
    }

    /// The sockets of each captured pod, with the name of its network namespace.
    pub(crate) fn sockets(&self) -> impl ExactSizeIterator<Item = (&str, &PodSockets)> {
        self.captures.values().map(|capture| (capture.netns_name.as_str(), &capture.sockets))
    }
}

impl Capture {
    async fn run<T: Send + 'static, E: ToString>(
        &self,
        job: impl FnOnce() -> Result<T, E> + Send + 'static,
    ) -> Result<T, String> {
        let result = self.netns.run_async(move || job().map_err(|error| error.to_string())).await;
        result.map_err(|error| error.to_string()).flatten()
    }

    async fn install(&mut self, rules: PodRules) -> Result<(), String> {
        let installed = self.run(move || rules.install().map(|listing| (rules, listing))).await?;
        (self.rules, self.verified) = (Some(installed), Instant::now());
        Ok(())
    }
}

impl Instance {
    fn new(uid: &str, pod: &Workload, ip: IpAddr, offer: &Offer) -> Self {
        let readiness = match (pod.is_ready || offer.ignores_readiness, pod.is_terminating) {
            (true, false) => Readiness::Ready,
            (true, true) => Readiness::Terminating,
            (false, _) => Readiness::NotReady,
        };
        let labels = [("pod", Some(&pod.name)), ("version", pod.version.as_ref())].into_iter();
        let labels = labels.filter_map(|(key, value)| Some((key.to_owned(), value?.chars().take(MAX_LABEL).collect())));
        let Offer { port, target, protocol, .. } = *offer;
        Self { uid: uid.to_owned(), address: (ip, target).into(), port, protocol, readiness, labels: labels.collect() }
    }
}

fn netns_path(name: &str) -> PathBuf {
    Path::new(NETNS_DIR).join(name)
}

fn exists(sandbox: &Sandbox) -> bool {
    netns_path(&sandbox.netns).is_file()
}

/// The address from which this host connects to a pod. Connecting a UDP socket sends no packet.
fn source_address(pod: &IpAddr) -> Option<IpAddr> {
    let any: IpAddr = if pod.is_ipv4() { Ipv4Addr::UNSPECIFIED.into() } else { Ipv6Addr::UNSPECIFIED.into() };
    let socket = UdpSocket::bind((any, 0)).ok()?;
    socket.connect((*pod, 9)).ok()?;
    Some(socket.local_addr().ok()?.ip())
}
