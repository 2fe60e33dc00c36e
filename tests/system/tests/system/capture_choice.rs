//! Capture beyond VIPs: by port, user, host and namespace. Also caller identity, shut ports, and traffic without an agent.
//!
//! Host 0 is the client, host 1 offers `orders`, and host 2 is outside the mesh.

use std::fs;
use std::path::PathBuf;
use std::time::Duration;

use starling_testbed::{Host, MeshOfHosts, MeshPlan, NodeConfig, Output, Process, Program, binary, wait_until};

const WAIT_TIMEOUT: Duration = Duration::from_mins(1);

/// Starts a web server that responds with the calling service, the client address and the path.
fn serve(host: &Host, address: &str, name: &str) -> Process {
    host.web_server(address, &format!("{name} source={{source}} peer={{peer}} path={{path}}\n"))
}

/// Starts agents on hosts 0 and 1, without capture.
fn mesh(name: &str, mut configure: impl FnMut(usize, &mut NodeConfig)) -> (MeshOfHosts, Process) {
    let mut mesh = MeshPlan::new(name, 3).seeds(2).prepare(|number, config| {
        if number == 1 {
            config.service("orders", "127.0.0.1:8080").port(80);
        }
        configure(number, config);
    });
    let orders = serve(mesh.host(1), "127.0.0.1:8080", "orders");
    (0..2).for_each(|number| mesh.start_agent(number));
    wait_until(WAIT_TIMEOUT, "node-0 knows orders", || mesh.instances(0, "orders") > 0);
    (mesh, orders)
}

fn install(mesh: &MeshOfHosts, number: usize, arguments: &[&str]) -> Output {
    let config = mesh.node(number).config().display().to_string();
    mesh.starling(number, &[&["capture", "install", "-c", &config], arguments].concat())
}

/// Response body for a request of this user.
fn get_as(host: &Host, user: u32, url: &str) -> Option<String> {
    let user = user.to_string();
    let curl = ["--reuid", &user, "--clear-groups", "curl", "-s", "--noproxy", "*", "--max-time", "5", url];
    let output = host.run("setpriv", curl);
    output.status.success().then_some(output.stdout)
}

fn contains(response: Option<String>, text: &str) -> bool {
    response.is_some_and(|response| response.contains(text))
}

/// Number of connections to external hosts with this result.
fn passed(host: &Host, result: &str) -> u64 {
    let metrics = host.run("curl", ["-s", "http://127.0.0.1:4191/metrics"]).stdout;
    let series = format!("starling_passed_connections_total{{result=\"{result}\"}} ");
    metrics.lines().find_map(|line| line.strip_prefix(&series)?.parse().ok()).unwrap_or(0)
}

/// The rules without the elements of sets, which the agent adds at any time.
fn rules(host: &Host) -> String {
    host.run("nft", ["--stateless", "--terse", "list", "ruleset"]).stdout
}

const WEB_UID: u32 = 4001;
const ORDERS_URL: &str = "http://10.78.0.2/";
const EXTERNAL_URL: &str = "http://10.78.0.3/";

#[test]
fn selected_port_and_user_are_captured_only_while_the_agent_runs() {
    let (mut mesh, _orders) = mesh("choice", |_, _| {});
    let external = serve(mesh.host(2), "0.0.0.0:80", "beyond");
    let chosen = ["--port", "80", "--user", "4001"];
    install(&mesh, 0, &chosen).expect_success("install");
    let once = rules(mesh.host(0));
    install(&mesh, 0, &chosen).expect_success("install again");
    assert_eq!(rules(mesh.host(0)), once, "a second install changes nothing");
    let captured = |mesh: &MeshOfHosts| contains(get_as(mesh.host(0), WEB_UID, ORDERS_URL), "orders source=");
    wait_until(WAIT_TIMEOUT, "an address and port of the mesh lead to the service", || captured(&mesh));
    assert_eq!(get_as(mesh.host(0), 4002, ORDERS_URL), None, "other users are not captured, and nothing listens there");
    assert!(
        contains(get_as(mesh.host(0), WEB_UID, EXTERNAL_URL), "beyond source=nobody peer=10.78.0.1"),
        "external traffic passes unchanged"
    );
    assert_eq!((passed(mesh.host(0), "passed"), passed(mesh.host(0), "looped")), (1, 0));
    assert!(contains(get_as(mesh.host(0), 4002, EXTERNAL_URL), "beyond"));
    assert_eq!(passed(mesh.host(0), "passed"), 1, "the other user connects directly");
    for (number, address) in [(0, "fd00::1/64"), (2, "fd00::3/64")] {
        mesh.host(number).run("ip", ["addr", "add", address, "dev", "eth0", "nodad"]).expect_success("an address");
    }
    // The next server listens on IPv4 and IPv6.
    drop(external);
    let _external = serve(mesh.host(2), "[::]:80", "beyond");
    assert!(
        contains(get_as(mesh.host(0), WEB_UID, "http://[fd00::3]/"), "beyond source=nobody peer=fd00::1"),
        "IPv6 too"
    );
    assert_eq!(passed(mesh.host(0), "passed"), 2);
    let status = mesh.starling(0, &["capture", "status", "-o", "json"]);
    assert!(status.expect_success("status").contains("\"active\": true"), "{status:?}");

    mesh.agent(0).terminate();
    assert!(mesh.agent(0).wait(WAIT_TIMEOUT).success());
    assert!(contains(get_as(mesh.host(0), WEB_UID, EXTERNAL_URL), "beyond"), "at once after a drain");
    mesh.start_agent(0);
    wait_until(WAIT_TIMEOUT, "it is captured again", || captured(&mesh));

    mesh.agent(0).kill9();
    wait_until(WAIT_TIMEOUT, "the flag has expired", || {
        contains(get_as(mesh.host(0), WEB_UID, EXTERNAL_URL), "beyond")
    });
    mesh.start_agent(0);
    wait_until(WAIT_TIMEOUT, "capture resumes after a restart", || captured(&mesh));

    mesh.starling(0, &["capture", "uninstall"]).expect_success("uninstall");
    mesh.starling(0, &["capture", "uninstall"]).expect_success("uninstall again");
    assert_eq!(rules(mesh.host(0)), "");
    assert!(contains(get_as(mesh.host(0), WEB_UID, EXTERNAL_URL), "beyond"));
}

#[test]
fn capture_of_all_ports_exempts_the_agent_and_refuses_unknown_destinations() {
    let (mesh, _orders) = mesh("whole", |number, config| {
        if number == 1 {
            // This backend is on a third host, so the agent connects over the network.
            config.service("far", "10.78.0.3:80").port(81);
        }
        config.set("capture.unknown", "refuse");
    });
    let _external = serve(mesh.host(2), "0.0.0.0:80", "far");
    for number in 0..2 {
        install(&mesh, number, &["--all", "--exclude-port", "4444", "--exclude-cidr", "10.78.0.77"])
            .expect_success("install");
    }
    let far = || contains(get_as(mesh.host(0), 0, "http://10.78.0.2:81/"), "far source=");
    wait_until(WAIT_TIMEOUT, "the service with a remote backend responds", far);
    assert_eq!(get_as(mesh.host(0), 0, EXTERNAL_URL), None, "the configuration refuses it");
    assert!(passed(mesh.host(0), "refused") >= 1);
    assert_eq!((passed(mesh.host(0), "looped"), passed(mesh.host(1), "looped")), (0, 0));
    assert!(passed(mesh.host(1), "refused") == 0, "what the agent of host 1 dials is not captured");
    let _excluded = serve(mesh.host(2), "0.0.0.0:4444", "excluded");
    assert!(contains(get_as(mesh.host(0), 0, "http://10.78.0.3:4444/"), "excluded"), "not captured, so not refused");
    assert!(contains(get_as(mesh.host(1), 0, "http://127.0.0.1:8080/"), "orders"), "loopback is never captured");
}

#[test]
fn unprivileged_agent_needs_capture_keep_and_an_exempt_user() {
    let mut mesh = MeshPlan::new("keep", 3).seeds(1).unprivileged().prepare(|_, _| {});
    let _external = serve(mesh.host(2), "0.0.0.0:80", "beyond");
    mesh.start_agent(0);
    let ready = || mesh.starling(0, &["status"]).status.success();
    wait_until(WAIT_TIMEOUT, "the agent runs", ready);
    install(&mesh, 0, &["--port", "80"]).expect_success("install");
    assert!(contains(get_as(mesh.host(0), WEB_UID, EXTERNAL_URL), "beyond"), "nothing renews the lease");
    assert_eq!(passed(mesh.host(0), "passed"), 0);
    let starling = mesh.net().accessible_to_all(&binary::starling());
    let config = mesh.node(0).config().display().to_string();
    let mut keep = mesh.host(0).spawn(Program::new(&starling).args(["capture", "keep", "-c", &config]));
    wait_until(WAIT_TIMEOUT, "the agent's own connections are redirected and refused", || {
        get_as(mesh.host(0), WEB_UID, EXTERNAL_URL).is_none() && passed(mesh.host(0), "looped") > 0
    });
    let check = mesh.starling(0, &["check"]);
    assert!(check.stdout.contains("own connections back to it"), "{check:?}");
    install(&mesh, 0, &["--port", "80", "--agent-user", "65534"]).expect_success("install with the agent's user");
    wait_until(WAIT_TIMEOUT, "it is passed on", || contains(get_as(mesh.host(0), WEB_UID, EXTERNAL_URL), "beyond"));
    wait_until(WAIT_TIMEOUT, "by the agent", || {
        assert!(contains(get_as(mesh.host(0), WEB_UID, EXTERNAL_URL), "beyond"));
        passed(mesh.host(0), "passed") > 0
    });
    keep.terminate();
    assert!(keep.wait(WAIT_TIMEOUT).success());
    let before = passed(mesh.host(0), "passed");
    assert!(contains(get_as(mesh.host(0), WEB_UID, EXTERNAL_URL), "beyond"));
    assert_eq!(passed(mesh.host(0), "passed"), before, "no longer by the agent");
}

#[test]
fn shut_port_is_closed_to_other_hosts_and_open_to_the_mesh() {
    let (mesh, _orders) = mesh("shut", |number, config| {
        config.set("proxy.http", "127.0.0.1:4140");
        if number == 1 {
            config.service("plain", "127.0.0.1:9000").port(90);
        }
    });
    let _plain = serve(mesh.host(1), "0.0.0.0:9000", "plain");
    let bypass = "http://10.78.0.2:9000/";
    assert!(contains(get_as(mesh.host(2), 0, bypass), "plain"));
    install(&mesh, 1, &["--shut", "9000"]).expect_success("install");
    let refused = mesh.host(2).run("curl", ["-s", "-S", "--max-time", "5", bypass]);
    assert!(refused.status.code() == Some(7) && !refused.stderr.contains("timed out"), "reset at once: {refused:?}");
    assert!(contains(get_as(mesh.host(1), 0, "http://127.0.0.1:9000/"), "plain"));
    assert!(contains(get_as(mesh.host(1), 0, bypass), "plain"), "by its own address too");
    let through = ["-s", "-x", "http://127.0.0.1:4140", "http://plain.mesh:90/"];
    wait_until(WAIT_TIMEOUT, "the port is reachable through the mesh", || {
        mesh.host(0).run("curl", through).stdout.contains("plain source=")
    });
    mesh.starling(1, &["capture", "uninstall"]).expect_success("uninstall");
    assert!(contains(get_as(mesh.host(2), 0, bypass), "plain"));
}

/// Mount point of cgroup v2.
fn control_groups() -> PathBuf {
    let mounts = fs::read_to_string("/proc/mounts").unwrap();
    let mount = mounts.lines().find_map(|line| line.split(' ').nth(1).filter(|_| line.contains(" cgroup2 ")));
    mount.expect("control groups of version 2").into()
}

/// A cgroup that is removed on drop.
struct Cgroup(PathBuf);

impl Cgroup {
    fn new(name: &str) -> Self {
        let path = control_groups().join(format!("starling-{}", std::process::id())).join(name);
        fs::create_dir_all(&path).unwrap();
        Self(path)
    }
}

impl Drop for Cgroup {
    fn drop(&mut self) {
        // Groups that still have processes remain.
        for group in self.0.ancestors().take(3) {
            let _ = fs::remove_dir(group);
        }
    }
}

/// Calls three ports of `$1` from one source port, so that the connections collide after the redirect.
const SHARED_SOURCE_PORT: &str = r"
import socket, sys
clients = {port: socket.socket() for port in (80, 81, 82)}
for port, client in clients.items():
    client.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
    client.bind(('127.0.0.1', 30000))
    client.connect((sys.argv[1], port))
    client.sendall(b'GET / HTTP/1.0\r\n\r\n')
    print(client.makefile().read())
";

#[test]
fn caller_is_identified_by_listener_user_or_cgroup() {
    let inner = Cgroup::new("jobs/inner");
    let group = format!("/starling-{}/jobs", std::process::id());
    let (mesh, _orders) = mesh("attest", |number, config| {
        if number == 0 {
            config.set("proxy.socks5", "127.0.0.1:4141");
            config.service("web", "127.0.0.1:7001").set("user", "4001");
            config.service("api", "127.0.0.1:7002").set("user", 4002);
            config.service("jobs", "127.0.0.1:7003").set("cgroup", group.as_str());
            config.listener("127.0.0.1:9001", "orders").listener_of("127.0.0.1:9002", "orders", "batch");
        }
    });
    let host = mesh.host(0);
    let source = |user, url: &str| get_as(host, user, url).unwrap_or_default();
    let any = "http://127.0.0.1:9001/";
    let web = source(WEB_UID, any);
    assert!(web.contains("svc/web"), "{web}");
    assert!(source(4002, any).contains("svc/api"));
    let unknown = source(4003, any);
    assert!(unknown.starts_with("orders") && !unknown.contains("svc/"), "{unknown}");
    assert!(!source(0, any).contains("svc/"), "root has no service identity");
    assert!(source(4003, "http://127.0.0.1:9002/").contains("svc/batch"), "the listener sets the identity");
    let script = format!("echo $$ > {}/cgroup.procs && exec curl -s {any}", inner.0.display());
    let job = host.run("sh", ["-c", &script]).stdout;
    assert!(job.contains("svc/jobs"), "{job}");
    let through = host.run(
        "setpriv",
        ["--reuid=4001", "--clear-groups", "curl", "-s", "-x", "socks5h://127.0.0.1:4141", "http://orders.mesh/"],
    );
    assert!(through.stdout.contains("svc/web"), "{through:?}");
    // Redirected connections have the caller's identity, too.
    install(&mesh, 0, &["--port", "80"]).expect_success("install");
    let vip = host.run("dig", ["@127.0.0.1", "-p", "5391", "+short", "orders.mesh"]).stdout;
    for url in [format!("http://{}/", vip.trim()), ORDERS_URL.to_owned()] {
        wait_until(WAIT_TIMEOUT, &url, || source(WEB_UID, &url).contains("svc/web"));
        let unknown = source(4003, &url);
        assert!(unknown.starts_with("orders") && !unknown.contains("svc/"), "{unknown}");
    }

    let sharing = host
        .run("setpriv", ["--reuid=4001", "--clear-groups", "/usr/bin/python3", "-c", SHARED_SOURCE_PORT, vip.trim()]);
    assert_eq!(sharing.stdout.matches("svc/web").count(), 3, "{sharing:?}");
}

#[test]
fn programs_of_a_captured_namespace_are_one_service_and_keep_their_connectivity() {
    let mut mesh = MeshPlan::new("netns", 2).seeds(2).prepare(|number, config| {
        if number == 1 {
            config.service("orders", "127.0.0.1:8080").port(80);
        } else {
            config.service("api", "127.0.0.1:7002").set("user", 4002);
        }
    });
    let _orders = serve(mesh.host(1), "127.0.0.1:8080", "orders");
    let _external = serve(mesh.host(0), "0.0.0.0:80", "beyond");
    let host = mesh.host(0);
    let inside = host.spawn(Program::new("unshare").args(["--net", "sleep", "1000"]));
    let path = format!("/proc/{}/ns/net", inside.pid());
    let ours = host.run("readlink", ["/proc/self/ns/net"]).stdout;
    wait_until(WAIT_TIMEOUT, "the namespace is there", || {
        host.run("readlink", [&path]).stdout != ours
            && host.run("cat", [format!("/proc/{}/comm", inside.pid())]).stdout == "sleep\n"
    });
    let pid = inside.pid().to_string();
    let within = |host: &Host, arguments: &[&str]| {
        let netns = format!("--net={path}");
        host.run("nsenter", [&[netns.as_str(), "--"], arguments].concat())
    };
    host.run("ip", ["link", "add", "v0", "type", "veth", "peer", "name", "v1", "netns", &pid])
        .expect_success("a veth pair");
    host.run("sh", ["-c", "ip addr add 10.99.0.1/24 dev v0 && ip link set v0 up"]).expect_success("the host's end");
    let setup = "ip link set lo up && ip addr add 10.99.0.2/24 dev v1 && ip link set v1 up && ip route add default via 10.99.0.1";
    within(host, &["sh", "-c", setup]).expect_success("the namespace's end");
    fs::write(host.resolv_conf(), "nameserver 127.77.0.53\n").unwrap();
    let config = mesh.node(0).config().to_owned();
    let text = fs::read_to_string(&config).unwrap()
        + &format!("\n[[capture.namespace]]\npath = \"{path}\"\nsource = \"api\"\n");
    fs::write(&config, &text).unwrap();
    (0..2).for_each(|number| mesh.start_agent(number));
    wait_until(WAIT_TIMEOUT, "node-0 knows orders", || mesh.instances(0, "orders") > 0);
    install(&mesh, 0, &["--netns", &path]).expect_success("install");
    let host = mesh.host(0);
    let get = |host: &Host, url: &str| within(host, &["curl", "-s", "--max-time", "5", url]).stdout;
    for url in ["http://orders.mesh/", ORDERS_URL] {
        wait_until(WAIT_TIMEOUT, url, || get(host, url).starts_with("orders"));
        assert!(get(host, url).contains("svc/api"), "by the namespace, whatever its user: {}", get(host, url));
    }
    let external = get(host, "http://10.99.0.1/");
    assert!(external.contains("peer=10.99.0.2"), "it leaves from the namespace: {external}");
    assert_eq!((passed(host, "passed"), passed(host, "looped")), (1, 0));
    assert_eq!(rules(host), "", "nothing is installed outside");

    mesh.agent(0).terminate();
    assert!(mesh.agent(0).wait(WAIT_TIMEOUT).success());
    let direct = get(mesh.host(0), "http://10.99.0.1/");
    assert!(direct.contains("peer=10.99.0.2"), "after a drain: {direct}");
    mesh.starling(0, &["capture", "uninstall", "--netns", &path]).expect_success("uninstall");
    drop(inside);
    wait_until(WAIT_TIMEOUT, "a namespace that is gone needs no uninstall", || {
        mesh.starling(0, &["capture", "uninstall", "--netns", &path]).status.success()
    });
    let missing = mesh.starling(0, &["validate", "-c", &config.display().to_string()]);
    assert!(
        missing.stderr.contains("capture.namespace[0].path") && missing.stderr.contains("cannot be opened"),
        "{missing:?}"
    );
}
