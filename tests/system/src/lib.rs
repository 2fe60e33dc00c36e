//! Fault and load tests with real processes on hosts in network namespaces, and a simulator.
//!
//! Test harness:
//!
//! - [`Net`], [`Partition`]: hosts on one bridge, and network partitions
//! - [`Host`], [`Program`], [`Process`]: commands on a host
//! - [`MeshPlan`], [`MeshOfHosts`]: a mesh with one agent per host
//! - [`OpenLoop`]: load with even or Poisson arrivals
//! - [`backend`]: servers with a known capacity and injectable faults
//! - [`carrier`]: two hosts between which UDP is blocked
//! - [`bare_engine`]: a member without an agent
//! - [`binary`]: the programs under test
//!
//! Each other public module is the subcommand of `starling-testbed` with the same name.
//!
//! A holder process keeps the namespaces of a host. It kills all processes in them when the [`Net`] is dropped or its process
//! dies, even by SIGKILL. The namespaces have no names, so runs do not collide and leave nothing behind.

pub mod backend;
pub mod binary;
pub mod carrier;
pub mod changes;
pub mod churn;
mod engine;
pub mod first_byte;
pub mod fleet;
pub mod goodput;
pub mod large_mesh;
mod load;
mod loopback;
mod mesh;
pub mod prequal;
pub mod quotas;
pub mod reach;
pub mod roll;
pub mod routes;
pub mod storm;
pub mod upgrade;
mod usage;

pub use engine::bare_engine;
pub use load::{Failure, LoadPhase, OpenLoop, Record, Report, RunningLoad};
pub use mesh::{MeshOfHosts, MeshPlan};
pub use starling_launcher::{Host, HostsError, Net, NodeConfig, Output, Partition, Process, Program, wait_until};

/// Prints a Markdown table, or its rows as JSON.
fn print_table<T: std::fmt::Display + serde::Serialize>(
    header: &str,
    rows: &[T],
    json: bool,
) -> serde_json::Result<()> {
    if json {
        println!("{}", serde_json::to_string_pretty(rows)?);
    } else {
        println!("{}", rows.iter().fold(header.to_owned(), |table, row| format!("{table}\n{row}")));
    }
    Ok(())
}
