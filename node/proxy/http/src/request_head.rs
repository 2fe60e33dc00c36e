//! The head of a client's request, in any version of HTTP.

use std::borrow::Cow;

use bytes::Bytes;
use http::request::Parts;
use http::uri::PathAndQuery;
use http::{Method, Uri, Version};
use starling_proto::{HeaderList, Known};

/// The head of a request, as filters have left it.
#[derive(Debug, Clone, Default)]
pub struct RequestHead {
    /// The method.
    pub method: Method,
    /// The target, unless there is a `raw_target`.
    pub uri: Uri,
    /// The version that the client speaks.
    pub version: Version,
    /// The headers.
    pub headers: HeaderList,
    /// Path and query, if a route has rewritten them, or if [`Uri`] could hold them only with some characters encoded. Clients
    /// send URLs as they were typed (`?query=up{job="api"}`), and servers accept them.
    pub raw_target: Option<Bytes>,
    /// The target that the client sent, if a route has rewritten it.
    pub original_target: Option<Bytes>,
    /// Set if the request upgrades its connection.
    pub upgrade: Option<Box<Upgrade>>,
    /// The client closes its connection after the response.
    pub is_last: bool,
    /// The client is outside the mesh.
    pub is_external: bool,
}

/// The protocol upgrade that a request asks for.
#[derive(Debug, Clone)]
pub struct Upgrade {
    /// The protocol, as the client wrote it; `websocket` in lower case.
    pub protocol: Bytes,
    /// The whole body of the request.
    pub body: Bytes,
}

impl RequestHead {
    /// Path and query. A target in absolute form may lack the path (RFC 9112, section 3.2.1).
    pub fn target(&self) -> Cow<'_, [u8]> {
        if let Some(target) = &self.raw_target {
            return target[..].into();
        }

        let target = self.uri.path_and_query().map_or("/", PathAndQuery::as_str).as_bytes();
        if target.starts_with(b"?") { [b"/", target].concat().into() } else { target.into() }
    }

    /// Host and port in the target, without user information.
    pub fn target_authority(&self) -> Option<&[u8]> {
        self.uri.authority()?.as_str().as_bytes().rsplit(|byte| *byte == b'@').next()
    }

    /// Value of `Content-Length`; `None` if it is missing, repeated or not a number.
    pub fn content_length(&self) -> Option<u64> {
        crate::headers::single_number(self.headers.get_all(Known::ContentLength))
    }
}

impl From<Parts> for RequestHead {
    fn from(Parts { method, uri, version, headers, .. }: Parts) -> Self {
        Self { method, uri, version, headers: crate::headers::from_map(&headers), ..Self::default() }
    }
}
