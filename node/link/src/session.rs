//! Runs an admitted connection: serves its calls, keeps documents and offers current, and ends it when its peer is no longer trusted.
//!
//! A *session* is one connection to a gateway of the other mesh, the *peer*.

mod lifecycle;

use std::net::SocketAddr;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, LazyLock};
use std::time::{Duration, Instant, SystemTime};

use bytes::Bytes;
use futures_util::future::OptionFuture;
use starling_connection::drain::DrainWatch;
use starling_connection::{Move, Moves, RecvHalf, SendHalf};
use starling_proto::mesh::v1;
use starling_proto::mesh::v1::link_message::Kind;
use starling_proto::{Offers, TransportMode};
use starling_proxy::links::{Phase, Session};
use tokio::sync::{Notify, mpsc, watch};

use self::lifecycle::{Facts, Step, Successor};
use crate::bulk::Bulk;
use crate::error::LinkError;
use crate::handshake::{Control, MAX_MESSAGE};
use crate::replication::{self, Side};
use crate::served_link::{ServedLink, publish};
use crate::worker::Worker;

/// Maximum number of sessions of a link, and of those with one peer.
const MAX_SESSIONS: usize = 256;
const MAX_PEER_SESSIONS: usize = 64;
/// Interval at which one of a peer's sessions is probed, and each session looks at what announces no change.
const PROBE_INTERVAL: Duration = Duration::from_millis(500);
/// Minimum time between two messages of the peer, which limits the work that it can cause.
const MESSAGE_INTERVAL: Duration = Duration::from_millis(10);
/// Minimum time between two requests for a bulk connection, so that they do not delay other messages.
const BULK_REQUEST_INTERVAL: Duration = Duration::from_millis(100);
/// Maximum number of queued chitchat messages in each direction.
const MAX_QUEUED: usize = 8;

/// Identifies this run of the agent.
static PROCESS: LazyLock<u64> = LazyLock::new(rand::random);
/// The start of the first probe interval.
static EPOCH: LazyLock<Instant> = LazyLock::new(Instant::now);

/// Adds the session to its link, and runs it in a task of its own. `dialed`: the address that this side dialed; `None` if
/// the peer connected.
pub(crate) fn start(worker: &Arc<Worker>, link: &Arc<ServedLink>, control: Control, dialed: Option<SocketAddr>) {
    let (moves, move_requests) = Moves::new();
    let running = Running {
        worker: Arc::clone(worker),
        link: Arc::clone(link),
        session: Session::new(control.connection().clone(), dialed, moves).into(),
        chain: watch::Sender::new(control.chain),
        own_status: watch::Sender::default(),
        bulk_requested: Notify::new(),
    };

    let is_added = link.link.sessions.send_if_modified(|sessions| {
        let of_peer = sessions.iter().filter(|other| running.has_same_peer(other)).count();
        let has_room = sessions.len() < MAX_SESSIONS && of_peer < MAX_PEER_SESSIONS;
        if has_room {
            sessions.push(Arc::clone(&running.session));
        }
        has_room
    });
    if !is_added {
        return running.session.connection.close(LinkError::TooManySessions.code(), "");
    }

    link.errors.lock().remove(&running.peer_label());
    tokio::spawn(running.run(control.send, control.recv, move_requests));
}

struct Running {
    worker: Arc<Worker>,
    link: Arc<ServedLink>,
    session: Arc<Session>,
    /// The peer's latest certificates.
    chain: watch::Sender<Vec<Bytes>>,
    own_status: watch::Sender<v1::LinkStatus>,
    /// The peer has asked for a bulk connection.
    bulk_requested: Notify,
}

impl Running {
    async fn run(self, mut send: SendHalf, mut recv: RecvHalf, move_requests: mpsc::Receiver<Move>) {
        let connection = &self.session.connection;
        let (received, inbox) = mpsc::channel(MAX_QUEUED);
        let (outbox, unsent) = mpsc::channel(MAX_QUEUED);
        let side = if self.session.dialed.is_some() { Side::Dialer } else { Side::Listener };
        let on_offers = |offers: Offers| {
            self.session.offers.store(offers.into());
            self.worker.shared.changed.notify_one();
        };
        let bulk =
            Bulk { worker: Arc::clone(&self.worker), link: Arc::clone(&self.link), session: Arc::clone(&self.session) };

        let error = tokio::select! {
            biased;
            () = self.link.ended.cancelled() => LinkError::NoCounterpart,
            Err(error) = self.recheck_peer() => error,
            Err(error) = self.read(&mut recv, &received) => error,
            Err(error) = self.write(&mut send, unsent) => error,
            Err(error) = replication::run(side, self.link.exports.subscribe(), inbox, outbox, on_offers) => error,
            error = self.supervise() => error,
            error = self.worker.serve_calls(&self.link, &self.session, connection) => error,
            never = bulk.move_streams(move_requests) => never,
            never = bulk.dial_on_demand(&self.bulk_requested), if self.session.dialed.is_some() => never,
            never = self.probe() => never,
            () = connection.peer_gone() => LinkError::Closed,
        };

        connection.close(error.code(), "");
        if error.is_refusal() {
            self.link.link.on_refused();
        }
        let is_stopping = self.link.ended.is_cancelled() || self.worker.shared.proxy.drain.is_started();
        if !is_stopping && self.successor() == Successor::None {
            self.link.on_error(self.peer_label(), error);
        }
    }

    /// Admits the peer again after each change of its mesh's documents or its certificate, and when that expires.
    async fn recheck_peer(&self) -> Result<!, LinkError> {
        let mut partners = self.link.partner.subscribe();
        let mut chains = self.chain.subscribe();
        loop {
            let now = SystemTime::now();
            let peer = self.link.partner().admit(self.session.connection.peer(), &chains.borrow(), now)?;
            let valid_for = peer.not_after.duration_since(now).unwrap_or_default();

            tokio::select! {
                _ = partners.changed() => {}
                _ = chains.changed() => {}
                // The clock may jump.
                () = tokio::time::sleep(valid_for.clamp(Duration::from_secs(1), Duration::from_mins(1))) => {}
            }
        }
    }

    async fn read(&self, recv: &mut RecvHalf, chitchat: &mpsc::Sender<Bytes>) -> Result<!, LinkError> {
        loop {
            let message: v1::LinkMessage = recv.recv_head(MAX_MESSAGE).await?;
            match message.kind {
                Some(Kind::Trust(trust)) => {
                    // In this order, because a renewed certificate may come from a new authority.
                    self.worker.shared.merge(&self.link, trust.documents).await?;
                    publish(&self.chain, trust.certificates);
                }
                Some(Kind::Status(status)) => {
                    *self.session.status.lock() = status;
                    self.session.changed.notify_one();
                }
                // An error means that the replication has ended, which reports its own reason.
                Some(Kind::Chitchat(bytes)) => drop(chitchat.send(bytes).await),
                Some(Kind::WantsBulk(_)) => self.bulk_requested.notify_one(),
                None => {}
            }
            tokio::time::sleep(MESSAGE_INTERVAL).await;
        }
    }

    async fn write(&self, send: &mut SendHalf, mut chitchat: mpsc::Receiver<Bytes>) -> Result<!, LinkError> {
        let mut statuses = self.own_status.subscribe();
        let mut trusts = self.link.own_trust.subscribe();
        // This mesh's documents or this node's certificate may have changed since the handshake, so send them again.
        trusts.mark_changed();
        let mut next_request = Instant::now();

        loop {
            let wants_bulk = async {
                tokio::time::sleep_until(next_request.into()).await;
                self.session.bulk.wanted.notified().await;
            };
            let kind = tokio::select! {
                biased;
                _ = statuses.changed() => Kind::Status(*statuses.borrow()),
                _ = trusts.changed() => Kind::Trust(trusts.borrow().clone()),
                Some(bytes) = chitchat.recv() => Kind::Chitchat(bytes),
                () = wants_bulk, if self.session.dialed.is_none() => {
                    next_request = Instant::now() + BULK_REQUEST_INTERVAL;
                    Kind::WantsBulk(true)
                }
            };
            send.send_head(&v1::LinkMessage { kind: Some(kind) }).await?;
        }
    }

    /// Notices a silent peer on an idle link, and holds NAT entries open. The sessions of a peer take turns, so the traffic
    /// does not grow with their number.
    async fn probe(&self) -> ! {
        let mut sessions = self.link.link.sessions.subscribe();
        loop {
            let turn = tokio::select! {
                turn = next_turn() => Some(turn),
                _ = sessions.changed() => None,
            };

            let of_peer: Vec<_> = sessions.borrow().iter().filter(|other| self.has_same_peer(other)).cloned().collect();
            let has_turn = turn.is_some_and(|turn| Arc::ptr_eq(&of_peer[turn % of_peer.len()], &self.session));
            let is_suspect = of_peer.iter().any(|other| other.connection.is_silent());
            drop(of_peer);

            // A silent connection is probed anyway.
            if (has_turn || is_suspect) && !self.session.connection.is_silent() {
                self.session.connection.check_path().await;
            }
        }
    }

    /// Carries out the steps of [`lifecycle`], and reports changes of the session.
    async fn supervise(&self) -> LinkError {
        let Self { session, link, worker, .. } = self;
        let mut sessions = link.link.sessions.subscribe();
        let mut routes = worker.shared.proxy.discovery.subscribe();
        let mut drain = worker.shared.proxy.outside_drain.clone();
        let mut reported = None;

        loop {
            let outage_changed = session.connection.outage_changed();
            let own = phase_of(&drain);
            self.register_for_faults();
            if session.is_usable() {
                link.link.on_usable();
            }

            let phase = match self.facts(own).step() {
                Step::Announce(phase) => phase,
                Step::End(error) => return error,
            };
            let status = v1::LinkStatus {
                gateways: link.gateways_up.load(Relaxed),
                process: *PROCESS,
                session: if worker.shared.limits.mode == TransportMode::Quic { 0 } else { session.number },
                drained: worker.shared.is_drained.load(Relaxed),
                ..phase.to_status()
            };
            publish(&self.own_status, status);

            let of_peer = *session.status.lock();
            let state = (session.phase(), session.connection.is_silent(), session.is_lost(), of_peer);
            if reported.replace(state) != Some(state) {
                link.link.sessions.send_modify(|_| {});
                worker.shared.changed.notify_one();
            }

            let until_lost = session.time_until_lost().map(tokio::time::sleep);
            tokio::select! {
                () = session.changed.notified() => {}
                () = outage_changed => {}
                Some(()) = OptionFuture::from(until_lost) => {}
                () = next_phase(&mut drain, own) => {}
                _ = sessions.changed() => {}
                _ = routes.changed() => {}
                _ = next_turn() => {}
            }
        }
    }

    /// Lets a fault that injects a partition of this link drop the packets of the session's connections.
    fn register_for_faults(&self) {
        if !self.link.link.partitions.is_announced() {
            return;
        }

        let cuts = &self.worker.shared.tls.link_faults().cuts;
        for connection in self.session.bulk.all().iter().chain([&self.session.connection]) {
            let link = Arc::clone(&self.link.link);
            cuts.renew(connection.protocol(), connection.remote_address(), move || link.partitions.hit());
        }
    }

    /// `own`: the phase that the drain of this node calls for.
    fn facts(&self, own: Phase) -> Facts {
        let Session { connection, dialed, .. } = &*self.session;

        // After an outage, the old connection may recover beside the one that has replaced it.
        let is_replacement = |other: &Arc<Session>| {
            dialed.is_some()
                && other.dialed == *dialed
                && other.is_on_this_thread()
                && self.is_successor(other)
                && other.connection.age() < connection.age()
        };
        if self.link.link.sessions.borrow().iter().any(is_replacement) {
            connection.on_draining();
        }

        let peer = Phase::of(&self.session.status.lock());
        Facts {
            own: if connection.is_draining() { own.max(Phase::Retiring) } else { own },
            peer,
            successor: self.successor(),
            calls: self.session.calls(),
            silent_for: connection.silent_for(),
            outage_grace: self.worker.shared.outage_grace,
        }
    }

    fn successor(&self) -> Successor {
        // All sessions of a draining node retire.
        if self.worker.shared.proxy.drain.is_started() {
            return Successor::None;
        }

        let process = self.session.status.lock().process;
        let kind = |other: &Arc<Session>| {
            // 0 means that the other session has received no status yet.
            let is_same = [0, process].contains(&other.status.lock().process);
            if is_same { Successor::SameProcess } else { Successor::OtherProcess }
        };

        let sessions = self.link.link.sessions.borrow();
        sessions.iter().filter(|other| self.is_successor(other)).map(kind).max().unwrap_or(Successor::None)
    }

    fn is_successor(&self, other: &Arc<Session>) -> bool {
        self.has_same_peer(other)
            && !Arc::ptr_eq(other, &self.session)
            && other.phase() == Phase::Open
            && other.is_usable()
    }

    fn has_same_peer(&self, other: &Session) -> bool {
        other.connection.peer().spiffe == self.session.connection.peer().spiffe
    }

    /// The key of this session in [`ServedLink::errors`]: the dialed address, or else the peer's name.
    fn peer_label(&self) -> String {
        let name = || self.session.connection.peer().spiffe.node().to_owned();
        self.session.dialed.map_or_else(name, |address| address.to_string())
    }
}

/// Waits for the start of the next probe interval, and returns its number.
async fn next_turn() -> usize {
    let turn = u32::try_from(EPOCH.elapsed().as_millis() / PROBE_INTERVAL.as_millis() + 1).unwrap_or_default();
    tokio::time::sleep_until((*EPOCH + turn * PROBE_INTERVAL).into()).await;
    turn as usize
}

fn phase_of(drain: &DrainWatch) -> Phase {
    if drain.is_closing() {
        Phase::Closing
    } else if drain.is_started() {
        Phase::Retiring
    } else {
        Phase::Open
    }
}

/// Waits until the drain has left `phase`.
async fn next_phase(drain: &mut DrainWatch, phase: Phase) {
    match phase {
        Phase::Open => drain.started().await,
        Phase::Retiring => drain.closing().await,
        Phase::Closing | Phase::Idle => std::future::pending().await,
    }
}

impl Drop for Running {
    fn drop(&mut self) {
        self.link.link.sessions.send_if_modified(|sessions| {
            sessions.extract_if(.., |other| Arc::ptr_eq(other, &self.session)).count() > 0
        });
        self.worker.shared.changed.notify_one();
    }
}
