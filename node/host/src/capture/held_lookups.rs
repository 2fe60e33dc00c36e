//! Lets a container look up the Compose name of another host before it is captured (decision 85). The host drops the query that
//! the engine cannot answer, so the resolver repeats it, and by then the container has its rules.

use std::collections::BTreeSet;
use std::io;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use super::pod::name_match;
use super::table::HELD;

/// The names whose queries the host drops, each with its final dot.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct HeldLookups {
    /// Compose names. The engines forward them from the bridge, or as root from the host.
    pub aliases: BTreeSet<String>,
    /// Mesh names. Only the servers of other machines do not know them.
    pub mesh_names: BTreeSet<String>,
}

impl HeldLookups {
    /// The rules have no effect after this time, so that they end even if the connector does.
    pub const LIFETIME: Duration = Duration::from_secs(10);

    /// Replaces the rules. Without names, no table remains.
    pub fn install(&self) -> io::Result<()> {
        if *self == Self::default() {
            return HELD.remove();
        }

        let drops = |names: &BTreeSet<String>| {
            names.iter().map(|name| format!("{}drop", name_match(name, 0))).collect::<Vec<_>>().join("; ")
        };
        let is_query = "meta nfproto @active udp dport 53";
        let content = format!(
            "
  set active {{ type nf_proto; flags timeout; timeout {lifetime}s; elements = {{ ipv4, ipv6 }}; }}
  chain aliases {{ {aliases}
  }}
  chain mesh_names {{ {mesh_names}
  }}
  chain from_containers {{
    type filter hook prerouting priority -300; policy accept;
    {is_query} meta iifkind \"bridge\" jump aliases
    {is_query} meta iifkind \"bridge\" fib daddr type != local jump mesh_names
  }}
  chain from_engines {{
    type filter hook output priority -310; policy accept;
    {is_query} meta skuid 0 jump aliases
  }}",
            lifetime = Self::LIFETIME.as_secs(),
            aliases = drops(&self.aliases),
            mesh_names = drops(&self.mesh_names),
        );
        HELD.replace(&content).map(drop)
    }
}
