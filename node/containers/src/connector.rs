//! The main loop of the connector: passes the engines' containers to the agent, and carries out its requests.
//!
//! An engine is Docker or Podman. To capture a container is to install rules in its network namespace that redirect its
//! calls to the agent. A shut port accepts connections only from the agent. The bridge rules, on the host, keep other users
//! from imitating the agent.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File, Permissions};
use std::os::fd::OwnedFd;
use std::os::unix::fs::{PermissionsExt, chown};
use std::path::{Path, PathBuf};
use std::pin::pin;
use std::time::Duration;

use anyhow::Context;
use futures_util::future::OptionFuture;
use futures_util::{StreamExt, stream};
use nix::unistd::User;
use starling_host::capture::{BridgeRules, Fingerprint, HeldLookups, PodRules, PodSockets};
use starling_host::state_file::{DamagedFiles, StateFile};
use tokio::net::{UnixListener, UnixStream};
use tokio::sync::{mpsc, watch};
use tokio::time::{Instant, MissedTickBehavior};

use crate::capture::{self, Capture};
use crate::channel::Channel;
use crate::container::{Container, ContainerKey, Exit};
use crate::engine::Engine;
use crate::fallback::{self, AGENT_GRACE};
use crate::known::{self, KnownContainers};
use crate::logs::LogCopies;
use crate::protocol::{
    DIRECTORY, ExcludedServices, Inventory, Report, Request, WantedCapture, log_directory, socket_path,
};
use crate::shut_ports::{self, SavedShutPorts};
use crate::watcher::{EngineSnapshot, EngineSocket, Watcher};

/// Interval at which direct traffic is read, rules are verified, and failed steps are repeated.
const POLL_INTERVAL: Duration = Duration::from_millis(1_500);
/// Interval at which old logs are removed.
const SWEEP_INTERVAL: Duration = Duration::from_secs(15);
/// Maximum number of `nft` processes at a time.
const MAX_CONCURRENT_NFT: usize = 4;
/// Maximum number of container exits kept for an agent. The oldest are dropped.
const MAX_EXITS: usize = 100;

struct Connector {
    /// Number of distinct engine sockets.
    engine_count: usize,
    /// The latest snapshot of each engine, by socket path.
    engines: BTreeMap<PathBuf, EngineSnapshot>,
    agent: Option<Channel<Request, Report>>,
    /// The last inventory sent to the connected agent.
    reported: Option<Inventory>,
    /// Container exits not yet sent to an agent.
    exits: Vec<Exit>,
    /// The captures that an agent requested last. They stay in effect when the agent disconnects.
    wanted: BTreeMap<ContainerKey, WantedCapture>,
    /// Whether `wanted` comes from the agent that is connected now.
    is_wanted_current: bool,
    /// The services that the connected agent has excluded.
    excluded: ExcludedServices,
    /// End of the grace period, after which the agent counts as absent; `None` while an agent is connected.
    absent_at: Option<Instant>,
    shut_ports: SavedShutPorts,
    known_file: StateFile<KnownContainers>,
    damaged_files: DamagedFiles,
    /// Containers that the previous connector knew. Their installed rules are more exact than rules from `shut_ports`.
    inherited: BTreeSet<ContainerKey>,
    slots: BTreeMap<ContainerKey, Slot>,
    logs: LogCopies,
    bridge_rules: BridgeRules,
    /// The result of the last installation of `bridge_rules`.
    bridge_table: Result<Option<Fingerprint>, String>,
    held_lookups: watch::Sender<HeldLookups>,
}

/// The state of one container.
#[derive(Default)]
struct Slot {
    /// Sockets that the previous connector bound, and that the agent has passed back.
    reused_sockets: Option<PodSockets>,
    capture: Option<Capture>,
    /// Whether the connected agent has received [`Report::Captured`] for this container.
    is_announced: bool,
    /// The error of the last update.
    failure: Option<String>,
}

/// Serves the agent that runs as `user`, until `stop`. The rules stay installed, so that policies remain in effect.
pub async fn run(sockets: Vec<EngineSocket>, user: &User, stop: impl Future) -> anyhow::Result<()> {
    let mut stop = pin!(stop);
    let (listener, _lock) = listen(user).context(DIRECTORY)?;

    let damaged_files = DamagedFiles::default();
    let (known_file, mut known) = known::open(Path::new(DIRECTORY), &damaged_files);
    let mut connector = Connector {
        engine_count: sockets.iter().map(EngineSocket::path).collect::<BTreeSet<_>>().len(),
        engines: BTreeMap::new(),
        agent: None,
        reported: None,
        exits: Vec::new(),
        wanted: BTreeMap::new(),
        is_wanted_current: false,
        excluded: ExcludedServices::new(),
        absent_at: Some(Instant::now() + AGENT_GRACE),
        shut_ports: SavedShutPorts::open(Path::new(shut_ports::STATE_DIRECTORY), &damaged_files),
        known_file,
        damaged_files,
        inherited: known.values().flat_map(BTreeMap::values).map(Container::key).collect(),
        slots: BTreeMap::new(),
        logs: LogCopies::default(),
        bridge_rules: BridgeRules { agent_user: user.uid.as_raw(), ..BridgeRules::default() },
        bridge_table: Ok(None),
        held_lookups: watch::Sender::default(),
    };
    tokio::spawn(keep_holding(connector.held_lookups.subscribe()));

    let (sender, mut snapshots) = mpsc::channel(16);
    for socket in sockets {
        let containers = known.remove(socket.path()).unwrap_or_default();
        tokio::spawn(Watcher::new(socket, containers, sender.clone()).run());
    }

    let mut polls = tokio::time::interval(POLL_INTERVAL);
    polls.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let mut sweeps = tokio::time::interval(SWEEP_INTERVAL);
    sweeps.set_missed_tick_behavior(MissedTickBehavior::Delay);

    let mut is_running = true;
    while is_running {
        let has_agent = connector.agent.is_some();
        let grace_end = connector.absent_at.filter(|at| *at > Instant::now());
        tokio::select! {
            Ok((stream, _)) = listener.accept(), if !has_agent => connector.on_connection(stream, user),
            request = async { connector.agent.as_mut()?.recv().await }, if has_agent => connector.on_request(request),
            Some((socket, snapshot)) = snapshots.recv() => connector.on_snapshot(socket, snapshot).await,
            _ = polls.tick() => connector.poll().await,
            _ = sweeps.tick() => connector.logs.sweep(connector.slots.keys()),
            // Only wakes the loop, so that `apply` below finds the agent absent.
            Some(()) = OptionFuture::from(grace_end.map(tokio::time::sleep_until)) => {}
            _ = &mut stop => {
                // End a running grace period now: no process is left to end it later.
                connector.absent_at = connector.absent_at.map(|_| Instant::now());
                is_running = false;
            }
        }

        // An inventory that lacks an engine would withdraw its containers.
        if connector.has_all_engines() {
            connector.report();
            connector.apply().await;
            connector.report();
        }
    }

    // Changed addresses are written in the background.
    for capture in connector.slots.values().filter_map(|slot| slot.capture.as_ref()) {
        capture.flush().await;
    }
    Ok(())
}

/// Installs the rules that drop the held DNS lookups, after each change and before the rules expire.
///
/// Runs in its own task, so that it does not wait for the rules of containers.
async fn keep_holding(mut lookups: watch::Receiver<HeldLookups>) {
    loop {
        let is_empty = *lookups.borrow() == HeldLookups::default();
        let renewal = if is_empty { Duration::MAX } else { HeldLookups::LIFETIME / 2 };
        if let Ok(Err(_)) = tokio::time::timeout(renewal, lookups.changed()).await {
            return;
        }

        let current = lookups.borrow_and_update().clone();
        if let Ok(Err(error)) = tokio::task::spawn_blocking(move || current.install()).await {
            tracing::debug!(%error, "lookups from before the capture of a container will fail");
        }
    }
}

/// Binds the socket for the agent. Also returns a lock on the directory, which keeps a second connector out.
fn listen(user: &User) -> anyhow::Result<(UnixListener, File)> {
    let share = |path: &Path, mode| {
        chown(path, None, Some(user.gid.as_raw()))?;
        fs::set_permissions(path, Permissions::from_mode(mode))
    };

    fs::create_dir_all(log_directory())?;
    let lock = File::open(DIRECTORY)?;
    lock.try_lock().context("another connector runs")?;
    share(Path::new(DIRECTORY), 0o750)?;
    share(&log_directory(), 0o2750)?;

    let _ = fs::remove_file(socket_path());
    let listener = UnixListener::bind(socket_path())?;
    share(&socket_path(), 0o660)?;
    Ok((listener, lock))
}

impl Connector {
    fn on_connection(&mut self, stream: UnixStream, user: &User) {
        if !stream.peer_cred().is_ok_and(|peer| peer.uid() == user.uid.as_raw()) {
            return;
        }

        self.agent = Some(Channel::new(stream));
        self.absent_at = None;
        self.reported = None;
        self.excluded.clear();
        self.slots.values_mut().for_each(|slot| slot.is_announced = false);
    }

    fn has_all_engines(&self) -> bool {
        self.engines.len() == self.engine_count
    }

    async fn on_snapshot(&mut self, socket: PathBuf, mut snapshot: EngineSnapshot) {
        self.exits.append(&mut snapshot.exits);
        self.exits.drain(..self.exits.len().saturating_sub(MAX_EXITS));
        self.engines.insert(socket, snapshot);
        self.save_known().await;
    }

    async fn save_known(&mut self) {
        if self.has_all_engines() {
            // `poll` repeats a failed write.
            let _ = self.known_file.save(&known::of(&self.engines)).await;
        }
    }

    /// Handles a request of the agent. `None` means that the agent has disconnected.
    fn on_request(&mut self, request: Option<(Request, Vec<OwnedFd>)>) {
        match request {
            Some((Request::Reuse(key), fds)) => {
                let slot = self.slots.entry(key).or_default();
                if slot.capture.is_none() {
                    slot.reused_sockets = PodSockets::from_fds(fds);
                }
            }
            Some((Request::Capture(wanted), _)) => {
                self.wanted = wanted;
                self.is_wanted_current = true;
            }
            Some((Request::Hold(lookups), _)) => {
                self.held_lookups.send_replace(lookups);
            }
            Some((Request::Exclude(services), _)) => self.excluded = services,
            None => {
                // Release all held lookups.
                self.held_lookups.send_if_modified(|held| std::mem::take(held) != HeldLookups::default());
                self.agent = None;
                self.is_wanted_current = false;
                self.absent_at = Some(Instant::now() + AGENT_GRACE);
            }
        }
    }

    async fn save_shut_ports(&mut self, inventory: &Inventory) {
        // A lost file is replaced only by the rules for all running containers.
        if self.shut_ports.is_lost() && !inventory.is_complete() {
            return;
        }

        let running =
            self.wanted.iter().filter_map(|(key, wanted)| Some((inventory.containers.get(key)?, &wanted.rules)));
        self.shut_ports.update(running, &self.excluded).await;
    }

    /// The rules that the containers must have now. `is_absent`: no agent has connected within the grace period.
    fn captures(&self, inventory: &Inventory, is_absent: bool) -> BTreeMap<ContainerKey, WantedCapture> {
        let mut captures = self.wanted.clone();

        // Leave the previous connector's rules in place while an agent may still send its request. Also leave them
        // if the saved ports are lost, because they are then the only exact rules.
        let awaits_request = !self.is_wanted_current && !is_absent;
        let may_inherit = self.shut_ports.is_lost() || awaits_request;

        // All other containers get their saved shut ports. This includes a container that the agent refuses: a wrong
        // label must not open a port.
        for (key, container) in &inventory.containers {
            let has_rules = self.wanted.contains_key(key) || (may_inherit && self.inherited.contains(key));
            if !has_rules && let Some(capture) = self.shut_ports.capture(container) {
                captures.insert(key.clone(), capture);
            }
        }

        if is_absent {
            fallback::without_agent(&mut captures, inventory);
        }
        captures
    }

    fn inventory(&self) -> Inventory {
        let mut inventory = Inventory { damaged_files: self.damaged_files.list(), ..Inventory::of_this_release() };
        for (socket, snapshot) in &self.engines {
            if let Some(state) = &snapshot.state {
                inventory.engines.insert(socket.clone(), state.clone());
            }
            inventory
                .containers
                .extend(snapshot.containers.values().map(|container| (container.key(), container.clone())));
            inventory.projects.extend(snapshot.projects.clone());
            inventory.addresses.extend(snapshot.addresses.clone());
            inventory.labelled.extend(snapshot.labelled.clone());
            for (network, names) in &snapshot.names {
                inventory.names.entry(network.clone()).or_default().extend(names.iter().cloned());
            }
            for (network, names) in &snapshot.other_names {
                inventory.other_names.entry(network.clone()).or_default().extend(names.iter().cloned());
            }
        }

        for (key, slot) in &self.slots {
            if let Some(failure) = &slot.failure {
                inventory.failures.insert(key.clone(), failure.clone());
            } else if slot.capture.is_some()
                && let Err(failure) = &self.bridge_table
            {
                // Missing bridge rules affect every captured container.
                inventory.failures.insert(key.clone(), failure.clone());
            }
        }
        inventory
    }

    /// Sends the agent new captures, container exits, and the inventory if it has changed.
    fn report(&mut self) {
        let Some(agent) = &self.agent else { return };

        for (key, slot) in self.slots.iter_mut().filter(|(_, slot)| !slot.is_announced) {
            if let Some(capture) = slot.capture.as_ref().filter(|capture| capture.has_rules()) {
                agent.send(&Report::Captured(key.clone()), &capture.fds());
                slot.is_announced = true;
            }
        }

        for exit in self.exits.drain(..) {
            agent.send(&Report::Exited(exit.into()), &[]);
        }

        let inventory = self.inventory();
        if self.reported.as_ref() != Some(&inventory) {
            agent.send(&Report::Inventory(inventory.clone()), &[]);
            self.reported = Some(inventory);
        }
    }

    /// Captures and releases containers as the agent wants. A step that fails is repeated by the next call.
    async fn apply(&mut self) {
        let inventory = self.inventory();

        // Keep reused sockets while an engine does not respond: their container may still be running.
        let may_return = |slot: &Slot| slot.reused_sockets.is_some() && !inventory.is_complete();
        self.slots.retain(|key, slot| inventory.containers.contains_key(key) || may_return(slot));

        let is_absent = self.absent_at.is_some_and(|at| at <= Instant::now());
        let wanted = self.captures(&inventory, is_absent);
        self.add_slots_and_copy_logs(&wanted);

        let is_requested = self.is_wanted_current;
        let updates = self.slots.iter_mut().filter_map(|(key, slot)| {
            let container = inventory.containers.get(key)?;
            Some(slot.update(container, wanted.get(key), is_requested))
        });
        stream::iter(updates).for_each_concurrent(MAX_CONCURRENT_NFT, |update| update).await;

        for capture in self.slots.values_mut().filter_map(|slot| slot.capture.as_mut()) {
            capture.set_paused(is_absent);
        }

        self.update_bridge_rules(&inventory, &wanted).await;
        if self.is_wanted_current {
            self.save_shut_ports(&inventory).await;
        }
    }

    fn add_slots_and_copy_logs(&mut self, wanted: &BTreeMap<ContainerKey, WantedCapture>) {
        for snapshot in self.engines.values() {
            for container in snapshot.containers.values().filter(|container| wanted.contains_key(&container.key())) {
                self.slots.entry(container.key()).or_default();
                if let Some(engine) = &snapshot.engine {
                    self.logs.copy(engine, container);
                }
            }
        }
    }

    /// Keeps the addresses of the `wanted` containers in the bridge rules.
    async fn update_bridge_rules(&mut self, inventory: &Inventory, wanted: &BTreeMap<ContainerKey, WantedCapture>) {
        let networks =
            wanted.keys().filter_map(|key| inventory.containers.get(key)).flat_map(|container| &container.networks);
        let addresses = networks.map(|network| network.address.addr()).collect();

        // Until all engines and the agent have reported, addresses are only added: the previous connector may have
        // protected containers that are still unknown.
        let may_remove = inventory.is_complete() && self.is_wanted_current;
        if may_remove && self.bridge_rules.containers != addresses {
            self.bridge_rules.containers = addresses;
            self.install_bridge_rules().await;
        } else if !addresses.is_subset(&self.bridge_rules.containers) {
            self.bridge_rules.containers.extend(addresses);
            self.install_bridge_rules().await;
        }
    }

    async fn install_bridge_rules(&mut self) {
        let rules = self.bridge_rules.clone();
        let install = move || rules.install().map_err(|error| error.to_string());

        let result = tokio::task::spawn_blocking(install).await.map_err(|error| error.to_string()).flatten();
        self.bridge_table = result.map_err(|error| format!("other users of the host can imitate the agent: {error}"));
    }

    /// Reinstalls the bridge rules if their installation failed, or if a firewall reload has removed them.
    async fn restore_bridge_rules(&mut self) {
        let is_intact = match self.bridge_table {
            Ok(Some(installed)) => installed.is_current().unwrap_or(false),
            Ok(None) => true,
            Err(_) => false,
        };
        if !is_intact {
            self.install_bridge_rules().await;
        }
    }

    async fn poll(&mut self) {
        self.restore_bridge_rules().await;
        if self.known_file.is_outdated() {
            self.save_known().await;
        }

        let mut readings = BTreeMap::new();
        for (key, slot) in &mut self.slots {
            if let Some(capture) = &mut slot.capture {
                readings.insert(key.clone(), capture.poll().await);
            }
        }

        if let Some(agent) = &self.agent
            && !readings.is_empty()
        {
            agent.send(&Report::Direct(readings), &[]);
        }
    }
}

impl Slot {
    /// Installs or removes the rules of the container, and records a failure.
    ///
    /// `is_requested`: the connected agent has sent its request. Failures before that are ignored, because the agent
    /// may still hold the sockets of the previous connector.
    async fn update(&mut self, container: &Container, wanted: Option<&WantedCapture>, is_requested: bool) {
        // The rules of a container that has ended stay: Podman may start it again in the same network namespace.
        if !container.is_running() {
            *self = Self::default();
            return;
        }

        let failure = match self.try_update(container, wanted).await {
            Err(error) if is_requested => Some(format!("{error:#}")),
            _ => None,
        };

        if failure != self.failure
            && let Some(cause) = &failure
        {
            tracing::warn!(container = container.name, cause, "a container is not captured");
        }
        self.failure = failure;
    }

    async fn try_update(&mut self, container: &Container, wanted: Option<&WantedCapture>) -> anyhow::Result<()> {
        let Some(wanted) = wanted else {
            return match &mut self.capture {
                Some(capture) => capture.uninstall().await,
                None => Ok(()),
            };
        };

        let capture = match &mut self.capture {
            Some(capture) => capture,
            unopened => unopened.insert(Capture::open(container, &mut self.reused_sockets).await?),
        };
        capture.install(wanted).await
    }
}

/// Removes the rules of the host and of all labelled containers, and returns the container names.
pub async fn release(sockets: &[EngineSocket]) -> anyhow::Result<Vec<String>> {
    let lock = File::open(DIRECTORY).ok();
    if let Some(lock) = &lock {
        lock.try_lock().context("the connector runs, and would install the rules again: stop it first")?;
    }

    let mut released = Vec::new();
    for socket in sockets.iter().map(EngineSocket::path).filter(|socket| socket.exists()) {
        let engine = Engine::connect(socket).await.with_context(|| socket.display().to_string())?;

        for id in engine.list().await?.keys() {
            let Some((container, _)) = engine.inspect(id).await? else { continue };
            // A container that cannot be entered was never captured, so it has no rules to remove.
            let Ok((netns, _)) = capture::enter(&container).await else { continue };

            netns.run_async(PodRules::remove).await?.with_context(|| container.name.clone())?;
            released.push(container.name);
        }
    }

    BridgeRules::default().install()?;
    HeldLookups::default().install()?;
    let _ = fs::remove_dir_all(DIRECTORY);
    let _ = fs::remove_dir_all(shut_ports::STATE_DIRECTORY);
    Ok(released)
}
