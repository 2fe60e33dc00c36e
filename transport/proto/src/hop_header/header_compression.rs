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
    lines: Vec<TableEntry>,
    size: usize,
    places: HashMap<u64, u8, RandomState>,
    /// Hashes of recent headers without an index; empty at first.
    recent: Vec<u64>,
    /// Index of the oldest hash.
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
    lines: Vec<Option<Box<ReceivedHeader>>>,
    size: usize,
    known: u64,
    /// Number of messages that must still carry the acknowledgement.
    acks_left: u8,
}

/// An entry of that table. Its bytes are copies, so that it does not keep a whole packet in memory.
#[derive(Debug, Clone)]
pub(super) struct ReceivedHeader {
    pub(super) name: Box<[u8]>,
    pub(super) value: Bytes,
    /// Spares each use the validation. `None` for an invalid header or a pseudo-header.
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
        let place = match self.places.get(&hash).copied() {
            Some(place) => place,
            None if self.was_seen(hash) && self.has_room(name, len) => self.define(hash, name, value),
            None => return HeaderEncoding::Literal,
        };
        let line = &self.lines[usize::from(place)];
        if *line.name != *name || *line.value != *value {
            return HeaderEncoding::Literal;
        }
        if self.acknowledged >> place & 1 == 1 {
            HeaderEncoding::Indexed(place)
        } else {
            HeaderEncoding::LiteralWithIndex(place)
        }
    }

    /// The peer acknowledged these entries.
    pub(super) fn on_acknowledged(&mut self, places: u64) {
        self.acknowledged |= places;
    }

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
        let fits = self.lines.len() < MAX_ENTRIES && self.size + len <= MAX_TABLE_SIZE;
        fits && self.lines.iter().filter(|line| *line.name == *name).count() < MAX_ENTRIES_PER_NAME
    }

    fn define(&mut self, hash: u64, name: &[u8], value: &[u8]) -> u8 {
        let place = u8::try_from(self.lines.len()).expect("there are 64");
        self.lines.push(TableEntry { name: name.into(), value: value.into() });
        self.size += name.len() + value.len();
        self.places.insert(hash, place);
        place
    }
}

impl DecoderTable {
    pub(super) fn entry(&self, place: u64) -> Result<&ReceivedHeader, &'static str> {
        let line = usize::try_from(place).ok().and_then(|place| self.lines.get(place)?.as_deref());
        line.ok_or("a line is named that was never said")
    }

    /// Stores a header. The peer repeats it until it gets the acknowledgement.
    pub(super) fn define(&mut self, place: u64, name: &[u8], value: &[u8]) -> Result<(), &'static str> {
        let place =
            usize::try_from(place).ok().filter(|place| *place < MAX_ENTRIES).ok_or("more lines than may be known")?;
        self.acks_left = ACK_REPEATS;
        if self.lines.len() <= place {
            self.lines.resize(place + 1, None);
        }
        if let Some(known) = &self.lines[place] {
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
        self.lines[place] =
            Some(Box::new(ReceivedHeader { name: name.into(), value: Bytes::copy_from_slice(value), valid }));
        self.known |= 1 << place;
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
        let mut said = EncoderTable::default();
        assert_eq!(said.encode(b"accept", b"*/*"), HeaderEncoding::Literal);
        for _ in 0..3 {
            assert_eq!(said.encode(b"accept", b"*/*"), HeaderEncoding::LiteralWithIndex(0));
        }
        said.on_acknowledged(1);
        assert_eq!(said.encode(b"accept", b"*/*"), HeaderEncoding::Indexed(0));
        assert_eq!(said.encode(b"accept*", b"/*"), HeaderEncoding::Literal, "the same bytes and not the same line");
    }

    #[test]
    fn changing_header_does_not_fill_the_table() {
        let mut said = EncoderTable::default();
        for second in 0..1_000 {
            for _ in 0..3 {
                said.encode(b"date", format!("{second}").as_bytes());
            }
        }
        assert_eq!(said.lines.len(), MAX_ENTRIES_PER_NAME);
        assert_eq!(
            [said.encode(b"server", b"x"), said.encode(b"server", b"x")],
            [HeaderEncoding::Literal, HeaderEncoding::LiteralWithIndex(8)]
        );
    }

    #[test]
    fn table_size_is_limited_on_both_sides() {
        let (mut said, mut heard) = (EncoderTable::default(), DecoderTable::default());
        for n in 0..200 {
            let (name, value) = (format!("x-{n}"), "v".repeat(n * 10));
            for _ in 0..2 {
                if let HeaderEncoding::LiteralWithIndex(place) = said.encode(name.as_bytes(), value.as_bytes()) {
                    heard.define(place.into(), name.as_bytes(), value.as_bytes()).unwrap();
                }
            }
        }
        assert!(said.size <= MAX_TABLE_SIZE && said.lines.len() <= MAX_ENTRIES && heard.size == said.size);
        assert!(heard.define(64, b"a", b"b").is_err());
        assert!(heard.define(0, b"x-0", b"other").is_err());
        assert!(heard.entry(63).is_err() || said.lines.len() == MAX_ENTRIES);
    }

    #[test]
    fn acknowledgement_is_repeated_a_few_times() {
        let mut heard = DecoderTable::default();
        assert_eq!(heard.take_acknowledged(), None);
        heard.define(1, b"a", b"b").unwrap();
        assert_eq!(std::iter::from_fn(|| heard.take_acknowledged()).collect::<Vec<_>>(), [2; 8]);
    }
}
