//! Header compression between nodes. Each direction of a connection has a table of repeated headers, which later messages
//! refer to by index.

use std::collections::HashMap;
use std::hash::{BuildHasher, Hasher};

use bytes::Bytes;
use foldhash::fast::RandomState;

use crate::header_list::OwnedField;

/// Maximum number of table entries in each direction.
const MAX_ENTRIES: usize = 64;
/// Maximum size of all entries, in bytes of names and values.
const MAX_TABLE_SIZE: usize = 16 * 1024;
/// Maximum size of one entry, in bytes.
const MAX_ENTRY_SIZE: usize = 1024;
/// Maximum number of entries for one name, since values such as `date` change all the time.
const MAX_ENTRIES_PER_NAME: usize = 8;
/// Number of recent headers remembered to detect repetitions.
const RECENT: usize = 64;
/// Number of header messages that carry each acknowledgement, since some may be lost with their streams.
const ACK_REPEATS: u8 = 8;

/// Header compression of one connection, in both directions. A repeated header (name and value) takes four bytes.
///
/// Streams may overtake each other, so a header is sent in full, with its table index, until the peer has acknowledged
/// the entry. An index is never reused.
#[derive(Debug, Default)]
pub struct HeaderCompression {
    pub(super) encoder: EncoderTable,
    pub(super) decoder: DecoderTable,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum HeaderEncoding {
    /// In full.
    Literal,
    /// In full, to be stored at this index.
    LiteralWithIndex(u8),
    /// By table index.
    Indexed(u8),
}

/// Table of sent headers.
#[derive(Debug, Default)]
pub(super) struct EncoderTable {
    hasher: RandomState,
    entries: Vec<TableEntry>,
    size: usize,
    /// The table index of each entry, by the hash of its name and value.
    indexes: HashMap<u64, u8, RandomState>,
    /// Hashes of recent headers without an index; empty at first.
    recent: Vec<u64>,
    /// The position in `recent` that the next hash overwrites, once `recent` is full.
    oldest: usize,
    /// Entries that the peer has acknowledged, one bit each.
    acknowledged: u64,
}

#[derive(Debug)]
struct TableEntry {
    name: Box<[u8]>,
    value: Box<[u8]>,
}

/// Table of received headers.
#[derive(Debug, Default)]
pub(super) struct DecoderTable {
    entries: Vec<Option<Box<ReceivedHeader>>>,
    size: usize,
    /// Entries that are defined, one bit each.
    known: u64,
    /// Number of messages that must still carry the acknowledgement.
    acks_left: u8,
}

/// An entry of the [`DecoderTable`]. Its bytes are copies, so that it does not keep a whole packet in memory.
#[derive(Debug, Clone)]
pub(super) struct ReceivedHeader {
    pub(super) name: Box<[u8]>,
    pub(super) value: Bytes,
    /// The validated field, so that each use need not validate it again. `None` for an invalid header or a pseudo-header.
    pub(super) valid: Option<OwnedField>,
}

impl EncoderTable {
    pub(super) fn encode(&mut self, name: &[u8], value: &[u8]) -> HeaderEncoding {
        let len = name.len() + value.len();
        if len > MAX_ENTRY_SIZE {
            return HeaderEncoding::Literal;
        }

        let mut hasher = self.hasher.build_hasher();
        hasher.write(name);
        hasher.write(value);
        let hash = hasher.finish();

        // A header gets an entry only when it repeats.
        let index = match self.indexes.get(&hash).copied() {
            Some(index) => index,
            None if self.was_seen(hash) && self.has_room(name, len) => self.define(hash, name, value),
            None => return HeaderEncoding::Literal,
        };

        // Two headers may have the same hash, so compare the entry itself.
        let entry = &self.entries[usize::from(index)];
        if *entry.name != *name || *entry.value != *value {
            return HeaderEncoding::Literal;
        }

        if self.acknowledged >> index & 1 == 1 {
            HeaderEncoding::Indexed(index)
        } else {
            HeaderEncoding::LiteralWithIndex(index)
        }
    }

    /// The peer acknowledged these entries.
    pub(super) fn on_acknowledged(&mut self, entries: u64) {
        self.acknowledged |= entries;
    }

    /// Whether this hash is among the recent ones. If not, it is added.
    fn was_seen(&mut self, hash: u64) -> bool {
        if self.recent.contains(&hash) {
            return true;
        }

        if self.recent.len() < RECENT {
            self.recent.push(hash);
        } else {
            self.recent[self.oldest] = hash;
            self.oldest = (self.oldest + 1) % RECENT;
        }
        false
    }

    fn has_room(&self, name: &[u8], len: usize) -> bool {
        let fits = self.entries.len() < MAX_ENTRIES && self.size + len <= MAX_TABLE_SIZE;
        fits && self.entries.iter().filter(|entry| *entry.name == *name).count() < MAX_ENTRIES_PER_NAME
    }

    fn define(&mut self, hash: u64, name: &[u8], value: &[u8]) -> u8 {
        let index = u8::try_from(self.entries.len()).expect("there are 64");
        self.entries.push(TableEntry { name: name.into(), value: value.into() });
        self.size += name.len() + value.len();
        self.indexes.insert(hash, index);
        index
    }
}

impl DecoderTable {
    pub(super) fn entry(&self, index: u64) -> Result<&ReceivedHeader, &'static str> {
        let entry = usize::try_from(index).ok().and_then(|index| self.entries.get(index)?.as_deref());
        entry.ok_or("a line is named that was never said")
    }

    /// Stores a header. The peer repeats it until it gets the acknowledgement.
    pub(super) fn define(&mut self, index: u64, name: &[u8], value: &[u8]) -> Result<(), &'static str> {
        let index =
            usize::try_from(index).ok().filter(|index| *index < MAX_ENTRIES).ok_or("more lines than may be known")?;
        self.acks_left = ACK_REPEATS;
        if self.entries.len() <= index {
            self.entries.resize(index + 1, None);
        }

        if let Some(known) = &self.entries[index] {
            return if *known.name == *name && known.value == value {
                Ok(())
            } else {
                Err("a place is given to another line")
            };
        }
        self.size += name.len() + value.len();
        if self.size > MAX_TABLE_SIZE {
            return Err("longer lines than may be known");
        }

        let valid = OwnedField::new(name, value);
        self.entries[index] =
            Some(Box::new(ReceivedHeader { name: name.into(), value: Bytes::copy_from_slice(value), valid }));
        self.known |= 1 << index;
        Ok(())
    }

    /// Entries to acknowledge, if the peer may not know them yet.
    pub(super) fn take_acknowledged(&mut self) -> Option<u64> {
        self.acks_left = self.acks_left.checked_sub(1)?;
        Some(self.known)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn repeated_header_is_indexed_after_its_acknowledgement() {
        let mut encoder = EncoderTable::default();
        assert_eq!(encoder.encode(b"accept", b"*/*"), HeaderEncoding::Literal);
        for _ in 0..3 {
            assert_eq!(encoder.encode(b"accept", b"*/*"), HeaderEncoding::LiteralWithIndex(0));
        }
        encoder.on_acknowledged(1);
        assert_eq!(encoder.encode(b"accept", b"*/*"), HeaderEncoding::Indexed(0));
        assert_eq!(encoder.encode(b"accept*", b"/*"), HeaderEncoding::Literal, "the same bytes and not the same line");
    }

    #[test]
    fn changing_header_does_not_fill_the_table() {
        let mut encoder = EncoderTable::default();
        for second in 0..1_000 {
            for _ in 0..3 {
                encoder.encode(b"date", format!("{second}").as_bytes());
            }
        }
        assert_eq!(encoder.entries.len(), MAX_ENTRIES_PER_NAME);
        assert_eq!(
            [encoder.encode(b"server", b"x"), encoder.encode(b"server", b"x")],
            [HeaderEncoding::Literal, HeaderEncoding::LiteralWithIndex(8)]
        );
    }

    #[test]
    fn table_size_is_limited_on_both_sides() {
        let mut encoder = EncoderTable::default();
        let mut decoder = DecoderTable::default();
        for n in 0..200 {
            let name = format!("x-{n}");
            let value = "v".repeat(n * 10);
            for _ in 0..2 {
                if let HeaderEncoding::LiteralWithIndex(place) = encoder.encode(name.as_bytes(), value.as_bytes()) {
                    decoder.define(place.into(), name.as_bytes(), value.as_bytes()).unwrap();
                }
            }
        }
        assert!(encoder.size <= MAX_TABLE_SIZE && encoder.entries.len() <= MAX_ENTRIES && decoder.size == encoder.size);
        assert!(decoder.define(64, b"a", b"b").is_err());
        assert!(decoder.define(0, b"x-0", b"other").is_err());
        assert!(decoder.entry(63).is_err() || encoder.entries.len() == MAX_ENTRIES);
    }

    #[test]
    fn acknowledgement_is_repeated_a_few_times() {
        let mut decoder = DecoderTable::default();
        assert_eq!(decoder.take_acknowledged(), None);
        decoder.define(1, b"a", b"b").unwrap();
        assert_eq!(std::iter::from_fn(|| decoder.take_acknowledged()).collect::<Vec<_>>(), [2; 8]);
    }
}
