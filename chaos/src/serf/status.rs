use std::collections::BTreeMap;

use serde::Deserialize;
use starling_launcher::Node;

/// What an agent says of itself, as far as it matters here.
#[derive(Debug, Default, Deserialize)]
pub(super) struct Status {
    /// How many members are in which state.
    members: BTreeMap<String, usize>,
    /// Gossip's counters.
    #[serde(default)]
    gossip: BTreeMap<String, u64>,
}

impl Status {
    pub(super) fn of(node: &Node) -> anyhow::Result<Self> {
        Ok(serde_json::from_str(&node.get("/v1/status")?)?)
    }

    pub(super) fn alive(&self) -> usize {
        self.members.get("alive").copied().unwrap_or(0)
    }

    pub(super) fn down(&self) -> usize {
        self.members.get("down").copied().unwrap_or(0)
    }

    pub(super) fn counter(&self, name: &str) -> u64 {
        self.gossip.get(name).copied().unwrap_or(0)
    }
}
