//! Frames of a hop stream, after its header message: four bytes, then the payload.
//!
//! ```text
//! | kind: u8 | length: u24, big-endian | payload |
//! ```
//!
//! DATA carries part of the body. TRAILERS carries a `mesh.v1.Trailers` and is the last frame. A stream that ends
//! without it has no trailers. Unknown kinds are skipped.

/// Length of a frame header, in bytes.
pub const HEADER_LEN: usize = 4;
/// Maximum payload of a frame, in bytes.
pub const MAX_PAYLOAD: usize = (1 << 24) - 1;
/// Maximum payload of a `TRAILERS` frame, in bytes.
pub const MAX_TRAILERS: usize = 64 * 1024;
/// Maximum size of a `StreamHeader` or `ResponseHead`, in bytes: twice the usual header limit of HTTP servers.
pub const MAX_HEAD: usize = 128 * 1024;

/// Kind of a frame.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Kind {
    /// Part of the body.
    Data,
    /// End of the body, with trailers.
    Trailers,
    /// Sent by a later version; skipped.
    Unknown(u8),
}

/// Encodes a frame header.
///
/// # Panics
/// If `len` exceeds [`MAX_PAYLOAD`].
#[must_use]
pub fn header(kind: Kind, len: usize) -> [u8; HEADER_LEN] {
    assert!(len <= MAX_PAYLOAD, "a frame of {len} bytes");
    #[allow(clippy::cast_possible_truncation)]
    let [_, a, b, c] = (len as u32).to_be_bytes();
    let kind = match kind {
        Kind::Data => 0,
        Kind::Trailers => 1,
        Kind::Unknown(kind) => kind,
    };
    [kind, a, b, c]
}

/// Decodes a frame header.
#[must_use]
pub const fn parse_header(bytes: [u8; HEADER_LEN]) -> (Kind, usize) {
    let [kind, a, b, c] = bytes;
    let kind = match kind {
        0 => Kind::Data,
        1 => Kind::Trailers,
        other => Kind::Unknown(other),
    };
    (kind, u32::from_be_bytes([0, a, b, c]) as usize)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn frame_header_round_trips() {
        for kind in [Kind::Data, Kind::Trailers, Kind::Unknown(9)] {
            for len in [0, 1, 255, 65_536, MAX_PAYLOAD] {
                assert_eq!(parse_header(header(kind, len)), (kind, len));
            }
        }
    }
}
