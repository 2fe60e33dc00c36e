//! The admin API of a node: its reports and its client. The server is in `starling-admin-server`.

mod breakdown;
mod client;
mod fan_out;
mod releases;
mod report;
mod search;
mod tunnel;

pub use breakdown::{BREAKDOWN_PATH, BreakdownQuery, PATHS_PATH};
pub use client::{Client, ClientError, SharedSigner};
pub use fan_out::{FanOut, Timed};
pub use releases::{MemberRelease, Outdated, check_releases};
pub use report::direct::{DirectCallReport, DirectCallsReport};
pub use report::exposure::{ExposureReport, OpenPortReport};
pub use report::home::{HeldReport, HomeReport, HomeSource};
pub use report::identity::{
    CertificateReport, DocumentReport, DocumentsPart, DocumentsReport, EnrollerReport, GroupKeyReport, HolderReport,
    IdentityReport, KeyReportLine, KeyringError, KeyringReport, MissingMemberReport, RefusedDocument, RenewalError,
    SeenCertificateReport, TokenReport, TrialReport,
};
pub use report::service::{
    EndpointReport, InstancePortReport, PodReport, PortReport, ReportedLoad, ServiceReport, SiblingReport,
};
pub use report::state::{EndpointState, KeyState, MemberState};
pub use report::{
    CallReport, CallsReport, ChangeReport, CheckReport, CheckState, ErrorResponse, ForceLeaveError, HopReport,
    ListenerReport, LoadReport, MemberReport, MembersReport, NodeReport, RecentReport, Registration, ReloadError,
    ReloadReport, RemoteError, RemoteNonce, RemoteRequest, RemoteResponse, RetiredReport, RouteStatReport,
    ServiceChange, ServiceTotals, SettingReport, StatusReport, WhyReport,
};
pub use search::{
    Continuation, Cursors, Found, LOGS_PATH, LogKind, LogLine, LogPage, LogsQuery, MAX_FOUND, MeshFound, MeshSearch,
    REQUESTS_PATH, RequestsQuery, search_bounds,
};
pub use tunnel::ssh::{SshTarget, SshTunnel};
pub use tunnel::{Session, SharedSession, Tunnel, TunnelError, TunnelErrorKind, relay};
