//! Keeps one shard connected to each address in a link's `dial`.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use futures_util::future::join_all;
use starling_connection::{Alpn, ConnectError, Connection, Expected, TransportProtocol};
use starling_membership::SeedResolver;
use starling_proto::Seed;
use starling_proxy::links::{Phase, Session};
use tokio::task::JoinSet;

use crate::error::LinkError;
use crate::handshake::{self, CONNECT_TIMEOUT, Control};
use crate::served_link::ServedLink;
use crate::session;
use crate::worker::Worker;

/// The last addresses of a name stay in use if its lookup takes longer.
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(5);
/// The pause between two rounds begins with this, and doubles.
const MIN_BACKOFF: Duration = Duration::from_millis(100);
/// Maximum pause while an address has no session.
const MAX_BACKOFF: Duration = Duration::from_secs(1);
/// Maximum pause while all addresses have a session. A name may still get further addresses.
const REFRESH_INTERVAL: Duration = Duration::from_secs(10);
/// For this long after the sessions have changed, a shard redials quickly while it has not reached all gateways. The
/// search is limited, because a gateway may have no address in `dial`.
const SEARCH_TIME: Duration = Duration::from_mins(1);
/// Limits of the pause between two attempts to replace a TCP fallback with QUIC. It grows with the age of the fallback.
const MIN_QUIC_PAUSE: Duration = Duration::from_secs(5);
const MAX_QUIC_PAUSE: Duration = Duration::from_mins(1);

/// Dials the link's addresses in rounds until this future is dropped. The sessions that it has opened continue after
/// that.
pub(crate) async fn keep_connected(worker: Arc<Worker>, link: Arc<ServedLink>) {
    let resolver = SeedResolver::new(worker.shared.local);
    let mut resolved = BTreeMap::new();
    let mut dials = JoinSet::new();
    let mut dialing = BTreeSet::new();
    let mut terms = link.link.terms.subscribe();
    let mut sessions = link.link.sessions.subscribe();
    let mut backoff = MIN_BACKOFF;
    let mut changed = Instant::now();
    let mut tried_quic = BTreeMap::new();

    loop {
        resolved = resolve(&resolver, &link, &resolved).await;
        while let Some(Ok(address)) = dials.try_join_next() {
            dialing.remove(&address);
        }

        let open = open_sessions(&link);
        let is_connected = |address: &SocketAddr| open.iter().any(|session| session.dialed == Some(*address));
        let lacks_gateway = lacks_gateway(&open);
        for &address in resolved.values().flatten() {
            if (lacks_gateway || !is_connected(&address)) && dialing.insert(address) {
                dials.spawn(dial(Arc::clone(&worker), Arc::clone(&link), address));
            }
        }

        tried_quic.retain(|address, _| is_connected(address));
        for (address, age) in open.iter().filter_map(|session| fallback_to_replace(&link, session)) {
            let last_try = tried_quic.entry(address).or_insert_with(Instant::now);
            if last_try.elapsed() >= (age / 2).clamp(MIN_QUIC_PAUSE, MAX_QUIC_PAUSE) && dialing.insert(address) {
                *last_try = Instant::now();
                dials.spawn(return_to_quic(Arc::clone(&worker), Arc::clone(&link), address));
            }
        }

        let is_complete =
            resolved.values().all(|addresses| !addresses.is_empty() && addresses.iter().all(is_connected));
        let is_searching = lacks_gateway && changed.elapsed() < SEARCH_TIME;
        let max_backoff = if is_complete && !is_searching { REFRESH_INTERVAL } else { MAX_BACKOFF };
        drop(open);

        tokio::time::sleep(MIN_BACKOFF).await;
        backoff = tokio::select! {
            () = tokio::time::sleep(backoff.min(max_backoff)) => (2 * backoff).min(max_backoff),
            _ = terms.changed() => MIN_BACKOFF,
            _ = sessions.changed() => {
                changed = Instant::now();
                MIN_BACKOFF
            }
        };
    }
}

async fn resolve(
    resolver: &SeedResolver,
    link: &ServedLink,
    before: &BTreeMap<Seed, Vec<SocketAddr>>,
) -> BTreeMap<Seed, Vec<SocketAddr>> {
    let terms = link.terms();
    let lookups = terms.own.dial.iter().map(|seed| tokio::time::timeout(LOOKUP_TIMEOUT, resolver.addresses(seed)));
    let results = join_all(lookups).await;

    let mut resolved = BTreeMap::new();
    for (seed, result) in terms.own.dial.iter().zip(results) {
        let found = result.ok().filter(|addresses| !addresses.is_empty());
        let addresses = found.or_else(|| before.get(seed).cloned()).unwrap_or_default();
        if addresses.is_empty() {
            link.on_error(seed.to_string(), LinkError::Unresolved);
        }
        resolved.insert(seed.clone(), addresses);
    }

    // Forgets the errors of former addresses, and of names that resolve again.
    link.errors.lock().retain(|peer, _| match peer.parse() {
        Ok(Seed::Addr(address)) => resolved.values().any(|addresses| addresses.contains(&address)),
        Ok(name) => resolved.get(&name).is_some_and(Vec::is_empty),
        Err(_) => true,
    });
    resolved
}

/// The sessions of this shard that need no successor.
fn open_sessions(link: &ServedLink) -> Vec<Arc<Session>> {
    let is_open = |session: &&Arc<Session>| {
        session.is_on_this_thread() && session.phase() == Phase::Open && !session.connection.is_silent()
    };
    link.link.sessions.borrow().iter().filter(is_open).cloned().collect()
}

fn sessions_at(link: &ServedLink, address: SocketAddr) -> Vec<Arc<Session>> {
    open_sessions(link).into_iter().filter(|session| session.dialed == Some(address)).collect()
}

/// Whether the other mesh has more gateways than these sessions reach. One address may be a load balancer in front of all of them.
fn lacks_gateway(sessions: &[Arc<Session>]) -> bool {
    let reached: BTreeSet<_> = sessions.iter().map(|session| &session.connection.peer().spiffe).collect();
    sessions.iter().any(|session| session.status.lock().gateways as usize > reached.len())
}

/// The address and the age of a TCP fallback, if this shard should try QUIC there. While UDP is blocked, only one shard tries.
fn fallback_to_replace(link: &ServedLink, session: &Arc<Session>) -> Option<(SocketAddr, Duration)> {
    let address = session.dialed?;
    let is_quic = |other: &&Arc<Session>| other.connection.protocol() == TransportProtocol::Quic;
    let sessions = link.link.sessions.borrow();
    let usable = || sessions.iter().filter(|other| other.dialed == Some(address) && other.is_usable());

    if !session.connection.is_tcp_fallback() || usable().filter(is_quic).any(|other| other.is_on_this_thread()) {
        return None;
    }
    if usable().any(|other| is_quic(&other)) {
        return Some((address, Duration::ZERO));
    }
    let first = usable().find(|other| other.connection.is_tcp_fallback())?;
    Arc::ptr_eq(first, session).then(|| (address, session.connection.age()))
}

/// Opens a session over QUIC, which makes the fallback retire. Returns `address`, to identify the finished task.
async fn return_to_quic(worker: Arc<Worker>, link: Arc<ServedLink>, address: SocketAddr) -> SocketAddr {
    if let Ok(connection) = worker.dialer.connect_quic(address, None, Alpn::Link, CONNECT_TIMEOUT).await
        && let Ok(control) = initiate(&worker, &link, connection).await
    {
        session::start(&worker, &link, control, Some(address));
    }
    address
}

/// Opens a session, and records a failure unless the address has another session. Returns `address`, to identify the
/// finished task.
async fn dial(worker: Arc<Worker>, link: Arc<ServedLink>, address: SocketAddr) -> SocketAddr {
    if let Err(error) = open_session(&worker, &link, address).await
        && sessions_at(&link, address).is_empty()
    {
        link.on_error(address.to_string(), error);
    }
    address
}

async fn open_session(worker: &Arc<Worker>, link: &Arc<ServedLink>, address: SocketAddr) -> Result<(), LinkError> {
    // A fault injects a partition of this link.
    if link.link.partitions.hit() {
        return Err(LinkError::Silent);
    }

    let result = try_session(worker, link, address).await;
    let is_trust_error = matches!(
        result,
        Err(LinkError::Untrusted(_)
            | LinkError::Refused
            | LinkError::Connect(
                ConnectError::Untrusted(_) | ConnectError::CertificateRefused(_) | ConnectError::Revoked
            ))
    );
    if !is_trust_error {
        return result;
    }

    // One side may not know the other's authorities yet, so exchange the `Mesh` documents over a connection without
    // certificates. Repeat that once for each connected gateway, because a round-robin load balancer may choose those
    // first.
    let connected = sessions_at(link, address).len();
    for _ in 0..=connected {
        let connection = if connected == 0 {
            worker.dialer.connect_anonymously(address, Expected::Anyone, CONNECT_TIMEOUT).await?
        } else {
            worker.dialer.connect_tcp_anonymously(address, CONNECT_TIMEOUT).await?
        };
        initiate(worker, link, connection).await?;
    }

    try_session(worker, link, address).await
}

async fn try_session(worker: &Arc<Worker>, link: &Arc<ServedLink>, address: SocketAddr) -> Result<(), LinkError> {
    let known = sessions_at(link, address);

    // Further sessions use TCP, because a load balancer sends all UDP packets of this dialer's port to the gateway that
    // it has chosen before.
    let connection = if known.is_empty() {
        worker.dialer.connect(address, None, Alpn::Link, CONNECT_TIMEOUT).await?
    } else {
        worker.dialer.connect_tcp(address, None, Alpn::Link, CONNECT_TIMEOUT).await?
    };

    if known.iter().all(|session| session.connection.peer().spiffe != connection.peer().spiffe) {
        session::start(worker, link, initiate(worker, link, connection).await?, Some(address));
    }
    Ok(())
}

async fn initiate(worker: &Worker, link: &Arc<ServedLink>, connection: Connection) -> Result<Control, LinkError> {
    let mut control = Control::open(&connection).await?;
    handshake::limited(&connection, control.initiate(&worker.shared, link)).await?;
    Ok(control)
}
