//! Tasks that pass updates between the membership and the proxy: policies, circuit breaker trips and load.
//!
//! A trip is the opening of a circuit breaker. A trial is a temporary version of a document, for some or all hosts.

use std::collections::BTreeMap;
use std::fs;
use std::sync::Arc;
use std::time::{Duration, Instant};

use starling_balancing as routing;
use starling_documents::{DocumentName, HomeDocument, MESH_KIND, Store, TrialDocument};
use starling_gossip::BreakerEvent;
use starling_history::{EndpointId, EventKind};
use starling_host::task::spawn;
use starling_membership::Membership;
use starling_policy::{AuthorizationPolicy, Policies};
use starling_proto::mesh::v1;
use starling_proto::{EndpointKey, ServiceName};
use starling_proxy::{PolicyTrial, ProxyState};
use starling_quota::{QUOTA_KIND, Quota};
use tokio::sync::broadcast::error::RecvError;
use tokio::sync::watch;

use crate::recorder::Recorder;
use crate::{quotas, routes, traceparent};

/// Interval of publishing this node's load.
const LOAD_INTERVAL: Duration = Duration::from_secs(1);
/// Interval of polling for opened circuit breakers.
const TRIP_POLL_INTERVAL: Duration = Duration::from_millis(250);
/// Minimum time between two log lines for the breaker of one endpoint.
const TRIP_LOG_INTERVAL: Duration = Duration::from_mins(1);
/// Maximum log lines in that time. A few are enough when a whole host fails.
const MAX_LOGGED_TRIPS: usize = 20;
/// CPU usage at which overload starts, in thousandths.
const OVERLOAD_THRESHOLD: u32 = 700;
/// Smallest change of CPU usage that is published, in thousandths.
const MIN_CPU_CHANGE: u32 = 50;
/// Each sample has the weight 1/4, so the average follows within about four seconds.
const CPU_SMOOTHING: u32 = 4;

/// Rate limit for log lines about circuit breakers.
#[derive(Debug, Default)]
struct TripLog {
    logged: BTreeMap<EndpointKey, Instant>,
    /// Lines that were suppressed by the limit.
    left_out: u64,
}

impl TripLog {
    /// Returns `Some` if this trip is to be logged, with the number of lines suppressed before it.
    fn take(&mut self, endpoint: &EndpointKey, now: Instant) -> Option<u64> {
        self.logged.retain(|_, at| now.saturating_duration_since(*at) < TRIP_LOG_INTERVAL);
        if self.logged.contains_key(endpoint) {
            return None;
        }
        if self.logged.len() >= MAX_LOGGED_TRIPS {
            self.left_out += 1;
            return None;
        }
        self.logged.insert(endpoint.clone(), now);
        Some(std::mem::take(&mut self.left_out))
    }
}

/// Publishes the circuit breaker trips of this node, and applies those of other nodes.
pub(crate) async fn exchange_breaker_trips(proxy: Arc<ProxyState>, membership: Membership, recorder: Arc<Recorder>) {
    let mut remote_trips = membership.breaker_events();
    let mut log = TripLog::default();
    let mut ticks = crate::ticks::every(TRIP_POLL_INTERVAL);
    loop {
        tokio::select! {
            _ = ticks.tick() => {
                let clusters = proxy.discovery.clusters.load();
                for (endpoint, routing::Trip { failed, observed }) in clusters.take_trips() {
                    if let Some(tripped) = clusters.endpoint(endpoint)
                        && let Some(left_out) = log.take(endpoint, Instant::now())
                    {
                        let id = EndpointId::from(&**tripped);
                        tracing::warn!(
                            service = %endpoint.service, node = id.node.as_str(), instance = %id.instance,
                            port = tripped.port, failed, observed, left_out,
                            "a circuit breaker opened: this node sends that endpoint no requests for a while"
                        );

                        let text = format!("a circuit breaker opens for {} on host {id}", endpoint.service);
                        recorder.add_endpoint_event(EventKind::Breaker, &endpoint.service, &id, text);
                    }
                    membership.on_breaker_opened(BreakerEvent { endpoint: endpoint.clone(), failed, observed });
                }
            }
            event = remote_trips.recv() => match event {
                Ok((by, BreakerEvent { endpoint, failed, observed })) => {
                    let clusters = proxy.discovery.clusters.load();
                    if clusters.is_in_use(&endpoint.service) && let Some(cluster) = clusters.cluster_of(&endpoint) {
                        let counts = routing::Trip { failed, observed };
                        let accused = cluster.on_remote_trip(&endpoint, by, counts, Instant::now());
                        tracing::debug!(%by, service = %endpoint.service, ?accused, "a breaker opened elsewhere");
                    }
                }
                // Missed events only make the local breakers open a little later.
                Err(RecvError::Lagged(_)) => {}
                Err(RecvError::Closed) => return,
            },
        }
    }
}

/// Publishes this node's load when it changes.
pub(crate) async fn publish_load(proxy: Arc<ProxyState>, membership: Membership) {
    let mut published = v1::LoadSummary::default();
    let mut host = HostLoad::default();
    let mut ticks = crate::ticks::every(LOAD_INTERVAL);
    loop {
        ticks.tick().await;
        proxy.downstream_retries.remove_ended(&proxy.discovery.clusters.load(), Instant::now());
        let cpu_permille = host.sample();
        let load = v1::LoadSummary {
            in_flight: proxy.inbound.services.in_flight(),
            cpu_permille,
            overload: overload(cpu_permille),
            // The gossip engine fills this in.
            unhealthy: 0,
        };
        if load != published {
            membership.set_load(load);
            published = load;
        }
    }
}

/// Applies the policies, routes, faults, quotas and homes of the stored documents and trials, and keeps them current. Returns the documents
/// whose policies are in effect.
pub(crate) async fn start_policies(proxy: &Arc<ProxyState>, membership: &Membership) -> watch::Receiver<Arc<Store>> {
    let mut documents = membership.documents().subscribe();
    let store = Arc::clone(&documents.borrow_and_update());
    membership.documents().trials().update(&store, &routes::fault_periods(&store)).await;
    let used = apply_policies(proxy, membership, &store);
    log_trial_changes(&[], &used);

    let (applied, in_effect) = watch::channel(store);
    spawn(follow_policies(Arc::clone(proxy), membership.clone(), documents, applied, used));
    in_effect
}

/// Applies each change. Only this host's clocks end a trial.
async fn follow_policies(
    proxy: Arc<ProxyState>,
    membership: Membership,
    mut documents: watch::Receiver<Arc<Store>>,
    applied: watch::Sender<Arc<Store>>,
    mut used: Vec<DocumentName>,
) {
    let trials = membership.documents().trials();
    loop {
        tokio::select! {
            changed = documents.changed() => {
                if changed.is_err() {
                    return;
                }
                let store = Arc::clone(&documents.borrow_and_update());
                trials.update(&store, &routes::fault_periods(&store)).await;
            }
            () = trials.next_end() => {
                if !trials.expire() {
                    continue;
                }
            }
        }

        let store = Arc::clone(&documents.borrow());
        let now = apply_policies(&proxy, &membership, &store);
        log_trial_changes(&used, &now);
        used = now;
        applied.send_replace(store);
    }
}

fn log_trial_changes(before: &[DocumentName], now: &[DocumentName]) {
    for name in now.iter().filter(|name| !before.contains(name)) {
        tracing::info!(document = %name, "a change is on trial here");
    }
    for name in before.iter().filter(|name| !now.contains(name)) {
        tracing::info!(document = %name, "the trial of a change has ended here");
    }
}

/// Puts the policies, quotas and routes of `store` into effect, with the trials that apply to this node. Returns the names
/// of the documents on trial.
fn apply_policies(proxy: &ProxyState, membership: &Membership, store: &Store) -> Vec<DocumentName> {
    let trials = membership.documents().trials();
    let identity = proxy.identity.load();
    let is_used = |trial: &TrialDocument| trials.is_running(trial.id) && trial.is_for(identity.spiffe().node());
    let used: Vec<TrialDocument> = store.trials().filter(is_used).collect();
    let in_effect = store.with_trials(is_used);

    let table = routes::read(&proxy.discovery, trials, &in_effect);
    quotas::apply(proxy.inbound.services.quotas(), &in_effect, &table);

    let after = Policies::of_store(&in_effect);
    let before = if used.is_empty() { Policies::default() } else { Policies::of_store(store) };
    let policy_trial = |trial: &TrialDocument| {
        let requests = trials.requests(trial.id);
        if trial.tried.kind == MESH_KIND {
            return PolicyTrial { concerns: None, is_quota: false, requests };
        }

        if trial.tried.kind == QUOTA_KIND {
            let versions = [store, &in_effect].into_iter().filter_map(|store| store.effective(&trial.tried));
            let limited: Vec<_> =
                versions.filter_map(|found| Some(Quota::of_document(found.document)?.ok()?.service)).collect();
            return PolicyTrial {
                concerns: Some(Arc::new(move |service| limited.contains(service))),
                is_quota: true,
                requests,
            };
        }

        let is_tried = |policy: &&AuthorizationPolicy| {
            (&policy.namespace, &policy.name) == (&trial.tried.namespace, &trial.tried.name)
        };
        let versions = [&before, &after].into_iter().flat_map(|all| all.iter().filter(is_tried));
        // A set with only this policy shows which services it selects.
        let versions: Vec<_> = versions.map(|policy| Policies::default().with(policy.clone())).collect();
        let concerns =
            move |service: &ServiceName| versions.iter().any(|policies| policies.for_service(service).is_some());
        PolicyTrial { concerns: Some(Arc::new(concerns)), is_quota: false, requests }
    };
    let policy_trials = used
        .iter()
        .filter(|trial| [MESH_KIND, starling_policy::KIND, QUOTA_KIND].contains(&&*trial.tried.kind))
        .map(policy_trial)
        .collect();

    apply_homes(proxy, store);

    // Set policies before routes, so that no request takes a new route without the policies of its parent.
    proxy.inbound.services.set_policies(after, policy_trials, &table);
    routes::apply(&proxy.discovery, table, trials, store, &used);
    traceparent::apply(proxy, store);

    used.into_iter().map(|trial| trial.tried).collect()
}

/// Puts the declared homes into effect. They have no trials, whose end would swap the data back.
pub(crate) fn apply_homes(proxy: &ProxyState, store: &Store) {
    let homes = Arc::new(HomeDocument::declared(store));
    if homes != proxy.discovery.homes() {
        // Containers and pods follow the notice of the second step, and read the result of the first.
        proxy.discovery.set_homes(Arc::clone(&homes));
        proxy.inbound.services.set_homes(homes);
    }
}

/// CPU time of all cores since boot, in ticks (proc(5), `/proc/stat`).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct CpuTicks {
    busy: u64,
    all: u64,
}

impl CpuTicks {
    /// Parses `/proc/stat`. Fields 4 and 5 are idle time; fields 9 and 10 are included in the first two.
    fn parse(text: &str) -> Option<Self> {
        let fields = text.lines().next()?.strip_prefix("cpu ")?.split_whitespace();
        let fields: Vec<u64> = fields.take(8).map_while(|field| field.parse().ok()).collect();
        let idle = fields.get(3)? + fields.get(4)?;
        let all = fields.iter().sum::<u64>();
        Some(Self { busy: all - idle, all })
    }

    fn now() -> Option<Self> {
        Self::parse(&fs::read_to_string("/proc/stat").ok()?)
    }
}

/// CPU usage of the host, sampled once a second.
#[derive(Debug, Default)]
struct HostLoad {
    before: Option<CpuTicks>,
    average: u32,
    published: u32,
}

impl HostLoad {
    /// Takes a sample, and returns the usage of all cores in thousandths, in coarse steps.
    fn sample(&mut self) -> u32 {
        self.feed(CpuTicks::now())
    }

    fn feed(&mut self, now: Option<CpuTicks>) -> u32 {
        // A sample of no time would count as idle.
        if let Some((before, now)) = self.before.zip(now).filter(|(before, now)| now.all > before.all) {
            let all = now.all - before.all;
            let busy = now.busy.saturating_sub(before.busy).saturating_mul(1_000) / all;
            let busy = u32::try_from(busy).unwrap_or(u32::MAX).min(1_000);
            self.average = (self.average * (CPU_SMOOTHING - 1) + busy) / CPU_SMOOTHING;
        }
        self.before = now.or(self.before);
        if self.average.abs_diff(self.published) >= MIN_CPU_CHANGE {
            self.published = self.average;
        }
        self.published
    }
}

/// Converts CPU usage in thousandths to an overload level from 0 to 100.
const fn overload(busy: u32) -> u32 {
    busy.saturating_sub(OVERLOAD_THRESHOLD) * 100 / (1_000 - OVERLOAD_THRESHOLD)
}

#[cfg(test)]
mod tests {
    use starling_proto::NodeId;

    use super::*;

    #[test]
    fn trip_log_is_limited_per_endpoint_and_in_total() {
        let mut log = TripLog::default();
        let start = Instant::now();
        let endpoint =
            |instance| EndpointKey { node: NodeId::from_bytes([1; 16]), service: "orders".parse().unwrap(), instance };
        assert_eq!(log.take(&endpoint(0), start), Some(0));
        assert_eq!(log.take(&endpoint(0), start + Duration::from_secs(59)), None);
        let logged = (1..100).filter(|n| log.take(&endpoint(*n), start).is_some()).count();
        assert_eq!(logged, MAX_LOGGED_TRIPS - 1);
        assert_eq!(log.take(&endpoint(0), start + TRIP_LOG_INTERVAL), Some(80));
    }

    #[test]
    fn first_line_of_proc_stat_is_parsed() {
        let text = "cpu  100 5 50 800 40 3 2 0 9 9\ncpu0 1 2 3 4\n";
        assert_eq!(CpuTicks::parse(text), Some(CpuTicks { busy: 160, all: 1_000 }));
        for text in ["", "cpu", "cpu  1 2 3", "intr 1 2 3 4 5"] {
            assert_eq!(CpuTicks::parse(text), None, "{text}");
        }
        assert!(CpuTicks::now().is_some_and(|ticks| ticks.all > ticks.busy));
    }

    #[test]
    fn sustained_load_is_published_and_a_spike_is_not() {
        let mut load = HostLoad::default();
        let mut busy = 0;
        let mut all = 0;
        let mut feed = |load: &mut HostLoad, share: u64| {
            busy += share;
            all += 1_000;
            load.feed(Some(CpuTicks { busy, all }))
        };
        feed(&mut load, 0);
        assert_eq!(feed(&mut load, 100), 0);
        let published: Vec<u32> = (0..12).map(|_| feed(&mut load, 1_000)).collect();
        assert!(published.windows(2).all(|pair| pair[0] <= pair[1]), "{published:?}");
        assert!(published[1] < 600 && published[11] >= 900, "{published:?}");
        let before = *published.last().unwrap();
        assert_eq!(feed(&mut load, 950), before);
        assert_eq!(load.feed(None), before);
        assert_eq!(load.feed(load.before), before);
    }

    #[test]
    fn overload_starts_at_seventy_percent() {
        for (busy, level) in [(0, 0), (700, 0), (850, 50), (940, 80), (1_000, 100)] {
            assert_eq!(overload(busy), level, "{busy}");
        }
    }
}
