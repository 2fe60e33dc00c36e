//! Checks documents against a running mesh, and publishes them. `starling apply` and the Kubernetes controller share
//! this crate, which prints nothing.

mod instances;
pub mod managed;
pub mod offered_ports;
mod preview;
mod publish;

pub use instances::{BackendReport, Instances};
pub use preview::{authorizer, check_rights, table_of};
pub use publish::{PublishError, merge_checked, publish, send, store_of};
