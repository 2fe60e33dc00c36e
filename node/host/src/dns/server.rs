//! The DNS server: its sockets, limits and counters, and lookups that wait for the listeners of a service.

mod pod;

use std::collections::{BTreeMap, VecDeque};
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, SystemTime};

use arc_swap::ArcSwap;
use hickory_proto::op::ResponseCode;
use parking_lot::Mutex;
use socket2::{Domain, Socket, Type};
use starling_proto::MeshName;
use tokio::io::{AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::net::{TcpListener, TcpSocket, TcpStream, UdpSocket};
use tokio::sync::{mpsc, oneshot};
use tokio_util::sync::CancellationToken;

use super::upstream::{Answered, Forwarded};
use super::{Aliases, RebindingGuard, Upstreams, Zone, ZoneResponse};
use crate::netns::Netns;
use crate::{capture, loopback};

/// Maximum size of a query in bytes (RFC 6891 suggests 4096).
const MAX_QUERY: usize = 4096;

/// Maximum number of concurrent queries to the host's DNS servers.
const MAX_FORWARDED: usize = 256;

/// Maximum number of TCP connections; each takes a file descriptor.
const MAX_TCP_CONNECTIONS: usize = 64;

/// Idle timeout of a TCP connection (RFC 7766, section 6.2.3: a few seconds).
const TCP_IDLE: Duration = Duration::from_secs(5);

/// Delay after a socket error such as "too many open files", to avoid a busy loop.
const ERROR_DELAY: Duration = Duration::from_millis(50);

/// Maximum number of lookups that wait for listeners.
const MAX_WAITING: usize = 256;

/// Timeout of a lookup that waits for the listeners of a service.
const OPEN_TIMEOUT: Duration = Duration::from_secs(2);

/// DNS server for the mesh's names, on a UDP and a TCP port. At a loopback address it responds to local clients only.
/// At other addresses it answers names of the mesh for everyone, but forwards no query of another host.
pub struct DnsServer {
    udp: Arc<UdpSocket>,
    tcp: TcpListener,
    handler: Arc<QueryHandler>,
}

impl DnsServer {
    /// Binds UDP and TCP to the address. Port 0 selects one that is free for both.
    pub fn bind(address: SocketAddr, zone: Zone, upstreams: Upstreams) -> io::Result<Self> {
        let tcp = if address.is_ipv4() { TcpSocket::new_v4()? } else { TcpSocket::new_v6()? };
        tcp.set_reuseaddr(true)?;
        loopback::allow_missing_address(&tcp, address.ip())?;
        tcp.bind(address)?;
        let tcp = tcp.listen(128)?;

        let udp = Socket::new(Domain::for_address(address), Type::DGRAM.nonblocking(), None)?;
        loopback::allow_missing_address(&udp, address.ip())?;
        udp.bind(&tcp.local_addr()?.into())?;
        Self::new(tcp, UdpSocket::from_std(udp.into())?, zone, upstreams)
    }

    /// Uses sockets that are already bound to the same address.
    pub fn of_sockets(
        tcp: std::net::TcpListener,
        udp: std::net::UdpSocket,
        zone: Zone,
        upstreams: Upstreams,
    ) -> io::Result<Self> {
        tcp.set_nonblocking(true)?;
        udp.set_nonblocking(true)?;
        Self::new(TcpListener::from_std(tcp)?, UdpSocket::from_std(udp)?, zone, upstreams)
    }

    fn new(tcp: TcpListener, udp: UdpSocket, zone: Zone, upstreams: Upstreams) -> io::Result<Self> {
        let own = udp.local_addr()?;
        loopback::serve_this_host(&tcp, own.ip());
        loopback::serve_this_host(&udp, own.ip());
        let handler = QueryHandler {
            serves_others: !own.ip().is_loopback(),
            ..QueryHandler::new(zone, upstreams.excluding(own))
        };
        Ok(Self { udp: Arc::new(udp), tcp, handler: Arc::new(handler) })
    }

    /// Makes the server respond with a virtual IP only if connections to that address reach the agent.
    #[must_use]
    pub fn with_on_demand_listeners(mut self, openings: Arc<OnDemandListeners>) -> Self {
        // The handler is not shared before the server runs.
        if let Some(handler) = Arc::get_mut(&mut self.handler) {
            handler.openings = Some(openings);
        }
        self
    }

    /// Replaces the default guard, which removes only the addresses of services from responses.
    #[must_use]
    pub fn with_guard(mut self, guard: Arc<RebindingGuard>) -> Self {
        if let Some(handler) = Arc::get_mut(&mut self.handler) {
            handler.guard = guard;
        }
        self
    }

    /// Answers these names instead of forwarding them.
    #[must_use]
    pub fn with_aliases(mut self, aliases: Arc<Aliases>) -> Self {
        if let Some(handler) = Arc::get_mut(&mut self.handler) {
            handler.aliases = aliases;
        }
        self
    }

    /// Counters.
    pub fn counts(&self) -> Arc<DnsCounts> {
        Arc::clone(&self.handler.counts)
    }

    /// Local address.
    pub fn local_address(&self) -> io::Result<SocketAddr> {
        self.udp.local_addr()
    }

    /// Listening sockets.
    pub fn sockets(&self) -> (&TcpListener, &UdpSocket) {
        (&self.tcp, &self.udp)
    }

    /// Runs until cancelled.
    pub async fn run(self, stop: CancellationToken) {
        tokio::select! {
            () = stop.cancelled() => {}
            () = serve_udp(&self.udp, &self.handler) => {}
            () = serve_tcp(&self.tcp, &self.handler, &stop) => {}
        }
    }
}

async fn serve_udp(socket: &Arc<UdpSocket>, handler: &Arc<QueryHandler>) {
    let mut buffer = [0; MAX_QUERY];
    loop {
        let (length, client) = match socket.recv_from(&mut buffer).await {
            Ok(received) => received,
            Err(error) => {
                tracing::debug!(%error, "the DNS socket failed to receive");
                tokio::time::sleep(ERROR_DELAY).await;
                continue;
            }
        };

        let Some(is_local) = handler.admit(client) else { continue };
        let pending = match handler.handle(&buffer[..length], is_local) {
            HandledQuery::Reply(reply) => {
                send(socket, &handler.fit(reply, &buffer[..length], client), client).await;
                continue;
            }
            HandledQuery::Nothing => continue,
            HandledQuery::Pending(pending) => pending,
        };

        let query = buffer[..length].to_vec();
        let slot = handler.enter(&handler.forwarding);
        let socket = Arc::clone(socket);
        let handler = Arc::clone(handler);
        tokio::spawn(async move {
            let forwarded = Forwarded { query: &query, over_tcp: false, was_leaving: !is_loopback(client) };
            let is_forwarded = matches!(pending, Pending::Forward);
            // `slot` completes if a newer query evicts this one.
            let reply = tokio::select! {
                reply = handler.finish(pending, forwarded) => reply,
                _ = slot => Zone::refuse(&query, ResponseCode::ServFail),
            };
            if let Some(reply) = reply {
                let reply = if is_forwarded { reply } else { handler.fit(reply, &query, client) };
                send(&socket, &reply, client).await;
            }
        });
    }
}

async fn send(socket: &UdpSocket, reply: &[u8], client: SocketAddr) {
    if let Err(error) = socket.send_to(reply, client).await {
        tracing::debug!(%error, "a DNS answer was not sent");
    }
}

async fn serve_tcp(listener: &TcpListener, handler: &Arc<QueryHandler>, stop: &CancellationToken) {
    loop {
        let (stream, client) = match listener.accept().await {
            Ok(accepted) => accepted,
            Err(error) => {
                tracing::debug!(%error, "the DNS listener failed to accept");
                tokio::time::sleep(ERROR_DELAY).await;
                continue;
            }
        };

        let Some(is_local) = handler.admit(client) else { continue };
        let slot = handler.enter(&handler.connections);
        let handler = Arc::clone(handler);
        let stop = stop.clone();
        tokio::spawn(async move {
            tokio::select! {
                // Errors of a single client are ignored.
                _ = handler.serve_connection(stream, client, is_local) => {}
                _ = slot => {}
                () = stop.cancelled() => {}
            }
        });
    }
}

enum HandledQuery {
    Reply(Vec<u8>),
    Nothing,
    /// The response needs more time.
    Pending(Pending),
}

enum Pending {
    /// Forward to the host's DNS servers.
    Forward,
    /// Send this response if the virtual IP leads into the mesh.
    Open(Vec<u8>, MeshName),
}

struct QueryHandler {
    zone: Zone,
    upstreams: Upstreams,
    /// `None` if virtual IPs always lead into the mesh.
    openings: Option<Arc<OnDemandListeners>>,
    /// The network namespace of the pod that this handler serves.
    pod: Option<Arc<Netns>>,
    aliases: Arc<Aliases>,
    guard: Arc<RebindingGuard>,
    /// Clients on other hosts get the names of the mesh.
    serves_others: bool,
    forwarding: TaskLimit,
    connections: TaskLimit,
    counts: Arc<DnsCounts>,
}

impl QueryHandler {
    fn new(zone: Zone, upstreams: Upstreams) -> Self {
        Self {
            guard: Arc::new(of_services(&zone)),
            zone,
            upstreams,
            openings: None,
            pod: None,
            aliases: Arc::default(),
            serves_others: false,
            forwarding: TaskLimit::new(MAX_FORWARDED),
            connections: TaskLimit::new(MAX_TCP_CONNECTIONS),
            counts: Arc::default(),
        }
    }

    /// Whether a client is on this host; `None` if it gets no response. Redirected queries of this host come from its other
    /// addresses.
    fn admit(&self, client: SocketAddr) -> Option<bool> {
        let is_local = is_loopback(client) || capture::is_own_address(client.ip());
        if !is_local && !self.serves_others {
            self.counts.on(QueryResult::Foreign);
            return None;
        }
        Some(is_local)
    }

    /// Takes a slot, and counts an overload if an older query or connection is evicted for it.
    fn enter(&self, limit: &TaskLimit) -> Slot {
        let (slot, made_room) = limit.enter();
        if made_room {
            self.counts.on(QueryResult::Overload);
        }
        slot
    }

    fn handle(&self, query: &[u8], is_local: bool) -> HandledQuery {
        let reply = |reply: Option<Vec<u8>>| reply.map_or(HandledQuery::Nothing, HandledQuery::Reply);
        let now = SystemTime::now();
        let mut response = self.zone.handle(query, now);
        if self.pod.is_some() && response == ZoneResponse::Forward {
            response = self.zone.handle_searched(query, now).unwrap_or(response);
        }

        match response {
            ZoneResponse::Reply(reply, code) => {
                self.counts.on(QueryResult::of(code));
                HandledQuery::Reply(reply)
            }
            ZoneResponse::Agent(reply) => HandledQuery::Reply(reply),
            ZoneResponse::Address(address, name) => {
                // A withheld name is checked again, because the redirect may have returned or its port may be free.
                if is_local && self.openings.as_ref().is_some_and(|openings| openings.get(&name) != Some(true)) {
                    return HandledQuery::Pending(Pending::Open(address, name));
                }

                self.counts.on(QueryResult::Answered);
                HandledQuery::Reply(address)
            }
            ZoneResponse::Forward if is_local => HandledQuery::Pending(Pending::Forward),
            ZoneResponse::Forward => {
                self.counts.on(QueryResult::Foreign);
                reply(Zone::refuse(query, ResponseCode::Refused))
            }
            ZoneResponse::Ignore => {
                self.counts.on(QueryResult::Rejected);
                HandledQuery::Nothing
            }
        }
    }

    /// Truncates a response of the zone for UDP. The client then asks the same server over TCP, which must be redirected too.
    fn fit(&self, reply: Vec<u8>, query: &[u8], client: SocketAddr) -> Vec<u8> {
        let length = reply.len();
        let reply = Zone::fit(reply, query);
        if reply.len() < length && self.upstreams.are_redirected() {
            capture::expect_tcp_query(client.is_ipv4());
        }
        reply
    }

    async fn finish(&self, pending: Pending, forwarded: Forwarded<'_>) -> Option<Vec<u8>> {
        match pending {
            Pending::Forward => self.forward(forwarded).await,
            Pending::Open(reply, name) => {
                self.counts.on(QueryResult::Answered);
                let known = match &self.openings {
                    Some(openings) => openings.open(&name).await,
                    None => Some(true),
                };
                match known {
                    Some(true) => Some(reply),
                    Some(false) => Zone::without_address(forwarded.query),
                    None => Zone::refuse(forwarded.query, ResponseCode::ServFail),
                }
            }
        }
    }

    async fn serve_connection(&self, mut stream: TcpStream, client: SocketAddr, is_local: bool) -> io::Result<()> {
        let mut query = Vec::new();
        loop {
            let length = tokio::time::timeout(TCP_IDLE, stream.read_u16()).await??;
            if usize::from(length) > MAX_QUERY && self.pod.is_none() {
                self.counts.on(QueryResult::Rejected);
                return Ok(());
            }
            query.resize(length.into(), 0);
            tokio::time::timeout(TCP_IDLE, stream.read_exact(&mut query)).await??;

            if let Some(netns) = &self.pod
                && !self.zone.is_asked(&query)
            {
                return self.relay(stream, &query, netns).await;
            }

            let reply = match self.handle(&query, is_local) {
                HandledQuery::Reply(reply) => Some(reply),
                HandledQuery::Nothing => None,
                HandledQuery::Pending(pending) => {
                    let forwarded = Forwarded { query: &query, over_tcp: true, was_leaving: !is_loopback(client) };
                    self.finish(pending, forwarded).await
                }
            };
            let Some(reply) = reply else { return Ok(()) };
            write_message(&mut stream, &reply).await?;
        }
    }

    /// A response of the host's DNS servers, without addresses that lead into the mesh.
    fn guarded(&self, reply: Vec<u8>) -> Option<Vec<u8>> {
        let guarded = self.guard.filter(reply, self.zone.suffix());
        if guarded.as_ref().is_none_or(|(_, removed)| *removed) {
            self.counts.on(QueryResult::Rebinding);
        }
        guarded.map(|(reply, _)| reply)
    }

    async fn forward(&self, forwarded: Forwarded<'_>) -> Option<Vec<u8>> {
        let query = forwarded.query;
        if self.zone.is_expanded(query, &self.upstreams.search(), SystemTime::now()) {
            self.counts.on(QueryResult::Forwarded);
            // The client will also query the service's name itself.
            let found = self.upstreams.ask_expanded(forwarded).await;
            return found.and_then(|reply| self.guarded(reply)).or_else(|| Zone::refuse(query, ResponseCode::NXDomain));
        }
        if let Some(reply) = self.aliases.respond(query).await {
            self.counts.on(QueryResult::Answered);
            return Some(reply);
        }

        match self.upstreams.ask(forwarded).await {
            Answered::Reply(reply) => {
                self.counts.on(QueryResult::Forwarded);
                self.guarded(reply).or_else(|| Zone::refuse(query, ResponseCode::ServFail))
            }
            Answered::NoReply => {
                self.counts.on(QueryResult::Unanswered);
                Zone::refuse(query, ResponseCode::ServFail)
            }
            Answered::NobodyToAsk => {
                self.counts.on(QueryResult::Rejected);
                Zone::refuse(query, ResponseCode::Refused)
            }
        }
    }
}

/// Writes a message with its length (RFC 1035, section 4.2.2).
async fn write_message(stream: &mut (impl AsyncWrite + Unpin), message: &[u8]) -> io::Result<()> {
    let length = u16::try_from(message.len()).map_err(|_| io::ErrorKind::InvalidData)?;
    let framed = [&length.to_be_bytes()[..], message].concat();
    tokio::time::timeout(TCP_IDLE, stream.write_all(&framed)).await?
}

/// Only this agent gives out addresses of services.
fn of_services(zone: &Zone) -> RebindingGuard {
    let range = zone.range();
    RebindingGuard::new(&[], Box::new(move |address| matches!(address, IpAddr::V4(address) if range.contains(address))))
}

fn is_loopback(client: SocketAddr) -> bool {
    client.ip().to_canonical().is_loopback()
}

/// Counters of DNS queries by result: `starling_dns_queries_total{result}`.
#[derive(Debug, Default)]
pub struct DnsCounts([AtomicU64; QueryResult::ALL.len()]);

impl DnsCounts {
    fn on(&self, result: QueryResult) {
        if let Some(count) = self.0.get(result as usize) {
            count.fetch_add(1, Ordering::Relaxed);
        }
    }

    /// Publishes the sum of several servers' counters with the macros of `metrics`.
    pub fn publish<'a>(servers: &(impl Iterator<Item = &'a Self> + Clone)) {
        for (result, label) in QueryResult::ALL {
            let count = servers.clone().filter_map(|counts| counts.0.get(result as usize));
            let sum = count.map(|count| count.load(Ordering::Relaxed)).sum();
            metrics::counter!("starling_dns_queries_total", "result" => label).absolute(sum);
        }
    }
}

#[derive(Debug, Clone, Copy)]
enum QueryResult {
    Answered,
    NoName,
    Rejected,
    Forwarded,
    /// No DNS server of the host responded.
    Unanswered,
    /// Sent by another host.
    Foreign,
    Overload,
    /// A DNS server of the host responded with an address that leads into the mesh.
    Rebinding,
}

impl QueryResult {
    const ALL: [(Self, &'static str); 8] = [
        (Self::Answered, "answered"),
        (Self::NoName, "no_name"),
        (Self::Rejected, "rejected"),
        (Self::Forwarded, "forwarded"),
        (Self::Unanswered, "unanswered"),
        (Self::Foreign, "foreign"),
        (Self::Overload, "overload"),
        (Self::Rebinding, "rebinding"),
    ];

    /// Result for a response of the zone.
    const fn of(code: ResponseCode) -> Self {
        match code {
            ResponseCode::NoError => Self::Answered,
            ResponseCode::NXDomain => Self::NoName,
            _ => Self::Rejected,
        }
    }
}

/// Limits concurrent tasks. At the limit, the oldest task is evicted: it is the least likely to get a response, and one
/// program cannot take all slots.
#[derive(Debug)]
struct TaskLimit {
    max_tasks: usize,
    /// Oldest first. Closed once the task has ended.
    running: Mutex<VecDeque<oneshot::Sender<()>>>,
}

/// The slot of a task, free once this is dropped. Completes when another task takes the slot.
type Slot = oneshot::Receiver<()>;

impl TaskLimit {
    fn new(max_tasks: usize) -> Self {
        Self { max_tasks, running: Mutex::default() }
    }

    /// Returns a slot, and whether another task was evicted for it.
    fn enter(&self) -> (Slot, bool) {
        let mut running = self.running.lock();
        if running.len() >= self.max_tasks {
            running.retain(|task| !task.is_closed());
        }
        let oldest = if running.len() >= self.max_tasks { running.pop_front() } else { None };
        let made_room = oldest.is_some_and(|task| task.send(()).is_ok());

        let (task, slot) = oneshot::channel();
        running.push_back(task);
        (slot, made_room)
    }
}

/// Tracks whether the virtual IPs of services lead into the mesh on this host.
///
/// With a redirect they all do. Without it, the agent opens listeners when a program looks up a service, since each
/// listener takes a port that another program may need.
#[derive(Debug)]
pub struct OnDemandListeners {
    known: ArcSwap<BTreeMap<MeshName, bool>>,
    wanted: mpsc::Sender<ListenerRequest>,
}

impl OnDemandListeners {
    /// Also returns the receiver of requests.
    pub fn new() -> (Arc<Self>, mpsc::Receiver<ListenerRequest>) {
        let (wanted, openings) = mpsc::channel(MAX_WAITING);
        (Arc::new(Self { known: ArcSwap::default(), wanted }), openings)
    }

    /// Sets for each known name whether its virtual IP leads into the mesh.
    pub fn set(&self, known: BTreeMap<MeshName, bool>) {
        self.known.store(Arc::new(known));
    }

    /// `None` if listeners must be requested first.
    pub fn get(&self, name: &MeshName) -> Option<bool> {
        self.known.load().get(name).copied()
    }

    /// Waits until the state is known; `None` after a timeout.
    pub async fn open(&self, name: &MeshName) -> Option<bool> {
        let (done, finished) = oneshot::channel();
        if self.wanted.try_send(ListenerRequest { name: name.clone(), done }).is_err() {
            return None;
        }
        let _dropped = tokio::time::timeout(OPEN_TIMEOUT, finished).await;
        self.get(name)
    }
}

/// A program looked up a name without listeners, or a withheld one.
#[derive(Debug)]
pub struct ListenerRequest {
    /// The service or instance.
    pub name: MeshName,
    /// Drop it after calling [`OnDemandListeners::set`].
    pub done: oneshot::Sender<()>,
}

#[cfg(test)]
mod tests {
    use std::net::Ipv4Addr;

    use hickory_proto::op::{Message, MessageType, OpCode, Query};
    use hickory_proto::rr::rdata::A;
    use hickory_proto::rr::{Name, RData, Record, RecordType};

    use super::*;
    use crate::dns::virtual_ip::tests::offered;
    use crate::dns::{VirtualIpRange, VirtualIpTable};

    #[test]
    fn oldest_task_makes_room_only_at_the_limit() {
        let limit = TaskLimit::new(2);
        let ((mut first, _), (second, _)) = (limit.enter(), limit.enter());
        drop(second);
        let (mut third, made_room) = limit.enter();
        assert!(!made_room && first.try_recv().is_err(), "the second task has ended");
        let (_fourth, made_room) = limit.enter();
        assert!(made_room && first.try_recv().is_ok() && third.try_recv().is_err());
    }

    const DEADLINE: Duration = Duration::from_secs(10);

    fn start(upstreams: Upstreams) -> (SocketAddr, CancellationToken) {
        let vips = Arc::new(VirtualIpTable::in_memory(VirtualIpRange::default()));
        vips.observe(&["orders".parse().unwrap()], SystemTime::now());
        let zone = Zone::try_new("mesh", vips).unwrap();
        // The port that the kernel chooses for TCP may be in use for UDP.
        let bind_both = |_| {
            let tcp = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
            std::net::UdpSocket::bind(tcp.local_addr().unwrap()).ok().map(|udp| (tcp, udp))
        };
        let (tcp, udp) = (0..16).find_map(bind_both).unwrap();
        let server = DnsServer::of_sockets(tcp, udp, zone, upstreams).unwrap();
        let address = server.local_address().unwrap();
        let stop = CancellationToken::new();
        tokio::spawn(server.run(stop.clone()));
        (address, stop)
    }

    fn query(name: &str) -> Vec<u8> {
        let mut message = Message::new(99, MessageType::Query, OpCode::Query);
        message.add_query(Query::query(Name::from_ascii(name).unwrap(), RecordType::A));
        message.to_vec().unwrap()
    }

    async fn by_udp(server: SocketAddr, query: &[u8]) -> Message {
        let socket = UdpSocket::bind("127.0.0.1:0").await.unwrap();
        socket.send_to(query, server).await.unwrap();
        let mut reply = [0; 2048];
        let received = tokio::time::timeout(DEADLINE, socket.recv(&mut reply)).await.expect("a reply in time").unwrap();
        Message::from_vec(&reply[..received]).unwrap()
    }

    async fn by_tcp(server: SocketAddr, query: &[u8]) -> Message {
        let mut stream = TcpStream::connect(server).await.unwrap();
        stream.write_u16(query.len().try_into().unwrap()).await.unwrap();
        stream.write_all(query).await.unwrap();
        let mut reply = vec![0; stream.read_u16().await.unwrap().into()];
        stream.read_exact(&mut reply).await.unwrap();
        Message::from_vec(&reply).unwrap()
    }

    /// A DNS server that returns the same address for every name, over UDP and TCP.
    async fn resolver() -> SocketAddr {
        resolver_with(Ipv4Addr::new(192, 0, 2, 1)).await
    }

    async fn resolver_with(found: Ipv4Addr) -> SocketAddr {
        let tcp = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = tcp.local_addr().unwrap();
        let udp = UdpSocket::bind(address).await.unwrap();
        let answer = move |bytes: &[u8]| {
            let mut message = Message::from_vec(bytes).unwrap().into_response();
            let name = message.queries[0].name().clone();
            message.add_answer(Record::from_rdata(name, 60, RData::A(A(found))));
            message.to_vec().unwrap()
        };
        tokio::spawn(async move {
            let mut buffer = [0; 2048];
            while let Ok((length, client)) = udp.recv_from(&mut buffer).await {
                // A forged response with another id, then the real one.
                let mut forged = answer(&buffer[..length]);
                forged[0] ^= 0xff;
                udp.send_to(&forged, client).await.unwrap();
                udp.send_to(&answer(&buffer[..length]), client).await.unwrap();
            }
        });
        tokio::spawn(async move {
            while let Ok((mut stream, _)) = tcp.accept().await {
                let mut query = vec![0; stream.read_u16().await.unwrap().into()];
                stream.read_exact(&mut query).await.unwrap();
                let reply = answer(&query);
                stream.write_u16(reply.len().try_into().unwrap()).await.unwrap();
                stream.write_all(&reply).await.unwrap();
            }
        });
        address
    }

    #[tokio::test]
    async fn service_resolves_over_udp_and_tcp() {
        let (server, _stop) = start(Upstreams::Refuse);
        for answer in [by_udp(server, &query("orders.mesh.")).await, by_tcp(server, &query("orders.mesh.")).await] {
            assert_eq!(answer.metadata.id, 99);
            assert_eq!(answer.answers.len(), 1);
        }
    }

    #[tokio::test]
    async fn other_names_are_refused_without_upstreams() {
        let (server, _stop) = start(Upstreams::Refuse);
        assert_eq!(by_udp(server, &query("example.com.")).await.metadata.response_code, ResponseCode::Refused);
    }

    #[tokio::test]
    async fn other_names_are_forwarded() {
        let (server, _stop) = start(Upstreams::Servers(vec![resolver().await]));
        for answer in [by_udp(server, &query("example.com.")).await, by_tcp(server, &query("example.com.")).await] {
            assert_eq!(answer.metadata.id, 99);
            assert_eq!(answer.answers.len(), 1);
        }
    }

    #[tokio::test]
    async fn other_name_gets_no_address_of_a_service() {
        let (server, _stop) = start(Upstreams::Servers(vec![resolver_with(Ipv4Addr::new(127, 77, 3, 4)).await]));
        for answer in [by_udp(server, &query("page.example.")).await, by_tcp(server, &query("page.example.")).await] {
            assert_eq!((answer.metadata.response_code, answer.answers.len()), (ResponseCode::NoError, 0));
        }
    }

    #[tokio::test]
    async fn unreachable_resolver_is_skipped() {
        let gone = {
            let closed = UdpSocket::bind("127.0.0.1:0").await.unwrap();
            closed.local_addr().unwrap()
        };
        let (server, _stop) = start(Upstreams::Servers(vec![gone, resolver().await]));
        assert_eq!(by_udp(server, &query("example.com.")).await.answers.len(), 1);
        let (server, _stop) = start(Upstreams::Servers(vec![gone]));
        assert_eq!(by_udp(server, &query("example.com.")).await.metadata.response_code, ResponseCode::ServFail);
    }

    #[tokio::test]
    async fn upstreams_come_from_resolv_conf() {
        let file = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(file.path(), "nameserver 192.0.2.7\n").unwrap();
        let (server, _stop) = start(Upstreams::system(file.path(), VirtualIpRange::default()));
        // Without our entry in the file, no client uses us as a resolver, and queries are not forwarded.
        assert_eq!(by_udp(server, &query("example.com.")).await.metadata.response_code, ResponseCode::Refused);
    }

    #[tokio::test]
    async fn clients_of_other_hosts_get_no_response() {
        let (server, _stop) = start(Upstreams::Refuse);
        let desk_is_local = |address: &str| {
            let vips = Arc::new(VirtualIpTable::in_memory(VirtualIpRange::default()));
            let desk = QueryHandler {
                zone: Zone::try_new("mesh", vips).unwrap(),
                upstreams: Upstreams::Refuse,
                openings: None,
                pod: None,
                aliases: Arc::default(),
                guard: Arc::new(RebindingGuard::new(&[], Box::new(|_| false))),
                serves_others: false,
                forwarding: TaskLimit::new(1),
                connections: TaskLimit::new(1),
                counts: Arc::default(),
            };
            desk.admit(address.parse().unwrap()).is_some()
        };
        assert!(desk_is_local(&server.to_string()));
        assert!(desk_is_local("[::1]:53"));
        assert!(desk_is_local("[::ffff:127.0.0.1]:53"));
        assert!(!desk_is_local("192.0.2.7:53"));
    }

    #[tokio::test]
    async fn failing_resolver_is_followed_by_the_next_one() {
        let failing = {
            let (server, stop) = start(Upstreams::Servers(vec![]));
            // This server refuses foreign names while the test runs.
            drop(stop);
            server
        };
        let (server, _stop) = start(Upstreams::Servers(vec![failing, resolver().await]));
        assert_eq!(by_udp(server, &query("example.com.")).await.answers.len(), 1);
        let (server, _stop) = start(Upstreams::Servers(vec![failing]));
        assert_eq!(by_udp(server, &query("example.com.")).await.metadata.response_code, ResponseCode::Refused);
    }

    #[tokio::test]
    async fn unanswered_lookups_of_one_program_do_not_stop_others() {
        let resolver = UdpSocket::bind("127.0.0.1:0").await.unwrap();
        let (server, _stop) = start(Upstreams::Servers(vec![resolver.local_addr().unwrap()]));
        let crawler = UdpSocket::bind("127.0.0.1:0").await.unwrap();
        let mut buffer = [0; 2048];
        for _ in 0..=MAX_FORWARDED {
            crawler.send_to(&query("silent.example."), server).await.unwrap();
            // The query has been forwarded, and gets no response.
            tokio::time::timeout(DEADLINE, resolver.recv(&mut buffer)).await.expect("a query in time").unwrap();
        }
        let answer = async {
            let (length, client) = resolver.recv_from(&mut buffer).await.unwrap();
            let mut message = Message::from_vec(&buffer[..length]).unwrap().into_response();
            let name = message.queries[0].name().clone();
            message.add_answer(Record::from_rdata(name, 60, RData::A(A(Ipv4Addr::new(192, 0, 2, 1)))));
            resolver.send_to(&message.to_vec().unwrap(), client).await.unwrap();
        };
        let question = query("example.com.");
        let (answered, ()) = tokio::join!(by_udp(server, &question), answer);
        assert_eq!(answered.answers.len(), 1);
        // The oldest lookup made room.
        let mut reply = [0; 2048];
        let length = tokio::time::timeout(DEADLINE, crawler.recv(&mut reply)).await.expect("a reply in time").unwrap();
        assert_eq!(Message::from_vec(&reply[..length]).unwrap().metadata.response_code, ResponseCode::ServFail);
    }

    #[test]
    fn server_is_not_its_own_upstream() {
        let own = "127.0.0.1:53".parse().unwrap();
        let text = |upstreams: Upstreams| match upstreams.excluding(own) {
            Upstreams::Servers(servers) => servers,
            _ => Vec::new(),
        };
        let other: SocketAddr = "10.0.0.2:53".parse().unwrap();
        assert_eq!(text(Upstreams::Servers(vec![own, other])), [other]);
    }

    #[tokio::test]
    async fn service_resolves_only_if_its_address_leads_into_the_mesh() {
        let vips = Arc::new(VirtualIpTable::in_memory(VirtualIpRange::default()));
        vips.observe(&["orders".parse().unwrap(), "web".parse().unwrap()], SystemTime::now());
        let zone = Zone::try_new("mesh", vips).unwrap();
        let (openings, mut looked_up) = OnDemandListeners::new();
        let server = DnsServer::bind("127.0.0.1:0".parse().unwrap(), zone, Upstreams::Refuse).unwrap();
        let address = server.local_address().unwrap();
        tokio::spawn(server.with_on_demand_listeners(Arc::clone(&openings)).run(CancellationToken::new()));
        tokio::spawn(async move {
            // Another program uses the port of `web`.
            while let Some(opening) = looked_up.recv().await {
                let leads = opening.name.service.name() == "orders";
                openings.set([(opening.name, leads)].into());
            }
        });
        for _ in 0..2 {
            assert_eq!(by_udp(address, &query("orders.mesh.")).await.answers.len(), 1);
        }
        for _ in 0..2 {
            let answer = by_tcp(address, &query("web.mesh.")).await;
            assert_eq!((answer.metadata.response_code, answer.answers.len()), (ResponseCode::NoError, 0));
        }
    }

    #[tokio::test]
    async fn long_list_of_instances_is_truncated_over_udp_and_complete_over_tcp() {
        let vips = Arc::new(VirtualIpTable::in_memory(VirtualIpRange::default()));
        vips.observe(&["db".parse().unwrap()], SystemTime::now());
        vips.set_services(offered(&[("db", &[5432; 111])]), SystemTime::now());
        let zone = Zone::try_new("mesh", vips).unwrap();
        let server = DnsServer::bind("127.0.0.1:0".parse().unwrap(), zone, Upstreams::Refuse).unwrap();
        let address = server.local_address().unwrap();
        tokio::spawn(server.run(CancellationToken::new()));

        let mut message = Message::new(99, MessageType::Query, OpCode::Query);
        message.add_query(Query::query(
            Name::from_ascii("_5432._tcp._instances.db.default.mesh.").unwrap(),
            RecordType::SRV,
        ));
        let query = message.to_vec().unwrap();

        let truncated = by_udp(address, &query).await;
        assert!(truncated.metadata.truncation && truncated.answers.is_empty());

        let complete = by_tcp(address, &query).await;
        assert!(!complete.metadata.truncation);
        assert_eq!(complete.answers.len(), 111);
    }

    #[tokio::test]
    async fn redirected_query_is_not_forwarded_to_a_local_server() {
        let file = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(file.path(), "nameserver 127.0.0.1\nnameserver 192.0.2.7\n").unwrap();
        let Upstreams::System(system) = Upstreams::of_host(file.path(), VirtualIpRange::default()) else {
            unreachable!()
        };
        let servers = |was_leaving| system.servers(was_leaving).iter().map(ToString::to_string).collect::<Vec<_>>();
        assert_eq!(servers(false), ["127.0.0.1:53", "192.0.2.7:53"]);
        assert_eq!(servers(true), ["192.0.2.7:53"]);
    }

    #[tokio::test]
    async fn server_stops_when_cancelled() {
        let (server, stop) = start(Upstreams::Refuse);
        stop.cancel();
        let until_refused = async { while TcpStream::connect(server).await.is_ok() {} };
        tokio::time::timeout(DEADLINE, until_refused).await.expect("the port is closed");
    }
}
