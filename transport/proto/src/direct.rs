//! Policies for direct connections, which reach a pod around the mesh and have no identity.

use serde::{Deserialize, Serialize};

use crate::{Protocol, ServiceName};

/// A service whose policies block direct connections to a port of a pod.
#[derive(Debug, Clone, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct PortGuard {
    /// The service.
    pub service: ServiceName,
    /// Protocol of the port, unless it is the service's default port.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub further_port: Option<Protocol>,
}

crate::labels! {
    /// The effect of policies on a direct connection, in order of severity.
    #[derive(Serialize, Deserialize)]
    #[serde(rename_all = "kebab-case")]
    pub enum DirectResult {
        /// No policy protects the port.
        Allowed = "allowed",
        /// Only an audit protects the port.
        WouldDeny = "would-deny",
        /// The port is blocked.
        Denied = "denied",
    }
}
