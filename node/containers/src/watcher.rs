//! Follows the labelled containers of one engine.
//!
//! Events get lost, and their content differs between engines. So an event is only a reason to inspect its container, and a
//! periodic listing finds what the events have missed.

use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BTreeSet};
use std::net::Ipv4Addr;
use std::path::{Path, PathBuf};
use std::time::Duration;

use tokio::sync::mpsc;
use tokio::time::Instant;

use crate::container::{Container, Exit, NetworkNames, service_alias};
use crate::engine::{Engine, Event, Events, STOPPING, Summary};
use crate::projects::{self, Projects, StartSign};
use crate::protocol::EngineState;

const RECONNECT_INTERVAL: Duration = Duration::from_secs(1);
const LIST_INTERVAL: Duration = Duration::from_secs(10);
/// Podman has no event for the stop signal, so only a listing shows it.
const PODMAN_LIST_INTERVAL: Duration = Duration::from_secs(1);
/// The pause after a listing is at least this many times its duration.
const MIN_LIST_PAUSE_FACTOR: u32 = 30;
/// Interval at which all containers are inspected.
const INSPECT_INTERVAL: Duration = Duration::from_mins(1);
/// A container that still runs so long after its stop signal has ignored it.
const STOP_TIMEOUT: Duration = Duration::from_mins(2);
/// The events that add or remove a name. An inspection after `connect` would wait until the container has started.
const NAME_EVENTS: [&str; 5] = ["create", "start", "rename", "destroy", "remove"];
/// Time after a [`StartSign`] in which a container counts as starting.
const START_PERIOD: Duration = Duration::from_secs(5);

/// The API socket of an engine.
#[derive(Debug, Clone)]
pub struct EngineSocket {
    path: PathBuf,
    /// A directory that exists if the engine has run since the boot; `None` if the user has named the socket.
    state_directory: Option<&'static str>,
}

impl EngineSocket {
    /// The sockets of Docker and Podman, when they run as root.
    pub fn usual() -> Vec<Self> {
        let usual = [("/run/docker.sock", "/run/docker"), ("/run/podman/podman.sock", "/run/libpod")];
        usual.map(|(path, directory)| Self { path: path.into(), state_directory: Some(directory) }).into()
    }

    /// A socket whose absence is a problem.
    pub const fn named(path: PathBuf) -> Self {
        Self { path, state_directory: None }
    }

    pub(crate) fn path(&self) -> &Path {
        &self.path
    }

    fn is_in_use(&self) -> bool {
        self.state_directory.is_none_or(|directory| Path::new(directory).exists() || self.path.exists())
    }
}

/// The last known state of one engine.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct EngineSnapshot {
    /// `None` if this host does not use the engine.
    pub(crate) state: Option<EngineState>,
    /// The client of the last connection.
    pub(crate) engine: Option<Engine>,
    /// Containers by id. While the engine does not respond, a container stays as long as its process runs.
    pub(crate) containers: BTreeMap<String, Container>,
    /// The DNS names in the networks of `containers`.
    pub(crate) names: NetworkNames,
    /// See [`Inventory::other_names`](crate::Inventory::other_names).
    pub(crate) other_names: NetworkNames,
    pub(crate) projects: Projects,
    /// The addresses of all containers, labelled or not, each with the id of its container.
    pub(crate) addresses: BTreeMap<Ipv4Addr, String>,
    /// The ids of the containers that have a label of Starling, whether they run or not.
    pub(crate) labelled: BTreeSet<String>,
    /// Container exits since the previous snapshot.
    pub(crate) exits: Vec<Exit>,
}

pub(crate) struct Watcher {
    socket: EngineSocket,
    snapshot: EngineSnapshot,
    /// The state of each container in the last listing.
    listed: BTreeMap<String, String>,
    /// When each container received its stop signal, by id and pid. An inspection does not show the signal.
    stopping: BTreeMap<(String, i32), Instant>,
    /// The containers in which the kernel has killed a process for lack of memory since their start, by id.
    out_of_memory: BTreeSet<String>,
    /// The names of all containers in the networks of the labelled ones, by id.
    neighbours: BTreeMap<String, NetworkNames>,
    /// The last start sign of containers, and the end of its [`START_PERIOD`], by id.
    starting: BTreeMap<String, (StartSign, Instant)>,
    changes: mpsc::Sender<(PathBuf, EngineSnapshot)>,
    /// The last snapshot in `changes`.
    sent: Option<EngineSnapshot>,
}

impl Watcher {
    /// `known`: the containers that count until the engine responds.
    pub(crate) fn new(
        socket: EngineSocket,
        known: BTreeMap<String, Container>,
        changes: mpsc::Sender<(PathBuf, EngineSnapshot)>,
    ) -> Self {
        Self {
            socket,
            snapshot: EngineSnapshot { containers: known, ..EngineSnapshot::default() },
            listed: BTreeMap::new(),
            stopping: BTreeMap::new(),
            out_of_memory: BTreeSet::new(),
            neighbours: BTreeMap::new(),
            starting: BTreeMap::new(),
            changes,
            sent: None,
        }
    }

    /// Sends a snapshot after the first attempt to connect, and after each change.
    pub(crate) async fn run(mut self) {
        let mut events = None;
        while !self.changes.is_closed() {
            let Err(error) = self.follow(&mut events).await;

            self.snapshot.state = self.socket.is_in_use().then(|| EngineState::Failed(format!("{error:#}")));
            self.snapshot.containers.retain(|_, container| container.is_running());
            self.snapshot.projects.values_mut().for_each(|project| project.starting = None);
            self.publish().await;

            let reconnect_at = Instant::now() + RECONNECT_INTERVAL;
            self.follow_shutdown(&mut events, reconnect_at).await;
            tokio::time::sleep_until(reconnect_at).await;
        }
    }

    /// Reads the events of the last connection. While Docker shuts down, it accepts no requests, but still reports the stop
    /// signals and exits of its containers.
    async fn follow_shutdown(&mut self, events: &mut Option<Events>, until: Instant) {
        while let Some(stream) = events
            && let Ok(event) = tokio::time::timeout_at(until, stream.next()).await
        {
            let Ok(event) = event else {
                *events = None;
                return;
            };

            self.note_exit(&event);
            self.note_stop_signal(&event);
            self.publish().await;
        }
    }

    /// Leaves its subscription in `events`, which may outlast the error.
    async fn follow(&mut self, events: &mut Option<Events>) -> anyhow::Result<!> {
        let engine = Engine::connect(self.socket.path()).await?;
        // Subscribe to events before the first listing, so that no change falls between the two.
        let events = events.insert(engine.events().await?);
        self.snapshot.engine = Some(engine.clone());

        let mut list_at = Instant::now();
        let mut inspect_at = list_at;
        loop {
            let began = Instant::now();
            if list_at <= began {
                let inspects_all = inspect_at <= began;
                if inspects_all {
                    inspect_at = began + INSPECT_INTERVAL;
                }

                let took = self.list(&engine, inspects_all).await?;
                list_at =
                    Instant::now() + self.list_interval(&engine).max(took * MIN_LIST_PAUSE_FACTOR).min(LIST_INTERVAL);
            }

            if self.starting.values().any(|(_, end)| *end <= Instant::now()) {
                self.update_projects(&engine).await?;
            }

            self.snapshot.state = Some(EngineState::Connected);
            self.publish().await;

            let until = self.starting.values().map(|(_, end)| *end).fold(list_at, Instant::min);
            if let Ok(event) = tokio::time::timeout_at(until, events.next()).await {
                self.on_event(&engine, &event?).await?;
                if self.listed.is_empty() {
                    list_at = list_at.min(Instant::now() + self.list_interval(&engine));
                }
            }
        }
    }

    fn list_interval(&self, engine: &Engine) -> Duration {
        if engine.is_podman && !self.snapshot.containers.is_empty() { PODMAN_LIST_INTERVAL } else { LIST_INTERVAL }
    }

    /// Inspects the containers whose state may have changed. Returns the duration of the listing itself.
    async fn list(&mut self, engine: &Engine, inspects_all: bool) -> anyhow::Result<Duration> {
        let began = Instant::now();
        let listed = engine.list().await?;
        let took = began.elapsed();

        let known = &self.snapshot.containers;
        let is_unchanged = |id: &String| {
            known.contains_key(id)
                && listed.contains_key(id)
                && listed.get(id) == self.listed.get(id)
                && known[id].is_running()
        };
        let ids: BTreeSet<_> =
            listed.keys().chain(known.keys()).filter(|id| inspects_all || !is_unchanged(id)).cloned().collect();

        for id in ids {
            if listed.get(&id).is_some_and(|state| state == STOPPING) {
                self.on_stop_signal(&id);
            }
            self.inspect(engine, &id).await?;
        }
        self.listed = listed;

        if inspects_all {
            self.neighbours.clear();
        }
        if inspects_all || self.lacks_names() {
            self.update_names(engine).await?;
        }
        Ok(took)
    }

    async fn on_event(&mut self, engine: &Engine, event: &Event) -> anyhow::Result<()> {
        // Each health check causes several exec events.
        if event.action.starts_with("exec") {
            return Ok(());
        }

        // The program already has the signal, so callers must not wait for an inspection.
        if self.note_stop_signal(event) {
            return Ok(());
        }

        let id = event.container_id();
        self.note_exit(event);
        if let Some(sign) = start_sign(event) {
            self.starting.insert(id.to_owned(), (sign, Instant::now() + START_PERIOD));
            self.update_projects(engine).await?;
            self.publish().await;
        }

        let changes_names = NAME_EVENTS.contains(&&*event.action);
        if changes_names {
            self.neighbours.remove(id);
        }

        if self.snapshot.containers.contains_key(id) || event.is_labelled() {
            self.inspect(engine, id).await?;
        }

        if self.lacks_names() {
            self.update_names(engine).await?;
        } else if changes_names {
            // A new container does not wait for the names of the others.
            self.publish().await;
            self.update_names(engine).await?;
        }
        Ok(())
    }

    /// Returns whether the event is the stop signal of a known container.
    fn note_stop_signal(&mut self, event: &Event) -> bool {
        let id = event.container_id();
        let known = self.snapshot.containers.get(id);

        let is_stop = known.zip(event.signal()).is_some_and(|(container, signal)| container.is_stopped_by(signal));
        if is_stop {
            self.on_stop_signal(id);
        }
        is_stop
    }

    fn on_stop_signal(&mut self, id: &str) {
        if let Some(container) = self.snapshot.containers.get_mut(id) {
            self.stopping.insert((id.to_owned(), container.pid), Instant::now());
            container.drain();
        }
    }

    /// Records exits and out-of-memory kills from an event. Only the event has the exit code of a container that is
    /// restarted or removed at once.
    fn note_exit(&mut self, event: &Event) {
        let id = event.container_id();
        if event.action == "oom" && event.is_labelled() {
            self.out_of_memory.insert(id.to_owned());
        } else if NAME_EVENTS.contains(&&*event.action) {
            self.out_of_memory.remove(id);
        }

        let Some((container, code)) = event.exit() else { return };
        let was_stopped = self.stopping.extract_if(.., |(stopped, _), _| stopped == id).count() > 0;
        let is_out_of_memory = self.out_of_memory.remove(id);
        self.snapshot.exits.push(Exit { container, code, was_stopped, is_out_of_memory });
    }

    fn networks(&self) -> impl Iterator<Item = &String> {
        self.snapshot.containers.values().flat_map(|container| &container.networks).map(|network| &network.name)
    }

    fn lacks_names(&self) -> bool {
        self.networks().any(|network| !self.snapshot.names.contains_key(network))
    }

    /// Updates the projects, addresses and labelled ids of the snapshot. Returns all containers of the engine.
    async fn update_projects(&mut self, engine: &Engine) -> anyhow::Result<Vec<Summary>> {
        self.starting.retain(|_, (_, end)| *end > Instant::now());

        let all = engine.list_all().await?;
        self.snapshot.projects =
            projects::find(&all, engine.is_podman, |id| self.starting.get(id).map(|(sign, _)| *sign));

        let addresses = all
            .iter()
            .flat_map(|container| container.network_settings.addresses().map(|ip| (ip, container.id.clone())));
        self.snapshot.addresses = addresses.collect();
        self.snapshot.labelled =
            all.iter().filter(|container| container.is_labelled()).map(|container| container.id.clone()).collect();
        Ok(all)
    }

    async fn update_names(&mut self, engine: &Engine) -> anyhow::Result<()> {
        let mut names: NetworkNames = self.networks().map(|network| (network.clone(), BTreeSet::new())).collect();
        let is_attached =
            |container: &Summary| container.network_settings.networks.keys().any(|name| names.contains_key(name));
        let all = self.update_projects(engine).await?;
        let ids: BTreeSet<_> =
            all.iter().filter(|container| is_attached(container)).map(|container| container.id.clone()).collect();

        self.neighbours.retain(|id, _| ids.contains(id));
        for id in ids {
            if let Entry::Vacant(entry) = self.neighbours.entry(id) {
                let found = engine.names(entry.key()).await?;
                entry.insert(found);
            }
        }

        let mut other_names = names.clone();
        for container in &all {
            if let Some(of_container) = self.neighbours.get(&container.id) {
                add_names(&mut names, of_container);
                add_names(&mut other_names, &without_compose_name(of_container, container));
            }
        }
        self.snapshot.names = names;
        self.snapshot.other_names = other_names;
        Ok(())
    }

    async fn inspect(&mut self, engine: &Engine, id: &str) -> anyhow::Result<()> {
        self.stopping.retain(|_, since| since.elapsed() < STOP_TIMEOUT);

        let Some((mut container, names)) = engine.inspect(id).await? else {
            self.snapshot.containers.remove(id);
            return Ok(());
        };

        if let Some(before) = self.snapshot.containers.get(id) {
            container.keep_passed_check(before);
        }
        if self.stopping.contains_key(&(id.to_owned(), container.pid)) {
            container.drain();
        }
        self.snapshot.containers.insert(id.to_owned(), container);

        // The agent must not see the container's service before its names, or they would briefly lead to the mesh.
        add_names(&mut self.snapshot.names, &names);
        self.neighbours.insert(id.to_owned(), names);
        Ok(())
    }

    async fn publish(&mut self) {
        if self.sent.as_ref() != Some(&self.snapshot) {
            let exits = std::mem::take(&mut self.snapshot.exits);
            self.sent = Some(self.snapshot.clone());
            let _ =
                self.changes.send((self.socket.path.clone(), EngineSnapshot { exits, ..self.snapshot.clone() })).await;
        }
    }
}

fn start_sign(event: &Event) -> Option<StartSign> {
    match &*event.action {
        "create" | "connect" => Some(StartSign::Launch),
        "die" => Some(StartSign::Exit),
        _ => None,
    }
}

/// The names of a container, except the Compose name of a labelled one.
fn without_compose_name(names: &NetworkNames, container: &Summary) -> NetworkNames {
    let mut names = names.clone();
    if container.is_labelled()
        && let Some(own) = service_alias(&container.labels)
    {
        for in_network in names.values_mut() {
            in_network.remove(&own.to_ascii_lowercase());
        }
    }
    names
}

/// Adds the names of one container to `all`. Skips the networks that `all` lacks, because their other names are unknown.
fn add_names(all: &mut NetworkNames, of_container: &NetworkNames) {
    for (network, names) in of_container {
        if let Some(known) = all.get_mut(network) {
            known.extend(names.iter().cloned());
        }
    }
}

#[cfg(test)]
mod tests;
