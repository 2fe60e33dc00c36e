//! Plays a file of routes and requests on a mesh, over HTTP/1.1, HTTP/2, and an ingress. `STARLING_ROUTE_CASES` names
//! another file than `route_cases.yaml`, such as one made from the conformance tests of Gateway API.
//!
//! Three hosts each have one instance of `echo`, with the version `v1`, `v2` or `v3`. A group has `routes`, or the `rules`
//! of one, and may take instances `down`. A request is from `web`, unless it says otherwise. `backend_sends` has headers
//! for the response, or a status for the `first` responses; the query `delay=1s` delays it.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::net::SocketAddr;
use std::sync::Arc;

use bytes::Bytes;
use http::request::Parts;
use http::{HeaderMap, Request, Response, Uri};
use http_body_util::Full;
use hyper::body::Incoming;
use hyper_util::rt::TokioIo;
use parking_lot::Mutex;
use serde_json::{Value, json};

use crate::backend::Backend;
use crate::client::call;
use crate::http2::{connect, fetch};
use crate::nodes::{TestMesh, TestNode, eventually};

const VERSIONS: [&str; 3] = ["v1", "v2", "v3"];
const CALLERS: [&str; 3] = ["web", "web.consumer", "web.other"];
const SERVICES: [&str; 4] = ["echo", "echo-v1", "echo-v2", "echo-v3"];
/// Requests for a share. It may be off by 5 points, which is over four standard deviations at 30 %.
const SAMPLE: usize = 1_600;
/// Requests for a share that is reached by a way other than the first.
const SMALL_SAMPLE: usize = 100;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Way {
    Http1,
    Http2,
    Ingress,
}

#[derive(Default)]
struct Programs {
    /// `backend_sends` of the current case.
    sends: Value,
    /// The requests of the current case, each with the instance that got it.
    seen: Vec<(String, Parts)>,
}

async fn echo(version: &'static str, programs: Arc<Mutex<Programs>>) -> Backend {
    let respond = move |request: Request<Incoming>| {
        let (head, mut programs) = (request.into_parts().0, programs.lock());
        let delay = head.uri.query().and_then(|query| starling::config::parse_duration(query.strip_prefix("delay=")?));
        let mut response =
            Response::builder().header("x-instance", format!("echo-{version}")).header("grpc-status", "0");
        for (name, value) in pairs(&programs.sends["headers"]) {
            response = response.header(name, value);
        }
        if programs.sends["first"].as_u64().is_some_and(|first| first > programs.seen.len() as u64) {
            response = Response::builder().status(programs.sends["status"].to_string().as_str());
        }
        programs.seen.push((format!("echo-{version}"), head));
        async move {
            if let Some(delay) = delay {
                tokio::time::sleep(delay).await;
            }
            Ok::<_, Infallible>(response.body(Full::<Bytes>::default()).unwrap())
        }
    };
    Backend::raw(move |stream| {
        let service = hyper::service::service_fn(respond.clone());
        async { drop(hyper::server::conn::http1::Builder::new().serve_connection(TokioIo::new(stream), service).await) }
    })
    .await
}

fn pairs(object: &Value) -> impl Iterator<Item = (&str, &str)> {
    object.as_object().into_iter().flatten().map(|(name, value)| (&**name, value.as_str().unwrap()))
}

fn list(value: &Value) -> &[Value] {
    value.as_array().map_or(&[], |list| list)
}

/// Completes the short forms of `route_cases.yaml`.
fn documents(group: &Value) -> Vec<Value> {
    let only = [json!({ "metadata": { "name": "echo" }, "rules": group["rules"] })];
    let complete = |route: &Value| {
        let mut parent = json!({ "group": "", "kind": "Service", "name": "echo" });
        parent.as_object_mut().unwrap().extend(route["parent"].as_object().cloned().unwrap_or_default());
        let spec =
            route.get("spec").cloned().unwrap_or_else(|| json!({ "parentRefs": [parent], "rules": route["rules"] }));
        let kind = route["kind"].as_str().unwrap_or("HTTPRoute");
        json!({ "apiVersion": "gateway.networking.k8s.io/v1", "kind": kind, "metadata": route["metadata"], "spec": spec })
    };
    group.get("routes").map_or(&only[..], list).iter().map(complete).collect()
}

fn port(way: Way, from: &str, to: &str) -> u16 {
    let at = |names: &[&str], name| u16::try_from(names.iter().position(|one| *one == name).unwrap()).unwrap();
    9_000 + 100 * u16::from(way == Way::Ingress) + 10 * at(&CALLERS, from) + at(&SERVICES, to)
}

struct Stage {
    mesh: TestMesh,
    servers: Vec<(TestNode, SocketAddr)>,
    caller: TestNode,
    programs: Arc<Mutex<Programs>>,
    /// Each instance is also a service of its own, as in Kubernetes.
    has_services: bool,
}

impl Stage {
    async fn new(has_services: bool) -> Self {
        let (mesh, programs, mut servers) = (TestMesh::new(), Arc::<Mutex<Programs>>::default(), Vec::new());
        for (version, name) in VERSIONS.into_iter().zip(&SERVICES[1..]) {
            let address = echo(version, Arc::clone(&programs)).await.address;
            servers.push((mesh.node(name).may_run("echo").may_run(name).start(), address));
        }
        let mut caller = mesh.node("web-1");
        for from in CALLERS {
            caller = caller.may_run(from);
            for to in SERVICES {
                let [listener, ingress] = [Way::Http1, Way::Ingress].map(|way| port(way, from, to));
                caller = caller.with(&format!(
                    "[[listener]]\naddress = \"<ip>:{listener}\"\nservice = {to:?}\nsource = {from:?}\n\
                     [[ingress]]\naddress = \"<ip>:{ingress}\"\nsource = {from:?}\n[[ingress.route]]\nservice = {to:?}\n"
                ));
            }
        }
        // The failures of one case must not affect the next.
        for service in SERVICES {
            caller = caller.with(&format!("[[route]]\nservice = {service:?}\nbreaker = \"off\"\nretry_budget = 100\n"));
        }
        let stage = Self { caller: caller.start(), mesh, servers, programs, has_services };
        for at in 0..VERSIONS.len() {
            stage.set_instance(at, true).await;
        }
        stage
    }

    async fn set_instance(&self, at: usize, is_up: bool) {
        let (node, address) = &self.servers[at];
        for service in ["echo"].into_iter().chain(self.has_services.then_some(SERVICES[at + 1])) {
            let register = format!("register {service} --address {address} --port 80 --label version={}", VERSIONS[at]);
            node.starling(&if is_up { register } else { format!("deregister {service}") }).await.succeeds();
            let is_known = || self.caller.endpoints(service).iter().any(|one| one.node == SERVICES[at + 1]);
            eventually("the caller knows of it", || is_known() == is_up).await;
        }
    }

    /// Status and headers of the response.
    async fn send(&self, way: Way, request: &Value, is_grpc: bool) -> (u16, HeaderMap) {
        let text = |key: &str, default| request[key].as_str().unwrap_or(default);
        let (to, path) = (text("to", "echo"), text("path", "/"));
        let address = SocketAddr::new(self.caller.setup().ip, port(way, text("from", "web"), to));
        let mut headers: HeaderMap =
            pairs(&request["headers"]).map(|(name, value)| (name.parse().unwrap(), value.parse().unwrap())).collect();
        let host =
            headers.remove("host").map_or_else(|| format!("{to}.mesh"), |host| host.to_str().unwrap().to_owned());
        if is_grpc {
            headers.entry("content-type").or_insert("application/grpc".parse().unwrap());
        }
        let mut built = Request::builder().method(text("method", "GET"));
        *built.headers_mut().unwrap() = headers;
        if way == Way::Http2 || is_grpc {
            let response =
                fetch(&mut connect(address).await, built.uri(format!("http://{host}{path}")).body(()).unwrap()).await;
            return (response.status().as_u16(), response.headers().clone());
        }
        let response = call(address, built.uri(path).header("host", host).body(Full::default()).unwrap()).await;
        (response.status.as_u16(), response.headers)
    }

    /// Returns the differences from `expect`.
    async fn play(&self, way: Way, case: &Value, is_grpc: bool) -> Vec<String> {
        let (expect, mirrors) = (&case["expect"], list(&case["expect"]["mirrored_to"]));
        let is_sampled = expect["share"].is_object() || mirrors.iter().any(|mirror| mirror["percent"].is_number());
        let (requests, tolerance) = match (is_sampled, way) {
            (false, _) => (1, 0.0),
            (true, Way::Http1) => (SAMPLE, 5.0),
            (true, _) => (SMALL_SAMPLE, 25.0),
        };
        // Retries need a budget, which successful requests fill.
        *self.programs.lock() = Programs::default();
        for _ in 0..if case["backend_sends"]["status"].is_null() { 0 } else { 10 } {
            self.send(way, &case["request"], is_grpc).await;
        }
        *self.programs.lock() = Programs { sends: case["backend_sends"].clone(), seen: Vec::new() };
        let mirrored = || self.caller.metric("starling_mirrored_total", &[]);
        let (before, mut last, mut wrong) = (mirrored(), (0, HeaderMap::new()), Vec::new());
        for _ in 0..requests {
            last = self.send(way, &case["request"], is_grpc).await;
        }
        let (status, headers) = last;
        let copies = || {
            self.programs.lock().seen.iter().filter(|(_, head)| head.headers.contains_key("starling-mirrored")).count()
        };
        let least: f64 =
            mirrors.iter().map(|mirror| mirror["percent"].as_f64().map_or(100.0, |percent| percent - tolerance)).sum();
        let has_arrived =
            || copies() as f64 * 100.0 >= least * requests as f64 && mirrored() - before == copies() as u64;
        eventually(&format!("the copies of {case}"), has_arrived).await;
        let mut compare = |what: &str, expected: Option<String>, found: Option<String>| {
            wrong.extend((expected != found).then(|| format!("{what} is {found:?}, not {expected:?}")));
        };
        let text =
            |value: &Value| (!value.is_null()).then(|| value.as_str().map_or_else(|| value.to_string(), str::to_owned));
        let field = |headers: &HeaderMap, name: &str| {
            let values: Vec<_> = headers.get_all(name).iter().map(|value| value.to_str().unwrap()).collect();
            (!values.is_empty()).then(|| values.join(","))
        };
        compare("the status", text(&expect["status"]).or(Some("200".to_owned())), Some(status.to_string()));
        if is_grpc {
            compare(
                "the gRPC status",
                text(&expect["grpc_status"]).or(Some("0".to_owned())),
                field(&headers, "grpc-status"),
            );
        }
        let instance = field(&headers, "x-instance");
        let allowed: Vec<_> = list(&expect["any_of"]).iter().chain([&expect["backend"]]).filter_map(text).collect();
        if !allowed.is_empty() && !allowed.iter().any(|one| Some(one) == instance.as_ref()) {
            compare("the backend", Some(allowed.join(" or ")), instance);
        }
        let programs = self.programs.lock();
        let (copies, originals): (Vec<_>, Vec<_>) =
            programs.seen.iter().partition(|(_, head)| head.headers.contains_key("starling-mirrored"));
        let (gets, received) = (&expect["backend_gets"], originals.last().map(|(_, head)| head));
        for (wanted, headers) in
            [(expect, &headers), (gets, &received.map(|head| head.headers.clone()).unwrap_or_default())]
        {
            pairs(&wanted["headers"])
                .for_each(|(name, value)| compare(name, Some(value.to_owned()), field(headers, name)));
            list(&wanted["absent"])
                .iter()
                .filter_map(text)
                .for_each(|name| compare(&name, None, field(headers, &name)));
        }
        if gets.is_object() {
            compare(
                "the path",
                text(&gets["path"]).or(text(&case["request"]["path"])),
                received.map(|head| head.uri.to_string()),
            );
            let host = received.and_then(|head| field(&head.headers, "host"));
            compare("the host", text(&gets["host"]).or(host.clone()), host);
        }
        let location: Uri = field(&headers, "location").map(|location| location.parse().unwrap()).unwrap_or_default();
        let port = location.port_u16().map(|port| port.to_string());
        let parts = [
            ("scheme", location.scheme_str()),
            ("host", location.host()),
            ("port", port.as_deref()),
            ("path", Some(location.path())),
            ("query", location.query()),
        ];
        for (name, found) in parts.into_iter().filter(|(name, _)| expect["location"].get(name).is_some()) {
            compare(name, text(&expect["location"][name]), found.map(str::to_owned));
        }
        let shares = expect["share"]
            .as_object()
            .into_iter()
            .flatten()
            .map(|(name, percent)| (&originals, name.clone(), percent.as_f64()));
        let mirrors =
            mirrors.iter().map(|mirror| (&copies, text(&mirror["backend"]).unwrap(), mirror["percent"].as_f64()));
        for (seen, name, percent) in shares.chain(mirrors) {
            let found = seen.iter().filter(|(instance, _)| *instance == name).count() as f64 * 100.0 / requests as f64;
            if (found - percent.unwrap_or(100.0)).abs() > tolerance {
                compare(&format!("the share of {name}"), percent.map(|one| one.to_string()), Some(found.to_string()));
            }
        }
        wrong
    }
}

async fn play_all(has_services: bool) {
    let other = std::env::var("STARLING_ROUTE_CASES").ok().map(|file| std::fs::read_to_string(file).unwrap());
    let file: Value = serde_saphyr::from_str(other.as_deref().unwrap_or(include_str!("route_cases.yaml"))).unwrap();
    let (stage, mut failed, mut played) = (Stage::new(has_services).await, BTreeMap::new(), 0);
    for group in list(&file["groups"]) {
        let (documents, is_grpc) = (documents(group), group["protocol"] == "grpc");
        let down: Vec<usize> =
            (0..VERSIONS.len()).filter(|at| list(&group["down"]).contains(&json!(SERVICES[at + 1]))).collect();
        if !documents.is_empty() {
            stage.mesh.apply_text(&stage.caller, &json!(documents).to_string()).await.succeeds();
        }
        for at in &down {
            stage.set_instance(*at, false).await;
        }
        for (number, case) in list(&group["cases"])
            .iter()
            .enumerate()
            .filter(|(_, case)| has_services || case["request"]["to"].as_str().is_none_or(|to| to == "echo"))
        {
            played += 1;
            for way in [Way::Http1, Way::Http2, Way::Ingress] {
                let wrong = stage.play(way, case, is_grpc).await;
                failed
                    .extend((!wrong.is_empty()).then(|| (format!("{} {} {way:?}", group["name"], number + 1), wrong)));
            }
        }
        for at in down {
            stage.set_instance(at, true).await;
        }
        for document in &documents {
            let text = |value: &Value| value.as_str().unwrap_or("default").to_owned();
            let [kind, namespace, name] =
                [&document["kind"], &document["metadata"]["namespace"], &document["metadata"]["name"]].map(text);
            stage.mesh.signed(&stage.caller, &format!("delete {kind} {namespace}/{name}")).await.succeeds();
        }
    }
    println!("{played} cases, {} differences", failed.len());
    assert!(played > 0 && failed.is_empty(), "{failed:#?}");
}

#[tokio::test]
async fn cases_hold_with_versions_as_labels() {
    play_all(false).await;
}

#[tokio::test]
async fn cases_hold_with_a_service_for_each_version() {
    play_all(true).await;
}
