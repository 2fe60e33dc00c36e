//! Weather for a mesh: real processes on real hosts, each host a network namespace, and load that notices.
//!
//! - [`Net`]: hosts on one bridge; [`Cut`]: a partition that heals when dropped
//! - [`Host`], [`Process`], [`Program`]: what runs there, killed with the host
//! - [`OpenLoop`], [`Report`]: requests at a rate that does not wait for answers
//! - [`MeshOfHosts`], [`NodeConfig`]: a mesh of `starling` agents, a host each
//! - [`reach`]: what a mesh must reach on five hosts, with figures
//! - [`footprint`]: what a node costs its host
//! - [`churn`]: requests over connections that are opened, cut and half-closed at random, on loopback
//! - [`first_byte`]: how soon a service that speaks first is heard over a long path
//! - [`serf`]: a hundred real nodes beside as many agents of serf
//! - [`backend`]: servers of known capacity that fail as they are told
//! - [`goodput`]: what is answered in time while backends fail, beside other proxies
//! - [`storm`]: what retries make of a failing service at the end of a chain
//! - [`roll`]: every node and every backend restarted under load
//! - [`upgrade`]: a mesh of an older version with policies and enrollers, upgraded under load
//! - [`prequal`]: balances beside one another, under antagonists
//! - [`sim`]: a mesh of hundreds of engines on virtual time, with no process at all
//! - [`wait_until`]: a condition with a deadline; [`binary`]: the programs under test
//!
//! A host is a holder process in namespaces of its own. All that runs on the host is found by its network namespace,
//! and the holder ends it when the [`Net`] is dropped or its process dies, even by SIGKILL. Nothing has a name
//! on the machine outside, so runs never collide and nothing stays behind.

pub mod backend;
pub mod binary;
pub mod changes;
pub mod churn;
mod client;
pub mod first_byte;
pub mod footprint;
pub mod goodput;
mod host;
mod load;
mod mesh;
mod net;
mod pair;
pub mod prequal;
pub mod reach;
pub mod roll;
mod rows;
pub mod serf;
pub mod sim;
pub mod storm;
pub mod upgrade;
mod usage;

pub use host::{Host, Output, Program};
pub use load::{Failure, OpenLoop, Report, RunningLoad};
pub use mesh::{MeshOfHosts, MeshPlan};
pub use net::{Cut, HostsError, Net};
pub use starling_launcher::{NodeConfig, Process, wait_until};
