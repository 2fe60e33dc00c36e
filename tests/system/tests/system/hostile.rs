//! Agents under attack by hosts outside the mesh, and by local programs.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

use serde_json::Value;
use starling_testbed::{Host, MeshOfHosts, MeshPlan, Process, Program, binary, wait_until};

const WAIT_TIMEOUT: Duration = Duration::from_mins(2);
/// Memory growth of an agent during an attack, in bytes.
const MAX_MEMORY_GROWTH: u64 = 4 << 20;

const PACKETS: &str = include_str!("hostile/packets.py");
const STREAMS: &str = include_str!("hostile/streams.py");
const REQUESTS: &str = include_str!("hostile/requests.py");

/// Host 0 calls `orders` on host 1. Host 2 is a member without services.
fn mesh(name: &str) -> (MeshOfHosts, Process) {
    let mesh = MeshPlan::new(name, 3).unprivileged().captured().start(|number, node| {
        node.set("proxy.http", "127.0.0.1:4140");
        if number == 1 {
            node.service("orders", "127.0.0.1:8080").protocol("http").port(80);
        }
    });
    let orders = mesh.host(1).web_server("127.0.0.1:8080", "ok");
    mesh.wait_until_converged(WAIT_TIMEOUT);
    wait_until(WAIT_TIMEOUT, "orders responds", || {
        mesh.host(0).run("curl", ["-s", "--max-time", "5", "http://orders.mesh/"]).stdout == "ok"
    });
    // The health check may have failed before the server started.
    wait_until(WAIT_TIMEOUT, "all know that orders serves", || {
        (0..3).all(|number| json(&mesh, number, &["services"])[0]["usable"] == 1)
    });
    (mesh, orders)
}

/// Runs a Python script, and parses its last line as JSON.
fn run_script(host: &Host, script: &str, arguments: &[&str]) -> Value {
    let mut process = host.python(script, arguments);
    let status = process.wait(WAIT_TIMEOUT);
    let log = process.log();
    assert!(status.success(), "{status}\n{log}");
    log.lines().last().and_then(|line| serde_json::from_str(line).ok()).unwrap_or_else(|| panic!("no figures: {log}"))
}

/// Continuous sequential requests.
struct Requests {
    process: Process,
    stop: PathBuf,
}

impl Requests {
    fn start(mesh: &MeshOfHosts) -> Self {
        let stop = mesh.host(0).directory().join("stop");
        let process = mesh.host(0).python(REQUESTS, &["orders.mesh", "80", text(&stop)]);
        wait_until(WAIT_TIMEOUT, "requests succeed", || process.log().contains("serving"));
        Self { process, stop }
    }

    /// Stops the requests, and asserts that none failed.
    fn end(mut self) {
        fs::write(&self.stop, "").unwrap();
        assert!(self.process.wait(WAIT_TIMEOUT).success(), "{}", self.process.log());
        let log = self.process.log();
        let end: Value = serde_json::from_str(log.lines().last().unwrap()).unwrap();
        println!("requests: {end}");
        assert_eq!(end["failed"], Value::Array(Vec::new()), "{end}");
    }
}

fn text(path: &Path) -> &str {
    path.to_str().unwrap()
}

fn json(mesh: &MeshOfHosts, number: usize, arguments: &[&str]) -> Value {
    let output = mesh.starling(number, &[arguments, &["-o", "json"]].concat());
    serde_json::from_str(output.expect_success("starling")).unwrap()
}

/// A group of counters of `starling status`.
fn counts(mesh: &MeshOfHosts, number: usize, name: &str) -> BTreeMap<String, u64> {
    serde_json::from_value(json(mesh, number, &["status"])[name].clone()).unwrap()
}

/// Datagrams that were refused on the gossip port.
fn refused(mesh: &MeshOfHosts, number: usize) -> u64 {
    counts(mesh, number, "rejected")
        .iter()
        .filter(|(name, _)| name.starts_with("datagram/"))
        .map(|(_, count)| count)
        .sum()
}

/// Datagrams that the kernel dropped because a socket buffer was full. The agent cannot count these.
fn dropped(mesh: &MeshOfHosts, number: usize) -> u64 {
    let snmp = mesh.host(number).run("cat", ["/proc/net/snmp"]).stdout;
    let mut udp = snmp.lines().filter_map(|line| line.strip_prefix("Udp: ")).map(str::split_whitespace);
    let (names, numbers) = (udp.next().unwrap(), udp.next().unwrap());
    names.zip(numbers).find(|(name, _)| *name == "RcvbufErrors").unwrap().1.parse().unwrap()
}

/// Members, generations and services at each node, which an attack must not change.
fn mesh_view(mesh: &MeshOfHosts) -> Vec<Value> {
    let members = |number| {
        let mut members = json(mesh, number, &["members"]);
        for member in members.as_array_mut().unwrap() {
            let member = member.as_object_mut().unwrap();
            // This is derived from an age, so its rounding varies.
            member.remove("since");
            // Load and incarnation change in normal operation.
            member.remove("load");
            member.remove("incarnation");
        }
        members
    };
    (0..3).flat_map(|number| [members(number), json(mesh, number, &["services"])]).collect()
}

/// Files and sockets that an agent has open.
fn descriptors(mesh: &mut MeshOfHosts, number: usize) -> usize {
    fs::read_dir(format!("/proc/{}/fd", mesh.agent(number).pid())).unwrap().count()
}

/// Runs all attacks once. Returns the number of datagrams to the gossip and the QUIC port of host 1.
fn attack(mesh: &MeshOfHosts, captured: &Path, stranger: &Path, garbage: &str) -> (u64, u64) {
    let victim = mesh.host(1).address().to_string();
    let attacker = mesh.host(2);
    let rounds = [
        run_script(attacker, PACKETS, &["garbage", &victim, garbage]),
        run_script(attacker, PACKETS, &["altered", text(captured), &victim]),
    ];
    let elsewhere = mesh.host(0).address().to_string();
    run_script(attacker, PACKETS, &["elsewhere", text(captured), &elsewhere]);
    let other = mesh.net().directory().join("other-ca");
    let address = format!("{victim}:7947");
    let mut handshakes = attacker.spawn(Program::new(stranger).args([address.as_str(), text(&other), "5"]));
    assert!(handshakes.wait(WAIT_TIMEOUT).success(), "{}", handshakes.log());
    let sum = |port: &str| rounds.iter().map(|round| round[port].as_u64().unwrap()).sum();
    (sum("gossip"), sum("quic"))
}

#[test]
fn unauthenticated_datagrams_are_refused_and_counted() {
    let (mut mesh, _orders) = mesh("udp");
    let other = mesh.net().directory().join("other-ca");
    let starling = binary::starling();
    let init = ["ca", "init", "--trust-domain", "demo.example", "--dir", text(&other)];
    mesh.host(2).run(&starling, init).expect_success("ca init");
    let stranger = mesh.net().accessible_to_all(&binary::example("starling-connection", "stranger"));
    let requests = Requests::start(&mesh);

    let captured = mesh.host(1).directory().join("caught");
    let victim = mesh.host(1).address().to_string();
    let mut catch = mesh.host(1).python(PACKETS, &["catch", text(&captured), &victim, "24", "40"]);
    assert!(catch.wait(WAIT_TIMEOUT).success(), "{}", catch.log());

    // Warm up, so that the memory baseline includes one-time allocations.
    attack(&mesh, &captured, &stranger, "50");
    let (before, memory) = (mesh_view(&mesh), mesh.agent(1).resident());
    let (gossip_before, quic_before) = (refused(&mesh, 1) + dropped(&mesh, 1), counts(&mesh, 1, "quic"));
    let (gossip, quic) = attack(&mesh, &captured, &stranger, "1500");
    wait_until(WAIT_TIMEOUT, "every datagram to the gossip port is counted", || {
        refused(&mesh, 1) + dropped(&mesh, 1) >= gossip_before + gossip
    });

    let rejected = counts(&mesh, 1, "rejected");
    println!("sent: {gossip} and {quic}\nrejected: {rejected:?}\nquic: {:?}", counts(&mesh, 1, "quic"));
    for reason in ["size", "version", "epoch", "unsealed", "replay"] {
        assert!(rejected.get(&format!("datagram/{reason}")).is_some_and(|count| *count > 0), "{reason}: {rejected:?}");
    }
    let elsewhere = counts(&mesh, 0, "rejected");
    assert!(elsewhere["datagram/wrong-destination"] > 0, "{elsewhere:?}");
    let more = |reason: &str| counts(&mesh, 1, "quic")[reason] - quic_before[reason];
    for (reason, times) in [("no-certificate", 10), ("unknown-issuer", 10), ("no-protocol", 5)] {
        wait_until(WAIT_TIMEOUT, reason, || more(reason) >= times);
    }
    // Only part of the datagrams counts as noise; the others have a valid QUIC header.
    wait_until(WAIT_TIMEOUT, "noise is counted", || more("noise") >= quic / 3);
    let metrics = mesh.host(1).run("curl", ["-s", "http://127.0.0.1:4191/metrics"]).stdout;
    for line in [
        "starling_gossip_rejected_total{reason=\"datagram/unsealed\"} ",
        "starling_gossip_rejected_total{reason=\"datagram/replay\"} ",
        "starling_quic_refused_total{reason=\"no-certificate\"} ",
        "starling_quic_refused_total{reason=\"noise\"} ",
    ] {
        assert!(metrics.contains(line), "{line}\n{metrics}");
    }
    let log = mesh.agent(1).log();
    assert!(log.lines().count() < 200, "the attack floods the log:\n{log}");
    wait_until(WAIT_TIMEOUT, "members and services are unchanged", || mesh_view(&mesh) == before);
    let grown = mesh.agent(1).resident().saturating_sub(memory);
    println!("grown by {} KiB", grown >> 10);
    assert!(grown <= MAX_MEMORY_GROWTH, "{grown} bytes more");
    requests.end();
}

#[test]
fn node_of_another_authority_is_refused_and_logs_the_reason() {
    let (mesh, _orders) = mesh("other");
    let net = mesh.net();
    let other = net.directory().join("other-ca");
    let starling = net.accessible_to_all(&binary::starling());
    let run = |arguments: &[&str]| mesh.host(2).run(&starling, arguments).expect_success("starling").to_owned();
    run(&["ca", "init", "--trust-domain", "demo.example", "--dir", text(&other)]);
    let identity = net.directory().join("other-identity");
    run(&["ca", "issue", "--dir", text(&other), "--name", "node-9", "--out", text(&identity)]);
    let (before, quic) = (mesh_view(&mesh), counts(&mesh, 1, "quic"));
    let data = net.directory().join("other-data");
    let address = mesh.host(2).address();
    let seed = format!("{}:7947", mesh.host(1).address());
    let settings = [
        format!("node.data_dir={}", text(&data)),
        format!("identity.dir={}", text(&identity)),
        format!("admin.socket={}", text(&data.join("admin.sock"))),
        format!("mesh.advertise={address}"),
        format!("mesh.seeds={seed}"),
        "mesh.gossip_port=8946".to_owned(),
        "mesh.quic_port=8947".to_owned(),
    ];
    let mut program = Program::new(&starling);
    program.arg("agent").args(settings.iter().flat_map(|setting| ["--set", setting]));
    let stranger = mesh.host(2).spawn(&program);
    wait_until(WAIT_TIMEOUT, "the node logs the reason", || stranger.log().contains("another certificate authority"));
    let refused = |quic: &BTreeMap<String, u64>| quic.values().sum::<u64>();
    wait_until(WAIT_TIMEOUT, "the mesh counts it", || refused(&counts(&mesh, 1, "quic")) > refused(&quic));
    wait_until(WAIT_TIMEOUT, "members and services are unchanged", || mesh_view(&mesh) == before);
}

#[test]
fn abusive_local_clients_are_refused_and_others_are_served() {
    let (mut mesh, _orders) = mesh("tcp");
    let requests = Requests::start(&mesh);
    let before = descriptors(&mut mesh, 0);

    let responses = run_script(mesh.host(0), STREAMS, &["abuse", "4140", "4191", "5391"]);
    println!("{responses:#}");
    for (kind, response) in responses.as_object().unwrap() {
        let response = response.as_str().unwrap();
        // A client that keeps sending may get a reset instead of the response.
        let has_status = |status: &str| response.starts_with(&format!("HTTP/1.1 {status} ")) || response.is_empty();
        assert!(["400", "404", "414", "431"].into_iter().any(has_status), "{kind}: {response}");
    }

    // Slowloris: incomplete headers, silent connections, and lengths without data.
    let [held, release] = ["held", "release"].map(|name| mesh.host(0).directory().join(name));
    let kinds = [
        r"4191:300:GET /metr",
        r"4140:1500:GET http://orders.mesh/ HTTP/1.1\r\nhost: ord",
        r"4140:500:",
        r"4150:500:",
        r"5391:200:\x00\x40\x01",
    ];
    let mut hold = mesh.host(0).python(STREAMS, &[&["hold", text(&held), text(&release)][..], &kinds].concat());
    wait_until(WAIT_TIMEOUT, "thousands of connections are held", || held.exists() || !hold.is_running());
    assert!(hold.is_running(), "{}", hold.log());
    println!("descriptors: {before}, then {}", descriptors(&mut mesh, 0));
    let get = |url: &str| mesh.host(0).run("curl", ["-s", "--max-time", "25", url]).stdout;
    assert_eq!(get("http://orders.mesh/"), "ok");
    assert_eq!(json(&mesh, 0, &["status"])["node"]["name"], "node-0");
    wait_until(WAIT_TIMEOUT, "/live still responds", || get("http://127.0.0.1:4191/live").contains("live"));
    fs::write(&release, "").unwrap();
    assert!(hold.wait(WAIT_TIMEOUT).success(), "{}", hold.log());
    wait_until(WAIT_TIMEOUT, "all connections are closed", || descriptors(&mut mesh, 0) <= before + 16);
    assert!(mesh.agent(0).is_running());
    requests.end();
}

#[test]
fn held_local_connections_do_not_block_inbound_requests() {
    let (mut mesh, _orders) = mesh("few");
    mesh.agent(1).terminate();
    mesh.agent(1).wait(WAIT_TIMEOUT);
    // Restart the agent with a low limit of file descriptors.
    let starling = mesh.net().accessible_to_all(&binary::starling());
    let agent = format!("ulimit -n 300; exec {} agent -c {}", starling.display(), text(mesh.node(1).config()));
    let agent = mesh.host(1).spawn(Program::new("sh").args(["-c", &agent]).unprivileged());
    wait_until(WAIT_TIMEOUT, "it is back", || mesh.state(0, 1).as_deref() == Some("alive"));
    let get = || mesh.host(0).run("curl", ["-s", "--max-time", "25", "http://orders.mesh/"]).stdout;
    wait_until(WAIT_TIMEOUT, "it serves", || get() == "ok");
    let [held, release] = ["held", "release"].map(|name| mesh.host(1).directory().join(name));
    let _hold = mesh.host(1).python(STREAMS, &["hold", text(&held), text(&release), "4140:600:"]);
    wait_until(WAIT_TIMEOUT, "hundreds are held", || held.exists());
    for _ in 0..20 {
        assert_eq!(get(), "ok", "{}", agent.log());
    }
    assert!(!agent.log().contains("Too many open files"), "{}", agent.log());
    fs::write(&release, "").unwrap();
}

#[test]
fn liveness_responds_while_other_clients_never_read() {
    let (mut mesh, _orders) = mesh("deaf");
    // Small buffers are full after a few responses.
    let shrink = "echo 4096 16384 16384 | tee /proc/sys/net/ipv4/tcp_wmem /proc/sys/net/ipv4/tcp_rmem";
    mesh.host(0).run("sh", ["-c", shrink]).expect_success("the buffers shrink");
    let ask = r"GET /metrics HTTP/1.1\r\nhost: localhost\r\n\r\n".repeat(2_000);
    let [held, release] = ["held", "release"].map(|name| mesh.host(0).directory().join(name));
    let kind = format!("4191:80:{ask}");
    let _hold = mesh.host(0).python(STREAMS, &["hold", text(&held), text(&release), &kind]);
    let live = || mesh.host(0).run("curl", ["-s", "--max-time", "25", "http://127.0.0.1:4191/live"]).stdout;
    wait_until(WAIT_TIMEOUT, "the clients are connected", || {
        mesh.host(0).run("ss", ["-Htn", "sport", "=", ":4191"]).stdout.lines().count() > 60
    });
    wait_until(WAIT_TIMEOUT, "/live responds", || live().contains("live"));
    let log = mesh.agent(0).log();
    assert!(!log.contains("taken for dead"), "admin requests block gossip:\n{log}");
    fs::write(&release, "").unwrap();
}

#[test]
fn second_agent_and_invalid_configuration_start_nothing() {
    let (mut mesh, _orders) = mesh("double");
    let before = mesh_view(&mesh);
    let config = mesh.node(1).config().to_owned();
    let second = |settings: &[&str]| {
        let mut program = Program::new(binary::starling());
        program.args(["agent", "-c", text(&config)]).args(settings.iter().flat_map(|setting| ["--set", setting]));
        let output = mesh.host(1).run_program(&program);
        (output.status.code(), output.stdout, output.stderr)
    };
    let (code, _, error) = second(&[]);
    assert_eq!(code, Some(1), "{error}");
    assert!(error.contains("mesh.quic_port: ") && error.contains("hint: "), "{error}");
    let socket = format!("admin.socket={}", text(&mesh.host(1).directory().join("second.sock")));
    let elsewhere = [
        "mesh.quic_port=8947",
        "mesh.gossip_port=8946",
        "admin.listen=off",
        "dns.listen=off",
        "proxy.http=off",
        "capture.listen=off",
        &socket,
    ];
    let (code, _, error) = second(&elsewhere);
    assert_eq!(code, Some(1), "{error}");
    assert!(error.contains("is in use by another node") && error.contains("node.data_dir"), "{error}");

    let untouched = mesh.host(1).directory().join("untouched");
    let data = format!("node.data_dir={}", text(&untouched));
    let bad = [&elsewhere[..], &[&data, "defaults.timeout=soon"]].concat();
    let (code, _, error) = second(&bad);
    assert_eq!(code, Some(1), "{error}");
    assert!(error.contains("defaults.timeout: ") && error.contains("hint: "), "{error}");
    assert!(!untouched.exists(), "a bad file started something");
    let taken =
        [&elsewhere[..3], &["proxy.http=off", "capture.listen=off", &socket, &data, "dns.listen=127.0.0.1:5391"]]
            .concat();
    let (code, _, error) = second(&taken);
    assert_eq!(code, Some(1), "{error}");
    assert!(error.contains("dns.listen: ") && error.contains("hint: "), "{error}");
    assert!(!untouched.exists(), "the failed start created its data directory");
    assert!(mesh.agent(1).is_running());
    wait_until(WAIT_TIMEOUT, "members and services are unchanged", || mesh_view(&mesh) == before);
}
