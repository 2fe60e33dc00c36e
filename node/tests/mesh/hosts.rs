//! Hosts that join again, become enrollers, or lose the hosts that they have joined through.

use serde_json::json;
use starling_identity::{Identity, JoinToken};
use starling_launcher::wait_until;
use starling_proto::clock;

use super::agents::{Agent, check};
use super::owner::Owner;
use crate::wait::DEADLINE;

fn address(agent: &Agent) -> String {
    agent.node.json(&["status"])["node"]["address"].as_str().unwrap().to_owned()
}

pub(super) fn wait_for_next_second() {
    let now = clock::now_secs();
    wait_until(DEADLINE, "the next second", || clock::now_secs() > now);
}

fn seeds_of_a_token(owner: &Owner) -> Vec<String> {
    let token: JoinToken = owner.run("token create --name x --dir ca").parse().unwrap();
    token.grant().seeds.clone()
}

#[test]
fn backup_of_a_narrowed_host_is_reported_and_renewed_without_its_old_services() {
    let owner = Owner::new();
    let mut web = owner.add_host("web");
    owner.copy("web/identity", "backup");

    // Gossip keeps the certificate with the later second, whichever one the host uses.
    wait_for_next_second();
    owner.join("web", "web", "web");
    owner.wait_for_certificate("web", &web);
    assert!(!check(&owner.seed.node).contains("taken away"));

    web.process.kill9();
    wait_for_next_second();
    owner.copy("backup", "web/identity");
    let web = Agent::start(web.node);
    wait_until(DEADLINE, "the enroller reports it", || check(&owner.seed.node).contains("taken away are in use: web"));
    assert!(
        owner.exits_with(1, "check --production --key ca/admin.key").contains("web may run and call as any service")
    );

    assert_eq!(web.node.json(&["identity", "--renew"])["services"], json!(["ns/default/svc/web"]));
    wait_until(DEADLINE, "all see that", || owner.run("members web -o wide").contains(" default/web"));
}

#[test]
fn renamed_clone_gets_its_own_key_and_leaves_its_original_alone() {
    let owner = Owner::new();
    let original = owner.add_host("web");
    owner.copy("web/identity", "clone/identity");
    let key = |host: &str| Identity::load(&owner.mesh.path(&format!("{host}/identity"))).unwrap().node_id();

    assert!(owner.join("clone", "worker", "worker").contains(&format!("starling revoke {}", key("web"))));
    assert_ne!(key("clone"), key("web"));
    assert_eq!(original.node.json(&["identity", "--renew"])["services"], json!(["ns/*/svc/*"]));
}

#[test]
fn renamed_clone_of_an_enroller_has_neither_its_key_nor_its_authority() {
    let owner = Owner::new();
    owner.copy("seed/identity", "clone/identity");
    let key = |host: &str| Identity::load(&owner.mesh.path(&format!("{host}/identity"))).unwrap().node_id();

    assert!(owner.join("clone", "worker", "worker").contains("no enroller any more"));
    assert_ne!(key("clone"), key("seed"));
    assert!(!owner.mesh.path("clone/identity/enroller.key").exists());
}

#[test]
fn reused_name_fails_the_check_until_the_old_host_is_removed_or_revoked() {
    let mut owner = Owner::new();
    let witness = owner.add_host("witness");
    let token = owner.token("--name web-* --uses 9");
    let is_reported = |agent: &Agent| check(&agent.node).contains("two hosts joined with one token: web-1");
    let replace = |owner: &Owner, mut old: Agent, host| {
        let id = old.id();
        old.process.terminate();
        wait_until(DEADLINE, "it has left", || owner.seed.node.json(&["members", &id])[0]["state"] == "left");

        let new = owner.boot(host, "web-1", &token);
        wait_until(DEADLINE, "both report it", || is_reported(&owner.seed) && is_reported(&witness));
        (id, new)
    };

    // A restart makes the enroller forget the member, but not its use of the token.
    let (first, second) = replace(&owner, owner.boot("first", "web-1", &token), "second");
    owner.seed.restart();
    wait_until(DEADLINE, "it is still reported", || owner.seed.node.alive_members() == 3 && is_reported(&owner.seed));
    owner.run(&format!("force-leave {first}"));
    wait_until(DEADLINE, "no host reports it", || !is_reported(&owner.seed) && !is_reported(&witness));

    let (second, third) = replace(&owner, second, "third");
    owner.run(&format!("force-leave {second} --admin witness/admin.sock"));
    owner.seed.restart();
    wait_until(DEADLINE, "the enroller is back", || owner.seed.node.alive_members() == 3);
    assert!(!is_reported(&owner.seed));

    let (third, _fourth) = replace(&owner, third, "fourth");
    let id = token.parse::<JoinToken>().unwrap().grant().id();
    assert!(!owner.run("token list").contains("revoked"));
    assert!(owner.run(&format!("revoke {third} --dir ca")).contains(&format!("{id}, and all older tokens")));
    assert!(!is_reported(&owner.seed));
    assert!(owner.run("token list").lines().filter(|line| line.contains("web-1")).all(|line| line.contains("revoked")));
}

#[test]
fn running_host_becomes_an_enroller_and_its_loss_is_a_warning() {
    let mut owner = Owner::new();
    let mut second = owner.add_host("second");
    let promote = "ca enroller --service */* --dir ca --admin second/admin.sock";
    let id = second.node.json(&["identity"])["id"].clone();

    assert!(owner.exits_with(1, "check --production").contains("--admin ssh://second ca enroller"));
    owner.exits_with(2, &format!("{promote} --name other"));
    owner.run(promote);
    owner.run(promote);
    assert!(owner.run("check").contains("2 of 2 enrollers up"));

    // A removed key is not used again.
    owner.run("ca remove second --dir ca");
    owner.run(promote);

    owner.seed.process.terminate();
    wait_until(DEADLINE, "the loss is reported", || check(&second.node).contains("1 of 2 enrollers up; not up: seed"));
    let renewed = second.node.json(&["identity", "--renew"]);
    assert_eq!((&renewed["issuer"], &renewed["id"]), (&json!("second"), &id));
    assert!(second.process.is_running());
}

#[test]
fn token_names_the_enroller_before_hosts_that_may_be_replaced() {
    let owner = Owner::new();
    let _group = ["app-1", "app-2", "app-3"].map(|name| owner.add_host(name));

    let seeds = seeds_of_a_token(&owner);
    assert_eq!((seeds.len(), &seeds[0]), (3, &address(&owner.seed)));
}

#[test]
fn retired_seed_of_a_token_is_no_warning() {
    let owner = Owner::new();
    let mut retired = owner.add_host("retired");
    let retired_address = address(&retired);

    let mut config = owner.mesh.loopback_node("web").unwrap();
    let node = owner.mesh.add(config.seeds(&[])).unwrap();
    owner.join("web", "web", "web");
    retired.process.terminate();
    retired.process.wait(DEADLINE);
    wait_until(DEADLINE, "it has left", || owner.seed.node.state_of("retired").as_deref() == Some("left"));
    owner.run("force-leave retired --prune");

    let web = Agent::start(node);
    wait_until(DEADLINE, "it has tried both seeds", || {
        web.node.alive_members() == 2 && web.process.log().contains(&retired_address)
    });
    let found = check(&web.node);
    assert!(!found.contains(&retired_address), "{found}");
}

#[test]
fn plan_without_a_key_does_not_claim_that_nothing_changes() {
    let owner = Owner::new();
    let _web = owner.add_host("web");

    let output = owner.run("plan --default deny");
    assert!(output.contains("1 other node are unknown") && !output.contains("no call of the last hour"), "{output}");
}
