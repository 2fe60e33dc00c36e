//! The file with catalog values of other nodes: a log of signed values and removed keys. After a restart a value counts
//! only if its owner is up and has not restarted.

use std::fs::{File, OpenOptions};
use std::io::{self, BufWriter, Write as _};
use std::path::{Path, PathBuf};

use bytes::Bytes;
use prost::Message;
use starling_gossip::catalog::{Record, Records, RecordsByOwner};
use starling_proto::mesh::v1::SignedValue;
use starling_proto::{NodeId, atomic_file};

use super::file::{if_writable, log_record, read_limited, read_log};

/// Maximum size in bytes. A longer file was not written by a node; the values of 60,000 instances use less than half.
const MAX_FILE: u64 = 80 << 20;
/// Minimum size of stale records that is worth a new file, in bytes.
const MIN_STALE_BYTES: u64 = 64 << 10;
/// Bytes that the log adds to a value.
const RECORD_OVERHEAD: usize = 15;

/// A record of the log. In protobuf, so that later versions can add fields.
#[derive(Clone, PartialEq, Message)]
struct StoredRecord {
    #[prost(message, optional, tag = "1")]
    value: Option<SignedValue>,
    /// The owner and key of a removed value, if `value` is not set.
    #[prost(bytes = "bytes", tag = "2")]
    owner: Bytes,
    #[prost(string, tag = "3")]
    key: String,
}

#[derive(Debug)]
pub(super) struct RecordsFile {
    path: PathBuf,
    /// `None` after a failed write: the next one replaces the file.
    file: Option<File>,
    /// The values on disk. They share their memory with the catalog.
    written: RecordsByOwner,
    length: u64,
}

impl RecordsFile {
    /// Opens or creates the file. Returns its values. An incomplete last record is removed.
    pub(super) fn open(path: &Path) -> io::Result<(Self, RecordsByOwner)> {
        let bytes = read_limited(path, MAX_FILE)?;
        let log = read_log(&bytes);

        let mut values = RecordsByOwner::new();
        for stored in log.payloads.iter().filter_map(|payload| StoredRecord::decode(*payload).ok()) {
            let owner = stored.value.as_ref().map_or(&stored.owner, |value| &value.owner);
            let Ok(owner) = NodeId::try_from(&owner[..]) else { continue };

            let records = values.entry(owner).or_default();
            match &stored.value {
                Some(value) => records.insert(Record::new(value)),
                None => records.remove(&stored.key),
            };
        }
        values.retain(|_, records| records.iter().len() > 0);

        let file = if_writable(OpenOptions::new().create(true).append(true).open(path))?;
        let length =
            file.as_ref().map_or(Ok(bytes.len() as u64), |file| file.metadata().map(|metadata| metadata.len()))?;
        let mut this = Self { path: path.to_owned(), file, written: values.clone(), length };
        if log.whole as u64 != length || this.is_stale() {
            if_writable(this.rewrite())?;
        }
        Ok((this, values))
    }

    /// Appends changed values. Not synced: values lost in a crash are received again.
    pub(super) fn update(&mut self, values: &RecordsByOwner) -> io::Result<()> {
        let before = std::mem::replace(&mut self.written, values.clone());
        let Some(file) = self.file.take() else { return self.rewrite() };

        // After an error, the file may end with part of a record. `self.file` then stays `None`, so the next update
        // replaces the file.
        let mut writer = BufWriter::new(file);
        for line in changes(&before, values) {
            writer.write_all(&line)?;
            self.length += line.len() as u64;
        }
        self.file = Some(writer.into_inner()?);

        if self.is_stale() { self.rewrite() } else { Ok(()) }
    }

    /// Returns true if more than half of the file is stale.
    fn is_stale(&self) -> bool {
        let records = self.written.values().flat_map(Records::iter);
        let live: usize = records.map(|record| record.encoded().len() + RECORD_OVERHEAD).sum();
        self.length > 2 * live as u64 + MIN_STALE_BYTES
    }

    fn rewrite(&mut self) -> io::Result<()> {
        self.file = None;
        atomic_file::replace_in_parts(&self.path, changes(&RecordsByOwner::new(), &self.written), atomic_file::PUBLIC)?;

        let file = OpenOptions::new().append(true).open(&self.path)?;
        self.length = file.metadata()?.len();
        self.file = Some(file);
        Ok(())
    }
}

/// The records of the log that lead from one state to the other.
fn changes<'a>(before: &'a RecordsByOwner, after: &'a RecordsByOwner) -> impl Iterator<Item = Vec<u8>> {
    let set = changed_records(after, before).filter(|(_, record, old)| *old != Some(record));
    let removed = changed_records(before, after).filter(|(.., new)| new.is_none());

    set.map(|(_, value, _)| record(&value.value())).chain(removed.map(|(owner, value, _)| {
        let gone = StoredRecord { value: None, owner: owner.to_bytes(), key: value.key().to_owned() };
        log_record(&gone.encode_to_vec()).unwrap_or_default()
    }))
}

/// All records in `state` of the owners whose records differ in `other`. Yields the owner, the record, and the record
/// with the same key in `other`.
fn changed_records<'a>(
    state: &'a RecordsByOwner,
    other: &'a RecordsByOwner,
) -> impl Iterator<Item = (NodeId, &'a Record, Option<&'a Record>)> {
    let changed = state.iter().filter(|(owner, records)| other.get(owner) != Some(records));
    changed.flat_map(|(owner, records)| {
        let others = other.get(owner);
        records.iter().map(move |record| (*owner, record, others.and_then(|others| others.get(record.key()))))
    })
}

fn record(value: &SignedValue) -> Vec<u8> {
    let stored = StoredRecord { value: Some(value.clone()), ..StoredRecord::default() };
    log_record(&stored.encode_to_vec()).unwrap_or_default()
}

/// Groups values by their owners.
#[cfg(test)]
pub(crate) fn by_owner(values: &[SignedValue]) -> RecordsByOwner {
    let mut records = RecordsByOwner::new();
    for value in values {
        records.entry(NodeId::try_from(&value.owner[..]).unwrap()).or_default().insert(Record::new(value));
    }
    records
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    fn value(owner: u8, key: &str, sequence: u64) -> SignedValue {
        SignedValue {
            owner: NodeId::from_bytes([owner; 16]).to_bytes(),
            generation: 1,
            key: key.to_owned(),
            version: sequence,
            sequence,
            withdrawn: false,
            body: vec![owner; 50].into(),
            signature: sequence.to_be_bytes().repeat(8).into(),
        }
    }

    fn open(path: &Path) -> (RecordsFile, Vec<SignedValue>) {
        let (file, records) = RecordsFile::open(path).unwrap();
        (file, records.values().flat_map(Records::iter).map(Record::value).collect())
    }

    #[test]
    fn values_are_restored_and_only_changes_are_written() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("records");
        let length = || fs::metadata(&path).unwrap().len();
        let (mut file, stored) = open(&path);
        assert_eq!(stored, []);
        file.update(&by_owner(&[value(1, "a", 1), value(1, "b", 2), value(2, "a", 1)])).unwrap();
        let before = length();
        file.update(&by_owner(&[value(1, "a", 1), value(1, "b", 2), value(2, "a", 1)])).unwrap();
        assert_eq!(length(), before);
        file.update(&by_owner(&[value(1, "b", 3), value(2, "a", 1)])).unwrap();
        assert!(length() < before * 2);
        assert_eq!(open(&path).1, [value(1, "b", 3), value(2, "a", 1)]);
    }

    #[test]
    fn file_truncated_at_any_byte_can_be_read_and_written() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("records");
        let mut file = open(&path).0;
        file.update(&by_owner(&[value(1, "a", 1)])).unwrap();
        let first = fs::read(&path).unwrap().len();
        file.update(&by_owner(&[value(1, "a", 2), value(2, "a", 1)])).unwrap();
        let second = first + record(&value(1, "a", 2)).len();
        let whole = fs::read(&path).unwrap();
        for cut in 0..=whole.len() {
            fs::write(&path, &whole[..cut]).unwrap();
            let (mut file, stored) = open(&path);
            let expected = match cut {
                cut if cut < first => vec![],
                cut if cut < second => vec![value(1, "a", 1)],
                cut if cut < whole.len() => vec![value(1, "a", 2)],
                _ => vec![value(1, "a", 2), value(2, "a", 1)],
            };
            assert_eq!(stored, expected, "cut at {cut}");
            file.update(&by_owner(&[value(3, "c", 1)])).unwrap();
            assert_eq!(open(&path).1, [value(3, "c", 1)], "cut at {cut}");
        }
    }

    #[test]
    fn file_with_mostly_stale_values_is_compacted() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("records");
        let mut file = open(&path).0;
        for sequence in 0..2_000 {
            file.update(&by_owner(&[value(1, "a", sequence)])).unwrap();
            assert!(fs::metadata(&path).unwrap().len() < MIN_STALE_BYTES + 1_000);
        }
        assert_eq!(open(&path).1, [value(1, "a", 1_999)]);
    }

    #[test]
    fn invalid_records_are_skipped() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("records");
        let odd = StoredRecord {
            value: Some(SignedValue { owner: vec![1, 2].into(), ..value(1, "a", 1) }),
            ..StoredRecord::default()
        };
        let good = record(&value(1, "a", 1));
        let log = [log_record(&odd.encode_to_vec()).unwrap(), log_record(b"\xff").unwrap(), good].concat();
        fs::write(&path, [&log, &b"\xff\xff\xff\xff and more"[..]].concat()).unwrap();
        assert_eq!(open(&path).1, [value(1, "a", 1)]);
    }
}
