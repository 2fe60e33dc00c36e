//! Per-request decisions: choice of the endpoint, deadlines, retries and load shedding.
//!
//! No sockets, no clock and no randomness of its own: `now` and a random generator are passed in, so that a run can be
//! replayed from its seed. The generator is any [`rand::Rng`]; each worker thread owns a small one, such as
//! `rand::rngs::SmallRng`.
//!
//! On the client's node:
//! 1. [`Deadline`] limits the time, [`Clusters`] returns the [`Cluster`] of the service, and its [`RetryBudget`] counts
//!    the request
//! 2. [`Cluster::pick`] chooses an endpoint and returns a [`Pick`], which counts the request as in flight until it is
//!    dropped
//! 3. [`Pick::on_outcome`] records the result
//! 4. after a failure, [`recovery`] says whether to retry, wait, fail over or give up
//!
//! On the server's node, [`ConcurrencyLimiter`] admits or sheds a request by [`Priority`](starling_proto::Priority) and
//! deadline, and [`HealthChecker`] decides whether a local instance is published. Callers whose requests are shed often
//! throttle themselves ([`ClientThrottle`]).
//!
//! State that worker threads share ([`EndpointStats`], [`RetryBudget`], [`ConcurrencyLimiter`], [`ClientThrottle`])
//! consists of atomics. [`Clusters`] is immutable and replaced as a whole when the services change.

mod aperture;
mod circuit_breaker;
mod client_throttle;
mod cluster;
mod clusters;
#[cfg(all(test, feature = "shuttle"))]
mod concurrency_tests;
mod deadline;
mod endpoint_stats;
mod entry;
mod health_check;
mod load_balancing;
mod load_meter;
mod load_shedding;
mod locality;
mod outcome;
mod peak_ewma;
pub mod recovery;
mod retry_budget;
mod retry_policy;
mod retry_state;
mod route_policy;
mod service_stats;
mod session_affinity;
mod sliding_window;
mod sync;
#[cfg(test)]
mod testing;

pub use circuit_breaker::{
    CircuitBreakerPolicy, CircuitBreakerState, MAX_REMOTE_TRIPS, MIN_REQUESTS_FOR_OUTLIER,
    MIN_REQUESTS_FOR_SUCCESS_RATE, OUTLIER_MARGIN_PERCENT, REMOTE_TRIP_TTL, RemoteTripOutcome, Trip,
};
pub use client_throttle::ClientThrottle;
pub use cluster::{Availability, Cluster, MAX_EJECTION_PERCENT, MIN_HEALTHY_PERCENT, PinError, Versions};
pub use clusters::Clusters;
pub use deadline::{
    DEFAULT_DEADLINE, Deadline, FAILOVER_CONNECT_TIMEOUT, TimeoutError, parse_grpc_timeout, parse_timeout,
};
pub use endpoint_stats::{EndpointStats, LOAD_REPORT_TTL, StatsSnapshot};
pub use entry::{Entry, Pick, PickError};
pub use health_check::{CheckOutcome, HealthAction, HealthCheckPolicy, HealthChecker};
pub use load_balancing::{Explanation, LastLoadReport, PickOptions, Reachability};
pub use load_meter::LoadMeter;
pub use load_shedding::{ConcurrencyLimit, ConcurrencyLimiter, ConcurrencyPermit, InvalidLimit, LoadShed};
pub use outcome::Outcome;
pub use peak_ewma::{LATENCY_DECAY, MAX_PENALTY, MIN_PENALTY, PENALTY_DURATION};
pub use retry_budget::{DEFAULT_RETRY_PERCENT, DownstreamRetryRate, MIN_RETRIES_PER_SECOND, RetryBudget};
pub use retry_policy::{
    FailureCause, MAX_ATTEMPTS, MAX_BACKOFF, MIN_BACKOFF, NoRetryReason, RetryContext, RetryDecision, RetryPolicy,
    is_safe,
};
pub use retry_state::{FailedAttempt, RetryState};
pub use route_policy::{RoutePolicy, SLOW_START, retry_on};
pub use session_affinity::{KeyHash, Session, endpoint_tag};
pub use sliding_window::Timeline;
