//! Follows the logs of a host's programs, keeps them in rotated zstd files within a budget, and searches them.
//!
//! All times are Unix milliseconds. All I/O blocks. Lines are joined to entries when they are stored, and parsed when they
//! are searched.

mod access;
mod container;
mod entry;
mod files;
mod follow;
mod journal;
mod line;
mod problem;
#[cfg(feature = "raw")]
pub mod raw;
mod records;

pub use follow::{Logs, LogsStatus, ServiceLog, Source};
pub use line::{Level, Line, Pattern};
pub use problem::LogProblem;
pub use records::{Found, Query};
