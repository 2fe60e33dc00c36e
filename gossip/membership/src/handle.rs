//! Start of the membership, and its interface for other crates.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Instant, SystemTime};

use arc_swap::ArcSwap;
use bytes::Bytes;
use prost::Message as _;
use starling_connection::{Connection, Dialer, Limits};
use starling_gossip::{
    BreakerEvent, Config, CredentialVerifier, Engine, Input, KeyReport, Keyring, Lifeguard, PreviousCatalog,
    RefusedCredential, SigningKey, SnapshotMember, VerifiedCredential as Verified, View,
};
use starling_host::task::spawn;
use starling_identity::{Identity, IdentityStore};
use starling_proto::mesh::v1::{self, GroupKey, KeyringState, SignedKeyring};
use starling_proto::{Generation, MemberIdentity, NodeId, Seed, ServiceName, SpiffeId, clock};
use tokio::net::UdpSocket;
use tokio::sync::{broadcast, mpsc, watch};
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use crate::certificate_history::CertificateHistory;
use crate::command::{ChangeKeysError, Command, Commands, LocalUpdates, MembershipError, Status};
use crate::config::MembershipConfig;
use crate::connectivity::{self, ConnectivityReport};
use crate::control_pool::{ControlPool, DialEvent};
use crate::control_server::ControlServer;
use crate::counters::{Counters, Counts, Heartbeat, increment};
use crate::data_dir::{DataDir, StoredState, TOKENS, is_unwritable};
use crate::document_exchange::{
    exchange_across_partition, exchange_documents, on_refused_authority, request_until_complete,
};
use crate::documents::{self, DocumentStatus, Documents};
use crate::driver::Driver;
use crate::enrollment::{TokenExchange, TokenUses};
use crate::events::{Diagnostic, EventLog};
use crate::join_attempts::{JoinAttempt, JoinAttempts};
use crate::member_index::SharedMemberIndex;
use crate::peers::Peers;
use crate::previous_members::PreviousMembers;
use crate::propagation::Propagation;
use crate::remote_read::{AdminReader, HistoryReader, RemoteReadError};
use crate::shared::Shared;

/// Maximum number of breaker events of other nodes that wait for the data plane. Older ones are dropped, which only
/// delays this node's own breakers.
const MAX_BREAKER_EVENTS: usize = 256;

/// Handle of a running driver. Cheap to clone; the driver ends when the last handle is dropped.
#[derive(Clone)]
pub struct Membership {
    inner: Arc<Inner>,
}

impl Membership {
    /// Starts the driver on the current runtime, which should be single-threaded and carry no traffic. When this
    /// returns, the gossip port is bound, the generation is on disk, and seeds are being dialed.
    pub async fn start(config: MembershipConfig) -> Result<Self, MembershipError> {
        let membership = Self::start_at(config, clock::now_secs()).await?;
        membership.begin_gossip();
        Ok(membership)
    }

    /// Like [`Self::start`], after the [release](Self::release) by another process. It takes exactly the next generation, so
    /// that other members keep the records of that process until they have the new ones. It is silent until
    /// [`Self::begin_gossip`], because they would take incomplete records for all that there are.
    pub async fn succeed(config: MembershipConfig) -> Result<Self, MembershipError> {
        Self::start_at(config, 0).await
    }

    /// Joins the mesh after [`Self::succeed`].
    pub fn begin_gossip(&self) {
        self.shared().may_gossip.cancel();
    }

    /// Declares that the stored documents are not those of the mesh, and requests these from members until they have arrived.
    pub fn request_documents(&self, status: DocumentStatus) {
        let shared = &self.inner.shared;
        shared.documents.update_status(|_| status);

        let requests = request_until_complete(Arc::downgrade(shared));
        spawn(shared.commands.stop.clone().run_until_cancelled_owned(requests));
    }

    async fn start_at(config: MembershipConfig, min_generation: u64) -> Result<Self, MembershipError> {
        let (data, mut stored) = DataDir::open(&config.data_dir)?;
        stored.errors.iter().for_each(|error| tracing::warn!("{error}; going on without"));
        let socket = gossip_socket(&config).await?;
        let generation = initial_generation(&stored, min_generation);
        store_generation(&data, generation)?;

        let now = Instant::now();
        let (commands, command_queues) = Commands::new();
        let counters = Arc::new(Counters::default());
        let documents = Documents::start(&config, &counters, &commands);
        let engine = engine(&config, &stored.keys, documents::owners(&documents.load()), generation, now)?;
        let this = engine.identity().node_id;

        let limits = Limits { mode: config.carriers, ..Limits::default() };
        let dialer = Dialer::bind(config.bind, &config.tls, &limits)?;
        let member_index = SharedMemberIndex::default();
        let (pool, dial_events) = ControlPool::new(dialer, &member_index, &counters, commands.stop.clone());
        let peers = Peers::new(&pool, &member_index, &commands);

        stored.records.remove(&this);
        let previous_catalog =
            PreviousCatalog::new(&stored.members, &stored.records, config.identity.load().trust_domain());
        let shared = Arc::new(Shared {
            previous_catalog: ArcSwap::from_pointee(previous_catalog),
            commands,
            local_updates: LocalUpdates::default(),
            view: Arc::new(ArcSwap::new(engine.view())),
            member_index,
            breaker_events: broadcast::channel(MAX_BREAKER_EVENTS).0,
            pool,
            peers,
            documents,
            certificates: Arc::new(CertificateHistory::open(&config.data_dir)),
            events: EventLog::new(Arc::clone(&counters)),
            counters,
            join_attempts: JoinAttempts::default(),
            heartbeat: Arc::new(Heartbeat::new(now)),
            owners: TaskTracker::new(),
            may_gossip: CancellationToken::new(),
        });

        let token_uses = TokenUses::open(config.data_dir.join(TOKENS), &shared.counters);
        let server = ControlServer::new(&shared, &token_uses);

        let pool = Arc::downgrade(&shared.pool);
        let request = move |at| pool.upgrade().is_some_and(|pool| pool.tunnels.request_dial_back(at));
        config.tls.reverse_dials().request_with(Box::new(request));

        let previous_members = PreviousMembers::new(stored.members, stored.records, this);
        let has_previous_members = previous_members.addresses().next().is_some();
        let views = Driver::start(config, engine, socket, command_queues, Arc::clone(&shared), data, previous_members);
        spawn(handle_dial_events(dial_events, Arc::clone(&server), Arc::clone(&shared)));

        let tokens = TokenExchange::new(&shared, token_uses);
        let propagation = Propagation::new(&shared);
        Ok(Self {
            inner: Arc::new(Inner { id: this, shared, views, server, tokens, propagation, has_previous_members }),
        })
    }

    pub(crate) fn shared(&self) -> &Shared {
        &self.inner.shared
    }

    pub(crate) fn tokens(&self) -> &Arc<TokenExchange> {
        &self.inner.tokens
    }

    /// Id of this node.
    pub fn id(&self) -> NodeId {
        self.inner.id
    }

    /// The current view. Load it for each use.
    pub fn view(&self) -> Arc<ArcSwap<View>> {
        Arc::clone(&self.shared().view)
    }

    /// The signed documents of this node.
    pub fn documents(&self) -> &Documents {
        &self.shared().documents
    }

    /// The certificates that this node has seen.
    pub fn certificates(&self) -> &Arc<CertificateHistory> {
        &self.shared().certificates
    }

    /// Whether this node knew other members before its start.
    pub fn has_previous_members(&self) -> bool {
        self.inner.has_previous_members
    }

    /// Members of the last run that have not returned since the start. The view does not list them.
    pub async fn missing_members(&self) -> Result<Vec<SnapshotMember>, MembershipError> {
        Ok(self.shared().commands.ask(|reply| Command::MissingMembers { reply }).await?)
    }

    /// Stops waiting for a missing member, on this node only.
    pub async fn forget_missing_member(&self, node: NodeId) -> Result<(), MembershipError> {
        Ok(self.shared().commands.ask(|done| Command::ForgetMissing { node, done }).await?)
    }

    /// The services and pods of other members before the start. Members that have returned are dropped after some seconds.
    pub fn previous_catalog(&self) -> Arc<PreviousCatalog> {
        self.shared().previous_catalog.load_full()
    }

    /// Subscribes to new views.
    pub fn subscribe(&self) -> watch::Receiver<Arc<View>> {
        self.inner.views.clone()
    }

    /// Registers or updates a service instance.
    pub async fn register(&self, record: v1::ServiceRecord) -> Result<(), MembershipError> {
        Ok(self.shared().commands.send(Command::Register(Box::new(record))).await?)
    }

    /// Withdraws a service instance.
    pub async fn withdraw(&self, service: &ServiceName, instance: u32) -> Result<(), MembershipError> {
        Ok(self.shared().commands.send(Command::Withdraw { service: service.clone(), instance }).await?)
    }

    /// Distributes a new credential after the node's certificate was renewed.
    pub async fn renew_credential(&self, credential: Bytes) -> Result<(), MembershipError> {
        Ok(self.shared().commands.send(Command::SetCredential(credential)).await?)
    }

    /// Replaces the seeds.
    pub async fn replace_seeds(&self, seeds: Vec<Seed>) -> Result<(), MembershipError> {
        Ok(self.shared().commands.send(Command::SetSeeds(seeds)).await?)
    }

    /// Reports that a data connection to a node was opened or closed. Each thread reports its own connections. Never
    /// blocks.
    pub fn on_data_connection(&self, node: NodeId, is_open: bool) {
        self.shared().local_updates.on_data_connection(node, is_open);
    }

    /// Sets the load of this node. Never blocks.
    pub fn set_load(&self, load: v1::LoadSummary) {
        self.shared().local_updates.set_load(load);
    }

    /// Broadcasts the health of a registered service instance.
    pub async fn set_health(&self, service: &ServiceName, instance: u32, healthy: bool) -> Result<(), MembershipError> {
        Ok(self.shared().commands.send(Command::SetHealth { service: service.clone(), instance, healthy }).await?)
    }

    /// Broadcasts that a circuit breaker of this node opened. Never blocks; dropped if the driver is busy.
    pub fn on_breaker_opened(&self, event: BreakerEvent) {
        if self.shared().commands.queue.try_send(Command::Input(Input::BreakerTripped(event).into())).is_err() {
            increment(&self.shared().counters.inputs_dropped);
        }
    }

    /// Subscribes to opened circuit breakers of other nodes.
    pub fn breaker_events(&self) -> broadcast::Receiver<(NodeId, BreakerEvent)> {
        self.shared().breaker_events.subscribe()
    }

    /// Sends reports of quotas to a member at its QUIC address. Returns whether it has acknowledged them.
    pub async fn send_quota_reports(&self, at: SocketAddr, reports: Bytes) -> bool {
        let push = v1::ControlPush { kind: Some(v1::control_push::Kind::Quotas(reports)) };
        self.shared().peers.push(at, &push).await.is_ok()
    }

    /// The reports of quotas that members send from now on. Only the last receiver gets them.
    pub fn quota_reports(&self) -> mpsc::Receiver<(NodeId, Bytes)> {
        self.inner.server.subscribe_to_quota_reports()
    }

    /// Counts a report of quotas that was ignored.
    pub fn on_quota_report_rejected(&self, from: NodeId, reason: &'static str) {
        self.shared().counters.on_rejected("quota", reason, &from.short());
    }

    /// Removes a member that is down: it counts as left, or is not listed at all (`prune`). Ignored if the member is
    /// up. Returns when this node's view has changed.
    pub async fn force_leave(&self, node: NodeId, prune: bool, reason: &str) -> Result<(), MembershipError> {
        Ok(self.shared().commands.apply(Input::ForceLeave { node, prune, reason: reason.to_owned() }).await?)
    }

    /// Lets administrators at other nodes read this node through `reader`.
    pub fn serve_admin(&self, reader: AdminReader) {
        self.inner.server.remote_reads().set_reader(self.inner.id, reader);
    }

    /// Lets other members query the history of this node.
    pub fn serve_history(&self, reader: HistoryReader) {
        self.inner.server.remote_reads().set_history(reader);
    }

    /// Sends an encoded query of the history to a member at its QUIC address.
    pub async fn query_history(&self, at: SocketAddr, node: NodeId, query: Bytes) -> Result<Bytes, RemoteReadError> {
        self.shared().peers.query_history(at, node, query).await
    }

    /// Sets the receiver of the ACME challenges of other members. Only the first call counts.
    pub fn receive_challenges(&self, receiver: crate::ChallengeReceiver) {
        _ = self.inner.server.challenge_receiver.set(receiver);
    }

    /// Asks the member at this QUIC address to answer an ACME challenge, too.
    pub async fn share_challenge(&self, at: SocketAddr, challenge: v1::AcmeChallenge) -> Result<(), String> {
        let request = self.shared().peers.request(at, v1::control_request::Kind::AcmeChallenge(challenge));
        request.await.map(drop).map_err(|error| error.to_string())
    }

    /// Sets the reader that tells other members the first-seen home of a service. Only the first call counts.
    pub fn serve_homes(&self, reader: crate::HomeReader) {
        _ = self.inner.server.home_reader.set(reader);
    }

    /// Asks the member at this QUIC address for the first-seen home of a service. `None` if the member does not respond.
    pub async fn home_at(&self, at: SocketAddr, service: &ServiceName) -> Option<Bytes> {
        match self.shared().peers.request(at, v1::control_request::Kind::Home(service.to_string())).await {
            Ok((_, v1::control_response::Kind::Home(home))) => Some(home),
            _ => None,
        }
    }

    /// Sends the request of an administrator to a member at its QUIC address.
    pub async fn read_remote(
        &self,
        at: SocketAddr,
        read: v1::RemoteRead,
    ) -> Result<v1::RemoteResponse, RemoteReadError> {
        self.shared().peers.read_remote(at, read).await
    }

    /// Tells a member on the other side of an injected network partition that the partition was deleted. Runs in the
    /// background.
    pub fn end_partition_at(&self, at: SocketAddr) {
        let shared = Arc::clone(&self.inner.shared);
        self.shared().peers.spawn(|_| async move {
            if let Err(error) = exchange_across_partition(&shared, at).await {
                tracing::debug!(%at, %error, "the end of a partition did not reach a member");
            }
        });
    }

    /// Exchanges documents with a member at its QUIC address now.
    pub async fn exchange_documents(&self, at: SocketAddr) -> Result<(), String> {
        exchange_documents(self.shared(), at).await.map_err(|error| error.to_string())
    }

    /// Number of tunnels to members on the other side of a NAT.
    pub fn tunnel_count(&self) -> usize {
        self.shared().pool.tunnels.count()
    }

    /// Heartbeat of the driver's loop.
    pub fn heartbeat(&self) -> Arc<Heartbeat> {
        Arc::clone(&self.shared().heartbeat)
    }

    /// Recent problems that an operator should fix.
    pub fn diagnostics(&self) -> Vec<Diagnostic> {
        self.shared().events.diagnostics()
    }

    /// The last known instances of the members that are down.
    pub async fn lost_endpoints(&self) -> Result<Vec<starling_proto::Endpoint>, MembershipError> {
        Ok(self.shared().commands.read(Engine::lost_endpoints).await?)
    }

    /// Results of the latest attempts to join.
    pub fn join_attempts(&self) -> Vec<JoinAttempt> {
        self.shared().join_attempts.current(Instant::now())
    }

    /// Reason why this node cannot join, if every responder refuses it.
    pub fn join_refusal(&self) -> Option<String> {
        let view = self.shared().view.load();
        self.shared().join_attempts.refusal(view.members.len() > 1, Instant::now())
    }

    /// Serves a control connection that the data plane accepted. Never blocks.
    pub fn serve_control(&self, connection: Connection) {
        self.inner.server.serve(connection);
    }

    /// Announces that this node drains: its services receive no new requests.
    pub async fn go_away(&self, reason: &str, drain: v1::Drain) -> Result<(), MembershipError> {
        Ok(self.shared().commands.ask(|done| Command::GoAway { reason: reason.to_owned(), drain, done }).await?)
    }

    /// Leaves the mesh. Returns after other members had time to distribute it ([`crate::Timings::leave`]).
    pub async fn leave(&self, reason: &str) -> Result<(), MembershipError> {
        Ok(self.shared().commands.ask(|done| Command::Leave { reason: reason.to_owned(), done }).await?)
    }

    /// Ends the membership without telling other members. When this returns, another process can bind the gossip port and
    /// lock the data directory. The last view stays, and [`Documents::merge`] keeps working.
    pub async fn release(&self) {
        let Shared { commands, owners, .. } = self.shared();
        // An error means that the driver has ended.
        let _ = commands.ask(|done| Command::Save { done }).await;
        commands.stop.cancel();

        owners.close();
        owners.wait().await;
    }

    /// The members without a valid certificate, for [`starling_connection::Tls::close_refused`].
    pub async fn expired_certificates(&self) -> Result<Vec<(NodeId, SpiffeId)>, MembershipError> {
        Ok(self.shared().commands.read(Engine::expired_certificates).await?)
    }

    /// Counters of the driver. Never blocks.
    pub fn counts(&self) -> Counts {
        self.shared().counters.snapshot()
    }

    /// Status of the driver and the engine.
    pub async fn status(&self) -> Result<Status, MembershipError> {
        Ok(self.shared().commands.ask(|reply| Command::Status { reply }).await?)
    }

    /// Returns which group keys this node has, and which ones other members have as far as it knows.
    pub async fn keys(&self) -> Result<KeyReport, MembershipError> {
        Ok(self.shared().commands.read(Engine::key_report).await?)
    }

    /// Like [`Self::keys`], but first asks the members that have not confirmed the current keys. Takes up to 3 s.
    pub async fn query_keys(&self) -> Result<KeyReport, MembershipError> {
        self.inner.propagation.query_keys().await?;
        self.keys().await
    }

    /// Asks the members that have not confirmed the current documents. Never blocks: later views show the responses.
    pub fn query_documents(&self) {
        self.inner.propagation.query_documents();
    }

    /// Returns the group keys with their statement. Secret.
    pub async fn group_keys(&self) -> Result<KeyringState, MembershipError> {
        Ok(self.shared().commands.read(Engine::keyring_state).await?)
    }

    /// Asks the enrollers for the uses of join tokens that they know.
    pub async fn token_uses(&self) -> Vec<v1::TokenUse> {
        self.inner.tokens.all_token_uses().await
    }

    /// Uses of join tokens that this node knows: the latest uses of each enroller, or all if this node is an enroller.
    pub async fn known_token_uses(&self) -> Vec<v1::TokenUse> {
        self.inner.tokens.known_token_uses().await
    }

    /// Tells the enrollers that an operator has removed a node, so that its name no longer counts as used twice.
    pub async fn record_removal(&self, node: NodeId) {
        self.inner.tokens.record_removal(node).await;
    }

    /// Applies a signed change of the group keys and distributes it. Applying the same change twice is not an error.
    ///
    /// # Errors
    /// If the statement is not valid, or older than the current one.
    pub async fn change_keys(&self, state: KeyringState) -> Result<(), ChangeKeysError> {
        let changed = self.shared().commands.ask(|reply| Command::ChangeKeys { state, reply }).await;
        changed.map_err(MembershipError::from)?
    }

    /// Probes up to `max_members` random members that are up, and some that are down. Takes some seconds.
    pub async fn probe_members(&self, max_members: usize) -> Result<ConnectivityReport, MembershipError> {
        connectivity::probe_members(self.shared(), self.subscribe(), max_members).await
    }

    /// Milliseconds that this node's clock is ahead of those of up to `max_members` members that respond.
    pub async fn clock_offsets(&self, max_members: usize) -> Vec<i64> {
        connectivity::clock_offsets(self.shared(), max_members).await
    }
}

struct Inner {
    id: NodeId,
    shared: Arc<Shared>,
    views: watch::Receiver<Arc<View>>,
    server: Arc<ControlServer>,
    tokens: Arc<TokenExchange>,
    propagation: Arc<Propagation>,
    has_previous_members: bool,
}

impl Drop for Inner {
    fn drop(&mut self) {
        self.shared.commands.stop.cancel();
    }
}

/// Verifies credentials of other nodes with the roots of this node's identity.
struct RootVerifier(IdentityStore);

impl CredentialVerifier for RootVerifier {
    fn verify(&self, credential: &[u8]) -> Result<Verified, RefusedCredential> {
        let checked = self.0.load().trust().verify_credential(credential, SystemTime::now());
        let checked =
            checked.map_err(|error| RefusedCredential { reason: error.to_string(), is_expired: error.is_expired() })?;
        Ok(Verified {
            spiffe: checked.spiffe,
            gossip_key: checked.gossip_key,
            node_id: checked.node_id,
            issued_at: checked.issued_at,
            not_after: clock::since_epoch(checked.not_after).as_secs(),
            services: checked.services,
            issuer: checked.issuer,
            authority: checked.authority.0,
            fingerprint: checked.fingerprint.0,
            forget_after: checked.forget_after,
        })
    }
}

/// Serves the connections that this node dials, and exchanges the `Mesh` document after a certificate was refused.
async fn handle_dial_events(mut events: mpsc::Receiver<DialEvent>, server: Arc<ControlServer>, shared: Arc<Shared>) {
    while let Some(event) = shared.commands.stop.run_until_cancelled(events.recv()).await.flatten() {
        match event {
            DialEvent::Connected(connection) => server.serve(connection),
            DialEvent::Failed { at, error } => on_refused_authority(&shared, at, &error),
        }
    }
}

async fn gossip_socket(config: &MembershipConfig) -> Result<UdpSocket, MembershipError> {
    let address = SocketAddr::new(config.bind, config.advertise.gossip_port);
    UdpSocket::bind(address).await.map_err(|source| MembershipError::Bind { address, source })
}

/// The generation for this start: the one after that on disk, but at least `min`. If other members know a higher one, the
/// engine raises it later.
fn initial_generation(stored: &StoredState, min: u64) -> Generation {
    match stored.generation {
        Some((last, _)) => Generation::at_boot(min, Some(last), None),
        None => Generation::at_boot(clock::now_secs(), None, None),
    }
}

fn engine(
    config: &MembershipConfig,
    on_disk: &[KeyringState],
    owners: Vec<(u64, [u8; 32])>,
    generation: Generation,
    now: Instant,
) -> Result<Engine, MembershipError> {
    let identity = &config.identity.load_full();
    let key_error = |error: &dyn std::fmt::Display| MembershipError::Key(error.to_string());
    let signing_key = SigningKey::from_seed(**identity.gossip_seed()).map_err(|error| key_error(&error))?;
    let keyring = initial_keyring(identity, on_disk, owners)?;

    let gossip = Config {
        identity: MemberIdentity {
            node_id: identity.node_id(),
            address: config.advertise,
            generation,
            rejoin: 0,
            cell: 0,
        },
        spiffe: identity.spiffe().clone(),
        credential: identity.credential(),
        signing_key,
        keyring,
        member_limit: config.member_limit,
        zone: config.zone.clone(),
        version: env!("CARGO_PKG_VERSION").to_owned(),
        shards: config.shards,
        timings: config.timings.gossip.clone(),
        lifeguard: Lifeguard::On,
    };
    // The thread's random generator is seeded by the operating system.
    Ok(Engine::new(gossip, Box::new(RootVerifier(config.identity.clone())), rand::random(), now))
}

/// Writes the generation before any other node sees it. If the disk is read-only or full, the clock and the other members
/// prevent that a generation is used twice.
fn store_generation(data: &DataDir, generation: Generation) -> Result<(), MembershipError> {
    match data.generation().raise(generation, 0) {
        Err(error) if is_unwritable(&error) => {
            tracing::warn!(%error, "node.data_dir cannot be written to; going on without: the next start finds the mesh by its seeds");
            Ok(())
        }
        written => written.map_err(MembershipError::Generation),
    }
}

/// The keyring at start: the keys of the identity, unless a statement of the identity or in the data directory is
/// newer.
fn initial_keyring(
    identity: &Identity,
    on_disk: &[KeyringState],
    owners: Vec<(u64, [u8; 32])>,
) -> Result<Keyring, MembershipError> {
    let keyring = Keyring::try_new(identity.group_keys()).map_err(|error| MembershipError::Key(error.to_string()))?;
    let mut keyring = keyring.with_administrators(identity.trust_domain().clone(), identity.administrators().to_vec());
    keyring.set_owners(owners);

    let from_identity = identity.group_statement().and_then(|signed| SignedKeyring::decode(signed).ok());
    let keys = identity.group_keys().into_iter();
    let keys = keys.map(|(epoch, key)| GroupKey { epoch, key: key.to_vec().into() }).collect();
    let from_identity = from_identity.map(|signed| KeyringState { signed: Some(signed), keys });

    let identity_states = from_identity.iter().map(|state| (state, "identity"));
    let disk_states = on_disk.iter().map(|state| (state, "data_dir"));
    for (state, place) in identity_states.chain(disk_states) {
        if let Err(error) = keyring.restore(state) {
            tracing::warn!(place, %error, "a statement about the group keys is left out; peers tell what counts");
        }
    }
    Ok(keyring)
}
