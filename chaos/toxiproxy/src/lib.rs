//! TCP proxies with injected faults, controlled through the HTTP API of Toxiproxy 2.
//!
//! `docs/reference/toxiproxy.md` lists the routes, the toxics and the limits.
//!
//! - `api`: the HTTP server and its routes
//! - `proxy`: the proxies, their listeners and connections
//! - `toxic`: the settings of a toxic
//! - `link`: the effect of toxics on one direction of a connection

mod api;
mod link;
mod proxy;
mod toxic;

use std::io;
use std::net::SocketAddr;

pub use api::Server;
use http::StatusCode;

/// A refused request, or an address that cannot be bound.
///
/// Test suites compare messages and statuses, so those that Toxiproxy also has are the same here.
#[derive(Debug, thiserror::Error)]
#[expect(missing_docs, reason = "the messages describe the variants")]
pub enum Error {
    #[error("bad request body: {0}")]
    BadBody(String),
    #[error("missing required field: {0}")]
    MissingField(String),
    #[error("stream was invalid, can be either upstream or downstream")]
    InvalidStream,
    #[error("invalid toxic type")]
    InvalidToxicType,
    #[error("requests from browsers are not allowed: send no Origin header and no Mozilla User-Agent")]
    Browser,
    #[error("route not found")]
    RouteNotFound,
    #[error("proxy not found")]
    ProxyNotFound,
    #[error("toxic not found")]
    ToxicNotFound,
    #[error("method not allowed")]
    MethodNotAllowed,
    #[error("proxy already exists")]
    ProxyExists,
    #[error("toxic already exists")]
    ToxicExists,
    #[error("request body is larger than the limit of {0} bytes")]
    BodyTooLarge(usize),
    #[error("the limit of {0} proxies is reached: delete unused proxies")]
    TooManyProxies(usize),
    #[error("the limit of {0} toxics per proxy is reached: delete unused toxics")]
    TooManyToxics(usize),
    #[error("cannot listen on {address}: {cause}; write HOST:PORT")]
    Resolve { address: String, cause: io::Error },
    #[error("cannot listen on {address}: {cause}; {hint}")]
    Bind { address: SocketAddr, cause: String, hint: &'static str },
}

impl Error {
    pub(crate) fn status(&self) -> StatusCode {
        match self {
            Self::BadBody(_)
            | Self::MissingField(_)
            | Self::InvalidStream
            | Self::InvalidToxicType
            | Self::TooManyProxies(_)
            | Self::TooManyToxics(_) => StatusCode::BAD_REQUEST,
            Self::Browser => StatusCode::FORBIDDEN,
            Self::RouteNotFound | Self::ProxyNotFound | Self::ToxicNotFound => StatusCode::NOT_FOUND,
            Self::MethodNotAllowed => StatusCode::METHOD_NOT_ALLOWED,
            Self::ProxyExists | Self::ToxicExists => StatusCode::CONFLICT,
            Self::BodyTooLarge(_) => StatusCode::PAYLOAD_TOO_LARGE,
            // Clients read 409 as "a proxy of this name exists".
            Self::Resolve { .. } | Self::Bind { .. } => StatusCode::INTERNAL_SERVER_ERROR,
        }
    }
}

impl From<serde_json::Error> for Error {
    fn from(error: serde_json::Error) -> Self {
        Self::BadBody(starling_proto::serde_error::describe(&error))
    }
}
