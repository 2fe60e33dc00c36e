//! Metrics of gossip, services, documents and connections between nodes, for `/metrics` and `starling status`.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Instant;

use metrics::{counter, describe_counter, describe_gauge, gauge};
use starling_admin::HopReport;
use starling_balancing::CircuitBreakerState;
use starling_connection::{TcpOnlyPeers, Tls, TransportProtocol};
use starling_gossip::{Counters, Liveness, Rejection, Sizes};
use starling_membership::Status;
use starling_proto::ServiceName;
use starling_proxy::ProxyState;
use tokio::sync::watch;

use crate::service_reports;
use crate::state::State;
use crate::watchdog::{Watchdog, WatchdogCounts};

/// Maximum number of document kinds with their own gauge.
const MAX_DOCUMENT_KINDS: usize = 16;

/// Counters since the start, by their public names.
pub(crate) fn gossip_counters(status: &Status) -> BTreeMap<String, u64> {
    let counts = serde_json::to_value(&status.counts).unwrap_or_default();
    let fields = counts.as_object().into_iter().flatten();
    let driver = fields.filter_map(|(name, value)| Some((name.clone(), value.as_u64()?)));
    driver.chain(engine(&status.engine).map(|(name, value)| (name.to_owned(), value))).collect()
}

fn engine(counters: &Counters) -> impl Iterator<Item = (&'static str, u64)> {
    let Counters {
        records_rejected,
        records_unknown,
        unsent,
        notices_dropped,
        swim_errors,
        liveness,
        key_exchanges,
        ..
    } = counters;
    let Liveness { probes, probes_failed, indirect_probes, stream_pings, suspicions, refutations, .. } = *liveness;
    let Liveness {
        failures_detected,
        down_reports_deferred,
        down_reports_refuted,
        recoveries,
        partition_guards,
        stalls,
        flapping,
        ..
    } = *liveness;
    [
        ("records_rejected", *records_rejected),
        ("records_unknown", *records_unknown),
        ("packets_unsent", *unsent),
        ("notices_dropped", *notices_dropped),
        ("swim_errors", *swim_errors),
        ("key_exchanges", *key_exchanges),
        ("probes", probes),
        ("probes_failed", probes_failed),
        ("indirect_probes", indirect_probes),
        ("stream_pings", stream_pings),
        ("suspicions", suspicions),
        ("refutations", refutations),
        ("downs", failures_detected),
        ("downs_withheld", down_reports_deferred),
        ("downs_unfounded", down_reports_refuted),
        ("revivals", recoveries),
        ("holds", partition_guards),
        ("late_timers", stalls),
        ("found_flaky", flapping),
    ]
    .into_iter()
}

/// Rejected input of peers, by `place/reason`. All datagram reasons start at 0, so that the first rejection shows as an
/// increase.
pub(crate) fn rejections(status: &Status) -> BTreeMap<String, u64> {
    let known = Rejection::ALL.iter().map(|reason| (format!("datagram/{reason}"), 0));
    let places = status.counts.refused.iter();
    let counted = places
        .flat_map(|(place, reasons)| reasons.iter().map(move |(reason, count)| (format!("{place}/{reason}"), *count)));
    known.chain(counted).collect()
}

pub(crate) fn publish_gossip(status: &Status) {
    for (name, value) in gossip_counters(status) {
        counter!(format!("starling_gossip_{name}_total")).absolute(value);
    }
    for (reason, value) in rejections(status) {
        counter!("starling_gossip_rejected_total", "reason" => reason).absolute(value);
    }
    for (rule, value) in &status.violations {
        counter!("starling_gossip_offences_total", "offence" => *rule).absolute(*value);
    }

    let Sizes { members, flapping, notices, updates, discovered, credential_lookups, records, record_bytes } =
        status.sizes;
    let queues = [
        ("notices", notices),
        ("updates", updates),
        ("contacts", discovered),
        ("hints", credential_lookups),
        ("commands", status.queued_commands),
    ];
    for (queue, length) in queues {
        gauge!("starling_gossip_queue_length", "queue" => queue).set(length as f64);
    }

    gauge!("starling_gossip_members_listed").set(members as f64);
    gauge!("starling_gossip_members_flaky").set(flapping as f64);
    gauge!("starling_gossip_catalog_records").set(records as f64);
    gauge!("starling_gossip_catalog_bytes").set(record_bytes as f64);
    gauge!("starling_gossip_local_health").set(f64::from(status.engine.liveness.health));
    gauge!("starling_gossip_key_revision").set(status.key_revision as f64);
    gauge!("starling_gossip_key_epoch").set(f64::from(status.key_epoch));
}

/// Works even if gossip has never reported a status.
pub(crate) fn publish_watchdog(watchdog: &Watchdog) {
    counter!("starling_gossip_loop_turns_total").absolute(watchdog.iterations());
    let WatchdogCounts { stalls, pauses, .. } = watchdog.counts();
    counter!("starling_gossip_stalls_total").absolute(stalls);
    counter!("starling_process_pauses_total").absolute(pauses);
    let stalled = watchdog.stalled();
    gauge!("starling_gossip_stalled").set(f64::from(u8::from(stalled.is_some())));
}

/// Help texts of the gauges. `docs/reference/metrics.md` describes the counters.
const HELP: &[(&str, &str)] = &[
    ("starling_link_up", "1 while this gateway has a responsive connection to the linked mesh."),
    ("starling_check", "Results of `starling check`, by check: 0 ok, 1 warning, 2 failed."),
    ("starling_gossip_queue_length", "Length of each gossip queue."),
    ("starling_gossip_members_listed", "Listed members in any state."),
    ("starling_gossip_catalog_records", "Records of all nodes in the catalog."),
    ("starling_gossip_catalog_bytes", "Bytes of the records in the catalog."),
    ("starling_gossip_local_health", "The local health multiplier: 0 is healthy, 8 is worst."),
    ("starling_gossip_key_revision", "The revision of the group keys; 0 if they were never changed."),
    ("starling_gossip_key_epoch", "The epoch of the group key that packets are encrypted with."),
    ("starling_gossip_stalled", "1 while the gossip loop is blocked."),
    ("starling_retired_processes", "Earlier processes of this node that finish their calls after a takeover."),
    ("starling_retired_calls", "Requests and connections that are still open in those processes."),
];

pub(crate) fn describe() {
    for (name, help) in HELP {
        metrics::describe_gauge!(*name, *help);
    }
    metrics::describe_counter!("starling_gossip_rejected_total", "Rejected input of peers, by place and reason.");
    metrics::describe_counter!("starling_gossip_offences_total", "Protocol violations of members, by rule.");
    metrics::describe_counter!("starling_gossip_loop_turns_total", "Iterations of the gossip loop.");
    metrics::describe_counter!("starling_gossip_stalls_total", "Times that the gossip loop was blocked for over 2 s.");
    metrics::describe_counter!("starling_process_pauses_total", "Times that the process did not run for over 1 s.");
}

pub(crate) fn publish_links(proxy: &ProxyState) {
    for (name, link) in proxy.links.served.load().iter() {
        gauge!("starling_link_up", "link" => name.to_string()).set(u8::from(link.is_up()));
    }
}

pub(crate) fn publish_services(proxy: &ProxyState) {
    describe_services();
    let now = Instant::now();
    for cluster in proxy.discovery.clusters.load().in_use() {
        let dst = cluster.service().to_string();
        let mut states = [("closed", 0), ("open", 0), ("half-open", 0)];
        for (port, entry) in service_reports::entries(cluster) {
            let state = match port.snapshot(entry, now).breaker {
                CircuitBreakerState::Closed => 0,
                CircuitBreakerState::Open(_) => 1,
                CircuitBreakerState::HalfOpen(_) => 2,
            };
            states[state].1 += 1;
        }
        for (state, endpoints) in states {
            gauge!("starling_breaker_state", "dst" => dst.clone(), "state" => state).set(f64::from(endpoints));
        }
        gauge!("starling_retry_budget_remaining", "dst" => dst.clone()).set(cluster.budget().remaining(now) as f64);

        // A worker may expose a port that it never opens.
        let started = cluster.entries().iter().filter(|entry| !entry.endpoint().is_starting()).count();
        gauge!("starling_endpoints", "dst" => dst.clone()).set(started as f64);
        gauge!("starling_usable_endpoints", "dst" => dst.clone()).set(cluster.usable_endpoints() as f64);
        let standbys = cluster.entries().iter().filter(|entry| entry.endpoint().is_standby()).count();
        gauge!("starling_standby_endpoints", "dst" => dst.clone()).set(standbys as f64);
        gauge!("starling_throttled_share", "dst" => dst).set(cluster.throttled_fraction(now));
    }

    // One series for all local endpoints of a service.
    let mut totals: BTreeMap<&ServiceName, (u64, u64)> = BTreeMap::new();
    let local_services = proxy.inbound.services.all();
    for instance in &local_services {
        let (limit, shed) = totals.entry(&instance.service).or_default();
        *limit += u64::from(instance.limiter.limit());
        *shed += instance.limiter.shed_count();
    }
    for (service, (limit, shed)) in totals {
        gauge!("starling_concurrency_limit", "service" => service.to_string()).set(limit as f64);
        counter!("starling_shed_total", "service" => service.to_string()).absolute(shed);
    }
}

fn describe_services() {
    describe_gauge!("starling_breaker_state", "Endpoints of a service, by the state of their breakers.");
    describe_gauge!(
        "starling_usable_endpoints",
        "Endpoints of a service that can serve: healthy, not draining, their breakers closed."
    );
    describe_gauge!(
        "starling_throttled_share",
        "Share of requests that this node throttles because the service sheds most of them; the maximum over all priorities."
    );
    describe_gauge!("starling_standby_endpoints", "Endpoints that respond, but do not pass their strict health check.");
    describe_gauge!("starling_concurrency_limit", "Maximum concurrent requests to a local program; 0: unlimited.");
    describe_counter!("starling_shed_total", "Requests that were shed because a local program was overloaded.");
}

pub(crate) fn hop_report(tls: &Tls) -> HopReport {
    let open = |carrier: TransportProtocol| (carrier.to_string(), tls.connection_counts().get(carrier));
    HopReport { connections: TransportProtocol::ALL.map(open).into(), by_tcp: tcp_only_nodes(tls) }
}

pub(crate) fn quic_refusals(tls: &Tls) -> BTreeMap<String, u64> {
    tls.refusals().iter().map(|(refusal, count)| (refusal.as_str().to_owned(), count)).collect()
}

/// Names of the nodes that are reached over TCP only.
pub(crate) fn tcp_only_nodes(tls: &Tls) -> Vec<String> {
    let mut names: Vec<String> =
        tls.udp_reachability().tcp_only_peers().values().map(|peer| peer.node().to_owned()).collect();
    names.sort_unstable();
    names.dedup();
    names
}

pub(crate) fn publish_retired(state: &State) {
    let retired = state.retired.borrow();
    gauge!("starling_retired_processes").set(retired.len() as f64);
    gauge!("starling_retired_calls").set(retired.values().map(|process| process.open_calls).sum::<u64>() as f64);
}

pub(crate) fn publish_connections(tls: &Tls) {
    for carrier in TransportProtocol::ALL {
        metrics::gauge!("starling_hop_connections", "carrier" => carrier.as_str())
            .set(tls.connection_counts().get(carrier) as f64);
    }
    metrics::gauge!("starling_hop_peers_by_tcp").set(tcp_only_nodes(tls).len() as f64);
}

/// Logs when a peer falls back to TCP, and when it returns to QUIC.
pub(crate) async fn log_tcp_fallbacks(mut peers: watch::Receiver<Arc<TcpOnlyPeers>>) {
    let mut known = TcpOnlyPeers::new();
    while peers.changed().await.is_ok() {
        let now = Arc::clone(&peers.borrow_and_update());
        for (address, peer) in now.iter().filter(|(address, _)| !known.contains_key(address)) {
            tracing::warn!(%peer, %address, "peer is reached over TCP only: UDP is blocked or slow");
        }
        for (address, peer) in known.iter().filter(|(address, _)| !now.contains_key(address)) {
            tracing::info!(%peer, %address, "peer is reached over QUIC again");
        }
        known.clone_from(&now);
    }
}

/// Publishes the number of documents by kind, and of conflicts.
pub(crate) fn publish_documents(state: &State) {
    let store = state.membership.documents().load();
    let mut kinds: BTreeMap<&str, usize> = BTreeMap::new();
    for (document, _) in store.effective_with_mesh() {
        *kinds.entry(document.name().kind.as_str()).or_default() += 1;
    }
    for (kind, count) in kinds.into_iter().take(MAX_DOCUMENT_KINDS) {
        metrics::gauge!("starling_documents", "kind" => kind.to_owned()).set(count as f64);
    }
    let conflicts = store.conflicts().filter(|found| state.is_relevant(&store, found.document.name()));
    metrics::gauge!("starling_conflicts").set((conflicts.count() + store.mesh_conflicts()) as f64);
}

#[cfg(test)]
mod tests {
    use starling_membership::{Counts, Heartbeat};
    use starling_proto::{Generation, NodeId};
    use starling_telemetry::Telemetry;

    use super::*;

    #[test]
    fn every_gossip_metric_is_documented_and_starts_at_zero() {
        let status = Status {
            id: NodeId::from_bytes([1; 16]),
            generation: Generation(1),
            counts: Counts::default(),
            engine: Counters::default(),
            catalog_hash: 0,
            violations: [("record", 1)].into(),
            sizes: Sizes::default(),
            queued_commands: 0,
            displaced_by: None,
            key_revision: 0,
            key_epoch: 1,
        };
        let now = Instant::now();
        let heartbeat = || Arc::new(Heartbeat::new(now));
        let watchdog = Watchdog::start(heartbeat(), heartbeat()).unwrap();
        let telemetry = Telemetry::try_new(None, &starling_config::Telemetry::default(), 0).unwrap();
        telemetry.with(|| {
            describe();
            publish_gossip(&status);
            publish_watchdog(&watchdog);
        });
        let text = telemetry.render();
        let guide = include_str!("../../../docs/reference/metrics.md");
        let mut seen = 0;
        for line in
            text.lines().filter(|line| line.starts_with("starling_gossip_") || line.starts_with("starling_process_"))
        {
            let name = line.split(['{', ' ']).next().unwrap();
            assert!(
                guide.contains(&format!("`{name}`")) || guide.contains(&format!("`{name}{{")),
                "docs/reference/metrics.md lacks {name}"
            );
            seen += 1;
        }
        assert!(seen > 60, "{text}");
        assert!(text.contains("starling_gossip_rejected_total{reason=\"datagram/replay\"} 0"), "{text}");
    }
}
