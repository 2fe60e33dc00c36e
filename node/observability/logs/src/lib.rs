//! Follows the logs of a host's programs, keeps them in rotated zstd files within a budget, and searches them.
//!
//! Times are Unix milliseconds. All I/O blocks. Lines are joined to entries when they are stored, and parsed when they
//! are searched.

mod access;
mod block;
mod container;
mod context;
mod entry;
mod files;
mod follow;
mod journal;
mod line;
mod newest;
mod parse_error;
mod position;
mod query;
#[cfg(feature = "raw")]
pub mod raw;
mod records;
mod search;
mod snapshot;

pub use context::MAX_CONTEXT;
pub use follow::{Logs, LogsStatus, ServiceLog, Source};
pub use line::{Level, Line, Pattern};
pub use newest::Newest;
pub use parse_error::ParseError;
pub use position::Position;
pub use query::Query;
pub use search::Found;
