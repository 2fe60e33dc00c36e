//! Connections of local programs and of clients outside the mesh, and the requests that they send to services.

mod attempts;
mod call;
mod caller;
mod charges;
mod destination;
mod detect;
mod dispatch;
mod exchange;
mod export;
mod http1;
mod http1_reader;
mod http2;
mod ingress_health;
pub(crate) mod listener;
mod listener_config;
mod mesh;
mod passthrough;
mod pending_pick;
mod pods;
mod primary_watch;
mod request;
mod request_body;
mod request_head;
mod response;
mod resume;
mod routed;
mod select;
mod session;
mod sibling;
mod site;
mod socks5;
mod stage;
mod tcp;
mod tcp_delay;
mod time_limits;
pub(crate) mod udp;
mod waits;

use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

pub use crate::destination::Destination;
use crate::relay::{Handover, HandoverClient, SendTimeout, SlowReaders};
pub(crate) use caller::Caller;
pub use export::Exporter;
pub use listener::{bind_shared, next_connection};
pub use listener_config::{ListenerConfig, ListenerKind, ListenerRoute, LiveListener};
use parking_lot::{Mutex, MutexGuard};
use rand::SeedableRng;
use rand::rngs::SmallRng;
pub(crate) use stage::Stage;
use starling_connection::{Admission, Connection, ConnectionPool, PoolTarget, TransportProtocol};
use starling_proto::mesh::v1;
use tokio::sync::Semaphore;

use crate::state::ProxyState;

/// Interval at which delayed requests and data check whether their fault has ended.
const FAULT_CHECK_INTERVAL: Duration = Duration::from_millis(100);
/// Maximum number of copies for mirrors at a time, in each shard.
const MAX_MIRRORED: usize = 64;

/// State of one shard that its outbound connections share.
pub(crate) struct Context {
    pub(crate) state: Arc<ProxyState>,
    /// Connections to other nodes.
    pub(crate) pool: ConnectionPool,
    /// Slots for connections of local programs.
    pub(crate) local_clients: Admission<IpAddr>,
    /// Slots for connections of clients outside the mesh, which cannot take the slots of local programs.
    pub(crate) external_clients: Admission<IpAddr>,
    slow_readers: SlowReaders,
    /// One permit for each copy of a request that is on its way to a mirror.
    mirrors: Arc<Semaphore>,
    /// One permit for each new connection or request that waits out an outage, so that slots remain for other services.
    outage_waits: Semaphore,
    rng: Mutex<SmallRng>,
}

impl Context {
    /// `max_connections`: maximum number of open connections of local programs.
    pub(crate) fn new(state: Arc<ProxyState>, pool: ConnectionPool, max_connections: usize) -> Self {
        Self {
            state,
            pool,
            local_clients: Admission::new(max_connections),
            external_clients: Admission::new((max_connections / 2).max(1)),
            slow_readers: SlowReaders::default(),
            mirrors: Arc::new(Semaphore::new(MAX_MIRRORED)),
            outage_waits: Semaphore::new((max_connections / 4).max(1)),
            rng: Mutex::new(SmallRng::from_rng(&mut rand::rng())),
        }
    }

    /// Fast random number generator. Not for secrets.
    pub(crate) fn rng(&self) -> MutexGuard<'_, SmallRng> {
        self.rng.lock()
    }

    /// Prepares the move of a stream to a TCP connection of its own. `None` if the stream uses TCP already, or carries no
    /// opaque bytes.
    fn handover(&self, connection: &Connection, address: SocketAddr, head: &v1::StreamHeader) -> Option<Handover> {
        (connection.protocol() == TransportProtocol::Quic && head.protocol() == v1::Protocol::Tcp).then(|| {
            Handover::Client(Box::new(HandoverClient {
                handovers: Arc::clone(&self.state.handovers),
                pool: self.pool.clone(),
                telemetry: Arc::clone(&self.state.telemetry),
                target: PoolTarget { spiffe: connection.peer().spiffe.clone(), address },
                head: head.clone(),
            }))
        })
    }

    /// Maximum time that a client may read nothing of its response (`limits.send_timeout`).
    fn send_timeout(&self) -> SendTimeout<'_> {
        self.slow_readers.timeout(self.state.settings.load().limits.send_timeout)
    }
}
