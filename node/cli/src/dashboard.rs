//! `starling dashboard`: serves the dashboard with traces, logs and documents on a loopback port.
//!
//! The command reads the agent's socket and signs what it asks of other nodes, so no key reaches the browser. Other users
//! of the host can reach the port: the address has a secret, which the page exchanges once for a token.

use std::io::Write as _;
use std::net::Ipv4Addr;
use std::process::{Command, Stdio};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use axum::Router;
use axum::extract::{Path, Query, Request, State};
use axum::http::{HeaderMap, StatusCode, Uri, header};
use axum::middleware::{self, Next};
use axum::response::{IntoResponse, Json, Response};
use axum::routing::{get, post};
use clap::Args;
use serde::Deserialize;
use serde_json::{Value, json};
use starling_admin::{BREAKDOWN_PATH, BreakdownQuery, Client, ClientError, LogsQuery, MeshSearch, RequestsQuery};
use starling_admin_server::{dashboard_files, error_response, require_local_host, serve_routes};
use starling_apply::store_of;
use starling_documents::{Document, MESH_KIND, Store};
use starling_history::{BreakdownReport, Dimension, SpanKind, SpanVerdict, Trace};
use starling_proto::{Finding, ServiceName};
use tempfile::NamedTempFile;
use tokio::net::TcpListener;

use crate::args::Global;
use crate::documents::diff::changed_lines;
use crate::failure::{Exit, Failure};
use crate::observe::search::{mesh_search, trace_id};
use crate::observe::trace::{find_trace, list_traces};
use crate::output::{self, counted, write_stdout};
use crate::runtime::ShutdownSignals;

/// Maximum number of rows of the list of traces, and of documents: the newest.
const MAX_ROWS: usize = 100;

#[derive(Debug, Args)]
pub(super) struct Arguments {
    /// Only print the address, for example to open it through `ssh -L`
    #[arg(long)]
    no_open: bool,
    /// Port on 127.0.0.1 [default: a free one]
    #[arg(long)]
    port: Option<u16>,
}

struct Dashboard {
    client: Client,
    search: MeshSearch,
    secret: String,
    is_secret_used: AtomicBool,
    token: String,
}

type Shared = State<Arc<Dashboard>>;

pub(super) async fn run(global: &Global, arguments: &Arguments) -> Result<(), Failure> {
    let client = global.local_client()?;
    // Fail early if the agent does not respond.
    client.mesh_events(1).await?;

    let port = arguments.port.unwrap_or(0);
    let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, port)).await.map_err(|error| {
        Failure::new(
            Exit::Failed,
            format!("cannot listen on 127.0.0.1:{port}: {error}"),
            "without --port, a free one is used",
        )
    })?;

    let secret = hex::encode(rand::random::<[u8; 16]>());
    let token = hex::encode(rand::random::<[u8; 16]>());
    let address = format!("http://{}/#secret={secret}", listener.local_addr()?);
    let dashboard =
        Dashboard { client, search: mesh_search(global), secret, is_secret_used: AtomicBool::new(false), token };

    let mut signals = ShutdownSignals::listen()?;
    write_stdout(&format!("{address}\n"))?;
    eprintln!("The address works once. Ctrl-C ends the dashboard.");
    if global.remote_key.is_none() {
        output::report(&Finding::note("traces and logs are those of this host; --key adds the others"));
    }

    // Keep this value until the end: dropping it deletes the temporary file that redirects the browser.
    let redirect = (!arguments.no_open).then(|| open_browser(&address));
    if let Some(Err(error)) = &redirect {
        output::report_multiline(&Finding::note(format!("{error}; open the address yourself")));
    }
    tokio::select! {
        () = serve_routes(listener, router(Arc::new(dashboard))) => {}
        _ = signals.next() => {}
    }
    Ok(())
}

/// Every user sees the arguments of a process, so the browser gets a private file that leads to the address.
fn open_browser(address: &str) -> Result<NamedTempFile, String> {
    if ["DISPLAY", "WAYLAND_DISPLAY", "BROWSER"].iter().all(|name| std::env::var_os(name).is_none()) {
        return Err("this session has no display".to_owned());
    }

    let write = || {
        let mut file = tempfile::Builder::new().prefix("starling-dashboard-").suffix(".html").tempfile()?;
        write!(
            file,
            "<!doctype html><meta http-equiv=refresh content=\"0;url={address}\"><a href=\"{address}\">Starling</a>"
        )?;
        Ok(file)
    };
    let file = write().map_err(|error: std::io::Error| format!("cannot write a temporary file: {error}"))?;

    let opener = Command::new("xdg-open").arg(file.path()).stdin(Stdio::null()).stdout(Stdio::null()).spawn();
    let mut opener = opener.map_err(|error| format!("cannot run xdg-open: {error}"))?;
    std::thread::spawn(move || opener.wait());
    Ok(file)
}

fn router(dashboard: Arc<Dashboard>) -> Router {
    Router::new()
        .route("/v1/mesh", get(forward))
        .route(BREAKDOWN_PATH, get(breakdown))
        .route("/v1/mesh/traces", get(traces))
        .route("/v1/mesh/traces/{id}", get(trace))
        .route("/v1/mesh/logs", get(logs))
        .route("/v1/mesh/policy", get(policy))
        .route_layer(middleware::from_fn_with_state(Arc::clone(&dashboard), require_token))
        .route("/v1/session", post(session))
        .merge(dashboard_files())
        .layer(middleware::from_fn(require_local_host))
        .with_state(dashboard)
}

/// Whether the request has the expected bearer token. Compares in constant time.
fn has_bearer(headers: &HeaderMap, expected: &str) -> bool {
    let given = headers.get(header::AUTHORIZATION).and_then(|value| value.as_bytes().strip_prefix(b"Bearer "));
    let difference = |given: &[u8]| given.iter().zip(expected.bytes()).fold(0, |bits, (a, b)| bits | (a ^ b));
    given.is_some_and(|given| given.len() == expected.len() && std::hint::black_box(difference(given)) == 0)
}

/// Exchanges the secret for the token, once. The token is not a cookie, because browsers send cookies to every port of a host.
async fn session(State(dashboard): Shared, headers: HeaderMap) -> Response {
    if has_bearer(&headers, &dashboard.secret) && !dashboard.is_secret_used.swap(true, Ordering::Relaxed) {
        return Json(json!({ "token": dashboard.token })).into_response();
    }
    error_response(
        StatusCode::FORBIDDEN,
        "this address was used already, or is wrong",
        "run `starling dashboard` again",
    )
}

async fn require_token(State(dashboard): Shared, request: Request, next: Next) -> Response {
    if has_bearer(request.headers(), &dashboard.token) {
        return ([(header::CACHE_CONTROL, "no-store")], next.run(request).await).into_response();
    }
    error_response(
        StatusCode::UNAUTHORIZED,
        "this browser has no session",
        "open the address that `starling dashboard` prints",
    )
}

fn respond(result: Result<impl IntoResponse, ClientError>) -> Response {
    match result {
        Ok(response) => response.into_response(),
        Err(ClientError::Tunnel(error)) => error_response(StatusCode::BAD_GATEWAY, error.message, error.hint),
        Err(error) => error_response(StatusCode::BAD_GATEWAY, error.to_string(), "is the agent running?"),
    }
}

async fn forward(State(dashboard): Shared, uri: Uri) -> Response {
    let response = dashboard.client.get_raw(&format!("/v1/mesh?{}", uri.query().unwrap_or_default())).await;
    respond(response.map(|(status, body)| (status, [(header::CONTENT_TYPE, "application/json")], body)))
}

async fn breakdown(State(dashboard): Shared, Query(query): Query<BreakdownQuery>) -> Response {
    if query.by != Dimension::Path {
        return respond(dashboard.client.mesh_breakdown(&query).await.map(Json));
    }

    respond(dashboard.search.paths(&query, None).await.map(|found| {
        let mut report = json!(BreakdownReport::new(query.by, &found.items, found.missing));
        report["need_key"] = found.need_key.into();
        Json(report)
    }))
}

#[derive(Debug, Deserialize)]
struct TracesQuery {
    q: Option<String>,
    kind: Option<SpanKind>,
    service: Option<ServiceName>,
    since: Option<u64>,
}

async fn traces(
    State(dashboard): Shared,
    Query(TracesQuery { q, kind, service, since }): Query<TracesQuery>,
) -> Response {
    let query = match q.as_deref().map(trace_id) {
        Some(Ok(id)) => RequestsQuery { trace: Some(id), ..RequestsQuery::default() },
        _ => RequestsQuery {
            grep: q,
            kind: kind.or(Some(SpanKind::Notable)),
            service,
            since,
            ..RequestsQuery::default()
        },
    };
    respond(list_traces(&dashboard.search, query, None, MAX_ROWS).await.map(Json))
}

async fn trace(State(dashboard): Shared, Path(id): Path<String>) -> Response {
    respond(find_trace(&dashboard.search, &id, None).await.map(|(found, lines)| {
        Json(json!({ "trace": Trace::new(found.items), "lines": lines, "missing": found.missing, "need_key": found.need_key }))
    }))
}

#[derive(Debug, Deserialize)]
struct NodeQuery {
    node: Option<String>,
}

async fn logs(
    State(dashboard): Shared,
    Query(query): Query<LogsQuery>,
    Query(NodeQuery { node }): Query<NodeQuery>,
) -> Response {
    respond(dashboard.search.logs(&query, node.as_deref(), None).await.map(Json))
}

async fn policy(State(dashboard): Shared) -> Response {
    let denied =
        RequestsQuery { grep: Some("denied".to_owned()), kind: Some(SpanKind::Failed), ..RequestsQuery::default() };
    let found = tokio::try_join!(dashboard.client.signed_documents(), dashboard.search.requests(&denied, None, None));
    respond(found.map(|(report, mut denied)| {
        denied.items.retain(|span| span.verdict == SpanVerdict::Denied);
        Json(json!({ "documents": store_of(&report).map_or_default(|store| documents(&store)), "denied": denied.items, "missing": denied.missing, "need_key": denied.need_key }))
    }))
}

/// The documents in effect, newest first, each with its difference from the version before if the node still has that.
fn documents(store: &Store) -> Vec<Value> {
    let mut all: Vec<_> = store.effective_with_mesh().collect();
    all.sort_by_key(|(document, _)| std::cmp::Reverse(document.signed_at()));

    let spec = |document: &Document| {
        document.body().and_then(|body| serde_json::from_slice::<Value>(body).ok()).unwrap_or_default()
    };
    let yaml = |document: &Document| serde_saphyr::to_string(&spec(document)).unwrap_or_default();

    let describe = |(document, conflicts): (&Document, usize)| {
        let name = document.name();
        let mut versions: Vec<_> = store.versions(name).collect();
        if name.kind == MESH_KIND {
            versions.extend(store.mesh_documents());
        }

        let before = versions
            .into_iter()
            .filter(|version| version.revision() < document.revision())
            .max_by_key(|version| version.revision());
        json!({
            "kind": name.kind,
            "name": if name.namespace.is_empty() { name.name.clone() } else { format!("{}/{}", name.namespace, name.name) },
            "revision": document.revision(),
            "signer": store.signer_name(document.signer()),
            "at": document.signed_at(),
            "conflicts": conflicts,
            "effect": effect(&name.kind, &spec(document)),
            "diff": changed_lines(&before.map_or_default(yaml), &yaml(document)),
        })
    };
    all.into_iter().take(MAX_ROWS).map(describe).collect()
}

fn effect(kind: &str, spec: &Value) -> String {
    let count = |field: &str| spec[field].as_array().map_or(0, Vec::len);
    match kind {
        MESH_KIND => counted(count("administrators"), "administrator"),
        starling_policy::KIND => {
            format!("{}: {}", spec["action"].as_str().unwrap_or("Allow"), counted(count("rules"), "rule"))
        }
        _ => String::new(),
    }
}
