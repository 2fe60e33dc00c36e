//! Identity of this node, from the files that `starling ca issue` wrote, and the store of the one in use.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Instant, SystemTime};

use arc_swap::{ArcSwap, Guard};
use aws_lc_rs::encoding::{AsBigEndian, Curve25519SeedBin};
use aws_lc_rs::signature::{Ed25519KeyPair, KeyPair};
use bytes::Bytes;
use parking_lot::Mutex;
use rustls::sign::CertifiedKey;
use rustls_pki_types::CertificateDer;
use starling_documents::{Document, Hash, MeshDocument, MeshSpec, Store};
use starling_proto::{NodeId, ServiceName, ServicePatterns, SpiffeId, TrustDomain};
use tokio::sync::watch;
use zeroize::Zeroizing;

use crate::ca::{CaError, FileError, name, read, read_documents, temporary_root};
use crate::certificate::{PeerIdentity, Refusal, RefusedCertificate, read_root, validity};
use crate::credential;
use crate::enrollment::IdentityFiles;
use crate::group_key::{self, GroupKey};
use crate::pem::{self, PemError};
use crate::trust::{Role, Trust, unix_time};

const ISSUE_AGAIN: &str = "issue it again: `starling ca issue --force`";
/// The hint for a host that joined with a token. Another key would make it another node.
const JOIN_AGAIN: &str = "replace it: `starling join --force` with a new token";

/// A node's certificate, keys, and the roots of its mesh. Private keys are not accessible from outside, except the
/// gossip seed and the group keys, which gossip needs.
#[derive(Clone)]
pub struct Identity {
    /// Certificate and key for TLS.
    pub certified: Arc<CertifiedKey>,
    trust: Trust,
    /// This node as its peers see it.
    this: PeerIdentity,
    root_not_after: SystemTime,
    roots: Vec<CertificateDer<'static>>,
    gossip_seed: Zeroizing<[u8; 32]>,
    node_id: NodeId,
    group_keys: Vec<GroupKey>,
    group_statement: Option<Vec<u8>>,
    administrators: Vec<[u8; 32]>,
    credential: Bytes,
    documents: Vec<Document>,
}

impl Identity {
    /// Loads and checks the files of one node: `node.crt`, `node.key`, `ca.crt`, `gossip.key`, `group.keys`; and
    /// `admin.pub` and `group.signed` if they exist.
    ///
    /// # Errors
    /// If a file is missing or malformed, if key and certificate do not match, or if other nodes would refuse the
    /// certificate.
    pub fn load(dir: &Path) -> Result<Self, IdentityError> {
        Self::load_with(dir, &IdentityFiles::default())
    }

    /// As [`Self::load`], with `files` instead of those in the directory.
    pub fn load_with(dir: &Path, files: &IdentityFiles) -> Result<Self, IdentityError> {
        let loader = Loader { dir, files };

        let roots = loader.certificates(name::CA_CERTIFICATE)?;
        let trust = loader.trust(&roots)?;
        let chain = loader.certificates(name::NODE_CERTIFICATE)?;
        let certified = loader.certified(&chain)?;

        let now = SystemTime::now();
        let this = loader.check(&trust, &chain, now)?;
        let root_not_after = loader.root_end(&roots, &chain, now, this.not_after);

        let gossip = loader.gossip_key()?;
        let bad_gossip = |reason: &str| loader.bad(name::GOSSIP_KEY, reason, loader.reissue_hint());
        let seed = gossip.seed().map_err(|_| bad_gossip("no Ed25519 key"))?;
        let seed: Curve25519SeedBin<'_> = seed.as_be_bytes().map_err(|_| bad_gossip("no Ed25519 key"))?;
        let mut gossip_seed = Zeroizing::new([0; 32]);
        gossip_seed.copy_from_slice(seed.as_ref());

        let group_keys = group_key::parse(&loader.read(name::GROUP_KEYS)?)
            .map_err(|reason| loader.bad(name::GROUP_KEYS, &reason, "copy it from the authority's directory"))?;
        let administrators = loader.administrators()?;
        let group_statement = loader.group_statement()?;

        let credential = credential::issue(&chain, &*certified.key, &gossip, this.not_before).ok_or_else(|| {
            loader.bad(name::NODE_KEY, "a kind of key that TLS 1.3 cannot sign with", loader.reissue_hint())
        })?;
        let node_id = NodeId::from_public_key(gossip.public_key().as_ref());
        if this.key.is_some_and(|key| key != node_id) {
            let hint = "restore it, or replace all files of the identity";
            return Err(loader.bad(name::GOSSIP_KEY, "node.crt is for another gossip key", hint));
        }

        let documents = loader.documents(trust.domain())?;
        Ok(Self {
            certified: Arc::new(certified),
            trust,
            this,
            root_not_after,
            roots,
            gossip_seed,
            node_id,
            group_keys,
            group_statement,
            administrators,
            credential,
            documents,
        })
    }

    /// An identity that nobody trusts, for connections that need no certificate.
    pub fn temporary() -> Result<Self, CaError> {
        let domain: TrustDomain = "none.invalid".parse().expect("a valid domain");
        let (certificate, key) = temporary_root(&domain)?;
        let trust = Trust::try_new(domain.clone(), &[certificate.to_vec()])
            .map_err(|error| CaError::Mesh(error.to_string()))?;
        let gossip_seed = group_key::fresh();
        Ok(Self {
            certified: Arc::new(CertifiedKey::new(vec![certificate.clone()], key)),
            trust,
            this: PeerIdentity::anonymous(&domain),
            root_not_after: SystemTime::UNIX_EPOCH,
            roots: vec![certificate],
            node_id: NodeId::from_public_key(&*gossip_seed),
            gossip_seed,
            group_keys: Vec::new(),
            group_statement: None,
            administrators: Vec::new(),
            credential: Bytes::new(),
            documents: Vec::new(),
        })
    }

    /// SPIFFE id.
    pub fn spiffe(&self) -> &SpiffeId {
        &self.this.spiffe
    }

    /// Trust domain of the mesh.
    pub fn trust_domain(&self) -> &TrustDomain {
        self.trust.domain()
    }

    /// Services that it may offer.
    pub fn services(&self) -> &ServicePatterns {
        &self.this.services
    }

    /// May it offer this service?
    pub fn may_run(&self, service: &ServiceName) -> bool {
        self.this.may_run(service)
    }

    /// Name of the authority that signed its certificate, as the trust in use names it.
    pub fn issuer(&self) -> Arc<str> {
        Arc::clone(&self.this.issuer)
    }

    /// This node as its peers see it.
    pub fn as_peer(&self) -> &PeerIdentity {
        &self.this
    }

    /// The node's certificate (DER).
    pub fn certificate(&self) -> &[u8] {
        &self.certified.cert[0]
    }

    /// SHA-256 of its certificate.
    pub fn fingerprint(&self) -> Hash {
        self.this.fingerprint
    }

    /// Start of its certificate.
    pub fn not_before(&self) -> SystemTime {
        self.this.not_before
    }

    /// Expiry of its certificate.
    pub fn not_after(&self) -> SystemTime {
        self.this.not_after
    }

    /// Expiry of the root that its certificate leads to.
    pub fn root_not_after(&self) -> SystemTime {
        self.root_not_after
    }

    /// Roots of its mesh (DER).
    pub fn roots(&self) -> impl Iterator<Item = &[u8]> {
        self.roots.iter().map(|root| &**root)
    }

    /// Node id of its gossip key.
    pub fn node_id(&self) -> NodeId {
        self.node_id
    }

    /// Seed of its Ed25519 gossip key (RFC 8032). Secret.
    pub fn gossip_seed(&self) -> &Zeroizing<[u8; 32]> {
        &self.gossip_seed
    }

    /// Group keys of the mesh with their epochs, newest first. Secret.
    pub fn group_keys(&self) -> Vec<(u32, [u8; 32])> {
        self.group_keys.iter().map(|(epoch, key)| (*epoch, **key)).collect()
    }

    /// The encoded signed statement about the group keys, if there is one.
    pub fn group_statement(&self) -> Option<&[u8]> {
        self.group_statement.as_deref()
    }

    /// Ed25519 public keys of the administrators who may change the group keys. Empty without `admin.pub`.
    pub fn administrators(&self) -> &[[u8; 32]] {
        &self.administrators
    }

    /// The encoded credential, which binds gossip key and certificate and is signed by both keys.
    pub fn credential(&self) -> Bytes {
        self.credential.clone()
    }

    /// Authorities that it trusts: those of `ca.crt`, until [`IdentityStore::set_trust`].
    pub fn trust(&self) -> &Trust {
        &self.trust
    }

    /// The `Mesh` document of the identity directory.
    pub fn mesh(&self) -> Option<MeshSpec> {
        let versions = self.documents.iter().filter_map(|document| MeshDocument::try_new(document.clone()).ok());
        versions.max_by_key(|version| (version.spec.term, version.document.revision())).map(|version| version.spec)
    }

    /// False for a certificate of 0.1.0.
    pub const fn names_gossip_key(&self) -> bool {
        self.this.key.is_some()
    }

    /// Did an enroller issue the certificate, as far as the documents of the directory tell? The authority's directory may
    /// have no files of such a node.
    pub fn is_from_enroller(&self) -> bool {
        let Some(mesh) = self.mesh() else { return false };
        mesh.authorities.iter().any(|authority| authority.enroller.is_some() && authority.id() == self.this.authority)
    }

    /// Why nodes with these documents refuse its certificate. `None` if they accept it, or have no usable `Mesh` document.
    pub fn refusal_by(&self, store: &Store) -> Option<RefusedCertificate> {
        let trust = Trust::from_mesh(store.domain().clone(), &store.mesh()?.spec, store.revocations()).ok()?;
        trust.check(&self.certificate().into(), &[], unix_time(SystemTime::now()), Role::Server).err()
    }

    /// Signed documents of the identity directory. The first version of the latest term is the fingerprint of the mesh.
    pub fn documents(&self) -> &[Document] {
        &self.documents
    }

    fn check_with(&self, trust: &Trust, at: SystemTime) -> Result<PeerIdentity, RefusedCertificate> {
        let (leaf, chain) = self.certified.cert.split_first().expect("a certificate has a chain");
        trust.check(leaf, chain, unix_time(at), Role::Client)
    }
}

impl std::fmt::Debug for Identity {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Identity")
            .field("spiffe", &self.this.spiffe)
            .field("node_id", &self.node_id)
            .finish_non_exhaustive()
    }
}

/// Why an identity cannot be used. Names the file and a hint.
#[derive(Debug, thiserror::Error)]
#[allow(missing_docs, reason = "the error texts describe the variants")]
pub enum IdentityError {
    #[error(transparent)]
    File(#[from] FileError),
    #[error("{}: {reason}; {hint}", .path.display())]
    Content { path: PathBuf, reason: String, hint: &'static str },
}

impl IdentityError {
    /// The file and what is wrong with it, without the hint.
    #[must_use]
    pub fn cause(&self) -> String {
        match self {
            Self::File(error) => error.to_string(),
            Self::Content { path, reason, .. } => format!("{}: {reason}", path.display()),
        }
    }

    /// Whether the error is about the certificate or its key. An enroller can replace both.
    #[must_use]
    pub fn is_of_certificate(&self) -> bool {
        let path = match self {
            Self::File(error) => error.path(),
            Self::Content { path, .. } => path,
        };
        path.file_name().is_some_and(|file| file == name::NODE_CERTIFICATE || file == name::NODE_KEY)
    }
}

/// The identity in use. TLS, the data plane and gossip read it from here, so that a renewed certificate takes effect
/// without a restart. Cheap to clone.
#[derive(Debug, Clone)]
pub struct IdentityStore(Arc<Inner>);

impl IdentityStore {
    /// A store that holds this identity.
    pub fn new(identity: Identity) -> Self {
        let current = ArcSwap::from_pointee(identity);
        Self(Arc::new(Inner { current, trust: Mutex::default(), replaced: watch::Sender::default() }))
    }

    /// The current identity. Do not hold the guard across an `.await`.
    pub fn load(&self) -> Guard<Arc<Identity>> {
        self.0.current.load()
    }

    /// The current identity.
    pub fn load_full(&self) -> Arc<Identity> {
        self.0.current.load_full()
    }

    /// Checks that an identity belongs to this node, whose name and gossip key cannot change while it runs, and that other
    /// nodes accept its certificate now, unless it is the one in use.
    pub fn check(&self, renewed: &Identity) -> Result<(), IdentityMismatch> {
        let current = self.load();
        if renewed.spiffe() != current.spiffe() || renewed.node_id() != current.node_id() {
            return Err(IdentityMismatch::OtherNode {
                found: renewed.spiffe().to_string(),
                found_id: renewed.node_id().short(),
                current: current.spiffe().to_string(),
                current_id: current.node_id().short(),
            });
        }
        if renewed.certificate() == current.certificate() {
            return Ok(());
        }
        self.check_certificate(renewed).map_err(IdentityMismatch::Refused)
    }

    /// Do other nodes accept the certificate of an identity now?
    pub fn check_certificate(&self, identity: &Identity) -> Result<(), RefusedCertificate> {
        let trust = self.0.trust.lock().as_ref().map_or_else(|| identity.trust.clone(), |(trust, _)| trust.clone());
        identity.check_with(&trust, SystemTime::now()).map(drop)
    }

    /// Uses a renewed identity for all new handshakes. Open connections continue.
    ///
    /// # Errors
    /// As [`Self::check`]; nothing changes then.
    pub fn replace(&self, renewed: Identity) -> Result<(), IdentityMismatch> {
        self.check(&renewed)?;
        self.store(renewed);
        Ok(())
    }

    fn store(&self, mut identity: Identity) {
        let trust = self.0.trust.lock();
        if let Some((trust, _)) = &*trust {
            identity.trust = trust.clone();
            // If the authority was removed, the node renews its certificate elsewhere.
            if let Ok(this) = identity.check_with(trust, SystemTime::now()) {
                identity.this = this;
            }
        }
        self.0.current.store(Arc::new(identity));
        drop(trust);
        self.0.replaced.send_replace(());
    }

    /// Trusts these authorities instead of those in `ca.crt`, for all new handshakes and credentials.
    pub fn set_trust(&self, trust: Trust) {
        *self.0.trust.lock() = Some((trust, Instant::now()));
        self.store(Identity::clone(&self.load()));
    }

    /// The time of the last [`Self::set_trust`]. Before it, certificates were accepted by other rules.
    pub fn trust_changed_at(&self) -> Option<Instant> {
        self.0.trust.lock().as_ref().map(|(_, at)| *at)
    }

    /// Reports each replacement.
    pub fn subscribe(&self) -> watch::Receiver<()> {
        self.0.replaced.subscribe()
    }
}

#[derive(Debug)]
struct Inner {
    current: ArcSwap<Identity>,
    /// Authorities of the `Mesh` document, with the time since when they count.
    trust: Mutex<Option<(Trust, Instant)>>,
    replaced: watch::Sender<()>,
}

/// Why this node does not use another identity.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[allow(missing_docs, reason = "the error texts describe the variants")]
pub enum IdentityMismatch {
    #[error(
        "it belongs to another node: {found}, gossip key {found_id}; this agent runs as {current}, gossip key {current_id}"
    )]
    OtherNode { found: String, found_id: String, current: String, current_id: String },
    #[error("other nodes refuse its certificate: {0}")]
    Refused(RefusedCertificate),
}

impl IdentityMismatch {
    /// The remedy, for the user.
    #[must_use]
    pub const fn hint(&self) -> &'static str {
        match self {
            Self::OtherNode { .. } => "restart the agent to run as another node",
            Self::Refused(_) => "the one in use stays; `starling identity --renew` gets another one from an enroller",
        }
    }
}

struct Loader<'a> {
    dir: &'a Path,
    /// Files that replace those in the directory.
    files: &'a IdentityFiles,
}

impl Loader<'_> {
    fn read(&self, file: &str) -> Result<Zeroizing<String>, FileError> {
        match self.files.get(file) {
            Some(text) => Ok(text.clone()),
            None => read(&self.dir.join(file)).map(Zeroizing::new),
        }
    }

    fn exists(&self, file: &str) -> bool {
        self.files.get(file).is_some() || self.dir.join(file).exists()
    }

    /// The hint that says how this host gets another certificate.
    fn reissue_hint(&self) -> &'static str {
        if self.exists(name::SEEDS) { JOIN_AGAIN } else { ISSUE_AGAIN }
    }

    fn bad(&self, file: &str, reason: &str, hint: &'static str) -> IdentityError {
        IdentityError::Content { path: self.dir.join(file), reason: reason.to_owned(), hint }
    }

    fn certificates(&self, file: &str) -> Result<Vec<CertificateDer<'static>>, IdentityError> {
        let text = self.read(file)?;
        pem::certificates(&text).map_err(|error| self.bad_pem(file, &error, self.reissue_hint()))
    }

    /// `hint`: used if the error itself has none.
    fn bad_pem(&self, file: &str, error: &PemError, hint: &'static str) -> IdentityError {
        self.bad(file, &error.reason, if error.hint.is_empty() { hint } else { error.hint })
    }

    /// Builds the trust in these roots. Fails unless all belong to one mesh.
    fn trust(&self, roots: &[CertificateDer<'static>]) -> Result<Trust, IdentityError> {
        let hint = "it must hold the roots of one mesh, made by `starling ca init`";
        let bad = |reason: &str| self.bad(name::CA_CERTIFICATE, reason, hint);
        let domain = read_root(&roots[0]).map_err(|refused| bad(&refused.detail))?;
        for root in &roots[1..] {
            let other = read_root(root).map_err(|refused| bad(&refused.detail))?;
            if other != domain {
                return Err(bad(&format!("roots of two meshes, '{domain}' and '{other}'")));
            }
        }
        let roots: Vec<Vec<u8>> = roots.iter().map(|root| root.to_vec()).collect();
        Trust::try_new(domain, &roots).map_err(|error| bad(&error.to_string()))
    }

    fn certified(&self, chain: &[CertificateDer<'static>]) -> Result<CertifiedKey, IdentityError> {
        let text = self.read(name::NODE_KEY)?;
        let bad = |reason: String| self.bad(name::NODE_KEY, &reason, self.reissue_hint());
        let key = pem::private_key(&text).map_err(|error| self.bad_pem(name::NODE_KEY, &error, self.reissue_hint()))?;
        let key = rustls::crypto::aws_lc_rs::sign::any_supported_type(&key)
            .map_err(|error| bad(format!("a kind of key that cannot be used ({error})")))?;

        // An interrupted renewal leaves both the new and the old key in the file. Use the one that matches the certificate.
        let others = pem::private_keys(&text).skip(1);
        let others = others.filter_map(|key| rustls::crypto::aws_lc_rs::sign::any_supported_type(&key).ok());
        let key = std::iter::once(key.clone())
            .chain(others)
            .find(|key| pem::leaf_index(chain, key) == Some(0))
            .unwrap_or(key);

        match pem::leaf_index(chain, &key) {
            Some(0) => Ok(CertifiedKey::new(chain.to_vec(), key)),
            Some(index) => {
                let reason = format!("wrong order: certificate {} belongs to {}", index + 1, name::NODE_KEY);
                Err(self.bad(name::NODE_CERTIFICATE, &reason, "put that one first"))
            }
            None => Err(bad(format!("this key does not belong to {}", name::NODE_CERTIFICATE))),
        }
    }

    fn check(
        &self,
        trust: &Trust,
        chain: &[CertificateDer<'static>],
        now: SystemTime,
    ) -> Result<PeerIdentity, IdentityError> {
        let bad = |refused: RefusedCertificate| {
            let hint = match refused.reason {
                Refusal::UnknownIssuer => "node.crt and ca.crt must come from one authority",
                Refusal::NotYetValid => "set this host's clock",
                Refusal::Expired if self.exists(name::SEEDS) => {
                    "check this host's clock, or join again: `starling join --force` with a new token"
                }
                Refusal::Expired => "check this host's clock, or renew: `starling ca issue --force`",
                _ => self.reissue_hint(),
            };
            self.bad(name::NODE_CERTIFICATE, &refused.detail, hint)
        };

        // A node uses its certificate in both roles.
        trust.check(&chain[0], &chain[1..], unix_time(now), Role::Client).map_err(bad)?;
        trust.check(&chain[0], &chain[1..], unix_time(now), Role::Server).map_err(bad)
    }

    /// The latest expiry of the roots that `chain` leads to, or `otherwise` if there is none. Other roots in `ca.crt`, such
    /// as earlier ones, do not count.
    fn root_end(
        &self,
        roots: &[CertificateDer<'static>],
        chain: &[CertificateDer<'static>],
        now: SystemTime,
        otherwise: SystemTime,
    ) -> SystemTime {
        let issued_this = |root: &&CertificateDer<'static>| {
            let alone = self.trust(std::slice::from_ref(*root));
            alone.is_ok_and(|trust| trust.check(&chain[0], &chain[1..], unix_time(now), Role::Client).is_ok())
        };
        let ends = roots.iter().filter(issued_this).filter_map(|root| Some(validity(root)?.1));
        ends.max().unwrap_or(otherwise)
    }

    /// The keys in `admin.pub`; empty without that file. The node then works, but ignores changes of the group keys.
    fn administrators(&self) -> Result<Vec<[u8; 32]>, IdentityError> {
        if !self.exists(name::ADMIN_PUBLIC) {
            return Ok(Vec::new());
        }
        let hint = "copy it from the authority's directory";
        group_key::parse_administrators(&self.read(name::ADMIN_PUBLIC)?)
            .map_err(|reason| self.bad(name::ADMIN_PUBLIC, &reason, hint))
    }

    fn group_statement(&self) -> Result<Option<Vec<u8>>, IdentityError> {
        if !self.exists(name::GROUP_SIGNED) {
            return Ok(None);
        }
        let hint = "copy it from the authority's directory, or remove it: peers tell what it says";
        let parsed = group_key::parse_statement(&self.read(name::GROUP_SIGNED)?);
        parsed.map(Some).ok_or_else(|| self.bad(name::GROUP_SIGNED, "no signed statement", hint))
    }

    fn documents(&self, domain: &TrustDomain) -> Result<Vec<Document>, IdentityError> {
        if let Some(text) = self.files.get(name::DOCUMENTS) {
            return Ok(starling_documents::parse(text, domain).0);
        }
        let hint = "copy it from the authority's directory, or remove it: peers have the documents";
        read_documents(self.dir, domain).map_err(|error| self.bad(name::DOCUMENTS, &error.to_string(), hint))
    }

    fn gossip_key(&self) -> Result<Ed25519KeyPair, IdentityError> {
        let text = self.read(name::GOSSIP_KEY)?;
        let hint = "restore it: it is the node's identity; without it, `starling ca issue` makes a new node";
        let key = pem::private_key(&text).map_err(|error| self.bad_pem(name::GOSSIP_KEY, &error, hint))?;
        Ed25519KeyPair::from_pkcs8(key.secret_der())
            .map_err(|error| self.bad(name::GOSSIP_KEY, &format!("no Ed25519 key ({error})"), hint))
    }
}
