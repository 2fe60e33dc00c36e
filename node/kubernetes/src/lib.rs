//! Starling in Kubernetes. None of these parts is needed to carry a request of a running pod, except the node agent's
//! proxy and the gateway's connections.
//!
//! - [`node_agent`]: serves the labelled pods of one node; [`cni`] holds new pods back until it has captured them
//! - [`lifecycle`]: the node agent's process, from the takeover to its exit or standby
//! - [`sidecar`]: adds an agent to a pod; [`webhook`] does that when the pod is created
//! - [`gateway`]: lets pods outside the mesh call its services
//! - [`bootstrap`]: creates a mesh for a cluster without seeds

mod api;
pub mod bootstrap;
pub mod cni;
pub mod gateway;
pub mod lifecycle;
pub mod node_agent;
mod node_socket;
mod objects;
mod plan;
mod pods;
pub mod sidecar;
pub mod webhook;

use std::fs::Permissions;
use std::io::{self, Write};
use std::os::unix::fs::PermissionsExt;
use std::path::Path;

/// Replaces a file atomically. A running program cannot be overwritten, and the runtime may read at any moment.
fn replace_file(path: &Path, content: &[u8], mode: u32) -> io::Result<()> {
    let new = tempfile::Builder::new().prefix(".starling").tempfile_in(path.parent().unwrap_or(path));
    // Without the random name, so that a repeated error is logged once.
    let mut new = new.map_err(|error| error.kind())?;
    new.write_all(content)?;
    new.as_file().set_permissions(Permissions::from_mode(mode))?;
    new.as_file().sync_all()?;
    new.persist(path).map(drop).map_err(|failed| failed.error)
}
