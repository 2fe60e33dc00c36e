//! The node agent: one node of the mesh for all labelled pods of a Kubernetes node. Watches the API server, serves the
//! CNI plugin, and passes its pods to the next agent.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::fs::{self, DirBuilder, File, TryLockError};
use std::os::unix::fs::DirBuilderExt;
use std::path::Path;
use std::pin::pin;
use std::time::{Duration, Instant};

use anyhow::Context;
use starling_agent::{CheckReport, Node, Workloads};
use starling_host::capture::PodSockets;
use tokio::sync::watch;

use crate::api::{self, Cluster, Kind, Mirror};
use crate::cni::install::{self, Entry};
use crate::cni::{NodeDirs, STOPPED};
use crate::node_socket::{self, Client, Request};
use crate::objects::{Namespace, Pod, Service};
use crate::plan::{Plan, Sources};
use crate::pods::Pods;

const NODE: Kind = ("", "v1", "Node");
const DAEMON_SET: Kind = ("apps", "v1", "DaemonSet");
const DAEMON_SET_NAME: &str = "starling-node";
const COMPONENT_LABEL: &str = "app.kubernetes.io/component";
const ZONE_LABEL: &str = "topology.kubernetes.io/zone";
/// File that the active agent has locked.
const LOCK: &str = "agent.lock";
const LOCK_INTERVAL: Duration = Duration::from_millis(10);
/// Time without an active agent after which the previous one starts again.
const STANDBY_TIMEOUT: Duration = Duration::from_secs(10);
/// Timeout of single requests to the API server. The agent starts and stops without it.
const API_TIMEOUT: Duration = Duration::from_secs(2);
/// Interval of comparing the CNI configuration, the network namespaces and the rules of one pod.
const TICK: Duration = Duration::from_secs(1);
/// Maximum wait for the API server to report a pod that the runtime starts. It never reports static pods by their UID.
const UNKNOWN_POD_TIMEOUT: Duration = Duration::from_secs(5);
/// Time for connections in the backlog to be accepted, after new ones are held back.
const BACKLOG_TIME: Duration = Duration::from_millis(50);
/// An entry in the CNI configuration that was added this often within the window does not last.
const MAX_REWRITES: usize = 4;
const REWRITE_WINDOW: Duration = Duration::from_mins(1);
/// Time for which `starling check` reports that the rules of a pod were repaired.
const REPAIR_WINDOW: Duration = Duration::from_mins(10);
/// Maximum number of pods, and of Services, with problems that `starling check` lists.
const MAX_REPORTED_OBJECTS: usize = 20;

/// A node agent before its node of the mesh has started.
pub(crate) struct NodeAgent {
    cluster: Cluster,
    dirs: NodeDirs,
    node_name: String,
    zone: Option<String>,
    inherited: BTreeMap<String, PodSockets>,
}

/// Why an agent has stopped.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Ending {
    /// Its pod ends, and another one may follow.
    Terminated,
    /// Another agent waits for this process to release its ports.
    Replaced,
    /// The chart is uninstalled.
    Uninstalled,
}

impl NodeAgent {
    /// Creates the state directory, and reads the zone of the Kubernetes node. A running agent is not affected.
    pub(crate) async fn prepare(dirs: NodeDirs, node_name: String) -> anyhow::Result<Self> {
        let created = DirBuilder::new().recursive(true).mode(0o700).create(&dirs.state_dir);
        created.with_context(|| dirs.state_dir.display().to_string())?;
        let cluster = Cluster::connect()?;
        let zone = match tokio::time::timeout(API_TIMEOUT, cluster.api(NODE, None).get(&node_name)).await {
            Ok(Ok(node)) => node.metadata.labels.and_then(|mut labels| labels.remove(ZONE_LABEL)),
            _ => Plan::load(&dirs.state_dir).zone,
        };
        Ok(Self { cluster, dirs, node_name, zone, inherited: BTreeMap::new() })
    }

    /// Zone of the Kubernetes node.
    pub(crate) fn zone(&self) -> Option<&str> {
        self.zone.as_deref()
    }

    /// Takes the sockets of a running agent, and waits until it has stopped. This process is the active agent until it
    /// closes the returned file.
    pub(crate) async fn take_over(&mut self) -> anyhow::Result<File> {
        let dir = &self.dirs.state_dir;
        loop {
            if let Some(lock) = try_lock(dir)? {
                let _ = fs::remove_file(dir.join(STOPPED));
                return Ok(lock);
            }
            // An agent that is starting or stopping does not respond.
            if let Ok(sockets) = node_socket::take_over(dir) {
                self.inherited.extend(sockets);
            }
            tokio::time::sleep(LOCK_INTERVAL).await;
        }
    }

    /// Serves the pods until `terminated` or until the next agent starts, and then stops the node.
    pub(crate) async fn serve(self, node: Node, terminated: impl Future<Output = ()>) -> anyhow::Result<Ending> {
        let Self { cluster, dirs, node_name, zone, inherited } = self;
        let mut requests = node_socket::listen(&dirs.state_dir).context("the socket of the node agent")?;
        let workloads = node.workloads().clone();
        let mut policies = workloads.policy_changes();
        let mut watches = Watches::start(&cluster, &node_name);
        let mut agent = Running {
            plan: Plan { zone, ..Plan::load(&dirs.state_dir) },
            pods: Pods::new(workloads.clone(), dirs.clone(), node_name, inherited),
            cni: CniEntry::default(),
            waiting: Vec::new(),
            repaired: BTreeMap::new(),
            reported: Vec::new(),
            workloads,
            dirs,
        };
        agent.pods.find_sandboxes(&agent.plan);
        let (mut ticks, mut terminated) = (tokio::time::interval(TICK), pin!(terminated));
        ticks.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
        let ending = loop {
            agent.pods.apply(&agent.plan).await;
            agent.respond_to_waiting();
            agent.report(watches.error());
            tokio::select! {
                () = &mut terminated => break ending_of(&cluster, &watches).await,
                () = watches.changed() => {
                    let plan = watches.next_plan(&agent.plan, cluster.namespace(), &agent.workloads);
                    agent.set_plan(plan).await;
                }
                Ok(()) = policies.changed() => {}
                _ = ticks.tick() => agent.on_tick().await,
                Some((request, client)) = requests.recv() => if agent.on_request(request, client) {
                    break Ending::Replaced;
                },
            }
        };
        // The plugin asks the next agent.
        drop((requests, std::mem::take(&mut agent.waiting)));
        agent.stop(node, ending).await;
        Ok(ending)
    }
}

fn try_lock(dir: &Path) -> anyhow::Result<Option<File>> {
    let file = File::create(dir.join(LOCK)).with_context(|| dir.display().to_string())?;
    match file.try_lock() {
        Ok(()) => Ok(Some(file)),
        Err(TryLockError::WouldBlock) => Ok(None),
        Err(TryLockError::Error(error)) => Err(error.into()),
    }
}

/// For a replaced agent, whose pod stays until the new one is ready: returns if the new one has failed.
pub async fn stand_by(dirs: &NodeDirs) {
    let mut seen = Instant::now();
    while seen.elapsed() < STANDBY_TIMEOUT {
        tokio::time::sleep(TICK).await;
        if !matches!(try_lock(&dirs.state_dir), Ok(Some(_))) {
            seen = Instant::now();
        }
    }
}

/// Helm removes the rights of the agent right after its `DaemonSet`, so a refusal also means that it is uninstalled.
async fn ending_of(cluster: &Cluster, watches: &Watches) -> Ending {
    let is_gone =
        async |kind, namespace, name| match tokio::time::timeout(API_TIMEOUT, cluster.api(kind, namespace).get(name))
            .await
        {
            Ok(Ok(object)) => object.metadata.deletion_timestamp.is_some(),
            // A token also ends with a pod that is deleted by force, and with the key that has signed it.
            Ok(Err(kube::Error::Api(status))) if status.code == 401 => watches.agents_terminate(cluster.namespace()),
            Ok(Err(kube::Error::Api(status))) => matches!(status.code, 403 | 404),
            _ => false,
        };
    let own = cluster.namespace();
    match tokio::join!(is_gone(DAEMON_SET, Some(own), DAEMON_SET_NAME), is_gone(api::NAMESPACE, None, own)) {
        (false, false) => Ending::Terminated,
        _ => Ending::Uninstalled,
    }
}

struct Watches {
    pods: watch::Receiver<Mirror<Pod>>,
    services: watch::Receiver<Mirror<Service>>,
    namespaces: watch::Receiver<Mirror<Namespace>>,
}

impl Watches {
    fn start(cluster: &Cluster, node_name: &str) -> Self {
        Self {
            pods: api::mirror(cluster.api(api::POD, None), &format!("spec.nodeName={node_name}"), ""),
            services: api::mirror(cluster.api(api::SERVICE, None), "", ""),
            namespaces: api::mirror(cluster.api(api::NAMESPACE, None), "", ""),
        }
    }

    async fn changed(&mut self) {
        tokio::select! {
            Ok(()) = self.pods.changed() => {}
            Ok(()) = self.services.changed() => {}
            Ok(()) = self.namespaces.changed() => {}
        }
    }

    /// `None` until all objects are known.
    fn next_plan(&self, plan: &Plan, own_namespace: &str, workloads: &Workloads) -> Option<Plan> {
        let pods = self.pods.borrow();
        let services = self.services.borrow();
        let namespaces = self.namespaces.borrow();

        Some(plan.updated(Sources {
            pods: pods.objects.as_ref()?,
            services: services.objects.as_ref()?,
            namespaces: namespaces.objects.as_ref()?,
            own_namespace,
            published_ports: &|service| workloads.default_ports_of_pods(service),
        }))
    }

    /// True if this node has pods of the agent, and all are in their grace period. An open watch outlives its token.
    fn agents_terminate(&self, own_namespace: &str) -> bool {
        let pods = self.pods.borrow();
        let own = pods.objects.iter().flat_map(|pods| api::in_namespace(pods, own_namespace));
        let mut agents = own.filter(|pod| pod.metadata.label(COMPONENT_LABEL) == Some("node")).peekable();
        agents.peek().is_some() && agents.all(|pod| pod.metadata.deletion_timestamp.is_some())
    }

    fn error(&self) -> Option<String> {
        let error = self.pods.borrow().error.clone();
        error.or_else(|| self.services.borrow().error.clone()).or_else(|| self.namespaces.borrow().error.clone())
    }
}

/// A call of the CNI plugin that waits for its pod to be captured.
struct WaitingPod {
    uid: String,
    namespace: String,
    since: Instant,
    client: Client,
}

struct Running {
    workloads: Workloads,
    dirs: NodeDirs,
    plan: Plan,
    pods: Pods,
    cni: CniEntry,
    waiting: Vec<WaitingPod>,
    /// When the rules of a pod were repaired, by UID.
    repaired: BTreeMap<String, Instant>,
    /// The last results for `starling check`. New problems are logged.
    reported: Vec<CheckReport>,
}

impl Running {
    async fn set_plan(&mut self, plan: Option<Plan>) {
        let Some(plan) = plan.filter(|plan| *plan != self.plan) else { return };
        self.plan.clone_from(&plan);
        self.pods.find_sandboxes(&plan);
        // A pod that terminates cannot wait for the disk.
        self.pods.update_instances(&plan).await;
        let dir = self.dirs.state_dir.clone();
        if let Ok(Err(error)) = tokio::task::spawn_blocking(move || plan.store(&dir)).await {
            tracing::warn!(%error, "cannot store the pods of this node: the next agent needs the API server");
        }
    }

    async fn on_tick(&mut self) {
        self.cni.keep(&self.dirs).await;
        self.pods.find_sandboxes(&self.plan);
        self.pods.drop_inherited();
        self.repaired.retain(|_, at| at.elapsed() < REPAIR_WINDOW);
        self.repaired.extend(self.pods.verify_next().await.map(|uid| (uid, Instant::now())));
    }

    /// Returns true if another agent has taken over.
    fn on_request(&mut self, request: Request, client: Client) -> bool {
        match request {
            Request::Add { uid, namespace, sandbox } => {
                self.pods.on_added(uid.clone(), sandbox);
                self.waiting.push(WaitingPod { uid, namespace, since: Instant::now(), client });
            }
            Request::Delete { netns } => {
                self.pods.on_deleted(&netns);
                client.respond(&Ok(()));
            }
            Request::Handover => match client.hand_over(self.pods.sockets()) {
                Ok(()) => return true,
                Err(error) => tracing::warn!(%error, "the next agent has not taken the pods; this one continues"),
            },
        }
        false
    }

    fn respond_to_waiting(&mut self) {
        let is_known = |pod: &WaitingPod| self.plan.workloads.contains_key(&pod.uid);
        for pod in self.waiting.extract_if(.., |pod| is_known(pod) || pod.since.elapsed() > UNKNOWN_POD_TIMEOUT) {
            let result = match self.pods.failure(&pod.uid) {
                _ if !self.plan.must_wait(&pod.uid, &pod.namespace) => Ok(()),
                _ if !is_known(&pod) => Err("the node agent has not got this pod from the API server".to_owned()),
                Some(cause) => Err(cause.clone()),
                None => Ok(()),
            };
            pod.client.respond(&result);
        }
    }

    fn report(&mut self, api_error: Option<String>) {
        let problems = self.plan.workloads.iter().filter_map(|(uid, pod)| {
            let found = |text: &str| format!("{}/{}: {text}", pod.namespace, pod.name);
            if let Some(problem) = pod.problem.as_ref().or_else(|| self.pods.problem(uid)) {
                return Some(CheckReport::failed("pods", found(problem), ""));
            }
            if pod.lacks_sidecar {
                let hint =
                    "replace the pod; if the new one has none, let the API server reach the chart's webhook.port";
                return Some(CheckReport::warning("pods", found("it is labelled for a sidecar, and has none"), hint));
            }
            let hint = "a program with NET_ADMIN in the pod changes nftables";
            self.repaired.get(uid).map(|_| CheckReport::warning("pods", found("its rules were repaired"), hint))
        });
        let mut checks = vec![CheckReport::ok("pods", format!("{} captured", self.pods.sockets().len()))];
        checks.extend(problems.take(MAX_REPORTED_OBJECTS));
        checks.extend(self.service_warnings().take(MAX_REPORTED_OBJECTS));
        checks.extend(api_error.map(|error| {
            CheckReport::warning(
                "kubernetes",
                format!("changes of pods are not seen: {error}"),
                "known pods keep working",
            )
        }));
        let hint = "until then, new pods are captured some seconds after their start";
        checks.extend(self.cni.problem.clone().map(|problem| CheckReport::failed("cni", problem, hint)));
        if checks != self.reported {
            for new in checks[1..].iter().filter(|check| !self.reported.contains(check)) {
                tracing::warn!("{}", new.found);
            }
            self.reported = checks;
        }
        let starting = || (!self.cni.has_plugin).then(|| "the CNI plugin is being installed".to_owned());
        self.workloads.set_status(self.reported.clone(), self.cni.problem.clone().or_else(starting));
    }

    /// Reports each Service once, however many pods it has.
    fn service_warnings(&self) -> impl Iterator<Item = CheckReport> {
        let mut settings = BTreeSet::new();
        for pod in self.plan.workloads.values() {
            settings.extend(pod.warnings.iter().map(|warning| format!("namespace {}, {warning}", pod.namespace)));
        }

        let aliases = self.pods.refused_aliases().iter().map(|(alias, cause)| {
            let hint = "call the Service by its own name and the port number";
            CheckReport::warning("pods", format!("the alias {alias} is not offered: {cause}"), hint)
        });
        settings.into_iter().map(|found| CheckReport::warning("pods", found, "")).chain(aliases)
    }

    async fn stop(mut self, node: Node, ending: Ending) {
        tracing::info!(?ending, "stopping");
        match ending {
            Ending::Uninstalled => {
                install::remove_entries(&self.dirs);
                self.pods.apply(&Plan::default()).await;
            }
            Ending::Terminated => drop(fs::write(self.dirs.state_dir.join(STOPPED), "")),
            Ending::Replaced => {}
        }
        // A next agent that has the sockets accepts the connections in their backlog.
        let set_paused = async |is_paused| {
            if ending == Ending::Terminated {
                self.pods.sockets().for_each(|(_, sockets)| drop(sockets.set_paused(is_paused)));
                tokio::time::sleep(BACKLOG_TIME).await;
            }
        };
        if let Err(unfinished) = node.stop_with(set_paused).await {
            tracing::warn!("{unfinished}");
        }
        // By now the runtime has read the configuration without the plugin.
        if ending == Ending::Uninstalled {
            install::uninstall(&self.dirs);
        }
    }
}

/// Keeps the plugin in the CNI configuration, which the main plugin rewrites when it starts.
#[derive(Default)]
struct CniEntry {
    has_plugin: bool,
    additions: VecDeque<Instant>,
    problem: Option<String>,
}

impl CniEntry {
    async fn keep(&mut self, dirs: &NodeDirs) {
        self.additions.retain(|at| at.elapsed() < REWRITE_WINDOW);
        self.problem = match self.install(dirs).await {
            Err(error) => Some(format!("the CNI plugin is not installed: {error:#}")),
            Ok(()) if self.additions.len() >= MAX_REWRITES => Some(format!(
                "another program keeps removing the CNI plugin from {}; for Cilium, set cni.exclusive=false",
                dirs.cni_conf_dir.display()
            )),
            Ok(()) => None,
        };
    }

    async fn install(&mut self, dirs: &NodeDirs) -> anyhow::Result<()> {
        if !self.has_plugin {
            let dirs = dirs.clone();
            tokio::task::spawn_blocking(move || install::install_plugin(&dirs)).await??;
            self.has_plugin = true;
        }
        if install::add_entry(dirs)? == Entry::Added {
            tracing::info!("added the plugin to the CNI configuration");
            self.additions.push_back(Instant::now());
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn entry_that_does_not_last_is_a_problem_that_names_the_setting_of_cilium() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().to_owned();
        let dirs = NodeDirs {
            state_dir: path.clone(),
            cni_conf_dir: path.clone(),
            cni_bin_dir: Vec::new(),
            kubelet_dir: path,
        };
        let mut entry = CniEntry { has_plugin: true, ..CniEntry::default() };
        for _ in 0..MAX_REWRITES {
            assert_eq!(entry.problem, None);
            fs::write(dir.path().join("05-cilium.conflist"), r#"{"plugins": [{"type": "cilium-cni"}]}"#).unwrap();
            entry.keep(&dirs).await;
        }
        assert!(entry.problem.unwrap().contains("cni.exclusive=false"));
    }
}
