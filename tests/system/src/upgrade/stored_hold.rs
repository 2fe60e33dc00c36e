//! The holds of format 6: a new database gets no calls, although the established one has stopped before the upgrade.

use std::fs;

use serde_json::{Map, Value, json};

use super::mesh::{CALLERS, CONVERGENCE_TIMEOUT, SERVERS, Upgrade, Version};
use crate::{NodeConfig, Process, wait_until};

const SERVICE: &str = "ledger";
const ADDRESS: &str = "127.0.0.1:5432";
const ESTABLISHED_HOST: usize = SERVERS[1];
/// It is upgraded last, when no agent of the release can report the established database to it.
const HELD_HOST: usize = SERVERS[2];

pub(super) struct StoredHold {
    /// The [`common_fields`] of the file that the release has written.
    fields: Value,
    _programs: [Process; 2],
}

impl StoredHold {
    pub(super) fn configure(number: usize, node: &mut NodeConfig) {
        if [ESTABLISHED_HOST, HELD_HOST].contains(&number) {
            node.may_run(SERVICE);
        }
    }

    /// Creates the hold with the release.
    pub(super) fn create(upgrade: &Upgrade<'_>) -> Self {
        let mesh = &upgrade.mesh;
        let programs = [ESTABLISHED_HOST, HELD_HOST].map(|number| mesh.host(number).web_server(ADDRESS, SERVICE));

        register_database(upgrade, ESTABLISHED_HOST);
        wait_until(CONVERGENCE_TIMEOUT, "the first database serves", || mesh.instances(HELD_HOST, SERVICE) == 1);
        register_database(upgrade, HELD_HOST);
        wait_until(CONVERGENCE_TIMEOUT, "the second database is held", || {
            stored_holds(upgrade)["services"][SERVICE]["held"].as_array().is_some_and(|held| held.len() == 1)
        });

        // From now on, only the files of the agents have the established database.
        upgrade.starling(Version::Old, ESTABLISHED_HOST, &["deregister", SERVICE]);
        let stored = Self { fields: common_fields(&stored_holds(upgrade)), _programs: programs };
        stored.check(upgrade);
        stored
    }

    /// Checks that the hold continues.
    pub(super) fn check(&self, upgrade: &Upgrade<'_>) {
        // An agent also holds a database while it starts, so the file must be checked too.
        for number in [HELD_HOST, CALLERS[0]] {
            wait_until(CONVERGENCE_TIMEOUT, &format!("node-{number} lists only the held database"), || {
                let endpoints = upgrade.mesh.json(number, &["endpoints", SERVICE]);
                endpoints[0]["labels"]["starling.mesh/held"] == "true" && endpoints[1].is_null()
            });
        }

        let holds = stored_holds(upgrade);
        assert_eq!(common_fields(&holds), self.fields, "the stored hold has changed");
        assert_eq!(holds["upgraded"], Value::Null, "the agent takes the release for one without holds");
    }
}

/// The hosts have no container engine, so a registered instance gets the labels of a container with a volume.
fn register_database(upgrade: &Upgrade<'_>, number: usize) {
    let register = ["register", SERVICE, "--address", ADDRESS, "--protocol=tcp"];
    let labels = ["--label=container=ledger-1", "--label=starling.mesh/volumes=data"];
    upgrade.starling(Version::Old, number, &[&register[..], &labels].concat());
}

/// The part of the service's entry that all versions with holds store.
fn common_fields(holds: &Value) -> Value {
    let entry = &holds["services"][SERVICE];
    let members = entry["established"].as_object().expect("the service has established data");

    let established: Map<_, _> =
        members.iter().map(|(data, member)| (data.clone(), json!({ "node": member["node"] }))).collect();
    json!({ "established": established, "held": entry["held"] })
}

fn stored_holds(upgrade: &Upgrade<'_>) -> Value {
    let file = upgrade.mesh.node(HELD_HOST).dir.join("data/databases.json");
    serde_json::from_slice(&fs::read(file).expect("the holds are stored")).expect("the holds are JSON")
}
