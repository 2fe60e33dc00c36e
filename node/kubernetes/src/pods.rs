//! The actual state of a node's pods: their network namespaces, capture rules and service instances. Follows a [`Plan`].
//!
//! A *sandbox* is the network namespace of a pod, with its addresses. A *retired* pod has left the mesh, but keeps the rules
//! that its open connections need.

mod external_names;
mod instances;
mod node_rules;
mod retired;
mod return_path;

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::io;
use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use futures_util::future::join_all;
use futures_util::{StreamExt, stream};
use starling_agent::{Instance, InstanceSource, PodNetwork, PodNetworkTable, Workloads};
use starling_host::capture::{
    CapturedNamespace, DirectReading, NamespaceKind, NodeRules, PodRules, PodSockets, Redirects,
};
use starling_host::loopback::source_address;
use starling_host::netns::Netns;
use starling_proto::{ONLY_PODS_LABEL, Protocol, ServiceName};
use tokio::sync::watch;
use tokio_util::sync::DropGuard;

use self::external_names::ExternalNames;
pub(crate) use self::instances::{guards, instance_name};
use self::node_rules::InstalledNodeRules;
use self::retired::RetiredPods;
use self::return_path::ReturnPath;
use crate::cni::{self, NodeDirs};
use crate::network_policy::{LocalPod, NetworkPolicies, RefuseAll};
use crate::node_socket::Sandbox;
use crate::plan::{Plan, Workload};

/// Maximum number of `nft` processes at a time.
const MAX_CONCURRENT_NFT: usize = 4;
/// Minimum time between two comparisons of the rules of one pod.
const VERIFY_INTERVAL: Duration = Duration::from_secs(5);

/// The pods of this node.
pub(crate) struct Pods {
    workloads: Workloads,
    dirs: NodeDirs,
    node_name: String,
    /// By UID.
    sandboxes: BTreeMap<String, Sandbox>,
    /// By UID.
    captures: BTreeMap<String, Capture>,
    /// UID of each offered pod, by the number of its instances.
    offered: BTreeMap<u32, String>,
    /// The services in the first plan of this process, each with the UID of its pod.
    first_offered: Option<BTreeSet<(String, ServiceName)>>,
    /// Sockets of the previous agent, by the name of their network namespace.
    inherited: BTreeMap<String, PodSockets>,
    /// The reason why a pod cannot be captured, by UID.
    failures: BTreeMap<String, String>,
    /// The reason why a service of a pod is not offered, by UID.
    refusals: BTreeMap<String, String>,
    /// The reason why an alias is not offered, by `NAME-PORTNAME.NAMESPACE`.
    refused_aliases: BTreeMap<String, String>,
    node_rules: InstalledNodeRules,
    external_names: ExternalNames,
    lacks_policies: bool,
    /// The agent is being uninstalled, so no policy or home shuts a port.
    is_leaving: bool,
    /// The addresses that every captured pod calls through the mesh.
    pub(crate) redirects: watch::Sender<Arc<Redirects>>,
    pub(crate) network_policies: NetworkPolicies,
    retired: RetiredPods,
}

/// A pod whose traffic this agent serves.
struct Capture {
    netns_name: String,
    namespace: CapturedNamespace,
    source: ServiceName,
    return_path: ReturnPath,
    verified: Instant,
    serving: DropGuard,
}

/// The part of the plan that an instance comes from.
#[derive(Clone, Copy)]
struct Origin<'p> {
    uid: &'p str,
    pod: &'p Workload,
    name: &'p str,
    is_alias: bool,
}

impl Pods {
    pub(crate) fn new(
        workloads: Workloads,
        dirs: NodeDirs,
        node_name: String,
        inherited: BTreeMap<String, PodSockets>,
        network_policies: NetworkPolicies,
    ) -> Self {
        Self {
            workloads,
            dirs,
            node_name,
            sandboxes: BTreeMap::new(),
            captures: BTreeMap::new(),
            offered: BTreeMap::new(),
            first_offered: None,
            inherited,
            failures: BTreeMap::new(),
            refusals: BTreeMap::new(),
            refused_aliases: BTreeMap::new(),
            node_rules: InstalledNodeRules::default(),
            external_names: ExternalNames::default(),
            lacks_policies: false,
            is_leaving: false,
            redirects: watch::Sender::default(),
            network_policies,
            retired: RetiredPods::default(),
        }
    }

    pub(crate) fn on_added(&mut self, uid: String, sandbox: Sandbox) {
        self.workloads.on_new_pod(&sandbox.ips);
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
        self.workloads.update_pod_ips(plan.cluster).await;
        self.retire_unlabelled(plan).await;
        self.release_unwanted(plan).await;
        // A new link takes the names of running pods. Their rules stay, so that no protected port opens.
        self.captures.retain(|_, capture| !self.workloads.is_foreign(&capture.source));

        self.failures.clear();
        for (uid, pod) in &plan.workloads {
            let Some(account) = &pod.account else { continue };
            if self.captures.contains_key(uid) {
                continue;
            }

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
                Ok(capture) => {
                    self.captures.insert(uid.clone(), capture);
                }
                Err(cause) => {
                    self.failures.insert(uid.clone(), cause);
                }
            }
        }

        self.publish_networks(plan);
        self.update_rules(plan).await;
        self.publish_networks(plan);
    }

    /// Closes the sockets of the previous agent that no pod needs. Call it once the plan is current.
    pub(crate) fn drop_inherited(&mut self) {
        self.inherited.clear();
    }

    /// The first step of [`Pods::apply`]: offers and withdraws services.
    pub(crate) async fn update_instances(&mut self, plan: &Plan) {
        self.publish_networks(plan);
        self.publish_filter(plan);
        self.first_offered.get_or_insert_with(|| plan.offered());

        let mut wanted = Vec::new();
        let mut origins = Vec::new();
        let mut refused = Vec::new();
        for (uid, pod) in plan.workloads.iter().filter(|(_, pod)| !pod.is_replaced) {
            let sandbox_ips = self.sandboxes.get(uid).map_or(&[][..], |sandbox| &sandbox.ips[..]);
            let mut info = plan.cluster.and_then(|cluster| instances::pod_info(cluster, pod, sandbox_ips));

            // Callers must know the address before the kubelet reports it, and DNS returns it.
            let reported = pod.ip.filter(|ip| !pod.has_sandbox || sandbox_ips.contains(ip));
            let Some(ip) = reported.or_else(|| info.as_ref().map(|info| info.ip.into())) else { continue };

            for offer in &pod.offers {
                let origin = Origin { uid, pod, name: &offer.name, is_alias: offer.is_alias };
                let instance = |service| {
                    let mut instance = instances::instance(service, pod, ip, offer, &self.node_name);
                    instance.predates_agent = self.predates_agent(uid, &instance.service);
                    if self.network_policies.admit_only_pods(pod, offer.default_port.target) {
                        instance.labels.insert(ONLY_PODS_LABEL.to_owned(), "true".to_owned());
                    }
                    instance
                };

                // A failover must not move the pod's address to another record.
                let announces_pod = !offer.is_alias && (offer.listed_by.is_none() || pod.names.contains(&offer.name));
                match self.allowed(&pod.namespace, &offer.name) {
                    Ok(service) => {
                        wanted.push(Instance {
                            pod: if announces_pod { info.take() } else { None },
                            ..instance(service)
                        });
                        origins.push(origin);
                    }
                    Err(cause) => refused.push((origin, cause)),
                }

                match offer.origin.also_serves.as_ref().map(|other| self.allowed(other.namespace(), other.name())) {
                    Some(Ok(service)) => {
                        wanted.push(instance(service));
                        origins.push(origin);
                    }
                    Some(Err(cause)) => refused.push((origin, cause)),
                    None => {}
                }
            }

            for offer in &pod.former_offers {
                for service in offer.services(&pod.namespace) {
                    let instance = instances::instance(service, pod, ip, offer, &self.node_name);
                    wanted.push(Instance { only_protects: true, ..instance });
                    origins.push(Origin { uid, pod, name: &offer.name, is_alias: offer.is_alias });
                }
            }

            if let Some((info, name)) = info.zip(pod.names.first()) {
                let origin = Origin { uid, pod, name, is_alias: false };
                match self.allowed(&pod.namespace, name) {
                    Ok(service) => {
                        wanted.push(instances::without_ports(service, pod, ip, info));
                        origins.push(origin);
                    }
                    Err(cause) => refused.push((origin, cause)),
                }
            }
        }

        let registry = self.workloads.registry();
        let refusals = registry.update(InstanceSource::Kubernetes, wanted, |former| self.still_runs(former)).await;
        refused.extend(refusals.iter().map(|refusal| (origins[refusal.index], refusal.cause.to_string())));
        self.offered = origins.iter().map(|origin| (origin.pod.number, origin.uid.to_owned())).collect();

        self.refusals.clear();
        self.refused_aliases.clear();
        for (Origin { uid, pod, name, is_alias }, cause) in refused {
            if is_alias {
                self.refused_aliases.insert(format!("{name}.{}", pod.namespace), cause);
            } else {
                self.refusals.insert(uid.to_owned(), format!("{name} is not offered: {cause}"));
            }
        }
    }

    /// False also for an older pod that has gained this service later, because it has not shared the service's calls.
    fn predates_agent(&self, uid: &str, service: &ServiceName) -> bool {
        self.first_offered.as_ref().is_some_and(|first| first.contains(&(uid.to_owned(), service.clone())))
    }

    fn has_address(&self, uid: &str, ip: IpAddr) -> bool {
        self.sandboxes.get(uid).is_some_and(|sandbox| sandbox.ips.contains(&ip))
    }

    /// False if another pod may get the address of the instance.
    fn still_runs(&self, instance: &Instance) -> bool {
        let uid = instance.number.and_then(|number| self.offered.get(&number));
        uid.zip(instance.default_port.address()).is_some_and(|(uid, address)| self.has_address(uid, address.ip()))
    }

    /// The name of a service, if the certificate of this node has it and no link owns it.
    fn allowed(&self, namespace: &str, name: &str) -> Result<ServiceName, String> {
        let service = ServiceName::try_new(namespace, name).map_err(|error| error.to_string())?;
        if self.workloads.is_foreign(&service) {
            return Err(format!("the namespace {namespace} is reserved for a linked mesh: use another namespace"));
        }
        if self.workloads.may_run(&service) {
            return Ok(service);
        }
        Err(format!(
            "the certificate of the node agent does not name {service}: add \"{namespace}/*\" to its \
             [[identity.pods.account]] on the enrollers, then restart the DaemonSet"
        ))
    }

    async fn retire_unlabelled(&mut self, plan: &Plan) {
        let is_unlabelled = |uid: &String, _: &mut Capture| {
            plan.cluster.is_some() && plan.workloads.get(uid).is_some_and(|pod| pod.account.is_none())
        };

        let leaving: Vec<_> = self.captures.extract_if(.., is_unlabelled).collect();
        for (uid, capture) in leaving {
            self.retired.add(uid, capture, self.workloads.pod_rules()).await;
        }
        self.retired.release(plan).await;
    }

    /// Lets direct calls through for good, whatever the policies say.
    pub(crate) async fn open_ports(&mut self, plan: &Plan) {
        self.is_leaving = true;
        self.update_rules(plan).await;
    }

    /// Takes all pods out of the mesh. Their open connections work until [`Pods::release_retired`].
    pub(crate) async fn retire_all(&mut self) {
        let mut retired = std::mem::take(&mut self.retired);
        for (uid, capture) in std::mem::take(&mut self.captures) {
            retired.add(uid, capture, self.workloads.pod_rules()).await;
        }
        retired.end_http_connections().await;

        // An empty plan would also release the retired pods, so they are kept aside.
        self.apply(&Plan::default()).await;
        self.retired = retired;
    }

    /// The connections of retired pods end with this agent, and the next one does not know these pods.
    pub(crate) async fn release_retired(&mut self) {
        self.retired.release(&Plan::default()).await;
    }

    async fn release_unwanted(&mut self, plan: &Plan) {
        let is_unwanted = |uid: &String, capture: &mut Capture| {
            plan.workloads.get(uid).is_none_or(|pod| pod.account.is_none())
                || self.sandboxes.get(uid).is_none_or(|sandbox| sandbox.netns != capture.netns_name)
        };
        let unwanted: Vec<_> = self.captures.extract_if(.., is_unwanted).collect();
        let remove = |(_, mut capture): (String, Capture)| async move {
            if let Err(error) = capture.namespace.release().await {
                tracing::warn!(source = %capture.source, %error, "cannot remove the rules of a pod");
            }
        };
        stream::iter(unwanted).for_each_concurrent(MAX_CONCURRENT_NFT, remove).await;
    }

    async fn capture(&mut self, namespace: &str, account: &str, netns_name: String) -> Result<Capture, String> {
        let source = self.allowed(namespace, account).map_err(|cause| format!("service account {account}: {cause}"))?;
        let path = netns_path(&netns_name);
        let failed = |error: io::Error| format!("network namespace {}: {error}", path.display());

        let netns = Netns::enter(&path).map_err(failed)?;
        let inherited = self.inherited.remove(&netns_name);
        let opening = CapturedNamespace::open(netns, NamespaceKind::Pod, inherited, self.redirects.subscribe());
        let captured = opening.await.map_err(failed)?;

        let return_path = captured.netns().run_async(ReturnPath::inherited).await.map_err(failed)?;
        let aliases = self.external_names.lookup();
        let serving = self.workloads.serve_pod(captured.sockets(), captured.netns(), &source, aliases);
        let serving = serving.await.map_err(failed)?;
        Ok(Capture { netns_name, namespace: captured, source, return_path, verified: Instant::now(), serving })
    }

    async fn update_rules(&mut self, plan: &Plan) {
        // Without the mesh's policies, new rules would open the ports that an earlier agent has shut.
        self.lacks_policies = self.workloads.lacks_policies();
        if self.lacks_policies && !self.captures.is_empty() {
            return;
        }

        let mut protected = HashMap::new();
        let mut is_protected = |service: &ServiceName, further_port: Option<Protocol>| {
            let entry = protected.entry((service.clone(), further_port));
            *entry.or_insert_with(|| !self.is_leaving && self.workloads.is_protected(service, further_port))
        };

        let excluded = if self.is_leaving { BTreeSet::new() } else { self.workloads.excluded_targets() };
        let aliases = self.external_names.set(&plan.external_names);
        let mut outdated = Vec::new();
        let mut node_rules = NodeRules::default();
        for (uid, capture) in &mut self.captures {
            let (Some(pod), Some(sandbox)) = (plan.workloads.get(uid), self.sandboxes.get(uid)) else { continue };
            let mut rules = self.workloads.pod_rules();
            rules.search_namespace = (!pod.subdomains.contains(&rules.suffix)).then(|| pod.namespace.clone());
            rules.aliases.clone_from(&aliases);
            rules.inbound.uncounted_ports = pod.open_ports.iter().copied().collect();
            rules.inbound.shut_ports = instances::shut_ports(pod, &mut is_protected);
            rules.inbound.shut_ports.extend(instances::excluded_ports(pod, &sandbox.ips, &excluded));
            rules.inbound.shut_all_except = instances::shut_all_except(pod, &mut is_protected);
            rules.inbound.rejects_meshed_pods = pod.is_gateway;

            let ips = sandbox.ips.iter().filter(|ip| !ip.is_loopback());
            // Finds the node's source address for each pod address. The port does not matter, because no packet is sent.
            rules.inbound.node = ips.clone().filter_map(|ip| source_address((*ip, 9).into())).collect();
            node_rules.pods.extend(ips);
            node_rules.node.extend(&rules.inbound.node);

            if capture.namespace.rules() != Some(&rules) {
                outdated.push(async move { Some((uid.clone(), capture.install(&rules).await.err()?.to_string())) });
            }
        }

        self.node_rules.update(node_rules).await;
        let results: Vec<_> = stream::iter(outdated).buffer_unordered(MAX_CONCURRENT_NFT).collect().await;
        self.failures.extend(results.into_iter().flatten());
    }

    /// Compares the rules of the pod that is due with the installed ones. Returns its UID if they differ; the next
    /// [`Pods::apply`] installs them again.
    pub(crate) async fn verify_next(&mut self) -> Option<String> {
        for (uid, capture) in &mut self.captures {
            if capture.namespace.has_lost_sets() && !capture.namespace.verify().await {
                return Some(uid.clone());
            }
        }

        let is_due =
            |capture: &Capture| capture.namespace.rules().is_some() && capture.verified.elapsed() >= VERIFY_INTERVAL;
        let due = self.captures.iter_mut().filter(|(_, capture)| is_due(capture));
        let (uid, capture) = due.min_by_key(|(_, capture)| capture.verified)?;
        capture.verified = Instant::now();
        if let Ok(return_path) = capture.namespace.netns().run_async(ReturnPath::install).await {
            capture.return_path = return_path;
        }

        if capture.namespace.verify().await { None } else { Some(uid.clone()) }
    }

    /// The direct traffic since the last call, by UID.
    pub(crate) async fn direct_traffic(&self) -> Vec<(&str, DirectReading)> {
        let readings = join_all(self.captures.values().map(|capture| capture.namespace.direct_traffic())).await;
        self.captures.keys().map(String::as_str).zip(readings).collect()
    }

    /// The reason why the last [`Pods::apply`] installed no rules at all.
    pub(crate) fn blocker(&self) -> Option<String> {
        self.lacks_policies.then(|| "the node agent has not received the mesh's policies yet".to_owned())
    }

    /// The pods that are captured, but can be neither offered nor probed, because their address is unknown.
    pub(crate) fn without_address<'p>(&self, plan: &'p Plan) -> impl Iterator<Item = &'p Workload> {
        let lacks_address =
            |uid: &str| self.sandboxes.get(uid).is_some_and(|sandbox| sandbox.ips.iter().all(IpAddr::is_loopback));
        let running = plan.workloads.iter().filter(|(_, pod)| pod.ip.is_some() && !pod.is_terminating);
        running.filter(move |(uid, _)| self.captures.contains_key(*uid) && lacks_address(uid)).map(|(_, pod)| pod)
    }

    /// The reason why a pod is not captured.
    pub(crate) fn failure(&self, uid: &str) -> Option<&String> {
        self.failures.get(uid)
    }

    /// The reason why a pod is not captured, or does not offer all its services.
    pub(crate) fn problem(&self, uid: &str) -> Option<&String> {
        let of_rules = |capture| self.node_rules.problem.as_ref().or_else(|| ReturnPath::problem(capture));
        let return_path = self.captures.get(uid).map(|capture| &capture.return_path);
        self.failure(uid).or_else(|| self.refusals.get(uid)).or_else(|| return_path.and_then(of_rules))
    }

    /// The aliases that some pod does not offer, with the cause.
    pub(crate) const fn refused_aliases(&self) -> &BTreeMap<String, String> {
        &self.refused_aliases
    }

    /// The sockets of each captured pod, with the name of its network namespace.
    pub(crate) fn sockets(&self) -> impl ExactSizeIterator<Item = (&str, &PodSockets)> {
        self.captures.values().map(|capture| (capture.netns_name.as_str(), capture.namespace.sockets()))
    }

    /// Gives the proxy the network policies with the labels of all pods. Call it before a new pod is offered or captured.
    fn publish_filter(&self, plan: &Plan) {
        if self.network_policies.must_refuse_all() {
            self.workloads.set_pod_filter(Box::new(RefuseAll));
            return;
        }

        let pods = plan.workloads.iter().map(|(uid, workload)| {
            let sandbox = self.sandboxes.get(uid);
            LocalPod {
                workload,
                netns: sandbox.map(|sandbox| netns_path(&sandbox.netns)),
                ips: sandbox.map_or(&[], |sandbox| &sandbox.ips),
            }
        });
        let filter = self.network_policies.filter(pods, &plan.imports, self.workloads.policies());
        self.workloads.set_pod_filter(Box::new(filter));
    }

    /// Tells the proxy which pods can see the addresses of their callers.
    fn publish_networks(&self, plan: &Plan) {
        let mut table = PodNetworkTable { cluster: plan.cluster, ..PodNetworkTable::default() };
        if plan.cluster.is_none() {
            self.workloads.set_pod_networks(table);
            return;
        }

        for (uid, pod) in &plan.workloads {
            let Some(sandbox) = self.sandboxes.get(uid) else { continue };
            table.callers.extend(instances::pod_ip(pod, &sandbox.ips).map(|ip| (netns_path(&sandbox.netns), ip)));

            let network = match self.captures.get(uid).filter(|capture| capture.netns_name == sandbox.netns) {
                Some(Capture { return_path: ReturnPath::Ready, namespace, .. }) => {
                    PodNetwork::Ready(Arc::clone(namespace.netns()))
                }
                Some(Capture { return_path: ReturnPath::Failed(_), .. }) => continue,
                _ if pod.account.is_none() => match self.retired.still_called(uid) {
                    Some(netns) if netns.path() == netns_path(&sandbox.netns) => PodNetwork::Ready(Arc::clone(netns)),
                    _ => continue,
                },
                _ if self.failures.contains_key(uid) => continue,
                _ => PodNetwork::Pending,
            };
            table.servers.extend(sandbox.ips.iter().filter(|ip| ip.is_ipv4()).map(|ip| (*ip, network.clone())));
        }

        self.workloads.set_pod_networks(table);
    }
}

impl Capture {
    async fn install(&mut self, rules: &PodRules) -> io::Result<()> {
        self.namespace.apply(rules).await?;
        self.return_path = self.namespace.netns().run_async(ReturnPath::install).await?;
        self.verified = Instant::now();
        Ok(())
    }
}

fn netns_path(name: &str) -> PathBuf {
    Path::new(cni::NETNS_DIR).join(name)
}

fn exists(sandbox: &Sandbox) -> bool {
    netns_path(&sandbox.netns).is_file()
}
