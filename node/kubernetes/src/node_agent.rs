//! The node agent: one node of the mesh for all labelled pods of a Kubernetes node. Watches the API server, serves the
//! CNI plugin, and passes its pods to the next agent.
//!
//! A *captured* pod has rules that redirect its calls to the agent. The *plan* is the wanted state of all pods of the node.

mod cni_entry;
mod drain;
mod ending;
mod hold_events;
mod new_defaults;
mod overlap;
mod plugin_events;
mod predecessor;
mod probation;
mod report;
mod rollout;
mod takeover;
mod unlabelled;
mod watches;

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, DirBuilder, File};
use std::os::fd::OwnedFd;
use std::os::unix::fs::DirBuilderExt;
use std::pin::pin;
use std::time::{Duration, Instant};

use anyhow::Context;
use starling_agent::{CheckReport, Node, Parcel, Successor, Workloads};
use starling_host::capture::PodSockets;
use starling_host::state_file::StateFile;

use self::cni_entry::CniEntry;
use self::drain::Drain;
pub(crate) use self::ending::Ending;
use self::ending::ending_of;
use self::hold_events::HoldEvents;
use self::overlap::Overlap;
use self::plugin_events::PluginEvents;
pub(crate) use self::probation::Probation;
pub(crate) use self::takeover::Takeover;
use self::unlabelled::UnlabelledPods;
use self::watches::Watches;
use crate::addresses::{AddressWatches, Addresses};
use crate::api::{API_TIMEOUT, Cluster, NODE};
use crate::cni::{NodeDirs, STOPPED, install};
use crate::direct::DirectCalls;
use crate::network_policy::NetworkPolicies;
use crate::node_socket::{self, Client, Request};
use crate::plan::{MissingFacts, Plan, ReplacedExports};
use crate::pods::Pods;
use crate::settings::Settings;

const ZONE_LABEL: &str = "topology.kubernetes.io/zone";
/// Interval of comparing the CNI configuration, the network namespaces and the rules of one pod.
const TICK: Duration = Duration::from_secs(1);
/// Maximum wait for the API server to report a pod that the runtime starts. It never reports static pods by their UID.
const UNKNOWN_POD_TIMEOUT: Duration = Duration::from_secs(5);
/// Time for which `starling check` reports that the rules of a pod were repaired.
const REPAIR_WINDOW: Duration = Duration::from_mins(10);

/// A node agent before its node of the mesh has started.
pub(crate) struct NodeAgent {
    cluster: Cluster,
    dirs: NodeDirs,
    node_name: String,
    zone: Option<String>,
    settings: Settings,
    /// `None` if the stored plan is complete.
    missing_facts: Option<MissingFacts>,
}

/// An agent whose node has stopped.
pub(crate) struct Served {
    pub(crate) ending: Ending,
    /// The argument of [`Takeover::stand_by`], if the agent was replaced.
    pub(crate) standby: Option<OwnedFd>,
    /// The lock of the active agent, unless a successor has it.
    pub(crate) lock: Option<File>,
}

impl NodeAgent {
    /// Creates the state directory, and reads the zone of the Kubernetes node. A running agent is not affected.
    pub(crate) async fn prepare(dirs: NodeDirs, node_name: String, settings: Settings) -> anyhow::Result<Self> {
        let created = DirBuilder::new().recursive(true).mode(0o700).create(&dirs.state_dir);
        created.map_err(|error| install::unwritable(&dirs.state_dir, &error))?;
        let cluster = Cluster::connect()?;
        let stored = Plan::peek(&dirs.state_dir);

        let zone = async {
            match tokio::time::timeout(API_TIMEOUT, cluster.api(NODE, None).get(&node_name)).await {
                Ok(Ok(node)) => node.metadata.labels.and_then(|mut labels| labels.remove(ZONE_LABEL)),
                _ => stored.zone.clone(),
            }
        };
        let missing_facts = MissingFacts::watch(&stored, &cluster, &node_name, API_TIMEOUT);

        let (zone, missing_facts) = tokio::join!(zone, missing_facts);
        Ok(Self { cluster, dirs, node_name, zone, settings, missing_facts })
    }

    /// Zone of the Kubernetes node.
    pub(crate) fn zone(&self) -> Option<&str> {
        self.zone.as_deref()
    }

    /// Waits until this node may be upgraded. Fails if the upgrade would skip a release, or refuse calls that work now.
    /// Returns the ports that the previous agent may listen on.
    pub(crate) async fn wait_for_turn(&self) -> anyhow::Result<BTreeSet<u16>> {
        let previous = rollout::wait_for_turn(&self.cluster, &self.node_name).await?;

        for port in &previous.admin_ports {
            predecessor::check_versions(*port).await?;
        }
        Box::pin(new_defaults::check(&self.cluster, &self.dirs.state_dir, self.settings, &previous)).await?;
        Ok(previous.ports)
    }

    /// Serves the pods until `terminated` or until the next agent starts, and then stops the node.
    pub(crate) async fn serve(
        self,
        node: Node,
        inherited: BTreeMap<String, PodSockets>,
        lock: File,
        probation: Option<Probation>,
        terminated: impl Future<Output = ()>,
    ) -> anyhow::Result<Served> {
        let workloads = node.workloads().clone();
        workloads.set_status(Vec::new(), Some("the pods are being captured".to_owned()));

        let (drain, stopping) = drain::control(node);
        let following = Box::pin(self.follow_pods(workloads, drain, inherited, lock, probation, terminated));
        tokio::join!(following, stopping).0
    }

    async fn follow_pods(
        self,
        workloads: Workloads,
        mut drain: Drain,
        inherited: BTreeMap<String, PodSockets>,
        lock: File,
        probation: Option<Probation>,
        terminated: impl Future<Output = ()>,
    ) -> anyhow::Result<Served> {
        let Self { cluster, dirs, node_name, zone, settings, missing_facts } = self;
        let mut requests = node_socket::listen(&dirs.state_dir).context("the socket of the node agent")?;
        let mut policies = workloads.policy_changes();
        let mut links = workloads.links();
        let damaged = workloads.damaged_files();
        let network_policies =
            NetworkPolicies::load(&dirs.state_dir, settings, cluster.namespace().to_owned(), damaged);
        let mut watches = Watches::start(&cluster, &node_name, settings);

        let (plan_file, stored_plan) = Plan::open(&dirs.state_dir, damaged);
        let mut plan = Plan { zone, ..stored_plan };
        if let Some(facts) = missing_facts {
            facts.add_to(&mut plan);
        }

        let address_watches =
            settings.capture_addresses.then(|| watches.add_addresses(&cluster, node_name.clone(), &plan));
        let mut agent = Running {
            addresses: None,
            plan,
            plan_file,
            hold_events: HoldEvents::new(workloads.clone(), cluster.clone(), node_name.clone()),
            plugin_events: PluginEvents::new(cluster.clone(), node_name.clone()),
            pods: Pods::new(workloads.clone(), dirs.clone(), node_name, inherited, network_policies),
            cni: CniEntry::default(),
            direct: DirectCalls::new(workloads.clone(), cluster.clone()),
            waiting: Vec::new(),
            unlabelled: UnlabelledPods::default(),
            exports: ReplacedExports::default(),
            successors: Vec::new(),
            probation,
            repaired: BTreeMap::new(),
            reported: Vec::new(),
            workloads,
            dirs,
        };

        agent.pods.find_sandboxes(&agent.plan);
        agent.workloads.set_imports(agent.plan.imports.clone());
        if let Some(watches) = address_watches {
            agent.capture_addresses(watches).await;
        } else {
            let mut plan = agent.plan.clone();
            plan.ignore_pod_ips();
            agent.set_plan(plan).await;
        }
        agent.pods.network_policies.store().await;

        let mut terminated = pin!(terminated);
        let mut terminated_at: Option<Instant> = None;
        let mut ticks = tokio::time::interval(TICK);
        ticks.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);

        let outcome = loop {
            agent.pods.apply(&agent.plan).await;
            agent.respond_to_waiting();
            agent.report(&watches, cluster.namespace());
            if let Some(since) = terminated_at {
                if agent.pods.sockets().len() == 0 {
                    drain.start(Successor::Unknown);
                } else if takeover::has_standby(&agent.dirs.state_dir)
                    || since.elapsed() >= drain::delay(watches.has_next_agent(cluster.namespace()))
                {
                    drain.start(Successor::Expected);
                }
            }

            tokio::select! {
                () = &mut terminated, if terminated_at.is_none() => {
                    terminated_at = Some(Instant::now());
                    if ending_of(&cluster, &watches).await == Ending::Uninstalled {
                        break Outcome::Stops(Ending::Uninstalled);
                    }
                }
                pause = drain.next_pause() => match pause {
                    // A successor accepts the connections in the backlog.
                    Some(_pause) => agent.set_paused(agent.successors.is_empty()),
                    None if terminated_at.is_some() => break Outcome::Stops(Ending::Terminated),
                    None => break Outcome::Stops(Ending::Replaced),
                },
                () = watches.changed() => agent.follow(&mut watches, cluster.namespace()).await,
                Ok(()) = policies.changed() => agent.follow(&mut watches, cluster.namespace()).await,
                _ = ticks.tick() => {
                    if !agent.unlabelled.is_empty() || links != agent.workloads.links() {
                        links = agent.workloads.links();
                        agent.follow(&mut watches, cluster.namespace()).await;
                    }
                    agent.on_tick(&watches).await;
                    agent.hold_events.on_tick(&agent.plan, &watches);
                }
                Some((request, client)) = requests.recv() => match request {
                    Request::Add { uid, namespace, sandbox } => {
                        agent.pods.on_added(uid.clone(), sandbox);
                        agent.waiting.push(WaitingPod { uid, namespace, since: Instant::now(), client });
                    }
                    Request::Delete { netns } => {
                        agent.pods.on_deleted(&netns);
                        client.respond(&Ok(()));
                    }
                    Request::Overlap if !drain.is_started() => break Outcome::Overlaps(client),
                    Request::Handover | Request::Overlap => {
                        agent.successors.push(client);
                        drain.start(Successor::Waiting);
                    }
                },
            }
        };

        // The plugin asks the next agent.
        drop(requests);
        agent.waiting.clear();
        match outcome {
            Outcome::Stops(ending) => {
                let standby = agent.stop(drain, ending).await?;
                Ok(Served { ending, standby, lock: Some(lock) })
            }
            Outcome::Overlaps(successor) => {
                drop(watches);
                let (workloads, dirs, pods) = agent.into_parts();
                let terminated = async {
                    if terminated_at.is_none() {
                        terminated.await;
                    }
                };
                let overlap = Overlap { state_dir: &dirs.state_dir, workloads, pods, drain };
                let standby = overlap.run(successor, lock, terminated).await?;
                let ending = if standby.is_some() { Ending::Replaced } else { Ending::Terminated };
                Ok(Served { ending, standby, lock: None })
            }
        }
    }
}

/// Why an agent no longer follows the pods.
enum Outcome {
    Stops(Ending),
    /// This client takes over while the agent still serves.
    Overlaps(Client),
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
    plan_file: StateFile<Plan>,
    pods: Pods,
    /// `None` if only mesh names are captured.
    addresses: Option<Addresses>,
    direct: DirectCalls,
    hold_events: HoldEvents,
    plugin_events: PluginEvents,
    unlabelled: UnlabelledPods,
    exports: ReplacedExports,
    cni: CniEntry,
    waiting: Vec<WaitingPod>,
    /// Agents that get the sockets of the pods after the drain.
    successors: Vec<Client>,
    probation: Option<Probation>,
    /// The time of the last repair of each pod's rules, by UID.
    repaired: BTreeMap<String, Instant>,
    /// The last results for `starling check`. New problems are logged.
    reported: Vec<CheckReport>,
}

impl Running {
    /// Starts capturing cluster IPs and pod IPs. Call this before any pod is served: connections may wait in the sockets of
    /// the previous agent.
    async fn capture_addresses(&mut self, watches: AddressWatches) {
        self.pods.update_instances(&self.plan).await;
        self.workloads.update_pod_ips(self.plan.cluster).await;

        let redirects = self.pods.redirects.clone();
        let starting =
            Addresses::start(self.workloads.clone(), watches, redirects, &self.dirs.state_dir, self.plan.cluster);
        self.addresses = Some(starting.await);
    }

    /// Updates the network policies and the plan from the current objects of the cluster.
    async fn follow(&mut self, watches: &mut Watches, own_namespace: &str) {
        let has_new_rules = watches.next_rules().is_some_and(|rules| self.pods.network_policies.set_rules(rules));

        if !self.pods.network_policies.are_missing()
            && let Some(mut plan) = watches.next_plan(&self.plan, own_namespace, &self.workloads)
        {
            self.unlabelled.keep_captured(&mut plan, &self.plan, Instant::now());
            self.follow_catalog(&mut plan, watches);
            self.set_plan(plan).await;
        }
        if has_new_rules {
            self.pods.network_policies.store().await;
        }
    }

    async fn set_plan(&mut self, plan: Plan) {
        if plan == self.plan {
            return;
        }
        if plan.imports != self.plan.imports {
            self.workloads.set_imports(plan.imports.clone());
        }

        self.plan.clone_from(&plan);
        self.pods.find_sandboxes(&plan);
        // Instances are updated before the plan is saved, so that a terminating pod is withdrawn without waiting for the
        // disk.
        self.pods.update_instances(&plan).await;
        // `on_tick` repeats a failed write.
        let _ = self.plan_file.save(&plan).await;
    }

    /// Updates the parts of a plan that depend on the pods of other nodes.
    fn follow_catalog(&mut self, plan: &mut Plan, watches: &Watches) {
        let catalog = self.workloads.service_changes().borrow().clone();
        plan.follow_failovers(&catalog, watches.sees_slices());
        self.exports.update(plan, &catalog, Instant::now());
    }

    async fn on_tick(&mut self, watches: &Watches) {
        if self.plan.has_services_without_selector() {
            let mut plan = self.plan.clone();
            self.follow_catalog(&mut plan, watches);
            self.set_plan(plan).await;
        }

        if self.plan_file.is_outdated() {
            let _ = self.plan_file.save(&self.plan).await;
        }
        self.pods.network_policies.repair_file().await;
        self.plugin_events.on_tick(self.pods.network_policies.restricting_plugin_policies(), &self.plan);

        self.cni.keep(&self.dirs).await;
        self.pods.find_sandboxes(&self.plan);
        self.pods.drop_inherited();
        self.direct.on_tick(&self.pods, &self.plan).await;
        self.repaired.retain(|_, at| at.elapsed() < REPAIR_WINDOW);
        self.repaired.extend(self.pods.verify_next().await.map(|uid| (uid, Instant::now())));
    }

    /// Responds to the CNI plugin for each pod whose capture has succeeded or failed, or that has waited too long.
    fn respond_to_waiting(&mut self) {
        let has_addresses = self.addresses.as_ref().is_none_or(Addresses::are_known);
        let is_known = |pod: &WaitingPod| {
            self.plan.workloads.get(&pod.uid).is_some_and(|pod| has_addresses || pod.account.is_none())
        };
        let blocker = self.pods.blocker();
        let is_blocked = |pod: &WaitingPod| blocker.is_some() && self.plan.must_wait(&pod.uid, &pod.namespace);
        let is_decided = |pod: &WaitingPod| is_known(pod) && !is_blocked(pod);

        for pod in self.waiting.extract_if(.., |pod| is_decided(pod) || pod.since.elapsed() > UNKNOWN_POD_TIMEOUT) {
            let result = if !self.plan.must_wait(&pod.uid, &pod.namespace) {
                Ok(())
            } else if is_known(&pod) {
                self.pods.failure(&pod.uid).or(blocker.as_ref()).cloned().map_or(Ok(()), Err)
            } else {
                Err("the node agent has not got this pod from the API server".to_owned())
            };
            pod.client.respond(&result);
        }
    }

    fn set_paused(&self, is_paused: bool) {
        for (_, sockets) in self.pods.sockets() {
            let _ = sockets.set_paused(is_paused);
        }
    }

    /// Ends the tasks that change the rules of pods or the objects of the cluster.
    fn into_parts(self) -> (Workloads, NodeDirs, Pods) {
        (self.workloads, self.dirs, self.pods)
    }

    fn hand_over(&mut self, ending: Ending, mut parked: Option<Parcel>) -> anyhow::Result<Option<OwnedFd>> {
        for successor in std::mem::take(&mut self.successors) {
            self.set_paused(false);
            match successor.hand_over(self.pods.sockets(), parked.as_ref()) {
                // A copy would keep the connections hanging if the successor cannot resume them.
                Ok(()) => parked = None,
                Err(error) => tracing::debug!(%error, "an agent no longer waits for the sockets"),
            }
        }

        Ok(match ending {
            Ending::Replaced => {
                Some(takeover::save_for_standby(&self.dirs.state_dir, self.pods.sockets(), parked.as_ref())?)
            }
            Ending::Terminated | Ending::Uninstalled => None,
        })
    }

    /// Returns [`Served::standby`].
    async fn stop(mut self, drain: Drain, ending: Ending) -> anyhow::Result<Option<OwnedFd>> {
        tracing::info!(?ending, "stopping");
        match ending {
            Ending::Uninstalled => {
                install::remove_entries(&self.dirs);
                self.pods.open_ports(&self.plan).await;
                tokio::time::sleep(unlabelled::CAPTURE_GRACE).await;
                self.pods.retire_all().await;
            }
            Ending::Terminated => {
                let _ = fs::write(self.dirs.state_dir.join(STOPPED), "");
            }
            Ending::Replaced => {}
        }
        let parked = drain.finish().await;
        self.pods.release_retired().await;

        // By now the runtime has read the configuration without the plugin.
        if ending == Ending::Uninstalled {
            install::uninstall(&self.dirs);
        }
        self.hand_over(ending, parked)
    }
}
