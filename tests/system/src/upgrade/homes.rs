//! Stores with volumes keep their connections, and get a home. They are at `detect` ports that 0.4.0 takes for no database.

use std::collections::BTreeSet;

use serde_json::json;

use super::DataFormat;
use super::mesh::{CALLERS, CONVERGENCE_TIMEOUT, SERVERS, Upgrade, Version};
use crate::{NodeConfig, Process, wait_until};

/// Two instances with their own volumes share its connections before the upgrade.
const POOLED: Store = Store { service: "queue", port: 2181, hosts: [SERVERS[0], SERVERS[2]] };
/// Its second instance is registered after the upgrade of its host.
const GUARDED: Store = Store { service: "index", port: 2182, hosts: [HOME, NEWCOMER] };
const HOME: usize = SERVERS[1];
/// The first host that is upgraded.
const NEWCOMER: usize = SERVERS[0];

/// Number of consecutive connections by which a caller finds the instances that serve.
const CONNECTIONS: usize = 200;

/// Responds to a line with its second argument.
const SERVER: &str = r#"
import socketserver, sys
class Handler(socketserver.StreamRequestHandler):
    def handle(self):
        if self.rfile.readline(): self.wfile.write(f"{sys.argv[2]}\n".encode())
socketserver.ThreadingTCPServer(("127.0.0.1", int(sys.argv[1])), Handler).serve_forever()
"#;

/// Prints the response or the error of each connection. Its request is not HTTP.
const CLIENT: &str = r#"
import socket, sys
for _ in range(int(sys.argv[2])):
    try:
        with socket.create_connection(("127.0.0.1", int(sys.argv[1])), 20) as server:
            server.sendall(b"*1\r\n")
            print(server.makefile().readline().strip() or "closed without a response")
    except TimeoutError:
        print("timeout")
        break
    except OSError as error:
        print(error)
"#;

struct Store {
    service: &'static str,
    /// The port of the programs, and of the callers' listeners.
    port: u16,
    hosts: [usize; 2],
}

impl Store {
    fn address(&self) -> String {
        format!("127.0.0.1:{}", self.port)
    }

    /// The hosts have no container engine, so a registered instance gets the labels of a container with a volume.
    fn register(&self, upgrade: &Upgrade<'_>, version: Version, number: usize) {
        let address = self.address();
        let container = format!("--label=container={}-1", self.service);

        let register = ["register", self.service, "--address", &address, "--protocol=detect"];
        let labels = [container.as_str(), "--label=starling.mesh/volumes=data"];
        upgrade.starling(version, number, &[&register[..], &labels].concat());
    }

    /// The distinct results of a caller's connections: the names of nodes, and errors.
    fn results(&self, upgrade: &Upgrade<'_>, caller: usize) -> BTreeSet<String> {
        let port = self.port.to_string();
        let count = CONNECTIONS.to_string();

        let output = upgrade.mesh.host(caller).run("python3", ["-c", CLIENT, &port, &count]);
        output.expect_success("the client of a store");
        output.stdout.lines().map(str::to_owned).collect()
    }

    /// Waits until all connections of each caller succeed, and reach exactly these hosts.
    fn wait_until_served_by(&self, upgrade: &Upgrade<'_>, hosts: &[usize]) {
        let expected = node_names(upgrade, hosts);
        for caller in CALLERS {
            let description = format!("node-{caller} reaches {} on {expected:?}", self.service);
            wait_until(CONVERGENCE_TIMEOUT, &description, || self.results(upgrade, caller) == expected);
        }
    }
}

fn node_names(upgrade: &Upgrade<'_>, hosts: &[usize]) -> BTreeSet<String> {
    hosts.iter().map(|number| upgrade.mesh.node(*number).name.clone()).collect()
}

pub(super) fn configure(number: usize, node: &mut NodeConfig) {
    for store in [POOLED, GUARDED] {
        if store.hosts.contains(&number) {
            node.may_run(store.service);
        }
        if CALLERS.contains(&number) {
            node.listener(&store.address(), store.service);
        }
    }
}

/// Starts all programs, and registers them with the release, except for the newcomer.
pub(super) fn start_stores(upgrade: &Upgrade<'_>, format: DataFormat) -> Vec<Process> {
    let mesh = &upgrade.mesh;
    let mut programs = Vec::new();
    for store in [POOLED, GUARDED] {
        let port = store.port.to_string();
        for number in store.hosts {
            programs.push(mesh.host(number).python_server(store.port, SERVER, &[&port, &mesh.node(number).name]));
        }
    }

    // A release with homes would hold the second instance.
    if format >= DataFormat::Homes {
        declare_anywhere(upgrade, Version::Old, POOLED.service);
    }
    for number in POOLED.hosts {
        POOLED.register(upgrade, Version::Old, number);
    }
    GUARDED.register(upgrade, Version::Old, HOME);

    POOLED.wait_until_served_by(upgrade, &POOLED.hosts);
    GUARDED.wait_until_served_by(upgrade, &[HOME]);
    programs
}

/// Adds an empty store on an upgraded host.
pub(super) fn register_newcomer(upgrade: &Upgrade<'_>) {
    GUARDED.wait_until_served_by(upgrade, &[HOME]);
    GUARDED.register(upgrade, Version::New, NEWCOMER);
}

/// Publishes a `Home` of the new version through an agent of the previous release, which must pass it on to all members.
pub(super) fn forward_document(upgrade: &Upgrade<'_>) {
    declare_anywhere(upgrade, Version::New, "scratch");
}

/// Signs a `Home` with this version, and publishes it with the release.
fn declare_anywhere(upgrade: &Upgrade<'_>, version: Version, service: &str) {
    let mesh = &upgrade.mesh;
    let unsigned = mesh.host(NEWCOMER).next_file("home.json").display().to_string();
    let signed = mesh.host(NEWCOMER).next_file("home.signed").display().to_string();
    let spec = json!({ "anywhere": true });
    let document =
        json!({ "apiVersion": "starling/v1", "kind": "Home", "metadata": { "name": service }, "spec": spec });
    std::fs::write(&unsigned, document.to_string()).expect("the host's directory is writable");

    upgrade.starling(version, NEWCOMER, &["apply", "-f", &unsigned, "--dir", &mesh.ca(), "--out", &signed]);
    upgrade.starling(Version::Old, CALLERS[1], &["apply", "-f", &signed]);

    for number in CALLERS.into_iter().chain(SERVERS) {
        wait_until(CONVERGENCE_TIMEOUT, &format!("node-{number} has the home of {service}"), || {
            mesh.json(number, &["get", "Home", service])["spec"]["anywhere"] == true
        });
    }
}

/// Checks that the upgrade has held no instance that served, and that only the newcomer gets no connections.
pub(super) fn check(upgrade: &Upgrade<'_>) {
    POOLED.wait_until_served_by(upgrade, &POOLED.hosts);

    let newcomer = upgrade.mesh.node(NEWCOMER).name.as_str();
    for caller in CALLERS {
        wait_until(CONVERGENCE_TIMEOUT, &format!("node-{caller} lists the home and the held newcomer"), || {
            let endpoints = upgrade.mesh.json(caller, &["endpoints", GUARDED.service]);
            let is_listed_correctly = |endpoint: &serde_json::Value| {
                // After a rollback, the previous release holds it only for connections.
                let labels = ["starling.mesh/held", "starling.mesh/held-tcp"];
                let is_held = labels.iter().any(|label| endpoint["labels"][label] == "true");
                if endpoint["node"] == newcomer { is_held } else { !is_held && endpoint["state"] == "ready" }
            };
            endpoints.as_array().is_some_and(|all| all.len() == 2 && all.iter().all(is_listed_correctly))
        });

        assert_eq!(GUARDED.results(upgrade, caller), node_names(upgrade, &[HOME]), "connections of node-{caller}");
    }
}
