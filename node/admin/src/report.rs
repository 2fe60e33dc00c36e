//! Reports on the node, its members, services and traffic, and the messages that request them from another node. Their
//! JSON fields are a public interface.

pub(crate) mod direct;
pub(crate) mod exposure;
pub(crate) mod home;
pub(crate) mod identity;
pub(crate) mod service;
pub(crate) mod state;

use std::collections::BTreeMap;
use std::fmt;
use std::net::SocketAddr;

use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use bytes::Bytes;
use jiff::{Timestamp, Unit};
use serde::{Deserialize, Serialize, Serializer};
use starling_documents::{Signer, read_message};
use starling_proto::{Generation, MeshName, NodeId, ServiceName};

use self::direct::DirectCallsReport;
use self::identity::CertificateReport;
use self::service::EndpointReport;
use self::state::MemberState;

/// Rounds to whole seconds, which are easier to read.
fn seconds<S: Serializer>(time: &Timestamp, serializer: S) -> Result<S::Ok, S::Error> {
    time.round(Unit::Second).unwrap_or(*time).serialize(serializer)
}

/// `starling status`
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct StatusReport {
    /// This node.
    pub node: NodeReport,
    /// The agent's [protocol number](starling_proto::release::PROTOCOL); 0 from an agent of 0.5.0.
    #[serde(default)]
    pub protocol: u32,
    /// Trust domain of the mesh.
    pub mesh: String,
    /// Boot generation of the node.
    pub generation: Generation,
    /// Seconds since it started.
    pub uptime: u64,
    /// Why the node is not ready.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub not_ready: Option<String>,
    /// Number of members by state.
    pub members: BTreeMap<String, usize>,
    /// Service totals.
    pub services: ServiceTotals,
    /// Number of threads that serve traffic.
    pub shards: usize,
    /// The configured listeners.
    pub ways: Vec<ListenerReport>,
    /// Gossip's counters by name.
    pub gossip: BTreeMap<String, u64>,
    /// Connections between nodes.
    pub hop: HopReport,
    /// QUIC's counters by name.
    pub quic: BTreeMap<String, u64>,
    /// Rejected input of peers, by reason.
    pub rejected: BTreeMap<String, u64>,
    /// Expiry of the certificate.
    #[serde(serialize_with = "seconds")]
    pub certificate_expires: Timestamp,
    /// All ports that the agent holds.
    pub ports: Vec<u16>,
    /// Earlier processes of this node that finish their open calls, the oldest first.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub retired: Vec<RetiredReport>,
}
starling_proto::until_protocol!(6, "delete `serde(default)` of `StatusReport::protocol`");

/// A process from which a later one has taken over.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RetiredReport {
    /// Its version.
    pub version: String,
    /// Number of its requests and connections in progress.
    pub open_calls: u64,
}

/// Connections to and from other nodes.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct HopReport {
    /// Open connections by transport: `quic`, `tcp`.
    pub connections: BTreeMap<String, usize>,
    /// Names of the nodes that are reached over TCP only, because UDP is blocked.
    pub by_tcp: Vec<String>,
}

/// Name and address of a node.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeReport {
    /// Name of the node.
    pub name: String,
    /// Id of the node.
    pub id: NodeId,
    /// QUIC address, in the form of a seed.
    pub address: SocketAddr,
    /// UDP port for gossip.
    pub gossip_port: u16,
    /// Zone; empty if unset.
    pub zone: String,
    /// Software version.
    pub version: String,
}

/// Service totals of a node.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ServiceTotals {
    /// Services of this node.
    pub offered: Vec<ServiceName>,
    /// Number of services in the mesh.
    pub known: usize,
    /// Number of their endpoints.
    pub endpoints: usize,
}

/// A listener, such as `dns.listen` or `proxy.http`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ListenerReport {
    /// The key that configures it.
    pub name: String,
    /// Listen address.
    pub address: SocketAddr,
    /// `bound`, or the bind error.
    pub state: String,
}

/// Response for `starling members -w`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct MembersReport {
    /// Increases when a member joins, changes (except for its load) or is removed. Starts at 0 with the agent.
    pub version: u64,
    /// All members, sorted by name.
    pub members: Vec<MemberReport>,
}

/// One line of `starling members`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct MemberReport {
    /// Name of the member.
    pub name: String,
    /// Id of the member.
    pub id: NodeId,
    /// QUIC address, in the form of a seed.
    pub address: SocketAddr,
    /// Zone; empty if unset.
    pub zone: String,
    /// State in the view of this node.
    pub state: MemberState,
    /// Boot generation.
    pub generation: Generation,
    /// When this node saw it enter that state.
    #[serde(serialize_with = "seconds")]
    pub since: Timestamp,
    /// Software version.
    pub version: String,
    /// The member's last reported load.
    pub load: LoadReport,
    /// The member is up but flapping, and only used if no other endpoint can serve.
    pub flaky: bool,
    /// Whether it is the reporting node.
    pub this: bool,
    /// The member's certificate.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub certificate: Option<CertificateReport>,
}

/// The load that a member reports.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct LoadReport {
    /// Requests in flight.
    pub in_flight: u32,
    /// CPU usage of its host, in thousandths of all cores.
    pub cpu_permille: u32,
    /// Overload level, 0 to 100.
    pub overload: u32,
    /// Number of its unhealthy instances.
    pub unhealthy: u32,
}

/// One line of `starling check`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct CheckReport {
    /// Stable name of the check, such as `clock`.
    pub check: String,
    /// The result.
    pub state: CheckState,
    /// The finding.
    pub found: String,
    /// Suggested action; empty if there is none.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub hint: String,
}

impl CheckReport {
    /// The hint of each result that shows that members refuse the key of this node.
    pub const REVOKED_HINT: &str = "to bring this host back, run `starling join --force` with a new token, and restart the agent; `starling unrevoke` undoes a mistake";

    /// A result with any state.
    pub fn new(check: &str, state: CheckState, found: impl Into<String>, hint: impl Into<String>) -> Self {
        Self { check: check.to_owned(), state, found: found.into(), hint: hint.into() }
    }

    /// A passed check, without a hint.
    pub fn ok(check: &str, found: impl Into<String>) -> Self {
        Self::new(check, CheckState::Ok, found, "")
    }

    /// A result that needs attention, although the mesh works.
    pub fn warning(check: &str, found: impl Into<String>, hint: impl Into<String>) -> Self {
        Self::new(check, CheckState::Warning, found, hint)
    }

    /// A result for something that does not work.
    pub fn failed(check: &str, found: impl Into<String>, hint: impl Into<String>) -> Self {
        Self::new(check, CheckState::Failed, found, hint)
    }
}

/// Result of a check.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum CheckState {
    /// The check passed.
    Ok,
    /// Needs attention, but the mesh works.
    Warning,
    /// Something does not work.
    Failed,
}

/// One line of `starling stat`: requests from one service to another through this node.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct RouteStatReport {
    /// `outbound`: from a local program; `inbound`: to a local program.
    pub direction: String,
    /// Calling service; empty if unknown.
    pub src: String,
    /// Called service.
    pub dst: String,
    /// Requests since the node started.
    pub requests: u64,
    /// Success rate, 0 to 1; missing without requests.
    pub success: Option<f64>,
    /// Requests per second in the last 10 s.
    pub rps: f64,
    /// Median latency of the last minute in seconds; missing without requests.
    pub p50: Option<f64>,
    /// 99th percentile latency of the last minute in seconds; missing without requests.
    pub p99: Option<f64>,
    /// Retries since the node started.
    pub retries: u64,
    /// TCP connections and UDP flows since the node started.
    pub connections: u64,
    /// TCP connections and UDP flows that are open now.
    pub open_connections: u64,
    /// Counts of the last minutes.
    pub recent: RecentReport,
}

/// Requests of the last minutes.
#[derive(Debug, Clone, Copy, Default, PartialEq, Serialize, Deserialize)]
pub struct RecentReport {
    /// Length of the period in seconds.
    pub seconds: u64,
    /// Number of requests.
    pub requests: u64,
    /// Success rate, 0 to 1; missing without requests.
    pub success: Option<f64>,
    /// Number of retries.
    pub retries: u64,
    /// New TCP connections and UDP flows.
    pub connections: u64,
}

/// Body of an error response.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ErrorResponse {
    /// The cause.
    pub error: String,
    /// Suggested action; empty if there is none.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub hint: String,
}

/// `starling why`: the route settings and endpoints that this node uses for a service.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct WhyReport {
    /// The service.
    pub service: ServiceName,
    /// The service's route settings.
    pub settings: Vec<SettingReport>,
    /// Requests of this node in the last ten seconds, without retries.
    pub requests: u64,
    /// Remaining retry budget.
    pub retries_left: u64,
    /// Panic mode: too many endpoints are excluded, so all are used.
    pub panics: bool,
    /// The service's endpoints.
    pub endpoints: Vec<EndpointReport>,
}

/// One setting of a route.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct SettingReport {
    /// Configuration key, such as `timeout`.
    pub setting: String,
    /// The value, in the syntax of the configuration.
    pub value: String,
    /// Origin of the value: `route` (this node's `[[route]]`), `service` (the service's nodes), `defaults` (this node's
    /// `[defaults]`), or `default`.
    pub from: String,
}

/// Calls that the services of a node have received.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct CallsReport {
    /// Start of the recording: an hour ago, or the start of the agent, unless it stopped cleanly before.
    pub since: Timestamp,
    /// Whether the node dropped calls for lack of space.
    pub incomplete: bool,
    /// The calls. Paths that differ only in numbers and ids count as one.
    pub calls: Vec<CallReport>,
    /// Connections to pods around the mesh.
    pub direct: DirectCallsReport,
}

/// One kind of call.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct CallReport {
    /// Called service.
    pub dst: ServiceName,
    /// Calling service; missing if unknown.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub src: Option<ServiceName>,
    /// Method; missing for TCP and UDP.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub method: Option<String>,
    /// Path, without query.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub path: String,
    /// Port of the service; missing if unknown.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub port: Option<u16>,
    /// The client named one instance, so no route applied.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub pinned: bool,
    /// Minute of the most recent call.
    pub last: Timestamp,
}

/// `starling reload`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReloadReport {
    /// The applied changes.
    pub changes: Vec<ChangeReport>,
    /// Keys whose new values only a restart of the agent applies.
    pub restart: Vec<String>,
    /// Valid but suspicious settings, as `starling validate` shows them.
    pub warnings: Vec<String>,
}

/// One change of a reload.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ChangeReport {
    /// `added`, `changed`, `removed` or `renewed`.
    pub change: String,
    /// Such as `service orders` or `log.level`.
    pub what: String,
}

impl ChangeReport {
    /// `change`: such as `added`. `what`: the changed object.
    pub fn new(change: &str, what: impl Into<String>) -> Self {
        Self { change: change.to_owned(), what: what.into() }
    }
}

impl fmt::Display for ChangeReport {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} {}", self.change, self.what)
    }
}

/// An instance of `starling register`: the keys of its `[[service]]`, without `name` and `instance`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(transparent)]
pub struct Registration(pub serde_json::Map<String, serde_json::Value>);

impl Registration {
    /// Maximum time for which one request waits for health checks. The admin API closes connections after 20 s.
    pub const MAX_CHECK_WAIT: std::time::Duration = std::time::Duration::from_secs(15);
}

/// A change of the services that a node offers.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ServiceChange {
    /// Adds or replaces an instance.
    Register(MeshName, Registration),
    /// Removes a registered instance.
    Deregister(MeshName),
    /// Marks all services as draining until the agent restarts.
    Drain,
}

/// Why a configuration was not applied. Nothing has changed.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ReloadError {
    /// The configuration has errors, each with file, key, cause and hint.
    #[error("{0}")]
    Refused(String),
    /// The service to remove is unknown.
    #[error("'{0}' is not registered at this node")]
    NotRegistered(MeshName),
    /// The replacement of a running instance is not ready.
    #[error("{address} does not pass its health check ({reason}); the previous instance still serves")]
    NotHealthy {
        /// Address of the new program.
        address: String,
        /// The last failure of the check.
        reason: String,
    },
    /// The node did not start from a file.
    #[error("this node was not started from a configuration file")]
    NoFile,
    /// The node is stopping.
    #[error("the node is stopping")]
    Stopped,
}

/// Why `force-leave` failed.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ForceLeaveError {
    /// No member has this name or id.
    #[error("no member is called '{0}'")]
    Unknown(String),
    /// The member is up.
    #[error("{name} is {state}: only members that are down can be removed")]
    Up {
        /// Name of the member.
        name: String,
        /// `alive` or `suspect`.
        state: MemberState,
    },
    /// Several down members have this name.
    #[error("{count} members that are down were called '{name}'")]
    Ambiguous {
        /// The name.
        name: String,
        /// Number of such members.
        count: usize,
    },
    /// The node is stopping.
    #[error("the node is stopping")]
    Stopped,
}

/// A request of an administrator to another node. Without a signature, the response is a nonce for it.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct RemoteRequest {
    /// Such as `/v1/status`.
    pub path: String,
    /// Nonce from the other node, in Base64.
    #[serde(default)]
    pub nonce: String,
    /// Public key of the administrator.
    #[serde(default)]
    pub key: String,
    /// Ed25519 signature, in Base64.
    #[serde(default)]
    pub signature: String,
}

/// Nonce that a signed request contains.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RemoteNonce {
    /// In Base64.
    pub nonce: String,
    /// Id of the other node.
    pub node: NodeId,
}

/// Response of another node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum RemoteResponse {
    /// Nonce for the signature that the node demands.
    Nonce(RemoteNonce),
    /// Status and body.
    Body(u16, Bytes),
}

/// Why another node did not respond.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum RemoteError {
    /// No member that is up has this name or id.
    #[error("no member that is up is called '{0}'")]
    Unknown(String),
    /// The node refuses the request.
    #[error("{node}: {reason}")]
    Refused {
        /// Name of the node.
        node: String,
        /// The reason.
        reason: String,
    },
    /// The node does not respond.
    #[error("{node} does not respond: {reason}")]
    Unreachable {
        /// Name of the node.
        node: String,
        /// The reason.
        reason: String,
    },
}

impl RemoteRequest {
    /// Signs a request. Returns `None` if the nonce is not valid Base64.
    #[must_use]
    pub fn sign(path: &str, nonce: &RemoteNonce, signer: &dyn Signer) -> Option<Self> {
        let message = read_message(&BASE64_STANDARD.decode(&nonce.nonce).ok()?, nonce.node, path);
        Some(Self {
            path: path.to_owned(),
            nonce: nonce.nonce.clone(),
            key: signer.public_key().to_string(),
            signature: BASE64_STANDARD.encode(signer.sign(&message)),
        })
    }
}
