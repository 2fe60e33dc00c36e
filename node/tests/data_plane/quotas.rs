//! Quotas: refusals for each protocol, counts over several nodes, `starling usage` and `plan`, and Envoy's rate limit service.

use std::net::SocketAddr;
use std::process::Command;
use std::sync::atomic::Ordering;

use bytes::Bytes;
use http::Method;
use serde_json::{Value, json};
use starling_admin::EndpointState;
use tokio::io::AsyncReadExt;
use tokio::net::TcpStream;

use super::backend::{Backend, closed_port, full, holding_backend, status_backend};
use super::client::{call, expect, get, post, try_call, with_headers};
use super::grpc::buy;
use super::http2::{connect, read, request};
use super::nodes::{TestMesh, TestNode, eventually, pair, pair_with, pair_with_protocol, trio, wait_for};
use super::routes::route;

/// A document for `orders`. `rest`: further keys of its spec.
pub(crate) fn quota(limits: &str, rest: &str) -> String {
    format!(
        "apiVersion: starling/v1\nkind: Quota\nmetadata: {{ name: orders }}\nspec: {{ service: orders, limits: [{limits}]{rest} }}\n"
    )
}

pub(crate) fn monthly(requests: u64) -> String {
    quota(&format!("{{ requests: {requests}, per: month }}"), "")
}

/// Applies a document, and waits until these nodes have put it into effect.
pub(crate) async fn apply(mesh: &TestMesh, nodes: &[&TestNode], text: &str) {
    mesh.apply_text(nodes[0], text).await.succeeds();
    let is_in_effect = |limits: &Value| {
        let has = |limit: &Value| {
            text.contains(&format!("requests: {},", limit["requests"])) && limit["audited"] == text.contains("Audit")
        };
        limits.as_array().is_some_and(|limits| limits.iter().all(has))
    };
    for node in nodes {
        let limits = async || {
            serde_json::from_str::<Value>(&node.starling("usage orders -o json").await.stdout).unwrap_or_default()
        };
        wait_for("the quota", async { while !is_in_effect(&limits().await["limits"]) {} }).await;
    }
}

async fn usage(node: &TestNode, options: &str) -> Value {
    node.starling(&format!("usage orders -o json{options}")).await.json()["limits"][0].take()
}

/// Waits until the node itself knows this share of the amount as used.
pub(crate) async fn wait_for_use(node: &TestNode, ratio: &str) {
    let is_it = |line: &str| line.starts_with("starling_quota_used_ratio{") && line.ends_with(&format!("}} {ratio}"));
    eventually("the counts of the other nodes", || node.source.metrics(false).lines().any(is_it)).await;
}

pub(crate) fn results(node: &TestNode, result: &str) -> u64 {
    node.metric("starling_quota_requests_total", &[&format!("result=\"{result}\"")])
}

#[tokio::test]
async fn refusal_has_headers_and_is_neither_retried_nor_a_failure() {
    let backend = Backend::fixed("served").await;
    let (mesh, [one, two, web]) = trio([backend.address; 2], "", "").await;
    apply(&mesh, &[&one, &two], &monthly(0)).await;
    for _ in 0..20 {
        assert_eq!(web.call(get("/")).await.error(), (429, "quota"));
    }
    assert_eq!((results(&one, "refused") + results(&two, "refused"), backend.requests().len()), (20, 0));
    assert!(web.endpoints("orders").iter().all(|endpoint| endpoint.state == EndpointState::Ready));
    let response = web.call(post("/", vec![0; 4 << 20])).await;
    let number = |name| response.header(name).unwrap().parse::<u64>().unwrap();
    assert_eq!(
        (response.error(), number("x-ratelimit-limit"), number("x-ratelimit-remaining")),
        ((429, "quota"), 0, 0)
    );
    assert!((number("x-ratelimit-reset")..=number("x-ratelimit-reset") + 60).contains(&number("retry-after")));
    assert_eq!(response.headers.get_all("retry-after").iter().count(), 1);
    assert!(
        response.explanation()["detail"]
            .as_str()
            .unwrap()
            .starts_with("the limit of 0 per month is reached; it resets in")
    );
    let mut head = get("/");
    *head.method_mut() = Method::HEAD;
    assert_eq!(web.call(head).await.error(), (429, "quota"));
    let upgrade = [("connection", "upgrade"), ("upgrade", "websocket"), ("sec-websocket-version", "13")];
    assert_eq!(web.call(with_headers(get("/"), &upgrade)).await.error(), (429, "quota"));
    let grpc = buy(&mut connect(web.listener("orders")).await, &[]).await;
    assert_eq!(
        [&grpc.headers()["grpc-status"], &grpc.headers()["starling-error"], &grpc.headers()["x-ratelimit-limit"]],
        ["8", "quota", "0"]
    );
    assert!(grpc.headers().contains_key("retry-after"));
    mesh.signed(&one, "delete quota orders").await.succeeds();
    wait_for("the end of the quota", async { while web.call(get("/")).await.status != 200 {} }).await;
    web.starling("usage orders").await.fails(4, "orders has no quota");
}

#[tokio::test]
async fn refusal_is_retried_if_the_route_asks_for_it() {
    let address = Backend::fixed("served").await.address;
    let (mesh, [one, two, web]) =
        trio([address; 2], "", "[[route]]\nservice = \"orders\"\nretry_on = [429]\nretries = 1\n").await;
    apply(&mesh, &[&one, &two], &monthly(0)).await;
    assert_eq!(
        (web.call(get("/")).await.error(), results(&one, "refused"), results(&two, "refused")),
        ((429, "quota"), 1, 1)
    );
}

#[tokio::test]
async fn tcp_connection_counts_once_and_the_next_is_reset() {
    let (mesh, orders, web) = pair_with_protocol(Backend::echo("hello").await.address, "tcp").await;
    apply(&mesh, &[&orders], &monthly(1)).await;
    let mut first = TcpStream::connect(web.listener("orders")).await.unwrap();
    expect(&mut first, "hello").await;
    let mut second = TcpStream::connect(web.listener("orders")).await.unwrap();
    assert_eq!(second.read(&mut [0]).await.map_err(|error| error.kind()), Err(std::io::ErrorKind::ConnectionReset));
    assert_eq!((results(&orders, "allowed"), results(&orders, "refused")), (1, 1));
}

#[tokio::test]
async fn amount_is_shared_survives_restarts_and_follows_a_new_number() {
    let address = Backend::fixed("served").await.address;
    let mesh = TestMesh::new();
    let start = |name| mesh.node(name).offers("orders", address).with_listener("orders").start();
    let (one, two) = (start("orders-1"), start("orders-2"));
    one.wait_for_endpoints("orders", 2).await;
    apply(&mesh, &[&one, &two], &monthly(1_000)).await;
    while [&one, &two].iter().any(|node| results(node, "allowed") == 0) {
        assert_eq!(one.call(get("/")).await.status, 200);
    }
    let used = results(&one, "allowed") + results(&two, "allowed");
    apply(&mesh, &[&one, &two], &monthly(used)).await;
    wait_for_use(&one, "1").await;
    let setup = one.setup().clone();
    two.stop().await.unwrap();
    one.stop().await.unwrap();
    let one = TestMesh::restart(&setup);
    one.wait_for_endpoints("orders", 1).await;
    assert_eq!(one.call(get("/")).await.error(), (429, "quota"));
    let three = start("orders-3");
    wait_for_use(&three, "1").await;
    apply(&mesh, &[&one, &three], &monthly(used + 50)).await;
    assert_eq!(one.call(get("/")).await.status, 200);
    assert_eq!(usage(&three, "").await["keys"][0]["left"], 49);
}

#[tokio::test]
async fn monthly_count_survives_the_replacement_of_every_host() {
    let address = Backend::fixed("served").await.address;
    let mesh = TestMesh::new();
    let web = mesh.node("web-1").may_run("orders").with_listener("orders").start();

    let mut statuses = Vec::new();
    for name in ["orders-1", "orders-2", "orders-3"] {
        let host = mesh.node(name).offers("orders", address).start();
        web.wait_for_endpoints("orders", 1).await;
        if statuses.is_empty() {
            apply(&mesh, &[&web, &host], &monthly(10)).await;
        }
        wait_for("the document", async { while host.starling("usage orders").await.code != Some(0) {} }).await;

        for _ in 0..4 {
            statuses.push(web.call_when_connected(get("/")).await.status.as_u16());
        }
        wait_for_use(&web, &(statuses.len().min(10) as f64 / 10.0).to_string()).await;
        host.stop().await.unwrap();
        web.wait_for_endpoints("orders", 0).await;
    }
    assert_eq!(statuses, [&[200; 10][..], &[429; 2]].concat());
}

#[tokio::test]
async fn requests_at_one_host_wait_for_the_shares_of_the_others() {
    let address = Backend::fixed("served").await.address;
    let (mesh, [one, two, web]) = trio([address; 2], "", "").await;
    apply(&mesh, &[&one, &two], &monthly(2)).await;

    let pinned = || tokio::spawn(call(web.proxy(), get("http://orders-1.orders.default.mesh/")));
    let mut statuses = Vec::new();
    for response in [pinned(), pinned(), pinned()] {
        statuses.push(response.await.unwrap().status.as_u16());
    }
    statuses.sort_unstable();
    assert_eq!((statuses, results(&one, "allowed")), (vec![200, 200, 429], 2));
}

#[tokio::test]
async fn request_is_charged_once_however_often_the_mesh_retries_it() {
    let (backend, attempts) = status_backend(503).await;
    let (mesh, orders, web) =
        pair_with(backend.address, "", "[[route]]\nservice = \"orders\"\nretry_on = [503]\n").await;
    apply(&mesh, &[&orders], &monthly(1)).await;

    assert_eq!(web.call(get("/")).await.status, 503);
    assert!(attempts.load(Ordering::Relaxed) > 1);
    assert_eq!(usage(&orders, "").await["keys"][0]["used"], 1);
    assert_eq!(web.call(get("/")).await.error(), (429, "quota"));
}

#[tokio::test]
async fn connection_is_charged_once_if_an_instance_does_not_accept_it() {
    let open = Backend::echo("hello").await.address;
    let (mesh, [one, two, web]) = trio([closed_port(), open], "protocol = \"tcp\"\nreplicated = true\n", "").await;
    apply(&mesh, &[&one, &two], &monthly(1_000)).await;

    let mut connections = Vec::new();
    while results(&one, "allowed") == 0 {
        let mut connection = TcpStream::connect(web.listener("orders")).await.unwrap();
        expect(&mut connection, "hello").await;
        connections.push(connection);
    }
    assert_eq!(results(&one, "allowed") + results(&two, "allowed"), connections.len() as u64);
}

#[tokio::test]
async fn tenants_have_their_plans_by_host_name_and_see_what_is_left() {
    let backend = Backend::http(|request| {
        let own = request.header("x-own").map(|_| ("x-ratelimit-limit", "own"));
        own.into_iter()
            .fold(http::Response::builder(), |head, (name, value)| head.header(name, value))
            .body(full(""))
            .unwrap()
    });
    let ingress = "[[ingress]]\naddress = \"<ip>:8080\"\n[[ingress.route]]\nservice = \"orders\"\n";
    let (mesh, orders, web) = pair_with(backend.await.address, "", ingress).await;
    let overrides = "[{ values: [pro.example], requests: 3 }, { values: [own.example], requests: unlimited }]";
    let limit = format!("{{ requests: 1, per: month, by: \"header:host\", overrides: {overrides} }}");
    apply(&mesh, &[&orders], &quota(&limit, ", headers: Always")).await;

    for (host, own, expected) in [
        ("red.example", false, "200 1 0"),
        ("red.example:8080", false, "429 1 0"),
        ("pro.example", false, "200 3 2"),
        ("pro.example", true, "200 own -"),
        ("pro.example", false, "200 3 0"),
        ("pro.example", false, "429 3 0"),
        ("own.example", false, "200 - -"),
    ] {
        let mut request = with_headers(get("/"), if own { &[("x-own", "1")] } else { &[] });
        request.headers_mut().insert("host", host.parse().unwrap());
        let response = call(SocketAddr::new(web.setup().ip, 8080), request).await;

        let [limit, left] =
            ["x-ratelimit-limit", "x-ratelimit-remaining"].map(|name| response.header(name).unwrap_or("-"));
        assert_eq!(format!("{} {limit} {left}", response.status.as_u16()), expected, "{host}");
    }

    let pro = usage(&web, " --value pro.example").await["keys"][0].take();
    let exempt = usage(&web, " --value own.example").await["keys"][0].take();
    assert_eq!(json!([pro["requests"], pro["left"], exempt["used"], exempt["unlimited"]]), json!([3, 0, 1, true]));
    assert!(web.starling("usage orders").await.stdout.contains(" pro.example "));

    for (host, is_used_up) in [("pro.example", true), ("own.example", false), ("new.example", false)] {
        let why = web.starling(&format!("why orders GET / -H host:{host}")).await.succeeds();
        assert_eq!(why.stdout.contains("it gets 429"), is_used_up, "{why:?}");
    }
}

#[tokio::test]
async fn apply_states_the_bound_of_an_amount_and_warns_if_an_edit_loses_counts() {
    let (mesh, orders, web) = pair(Backend::fixed("served").await.address).await;
    let limit = |rest: &str| quota(&format!("{{ requests: 1, {rest} }}"), "");
    apply(&mesh, &[&orders], &limit("per: month, to: [{ methods: [GET] }]")).await;
    assert_eq!(web.call(get("/")).await.status, 200);

    let harmless = mesh.apply_text(&orders, &limit("per: month, to: [{ methods: [GET, PUT] }]")).await.succeeds();
    assert!(harmless.stdout.contains("over 1 node: at most 1 in each month"), "{harmless:?}");
    assert!(!harmless.stderr.contains("counts"), "{harmless:?}");
    wait_for("the edit", async { while !usage(&orders, "").await["name"].to_string().contains("PUT") {} }).await;
    assert_eq!(web.call(get("/")).await.error(), (429, "quota"));

    let other = mesh.apply_text(&orders, &limit("per: month, by: caller")).await.succeeds();
    assert!(other.stderr.contains("it does not keep the counts of '1 per month to GET,PUT'"), "{other:?}");
}

#[tokio::test]
async fn usage_names_callers_and_nodes_and_hides_header_values() {
    let (mesh, orders, web) = pair(Backend::fixed("served").await.address).await;
    let limits = "{ requests: 2, per: month, by: \"header:x-api-key\" }, { requests: 1000, per: second, by: caller }";
    let applied = mesh.apply_text(&web, &quota(limits, "")).await.succeeds();
    assert!(
        applied.stdout.contains("1000 per second by caller over 1 node: at most 1000 in any second, 1000 on average"),
        "{applied:?}"
    );
    apply(&mesh, &[&orders, &web], &quota(limits, "")).await;
    let with_key = async |key| web.call(with_headers(get("/"), &[("x-api-key", key)])).await.status;
    assert_eq!(
        [with_key("top-secret").await, with_key("top-secret").await, with_key("top-secret").await, with_key("").await],
        [200, 200, 429, 200]
    );
    let repeated = web.call(with_headers(get("/"), &[("x-api-key", "a"), ("x_api_key", "top-secret")])).await;
    assert_eq!(repeated.error(), (400, "bad-request"));
    let table = web.starling("usage orders").await.succeeds().stdout;
    assert!(
        ["(missing)", "node:web-1", "2 per month by header:x-api-key"].iter().all(|text| table.contains(text)),
        "{table}"
    );
    let keys = usage(&web, " --value top-secret").await["keys"].take();
    assert_eq!(json!([keys.as_array().unwrap().len(), keys[0]["used"], keys[0]["left"]]), json!([1, 2, 0]));
    assert!(table.contains(keys[0]["name"].as_str().unwrap()) && !table.contains("top-secret"), "{table}");
    let remote = format!(" --remote orders-1 --remote-key {}", mesh.path("ca/admin.key").display());
    assert_eq!(usage(&web, &remote).await["nodes"][0]["name"], "orders-1");
    let shown = web.starling("get quota orders -o json").await.json();
    assert_eq!(
        shown.pointer("/spec/service").zip(Some(shown.to_string().contains("secret"))),
        Some((&json!("orders"), false))
    );
    assert_eq!(web.starling(&format!("diff -f {}", mesh.file(&shown.to_string()))).await.succeeds().stdout, "");
}

#[tokio::test]
async fn requests_that_a_policy_or_the_concurrency_limit_refuses_cost_nothing() {
    let (backend, release, held) = holding_backend().await;
    let (mesh, orders, web) = pair_with(backend.address, "limit = 1\n", "").await;
    apply(&mesh, &[&orders], &monthly(100)).await;
    let deny = r#"{"services": ["orders"], "action": "Deny", "rules": [{"to": [{"paths": ["/admin"]}]}]}"#;
    mesh.apply(&orders, "deny", Some(deny)).await;
    let first = tokio::spawn(web.call(get("/")));
    eventually("the request is held", || held.load(Ordering::Relaxed) == 1).await;
    wait_for("the policy", async {
        while web.call(with_headers(get("/admin"), &[("starling-retries", "0")])).await.status != 403 {}
    })
    .await;
    assert_eq!(web.call(with_headers(get("/"), &[("starling-retries", "0")])).await.error(), (503, "overloaded"));
    release.notify_waiters();
    assert_eq!((first.await.unwrap().status.as_u16(), results(&orders, "allowed")), (200, 1));
}

#[tokio::test]
async fn health_checks_and_mirrored_copies_are_free_and_a_clients_mark_is_not() {
    let (mesh, [front, backend]) = (TestMesh::new(), [Backend::fixed("front").await, Backend::fixed("copy").await]);
    let node = mesh
        .node("a-1")
        .offers("orders", backend.address)
        .with("health = { http = \"/health\", interval = \"100ms\" }\n");
    let node = node.offers("front", front.address).with_listener("orders").with_listener("front").start();
    node.wait_for_endpoints("front", 1).await;
    let mirror = "{ type: RequestMirror, requestMirror: { backendRef: { name: orders, port: 80 } } }";
    let rule = format!("{{ backendRefs: [{{ name: front, port: 80 }}], filters: [{mirror}] }}");
    apply(&mesh, &[&node], &format!("{}---\n{}", monthly(0), route("front", "", &rule))).await;
    let before = backend.requests().len();
    eventually("health checks", || backend.requests().len() > before + 2).await;
    assert_eq!(call(node.listener("front"), get("/")).await.status, 200);
    eventually("the copy", || backend.requests().iter().any(|one| one.header("starling-mirrored").is_some())).await;
    assert_eq!(node.call(with_headers(get("/"), &[("starling-mirrored", "1")])).await.error(), (429, "quota"));
    assert_eq!((results(&node, "refused"), node.endpoint_state("orders").as_deref()), (1, Some("ready")));
}

#[tokio::test]
async fn audit_and_plan_show_what_would_be_refused() {
    let (mesh, orders, web) = pair(Backend::fixed("served").await.address).await;
    apply(&mesh, &[&orders], &quota("{ requests: 2, per: month }", ", mode: Audit")).await;
    for _ in 0..5 {
        assert_eq!(web.call(get("/")).await.status, 200);
    }
    assert_eq!((results(&orders, "allowed"), results(&orders, "would-refuse")), (2, 3));
    let log = orders.setup().dir.join("access.log");
    eventually("the log", || {
        std::fs::read_to_string(&log).unwrap().contains("would be refused: Quota default/orders: 2 per month")
    })
    .await;
    let plan = format!("plan -o json -f {}", mesh.file(&quota("{ requests: 1, per: hour }", "")));
    wait_for("the history", async { while web.starling(&plan).await.json()[0]["refused"] != 4 {} }).await;
    apply(&mesh, &[&orders], &monthly(2)).await;
    assert_eq!(web.call(get("/")).await.error(), (429, "quota"), "the counts of the audit stay");
}

#[tokio::test]
async fn quota_on_trial_ends_by_undo_and_only_its_editors_sign_it() {
    let (mesh, orders, web) = pair(Backend::fixed("served").await.address).await;
    let (key, file) = (mesh.path("alice.key").display().to_string(), mesh.file(&monthly(0)));
    web.starling(&format!("admin key {key}")).await.succeeds();
    mesh.signed(&web, &format!("admin add alice {key}.pub --role editor --namespace shop")).await.succeeds();
    web.starling(&format!("apply -f {file} --key {key}")).await.fails(5, "may not sign Quota default/orders");
    mesh.signed(&orders, &format!("apply -f {file} --for 5m")).await.succeeds();
    wait_for("the trial", async { while web.call(get("/")).await.status != 429 {} }).await;
    mesh.signed(&orders, "undo Quota orders").await.succeeds();
    wait_for("its end", async { while web.call(get("/")).await.status != 200 {} }).await;
}

#[tokio::test]
async fn clients_of_an_ingress_count_by_address_and_a_web_page_can_read_the_refusal() {
    let ingress =
        "[[ingress]]\naddress = \"<ip>:8080\"\ntrusted = [\"127.0.0.0/8\"]\n[[ingress.route]]\nservice = \"orders\"\n";
    let (mesh, orders, web) = pair_with(Backend::fixed("served").await.address, "", ingress).await;
    let from = |client| {
        let headers = [("x-forwarded-for", client), ("origin", "https://shop.example")];
        call(SocketAddr::new(web.setup().ip, 8080), with_headers(get("/"), &headers))
    };
    apply(&mesh, &[&orders], &quota("{ requests: 1, per: month, by: remote_address }", ", trustedHops: 1")).await;
    assert_eq!([from("192.0.2.1").await.status, from("192.0.2.2").await.status], [200, 200]);
    let refused = from("203.0.113.9, 192.0.2.1").await;
    assert_eq!(
        (refused.error(), refused.header("access-control-allow-origin")),
        ((429, "quota"), Some("https://shop.example"))
    );
    assert!(refused.header("access-control-expose-headers").unwrap().contains("retry-after"));
    assert!(!String::from_utf8_lossy(&refused.body).contains("orders"));
    let plan = format!("plan -f {}", mesh.file(&quota("{ requests: 9, per: month, by: caller }", "")));
    wait_for("the warning", async { while !web.starling(&plan).await.stderr.contains("by: remote_address") {} }).await;
}

const RATE_LIMIT_SERVICE: &str = "[quota]\nlisten = \"<ip>:8081\"\n";

#[tokio::test]
async fn rate_limit_service_refuses_foreign_domains_and_malformed_calls() {
    let mesh = TestMesh::new();
    let node = mesh.node("edge-1").may_run("orders").with(RATE_LIMIT_SERVICE).start();
    let sender = connect(SocketAddr::new(node.setup().ip, 8081)).await;
    let framed = |domain: &str| {
        let length = u8::try_from(domain.len()).unwrap();
        [&[0, 0, 0, 0, length + 2, 0x0a, length], domain.as_bytes()].concat()
    };
    let method = "/envoy.service.ratelimit.v3.RateLimitService/ShouldRateLimit";
    for (path, body, status) in [
        (method, framed("orders"), "0"),
        (method, framed("ledger.bank"), "7"),
        (method, framed("No Service"), "3"),
        (method, vec![0, 0, 0, 0, 9], "3"),
        (method, vec![0; 70_000], "8"),
        ("/grpc.health.v1.Health/Check", vec![0; 5], "0"),
        ("/other", framed("orders"), "12"),
    ] {
        let (response, mut stream) =
            sender.clone().ready().await.unwrap().send_request(request("POST", path), false).unwrap();
        // The service may have responded already.
        let _ = stream.send_data(Bytes::from(body), true);
        let (head, body) = response.await.unwrap().into_parts();
        let fields =
            if head.headers.contains_key("grpc-status") { head.headers } else { read(body).await.unwrap().1.unwrap() };
        assert_eq!(fields["grpc-status"], status, "{fields:?}");
    }
}

mod needs_envoy {
    use super::*;

    const BY_ADDRESS_AND_PATH: &str = include_str!("../../../examples/quotas/envoy.yaml");
    const TOKEN_BUDGET: &str = include_str!("../../../examples/quotas/envoy-token-budget.yaml");

    /// Starts Envoy with an example configuration, at port 10000 of the node's address. Each response costs 600 tokens.
    async fn envoy(mesh: &TestMesh, node: &TestNode, example: &str) -> (starling_launcher::Process, SocketAddr) {
        let installed =
            Command::new(concat!(env!("CARGO_MANIFEST_DIR"), "/tests/data_plane/install_envoy.sh")).output().unwrap();
        assert!(installed.status.success(), "{installed:?}");
        let ip = node.setup().ip;
        let config = example.replace("127.0.0.1", &ip.to_string()).replace("timeout: 0.1s", "timeout: 60s");
        let costly = |_: &_| http::Response::builder().header("x-tokens", "600").body(full("served")).unwrap();
        let backend = Backend::http(costly).await.address;
        let config =
            config.replace("127.0.0.2, port_value: 9000", &format!("{}, port_value: {}", backend.ip(), backend.port()));
        let mut command = Command::new(String::from_utf8(installed.stdout).unwrap().trim());
        command.args(["--concurrency", "1", "--disable-hot-restart", "--log-level", "warn", "--config-yaml", &config]);
        let mut process =
            starling_launcher::Process::start(&mut command, "envoy", &mesh.path(&format!("envoy-{ip}.log"))).unwrap();
        let address = SocketAddr::new(ip, 10_000);
        eventually("Envoy listens", || {
            assert!(process.is_running(), "{}", process.log());
            std::net::TcpStream::connect(address).is_ok()
        })
        .await;
        (process, address)
    }

    #[tokio::test]
    #[ignore = "needs Envoy"]
    async fn token_budget_behind_envoy_closes_when_it_is_used_up() {
        let mesh = TestMesh::new();
        let node = mesh.node("edge-1").may_run("orders").with(RATE_LIMIT_SERVICE).start();
        apply(&mesh, &[&node], &quota("{ requests: 1000, per: month, by: tenant }", "")).await;
        let (_envoy, gateway) = envoy(&mesh, &node, TOKEN_BUDGET).await;
        let as_tenant = |tenant| call(gateway, with_headers(get("/"), &[("x-tenant", tenant)]));

        for used in ["0.6", "1.2"] {
            assert_eq!(as_tenant("red").await.status, 200);
            wait_for_use(&node, used).await;
        }
        assert_eq!(as_tenant("red").await.error(), (429, "quota"));
        assert_eq!(as_tenant("green").await.status, 200);
    }

    #[tokio::test]
    #[ignore = "needs Envoy"]
    async fn two_envoys_share_a_quota_and_go_on_when_a_node_stops() {
        let mesh = TestMesh::new();
        let [one, two] =
            ["edge-1", "edge-2"].map(|name| mesh.node(name).may_run("orders").with(RATE_LIMIT_SERVICE).start());
        eventually("both are members", || one.source.members().len() == 2).await;
        apply(&mesh, &[&one, &two], &quota("{ requests: 4, per: month, by: [path, remote_address] }", "")).await;
        let (_first, first) = envoy(&mesh, &one, BY_ADDRESS_AND_PATH).await;
        let (_second, second) = envoy(&mesh, &two, BY_ADDRESS_AND_PATH).await;
        for (gateway, remaining) in [(first, "3"), (first, "2")] {
            assert_eq!(call(gateway, get("/login")).await.header("x-ratelimit-remaining"), Some(remaining));
        }
        assert_eq!(call(second, get("/other")).await.status, 200);
        wait_for_use(&two, "0.5").await;
        assert_eq!([call(second, get("/login?a")).await.status, call(second, get("/login")).await.status], [200, 200]);
        wait_for_use(&one, "1").await;
        two.stop().await.unwrap();
        let refused = call(first, get("/login")).await;
        assert_eq!((refused.error(), refused.header("x-ratelimit-remaining")), ((429, "quota"), Some("0")));
        assert!(refused.header("retry-after").is_some() && refused.header("x-ratelimit-reset").is_some());
        assert_eq!(call(first, get("/other")).await.header("x-ratelimit-remaining"), Some("2"));
        assert_eq!(
            try_call(second, get("/login")).await.unwrap().status,
            200,
            "Envoy admits requests without the service"
        );
    }
}
