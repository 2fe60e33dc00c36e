//! Dials and runs the bulk connections of a session, and moves streams to them (decision 19).

use std::future::pending;
use std::sync::Arc;
use std::time::Duration;

use starling_connection::{Alpn, Connection, Move};
use starling_proto::ErrorCode;
use starling_proto::mesh::v1;
use starling_proxy::links::{Phase, Session};
use tokio::sync::{Notify, mpsc};
use tokio::task::JoinSet;

use crate::error::LinkError;
use crate::handshake::{self, CONNECT_TIMEOUT, Control};
use crate::served_link::ServedLink;
use crate::worker::Worker;

/// Maximum number of concurrent dials of a session.
const MAX_DIALS: usize = 4;
/// Pause after a failed dial.
const BACKOFF: Duration = Duration::from_secs(5);
/// Maximum number of tries to reach the session's peer, because a load balancer may choose other gateways.
const MAX_TRIES: u32 = 8;
/// Time for which a stream waits for a connection and the peer's agreement. It continues on QUIC meanwhile.
const MOVE_TIMEOUT: Duration = Duration::from_secs(10);
/// A connection closes once it has been unused for a whole interval of this length.
const IDLE_INTERVAL: Duration = Duration::from_secs(30);

/// A session, with what its bulk connections need.
#[derive(Clone)]
pub(crate) struct Bulk {
    pub(crate) worker: Arc<Worker>,
    pub(crate) link: Arc<ServedLink>,
    pub(crate) session: Arc<Session>,
}

impl Bulk {
    /// Arranges the moves that the session's streams request.
    pub(crate) async fn move_streams(&self, mut requests: mpsc::Receiver<Move>) -> ! {
        let mut moving = JoinSet::new();
        while let Some(request) = requests.recv().await {
            while moving.try_join_next().is_some() {}
            if self.session.takes_bulk() {
                moving.spawn(tokio::time::timeout(MOVE_TIMEOUT, self.clone().move_stream(request)));
            }
        }
        pending().await
    }

    async fn move_stream(self, request: Move) {
        let (send, recv) = self.session.bulk.open_alone().await;
        let _outstanding = recv.connection().begin_request();

        if request.propose(v1::Protocol::default(), send, recv).await {
            self.worker.shared.proxy.telemetry.on_handed_over();
        }
    }

    /// Dials a connection whenever this gateway needs one, or the peer has `requested` one. Only for a dialed session.
    pub(crate) async fn dial_on_demand(&self, requested: &Notify) -> ! {
        let mut dials = JoinSet::new();
        loop {
            let is_own = tokio::select! {
                Some(dialed) = dials.join_next() => {
                    if !matches!(dialed, Ok(Ok(()))) {
                        tokio::time::sleep(BACKOFF).await;
                        while dials.try_join_next().is_some() {}
                    }
                    continue;
                }
                () = self.session.bulk.wanted.notified(), if dials.len() < MAX_DIALS => true,
                () = requested.notified(), if dials.len() < MAX_DIALS => false,
            };

            if self.session.phase() == Phase::Open && self.link.has_room_for_bulk() {
                dials.spawn(self.clone().dial(is_own));
            }
        }
    }

    async fn dial(self, is_own: bool) -> Result<(), LinkError> {
        let connection = self.connect().await?;
        let mut control = Control::open(&connection).await?;
        handshake::limited(&connection, control.attach(&self.worker.shared, &self.link, &self.session, is_own)).await?;

        self.start(connection, is_own);
        Ok(())
    }

    async fn connect(&self) -> Result<Connection, LinkError> {
        let address = self.session.dialed.ok_or(LinkError::Closed)?;
        let gateways = self.session.status.lock().gateways.max(1);

        for _ in 0..gateways.saturating_mul(2).min(MAX_TRIES) {
            let connection = self.worker.dialer.connect_tcp(address, None, Alpn::Link, CONNECT_TIMEOUT).await?;
            if connection.peer().spiffe == self.session.connection.peer().spiffe {
                return Ok(connection);
            }
        }
        Err(LinkError::Closed)
    }

    /// Adds an admitted connection to the session, and runs it in a task of its own.
    pub(crate) fn start(self, connection: Connection, is_own: bool) {
        self.session.bulk.add(connection.clone(), is_own);

        tokio::spawn(async move {
            // After an outage, a new connection works sooner than one that waits for the kernel's next retransmission.
            let retiring = async {
                self.session.connection.silent().await;
                connection.on_draining();
                pending::<!>().await;
            };

            tokio::select! {
                never = retiring => never,
                _ = self.session.connection.closed() => {}
                _ = connection.closed() => {}
                () = self.until_unused(&connection), if is_own => {}
                _ = self.worker.serve_calls(&self.link, &self.session, &connection), if !is_own => {}
            }
            self.session.bulk.remove(&connection);
            connection.close(ErrorCode::Cancelled, "");
        });
    }

    async fn until_unused(&self, connection: &Connection) {
        while !self.session.bulk.remove_if_unused(connection) {
            tokio::time::sleep(IDLE_INTERVAL).await;
        }
    }
}
