//! The links of format 6: a `MeshLink` document, and the imports that its gateway stores. The linked mesh keeps the previous
//! release, except after a full stop.

use std::fs;
use std::net::SocketAddr;

use serde_json::{Value, json};
use starling_launcher::{Mesh, Node};

use super::mesh::{CALLERS, CONVERGENCE_TIMEOUT, REVOKED, SERVERS, Upgrade, Version, status};
use crate::{NodeConfig, Process, Program, wait_until};

const GATEWAY: usize = SERVERS[1];
const CALLER: usize = CALLERS[0];
/// The only node of the linked mesh runs on this host, with ports of its own.
const PARTNER_HOST: usize = REVOKED;
const PARTNER_GOSSIP_PORT: u16 = 8946;
const PARTNER_QUIC_PORT: u16 = 8947;
const PARTNER_LINK_PORT: u16 = 8948;

const PROGRAM_ADDRESS: &str = "127.0.0.1:9200";
const IMPORT: &str = "rates.default-at-west";
const IMPORT_LISTENER: &str = "127.0.0.1:9004";

pub(super) struct StoredLink {
    partner: Node,
    /// `None` while the gateway changes its version.
    partner_agent: Option<Process>,
    _program: Process,
}

impl StoredLink {
    pub(super) fn configure(number: usize, node: &mut NodeConfig) {
        if number == GATEWAY {
            node.may_run("*-at-west/*");
        }
        if number == CALLER {
            node.listener_of(IMPORT_LISTENER, IMPORT, "web");
        }
    }

    /// Starts the other mesh, and links both with the release.
    pub(super) fn create(upgrade: &Upgrade<'_>) -> Self {
        let host = upgrade.mesh.host(PARTNER_HOST);
        let directory = host.directory().join("west");
        fs::create_dir(&directory).expect("the host's directory is writable");
        let west = Mesh::open(&upgrade.program(Version::Old), &directory).expect("a certificate authority");

        let mut config = NodeConfig::new("gateway", &west.path("gateway"), host.address(), &[]);
        config.share_host().set("dns.vip_range", "127.78.0.0/24").may_run("*-at-east/*");
        config
            .set("mesh.gossip_port", i64::from(PARTNER_GOSSIP_PORT))
            .set("mesh.quic_port", i64::from(PARTNER_QUIC_PORT));
        config.set("mesh.link_port", i64::from(PARTNER_LINK_PORT));
        config.service("rates", PROGRAM_ADDRESS).protocol("http").port(80);

        let partner = west.add(&config).expect("the files of a node");
        let mut link = Self { partner, partner_agent: None, _program: host.web_server(PROGRAM_ADDRESS, "rates") };
        link.start_partner(upgrade);

        // A mesh gets its fingerprint with its first document, which is this link.
        let of_east = upgrade.mesh.json(GATEWAY, &["identity"])["fingerprint"].take();
        let exports = json!([{ "service": "rates", "from": ["web"] }]);
        let spec = json!({ "fingerprint": of_east, "gateways": ["gateway"], "exports": exports });
        let file = write_link(&link.partner, "east", &spec);
        let applied = link.partner.command(&["apply", "-f", &file, "--dir"]).arg(west.ca()).output();
        assert!(applied.as_ref().is_ok_and(|output| output.status.success()), "{applied:?}");

        let of_west = link.partner.json(&["identity"])["fingerprint"].take();
        let gateway = upgrade.mesh.node(GATEWAY);
        let dial = [SocketAddr::from((host.address(), PARTNER_LINK_PORT))];
        let spec = json!({ "fingerprint": of_west, "gateways": [gateway.name], "imports": ["rates"], "dial": dial });
        let file = write_link(gateway, "west", &spec);
        upgrade.starling(Version::Old, GATEWAY, &["apply", "-f", &file, "--dir", &upgrade.mesh.ca()]);

        link.check(upgrade);
        link
    }

    /// Stops the other mesh before the gateway restarts, so that only the gateway's files have the import.
    pub(super) fn prepare_restart_of(&mut self, number: usize) {
        if number == GATEWAY {
            self.partner_agent = None;
        }
    }

    /// Stops the other mesh, and upgrades it too, because a gateway refuses those of 0.4.0.
    pub(super) fn prepare_full_stop(&mut self, upgrade: &Upgrade<'_>) {
        self.partner_agent = None;
        self.partner.program = upgrade.program(Version::New);
    }

    /// Checks that the gateway still offers the import, and that calls cross the link.
    pub(super) fn check(&mut self, upgrade: &Upgrade<'_>) {
        if self.partner_agent.is_none() {
            wait_until(CONVERGENCE_TIMEOUT, "the gateway has the import without the other mesh", || {
                upgrade.mesh.json(GATEWAY, &["endpoints", IMPORT])[0]["state"] == "unhealthy"
            });
            self.start_partner(upgrade);
        }

        wait_until(CONVERGENCE_TIMEOUT, "a call crosses the link", || {
            status(&upgrade.mesh, CALLER, IMPORT_LISTENER, "/") == "200"
        });
        for &version in upgrade.versions {
            let links = upgrade.starling(version, GATEWAY, &["get", "MeshLink", "-o", "name"]).stdout;
            assert!(links.contains("west"), "{version:?} starling lists these links: {links}");
        }
    }

    fn start_partner(&mut self, upgrade: &Upgrade<'_>) {
        let mut agent = Program::new(&self.partner.program);
        agent.args(["agent", "-c"]).arg(self.partner.config());
        self.partner_agent = Some(upgrade.mesh.host(PARTNER_HOST).spawn(&agent));

        wait_until(CONVERGENCE_TIMEOUT, "the other mesh runs", || self.partner.alive_members() == 1);
    }
}

/// Writes a `MeshLink` document to the directory of a node, and returns its path.
fn write_link(node: &Node, name: &str, spec: &Value) -> String {
    let file = node.dir.join("link.json");
    let document =
        json!({ "apiVersion": "starling/v1", "kind": "MeshLink", "metadata": { "name": name }, "spec": spec });

    fs::write(&file, document.to_string()).expect("the node's directory is writable");
    file.display().to_string()
}
