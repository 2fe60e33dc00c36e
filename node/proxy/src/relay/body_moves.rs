//! Moves the body of a request or response from QUIC to a dedicated TCP connection, if it is large or packet loss slows it down on
//! a long path (decision 19). Its sender decides, and the calling node dials.
//!
//! ```text
//!            calling node                               serving node
//! request    dials, `takes_over`                  -->   takes the stream as the successor
//!            moves with its next write            <--   `ResponseHead`
//!
//! response                                        <--   `PauseNotices.moving`
//!            dials, `takes_over` with `no_body`   -->   moves with its next write
//! ```

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use starling_connection::{
    Alpn, Connection, ConnectionPool, Move, Moves, PoolTarget, RecvHalf, SendHalf, TransportProtocol,
};
use starling_proto::mesh::v1::{self, PauseNotices};
use starling_telemetry::Telemetry;
use tokio::sync::{Mutex, mpsc};
use tokio::time::{sleep, timeout};

use super::handover::{Handovers, open_dedicated};
use super::notices::{MovingResponse, announce};

/// Time for the dial and the peer's agreement. The body continues on QUIC meanwhile, and may ask again afterwards.
const MOVE_TIMEOUT: Duration = Duration::from_secs(5);
/// Interval at which the calling node checks whether a dedicated connection is still in use.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// The movable bodies of this node.
#[derive(Debug)]
pub(crate) struct BodyMoves {
    /// The requests that this node sends, and their responses.
    pub(crate) calling: Arc<Moves>,
    serving: Arc<Moves>,
    /// The shards take turns at them.
    queues: Mutex<Queues>,
    handovers: Arc<Handovers>,
}

#[derive(Debug)]
struct Queues {
    sent_requests: mpsc::Receiver<Move>,
    sent_responses: mpsc::Receiver<Move>,
    received_responses: mpsc::Receiver<MovingResponse>,
}

impl BodyMoves {
    pub(crate) fn new(handovers: Arc<Handovers>, received_responses: mpsc::Receiver<MovingResponse>) -> Self {
        let (calling, sent_requests) = Moves::new();
        let (serving, sent_responses) = Moves::new();
        Self {
            calling,
            serving,
            queues: Mutex::new(Queues { sent_requests, sent_responses, received_responses }),
            handovers,
        }
    }

    /// Whether the bodies of a request on this connection may move. A peer behind NAT cannot be dialed.
    pub(crate) fn applies_to(connection: &Connection) -> bool {
        connection.is_long_path() && connection.protocol() == TransportProtocol::Quic && connection.alpn() == Alpn::Data
    }

    /// Makes the stream of a request with a `relay` number movable, on the serving node.
    pub(crate) fn adopt_served(&self, head: &v1::StreamHeader, send: SendHalf, recv: RecvHalf) -> (SendHalf, RecvHalf) {
        let connection = recv.connection();
        let send = self.serving.adopt_sender(head.relay, send, connection);
        if head.no_body {
            return (send, recv);
        }

        // Callers of 0.5.0 move no request body without this notice.
        starling_proto::until_protocol!(6, "delete this notice, and `Connection::take_moves_announcement`");
        if connection.take_moves_announcement() {
            let connection = connection.clone();
            let notice = PauseNotices { moves_bodies: true, ..PauseNotices::default() };
            tokio::spawn(async move { announce(&connection, &notice).await });
        }
        (send, self.serving.adopt_receiver(head.relay, recv))
    }

    /// Arranges moves on one shard, until the node ends.
    pub(crate) async fn run(self: Arc<Self>, pool: ConnectionPool, telemetry: Arc<Telemetry>) {
        loop {
            let Queues { sent_requests, sent_responses, received_responses } = &mut *self.queues.lock().await;
            let caller = Caller { moves: Arc::clone(&self), pool: pool.clone(), telemetry: Arc::clone(&telemetry) };
            tokio::select! {
                Some(request) = sent_requests.recv() => tokio::spawn(caller.move_request(request)),
                Some(response) = received_responses.recv() => tokio::spawn(caller.receive_response(response)),
                Some(response) = sent_responses.recv() => tokio::spawn(Arc::clone(&self).move_response(response)),
                else => return,
            };
        }
    }

    async fn move_response(self: Arc<Self>, response: Move) -> Option<()> {
        let notice = PauseNotices { moving: vec![response.stream], ..PauseNotices::default() };
        let successor = self.handovers.wait_for_stream((response.connection.peer().spiffe.clone(), response.stream));
        let agreement = async { tokio::join!(successor, announce(&response.connection, &notice)).0 };

        // Longer than the caller's dial, because the caller offers only one successor.
        let (send, recv) = timeout(2 * MOVE_TIMEOUT, agreement).await.ok()??;
        response.continue_on(send, recv).then_some(())
    }

    /// Serves a stream that takes over from a request or response of the same peer, which was admitted before. Dropping the stream
    /// refuses it.
    pub(crate) async fn take_over(&self, head: &v1::StreamHeader, send: SendHalf, recv: RecvHalf) {
        let Some(_permit) = self.handovers.acquire() else { return };
        let connection = recv.connection().clone();

        let is_taken = if head.no_body {
            self.handovers.assign(&connection.peer().spiffe, head.relay, (send, recv)).is_none()
        } else {
            self.serving.answer(head.relay, send, recv).await
        };
        if is_taken {
            connection.closed().await;
        }
    }
}

/// The calling node's part in one move.
struct Caller {
    moves: Arc<BodyMoves>,
    pool: ConnectionPool,
    telemetry: Arc<Telemetry>,
}

impl Caller {
    async fn move_request(self, request: Move) -> Option<()> {
        let _permit = self.moves.handovers.acquire()?;
        let moving = async {
            let (send, recv) = self.open(&request.connection).await?;
            let connection = recv.connection().clone();
            request.propose(v1::Protocol::Http, send, recv).await.then_some(connection)
        };
        self.on_moved(timeout(MOVE_TIMEOUT, moving).await.ok()??).await;
        Some(())
    }

    async fn receive_response(self, MovingResponse { connection: first, relay }: MovingResponse) -> Option<()> {
        if !self.moves.calling.takes_successor(relay, &first) {
            return None;
        }

        let _permit = self.moves.handovers.acquire()?;
        let (mut send, recv) = timeout(MOVE_TIMEOUT, self.open(&first)).await.ok()??;
        drop(first);

        let connection = recv.connection().clone();
        if self.moves.calling.offer(relay, recv) {
            let head = v1::StreamHeader {
                protocol: v1::Protocol::Http.into(),
                takes_over: true,
                relay,
                no_body: true,
                ..Default::default()
            };
            send.send_head_and(&head, Bytes::new(), true).await.ok()?;
            self.on_moved(connection).await;
        }
        Some(())
    }

    /// Opens a stream on a new TCP connection to the peer of `first`.
    async fn open(&self, first: &Connection) -> Option<(SendHalf, RecvHalf)> {
        let target = PoolTarget { spiffe: first.peer().spiffe.clone(), address: first.remote_address() };
        open_dedicated(&self.pool, &target).await
    }

    /// Counts the move, and waits until the body has ended.
    async fn on_moved(&self, connection: Connection) {
        self.telemetry.on_handed_over();
        while connection.streams() > 0 {
            sleep(CHECK_INTERVAL).await;
        }
    }
}
