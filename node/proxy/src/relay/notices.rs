//! Carries notices between the two ends of a tunnel, and those about a whole connection or a response.
//!
//! Notices travel on streams of their own, because the tunnel's stream is blocked if its program does not read.

use std::collections::HashMap;
use std::collections::hash_map::Entry;
use std::future::pending;
use std::sync::Arc;

use parking_lot::Mutex;
use starling_connection::{Connection, StreamError};
use starling_proto::frame;
use starling_proto::mesh::v1::{PauseNotice, PauseNotices};
use tokio::sync::{Notify, mpsc, watch};

use super::pause::{MAX_PAUSE_TIME, time_out};
use crate::parking::Ticket;

/// Maximum number of notices in one message.
const MAX_BATCH: usize = 1_024;
/// Maximum number of waiting notices of responses. A response whose notice is dropped asks again later.
const MAX_MOVING: usize = 64;

/// The notice with which a gateway makes an end pause. The end never reaches this count, so it reads on until a notice of the
/// other end replaces this one.
pub(super) const REQUEST: PauseNotice =
    PauseNotice { tunnel: 0, sent: u64::MAX, ended: false, drained: false, reset: false };

pub(super) const fn is_request(notice: &PauseNotice) -> bool {
    notice.sent == REQUEST.sent
}

/// Whether `notice` replaces the one that is known from its side. Each end sends two notices, the second with `drained`, and a
/// [`REQUEST`] may precede them. They can arrive in any order.
pub(super) fn advances(known: Option<PauseNotice>, notice: PauseNotice) -> bool {
    let step = |notice: PauseNotice| (notice.drained, !is_request(&notice));
    known.is_none_or(|known| step(notice) > step(known))
}

/// The tunnels of this node that can pause, by the ID of their connection. So a peer can send notices only about its own
/// tunnels.
#[derive(Debug)]
pub(crate) struct Pauses {
    tunnels: Mutex<HashMap<usize, Tunnels>>,
    moving: mpsc::Sender<MovingResponse>,
}

/// A response that its serving node wants to continue over TCP.
#[derive(Debug)]
pub(crate) struct MovingResponse {
    pub(super) connection: Connection,
    pub(super) relay: u64,
}

#[derive(Debug)]
struct Tunnels {
    /// Notices for the peer. The queue needs no bound, because each tunnel sends only a few notices.
    outbox: mpsc::UnboundedSender<Notice>,
    inboxes: HashMap<u64, Arc<Inbox>>,
}

#[derive(Debug, Clone, Copy)]
enum Notice {
    Pause(PauseNotice),
    /// Packet loss slows down the tunnel with this number.
    Slowed(u64),
}

/// Notices received from the other end of a tunnel.
#[derive(Debug, Default)]
pub(super) struct Inbox {
    /// The latest pause notice.
    pub(super) pause: watch::Sender<Option<PauseNotice>>,
    slowed: Notify,
}

impl Pauses {
    /// Also returns the notices of responses.
    pub(crate) fn new() -> (Self, mpsc::Receiver<MovingResponse>) {
        let (moving, notices) = mpsc::channel(MAX_MOVING);
        (Self { tunnels: Mutex::default(), moving }, notices)
    }

    /// Registers a tunnel for notices. Returns `None` for the number 0, which means that one of the nodes cannot pause this
    /// tunnel.
    pub(crate) fn add(self: &Arc<Self>, tunnel: u64, connection: &Connection, ticket: Ticket) -> Option<Pausable> {
        if tunnel == 0 {
            return None;
        }

        let pauses = Arc::clone(self);
        let pausable = Pausable { tunnel, ticket, inbox: Arc::default(), connections: Mutex::default(), pauses };
        pausable.listen_on(connection);
        Some(pausable)
    }

    /// Whether a tunnel runs, or has not finished pausing.
    pub(crate) fn contains(&self, tunnel: u64) -> bool {
        self.tunnels.lock().values().any(|tunnels| tunnels.inboxes.contains_key(&tunnel))
    }

    /// Sends and receives the notices of one connection, for as long as it has tunnels.
    ///
    /// `ticket` keeps a restarting node from closing the connection before the peer has the last notices.
    async fn exchange(
        self: Arc<Self>,
        connection: Connection,
        outbox: mpsc::UnboundedReceiver<Notice>,
        ticket: Ticket,
    ) {
        tokio::select! {
            biased;
            _ = send(&connection, outbox) => {}
            () = self.receive(connection.clone()) => {}
            never = delay_restart(ticket, connection.clone()) => never,
        }
    }

    /// Receives notices until the connection closes. Several tasks may do so at once.
    pub(crate) async fn receive(self: Arc<Self>, connection: Connection) {
        while let Some(mut recv) = connection.accept_uni().await {
            // In a task of its own, so that the message is not lost if this one ends.
            let this = Arc::clone(&self);
            tokio::spawn(async move {
                if let Ok(Ok(message)) = tokio::time::timeout(MAX_PAUSE_TIME, recv.recv_head(frame::MAX_HEAD)).await {
                    this.deliver(recv.connection(), message);
                }
            });
        }
    }

    fn deliver(&self, connection: &Connection, message: PauseNotices) {
        let PauseNotices { notices, slowed, retired, moving, .. } = message;
        if retired {
            connection.on_retired();
        }
        for relay in moving {
            let _ = self.moving.try_send(MovingResponse { connection: connection.clone(), relay });
        }

        let by_connection = self.tunnels.lock();
        let Some(Tunnels { inboxes, .. }) = by_connection.get(&connection.id()) else { return };
        for notice in notices {
            if let Some(inbox) = inboxes.get(&notice.tunnel)
                && advances(*inbox.pause.borrow(), notice)
            {
                inbox.pause.send_replace(Some(notice));
            }
        }
        for inbox in slowed.iter().filter_map(|tunnel| inboxes.get(tunnel)) {
            inbox.slowed.notify_one();
        }
    }
}

/// Holds `ticket` until a pause on this connection would be given up.
async fn delay_restart(ticket: Ticket, connection: Connection) -> ! {
    ticket.due().await;
    time_out(connection).await;
    drop(ticket);
    pending().await
}

/// Tells a caller that this process is retired.
pub(crate) async fn announce_retirement(connection: &Connection) -> Result<(), StreamError> {
    announce(connection, &PauseNotices { retired: true, ..PauseNotices::default() }).await
}

pub(super) async fn announce(connection: &Connection, message: &PauseNotices) -> Result<(), StreamError> {
    let mut send = connection.open_uni().await?;
    send.send_head(message).await?;
    send.finish()
}

async fn send(connection: &Connection, mut outbox: mpsc::UnboundedReceiver<Notice>) -> Result<(), StreamError> {
    let mut batch = Vec::new();
    let mut last = None;

    while outbox.recv_many(&mut batch, MAX_BATCH).await > 0 {
        let mut message = PauseNotices::default();
        for notice in batch.drain(..) {
            match notice {
                Notice::Pause(notice) => message.notices.push(notice),
                Notice::Slowed(tunnel) => message.slowed.push(tunnel),
            }
        }

        let send = last.insert(connection.open_uni().await?);
        send.send_head(&message).await?;
        send.finish()?;
    }

    // Wait until the peer has the last message, because this may be the last reference to the connection.
    match last {
        Some(last) => last.stopped().await,
        None => Ok(()),
    }
}

/// One end of a tunnel that can pause.
#[derive(Debug)]
pub(crate) struct Pausable {
    pub(crate) tunnel: u64,
    pub(crate) ticket: Ticket,
    pub(super) inbox: Arc<Inbox>,
    /// The tunnel's connection, or two connections after a handover. Notices take both, since the ends do not move at
    /// the same time.
    connections: Mutex<Vec<Connection>>,
    pauses: Arc<Pauses>,
}

impl Pausable {
    pub(super) fn listen_on(&self, connection: &Connection) {
        self.connections.lock().push(connection.clone());

        let mut by_connection = self.pauses.tunnels.lock();
        let tunnels = by_connection.entry(connection.id()).or_insert_with(|| {
            let (outbox, queued) = mpsc::unbounded_channel();
            tokio::spawn(Arc::clone(&self.pauses).exchange(connection.clone(), queued, self.ticket.clone()));
            Tunnels { outbox, inboxes: HashMap::new() }
        });
        tunnels.inboxes.insert(self.tunnel, Arc::clone(&self.inbox));
    }

    /// The connection that carries the tunnel now.
    pub(super) fn connection(&self) -> Connection {
        self.connections.lock().last().expect("a tunnel is registered with its connection").clone()
    }

    /// Waits until the other end has begun to pause.
    pub(super) async fn requested(&self) {
        let _ = self.inbox.pause.subscribe().wait_for(Option::is_some).await;
    }

    /// Waits until the server's end [reports](Self::report_slowed) packet loss.
    pub(super) async fn slowed_at_server(&self) {
        self.inbox.slowed.notified().await;
    }

    pub(super) fn report_slowed(&self) {
        self.queue(Notice::Slowed(self.tunnel));
    }

    pub(super) fn send(&self, notice: PauseNotice) {
        self.queue(Notice::Pause(notice));
    }

    fn queue(&self, notice: Notice) {
        let by_connection = self.pauses.tunnels.lock();
        for tunnels in self.connections.lock().iter().filter_map(|connection| by_connection.get(&connection.id())) {
            // Fails on a closed connection.
            let _ = tunnels.outbox.send(notice);
        }
    }
}

impl Drop for Pausable {
    fn drop(&mut self) {
        let mut by_connection = self.pauses.tunnels.lock();
        for connection in self.connections.get_mut() {
            if let Entry::Occupied(mut tunnels) = by_connection.entry(connection.id()) {
                tunnels.get_mut().inboxes.remove(&self.tunnel);
                if tunnels.get().inboxes.is_empty() {
                    tunnels.remove();
                }
            }
        }
    }
}
