//! Starling in Kubernetes. None of these parts is needed to carry a request of a running pod, except the node agent's
//! proxy and the gateway's connections.
//!
//! - `node_agent`: serves the labelled pods of one node; [`cni`] holds new pods back until it has captured them
//! - [`lifecycle`]: the node agent's process, from the takeover to its exit or standby
//! - [`sidecar`]: adds an agent to a pod; [`webhook`] does that when the pod is created
//! - [`gateway`]: lets pods outside the mesh call its services
//! - [`access`]: lets the command line reach an agent with a kubeconfig
//! - [`controller`]: signs and publishes the routes, policies, quotas and homes that are Kubernetes resources
//! - [`cleanup`]: cleans the nodes after an uninstall
//! - [`bootstrap`]: creates a mesh for a cluster without seeds; [`backup`] keeps its documents in the cluster
//! - [`preview`]: predicts the effect of labelling a namespace

pub mod access;
mod addresses;
mod agent_pods;
mod api;
pub mod backup;
pub mod bootstrap;
pub mod cleanup;
pub mod cni;
pub mod controller;
mod direct;
pub mod gateway;
mod ignored_annotations;
pub mod lifecycle;
mod network_policy;
mod node_agent;
mod node_socket;
mod objects;
mod plan;
mod pods;
pub mod preview;
mod refused_resources;
mod route_backends;
mod secret_seed;
mod settings;
pub mod sidecar;
pub mod webhook;

use std::fs::Permissions;
use std::io;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;

use starling_proto::atomic_file::{self, Draft};

pub use self::network_policy::NetworkPolicyMode;
pub use self::settings::Settings;

/// Replaces a file atomically, with exactly this mode whatever the umask is.
fn replace_file(path: &Path, content: &[u8], mode: u32) -> io::Result<()> {
    let draft = Draft::new(path, atomic_file::PRIVATE)?;
    draft.file().set_permissions(Permissions::from_mode(mode))?;
    draft.replace(content)
}
