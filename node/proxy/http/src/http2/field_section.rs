//! Validation of the headers or trailers of one HTTP/2 message (RFC 9113, sections 8.2 and 8.3).

use std::borrow::Cow;

use http::{HeaderMap, HeaderName, Method, StatusCode};
use starling_proto::header_list::{MAX_NAME_LENGTH, is_lowercase_token, is_value};

use super::hpack::{BlockError, field_size, put_literal};
use crate::error_response::ErrorFormat;
use crate::headers::{MAX_COOKIES, MAX_RESPONSE_HEADERS, is_hop_by_hop};

/// The field that carries [`InvalidFields`] through `h2`. A peer that sends it fails only its own message.
static MARKER: HeaderName = HeaderName::from_static("starling-invalid-fields");

/// The other side of a connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Peer {
    /// Sends requests.
    Client,
    /// Sends responses.
    Server,
}

impl Peer {
    /// Size above which a header block is a flood, in bytes, compressed or not. Clients may be outside the mesh.
    pub(super) const fn max_block_size(self) -> usize {
        match self {
            Self::Client => 1 << 20,
            Self::Server => 4 << 20,
        }
    }

    /// Number of fields above which no setting admits a message, so that `h2` need not store them.
    const fn max_fields(self) -> usize {
        match self {
            Self::Client => 2 * MAX_COOKIES,
            Self::Server => MAX_RESPONSE_HEADERS,
        }
    }
}

/// Why the headers or trailers of a message were refused.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum InvalidFields {
    /// Malformed name.
    #[error("a field name is not a lower-case token (RFC 9113, section 8.2.1)")]
    Name,
    /// Malformed value.
    #[error("a field value has a control character (RFC 9113, section 8.2.1)")]
    Value,
    /// A field such as `Connection` or `Transfer-Encoding`.
    #[error("a field is connection-specific (RFC 9113, section 8.2.2)")]
    ConnectionSpecific,
    /// Malformed field such as `:method` or `:status`.
    #[error("a pseudo-header is invalid, repeated or out of order (RFC 9113, section 8.3)")]
    PseudoHeader,
    /// Too many bytes or fields.
    #[error("the headers or trailers are too large")]
    TooLarge,
}

impl InvalidFields {
    const ALL: [Self; 5] = [Self::Name, Self::Value, Self::ConnectionSpecific, Self::PseudoHeader, Self::TooLarge];

    /// Finds the reason of a refusal. Must be called for all headers and trailers that `h2` has read through a
    /// [`FrameFilter`](super::FrameFilter).
    pub fn check(fields: &HeaderMap) -> Result<(), Self> {
        let Some(marker) = fields.get(&MARKER) else { return Ok(()) };
        Err(Self::ALL.into_iter().find(|reason| marker.as_bytes() == reason.marker_value()).unwrap_or(Self::Name))
    }

    const fn marker_value(self) -> [u8; 1] {
        [b'0' + self as u8]
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Verdict {
    Valid,
    /// The block can be forwarded up to this position. Uncompressed fields replace the rest.
    Rewritten(usize),
    Invalid(InvalidFields),
}

/// Collects the fields of one header block.
pub(super) struct FieldSection {
    peer: Peer,
    max_size: usize,
    size: usize,
    count: usize,
    /// One bit for each pseudo-header that may not follow any more.
    closed_pseudo_headers: u8,
    /// These two properties of a request select the form of its error response.
    is_head: bool,
    is_grpc: bool,
    verdict: Verdict,
    literals: Vec<u8>,
}

impl FieldSection {
    pub(super) fn new(peer: Peer, max_size: usize) -> Self {
        Self {
            peer,
            max_size,
            size: 0,
            count: 0,
            closed_pseudo_headers: 0,
            is_head: false,
            is_grpc: false,
            verdict: Verdict::Valid,
            literals: Vec::new(),
        }
    }

    /// Makes `into_block` replace the whole block with uncompressed fields.
    pub(super) const fn decompress(&mut self) {
        self.verdict = Verdict::Rewritten(0);
    }

    /// Validates and records the next field. `position` is the offset at which the field begins in its block.
    pub(super) fn add(&mut self, position: usize, name: &[u8], value: &[u8]) -> Result<(), BlockError> {
        self.size += field_size(name, value);
        self.count += 1;
        if self.size > self.peer.max_block_size() {
            return Err(BlockError::Flood);
        }

        self.is_head |= name == b":method" && value == b"HEAD";
        self.is_grpc |= name == b"content-type" && ErrorFormat::from_content_type(value) == ErrorFormat::Grpc;
        if matches!(self.verdict, Verdict::Invalid(_)) {
            return Ok(());
        }

        match self.validate(name, value) {
            Ok(corrected) => {
                if self.is_valid() && corrected.len() != value.len() {
                    self.verdict = Verdict::Rewritten(position);
                }
                if !self.is_valid() {
                    put_literal(&mut self.literals, name, corrected);
                }
            }
            Err(reason) => self.verdict = Verdict::Invalid(reason),
        }
        Ok(())
    }

    /// Checks one field, and returns the part of its value that is forwarded.
    fn validate<'v>(&mut self, name: &[u8], value: &'v [u8]) -> Result<&'v [u8], InvalidFields> {
        let has_too_many_fields = self.count > self.peer.max_fields();
        if self.size >= self.max_size || has_too_many_fields || name.len() > MAX_NAME_LENGTH {
            return Err(InvalidFields::TooLarge);
        }
        if !is_value(value) {
            return Err(InvalidFields::Value);
        }

        let value = value.trim_ascii();
        if name.starts_with(b":") {
            return self.validate_pseudo_header(name, value).ok_or(InvalidFields::PseudoHeader);
        }

        self.closed_pseudo_headers = u8::MAX;
        if !is_lowercase_token(name) {
            return Err(InvalidFields::Name);
        }
        if is_hop_by_hop(name) && !(name == b"te" && value == b"trailers") {
            return Err(InvalidFields::ConnectionSpecific);
        }
        Ok(value)
    }

    fn validate_pseudo_header<'v>(&mut self, name: &[u8], mut value: &'v [u8]) -> Option<&'v [u8]> {
        // The number is the pseudo-header's bit in `closed_pseudo_headers`.
        let position = match name {
            b":authority" => {
                // Clients of etcd send a URL, and servers in Go accept it.
                value = value.strip_prefix(b"http://").or_else(|| value.strip_prefix(b"https://")).unwrap_or(value);
                0
            }
            b":method" if Method::from_bytes(value).is_ok() => 1,
            b":path" => 2,
            b":protocol" => 3,
            b":scheme" => 4,
            // HTTP/2 has no status 101 (RFC 9113, section 8.6).
            b":status" if StatusCode::from_bytes(value).is_ok() && value != b"101" => 5,
            _ => return None,
        };

        let is_allowed = self.closed_pseudo_headers & (1 << position) == 0;
        self.closed_pseudo_headers |= 1 << position;
        (is_allowed && str::from_utf8(value).is_ok()).then_some(value)
    }

    /// Size of the header list, in bytes.
    pub(super) const fn size(&self) -> usize {
        self.size
    }

    /// Whether `h2` may read the fields as the peer has sent them.
    pub(super) fn is_valid(&self) -> bool {
        self.verdict == Verdict::Valid
    }

    /// The block for `h2`: the original, one with corrected fields, or one with the reason why they are invalid.
    pub(super) fn into_block(self, original: &[u8]) -> Cow<'_, [u8]> {
        let reason = match self.verdict {
            Verdict::Valid => return original.into(),
            Verdict::Rewritten(position) => return [&original[..position], &self.literals].concat().into(),
            Verdict::Invalid(reason) => reason,
        };

        // The same block serves as trailers, where `h2` ignores pseudo-headers.
        let mut block = Vec::new();
        match self.peer {
            Peer::Client => {
                put_literal(&mut block, b":method", if self.is_head { b"HEAD" } else { b"POST" });
                put_literal(&mut block, b":scheme", b"http");
                put_literal(&mut block, b":path", b"/");
            }
            Peer::Server => put_literal(&mut block, b":status", b"502"),
        }

        if self.is_grpc {
            put_literal(&mut block, b"content-type", b"application/grpc");
        }
        put_literal(&mut block, MARKER.as_ref(), &reason.marker_value());
        block.into()
    }
}
