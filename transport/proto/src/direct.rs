//! Policies for direct connections. A direct connection bypasses the mesh on its way to a pod, so its client has no
//! identity.

use serde::{Deserialize, Serialize};

use crate::{Protocol, ServiceName};

/// A service whose policies block direct connections to a port of a pod.
#[derive(Debug, Clone, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct PortGuard {
    /// The service.
    pub service: ServiceName,
    /// The protocol of the port; `None` if the port is the service's default port.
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
