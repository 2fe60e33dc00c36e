//! Authorization. No sockets, no clock: the result depends on the inputs alone.
//!
//! - [`authorize`]: does the caller's certificate name the service that it claims to be? Returns a
//!   [`Permit`](authorize::Permit)
//! - [`AuthorizationPolicy`]: a signed document that says who may call a service
//! - [`Policies`]: all such documents of a mesh; [`ServicePolicy`]: those that concern one service, indexed for quick
//!   decisions
//! - [`PortPolicy`]: those that a call to one port must pass, including those of its [`Siblings`]
//! - [`convert`]: policies of Istio and Linkerd as such documents
//!
//! A condition that cannot be decided matches in a Deny rule and not in an Allow rule: see [`Match`]. So does one that this
//! version cannot read.

mod access;
mod authorization_policy;
pub mod authorize;
mod conditions;
pub mod convert;
mod inherited_denial;
mod path;
mod policy_tests;
mod port_policy;
mod readings;
mod served_port;
mod service_policy;

pub use access::Access;
pub use authorization_policy::{AuthorizationPolicy, Effect, KIND, PolicyDefect, key_hint, read_selector};
pub use authorize::{Action, Decision, Mode, Reason};
pub use conditions::{Caller, Match, Request, RequestSelector};
pub use inherited_denial::InheritedDenial;
pub use path::{PathPattern, folded};
pub use policy_tests::{Call, TestFailure, run_tests};
pub use port_policy::{PolicyIndex, PortPolicy};
pub use served_port::{ServedPort, Siblings};
pub use service_policy::{Policies, ServicePolicy};
