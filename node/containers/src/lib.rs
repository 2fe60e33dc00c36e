//! The connector, `starling containers`: the only process that talks to Docker and Podman (decision 85).
//!
//! It reports labelled containers to the agent, installs the rules that the agent asks for, and passes it sockets in the
//! containers' network namespaces. The agent decides what the labels mean, and needs no privileges.

mod capture;
mod channel;
mod connector;
mod container;
mod engine;
mod fallback;
mod known;
mod logs;
mod mounts;
mod projects;
mod protocol;
mod service_name;
mod shut_ports;
mod systemd;
mod watcher;

pub use channel::Channel;
pub use connector::{release, run};
pub use container::{Container, ContainerKey, Exit, LABEL_PREFIX, Lifecycle, Network, NetworkNames};
pub use known::known_containers;
pub use projects::{Project, Projects};
pub use protocol::{
    DIRECTORY, EngineState, ExcludedServices, Inventory, Report, Request, WantedCapture, log_file, socket_path,
};
pub use service_name::as_label;
pub use shut_ports::STATE_DIRECTORY;
pub use watcher::EngineSocket;
