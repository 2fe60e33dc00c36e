//! The chart values that both the node agents and the webhook get as flags.

use clap::{ArgAction, Args};

use crate::network_policy::{NetworkPolicyMode, PluginPolicyMode};

// No doc comment: clap would show it as the description of the command.
#[allow(missing_docs)]
#[derive(Debug, Clone, Copy, Args)]
pub struct Settings {
    /// Send calls to cluster IPs and pod IPs through the mesh
    #[arg(long, value_name = "BOOL", default_value_t = true, action = ArgAction::Set)]
    pub(crate) capture_addresses: bool,
    /// Apply network policies to calls through the mesh
    #[arg(long, value_name = "MODE", default_value = "enforce")]
    pub(crate) network_policies: NetworkPolicyMode,
    /// Effect of admin policies, and of the policies of Calico, Cilium and EKS, on the pods of node agents
    #[arg(long, value_name = "MODE", default_value = "restrict")]
    pub(crate) plugin_policies: PluginPolicyMode,
}

impl Default for Settings {
    fn default() -> Self {
        Self {
            capture_addresses: true,
            network_policies: NetworkPolicyMode::Enforce,
            plugin_policies: PluginPolicyMode::Restrict,
        }
    }
}

impl Settings {
    pub(crate) fn watches_plugin_policies(self) -> bool {
        self.network_policies != NetworkPolicyMode::Ignore && self.plugin_policies == PluginPolicyMode::Restrict
    }

    /// Whether a call needs an Allow rule where a plugin policy may apply.
    pub(crate) fn restricts_by_plugin_policies(self) -> bool {
        self.network_policies == NetworkPolicyMode::Enforce && self.plugin_policies == PluginPolicyMode::Restrict
    }
}
