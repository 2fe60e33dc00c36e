//! The commands that read the whole mesh, the rights that they need, and the history on disk.

use std::fs::{self, File};
use std::io::Write as _;
use std::os::unix::fs::PermissionsExt as _;
use std::path::PathBuf;
use std::time::Duration;

use serde_json::Value;
use starling_testbed::{MeshOfHosts, MeshPlan, Process, Program, wait_until};

const WAIT_TIMEOUT: Duration = Duration::from_secs(40);
const TRACE: &str = "4bf92f3577b34da6a3ce929d0e0e4736";

/// `/fail…` gets status 500. Each request is logged to the file `argv[1]`, with its trace context.
const ORDERS: &str = r#"
import http.server, json, sys
class Handler(http.server.BaseHTTPRequestHandler):
    def do_GET(self):
        with open(sys.argv[1], "a") as log:
            print(json.dumps({"level": "warn", "message": "private \x1b[2J" + self.path, "traceparent": self.headers["traceparent"]}), file=log)
        self.send_response(500 if self.path.startswith("/fail") else 200)
        self.send_header("Content-Length", "0")
        self.end_headers()
http.server.ThreadingHTTPServer(("127.0.0.1", 8080), Handler).serve_forever()
"#;

/// `web` on node-0 calls `orders` and `db` on node-1. Node-2 only looks.
struct Shop {
    _programs: [Process; 2],
    mesh: MeshOfHosts,
    log: PathBuf,
    _logs: tempfile::TempDir,
}

impl Shop {
    fn start(name: &str) -> Self {
        let logs = tempfile::tempdir().unwrap();
        let log = logs.path().join("orders.log");
        File::create(&log).unwrap();
        let mesh = MeshPlan::new(name, 3).start(|number, node| match number {
            0 => {
                node.listener_of("127.0.0.1:9001", "orders", "web")
                    .listener_of("127.0.0.1:9002", "db", "web")
                    .may_run("web");
            }
            1 => {
                node.service("orders", "127.0.0.1:8080").set("log", format!("{}/*.log", logs.path().display()));
                node.service("db", "127.0.0.1:8081").protocol("tcp");
            }
            _ => {}
        });
        let sink = "import socket\ns = socket.create_server(('127.0.0.1', 8081))\nwhile True:\n    c = s.accept()[0]\n    while d := c.recv(999): c.sendall(d)";
        let programs =
            [mesh.host(1).python(ORDERS, &[log.to_str().unwrap()]), mesh.host(1).python_server(8081, sink, &[])];
        mesh.wait_until_converged(WAIT_TIMEOUT);
        wait_until(WAIT_TIMEOUT, "orders listens", || {
            mesh.host(1).run("curl", ["-s", "http://127.0.0.1:8080/"]).status.success()
        });
        wait_until(WAIT_TIMEOUT, "the endpoints are ready", || {
            mesh.instances(0, "orders") + mesh.instances(0, "db") == 2
        });
        Self { _programs: programs, mesh, log, _logs: logs }
    }

    fn call(&self, path: &str, more: &[&str]) {
        self.mesh
            .host(0)
            .run("curl", more.iter().chain(&["-s", &format!("http://127.0.0.1:9001{path}")]))
            .expect_success("curl");
    }

    /// Starts a command of `starling` on a host.
    fn spawn(&self, number: usize, arguments: &[&str]) -> Process {
        let node = self.mesh.node(number);
        self.mesh.host(number).spawn(Program::new(&node.program).args(arguments).env("STARLING_ADMIN", node.socket()))
    }

    fn administrator(&self, name: &str, role: &[&str]) -> String {
        let key = format!("{}/{name}", self.mesh.host(2).directory().display());
        self.mesh.starling(2, &["admin", "key", &key]).expect_success("a key is made");
        let add = ["admin", "add", name, &format!("{key}.pub"), "--dir", &self.mesh.ca(), "--role"];
        self.mesh.starling(2, &[&add[..], role].concat()).expect_success("an administrator is added");
        key
    }

    /// Waits until node-2 sees these requests and failures of `web` to `orders`, and returns the whole report.
    #[track_caller]
    fn wait_for_requests(&self, requests: u64, failed: u64) -> Value {
        let mut report = Value::Null;
        wait_until(WAIT_TIMEOUT, &format!("the mesh has {requests} requests"), || {
            report = self.mesh.json(2, &["stat", "--mesh", "orders", "--since", "10m"]);
            report["calls"][0]["requests"] == requests && report["calls"][0]["failed"] == failed
        });
        report
    }
}

#[test]
fn paths_traces_and_log_lines_of_other_hosts_need_an_auditor() {
    let shop = Shop::start("rights");
    let (auditor, editor) = (
        shop.administrator("auditor", &["auditor"]),
        shop.administrator("editor", &["editor", "--namespace", "default"]),
    );
    let mut tap = shop.spawn(
        2,
        &["tap", "orders", "--status", "5xx", "--path", "/fail*", "-n", "2", "-o", "json", "--remote-key", &auditor],
    );
    let follow = shop.spawn(2, &["logs", "orders", "-f", "--remote-key", &auditor]);
    wait_until(WAIT_TIMEOUT, "tap waits", || tap.log().contains("waiting for requests on 3 hosts"));
    shop.call("/private", &[]);
    shop.call("/fail/private?password=x", &["-H", &format!("traceparent: 00-{TRACE}-b7ad6b7169203331-00")]);
    shop.call("/fail/second", &[]);
    assert!(tap.wait(WAIT_TIMEOUT).success());
    let tapped: Vec<Value> = tap.log().lines().filter_map(|line| serde_json::from_str(line).ok()).collect();
    assert_eq!(
        [&tapped[0]["path"], &tapped[0]["trace_id"], &tapped[0]["verdict"], &tapped[1]["path"]],
        ["/fail/private", TRACE, "failed", "/fail/second"]
    );
    wait_until(WAIT_TIMEOUT, "the follower has all lines", || follow.log().matches("/fail/second").count() == 2);
    assert!(!follow.log().contains('\x1b'), "{}", follow.log());

    let run = |arguments: &[&str], key: &[&str]| shop.mesh.starling(2, &[arguments, key].concat());
    let searches: [&[&str]; 4] =
        [&["logs", "orders"], &["logs", "--trace", TRACE], &["trace", "--failed"], &["trace", TRACE]];
    for search in searches {
        let allowed = run(search, &["--key", &auditor]);
        assert!(allowed.expect_success("an auditor searches").contains("/fail/private"), "{allowed:?}");
        let (without, refused) = (run(search, &[]), run(search, &["--remote-key", &editor]));
        assert!(without.stdout.is_empty() && without.stderr.contains("--key adds 2 other hosts"), "{without:?}");
        assert_eq!((refused.status.code(), &*refused.stdout), (Some(5), ""), "{refused:?}");
    }

    let first = run(&["logs", "--grep", "/fail/", "-o", "json"], &["--remote-key", &auditor]);
    let first: Value = serde_json::from_str(first.stdout.lines().next().unwrap()).unwrap();
    let until = |time: &str| run(&["logs", "--until", time], &["--remote-key", &auditor]).stdout;
    assert!(until("2999-01-01T00:00:00Z").contains("/fail/second"));
    assert!(until(first["time"].as_str().unwrap()).contains("/fail/private"));
    assert_eq!(until("30m"), "");

    assert_eq!(run(&["tap", "orders"], &["--remote-key", &editor]).status.code(), Some(5));
    let trace = shop.mesh.json(2, &["trace", TRACE, "--remote-key", &auditor]);
    let rows: Vec<_> = trace["trace"]["rows"]
        .as_array()
        .unwrap()
        .iter()
        .map(|row| (row["kind"].as_str(), row["node"].as_str()))
        .collect();
    assert_eq!(rows, [(Some("hop"), Some("node-0")), (Some("program"), Some("node-1"))]);
    assert_eq!(
        (&trace["lines"][0]["level"], &trace["lines"][0]["node"]),
        (&"warning".into(), &"node-1".into()),
        "{trace}"
    );

    // Programs of a host get the counts of the whole mesh, and nothing that a client or a program has written.
    shop.wait_for_requests(3, 2);
    for number in [1, 2] {
        let get = |path: &str| {
            shop.mesh
                .host(number)
                .run("curl", ["-s", "-w", "\n%{http_code}", &format!("http://127.0.0.1:4191{path}")])
                .stdout
        };
        for path in [
            "/",
            "/v1/mesh/stat",
            "/v1/mesh/events",
            "/v1/mesh?view=map",
            "/v1/mesh?view=service&q=orders",
            "/v1/mesh?view=members",
        ] {
            let response = get(path);
            assert!(
                response.ends_with("200") && !response.contains("private") && !response.contains(TRACE),
                "{path}: {response}"
            );
        }
        for path in [
            "/v1/requests",
            "/v1/logs",
            "/v1/paths?service=orders&by=path",
            "/v1/mesh/breakdown?service=orders&by=path",
            "/v1/mesh/logs",
            "/v1/mesh/traces",
            "/v1/mesh/policy",
            "/v1/documents",
        ] {
            assert!(get(path).ends_with("404"), "{path}");
        }
    }
}

#[test]
fn hour_goes_on_over_restarts_and_a_damaged_one_is_set_aside() {
    let mut shop = Shop::start("history");
    let client = "import socket, time\ns = socket.create_connection(('127.0.0.1', 9002))\nwhile True:\n    s.sendall(b'x' * 500)\n    s.recv(999)\n    time.sleep(0.05)";
    let connection = shop.mesh.host(0).python(client, &[]);
    wait_until(WAIT_TIMEOUT, "the open connection has its edge and its rate", || {
        let call = &shop.mesh.json(2, &["edges", "db"])["calls"][0];
        call["open"] == 1 && call["bytes_per_second"].as_f64() > Some(0.0) && call["encrypted"] == true
    });
    assert!(shop.mesh.starling(2, &["edges", "-o", "dot"]).stdout.contains(r#""web" -> "db""#));
    drop(connection);
    shop.call("/[1-4]", &[]);
    shop.call("/fail", &[]);
    shop.wait_for_requests(5, 1);

    // Without the caller's node, the called one has the same requests.
    shop.mesh.agent(0).terminate();
    shop.mesh.agent(0).wait(WAIT_TIMEOUT);
    shop.wait_for_requests(5, 1);
    shop.mesh.agent(1).terminate();
    shop.mesh.agent(1).wait(WAIT_TIMEOUT);
    writeln!(File::options().append(true).open(&shop.log).unwrap(), "ERROR while the agent was off").unwrap();
    for number in [0, 1] {
        shop.mesh.start_agent(number);
    }
    shop.mesh.wait_until_converged(WAIT_TIMEOUT);
    wait_until(WAIT_TIMEOUT, "orders is back", || shop.mesh.instances(0, "orders") == 1);
    shop.call("/6", &[]);
    assert_eq!(shop.wait_for_requests(6, 1)["headline"], Value::Null);
    assert_eq!(shop.mesh.json(0, &["trace", "--failed"])[0]["request"], "GET /fail");
    let lines = shop.mesh.starling(1, &["logs", "orders", "--only", "program"]).stdout;
    assert_eq!(
        [" private", "/fail", "while the agent was off"].map(|text| lines.matches(text).count()),
        [7, 1, 1],
        "{lines}"
    );
    assert!(shop.mesh.starling(2, &["events"]).stdout.contains("agent stops on host node-1"));

    shop.mesh.kill9(0);
    for file in fs::read_dir(shop.mesh.host(0).directory().join("data/history/counts")).unwrap() {
        fs::write(file.unwrap().path(), [0; 100]).unwrap();
    }
    shop.mesh.start_agent(0);
    wait_until(WAIT_TIMEOUT, "the agent carries traffic", || {
        shop.mesh.host(0).run("curl", ["-sf", "http://127.0.0.1:9001/"]).status.success()
    });
    let checks = shop.mesh.json(0, &["check"]);
    assert!(
        checks.as_array().unwrap().iter().any(|check| check["check"] == "history" && check["state"] == "warning"),
        "{checks}"
    );

    let config = shop.mesh.node(1).config().to_owned();
    fs::write(&config, fs::read_to_string(&config).unwrap() + "\n[telemetry]\nshare = false\n").unwrap();
    shop.mesh.starling(1, &["reload"]).expect_success("reload");
    shop.mesh.agent(0).stop();
    wait_until(WAIT_TIMEOUT, "the members without a response are named", || {
        let warnings = shop.mesh.starling(2, &["stat", "--mesh"]).stderr;
        warnings.contains("without node-1: it has telemetry.share = false") && warnings.contains("without node-0")
    });
}

#[test]
fn log_search_continues_without_loss_and_shows_context() {
    let shop = Shop::start("log-pages");
    let auditor = shop.administrator("auditor", &["auditor"]);
    let logs = |options: &[&str]| shop.mesh.starling(2, &[&["logs", "--remote-key", &auditor], options].concat());
    let write = |text: &str| File::options().append(true).open(&shop.log).unwrap().write_all(text.as_bytes()).unwrap();

    shop.call("/[1-20]", &[]);
    write(&("same time\n".repeat(20) + "one\nERROR two\n"));
    wait_until(WAIT_TIMEOUT, "all lines are there", || {
        let lines = logs(&[]).stdout;
        lines.contains("ERROR two") && lines.matches(" access ").count() == 20
    });

    let mut page = logs(&["-n", "7"]);
    let mut lines = page.stdout.clone();
    while let Some((note, token)) = page.stderr.split_once("--continue ") {
        assert!(note.contains("covers 20") && page.stdout.lines().count() == 7, "{page:?}");
        page = logs(&["-n", "7", "--continue", token.trim()]);
        lines.insert_str(0, &page.stdout);
    }
    assert_eq!(lines, logs(&[]).stdout);

    let json = logs(&["--level", "error", "-B", "1", "-o", "json"]).stdout;
    let json: Vec<Value> = json.lines().map(|line| serde_json::from_str(line).unwrap()).collect();
    assert!(json[0]["text"] == "one" && json[0]["context"] == true && json[1]["context"].is_null(), "{json:?}");

    let follow = shop.spawn(2, &["logs", "--level", "error", "-C", "1", "-f", "--remote-key", &auditor]);
    for (text, last) in [("", "two"), ("three\n", "three"), ("ERROR four\nfive\nsix\nseven\nERROR eight\n", "eight")] {
        write(text);
        wait_until(WAIT_TIMEOUT, "the follower has the line", || follow.log().contains(last));
    }
    let shown: Vec<_> =
        follow.log().lines().map(|line| [&line[..1], line.rsplit(' ').next().unwrap()].concat()).collect();
    assert_eq!(shown, [" one", ">two", " three", ">four", " five", " seven", ">eight"]);
}

/// Runs `argv[1:]` in a terminal of changing size, ends it by SIGTERM, and prints what it left behind.
const TERMINAL: &str = r#"
import fcntl, os, pty, signal, struct, subprocess, sys, termios
master, slave = pty.openpty()
before, seen = termios.tcgetattr(slave), b""
def resize(rows, columns):
    fcntl.ioctl(master, termios.TIOCSWINSZ, struct.pack("HHHH", rows, columns, 0, 0))
def read_until(text):
    global seen
    seen = b""
    while text not in seen:
        seen += os.read(master, 9999)
resize(24, 120)
top = subprocess.Popen(sys.argv[1:], stdin=slave, stdout=slave, start_new_session=True, preexec_fn=lambda: fcntl.ioctl(0, termios.TIOCSCTTY, 0))
read_until(b"orders")
for size in [(1, 1), (0, 0)]:
    resize(*size)
    read_until(b"\x1b[2J")
resize(30, 100)
read_until(b"orders")
top.send_signal(signal.SIGTERM)
read_until(b"\x1b[?1049l")
print(top.wait(), termios.tcgetattr(slave) == before)
"#;

#[test]
fn top_restores_the_terminal_and_the_dashboard_keeps_its_secret() {
    let shop = Shop::start("terminal");
    shop.call("/", &[]);
    let (host, node) = (shop.mesh.host(2), shop.mesh.node(2));
    let mut top = Program::new("python3");
    top.args(["-c", TERMINAL]).arg(&node.program).args(["top", "--since", "10m"]).env("STARLING_ADMIN", node.socket());
    assert_eq!(host.run_program(&top).stdout, "143 True\n");

    let (opener, opened) = (host.directory().join("xdg-open"), host.directory().join("opened"));
    host.run(
        "sh",
        [
            "-c",
            &format!("printf '#!/bin/sh\\necho \"$@\" >{}\\n' >{1}; chmod +x {1}", opened.display(), opener.display()),
        ],
    );
    let mut dashboard = Program::new(&node.program);
    dashboard
        .args(["dashboard", "--port", "4200"])
        .env("STARLING_ADMIN", node.socket())
        .env("DISPLAY", ":0")
        .env("PATH", format!("{}:{}", host.directory().display(), std::env::var("PATH").unwrap()));
    let mut dashboard = host.spawn(&dashboard);
    wait_until(WAIT_TIMEOUT, "the browser is started", || {
        fs::read_to_string(&opened).is_ok_and(|text| text.ends_with('\n'))
    });
    let secret =
        dashboard.log().lines().next().unwrap().strip_prefix("http://127.0.0.1:4200/#secret=").unwrap().to_owned();
    let file = fs::read_to_string(&opened).unwrap().trim().to_owned();
    assert!(!file.contains(&secret) && fs::read_to_string(&file).unwrap().contains(&secret));
    assert_eq!(fs::metadata(&file).unwrap().permissions().mode() & 0o077, 0);

    let request = |method: &str, path: &str, name: &str, bearer: &str| {
        let (name, bearer, url) = (
            format!("Host: {name}"),
            format!("Authorization: Bearer {bearer}"),
            format!("http://127.0.0.1:4200{path}"),
        );
        let output =
            host.run("curl", ["-s", "-w", "%{http_code}", "-X", method, "-H", &name, "-H", &bearer, &url]).stdout;
        let (body, status) = output.split_at(output.len() - 3);
        (status.to_owned(), serde_json::from_str::<Value>(body).unwrap_or_default())
    };
    assert_eq!(request("POST", "/v1/session", "127.0.0.1.evil.example", &secret).0, "403");
    let token = request("POST", "/v1/session", "localhost:9999", &secret).1["token"].as_str().unwrap().to_owned();
    assert_eq!(request("POST", "/v1/session", "localhost", &secret).0, "403");
    for path in [
        "/v1/mesh?view=map",
        "/v1/mesh/logs?notable=true",
        "/v1/mesh/traces",
        &format!("/v1/mesh/traces/{TRACE}"),
        "/v1/mesh/policy",
    ] {
        assert_eq!(
            [&token, &secret, ""].map(|bearer| request("GET", path, "127.0.0.1:1", bearer).0),
            ["200", "401", "401"],
            "{path}"
        );
    }
    dashboard.terminate();
    assert!(dashboard.wait(WAIT_TIMEOUT).success() && fs::metadata(file).is_err());
}
