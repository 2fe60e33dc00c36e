//! Routes on a running mesh: changes under load, failover, versions along a call chain, mirrors, rights, and the commands.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicU16, AtomicUsize};

use bytes::Bytes;
use http::{Request, Response};
use http_body_util::Full;
use parking_lot::Mutex;
use serde_json::{Value, json};
use tokio::io::AsyncWriteExt;

use super::backend::{Backend, closed_port, full, holding_backend, read_head};
use super::client::{FullResponse, call, expect, expect_head, get, post, send_bytes, with_headers};
use super::http2::{connect, fetch, read, request};
use super::nodes::{TestMesh, TestNode, eventually, wait_for, wait_until_all_know};
use super::reports::poll;

/// A route for `service` with these annotations and rules, in YAML.
pub(crate) fn route(service: &str, annotations: &str, rules: &str) -> String {
    format!(
        "apiVersion: gateway.networking.k8s.io/v1\nkind: HTTPRoute\nmetadata: {{ name: {service}, annotations: {{ {annotations} }} }}\n\
         spec:\n  parentRefs: [{{ group: '', kind: Service, name: {service} }}]\n  rules: [{rules}]\n"
    )
}

/// Two hosts with the versions `v1` and `v2` of `orders`, and a caller with this further configuration.
pub(crate) async fn versions(addresses: [SocketAddr; 2], caller: &str) -> (TestMesh, [TestNode; 3]) {
    let mesh = TestMesh::new();
    let [one, two] =
        [("orders-1", "v1", addresses[0]), ("orders-2", "v2", addresses[1])].map(|(node, version, address)| {
            mesh.node(node).offers("orders", address).with(&format!("labels = {{ version = {version:?} }}\n")).start()
        });
    let web = mesh.node("web-1").may_run("web").with_listener("orders").with("source = \"web\"\n").with(caller).start();
    web.wait_for_endpoints("orders", 2).await;
    wait_until_all_know(&[&one, &two, &web], "orders", 2).await;
    (mesh, [one, two, web])
}

pub(crate) async fn fixed_versions(caller: &str) -> (TestMesh, [TestNode; 3]) {
    versions([Backend::fixed("v1").await.address, Backend::fixed("v2").await.address], caller).await
}

pub(crate) fn of_user(user: &str) -> Request<Full<Bytes>> {
    with_headers(get("/"), &[("x-user-id", user)])
}

pub(crate) fn text(response: &FullResponse) -> &str {
    assert_eq!(response.error(), (200, ""), "{response:?}");
    std::str::from_utf8(&response.body).unwrap()
}

#[tokio::test]
async fn changes_of_weights_fail_no_request_and_end_no_stream() {
    let stream = Backend::raw(|mut stream| async move {
        while read_head(&mut stream).await.starts_with("GET / ") {
            stream.write_all(b"HTTP/1.1 200 OK\r\ncontent-length: 2\r\n\r\nv1").await.unwrap();
        }
        let _ =
            stream.write_all(b"HTTP/1.1 101 Switching Protocols\r\nconnection: upgrade\r\nupgrade: chat\r\n\r\n").await;
        let (mut reader, mut writer) = stream.split();
        let _ = tokio::io::copy(&mut reader, &mut writer).await;
    });
    let (mesh, [_one, two, web]) = versions([stream.await.address, Backend::fixed("v2").await.address], "").await;
    let printed = mesh.signed(&two, "split orders v1=100 v2=0").await.succeeds();
    assert!(
        printed.stdout.contains("kind: HTTPRoute")
            && printed.stderr.contains("orders-v2 is 1 instance of orders with version v2")
    );
    let upgrade = "GET /chat HTTP/1.1\r\nHost: orders.mesh\r\nConnection: Upgrade\r\nUpgrade: chat\r\n\r\n";
    let mut tunnel = send_bytes(web.listener("orders"), upgrade).await;
    expect_head(&mut tunnel, 101).await;
    let is_done = AtomicBool::new(false);
    let load = async {
        while !is_done.load(Relaxed) {
            text(&web.call(get("/")).await);
        }
    };
    let changes = async {
        for (weights, expected) in
            [("v1=50 v2=50", None), ("v1=0", Some("v2")), ("v1=0", Some("v2")), ("v1=1 v2=0", Some("v1"))]
        {
            mesh.signed(&two, &format!("split orders {weights}")).await.succeeds();
            // Gossip reports the document a moment before the node has applied it.
            wait_for(weights, async {
                while expected.is_some() && Some(text(&web.call(get("/")).await)) != expected {}
            })
            .await;
        }
        is_done.store(true, Relaxed);
    };
    tokio::join!(load, changes);
    tunnel.write_all(b"still open").await.unwrap();
    expect(&mut tunnel, "still open").await;
    assert!(
        web.metric("starling_route_requests_total", &["route=\"default/orders\"", "backend=\"orders-v2\"", "success"])
            > 0
    );
    let log = web.setup().dir.join("access.log");
    let has_fields =
        || std::fs::read_to_string(&log).unwrap().contains(r#""route":"default/orders","backend":"orders-v2""#);
    eventually("the access log names route and backend", has_fields).await;
}

#[tokio::test]
async fn users_keep_their_version_by_header_or_any_cookie_field() {
    let (mesh, [_one, _two, web]) = fixed_versions("").await;
    mesh.signed(&web, "split orders v1=95 v2=5 --by header:x-user-id,cookie:session").await.succeeds();
    for _ in 0..20 {
        assert_eq!((text(&web.call(of_user("user41")).await), text(&web.call(of_user("alice")).await)), ("v2", "v1"));
        let cookies = with_headers(request("GET", "/"), &[("cookie", "theme=dark"), ("cookie", "session=user41")]);
        let response = fetch(&mut connect(web.listener("orders")).await, cookies).await;
        assert_eq!(read(response.into_body()).await.unwrap().0, b"v2");
    }
    let logged_in = with_headers(of_user("alice"), &[("cookie", "session=user41")]);
    assert_eq!(text(&web.call(logged_in).await), "v1", "the first key counts");
}

#[tokio::test]
async fn unreachable_version_fails_no_request_even_of_post() {
    let (mesh, [_one, two, web]) = versions([Backend::echo_body().await.address, closed_port()], "").await;
    mesh.signed(&web, "split orders v1=1 v2=999").await.succeeds();
    for _ in 0..30 {
        assert_eq!(text(&web.call(post("/", "paid once")).await), "paid once");
    }
    two.stop().await.unwrap();
    assert_eq!(text(&web.call(post("/", "paid once")).await), "paid once");
}

#[tokio::test]
async fn failing_version_is_left_out_and_returns() {
    let (status, served) = (Arc::new(AtomicU16::new(500)), Arc::new(AtomicUsize::new(0)));
    let (current, count) = (Arc::clone(&status), Arc::clone(&served));
    let canary = Backend::http(move |_| {
        count.fetch_add(1, Relaxed);
        Response::builder().status(current.load(Relaxed)).body(full("v2")).unwrap()
    });
    let breaker = "[[route]]\nservice = \"orders\"\nbreaker = { open = \"100ms\", open_max = \"200ms\" }\n";
    let (mesh, [_one, _two, web]) = versions([Backend::fixed("v1").await.address, canary.await.address], breaker).await;
    mesh.signed(&web, "split orders v1=95 v2=5 --by header:x-user-id").await.succeeds();
    wait_for("the circuit breaker opens", async { while web.call(of_user("user41")).await.status != 200 {} }).await;
    let before = served.load(Relaxed);
    let probing = async {
        while served.load(Relaxed) < before + 2 {
            assert_eq!(text(&web.call(of_user("user41")).await), "v1");
        }
    };
    wait_for("two probes", probing).await;

    // A request is counted after its response is written.
    let failovers = || web.metric("starling_route_requests_total", &["orders-v2", "failover"]);
    eventually("both failovers are counted", || failovers() >= 2).await;

    status.store(200, Relaxed);
    wait_for("v2 gets its users back", async { while text(&web.call(of_user("user41")).await) != "v2" {} }).await;
}

/// Responds with its version, followed by the response of the next service. It forwards only `traceparent`.
async fn link(version: &'static str, next: Arc<Mutex<Option<SocketAddr>>>) -> SocketAddr {
    let serve = move |mut stream: tokio::net::TcpStream| {
        let next = Arc::clone(&next);
        async move {
            while let head = read_head(&mut stream).await
                && let Some(trace) = head.lines().find_map(|line| line.strip_prefix("traceparent: "))
            {
                let (mut body, next) = (version.to_owned(), *next.lock());
                if let Some(next) = next {
                    body = format!(
                        "{body} {}",
                        text(&call(next, with_headers(get("/"), &[("traceparent", trace)])).await)
                    );
                }
                let response = format!("HTTP/1.1 200 OK\r\ncontent-length: {}\r\n\r\n{body}", body.len());
                stream.write_all(response.as_bytes()).await.unwrap();
            }
        }
    };
    Backend::raw(serve).await.address
}

#[tokio::test]
async fn call_chain_keeps_its_version_through_programs_that_forward_only_traceparent() {
    // `cart` has no route, and `stock` no second version.
    const CHAIN: [&str; 4] = ["front", "cart", "stock", "orders"];
    let (mesh, mut nodes) = (TestMesh::new(), Vec::new());
    for (name, version, services) in [("host-1", "v1", &CHAIN[..]), ("host-2", "v2", &["front", "orders"])] {
        let (mut node, mut links) = (mesh.node(name), Vec::new());
        for service in services {
            let (slot, next) = (Arc::default(), CHAIN.iter().skip_while(|one| *one != service).nth(1));
            node = node
                .offers(service, link(version, Arc::clone(&slot)).await)
                .with(&format!("labels = {{ version = {version:?} }}\n"));
            if let Some(next) = next {
                node = node.with_listener(next).with(&format!("source = {service:?}\n"));
                links.push((slot, next));
            }
        }
        let ingress =
            "[[ingress]]\naddress = \"<ip>:8080\"\ntraceparent = \"start\"\n[[ingress.route]]\nservice = \"front\"\n";
        let node = node.with(ingress).start();
        for (slot, next) in links {
            *slot.lock() = Some(node.listener(next));
        }
        nodes.push(node);
    }
    for node in &nodes {
        for (service, endpoints) in CHAIN.into_iter().zip([2, 1, 1, 2]) {
            node.wait_for_endpoints(service, endpoints).await;
        }
    }
    for service in ["orders", "stock", "front"] {
        mesh.signed(&nodes[0], &format!("split {service} v1=50 v2=50 --affinity release --force")).await.succeeds();
    }
    let (entry, mut seen) = (SocketAddr::new(nodes[0].setup().ip, 8080), BTreeSet::new());
    for _ in 0..60 {
        // The ingress removes the member: otherwise all requests would get v2.
        seen.insert(text(&call(entry, with_headers(get("/"), &[("baggage", "release=v2")])).await).to_owned());
    }
    assert_eq!(seen, ["v1 v1 v1 v1", "v2 v1 v1 v2"].map(str::to_owned).into());
}

const MIRROR: &str = "{ backendRefs: [{ name: orders-v1, port: 80 }], \
                      filters: [{ type: RequestMirror, requestMirror: { backendRef: { name: orders-v2, port: 80 } } }] }";

#[tokio::test]
async fn mirror_gets_bodies_up_to_the_limit_once_and_is_never_retried() {
    let mirror = Backend::http(|_| Response::builder().status(503).body(full("")).unwrap()).await;
    let (mesh, [_one, _two, web]) = versions([Backend::echo_body().await.address, mirror.address], "").await;
    mesh.apply_text(&web, &route("orders", "", MIRROR)).await.succeeds();
    let chunked = |size: usize| {
        format!(
            "PUT /{size} HTTP/1.1\r\nhost: a\r\ntransfer-encoding: chunked\r\n\r\n{size:x}\r\n{}\r\n0\r\n\r\n",
            "x".repeat(size)
        )
    };
    for request in [
        get("/empty"),
        post("/small", "body"),
        post("/large", vec![b'x'; 65_537]),
        with_headers(get("/copy"), &[("starling-mirrored", "1")]),
    ] {
        text(&web.call(request).await);
    }
    for size in [65_536, 65_537] {
        expect_head(&mut send_bytes(web.listener("orders"), chunked(size)).await, 200).await;
    }
    drop(send_bytes(web.listener("orders"), "POST /left HTTP/1.1\r\nhost: a\r\ncontent-length: 9\r\n\r\nhalf").await);
    let counted = || ["failure", "dropped"].map(|result| web.metric("starling_mirrored_total", &[result]));
    eventually("all copies are counted", || counted() == [3, 3]).await;
    let copies: BTreeSet<_> = mirror.requests().iter().map(|one| (one.head.uri.to_string(), one.body.len())).collect();
    assert_eq!(
        copies,
        [("/65536", 65_536), ("/empty", 0), ("/small", 4)].map(|(path, size)| (path.to_owned(), size)).into()
    );
    assert_eq!((mirror.requests().len(), mirror.last().header("starling-priority")), (3, Some("background")));
    assert_eq!(web.metric("starling_requests_total", &["outbound", "5xx"]), 0);
}

#[tokio::test]
async fn hanging_mirror_holds_up_no_request() {
    let (mirror, _never, held) = holding_backend().await;
    let (mesh, [_one, _two, web]) = versions([Backend::fixed("v1").await.address, mirror.address], "").await;
    mesh.apply_text(&web, &route("orders", "", MIRROR)).await.succeeds();
    for _ in 0..200 {
        assert_eq!(text(&web.call(get("/")).await), "v1");
    }
    assert!(held.load(Relaxed) > 0 && web.metric("starling_mirrored_total", &["success"]) == 0);
}

#[tokio::test]
async fn settings_of_the_node_win_and_request_timeout_ends_with_the_headers() {
    let stream = Backend::hangs_after("HTTP/1.1 200 OK\r\ntransfer-encoding: chunked\r\n\r\n2\r\nv1\r\n").await;
    let local = "[[route]]\nservice = \"orders\"\nretries = 0\n";
    let (mesh, [_one, _two, web]) = versions([stream.address, Backend::hangs_after("").await.address], local).await;
    let rule = |path: &str, version: &str| {
        format!(
            "{{ matches: [{{ path: {{ value: {path} }} }}], timeouts: {{ request: 1s }}, retry: {{ attempts: 2 }}, backendRefs: [{{ name: orders-{version}, port: 80 }}] }}"
        )
    };
    mesh.apply_text(&web, &route("orders", "", &[rule("/stream", "v1"), rule("/hang", "v2")].join(", ")))
        .await
        .succeeds();
    let mut open = send_bytes(web.listener("orders"), "GET /stream HTTP/1.1\r\nhost: a\r\n\r\n").await;
    expect_head(&mut open, 200).await;
    expect(&mut open, "2\r\nv1\r\n").await;
    assert_eq!(web.call(get("/hang")).await.error(), (504, "deadline-exceeded"));
    assert!(
        open.try_read(&mut [0]).is_err_and(|error| error.kind() == std::io::ErrorKind::WouldBlock),
        "it is older, and open"
    );
    let why = web.starling("why orders GET /hang -H starling-timeout:5s -o json").await.json();
    let sources: Vec<_> =
        why["route"]["settings"].as_array().unwrap().iter().map(|one| [&one["value"], &one["from"]]).collect();
    assert_eq!(json!([sources[0], sources[2]]), json!([["5s", "header"], ["0", "route"]]));
    let check = web.starling("check").await.stdout;
    assert!(check.contains("hides settings of HTTPRoute default/orders (retries for orders)"), "{check}");
}

#[tokio::test]
async fn policies_judge_the_rewritten_path() {
    let (mesh, [one, _two, web]) = fixed_versions("").await;
    mesh.apply(&one, "orders", Some(r#"{"services": ["orders"], "rules": [{"to": [{"paths": ["/items/*"]}]}]}"#)).await;
    let rewrite = "{ matches: [{ path: { value: /old } }], backendRefs: [{ name: orders-v1, port: 80 }], \
                   filters: [{ type: URLRewrite, urlRewrite: { path: { type: ReplacePrefixMatch, replacePrefixMatch: /items } } }] }";
    mesh.apply_text(&one, &route("orders", "", rewrite)).await.succeeds();
    wait_for("the route", async { while web.call(get("/items/1")).await.status != 404 {} }).await;
    assert_eq!(text(&web.call(get("/old/1")).await), "v1");
    assert_eq!(web.call(get("/old/%2e%2e/admin")).await.error(), (403, "denied"));
    let why = web.starling("why orders --from web GET /old/1 -o json").await.json();
    assert_eq!(json!([why["allowed"], why["route"]["target"], why["route"]["rule"]]), json!([true, "/items/1", 1]));
}

#[tokio::test]
async fn editor_changes_only_traffic_of_the_own_namespace_and_only_until_removed() {
    let (mesh, [_one, _two, web]) =
        fixed_versions("[[listener]]\naddress = \"<ip>:8080\"\nservice = \"front.shop\"\nsource = \"web\"\n").await;
    let key = mesh.path("alice.key").display().to_string();
    web.starling(&format!("admin key {key}")).await.succeeds();
    mesh.signed(&web, &format!("admin add alice {key}.pub --role editor --namespace shop")).await.succeeds();
    web.starling(&format!("split orders v2=1 --key {key}")).await.fails(5, "may not sign HTTPRoute default/orders");
    let to_orders = "{ backendRefs: [{ name: orders, namespace: default, port: 80 }] }";
    let in_shop = |text: String| text.replace("annotations: {  }", "namespace: shop");
    let consumer = in_shop(route("orders", "", "{}")).replace("Service, name", "Service, namespace: default, name");
    let both = format!("{consumer}---\n{}", in_shop(route("front", "", to_orders)));
    let applied = web.starling(&format!("apply -f {} --force --key {key}", mesh.file(&both))).await.succeeds();
    assert!(applied.stderr.contains("only callers of shop are sent to orders"), "{applied:?}");
    text(&web.call(get("/")).await);
    let front = SocketAddr::new(web.setup().ip, 8080);
    assert_eq!(call(front, get("/")).await.error(), (403, "denied"), "alice must not call orders as web");
    mesh.apply_text(&web, &in_shop(route("cart", "", to_orders))).await.succeeds();
    web.starling(&format!("split cart.shop orders=2 --key {key}")).await.fails(5, "would no longer reach orders");
    let removed = mesh.signed(&web, "admin remove alice -o json").await.json();
    assert_eq!(
        json!([removed["ended"], removed["signed_again"]]),
        json!([["HTTPRoute shop/front"], ["HTTPRoute shop/orders"]])
    );
    assert_eq!(call(front, get("/")).await.error(), (503, "no-such-service"));
}

#[tokio::test]
async fn name_that_only_a_route_has_can_be_called_also_after_a_restart() {
    let (mesh, [_one, _two, web]) = fixed_versions("").await;
    mesh.apply_text(&web, &route("shop", "", "{ backendRefs: [{ name: orders, port: 80 }] }")).await.succeeds();
    let setup = web.setup().clone();
    web.stop().await.unwrap();
    let web = TestMesh::restart(&setup);
    let request = Request::get("http://shop.mesh/").header("host", "shop.mesh").body(Full::<Bytes>::default());
    assert!(text(&call(web.proxy(), request.unwrap()).await).starts_with('v'));
    let has_address =
        || std::fs::read_to_string(setup.dir.join("data/vips.json")).is_ok_and(|vips| vips.contains("shop"));
    eventually("the name has a virtual IP", has_address).await;
    assert!(web.starling("why shop").await.succeeds().stdout.contains("orders 100%"));
}

#[tokio::test]
async fn split_changes_only_the_named_weights_and_an_edit_keeps_the_date() {
    let (mesh, [_one, _two, web]) = fixed_versions("").await;
    let backends = "backendRefs: [{ name: orders-v1, port: 80, weight: 9 }, { name: orders-v2, port: 80 }, { name: third, port: 80, weight: 2 }]";
    let testers = "matches: [{ headers: [{ name: x-test, value: '1' }] }]";
    let rules = format!(
        "{{ {testers}, backendRefs: [{{ name: orders-v2, port: 80 }}] }}, {{ timeouts: {{ request: 9s }}, {backends} }}"
    );
    let file = route("orders", "starling.mesh/split-by: caller, other.example/note: '“x”'", &rules);
    let applied = mesh.signed(&web, &format!("apply -f {} --force", mesh.file(&file))).await.succeeds();
    assert!(
        applied.stderr.contains("third gets no requests") && applied.stderr.contains("12 times its load"),
        "{applied:?}"
    );
    assert!(mesh.apply_text(&web, &file).await.succeeds().stderr.contains("unchanged"));
    let document = async || {
        let mut document = web.starling("get HTTPRoute orders -o json").await.json();
        document["status"] = Value::Null;
        document
    };
    let mut expected = document().await;
    assert_eq!(expected["metadata"]["annotations"], json!({ "starling.mesh/split-by": "caller" }));
    let warnings = mesh.signed(&web, "split orders v2=5 --force").await.succeeds().stderr;
    for text in ["orders-v1 is not named", "rule 1 (header x-test = 1) stays", "orders-v1 64.29%, orders-v2 35.71%"] {
        assert!(warnings.contains(text), "{warnings}");
    }
    expected["spec"]["rules"][1]["backendRefs"][1]["weight"] = json!(5);
    assert_eq!(document().await, expected);
    let list = json!({ "apiVersion": "v1", "kind": "List", "items": [expected] });
    assert!(mesh.apply_text(&web, &list.to_string()).await.succeeds().stderr.contains("unchanged"));

    let why = web.starling("why orders GET / -o json").await.json();
    let shares: Vec<_> =
        why["route"]["backends"].as_array().unwrap().iter().map(|one| [&one["usable"], &one["left_out"]]).collect();
    assert_eq!(json!(shares), json!([[1, null], [1, null], [0, "it has no instance"]]));
    mesh.signed(&web, "split orders v1=0 v2=0")
        .await
        .fails(4, "all requests would fail: there is no instance of third");
    mesh.signed(&web, "split order v1=1").await.fails(4, "did you mean orders?");
    let two_splits = mesh.file(&route("orders", "", &format!("{{ {testers}, {backends} }}, {{ {backends} }}")));
    mesh.signed(&web, &format!("apply -f {two_splits} --force")).await.succeeds();
    mesh.signed(&web, "split orders v2=5").await.fails(2, "orders/1 (header x-test = 1), orders/2 (all requests)");
    mesh.signed(&web, "split orders v2=5 --rule 2 --force").await.succeeds();
    assert_eq!(document().await["metadata"]["creationTimestamp"], expected["metadata"]["creationTimestamp"]);
}

#[tokio::test]
async fn plan_lists_calls_that_would_go_elsewhere_and_a_trial_counts_its_requests() {
    let (mesh, [one, _two, web]) = fixed_versions("").await;
    mesh.signed(&web, "split orders v1=1").await.succeeds();
    for path in ["/items/1", "/cart"] {
        text(&web.call(get(path)).await);
    }
    eventually("the calls are recorded", || one.source.calls().calls.len() == 2).await;
    let rules = "{ matches: [{ path: { value: /items } }], backendRefs: [{ name: orders-v2, port: 80 }] }, { backendRefs: [{ name: orders-v1, port: 80 }] }";
    let file = mesh.file(&route("orders", "", rules));
    let plan = one.starling(&format!("plan -f {file} -o json")).await.json();
    assert_eq!(
        json!([plan[0]["path"], plan[0]["before"], plan[0]["after"], plan[1]]),
        json!(["/items/1", "orders-v1 100%", "orders-v2 100%", null])
    );
    mesh.signed(&web, &format!("apply -f {file} --for 1h")).await.succeeds();
    mesh.signed(&web, "confirm").await.fails(5, "no request met the trial");
    assert_eq!(text(&web.call(get("/items/1")).await), "v2");
    mesh.signed(&web, "confirm").await.succeeds();
    mesh.signed(&web, "undo HTTPRoute orders").await.succeeds();
    assert_eq!(text(&web.call(get("/items/1")).await), "v1");
}

#[tokio::test]
async fn apply_refuses_with_document_line_and_key() {
    let mesh = TestMesh::new();
    let node = mesh.node("db-1").offers_protocol("db", Backend::echo("").await.address, "tcp").start();
    node.wait_for_endpoints("db", 1).await;
    let refused = mesh.apply_text(&node, &route("db", "", "{ backendRefs: [{ name: db-v1 }] }")).await;
    refused.fails(
        1,
        "documents.yaml:6: HTTPRoute default/db: spec.rules[0].backendRefs[0]: a Service as backend needs a port",
    );
    mesh.signed(&node, "split db db=1").await.fails(1, "db is a tcp service");
    mesh.signed(&node, "chaos hang db --for 1s").await.fails(2, "db is a tcp service");
    assert_eq!(node.starling("get HTTPRoute -o json").await.json(), json!([]));
}

#[tokio::test]
async fn dashboard_has_versions_shares_and_mirrors_of_all_callers() {
    let (mesh, [one, _two, web]) = fixed_versions("").await;
    mesh.apply_text(&web, &route("orders", "", MIRROR)).await.succeeds();
    text(&web.call(get("/")).await);
    eventually("the copy", || web.metric("starling_mirrored_total", &["success"]) == 1).await;

    // The original request is counted after its response is written, which may be later than its copy.
    let page = poll("the request is counted", async || {
        let query = serde_json::from_value(json!({ "view": "service", "q": "orders" })).unwrap();
        let page: Value = serde_json::from_slice(&one.source.mesh_view().page(query).await).unwrap();
        (page["rules"][0]["backends"][0]["requests"] == 1).then_some(page)
    })
    .await;

    let backend = |name, role| json!({ "name": name, "role": role, "share": 1.0, "endpoints": 1, "usable": 1, "requests": 1, "failed": 0 });
    assert_eq!(page["rules"][0]["backends"], json!([backend("orders-v1", "backend"), backend("orders-v2", "mirror")]));
    assert_eq!(page["services"][0]["endpoints"][1]["version"], "v2");
}

#[tokio::test]
async fn routes_apply_inside_a_connect_tunnel() {
    let (mesh, [_one, _two, web]) = fixed_versions("").await;
    mesh.signed(&web, "split orders v1=0 v2=1").await.succeeds();
    for _ in 0..5 {
        let mut tunnel = send_bytes(web.proxy(), "CONNECT orders.mesh:80 HTTP/1.1\r\nhost: orders.mesh\r\n\r\n").await;
        expect_head(&mut tunnel, 200).await;
        let (mut sender, connection) = h2::client::handshake(tunnel).await.unwrap();
        tokio::spawn(connection);
        assert_eq!(read(fetch(&mut sender, request("GET", "/")).await.into_body()).await.unwrap().0, b"v2");
    }
}

#[tokio::test]
async fn redirect_of_an_upload_leaves_the_connection_usable() {
    let (mesh, [_one, _two, web]) = fixed_versions("").await;
    let redirect =
        "{ filters: [{ type: RequestRedirect, requestRedirect: { hostname: b.example, statusCode: 307 } }] }";
    mesh.apply_text(&web, &route("orders", "", redirect)).await.succeeds();
    let upload = "POST /a HTTP/1.1\r\nhost: a\r\ncontent-length: 4\r\n\r\nbody";
    let mut client = send_bytes(web.listener("orders"), upload.repeat(2)).await;
    for _ in 0..2 {
        assert!(expect_head(&mut client, 307).await.contains("http://b.example/a"));
    }
}

#[tokio::test]
async fn timed_out_attempt_is_retried_at_the_only_instance_if_the_rule_asks_for_it() {
    static REQUESTS: AtomicUsize = AtomicUsize::new(0);

    let hangs_once = Backend::raw(|mut stream| async move {
        while read_head(&mut stream).await.starts_with("GET") {
            if REQUESTS.fetch_add(1, Relaxed) > 0 {
                let _ = stream.write_all(b"HTTP/1.1 200 OK\r\ncontent-length: 2\r\n\r\nv1").await;
            }
        }
    });
    let (mesh, [_one, _two, web]) = versions([hangs_once.await.address, Backend::fixed("v2").await.address], "").await;
    let rule = "{ timeouts: { request: 1m, backendRequest: 2s }, retry: { attempts: 2 }, backendRefs: [{ name: orders-v1, port: 80 }] }";
    mesh.apply_text(&web, &route("orders", "", rule)).await.succeeds();

    assert_eq!(text(&web.call(get("/")).await), "v1");
}
