//! Agents under attack by a member with a valid certificate and the group key.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use serde_json::Value;
use starling_testbed::{MeshOfHosts, MeshPlan, Process, Program, binary, wait_until};

const WAIT_TIMEOUT: Duration = Duration::from_mins(2);
const ATTACK_SECONDS: u64 = 40;
/// Memory growth of an agent during the attack, in bytes.
const MAX_MEMORY_GROWTH: u64 = 12 << 20;
const HONEST: usize = 3;
/// Index of the attacker's host.
const COMPROMISED: usize = HONEST;
const MIN_FORGED_IDENTITIES: u64 = 2_000;
/// Each attack, its minimum count, and the counters that must rise at each honest node: a rejection (`place/reason`), an offence
/// (`offence/rule`), or another counter of `starling status`.
const ATTACKS: [(&str, u64, &[&str]); 12] = [
    ("false member states", 10, &["downs_unfounded"]),
    // Datagrams that reached the attacker because it announced its address for other members.
    ("misdirected datagrams", 1, &[]),
    ("victim declared down", 3, &["refutations"]),
    ("accusations", 900, &["offence/notice-flood"]),
    (
        "forged senders",
        18,
        &[
            "datagram/forged-notice",
            "datagram/bad-notice",
            "datagram/bad-signature",
            "datagram/bad-swim",
            "offence/forged-notice",
            "offence/notice",
            "offence/datagram",
        ],
    ),
    ("replays", 30, &["datagram/replay", "datagram/wrong-destination"]),
    // Checked over all nodes together: the socket buffer of a slow node overflows before the rate limit applies.
    ("floods", 10_000, &[]),
    ("forged identities", MIN_FORGED_IDENTITIES, &["datagram/unknown-sender"]),
    ("forged identities named", 60, &["record/rejected"]),
    ("false states", 3, &["offence/record-flood"]),
    ("large requests", 3, &["control_requests"]),
    (
        "chitchat messages",
        30,
        &[
            "chitchat/unsigned",
            "chitchat/tombstone",
            "chitchat/max-version",
            "chitchat/collected",
            "chitchat/duplicate",
            "chitchat/not-chitchat",
            "chitchat/about-ourselves",
        ],
    ),
];

/// Output of a command. Retries while the agent reports that its gossip loop was blocked, which a busy machine can cause.
fn json(mesh: &MeshOfHosts, number: usize, arguments: &[&str]) -> Value {
    let mut last = None;
    wait_until(WAIT_TIMEOUT, "the loop runs", || {
        let output = mesh.starling(number, &[arguments, &["-o", "json"]].concat());
        let runs = !output.stderr.contains("the gossip loop has been blocked");
        last = Some(output);
        runs
    });
    serde_json::from_str(last.unwrap().expect_success("starling")).unwrap()
}

/// Identity, address, generation and liveness of the honest members at a node, and its services.
fn mesh_view(mesh: &MeshOfHosts, number: usize) -> Value {
    let compromised = mesh.node(COMPROMISED).name.as_str();
    let members = json(mesh, number, &["members"]);
    let members = members.as_array().unwrap();
    assert!(members.len() <= HONEST + 1, "node {number} lists more than there are: {members:?}");
    let honest = members.iter().filter(|member| member["name"] != compromised);
    let honest: Vec<Value> = honest
        .map(|member| {
            let state = member["state"].as_str().unwrap().to_ascii_lowercase();
            // A suspect member counts as up.
            let there = state == "alive" || state == "suspect";
            serde_json::json!([member["name"], member["id"], member["address"], member["generation"], there])
        })
        .collect();
    serde_json::json!([honest, json(mesh, number, &["services"])])
}

/// Counters of a node, with the names of [`ATTACKS`].
fn counts(mesh: &MeshOfHosts, number: usize) -> BTreeMap<String, u64> {
    let status = json(mesh, number, &["status"]);
    let named = |of: &str| status[of].as_object().unwrap().clone().into_iter();
    let counts = named("rejected").chain(named("gossip"));
    let mut counts: BTreeMap<_, _> = counts.filter_map(|(name, count)| Some((name, count.as_u64()?))).collect();
    let metrics = mesh.host(number).run("curl", ["-sf", "http://127.0.0.1:4191/metrics"]);
    for line in metrics.expect_success("curl").lines() {
        let offence = line.strip_prefix("starling_gossip_offences_total{offence=\"");
        if let Some((offence, count)) = offence.and_then(|line| line.split_once("\"} ")) {
            counts.insert(format!("offence/{offence}"), count.parse().unwrap());
        }
    }
    counts
}

/// Starts the attacker, and waits until it has joined.
fn start_hostile(mesh: &MeshOfHosts) -> Process {
    let program = mesh.net().accessible_to_all(&binary::example("starling-testbed", "hostile_member"));
    let victims: Vec<String> = (0..HONEST).map(|number| mesh.host(number).address().to_string()).collect();
    let mut hostile = Program::new(program);
    hostile.arg(mesh.host(COMPROMISED).directory().join("identity"));
    hostile.arg(mesh.host(COMPROMISED).address().to_string()).arg(ATTACK_SECONDS.to_string()).args(&victims);
    let mut hostile = mesh.host(COMPROMISED).spawn(&hostile);
    wait_until(WAIT_TIMEOUT, "it is a member", || hostile.log().contains("joined") || !hostile.is_running());
    assert!(hostile.is_running(), "{}", hostile.log());
    hostile
}

/// Asserts that each attack took place.
fn check_attacks(log: &str) {
    let attacks: Value =
        serde_json::from_str(log.lines().last().unwrap()).unwrap_or_else(|error| panic!("{error}: {log}"));
    println!("attacks: {attacks}");
    for (kind, least, _) in ATTACKS {
        assert!(
            attacks[kind].as_u64().is_some_and(|times| times >= least),
            "{kind}, {least} times at least: {attacks}"
        );
    }
    let known: BTreeSet<&str> = ATTACKS.iter().map(|(kind, ..)| *kind).collect();
    assert!(
        attacks.as_object().unwrap().keys().all(|kind| known.contains(&**kind)),
        "an attack is not checked: {attacks}"
    );
}

/// Asserts that a node counted each attack under the right reason. Returns its counts of unknown senders and of flood packets.
fn check_counted(mesh: &MeshOfHosts, number: usize, before: &BTreeMap<String, u64>) -> [u64; 2] {
    let after = counts(mesh, number);
    let more = |name: &str| after.get(name).unwrap_or(&0) - before.get(name).unwrap_or(&0);
    let risen: BTreeMap<&str, u64> =
        after.keys().map(|name| (&**name, more(name))).filter(|(_, more)| *more > 0).collect();
    println!("node {number} counted {risen:?}");
    for (kind, _, names) in ATTACKS {
        for name in names {
            assert!(more(name) > 0, "{kind}: no {name} at node {number}: {risen:?}");
        }
    }
    // The attacks were well-formed enough to reach the intended checks.
    assert_eq!(more("chitchat/other-cluster"), 0, "{risen:?}");
    assert_eq!(more("swim_errors"), 0, "{risen:?}");
    ["datagram/unknown-sender", "datagram/flood"].map(more)
}

/// Asserts that the log of a node blames the attacker and no other member.
fn check_named(mesh: &mut MeshOfHosts, number: usize) {
    let compromised = format!("{}\"", mesh.node(COMPROMISED).name);
    let honest: Vec<String> = (0..HONEST).map(|number| format!("{}\"", mesh.node(number).name)).collect();
    let log = mesh.agent(number).log();
    let named: Vec<&str> = log.lines().filter(|line| line.contains("a member breaks the rules")).collect();
    assert!(named.iter().any(|line| line.contains(&compromised)), "the attacker is not logged:\n{log}");
    for other in &honest {
        assert!(!named.iter().any(|line| line.contains(other)), "{other} is blamed:\n{log}");
    }
    assert!(named.iter().all(|line| line.contains(&compromised)), "somebody else is blamed:\n{log}");
    assert!(log.lines().count() < 400, "the attack floods the log:\n{log}");
    assert!(!log.contains("panicked"), "{log}");
}

#[test]
fn hostile_member_is_logged_and_changes_neither_members_nor_catalog() {
    let mut mesh = MeshPlan::new("member", HONEST + 1).unprivileged().start(|number, node| {
        if number < HONEST {
            node.service(&format!("orders-{number}"), "127.0.0.1:8080").protocol("http").port(80);
        }
    });
    mesh.wait_until_converged(WAIT_TIMEOUT);
    let offered = |mesh: &MeshOfHosts, number: usize| json(mesh, number, &["services"]).as_array().unwrap().len();
    wait_until(WAIT_TIMEOUT, "all services are known", || (0..HONEST).all(|number| offered(&mesh, number) == HONEST));

    let before: Vec<Value> = (0..HONEST).map(|number| mesh_view(&mesh, number)).collect();
    let counted: Vec<BTreeMap<String, u64>> = (0..HONEST).map(|number| counts(&mesh, number)).collect();
    // The attacker replaces the agent, and uses its identity.
    mesh.kill9(COMPROMISED);
    let mut hostile = start_hostile(&mesh);
    let memory: Vec<u64> = (0..HONEST).map(|number| mesh.agent(number).resident()).collect();
    let (mut polls, end) = (0, Instant::now() + Duration::from_secs(ATTACK_SECONDS) + WAIT_TIMEOUT);
    while hostile.is_running() {
        for (number, before) in before.iter().enumerate() {
            assert_eq!(mesh_view(&mesh, number), *before, "node {number}, poll {polls}");
        }
        polls += 1;
        assert!(Instant::now() < end, "it does not end: {}", hostile.log());
    }
    let log = hostile.log();
    assert!(hostile.wait(WAIT_TIMEOUT).success(), "{log}");
    check_attacks(&log);
    println!("polled {polls} times");
    assert!(polls > 5, "{polls}");

    let (mut forged, mut unread) = (0, 0);
    for (number, memory) in memory.iter().enumerate() {
        assert_eq!(mesh_view(&mesh, number), before[number], "node {number} at the end");
        let grown = mesh.agent(number).resident().saturating_sub(*memory);
        println!("node {number} grew by {} KiB", grown >> 10);
        let [unknown, flood] = check_counted(&mesh, number, &counted[number]);
        forged += unknown;
        unread += flood;
        check_named(&mut mesh, number);
        assert!(grown <= MAX_MEMORY_GROWTH, "{grown} bytes more");
    }
    assert!(forged >= MIN_FORGED_IDENTITIES, "only {forged} forged identities arrived");
    assert!(unread > 0, "no flood packet was rate-limited");
}
