//! A relay that delays UDP and TCP between two nodes by half a round trip in each direction, without reordering.
//!
//! It listens on the address that each node advertises (`mesh.advertise`). It also sends from that address, because gossip accepts
//! datagrams only from the advertised one. TCP handshakes are not delayed: the kernel completes them.

use std::collections::BTreeMap;
use std::io;
use std::net::{Ipv4Addr, SocketAddr};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use starling_launcher::{GOSSIP_PORT, QUIC_PORT};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::tcp::{OwnedReadHalf, OwnedWriteHalf};
use tokio::net::{TcpListener, TcpStream, UdpSocket};
use tokio::sync::mpsc;
use tokio::time::{Instant, sleep_until};

/// Port of an echo service behind the relay.
pub(super) const ECHO_PORT: u16 = 7948;
/// Queued datagrams per client and direction.
const MAX_IN_FLIGHT: usize = 2_048;
/// Client sockets per port; they are never released. Two agents use only a few.
const MAX_CLIENTS: usize = 256;
const MAX_DATAGRAM_BYTES: usize = 65_536;
const READ_BYTES: usize = 16 * 1024;
/// Limits the queue of one TCP direction to 4 MiB.
const MAX_QUEUED_READS: usize = MAX_IN_FLIGHT / 8;

/// Runs until its runtime ends.
#[derive(Debug)]
pub(super) struct Relay {
    pub(super) delay: Duration,
    /// Advertised addresses of the caller and the server.
    pub(super) fronts: [Ipv4Addr; 2],
    /// Bound addresses of the caller and the server.
    pub(super) nodes: [Ipv4Addr; 2],
    pub(super) carried: Arc<RelayCounters>,
}

/// Forwards the connections to one node.
#[derive(Debug, Clone)]
struct Path {
    pub(super) delay: Duration,
    pub(super) at: Ipv4Addr,
    pub(super) to: Ipv4Addr,
    /// Source address of forwarded datagrams.
    source: Ipv4Addr,
    pub(super) carried: Arc<RelayCounters>,
    quic: SelectCounters,
    pub(super) tcp: SelectCounters,
}

#[derive(Debug, Default)]
pub(super) struct RelayCounters {
    pub(super) gossip: DirectionCounters,
    /// Connections that the caller opened.
    pub(super) quic: DirectionCounters,
    pub(super) tcp: DirectionCounters,
    /// Connections that the server opened.
    other: DirectionCounters,
    echo: DirectionCounters,
    /// Datagrams dropped on any port.
    pub(super) dropped: AtomicU64,
}

/// Number of datagrams or TCP reads.
#[derive(Debug, Default)]
pub(super) struct DirectionCounters {
    pub(super) towards: AtomicU64,
    pub(super) back: AtomicU64,
}

/// Datagrams of one direction, each with its delivery time.
type Queue = mpsc::Sender<(Instant, Bytes)>;

type SelectCounters = fn(&RelayCounters) -> &DirectionCounters;

impl Relay {
    /// Binds the ports and starts forwarding.
    pub(super) async fn start(self) -> io::Result<()> {
        let Self { delay, fronts: [caller, server], nodes, carried } = &self;
        let path = |at, to, source, quic, tcp| {
            let carried = Arc::clone(carried);
            Path { delay: *delay, at, to, source, carried, quic, tcp }
        };
        path(*server, nodes[1], *caller, |all| &all.quic, |all| &all.tcp).start().await?;
        path(*caller, nodes[0], *server, |all| &all.other, |all| &all.other).start().await?;
        let (caller, server) = (bind(*caller, GOSSIP_PORT).await?, bind(*server, GOSSIP_PORT).await?);
        self.gossip(&server, &caller, 1, |all| &all.gossip.towards);
        self.gossip(&caller, &server, 0, |all| &all.gossip.back);
        let echo = UdpSocket::bind((self.nodes[1], ECHO_PORT)).await?;
        tokio::spawn(async move {
            let mut block = [0; 64];
            while let Ok((length, from)) = echo.recv_from(&mut block).await {
                let _ = echo.send_to(&block[..length], from).await;
            }
        });
        Ok(())
    }

    /// Forwards gossip to one node, from the advertised address of the other.
    fn gossip(&self, front: &Arc<UdpSocket>, out: &Arc<UdpSocket>, to: usize, count: fn(&RelayCounters) -> &AtomicU64) {
        let [sender, node] = [self.nodes[1 - to], self.nodes[to]].map(|ip| SocketAddr::from((ip, GOSSIP_PORT)));
        let queue = queue(Arc::clone(out), node, Arc::clone(&self.carried), count);
        tokio::spawn(receive(Arc::clone(front), sender, self.delay, queue, Arc::clone(&self.carried)));
    }
}

async fn bind(ip: Ipv4Addr, port: u16) -> io::Result<Arc<UdpSocket>> {
    UdpSocket::bind((ip, port)).await.map(Arc::new)
}

/// Creates a queue that sends and counts each datagram at its delivery time.
fn queue(
    out: Arc<UdpSocket>,
    to: SocketAddr,
    carried: Arc<RelayCounters>,
    count: impl Fn(&RelayCounters) -> &AtomicU64 + Send + Sync + 'static,
) -> Queue {
    let (queue, mut queued) = mpsc::channel::<(Instant, Bytes)>(MAX_IN_FLIGHT);
    tokio::spawn(async move {
        while let Some((due, datagram)) = queued.recv().await {
            sleep_until(due).await;
            if out.send_to(&datagram, to).await.is_ok() {
                count(&carried).fetch_add(1, Ordering::Relaxed);
            }
        }
    });
    queue
}

/// Queues the datagrams of one sender.
async fn receive(
    socket: Arc<UdpSocket>,
    sender: SocketAddr,
    delay: Duration,
    queue: Queue,
    carried: Arc<RelayCounters>,
) {
    let mut block = vec![0; MAX_DATAGRAM_BYTES];
    loop {
        let Ok((length, from)) = socket.recv_from(&mut block).await else { continue };
        let datagram = (Instant::now() + delay, Bytes::copy_from_slice(&block[..length]));
        if from != sender || queue.try_send(datagram).is_err() {
            carried.dropped.fetch_add(1, Ordering::Relaxed);
        }
    }
}

impl Path {
    async fn start(self) -> io::Result<()> {
        for (port, select) in [(QUIC_PORT, self.quic), (ECHO_PORT, (|all| &all.echo) as SelectCounters)] {
            let front = bind(self.at, port).await?;
            tokio::spawn(self.clone().forward(front, port, select));
        }
        start_tcp(self).await
    }

    /// Forwards the datagrams of one port, with an upstream socket per client.
    async fn forward(self, front: Arc<UdpSocket>, port: u16, select: SelectCounters) {
        let mut clients: BTreeMap<SocketAddr, Queue> = BTreeMap::new();
        let mut block = vec![0; MAX_DATAGRAM_BYTES];
        loop {
            // An error is an ICMP message about an earlier datagram to a closed port.
            let Ok((length, from)) = front.recv_from(&mut block).await else { continue };
            let due = Instant::now() + self.delay;
            if !clients.contains_key(&from) && clients.len() < MAX_CLIENTS {
                let Ok(path) = self.open(&front, port, from, select).await else { continue };
                clients.insert(from, path);
            }
            let sent = clients.get(&from).map(|path| path.try_send((due, Bytes::copy_from_slice(&block[..length]))));
            if !matches!(sent, Some(Ok(()))) {
                self.carried.dropped.fetch_add(1, Ordering::Relaxed);
            }
        }
    }

    /// Sets up both directions for one client.
    async fn open(
        &self,
        front: &Arc<UdpSocket>,
        port: u16,
        client: SocketAddr,
        select: SelectCounters,
    ) -> io::Result<Queue> {
        let upstream = bind(self.source, 0).await?;
        let node = SocketAddr::from((self.to, port));
        let carried = || Arc::clone(&self.carried);
        let back = queue(Arc::clone(front), client, carried(), move |all| &select(all).back);
        tokio::spawn(receive(Arc::clone(&upstream), node, self.delay, back, carried()));
        Ok(queue(upstream, node, carried(), move |all| &select(all).towards))
    }
}

async fn start_tcp(path: Path) -> io::Result<()> {
    let front = TcpListener::bind((path.at, QUIC_PORT)).await?;
    tokio::spawn(async move {
        while let Ok((client, _)) = front.accept().await {
            tokio::spawn(forward_tcp(path.clone(), client));
        }
    });
    Ok(())
}

async fn forward_tcp(path: Path, client: TcpStream) {
    let Ok(node) = TcpStream::connect((path.to, QUIC_PORT)).await else { return };
    for stream in [&client, &node] {
        let _ = stream.set_nodelay(true);
    }
    let (from_client, to_client) = client.into_split();
    let (from_node, to_node) = node.into_split();
    let Path { delay, carried, tcp, .. } = path;
    tokio::spawn(forward_delayed(from_client, to_node, delay, Arc::clone(&carried), move |all| &tcp(all).towards));
    forward_delayed(from_node, to_client, delay, carried, move |all| &tcp(all).back).await;
}

/// Forwards one direction of a TCP connection, including its FIN.
async fn forward_delayed(
    mut from: OwnedReadHalf,
    mut to: OwnedWriteHalf,
    delay: Duration,
    carried: Arc<RelayCounters>,
    count: impl Fn(&RelayCounters) -> &AtomicU64,
) {
    let (queue, mut queued) = mpsc::channel::<(Instant, Bytes)>(MAX_QUEUED_READS);
    let read = async move {
        let mut block = vec![0; READ_BYTES];
        loop {
            let length = from.read(&mut block).await.unwrap_or(0);
            let bytes = Bytes::copy_from_slice(&block[..length]);
            if queue.send((Instant::now() + delay, bytes)).await.is_err() || length == 0 {
                return;
            }
        }
    };
    let write = async move {
        while let Some((due, bytes)) = queued.recv().await {
            sleep_until(due).await;
            if bytes.is_empty() || to.write_all(&bytes).await.is_err() {
                return;
            }
            count(&carried).fetch_add(1, Ordering::Relaxed);
        }
    };
    // A write error also stops the reader. Dropping `to` sends the FIN.
    let reading = tokio::spawn(read);
    write.await;
    reading.abort();
}
