//! The parts that the driver, the handles and the tasks beside them all use.

use std::sync::Arc;

use arc_swap::ArcSwap;
use starling_gossip::{BreakerEvent, PreviousCatalog, View};
use starling_proto::NodeId;
use tokio::sync::broadcast;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use crate::certificate_history::CertificateHistory;
use crate::command::{Commands, LocalUpdates};
use crate::control_pool::ControlPool;
use crate::counters::{Counters, Heartbeat};
use crate::documents::Documents;
use crate::events::EventLog;
use crate::join_attempts::JoinAttempts;
use crate::member_index::SharedMemberIndex;
use crate::peers::Peers;

pub(crate) struct Shared {
    pub(crate) commands: Commands,
    pub(crate) previous_catalog: ArcSwap<PreviousCatalog>,
    pub(crate) local_updates: LocalUpdates,
    pub(crate) view: Arc<ArcSwap<View>>,
    pub(crate) member_index: SharedMemberIndex,
    /// Opened circuit breakers of other nodes.
    pub(crate) breaker_events: broadcast::Sender<(NodeId, BreakerEvent)>,
    pub(crate) pool: Arc<ControlPool>,
    pub(crate) peers: Arc<Peers>,
    pub(crate) documents: Documents,
    pub(crate) certificates: Arc<CertificateHistory>,
    pub(crate) counters: Arc<Counters>,
    pub(crate) events: EventLog,
    pub(crate) join_attempts: JoinAttempts,
    pub(crate) heartbeat: Arc<Heartbeat>,
    /// The tasks that own the gossip port or the lock of the data directory.
    pub(crate) owners: TaskTracker,
    /// Cancelled once the driver may read datagrams, and join.
    pub(crate) may_gossip: CancellationToken,
}
