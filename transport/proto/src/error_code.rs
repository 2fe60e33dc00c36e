//! Error codes: values of the `starling-error` header, of the access log's `error` field, and of stream resets.

use std::fmt;

/// Was the request passed to the application before the error?
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum Processed {
    /// Certainly not: it may be retried with any method.
    No,
    /// Possibly: it may be retried only if it is safe or repeatable.
    Maybe,
}

macro_rules! codes {
    ($($(#[$doc:meta])* $name:ident = $number:literal, $word:literal, $status:literal, $processed:ident;)*) => {
        /// Errors that the mesh itself causes or reports. Names and numbers are stable.
        #[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
        #[non_exhaustive]
        pub enum ErrorCode {
            $($(#[$doc])* $name,)*
        }

        impl ErrorCode {
            /// All error codes.
            pub const ALL: &'static [Self] = &[$(Self::$name,)*];

            /// Name that users see.
            #[must_use]
            pub const fn as_str(self) -> &'static str {
                match self { $(Self::$name => $word,)* }
            }

            /// HTTP status of the error response.
            #[must_use]
            pub const fn status(self) -> u16 {
                match self { $(Self::$name => $status,)* }
            }

            /// May the request have reached the application?
            #[must_use]
            pub const fn processed(self) -> Processed {
                match self { $(Self::$name => Processed::$processed,)* }
            }

            /// QUIC application error code of a stream reset.
            #[must_use]
            pub const fn number(self) -> u32 {
                match self { $(Self::$name => $number,)* }
            }

            /// Error code for the number of a stream reset.
            #[must_use]
            pub const fn from_number(number: u64) -> Option<Self> {
                match number { $($number => Some(Self::$name),)* _ => None }
            }

            /// Error code for a name.
            #[must_use]
            pub fn from_name(word: &str) -> Option<Self> {
                match word { $($word => Some(Self::$name),)* _ => None }
            }
        }
    };
}

codes! {
    /// The client's request is malformed.
    BadRequest = 0x10, "bad-request", 400, No;
    /// The request's headers exceed the limit.
    HeaderTooLarge = 0x11, "header-too-large", 431, No;
    /// The host name does not end with the mesh's suffix.
    NotAMeshName = 0x12, "not-a-mesh-name", 404, No;
    /// No node offers the service.
    NoSuchService = 0x13, "no-such-service", 503, No;
    /// The service has no usable endpoint now.
    NoEndpoint = 0x14, "no-endpoint", 503, No;
    /// Could not connect to the endpoint's node.
    ConnectFailed = 0x15, "connect-failed", 503, No;
    /// The endpoint's node did not accept a connection in time.
    ConnectTimeout = 0x16, "connect-timeout", 504, No;
    /// The endpoint's node denied the request.
    Refused = 0x17, "refused", 403, No;
    /// The endpoint's node does not offer the service, or no longer.
    NotServedHere = 0x18, "not-served-here", 503, No;
    /// The endpoint's node could not connect to the application.
    UpstreamConnect = 0x19, "upstream-connect", 503, No;
    /// The endpoint's node is draining.
    Draining = 0x1a, "draining", 503, No;
    /// The endpoint's node reached a limit.
    Overloaded = 0x1b, "overloaded", 503, No;
    /// The application refused the request unprocessed (HTTP/2: `REFUSED_STREAM`, or a GOAWAY before it).
    UpstreamRefused = 0x1c, "upstream-refused", 503, No;
    /// No route of the ingress matches, or no rule of the service's routes.
    NoRoute = 0x1d, "no-route", 404, No;
    /// An authorization policy of the called service denies the request.
    Denied = 0x1e, "denied", 403, No;
    /// An administrator has revoked the key of this node.
    Revoked = 0x1f, "revoked", 503, No;
    /// The application closed or reset the connection before its response was complete.
    UpstreamReset = 0x20, "upstream-reset", 502, Maybe;
    /// The application's response is malformed.
    UpstreamProtocol = 0x21, "upstream-protocol", 502, Maybe;
    /// The attempt timed out.
    TryTimeout = 0x22, "try-timeout", 504, Maybe;
    /// The request's deadline expired.
    Deadline = 0x23, "deadline-exceeded", 504, Maybe;
    /// The connection between the nodes was lost.
    ConnectionLost = 0x24, "connection-lost", 502, Maybe;
    /// The connection between the nodes became silent while the request was outstanding.
    ConnectionSilent = 0x25, "connection-silent", 504, Maybe;
    /// The client cancelled the request.
    Cancelled = 0x26, "cancelled", 499, Maybe;
    /// The nodes' protocols are incompatible.
    HopProtocol = 0x27, "hop-protocol", 502, Maybe;
    /// The rule of a route has no backend with a weight above 0.
    NoBackend = 0x28, "no-backend", 500, No;
    /// A `Fault` document ended the request. The status is that of the document.
    Fault = 0x29, "fault", 503, No;
    /// A quota of the called service refuses the request.
    Quota = 0x2a, "quota", 429, No;
    /// A bug in Starling.
    Internal = 0x2f, "internal", 500, Maybe;
}

impl fmt::Display for ErrorCode {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.as_str())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_and_numbers_are_unique() {
        for code in ErrorCode::ALL {
            assert_eq!(ErrorCode::from_number(code.number().into()), Some(*code));
            assert_eq!(ErrorCode::from_name(code.as_str()), Some(*code));
            assert!((400..=599).contains(&code.status()));
        }
        assert_eq!(ErrorCode::from_number(0), None);
    }
}
