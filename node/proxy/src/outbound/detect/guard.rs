//! Keeps a client that is relayed as TCP from passing forged requests to a lenient HTTP server.

use std::io;
use std::sync::LazyLock;

use bytes::Bytes;
use regex::bytes::Regex;
use starling_proto::mesh::v1::client_end::Guard as Saved;

use super::first_line::{Detected, skip_blanks, strict};
use crate::relay::Source;

/// Any spelling of the caller's identity header, and the preface of HTTP/2, whose compression would hide that header.
static FORGERY: LazyLock<Regex> =
    LazyLock::new(|| Regex::new(r"(?i-u)\sstarling[^a-z0-9]source[\s:]|PRI \* HTTP/2\.0").expect("a valid pattern"));
/// Length of the longest match of [`FORGERY`].
const MAX_MATCH: usize = "\nstarling-source:".len();
/// First words of other protocols after which some HTTP servers read headers: `GET key` of Redis, which is also HTTP/0.9, and
/// both versions of the PROXY protocol.
const PRELUDES: [&[u8]; 3] = [b"GET", b"PROXY", b"QUIT"];

/// The action to take if the first line resembles a request line.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(in crate::outbound) enum OnRequestLine {
    Reset,
    /// Relay the line, which forward proxies and RTSP need. Reset the connection only if the client then sends
    /// `starling-source` or the HTTP/2 preface.
    Watch,
}

/// The state of the inspection of a client's bytes.
pub(in crate::outbound) enum Guard {
    /// The first line so far.
    Undecided(Vec<u8>, OnRequestLine),
    /// The last bytes, in which a match may have begun.
    Watching(Vec<u8>),
    /// All bytes pass.
    Opaque,
}

struct Guarded<'g, S> {
    source: S,
    guard: &'g mut Guard,
}

impl<S: Source> Source for Guarded<'_, S> {
    async fn next_within(&mut self, limit: usize) -> io::Result<Bytes> {
        let bytes = self.source.next_within(limit).await?;
        self.guard.inspect(&bytes).map_err(|cause| io::Error::new(io::ErrorKind::InvalidData, cause))?;
        Ok(bytes)
    }
}

impl Guard {
    /// A source that fails in place of returning the bytes that complete a forgery.
    pub(in crate::outbound) fn watch(&mut self, source: impl Source) -> impl Source {
        Guarded { source, guard: self }
    }

    pub(in crate::outbound) fn save(self) -> Option<Saved> {
        match self {
            Self::Undecided(line, OnRequestLine::Reset) => Some(Saved::StrictLine(line.into())),
            Self::Undecided(line, OnRequestLine::Watch) => Some(Saved::Line(line.into())),
            Self::Watching(tail) => Some(Saved::Tail(tail.into())),
            Self::Opaque => None,
        }
    }

    pub(in crate::outbound) fn restore(saved: Option<Saved>) -> Self {
        match saved {
            Some(Saved::StrictLine(line)) => Self::Undecided(line.into(), OnRequestLine::Reset),
            Some(Saved::Line(line)) => Self::Undecided(line.into(), OnRequestLine::Watch),
            Some(Saved::Tail(tail)) => Self::Watching(tail.into()),
            None => Self::Opaque,
        }
    }

    pub(in crate::outbound) fn inspect(&mut self, bytes: &[u8]) -> Result<(), &'static str> {
        match self {
            Self::Undecided(line, action) => {
                line.extend_from_slice(bytes);
                match strict(line) {
                    Detected::Http if *action == OnRequestLine::Reset => return Err("the client sent malformed HTTP"),
                    // Keeps the first byte, and drops further blanks, of which there may be any number.
                    Detected::Incomplete if skip_blanks(line).is_empty() => line.truncate(1),
                    Detected::Incomplete => {}
                    Detected::Opaque if !PRELUDES.iter().any(|prelude| skip_blanks(line).starts_with(prelude)) => {
                        *self = Self::Opaque;
                    }
                    Detected::Http | Detected::Opaque => {
                        *self = Self::Watching(std::mem::take(line));
                        return self.inspect(&[]);
                    }
                }
            }
            Self::Watching(tail) => {
                let window = [tail.as_slice(), bytes].concat();
                if FORGERY.is_match(&window) {
                    return Err("the client sent starling-source or HTTP/2 after an unusual request line");
                }
                *tail = window[window.len().saturating_sub(MAX_MATCH)..].to_vec();
            }
            Self::Opaque => {}
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn passes(text: &str, chunk_size: usize) -> bool {
        let mut state = Guard::Undecided(Vec::new(), OnRequestLine::Watch);
        text.as_bytes().chunks(chunk_size).all(|chunk| state.inspect(chunk).is_ok())
    }

    #[test]
    fn forgery_is_found_however_it_is_split() {
        let table = [
            ("get / HTTP/1.1\r\nStarling_Source: a\r\n", false),
            ("GET http://a/ HTTP/1.1\r\n\r\nGET / HTTP/1.1\nstarling-source : a\n", false),
            ("get / HTTP/1.1\r\nupgrade: h2c\r\n\r\nPRI * HTTP/2.0\r\n", false),
            ("GET x\r\nstarling-source: a\r\n", false),
            ("GET key\r\n", true),
            ("PROXY UNKNOWN\r\nGET / HTTP/1.1\r\nstarling-source: a\r\n", false),
            ("\r\n\r\n\0\r\nQUIT\n \0\0\0GET / HTTP/1.1\r\nstarling-source: a\r\n", false),
            ("PRI * HTTP/2.0\r\n", false),
            ("GET http://a/starling-source HTTP/1.1\r\nx-starling-source: a\r\n", true),
            ("*2\r\n$3\r\nGET\r\n$15\r\nstarling-source\r\n", true),
        ];

        for (text, expected) in table {
            assert!((1..=text.len()).all(|size| passes(text, size) == expected), "{text:?}");
        }
    }
}
