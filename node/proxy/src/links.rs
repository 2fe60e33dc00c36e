//! Links to other meshes, as the request path sees them. `starling-link` opens their sessions and keeps their terms current.
//!
//! `inbound::import` sends calls across a link, and `outbound::export` receives them.
//!
//! A session is one connection to a gateway of the other mesh. The terms are the `MeshLink` documents of both meshes. An
//! offer is a service that the other gateway serves across the link.

pub(crate) mod body;
mod bulk;
pub(crate) mod errors;
mod partitions;
mod session;

use std::collections::{BTreeMap, BTreeSet};
use std::future::pending;
use std::sync::Arc;
use std::time::{Duration, Instant};

use arc_swap::ArcSwap;
use parking_lot::Mutex;
use rand::seq::SliceRandom;
use starling_connection::Connection;
use starling_documents::{LinkDenial, MeshLink};
use starling_http::bulk_prediction::BulkPrediction;
use starling_proto::mesh::v1::LinkLoss;
use starling_proto::{ErrorCode, LinkName, ServiceName, SpiffeId};
use tokio::sync::watch;

pub use self::bulk::BulkConnections;
pub use self::partitions::Partitions;
pub(crate) use self::session::LinkStream;
pub use self::session::{Phase, SILENCE_TIMEOUT, Session, SessionCall};
use crate::Discovery;

/// Carries the key of `split_by = "caller"` from one gateway to the other.
pub(crate) const CALLER_KEY: &str = "starling-caller-key";

/// Interval at which a call without a response compares the offers of its peer with those of the others.
const ISOLATION_INTERVAL: Duration = Duration::from_secs(1);

/// The links of this mesh.
#[derive(Default)]
pub struct Links {
    /// The names of all links, including links of other gateways and links with an invalid document.
    pub names: ArcSwap<BTreeSet<LinkName>>,
    /// The links for which this node is a gateway.
    pub served: ArcSwap<BTreeMap<LinkName, Arc<Link>>>,
}

impl Links {
    /// Whether this is the local name of a service or caller of a linked mesh.
    pub fn is_foreign(&self, service: &ServiceName) -> bool {
        LinkName::in_namespace(service.namespace()).is_some_and(|link| self.names.load().contains(link))
    }
}

/// The service of a linked mesh behind a local endpoint.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Import {
    /// The link.
    pub link: LinkName,
    /// The service's name in the other mesh.
    pub service: ServiceName,
    /// The service's owners allow any request to run twice.
    pub is_repeatable: bool,
}

/// The documents of both owners.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Terms {
    /// This mesh's document.
    pub own: MeshLink,
    /// `None` until a gateway of the other mesh has sent it.
    pub partner: Option<MeshLink>,
}

impl Terms {
    /// Decides on a call of this mesh. The other gateway decides again, but a denied request should not leave the mesh.
    pub(crate) fn admit_import(
        &self,
        caller: Option<&ServiceName>,
        service: &ServiceName,
    ) -> Result<ServiceName, LinkDenial> {
        let partner = self.partner.as_ref().ok_or_else(|| LinkDenial::NotExported(service.clone()))?;
        partner.admit_from(&self.own, caller, service)
    }

    /// Decides on a call of the other mesh, and returns the caller's local name.
    pub(crate) fn admit_export(
        &self,
        caller: Option<&ServiceName>,
        service: &ServiceName,
    ) -> Result<ServiceName, LinkDenial> {
        let partner = self.partner.as_ref().ok_or_else(|| LinkDenial::NotImported(service.clone()))?;
        self.own.admit_from(partner, caller, service)
    }
}

/// A link for which this node is a gateway.
pub struct Link {
    /// Each change is applied to open calls too.
    pub terms: watch::Sender<Arc<Terms>>,
    /// The sessions of all worker threads.
    pub sessions: watch::Sender<Vec<Arc<Session>>>,
    /// The injected faults that cut this link.
    pub partitions: Partitions,
    /// `None` after the other mesh has refused this gateway.
    last_usable: Mutex<Option<Instant>>,
}

impl Link {
    /// A link without sessions.
    pub fn new(terms: Terms, discovery: Arc<Discovery>) -> Self {
        Self {
            partitions: Partitions { link: terms.own.name.clone(), discovery },
            terms: watch::Sender::new(terms.into()),
            sessions: watch::Sender::default(),
            last_usable: Some(Instant::now()).into(),
        }
    }

    /// Reports that a session is [usable](Session::is_usable) now. Calls wait for one until [`SILENCE_TIMEOUT`] after the last report.
    pub fn on_usable(&self) {
        *self.last_usable.lock() = Some(Instant::now());
    }

    /// Reports that a session has ended by the decision of an owner. Calls do not wait for the link to return.
    pub fn on_refused(&self) {
        *self.last_usable.lock() = None;
    }

    /// Whether no session is usable, but one was within `mesh.outage_grace`.
    pub(crate) fn is_interrupted(&self) -> bool {
        let is_recent = self.last_usable.lock().is_some_and(|at| at.elapsed() < self.partitions.discovery.outage_grace);
        is_recent && !self.sessions.borrow().iter().any(|session| session.is_usable())
    }

    /// Whether it has a session that is not lost.
    pub fn is_up(&self) -> bool {
        self.sessions.borrow().iter().any(|session| !session.is_lost())
    }

    /// Whether a session that is not lost has a healthy offer of this port.
    pub fn is_healthy(&self, service: &ServiceName, port: u16) -> bool {
        self.sessions.borrow().iter().any(|session| !session.is_lost() && session.has_healthy(service, port))
    }

    /// Returns when new terms deny an open call.
    pub(crate) async fn denied(&self, admit: impl Fn(&Terms) -> Result<ServiceName, LinkDenial>) {
        // An error is impossible: `self` holds the sender.
        let _ = self.terms.subscribe().wait_for(|terms| admit(terms).is_err()).await;
    }

    /// Returns when a call that was sent should leave its session: the peer is lost, or has lost a service that another peer
    /// still offers. An injected partition counts the call if it makes the call wait. `connection` carries the call.
    pub(crate) async fn stranded(
        &self,
        session: &Session,
        connection: &Connection,
        service: &ServiceName,
        port: u16,
        on_loss: LinkLoss,
    ) {
        let counting = async {
            connection.silent().await;
            self.partitions.on_outgoing_call();
            pending::<()>().await;
        };
        tokio::select! {
            biased;
            () = counting => {}
            () = self.until_stranded(session, connection, service, port, on_loss), if on_loss != LinkLoss::Wait => {}
        }
    }

    async fn until_stranded(
        &self,
        session: &Session,
        connection: &Connection,
        service: &ServiceName,
        port: u16,
        on_loss: LinkLoss,
    ) {
        let peer = &session.connection.peer().spiffe;
        let serves = |other: &Arc<Session>| {
            other.connection.peer().spiffe != *peer && other.is_usable() && other.has_healthy(service, port)
        };
        let is_replaced = || self.sessions.borrow().iter().any(serves);
        // A gateway that stops has no offers either, but finishes its calls.
        let is_isolated = || session.phase() == Phase::Open && !session.has_healthy(service, port) && is_replaced();

        // One check is not enough, because a change reaches the peers at different times.
        let mut was_isolated = false;
        loop {
            if tokio::time::timeout(ISOLATION_INTERVAL, connection.lost(SILENCE_TIMEOUT)).await.is_ok() {
                if on_loss == LinkLoss::Leave || is_replaced() {
                    return;
                }
                tokio::time::sleep(ISOLATION_INTERVAL).await;
            }

            if was_isolated && is_isolated() {
                return;
            }
            was_isolated = is_isolated();
        }
    }

    /// Opens a stream on the best session, of the gateway `peer` if there is one. As within a mesh, an unhealthy service is
    /// still tried.
    ///
    /// Waits only until the link has been down for [`SILENCE_TIMEOUT`]. Longer waits belong to the calling node.
    pub(crate) async fn open(
        &self,
        service: &ServiceName,
        port: u16,
        peer: Option<&str>,
        size: Option<BulkPrediction>,
    ) -> Result<LinkStream, ErrorCode> {
        self.partitions.on_outgoing_call();

        let started = Instant::now();
        let mut sessions = self.sessions.subscribe();
        let is_wanted = |session: &&Arc<Session>| {
            session.is_usable() && peer.is_none_or(|peer| session.connection.peer().spiffe.to_string() == peer)
        };
        loop {
            let mut usable: Vec<_> = sessions.borrow_and_update().iter().filter(is_wanted).cloned().collect();

            // Best session first. The sort is stable, so equal sessions stay in random order.
            usable.shuffle(&mut rand::rng());
            usable.sort_by_cached_key(|session| {
                let is_drained = session.status.lock().drained;
                let is_unhealthy = peer.is_none() && !session.has_healthy(service, port);
                (is_unhealthy, is_drained, session.phase(), !session.is_on_this_thread(), session.calls())
            });

            for session in &usable {
                if let Some((send, recv)) = session.try_open(size) {
                    return Ok(LinkStream { send, recv, session: session.begin_call() });
                }
                // The session has reached its limit of streams, and needs a successor.
                session.changed.notify_one();
            }

            let down_since = if peer.is_some() { Some(started) } else { *self.last_usable.lock() };
            let code = if usable.is_empty() { ErrorCode::NotServedHere } else { ErrorCode::Overloaded };
            let until = started.min(down_since.ok_or(code)?) + SILENCE_TIMEOUT;
            if Instant::now() >= until {
                return Err(code);
            }
            let _ = tokio::time::timeout_at(until.into(), sessions.changed()).await;
        }
    }

    /// The name under which a gateway of the other mesh may resume its paused tunnels. No member has such a name, and no
    /// gateway of another link.
    pub(crate) fn caller_name(&self, gateway: &SpiffeId) -> String {
        let own = &self.terms.borrow().own;
        format!("{} {} {gateway}", own.name, own.fingerprint)
    }
}
