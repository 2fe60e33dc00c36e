//! Connections that reach the pods of a node agent around the mesh.

use std::fmt;
use std::net::IpAddr;

use jiff::Timestamp;
use serde::{Deserialize, Serialize};
use starling_proto::{DirectResult, PortGuard, ServiceName};

/// The direct callers of the last hour.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct DirectCallsReport {
    /// Start of the node agent; missing on other nodes.
    pub since: Option<Timestamp>,
    /// Whether callers may be missing.
    pub incomplete: bool,
    /// Only calls to ports that a policy can block.
    pub calls: Vec<DirectCallReport>,
}

/// The direct connections of one caller to one port of a service's pods.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct DirectCallReport {
    /// The first service of the called pods.
    pub dst: ServiceName,
    /// Port of the pods.
    pub port: u16,
    /// `tcp`, `udp` or `sctp`.
    pub protocol: String,
    /// A policy for any of these services blocks the port.
    pub guards: Vec<PortGuard>,
    /// Source address; missing for the sum of further callers.
    pub address: Option<IpAddr>,
    /// `NAMESPACE/NAME` of the pod with that address, if known.
    pub pod: Option<String>,
    /// Whether a connection is open.
    pub open: bool,
    /// Result of the most recent connection.
    pub result: DirectResult,
    /// Time of the most recent packet or open connection.
    pub last: Timestamp,
    /// How to keep the caller working under a policy.
    pub hint: String,
}

impl DirectCallReport {
    /// The calling pod, or else its address.
    pub fn caller(&self) -> String {
        let address = || self.address.map_or_else(|| "others".to_owned(), |address| address.to_string());
        self.pod.clone().unwrap_or_else(address)
    }
}

impl fmt::Display for DirectCallReport {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} -> {} ({}/{})", self.caller(), self.dst, self.port, self.protocol)
    }
}
