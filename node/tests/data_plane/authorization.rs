//! Authorization policies, and how each protocol reports a denial.

use bytes::Bytes;
use starling_proto::mesh::v1;
use tokio::io::AsyncWriteExt;
use tokio::net::TcpStream;

use super::backend::{Backend, read_head};
use super::client::{call, exchange, get};
use super::grpc::buy;
use super::http2::{connect, fetch, h2_backend, request};
use super::nodes::{TestMesh, eventually, pair, pair_with_protocol, trio, wait_for};
use super::peers::{header, peer, send_stream};
use super::udp;

/// A policy that allows no caller.
pub(crate) fn deny_all(service: &str) -> String {
    format!(r#"{{"services": ["{service}"]}}"#)
}

#[tokio::test]
async fn denied_grpc_call_has_the_status_permission_denied() {
    let backend = h2_backend(|_, _| async { panic!("the service gets no denied call") }).await;
    let (mesh, orders, web) = pair_with_protocol(backend.address, "grpc").await;
    let policy = r#"{"services": ["orders"], "action": "Deny", "rules": [{"to": [{"paths": ["/shop.Orders/Buy"]}]}]}"#;
    mesh.apply(&orders, "orders", Some(policy)).await;
    let response = buy(&mut connect(web.listener("orders")).await, &[]).await;
    assert_eq!(response.headers()["grpc-status"], "7");
    assert_eq!(response.headers()["starling-error"], "denied");
}

#[tokio::test]
async fn revocation_applies_to_the_next_request_of_an_open_connection() {
    let backends = [Backend::fixed("ok").await, Backend::fixed("ok").await];
    let (mesh, [_one, two, web]) = trio([backends[0].address, backends[1].address], "", "").await;
    let mut http1 = TcpStream::connect(web.listener("orders")).await.unwrap();
    let mut http2 = connect(web.listener("orders")).await;
    let mut statuses = async || {
        http1.write_all(b"HEAD / HTTP/1.1\r\nhost: orders.mesh\r\n\r\n").await.unwrap();
        let head = wait_for("a response", read_head(&mut http1)).await;
        let response = fetch(&mut http2, request("HEAD", "/")).await;
        [head.split(' ').nth(1).unwrap().parse().unwrap(), response.status().as_u16()]
    };
    let served = || backends.each_ref().map(|backend| backend.requests().len());

    wait_for("requests at both hosts", async {
        while served().contains(&0) {
            assert_eq!(statuses().await, [200; 2]);
        }
    })
    .await;

    mesh.signed(&web, "revoke orders-1").await.succeeds();
    let [first, second] = served();
    for _ in 0..10 {
        assert_eq!(statuses().await, [200; 2]);
    }
    assert_eq!(served(), [first, second + 20]);

    mesh.signed(&two, "revoke web-1").await.succeeds();
    // On a busy machine, the next handshake can time out before it is refused.
    let refused = statuses().await;
    assert!(matches!(refused, [503 | 504, 503 | 504]), "{refused:?}");
    assert_eq!(served(), [first, second + 20]);
}

#[tokio::test]
async fn denied_websocket_does_not_open() {
    let backend = Backend::fixed("unexpected").await;
    let (mesh, orders, web) = pair_with_protocol(backend.address, "http").await;
    mesh.apply(&orders, "orders", Some(&deny_all("orders"))).await;
    let head = "GET / HTTP/1.1\r\nHost: orders.mesh\r\nConnection: Upgrade, close\r\nUpgrade: websocket\r\n\r\n";
    let response = exchange(web.listener("orders"), head).await;
    assert!(response.starts_with("HTTP/1.1 403 ") && response.contains("starling-error: denied"), "{response}");
    assert_eq!(orders.metric("starling_authorization_total", &["\"allow\"", "\"denied\""]), 1);
}

#[tokio::test]
async fn denied_datagrams_are_dropped_until_the_policy_is_deleted() {
    let mesh = TestMesh::new();
    let (names, web) = (udp::names(&mesh, udp::echo().await), udp::web(&mesh).start());
    web.wait_for_endpoints("names", 1).await;
    let socket = udp::socket(&web).await;
    assert_eq!(udp::round_trip(&socket, b"before").await, b"before");
    mesh.apply(&names, "names", Some(&deny_all("names"))).await;
    eventually("a datagram is denied", || {
        let _ = socket.try_send(b"denied");
        names.metric("starling_authorization_total", &["\"denied\""]) > 0
    })
    .await;
    mesh.apply(&names, "names", None).await;
    // Responses to earlier datagrams may still arrive.
    eventually("a datagram gets a response", || {
        let _ = socket.try_send(b"after");
        let mut response = [0; 16];
        socket.try_recv(&mut response).is_ok_and(|length| response[..length] == *b"after")
    })
    .await;
}

#[tokio::test]
async fn http_rule_does_not_allow_upgrades_or_tcp_streams() {
    let backend = Backend::fixed("served").await;
    let (mesh, orders, _dialer, connection) = peer(backend.address).await;
    let policy = r#"{"services": ["orders"], "rules": [{"to": [{"methods": ["GET"], "paths": ["/"]}]}]}"#;
    mesh.apply(&orders, "orders", Some(policy)).await;
    let mut request = header("ns/default/svc/web", "ns/default/svc/orders");
    request.upgrade = Bytes::from_static(b"h2c");
    assert_eq!(send_stream(&connection, &request).await.status, 200);
    assert_eq!(backend.last().header("upgrade"), None);
    request.protocol = v1::Protocol::Tcp.into();
    assert_eq!(send_stream(&connection, &request).await.error, "denied");
}

#[tokio::test]
async fn caller_of_a_datagram_is_the_owner_of_its_socket() {
    let mesh = TestMesh::new();
    let names = udp::names(&mesh, udp::echo().await);
    let own = nix::unistd::geteuid().as_raw();
    let program = |name: &str, port: u16, user: u32| {
        let head = format!("[[service]]\nname = {name:?}\naddress = \"127.0.0.1:9\"\nprotocol = \"tcp\"\n");
        format!("{head}port = {port}\nuser = {user}\n")
    };
    let programs = program("web", 8001, own) + &program("job", 8002, own + 1);
    let web = udp::web(&mesh).may_run("web").may_run("job").with(&programs).start();
    web.wait_for_endpoints("names", 1).await;
    let socket = udp::socket(&web).await;
    assert_eq!(udp::round_trip(&socket, b"before").await, b"before");
    let only =
        |caller: &str| format!(r#"{{"services": ["names"], "rules": [{{"from": [{{"service": "{caller}"}}]}}]}}"#);
    mesh.apply(&names, "names", Some(&only("web"))).await;
    assert_eq!(udp::round_trip(&socket, b"web").await, b"web");
    mesh.apply(&names, "names", Some(&only("job"))).await;
    eventually("a datagram is denied", || {
        let _ = socket.try_send(b"denied");
        names.metric("starling_authorization_total", &["\"denied\""]) > 0
    })
    .await;
}

#[tokio::test]
async fn audited_policy_is_counted_with_caller_and_service() {
    let backend = Backend::fixed("served").await;
    let mesh = TestMesh::new();
    let orders = mesh.node("orders-1").offers("orders", backend.address).start();
    let web = mesh.node("web-1").may_run("web").with_listener("orders").with("source = \"web\"\n").start();
    web.wait_for_endpoints("orders", 1).await;
    let policy =
        r#"{"services": ["orders"], "action": "Deny", "mode": "Audit", "rules": [{"from": [{"service": "web"}]}]}"#;
    mesh.apply(&orders, "orders", Some(policy)).await;
    let response =
        exchange(web.listener("orders"), "GET / HTTP/1.1\r\nHost: orders.mesh\r\nConnection: close\r\n\r\n").await;
    assert!(response.starts_with("HTTP/1.1 200 "), "{response}");
    let labels = ["src=\"web\"", "dst=\"orders\"", "result=\"would-deny\""];
    assert_eq!(orders.metric("starling_audited_total", &labels), 1);
}

#[tokio::test]
async fn restarted_seed_serves_no_request_that_a_missed_policy_denies() {
    let backend = Backend::fixed("served").await;
    // The first node has no seeds but itself.
    let (mesh, orders, web) = pair(backend.address).await;
    let listener = web.listener("orders");
    assert_eq!(call(listener, get("/")).await.status, 200);
    let setup = orders.setup().clone();
    orders.stop().await.unwrap();
    mesh.apply(&web, "orders", Some(&deny_all("orders"))).await;
    let served = backend.requests().len();
    let _orders = TestMesh::restart(&setup);
    wait_for("a denied request", async {
        while call(listener, get("/")).await.error() != (403, "denied") {
            tokio::task::yield_now().await;
        }
    })
    .await;
    assert_eq!(backend.requests().len(), served, "the service got a request");
}

#[tokio::test]
async fn check_names_a_udp_port_that_bypasses_the_policy() {
    let program = std::net::UdpSocket::bind("0.0.0.0:0").unwrap();
    let port = program.local_addr().unwrap().port();
    let mesh = TestMesh::new();
    let names = udp::names(&mesh, ([127, 0, 0, 1], port).into());
    mesh.apply(&names, "names", Some(&deny_all("names"))).await;

    let report = names.starling("check").await.stdout;
    assert!(report.contains(&format!("names (port {port})")), "{report}");
}

#[tokio::test]
async fn editor_reads_only_calls_to_the_own_namespaces() {
    let backend = Backend::fixed("served").await;
    let (mesh, _orders, web) = pair(backend.address).await;
    assert_eq!(web.call(get("/private")).await.error(), (200, ""));

    for (name, role, sees_call) in [
        ("alice", "editor --namespace default", true),
        ("bob", "editor --namespace shop", false),
        ("carol", "auditor", true),
    ] {
        let key = mesh.path(name).display().to_string();
        web.starling(&format!("admin key {key}")).await.succeeds();
        mesh.signed(&web, &format!("admin add {name} {key}.pub --role {role}")).await.succeeds();

        let plan = web.starling(&format!("plan --default deny --remote-key {key}")).await.succeeds();
        assert_eq!(plan.stdout.contains("/private"), sees_call, "{role}: {plan:?}");
        assert_eq!(plan.stderr.contains("only calls to services in"), role != "auditor", "{plan:?}");
    }
}

#[tokio::test]
async fn delete_with_a_file_removes_its_documents() {
    let backend = Backend::fixed("served").await;
    let (mesh, orders, web) = pair(backend.address).await;
    let policies = ["one", "two", "never-applied"].map(|name| {
        let spec = deny_all("orders");
        format!("---\napiVersion: starling/v1\nkind: AuthorizationPolicy\nmetadata: {{ name: {name} }}\nspec: {spec}\n")
    });
    mesh.apply_text(&orders, &policies[..2].concat()).await.succeeds();
    assert_eq!(web.call(get("/")).await.error(), (403, "denied"));

    let delete = format!("delete -f {} -o name", mesh.file(&policies.concat()));
    let deleted = mesh.signed(&orders, &delete).await.succeeds();
    assert_eq!(deleted.stdout, "AuthorizationPolicy default/one\nAuthorizationPolicy default/two\n");
    assert!(deleted.stderr.contains("there is no AuthorizationPolicy default/never-applied"), "{deleted:?}");
    assert_eq!(web.call(get("/")).await.error(), (200, ""));

    mesh.signed(&orders, &delete).await.fails(4, "there is no");
}

#[tokio::test]
async fn gate_stops_only_a_change_that_denies_a_recent_call() {
    let backend = Backend::fixed("ok").await;
    let (mesh, orders, web) = pair(backend.address).await;
    assert_eq!(web.call(get("/")).await.status, 200);
    let policy = |spec: &str| {
        mesh.file(&format!(
            "{{apiVersion: starling/v1, kind: AuthorizationPolicy, metadata: {{name: orders}}, spec: {spec}}}"
        ))
    };

    // The call is recorded on the other node.
    let closing = policy(&deny_all("orders"));
    let key = mesh.path("ca/admin.key").display().to_string();
    let plan = format!("plan -f {closing} --key {key}");
    wait_for("the call", async { while !web.starling(&plan).await.stdout.contains("denied") {} }).await;
    web.starling(&plan).await.succeeds();
    web.starling(&format!("plan -f {closing} --fail-on-denials")).await.fails(2, "add --key");
    for command in ["plan", "apply"] {
        let gated = format!("{command} -f {closing} --key {key} --fail-on-denials");
        web.starling(&gated).await.fails(1, "-> orders GET /");
    }
    assert_eq!(web.call(get("/")).await.status, 200);

    let harmless = policy("{services: [orders], rules: [{to: [{methods: [GET]}]}]}");
    web.starling(&format!("plan -f {harmless} --key {key} --fail-on-denials")).await.succeeds();
    mesh.signed(&web, &format!("apply -f {harmless} --fail-on-denials")).await.succeeds();

    orders.stop().await.unwrap();
    let gated = format!("{plan} --fail-on-denials");
    wait_for("the warning", async { while !web.starling(&gated).await.stderr.contains("are not checked") {} }).await;
}
