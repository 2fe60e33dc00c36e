//! An in-process transport for chitchat that applies the agent's `RoundLimiter` and counts bytes.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use async_trait::async_trait;
use chitchat::transport::{ChannelTransport, Socket, Transport};
use chitchat::{ChitchatMessage, Serializable};
use parking_lot::Mutex;
use starling_gossip::catalog::{RoundLimiter, wire};
use tokio::time::Instant;

/// Agents close idle connections after this time.
const IDLE_TIMEOUT: Duration = Duration::from_secs(30);
/// Cost of a mutual TLS handshake for each side, as in the simulator.
const HANDSHAKE_BYTES: u64 = 3_000;
/// Payload per packet. Each also costs a header and a share of the acknowledgements.
const PACKET_BYTES: u64 = 1_200;
const PACKET_OVERHEAD_BYTES: u64 = 60;

#[derive(Clone)]
pub(crate) struct CountingTransport {
    round: Duration,
    channels: ChannelTransport,
    shared: Arc<Shared>,
}

#[derive(Default)]
struct Shared {
    rounds: Mutex<BTreeMap<SocketAddr, RoundLimiter>>,
    used: Mutex<BTreeMap<(SocketAddr, SocketAddr), Instant>>,
    bytes: AtomicU64,
}

impl CountingTransport {
    /// Initially all nodes are behind.
    pub(crate) fn new(round: Duration) -> Self {
        Self { round, channels: ChannelTransport::default(), shared: Arc::default() }
    }

    /// Bytes that all nodes have sent, including the overhead of connections.
    pub(crate) fn bytes(&self) -> u64 {
        self.shared.bytes.load(Ordering::Relaxed)
    }

    /// Marks all nodes as behind, or as up to date.
    pub(crate) fn on_behind(&self, behind: bool) {
        self.shared.rounds.lock().values_mut().for_each(|rounds| rounds.set_behind(behind));
    }
}

impl Shared {
    fn may_begin(&self, from: SocketAddr, to: SocketAddr) -> bool {
        let mut rounds = self.rounds.lock();
        rounds.get_mut(&from).is_some_and(|rounds| rounds.allow(to, Instant::now().into_std()))
    }

    fn count(&self, from: SocketAddr, to: SocketAddr, bytes: u64) {
        let now = Instant::now();
        let used = self.used.lock().insert((from.min(to), from.max(to)), now);
        let handshake = if used.is_none_or(|used| now - used > IDLE_TIMEOUT) { 2 * HANDSHAKE_BYTES } else { 0 };
        let all = bytes + bytes.div_ceil(PACKET_BYTES) * PACKET_OVERHEAD_BYTES + handshake;
        self.bytes.fetch_add(all, Ordering::Relaxed);
    }
}

#[async_trait]
impl Transport for CountingTransport {
    async fn open(&self, at: SocketAddr) -> anyhow::Result<Box<dyn Socket>> {
        self.shared.rounds.lock().insert(at, RoundLimiter::new(self.round));
        let socket = self.channels.open(at).await?;
        Ok(Box::new(CountingSocket { at, socket, shared: Arc::clone(&self.shared) }))
    }
}

struct CountingSocket {
    at: SocketAddr,
    socket: Box<dyn Socket>,
    shared: Arc<Shared>,
}

#[async_trait]
impl Socket for CountingSocket {
    async fn send(&mut self, to: SocketAddr, message: ChitchatMessage) -> anyhow::Result<()> {
        let bytes = message.serialize_to_vec();
        if wire::is_syn(&bytes) && !self.shared.may_begin(self.at, to) {
            return Ok(());
        }
        self.shared.count(self.at, to, bytes.len() as u64);
        self.socket.send(to, message).await
    }

    async fn recv(&mut self) -> anyhow::Result<(SocketAddr, ChitchatMessage)> {
        self.socket.recv().await
    }
}
