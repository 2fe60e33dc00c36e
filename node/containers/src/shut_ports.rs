//! Remembers the shut ports of containers over a reboot, so that they are shut even if the agent does not start.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::Path;

use serde::{Deserialize, Serialize};
use starling_host::capture::{PodRules, Redirects};
use starling_host::dns::VirtualIpRange;
use starling_proto::atomic_file;

use crate::container::{Container, LABEL_PREFIX};
use crate::protocol::WantedCapture;

pub(crate) const DIRECTORY: &str = "/var/lib/starling-containers";
const FILE: &str = "shut-ports.json";
/// Beyond this number, the entries of containers that do not run are dropped.
const MAX_ENTRIES: usize = 4_096;

/// By [`role`].
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct ShutPorts(BTreeMap<String, Entry>);

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
struct Entry {
    ports: BTreeSet<u16>,
    range: VirtualIpRange,
    suffix: String,
}

/// What a container shares with its replacements and its replicas.
fn role(container: &Container) -> String {
    match container.compose_service().filter(|_| !container.is_one_off()) {
        Some((project, service)) => format!("{project}/{service}"),
        None => container.name.clone(),
    }
}

impl ShutPorts {
    pub(crate) fn load() -> Self {
        let text = fs::read(Path::new(DIRECTORY).join(FILE)).unwrap_or_default();
        serde_json::from_slice(&text).unwrap_or_default()
    }

    pub(crate) fn save(&self) -> anyhow::Result<()> {
        Ok(atomic_file::replace_private(&Path::new(DIRECTORY).join(FILE), &serde_json::to_vec(self)?)?)
    }

    /// Takes the rules that the agent wants for the running containers.
    pub(crate) fn updated<'c>(&self, running: impl Iterator<Item = (&'c Container, &'c PodRules)>) -> Self {
        let mut current = BTreeMap::new();
        for (container, rules) in running {
            let empty = || Entry { ports: BTreeSet::new(), range: rules.range, suffix: rules.suffix.clone() };
            current.entry(role(container)).or_insert_with(empty).ports.extend(&rules.inbound.shut_ports);
        }

        let mut all = if self.0.len() < MAX_ENTRIES { self.0.clone() } else { BTreeMap::new() };
        all.extend(current);
        all.retain(|_, entry| !entry.ports.is_empty());
        Self(all)
    }

    /// The rules for a container that no agent has asked for; `None` if it needs none.
    pub(crate) fn capture(&self, container: &Container) -> Option<WantedCapture> {
        let enable = container.labels.get(&format!("{LABEL_PREFIX}enable"))?;
        let Entry { ports, range, suffix } =
            self.0.get(&role(container)).filter(|_| enable.trim().eq_ignore_ascii_case("true"))?;

        let rules = PodRules { inbound: container.inbound_rules(ports.clone()), ..PodRules::new(*range, suffix) };
        Some(WantedCapture { rules, redirects: Redirects::default() })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn replica(name: &str, enable: &str) -> Container {
        let labels =
            [("com.docker.compose.project", "shop"), ("com.docker.compose.service", "db"), ("starling.enable", enable)];
        let labels = labels.map(|(key, value)| (key.to_owned(), value.to_owned())).into();
        Container { name: name.to_owned(), labels, ..Container::default() }
    }

    #[test]
    fn ports_stay_shut_for_any_replica_until_the_agent_opens_them() {
        let first = replica("shop-db-1", "true");
        let open = PodRules::new(VirtualIpRange::default(), "mesh");
        let shut = PodRules { inbound: first.inbound_rules([3306].into()), ..open.clone() };

        let saved = ShutPorts::default().updated([(&first, &shut)].into_iter()).updated(std::iter::empty());
        assert_eq!(saved.capture(&replica("shop-db-2", "true")).unwrap().rules, shut);
        assert_eq!(saved.capture(&replica("shop-db-1", "false")), None);
        assert_eq!(saved.updated([(&first, &open)].into_iter()).capture(&first), None);
    }
}
