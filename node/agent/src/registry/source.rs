//! The sources of instances.

use std::collections::BTreeMap;

use super::instance::Instance;

/// The origin of a group of instances.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum InstanceSource {
    /// `[[service]]` and `[[egress]]`.
    Configuration,
    /// `starling register`.
    Registration,
    /// Pods and exported Services.
    Kubernetes,
    /// Labelled containers of Docker and Podman.
    Containers,
    /// Services that a gateway imports from linked meshes.
    Links,
}

/// All instances of some sources. Within one update, an instance changes its source without a gap.
pub(crate) type Update = BTreeMap<InstanceSource, Vec<Instance>>;
