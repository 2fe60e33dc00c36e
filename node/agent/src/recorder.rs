//! Records the last hour of this node: advances the history once a second, notes events, and keeps both on disk, with the
//! kept traces and the logs of programs.

mod endpoints;
mod links;
mod mesh_changes;
mod restarts;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::{Duration, Instant};

use metrics::{counter, gauge};
use parking_lot::Mutex;
use prost::Message as _;
use starling_admin::{CheckReport, CheckState};
use starling_config::{Config, Service};
use starling_gossip::{Member, View};
use starling_history::{EndpointId, Event, EventKind, Frame, HOUR, SpanRef};
use starling_host::task::spawn;
use starling_logs::{Logs, ServiceLog, Source};
use starling_membership::Membership;
use starling_proto::{MeshName, ServiceName, clock};
use starling_proxy::ProxyState;
use starling_store::Store;
use starling_telemetry::Telemetry;
use tokio::sync::oneshot;
use tokio::task::{JoinHandle, spawn_blocking};
use tokio_util::sync::CancellationToken;

use self::endpoints::EndpointWatcher;
pub(crate) use self::endpoints::HealthChange;
use self::links::LinkWatcher;
use self::mesh_changes::MeshWatcher;
use self::restarts::Restarts;

/// Eighths of `telemetry.disk` for the history, traces and log lines.
const DISK_EIGHTHS: [u64; 3] = [1, 2, 5];
/// Interval of writes to the disk, in seconds. A crash loses up to twice as much.
const SAVE_INTERVAL: u64 = 10;
/// Ticks are in the middle of a second, so that no jitter moves one into another second.
const TICK_OFFSET_MS: u64 = 500;
/// Maximum time that a stop or a reload waits for the disk.
const DISK_TIMEOUT: Duration = Duration::from_secs(2);

/// The recording of this node.
pub(crate) struct Recorder {
    node: String,
    clock: HistoryClock,
    telemetry: Arc<Telemetry>,
    history: Store,
    pub(crate) traces: Store,
    pub(crate) logs: Logs,
    log_sources: Mutex<LogSources>,
    /// Why the health check of a local endpoint fails.
    check_failures: Mutex<BTreeMap<(ServiceName, EndpointId), String>>,
    /// The time at which each unhealthy import became unhealthy.
    import_outages: Mutex<BTreeMap<(ServiceName, EndpointId), Instant>>,
    restarts: Mutex<Restarts<(ServiceName, EndpointId)>>,
}

#[derive(Default)]
struct LogSources {
    of_programs: Vec<ServiceLog>,
    of_containers: Vec<ServiceLog>,
    /// The last change. The next one waits for it.
    update: Option<JoinHandle<()>>,
}

/// Unix time that starts with the wall clock, and does not follow its jumps.
#[derive(Debug, Clone, Copy)]
pub(crate) struct HistoryClock {
    start: Instant,
    start_ms: u64,
}

impl HistoryClock {
    pub(crate) fn new() -> Self {
        Self { start: Instant::now(), start_ms: clock::now_millis() }
    }

    pub(crate) fn now_ms(self) -> u64 {
        self.start_ms + u64::try_from(self.start.elapsed().as_millis()).unwrap_or(0)
    }

    /// Moves the times of a frame to the wall clock, on which the next run starts.
    fn to_wall(self, frame: &mut Frame) {
        let offset = (clock::now_millis().cast_signed() - self.now_ms().cast_signed()) / 1_000;
        frame.second = frame.second.saturating_add_signed(offset);
        frame.events.iter_mut().for_each(|event| event.at = event.at.saturating_add_signed(offset * 1_000));
    }
}

impl Recorder {
    /// Opens the files below `node.data_dir`. Damaged ones are set aside.
    pub(crate) async fn open(config: &Config, telemetry: &Arc<Telemetry>, clock: HistoryClock) -> Arc<Self> {
        let config = config.clone();
        let telemetry = Arc::clone(telemetry);
        let open = move || {
            let directory = config.node.data_dir.join("history");
            let [history, traces, logs] = DISK_EIGHTHS.map(|eighths| config.telemetry.disk / 8 * eighths);
            Arc::new(Self {
                node: config.node.name.clone(),
                clock,
                history: Store::open(&directory.join("counts"), history),
                traces: Store::open(&directory.join("traces"), traces),
                logs: Logs::new(&directory.join("logs"), logs, telemetry.log_exporter()),
                telemetry,
                log_sources: Mutex::default(),
                check_failures: Mutex::default(),
                import_outages: Mutex::default(),
                restarts: Mutex::default(),
            })
        };

        let recorder = spawn_blocking(open).await.expect("opening does not panic");
        let text = format!("agent {} starts on host {}", env!("CARGO_PKG_VERSION"), recorder.node);
        recorder.add_event(EventKind::Start, &recorder.node, "", text);
        recorder
    }

    /// Continues the stored history, advances it once a second until `stop`, and then saves it. Calls `each_tick` after
    /// each tick.
    pub(crate) async fn run(
        self: Arc<Self>,
        membership: Membership,
        proxy: Arc<ProxyState>,
        stop: CancellationToken,
        each_tick: impl Fn(),
    ) {
        let mut watcher = MeshWatcher::new(&membership, &proxy.discovery.routes.load());
        let mut endpoints = EndpointWatcher::default();
        let mut links = LinkWatcher::default();

        // The node already serves while the stored hour is read.
        let this = Arc::clone(&self);
        let _ = spawn_blocking(move || this.restore()).await;

        let mut saving: Option<JoinHandle<()>> = None;
        loop {
            let delay = Duration::from_millis(1_000 - (self.clock.now_ms() + TICK_OFFSET_MS) % 1_000);
            let is_last = stop.run_until_cancelled(tokio::time::sleep(delay)).await.is_none();

            let second = self.clock.now_ms() / 1_000;
            watcher.tick(&membership, &proxy.discovery.routes.load(), &self);
            self.telemetry.tick(second);
            let local = proxy.inbound.services.all();
            endpoints.tick(&local, second, &self);
            self.update_import_outages(&local);
            links.tick(&proxy, &self.node, |kind, services, text| self.add_event(kind, &self.node, services, text));
            each_tick();

            let this = Arc::clone(&self);
            if is_last {
                self.add_event(EventKind::Stop, &self.node, "", format!("agent stops on host {}", self.node));
                let saved = async {
                    if let Some(saving) = saving {
                        let _ = saving.await;
                    }
                    spawn_blocking(move || this.save(true)).await
                };
                let _ = tokio::time::timeout(DISK_TIMEOUT, saved).await;
                return;
            }

            // A disk that hangs delays no tick.
            if second.is_multiple_of(SAVE_INTERVAL) && saving.as_ref().is_none_or(JoinHandle::is_finished) {
                saving = Some(spawn_blocking(move || this.save(false)));
            }
        }
    }

    /// `node` and `services` are the subjects of the event.
    pub(crate) fn add_event(&self, kind: EventKind, node: &str, services: &str, text: String) {
        self.telemetry.history().add_event(Event::new(self.clock.now_ms(), kind, node, services, text));
    }

    pub(crate) fn add_endpoint_event(&self, kind: EventKind, service: &ServiceName, id: &EndpointId, text: String) {
        self.telemetry.history().add_event(Event::of_endpoint(self.clock.now_ms(), kind, service, id, text));
    }

    /// Adds an event about a member and its instances. `view` is the last one before the change, which still has those
    /// instances.
    fn add_member_event(&self, kind: EventKind, member: &Member, view: &View, text: String) {
        let mut services = BTreeSet::new();
        let mut instances = Vec::new();
        for (service, endpoints) in view.services.iter() {
            for endpoint in endpoints.iter().filter(|endpoint| endpoint.key.node == member.id) {
                let name = MeshName { service: service.clone(), instance: Some(endpoint.instance.clone()) };
                services.insert(service.to_string());
                instances.push(name.to_string());
            }
        }

        let event = Event::new(self.clock.now_ms(), kind, &member.name, &Vec::from_iter(services).join(" "), text);
        self.telemetry.history().add_event(Event { instances: instances.join(" "), ..event });
    }

    pub(crate) fn on_reload(&self) {
        let text = format!("host {} applies a changed configuration", self.node);
        self.add_event(EventKind::Reload, &self.node, "", text);
    }

    /// Follows the logs that configured and registered services name.
    pub(crate) async fn set_program_logs(self: &Arc<Self>, services: &[Service]) {
        self.log_sources.lock().of_programs = service_logs(services);
        // A stalled disk delays the new sources, but not the change.
        let _ = tokio::time::timeout(DISK_TIMEOUT, self.update_logs()).await;
    }

    /// Follows these logs in addition to those of programs.
    pub(crate) async fn set_container_logs(self: &Arc<Self>, logs: Vec<ServiceLog>) {
        let has_changed = std::mem::replace(&mut self.log_sources.lock().of_containers, logs.clone()) != logs;
        if has_changed {
            let _ = tokio::time::timeout(DISK_TIMEOUT, self.update_logs()).await;
        }
    }

    /// Replaces the log sources in the background, in the order of the calls.
    fn update_logs(self: &Arc<Self>) -> oneshot::Receiver<()> {
        let (done, finished) = oneshot::channel();
        let this = Arc::clone(self);
        let mut sources = self.log_sources.lock();
        let logs = [&sources.of_programs[..], &sources.of_containers].concat();
        let previous = sources.update.take();

        sources.update = Some(spawn(async move {
            if let Some(previous) = previous {
                let _ = previous.await;
            }
            let _ = spawn_blocking(move || this.logs.set_services(logs)).await;
            let _ = done.send(());
        }));
        finished
    }

    /// Logs that cannot be read, and files that cannot be written or were damaged. A journal that only `cgroup`
    /// names is no warning: nobody may want it.
    pub(crate) fn check(&self, services: &[Service]) -> Vec<CheckReport> {
        let logs = self.logs.status();
        let stores =
            [self.history.status(), self.traces.status(), logs.store].into_iter().filter_map(|store| store.problem);
        let log_reports = logs.problems.into_iter().map(|(service, problem)| {
            let is_implied = |program: &Service| {
                program.name.to_string() == service
                    && program.log == program.cgroup.as_deref().and_then(Source::of_cgroup)
            };
            let state = if services.iter().any(is_implied) { CheckState::Ok } else { CheckState::Warning };
            CheckReport::new("logs", state, format!("{service}: {}", problem.message), problem.hint)
        });
        log_reports
            .chain(stores.map(|problem| CheckReport::warning("history", problem.message, problem.hint)))
            .collect()
    }

    /// Publishes the size and the losses of the history and the logs. Call it within [`Telemetry::with`].
    pub(crate) fn publish_metrics(&self) {
        let logs = self.logs.status();
        let (ring_bytes, not_kept) = self.telemetry.requests().usage();
        let (memory, (merged, events, unsaved)) = {
            let history = self.telemetry.history();
            (history.memory() + ring_bytes, history.losses())
        };
        let history = self.history.status();
        let traces = self.traces.status();

        gauge!("starling_history_bytes", "place" => "memory")
            .set((memory + self.telemetry.breakdowns().memory()) as f64);
        gauge!("starling_history_bytes", "place" => "disk")
            .set((history.bytes + traces.bytes + logs.store.bytes) as f64);

        let lost = |store: &starling_store::StoreStatus| store.evicted_records + store.unwritten_records;
        for (kind, count) in [
            ("pairs", merged),
            ("events", events),
            ("counts", unsaved + lost(&history)),
            ("requests", not_kept + lost(&traces)),
        ] {
            counter!("starling_history_dropped_total", "kind" => kind).absolute(count);
        }

        counter!("starling_log_lines_total").absolute(logs.lines);
        let stored = [("disk_budget", logs.store.evicted_records), ("write_failed", logs.store.unwritten_records)];
        for (reason, count) in logs.dropped.into_iter().chain(stored) {
            counter!("starling_log_lines_dropped_total", "reason" => reason.replace('_', "-")).absolute(count);
        }
    }

    fn restore(&self) {
        let an_hour_ago = clock::now_millis().saturating_sub(HOUR * 1_000);
        for block in self.history.read(an_hour_ago) {
            let mut block = &*block;
            while !block.is_empty()
                && let Ok(frame) = Frame::decode_length_delimited(&mut block)
            {
                self.telemetry.restore(frame);
            }
        }
    }

    /// Writes the new history and traces to disk, and deletes those older than an hour. Blocks on I/O. An idle node writes
    /// nothing.
    fn save(&self, is_last: bool) {
        let mut frames = self.telemetry.take_unsaved(is_last);
        let kept = self.telemetry.requests().take_kept(is_last);
        let now = clock::now_millis();
        let mut block = Vec::new();
        for frame in &mut frames {
            self.clock.to_wall(frame);
            frame.encode_length_delimited(&mut block).expect("a vector grows");
        }

        let spans = SpanRef::records(&kept.records).filter_map(SpanRef::decode);
        let first_request = spans.map(|span| span.end() / 1_000).min().unwrap_or(now);
        for (store, first, count, block) in [
            (&self.history, now, frames.len() as u64, &block),
            (&self.traces, first_request, kept.count, &kept.records),
        ] {
            if count > 0 {
                store.append(first..=now, count, block);
            }
            store.expire(now.saturating_sub(HOUR * 1_000));
        }
    }
}

fn service_logs(services: &[Service]) -> Vec<ServiceLog> {
    let log = |service: &Service| {
        Some(ServiceLog {
            service: service.name.to_string(),
            source: service.log.clone()?,
            pattern: service.log_pattern.clone(),
        })
    };
    services.iter().filter_map(log).collect()
}
