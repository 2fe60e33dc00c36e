//! TLS 1.3 with mutual authentication: the settings of rustls and quinn for each handshake, with the keys of QUIC
//! connection ids and stateless resets.

use std::fmt;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use aws_lc_rs::hkdf::{HKDF_SHA256, Prk, Salt};
use aws_lc_rs::hmac::{self, HMAC_SHA256, Key};
use quinn::crypto::rustls::{QuicClientConfig, QuicServerConfig};
use quinn::{
    ConnectError, ConnectionId, ConnectionIdGenerator, EndpointConfig, NoneTokenLog, NoneTokenStore, ServerConfig,
    ValidationTokenConfig,
};
use quinn_proto::coding::Codec;
use quinn_proto::crypto::{ClientConfig, Session};
use quinn_proto::transport_parameters::TransportParameters;
use quinn_proto::{InvalidCid, Side, VarInt};
use rustls::client::Resumption;
use rustls::crypto::CryptoProvider;
use rustls::server::NoServerSessionStorage;
use rustls::sign::SingleCertAndKey;
use rustls::version::TLS13;
use rustls::{CipherSuite, NamedGroup};
use starling_identity::PeerIdentity;
use starling_identity::certificate::{Refusal, Refusals};
use starling_identity::trust::{Role, Trust};
use starling_proto::{NodeId, SpiffeId};
use tokio::sync::watch;

use crate::connection::{ConnectionCounts, OpenConnections};
use crate::dial_backoff::{CertificateBackoff, UdpReachability};
use crate::limits::Limits;
use crate::verifier::{Expected, PeerVerification, Verifier};
use crate::{Alpn, LinkFaults, ReverseDials, socket};
use starling_identity::{Identity, IdentityStore};

/// Transport parameter `initial_max_stream_data_bidi_local` (RFC 9000, section 18.2).
const WINDOW_OF_OWN_STREAMS: VarInt = VarInt::from_u32(0x05);
/// quinn sends the first new credit for a stream once an eighth of its window has been read.
const CREDIT_FRACTION: u32 = 8;

/// Shared by all listeners and dialers of a node: its identity, and counts of refused handshakes. Cheap to clone.
#[derive(Clone)]
pub struct Tls(Arc<Shared>);

impl Tls {
    /// TLS with a fixed identity.
    pub fn try_new(identity: &Identity) -> Result<Self, TlsError> {
        Self::with_store(&IdentityStore::new(identity.clone()))
    }

    /// TLS with the identity in `identity`: each handshake uses its current certificate, key and roots.
    pub fn with_store(identity: &IdentityStore) -> Result<Self, TlsError> {
        Self::new(identity, None)
    }

    /// TLS between gateways. It accepts the certificates of all current `partners`, and none of this mesh. A mesh can list the
    /// authorities of another, so the caller must check each peer again, against the one link that it claims.
    pub fn for_links(identity: &IdentityStore, partners: watch::Receiver<Arc<[Trust]>>) -> Result<Self, TlsError> {
        Self::new(identity, Some(partners))
    }

    fn new(identity: &IdentityStore, partners: Option<watch::Receiver<Arc<[Trust]>>>) -> Result<Self, TlsError> {
        // The link port gets its own keys. With equal keys, one port would reveal the stateless reset tokens of the other.
        let salt: &[u8] = if partners.is_some() { b"starling link v1" } else { b"starling transport v1" };
        let tls = Self(Arc::new(Shared {
            provider: Arc::new(tls13_provider()),
            identity: identity.clone(),
            partners,
            keys: Keys::derive(salt, identity.load().gossip_seed()),
            refusals: Arc::default(),
            udp_reachability: Arc::default(),
            open: OpenConnections::default(),
            reverse_dials: ReverseDials::default(),
            certificate_backoff: CertificateBackoff::default(),
        }));
        // Checked once, so that later calls cannot fail.
        tls.try_server(&PeerVerification::default())?;
        tls.try_client(Alpn::Data, Expected::Member, &PeerVerification::default())?;
        Ok(tls)
    }

    /// Injected faults of the links to other nodes.
    pub fn link_faults(&self) -> &Arc<LinkFaults> {
        &self.0.open.link_faults
    }

    /// Refused handshakes and unknown packets since the start, by reason.
    pub fn refusals(&self) -> &Arc<Refusals> {
        &self.0.refusals
    }

    /// Open connections by protocol.
    pub fn connection_counts(&self) -> &Arc<ConnectionCounts> {
        self.0.open.counts()
    }

    /// Peers that are reached over TCP only.
    pub fn udp_reachability(&self) -> &Arc<UdpReachability> {
        &self.0.udp_reachability
    }

    /// Connections with peers behind NAT.
    pub fn reverse_dials(&self) -> &ReverseDials {
        &self.0.reverse_dials
    }

    /// The certificate of the last connection with this peer, and when that was opened. Gossip knows only its newest one.
    pub fn last_presented(&self, peer: &SpiffeId) -> Option<(Arc<PeerIdentity>, SystemTime)> {
        self.0.open.last_presented(peer)
    }

    /// Closes connections whose certificate is not valid any more. `peers`: those for which no valid one is known. Other
    /// peers have renewed it, so their connections stay open unless their key is revoked. Call it every few seconds,
    /// even without peers.
    pub fn close_refused(&self, peers: &[(NodeId, SpiffeId)]) {
        self.0.open.close_refused(peers, self.identity().trust(), self.0.identity.trust_changed_at());
    }

    /// Backoff for peers whose handshakes fail because of a certificate.
    pub(crate) fn certificate_backoff(&self) -> &CertificateBackoff {
        &self.0.certificate_backoff
    }

    /// Reports each renewal of this node's certificate.
    pub(crate) fn renewals(&self) -> watch::Receiver<()> {
        self.0.identity.subscribe()
    }

    pub(crate) fn open_connections(&self) -> &OpenConnections {
        &self.0.open
    }

    fn partners(&self) -> Option<Arc<[Trust]>> {
        self.0.partners.as_ref().map(|partners| Arc::clone(&partners.borrow()))
    }

    /// Forgets the peers that have no connection. Call it every few seconds, unless [`Self::close_refused`] is called.
    pub fn forget_closed(&self) {
        self.0.open.forget_closed(SystemTime::now());
    }

    fn identity(&self) -> Arc<Identity> {
        self.0.identity.load_full()
    }

    /// QUIC endpoint settings of a listening worker thread.
    pub(crate) fn listening_endpoint(&self, shard: u8, boot: u8) -> EndpointConfig {
        let mut config = EndpointConfig::new(self.0.keys.reset_key());
        let ids = self.0.keys.shard_ids(shard, boot, Arc::clone(self.refusals()));
        config.cid_generator(move || Box::new(ids.clone())).supported_versions(vec![socket::QUIC_1]);
        config
    }

    /// QUIC settings of a listener; the TLS part is replaced for each connection, see [`Self::server`].
    pub(crate) fn listening(&self, limits: &Limits) -> ServerConfig {
        let mut config = ServerConfig::with_crypto(self.server(&PeerVerification::default()));
        let mut tokens = ValidationTokenConfig::default();
        tokens.sent(0).log(Arc::new(NoneTokenLog));
        config
            .transport_config(limits.accepting())
            .validation_token_config(tokens)
            .max_incoming(limits.handshakes)
            .incoming_buffer_size(16 << 10)
            .incoming_buffer_size_total((16 << 10) * limits.handshakes as u64);
        config
    }

    /// Settings for one accepted connection; `verification` receives the result of the peer's verification.
    pub(crate) fn server(&self, verification: &PeerVerification) -> Arc<QuicServerConfig> {
        self.try_server(verification).expect("it worked in try_new")
    }

    fn try_server(&self, verification: &PeerVerification) -> Result<Arc<QuicServerConfig>, TlsError> {
        QuicServerConfig::try_from(self.server_config(verification)?).map(Arc::new).map_err(tls_error)
    }

    /// Settings for one accepted connection over TCP.
    pub(crate) fn tcp_server(&self, verification: &PeerVerification) -> Arc<rustls::ServerConfig> {
        Arc::new(self.server_config(verification).expect("it worked in try_new"))
    }

    /// Common to both protocols.
    fn server_config(&self, verification: &PeerVerification) -> Result<rustls::ServerConfig, TlsError> {
        let shared = &self.0;
        let identity = self.identity();

        let verifier = Verifier::new(identity.trust(), Role::Client, Expected::Member, verification.clone())
            .with_partners(self.partners());
        let mut config = rustls::ServerConfig::builder_with_provider(shared.provider.clone())
            .with_protocol_versions(&[&TLS13])
            .map_err(tls_error)?
            .with_client_cert_verifier(Arc::new(verifier))
            .with_cert_resolver(Arc::new(SingleCertAndKey::from(Arc::clone(&identity.certified))));

        let protocols = if shared.partners.is_some() { Alpn::OF_LINKS } else { Alpn::OF_MEMBERS };
        config.alpn_protocols = protocols.iter().copied().map(Alpn::bytes).collect();
        // No resumption, since a resumed session would not verify the peer again.
        config.session_storage = Arc::new(NoServerSessionStorage {});
        config.send_tls13_tickets = 0;
        config.max_early_data_size = 0;
        Ok(config)
    }

    /// The peer of an accepted connection; `None` if it must have a certificate and showed none.
    pub(crate) fn accepted_peer(&self, found: Option<PeerIdentity>, alpn: Alpn) -> Option<PeerIdentity> {
        found.or_else(|| (alpn == Alpn::Enroll).then(|| PeerIdentity::anonymous(self.identity().trust_domain())))
    }

    /// Settings for one dialed connection.
    pub(crate) fn client(
        &self,
        alpn: Alpn,
        expected: Expected<'_>,
        verification: &PeerVerification,
        limits: &Limits,
    ) -> quinn::ClientConfig {
        let crypto = self.try_client(alpn, expected, verification).expect("it worked in try_new");
        let crypto = FirstWindow { tls: crypto, window: limits.quic_response_window };
        let mut config = quinn::ClientConfig::new(Arc::new(crypto));
        config.transport_config(limits.dialing(alpn)).token_store(Arc::new(NoneTokenStore));
        config
    }

    fn try_client(
        &self,
        alpn: Alpn,
        expected: Expected<'_>,
        verification: &PeerVerification,
    ) -> Result<Arc<QuicClientConfig>, TlsError> {
        QuicClientConfig::try_from(self.client_config(alpn, expected, verification)?).map(Arc::new).map_err(tls_error)
    }

    /// Settings for one dialed connection over TCP.
    pub(crate) fn tcp_client(
        &self,
        alpn: Alpn,
        expected: Expected<'_>,
        verification: &PeerVerification,
    ) -> Arc<rustls::ClientConfig> {
        Arc::new(self.client_config(alpn, expected, verification).expect("it worked in try_new"))
    }

    /// Common to both protocols.
    fn client_config(
        &self,
        alpn: Alpn,
        expected: Expected<'_>,
        verification: &PeerVerification,
    ) -> Result<rustls::ClientConfig, TlsError> {
        let shared = &self.0;
        let identity = self.identity();
        let verifier = Verifier::new(identity.trust(), Role::Server, expected, verification.clone())
            .with_partners(self.partners());
        let config = rustls::ClientConfig::builder_with_provider(shared.provider.clone())
            .with_protocol_versions(&[&TLS13])
            .map_err(tls_error)?
            .dangerous()
            .with_custom_certificate_verifier(Arc::new(verifier));

        let mut config = match alpn {
            Alpn::Enroll => config.with_no_client_auth(),
            Alpn::Data | Alpn::Control | Alpn::Reverse | Alpn::Link => {
                config.with_client_cert_resolver(Arc::new(SingleCertAndKey::from(Arc::clone(&identity.certified))))
            }
        };
        config.alpn_protocols = vec![alpn.bytes()];
        config.resumption = Resumption::disabled();
        config.enable_early_data = false;
        config.enable_sni = false;
        Ok(config)
    }
}

impl fmt::Debug for Tls {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Tls").field("identity", &self.identity()).finish_non_exhaustive()
    }
}

struct Shared {
    provider: Arc<CryptoProvider>,
    identity: IdentityStore,
    partners: Option<watch::Receiver<Arc<[Trust]>>>,
    keys: Keys,
    refusals: Arc<Refusals>,
    udp_reachability: Arc<UdpReachability>,
    open: OpenConnections,
    reverse_dials: ReverseDials,
    certificate_backoff: CertificateBackoff,
}

/// The certificate's key cannot be used for TLS 1.3.
#[derive(Debug, Clone, thiserror::Error)]
#[error("TLS cannot use this identity: {0}")]
pub struct TlsError(String);

fn tls_error(error: impl fmt::Display) -> TlsError {
    TlsError(error.to_string())
}

/// TLS 1.3 only, with AES-128-GCM first because it is the fastest.
fn tls13_provider() -> CryptoProvider {
    let mut provider = provider();
    provider.cipher_suites.retain(|suite| suite.tls13().is_some());
    provider.cipher_suites.sort_by_key(|suite| suite.suite() != CipherSuite::TLS13_AES_128_GCM_SHA256);
    provider
}

/// aws-lc-rs, with X25519MLKEM768 first, which stays secret when quantum computers exist (draft-ietf-tls-ecdhe-mlkem).
/// X25519 stays on offer: an outdated node without the new method can then read its refusal, and renew its certificate.
pub(crate) fn provider() -> CryptoProvider {
    let mut provider = rustls::crypto::aws_lc_rs::default_provider();
    provider.kx_groups.sort_by_key(|group| group.name() != NamedGroup::X25519MLKEM768);
    provider
}

/// TLS settings of a dialed QUIC connection that announce only an eighth of the response window in the handshake.
///
/// A response that nobody reads then takes an eighth of the memory. quinn itself still uses the full window, and grants it
/// as soon as the first eighth has been read.
struct FirstWindow {
    tls: Arc<QuicClientConfig>,
    /// Window of a response that is read, in bytes.
    window: u32,
}

impl ClientConfig for FirstWindow {
    fn start_session(
        self: Arc<Self>,
        version: u32,
        server_name: &str,
        parameters: &TransportParameters,
    ) -> Result<Box<dyn Session>, ConnectError> {
        let smaller = with_window(parameters, self.window / CREDIT_FRACTION);
        Arc::clone(&self.tls).start_session(version, server_name, smaller.as_ref().unwrap_or(parameters))
    }
}

/// Replaces [`WINDOW_OF_OWN_STREAMS`]. The fields of the parameters are private, so this edits their encoded form.
fn with_window(parameters: &TransportParameters, window: u32) -> Option<TransportParameters> {
    let mut written = Vec::new();
    let mut changed = Vec::new();
    parameters.write(&mut written);

    let mut rest = &written[..];
    while !rest.is_empty() {
        let id = VarInt::decode(&mut rest).ok()?;
        let len = VarInt::decode(&mut rest).ok()?;
        let (value, others) = rest.split_at_checked(usize::try_from(len.into_inner()).ok()?)?;
        rest = others;

        id.encode(&mut changed);
        if id == WINDOW_OF_OWN_STREAMS {
            let mut value = Vec::new();
            VarInt::from_u32(window).encode(&mut value);
            VarInt::try_from(value.len()).ok()?.encode(&mut changed);
            changed.append(&mut value);
        } else {
            len.encode(&mut changed);
            changed.extend_from_slice(value);
        }
    }

    TransportParameters::read(Side::Server, &mut &changed[..]).ok()
}

const UNTAGGED_LEN: usize = 5;
pub(crate) const CONNECTION_ID_LEN: usize = 8;

/// Connection ids of one listening worker thread, eight bytes:
///
/// ```text
/// | thread | boot | nonce, 3 bytes | tag, 3 bytes |
/// ```
///
/// The kernel selects the thread by the first byte. The tag is an HMAC of the rest with a key that survives restarts:
/// packets without it are counted as unknown and ignored.
#[derive(Clone)]
struct ShardIds {
    shard: u8,
    boot: u8,
    key: Key,
    refusals: Arc<Refusals>,
}

impl ShardIds {
    fn new(shard: u8, boot: u8, key: Key, refusals: Arc<Refusals>) -> Self {
        Self { shard, boot, key, refusals }
    }

    fn tag(&self, body: &[u8]) -> [u8; CONNECTION_ID_LEN - UNTAGGED_LEN] {
        let tag = hmac::sign(&self.key, body);
        let [a, b, c, ..] = tag.as_ref() else { unreachable!("HMAC-SHA256 has 32 bytes") };
        [*a, *b, *c]
    }

    /// May a packet with this unknown id be answered with a stateless reset? Yes for ids of earlier processes and of
    /// this thread. Never for ids of another running thread: a third party could use one thread to close connections of
    /// another (RFC 9000, section 21.11).
    fn may_reset(&self, id: &[u8]) -> bool {
        let Some((body, tag)) = id.split_at_checked(UNTAGGED_LEN) else { return false };
        if tag != self.tag(body) {
            self.refusals.count(Refusal::UnknownPacket);
            return false;
        }
        // Byte 0 of the id is the thread, and byte 1 identifies the process.
        body[1] != self.boot || body[0] == self.shard
    }
}

impl ConnectionIdGenerator for ShardIds {
    fn generate_cid(&mut self) -> ConnectionId {
        let mut id = [0; CONNECTION_ID_LEN];
        id[0] = self.shard;
        id[1] = self.boot;
        aws_lc_rs::rand::fill(&mut id[2..UNTAGGED_LEN]).expect("the system's random source works");
        let tag = self.tag(&id[..UNTAGGED_LEN]);
        id[UNTAGGED_LEN..].copy_from_slice(&tag);
        ConnectionId::new(&id)
    }

    fn validate(&self, id: &ConnectionId) -> Result<(), InvalidCid> {
        if self.may_reset(id) { Ok(()) } else { Err(InvalidCid) }
    }

    fn cid_len(&self) -> usize {
        CONNECTION_ID_LEN
    }

    fn cid_lifetime(&self) -> Option<Duration> {
        None
    }
}

/// Keys of a node's listening endpoints that survive restarts. They are derived from its gossip key, so that a
/// restarted node can reset old connections (docs/decisions/0003).
struct Keys {
    /// For stateless reset tokens (RFC 9000, section 10.3.2).
    reset: Key,
    /// For the tags of connection ids.
    connection_id: Key,
}

impl Keys {
    fn derive(salt: &[u8], gossip_seed: &[u8; 32]) -> Self {
        let secret = Salt::new(HKDF_SHA256, salt).extract(gossip_seed);
        Self { reset: derived(&secret, b"stateless reset"), connection_id: derived(&secret, b"connection id") }
    }

    fn reset_key(&self) -> Arc<Key> {
        Arc::new(self.reset.clone())
    }

    fn shard_ids(&self, shard: u8, boot: u8, refusals: Arc<Refusals>) -> ShardIds {
        ShardIds::new(shard, boot, self.connection_id.clone(), refusals)
    }
}

fn derived(secret: &Prk, label: &[u8]) -> Key {
    let label = [label];
    let material = secret.expand(&label, HMAC_SHA256).expect("one block of HKDF output");
    Key::from(material)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn shard(shard: u8, boot: u8, key: &[u8]) -> ShardIds {
        ShardIds::new(shard, boot, hmac::Key::new(hmac::HMAC_SHA256, key), Arc::default())
    }

    #[test]
    fn first_byte_names_the_worker_thread() {
        let mut ids = shard(7, 1, b"node");
        let first = ids.generate_cid();
        let second = ids.generate_cid();
        assert_ne!(first, second);
        assert_eq!((first[0], first.len()), (7, ids.cid_len()));
    }

    #[test]
    fn only_own_and_earlier_ids_are_reset() {
        let this = shard(0, 5, b"node");
        let answers = |mut other: ShardIds| this.validate(&other.generate_cid()).is_ok();
        assert!(answers(shard(0, 5, b"node")), "our own, of a connection that is over");
        assert!(answers(shard(0, 4, b"node")), "our predecessor's");
        assert!(answers(shard(3, 4, b"node")), "a predecessor's of another shard: the node may have fewer now");
        assert!(!answers(shard(1, 5, b"node")), "a living sibling's: it may know the connection");
        assert_eq!(this.refusals.get(Refusal::UnknownPacket), 0);
        assert!(!answers(shard(0, 4, b"other")), "another node's");
        for len in [0, 4, 8, 20] {
            assert!(this.validate(&ConnectionId::new(&[0x41; 20][..len])).is_err(), "noise of {len} bytes");
        }
        assert_eq!(this.refusals.get(Refusal::UnknownPacket), 3, "only what has the length of an id is looked at");
    }
}
