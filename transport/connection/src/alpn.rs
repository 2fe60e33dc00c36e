//! The application protocols of connections between nodes.

/// Purpose of a connection, negotiated by ALPN.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Alpn {
    /// Requests (`starling/1`).
    Data,
    /// Admission, join, catalog (`starling-control/1`).
    Control,
    /// Enrollment, the only purpose that needs no client certificate (`starling-enroll/1`).
    Enroll,
    /// Requests of the side that has accepted the connection (`starling-reverse/1`), see [`crate::ReverseDials`].
    Reverse,
    /// Calls in both directions between the gateways of two meshes (`starling-link/1`).
    Link,
}

impl Alpn {
    pub(crate) const OF_MEMBERS: &[Self] = &[Self::Data, Self::Control, Self::Enroll, Self::Reverse];
    /// The link port enrolls nobody. Clients without a certificate only exchange `Mesh` documents there.
    pub(crate) const OF_LINKS: &[Self] = &[Self::Link, Self::Enroll];

    pub(crate) fn bytes(self) -> Vec<u8> {
        match self {
            Self::Data => b"starling/1".to_vec(),
            Self::Control => b"starling-control/1".to_vec(),
            Self::Enroll => b"starling-enroll/1".to_vec(),
            Self::Link => b"starling-link/1".to_vec(),
            Self::Reverse => b"starling-reverse/1".to_vec(),
        }
    }

    pub(crate) fn from_bytes(bytes: &[u8]) -> Option<Self> {
        Self::OF_MEMBERS.iter().chain(Self::OF_LINKS).copied().find(|alpn| alpn.bytes() == bytes)
    }
}
