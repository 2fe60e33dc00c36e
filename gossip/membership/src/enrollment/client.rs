//! A host asks an enroller for its first certificate or for the next one. It finds the enrollers and the `Mesh`
//! document through seeds.
//!
//! An enroller is a member that issues certificates. The signed `Mesh` document names the enrollers and the authorities.
//! The fingerprint of a mesh is the hash of a version of that document, and lets a host verify what the seeds send.

use std::net::{IpAddr, SocketAddr};
use std::path::Path;
use std::time::{Duration, SystemTime};

use bytes::Bytes;
use futures_util::StreamExt;
use futures_util::stream::{FuturesUnordered, Stream};
use prost::Message;
use rand::RngExt;
use rand::seq::SliceRandom;
use rustls_pki_types::CertificateDer;
use starling_connection::{
    CloseReason, ConnectError, Connection, Dialer, DialerError, Expected, Limits, StreamError, Tls, TlsError,
};
use starling_documents::{Document, Hash, MeshSpec, PublicKey, Signer, Store};
use starling_identity::ca::{CaError, name, read, read_documents};
use starling_identity::certificate::{PeerIdentity, read_name_and_services, validity};
use starling_identity::enrollment::{Binding, EnrollmentKeys, sign};
use starling_identity::trust::{Role, unix_time};
use starling_identity::{
    CertificateRequest, Enroller, Identity, IdentityFiles, JoinToken, NewIdentity, Refusal, RefusedCertificate,
    SigningKey, Trust, certificate_name, pem, service_account,
};
use starling_proto::mesh::v1::{self, enroll_request, enroll_response, enrollment_content};
use starling_proto::{MemberIdentity, NodeId, POD_SUFFIX, Seed, SpiffeId, TransportMode, TrustDomain, clock, duration};
use tokio::time::Instant;

use super::rules::MAX_CLOCK_OFFSET;
use crate::control_protocol::RequestError;
use crate::data_dir::{DOCUMENTS, documents_file};
use crate::document_exchange::{enroll_request, mesh_request};
use crate::seed_resolver::Resolver;

/// Timeout of a connection. An enroller may be far away.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(3);
/// Time for which a joining host retries while no node responds: its network may be new, too.
const UNREACHABLE_FOR: Duration = Duration::from_secs(10);
/// Time for which a joining host retries while the enrollers are busy, because many hosts join at once. An ephemeral host
/// waits as long for its name.
const BUSY_FOR: Duration = Duration::from_mins(1);
/// Time for which a new ephemeral host waits for its name. If most members vanish at once, the partition guard alone
/// delays their being declared down by a minute.
const NAME_IN_USE_FOR: Duration = Duration::from_mins(3);
/// Time between two attempts. Doubles up to the maximum, with jitter.
const RETRY_DELAY: std::ops::Range<Duration> = Duration::from_millis(250)..Duration::from_secs(5);
const NO_MESH: &str = "the identity names no Mesh document, so the mesh had no enroller when it was made; copy the file \
                       `documents` from another host, or issue it again with `starling ca issue --force`";
/// Time between the first requests to two seeds. The first response is usually enough, so the others are not asked.
const SEED_SPACING: Duration = Duration::from_millis(200);
/// Time to wait for the responses of other seeds, if the current version of the `Mesh` document is not known.
const OTHER_SEEDS_TIMEOUT: Duration = Duration::from_secs(1);

/// Asks enrollers for certificates. Needs no identity.
pub struct EnrollClient {
    dialer: Dialer,
    resolver: Resolver,
}

impl EnrollClient {
    /// A client that uses this local address.
    pub fn new(local: IpAddr, mode: TransportMode) -> Result<Self, EnrollError> {
        let identity = Identity::temporary().map_err(EnrollError::File)?;
        let dialer = Dialer::bind(local, &Tls::try_new(&identity)?, &Limits { mode, ..Limits::default() })?;
        Ok(Self { dialer, resolver: Resolver::new(local) })
    }

    /// Joins the mesh: gets a certificate and writes a whole identity. Retries for some time while no node responds, and
    /// longer while the enrollers are busy.
    ///
    /// # Errors
    /// If no enroller issues a certificate. Only a gossip key is written in that case.
    pub async fn join(&self, request: &JoinRequest<'_>) -> Result<Enrolled, EnrollError> {
        let token = request.token;
        let grant = request.token.grant();
        let seeds = grant.seeds.iter().filter_map(|seed| seed.parse().ok()).collect::<Vec<Seed>>();
        let is_ordinary_name = grant.allows_name(request.name) && !request.name.ends_with(POD_SUFFIX);
        let join = async |gossip: SigningKey| {
            let store = Store::new(grant.mesh.clone(), Vec::new(), Some(grant.fingerprint));
            let mesh = self.find_mesh(&seeds, store, grant.fingerprint, Some(grant.version), &grant.enrollers).await?;
            let keys = EnrollmentKeys { gossip, certificate: SigningKey::generate(), proof: Some(token.key()) };
            let proof = enrollment_content::Proof::Grant(token.signed_grant());
            match self.enroll(request.name, &mesh, &keys, proof, &grant.seeds).await {
                // A new ephemeral host may boot before the mesh has noticed the loss of its predecessor.
                Err(EnrollError::Refused { code, detail })
                    if code == "name-taken" && grant.forget_after.is_some() && is_ordinary_name =>
                {
                    Err(EnrollError::NameInUse(detail))
                }
                enrolled => enrolled,
            }
        };

        if is_renamed(request) {
            let mut enrolled = with_retries(async || join(NewIdentity::next_gossip_key(request.dir)?).await).await?;
            enrolled.files = enrolled.files.with_token_id(grant.id()).with_host_name(request.host_name);
            NewIdentity::use_next_key(request.dir, &enrolled.files)?;
            return Ok(enrolled);
        }

        let mut enrolled = match with_retries(async || join(gossip_key(request.dir)?).await).await {
            // The key is revoked. The token lets the host in with another one.
            Err(EnrollError::Refused { code, .. }) if code == "certificate" && request.replace_revoked_key => {
                NewIdentity::write_gossip_key(request.dir, &SigningKey::generate())?;
                with_retries(async || join(gossip_key(request.dir)?).await).await
            }
            enrolled => enrolled,
        }?;

        enrolled.files = enrolled.files.with_token_id(grant.id()).with_host_name(request.host_name);
        enrolled.files.write(request.dir)?;
        Ok(enrolled)
    }

    /// Joins the mesh as a pod.
    pub async fn join_as_pod(&self, request: &PodJoinRequest<'_>) -> Result<Enrolled, EnrollError> {
        let PodJoinRequest { token, fingerprint, seeds, name, dir, is_node_agent } = *request;
        let addresses: Vec<String> = seeds.iter().map(ToString::to_string).collect();
        let join = async || {
            let domain = self.find_domain(seeds, fingerprint).await?;
            let store = Store::new(domain, Vec::new(), Some(fingerprint));
            let mut mesh = self.find_mesh(seeds, store, fingerprint, None, &[]).await?;
            mesh.keep_enrollers_of(token);
            let keys = EnrollmentKeys { gossip: gossip_key(dir)?, certificate: SigningKey::generate(), proof: None };
            let proof = enrollment_content::Proof::ServiceAccountToken(token.to_owned());
            // The name tells the enroller whether the pod is a node agent.
            let name = &service_account::read_node_name(token, is_node_agent).unwrap_or_else(|| name.to_owned());
            self.enroll(name, &mesh, &keys, proof, &addresses).await
        };

        let enrolled = with_retries(join).await?;
        enrolled.files.write(dir)?;
        Ok(enrolled)
    }

    /// Renews the certificate of an identity. Writes nothing.
    ///
    /// # Errors
    /// If no enroller issues a certificate.
    pub async fn renew(&self, request: RenewRequest) -> Result<Enrolled, EnrollError> {
        let mesh = self.find_own_mesh(&request).await?;
        let RenewRequest { certificate, gossip_key, key, .. } = request;
        let (node, _) = read_name_and_services(&certificate).map_err(|error| EnrollError::Identity(error.detail))?;
        let keys = EnrollmentKeys { gossip: gossip_key, certificate: SigningKey::generate(), proof: key };
        let proof = enrollment_content::Proof::Certificate(certificate);
        self.enroll(&node, &mesh, &keys, proof, &[]).await
    }

    /// Checks that a renewal would find an enroller whose clock agrees with this host's. Changes nothing.
    pub async fn probe(&self, request: &RenewRequest) -> Result<(), EnrollError> {
        self.find_own_mesh(request).await.map(drop)
    }

    async fn find_own_mesh(&self, request: &RenewRequest) -> Result<Mesh, EnrollError> {
        let fingerprint = first_hash(&request.documents).ok_or_else(|| EnrollError::Identity(NO_MESH.to_owned()))?;
        let mut store = Store::new(domain_of(&request.certificate)?, Vec::new(), Some(fingerprint));
        store.merge(request.documents.clone(), clock::now_secs());

        // (0, 0) accepts any version, so the search does not wait for further seeds.
        self.find_mesh(&request.seeds, store, fingerprint, Some((0, 0)), &[]).await
    }

    /// Gets a certificate from any enroller.
    async fn enroll(
        &self,
        name: &str,
        mesh: &Mesh,
        keys: &EnrollmentKeys,
        proof: enrollment_content::Proof,
        seeds: &[String],
    ) -> Result<Enrolled, EnrollError> {
        let content = v1::EnrollmentContent {
            name: name.to_owned(),
            gossip_key: Bytes::copy_from_slice(&keys.gossip.public_key().0),
            certificate_key: Bytes::copy_from_slice(&keys.certificate.public_key().0),
            proof: Some(proof),
        };
        let mut refused: Option<EnrollError> = None;
        let mut failures = Failures::default();

        for (key, at) in &mesh.enrollers {
            match self.ask(mesh, *key, *at, &content, keys).await {
                Ok((enrolled, peer)) => {
                    let files = files(mesh, &enrolled, keys, seeds);
                    return Ok(Enrolled { peer, enroller: *at, files });
                }
                Err(RequestError::Response(v1::ControlError { code, detail })) => {
                    // Keep a refusal that is about the request. Other refusals may concern only the enroller that sent them.
                    if !refused.as_ref().is_some_and(EnrollError::is_about_request) {
                        refused = Some(EnrollError::Refused { code, detail });
                    }
                }
                Err(error) => failures.add(*at, &error),
            }
        }

        Err(match refused {
            Some(refused) if refused.is_about_request() || !failures.is_busy() => refused,
            _ => failures.into_error(),
        })
    }

    /// Requests a certificate from one enroller, and checks that it is valid now and names this host's gossip key.
    async fn ask(
        &self,
        mesh: &Mesh,
        enroller: PublicKey,
        at: SocketAddr,
        content: &v1::EnrollmentContent,
        keys: &EnrollmentKeys,
    ) -> Result<(v1::Enrolled, PeerIdentity), RequestError> {
        let refused = |code: &str, detail| RequestError::Response(v1::ControlError { code: code.to_owned(), detail });
        let expected = Expected::Key(&mesh.trust, enroller.id());
        let fingerprint = mesh.store.first_fingerprint().unwrap_or(Hash([0; 32]));
        let known: Vec<&Document> = mesh.store.mesh_documents().collect();
        let (connection, response) = self.ask_mesh(at, expected, &known, fingerprint).await?;

        if let Some(ahead) = minutes_ahead(response.clock) {
            let how = if ahead < 0 { "ahead of" } else { "behind" };
            let detail = format!("the clock of the enroller {at} is {} minutes {how} this host's", ahead.abs());
            return Err(refused("clock", detail));
        }

        let challenge = response.challenge[..].try_into().map_err(|_| RequestError::UnexpectedResponse)?;
        let request = sign(content, keys, &Binding { enroller, challenge });
        let enroll_response::Kind::Enrolled(enrolled) =
            enroll_request(&connection, enroll_request::Kind::Enrollment(request)).await?
        else {
            return Err(RequestError::UnexpectedResponse);
        };

        let certificate = CertificateDer::from(&enrolled.certificate[..]);
        let peer = mesh.trust.check(&certificate, &[], unix_time(SystemTime::now()), Role::Server);
        let peer = peer.and_then(|peer| {
            let is_own = peer.key == Some(keys.gossip.public_key().id());
            if is_own {
                Ok(peer)
            } else {
                Err(RefusedCertificate::new(Refusal::WrongPeer, "it names another gossip key"))
            }
        });
        match peer {
            Ok(peer) => Ok((enrolled, peer)),
            Err(error) => {
                Err(refused("internal", format!("the enroller {at} issued a useless certificate: {}", error.detail)))
            }
        }
    }

    /// Gets the `Mesh` document from any seed, and the addresses of enrollers.
    ///
    /// - `at_least`: term and revision of a version known from a trusted source. An older version may name an enroller that
    ///   was removed since. With `None`, the newest version among the responding seeds counts.
    /// - `trusted`: enrollers in that version, which can be trusted even if they know only an older one.
    async fn find_mesh(
        &self,
        seeds: &[Seed],
        mut store: Store,
        fingerprint: Hash,
        at_least: Option<(u64, u64)>,
        trusted: &[NodeId],
    ) -> Result<Mesh, EnrollError> {
        let mut enrollers = Vec::new();
        let mut clocks = Vec::new();
        let mut has_right_clock = false;
        let mut failures = Failures::default();
        // `until` is the deadline for further responses. It is set only if no minimum version is known.
        let mut until = None;
        let addresses = self.addresses(seeds).await;
        let known = store.clone();
        let known: Vec<&Document> = known.mesh_documents().collect();
        let spacing = if at_least.is_some() { SEED_SPACING } else { Duration::ZERO };
        let mut responses = self.ask_seeds(&addresses, &known, fingerprint, spacing);

        loop {
            let next = responses.next();
            let next = match until {
                Some(until) => tokio::time::timeout_at(until, next).await.unwrap_or(None),
                None => next.await,
            };
            let response = match next {
                Some((at, Ok(response))) => {
                    match minutes_ahead(response.clock) {
                        Some(ahead) => clocks.push((ahead, at)),
                        None => has_right_clock = true,
                    }
                    response
                }
                Some((at, Err(error))) => {
                    failures.add(at, &error);
                    continue;
                }
                None => break,
            };

            merge(&mut store, response.documents);
            enrollers.extend(response.enrollers);
            if has_right_clock && !enrollers.is_empty() {
                match at_least {
                    Some(version) if version_of(&store) >= version => break,
                    Some(_) => {}
                    None => until = until.or_else(|| Some(Instant::now() + OTHER_SEEDS_TIMEOUT)),
                }
            }
        }
        drop(responses);

        if !has_right_clock {
            return Err(if clocks.is_empty() { failures.into_error() } else { wrong_clock(clocks) });
        }

        let is_outdated = at_least.is_some_and(|version| version_of(&store) < version);
        let spec = store.mesh().map(|mesh| mesh.spec.clone());
        let Some(spec) = spec else { return Err(EnrollError::NoEnroller) };
        let trust = Trust::from_mesh(store.domain().clone(), &spec, store.revocations())
            .map_err(|error| EnrollError::Identity(format!("the authorities of the mesh cannot be used: {error}")))?;

        let found = enrollers.iter().filter_map(|identity| MemberIdentity::try_from(identity).ok());
        let found = found.filter(|member| !is_outdated || trusted.contains(&member.node_id));
        let mut found: Vec<_> =
            found.filter_map(|member| Some((key_of(&spec, member.node_id)?, member.address.quic()))).collect();
        found.sort();
        found.dedup();
        found.shuffle(&mut rand::rng());

        if found.is_empty() {
            return Err(if is_outdated { EnrollError::Outdated } else { EnrollError::NoEnroller });
        }
        Ok(Mesh { store, spec, trust, enrollers: found })
    }

    /// Name of the mesh with this fingerprint.
    async fn find_domain(&self, seeds: &[Seed], fingerprint: Hash) -> Result<TrustDomain, EnrollError> {
        let addresses = self.addresses(seeds).await;
        let mut failures = Failures::default();
        let mut responses = self.ask_seeds(&addresses, &[], fingerprint, SEED_SPACING);
        while let Some((at, response)) = responses.next().await {
            match response.map(|response| domain_in(&response.documents, fingerprint)) {
                Ok(Some(domain)) => return Ok(domain),
                Ok(None) => failures.add(at, &RequestError::UnexpectedResponse),
                Err(error) => failures.add(at, &error),
            }
        }
        drop(responses);
        Err(failures.into_error())
    }

    async fn addresses(&self, seeds: &[Seed]) -> Vec<SocketAddr> {
        let mut addresses = Vec::new();
        for seed in seeds {
            let found = self.resolver.addresses(seed).await;
            addresses.extend(found.into_iter().filter(|at| !addresses.contains(at)).collect::<Vec<_>>());
        }
        addresses
    }

    /// Responses in the order of their arrival. One seed that is down delays the others by `spacing` only.
    fn ask_seeds<'a>(
        &'a self,
        addresses: &'a [SocketAddr],
        known: &'a [&'a Document],
        fingerprint: Hash,
        spacing: Duration,
    ) -> impl Stream<Item = (SocketAddr, Result<v1::MeshResponse, RequestError>)> + Unpin + 'a {
        let ask = move |(at, delay)| {
            Box::pin(async move {
                tokio::time::sleep(delay).await;
                let response = self.ask_mesh(at, Expected::Anyone, known, fingerprint).await;
                (at, response.map(|(_, response)| response))
            })
        };
        let delays = (0..).map(move |index| spacing * index);
        addresses.iter().copied().zip(delays).map(ask).collect::<FuturesUnordered<_>>()
    }

    async fn ask_mesh(
        &self,
        at: SocketAddr,
        expected: Expected<'_>,
        known: &[&Document],
        fingerprint: Hash,
    ) -> Result<(Connection, v1::MeshResponse), RequestError> {
        let connection = self.dialer.connect_anonymously(at, expected, CONNECT_TIMEOUT).await?;
        let request = enroll_request::Kind::Mesh(mesh_request(fingerprint, known.iter().copied()));
        match enroll_request(&connection, request).await? {
            enroll_response::Kind::Mesh(response) => Ok((connection, response)),
            _ => Err(RequestError::UnexpectedResponse),
        }
    }
}

/// A new host joins.
#[derive(Debug)]
pub struct JoinRequest<'r> {
    /// The right to join.
    pub token: &'r JoinToken,
    /// Name of the node.
    pub name: &'r str,
    /// Host name of the machine.
    pub host_name: Option<&'r str>,
    /// Directory for its identity.
    pub dir: &'r Path,
    /// Make another gossip key if the one in the directory is revoked. Only an operator may decide that.
    pub replace_revoked_key: bool,
}

/// A pod joins with its service account token.
#[derive(Debug)]
pub struct PodJoinRequest<'r> {
    /// The projected token.
    pub token: &'r str,
    /// Fingerprint of the mesh.
    pub fingerprint: Hash,
    /// Nodes to ask for enrollers.
    pub seeds: &'r [Seed],
    /// Name of the node, if the token names no pod.
    pub name: &'r str,
    /// Directory for its identity.
    pub dir: &'r Path,
    /// Ask for the name of the Kubernetes node instead of that of the pod.
    pub is_node_agent: bool,
}

/// A node renews its certificate, which may have expired.
#[derive(Debug)]
pub struct RenewRequest {
    /// The last certificate (DER).
    pub certificate: Bytes,
    /// The gossip key in it, which proves that the certificate is the node's.
    pub gossip_key: SigningKey,
    /// The certificate's own key, for certificates of 0.1.0, which name no gossip key.
    pub key: Option<SigningKey>,
    /// Documents that the node knows.
    pub documents: Vec<Document>,
    /// Nodes to ask for enrollers.
    pub seeds: Vec<Seed>,
}

impl RenewRequest {
    /// Reads the identity of a node that does not run.
    pub fn read(dir: &Path, seeds: Vec<Seed>) -> Result<Self, EnrollError> {
        let path = dir.join(name::NODE_CERTIFICATE);
        let found = pem::certificates(&read(&path).map_err(CaError::from)?);
        let found = found.map_err(|error| EnrollError::Identity(format!("{}: {error}", path.display())))?;
        let documents = read_documents(dir, &domain_of(&found[0])?)?;
        let gossip_key = SigningKey::read(&dir.join(name::GOSSIP_KEY))?;
        let key = SigningKey::read(&dir.join(name::NODE_KEY)).ok();
        Ok(Self { certificate: Bytes::copy_from_slice(&found[0]), gossip_key, key, documents, seeds })
    }

    /// Adds the documents that the node has received while it ran. Those of its identity date from the last renewal.
    pub fn with_stored_documents(mut self, data_dir: &Path) -> Result<Self, EnrollError> {
        self.documents.extend(documents_file::peek(&data_dir.join(DOCUMENTS), &domain_of(&self.certificate)?));
        Ok(self)
    }

    /// Whether the certificate has expired.
    #[must_use]
    pub fn has_expired(&self) -> bool {
        validity(&self.certificate).is_some_and(|(_, not_after)| not_after <= SystemTime::now())
    }
}

/// A new certificate.
#[derive(Debug)]
pub struct Enrolled {
    /// The contents of the certificate.
    pub peer: PeerIdentity,
    /// The enroller's address.
    pub enroller: SocketAddr,
    /// The certificate, with all other files of the identity.
    pub files: IdentityFiles,
}

/// Why there is no new certificate.
#[derive(Debug, thiserror::Error)]
#[allow(missing_docs, reason = "the error texts describe the variants")]
pub enum EnrollError {
    #[error(transparent)]
    Dialer(#[from] DialerError),
    #[error(transparent)]
    Tls(#[from] TlsError),
    #[error(transparent)]
    File(#[from] CaError),
    /// The identity cannot be renewed.
    #[error("{0}")]
    Identity(String),
    #[error("no node of the mesh responds: {0}")]
    Unreachable(String),
    #[error("the mesh is too busy to respond: {0}")]
    Busy(String),
    #[error("the mesh has no enroller that is up; `starling ca enroller` makes one")]
    NoEnroller,
    #[error("the nodes that respond know an older version of the Mesh document than this host or its token")]
    Outdated,
    #[error("{detail}")]
    Refused {
        /// Stable name of the reason.
        code: String,
        detail: String,
    },
    /// The name of a new ephemeral host belongs to a member that is up.
    #[error("{0}")]
    NameInUse(String),
    #[error("the clock of this host is {0}")]
    Clock(String),
}

impl EnrollError {
    /// How long after the first attempt this error is still retried. Zero for a permanent error.
    const fn lasts_for(&self) -> Duration {
        match self {
            Self::Busy(_) => BUSY_FOR,
            Self::NameInUse(_) => NAME_IN_USE_FOR,
            Self::Unreachable(_) | Self::NoEnroller | Self::Outdated => UNREACHABLE_FOR,
            _ => Duration::ZERO,
        }
    }

    /// Whether the request itself is the reason, so that no enroller would accept it.
    fn is_about_request(&self) -> bool {
        matches!(self, Self::Refused { code, .. } if !matches!(&**code, "clock" | "no-enroller" | "internal"))
    }
}

/// Retries an attempt to join, with backoff, while it fails for a temporary reason.
async fn with_retries(
    mut attempt: impl AsyncFnMut() -> Result<Enrolled, EnrollError>,
) -> Result<Enrolled, EnrollError> {
    let started = tokio::time::Instant::now();
    let mut delay = RETRY_DELAY.start;
    loop {
        let error = match attempt().await {
            Err(error) if started.elapsed() < error.lasts_for() => error,
            outcome => return outcome,
        };
        tracing::debug!(%error, "trying again");
        tokio::time::sleep(delay.mul_f64(rand::rng().random_range(0.5..1.5))).await;
        delay = (delay * 2).min(RETRY_DELAY.end);
    }
}

/// Whether the host joins under another name than its certificate has, and so needs a new gossip key.
///
/// The host may be a clone whose original still runs.
fn is_renamed(request: &JoinRequest<'_>) -> bool {
    let certificate = read(&request.dir.join(name::NODE_CERTIFICATE)).unwrap_or_default();
    certificate_name(&certificate).is_some_and(|own| own != request.name)
}

/// The nodes that this host joined through, for a configuration without seeds.
pub fn stored_seeds(dir: &Path) -> Vec<Seed> {
    let text = read(&dir.join(name::SEEDS)).unwrap_or_default();
    text.lines().filter_map(|line| line.trim().parse().ok()).collect()
}

/// Reads the gossip key in the directory, or creates one. The key of an interrupted attempt is reused, because the token
/// may be spent on it.
fn gossip_key(dir: &Path) -> Result<SigningKey, EnrollError> {
    let path = dir.join(name::GOSSIP_KEY);
    if path.exists() {
        return Ok(SigningKey::read(&path)?);
    }
    let key = SigningKey::generate();
    NewIdentity::write_gossip_key(dir, &key)?;
    Ok(key)
}

/// The fingerprint of the mesh: the hash of the first `Mesh` document in the list. `None` unless that document has
/// revision 1.
fn first_hash(documents: &[Document]) -> Option<Hash> {
    let first = documents.iter().find(|document| *document.name() == starling_documents::MeshDocument::name());
    first.filter(|first| first.revision() == 1).map(Document::hash)
}

fn domain_of(certificate: &[u8]) -> Result<TrustDomain, EnrollError> {
    starling_identity::certificate::read_domain(certificate).map_err(|error| EnrollError::Identity(error.detail))
}

/// The files of an identity with the new certificate.
fn files(mesh: &Mesh, enrolled: &v1::Enrolled, keys: &EnrollmentKeys, seeds: &[String]) -> IdentityFiles {
    let identity = NewIdentity {
        certificate: &enrolled.certificate,
        key: &keys.certificate,
        authorities: active_authorities(&mesh.spec),
        group_keys: &enrolled.keys,
        group_statement: enrolled.keyring.as_ref().map(Message::encode_to_vec),
        // Taken from the document that the fingerprint confirms, because the enroller could name a key of its own.
        owner: mesh.spec.owner,
        documents: mesh.store.mesh_documents().collect(),
        seeds,
    };
    identity.files().with_gossip_key(&keys.gossip)
}

fn active_authorities(spec: &MeshSpec) -> Vec<&[u8]> {
    let active = spec.authorities.iter().filter(|authority| authority.removed.is_none());
    active.map(|authority| &authority.certificate[..]).collect()
}

/// The verified `Mesh` document, and the enrollers that the seeds reported.
struct Mesh {
    store: Store,
    spec: MeshSpec,
    trust: Trust,
    /// Enrollers that are up, with their gossip keys.
    enrollers: Vec<(PublicKey, SocketAddr)>,
}

impl Mesh {
    /// Keeps only the enrollers that may grant the service of the token's service account, if there are any. Any enroller
    /// that receives the token could join with it elsewhere.
    fn keep_enrollers_of(&mut self, token: &str) {
        let Some(service) = service_account::read_service(token) else { return };
        let may_grant =
            |enroller: &starling_documents::Enroller| enroller.services.iter().any(|allowed| allowed.covers(&service));
        let capable: Vec<_> =
            self.spec.enrollers().filter(|(_, entry)| may_grant(entry)).map(|(_, entry)| entry.gossip_key).collect();
        if !capable.is_empty() {
            self.enrollers.retain(|(key, _)| capable.contains(key));
        }
    }
}

/// Requests that failed.
#[derive(Default)]
struct Failures {
    texts: Vec<String>,
    is_busy: bool,
}

impl Failures {
    fn add(&mut self, at: SocketAddr, error: &RequestError) {
        // The node is reachable, but did not complete its response.
        self.is_busy |= match error {
            RequestError::Connect(error) => matches!(error, ConnectError::Busy),
            RequestError::CloseReason(reason) | RequestError::Stream(StreamError::ConnectionLost(reason)) => {
                !matches!(reason, CloseReason::LocallyClosed)
            }
            RequestError::Timeout(_) | RequestError::Stream(_) | RequestError::Silent => true,
            _ => false,
        };
        self.texts.push(format!("{at}: {error}"));
    }

    const fn is_busy(&self) -> bool {
        self.is_busy
    }

    fn into_error(self) -> EnrollError {
        let text = if self.texts.is_empty() { "no seed has an address".to_owned() } else { self.texts.join("; ") };
        if self.is_busy { EnrollError::Busy(text) } else { EnrollError::Unreachable(text) }
    }
}

/// The name of the mesh, from the document whose hash is the fingerprint. The hash proves that document, so signatures
/// are checked only later.
fn domain_in(documents: &[v1::SignedDocument], fingerprint: Hash) -> Option<TrustDomain> {
    let first = documents.iter().find(|signed| Hash::of(&signed.document) == fingerprint)?;
    v1::Document::decode(first.document.clone()).ok()?.mesh.parse().ok()
}

fn merge(store: &mut Store, documents: Vec<v1::SignedDocument>) {
    let domain = store.domain().clone();
    let verified = documents.into_iter().filter_map(|document| Document::verify(document, &domain).ok());
    store.merge(verified.collect(), clock::now_secs());
}

/// Term and revision of the `Mesh` document.
fn version_of(store: &Store) -> (u64, u64) {
    store.mesh().map_or((0, 0), |mesh| (mesh.spec.term, mesh.document.revision()))
}

fn key_of(spec: &MeshSpec, node: NodeId) -> Option<PublicKey> {
    spec.enrollers().map(|(_, enroller)| enroller.gossip_key).find(|key| key.id() == node)
}

/// Minutes by which this host's clock is ahead of `theirs` (Unix seconds). `None` if `theirs` is 0, or within
/// `MAX_CLOCK_OFFSET`.
///
/// With a larger difference, valid certificates look expired or not yet valid.
fn minutes_ahead(theirs: u64) -> Option<i64> {
    let ahead = clock::now_secs().cast_signed().saturating_sub(theirs.cast_signed());
    let rounded_minutes = ahead.saturating_add(30 * ahead.signum()) / 60;
    (theirs != 0 && ahead.unsigned_abs() > MAX_CLOCK_OFFSET.as_secs()).then_some(rounded_minutes)
}

/// The error for a clock that differs from all seeds. Either this host's clock is wrong, or that of the only seed.
fn wrong_clock(mut clocks: Vec<(i64, SocketAddr)>) -> EnrollError {
    clocks.sort_unstable();
    let (ahead, _) = clocks[clocks.len() / 2];
    let how = if ahead < 0 { "behind" } else { "ahead of" };
    let seeds: Vec<_> = clocks.iter().map(|(_, at)| at.to_string()).collect();
    let minutes = ahead.unsigned_abs().min(u32::MAX.into());
    let difference =
        duration::in_units(Duration::from_mins(minutes), &[duration::DAY, duration::HOUR, duration::MINUTE]);
    EnrollError::Clock(format!("{difference} {how} the mesh, that is, the clocks at {}", seeds.join(", ")))
}

/// Issues a new certificate to an enroller that was off for longer than its certificate lasts, with the authority in its
/// directory: all enrollers of the mesh may have been off. `None` if the node is no enroller, as far as its documents tell.
/// Other nodes check that again.
pub fn renew_own_certificate(dir: &Path, request: &RenewRequest) -> Result<Option<IdentityFiles>, EnrollError> {
    let RenewRequest { certificate, gossip_key, documents, .. } = request;
    let Some(enroller) = Enroller::load(dir)? else { return Ok(None) };
    let identity = |detail: String| EnrollError::Identity(detail);
    let (node, services) = read_name_and_services(certificate).map_err(|error| identity(error.detail))?;
    let domain = domain_of(certificate)?;
    let mut store = Store::new(domain.clone(), Vec::new(), first_hash(documents));
    store.merge(documents.clone(), clock::now_secs());

    let Some(mesh) = store.mesh() else { return Ok(None) };
    let own = mesh.spec.enrollers().find(|(authority, _)| authority.certificate == enroller.certificate());
    let Some((_, entry)) = own else { return Ok(None) };

    let key = SigningKey::generate();
    let issued = enroller.issue(&CertificateRequest {
        spiffe: SpiffeId::try_new(domain, &node).map_err(|error| identity(error.to_string()))?,
        services,
        gossip_key: gossip_key.public_key(),
        key: key.public_key(),
        lifetime: Duration::from_secs(entry.max_lifetime_seconds),
        account: None,
        forget_after: None,
    })?;

    // Until its first renewal, an enroller's `ca.crt` lacks its own authority.
    Ok(Some(IdentityFiles::of_certificate(&issued, &key).with_authorities(&active_authorities(&mesh.spec))))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn difference_of_clocks_counts_from_five_minutes_on() {
        let now = clock::now_secs();
        for (theirs, ahead) in [
            (0, None),
            (now - 200, None),
            (now + 200, None),
            (now - 7_210, Some(120)),
            (now + 3_599, Some(-60)),
            (now + 610, Some(-10)),
            (1 << 63, Some(i64::MAX / 60)),
        ] {
            assert_eq!(minutes_ahead(theirs), ahead);
        }
        let seed = |port| SocketAddr::from(([10, 0, 0, 1], port));
        let error = wrong_clock(vec![(-60, seed(1)), (2, seed(2)), (-61, seed(3))]).to_string();
        assert!(
            error.starts_with(
                "the clock of this host is 60 minutes behind the mesh, that is, the clocks at 10.0.0.1:3, "
            ),
            "{error}"
        );
    }
}
