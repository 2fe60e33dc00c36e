//! Checks documents against a running mesh, and publishes them. The CLI and the Kubernetes controller share
//! this crate, which prints nothing.

mod canary;
mod desired_state;
mod explanation;
mod finished;
#[cfg(test)]
mod fixture;
mod home;
mod instances;
pub mod links;
mod losses;
pub mod managed;
pub mod offered_ports;
mod preview;
mod publish;
mod route_change;
mod route_effect;
mod split;
mod stores;

pub use canary::{Canary, InstanceSet};
pub use desired_state::{check_source, needs_signature, prunable};
pub use explanation::{Explanation, Limits};
pub use home::{changed_homes, check_home, unsettled_places, with_cluster};
pub use instances::{BackendReport, Instances};
pub use losses::{check_replacements, losses, refuse_removal};
pub use preview::{authorizer, check_rights, table_of};
pub use publish::{PublishError, merge_checked, publish, send};
pub use route_change::{RouteChange, Surprise, is_running};
pub use route_effect::{destination, parent_port, share};
pub use split::{Assignment, Split, Unweighted};
pub use stores::{check_mesh, present, read_signed, store_of, store_of_file, store_with_trials, verified_documents};
