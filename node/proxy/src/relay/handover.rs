//! Moves a busy relay from QUIC to a dedicated TCP connection, where bulk data takes half of the CPU time (decision
//! 19). A relay that packet loss slows down moves too, because the host's TCP may use a congestion control that tolerates it.
//!
//! The client's node opens the connection and names the relay. When the server's node agrees, each side announces after
//! how many bytes the new stream continues the old one, so that no byte is lost, repeated or reordered. Until then
//! either side can leave the relay where it is.

use std::collections::BTreeMap;
use std::future::{pending, poll_fn};
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::task::Poll;
use std::time::{Duration, Instant};

use futures_util::future::{OptionFuture, select};
use parking_lot::Mutex;
use starling_connection::{Connection, ConnectionPool, PoolTarget, RateMeter, RecvHalf, SendHalf, StreamError};
use starling_proto::mesh::v1;
use starling_proto::{SpiffeId, frame};
use starling_telemetry::{ByteCounts, Telemetry};
use tokio::sync::{Notify, oneshot};

use super::hop::Successor;
use super::notices::Pausable;

/// Number of bytes after which the server's node accepts a handover. A slowed relay has carried more.
const MIN_RELAYED_BY_SERVER: u64 = 64 << 10;
/// Maximum number of attempts per relay. Single dials fail on a lossy path.
const MAX_ATTEMPTS: usize = 4;
/// Time to wait for the response of the server's node. On timeout the relay stays where it is.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(5);

/// Maximum number of handovers per node. Each takes a connection and a file descriptor. Further relays stay on QUIC.
const MAX_HANDOVERS: usize = 256;

/// The part that this node has in the handover of a relay.
pub(crate) enum Handover {
    /// The node of the client, which starts the handover.
    Client(Box<HandoverClient>),
    /// The node of the server.
    Server {
        /// The handovers of this node.
        handovers: Arc<Handovers>,
        /// Identity of the client's node.
        caller: SpiffeId,
        /// Number that the client's node gave the relay.
        relay: u64,
    },
}

/// State that the client's node needs to start a handover.
pub(crate) struct HandoverClient {
    /// The handovers of this node.
    pub handovers: Arc<Handovers>,
    /// Dials the dedicated connection.
    pub pool: ConnectionPool,
    /// Counts the handover.
    pub telemetry: Arc<Telemetry>,
    /// The server's node.
    pub target: PoolTarget,
    /// Head of the original stream. It identifies the relay.
    pub head: v1::StreamHeader,
}

/// Channels to the running relay, for the halves of the new stream.
pub(super) struct Successors {
    pub(super) sink: oneshot::Sender<SendHalf>,
    pub(super) source: oneshot::Sender<Result<Successor, StreamError>>,
}

/// Called with the dedicated connection before the relay moves to it.
pub(super) type OnMove<'m> = &'m (dyn Fn(&Connection) + Sync);

/// The signals that start a handover.
#[derive(Clone, Copy)]
pub(super) struct Triggers<'t> {
    pub(super) counts: &'t ByteCounts,
    /// Notified while packet loss slows down what this node sends.
    pub(super) slowed: &'t Notify,
    /// Carries the notification of packet loss from the server's node to the client's.
    pub(super) pausable: Option<&'t Pausable>,
}

impl Triggers<'_> {
    /// Waits until either direction is slowed.
    async fn slowed(self) {
        tokio::select! {
            biased;
            () = self.slowed.notified() => {}
            Some(()) = OptionFuture::from(self.pausable.map(Pausable::slowed_at_server)) => {}
        }
    }

    async fn report_to_client(self) -> ! {
        let Some(pausable) = self.pausable else { pending().await };
        loop {
            self.slowed.notified().await;
            pausable.report_slowed();
        }
    }
}

impl Handover {
    /// Performs the handover when it is due. Never returns: poll it together with the transfer. `first`: the relay's connection.
    pub(super) async fn run(
        self,
        successors: Successors,
        on_move: OnMove<'_>,
        triggers: Triggers<'_>,
        first: Connection,
    ) -> ! {
        let counts = triggers.counts;
        match self {
            Self::Client(client) => {
                wait_for_bytes(counts, MIN_RELAYED_BY_SERVER).await;
                // Boxed: most relays never get here.
                Box::pin(run_client(*client, successors, on_move, triggers, first)).await;
            }
            Self::Server { handovers, caller, relay } => {
                drop(first);
                wait_for_bytes(counts, MIN_RELAYED_BY_SERVER).await;
                Box::pin(async {
                    tokio::select! {
                        () = run_server(&handovers, (caller, relay), successors, on_move, counts) => {}
                        never = triggers.report_to_client() => never,
                    }
                })
                .await;
            }
        }
        pending().await
    }
}

async fn run_client(
    client: HandoverClient,
    successors: Successors,
    on_move: OnMove<'_>,
    triggers: Triggers<'_>,
    first: Connection,
) {
    let HandoverClient { handovers, pool, telemetry, target, head } = client;
    let counts = triggers.counts;

    // Requests a handover once the relay carries bulk data, or is slowed. Returns `None` on failure.
    let attempt = async || {
        select(pin!(wait_for_bulk_rate(counts, &first)), pin!(triggers.slowed())).await;

        let permit = handovers.acquire()?;
        let requesting = Box::pin(request_handover(&pool, &target, head.clone()));
        Some((permit, tokio::time::timeout(RESPONSE_TIMEOUT, requesting).await.ok()??))
    };

    let mut agreed = None;
    for _ in 0..MAX_ATTEMPTS {
        agreed = attempt().await;
        if agreed.is_some() {
            break;
        }
    }

    // A relay that has moved must not keep its first connection open.
    drop(first);
    let Some((_permit, (send, mut recv))) = agreed else { return };
    let connection = recv.connection().clone();
    recv.mark_as_tunnel();
    telemetry.on_handed_over();
    on_move(&connection);

    // The relay cannot return from here on. Only the new stream determines how it ends.
    let moving = async {
        switch_sink(successors.sink, send, counts).await;
        let take_over = recv.recv_head::<v1::TakeOver>(frame::MAX_HEAD).await;
        let _ = successors.source.send(take_over.map(|v1::TakeOver { after }| Successor { recv, after }));
    };
    tokio::join!(moving, pool.suspend_if_unreachable(&target.spiffe, &connection));
}

/// Asks the server's node on a dedicated connection; `None` if the handover is not possible.
async fn request_handover(pool: &ConnectionPool, target: &PoolTarget, head: v1::StreamHeader) -> Option<Halves> {
    let (mut send, mut recv) = open_dedicated(pool, target).await?;
    send.send_head(&v1::StreamHeader { takes_over: true, speculative: false, ..head }).await.ok()?;
    let response = recv.recv_head::<v1::ResponseHead>(frame::MAX_HEAD).await.ok()?;
    response.error.is_empty().then_some((send, recv))
}

/// Opens a stream on a TCP connection of its own.
pub(super) async fn open_dedicated(pool: &ConnectionPool, target: &PoolTarget) -> Option<Halves> {
    pool.dial_dedicated_tcp(target).await.ok()?.open().await.ok()
}

async fn run_server(
    handovers: &Handovers,
    relay: (SpiffeId, u64),
    successors: Successors,
    on_move: OnMove<'_>,
    counts: &ByteCounts,
) {
    let Some((mut send, mut recv)) = handovers.wait_for_stream(relay).await else { return };
    let Some(_permit) = handovers.acquire() else { return };

    let agreement = async {
        send.send_head(&v1::ResponseHead::default()).await?;
        recv.recv_head::<v1::TakeOver>(frame::MAX_HEAD).await
    };
    // The client's node can cancel the handover until it has sent this message.
    if let Ok(v1::TakeOver { after }) = agreement.await {
        on_move(recv.connection());
        let _ = successors.source.send(Ok(Successor { recv, after }));
        switch_sink(successors.sink, send, counts).await;
        // Holds the permit until the relay ends.
        pending::<()>().await;
    }
}

/// Moves the sending direction to the new stream. If that direction has ended, the end is announced on the new stream
/// as well: the peer may not know of it.
async fn switch_sink(sink: oneshot::Sender<SendHalf>, send: SendHalf, counts: &ByteCounts) {
    if let Err(mut send) = sink.send(send) {
        let after = counts.sent.load(Ordering::Relaxed);
        if send.send_head(&v1::TakeOver { after }).await.is_ok() {
            let _ = send.finish();
        }
    }
}

async fn wait_for_bulk_rate(counts: &ByteCounts, connection: &Connection) {
    let mut meter = RateMeter::new(counts.total(), Instant::now());
    loop {
        wait_for_bytes(counts, meter.next_check()).await;
        if meter.is_bulk(counts.total(), connection.long_path_rtt(), Instant::now()) {
            return;
        }
    }
}

/// Waits until this many bytes were transferred. Registers no waker: it runs in the task of the transfer, which is polled
/// whenever bytes move.
async fn wait_for_bytes(counts: &ByteCounts, bytes: u64) {
    poll_fn(|_| if counts.total() >= bytes { Poll::Ready(()) } else { Poll::Pending }).await;
}

/// Both halves of a stream.
type Halves = (SendHalf, RecvHalf);

/// Relays by identity of the client's node and the number that it assigned.
type Relays = BTreeMap<(SpiffeId, u64), oneshot::Sender<Halves>>;

/// Relays of this node that were, or can be, handed over.
#[derive(Debug, Default)]
pub struct Handovers {
    /// Relays that wait for a handover by the client's node.
    waiting: Mutex<Relays>,
    active: AtomicUsize,
}

#[derive(Debug)]
pub(super) struct HandoverPermit<'h>(&'h AtomicUsize);

impl Drop for HandoverPermit<'_> {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Ordering::Relaxed);
    }
}

impl Handovers {
    /// `None` if the maximum is reached.
    pub(super) fn acquire(&self) -> Option<HandoverPermit<'_>> {
        let before = self.active.fetch_add(1, Ordering::Relaxed);
        let permit = HandoverPermit(&self.active);

        // At the maximum, dropping the permit decrements the counter again.
        if before < MAX_HANDOVERS { Some(permit) } else { None }
    }

    /// Waits for the stream that continues this relay.
    pub(super) async fn wait_for_stream(&self, relay: (SpiffeId, u64)) -> Option<Halves> {
        struct Entry<'h>(&'h Handovers, (SpiffeId, u64));
        impl Drop for Entry<'_> {
            fn drop(&mut self) {
                self.0.waiting.lock().remove(&self.1);
            }
        }

        let (sender, stream) = oneshot::channel();
        self.waiting.lock().insert(relay.clone(), sender);
        let _entry = Entry(self, relay);
        stream.await.ok()
    }

    /// Passes a stream to the relay that it continues. Returns it if there is no such relay.
    pub(crate) fn assign(&self, caller: &SpiffeId, relay: u64, stream: Halves) -> Option<Halves> {
        let waiting = self.waiting.lock().remove(&(caller.clone(), relay));
        match waiting {
            Some(waiting) => waiting.send(stream).err(),
            None => Some(stream),
        }
    }
}
