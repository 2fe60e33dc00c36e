//! Quotas on this node: applies their documents, exchanges reports with other nodes, and keeps the counts on disk.

use std::collections::{BTreeMap, BTreeSet};
use std::io::ErrorKind;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use metrics::{counter, gauge};
use prost::Message as _;
use starling_admin::CheckReport;
use starling_documents::{Document, Hash, Store};
use starling_gossip::{State, View};
use starling_history::QuotaQuery;
use starling_membership::Membership;
use starling_proto::mesh::v1::{QuotaUsage, SavedQuotas};
use starling_proto::{NodeId, ServiceName, atomic_file, clock};
use starling_proxy::ProxyState;
use starling_quota::{Exchange, LimitMetrics, Member, QUOTA_KIND, Quota, QuotaResult, Quotas};
use starling_routes::RouteTable;
use tokio::sync::watch;
use tokio::task::{JoinSet, spawn_blocking};
use tokio_util::sync::CancellationToken;

use crate::name_list::list;

/// Name of the file with the counts, in the data directory.
const FILE: &str = "quotas";
/// Interval of saving the counts: a crash of all nodes forgets the requests of this time.
const SAVE_INTERVAL: Duration = Duration::from_secs(5);
/// Interval of the steps of a node that enforces no quota.
const IDLE_INTERVAL: Duration = Duration::from_secs(1);
/// Minimum time between two log lines about one limit.
const LOG_INTERVAL: Duration = Duration::from_mins(1);

fn wall() -> Duration {
    Duration::from_millis(clock::now_millis())
}

/// The quotas of this node, with the counts of the previous process. Documents are still to be applied.
pub(crate) fn open(data_dir: &Path, this: NodeId) -> Arc<Quotas> {
    let path = data_dir.join(FILE);
    let saved = match std::fs::read(&path) {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(SavedQuotas::default()),
        read => read.and_then(|bytes| Ok(SavedQuotas::decode(&bytes[..])?)),
    };
    let saved = saved.unwrap_or_else(|error| {
        tracing::warn!(file = %path.display(), %error, "cannot read the counts of quotas; those of other nodes are used");
        SavedQuotas::default()
    });
    Arc::new(Quotas::new(this, rand::random(), saved, Instant::now(), wall()))
}

/// Puts the quotas of `store` into effect.
pub(crate) fn apply(quotas: &Quotas, store: &Store, routes: &RouteTable) {
    let read = |document: &Document| Some((document.name().clone(), Quota::of_document(document)?));
    let documents = store.effective_of(QUOTA_KIND).filter_map(|found| read(found.document));
    let known = quotas.unreadable();
    quotas.set_documents(documents, |service| routes.is_mirror(service), Instant::now());
    for (name, problem) in quotas.unreadable().into_iter().filter(|found| !known.contains(found)) {
        tracing::warn!(document = %name, %problem, "this version cannot read a quota; its previous version stays in effect");
    }
}

/// Runs the steps of all quotas and their exchange of reports, until the membership ends. `documents` changes after
/// [`apply`]. `serves_gateways`: requests can arrive for any service.
pub(crate) async fn exchange(
    proxy: Arc<ProxyState>,
    membership: Membership,
    mut documents: watch::Receiver<Arc<Store>>,
    serves_gateways: bool,
) {
    let quotas = Arc::clone(proxy.inbound.services.quotas());
    let mut exchange = Exchange::new(Arc::clone(&quotas));
    let mut sending = JoinSet::new();
    let mut views = membership.subscribe();
    let mut inbox = membership.quota_reports();
    let mut next_tick = Instant::now();
    let mut has_changed = true;
    let mut has_quotas = true;

    loop {
        tokio::select! {
            () = tokio::time::sleep_until(next_tick.into()), if has_quotas => {
                let now = Instant::now();
                let view = Arc::clone(&views.borrow());
                if std::mem::take(&mut has_changed) {
                    let services: Vec<_> = quotas.all().into_iter().map(|(service, _)| service).collect();
                    has_quotas = !services.is_empty();
                    let mut members = members(&proxy, &view, &services);
                    exchange.set_routed(add_backends(&mut members, &proxy, &view, &services));
                    exchange.set_members(members);
                }
                for (node, message) in exchange.tick(now, wall()) {
                    let membership = membership.clone();
                    let at = view.members.get(&node).map(|member| member.address.quic());
                    let send = async move { membership.send_quota_reports(at?, message).await.then(|| now.elapsed()) };
                    sending.spawn(async move { (node, send.await) });
                }
                next_tick = if serves_gateways || exchange.is_active() { quotas.next_step(now) } else { now + IDLE_INTERVAL };
            }
            Some(Ok((node, round_trip))) = sending.join_next() => exchange.on_sent(node, round_trip),
            Some((node, message)) = inbox.recv() => {
                if let Err(reason) = exchange.receive(node, message, Instant::now()) {
                    membership.on_quota_report_rejected(node, reason.as_str());
                }
                // The sender may be waiting for this node's counts, so do not wait for the idle interval.
                next_tick = next_tick.min(quotas.next_step(Instant::now()));
            }
            Ok(()) = views.changed(), if has_quotas && !has_changed => {
                has_changed = true;
                next_tick = next_tick.min(quotas.next_step(Instant::now()));
            }
            changed = documents.changed() => {
                if changed.is_err() {
                    return;
                }
                has_changed = true;
                has_quotas = true;
                next_tick = next_tick.min(quotas.next_step(Instant::now()));
            }
        }
    }
}

fn members(proxy: &ProxyState, view: &View, limited: &[ServiceName]) -> BTreeMap<NodeId, Member> {
    let present = view.members.values().filter(|member| member.state != State::Left);
    let quota_member = |member: &starling_gossip::Member| Member {
        is_up: member.state.is_up(),
        generation: member.generation,
        may_run: member.certificate.as_ref().map_or_default(|certificate| certificate.services.clone()),
        offers: BTreeSet::new(),
    };
    let mut members: BTreeMap<_, _> = present.map(|member| (member.id, quota_member(member))).collect();
    // The view has the certificates of the others only.
    members.entry(view.this).and_modify(|this| this.may_run = proxy.identity.load().services().clone());

    for (service, endpoints) in limited.iter().filter_map(|service| view.services.get_key_value(service)) {
        for endpoint in endpoints.iter() {
            if let Some(member) = members.get_mut(&endpoint.key.node) {
                member.offers.insert(service.clone());
            }
        }
    }
    members
}

/// Lets the nodes of a route's backends share the quota of its parent, the service that clients call. Returns the parents
/// whose quota this node shares only for that reason.
fn add_backends(
    members: &mut BTreeMap<NodeId, Member>,
    proxy: &ProxyState,
    view: &View,
    limited: &[ServiceName],
) -> BTreeSet<ServiceName> {
    let table = proxy.discovery.routes.load();
    let mut gained = BTreeSet::new();

    for parent in limited {
        let backends = table.service(parent).map_or_default(|routes| routes.other_backends(parent));
        for node in backends.into_iter().flat_map(|backend| nodes_of(view, backend)) {
            if let Some(member) = members.get_mut(&node.id)
                && may_run(proxy, node, parent)
                && member.offers.insert(parent.clone())
                && node.id == view.this
            {
                gained.insert(parent.clone());
            }
        }
    }
    gained
}

/// The node of each endpoint of a service.
pub(crate) fn nodes_of<'v>(
    view: &'v View,
    service: &ServiceName,
) -> impl Iterator<Item = &'v starling_gossip::Member> + use<'v> {
    let endpoints = view.services.get(service).into_iter().flat_map(|endpoints| endpoints.iter());
    endpoints.filter_map(|endpoint| view.members.get(&endpoint.key.node))
}

/// Whether the certificate of a member names this service. A member without a certificate in the view is taken to be this
/// node.
pub(crate) fn may_run(proxy: &ProxyState, member: &starling_gossip::Member, service: &ServiceName) -> bool {
    match &member.certificate {
        Some(certificate) => certificate.services.matches(service),
        None => proxy.identity.load().services().matches(service),
    }
}

/// Saves the counts and logs refusals, until `stop` and once after it.
pub(crate) async fn keep_saved(quotas: Arc<Quotas>, data_dir: PathBuf, stop: CancellationToken) {
    let mut saver = Saver { quotas, path: data_dir.join(FILE), written: Some(Hash::of(&[])), logged: BTreeMap::new() };
    loop {
        let is_last = stop.run_until_cancelled(tokio::time::sleep(SAVE_INTERVAL)).await.is_none();
        if !saver.quotas.all().is_empty() {
            let save = move || {
                saver.save();
                saver.log_refusals();
                saver
            };
            let Ok(returned) = spawn_blocking(save).await else { return };
            saver = returned;
        }
        if is_last {
            return;
        }
    }
}

struct Saver {
    quotas: Arc<Quotas>,
    path: PathBuf,
    /// Hash of the counts in the file; `None` after an error.
    written: Option<Hash>,
    /// Time and number of refusals at the last log line of each limit.
    logged: BTreeMap<u64, (Instant, u64)>,
}

impl Saver {
    fn save(&mut self) {
        let [clock, counts] = self.quotas.save(Instant::now());
        // The time alone is no reason to write.
        let hash = Hash::of(&counts);
        if self.written == Some(hash) {
            return;
        }

        let written = atomic_file::replace(&self.path, &[clock, counts].concat(), atomic_file::PUBLIC);
        if let (Err(error), Some(_)) = (&written, self.written) {
            tracing::warn!(file = %self.path.display(), %error, "cannot save the counts of quotas");
        }
        self.written = written.ok().map(|()| hash);
    }

    fn log_refusals(&mut self) {
        let mut before = std::mem::take(&mut self.logged);
        for metrics in self.quotas.metrics() {
            let refusals = metrics.results.iter().filter(|(result, _)| *result != QuotaResult::Allowed);
            let limit = &metrics.limit;
            let all = refusals.map(|(_, count)| count).sum::<u64>();
            let mut last = before.remove(&metrics.limit.id);
            let requests = all.saturating_sub(last.map_or(0, |(_, count)| count));

            if requests > 0 && last.is_none_or(|(at, _)| at.elapsed() >= LOG_INTERVAL) {
                let text = if limit.is_audited {
                    "an audited quota would refuse requests"
                } else {
                    "a quota refuses requests"
                };
                tracing::info!(quota = limit.quota, limit = limit.name, requests, "{text}");
                last = Some((Instant::now(), all));
            }
            if let Some(last) = last {
                self.logged.insert(limit.id, last);
            }
        }
    }
}

/// The response to a query of `starling usage` or of the dashboard.
pub(crate) fn usage(quotas: &Quotas, view: &View, query: &QuotaQuery) -> QuotaUsage {
    let name = |node: NodeId| view.members.get(&node).map_or_else(|| node.short(), |member| member.name.clone());
    let quota = query.service.parse().ok().and_then(|service| quotas.limited(&service));
    quota.map_or_default(|quota| quota.usage(&query.keys, name, Instant::now()))
}

/// Publishes the counters by the macros of `metrics`.
pub(crate) fn publish_metrics(quotas: &Quotas) {
    for metrics in quotas.metrics().into_iter().filter(LimitMetrics::is_used) {
        let labels = [("quota", metrics.limit.quota.clone()), ("limit", metrics.limit.name.clone())];
        gauge!("starling_quota_used_ratio", &labels).set(metrics.used_ratio);
        gauge!("starling_quota_counters", &labels).set(metrics.counters as f64);
        for (result, count) in metrics.results {
            let labels = [&labels[..], &[("result", result.to_string())]].concat();
            counter!("starling_quota_requests_total", &labels).absolute(count);
        }
    }
}

/// Warns of unreadable documents, of limits with too many keys, and of those that apply only in part.
pub(crate) fn check(quotas: &Quotas) -> Vec<CheckReport> {
    let unreadable = quotas.unreadable().into_iter().map(|(name, problem)| format!("{name} ({problem})")).collect();
    let all = quotas.metrics();
    let limits = |is_affected: fn(&&LimitMetrics) -> bool| -> Vec<_> {
        all.iter()
            .filter(is_affected)
            .map(|metrics| format!("{} ({})", metrics.limit.quota, metrics.limit.name))
            .collect()
    };
    let findings = [
        ("this version cannot read", unreadable, "upgrade this host, or apply a corrected document"),
        (
            "the least used keys were forgotten, and begin anew, for lack of room in",
            limits(|metrics| metrics.forgotten > 0),
            "a limit keeps 100,000 keys; count by fewer values, or in a shorter period",
        ),
        (
            "hosts of the service are unreachable, so only a part applies of",
            limits(|metrics| metrics.part < 1.0),
            "`starling force-leave NODE` frees the part of a host that will not return",
        ),
    ];
    let findings = findings.into_iter().filter(|(_, names, _)| !names.is_empty());
    findings
        .map(|(what, names, hint)| CheckReport::warning("quotas", format!("{what} {}", list(&names)), hint))
        .collect()
}
