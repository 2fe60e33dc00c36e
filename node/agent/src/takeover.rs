//! Lets a new process of the node take over from a running one (docs/internals/takeover.md).
//!
//! ```text
//! new:  Hello -------- Release ------- YieldPorts ------- Retire ---------------> active
//! old:  unaffected     serves from its last view ......   finishes open calls --> exits
//! ```

mod channel;
mod inheritance;
mod predecessors;
mod successors;

use std::collections::BTreeMap;
use std::sync::atomic::AtomicU32;
use std::sync::{Arc, Weak};
use std::time::Duration;

use parking_lot::Mutex;
use starling_connection::SharedPort;
use starling_connection::drain::DrainSignal;
use starling_host::task::spawn;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

use self::channel::Channel;
pub use self::inheritance::{Inheritance, TAKEOVER_FORMAT};
pub(crate) use self::predecessors::Order;
use crate::control::Control;
use crate::state::State;
use crate::successor::Successor;

/// Interval of the messages that the active process and a retired one send each other.
const REPORT_INTERVAL: Duration = Duration::from_secs(1);
/// A retired process ends after this many missed messages in either direction, because it would not obey a revocation.
const MAX_MISSED_REPORTS: u32 = 30;

/// This process's part in the takeovers before and after it.
pub(crate) struct Takeover {
    pub(crate) drain: DrainSignal,
    pub(crate) control: Control,
    /// Cancelled once the stop has begun.
    pub(crate) is_stopping: CancellationToken,
    /// Cancelled if the stop must not wait for long requests.
    pub(crate) is_urgent: CancellationToken,
    state: Arc<State>,
    ports: Mutex<Vec<SharedPort>>,
    settings: BTreeMap<String, String>,
    order: watch::Sender<Order>,
    /// The process that gets the parked connections.
    successor: Mutex<Weak<Channel>>,
    /// Number of intervals since a successor has last reported.
    missed_reports: AtomicU32,
    dismissal: watch::Sender<Option<Successor>>,
}

impl Takeover {
    /// Makes this process the active one: at once, or in the background if an earlier one still serves.
    pub(crate) async fn start(
        state: &Arc<State>,
        inheritance: Inheritance,
        ports: Vec<SharedPort>,
        drain: DrainSignal,
        control: Control,
    ) -> Arc<Self> {
        let takeover = Arc::new(Self {
            drain,
            control,
            is_stopping: CancellationToken::new(),
            is_urgent: CancellationToken::new(),
            state: Arc::clone(state),
            ports: Mutex::new(ports),
            settings: inheritance::shared_settings(&state.config.load(), state.membership.id()),
            order: watch::Sender::new(Order::Finish),
            successor: Mutex::default(),
            missed_reports: AtomicU32::new(0),
            dismissal: watch::Sender::new(None),
        });

        let is_served = inheritance.is_served();
        let Inheritance { mut predecessors, mut socket, listens_later, .. } = inheritance;
        if listens_later {
            let data_dir = state.config.load().node.data_dir.clone();
            socket = inheritance::listen(&data_dir).await.map(|(socket, _)| socket);
        }
        if !is_served {
            takeover.succeed(std::mem::take(&mut predecessors)).await;
        }

        let this = Arc::clone(&takeover);
        spawn(async move {
            if is_served {
                this.succeed(predecessors).await;
            }
            // A later process waits until this one is active, so that only one process of the node serves at a time.
            if let Some(socket) = socket {
                this.accept_successors(socket).await;
            }
        });
        takeover
    }

    /// Asks the owner of the node to stop it.
    pub(crate) fn dismiss(&self, successor: Successor, is_urgent: bool) {
        self.dismissal.send_modify(|dismissal| _ = dismissal.get_or_insert(successor));
        if is_urgent {
            self.is_urgent.cancel();
        }
    }

    pub(crate) fn dismissed(&self) -> impl Future<Output = Successor> + use<> {
        let mut dismissal = self.dismissal.subscribe();
        async move {
            let successor = dismissal.wait_for(Option::is_some).await.ok().and_then(|successor| *successor);
            successor.unwrap_or(Successor::Unknown)
        }
    }

    /// Closes this process's copies of the ports.
    pub(crate) fn close_ports(&self) {
        self.ports.lock().clear();
    }
}
