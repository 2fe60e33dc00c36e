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
}

impl Alpn {
    pub(crate) const ALL: [Self; 4] = [Self::Data, Self::Control, Self::Enroll, Self::Reverse];

    pub(crate) fn bytes(self) -> Vec<u8> {
        match self {
            Self::Data => b"starling/1".to_vec(),
            Self::Control => b"starling-control/1".to_vec(),
            Self::Enroll => b"starling-enroll/1".to_vec(),
            Self::Reverse => b"starling-reverse/1".to_vec(),
        }
    }

    pub(crate) fn from_bytes(bytes: &[u8]) -> Option<Self> {
        Self::ALL.into_iter().find(|alpn| alpn.bytes() == bytes)
    }
}
