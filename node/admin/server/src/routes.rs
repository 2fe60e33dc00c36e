//! The routes of the admin API and of the files of the dashboard, and which listener serves which.

use std::net::IpAddr;
use std::sync::Arc;

use axum::Router;
use axum::body::{Body, Bytes};
use axum::extract::{DefaultBodyLimit, Extension, Path, Query, Request, State};
use axum::http::{HeaderMap, StatusCode, Uri, header};
use axum::middleware::{self, Next};
use axum::response::{IntoResponse, Json, Response};
use axum::routing::{get, post, put};
use http_body_util::BodyExt;
use hyper::service::Service as _;
use hyper_util::service::TowerToHyperService;
use serde::{Deserialize, Serialize};
use starling_admin::{
    BREAKDOWN_PATH, BreakdownQuery, DocumentsPart, ErrorResponse, ForceLeaveError, Found, InstancePortReport,
    KeyringError, LOGS_PATH, PATHS_PATH, REQUESTS_PATH, ReloadError, RemoteError, RemoteRequest, RemoteResponse,
    ServiceChange,
};
use starling_dashboard::{CONTENT_SECURITY_POLICY, FILES, PageQuery};
use starling_documents::{CERTIFICATES_PATH, TRIALS_PATH, VERSION_PATHS_PATH};
use starling_history::{Dimension, HOUR, QuotaQuery, TimelineQuery};
use starling_proto::ServiceName;

use crate::Source;
use crate::mesh_view::{LIVE_SECONDS, MeshView};
use crate::prometheus::{InstanceFilter, NodesQuery, TargetGroup};

/// Maximum size of signed documents in a request, in bytes.
const MAX_DOCUMENTS_BYTES: usize = 64 << 20;
/// A change has less than a kilobyte.
const MAX_KEYRING_BYTES: usize = 16 << 10;

/// The clients of a listener, which determine its routes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Access {
    /// Users who may open the socket: all routes.
    UnixSocket,
    /// Local programs: read-only, without documents.
    Loopback,
    /// Any host: monitoring only.
    Public,
    /// Administrators at other nodes.
    Remote,
}

pub(crate) fn router(source: Node, access: Access) -> Router {
    let monitoring =
        Router::new().route("/metrics", get(metrics)).route("/live", get(live)).route("/ready", get(ready));
    let api = Router::new()
        .route("/v1/status", get(status))
        .route("/v1/members", get(|State(node): State<Node>| async move { Json(node.members()) }))
        .route("/v1/members/missing", get(|State(node): State<Node>| async move { Json(node.missing_members().await) }))
        .route("/v1/members/watch", get(watch))
        .route("/v1/pods", get(|State(node): State<Node>| async move { Json(node.pods()) }))
        .route("/v1/ports", get(ports))
        .route("/v1/services", get(services))
        .route("/v1/stat", get(|State(node): State<Node>| async move { Json(node.routes()) }))
        .route("/v1/keyring", get(keyring))
        .route("/v1/identity", get(|State(node): State<Node>| async move { Json(node.identity()) }))
        .route("/v1/endpoints/{service}", get(endpoints))
        .route("/v1/why/{service}", get(why))
        .route("/v1/usage/{service}", get(usage))
        .route("/v1/prometheus/nodes", get(node_targets))
        .route("/v1/prometheus/instances", get(instance_targets))
        .route("/v1/check", get(check));

    let view = {
        let source = Arc::clone(&source);
        move || source.mesh_view()
    };
    // An administrator at another node gets no mesh routes and no dashboard, because that node serves them itself.
    let api = if access == Access::Remote { api } else { api.merge(mesh_routes(view)).merge(dashboard_files()) };

    // Not for local programs: policies would show them which requests are allowed.
    let for_administrators = || {
        let tokens = get(|State(node): State<Node>| async move { Json(node.tokens().await) });
        let certificates = get(|State(node): State<Node>| async move { Json(node.seen_certificates()) });
        let requests = get(|State(node): State<Node>, Query(query)| async move { Json(node.requests(query).await) });
        let logs = get(|State(node): State<Node>, Query(query)| async move { Json(node.logs(query).await) });
        Router::new()
            .route(REQUESTS_PATH, requests)
            .route(LOGS_PATH, logs)
            .route(PATHS_PATH, get(paths))
            .route(VERSION_PATHS_PATH, get(version_paths))
            .route("/v1/documents", get(documents))
            .route("/v1/tokens", tokens)
            .route("/v1/exposure", get(|State(node): State<Node>| async move { Json(node.exposure()) }))
            .route("/v1/homes", get(|State(node): State<Node>| async move { Json(node.homes()) }))
            .route("/v1/calls", get(calls))
            .route("/v1/links/{caller}", get(links_for))
            .route(TRIALS_PATH, get(trials))
            .route(CERTIFICATES_PATH, certificates)
    };

    let api = match access {
        Access::UnixSocket => api
            .merge(for_administrators())
            .route("/v1/force-leave/{member}", post(force_leave))
            .route("/v1/keyring", post(change_keyring).layer(DefaultBodyLimit::max(MAX_KEYRING_BYTES)))
            .route("/v1/keyring/keys", get(group_keys))
            .route("/v1/identity/renew", post(renew))
            .route("/v1/identity/enroller", post(prepare_enroller))
            .route("/v1/documents", post(add_documents).layer(DefaultBodyLimit::max(MAX_DOCUMENTS_BYTES)))
            .route("/v1/remote/{member}", post(read_remote))
            .route("/v1/services/{service}", put(register).delete(deregister))
            .route("/v1/drain", post(drain))
            .route("/v1/reload", post(reload)),
        Access::Remote => api.merge(for_administrators()),
        Access::Loopback | Access::Public => api,
    };

    let api = api.layer(middleware::from_fn_with_state(Arc::clone(&source), require_live));
    let api = match access {
        Access::UnixSocket | Access::Remote => api,
        Access::Loopback => api.layer(middleware::from_fn(require_local_host)),
        Access::Public => api.layer(middleware::from_fn(deny_public)),
    };

    monitoring.merge(api).fallback(not_found).method_not_allowed_fallback(not_allowed).with_state(source)
}

/// The namespaces that a remote administrator is limited to; `None`: all.
#[derive(Clone)]
struct ReadableNamespaces(Option<Vec<String>>);

async fn calls(State(node): State<Node>, readable: Option<Extension<ReadableNamespaces>>) -> Response {
    let mut report = node.calls();
    if let Some(Extension(ReadableNamespaces(Some(namespaces)))) = readable {
        report.calls.retain(|call| namespaces.iter().any(|namespace| namespace == call.dst.namespace()));
        report.direct.calls.retain(|call| namespaces.iter().any(|namespace| namespace == call.dst.namespace()));
    }

    Json(report).into_response()
}

async fn links_for(State(node): State<Node>, Path(caller): Path<ServiceName>) -> impl IntoResponse {
    Json(node.mesh_view().links(&caller.to_string()).await)
}

async fn paths(State(node): State<Node>, Query(query): Query<BreakdownQuery>) -> impl IntoResponse {
    Json(Found::complete(node.paths(&query.service, query.since.unwrap_or(LIVE_SECONDS))))
}

async fn version_paths(
    State(node): State<Node>,
    Query(BreakdownQuery { service, since, .. }): Query<BreakdownQuery>,
    readable: Option<Extension<ReadableNamespaces>>,
) -> Response {
    if let Some(Extension(ReadableNamespaces(Some(namespaces)))) = readable
        && !namespaces.iter().any(|namespace| namespace == service.namespace())
    {
        return error_response(StatusCode::FORBIDDEN, format!("this key may not read the paths of {service}"), "");
    }

    Json(Found::complete(node.version_paths(&service, since.unwrap_or(LIVE_SECONDS)))).into_response()
}

/// Length of a period in seconds.
#[derive(Debug, Deserialize)]
struct SinceQuery {
    since: Option<u64>,
}

/// The routes below `/v1/mesh`: data about the whole mesh that every member may read.
pub fn mesh_routes<S>(view: impl Fn() -> Arc<MeshView> + Send + Sync + 'static) -> Router<S> {
    type View = State<Arc<dyn Fn() -> Arc<MeshView> + Send + Sync>>;
    let page = |State(view): View, Query(query): Query<PageQuery>| async move {
        ([(header::CONTENT_TYPE, "application/json")], view().page(query).await)
    };
    let stats = |State(view): View, Query(SinceQuery { since })| async move {
        Json(view().mesh(since.unwrap_or(LIVE_SECONDS)).await.stats())
    };
    let events = |State(view): View, Query(SinceQuery { since })| async move {
        Json(view().mesh(LIVE_SECONDS).await.events(since.unwrap_or(HOUR)))
    };
    let faults = |State(view): View, Query(all): Query<Vec<(String, String)>>| async move {
        let node = all.iter().find(|(key, _)| key == "node").map(|(_, name)| name.as_str());
        Json(view().faults(node).await)
    };
    let timeline = |State(view): View, Query(SinceQuery { since }), Query(all): Query<Vec<(String, String)>>| async move {
        let values = |key: &str| all.iter().filter(|(name, _)| name == key).map(|(_, value)| value.clone()).collect();
        let services: Vec<_> = values("service");
        let nodes: Vec<_> = values("node");
        Json(view().timeline(TimelineQuery { since: since.unwrap_or(LIVE_SECONDS), services }, &nodes).await)
    };
    let attempts = |State(view): View, Path(service): Path<String>, Query(SinceQuery { since })| async move {
        Json(view().attempts(&service, since.unwrap_or(LIVE_SECONDS)).await)
    };
    let breakdown = |State(view): View, Query(BreakdownQuery { service, by, since })| async move {
        if by == Dimension::Path {
            return error_response(
                StatusCode::NOT_FOUND,
                "members do not share paths",
                "use `starling stat --by path`",
            );
        }
        Json(view().breakdown(&service.to_string(), by, since.unwrap_or(LIVE_SECONDS)).await).into_response()
    };

    let callers = |State(view): View, Path(service): Path<String>| async move { Json(view().callers(&service).await) };
    let links = |State(view): View| async move { Json(view().links("").await) };

    Router::new()
        .route("/v1/mesh", get(page))
        .route("/v1/mesh/stat", get(stats))
        .route("/v1/mesh/timeline", get(timeline))
        .route(BREAKDOWN_PATH, get(breakdown))
        .route("/v1/mesh/callers/{service}", get(callers))
        .route("/v1/mesh/attempts/{service}", get(attempts))
        .route("/v1/mesh/links", get(links))
        .route("/v1/mesh/events", get(events))
        .route("/v1/mesh/faults", get(faults))
        .with_state(Arc::new(view))
}

/// Responds with 503 while gossip is blocked: the view of the mesh is then outdated, and nothing can be changed.
async fn require_live(State(node): State<Node>, request: Request, next: Next) -> Response {
    match node.live() {
        Ok(()) => next.run(request).await,
        Err(reason) => error_response(
            StatusCode::SERVICE_UNAVAILABLE,
            format!("the node is not live: {reason}"),
            "its log shows details; a restart may help",
        ),
    }
}

async fn metrics(State(node): State<Node>, headers: HeaderMap) -> impl IntoResponse {
    let accept = headers.get(header::ACCEPT).and_then(|accept| accept.to_str().ok()).unwrap_or_default();
    let weight = |kind: &str| {
        let ranges = accept.split(',').filter(|range| range.trim().starts_with(kind));
        let weights =
            ranges.map(|range| range.split(';').find_map(|part| part.trim().strip_prefix("q=")?.parse().ok()));
        weights.map(|weight| weight.unwrap_or(1.0)).fold(0.0, f32::max)
    };

    let is_open_metrics = weight("application/openmetrics-text") > weight("text/plain");
    let kind = if is_open_metrics {
        "application/openmetrics-text; version=1.0.0; charset=utf-8"
    } else {
        "text/plain; version=0.0.4; charset=utf-8"
    };
    ([(header::CONTENT_TYPE, kind), (header::VARY, "accept")], node.metrics(is_open_metrics))
}

async fn live(State(node): State<Node>) -> Response {
    probe(node.live(), "live")
}

async fn ready(State(node): State<Node>) -> Response {
    match node.live() {
        Ok(()) => probe(node.ready(), "ready"),
        blocked => probe(blocked, "live"),
    }
}

fn probe(result: Result<(), String>, name: &str) -> Response {
    match result {
        Ok(()) => format!("{name}\n").into_response(),
        Err(why) => (StatusCode::SERVICE_UNAVAILABLE, format!("not {name}: {why}\n")).into_response(),
    }
}

async fn status(State(node): State<Node>) -> impl IntoResponse {
    let mut report = node.status();
    report.not_ready = node.ready().err();
    Json(report)
}

#[derive(Debug, Deserialize)]
struct ServicesQuery {
    /// Off by default, because other clients take each listed name as offered by a node.
    #[serde(default)]
    routed: bool,
}

async fn services(State(node): State<Node>, Query(query): Query<ServicesQuery>) -> impl IntoResponse {
    Json(if query.routed { node.services_with_routed() } else { node.services() })
}

async fn ports(State(node): State<Node>) -> Json<Vec<InstancePortReport>> {
    let mut ports = Vec::new();
    for service in node.services() {
        for instance in node.endpoints(&service.name).unwrap_or_default() {
            ports.extend(InstancePortReport::all_of(&service, &instance));
        }
    }
    Json(ports)
}

async fn endpoints(State(node): State<Node>, Path(service): Path<String>) -> Response {
    service_response(&node, &service, |name| node.endpoints(name)).await
}

async fn why(State(node): State<Node>, Path(service): Path<String>) -> Response {
    service_response(&node, &service, |name| node.why(name)).await
}

async fn service_response<T: Serialize>(
    node: &Node,
    service: &str,
    report: impl FnOnce(&ServiceName) -> Option<T>,
) -> Response {
    let name: ServiceName = match service.parse() {
        Ok(name) => name,
        Err(error) => return error_response(StatusCode::BAD_REQUEST, format!("{error}"), ""),
    };

    node.wait_while_loading(&name).await;
    match report(&name) {
        Some(report) => Json(report).into_response(),
        None => error_response(
            StatusCode::NOT_FOUND,
            format!("no node offers '{name}'"),
            "`starling services` lists all services",
        ),
    }
}

async fn node_targets(State(node): State<Node>, Query(query): Query<NodesQuery>) -> Response {
    targets_response(node.inventory().await.map(|inventory| inventory.node_targets(&query)))
}

async fn instance_targets(State(node): State<Node>, Query(query): Query<Vec<(String, String)>>) -> Response {
    match InstanceFilter::parse(query) {
        Ok(filter) => targets_response(node.inventory().await.map(|inventory| inventory.instance_targets(&filter))),
        Err(error) => error_response(StatusCode::BAD_REQUEST, error, "filter with service=NAME and port=NAME"),
    }
}

/// Responds with the targets, or with 503 if the catalog is incomplete. Prometheus keeps its targets after an error, but
/// drops those that a partial list lacks.
fn targets_response(targets: Result<Vec<TargetGroup>, String>) -> Response {
    let targets = targets.map_err(|reason| format!("the catalog is not complete: {reason}"));
    respond(targets, |_| (StatusCode::SERVICE_UNAVAILABLE, "if this lasts, run `starling check`"))
}

/// Each parameter `key` names a key to show.
async fn usage(
    State(node): State<Node>,
    Path(service): Path<String>,
    Query(query): Query<Vec<(String, String)>>,
) -> Response {
    let keys = query.into_iter().filter(|(name, _)| name == "key").map(|(_, key)| key).collect();
    Json(node.mesh_view().usage(QuotaQuery { service, keys }).await).into_response()
}

async fn check(State(node): State<Node>) -> impl IntoResponse {
    Json(node.check().await)
}

/// The version of the member list that the client already has.
#[derive(Debug, Deserialize)]
struct WatchQuery {
    after: Option<u64>,
}

async fn watch(State(node): State<Node>, Query(WatchQuery { after }): Query<WatchQuery>) -> impl IntoResponse {
    Json(node.members_after(after).await)
}

#[derive(Debug, Deserialize)]
struct ForceLeaveQuery {
    #[serde(default)]
    prune: bool,
}

async fn force_leave(
    State(node): State<Node>,
    Path(member): Path<String>,
    Query(query): Query<ForceLeaveQuery>,
) -> Response {
    respond(node.force_leave(&member, query.prune).await, |error| match error {
        ForceLeaveError::Unknown(_) => (StatusCode::NOT_FOUND, "`starling members` lists all members"),
        ForceLeaveError::Up { .. } => (
            StatusCode::CONFLICT,
            "stop its agent, which then leaves the mesh; if its host died, wait until it is down",
        ),
        ForceLeaveError::Ambiguous { .. } => (StatusCode::CONFLICT, "name it by its id: `starling members -o wide`"),
        ForceLeaveError::Stopped => (StatusCode::SERVICE_UNAVAILABLE, ""),
    })
}

async fn prepare_enroller(State(node): State<Node>) -> Response {
    respond(node.prepare_enroller().await, |_| (StatusCode::INTERNAL_SERVER_ERROR, "is identity.dir writable?"))
}

/// Applies the configuration as it is on disk now.
async fn reload(State(node): State<Node>) -> Response {
    respond(node.reload().await, explain_reload_error)
}

async fn register(State(node): State<Node>, Path(service): Path<String>, body: Bytes) -> Response {
    match (service.parse(), serde_json::from_slice(&body)) {
        (Ok(name), Ok(keys)) => change_services(&node, ServiceChange::Register(name, keys)).await,
        (Err(error), _) => error_response(StatusCode::BAD_REQUEST, format!("{error}"), ""),
        (_, Err(error)) => error_response(StatusCode::BAD_REQUEST, error.to_string(), ""),
    }
}

async fn deregister(State(node): State<Node>, Path(service): Path<String>) -> Response {
    match service.parse() {
        Ok(name) => change_services(&node, ServiceChange::Deregister(name)).await,
        Err(error) => error_response(StatusCode::BAD_REQUEST, format!("{error}"), ""),
    }
}

async fn drain(State(node): State<Node>) -> Response {
    change_services(&node, ServiceChange::Drain).await
}

async fn change_services(node: &Node, change: ServiceChange) -> Response {
    respond(node.change_services(change).await, explain_reload_error)
}

fn explain_reload_error(error: &ReloadError) -> (StatusCode, &'static str) {
    match error {
        ReloadError::NotRegistered(_) => {
            (StatusCode::NOT_FOUND, "`starling endpoints SERVICE` lists the instances; name one with --instance")
        }
        ReloadError::NotHealthy { .. } => {
            (StatusCode::FAILED_DEPENDENCY, "start or fix the new program, and register it again")
        }
        ReloadError::Refused(_) => (StatusCode::UNPROCESSABLE_ENTITY, ""),
        ReloadError::NoFile => (StatusCode::NOT_FOUND, ""),
        ReloadError::Stopped => (StatusCode::SERVICE_UNAVAILABLE, ""),
    }
}

async fn not_found(uri: Uri) -> Response {
    let hint = "known: /metrics /live /ready /v1/status /v1/members /v1/services /v1/ports /v1/pods /v1/endpoints/SERVICE /v1/why/SERVICE /v1/usage/SERVICE /v1/stat /v1/mesh /v1/mesh/stat /v1/mesh/breakdown /v1/mesh/events /v1/mesh/faults /v1/mesh/links /v1/mesh/timeline /v1/mesh/callers/SERVICE /v1/mesh/attempts/SERVICE /v1/requests /v1/paths /v1/paths/versions /v1/logs /v1/calls /v1/keyring /v1/identity /v1/tokens /v1/documents /v1/trials /v1/certificates /v1/check /v1/prometheus/nodes /v1/prometheus/instances";
    error_response(StatusCode::NOT_FOUND, format!("nothing is at {}", uri.path()), hint)
}

async fn not_allowed() -> Response {
    error_response(StatusCode::METHOD_NOT_ALLOWED, "this can only be read", "use GET")
}

/// Rejects other host names: a page in a local browser could reach loopback by DNS rebinding.
pub async fn require_local_host(headers: HeaderMap, request: Request, next: Next) -> Response {
    let host = headers.get(header::HOST).and_then(|host| host.to_str().ok()).unwrap_or_default();
    let name = match host.rsplit_once(':') {
        Some((name, port)) if port.bytes().all(|digit| digit.is_ascii_digit()) => name,
        _ => host,
    };
    if name == "localhost" || name.trim_matches(['[', ']']).parse::<IpAddr>().is_ok() {
        next.run(request).await
    } else {
        error_response(
            StatusCode::FORBIDDEN,
            "the Host header is not a local name",
            "use 127.0.0.1 or localhost in the address",
        )
    }
}

async fn deny_public(_: Request, _: Next) -> Response {
    let hint = "use the Unix socket, or set admin.listen to a loopback address";
    error_response(StatusCode::FORBIDDEN, "only /metrics, /live and /ready are served beyond loopback", hint)
}

async fn renew(State(node): State<Node>) -> Response {
    respond(node.renew().await, |_| (StatusCode::BAD_GATEWAY, "the current certificate stays in use"))
}

/// Part of the documents that a response contains: `?part=signed`.
#[derive(Debug, Deserialize)]
struct DocumentsQuery {
    #[serde(default)]
    part: DocumentsPart,
}

async fn documents(State(node): State<Node>, Query(query): Query<DocumentsQuery>) -> impl IntoResponse {
    Json(node.documents(query.part))
}

/// Omits the content of the trials, because editors of other namespaces may read this.
async fn trials(State(node): State<Node>) -> impl IntoResponse {
    let mut trials = node.documents(DocumentsPart::Trials).trials;
    for trial in &mut trials {
        trial.spec = None;
    }
    Json(trials)
}

async fn add_documents(State(node): State<Node>, Query(query): Query<DocumentsQuery>, text: String) -> Response {
    let hint = "is the directory that of this mesh? `starling get Mesh` shows who may sign what";
    respond(node.add_documents(&text, query.part).await, |_| (StatusCode::FORBIDDEN, hint))
}

async fn keyring(State(node): State<Node>) -> Response {
    respond(node.keyring().await, explain_keyring_error)
}

/// The secret keys, for `starling ca init --recover`.
async fn group_keys(State(node): State<Node>) -> Response {
    respond(node.group_keys().await, explain_keyring_error)
}

async fn change_keyring(State(node): State<Node>, state: Bytes) -> Response {
    respond(node.change_keyring(state).await, explain_keyring_error)
}

fn explain_keyring_error(error: &KeyringError) -> (StatusCode, &'static str) {
    match error {
        KeyringError::Malformed => {
            (StatusCode::BAD_REQUEST, "`starling keyring install --out FILE` writes such a file")
        }
        KeyringError::Refused(_) => {
            (StatusCode::FORBIDDEN, "is this the authority that the node's identity came from? see its admin.pub")
        }
        KeyringError::Stale(_) => {
            (StatusCode::CONFLICT, "another change was made meanwhile: see `starling keyring list`, then try again")
        }
        KeyringError::Stopped => (StatusCode::SERVICE_UNAVAILABLE, ""),
    }
}

async fn read_remote(State(node): State<Node>, Path(member): Path<String>, body: Bytes) -> Response {
    let request: RemoteRequest = match serde_json::from_slice(&body) {
        Ok(request) => request,
        Err(error) => return error_response(StatusCode::BAD_REQUEST, error.to_string(), ""),
    };

    match node.read_remote(&member, request).await {
        Ok(RemoteResponse::Nonce(nonce)) => Json(nonce).into_response(),
        Ok(RemoteResponse::Body(status, body)) => {
            let status = StatusCode::from_u16(status).unwrap_or(StatusCode::BAD_GATEWAY);
            (status, [(header::CONTENT_TYPE, "application/json")], Body::from(body)).into_response()
        }
        Err(error) => remote_error(&error),
    }
}

fn remote_error(error: &RemoteError) -> Response {
    let (status, hint) = match error {
        RemoteError::Unknown(_) => (StatusCode::NOT_FOUND, "`starling members` lists all"),
        RemoteError::Refused { .. } => (StatusCode::FORBIDDEN, "`starling admin list` shows who may read"),
        RemoteError::Unreachable { .. } => (StatusCode::BAD_GATEWAY, "`starling check` shows details"),
    };
    error_response(status, error.to_string(), hint)
}

type Node = Arc<dyn Source>;

/// A response with an [`ErrorResponse`].
pub fn error_response(status: StatusCode, error: impl Into<String>, hint: impl Into<String>) -> Response {
    (status, Json(ErrorResponse { error: error.into(), hint: hint.into() })).into_response()
}

/// Responds with the report, or with the status and hint that `explain` returns for the error.
fn respond<T: Serialize, E: ToString>(
    result: Result<T, E>,
    explain: impl FnOnce(&E) -> (StatusCode, &'static str),
) -> Response {
    match result {
        Ok(report) => Json(report).into_response(),
        Err(error) => {
            let (status, hint) = explain(&error);
            error_response(status, error.to_string(), hint)
        }
    }
}

/// Responds to administrators at other nodes.
#[derive(Clone)]
pub struct RemoteReader(TowerToHyperService<Router>);

impl RemoteReader {
    /// Gives read-only access to `source`.
    #[must_use]
    pub fn new(source: Arc<dyn Source>) -> Self {
        Self(TowerToHyperService::new(router(source, Access::Remote)))
    }

    /// Status and body for a path. With `namespaces`, only calls to their services are listed.
    pub async fn read(&self, path: &str, namespaces: Option<Vec<String>>) -> (u16, Bytes) {
        let Ok(request) = Request::get(path).extension(ReadableNamespaces(namespaces)).body(Body::empty()) else {
            return (StatusCode::BAD_REQUEST.as_u16(), Bytes::new());
        };
        let Ok(response) = self.0.call(request).await;
        let status = response.status().as_u16();
        let body = response.into_body().collect().await.map(http_body_util::Collected::to_bytes);
        (status, body.unwrap_or_default())
    }
}

/// The routes of the page.
pub fn dashboard_files<S: Clone + Send + Sync + 'static>() -> Router<S> {
    FILES.iter().fold(Router::new(), |router, &(path, media_type, content)| {
        let headers = [
            (header::CONTENT_TYPE, media_type),
            (header::CONTENT_SECURITY_POLICY, CONTENT_SECURITY_POLICY),
            (header::X_CONTENT_TYPE_OPTIONS, "nosniff"),
            (header::REFERRER_POLICY, "no-referrer"),
            (header::CACHE_CONTROL, "no-cache"),
        ];
        router.route(path, get(move || std::future::ready((headers, content))))
    })
}
