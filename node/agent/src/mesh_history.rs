//! This node's part in queries of the whole mesh: its own report, and its view of members and services.

use std::sync::Arc;
use std::time::Instant;

use async_trait::async_trait;
use bytes::Bytes;
use prost::Message as _;
use starling_admin_server::Members;
use starling_config::Config;
use starling_dashboard::RuleView;
use starling_gossip::Certificate;
use starling_history::{
    Catalog, Dimension, Ejection, Endpoint, EndpointId, Member, MissingReason, Query, Report, RouteReport, Service,
    UNKNOWN,
};
use starling_membership::{HistoryReader, RemoteReadError};
use starling_proto::{CONTAINER_LABEL, Condition, VERSION_LABEL, clock};
use starling_proxy::PublicSites;
use tokio::sync::Semaphore;
use tokio::task::spawn_blocking;

use crate::identity::IdentityManager;
use crate::registry::Registry;
use crate::reports::member_state;
use crate::state::State;
use crate::{home_reports, link_reports, quotas, routes, service_reports};

/// Maximum number of queries of other members that are served at a time. More would hold up gossip's own requests.
const MAX_QUERIES: usize = 6;
/// Maximum number of ejected endpoints in a report.
const MAX_EJECTIONS: usize = 1_000;
/// The report warns of a certificate that ends within this many seconds, and that no enroller will renew.
const CERTIFICATE_WARNING: u64 = 2 * 86_400;

/// Builds this node's reports, and reaches the other members.
#[derive(Clone)]
pub(crate) struct MeshHistory {
    state: Arc<State>,
    identity: Arc<IdentityManager>,
    registry: Registry,
}

impl MeshHistory {
    pub(crate) fn new(state: &Arc<State>, identity: &Arc<IdentityManager>, registry: &Registry) -> Arc<Self> {
        Arc::new(Self { state: Arc::clone(state), identity: Arc::clone(identity), registry: registry.clone() })
    }

    /// Responds to other members while the node runs.
    pub(crate) fn reader(self: &Arc<Self>) -> HistoryReader {
        let this = Arc::downgrade(self);
        let permits = Arc::new(Semaphore::new(MAX_QUERIES));
        Arc::new(move |query| {
            let this = this.upgrade();
            let permit = Arc::clone(&permits).try_acquire_owned();
            Box::pin(async move {
                let _permit = permit.map_err(|_| "it serves too many queries")?;
                this.ok_or("it stops")?.respond(query, false).await
            })
        })
    }

    /// Returns the encoded report for an encoded query. `is_own`: this node is asking, so `telemetry.share` does not apply.
    async fn respond(&self, query: Bytes, is_own: bool) -> Result<Bytes, &'static str> {
        let this = self.clone();
        let report = move || Query::parse(query).map(|query| this.report(&query, is_own).encode_to_vec().into());
        spawn_blocking(report).await.ok().flatten().ok_or("the query is malformed")
    }

    fn report(&self, query: &Query, is_own: bool) -> Report {
        let config = self.state.config.load();
        let proxy = &self.state.proxy;
        let is_shared = is_own || config.telemetry.share;
        if let Some(service) = &query.routes_of {
            // Faults are always reported: a user who stops a fault must see that it has ended.
            let mut counts = routes::counts(&proxy.discovery.routes.load(), if is_shared { service } else { "" });
            counts.clock_ahead = self.now().saturating_sub(query.now);
            return Report { route_counts: Some(counts), ..Report::default() };
        }

        // The state of a link is no telemetry: `starling check` needs it on all members.
        let caller = query.links_for.as_ref().and_then(|caller| caller.parse().ok());
        let links = || Some(link_reports::served(&self.state, &self.registry, caller.as_ref()));
        if query.links_for.is_some() {
            return Report { links: links(), ..Report::default() };
        }
        if !is_shared {
            return Report { links: links(), ..Report::refusal("it has telemetry.share = false") };
        }
        if let Some(query) = &query.quotas {
            let usage = quotas::usage(proxy.inbound.services.quotas(), &self.state.membership.view().load(), query);
            return Report { quota_usage: Some(usage), ..Report::default() };
        }
        if let Some(service) = &query.breakdowns_of {
            let breakdowns =
                Dimension::PUBLIC.map(|by| proxy.telemetry.breakdowns().report(service, false, by, query.window));
            return Report { breakdowns: breakdowns.into(), ..Report::default() };
        }

        let mut report = proxy.telemetry.report(query, is_own);
        if query.timeline.is_some() {
            return Report { hanging: proxy.telemetry.hanging_calls(), ..report };
        }
        if query.series.is_some() {
            return report;
        }

        for route in &mut report.routes {
            mark_edges(route, &config, &proxy.sites);
        }
        report.links = links();
        report.ejections = self.ejections(&report.routes);

        let endpoints = proxy.inbound.services.all();
        let instances = endpoints.iter().map(|endpoint| self.state.recorder.report_endpoint(endpoint, query));
        Report { instances: instances.collect(), certificate_problem: self.certificate_problem(), ..report }
    }

    /// The ejected endpoints, only of services that this node calls now: without requests, a breaker never closes.
    fn ejections(&self, routes: &[RouteReport]) -> Vec<Ejection> {
        let active = routes.iter().filter(|route| !route.id.inbound && route.recent.calls() > 0);
        let mut called: Vec<_> = active.map(|route| &route.id.pair.destination).collect();
        called.dedup();

        let clusters = self.state.discovery.clusters.load();
        let now = Instant::now();
        let entries = called
            .iter()
            .filter_map(|service| clusters.cluster(&service.parse().ok()?))
            .flat_map(service_reports::entries);

        let ejections = entries.filter_map(|(port, entry)| {
            let seconds = port.ejected_for(entry, now)?.as_secs();
            let endpoint = &**entry.endpoint();
            Some(Ejection {
                service: endpoint.key.service.to_string(),
                endpoint: EndpointId::from(endpoint).to_string(),
                seconds,
            })
        });
        ejections.take(MAX_EJECTIONS).collect()
    }

    fn certificate_problem(&self) -> String {
        let identity = crate::reports::identity(&self.state, &self.identity);
        let ends_soon = identity.not_after.as_second() < (clock::now_secs() + CERTIFICATE_WARNING).cast_signed();
        match (identity.problem, identity.renews) {
            (Some(_), _) if ends_soon => {
                "its renewal fails; `starling identity` on that host gives the reason".to_owned()
            }
            (None, None) if ends_soon => "the mesh has no enroller that renews it".to_owned(),
            _ => String::new(),
        }
    }
}

/// Marks the calls that enter the mesh by an ingress, or leave it by an egress.
fn mark_edges(route: &mut RouteReport, config: &Config, sites: &PublicSites) {
    let pair = &route.id.pair;
    if route.id.inbound {
        route.is_plaintext =
            config.egresses.iter().any(|egress| !egress.tls && egress.name.to_string() == pair.destination);
        return;
    }

    for ingress in &config.ingresses {
        let mut services = ingress.service.iter().chain(ingress.routes.iter().map(|route| &route.service));
        let source = ingress.source.as_ref().map_or_else(|| UNKNOWN.to_owned(), ToString::to_string);
        let is_site = ingress.serves_claims() && sites.leads_to(&pair.destination);
        if source == pair.source && (is_site || services.any(|service| service.to_string() == pair.destination)) {
            route.is_ingress = true;
            route.is_plaintext |= !ingress.has_tls();
        }
    }
}

/// `hold` describes the hold of the service's instances, if that has an effect.
fn service(instances: &[starling_proto::Endpoint], hold: Option<String>) -> Option<Service> {
    let first = instances.first()?;
    let mut service = Service { protocol: first.protocol.to_string(), port: first.port, hold, ..Service::default() };
    for endpoint in instances.iter().flat_map(starling_proto::Endpoint::all_ports) {
        let state = match endpoint.condition() {
            Condition::Ready if endpoint.is_draining() => Endpoint::Draining,
            Condition::Ready if endpoint.is_held_for_tcp() && service.hold.is_some() => Endpoint::Held,
            Condition::Ready => Endpoint::Ready,
            Condition::Held => Endpoint::Held,
            Condition::Starting => Endpoint::Starting,
            Condition::Standby => Endpoint::Standby,
            Condition::CheckFails | Condition::Down => Endpoint::Unhealthy,
        };

        service.endpoints.insert(endpoint.into(), state);
        if let Some(version) = endpoint.labels.get(VERSION_LABEL) {
            service.versions.insert(endpoint.into(), version.to_owned());
        }
        if let Some(container) = endpoint.labels.get(CONTAINER_LABEL) {
            service.containers.insert(endpoint.into(), container.to_owned());
        }
    }
    Some(service)
}

#[async_trait]
impl Members for MeshHistory {
    fn now(&self) -> u64 {
        clock::now_secs()
    }

    fn catalog(&self) -> Catalog {
        let view = self.state.membership.view().load_full();
        let proxy = &self.state.proxy;
        let now = self.now();
        let members = view.by_name().into_values().map(|member| {
            let own = (member.id == view.this).then(|| self.state.own_certificate());
            let report = Member {
                zone: member.zone.to_string(),
                state: member_state(member.state),
                since: now.saturating_sub(member.since.elapsed().as_secs()),
                address: member.address.quic().ip().to_string(),
                version: member.version.clone(),
                load: f64::from(member.load.cpu_permille) / 1e3,
                certificate: own
                    .as_ref()
                    .or(member.certificate.as_ref())
                    .map_or(0, |certificate| certificate.not_after),
                flapping: member.flapping,
            };
            (member.name.clone(), report)
        });

        let offered = proxy.discovery.services();
        let with_holds =
            offered.iter().filter(|(_, instances)| instances.iter().any(starling_proto::Endpoint::is_held_for_tcp));
        let homes = home_reports::of_services(&self.registry, with_holds.map(|(name, _)| name));
        let hold_of = |name| {
            let hold = homes.iter().filter(|home| home.concerns(name)).find_map(home_reports::effective_hold)?;
            Some(home_reports::in_one_line(&hold))
        };

        let services = view
            .services
            .iter()
            .filter_map(|(name, instances)| Some((name.to_string(), service(instances, hold_of(name))?)));
        Catalog {
            mesh: proxy.identity.load().trust_domain().to_string(),
            node: self.state.config.load().node.name.clone(),
            is_captured: self.state.capture.is_resolving(),
            members: members.collect(),
            services: services.collect(),
            faults: routes::injected_faults(&proxy.discovery.routes.load(), &view),
            rules: routes::weighted_rules(&proxy.discovery),
            links: link_reports::known(&self.state),
        }
    }

    fn rules(&self, service: &str) -> Vec<RuleView> {
        routes::views(&self.state.discovery, service)
    }

    fn quota_nodes(&self, service: &str) -> Vec<String> {
        let view = self.state.membership.view().load();
        let quotas = self.state.proxy.inbound.services.quotas();
        let Some(service) = service.parse().ok().filter(|service| quotas.limited(service).is_some()) else {
            return Vec::new();
        };
        let may_run = |certificate: &Certificate| certificate.services.matches(&service);
        let others = view
            .members
            .values()
            .filter(|member| member.state.is_up() && member.certificate.as_ref().is_some_and(may_run));
        view.members.get(&view.this).into_iter().chain(others).map(|member| member.name.clone()).collect()
    }

    async fn query(&self, node: &str, query: Bytes) -> Result<Bytes, String> {
        let view = self.state.membership.view().load_full();
        match view.members.values().find(|member| member.name == node && member.state.is_up()) {
            Some(member) if member.id == view.this => self.respond(query, true).await.map_err(str::to_owned),
            Some(member) => match self.state.membership.query_history(member.address.quic(), member.id, query).await {
                Ok(report) => Ok(report),
                Err(RemoteReadError::Refused(reason)) => Ok(Report::refusal(&reason).encode_to_vec().into()),
                Err(RemoteReadError::Unreachable(reason)) => Err(reason),
            },
            None => Err(MissingReason::Down.into()),
        }
    }
}
