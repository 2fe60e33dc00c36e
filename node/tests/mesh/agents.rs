//! Agents as processes: hosts that join, go missing, are revoked, or offer too many services.

use std::fs;
use std::process::Command;
use std::time::Duration;

use starling_documents::Signer as _;
use starling_identity::{CertificateRequest, Enroller, Identity, IdentityFiles, SigningKey};
use starling_launcher::{Mesh, Node, NodeConfig, Process, wait_until};
use starling_membership::{RenewRequest, renew_own_certificate};

use super::owner::Owner;
use crate::wait::DEADLINE;

pub(super) fn mesh() -> Mesh {
    Mesh::temporary(env!("CARGO_BIN_EXE_starling"), "agents").unwrap()
}

/// Checks the exit code, and returns stdout and stderr.
#[track_caller]
pub(super) fn exits_with(code: i32, command: &mut Command) -> String {
    let output = command.output().unwrap();
    let text = String::from_utf8([output.stdout, output.stderr].concat()).unwrap();
    assert_eq!(output.status.code(), Some(code), "{text}");
    text
}

pub(super) fn check(node: &Node) -> String {
    String::from_utf8(node.command(&["check"]).output().unwrap().stdout).unwrap()
}

pub(super) struct Agent {
    pub(super) node: Node,
    pub(super) process: Process,
}

impl Agent {
    pub(super) fn start(node: Node) -> Self {
        let process = node.start(&[]).unwrap();
        wait_until(DEADLINE, "the agent runs", || node.alive_members() > 0);
        Self { node, process }
    }

    pub(super) fn id(&self) -> String {
        self.node.json(&["identity"])["id"].as_str().unwrap().to_owned()
    }

    pub(super) fn restart(&mut self) {
        self.process.kill9();
        self.process = self.node.start(&[]).unwrap();
    }
}

/// Whether `node` has `member` on disk.
pub(super) fn remembers(mesh: &Mesh, node: &str, member: &str) -> bool {
    let id = Identity::load(&mesh.path(member).join("identity")).unwrap().node_id().to_string();
    let file = fs::read_to_string(mesh.path(node).join("data/members")).unwrap();
    file.lines().rfind(|line| line.contains(&id)).is_some_and(|line| line.starts_with('+'))
}

/// Starts agents, and waits until each has stored all others.
fn start<const N: usize>(mesh: &Mesh, names: [&str; N]) -> [Agent; N] {
    let agents = names.map(|name| Agent::start(mesh.add(&mesh.loopback_node(name).unwrap()).unwrap()));
    for node in names {
        wait_until(DEADLINE, "all are stored", || {
            names.iter().all(|other| *other == node || remembers(mesh, node, other))
        });
    }
    agents
}

#[test]
fn host_that_is_missing_after_a_power_cut_is_named_until_force_leave_or_for_a_day() {
    let mesh = mesh();
    let mut agents = start(&mesh, ["a", "b", "c"]);
    for agent in &mut agents {
        agent.process.kill9();
    }

    let [a, b, _] = &mut agents;
    a.restart();
    b.restart();
    wait_until(DEADLINE, "c is named", || check(&a.node).contains("not seen since: c ("));

    exits_with(0, &mut a.node.command(&["force-leave", "c"]));
    wait_until(DEADLINE, "a forgets c", || !remembers(&mesh, "a", "c") && !check(&a.node).contains("not seen since"));

    // The wait does not begin again at a restart.
    let file = mesh.path("b/data/missing");
    let id = Identity::load(&mesh.path("c/identity")).unwrap().node_id().to_string();
    wait_until(DEADLINE, "b stores the time", || fs::read_to_string(&file).is_ok_and(|text| text.contains(&id)));
    b.process.kill9();
    assert!(remembers(&mesh, "b", "c"));
    fs::write(&file, format!("{id} {}\n", starling_proto::clock::now_secs() - 86_400)).unwrap();
    b.restart();
    wait_until(DEADLINE, "b forgets c", || !remembers(&mesh, "b", "c"));
}

#[test]
fn host_that_left_while_this_one_was_off_is_forgotten() {
    let mesh = mesh();
    let [mut a, b, mut c] = start(&mesh, ["a", "b", "c"]);
    let address = c.node.json(&["status"])["node"]["address"].as_str().unwrap().to_owned();
    a.process.kill9();
    c.process.terminate();
    c.process.wait(DEADLINE);
    wait_until(DEADLINE, "c has left", || b.node.state_of("c").as_deref() == Some("left"));

    a.restart();
    wait_until(DEADLINE, "a forgets c", || !remembers(&mesh, "a", "c") && !check(&a.node).contains(&address));
}

#[test]
fn revoked_host_is_not_reported_as_late_or_expired() {
    let mesh = mesh();
    let [a, b] = start(&mesh, ["a", "b"]);

    let output = exits_with(0, a.node.command(&["revoke", "b", "--dir"]).arg(mesh.ca()));
    assert!(!output.contains("not yet known"), "{output}");

    wait_until(DEADLINE, "b learns how to return", || check(&b.node).contains("with a new token"));
    let found = check(&a.node);
    assert!(found.contains("revoked, and listed as down: b") && !found.contains("ca issue"), "{found}");

    let log = a.process.log();
    assert!(log.contains("revoked") && !log.contains("has ended"), "{log}");
}

pub(super) fn enroller(mesh: &Mesh) -> Node {
    let config = mesh.loopback_node("seed").unwrap();
    let node = mesh.add(&config).unwrap();
    let mut command = node.command(&["ca", "enroller", "--name", "seed", "--service", "*/*", "--dir"]);
    let output = exits_with(0, command.arg(mesh.ca()).arg("--out").arg(config.identity()));

    let recovery_key = output.split_whitespace().find(|word| word.starts_with("starling-recovery-"));
    fs::write(mesh.path("recovery.key"), recovery_key.unwrap_or_default()).unwrap();
    node
}

#[test]
fn enroller_accepts_the_first_certificate_that_it_issues_to_itself() {
    let mesh = mesh();
    enroller(&mesh);
    let dir = mesh.path("seed/identity");

    let request = RenewRequest::read(&dir, Vec::new()).unwrap();
    renew_own_certificate(&dir, &request).unwrap().unwrap().write(&dir).unwrap();

    assert!(Identity::load(&dir).unwrap().is_from_enroller());
}

#[test]
fn newly_promoted_enroller_starts_alone_with_an_expired_certificate() {
    let mut owner = Owner::new();
    let mut host = owner.add_host("b");
    exits_with(0, host.node.command(&["ca", "enroller", "--service", "*/*", "--dir"]).arg(owner.mesh.ca()));
    owner.seed.process.kill9();
    host.process.kill9();

    let dir = owner.mesh.path("b/identity");
    let identity = Identity::load(&dir).unwrap();
    let key = SigningKey::generate();
    let request = CertificateRequest {
        spiffe: identity.spiffe().clone(),
        services: vec!["*/*".parse().unwrap()],
        gossip_key: SigningKey::from_seed(identity.gossip_seed()).public_key(),
        key: key.public_key(),
        lifetime: Duration::ZERO,
        account: None,
        forget_after: None,
    };
    let issuer = Enroller::load(&owner.mesh.path("seed/identity")).unwrap().unwrap();
    IdentityFiles::of_certificate(&issuer.issue(&request).unwrap(), &key).write(&dir).unwrap();
    wait_until(DEADLINE, "the certificate has expired", || Identity::load(&dir).is_err());

    let host = Agent::start(host.node);
    assert_eq!(host.node.json(&["members", "b"])[0]["certificate"]["issuer"], "b");
}

#[test]
fn completed_join_can_be_repeated_with_the_same_token_and_name_until_a_revocation() {
    let mesh = mesh();
    let seed = Agent::start(enroller(&mesh));
    let dir = mesh.path("new");
    let create_token = |service| {
        let mut command = seed.node.command(&["token", "create", "--name", "web-*", "--service", service, "--dir"]);
        exits_with(0, command.arg(mesh.ca())).lines().next().unwrap().to_owned()
    };
    let join = |token: &str| seed.node.command(&["join", token, "--dir", dir.to_str().unwrap()]);

    let token = create_token("web");
    exits_with(0, &mut join(&token));
    let first = Identity::load(&dir).unwrap();

    exits_with(0, &mut join(&token));
    let second = Identity::load(&dir).unwrap();
    assert_eq!(second.spiffe(), first.spiffe());
    assert_eq!(second.node_id(), first.node_id());

    assert!(exits_with(1, &mut join(&create_token("web"))).contains("has an identity already\n"));
    assert!(exits_with(1, &mut join(&create_token("orders"))).contains("already, without ns/default/svc/orders"));
    assert!(exits_with(1, join(&token).args(["--name", "web-other"])).contains("has an identity already"));

    exits_with(0, seed.node.command(&["revoke", &first.node_id().to_string(), "--dir"]).arg(mesh.ca()));
    assert!(exits_with(5, &mut join(&token)).contains("revoked"));
}

/// The configuration with further services, whose names have `length` digits.
fn with_services(config: &NodeConfig, count: usize, length: usize) -> String {
    let service = |number| format!("[[service]]\nname = 's{number:0length$}'\naddress = '{}:8080'\n", config.ip());
    config.to_toml() + &(0..count).map(service).collect::<String>()
}

#[test]
fn services_that_do_not_fit_into_the_catalog_are_refused() {
    let mesh = mesh();
    let mut config = mesh.loopback_node("a").unwrap();
    config.may_run("*");
    let node = mesh.add(&config).unwrap();
    let file = node.config().to_owned();
    let too_many = [
        (with_services(&config, 256, 3), "256 instances on one node; the limit is 255"),
        (with_services(&config, 250, 60), "bytes; the limit is 65024"),
    ];

    for (text, message) in &too_many {
        fs::write(&file, text).unwrap();
        assert!(exits_with(1, node.command(&["validate", "--no-files", "-c"]).arg(&file)).contains(message));
        assert!(exits_with(1, &mut node.agent_command(&[])).contains(message));
    }

    fs::write(&file, with_services(&config, 255, 3)).unwrap();
    let agent = Agent::start(node);
    wait_until(DEADLINE, "all are offered", || agent.node.json(&["services"]).as_array().map(Vec::len) == Some(255));

    for (text, message) in &too_many {
        fs::write(&file, text).unwrap();
        assert!(exits_with(1, &mut agent.node.command(&["reload"])).contains(message));
    }
}
