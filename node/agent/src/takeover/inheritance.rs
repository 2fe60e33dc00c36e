//! The first steps of a starting process: it greets the earlier ones, and makes them release the node or stop.

use std::collections::BTreeMap;
use std::io;
use std::os::fd::OwnedFd;
use std::path::Path;
use std::pin::pin;
use std::time::Duration;

use starling_config::{Config, Listen, Loaded};
use starling_host::fd_store::FdStore;
use starling_host::parcel::Parcel;
use starling_proto::NodeId;
use starling_proto::mesh::v1::{TakeoverStep, TakeoverStop, TakeoverWelcome};

use super::channel::{Channel, Kind, OwnSocket};
use crate::bind::OfferedSockets;
use crate::preflight;
use crate::start_error::StartError;

/// Processes can run side by side only if they have the same format. Increase it when a message changes its meaning, or the
/// format of parked connections changes.
pub const TAKEOVER_FORMAT: u32 = 1;
/// A process that does not respond within this time hangs. It is longer than its own takeover.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(20);
const KEY: &str = "the key";

/// What a starting node gets from its earlier processes.
#[derive(Default)]
pub struct Inheritance {
    /// The connections of processes that have ended.
    pub(crate) parked: Vec<Parcel>,
    /// The running processes, the latest first. Only that one may still serve.
    pub(super) predecessors: Vec<Predecessor>,
    /// `None` if no later process can take over.
    pub(super) socket: Option<OwnSocket>,
    /// The socket is to be bound once the node has its data directory.
    pub(super) listens_later: bool,
    of_programs: Vec<OwnedFd>,
}

/// An earlier process that still runs.
pub(super) struct Predecessor {
    pub(super) number: u64,
    pub(super) channel: Channel,
    pub(super) welcome: TakeoverWelcome,
    ports: Vec<Vec<OwnedFd>>,
}

impl Inheritance {
    /// Lets a later process take over from this one. A process may call it for only one node.
    ///
    /// With `takes_over`, it also greets the earlier processes, which does not affect them. It does so in any case if all
    /// of them have released the node: their successor has died, and they hold the ports that this process needs.
    pub async fn open(data_dir: &Path, takes_over: bool) -> Self {
        // A start that fails must not create the directory.
        if !data_dir.exists() {
            FdStore::keep_copies();
            return Self { listens_later: true, ..Self::default() };
        }
        let Some((socket, earlier)) = listen(data_dir).await else { return Self::default() };
        FdStore::keep_copies();

        let mut inheritance = Self { socket: Some(socket), ..Self::default() };
        if takes_over || (!earlier.is_empty() && !starling_membership::is_locked(data_dir)) {
            for (number, channel) in earlier {
                inheritance.greet(number, channel).await;
            }
        }
        inheritance
    }

    async fn greet(&mut self, number: u64, channel: Channel) {
        let Ok((Kind::Welcome(welcome), sockets)) = ask(&channel, Kind::Hello(TakeoverStep {})).await else { return };

        let mut sockets = sockets.into_iter();
        let ports = welcome.ports.iter().map(|port| sockets.by_ref().take(port.sockets as usize).collect()).collect();
        self.of_programs.extend(sockets);
        self.predecessors.push(Predecessor { number, channel, welcome, ports });
    }

    /// Adds the connections of a process that has ended.
    #[must_use]
    pub fn with_parked(mut self, parked: Option<Parcel>) -> Self {
        self.parked.extend(parked);
        self
    }

    /// Number of earlier processes that have responded.
    pub const fn running(&self) -> usize {
        self.predecessors.len()
    }

    /// Whether an earlier process takes the new connections, and can do so until this one is ready.
    pub fn can_overlap(&self, config: &Config, key: NodeId) -> bool {
        self.is_served() && self.obstacle(config, key).is_none()
    }

    /// Whether an earlier process takes the new connections.
    pub(crate) fn is_served(&self) -> bool {
        self.predecessors.iter().any(|predecessor| !predecessor.welcome.is_retired)
    }

    fn obstacle(&self, config: &Config, key: NodeId) -> Option<String> {
        let own = shared_settings(config, key);
        self.predecessors.iter().find_map(|predecessor| obstacle(&predecessor.welcome, &own, config))
    }

    /// Finds the errors that this process would meet only after it has released or stopped one that serves. The start reads
    /// the same files again, which costs less than keeping a second path for a start with a predecessor.
    pub(crate) fn check_start(&self, loaded: &Loaded) -> Result<(), StartError> {
        let Some(serving) = self.predecessors.iter().find(|predecessor| !predecessor.welcome.is_retired) else {
            return Ok(());
        };

        let own_ports = serving.welcome.bound_ports.iter().filter_map(|port| (*port).try_into().ok()).collect();
        preflight::check_start(loaded, &own_ports)?;
        Ok(preflight::check_created_files(&mut loaded.clone())?)
    }

    /// Stops the earlier processes if they cannot run beside this one, and takes their parked connections.
    pub(crate) async fn stop_unless_compatible(&mut self, config: &Config, key: NodeId) {
        let Some(obstacle) = self.obstacle(config, key) else { return };
        tracing::warn!("the previous process must stop before this one starts: {obstacle}");

        for Predecessor { channel, welcome, .. } in std::mem::take(&mut self.predecessors) {
            let parks = welcome.format == TAKEOVER_FORMAT && welcome.settings.get(KEY) == Some(&key.to_string());
            let _ = channel.send(Kind::Stop(TakeoverStop { is_urgent: false, parks }), &[]).await;

            while let Ok((kind, fds)) = receive_or_kill(&channel).await {
                if parks && matches!(kind, Kind::Tunnels(_)) {
                    self.parked.extend(fds.into_iter().map(Parcel::from));
                }
            }
        }
    }

    pub(crate) fn take_sockets(&mut self) -> OfferedSockets {
        // All processes have copies of the same ports.
        let all = self.predecessors.iter_mut().map(|predecessor| std::mem::take(&mut predecessor.ports));
        let ports = all.last().unwrap_or_default();

        let boots = |port| self.predecessors.iter().filter_map(|predecessor| predecessor.boot(port)).collect();
        let ports = ports.into_iter().enumerate().map(|(port, sockets)| (sockets, boots(port))).collect();
        OfferedSockets { ports, of_programs: std::mem::take(&mut self.of_programs) }
    }

    /// Waits until no earlier process gossips or writes to the data directory.
    pub(crate) async fn release(&mut self) {
        for predecessor in std::mem::take(&mut self.predecessors) {
            if ask(&predecessor.channel, Kind::Release(TakeoverStep {})).await.is_ok() {
                self.predecessors.push(predecessor);
            }
        }
    }
}

impl Predecessor {
    /// The byte by which connection IDs on the port with this index name the process.
    pub(super) fn boot(&self, port: usize) -> Option<u8> {
        self.welcome.ports.get(port)?.boot.try_into().ok()
    }
}

/// Like [`OwnSocket::bind`]. The node also runs without the socket.
pub(super) async fn listen(data_dir: &Path) -> Option<(OwnSocket, Vec<(u64, Channel)>)> {
    let bound = OwnSocket::bind(data_dir).await;
    if let Err(error) = &bound {
        tracing::info!(%error, "no process can take over from this one: node.data_dir cannot hold a socket");
    }
    bound.ok()
}

/// Sends a request, and returns the response. Fails if the process has ended.
pub(super) async fn ask(channel: &Channel, request: Kind) -> io::Result<(Kind, Vec<OwnedFd>)> {
    channel.send(request, &[]).await?;
    receive_or_kill(channel).await
}

async fn receive_or_kill(channel: &Channel) -> io::Result<(Kind, Vec<OwnedFd>)> {
    let mut received = pin!(channel.receive());
    if let Ok(received) = tokio::time::timeout(RESPONSE_TIMEOUT, &mut received).await {
        return received;
    }

    let is_killed = channel.kill();
    tracing::warn!(is_killed, "an earlier process has not responded for {RESPONSE_TIMEOUT:?}");
    let received = received.await;
    // The kernel closes the sockets and locks of a process in any order.
    tokio::time::sleep(Duration::from_millis(100)).await;
    received
}

/// The settings that all processes of a node must have in common: its identity, and the addresses that cannot change while
/// they are in use.
pub(super) fn shared_settings(config: &Config, key: NodeId) -> BTreeMap<String, String> {
    let Config { node, mesh, admin, quota, dns, capture, .. } = config;
    let address = |listen: Option<Listen>| listen.map_or_default(|listen| listen.address.to_string());

    let settings = [
        (KEY, key.to_string()),
        ("node.name", node.name.clone()),
        ("node.shards", node.shards.to_string()),
        ("mesh.advertise", mesh.advertise.to_string()),
        ("mesh.bind", mesh.bind.to_string()),
        ("mesh.gossip_port", mesh.gossip_port.to_string()),
        ("mesh.quic_port", mesh.quic_port.to_string()),
        ("mesh.link_port", mesh.link_address().map_or_default(|address| address.to_string())),
        ("mesh.carrier", format!("{:?}", mesh.carriers)),
        ("admin.listen", address(admin.listen)),
        ("quota.listen", address(quota.listen)),
        ("dns.listen", address(dns.listen)),
        ("capture.listen", address(capture.listen)),
        ("capture.namespace", capture.namespaces.len().to_string()),
    ];
    settings.map(|(name, value)| (name.to_owned(), value)).into()
}

/// Why this process cannot run beside the one that has sent `welcome`.
fn obstacle(welcome: &TakeoverWelcome, own: &BTreeMap<String, String>, config: &Config) -> Option<String> {
    if welcome.format != TAKEOVER_FORMAT {
        return Some(format!("version {} passes on its connections in another format", welcome.version));
    }
    if welcome.is_stopping {
        return Some("it is stopping already".to_owned());
    }
    if !config.capture.namespaces.is_empty() {
        return Some("the sockets of capture.namespace cannot be passed on".to_owned());
    }

    // A version may know a setting that the other one lacks.
    let has_changed = |(name, value): &(&String, &String)| welcome.settings.get(*name).is_some_and(|old| old != *value);
    own.iter().find(has_changed).map(|(name, _)| format!("{name} has changed"))
}
