//! `starling check` and `starling force-leave` on real hosts.

use std::fs;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use serde_json::Value;
use starling_testbed::{MeshOfHosts, MeshPlan, Program, binary, wait_until};

use starling_testbed::carrier::{block, unblock};

const WAIT_TIMEOUT: Duration = Duration::from_secs(90);

/// Name and finding of each failed check of a node.
fn failing(mesh: &MeshOfHosts, number: usize) -> Vec<(String, String)> {
    let output = mesh.starling(number, &["check", "-o", "json"]);
    let reports: Vec<Value> = serde_json::from_str(&output.stdout).unwrap_or_default();
    let field = |report: &Value, key: &str| report[key].as_str().unwrap_or_default().to_owned();
    let failed = |report: &&Value| report["state"] == "failed" && !field(report, "hint").is_empty();
    let failing: Vec<_> =
        reports.iter().filter(failed).map(|report| (field(report, "check"), field(report, "found"))).collect();
    assert_eq!(output.status.success(), failing.is_empty() && !reports.is_empty(), "{output:?}");
    failing
}

fn finds(mesh: &MeshOfHosts, number: usize, check: &str, text: &str) -> bool {
    failing(mesh, number).iter().any(|(name, found)| name == check && found.contains(text))
}

fn mesh(name: &str, hosts: usize) -> MeshOfHosts {
    let mesh = MeshPlan::new(name, hosts).start(|_, _| {});
    mesh.wait_until_converged(WAIT_TIMEOUT);
    mesh.starling(0, &["check", "--wait", "--timeout", "60s"]).expect_success("all checks pass at first");
    mesh
}

#[test]
fn blocked_gossip_port_is_reported_by_both_sides_and_the_member_stays() {
    let mesh = mesh("blocked", 3);
    block(mesh.host(2), "udp dport 7946");
    wait_until(WAIT_TIMEOUT, "node-0 finds that its gossip does not reach node-2", || {
        finds(&mesh, 0, "gossip", "this node's gossip does not arrive at 1 of 2 members")
            && finds(&mesh, 0, "gossip", "node-2 (10.78.0.3:7946)")
    });
    wait_until(WAIT_TIMEOUT, "node-2 finds that nothing arrives", || {
        finds(&mesh, 2, "gossip", "nothing arrives at this node's gossip port, UDP 10.78.0.3:7946")
    });
    assert_eq!(mesh.state(0, 2).as_deref(), Some("alive"), "QUIC works, so it is not dead");
    unblock(mesh.host(2));
    wait_until(WAIT_TIMEOUT, "all checks pass again", || failing(&mesh, 0).is_empty() && failing(&mesh, 2).is_empty());
}

#[test]
fn commands_get_confirmations_from_members_whose_gossip_does_not_arrive() {
    let mesh = mesh("confirm", 3);
    block(mesh.host(2), "udp dport 7946");

    let revoked = mesh.starling(2, &["revoke", &"ab".repeat(16), "--dir", &mesh.ca()]);
    assert!(revoked.status.success() && !revoked.stderr.contains("warning"), "{revoked:?}");

    mesh.starling(0, &["keyring", "install", "--dir", &mesh.ca()]).expect_success("a key is installed");
    mesh.starling(2, &["keyring", "rotate", "--dir", &mesh.ca()]).expect_success("another host continues");
}

#[test]
fn dead_member_is_removed_and_duplicate_name_is_reported() {
    let mut mesh = mesh("dismiss", 3);
    let refused = mesh.starling(0, &["force-leave", "node-2"]);
    assert!(refused.status.code() == Some(5) && refused.stderr.contains("only members that are down"), "{refused:?}");
    mesh.kill9(2);
    wait_until(WAIT_TIMEOUT, "node-2 is down", || {
        [0, 1].iter().all(|by| mesh.state(*by, 2).as_deref() == Some("down"))
    });
    assert!(mesh.starling(0, &["check"]).stdout.contains("1 of 3 down: node-2"));
    mesh.starling(0, &["force-leave", "node-2"]).expect_success("dismissed");
    wait_until(WAIT_TIMEOUT, "node-2 has left", || {
        [0, 1].iter().all(|by| mesh.state(*by, 2).as_deref() == Some("left"))
    });
    mesh.starling(1, &["force-leave", "node-2", "--prune"]).expect_success("pruned");
    wait_until(WAIT_TIMEOUT, "node-2 is not listed", || [0, 1].iter().all(|by| mesh.state(*by, 2).is_none()));
    mesh.start_agent(2);
    mesh.wait_until_converged(WAIT_TIMEOUT);

    // Host 2 gets a new identity with the name of node-0.
    mesh.kill9(2);
    let (starling, host) = (mesh.net().accessible_to_all(&binary::starling()), mesh.host(2));
    let (ca, twin) = (mesh.net().directory().join("ca"), host.directory().join("twin"));
    let (ca, out) = (ca.display().to_string(), twin.display().to_string());
    let issue = ["ca", "issue", "--dir", &ca, "--name", "node-0", "--out", &out];
    host.run(&starling, issue).expect_success("the twin's identity");
    let text = fs::read_to_string(mesh.node(2).config()).unwrap();
    let text = text.replace("node-2", "node-0").replace(&host.directory().join("identity").display().to_string(), &out);
    let config = host.directory().join("twin.toml");
    fs::write(&config, text.replace("/data\"", "/twin-data\"")).unwrap();
    let _twin = host.spawn(Program::new(&starling).arg("agent").arg("-c").arg(&config));
    for number in [0, 2] {
        wait_until(WAIT_TIMEOUT, "both nodes of one name find it", || {
            finds(&mesh, number, "names", "two nodes with one name")
        });
    }
    assert!(finds(&mesh, 0, "names", &format!("at {}:7947", mesh.host(2).address())), "it says where the other one is");
}

#[test]
fn different_group_key_is_reported_instead_of_a_blocked_port() {
    let mut mesh = MeshPlan::new("otherkey", 3).prepare(|_, _| {});
    let (starling, other) = (mesh.net().accessible_to_all(&binary::starling()), mesh.net().directory().join("other"));
    let directory = other.display().to_string();
    let init = ["ca", "init", "--dir", &directory, "--trust-domain", "other.example"];
    mesh.host(2).run(&starling, init).expect_success("another authority");
    fs::copy(other.join("group.keys"), mesh.host(2).directory().join("identity/group.keys")).unwrap();
    (0..3).for_each(|number| mesh.start_agent(number));
    wait_until(WAIT_TIMEOUT, "node-0 names node-2", || finds(&mesh, 0, "keys", "node-2 has another key of epoch 1"));
    wait_until(WAIT_TIMEOUT, "node-2 names both", || {
        ["node-0", "node-1"].iter().all(|name| finds(&mesh, 2, "keys", &format!("{name} has another key of epoch 1")))
    });
    assert!([0, 2].iter().all(|number| !failing(&mesh, *number).iter().any(|(check, _)| check == "gossip")));
    let listed = mesh.starling(0, &["keyring", "list", "-o", "json"]).stdout;
    let listed: Value = serde_json::from_str(&listed).unwrap();
    assert!(listed["keys"][0]["missing"].to_string().contains("node-2"), "{listed}");
}

#[test]
fn node_without_reachable_seed_is_reported_as_alone() {
    let mut mesh = MeshPlan::new("alone", 2).prepare(|_, _| {});
    mesh.start_agent(1);
    wait_until(WAIT_TIMEOUT, "the node has given up waiting", || mesh.agent(1).log().contains("no seed has responded"));
    assert!(finds(&mesh, 1, "seeds", "this node is alone"));
    assert!(finds(&mesh, 1, "ready", "no member has sent the mesh's policies yet"), "{:?}", failing(&mesh, 1));

    mesh.start_agent(0);
    wait_until(WAIT_TIMEOUT, "it has found its seed", || failing(&mesh, 1).is_empty());
}

#[test]
fn copied_identity_is_reported() {
    let mut mesh = mesh("copied", 3);
    // Start a copy of host 1 on host 2. Generations are seconds, so the copy must start in a later second to be newer.
    mesh.kill9(2);
    let second = || SystemTime::now().duration_since(UNIX_EPOCH).unwrap().as_secs();
    let first = second();
    wait_until(WAIT_TIMEOUT, "the next second", || second() > first);
    let host = mesh.host(2);
    let text = fs::read_to_string(mesh.node(1).config()).unwrap();
    let text = text.replace(&mesh.host(1).address().to_string(), &host.address().to_string());
    let text = text.replace("/data\"", "/copied-data\"").replace("admin.sock", "copied.sock");
    let config = host.directory().join("copied.toml");
    fs::write(&config, text).unwrap();
    let starling = mesh.net().accessible_to_all(&binary::starling());
    let mut copy = host.spawn(Program::new(&starling).arg("agent").arg("-c").arg(&config));
    wait_until(WAIT_TIMEOUT, "a third host names both", || finds(&mesh, 0, "names", "two nodes with one key"));
    wait_until(WAIT_TIMEOUT, "the copy is refused", || copy.log().contains("refuses this node"));
    assert!(!failing(&mesh, 1).iter().any(|(check, _)| check == "gossip"), "no port is blamed");
    assert_eq!(mesh.state(0, 1).as_deref(), Some("alive"), "the original is still the member");
    assert!(mesh.starling(1, &["check"]).stdout.contains("ready        yes"));
    copy.terminate();
    copy.wait(WAIT_TIMEOUT);
}

#[test]
fn blocked_tcp_port_is_reported_while_udp_works() {
    let mesh = mesh("tcpport", 2);
    block(mesh.host(1), "tcp dport 7947");
    let output = mesh.starling(0, &["check"]);
    let found = output.expect_success("nothing fails yet");
    assert!(found.contains("TCP does not reach 1 of 1 members, which QUIC does: node-1"), "{found}");
}

#[test]
fn suspended_node_reports_that_it_did_not_run() {
    let mut mesh = mesh("stopped", 2);
    mesh.agent(1).stop();
    wait_until(WAIT_TIMEOUT, "node-1 is listed as down", || mesh.state(0, 1).as_deref() == Some("down"));
    mesh.agent(1).cont();
    mesh.wait_until_converged(WAIT_TIMEOUT);
    let found = mesh.starling(1, &["check"]).stdout;
    assert!(found.contains("the process was paused 1 times for over a second"), "{found}");
    assert!(!found.contains("was blocked"), "{found}");
}

#[test]
fn untracked_loopback_is_named_only_while_it_breaks_the_redirect() {
    let mesh = mesh("notrack", 1);
    let names_tracking = || mesh.starling(0, &["check"]).stdout.contains("connection tracking is off");
    assert!(!names_tracking(), "no rules are installed");

    let config = mesh.node(0).config().display().to_string();
    mesh.starling(0, &["capture", "install", "-c", &config]).expect_success("the rules are installed");
    assert!(!names_tracking());

    let rules = "add table inet untracked; \
                 add chain inet untracked out { type filter hook output priority raw; }; \
                 add rule inet untracked out oifname lo notrack";
    mesh.host(0).run("nft", [rules]).expect_success("loopback is not tracked");
    assert!(names_tracking());
}
