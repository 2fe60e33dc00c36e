//! `starling check`: collects facts about the node and the mesh. [`rules`] turns them into results.

mod balancing;
mod connectivity;
mod databases;
mod direct;
mod enrollment;
mod host_setup;
mod ingress;
mod instances;
mod links;
mod protection;
mod releases;
mod rules;
mod size;
mod tokens;
mod versions;

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use starling_admin::{CheckReport, CheckState};
use starling_admin_server::MeshView;
use starling_balancing::{CircuitBreakerState, Cluster, Explanation, Trip};
use starling_config::ConfigProblem;
use starling_gossip::{SnapshotMember, State as GossipState, View};
use starling_history::{EndpointId, LinkReport};
use starling_host::{capture, fd_limit};
use starling_membership::{ConnectivityReport, JoinAttempt, JoinOutcome, MembershipError, stored_seeds};
use starling_proto::{Port, ServiceName, clock};
use starling_proxy::inbound::{HealthState, Readiness, Resolver};
use tokio::task::JoinSet;

use crate::identity::IdentityManager;
use crate::name_list::list;
use crate::registry::{InstanceSource, Registry};
use crate::reload::Reloader;
use crate::state::State;
use crate::{bind, certificates, exposure, home_reports, link_reports, node_metrics, service_reports, traffic_capture};
use rules::{ClosedPorts, Facts, MemberCounts, UnavailableService, UntrustedNode};

/// Maximum number of members that a requested check probes: enough to find a problem, and few enough for an overloaded
/// mesh.
const MAX_PROBED_MEMBERS: usize = 32;
/// Maximum number of members that a periodic check probes. It is small, so that an idle mesh stays quiet. All members are
/// probed over some hours.
const MAX_PERIODIC_PROBED_MEMBERS: usize = 2;
/// Interval of the periodic check, which feeds the metrics.
const CHECK_INTERVAL: Duration = Duration::from_mins(5);
/// Gives the members time to join.
const FIRST_CHECK_DELAY: Duration = Duration::from_mins(1);
/// Time after a refused call for which a closed further port is a warning.
const REFUSED_CALL_WINDOW: Duration = Duration::from_mins(10);
/// Time after which invalid files are read again: they may have been in the middle of a renewal or a deployment.
const REREAD_DELAY: Duration = Duration::from_millis(200);
/// A hanging disk must not keep the other checks from reporting.
const READ_TIMEOUT: Duration = Duration::from_secs(3);

/// Runs the checks, on request and periodically.
pub(crate) struct Checker {
    state: Arc<State>,
    registry: Registry,
    identity: Arc<IdentityManager>,
    reloader: Arc<Reloader>,
    mesh_view: Arc<MeshView>,
    /// Names of the checks that have a gauge.
    published: parking_lot::Mutex<BTreeSet<String>>,
    /// Allows one requested check at a time, because it probes other nodes.
    running: tokio::sync::Mutex<()>,
}

impl Checker {
    pub(crate) fn new(
        state: &Arc<State>,
        registry: &Registry,
        identity: &Arc<IdentityManager>,
        reloader: &Arc<Reloader>,
        mesh_view: &Arc<MeshView>,
    ) -> Self {
        let state = Arc::clone(state);
        let identity = Arc::clone(identity);
        Self {
            registry: registry.clone(),
            state,
            identity,
            reloader: Arc::clone(reloader),
            mesh_view: Arc::clone(mesh_view),
            published: parking_lot::Mutex::default(),
            running: tokio::sync::Mutex::default(),
        }
    }

    pub(crate) async fn check(&self) -> Vec<CheckReport> {
        let _checking = self.running.lock().await;
        let reports = self.check_with(MAX_PROBED_MEMBERS).await;
        self.publish_check(&reports);
        reports
    }

    async fn check_with(&self, max_members: usize) -> Vec<CheckReport> {
        let (connectivity, closed, mut unavailable, links, invalid_files, captured) = tokio::join!(
            self.connectivity(max_members),
            self.closed_ports(),
            self.unavailable(),
            self.links(max_members == MAX_PERIODIC_PROBED_MEMBERS),
            self.invalid_files(),
            self.state.capture.check(self.state.listener_reports())
        );
        let connectivity = match connectivity {
            Ok(connectivity) => connectivity,
            Err(error) => return vec![CheckReport::failed("loop", error.to_string(), "see the agent's log")],
        };

        let view = self.state.membership.view().load_full();
        let is_up = |name: &String| view.members.values().any(|member| member.name == *name && member.state.is_up());
        let up_by_tcp = node_metrics::tcp_only_nodes(&self.state.tls).into_iter().filter(is_up).collect();
        let missing = self.state.membership.missing_members().await.unwrap_or_default();
        let join_attempts = self.join_attempts(&view, &missing);
        let down = view.members.values().filter(|member| member.state == GossipState::Down);
        let down = down.map(|member| (member.address.quic(), member.name.clone())).collect();

        // The check of its link explains an import that is not ready.
        let is_explained = |service: &ServiceName| {
            links.iter().filter_map(|link| link.import(&service.to_string())).any(|import| import.problem.is_some())
        };
        unavailable.retain(|entry| !is_explained(&entry.service));

        let endpoints = self.state.proxy.inbound.services.all();
        let facts = Facts {
            live: self.state.is_live(),
            ready: self.state.is_ready(),
            faults: self.state.recent_faults(),
            certificates: certificates::in_use(&self.state, &self.identity),
            members: self.member_counts(&view, &missing),
            diagnostics: self.state.membership.diagnostics(),
            alone: self.state.is_alone(),
            refuses_outdated_nodes: !view.outdated.is_empty(),
            untrusted: UntrustedNode::find(&join_attempts, &down),
            join_attempts,
            unavailable,
            known: self
                .state
                .discovery
                .clusters
                .load()
                .endpoints_by_service()
                .filter(|all| all.iter().take(1).all(|first| !is_explained(&first.key.service)))
                .count(),
            offered: endpoints.iter().filter(|endpoint| endpoint.application.import().is_none()).count(),
            closed,
            non_http_services: self.state.proxy.non_http_clients.names(),
            fd_limit: fd_limit::reached_limit(),
            gossip: self.state.config.load().mesh.address().gossip(),
            by_tcp: up_by_tcp,
            access_log: self.state.proxy.telemetry.access_log_failure(),
            connectivity,
        };

        let mut reports = rules::evaluate(&facts);
        reports.extend(releases::check(&view));
        reports.extend(invalid_files);
        reports.extend(captured);
        reports.extend(self.state.workload_status.load().checks.iter().cloned());
        reports.extend(self.state.site_reports.load().iter().cloned());

        let store = self.state.membership.documents().load();
        let uses = self.state.membership.known_token_uses().await;
        enrollment::add_enrollers(&mut reports, &store, &view);
        reports.extend(enrollment::restored_rights(
            &uses,
            &view,
            self.state.membership.certificates(),
            &self.state.tls,
        ));
        let policies = self.state.proxy.inbound.services.policies();
        let lost = self.state.membership.documents().lost();
        let is_relevant = |name: &_| self.state.is_relevant(&store, name);
        reports.extend(rules::documents((&store, &lost), is_relevant, &policies));
        let is_up = |id| view.members.get(&id).is_some_and(|member| member.state.is_up());
        reports.extend(tokens::check(&uses, clock::now_secs(), &store.revocations(), is_up));

        reports.extend(crate::routes::check(&self.state.discovery.routes.load(), &self.state.config.load().routes));
        reports.extend(crate::routes::check_backends(&self.state.discovery));
        reports.extend(versions::waiting_versions(&self.state.discovery));
        reports.extend(versions::demoted_versions(&self.state.discovery));
        reports.extend(crate::quotas::check(self.state.proxy.inbound.services.quotas()));
        reports.extend(crate::traceparent::check(&self.state.proxy, &store));
        reports.extend(protection::check(&self.state.proxy, &view));
        reports.extend(direct::check(&self.state.direct_calls.load(), &policies, jiff::Timestamp::now()));
        reports.extend(size::check(&view, self.state.membership.tunnel_count()));
        reports.extend(instances::check(&view));
        reports.extend(ingress::check(self.state.proxy.refused_proxy_header.get()));
        reports.extend(
            links.iter().flat_map(|link| links::check(link, &self.state.config.load().node.name, &view.services)),
        );
        reports.extend(links::refusing_backends(&self.state, &self.mesh_view).await);
        let homes = home_reports::all(&self.registry);
        reports.extend(databases::check(
            &homes,
            &self.state.discovery.services(),
            &self.state.membership.documents().load(),
        ));
        let is_member = |name: &str| {
            view.members.values().any(|member| member.name == name) || missing.iter().any(|member| member.name == name)
        };
        reports.extend(databases::abandoned_homes(&homes, is_member));
        reports.extend(balancing::check(&self.state));
        reports.extend(self.policy_bypasses());
        reports.extend(self.unblocked_ports());
        reports.extend(self.missing_host_setup());
        reports.extend(self.unpublished_services());
        reports.extend(self.missing_namespaces());
        reports.extend(self.state.damaged_files.list().iter().map(crate::state_files::report));
        reports.extend(self.state.recorder.check(&self.state.programs.all()));
        reports
    }

    /// The state of all links. In a periodic check, only gateways query the other gateways, so that an idle mesh stays
    /// quiet.
    async fn links(&self, is_periodic: bool) -> Vec<LinkReport> {
        let mut known = link_reports::known(&self.state);
        if known.is_empty() || (is_periodic && self.state.gateway.links().is_empty()) {
            known.retain(|link| link.gateways.is_empty());
            return known;
        }
        self.mesh_view.links("").await
    }

    /// A configuration on disk with which the agent could not start again.
    async fn invalid_files(&self) -> Option<CheckReport> {
        let checking = async {
            self.reloader.check_files().await.err()?;
            tokio::time::sleep(REREAD_DELAY).await;
            self.reloader.check_files().await.err()
        };
        let error = tokio::time::timeout(READ_TIMEOUT, checking).await.ok()??;

        let ConfigProblem { location, key, cause, .. } = error.problems().first()?;
        let place = if key.is_empty() { location.to_string() } else { format!("{location}: {key}") };
        let found = format!("the agent could not start again: {place}: {cause}");
        Some(CheckReport::failed(
            "configuration",
            found,
            "fix it before a restart; `starling validate --restart` lists all errors",
        ))
    }

    /// Programs that other hosts can reach directly, which bypasses their policies. Not a warning: an external firewall
    /// may block the ports.
    fn policy_bypasses(&self) -> Option<CheckReport> {
        let programs = self.state.programs.all();
        let policies = self.state.proxy.inbound.services.policies();
        let has_policy = |service: &&starling_config::Service| policies.for_service(&service.name).is_some();
        let exposed = exposure::open_ports(programs.iter().filter(has_policy));

        let named = exposed.iter().map(|open| format!("{} (port {})", open.service, open.port));
        let found = format!("other hosts may reach {} around its policies", list(&named.collect::<Vec<_>>()));
        let ports = exposed.iter().fold(String::new(), |all, open| format!("{all} --shut {}", open.port));
        let command = self.state.capture.install_command();
        let hint = format!("let the program listen on 127.0.0.1, or close the port: `{command}{ports}`");
        (!exposed.is_empty()).then(|| CheckReport::new("policies", CheckState::Ok, found, hint))
    }

    /// Ports of `capture.shut` that are open, because the rules are missing.
    fn unblocked_ports(&self) -> Option<CheckReport> {
        let config = self.state.config.load();
        let open = config.capture.shut.iter().filter(|port| !capture::is_shut(**port));
        let open: Vec<String> = open.map(ToString::to_string).collect();
        let found = format!("capture.shut is not in effect for port {}", list(&open));
        (!open.is_empty()).then(|| CheckReport::warning("capture", found, self.state.capture.install_command()))
    }

    fn missing_host_setup(&self) -> Vec<CheckReport> {
        host_setup::check(&self.state.config.load(), self.state.capture.install_command())
    }

    /// Reports a configured or registered instance that is not offered, such as an earlier registration that now exceeds
    /// the limits. Other sources have their own checks.
    fn unpublished_services(&self) -> Option<CheckReport> {
        let refusals = self.registry.refusals();
        let has_own_check = [InstanceSource::Kubernetes, InstanceSource::Containers, InstanceSource::Links];
        let first = refusals.iter().find(|refusal| !has_own_check.contains(&refusal.source))?;
        Some(CheckReport::failed("services", format!("not all services can be published: {first}"), first.cause.hint()))
    }

    /// Probes again if the first members came up during the probe.
    async fn connectivity(&self, max_members: usize) -> Result<ConnectivityReport, MembershipError> {
        let first = self.state.membership.probe_members(max_members).await?;
        if first.up == 0 && self.state.others_up() > 0 {
            self.state.membership.probe_members(max_members).await
        } else {
            Ok(first)
        }
    }

    /// Keeps the `starling_check` gauges current. Never returns.
    pub(crate) async fn run_periodically(self: Arc<Self>) {
        // Unlike a reload, a restart with a changed configuration runs no `capture install`.
        if !self.missing_host_setup().is_empty() {
            traffic_capture::request_rules();
        }

        let mut delay = FIRST_CHECK_DELAY;
        loop {
            tokio::time::sleep(delay).await;
            delay = CHECK_INTERVAL;
            let reports = self.check_with(MAX_PERIODIC_PROBED_MEMBERS).await;
            self.publish_check(&reports);
        }
    }

    /// Publishes the worst result of each check.
    fn publish_check(&self, reports: &[CheckReport]) {
        let mut worst: BTreeMap<&str, CheckState> = BTreeMap::new();
        for CheckReport { check, state, .. } in reports {
            let known = worst.entry(check).or_insert(*state);
            *known = (*known).max(*state);
        }

        let mut published = self.published.lock();
        // Some checks only report failures. Reset their gauge when they report nothing.
        let gone: Vec<String> = published.iter().filter(|check| !worst.contains_key(&***check)).cloned().collect();
        self.state.proxy.telemetry.with(|| {
            for (check, state) in worst.iter().map(|(check, state)| ((*check).to_owned(), *state)) {
                metrics::gauge!("starling_check", "check" => check).set(f64::from(state as u8));
            }
            for check in gone {
                metrics::gauge!("starling_check", "check" => check).set(0.0);
            }
        });
        published.extend(worst.into_keys().map(str::to_owned));
    }

    fn member_counts(&self, view: &View, missing: &[SnapshotMember]) -> MemberCounts {
        let revocations = self.state.membership.documents().load().revocations();
        let down = |is_revoked: bool| {
            view.members
                .values()
                .filter(|member| member.state == GossipState::Down && revocations.has_key(member.id) == is_revoked)
                .map(|member| member.name.clone())
                .collect()
        };

        // The check `releases` names the outdated ones.
        let missing = missing.iter().filter(|member| !view.outdated.contains_key(&member.id));

        MemberCounts {
            listed: view.members.len(),
            up: self.state.others_up(),
            down: down(false),
            revoked: down(true),
            missing: missing.map(|member| format!("{} ({})", member.name, member.address.quic())).collect(),
        }
    }

    /// The last join attempt at each seed, without those that the member list explains: a member that is down does not
    /// respond, and one that is up has admitted this node. The seeds of a token may be retired, and nobody maintains that list.
    fn join_attempts(&self, view: &View, missing: &[SnapshotMember]) -> Vec<JoinAttempt> {
        // Whether the member at each address is up.
        let mut states: BTreeMap<SocketAddr, bool> =
            missing.iter().map(|member| (member.address.quic(), false)).collect();
        states.extend(view.members.values().map(|member| (member.address.quic(), member.state.is_up())));

        // An outdated node is no longer dialed, so its last result is stale. The check `releases` names it.
        let mut join_attempts = self.state.membership.join_attempts();
        join_attempts.retain(|attempt| attempt.address.is_none_or(|address| view.outdated_at(address).is_none()));

        if !self.state.is_alone() {
            let config = self.state.config.load();
            let is_from_token = config.mesh.seeds == stored_seeds(&config.identity.dir);
            join_attempts.retain(|attempt| {
                let up = attempt.address.and_then(|address| states.get(&address));
                match attempt.outcome {
                    JoinOutcome::Admitted => true,
                    JoinOutcome::Refused { .. } | JoinOutcome::Untrusted(_) => up != Some(&true),
                    JoinOutcome::Unreachable(_) => up.is_none() && !is_from_token,
                }
            });
        }
        join_attempts
    }

    async fn closed_ports(&self) -> ClosedPorts {
        let mut connects = JoinSet::new();
        let resolver = Arc::<Resolver>::default();
        let instances = self.state.proxy.inbound.services.all().into_iter();
        for instance in instances.filter(|instance| instance.readiness == Readiness::Ready) {
            // Skip a port whose health check has the result: databases count connections without a login as errors.
            let responds = instance.health_state() == HealthState::Healthy || instance.fails_but_responds();
            if (instance.health.is_some() && responds) || instance.application.import().is_some() {
                continue;
            }

            let resolver = Arc::clone(&resolver);
            connects.spawn(async move {
                let accepting = instance.application.accepts_connection(&resolver);
                let result = tokio::time::timeout(instance.application.connect_timeout(), accepting).await;
                let is_refusing = !matches!(result, Ok(Ok(())));
                is_refusing.then_some(instance)
            });
        }

        let mut closed = ClosedPorts::default();
        for endpoint in connects.join_all().await.into_iter().flatten() {
            let (_, further_port) = Port::split(endpoint.number);
            let is_needed = further_port.is_none()
                || endpoint.health.is_some()
                || endpoint.status.refused_call_within(REFUSED_CALL_WINDOW);
            let ports = if is_needed { &mut closed.needed } else { &mut closed.unused };
            ports.push(format!("{} at {}", endpoint.service, endpoint.application));
        }

        closed.needed.sort_unstable();
        closed.unused.sort_unstable();
        closed
    }

    fn missing_namespaces(&self) -> Vec<CheckReport> {
        let config = self.state.config.load();
        let listeners = self.state.listener_reports();
        let is_captured = |name: &str| listeners.iter().any(|listener| listener.name == name);

        let names = config.capture.namespaces.iter().map(bind::listener_name);
        let hint = "restart the agent once it exists; containers can join by label instead";
        names
            .filter(|name| !is_captured(name))
            .map(|name| {
                CheckReport::warning("ports", format!("{name} is off: the namespace was missing at the start"), hint)
            })
            .collect()
    }

    /// Services with a port whose endpoints are all unusable, or whose nodes are all down.
    async fn unavailable(&self) -> Vec<UnavailableService> {
        let now = Instant::now();
        let clusters = self.state.discovery.clusters.load_full();
        let mut unavailable: Vec<UnavailableService> =
            clusters.all().filter_map(|cluster| cluster.all_ports().find_map(|port| self.explain(port, now))).collect();

        let mut lost: BTreeMap<_, BTreeSet<String>> = BTreeMap::new();
        for endpoint in self.state.membership.lost_endpoints().await.unwrap_or_default() {
            lost.entry(endpoint.key.service).or_default().insert(endpoint.spiffe.node().to_owned());
        }
        for (service, nodes) in lost {
            if !clusters.has_service(&service) {
                unavailable.push(UnavailableService {
                    service,
                    reason: format!("its nodes are down: {}", list(&Vec::from_iter(nodes))),
                });
            }
        }

        for service in &self.state.proxy.settings.load().expected {
            let known = clusters.has_service(service)
                || self.state.discovery.is_only_routed(service)
                || unavailable.iter().any(|known| known.service == *service);
            if !known {
                let reason = "no node offers it, though a listener or an ingress leads to it".to_owned();
                unavailable.push(UnavailableService { service: service.clone(), reason });
            }
        }

        unavailable.sort_by(|a, b| a.service.cmp(&b.service));
        unavailable.dedup_by(|a, b| a.service == b.service);
        unavailable
    }

    fn explain(&self, cluster: &Cluster, now: Instant) -> Option<UnavailableService> {
        let endpoints = cluster.explain(|endpoint| service_reports::is_silent(&self.state, endpoint), now);
        // `None` if any endpoint is usable.
        let reasons: Option<Vec<String>> = endpoints
            .into_iter()
            .map(|explanation| {
                let failures = failures(&explanation);
                let id = EndpointId::from(&*explanation.endpoint);
                let is_spare = explanation.is_outside_subset;
                let endpoint = service_reports::endpoint(&self.state, explanation);
                match failures {
                    Some(failures) => Some(format!("{id} {failures}")),
                    None => (!endpoint.chosen && !is_spare).then(|| format!("{id} is {}", endpoint.state_text())),
                }
            })
            .collect();
        let reasons = reasons.filter(|reasons| !reasons.is_empty())?;
        Some(UnavailableService { service: cluster.service().clone(), reason: list(&reasons) })
    }
}

/// Describes the failures of an endpoint whose circuit breaker is open, or was until the last request. Such an endpoint
/// still gets requests if most endpoints of its service fail.
fn failures(Explanation { endpoint, stats, .. }: &Explanation) -> Option<String> {
    let is_failing = match stats.breaker {
        CircuitBreakerState::Closed => false,
        CircuitBreakerState::Open(_) => true,
        CircuitBreakerState::HalfOpen(_) => stats.recent.failed > 0,
    };
    let Trip { failed, observed } = stats.recent;
    (is_failing && endpoint.takes_calls()).then(|| match stats.consecutive_failures {
        0 | 1 => format!("failed {failed} of {observed} requests"),
        count => format!("failed {count} requests in a row"),
    })
}
