//! Header compression of HTTP/2 (RFC 7541). Unlike the decoder of `h2`, this one accepts any bytes as a name or value.

use std::borrow::Cow;
use std::collections::VecDeque;

use compcol::hpack::huffman;

/// Default of `SETTINGS_HEADER_TABLE_SIZE`, in bytes. The node never announces another size.
const MAX_TABLE_SIZE: usize = 4096;

/// RFC 7541, appendix A.
pub(super) const STATIC_TABLE: [(&str, &str); 61] = [
    (":authority", ""),
    (":method", "GET"),
    (":method", "POST"),
    (":path", "/"),
    (":path", "/index.html"),
    (":scheme", "http"),
    (":scheme", "https"),
    (":status", "200"),
    (":status", "204"),
    (":status", "206"),
    (":status", "304"),
    (":status", "400"),
    (":status", "404"),
    (":status", "500"),
    ("accept-charset", ""),
    ("accept-encoding", "gzip, deflate"),
    ("accept-language", ""),
    ("accept-ranges", ""),
    ("accept", ""),
    ("access-control-allow-origin", ""),
    ("age", ""),
    ("allow", ""),
    ("authorization", ""),
    ("cache-control", ""),
    ("content-disposition", ""),
    ("content-encoding", ""),
    ("content-language", ""),
    ("content-length", ""),
    ("content-location", ""),
    ("content-range", ""),
    ("content-type", ""),
    ("cookie", ""),
    ("date", ""),
    ("etag", ""),
    ("expect", ""),
    ("expires", ""),
    ("from", ""),
    ("host", ""),
    ("if-match", ""),
    ("if-modified-since", ""),
    ("if-none-match", ""),
    ("if-range", ""),
    ("if-unmodified-since", ""),
    ("last-modified", ""),
    ("link", ""),
    ("location", ""),
    ("max-forwards", ""),
    ("proxy-authenticate", ""),
    ("proxy-authorization", ""),
    ("range", ""),
    ("referer", ""),
    ("refresh", ""),
    ("retry-after", ""),
    ("server", ""),
    ("set-cookie", ""),
    ("strict-transport-security", ""),
    ("transfer-encoding", ""),
    ("user-agent", ""),
    ("vary", ""),
    ("via", ""),
    ("www-authenticate", ""),
];

/// Size of a field in a header list or a compression table, in bytes (RFC 9113, section 6.5.2).
pub const fn field_size(name: &[u8], value: &[u8]) -> usize {
    name.len() + value.len() + 32
}

/// Why a header block was not decoded. The compression state is lost, so the connection must end.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum BlockError {
    /// The compression or the framing is invalid.
    Corrupt,
    /// The block is too large even to skip it.
    Flood,
}

#[derive(Debug)]
struct Entry {
    name: Vec<u8>,
    value: Vec<u8>,
}

#[derive(Debug)]
pub(super) struct Decoder {
    /// The dynamic table, newest entry first.
    table: VecDeque<Entry>,
    size: usize,
    capacity: usize,
    /// Number of changes of the table.
    version: u64,
}

impl Decoder {
    pub(super) const fn new() -> Self {
        Self { table: VecDeque::new(), size: 0, capacity: MAX_TABLE_SIZE, version: 0 }
    }

    /// The number of changes of the dynamic table. While it stays the same, equal blocks have equal fields.
    pub(super) const fn version(&self) -> u64 {
        self.version
    }

    /// Passes the position, name and value of each field in a complete block to `on_field` (RFC 7541, section 6).
    pub(super) fn decode(
        &mut self,
        mut block: &[u8],
        mut on_field: impl FnMut(usize, &[u8], &[u8]) -> Result<(), BlockError>,
    ) -> Result<(), BlockError> {
        let length = block.len();

        // Size updates precede all fields.
        while let [0x20..0x40, ..] = block {
            self.capacity = take_integer(&mut block, 0x1f)?;
            if self.capacity > MAX_TABLE_SIZE {
                return Err(BlockError::Corrupt);
            }
            self.evict();
        }

        while let Some(first) = block.first() {
            let position = length - block.len();
            // The leading bits give the kind: 1 an indexed field, 01 a literal that enters the table, 001 a size update, 000
            // a literal that does not enter it.
            let enters_table = match first {
                0x80.. => {
                    let (name, value) = self.get(take_integer(&mut block, 0x7f)?)?;
                    on_field(position, name, value)?;
                    continue;
                }
                0x40..0x80 => true,
                0x20..0x40 => return Err(BlockError::Corrupt),
                0..0x20 => false,
            };

            let name = match take_integer(&mut block, if enters_table { 0x3f } else { 0x0f })? {
                0 => take_string(&mut block)?,
                index => Cow::Borrowed(self.get(index)?.0),
            };
            let value = take_string(&mut block)?;
            on_field(position, &name, &value)?;

            if enters_table {
                let entry = Entry { name: name.into_owned(), value: value.into_owned() };
                self.size += field_size(&entry.name, &entry.value);
                self.table.push_front(entry);
                self.evict();
            }
        }
        Ok(())
    }

    fn get(&self, index: usize) -> Result<(&[u8], &[u8]), BlockError> {
        let position = index.checked_sub(1).ok_or(BlockError::Corrupt)?;
        if let Some((name, value)) = STATIC_TABLE.get(position) {
            return Ok((name.as_bytes(), value.as_bytes()));
        }

        let entry = self.table.get(position - STATIC_TABLE.len()).ok_or(BlockError::Corrupt)?;
        Ok((&entry.name, &entry.value))
    }

    /// Counts a change of the table, and drops the oldest entries until the table fits its capacity.
    fn evict(&mut self) {
        self.version += 1;
        while self.size > self.capacity
            && let Some(oldest) = self.table.pop_back()
        {
            self.size -= field_size(&oldest.name, &oldest.value);
        }
    }
}

/// Reads an integer of up to five bytes. `mask` selects its bits in the first byte (RFC 7541, section 5.1).
fn take_integer(block: &mut &[u8], mask: u8) -> Result<usize, BlockError> {
    let prefix = block.split_off_first().ok_or(BlockError::Corrupt)? & mask;
    let mut integer = usize::from(prefix);
    if prefix < mask {
        return Ok(integer);
    }

    for shift in [0, 7, 14, 21] {
        let byte = block.split_off_first().ok_or(BlockError::Corrupt)?;
        integer += usize::from(byte & 0x7f) << shift;
        if byte & 0x80 == 0 {
            return Ok(integer);
        }
    }
    Err(BlockError::Corrupt)
}

fn take_string<'b>(block: &mut &'b [u8]) -> Result<Cow<'b, [u8]>, BlockError> {
    let is_huffman = matches!(block.first(), Some(0x80..));
    let length = take_integer(block, 0x7f)?;
    let bytes = block.split_off(..length).ok_or(BlockError::Corrupt)?;
    if !is_huffman {
        return Ok(Cow::Borrowed(bytes));
    }
    huffman::decode(bytes).map(Cow::Owned).map_err(|_| BlockError::Corrupt)
}

/// Appends a field that neither reads nor changes a compression table (RFC 7541, section 6.2.2).
#[allow(clippy::cast_possible_truncation, reason = "each byte takes the low seven bits")]
pub(super) fn put_literal(block: &mut Vec<u8>, name: &[u8], value: &[u8]) {
    block.push(0);
    for string in [name, value] {
        let mut length = string.len();
        if length >= 0x7f {
            block.push(0x7f);
            length -= 0x7f;
            while length >= 0x80 {
                block.push(length as u8 | 0x80);
                length >>= 7;
            }
        }

        block.push(length as u8);
        block.extend_from_slice(string);
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn corrupt_compression_is_an_error() {
        for (case, block) in [
            ("index 0", &[0x80][..]),
            ("an index beyond the table", &[0xbe]),
            ("an evicted entry", &[0x20, 0x41, 1, b'a', 0xbe]),
            ("an endless integer", &[0xff; 10]),
            ("a truncated string", &[0x01, 5, b'a']),
            ("a table of 4,097 bytes", &[0x3f, 0xe2, 0x1f]),
            ("a size update after a field", &[0x82, 0x20]),
            ("the end symbol in a string", &[0x01, 0x84, 0xff, 0xff, 0xff, 0xff]),
        ] {
            assert_eq!(Decoder::new().decode(block, |_, _, _| Ok(())), Err(BlockError::Corrupt), "{case}");
        }
    }

    #[test]
    fn huffman_string_may_end_with_any_byte_at_any_bit() {
        for last in 0..=u8::MAX {
            for before in 0..8 {
                let text = [vec![b'a'; before], vec![last]].concat();
                let mut coded = huffman::encode(&text);
                coded.insert(0, 0x80 | u8::try_from(coded.len()).unwrap());

                assert_eq!(take_string(&mut &coded[..]).unwrap(), text);
            }
        }
    }

    proptest! {
        #[test]
        fn arbitrary_blocks_keep_the_table_within_its_limit(blocks: Vec<Vec<u8>>) {
            let mut decoder = Decoder::new();
            for block in blocks {
                if decoder.decode(&block, |_, _, _| Ok(())).is_err() {
                    decoder = Decoder::new();
                }
                prop_assert!(decoder.size <= MAX_TABLE_SIZE);
            }
        }
    }
}
