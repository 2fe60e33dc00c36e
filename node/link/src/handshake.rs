//! The first messages of a connection. TLS has shown that the peer belongs to some linked mesh; these show to which, and that it
//! is a gateway there.
//!
//! ```text
//! dialer                       listener
//!   hello ──────────────────▶  finds the link, verifies the certificate
//!   verifies ◀────────────────  hello
//!   documents ──────────────▶  checks that the dialer is a gateway
//!   checks the same ◀─────────  documents
//! ```
//!
//! A connection without certificates ends after the hellos, which then carry the `Mesh` documents. So does a bulk connection, whose
//! peer must be that of its session.

use std::sync::Arc;
use std::time::{Duration, SystemTime};

use bytes::Bytes;
use starling_connection::{Alpn, Connection, RecvHalf, SendHalf};
use starling_documents::{Hash, MAX_EXCHANGE};
use starling_proto::mesh::v1;
use starling_proto::mesh::v1::link_message::Kind;
use starling_proto::release;
use starling_proxy::links::Session;

use crate::error::LinkError;
use crate::partner::public_documents;
use crate::served_link::ServedLink;
use crate::worker::Shared;

/// Timeout of each round trip of a dial.
pub(crate) const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);
/// Time for all messages of the handshake.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);
/// Time for the peer's permission to open a unidirectional stream. It comes no later than the hello, or never.
const STREAM_CREDIT_TIMEOUT: Duration = Duration::from_millis(500);
/// Maximum size of a hello, in bytes.
const MAX_HELLO: usize = 1 << 20;
/// Maximum size of a later message, in bytes: the documents, and a certificate chain.
pub(crate) const MAX_MESSAGE: usize = MAX_EXCHANGE + (256 << 10);

/// The first stream of a connection, which carries all but the calls.
pub(crate) struct Control {
    pub(crate) send: SendHalf,
    pub(crate) recv: RecvHalf,
    /// The peer's certificates.
    pub(crate) chain: Vec<Bytes>,
}

/// What an accepted connection is for.
pub(crate) enum Purpose {
    Session,
    /// The exchange of `Mesh` documents, which has ended.
    Documents,
    Bulk {
        session: Arc<Session>,
        is_own: bool,
    },
}

impl Control {
    pub(crate) fn new((send, recv): (SendHalf, RecvHalf)) -> Self {
        Self { send, recv, chain: Vec::new() }
    }

    /// Opens the stream on a dialed connection.
    pub(crate) async fn open(connection: &Connection) -> Result<Self, LinkError> {
        limited(connection, async { Ok(Self::new(connection.open().await?)) }).await
    }

    pub(crate) const fn connection(&self) -> &Connection {
        self.recv.connection()
    }

    fn is_anonymous(&self) -> bool {
        self.connection().alpn() == Alpn::Enroll
    }

    /// The dialer's side.
    pub(crate) async fn initiate(&mut self, shared: &Arc<Shared>, link: &Arc<ServedLink>) -> Result<(), LinkError> {
        self.send.send_head(&self.hello(shared, link)).await?;
        let hello: v1::LinkHello = self.recv.recv_head(MAX_HELLO).await?;
        let protocol = hello.protocol;
        self.check_hello(shared, link, hello).await?;
        if self.is_anonymous() {
            return Ok(());
        }

        self.check_release(protocol).await?;
        self.send_trust(link).await?;
        self.receive_trust(shared, link).await
    }

    /// The dialer's side of a bulk connection for `session`.
    pub(crate) async fn attach(
        &mut self,
        shared: &Arc<Shared>,
        link: &Arc<ServedLink>,
        session: &Session,
        is_own: bool,
    ) -> Result<(), LinkError> {
        let bulk_for = session.status.lock().session;
        self.send.send_head(&v1::LinkHello { bulk_for, is_requested: !is_own, ..self.hello(shared, link) }).await?;
        let hello = self.recv.recv_head(MAX_HELLO).await?;
        self.check_hello(shared, link, hello).await?;
        self.check_same_peer(link, session)
    }

    /// The listener's side. Also returns the link that the dialer belongs to.
    pub(crate) async fn respond(&mut self, shared: &Arc<Shared>) -> Result<(Arc<ServedLink>, Purpose), LinkError> {
        let hello: v1::LinkHello = self.recv.recv_head(MAX_HELLO).await?;
        if !hello.wanted[..].try_into().is_ok_and(|wanted| shared.store().has_fingerprint(Hash(wanted))) {
            return Err(LinkError::WrongFingerprint);
        }

        let is_claimed =
            |link: &&Arc<ServedLink>| hello.fingerprints.iter().any(|claimed| claimed[..] == link.fingerprint.0);
        let link = shared.links.borrow().values().find(is_claimed).cloned().ok_or(LinkError::NoCounterpart)?;
        // During an injected partition, fail at once. Staying silent would hold a handshake slot that other links need.
        if link.link.partitions.hit() {
            return Err(LinkError::Silent);
        }

        let v1::LinkHello { bulk_for, is_requested, protocol, .. } = hello;
        self.check_hello(shared, &link, hello).await?;
        let session = (bulk_for != 0).then(|| self.session_for_bulk(&link, bulk_for)).transpose()?;

        self.send.send_head(&self.hello(shared, &link)).await?;
        if let Some(session) = session {
            // Otherwise the stream would be reset, which could overtake the hello.
            self.send.finish()?;
            return Ok((link, Purpose::Bulk { session, is_own: is_requested }));
        }
        if self.is_anonymous() {
            // The dialer closes the connection once it has the response.
            self.connection().closed().await;
            return Ok((link, Purpose::Documents));
        }

        let received = async {
            self.check_release(protocol).await?;
            self.receive_trust(shared, &link).await
        };
        let received = received.await;
        received
            .inspect_err(|error| link.on_error(self.connection().peer().spiffe.node().to_owned(), error.clone()))?;
        self.send_trust(&link).await?;
        Ok((link, Purpose::Session))
    }

    fn session_for_bulk(&self, link: &ServedLink, number: u64) -> Result<Arc<Session>, LinkError> {
        let session = link.link.sessions.borrow().iter().find(|session| session.number == number).cloned();
        let session = session.ok_or(LinkError::Closed)?;
        self.check_same_peer(link, &session)?;
        if link.has_room_for_bulk() { Ok(session) } else { Err(LinkError::TooManySessions) }
    }

    /// Checks that the peer, whose hello was verified, is the gateway of `session`.
    fn check_same_peer(&self, link: &ServedLink, session: &Session) -> Result<(), LinkError> {
        link.partner().admit(session.connection.peer(), &self.chain, SystemTime::now()).map(drop)
    }

    fn hello(&self, shared: &Shared, link: &ServedLink) -> v1::LinkHello {
        let store = shared.store();
        let mut hello = v1::LinkHello {
            fingerprints: store.fingerprints().map(|hash| Bytes::copy_from_slice(&hash.0)).collect(),
            wanted: Bytes::copy_from_slice(&link.fingerprint.0),
            protocol: release::PROTOCOL,
            ..Default::default()
        };
        if self.is_anonymous() {
            hello.mesh_documents = public_documents(&store);
        } else {
            hello.certificates.clone_from(&link.own_trust.borrow().certificates);
        }
        hello
    }

    async fn check_hello(
        &mut self,
        shared: &Arc<Shared>,
        link: &Arc<ServedLink>,
        hello: v1::LinkHello,
    ) -> Result<(), LinkError> {
        if self.is_anonymous() {
            return shared.merge(link, hello.mesh_documents).await;
        }

        // Certificates are public. TLS has proven only that the peer has the key of the one in its handshake.
        if link.partner().verify(&hello.certificates, SystemTime::now())?.fingerprint
            != self.connection().peer().fingerprint
        {
            return Err(LinkError::Protocol("its hello has another certificate than its handshake"));
        }
        self.chain = hello.certificates;
        Ok(())
    }

    /// Refuses a gateway whose release is too old. `protocol` is the number in its hello.
    async fn check_release(&self, protocol: u32) -> Result<(), LinkError> {
        if release::is_supported(protocol, "") {
            return Ok(());
        }

        // Neither 0.4.0 nor 0.5.0 sends a number. Only 0.5.0 allows the streams of pause notices on a link.
        starling_proto::until_protocol!(6, "refuse a hello without a protocol number");
        let opening = tokio::time::timeout(STREAM_CREDIT_TIMEOUT, self.connection().open_uni());
        let mut stream = opening.await.map_err(|_| LinkError::Outdated)??;
        stream.send_head(&v1::PauseNotices::default()).await?;
        Ok(stream.finish()?)
    }

    async fn send_trust(&mut self, link: &ServedLink) -> Result<(), LinkError> {
        let message = v1::LinkMessage { kind: Some(Kind::Trust(link.own_trust.borrow().clone())) };
        Ok(self.send.send_head(&message).await?)
    }

    async fn receive_trust(&mut self, shared: &Arc<Shared>, link: &Arc<ServedLink>) -> Result<(), LinkError> {
        let v1::LinkMessage { kind: Some(Kind::Trust(trust)) } = self.recv.recv_head(MAX_MESSAGE).await? else {
            return Err(LinkError::Protocol("it sent no documents"));
        };

        shared.merge(link, trust.documents).await?;
        link.partner().admit(self.connection().peer(), &self.chain, SystemTime::now()).map(drop)
    }
}

/// Limits the time of a handshake, and tells the peer why it has failed.
pub(crate) async fn limited<T>(
    connection: &Connection,
    handshake: impl Future<Output = Result<T, LinkError>>,
) -> Result<T, LinkError> {
    let result = tokio::time::timeout(HANDSHAKE_TIMEOUT, handshake).await.unwrap_or(Err(LinkError::Silent));
    result.inspect_err(|error| connection.close(error.code(), ""))
}
