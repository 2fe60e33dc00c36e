//! The interface between the server and the node.

use std::sync::Arc;

use async_trait::async_trait;
use bytes::Bytes;
use starling_admin::{
    CallsReport, CheckReport, DocumentsPart, DocumentsReport, EndpointReport, EnrollerReport, ExposureReport,
    ForceLeaveError, Found, GroupKeyReport, HomeReport, IdentityReport, KeyringError, KeyringReport, LogLine,
    LogsQuery, MemberReport, MembersReport, MissingMemberReport, PodReport, RefusedDocument, ReloadError, ReloadReport,
    RemoteError, RemoteRequest, RemoteResponse, RenewalError, RequestsQuery, RouteStatReport, SeenCertificateReport,
    ServiceChange, ServiceReport, StatusReport, TokenReport, WhyReport,
};
use starling_history::{NodeBreakdown, Span, VersionPaths};
use starling_proto::ServiceName;

use crate::mesh_view::MeshView;
use crate::prometheus::Inventory;

/// The node behind the admin API. Methods that are not `async` must not block.
#[async_trait]
pub trait Source: Send + Sync {
    /// Summary of the node and its mesh. The caller fills in `not_ready` from [`Source::ready`].
    fn status(&self) -> StatusReport;
    /// All members including this node, sorted by name.
    fn members(&self) -> Vec<MemberReport>;
    /// Waits until the version of the member list differs from `after`, or for a timeout. Then returns the list.
    async fn members_after(&self, after: Option<u64>) -> MembersReport;
    /// All services that have instances, sorted by name.
    fn services(&self) -> Vec<ServiceReport>;
    /// Like [`Self::services`], but also with the services that only a route defines.
    fn services_with_routed(&self) -> Vec<ServiceReport> {
        self.services()
    }
    /// The pods that are served at all their ports.
    fn pods(&self) -> Vec<PodReport> {
        Vec::new()
    }
    /// Waits for a service while the node is still loading the catalog.
    async fn wait_while_loading(&self, _service: &ServiceName) {}
    /// Route settings and endpoints of a service; `None` if it is unknown.
    fn why(&self, service: &ServiceName) -> Option<WhyReport>;
    /// The endpoints of a service; `None` if it is unknown.
    fn endpoints(&self, service: &ServiceName) -> Option<Vec<EndpointReport>>;
    /// All members and instances. The error says why the catalog is not complete.
    async fn inventory(&self) -> Result<Inventory, String>;
    /// Statistics of the traffic through this node.
    fn routes(&self) -> Vec<RouteStatReport>;
    /// Calls of the last hour.
    fn calls(&self) -> CallsReport;
    /// The history of the whole mesh.
    fn mesh_view(&self) -> Arc<MeshView>;
    /// Searches the recent requests and the kept traces of this node.
    async fn requests(&self, query: RequestsQuery) -> Found<Span>;
    /// The requests to a service in the last seconds by path: those that this node has sent, and those that it has received.
    fn paths(&self, _service: &ServiceName, _seconds: u64) -> Vec<NodeBreakdown> {
        Vec::new()
    }
    /// The attempts that the local instances of a service have received in the last seconds.
    fn version_paths(&self, _service: &ServiceName, _seconds: u64) -> Vec<VersionPaths> {
        Vec::new()
    }
    /// Searches the log lines of this node.
    async fn logs(&self, query: LogsQuery) -> Found<LogLine>;
    /// Forwards an administrator's request to the member with this name or id.
    async fn read_remote(&self, member: &str, request: RemoteRequest) -> Result<RemoteResponse, RemoteError>;
    /// All metrics, in the text format of Prometheus or of `OpenMetrics`.
    fn metrics(&self, is_open_metrics: bool) -> String;
    /// Checks host, node and mesh. Probes other nodes, which takes a few seconds.
    async fn check(&self) -> Vec<CheckReport>;
    /// Announces that a down member will not return. It then counts as left, or with `prune` is removed from the list.
    /// `member` is its name or id.
    async fn force_leave(&self, member: &str, prune: bool) -> Result<MemberReport, ForceLeaveError>;
    /// The group keys, and which members have them.
    async fn keyring(&self) -> Result<KeyringReport, KeyringError>;
    /// The secret group keys with their epochs. Only for clients that may read the node's files.
    async fn group_keys(&self) -> Result<Vec<GroupKeyReport>, KeyringError>;
    /// Applies and publishes a change of the group keys, an encoded `mesh.v1.KeyringState`.
    async fn change_keyring(&self, state: Bytes) -> Result<KeyringReport, KeyringError>;
    /// The certificate of this node.
    fn identity(&self) -> IdentityReport;
    /// Renews the certificate now. After an error, the current one stays in use.
    async fn renew(&self) -> Result<IdentityReport, RenewalError>;
    /// Creates the key of an enroller, unless the node has one.
    async fn prepare_enroller(&self) -> Result<EnrollerReport, String> {
        Err("this node cannot become an enroller".to_owned())
    }
    /// The gaps in the mesh's protection on this host.
    fn exposure(&self) -> ExposureReport {
        ExposureReport::default()
    }
    /// The homes of the services, and their held instances.
    fn homes(&self) -> Vec<HomeReport> {
        Vec::new()
    }
    /// The members of the last run that have not returned since the start.
    async fn missing_members(&self) -> Vec<MissingMemberReport> {
        Vec::new()
    }
    /// Used join tokens, as all enrollers report them.
    async fn tokens(&self) -> Vec<TokenReport>;
    /// The signed documents.
    fn documents(&self, part: DocumentsPart) -> DocumentsReport;
    /// Certificates of members, also of former ones.
    fn seen_certificates(&self) -> Vec<SeenCertificateReport>;
    /// Adds signed documents, one per line in Base64. They are in effect here on return, and propagate to the other
    /// members. If one is refused, the others are still added.
    async fn add_documents(&self, text: &str, part: DocumentsPart) -> Result<DocumentsReport, RefusedDocument>;
    /// Reloads the configuration, and returns once it is in effect. An error changes nothing.
    async fn reload(&self) -> Result<ReloadReport, ReloadError>;
    /// Changes the services of this node, and returns once its own programs see the change.
    async fn change_services(&self, change: ServiceChange) -> Result<ReloadReport, ReloadError>;
    /// Whether the gossip loop is running. The error describes what is blocked.
    fn live(&self) -> Result<(), String>;
    /// Whether the node has its identity and listeners and has joined, has no seeds, or has timed out waiting for them.
    /// The error describes what is missing.
    fn ready(&self) -> Result<(), String>;
}
