//! The periods into which the history is divided.

/// Length of the history, in seconds.
pub const HOUR: u64 = 3_600;
/// Length of a bucket, in seconds.
pub const BUCKET: u64 = 10;
/// Number of single seconds that are kept.
pub const MINUTE: u64 = 60;
/// Length of [`RouteReport::recent`](crate::RouteReport::recent), in seconds.
pub(crate) const RECENT: u64 = 10;
