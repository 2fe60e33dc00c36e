//! Quotas: one rate limit or amount for all instances of a service. Each node decides alone, from its own counts and the
//! last reports of the others. No I/O and no clock: times and the random seed are parameters.
//!
//! - [`Quota`]: the signed document, with its [`Limit`]s
//! - [`Quotas`]: all quotas of a node; [`ServiceQuota`]: those of one service, which admit or refuse each request
//! - [`Exchange`]: finds the other nodes that enforce a quota or keep its counts, and builds the reports for them
//!
//! `docs/internals/quotas.md` describes the rules.

mod counter;
mod counters;
mod document;
mod exchange;
mod gateway;
mod key;
mod meter;
mod registry;
mod request;
mod service;
#[cfg(test)]
mod simulation;
mod terms;
#[cfg(test)]
mod tests;
mod window;

pub use counters::{MAX_COUNTERS, QuotaResult};
pub use document::{Allotment, Limit, QUOTA_KIND, Quota, QuotaBody, predecessors};
pub use exchange::{Exchange, Member, RejectedReport};
pub use gateway::Descriptor;
pub use key::Attribute;
pub use meter::{STEP, max_minute_mean, max_of_amount, max_per_second};
pub use registry::{LimitMetrics, Quotas};
pub use request::Request;
pub use service::{Admission, Receipt, Refusal, ServiceQuota, Status};
pub use window::Per;
