//! Decoding of HTTP/1.1 bodies: by length, until the connection closes, or chunked (RFC 9112, sections 6.3 and 7.1).

use bytes::{Buf, Bytes, BytesMut};
use starling_proto::mesh::v1;

use super::InvalidFraming;
use crate::headers::{MAX_HEADER_BYTES, MAX_TRAILERS};
use crate::hop_body::{COALESCE_THRESHOLD, MAX_COALESCED};
use crate::{headers, http1};

/// Maximum length of the line with a chunk size, in bytes. It includes chunk extensions, which are ignored and rare.
const MAX_SIZE_LINE: usize = 1024;
/// Maximum number of hexadecimal digits in a chunk size, so that it fits into 64 bits.
const MAX_DIGITS: usize = 15;

/// A part of a body.
#[derive(Debug, PartialEq)]
pub enum Piece {
    /// Data, never empty.
    Data(Bytes),
    /// The end, with trailers.
    Trailers(v1::Trailers),
    /// The end, without trailers.
    End,
}

/// Decoder state of a body: what is still to come, and how its end is recognized (RFC 9112, section 6.3).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Payload {
    /// The body has ended, or there is none.
    Done,
    /// Number of bytes still to come, never 0.
    Length(u64),
    /// The body ends with the connection.
    UntilClose,
    /// The chunked transfer coding.
    Chunked(Chunked),
}

impl Payload {
    /// A body of `length` bytes.
    pub fn with_length(length: u64) -> Self {
        if length == 0 { Self::Done } else { Self::Length(length) }
    }

    /// A body with the chunked transfer coding.
    pub fn chunked() -> Self {
        Self::Chunked(Chunked::Size)
    }

    /// Takes the next piece from `read`; `None` if more input is needed.
    pub fn take(&mut self, read: &mut BytesMut) -> Result<Option<Piece>, InvalidFraming> {
        let piece = match self {
            Self::Done => Some(Piece::End),
            Self::Length(_) | Self::UntilClose if read.is_empty() => None,
            Self::Length(remaining) => {
                let available = usize::try_from(*remaining).map_or(read.len(), |remaining| remaining.min(read.len()));
                *remaining -= available as u64;
                if *remaining == 0 {
                    *self = Self::Done;
                }
                Some(Piece::Data(read.split_to(available).freeze()))
            }
            Self::UntilClose => Some(Piece::Data(read.split().freeze())),
            Self::Chunked(chunked) => {
                let piece = chunked.take(read)?;
                if matches!(piece, Some(Piece::End | Piece::Trailers(_))) {
                    *self = Self::Done;
                }
                piece
            }
        };
        Ok(piece)
    }

    /// Whether the body has ended, without reading from the connection. Removes the end of a chunked body from `read`.
    pub fn is_done(&mut self, read: &mut BytesMut) -> bool {
        if let Self::Chunked(chunked) = self
            && chunked.take_end(read)
        {
            *self = Self::Done;
        }
        *self == Self::Done
    }

    /// Handles the end of the connection.
    pub fn on_close(&mut self) -> Result<(), InvalidFraming> {
        match self {
            Self::Done => Ok(()),
            Self::UntilClose => {
                *self = Self::Done;
                Ok(())
            }
            Self::Length(_) | Self::Chunked(_) => Err(InvalidFraming::Truncated),
        }
    }
}

/// Decoder state of the chunked transfer coding (RFC 9112, section 7.1).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Chunked {
    /// Expects the line with the size of a chunk.
    Size,
    /// Number of bytes of the chunk still to come, never 0.
    Data(u64),
    /// Expects the line ending after a chunk.
    DataEnd,
    /// The last chunk was read. Expects trailers and an empty line.
    Trailers,
}

enum Step {
    /// The state changed without output.
    Continue,
    Data(BytesMut),
    /// Trailers, or the end.
    End(Piece),
    /// More input is needed.
    NeedInput,
}

impl Chunked {
    /// Takes the next piece from `read`; `None` if more input is needed. The body ends with the first piece that is not
    /// data. Small chunks are coalesced, so that a body of many small chunks costs no more than its bytes.
    pub fn take(&mut self, read: &mut BytesMut) -> Result<Option<Piece>, InvalidFraming> {
        let mut coalesced = BytesMut::new();
        loop {
            // After coalesced data, an error or the end is not reported yet: the next call finds it again.
            let step = match self.step(read) {
                Ok(Step::Continue) if *self != Self::Trailers || coalesced.is_empty() => continue,
                Ok(Step::Data(data))
                    if coalesced.is_empty() && (data.len() >= COALESCE_THRESHOLD || read.is_empty()) =>
                {
                    return Ok(Some(Piece::Data(data.freeze())));
                }
                Ok(Step::Data(data)) => {
                    coalesced.extend_from_slice(&data);
                    if coalesced.len() < MAX_COALESCED {
                        continue;
                    }
                    Ok(None)
                }
                Ok(Step::Continue | Step::NeedInput) => Ok(None),
                Ok(Step::End(piece)) => Ok(Some(piece)),
                Err(error) => Err(error),
            };
            return if coalesced.is_empty() { step } else { Ok(Some(Piece::Data(coalesced.freeze()))) };
        }
    }

    fn step(&mut self, read: &mut BytesMut) -> Result<Step, InvalidFraming> {
        match self {
            Self::Size => {
                let Some(size) = take_size(read)? else { return Ok(Step::NeedInput) };
                *self = if size == 0 { Self::Trailers } else { Self::Data(size) };
                Ok(Step::Continue)
            }
            Self::Data(_) if read.is_empty() => Ok(Step::NeedInput),
            Self::Data(remaining) => {
                let available = usize::try_from(*remaining).map_or(read.len(), |remaining| remaining.min(read.len()));
                *remaining -= available as u64;
                if *remaining == 0 {
                    *self = Self::DataEnd;
                }
                Ok(Step::Data(read.split_to(available)))
            }
            Self::DataEnd => {
                if !b"\r\n".starts_with(&read[..read.len().min(2)]) {
                    return Err(InvalidFraming::Chunk("a chunk is longer than its size"));
                }
                if read.len() < 2 {
                    return Ok(Step::NeedInput);
                }
                read.advance(2);
                *self = Self::Size;
                Ok(Step::Continue)
            }
            Self::Trailers => Ok(take_trailers(read)?.map_or(Step::NeedInput, Step::End)),
        }
    }

    /// Removes the end of the body from `read`, if it comes next, has no trailers and is complete. Returns whether it
    /// did.
    pub fn take_end(self, read: &mut BytesMut) -> bool {
        let end: &[u8] = match self {
            Self::DataEnd => b"\r\n0\r\n\r\n",
            Self::Size => b"0\r\n\r\n",
            Self::Trailers => b"\r\n",
            Self::Data(_) => return false,
        };
        let is_end = read.starts_with(end);
        if is_end {
            read.advance(end.len());
        }
        is_end
    }
}

/// Parses `SIZE[;extensions]CRLF`.
fn take_size(read: &mut BytesMut) -> Result<Option<u64>, InvalidFraming> {
    let Some(end) = read.iter().position(|byte| *byte == b'\n') else {
        return if read.len() > MAX_SIZE_LINE {
            Err(InvalidFraming::Chunk("a line with a size has no end"))
        } else {
            Ok(None)
        };
    };
    let line = read[..end].strip_suffix(b"\r").ok_or(InvalidFraming::Chunk("a line with a size ends without CR"))?;
    if line.len() > MAX_SIZE_LINE || line.contains(&b'\r') {
        return Err(InvalidFraming::Chunk("a line with a size is too long or holds a CR"));
    }

    let digits = line.iter().take_while(|byte| byte.is_ascii_hexdigit()).count();
    let rest = line[digits..].trim_ascii_start();
    if digits == 0 || digits > MAX_DIGITS || !(rest.is_empty() || rest[0] == b';') {
        return Err(InvalidFraming::Chunk("a size is no hexadecimal number"));
    }

    let digit = |byte: &u8| u64::from(char::from(*byte).to_digit(16).unwrap_or(0));
    let size = line[..digits].iter().fold(0, |size, byte| size * 16 + digit(byte));
    read.advance(end + 1);
    Ok(Some(size))
}

/// Whether a field with this lower-case name may be forwarded as a trailer.
fn is_trailer(name: &[u8]) -> bool {
    std::str::from_utf8(name).is_ok_and(headers::is_trailer)
}

/// Parses the trailers. Those that may not be forwarded are dropped.
fn take_trailers(read: &mut BytesMut) -> Result<Option<Piece>, InvalidFraming> {
    let mut buffer = [httparse::EMPTY_HEADER; MAX_TRAILERS];
    let parsed = httparse::parse_headers(read, &mut buffer).map_err(InvalidFraming::Trailers)?;
    // Bytes after the trailers belong to the next message.
    let len = if let httparse::Status::Complete((len, _)) = parsed { len } else { read.len() };
    if !http1::has_only_crlf_line_endings(&read[..len]) {
        return Err(InvalidFraming::Chunk("a line of the trailers ends without CR or LF, or holds a NUL"));
    }

    match parsed {
        httparse::Status::Partial if read.len() > MAX_HEADER_BYTES => {
            Err(InvalidFraming::Chunk("the trailers are too long"))
        }
        httparse::Status::Partial => Ok(None),
        httparse::Status::Complete((len, fields)) => {
            let header = |field: &httparse::Header<'_>| v1::Header {
                name: field.name.to_ascii_lowercase().into(),
                value: field.value.to_vec().into(),
            };
            let headers: Vec<_> = fields.iter().map(header).filter(|field| is_trailer(&field.name)).collect();
            read.advance(len);
            let is_empty = headers.is_empty();
            Ok(Some(if is_empty { Piece::End } else { Piece::Trailers(v1::Trailers { headers, load: None }) }))
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn data(text: &'static str) -> Piece {
        Piece::Data(Bytes::from_static(text.as_bytes()))
    }

    /// Each state with data, without data, and at the end of the connection.
    #[test]
    fn each_state_handles_data_and_close() {
        let chunk = Payload::Chunked(Chunked::Data(2));
        let table = [
            (Payload::Done, Some(Piece::End), Some(Piece::End), Ok(())),
            (Payload::Length(2), Some(data("ab")), None, Err(InvalidFraming::Truncated)),
            (Payload::Length(9), Some(data("abc")), None, Err(InvalidFraming::Truncated)),
            (Payload::UntilClose, Some(data("abc")), None, Ok(())),
            (chunk, Some(data("ab")), None, Err(InvalidFraming::Truncated)),
        ];
        for (state, with_data, without_data, at_close) in table {
            assert_eq!(state.clone().take(&mut BytesMut::from("abc")), Ok(with_data), "{state:?}");
            assert_eq!(state.clone().take(&mut BytesMut::new()), Ok(without_data), "{state:?}");
            assert_eq!(state.clone().on_close(), at_close, "{state:?}");
        }
    }

    #[test]
    fn bytes_after_the_body_are_not_consumed() {
        let mut payload = Payload::with_length(2);
        let mut read = BytesMut::from("okHTTP");
        assert_eq!(payload.take(&mut read), Ok(Some(data("ok"))));
        assert!(payload.is_done(&mut read));
        assert_eq!(&read[..], b"HTTP");
        assert_eq!(Payload::with_length(0), Payload::Done);
    }

    /// Decodes this input. Returns the data, and the names of the trailers if the body ended.
    fn read_all<'a>(
        pieces: impl IntoIterator<Item = &'a [u8]>,
    ) -> Result<(Vec<u8>, Option<Vec<String>>), InvalidFraming> {
        let mut state = Chunked::Size;
        let mut read = BytesMut::new();
        let mut data = Vec::new();
        for piece in pieces {
            read.extend_from_slice(piece);
            while let Some(piece) = state.take(&mut read)? {
                let name = |field: &v1::Header| String::from_utf8_lossy(&field.name).into_owned();
                match piece {
                    Piece::Data(bytes) => data.extend_from_slice(&bytes),
                    Piece::End => return Ok((data, Some(Vec::new()))),
                    Piece::Trailers(trailers) => return Ok((data, Some(trailers.headers.iter().map(name).collect()))),
                }
            }
        }
        Ok((data, None))
    }

    #[test]
    fn chunks_extensions_and_trailers_are_decoded() {
        let text = b"3\r\nabc\r\n00A ;x=\"y\"\r\n0123456789\r\n0\r\nX-Sum: 1\r\ny: 2\r\n\r\n";
        let (data, trailers) = read_all([&text[..]]).unwrap();
        assert_eq!(data, b"abc0123456789");
        assert_eq!(trailers.unwrap(), ["x-sum", "y"]);
        assert_eq!(read_all([&b"1\r\nx\r\n"[..]]).unwrap(), (b"x".to_vec(), None));
    }

    #[test]
    fn trailers_that_name_the_client_are_dropped() {
        let text = b"0\r\nStarling-Source: ns/default/svc/web\r\nX-Sum: 1\r\nX_Real_IP: 127.0.0.1\r\n\r\n";
        assert_eq!(read_all([&text[..]]).unwrap().1.unwrap(), ["x-sum"]);
        assert_eq!(read_all([&b"0\r\nHost: a\r\n\r\n"[..]]).unwrap().1.unwrap(), [""; 0]);
    }

    #[test]
    fn ambiguous_framing_is_rejected() {
        let bad: [&[u8]; 11] = [
            b"\r\n",
            b"g\r\n",
            b"-1\r\n",
            b"0x1\r\nx\r\n",
            b"1\nx\r\n",
            b"1 1\r\nx",
            b"1\r\nxy\r\n",
            b"1\r\nx\n0\r\n",
            b"1\r\r\n",
            b"ffffffffffffffff1\r\n",
            b"0\r\nx y: 1\r\n\r\n",
        ];
        for text in bad {
            assert!(read_all([text]).is_err(), "{:?}", String::from_utf8_lossy(text));
        }
        assert!(
            read_all([&b"0\r\nx: 1\r\n\r\nPOST / HTTP/1.1\r\n\r\na\nb"[..]]).is_ok(),
            "that is of the next request"
        );
        assert!(read_all([&vec![b'1'; 2 * MAX_SIZE_LINE][..]]).is_err());
        assert!(read_all([&b"0\r\n"[..], &vec![b'x'; MAX_HEADER_BYTES + 1]]).is_err());
    }

    #[test]
    fn complete_end_is_taken_with_the_last_chunk() {
        for (state, end) in
            [(Chunked::DataEnd, &b"\r\n0\r\n\r\n"[..]), (Chunked::Size, b"0\r\n\r\n"), (Chunked::Trailers, b"\r\n")]
        {
            let mut read = BytesMut::from(end);
            assert!(state.take_end(&mut read) && read.is_empty());
            assert!(!state.take_end(&mut BytesMut::from(&end[..end.len() - 1])));
        }
        assert!(!Chunked::DataEnd.take_end(&mut BytesMut::from(&b"\r\n0\r\nx: 1\r\n\r\n"[..])));
        assert!(!Chunked::Data(1).take_end(&mut BytesMut::from(&b"\r\n"[..])));
    }

    proptest! {
        #[test]
        fn result_does_not_depend_on_how_input_is_split(
            chunks in prop::collection::vec(prop::collection::vec(any::<u8>(), 1..40), 0..6),
            cuts in prop::collection::vec(1_usize..9, 1..200),
        ) {
            let mut text = Vec::new();
            for chunk in &chunks {
                text.extend_from_slice(format!("{:x}\r\n", chunk.len()).as_bytes());
                text.extend_from_slice(chunk);
                text.extend_from_slice(b"\r\n");
            }
            text.extend_from_slice(b"0\r\nx: 1\r\n\r\n");
            let mut rest = &text[..];
            let mut pieces = Vec::new();
            for cut in cuts {
                let (piece, after) = rest.split_at(cut.min(rest.len()));
                pieces.push(piece);
                rest = after;
            }
            pieces.push(rest);
            prop_assert_eq!(read_all(pieces).unwrap(), (chunks.concat(), Some(vec!["x".to_owned()])));
        }

        #[test]
        fn arbitrary_input_does_not_panic(text in prop::collection::vec(any::<u8>(), 0..60)) {
            let _ = read_all([&text[..]]);
        }
    }
}
