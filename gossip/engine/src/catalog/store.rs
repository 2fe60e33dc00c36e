//! Records in memory. Every node holds the records of all other nodes, so they stay encoded until they are read.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use aws_lc_rs::digest;
use bytes::Bytes;
use prost::Message;
use starling_proto::NodeId;
use starling_proto::mesh::v1;

use super::record::Content;

/// The records of each owner. Cheap to clone.
pub type RecordsByOwner = BTreeMap<NodeId, Records>;

/// A record in its canonical encoding. Cheap to clone.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Record {
    pub(super) hash: u64,
    pub(super) sequence: u64,
    pub(super) is_withdrawn: bool,
    /// The version equals the sequence, as in every record of a correct node.
    pub(super) has_valid_version: bool,
    encoded: Arc<[u8]>,
    /// Position of the key in the encoding.
    key_start: u16,
    key_len: u16,
}

impl Record {
    /// Encodes a record without verifying it.
    #[must_use]
    pub fn new(value: &v1::SignedValue) -> Self {
        let encoded: Arc<[u8]> = value.encode_to_vec().into();
        // Any place in the encoding that has the same bytes as the key will do.
        let key_start = (0..encoded.len()).find(|at| encoded[*at..].starts_with(value.key.as_bytes())).unwrap_or(0);

        let mut context = digest::Context::new(&digest::SHA256);
        context.update(&value.owner);
        context.update(&encoded);
        let mut hash = [0; 8];
        hash.copy_from_slice(&context.finish().as_ref()[..8]);

        Self {
            hash: u64::from_be_bytes(hash),
            sequence: value.sequence,
            is_withdrawn: value.withdrawn,
            has_valid_version: value.version == value.sequence,
            encoded,
            key_start: key_start.try_into().unwrap_or_default(),
            key_len: value.key.len().try_into().unwrap_or_default(),
        }
    }

    /// The catalog key.
    #[must_use]
    pub fn key(&self) -> &str {
        str::from_utf8(self.key_bytes()).unwrap_or_default()
    }

    fn key_bytes(&self) -> &[u8] {
        &self.encoded[self.key_start.into()..][..self.key_len.into()]
    }

    /// The position of this record among the changes of its owner.
    #[must_use]
    pub const fn sequence(&self) -> u64 {
        self.sequence
    }

    /// The encoded `SignedValue`.
    #[must_use]
    pub fn encoded(&self) -> &[u8] {
        &self.encoded
    }

    /// The encoded `SignedValue`, sharing this record's allocation.
    #[must_use]
    pub fn to_bytes(&self) -> Bytes {
        Bytes::from_owner(Arc::clone(&self.encoded))
    }

    /// Decodes the record.
    #[must_use]
    pub fn value(&self) -> v1::SignedValue {
        v1::SignedValue::decode(self.to_bytes()).unwrap_or_default()
    }

    /// Decodes the body. An invalid body counts as unknown.
    pub(crate) fn content(&self) -> Content {
        Content::read(&self.value()).unwrap_or(Content::Unknown)
    }
}

/// The records of one node, sorted by key. Cheap to clone.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Records(Arc<Vec<Record>>);

impl Records {
    /// The record with this key.
    #[must_use]
    pub fn get(&self, key: &str) -> Option<&Record> {
        self.0.get(self.position(key).ok()?)
    }

    /// Adds a record, and returns the one that it replaces.
    pub fn insert(&mut self, record: Record) -> Option<Record> {
        let position = self.position(record.key());
        let records = Arc::make_mut(&mut self.0);
        match position {
            Ok(at) => Some(std::mem::replace(&mut records[at], record)),
            Err(at) => {
                records.insert(at, record);
                None
            }
        }
    }

    /// Removes the record with this key.
    pub fn remove(&mut self, key: &str) -> Option<Record> {
        let at = self.position(key).ok()?;
        Some(Arc::make_mut(&mut self.0).remove(at))
    }

    /// All records.
    pub fn iter(&self) -> impl ExactSizeIterator<Item = &Record> {
        self.0.iter()
    }

    /// The records that `other` lacks, or has in another version.
    pub(crate) fn difference(&self, other: &Self) -> impl Iterator<Item = &Record> {
        let hashes: BTreeSet<u64> = other.iter().map(|record| record.hash).collect();
        self.iter().filter(move |record| !hashes.contains(&record.hash))
    }

    fn position(&self, key: &str) -> Result<usize, usize> {
        self.0.binary_search_by(|record| record.key_bytes().cmp(key.as_bytes()))
    }
}

impl FromIterator<Record> for Records {
    /// Of two records with one key, the later one is kept.
    fn from_iter<I: IntoIterator<Item = Record>>(all: I) -> Self {
        let mut records = Self::default();
        for record in all {
            records.insert(record);
        }
        records
    }
}
