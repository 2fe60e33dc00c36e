//! State that the parts of a running agent share, and its liveness and readiness.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::net::IpAddr;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicI64};
use std::time::{Duration, Instant};

use arc_swap::ArcSwap;
use parking_lot::Mutex;
use starling_admin::{CheckReport, DirectCallsReport, ListenerReport, RetiredReport};
use starling_config::{Config, Host, Loaded};
use starling_connection::edge::EdgeServer;
use starling_connection::{ConnectionPool, Tls};
use starling_documents::{DocumentName, Store, TRIAL_KIND, TrialDocument};
use starling_gossip::Certificate;
use starling_host::loopback::may_have_address;
use starling_host::state_file::DamagedFiles;
use starling_link::Gateway;
use starling_membership::{Counts, Membership, Status, median_offset};
use starling_proto::{MemberIdentity, Seed, ServiceName, clock};
use starling_proxy::inbound::StartGate;
use starling_proxy::{Discovery, ProxyState};
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

use crate::local_programs::LocalPrograms;
use crate::recorder::Recorder;
use crate::traffic_capture::CaptureStatus;
use crate::watchdog::{Watchdog, WatchdogCounts, blocked_message};
use crate::workloads::WorkloadStatus;

/// Interval of reading the status of gossip.
const STATUS_INTERVAL: Duration = Duration::from_secs(1);
/// The node is not live if the membership has reported no status for this long.
const STATUS_TIMEOUT: Duration = Duration::from_secs(5);
/// A node that reaches no seed for this long serves alone: it may be the first, or all others may be down.
const JOIN_TIMEOUT: Duration = Duration::from_secs(5);
/// Period in which `starling check` reports a fault.
const FAULT_WINDOW: Duration = Duration::from_mins(10);
const FAULT_SAMPLE_INTERVAL: Duration = Duration::from_mins(1);
/// The median of three members excludes one wrong clock.
const CLOCK_SAMPLE_SIZE: usize = 3;
/// Clocks drift by some seconds a day at most.
const CLOCK_INTERVAL: Duration = Duration::from_mins(1);
/// Used while no other member responds.
const CLOCK_RETRY_INTERVAL: Duration = Duration::from_secs(2);
const ADDRESS_CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// A DHCP renewal can leave the interface without an address for a moment.
const ADDRESS_GRACE_PERIOD: Duration = Duration::from_secs(3);

/// Handles that the admin API, checks, reloads and renewals share.
pub(crate) struct State {
    /// The configuration in effect.
    pub(crate) config: ArcSwap<Config>,
    pub(crate) membership: Membership,
    pub(crate) proxy: Arc<ProxyState>,
    pub(crate) programs: LocalPrograms,
    pub(crate) discovery: Arc<Discovery>,
    /// The documents whose policies, routes and quotas are in effect.
    pub(crate) applied_documents: watch::Receiver<Arc<Store>>,
    pub(crate) watchdog: Watchdog,
    pub(crate) clock: Arc<ClockOffset>,
    pub(crate) recorder: Arc<Recorder>,
    pub(crate) damaged_files: DamagedFiles,
    pub(crate) pools: Vec<ConnectionPool>,
    pub(crate) tls: Tls,
    pub(crate) gateway: Arc<Gateway>,
    pub(crate) capture: Arc<CaptureStatus>,
    /// TLS servers of all ingresses.
    pub(crate) ingresses: ArcSwap<Vec<EdgeServer>>,
    /// Notifies after a reload has replaced `config`.
    pub(crate) reloads: watch::Sender<()>,
    pub(crate) site_reports: ArcSwap<Vec<CheckReport>>,
    pub(crate) workload_status: ArcSwap<WorkloadStatus>,
    pub(crate) direct_calls: ArcSwap<DirectCallsReport>,
    /// The node drains for a process that waits to take over.
    pub(crate) is_replaced: AtomicBool,
    /// The earlier processes that finish their calls, by the number of their socket.
    pub(crate) retired: watch::Sender<BTreeMap<u64, RetiredReport>>,
    pub(crate) started: Instant,
    listener_reports: Mutex<Vec<ListenerReport>>,
    latest: Mutex<LatestStatus>,
    fault_history: Mutex<FaultHistory>,
    ready: watch::Sender<bool>,
    members_version: watch::Sender<u64>,
}

/// The connections to other nodes, and to linked meshes.
pub(crate) struct Connections {
    pub(crate) pools: Vec<ConnectionPool>,
    pub(crate) tls: Tls,
    pub(crate) gateway: Arc<Gateway>,
}

/// The observers of the node's own health.
pub(crate) struct Monitors {
    pub(crate) watchdog: Watchdog,
    pub(crate) clock: Arc<ClockOffset>,
    pub(crate) recorder: Arc<Recorder>,
    pub(crate) damaged_files: DamagedFiles,
}

/// The last status that the membership reported.
struct LatestStatus {
    status: Option<Status>,
    at: Instant,
}

impl State {
    pub(crate) fn new(
        config: &Config,
        membership: &Membership,
        proxy: &Arc<ProxyState>,
        programs: LocalPrograms,
        applied_documents: watch::Receiver<Arc<Store>>,
        connections: Connections,
        monitors: Monitors,
    ) -> Self {
        let Connections { pools, tls, gateway } = connections;
        let Monitors { watchdog, clock, recorder, damaged_files } = monitors;
        let started = Instant::now();
        Self {
            config: ArcSwap::from_pointee(config.clone()),
            membership: membership.clone(),
            proxy: Arc::clone(proxy),
            programs,
            discovery: Arc::clone(&proxy.discovery),
            applied_documents,
            watchdog,
            clock,
            recorder,
            damaged_files,
            pools,
            tls,
            gateway,
            capture: CaptureStatus::new(proxy.discovery.vips.range(), &proxy.suffix, config.dns.listen.is_some()),
            ingresses: ArcSwap::default(),
            reloads: watch::Sender::default(),
            site_reports: ArcSwap::default(),
            workload_status: ArcSwap::default(),
            direct_calls: ArcSwap::default(),
            is_replaced: AtomicBool::new(false),
            retired: watch::Sender::default(),
            started,
            listener_reports: Mutex::default(),
            latest: Mutex::new(LatestStatus { status: None, at: started }),
            fault_history: Mutex::default(),
            ready: watch::channel(false).0,
            members_version: watch::channel(0).0,
        }
    }

    /// Keeps the status of gossip, the member list version and the readiness up to date. Runs until `stop`.
    pub(crate) async fn keep_current(self: Arc<Self>, stop: CancellationToken) {
        let mut ticks = crate::ticks::every(STATUS_INTERVAL);
        let mut views = self.membership.subscribe();
        let mut view = Arc::clone(&views.borrow_and_update());
        loop {
            tokio::select! {
                () = stop.cancelled() => return,
                _ = ticks.tick() => {
                    // Faults are sampled also while gossip is blocked.
                    let status = tokio::time::timeout(STATUS_INTERVAL, self.membership.status()).await;
                    if let Ok(Ok(status)) = status {
                        let latest = LatestStatus { status: Some(status), at: Instant::now() };
                        *self.latest.lock() = latest;
                    }
                    let mut history = self.fault_history.lock();
                    history.sample(self.faults(), Instant::now());
                }
                changed = views.changed() => {
                    if changed.is_err() {
                        return;
                    }
                    let newer = Arc::clone(&views.borrow_and_update());
                    if self.membership.certificates().observe(&newer, &self.own_certificate()) {
                        let history = Arc::clone(self.membership.certificates());
                        // Awaiting the write batches the updates when many members join.
                        let _ = tokio::task::spawn_blocking(move || history.write()).await;
                    }
                    if newer.has_other_members(&view) {
                        self.members_version.send_modify(|version| *version += 1);
                        let up = newer.members.values().filter(|member| member.state.is_up());
                        let up: BTreeSet<_> = up.map(|member| member.address.quic()).collect();
                        self.tls.udp_reachability().retain(|address| up.contains(&address));
                    }
                    view = newer;
                }
            }

            self.ready.send_if_modified(|ready| {
                let is_ready = self.check_ready().is_ok();
                std::mem::replace(ready, is_ready) != is_ready
            });
        }
    }

    /// The configured listeners, and whether each is bound.
    pub(crate) fn listener_reports(&self) -> Vec<ListenerReport> {
        self.listener_reports.lock().clone()
    }

    /// The ports that this process holds.
    pub(crate) fn bound_ports(&self) -> BTreeSet<u16> {
        let Config { mesh, admin, .. } = &**self.config.load();
        let mut ports = crate::preflight::listener_ports(&self.listener_reports());
        ports.extend([mesh.quic_port, mesh.gossip_port]);
        ports.extend(mesh.link_port);
        ports.extend(admin.listen.map(|listen| listen.address.port()));
        ports
    }

    pub(crate) fn set_listeners(&self, reports: Vec<ListenerReport>, ingresses: Vec<EdgeServer>) {
        *self.listener_reports.lock() = reports;
        self.ingresses.store(Arc::new(ingresses));
    }

    /// Calls `read` with the last status of the membership, if there is one.
    pub(crate) fn with_status<T>(&self, read: impl FnOnce(&Status) -> T) -> Option<T> {
        self.latest.lock().status.as_ref().map(read)
    }

    /// A version that increases when a member joins, changes or leaves.
    pub(crate) fn watch_members(&self) -> watch::Receiver<u64> {
        self.members_version.subscribe()
    }

    /// Whether the node has other seeds than itself, and no other member is up.
    pub(crate) fn is_alone(&self) -> bool {
        self.has_other_seeds() && self.others_up() == 0
    }

    /// The services of local programs, without egresses.
    pub(crate) fn offered_services(&self) -> Vec<ServiceName> {
        let instances = self.proxy.inbound.services.all();
        let local = instances.iter().filter(|instance| instance.application.is_local());
        let mut services: Vec<_> = local.map(|instance| instance.service.clone()).collect();
        services.dedup();
        services
    }

    pub(crate) fn others_up(&self) -> usize {
        let view = self.membership.view().load();
        view.members.values().filter(|member| member.id != view.this && member.state.is_up()).count()
    }

    pub(crate) fn own_certificate(&self) -> Certificate {
        let identity = self.proxy.identity.load();
        let own = identity.as_peer();
        Certificate {
            issuer: Arc::clone(&own.issuer),
            authority: own.authority.0,
            forget_after: own.forget_after,
            not_after: clock::since_epoch(own.not_after).as_secs(),
            fingerprint: own.fingerprint.0,
            services: own.services.clone(),
        }
    }

    /// Whether a conflict about this document matters. A conflict about an ended trial does not.
    pub(crate) fn is_relevant(&self, store: &Store, name: &DocumentName) -> bool {
        let running = |document| {
            let trial = TrialDocument::read(document);
            trial.is_some_and(|trial| self.membership.documents().trials().is_running(trial.id))
        };
        name.kind != TRIAL_KIND || store.effective(name).is_some_and(|found| running(found.document))
    }

    /// Waits until the node is ready.
    pub(crate) async fn ready(&self) {
        let _ = self.ready.subscribe().wait_for(|ready| *ready).await;
    }

    /// The part of readiness that concerns membership: the node has its address, no other node has displaced it, and it has
    /// joined or may serve alone.
    pub(crate) fn check_ready(&self) -> Result<(), String> {
        let bind = self.config.load().mesh.bind;
        if !may_have_address(bind) {
            return Err(format!("this host no longer has the address {bind}, by which other nodes reach it"));
        }
        if let Some(other) = self.displaced_by() {
            let what = if other.node_id == self.membership.id() { "this node's key" } else { "this node's name" };
            return Err(format!(
                "other members ignore this node: they use the node at {}, which has {what}",
                other.address.quic()
            ));
        }

        if !self.is_alone() {
            return Ok(());
        }
        match self.membership.join_refusal() {
            Some(refusal) => Err(refusal),
            None if self.started.elapsed() >= JOIN_TIMEOUT => Ok(()),
            None if !self.membership.view().load().outdated.is_empty() => {
                Err("the other nodes run a release that is too old: see `starling check`".to_owned())
            }
            None => Err("no seed has responded yet: is one of mesh.seeds up, and reachable?".to_owned()),
        }
    }

    fn displaced_by(&self) -> Option<MemberIdentity> {
        self.latest.lock().status.as_ref()?.displaced_by
    }

    fn faults(&self) -> Faults {
        Faults::new(&self.membership.counts(), self.watchdog.counts(), self.proxy.passthrough_counts.looped())
    }

    pub(crate) fn recent_faults(&self) -> Faults {
        self.fault_history.lock().recent(self.faults(), Instant::now())
    }

    pub(crate) fn has_other_seeds(&self) -> bool {
        self.config.load().mesh.has_other_seeds()
    }

    /// Whether the gossip loop is running, for `/live`. The error describes what is blocked.
    pub(crate) fn is_live(&self) -> Result<(), String> {
        if let Some(late) = self.watchdog.stalled() {
            return Err(blocked_message(late));
        }
        let age = self.latest.lock().at.elapsed();
        if age < STATUS_TIMEOUT { Ok(()) } else { Err(format!("the membership has not responded for {age:.0?}")) }
    }

    /// Whether the node should get traffic, for `/ready`. The error describes what is missing.
    pub(crate) fn is_ready(&self) -> Result<(), String> {
        if self.proxy.drain.is_started() && !self.is_replaced.load(Relaxed) {
            return Err("the node is draining".to_owned());
        }
        if let Some(reason) = &self.workload_status.load().not_ready {
            return Err(reason.clone());
        }
        // The previous process still serves.
        if self.proxy.drain.is_waiting() {
            return Ok(());
        }
        self.check_ready()?;

        if self.proxy.inbound.start_gate.is_locked() {
            return Err(StartGate::LOCK_REASON.to_owned());
        }
        Ok(())
    }
}

/// Fault counters since the start.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct Faults {
    pub(crate) commands_dropped: u64,
    pub(crate) dials_dropped: u64,
    /// Dropped because the socket buffer was full.
    pub(crate) datagrams_dropped: u64,
    pub(crate) writes_failed: u64,
    /// This node's own connections that the redirect has sent back to it.
    pub(crate) looped: u64,
    pub(crate) stalls: u64,
    pub(crate) stalled_ms: u64,
    pub(crate) pauses: u64,
}

impl Faults {
    const fn new(counts: &Counts, watchdog: WatchdogCounts, looped: u64) -> Self {
        let WatchdogCounts { stalls, stalled_ms, pauses } = watchdog;
        Self {
            commands_dropped: counts.inputs_dropped,
            dials_dropped: counts.dials_dropped,
            datagrams_dropped: counts.datagrams_unsent.saturating_sub(counts.datagrams_refused),
            writes_failed: counts.unwritten,
            looped,
            stalls,
            stalled_ms,
            pauses,
        }
    }

    const fn since(self, before: Self) -> Self {
        Self {
            commands_dropped: self.commands_dropped.saturating_sub(before.commands_dropped),
            dials_dropped: self.dials_dropped.saturating_sub(before.dials_dropped),
            datagrams_dropped: self.datagrams_dropped.saturating_sub(before.datagrams_dropped),
            writes_failed: self.writes_failed.saturating_sub(before.writes_failed),
            looped: self.looped.saturating_sub(before.looped),
            stalls: self.stalls.saturating_sub(before.stalls),
            stalled_ms: self.stalled_ms.saturating_sub(before.stalled_ms),
            pauses: self.pauses.saturating_sub(before.pauses),
        }
    }
}

/// Samples of the counters within [`FAULT_WINDOW`].
#[derive(Debug, Default)]
struct FaultHistory {
    samples: VecDeque<(Instant, Faults)>,
}

impl FaultHistory {
    fn sample(&mut self, faults: Faults, now: Instant) {
        if self.samples.back().is_some_and(|(at, _)| now.saturating_duration_since(*at) < FAULT_SAMPLE_INTERVAL) {
            return;
        }
        self.samples.push_back((now, faults));
        // Keep one sample from before the window as the baseline.
        while self.samples.get(1).is_some_and(|(at, _)| now.saturating_duration_since(*at) >= FAULT_WINDOW) {
            self.samples.pop_front();
        }
    }

    /// The increase of the counters within the window.
    fn recent(&self, faults: Faults, now: Instant) -> Faults {
        let before = self.samples.iter().rev().find(|(at, _)| now.saturating_duration_since(*at) >= FAULT_WINDOW);
        faults.since(before.map_or_else(Faults::default, |(_, before)| *before))
    }
}

/// How far this node's clock is ahead of the other members' clocks.
#[derive(Debug, Default)]
pub(crate) struct ClockOffset {
    /// 0 while no other member responds.
    milliseconds: AtomicI64,
    has_majority: AtomicBool,
}

impl ClockOffset {
    pub(crate) fn seconds(&self) -> f64 {
        self.milliseconds.load(Relaxed) as f64 / 1e3
    }

    /// The offset in seconds, or 0 while fewer than two other members respond: it is then unknown which clock is wrong.
    pub(crate) fn certain_seconds(&self) -> f64 {
        if self.has_majority.load(Relaxed) { self.seconds() } else { 0.0 }
    }

    /// Measures the offset periodically. Runs until `stop`.
    pub(crate) async fn measure(self: Arc<Self>, membership: Membership, stop: CancellationToken) {
        loop {
            let others = membership.clock_offsets(CLOCK_SAMPLE_SIZE).await;
            self.has_majority.store(others.len() > 1, Relaxed);
            let measured = median_offset(others);
            self.milliseconds.store(measured.unwrap_or_default(), Relaxed);
            let delay = if measured.is_some() { CLOCK_INTERVAL } else { CLOCK_RETRY_INTERVAL };
            tokio::select! {
                () = stop.cancelled() => return,
                () = tokio::time::sleep(delay) => {}
            }
        }
    }
}

/// The address that the mesh sockets are bound to. If the host's address changes (DHCP, VPN), the agent must restart.
#[derive(Debug, Clone)]
pub(crate) struct OwnAddress {
    ip: IpAddr,
    /// Seeds at startup. A new address must have a route to them.
    seeds: Vec<Seed>,
    /// `mesh.advertise` is unset, so a restart would detect the new address.
    from_host: bool,
}

impl OwnAddress {
    pub(crate) fn new(loaded: &Loaded) -> Self {
        let mesh = &loaded.config.mesh;
        let from_host = !loaded.is_set("mesh.advertise");
        Self { ip: if from_host { mesh.advertise } else { mesh.bind }, seeds: mesh.seeds.clone(), from_host }
    }

    /// Returns the new address once the host has replaced this one. A configured address is waited for instead, because
    /// a restart would fail to bind it.
    pub(crate) async fn changed(self) -> IpAddr {
        let mut gone: Option<tokio::time::Instant> = None;
        let mut reported = false;
        loop {
            tokio::time::sleep(ADDRESS_CHECK_INTERVAL).await;
            if may_have_address(self.ip) {
                if reported {
                    tracing::info!(address = %self.ip, "this host has its address again");
                }
                gone = None;
                reported = false;
                continue;
            }

            let now = tokio::time::Instant::now();
            if now.saturating_duration_since(*gone.get_or_insert(now)) < ADDRESS_GRACE_PERIOD {
                continue;
            }
            if !std::mem::replace(&mut reported, true) {
                tracing::error!(address = %self.ip, "this host no longer has the address of this node: other nodes cannot reach it");
            }

            let other = Host::detect().address_for(&self.seeds).filter(|other| self.from_host && *other != self.ip);
            if let Some(other) = other {
                return other;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn fault_is_reported_for_ten_minutes() {
        let mut history = FaultHistory::default();
        let start = Instant::now();
        let lost = |count| Faults { commands_dropped: count, ..Faults::default() };
        let count = |minute: u64| if minute < 5 { 0 } else { 7 };
        for minute in 0..40 {
            let now = start + Duration::from_mins(minute);
            history.sample(lost(count(minute)), now);
            let expected = if (5..15).contains(&minute) { 7 } else { 0 };
            assert_eq!(history.recent(lost(count(minute)), now), lost(expected), "minute {minute}");
            assert!(history.samples.len() <= 12);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn present_or_configured_address_is_not_replaced() {
        let gone = IpAddr::from([192, 0, 2, 1]);
        let here = IpAddr::from([127, 0, 0, 1]);
        let hour = Duration::from_hours(1);
        let changed =
            |ip, from_host| tokio::time::timeout(hour, OwnAddress { ip, seeds: Vec::new(), from_host }.changed());
        assert!(changed(here, true).await.is_err());
        assert!(changed(gone, false).await.is_err());
    }
}
