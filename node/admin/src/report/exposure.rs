//! The gaps in a host's protection, for `starling check --production`.

use serde::{Deserialize, Serialize};
use starling_proto::ServiceName;

/// The ways around the mesh's protection on one host.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ExposureReport {
    /// The CA directory of `starling init`, if it is still on this host.
    pub ca_directory: Option<String>,
    /// Ports of local services that other hosts can reach directly.
    pub open_ports: Vec<OpenPortReport>,
    /// The certificate that the host uses names all services. Gossip may know a newer one.
    pub may_run_any_service: bool,
}

/// A port that is neither bound to loopback nor shut.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct OpenPortReport {
    /// The service behind it.
    pub service: ServiceName,
    /// The port of its program.
    pub port: u16,
}
