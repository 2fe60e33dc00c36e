//! Hosts that join with `token create --ephemeral`.

use std::fs;
use std::net::TcpListener;
use std::thread;

use starling_launcher::wait_until;
use starling_proto::testing::sample;

use super::agents::{Agent, check, exits_with};
use super::owner::Owner;
use crate::wait::DEADLINE;

fn has_warning(agent: &Agent) -> bool {
    let found = check(&agent.node);
    found.is_empty() || found.lines().any(|line| line.starts_with("warning") || line.starts_with("failed"))
}

/// With `ALL_CASES`, 200 hosts. Each boots as soon as its predecessor is gone.
#[test]
fn hosts_that_come_and_go_leave_no_member_and_no_warning() {
    let owner = Owner::new();
    let witness = owner.add_host("witness");
    owner.run("ca enroller --service */* --dir ca --admin witness/admin.sock");
    let token = owner.token("--name web-* --uses 200 --ttl 1h --ephemeral 1s");

    let run_slot = |slot: usize| {
        for (count, round) in sample(0..20).enumerate() {
            let mut host = owner.boot(&format!("vm-{slot}-{round}"), &format!("web-{slot}"), &token);
            let id = host.id();
            // The witness's partition guard may keep the predecessor up for a minute longer than the enroller's.
            wait_until(DEADLINE * 3, "it is a member", || witness.node.json(&["members", &id])[0]["state"] == "alive");

            if (slot + count).is_multiple_of(2) {
                host.process.terminate();
                host.process.wait(DEADLINE);
            } else {
                host.process.kill9();
            }
        }
    };
    thread::scope(|scope| {
        for slot in sample(0..10) {
            scope.spawn(move || run_slot(slot));
        }
    });

    for agent in [&owner.seed, &witness] {
        wait_until(DEADLINE, "all are forgotten", || agent.node.members().len() == 2);
        wait_until(DEADLINE * 4, "no warning is left", || !has_warning(agent));
    }
}

#[test]
fn forgotten_host_returns_by_itself_and_stays_ephemeral_after_a_renewal() {
    let mut owner = Owner::new();
    let mut host = owner.boot("web", "web", &owner.token("--name web --ephemeral 1s"));
    assert_eq!(host.node.json(&["identity", "--renew"])["ephemeral_seconds"], 1);
    owner.wait_for_certificate("web", &host);
    owner.exits_with(2, "ca enroller --service */* --dir ca --admin web/admin.sock");

    host.process.stop();
    wait_until(DEADLINE, "it is forgotten", || owner.seed.node.members().len() == 1);
    host.process.cont();
    wait_until(DEADLINE, "it is back", || owner.seed.node.alive_members() == 2);

    // The host vanishes while the only other one is off.
    let id = host.id();
    let last_line = || {
        let members = fs::read_to_string(owner.mesh.path("seed/data/members")).unwrap();
        members.lines().rfind(|line| line.contains(&id)).unwrap_or_default().to_owned()
    };
    wait_until(DEADLINE, "it is stored", || last_line().starts_with('+'));
    owner.seed.process.kill9();
    host.process.kill9();
    owner.seed.restart();
    wait_until(DEADLINE, "it is forgotten again", || !last_line().starts_with('+'));
    assert!(!check(&owner.seed.node).contains("not seen since"));
}

#[test]
fn home_on_a_vanished_host_stays_and_check_names_the_command() {
    let owner = Owner::new();
    let token = owner.token("--name db-* --service db --uses 2 --ephemeral 1s");
    let program = TcpListener::bind("127.0.0.1:0").unwrap();
    let start_database = |name: &str| {
        let host = owner.boot(name, name, &token);
        let address = program.local_addr().unwrap().to_string();
        exits_with(0, &mut host.node.command(&["register", "db", "--protocol", "tcp", "--address", &address]));
        wait_until(DEADLINE, "it is listed", || owner.seed.node.json(&["endpoints", "db"])[0]["node"] == name);
        host
    };

    let mut first = start_database("db-1");
    owner.run("home db db-1 --dir ca");
    first.process.kill9();
    wait_until(DEADLINE, "it is forgotten", || owner.seed.node.members().len() == 1);
    let found = check(&owner.seed.node);
    assert!(
        found.contains("db lives on db-1 (declared), which is no member") && found.contains("starling home db HOST"),
        "{found}"
    );

    let _second = start_database("db-2");
    assert!(owner.exits_with(1, "check").contains("starling home db db-2"));
}
