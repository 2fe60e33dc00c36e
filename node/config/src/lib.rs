//! The configuration: files, environment variables and flags become a [`Config`], or all their errors.
//!
//! [`load`] reads `starling.toml`, then `conf.d/*.toml` in the same directory, then `STARLING_*` from the environment, then `--set`
//! flags. A later source overrides an earlier one; `[[service]]`, `[[listener]]` and so on of all files are combined. An error names the file, the
//! line, the key, the cause and a hint, and all errors are reported at once.
//!
//! To add a key, add a row to the key table in `agent.rs`, `service.rs`, `route.rs` or `edge.rs`; `schema.rs` describes the rows.

mod acme;
mod agent;
mod checks;
mod config;
mod edge;
mod health;
mod host;
mod hosts_entry;
pub mod ingress;
mod loaded;
mod long_poll;
mod otlp;
mod port_sources;
mod ports;
mod problem;
mod raw;
mod read;
mod route;
mod schema;
mod service;
mod source_address;
mod sources;
pub mod suggest;

pub use acme::{Acme, Claimant};
pub use agent::{
    AccessLog, Account, Admin, Capture, Defaults, Dns, Identity, Limits, Listen, Log, MAX_HEADER_FIELDS, Mesh,
    Namespace, Node, Pods, Proxy, Quota, Telemetry, UnknownDestination, parse_seed,
};
pub use config::Config;
pub use edge::{Egress, HostPort, Ingress};
pub use health::{Health, Probe, probe_keys};
pub use host::Host;
pub use loaded::{Loaded, load, read_service};
pub use long_poll::{LongPoll, LongPolls};
pub use otlp::{Collector, Otlp, OtlpProtocol, Signal};
pub use ports::ServicePort;
pub use problem::{ConfigError, ConfigProblem, Key, Location, SetValue, Source, without_secrets};
pub use route::status_codes;
pub use schema::KeyChanges;
pub use service::{Listener, Service, User};
pub use source_address::SourceAddress;
pub use sources::Sources;
pub use starling_proto::Seed;

/// Defaults that other crates need, too. All others are in the key table.
pub mod default {
    /// Path of the main file in the packages.
    pub const FILE: &str = "/etc/starling/starling.toml";
    /// A file beside the main file, and read before it. It keeps the `dns.vip_range` of a new host if `conf.d` is purged.
    pub const VIP_RANGE_COPY: &str = "vip-range.toml";
    /// The CA directory of `starling init`.
    pub const CA_DIR: &str = "/var/lib/starling-ca";
    /// `node.data_dir`
    pub const DATA_DIR: &str = "/var/lib/starling";
    /// `identity.dir`
    pub const IDENTITY_DIR: &str = "/etc/starling/identity";
    /// `admin.socket`. `/run` is emptied at boot, so that a socket there is never older than the boot.
    pub const ADMIN_SOCKET: &str = "/run/starling/admin.sock";
    /// `mesh.gossip_port`: the port that users of serf and memberlist have open already.
    pub const GOSSIP_PORT: u16 = 7946;
    /// `mesh.quic_port`
    pub const QUIC_PORT: u16 = 7947;
    /// `dns.suffix`
    pub use starling_proto::DNS_SUFFIX;
}

#[cfg(test)]
mod tests;
