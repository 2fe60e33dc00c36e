//! Decides whether a request may share an HTTP/2 connection to an application with the requests of other callers.
//!
//! Some applications end the whole connection because of one request, even a valid one: Netty if its headers exceed
//! 8 KiB, Hypercorn if its path is not ASCII or if it is a WebSocket that closes.

use http::header::TRAILER;
use http::uri::{Authority, PathAndQuery};
use http::{HeaderMap, Request};
use starling_http::http2::field_size;

/// Maximum size of the headers or trailers of a request on a shared connection, in bytes. It leaves room below 8 KiB
/// for the names of the pseudo-headers.
pub(super) const MAX_SHARED_FIELD_BYTES: usize = 7 * 1024;

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Sharing {
    Shared,
    /// The connection carries one request at a time.
    Exclusive,
}

impl Sharing {
    pub(super) fn of(request: &Request<()>) -> Self {
        let target = request.uri().path_and_query().map_or("", PathAndQuery::as_str);
        let authority = request.uri().authority().map_or("", Authority::as_str);

        let has_common_method =
            matches!(request.method().as_str(), "GET" | "HEAD" | "POST" | "PUT" | "PATCH" | "DELETE" | "OPTIONS");
        let is_ascii = target.is_ascii() && request.headers().values().all(|value| value.as_bytes().is_ascii());
        let size = target.len() + authority.len() + list_size(request.headers());
        let may_be_large = size > MAX_SHARED_FIELD_BYTES || request.headers().contains_key(TRAILER);

        if has_common_method && target.starts_with('/') && is_ascii && !may_be_large {
            Self::Shared
        } else {
            Self::Exclusive
        }
    }

    /// Whether these trailers may be sent. Trailers arrive after the connection was chosen, so large ones that `Trailer` did
    /// not announce can only be refused.
    pub(super) fn allows_trailers(self, trailers: &HeaderMap) -> bool {
        self == Self::Exclusive || list_size(trailers) <= MAX_SHARED_FIELD_BYTES
    }
}

fn list_size(fields: &HeaderMap) -> usize {
    fields.iter().map(|(name, value)| field_size(name.as_ref(), value.as_bytes())).sum()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn websocket_has_a_connection_to_itself() {
        let websocket = Request::connect("http://chat/").extension(h2::ext::Protocol::from("websocket"));

        assert_eq!(Sharing::of(&websocket.body(()).unwrap()), Sharing::Exclusive);
        assert_eq!(Sharing::of(&Request::get("http://chat/").body(()).unwrap()), Sharing::Shared);
    }
}
