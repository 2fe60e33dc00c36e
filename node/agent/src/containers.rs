//! The labelled containers of Docker and Podman: offers them as instances, and serves their calls (decision 85).
//!
//! The connector reports them, and enters their network namespaces. Without it, the known containers go on until their processes end.
//!
//! A workload is a container whose labels put it in the mesh. A container is captured once the connector has installed the
//! rules that redirect its calls to this agent.

mod check;
mod compose_names;
mod homes;
mod labels;
mod lifecycle;
mod releases;
pub(crate) mod upgrade_check;
mod workload;

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::os::fd::OwnedFd;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use jiff::Timestamp;
use starling_admin::{CheckReport, CheckState};
use starling_config::Config;
use starling_containers::{
    Channel, ContainerKey, ExcludedServices, Exit, Inventory, Project, Report, Request, WantedCapture, as_label,
    log_file, socket_path,
};
use starling_history::EventKind;
use starling_host::capture::{DirectReading, HeldLookups, IpProtocol, PodSockets};
use starling_identity::Identity;
use starling_logs::{ServiceLog, Source};
use starling_proto::{MeshName, PortGuard};
use starling_proxy::container_reach::{LocalContainers, SharedReach};
use starling_proxy::inbound::Readiness;
use starling_proxy::{ClusterPort, Upstream};
use tokio::net::UnixStream;
use tokio::net::unix::pipe;
use tokio::time::Instant;
use tokio_util::sync::DropGuard;

use self::compose_names::{ComposeNames, LocalNames};
use self::homes::Exclusions;
use self::lifecycle::{Exits, Starting};
use self::releases::Releases;
use self::workload::Workload;
use crate::control::ControlTask;
use crate::registry::{Instance, InstanceSource, Registry};
use crate::workloads::Workloads;
use crate::workloads::direct::DirectCallers;

/// Maximum time for which the start of the node waits for the connector.
const START_TIMEOUT: Duration = Duration::from_secs(2);
const RECONNECT_INTERVAL: Duration = Duration::from_secs(1);
/// Interval at which the containers are compared with the node's certificate and the host's addresses.
const RECHECK_INTERVAL: Duration = Duration::from_secs(5);
/// Time for which the log of a container is read after it was last seen running. Longer than [`RECHECK_INTERVAL`].
const LOG_GRACE_PERIOD: Duration = Duration::from_secs(9);

pub(crate) struct Containers {
    connector: Option<Channel<Report, Request>>,
    /// The connector has sent its first inventory.
    is_current: bool,
    /// The connector is too old for this agent. It gets no captures, so it leaves the rules of containers as they are. The
    /// connection stays open, because its end shows that the connector restarts.
    is_outdated: bool,
    inventory: Inventory,
    captured: BTreeMap<ContainerKey, Captured>,
    /// Containers whose process has ended, and that the engine still lists.
    ended: BTreeSet<ContainerKey>,
    workloads: BTreeMap<ContainerKey, Workload>,
    /// The workloads whose instances the node offers.
    offered: BTreeSet<ContainerKey>,
    starting: Starting,
    /// Container exits that the connector has reported since the last update.
    new_exits: Vec<Exit>,
    exits: Exits,
    releases: Releases,
    exclusions: Exclusions,
    /// The containers that have ended while the connector was away. They may run again, and their addresses still lead to the agent.
    unwatched: Vec<Workload>,
    /// Why a container is not in the mesh.
    problems: BTreeMap<ContainerKey, String>,
    /// The Compose names of each project, by namespace.
    projects: BTreeMap<String, ComposeNames>,
    /// The DNS queries that the connector was last asked to drop, because their container is starting and not captured yet.
    held: HeldLookups,
    /// The last request sent to the connected connector.
    requested: Option<BTreeMap<ContainerKey, WantedCapture>>,
    /// The excluded services last sent to the connected connector.
    sent_exclusions: ExcludedServices,
    /// The Compose names of this host that the agent resolves for each workload, each with its final dot.
    local_aliases: BTreeMap<ContainerKey, BTreeSet<String>>,
    /// Container logs by file, each with the last time that its container ran.
    logs: BTreeMap<PathBuf, (ServiceLog, Instant)>,
    direct_callers: DirectCallers,
    /// When this agent started.
    since: Timestamp,
    reports: Vec<CheckReport>,
}

/// A container whose rules lead to these sockets.
struct Captured {
    /// A pidfd, which becomes readable when the process ends. The engine may give its address to the next container at once.
    process: pipe::Receiver,
    sockets: PodSockets,
    /// Set while the container's calls are served.
    serving: Option<DropGuard>,
    reach: SharedReach,
    names: Arc<LocalNames>,
}

impl Captured {
    fn new(fds: Vec<OwnedFd>) -> io::Result<Self> {
        let mut fds = fds.into_iter();
        // Tokio has no other safe way to wait for any descriptor.
        let process = pipe::Receiver::from_owned_fd_unchecked(fds.next().ok_or(io::ErrorKind::InvalidData)?)?;
        let sockets = PodSockets::from_fds(fds).ok_or(io::ErrorKind::InvalidData)?;
        Ok(Self { process, sockets, serving: None, reach: SharedReach::default(), names: Arc::default() })
    }
}

impl Containers {
    /// Gets the containers that the previous agent has served, if a connector runs.
    pub(crate) async fn connect() -> Self {
        let mut containers = Self {
            connector: None,
            is_current: false,
            is_outdated: false,
            inventory: Inventory::default(),
            captured: BTreeMap::new(),
            ended: BTreeSet::new(),
            workloads: BTreeMap::new(),
            offered: BTreeSet::new(),
            starting: Starting::default(),
            new_exits: Vec::new(),
            exits: Exits::default(),
            releases: Releases::default(),
            exclusions: Exclusions::default(),
            unwatched: Vec::new(),
            problems: BTreeMap::new(),
            projects: BTreeMap::new(),
            held: HeldLookups::default(),
            requested: None,
            sent_exclusions: ExcludedServices::new(),
            local_aliases: BTreeMap::new(),
            logs: BTreeMap::new(),
            direct_callers: DirectCallers::default(),
            since: Timestamp::now(),
            reports: Vec::new(),
        };

        containers.reconnect().await;
        let first_inventory = async {
            while !containers.is_current
                && !containers.is_outdated
                && let Some(connector) = &mut containers.connector
            {
                let report = connector.recv().await;
                containers.on_report(report);
            }
        };
        let _ = tokio::time::timeout(START_TIMEOUT, first_inventory).await;
        containers
    }

    /// Follows the containers until the release, and serves their calls until the next process does.
    pub(crate) async fn run(mut self, node: Workloads, control: ControlTask) {
        control.stop.run_until_cancelled(self.follow(&node)).await;

        // The connector admits one agent.
        self.connector = None;
        drop(control);
        node.state.proxy.drain.clone().retired().await;
    }

    async fn follow(&mut self, node: &Workloads) {
        let mut policy_changes = node.policy_changes();
        let mut services = node.state.discovery.subscribe();
        let mut reconnects = crate::ticks::every(RECONNECT_INTERVAL);
        let mut rechecks = crate::ticks::every(RECHECK_INTERVAL);

        loop {
            let is_connected = self.connector.is_some();
            let has_changed = tokio::select! {
                report = async { self.connector.as_mut()?.recv().await }, if is_connected => match report {
                    Some((Report::Direct(readings), _)) => {
                        self.on_direct(node, &readings);
                        false
                    }
                    report => {
                        self.on_report(report);
                        true
                    }
                },
                key = next_end(&self.captured) => {
                    self.captured.remove(&key);
                    self.ended.insert(key);
                    true
                }
                key = self.starting.next_listener(&self.workloads) => {
                    self.on_listening(node, &key);
                    true
                }
                Ok(()) = policy_changes.changed() => true,
                Ok(()) = services.changed(), if !self.projects.is_empty() => {
                    self.update_projects(node);
                    self.update_addresses(node, Vec::new());
                    self.update_local_names();
                    self.request_captures(node);
                    self.report(node);
                    false
                }
                _ = rechecks.tick() => true,
                _ = reconnects.tick(), if !is_connected => {
                    self.reconnect().await;
                    false
                }
            };

            if has_changed {
                self.update(node).await;
            }
        }
    }

    async fn reconnect(&mut self) {
        let Ok(stream) = UnixStream::connect(socket_path()).await else { return };

        let connector = Channel::new(stream);
        for (key, captured) in &self.captured {
            connector.send(&Request::Reuse(key.clone()), &captured.sockets.fds());
        }
        self.connector = Some(connector);
    }

    fn on_report(&mut self, report: Option<(Report, Vec<OwnedFd>)>) {
        match report {
            Some((Report::Captured(key), _)) if self.captured.contains_key(&key) => {}
            Some((Report::Captured(key), fds)) => match Captured::new(fds) {
                Ok(captured) => {
                    self.captured.insert(key, captured);
                }
                Err(error) => tracing::warn!(%key, %error, "the sockets of a container cannot be used"),
            },
            Some((Report::Inventory(inventory), _)) if inventory.is_outdated() => self.is_outdated = true,
            Some((Report::Inventory(inventory), _)) => self.on_inventory(inventory),
            Some((Report::Exited(exit), _)) => self.new_exits.push(*exit),
            Some((Report::Direct(_), _)) => {}
            None => {
                self.connector = None;
                self.is_current = false;
                self.is_outdated = false;
                self.requested = None;
                self.sent_exclusions.clear();
                self.held = HeldLookups::default();
            }
        }
    }

    fn on_inventory(&mut self, inventory: Inventory) {
        let before = std::mem::replace(&mut self.inventory, inventory);
        self.is_current = true;

        // An engine that does not respond may still run these containers, so keep their previous state.
        if !self.inventory.is_complete() {
            for (key, container) in before.containers.into_iter().filter(|(key, _)| self.captured.contains_key(key)) {
                self.inventory.containers.entry(key).or_insert(container);
            }
            for (network, names) in before.names {
                self.inventory.names.entry(network).or_insert(names);
            }
            for (network, names) in before.other_names {
                self.inventory.other_names.entry(network).or_insert(names);
            }
            for (name, project) in before.projects {
                self.inventory.projects.entry(name).or_insert(Project { starting: None, ..project });
            }
        }

        let listed = &self.inventory.containers;
        self.captured.retain(|key, _| listed.contains_key(key));
        self.ended.retain(|key| listed.contains_key(key));
    }

    fn on_listening(&self, node: &Workloads, key: &ContainerKey) {
        if let Some(workload) = self.workloads.get(key) {
            let text = "accepts connections";
            node.state.recorder.on_container(EventKind::Listening, &workload.name(), &workload.container.name, text);
        }
    }

    fn record_exits(&mut self, node: &Workloads) {
        for exit in std::mem::take(&mut self.new_exits) {
            if let Some(service) = exit.container.own_service()
                && node.may_run(&service)
                && self.exits.add(&exit, Instant::now())
            {
                let instance = Some(workload::instance_name(&exit.container, &node.state.config.load().node.name));
                let name = MeshName { service, instance };
                node.state.recorder.on_container(
                    EventKind::Exit,
                    &name,
                    &exit.container.name,
                    &lifecycle::describe(&exit),
                );
            }
        }
    }

    /// Offers the captured containers before the node runs.
    pub(crate) async fn offer(&mut self, registry: &Registry, config: &Config, identity: &Identity) {
        let before = self.read_workloads(config, identity).await;
        self.update_instances(registry, &before).await;
    }

    /// Rebuilds the workloads from the inventory, and returns the previous ones.
    async fn read_workloads(&mut self, config: &Config, identity: &Identity) -> BTreeMap<ContainerKey, Workload> {
        let before = std::mem::take(&mut self.workloads);
        self.problems.clear();

        for (key, container) in self.inventory.containers.iter().filter(|(key, _)| !self.ended.contains(key)) {
            match Workload::of(container, config, before.get(key)) {
                Ok(Some(workload)) if identity.may_run(&workload.service) => {
                    self.workloads.insert(key.clone(), workload);
                }
                Ok(Some(Workload { service, .. })) => {
                    let cause = format!(
                        "the certificate of this host does not name {service}; `starling join --force` takes a token that does"
                    );
                    self.problems.insert(key.clone(), cause);
                }
                Ok(None) => {}
                Err(cause) => {
                    self.problems.insert(key.clone(), cause);
                }
            }
        }

        self.starting.update(&self.workloads, &before).await;
        before
    }

    /// Offers the captured containers, and withdraws the others.
    async fn update_instances(&mut self, registry: &Registry, before: &BTreeMap<ContainerKey, Workload>) {
        if before.is_empty() && self.workloads.is_empty() {
            return;
        }

        // Only the rules of a captured container keep callers from bypassing its policies.
        let captured = self.workloads.keys().filter(|key| self.captured.contains_key(key));
        let (keys, instances): (Vec<_>, Vec<_>) =
            captured.filter_map(|key| Some((key.clone(), self.instance(key)?))).unzip();

        self.offered = keys.iter().cloned().collect();
        // `|_| false`: calls to a removed instance are refused at once, because another container may get its address.
        for refusal in registry.update(InstanceSource::Containers, instances, |_| false).await {
            self.offered.remove(&keys[refusal.index]);
            self.problems.insert(keys[refusal.index].clone(), format!("it is not offered: {}", refusal.cause));
        }
    }

    fn instance(&self, key: &ContainerKey) -> Option<Instance> {
        let workload = self.workloads.get(key)?;
        let mut instance = workload.instance.clone()?;
        instance.predates_agent = workload.container.started < self.since;

        let project = workload.container.compose_service().and_then(|(name, _)| self.inventory.projects.get(name));
        if let Some((neighborhood, project)) = instance.neighborhood.as_mut().zip(project) {
            neighborhood.is_second_name = releases::is_second_name(&workload.container, &workload.service, project);
            neighborhood.excluded_dependency = self.exclusions.started_dependency(&workload.container, &self.inventory);
        }

        if instance.readiness == Readiness::Ready && self.starting.time_of(key).is_some() {
            instance.readiness = Readiness::Starting;
        }
        Some(instance)
    }

    async fn update(&mut self, node: &Workloads) {
        // Update the projects first, because a container may be about to start.
        self.update_projects(node);

        let identity = node.state.proxy.identity.load_full();
        let mut before = self.read_workloads(&node.state.config.load_full(), &identity).await;
        let was_offered = self.offered.clone();
        self.update_instances(node.registry(), &before).await;
        self.record_exits(node);

        // The proxy must know the addresses before any rule leads to them, and the names before it answers a lookup.
        before.retain(|key, _| was_offered.contains(key) && !self.workloads.contains_key(key));
        self.update_addresses(node, before.into_values().collect());
        self.update_local_names();
        self.serve(node).await;

        // Follow the log files before the connector creates them, so that they are read from their beginning.
        node.state.recorder.set_container_logs(self.update_logs()).await;
        self.request_captures(node);
        self.report(node);
    }

    /// Tells the proxy where the addresses of containers lead. `ended`: the containers that have just ended.
    fn update_addresses(&mut self, node: &Workloads, ended: Vec<Workload>) {
        if self.is_current {
            self.unwatched.clear();
        } else {
            self.unwatched.extend(ended.iter().cloned());
        }

        let discovery = &node.state.discovery;
        let started =
            self.workloads.iter().filter(|(key, _)| self.offered.contains(key) && self.starting.time_of(key).is_none());
        let listening: Vec<_> = started.map(|(_, workload)| &workload.container).collect();
        self.releases.update(ended, &listening, &self.inventory, discovery, &self.exclusions);

        discovery.siblings.set(self.releases.siblings(
            self.offered_workloads(),
            &self.inventory,
            discovery,
            &self.exclusions,
        ));

        let is_shut = |guard: &PortGuard| self.is_shut(node, guard);
        let direct = self.unwatched.iter().flat_map(|workload| workload.open_addresses(is_shut)).map(|address| {
            (address, ClusterPort { upstreams: [(address, Upstream::Direct(address))].into(), affinity: None })
        });
        node.set_cluster_ips(direct.chain(self.reachable_workloads().flat_map(Workload::own_addresses)).collect());
        node.dns.syn_filters.update();
    }

    fn is_shut(&self, node: &Workloads, guard: &PortGuard) -> bool {
        node.is_protected(&guard.service, guard.further_port) || self.exclusions.contains(&guard.service)
    }

    fn update_projects(&mut self, node: &Workloads) {
        self.exclusions = Exclusions::new(&node.homes(), &node.state.config.load().node.name);

        let names = |(name, local): (&String, &Project)| {
            let namespace = as_label(name);
            let services = node.state.discovery.vips.services_in(&namespace, SystemTime::now());
            let moved = self.exclusions.names_to_hold(name, &self.inventory);
            (namespace, ComposeNames { services, local: local.clone(), moved })
        };
        self.projects = self.inventory.projects.iter().map(names).collect();

        let mut held = HeldLookups::default();
        self.projects.values().for_each(|project| project.hold(&mut held, &node.state.proxy.suffix));
        if let Some(connector) = &self.connector
            && held != self.held
        {
            connector.send(&Request::Hold(held.clone()), &[]);
            self.held = held;
        }
    }

    /// Decides where the Compose names of this host lead. Without the connector, they keep their targets.
    fn update_local_names(&mut self) {
        if !self.is_current {
            return;
        }

        self.local_aliases.clear();
        for (key, workload) in &self.workloads {
            let running = self.workloads.iter().map(|(key, other)| (other, self.starting.time_of(key).is_none()));
            let (mut targets, mut aliases) = self.releases.names_for(workload, running);

            let excluded = self.exclusions.names_for(&workload.container, &self.inventory);
            aliases.extend(excluded.keys().map(|name| format!("{name}.")));
            targets.extend(excluded);

            if let Some(captured) = self.captured.get(key) {
                captured.names.store(Arc::new(targets));
            }
            self.local_aliases.insert(key.clone(), aliases);
        }
    }

    fn offered_workloads(&self) -> impl Iterator<Item = &Workload> {
        self.offered.iter().filter_map(|key| self.workloads.get(key))
    }

    /// The workloads whose addresses lead into the mesh.
    fn reachable_workloads(&self) -> impl Iterator<Item = &Workload> {
        self.releases.departed().chain(self.offered_workloads())
    }

    async fn serve(&mut self, node: &Workloads) {
        let mut callers = LocalContainers::new();
        for workload in self.workloads.values() {
            callers.entry(workload.service.clone()).or_default().extend(&workload.reach.networks);
        }
        node.set_containers(callers);

        for (key, captured) in &mut self.captured {
            let Some(workload) = self.workloads.get(key) else {
                captured.serving = None;
                continue;
            };

            captured.reach.store(Arc::new(workload.reach.clone()));
            if captured.serving.is_some() {
                continue;
            }

            let aliases = compose_names::lookup(workload.project.clone(), Arc::clone(&captured.names));
            let reach = Arc::clone(&captured.reach);
            match node.serve_container(&captured.sockets, &workload.service, reach, aliases).await {
                Ok(serving) => captured.serving = Some(serving),
                Err(error) => {
                    self.problems.insert(key.clone(), format!("its calls are not served: {error}"));
                }
            }
        }
    }

    fn update_logs(&mut self) -> Vec<ServiceLog> {
        let now = Instant::now();
        for (key, workload) in &self.workloads {
            let source = Source::Files(format!("{}*", log_file(key).display()));
            let log = ServiceLog { service: workload.service.to_string(), source, pattern: None };
            self.logs.insert(log_file(key), (log, now));
        }

        self.logs.retain(|_, (_, last_run)| now - *last_run < LOG_GRACE_PERIOD);
        self.logs.values().map(|(log, _)| log.clone()).collect()
    }

    fn request_captures(&mut self, node: &Workloads) {
        let Some(connector) = &self.connector else { return };
        // Without policies, the new rules would open the ports that an earlier agent has shut.
        if !self.is_current || node.lacks_policies() {
            return;
        }

        let excluded = self.exclusions.services().map(|service| (service.clone(), node.pod_rules()));
        let excluded: ExcludedServices = excluded.collect();
        if excluded != self.sent_exclusions {
            connector.send(&Request::Exclude(excluded.clone()), &[]);
            self.sent_exclusions = excluded;
        }

        let reachable: Vec<_> = self.reachable_workloads().collect();
        let is_shut = |guard: &PortGuard| self.is_shut(node, guard);
        let capture = |(key, workload): (&ContainerKey, &Workload)| {
            let mut rules = node.pod_rules();
            if let Some(project) = workload.project.as_ref().and_then(|project| self.projects.get(project)) {
                rules.aliases = project.aliases(&workload.container.networks, &self.inventory.names);
            }

            rules.aliases.extend(self.local_aliases.get(key).into_iter().flatten().cloned());
            (key.clone(), workload.capture(rules, &reachable, is_shut))
        };
        let wanted: BTreeMap<_, _> = self.workloads.iter().map(capture).collect();

        if self.requested.as_ref() != Some(&wanted) {
            connector.send(&Request::Capture(wanted.clone()), &[]);
            self.requested = Some(wanted);
        }
    }

    fn on_direct(&mut self, node: &Workloads, readings: &BTreeMap<ContainerKey, DirectReading>) {
        let now = Timestamp::now();
        self.direct_callers.start_poll(now, |_| false);
        for (key, reading) in readings {
            if let Some(workload) = self.workloads.get(key) {
                node.record_direct(&mut self.direct_callers, reading, |port| workload.guards(port), now);
            }
        }

        node.publish_direct(&self.direct_callers, self.since, |target, address, caller| {
            let has_address = |workload: &Workload| address.is_some_and(|address| workload.has_address(address));
            let sibling = self.workloads.iter().find(|(_, workload)| has_address(workload));

            let hint = if self.exclusions.contains(&target.service) {
                "the port is shut, because the service has its home elsewhere: call the mesh name; see `starling home`"
            } else if target.protocol != IpProtocol::Tcp {
                "containers send only TCP through the mesh"
            } else if address.is_some_and(|address| address.is_ipv6()) {
                "containers send only IPv4 through the mesh: call the mesh name, or use a network without IPv6"
            } else if caller.is_masqueraded {
                "a program of the host, or a published port: call the mesh name, or use an ingress"
            } else if sibling.is_some() {
                "the caller is in the mesh: restart it if its connection is older than its capture"
            } else {
                "label the calling container with starling.enable, or use an ingress instead of a published port"
            };

            let name =
                sibling.and_then(|(key, _)| self.inventory.containers.get(key)).map(|container| container.name.clone());
            (name, hint.to_owned())
        });
    }

    fn report(&mut self, node: &Workloads) {
        let name = |key| Some(self.inventory.containers.get(key)?.name.as_str());
        let problems = self.problems.iter().chain(&self.inventory.failures);

        let without_ports =
            self.workloads.iter().filter_map(|(key, workload)| Some((name(key)?, workload.without_ports?)));

        let is_silent = |key: &&ContainerKey| self.starting.time_of(key) >= Some(check::SLOW_START);
        let services = node.state.discovery.services();
        let crashes = self.exits.crashes(Instant::now()).filter(|(service, exit)| {
            let has_ready_instance =
                services.get(service).is_some_and(|all| all.iter().any(starling_proto::Endpoint::is_healthy));
            let only_calls =
                self.workloads.values().any(|workload| workload.service == *service && workload.instance.is_none());
            !has_ready_instance && !only_calls && self.inventory.labelled.contains(&exit.container.id)
        });

        let slow_since = Timestamp::now() - check::SLOW_START;
        let containers = self.offered_workloads().map(|workload| &workload.container);
        let unchecked = containers.filter(|container| container.is_unchecked && container.started <= slow_since);

        let strays = self.offered_workloads().filter_map(|workload| {
            let own = self.workloads.values().find(|other| workload.strays_from(other))?;
            Some((workload.container.name.as_str(), &workload.service, &own.service))
        });

        let reports = check::reports(&check::Facts {
            unchecked: unchecked.map(|container| container.name.clone()).collect(),
            strays: strays.collect(),
            silent: self.offered.iter().filter(is_silent).filter_map(name).map(str::to_owned).collect(),
            crashed: crashes.map(|(_, exit)| (exit.container.name.as_str(), lifecycle::describe(exit))).collect(),
            without_ports: without_ports.collect(),
            inventory: self.is_current.then_some(&self.inventory),
            is_connector_outdated: self.is_outdated,
            captured: self.captured.values().filter(|captured| captured.serving.is_some()).count(),
            problems: problems.filter_map(|(key, problem)| Some((name(key)?, problem.as_str()))).collect(),
            range: node.state.discovery.vips.range(),
            has_exclusions: self.exclusions.services().next().is_some(),
        });
        if reports == self.reports {
            return;
        }

        for new in reports.iter().filter(|report| report.state != CheckState::Ok && !self.reports.contains(report)) {
            tracing::warn!("{}", new.found);
        }
        node.set_status(reports.clone(), None);
        self.reports = reports;
    }
}

/// Waits until the process of a container ends. Never returns if there are no containers.
async fn next_end(captured: &BTreeMap<ContainerKey, Captured>) -> ContainerKey {
    let mut ends = FuturesUnordered::new();
    for (key, captured) in captured {
        ends.push(async {
            let _ = captured.process.readable().await;
            key.clone()
        });
    }

    match ends.next().await {
        Some(key) => key,
        None => std::future::pending().await,
    }
}
