//! Serves connections without a client certificate: everyone who names this mesh gets its `Mesh`
//! document, and an enroller issues certificates as `rules` decides.
//!
//! An enroller is a member that the `Mesh` document authorizes to issue certificates. A client first requests that
//! document, and gets a random challenge with it. The client then signs its enrollment request together with the
//! challenge.

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv6Addr, SocketAddr};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime};

use bytes::{Buf, Bytes, BytesMut};
use parking_lot::Mutex;
use starling_connection::{Activity, Admission, Connection, RecvHalf};
use starling_documents::{MeshSpec, PublicKey, Store};
use starling_gossip::View;
use starling_identity::certificate::read_leaf;
use starling_identity::enrollment::{self, Binding, CHALLENGE, Proof, VerifiedEnrollment};
use starling_identity::service_account::PodTokenError;
use starling_identity::{CertificateRequest, Enroller, IdentityStore, PeerIdentity, SigningKey};
use starling_proto::mesh::v1::{self, EnrollRequest, enroll_request, enroll_response};
use starling_proto::{ErrorCode, MemberIdentity, SpiffeId, TrustDomain, atomic_file, clock, decode};
use tokio::sync::Notify;
use tokio::time::MissedTickBehavior;
use tokio_util::sync::CancellationToken;

use crate::certificate_history::SeenCertificate;
use crate::counters::increment;
use crate::data_dir::ABSENCES;
use crate::document_exchange::mesh_response;
use crate::enrollment::TokenExchange;
use crate::enrollment::rules::{self, Admitted, Basis, Context, Interval, PodGrant, PodRules, PodRulesSource, Refused};
use crate::handle::Membership;

/// Maximum number of connections served at a time. At the limit, silent connections are closed.
const MAX_CONNECTIONS: usize = 256;
/// Maximum time that a connection waits for a slot.
const MAX_WAIT: Duration = Duration::from_secs(1);
/// Maximum time of a connection.
const CONNECTION_TIMEOUT: Duration = Duration::from_secs(10);
/// Maximum size of a request, in bytes: some versions of the `Mesh` document.
const MAX_REQUEST: usize = 1 << 20;
/// Size of the length prefix of a request, in bytes.
const PREFIX: usize = 4;
/// Maximum size of all incomplete requests together, in bytes. At the limit, the largest request is dropped.
const MAX_INCOMPLETE: usize = 2 << 20;
/// Interval of dropping expired uses of tokens, and expired certificates of ephemeral nodes.
const EXPIRY_INTERVAL: Duration = Duration::from_mins(10);

/// Serves enrollment. Shared by the worker threads.
pub struct EnrollmentServer {
    config: EnrollmentConfig,
    membership: Membership,
    absences: Absences,
    /// Slots for connections. Clients are told apart by address, since they have no certificate.
    connections: Admission<IpAddr>,
    incomplete_requests: IncompleteRequests,
    tokens: Arc<TokenExchange>,
}

impl EnrollmentServer {
    /// A server for a running node.
    #[must_use]
    pub fn new(config: EnrollmentConfig, membership: &Membership) -> Arc<Self> {
        let absences = Absences::open(config.data_dir.join(ABSENCES));
        Arc::new(Self {
            config,
            absences,
            membership: membership.clone(),
            connections: Admission::new(MAX_CONNECTIONS),
            incomplete_requests: IncompleteRequests::default(),
            tokens: Arc::clone(membership.tokens()),
        })
    }

    /// Records that this enroller runs, until `stop`.
    pub async fn record_absences(self: Arc<Self>, stop: CancellationToken) {
        let mut records = tokio::time::interval(RECORD_INTERVAL);
        records.set_missed_tick_behavior(MissedTickBehavior::Delay);
        // A document may make this node an enroller.
        let documents = self.membership.documents();
        let mut changes = documents.subscribe();
        loop {
            tokio::select! {
                () = stop.cancelled() => return,
                _ = records.tick() => {}
                Ok(()) = changes.changed() => {}
            }
            if documents.is_enroller(self.membership.id()) {
                self.absences.record_running(&self.membership.view().load(), &documents.load());
            }
        }
    }

    /// Keeps the uses of tokens equal on all enrollers, and drops expired records, until the membership ends.
    pub async fn maintain_records(self: Arc<Self>) {
        let tasks = async { tokio::join!(self.tokens.keep_uses_equal(), self.expire_records()) };
        self.membership.shared().commands.stop.run_until_cancelled(tasks).await;
    }

    async fn expire_records(&self) {
        let mut interval = tokio::time::interval(EXPIRY_INTERVAL);
        interval.set_missed_tick_behavior(MissedTickBehavior::Delay);
        loop {
            interval.tick().await;
            self.tokens.expire_uses().await;
            if self.membership.certificates().expire(clock::now_secs()) {
                self.write_history().await;
            }
        }
    }

    /// Serves a connection for a short time. Never blocks.
    pub fn serve(self: &Arc<Self>, connection: Connection) {
        let server = Arc::clone(self);
        self.membership.shared().peers.spawn(|_| async move {
            let entering = server.connections.enter(client_network(connection.remote_address()));
            let Ok(slot) = tokio::time::timeout(MAX_WAIT, entering).await else {
                return connection.close(ErrorCode::Overloaded, "too many hosts enroll at once");
            };
            let serving = Box::pin(slot.run(server.respond_all(&connection, slot.activity())));
            // Without the data directory, the use of a token could not be recorded.
            let stop = &server.membership.shared().commands.stop;
            match tokio::time::timeout(CONNECTION_TIMEOUT, stop.run_until_cancelled(serving)).await {
                Ok(Some(Some(()))) => {}
                Ok(Some(None)) => connection.close(ErrorCode::Overloaded, "another host needs the place"),
                Ok(None) => connection.close(ErrorCode::Draining, "this enroller stops"),
                Err(_) => connection.close(ErrorCode::Deadline, "enrollment takes too long"),
            }
        });
    }

    async fn respond_all(&self, connection: &Connection, activity: &Activity) {
        let mut challenge = None;
        while let Some((mut send, mut recv)) = connection.accept().await {
            let response = async {
                let request = self.incomplete_requests.receive(&mut recv).await?;
                activity.busy();
                let kind = match request.kind {
                    Some(enroll_request::Kind::Mesh(request)) => self.mesh(request, &mut challenge).await,
                    Some(enroll_request::Kind::Enrollment(request)) => match challenge.take() {
                        Some(challenge) => self.enroll(&request, challenge).await,
                        None => refusal("malformed", "ask for the Mesh document first"),
                    },
                    None => refusal("unknown-request", "this version knows no such request"),
                };
                activity.silent();
                send.send_head(&v1::EnrollResponse { kind: Some(kind) }).await.ok()?;
                send.finish().ok()
            };
            // One request at a time, so that the others take no memory.
            tokio::select! {
                biased;
                _ = response => {}
                () = IncompleteRequests::refuse_others(connection) => return,
            }
        }
    }

    async fn mesh(&self, request: v1::MeshRequest, challenge: &mut Option<[u8; CHALLENGE]>) -> enroll_response::Kind {
        let Some(documents) = mesh_response(self.membership.documents(), request).await else {
            return refusal("other-mesh", "no fingerprint of this mesh");
        };
        let new: [u8; CHALLENGE] = rand::random();
        *challenge = Some(new);
        enroll_response::Kind::Mesh(v1::MeshResponse {
            documents,
            enrollers: self.enrollers(),
            challenge: Bytes::copy_from_slice(&new),
            clock: clock::now_secs(),
        })
    }

    /// Enrollers that are up.
    fn enrollers(&self) -> Vec<v1::NodeIdentity> {
        let store = self.membership.documents().load();
        let view = self.membership.view().load_full();
        let Some(mesh) = store.mesh() else { return Vec::new() };
        let revoked = store.revocations();
        let keys = mesh.spec.enrollers().map(|(_, enroller)| enroller.gossip_key.id());
        let members = keys.filter(|key| !revoked.has_key(*key)).filter_map(|key| view.members.get(&key));
        let identity = |member: &starling_gossip::Member| {
            let node_id = member.id;
            let address = member.address;
            let generation = member.generation;
            (&MemberIdentity { node_id, address, generation, rejoin: 0, cell: 0 }).into()
        };
        members.filter(|member| member.state.is_up()).map(identity).collect()
    }

    async fn enroll(&self, request: &v1::Enrollment, challenge: [u8; CHALLENGE]) -> enroll_response::Kind {
        let key = SigningKey::from_seed(self.config.identity.load().gossip_seed());
        let enroller = starling_documents::Signer::public_key(&key);
        let request = match enrollment::verify(request, &Binding { enroller, challenge }) {
            Ok(request) => request,
            Err(error) => return refusal("forged", &error.to_string()),
        };
        match self.issue(&request, enroller).await {
            Ok(enrolled) => {
                tracing::info!(node = request.name, id = %request.gossip_key.id().short(), "issued a certificate");
                enroll_response::Kind::Enrolled(enrolled)
            }
            Err((code, detail)) => {
                let description = format_args!("{} (id {}): {detail}", request.name, request.gossip_key.id().short());
                self.membership.shared().counters.on_rejected("enrollment", code, &description);
                refusal(code, &detail)
            }
        }
    }

    /// Decides on a request, records the use of its token, and issues the certificate. `own` is this node's gossip key.
    /// The error is the code and the text for the client.
    async fn issue(
        &self,
        request: &VerifiedEnrollment,
        own: PublicKey,
    ) -> Result<v1::Enrolled, (&'static str, String)> {
        let store = self.membership.documents().load();
        let entry = store.mesh().and_then(|mesh| mesh.spec.enrollers().find(|(_, entry)| entry.gossip_key == own));
        // Read for each request: `starling ca enroller` may have made this node an enroller while it runs.
        let enroller = Enroller::load(&self.config.identity_dir).map_err(|error| ("no-enroller", error.to_string()))?;
        let (Some((authority, entry)), Some(enroller)) = (entry, enroller) else {
            return Err(("no-enroller", "this node issues no certificates".to_owned()));
        };
        if authority.certificate != enroller.certificate() {
            return Err(("no-enroller", "the Mesh document names another certificate of this enroller".to_owned()));
        }

        let identity = self.config.identity.load_full();
        if identity.trust().is_key_revoked(own.id()) {
            return Err(("no-enroller", "this enroller is revoked".to_owned()));
        }

        let view = self.membership.view().load_full();
        let member = |name: &str| {
            let mut named = view.members.values().filter(|member| member.state.is_up() && member.name == name);
            named.next().map(|member| member.id)
        };
        let refused = |refused: Refused| (refused.code(), refused.to_string());
        let pod = self.pod_of(request, &store).await;
        if matches!(request.proof, Proof::Certificate { .. }) && self.tokens.uses().is_replaced(&request.gossip_key.0) {
            return Err(refused(Refused::Replaced));
        }

        let uses = self.tokens.uses_of(request, &pod, &self.config.identity).await;
        let admitted = rules::decide(
            request,
            &Context {
                store: &store,
                trust: identity.trust(),
                entry,
                now: SystemTime::now(),
                clock_offset: (self.config.clock_offset)(),
                renew_grace: self.config.renew_grace,
                off: &self.absences.confirmed(&self.membership.view().load_full(), &store),
                member: &member,
                pod: &pod,
                pod_rules: self.config.pods.rules_without_keys().as_ref(),
                uses: &uses,
                earlier_joins: &self.tokens.uses().by(request.gossip_key),
            },
        )
        .map_err(refused)?;

        let lifetime = Duration::from_secs(entry.max_lifetime_seconds);
        let key = request.gossip_key.id();
        let history = self.membership.certificates();
        match &admitted.basis {
            Basis::Token(token) => self.tokens.record_use(request, &admitted, token).await?,
            Basis::Certificate(last) => {
                // The node may never have been a member. If its issuer turns out to be stolen, only this record shows that.
                history.add(SeenCertificate::new(key, last));
                self.tokens.extend_use_of_pod(request.gossip_key, lifetime);
            }
        }

        let is_admission = matches!(admitted.basis, Basis::Token(_));
        let (certificate, issued) =
            certificate(&enroller, store.domain(), request, admitted, lifetime).map_err(|error| ("internal", error))?;
        let issued = PeerIdentity { issuer: authority.name.as_str().into(), authority: authority.id(), ..issued };
        history.add(SeenCertificate { is_admission, ..SeenCertificate::new(key, &issued) });
        self.write_history().await;
        increment(&self.membership.shared().counters.certificates_issued);

        let keyring = self.membership.group_keys().await.map_err(|error| ("internal", error.to_string()))?;
        let keys = if keyring.keys.is_empty() {
            let keys = identity.group_keys().into_iter();
            keys.map(|(epoch, key)| v1::GroupKey { epoch, key: Bytes::copy_from_slice(&key) }).collect()
        } else {
            keyring.keys
        };
        Ok(v1::Enrolled { certificate, keys, keyring: keyring.signed })
    }

    async fn write_history(&self) {
        let history = Arc::clone(self.membership.certificates());
        // The history logs its own errors. A full disk must not stop renewals.
        let _ = tokio::task::spawn_blocking(move || history.write()).await;
    }

    /// Verifies the service account token of a request.
    async fn pod_of(&self, request: &VerifiedEnrollment, store: &Store) -> Result<PodGrant, Refused> {
        let Proof::ServiceAccount(token) = &request.proof else { return Err(Refused::ServiceAccount) };
        let verify = |rules: Option<PodRules>| rules.ok_or(Refused::ServiceAccount)?.verify(token, store);
        match verify(self.config.pods.rules(false).await) {
            Err(Refused::PodToken(PodTokenError::UnknownKey(_))) => verify(self.config.pods.rules(true).await),
            verified => verified,
        }
    }
}

/// Parameters of [`EnrollmentServer::new`].
pub struct EnrollmentConfig {
    /// Identity of this node.
    pub identity: IdentityStore,
    /// Directory of the identity's files.
    pub identity_dir: PathBuf,
    /// `node.data_dir`.
    pub data_dir: PathBuf,
    /// How long an expired certificate can be renewed.
    pub renew_grace: Duration,
    /// Pods that may join.
    pub pods: Arc<dyn PodRulesSource>,
    /// How far this node's clock is ahead of those of the members, in seconds.
    pub clock_offset: Box<dyn Fn() -> f64 + Send + Sync>,
}

/// Issues a certificate. Also returns its contents.
fn certificate(
    enroller: &Enroller,
    domain: &TrustDomain,
    request: &VerifiedEnrollment,
    admitted: Admitted,
    lifetime: Duration,
) -> Result<(Bytes, PeerIdentity), String> {
    let request = CertificateRequest {
        spiffe: SpiffeId::try_new(domain.clone(), &admitted.name).map_err(|error| error.to_string())?,
        services: admitted.services,
        gossip_key: request.gossip_key,
        key: request.certificate_key,
        lifetime,
        account: admitted.account,
        forget_after: admitted.forget_after,
    };

    let certificate = enroller.issue(&request).map_err(|error| error.to_string())?;
    let contents = read_leaf(&certificate, domain).map_err(|error| error.to_string())?;
    Ok((certificate.into(), contents))
}

fn refusal(code: &str, detail: &str) -> enroll_response::Kind {
    enroll_response::Kind::Error(v1::ControlError { code: code.to_owned(), detail: detail.to_owned() })
}

/// The client that an address belongs to. All addresses of an IPv6 /64 network count as one client.
fn client_network(address: SocketAddr) -> IpAddr {
    match address.ip().to_canonical() {
        IpAddr::V6(ip) => Ipv6Addr::from_bits(ip.to_bits() >> 64 << 64).into(),
        ip @ IpAddr::V4(_) => ip,
    }
}

/// Bounds the memory of the requests that are still being received. Above `MAX_INCOMPLETE`, the largest request is
/// dropped, so that it cannot crowd out the others.
#[derive(Debug, Default)]
struct IncompleteRequests(Mutex<Sizes>);

impl IncompleteRequests {
    /// Receives a request. `None` if it is malformed, or larger than there is room for.
    async fn receive(&self, recv: &mut RecvHalf) -> Option<EnrollRequest> {
        let incomplete = self.begin();
        let mut bytes = BytesMut::new();
        let len = loop {
            let len = bytes.first_chunk().map_or(0, |prefix: &[u8; PREFIX]| u32::from_be_bytes(*prefix) as usize);
            if len > MAX_REQUEST {
                return None;
            }
            if bytes.len() >= PREFIX + len && bytes.len() >= PREFIX {
                break len;
            }
            let chunk = tokio::select! {
                biased;
                () = incomplete.dropped.notified() => return None,
                chunk = recv.read_raw(MAX_REQUEST) => chunk.ok()??,
            };
            bytes.extend_from_slice(&chunk);
            incomplete.grow(chunk.len());
        };
        bytes.advance(PREFIX);
        decode::message("EnrollRequest", bytes.split_to(len).freeze(), MAX_REQUEST).ok()
    }

    /// Drops all further streams that the client opens, with what it sends on them. Ends with the connection.
    async fn refuse_others(connection: &Connection) {
        while connection.accept().await.is_some() {}
    }

    fn begin(&self) -> Incomplete<'_> {
        let mut sizes = self.0.lock();
        let dropped = Arc::new(Notify::new());
        sizes.next += 1;
        let number = sizes.next;
        sizes.all.insert(number, (0, Arc::clone(&dropped)));
        Incomplete { requests: self, number, dropped }
    }
}

#[derive(Debug, Default)]
struct Sizes {
    next: u64,
    total: usize,
    /// For each request number: the bytes received so far, and the signal that aborts the request.
    all: BTreeMap<u64, (usize, Arc<Notify>)>,
}

/// A request that is being received. Its size counts in [`IncompleteRequests`] until it is dropped.
struct Incomplete<'r> {
    requests: &'r IncompleteRequests,
    number: u64,
    dropped: Arc<Notify>,
}

impl Incomplete<'_> {
    fn grow(&self, bytes: usize) {
        let mut sizes = self.requests.0.lock();
        sizes.total += bytes;
        if let Some((size, _)) = sizes.all.get_mut(&self.number) {
            *size += bytes;
        }
        while sizes.total > MAX_INCOMPLETE {
            let Some((_, (size, dropped))) = sizes.all.iter_mut().max_by_key(|(_, (size, _))| *size) else { return };
            dropped.notify_one();
            let size = std::mem::take(size);
            sizes.total -= size;
        }
    }
}

impl Drop for Incomplete<'_> {
    fn drop(&mut self) {
        let mut sizes = self.requests.0.lock();
        let size = sizes.all.remove(&self.number).map_or(0, |(size, _)| size);
        sizes.total -= size;
    }
}

/// Interval of writing that this enroller runs.
const RECORD_INTERVAL: Duration = Duration::from_mins(10);
/// Shortest absence that is recorded, in seconds.
const MIN_ABSENCE: u64 = 3_600;
/// Maximum number of recorded absences. The oldest is dropped.
const MAX_ABSENCES: usize = 16;
/// Absences count only after this time, in which the node discovers the other running enrollers.
const SETTLE_TIME: Duration = Duration::from_secs(10);

/// Time in which no enroller ran, as far as this one knows: the whole mesh was off. No host could renew its certificate
/// then, so this time does not count for `identity.renew_grace`.
///
/// An enroller records every few minutes that it runs. A long gap between the last record and the next start is an
/// absence. The absence is dropped if another enroller turns out to have run during it.
#[derive(Debug)]
struct Absences {
    path: PathBuf,
    started: Instant,
    record: Mutex<Record>,
}

impl Absences {
    fn open(path: PathBuf) -> Self {
        let mut record = Record::parse(&std::fs::read_to_string(&path).unwrap_or_default());
        record.start(clock::now_secs());
        Self { path, started: Instant::now(), record: Mutex::new(record) }
    }

    /// Intervals in which no enroller ran. Drops the absences in which another one did.
    fn confirmed(&self, view: &View, store: &Store) -> Vec<Interval> {
        let Some(mesh) = store.mesh() else { return Vec::new() };
        let mut record = self.record.lock();
        record.off.retain(|off| !has_other_run(view, &mesh.spec, *off));
        if self.started.elapsed() < SETTLE_TIME { Vec::new() } else { record.off.clone() }
    }

    /// Writes that this enroller runs. Call it every [`RECORD_INTERVAL`].
    fn record_running(&self, view: &View, store: &Store) {
        self.confirmed(view, store);
        let text = {
            let mut record = self.record.lock();
            record.ran = clock::now_secs();
            record.to_text()
        };
        if let Err(error) = atomic_file::replace(&self.path, text.as_bytes(), atomic_file::PUBLIC) {
            tracing::debug!(%error, "not written that this enroller runs");
        }
    }
}

#[derive(Debug, Default, Clone, PartialEq, Eq)]
struct Record {
    /// When the enroller last recorded that it runs, in Unix seconds; 0 if it never has.
    ran: u64,
    off: Vec<Interval>,
}

impl Record {
    fn parse(text: &str) -> Self {
        let mut record = Self::default();
        for line in text.lines() {
            match line.split(' ').collect::<Vec<_>>()[..] {
                ["ran", at] => record.ran = at.parse().unwrap_or_default(),
                ["off", from, until] => record.off.extend(from.parse().ok().zip(until.parse().ok())),
                _ => {}
            }
        }
        record
    }

    fn to_text(&self) -> String {
        let off = self.off.iter().map(|(from, until)| format!("off {from} {until}\n"));
        format!("ran {}\n", self.ran) + &off.collect::<String>()
    }

    /// The enroller starts.
    fn start(&mut self, now: u64) {
        if self.ran != 0 && now > self.ran + MIN_ABSENCE {
            self.off.push((self.ran, now));
            let dropped = self.off.len().saturating_sub(MAX_ABSENCES);
            self.off.drain(..dropped);
        }
    }
}

/// Whether another enroller has run in this interval, judging by its start time and by the certificates of the members.
fn has_other_run(view: &View, mesh: &MeshSpec, (from, until): Interval) -> bool {
    // This enroller may have issued certificates for up to `RECORD_INTERVAL` after its last record, so skip that time.
    let from = from + RECORD_INTERVAL.as_secs();
    view.members.values().filter(|member| member.id != view.this && member.state.is_up()).any(|member| {
        mesh.enrollers().any(|(authority, enroller)| {
            // A generation is the Unix time of a start, so this enroller was already running before the interval ended.
            let has_started = enroller.gossip_key.id() == member.id && u64::from(member.generation.0) < until;
            let issued = member.certificate.as_ref().filter(|certificate| *certificate.issuer == *authority.name);
            let issued = issued.map(|certificate| certificate.not_after.saturating_sub(enroller.max_lifetime_seconds));
            has_started || issued.is_some_and(|issued| (from..until).contains(&issued))
        })
    })
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use starling_gossip::{Certificate, Member, State};
    use starling_proto::mesh::v1::LoadSummary;
    use starling_proto::{Generation, NodeAddress};

    use super::*;

    #[tokio::test]
    async fn largest_incomplete_request_makes_room() {
        let requests = IncompleteRequests::default();
        let [small, large, other] = [(); 3].map(|()| requests.begin());
        small.grow(20_000);
        large.grow(MAX_INCOMPLETE / 2 + 1);
        other.grow(MAX_INCOMPLETE / 2);
        large.dropped.notified().await;
        assert_eq!(requests.0.lock().total, MAX_INCOMPLETE / 2 + 20_000);
        drop((small, large, other));
        assert_eq!(requests.0.lock().total, 0);
    }

    #[test]
    fn addresses_of_one_network_are_one_client() {
        let client = |text: &str| client_network(SocketAddr::new(text.parse().unwrap(), 1));
        assert_eq!(client("2001:db8::1"), client("2001:db8::ffff:1"));
        assert_ne!(client("2001:db8::1"), client("2001:db8:0:1::1"));
        assert_eq!(client("::ffff:10.0.0.1"), client("10.0.0.1"));
        assert_ne!(client("10.0.0.1"), client("10.0.0.2"));
    }

    const DAY: u64 = 86_400;

    #[test]
    fn record_survives_a_restart_and_names_each_absence() {
        let mut record = Record::default();
        record.start(5 * DAY);
        assert_eq!(record, Record::default(), "nothing is known of the time before the first record");
        record.ran = 5 * DAY;
        record.start(5 * DAY + 60);
        assert_eq!(record.off, []);
        record.start(65 * DAY);
        record.ran = 70 * DAY;
        assert_eq!(Record::parse(&record.to_text()), Record { ran: 70 * DAY, off: vec![(5 * DAY, 65 * DAY)] });
        assert_eq!(Record::parse("ran x\noff 1\n\u{0}"), Record::default());
        for start in 0..50 {
            record.start(record.ran + 2 * MIN_ABSENCE);
            record.ran += 3 * MIN_ABSENCE + start;
        }
        assert_eq!(record.off.len(), MAX_ABSENCES);
    }

    /// A mesh with two enrollers, and what its first one sees: the second, and a host with a certificate of it.
    #[allow(clippy::default_trait_access, reason = "the map is of a crate that this one does not use")]
    fn view(started: u64, issued: u64) -> (MeshSpec, View) {
        let key = |seed: u8| starling_documents::PublicKey([seed; 32]);
        let authority = |name: &str, seed| starling_documents::Authority {
            name: name.to_owned(),
            certificate: Vec::new(),
            enroller: Some(starling_documents::Enroller {
                gossip_key: key(seed),
                services: Vec::new(),
                max_lifetime_seconds: 7 * DAY,
            }),
            removed: None,
            other: Default::default(),
        };
        let mesh = MeshSpec {
            term: 1,
            owner: key(9),
            recovery: key(8),
            authorities: vec![authority("a", 1), authority("b", 2)],
            administrators: Vec::new(),
            changes: Vec::new(),
            authorization: Default::default(),
            all_ports: true,
            traceparent: None,
            other: Default::default(),
        };
        let member = |seed: u8, generation: u64, certificate| {
            let id = key(seed).id();
            let address = NodeAddress { ip: [10, 0, 0, seed].into(), gossip_port: 1, quic_port: 2 };
            let member = Member {
                id,
                name: seed.to_string(),
                spiffe: format!("spiffe://demo.example/node/{seed}").parse().unwrap(),
                address,
                state: State::Alive,
                generation: Generation(u32::try_from(generation).unwrap()),
                incarnation: 0,
                since: Instant::now(),
                zone: "".into(),
                version: String::new(),
                load: LoadSummary::default(),
                protocol_version: 0,
                flapping: false,
                documents: None,
                certificate,
            };
            (id, member)
        };
        let certificate = Certificate {
            issuer: "b".into(),
            not_after: issued + 7 * DAY,
            authority: [0; 32],
            forget_after: None,
            fingerprint: [0; 32],
            services: Default::default(),
        };
        let members = [member(1, 100 * DAY, None), member(2, started, None), member(3, 101 * DAY, Some(certificate))];
        (
            mesh,
            View {
                version: 1,
                this: key(1).id(),
                members: members.into(),
                services: Arc::default(),
                pods: Arc::default(),
                is_loading: false,
                size_factor: 1,
                outdated: std::collections::BTreeMap::new(),
            },
        )
    }

    #[test]
    fn absence_counts_unless_another_enroller_ran_in_it() {
        let off = (40 * DAY, 100 * DAY);
        for (started, issued, has_run) in [
            (100 * DAY + 5, 100 * DAY + 9, false),
            (70 * DAY, 100 * DAY + 9, true),
            // It was restarted since.
            (100 * DAY + 5, 99 * DAY, true),
            // Before this enroller stopped.
            (100 * DAY + 5, 40 * DAY + 5, false),
        ] {
            let (mesh, view) = view(started, issued);
            assert_eq!(has_other_run(&view, &mesh, off), has_run, "started {started}, issued {issued}");
        }
    }
}
