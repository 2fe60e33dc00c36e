//! TCP proxies with injected faults, controlled through the HTTP API of Toxiproxy 2.
//!
//! `docs/reference/toxiproxy.md` lists the routes, the toxics and the limits.
//!
//! - `api`: the HTTP server and its routes
//! - `proxy`: the proxies, their listeners and connections
//! - `toxic`: toxics as the API describes them
//! - `link`: the effect of toxics on one direction of a connection

mod api;
mod error;
mod link;
mod proxy;
mod toxic;

pub use api::Server;
pub use error::Error;
