//! Trust in other nodes: the authorities of the mesh with their limits, and revoked keys.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use rustls::crypto::WebPkiSupportedAlgorithms;
use rustls_pki_types::{CertificateDer, TrustAnchor, UnixTime};
use starling_documents::{Authority, Hash, MeshSpec, Revocation, Revocations, Store};
use starling_proto::{NodeId, ServicePatterns, TraceparentMode, TrustDomain};
use starling_proto::{clock, duration};
use webpki::{EndEntityCert, KeyUsage};

use crate::ca::BACKDATE;
use crate::certificate::{PeerIdentity, Refusal, RefusedCertificate, initial_traceparent, read_leaf};
use crate::credential::{self, CredentialError, VerifiedCredential};

/// The authorities of one mesh and their limits, and revoked keys. Cheap to clone.
#[derive(Debug, Clone)]
pub struct Trust(Arc<Bundle>);

impl Trust {
    /// Trusts these roots (DER) for one mesh, without limits.
    ///
    /// # Errors
    /// If there is none, or one cannot be parsed.
    pub fn try_new(domain: TrustDomain, roots: &[Vec<u8>]) -> Result<Self, TrustError> {
        let authorities = roots.iter().map(|root| (&root[..], Issuer::root(root)));
        Self::of(domain, authorities, Revocations::default())
    }

    /// Trusts the authorities of a `Mesh` document within their limits, except revoked keys.
    pub fn from_mesh(domain: TrustDomain, mesh: &MeshSpec, revocations: Revocations) -> Result<Self, TrustError> {
        let authorities = mesh.authorities.iter();
        Self::of(
            domain,
            authorities.map(|authority| (&authority.certificate[..], Issuer::from(authority))),
            revocations,
        )
    }

    /// Trusts the authorities of a mesh within their limits. Refuses revoked keys, and certificates that an enroller has
    /// issued after its own revocation. `None` if there is no `Mesh` document.
    pub fn from_store(store: &Store) -> Option<Result<Self, TrustError>> {
        let revoked_at = |authority: &Authority| {
            let key = authority.enroller.as_ref()?.gossip_key.id();
            let found = store.effective(&Revocation::name(key)).filter(|found| found.document.body().is_some())?;
            Some(SystemTime::UNIX_EPOCH + Duration::from_secs(u64::try_from(found.document.signed_at()).unwrap_or(0)))
        };
        let authorities =
            store.mesh()?.spec.authorities.iter().map(|authority| {
                (&authority.certificate[..], Issuer::from(authority).revoked_at(revoked_at(authority)))
            });
        Some(Self::of(store.domain().clone(), authorities, store.revocations()))
    }

    fn of<'a>(
        domain: TrustDomain,
        authorities: impl Iterator<Item = (&'a [u8], Issuer)>,
        revocations: Revocations,
    ) -> Result<Self, TrustError> {
        let mut anchors = Vec::new();
        let mut issuers = Vec::new();
        let mut traceparent = None;
        for (index, (certificate, issuer)) in authorities.enumerate() {
            let der = CertificateDer::from(certificate);
            let anchor = webpki::anchor_from_trusted_cert(&der)
                .map_err(|error| TrustError::Unusable(index + 1, format!("{error:?}")))?;
            anchors.push(anchor.to_owned());
            issuers.push(issuer);
            traceparent = traceparent.or_else(|| initial_traceparent(certificate));
        }
        if anchors.is_empty() {
            return Err(TrustError::Empty);
        }

        let algorithms = rustls::crypto::aws_lc_rs::default_provider().signature_verification_algorithms;
        Ok(Self(Arc::new(Bundle {
            domain,
            anchors,
            issuers,
            revocations,
            algorithms,
            initial_traceparent: traceparent,
        })))
    }

    /// Trust domain.
    pub fn domain(&self) -> &TrustDomain {
        &self.0.domain
    }

    /// The mode that applies while there is no `Mesh` document; `None` if the mesh is older than the setting.
    pub fn initial_traceparent(&self) -> Option<TraceparentMode> {
        self.0.initial_traceparent
    }

    /// Accepted signature algorithms.
    pub fn algorithms(&self) -> &WebPkiSupportedAlgorithms {
        &self.0.algorithms
    }

    /// Verifies a certificate's chain, validity, purpose, trust domain, name and list of services, the limits of its
    /// issuer, and that its key is not revoked.
    pub fn check(
        &self,
        leaf: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        now: UnixTime,
        role: Role,
    ) -> Result<PeerIdentity, RefusedCertificate> {
        let usage = match role {
            Role::Client => KeyUsage::client_auth(),
            Role::Server => KeyUsage::server_auth(),
        };
        let certificate = EndEntityCert::try_from(leaf).map_err(|error| refused(&error))?;
        let algorithms = self.0.algorithms.all;
        let path = certificate
            .verify_for_usage(algorithms, &self.0.anchors, intermediates, now, usage, None, None)
            .map_err(|error| refused(&error))?;

        let index = self.0.anchors.iter().position(|anchor| std::ptr::eq(anchor, path.anchor()));
        let issuer = &self.0.issuers[index.expect("the path ends at one of these anchors")];
        let is_direct = path.intermediate_certificates().next().is_none();
        let peer = issuer.limit(read_leaf(leaf, &self.0.domain)?, is_direct)?;
        self.check_revoked(&peer)?;
        Ok(peer)
    }

    /// Is the key revoked? A certificate that names no key is refused if any key of the same node name is revoked.
    pub fn check_revoked(&self, peer: &PeerIdentity) -> Result<(), RefusedCertificate> {
        let revocations = &self.0.revocations;
        let is_revoked = match peer.key {
            Some(key) => revocations.has_key(key),
            None => revocations.has_node(peer.spiffe.node()),
        };
        if is_revoked { Err(RefusedCertificate::revoked(&peer.spiffe)) } else { Ok(()) }
    }

    /// Is this gossip key revoked?
    pub fn is_key_revoked(&self, key: NodeId) -> bool {
        self.0.revocations.has_key(key)
    }

    /// Verifies a credential: chain, validity, trust domain, name, and both signatures.
    ///
    /// # Errors
    /// If any part is invalid; none of it may be used then.
    pub fn verify_credential(&self, credential: &[u8], now: SystemTime) -> Result<VerifiedCredential, CredentialError> {
        credential::verify(self, credential, now)
    }
}

/// Do both accept the same certificates?
impl PartialEq for Trust {
    fn eq(&self, other: &Self) -> bool {
        let left = &*self.0;
        let right = &*other.0;
        (&left.domain, &left.anchors, &left.issuers, &left.revocations)
            == (&right.domain, &right.anchors, &right.issuers, &right.revocations)
    }
}

#[derive(Debug)]
struct Bundle {
    domain: TrustDomain,
    initial_traceparent: Option<TraceparentMode>,
    anchors: Vec<TrustAnchor<'static>>,
    /// In the order of `anchors`.
    issuers: Vec<Issuer>,
    revocations: Revocations,
    algorithms: WebPkiSupportedAlgorithms,
}

/// Why certificates cannot be used as roots.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[allow(missing_docs, reason = "the error texts describe the variants")]
pub enum TrustError {
    #[error("no certificate in it")]
    Empty,
    #[error("certificate {0} in it cannot be used as a root: {1}")]
    Unusable(usize, String),
}

/// Role of the certificate's owner in a handshake.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Role {
    /// The side that dialed.
    Client,
    /// The side that accepted.
    Server,
}

fn refused(error: &webpki::Error) -> RefusedCertificate {
    use webpki::Error;
    match error {
        // An authority with the same name but another key causes a bad signature.
        Error::UnknownIssuer | Error::InvalidSignatureForPublicKey => RefusedCertificate::new(
            Refusal::UnknownIssuer,
            "no chain to a root of this mesh (another certificate authority)",
        ),
        Error::CertExpired { time, not_after } => {
            let ago = time.as_secs().saturating_sub(not_after.as_secs());
            RefusedCertificate::new(
                Refusal::Expired,
                format!("the certificate ended {} ago", duration::in_words(Duration::from_secs(ago))),
            )
        }
        Error::CertNotValidYet { time, not_before } => {
            let ahead = not_before.as_secs().saturating_sub(time.as_secs());
            let detail = format!(
                "the certificate begins in {}: is a clock wrong?",
                duration::in_words(Duration::from_secs(ahead))
            );
            RefusedCertificate::new(Refusal::NotYetValid, detail)
        }
        other => RefusedCertificate::new(Refusal::BadCertificate, format!("{other:?}")),
    }
}

/// Converts a time for webpki; times before 1970 count as 1970.
pub fn unix_time(now: SystemTime) -> UnixTime {
    UnixTime::since_unix_epoch(clock::since_epoch(now))
}

/// An authority with its limits.
///
/// X.509 cannot express them: webpki refuses every URI name under a URI constraint, and ignores path length and validity
/// of trust anchors.
#[derive(Debug, PartialEq)]
struct Issuer {
    name: Arc<str>,
    /// SHA-256 of the authority's certificate.
    id: Hash,
    enroller: Option<Limits>,
    /// The authority was removed: only these certificates are still valid.
    only: Option<BTreeSet<Hash>>,
    /// The enroller's own key was revoked: certificates that it issued later do not count.
    revoked_at: Option<SystemTime>,
}

impl Issuer {
    fn root(certificate: &[u8]) -> Self {
        Self { name: "root".into(), id: Hash::of(certificate), enroller: None, only: None, revoked_at: None }
    }

    fn revoked_at(self, revoked_at: Option<SystemTime>) -> Self {
        Self { revoked_at, ..self }
    }

    /// Applies the limits to a certificate with a valid chain. `is_direct`: there is no other authority in between.
    fn limit(&self, mut peer: PeerIdentity, is_direct: bool) -> Result<PeerIdentity, RefusedCertificate> {
        let refuse = |reason, what: &str| Err(RefusedCertificate::new(reason, format!("{what} '{}'", self.name)));
        if self.only.as_ref().is_some_and(|only| !only.contains(&peer.fingerprint)) {
            return Err(RefusedCertificate::of_removed_authority(&self.name));
        }
        // Certificates are backdated, so `not_before + BACKDATE` is the time of issue.
        if self.revoked_at.is_some_and(|revoked_at| peer.not_before + BACKDATE >= revoked_at) {
            return refuse(Refusal::UnknownIssuer, "it was issued after the revocation of the enroller");
        }

        if let Some(limits) = &self.enroller {
            let lifetime = peer.not_after.duration_since(peer.not_before).unwrap_or_default();
            if lifetime > limits.max_lifetime.saturating_add(BACKDATE) {
                return refuse(Refusal::BadCertificate, "it lasts longer than certificates of the enroller");
            }
            if !is_direct {
                return refuse(Refusal::BadCertificate, "another authority stands between it and the enroller");
            }
            peer.services = peer.services.limited_to(&limits.services);
        }

        peer.issuer = Arc::clone(&self.name);
        peer.authority = self.id;
        Ok(peer)
    }
}

impl From<&Authority> for Issuer {
    fn from(authority: &Authority) -> Self {
        let enroller = authority.enroller.as_ref().map(|enroller| Limits {
            services: Arc::new(enroller.services.clone().into()),
            max_lifetime: Duration::from_secs(enroller.max_lifetime_seconds),
        });
        let only = authority.removed.as_ref().map(|removed| removed.valid.iter().copied().collect());
        Self { name: authority.name.as_str().into(), id: authority.id(), enroller, only, revoked_at: None }
    }
}

#[derive(Debug, PartialEq)]
struct Limits {
    services: Arc<ServicePatterns>,
    max_lifetime: Duration,
}

#[cfg(test)]
mod tests {
    use std::time::{Duration, SystemTime};

    use rustls_pki_types::CertificateDer;
    use starling_documents::{Document, Hash, MeshSpec, PublicKey, Removed, Revocation, Revocations, Signer};
    use starling_proto::{NodeId, SpiffeId};
    use tempfile::TempDir;

    use super::*;
    use crate::ca::{EnrollerRequest, IssueRequest};
    use crate::{CertificateRequest, Enroller, Identity, SigningKey, ca};

    const WEEK: Duration = Duration::from_hours(7 * 24);

    /// A mesh with the enroller `a`, which may grant services of the namespace `shop`.
    struct Mesh {
        dir: TempDir,
        spec: MeshSpec,
    }

    impl Mesh {
        fn new() -> Self {
            let dir = tempfile::tempdir().unwrap();
            ca::init(&dir.path().join("ca"), &domain()).unwrap();
            let request = EnrollerRequest {
                dir: dir.path().join("ca"),
                name: "a".to_owned(),
                services: vec!["shop/*".parse().unwrap()],
                lifetime: Some(WEEK),
                out: dir.path().join("a"),
                force: false,
            };
            let change = ca::enroller(&request, Vec::new()).unwrap().1;
            assert!(change.recovery_key.is_some());
            Self { spec: change.store.mesh().unwrap().spec.clone(), dir }
        }

        fn enroller(&self) -> Enroller {
            Enroller::load(&self.dir.path().join("a")).unwrap().unwrap()
        }

        fn trust(&self) -> Trust {
            self.trust_without(&[])
        }

        fn trust_without(&self, revoked: &[(NodeId, &str)]) -> Trust {
            let revocation = |(key, node): &(NodeId, &str)| {
                (*key, Revocation { node: (*node).to_owned(), reason: String::new(), expires: u64::MAX })
            };
            let revocations = revoked.iter().map(revocation).collect::<Revocations>();
            Trust::from_mesh(domain(), &self.spec, revocations).unwrap()
        }
    }

    #[test]
    fn trust_differs_only_if_other_certificates_are_accepted() {
        let mesh = Mesh::new();
        let revoked = NodeId::from_public_key(&[1; 32]);
        assert_eq!(mesh.trust(), mesh.trust());
        assert_ne!(mesh.trust(), mesh.trust_without(&[(revoked, "web")]));
        assert_ne!(mesh.trust(), Mesh::new().trust());
    }

    fn domain() -> TrustDomain {
        "demo.example".parse().unwrap()
    }

    fn key(seed: u8) -> PublicKey {
        SigningKey::from_seed(&[seed; 32]).public_key()
    }

    fn request(services: &[&str], lifetime: Duration) -> CertificateRequest {
        CertificateRequest {
            spiffe: SpiffeId::try_new(domain(), "web-1").unwrap(),
            services: services.iter().map(|service| service.parse().unwrap()).collect(),
            gossip_key: key(1),
            key: key(2),
            lifetime,
            account: None,
            forget_after: None,
        }
    }

    fn check(trust: &Trust, certificate: &[u8]) -> Result<PeerIdentity, RefusedCertificate> {
        trust.check(&CertificateDer::from(certificate), &[], unix_time(SystemTime::now()), Role::Client)
    }

    #[test]
    fn certificate_of_an_enroller_counts_within_its_entry_only() {
        let mesh = Mesh::new();
        let issued = mesh.enroller().issue(&request(&["shop/web", "bank/web"], WEEK)).unwrap();
        let peer = check(&mesh.trust(), &issued).unwrap();
        assert_eq!((&*peer.issuer, peer.key), ("a", Some(key(1).id())));
        assert!(peer.may_run(&"web.shop".parse().unwrap()));
        assert!(!peer.may_run(&"web.bank".parse().unwrap()), "the entry does not name it");
        let long = mesh.enroller().issue(&request(&[], WEEK + Duration::from_hours(1))).unwrap();
        assert_eq!(check(&mesh.trust(), &long).unwrap_err().reason, Refusal::BadCertificate);
    }

    #[test]
    fn removed_enroller_keeps_listed_certificates_only() {
        let mut mesh = Mesh::new();
        let issue = |services: &[&str]| mesh.enroller().issue(&request(services, WEEK)).unwrap();
        let listed = issue(&[]);
        let other = issue(&["shop/web"]);
        let entry = mesh.spec.authorities.iter_mut().find(|authority| authority.name == "a").unwrap();
        entry.removed = Some(Removed { at: 0, valid: vec![Hash::of(&listed)] });
        assert!(check(&mesh.trust(), &listed).is_ok());
        assert_eq!(check(&mesh.trust(), &other).unwrap_err().reason, Refusal::UnknownIssuer);
    }

    #[test]
    fn revoked_key_is_refused_whoever_issued_the_certificate() {
        let mesh = Mesh::new();
        let issued = mesh.enroller().issue(&request(&[], WEEK)).unwrap();
        let revoked = mesh.trust_without(&[(key(1).id(), "web-1")]);
        assert_eq!(check(&revoked, &issued).unwrap_err().reason, Refusal::Revoked);
        // The host joined again with a new key.
        assert!(check(&mesh.trust_without(&[(key(9).id(), "web-1")]), &issued).is_ok());

        let out = mesh.dir.path().join("b");
        let issue = IssueRequest {
            dir: mesh.dir.path().join("ca"),
            name: "b".to_owned(),
            services: Vec::new(),
            ttl: WEEK,
            out: out.clone(),
            force: false,
        };
        ca::issue(&issue).unwrap();
        let identity = Identity::load(&out).unwrap();
        assert!(mesh.trust().verify_credential(&identity.credential(), SystemTime::now()).is_ok());
        let revoked = mesh.trust_without(&[(identity.node_id(), "b")]);
        assert!(revoked.verify_credential(&identity.credential(), SystemTime::now()).is_err());
    }

    #[test]
    fn certificate_that_a_revoked_enroller_issued_later_is_refused() {
        let mesh = Mesh::new();
        let issued = mesh.enroller().issue(&request(&[], WEEK)).unwrap();
        let administrator = ca::Administrator::open(&mesh.dir.path().join("ca")).unwrap();
        let enroller = mesh.spec.enrollers().next().unwrap().1.gossip_key.id();
        let now = i64::try_from(unix_time(SystemTime::now()).as_secs()).unwrap();
        let revoked_at = |time: i64| {
            let mut store = ca::open_store(&administrator, Vec::new()).unwrap().0;
            let revocation = Revocation { node: "a".to_owned(), reason: String::new(), expires: u64::MAX };
            let draft = store.draft(
                PublicKey(administrator.public_key()),
                Revocation::name(enroller),
                Some(serde_json::to_vec(&revocation).unwrap()),
                time,
            );
            let signed = Document::sign(draft, store.domain(), &administrator).unwrap();
            assert!(store.merge(vec![signed], 0).changed);
            check(&Trust::from_store(&store).unwrap().unwrap(), &issued)
        };
        assert!(revoked_at(now + 60).is_ok(), "hosts that joined before stay");
        assert_eq!(revoked_at(now - 60).unwrap_err().reason, Refusal::UnknownIssuer);
    }

    #[test]
    fn first_mesh_document_names_the_roots_and_each_change_follows() {
        let mesh = Mesh::new();
        let names =
            |spec: &MeshSpec| spec.authorities.iter().map(|authority| authority.name.clone()).collect::<Vec<_>>();
        assert_eq!(names(&mesh.spec), ["root", "a"]);
        let dir = mesh.dir.path().join("ca");
        let (name, change) = ca::rotate(&dir, Vec::new()).unwrap();
        assert_eq!((&*name, change.recovery_key.is_none()), ("root-2", true));
        let mesh_document: Vec<Document> = change.store.mesh_documents().cloned().collect();
        assert_eq!(mesh_document.iter().map(Document::revision).collect::<Vec<_>>(), [1, 3]);
        let remove = |name: &str| {
            let authorities = &change.store.mesh().unwrap().spec.authorities;
            let authority = authorities.iter().find(|authority| authority.name == name).unwrap();
            ca::remove(&dir, &ca::RemoveRequest::of(authority.id()), Vec::new())
        };
        remove("root").unwrap();
        assert!(remove("root-2").unwrap_err().to_string().contains("the only root"));
        // The new root signs.
        let out = mesh.dir.path().join("c");
        let issue =
            IssueRequest { dir, name: "c".into(), services: Vec::new(), ttl: WEEK, out: out.clone(), force: false };
        ca::issue(&issue).unwrap();
        assert_eq!(Identity::load(&out).unwrap().documents().len(), 2);
    }
}
