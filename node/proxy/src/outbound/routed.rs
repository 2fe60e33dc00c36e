//! A request for a service with routes or faults: its rule, the filters, the mirrors, the faults, and the backend.
//!
//! The parent is the service that the client called. A backend is a destination that a rule of the parent's route can
//! choose.

mod demotion;
mod fault;
mod mirror;
pub(super) mod other_ports;
mod outage;
mod own_response;
mod parent_policy;
mod user_key;

use std::ops::ControlFlow::{self, Break, Continue};
use std::sync::Arc;
use std::time::Instant;

use http::{HeaderValue, Uri};
use starling_balancing::recovery::{Failover, OtherBackend};
use starling_balancing::{Availability, Cluster, Clusters, KeyHash, endpoint_tag, is_safe};
use starling_http::error_response::ErrorFormat;
use starling_http::{Failure, RequestHead};
use starling_proto::{Endpoint, ErrorCode, Known, Protocol};
use starling_routes::{
    Backend, Choice, ChoiceError, ChoiceOptions, Fault, Filter, Mirror, Redirect, Request, Rewrite, Route, RouteResult,
    RouteTable, Rule, Selection, ServiceRoutes, StickyKey, baggage, remove_connection_options,
};
use starling_telemetry::RequestObserver;

pub(super) use self::outage::wait_out_outage;
use self::own_response::OwnResponse;
pub(super) use self::parent_policy::deny;
use self::user_key::UserKey;
use crate::out_of_line;
use crate::outbound::call::{Call, Forwarded, Target, replayable};
use crate::outbound::pods::headless::HeadlessCall;
use crate::outbound::request_body::RequestBody;
use crate::outbound::response::ProxyResponse;
use crate::outbound::{Caller, Destination, request_head, session};
use crate::shared_routes::RoutesInEffect;

/// The decision of the routes on a request.
pub(super) enum Decision<'r> {
    /// The rule has no filters and the service no faults, so the backend is already chosen.
    FastPath(RoutedRequest<'r>, Result<Choice, ChoiceError>),
    SlowPath(SlowPath<'r>),
    /// The policies of the called service deny the request.
    Denied(starling_policy::Decision),
}

/// A request that has filters or faults, or no rule.
pub(super) struct SlowPath<'r> {
    call: &'r Call<'r>,
    table: &'r RouteTable,
    selection: Selection<'r>,
    faults: &'r [Arc<Fault>],
}

/// Decides on a request for a service that has routes or faults, that no node offers, or for one instance.
/// `parent`: the cluster of its port.
pub(super) fn decide<'r>(
    call: &'r Call<'r>,
    table: &'r RoutesInEffect,
    clusters: &Clusters,
    parent: Option<&Arc<Cluster>>,
    head: &RequestHead,
) -> Decision<'r> {
    table.count_for_trials(&call.to.service);
    let routes = table.service(&call.to.service);
    let faults = routes.map_or(&[][..], |routes| routes.faults());
    let selection = select(call, routes, clusters, parent, head);

    if let Selection::Rule(route, index) = selection
        && let Some(denial) = parent_policy::denial(call, &route.rules[index], clusters, head)
    {
        return Decision::Denied(denial);
    }

    match selection {
        Selection::Rule(route, index) if route.rules[index].filters.is_empty() && faults.is_empty() => {
            let request = RoutedRequest::new(call, table, route, index);
            let choice = request.choose_among(clusters, parent, head, None, call.started);
            Decision::FastPath(request, choice)
        }
        selection => Decision::SlowPath(SlowPath { call, table, selection, faults }),
    }
}

#[inline]
fn select<'r>(
    call: &Call<'_>,
    routes: Option<&'r ServiceRoutes>,
    clusters: &Clusters,
    parent: Option<&Arc<Cluster>>,
    head: &RequestHead,
) -> Selection<'r> {
    let (Some(routes), None) = (routes, &call.to.pin) else { return Selection::Service };

    with_request(call.caller, call.error_format, head, |request| match parent {
        Some(cluster) => select_at(routes, clusters, cluster, request),
        None => routes.select_unoffered(request, call.to.port),
    })
}

/// The rule for a request to the port of this cluster.
#[inline]
pub(super) fn select_at<'r>(
    routes: &'r ServiceRoutes,
    clusters: &Clusters,
    cluster: &Arc<Cluster>,
    request: &Request<'_>,
) -> Selection<'r> {
    let Some(port) = cluster.further_port() else { return routes.select(request, |port| cluster.has_port(port)) };

    match routes.select_at(request, port.number) {
        Selection::Service => other_ports::select(routes, clusters, cluster),
        selection => selection,
    }
}

impl SlowPath<'_> {
    /// Sends the request, unless a filter or a fault responds.
    pub(super) async fn run(
        self,
        head: &mut RequestHead,
        body: RequestBody,
        observer: RequestObserver,
    ) -> ProxyResponse {
        let Self { call, table, selection, faults } = self;
        match selection {
            Selection::Rule(route, index) => {
                let request = RoutedRequest::new(call, table, route, index);
                request.filter_and_forward(faults, head, body, observer).await
            }
            Selection::NoMatch => {
                let detail = format!("no rule of the routes of {} matches the request", call.to.service);
                call.fail(observer, &Failure::new(ErrorCode::NoRoute, detail))
            }
            Selection::Service => send_without_rule(call, faults, head, body, observer).await,
        }
    }
}

async fn send_without_rule(
    call: &Call<'_>,
    faults: &[Arc<Fault>],
    head: &RequestHead,
    body: RequestBody,
    mut observer: RequestObserver,
) -> ProxyResponse {
    let state = &call.context.state;
    let headless = HeadlessCall::new(call, head);
    let cluster = match headless.as_ref().and_then(HeadlessCall::any_cluster) {
        Some(cluster) => cluster,
        None => match wait_for_cluster(call, head).await {
            Ok(cluster) => cluster,
            Err(failure) => return call.fail(observer, &failure),
        },
    };

    for fault in faults {
        if let Break(end) = fault::inject(call, fault, || call.deadline(&cluster, None, head)).await {
            return end.respond(call, observer);
        }
    }

    let body = replayable(body, &mut observer);
    if let Some(headless) = headless {
        return Box::pin(headless.forward(cluster, head, body, observer)).await;
    }

    // Endpoints may have changed during a delay.
    let cluster = call.to.cluster(&state.discovery.clusters.load(), Protocol::Http).unwrap_or(cluster);
    call.forward(Target::service(call.to, cluster), head, body, observer).await.into_response()
}

/// The endpoints of the called service. Waits if it has just lost the last one, and few calls wait already.
async fn wait_for_cluster(call: &Call<'_>, head: &RequestHead) -> Result<Arc<Cluster>, Failure> {
    let mut place = None;
    let wait_limits = |departed: &Endpoint| {
        place = call.context.outage_waits.try_acquire().ok();
        call.wait_limits_for(departed, None, head).only_if(place.is_some())
    };
    call.context.state.discovery.cluster(call.to, Protocol::Http, wait_limits).await
}

pub(super) fn with_request<T>(
    caller: &Caller,
    format: ErrorFormat,
    head: &RequestHead,
    read: impl FnOnce(&Request<'_>) -> T,
) -> T {
    read(&Request {
        caller: caller.source.as_ref(),
        method: head.method.as_str(),
        target: &head.target(),
        authority: head.target_authority(),
        headers: &head.headers,
        is_grpc: format == ErrorFormat::Grpc,
    })
}

/// A request with its rule.
pub(super) struct RoutedRequest<'r> {
    call: &'r Call<'r>,
    table: &'r RouteTable,
    route: &'r Route,
    rule: &'r Rule,
    /// A new key for the user, used if the request carries none.
    new_key: Option<u128>,
}

impl<'r> RoutedRequest<'r> {
    #[inline]
    fn new(call: &'r Call<'r>, table: &'r RouteTable, route: &'r Route, index: usize) -> Self {
        Self { call, table, route, rule: &route.rules[index], new_key: user_key::new_key(call, route) }
    }

    /// Applies the filters of the rule and the faults of the service, and then forwards the request.
    async fn filter_and_forward(
        &self,
        faults: &[Arc<Fault>],
        head: &mut RequestHead,
        mut body: RequestBody,
        mut observer: RequestObserver,
    ) -> ProxyResponse {
        let mut flow = self.apply(&self.rule.filters, head, Some(&mut body)).await;
        for fault in faults {
            if flow.is_continue() {
                flow = fault::inject(self.call, fault, || self.deadline(head)).await;
            }
        }
        let mut response = match flow {
            Continue(()) => self.forward(head, body, observer, self.choose(head, None)).await,
            Break(end) => {
                observer.on_backend(&self.rule.counts, &self.call.to.service);
                end.respond(self.call, observer)
            }
        };
        modify_response(&self.rule.filters, &mut response);
        response
    }

    /// Applies the filters of the rule or of a backend to the request. `body`: `None` after a failover.
    async fn apply(
        &self,
        filters: &[Filter<Backend>],
        head: &mut RequestHead,
        mut body: Option<&mut RequestBody>,
    ) -> ControlFlow<OwnResponse> {
        for filter in filters {
            match filter {
                Filter::RequestHeaders(modifier) => modifier.apply(&mut head.headers),
                Filter::ResponseHeaders(_) => {}
                Filter::Rewrite(rewrite) => self::rewrite(rewrite, head),
                Filter::Redirect(redirect) => return Break(self.redirect(redirect, head)),
                Filter::Mirror(mirror) => self.mirror(mirror, head, body.as_deref_mut()),
                Filter::Fault(name) => {
                    // Skip a fault that also names the service: it is applied with the service's faults, and would hit
                    // twice.
                    let fault = self.table.fault(&self.route.name.namespace, name);
                    if let Some(fault) = fault.filter(|fault| !fault.services.contains(&self.call.to.service)) {
                        fault::inject(self.call, fault, || self.deadline(head)).await?;
                    }
                }
            }
        }
        Continue(())
    }

    fn redirect(&self, redirect: &Redirect, head: &RequestHead) -> OwnResponse {
        let host = request_head::authority(self.call.context, self.call.to, head);
        let location = with_request(self.call.caller, self.call.error_format, head, |request| {
            redirect.location(&Request { authority: Some(&host), ..*request })
        });
        match HeaderValue::from_bytes(&location) {
            Ok(location) => OwnResponse::Redirect(redirect.status, location),
            Err(_) => OwnResponse::Error(Failure::new(ErrorCode::BadRequest, "the target has a control character")),
        }
    }

    fn mirror(&self, mirror: &Mirror<Backend>, head: &RequestHead, body: Option<&mut RequestBody>) {
        if self.call.may_use(&mirror.backend) && mirror.is_drawn(&mut *self.call.context.rng()) {
            mirror::send(self.call, &mirror.backend, head, body);
        }
    }

    /// The deadline that the request would have at the first backend that has instances.
    fn deadline(&self, head: &RequestHead) -> Option<Instant> {
        let clusters = self.call.context.state.discovery.clusters.load();
        let now = Instant::now();
        let parent = self.call.to.pool(&clusters);
        let cluster =
            (0..self.rule.backends.len()).find_map(|index| self.rule.cluster_of(index, parent, &clusters, now))?;
        self.call.deadline(&cluster, Some(&self.rule.settings), head)
    }

    fn choose(&self, head: &RequestHead, failed: Option<usize>) -> Result<Choice, ChoiceError> {
        let clusters = self.call.context.state.discovery.clusters.load();
        self.choose_among(&clusters, self.call.to.pool(&clusters), head, failed, Instant::now())
    }

    /// Whether a failover from the backend with this index would lead to one that can serve.
    fn other_backend(&self, head: &RequestHead, index: usize) -> OtherBackend {
        if !self.rule.has_failover {
            return OtherBackend::None;
        }

        let now = Instant::now();
        let is_unreachable =
            |endpoint: &Endpoint| self.call.context.pool.status(&endpoint.spiffe, now).is_unreachable();
        let is_usable = self.choose(head, Some(index)).is_ok_and(|other| {
            other.index != index && other.cluster.availability(is_unreachable, now) == Availability::Usable
        });
        if is_usable { OtherBackend::Usable } else { OtherBackend::Unusable }
    }

    fn choose_among(
        &self,
        clusters: &Clusters,
        parent_cluster: Option<&Arc<Cluster>>,
        head: &RequestHead,
        failed: Option<usize>,
        now: Instant,
    ) -> Result<Choice, ChoiceError> {
        let Call { context, caller, to, hop, .. } = *self.call;
        let sent = UserKey::read(self.call, self.route, &head.headers);
        let user = sent.map(|sent| sent.hash).or_else(|| self.new_key.map(user_key::hash_of_new));

        let affinity = self.route.affinity.as_ref();
        // Several calls that an entry service makes for one request get the same version.
        let follows_trace = affinity.is_some() && hop.parent.is_some() && user.is_none();
        let trace = follows_trace.then(|| KeyHash::of(&hop.context.trace_id().text()));

        let options = ChoiceOptions {
            parent: &to.service,
            caller: caller.source.as_ref(),
            is_transit: &|backend| self.call.is_transit(backend),
            clusters,
            parent_cluster,
            is_unreachable: &|endpoint: &Endpoint| context.pool.status(&endpoint.spiffe, now).is_unreachable(),
            key: user.map(|user| self.route.sticky_key(user)).or(trace.map(StickyKey::Release)),
            version: self
                .version_of_session(clusters, parent_cluster, head, now)
                .or_else(|| baggage::get(&head.headers, affinity?.as_bytes())),
            is_safe: is_safe(head.method.as_str()),
            failed,
            now,
        };
        self.rule.choose(&options, &mut *context.rng())
    }

    /// The version of the instance that holds the session of a request, in a service with `split_by`.
    #[inline]
    fn version_of_session(
        &self,
        clusters: &Clusters,
        parent: Option<&Arc<Cluster>>,
        head: &RequestHead,
        now: Instant,
    ) -> Option<&[u8]> {
        if !head.headers.contains(Known::Cookie) {
            return None;
        }

        let holds_session = |backend: &&Backend| {
            backend.cluster(parent, clusters, now).is_some_and(|cluster| {
                let keys = cluster.split_by().map_or(&[][..], |split_by| split_by.keys());
                let tag = keys.iter().find_map(|key| session::named_endpoint(key, &head.headers));
                tag.is_some_and(|tag| cluster.entries().iter().any(|entry| endpoint_tag(entry.endpoint()) == tag))
            })
        };
        let backend = self.rule.backends.iter().filter(|backend| backend.weight > 0).find(holds_session)?;
        Some(backend.version(&self.call.to.service).as_bytes())
    }

    /// Waits for a backend whose nodes are unreachable, or whose last instance may just restart. Otherwise returns the last
    /// resort, or the error for the client.
    async fn wait_for_backend(
        &self,
        mut chosen: Result<Choice, ChoiceError>,
        head: &RequestHead,
        mut failed: Option<usize>,
    ) -> Result<Choice, Failure> {
        match wait_out_outage(self.call, head).await {
            Ok(false) => {}
            Ok(true) => {
                failed = None;
                chosen = self.choose(head, None);
            }
            // A demoted version serves once the wait for the others is over.
            Err(failure) => {
                return self.choose(head, failed).ok().filter(|choice| self.rule.is_demoted(choice)).ok_or(failure);
            }
        }

        let choice = self.wait_for_instance(chosen, head, failed).await?;
        if self.rule.is_demoted(&choice) {
            return Ok(self.wait_for_preferred(choice, head).await);
        }
        Ok(choice)
    }

    /// Waits if no backend has an instance, and one has just left.
    async fn wait_for_instance(
        &self,
        chosen: Result<Choice, ChoiceError>,
        head: &RequestHead,
        failed: Option<usize>,
    ) -> Result<Choice, Failure> {
        let error = match chosen {
            Ok(choice) => return Ok(choice),
            Err(error) => error,
        };

        let state = &self.call.context.state;
        let name = &self.route.name;
        let backend = match error {
            ChoiceError::NoInstance(index) => match self.former_backend(index) {
                Some(choice) => return Ok(choice),
                None => &self.rule.backends[index],
            },
            ChoiceError::NoBackend => {
                let detail = format!("the rule of {name} has no backend with a weight above 0");
                return Err(Failure::new(ErrorCode::NoBackend, detail));
            }
            ChoiceError::Forbidden
                if self.rule.backends.iter().any(|backend| self.call.is_transit(&backend.service)) =>
            {
                return Err(Failure::new(ErrorCode::NoEndpoint, format!("{name} leads only to linked meshes")));
            }
            ChoiceError::Forbidden => {
                let detail = format!("the signer of {name} may not send callers of other namespaces to its backend");
                return Err(Failure::new(ErrorCode::Denied, detail));
            }
        };

        let parent = &self.call.to.service;
        let services = self.rule.backends.iter().map(|backend| &backend.service).chain([parent]);
        let place = self.call.context.outage_waits.try_acquire();
        let wait_limits = |departed: &Endpoint| {
            self.call.wait_limits_for(departed, Some(&self.rule.settings), head).only_if(place.is_ok())
        };
        let until = state.discovery.return_deadline_of_any(services, wait_limits);

        let choose = || self.choose(head, failed).ok();
        if let Some(choice) = state.discovery.wait_for_endpoint(until, choose).await {
            return Ok(choice);
        }

        let is_version =
            backend.version_label(parent).is_some() && state.discovery.clusters.load().cluster(parent).is_some();
        let code = if is_version { ErrorCode::NoEndpoint } else { ErrorCode::NoSuchService };
        Err(Failure::new(code, format!("{name} leads to {backend}, which has no instance on that port")))
    }

    /// The pods of a backend that have just left the mesh, for a call to a cluster IP.
    fn former_backend(&self, index: usize) -> Option<Choice> {
        let Call { context, to, .. } = *self.call;
        to.called_address.as_ref()?;

        let backend = &self.rule.backends[index];
        let now = Instant::now();
        let clusters = context.state.discovery.former_clusters(&[&backend.service, &to.service], now);
        let cluster = Arc::clone(backend.cluster(to.pool(&clusters), &clusters, now)?);
        Some(Choice { index, cluster, is_probe: false, may_fail_over: false, is_last_resort: true })
    }

    /// Sends the request to the chosen backend, and to a second one if that cannot be reached or hangs.
    pub(super) async fn forward(
        &self,
        head: &RequestHead,
        body: RequestBody,
        mut observer: RequestObserver,
        mut chosen: Result<Choice, ChoiceError>,
    ) -> ProxyResponse {
        let Self { call, rule, .. } = *self;
        let mut unread_body = Some(body);
        let mut body = None;
        let mut failed = None;

        loop {
            let choice = match chosen {
                Ok(choice) if !choice.is_last_resort => choice,
                _ => match out_of_line(|| self.wait_for_backend(chosen, head, failed)).await {
                    Ok(choice) => choice,
                    Err(failure) => {
                        observer
                            .on_backend(failed.map_or(&rule.counts, |at| &rule.backends[at].counts), &call.to.service);
                        return call.fail(observer, &failure);
                    }
                },
            };

            let Choice { index, cluster, is_probe, may_fail_over, .. } = choice;
            let backend = &rule.backends[index];
            if let Some(failed) = failed.filter(|failed| *failed != index) {
                rule.backends[failed].counts.add(RouteResult::Failover);
            }

            // A version has the service name of its parent. Use the call's copy of that name, which compares faster.
            let service = if cluster.version().is_some() { &call.to.service } else { cluster.service() };
            let to = Destination::new(service.clone(), backend.port_for(&cluster));
            observer.on_backend(rule.counts_of(index), &to.service);

            // The original stays as it is, for a failover.
            let mut changed = self.with_version(backend, head);
            if !backend.filters.is_empty() {
                let changed = changed.get_or_insert_with(|| Box::new(head.clone()));
                if let Break(end) = out_of_line(|| self.apply(&backend.filters, changed, unread_body.as_mut())).await {
                    let mut response = end.respond(call, observer);
                    modify_response(&backend.filters, &mut response);
                    return response;
                }
            }

            if let Some(unread_body) = unread_body.take() {
                body = replayable(unread_body, &mut observer);
            }

            let other_backend = || self.other_backend(head, index);
            let failover = may_fail_over.then_some(Failover { is_probe });
            let settings = (rule.has_settings || to.service != call.to.service).then_some(&rule.settings);
            let target =
                Target { to: &to, cluster, settings, failover, other_backend: &other_backend, is_mirrored: false };

            let error = match call.forward(target, changed.as_deref().unwrap_or(head), body.clone(), observer).await {
                Forwarded::Response(mut response) => {
                    if let Some(new_key) = self.new_key {
                        let sent = UserKey::read(call, self.route, &head.headers);
                        response.edit_headers(|headers| user_key::set_cookies(self.route, sent, new_key, headers));
                    }
                    modify_response(&backend.filters, &mut response);
                    return response;
                }
                Forwarded::FailOver(returned, error) => {
                    observer = returned;
                    error
                }
            };

            failed = Some(index);
            chosen = self.choose(head, failed);
            if let Ok(preferred) = &chosen
                && preferred.index == index
                && let Some(choice) = out_of_line(|| self.choose_after_refusal(preferred, error, head)).await
            {
                chosen = Ok(choice);
            }
        }
    }

    /// The request with the version of this backend in its `baggage`, if this is the first split of its release.
    #[inline]
    fn with_version(&self, backend: &Backend, head: &RequestHead) -> Option<Box<RequestHead>> {
        let name =
            self.route.affinity.as_ref().filter(|name| baggage::get(&head.headers, name.as_bytes()).is_none())?;
        let mut head = Box::new(head.clone());
        remove_connection_options(&mut head.headers);
        baggage::add_missing(
            &mut head.headers,
            format!("{name}={}", backend.version(&self.call.to.service)).as_bytes(),
        );
        Some(head)
    }
}

fn rewrite(rewrite: &Rewrite, head: &mut RequestHead) {
    if let Some(target) = rewrite.target(&head.target()) {
        let original = head.target().into_owned();
        head.original_target.get_or_insert(original.into());
        head.raw_target = Some(target.into());
    }
    if let Some(hostname) = &rewrite.hostname {
        // The authority of the target would take precedence.
        head.uri = head.uri.path_and_query().cloned().map_or_default(Uri::from);
        head.headers.set(Known::Host, hostname);
    }
}

fn modify_response(filters: &[Filter<Backend>], response: &mut ProxyResponse) {
    for filter in filters {
        if let Filter::ResponseHeaders(modifier) = filter {
            response.edit_headers(|headers| modifier.apply(headers));
        }
    }
}
