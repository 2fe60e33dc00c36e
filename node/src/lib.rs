//! The `starling` program: its command line, and re-exports for its tests. `starling-agent` has the running node.

#[cfg(feature = "bench")]
pub mod bench;
pub mod cli;
pub mod keyring;

pub use starling_admin as admin;
pub use starling_agent as app;
pub use starling_agent::watchdog;
pub use starling_config as config;
pub use starling_host::{capture, dns};
pub use starling_telemetry as telemetry;
