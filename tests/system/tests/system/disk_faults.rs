//! A stalled or full disk affects neither traffic nor the probes and metrics of the agent.

use std::fs::{self, File};
use std::io::Write as _;
use std::time::Duration;

use starling_testbed::{MeshOfHosts, MeshPlan, Process, wait_until};
use tempfile::NamedTempFile;

const WAIT_TIMEOUT: Duration = Duration::from_mins(1);
/// Time limit of a request, in seconds. The kernel ends a stall after 45 s (`fs.lease-break-time`).
const REQUEST_TIMEOUT: &str = "10";

const ORDERS: &str = r#"
import http.server
class Handler(http.server.BaseHTTPRequestHandler):
    def do_GET(self):
        self.send_response(200)
        self.send_header("Content-Length", "0")
        self.end_headers()
http.server.ThreadingHTTPServer(("127.0.0.1", 8080), Handler).serve_forever()
"#;

/// Takes a lease on the first file of the store `argv[1]`. That makes the next write wait, and reports it by a signal.
const STALL: &str = r#"
import fcntl, signal, sys, time
signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGIO])
while True:
    try:
        file = open(sys.argv[1] + "/0000000000.zst")
        fcntl.fcntl(file, fcntl.F_SETLEASE, fcntl.F_RDLCK)
        break
    except (FileNotFoundError, BlockingIOError):
        time.sleep(0.05)
signal.sigwait([signal.SIGIO])
print("stalled")
signal.pause()
"#;

/// Both nodes call `orders` on node-0, whose data directory is a small file system of its own.
struct Shop {
    _orders: Process,
    mesh: MeshOfHosts,
    log: NamedTempFile,
    data: String,
}

impl Shop {
    fn start(name: &str) -> Self {
        let log = NamedTempFile::new().unwrap();
        let mut mesh = MeshPlan::new(name, 2).prepare(|number, node| {
            node.listener_of("127.0.0.1:9001", "orders", "web").may_run("web");
            if number == 0 {
                node.service("orders", "127.0.0.1:8080").set("log", log.path().display().to_string());
            }
        });

        let data = format!("{}/data", mesh.host(0).directory().display());
        fs::create_dir_all(&data).unwrap();
        mesh.host(0).run("mount", ["-t", "tmpfs", "-o", "size=1m,mode=700", "data", &data]).expect_success("mount");

        let orders = mesh.host(0).python_server(8080, ORDERS, &[]);
        mesh.start_agent(0);
        mesh.start_agent(1);

        let shop = Self { _orders: orders, mesh, log, data };
        shop.wait_until_ready();
        shop
    }

    fn responds(&self, host: usize, target: &str) -> bool {
        let url = format!("http://127.0.0.1:{target}");
        self.mesh.host(host).run("curl", ["-sf", "--max-time", REQUEST_TIMEOUT, &url]).status.success()
    }

    fn wait_until_ready(&self) {
        wait_until(WAIT_TIMEOUT, "the mesh is ready", || {
            self.responds(0, "4191/ready") && self.responds(0, "9001/") && self.responds(1, "9001/")
        });
    }

    /// Logs lines and sends requests until after the condition is met. Every request must succeed.
    fn serve_until(&self, description: &str, condition: impl Fn() -> bool) {
        wait_until(WAIT_TIMEOUT, description, || {
            let is_met = condition();
            writeln!(&self.log, "until {description}").unwrap();

            for (host, target) in [(0, "9001/"), (1, "9001/"), (0, "4191/metrics"), (0, "4191/live"), (0, "4191/ready")]
            {
                assert!(self.responds(host, target), "{target} fails on node-{host}");
            }
            is_met
        });
    }

    fn write_errors(&self) -> usize {
        let checks = self.mesh.starling(0, &["check", "-o", "json"]).stdout;
        checks.matches(&format!("cannot write to {}/history/", self.data)).count()
    }

    fn has_logged(&self, text: &str) -> bool {
        self.mesh.starling(0, &["logs", "--grep", text]).stdout.contains(text)
    }
}

#[test]
fn stalled_disk_affects_neither_traffic_nor_probes_nor_reloads() {
    let shop = Shop::start("stalled-disk");
    let stall = |store| shop.mesh.host(0).python(STALL, &[&format!("{}/history/{store}", shop.data)]);
    let stalls = ["counts", "logs"].map(stall);
    shop.serve_until("both writers wait", || stalls.iter().all(|stall| stall.log().contains("stalled")));

    let mut config = File::options().append(true).open(shop.mesh.node(0).config()).unwrap();
    writeln!(config, "\n[telemetry]\nshare = false").unwrap();
    shop.mesh.starling(0, &["reload", "--timeout", &format!("{REQUEST_TIMEOUT}s")]).expect_success("reload");

    drop(stalls);
    shop.serve_until("reading resumes", || shop.has_logged("reading resumes"));
}

#[test]
fn full_disk_affects_neither_traffic_nor_probes_nor_a_restart() {
    let mut shop = Shop::start("full-disk");
    let filler = format!("{}/filler", shop.data);

    // Existing files would have room in their last page.
    let fill = r#"find "$0" -name '*.zst' -delete; head -c 2M /dev/zero >>"$1""#;
    shop.serve_until("the writes of counts and logs fail", || {
        shop.mesh.host(0).run("sh", ["-c", fill, &shop.data, &filler]);
        shop.write_errors() >= 2
    });

    shop.mesh.agent(0).terminate();
    shop.mesh.agent(0).wait(WAIT_TIMEOUT);
    shop.mesh.start_agent(0);
    shop.wait_until_ready();
    shop.serve_until("writes fail again", || shop.write_errors() > 0);

    shop.mesh.host(0).run("rm", [&filler]).expect_success("rm");
    shop.serve_until("writing resumes", || {
        shop.mesh.host(0).run("find", [&format!("{}/history/logs", shop.data), "-size", "+0"]).stdout.contains(".zst")
    });
}
