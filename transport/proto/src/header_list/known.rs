//! The names of the headers that the proxy looks for in every message.

macro_rules! known {
    ($($variant:ident = $name:literal,)*) => {
        /// A header name that a [`HeaderList`](super::HeaderList) has in its index.
        #[derive(Debug, Clone, Copy, PartialEq, Eq)]
        pub enum Known {
            $(#[doc = concat!("`", $name, "`")] $variant,)*
        }

        // A `KnownSet` has one bit for each.
        const _: () = assert!([$($name),*].len() <= u64::BITS as usize);

        impl Known {
            /// Looks up a name in lower case. The comparisons compile to a switch on the length.
            pub(super) fn of(name: &[u8]) -> Option<Self> {
                $(if name == $name.as_bytes() {
                    return Some(Self::$variant);
                })*
                None
            }

            /// The name in lower case.
            pub const fn as_str(self) -> &'static str {
                match self {
                    $(Self::$variant => $name,)*
                }
            }
        }
    };
}

known! {
    Authorization = "authorization",
    B3 = "b3",
    Baggage = "baggage",
    Connection = "connection",
    ContentLength = "content-length",
    ContentType = "content-type",
    Cookie = "cookie",
    Date = "date",
    Expect = "expect",
    Forwarded = "forwarded",
    FrontEndHttps = "front-end-https",
    GrpcStatus = "grpc-status",
    GrpcTimeout = "grpc-timeout",
    Host = "host",
    KeepAlive = "keep-alive",
    ProxyConnection = "proxy-connection",
    StarlingError = "starling-error",
    StarlingPriority = "starling-priority",
    StarlingRetries = "starling-retries",
    StarlingTimeout = "starling-timeout",
    Te = "te",
    Traceparent = "traceparent",
    Tracestate = "tracestate",
    TransferEncoding = "transfer-encoding",
    Upgrade = "upgrade",
    B3Flags = "x-b3-flags",
    B3Sampled = "x-b3-sampled",
    B3SpanId = "x-b3-spanid",
    B3TraceId = "x-b3-traceid",
    ForwardedHost = "x-forwarded-host",
    ForwardedProto = "x-forwarded-proto",
    ForwardedProtocol = "x-forwarded-protocol",
    ForwardedScheme = "x-forwarded-scheme",
    ForwardedSsl = "x-forwarded-ssl",
}

impl Known {
    /// The hop-by-hop headers (RFC 9110, section 7.6.1). `Connection` can name more.
    pub const HOP_BY_HOP: [Self; 6] =
        [Self::Connection, Self::KeepAlive, Self::ProxyConnection, Self::Te, Self::TransferEncoding, Self::Upgrade];
}

/// Several [`Known`] names.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct KnownSet(u64);

impl KnownSet {
    /// The hop-by-hop headers of [`Known::HOP_BY_HOP`], as a set.
    pub const HOP_BY_HOP: Self = Self::of(&Known::HOP_BY_HOP);

    /// The set of these names.
    pub const fn of(names: &[Known]) -> Self {
        match names {
            [] => Self(0),
            [first, rest @ ..] => Self::of(rest).with(*first),
        }
    }

    /// This set and one more name.
    #[must_use]
    pub const fn with(self, name: Known) -> Self {
        Self(self.0 | 1 << name as u8)
    }

    /// The names of both sets.
    #[must_use]
    pub const fn union(self, other: Self) -> Self {
        Self(self.0 | other.0)
    }

    /// Whether it has this name.
    pub const fn contains(self, name: Known) -> bool {
        self.intersects(Self(0).with(name))
    }

    pub(super) const fn intersects(self, other: Self) -> bool {
        self.0 & other.0 != 0
    }
}
