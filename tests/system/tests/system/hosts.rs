//! Tests of the harness: hosts, partitions, processes and load.

use std::fs::{self, Permissions};
use std::io::{BufRead, BufReader};
use std::os::unix::fs::{PermissionsExt, symlink};
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::Duration;

use starling_testbed::{Host, Net, OpenLoop, Process, Program, binary, wait_until};

const WAIT_TIMEOUT: Duration = Duration::from_secs(40);

/// Responds on port 8000 with the index of the host.
fn serve(host: &Host) -> Process {
    let script = format!(
        "import socket\ns = socket.create_server(('0.0.0.0', 8000), backlog=512)\nwhile True:\n  c, _ = s.accept()\n  c.recv(4096)\n  \
         c.sendall(b'HTTP/1.1 200 OK\\r\\nConnection: close\\r\\nContent-Length: 1\\r\\n\\r\\n{}')\n  c.close()\n  print('served', flush=True)",
        host.number()
    );
    let server = host.python(&script, &[]);
    wait_until(WAIT_TIMEOUT, "the server responds on its own host", || fetch(host, host).is_some());
    server
}

fn served(server: &Process) -> usize {
    server.log().matches("served").count()
}

fn fetch(from: &Host, to: &Host) -> Option<String> {
    let url = format!("http://{}:8000/", to.address());
    let output = from.run("curl", ["-s", "--connect-timeout", "1", "--max-time", "10", &url]);
    output.status.success().then_some(output.stdout)
}

/// Start time of a process in ticks since boot, which detects a reused id; `None` if it has exited.
fn started(pid: u32) -> Option<u64> {
    let stat = fs::read_to_string(format!("/proc/{pid}/stat")).ok()?;
    let fields: Vec<&str> = stat.rsplit_once(')')?.1.split_whitespace().collect();
    // A zombie has exited.
    if fields[0] == "Z" { None } else { fields[19].parse().ok() }
}

fn is_running(&(pid, since): &(u32, u64)) -> bool {
    started(pid) == Some(since)
}

#[test]
fn hosts_reach_each_other_unless_a_link_is_down() {
    let net = Net::new("cable", 2);
    let _server = serve(net.host(1));
    assert_eq!(fetch(net.host(0), net.host(1)).as_deref(), Some("1"));
    net.host(1).link_down();
    assert_eq!(fetch(net.host(0), net.host(1)), None);
    assert_eq!(fetch(net.host(1), net.host(1)).as_deref(), Some("1"), "the host still reaches itself");
    net.host(1).link_up();
    wait_until(WAIT_TIMEOUT, "the host is back", || fetch(net.host(0), net.host(1)).is_some());
}

#[test]
fn partition_separates_only_its_sides_and_heals_on_drop() {
    let net = Net::new("cut", 3);
    let _servers: Vec<Process> = net.hosts().iter().map(serve).collect();
    let reach = |from: usize, to: usize| fetch(net.host(from), net.host(to)).is_some();
    let cut = net.partition(&[0], &[1]);
    let other = net.one_way_cut(&[2], &[0]);
    assert!(!reach(0, 1) && !reach(1, 0));
    assert!(reach(1, 2) && reach(2, 1));
    drop(other);
    assert!(reach(2, 0) && !reach(1, 0), "one cut healed, the other remains");
    drop(cut);
    assert!(reach(0, 1) && reach(1, 0));
}

#[test]
fn kill9_ends_all_that_runs_on_a_host_and_nothing_else() {
    let net = Net::new("kill", 2);
    let mut other = net.host(0).spawn(Program::new("sleep").arg("1000"));
    // A child in another process group must be killed, too.
    let mut program = net.host(1).spawn(Program::new("sh").args(["-c", "setsid sleep 1000 & exec sleep 1000"]));
    wait_until(WAIT_TIMEOUT, "both run", || net.host(1).process_count() == 2);
    net.host(1).kill9();
    wait_until(WAIT_TIMEOUT, "the host is empty", || net.host(1).process_count() == 0);
    assert!(!program.wait(WAIT_TIMEOUT).success());
    assert!(other.is_running());
    let _again = serve(net.host(1));
}

#[test]
fn stopped_process_resumes_after_sigcont() {
    let net = Net::new("stop", 1);
    let mut server = serve(net.host(0));
    server.stop();
    assert_eq!(fetch(net.host(0), net.host(0)), None);
    assert!(server.is_running());
    server.cont();
    wait_until(WAIT_TIMEOUT, "the server resumes", || fetch(net.host(0), net.host(0)).is_some());
}

#[test]
fn each_host_has_a_loopback_and_a_resolv_conf_of_its_own() {
    let net = Net::new("own", 2);
    let outside = fs::read("/etc/resolv.conf").unwrap();
    fs::write(net.host(0).resolv_conf(), "nameserver 127.0.0.9\n").unwrap();
    assert_eq!(net.host(0).run("cat", ["/etc/resolv.conf"]).stdout, "nameserver 127.0.0.9\n");
    assert!(!net.host(1).run("cat", ["/etc/resolv.conf"]).stdout.contains("127.0.0.9"));
    assert_eq!(fs::read("/etc/resolv.conf").unwrap(), outside);
    assert!(net.host(0).run("ip", ["-br", "link", "show", "lo"]).stdout.contains("LOOPBACK,UP"));
}

#[test]
fn only_root_of_a_host_binds_a_low_port() {
    let net = Net::new("user", 1);
    let mut bind = Program::new("/usr/bin/python3");
    bind.args(["-c", "import socket; socket.create_server(('127.0.0.1', 80))"]);
    net.host(0).run_program(&bind).expect_success("root binds port 80");
    let refused = net.host(0).run_program(bind.unprivileged());
    assert!(refused.stderr.contains("PermissionError"), "{refused:?}");
}

#[test]
fn load_reports_failures_after_the_server_is_killed() {
    let net = Net::new("load", 2);
    let server = serve(net.host(1));
    let url = format!("http://{}:8000/", net.host(1).address());
    let good = OpenLoop::new(&url, 100, Duration::from_secs(1)).start_on(net.host(0)).report();
    assert_eq!((good.sent, good.failed), (100, 0), "{good}");
    let load = OpenLoop::new(&url, 100, Duration::from_secs(4)).start_on(net.host(0));
    wait_until(WAIT_TIMEOUT, "requests of the second load succeed", || served(&server) > 110);
    drop(server);
    let report = load.report();
    assert_eq!(report.sent, 400);
    assert!(report.failed > 100 && report.failed < 400, "{report}");
    assert!(report.failures().next().unwrap().1.to_string().contains("onnection"), "{report}");
    assert!(report.requests[0].failure.is_none() && report.requests[399].failure.is_some());
}

#[test]
fn latency_counts_from_the_scheduled_time() {
    let net = Net::new("stall", 1);
    let mut server = serve(net.host(0));
    let load = OpenLoop::new("http://127.0.0.1:8000/", 50, Duration::from_secs(3)).start_on(net.host(0));
    wait_until(WAIT_TIMEOUT, "requests succeed", || served(&server) > 10);
    server.stop();
    let paused = std::time::Instant::now();
    wait_until(WAIT_TIMEOUT, "the server is stopped for half a second", || {
        paused.elapsed() > Duration::from_millis(500)
    });
    server.cont();
    let report = load.report();
    assert_eq!(report.failed, 0, "{report}");
    assert!(report.longest() > Duration::from_millis(400), "{report}");
    let late = report.requests.iter().filter(|request| request.latency > Duration::from_millis(50)).count();
    assert!(late > 15, "a stall of half a second at 50 requests a second delays some 25, not {late}");
}

#[test]
fn nothing_stays_behind_even_after_a_panic() {
    let mut processes = Vec::new();
    let mut directory = Path::new("").to_owned();
    let panicked = std::panic::catch_unwind(std::panic::AssertUnwindSafe(|| {
        let net = Net::new("panic", 2);
        directory = net.directory().to_owned();
        let stray = net.host(0).run("sh", ["-c", "setsid sleep 1000 >/dev/null 2>&1 & echo $!"]);
        let child = net.host(1).spawn(Program::new("sleep").arg("1000"));
        processes = [child.pid(), stray.stdout.trim().parse().unwrap()].map(|pid| (pid, started(pid).unwrap())).into();
        panic!("on purpose");
    }));
    assert!(panicked.is_err());
    wait_until(WAIT_TIMEOUT, "all processes are gone", || !processes.iter().any(is_running));
    assert!(!directory.exists());
}

#[test]
fn the_hosts_of_a_killed_process_end_with_it() {
    let mut owner = Command::new(binary::starling_testbed())
        .args(["hosts", "--hold"])
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .spawn()
        .unwrap();
    let lines = BufReader::new(owner.stdout.take().unwrap()).lines().take(2);
    let pids = lines.map(|line| line.unwrap().parse().unwrap());
    let processes: Vec<(u32, u64)> = pids.map(|pid| (pid, started(pid).unwrap())).collect();
    assert_eq!(processes.len(), 2);
    owner.kill().unwrap();
    owner.wait().unwrap();
    let is_its_directory = |name: &str| name.starts_with(&format!("starling-hold-{}-", owner.id()));
    wait_until(WAIT_TIMEOUT, "its files are gone", || {
        let names = fs::read_dir(std::env::temp_dir()).unwrap().flatten();
        !names.filter_map(|entry| entry.file_name().into_string().ok()).any(|name| is_its_directory(&name))
    });
    wait_until(WAIT_TIMEOUT, "its hosts are gone", || !processes.iter().any(is_running));
}

#[test]
fn ordinary_user_runs_a_program_behind_a_link_into_a_private_directory() {
    let net = Net::try_new("link", 1).unwrap();
    let private = tempfile::Builder::new().permissions(Permissions::from_mode(0o700)).tempdir().unwrap();
    let directory = private.path().join("bin");
    fs::create_dir(&directory).unwrap();
    fs::copy("/bin/true", directory.join("true")).unwrap();

    let public = tempfile::Builder::new().permissions(Permissions::from_mode(0o755)).tempdir().unwrap();
    symlink(&directory, public.path().join("bin")).unwrap();

    // A shell, because the process that drops its privileges may still have them when it starts the next program.
    let program = net.accessible_to_all(&public.path().join("bin/true"));
    let output = net.host(0).run_program(Program::new("sh").arg("-c").arg(&program).unprivileged());
    output.expect_success("the program");
}

#[test]
fn an_ordinary_user_can_have_hosts_too() {
    let checked = Command::new("setpriv")
        .args(if nix::unistd::geteuid().is_root() {
            &["--reuid=65534", "--regid=65534", "--clear-groups", "--"][..]
        } else {
            &["--"]
        })
        .arg(binary::starling_testbed())
        .args(["hosts"])
        .env("PATH", "/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin")
        .output()
        .unwrap();
    let stdout = String::from_utf8_lossy(&checked.stdout);
    assert!(checked.status.success(), "{stdout}{}", String::from_utf8_lossy(&checked.stderr));
    assert!(stdout.contains("in a user namespace"), "{stdout}");
}

#[test]
fn concurrent_networks_use_the_same_addresses() {
    let nets: Vec<Net> = (0..3).map(|number| Net::new(&format!("side-{number}"), 2)).collect();
    let _servers: Vec<Process> = nets.iter().map(|net| serve(net.host(1))).collect();
    assert_eq!(nets[0].host(1).address(), nets[1].host(1).address());
    assert!(nets.iter().all(|net| fetch(net.host(0), net.host(1)).is_some()));
}
