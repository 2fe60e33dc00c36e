//! `starling revoke --since`, and the agents that commands refuse.

use std::fs;

use jiff::Timestamp;
use serde_json::Value;
use starling_documents::Signer as _;
use starling_identity::{CertificateRequest, Enroller, Identity, IdentityFiles, SigningKey};
use starling_launcher::wait_until;
use starling_membership::{EnrollClient, EnrollError, RenewRequest};
use starling_proto::{Seed, TransportMode};

use super::agents::{Agent, remembers};
use super::hosts::wait_for_next_second;
use super::owner::Owner;
use crate::wait::DEADLINE;

const AT_B: &str = "--dir ca --admin b/admin.sock";

/// A mesh with the enrollers `seed` and `b`, and the host `old`. `seed` is stolen at `since`.
struct Site {
    b: Agent,
    old: Agent,
    /// Dropped after the agents, which write to its directory.
    owner: Owner,
    since: Timestamp,
}

fn now() -> Timestamp {
    wait_for_next_second();
    Timestamp::from_second(Timestamp::now().as_second()).unwrap()
}

/// The names in a list of the JSON report at the start of `output`.
fn names(output: &str, field: &str) -> Vec<String> {
    let report = serde_json::Deserializer::from_str(output).into_iter::<Value>().next().unwrap().unwrap();
    let name = |entry: &Value| entry.as_str().or(entry["name"].as_str()).unwrap().to_owned();
    let mut names: Vec<_> = report[field].as_array().unwrap().iter().map(name).collect();
    names.sort();
    names
}

fn epoch(agent: &Agent) -> u64 {
    agent.node.json(&["keyring", "list"])["in_use"].as_u64().unwrap()
}

impl Site {
    fn new() -> Self {
        let owner = Owner::new();
        let b = owner.add_host("b");
        let old = owner.add_host("old");
        wait_until(DEADLINE, "b knows old", || b.node.alive_members() == 3);
        owner.run(&format!("ca enroller --service */* {AT_B}"));
        Self { b, old, owner, since: now() }
    }

    /// Writes an identity that the key of an enroller has signed, without a token or a request.
    fn forge(&self, name: &str, issuer: &str) {
        let dir = self.owner.mesh.path(&format!("{name}/identity"));
        self.owner.copy("old/identity", &format!("{name}/identity"));
        fs::remove_file(dir.join("gossip.key")).unwrap();
        let gossip_key = &SigningKey::generate();

        let path = |host: &str| self.owner.mesh.path(&format!("{host}/identity"));
        let identity = Identity::load(&path(issuer)).unwrap();
        let key = SigningKey::generate();
        let request = CertificateRequest {
            spiffe: starling_proto::SpiffeId::try_new(identity.trust_domain().clone(), name).unwrap(),
            services: vec!["*/*".parse().unwrap()],
            gossip_key: gossip_key.public_key(),
            key: key.public_key(),
            lifetime: std::time::Duration::from_hours(24),
            account: None,
            forget_after: None,
        };

        let enroller = Enroller::load(&path(issuer)).unwrap().unwrap();
        let files = IdentityFiles::of_certificate(&enroller.issue(&request).unwrap(), &key).with_gossip_key(gossip_key);
        files.with_authorities(&[enroller.certificate()]).write(&path(name)).unwrap();
    }

    /// Renews at `b` without running an agent. The stolen enroller must be off.
    fn renew(&self, name: &str) -> Result<(), EnrollError> {
        let dir = self.owner.mesh.path(&format!("{name}/identity"));
        let seed = Seed::Addr(self.b.node.json(&["status"])["node"]["address"].as_str().unwrap().parse().unwrap());
        let renewal = async {
            let client = EnrollClient::new(std::net::Ipv4Addr::UNSPECIFIED.into(), TransportMode::Both)?;
            Ok(client.renew(RenewRequest::read(&dir, vec![seed])?).await?.files.write(&dir)?)
        };
        tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap().block_on(renewal)
    }

    fn stop_seed(&mut self) {
        self.owner.seed.process.terminate();
        wait_until(DEADLINE, "it has left", || self.b.node.state_of("seed").as_deref() == Some("left"));
    }

    fn start(&self, name: &str) -> Agent {
        let mut config = self.owner.mesh.loopback_node(name).unwrap();
        let seed = self.b.node.json(&["status"])["node"]["address"].as_str().unwrap().parse().unwrap();
        let agent = Agent::start(self.owner.mesh.add(config.seeds(&[seed])).unwrap());
        wait_until(DEADLINE, "it is a member", || self.b.node.state_of(name).as_deref() == Some("alive"));
        agent
    }

    #[track_caller]
    fn respond(&self, code: i32, options: &str) -> String {
        self.owner.exits_with(code, &format!("revoke seed --since {} -o json --without-ca {options}", self.since))
    }
}

#[test]
fn keys_from_a_stolen_enroller_end_even_if_they_have_only_renewed_elsewhere() {
    let mut site = Site::new();
    site.stop_seed();
    for name in ["sleeper", "member"] {
        site.forge(name, "seed");
        site.renew(name).unwrap();
        site.renew(name).unwrap();
    }
    let _member = site.start("member");
    let token = site.owner.token("--name new --admin b/admin.sock");
    site.owner.run(&format!("join {token} --dir new/identity"));

    // The records are on disk.
    site.b.restart();
    wait_until(DEADLINE, "b is back", || site.b.node.alive_members() == 3);
    assert_eq!(names(&site.respond(0, &format!("--dry-run {AT_B}")), "admitted"), ["member", "sleeper"]);
    site.renew("sleeper").unwrap();

    for expected_epoch in [2, 3] {
        let output = site.respond(0, AT_B);
        assert_eq!(names(&output, "admitted"), ["member", "sleeper"]);
        assert!(["unknown", "refused", "unconfirmed"].iter().all(|field| names(&output, field).is_empty()), "{output}");
        assert_eq!(epoch(&site.old), expected_epoch);
    }

    assert!(site.renew("sleeper").unwrap_err().to_string().contains("revoked"));
    assert_eq!(site.old.node.state_of("member").as_deref(), Some("down"));
    site.renew("new").unwrap();
    assert_eq!(site.old.node.json(&["identity", "--renew"])["issuer"], "b");
}

#[test]
fn theft_of_the_first_host_fails_until_its_ca_directory_is_recovered() {
    let mut site = Site::new();
    site.owner.copy("ca", "stolen");
    site.stop_seed();
    let since = site.since;
    let respond = |code, dir: &str| {
        site.owner.exits_with(code, &format!("revoke seed --since {since} -o json --dir {dir} --admin b/admin.sock"))
    };
    let recover = "starling ca init --recover --dir CA-2";
    let remove = format!("starling ca remove root --since {since} --dir CA-2");

    let token = site.owner.run("token create --name guest --dir stolen --admin b/admin.sock");
    site.owner.run(&format!("join {} --dir guest/identity", token.lines().next().unwrap()));
    site.owner.run("ca issue --name intruder --service */* --dir stolen --out intruder/identity");
    let intruder = site.start("intruder");
    intruder.node.json(&["identity", "--renew"]);
    let revoke = format!("starling revoke {} --dir CA-2", intruder.id());

    let output = respond(1, "ca");
    assert_eq!(names(&output, "root"), ["intruder"]);
    assert_eq!(names(&output, "joined"), ["guest"]);
    assert_eq!(names(&output, "recovery"), [recover, &remove, &revoke]);
    assert!(output.contains("--without-ca"), "{output}");

    let epoch_of_the_thief = epoch(&site.old);
    site.owner.recover("ca-2", "b");
    assert!(epoch(&site.old) > epoch_of_the_thief);
    assert_eq!(names(&respond(1, "ca-2"), "recovery"), [&*remove, &revoke]);

    // This removal keeps the certificates that the thief has issued.
    site.owner.run("ca remove root --dir ca-2 --admin b/admin.sock");
    assert_eq!(names(&respond(1, "ca-2"), "recovery"), [&*remove, &revoke]);

    site.owner.run(&format!("ca remove root --since {since} --dir ca-2 --admin b/admin.sock"));
    assert_eq!(names(&respond(1, "ca-2"), "recovery"), [&*revoke]);

    site.owner.run(&format!("revoke {} --dir ca-2 --admin b/admin.sock", intruder.id()));
    wait_until(DEADLINE, "the intruder is shut out", || site.b.node.state_of("intruder").as_deref() != Some("alive"));

    // The new root is not exposed.
    site.owner.run("ca issue --name own --dir ca-2 --out own/identity");
    let _own = site.start("own");
    let output = respond(0, "ca-2");
    assert_eq!(names(&output, "root"), ["own"]);
    assert!(names(&output, "recovery").is_empty());
    assert_eq!(site.b.node.state_of("old").as_deref(), Some("alive"));
}

#[test]
fn theft_of_another_enroller_lists_later_root_certificates_and_needs_no_recovery() {
    let site = Site::new();
    let _issued = site.start("issued");
    wait_until(DEADLINE, "all are members", || site.owner.seed.node.alive_members() == 4);

    let output = site.owner.run(&format!("revoke b --since {} --dir ca -o json", site.since));
    assert_eq!(names(&output, "root"), ["issued"]);
    assert!(names(&output, "recovery").is_empty());
}

#[test]
fn older_commands_work_in_either_order_and_name_the_hosts_that_stay() {
    let mut site = Site::new();
    site.stop_seed();
    site.forge("renewed", "seed");
    site.renew("renewed").unwrap();
    site.forge("late", "seed");
    drop(site.start("late"));

    assert!(site.owner.run(&format!("revoke seed {AT_B}")).contains("late"));
    let output = site.owner.run(&format!("ca remove seed --since {} -o json {AT_B}", site.since));
    assert_eq!(names(&output, "refused"), ["late"]);
    assert!(output.contains("stay in the mesh: renewed ("), "{output}");
    assert!(site.renew("late").is_err());

    assert_eq!(names(&site.respond(0, AT_B), "admitted"), ["late", "renewed"]);
}

#[test]
fn key_of_unknown_origin_ends_only_on_request() {
    let mut site = Site::new();
    site.stop_seed();
    // No enroller has recorded its admission, as in stored data of 0.4.0.
    site.forge("stranger", "b");
    let _stranger = site.start("stranger");

    assert_eq!(names(&site.respond(0, AT_B), "unknown"), ["stranger"]);
    assert_eq!(site.b.node.state_of("stranger").as_deref(), Some("alive"));

    assert_eq!(names(&site.respond(0, &format!("--include-unknown {AT_B}")), "admitted"), ["stranger"]);
    assert_eq!(site.b.node.state_of("stranger").as_deref(), Some("down"));
}

#[test]
fn running_host_replaces_its_later_certificate_and_a_stopped_one_is_refused() {
    let owner = Owner::new();
    let mut hosts = ["b", "running", "stopped"].map(|name| owner.add_host(name));
    wait_until(DEADLINE, "b knows all", || hosts[0].node.alive_members() == 4);
    let command = format!("revoke seed --since {} -o json --without-ca {AT_B}", now());
    for host in &hosts {
        let fingerprint = || hosts[0].node.json(&["members", &host.node.name])[0]["certificate"]["sha256"].clone();
        let before = fingerprint();
        host.node.json(&["identity", "--renew"]);
        wait_until(DEADLINE, "b sees the renewal", || fingerprint() != before);
    }
    hosts[2].process.terminate();

    // Without another enroller, no host could return.
    assert_eq!(names(&owner.exits_with(1, &command), "later"), ["b", "running", "stopped"]);
    assert_eq!(hosts[1].node.state_of("b").as_deref(), Some("alive"));

    owner.run(&format!("ca enroller --service */* {AT_B}"));
    assert_eq!(names(&owner.run(&command), "refused"), ["stopped"]);
    assert_eq!(hosts[1].node.json(&["identity"])["issuer"], "b");
    assert!(!hosts[0].process.log().contains("name=\"running\" reason="), "it was never refused");
}

#[test]
fn operator_and_out_revoke_and_name_the_remaining_command() {
    let mut site = Site::new();
    site.owner.add_administrator("oscar", "operator");
    site.stop_seed();
    site.forge("intruder", "seed");
    site.renew("intruder").unwrap();
    let remaining = format!("starling revoke seed --since {} --dir CA", site.since);

    let output = site.respond(1, &format!("--out signed {AT_B}"));
    assert!(output.contains("starling apply -f signed") && output.contains(&remaining), "{output}");
    site.renew("intruder").unwrap();

    assert!(site.respond(1, "--key oscar --admin b/admin.sock").contains(&remaining));
    assert!(site.renew("intruder").is_err());
    assert_eq!(epoch(&site.b), 1);
}

#[test]
fn absent_hosts_are_named_and_an_absent_enroller_fails_the_command() {
    let mut site = Site::new();
    site.b.process.terminate();
    wait_until(DEADLINE, "b has left", || site.old.node.state_of("b").as_deref() == Some("left"));

    let output = site.respond(1, "--dir ca --admin old/admin.sock");
    assert_eq!(names(&output, "unconfirmed"), ["b"]);
    assert!(output.contains("the enrollers b did not respond"), "{output}");
}

#[test]
fn repetition_reads_the_enroller_that_has_taken_the_name() {
    let mut site = Site::new();
    site.stop_seed();
    site.respond(0, AT_B);

    wait_for_next_second();
    let token = site.owner.run(&format!("token create --name seed --service */* {AT_B}"));
    let _successor = site.owner.boot("successor", "seed", token.lines().next().unwrap());
    site.owner.run("ca enroller --service */* --dir ca --admin successor/admin.sock");

    assert_eq!(names(&site.respond(0, AT_B), "successors"), ["seed"]);
}

#[test]
fn ordinary_host_lists_the_later_users_of_its_token_and_a_repetition_spares_its_successor() {
    let owner = Owner::new();
    let token = owner.token("--name web-* --uses 9");
    let _hosts = ["web-1", "web-2"].map(|name| owner.boot(name, name, &token));
    let command = format!("revoke web-1 --since {} --dir ca -o json", now());
    let later = owner.boot("web-3", "web-3", &token);
    wait_until(DEADLINE, "all are members", || owner.seed.node.alive_members() == 4);

    // The thief knows the key of this interrupted rotation.
    owner.run("keyring install --dir ca");
    let output = owner.run(&command);
    assert_eq!(names(&output, "same_token"), ["web-3"]);
    assert_eq!(epoch(&later), 3);
    owner.exits_with(5, &format!("join {token} --name web-4 --dir web-4"));

    wait_for_next_second();
    let successor = owner.boot("successor", "web-1", &owner.token("--name web-1"));
    assert_eq!(names(&owner.run(&command), "successors"), ["web-1"]);
    assert_eq!(epoch(&successor), 4);
}

#[test]
fn commands_refuse_an_agent_that_is_their_target_revoked_or_alone() {
    let mut site = Site::new();
    let owner = &site.owner;
    let since = site.since;
    for command in ["revoke seed", &format!("revoke seed --since {since}"), &format!("ca remove seed --since {since}")]
    {
        assert!(owner.exits_with(5, &format!("{command} --dir ca --force")).contains("is shut out by this command"));
    }
    assert!(owner.names("Revocation").is_empty());

    owner.run(&format!("revoke seed {AT_B}"));
    for command in ["keyring rotate", "keyring install", "revoke old", "ca remove b"] {
        assert!(owner.exits_with(5, &format!("{command} --dir ca")).contains("seed is revoked"));
    }

    // After its restart, `b` does not even list the host that it cannot reach.
    wait_until(DEADLINE, "b has stored it", || remembers(&site.owner.mesh, "b", "old"));
    site.old.process.kill9();
    site.b.restart();
    wait_until(DEADLINE, "b runs", || site.b.node.alive_members() == 1);
    assert!(site.owner.exits_with(5, &format!("keyring rotate {AT_B}")).contains("reaches none of its members: old"));
    site.owner.run(&format!("keyring rotate --force {AT_B}"));
    site.owner.run(&format!("revoke old {AT_B}"));
}
