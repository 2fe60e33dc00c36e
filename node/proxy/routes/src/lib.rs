//! Traffic control: Gateway API routes and faults, which the calling node applies. No I/O, no clock, no randomness of its
//! own.
//!
//! 1. [`RouteTable`] has the routes and faults of the signed documents, by called service
//! 2. [`ServiceRoutes::select`] finds the [`Rule`] for a [`Request`]
//! 3. the proxy applies its [`Filter`]s, and the [`Fault`]s that hit the request
//! 4. [`Rule::choose`] selects a [`Backend`] by weight, sticky key or version, and returns its endpoints
//!
//! [`baggage`] carries the version along a call chain. [`Authorizer`] predicts the decision of the policies on a
//! routed call.

mod authorizer;
pub mod baggage;
mod fault;
mod filter;
mod link_terms;
mod links;
mod matching;
mod offered_ports;
mod rights;
mod route;
mod rule;
mod table;
#[cfg(test)]
mod testing;
mod validation;

pub use authorizer::{Arrival, Authorizer, Gap};
pub use fault::{FAULT_KIND, Fault, FaultAction, FaultBody, LINK_LEAD_TIME};
pub use filter::{Filter, HeaderModifier, Mirror, Redirect, Rewrite, remove_connection_options};
pub use link_terms::{CallEnds, LinkTerms, is_transit, origin};
pub use links::{Links, Side};
pub use matching::Request;
pub use offered_ports::{OfferedEndpoint, OfferedPorts, resolve_port};
pub use rights::Rights;
pub use route::{
    AFFINITY, ANNOTATION_PREFIX, GATEWAY_API_GROUP, GRPC_ROUTE, HTTP_ROUTE, KEEP_VERSION, Parent, Route, RouteBody,
    SPLIT_BY, USER_COOKIE,
};
pub use rule::{
    Backend, BackendCounts, Choice, ChoiceError, ChoiceOptions, DemotionLimit, MAX_BACKENDS, OTHER_VERSIONS,
    OTHER_VERSIONS_GROUP, OTHER_VERSIONS_KIND, RouteResult, Rule, Serving, StickyKey, finished_mark, is_in_service,
};
pub use table::{RouteTable, RoutedPorts, Selection, ServiceRoutes};
