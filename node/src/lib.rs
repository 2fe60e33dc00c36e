//! The node: what wires the rooms of the mesh together into one program.

pub mod app;
#[cfg(feature = "bench")]
pub mod bench;
pub mod cli;
mod hex;
pub mod keyring;
pub mod watchdog;

pub use starling_admin as admin;
pub use starling_config as config;
pub use starling_host::{capture, dns};
pub use starling_telemetry as telemetry;
