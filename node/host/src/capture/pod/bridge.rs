//! Lets the rules of a container tell its agent from other programs of the host, which connect from the same address.

use std::collections::BTreeSet;
use std::io;
use std::net::Ipv4Addr;

use super::inbound::set;
use crate::capture::table::{BRIDGE, Fingerprint};
use crate::marks::{AGENT_TTL, DEFAULT_TTL};

/// The rules in the host's own network namespace. They keep other users from imitating the agent's TTL, and drop nothing.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct BridgeRules {
    /// All addresses of the captured containers.
    pub containers: BTreeSet<Ipv4Addr>,
    /// The user whose packets keep their TTL.
    pub agent_user: u32,
}

impl BridgeRules {
    /// Replaces the rules atomically. Without containers, no table remains.
    pub fn install(&self) -> io::Result<Option<Fingerprint>> {
        let Some(containers) = set(&self.containers) else {
            return BRIDGE.remove().map(|()| None);
        };

        let content = format!(
            "
  chain others {{
    type filter hook postrouting priority 300; policy accept;
    meta skuid {agent_user} accept
    ip daddr {containers} ip ttl {AGENT_TTL} ip ttl set {DEFAULT_TTL}
  }}",
            agent_user = self.agent_user
        );
        BRIDGE.replace(&content).map(Some)
    }
}
