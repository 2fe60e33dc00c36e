//! Plays a file of routes and requests on hosts, over HTTP/1.1, HTTP/2, and an ingress. `ROUTE_CASES` names
//! another file than `route_cases.yaml`, such as one made from the conformance tests of Gateway API.
//!
//! Three hosts each have one instance of `echo`, with the version `v1`, `v2` or `v3`. A group has `routes`, or the `rules`
//! of one, and may take instances `down`. A request is from `web`, unless it says otherwise. `backend_sends` has headers
//! for the response, or a status for the `first` responses; the query `delay=1s` delays it.

use std::collections::BTreeMap;
use std::net::{Ipv4Addr, TcpListener};
use std::process::Command;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use http::request::Parts;
use http::{HeaderMap, Request, Response, Uri};
use http_body_util::{BodyExt as _, Full};
use hyper::body::Incoming;
use hyper_util::rt::TokioIo;
use parking_lot::Mutex;
use serde_json::{Value, json};
use starling_proto::duration;
use starling_testbed::{MeshOfHosts, MeshPlan, wait_until};
use tokio::net::TcpStream;
use tokio::runtime::{Builder, Runtime};

const WAIT_TIMEOUT: Duration = Duration::from_mins(1);
/// Address of the program on its host.
const PROGRAM: &str = "127.0.0.1:8080";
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

async fn echo(listener: TcpListener, version: &'static str, programs: Arc<Mutex<Programs>>) {
    let respond = move |request: Request<Incoming>| {
        let (head, mut programs) = (request.into_parts().0, programs.lock());
        let delay = head.uri.query().and_then(|query| duration::parse(query.strip_prefix("delay=")?));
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
            Ok::<_, !>(response.body(Full::<Bytes>::default()).unwrap())
        }
    };
    listener.set_nonblocking(true).unwrap();
    let listener = tokio::net::TcpListener::from_std(listener).unwrap();
    while let Ok((stream, _)) = listener.accept().await {
        let service = hyper::service::service_fn(respond.clone());
        tokio::spawn(hyper::server::conn::http1::Builder::new().serve_connection(TokioIo::new(stream), service));
    }
}

/// Sends a request on a new connection to a port of this host, and returns status and headers of the response.
async fn fetch(port: u16, request: Request<()>, is_http2: bool) -> (u16, HeaderMap) {
    let stream = TcpStream::connect((Ipv4Addr::LOCALHOST, port)).await.unwrap();
    stream.set_nodelay(true).unwrap();
    let head = if is_http2 {
        let (sender, connection) = h2::client::handshake(stream).await.unwrap();
        tokio::spawn(connection);
        sender.ready().await.unwrap().send_request(request, true).unwrap().0.await.unwrap().into_parts().0
    } else {
        let (mut sender, connection) = hyper::client::conn::http1::handshake(TokioIo::new(stream)).await.unwrap();
        tokio::spawn(connection);
        let (head, body) = sender.send_request(request.map(|()| Full::<Bytes>::default())).await.unwrap().into_parts();
        body.collect().await.unwrap();
        head
    };
    (head.status.as_u16(), head.headers)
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

/// Host 0 calls, and each of the others has one version.
struct Testbed {
    /// Runs the programs.
    runtime: Runtime,
    mesh: MeshOfHosts,
    programs: Arc<Mutex<Programs>>,
    /// Each instance is also a service of its own, as in Kubernetes.
    has_services: bool,
}

impl Testbed {
    fn new(has_services: bool) -> Self {
        let mesh = MeshPlan::new("cases", SERVICES.len()).start(|number, node| {
            if number > 0 {
                node.may_run("echo").may_run(SERVICES[number]);
                return;
            }
            let mut config = Vec::new();
            for from in CALLERS {
                node.may_run(from);
                config.extend(SERVICES.map(|to| {
                    let [listener, ingress] = [Way::Http1, Way::Ingress].map(|way| port(way, from, to));
                    format!(
                        "[[listener]]\naddress = \"127.0.0.1:{listener}\"\nservice = {to:?}\nsource = {from:?}\n\
                         [[ingress]]\naddress = \"127.0.0.1:{ingress}\"\nsource = {from:?}\n[[ingress.route]]\nservice = {to:?}\n"
                    )
                }));
            }
            // The failures of one case must not affect the next.
            config.extend(SERVICES.map(|to| format!("[[route]]\nservice = {to:?}\nbreaker = \"off\"\nretry_budget = 100\n")));
            node.merge(&config.concat()).unwrap();
        });
        mesh.wait_until_converged(WAIT_TIMEOUT);
        let runtime = Builder::new_multi_thread().worker_threads(1).enable_all().build().unwrap();
        let testbed = Self { runtime, mesh, programs: Arc::default(), has_services };
        for (at, version) in VERSIONS.into_iter().enumerate() {
            let listener = testbed.mesh.host(at + 1).in_network(|| TcpListener::bind(PROGRAM).unwrap());
            testbed.runtime.spawn(echo(listener, version, Arc::clone(&testbed.programs)));
            testbed.set_instance(at, true);
        }
        testbed
    }

    fn starling(&self, host: usize, command: &str) {
        self.mesh.starling(host, &command.split(' ').collect::<Vec<_>>()).expect_success(command);
    }

    fn set_instance(&self, at: usize, is_up: bool) {
        for service in ["echo"].into_iter().chain(self.has_services.then_some(SERVICES[at + 1])) {
            let register = format!("register {service} --address {PROGRAM} --port 80 --label version={}", VERSIONS[at]);
            self.starling(at + 1, &if is_up { register } else { format!("deregister {service}") });
            let is_there = |endpoint: &Value| endpoint["node"] == self.mesh.node(at + 1).name;
            let is_known = || list(&self.mesh.json(0, &["endpoints", service])).iter().any(is_there);
            wait_until(WAIT_TIMEOUT, "the caller knows of it", || is_known() == is_up);
        }
    }

    /// Status and headers of the response.
    fn send(&self, way: Way, request: &Value, is_grpc: bool) -> (u16, HeaderMap) {
        let text = |key: &str, default| request[key].as_str().unwrap_or(default);
        let (to, path) = (text("to", "echo"), text("path", "/"));
        let mut headers: HeaderMap =
            pairs(&request["headers"]).map(|(name, value)| (name.parse().unwrap(), value.parse().unwrap())).collect();
        let host =
            headers.remove("host").map_or_else(|| format!("{to}.mesh"), |host| host.to_str().unwrap().to_owned());
        if is_grpc {
            headers.entry("content-type").or_insert("application/grpc".parse().unwrap());
        }
        let mut built = Request::builder().method(text("method", "GET"));
        *built.headers_mut().unwrap() = headers;
        let is_http2 = way == Way::Http2 || is_grpc;
        let built =
            if is_http2 { built.uri(format!("http://{host}{path}")) } else { built.uri(path).header("host", host) };
        let response = fetch(port(way, text("from", "web"), to), built.body(()).unwrap(), is_http2);
        self.runtime.block_on(async { tokio::time::timeout(WAIT_TIMEOUT, response).await }).unwrap()
    }

    /// Returns the differences from `expect`.
    fn play(&self, way: Way, case: &Value, is_grpc: bool) -> Vec<String> {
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
            self.send(way, &case["request"], is_grpc);
        }
        *self.programs.lock() = Programs { sends: case["backend_sends"].clone(), seen: Vec::new() };
        let mirrored = || {
            starling_launcher::metric(&self.mesh.node(0).get("/metrics").unwrap(), "starling_mirrored_total", &[])
                .unwrap_or(0)
        };
        let (before, mut last, mut wrong) = (mirrored(), (0, HeaderMap::new()), Vec::new());
        for _ in 0..requests {
            last = self.send(way, &case["request"], is_grpc);
        }
        let (status, headers) = last;
        let copies = || {
            self.programs.lock().seen.iter().filter(|(_, head)| head.headers.contains_key("starling-mirrored")).count()
        };
        let least: f64 =
            mirrors.iter().map(|mirror| mirror["percent"].as_f64().map_or(100.0, |percent| percent - tolerance)).sum();
        let has_arrived =
            || copies() as f64 * 100.0 >= least * requests as f64 && mirrored() - before == copies() as u64;
        wait_until(WAIT_TIMEOUT, &format!("the copies of {case}"), has_arrived);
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
        for (wanted, headers) in [(expect, &headers), (gets, &received.map_or_default(|head| head.headers.clone()))] {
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
        let location: Uri = field(&headers, "location").map_or_default(|location| location.parse().unwrap());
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

fn play_all(testbed: &Testbed) {
    let other = std::env::var("ROUTE_CASES").ok().map(|file| std::fs::read_to_string(file).unwrap());
    let file: Value = serde_saphyr::from_str(other.as_deref().unwrap_or(include_str!("route_cases.yaml"))).unwrap();
    let (ca, routes) = (testbed.mesh.ca(), testbed.mesh.host(0).directory().join("routes.json"));
    let (mut failed, mut played) = (BTreeMap::new(), 0);
    for group in list(&file["groups"]) {
        let (documents, is_grpc) = (documents(group), group["protocol"] == "grpc");
        let down: Vec<usize> =
            (0..VERSIONS.len()).filter(|at| list(&group["down"]).contains(&json!(SERVICES[at + 1]))).collect();
        if !documents.is_empty() {
            std::fs::write(&routes, json!(documents).to_string()).unwrap();
            testbed.starling(0, &format!("apply -f {} --force --dir {ca}", routes.display()));
        }
        for at in &down {
            testbed.set_instance(*at, false);
        }
        let has_destination =
            |case: &Value| testbed.has_services || case["request"]["to"].as_str().is_none_or(|to| to == "echo");
        for (number, case) in list(&group["cases"]).iter().enumerate().filter(|(_, case)| has_destination(case)) {
            played += 1;
            for way in [Way::Http1, Way::Http2, Way::Ingress] {
                let wrong = testbed.play(way, case, is_grpc);
                failed
                    .extend((!wrong.is_empty()).then(|| (format!("{} {} {way:?}", group["name"], number + 1), wrong)));
            }
        }
        for at in &down {
            testbed.set_instance(*at, true);
        }
        for document in &documents {
            let text = |value: &Value| value.as_str().unwrap_or("default").to_owned();
            let [kind, namespace, name] =
                [&document["kind"], &document["metadata"]["namespace"], &document["metadata"]["name"]].map(text);
            testbed.starling(0, &format!("delete {kind} {namespace}/{name} --dir {ca}"));
        }
    }
    println!("{played} cases, {} differences", failed.len());
    assert!(played > 0 && failed.is_empty(), "{failed:#?}");
}

/// Only root can enter the network of a host. For other users, the test runs again in a user namespace.
fn play_as_root(test: &str, has_services: bool) {
    if nix::unistd::geteuid().is_root() {
        let testbed = Testbed::new(has_services);
        return testbed.mesh.host(0).in_network(|| play_all(&testbed));
    }
    let mut again = Command::new("unshare");
    again.arg("--map-root-user").arg(std::env::current_exe().unwrap());
    let output = again.args(["--exact", &format!("route_cases::{test}")]).output().unwrap();
    assert!(String::from_utf8_lossy(&output.stdout).contains("ok. 1 passed"), "{output:?}");
}

#[test]
fn cases_hold_with_versions_as_labels() {
    play_as_root("cases_hold_with_versions_as_labels", false);
}

#[test]
fn cases_hold_with_a_service_for_each_version() {
    play_as_root("cases_hold_with_a_service_for_each_version", true);
}
