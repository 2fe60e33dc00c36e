//! The last hour of a node and of its mesh. No I/O and no clock: times are parameters.
//!
//! Each node feeds its [`History`] once a second. Any node sends a [`Query`] to all members, and merges their
//! [`Report`]s into a [`Mesh`], from which it derives statistics, [`Problem`]s and the [`Page`]s of the dashboard.
//! [`Span`]s are single requests, of which a [`Trace`] is made.

mod charts;
pub mod counts;
mod diagnosis;
mod mesh;
mod message;
mod node_history;
mod page;
mod quotas;
mod span;
#[cfg(test)]
mod testing;
mod timeline;
mod waterfall;

pub use charts::Charts;
pub use counts::Counts;
pub use diagnosis::{Cause, FAILING_SHARE, Problem, Severity, Step};
pub use mesh::{
    CallStats, Catalog, Endpoint, EventReport, EventsReport, Member, Mesh, Missing, Response, Service, StatsReport,
    TrafficStats,
};
pub use message::{
    BackendCount, Event, EventKind, FailedAttempts, FaultCount, Frame, Instance, OTHER, Pair, Query, QuotaQuery,
    RecentPath, Report, RouteCounts, RouteId, RouteReport, Run, Series, SeriesQuery, TimelineQuery, TimelineRange,
    UNKNOWN,
};
pub use node_history::{HOUR, History, Sample};
pub use page::{
    BackendView, FaultState, FaultsReport, MAX_RULES, Page, PageQuery, RuleView, Selection, View, add_counts,
};
pub use quotas::{CallersReport, KeyView, LimitView, NodeView, UsageReport};
pub use span::{AttemptRef, FailedAttempt, MAX_ATTEMPTS, Span, SpanFilter, SpanKind, SpanRef, StatusPattern};
pub use timeline::{NodeTimeline, TimelineReport};
pub use waterfall::{ClockCorrection, Trace, TraceRow, TraceSummary};
