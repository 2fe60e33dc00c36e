//! Measures the required figures of a mesh on real hosts: time to the first response, failover, resource use, and behavior under a
//! connection flood.

use std::time::{Duration, Instant, SystemTime};
use std::{fmt, fs};

use anyhow::ensure;
use jiff::Timestamp;
use serde::Serialize;
use serde_json::Value;

use crate::backend::{Backend, Capacity};
use crate::usage::{cpu_seconds, memory};
use crate::{
    Host, MeshOfHosts, MeshPlan, OpenLoop, Process, Program, Report, RunningLoad, binary, carrier, wait_until,
};

/// The first host is the client, the others are servers.
const HOSTS: usize = 5;
/// The host that fails.
const VICTIM: usize = HOSTS - 1;
const WARM_UP_SECONDS: usize = 4;
/// Longer than warm-up, failure detection and recovery together.
const LOAD_TIME: Duration = Duration::from_secs(20);
const WAIT_TIMEOUT: Duration = Duration::from_secs(30);
const MIB: u64 = 1 << 20;
/// An endpoint that was slow by chance is probed within ten seconds, so the dead one gets a request in this time.
const CRASH_LOAD_TIME: Duration = Duration::from_secs(12);
/// Requests to a dead backend follow each other closely until it is avoided. A request after such a gap is a probe.
const PROBE_GAP: Duration = Duration::from_millis(250);
/// The host that receives the connection flood.
const TARGET: usize = 1;
const ATTACKER: usize = 2;
const INGRESS_PORT: u16 = 8081;
const FLOOD_LOAD_TIME: Duration = Duration::from_secs(15);
const FLOOD_RATE: u32 = 50;
const CAPACITY: Capacity = Capacity { workers: 100, mean: Duration::from_millis(1) };
const IDLE_DURATION: Duration = Duration::from_secs(20);
const TRANSFER_TIMEOUT: Duration = Duration::from_mins(3);
/// Bytes per second of the slow reader.
const SLOW_RATE: u64 = 256 * 1024;
const SLOW_SECONDS: u64 = 4;
/// Server for bodies of any size; the path of a GET is the size. Logs the bytes written for each response.
const BULK_SERVER: &str = r#"
import http.server, sys
PIECE = bytes(65536)
class Bulk(http.server.BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"
    def do_GET(self):
        left = int(self.path[1:] or 0)
        self.send_response(200)
        self.send_header("content-length", str(left))
        self.end_headers()
        wrote = 0
        try:
            while left:
                wrote += self.wfile.write(PIECE[:left])
                left -= min(left, len(PIECE))
        except OSError:
            pass
        print("wrote", wrote, flush=True)
    def do_PUT(self):
        read = 0
        while size := int(self.rfile.readline(), 16):
            while size:
                piece = self.rfile.read(min(size, 65536))
                if not piece: return
                read += len(piece); size -= len(piece)
            self.rfile.readline()
        self.rfile.readline()
        body = str(read).encode()
        self.send_response(200)
        self.send_header("content-length", str(len(body)))
        self.end_headers()
        self.wfile.write(body)
    def log_message(self, *_): pass
http.server.ThreadingHTTPServer(("127.0.0.1", 8080), Bulk).serve_forever()
"#;

/// A group of measurements.
#[derive(Debug, Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
pub enum Part {
    /// Time to the first response by name.
    Names,
    /// A new service appears, and a backend crashes.
    Service,
    /// A host's link goes down.
    Cut,
    /// A host's processes are killed.
    Kill,
    /// Fallback from QUIC to TCP.
    UdpBlocked,
    /// Memory and CPU time of a node.
    Footprint,
    /// 5,000 silent or slow connections without a certificate.
    Strangers,
}

/// Measures all parts or one, and prints each value beside its limit. Fails if a limit is exceeded.
pub fn run(only: Option<Part>) -> anyhow::Result<()> {
    let is_selected = |part| only.is_none_or(|only| only == part);
    let ms = |d: Duration| format!("{:.0} ms", d.as_secs_f64() * 1000.0);
    let within = |label: &str, figure: Duration, bound: u64| {
        line(label, &ms(figure), &format!("at most {bound} ms"), figure <= Duration::from_millis(bound))
    };
    let mut passed = true;
    for (captured, how) in [(true, "after capture install"), (false, "without capture")] {
        if !is_selected(Part::Names) {
            break;
        }
        passed &= within(&format!("response by name, {how}"), by_name(captured), 2_000);
    }
    if is_selected(Part::Service) {
        passed &= within("a new service responds by name", new_service(), 1_000);
        let crash = backend_crash(200);
        println!("a backend crashes, under {} GETs", crash.report.sent);
        // A response that has started is lost with the backend.
        passed &= line("  failed", &crash.report.failed.to_string(), "at most 1", crash.report.failed <= 1);
        passed &= match crash.avoided {
            Some(avoided) => within("  last request sent to it", avoided, 100),
            None => line("  last request sent to it", "none seen", "at most 100 ms", false),
        };
    }
    for (fault, part) in [(Fault::Cut, Part::Cut), (Fault::Kill, Part::Kill)] {
        if !is_selected(part) {
            continue;
        }
        let result = under_load(fault, 200);
        println!("{fault}, under {} GETs", result.sent);
        passed &= line("  failed", &result.failed.to_string(), "at most 3", result.failed <= 3);
        passed &= within("  maximum latency", result.longest, 1_000);
        passed &= within("  last failure after the fault", result.last_failure.unwrap_or_default(), 1_000);
        passed &= within("  listed down", result.listed_down, 7_000);
        passed &= within("  back in service after its return", result.back_in_service, 3_000);
        print!("{}", result.report);
    }
    if is_selected(Part::UdpBlocked) {
        passed &= within("UDP blocked from the start, first request", carrier::blocked_from_start().delay, 1_000);
        passed &= within("UDP blocked under load, slow requests for", carrier::blocked_under_load().0.delay, 2_000);
        passed &=
            within("UDP blocked under opaque TCP, no response for", carrier::blocked_under_connection().delay, 2_000);
    }
    passed &= !is_selected(Part::Footprint) || check_footprint();
    passed &= !is_selected(Part::Strangers) || check_flood();
    ensure!(passed, "a limit is exceeded");
    Ok(())
}

fn check_footprint() -> bool {
    let mib = |bytes: u64| format!("{:.1} MiB", bytes as f64 / MIB as f64);
    let idle = idle();
    let mut passed = line("an idle node, resident", &mib(idle.resident), "at most 20 MiB", idle.resident <= 20 * MIB);
    passed &= line("an idle node, of a core", &format!("{:.2} %", idle.core * 100.0), "under 1 %", idle.core < 0.01);
    let bulk = bulk(1 << 30);
    passed &= line("1 GiB each way at once, growth", &mib(bulk.growth), "at most 20 MiB", bulk.growth <= 20 * MIB);
    let written = bulk.written_to_slow_reader;
    passed & line("written to a reader that took 1 MiB", &mib(written), "at most 32 MiB", written <= 32 * MIB)
}

fn check_flood() -> bool {
    let result = connection_flood(5_000);
    println!("5,000 silent or slow connections without a certificate");
    let mut passed = true;
    for (label, report, longer) in result.requests {
        let figure = format!("{:.0} ms longer", longer.as_secs_f64() * 1000.0);
        let is_within = longer < Duration::from_millis(100) && report.failed == 0;
        passed &= line(&format!("  {label}, {} failed", report.failed), &figure, "under 100 ms, 0 failed", is_within);
    }
    let mib = format!("{:.1} MiB", result.growth as f64 / MIB as f64);
    line("  memory growth", &mib, "under 64 MiB", result.growth < 64 * MIB) & passed
}

/// Prints one line of the table, and returns `passed`.
fn line(label: &str, figure: &str, bound: &str, passed: bool) -> bool {
    println!("{label:<48} {figure:>12}   {bound:<22} {}", if passed { "ok" } else { "MISSED" });
    passed
}

/// Failure of a whole host.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum Fault {
    /// The link goes down, and later up again.
    Cut,
    /// All processes are killed, and later restarted.
    Kill,
}

impl fmt::Display for Fault {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Cut => "a host's link goes down",
            Self::Kill => "a host's processes are killed",
        })
    }
}

/// Results of a load during the failure of a host.
#[derive(Debug, Clone, Serialize)]
pub struct FailoverReport {
    /// Requests scheduled.
    pub sent: u64,
    /// Requests without a 2xx response.
    pub failed: u64,
    /// Maximum latency, including failed requests.
    pub longest: Duration,
    /// Time from the fault to the scheduled time of the last failed request.
    pub last_failure: Option<Duration>,
    /// Time from the fault until the client's node lists the host as down.
    pub listed_down: Duration,
    /// Time from the end of the fault until the host serves a request.
    pub back_in_service: Duration,
    /// Full report of the load.
    #[serde(skip)]
    pub report: Report,
}

/// Time from the start of the last of five nodes until an HTTP server and a TCP echo on other hosts respond by name. With
/// `captured`, the agents are unprivileged and `starling capture install` has run. Panics after a timeout.
#[track_caller]
pub fn by_name(captured: bool) -> Duration {
    let (mesh, _services, started) = start(if captured { "named" } else { "plain" }, captured);
    wait_until(WAIT_TIMEOUT, "a response by name", || {
        http_responds(mesh.host(0), "orders") && echo_responds(mesh.host(0))
    });
    started.elapsed()
}

/// Injects a fault under `rate` requests per second. Panics if the mesh does not start, detect the fault, or recover.
#[track_caller]
pub fn under_load(fault: Fault, rate: u32) -> FailoverReport {
    let (mut mesh, mut services, _) = start(if fault == Fault::Cut { "cut" } else { "kill" }, true);
    mesh.wait_until_converged(WAIT_TIMEOUT);
    let load = start_load(&mesh, &services, rate, LOAD_TIME, WARM_UP_SECONDS);

    let (at, since) = (SystemTime::now(), Instant::now());
    match fault {
        Fault::Cut => mesh.host(VICTIM).link_down(),
        Fault::Kill => mesh.kill9(VICTIM),
    }
    wait_until(WAIT_TIMEOUT, "the host is listed down", || mesh.state(0, VICTIM).as_deref() == Some("down"));
    let listed_down = since.elapsed();

    let returned = Instant::now();
    match fault {
        Fault::Cut => mesh.host(VICTIM).link_up(),
        Fault::Kill => {
            services.truncate(2 * (VICTIM - 1));
            services.extend(serve(mesh.host(VICTIM)));
            mesh.start_agent(VICTIM);
        }
    }
    let service = &services[2 * (VICTIM - 1)];
    let before = served(service);
    wait_until(WAIT_TIMEOUT, "the host serves again", || served(service) > before);
    let back_in_service = returned.elapsed();

    let report = load.report();
    let last_failure = report
        .failures()
        .last()
        .map(|(request, _)| (report.started + request.at).duration_since(at).unwrap_or_default());
    FailoverReport {
        sent: report.sent,
        failed: report.failed,
        longest: report.longest(),
        last_failure,
        listed_down,
        back_in_service,
        report,
    }
}

/// Starts five hosts. All but the first offer `orders` (HTTP) and `echo` (TCP).
fn start(name: &str, captured: bool) -> (MeshOfHosts, Vec<Process>, Instant) {
    let mut plan = MeshPlan::new(name, HOSTS);
    if captured {
        plan = plan.unprivileged().captured();
    }
    let mesh = plan.start(|number, node| {
        node.set("log.access", "stdout");
        if !captured {
            // Without capture, the host uses the agent as its DNS server.
            node.set("dns.listen", "127.0.0.1:53");
        }
        if number > 0 {
            node.service("orders", "127.0.0.1:8080").protocol("http").port(80);
            node.service("echo", "127.0.0.1:7007").protocol("tcp").port(7);
        }
    });
    let started = Instant::now();
    if !captured {
        let resolv_conf = mesh.host(0).resolv_conf();
        std::fs::write(&resolv_conf, "nameserver 127.0.0.1\n").expect("a host's resolv.conf can be written");
    }
    let services = (1..HOSTS).flat_map(|number| serve(mesh.host(number))).collect();
    (mesh, services, started)
}

/// Starts a load on `orders` when all hosts serve it, and waits for the warm-up.
fn start_load(
    mesh: &MeshOfHosts,
    services: &[Process],
    rate: u32,
    lasts: Duration,
    warm_up_seconds: usize,
) -> RunningLoad {
    wait_until(WAIT_TIMEOUT, "every host serves", || {
        http_responds(mesh.host(0), "orders");
        services.iter().step_by(2).all(|service| served(service) > 0)
    });
    let load = OpenLoop::new("http://orders.mesh/", rate, lasts).start_on(mesh.host(0));
    let served_by_all = || services.iter().step_by(2).map(served).sum::<usize>();
    let before = served_by_all();
    wait_until(WAIT_TIMEOUT, "the warm-up is over", || served_by_all() >= before + warm_up_seconds * rate as usize);
    load
}

/// Starts the web server and the TCP echo of a host.
fn serve(host: &Host) -> [Process; 2] {
    let echo = "while :; do nc.traditional -l -s 127.0.0.1 -p 7007 -e /bin/cat; done";
    [
        host.spawn(Program::new("python3").args(["-u", "-m", "http.server", "8080", "--bind", "127.0.0.1"])),
        host.spawn(Program::new("sh").args(["-c", echo])),
    ]
}

/// Number of requests in the log of a web server.
fn served(service: &Process) -> usize {
    service.log().matches("\"GET ").count()
}

fn http_responds(host: &Host, service: &str) -> bool {
    let output = host.run("curl", ["-s", "--max-time", "1", &format!("http://{service}.mesh/")]);
    output.stdout.contains("Directory listing")
}

fn echo_responds(host: &Host) -> bool {
    let output = host.run("sh", ["-c", "echo through the mesh | timeout 1 nc.traditional -q 1 echo.mesh 7"]);
    output.stdout.contains("through the mesh")
}

/// Results of a load during the crash of a backend.
#[derive(Debug, Clone)]
pub struct CrashReport {
    /// Time from the crash to the last request that was sent to the backend; `None` if there was none.
    pub avoided: Option<Duration>,
    /// Full report of the load.
    pub report: Report,
}

/// Time from the start of a node with a new service until that responds by name on another host. Panics after a timeout.
#[track_caller]
pub fn new_service() -> Duration {
    let last = HOSTS - 1;
    let plan = MeshPlan::new("appears", HOSTS).unprivileged().captured();
    let mut mesh = plan.prepare(|number, node| {
        let service = if number == last { "late" } else { "orders" };
        node.service(service, "127.0.0.1:8080").protocol("http").port(80);
    });
    let _services: Vec<_> = (0..HOSTS).map(|number| serve(mesh.host(number))).collect();
    (0..last).for_each(|number| mesh.start_agent(number));
    wait_until(WAIT_TIMEOUT, "the other services respond", || http_responds(mesh.host(0), "orders"));
    let started = Instant::now();
    mesh.start_agent(last);
    wait_until(WAIT_TIMEOUT, "the new service responds", || http_responds(mesh.host(0), "late"));
    started.elapsed()
}

/// Kills the busiest backend under `rate` requests per second; its agent keeps running. Panics if the mesh does not start.
#[track_caller]
pub fn backend_crash(rate: u32) -> CrashReport {
    let (mut mesh, mut services, _) = start("dies", true);
    let load = start_load(&mesh, &services, rate, CRASH_LOAD_TIME, 1);
    // The first process of each host is the web server.
    let served = |host: &usize| served(&services[2 * (host - 1)]);
    let busiest = (1..HOSTS).max_by_key(served).expect("a host serves");
    let (known, died) = (mesh.agent(busiest).log().len(), Timestamp::now());
    services[2 * (busiest - 1)].kill9();
    let report = load.report();
    let log = mesh.agent(busiest).log();
    CrashReport { avoided: last_in_a_row(&refusals(&log[known..], died)), report }
}

/// Times of the upstream errors in an access log, since `died`. Requests that were in flight then count as 0.
fn refusals(log: &str, died: Timestamp) -> Vec<Duration> {
    let lines = log.lines().filter_map(|line| serde_json::from_str::<Value>(line).ok());
    let refused = lines.filter(|line| line["error"].as_str().is_some_and(|error| error.starts_with("upstream-")));
    let times = refused.filter_map(|line| line["time"].as_str()?.parse::<Timestamp>().ok());
    let mut after: Vec<_> =
        times.map(|time| Duration::try_from(time.duration_since(died)).unwrap_or_default()).collect();
    after.sort_unstable();
    after
}

/// The last time before the first [`PROBE_GAP`].
fn last_in_a_row(times: &[Duration]) -> Option<Duration> {
    let pause = times.windows(2).position(|two| two[1].saturating_sub(two[0]) >= PROBE_GAP);
    pause.map_or_else(|| times.last(), |at| times.get(at)).copied()
}

/// Effect of a connection flood on legitimate requests.
#[derive(Debug)]
struct FloodReport {
    /// For each kind of request: label, report, and increase of the maximum latency.
    requests: Vec<(&'static str, Report, Duration)>,
    /// Memory growth of the agent, in bytes.
    growth: u64,
}

/// Holds `count` unauthenticated connections to the public ports of a host. Most are silent, some are slow.
#[track_caller]
fn connection_flood(count: u32) -> FloodReport {
    let mut mesh = MeshPlan::new("crowd", 3).unprivileged().captured().start(|number, node| {
        node.service(if number == TARGET { "orders" } else { "web" }, "127.0.0.1:9000").protocol("http").port(80);
        if number == TARGET {
            let ingress =
                format!("[[ingress]]\naddress = '0.0.0.0:{INGRESS_PORT}'\nroute = [{{ service = 'orders' }}]");
            node.merge(&ingress).expect("valid TOML");
        }
    });
    let start = |number| Backend::start_on(mesh.host(number), "127.0.0.1:9000", CAPACITY, 1, &[]);
    let _backends: Vec<Backend> = (0..3).map(start).collect();
    mesh.wait_until_converged(WAIT_TIMEOUT);
    let ingress = format!("{}:{INGRESS_PORT}", mesh.host(TARGET).address());
    let calls = [
        ("requests of members", 0, "http://orders.mesh/".to_owned()),
        ("requests of its programs", TARGET, "http://web.mesh/".to_owned()),
        ("requests to its ingress", ATTACKER, format!("http://{ingress}/")),
    ];
    for (label, host, url) in &calls {
        wait_until(WAIT_TIMEOUT, label, || {
            mesh.host(*host).run("curl", ["-sf", "--max-time", "2", url]).status.success()
        });
    }
    let (before, _) = run_loads(&mut mesh, &calls);
    let resident = mesh.agent(TARGET).resident();
    let program = mesh.net().accessible_to_all(&binary::example("starling-connection", "silent_strangers"));
    let node = format!("{}:7947", mesh.host(TARGET).address());
    let command = format!("ulimit -n 20000; exec {} {node} {ingress} {count}", program.display());
    let strangers = mesh.host(ATTACKER).spawn(Program::new("sh").args(["-c", &command]));
    wait_until(WAIT_TIMEOUT, "all connections are open", || strangers.log().contains("opened"));
    let (with, peak) = run_loads(&mut mesh, &calls);
    let requests = calls.iter().zip(with).zip(&before).map(|(((label, ..), with), before)| {
        let longer = with.longest().saturating_sub(before.longest());
        (*label, with, longer)
    });
    FloodReport { requests: requests.collect(), growth: peak.saturating_sub(resident) }
}

/// Runs all loads concurrently. Also returns the peak memory of the target's agent.
fn run_loads(mesh: &mut MeshOfHosts, calls: &[(&str, usize, String)]) -> (Vec<Report>, u64) {
    let loads: Vec<_> = calls
        .iter()
        .map(|(_, host, url)| OpenLoop::new(url, FLOOD_RATE, FLOOD_LOAD_TIME).start_on(mesh.host(*host)))
        .collect();
    let (started, mut peak) = (Instant::now(), 0);
    wait_until(FLOOD_LOAD_TIME + WAIT_TIMEOUT, "the load is over", || {
        peak = peak.max(mesh.agent(TARGET).resident());
        started.elapsed() > FLOOD_LOAD_TIME
    });
    (loads.into_iter().map(RunningLoad::report).collect(), peak)
}

/// Maximum resource use of five idle nodes.
#[derive(Debug, Clone, Copy)]
struct Idle {
    /// Resident memory, in bytes.
    resident: u64,
    /// Share of one core, 0 to 1.
    core: f64,
}

/// Memory use of two nodes that carry large bodies.
#[derive(Debug, Clone, Copy)]
struct Bulk {
    /// Peak growth of either node's resident memory, in bytes.
    growth: u64,
    /// Bytes that a server could write while its client read 1 MiB in four seconds.
    written_to_slow_reader: u64,
}

#[track_caller]
fn idle() -> Idle {
    let mut mesh = MeshPlan::new("idle", 5).unprivileged().captured().start(|_, _| {});
    mesh.wait_until_converged(TRANSFER_TIMEOUT);
    // Exclude the startup.
    std::thread::sleep(Duration::from_secs(5));
    let pids: Vec<u32> = (0..5).map(|number| mesh.agent(number).pid()).collect();
    let before: Vec<f64> = pids.iter().map(|pid| cpu_seconds(*pid)).collect();
    let start = Instant::now();
    std::thread::sleep(IDLE_DURATION);
    let watched = start.elapsed().as_secs_f64();
    let used = pids.iter().zip(before).map(|(pid, before)| (cpu_seconds(*pid) - before) / watched);
    Idle { resident: pids.iter().map(|pid| memory(*pid, "VmRSS")).max().unwrap_or(0), core: used.fold(0.0, f64::max) }
}

/// Streams `size` bytes in both directions at once, then to a slow reader. Panics if a body is truncated.
#[track_caller]
fn bulk(size: u64) -> Bulk {
    let mut mesh = MeshPlan::new("bulk", 2).unprivileged().captured().start(|number, node| {
        if number == 1 {
            node.service("bulk", "127.0.0.1:8080").protocol("http").port(80);
        }
    });
    mesh.wait_until_converged(TRANSFER_TIMEOUT);
    let service = mesh.host(1).python(BULK_SERVER, &[]);
    let fetch = |mesh: &MeshOfHosts, bytes: u64| {
        let url = format!("http://bulk.mesh/{bytes}");
        let size = ["-s", "--max-time", "170", "-o", "/dev/null", "-w", "%{size_download}", url.as_str()];
        mesh.host(0).run("curl", size).stdout
    };
    // Warm up, so that the baseline includes permanent buffers.
    wait_until(TRANSFER_TIMEOUT, "the service responds", || fetch(&mesh, 8 << 20) == (8 << 20).to_string());
    let pids = [mesh.agent(0).pid(), mesh.agent(1).pid()];
    let before = pids.map(|pid| {
        // Writing 5 resets the peak resident size (proc(5)).
        fs::write(format!("/proc/{pid}/clear_refs"), "5").expect("root may reset a process's peak");
        memory(pid, "VmRSS")
    });
    let upload = format!("head -c {size} /dev/zero | curl -s --max-time 170 -H 'expect:' -T - http://bulk.mesh/");
    let mut up = mesh.host(0).spawn(Program::new("sh").args(["-c", &upload]));
    assert_eq!(fetch(&mesh, size), size.to_string(), "size of the download");
    up.wait(TRANSFER_TIMEOUT);
    assert_eq!(up.log().trim(), size.to_string(), "size of the upload");
    let growth = pids.iter().zip(before).map(|(pid, before)| memory(*pid, "VmHWM").saturating_sub(before)).max();
    Bulk { growth: growth.unwrap_or(0), written_to_slow_reader: slow_reader(&mesh, &service, size) }
}

/// Bytes that the server writes to a client that reads 1 MiB and disconnects.
fn slow_reader(mesh: &MeshOfHosts, service: &Process, size: u64) -> u64 {
    let bodies = |service: &Process| service.log().matches("wrote").count();
    let before = bodies(service);
    let (rate, seconds) = (SLOW_RATE.to_string(), SLOW_SECONDS.to_string());
    let url = format!("http://bulk.mesh/{size}");
    mesh.host(0).run("curl", ["-s", "-o", "/dev/null", "--limit-rate", &rate, "--max-time", &seconds, &url]);
    wait_until(TRANSFER_TIMEOUT, "the server notices that its client is gone", || bodies(service) > before);
    let log = service.log();
    let last = log.lines().rev().find_map(|line| line.strip_prefix("wrote "));
    last.and_then(|bytes| bytes.trim().parse().ok()).expect("the server logs the bytes written")
}

#[cfg(test)]
mod tests {
    use super::*;

    const MS: Duration = Duration::from_millis(1);

    #[test]
    fn refusals_are_read_from_an_access_log() {
        let log = "starting\n\
            {\"time\":\"2026-01-31T23:59:59.750Z\",\"error\":\"upstream-reset\"}\n\
            {\"time\":\"2026-01-31T23:59:59.900Z\",\"status\":200}\n\
            {\"time\":\"2026-02-01T00:00:00.250Z\",\"error\":\"upstream-refused\"}\n\
            {\"time\":\"2026-02-01T00:00:00.150Z\",\"error\":\"upstream-refused\"}\n";
        let died = "2026-01-31T23:59:59.800Z".parse().unwrap();
        assert_eq!(refusals(log, died), [Duration::ZERO, 350 * MS, 450 * MS]);
    }

    #[test]
    fn request_after_a_gap_is_a_probe() {
        let last = |times: &[u32]| last_in_a_row(&times.iter().map(|time| *time * MS).collect::<Vec<_>>());
        assert_eq!([last(&[]), last(&[7])], [None, Some(7 * MS)]);
        assert_eq!([last(&[7, 90]), last(&[7, 90, 340, 345])], [Some(90 * MS); 2]);
    }
}
