//! The `starling` program: re-exports for its tests. `starling-cli` has the commands, `starling-agent` the running node.

pub use starling_admin as admin;
pub use starling_agent as app;
pub use starling_agent::watchdog;
pub use starling_cli as cli;
pub use starling_cli::keyring;
pub use starling_config as config;
pub use starling_host::{capture, dns};
pub use starling_telemetry as telemetry;
