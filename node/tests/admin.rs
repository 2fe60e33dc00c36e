//! The admin API over real sockets, and the command line as its client. The node behind [`Source`] is a fake.

mod fake_node;
mod kubeconfig;

use std::net::{IpAddr, SocketAddr};
use std::os::unix::fs::PermissionsExt;
use std::path::PathBuf;
use std::process::{Command, Output};
use std::sync::Arc;
use std::sync::atomic::Ordering;

use fake_node::FakeNode;
use starling_admin_server::{AdminError, Server, Source};
use starling_config::{Admin, Listen};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio_util::sync::CancellationToken;

fn config(dir: &tempfile::TempDir, address: SocketAddr) -> Admin {
    Admin { socket: dir.path().join("run/admin.sock"), listen: Some(Listen { address, explicit: true }) }
}

/// An admin server with its socket in a temporary directory.
struct TestServer {
    dir: tempfile::TempDir,
    tcp: SocketAddr,
    node: Arc<FakeNode>,
    stop: CancellationToken,
    task: tokio::task::JoinHandle<std::io::Result<()>>,
}

impl TestServer {
    fn start() -> Self {
        Self::start_at("127.0.0.1:0".parse().unwrap())
    }

    fn start_at(address: SocketAddr) -> Self {
        let dir = tempfile::tempdir().unwrap();
        let server = Server::bind(&config(&dir, address)).unwrap();
        let tcp = server.tcp_address().unwrap();
        let (node, stop) = (Arc::new(FakeNode::default()), CancellationToken::new());
        let source: Arc<dyn Source> = node.clone();
        let task = tokio::spawn(server.serve(source, stop.clone()));
        Self { dir, tcp, node, stop, task }
    }

    fn socket(&self) -> PathBuf {
        self.dir.path().join("run/admin.sock")
    }

    /// Runs `starling` against this server.
    async fn cli(&self, arguments: &[&str]) -> Output {
        let mut command = starling();
        command.args(arguments).arg("--admin").arg(self.socket());
        tokio::task::spawn_blocking(move || command.output().unwrap()).await.unwrap()
    }

    async fn stdout(&self, arguments: &[&str]) -> String {
        let output = self.cli(arguments).await;
        assert!(output.status.success(), "{arguments:?}: {}", String::from_utf8_lossy(&output.stderr));
        String::from_utf8(output.stdout).unwrap()
    }

    async fn json(&self, arguments: &[&str]) -> serde_json::Value {
        serde_json::from_str(&self.stdout(&[arguments, &["-o", "json"]].concat()).await).unwrap()
    }

    /// Sends a request over TCP and reads the complete response.
    async fn tcp(&self, request: &str) -> String {
        let mut stream = tokio::net::TcpStream::connect(self.tcp).await.unwrap();
        stream.write_all(request.as_bytes()).await.unwrap();
        let mut response = String::new();
        stream.read_to_string(&mut response).await.unwrap();
        response
    }

    async fn get(&self, path: &str, host: &str) -> String {
        self.tcp(&format!("GET {path} HTTP/1.1\r\nhost: {host}\r\nconnection: close\r\n\r\n")).await
    }
}

fn starling() -> Command {
    starling_launcher::isolated(env!("CARGO_BIN_EXE_starling").as_ref())
}

fn code_and_stderr(output: &Output) -> (Option<i32>, String) {
    (output.status.code(), String::from_utf8_lossy(&output.stderr).into_owned())
}

#[tokio::test]
async fn json_output_has_the_documented_fields() {
    let admin = TestServer::start();
    assert_eq!(
        admin.json(&["members"]).await[0],
        serde_json::json!({
            "name": "web-1", "id": "07".repeat(16), "address": "10.0.0.1:7947", "zone": "eu-1a", "state": "alive",
            "generation": 9, "since": "2026-01-02T03:04:06Z", "version": "0.1.0", "this": true, "flaky": false,
            "load": { "in_flight": 3, "cpu_permille": 250, "overload": 0, "unhealthy": 0 },
        })
    );
    for (printed, sent) in [
        (admin.json(&["endpoints", "orders"]).await, fake_node::endpoints()),
        (admin.json(&["services"]).await, fake_node::services()),
    ] {
        for (field, value) in sent[0].as_object().unwrap() {
            assert_eq!(&printed[0][field], value, "{field}");
        }
    }
    assert_eq!(admin.json(&["stat"]).await, fake_node::routes());
    let why = admin.json(&["why", "orders"]).await;
    assert_eq!(why["settings"], serde_json::json!([{ "setting": "timeout", "value": "2s", "from": "service" }]));
    assert_eq!(why["requests"], 50);
    assert_eq!(why["retries_left"], 20);
    assert_eq!(why["panics"], false);
    assert_eq!(why["endpoints"][0]["node"], "web-2");
    let status = admin.json(&["status"]).await;
    assert_eq!(status["node"]["name"], "web-1");
    assert_eq!(status["protocol"], 0, "the fake node sends none, like an agent of 0.5.0");
    assert_eq!(status["members"], serde_json::json!({ "alive": 2, "down": 1 }));
    assert_eq!(status["certificate_expires"], "2100-01-01T00:00:01Z");
    assert_eq!(status.get("not_ready"), None);
}

#[tokio::test]
async fn tables_names_and_yaml_show_the_reports() {
    let admin = TestServer::start();
    assert_eq!(admin.stdout(&["members", "-o", "name"]).await, "web-1\nweb-2\n");
    assert_eq!(
        admin.stdout(&["stat"]).await,
        "DIRECTION  SRC  DST     REQUESTS  SUCCESS  RPS   P50    P99     RETRIES  CONNECTIONS  OPEN\noutbound   web  orders  40        95.00%   \
         20.0  1.1ms  12.3ms  1        20           3\n"
    );
    assert_eq!(
        admin.stdout(&["services"]).await,
        "NAME    PROTOCOL  PORT  USABLE  VIP         OTHER PORTS\norders  http      80    2/3     127.77.0.4  -\n"
    );
    let wide = admin.stdout(&["endpoints", "orders", "-o", "wide"]).await;
    for part in ["version=v1", "5/64 at 4.0ms, 200.0ms ago", "50%"] {
        assert!(wide.contains(part), "{part}\n{wide}");
    }
    let why = admin.stdout(&["why", "orders"]).await;
    for part in ["retries left      20\n", "SETTING  VALUE  FROM\ntimeout  2s     service\n", "least loaded of two"] {
        assert!(why.contains(part), "{part}\n{why}");
    }
    assert!(admin.stdout(&["members", "-o", "yaml"]).await.contains("name: web-2"));
    let status = admin.stdout(&["status"]).await;
    for part in ["node         web-1 (", "2 alive, 1 down", "5m12s", "dns 127.0.0.1:5391: bound"] {
        assert!(status.contains(part), "{part}\n{status}");
    }
    assert!(!status.contains("11 sent") && !status.contains("signature"), "{status}");
    let wide = admin.stdout(&["status", "-o", "wide"]).await;
    assert!(["3 replay", "0 signature", "11 sent"].iter().all(|part| wide.contains(part)), "{wide}");
    assert_eq!(admin.stdout(&["members", "web-2", "-o", "name"]).await, "web-2\n");
    assert_eq!(admin.stdout(&["services", "orders.mesh", "-o", "name"]).await, "orders\n");
    assert_eq!(admin.stdout(&["stat", "orders", "-o", "name"]).await, "web orders\n");
    for verb in ["members", "services", "stat"] {
        let (code, error) = code_and_stderr(&admin.cli(&[verb, "nowhere"]).await);
        assert_eq!(code, Some(4), "{verb}: {error}");
    }
    admin.node.unready.store(true, Ordering::Relaxed);
    assert!(admin.stdout(&["status"]).await.contains("ready        no: no seed has answered yet"));
}

#[tokio::test]
async fn unknown_service_exits_with_4() {
    let admin = TestServer::start();
    for verb in ["endpoints", "why"] {
        let (code, error) = code_and_stderr(&admin.cli(&[verb, "nowhere"]).await);
        assert_eq!(code, Some(4));
        assert_eq!(error, "error: no node offers 'nowhere'\n  hint: `starling services` lists all services\n");
    }
}

#[tokio::test]
async fn check_lists_failures_and_exits_with_1() {
    let admin = TestServer::start();
    assert_eq!(
        admin.stdout(&["check"]).await,
        "ok       loop   turns\nok       ready  yes\nok       mesh   no member reports a problem with calls\n"
    );
    admin.node.unready.store(true, Ordering::Relaxed);
    let output = admin.cli(&["check"]).await;
    assert_eq!(code_and_stderr(&output), (Some(1), "error: 1 check failed\n".to_owned()));
    let stdout = String::from_utf8(output.stdout).unwrap();
    assert!(
        stdout.contains("failed   ready  no seed has answered yet\n                hint: is one of them up?\n"),
        "{stdout}"
    );
    let json: serde_json::Value = serde_json::from_slice(&admin.cli(&["check", "-o", "json"]).await.stdout).unwrap();
    assert_eq!(json[0], serde_json::json!({ "check": "loop", "state": "ok", "found": "turns" }));
    assert_eq!(json[1]["state"], "failed");
    assert_eq!(String::from_utf8(admin.cli(&["check", "-o", "name"]).await.stdout).unwrap(), "ready\n");
}

#[tokio::test]
async fn check_with_wait_returns_when_all_checks_pass() {
    let admin = TestServer::start();
    admin.node.unready.store(true, Ordering::Relaxed);
    let (code, _) = code_and_stderr(&admin.cli(&["check", "--wait", "--timeout", "600ms"]).await);
    assert_eq!(code, Some(124));
    let node = admin.node.clone();
    let before = node.checks.load(Ordering::Relaxed);
    let recover = async {
        while node.checks.load(Ordering::Relaxed) < before + 2 {
            tokio::task::yield_now().await;
        }
        node.unready.store(false, Ordering::Relaxed);
    };
    let (output, ()) = tokio::join!(admin.cli(&["check", "--wait", "--timeout", "60s"]), recover);
    assert_eq!(output.status.code(), Some(0), "{}", String::from_utf8_lossy(&output.stderr));
}

#[tokio::test]
async fn force_leave_removes_only_members_that_are_down() {
    let admin = TestServer::start();
    assert_eq!(
        admin.json(&["force-leave", "web-2"]).await,
        serde_json::json!({ "name": "web-2", "id": "08".repeat(16), "state": "left", "pruned": false })
    );
    assert!(admin.stdout(&["force-leave", "web-2", "--prune"]).await.contains("not listed any more"));
    assert_eq!(*admin.node.dismissed.lock(), [("web-2".to_owned(), false), ("web-2".to_owned(), true)]);
    let (code, error) = code_and_stderr(&admin.cli(&["force-leave", "web-1"]).await);
    assert_eq!(code, Some(5), "the exit code of a refusal in docs/reference/cli.md");
    assert!(error.contains("web-1 is alive: only members that are down can be removed"), "{error}");
    for unknown in ["nobody", "../members", "a b"] {
        let (code, error) = code_and_stderr(&admin.cli(&["force-leave", unknown]).await);
        assert_eq!(code, Some(4), "{error}");
    }
    // The TCP port is read-only.
    let post = admin.tcp("POST /v1/force-leave/web-2 HTTP/1.1\r\nhost: localhost\r\nconnection: close\r\n\r\n").await;
    assert!(post.starts_with("HTTP/1.1 404"), "{post}");
    assert_eq!(admin.node.dismissed.lock().len(), 2);
}

#[tokio::test]
async fn blocked_node_responds_with_the_reason() {
    let admin = TestServer::start();
    admin.node.blocked.store(true, Ordering::Relaxed);
    for path in ["/live", "/ready"] {
        let response = admin.get(path, "localhost").await;
        assert!(
            response.starts_with("HTTP/1.1 503") && response.ends_with("not live: the loop is blocked\n"),
            "{response}"
        );
    }
    assert!(admin.get("/metrics", "localhost").await.starts_with("HTTP/1.1 200"));
    let (code, error) = code_and_stderr(&admin.cli(&["members"]).await);
    assert_eq!(code, Some(1));
    assert!(error.contains("the node is not live: the loop is blocked"), "{error}");
}

#[tokio::test]
async fn watch_prints_one_member_a_line_until_the_agent_stops() {
    let admin = TestServer::start();
    let mut watch = tokio::process::Command::from(starling());
    watch.args(["members", "-w", "-o", "json", "--admin"]).arg(admin.socket());
    watch.stdout(std::process::Stdio::piped()).stderr(std::process::Stdio::piped());
    let mut watch = watch.kill_on_drop(true).spawn().unwrap();
    let mut lines = tokio::io::BufReader::new(watch.stdout.take().unwrap());
    for (name, state) in [("web-1", "alive"), ("web-2", "down"), ("web-2", "alive")] {
        let mut line = String::new();
        tokio::io::AsyncBufReadExt::read_line(&mut lines, &mut line).await.unwrap();
        let member: serde_json::Value = serde_json::from_str(&line).unwrap();
        assert_eq!((&member["name"], &member["state"]), (&name.into(), &state.into()));
        admin.node.changed.notify_one();
        // A watch does not block other requests.
        assert!(admin.get("/live", "localhost").await.starts_with("HTTP/1.1 200"));
    }
    admin.stop.cancel();
    admin.task.await.unwrap().unwrap();
    let output = watch.wait_with_output().await.unwrap();
    assert_eq!(output.status.code(), Some(3), "{}", String::from_utf8_lossy(&output.stderr));
}

#[tokio::test]
async fn monitoring_reads_health_and_metrics_over_tcp() {
    let admin = TestServer::start();
    let metrics = admin.get("/metrics", "10.0.0.1").await;
    assert!(metrics.contains("content-type: text/plain; version=0.0.4"), "{metrics}");
    assert!(metrics.ends_with("starling_members{state=\"alive\"} 2\n"), "{metrics}");
    assert!(admin.get("/live", "any.name").await.starts_with("HTTP/1.1 200"));
    assert!(admin.get("/ready", "any.name").await.ends_with("ready\n"));
    admin.node.unready.store(true, Ordering::Relaxed);
    let unready = admin.get("/ready", "any.name").await;
    assert!(unready.starts_with("HTTP/1.1 503"), "{unready}");
    assert!(unready.ends_with("not ready: no seed has answered yet\n"), "{unready}");
}

#[tokio::test]
async fn unknown_path_and_wrong_method_return_json_errors() {
    let admin = TestServer::start();
    let missing = admin.get("/v1/nothing", "localhost").await;
    assert!(missing.starts_with("HTTP/1.1 404"), "{missing}");
    assert!(missing.contains("{\"error\":\"nothing is at /v1/nothing\",\"hint\":\"known: /metrics"), "{missing}");
    let post = admin.tcp("POST /v1/members HTTP/1.1\r\nhost: localhost\r\nconnection: close\r\n\r\n").await;
    assert!(post.starts_with("HTTP/1.1 405"), "{post}");
    assert!(post.contains("{\"error\":\"this can only be read\",\"hint\":\"use GET\"}"), "{post}");
}

#[tokio::test]
async fn foreign_host_header_is_refused_against_dns_rebinding() {
    let admin = TestServer::start();
    for host in ["localhost", "127.0.0.1", &admin.tcp.to_string(), "[::1]:4191"] {
        assert!(admin.get("/v1/members", host).await.starts_with("HTTP/1.1 200"), "{host}");
    }
    assert!(admin.get("/v1/members", "evil.example").await.starts_with("HTTP/1.1 403"));
}

#[tokio::test]
async fn non_loopback_address_serves_only_monitoring() {
    let admin = TestServer::start_at("0.0.0.0:0".parse().unwrap());
    let admin = TestServer { tcp: SocketAddr::new(IpAddr::from([127, 0, 0, 1]), admin.tcp.port()), ..admin };
    assert!(admin.get("/metrics", "web-1").await.starts_with("HTTP/1.1 200"));
    for path in ["/v1/members", "/v1/prometheus/nodes", "/v1/prometheus/instances"] {
        assert!(admin.get(path, "127.0.0.1").await.starts_with("HTTP/1.1 403"), "{path}");
    }
}

#[tokio::test]
async fn service_discovery_is_served_on_loopback_and_refuses_invalid_parameters() {
    let admin = TestServer::start();
    for (route, status) in
        [("nodes", 200), ("instances?port=a&port=b", 200), ("nodes?port=0", 400), ("instances?x=1", 400)]
    {
        let response = admin.get(&format!("/v1/prometheus/{route}"), "localhost").await;
        assert!(response.starts_with(&format!("HTTP/1.1 {status}")), "{route}: {response}");
    }
}

#[tokio::test]
async fn socket_is_private_and_removed_at_shutdown() {
    let admin = TestServer::start();
    let mode = |path: PathBuf| std::fs::metadata(path).unwrap().permissions().mode() & 0o777;
    assert_eq!(mode(admin.socket()), 0o600);
    assert_eq!(mode(admin.dir.path().join("run")), 0o700);
    admin.stop.cancel();
    admin.task.await.unwrap().unwrap();
    assert!(!admin.dir.path().join("run/admin.sock").exists());
}

#[tokio::test]
async fn stale_socket_is_replaced_and_a_live_one_is_kept() {
    let dir = tempfile::tempdir().unwrap();
    let config = Admin { listen: None, ..config(&dir, "127.0.0.1:0".parse().unwrap()) };
    std::fs::create_dir(dir.path().join("run")).unwrap();
    // A dropped socket leaves its file behind, as a killed process does. It never listens, because a child process that
    // another test is starting may hold it until its `exec`.
    tokio::net::UnixSocket::new_stream().unwrap().bind(&config.socket).unwrap();
    let first = Server::bind(&config).unwrap();
    let error = Server::bind(&config).unwrap_err();
    assert!(matches!(error, AdminError::Taken { .. }), "{error}");
    assert_eq!(error.key(), "admin.socket");
    drop(first);
    assert!(!config.socket.exists());
    std::fs::write(&config.socket, "precious").unwrap();
    assert!(matches!(Server::bind(&config), Err(AdminError::NotASocket { .. })));
    assert_eq!(std::fs::read_to_string(&config.socket).unwrap(), "precious");
}

#[tokio::test]
async fn tcp_address_in_use_is_fatal_only_if_configured() {
    let dir = tempfile::tempdir().unwrap();
    let taken = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let given = config(&dir, taken.local_addr().unwrap());
    assert!(matches!(Server::bind(&given), Err(AdminError::Listen { .. })));
    let listen = given.listen.map(|listen| Listen { explicit: false, ..listen });
    assert_eq!(Server::bind(&Admin { listen, ..given }).unwrap().tcp_address(), None);
}

#[tokio::test]
async fn keyring_is_readable_over_tcp_and_changes_only_over_the_socket() {
    let admin = TestServer::start();
    assert_eq!(
        admin.stdout(&["keyring", "list"]).await,
        "EPOCH  STATE     MISSING\n1      in-use    -\n2      accepted  web-2\n\
         revision 4, known to 1 of 2 members, not to web-2\n"
    );
    assert_eq!(admin.stdout(&["keyring", "list", "-o", "name"]).await, "1\n2\n");
    let listed = admin.get("/v1/keyring", "localhost").await;
    assert!(listed.starts_with("HTTP/1.1 200") && listed.contains("\"revision\":4"), "{listed}");
    let post = "POST /v1/keyring HTTP/1.1\r\nhost: localhost\r\ncontent-length: 4\r\nconnection: close\r\n\r\nkeys";
    let refused = admin.tcp(post).await;
    assert!(refused.starts_with("HTTP/1.1 405"), "{refused}");
    let file = admin.dir.path().join("change");
    std::fs::write(&file, "no change").unwrap();
    let (code, error) = code_and_stderr(&admin.cli(&["keyring", "apply", file.to_str().unwrap()]).await);
    assert_eq!(code, Some(1));
    assert!(error.contains("no change of group keys"), "{error}");
}

#[tokio::test]
async fn remote_node_is_read_with_a_signed_nonce_and_never_changed() {
    let admin = TestServer::start();
    let key = admin.dir.path().join("key").display().to_string();
    admin.stdout(&["admin", "key", &key]).await;
    let read = |node: &'static str, verb: &'static str| {
        let arguments = [verb, "--remote", node, "--remote-key", &key].map(ToOwned::to_owned);
        let admin = &admin;
        async move { admin.cli(&arguments.each_ref().map(String::as_str)).await }
    };
    // The fake node `b` returns the same document for every path.
    let (_, error) = code_and_stderr(&read("b", "members").await);
    assert!(error.contains("invalid type: map, expected a sequence"), "{error}");
    let (code, error) = code_and_stderr(&read("c", "members").await);
    assert!(code == Some(5) && error.contains("c: this key may not read here"), "{error}");
    let (code, error) = code_and_stderr(&read("b", "reload").await);
    assert!(code == Some(5) && error.contains("b can only be read from here"), "{error}");
}
