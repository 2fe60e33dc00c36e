//! Quotas: one rate limit or amount for all instances of a service. Each node decides alone, from its own figures and the
//! last reports of the others. No I/O and no clock: times and the random seed are parameters.
//!
//! - [`Quota`]: the signed document, with its [`Limit`]s
//! - [`Quotas`]: all quotas of a node; [`ServiceQuota`]: those of one service, which admit or refuse each request
//! - [`Exchange`]: finds the other nodes that enforce a quota, and builds the reports for them
//!
//! `docs/internals/quotas.md` describes the rules.

mod counters;
mod document;
mod exchange;
mod key;
mod meter;
mod registry;
mod service;
#[cfg(test)]
mod simulation;
#[cfg(test)]
mod tests;

pub use counters::{MAX_COUNTERS, QuotaResult};
pub use document::{Limit, Per, QUOTA_KIND, Quota, QuotaBody};
pub use exchange::{Exchange, Member, RejectedReport};
pub use key::Attribute;
pub use meter::{STEP, max_per_second};
pub use registry::{LimitMetrics, Quotas};
pub use service::{Admission, Descriptor, Refusal, Request, ServiceQuota, Status};
