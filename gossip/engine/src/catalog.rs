//! The service catalog: records that each node signs about itself and its services.
//!
//! Records arrive by joins, by pulls and by anti-entropy. [`Catalog::apply`] verifies and merges them by
//! their owner's (generation, sequence), so that order and repetition do not matter.
//!
//! Merge rules:
//! - a record of a higher generation replaces all records of its owner's lower ones;
//! - within a generation the higher sequence wins; if an owner signs two records with one sequence, the one whose
//!   encoding sorts higher, so that all nodes agree;
//! - a withdrawal is a record with a higher sequence;
//! - records that exceed an owner's quota evict its own older ones. Withdrawals have a separate quota; an owner that
//!   exhausts it starts a new generation, which needs no old withdrawals.
//!
//! The owner of a record is the node that signed it. The sequence counts the owner's changes within one generation.

mod record;
mod service_entry;
mod store;
pub mod wire;

use std::collections::BTreeMap;

use bytes::Bytes;
pub(crate) use record::read_node_record;
#[cfg(any(test, feature = "raw"))]
pub(crate) use record::signed_bytes;
pub use record::{
    Content, Key, KeyError, MAX_KEY, MAX_KEYS, MAX_NODE, MAX_NODE_WITHDRAWN, MAX_RECORDS, MAX_VALUE, MAX_VERSION,
    MAX_WITHDRAWN, NODE_KEY, NodeRecord, RecordError, open, signed_size, text,
};
pub use service_entry::{PortEntry, ServiceEntry};
use starling_proto::mesh::v1;
use starling_proto::{Generation, NodeId};
pub use store::{Record, Records, RecordsByOwner};

use crate::{PublicKey, SigningKey};

/// Records of all nodes, this node included.
#[derive(Debug)]
pub struct Catalog {
    owner: NodeId,
    generation: Generation,
    sequence: u64,
    nodes: BTreeMap<NodeId, NodeValues>,
    /// Records of the previous generation, for nodes that began a new generation without a restart.
    previous: BTreeMap<NodeId, NodeValues>,
}

impl Catalog {
    /// An empty catalog of the node `owner`.
    pub fn new(owner: NodeId, generation: Generation) -> Self {
        Self { owner, generation, sequence: 0, nodes: BTreeMap::new(), previous: BTreeMap::new() }
    }

    /// Begins a new generation of this node, and returns its records of the previous generation.
    pub(crate) fn restart(&mut self, generation: Generation) -> Records {
        self.generation = generation;
        self.sequence = 0;
        self.nodes.remove(&self.owner).map_or_default(|values| values.records)
    }

    /// Sets a record of this node and returns the encoded `SignedValue`. An unchanged record is not signed again.
    pub fn set(&mut self, key: &str, body: Bytes, signer: &SigningKey) -> Result<Bytes, RecordError> {
        let known = self.nodes.get(&self.owner).and_then(|values| values.get(key));
        if let Some(known) = known.filter(|known| !known.is_withdrawn && known.value().body == body) {
            return Ok(known.to_bytes());
        }
        self.sign(key, body, false, signer)
    }

    /// Withdraws a record of this node and returns the encoded `SignedValue`.
    pub fn withdraw(&mut self, key: &str, signer: &SigningKey) -> Result<Bytes, RecordError> {
        let known = self.nodes.get(&self.owner).and_then(|values| values.get(key)).ok_or(RecordError::Unknown)?;
        if known.is_withdrawn {
            return Ok(known.to_bytes());
        }
        self.sign(key, Bytes::new(), true, signer)
    }

    fn sign(&mut self, key: &str, body: Bytes, withdrawn: bool, signer: &SigningKey) -> Result<Bytes, RecordError> {
        let sequence = self.sequence + 1;
        let mut value = v1::SignedValue {
            owner: self.owner.to_bytes(),
            generation: self.generation.0,
            key: key.to_owned(),
            // Deltas name a record by its version.
            version: sequence,
            sequence,
            withdrawn,
            body,
            signature: Bytes::new(),
        };
        value.signature = Bytes::copy_from_slice(&signer.sign(&record::signed_bytes(&value)));
        let record = checked(&value)?;
        let encoded = record.to_bytes();

        let values = self.nodes.entry(self.owner).or_insert_with(|| NodeValues::new(self.generation));
        values.check_room(&record)?;
        values.put(record);
        self.sequence = sequence;
        Ok(encoded)
    }

    /// Merges a record of another node. `public_key` is the owner's gossip key. Records of generations before `since`
    /// are stale.
    ///
    /// The caller passes only records of admitted members, which bounds the size of the catalog.
    pub fn apply(
        &mut self,
        owner: NodeId,
        key: &str,
        encoded: &Bytes,
        public_key: &impl PublicKey,
        since: Generation,
    ) -> Result<Change, RecordError> {
        if owner == self.owner {
            return Err(RecordError::OwnRecord);
        }

        let values = self.nodes.get(&owner);
        if values.and_then(|values| values.get(key)).is_some_and(|known| known.encoded() == *encoded) {
            return Ok(Change::Unchanged);
        }

        let (value, _) = record::open(owner, key, encoded, public_key)?;
        let generation = Generation(value.generation);
        if let Some(previous) = self.previous.get_mut(&owner).filter(|values| values.generation == generation) {
            // The previous generation is still in use, so its late records, such as a withdrawal, still apply.
            return previous.merge(checked(&value)?);
        }
        if generation < since || values.is_some_and(|values| values.generation > generation) {
            return Ok(Change::Stale);
        }

        let record = checked(&value)?;
        self.begin_generation(owner, generation);
        self.nodes.entry(owner).or_insert_with(|| NodeValues::new(generation)).merge(record)
    }

    /// Removes all records of a node.
    pub fn forget(&mut self, owner: NodeId) {
        self.nodes.remove(&owner);
        self.previous.remove(&owner);
    }

    /// Retires the records of another node's generations before `generation`.
    ///
    /// After a step of exactly one, the node is assumed to be still running, and to sign its records again, for example
    /// after too many withdrawals.
    ///
    /// Its old records then stay in use until new ones replace them, or until [`Self::end_previous`]. A larger step means
    /// a restart, and the old records are removed at once.
    pub(crate) fn begin_generation(&mut self, owner: NodeId, generation: Generation) {
        if self.nodes.get(&owner).is_none_or(|values| values.generation >= generation) {
            return;
        }
        self.previous.remove(&owner);
        if let Some(values) = self.nodes.remove(&owner)
            && values.generation.0 + 1 == generation.0
        {
            self.previous.insert(owner, values);
        }
    }

    /// Whether records of the previous generation are still in use.
    pub(crate) fn has_previous(&self, owner: NodeId) -> bool {
        self.previous.contains_key(&owner)
    }

    /// Removes the records of the previous generation. False if there are none.
    pub(crate) fn end_previous(&mut self, owner: NodeId) -> bool {
        self.previous.remove(&owner).is_some()
    }

    /// A hash of all records. Apart from collisions, it is equal on two nodes if and only if they have the same records.
    pub fn hash(&self) -> u64 {
        self.nodes.values().fold(0, |sum, values| sum.wrapping_add(values.hash()))
    }

    /// [`Self::hash`] of one node's records; 0 if there are none.
    pub fn hash_of(&self, owner: NodeId) -> u64 {
        self.nodes.get(&owner).map_or(0, NodeValues::hash)
    }

    /// The record that describes a node.
    pub fn node_record(&self, owner: NodeId) -> Option<&NodeRecord> {
        let mut generations = [&self.nodes, &self.previous].into_iter().filter_map(|nodes| nodes.get(&owner));
        generations.find_map(|values| values.description.as_ref())
    }

    /// Generation and sequence of a record.
    pub fn sequence(&self, owner: NodeId, key: &str) -> Option<(Generation, u64)> {
        let values = self.nodes.get(&owner)?;
        values.get(key).map(|record| (values.generation, record.sequence))
    }

    /// The generation of a node's records, and the sequence up to which none is missing here.
    pub fn progress(&self, owner: NodeId) -> Option<(Generation, u64)> {
        self.nodes.get(&owner).map(|values| (values.generation, values.synced))
    }

    /// Notes that all records of a node with a sequence above `after` and up to `last` have arrived. Returns false if
    /// earlier records are missing.
    pub(crate) fn on_delta(&mut self, owner: NodeId, generation: Generation, after: u64, last: u64) -> bool {
        let Some(values) = self.nodes.get_mut(&owner).filter(|values| values.generation == generation) else {
            return true;
        };

        let is_contiguous = after <= values.synced;
        if is_contiguous {
            values.advance(last);
        }
        is_contiguous
    }

    /// Notes that no record of this owner is missing. Call it when the owner's own hash matches the records here.
    pub(crate) fn mark_complete(&mut self, owner: NodeId) {
        if let Some(values) = self.nodes.get_mut(&owner) {
            values.synced = values.highest;
        }
    }

    /// The records of a node above a sequence and up to its [progress](Self::progress), sorted by sequence.
    pub fn records_after(&self, owner: NodeId, after: u64) -> Vec<&Record> {
        let Some(values) = self.nodes.get(&owner).filter(|values| values.synced > after) else { return Vec::new() };
        let is_in_range = |record: &&Record| record.sequence > after && record.sequence <= values.synced;

        // A faulty owner may sign two records with one sequence, or a version that differs from the sequence. Such
        // records are left out, because receivers would refuse the whole message.
        let mut records: Vec<_> =
            values.records().filter(|record| record.has_valid_version).filter(is_in_range).collect();
        records.sort_by_key(|record| record.sequence);
        records.dedup_by_key(|record| record.sequence);
        records
    }

    /// A record of one node.
    pub(crate) fn record(&self, owner: NodeId, key: &str) -> Option<v1::SignedValue> {
        self.nodes.get(&owner)?.get(key).map(Record::value)
    }

    /// The service instance with this key.
    pub fn service(&self, owner: NodeId, key: &str) -> Option<ServiceEntry> {
        self.nodes.get(&owner)?.get(key)?.content().into_service()
    }

    /// Service instances of all nodes, whether alive or not.
    pub fn services(&self) -> impl Iterator<Item = (NodeId, ServiceEntry)> {
        self.owners().flat_map(|owner| self.services_of(owner).map(move |entry| (owner, entry)))
    }

    /// Service instances of one node.
    pub fn services_of(&self, owner: NodeId) -> impl Iterator<Item = ServiceEntry> {
        self.offered_by(owner).filter_map(|record| record.content().into_service())
    }

    /// The records of a node that are not withdrawn, including those of its previous generation that are not replaced
    /// yet.
    pub(crate) fn offered_by(&self, owner: NodeId) -> impl Iterator<Item = &Record> {
        let current = self.nodes.get(&owner);
        let is_replaced = move |record: &Record| current.is_some_and(|values| values.get(record.key()).is_some());
        let previous = self.previous.get(&owner).into_iter().flat_map(NodeValues::records);

        let records = current.into_iter().flat_map(NodeValues::records);
        let in_use = records.chain(previous.filter(move |record| !is_replaced(record)));
        in_use.filter(|record| !record.is_withdrawn)
    }

    /// All records, decoded.
    pub fn values(&self) -> impl Iterator<Item = v1::SignedValue> {
        self.nodes.values().flat_map(NodeValues::records).map(Record::value)
    }

    /// All records of a node's current generation.
    pub(crate) fn records_of(&self, owner: NodeId) -> Option<&Records> {
        self.nodes.get(&owner).map(|values| &values.records)
    }

    /// The records of all other nodes.
    pub fn records_of_others(&self) -> RecordsByOwner {
        let others = self.nodes.iter().filter(|(owner, _)| **owner != self.owner);
        others.map(|(owner, values)| (*owner, values.records.clone())).collect()
    }

    /// Number and total size in bytes of all records.
    pub fn sizes(&self) -> (usize, usize) {
        let sizes = self.nodes.values().map(NodeValues::sizes);
        sizes.fold((0, 0), |(total_count, total_bytes), (count, bytes)| (total_count + count, total_bytes + bytes))
    }

    /// Encoded size of one node's records, in bytes.
    pub(crate) fn bytes_of(&self, owner: NodeId) -> usize {
        self.nodes.get(&owner).map_or(0, |values| values.sizes().1)
    }

    /// Nodes that have records.
    pub(crate) fn owners(&self) -> impl Iterator<Item = NodeId> {
        self.nodes.keys().copied()
    }

    /// The key of a local record that may be withdrawn to make room for `key`. Only records of unknown kinds give way,
    /// and only to records of known kinds.
    pub(crate) fn own_spare_key(&self, key: &str) -> Option<String> {
        let is_other = |key: &str| matches!(Key::parse(key), Ok(Key::Other(_)));
        let values = self.nodes.get(&self.owner)?;
        if is_other(key) {
            return None;
        }

        let mut own = values.records();
        own.find(|record| !record.is_withdrawn && is_other(record.key())).map(|record| record.key().to_owned())
    }

    /// Whether this node's quota of withdrawn records is exhausted.
    pub(crate) fn is_full_of_withdrawn(&self) -> bool {
        self.nodes.get(&self.owner).is_some_and(|values| values.withdrawn() >= MAX_WITHDRAWN)
    }

    /// Records of one node.
    pub fn values_of(&self, owner: NodeId) -> impl Iterator<Item = v1::SignedValue> {
        self.nodes.get(&owner).into_iter().flat_map(NodeValues::records).map(Record::value)
    }
}

/// Effect of a record on the catalog.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Change {
    /// The record is new, or newer than the known one.
    Changed,
    /// The record is already known.
    Unchanged,
    /// A newer record is known.
    Stale,
}

/// Checks the size and the body of a signed record.
fn checked(value: &v1::SignedValue) -> Result<Record, RecordError> {
    let record = Record::new(value);
    if record.encoded().len() > MAX_VALUE {
        return Err(RecordError::TooLarge(record.encoded().len()));
    }

    Content::read(value)?;
    Ok(record)
}

/// Number and size of records.
#[derive(Debug, Clone, Copy, Default)]
struct Usage {
    count: usize,
    bytes: usize,
}

/// The records of one node, all of one generation.
#[derive(Debug)]
struct NodeValues {
    generation: Generation,
    records: Records,
    /// The decoded node record, which every view needs.
    description: Option<NodeRecord>,
    offered: Usage,
    withdrawn: Usage,
    /// Sum of the records' hashes: independent of the order, and updated incrementally.
    hash: u64,
    /// The highest sequence of a record.
    highest: u64,
    /// No record up to this sequence is missing, unless a newer one has replaced it.
    synced: u64,
}

impl NodeValues {
    fn new(generation: Generation) -> Self {
        Self {
            generation,
            records: Records::default(),
            description: None,
            offered: Usage::default(),
            withdrawn: Usage::default(),
            hash: 0,
            highest: 0,
            synced: 0,
        }
    }

    fn get(&self, key: &str) -> Option<&Record> {
        self.records.get(key)
    }

    fn records(&self) -> impl Iterator<Item = &Record> {
        self.records.iter()
    }

    /// Number and total size in bytes.
    fn sizes(&self) -> (usize, usize) {
        (self.records.iter().len(), self.offered.bytes + self.withdrawn.bytes)
    }

    /// Number of withdrawn records.
    const fn withdrawn(&self) -> usize {
        self.withdrawn.count
    }

    fn usage(&mut self, withdrawn: bool) -> &mut Usage {
        if withdrawn { &mut self.withdrawn } else { &mut self.offered }
    }

    const fn hash(&self) -> u64 {
        self.hash
    }

    /// Checks the quota.
    fn check_room(&self, record: &Record) -> Result<(), RecordError> {
        let withdrawn = record.is_withdrawn;
        let (usage, max_count, max_bytes) = if withdrawn {
            (self.withdrawn, MAX_WITHDRAWN, MAX_NODE_WITHDRAWN)
        } else {
            (self.offered, MAX_RECORDS, MAX_NODE)
        };

        let known = self.records.get(record.key()).filter(|known| known.is_withdrawn == withdrawn);
        if known.is_none() && usage.count >= max_count {
            return Err(if withdrawn { RecordError::TooManyWithdrawn } else { RecordError::TooMany });
        }

        let replaced = known.map_or(0, |known| known.encoded().len());
        if usage.bytes - replaced + record.encoded().len() > max_bytes {
            return Err(RecordError::NodeFull);
        }
        Ok(())
    }

    /// Inserts a record, replacing the one with the same key.
    fn put(&mut self, record: Record) {
        let usage = self.usage(record.is_withdrawn);
        usage.count += 1;
        usage.bytes += record.encoded().len();
        self.hash = self.hash.wrapping_add(record.hash);
        if record.key() == NODE_KEY {
            self.description = if let Content::Node(description) = record.content() { Some(description) } else { None };
        }

        let sequence = record.sequence;
        let previous = self.records.insert(record);
        self.deduct(previous.as_ref());

        self.highest = self.highest.max(sequence);
        if sequence == self.synced + 1 {
            self.advance(sequence);
        }
    }

    /// Notes that no record up to this sequence is missing, and advances past later records that arrived early.
    fn advance(&mut self, sequence: u64) {
        self.synced = self.synced.max(sequence);
        while self.synced < self.highest && self.records().any(|record| record.sequence == self.synced + 1) {
            self.synced += 1;
        }
    }

    fn deduct(&mut self, record: Option<&Record>) {
        if let Some(record) = record {
            let usage = self.usage(record.is_withdrawn);
            usage.count -= 1;
            usage.bytes -= record.encoded().len();
            self.hash = self.hash.wrapping_sub(record.hash);
        }
    }

    /// Merges a record of the current generation.
    fn merge(&mut self, record: Record) -> Result<Change, RecordError> {
        if let Some(known) = self.records.get(record.key()) {
            match (record.sequence, record.encoded()).cmp(&(known.sequence, known.encoded())) {
                std::cmp::Ordering::Less => return Ok(Change::Stale),
                std::cmp::Ordering::Equal => return Ok(Change::Unchanged),
                std::cmp::Ordering::Greater => {}
            }
        }

        // Records of an honest owner always fit. An overflow consists of replayed old records whose withdrawals are
        // missing here, so the oldest is evicted.
        let mut evicted = Vec::new();
        while let Err(full) = self.check_room(&record) {
            let is_evictable =
                |other: &&Record| other.key() != record.key() && other.is_withdrawn == record.is_withdrawn;
            let others = self.records.iter().filter(is_evictable);
            let oldest = others.min_by_key(|other| other.sequence);
            let Some(oldest) = oldest.filter(|oldest| oldest.sequence < record.sequence) else {
                // A refused record changes nothing.
                for record in evicted {
                    self.put(record);
                }
                return Err(full);
            };

            let key = oldest.key().to_owned();
            let removed = self.records.remove(&key);
            self.deduct(removed.as_ref());
            evicted.extend(removed);
        }

        self.put(record);
        Ok(Change::Changed)
    }
}

#[cfg(test)]
mod tests;
