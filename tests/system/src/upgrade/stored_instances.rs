//! The data that format 4 adds: registered instances with their ports, numbers and virtual IPs, and log blocks by service.

use std::fs;

use serde_json::Value;

use super::mesh::{CALLERS, CONVERGENCE_TIMEOUT, SERVERS, Upgrade, Version};
use crate::{NodeConfig, Process, wait_until};

/// The host that offers `stock` beside `orders`.
pub(super) const SERVER: usize = SERVERS[0];

/// Names and addresses. The order is not alphabetical, so an agent that lost their numbers would assign others.
const INSTANCES: [(&str, &str); 2] = [("green", "127.0.0.2"), ("blue", "127.0.0.3")];
/// The default port of each instance, and a further one.
const PORTS: [u16; 2] = [8080, 9187];
const LOG_FILE: &str = "stock.log";
const LOG_LINE: &str = "written by a second service";

pub(super) struct StoredInstances {
    /// The virtual IP of each instance at the first caller.
    virtual_ips: [String; 2],
    numbers: Value,
    _programs: Vec<Process>,
}

impl StoredInstances {
    /// Adds `stock` with its log to the configuration of [`SERVER`].
    pub(super) fn configure(node: &mut NodeConfig) {
        let log = node.identity().with_file_name(LOG_FILE);
        node.service("stock", &format!("127.0.0.4:{}", PORTS[0])).set("log", log.display().to_string());
    }

    /// Creates the data with the release.
    pub(super) fn create(upgrade: &Upgrade<'_>) -> Self {
        let host = upgrade.mesh.host(SERVER);
        let mut programs = Vec::new();

        for (name, ip) in INSTANCES {
            programs.extend(PORTS.map(|port| host.web_server(&format!("{ip}:{port}"), &format!("{name}:{port}"))));

            let address = format!("--address={ip}:{}", PORTS[0]);
            let further_port = format!("--named-port=metrics,address={ip}:{}", PORTS[1]);
            upgrade.starling(Version::Old, SERVER, &["register", "stock", "--instance", name, &address, &further_port]);
        }

        let virtual_ips = INSTANCES.map(|(name, _)| resolve(upgrade, name));
        let stored = Self { virtual_ips, numbers: instance_numbers(upgrade), _programs: programs };

        let log = host.directory().join(LOG_FILE);
        fs::write(&log, format!("{LOG_LINE}\n")).expect("the host's directory is writable");
        stored.check(upgrade);

        // From now on, only the agent has the line.
        fs::remove_file(&log).expect("the log was just written");
        stored
    }

    /// Checks that the mesh still has the data.
    pub(super) fn check(&self, upgrade: &Upgrade<'_>) {
        // No lookup precedes these calls, because it would assign a lost address again.
        for ((name, _), ip) in INSTANCES.iter().zip(&self.virtual_ips) {
            for port in PORTS {
                let url = format!("http://{ip}:{port}/");
                wait_until(CONVERGENCE_TIMEOUT, &format!("{url} reaches the instance {name}"), || {
                    let response = upgrade.mesh.host(CALLERS[0]).run("curl", ["-s", "--max-time", "5", &url]);
                    response.stdout == format!("{name}:{port}")
                });
            }
        }
        assert_eq!(instance_numbers(upgrade), self.numbers, "the instances have other numbers");

        for &version in upgrade.versions {
            let lines_of = |service| {
                let logs = upgrade.starling(version, SERVER, &["logs", service, "--only", "program"]);
                logs.stdout.matches(LOG_LINE).count()
            };

            wait_until(CONVERGENCE_TIMEOUT, "the log of stock has its line once", || lines_of("stock") == 1);
            assert_eq!(lines_of("orders"), 0, "the log of orders has the line of stock");
        }
    }
}

fn resolve(upgrade: &Upgrade<'_>, instance: &str) -> String {
    let name = format!("{instance}.stock.default.mesh");
    let mut address = None;

    wait_until(CONVERGENCE_TIMEOUT, &format!("{name} resolves"), || {
        let hosts = upgrade.mesh.host(CALLERS[0]).run("getent", ["hosts", &name]).stdout;
        address = hosts.split_whitespace().next().map(str::to_owned);
        address.is_some()
    });
    address.expect("the name has resolved")
}

/// No command shows the numbers, but the agent rewrites this file when they change.
fn instance_numbers(upgrade: &Upgrade<'_>) -> Value {
    let file = upgrade.mesh.node(SERVER).dir.join("data/instances.json");
    serde_json::from_slice(&fs::read(file).expect("the numbers are stored")).expect("the numbers are JSON")
}
