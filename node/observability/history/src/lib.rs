//! The last hour of a node and of its mesh. No I/O and no clock: times are parameters.
//!
//! Each node feeds its [`History`] once a second. Any node sends a [`Query`] to all members, and merges their
//! [`Report`]s into a [`Mesh`], from which it derives statistics and [`MeshProblem`]s.
//! [`Span`]s are single requests, of which a [`Trace`] is made.
//!
//! A route, in `RouteId` and `RouteReport`, is the traffic from one service to another through one node, in one direction.

mod attempts;
mod breakdown;
mod canary;
mod comparison;
pub mod counts;
mod diagnosis;
mod endpoint_id;
mod faults;
mod links;
mod mesh;
mod message;
mod node_history;
mod path_comparison;
mod quotas;
mod span;
mod states;
pub mod testing;
mod text;
mod timeline;
mod traffic_stats;
mod waterfall;
mod windows;

pub use attempts::{AttemptsReport, EndpointAttempts};
pub use breakdown::{BreakdownReport, BreakdownRow, Breakdowns, Dimension};
pub use canary::{CanaryJudge, Criteria, Verdict};
pub use comparison::Tolerance;
pub use counts::Counts;
pub use diagnosis::Diagnosis;
pub use diagnosis::problem::{Cause, Evidence, FAILING_SHARE, Finding, MeshProblem, Severity, Step};
pub use endpoint_id::EndpointId;
pub use faults::{FaultState, FaultsReport};
pub use links::{
    GatewayReport, GatewayStatus, LinkProblem, LinkReport, LinkState, LinkedService, NodeLinks, listed_imports,
};
pub use mesh::{
    Call, CallStats, Catalog, Endpoint, EventReport, EventsReport, InjectedFault, Member, MemberState, Mesh, Missing,
    MissingReason, NodeState, Program, Response, RouteBackend, RouteRule, Service, StatsReport, Traffic,
    add_unreported,
};
pub use message::{
    ALL, BackendCount, Ejection, Event, EventKind, FailedAttempts, FaultCount, Frame, HangingCalls, Instance,
    NodeBreakdown, OTHER, Pair, Query, QuotaQuery, RecentPath, Report, RouteCounts, RouteId, RouteReport, Run, Series,
    SeriesQuery, TcpReport, TimelineQuery, TimelineRange, UNKNOWN,
};
pub use node_history::{EndpointHistory, History, Sample};
pub use path_comparison::{PathCounts, VersionPaths};
pub use quotas::{CallersReport, KeyView, LimitView, NodeView, UsageReport};
pub use span::{
    AttemptRef, FailedAttempt, MAX_ATTEMPTS, Span, SpanDirection, SpanFilter, SpanKind, SpanRef, SpanVerdict,
    StatusPattern,
};
pub use timeline::{MAX_HANGING_GROUPS, NodeTimeline, TimelineReport};
pub use traffic_stats::TrafficStats;
pub use waterfall::{ClockCorrection, Trace, TraceRow, TraceSummary};
pub use windows::{BUCKET, HOUR, MINUTE};
