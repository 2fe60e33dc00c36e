//! The admin API of a running node, and its thread.
//!
//! Reports are built on that thread, so they never delay gossip or DNS. Checks, renewals and reloads open connections
//! and listeners, so they run on the main thread.

use std::collections::BTreeMap;
use std::io;
use std::net::Ipv4Addr;
use std::sync::Arc;
use std::thread::JoinHandle;
use std::time::{Duration, Instant, SystemTime};

use async_trait::async_trait;
use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use bytes::Bytes;
use jiff::{SignedDuration, Timestamp};
use prost::Message as _;
use starling_admin::{
    CallReport, CallsReport, CheckReport, DocumentsPart, DocumentsReport, EndpointReport, EnrollerReport,
    ExposureReport, ForceLeaveError, Found, GroupKeyReport, HomeReport, IdentityReport, KeyringError, KeyringReport,
    LoadReport, LogLine, LogsQuery, MemberReport, MembersReport, MissingMemberReport, NodeReport, PodReport,
    RecentReport, RefusedDocument, ReloadError, ReloadReport, RemoteError, RemoteNonce, RemoteRequest, RemoteResponse,
    RenewalError, RequestsQuery, RouteStatReport, SeenCertificateReport, ServiceChange, ServiceReport, ServiceTotals,
    StatusReport, TokenReport, WhyReport,
};
use starling_admin_server::{Inventory, MeshView, RemoteReader, Server, Source};
use starling_gossip::{KeyReport, State as GossipState, View};
use starling_history::{Dimension, NodeBreakdown, Span, VersionPaths};
use starling_host::task::spawn;
use starling_membership::{AdminReader, ChangeKeysError, RemoteReadError};
use starling_proto::mesh::v1;
use starling_proto::{Endpoint, Generation, ServiceName};
use starling_telemetry::{EdgeStats, Exporter, MetricPoints, MetricsFormat, RECENT_SECONDS, RecentCall};
use tokio::runtime::Handle;
use tokio::sync::Semaphore;
use tokio_util::sync::{CancellationToken, DropGuard};

use crate::check::Checker;
use crate::control::ControlTask;
use crate::identity::IdentityManager;
use crate::registry::Registry;
use crate::reload::Reloader;
use crate::state::State;
use crate::{
    certificates, exposure, home_reports, inventory, node_metrics, quotas, reports, routes, search, service_reports,
};

/// Maximum time for which a watch of the member list waits for a change.
const WATCH_TIMEOUT: Duration = Duration::from_secs(5);
/// Maximum number of searches in requests and logs at a time.
const MAX_SEARCHES: usize = 2;

pub(crate) struct AdminApi {
    state: Arc<State>,
    identity: Arc<IdentityManager>,
    checker: Arc<Checker>,
    reloader: Arc<Reloader>,
    registry: Registry,
    mesh_view: Arc<MeshView>,
    /// Limits concurrent searches, because each blocks a thread.
    searches: Arc<Semaphore>,
    main_thread: Handle,
}

impl AdminApi {
    /// Call it on the main thread.
    pub(crate) fn new(
        state: &Arc<State>,
        identity: &Arc<IdentityManager>,
        checker: Arc<Checker>,
        reloader: &Arc<Reloader>,
        registry: &Registry,
        mesh_view: &Arc<MeshView>,
    ) -> Self {
        let state = Arc::clone(state);
        let identity = Arc::clone(identity);
        let reloader = Arc::clone(reloader);
        let registry = registry.clone();
        let mesh_view = Arc::clone(mesh_view);
        let searches = Arc::new(Semaphore::new(MAX_SEARCHES));
        Self { state, identity, checker, reloader, registry, mesh_view, searches, main_thread: Handle::current() }
    }

    async fn search<T: Send + 'static>(&self, search: impl FnOnce(&State) -> T + Send + 'static) -> T {
        let state = Arc::clone(&self.state);
        let permit = Arc::clone(&self.searches).acquire_owned().await;

        // The permit moves to the blocking thread, so it is held until the search ends even if the client leaves.
        let found = tokio::task::spawn_blocking(move || (search(&state), permit).0).await;
        match found {
            Ok(found) => found,
            Err(error) if error.is_panic() => std::panic::resume_unwind(error.into_panic()),
            // The runtime shuts down, and drops this task.
            Err(_) => std::future::pending().await,
        }
    }

    /// `force-leave` for a node that the view does not list: a member of the last run that has not returned, or a forgotten
    /// one that has used a token.
    async fn remove_unlisted_member(&self, name: &str) -> Result<MemberReport, ForceLeaveError> {
        let membership = &self.state.membership;
        let missing = membership.missing_members().await.map_err(|_| ForceLeaveError::Stopped)?;
        let missing = missing.into_iter().find(|member| member.name == name || member.id.to_string() == name);

        let (id, name, address, generation) = if let Some(member) = missing {
            membership.forget_missing_member(member.id).await.map_err(|_| ForceLeaveError::Stopped)?;
            (member.id, member.name, member.address.quic(), member.generation)
        } else {
            let mut uses = reports::tokens(membership.token_uses().await).into_iter();
            let used = uses.find(|used| used.id.to_string() == name);
            let used = used.ok_or_else(|| ForceLeaveError::Unknown(name.to_owned()))?;
            (used.id, used.node, (Ipv4Addr::UNSPECIFIED, 0).into(), Generation(0))
        };
        membership.record_removal(id).await;

        Ok(MemberReport {
            name,
            id,
            address,
            zone: String::new(),
            state: reports::member_state(GossipState::Left),
            generation,
            since: Timestamp::now(),
            version: String::new(),
            load: LoadReport::default(),
            flaky: false,
            this: false,
            certificate: None,
        })
    }

    fn keyring_report(&self, keys: &KeyReport) -> KeyringReport {
        let view = self.state.membership.view().load();
        reports::keyring(keys, &view, self.state.proxy.identity.load().trust_domain().as_str())
    }

    /// Runs a task on the node's main thread. Returns `None` if the node has stopped.
    async fn on_main_thread<T: Send + 'static>(&self, task: impl Future<Output = T> + Send + 'static) -> Option<T> {
        self.main_thread.spawn(task).await.ok()
    }

    /// Lets administrators on other nodes read this API while the node runs.
    pub(crate) fn remote_reader(self: &Arc<Self>) -> AdminReader {
        let api = Arc::downgrade(self);
        Arc::new(move |path, namespaces| {
            let reader = api.upgrade().map(|api| RemoteReader::new(api));
            Box::pin(async move {
                match reader {
                    Some(reader) => reader.read(&path, namespaces).await,
                    None => (503, Bytes::new()),
                }
            })
        })
    }

    /// Records the metrics that are read from the state of the node at each scrape or export.
    fn publish_metrics(&self) {
        let view = self.state.membership.view().load_full();

        node_metrics::describe();
        for (state, count) in count_members(&view) {
            metrics::gauge!("starling_members", "state" => state).set(count as f64);
        }
        self.state.with_status(node_metrics::publish_gossip);
        node_metrics::publish_watchdog(&self.state.watchdog);
        metrics::gauge!("starling_ready").set(f64::from(u8::from(self.state.is_ready().is_ok())));
        metrics::gauge!("starling_clock_offset_seconds").set(self.state.clock.seconds());
        for (reason, value) in node_metrics::quic_refusals(&self.state.tls) {
            metrics::counter!("starling_quic_refused_total", "reason" => reason).absolute(value);
        }
        node_metrics::publish_retired(&self.state);
        node_metrics::publish_connections(&self.state.tls);
        node_metrics::publish_services(&self.state.proxy);
        node_metrics::publish_links(&self.state.proxy);
        routes::publish_metrics(&self.state.discovery.routes.load());
        quotas::publish_metrics(self.state.proxy.inbound.services.quotas());
        certificates::publish_expiry(&certificates::in_use(&self.state, &self.identity));
        node_metrics::publish_documents(&self.state);
        self.state.recorder.publish_metrics();
    }
}

#[async_trait]
impl Source for AdminApi {
    fn status(&self) -> StatusReport {
        let view = self.state.membership.view().load_full();
        let config = self.state.config.load();
        let clusters = self.state.discovery.clusters.load();
        let this = view.members.get(&view.this);
        StatusReport {
            node: NodeReport {
                name: config.node.name.clone(),
                id: self.state.membership.id(),
                address: config.mesh.address().quic(),
                gossip_port: config.mesh.gossip_port,
                zone: config.node.zone.clone(),
                version: env!("CARGO_PKG_VERSION").to_owned(),
            },
            protocol: starling_proto::release::PROTOCOL,
            mesh: self.state.proxy.identity.load().trust_domain().to_string(),
            generation: this.map_or_default(|member| member.generation),
            uptime: self.state.started.elapsed().as_secs(),
            not_ready: None,
            members: count_members(&view),
            services: ServiceTotals {
                offered: self.state.offered_services(),
                known: clusters.endpoints_by_service().len(),
                endpoints: clusters.endpoints_by_service().flatten().flat_map(Endpoint::all_ports).count(),
            },
            shards: config.node.shards.get(),
            ways: self.state.listener_reports(),
            gossip: self.state.with_status(node_metrics::gossip_counters).unwrap_or_default(),
            hop: node_metrics::hop_report(&self.state.tls),
            quic: node_metrics::quic_refusals(&self.state.tls),
            rejected: self.state.with_status(node_metrics::rejections).unwrap_or_default(),
            certificate_expires: reports::timestamp_of(self.state.proxy.identity.load().not_after()),
            ports: self.state.bound_ports().into_iter().collect(),
            retired: self.state.retired.borrow().values().cloned().collect(),
        }
    }

    fn members(&self) -> Vec<MemberReport> {
        let view = self.state.membership.view().load_full();
        let mut members: Vec<MemberReport> = view
            .members
            .values()
            .map(|member| MemberReport {
                name: member.name.clone(),
                id: member.id,
                address: member.address.quic(),
                zone: member.zone.to_string(),
                state: reports::member_state(member.state),
                generation: member.generation,
                since: wall_time(member.since),
                version: member.version.clone(),
                load: load_report(&member.load),
                flaky: member.flapping,
                this: member.id == view.this,
                certificate: reports::certificate(&self.state, member),
            })
            .collect();
        members.sort_by(|a, b| a.name.cmp(&b.name));
        members
    }

    async fn members_after(&self, after: Option<u64>) -> MembersReport {
        let mut versions = self.state.watch_members();
        let newer = versions.wait_for(|version| after != Some(*version));
        // After a timeout, the client gets the unchanged list and repeats the request.
        let _ = tokio::time::timeout(WATCH_TIMEOUT, newer).await;
        let version = *versions.borrow();
        MembersReport { version, members: self.members() }
    }

    fn pods(&self) -> Vec<PodReport> {
        service_reports::pods(&self.state)
    }

    fn services(&self) -> Vec<ServiceReport> {
        service_reports::services(&self.state)
    }

    fn services_with_routed(&self) -> Vec<ServiceReport> {
        service_reports::with_routed(&self.state)
    }

    async fn wait_while_loading(&self, service: &ServiceName) {
        let proxy = &self.state.proxy;
        proxy.discovery.wait_while_loading(|| proxy.discovery.clusters.load().has_service(service)).await;
    }

    fn endpoints(&self, service: &ServiceName) -> Option<Vec<EndpointReport>> {
        let clusters = self.state.discovery.clusters.load();
        Some(service_reports::instances(&self.state, &clusters.peek(service)?))
    }

    async fn inventory(&self) -> Result<Inventory, String> {
        inventory::read(&self.state).await
    }

    fn why(&self, service: &ServiceName) -> Option<WhyReport> {
        let now = Instant::now();
        let clusters = self.state.discovery.clusters.load();
        let cluster = clusters.peek(service)?;
        Some(WhyReport {
            service: service.clone(),
            settings: reports::route_settings(&cluster, &self.state.proxy.settings.load().defaults),
            requests: cluster.budget().requests(now),
            retries_left: cluster.budget().remaining(now),
            panics: cluster.is_in_panic_mode(),
            endpoints: self.endpoints(service)?,
        })
    }

    fn routes(&self) -> Vec<RouteStatReport> {
        let report = |stats: EdgeStats| RouteStatReport {
            direction: stats.direction.as_str().to_owned(),
            src: stats.src,
            dst: stats.dst,
            requests: stats.requests,
            success: if stats.requests > 0 { stats.success } else { None },
            rps: stats.rps,
            p50: stats.p50,
            p99: stats.p99,
            retries: stats.retries,
            connections: stats.connections,
            open_connections: stats.open_connections,
            recent: RecentReport {
                seconds: RECENT_SECONDS,
                requests: stats.recent.requests,
                success: if stats.recent.requests > 0 { stats.recent.success() } else { None },
                retries: stats.recent.retries,
                connections: stats.recent.connections,
            },
        };
        self.state.proxy.telemetry.stats().into_iter().map(report).collect()
    }

    fn calls(&self) -> CallsReport {
        let now = SystemTime::now();
        let (calls, incomplete) = self.state.proxy.telemetry.recent_calls(now);
        let at = |time: SystemTime| Timestamp::try_from(time).unwrap_or_default();
        let report = |call: RecentCall| CallReport {
            dst: call.dst,
            src: call.src,
            method: call.method.map(|method| method.to_string()),
            path: call.path,
            port: (call.port != 0).then_some(call.port),
            pinned: call.is_pinned,
            last: at(call.last),
        };

        let began = SystemTime::UNIX_EPOCH + Duration::from_secs(self.state.proxy.telemetry.recent_calls_since());
        let mut calls: Vec<CallReport> = calls.into_iter().map(report).collect();
        calls.sort();

        let direct = Arc::unwrap_or_clone(self.state.direct_calls.load_full());
        CallsReport { since: at(began.clamp(now - Duration::from_hours(1), now)), incomplete, calls, direct }
    }

    fn mesh_view(&self) -> Arc<MeshView> {
        Arc::clone(&self.mesh_view)
    }

    async fn requests(&self, query: RequestsQuery) -> Found<Span> {
        self.search(|state| search::requests(state, query)).await
    }

    fn paths(&self, service: &ServiceName, seconds: u64) -> Vec<NodeBreakdown> {
        let breakdowns = self.state.proxy.telemetry.breakdowns();
        [false, true]
            .map(|is_inbound| breakdowns.report(&service.to_string(), is_inbound, Dimension::Path, seconds))
            .into()
    }

    fn version_paths(&self, service: &ServiceName, seconds: u64) -> Vec<VersionPaths> {
        self.state.proxy.telemetry.breakdowns().received(&service.to_string(), seconds)
    }

    async fn logs(&self, query: LogsQuery) -> Found<LogLine> {
        self.search(move |state| search::logs(state, &query)).await
    }

    async fn read_remote(&self, member: &str, request: RemoteRequest) -> Result<RemoteResponse, RemoteError> {
        let view = self.state.membership.view().load_full();
        let is_named = |name: &str, id: String| name == member || id == member;
        let found = view.members.values().filter(|peer| peer.state.is_up());
        let found = found.into_iter().find(|peer| peer.id != view.this && is_named(&peer.name, peer.id.to_string()));
        let Some(found) = found else { return Err(RemoteError::Unknown(member.to_owned())) };

        let refused = |reason: String| RemoteError::Refused { node: found.name.clone(), reason };
        let bytes =
            |text: &str| BASE64_STANDARD.decode(text).map(Bytes::from).map_err(|error| refused(error.to_string()));
        let read = v1::RemoteRead {
            path: request.path,
            nonce: bytes(&request.nonce)?,
            key: bytes(&request.key)?,
            signature: bytes(&request.signature)?,
        };

        let response =
            self.state.membership.read_remote(found.address.quic(), read).await.map_err(|error| match error {
                RemoteReadError::Refused(reason) => refused(reason),
                RemoteReadError::Unreachable(reason) => RemoteError::Unreachable { node: found.name.clone(), reason },
            })?;

        if response.nonce.is_empty() {
            return Ok(RemoteResponse::Body(u16::try_from(response.status).unwrap_or(502), response.body));
        }
        Ok(RemoteResponse::Nonce(RemoteNonce { nonce: BASE64_STANDARD.encode(&response.nonce), node: found.id }))
    }

    fn metrics(&self, is_open_metrics: bool) -> String {
        let format = if is_open_metrics { MetricsFormat::OpenMetrics } else { MetricsFormat::Prometheus };
        self.state.proxy.telemetry.render_as(format, || self.publish_metrics())
    }

    async fn check(&self) -> Vec<CheckReport> {
        let checker = Arc::clone(&self.checker);
        let checked = self.on_main_thread(async move { checker.check().await }).await;
        checked.unwrap_or_else(|| vec![CheckReport::failed("loop", "the node is stopping", "see the agent's log")])
    }

    async fn keyring(&self) -> Result<KeyringReport, KeyringError> {
        let keys = self.state.membership.query_keys().await.map_err(|_| KeyringError::Stopped)?;
        Ok(self.keyring_report(&keys))
    }

    async fn group_keys(&self) -> Result<Vec<GroupKeyReport>, KeyringError> {
        let keyring = self.state.membership.group_keys().await.map_err(|_| KeyringError::Stopped)?;
        let report = |epoch, key: &[u8]| GroupKeyReport { epoch, key: hex::encode(key) };
        if keyring.keys.is_empty() {
            let keys = self.state.proxy.identity.load().group_keys();
            return Ok(keys.iter().map(|(epoch, key)| report(*epoch, key)).collect());
        }
        Ok(keyring.keys.iter().map(|key| report(key.epoch, &key.key)).collect())
    }

    async fn change_keyring(&self, state: Bytes) -> Result<KeyringReport, KeyringError> {
        let state = v1::KeyringState::decode(state).ok().filter(|state| state.signed.is_some());
        let changed = self.state.membership.change_keys(state.ok_or(KeyringError::Malformed)?).await;
        changed.map_err(|error| match error {
            ChangeKeysError::Refused(error) => KeyringError::Refused(error),
            ChangeKeysError::Stale(revision) => KeyringError::Stale(revision),
            ChangeKeysError::Membership(_) => KeyringError::Stopped,
        })?;

        // The engine has just begun its own exchanges, which are enough for a small mesh.
        let keys = self.state.membership.keys().await.map_err(|_| KeyringError::Stopped)?;
        Ok(self.keyring_report(&keys))
    }

    fn identity(&self) -> IdentityReport {
        reports::identity(&self.state, &self.identity)
    }

    async fn renew(&self) -> Result<IdentityReport, RenewalError> {
        let identity = Arc::clone(&self.identity);
        let renewed = self.on_main_thread(async move { identity.renew_certificate().await }).await;
        match renewed {
            Some(Ok(())) => Ok(self.identity()),
            Some(Err(error)) => Err(RenewalError(error.to_string())),
            None => Err(RenewalError("the node is stopping".to_owned())),
        }
    }

    async fn prepare_enroller(&self) -> Result<EnrollerReport, String> {
        self.identity.prepare_enroller().await
    }

    fn exposure(&self) -> ExposureReport {
        exposure::report(&self.state)
    }

    fn homes(&self) -> Vec<HomeReport> {
        home_reports::all(&self.registry)
    }

    async fn missing_members(&self) -> Vec<MissingMemberReport> {
        let missing = self.state.membership.missing_members().await.unwrap_or_default();
        missing.into_iter().map(|member| MissingMemberReport { name: member.name, id: member.id }).collect()
    }

    async fn tokens(&self) -> Vec<TokenReport> {
        reports::tokens(self.state.membership.token_uses().await)
    }

    fn documents(&self, part: DocumentsPart) -> DocumentsReport {
        if part == DocumentsPart::Spread {
            self.state.membership.query_documents();
        }

        reports::documents(&self.state, part)
    }

    fn seen_certificates(&self) -> Vec<SeenCertificateReport> {
        reports::seen_certificates(&self.state)
    }

    async fn add_documents(&self, text: &str, part: DocumentsPart) -> Result<DocumentsReport, RefusedDocument> {
        let documents = self.state.membership.documents();
        let (parsed, errors) = starling_documents::parse(text, documents.load().domain());
        if let Some((line, error)) = errors.into_iter().next() {
            return Err(RefusedDocument { document: format!("line {line}"), reason: error.to_string() });
        }

        let signed = parsed.iter().map(|document| document.signed().clone()).collect();
        let mut applied = self.state.applied_documents.clone();
        applied.mark_unchanged();
        let merged = documents.merge(signed).await;
        if merged.changed {
            // An error means that the node is stopping.
            let _ = applied.changed().await;
        }

        match merged.refused.into_iter().next() {
            None => {
                crate::start_gate::on_applied(&self.state, &parsed).await;
                Ok(reports::documents(&self.state, part))
            }
            Some((name, error)) => {
                let document = name.map_or_else(|| "a document".to_owned(), |name| name.to_string());
                Err(RefusedDocument { document, reason: error.to_string() })
            }
        }
    }

    async fn force_leave(&self, member: &str, prune: bool) -> Result<MemberReport, ForceLeaveError> {
        let known = self.members();

        let view = self.state.membership.view().load_full();
        let named = || view.members.values().filter(|known| known.name == member || known.id.to_string() == member);
        let up = named().find(|known| known.state.is_up());
        let mut gone = named().filter(|known| !known.state.is_up());
        // Several members may have had the name. Match on the first one that is not up, the number of further such members,
        // and one that is up.
        let node = match (gone.next(), gone.count(), up) {
            (Some(former), 0, _) => former.id,
            (Some(_), others, _) => {
                return Err(ForceLeaveError::Ambiguous { name: member.to_owned(), count: others + 1 });
            }
            (None, _, Some(up)) => {
                return Err(ForceLeaveError::Up { name: up.name.clone(), state: reports::member_state(up.state) });
            }
            (None, _, None) => return self.remove_unlisted_member(member).await,
        };

        let reason = format!("force-leave on {}", self.state.config.load().node.name);
        self.state.membership.force_leave(node, prune, &reason).await.map_err(|_| ForceLeaveError::Stopped)?;
        self.state.membership.record_removal(node).await;

        let found = self.members().into_iter().chain(known).find(|report| report.id == node);
        found.ok_or_else(|| ForceLeaveError::Unknown(member.to_owned()))
    }

    async fn reload(&self) -> Result<ReloadReport, ReloadError> {
        let reloader = Arc::clone(&self.reloader);
        let reloaded = self.on_main_thread(async move { reloader.reload().await }).await;
        reloaded.unwrap_or(Err(ReloadError::Stopped))
    }

    async fn change_services(&self, change: ServiceChange) -> Result<ReloadReport, ReloadError> {
        let reloader = Arc::clone(&self.reloader);
        let changed = self.on_main_thread(async move { reloader.change_services(change).await }).await;
        changed.unwrap_or(Err(ReloadError::Stopped))
    }

    fn live(&self) -> Result<(), String> {
        self.state.is_live()
    }

    fn ready(&self) -> Result<(), String> {
        self.state.is_ready()
    }
}

fn wall_time(at: Instant) -> Timestamp {
    let ago = SignedDuration::try_from(at.elapsed()).unwrap_or(SignedDuration::ZERO);
    Timestamp::now().checked_sub(ago).unwrap_or(Timestamp::UNIX_EPOCH)
}

fn count_members(view: &View) -> BTreeMap<String, usize> {
    let states = [GossipState::Alive, GossipState::Suspect, GossipState::Down, GossipState::Left];
    let count = |state| view.members.values().filter(|member| member.state == state).count();
    states.into_iter().map(|state| (state.to_string(), count(state))).collect()
}

fn load_report(load: &v1::LoadSummary) -> LoadReport {
    let v1::LoadSummary { in_flight, cpu_permille, overload, unhealthy } = *load;
    LoadReport { in_flight, cpu_permille, overload, unhealthy }
}

/// The thread that serves the admin API. Dropping this value stops the thread.
pub(crate) struct AdminThread {
    stop: DropGuard,
    thread: JoinHandle<()>,
}

impl AdminThread {
    /// Serves the admin API until the release, and exports telemetry until `stop`. `background` runs on the same thread, and
    /// delays the release.
    pub(crate) fn start(
        server: Server,
        source: Arc<AdminApi>,
        exporter: Exporter,
        background: impl Future<Output = ()> + Send + 'static,
        control: ControlTask,
        stop: CancellationToken,
    ) -> io::Result<Self> {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
        let until = stop.clone();
        let serve = async move {
            let background = spawn(background);
            let answer = async {
                if let Err(error) = server.serve(Arc::clone(&source) as _, control.stop.clone()).await {
                    tracing::error!(%error, "the admin API has stopped");
                }
                let _ = background.await;
                drop(control);
            };

            // The metrics of a retired process would be mistaken for those of its successor.
            let proxy = &source.state.proxy;
            let collect = |points: &mut MetricPoints<'_>| {
                if !proxy.drain.is_retired() {
                    proxy.telemetry.add_points(points, || source.publish_metrics());
                }
            };
            tokio::join!(answer, exporter.run(collect, &until));
        };

        let thread = std::thread::Builder::new().name("admin".to_owned()).spawn(move || {
            runtime.block_on(serve);
            // A disk that hangs must not hold up the stop.
            runtime.shutdown_background();
        })?;
        Ok(Self { stop: stop.drop_guard(), thread })
    }

    /// Waits up to a second for open requests and the last export.
    pub(crate) async fn stop(self) {
        let Self { stop, thread } = self;
        drop(stop);
        // A panic of the thread was already logged.
        let _ = tokio::task::spawn_blocking(move || thread.join()).await;
    }
}
