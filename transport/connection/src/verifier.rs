//! Verification of a peer's certificate and name in the handshake.

use std::sync::Arc;

use parking_lot::Mutex;
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use rustls::{CertificateError, DigitallySignedStruct, DistinguishedName, Error, OtherError, SignatureScheme};
use rustls_pki_types::{CertificateDer, ServerName, UnixTime};
use starling_identity::certificate::{PeerIdentity, Refusal, RefusedCertificate};
use starling_identity::trust::{Role, Trust};
use starling_proto::{NodeId, SpiffeId};

/// rustls requires a server name although it is neither sent nor checked; peers are verified by SPIFFE id.
pub(crate) const SERVER_NAME: &str = "node.mesh.invalid";

/// Verifies the certificate of one peer, for one connection.
#[derive(Debug)]
pub(crate) struct Verifier {
    trust: Trust,
    /// On the link port, the meshes whose certificates are accepted in place of those of `trust`.
    partners: Option<Arc<[Trust]>>,
    role: Role,
    name: Option<SpiffeId>,
    key: Option<NodeId>,
    accepts_anyone: bool,
    verification: PeerVerification,
}

impl Verifier {
    pub(crate) fn new(trust: &Trust, role: Role, expected: Expected<'_>, verification: PeerVerification) -> Self {
        let trust = if let Expected::Key(trust, _) = expected { trust } else { trust };
        let name = if let Expected::Node(name) = expected { Some(name.clone()) } else { None };
        let key = if let Expected::Key(_, key) = expected { Some(key) } else { None };
        let accepts_anyone = matches!(expected, Expected::Anyone);
        Self { trust: trust.clone(), partners: None, role, name, key, accepts_anyone, verification }
    }

    pub(crate) fn with_partners(self, partners: Option<Arc<[Trust]>>) -> Self {
        Self { partners, ..self }
    }

    fn check_chain(
        &self,
        leaf: &CertificateDer<'_>,
        chain: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<PeerIdentity, RefusedCertificate> {
        let Some(partners) = &self.partners else { return self.trust.check(leaf, chain, now, self.role) };

        let mut refusal = RefusedCertificate::new(Refusal::UnknownIssuer, "no chain to a root of a linked mesh");
        for partner in partners.iter() {
            match partner.check(leaf, chain, now, self.role) {
                Ok(peer) => return Ok(peer),
                Err(refused) if refused.reason != Refusal::UnknownIssuer => refusal = refused,
                Err(_) => {}
            }
        }
        Err(refusal)
    }

    fn verify(
        &self,
        leaf: &CertificateDer<'_>,
        chain: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<PeerIdentity, RefusedPeer> {
        if self.accepts_anyone {
            return Ok(PeerIdentity::anonymous(self.trust.domain()));
        }

        let peer = self.check_chain(leaf, chain, now).map_err(RefusedPeer::Certificate)?;
        if let Some(expected) = self.name.as_ref().filter(|expected| **expected != peer.spiffe) {
            return Err(RefusedPeer::Name { expected: expected.clone(), found: peer.spiffe });
        }
        if self.key.is_some() && self.key != peer.key {
            let detail = format!("{} answers there, with another gossip key than expected", peer.spiffe);
            return Err(RefusedPeer::Certificate(RefusedCertificate::new(Refusal::WrongPeer, detail)));
        }
        Ok(peer)
    }

    fn check(&self, leaf: &CertificateDer<'_>, chain: &[CertificateDer<'_>], now: UnixTime) -> Result<(), Error> {
        let outcome = self.verify(leaf, chain, now);
        let result = outcome.as_ref().map(|_| ()).map_err(alert);
        self.verification.set(outcome);
        result
    }
}

/// Methods that the traits for client and server certificates have in common. TLS 1.2 is never offered.
macro_rules! verify_signatures {
    () => {
        fn verify_tls12_signature(
            &self,
            _message: &[u8],
            _leaf: &CertificateDer<'_>,
            _signed: &DigitallySignedStruct,
        ) -> Result<HandshakeSignatureValid, Error> {
            Err(Error::General("TLS 1.2 is not spoken here".to_owned()))
        }

        fn verify_tls13_signature(
            &self,
            message: &[u8],
            leaf: &CertificateDer<'_>,
            signed: &DigitallySignedStruct,
        ) -> Result<HandshakeSignatureValid, Error> {
            rustls::crypto::verify_tls13_signature(message, leaf, signed, self.trust.algorithms())
        }

        fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
            self.trust.algorithms().supported_schemes()
        }
    };
}

impl ClientCertVerifier for Verifier {
    /// Enrollment needs no client certificate. The listener refuses all other connections without one after the handshake.
    fn client_auth_mandatory(&self) -> bool {
        false
    }

    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        &[]
    }

    fn verify_client_cert(
        &self,
        leaf: &CertificateDer<'_>,
        chain: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<ClientCertVerified, Error> {
        self.check(leaf, chain, now).map(|()| ClientCertVerified::assertion())
    }

    verify_signatures!();
}

impl ServerCertVerifier for Verifier {
    fn verify_server_cert(
        &self,
        leaf: &CertificateDer<'_>,
        chain: &[CertificateDer<'_>],
        _name: &ServerName<'_>,
        _ocsp: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        self.check(leaf, chain, now).map(|()| ServerCertVerified::assertion())
    }

    verify_signatures!();
}

/// The result of a handshake's verification of the peer; empty until then.
#[derive(Debug, Clone, Default)]
pub(crate) struct PeerVerification(Arc<Mutex<Option<Result<PeerIdentity, RefusedPeer>>>>);

impl PeerVerification {
    /// Takes the result of the verification; `None` if no certificate was verified.
    pub(crate) fn take(&self) -> Option<Result<PeerIdentity, RefusedPeer>> {
        self.0.lock().take()
    }

    fn set(&self, outcome: Result<PeerIdentity, RefusedPeer>) {
        *self.0.lock() = Some(outcome);
    }
}

/// Why a peer is refused: its certificate, or its name.
#[derive(Debug, Clone)]
pub(crate) enum RefusedPeer {
    Certificate(RefusedCertificate),
    Name { expected: SpiffeId, found: SpiffeId },
}

impl RefusedPeer {
    pub(crate) const fn reason(&self) -> Refusal {
        match self {
            Self::Certificate(refused) => refused.reason,
            Self::Name { .. } => Refusal::WrongPeer,
        }
    }
}

/// The identity that a dialed peer must have.
#[derive(Debug, Clone, Copy)]
pub enum Expected<'e> {
    /// Any member of the mesh.
    Member,
    /// This member.
    Node(&'e SpiffeId),
    /// Whoever responds. Nothing secret may be sent, and nothing believed that is not signed.
    Anyone,
    /// The node with this gossip key, by the authorities of a `Mesh` document that this node does not use yet.
    Key(&'e Trust, NodeId),
}

impl<'e> From<Option<&'e SpiffeId>> for Expected<'e> {
    fn from(name: Option<&'e SpiffeId>) -> Self {
        name.map_or(Self::Member, Self::Node)
    }
}

/// The error that makes rustls send a matching alert.
fn alert(refused: &RefusedPeer) -> Error {
    let other = |detail: String| CertificateError::Other(OtherError(Arc::new(std::io::Error::other(detail))));
    Error::InvalidCertificate(match refused {
        RefusedPeer::Certificate(refused) => match refused.reason {
            Refusal::UnknownIssuer => CertificateError::UnknownIssuer,
            Refusal::Expired => CertificateError::Expired,
            Refusal::Revoked => CertificateError::Revoked,
            Refusal::NotYetValid => CertificateError::NotValidYet,
            Refusal::BadCertificate => CertificateError::BadEncoding,
            _ => other(refused.to_string()),
        },
        RefusedPeer::Name { .. } => CertificateError::NotValidForName,
    })
}
