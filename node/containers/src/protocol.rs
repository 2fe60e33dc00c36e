//! The messages between the connector and the agent, and the files that they share. Both are the same program, but
//! their releases differ during an upgrade.

use std::collections::{BTreeMap, BTreeSet};
use std::net::Ipv4Addr;
use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};
use starling_host::capture::{DirectReading, HeldLookups, PodRules, Redirects};
use starling_host::state_file::DamagedFile;
use starling_proto::ServiceName;
use starling_proto::release::PROTOCOL;

use crate::container::{Container, ContainerKey, Exit, NetworkNames};
use crate::projects::Projects;

/// The directory of the connector. Only root and the agent's group can read it.
pub const DIRECTORY: &str = "/run/starling-containers";

/// The socket to which the agent connects.
pub fn socket_path() -> PathBuf {
    Path::new(DIRECTORY).join("agent.sock")
}

pub(crate) fn log_directory() -> PathBuf {
    Path::new(DIRECTORY).join("logs")
}

/// The latest output of all runs of a container. Older output has the same name with the extension `.1`.
pub fn log_file(key: &ContainerKey) -> PathBuf {
    log_directory().join(format!("{}.log", key.short_id()))
}

/// A message of the connector.
#[derive(Debug, Serialize, Deserialize)]
pub enum Report {
    /// The rules of a container are installed. Carries a pidfd of its main process, and then its
    /// [`PodSockets`](starling_host::capture::PodSockets).
    Captured(ContainerKey),
    /// Sent to a new agent after all [`Report::Captured`], and after each change.
    Inventory(Inventory),
    /// A labelled container has ended.
    Exited(Box<Exit>),
    /// The traffic that has reached containers around the mesh since the last such report.
    Direct(BTreeMap<ContainerKey, DirectReading>),
}

/// A message of the agent.
#[derive(Debug, Serialize, Deserialize)]
pub enum Request {
    /// Passes back the sockets that an earlier connector bound in this container. They still occupy the ports, so new ones
    /// could not be bound.
    Reuse(ContainerKey),
    /// Captures these containers, and removes the rules of all others.
    Capture(BTreeMap<ContainerKey, WantedCapture>),
    /// Makes the host drop these DNS queries, for the projects in which a container is starting and not captured yet.
    Hold(HeldLookups),
    /// Shuts all ports of these services' containers until [`Request::Capture`] names them, also after a reboot. Comes before
    /// the first such request.
    Exclude(ExcludedServices),
}

/// The services whose declared home leaves this host out, each with the rules of a container without shut ports.
pub type ExcludedServices = BTreeMap<ServiceName, PodRules>;

/// The rules for one container.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct WantedCapture {
    /// The container's names, virtual IPs and shut ports.
    pub rules: PodRules,
    /// The addresses of other containers that it calls through the mesh.
    pub redirects: Redirects,
}

/// The connector's view of the engines and their containers.
///
/// Missing fields are accepted, so that the agent can recognize an [outdated](Self::is_outdated) connector.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Inventory {
    /// The engines in use, by their sockets.
    pub engines: BTreeMap<PathBuf, EngineState>,
    /// The running containers that have a label of Starling.
    pub containers: BTreeMap<ContainerKey, Container>,
    /// The names in the networks of these containers. A network is missing while they are unknown.
    pub names: NetworkNames,
    /// The part of `names` that a container has for another reason than being a labelled Compose service of that name.
    pub other_names: NetworkNames,
    /// The Compose projects.
    pub projects: Projects,
    /// The addresses of all containers, labelled or not, each with the id of its container.
    pub addresses: BTreeMap<Ipv4Addr, String>,
    /// The ids of the containers that have a label of Starling, whether they run or not.
    pub labelled: BTreeSet<String>,
    /// Why the rules of a container are missing or outdated.
    pub failures: BTreeMap<ContainerKey, String>,
    /// The connector's damaged state files.
    pub damaged_files: Vec<DamagedFile>,
    /// The connector's [`PROTOCOL`]; 0 from 0.5.0 and earlier.
    pub protocol: u32,
    /// True from 0.5.0 on. Without it, an agent of 0.5.0 sends no [`Request::Exclude`].
    pub knows_homes: bool,
}

starling_proto::until_protocol!(6, "delete `Inventory::knows_homes`, and its use in `is_outdated`");

impl Inventory {
    /// An empty inventory of this release.
    pub(crate) fn of_this_release() -> Self {
        Self { protocol: PROTOCOL, knows_homes: true, ..Self::default() }
    }

    /// Whether the connector is older than the previous release. The agent must not use its inventory then.
    pub const fn is_outdated(&self) -> bool {
        self.protocol < PROTOCOL - 1 && !self.knows_homes
    }

    /// False if containers may be missing, because an engine does not respond.
    pub fn is_complete(&self) -> bool {
        self.engines.values().all(|state| *state == EngineState::Connected)
    }
}

/// The connection to an engine.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum EngineState {
    /// The engine's events are arriving.
    Connected,
    /// The last error.
    Failed(String),
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn only_a_connector_before_the_previous_release_is_outdated() {
        for (inventory, is_outdated) in [
            (json!({"engines": {}, "containers": {}, "projects": {"shop": {"names": []}}, "failures": {}}), true),
            (json!({"protocol": PROTOCOL - 2}), true),
            (json!({"knows_homes": true}), false),
            (json!({"protocol": PROTOCOL}), false),
            (json!({"protocol": PROTOCOL + 1, "later_field": 1}), false),
        ] {
            assert_eq!(Inventory::deserialize(&inventory).unwrap().is_outdated(), is_outdated, "{inventory}");
        }
    }

    #[test]
    fn inventory_names_its_protocol_and_has_the_flag_of_0_5() {
        let sent = serde_json::to_value(Inventory::of_this_release()).unwrap();

        assert_eq!(sent["protocol"], PROTOCOL);
        assert_eq!(sent["knows_homes"], true);
    }
}
