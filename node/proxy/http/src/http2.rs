//! Keeps an invalid HTTP/2 message from ending its connection (decision 15).
//!
//! A malformed message is an error of its stream (RFC 9113, section 8.1.1), but `h2` often ends the whole connection.
//! [`FrameFilter`] reads each header block first, and replaces an invalid one with a block that carries [`InvalidFields`].

mod field_section;
mod frame_filter;
mod hpack;
mod valid_blocks;

pub use field_section::{InvalidFields, Peer};
pub use frame_filter::{FrameFilter, is_flood};
pub use hpack::field_size;
