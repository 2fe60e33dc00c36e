//! Reads and validates the YAML or JSON files that administrators write: policies, routes, faults and quotas.
//!
//! [`read`] returns the [`Manifest`]s of a file, or all its errors with their lines. This crate prints nothing.

mod checks;
mod file;
mod known_names;
mod linkerd_route;
mod manifest;
mod normalize;
mod resource;
mod yaml;

pub use checks::{check_mode, check_replaced, services_of_allow, test_all};
pub use file::{read_kubernetes, read_one, read_yaml, refuse_file};
pub use known_names::KnownNames;
pub use linkerd_route::LinkerdRoute;
pub use manifest::{API_VERSION, Manifest, Metadata, REPLACE_REVISION, has_namespace, read, to_manifest};
pub use resource::read_resource;
pub use yaml::Node;
