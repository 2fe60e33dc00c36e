//! Measures the time to the first byte of a server-first protocol, through two agents with a high-latency path between them.
//!
//! A direct connection takes two round trips: SYN and SYN-ACK, then ACK and greeting. That value is calculated, because a relay
//! cannot delay a SYN. The mesh needs one round trip if the agents are connected: the stream header out, and the greeting back.

use std::collections::BTreeMap;
use std::io::Read;
use std::net::{Ipv4Addr, SocketAddr};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;
use std::{fmt, io};

use bytes::Bytes;
use clap::builder::TypedValueParser as _;
use serde::Serialize;
use starling_launcher::{GOSSIP_PORT, PairPlan, QUIC_PORT, loopback_address};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::tcp::{OwnedReadHalf, OwnedWriteHalf};
use tokio::net::{TcpListener, TcpStream, UdpSocket};
use tokio::sync::mpsc;
use tokio::time::{Instant, sleep_until};

use crate::binary;
use crate::loopback::{Offer, Services, agent_failures, listen, start_pair};

const GREETING: &[u8] = b"220 hello, speak\r\n";
const GREETING_TIMEOUT: Duration = Duration::from_secs(10);
/// Datagrams that measure the round-trip time of the relay.
const ECHOES: usize = 20;
/// An open connection needs one round trip, and the mesh may add one.
const MAX_MEDIAN_ROUND_TRIPS: f64 = 2.0;
/// A direct connection needs two round trips, and the mesh may add one.
const MAX_ROUND_TRIPS: f64 = 3.0;

/// Options of `starling-testbed first-byte`.
#[derive(Debug, Clone, Copy, clap::Args)]
pub struct FirstByteOptions {
    /// Round-trip time between the agents, in milliseconds.
    #[arg(long = "rtt", value_name = "MS", default_value = "40",
        value_parser = clap::value_parser!(u64).range(2..=2_000).map(Duration::from_millis))]
    pub round_trip: Duration,
    /// Connections to each of the two services, after the first one.
    #[arg(long, value_name = "N", default_value_t = 50, value_parser = clap::value_parser!(u16).range(1..=10_000))]
    pub connections: u16,
}

/// Runs the measurement. Panics if the mesh does not start.
#[track_caller]
pub fn measure(plan: &FirstByteOptions) -> FirstByteReport {
    let mut pair = PairPlan::new(binary::starling()).expect("a mesh");
    let nodes = [pair.caller.ip(), pair.server.ip()];

    // The nodes know each other only by the addresses of the relay.
    let fronts = nodes.map(|_| loopback_address().expect("a loopback address"));
    for (side, node) in [&mut pair.caller, &mut pair.server].into_iter().enumerate() {
        node.set("mesh.bind", nodes[side].to_string()).set("mesh.advertise", fronts[side].to_string());
        node.seeds(&[(fronts[0], QUIC_PORT).into()]);
    }

    let carried = Arc::new(RelayCounters::default());
    let relay = Relay { delay: plan.round_trip / 2, fronts, nodes, carried: Arc::clone(&carried) };
    let (_services, offers) = serve(relay);
    let mut failed = Vec::new();
    let path = echo(nodes[0], fronts[1], &mut failed);
    let mut agents = start_pair(pair, &offers);
    let before = RelayTraffic::of(&carried);
    // The first connection starts as soon as the caller's agent knows the services, without any warm-up.
    let firsts: Vec<_> = offers.iter().map(|offer| first_byte(agents.listeners[offer.name])).collect();
    let mut latencies = Vec::new();
    for (offer, first) in offers.iter().zip(firsts) {
        let further = (0..plan.connections).map(|_| first_byte(agents.listeners[offer.name]));
        latencies.push(ServiceLatency::new(offer, plan.round_trip, first, further.collect(), &mut failed));
    }
    let traffic = RelayTraffic::of(&carried).since(before);
    failed.extend(agent_failures(&mut agents));
    FirstByteReport::new(plan, path, latencies, traffic, failed)
}

/// Starts the relay and two server-first services.
fn serve(relay: Relay) -> (Services, Vec<Offer>) {
    Services::start(move || async move {
        relay.start().await.expect("the relay's ports are free");
        let address = listen(greet).await;
        vec![
            Offer { name: "declared", protocol: "tcp", address },
            Offer { name: "detected", protocol: "detect", address },
        ]
    })
}

/// Sends the greeting, and waits until the client closes.
async fn greet(mut stream: TcpStream) {
    if stream.write_all(GREETING).await.is_ok() {
        let _ = tokio::time::timeout(GREETING_TIMEOUT, stream.read(&mut [0])).await;
    }
}

/// Time from `connect()` to the first byte. Also checks the greeting.
fn first_byte(listener: SocketAddr) -> Result<Duration, String> {
    let failed = |what: &str, error: &std::io::Error| format!("{listener}: {what}: {error}");
    let start = Instant::now();
    let mut stream =
        std::net::TcpStream::connect_timeout(&listener, GREETING_TIMEOUT).map_err(|error| failed("connect", &error))?;
    stream.set_read_timeout(Some(GREETING_TIMEOUT)).map_err(|error| failed("connect", &error))?;
    let mut greeting = vec![0; GREETING.len()];
    stream.read_exact(&mut greeting[..1]).map_err(|error| failed("first byte", &error))?;
    let latency = start.elapsed();
    stream.read_exact(&mut greeting[1..]).map_err(|error| failed("greeting", &error))?;
    if greeting == GREETING { Ok(latency) } else { Err(format!("{listener}: wrong greeting {greeting:?}")) }
}

/// Median round-trip time of datagrams through the relay, without the mesh.
fn echo(here: Ipv4Addr, at: Ipv4Addr, failed: &mut Vec<String>) -> Duration {
    let once = || {
        let socket = std::net::UdpSocket::bind((here, 0))?;
        socket.connect((at, ECHO_PORT))?;
        socket.set_read_timeout(Some(GREETING_TIMEOUT))?;
        let start = Instant::now();
        socket.send(b"echo")?;
        socket.recv(&mut [0; 64])?;
        Ok::<_, std::io::Error>(start.elapsed())
    };
    let mut latency: Vec<Duration> = Vec::new();
    for _ in 0..ECHOES {
        match once() {
            Ok(round_trip) => latency.push(round_trip),
            Err(error) => failed.push(format!("an echo through the relay: {error}")),
        }
    }
    latency.sort_unstable();
    latency.get(latency.len() / 2).copied().unwrap_or_default()
}

/// Results of a run.
#[derive(Debug, Clone, Serialize)]
pub struct FirstByteReport {
    /// Configured round-trip time, in ms.
    pub round_trip_ms: f64,
    /// Median round-trip time of datagrams through the relay, in ms.
    pub path_ms: f64,
    /// Latencies of the services, in the order of their first connection.
    pub services: Vec<ServiceLatency>,
    /// Traffic of the relay during the measurement.
    pub carried: RelayTraffic,
    /// Error messages.
    pub failed: Vec<String>,
}

/// Time to the first byte of one service.
#[derive(Debug, Clone, Serialize)]
pub struct ServiceLatency {
    /// Service name.
    pub name: String,
    /// Value of `service.protocol`.
    pub protocol: String,
    /// Greetings received.
    pub greetings: usize,
    /// Connections opened.
    pub connections: usize,
    /// Latency of the first connection. For the first service, it may include the handshake between the agents.
    pub first: Option<Latency>,
    /// Minimum of the later connections.
    pub soonest: Option<Latency>,
    /// Median of the later connections.
    pub median: Option<Latency>,
    /// Maximum of the later connections.
    pub largest: Option<Latency>,
}

/// Time from `connect()` to the first byte.
#[derive(Debug, Clone, Copy, PartialEq, Serialize)]
pub struct Latency {
    /// In milliseconds.
    pub ms: f64,
    /// In multiples of the configured round-trip time.
    pub round_trips: f64,
}

/// Traffic of the relay: towards the server's agent, and back.
#[derive(Debug, Clone, Copy, Default, Serialize)]
pub struct RelayTraffic {
    /// Gossip datagrams.
    pub gossip: [u64; 2],
    /// QUIC datagrams.
    pub quic: [u64; 2],
    /// TCP reads on the QUIC port.
    pub tcp: [u64; 2],
    /// Datagrams dropped because a queue was full.
    pub dropped: u64,
}

impl RelayTraffic {
    fn of(carried: &RelayCounters) -> Self {
        let both =
            |passed: &DirectionCounters| [passed.towards.load(Ordering::Relaxed), passed.back.load(Ordering::Relaxed)];
        let dropped = carried.dropped.load(Ordering::Relaxed);
        Self { gossip: both(&carried.gossip), quic: both(&carried.quic), tcp: both(&carried.tcp), dropped }
    }

    fn since(self, before: Self) -> Self {
        let less = |now: [u64; 2], then: [u64; 2]| [now[0] - then[0], now[1] - then[1]];
        Self {
            gossip: less(self.gossip, before.gossip),
            quic: less(self.quic, before.quic),
            tcp: less(self.tcp, before.tcp),
            dropped: self.dropped - before.dropped,
        }
    }

    /// Each connection needs at least one packet in each direction.
    const fn covers(&self, connections: u64) -> bool {
        self.quic[0] + self.tcp[0] >= connections && self.quic[1] + self.tcp[1] >= connections
    }
}

impl Latency {
    fn new(latency: Duration, round_trip: Duration) -> Self {
        let seconds = latency.as_secs_f64();
        Self { ms: seconds * 1e3, round_trips: seconds / round_trip.as_secs_f64() }
    }
}

impl ServiceLatency {
    fn new(
        offer: &Offer,
        round_trip: Duration,
        first: Result<Duration, String>,
        further: Vec<Result<Duration, String>>,
        failed: &mut Vec<String>,
    ) -> Self {
        let connections = 1 + further.len();
        let mut keep = |greeting: Result<Duration, String>| greeting.map_err(|what| failed.push(what)).ok();
        let first = keep(first);
        let mut further: Vec<Duration> = further.into_iter().filter_map(keep).collect();
        further.sort_unstable();
        let figure = |latency: Option<&Duration>| latency.map(|latency| Latency::new(*latency, round_trip));
        Self {
            name: offer.name.to_owned(),
            protocol: offer.protocol.to_owned(),
            greetings: further.len() + usize::from(first.is_some()),
            connections,
            first: figure(first.as_ref()),
            soonest: figure(further.first()),
            median: figure(further.get(further.len() / 2)),
            largest: figure(further.last()),
        }
    }

    /// True if no first byte arrived faster than one round trip.
    fn is_delayed(&self) -> bool {
        [self.first, self.soonest].into_iter().flatten().all(|figure| figure.round_trips >= 1.0)
    }
}

impl FirstByteReport {
    fn new(
        plan: &FirstByteOptions,
        path: Duration,
        services: Vec<ServiceLatency>,
        carried: RelayTraffic,
        mut failed: Vec<String>,
    ) -> Self {
        let sooner = services.iter().filter(|service| !service.is_delayed());
        failed.extend(
            sooner.map(|service| format!("{}: a first byte arrived faster than the relay allows", service.name)),
        );
        let connections = services.iter().map(|service| service.connections as u64).sum();
        if !carried.covers(connections) {
            failed.push(format!("the relay cannot have carried {connections} connections: {carried}"));
        }
        let ms = |d: Duration| d.as_secs_f64() * 1e3;
        Self { round_trip_ms: ms(plan.round_trip), path_ms: ms(path), services, carried, failed }
    }

    /// True if all greetings arrived through the relay, however late.
    pub const fn is_valid(&self) -> bool {
        self.failed.is_empty()
    }

    /// True if the run is valid, and the mesh added at most one round trip.
    pub fn passed(&self) -> bool {
        self.is_valid()
            && self.within(|service| service.median, MAX_MEDIAN_ROUND_TRIPS)
            && self.within(|service| service.largest, MAX_ROUND_TRIPS)
    }

    /// True if a latency of each service is at most `bound` round trips.
    fn within(&self, of: impl Fn(&ServiceLatency) -> Option<Latency>, bound: f64) -> bool {
        self.services.iter().all(|service| of(service).is_some_and(|figure| figure.round_trips <= bound))
    }
}

impl fmt::Display for RelayTraffic {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { gossip, quic, tcp, dropped } = self;
        let both = |[towards, back]: &[u64; 2]| format!("{towards} out and {back} back");
        write!(f, "QUIC {}, TCP {}, gossip {}, {dropped} dropped", both(quic), both(tcp), both(gossip))
    }
}

impl fmt::Display for FirstByteReport {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { round_trip_ms, path_ms, services, carried, failed } = self;
        let verdict = |good| if good { "ok" } else { "MISSED" };
        writeln!(f, "round-trip time {round_trip_ms:.0} ms; datagrams without the mesh took {path_ms:.1} ms (median)")?;
        writeln!(f, "from connect() to the first byte of the greeting, in ms and in round trips:")?;
        writeln!(f, "{:<20} {:>14} {:>14} {:>14} {:>14}", "", "first", "minimum", "median", "maximum")?;
        for service in services {
            write!(f, "{:<20}", format!("protocol = {:?}", service.protocol))?;
            for figure in [service.first, service.soonest, service.median, service.largest] {
                let text = figure.map(|Latency { ms, round_trips }| format!("{ms:.1} = {round_trips:.2}"));
                write!(f, " {:>14}", text.as_deref().unwrap_or("none"))?;
            }
            writeln!(f, "   {} of {} greeted", service.greetings, service.connections)?;
        }
        writeln!(f, "forwarded by the relay: {carried}")?;
        writeln!(f, "limits, in round trips:")?;
        writeln!(f, "  an open connection needs 1 (stream header out, greeting back), and the mesh may add 1:")?;
        writeln!(
            f,
            "  the median is at most {MAX_MEDIAN_ROUND_TRIPS:.0}: {}",
            verdict(self.within(|service| service.median, MAX_MEDIAN_ROUND_TRIPS))
        )?;
        writeln!(f, "  a direct connection needs 2 (SYN, SYN-ACK; ACK, greeting), and the mesh may add 1:")?;
        writeln!(
            f,
            "  the maximum is at most {MAX_ROUND_TRIPS:.0}: {}",
            verdict(self.within(|service| service.largest, MAX_ROUND_TRIPS))
        )?;
        writeln!(f, "  the very first connection may include the handshake between the agents,")?;
        writeln!(f, "  so it has no limit")?;
        failed.iter().try_for_each(|what| writeln!(f, "FAILED: {what}"))
    }
}

/// Port of an echo service behind the relay.
const ECHO_PORT: u16 = 7948;
/// Queued datagrams per client and direction.
const MAX_IN_FLIGHT: usize = 2_048;
/// Client sockets per port; they are never released. Two agents use only a few.
const MAX_CLIENTS: usize = 256;
const MAX_DATAGRAM_BYTES: usize = 65_536;
const READ_BYTES: usize = 16 * 1024;
/// Limits the queue of one TCP direction to 4 MiB.
const MAX_QUEUED_READS: usize = MAX_IN_FLIGHT / 8;

/// A relay that delays UDP and TCP between two nodes by half a round trip in each direction, without reordering.
///
/// It listens on the address that each node advertises (`mesh.advertise`). It also sends from that address, because gossip accepts
/// datagrams only from the advertised one. TCP handshakes are not delayed: the kernel completes them.
#[derive(Debug)]
struct Relay {
    delay: Duration,
    /// Advertised addresses of the caller and the server.
    fronts: [Ipv4Addr; 2],
    /// Bound addresses of the caller and the server.
    nodes: [Ipv4Addr; 2],
    carried: Arc<RelayCounters>,
}

/// Forwards the connections to one node.
#[derive(Debug, Clone)]
struct Path {
    delay: Duration,
    at: Ipv4Addr,
    to: Ipv4Addr,
    /// Source address of forwarded datagrams.
    source: Ipv4Addr,
    carried: Arc<RelayCounters>,
    quic: SelectCounters,
    tcp: SelectCounters,
}

#[derive(Debug, Default)]
struct RelayCounters {
    gossip: DirectionCounters,
    /// Connections that the caller opened.
    quic: DirectionCounters,
    tcp: DirectionCounters,
    /// Connections that the server opened.
    other: DirectionCounters,
    echo: DirectionCounters,
    /// Datagrams dropped on any port.
    dropped: AtomicU64,
}

/// Number of datagrams or TCP reads.
#[derive(Debug, Default)]
struct DirectionCounters {
    towards: AtomicU64,
    back: AtomicU64,
}

/// Datagrams of one direction, each with its delivery time.
type Queue = mpsc::Sender<(Instant, Bytes)>;

type SelectCounters = fn(&RelayCounters) -> &DirectionCounters;

impl Relay {
    /// Binds the ports and starts forwarding.
    async fn start(self) -> io::Result<()> {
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

#[cfg(test)]
mod tests {
    use super::*;

    /// Latencies are in tenths of a round trip; `None` is a failed connection.
    fn report(first: Option<u64>, further: &[Option<u64>], passed: u64) -> FirstByteReport {
        let plan = FirstByteOptions { round_trip: Duration::from_millis(10), connections: 1 };
        let greeting = |tenths: &Option<u64>| tenths.map(Duration::from_millis).ok_or_else(|| "reset".to_owned());
        let address = ([127, 0, 0, 1], 1).into();
        let offer = Offer { name: "a", protocol: "tcp", address };
        let further = further.iter().map(greeting).collect();
        let mut failed = Vec::new();
        let latencies = ServiceLatency::new(&offer, plan.round_trip, greeting(&first), further, &mut failed);
        let carried = RelayTraffic { quic: [passed; 2], ..RelayTraffic::default() };
        FirstByteReport::new(&plan, plan.round_trip, vec![latencies], carried, failed)
    }

    #[test]
    fn median_and_maximum_exclude_the_first_connection() {
        let report = report(Some(90), &[Some(13), Some(30), Some(11)], 4);
        let tenths = |figure: Option<Latency>| figure.map(|figure| figure.ms.round());
        let service = &report.services[0];
        assert_eq!(
            [service.first, service.soonest, service.median, service.largest].map(tenths),
            [90.0, 11.0, 13.0, 30.0].map(Some)
        );
        assert!(report.passed(), "{report}");
    }

    #[test]
    fn high_median_or_maximum_fails() {
        for late in [[Some(11), Some(21), Some(21)], [Some(11), Some(11), Some(31)]] {
            let report = report(Some(11), &late, 4);
            assert!(report.is_valid() && !report.passed(), "{report}");
        }
    }

    #[test]
    fn missing_or_undelayed_greeting_is_invalid() {
        assert!(!report(Some(9), &[Some(11)], 2).is_valid());
        assert!(!report(Some(11), &[Some(9), Some(11)], 3).is_valid());
        assert!(!report(Some(11), &[None, Some(11)], 3).is_valid());
        assert!(!report(Some(11), &[Some(11)], 1).is_valid());
    }
}
