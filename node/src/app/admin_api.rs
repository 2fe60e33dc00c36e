//! The admin API of a running node. Reports are made on the thread that requests them. Checks and reloads open
//! connections and listeners, so they run on the main thread.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime};

use async_trait::async_trait;
use bytes::Bytes;
use jiff::{SignedDuration, Timestamp};
use starling_gossip::{State as MemberState, View};
use starling_proto::ServiceName;
use starling_proto::mesh::v1;
use starling_routing::Cluster;
use starling_telemetry::{RECENT_SECONDS, RecentCall, RouteStats};
use tokio::runtime::Handle;

use super::state::State;
use super::{check, hop, keyring, meters, node_metrics, why};
use crate::admin::{
    CallReport, CallsReport, CheckReport, DismissError, DocumentsPart, DocumentsReport, EndpointReport, GroupKeyReport,
    IdentityReport, KeyringError, KeyringReport, LoadReport, MemberReport, MembersReport, NodeReport, RecentReport,
    RefusedDocument, ReloadError, ReloadReport, RemoteAnswer, RemoteError, RemoteRequest, RenewalError,
    RouteStatReport, SeenCertificateReport, ServiceReport, ServiceTotals, Source, StatusReport, TokenReport, WhyReport,
};

/// A request for changes of the member list ends after this, even without a change.
const WATCH_TIMEOUT: Duration = Duration::from_secs(5);

pub(super) struct AdminApi {
    state: Arc<State>,
    main_thread: Handle,
}

impl AdminApi {
    /// Call it on the main thread.
    pub(super) fn new(state: Arc<State>) -> Self {
        Self { state, main_thread: Handle::current() }
    }

    /// `None` if the node has ended.
    async fn on_main_thread<T: Send + 'static>(&self, task: impl Future<Output = T> + Send + 'static) -> Option<T> {
        self.main_thread.spawn(task).await.ok()
    }
}

#[async_trait]
impl Source for AdminApi {
    fn status(&self) -> StatusReport {
        let (view, config) = (self.state.membership.view().load_full(), self.state.config.load());
        let clusters = self.state.proxy.clusters.load();
        let this = view.members.get(&view.this);
        let not_after =
            self.state.proxy.identity.load().not_after().duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default();
        StatusReport {
            node: NodeReport {
                name: config.node.name.clone(),
                id: self.state.membership.id(),
                address: config.mesh.address().quic(),
                gossip_port: config.mesh.gossip_port,
                zone: config.node.zone.clone(),
                version: env!("CARGO_PKG_VERSION").to_owned(),
            },
            mesh: self.state.proxy.identity.load().trust_domain().to_string(),
            generation: this.map(|member| member.generation).unwrap_or_default(),
            uptime: self.state.started.elapsed().as_secs(),
            not_ready: None,
            members: count_members(&view),
            services: ServiceTotals {
                offered: config.services.iter().map(|service| service.name.clone()).collect(),
                known: clusters.iter().count(),
                endpoints: clusters.iter().map(|cluster| cluster.len()).sum(),
            },
            shards: config.node.shards.get(),
            ways: self.state.listened_on(),
            gossip: self.state.status_of(node_metrics::counted),
            hop: hop::report(&self.state.tls),
            quic: self.state.quic_refusals(),
            rejected: self.state.status_of(node_metrics::rejected),
            certificate_expires: Timestamp::from_second(i64::try_from(not_after.as_secs()).unwrap_or(i64::MAX))
                .unwrap_or(Timestamp::MAX),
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
                state: member.state.to_string(),
                generation: member.generation,
                since: timestamp_of(member.since),
                version: member.version.clone(),
                load: load_report(&member.load),
                flaky: member.flapping,
                this: member.id == view.this,
                certificate: self.state.certificate_report(member),
            })
            .collect();
        members.sort_by(|a, b| a.name.cmp(&b.name));
        members
    }

    async fn members_after(&self, after: Option<u64>) -> MembersReport {
        let mut versions = self.state.members_version.subscribe();
        let newer = versions.wait_for(|version| after != Some(*version));
        // The watcher asks again; what it was told then is as good.
        let _ = tokio::time::timeout(WATCH_TIMEOUT, newer).await;
        let version = *versions.borrow();
        MembersReport { version, members: self.members() }
    }

    fn services(&self) -> Vec<ServiceReport> {
        let now = Instant::now();
        let clusters = self.state.proxy.clusters.load();
        let report = |cluster: &Arc<Cluster>| {
            let first = cluster.entries().first()?.endpoint();
            Some(ServiceReport {
                name: cluster.service().clone(),
                vip: self.state.proxy.vips.address_of(cluster.service()).map(Into::into),
                port: first.port,
                protocol: first.protocol,
                endpoints: cluster.len(),
                usable: cluster
                    .explain(now)
                    .into_iter()
                    .map(|one| self.state.endpoint(one))
                    .filter(|one| one.chosen)
                    .count(),
            })
        };
        clusters.iter().filter_map(report).collect()
    }

    fn endpoints(&self, service: &ServiceName) -> Option<Vec<EndpointReport>> {
        let now = Instant::now();
        let clusters = self.state.proxy.clusters.load();
        let cluster = clusters.cluster(service)?;
        let mut reports: Vec<EndpointReport> =
            cluster.explain(now).into_iter().map(|explanation| self.state.endpoint(explanation)).collect();
        reports.sort_by(|a, b| a.node.cmp(&b.node));
        Some(reports)
    }

    fn why(&self, service: &ServiceName) -> Option<WhyReport> {
        let now = Instant::now();
        let clusters = self.state.proxy.clusters.load();
        let cluster = clusters.cluster(service)?;
        Some(WhyReport {
            service: service.clone(),
            settings: why::settings(cluster, &self.state.proxy.defaults.load()),
            requests: cluster.budget().requests(now),
            retries_left: cluster.budget().remaining(now),
            panics: cluster.is_in_panic_mode(),
            endpoints: self.endpoints(service)?,
        })
    }

    fn routes(&self) -> Vec<RouteStatReport> {
        let report = |stats: RouteStats| RouteStatReport {
            direction: stats.direction.as_str().to_owned(),
            src: stats.src,
            dst: stats.dst,
            requests: stats.requests,
            success: (stats.requests > 0).then(|| 1.0 - stats.failed as f64 / stats.requests as f64),
            rps: stats.last_10s.rps,
            p50: stats.last_60s.p50,
            p99: stats.last_60s.p99,
            retries: stats.retries,
            connections: stats.connections,
            open_connections: stats.open_connections,
            recent: RecentReport {
                seconds: RECENT_SECONDS,
                requests: stats.recent.requests,
                success: stats.recent.success(),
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
            last: at(call.last),
        };
        let recorded = self.state.started.elapsed().min(Duration::from_hours(1));
        let mut calls: Vec<CallReport> = calls.into_iter().map(report).collect();
        calls.sort();
        CallsReport { since: at(now - recorded), incomplete, calls }
    }

    async fn read_remote(&self, member: &str, request: RemoteRequest) -> Result<RemoteAnswer, RemoteError> {
        self.state.read_remote(member, request).await
    }

    fn metrics(&self) -> String {
        let view = self.state.membership.view().load_full();
        self.state.proxy.telemetry.with(|| {
            for (state, count) in count_members(&view) {
                metrics::gauge!("starling_members", "state" => state).set(count as f64);
            }
            if let Some(status) = &self.state.latest.lock().status {
                node_metrics::publish(status);
            }
            node_metrics::publish_watchdog(&self.state.watchdog);
            metrics::gauge!("starling_ready").set(f64::from(u8::from(self.state.is_ready().is_ok())));
            metrics::gauge!("starling_clock_offset_seconds").set(self.state.clock.seconds());
            for (reason, value) in self.state.quic_refusals() {
                metrics::counter!("starling_quic_refused_total", "reason" => reason).absolute(value);
            }
            hop::publish(&self.state.tls);
            meters::publish(&self.state.proxy);
            self.state.publish_certificates();
            self.state.publish_documents();
        });
        self.state.proxy.telemetry.render()
    }

    async fn check(&self) -> Vec<CheckReport> {
        let state = Arc::clone(&self.state);
        let checked = self.on_main_thread(async move { state.check_all().await }).await;
        checked.unwrap_or_else(|| vec![check::stopped()])
    }

    async fn keyring(&self) -> Result<KeyringReport, KeyringError> {
        keyring::report(&self.state.membership, self.state.proxy.identity.load().trust_domain().as_str()).await
    }

    async fn group_keys(&self) -> Result<Vec<GroupKeyReport>, KeyringError> {
        let keyring = self.state.membership.group_keys().await.map_err(|_| KeyringError::Stopped)?;
        let report = |epoch, key: &[u8]| GroupKeyReport { epoch, key: crate::hex::encode(key) };
        if keyring.keys.is_empty() {
            let keys = self.state.proxy.identity.load().group_keys();
            return Ok(keys.iter().map(|(epoch, key)| report(*epoch, key)).collect());
        }
        Ok(keyring.keys.iter().map(|key| report(key.epoch, &key.key)).collect())
    }

    async fn change_keyring(&self, state: Bytes) -> Result<KeyringReport, KeyringError> {
        keyring::change(&self.state.membership, state).await?;
        self.keyring().await
    }

    fn identity(&self) -> IdentityReport {
        self.state.identity_report()
    }

    async fn renew(&self) -> Result<IdentityReport, RenewalError> {
        let state = Arc::clone(&self.state);
        let renewed = self.on_main_thread(async move { state.renew_certificate().await }).await;
        match renewed {
            Some(Ok(())) => Ok(self.state.identity_report()),
            Some(Err(error)) => Err(RenewalError(error.to_string())),
            None => Err(RenewalError("the node stops".to_owned())),
        }
    }

    async fn tokens(&self) -> Vec<TokenReport> {
        State::token_reports(self.state.membership.token_uses().await)
    }

    fn documents(&self, part: DocumentsPart) -> DocumentsReport {
        self.state.documents_report(part)
    }

    fn seen_certificates(&self) -> Vec<SeenCertificateReport> {
        self.state.seen_certificates()
    }

    async fn add_documents(&self, text: &str, part: DocumentsPart) -> Result<DocumentsReport, RefusedDocument> {
        self.state.add_documents(text, part).await
    }

    async fn force_leave(&self, member: &str, prune: bool) -> Result<MemberReport, DismissError> {
        let known = self.members();
        let node = self.state.dismiss(member, prune).await?;
        let found = self.members().into_iter().chain(known).find(|report| report.id == node);
        found.ok_or_else(|| DismissError::Unknown(member.to_owned()))
    }

    async fn reload(&self) -> Result<ReloadReport, ReloadError> {
        let state = Arc::clone(&self.state);
        let reloaded = self.on_main_thread(async move { state.reload_config().await }).await;
        reloaded.unwrap_or(Err(ReloadError::Stopped))
    }

    fn live(&self) -> Result<(), String> {
        self.state.is_live()
    }

    fn ready(&self) -> Result<(), String> {
        self.state.is_ready()
    }
}

fn timestamp_of(at: Instant) -> Timestamp {
    let ago = SignedDuration::try_from(at.elapsed()).unwrap_or(SignedDuration::ZERO);
    Timestamp::now().checked_sub(ago).unwrap_or(Timestamp::UNIX_EPOCH)
}

fn count_members(view: &View) -> BTreeMap<String, usize> {
    let states = [MemberState::Alive, MemberState::Suspect, MemberState::Down, MemberState::Left];
    let count = |state| view.members.values().filter(|member| member.state == state).count();
    states.into_iter().map(|state| (state.to_string(), count(state))).collect()
}

fn load_report(load: &v1::LoadSummary) -> LoadReport {
    let v1::LoadSummary { in_flight, cpu_permille, overload, unhealthy } = *load;
    LoadReport { in_flight, cpu_permille, overload, unhealthy }
}
