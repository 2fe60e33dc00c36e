//! The host's DNS servers, for names outside the mesh: queried in turn, moving on before the client times out.

use std::collections::BTreeMap;
use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use parking_lot::Mutex;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpSocket, UdpSocket};
use tokio::time::Instant;

use super::VirtualIpRange;
use crate::capture::ResolvConf;
use crate::{capture, dial};

/// Timeout for a service's name with a search domain appended, so that a dead server does not delay the service.
const EXPANDED_TIMEOUT: Duration = Duration::from_millis(500);

/// Time for which a server without a response counts as dead, for such names.
const DEAD_FOR: Duration = Duration::from_secs(10);

/// Maximum number of servers queried for one name; glibc uses three.
const MAX_SERVERS: usize = 3;

/// Interval at which `resolv.conf` is read again.
const RELOAD_INTERVAL: Duration = Duration::from_secs(1);

const MAX_REPLY: usize = 65_535;

/// Size of a message's header (RFC 1035, section 4.1.1).
const HEADER: usize = 12;
/// Response code of a server that cannot interpret the query.
const FORMAT_ERROR: u8 = 1;

/// Timeout of one server. Two of them fit into glibc's default timeout of 5 s.
const SERVER_TIMEOUT: Duration = Duration::from_secs(2);
/// Time for which a server that did not respond recently is queried alone: short, but longer than a round trip.
const SILENT_DELAY: Duration = Duration::from_millis(100);
/// Time for which a server without a response counts as silent.
const SILENT_FOR: Duration = Duration::from_secs(10);

/// DNS servers for names outside the mesh.
pub enum Upstreams {
    /// None: queries are refused.
    Refuse,
    /// These servers.
    Servers(Vec<SocketAddr>),
    /// The other servers in `resolv.conf`; none while neither our entry nor a redirect sends queries here.
    System(SystemResolvers),
}

/// Servers from `resolv.conf`, which is read again every second.
pub struct SystemResolvers {
    path: PathBuf,
    range: VirtualIpRange,
    /// Use the servers even without our entry before them.
    always: bool,
    /// Our own address, to be excluded.
    own: Option<SocketAddr>,
    /// Set while a redirect sends the queries for all servers of `resolv.conf` to the agent.
    stands_in: Arc<AtomicBool>,
    read: Mutex<Option<(Instant, Arc<ResolvConf>)>>,
    /// Time of the last query that no server answered.
    dead_since: Mutex<Option<Instant>>,
    silent: SilentServers,
}

/// A query for a name outside the mesh.
#[derive(Clone, Copy)]
pub(super) struct Forwarded<'a> {
    pub(super) query: &'a [u8],
    pub(super) over_tcp: bool,
    /// Redirected here on its way to a server on another host.
    pub(super) was_leaving: bool,
}

impl Upstreams {
    /// The host's DNS servers, from the `resolv.conf` that [`crate::capture`] modifies.
    pub fn system(path: &Path, range: VirtualIpRange) -> Self {
        Self::System(SystemResolvers::new(path, range, false))
    }

    /// The servers of this file, even without our entry, for programs in another network namespace.
    pub fn of_host(path: &Path, range: VirtualIpRange) -> Self {
        Self::System(SystemResolvers::new(path, range, true))
    }

    /// `flag` is set while a redirect sends queries for all servers of `resolv.conf` here.
    #[must_use]
    pub fn with_redirect_flag(mut self, flag: &Arc<AtomicBool>) -> Self {
        if let Self::System(system) = &mut self {
            system.stands_in = Arc::clone(flag);
        }
        self
    }

    /// Excludes the server itself, which listens there.
    #[must_use]
    pub(super) fn excluding(mut self, own: SocketAddr) -> Self {
        match &mut self {
            Self::Refuse => {}
            Self::Servers(servers) => servers.retain(|server| !is_same(own, *server)),
            Self::System(system) => system.own = Some(own),
        }
        self
    }

    /// Whether queries for these servers are redirected here.
    pub(super) fn are_redirected(&self) -> bool {
        matches!(self, Self::System(system) if system.stands_in.load(Ordering::Relaxed))
    }

    /// Search domains of this host.
    pub(super) fn search(&self) -> Vec<String> {
        if let Self::System(system) = self { system.current().search.clone() } else { Vec::new() }
    }

    /// Queries the servers in turn until one responds.
    pub(super) async fn ask(&self, forwarded: Forwarded<'_>) -> Answered {
        let (mut servers, client_timeout, silent) = match self {
            Self::Refuse => return Answered::NobodyToAsk,
            Self::Servers(servers) => (servers.clone(), ResolvConf::DEFAULT_TIMEOUT, &SilentServers::default()),
            Self::System(system) => (system.servers(forwarded.was_leaving), system.current().timeout(), &system.silent),
        };
        servers.truncate(MAX_SERVERS);

        let Forwarded { query, over_tcp, .. } = forwarded;
        let exchange = async |server| {
            if over_tcp { ask_by_tcp(server, query).await } else { ask_by_udp(server, query).await }
        };
        ask_in_turn(&servers, client_timeout, silent, exchange).await
    }

    /// Queries a service's name with a search domain appended. `None` unless it is found quickly.
    pub(super) async fn ask_expanded(&self, forwarded: Forwarded<'_>) -> Option<Vec<u8>> {
        let Self::System(SystemResolvers { dead_since, .. }) = self else { return None };
        let is_dead = |since: Instant| since.elapsed() < DEAD_FOR;
        if dead_since.lock().is_some_and(is_dead) {
            return None;
        }

        let answered = tokio::time::timeout(EXPANDED_TIMEOUT, self.ask(forwarded)).await;
        let is_dead = matches!(answered, Err(_) | Ok(Answered::NoReply));
        *dead_since.lock() = is_dead.then(Instant::now);
        match answered {
            Ok(Answered::Reply(reply)) if !is_failure(&reply) => Some(reply),
            _ => None,
        }
    }
}

/// Whether a query to `server` would reach a socket bound to `own`.
fn is_same(own: SocketAddr, server: SocketAddr) -> bool {
    let same = own.ip() == server.ip() || (own.ip().is_unspecified() && server.ip().is_loopback());
    same && own.port() == server.port()
}

impl SystemResolvers {
    fn new(path: &Path, range: VirtualIpRange, always: bool) -> Self {
        Self {
            path: path.to_owned(),
            range,
            always,
            own: None,
            stands_in: Arc::default(),
            read: Mutex::new(None),
            dead_since: Mutex::new(None),
            silent: SilentServers::default(),
        }
    }

    fn current(&self) -> Arc<ResolvConf> {
        let mut read = self.read.lock();
        match &*read {
            Some((at, conf)) if at.elapsed() < RELOAD_INTERVAL => Arc::clone(conf),
            _ => {
                let text = std::fs::read_to_string(&self.path).unwrap_or_default();
                let conf = Arc::new(ResolvConf::parse(&text));
                *read = Some((Instant::now(), Arc::clone(&conf)));
                conf
            }
        }
    }

    /// Returns the servers to query. `was_leaving` means that the query was redirected on its way to another host.
    ///
    /// Such a query skips local servers if there are remote ones. A local server may have sent it, so it would loop.
    pub(super) fn servers(&self, was_leaving: bool) -> Vec<SocketAddr> {
        let conf = self.current();
        // systemd-resolved forwards to the configured servers, so forwarding to it would loop.
        let stands_in = self.stands_in.load(Ordering::Relaxed) && !conf.is_resolved_stub();
        if !(was_leaving || conf.has_our_lines || self.always || stands_in) {
            return Vec::new();
        }

        let mut servers = conf.servers(self.range);
        servers.retain(|server| self.own.is_none_or(|own| !is_same(own, *server)));
        if was_leaving && servers.iter().any(|server| !server.ip().is_loopback()) {
            servers.retain(|server| !server.ip().is_loopback());
        }
        servers
    }
}

/// Sends a query, and waits for its response. Each query has its own socket, so that a forged response must also match its
/// port (RFC 5452, section 9.2).
async fn ask_by_udp(server: SocketAddr, query: &[u8]) -> io::Result<Vec<u8>> {
    let any: IpAddr = if server.is_ipv4() { Ipv4Addr::UNSPECIFIED.into() } else { Ipv6Addr::UNSPECIFIED.into() };
    let socket = std::net::UdpSocket::bind((any, 0))?;
    // Prevents a redirect back to the agent.
    capture::mark_as_agent(&socket)?;
    socket.set_nonblocking(true)?;
    let socket = UdpSocket::from_std(socket)?;
    socket.connect(server).await?;

    let sent_query = with_new_id(query);
    socket.send(&sent_query).await?;
    let mut reply = vec![0; MAX_REPLY];
    loop {
        let length = socket.recv(&mut reply).await?;
        // A forged response does not end the query: the real one may follow.
        if is_reply(&reply[..length], &sent_query) {
            reply.truncate(length);
            reply[..2].copy_from_slice(&query[..2]);
            return Ok(reply);
        }
    }
}

async fn ask_by_tcp(server: SocketAddr, query: &[u8]) -> io::Result<Vec<u8>> {
    let too_long = |_| io::Error::from(io::ErrorKind::InvalidInput);
    let socket = dial::open(server)?;
    capture::mark_as_agent(&socket)?;
    let mut stream = TcpSocket::from_std_stream(socket.into()).connect(server).await?;

    let sent_query = with_new_id(query);
    let length = u16::try_from(sent_query.len()).map_err(too_long)?;
    stream.write_all(&[&length.to_be_bytes()[..], &sent_query].concat()).await?;
    let length = stream.read_u16().await?;
    let mut reply = vec![0; length.into()];
    stream.read_exact(&mut reply).await?;
    if !is_reply(&reply, &sent_query) {
        return Err(io::ErrorKind::InvalidData.into());
    }
    reply[..2].copy_from_slice(&query[..2]);
    Ok(reply)
}

/// Copies a query, with a random ID. The slicing cannot panic: `query` was decoded before, so it has a header.
fn with_new_id(query: &[u8]) -> Vec<u8> {
    let mut copy = query.to_vec();
    copy[..2].copy_from_slice(&rand::random::<[u8; 2]>());
    copy
}

/// Whether a message responds to this query. Its id and its question must match (RFC 5452, section 9.1); the kernel has
/// compared the addresses and ports.
fn is_reply(message: &[u8], query: &[u8]) -> bool {
    let [id @ .., flags, code] = message.first_chunk::<4>().copied().unwrap_or_default();
    if message.len() < HEADER || id != query[..2] || flags & 0x80 == 0 {
        return false;
    }
    // A server that cannot read the query repeats no question.
    let is_unread = code & 0x0f == FORMAT_ERROR && message[4..HEADER] == [0; 8];
    let expected = question(query);
    is_unread || (expected.is_some() && question(message) == expected)
}

/// The name in lower case, type and class of the only question.
fn question(message: &[u8]) -> Option<(Vec<u8>, &[u8])> {
    if message.get(4..6)? != [0, 1] {
        return None;
    }
    let mut end = HEADER;
    while let length @ 1.. = *message.get(end)? {
        end += 1 + usize::from(length);
    }
    Some((message[HEADER..=end].to_ascii_lowercase(), message.get(end + 1..end + 5)?))
}

/// Servers that did not respond recently.
#[derive(Debug, Default)]
struct SilentServers(Mutex<BTreeMap<SocketAddr, Instant>>);

impl SilentServers {
    fn contains(&self, server: SocketAddr) -> bool {
        let mut silent = self.0.lock();
        silent.retain(|_, since| since.elapsed() < SILENT_FOR);
        silent.contains_key(&server)
    }

    fn insert(&self, server: SocketAddr) {
        self.0.lock().entry(server).or_insert_with(Instant::now);
    }

    fn remove(&self, server: SocketAddr) {
        self.0.lock().remove(&server);
    }
}

/// Result of querying the servers.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Answered {
    Reply(Vec<u8>),
    NoReply,
    NobodyToAsk,
}

/// The first successful response, else the first failure. `client_timeout`: timeout of the client for one server.
async fn ask_in_turn<E: Future<Output = io::Result<Vec<u8>>>>(
    servers: &[SocketAddr],
    client_timeout: Duration,
    silent: &SilentServers,
    exchange: impl Fn(SocketAddr) -> E,
) -> Answered {
    let Ok(count @ 1..) = u32::try_from(servers.len()) else { return Answered::NobodyToAsk };
    let delay = SERVER_TIMEOUT.min(client_timeout / count);
    let mut pending = FuturesUnordered::new();
    let mut failure = None;

    for (index, server) in servers.iter().copied().enumerate() {
        let exchange = tokio::time::timeout(SERVER_TIMEOUT, exchange(server));
        pending.push(async move { (server, exchange.await) });
        let was_silent = silent.contains(server);
        let is_last = index + 1 == servers.len();
        let next = tokio::time::sleep(if was_silent { SILENT_DELAY } else { delay });
        tokio::pin!(next);

        // After a failure the next server is queried at once. After the last server, all pending ones are awaited.
        loop {
            let (from, outcome) = tokio::select! {
                Some(answered) = pending.next() => answered,
                () = &mut next, if !is_last => {
                    silent.insert(server);
                    break;
                }
                else => break,
            };
            match outcome {
                // Another server may have the answer.
                Ok(Ok(reply)) if is_failure(&reply) => {
                    silent.remove(from);
                    failure = failure.or(Some(reply));
                }
                Ok(Ok(reply)) => {
                    silent.remove(from);
                    return Answered::Reply(reply);
                }
                Ok(Err(error)) => tracing::debug!(server = %from, %error, "a resolver of this host failed"),
                Err(_) => tracing::debug!(server = %from, "a resolver of this host did not answer in time"),
            }
            if !is_last {
                break;
            }
        }
    }
    failure.map_or(Answered::NoReply, Answered::Reply)
}

/// Whether the response is SERVFAIL, NOTIMP or REFUSED.
fn is_failure(reply: &[u8]) -> bool {
    reply.get(3).is_some_and(|flags| matches!(flags & 0x0f, 2 | 4 | 5))
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    /// A message with this id, flags and question.
    fn message(id: u8, flags: [u8; 2], name: &[u8], kind: u8) -> Vec<u8> {
        [&[0, id], &flags[..], &[0, 1, 0, 0, 0, 0, 0, 0], name, &[0, kind, 0, 1]].concat()
    }

    #[test]
    fn response_to_another_question_is_not_used() {
        const NAME: &[u8] = b"\x04bank\x07example\0";
        const RESPONSE: [u8; 2] = [0x81, 0x80];
        let asked = message(7, [1, 0], NAME, 1);
        let of = |bytes: &[u8]| is_reply(bytes, &asked);
        assert!(of(&message(7, RESPONSE, NAME, 1)));
        assert!(of(&message(7, RESPONSE, b"\x04BANK\x07example\0", 1)), "servers may change the case");
        for forged in [
            message(8, RESPONSE, NAME, 1),
            message(7, [1, 0], NAME, 1),
            message(7, RESPONSE, b"\x05other\x07example\0", 1),
            message(7, RESPONSE, b"\x04bank\0", 1),
            message(7, RESPONSE, NAME, 28),
            message(7, RESPONSE, b"", 1)[..HEADER].to_vec(),
            [&[0, 7, 0x81, 0x80, 0, 0, 0, 1, 0, 0, 0, 0][..], NAME].concat(),
        ] {
            assert!(!of(&forged), "{forged:?}");
        }
        assert!(of(&[0, 7, 0x81, 0x81, 0, 0, 0, 0, 0, 0, 0, 0]), "a format error has no question");
    }

    proptest! {
        #[test]
        fn arbitrary_response_never_panics(bytes in prop::collection::vec(any::<u8>(), 0..80)) {
            let asked = message(7, [1, 0], b"\0", 1);
            let _ = is_reply(&[&[0, 7, 0x80, 0, 0, 1][..], &bytes].concat(), &asked);
            let _ = is_reply(&bytes, &asked);
        }
    }

    const OK: [u8; 4] = [0, 0, 0x80, 0];
    const SERVFAIL: [u8; 4] = [0, 0, 0x80, 2];

    /// A server that responds after some milliseconds; `None`: never.
    type Server = Option<(u64, [u8; 4])>;

    fn address(index: usize) -> SocketAddr {
        SocketAddr::from(([10, 0, 0, 1], u16::try_from(index).unwrap()))
    }

    /// The response and its delay in milliseconds.
    async fn time(servers: &[Server], client_timeout: u64, silent: &SilentServers) -> (Answered, u128) {
        let addresses: Vec<SocketAddr> = (0..servers.len()).map(address).collect();
        let start = Instant::now();
        let exchange = async |at: SocketAddr| match servers[usize::from(at.port())] {
            Some((after, reply)) => {
                tokio::time::sleep(Duration::from_millis(after)).await;
                Ok(reply.to_vec())
            }
            None => std::future::pending().await,
        };
        let answered = ask_in_turn(&addresses, Duration::from_millis(client_timeout), silent, exchange).await;
        (answered, start.elapsed().as_millis())
    }

    #[tokio::test(start_paused = true)]
    async fn next_server_responds_before_the_client_gives_up() {
        let reply = || Answered::Reply(OK.to_vec());
        let servfail = || Answered::Reply(SERVFAIL.to_vec());
        let table: [(&[Server], u64, Answered, u128); 8] = [
            (&[None, Some((5, OK))], 1_000, reply(), 505),
            (&[None, None, Some((4, OK))], 1_000, reply(), 670),
            (&[None, Some((5, OK))], 5_000, reply(), 2_005),
            // A slow server may still respond.
            (&[Some((700, OK)), Some((900, OK))], 1_000, reply(), 700),
            (&[Some((5, SERVFAIL)), Some((5, OK))], 1_000, reply(), 10),
            (&[Some((5, SERVFAIL)), None], 1_000, servfail(), 2_005),
            (&[Some((600, OK)), Some((5, SERVFAIL))], 1_000, reply(), 600),
            (&[], 1_000, Answered::NobodyToAsk, 0),
        ];
        for (servers, client_timeout, answered, took) in table {
            let (found, after) = time(servers, client_timeout, &SilentServers::default()).await;
            assert_eq!(found, answered, "{servers:?}");
            assert!(after.abs_diff(took) <= 5, "{servers:?}: {after} ms");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn silent_server_delays_later_queries_less_until_it_responds() {
        let silent = SilentServers::default();
        let down = [None, Some((5, OK))];
        let up = [Some((5, OK)), Some((5, OK))];
        let mut took = Vec::new();
        for servers in [&down, &down, &up, &down] {
            took.push(time(servers, 1_000, &silent).await.1);
        }
        tokio::time::sleep(SILENT_FOR).await;
        took.push(time(&down, 1_000, &silent).await.1);
        for (took, expected) in took.into_iter().zip([505_u128, 105, 5, 505, 505]) {
            assert!(took.abs_diff(expected) <= 5, "{took} ms, not {expected}");
        }
    }
}
